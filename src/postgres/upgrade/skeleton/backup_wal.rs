//! Copies the WAL that makes a skeleton from a running server consistent.
//!
//! Replay of `CREATE TABLESPACE` would link the skeleton to the member's real tablespace and write
//! there. Such records are therefore replaced in the copy, which ends after the last record that
//! was inspected.

use std::collections::BTreeMap;
use std::fs::{self, File, OpenOptions};
use std::ops::Range;
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};

use quorate_types::{Lsn, Timeline};

use super::Error;
use super::copy::{add_tablespace, pgdata_in};
use crate::files;
use crate::wal::timeline_history::{self, TimelineHistory};
use crate::wal::{FIRST_HEADER_BYTES, PAGE_BYTES, Segment};

/// `SizeOfXLogShortPHD`.
const PAGE_HEADER_BYTES: u64 = 24;

// Size and fields of `XLogRecord`.
const RECORD_HEADER_BYTES: usize = 24;
const XL_PREV: Range<usize> = 8..16;
const XL_INFO: usize = 16;
const XL_RMID: usize = 17;
const XL_CRC: Range<usize> = 20..24;
const INFO_TYPE_MASK: u8 = 0xf0;

// Record types, as resource manager ID and `xl_info`.
const XLOG_NOOP: (u8, u8) = (0, 0x20);
const XLOG_SWITCH: (u8, u8) = (0, 0x40);
const XLOG_TBLSPC_CREATE: (u8, u8) = (5, 0x00);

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
    let mut wal = WalCopy { dir, segments, segment_bytes, page: None };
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
    /// The address and content of the page that was read last.
    page: Option<(u64, Vec<u8>)>,
}

impl WalCopy {
    /// Turns each record that creates a tablespace into a no-op, and erases the WAL after `range`.
    /// Returns the OIDs of those tablespaces.
    fn replace_tablespace_records(&mut self, range: Range<Lsn>) -> Result<Vec<u32>, Error> {
        let (mut next, mut previous, mut created) = (range.start.0, None, Vec::new());
        while self.skip_page_header(next) < range.end.0 {
            let start = self.skip_page_header(next);
            let header = self.read(start, RECORD_HEADER_BYTES as u64)?;
            let length = u32::from_ne_bytes([header[0], header[1], header[2], header[3]]);
            let length = u64::from(length);
            let is_chained = previous.is_none_or(|lsn: u64| header[XL_PREV] == lsn.to_ne_bytes());
            if length < RECORD_HEADER_BYTES as u64 || !is_chained {
                return Err(self.invalid(start));
            }
            next = self.spans(start, length).last().map_or(start, |span| span.end);
            next = next.next_multiple_of(8);
            match (header[XL_RMID], header[XL_INFO] & INFO_TYPE_MASK) {
                XLOG_SWITCH => next = next.next_multiple_of(self.segment_bytes),
                XLOG_TBLSPC_CREATE => created.push(self.replace_record(start, length)?),
                _ => {}
            }
            previous = Some(start);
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
    fn replace_record(&mut self, start: u64, length: u64) -> Result<u32, Error> {
        let mut record = self.read(start, length)?;
        let (header, body) = record.split_at_mut(RECORD_HEADER_BYTES);
        let oid = main_data(body).and_then(<[u8]>::first_chunk::<4>);
        let oid = u32::from_ne_bytes(*oid.ok_or_else(|| self.invalid(start))?);
        (header[XL_RMID], header[XL_INFO]) = XLOG_NOOP;
        let crc = crc32c::crc32c_append(crc32c::crc32c(body), &header[..XL_CRC.start]);
        header[XL_CRC].copy_from_slice(&crc.to_ne_bytes());
        let mut rest = &header[..];
        for span in self.spans(start, RECORD_HEADER_BYTES as u64) {
            let (bytes, after) = rest.split_at((span.end - span.start) as usize);
            let (file, path) = self.open(span.start)?;
            file.write_all_at(bytes, span.start % self.segment_bytes)
                .map_err(|e| files::Error::new("write", path, e))?;
            rest = after;
        }
        self.page = None;
        Ok(oid)
    }

    fn skip_page_header(&self, lsn: u64) -> u64 {
        match (lsn % self.segment_bytes, lsn % PAGE_BYTES) {
            (0, _) => lsn + FIRST_HEADER_BYTES,
            (_, 0) => lsn + PAGE_HEADER_BYTES,
            _ => lsn,
        }
    }

    /// Returns the part in each page of the `length` bytes from `start` on.
    fn spans(&self, mut start: u64, mut length: u64) -> Vec<Range<u64>> {
        let mut spans = Vec::new();
        while length > 0 {
            start = self.skip_page_header(start);
            let bytes = length.min(PAGE_BYTES - start % PAGE_BYTES);
            spans.push(start..start + bytes);
            (start, length) = (start + bytes, length - bytes);
        }
        spans
    }

    fn read(&mut self, start: u64, length: u64) -> Result<Vec<u8>, Error> {
        let mut bytes = Vec::new();
        for span in self.spans(start, length) {
            let address = span.start - span.start % PAGE_BYTES;
            let page = match self.page.take() {
                Some((cached, page)) if cached == address => page,
                _ => {
                    let (file, path) = self.open(address)?;
                    let mut page = vec![0; PAGE_BYTES as usize];
                    file.read_exact_at(&mut page, address % self.segment_bytes)
                        .map_err(|e| files::Error::new("read", path, e))?;
                    page
                }
            };
            bytes.extend_from_slice(
                &page[(span.start - address) as usize..(span.end - address) as usize],
            );
            self.page = Some((address, page));
        }
        Ok(bytes)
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

/// Returns the main data of a record without block references, given the bytes after its header.
fn main_data(body: &[u8]) -> Option<&[u8]> {
    const DATA_SHORT: u8 = 255;
    const DATA_LONG: u8 = 254;
    const ORIGIN: u8 = 253;
    const TOPLEVEL_XID: u8 = 252;
    match *body.first()? {
        DATA_SHORT => body.get(2..),
        DATA_LONG => body.get(5..),
        ORIGIN => main_data(body.get(3..)?),
        TOPLEVEL_XID => main_data(body.get(5..)?),
        _ => None,
    }
}
