//! In-place point-in-time recovery (PITR) of a cluster: one member becomes primary from data
//! restored from a backup.
//!
//! The data is prepared next to the member's own, with its WAL truncated at the target, while the
//! cluster keeps running. The operation then swaps it in and grants the next epoch to that member
//! only:
//!
//! 1. The member reports that the restored data is present.
//! 2. The epoch is closed.
//! 3. The member sets its own data aside, moves the restored data into place, and is sealed.
//! 4. The next epoch is granted by operator override.
//!
//! The operation can be canceled until that grant. The member then puts its own data back, because
//! it may be needed to cover the previous epoch.

use quorate_types::{Epoch, MemberName};
use serde::{Deserialize, Serialize};

use crate::command::{Grant, Rejection};
use crate::desired::Desired;
use crate::observation::{Data, Restored};
use crate::place::Reached;
use crate::record::{DataMark, MemberRecord};
use crate::state::{ClusterState, Operation, OperationKind};

/// Record fields of the data that was set aside for a restore, kept while it may be put back.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct Displaced {
    /// ID of the restore operation.
    pub operation: u64,
    pub data: DataMark,
    /// Highest epoch that the data held as primary.
    pub held: Epoch,
    /// Last LSN known to be on disk.
    pub reached: Option<Reached>,
}

/// A member's next step in a restore.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Task {
    /// Check that the restored data is present and can be started.
    Look { operation: u64 },
    /// Set the member's data aside, and move the restored data into its place.
    Place { operation: u64 },
    /// Put the member's own data back.
    TakeBack {
        /// ID of the operation that set it aside.
        operation: u64,
    },
}

/// Returns the restore step that `member` must perform before anything else, given its desired
/// state.
pub fn task(
    state: &ClusterState,
    member: &MemberName,
    wanted: &Desired,
    record: &MemberRecord,
) -> Option<Task> {
    let own = state.restoring().filter(|(_, chosen)| *chosen == member).map(|(op, _)| op.id);
    let displaced = record.displaced.map(|d| d.operation);
    match (wanted, displaced) {
        // Another member is primary.
        (Desired::Follow(_), Some(operation)) => Some(Task::TakeBack { operation }),
        (Desired::Sealed { .. }, Some(operation)) => {
            let ended = state.operation.as_ref().is_none_or(|op| op.id != operation);
            let unfinished = record.data == DataMark::Replacing && own.is_some();
            match ended {
                true => Some(Task::TakeBack { operation }),
                false => unfinished.then_some(Task::Place { operation }),
            }
        }
        (Desired::Sealed { .. }, None) => own.map(|operation| Task::Place { operation }),
        (Desired::Follow(_) | Desired::Primary(_), None) => {
            own.map(|operation| Task::Look { operation })
        }
        _ => None,
    }
}

impl MemberRecord {
    /// Returns the restore status to report, as far as the record knows it.
    pub fn restored(&self) -> Option<Restored> {
        let operation = self.displaced?.operation;
        let placed = self.data != DataMark::Replacing;
        Some(Restored { operation, placed, problem: String::new() })
    }

    /// Records that the data is about to be set aside for this restore. The directory is unusable
    /// until the swap is complete.
    pub fn displace(&mut self, operation: u64) {
        if self.displaced.is_none_or(|d| d.operation != operation) {
            let (data, held, reached) = (self.data, self.held, self.reached);
            self.displaced = Some(Displaced { operation, data, held, reached });
        }
        (self.data, self.held, self.reached) = (DataMark::Replacing, Epoch(0), None);
        self.offered = false;
    }

    /// Records that the restored data is in place. It counts in no quorum, and can become primary
    /// only by operator override.
    pub fn take_restored(&mut self, data: &Data) {
        if let Data::Present { system_id } = data {
            self.system_id = Some(*system_id);
        }
        (self.data, self.offered) = (DataMark::Copied { source: Epoch(0), until: None }, true);
    }

    /// Records that the original data is back or, if it is lost, that the current data must be
    /// cloned again.
    pub fn take_back(&mut self, is_back: bool) {
        let Some(was) = self.displaced.take() else { return };
        self.offered = false;
        match is_back {
            true => (self.data, self.held, self.reached) = (was.data, was.held, was.reached),
            false => self.data = DataMark::Copied { source: Epoch(0), until: None },
        }
    }
}

impl ClusterState {
    /// Returns the running restore operation and its member, until it is granted an epoch.
    pub fn restoring(&self) -> Option<(&Operation, &MemberName)> {
        let op = self.operation.as_ref().filter(|op| op.epoch == self.epoch)?;
        match &op.kind {
            OperationKind::Restore { member } => Some((op, member)),
            _ => None,
        }
    }
}

/// During a restore, rejects any grant except to the restoring member for its restored data.
pub(super) fn expect_restored(state: &ClusterState, grant: &Grant) -> Result<(), Rejection> {
    let Some((op, member)) = state.restoring() else { return Ok(()) };
    let restored = grant.member == *member
        && grant.accept_data_loss == Some(op.id)
        && grant.uncounted.contains(member);
    if restored { Ok(()) } else { Err(Rejection::OperationUnderWay { id: op.id }) }
}

#[cfg(test)]
mod tests;
