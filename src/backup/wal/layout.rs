//! The layout of WAL page and record headers, as in PostgreSQL's `access/xlog_internal.h` and
//! `access/xlogrecord.h`. It is the same in all supported versions, in the server's byte order.
//!
//! The accessors return `None` if the bytes end before the field does.

/// `XLOG_BLCKSZ`, a compile-time option of PostgreSQL that no package changes.
pub(super) const PAGE_BYTES: usize = 8192;
pub(super) const SHORT_PAGE_HEADER_BYTES: usize = 24;
/// Size of the header of a segment's first page.
pub(super) const LONG_PAGE_HEADER_BYTES: usize = 40;
pub(super) const XLP_FIRST_IS_CONTRECORD: u16 = 0x0001;
pub(super) const XLP_LONG_HEADER: u16 = 0x0002;

pub(super) const RECORD_HEADER_BYTES: usize = 24;
/// Alignment of WAL records, in bytes.
pub(super) const RECORD_ALIGNMENT: usize = 8;
/// Offset of `xl_crc`. The CRC covers the body, then the header up to here.
pub(super) const CRC_OFFSET: usize = 20;

pub(super) const RM_XLOG: u8 = 0;
pub(super) const RM_XACT: u8 = 1;

/// Returns the `N` bytes at `offset` of a WAL page or record, or `None` if the input is too short.
pub(super) fn field<const N: usize>(bytes: &[u8], offset: usize) -> Option<[u8; N]> {
    bytes.get(offset..)?.first_chunk().copied()
}

/// Bytes that begin with an `XLogPageHeaderData`.
#[derive(Clone, Copy)]
pub(super) struct PageHeader<'a>(pub(super) &'a [u8]);

impl PageHeader<'_> {
    /// Returns the flag bits of a WAL page header, `xlp_info`.
    pub(super) fn flags(self) -> Option<u16> {
        field(self.0, 2).map(u16::from_ne_bytes)
    }

    /// `xlp_pageaddr`: the LSN at which the page begins.
    pub(super) fn address(self) -> Option<u64> {
        field(self.0, 8).map(u64::from_ne_bytes)
    }

    /// `xlp_rem_len`: the remaining length of a record that began on an earlier page.
    pub(super) fn continued_bytes(self) -> Option<u32> {
        field(self.0, 16).map(u32::from_ne_bytes)
    }

    /// Returns the WAL segment size, `xlp_seg_size`. Only a long page header has it.
    pub(super) fn segment_bytes(self) -> Option<u32> {
        field(self.0, 32).map(u32::from_ne_bytes)
    }
}

/// Bytes that begin with an `XLogRecord`.
#[derive(Clone, Copy)]
pub(super) struct RecordHeader<'a>(pub(super) &'a [u8]);

impl RecordHeader<'_> {
    /// Returns the length of a WAL record including its header, `xl_tot_len`.
    pub(super) fn total_bytes(self) -> Option<u32> {
        field(self.0, 0).map(u32::from_ne_bytes)
    }

    /// Returns the transaction ID of a WAL record, `xl_xid`.
    pub(super) fn xid(self) -> Option<u32> {
        field(self.0, 4).map(u32::from_ne_bytes)
    }

    /// `xl_prev`: the LSN at which the previous record begins.
    pub(super) fn previous(self) -> Option<u64> {
        field(self.0, 8).map(u64::from_ne_bytes)
    }

    /// The resource manager's bits of `xl_info`.
    pub(super) fn info(self) -> Option<u8> {
        self.0.get(16).map(|info| info & 0xF0)
    }

    /// Returns the resource manager ID of a WAL record, `xl_rmid`.
    pub(super) fn resource_manager(self) -> Option<u8> {
        self.0.get(17).copied()
    }

    /// Returns the checksum of a WAL record, `xl_crc`.
    pub(super) fn crc(self) -> Option<u32> {
        field(self.0, CRC_OFFSET).map(u32::from_ne_bytes)
    }
}
