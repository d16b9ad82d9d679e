//! In-memory state of the log store: log bounds, vote, and a cache of the newest entries.
//!
//! Entries with an incomplete write are always cached, because the database cannot return them yet.
//! A bounded number of written entries is cached too, so that replication and apply rarely read the
//! disk. This module does no I/O.

use std::collections::BTreeMap;
use std::ops::Range;

use crate::types::{Entry, LogId, Vote};

/// Cache limits for entries that are already on disk.
const KEEP_ENTRIES_MAX: usize = 1024;
const KEEP_BYTES_MAX: usize = 1 << 20;

struct Kept {
    entry: Entry,
    bytes: usize,
    write: u64,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[error("the entry with index {got} does not continue the log: {expected} is next")]
pub struct Hole {
    got: u64,
    expected: u64,
}

/// The bounds and the newest entries of the Raft log.
#[derive(Default)]
pub struct LogTail {
    /// The last durable vote.
    pub vote: Option<Vote>,
    /// The last entry known to be committed.
    pub committed: Option<LogId>,
    purged: Option<LogId>,
    last: Option<LogId>,
    /// Index of the first entry, or of the next entry if the log is empty.
    first: u64,
    anywhere: bool,
    kept: BTreeMap<u64, Kept>,
    kept_bytes: usize,
    written: u64,
}

impl LogTail {
    /// Creates the tail from the bounds found on disk. `held` is the first and last entry of a
    /// non-empty log.
    pub fn new(purged: Option<LogId>, held: Option<(LogId, LogId)>) -> Self {
        let first = held.map_or(next(purged), |(first, _)| first.index);
        Self { purged, last: held.map(|(_, last)| last).or(purged), first, ..Self::default() }
    }

    /// Allows a log that has always been empty to start at any index instead of 0.
    pub fn begin_anywhere(mut self) -> Self {
        self.anywhere = true;
        self
    }

    /// Returns the last purged entry.
    pub fn purged(&self) -> Option<LogId> {
        self.purged
    }

    /// Returns the last entry, or the last purged entry if the log is empty.
    pub fn last(&self) -> Option<LogId> {
        self.last
    }

    /// Returns the range of indexes in the log.
    pub fn held(&self) -> Range<u64> {
        self.first..next(self.last).max(self.first)
    }

    /// Appends `entry`, whose serialized size is `bytes`, as part of write number `write`.
    pub fn append(&mut self, entry: Entry, bytes: usize, write: u64) -> Result<(), Hole> {
        let expected = next(self.last);
        let got = entry.log_id.index;
        let begins = self.last.is_none() && self.anywhere;
        if got != expected && !begins {
            return Err(Hole { got, expected });
        }
        if self.held().is_empty() {
            self.first = got;
        }
        self.last = Some(entry.log_id);
        self.kept_bytes += bytes;
        self.kept.insert(got, Kept { entry, bytes, write });
        Ok(())
    }

    /// Removes all entries after `keep` and returns their indexes.
    pub fn truncate_after(&mut self, keep: Option<LogId>) -> Range<u64> {
        let end = self.held().end;
        let from = next(keep).clamp(self.held().start, end);
        if from < end {
            self.last = keep.max(self.purged);
            self.forget(from..end);
        }
        from..end
    }

    /// Removes all entries up to and including `upto` and returns their indexes.
    pub fn purge(&mut self, upto: LogId) -> Range<u64> {
        let held = self.held();
        if self.purged.is_some_and(|purged| purged.index >= upto.index) {
            return held.start..held.start;
        }
        let gone = held.start..held.end.min(upto.index + 1).max(held.start);
        self.forget(gone.clone());
        self.purged = Some(upto);
        self.first = self.first.max(upto.index + 1);
        if self.last.is_none_or(|last| last.index <= upto.index) {
            self.last = Some(upto);
        }
        gone
    }

    /// Records that write number `write` and all earlier writes are readable from the database.
    pub fn done(&mut self, write: u64) {
        self.written = self.written.max(write);
        while (self.kept.len() > KEEP_ENTRIES_MAX || self.kept_bytes > KEEP_BYTES_MAX)
            && let Some(first) = self.kept.first_entry()
            && first.get().write <= self.written
        {
            self.kept_bytes -= first.remove().bytes;
        }
    }

    /// Splits `range` into the prefix that must be read from the database and the cached entries,
    /// with their sizes in bytes.
    pub fn read(&self, range: Range<u64>) -> (Range<u64>, Vec<(Entry, usize)>) {
        let first_kept = self.kept.first_key_value().map_or(range.end, |(index, _)| *index);
        let split = first_kept.clamp(range.start, range.end.max(range.start));
        let entries =
            self.kept.range(split..range.end.max(split)).map(|(_, k)| (k.entry.clone(), k.bytes));
        (range.start..split, entries.collect())
    }

    fn forget(&mut self, gone: Range<u64>) {
        let mut tail = self.kept.split_off(&gone.start);
        let mut rest = tail.split_off(&gone.end);
        self.kept_bytes -= tail.values().map(|k| k.bytes).sum::<usize>();
        self.kept.append(&mut rest);
    }
}

/// Returns the index after `log_id`, or 0 for `None`.
pub fn next(log_id: Option<LogId>) -> u64 {
    log_id.map_or(0, |id| id.index + 1)
}

#[cfg(test)]
mod tests {
    use openraft::EntryPayload;

    use super::*;
    use crate::types::log_id;

    fn id(index: u64) -> LogId {
        log_id(1, index)
    }

    fn tail(upto: u64) -> LogTail {
        let mut tail = LogTail::new(None, None);
        for index in 0..upto {
            let entry = Entry { log_id: id(index), payload: EntryPayload::Blank };
            tail.append(entry, 100, index + 1).unwrap();
        }
        tail
    }

    #[test]
    fn a_hole_is_refused() {
        let mut tail = tail(3);
        for index in [0, 2, 4] {
            let entry = Entry { log_id: id(index), payload: EntryPayload::Blank };
            assert_eq!(tail.append(entry, 1, 9), Err(Hole { got: index, expected: 3 }));
        }
    }

    #[test]
    fn unwritten_entries_are_never_dropped() {
        let mut tail = tail(3000);
        assert_eq!(tail.read(0..3000), (0..0, tail.read(0..3000).1));
        tail.done(10);
        assert_eq!(tail.read(0..3000).0, 0..10);
        tail.done(3000);
        let (from_disk, entries) = tail.read(5..2999);
        assert_eq!(from_disk, 5..1976);
        assert_eq!(entries.len(), 2999 - 1976);
    }

    #[test]
    fn bounds_follow_truncate_and_purge() {
        let mut tail = tail(10);
        assert_eq!(tail.truncate_after(Some(id(6))), 7..10);
        assert_eq!((tail.held(), tail.last()), (0..7, Some(id(6))));
        assert_eq!(tail.purge(id(3)), 0..4);
        assert_eq!(tail.purge(id(2)), 4..4);
        assert_eq!(tail.held(), 4..7);
        assert_eq!(tail.truncate_after(Some(id(1))), 4..7);
        assert_eq!((tail.held(), tail.last()), (4..4, Some(id(3))));
        assert_eq!(tail.purge(id(20)), 4..4);
        assert_eq!((tail.held(), tail.last()), (21..21, Some(id(20))));
    }
}
