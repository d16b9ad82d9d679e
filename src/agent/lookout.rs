//! Probes the host of the primary that this member follows, to detect that it is gone.
//!
//! This task only makes the TCP probes. `domain::lookout` and the leader evaluate the results.

use std::sync::Arc;
use std::time::Duration;

use quorate_agent_rpc::{Client, Transport};
use quorate_domain::level::Level;
use quorate_domain::lookout::{ANSWER_MAX, EVERY, Knock};
use quorate_domain::reconcile::Process;
use quorate_host::clock::Clock;
use quorate_host::runtime::Runtime;
use quorate_types::Epoch;

use crate::driver::Database;
use crate::shared::Shared;

/// Interval between checks for a primary to probe, while probing is enabled.
const IDLE: Duration = Duration::from_millis(500);
/// Minimum delay between two probes.
const PAUSE_MIN: Duration = Duration::from_millis(1);

pub(super) async fn run<RT: Runtime, T: Transport, D: Database, C: Clock>(
    shared: Arc<Shared<D, C>>,
    client: Client<T>,
) {
    let mut news = shared.known.watch();
    loop {
        // Mark the state as seen before reading it, so that no change is missed.
        drop(news.borrow_and_update());
        if !is_wanted(&shared) {
            news.another().await;
            continue;
        }
        let Some((epoch, address)) = primary(&shared) else {
            RT::sleep(IDLE).await;
            continue;
        };
        let begun = shared.clock.now();
        let knock = client.knock(&address, ANSWER_MAX).await;
        let changed = {
            let lookout = &mut shared.lock().lookout;
            let before = lookout.is_gone(epoch, false);
            lookout.note(epoch, knock);
            before != lookout.is_gone(epoch, false)
        };
        if knock != Knock::Answered {
            // Streaming may have stopped too.
            shared.look.notify_one();
        }
        if changed {
            shared.news.notify_one();
        }
        let pause = EVERY.saturating_sub(shared.clock.now().since(begun));
        RT::sleep(pause.max(PAUSE_MIN)).await;
    }
}

/// Checks whether early failover is enabled and supported by all nodes.
fn is_wanted<D: Database, C: Clock>(shared: &Shared<D, C>) -> bool {
    let chosen = shared.state().is_some_and(|state| state.spec.early_takeover);
    chosen && shared.known.get().level >= Level::SECOND
}

/// Returns the epoch that the member follows, and the address of its primary's agent.
fn primary<D: Database, C: Clock>(shared: &Shared<D, C>) -> Option<(Epoch, String)> {
    let state = shared.state()?;
    let tenure = state.open_tenure()?;
    let follows = matches!(
        &shared.lock().process,
        Process::Following { epoch, .. } if *epoch == tenure.epoch
    );
    let address = state.members.get(&tenure.member)?.agent_address.clone()?;
    follows.then_some((tenure.epoch, address))
}
