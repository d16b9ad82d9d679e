//! Finds the last change in a database that logical decoding would pass to an output plugin.
//!
//! A slot whose `confirmed_flush_lsn` is behind the end of WAL has often missed nothing: the rest
//! may be checkpoints, catalog changes, other databases' changes, or Quorate's own messages. This
//! module reads the WAL itself, so it works with every plugin and on a stopped server. It does not
//! know a plugin's filters, such as publications, and so counts the changes of all tables.

use std::collections::BTreeSet;
use std::path::PathBuf;

use quorate_types::Lsn;

use crate::wal::decoder::{InvalidWal, WalDecoder};
use crate::wal::layout::{RM_HEAP, RM_HEAP2, RM_LOGICAL_MESSAGE, RM_XACT, word};
use crate::wal::reader::{Error, WalReader};
use crate::wal::record::{
    Record, XLOG_XACT_ABORT, XLOG_XACT_ABORT_PREPARED, XLOG_XACT_COMMIT, XLOG_XACT_COMMIT_PREPARED,
};

// Record types of `RM_HEAP2`.
const MULTI_INSERT: u8 = 0x50;
const NEW_CID: u8 = 0x70;
// Record types of `RM_HEAP`.
const INSERT: u8 = 0x00;
const DELETE: u8 = 0x10;
const UPDATE: u8 = 0x20;
const TRUNCATE: u8 = 0x30;
const HOT_UPDATE: u8 = 0x40;
const TYPE_MASK: u8 = 0x70;

// Flags that PostgreSQL sets only for tables that it decodes.
const INSERT_CONTAINS_NEW_TUPLE: u8 = 0x08;
const UPDATE_CONTAINS_NEW_TUPLE: u8 = 0x10;
const DELETE_CONTAINS_OLD: u8 = 0x06;

/// The prefix of Quorate's probes and barriers, which carry no data for consumers.
const OWN_MESSAGE_PREFIX: &[u8] = b"quorate\0";

/// The WAL directory of a primary.
#[derive(Debug, Clone)]
pub struct WalSource {
    pub dir: PathBuf,
    pub segment_bytes: u64,
    pub major: u32,
}

/// A resumable search for the changes of one database.
#[derive(Debug, Clone, Default)]
pub struct ChangeScan {
    database: u32,
    position: Lsn,
    last_change: Option<Lsn>,
    /// Transactions and subtransactions that have changes and have not ended.
    open: BTreeSet<u32>,
    /// File numbers of catalogs.
    catalogs: BTreeSet<u32>,
}

impl ChangeScan {
    pub fn new(database_oid: u32) -> Self {
        Self { database: database_oid, ..Self::default() }
    }

    /// Checks whether the WAL read so far has a change that a slot at `confirmed` has yet to send.
    pub fn has_unread(&self, confirmed: Lsn) -> bool {
        self.last_change.is_some_and(|lsn| lsn >= confirmed)
    }

    /// Checks whether a transaction with changes has not ended in the WAL read so far.
    pub fn has_open_changes(&self) -> bool {
        !self.open.is_empty()
    }

    /// Continues up to `until`, skipping the WAL before `restart`, the lowest `restart_lsn` of the
    /// database's slots. Stops early at a change that is unread even at `confirmed`, their highest
    /// `confirmed_flush_lsn`. Blocks on disk I/O.
    pub fn advance(
        &mut self,
        wal: &WalSource,
        restart: Lsn,
        confirmed: Lsn,
        until: Lsn,
    ) -> Result<(), Error> {
        let decoder = WalDecoder::at_record(self.position.max(restart), usize::MAX);
        let mut reader = WalReader::in_dir(decoder, wal.segment_bytes, &wal.dir)?;
        while !self.has_unread(confirmed)
            && let Some(record) = reader.next_before(until)?
        {
            self.apply(&record, wal.major).ok_or(InvalidWal(record.lsn))?;
            self.position = record.end;
        }
        Ok(())
    }

    /// Returns `None` if the record is malformed.
    fn apply(&mut self, record: &Record, major: u32) -> Option<()> {
        if ![RM_XACT, RM_HEAP, RM_HEAP2, RM_LOGICAL_MESSAGE].contains(&record.resource_manager) {
            return Some(());
        }
        let (block, data) = record.contents(major)?;
        let file = block.filter(|block| block.database == self.database).map(|block| block.file);
        let has_flag = |at: usize, flag: u8| Some(data.get(at)? & flag != 0);
        let is_change = match (record.resource_manager, record.info & TYPE_MASK, file) {
            (RM_HEAP, INSERT, Some(_)) => has_flag(2, INSERT_CONTAINS_NEW_TUPLE)?,
            (RM_HEAP2, MULTI_INSERT, Some(_)) => has_flag(0, INSERT_CONTAINS_NEW_TUPLE)?,
            (RM_HEAP, UPDATE | HOT_UPDATE, Some(_)) => has_flag(7, UPDATE_CONTAINS_NEW_TUPLE)?,
            // A table without a replica identity has no flag either.
            (RM_HEAP, DELETE, Some(file)) => {
                has_flag(7, DELETE_CONTAINS_OLD)? || !self.catalogs.contains(&file)
            }
            (RM_HEAP, TRUNCATE, _) => word(data, 0)? == self.database,
            // This record precedes every change of a catalog.
            (RM_HEAP2, NEW_CID, _) if word(data, 20)? == self.database => {
                self.catalogs.insert(word(data, 24)?);
                false
            }
            (RM_LOGICAL_MESSAGE, ..) => {
                let prefix = data.get(8 + 2 * size_of::<usize>()..)?;
                let is_change =
                    word(data, 0)? == self.database && !prefix.starts_with(OWN_MESSAGE_PREFIX);
                let is_transactional = has_flag(4, 1)?;
                if is_change && !is_transactional {
                    self.last_change = Some(record.lsn);
                }
                is_change && is_transactional
            }
            (
                RM_XACT,
                XLOG_XACT_COMMIT
                | XLOG_XACT_ABORT
                | XLOG_XACT_COMMIT_PREPARED
                | XLOG_XACT_ABORT_PREPARED,
                _,
            ) => {
                return self.end_transaction(record, data);
            }
            _ => false,
        };
        if is_change {
            self.open.insert(record.xid);
        }
        Some(())
    }

    fn end_transaction(&mut self, record: &Record, data: &[u8]) -> Option<()> {
        // A timestamp is followed by flags, and by the optional parts that they name.
        let parts = if record.info & 0x80 != 0 { word(data, 8)? } else { 0 };
        let database = if parts & 0x1 != 0 { Some(word(data, 12)?) } else { None };
        let mut has_changes = self.open.remove(&record.xid);
        if parts & 0x2 != 0 {
            let at = if database.is_some() { 20 } else { 12 };
            for index in 1..=word(data, at)? as usize {
                has_changes |= self.open.remove(&word(data, at + 4 * index)?);
            }
        }
        let is_sent = match record.info & TYPE_MASK {
            XLOG_XACT_COMMIT => has_changes,
            XLOG_XACT_ABORT => false,
            // A two-phase consumer waits for the outcome of a prepared transaction.
            _ => database.is_none_or(|database| database == self.database),
        };
        if is_sent {
            self.last_change = Some(record.lsn);
        }
        Some(())
    }
}
