//! Measures free disk space and set-aside data directories, finds autostart units, and scans the
//! server log for disk-full and fatal errors.

use std::collections::BTreeMap;
use std::io::{Read, Seek, SeekFrom};
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use quorate_agent::driver::{DiskUsage, Error};
use quorate_host::disk::space;
use quorate_host::fs;
use quorate_postgres::data_dir::layout::Layout;
use quorate_postgres::data_dir::{disk_reserve, set_aside};
use quorate_postgres::process::autostart::{Autostart, HostServices};
use quorate_postgres::process::exit_reason::{self, FatalError};
use quorate_types::disk_space::{Disks, SetAsideDir, SpaceLevel};
use quorate_types::lock::MutexExt;
use tracing::{debug, warn};

use crate::error::{self, Result};
use crate::{PgDatabase, blocking};

/// Interval between scans for autostart units that would start a competing PostgreSQL server. There
/// may be hundreds of units to read.
const AUTOSTART_SCAN_INTERVAL: Duration = Duration::from_secs(60);
/// Maximum number of bytes read from each server log file when scanning for errors.
const LOG_BYTES_MAX: u64 = 64 << 10;
/// Disk-full messages of the C library and PostgreSQL.
const NO_SPACE: &[&[u8]] = &[b"No space left on device", b"Disk quota exceeded"];

/// Size of each server log file at an earlier time, from which newly logged lines are read.
pub(crate) type LogOffsets = BTreeMap<PathBuf, u64>;

/// In-progress flags and cached results of the background disk scans. A hung scan keeps its flag
/// set, so that no second one starts.
#[derive(Default)]
pub(crate) struct DiskScanner {
    scanning: AtomicBool,
    measuring_aside: AtomicBool,
    /// Cached sizes of the old data directories that were set aside when they were replaced.
    sizes: Mutex<BTreeMap<PathBuf, u64>>,
    scanning_autostart: AtomicBool,
    autostart: Mutex<AutostartScan>,
    /// Whether an existing data directory that Quorate is to take over (adopt) is being inspected.
    pub(crate) adopting: AtomicBool,
    pub(crate) source_checks: Mutex<super::adopt::SourceChecks>,
}

/// Cached result of the scan for anything that would start a competing server.
#[derive(Debug, Default)]
struct AutostartScan {
    /// Time of the last scan for autostart units.
    at: Option<Instant>,
    /// Number of times that the cached result of the autostart scan was invalidated.
    round: u64,
    /// For each PostgreSQL autostart found, the step that disables it.
    steps: Vec<String>,
    /// Error that left the last autostart scan incomplete, if any.
    error: Option<String>,
}

impl AutostartScan {
    fn is_due(&self) -> bool {
        self.at.is_none_or(|at| at.elapsed() >= AUTOSTART_SCAN_INTERVAL)
    }

    /// Stores the result of an autostart scan that started in `round`. A failed scan keeps the
    /// earlier findings.
    fn store(&mut self, round: u64, found: std::result::Result<Vec<String>, String>) {
        if round != self.round {
            return;
        }
        self.at = Some(Instant::now());
        match found {
            Ok(steps) => (self.steps, self.error) = (steps, None),
            Err(reason) => self.error = Some(reason),
        }
    }
}

impl DiskScanner {
    /// Invalidates the autostart scan after Quorate has changed the units.
    pub(crate) fn invalidate_autostart(&self) {
        let mut scan = self.autostart.lock_unpoisoned();
        *scan = AutostartScan { round: scan.round + 1, ..AutostartScan::default() };
    }
}

/// Clears a scan's in-progress flag on drop, even if the scan fails.
pub(crate) struct ScanGuard(Arc<DiskScanner>, fn(&DiskScanner) -> &AtomicBool);

impl ScanGuard {
    pub(crate) fn acquire(
        scanner: &Arc<DiskScanner>,
        which: fn(&DiskScanner) -> &AtomicBool,
    ) -> Option<ScanGuard> {
        let was = which(scanner).swap(true, Ordering::SeqCst);
        (!was).then(|| ScanGuard(scanner.clone(), which))
    }
}

impl Drop for ScanGuard {
    fn drop(&mut self) {
        (self.1)(&self.0).store(false, Ordering::SeqCst);
    }
}

impl PgDatabase {
    /// Whether more WAL would soon fill its file system. False if the free space is unknown.
    pub(crate) async fn is_wal_space_short(&self) -> Result<bool> {
        let layout = self.settings.layout.clone();
        let found = blocking(move || disks(&layout)).await?;
        Ok(found.wal.or(found.data).is_some_and(|disk| disk.free_bytes < 2 * disk.critical_bytes()))
    }

    pub(crate) async fn scan_disks(&self) -> Result<DiskUsage> {
        let Some(guard) = ScanGuard::acquire(&self.disk_scanner, |s| &s.scanning) else {
            return Err(Error::NotReady("an earlier disk space check is still blocked".to_owned()));
        };
        self.discard_unused_copy();
        let (layout, user) = (self.settings.layout.clone(), self.user.clone());
        let found = blocking(move || {
            let _guard = guard;
            layout.register_tablespaces(&user);
            let disks = disks(&layout);
            // Create the reserve file only next to data: an empty directory must stay empty.
            let has_data = layout.pgdata.join("PG_VERSION").exists();
            if has_data
                && disks.level() > SpaceLevel::Critical
                && let Err(error) = disk_reserve::ensure(&layout.pgdata, &user)
            {
                debug!(%error, "could not create the disk space reserve in the data directory");
            }
            layout.list_aside_names().map(|aside| (disks, aside, has_data))
        });
        let (disks, aside, has_data) = found.await?.map_err(error::directory)?;
        let (starters, starters_unclear) =
            if has_data { self.autostart_findings() } else { Default::default() };
        let known_sizes: Option<Vec<u64>> = {
            let sizes = self.disk_scanner.sizes.lock_unpoisoned();
            aside.iter().map(|a| sizes.get(&a.path).copied()).collect()
        };
        if known_sizes.is_none() {
            self.measure_set_aside(&aside);
        }
        let known_sizes = known_sizes.unwrap_or_else(|| vec![0; aside.len()]);
        let shown = |(a, bytes): (set_aside::SetAsideDir, u64)| SetAsideDir {
            bytes,
            at_unix_ms: a.at_unix_ms(),
            path: a.path.display().to_string(),
            reason: a.reason,
        };
        let layout = &self.settings.layout;
        Ok(DiskUsage {
            disks,
            data_path: layout.pgdata.display().to_string(),
            wal_path: layout.wal_dir().display().to_string(),
            aside: aside.into_iter().zip(known_sizes).map(shown).collect(),
            autostart_steps: starters,
            autostart_error: starters_unclear,
            stuck_start: self.stuck_start().await,
        })
    }

    /// Returns the cached autostart findings, and refreshes them in the background. Files that
    /// others can create must not delay the disk space check.
    fn autostart_findings(&self) -> (Vec<String>, Option<String>) {
        let (due, round) = {
            let scan = self.disk_scanner.autostart.lock_unpoisoned();
            (scan.is_due(), scan.round)
        };
        if due
            && let Some(guard) = ScanGuard::acquire(&self.disk_scanner, |s| &s.scanning_autostart)
        {
            let (pgdata, user) = (self.settings.layout.pgdata.clone(), self.user.clone());
            drop(tokio::task::spawn_blocking(move || {
                let found = HostServices::default().find_autostarts(&pgdata, &user);
                let steps = found.map(|all| all.iter().map(Autostart::disable_hint).collect());
                guard.0.autostart.lock_unpoisoned().store(round, steps.map_err(|e| e.to_string()));
                drop(guard);
            }));
        }
        let scan = self.disk_scanner.autostart.lock_unpoisoned();
        (scan.steps.clone(), scan.error.clone())
    }

    /// Measures the size of the set-aside data directories in the background, once for each list of
    /// directories. This can take minutes.
    fn measure_set_aside(&self, aside: &[set_aside::SetAsideDir]) {
        if aside.is_empty() {
            return;
        }
        let Some(guard) = ScanGuard::acquire(&self.disk_scanner, |s| &s.measuring_aside) else {
            return;
        };
        let layout = self.settings.layout.clone();
        drop(tokio::task::spawn_blocking(move || {
            match layout.list_aside() {
                Ok(all) => {
                    let sizes = all.into_iter().map(|a| (a.path, a.bytes)).collect();
                    *guard.0.sizes.lock_unpoisoned() = sizes;
                }
                Err(error) => warn!(%error, "could not measure the size of old data directories"),
            }
            drop(guard);
        }));
    }

    /// Records the sizes of the server log files before PostgreSQL starts, so that only new lines
    /// are scanned for errors.
    pub(crate) async fn record_log_offsets(&self) -> Result<()> {
        let dir = self.settings.layout.log_dir.clone();
        let offsets = blocking(move || log_sizes(&dir)).await?;
        self.state.lock_unpoisoned().log_marks = offsets;
        Ok(())
    }

    pub(crate) async fn logged_disk_full(&self) -> Result<bool> {
        let dir = self.settings.layout.log_dir.clone();
        let offsets = self.state.lock_unpoisoned().log_marks.clone();
        blocking(move || logged_disk_full(&dir, &offsets)).await
    }
}

/// Measures the file system of the data directory, and that of `pg_wal` if it differs.
fn disks(layout: &Layout) -> Disks {
    let device = |path: &Path| fs::metadata(path).map(|m| m.dev()).ok();
    // If there is no data yet, measure its future location.
    let existing_dir = nearest_existing(&layout.pgdata);
    let wal = layout.wal_dir();
    let other = device(&wal).is_some_and(|d| device(existing_dir) != Some(d));
    let segment = segment_file_bytes(&wal);
    Disks {
        data: space(existing_dir).ok().map(|s| s.with_wal_segments(segment.filter(|_| !other))),
        wal: space(&wal).ok().filter(|_| other).map(|s| s.with_wal_segments(segment)),
    }
}

/// Returns the size of the WAL segments in `dir`. Unlike `pg_controldata`, this starts no process.
pub(crate) fn segment_file_bytes(dir: &Path) -> Option<u64> {
    let is_segment = |name: &str| name.len() == 24 && name.bytes().all(|b| b.is_ascii_hexdigit());
    let entries = fs::read_dir(dir).ok()?.flatten();
    let segments = entries.filter(|entry| entry.file_name().to_str().is_some_and(is_segment));
    // One of them may be incomplete.
    segments.filter_map(|entry| Some(entry.metadata().ok()?.len())).take(2).max()
}

/// Returns the nearest existing ancestor of `path`, or `path` itself.
pub(crate) fn nearest_existing(path: &Path) -> &Path {
    path.ancestors().find(|at| at.exists()).unwrap_or(Path::new("/"))
}

fn log_sizes(dir: &Path) -> LogOffsets {
    let entries = fs::read_dir(dir).into_iter().flatten();
    let size = |e: std::io::Result<fs::DirEntry>| {
        let entry = e.ok()?;
        Some((entry.path(), entry.metadata().ok().filter(fs::Metadata::is_file)?.len()))
    };
    entries.filter_map(size).collect()
}

/// Checks whether a disk-full error was logged since `offsets`.
fn logged_disk_full(dir: &Path, offsets: &LogOffsets) -> bool {
    log_sizes(dir).into_iter().any(|(path, now)| {
        let before = offsets.get(&path).copied().unwrap_or(0);
        // A file that has shrunk was truncated, so read it from the start.
        let from = if now < before { 0 } else { before };
        now > from && read_tail(&path, from, now).is_ok_and(|text| mentions_disk_full(&text))
    })
}

/// Returns the last part of the text appended to each server log file since `offsets`, most
/// recently modified file last.
pub(crate) fn new_log_tails(dir: &Path, offsets: &LogOffsets) -> Vec<String> {
    read_new_logs(dir, offsets, |from, to| from.max(to.saturating_sub(LOG_BYTES_MAX)))
}

/// Returns the first part of the text appended to each server log file since `offsets`.
pub(crate) fn new_log_heads(dir: &Path, offsets: &LogOffsets) -> Vec<String> {
    read_new_logs(dir, offsets, |from, _| from)
}

fn read_new_logs(dir: &Path, offsets: &LogOffsets, begin: impl Fn(u64, u64) -> u64) -> Vec<String> {
    let mut texts = Vec::new();
    for (path, now) in log_sizes(dir) {
        let before = offsets.get(&path).copied().unwrap_or(0);
        let from = if now < before { 0 } else { before };
        let is_text = !matches!(path.extension().and_then(|e| e.to_str()), Some("csv" | "json"));
        if now > from
            && is_text
            && let Ok(text) = read_chunk(&path, begin(from, now))
        {
            let written = fs::metadata(&path).and_then(|m| m.modified()).ok();
            texts.push((written, String::from_utf8_lossy(&text).into_owned()));
        }
    }
    texts.sort();
    texts.into_iter().map(|(_, text)| text).collect()
}

/// Finds PostgreSQL's last fatal error logged since `offsets`. Messages that identify their sender
/// take precedence.
pub(crate) fn find_fatal_error(dir: &Path, offsets: &LogOffsets, mark: &str) -> Option<FatalError> {
    let mut last: Option<FatalError> = None;
    for (path, now) in log_sizes(dir) {
        let before = offsets.get(&path).copied().unwrap_or(0);
        let from = if now < before { 0 } else { before };
        let Ok(text) = read_tail(&path, from, now) else { continue };
        let fatal = exit_reason::last_fatal_error(&path, &String::from_utf8_lossy(&text), mark);
        let is_own =
            |candidate: &Option<FatalError>| candidate.as_ref().is_some_and(|w| w.has_marker);
        if fatal.is_some() && (is_own(&fatal) || !is_own(&last)) {
            last = fatal;
        }
    }
    last
}

/// Reads the end of what was appended to a log since offset `from`.
fn read_tail(path: &Path, from: u64, to: u64) -> std::io::Result<Vec<u8>> {
    read_chunk(path, from.max(to.saturating_sub(LOG_BYTES_MAX)))
}

/// Reads a bounded chunk of a log at offset `from`.
fn read_chunk(path: &Path, from: u64) -> std::io::Result<Vec<u8>> {
    let mut file = fs::open(path)?;
    file.seek(SeekFrom::Start(from))?;
    let mut text = Vec::new();
    file.take(LOG_BYTES_MAX).read_to_end(&mut text)?;
    Ok(text)
}

fn mentions_disk_full(text: &[u8]) -> bool {
    NO_SPACE.iter().any(|words| text.windows(words.len()).any(|w| w == *words))
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::io::Write;

    #[test]
    fn only_new_log_lines_count() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("a.log");
        let append = |text: &str| {
            let mut file = open_append(&path);
            file.write_all(text.as_bytes()).unwrap();
        };
        append("PANIC: could not write: No space left on device\n");
        assert!(logged_disk_full(dir.path(), &LogOffsets::new()));
        let offsets = log_sizes(dir.path());
        assert!(!logged_disk_full(dir.path(), &offsets));
        append("LOG: starting PostgreSQL\n");
        assert!(!logged_disk_full(dir.path(), &offsets));
        append(&"x".repeat(2 * LOG_BYTES_MAX as usize));
        append("FATAL: could not extend file: Disk quota exceeded\n");
        assert!(logged_disk_full(dir.path(), &offsets));
        let other = dir.path().join("b.log");
        std::fs::write(other, "No space left on device").unwrap();
        assert!(logged_disk_full(dir.path(), &log_sizes(Path::new("/nonexistent"))));
    }

    fn open_append(path: &Path) -> std::fs::File {
        std::fs::File::options().create(true).append(true).open(path).unwrap()
    }

    #[test]
    fn autostart_findings_survive_failed_scan() {
        let scanner = DiskScanner::default();
        let state = || {
            let scan = scanner.autostart.lock_unpoisoned();
            (scan.steps.len(), scan.error.is_some(), scan.is_due())
        };
        assert_eq!(state(), (0, false, true));
        scanner.autostart.lock_unpoisoned().store(0, Ok(vec!["a step".to_owned()]));
        assert_eq!(state(), (1, false, false), "a scan with findings is not repeated immediately");
        scanner.autostart.lock_unpoisoned().store(0, Err("denied".to_owned()));
        assert_eq!(state(), (1, true, false));
        // Autostart was disabled while a scan was running.
        scanner.invalidate_autostart();
        scanner.autostart.lock_unpoisoned().store(0, Ok(vec!["a step".to_owned()]));
        assert_eq!(state(), (0, false, true));
    }

    #[test]
    fn only_one_scan_runs_at_a_time() {
        let scanner = Arc::new(DiskScanner::default());
        let first = ScanGuard::acquire(&scanner, |s| &s.scanning);
        assert!(first.is_some());
        assert!(ScanGuard::acquire(&scanner, |s| &s.scanning).is_none());
        assert!(ScanGuard::acquire(&scanner, |s| &s.measuring_aside).is_some());
        drop(first);
        assert!(ScanGuard::acquire(&scanner, |s| &s.scanning).is_some());
    }
}
