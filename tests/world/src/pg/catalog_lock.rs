//! An exclusive lock on `pg_authid`, as `VACUUM FULL` takes it (PostgreSQL's standby.c).
//!
//! A standby that has replayed the lock completes no login, but its open sessions continue. The
//! logins of the primary that holds the lock are not modeled as blocked.

use quorate_types::BootTime;

use super::server::{Server, ServerPhase};
use super::wal::{RecordKind, WalRecord};

/// Returns whether a standby holds the lock after it has replayed `record`, which follows `last`.
pub(super) fn is_held_after(was_held: bool, last: Option<WalRecord>, record: RecordKind) -> bool {
    match record {
        RecordKind::CatalogLock => true,
        RecordKind::CatalogUnlock => false,
        // A checkpoint releases the locks of the transactions that no longer run.
        RecordKind::Checkpoint { shutdown, .. } => {
            !shutdown && last.is_some_and(|last| last.kind == RecordKind::CatalogLock)
        }
        _ => was_held,
    }
}

impl Server {
    /// Starts or ends a transaction on a primary that keeps the catalog locked.
    pub fn set_catalog_lock(&mut self, now: BootTime, held: bool) {
        self.with_running(now, |live| {
            if matches!(live.run.phase, ServerPhase::Primary) && live.run.has_catalog_lock != held {
                live.run.has_catalog_lock = held;
                let kind = if held { RecordKind::CatalogLock } else { RecordKind::CatalogUnlock };
                let record = live.append(kind);
                live.request_flush(record.end);
            }
        });
    }

    /// Checks whether a replayed catalog lock blocks all logins, including those for replication.
    pub fn blocks_logins(&self) -> bool {
        self.run().is_some_and(|run| {
            run.has_catalog_lock
                && run.postmaster.alive
                && matches!(run.phase, ServerPhase::Standby)
        })
    }
}
