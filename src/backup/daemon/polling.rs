//! Schedules repository polls for a member of a standby cluster. Object stores charge per request,
//! so polling backs off while no WAL arrives.

use std::time::Duration;

use tokio::time::Instant;

/// Longest time between two polls for WAL, unless the archive interval is longer.
pub(super) const WAL_INTERVAL_MAX: Duration = Duration::from_secs(120);
/// Minimum and maximum time between two reads of a repository's metadata: its owner, timelines and
/// cluster configuration.
const METADATA_INTERVAL_MIN: Duration = Duration::from_secs(3);
const METADATA_INTERVAL_BUSY: Duration = Duration::from_secs(30);
const METADATA_INTERVAL_MAX: Duration = Duration::from_secs(480);
/// Time window after a WAL arrival in which further WAL must arrive to end the polling backoff. A
/// single arrival after a long pause is usually the idle primary's heartbeat.
const SAME_ARRIVAL_WINDOW: Duration = Duration::from_secs(3);
const PROBATION_WINDOW: Duration = Duration::from_secs(10);

#[derive(Debug, Clone, Copy)]
pub(super) struct PollSchedule {
    /// The configured archive interval.
    interval: Duration,
    streaming: bool,
    idle_since: Instant,
    arrived_at: Instant,
    metadata_read_at: Instant,
}

impl PollSchedule {
    pub(super) fn new(interval: Duration, now: Instant) -> Self {
        Self { interval, streaming: false, idle_since: now, arrived_at: now, metadata_read_at: now }
    }

    /// Updates the polling backoff from a sample of the standby: whether its replay advanced and
    /// whether it is streaming.
    pub(super) fn record(&mut self, advanced: bool, streaming: bool, now: Instant) {
        if streaming != self.streaming {
            // A lost stream may mean a failover or a demotion.
            (self.streaming, self.idle_since, self.arrived_at) = (streaming, now, now);
        } else if advanced && !streaming {
            let gap = now.duration_since(self.arrived_at);
            let on_probation = self.arrived_at > self.idle_since;
            if on_probation && gap < SAME_ARRIVAL_WINDOW {
                return;
            }
            if gap < WAL_INTERVAL_MAX {
                self.idle_since = now;
            }
            self.arrived_at = now;
        }
    }

    /// Returns the interval between polls for WAL: a quarter of the idle time, raised in steps
    /// because each change needs a reload. PostgreSQL does not poll while it streams.
    pub(super) fn wal_interval(&self, now: Instant) -> Duration {
        if self.streaming {
            return self.interval.min(Duration::from_secs(1));
        }
        let mut wanted = now.duration_since(self.idle_since) / 4;
        if now.duration_since(self.arrived_at) < PROBATION_WINDOW {
            wanted = wanted.min(PROBATION_WINDOW / 2);
        }
        let mut interval = self.interval;
        while interval * 2 <= wanted && interval < WAL_INTERVAL_MAX {
            interval = (interval * 2).min(WAL_INTERVAL_MAX);
        }
        interval
    }

    /// Limits the metadata backoff while the member waits for something in the repository other
    /// than WAL.
    pub(super) fn expect_change(&mut self, now: Instant) {
        if let Some(since) = now.checked_sub(METADATA_INTERVAL_BUSY * 2) {
            self.idle_since = self.idle_since.max(since);
        }
    }

    /// Checks whether a metadata read is due, and if so records it. After a failover no more WAL
    /// arrives on the old timeline, so the first reads follow soon after the last WAL.
    pub(super) fn take_metadata_turn(&mut self, now: Instant) -> bool {
        let idle = now.duration_since(self.idle_since);
        let longest = if self.streaming { WAL_INTERVAL_MAX } else { METADATA_INTERVAL_MAX };
        let interval = match idle < METADATA_INTERVAL_MIN + self.interval {
            true => METADATA_INTERVAL_BUSY,
            false => (idle / 2).clamp(METADATA_INTERVAL_MIN, longest),
        };
        let is_due = now.duration_since(self.metadata_read_at) >= interval;
        if is_due {
            self.metadata_read_at = now;
        }
        is_due
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const SECOND: Duration = Duration::from_secs(1);

    /// Simulates a standby for two hours and counts its WAL polls and metadata reads in the second
    /// one. The primary uploads WAL every `period` seconds.
    fn second_hour(period: u32, streaming: bool) -> (u32, u32) {
        let start = Instant::now();
        let mut polling = PollSchedule::new(SECOND, start);
        let (mut polled, mut interval, mut counts) = (0, SECOND, (0, 0));
        for second in 1..=7200 {
            let now = start + second * SECOND;
            let reloaded = std::mem::replace(&mut interval, polling.wal_interval(now)) != interval;
            let polls = !streaming && (reloaded || (second - polled) * SECOND >= interval);
            polling.record(streaming || polls && second / period > polled / period, streaming, now);
            let reads = polling.take_metadata_turn(now);
            if polls {
                polled = second;
            }
            if second > 3600 {
                counts = (counts.0 + u32::from(polls), counts.1 + u32::from(reads));
            }
        }
        counts
    }

    #[test]
    fn polling_backs_off_while_the_primary_is_idle() {
        assert_eq!(second_hour(1, false), (3600, 120));
        assert_eq!(second_hour(1, true), (0, 30));
        let (polls, reads) = second_hour(600, false);
        assert!((30..=60).contains(&polls) && reads <= 8, "{polls} polls, {reads} reads");
    }

    #[test]
    fn new_writes_end_the_backoff() {
        let start = Instant::now();
        let (mut polling, later) = (PollSchedule::new(SECOND, start), start + 3600 * SECOND);
        assert_eq!(polling.wal_interval(later), WAL_INTERVAL_MAX);
        polling.record(true, false, later);
        let next = later + polling.wal_interval(later);
        polling.record(true, false, next);
        assert_eq!((next - later, polling.wal_interval(next)), (4 * SECOND, SECOND));
    }
}
