//! Simulated major version upgrade of data directories: converted catalogs, and relation files
//! linked under them.

use quorate_domain::state::upgrade::StopCheckpoint;
use quorate_types::{Lsn, SystemId, Timeline};

use super::data_dir::{DataDir, DbState};
use super::wal::{RecordKind, SEGMENT_SIZE, Wal, WalRecord, segment_start};

/// Offset of the first record in a WAL segment.
const SEGMENT_HEADER_BYTES: u64 = 40;

/// Catalogs that were converted from a stopped primary.
#[derive(Debug, Clone)]
pub struct ConvertedCatalogs {
    /// The old primary's shutdown checkpoint.
    pub checkpoint: StopCheckpoint,
    /// Start LSN of the new timeline.
    pub start: Lsn,
    /// The new data directory, as it is with the old primary's own files.
    expected: DataDir,
}

impl DataDir {
    /// Returns the latest checkpoint, if the server was shut down cleanly.
    pub fn stop_checkpoint(&self) -> Option<StopCheckpoint> {
        let control = &self.control;
        control.is_clean().then_some(StopCheckpoint {
            system_id: control.system_id,
            epoch: control.timeline.epoch(),
            lsn: control.checkpoint,
        })
    }

    /// Returns the last record of the newest timeline. Every change of a relation file changes it.
    pub fn last_record(&self) -> Option<WalRecord> {
        self.wal.timelines().last()?.1.records().last().copied()
    }
}

impl ConvertedCatalogs {
    /// Converts the catalogs of `old`. Returns `None` unless it was shut down as a primary.
    pub fn new(old: &DataDir, system_id: SystemId, major: u32) -> Option<Self> {
        let (checkpoint, last) = (old.stop_checkpoint()?, old.last_record()?);
        if old.control.state != DbState::ShutDown {
            return None;
        }
        let start = Lsn(segment_start(last.end).0 + SEGMENT_SIZE);
        let (timeline, redo) = (Timeline(last.timeline.0 + 1), Lsn(start.0 + SEGMENT_HEADER_BYTES));
        let mut new = DataDir { wal: Wal::default(), major, ..DataDir::initdb(system_id) };
        let next_xid = old.pages.next_xid();
        let first = RecordKind::Checkpoint { redo, shutdown: true, next_xid };
        new.wal.append(None, redo, timeline, first);
        new.wal.remove_before(start);
        new.histories.put(old.history(last.timeline).child(timeline, start));
        (new.control.checkpoint, new.control.redo, new.control.timeline) = (redo, redo, timeline);
        new.pages = old.pages.clone();
        Some(Self { checkpoint, start, expected: new })
    }

    pub fn system_id(&self) -> SystemId {
        self.expected.control.system_id
    }

    /// Returns the new data directory with the relation files of `old`. As in PostgreSQL, nothing
    /// rejects files that the catalogs were not converted for.
    pub fn link(&self, old: &DataDir) -> DataDir {
        let is_exact = old.stop_checkpoint() == Some(self.checkpoint)
            && old.pages.rows() == self.expected.pages.rows();
        let inexact = (!is_exact).then(|| "it was linked from data that was not exact".to_owned());
        let mismatch = old.mismatch.clone().or(inexact);
        DataDir { pages: old.pages.clone(), mismatch, ..self.expected.clone() }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_exact_data_links_without_a_mismatch() {
        let old = DataDir::initdb(SystemId(1));
        let catalogs = ConvertedCatalogs::new(&old, SystemId(2), 18).unwrap();
        let new = catalogs.link(&old);
        assert_eq!((new.mismatch, new.major, new.control.timeline), (None, 18, Timeline(2)));
        let mut crashed = old;
        crashed.control.state = DbState::InArchiveRecovery;
        assert!(catalogs.link(&crashed).mismatch.is_some());
        assert!(ConvertedCatalogs::new(&crashed, SystemId(2), 18).is_none());
    }
}
