//! Makes a leader that has lost its quorum go quiet, so that the others can elect a new one.
//!
//! If followers receive the leader's messages but their replies are lost, its heartbeats prevent an
//! election and nothing is ever committed again. So a leader that has had no majority
//! acknowledgment for a long time alternates between quiet periods, in which the others can elect,
//! and retries. openraft's similar `quorum_loss_probe_interval` is not used: it starts as soon as
//! the leader's lease expires, so an outage of little more than a second would cost an election,
//! and it continues to replicate, which followers take for heartbeats.

use std::time::Duration;

use openraft::async_runtime::WatchReceiver;
use openraft::{AsyncRuntime, Instant};
use quorate_host::watch;

use crate::fitness;
use crate::role::{self, Role, own_leadership};
use crate::service::Core;

/// Schedule of quiet periods, measured from the last majority acknowledgment.
#[derive(Debug, Clone, Copy)]
pub(super) struct Times {
    pub(super) every: Duration,
    /// Delay before the first quiet period.
    pub(super) after: Duration,
    /// Length of a quiet period; long enough for an election.
    pub(super) silent: Duration,
    /// Length of the retry period between quiet periods.
    pub(super) loud: Duration,
}

/// Maintains the `quiet` flag while this node is the leader, until the core terminates. While the
/// flag is set, nothing may be sent that followers could take for a heartbeat.
pub(super) async fn watch<RT: AsyncRuntime>(
    core: Core<RT>,
    mut role: watch::Receiver<Role>,
    fitness: fitness::Shared,
    times: Times,
) {
    // The term that this node leads, and when that was first observed.
    let mut leads: Option<(u64, RT::Instant)> = None;
    loop {
        if leads.is_none() && role::until_leader(&mut role).await.is_err() {
            return;
        }
        RT::sleep(times.every).await;
        let now = RT::Instant::now();
        let silent = {
            let metrics = core.metrics();
            let m = metrics.borrow_watched();
            if m.running_state.is_err() {
                return;
            }
            let term = own_leadership(&m);
            if term != leads.map(|(term, _)| term) {
                leads = term.map(|term| (term, now));
            }
            // A single voter is its own majority and receives no acknowledgments.
            let alone = m.membership_config.voter_ids().count() < 2;
            leads.filter(|_| !alone).is_some_and(|(_, since)| {
                let heard = m.last_quorum_acked.as_deref().copied().unwrap_or(since).max(since);
                is_silent(now.saturating_duration_since(heard), times)
            })
        };
        if !fitness.change(|f| f.quiet = silent).quiet && silent {
            tracing::warn!(
                "no majority of controllers has answered this leader for long: it goes quiet, so \
                 that the others can elect another"
            );
        }
    }
}

fn is_silent(unheard: Duration, times: Times) -> bool {
    let Some(over) = unheard.checked_sub(times.after) else { return false };
    let cycle = (times.silent + times.loud).as_millis().max(1);
    over.as_millis() % cycle < times.silent.as_millis()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn silence_alternates() {
        let ms = Duration::from_millis;
        let times = Times { every: ms(1), after: ms(2000), silent: ms(3000), loud: ms(1000) };
        for (unheard, silent) in [
            (0, false),
            (1999, false),
            (2000, true),
            (4999, true),
            (5000, false),
            (5999, false),
            (6000, true),
        ] {
            assert_eq!(is_silent(ms(unheard), times), silent, "{unheard}");
        }
    }
}
