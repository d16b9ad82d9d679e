//! Decides when a standby asks the repositories which WAL it may release.
//!
//! A standby releases WAL only after it has seen it in a repository itself, which is also how it
//! finds and fills gaps. PostgreSQL removes whole segments, so there is nothing to learn until the
//! standby has completed a segment that is not known to be archived. On an idle cluster that takes
//! days.

use std::time::Duration;

use tokio::time::Instant;

use super::Intervals;
use crate::wal::TimelineLsn;

/// A standby that retains less WAL than this checks [`SLOW_CHECK_FACTOR`] times less often which
/// WAL is archived and may be removed locally.
const URGENT_BYTES: u64 = 256 << 20;
const SLOW_CHECK_FACTOR: u32 = 6;

/// Schedules a standby's checks of which WAL is archived and may be released.
#[derive(Debug)]
pub(super) struct ReleaseSchedule {
    intervals: Intervals,
    segment_bytes: u64,
    last: Option<ReleaseCheck>,
}

#[derive(Debug, Clone, Copy)]
struct ReleaseCheck {
    at: Instant,
    /// The standby's current WAL segment when it last checked which WAL is archived and may be
    /// removed locally.
    own: Option<(u32, u64)>,
    /// Time until the standby next checks which WAL is archived and may be removed locally, if it
    /// stays in the same segment.
    backoff: Duration,
}

impl ReleaseSchedule {
    pub(super) fn new(intervals: Intervals, segment_bytes: u64) -> Self {
        Self { intervals, segment_bytes, last: None }
    }

    /// Returns whether the standby should now check which WAL it may release, and if so records the
    /// check as done. `own` is the end of the standby's WAL if it streams, `archived` the result of
    /// the last successful check.
    pub(super) fn start_check(
        &mut self,
        own: Option<TimelineLsn>,
        archived: Option<TimelineLsn>,
    ) -> bool {
        let segment = |(timeline, lsn): TimelineLsn| (timeline.0, lsn.0 / self.segment_bytes);
        let min_interval = match own.zip(archived) {
            Some((own, archived)) if own.0 == archived.0 => {
                if self.last.is_some() && segment(own) <= segment(archived) {
                    return false;
                }
                let is_urgent = own.1.0.saturating_sub(archived.1.0) >= URGENT_BYTES;
                self.intervals.release * if is_urgent { 1 } else { SLOW_CHECK_FACTOR }
            }
            // After a failover this standby may be the only member with WAL that the repositories
            // lack.
            _ => self.intervals.release,
        };
        let own = own.map(segment);
        let wait = match self.last {
            Some(last) if last.own == own => last.backoff.max(min_interval),
            _ => min_interval,
        };
        if self.last.is_some_and(|last| last.at.elapsed() < wait) {
            return false;
        }
        let is_repeat = self.last.is_some_and(|last| last.own == own);
        let backoff =
            if is_repeat { (wait * 3 / 2).min(self.intervals.idle) } else { min_interval };
        self.last = Some(ReleaseCheck { at: Instant::now(), own, backoff });
        true
    }
}

#[cfg(test)]
mod tests {
    use quorate_types::{Lsn, Timeline};

    use super::*;

    /// Counts a standby's checks for releasable WAL in one hour, given its LSN at each second.
    async fn checks(own: impl Fn(u64) -> Option<(u32, u64)>, archive_follows: bool) -> usize {
        let mut schedule = ReleaseSchedule::new(Intervals::new(Duration::from_secs(1)), 16 << 20);
        let (mut archived, mut count) = (Some((Timeline(1), Lsn(0))), 0);
        for second in 0..3600 {
            let own = own(second).map(|(timeline, lsn)| (Timeline(timeline), Lsn(lsn)));
            if schedule.start_check(own, archived) {
                count += 1;
                archived = if archive_follows { own } else { archived };
            }
            tokio::time::advance(Duration::from_secs(1)).await;
        }
        count
    }

    #[tokio::test(start_paused = true)]
    async fn a_standby_checks_only_when_it_could_release_a_segment() {
        assert_eq!(
            checks(|second| Some((1, second * 50)), true).await,
            1,
            "an idle standby checks only once"
        );
        assert_eq!(checks(|second| Some((1, second << 20)), true).await, 60, "1 MB/s");
        assert_eq!(checks(|second| Some((1, second << 26)), true).await, 360, "64 MB/s");
        let failover = |second| Some((if second < 100 { 1 } else { 2 }, 0));
        assert_eq!(checks(failover, true).await, 2);
        // The checks continue with growing backoff while archiving is stuck or the standby does not
        // stream.
        for own in [Some((1, 1 << 24)), Some((2, 0)), None] {
            assert!((6..20).contains(&checks(|_| own, false).await), "{own:?}");
        }
    }
}
