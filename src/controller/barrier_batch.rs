//! Batches lease renewals so that they share Raft read barriers.
//!
//! A read barrier contacts all controllers, whether it serves one lease or a thousand, and costs as
//! much as several renewals. So closely spaced renewals wait for a common one. This delays only the
//! reply: the lease counts from before the renewal was sent.

use std::sync::Mutex;
use std::time::Duration;

use quorate_agent_rpc::pacing::Pacing;
use quorate_types::BootTime;
use quorate_types::lock::MutexExt;

/// Minimum interval between two barriers for urgent renewals, per cluster.
const URGENT_INTERVAL_PER_CLUSTER: Duration = Duration::from_micros(10);
/// Renewal interval that is assumed of a node without heartbeats. It errs on the short side.
const ASSUMED_HEARTBEAT: Duration = Duration::from_millis(100);

/// How soon a renewal needs its reply.
#[derive(Debug, Clone, Copy)]
pub(super) enum Urgency {
    /// A promotion may be waiting for it, or the lease is from the previous leader.
    Urgent,
    /// It extends leases that this leader has acknowledged, for a node with this heartbeat interval.
    /// Older nodes do not state one.
    Routine { heartbeat: Option<Duration> },
}

/// The start of the latest barrier for each urgency, which may be in the future.
#[derive(Debug, Default)]
pub(super) struct BarrierBatcher {
    urgent: Mutex<BootTime>,
    routine: Mutex<BootTime>,
}

impl BarrierBatcher {
    /// Returns how long a renewal that arrived at `now` waits for others to share its barrier. The
    /// first renewal after an idle period does not wait.
    pub(super) fn delay(&self, urgency: Urgency, now: BootTime, pacing: Pacing) -> Duration {
        let (next_start, interval) = match urgency {
            Urgency::Urgent => (
                &self.urgent,
                pacing.barrier_interval().min(pacing.0 * URGENT_INTERVAL_PER_CLUSTER),
            ),
            Urgency::Routine { heartbeat } => {
                (&self.routine, pacing.batch_delay(heartbeat.unwrap_or(ASSUMED_HEARTBEAT)))
            }
        };
        let mut next_start = next_start.lock_unpoisoned();
        if *next_start <= now {
            *next_start = next_start.plus(interval).max(now);
        }
        // A node with a short lease does not wait for a barrier that another node has scheduled.
        next_start.since(now).min(interval)
    }
}

#[cfg(test)]
mod tests {
    use quorate_domain::fixture::at_ms;

    use super::*;

    fn routine(ms: u64) -> Urgency {
        Urgency::Routine { heartbeat: Some(Duration::from_millis(ms)) }
    }

    #[test]
    fn nearly_simultaneous_renewals_share_a_read_barrier() {
        let batcher = BarrierBatcher::default();
        let waits = [100, 101, 105, 110, 111, 119, 200, 500]
            .map(|at| batcher.delay(Urgency::Urgent, at_ms(at), Pacing(1000)).as_millis());
        // The second barrier starts at 110, so a renewal that arrives then joins the third.
        assert_eq!(waits, [0, 9, 5, 10, 9, 1, 0, 0]);
    }

    #[test]
    fn routine_renewals_delay_neither_a_promotion_nor_a_short_lease() {
        let batcher = BarrierBatcher::default();
        let wait = |urgency, at| batcher.delay(urgency, at_ms(at), Pacing(1000)).as_millis();
        assert_eq!([100, 101, 140].map(|at| wait(routine(500), at)), [0, 49, 10]);
        assert_eq!(wait(Urgency::Urgent, 141), 0);
        assert_eq!(wait(routine(50), 141), 5);
        assert_eq!(wait(routine(u64::MAX), 150), 50);
    }
}
