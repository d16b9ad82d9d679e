//! Copies the WAL that makes a skeleton from a running server consistent.
//!
//! Replay of `CREATE TABLESPACE` would link the skeleton to the member's real tablespace and write
//! there. Such records are therefore replaced in the copy, which ends after the last record that
//! was inspected.

use std::collections::BTreeMap;
use std::ops::Range;
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};

use quorate_host::fs::{self, File, OpenOptions};
use quorate_types::{Lsn, Timeline};

use super::Error;
use super::copy::{add_tablespace, pgdata_in};
use crate::files;
use crate::wal::Segment;
use crate::wal::decoder::{InvalidWal, WalDecoder};
use crate::wal::layout::{self, RECORD_HEADER_BYTES, RM_XLOG};
use crate::wal::reader::{self, WalReader};
use crate::wal::record::Record;
use crate::wal::timeline_history::{self, TimelineHistory};

/// The type of a no-op record, as resource manager ID and `xl_info`.
const XLOG_NOOP: (u8, u8) = (RM_XLOG, 0x20);
/// Enough for the whole record that creates a tablespace, whose path is shorter than 1 kB.
const KEPT_BYTES: usize = 2048;

/// Copies the records in `range` to the skeleton in `root`.
pub(super) fn copy(
    wal_dir: &Path,
    root: &Path,
    range: Range<Lsn>,
    segment_bytes: u64,
) -> Result<(), Error> {
    let dir = pgdata_in(root).join("pg_wal");
    let copy_file = |name: &str| {
        let from = wal_dir.join(name);
        fs::copy(&from, dir.join(name)).map_err(|e| files::Error::new("copy", &from, e))
    };
    for timeline in timeline_history::list(wal_dir)? {
        copy_file(&timeline_history::file_name(timeline))?;
    }
    let first = TimelineHistory { timeline: Timeline(1), entries: Vec::new() };
    let history = timeline_history::newest(&dir)?.unwrap_or(first);
    let mut segments = BTreeMap::new();
    for number in range.start.0 / segment_bytes..range.end.0.div_ceil(segment_bytes) {
        let timeline = history.timeline_of_segment(number, segment_bytes);
        let name = Segment { timeline, number }.file_name(segment_bytes);
        copy_file(&name)?;
        segments.insert(number, dir.join(name));
    }
    let wal = WalCopy { dir, segments, segment_bytes };
    wal.replace_tablespace_records(range)?.into_iter().try_for_each(|oid| {
        add_tablespace(root, oid)?;
        Ok(())
    })
}

/// Copied segments, addressed by LSN.
struct WalCopy {
    dir: PathBuf,
    segments: BTreeMap<u64, PathBuf>,
    segment_bytes: u64,
}

impl WalCopy {
    /// Turns each record that creates a tablespace into a no-op, and erases the WAL after `range`.
    /// Returns the OIDs of those tablespaces.
    fn replace_tablespace_records(&self, range: Range<Lsn>) -> Result<Vec<u32>, Error> {
        let decoder = WalDecoder::at_record(range.start, KEPT_BYTES);
        let open = |number| self.segments.get(&number).map(fs::open).transpose();
        let mut reader = WalReader::new(decoder, self.segment_bytes, open);
        let (mut next, mut created) = (range.start.0, Vec::new());
        while layout::skip_page_header(next, self.segment_bytes) < range.end.0 {
            let record = reader.next_record().map_err(|error| match error {
                reader::Error::Invalid(InvalidWal(lsn)) => self.invalid(lsn.0),
                reader::Error::Read(_, error) => files::Error::new("read", &self.dir, error).into(),
                reader::Error::File(error) => error.into(),
            })?;
            next = record.end.0;
            if record.creates_tablespace() {
                created.push(self.replace_record(record)?);
            }
        }
        if self.segments.contains_key(&(next / self.segment_bytes)) {
            let (file, path) = self.open(next)?;
            file.set_len(next % self.segment_bytes)
                .and_then(|()| file.set_len(self.segment_bytes))
                .map_err(|e| files::Error::new("truncate", path, e))?;
        }
        Ok(created)
    }

    /// Turns the record that creates a tablespace into a no-op, and returns the tablespace's OID.
    fn replace_record(&self, mut record: Record) -> Result<u32, Error> {
        let start = record.lsn.0;
        let oid = record.main_data().and_then(|data| layout::word(data, 0));
        let replaced = layout::set_record_type(&mut record.bytes, XLOG_NOOP);
        let oid = replaced.and(oid).ok_or_else(|| self.invalid(start))?;
        let mut rest = &record.bytes[..];
        for span in layout::spans(start, RECORD_HEADER_BYTES as u64, self.segment_bytes) {
            let (bytes, after) = rest.split_at((span.end - span.start) as usize);
            let (file, path) = self.open(span.start)?;
            file.write_all_at(bytes, span.start % self.segment_bytes)
                .map_err(|e| files::Error::new("write", path, e))?;
            rest = after;
        }
        Ok(oid)
    }

    fn open(&self, lsn: u64) -> Result<(File, &Path), Error> {
        let path = self.segments.get(&(lsn / self.segment_bytes));
        let path = path.ok_or_else(|| self.invalid(lsn))?;
        let file = OpenOptions::new().read(true).write(true).open(path);
        Ok((file.map_err(|e| files::Error::new("open", path, e))?, path))
    }

    fn invalid(&self, lsn: u64) -> Error {
        let why = format!("invalid WAL record at {}; run CHECKPOINT and try again", Lsn(lsn));
        Error::Corrupt { path: self.dir.clone(), why }
    }
}
