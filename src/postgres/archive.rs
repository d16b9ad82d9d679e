//! Reads and writes the WAL archiver's status files in `pg_wal/archive_status` (PostgreSQL manual,
//! section 26.3.1).
//!
//! `X.ready` queues the file X for the archiver, which renames it to `X.done` once X is archived.
//! PostgreSQL queues only what it wrote itself. A standby marks all received WAL `done`, whether or
//! not its primary archived it, and history files written by other servers get no status. After a
//! failover, the new primary must therefore be told which files still need archiving. A segment
//! without a status is not lost: PostgreSQL queues it before removing it.

use std::collections::BTreeMap;
use std::path::Path;

use quorate_types::{Lsn, Timeline};

use crate::files::{self, Error};
use crate::history::{self, History};
use crate::os_user::OsUser;
use crate::wal::Segment;

/// Archive status of a file in `pg_wal`.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Mark {
    /// Queued for archiving.
    Ready,
    /// Archived, or does not need archiving.
    Done,
}

impl Mark {
    fn name(self, of: &str) -> String {
        match self {
            Self::Ready => format!("{of}.ready"),
            Self::Done => format!("{of}.done"),
        }
    }
}

/// A listing of the archivable files in `pg_wal`, with their archive status.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Shelf {
    segment_bytes: u64,
    segments: BTreeMap<Segment, Option<Mark>>,
    histories: BTreeMap<Timeline, Option<Mark>>,
    /// Backup history files of base backups that finished here, keyed by starting segment.
    backups: BTreeMap<Segment, String>,
}

/// Segments from before a primary's own timeline that it still has to archive.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Owed {
    /// Segments present in `pg_wal`.
    pub segments: Vec<Segment>,
    /// First and last segment missing from `pg_wal`.
    pub missing: Option<(Segment, Segment)>,
}

impl Shelf {
    /// Scans `pg_wal`. Status files are listed last, so a file archived during the scan appears as
    /// archived.
    pub fn look(wal_dir: &Path, segment_bytes: u64) -> Result<Self, Error> {
        let (segments, histories, backups) = Default::default();
        let mut shelf = Self { segment_bytes, segments, histories, backups };
        for name in names(wal_dir)? {
            if let Some(segment) = Segment::parse(&name, segment_bytes) {
                shelf.segments.insert(segment, None);
            } else if let Some(timeline) = history::parse_file_name(&name) {
                shelf.histories.insert(timeline, None);
            } else if let Some((begun, _)) =
                name.strip_suffix(".backup").and_then(|n| n.split_once('.'))
                && let Some(segment) = Segment::parse(begun, segment_bytes)
            {
                shelf.backups.insert(segment, name);
            }
        }
        for name in names(&wal_dir.join("archive_status"))? {
            let done = name.strip_suffix(".done").map(|of| (of, Mark::Done));
            let marked = done.or(name.strip_suffix(".ready").map(|of| (of, Mark::Ready)));
            let Some((of, mark)) = marked else { continue };
            let segment =
                Segment::parse(of, segment_bytes).and_then(|s| shelf.segments.get_mut(&s));
            let history = history::parse_file_name(of).and_then(|t| shelf.histories.get_mut(&t));
            if let Some(held) = segment.or(history) {
                *held = Some(mark);
            }
        }
        Ok(shelf)
    }

    /// Returns a file's archive status. The outer `None` means that the file does not exist.
    pub fn mark_of(&self, name: &str) -> Option<Option<Mark>> {
        let segment = Segment::parse(name, self.segment_bytes).and_then(|s| self.segments.get(&s));
        let history = || history::parse_file_name(name).and_then(|t| self.histories.get(&t));
        segment.or_else(history).copied()
    }

    /// Returns the file that holds the complete segment `number` in this timeline history. Recovery
    /// reads it from the newest timeline that starts before the segment ends.
    pub fn file(&self, history: &History, number: u64) -> Segment {
        let last = (number + 1).saturating_mul(self.segment_bytes).saturating_sub(1);
        Segment { timeline: history.timeline_of(Lsn(last)), number }
    }

    /// Lists the files queued for archiving. A value is true if the file belongs to this timeline
    /// history and is already archived, given that all complete segments up to `until` and all
    /// history files up to `histories` are.
    pub fn waiting(
        &self,
        history: &History,
        until: Lsn,
        histories: Timeline,
    ) -> BTreeMap<String, bool> {
        let ready = |mark: &Option<Mark>| *mark == Some(Mark::Ready);
        let segments = self.segments.iter().filter(|(_, mark)| ready(mark)).map(|(s, _)| {
            let archived = s.number < until.0 / self.segment_bytes;
            (s.file_name(self.segment_bytes), archived && self.file(history, s.number) == *s)
        });
        let of = self.histories.iter().filter(|(_, mark)| ready(mark));
        let of = of.map(|(t, _)| (history::file_name(*t), *t <= histories));
        segments.chain(of).collect()
    }

    /// Returns the backup history files of base backups in this timeline history that need no WAL
    /// before `from`.
    pub fn backups_since(&self, history: &History, from: Lsn) -> impl Iterator<Item = &str> {
        let since = move |(segment, _): &(&Segment, &String)| {
            segment.number >= from.0 / self.segment_bytes
                && self.file(history, segment.number) == **segment
        };
        self.backups.iter().filter(since).map(|(_, name)| name.as_str())
    }

    /// Returns the complete segments between `from` and `to` that precede the current timeline of
    /// `history`. The segment in which that timeline starts belongs to it, and PostgreSQL archives
    /// it.
    pub fn owed(&self, history: &History, from: Lsn, to: Lsn) -> Owed {
        let first = from.0 / self.segment_bytes;
        let end = history.start().min(to).0 / self.segment_bytes;
        let mut owed = Owed::default();
        // Segments older than the oldest present one are gone, and may be too many to iterate over.
        let oldest = self
            .segments
            .keys()
            .map(|s| s.number)
            .min()
            .unwrap_or(end)
            .clamp(first, end.max(first));
        if first < oldest {
            owed.missing = Some((self.file(history, first), self.file(history, oldest - 1)));
        }
        for segment in (oldest..end).map(|number| self.file(history, number)) {
            match self.segments.contains_key(&segment) {
                true => owed.segments.push(segment),
                false => {
                    let first = owed.missing.map_or(segment, |(first, _)| first);
                    owed.missing = Some((first, segment));
                }
            }
        }
        owed
    }

    /// Returns the LSN up to which all complete segments are archived, given that they are up to
    /// `from`. Valid only on a primary whose status files are accurate: it removes only archived
    /// segments.
    pub fn archived_until(&self, history: &History, from: Lsn) -> Lsn {
        let first = from.0 / self.segment_bytes;
        let waits = |(segment, mark): &(&Segment, &Option<Mark>)| {
            segment.number >= first
                && **mark != Some(Mark::Done)
                && self.file(history, segment.number) == **segment
        };
        // The segment being written also counts as not archived.
        let waiting = self.segments.iter().filter(waits).map(|(segment, _)| segment.number).min();
        from.max(Lsn(waiting.unwrap_or(first).saturating_mul(self.segment_bytes)))
    }

    /// Returns the history files with timelines strictly between `from` and `own`, with their
    /// status.
    pub fn histories(
        &self,
        from: Timeline,
        own: Timeline,
    ) -> impl Iterator<Item = (Timeline, Option<Mark>)> {
        let between = self.histories.iter().filter(move |(t, _)| **t > from && **t < own);
        between.map(|(t, mark)| (*t, *mark))
    }

    /// Returns the timeline up to which all history files are archived, given that they are up to
    /// `from`.
    pub fn archived_histories(&self, own: Timeline, from: Timeline) -> Timeline {
        let waits = |(t, mark): &(&Timeline, &Option<Mark>)| {
            **t > from && **t <= own && **mark != Some(Mark::Done)
        };
        let waiting = self.histories.iter().find(waits).map(|(t, _)| Timeline(t.0 - 1));
        from.max(waiting.unwrap_or(own))
    }
}

fn names(dir: &Path) -> Result<Vec<String>, Error> {
    let error = |e| Error::new("list", dir, e);
    let mut names = Vec::new();
    for entry in std::fs::read_dir(dir).map_err(error)? {
        names.extend(entry.map_err(error)?.file_name().into_string().ok());
    }
    Ok(names)
}

/// Queues a file that has no status yet for archiving. Does not fsync, so a crash may lose the
/// `.ready` file.
pub fn offer(wal_dir: &Path, name: &str, user: &OsUser) -> Result<(), Error> {
    let path = wal_dir.join("archive_status").join(Mark::Ready.name(name));
    let file = std::fs::File::create(&path).map_err(|e| Error::new("create", &path, e))?;
    files::give(&file, &path, user)
}

/// Sets the archive status of the file `name` and removes any other status.
pub fn set_mark(
    wal_dir: &Path,
    name: &str,
    mark: Option<Mark>,
    user: &OsUser,
) -> Result<(), Error> {
    let status = wal_dir.join("archive_status");
    if let Some(mark) = mark {
        // Create the new status file first. A crash in between leaves the file queued, which is
        // harmless.
        let path = status.join(mark.name(name));
        if !files::exists(&path)? {
            files::write_atomic(&path, b"", 0o600, user)?;
        }
    }
    for other in [Mark::Done, Mark::Ready].into_iter().filter(|other| Some(*other) != mark) {
        files::remove_if_exists(&status.join(other.name(name)))?;
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    const MIB: u64 = 1 << 20;

    struct Place(tempfile::TempDir);

    impl Place {
        fn new() -> Self {
            let place = Self(tempfile::tempdir().unwrap());
            std::fs::create_dir(place.0.path().join("archive_status")).unwrap();
            place
        }

        fn put(&self, name: &str, mark: Option<Mark>) {
            std::fs::write(self.0.path().join(name), "").unwrap();
            set_mark(self.0.path(), name, mark, &OsUser::current().unwrap()).unwrap();
        }

        fn segment(&self, timeline: u32, number: u64, mark: Option<Mark>) {
            let segment = Segment { timeline: Timeline(timeline), number };
            self.put(&segment.file_name(MIB), mark);
        }

        fn look(&self) -> Shelf {
            Shelf::look(self.0.path(), MIB).unwrap()
        }
    }

    /// Timeline 5 forks from 2 in segment 4, and timeline 7 from 5 in segment 8.
    fn history() -> History {
        let text = format!("2\t{}\ta\n5\t{}\tb\n", Lsn(4 * MIB + 77), Lsn(8 * MIB + 77));
        History::parse(Timeline(7), &text).unwrap()
    }

    fn numbers(segments: &[Segment]) -> Vec<(u32, u64)> {
        segments.iter().map(|s| (s.timeline.0, s.number)).collect()
    }

    #[test]
    fn a_successor_owes_what_its_log_has_of_others() {
        let place = Place::new();
        for (timeline, number) in [(2, 3), (2, 4), (5, 4), (5, 5), (5, 6), (5, 7), (5, 8), (7, 8)] {
            place.segment(timeline, number, Some(Mark::Done));
        }
        let shelf = place.look();
        let owed = |from: u64| shelf.owed(&history(), Lsn(from * MIB), Lsn(u64::MAX));
        // A segment with a timeline switch belongs to the newer timeline. PostgreSQL archives the
        // last one.
        assert_eq!(numbers(&owed(3).segments), [(2, 3), (5, 4), (5, 5), (5, 6), (5, 7)]);
        assert_eq!(numbers(&owed(7).segments), [(5, 7)]);
        for nothing in [8, 9, 100] {
            assert_eq!(owed(nothing), Owed::default());
        }
        let (first, last) = owed(1).missing.unwrap();
        assert_eq!(numbers(&[first, last]), [(2, 1), (2, 2)]);
        std::fs::remove_file(place.0.path().join(owed(6).segments[0].file_name(MIB))).unwrap();
        let owed = place.look().owed(&history(), Lsn(5 * MIB), Lsn(u64::MAX));
        assert_eq!(numbers(&owed.segments), [(5, 5), (5, 7)]);
        assert_eq!(owed.missing.map(|(a, b)| (a.number, b.number)), Some((6, 6)));
        let few = place.look().owed(&history(), Lsn(3 * MIB), Lsn(5 * MIB));
        assert_eq!((numbers(&few.segments), few.missing), (vec![(2, 3), (5, 4)], None));
    }

    #[test]
    fn how_far_the_archive_is_follows_from_the_marks() {
        let place = Place::new();
        let until = || place.look().archived_until(&history(), Lsn(6 * MIB)).0 / MIB;
        assert_eq!(until(), 6, "what is not known is not archived");
        place.segment(5, 5, None);
        place.segment(5, 6, Some(Mark::Done));
        place.segment(5, 7, Some(Mark::Done));
        // Not in this history: it is the last segment of the abandoned timeline.
        place.segment(5, 8, None);
        place.segment(7, 8, Some(Mark::Done));
        place.segment(7, 9, Some(Mark::Ready));
        place.segment(7, 10, None);
        assert_eq!(until(), 9);
        place.segment(5, 7, Some(Mark::Ready));
        assert_eq!(until(), 7);
        place.segment(5, 7, Some(Mark::Done));
        place.segment(7, 9, Some(Mark::Done));
        assert_eq!(until(), 10);

        for timeline in [2, 3, 5, 6, 7, 8] {
            place.put(&history::file_name(Timeline(timeline)), Some(Mark::Done));
        }
        let histories = |from: u32| place.look().archived_histories(Timeline(7), Timeline(from)).0;
        assert_eq!(histories(0), 7);
        place.put("00000006.history", Some(Mark::Ready));
        place.put("00000003.history", None);
        assert_eq!((histories(0), histories(3), histories(6)), (2, 5, 7));
        let between: Vec<_> = place.look().histories(Timeline(3), Timeline(7)).collect();
        assert_eq!(between, [(Timeline(5), Some(Mark::Done)), (Timeline(6), Some(Mark::Ready))]);
    }

    #[test]
    fn what_others_have_archived_waits_no_more() {
        let place = Place::new();
        for (timeline, number) in [(2, 3), (2, 5), (5, 5), (5, 6), (5, 7)] {
            place.segment(timeline, number, Some(Mark::Ready));
        }
        place.segment(5, 4, Some(Mark::Done));
        for timeline in [5, 6] {
            place.put(&history::file_name(Timeline(timeline)), Some(Mark::Ready));
        }
        let waiting = place.look().waiting(&history(), Lsn(7 * MIB), Timeline(5));
        let archived: Vec<_> = waiting.values().copied().collect();
        // In order: 2/3, 2/5 (not in this history), history file 5, 5/5, 5/6, 5/7, history file 6.
        assert_eq!(archived, [true, false, true, true, true, false, false], "{waiting:?}");
    }

    #[test]
    fn a_file_has_one_mark() {
        let place = Place::new();
        let name = "00000006.history";
        for mark in [None, Some(Mark::Done), Some(Mark::Ready), Some(Mark::Done), None] {
            place.put(name, mark);
            assert_eq!(place.look().mark_of(name), Some(mark));
            let files = names(&place.0.path().join("archive_status")).unwrap();
            assert_eq!(files.len(), usize::from(mark.is_some()), "{files:?}");
        }
        assert_eq!(place.look().mark_of("00000007.history"), None);
    }
}
