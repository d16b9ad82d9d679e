//! How often an agent speaks where it is one of many.
//!
//! News travels at once, and leases are renewed as often as ever. What only repeats itself gives way: a report without
//! news, a poll that ends without any, and the next attempt while nobody leads. Three thousand agents that ask forty times
//! a second would keep the controllers from electing anybody.

use std::time::Duration;

use quorate_domain::plan::FRESH;

/// How many clusters the control plane has; 0 where that is not known.
#[derive(Debug, Clone, Copy, Default)]
pub struct Crowd(pub u32);

impl Crowd {
    /// A millisecond for each cluster. One report may be lost before a member counts as silent.
    fn beat(self) -> Duration {
        Duration::from_millis(self.0.into()).min(FRESH / 2)
    }

    /// The time until a report or a poll is sent again that would follow after `usual`.
    pub fn again(self, usual: Duration) -> Duration {
        usual.max(self.beat())
    }

    /// How long a poll waits for news.
    pub fn poll_wait(self, usual: Duration) -> Duration {
        usual.max(2 * self.beat())
    }

    /// The pause after a renewal has failed: several attempts still fit into a lease.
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
