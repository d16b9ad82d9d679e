//! Batches lease renewals so that they share Raft read barriers.
//!
//! A read barrier contacts all controllers, whether it serves one lease or a thousand. Closely
//! spaced renewals would each start a new barrier as soon as the last one completes, so those
//! within a few milliseconds are grouped. This delays only the request: the lease counts from
//! before the renewal was sent.

use std::sync::Mutex;
use std::time::Duration;

use quorate_types::BootTime;
use quorate_types::lock::MutexExt;

/// Minimum interval between two Raft read barriers for lease renewals, per cluster, and its bounds.
const INTERVAL_PER_CLUSTER: Duration = Duration::from_micros(10);
const INTERVAL_MIN: Duration = Duration::from_millis(10);
const INTERVAL_MAX: Duration = Duration::from_millis(25);

/// Start time of the latest Raft read barrier (leadership check), which may be scheduled in the
/// future.
#[derive(Debug, Default)]
pub(super) struct BarrierBatcher(Mutex<BootTime>);

impl BarrierBatcher {
    /// Returns how long a lease renewal that arrived at `now` is delayed so that it can share one
    /// Raft leadership check (read barrier) with others. The first renewal after an idle period is
    /// not delayed.
    pub(super) fn delay(&self, now: BootTime, clusters: usize) -> Duration {
        let clusters = u32::try_from(clusters).unwrap_or(u32::MAX);
        let interval = (clusters * INTERVAL_PER_CLUSTER).clamp(INTERVAL_MIN, INTERVAL_MAX);
        let mut next_start = self.0.lock_unpoisoned();
        if *next_start <= now {
            *next_start = next_start.plus(interval).max(now);
        }
        next_start.since(now)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn nearly_simultaneous_renewals_share_a_read_barrier() {
        let batcher = BarrierBatcher::default();
        let ms = |ms: u64| BootTime::from_nanos(ms * 1_000_000);
        let waits: Vec<u128> = [100, 101, 105, 110, 111, 119, 200, 500]
            .map(|at| batcher.delay(ms(at), 1).as_millis())
            .to_vec();
        // The second barrier starts at 110, so a renewal that arrives then joins the third.
        assert_eq!(waits, [0, 9, 5, 10, 9, 1, 0, 0]);
    }
}
