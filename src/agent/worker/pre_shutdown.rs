//! Prepares a primary for a clean shutdown while it keeps serving: the standbys' replay,
//! checkpoints, and draining of proxy clients.

use std::collections::BTreeSet;
use std::time::Duration;

use quorate_agent_rpc::Transport;
use quorate_domain::member::desired::desired_on;
use quorate_domain::member::reconcile::{Action, reconcile_before_handover};
use quorate_domain::plan::ReplayQuorum;
use quorate_domain::state::{ClusterState, OperationKind};
use quorate_host::clock::Clock;
use quorate_host::runtime::Runtime;
use quorate_types::{BootTime, Epoch, MemberName};

use super::proxy_drain::{DrainLimits, DrainProgress, ProxyDrain};
use super::{NOT_READY_DELAY, SHORT_OP_TIMEOUT, StepDelay, Worker};
use crate::driver::{Database, Error, PendingShutdown};
use crate::problem_topic::{PRE_SHUTDOWN, PROXY_DRAIN};
use crate::state_poll::AgentSnapshot;

/// Maximum time for the checkpoints before a primary stops without a switchover. With the shutdown,
/// it fits in the default timeout of `hanode stop`.
const PRE_CHECKPOINT_TIMEOUT: Duration = Duration::from_secs(50);
const DRAIN_LIMITS: DrainLimits =
    DrainLimits { total: Duration::MAX, unreachable: Duration::from_secs(2), wait_ms: 200 };
/// If draining proxy clients takes longer than this, the pre-shutdown checkpoint that ran before is
/// of little use.
const CHECKPOINT_TTL: Duration = Duration::from_secs(3);
/// Time after which a primary checks the standbys' replay again before it stops.
const REPLAY_CHECK_TTL: Duration = Duration::from_millis(250);
/// Time for which a primary waits for the standbys' replay before the operation's deadline applies.
const REPLAY_WAIT_MAX: Duration = Duration::from_secs(600);

/// A primary's wait for the standbys' replay during one operation.
#[derive(Debug, Clone, Copy)]
pub(super) struct ReplayWait {
    operation: u64,
    started: BootTime,
    passed_at: Option<BootTime>,
}

impl<RT: Runtime, T: Transport, D: Database, C: Clock> Worker<RT, T, D, C> {
    /// Waits briefly for the target's cache, the standbys' replay and the pre-shutdown checkpoints.
    /// Returns `None` once PostgreSQL can be stopped quickly.
    pub(super) async fn await_pre_checkpoint(
        &mut self,
        state: &ClusterState,
        snapshot: &AgentSnapshot,
    ) -> Option<StepDelay> {
        if let Action::OpenWrites { epoch, sync } = self.action_before_switchover(state)
            && let Err(error) = self.open_writes(epoch, &sync, state).await
        {
            // This failure may be the reason for the switchover.
            tracing::debug!(%error, "could not enable writes; preparing for shutdown anyway");
        }
        let pending = match self.pending_prewarm(state).await {
            None => self.pending_replay(state).await,
            pending => Ok(pending),
        };
        let pending = match pending {
            Ok(None) => {
                let work = self.shared.database.prepare_shutdown();
                self.interruptible("preparing for shutdown", SHORT_OP_TIMEOUT, work).await
            }
            pending => pending,
        };
        match pending {
            Ok(None) => {
                self.report_shutdown_wait(None);
                return None;
            }
            Ok(unready) => self.report_shutdown_wait(unready),
            Err(error) => {
                self.report_shutdown_wait(None);
                return Some(self.handle_outcome(Err(error)));
            }
        }
        // The synchronous standbys can change meanwhile, and commits must not wait for the
        // checkpoints.
        match self.action_before_switchover(state) {
            Action::ConfirmSync { syncs } => {
                if let Err(error) = self.confirm_sync(syncs, state).await {
                    tracing::debug!(
                        %error,
                        "could not confirm the synchronous replication configuration"
                    );
                }
            }
            // The next step follows soon, so the delay is ignored.
            _ => _ = self.run_maintenance(state, snapshot).await,
        }
        Some(StepDelay::For(NOT_READY_DELAY))
    }

    /// Describes the replay that the next primary's first commit would have to wait for, if any.
    pub(super) async fn pending_replay(
        &mut self,
        state: &ClusterState,
    ) -> Result<Option<PendingShutdown>, Error> {
        // A reversal discards the standbys' WAL.
        let running = state
            .operation
            .as_ref()
            .filter(|op| !matches!(op.kind, OperationKind::RevertUpgrade(_)));
        let Some((op, target)) = running.zip(running.and_then(|op| op.kind.handover_target()))
        else {
            return Ok(None);
        };
        let now = self.shared.clock.now();
        let wait = self.running.replay_wait.filter(|wait| wait.operation == op.id);
        let wait = wait.unwrap_or(ReplayWait { operation: op.id, started: now, passed_at: None });
        if wait.passed_at.is_some_and(|at| now.since(at) < REPLAY_CHECK_TTL) {
            return Ok(None);
        }
        let shutdown_ms = self.shared.lock().handover.as_ref().map(|handover| handover.age_ms(now));
        let shutdown = shutdown_ms.map(Duration::from_millis);
        let quorum = ReplayQuorum::new(state, &self.shared.member.name, target, shutdown)
            .after_waiting(now.since(wait.started));
        let work = self.shared.database.await_replay(&quorum);
        let awaited = self.interruptible("waiting for replay", SHORT_OP_TIMEOUT, work).await?;
        let passed_at = awaited.is_empty().then(|| self.shared.clock.now());
        self.running.replay_wait = Some(ReplayWait { passed_at, ..wait });
        Ok((!awaited.is_empty()).then(|| PendingShutdown {
            // Proxies of older versions resume their clients on these first words.
            description: format!(
                "before PostgreSQL is stopped a checkpoint is written, once replay has caught up \
                 on {}; clients are still being served",
                MemberName::list(&awaited)
            ),
            is_progressing: now.since(wait.started) < REPLAY_WAIT_MAX,
        }))
    }

    /// Waits until proxy clients have no open transactions on this server, or their drain time has
    /// expired. Another task renews the lease meanwhile. Returns the logical slots whose consumers
    /// can resume at the target.
    ///
    /// # Errors
    /// Fails if another action supersedes the wait.
    pub(super) async fn await_proxies(
        &mut self,
        epoch: Epoch,
    ) -> Result<Option<BTreeSet<String>>, Error> {
        let started = self.shared.clock.now();
        let waited = self.drain(epoch, started).await;
        self.report_shutdown_wait(None);
        let resumable_slots = waited?;
        if self.shared.clock.now().since(started) > CHECKPOINT_TTL {
            // Clients have written since the last checkpoint. The shutdown follows regardless of
            // the result.
            let work = self.shared.database.prepare_shutdown();
            let _ = self.interruptible("preparing for shutdown", SHORT_OP_TIMEOUT, work).await;
        }
        Ok(resumable_slots)
    }

    async fn drain(
        &mut self,
        epoch: Epoch,
        started: BootTime,
    ) -> Result<Option<BTreeSet<String>>, Error> {
        let mut drain = ProxyDrain::new(epoch, started, DRAIN_LIMITS);
        loop {
            // The synchronous standbys can change meanwhile, and the commits being drained must not
            // block on that.
            if let Some(state) = self.shared.state()
                && let Action::ConfirmSync { syncs } = self.action_before_switchover(&state)
                && let Err(error) = self.confirm_sync(syncs, &state).await
            {
                tracing::debug!(
                    %error,
                    "could not confirm the synchronous replication configuration"
                );
            }
            let poll = async { Ok(self.poll_drain(&mut drain).await) };
            match self.interruptible("waiting for proxies", SHORT_OP_TIMEOUT, poll).await? {
                DrainProgress::Waiting(proxies) => {
                    let what = format!(
                        "waiting for open transactions to finish before stopping PostgreSQL, up \
                         to drain_ms of the proxy on {}",
                        proxies.join(", ")
                    );
                    self.report_wait(
                        PROXY_DRAIN,
                        Some(PendingShutdown { description: what, is_progressing: true }),
                    );
                }
                DrainProgress::Unknown => RT::sleep(NOT_READY_DELAY).await,
                DrainProgress::Finished => {
                    self.shared.database.set_has_listeners(drain.has_listeners);
                    return Ok(drain.resumable_slots);
                }
            }
        }
    }

    fn action_before_switchover(&self, state: &ClusterState) -> Action {
        let (name, node) = (&self.shared.member.name, &self.shared.options.node);
        let desired = desired_on(state, name, node);
        reconcile_before_handover(name, &desired, &self.shared.local(), self.shared.clock.now())
    }

    /// Runs pre-shutdown checkpoints while PostgreSQL still serves clients, as long as they make
    /// progress and the timeout allows. The shutdown follows in any case.
    pub(super) async fn checkpoint_before_shutdown(&self) {
        let database = self.shared.database.clone();
        let work = async {
            while let Ok(Some(PendingShutdown { is_progressing: true, .. })) =
                database.prepare_shutdown().await
            {}
        };
        if RT::timeout(PRE_CHECKPOINT_TIMEOUT, work).await.is_err() {
            tracing::info!(
                member = %self.shared.member.name,
                "the checkpoint before shutdown timed out; shutting down anyway"
            );
        }
    }

    /// Reports to the leader what a primary's pending shutdown is waiting for, and whether that
    /// work is progressing. The shutdown's time limit starts after that wait.
    pub(super) fn report_shutdown_wait(&self, unready: Option<PendingShutdown>) {
        self.report_wait(PRE_SHUTDOWN, unready);
    }

    fn report_wait(&self, topic: &str, unready: Option<PendingShutdown>) {
        let progressing = unready.as_ref().is_some_and(|unready| unready.is_progressing);
        let changed = {
            let service = &mut self.shared.lock().postmaster.service;
            std::mem::replace(&mut service.readies, progressing) != progressing
        };
        if changed {
            self.shared.wake_reporter.notify_one();
        }
        for each in [PRE_SHUTDOWN, PROXY_DRAIN] {
            let current = unready.as_ref().filter(|_| each == topic);
            self.shared.set_problem(each, current.map(|unready| unready.description.clone()));
        }
    }
}
