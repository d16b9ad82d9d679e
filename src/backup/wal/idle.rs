//! Recognizes WAL without client activity, whose upload can be deferred: the agent's health check
//! writes and PostgreSQL's periodic records.
//!
//! Only a fixed list of record types qualifies. Any other record, and any WAL that cannot be
//! parsed, counts as client activity.

use std::time::Duration;

use quorate_postgres::sql::probe;
use quorate_postgres::wal::layout::{RM_LOGICAL_MESSAGE, RM_STANDBY, RM_XACT, RM_XLOG, field};
use quorate_postgres::wal::record::{Record, XLOG_XACT_COMMIT, XLOG_XACT_OPMASK};
use quorate_types::{Lsn, Timeline};

use super::WalSource;
use super::chunk::align_down;
use super::record::reader_at_page_of;

/// An idle primary uploads its WAL this often, so the newest WAL in a repository can be this old
/// with nothing missing.
pub const IDLE_UPLOAD_INTERVAL: Duration = Duration::from_secs(600);

/// Maximum amount of WAL without client activity whose upload is deferred. The agent's write probes
/// produce about 30 kB in ten minutes.
const IDLE_BYTES_MAX: u64 = 1 << 20;

const XLOG_CHECKPOINT_ONLINE: u8 = 0x10;
/// Marks the start of an online checkpoint since PostgreSQL 17. Unused before.
const XLOG_CHECKPOINT_REDO: u8 = 0xE0;
const XLOG_RUNNING_XACTS: u8 = 0x10;
/// Size of `xl_logical_message` without its text.
const MESSAGE_HEADER_BYTES: usize = 24;

/// Scans the WAL written since the last upload, for as long as it shows no client activity.
#[derive(Debug, Clone)]
pub(crate) struct IdleScanner {
    uploaded: Lsn,
    /// End LSN of the WAL scanned without finding client activity; `None` once any was found.
    scanned: Option<Lsn>,
    /// The first transaction ID that cannot have records in the WAL already uploaded. Commits of
    /// earlier transactions can matter to a restore.
    first_xid: u32,
    /// Transaction ID of the agent's write probe whose commit record has not been seen yet.
    open_probe: Option<u32>,
}

impl IdleScanner {
    /// Creates a scanner for idle WAL that starts at the LSN `uploaded`. `next_xid` is PostgreSQL's
    /// next transaction ID at a time when that LSN was already flushed.
    pub(crate) fn new(uploaded: Lsn, next_xid: u32) -> Self {
        Self { uploaded, scanned: Some(uploaded), first_xid: next_xid, open_probe: None }
    }

    /// Whether the WAL from the last upload to `flushed` is free of client activity. Blocks on file
    /// I/O.
    pub(crate) fn is_idle(&mut self, source: &WalSource, timeline: Timeline, flushed: Lsn) -> bool {
        // Standbys poll the repository while it lacks a completed segment.
        let is_small = flushed.0.saturating_sub(self.uploaded.0) <= IDLE_BYTES_MAX
            && align_down(flushed, source.segment_bytes) <= self.uploaded;
        let from = self.scanned.filter(|_| is_small);
        self.scanned = from.and_then(|from| self.scan(source, timeline, from, flushed));
        self.scanned.is_some()
    }

    fn scan(&mut self, source: &WalSource, timeline: Timeline, from: Lsn, to: Lsn) -> Option<Lsn> {
        if from == to {
            return Some(to);
        }
        let mut reader = reader_at_page_of(source, timeline, from);
        let mut scanned = from;
        while scanned < to {
            let record = reader.next_before(to).ok()??;
            if record.end <= from {
                continue;
            }
            // The background WAL writer flushes whole pages, so either end can lie inside a record.
            if record.previous_end != scanned || !self.accepts(&record) {
                return None;
            }
            scanned = record.end;
        }
        (scanned == to).then_some(to)
    }

    fn accepts(&mut self, record: &Record) -> bool {
        match (record.resource_manager, record.info) {
            (RM_XLOG, XLOG_CHECKPOINT_ONLINE | XLOG_CHECKPOINT_REDO)
            | (RM_STANDBY, XLOG_RUNNING_XACTS) => true,
            (RM_LOGICAL_MESSAGE, 0) if record.main_data().is_some_and(is_probe) => {
                self.open_probe = Some(record.xid);
                record.xid.wrapping_sub(self.first_xid).cast_signed() >= 0
            }
            (RM_XACT, info) if info & XLOG_XACT_OPMASK == XLOG_XACT_COMMIT => {
                self.open_probe.take() == Some(record.xid)
            }
            _ => false,
        }
    }
}

/// Whether the data of a logical message record is exactly the one that [`probe::write`] emits.
pub(super) fn is_probe(message: &[u8]) -> bool {
    let text = [probe::MESSAGE_PREFIX.as_bytes(), b"\0", probe::MESSAGE.as_bytes()].concat();
    let prefix_size = field(message, 8).map(u64::from_ne_bytes);
    prefix_size == Some(probe::MESSAGE_PREFIX.len() as u64 + 1)
        && message.get(MESSAGE_HEADER_BYTES..) == Some(&text[..])
}
