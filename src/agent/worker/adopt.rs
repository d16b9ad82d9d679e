//! Adoption, in which Quorate takes over a data directory that it did not create: inspects the
//! directory until the operator adopts the cluster, then prepares it.

use std::sync::Arc;
use std::time::Duration;

use quorate_agent_rpc::Transport;
use quorate_domain::member::member_record::DataMark;
use quorate_domain::member::reconcile::ProcessState;
use quorate_domain::state::adoption::{AdoptableData, AdoptedData};
use quorate_domain::state::alarm::{Alarm, AlarmCode, NoticeCode};
use quorate_domain::state::observation::{DataDirState, MemberCondition};
use quorate_domain::state::{ClusterPhase, ClusterState};
use quorate_host::clock::Clock;
use quorate_host::runtime::Runtime;
use quorate_types::{Epoch, Lsn, SystemId};
use tracing::{error, info};

use super::preconditions::pending_incarnation;
use super::{BACKOFF_MAX, LONG_OP_TIMEOUT, SHORT_OP_TIMEOUT, StepDelay, TICK_INTERVAL, Worker};
use crate::driver::{Database, Error};

const INSPECT_INTERVAL: Duration = Duration::from_secs(1);

impl<RT: Runtime, T: Transport, D: Database, C: Clock> Worker<RT, T, D, C> {
    /// Raises an alarm and waits while a server that Quorate did not start runs on the data
    /// directory. That server is not killed, and the directory is not modified.
    pub(super) async fn check_foreign_server(&mut self) -> Option<StepDelay> {
        if self.shared.lock().process != ProcessState::Down {
            return None;
        }
        let found = self
            .with_timeout(
                "checking for an unmanaged PostgreSQL server",
                SHORT_OP_TIMEOUT,
                self.shared.database.foreign_postmaster_pid(),
            )
            .await;
        let pid = match found {
            Ok(found) => found,
            Err(error) => return Some(self.handle_outcome(Err(error))),
        };
        // The promotion of a standby cluster runs a server. `inspect_adoptable` inspects its data.
        let cluster = &self.shared.member.cluster;
        let awaits = |s: &Arc<ClusterState>| s.phase == ClusterPhase::AwaitingMembers;
        let follows = self.shared.member.standby_cluster
            && self.snapshots.borrow().clusters.get(cluster).is_none_or(awaits);
        let is_source =
            self.shared.state().is_some_and(|s| s.awaits_takeover(&self.shared.member.name));
        let alarm = pid.filter(|_| !follows && !is_source).map(|pid| {
            let text = format!(
                "a PostgreSQL server that Quorate did not start is running on this member's data \
                 directory (PID {pid}); Quorate will not touch it, and the member waits until it \
                 is stopped; stop it with `pg_ctl stop` or `kill -INT {pid}`"
            );
            Alarm::with_subject(AlarmCode::ForeignServer, String::new(), text)
        });
        self.shared.set_alarms(&[AlarmCode::ForeignServer], alarm.into_iter().collect());
        pid.map(|_| StepDelay::For(INSPECT_INTERVAL))
    }

    /// Waits while the data belongs to its former manager again. That manager may have written on
    /// any member since, and resuming the cluster would rewind those commits.
    pub(super) async fn check_rolled_back(&mut self, state: &ClusterState) -> Option<StepDelay> {
        let source = state
            .source
            .as_ref()
            .filter(|s| s.life > 0 && s.taken_over.contains(&self.shared.member.name));
        let life = state.adopted.as_ref().map(|adopted| adopted.life).or(source.map(|s| s.life));
        let would_resume = {
            let inner = self.shared.lock();
            inner.process == ProcessState::Down && life == Some(inner.record.life)
        };
        if would_resume && let Err(error) = self.shared.database.permit_rollback(false).await {
            return Some(self.handle_outcome(Err(error)));
        }
        let marker = match would_resume {
            true => self.shared.database.rollback_marker().await,
            false => Ok(None),
        };
        let marker = match marker {
            Ok(marker) => marker,
            Err(error) => return Some(self.handle_outcome(Err(error))),
        };
        let problem = marker.as_ref().map(|marker| {
            format!(
                "the adoption was rolled back with undo.sh, so this member does not start; remove \
                 the cluster and adopt it again or, if no server has run since, remove {}",
                marker.display()
            )
        });
        self.shared.set_problem("rollback", problem);
        marker.map(|_| StepDelay::For(INSPECT_INTERVAL))
    }

    /// Inspects an existing data directory, not created by Quorate, while it waits for the operator
    /// to adopt the cluster.
    pub(super) async fn inspect_adoptable(&mut self, state: &ClusterState) -> Option<StepDelay> {
        let waits = state.phase == ClusterPhase::AwaitingMembers
            && state.members.contains_key(&self.shared.member.name);
        if !self.shared.member.adopt || !waits {
            if !matches!(state.phase, ClusterPhase::Adopting { .. }) {
                self.shared.update_if(|inner| {
                    inner.inspections = None;
                    inner.busy.take_if(|busy| matches!(busy, MemberCondition::Adoptable(_)))
                });
            }
            return None;
        }
        let database = self.shared.database.clone();
        let data = match self
            .with_timeout("inspecting the data directory", SHORT_OP_TIMEOUT, database.inspect())
            .await
        {
            Ok(data) => data,
            Err(error) => return Some(self.handle_outcome(Err(error))),
        };
        self.shared.lock().data = data.clone();
        match data {
            DataDirState::Present { .. } => {}
            DataDirState::Empty | DataDirState::Incomplete => {
                return Some(self.report_inspection(None));
            }
            DataDirState::Unknown => {
                self.shared.update_if(|inner| inner.busy.take());
                return Some(StepDelay::For(INSPECT_INTERVAL));
            }
        }
        let work = database.inspect_with_archive();
        let result =
            self.with_timeout("inspecting the data directory", SHORT_OP_TIMEOUT, work).await;
        let found = match result {
            Ok(found) => found,
            Err(error) => return Some(self.handle_outcome(Err(error))),
        };
        self.shared.set_problem("action", None);
        let found = {
            let record = &self.shared.lock().record;
            let known = record.promised.max(record.held).max(record.ended);
            AdoptableData { known, life: record.life, ..found }
        };
        Some(self.report_inspection(Some(found)))
    }

    fn report_inspection(&self, found: Option<AdoptableData>) -> StepDelay {
        self.shared.update(|inner| {
            inner.busy = found.map(MemberCondition::Adoptable);
            *inner.inspections.get_or_insert(0) += 1;
        });
        StepDelay::For(INSPECT_INTERVAL)
    }

    /// Resets the member, before any other action, after the cluster has taken over (adopted) an
    /// existing data directory. The epochs in the member's record belong to the cluster's previous
    /// incarnation, which uses the same epoch numbers. Local data is reused only if its WAL is a
    /// prefix of the adopted directory's WAL; otherwise it is re-cloned.
    pub(super) async fn enter_incarnation(&mut self, state: &ClusterState) -> Option<StepDelay> {
        let adopted = {
            let inner = self.shared.lock();
            pending_incarnation(state, &self.shared.member.name, &inner.record)?
        };
        match self.reset_for_adopted(adopted).await {
            Ok(()) => None,
            Err(error) => Some(self.handle_outcome(Err(error))),
        }
    }

    async fn reset_for_adopted(&mut self, adopted: &AdoptedData) -> Result<(), Error> {
        let database = self.shared.database.clone();
        let data = self
            .with_timeout("inspecting the data directory", SHORT_OP_TIMEOUT, database.inspect())
            .await?;
        let system_id = match &data {
            DataDirState::Present { system_id } => Some(*system_id),
            DataDirState::Unknown => {
                return Err(Error::Failed("could not read the data directory".to_owned()));
            }
            DataDirState::Empty | DataDirState::Incomplete => None,
        };
        // Data of another cluster is left unchanged and reported.
        if self.shared.member.adopt && system_id == Some(adopted.system_id) {
            let work = database.save_original_config();
            self.with_timeout("saving the original configuration files", SHORT_OP_TIMEOUT, work)
                .await?;
            self.disable_autostart().await?;
        }
        let first = adopted.base.next();
        let unfinished = |mark| matches!(mark, DataMark::Replacing | DataMark::Initialising);
        let mark = match self.shared.lock().record.data {
            mark if unfinished(mark) => Some(mark),
            _ => None,
        };
        let mark = match (mark, system_id) {
            (Some(mark), _) => mark,
            (None, None) => DataMark::Intact,
            // Quorate's roles arrive with the WAL of the first epoch, so this data can only start
            // as a standby of that epoch. Like a copy, it counts in no quorum until it has caught
            // up.
            (None, Some(_)) if self.shared.member.adopt && self.is_prefix_of(adopted).await? => {
                database.sync_imported_data().await?;
                DataMark::Copied { source: first, until: None }
            }
            (None, Some(_)) => DataMark::Copied { source: Epoch(0), until: None },
        };
        let incarnation = adopted.life;
        self.reset_record(system_id, |r| {
            (r.data, r.life) = (mark, incarnation);
            if mark == (DataMark::Copied { source: first, until: None }) {
                r.users_from = first;
            }
        })
        .await?;
        info!(
            member = %self.shared.member.name, ?mark,
            "reset the member record for the adopted cluster"
        );
        self.shared.lock().data = data;
        Ok(())
    }

    /// Disables other ways of starting a server on the data directory.
    pub(super) async fn disable_autostart(&mut self) -> Result<(), Error> {
        let work = self.shared.database.disable_autostart();
        let done =
            self.with_timeout("disabling PostgreSQL autostart", LONG_OP_TIMEOUT, work).await?;
        if let Some(done) = done {
            self.shared.notice(NoticeCode::StartTurnedOff, done);
        }
        Ok(())
    }

    /// Checks whether the local standby's WAL is a prefix of the WAL of the data directory that the
    /// cluster took over (adopted).
    async fn is_prefix_of(&mut self, adopted: &AdoptedData) -> Result<bool, Error> {
        let own = self.inspect_foreign_data().await?;
        let Some(until) = adopted.shared_until(own.epoch).filter(|_| adopted.contains(&own)) else {
            return Ok(false);
        };
        self.wal_ends_before(own.epoch, until).await
    }

    /// Inspects a data directory that Quorate did not create.
    pub(super) async fn inspect_foreign_data(&mut self) -> Result<AdoptableData, Error> {
        let work = self.shared.database.inspect_for_adoption();
        self.with_timeout("inspecting the data directory", SHORT_OP_TIMEOUT, work).await
    }

    /// Checks that the stopped server has no WAL of `epoch` from `fork` on.
    pub(super) async fn wal_ends_before(&mut self, epoch: Epoch, fork: Lsn) -> Result<bool, Error> {
        let work = self.shared.database.holds_wal_from(epoch, fork);
        Ok(!self.with_timeout("inspecting the WAL", LONG_OP_TIMEOUT, work).await?)
    }

    /// Checks, from the member record and the data directory, whether Quorate had already taken
    /// over (adopted) this directory before the agent restarted.
    async fn is_already_adopted(&self, state: &ClusterState) -> bool {
        let Some(adopted) = &state.adopted else { return false };
        if !self.shared.lock().record.has_adopted(adopted) {
            return false;
        }
        let found = self
            .with_timeout(
                "inspecting the data directory",
                SHORT_OP_TIMEOUT,
                self.shared.database.inspect(),
            )
            .await;
        found.is_ok_and(|data| data == DataDirState::Present { system_id: adopted.system_id })
    }

    async fn adopt_data(
        &mut self,
        system_id: SystemId,
        epoch: Epoch,
        (base, incarnation): (Epoch, u64),
    ) -> Result<(), Error> {
        if !self.shared.member.adopt {
            let reason = "adoption is not enabled for this member; set adopt = true in its \
                          [[member]] section again, or remove the cluster";
            return Err(Error::Failed(reason.to_owned()));
        }
        // Check first, so that nothing is changed for data that would be refused.
        let database = self.shared.database.clone();
        let found = self.inspect_foreign_data().await?;
        if let Some(reason) = found.refusal(system_id, epoch) {
            return Err(Error::Failed(reason));
        }
        self.disable_autostart().await?;
        database.sync_imported_data().await?;
        let work = database.adopt(system_id, epoch);
        self.with_timeout("adopting the data directory", LONG_OP_TIMEOUT.saturating_mul(6), work)
            .await?;
        self.reset_record(Some(system_id), |r| {
            // This timeline had no primary under this control plane, and all its WAL is here.
            (r.held, r.ended, r.life) = (base, base, incarnation);
        })
        .await
    }

    pub(super) async fn adopt(
        &mut self,
        system_id: SystemId,
        epoch: Epoch,
        state: &ClusterState,
    ) -> StepDelay {
        let (base, incarnation) = state.adopted.as_ref().map_or((epoch, 0), |a| (a.base, a.life));
        if self.adopted == Some((system_id, incarnation)) {
            return StepDelay::For(TICK_INTERVAL);
        }
        if !self.is_already_adopted(state).await {
            self.shared.update(|inner| inner.busy = Some(MemberCondition::Initialising));
            if let Err(error) = self.adopt_data(system_id, epoch, (base, incarnation)).await {
                error!(
                    member = %self.shared.member.name, %error,
                    "could not adopt the data directory"
                );
                let reason = error.to_string();
                self.shared.update(|inner| {
                    inner.busy = Some(MemberCondition::BootstrapFailed { why: reason })
                });
                return StepDelay::Backoff(BACKOFF_MAX);
            }
        }
        info!(member = %self.shared.member.name, %system_id, "adoption finished");
        self.adopted = Some((system_id, incarnation));
        self.shared.update(|inner| {
            inner.data = DataDirState::Present { system_id };
            inner.busy = None;
        });
        StepDelay::None
    }
}
