//! Tracks the control plane generation that the member accepts. The generation increases with each
//! recovery from quorum loss.

use quorate_agent_rpc::Transport;
use quorate_domain::state::alarm::NoticeCode;
use quorate_domain::state::generation::Generation;
use quorate_host::clock::Clock;
use quorate_host::runtime::Runtime;
use tracing::{error, info};

use super::Worker;
use crate::driver::Database;

impl<RT: Runtime, T: Transport, D: Database, C: Clock> Worker<RT, T, D, C> {
    /// Checks whether the member accepts state from this control plane generation, a number that
    /// increases with each recovery from quorum loss. A higher generation is persisted before it is
    /// acted on, and lower generations are ignored from then on.
    pub(super) async fn accept_generation(&mut self, generation: Generation) -> bool {
        let accepted = self.shared.lock().record.generation;
        if generation < accepted {
            return false;
        }
        if generation == accepted {
            return true;
        }
        match self.update_record(|record| record.generation = generation).await {
            Ok(()) => {
                info!(
                    member = %self.shared.member.name, before = %accepted, now = %generation,
                    "the control plane was recovered; switching to its new generation"
                );
                let text = format!(
                    "switched to control plane generation {generation}; older generations are \
                     ignored from now on"
                );
                self.shared.notice(NoticeCode::GenerationObeyed, text);
                self.shared.set_problem("generation", None);
                self.shared.wake_renewer.notify_one();
                true
            }
            Err(error) => {
                error!(
                    member = %self.shared.member.name, %error,
                    "could not switch to the new control plane generation"
                );
                let text = format!(
                    "could not switch to control plane generation {generation}: could not write \
                     the member record: {error}"
                );
                self.shared.set_problem("generation", Some(text));
                false
            }
        }
    }
}
