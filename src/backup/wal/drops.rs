//! Finds a recovery target that lies inside a `DROP DATABASE` or `DROP TABLESPACE`.
//!
//! Both destroy their object before they commit. `DROP DATABASE` marks the database invalid by an
//! in-place update, deletes its row, waits for a checkpoint, and removes its files. A recovery that
//! stops before the commit keeps an unusable object, so it must stop before the first of these
//! steps. `ALTER DATABASE SET TABLESPACE` removes files only after its commit.

pub(crate) mod reader;

use quorate_postgres::wal::layout::{
    RM_DBASE, RM_HEAP, RM_LOGICAL_MESSAGE, RM_TBLSPC, RM_XACT, RM_XLOG, field,
};
use quorate_postgres::wal::record::{
    BlockReference, Record, XLOG_XACT_ABORT, XLOG_XACT_ABORT_PREPARED, XLOG_XACT_COMMIT,
    XLOG_XACT_COMMIT_PREPARED, XLOG_XACT_OPMASK,
};
use quorate_types::Lsn;

use super::coverage::record::{XLOG_CHECKPOINT_SHUTDOWN, XLOG_END_OF_RECOVERY, leading_time};
use super::idle::is_probe;
use crate::restore::{RecoveryTarget, WallMicros};

const XLOG_RESTORE_POINT: u8 = 0x70;
const XLOG_XACT_HAS_INFO: u8 = 0x80;
const XLOG_HEAP_DELETE: u8 = 0x10;
const XLOG_HEAP_INPLACE: u8 = 0x70;
const XLOG_TBLSPC_DROP: u8 = 0x10;

const XACT_XINFO_HAS_DBINFO: u32 = 1 << 0;
const XACT_XINFO_HAS_SUBXACTS: u32 = 1 << 1;
const XACT_XINFO_HAS_RELFILELOCATORS: u32 = 1 << 2;
const XACT_XINFO_HAS_INVALS: u32 = 1 << 3;
const XACT_XINFO_HAS_TWOPHASE: u32 = 1 << 4;
const XACT_XINFO_HAS_DROPPED_STATS: u32 = 1 << 8;

/// `VACUUM` also updates `pg_database` in place. `DROP DATABASE` deletes the row after one WAL
/// flush, so an update is forgotten after this much WAL or time.
const UPDATE_BYTES_MAX: u64 = 32 << 20;
const UPDATE_MICROS_MAX: u64 = 30_000_000;

/// A block of a shared catalog, and a row's number in it.
type SharedRow = (BlockReference, u16);

/// The meaning of a WAL record for the search.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Effect<'a> {
    /// `pg_database` is the only shared catalog that is updated in place.
    UpdateInPlace(SharedRow),
    Delete(SharedRow),
    RemoveFiles,
    TransactionEnd {
        at: WallMicros,
        commits: bool,
    },
    WriteProbe,
    RestorePoint(&'a [u8]),
    /// Every open transaction has ended, without a record of its own.
    Restart,
}

fn effect(record: &Record, major: u32) -> Option<Effect<'_>> {
    let shared_row = |offset| {
        let (block, data) = record.contents(major)?;
        Some((block.filter(|block| block.database == 0)?, u16::from_ne_bytes(field(data, offset)?)))
    };
    Some(match (record.resource_manager, record.info) {
        (RM_HEAP, XLOG_HEAP_INPLACE) => Effect::UpdateInPlace(shared_row(0)?),
        (RM_HEAP, XLOG_HEAP_DELETE) => Effect::Delete(shared_row(4)?),
        (RM_DBASE, _) if record.drops_database(major) => Effect::RemoveFiles,
        (RM_TBLSPC, XLOG_TBLSPC_DROP) => Effect::RemoveFiles,
        (RM_XACT, info) => {
            let commits = match info & XLOG_XACT_OPMASK {
                XLOG_XACT_COMMIT | XLOG_XACT_COMMIT_PREPARED => true,
                XLOG_XACT_ABORT | XLOG_XACT_ABORT_PREPARED => false,
                _ => return None,
            };
            Effect::TransactionEnd { at: leading_time(record.main_data()?)?, commits }
        }
        (RM_LOGICAL_MESSAGE, _) if is_probe(record.main_data()?) => Effect::WriteProbe,
        (RM_XLOG, XLOG_RESTORE_POINT) => {
            Effect::RestorePoint(record.main_data()?.get(8..)?.split(|byte| *byte == 0).next()?)
        }
        (RM_XLOG, XLOG_CHECKPOINT_SHUTDOWN | XLOG_END_OF_RECOVERY) => Effect::Restart,
        _ => return None,
    })
}

/// Returns the prepared transaction that `record` commits or aborts. Its ID is not in the header,
/// but follows several optional arrays (PostgreSQL's `access/xact.h`).
fn prepared_xid(record: &Record, major: u32) -> Option<u32> {
    let operation = record.info & XLOG_XACT_OPMASK;
    if record.resource_manager != RM_XACT
        || record.info & XLOG_XACT_HAS_INFO == 0
        || ![XLOG_XACT_COMMIT_PREPARED, XLOG_XACT_ABORT_PREPARED].contains(&operation)
    {
        return None;
    }
    let data = record.main_data()?;
    let word = |at| field(data, at).map(u32::from_ne_bytes);
    let flags = word(8).filter(|flags| flags & XACT_XINFO_HAS_TWOPHASE != 0)?;
    let mut at = if flags & XACT_XINFO_HAS_DBINFO == 0 { 12 } else { 20 };
    for (flag, element_bytes) in [
        (XACT_XINFO_HAS_SUBXACTS, 4),
        (XACT_XINFO_HAS_RELFILELOCATORS, 12),
        (XACT_XINFO_HAS_DROPPED_STATS, if major >= 18 { 16 } else { 12 }),
        (XACT_XINFO_HAS_INVALS, 16),
    ] {
        if flags & flag != 0 {
            at += 4 + word(at)? as usize * element_bytes;
        }
    }
    word(at)
}

/// A `DROP DATABASE` or `DROP TABLESPACE` in the WAL.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct DropStart {
    pub xid: u32,
    /// The first record that damages the object.
    pub lsn: Lsn,
}

/// A recovery target that was moved to the start of a drop.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct EarlyStop {
    /// The first record that must not be replayed.
    pub(crate) before: Lsn,
    /// The transaction of the drop that contains the target.
    pub(crate) xid: u32,
    /// Number of client transactions that committed between `before` and the target.
    pub(crate) omitted_commits: u64,
}

/// The start of a record, and the number of client commits before it.
#[derive(Debug, Clone, Copy)]
struct Position {
    lsn: Lsn,
    commits: u64,
}

/// An in-place update that may turn out to be the start of a drop.
#[derive(Debug)]
struct RowUpdate {
    row: SharedRow,
    start: Position,
    bytes_since: u64,
    first_time_since: Option<WallMicros>,
}

#[derive(Debug)]
struct DropTransaction {
    xid: u32,
    start: Position,
    /// The record that ended it.
    end: Option<Lsn>,
}

/// Follows WAL records in order, up to a recovery target.
#[derive(Debug)]
pub(crate) struct DropSearch {
    target: RecoveryTarget,
    inclusive: bool,
    commits: u64,
    probe_xid: Option<u32>,
    updates: Vec<RowUpdate>,
    /// The open drops, and the ended ones that overlap them.
    drops: Vec<DropTransaction>,
    /// All drops so far.
    found: Vec<DropStart>,
    /// The point at which PostgreSQL would stop, once it is known.
    stop: Option<Position>,
}

impl DropSearch {
    pub(crate) fn new(target: RecoveryTarget, inclusive: bool) -> Self {
        let (updates, drops, found) = (Vec::new(), Vec::new(), Vec::new());
        Self { target, inclusive, commits: 0, probe_xid: None, updates, drops, found, stop: None }
    }

    pub(crate) fn found(&self) -> &[DropStart] {
        &self.found
    }

    /// Whether later records decide if those seen so far may be replayed.
    pub(crate) fn is_undecided(&self) -> bool {
        !self.updates.is_empty() || (self.stop.is_none() && !self.drops.is_empty())
    }

    pub(crate) fn has_reached_target(&self) -> bool {
        self.stop.is_some()
    }

    /// Whether no later record can change [`Self::early_stop`].
    pub(crate) fn is_finished(&self) -> bool {
        self.stop.is_some() && self.updates.is_empty()
    }

    pub(crate) fn observe(&mut self, record: &Record, major: u32) {
        let xid = prepared_xid(record, major).unwrap_or(record.xid);
        self.step(record.lsn, record.length as u64, xid, effect(record, major));
    }

    /// Records the end of the WAL, which is where recovery to a time without a later commit stops.
    pub(crate) fn observe_end(&mut self, lsn: Lsn) {
        if let RecoveryTarget::Time(_) = self.target {
            self.stop.get_or_insert(Position { lsn, commits: self.commits });
        }
    }

    /// If recovery stops at this record, returns whether it is replayed first.
    fn stops_at(&self, lsn: Lsn, xid: u32, effect: Option<Effect<'_>>) -> Option<bool> {
        match (&self.target, effect) {
            (RecoveryTarget::Lsn(target), _) => (lsn >= *target).then_some(self.inclusive),
            (RecoveryTarget::Time(target), Some(Effect::TransactionEnd { at, .. })) => {
                (at > *target || (at == *target && !self.inclusive)).then_some(false)
            }
            (RecoveryTarget::Transaction(target), Some(Effect::TransactionEnd { .. })) => {
                (target & 0xFFFF_FFFF == u64::from(xid)).then_some(self.inclusive)
            }
            (RecoveryTarget::Name(target), Some(Effect::RestorePoint(name))) => {
                (target.as_bytes() == name).then_some(true)
            }
            _ => None,
        }
    }

    fn step(&mut self, lsn: Lsn, bytes: u64, xid: u32, effect: Option<Effect<'_>>) {
        let start = Position { lsn, commits: self.commits };
        if let Some(effect) = effect {
            self.apply(start, xid, effect);
        }
        self.updates.retain_mut(|update| {
            update.bytes_since += bytes;
            update.bytes_since <= UPDATE_BYTES_MAX
        });
        self.stop = self.stop.or_else(|| match self.stops_at(lsn, xid, effect)? {
            true => Some(Position { lsn: Lsn(lsn.0 + 1), commits: self.commits }),
            false => Some(start),
        });
        let is_open = |one: &DropTransaction| one.end.is_none();
        if self.stop.is_none() && self.updates.is_empty() && !self.drops.iter().any(is_open) {
            self.drops.clear();
        }
    }

    fn add_drop(&mut self, xid: u32, start: Position) {
        if self.drops.iter().all(|one| one.xid != xid) {
            self.found.push(DropStart { xid, lsn: start.lsn });
        }
        self.drops.push(DropTransaction { xid, start, end: None });
    }

    fn apply(&mut self, start: Position, xid: u32, effect: Effect<'_>) {
        match effect {
            Effect::UpdateInPlace(row) => {
                self.updates.retain(|update| update.row != row);
                if self.stop.is_none() {
                    self.updates.push(RowUpdate {
                        row,
                        start,
                        bytes_since: 0,
                        first_time_since: None,
                    });
                }
            }
            Effect::Delete(row) => {
                if let Some(index) = self.updates.iter().position(|update| update.row == row) {
                    let start = self.updates.remove(index).start;
                    self.add_drop(xid, start);
                }
            }
            Effect::RemoveFiles => self.add_drop(xid, start),
            Effect::TransactionEnd { at, commits } => {
                self.commits += u64::from(commits && self.probe_xid != Some(xid));
                for ended in self.drops.iter_mut().filter(|one| one.xid == xid) {
                    ended.end = Some(start.lsn);
                }
                self.updates.retain_mut(|update| {
                    let first = update.first_time_since.get_or_insert(at);
                    at.0.saturating_sub(first.0) <= UPDATE_MICROS_MAX
                });
            }
            Effect::WriteProbe => self.probe_xid = Some(xid),
            Effect::RestorePoint(_) => {}
            Effect::Restart => {
                self.updates.clear();
                for ended in &mut self.drops {
                    ended.end.get_or_insert(start.lsn);
                }
            }
        }
    }

    /// Returns the last point before the target that is in no drop, unless that is the target.
    pub(crate) fn early_stop(&self) -> Option<EarlyStop> {
        let containing = |lsn| {
            self.drops
                .iter()
                .find(|one| one.start.lsn < lsn && one.end.is_none_or(|end| end >= lsn))
        };
        let stop = self.stop?;
        let last = containing(stop.lsn)?;
        let first =
            std::iter::successors(Some(last), |one| containing(one.start.lsn)).last()?.start;
        Some(EarlyStop {
            before: first.lsn,
            xid: last.xid,
            omitted_commits: stop.commits - first.commits,
        })
    }
}

#[cfg(test)]
mod tests {
    use super::Effect::{Delete, RemoveFiles, Restart, UpdateInPlace, WriteProbe};
    use super::*;

    #[test]
    fn only_targets_inside_a_drop_move_to_its_start() {
        let row = |n| (BlockReference { tablespace: 1664, database: 0, file: 1262, block: 0 }, n);
        let commit = |at| Effect::TransactionEnd { at: WallMicros(at), commits: true };
        let wal = [
            // VACUUM
            (10, 0, UpdateInPlace(row(1))),
            (20, 1, commit(20)),
            // Transaction 2 drops that database, and 5 begins to drop another meanwhile.
            (30, 0, UpdateInPlace(row(1))),
            (40, 3, commit(40)),
            (50, 2, Delete(row(1))),
            (60, 4, WriteProbe),
            (70, 4, commit(70)),
            (80, 0, UpdateInPlace(row(2))),
            (90, 2, RemoveFiles),
            (100, 2, commit(100)),
            (110, 5, Delete(row(2))),
            (120, 5, commit(120)),
            // A crash interrupts a drop.
            (130, 6, RemoveFiles),
            (140, 0, Restart),
            (150, 7, commit(150)),
        ];
        let (time, xid) = (|at| RecoveryTarget::Time(WallMicros(at)), RecoveryTarget::Transaction);
        for (target, inclusive, expected) in [
            (xid(1), true, None),
            (time(25), true, Some((30, 0))),
            (RecoveryTarget::Lsn(Lsn(30)), true, Some((30, 0))),
            (RecoveryTarget::Lsn(Lsn(30)), false, None),
            (xid(2), false, Some((30, 1))),
            (xid(5), false, Some((30, 2))),
            (xid(5), true, None),
            (xid(7), false, None),
        ] {
            let mut search = DropSearch::new(target.clone(), inclusive);
            for (lsn, xid, effect) in wal {
                if !search.is_finished() {
                    search.step(Lsn(lsn), 10, xid, Some(effect));
                }
            }
            let found = search.early_stop().map(|stop| (stop.before.0, stop.omitted_commits));
            assert_eq!(found, expected, "{target:?}, inclusive: {inclusive}");
        }
    }
}
