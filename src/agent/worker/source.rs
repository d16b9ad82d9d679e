//! Joins a cluster that has a source, possibly with the data of one of the source's servers.

use std::time::Duration;

use quorate_agent_rpc::Transport;
use quorate_domain::member::data_identity::DurableLsn;
use quorate_domain::member::desired::{DesiredState, StandbyDuty};
use quorate_domain::member::member_record::DataMark;
use quorate_domain::member::reconcile::ProcessState;
use quorate_domain::member::source::{Takeover, remembers_revert, takeover};
use quorate_domain::state::ClusterState;
use quorate_domain::state::observation::DataDirState;
use quorate_domain::state::source::{Source, source_name};
use quorate_host::clock::Clock;
use quorate_host::runtime::Runtime;
use quorate_types::Epoch;
use tracing::info;

use super::{SHORT_OP_TIMEOUT, StepDelay, TICK_INTERVAL, Worker};
use crate::driver::{Database, Error, PeerStatus};
use crate::source_probe::is_source_reverted;

const PROBLEM_KEY: &str = "source";
/// Time for which the comparison of WAL with the source may delay streaming.
const COMPARISON_TIMEOUT: Duration = Duration::from_secs(3);

impl<RT: Runtime, T: Transport, D: Database, C: Clock> Worker<RT, T, D, C> {
    /// Brings the member record in line with the cluster's source. Returns a delay if the member
    /// must do nothing else.
    pub(super) async fn handle_source(
        &mut self,
        state: &ClusterState,
        desired: &DesiredState,
    ) -> Option<StepDelay> {
        self.shared.database.set_source(state);
        match self.reason_to_wait(state, desired).await {
            Ok(reason) => {
                self.shared.set_problem(PROBLEM_KEY, reason.clone());
                reason.map(|_| StepDelay::For(TICK_INTERVAL))
            }
            Err(error) => Some(self.handle_outcome(Err(error))),
        }
    }

    async fn reason_to_wait(
        &mut self,
        state: &ClusterState,
        desired: &DesiredState,
    ) -> Result<Option<String>, Error> {
        let (life, followed) = {
            let record = &self.shared.lock().record;
            (record.life, record.follows_source)
        };
        if let Some(source) = state.source.as_ref().filter(|source| life < source.life)
            && *desired != DesiredState::Register
            && let Some(reason) = self.join(state, source, desired).await?
        {
            return Ok(Some(reason));
        }
        let (recorded, found) = {
            let mut inner = self.shared.lock();
            (inner.record.ahead_of_source, inner.findings.ahead_of_source.take())
        };
        let ahead =
            recorded.or(found).filter(|_| remembers_revert(state, &self.shared.member.name));
        if ahead != recorded {
            // Kept for another attempt if the record cannot be written.
            self.shared.lock().findings.ahead_of_source = ahead;
            self.update_record(|r| r.ahead_of_source = ahead).await?;
            self.shared.wake_disk_scanner.notify_one();
        }
        let follows = state.followed_source().is_some();
        if followed && !follows && state.verify.is_some() {
            let reason = "the recovered control plane predates the cluster's demotion, and the source \
                          may accept writes; remove the cluster, and follow the source again";
            return Ok(Some(reason.to_owned()));
        }
        if followed != follows && state.verify.is_none() {
            self.update_record(|r| r.follows_source = follows).await?;
        }
        Ok(None)
    }

    /// Checks whether a sealed standby must not stream, because its source has lost WAL that it has
    /// replayed. The next step records that. An interrupted check keeps the standby sealed too.
    pub(super) async fn is_ahead_of_source(
        &self,
        duty: &StandbyDuty,
        state: &ClusterState,
    ) -> bool {
        let replayed = match &self.shared.lock().process {
            ProcessState::Sealed { position: Some(at), .. } if duty.external => {
                DurableLsn { epoch: at.wal_epoch, lsn: at.lsn }
            }
            _ => return false,
        };
        let work = Box::pin(async {
            Ok(is_source_reverted(&self.shared, state, &duty.address, replayed).await)
        });
        let what = "comparing WAL with the source";
        let result = self.interruptible(what, COMPARISON_TIMEOUT, work).await;
        result.unwrap_or_else(|_| self.is_superseded())
    }

    /// Resets the member record, whose epochs belong to an earlier cluster of this name. Returns a
    /// reason if that has to wait.
    async fn join(
        &mut self,
        state: &ClusterState,
        source: &Source,
        desired: &DesiredState,
    ) -> Result<Option<String>, Error> {
        let (database, name) = (self.shared.database.clone(), self.shared.member.name.clone());
        let hint = format!(
            "the data directory belongs to the source; run `hactl cluster follow --take-over {name}`"
        );
        // A stopped server proves nothing: its manager may be restarting it.
        if state.awaits_takeover(&name) {
            return Ok(Some(hint));
        }
        self.stop_server().await?;
        let data = self
            .with_timeout("inspecting the data directory", SHORT_OP_TIMEOUT, database.inspect())
            .await?;
        let (system_id, mark) = match (&data, desired) {
            (DataDirState::Unknown, _) => {
                return Ok(Some("could not read the data directory".to_owned()));
            }
            (DataDirState::Empty | DataDirState::Incomplete, _) => (None, DataMark::Intact),
            _ if super::system_id_mismatch(state, &data).is_some() => {
                return Ok(super::system_id_mismatch(state, &data));
            }
            (DataDirState::Present { system_id }, _) if !source.taken_over.contains(&name) => {
                if !source.config.is_empty() {
                    return Ok(Some(hint));
                }
                (Some(*system_id), DataMark::Copied { source: Epoch(0), until: None })
            }
            (DataDirState::Present { system_id }, DesiredState::Follow(duty)) if duty.active => {
                (Some(*system_id), self.take_over(duty).await?)
            }
            _ => {
                return Ok(Some(
                    "the takeover of the data directory waits for a primary".to_owned(),
                ));
            }
        };
        self.reset_record(system_id, |r| (r.data, r.life) = (mark, source.life)).await?;
        info!(member = %name, ?mark, "reset the member record for the cluster's source");
        self.shared.update(|inner| (inner.data, inner.busy) = (data, None));
        Ok(None)
    }

    /// Takes the data directory away from its former manager, and returns how far it is trusted.
    async fn take_over(&mut self, duty: &StandbyDuty) -> Result<DataMark, Error> {
        if self.shared.lock().record.data == DataMark::Replacing {
            return Ok(DataMark::Replacing);
        }
        let database = self.shared.database.clone();
        let found = self.inspect_foreign_data().await?;
        let is_prefix = match takeover(&found, duty) {
            Takeover::Keep { fork: None } => true,
            Takeover::Keep { fork: Some(fork) } => self.wal_ends_before(found.epoch, fork).await?,
            Takeover::Replace => false,
            Takeover::Refuse => {
                return Err(Error::Failed(format!(
                    "the data directory is not that of a standby on timeline {} or earlier, and may \
                     have the only copy of commits; move it away to have this member cloned",
                    duty.epoch
                )));
            }
        };
        self.disable_autostart().await?;
        if is_prefix {
            database.sync_imported_data().await?;
        }
        self.with_timeout(
            "saving the original configuration files",
            SHORT_OP_TIMEOUT,
            database.save_original_config(),
        )
        .await?;
        Ok(DataMark::Copied { source: if is_prefix { duty.epoch } else { Epoch(0) }, until: None })
    }

    /// Describes the source like a member, so that its replication slot is maintained like one.
    pub(super) fn source_peer(&self, state: &ClusterState) -> Option<PeerStatus> {
        // A standby cluster gets the WAL that it misses from the repositories.
        state.attached_source().filter(|source| !source.config.uses_repository)?;
        let inner = self.shared.lock();
        let servers = inner.source.iter().flat_map(|report| &report.servers);
        let lsn = servers.map(|(_, s)| s.end.lsn).max();
        Some(PeerStatus {
            member: source_name(),
            lsn,
            rejoin: None,
            has_reported: lsn.is_some(),
            since_last_report: Duration::ZERO,
            preloaded: Vec::new(),
        })
    }
}
