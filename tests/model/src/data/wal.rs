//! Model of a WAL with at most eight records, packed into one integer.
//!
//! A record is one byte that holds its epoch and its write number. An LSN is a count of records.

use std::fmt;

use quorate_domain::protocol::lineage::{Lineage, LineageEntry};
use quorate_types::{Epoch, Lsn};

/// WAL of one member. Byte `i` is record `i`, and no record is zero.
#[derive(Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct ModelWal(u64);

/// Maximum number of records in a WAL.
pub const RECORDS_MAX: u8 = 8;

impl ModelWal {
    /// Returns the WAL of a freshly initialized data directory.
    pub fn initial() -> Self {
        ModelWal::default().with_start(1)
    }

    /// Returns the number of records, which is the end LSN.
    pub fn len(self) -> u8 {
        (u64::BITS - self.0.leading_zeros()).div_ceil(8) as u8
    }

    fn get(self, at: u8) -> u8 {
        if at >= RECORDS_MAX { 0 } else { (self.0 >> (8 * at)) as u8 }
    }

    fn with(self, record: u8) -> Self {
        let len = self.len();
        assert!(len < RECORDS_MAX, "the bounds allow more than RECORDS_MAX WAL records");
        ModelWal(self.0 | u64::from(record) << (8 * len))
    }

    /// Appends the first record of an epoch.
    pub fn with_start(self, epoch: u8) -> Self {
        self.with(epoch << 4)
    }

    /// Appends a write in an epoch. Writes are numbered from 1.
    pub fn with_write(self, epoch: u8, write: u8) -> Self {
        self.with(epoch << 4 | write)
    }

    /// The first `len` records.
    pub fn prefix(self, len: u8) -> Self {
        if len >= RECORDS_MAX { self } else { ModelWal(self.0 & ((1 << (8 * len)) - 1)) }
    }

    /// Appends the records of `source` from this WAL's end up to `len`. PostgreSQL does this once
    /// it takes this WAL for a prefix, whether or not it is one.
    pub fn continued(self, source: ModelWal, len: u8) -> Self {
        let own = self.prefix(self.len()).0;
        let shared = source.prefix(self.len()).0;
        ModelWal(own | (source.prefix(len).0 & !shared))
    }

    /// Returns the epoch of the last record, or 0 if the WAL is empty.
    pub fn epoch(self) -> u8 {
        match self.len() {
            0 => 0,
            len => self.get(len - 1) >> 4,
        }
    }

    /// Returns the writes as a bit mask.
    pub fn writes(self) -> u8 {
        let write = |at: u8| self.get(at) & 0xF;
        (0..self.len()).map(write).filter(|w| *w > 0).fold(0, |mask, w| mask | 1 << (w - 1))
    }

    /// Returns the writes of `epoch` before LSN `len` as a bit mask.
    pub fn writes_of(self, epoch: u8, len: u8) -> u8 {
        let records = (0..len.min(self.len())).map(|at| self.get(at));
        let own = records.filter(|r| r >> 4 == epoch && r & 0xF > 0);
        own.fold(0, |mask, r| mask | 1 << ((r & 0xF) - 1))
    }

    /// Returns the start LSN of each epoch.
    pub fn lineage(self) -> Lineage {
        let mut entries: Vec<LineageEntry> = Vec::new();
        for at in 0..self.len() {
            let epoch = Epoch(u64::from(self.get(at) >> 4));
            if entries.last().is_none_or(|e| e.epoch != epoch) {
                entries.push(LineageEntry { epoch, start: Lsn(u64::from(at)) });
            }
        }
        Lineage(entries)
    }

    /// Checks whether two members wrote the same timeline: both WALs have a record of the same
    /// epoch at some LSN, but differ up to it.
    pub fn forks_from(self, other: ModelWal) -> bool {
        let both = self.len().min(other.len());
        let Some(last) = (0..both).rev().find(|at| self.get(*at) >> 4 == other.get(*at) >> 4)
        else {
            return false;
        };
        self.prefix(last + 1) != other.prefix(last + 1)
    }
}

impl fmt::Debug for ModelWal {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        for at in 0..self.len() {
            let record = self.get(at);
            match record & 0xF {
                0 => write!(f, "{}", record >> 4)?,
                write => write!(f, "{}", char::from(b'w' + write - 1))?,
            }
        }
        Ok(())
    }
}
