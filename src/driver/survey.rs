//! Measures free disk space and set-aside data directories, finds autostart units, and scans the
//! server log for disk-full and fatal errors.

use std::collections::BTreeMap;
use std::io::{Read, Seek, SeekFrom};
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use quorate_agent::driver::{Error, Survey};
use quorate_host::disk::space;
use quorate_postgres::distribution::{Machine, Starter};
use quorate_postgres::layout::Layout;
use quorate_postgres::words::{self, Words};
use quorate_postgres::{aside, reserve};
use quorate_types::space::{Aside, Disks, Level};
use tracing::{debug, warn};

use crate::error::{self, Result};
use crate::{PgDatabase, blocking, lock};

/// Interval between scans for anything that would start a competing server. There may be hundreds
/// of units to read.
const STARTERS_EVERY: Duration = Duration::from_secs(60);
/// Maximum number of bytes read from each log file.
const LOG_BYTES_MAX: u64 = 64 << 10;
/// Disk-full messages of the C library and PostgreSQL.
const NO_SPACE: &[&[u8]] = &[b"No space left on device", b"Disk quota exceeded"];

/// Size of each log file at an earlier time.
pub(super) type LogMarks = BTreeMap<PathBuf, u64>;

/// Flags of the scans in progress, and their cached results. A hung scan keeps its flag set, so
/// that no second one starts.
#[derive(Default)]
pub(super) struct Surveyor {
    looking: AtomicBool,
    walking: AtomicBool,
    /// Sizes of the set-aside directories.
    sizes: Mutex<BTreeMap<PathBuf, u64>>,
    seeking: AtomicBool,
    sought: Mutex<Sought>,
    /// Whether data that awaits adoption is being inspected.
    pub(super) adopting: AtomicBool,
}

/// Cached result of the scan for anything that would start a competing server.
#[derive(Debug, Default)]
struct Sought {
    /// Time of the last scan.
    at: Option<Instant>,
    /// Number of times that the result was invalidated.
    round: u64,
    /// Step that disables each finding.
    steps: Vec<String>,
    /// Error that left the last scan incomplete, if any.
    unclear: Option<String>,
}

impl Sought {
    fn is_due(&self) -> bool {
        self.at.is_none_or(|at| at.elapsed() >= STARTERS_EVERY)
    }

    /// Stores the result of a scan that started in `round`. A failed scan keeps the earlier
    /// findings.
    fn take(&mut self, round: u64, found: std::result::Result<Vec<String>, String>) {
        if round != self.round {
            return;
        }
        self.at = Some(Instant::now());
        match found {
            Ok(steps) => (self.steps, self.unclear) = (steps, None),
            Err(why) => self.unclear = Some(why),
        }
    }
}

impl Surveyor {
    /// Invalidates the autostart scan after Quorate has changed the units.
    pub(super) fn forget_starters(&self) {
        let mut sought = lock(&self.sought);
        *sought = Sought { round: sought.round + 1, ..Sought::default() };
    }
}

/// Clears a scan's in-progress flag on drop, even if the scan fails.
pub(super) struct Mark(Arc<Surveyor>, fn(&Surveyor) -> &AtomicBool);

impl Mark {
    pub(super) fn set(
        surveyor: &Arc<Surveyor>,
        which: fn(&Surveyor) -> &AtomicBool,
    ) -> Option<Mark> {
        let was = which(surveyor).swap(true, Ordering::SeqCst);
        (!was).then(|| Mark(surveyor.clone(), which))
    }
}

impl Drop for Mark {
    fn drop(&mut self) {
        (self.1)(&self.0).store(false, Ordering::SeqCst);
    }
}

impl PgDatabase {
    pub(super) async fn survey(&self) -> Result<Survey> {
        let Some(mark) = Mark::set(&self.surveyor, |s| &s.looking) else {
            return Err(Error::NotReady("an earlier look at the disks hangs".to_owned()));
        };
        let (layout, user) = (self.settings.layout.clone(), self.user.clone());
        let found = blocking(move || {
            let _mark = mark;
            let disks = disks(&layout);
            // Create the reserve file only next to data: an empty directory must stay empty.
            let has_data = layout.pgdata.join("PG_VERSION").exists();
            if has_data
                && disks.level() > Level::Critical
                && let Err(error) = reserve::keep(&layout.pgdata, &user)
            {
                debug!(%error, "no reserve is kept in the data directory");
            }
            layout.list_aside_names().map(|aside| (disks, aside, has_data))
        });
        let (disks, aside, has_data) = found.await?.map_err(error::place)?;
        let (starters, starters_unclear) = if has_data { self.seek() } else { Default::default() };
        let known: Option<Vec<u64>> = {
            let sizes = lock(&self.surveyor.sizes);
            aside.iter().map(|a| sizes.get(&a.path).copied()).collect()
        };
        if known.is_none() {
            self.walk(&aside);
        }
        let known = known.unwrap_or_else(|| vec![0; aside.len()]);
        let shown = |(a, bytes): (aside::Aside, u64)| Aside {
            bytes,
            at_unix_ms: a.at_unix_ms(),
            path: a.path.display().to_string(),
            reason: a.reason,
        };
        let layout = &self.settings.layout;
        Ok(Survey {
            disks,
            data_path: layout.pgdata.display().to_string(),
            wal_path: layout.wal_dir().display().to_string(),
            aside: aside.into_iter().zip(known).map(shown).collect(),
            starters,
            starters_unclear,
            stuck_start: self.stuck_start().await,
        })
    }

    /// Returns the cached autostart findings, and refreshes them in the background. Files that
    /// others can create must not delay the disk space check.
    fn seek(&self) -> (Vec<String>, Option<String>) {
        let (due, round) = {
            let sought = lock(&self.surveyor.sought);
            (sought.is_due(), sought.round)
        };
        if due && let Some(mark) = Mark::set(&self.surveyor, |s| &s.seeking) {
            let (pgdata, user) = (self.settings.layout.pgdata.clone(), self.user.clone());
            drop(tokio::task::spawn_blocking(move || {
                let found = Machine::default().starters(&pgdata, &user);
                let steps = found.map(|all| all.iter().map(Starter::step).collect());
                lock(&mark.0.sought).take(round, steps.map_err(|e| e.to_string()));
                drop(mark);
            }));
        }
        let sought = lock(&self.surveyor.sought);
        (sought.steps.clone(), sought.unclear.clone())
    }

    /// Measures the set-aside directories in the background, once per list. This can take minutes.
    fn walk(&self, aside: &[aside::Aside]) {
        if aside.is_empty() {
            return;
        }
        let Some(mark) = Mark::set(&self.surveyor, |s| &s.walking) else { return };
        let layout = self.settings.layout.clone();
        drop(tokio::task::spawn_blocking(move || {
            match layout.list_aside() {
                Ok(all) => {
                    let sizes = all.into_iter().map(|a| (a.path, a.bytes)).collect();
                    *lock(&mark.0.sizes) = sizes;
                }
                Err(error) => warn!(%error, "what is kept aside cannot be counted"),
            }
            drop(mark);
        }));
    }

    /// Records the sizes of the log files before a start.
    pub(super) async fn mark_logs(&self) -> Result<()> {
        let dir = self.settings.layout.log_dir.clone();
        let marks = blocking(move || log_sizes(&dir)).await?;
        lock(&self.memory).log_marks = marks;
        Ok(())
    }

    pub(super) async fn said_no_space(&self) -> Result<bool> {
        let dir = self.settings.layout.log_dir.clone();
        let marks = lock(&self.memory).log_marks.clone();
        blocking(move || said_no_space(&dir, &marks)).await
    }
}

/// Measures the file system of the data directory, and that of `pg_wal` if it differs.
fn disks(layout: &Layout) -> Disks {
    let device = |path: &Path| std::fs::metadata(path).map(|m| m.dev()).ok();
    // If there is no data yet, measure its future location.
    let place = nearest(&layout.pgdata);
    let wal = layout.wal_dir();
    let other = device(&wal).is_some_and(|d| device(place) != Some(d));
    Disks { data: space(place).ok(), wal: space(&wal).ok().filter(|_| other) }
}

/// Returns the nearest existing ancestor of `path`, or `path` itself.
pub(super) fn nearest(path: &Path) -> &Path {
    path.ancestors().find(|at| at.exists()).unwrap_or(Path::new("/"))
}

fn log_sizes(dir: &Path) -> LogMarks {
    let entries = std::fs::read_dir(dir).into_iter().flatten();
    let size = |e: std::io::Result<std::fs::DirEntry>| {
        let entry = e.ok()?;
        Some((entry.path(), entry.metadata().ok().filter(std::fs::Metadata::is_file)?.len()))
    };
    entries.filter_map(size).collect()
}

/// Checks whether a disk-full error was logged since `marks`.
fn said_no_space(dir: &Path, marks: &LogMarks) -> bool {
    log_sizes(dir).into_iter().any(|(path, now)| {
        let before = marks.get(&path).copied().unwrap_or(0);
        // A file that has shrunk was truncated, so read it from the start.
        let from = if now < before { 0 } else { before };
        now > from && appended(&path, from, now).is_ok_and(|text| speaks_of_space(&text))
    })
}

/// Returns the end of what was appended to each text log since `marks`, most recently modified file
/// last.
pub(super) fn news_of(dir: &Path, marks: &LogMarks) -> Vec<String> {
    news_from(dir, marks, |from, to| from.max(to.saturating_sub(LOG_BYTES_MAX)))
}

/// Returns the beginning of what was appended to each text log since `marks`.
pub(super) fn first_news_of(dir: &Path, marks: &LogMarks) -> Vec<String> {
    news_from(dir, marks, |from, _| from)
}

fn news_from(dir: &Path, marks: &LogMarks, begin: impl Fn(u64, u64) -> u64) -> Vec<String> {
    let mut news = Vec::new();
    for (path, now) in log_sizes(dir) {
        let before = marks.get(&path).copied().unwrap_or(0);
        let from = if now < before { 0 } else { before };
        let is_text = !matches!(path.extension().and_then(|e| e.to_str()), Some("csv" | "json"));
        if now > from
            && is_text
            && let Ok(text) = part(&path, begin(from, now))
        {
            let written = std::fs::metadata(&path).and_then(|m| m.modified()).ok();
            news.push((written, String::from_utf8_lossy(&text).into_owned()));
        }
    }
    news.sort();
    news.into_iter().map(|(_, text)| text).collect()
}

/// Finds PostgreSQL's last fatal error logged since `marks`. Messages that identify their sender
/// take precedence.
pub(super) fn said_last(dir: &Path, marks: &LogMarks, mark: &str) -> Option<Words> {
    let mut last: Option<Words> = None;
    for (path, now) in log_sizes(dir) {
        let before = marks.get(&path).copied().unwrap_or(0);
        let from = if now < before { 0 } else { before };
        let Ok(text) = appended(&path, from, now) else { continue };
        let said = words::last(&path, &String::from_utf8_lossy(&text), mark);
        let known = |words: &Option<Words>| words.as_ref().is_some_and(|w| w.own);
        if said.is_some() && (known(&said) || !known(&last)) {
            last = said;
        }
    }
    last
}

/// Reads the end of what was appended to a log since offset `from`.
fn appended(path: &Path, from: u64, to: u64) -> std::io::Result<Vec<u8>> {
    part(path, from.max(to.saturating_sub(LOG_BYTES_MAX)))
}

/// Reads a bounded chunk of a log at offset `from`.
fn part(path: &Path, from: u64) -> std::io::Result<Vec<u8>> {
    let mut file = std::fs::File::open(path)?;
    file.seek(SeekFrom::Start(from))?;
    let mut text = Vec::new();
    file.take(LOG_BYTES_MAX).read_to_end(&mut text)?;
    Ok(text)
}

fn speaks_of_space(text: &[u8]) -> bool {
    NO_SPACE.iter().any(|words| text.windows(words.len()).any(|w| w == *words))
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::io::Write;

    #[test]
    fn only_news_count_as_last_words() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("a.log");
        let say = |text: &str| {
            let mut file = files_of(&path);
            file.write_all(text.as_bytes()).unwrap();
        };
        say("PANIC: could not write: No space left on device\n");
        assert!(said_no_space(dir.path(), &LogMarks::new()));
        let marks = log_sizes(dir.path());
        assert!(!said_no_space(dir.path(), &marks));
        say("LOG: starting PostgreSQL\n");
        assert!(!said_no_space(dir.path(), &marks));
        say(&"x".repeat(2 * LOG_BYTES_MAX as usize));
        say("FATAL: could not extend file: Disk quota exceeded\n");
        assert!(said_no_space(dir.path(), &marks));
        let other = dir.path().join("b.log");
        std::fs::write(other, "No space left on device").unwrap();
        assert!(said_no_space(dir.path(), &log_sizes(Path::new("/nonexistent"))));
    }

    fn files_of(path: &Path) -> std::fs::File {
        std::fs::File::options().create(true).append(true).open(path).unwrap()
    }

    #[test]
    fn what_would_start_a_server_stays_known_until_it_is_known_better() {
        let surveyor = Surveyor::default();
        let known = || {
            let sought = lock(&surveyor.sought);
            (sought.steps.len(), sought.unclear.is_some(), sought.is_due())
        };
        assert_eq!(known(), (0, false, true));
        lock(&surveyor.sought).take(0, Ok(vec!["a step".to_owned()]));
        assert_eq!(known(), (1, false, false), "also a find is not looked for each time");
        lock(&surveyor.sought).take(0, Err("denied".to_owned()));
        assert_eq!(known(), (1, true, false));
        // Autostart was disabled while a scan was running.
        surveyor.forget_starters();
        lock(&surveyor.sought).take(0, Ok(vec!["a step".to_owned()]));
        assert_eq!(known(), (0, false, true));
    }

    #[test]
    fn one_look_at_a_time() {
        let surveyor = Arc::new(Surveyor::default());
        let first = Mark::set(&surveyor, |s| &s.looking);
        assert!(first.is_some());
        assert!(Mark::set(&surveyor, |s| &s.looking).is_none());
        assert!(Mark::set(&surveyor, |s| &s.walking).is_some());
        drop(first);
        assert!(Mark::set(&surveyor, |s| &s.looking).is_some());
    }
}
