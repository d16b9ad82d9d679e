//! Timeline histories (PostgreSQL manual, section 26.3.5; timeline.c).

use std::collections::BTreeMap;

use quorate_types::{Lsn, Timeline};

/// An ancestor timeline and its switch point.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Ancestor {
    pub timeline: Timeline,
    /// Switch point: the first byte that belongs to the next timeline.
    pub end: Lsn,
}

/// A timeline with its ancestors, oldest first: the content of a history file.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct TimelineHistory {
    pub timeline: Timeline,
    pub ancestors: Vec<Ancestor>,
}

impl TimelineHistory {
    /// Creates the history of a timeline without ancestors.
    pub fn root(timeline: Timeline) -> Self {
        Self { timeline, ancestors: Vec::new() }
    }

    /// Returns the history of a child timeline that forks from this one at `end`.
    pub fn child(&self, timeline: Timeline, end: Lsn) -> Self {
        let mut ancestors = self.ancestors.clone();
        ancestors.push(Ancestor { timeline: self.timeline, end });
        Self { timeline, ancestors }
    }

    /// Creates the placeholder that Quorate writes for a timeline ID that was never used. It names
    /// no usable parent.
    pub fn placeholder(timeline: Timeline) -> Self {
        Self { timeline, ancestors: vec![Ancestor { timeline: Timeline(1), end: Lsn(1) }] }
    }

    pub fn is_placeholder(&self) -> bool {
        self.ancestors.iter().any(|a| a.end == Lsn(1))
    }

    /// Returns the LSN at which the timeline starts.
    pub fn start_lsn(&self) -> Lsn {
        self.ancestors.last().map_or(Lsn(0), |a| a.end)
    }

    /// Iterates over the timelines with their start LSNs, newest first.
    pub fn newest_first(&self) -> impl Iterator<Item = (Timeline, Lsn)> {
        let begin = |i: usize| if i == 0 { Lsn(0) } else { self.ancestors[i - 1].end };
        let own = std::iter::once((self.timeline, self.start_lsn()));
        let older = self.ancestors.iter().enumerate().rev();
        own.chain(older.map(move |(i, a)| (a.timeline, begin(i))))
    }

    /// Iterates over the timelines with their start and end LSNs, oldest first.
    pub fn oldest_first(&self) -> impl Iterator<Item = (Timeline, Lsn, Lsn)> {
        let mut begin = Lsn(0);
        let own = std::iter::once((self.timeline, Lsn(u64::MAX)));
        let all = self.ancestors.iter().map(|a| (a.timeline, a.end)).chain(own);
        all.map(move |(timeline, end)| (timeline, std::mem::replace(&mut begin, end), end))
    }

    /// Returns the timeline that contains the byte at `lsn` (`tliOfPointInHistory`).
    pub fn timeline_of(&self, lsn: Lsn) -> Timeline {
        let found = self.newest_first().find(|(_, begin)| *begin <= lsn);
        found.map_or(self.timeline, |(timeline, _)| timeline)
    }

    /// Returns the switch point of an ancestor and the timeline that follows it (`tliSwitchPoint`).
    pub fn switch_point(&self, timeline: Timeline) -> Option<(Lsn, Timeline)> {
        let i = self.ancestors.iter().position(|a| a.timeline == timeline)?;
        let next = self.ancestors.get(i + 1).map_or(self.timeline, |a| a.timeline);
        Some((self.ancestors[i].end, next))
    }

    /// Returns the last LSN and timeline that two histories share, if any
    /// (`findCommonAncestorTimeline` in pg_rewind.c).
    pub fn common_ancestor(&self, other: &TimelineHistory) -> Option<(Lsn, Timeline)> {
        let mut found = None;
        for ((timeline, begin, end), (theirs, their_begin, their_end)) in
            self.oldest_first().zip(other.oldest_first())
        {
            if timeline != theirs || begin != their_begin {
                break;
            }
            found = Some((end.min(their_end), timeline));
        }
        found
    }
}

/// The history files of a data directory.
#[derive(Debug, Clone, Default)]
pub struct HistoryFiles(BTreeMap<Timeline, TimelineHistory>);

impl HistoryFiles {
    pub fn iter(&self) -> impl Iterator<Item = &TimelineHistory> {
        self.0.values()
    }

    /// Checks whether a history file exists for `timeline`.
    pub fn has(&self, timeline: Timeline) -> bool {
        self.0.contains_key(&timeline)
    }

    /// Returns the history file of `timeline`, if it exists.
    pub fn file(&self, timeline: Timeline) -> Option<&TimelineHistory> {
        self.0.get(&timeline)
    }

    /// Returns the history of a timeline. Without a file it has no ancestors
    /// (`readTimeLineHistory`).
    pub fn history_of(&self, timeline: Timeline) -> TimelineHistory {
        self.0.get(&timeline).cloned().unwrap_or_else(|| TimelineHistory::root(timeline))
    }

    /// Writes a history file, replacing any existing one.
    pub fn put(&mut self, history: TimelineHistory) {
        self.0.insert(history.timeline, history);
    }

    pub fn remove(&mut self, timeline: Timeline) {
        self.0.remove(&timeline);
    }

    /// Removes the files for which `keep` returns false.
    pub fn retain(&mut self, mut keep: impl FnMut(Timeline) -> bool) {
        self.0.retain(|timeline, _| keep(*timeline));
    }

    /// Returns the highest timeline ID reachable from `from` without a gap (`findNewestTimeLine`).
    pub fn newest(&self, from: Timeline) -> Timeline {
        let mut newest = from;
        while self.has(Timeline(newest.0 + 1)) {
            newest.0 += 1;
        }
        newest
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn lsns_map_to_timelines() {
        let history = TimelineHistory::root(Timeline(1))
            .child(Timeline(4), Lsn(100))
            .child(Timeline(6), Lsn(200));
        for (lsn, timeline) in [(0, 1), (99, 1), (100, 4), (199, 4), (200, 6), (999, 6)] {
            assert_eq!(history.timeline_of(Lsn(lsn)), Timeline(timeline), "{lsn}");
        }
        assert_eq!(history.switch_point(Timeline(4)), Some((Lsn(200), Timeline(6))));
        assert_eq!(history.switch_point(Timeline(5)), None);
    }

    #[test]
    fn finds_common_ancestor() {
        let root = TimelineHistory::root(Timeline(1));
        let two = root.child(Timeline(2), Lsn(100));
        let three = root.child(Timeline(3), Lsn(80));
        assert_eq!(two.common_ancestor(&root), Some((Lsn(100), Timeline(1))));
        assert_eq!(two.common_ancestor(&three), Some((Lsn(80), Timeline(1))));
        assert_eq!(two.common_ancestor(&two), Some((Lsn(u64::MAX), Timeline(2))));
        assert_eq!(TimelineHistory::root(Timeline(9)).common_ancestor(&two), None);
    }

    #[test]
    fn newest_timeline_search_stops_at_gap() {
        let mut files = HistoryFiles::default();
        for timeline in [2, 3, 5] {
            files.put(TimelineHistory::placeholder(Timeline(timeline)));
        }
        assert_eq!(files.newest(Timeline(1)), Timeline(3));
        assert_eq!(files.newest(Timeline(4)), Timeline(5));
    }
}
