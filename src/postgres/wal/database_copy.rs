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
        let decoder =
            WalDecoder::at_page_of(range.start.max(oldest.unwrap_or_default()), KEPT_BYTES);
        let mut reader = WalReader::in_dir(decoder, segment_bytes, &wal_dir)?;
        let mut copies = Copies::default();
        loop {
            match reader.next_before(range.end) {
                Ok(Some(record)) if record.lsn < range.start => {}
                Ok(Some(record)) => _ = copies.observe(&record, major),
                Ok(None) | Err(Error::Invalid(_)) => return Ok(!copies.corrupt.is_empty()),
                Err(error) => return Err(error),
            }
        }
    });
    scan.await.map_err(|error| Error::Read(range.start, io::Error::other(error)))?
}
