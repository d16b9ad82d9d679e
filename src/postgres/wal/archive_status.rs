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
use crate::process::os_user::OsUser;
use crate::wal::Segment;
use crate::wal::timeline_history::{self, TimelineHistory};

/// Archive status of a file in `pg_wal`.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ArchiveStatus {
    /// Queued for archiving.
    Ready,
    /// Archived, or does not need archiving.
    Done,
}

impl ArchiveStatus {
    fn file_name(self, wal_file: &str) -> String {
        match self {
            Self::Ready => format!("{wal_file}.ready"),
            Self::Done => format!("{wal_file}.done"),
        }
    }
}

/// A listing of the archivable files in `pg_wal`, with their archive status.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ArchiveDir {
    segment_bytes: u64,
    segments: BTreeMap<Segment, Option<ArchiveStatus>>,
    histories: BTreeMap<Timeline, Option<ArchiveStatus>>,
    /// Backup history files of base backups that finished here, keyed by starting segment.
    backups: BTreeMap<Segment, String>,
}

/// WAL segments of earlier timelines that a newly promoted primary still has to archive.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct ArchiveBacklog {
    /// The WAL segments still to be archived that are present in `pg_wal`.
    pub segments: Vec<Segment>,
    /// First and last of the WAL segments that still need archiving but are missing from `pg_wal`.
    pub missing: Option<(Segment, Segment)>,
}

impl ArchiveDir {
    /// Scans `pg_wal`. Status files are listed last, so a file archived during the scan appears as
    /// archived.
    pub fn scan(wal_dir: &Path, segment_bytes: u64) -> Result<Self, Error> {
        let (segments, histories, backups) = Default::default();
        let mut archive_dir = Self { segment_bytes, segments, histories, backups };
        for name in files::list_names(wal_dir)? {
            if let Some(segment) = Segment::parse(&name, segment_bytes) {
                archive_dir.segments.insert(segment, None);
            } else if let Some(timeline) = timeline_history::parse_file_name(&name) {
                archive_dir.histories.insert(timeline, None);
            } else if let Some((start_segment, _)) =
                name.strip_suffix(".backup").and_then(|n| n.split_once('.'))
                && let Some(segment) = Segment::parse(start_segment, segment_bytes)
            {
                archive_dir.backups.insert(segment, name);
            }
        }
        for name in files::list_names(&wal_dir.join("archive_status"))? {
            let done = name.strip_suffix(".done").map(|file_name| (file_name, ArchiveStatus::Done));
            let marked = done
                .or(name.strip_suffix(".ready").map(|file_name| (file_name, ArchiveStatus::Ready)));
            let Some((file_name, status)) = marked else { continue };
            let segment = Segment::parse(file_name, segment_bytes)
                .and_then(|s| archive_dir.segments.get_mut(&s));
            let history = timeline_history::parse_file_name(file_name)
                .and_then(|t| archive_dir.histories.get_mut(&t));
            if let Some(entry) = segment.or(history) {
                *entry = Some(status);
            }
        }
        Ok(archive_dir)
    }

    /// Returns a file's archive status. The outer `None` means that the file does not exist.
    pub fn status_of(&self, name: &str) -> Option<Option<ArchiveStatus>> {
        let segment = Segment::parse(name, self.segment_bytes).and_then(|s| self.segments.get(&s));
        let history =
            || timeline_history::parse_file_name(name).and_then(|t| self.histories.get(&t));
        segment.or_else(history).copied()
    }

    pub fn segments(&self) -> impl Iterator<Item = Segment> {
        self.segments.keys().copied()
    }

    /// Returns the file that holds the complete segment `number` in this timeline history.
    pub fn segment_file(&self, history: &TimelineHistory, number: u64) -> Segment {
        Segment { timeline: history.timeline_of_segment(number, self.segment_bytes), number }
    }

    /// Lists the files queued for archiving (`.ready`), each with whether it belongs to this
    /// timeline history and is in fact already archived. Assumes that all complete segments up to
    /// `until` and all history files up to timeline `histories` are archived.
    pub fn ready_files(
        &self,
        history: &TimelineHistory,
        until: Lsn,
        histories: Timeline,
    ) -> BTreeMap<String, bool> {
        let ready = |status: &Option<ArchiveStatus>| *status == Some(ArchiveStatus::Ready);
        let segments = self.segments.iter().filter(|(_, status)| ready(status)).map(|(s, _)| {
            let archived = s.number < until.0 / self.segment_bytes;
            (
                s.file_name(self.segment_bytes),
                archived && self.segment_file(history, s.number) == *s,
            )
        });
        let history_files = self.histories.iter().filter(|(_, status)| ready(status));
        let history_files =
            history_files.map(|(t, _)| (timeline_history::file_name(*t), *t <= histories));
        segments.chain(history_files).collect()
    }

    /// Returns the backup history files of base backups in this timeline history that need no WAL
    /// before `from`.
    pub fn backups_since(
        &self,
        history: &TimelineHistory,
        from: Lsn,
    ) -> impl Iterator<Item = &str> {
        let since = move |(segment, _): &(&Segment, &String)| {
            segment.number >= from.0 / self.segment_bytes
                && self.segment_file(history, segment.number) == **segment
        };
        self.backups.iter().filter(since).map(|(_, name)| name.as_str())
    }

    /// Returns the complete segments between `from` and `to` that precede the current timeline of
    /// `history`. The segment in which that timeline starts belongs to it, and PostgreSQL archives
    /// it.
    pub fn backlog(&self, history: &TimelineHistory, from: Lsn, to: Lsn) -> ArchiveBacklog {
        let first = from.0 / self.segment_bytes;
        let end = history.start().min(to).0 / self.segment_bytes;
        let mut backlog = ArchiveBacklog::default();
        // Segments older than the oldest present one are gone, and may be too many to iterate over.
        let oldest = self
            .segments
            .keys()
            .map(|s| s.number)
            .min()
            .unwrap_or(end)
            .clamp(first, end.max(first));
        if first < oldest {
            backlog.missing =
                Some((self.segment_file(history, first), self.segment_file(history, oldest - 1)));
        }
        for segment in (oldest..end).map(|number| self.segment_file(history, number)) {
            match self.segments.contains_key(&segment) {
                true => backlog.segments.push(segment),
                false => {
                    let first = backlog.missing.map_or(segment, |(first, _)| first);
                    backlog.missing = Some((first, segment));
                }
            }
        }
        backlog
    }

    /// Returns the LSN up to which all complete WAL segments are archived, assuming that those
    /// before `from` are. Valid only on a primary whose status files are accurate, because such a
    /// server removes a segment only after archiving it.
    pub fn archived_until(&self, history: &TimelineHistory, from: Lsn) -> Lsn {
        let first = from.0 / self.segment_bytes;
        let is_pending = |(segment, status): &(&Segment, &Option<ArchiveStatus>)| {
            segment.number >= first
                && **status != Some(ArchiveStatus::Done)
                && self.segment_file(history, segment.number) == **segment
        };
        // The segment being written also counts as not archived.
        let waiting =
            self.segments.iter().filter(is_pending).map(|(segment, _)| segment.number).min();
        from.max(Lsn(waiting.unwrap_or(first).saturating_mul(self.segment_bytes)))
    }

    /// Returns the timeline history files strictly between timelines `from` and `own`, with their
    /// archive status.
    pub fn histories(
        &self,
        from: Timeline,
        own: Timeline,
    ) -> impl Iterator<Item = (Timeline, Option<ArchiveStatus>)> {
        let between = self.histories.iter().filter(move |(t, _)| **t > from && **t < own);
        between.map(|(t, status)| (*t, *status))
    }

    /// Returns the timeline up to which all history files are archived, assuming that those up to
    /// timeline `from` are archived.
    pub fn archived_histories(&self, own: Timeline, from: Timeline) -> Timeline {
        let is_pending = |(t, status): &(&Timeline, &Option<ArchiveStatus>)| {
            **t > from && **t <= own && **status != Some(ArchiveStatus::Done)
        };
        let waiting = self.histories.iter().find(is_pending).map(|(t, _)| Timeline(t.0 - 1));
        from.max(waiting.unwrap_or(own))
    }
}

/// Queues a file that has no status yet for archiving. Does not fsync, so a crash may lose the
/// `.ready` file.
pub fn mark_ready(wal_dir: &Path, name: &str, user: &OsUser) -> Result<(), Error> {
    let path = wal_dir.join("archive_status").join(ArchiveStatus::Ready.file_name(name));
    match files::create_new(&path, 0o600, user) {
        Err(e) if e.source.kind() == std::io::ErrorKind::AlreadyExists => Ok(()),
        created => created.map(drop),
    }
}

/// Sets the archive status of the file `name` and removes any other status.
pub fn set_status(
    wal_dir: &Path,
    name: &str,
    mark: Option<ArchiveStatus>,
    user: &OsUser,
) -> Result<(), Error> {
    let status_dir = wal_dir.join("archive_status");
    if let Some(mark) = mark {
        // Create the new status file first. A crash in between leaves the file queued, which is
        // harmless.
        let path = status_dir.join(mark.file_name(name));
        if !files::exists(&path)? {
            files::write_atomic(&path, b"", 0o600, user)?;
        }
    }
    for other in
        [ArchiveStatus::Done, ArchiveStatus::Ready].into_iter().filter(|other| Some(*other) != mark)
    {
        files::remove_if_exists(&status_dir.join(other.file_name(name)))?;
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    const MIB: u64 = 1 << 20;

    struct TestWalDir(tempfile::TempDir);

    impl TestWalDir {
        fn new() -> Self {
            let dir = Self(tempfile::tempdir().unwrap());
            std::fs::create_dir(dir.0.path().join("archive_status")).unwrap();
            dir
        }

        fn put(&self, name: &str, mark: Option<ArchiveStatus>) {
            std::fs::write(self.0.path().join(name), "").unwrap();
            set_status(self.0.path(), name, mark, &OsUser::current().unwrap()).unwrap();
        }

        fn segment(&self, timeline: u32, number: u64, mark: Option<ArchiveStatus>) {
            let segment = Segment { timeline: Timeline(timeline), number };
            self.put(&segment.file_name(MIB), mark);
        }

        fn scan(&self) -> ArchiveDir {
            ArchiveDir::scan(self.0.path(), MIB).unwrap()
        }
    }

    /// Timeline 5 forks from 2 in segment 4, and timeline 7 from 5 in segment 8.
    fn history() -> TimelineHistory {
        let text = format!("2\t{}\ta\n5\t{}\tb\n", Lsn(4 * MIB + 77), Lsn(8 * MIB + 77));
        TimelineHistory::parse(Timeline(7), &text).unwrap()
    }

    fn numbers(segments: &[Segment]) -> Vec<(u32, u64)> {
        segments.iter().map(|s| (s.timeline.0, s.number)).collect()
    }

    #[test]
    fn backlog_covers_segments_of_earlier_timelines() {
        let dir = TestWalDir::new();
        for (timeline, number) in [(2, 3), (2, 4), (5, 4), (5, 5), (5, 6), (5, 7), (5, 8), (7, 8)] {
            dir.segment(timeline, number, Some(ArchiveStatus::Done));
        }
        let archive_dir = dir.scan();
        let backlog = |from: u64| archive_dir.backlog(&history(), Lsn(from * MIB), Lsn(u64::MAX));
        // A segment with a timeline switch belongs to the newer timeline. PostgreSQL archives the
        // last one.
        assert_eq!(numbers(&backlog(3).segments), [(2, 3), (5, 4), (5, 5), (5, 6), (5, 7)]);
        assert_eq!(numbers(&backlog(7).segments), [(5, 7)]);
        for nothing in [8, 9, 100] {
            assert_eq!(backlog(nothing), ArchiveBacklog::default());
        }
        let (first, last) = backlog(1).missing.unwrap();
        assert_eq!(numbers(&[first, last]), [(2, 1), (2, 2)]);
        std::fs::remove_file(dir.0.path().join(backlog(6).segments[0].file_name(MIB))).unwrap();
        let backlog = dir.scan().backlog(&history(), Lsn(5 * MIB), Lsn(u64::MAX));
        assert_eq!(numbers(&backlog.segments), [(5, 5), (5, 7)]);
        assert_eq!(backlog.missing.map(|(a, b)| (a.number, b.number)), Some((6, 6)));
        let few = dir.scan().backlog(&history(), Lsn(3 * MIB), Lsn(5 * MIB));
        assert_eq!((numbers(&few.segments), few.missing), (vec![(2, 3), (5, 4)], None));
    }

    #[test]
    fn archived_lsn_follows_status_files() {
        let dir = TestWalDir::new();
        let until = || dir.scan().archived_until(&history(), Lsn(6 * MIB)).0 / MIB;
        assert_eq!(until(), 6, "an unknown status does not count as archived");
        dir.segment(5, 5, None);
        dir.segment(5, 6, Some(ArchiveStatus::Done));
        dir.segment(5, 7, Some(ArchiveStatus::Done));
        // Not in this history: it is the last segment of the abandoned timeline.
        dir.segment(5, 8, None);
        dir.segment(7, 8, Some(ArchiveStatus::Done));
        dir.segment(7, 9, Some(ArchiveStatus::Ready));
        dir.segment(7, 10, None);
        assert_eq!(until(), 9);
        dir.segment(5, 7, Some(ArchiveStatus::Ready));
        assert_eq!(until(), 7);
        dir.segment(5, 7, Some(ArchiveStatus::Done));
        dir.segment(7, 9, Some(ArchiveStatus::Done));
        assert_eq!(until(), 10);

        for timeline in [2, 3, 5, 6, 7, 8] {
            dir.put(&timeline_history::file_name(Timeline(timeline)), Some(ArchiveStatus::Done));
        }
        let histories = |from: u32| dir.scan().archived_histories(Timeline(7), Timeline(from)).0;
        assert_eq!(histories(0), 7);
        dir.put("00000006.history", Some(ArchiveStatus::Ready));
        dir.put("00000003.history", None);
        assert_eq!((histories(0), histories(3), histories(6)), (2, 5, 7));
        let between: Vec<_> = dir.scan().histories(Timeline(3), Timeline(7)).collect();
        assert_eq!(
            between,
            [(Timeline(5), Some(ArchiveStatus::Done)), (Timeline(6), Some(ArchiveStatus::Ready))]
        );
    }

    #[test]
    fn detects_ready_files_archived_elsewhere() {
        let dir = TestWalDir::new();
        for (timeline, number) in [(2, 3), (2, 5), (5, 5), (5, 6), (5, 7)] {
            dir.segment(timeline, number, Some(ArchiveStatus::Ready));
        }
        dir.segment(5, 4, Some(ArchiveStatus::Done));
        for timeline in [5, 6] {
            dir.put(&timeline_history::file_name(Timeline(timeline)), Some(ArchiveStatus::Ready));
        }
        let waiting = dir.scan().ready_files(&history(), Lsn(7 * MIB), Timeline(5));
        let archived: Vec<_> = waiting.values().copied().collect();
        // In order: 2/3, 2/5 (not in this history), history file 5, 5/5, 5/6, 5/7, history file 6.
        assert_eq!(archived, [true, false, true, true, true, false, false], "{waiting:?}");
    }

    #[test]
    fn file_has_at_most_one_status() {
        let dir = TestWalDir::new();
        let name = "00000006.history";
        for mark in [
            None,
            Some(ArchiveStatus::Done),
            Some(ArchiveStatus::Ready),
            Some(ArchiveStatus::Done),
            None,
        ] {
            dir.put(name, mark);
            assert_eq!(dir.scan().status_of(name), Some(mark));
            let files = files::list_names(&dir.0.path().join("archive_status")).unwrap();
            assert_eq!(files.len(), usize::from(mark.is_some()), "{files:?}");
        }
        assert_eq!(dir.scan().status_of("00000007.history"), None);
    }
}
