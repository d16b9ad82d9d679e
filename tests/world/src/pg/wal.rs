//! Simulated WAL of a data directory: records, grouped by the timeline that they were written on.
//!
//! A record stands for its bytes: wherever a real server would find no valid record, the model
//! finds none. Segments matter only where PostgreSQL itself works in segments: a standby requests
//! WAL from a segment start, and WAL is removed in whole segments.

use std::collections::BTreeMap;

use quorate_types::{Lsn, Timeline};

use super::history::History;

/// Default WAL segment size of `initdb`, in bytes.
pub const SEGMENT: u64 = 16 << 20;

/// Transaction ID.
pub type Xid = u64;

/// Type and payload of a WAL record.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Kind {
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
    /// Filler WAL of the given size.
    Bulk {
        bytes: u64,
    },
}

impl Kind {
    /// Returns the record's size in bytes: roughly as in PostgreSQL, without page headers.
    fn bytes(self) -> u64 {
        match self {
            Kind::Insert { .. } => 64,
            Kind::Commit { .. } | Kind::Abort { .. } | Kind::BackupEnd { .. } => 40,
            Kind::Checkpoint { .. } => 120,
            Kind::EndOfRecovery { .. } => 48,
            Kind::Message => 56,
            Kind::Bulk { bytes } => bytes.max(32).next_multiple_of(8),
        }
    }

    fn parts(self) -> [u64; 3] {
        match self {
            Kind::Insert { xid, value } => [1, xid, value],
            Kind::Commit { xid } => [2, xid, 0],
            Kind::Abort { xid } => [3, xid, 0],
            Kind::Checkpoint { redo, shutdown, next_xid } => {
                [4 + u64::from(shutdown), redo.0, next_xid]
            }
            Kind::EndOfRecovery { previous } => [6, u64::from(previous.0), 0],
            Kind::BackupEnd { start } => [7, start.0, 0],
            Kind::Message => [8, 0, 0],
            Kind::Bulk { bytes } => [9, bytes, 0],
        }
    }
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Record {
    /// LSN of the first byte.
    pub start: Lsn,
    /// LSN just past the last byte.
    pub end: Lsn,
    /// Start LSN of the previous record (`xl_prev`).
    pub prev: Lsn,
    /// The timeline that it was written on.
    pub timeline: Timeline,
    pub kind: Kind,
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

impl Record {
    /// Creates the record that follows `last` on `timeline`, or that starts at `at` if there is no
    /// previous record.
    pub fn after(last: Option<&Record>, at: Lsn, timeline: Timeline, kind: Kind) -> Record {
        let (start, prev, chain) = match last {
            Some(last) => (last.end, last.start, last.chain),
            None => (at, Lsn(0), 0),
        };
        let parts = kind.parts().into_iter().chain([start.0, u64::from(timeline.0)]);
        let chain = parts.fold(chain, mix);
        Record { start, end: Lsn(start.0 + kind.bytes()), prev, timeline, kind, chain }
    }
}

/// Returns the number of the segment that contains `lsn`.
pub fn segment(lsn: Lsn) -> u64 {
    lsn.0 / SEGMENT
}

/// Returns the start LSN of the segment that contains `lsn`.
pub fn segment_start(lsn: Lsn) -> Lsn {
    Lsn(lsn.0 - lsn.0 % SEGMENT)
}

/// The records of one timeline in LSN order. There may be garbage between two records.
#[derive(Debug, Clone, Default)]
pub struct Log {
    records: Vec<Record>,
}

impl Log {
    pub fn records(&self) -> &[Record] {
        &self.records
    }

    /// Returns the record that starts at `lsn`.
    pub fn at(&self, lsn: Lsn) -> Option<&Record> {
        let i = self.records.partition_point(|r| r.start < lsn);
        self.records.get(i).filter(|r| r.start == lsn)
    }

    /// Returns the record that ends at `lsn`.
    pub fn ending_at(&self, lsn: Lsn) -> Option<&Record> {
        let i = self.records.partition_point(|r| r.end < lsn);
        self.records.get(i).filter(|r| r.end == lsn)
    }

    /// Returns the records that end after `lsn`.
    pub fn behind(&self, lsn: Lsn) -> &[Record] {
        let i = self.records.partition_point(|r| r.end <= lsn);
        self.records.get(i..).unwrap_or_default()
    }

    /// Returns the end LSN of the last record.
    pub fn end(&self) -> Option<Lsn> {
        self.records.last().map(|r| r.end)
    }

    /// Checks whether any part of a segment was written.
    fn has_segment(&self, number: u64) -> bool {
        self.behind(Lsn(number * SEGMENT)).first().is_some_and(|r| segment(r.start) <= number)
    }

    /// Checks whether this timeline contains the byte before `lsn`.
    fn has_byte_before(&self, lsn: Lsn) -> bool {
        let i = self.records.partition_point(|r| r.end < lsn);
        self.records.get(i).is_some_and(|r| r.start < lsn)
    }

    /// Writes a record at its LSN, replacing any overlapping records.
    fn put(&mut self, record: Record) {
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
    fn cut(&mut self, end: Lsn) {
        let keep = self.records.partition_point(|r| r.end <= end);
        self.records.truncate(keep);
    }
}

/// All WAL of a data directory (`pg_wal`).
#[derive(Debug, Clone, Default)]
pub struct Wal {
    logs: BTreeMap<Timeline, Log>,
    /// WAL before this LSN was removed.
    oldest: Lsn,
    /// Timeline and start LSN of the record that fails its checksum, if any.
    damaged: Option<(Timeline, Lsn)>,
}

impl Wal {
    pub fn log(&self, timeline: Timeline) -> Option<&Log> {
        self.logs.get(&timeline)
    }

    pub fn logs(&self) -> impl Iterator<Item = (Timeline, &Log)> {
        self.logs.iter().map(|(timeline, log)| (*timeline, log))
    }

    /// Returns the LSN before which WAL was removed.
    pub fn oldest(&self) -> Lsn {
        self.oldest
    }

    /// Writes a record, replacing any overlapping records.
    pub fn put(&mut self, record: Record) {
        self.damaged
            .take_if(|(timeline, start)| *timeline <= record.timeline && *start == record.start);
        self.logs.entry(record.timeline).or_default().put(record);
    }

    /// Appends a record to `timeline` after `last`, and returns it.
    pub fn append(
        &mut self,
        last: Option<&Record>,
        at: Lsn,
        timeline: Timeline,
        kind: Kind,
    ) -> Record {
        let record = Record::after(last, at, timeline, kind);
        self.put(record);
        record
    }

    /// Removes the records of one timeline that end after `end`, because they were never written or
    /// were lost.
    pub fn cut(&mut self, timeline: Timeline, end: Lsn) {
        if let Some(log) = self.logs.get_mut(&timeline) {
            log.cut(end);
        }
        self.logs.retain(|_, log| !log.records.is_empty());
    }

    /// Zeroes a range of a timeline, to simulate a torn write or a hole.
    pub fn tear(&mut self, timeline: Timeline, from: Lsn, to: Lsn) {
        if let Some(log) = self.logs.get_mut(&timeline) {
            log.records.retain(|r| r.end <= from || r.start >= to);
        }
        self.logs.retain(|_, log| !log.records.is_empty());
    }

    /// Corrupts one of the last `records` records of the newest timeline: the oldest that starts
    /// after `after`.
    pub fn damage(&mut self, after: Lsn, records: usize) {
        let Some(log) = self.logs.values().next_back() else { return };
        let last = log.records.iter().rev().take(records);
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
    pub fn cut_parents(&mut self, kept: Timeline, end: Lsn) {
        for (timeline, log) in &mut self.logs {
            if *timeline != kept {
                log.cut(end);
            }
        }
        self.logs.retain(|_, log| !log.records.is_empty());
    }

    /// Removes the timelines for which `keep` returns false.
    pub fn retain(&mut self, mut keep: impl FnMut(Timeline) -> bool) {
        self.logs.retain(|timeline, _| keep(*timeline));
    }

    /// Removes the segments before the one that contains `lsn`.
    pub fn remove_before(&mut self, lsn: Lsn) {
        let from = segment_start(lsn);
        if from <= self.oldest {
            return;
        }
        self.oldest = from;
        for log in self.logs.values_mut() {
            let gone = log.records.partition_point(|r| r.end <= from);
            log.records.drain(..gone);
        }
        self.logs.retain(|_, log| !log.records.is_empty());
    }

    /// Checks whether any timeline has the segment that contains `lsn`.
    pub fn has_segment(&self, lsn: Lsn) -> bool {
        self.logs.values().any(|log| log.has_segment(segment(lsn)))
    }

    /// Returns the record that recovery along `expected` reads at `lsn`. For each segment it uses
    /// the newest timeline that has it, but none older than the one it read last
    /// (`XLogFileReadAnyTLI` in PostgreSQL's xlogrecovery.c).
    pub fn read(&self, expected: &History, oldest: Timeline, lsn: Lsn) -> Option<&Record> {
        for (timeline, begin) in expected.newest_first() {
            if timeline < oldest {
                return None;
            }
            let number = segment(lsn);
            let Some(log) = self.logs.get(&timeline).filter(|log| log.has_segment(number)) else {
                continue;
            };
            if lsn >= begin {
                return log.at(lsn);
            }
            if segment(begin) == number {
                // The first segment of a timeline starts as a copy of its parent's.
                return self.logs.get(&expected.timeline_of(lsn))?.at(lsn);
            }
        }
        None
    }

    /// Returns the timeline that wrote the last byte before `lsn`, determined as Quorate does it:
    /// the highest timeline that has that byte.
    pub fn newest_timeline_at(&self, lsn: Lsn) -> Option<Timeline> {
        let found = self.logs.iter().rev().find(|(_, log)| log.has_byte_before(lsn));
        found.map(|(timeline, _)| *timeline)
    }

    /// Returns the records along `history` that end after `from` and at or before `upto`, in order,
    /// stopping at the first gap.
    pub fn along(&self, history: &History, from: Lsn, upto: Lsn) -> Vec<Record> {
        let mut found: Vec<Record> = Vec::new();
        for (timeline, begin, end) in history.oldest_first() {
            let Some(log) = self.logs.get(&timeline) else { continue };
            if end <= from || begin >= upto {
                continue;
            }
            for record in log.behind(from.max(begin)) {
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

    fn records(from: Option<Record>, timeline: u32, values: &[u64]) -> Vec<Record> {
        let mut last = from;
        let mut all = Vec::new();
        for value in values {
            let kind = Kind::Insert { xid: 3, value: *value };
            let record = Record::after(last.as_ref(), Lsn(8), Timeline(timeline), kind);
            all.push(record);
            last = Some(record);
        }
        all
    }

    #[test]
    fn what_is_written_over_is_gone() {
        let mut wal = Wal::default();
        let old = records(None, 1, &[1, 2, 3, 4]);
        old.iter().for_each(|r| wal.put(*r));
        let new = records(Some(old[0]), 1, &[9]);
        wal.put(new[0]);
        let values: Vec<_> =
            wal.log(Timeline(1)).unwrap().records().iter().map(|r| r.kind).collect();
        assert_eq!(values.len(), 4);
        assert_eq!(values[1], Kind::Insert { xid: 3, value: 9 });
        assert_ne!(old[1].chain, new[0].chain);
        // The next record is still present, but does not follow the new one.
        assert_eq!(wal.log(Timeline(1)).unwrap().at(old[2].start), Some(&old[2]));
    }

    #[test]
    fn the_newest_timeline_with_a_segment_is_read() {
        let mut wal = Wal::default();
        let one = records(None, 1, &[1, 2, 3]);
        one.iter().for_each(|r| wal.put(*r));
        let two = records(Some(one[1]), 2, &[8]);
        wal.put(two[0]);
        let root = History::root(Timeline(1));
        let child = root.child(Timeline(2), one[1].end);
        let value = |r: Option<&Record>| match r.map(|r| r.kind) {
            Some(Kind::Insert { value, .. }) => value,
            _ => 0,
        };
        assert_eq!(value(wal.read(&root, Timeline(1), one[2].start)), 3);
        assert_eq!(value(wal.read(&child, Timeline(1), one[2].start)), 8);
        assert_eq!(value(wal.read(&child, Timeline(1), one[1].start)), 2);
        assert_eq!(wal.newest_timeline_at(two[0].end), Some(Timeline(2)));
        assert_eq!(wal.newest_timeline_at(one[1].end), Some(Timeline(1)));
        let along: Vec<_> =
            wal.along(&child, Lsn(0), Lsn(u64::MAX)).iter().map(|r| r.end).collect();
        assert_eq!(along, [one[0].end, one[1].end, two[0].end]);
    }
}
