//! Simulated data directory: control file, WAL, replication slots and rows as stored on disk.

use std::collections::BTreeMap;

use quorate_types::{Lsn, SystemId, Timeline};

use super::settings::Settings;
use super::timeline_history::{HistoryFiles, TimelineHistory};
use super::wal::{RecordKind, Wal, WalRecord, Xid};
use crate::check::RowSet;

/// Major version that `initdb` creates.
pub const INITIAL_MAJOR: u32 = 15;
/// First LSN of a freshly initialized data directory.
const FIRST_LSN: Lsn = Lsn(SEGMENT_ONE + 40);
const SEGMENT_ONE: u64 = super::wal::SEGMENT_SIZE;

/// Database cluster state as recorded in `pg_control`.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum DbState {
    /// Cleanly shut down as a primary.
    ShutDown,
    /// Cleanly shut down as a standby.
    ShutDownInRecovery,
    /// Killed during shutdown.
    ShuttingDown,
    /// In crash recovery, or killed during it.
    InCrashRecovery,
    /// A standby, running or killed.
    InArchiveRecovery,
    /// A primary, running or killed.
    InProduction,
}

/// Contents of `pg_control`.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ControlFile {
    pub system_id: SystemId,
    pub state: DbState,
    /// Start LSN of the latest checkpoint record.
    pub checkpoint: Lsn,
    /// LSN at which recovery starts.
    pub redo: Lsn,
    /// Timeline of the latest checkpoint.
    pub timeline: Timeline,
    /// Minimum recovery point, from which a standby is consistent; 0/0 for a primary.
    pub min_recovery: Lsn,
    /// Timeline of the minimum recovery point; 0 for a primary.
    pub min_recovery_timeline: Timeline,
    /// Start LSN of a backup whose end has not been replayed yet; 0/0 if there is none.
    pub backup_start: Lsn,
    /// End LSN of that backup, if it was taken from a standby.
    pub backup_end: Lsn,
}

impl ControlFile {
    /// Returns the newest timeline in the control file. The search for a newer timeline starts
    /// there.
    pub fn newest_timeline(&self) -> Timeline {
        self.timeline.max(self.min_recovery_timeline)
    }

    /// Checks whether the server was shut down cleanly.
    pub fn is_clean(&self) -> bool {
        matches!(self.state, DbState::ShutDown | DbState::ShutDownInRecovery)
    }
}

/// Table contents: committed rows and the inserts of open transactions.
#[derive(Debug, Clone, Default)]
pub struct Pages {
    rows: RowSet,
    uncommitted: BTreeMap<Xid, Vec<u64>>,
    next_xid: Xid,
}

impl Pages {
    /// Returns all committed rows.
    pub fn rows(&self) -> &RowSet {
        &self.rows
    }

    pub fn next_xid(&self) -> Xid {
        self.next_xid
    }

    pub fn open_xids(&self) -> impl Iterator<Item = Xid> {
        self.uncommitted.keys().copied()
    }

    /// Applies a WAL record. Applying it twice in a row has the same effect as applying it once.
    pub fn apply(&mut self, kind: RecordKind) {
        match kind {
            RecordKind::Insert { xid, value } => {
                self.next_xid = self.next_xid.max(xid + 1);
                self.uncommitted.entry(xid).or_default().push(value);
            }
            RecordKind::Commit { xid } => {
                self.next_xid = self.next_xid.max(xid + 1);
                for value in self.uncommitted.remove(&xid).unwrap_or_default() {
                    self.rows.insert(value);
                }
            }
            RecordKind::Abort { xid } => _ = self.uncommitted.remove(&xid),
            RecordKind::Checkpoint { shutdown, next_xid, .. } => {
                self.next_xid = self.next_xid.max(next_xid);
                if shutdown {
                    self.uncommitted.clear();
                }
            }
            RecordKind::EndOfRecovery { .. } => self.uncommitted.clear(),
            RecordKind::BackupEnd { .. }
            | RecordKind::Message
            | RecordKind::ExclusiveLock
            | RecordKind::CatalogLock
            | RecordKind::CatalogUnlock
            | RecordKind::Bulk { .. } => {}
        }
    }

    /// Returns the values that the open transaction `xid` has inserted so far.
    pub fn uncommitted(&self, xid: Xid) -> &[u64] {
        self.uncommitted.get(&xid).map(Vec::as_slice).unwrap_or_default()
    }

    /// Discards all open transactions, once no backend is left that could commit them.
    pub fn discard_uncommitted(&mut self) {
        self.uncommitted.clear();
    }
}

/// A replication slot.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Slot {
    /// The slot's `restart_lsn`, from which WAL is retained; `None` if the slot was never used.
    pub restart_lsn: Option<Lsn>,
    /// The `restart_lsn` saved on disk, which is the value after a crash.
    pub saved_restart_lsn: Option<Lsn>,
    /// PID of the process that holds the slot.
    pub active_pid: Option<u64>,
    /// Whether the slot is dropped when its connection closes.
    pub temporary: bool,
    /// Whether the slot holds back the removal of dead rows.
    pub holds_xmin: bool,
}

/// Contents of `backup_label`, which is present after a base backup or a rewind.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct BackupLabel {
    /// Checkpoint from which recovery starts.
    pub checkpoint: Lsn,
    /// LSN at which replay starts.
    pub redo: Lsn,
    /// Timeline of the checkpoint and the redo LSN.
    pub timeline: Timeline,
    /// Whether a [`RecordKind::BackupEnd`] record marks the end of the backup. Otherwise the
    /// control file's minimum recovery point does.
    pub end_by_record: bool,
}

/// A data directory.
#[derive(Debug, Clone)]
pub struct DataDir {
    /// `pg_control`.
    pub control: ControlFile,
    /// `pg_wal`.
    pub wal: Wal,
    /// Timeline history files.
    pub histories: HistoryFiles,
    /// `standby.signal`.
    pub standby_signal: bool,
    /// `backup_label`.
    pub label: Option<BackupLabel>,
    /// Replication slots by name.
    pub slots: BTreeMap<String, Slot>,
    /// Settings in the configuration files, which a running server may not have loaded yet.
    pub conf: Settings,
    /// Rows as flushed by the latest checkpoint or restartpoint, or as copied.
    pub pages: Pages,
    /// Reason why the directory is corrupt, after an interrupted copy or rewind. Nothing prevents a
    /// server from starting on it, and the result is undefined.
    pub corruption: Option<String>,
    /// Reason why the relation files do not match the catalogs and the WAL. A server starts on them
    /// without an error, and copies inherit the mismatch.
    pub mismatch: Option<String>,
    /// `PG_VERSION`.
    pub major: u32,
}

impl DataDir {
    /// Simulates `initdb`: one timeline, one checkpoint, no rows.
    pub fn initdb(system_id: SystemId) -> Self {
        let mut wal = Wal::default();
        let timeline = Timeline(1);
        let first = RecordKind::Checkpoint { redo: FIRST_LSN, shutdown: true, next_xid: 3 };
        let record: WalRecord = wal.append(None, FIRST_LSN, timeline, first);
        let mut pages = Pages::default();
        pages.apply(record.kind);
        let control = ControlFile {
            system_id,
            state: DbState::ShutDown,
            checkpoint: record.start,
            redo: record.start,
            timeline,
            min_recovery: Lsn(0),
            min_recovery_timeline: Timeline(0),
            backup_start: Lsn(0),
            backup_end: Lsn(0),
        };
        Self {
            control,
            wal,
            histories: HistoryFiles::default(),
            standby_signal: false,
            label: None,
            slots: BTreeMap::new(),
            conf: Settings::default(),
            pages,
            corruption: None,
            mismatch: None,
            major: INITIAL_MAJOR,
        }
    }

    pub fn history(&self, timeline: Timeline) -> TimelineHistory {
        self.histories.history_of(timeline)
    }
}
