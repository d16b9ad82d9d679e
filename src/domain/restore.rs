//! A whole cluster back in time: a member goes on from data that was restored from a backup.
//!
//! The data was made ready beside the member's own, its log cut at the target, while the cluster went
//! on. The operation puts it into place and grants the next epoch to that member alone:
//!
//! ```text
//! the member has seen that the data is there -> the epoch is closed -> it puts its own data aside,
//! the other one into place, and is sealed -> the next epoch is granted on the operator's word
//! ```
//!
//! Until that grant it can be called off. Then the member puts its own data back: it may be what covers
//! the epoch before.

use quorate_types::{Epoch, MemberName};
use serde::{Deserialize, Serialize};

use crate::command::{Grant, Rejection};
use crate::desired::Desired;
use crate::observation::{Data, Restored};
use crate::place::Reached;
use crate::record::{DataMark, MemberRecord};
use crate::state::{ClusterState, Operation, OperationKind};

/// What a record said of data that was put aside for restored data, for as long as it may come back.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct Displaced {
    /// By which operation.
    pub operation: u64,
    /// What was known of it.
    pub data: DataMark,
    /// The epoch that it held.
    pub held: Epoch,
    /// How far it was.
    pub reached: Option<Reached>,
}

/// What a member does for the restore of its cluster.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Task {
    /// See whether restored data is there, and can be started.
    Look {
        /// For which operation.
        operation: u64,
    },
    /// Put its own data aside, and the restored data into its place.
    Place {
        /// For which operation.
        operation: u64,
    },
    /// Put its own data back.
    TakeBack {
        /// By which operation it was put aside.
        operation: u64,
    },
}

/// What `member` has to do for a restore now, before anything else, where it is asked to be `wanted`.
pub fn task(
    state: &ClusterState,
    member: &MemberName,
    wanted: &Desired,
    record: &MemberRecord,
) -> Option<Task> {
    let own = state.restoring().filter(|(_, chosen)| *chosen == member).map(|(op, _)| op.id);
    let displaced = record.displaced.map(|d| d.operation);
    match (wanted, displaced) {
        // Somebody else is primary.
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
    /// What is to be told of restored data, as far as the record knows of it.
    pub fn restored(&self) -> Option<Restored> {
        let operation = self.displaced?.operation;
        let placed = self.data != DataMark::Replacing;
        Some(Restored { operation, placed, problem: String::new() })
    }

    /// Notes that its data is about to be put aside for that of this operation. What is there is worth
    /// nothing until that is done.
    pub fn displace(&mut self, operation: u64) {
        if self.displaced.is_none_or(|d| d.operation != operation) {
            let (data, held, reached) = (self.data, self.held, self.reached);
            self.displaced = Some(Displaced { operation, data, held, reached });
        }
        (self.data, self.held, self.reached) = (DataMark::Replacing, Epoch(0), None);
        self.offered = false;
    }

    /// Notes that the restored data is in its place. It counts in no quorum: the operator's word alone
    /// lets it lead.
    pub fn take_restored(&mut self, data: &Data) {
        if let Data::Present { system_id } = data {
            self.system_id = Some(*system_id);
        }
        (self.data, self.offered) = (DataMark::Copied { source: Epoch(0), until: None }, true);
    }

    /// Notes that its own data is back, or, where it is gone, that what is there is to be copied anew.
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
    /// The restore under way that was granted no epoch yet, and whose data it is.
    pub fn restoring(&self) -> Option<(&Operation, &MemberName)> {
        let op = self.operation.as_ref().filter(|op| op.epoch == self.epoch)?;
        match &op.kind {
            OperationKind::Restore { member } => Some((op, member)),
            _ => None,
        }
    }
}

/// While restored data is to take over nobody else is granted the epoch, and not to other data.
pub(super) fn expect_restored(state: &ClusterState, grant: &Grant) -> Result<(), Rejection> {
    let Some((op, member)) = state.restoring() else { return Ok(()) };
    let restored = grant.member == *member
        && grant.accept_data_loss == Some(op.id)
        && grant.uncounted.contains(member);
    if restored { Ok(()) } else { Err(Rejection::OperationUnderWay { id: op.id }) }
}

#[cfg(test)]
mod tests;
