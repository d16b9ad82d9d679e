//! Reads WAL records in order from the segment files in `pg_wal`.

use std::collections::BTreeMap;
use std::fs::File;
use std::os::unix::fs::{FileExt, OpenOptionsExt};
use std::path::{Path, PathBuf};

use quorate_types::Lsn;

use crate::files;
use crate::wal::{self, FIRST_HEADER_BYTES, PAGE_BYTES};

const PAGE_HEADER_BYTES: u64 = 24;
const RECORD_HEADER_BYTES: usize = 24;
/// `XLP_FIRST_IS_CONTRECORD`.
const CONTINUES_RECORD: u16 = 0x1;
/// `XLP_FIRST_IS_OVERWRITE_CONTRECORD`: a crash left the previous record incomplete.
const OVERWRITES_RECORD: u16 = 0x8;
/// Resource manager and `xl_info` of `XLOG_SWITCH`.
const SEGMENT_SWITCH: (u8, u8) = (0, 0x40);

/// Errors from reading WAL.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    #[error("the WAL at {0} is missing or invalid")]
    Invalid(Lsn),
    #[error(transparent)]
    File(#[from] files::Error),
}

/// A WAL record whose checksum is correct.
pub(super) struct Record {
    pub lsn: Lsn,
    pub xid: u32,
    pub resource_manager: u8,
    /// The bits of `xl_info` that belong to the resource manager.
    pub info: u8,
    bytes: Vec<u8>,
}

/// The database OID and the file number of a relation.
pub(super) type RelationFile = (u32, u32);

pub(super) fn word(bytes: &[u8], at: usize) -> Option<u32> {
    Some(u32::from_ne_bytes(*bytes.get(at..)?.first_chunk()?))
}

impl Record {
    fn new(lsn: Lsn, bytes: Vec<u8>) -> Option<Self> {
        let data = crc32c::crc32c(bytes.get(RECORD_HEADER_BYTES..)?);
        let is_intact = crc32c::crc32c_append(data, bytes.get(..20)?) == word(&bytes, 20)?;
        let (xid, info, resource_manager) = (word(&bytes, 4)?, bytes[16] & 0xF0, bytes[17]);
        is_intact.then_some(Self { lsn, xid, resource_manager, info, bytes })
    }

    /// Returns the relation of the first block reference, and the main data. `None` if the headers
    /// are malformed. The layout is described in PostgreSQL's `xlogrecord.h`.
    pub fn contents(&self, major: u32) -> Option<(Option<RelationFile>, &[u8])> {
        let bytes = &self.bytes;
        let half = |at: usize| Some(u16::from_ne_bytes(*bytes.get(at..)?.first_chunk()?));
        let compression_bits = if major >= 15 { 0x1C } else { 0x02 };
        let (mut at, mut payload, mut relation) = (RECORD_HEADER_BYTES, 0, None);
        while at + payload < bytes.len() {
            let main_bytes = match bytes[at] {
                255 => usize::from(*bytes.get(at + 1)?),
                254 => word(bytes, at + 1)? as usize,
                // A replication origin, or the ID of the top-level transaction.
                id @ (253 | 252) => {
                    at += if id == 253 { 3 } else { 5 };
                    continue;
                }
                _ => {
                    let flags = *bytes.get(at + 1)?;
                    let (has_image, has_relation) = (flags & 0x10 != 0, flags & 0x80 == 0);
                    payload += usize::from(half(at + 2)?);
                    at += 4;
                    if has_image {
                        payload += usize::from(half(at)?);
                        let image = *bytes.get(at + 4)?;
                        let has_hole_length = image & 0x01 != 0 && image & compression_bits != 0;
                        at += if has_hole_length { 7 } else { 5 };
                    }
                    if has_relation {
                        relation = relation.or(Some((word(bytes, at + 4)?, word(bytes, at + 8)?)));
                        at += 12;
                    }
                    at += 4;
                    continue;
                }
            };
            return Some((relation, bytes.get(bytes.len().checked_sub(main_bytes)?..)?));
        }
        Some((relation, &[]))
    }
}

/// Reads the records of the newest timeline and its ancestors.
pub(super) struct WalReader {
    segment_bytes: u64,
    paths: BTreeMap<u64, PathBuf>,
    open_segment: Option<(u64, File)>,
    page: Vec<u8>,
    page_address: Option<u64>,
    position: u64,
}

impl WalReader {
    /// `from` must be the start or the end of a record.
    pub fn new(wal_dir: &Path, segment_bytes: u64, from: Lsn) -> Result<Self, Error> {
        let segments = wal::segments(wal_dir, segment_bytes)?;
        // The first segment of a timeline repeats the WAL before the switch, so the newest wins.
        let paths = segments.iter().map(|s| (s.number, wal_dir.join(s.file_name(segment_bytes))));
        Ok(Self {
            segment_bytes,
            paths: paths.collect(),
            open_segment: None,
            page: vec![0; PAGE_BYTES as usize],
            page_address: None,
            position: from.0,
        })
    }

    /// Returns the LSN at which reading continues.
    pub fn position(&self) -> Lsn {
        Lsn(self.position)
    }

    /// Returns the next record, or `None` if it does not end at or before `until`.
    pub fn next_before(&mut self, until: Lsn) -> Result<Option<Record>, Error> {
        let (mut start, mut at) = (self.position, self.position);
        let (mut bytes, mut length) = (Vec::new(), None);
        while length != Some(bytes.len()) {
            if at >= until.0 {
                return Ok(None);
            }
            self.load_page(at - at % PAGE_BYTES)?;
            if at.is_multiple_of(PAGE_BYTES) {
                let flags = u16::from_ne_bytes([self.page[2], self.page[3]]);
                if flags & OVERWRITES_RECORD != 0 {
                    (bytes, length) = (Vec::new(), None);
                } else if (flags & CONTINUES_RECORD != 0) != length.is_some() {
                    return Err(Error::Invalid(Lsn(at)));
                }
                let is_first = at.is_multiple_of(self.segment_bytes);
                at += if is_first { FIRST_HEADER_BYTES } else { PAGE_HEADER_BYTES };
                continue;
            }
            let rest = &self.page[(at % PAGE_BYTES) as usize..];
            if length.is_none() {
                start = at;
                length = word(rest, 0).map(|n| n as usize).filter(|n| *n >= RECORD_HEADER_BYTES);
            }
            let missing = length.ok_or(Error::Invalid(Lsn(at)))? - bytes.len();
            let part = &rest[..missing.min(rest.len())];
            bytes.extend_from_slice(part);
            at += part.len() as u64;
        }
        if at > until.0 {
            return Ok(None);
        }
        let record = Record::new(Lsn(start), bytes).ok_or(Error::Invalid(Lsn(start)))?;
        let is_switch = (record.resource_manager, record.info) == SEGMENT_SWITCH;
        self.position = at.next_multiple_of(if is_switch { self.segment_bytes } else { 8 });
        Ok(Some(record))
    }

    fn load_page(&mut self, address: u64) -> Result<(), Error> {
        if self.page_address == Some(address) {
            return Ok(());
        }
        let number = address / self.segment_bytes;
        let path = self.paths.get(&number).ok_or(Error::Invalid(Lsn(address)))?;
        let failed = |error| files::Error::new("read", path, error);
        let file = match self.open_segment.take() {
            Some((open, file)) if open == number => file,
            // PostgreSQL's user controls the path, and could make it a FIFO.
            _ => File::options()
                .read(true)
                .custom_flags(libc::O_NONBLOCK)
                .open(path)
                .map_err(failed)?,
        };
        file.read_exact_at(&mut self.page, address % self.segment_bytes).map_err(failed)?;
        // A recycled segment still has its earlier content.
        if self.page[8..16] != address.to_ne_bytes() {
            return Err(Error::Invalid(Lsn(address)));
        }
        (self.open_segment, self.page_address) = (Some((number, file)), Some(address));
        Ok(())
    }
}
