//! Actions of a primary: accepting its epoch, promotion, waiting for standbys to acknowledge WAL
//! (the barrier), and opening for writes.

use std::time::Duration;

use quorate_agent_rpc::Transport;
use quorate_domain::member::data_identity::DurableLsn;
use quorate_domain::member::logical_slots::{consumer_check, wal_gap};
use quorate_domain::member::promotion::{announced_lineage, can_restart_later};
use quorate_domain::member::reconcile::ProcessState;
use quorate_domain::protocol::lineage::Lineage;
use quorate_domain::protocol::sync_config::SyncConfig;
use quorate_domain::state::ClusterState;
use quorate_domain::state::observation::ConfirmedSync;
use quorate_host::clock::Clock;
use quorate_host::runtime::Runtime;
use quorate_types::{BootTime, Epoch, MemberName};
use tracing::warn;

use super::{LONG_OP_TIMEOUT, SHORT_OP_TIMEOUT, Worker};
use crate::driver::{Database, Error, RunRole};
use crate::problem_topic;

/// Maximum time for which the previous primary puts off its restart while its successor is
/// promoted.
const RESTART_DELAY_MAX: Duration = Duration::from_millis(300);
const PROMOTION_RETRY_DELAY: Duration = Duration::from_millis(200);
/// Maximum number of retries after errors that may be permanent, such as a canceled statement or a
/// full disk.
const PROMOTION_RETRIES_MAX: u32 = 10;
const COMMIT_WAIT_RETRY_DELAY: Duration = Duration::from_millis(500);

impl<RT: Runtime, T: Transport, D: Database, C: Clock> Worker<RT, T, D, C> {
    /// Returns how much longer the previous primary waits for its successor before it restarts.
    pub(super) fn restart_delay(
        &mut self,
        state: &ClusterState,
        now: BootTime,
    ) -> Option<Duration> {
        let ended = self.shared.lock().epoch_memory.role_ended.as_ref()?.1;
        if !can_restart_later(state, &self.shared.member.name) {
            return None;
        }
        if self.restart_deadline.0 != ended {
            self.restart_deadline = (ended, now.plus(RESTART_DELAY_MAX));
        }
        Some(self.restart_deadline.1.since(now)).filter(|left| !left.is_zero())
    }

    /// Derives the lineage of the coming promotion while the member is still sealed.
    pub(super) fn prepare_announcement(&mut self, state: &ClusterState) {
        self.running.announced_lineage = match &self.shared.lock().process {
            ProcessState::Sealed { position: Some(own), .. } => {
                announced_lineage(state, own, !self.running.is_sealed_without_tail)
            }
            _ => None,
        };
    }

    pub(super) async fn accept_epoch(&mut self, epoch: Epoch) -> Result<(), Error> {
        // The grant relies on this WAL. If the promotion drops some, the next seal notices that too.
        let sealed = match &self.shared.lock().process {
            ProcessState::Sealed { position: Some(own), .. } => {
                own.lineage.last().and_then(|last| DurableLsn::new(last.epoch, last.start, own.lsn))
            }
            _ => None,
        };
        self.update_record(|r| {
            r.accept(epoch);
            r.reached = sealed.or(r.reached);
        })
        .await?;
        let Some(guard) = self.guard() else {
            return Err(Error::NotReady("PostgreSQL has exited".to_owned()));
        };
        self.shared.update(|inner| {
            inner.process = ProcessState::Primary {
                epoch,
                promoted: false,
                confirmed: None,
                writes_open: false,
            };
            inner.postmaster.claim = Some((epoch, guard));
            inner.postmaster.status = None;
            inner.epoch_memory.crashed = false;
        });
        let role = RunRole::Primary { epoch, promoted: None, writes_open: false };
        if let Err(error) = self.persist_run_state(role).await {
            // Without a persisted run state a restarted agent could not reattach, so do not become
            // primary yet.
            self.shared.update(|inner| {
                let promise = inner.record.promised;
                inner.process = ProcessState::Sealed { promise, position: None };
                inner.postmaster.claim = None;
            });
            return Err(error);
        }
        self.shared.wake_renewer.notify_one();
        Ok(())
    }

    pub(super) async fn promote(
        &mut self,
        epoch: Epoch,
        sync: &SyncConfig,
        state: &ClusterState,
    ) -> Result<(), Error> {
        // Check the lease again right before promoting, because time may have passed.
        if !self.has_lease(epoch) {
            return Err(Error::Failed("the lease expired before the promotion".to_owned()));
        }
        let announced = self.running.announced_lineage.take();
        if let Some(lineage) = announced.clone() {
            self.shared.update(|inner| inner.postmaster.lineage = Some(lineage));
        }
        let adopted = state.adopted.as_ref().map(|adopted| adopted.base);
        let followed = state.source.as_ref().and_then(|source| source.promoted_from);
        self.shared.database.set_imported_epoch(adopted.max(state.restored_after).max(followed));
        let deadline = state.promotion_deadline(self.shared.lock().epoch_memory.unlogged_epoch);
        let work = self.promote_server(epoch, sync, state);
        let lineage = self.with_timeout("promotion", deadline, work).await?;
        self.check_fork(&lineage)?;
        // After a restart of the agent, only the cluster's state has the announcement.
        let is_recorded = state.lineage.last().is_some_and(|last| last.epoch == epoch);
        let expected = announced.as_ref().or(is_recorded.then_some(&state.lineage));
        if expected.is_some_and(|expected| *expected != lineage) {
            return Err(Error::Failed(format!(
                "the history of timeline {epoch} differs from the one that was announced"
            )));
        }
        let role = RunRole::Primary { epoch, promoted: Some(lineage.clone()), writes_open: false };
        self.shared.update(|inner| {
            if let ProcessState::Primary { promoted, .. } = &mut inner.process {
                *promoted = true;
            }
            inner.postmaster.lineage = Some(lineage);
        });
        self.shared.set_problem(problem_topic::PROMOTION, None);
        // A failure here would kill the server too.
        let mut retries = 0;
        while let Err(error) = self.persist_run_state(role.clone()).await {
            retries += 1;
            if retries > PROMOTION_RETRIES_MAX || !self.await_promotion_retry(epoch, &error).await {
                return Err(error);
            }
        }
        Ok(())
    }

    /// Promotes PostgreSQL. The caller must apply a timeout.
    async fn promote_server(
        &self,
        epoch: Epoch,
        sync: &SyncConfig,
        state: &ClusterState,
    ) -> Result<Lineage, Error> {
        let mut retries = 0;
        loop {
            let error = match self.shared.database.promote(epoch, sync, &state.spec).await {
                Ok(lineage) => return Ok(lineage),
                Err(error) => error,
            };
            retries += u32::from(!matches!(error, Error::TimedOut { .. } | Error::NotReady(_)));
            // The lease outlasts both an exit of PostgreSQL and the closing of the epoch.
            if retries > PROMOTION_RETRIES_MAX
                || !self.await_promotion_retry(epoch, &error).await
                || self.is_superseded()
            {
                return Err(error);
            }
        }
    }

    /// Returns whether to repeat a step of the promotion, after a delay. A failed promotion kills
    /// PostgreSQL, which is the fastest way to another primary but empties the unlogged tables.
    async fn await_promotion_retry(&self, epoch: Epoch, error: &Error) -> bool {
        if !self.shared.database.restores_unlogged().await {
            return false;
        }
        warn!(%epoch, %error, "retrying the promotion to keep the unlogged tables");
        RT::sleep(PROMOTION_RETRY_DELAY).await;
        self.has_lease(epoch)
    }

    fn has_lease(&self, epoch: Epoch) -> bool {
        let lease = self.shared.lock().postmaster.lease;
        lease.is_some_and(|l| l.may_write(epoch, self.shared.clock.now()))
    }

    /// Fails if the new timeline lacks WAL that the member had when it accepted the grant.
    fn check_fork(&self, lineage: &Lineage) -> Result<(), Error> {
        let reached = self.shared.lock().record.reached;
        let Some((reached, new)) = reached.zip(lineage.last()) else { return Ok(()) };
        // A reattached primary may have recorded WAL of the new timeline.
        if reached.epoch == new.epoch || reached.is_contained_in(lineage, new.start) {
            return Ok(());
        }
        Err(Error::Failed(format!(
            "timeline {} starts at LSN {}, but the WAL had reached {} on timeline {}",
            new.epoch, new.start, reached.lsn, reached.epoch
        )))
    }

    pub(super) async fn confirm_sync(
        &mut self,
        syncs: Vec<SyncConfig>,
        state: &ClusterState,
    ) -> Result<(), Error> {
        let (epoch, writes_open) = match &self.shared.lock().process {
            ProcessState::Primary { epoch, writes_open, .. } => (*epoch, *writes_open),
            _ => return Ok(()),
        };
        let Some(newest) = syncs.last().cloned() else { return Ok(()) };
        let database = &self.shared.database;
        let was_asynchronous = syncs.iter().any(|sync| sync.epoch == epoch && sync.w == 0);
        let work = async {
            let barrier = || database.confirm_sync(epoch, &newest, writes_open, &state.spec);
            // Commits begin to wait only when the checkpointer reloads. The last barrier must cover
            // all that were acknowledged until then.
            if was_asynchronous && newest.w > 0 {
                barrier().await?;
                if !database.commits_wait().await? {
                    RT::sleep(COMMIT_WAIT_RETRY_DELAY).await;
                    return Err(Error::NotReady("commits do not wait for standbys yet".to_owned()));
                }
            }
            barrier().await
        };
        let postmaster_start_us =
            self.interruptible("waiting for synchronous standbys", SHORT_OP_TIMEOUT, work).await?;
        self.shared.update(|inner| {
            if let ProcessState::Primary { confirmed, .. } = &mut inner.process {
                *confirmed = Some(ConfirmedSync { syncs, postmaster_start_us });
            }
        });
        Ok(())
    }

    /// Moves the WAL past every LSN at which a logical consumer of the old primary may resume.
    async fn skip_lost_wal(&mut self, state: &ClusterState) -> Result<(), Error> {
        let gap = {
            let (snapshot, own) = (self.snapshots.borrow(), &self.shared.member);
            wal_gap(state, |member: &MemberName| {
                let peer = snapshot.presence.get(&own.cluster)?.get(member)?;
                peer.position.filter(|_| *member != own.name)
            })
        };
        let Some(gap) = gap else { return Ok(()) };
        let work = self.shared.database.skip_wal(gap);
        self.interruptible("skipping WAL for logical consumers", LONG_OP_TIMEOUT, work).await
    }

    pub(super) async fn await_consumers(
        &mut self,
        state: &ClusterState,
        is_open: bool,
    ) -> Result<(), Error> {
        let check = consumer_check(state);
        let work = self.shared.database.await_consumers(&check, is_open);
        self.interruptible("saving the check of logical consumers", SHORT_OP_TIMEOUT, work).await
    }

    /// Enables writes on the primary with the synchronous replication configuration `sync`, under
    /// which the standbys have already acknowledged a WAL record (the barrier).
    pub(super) async fn open_writes(
        &mut self,
        epoch: Epoch,
        sync: &SyncConfig,
        state: &ClusterState,
    ) -> Result<(), Error> {
        self.restore_upgraded_slots(epoch, state).await?;
        self.skip_lost_wal(state).await?;
        self.await_consumers(state, false).await?;
        if !self.has_lease(epoch) {
            return Err(Error::Failed("the lease expired before writes were enabled".to_owned()));
        }
        let work = self.shared.database.open_writes(epoch, sync, &state.spec);
        match self.interruptible("enabling writes", SHORT_OP_TIMEOUT, work).await {
            Err(Error::Unconfirmed(reason)) => {
                // The recorded confirmation is stale. Repeat the barrier, then retry.
                self.shared.update(|inner| {
                    if let ProcessState::Primary { confirmed, .. } = &mut inner.process {
                        *confirmed = None;
                    }
                });
                return Err(Error::NotReady(reason));
            }
            outcome => outcome?,
        }
        let lineage = self.shared.update(|inner| {
            if let ProcessState::Primary { writes_open, .. } = &mut inner.process {
                *writes_open = true;
            }
            inner.postmaster.lineage.clone()
        });
        self.running.maintenance_at = BootTime::default();
        self.persist_run_state(RunRole::Primary { epoch, promoted: lineage, writes_open: true })
            .await
    }
}
