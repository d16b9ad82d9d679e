//! In-memory ring buffer of this process's recent log lines.
//!
//! It cannot block on a disk and does not depend on where standard error goes. `journal_file`
//! preserves the lines across a restart.

// Wall-clock time is used only to timestamp lines.
#![allow(clippy::disallowed_methods)]

use std::collections::VecDeque;
use std::io::{self, Write};
use std::sync::{Arc, Mutex};
use std::time::SystemTime;

use quorate_types::lock::MutexExt as _;
use tracing_subscriber::fmt::MakeWriter;

/// Maximum size of the in-memory log buffer in bytes: days of logs on a quiet node.
pub(super) const BYTES_MAX: usize = 2 * 1024 * 1024;
/// Memory that a buffered log line uses in addition to its text, in bytes.
const LINE_OVERHEAD_BYTES: usize = 40;

/// The most recent log lines. Clones share one buffer.
#[derive(Debug, Clone, Default)]
pub struct Journal(Arc<Mutex<JournalBuffer>>);

#[derive(Debug, Default)]
struct JournalBuffer {
    lines: VecDeque<LogLine>,
    bytes: usize,
    /// Total number of lines added, including evicted ones.
    count: u64,
    /// The thread that saves the log to a file. It is woken for each new line.
    writer: Option<std::thread::Thread>,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct LogLine {
    /// When the line was written, in Unix milliseconds.
    pub at_ms: u64,
    /// The text of the log line, without the newline.
    pub text: Arc<str>,
}

/// Log lines read from the daemon's in-memory log buffer.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct LogPage {
    /// The log lines that were read, oldest first.
    pub lines: Vec<LogLine>,
    /// Sequence number of the next log line, from which a following read continues.
    pub next: u64,
    /// Whether the returned log lines start with the oldest line still in the buffer.
    pub from_first: bool,
}

impl Journal {
    /// Returns at most the last `max` lines that have a number of at least `from` and were written
    /// at or after `since_ms`.
    pub fn read(&self, from: u64, since_ms: u64, max: usize) -> LogPage {
        let buffer = self.0.lock_unpoisoned();
        let first = buffer.count - buffer.lines.len() as u64;
        let old = usize::try_from(from.saturating_sub(first)).unwrap_or(usize::MAX);
        let wanted = |line: &&LogLine| line.at_ms >= since_ms;
        let unread = buffer.lines.len().saturating_sub(old);
        let mut lines: Vec<LogLine> =
            buffer.lines.iter().rev().take(unread.min(max)).take_while(wanted).cloned().collect();
        lines.reverse();
        let from_first = from <= first && lines.len() == buffer.lines.len();
        LogPage { lines, next: buffer.count, from_first }
    }

    /// Inserts the log lines of an earlier daemon run before those of the current run, and
    /// renumbers all lines.
    pub(super) fn prepend(&self, earlier: Vec<LogLine>) {
        let mut buffer = self.0.lock_unpoisoned();
        for line in earlier.into_iter().rev() {
            let bytes = buffer.bytes + line.text.len() + LINE_OVERHEAD_BYTES;
            if bytes > BYTES_MAX {
                break;
            }
            buffer.bytes = bytes;
            buffer.count += 1;
            buffer.lines.push_front(line);
        }
    }

    /// Registers the thread `writer` to be woken whenever a log line is added.
    pub(super) fn notify(&self, writer: std::thread::Thread) {
        self.0.lock_unpoisoned().writer = Some(writer);
    }

    pub(super) fn append(&self, text: &str, at_ms: u64) {
        let mut buffer = self.0.lock_unpoisoned();
        for line in text.lines() {
            buffer.bytes += line.len() + LINE_OVERHEAD_BYTES;
            buffer.count += 1;
            buffer.lines.push_back(LogLine { at_ms, text: line.into() });
        }
        while buffer.bytes > BYTES_MAX
            && let Some(oldest) = buffer.lines.pop_front()
        {
            buffer.bytes -= oldest.text.len() + LINE_OVERHEAD_BYTES;
        }
        if let Some(writer) = &buffer.writer {
            writer.unpark();
        }
    }
}

/// Writes log output to both standard error and the in-memory buffer of recent log lines.
impl Write for Journal {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        let now = SystemTime::now().duration_since(SystemTime::UNIX_EPOCH).unwrap_or_default();
        self.append(&String::from_utf8_lossy(bytes), u64::try_from(now.as_millis()).unwrap_or(0));
        // Write everything at once: a retry after a partial write would be journaled twice.
        io::stderr().write_all(bytes)?;
        Ok(bytes.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        io::stderr().flush()
    }
}

impl<'a> MakeWriter<'a> for Journal {
    type Writer = Self;

    fn make_writer(&'a self) -> Self {
        self.clone()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn texts(page: &LogPage) -> Vec<&str> {
        page.lines.iter().map(|line| &*line.text).collect()
    }

    #[test]
    fn reads_the_tail_and_then_new_lines() {
        let journal = Journal::default();
        assert!(journal.read(0, 0, 9).lines.is_empty());
        journal.append("one\n", 1);
        journal.append("two\nthree\n", 2);
        let all = journal.read(0, 0, 9);
        assert_eq!((texts(&all), all.next, all.from_first), (vec!["one", "two", "three"], 3, true));
        assert_eq!(texts(&journal.read(0, 0, 1)), ["three"]);
        assert_eq!(texts(&journal.read(0, 2, 9)), ["two", "three"]);
        assert!(!journal.read(0, 2, 9).from_first);
        assert!(texts(&journal.read(all.next, 0, 9)).is_empty());
        journal.append("four\n", 3);
        let unread = journal.read(all.next, 0, 9);
        assert_eq!((texts(&unread), unread.from_first), (vec!["four"], false));
    }

    #[test]
    fn evicts_oldest_lines_first() {
        let journal = Journal::default();
        let long = "x".repeat(BYTES_MAX / 4);
        for at in 0..10 {
            journal.append(&long, at);
        }
        let buffer = journal.read(0, 0, 99);
        assert_eq!(buffer.lines.iter().map(|line| line.at_ms).collect::<Vec<_>>(), [7, 8, 9]);
        assert!(buffer.from_first && buffer.next == 10);
        journal.append(&"x".repeat(2 * BYTES_MAX), 10);
        assert!(journal.read(0, 0, 99).lines.is_empty(), "an oversized line is dropped");
        assert_eq!(journal.0.lock_unpoisoned().bytes, 0);
    }
}
