//! Scales an agent's RPC intervals with the number of clusters.
//!
//! Changes are still sent immediately, and leases are renewed at the usual rate. Only repetition
//! slows down: unchanged reports, empty polls, and retries while there is no leader. Three thousand
//! agents retrying forty times per second would keep the controllers from electing a leader.

use std::time::Duration;

use quorate_domain::protocol::overload;
use quorate_domain::state::observation::REPORT_TTL;

/// Interval between the read barriers of routine renewals, per cluster, and its maximum.
const BARRIER_INTERVAL_PER_CLUSTER: Duration = Duration::from_micros(100);
const BARRIER_INTERVAL_MAX: Duration = Duration::from_millis(50);
/// Extra time for the leader's reply per full hundred clusters, and its maximum.
const ALLOWANCE_PER_100_CLUSTERS: Duration = Duration::from_millis(20);
const ALLOWANCE_MAX: Duration = Duration::from_millis(800);
/// The longest wait in the leader's queue grows by this multiple of the reply allowance.
const QUEUE_WAIT_PER_ALLOWANCE: u32 = 5;
/// Number of clusters from which a node spaces its registrations.
const SPACED_REGISTRATION_CLUSTERS: u32 = 100;
/// The time between two registrations as a multiple of the leader's latency, and its maximum.
const REGISTRATION_SPACING_FACTOR: u32 = 40;
const REGISTRATION_SPACING_MAX: Duration = Duration::from_secs(20);

/// The number of clusters in the control plane (0 if unknown), by which an agent lengthens the
/// intervals between its repeated RPCs.
#[derive(Debug, Clone, Copy, Default)]
pub struct Pacing(pub u32);

impl Pacing {
    /// Returns the pacing of a control plane with this many clusters.
    pub fn of(clusters: usize) -> Self {
        Self(u32::try_from(clusters).unwrap_or(u32::MAX))
    }

    /// Returns the base for scaled RPC intervals: one millisecond per cluster, capped so that one
    /// status report can be lost before a member counts as unreachable.
    fn base_interval(self) -> Duration {
        Duration::from_millis(self.0.into()).min(REPORT_TTL / 2)
    }

    /// Returns the interval for repeating a report or poll, at least `usual`.
    pub fn repeat_interval(self, usual: Duration) -> Duration {
        usual.max(self.base_interval())
    }

    /// Returns how long a long poll for the committed state waits for changes, at least `usual`.
    pub fn poll_wait(self, usual: Duration) -> Duration {
        usual.max(2 * self.base_interval())
    }

    /// Returns the minimum interval between two reports of a member that differ only in its
    /// progress. Below a thousand clusters it is shorter than the interval at which they are built.
    pub fn progress_interval(self) -> Duration {
        overload::progress_interval(self.0 as usize)
    }

    /// Returns the longest time for which the leader holds a renewal, so that it shares a read
    /// barrier with others. That much of a renewal's latency is no sign of load or of a fault.
    pub fn barrier_interval(self) -> Duration {
        (self.0 * BARRIER_INTERVAL_PER_CLUSTER).min(BARRIER_INTERVAL_MAX)
    }

    /// Returns the part of [`Self::barrier_interval`] that a node waits at most if it renews at
    /// `renew_interval`.
    pub fn batch_delay(self, renew_interval: Duration) -> Duration {
        self.barrier_interval().min(renew_interval / 10)
    }

    /// Returns the extra time that the leader gets for a heartbeat before the node tries another
    /// controller. A leader with many clusters is more often slow than down.
    pub fn reply_allowance(self) -> Duration {
        (self.0 / 100 * ALLOWANCE_PER_100_CLUSTERS).min(ALLOWANCE_MAX)
    }

    /// Returns the extra time for which other calls may wait in the leader's queue, and for which
    /// their nodes do not repeat them. A new leader gets the reports of all nodes at once, and
    /// sending one again costs about as much as serving it.
    pub fn queue_allowance(self) -> Duration {
        QUEUE_WAIT_PER_ALLOWANCE * self.reply_allowance()
    }

    /// Returns the time between two registrations of a node, or `None` if they may overlap. Each
    /// registration leads to a bootstrap or a clone, so a slow leader must get fewer of them.
    pub fn registration_spacing(self, latency: Duration) -> Option<Duration> {
        (self.0 >= SPACED_REGISTRATION_CLUSTERS)
            .then(|| (REGISTRATION_SPACING_FACTOR * latency).min(REGISTRATION_SPACING_MAX))
    }

    /// Returns the backoff after a failed lease renewal, short enough for several attempts within
    /// one lease.
    pub fn renew_backoff(self, usual: Duration) -> Duration {
        usual.max(self.base_interval() / 8)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn intervals_grow_with_cluster_count_up_to_a_cap() {
        let ms = Duration::from_millis;
        let times =
            |c: Pacing| [c.repeat_interval(ms(500)), c.poll_wait(ms(500)), c.renew_backoff(ms(20))];
        assert_eq!(times(Pacing(100)), [500, 500, 20].map(ms));
        assert_eq!(times(Pacing(u32::MAX)), [1000, 2000, 125].map(ms));
    }
}
