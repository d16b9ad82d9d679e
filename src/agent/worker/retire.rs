//! Retires a member after it or its cluster was removed: PostgreSQL is shut down cleanly and the
//! data is kept.

use quorate_agent_rpc::Transport;
use quorate_domain::member::desired::DesiredState;
use quorate_domain::member::reconcile::{Action, ProcessState, reconcile};
use quorate_domain::state::ClusterState;
use quorate_host::clock::Clock;
use quorate_host::runtime::Runtime;
use quorate_types::BootTime;
use tracing::warn;

use super::{LONG_OP_TIMEOUT, StepDelay, TICK_INTERVAL, Worker};
use crate::driver::Database;

impl<RT: Runtime, T: Transport, D: Database, C: Clock> Worker<RT, T, D, C> {
    /// Takes one reconciliation step toward stopping a removed member's PostgreSQL and keeping it
    /// stopped.
    pub(super) async fn step_removed(&mut self, reason: String, now: BootTime) -> StepDelay {
        let already_reported = self.shared.lock().problems.get("membership") == Some(&reason);
        if !already_reported {
            // Controllers reject reports from non-members, so log the reason locally too.
            warn!(member = %self.shared.member.name, why = %reason, "stopping this member");
        }
        self.shared.set_problem("membership", Some(reason));
        // While the cluster exists, its other members could be primary beside the former manager's.
        let is_gone = !self.snapshots.borrow().clusters.contains_key(&self.shared.member.cluster);
        if is_gone && let Err(error) = self.shared.database.permit_rollback(true).await {
            tracing::debug!(%error, "could not permit the rollback of the adoption");
        }
        // The old registration is void if the name is permitted again.
        self.registered = None;
        let name = self.shared.member.name.clone();
        match reconcile(&name, &DesiredState::Removed, &self.shared.local(), now) {
            Action::ProveEnd => self.prove_exit().await,
            Action::EndEpoch { epoch, why: reason } => self.end_epoch(epoch, reason).await,
            Action::Retire => self.retire().await,
            _ => StepDelay::For(TICK_INTERVAL),
        }
    }

    /// Resets the member record after the cluster was removed and recreated. The member's promises
    /// to reject WAL of older epochs are void once the old cluster's data is gone.
    pub(super) async fn reset_stale_record(&mut self, state: &ClusterState) {
        let stale = {
            let inner = self.shared.lock();
            let down = inner.process == ProcessState::Down;
            let is_former = inner.record.system_id.is_some_and(|id| state.is_former_system(id));
            down && !is_former && inner.record.is_for_other_cluster(&inner.data, state.system_id)
        };
        if stale && let Err(error) = self.reset_record(None, |_| ()).await {
            warn!(
                %error,
                "could not reset the member record left by an earlier cluster of the same name"
            );
        }
    }

    pub(super) async fn retire(&mut self) -> StepDelay {
        let process = self.shared.lock().process.clone();
        match process {
            ProcessState::Primary { .. } => {
                self.checkpoint_before_shutdown().await;
                let work = self.shared.database.stop();
                if let Err(error) =
                    self.with_timeout("stopping PostgreSQL", LONG_OP_TIMEOUT, work).await
                {
                    warn!(%error, "clean shutdown failed; killing PostgreSQL");
                }
                self.mark_stopping(false);
                self.prove_exit().await
            }
            _ => {
                let outcome = self.stop_server().await;
                self.handle_outcome(outcome)
            }
        }
    }
}
