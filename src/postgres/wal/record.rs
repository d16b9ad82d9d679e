//! A decoded WAL record, and the headers in its body (PostgreSQL's `access/xlogrecord.h`).

use quorate_domain::spec::MAJOR_MAX;
use quorate_types::Lsn;

use super::layout::{RECORD_HEADER_BYTES, RM_DBASE, RM_TBLSPC, RM_XACT, RM_XLOG, field, word};

const XLOG_CHECKPOINT_SHUTDOWN: u8 = 0x00;
const XLOG_SWITCH: u8 = 0x40;
const XLOG_TBLSPC_CREATE: u8 = 0x00;

// Record types of transactions.
pub const XLOG_XACT_COMMIT: u8 = 0x00;
const XLOG_XACT_PREPARE: u8 = 0x10;
pub const XLOG_XACT_ABORT: u8 = 0x20;
pub const XLOG_XACT_COMMIT_PREPARED: u8 = 0x30;
pub const XLOG_XACT_ABORT_PREPARED: u8 = 0x40;
pub const XLOG_XACT_OPMASK: u8 = 0x70;

const XLR_BLOCK_ID_DATA_SHORT: u8 = 255;
const XLR_BLOCK_ID_DATA_LONG: u8 = 254;
const XLR_BLOCK_ID_ORIGIN: u8 = 253;
const XLR_BLOCK_ID_TOPLEVEL_XID: u8 = 252;
const BKPBLOCK_HAS_IMAGE: u8 = 0x10;
const BKPBLOCK_SAME_REL: u8 = 0x80;
const BKPIMAGE_HAS_HOLE: u8 = 0x01;

/// A block that a record changes.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct BlockReference {
    pub tablespace: u32,
    pub database: u32,
    /// The relation's file number.
    pub file: u32,
    pub block: u32,
}

/// A complete WAL record whose checksum is correct.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Record {
    pub lsn: Lsn,
    /// The LSN after the record and its padding.
    pub end: Lsn,
    /// The end of the WAL before the record. A page header may lie between it and `lsn`.
    pub previous_end: Lsn,
    pub xid: u32,
    pub resource_manager: u8,
    /// The bits of `xl_info` that belong to the resource manager.
    pub info: u8,
    /// The length including the header.
    pub length: usize,
    /// The record from its header on, up to the decoder's limit.
    pub bytes: Vec<u8>,
}

impl Record {
    pub fn is_shutdown_checkpoint(&self) -> bool {
        (self.resource_manager, self.info) == (RM_XLOG, XLOG_CHECKPOINT_SHUTDOWN)
    }

    /// Whether the rest of the segment is padding.
    pub fn is_segment_switch(&self) -> bool {
        (self.resource_manager, self.info) == (RM_XLOG, XLOG_SWITCH)
    }

    /// Whether the record is a commit or a step of a two-phase commit, whose client is told that it
    /// is durable.
    pub fn is_acknowledged_to_client(&self) -> bool {
        self.resource_manager == RM_XACT
            && matches!(
                self.info & XLOG_XACT_OPMASK,
                XLOG_XACT_COMMIT
                    | XLOG_XACT_PREPARE
                    | XLOG_XACT_COMMIT_PREPARED
                    | XLOG_XACT_ABORT_PREPARED
            )
    }

    pub fn creates_tablespace(&self) -> bool {
        (self.resource_manager, self.info) == (RM_TBLSPC, XLOG_TBLSPC_CREATE)
    }

    /// A move to another tablespace writes the same record, but without a transaction ID.
    pub fn drops_database(&self, major: u32) -> bool {
        let info = if major >= 15 { 0x20 } else { 0x10 };
        (self.resource_manager, self.info) == (RM_DBASE, info) && self.xid != 0
    }

    /// Returns what was kept of the main data, or `None` if the record refers to a block.
    pub fn main_data(&self) -> Option<&[u8]> {
        // Only block references differ between versions.
        let (first, data) = self.contents(MAJOR_MAX)?;
        first.is_none().then_some(data)
    }

    /// Returns the first block reference, and what was kept of the main data.
    /// `None` if the headers are malformed, or too little of the record was kept.
    pub fn contents(&self, major: u32) -> Option<(Option<BlockReference>, &[u8])> {
        let (first, main_bytes) = self.headers(major)?;
        if main_bytes == 0 {
            return Some((first, &[]));
        }
        Some((first, self.bytes.get(self.length.checked_sub(main_bytes)?..)?))
    }

    /// Returns the first block reference. The page images after the headers need not have been kept.
    pub fn first_block(&self, major: u32) -> Option<BlockReference> {
        self.headers(major)?.0
    }

    /// Returns the first block reference, and the length of the main data.
    fn headers(&self, major: u32) -> Option<(Option<BlockReference>, usize)> {
        let bytes = &self.bytes;
        let half = |at| field(bytes, at).map(u16::from_ne_bytes).map(usize::from);
        let compression_bits = if major >= 15 { 0x1C } else { 0x02 };
        let (mut at, mut payload, mut first) = (RECORD_HEADER_BYTES, 0, None);
        let main_bytes = loop {
            if at + payload >= self.length {
                break 0;
            }
            match *bytes.get(at)? {
                XLR_BLOCK_ID_DATA_SHORT => break usize::from(*bytes.get(at + 1)?),
                XLR_BLOCK_ID_DATA_LONG => break word(bytes, at + 1)? as usize,
                XLR_BLOCK_ID_ORIGIN => at += 3,
                XLR_BLOCK_ID_TOPLEVEL_XID => at += 5,
                _ => {
                    let flags = *bytes.get(at + 1)?;
                    payload += half(at + 2)?;
                    at += 4;
                    if flags & BKPBLOCK_HAS_IMAGE != 0 {
                        payload += half(at)?;
                        let image = *bytes.get(at + 4)?;
                        let has_hole_length =
                            image & BKPIMAGE_HAS_HOLE != 0 && image & compression_bits != 0;
                        at += if has_hole_length { 7 } else { 5 };
                    }
                    if flags & BKPBLOCK_SAME_REL == 0 {
                        first.get_or_insert(BlockReference {
                            tablespace: word(bytes, at)?,
                            database: word(bytes, at + 4)?,
                            file: word(bytes, at + 8)?,
                            block: word(bytes, at + 12)?,
                        });
                        at += 12;
                    }
                    at += 4;
                }
            }
        };
        Some((first, main_bytes))
    }
}
