//! Persists the volume identity and the durable LSN of a running member.
//!
//! They are used to detect data that was reverted to an older state, which then counts in no
//! quorum. See `domain::place`.

use std::time::Duration;

use quorate_agent_rpc::Transport;
use quorate_domain::member::data_identity::{DurableLsn, ExternalVolume, find_unmounted};
use quorate_domain::member::desired::{DesiredState, desired_on};
use quorate_domain::member::member_record::DataMark;
use quorate_domain::member::reconcile::ProcessState;
use quorate_domain::protocol::flushed::{has_regressed, replayable};
use quorate_domain::state::ClusterState;
use quorate_domain::state::observation::DataDirState;
use quorate_host::clock::Clock;
use quorate_host::runtime::Runtime;
use quorate_types::{Epoch, Lsn};
use tracing::{debug, warn};

use super::{SHORT_OP_TIMEOUT, Worker};
use crate::driver::{Database, Error, SealedWalEnd, ServerStatus};

/// Interval for persisting the durable LSN. A reverted volume is detected if it lacks more than
/// this much recent WAL.
const PERSIST_INTERVAL: Duration = Duration::from_secs(60);
/// Key under which data that was reverted to an older state is listed among the member's reported
/// problems.
const REVERTED_PROBLEM_KEY: &str = "older";

impl<RT: Runtime, T: Transport, D: Database, C: Clock> Worker<RT, T, D, C> {
    /// Persists the identity of the volume on which the data directory was found and, periodically,
    /// the LSN known to be on disk. Any other action takes priority.
    pub(super) async fn persist_progress(&mut self, state: &ClusterState) {
        self.persist_members(state).await;
        let (needs_volume, intact) = {
            let inner = self.shared.lock();
            let needs_volume = !self.running.volume_persisted || inner.record.place.is_none();
            let intact = inner.record.data == DataMark::Intact;
            (needs_volume && matches!(inner.data, DataDirState::Present { .. }), intact)
        };
        if intact {
            self.shared.set_problem(REVERTED_PROBLEM_KEY, None);
        }
        if needs_volume {
            let work = self.shared.database.data_location();
            if let Ok((volume, true)) = self
                .interruptible(
                    "identifying the data directory's file system",
                    SHORT_OP_TIMEOUT,
                    work,
                )
                .await
            {
                self.running.volume_persisted =
                    self.update_record(|r| r.place = Some(volume)).await.is_ok();
            }
        }
        let now = self.shared.clock.now();
        if now >= self.persist_dirs_at {
            self.persist_dirs_at = now.plus(PERSIST_INTERVAL);
            let work = self.shared.database.external_dirs();
            let dirs = self
                .interruptible(
                    "checking the WAL and tablespace directories",
                    SHORT_OP_TIMEOUT,
                    work,
                )
                .await;
            let record = self.shared.lock().record.clone();
            if let Ok(dirs) = dirs
                && find_unmounted(&record, &dirs).is_none()
            {
                let dirs: Vec<ExternalVolume> =
                    dirs.iter().map(ExternalVolume::to_persisted).collect();
                if let Err(error) = self.update_record(|r| r.parts = dirs).await {
                    debug!(%error, "could not record the WAL and tablespace directories");
                }
            }
        }
        let desired = desired_on(state, &self.shared.member.name, &self.shared.options.node);
        if let Err(error) = self.recheck_sealed().await {
            debug!(%error, "could not record that the member has lost WAL");
        }
        let Some(durable) = self.durable_lsn(&desired) else { return };
        self.shared.lock().findings.flushed = Some(durable);
        let persisted = self.shared.lock().record.reached;
        let epoch_changed = persisted.is_none_or(|persisted| persisted.epoch != durable.epoch);
        if persisted == Some(durable) || (!epoch_changed && now < self.persist_lsn_at) {
            return;
        }
        self.persist_lsn_at = now.plus(PERSIST_INTERVAL);
        if let Err(error) = self.update_record(|r| r.reached = Some(durable)).await {
            debug!(%error, "could not record the durable LSN");
        }
    }

    /// Persists the names of the cluster's members, which a recovery of the control plane compares
    /// with its state. The write never delays a failover.
    async fn persist_members(&self, state: &ClusterState) {
        let is_known = state.members.keys().eq(&self.shared.lock().record.known_members);
        if is_known || state.verify.is_some() || state.active_primary().is_none() {
            return;
        }
        let members = state.members.keys().cloned().collect();
        if let Err(error) = self.update_record(|r| r.known_members = members).await {
            debug!(%error, "could not record the cluster's members");
        }
    }

    /// Returns the end of a complete WAL record that is known to be on the local disk.
    fn durable_lsn(&self, desired: &DesiredState) -> Option<DurableLsn> {
        let inner = self.shared.lock();
        if inner.record.data != DataMark::Intact {
            return None;
        }
        match (&inner.process, inner.postmaster.status.as_ref()?, desired) {
            (
                ProcessState::Following { epoch, .. },
                ServerStatus::Standby { replay, flushed, streaming: Some(timeline), .. },
                DesiredState::Follow(duty),
            ) if timeline.epoch() == *epoch && duty.epoch == *epoch => {
                let last = duty.lineage.last().filter(|last| last.epoch == *epoch)?;
                DurableLsn::new(*epoch, last.start, replayable(*flushed, *replay))
            }
            (
                ProcessState::Primary { epoch, promoted: true, .. },
                ServerStatus::Primary { flushed, standbys, .. },
                DesiredState::Primary(_),
            ) => {
                let last = inner
                    .postmaster
                    .lineage
                    .as_ref()?
                    .last()
                    .filter(|last| last.epoch == *epoch)?;
                let replayed = standbys.values().filter(|s| s.streaming).map(|s| s.replayed);
                let replayed = replayed.filter(|lsn| lsn <= flushed).max().unwrap_or_default();
                DurableLsn::new(*epoch, last.start, replayable(*flushed, replayed))
            }
            _ => None,
        }
    }

    /// Saves the WAL receiver's last LSN when stopping (sealing) the standby's replication fails,
    /// because a restart of PostgreSQL forgets that LSN.
    pub(super) fn note_flushed_before_restart(&self) {
        let inner = &mut *self.shared.lock();
        if let (Some(durable), Some(ServerStatus::Standby { replay, flushed, .. })) =
            (&mut inner.findings.flushed, &inner.postmaster.status)
        {
            durable.lsn = durable.lsn.max(replayable(*flushed, *replay));
        }
    }

    /// Returns the LSN that this agent or the leader saw the member flush, if its WAL now ends
    /// before that.
    pub(super) fn missed_flush(&self, wal_epoch: Epoch, lsn: Lsn) -> Option<DurableLsn> {
        let member = &self.shared.member;
        let snapshot = self.shared.state_cache.get();
        let presence = snapshot.presence.get(&member.cluster).and_then(|p| p.get(&member.name));
        let own = self.shared.lock().findings.flushed;
        let upgrade = snapshot.clusters.get(&member.cluster).and_then(|s| s.upgrade.as_ref());
        let is_valid = |mark: &DurableLsn| !upgrade.is_some_and(|u| u.is_discarded(mark.epoch));
        let marks = [own, presence.and_then(|p| p.flushed)].into_iter().flatten();
        marks.filter(is_valid).find(|mark| has_regressed(*mark, wal_epoch, lsn))
    }

    /// Checks whether a standby that has stopped receiving WAL (is sealed) has lost WAL, by
    /// comparing its end of WAL with the highest LSN that the leader saw it flush. The agent may
    /// learn that LSN only after the seal.
    async fn recheck_sealed(&mut self) -> Result<(), Error> {
        let (wal_epoch, lsn) = {
            let inner = self.shared.lock();
            match (&inner.process, inner.record.data) {
                (ProcessState::Sealed { position: Some(at), .. }, DataMark::Intact) => {
                    (at.wal_epoch, at.lsn)
                }
                _ => return Ok(()),
            }
        };
        match self.missed_flush(wal_epoch, lsn) {
            Some(mark) => {
                self.exclude_from_quorums(wal_epoch, reverted_message(wal_epoch, lsn, mark)).await
            }
            None => Ok(()),
        }
    }

    /// Checks that a standby that has just stopped receiving WAL (was sealed) can replay all WAL
    /// that it has ever flushed. If it cannot, commits that it has acknowledged may be missing, so,
    /// like a fresh clone, it counts in no failover quorum until it has caught up.
    pub(super) async fn check_durable_lsn(&mut self, position: &SealedWalEnd) -> Result<(), Error> {
        let SealedWalEnd { wal_epoch, lsn, .. } = *position;
        let recorded = {
            let inner = &mut *self.shared.lock();
            if inner.record.data != DataMark::Intact {
                inner.findings.flushed = None;
                return Ok(());
            }
            inner.record.reached
        };
        let missed = recorded.filter(|r| !r.is_contained_in(&position.lineage, lsn));
        let text = match (
            &position.unreadable,
            missed.or_else(|| self.missed_flush(wal_epoch, lsn)),
        ) {
            (Some(evidence), _) => format!(
                "cannot replay WAL past LSN {lsn} on timeline {wal_epoch}, although {evidence}; \
                 acknowledged commits may be missing, so this member is excluded from quorums \
                 until it has caught up with a primary; check its disk and server log; if there \
                 is no primary, start the old one, or accept the loss with `hactl failover \
                 --accept-data-loss`"
            ),
            (None, Some(mark)) => reverted_message(wal_epoch, lsn, mark),
            (None, None) => return Ok(()),
        };
        self.exclude_from_quorums(wal_epoch, text).await
    }

    async fn exclude_from_quorums(&mut self, wal_epoch: Epoch, text: String) -> Result<(), Error> {
        warn!(member = %self.shared.member.name, %text, "the member has lost WAL");
        self.update_record(|r| {
            r.data = DataMark::Copied { source: wal_epoch, until: None };
            (r.held, r.reached) = (Epoch(0), None);
        })
        .await?;
        self.shared.lock().findings.flushed = None;
        self.shared.set_problem(REVERTED_PROBLEM_KEY, Some(text));
        Ok(())
    }
}

fn reverted_message(wal_epoch: Epoch, lsn: Lsn, mark: DurableLsn) -> String {
    format!(
        "WAL ends at LSN {lsn} on timeline {wal_epoch}, but had reached {} on timeline {}; the \
         data is older than it was, so this member is excluded from quorums until it has caught \
         up with a primary; check for a wrong volume, a reverted snapshot, deleted WAL or a \
         clone of this member; if there is no primary, start the old one, or accept the loss \
         with `hactl failover --accept-data-loss`",
        mark.lsn, mark.epoch
    )
}
