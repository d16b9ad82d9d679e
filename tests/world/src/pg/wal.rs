//! Simulated WAL of a data directory: records, grouped by the timeline that they were written on.
//!
//! A record stands for its bytes: wherever a real server would find no valid record, the model
//! finds none. Segments matter only where PostgreSQL itself works in segments: a standby requests
//! WAL from a segment start, and WAL is removed in whole segments.

use std::collections::BTreeMap;

use quorate_types::{Lsn, Timeline};

use super::timeline_history::TimelineHistory;

/// Default WAL segment size of `initdb`, in bytes.
pub const SEGMENT_SIZE: u64 = 16 << 20;

/// Transaction ID.
pub type Xid = u64;

/// Type and payload of a WAL record.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum RecordKind {
    /// A row insert by a transaction that has not committed yet.
    Insert {
        xid: Xid,
        value: u64,
    },
    Commit {
        xid: Xid,
    },
    Abort {
        xid: Xid,
    },
    /// A completed checkpoint.
    Checkpoint {
        /// LSN at which recovery from this checkpoint starts.
        redo: Lsn,
        /// Whether this is a shutdown checkpoint.
        shutdown: bool,
        next_xid: Xid,
    },
    /// First record of a new timeline after a promotion.
    EndOfRecovery {
        previous: Timeline,
    },
    /// End of the base backup that started at `start`.
    BackupEnd {
        start: Lsn,
    },
    /// `pg_logical_emit_message`, or the list of running transactions. Changes no rows.
    Message,
    /// An `ACCESS EXCLUSIVE` lock on the table, which replay must take too.
    ExclusiveLock,
    /// An `ACCESS EXCLUSIVE` lock on `pg_authid`. Every checkpoint logs it again while it is held.
    CatalogLock,
    /// The end of the transaction that has locked the catalog.
    CatalogUnlock,
    /// Filler WAL of the given size.
    Bulk {
        bytes: u64,
    },
}

impl RecordKind {
    /// Returns the record's size in bytes: roughly as in PostgreSQL, without page headers.
    fn bytes(self) -> u64 {
        match self {
            RecordKind::Insert { .. } => 64,
            RecordKind::Commit { .. } | RecordKind::Abort { .. } | RecordKind::BackupEnd { .. } => {
                40
            }
            RecordKind::Checkpoint { .. } => 120,
            RecordKind::EndOfRecovery { .. } | RecordKind::ExclusiveLock => 48,
            RecordKind::CatalogLock | RecordKind::CatalogUnlock => 48,
            RecordKind::Message => 56,
            RecordKind::Bulk { bytes } => bytes.max(32).next_multiple_of(8),
        }
    }

    fn digest_input(self) -> [u64; 3] {
        match self {
            RecordKind::Insert { xid, value } => [1, xid, value],
            RecordKind::Commit { xid } => [2, xid, 0],
            RecordKind::Abort { xid } => [3, xid, 0],
            RecordKind::Checkpoint { redo, shutdown, next_xid } => {
                [4 + u64::from(shutdown), redo.0, next_xid]
            }
            RecordKind::EndOfRecovery { previous } => [6, u64::from(previous.0), 0],
            RecordKind::BackupEnd { start } => [7, start.0, 0],
            RecordKind::Message => [8, 0, 0],
            RecordKind::Bulk { bytes } => [9, bytes, 0],
            RecordKind::ExclusiveLock => [10, 0, 0],
            RecordKind::CatalogLock => [11, 0, 0],
            RecordKind::CatalogUnlock => [12, 0, 0],
        }
    }
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct WalRecord {
    /// LSN of the first byte.
    pub start: Lsn,
    /// LSN just past the last byte.
    pub end: Lsn,
    /// Start LSN of the previous record (`xl_prev`).
    pub prev: Lsn,
    /// The timeline that it was written on.
    pub timeline: Timeline,
    pub kind: RecordKind,
    /// Digest of this record and all earlier ones. It is equal where two WAL histories are equal up
    /// to here.
    pub chain: u64,
}

fn mix(chain: u64, part: u64) -> u64 {
    let mut z = (chain ^ part).wrapping_add(0x9e37_79b9_7f4a_7c15);
    z = (z ^ (z >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
    z = (z ^ (z >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
    z ^ (z >> 31)
}

impl WalRecord {
    /// Creates the record that follows `last` on `timeline`, or that starts at `at` if there is no
    /// previous record.
    pub fn after(
        last: Option<&WalRecord>,
        at: Lsn,
        timeline: Timeline,
        kind: RecordKind,
    ) -> WalRecord {
        let (start, prev, chain) = match last {
            Some(last) => (last.end, last.start, last.chain),
            None => (at, Lsn(0), 0),
        };
        let parts = kind.digest_input().into_iter().chain([start.0, u64::from(timeline.0)]);
        let chain = parts.fold(chain, mix);
        WalRecord { start, end: Lsn(start.0 + kind.bytes()), prev, timeline, kind, chain }
    }
}

/// Returns the number of the segment that contains `lsn`.
pub fn segment(lsn: Lsn) -> u64 {
    lsn.0 / SEGMENT_SIZE
}

/// Returns the start LSN of the segment that contains `lsn`.
pub fn segment_start(lsn: Lsn) -> Lsn {
    Lsn(lsn.0 - lsn.0 % SEGMENT_SIZE)
}

/// The records of one timeline in LSN order. There may be garbage between two records.
#[derive(Debug, Clone, Default)]
pub struct TimelineWal {
    records: Vec<WalRecord>,
}

impl TimelineWal {
    pub fn records(&self) -> &[WalRecord] {
        &self.records
    }

    /// Returns the record that starts at `lsn`.
    pub fn at(&self, lsn: Lsn) -> Option<&WalRecord> {
        let i = self.records.partition_point(|r| r.start < lsn);
        self.records.get(i).filter(|r| r.start == lsn)
    }

    /// Returns the record that ends at `lsn`.
    pub fn ending_at(&self, lsn: Lsn) -> Option<&WalRecord> {
        let i = self.records.partition_point(|r| r.end < lsn);
        self.records.get(i).filter(|r| r.end == lsn)
    }

    /// Returns the records that end after `lsn`.
    pub fn ending_after(&self, lsn: Lsn) -> &[WalRecord] {
        let i = self.records.partition_point(|r| r.end <= lsn);
        self.records.get(i..).unwrap_or_default()
    }

    /// Returns the end LSN of the last record.
    pub fn end(&self) -> Option<Lsn> {
        self.records.last().map(|r| r.end)
    }

    /// Checks whether any part of a segment was written.
    fn has_segment(&self, number: u64) -> bool {
        self.ending_after(Lsn(number * SEGMENT_SIZE))
            .first()
            .is_some_and(|r| segment(r.start) <= number)
    }

    /// Checks whether this timeline contains the byte before `lsn`.
    fn has_byte_before(&self, lsn: Lsn) -> bool {
        let i = self.records.partition_point(|r| r.end < lsn);
        self.records.get(i).is_some_and(|r| r.start < lsn)
    }

    /// Writes a record at its LSN, replacing any overlapping records.
    fn put(&mut self, record: WalRecord) {
        if self.end().is_none_or(|end| end <= record.start) {
            self.records.push(record);
            return;
        }
        let from = self.records.partition_point(|r| r.end <= record.start);
        let to = self.records.partition_point(|r| r.start < record.end);
        if self.records.get(from) != Some(&record) {
            self.records.splice(from..to, [record]);
        }
    }

    /// Removes the records that end after `end`.
    fn truncate(&mut self, end: Lsn) {
        let keep = self.records.partition_point(|r| r.end <= end);
        self.records.truncate(keep);
    }
}

/// All WAL of a data directory (`pg_wal`).
#[derive(Debug, Clone, Default)]
pub struct Wal {
    timelines: BTreeMap<Timeline, TimelineWal>,
    /// WAL before this LSN was removed.
    oldest: Lsn,
    /// Timeline and start LSN of the record that fails its checksum, if any.
    damaged: Option<(Timeline, Lsn)>,
}

impl Wal {
    pub fn on_timeline(&self, timeline: Timeline) -> Option<&TimelineWal> {
        self.timelines.get(&timeline)
    }

    pub fn timelines(&self) -> impl Iterator<Item = (Timeline, &TimelineWal)> {
        self.timelines.iter().map(|(timeline, timeline_wal)| (*timeline, timeline_wal))
    }

    /// Returns the LSN before which WAL was removed.
    pub fn oldest(&self) -> Lsn {
        self.oldest
    }

    /// Writes a record, replacing any overlapping records.
    pub fn put(&mut self, record: WalRecord) {
        self.damaged
            .take_if(|(timeline, start)| *timeline <= record.timeline && *start == record.start);
        self.timelines.entry(record.timeline).or_default().put(record);
    }

    /// Appends a record to `timeline` after `last`, and returns it.
    pub fn append(
        &mut self,
        last: Option<&WalRecord>,
        at: Lsn,
        timeline: Timeline,
        kind: RecordKind,
    ) -> WalRecord {
        let record = WalRecord::after(last, at, timeline, kind);
        self.put(record);
        record
    }

    /// Removes the records of one timeline that end after `end`, because they were never written or
    /// were lost.
    pub fn truncate(&mut self, timeline: Timeline, end: Lsn) {
        if let Some(timeline_wal) = self.timelines.get_mut(&timeline) {
            timeline_wal.truncate(end);
        }
        self.timelines.retain(|_, timeline_wal| !timeline_wal.records.is_empty());
    }

    /// Zeroes a range of a timeline, to simulate a torn write or a hole.
    pub fn tear(&mut self, timeline: Timeline, from: Lsn, to: Lsn) {
        if let Some(timeline_wal) = self.timelines.get_mut(&timeline) {
            timeline_wal.records.retain(|r| r.end <= from || r.start >= to);
        }
        self.timelines.retain(|_, timeline_wal| !timeline_wal.records.is_empty());
    }

    /// Corrupts one of the last `records` records of the newest timeline: the oldest that starts
    /// after `after`.
    pub fn damage(&mut self, after: Lsn, records: usize) {
        let Some(timeline_wal) = self.timelines.values().next_back() else { return };
        let last = timeline_wal.records.iter().rev().take(records);
        let record = last.take_while(|record| record.start > after).last().copied();
        if let Some(record) = record.filter(|_| self.damaged.is_none()) {
            self.tear(record.timeline, record.start, record.end);
            self.damaged = Some((record.timeline, record.start));
        }
    }

    /// Checks whether a complete record with a bad checksum starts at `start`.
    pub fn is_damaged_at(&self, start: Lsn) -> bool {
        self.damaged.is_some_and(|(_, at)| at == start)
    }

    /// Removes the records that end after `end` on all other timelines, as a promotion does
    /// (`RemoveNonParentXlogFiles`; the last segment becomes `.partial`).
    pub fn truncate_other_timelines(&mut self, new_timeline: Timeline, end: Lsn) {
        for (timeline, timeline_wal) in &mut self.timelines {
            if *timeline != new_timeline {
                timeline_wal.truncate(end);
            }
        }
        self.timelines.retain(|_, timeline_wal| !timeline_wal.records.is_empty());
    }

    /// Removes the timelines for which `keep` returns false.
    pub fn retain(&mut self, mut keep: impl FnMut(Timeline) -> bool) {
        self.timelines.retain(|timeline, _| keep(*timeline));
    }

    /// Removes the segments before the one that contains `lsn`.
    pub fn remove_before(&mut self, lsn: Lsn) {
        let from = segment_start(lsn);
        if from <= self.oldest {
            return;
        }
        self.oldest = from;
        for timeline_wal in self.timelines.values_mut() {
            let gone = timeline_wal.records.partition_point(|r| r.end <= from);
            timeline_wal.records.drain(..gone);
        }
        self.timelines.retain(|_, timeline_wal| !timeline_wal.records.is_empty());
    }

    /// Checks whether any timeline has the segment that contains `lsn`.
    pub fn has_segment(&self, lsn: Lsn) -> bool {
        self.timelines.values().any(|timeline_wal| timeline_wal.has_segment(segment(lsn)))
    }

    /// Returns the record that recovery along `expected` reads at `lsn`. For each segment it uses
    /// the newest timeline that has it, but none older than the one it read last
    /// (`XLogFileReadAnyTLI` in PostgreSQL's xlogrecovery.c).
    pub fn read(
        &self,
        expected: &TimelineHistory,
        oldest: Timeline,
        lsn: Lsn,
    ) -> Option<&WalRecord> {
        for (timeline, begin) in expected.newest_first() {
            if timeline < oldest {
                return None;
            }
            let number = segment(lsn);
            let Some(timeline_wal) = self
                .timelines
                .get(&timeline)
                .filter(|timeline_wal| timeline_wal.has_segment(number))
            else {
                continue;
            };
            if lsn >= begin {
                return timeline_wal.at(lsn);
            }
            if segment(begin) == number {
                // The first segment of a timeline starts as a copy of its parent's.
                return self.timelines.get(&expected.timeline_of(lsn))?.at(lsn);
            }
        }
        None
    }

    /// Returns the timeline that wrote the last byte before `lsn`, determined as Quorate does it:
    /// the highest timeline that has that byte.
    pub fn newest_timeline_at(&self, lsn: Lsn) -> Option<Timeline> {
        let found =
            self.timelines.iter().rev().find(|(_, timeline_wal)| timeline_wal.has_byte_before(lsn));
        found.map(|(timeline, _)| *timeline)
    }

    /// Returns the records along `history` that end after `from` and at or before `upto`, in order,
    /// stopping at the first gap.
    pub fn records_along(&self, history: &TimelineHistory, from: Lsn, upto: Lsn) -> Vec<WalRecord> {
        let mut found: Vec<WalRecord> = Vec::new();
        for (timeline, begin, end) in history.oldest_first() {
            let Some(timeline_wal) = self.timelines.get(&timeline) else { continue };
            if end <= from || begin >= upto {
                continue;
            }
            for record in timeline_wal.ending_after(from.max(begin)) {
                if record.end > upto || record.end > end {
                    break;
                }
                if found.last().is_some_and(|last| last.end != record.start) {
                    return found;
                }
                found.push(*record);
            }
        }
        found
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn records(from: Option<WalRecord>, timeline: u32, values: &[u64]) -> Vec<WalRecord> {
        let mut last = from;
        let mut all = Vec::new();
        for value in values {
            let kind = RecordKind::Insert { xid: 3, value: *value };
            let record = WalRecord::after(last.as_ref(), Lsn(8), Timeline(timeline), kind);
            all.push(record);
            last = Some(record);
        }
        all
    }

    #[test]
    fn put_replaces_overlapping_record() {
        let mut wal = Wal::default();
        let old = records(None, 1, &[1, 2, 3, 4]);
        old.iter().for_each(|r| wal.put(*r));
        let new = records(Some(old[0]), 1, &[9]);
        wal.put(new[0]);
        let values: Vec<_> =
            wal.on_timeline(Timeline(1)).unwrap().records().iter().map(|r| r.kind).collect();
        assert_eq!(values.len(), 4);
        assert_eq!(values[1], RecordKind::Insert { xid: 3, value: 9 });
        assert_ne!(old[1].chain, new[0].chain);
        // The next record is still present, but does not follow the new one.
        assert_eq!(wal.on_timeline(Timeline(1)).unwrap().at(old[2].start), Some(&old[2]));
    }

    #[test]
    fn read_uses_newest_timeline_with_segment() {
        let mut wal = Wal::default();
        let one = records(None, 1, &[1, 2, 3]);
        one.iter().for_each(|r| wal.put(*r));
        let two = records(Some(one[1]), 2, &[8]);
        wal.put(two[0]);
        let root = TimelineHistory::root(Timeline(1));
        let child = root.child(Timeline(2), one[1].end);
        let value = |r: Option<&WalRecord>| match r.map(|r| r.kind) {
            Some(RecordKind::Insert { value, .. }) => value,
            _ => 0,
        };
        assert_eq!(value(wal.read(&root, Timeline(1), one[2].start)), 3);
        assert_eq!(value(wal.read(&child, Timeline(1), one[2].start)), 8);
        assert_eq!(value(wal.read(&child, Timeline(1), one[1].start)), 2);
        assert_eq!(wal.newest_timeline_at(two[0].end), Some(Timeline(2)));
        assert_eq!(wal.newest_timeline_at(one[1].end), Some(Timeline(1)));
        let along: Vec<_> =
            wal.records_along(&child, Lsn(0), Lsn(u64::MAX)).iter().map(|r| r.end).collect();
        assert_eq!(along, [one[0].end, one[1].end, two[0].end]);
    }
}
