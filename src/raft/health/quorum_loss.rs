//! Makes a leader that has lost its quorum go quiet, so that the others can elect a new one.
//!
//! If followers receive the leader's messages but their replies are lost, its heartbeats prevent an
//! election and nothing is ever committed again. So a leader that has had no majority
//! acknowledgment for a long time alternates between quiet periods, in which the others can elect,
//! and retries. openraft's similar `quorum_loss_probe_interval` is not used: it starts as soon as
//! the leader's lease expires, so an outage of little more than a second would cost an election,
//! and it continues to replicate, which followers take for heartbeats.

use std::pin::pin;
use std::time::Duration;

use futures_util::future::select;
use openraft::async_runtime::WatchReceiver;
use openraft::{AsyncRuntime, Instant};
use quorate_host::watch;

use crate::health::fitness;
use crate::role::{self, Role, leader_term};
use crate::transport::service::RaftCore;

/// Schedule of the quiet periods in which a Raft leader without a quorum sends no heartbeats,
/// measured from the last majority acknowledgment.
#[derive(Debug, Clone, Copy)]
pub(crate) struct QuietSchedule {
    pub(crate) poll_interval: Duration,
    /// Time without a majority acknowledgment after which the Raft leader first stops sending
    /// heartbeats.
    pub(crate) start_delay: Duration,
    /// How long a Raft leader without a quorum sends no heartbeats; long enough for the others to
    /// hold an election.
    pub(crate) quiet_period: Duration,
    /// How long a Raft leader without a quorum resumes heartbeats between two quiet periods.
    pub(crate) retry_period: Duration,
}

/// Maintains the `quiet` flag while this node is the leader, until the core terminates. While the
/// flag is set, nothing may be sent that followers could take for a heartbeat.
pub(crate) async fn monitor_quorum<RT: AsyncRuntime>(
    core: RaftCore<RT>,
    mut role: watch::Receiver<Role>,
    fitness: fitness::SharedFitness,
    schedule: QuietSchedule,
) {
    // The term that this node leads, and when that was first observed.
    let mut leadership: Option<(u64, RT::Instant)> = None;
    // Time until a quiet period could begin.
    let mut remaining = Duration::ZERO;
    loop {
        if leadership.is_none() && role::wait_until_leader(&mut role).await.is_err() {
            return;
        }
        if remaining > schedule.poll_interval {
            select(pin!(RT::sleep(remaining)), pin!(role.changed_or_pending())).await;
        } else {
            RT::sleep(schedule.poll_interval).await;
        }
        let now = RT::Instant::now();
        let since_ack = {
            let metrics = core.metrics();
            let m = metrics.borrow_watched();
            if m.running_state.is_err() {
                return;
            }
            let term = leader_term(&m);
            if term != leadership.map(|(term, _)| term) {
                leadership = term.map(|term| (term, now));
            }
            // A single voter is its own majority and receives no acknowledgments.
            let alone = m.membership_config.voter_ids().count() < 2;
            leadership.map(|(_, since)| {
                let last_ack = m.last_quorum_acked.as_deref().copied().unwrap_or(since).max(since);
                if alone { Duration::ZERO } else { now.saturating_duration_since(last_ack) }
            })
        };
        remaining = since_ack.map_or(Duration::ZERO, |d| schedule.start_delay.saturating_sub(d));
        let quiet = since_ack.is_some_and(|since_ack| is_quiet(since_ack, schedule));
        if !fitness.update(|f| f.quorum_lost = quiet).quorum_lost && quiet {
            tracing::warn!(
                "this Raft leader has lost contact with a majority of controllers; suspending \
                 heartbeats so that another can be elected"
            );
        }
    }
}

fn is_quiet(since_ack: Duration, schedule: QuietSchedule) -> bool {
    let Some(over) = since_ack.checked_sub(schedule.start_delay) else { return false };
    let cycle = (schedule.quiet_period + schedule.retry_period).as_millis().max(1);
    over.as_millis() % cycle < schedule.quiet_period.as_millis()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn quiet_and_retry_periods_alternate() {
        let ms = Duration::from_millis;
        let schedule = QuietSchedule {
            poll_interval: ms(1),
            start_delay: ms(2000),
            quiet_period: ms(3000),
            retry_period: ms(1000),
        };
        for (since_ack, quiet) in [
            (0, false),
            (1999, false),
            (2000, true),
            (4999, true),
            (5000, false),
            (5999, false),
            (6000, true),
        ] {
            assert_eq!(is_quiet(ms(since_ack), schedule), quiet, "{since_ack}");
        }
    }
}
