//! Retires a member after it or its cluster was removed: PostgreSQL is shut down cleanly and the
//! data is kept.

use quorate_agent_rpc::Transport;
use quorate_domain::desired::Desired;
use quorate_domain::reconcile::{Action, Process, reconcile};
use quorate_domain::state::ClusterState;
use quorate_host::clock::Clock;
use quorate_host::runtime::Runtime;
use quorate_types::BootTime;
use tracing::warn;

use super::{Pause, SLOW, TICK, Worker};
use crate::driver::Database;

impl<RT: Runtime, T: Transport, D: Database, C: Clock> Worker<RT, T, D, C> {
    /// Takes one step toward stopping the member and keeping it stopped.
    pub(super) async fn leave(&mut self, why: String, now: BootTime) -> Pause {
        let known = self.shared.lock().problems.get("membership") == Some(&why);
        if !known {
            // Controllers reject reports from non-members, so log the reason locally too.
            warn!(member = %self.shared.member.name, %why, "this member is not to run");
        }
        self.shared.problem("membership", Some(why));
        // The old registration is void if the name is permitted again.
        self.registered = None;
        let name = self.shared.member.name.clone();
        match reconcile(&name, &Desired::Removed, &self.shared.local(), now) {
            Action::ProveEnd => self.prove_end().await,
            Action::EndEpoch { epoch, why } => self.end_epoch(epoch, why).await,
            Action::Retire => self.retire().await,
            _ => Pause::For(TICK),
        }
    }

    /// Resets the record after the cluster was removed and recreated. Promises made to the old
    /// cluster are void once its data is gone.
    pub(super) async fn forget_another_life(&mut self, state: &ClusterState) {
        let stale = {
            let inner = self.shared.lock();
            let down = inner.process == Process::Down;
            down && inner.record.is_of_another(&inner.data, state.system_id)
        };
        if stale && let Err(error) = self.begin_anew(None, |_| ()).await {
            warn!(%error, "the record of another life of the cluster is not replaced yet");
        }
    }

    pub(super) async fn retire(&mut self) -> Pause {
        let process = self.shared.lock().process.clone();
        match process {
            Process::Primary { .. } => {
                self.get_ready_to_end().await;
                let work = self.shared.database.stop();
                if let Err(error) = self.bounded("stopping PostgreSQL", SLOW, work).await {
                    warn!(%error, "the ordered stop failed: PostgreSQL is killed");
                }
                self.begin_end(false);
                self.prove_end().await
            }
            _ => {
                let outcome = self.stop_server().await;
                self.after(outcome)
            }
        }
    }
}
