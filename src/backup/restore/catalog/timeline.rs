//! One timeline of a cluster: its ancestors, its WAL, and the period that it skips.
//!
//! After a point-in-time recovery the new timeline continues from an earlier position. The time
//! between that position and the recovery belongs to other, abandoned timelines. PostgreSQL would
//! accept a target in that period and silently stop at the fork.
//!
//! If the abandoned WAL has expired, the period is taken to begin just after the last commit before
//! the fork. Retention keeps the last WAL object of a timeline, which shows that it continued.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;

use quorate_postgres::wal::timeline_history::TimelineHistory;
use quorate_types::{Lsn, Timeline, WallMillis};

use crate::restore::{RecoveryWindow, WallMicros};
use crate::wal::{self, SearchResult, WalRange};
use crate::{Cipher, Error, Repositories};

/// The history and archived WAL of one timeline.
#[derive(Debug, Clone)]
pub struct TimelineInfo {
    /// The timeline's ancestors.
    pub history: TimelineHistory,
    /// The contiguous WAL ranges that lead to the timeline, newest first.
    pub wal_ranges: Vec<WalRange>,
    /// Time of the promotion that began this timeline; `None` for the first timeline, or if that
    /// WAL has expired.
    pub began: Option<WallMicros>,
    /// The period just before this timeline began in which the cluster committed on other
    /// timelines, so that a restore along this one cannot reach it.
    pub(super) skipped: Option<Range<WallMicros>>,
    /// Whether the parent timeline has commits after this timeline forked from it.
    pub(super) abandons_parent: bool,
}

impl TimelineInfo {
    /// Determines when a timeline forked and which period it skips. `earlier` holds the timelines
    /// with lower numbers that have WAL, and `all` also those of which only the history file is
    /// left.
    pub(super) async fn read(
        (repositories, cipher): (&Repositories, &Cipher),
        history: TimelineHistory,
        wal_ranges: Vec<WalRange>,
        earlier: &BTreeMap<Timeline, Self>,
        all: &BTreeSet<Timeline>,
    ) -> Result<Self, Error> {
        let (timeline, fork) = (history.timeline, history.start());
        let mut info =
            Self { history, wal_ranges, began: None, skipped: None, abandons_parent: false };
        let Some(parent) = info.history.parent() else { return Ok(info) };
        let first_time =
            |timeline| Box::pin(wal::first_time(repositories, cipher, (timeline, fork)));
        let (on_own, on_parent) = tokio::try_join!(first_time(timeline), first_time(parent))?;
        if let SearchResult::Found(at) = on_own {
            info.began = Some(at);
        }
        info.abandons_parent = on_parent != SearchResult::Absent;
        let spans_fork =
            |wal_range: &&WalRange| wal_range.from <= fork && wal_range.timeline() == timeline;
        let Some(wal_range) = info.wal_ranges.iter().find(spans_fork) else { return Ok(info) };
        let end = info.began.unwrap_or_else(|| wal_range.until.into());
        // When each timeline between the parent and this one was promoted.
        let between: Vec<Option<WallMicros>> = all
            .iter()
            .filter(|other| parent < **other && **other < timeline)
            .map(|other| earlier.get(other).and_then(|other| other.began))
            .collect();
        let first_abandoned = match on_parent {
            SearchResult::Found(at) => Some(at),
            SearchResult::Absent if !between.contains(&None) => None,
            // The cluster continued elsewhere, but when is unknown: assume the earliest possible
            // time.
            SearchResult::Absent | SearchResult::Unknown => {
                let last =
                    wal::last_time_before(repositories, cipher, (parent, timeline), fork).await?;
                Some(WallMicros(last.map_or(0, |at| at.0.saturating_add(1))))
            }
        };
        let start = between.into_iter().flatten().chain(first_abandoned).min();
        info.skipped = start.map(|start| start..end).filter(|period| !period.is_empty());
        Ok(info)
    }
}

/// A period that a timeline cannot restore because it belongs to abandoned timelines, and the LSN
/// of the fork that skips it.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct SkippedPeriod {
    pub(super) fork: Lsn,
    pub(super) period: Range<WallMicros>,
}

/// Splits a recovery window into the parts outside `skips`, oldest first. `skips` must be sorted.
pub(super) fn split_window(window: RecoveryWindow, skips: &[SkippedPeriod]) -> Vec<RecoveryWindow> {
    let (mut parts, mut rest) = (Vec::new(), window);
    for SkippedPeriod { fork, period } in skips {
        let before = WallMillis(period.start.0.saturating_sub(1) / 1000);
        let after = WallMillis(period.end.0.div_ceil(1000));
        if after <= rest.times.0 || rest.times.1 <= before {
            continue;
        }
        if rest.times.0 <= before {
            let times = (rest.times.0, before);
            parts.push(RecoveryWindow { times, lsns: (rest.lsns.0, *fork) });
        }
        if rest.times.1 < after {
            return parts;
        }
        (rest.times.0, rest.lsns.0) = (after, rest.lsns.0.max(*fork));
    }
    parts.push(rest);
    parts
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn skipped_periods_are_cut_out_of_a_window() {
        let skip = |fork, from: u64, to: u64| SkippedPeriod {
            fork: Lsn(fork),
            period: WallMicros(from * 1000 + 1)..WallMicros(to * 1000),
        };
        let skips = [skip(5, 50, 100), skip(8, 150, 200)];
        let parts = |from, to| {
            let times = (WallMillis(from), WallMillis(to));
            let parts = split_window(RecoveryWindow { lsns: (Lsn(1), Lsn(9)), times }, &skips);
            parts.iter().map(|part| (part.times.0.0, part.times.1.0)).collect::<Vec<_>>()
        };
        assert_eq!(parts(10, 300), [(10, 50), (100, 150), (200, 300)]);
        assert_eq!(parts(120, 140), [(120, 140)]);
        assert_eq!(parts(70, 170), [(100, 150)]);
        assert_eq!(parts(60, 90), []);
    }
}
