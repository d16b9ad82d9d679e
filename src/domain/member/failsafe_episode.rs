//! Decides when a primary's failsafe mode is announced to the Raft leader.
//!
//! Each announcement costs a report, a Raft log entry and a new state for every member. A slow
//! leader sends all its primaries into failsafe mode again and again, and would get the most work
//! when it can do the least. Periods in close succession therefore form one episode, and a large
//! control plane is not told of a short one.

use std::time::Duration;

use quorate_types::BootTime;

/// Minimum time for which controllers must renew the lease before an episode ends.
const END_DELAY_MIN: Duration = Duration::from_secs(2);
/// Delay of both announcements per full hundred clusters, and its maximum.
const DELAY_PER_100_CLUSTERS: Duration = Duration::from_millis(300);
const DELAY_MAX: Duration = Duration::from_secs(30);

/// The current run of failsafe rounds, if any.
#[derive(Debug, Clone, Copy, Default)]
pub struct FailsafeEpisode {
    /// The times of its first and last successful round.
    rounds: Option<(BootTime, BootTime)>,
    is_announced: bool,
}

impl FailsafeEpisode {
    /// Records a successful round. Returns `true` if the episode is to be announced now.
    pub fn record_round(&mut self, clusters: u32, now: BootTime) -> bool {
        let first = self.rounds.map_or(now, |(first, _)| first);
        self.rounds = Some((first, now));
        now.since(first) >= delay(clusters) && !std::mem::replace(&mut self.is_announced, true)
    }

    /// Records that controllers renew the lease. Returns `true` if an announced episode ends now.
    pub fn record_renewed(&mut self, clusters: u32, now: BootTime) -> bool {
        let is_over = |(_, last)| now.since(last) >= END_DELAY_MIN + delay(clusters);
        self.rounds.is_some_and(is_over) && self.end()
    }

    /// Ends the episode at once. Returns whether it was announced.
    pub fn end(&mut self) -> bool {
        std::mem::take(self).is_announced
    }

    pub fn is_running(&self) -> bool {
        self.rounds.is_some()
    }

    pub fn is_announced(&self) -> bool {
        self.is_announced
    }
}

fn delay(clusters: u32) -> Duration {
    (clusters / 100 * DELAY_PER_100_CLUSTERS).min(DELAY_MAX)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::fixture::at_ms;

    /// Returns the seconds at which something is announced, if failsafe and the controllers take
    /// turns for `flapping` seconds.
    fn announcements(clusters: u32, flapping: u64) -> Vec<u64> {
        let mut episode = FailsafeEpisode::default();
        let announces = |s: &u64| match *s <= flapping && s.is_multiple_of(2) {
            true => episode.record_round(clusters, at_ms(1000 * s)),
            false => episode.record_renewed(clusters, at_ms(1000 * s)),
        };
        (0..200).filter(announces).collect()
    }

    #[test]
    fn flapping_is_one_episode() {
        assert_eq!(announcements(1, 60), [0, 62]);
        assert_eq!(announcements(10_000, 60), [30, 92]);
    }

    #[test]
    fn only_a_small_control_plane_is_told_of_a_short_episode() {
        assert_eq!(announcements(99, 0), [0, 2]);
        assert!(announcements(10_000, 20).is_empty());
    }
}
