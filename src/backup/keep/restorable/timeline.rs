//! One timeline of a cluster: its ancestors, its WAL, and the period that it skips.
//!
//! After a point-in-time recovery the new timeline continues from an earlier position. The time
//! between that position and the recovery belongs to other, abandoned timelines. PostgreSQL would
//! accept a target in that period and silently stop at the fork.

use std::collections::BTreeMap;
use std::ops::Range;

use quorate_domain::types::{Lsn, Timeline, WallMillis};
use quorate_postgres::history::History;

use crate::log::{self, Reach, Search};
use crate::restore::{WallMicros, Window};
use crate::{Error, Seal, Sites};

/// What the repositories hold of one timeline.
#[derive(Debug, Clone)]
pub struct TimelineInfo {
    /// Its ancestors.
    pub history: History,
    /// The contiguous WAL ranges that lead to it, newest first.
    pub reaches: Vec<Reach>,
    /// When it was promoted; `None` for the first timeline, or if that WAL has expired.
    pub began: Option<WallMicros>,
    /// The period before `began` in which the cluster committed on other timelines.
    pub(super) skipped: Option<Range<WallMicros>>,
    /// Whether the parent has commits after the fork.
    pub(super) abandons_parent: bool,
}

impl TimelineInfo {
    /// Finds the times of the fork. `earlier` holds all timelines with lower numbers.
    pub(super) async fn read(
        (sites, seal): (&Sites, &Seal),
        history: History,
        reaches: Vec<Reach>,
        earlier: &BTreeMap<Timeline, Self>,
    ) -> Result<Self, Error> {
        let (timeline, fork) = (history.timeline, history.start());
        let mut info =
            Self { history, reaches, began: None, skipped: None, abandons_parent: false };
        let Some(parent) = info.history.parent() else { return Ok(info) };
        if let Search::Found(at) = log::first_time(sites, seal, (timeline, fork)).await? {
            info.began = Some(at);
        }
        let on_parent = match log::first_time(sites, seal, (parent, fork)).await? {
            Search::Found(at) => Some(at),
            Search::Absent => None,
            // The parent went on, but when is unknown: assume the earliest possible time.
            Search::Unknown => {
                let before = log::time_before(sites, seal, (parent, fork)).await?;
                Some(before.unwrap_or_default().into())
            }
        };
        info.abandons_parent = on_parent.is_some();
        let spans_fork = |reach: &&Reach| reach.from <= fork && reach.timeline() == timeline;
        let Some(reach) = info.reaches.iter().find(spans_fork) else { return Ok(info) };
        let end = info.began.unwrap_or_else(|| reach.until.into());
        let between = earlier.range(parent..).filter(|(other, _)| **other != parent);
        let start = between.filter_map(|(_, other)| other.began).chain(on_parent).min();
        info.skipped = start.map(|start| start..end).filter(|period| !period.is_empty());
        Ok(info)
    }
}

/// A period that a lineage skips, and the position at which it does.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct Skip {
    pub(super) fork: Lsn,
    pub(super) period: Range<WallMicros>,
}

/// The parts of a window outside the skipped periods, which are in order. Oldest first.
pub(super) fn split(window: Window, skips: &[Skip]) -> Vec<Window> {
    let (mut parts, mut rest) = (Vec::new(), window);
    for Skip { fork, period } in skips {
        let before = WallMillis(period.start.0.saturating_sub(1) / 1000);
        let after = WallMillis(period.end.0.div_ceil(1000));
        if after <= rest.times.0 || rest.times.1 <= before {
            continue;
        }
        if rest.times.0 <= before {
            let times = (rest.times.0, before);
            parts.push(Window { times, positions: (rest.positions.0, *fork) });
        }
        if rest.times.1 < after {
            return parts;
        }
        (rest.times.0, rest.positions.0) = (after, rest.positions.0.max(*fork));
    }
    parts.push(rest);
    parts
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn skipped_periods_are_cut_out_of_a_window() {
        let skip = |fork, from: u64, to: u64| Skip {
            fork: Lsn(fork),
            period: WallMicros(from * 1000 + 1)..WallMicros(to * 1000),
        };
        let skips = [skip(5, 50, 100), skip(8, 150, 200)];
        let parts = |from, to| {
            let times = (WallMillis(from), WallMillis(to));
            let parts = split(Window { positions: (Lsn(1), Lsn(9)), times }, &skips);
            parts.iter().map(|part| (part.times.0.0, part.times.1.0)).collect::<Vec<_>>()
        };
        assert_eq!(parts(10, 300), [(10, 50), (100, 150), (200, 300)]);
        assert_eq!(parts(120, 140), [(120, 140)]);
        assert_eq!(parts(70, 170), [(100, 150)]);
        assert_eq!(parts(60, 90), []);
    }
}
