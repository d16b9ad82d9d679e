//! Finds WAL whose replay would corrupt a copy of a running server.
//!
//! `ALTER DATABASE ... SET TABLESPACE`, and `CREATE DATABASE` with the strategy `FILE_COPY`, log only
//! that a directory was copied. Replay copies it again, from whatever state the data has of it.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::ops::Range;
use std::path::PathBuf;

use quorate_types::Lsn;

use super::decoder::WalDecoder;
use super::layout::{RM_DBASE, RM_XLOG, word};
use super::reader::{Error, WalReader};
use super::record::Record;

const XLOG_DBASE_CREATE_FILE_COPY: u8 = 0x00;
const XLOG_FPI_FOR_HINT: u8 = 0xA0;
/// Enough for the headers of a record with the maximum number of blocks.
const KEPT_BYTES: usize = 1024;

/// Describes what [`has_unrepeatable_copy`] finds.
pub const UNREPEATABLE_COPY: &str =
    "a database was moved to another tablespace, or used as a template and then changed";

/// The databases that have been created from a directory, and still exist.
#[derive(Default)]
struct Copies {
    by_template: BTreeMap<u32, BTreeSet<u32>>,
    corrupt: BTreeSet<u32>,
}

impl Copies {
    fn observe(&mut self, record: &Record, major: u32) -> Option<()> {
        let changed = match (record.resource_manager, record.info) {
            (RM_DBASE, XLOG_DBASE_CREATE_FILE_COPY) => {
                let data = record.main_data()?;
                let (copy, template) = (word(data, 0)?, word(data, 8)?);
                if copy == template || self.corrupt.contains(&template) {
                    self.corrupt.insert(copy);
                } else {
                    self.by_template.entry(template).or_default().insert(copy);
                }
                copy
            }
            _ if record.drops_database(major) => {
                let dropped = word(record.main_data()?, 0)?;
                self.corrupt.remove(&dropped);
                self.by_template.values_mut().for_each(|copies| _ = copies.remove(&dropped));
                dropped
            }
            (RM_XLOG, XLOG_FPI_FOR_HINT) => return None,
            // Even a vacuum counts: the copy would get a wrong visibility map.
            _ => record.first_block(major)?.database,
        };
        self.corrupt.extend(self.by_template.remove(&changed)?);
        Some(())
    }
}

/// A scan that can follow a server's WAL, and so read it before it is recycled.
pub struct DatabaseCopyScan {
    wal_dir: PathBuf,
    segment_bytes: u64,
    major: u32,
    /// The records that start before this LSN have been scanned.
    position: Lsn,
    copies: Copies,
}

impl DatabaseCopyScan {
    pub fn new(wal_dir: PathBuf, segment_bytes: u64, major: u32, start: Lsn) -> Self {
        Self { wal_dir, segment_bytes, major, position: start, copies: Copies::default() }
    }

    /// Scans the records that end at or before `until`. It blocks, and can be repeated after an error.
    pub fn advance(&mut self, until: Lsn) -> Result<(), Error> {
        if until <= self.position {
            return Ok(());
        }
        let decoder = WalDecoder::at_page_of(self.position, KEPT_BYTES);
        let mut reader = WalReader::in_dir(decoder, self.segment_bytes, &self.wal_dir)?;
        while let Some(record) = reader.next_before(until)? {
            if record.lsn >= self.position {
                self.copies.observe(&record, self.major);
                self.position = record.end;
            }
        }
        Ok(())
    }

    /// Whether a directory was copied, and then changed or removed.
    pub fn has_unrepeatable_copy(&self) -> bool {
        !self.copies.corrupt.is_empty()
    }

    /// Whether a later change of a template would make a copy unrepeatable.
    pub fn depends_on_template(&self) -> bool {
        self.copies.by_template.values().any(|copies| !copies.is_empty())
    }
}

/// Checks whether a directory is copied and then changed or removed within `range`, as far as
/// `wal_dir` has that WAL.
pub async fn has_unrepeatable_copy(
    wal_dir: PathBuf,
    segment_bytes: u64,
    major: u32,
    range: Range<Lsn>,
) -> Result<bool, Error> {
    let scan = tokio::task::spawn_blocking(move || {
        let segments = super::segments(&wal_dir, segment_bytes)?;
        let oldest = segments.iter().map(|segment| segment.start(segment_bytes)).min();
        let start = range.start.max(oldest.unwrap_or_default());
        let mut scan = DatabaseCopyScan::new(wal_dir, segment_bytes, major, start);
        match scan.advance(range.end) {
            Ok(()) | Err(Error::Invalid(_)) => Ok(scan.has_unrepeatable_copy()),
            Err(error) => Err(error),
        }
    });
    scan.await.map_err(|error| Error::Read(range.start, io::Error::other(error)))?
}
