//! In-place point-in-time recovery (PITR) of a cluster: one member becomes primary from data
//! restored from a backup.
//!
//! The data is prepared next to the member's own, with its WAL truncated at the target, while the
//! cluster keeps running. The operation then swaps it in and lets only that member become primary:
//!
//! 1. The member reports that the restored data is present.
//! 2. The epoch is closed: the current primary's lease is no longer renewed.
//! 3. The member sets its own data aside, moves the restored data into place, and is sealed.
//! 4. The member is granted the next epoch by operator override, which makes it primary.
//!
//! The operation can be canceled until that grant. The member then puts its own data back, because
//! a failover may need the previous epoch's commits from it.
//!
//! The grant is final. It ends the synchronous configurations that protected the previous data, so
//! that data is *superseded*: it has more WAL, but counts in no later failover.
//!
//! If the data is from before the last major version upgrade, the grant also reverts that upgrade.

use quorate_types::{Epoch, MemberName, SystemId};
use serde::{Deserialize, Serialize};

use crate::member::data_identity::DurableLsn;
use crate::member::desired::DesiredState;
use crate::member::member_record::{DataMark, MemberRecord};
use crate::mutant::{self, Mutant};
use crate::state::observation::{DataDirState, RestoredData, SealedState};
use crate::state::upgrade::restored_spec;
use crate::state::{ClusterState, Operation, OperationKind};

/// Describes a member for which [`ClusterState::is_superseded`] holds.
pub(crate) const SUPERSEDED: &str = "its data is from before the in-place restore";

/// The fields of a member's durable record that describe its original data, kept while that data is
/// set aside for a restore and may be put back.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct DisplacedData {
    /// ID of the restore operation.
    pub operation: u64,
    pub data: DataMark,
    /// Highest epoch in which the member was primary with the data that was set aside.
    pub held: Epoch,
    /// Last LSN known to be on disk in the data that was set aside for the restore.
    pub reached: Option<DurableLsn>,
    /// System identifier of the data that was set aside, if the restored data has another one.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub system_id: Option<SystemId>,
}

/// A member's next step in a restore.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum RestoreTask {
    /// Check that the restored data is present and can be started.
    Inspect { operation: u64 },
    /// Set the member's data aside, and move the restored data into its place.
    Install { operation: u64 },
    /// Stop PostgreSQL and make the restored data the member's own, because it was granted `epoch`,
    /// which was closed before the member accepted it.
    Keep { epoch: Epoch },
    /// Put the member's own data back.
    RollBack {
        /// ID of the restore operation that set the member's own data aside.
        operation: u64,
    },
}

/// Returns the restore step that `member` must perform before anything else, given its desired
/// state.
pub fn restore_task(
    state: &ClusterState,
    member: &MemberName,
    wanted: &DesiredState,
    record: &MemberRecord,
) -> Option<RestoreTask> {
    let own_restore =
        state.pending_restore().filter(|(_, chosen)| *chosen == member).map(|(op, _)| op.id);
    let displaced = record.displaced.map(|d| d.operation);
    match (wanted, displaced) {
        // Another member is primary.
        (DesiredState::Follow(_), Some(operation)) => Some(RestoreTask::RollBack { operation }),
        (DesiredState::Sealed { .. }, Some(operation))
            if state.restore_operation == Some(operation)
                && state.restored_epoch() == Some(state.epoch)
                && record.data != DataMark::Replacing
                && !mutant::without(Mutant::GrantedRestoreRollsBack) =>
        {
            Some(RestoreTask::Keep { epoch: state.epoch })
        }
        (DesiredState::Sealed { .. }, Some(operation)) => {
            let ended = state.operation.as_ref().is_none_or(|op| op.id != operation);
            let unfinished = record.data == DataMark::Replacing && own_restore.is_some();
            match ended {
                true => Some(RestoreTask::RollBack { operation }),
                false => unfinished.then_some(RestoreTask::Install { operation }),
            }
        }
        (DesiredState::Sealed { .. }, None) => {
            own_restore.map(|operation| RestoreTask::Install { operation })
        }
        (DesiredState::Follow(_) | DesiredState::Primary(_), None) => {
            own_restore.map(|operation| RestoreTask::Inspect { operation })
        }
        _ => None,
    }
}

impl MemberRecord {
    /// Returns the status of an in-place restore for the member's report, as far as its durable
    /// record knows it.
    pub fn restore_status(&self) -> Option<RestoredData> {
        let operation = self.displaced?.operation;
        let placed = self.data != DataMark::Replacing;
        Some(RestoredData { operation, placed, problem: String::new() })
    }

    /// Records that the data is about to be set aside for this restore. The directory is unusable
    /// until the swap is complete.
    pub fn displace(&mut self, operation: u64) {
        if self.displaced.is_none_or(|d| d.operation != operation) {
            let (data, held, reached) = (self.data, self.held, self.reached);
            self.displaced =
                Some(DisplacedData { operation, data, held, reached, system_id: None });
        }
        (self.data, self.held, self.reached) = (DataMark::Replacing, Epoch(0), None);
        self.offered = false;
    }

    /// Records that the restored data is in place. It counts in no quorum, and can become primary
    /// only by operator override.
    pub fn record_restored(&mut self, data: &DataDirState) {
        if let DataDirState::Present { system_id } = data {
            let replaced = self.system_id.replace(*system_id).filter(|old| old != system_id);
            if let Some(displaced) = &mut self.displaced {
                displaced.system_id = displaced.system_id.or(replaced);
            }
        }
        (self.data, self.offered) = (DataMark::Copied { source: Epoch(0), until: None }, true);
    }

    /// Records that the restored data was granted `epoch`, which is over.
    pub fn keep_restored(&mut self, epoch: Epoch) {
        self.accept(epoch);
        self.ended = self.ended.max(epoch);
    }

    /// Records, after an aborted in-place restore, that the member's original data is back or, if
    /// it is lost, that the member must be cloned again.
    pub fn undo_restore(&mut self, is_back: bool) {
        let Some(original) = self.displaced.take() else { return };
        self.offered = false;
        match is_back {
            true => {
                self.system_id = original.system_id.or(self.system_id);
                (self.data, self.held, self.reached) =
                    (original.data, original.held, original.reached)
            }
            false => self.data = DataMark::Copied { source: Epoch(0), until: None },
        }
    }
}

impl ClusterState {
    /// Returns the epoch that was granted to the data of the last in-place restore.
    fn restored_epoch(&self) -> Option<Epoch> {
        self.restore_operation.and(self.restored_after).map(Epoch::next)
    }

    /// Checks whether `sealed` has neither held an epoch nor received one's WAL since the last
    /// in-place restore. Only an operator's override can choose such data.
    pub fn is_superseded(&self, sealed: &SealedState) -> bool {
        self.restored_epoch().is_some_and(|epoch| sealed.held.max(sealed.wal_epoch) < epoch)
            && !mutant::without(Mutant::SupersededDataCounts)
    }

    /// If `record` describes restored data from before the last upgrade, returns this state without
    /// the parameters that the upgrade set. That data starts before the grant that removes them.
    pub fn for_restored_data(&self, record: &MemberRecord) -> Option<Box<Self>> {
        let upgrade = self.upgrade_in_effect().filter(|upgrade| {
            record.displaced.is_some()
                && record.system_id == Some(upgrade.package.checkpoint.system_id)
        })?;
        let spec = restored_spec(&self.spec, &upgrade.replaced_settings);
        Some(Box::new(Self { spec, ..self.clone() }))
    }

    /// Checks whether `sealed` is the restoring member, with data from before the last upgrade.
    pub fn restore_reverts_upgrade(&self, sealed: &SealedState) -> bool {
        self.pending_restore().is_some_and(|(_, member)| *member == sealed.member)
            && self.upgrade_in_effect().is_some_and(|upgrade| {
                sealed.system_id == Some(upgrade.package.checkpoint.system_id)
            })
    }

    /// Returns the running restore operation and the member that restores, until that member is
    /// chosen as primary.
    pub fn pending_restore(&self) -> Option<(&Operation, &MemberName)> {
        let op = self.operation.as_ref().filter(|op| op.epoch == self.epoch)?;
        match &op.kind {
            OperationKind::Restore { member } => Some((op, member)),
            _ => None,
        }
    }
}

#[cfg(test)]
mod tests;
