//! The layout of WAL pages and record headers, as in PostgreSQL's `access/xlog_internal.h` and
//! `access/xlogrecord.h`. It is the same in all supported versions, in the server's byte order.
//!
//! The accessors return `None` if the bytes end before the field does.

use std::ops::Range;

/// `XLOG_BLCKSZ` of standard builds. Only the readers that a failover needs accept other values.
pub const PAGE_BYTES: u64 = 8192;
/// The smallest `XLOG_BLCKSZ`, which divides all others.
pub(super) const PAGE_BYTES_MIN: u32 = 1 << 10;
/// `SizeOfXLogShortPHD`.
pub const PAGE_HEADER_BYTES: u64 = 24;
/// Size of the header of a segment's first page, `SizeOfXLogLongPHD`.
pub const FIRST_HEADER_BYTES: u64 = 40;
/// `SizeOfXLogRecord`.
pub const RECORD_HEADER_BYTES: usize = 24;
pub const RECORD_ALIGNMENT: u64 = 8;

const XLP_FIRST_IS_CONTRECORD: u16 = 0x1;
const XLP_LONG_HEADER: u16 = 0x2;
const XLP_FIRST_IS_OVERWRITE_CONTRECORD: u16 = 0x8;

const XL_INFO: usize = 16;
const XL_RMID: usize = 17;
const XL_CRC: usize = 20;

// Resource managers.
pub const RM_XLOG: u8 = 0;
pub const RM_XACT: u8 = 1;
pub const RM_DBASE: u8 = 4;
pub const RM_TBLSPC: u8 = 5;
pub const RM_STANDBY: u8 = 8;
pub const RM_HEAP2: u8 = 9;
pub const RM_HEAP: u8 = 10;
pub const RM_LOGICAL_MESSAGE: u8 = 21;

/// Returns the `N` bytes at `offset`.
pub fn field<const N: usize>(bytes: &[u8], offset: usize) -> Option<[u8; N]> {
    bytes.get(offset..)?.first_chunk().copied()
}

/// Returns the 32-bit integer at `offset`.
pub fn word(bytes: &[u8], offset: usize) -> Option<u32> {
    field(bytes, offset).map(u32::from_ne_bytes)
}

pub fn page_start(lsn: u64) -> u64 {
    lsn - lsn % PAGE_BYTES
}

pub fn page_offset(lsn: u64) -> usize {
    (lsn % PAGE_BYTES) as usize
}

/// Whether a page of any size, or its content, can begin at `lsn`.
pub fn may_be_page_start(lsn: u64) -> bool {
    [0, PAGE_HEADER_BYTES, FIRST_HEADER_BYTES].contains(&(lsn % u64::from(PAGE_BYTES_MIN)))
}

/// Returns the first LSN from `lsn` on that is not in a page header.
pub fn skip_page_header(lsn: u64, segment_bytes: u64) -> u64 {
    WalSizes { page_bytes: PAGE_BYTES, segment_bytes }.skip_page_header(lsn)
}

/// The sizes that determine where the page headers are.
#[derive(Debug, Clone, Copy)]
pub(super) struct WalSizes {
    pub page_bytes: u64,
    pub segment_bytes: u64,
}

impl WalSizes {
    pub fn page_start(self, lsn: u64) -> u64 {
        lsn - lsn % self.page_bytes
    }

    pub fn page_offset(self, lsn: u64) -> usize {
        (lsn % self.page_bytes) as usize
    }

    /// Returns the size of the header of the page that contains `lsn`.
    pub fn header_len(self, lsn: u64) -> u64 {
        if lsn % self.segment_bytes < self.page_bytes {
            FIRST_HEADER_BYTES
        } else {
            PAGE_HEADER_BYTES
        }
    }

    pub fn skip_page_header(self, lsn: u64) -> u64 {
        lsn.max(self.page_start(lsn) + self.header_len(lsn))
    }

    /// Returns the number of WAL bytes before `lsn`, without page headers.
    pub fn payload_before(self, lsn: u64) -> u64 {
        let page = self.page_start(lsn);
        let headers = page / self.page_bytes * PAGE_HEADER_BYTES
            + page.div_ceil(self.segment_bytes) * (FIRST_HEADER_BYTES - PAGE_HEADER_BYTES);
        page - headers + (lsn - page).saturating_sub(self.header_len(lsn))
    }
}

/// Returns the part in each page of the `length` record bytes from `start` on.
pub fn spans(mut start: u64, mut length: u64, segment_bytes: u64) -> Vec<Range<u64>> {
    let mut spans = Vec::new();
    while length > 0 {
        start = skip_page_header(start, segment_bytes);
        let bytes = length.min(PAGE_BYTES - start % PAGE_BYTES);
        spans.push(start..start + bytes);
        (start, length) = (start + bytes, length - bytes);
    }
    spans
}

/// Bytes that begin with an `XLogPageHeaderData`.
#[derive(Debug, Clone, Copy)]
pub struct PageHeader<'a>(pub &'a [u8]);

impl PageHeader<'_> {
    /// `xlp_magic`: the version of the WAL format.
    pub fn magic(self) -> Option<u16> {
        field(self.0, 0).map(u16::from_ne_bytes)
    }

    fn has_flag(self, flag: u16) -> bool {
        field(self.0, 2).is_some_and(|flags| u16::from_ne_bytes(flags) & flag != 0)
    }

    /// Whether `xlp_info` has no bit outside `XLP_ALL_FLAGS`, and announces no empty continuation.
    pub(super) fn has_valid_flags(self) -> bool {
        !self.has_flag(!0x000F)
            && self.has_flag(XLP_FIRST_IS_CONTRECORD) == (self.continued_bytes() > 0)
    }

    /// `xlp_tli`: the timeline on which the page was begun.
    pub(super) fn timeline(self) -> Option<u32> {
        word(self.0, 4)
    }

    /// `xlp_pageaddr`: the LSN at which the page begins. In a recycled segment, it is an older one
    /// until the page is written.
    pub fn address(self) -> Option<u64> {
        field(self.0, 8).map(u64::from_ne_bytes)
    }

    /// `xlp_rem_len`: the remaining length of a record that began on an earlier page, or 0.
    pub fn continued_bytes(self) -> u64 {
        word(self.0, 16).filter(|_| self.has_flag(XLP_FIRST_IS_CONTRECORD)).map_or(0, u64::from)
    }

    /// Whether the page replaces the rest of a record that a crash left incomplete.
    pub(super) fn overwrites_record(self) -> bool {
        self.has_flag(XLP_FIRST_IS_OVERWRITE_CONTRECORD)
    }

    pub(super) fn size(self) -> u64 {
        if self.has_flag(XLP_LONG_HEADER) { FIRST_HEADER_BYTES } else { PAGE_HEADER_BYTES }
    }

    /// `xlp_sysid`, which only a segment's first page has.
    pub(super) fn system_id(self) -> Option<u64> {
        field(self.0, 24).filter(|_| self.has_flag(XLP_LONG_HEADER)).map(u64::from_ne_bytes)
    }

    /// `xlp_xlog_blcksz`, which only a segment's first page has. `None` for an impossible value.
    pub(super) fn page_bytes(self) -> Option<u64> {
        let bytes = word(self.0, 36).filter(|_| self.has_flag(XLP_LONG_HEADER))?;
        (bytes.is_power_of_two() && (PAGE_BYTES_MIN..=1 << 16).contains(&bytes))
            .then_some(bytes.into())
    }

    /// `xlp_seg_size`, which only a segment's first page has.
    pub fn segment_bytes(self) -> Option<u64> {
        word(self.0, 32).filter(|_| self.has_flag(XLP_LONG_HEADER)).map(u64::from)
    }
}

/// Builds a page at `address` that has no record and continues none. `first_page` is the first of a
/// segment of the same server.
pub(super) fn empty_page(
    sizes: WalSizes,
    first_page: &[u8],
    timeline: u32,
    address: u64,
) -> Vec<u8> {
    let header = sizes.header_len(address);
    let flags = if header == FIRST_HEADER_BYTES { XLP_LONG_HEADER } else { 0 };
    let mut page = first_page.to_vec();
    page[2..4].copy_from_slice(&flags.to_ne_bytes());
    page[4..8].copy_from_slice(&timeline.to_ne_bytes());
    page[8..16].copy_from_slice(&address.to_ne_bytes());
    page[16..20].fill(0);
    page[header as usize..].fill(0);
    page
}

/// Bytes that begin with an `XLogRecord`.
#[derive(Debug, Clone, Copy)]
pub(super) struct RecordHeader<'a>(pub &'a [u8]);

impl RecordHeader<'_> {
    /// `xl_tot_len`: the length including the header.
    pub fn total_bytes(self) -> Option<u64> {
        word(self.0, 0).map(u64::from)
    }

    pub fn xid(self) -> Option<u32> {
        word(self.0, 4)
    }

    /// `xl_prev`: the LSN at which the previous record begins.
    pub fn previous(self) -> Option<u64> {
        field(self.0, 8).map(u64::from_ne_bytes)
    }

    /// The resource manager, and its bits of `xl_info`.
    pub fn record_type(self) -> Option<(u8, u8)> {
        Some((*self.0.get(XL_RMID)?, self.0.get(XL_INFO)? & 0xF0))
    }

    /// The checksum covers the bytes after the header first, and then the header.
    fn checksum(self, body_crc: u32) -> Option<u32> {
        Some(crc32c::crc32c_append(body_crc, self.0.get(..XL_CRC)?))
    }

    /// Whether `xl_crc` is correct, given the CRC of the bytes after the header.
    pub fn matches_body(self, body_crc: u32) -> bool {
        word(self.0, XL_CRC).is_some_and(|stored| self.checksum(body_crc) == Some(stored))
    }

    fn body_crc(self) -> Option<u32> {
        self.0.get(RECORD_HEADER_BYTES..self.total_bytes()? as usize).map(crc32c::crc32c)
    }
}

/// Whether `bytes` begins with a whole record whose checksum is correct.
pub(super) fn is_intact_record(bytes: &[u8]) -> bool {
    let header = RecordHeader(bytes);
    header.body_crc().is_some_and(|crc| header.matches_body(crc))
}

/// Sets the resource manager and `xl_info` of the record that `bytes` begins with, and updates its
/// checksum. `None` if the record is not whole.
pub fn set_record_type(bytes: &mut [u8], record_type: (u8, u8)) -> Option<()> {
    let body_crc = RecordHeader(bytes).body_crc()?;
    (bytes[XL_RMID], bytes[XL_INFO]) = record_type;
    let checksum = RecordHeader(bytes).checksum(body_crc)?;
    bytes[XL_CRC..RECORD_HEADER_BYTES].copy_from_slice(&checksum.to_ne_bytes());
    Some(())
}
