//! Scales an agent's RPC intervals with the number of clusters.
//!
//! Changes are still sent immediately, and leases are renewed at the usual rate. Only repetition
//! slows down: unchanged reports, empty polls, and retries while there is no leader. Three thousand
//! agents retrying forty times per second would keep the controllers from electing a leader.

use std::time::Duration;

use quorate_domain::plan::FRESH;

/// RPC pacing, given by the number of clusters in the control plane (0 if unknown).
#[derive(Debug, Clone, Copy, Default)]
pub struct Crowd(pub u32);

impl Crowd {
    /// One millisecond per cluster, capped so that one report can be lost before a member counts as
    /// unreachable.
    fn beat(self) -> Duration {
        Duration::from_millis(self.0.into()).min(FRESH / 2)
    }

    /// Returns the interval for repeating a report or poll, at least `usual`.
    pub fn again(self, usual: Duration) -> Duration {
        usual.max(self.beat())
    }

    /// Returns how long a poll waits for changes.
    pub fn poll_wait(self, usual: Duration) -> Duration {
        usual.max(2 * self.beat())
    }

    /// Returns the backoff after a failed renewal. Several attempts still fit into a lease.
    pub fn renew_again(self, usual: Duration) -> Duration {
        usual.max(self.beat() / 8)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn few_speak_as_they_like_and_nobody_falls_silent_among_many() {
        let ms = Duration::from_millis;
        let times = |c: Crowd| [c.again(ms(500)), c.poll_wait(ms(500)), c.renew_again(ms(20))];
        assert_eq!(times(Crowd(100)), [500, 500, 20].map(ms));
        assert_eq!(times(Crowd(u32::MAX)), [1000, 2000, 125].map(ms));
    }
}
