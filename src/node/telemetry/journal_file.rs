//! Keeps the daemon's recent log lines across a restart or crash, for `hactl logs` and `hactl
//! report`.
//!
//! A thread of its own writes the file, so a blocked disk never delays the code that logs. Each
//! line is the time in milliseconds, a space and the text. The file is a convenience: standard
//! error has every line, so I/O errors are ignored.

use std::io::{self, Write as _};
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, mpsc};
use std::thread::{self, Thread};
use std::time::Duration;

use quorate_host::fs::{self, File};

use super::journal::{BYTES_MAX, Journal, LogLine};

/// The daemon's saved log file is rewritten from the in-memory buffer when it has grown beyond this
/// many bytes.
const FILE_BYTES_MAX: u64 = 2 * BYTES_MAX as u64;
const FLUSH_TIMEOUT: Duration = Duration::from_millis(500);

/// Writes a [`Journal`] to a file until it is dropped.
#[derive(Debug)]
pub struct JournalFile {
    writer: Thread,
    stop: Arc<AtomicBool>,
    stopped: mpsc::Receiver<()>,
}

impl JournalFile {
    /// Loads the lines of earlier runs into `journal`, and starts to write. Call it before the
    /// journal has readers.
    ///
    /// # Errors
    /// The thread cannot be started.
    pub fn open(path: PathBuf, journal: &Journal) -> io::Result<Self> {
        journal.prepend(load(&path));
        let (stop, (done, stopped)) = (Arc::<AtomicBool>::default(), mpsc::channel());
        let (source, stopping) = (journal.clone(), stop.clone());
        let writer = thread::Builder::new().name("journal".to_owned()).spawn(move || {
            let mut open = None;
            loop {
                let is_last = stopping.load(Ordering::Acquire);
                open = save(&path, &source, open).ok();
                if is_last {
                    break;
                }
                thread::park();
            }
            let _ = done.send(());
        })?;
        let writer = writer.thread().clone();
        journal.notify(writer.clone());
        writer.unpark();
        Ok(Self { writer, stop, stopped })
    }
}

impl Drop for JournalFile {
    fn drop(&mut self) {
        self.stop.store(true, Ordering::Release);
        self.writer.unpark();
        let _ = self.stopped.recv_timeout(FLUSH_TIMEOUT);
    }
}

fn load(path: &Path) -> Vec<LogLine> {
    let bytes = fs::read_own(path).unwrap_or_default();
    let parse = |line: &str| {
        // A crash can leave the last line incomplete.
        let (at_ms, text) = line.strip_suffix('\n')?.split_once(' ')?;
        Some(LogLine { at_ms: at_ms.parse().ok()?, text: text.into() })
    };
    String::from_utf8_lossy(&bytes).split_inclusive('\n').filter_map(parse).collect()
}

/// Saves the in-memory log to `path`, by appending new lines or replacing the file. Takes and
/// returns the open file with the sequence number of the next line to write.
fn save(path: &Path, journal: &Journal, open: Option<(File, u64)>) -> io::Result<(File, u64)> {
    let append = |mut file: File, from: u64| -> io::Result<(File, u64)> {
        let page = journal.read(from, 0, usize::MAX);
        let lines: Vec<_> =
            page.lines.iter().map(|l| format!("{} {}\n", l.at_ms, l.text)).collect();
        file.write_all(lines.concat().as_bytes())?;
        Ok((file, page.next))
    };
    if let Some((file, next)) = open
        && file.metadata()?.len() <= FILE_BYTES_MAX
    {
        return append(file, next);
    }
    let temporary = path.with_extension("new");
    let _ = fs::remove_file(&temporary);
    let open = append(
        fs::OpenOptions::new().write(true).create_new(true).mode(0o600).open(&temporary)?,
        0,
    )?;
    fs::rename(&temporary, path)?;
    Ok(open)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn texts(journal: &Journal) -> Vec<(u64, String)> {
        journal.read(0, 0, 99).lines.iter().map(|l| (l.at_ms, l.text.to_string())).collect()
    }

    #[test]
    fn lines_of_an_earlier_run_come_first() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("hanode.log");
        let first = Journal::default();
        first.append("one 1\n", 1);
        let open = save(&path, &first, None).unwrap();
        first.append("two\n", 2);
        let (mut file, _) = save(&path, &first, Some(open)).unwrap();
        file.write_all(b"3 incomplet").unwrap();

        let second = Journal::default();
        second.append("three\n", 4);
        second.prepend(load(&path));
        let expected = [(1, "one 1"), (2, "two"), (4, "three")].map(|(at, t)| (at, t.to_owned()));
        assert_eq!(texts(&second), expected);
    }

    #[test]
    fn the_file_stays_bounded() {
        let dir = tempfile::tempdir().unwrap();
        let (path, journal) = (dir.path().join("hanode.log"), Journal::default());
        let (line, mut open) = ("x".repeat(BYTES_MAX / 4), None);
        for at in 0..20 {
            journal.append(&line, at);
            open = Some(save(&path, &journal, open).unwrap());
            assert!(fs::metadata(&path).unwrap().len() < FILE_BYTES_MAX + BYTES_MAX as u64);
        }
        assert_eq!(load(&path).last().unwrap().at_ms, 19);
    }
}
