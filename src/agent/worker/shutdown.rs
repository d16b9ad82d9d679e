//! Ends a member's term (epoch) as primary, stops PostgreSQL's process tree, and shuts the member
//! down.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use quorate_agent_rpc::Transport;
use quorate_domain::member::desired::{DesiredState, desired_on};
use quorate_domain::member::reconcile::{EndReason, ProcessState};
use quorate_domain::mutant::{Mutant, without};
use quorate_domain::plan::endangered_slots;
use quorate_domain::state::observation::{DeclinedSwitchover, LastCommit};
use quorate_domain::state::source::SourceStage;
use quorate_domain::state::{ClusterState, Operation, OperationKind};
use quorate_host::clock::Clock;
use quorate_host::runtime::Runtime;
use quorate_types::backoff;
use quorate_types::{Epoch, MemberName};
use tracing::warn;

use super::{
    BACKOFF_MIN, FINAL_REPORT_TIMEOUT, LONG_OP_TIMEOUT, RunningServer, SHORT_OP_TIMEOUT, StepDelay,
    TICK_INTERVAL, Worker,
};
use crate::driver::{Database, Error, ExitProof, ProcessTree, StillRequested};
use crate::shared::MemberRuntime;
use crate::steps::stop::UNLOGGED_SHUTDOWN_TIMEOUT;

/// Maximum backoff before restarting a server that keeps crashing. A change of the desired state or
/// the spec ends it early.
const CRASH_BACKOFF_MAX: Duration = Duration::from_secs(30);

/// Clients are waiting while the slots are listed.
const SLOT_LIST_TIMEOUT: Duration = Duration::from_secs(1);

/// Clients are waiting while the WAL is read, and the lease is running out.
const LAST_COMMIT_TIMEOUT: Duration = Duration::from_secs(1);

/// Failed attempts to record that PostgreSQL has exited, after which a stopping agent exits anyway.
const STOP_ATTEMPTS: u32 = 5;

impl<RT: Runtime, T: Transport, D: Database, C: Clock> Worker<RT, T, D, C> {
    pub(super) async fn prove_exit(&mut self) -> StepDelay {
        if let Err(error) = self.bring_down().await {
            return self.handle_outcome(Err(error));
        }
        let startup_failures = self.shared.lock().findings.start_failures;
        match startup_failures.max(self.crashes.out_of_space).max(self.crashes.consecutive) {
            0 | 1 => StepDelay::None,
            crashes => {
                StepDelay::Backoff(backoff::exponential(BACKOFF_MIN, CRASH_BACKOFF_MAX, crashes))
            }
        }
    }

    /// Kills the remaining process tree, proves that it is gone, and persists that. Only then is
    /// the member down.
    async fn bring_down(&mut self) -> Result<(), Error> {
        let ending = self.shared.lock().postmaster.ending;
        let ended = || *self.tree.borrow() != ProcessTree::Running;
        let exit_proof = match without(Mutant::DeathIsProof) && ended() {
            true => ExitProof::Proven,
            false => self.kill_tree().await?,
        };
        // The worker caused this change itself, so it must not end a backoff.
        self.tree.borrow_and_update();
        self.update_record(|r| {
            if let Some((epoch, _)) = ending {
                r.ended = r.ended.max(epoch);
            }
            r.record_exit(exit_proof == ExitProof::Proven);
        })
        .await?;
        self.running = RunningServer::default();
        self.shared.update(MemberRuntime::finish_exit);
        // The exit is already being reported to the leader, so there is time to diagnose it.
        self.diagnose_exit().await;
        Ok(())
    }

    /// Kills the remaining process tree and returns the proof that it is gone.
    async fn kill_tree(&self) -> Result<ExitProof, Error> {
        let database = self.shared.database.clone();
        // Always kill, because an unfinished start may also have left processes.
        if let Err(error) =
            self.with_timeout("killing PostgreSQL", SHORT_OP_TIMEOUT, database.kill()).await
        {
            warn!(%error, "could not reach the guard; waiting for its fencing timer");
        }
        let work = database.prove_empty();
        self.with_timeout("verifying that PostgreSQL has exited", LONG_OP_TIMEOUT, work).await
    }

    /// Marks the server as stopping. No further lease renewal is sent for its epoch.
    pub(super) fn mark_stopping(&self, crashed: bool) {
        let now = self.shared.clock.now();
        self.shared.lock().begin_exit(crashed, now);
    }

    /// Ends this member's term (epoch) as primary: stops lease renewals, kills PostgreSQL's process
    /// tree, then confirms and persists its exit. The end is reported to the leader only after
    /// that.
    pub(super) async fn end_epoch(&mut self, epoch: Epoch, why: EndReason) -> StepDelay {
        warn!(member = %self.shared.member.name, %epoch, ?why, "demoting the primary");
        self.mark_stopping(why == EndReason::Hung);
        self.prove_exit().await
    }

    pub(super) async fn disown_epoch(&mut self, epoch: Epoch) -> Result<(), Error> {
        self.update_record(|r| r.ended = r.ended.max(epoch)).await?;
        self.shared.update(|inner| {
            inner.postmaster.claim = None;
            inner.epoch_memory.crashed = false;
        });
        Ok(())
    }

    pub(super) async fn stop_for_switchover(
        &mut self,
        epoch: Epoch,
        target: &MemberName,
        state: &ClusterState,
    ) -> StepDelay {
        let (snapshots, shared, to) = (self.snapshots.clone(), self.shared.clone(), target.clone());
        let still_wanted: StillRequested = Arc::new(move || {
            let (member, node) = (&shared.member, &shared.options.node);
            let state = snapshots.borrow().clusters.get(&member.cluster).cloned();
            matches!(
                state.map(|s| desired_on(&s, &member.name, node)),
                Some(DesiredState::Primary(duty)) if duty.epoch == epoch && duty.handover.as_ref() == Some(&to)
            )
        });
        if self.has_declined(state) {
            return StepDelay::For(TICK_INTERVAL);
        }
        let resumable_slots = match self.await_proxies(epoch).await {
            Ok(slots) => slots,
            Err(error) => return self.handle_outcome(Err(error)),
        };
        // A transaction that was drained may have been a bulk load.
        match self.pending_replay(state).await {
            Ok(None) => {}
            Ok(pending) => {
                self.report_shutdown_wait(pending);
                return StepDelay::None;
            }
            Err(error) => return self.handle_outcome(Err(error)),
        }
        if let Err(error) = self.recheck_upgrade(state).await {
            return self.handle_outcome(Err(error));
        }
        if !self.keeps_slots(state, resumable_slots.as_ref()).await {
            return StepDelay::For(TICK_INTERVAL);
        }
        let resumable_slots = resumable_slots.unwrap_or_default();
        let is_in_place = *target == self.shared.member.name;
        // An upgrade records its unlogged tables in the cluster's state.
        let keeps_unlogged = is_in_place
            && state.operation.as_ref().is_some_and(|op| op.kind.is_restart())
            && self.shared.lock().postmaster.keeps_unlogged;
        let timeout = match is_in_place {
            true => LONG_OP_TIMEOUT + UNLOGGED_SHUTDOWN_TIMEOUT,
            false => LONG_OP_TIMEOUT,
        };
        let work = self.with_timeout(
            "stopping PostgreSQL for the switchover",
            timeout,
            self.shared.database.stop_for_switchover(target, &resumable_slots, &still_wanted),
        );
        if let Err(error) = work.await {
            if *self.tree.borrow() == ProcessTree::Running {
                // Nothing was stopped: the primary keeps running, and the operation times out.
                return self.handle_outcome(Err(error));
            }
            warn!(%epoch, %error, "clean shutdown failed");
        }
        // Before the exit is reported, because the leader then decides.
        self.find_last_commit(epoch).await;
        self.find_uncopied_data(epoch, state).await;
        if keeps_unlogged && self.shared.database.has_stopped_cleanly().await {
            self.shared.lock().epoch_memory.unlogged_epoch = Some(epoch);
        }
        self.mark_stopping(false);
        self.prove_exit().await
    }

    /// Checks that the switchover loses no logical slot after all, and declines it if it would. The
    /// leader has compared the slots only at its start, which can be minutes ago.
    async fn keeps_slots(
        &self,
        state: &ClusterState,
        resumable: Option<&BTreeSet<String>>,
    ) -> bool {
        let is_required = |op: &&Operation| {
            matches!(op.kind, OperationKind::Switchover { requires_slots: true, .. })
        };
        let Some(op) = state.operation.as_ref().filter(is_required) else { return true };
        // The failover that would follow the node's shutdown loses the slots too.
        if self.shared.lock().handover.is_some() {
            return true;
        }
        let listed = self.shared.lock().postmaster.slots.clone();
        let list = self.shared.database.list_logical_slots();
        let current = match RT::timeout(SLOT_LIST_TIMEOUT, list).await {
            Ok(Ok(current)) => current,
            // A server that does not respond may be the reason for the switchover.
            _ => listed.iter().filter(|slot| slot.logical).map(|slot| slot.name.clone()).collect(),
        };
        let slots =
            endangered_slots(state, &current, &listed, resumable.unwrap_or(&BTreeSet::new()));
        if slots.is_empty() {
            return true;
        }
        // Otherwise the leader is asked again.
        if resumable.is_some() {
            warn!(
                ?slots,
                "not stopping: the target has no usable copy of logical replication slots"
            );
            let declined = Some(DeclinedSwitchover { operation: op.id, epoch: op.epoch, slots });
            self.shared.update(|inner| inner.epoch_memory.declined = declined);
        }
        false
    }

    /// The leader ends a declined operation at any moment, so the primary must not stop for it later.
    fn has_declined(&self, state: &ClusterState) -> bool {
        let inner = self.shared.lock();
        (inner.epoch_memory.declined.as_ref().zip(state.operation.as_ref()))
            .is_some_and(|(declined, op)| declined.is(op))
    }

    /// Records how much WAL the next primary needs.
    async fn find_last_commit(&self, epoch: Epoch) {
        let work = self.shared.database.last_commit_end();
        let found = self.with_timeout("finding the last commit", LAST_COMMIT_TIMEOUT, work).await;
        if let Err(error) = &found {
            warn!(%error, "the switchover will wait for this member to restart");
        }
        self.shared.lock().epoch_memory.last_commit = Some(LastCommit { epoch, end: found.ok() });
    }

    /// Records the protected kinds of data that a primary has after its stop for a demotion.
    async fn find_uncopied_data(&self, epoch: Epoch, state: &ClusterState) {
        let Some(SourceStage::Demoting { protected, .. }) = state.source_stage() else { return };
        let work = self.shared.database.uncopied_data(protected);
        match self.with_timeout("listing unreplicated data", SHORT_OP_TIMEOUT, work).await {
            Ok(found) => self.shared.lock().epoch_memory.uncopied = Some((epoch, found)),
            Err(error) => warn!(%error, "the demotion will be aborted"),
        }
    }

    /// Shuts the member down cleanly and notifies the leader. Returns `true` when that is complete.
    pub(super) async fn stop(&mut self) -> bool {
        self.detect_exit();
        let process = self.shared.lock().process.clone();
        match process {
            ProcessState::Down => {
                // The reporter notifies the leader, which then need not wait for the lease to
                // expire.
                self.shared.wake_reporter.notify_one();
                RT::sleep(FINAL_REPORT_TIMEOUT).await;
                return true;
            }
            ProcessState::Exiting => match self.bring_down().await {
                Ok(()) => StepDelay::None,
                // The record can never be written on a read-only file system. Exiting without it is
                // as safe as a crash: the leader waits for the lease, and the next agent proves the
                // exit.
                Err(Error::Host(error))
                    if self.failures >= STOP_ATTEMPTS
                        && *self.tree.borrow() != ProcessTree::Running =>
                {
                    warn!(
                        member = %self.shared.member.name, %error,
                        "PostgreSQL has exited; stopping without recording it"
                    );
                    return true;
                }
                Err(error) => self.handle_outcome(Err(error)),
            },
            _ => self.retire().await,
        };
        false
    }

    /// Stops a standby for work that needs a stopped data directory.
    pub(super) async fn stop_server(&mut self) -> Result<(), Error> {
        if self.shared.lock().process == ProcessState::Down {
            return Ok(());
        }
        self.mark_stopping(false);
        self.with_timeout("stopping the standby", LONG_OP_TIMEOUT, self.shared.database.stop())
            .await?;
        self.bring_down().await
    }
}
