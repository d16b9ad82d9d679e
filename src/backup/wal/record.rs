//! Reads WAL records from `pg_wal`.
//!
//! Reading stops at anything unexpected, so callers see only complete records with a correct CRC.

use std::fs::File;
use std::os::unix::fs::FileExt as _;

use quorate_postgres::wal::Segment;
use quorate_types::{Lsn, Timeline};

use super::WalSource;
use super::chunk::align_down;
use super::layout::{
    self, CRC_OFFSET, LONG_PAGE_HEADER_BYTES, PageHeader, RECORD_HEADER_BYTES, RM_XLOG,
    RecordHeader, SHORT_PAGE_HEADER_BYTES, XLP_FIRST_IS_CONTRECORD,
};

// Positions in the WAL are 64-bit.
const PAGE_BYTES: u64 = layout::PAGE_BYTES as u64;
const ALIGNMENT: u64 = layout::RECORD_ALIGNMENT as u64;
/// Number of leading bytes kept of a WAL record's body: enough to recognize the agent's write
/// probe.
const BODY_PREFIX_BYTES: usize = 64;
/// Maximum amount of WAL that [`durable_end`] reads in one call.
const TAIL_BYTES_MAX: u64 = 256 << 20;

const XLOG_SWITCH: u8 = 0x40;

/// One WAL record.
#[derive(Debug)]
pub(super) struct WalRecord {
    pub(super) xid: u32,
    pub(super) resource_manager: u8,
    /// The resource manager's bits of `xl_info`.
    pub(super) info: u8,
    /// The first bytes of the WAL record's body.
    pub(super) body_prefix: Vec<u8>,
}

impl WalRecord {
    fn is_switch(&self) -> bool {
        (self.resource_manager, self.info) == (RM_XLOG, XLOG_SWITCH)
    }
}

/// Iterates over the records of one timeline. It blocks on file I/O.
pub(super) struct RecordReader<'a> {
    source: &'a WalSource,
    timeline: Timeline,
    file: Option<(Segment, File)>,
    /// The WAL page that contains the read position, unless that position is at a page boundary.
    page: Vec<u8>,
    position: u64,
    /// Start of the last record read, which the next one must point to.
    previous: Option<u64>,
}

impl<'a> RecordReader<'a> {
    /// Creates a WAL reader that starts at the first record that begins on the page of `lsn` or
    /// later.
    pub(super) fn at_page_of(source: &'a WalSource, timeline: Timeline, lsn: Lsn) -> Option<Self> {
        let (page, start) = (vec![0; layout::PAGE_BYTES], align_down(lsn, PAGE_BYTES).0);
        let mut reader =
            Self { source, timeline, file: None, page, position: start, previous: None };
        match reader.load_page()? {
            0 => reader.position = start,
            continued => {
                reader.consume(continued, Some(0), |_| {})?;
                reader.position = reader.position.next_multiple_of(ALIGNMENT);
            }
        }
        Some(reader)
    }

    /// Returns the end LSN of the last WAL record read.
    pub(super) fn position(&self) -> Lsn {
        Lsn(self.position)
    }

    /// Loads the page that begins at `position` and skips its header. Returns the remaining length
    /// of the record that continues on it, or 0.
    fn load_page(&mut self) -> Option<usize> {
        let segment_bytes = self.source.segment_bytes;
        let segment = Segment::containing(self.timeline, Lsn(self.position), segment_bytes);
        if self.file.as_ref().is_none_or(|(open, _)| *open != segment) {
            self.file = Some((segment, self.source.open(segment).ok()??));
        }
        let offset = self.position % segment_bytes;
        self.file.as_ref()?.1.read_exact_at(&mut self.page, offset).ok()?;
        let header = PageHeader(&self.page);
        // A recycled segment still has the pages of an earlier one.
        if header.address()? != self.position {
            return None;
        }
        let header_bytes =
            if offset == 0 { LONG_PAGE_HEADER_BYTES } else { SHORT_PAGE_HEADER_BYTES };
        self.position += header_bytes as u64;
        match header.flags()? & XLP_FIRST_IS_CONTRECORD {
            0 => Some(0),
            _ => usize::try_from(header.continued_bytes()?).ok(),
        }
    }

    /// Passes the next `length` bytes of a record to `sink`. `following` is the length of the
    /// record after those bytes, if known; page headers must agree with it.
    fn consume(
        &mut self,
        mut length: usize,
        following: Option<usize>,
        mut sink: impl FnMut(&[u8]),
    ) -> Option<()> {
        while length > 0 {
            if self.position.is_multiple_of(PAGE_BYTES) {
                let continued = self.load_page()?;
                if continued == 0 || following.is_some_and(|rest| continued != length + rest) {
                    return None;
                }
            }
            let rest = self.page.get(usize::try_from(self.position % PAGE_BYTES).ok()?..)?;
            let part = &rest[..length.min(rest.len())];
            sink(part);
            length -= part.len();
            self.position += part.len() as u64;
        }
        Some(())
    }

    /// The next record; `None` at the end of valid WAL, after which the reader must not be used.
    pub(super) fn read(&mut self) -> Option<WalRecord> {
        if self.position.is_multiple_of(PAGE_BYTES) && self.load_page()? != 0 {
            return None;
        }
        let (start, mut bytes) = (self.position, Vec::with_capacity(RECORD_HEADER_BYTES));
        self.consume(RECORD_HEADER_BYTES, None, |part| bytes.extend_from_slice(part))?;
        let header = RecordHeader(&bytes);
        let length = usize::try_from(header.total_bytes()?).ok()?;
        let previous = header.previous()?;
        if self.previous.is_some_and(|expected| expected != previous) {
            return None;
        }
        let (mut crc, mut body_prefix) = (0, Vec::new());
        self.consume(length.checked_sub(RECORD_HEADER_BYTES)?, Some(0), |part| {
            crc = crc32c::crc32c_append(crc, part);
            body_prefix.extend(part.iter().take(BODY_PREFIX_BYTES - body_prefix.len()));
        })?;
        let expected = header.crc()?;
        if crc32c::crc32c_append(crc, &bytes[..CRC_OFFSET]) != expected {
            return None;
        }
        let record = WalRecord {
            xid: header.xid()?,
            resource_manager: header.resource_manager()?,
            info: header.info()?,
            body_prefix,
        };
        let boundary = if record.is_switch() { self.source.segment_bytes } else { ALIGNMENT };
        (self.position, self.previous) = (self.position.next_multiple_of(boundary), Some(start));
        Some(record)
    }
}

/// Returns the end LSN of the valid WAL after `flushed` by reading `pg_wal`, for a PostgreSQL
/// server that can no longer be queried. It blocks on file I/O.
///
/// The result is final: the last segment is synced here, and PostgreSQL synced the earlier ones
/// when it completed them, so crash recovery would replay the same records.
pub(crate) fn durable_end(source: &WalSource, timeline: Timeline, flushed: Lsn) -> Option<Lsn> {
    let mut reader = RecordReader::at_page_of(source, timeline, flushed)?;
    let mut end = flushed;
    while end.0 - flushed.0 < TAIL_BYTES_MAX
        && let Some(record) = reader.read()
    {
        // The padding after a switch is known to be written only once a record follows.
        if !record.is_switch() {
            end = end.max(reader.position());
        }
    }
    if end > flushed {
        let last = Segment::containing(timeline, Lsn(end.0 - 1), source.segment_bytes);
        source.open(last).ok()??.sync_data().ok()?;
    }
    Some(end)
}
