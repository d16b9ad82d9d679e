//! Timeline history files (PostgreSQL manual, section 26.3.5): parsing, rendering and
//! *placeholders*.
//!
//! A primary's timeline ID must equal its epoch. On promotion, PostgreSQL picks the ID after the
//! newest one with a history file in `pg_wal`, counting up from its own until the first gap
//! (`findNewestTimeLine`). Before a promotion to epoch E, every missing ID below E therefore gets a
//! file. If our history contains that timeline, the file gets its real content. Otherwise, the
//! timeline never existed and gets a placeholder: one line with an unusable parent, timeline 1
//! ending at 0/1. A running standby rejects such a timeline because it forked before the replay
//! LSN. Tools that read history files find a well-formed line, and standbys can fetch all IDs up to
//! E from their primary.
//!
//! A *starting* server does not reject a placeholder: it picks the newest ID and fails.
//! [`remove_unwritten`] is therefore called before every start.

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};

use quorate_domain::protocol::lineage::{self, Lineage};
use quorate_host::fs;
use quorate_types::{Lsn, Timeline};
use serde::{Deserialize, Serialize};

use crate::files;
use crate::process::os_user::OsUser;
use crate::wal::Segment;

/// Reason text that marks a timeline history file as a placeholder for a timeline that was never
/// written.
const PLACEHOLDER_REASON: &str = "placeholder: this timeline was never written";

/// Maximum number of entries in a history file. An entry takes about 40 bytes.
const ENTRIES_MAX: usize = 100_000;

/// Maximum number of skipped timeline IDs that get placeholder history files before a promotion, so
/// that a wrong target timeline cannot fill the disk.
const PLACEHOLDERS_MAX: u32 = 10_000;

/// Errors from reading or writing history files.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    /// A line is not a valid parent timeline and switch point.
    #[error("invalid line {line:?} in the history file of timeline {timeline}: {why}")]
    InvalidLine { timeline: Timeline, line: String, why: &'static str },
    /// The timeline ID that the promotion was to use already has a history file.
    #[error("the history file of timeline {timeline} already exists")]
    TimelineInUse { timeline: Timeline },
    /// The requested timeline is not above the current one, or is too far above it.
    #[error("timeline {wanted} cannot follow timeline {own}")]
    InvalidSuccessor {
        /// The server's current timeline.
        own: Timeline,
        /// The timeline that the server was to get on promotion.
        wanted: Timeline,
    },
    #[error(transparent)]
    File(#[from] files::Error),
}

/// One line of a history file: an ancestor timeline and its switch point.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct HistoryEntry {
    pub timeline: Timeline,
    /// The switch point: the first LSN that does not belong to this timeline.
    pub end: Lsn,
    /// Human-readable reason for the timeline switch.
    pub reason: String,
}

/// The ancestors of a timeline, oldest first.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct TimelineHistory {
    pub timeline: Timeline,
    pub entries: Vec<HistoryEntry>,
}

impl TimelineHistory {
    /// Parses the history file of `timeline`. Skips blank lines and comments, like PostgreSQL.
    /// Never panics.
    pub fn parse(timeline: Timeline, text: &str) -> Result<Self, Error> {
        let mut entries: Vec<HistoryEntry> = Vec::new();
        for line in text.lines() {
            let trimmed = line.trim();
            if trimmed.is_empty() || trimmed.starts_with('#') {
                continue;
            }
            let error =
                |why| Error::InvalidLine { timeline, line: line.chars().take(200).collect(), why };
            let (number, rest) = trimmed
                .split_once(char::is_whitespace)
                .ok_or_else(|| error("expected a switchpoint LSN"))?;
            let rest = rest.trim_start();
            let (end, reason) = rest.split_once(char::is_whitespace).unwrap_or((rest, ""));
            let entry = HistoryEntry {
                timeline: Timeline(
                    number.parse().map_err(|_| error("expected a numeric timeline ID"))?,
                ),
                end: end.parse().map_err(|_| error("expected a switchpoint LSN"))?,
                reason: reason.trim().to_owned(),
            };
            if entries.last().is_some_and(|last| last.timeline >= entry.timeline) {
                return Err(error("timeline IDs must be in increasing sequence"));
            }
            if entry.timeline >= timeline {
                return Err(error("timeline IDs must be less than the child timeline's ID"));
            }
            if entries.len() >= ENTRIES_MAX {
                return Err(error("too many lines"));
            }
            entries.push(entry);
        }
        Ok(Self { timeline, entries })
    }

    /// Renders the content of the timeline history file.
    pub fn render(&self) -> String {
        let line = |e: &HistoryEntry| format!("{}\t{}\t{}\n", e.timeline, e.end, e.reason);
        self.entries.iter().map(line).collect()
    }

    /// Returns the LSN at which the timeline starts, which is its parent's end, or 0/0 without a
    /// parent.
    pub fn start(&self) -> Lsn {
        self.entries.last().map_or(Lsn(0), |e| e.end)
    }

    /// Returns the timeline that this one forked from.
    pub fn parent(&self) -> Option<Timeline> {
        self.entries.last().map(|e| e.timeline)
    }

    /// Returns the LSN up to which this history shares WAL with timeline `other`, which starts at
    /// `other_start`.
    pub fn shared_until(&self, other: Timeline, other_start: Lsn) -> Lsn {
        if other == self.timeline {
            return Lsn(u64::MAX);
        }
        // The newest ancestor that both can share.
        let last = self.entries.iter().rposition(|e| e.timeline <= other).unwrap_or(0);
        let ancestors = self.entries.get(last..).unwrap_or_default();
        let switch_lsn = ancestors.iter().map(|e| e.end).min().unwrap_or(Lsn(u64::MAX));
        match ancestors.first() {
            Some(entry) if entry.timeline == other => switch_lsn,
            _ => switch_lsn.min(other_start),
        }
    }

    /// Returns the timeline in this history that contains the byte at `lsn`.
    pub fn timeline_of(&self, lsn: Lsn) -> Timeline {
        // Search from the newest, as PostgreSQL does. An ancestor that was followed but never
        // reached ends before it starts, and contains no WAL.
        let mut timeline = self.timeline;
        for entry in self.entries.iter().rev() {
            if lsn >= entry.end {
                break;
            }
            timeline = entry.timeline;
        }
        timeline
    }

    /// Returns the timeline whose file holds all of this segment: the newest one that starts before
    /// the segment ends.
    pub fn timeline_of_segment(&self, number: u64, segment_bytes: u64) -> Timeline {
        let start = number.saturating_mul(segment_bytes);
        self.timeline_of(Lsn(start.saturating_add(segment_bytes - 1)))
    }

    /// Returns the timelines of this history as epochs, with their start LSNs.
    pub fn lineage(&self) -> Lineage {
        let timelines = self.entries.iter().map(|e| e.timeline).chain([self.timeline]);
        let starts = [Lsn(0)].into_iter().chain(self.entries.iter().map(|e| e.end));
        let mut entries: Vec<lineage::LineageEntry> = Vec::new();
        for (timeline, start) in timelines.zip(starts) {
            // An ancestor that was followed but never reached starts after its own end, and
            // contains no WAL.
            while entries.pop_if(|ancestor| ancestor.start > start).is_some() {}
            entries.push(lineage::LineageEntry { epoch: timeline.epoch(), start });
        }
        Lineage(entries)
    }

    /// Whether this is a placeholder for a timeline that was never written.
    pub fn is_placeholder(&self) -> bool {
        self.entries.iter().any(|e| e.reason == PLACEHOLDER_REASON)
    }

    /// Returns an ancestor's history, which is the entries before its own, or `None` if `timeline`
    /// is not an ancestor.
    fn ancestor_history(&self, timeline: Timeline) -> Option<TimelineHistory> {
        let at = self.entries.iter().position(|e| e.timeline == timeline)?;
        Some(TimelineHistory { timeline, entries: self.entries.get(..at)?.to_vec() })
    }

    /// Returns the history of a timeline that was never written.
    pub fn placeholder(timeline: Timeline) -> Self {
        let reason = PLACEHOLDER_REASON.to_owned();
        Self {
            timeline,
            entries: vec![HistoryEntry { timeline: Timeline(1), end: Lsn(1), reason }],
        }
    }
}

/// Name of a history file, such as `00000002.history`.
pub fn file_name(timeline: Timeline) -> String {
    format!("{:08X}.history", timeline.0)
}

/// Parses the name of a history file.
pub fn parse_file_name(name: &str) -> Option<Timeline> {
    let digits = name.strip_suffix(".history")?;
    let upper = digits.bytes().all(|b| matches!(b, b'0'..=b'9' | b'A'..=b'F'));
    if digits.len() != 8 || !upper {
        return None;
    }
    u32::from_str_radix(digits, 16).ok().map(Timeline)
}

fn path(wal_dir: &Path, timeline: Timeline) -> PathBuf {
    wal_dir.join(file_name(timeline))
}

/// Reads the history of a timeline from `pg_wal`; `None` where there is no file. Timeline 1 never
/// has one.
pub fn read(wal_dir: &Path, timeline: Timeline) -> Result<Option<TimelineHistory>, Error> {
    match files::read_if_exists(&path(wal_dir, timeline))? {
        Some(content) => {
            TimelineHistory::parse(timeline, &String::from_utf8_lossy(&content)).map(Some)
        }
        None => Ok(None),
    }
}

/// Lists the timelines that have a history file.
pub fn list(wal_dir: &Path) -> Result<BTreeSet<Timeline>, Error> {
    let entries = fs::read_dir(wal_dir).map_err(|e| files::Error::new("list", wal_dir, e))?;
    let mut found = BTreeSet::new();
    for entry in entries {
        let entry = entry.map_err(|e| files::Error::new("list", wal_dir, e))?;
        found.extend(entry.file_name().to_str().and_then(parse_file_name));
    }
    Ok(found)
}

/// Returns the LSN, at most `until`, up to which the WAL of `timeline` is known to be part of this
/// `pg_wal`'s history. A deposed primary may have written far past the point where its successor
/// started.
pub fn shared_wal_end(wal_dir: &Path, timeline: Timeline, until: Lsn) -> Result<Lsn, Error> {
    let first = TimelineHistory { timeline: Timeline(1), entries: Vec::new() };
    Ok(newest(wal_dir)?.unwrap_or(first).shared_until(timeline, Lsn(0)).min(until))
}

/// Returns the newest timeline history in `pg_wal`, skipping placeholders for timelines that were
/// never written.
pub fn newest(wal_dir: &Path) -> Result<Option<TimelineHistory>, Error> {
    for timeline in list(wal_dir)?.into_iter().rev() {
        if let Some(history) = read(wal_dir, timeline)?.filter(|h| !h.is_placeholder()) {
            return Ok(Some(history));
        }
    }
    Ok(None)
}

/// Ensures that a standby on timeline `own` gets timeline `wanted` when promoted. Durably writes a
/// history file for every ID from 2 to `wanted - 1` that has none, and returns those IDs. Fails if
/// `wanted` already has a file.
pub fn fill_history_gaps(
    wal_dir: &Path,
    own: Timeline,
    wanted: Timeline,
    user: &OsUser,
) -> Result<Vec<Timeline>, Error> {
    if wanted <= own || wanted.0 - own.0 > PLACEHOLDERS_MAX {
        return Err(Error::InvalidSuccessor { own, wanted });
    }
    let present = list(wal_dir)?;
    if present.contains(&wanted) {
        return Err(Error::TimelineInUse { timeline: wanted });
    }
    let first = wanted.0.saturating_sub(PLACEHOLDERS_MAX).max(2);
    // Never fabricate the server's own history. PostgreSQL does not look for it during this search.
    let missing = (first..wanted.0).map(Timeline).filter(|t| !present.contains(t) && *t != own);
    let mut contents: BTreeMap<_, _> =
        missing.map(|t| (t, TimelineHistory::placeholder(t))).collect();
    // A timeline ID is never reused, so any real history that contains it gives its content. Only
    // later histories can, and usually there are none. Reading all of them would take quadratic
    // time.
    let oldest = contents.keys().next().copied().unwrap_or(Timeline(u32::MAX));
    for later in present.range(oldest..) {
        let Some(later) = read(wal_dir, *later)?.filter(|h| !h.is_placeholder()) else { continue };
        for (timeline, content) in &mut contents {
            if let Some(real_history) = later.ancestor_history(*timeline) {
                *content = real_history;
            }
        }
    }
    // Write in ascending order, so that a retry after a crash fills any remaining gap.
    for (timeline, history) in &contents {
        files::write_atomic(&path(wal_dir, *timeline), history.render().as_bytes(), 0o600, user)?;
    }
    Ok(contents.into_keys().collect())
}

/// The timelines found in `pg_wal`.
struct TimelinesOnDisk {
    /// Timelines with a history file.
    histories: BTreeSet<Timeline>,
    /// Timelines with at least one segment.
    written: BTreeSet<Timeline>,
}

impl TimelinesOnDisk {
    fn scan(wal_dir: &Path, segment_bytes: u64) -> Result<Self, Error> {
        let error = |e| files::Error::new("list", wal_dir, e);
        let (mut histories, mut written) = (BTreeSet::new(), BTreeSet::new());
        for entry in fs::read_dir(wal_dir).map_err(error)? {
            let name = entry.map_err(error)?.file_name();
            let name = name.to_str().unwrap_or_default();
            histories.extend(parse_file_name(name));
            written.extend(Segment::parse(name, segment_bytes).map(|s| s.timeline));
        }
        Ok(Self { histories, written })
    }
}

/// Returns the newest timeline that a server on `own` would find (`findNewestTimeLine`).
fn newest_after(own: Timeline, histories: &BTreeSet<Timeline>) -> Timeline {
    let mut newest = own;
    while let Some(next) = newest.0.checked_add(1).map(Timeline)
        && histories.contains(&next)
    {
        newest = next;
    }
    newest
}

/// Returns timelines outside `lineage`, the primary's timeline history, that a running standby may
/// have switched to. This happens if it fetched a history file from a primary that failed before
/// sending any WAL of that timeline. The standby then follows no other primary
/// (`rescanLatestTimeLine`: "new timeline is not a child of database system timeline") until it is
/// restarted after [`remove_unwritten`].
pub fn stray_timelines(
    wal_dir: &Path,
    lineage: &BTreeSet<Timeline>,
    segment_bytes: u64,
) -> Result<Vec<Timeline>, Error> {
    let TimelinesOnDisk { histories, written } = TimelinesOnDisk::scan(wal_dir, segment_bytes)?;
    let Some(own) = written.intersection(lineage).max().copied() else {
        return Ok(Vec::new());
    };
    let newest = newest_after(own, &histories);
    let mut found = Vec::new();
    for timeline in (own.0 + 1..=newest.0).map(Timeline) {
        let unknown = !lineage.contains(&timeline) && !written.contains(&timeline);
        if unknown && read(wal_dir, timeline)?.is_some_and(|h| !h.is_placeholder()) {
            found.push(timeline);
        }
    }
    Ok(found)
}

/// Removes history files that a starting server would adopt although it has no WAL of those
/// timelines. Works down from the newest that it would find, until it reaches a timeline with a
/// segment, or `own`.
///
/// A placeholder would make startup fail. A real history would falsify the next one: the server
/// would name as its parent a timeline that it has no WAL of and may have diverged from.
/// Placeholders are deleted, and real histories are renamed to `*.unused`; a streaming standby
/// fetches them again. `own` is [`crate::tools::controldata::ControlData::newest_timeline`].
/// Returns the removed timelines.
pub fn remove_unwritten(
    wal_dir: &Path,
    own: Timeline,
    segment_bytes: u64,
) -> Result<Vec<Timeline>, Error> {
    let TimelinesOnDisk { histories, written } = TimelinesOnDisk::scan(wal_dir, segment_bytes)?;
    let mut newest = newest_after(own, &histories);
    let mut removed = Vec::new();
    while newest > own && !written.contains(&newest) {
        let from = path(wal_dir, newest);
        // An unparsable file would also make startup fail.
        if read(wal_dir, newest).is_ok_and(|h| h.is_some_and(|h| h.is_placeholder())) {
            files::remove_if_exists(&from)?;
        } else {
            files::rename(&from, &from.with_extension("history.unused"))?;
        }
        removed.push(newest);
        newest.0 -= 1;
    }
    Ok(removed)
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    fn write(dir: &Path, timeline: u32, text: &str) {
        std::fs::write(path(dir, Timeline(timeline)), text).unwrap();
    }

    fn numbers(list: Vec<Timeline>) -> Vec<u32> {
        list.into_iter().map(|t| t.0).collect()
    }

    #[test]
    fn promotion_reads_only_needed_histories() {
        let dir = tempfile::tempdir().unwrap();
        write(dir.path(), 2, "whoever reads this fails");
        write(dir.path(), 3, "1\t0/100\tx\n2\t0/200\tx\n");
        let filled = fill_history_gaps(
            dir.path(),
            Timeline(3),
            Timeline(5),
            &OsUser::resolve(None).unwrap(),
        );
        assert_eq!(numbers(filled.unwrap()), [4]);
    }

    #[test]
    fn files_are_parsed() {
        let text = "# comment\n\n1\t0/3000148\tno recovery target specified\n\n4\t0/5000000\tx\n";
        let history = TimelineHistory::parse(Timeline(6), text).unwrap();
        assert_eq!(history.start(), Lsn(0x500_0000));
        assert_eq!(history.parent(), Some(Timeline(4)));
        for (lsn, timeline) in [(0, 1), (0x300_0147, 1), (0x300_0148, 4), (0x500_0000, 6)] {
            assert_eq!(history.timeline_of(Lsn(lsn)), Timeline(timeline));
        }
        assert_eq!(TimelineHistory::parse(Timeline(6), &history.render()).unwrap(), history);
        for bad in ["x", "1", "1\tx", "2\t0/1\n1\t0/2", "6\t0/1", "-1\t0/1"] {
            assert!(TimelineHistory::parse(Timeline(6), bad).is_err(), "{bad}");
        }
    }

    #[test]
    fn finds_divergence_point() {
        let history =
            TimelineHistory::parse(Timeline(9), "2\t0/100\ta\n5\t0/300\tb\n7\t0/280\tc\n").unwrap();
        let common = |other, other_start| history.shared_until(Timeline(other), Lsn(other_start)).0;
        // Timeline 7 was abandoned before it had a record of its own.
        assert_eq!((common(2, 0), common(5, 0x100), common(7, 0x300)), (0x100, 0x280, 0x280));
        assert_eq!(common(9, 0x280), u64::MAX);
        // Timelines that the operator declared lost.
        assert_eq!((common(3, 0x90), common(3, 0x500), common(6, 0x290)), (0x90, 0x100, 0x280));
        assert_eq!((common(8, 0x270), common(1, 0x50)), (0x270, 0x50));
    }

    #[test]
    fn missing_timelines_are_filled() {
        let dir = tempfile::tempdir().unwrap();
        let dir = dir.path();
        let user = OsUser::current().unwrap();
        write(dir, 5, "1\t0/3000000\ta\n3\t0/4000000\tb\n");
        let filled = fill_history_gaps(dir, Timeline(5), Timeline(8), &user).unwrap();
        assert_eq!(numbers(filled), [2, 3, 4, 6, 7]);
        let three = read(dir, Timeline(3)).unwrap().unwrap();
        assert_eq!((three.parent(), three.start()), (Some(Timeline(1)), Lsn(0x300_0000)));
        assert!(!three.is_placeholder());
        for placeholder in [2, 4, 6, 7] {
            assert!(read(dir, Timeline(placeholder)).unwrap().unwrap().is_placeholder());
        }
        assert!(fill_history_gaps(dir, Timeline(5), Timeline(8), &user).unwrap().is_empty());
        assert!(matches!(
            fill_history_gaps(dir, Timeline(5), Timeline(7), &user),
            Err(Error::TimelineInUse { timeline: Timeline(7) })
        ));
        for wrong in [5, 4, 5 + PLACEHOLDERS_MAX + 1] {
            assert!(fill_history_gaps(dir, Timeline(5), Timeline(wrong), &user).is_err());
        }
    }

    #[test]
    fn histories_without_wal_are_removed() {
        const MIB: u64 = 1 << 20;
        let dir = tempfile::tempdir().unwrap();
        let dir = dir.path();
        let user = OsUser::current().unwrap();
        let remove = || numbers(remove_unwritten(dir, Timeline(2), MIB).unwrap());
        fill_history_gaps(dir, Timeline(2), Timeline(5), &user).unwrap();
        write(dir, 5, "2\t0/3000000\ta\n");
        let segment = dir.join("000000050000000000000030");
        std::fs::write(&segment, "").unwrap();
        assert!(remove().is_empty());
        fill_history_gaps(dir, Timeline(5), Timeline(8), &user).unwrap();
        write(dir, 8, "garbage");
        assert_eq!(remove(), [8, 7, 6]);
        std::fs::remove_file(segment).unwrap();
        assert_eq!(remove(), [5, 4, 3]);
        assert!(dir.join("00000005.history.unused").exists());
        write(dir, u32::MAX, "garbage");
        let own = Timeline(u32::MAX - 1);
        assert_eq!(numbers(remove_unwritten(dir, own, MIB).unwrap()), [u32::MAX]);
        // Timeline 2's history, derived from that of 5, is not a placeholder.
        assert_eq!(numbers(list(dir).unwrap().into_iter().collect()), [2]);
    }

    #[test]
    fn finds_stray_timeline() {
        const MIB: u64 = 1 << 20;
        let dir = tempfile::tempdir().unwrap();
        let dir = dir.path();
        let user = OsUser::current().unwrap();
        let lineage = |timelines: &[u32]| timelines.iter().copied().map(Timeline).collect();
        let astray =
            |timelines: &[u32]| numbers(stray_timelines(dir, &lineage(timelines), MIB).unwrap());
        write(dir, 2, "1\t0/2000000\ta\n");
        std::fs::write(dir.join("000000020000000000000030"), "").unwrap();
        assert!(astray(&[1, 2, 4]).is_empty());
        write(dir, 3, "1\t0/2000000\ta\n2\t0/3000000\tb\n");
        assert_eq!(astray(&[1, 2, 4]), [3]);
        assert!(astray(&[1, 2, 3, 4]).is_empty(), "timeline 3 is part of the lineage");
        // The search stops at a gap.
        write(dir, 6, "1\t0/2000000\ta\n2\t0/3000000\tb\n");
        assert_eq!(astray(&[1, 2, 7]), [3]);
        // A restart removes it.
        assert_eq!(numbers(remove_unwritten(dir, Timeline(2), MIB).unwrap()), [3]);
        assert!(astray(&[1, 2, 7]).is_empty());
        fill_history_gaps(dir, Timeline(2), Timeline(5), &user).unwrap();
        assert!(astray(&[1, 2, 7]).iter().all(|t| *t == 6), "placeholders are not stray timelines");
    }

    proptest! {
        #[test]
        fn parser_round_trips_and_never_panics(timeline: u32, text in "[0-9A-F/\t\n #a-]{0,60}|\\PC*") {
            if let Ok(history) = TimelineHistory::parse(Timeline(timeline), &text) {
                let again = TimelineHistory::parse(Timeline(timeline), &history.render()).unwrap();
                prop_assert_eq!(again, history);
            }
            let _ = parse_file_name(&text);
        }
    }
}
