//! Tails and follows PostgreSQL's server log files.
//!
//! Files are read backward from the end, and only as far as requested, regardless of their size.
//! All calls block, so run them on a dedicated thread.

use std::collections::BTreeMap;
use std::io::{self, Read, Seek, SeekFrom};
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::time::UNIX_EPOCH;

use quorate_host::fs::{self, File, Metadata, OpenOptions};
use quorate_types::calendar::days_since_1970;

/// Maximum number of bytes read from one server log file per call.
const BYTES_MAX: u64 = 8 * 1024 * 1024;
/// Chunk size in bytes for reading a server log file backward from its end.
const CHUNK_BYTES: u64 = 64 * 1024;
/// Maximum length of a server log line in bytes. Longer lines are truncated.
const LINE_BYTES_MAX: usize = 16 * 1024;
/// Number of bytes at the start of a server log line that are searched for a timestamp.
const HEAD_BYTES: usize = 200;
/// Time zone offsets are multiples of a quarter hour.
const QUARTER_HOUR_MS: i64 = 15 * 60 * 1000;
/// Maximum number of new lines returned per read while following the server log.
const FOLLOW_LINES_MAX: usize = 10_000;
/// Maximum difference between the modification times of two files that hold the same server log in
/// different formats.
const SAME_LOG_WINDOW_MS: u64 = 60_000;

/// A server log line.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ServerLogLine {
    /// Time of the line in Unix milliseconds; 0 if unknown.
    pub at_ms: u64,
    /// Text of the log line, without the line terminator.
    pub text: String,
}

/// Tails and follows the PostgreSQL server log files in one directory.
#[derive(Debug, Clone)]
pub struct ServerLogReader {
    dir: PathBuf,
    since_ms: u64,
    lines: usize,
    /// Read position in each server log file; `None` before the first read.
    read: Option<BTreeMap<PathBuf, FilePosition>>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
struct FilePosition {
    inode: u64,
    offset: u64,
}

/// Metadata of a log file.
struct LogFile {
    path: PathBuf,
    inode: u64,
    length: u64,
    written_ms: u64,
}

impl ServerLogReader {
    /// Creates a reader for the logs in `dir`. It returns the last `lines` lines written at or
    /// after `since_ms`, and then follows the files.
    pub fn new(dir: PathBuf, since_ms: u64, lines: usize) -> Self {
        Self { dir, since_ms, lines, read: None }
    }

    /// Returns the tail of the logs in chronological order. Each later call returns the lines
    /// written since.
    ///
    /// # Errors
    /// The directory or one of its files cannot be read.
    pub fn read(&mut self) -> io::Result<Vec<ServerLogLine>> {
        let logs = list_log_files(&self.dir)?;
        let mut positions = BTreeMap::new();
        let mut all: Vec<ServerLogLine> = Vec::new();
        // The most recently modified files come first.
        for log in &logs {
            let previous = self.read.as_ref().map(|read| read.get(&log.path));
            let position = match previous {
                // An older file has nothing newer than the lines already found.
                None if log.written_ms < self.since_ms.max(self.cutoff_ms(&all)) => {
                    FilePosition { inode: log.inode, offset: log.length }
                }
                None => self.read_lines(log, 0, &mut all)?,
                Some(Some(at)) if at.inode == log.inode && at.offset <= log.length => {
                    self.read_lines(log, at.offset, &mut all)?
                }
                // The file is new, or was replaced or truncated.
                Some(_) => self.read_lines(log, 0, &mut all)?,
            };
            positions.insert(log.path.clone(), position);
        }
        self.read = Some(positions);
        all.sort_by_key(|line| line.at_ms);
        all.drain(..all.len().saturating_sub(self.lines));
        self.lines = FOLLOW_LINES_MAX;
        Ok(all)
    }

    /// Returns the time of the oldest line in the requested log tail, or 0 while `found` has too
    /// few lines.
    fn cutoff_ms(&self, found: &[ServerLogLine]) -> u64 {
        if found.len() < self.lines {
            return 0;
        }
        let mut times: Vec<u64> = found.iter().map(|line| line.at_ms).collect();
        times.sort_unstable();
        times.get(times.len() - self.lines).copied().unwrap_or_default()
    }

    /// Appends the file's last lines after offset `from`, and returns the new read position.
    fn read_lines(
        &self,
        log: &LogFile,
        from: u64,
        all: &mut Vec<ServerLogLine>,
    ) -> io::Result<FilePosition> {
        let mut position = FilePosition { inode: log.inode, offset: from };
        if log.length == from {
            return Ok(position);
        }
        let Some(mut file) = open(&log.path)? else { return Ok(position) };
        let (text, begin) = self.read_tail(&mut file, log, from)?;
        // An unterminated line is still being written.
        let Some(end) = text.iter().rposition(|b| *b == b'\n') else { return Ok(position) };
        position.offset = begin + end as u64 + 1;
        let lines = text.get(..end).unwrap_or_default().split(|b| *b == b'\n').map(decode_line);
        let lines = with_timestamps(lines.collect(), log.written_ms);
        let wanted = |line: &ServerLogLine| line.at_ms == 0 || line.at_ms >= self.since_ms;
        all.extend(lines.into_iter().filter(wanted));
        Ok(position)
    }

    /// Reads enough of the file's end to cover the requested lines. Returns the bytes and their
    /// offset, which is at the start of a line.
    fn read_tail(&self, file: &mut File, log: &LogFile, from: u64) -> io::Result<(Vec<u8>, u64)> {
        let (mut parts, mut begin, mut lines) = (Vec::new(), log.length, 0);
        let min_offset = from.max(log.length.saturating_sub(BYTES_MAX));
        while begin > min_offset && lines <= self.lines {
            let next = min_offset.max(begin.saturating_sub(CHUNK_BYTES));
            let mut part = Vec::new();
            file.seek(SeekFrom::Start(next))?;
            file.by_ref().take(begin - next).read_to_end(&mut part)?;
            lines += part.iter().filter(|b| **b == b'\n').count();
            let first = part.split(|b| *b == b'\n').skip(1).find_map(parse_timestamp);
            parts.push(part);
            begin = next;
            if first.is_some_and(|first| first.latest_utc_ms(log.written_ms) < self.since_ms) {
                break;
            }
        }
        let mut text: Vec<u8> = parts.into_iter().rev().flatten().collect();
        if begin > from {
            let cut = text.iter().position(|b| *b == b'\n').map_or(text.len(), |at| at + 1);
            text.drain(..cut);
            begin += cut as u64;
        }
        Ok((text, begin))
    }
}

/// Returns the name of the log file that was written last, or `None` if there is none yet.
pub(super) fn current_file_name(dir: &Path) -> io::Result<Option<std::ffi::OsString>> {
    let logs = match list_log_files(dir) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(None),
        logs => logs?,
    };
    // A server's first lines go to both files within the same clock tick.
    let rank = |log: &&LogFile| (log.written_ms, !log.path.ends_with(super::start::START_LOG));
    Ok(logs.iter().max_by_key(rank).and_then(|log| log.path.file_name()).map(ToOwned::to_owned))
}

/// Lists the log files in a directory, newest first, with only one format per log.
fn list_log_files(dir: &Path) -> io::Result<Vec<LogFile>> {
    let mut found: BTreeMap<PathBuf, LogFile> = BTreeMap::new();
    for entry in fs::read_dir(dir)? {
        let path = entry?.path();
        // Skip a file that was just removed.
        let Ok(metadata) = fs::symlink_metadata(&path) else { continue };
        if !metadata.is_file() {
            continue;
        }
        let (inode, length, written_ms) = (metadata.ino(), metadata.len(), written_ms(&metadata));
        let log = LogFile { path: path.clone(), inode, length, written_ms };
        match found.get(&path.with_extension("")) {
            Some(existing) if !is_preferred(&log, existing) => {}
            _ => _ = found.insert(path.with_extension(""), log),
        }
    }
    let mut logs: Vec<LogFile> = found.into_values().collect();
    logs.sort_by_key(|log| std::cmp::Reverse(log.written_ms));
    Ok(logs)
}

/// Checks whether `log` is preferred to `other`, the same log in another format. Plain text wins
/// unless it is no longer written.
fn is_preferred(log: &LogFile, other: &LogFile) -> bool {
    let is_text = |log: &LogFile| {
        !matches!(log.path.extension().and_then(|e| e.to_str()), Some("csv" | "json"))
    };
    match log.written_ms.abs_diff(other.written_ms) <= SAME_LOG_WINDOW_MS {
        true => is_text(log) && !is_text(other),
        false => log.written_ms > other.written_ms,
    }
}

fn written_ms(metadata: &Metadata) -> u64 {
    let written = metadata.modified().ok().and_then(|at| at.duration_since(UNIX_EPOCH).ok());
    written.map_or(0, |at| u64::try_from(at.as_millis()).unwrap_or(u64::MAX))
}

/// Opens a regular file without following symlinks. The PostgreSQL OS user can put anything there,
/// and the reader may be root.
fn open(path: &Path) -> io::Result<Option<File>> {
    let flags = libc::O_NOFOLLOW | libc::O_NONBLOCK;
    match OpenOptions::new().read(true).custom_flags(flags).open(path) {
        Ok(file) => Ok(file.metadata()?.is_file().then_some(file)),
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
        Err(error) => Err(error),
    }
}

fn decode_line(raw: &[u8]) -> String {
    let raw = raw.strip_suffix(b"\r").unwrap_or(raw);
    match raw.get(..LINE_BYTES_MAX) {
        Some(begin) if raw.len() > LINE_BYTES_MAX => {
            format!("{}... ({} bytes)", String::from_utf8_lossy(begin), raw.len())
        }
        _ => String::from_utf8_lossy(raw).into_owned(),
    }
}

/// Attaches a time to each line. A line without a timestamp continues the previous one and gets its
/// time.
fn with_timestamps(lines: Vec<String>, written_ms: u64) -> Vec<ServerLogLine> {
    let times: Vec<Option<LogTimestamp>> =
        lines.iter().map(|line| parse_timestamp(line.as_bytes())).collect();
    // The last line was written at the file's modification time, which gives the zone's UTC offset.
    let last = times.iter().rev().flatten().next();
    let ahead_ms = last.map_or(0, |last| last.ahead_ms(written_ms));
    let mut at_ms = times.iter().flatten().next().map_or(0, |first| first.utc(ahead_ms));
    let mut all = Vec::with_capacity(lines.len());
    for (text, time) in lines.into_iter().zip(times) {
        at_ms = time.map_or(at_ms, |time| time.utc(ahead_ms));
        all.push(ServerLogLine { at_ms, text });
    }
    all
}

/// A timestamp as written in a log line.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
struct LogTimestamp {
    /// Local time in milliseconds, read as if it were UTC.
    local_ms: i64,
    /// UTC offset, if the line states one. Most zone abbreviations do not.
    ahead_ms: Option<i64>,
}

impl LogTimestamp {
    /// Returns the UTC offset of a log timestamp. If the line states none, infers it by assuming
    /// that the line was written at `written_ms`.
    fn ahead_ms(self, written_ms: u64) -> i64 {
        let written = i64::try_from(written_ms).unwrap_or(i64::MAX);
        let difference = self.local_ms.saturating_sub(written);
        let quarters = difference.saturating_add(QUARTER_HOUR_MS / 2).div_euclid(QUARTER_HOUR_MS);
        self.ahead_ms.unwrap_or(quarters * QUARTER_HOUR_MS)
    }

    /// Converts a log timestamp to UTC, using the given offset if the line states none.
    fn utc(self, ahead_ms: i64) -> u64 {
        u64::try_from(self.local_ms - self.ahead_ms.unwrap_or(ahead_ms)).unwrap_or(0)
    }

    /// Returns the latest possible UTC time of this timestamp in a file modified at `written_ms`.
    fn latest_utc_ms(self, written_ms: u64) -> u64 {
        match self.ahead_ms {
            Some(offset_ms) => self.utc(offset_ms),
            // No zone is further behind than UTC-12.
            None => self.utc(-12 * 4 * QUARTER_HOUR_MS).min(written_ms),
        }
    }
}

/// Parses the first timestamp in a line, in the format of `%m` and `%t` in `log_line_prefix`
/// (manual, section 20.8.3). CSV and JSON logs use the same format.
fn parse_timestamp(line: &[u8]) -> Option<LogTimestamp> {
    const LENGTH: usize = "2026-11-22 01:45:07".len();
    let head = line.get(..HEAD_BYTES).unwrap_or(line);
    let fits = |text: &&[u8]| {
        text.iter().enumerate().all(|(i, b)| match i {
            4 | 7 => *b == b'-',
            10 => matches!(b, b' ' | b'T'),
            13 | 16 => *b == b':',
            _ => b.is_ascii_digit(),
        })
    };
    let at = head.windows(LENGTH).position(|text| fits(&text))?;
    let (text, rest) = head.get(at..)?.split_at(LENGTH);
    let number = |from: usize, to: usize| -> Option<i64> {
        std::str::from_utf8(text.get(from..to)?).ok()?.parse().ok()
    };
    let (month, day) = (number(5, 7)?, number(8, 10)?);
    if !(1..=12).contains(&month) || !(1..=31).contains(&day) {
        return None;
    }
    let days = days_since_1970(number(0, 4)?, month, day);
    let of_day = (number(11, 13)? * 60 + number(14, 16)?) * 60 + number(17, 19)?;
    let rest = std::str::from_utf8(rest).unwrap_or_default();
    let (ms, rest) = match rest.strip_prefix('.') {
        Some(rest) => (rest.get(..3)?.parse::<i64>().ok()?, rest.trim_start_matches(is_digit)),
        None => (0, rest),
    };
    let local_ms = (days * 86_400 + of_day) * 1000 + ms;
    let zone = rest.trim_start_matches(' ').split([' ', ',', '"', ']']).next().unwrap_or_default();
    Some(LogTimestamp { local_ms, ahead_ms: parse_utc_offset(zone.trim_end_matches(':')) })
}

fn is_digit(c: char) -> bool {
    c.is_ascii_digit()
}

/// Returns a zone's UTC offset in milliseconds, or `None` if its name does not state it.
fn parse_utc_offset(zone: &str) -> Option<i64> {
    if matches!(zone, "UTC" | "GMT" | "Z") {
        return Some(0);
    }
    let (sign, rest) = match (zone.strip_prefix('+'), zone.strip_prefix('-')) {
        (Some(rest), _) => (1, rest),
        (_, Some(rest)) => (-1, rest),
        _ => return None,
    };
    let rest: String = rest.chars().filter(|c| *c != ':').collect();
    let hours: i64 = rest.get(..2)?.parse().ok()?;
    let minutes: i64 = rest.get(2..4).map_or(Some(0), |m| m.parse().ok())?;
    Some(sign * (hours * 60 + minutes) * 60_000)
}

#[cfg(test)]
mod tests;
