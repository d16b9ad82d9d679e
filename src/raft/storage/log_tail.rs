//! In-memory state of the log store: log bounds, vote, and a cache of the newest entries.
//!
//! Entries with an incomplete write are always cached, because the database cannot return them yet.
//! A bounded number of written entries is cached too, so that replication and apply rarely read the
//! disk. This module does no I/O.

use std::collections::BTreeMap;
use std::ops::Range;

use crate::types::{Entry, LogId, Vote};

/// Maximum number of Raft log entries that stay cached in memory after they were written to disk.
const CACHE_ENTRIES_MAX: usize = 1024;
const CACHE_BYTES_MAX: usize = 1 << 20;

struct CachedEntry {
    entry: Entry,
    bytes: usize,
    write: u64,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[error("gap in the Raft log: expected index {expected}, got {got}")]
pub struct LogGap {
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
    any_first_index: bool,
    cache: BTreeMap<u64, CachedEntry>,
    cache_bytes: usize,
    written: u64,
}

impl LogTail {
    /// Creates the in-memory state of the Raft log from the bounds found on disk. `held` is the
    /// first and last entry of a non-empty log.
    pub fn new(purged: Option<LogId>, held: Option<(LogId, LogId)>) -> Self {
        let first = held.map_or(next_index(purged), |(first, _)| first.index);
        Self { purged, last: held.map(|(_, last)| last).or(purged), first, ..Self::default() }
    }

    /// Allows a log that has always been empty to start at any index instead of 0.
    pub fn allow_any_first_index(mut self) -> Self {
        self.any_first_index = true;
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
    pub fn index_range(&self) -> Range<u64> {
        self.first..next_index(self.last).max(self.first)
    }

    /// Appends `entry`, whose serialized size is `bytes`, as part of write number `write`.
    pub fn append(&mut self, entry: Entry, bytes: usize, write: u64) -> Result<(), LogGap> {
        let expected = next_index(self.last);
        let got = entry.log_id.index;
        let begins = self.last.is_none() && self.any_first_index;
        if got != expected && !begins {
            return Err(LogGap { got, expected });
        }
        if self.index_range().is_empty() {
            self.first = got;
        }
        self.last = Some(entry.log_id);
        self.cache_bytes += bytes;
        self.cache.insert(got, CachedEntry { entry, bytes, write });
        Ok(())
    }

    /// Removes all entries after `keep` and returns their indexes.
    pub fn truncate_after(&mut self, keep: Option<LogId>) -> Range<u64> {
        let end = self.index_range().end;
        let from = next_index(keep).clamp(self.index_range().start, end);
        if from < end {
            self.last = keep.max(self.purged);
            self.evict(from..end);
        }
        from..end
    }

    /// Removes all entries up to and including `upto` and returns their indexes.
    pub fn purge(&mut self, upto: LogId) -> Range<u64> {
        let held = self.index_range();
        if self.purged.is_some_and(|purged| purged.index >= upto.index) {
            return held.start..held.start;
        }
        let removed = held.start..held.end.min(upto.index + 1).max(held.start);
        self.evict(removed.clone());
        self.purged = Some(upto);
        self.first = self.first.max(upto.index + 1);
        if self.last.is_none_or(|last| last.index <= upto.index) {
            self.last = Some(upto);
        }
        removed
    }

    /// Records that write number `write` and all earlier writes are readable from the database.
    pub fn mark_written(&mut self, write: u64) {
        self.written = self.written.max(write);
        while (self.cache.len() > CACHE_ENTRIES_MAX || self.cache_bytes > CACHE_BYTES_MAX)
            && let Some(first) = self.cache.first_entry()
            && first.get().write <= self.written
        {
            self.cache_bytes -= first.remove().bytes;
        }
    }

    /// Splits `range` into the prefix that must be read from the database and the cached entries,
    /// with their sizes in bytes.
    pub fn read(&self, range: Range<u64>) -> (Range<u64>, Vec<(Entry, usize)>) {
        let first_cached = self.cache.first_key_value().map_or(range.end, |(index, _)| *index);
        let split = first_cached.clamp(range.start, range.end.max(range.start));
        let entries =
            self.cache.range(split..range.end.max(split)).map(|(_, k)| (k.entry.clone(), k.bytes));
        (range.start..split, entries.collect())
    }

    fn evict(&mut self, removed: Range<u64>) {
        let mut tail = self.cache.split_off(&removed.start);
        let mut rest = tail.split_off(&removed.end);
        self.cache_bytes -= tail.values().map(|k| k.bytes).sum::<usize>();
        self.cache.append(&mut rest);
    }
}

/// Returns the index after `log_id`, or 0 for `None`.
pub fn next_index(log_id: Option<LogId>) -> u64 {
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
    fn append_rejects_a_gap() {
        let mut tail = tail(3);
        for index in [0, 2, 4] {
            let entry = Entry { log_id: id(index), payload: EntryPayload::Blank };
            assert_eq!(tail.append(entry, 1, 9), Err(LogGap { got: index, expected: 3 }));
        }
    }

    #[test]
    fn unwritten_entries_are_never_dropped() {
        let mut tail = tail(3000);
        assert_eq!(tail.read(0..3000), (0..0, tail.read(0..3000).1));
        tail.mark_written(10);
        assert_eq!(tail.read(0..3000).0, 0..10);
        tail.mark_written(3000);
        let (from_disk, entries) = tail.read(5..2999);
        assert_eq!(from_disk, 5..1976);
        assert_eq!(entries.len(), 2999 - 1976);
    }

    #[test]
    fn bounds_follow_truncate_and_purge() {
        let mut tail = tail(10);
        assert_eq!(tail.truncate_after(Some(id(6))), 7..10);
        assert_eq!((tail.index_range(), tail.last()), (0..7, Some(id(6))));
        assert_eq!(tail.purge(id(3)), 0..4);
        assert_eq!(tail.purge(id(2)), 4..4);
        assert_eq!(tail.index_range(), 4..7);
        assert_eq!(tail.truncate_after(Some(id(1))), 4..7);
        assert_eq!((tail.index_range(), tail.last()), (4..4, Some(id(3))));
        assert_eq!(tail.purge(id(20)), 4..4);
        assert_eq!((tail.index_range(), tail.last()), (21..21, Some(id(20))));
    }
}
