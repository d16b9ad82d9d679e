//! Retries of queued WAL files that may already be in the archive.
//!
//! It is impossible to know what a primary archived just before its node was lost. Many
//! `archive_command`s reject an existing file (including the one in the PostgreSQL manual, section
//! 26.3.1), and the archiver does not move on until the file is accepted. A rejected file is
//! therefore deferred, and retried after another file has been archived. The archive may also be
//! briefly unavailable at exactly those attempts. So a file counts as archived only after it has
//! been rejected repeatedly over minutes, each time between two successes. Until then its WAL is
//! retained.

use std::collections::BTreeMap;

use quorate_postgres::sql::connection::Error;
use quorate_postgres::sql::session::SqlSession;
use quorate_postgres::wal::archive_status::{ArchiveDir, ArchiveStatus};
use serde::{Deserialize, Serialize};
use tracing::warn;

/// Consecutive attempts that the archiver makes on a file before it pauses (`NUM_ARCHIVE_RETRIES`).
const ARCHIVER_ATTEMPTS: u64 = 3;

/// Number of rejections after which a segment counts as archived. The backoff between them starts
/// at a few polls (one per second) and doubles, for a total of about eight minutes.
const SEGMENT_REJECTIONS_MAX: u32 = 6;
const BACKOFF_POLLS: u32 = 15;
/// Number of rejections by `archive_command` after which a timeline history file counts as
/// archived. It hardly matters who wrote one, as long as it exists.
const HISTORY_REJECTIONS_MAX: u32 = 2;
/// Maximum number of file names in the alarm about WAL segments that the archive rejects.
const NAMES_MAX: usize = 4;

/// Archiver counters since their last reset.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(crate) struct ArchiverStats {
    /// Number of archived files.
    archived: u64,
    /// Number of failed attempts to archive a WAL file.
    failed: u64,
    /// WAL file that the archiver is currently failing to archive.
    failing: Option<String>,
}

const ARCHIVER_STATS_QUERY: &str = "\
SELECT archived_count AS archived, failed_count AS failed,
 CASE WHEN last_archived_time IS NULL OR last_failed_time > last_archived_time
  THEN last_failed_wal END AS failing
FROM pg_stat_get_archiver()";

impl ArchiverStats {
    pub(crate) async fn query(session: &mut SqlSession) -> Result<Self, Error> {
        let row = session.row(ARCHIVER_STATS_QUERY).await?;
        let failing = row.optional("failing")?.map(str::to_owned);
        Ok(Self { archived: row.parse("archived")?, failed: row.parse("failed")?, failing })
    }
}

/// Retry state of one WAL file that may already be in the archive.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
struct FileRetry {
    /// Number of times that `archive_command` rejected the file, each consisting of a few attempts.
    refused: u32,
    /// The archiver's count of archived files when this WAL file was deferred; `None` while it is
    /// queued.
    aside_at: Option<u64>,
    /// Number of archiver status polls since the rejected WAL file was deferred.
    #[serde(default)]
    looks: u32,
}

impl FileRetry {
    /// Checks whether a deferred WAL file is due to be retried or marked as archived. Another file
    /// must have been archived since it was deferred.
    fn is_due(&self, name: &str, archived: u64) -> bool {
        let backoff = match self.refused {
            _ if is_history(name) => 0,
            0 | 1 => 1,
            more => BACKOFF_POLLS << (more - 2).min(8),
        };
        self.looks >= backoff && self.aside_at.is_some_and(|at| archived > at)
    }

    fn is_archived(&self, name: &str) -> bool {
        self.refused
            >= if is_history(name) { HISTORY_REJECTIONS_MAX } else { SEGMENT_REJECTIONS_MAX }
    }
}

/// Files that may already be archived, by name, in archiving order.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct MaybeArchived {
    files: BTreeMap<String, FileRetry>,
    /// The WAL file that fails to archive, and the archiver's failure count before it started to
    /// fail.
    #[serde(skip)]
    failing: Option<(String, u64)>,
    #[serde(skip)]
    failed: Option<u64>,
}

/// Archive status changes to apply, by file name.
pub(crate) type StatusChanges = BTreeMap<String, Option<ArchiveStatus>>;

impl MaybeArchived {
    pub(crate) fn add<'a>(&mut self, names: impl Iterator<Item = &'a String>) {
        self.files.extend(names.map(|name| (name.clone(), FileRetry::default())));
    }

    #[cfg(test)]
    pub(crate) fn contains(&self, name: &str) -> bool {
        self.files.contains_key(name)
    }

    /// Updates the retry state of WAL files that may already be archived, and returns the
    /// `archive_status` changes to apply.
    pub(crate) fn evaluate(
        &mut self,
        archive_dir: &ArchiveDir,
        stats: &ArchiverStats,
    ) -> StatusChanges {
        let failures = self.consecutive_failures(stats);
        let mut works = false;
        self.files.retain(|name, retry| match archive_dir.status_of(name) {
            Some(Some(ArchiveStatus::Done)) => {
                // It was rejected only because the archive was unavailable.
                works |= retry.refused > 0;
                false
            }
            there => there.is_some(),
        });
        for retry in self.files.values_mut().filter(|d| d.aside_at.is_some()) {
            retry.looks = retry.looks.saturating_add(1);
        }
        if let Some(name) = &stats.failing
            && failures >= ARCHIVER_ATTEMPTS
            && archive_dir.status_of(name) == Some(Some(ArchiveStatus::Ready))
            && let Some(retry) = self.files.get_mut(name)
        {
            retry.refused += 1;
            (retry.aside_at, retry.looks) = (Some(stats.archived), 0);
            return StatusChanges::from([(name.clone(), None)]);
        }
        if works {
            return self.requeue(|_, retry| retry.aside_at.is_some());
        }
        let due = |(name, retry): &(&String, &FileRetry)| retry.is_due(name, stats.archived);
        let due = self.files.iter().find(due).map(|(name, d)| (name.clone(), d.is_archived(name)));
        match due {
            Some((name, true)) => {
                warn!(
                    file = %name,
                    "archiving fails for this file but works for others; assuming that it is \
                     already archived"
                );
                self.files.remove(&name);
                StatusChanges::from([(name, Some(ArchiveStatus::Done))])
            }
            Some((name, false)) => self.requeue(|offered, _| *offered == name),
            None => StatusChanges::new(),
        }
    }

    /// Formats the segments that the archive rejects, for an alarm.
    pub(crate) fn rejected_segments(&self) -> Option<String> {
        let refused =
            |(name, retry): &(&String, &FileRetry)| retry.refused >= 2 && !is_history(name);
        let names: Vec<&str> = self.files.iter().filter(refused).map(|(n, _)| n.as_str()).collect();
        let more = names.len().saturating_sub(NAMES_MAX);
        let shown = names.get(..names.len() - more)?.join(", ");
        match (names.is_empty(), more) {
            (true, _) => None,
            (_, 0) => Some(shown),
            (_, more) => Some(format!("{shown} and {more} more")),
        }
    }

    fn requeue(&mut self, which: impl Fn(&String, &FileRetry) -> bool) -> StatusChanges {
        let mut marks = StatusChanges::new();
        for (name, retry) in &mut self.files {
            if which(name, retry) {
                (retry.aside_at, retry.looks) = (None, 0);
                marks.insert(name.clone(), Some(ArchiveStatus::Ready));
            }
        }
        marks
    }

    /// Returns the number of consecutive failed attempts to archive the currently failing WAL file.
    fn consecutive_failures(&mut self, stats: &ArchiverStats) -> u64 {
        let before = self.failed.replace(stats.failed).unwrap_or(stats.failed);
        let Some(name) = &stats.failing else {
            self.failing = None;
            return 0;
        };
        if self.failing.as_ref().is_none_or(|(failing, _)| failing != name) {
            self.failing = Some((name.clone(), before));
        }
        self.failing.as_ref().map_or(0, |(_, since)| stats.failed.saturating_sub(*since))
    }
}

fn is_history(name: &str) -> bool {
    name.ends_with(".history")
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use quorate_postgres::process::os_user::OsUser;
    use quorate_postgres::wal::archive_status::set_status;

    use super::*;

    const MIB: u64 = 1 << 20;

    /// Simulated archiver whose command rejects existing files, with the agent polling in between.
    struct FakeArchiver {
        dir: tempfile::TempDir,
        store: BTreeSet<String>,
        unavailable: bool,
        stats: ArchiverStats,
        retries: MaybeArchived,
    }

    fn segment(number: u32) -> String {
        format!("0000000500000000000000{number:02X}")
    }

    impl FakeArchiver {
        fn new(store: &[String]) -> Self {
            let dir = tempfile::tempdir().unwrap();
            std::fs::create_dir(dir.path().join("archive_status")).unwrap();
            let store = store.iter().cloned().collect();
            let (stats, retries) = (ArchiverStats::default(), MaybeArchived::default());
            FakeArchiver { dir, store, unavailable: false, stats, retries }
        }

        fn mark(&self, name: &str, mark: Option<ArchiveStatus>) {
            set_status(self.dir.path(), name, mark, &OsUser::current().unwrap()).unwrap();
        }

        fn write(&mut self, name: &str, maybe_archived: bool) {
            std::fs::write(self.dir.path().join(name), "").unwrap();
            self.mark(name, Some(ArchiveStatus::Ready));
            if maybe_archived {
                self.retries.add([name.to_owned()].iter());
            }
        }

        /// Simulates a file that is archived between two polls.
        fn archive_now(&mut self, name: &str) {
            self.write(name, false);
            self.mark(name, Some(ArchiveStatus::Done));
            self.store.insert(name.to_owned());
            self.stats.archived += 1;
            self.stats.failing = None;
        }

        fn scan(&self) -> ArchiveDir {
            ArchiveDir::scan(self.dir.path(), MIB).unwrap()
        }

        fn ready(&self) -> Option<String> {
            let status = std::fs::read_dir(self.dir.path().join("archive_status")).unwrap();
            let names = status.map(|e| e.unwrap().file_name().into_string().unwrap());
            let ready = names.filter_map(|n| n.strip_suffix(".ready").map(str::to_owned));
            // Histories first, then the oldest.
            ready.min_by_key(|name| (!is_history(name), name.clone()))
        }

        /// Repeatedly runs the simulated WAL archiver until it is stuck, then lets the agent poll
        /// it.
        fn run(&mut self) {
            self.run_polls(60);
        }

        fn run_polls(&mut self, times: u32) {
            for _ in 0..times {
                while let Some(name) = self.ready() {
                    if self.unavailable || self.store.contains(&name) {
                        self.stats.failed += ARCHIVER_ATTEMPTS;
                        self.stats.failing = Some(name);
                        break;
                    }
                    self.stats.archived += 1;
                    self.stats.failing = None;
                    self.mark(&name, Some(ArchiveStatus::Done));
                    self.store.insert(name);
                }
                for (name, mark) in self.retries.evaluate(&self.scan(), &self.stats) {
                    self.mark(&name, mark);
                }
            }
        }

        fn archived(&self, name: &str) -> bool {
            self.scan().status_of(name) == Some(Some(ArchiveStatus::Done))
                && self.store.contains(name)
        }
    }

    #[test]
    fn already_archived_files_do_not_block_archiving() {
        // The lost primary archived two more segments than it reported, and another member was
        // promoted in an epoch that has a placeholder here.
        let there = [segment(1), segment(2), "00000004.history".to_owned()];
        let mut archiver = FakeArchiver::new(&there);
        let queued = [there.to_vec(), vec![segment(3), segment(4), "00000003.history".to_owned()]];
        for name in queued.iter().flatten() {
            archiver.write(name, true);
        }
        archiver.run();
        assert!(archiver.archived(&segment(3)) && archiver.archived(&segment(4)));
        for number in 5..30 {
            archiver.write(&segment(number), false);
            archiver.run();
            assert!(archiver.archived(&segment(number)), "{number}: {:?}", archiver.retries);
            let reported = archiver
                .retries
                .rejected_segments()
                .is_some_and(|names| names.contains(&segment(1)));
            assert!(reported || !(6..8).contains(&number), "{number}: {:?}", archiver.retries);
        }
        for name in queued.iter().flatten() {
            assert!(archiver.archived(name), "{name}: {:?}", archiver.retries);
        }
        assert!(archiver.retries.files.is_empty());
    }

    #[test]
    fn archive_gets_all_files_after_outage() {
        let mut archiver = FakeArchiver::new(&[segment(1)]);
        archiver.unavailable = true;
        for number in 1..6 {
            archiver.write(&segment(number), true);
        }
        archiver.write(&segment(6), false);
        archiver.run();
        assert_eq!(archiver.store.len(), 1);
        archiver.unavailable = false;
        for number in 7..24 {
            archiver.run();
            archiver.write(&segment(number), false);
        }
        archiver.run();
        for number in 1..24 {
            assert!(archiver.archived(&segment(number)), "{number}: {:?}", archiver.retries);
        }
    }

    #[test]
    fn repeated_archive_outages_lose_nothing() {
        let mut archiver = FakeArchiver::new(&[]);
        archiver.unavailable = true;
        for number in 1..6 {
            archiver.write(&segment(number), true);
        }
        archiver.run();
        for number in 6..10 {
            // The archive accepts one file, but is unavailable whenever a deferred one is retried.
            archiver.archive_now(&segment(number));
            archiver.run();
        }
        let archive_dir = archiver.scan();
        let taken = |number: &u32| {
            archive_dir.status_of(&segment(*number)) == Some(Some(ArchiveStatus::Done))
        };
        for number in (1..10).filter(taken) {
            assert!(archiver.store.contains(&segment(number)), "{number}: {:?}", archiver.retries);
        }
        archiver.unavailable = false;
        for number in 10..14 {
            archiver.write(&segment(number), false);
            archiver.run();
        }
        for number in 1..14 {
            assert!(archiver.archived(&segment(number)), "{number}: {:?}", archiver.retries);
        }
    }

    #[test]
    fn own_wal_is_left_to_the_archiver() {
        let mut archiver = FakeArchiver::new(&[segment(1)]);
        archiver.write(&segment(1), false);
        archiver.run();
        assert_eq!(archiver.ready(), Some(segment(1)));
    }
}
