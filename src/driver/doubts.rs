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

use quorate_postgres::archive::{Mark, Shelf};
use quorate_postgres::connect::Error;
use quorate_postgres::sql::Session;
use serde::{Deserialize, Serialize};
use tracing::warn;

/// Consecutive attempts that the archiver makes on a file before it pauses (`NUM_ARCHIVE_RETRIES`).
const TRIES: u64 = 3;

/// Number of rejections after which a segment counts as archived. The backoff between them starts
/// at a few polls (one per second) and doubles, for a total of about eight minutes.
const REFUSALS: u32 = 6;
const PAUSE: u32 = 15;
/// Rejection limit for history files. It hardly matters who wrote one, as long as it exists.
const REFUSALS_OF_HISTORY: u32 = 2;
/// Maximum number of file names in an alarm.
const NAMES_MAX: usize = 4;

/// Archiver counters since their last reset.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(super) struct Stats {
    /// Number of archived files.
    archived: u64,
    /// Number of failed attempts.
    failed: u64,
    /// File that is currently failing.
    failing: Option<String>,
}

const STATS: &str = "\
SELECT archived_count AS archived, failed_count AS failed,
 CASE WHEN last_archived_time IS NULL OR last_failed_time > last_archived_time
  THEN last_failed_wal END AS failing
FROM pg_stat_get_archiver()";

impl Stats {
    pub(super) async fn ask(session: &mut Session) -> Result<Self, Error> {
        let row = session.row(STATS).await?;
        let failing = row.optional("failing")?.map(str::to_owned);
        Ok(Self { archived: row.parse("archived")?, failed: row.parse("failed")?, failing })
    }
}

/// Retry state of one file.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
struct Doubt {
    /// Number of rejections, each consisting of a few attempts.
    refused: u32,
    /// Archived-file count at the time the file was deferred; `None` while it is queued.
    aside_at: Option<u64>,
    /// Number of polls since the file was deferred.
    #[serde(default)]
    looks: u32,
}

impl Doubt {
    /// Checks whether to retry the file, or to mark it as done, now. Another file must have been
    /// archived since it was deferred.
    fn is_due(&self, name: &str, archived: u64) -> bool {
        let pause = match self.refused {
            _ if is_history(name) => 0,
            0 | 1 => 1,
            more => PAUSE << (more - 2).min(8),
        };
        self.looks >= pause && self.aside_at.is_some_and(|at| archived > at)
    }

    fn is_there(&self, name: &str) -> bool {
        self.refused >= if is_history(name) { REFUSALS_OF_HISTORY } else { REFUSALS }
    }
}

/// Files that may already be archived, by name, in archiving order.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Doubts {
    files: BTreeMap<String, Doubt>,
    /// The failing file, and the failure count before it started to fail.
    #[serde(skip)]
    failing: Option<(String, u64)>,
    #[serde(skip)]
    failed: Option<u64>,
}

/// Archive status changes to apply, by file name.
pub(super) type Marks = BTreeMap<String, Option<Mark>>;

impl Doubts {
    pub(super) fn add<'a>(&mut self, names: impl Iterator<Item = &'a String>) {
        self.files.extend(names.map(|name| (name.clone(), Doubt::default())));
    }

    #[cfg(test)]
    pub(super) fn has(&self, name: &str) -> bool {
        self.files.contains_key(name)
    }

    /// Updates the retry state and returns the status changes to apply.
    pub(super) fn judge(&mut self, shelf: &Shelf, stats: &Stats) -> Marks {
        let refusals = self.refusals(stats);
        let mut works = false;
        self.files.retain(|name, doubt| match shelf.mark_of(name) {
            Some(Some(Mark::Done)) => {
                // It was rejected only because the archive was unavailable.
                works |= doubt.refused > 0;
                false
            }
            there => there.is_some(),
        });
        for doubt in self.files.values_mut().filter(|d| d.aside_at.is_some()) {
            doubt.looks = doubt.looks.saturating_add(1);
        }
        if let Some(name) = &stats.failing
            && refusals >= TRIES
            && shelf.mark_of(name) == Some(Some(Mark::Ready))
            && let Some(doubt) = self.files.get_mut(name)
        {
            doubt.refused += 1;
            (doubt.aside_at, doubt.looks) = (Some(stats.archived), 0);
            return Marks::from([(name.clone(), None)]);
        }
        if works {
            return self.offer(|_, doubt| doubt.aside_at.is_some());
        }
        let due = |(name, doubt): &(&String, &Doubt)| doubt.is_due(name, stats.archived);
        let due = self.files.iter().find(due).map(|(name, d)| (name.clone(), d.is_there(name)));
        match due {
            Some((name, true)) => {
                warn!(file = %name, "the archive refuses it, and takes others: it is there already");
                self.files.remove(&name);
                Marks::from([(name, Some(Mark::Done))])
            }
            Some((name, false)) => self.offer(|offered, _| *offered == name),
            None => Marks::new(),
        }
    }

    /// Formats the segments that the archive rejects, for an alarm.
    pub(super) fn refused(&self) -> Option<String> {
        let refused = |(name, doubt): &(&String, &Doubt)| doubt.refused >= 2 && !is_history(name);
        let names: Vec<&str> = self.files.iter().filter(refused).map(|(n, _)| n.as_str()).collect();
        let more = names.len().saturating_sub(NAMES_MAX);
        let shown = names.get(..names.len() - more)?.join(", ");
        match (names.is_empty(), more) {
            (true, _) => None,
            (_, 0) => Some(shown),
            (_, more) => Some(format!("{shown} and {more} more")),
        }
    }

    fn offer(&mut self, which: impl Fn(&String, &Doubt) -> bool) -> Marks {
        let mut marks = Marks::new();
        for (name, doubt) in &mut self.files {
            if which(name, doubt) {
                (doubt.aside_at, doubt.looks) = (None, 0);
                marks.insert(name.clone(), Some(Mark::Ready));
            }
        }
        marks
    }

    /// Returns the number of consecutive failed attempts on the currently failing file.
    fn refusals(&mut self, stats: &Stats) -> u64 {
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

    use quorate_postgres::archive::set_mark;
    use quorate_postgres::os_user::OsUser;

    use super::*;

    const MIB: u64 = 1 << 20;

    /// Simulated archiver whose command rejects existing files, with the agent polling in between.
    struct Bench {
        dir: tempfile::TempDir,
        store: BTreeSet<String>,
        away: bool,
        stats: Stats,
        doubts: Doubts,
    }

    fn segment(number: u32) -> String {
        format!("0000000500000000000000{number:02X}")
    }

    impl Bench {
        fn new(store: &[String]) -> Self {
            let dir = tempfile::tempdir().unwrap();
            std::fs::create_dir(dir.path().join("archive_status")).unwrap();
            let store = store.iter().cloned().collect();
            let (stats, doubts) = (Stats::default(), Doubts::default());
            Bench { dir, store, away: false, stats, doubts }
        }

        fn mark(&self, name: &str, mark: Option<Mark>) {
            set_mark(self.dir.path(), name, mark, &OsUser::current().unwrap()).unwrap();
        }

        fn write(&mut self, name: &str, doubtful: bool) {
            std::fs::write(self.dir.path().join(name), "").unwrap();
            self.mark(name, Some(Mark::Ready));
            if doubtful {
                self.doubts.add([name.to_owned()].iter());
            }
        }

        /// Simulates a file that is archived between two polls.
        fn take(&mut self, name: &str) {
            self.write(name, false);
            self.mark(name, Some(Mark::Done));
            self.store.insert(name.to_owned());
            self.stats.archived += 1;
            self.stats.failing = None;
        }

        fn look(&self) -> Shelf {
            Shelf::look(self.dir.path(), MIB).unwrap()
        }

        fn ready(&self) -> Option<String> {
            let status = std::fs::read_dir(self.dir.path().join("archive_status")).unwrap();
            let names = status.map(|e| e.unwrap().file_name().into_string().unwrap());
            let ready = names.filter_map(|n| n.strip_suffix(".ready").map(str::to_owned));
            // Histories first, then the oldest.
            ready.min_by_key(|name| (!is_history(name), name.clone()))
        }

        /// Repeatedly runs the archiver until it is stuck, then polls.
        fn run(&mut self) {
            self.look_often(60);
        }

        fn look_often(&mut self, times: u32) {
            for _ in 0..times {
                while let Some(name) = self.ready() {
                    if self.away || self.store.contains(&name) {
                        self.stats.failed += TRIES;
                        self.stats.failing = Some(name);
                        break;
                    }
                    self.stats.archived += 1;
                    self.stats.failing = None;
                    self.mark(&name, Some(Mark::Done));
                    self.store.insert(name);
                }
                for (name, mark) in self.doubts.judge(&self.look(), &self.stats) {
                    self.mark(&name, mark);
                }
            }
        }

        fn archived(&self, name: &str) -> bool {
            self.look().mark_of(name) == Some(Some(Mark::Done)) && self.store.contains(name)
        }
    }

    #[test]
    fn what_is_there_already_holds_nothing_up() {
        // The lost primary archived two more segments than it reported, and another member was
        // promoted in an epoch that has a placeholder here.
        let there = [segment(1), segment(2), "00000004.history".to_owned()];
        let mut bench = Bench::new(&there);
        let handed = [there.to_vec(), vec![segment(3), segment(4), "00000003.history".to_owned()]];
        for name in handed.iter().flatten() {
            bench.write(name, true);
        }
        bench.run();
        assert!(bench.archived(&segment(3)) && bench.archived(&segment(4)));
        for number in 5..30 {
            bench.write(&segment(number), false);
            bench.run();
            assert!(bench.archived(&segment(number)), "{number}: {:?}", bench.doubts);
            let told = bench.doubts.refused().is_some_and(|names| names.contains(&segment(1)));
            assert!(told || !(6..8).contains(&number), "{number}: {:?}", bench.doubts);
        }
        for name in handed.iter().flatten() {
            assert!(bench.archived(name), "{name}: {:?}", bench.doubts);
        }
        assert!(bench.doubts.files.is_empty());
    }

    #[test]
    fn an_archive_that_was_away_gets_everything() {
        let mut bench = Bench::new(&[segment(1)]);
        bench.away = true;
        for number in 1..6 {
            bench.write(&segment(number), true);
        }
        bench.write(&segment(6), false);
        bench.run();
        assert_eq!(bench.store.len(), 1);
        bench.away = false;
        for number in 7..24 {
            bench.run();
            bench.write(&segment(number), false);
        }
        bench.run();
        for number in 1..24 {
            assert!(bench.archived(&segment(number)), "{number}: {:?}", bench.doubts);
        }
    }

    #[test]
    fn an_archive_that_is_away_again_and_again_loses_nothing() {
        let mut bench = Bench::new(&[]);
        bench.away = true;
        for number in 1..6 {
            bench.write(&segment(number), true);
        }
        bench.run();
        for number in 6..10 {
            // The archive accepts one file, but is unavailable whenever a deferred one is retried.
            bench.take(&segment(number));
            bench.run();
        }
        let shelf = bench.look();
        let taken = |number: &u32| shelf.mark_of(&segment(*number)) == Some(Some(Mark::Done));
        for number in (1..10).filter(taken) {
            assert!(bench.store.contains(&segment(number)), "{number}: {:?}", bench.doubts);
        }
        bench.away = false;
        for number in 10..14 {
            bench.write(&segment(number), false);
            bench.run();
        }
        for number in 1..14 {
            assert!(bench.archived(&segment(number)), "{number}: {:?}", bench.doubts);
        }
    }

    #[test]
    fn what_the_primary_wrote_itself_is_left_to_the_archiver() {
        let mut bench = Bench::new(&[segment(1)]);
        bench.write(&segment(1), false);
        bench.run();
        assert_eq!(bench.ready(), Some(segment(1)));
    }
}
