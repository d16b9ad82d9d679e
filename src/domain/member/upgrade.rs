//! A member's steps in a major version upgrade. See [`crate::state::upgrade`].
//!
//! These steps take precedence over [`crate::member::reconcile`], which never starts data with a
//! former system identifier.

use std::collections::BTreeSet;

use quorate_types::{Epoch, MemberName, SystemId};
use serde::{Deserialize, Serialize};

use crate::member::desired::DesiredState;
use crate::member::member_record::{DataMark, MemberRecord};
use crate::member::reconcile::{LocalState, ProcessState};
use crate::member::restore::{RestoreTask, restore_task};
use crate::mutant::{self, Mutant};
use crate::state::observation::{DataDirState, SealedState};
use crate::state::upgrade::{
    CommittedUpgrade, MemberStep, Package, StopCheckpoint, UpgradeProgress, UpgradeStage,
};
use crate::state::{CloseReason, ClusterState};

/// An exchange of the data directory. It is recorded before it begins, and resumed after a crash.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct DataSwap {
    /// ID of the upgrade operation.
    pub operation: u64,
    /// System identifier of the data that is put in place.
    pub system_id: SystemId,
    /// The epoch whose WAL that data has completely.
    pub epoch: Epoch,
    pub direction: SwapDirection,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum SwapDirection {
    /// Install the new data.
    Forward {
        /// Whether it shares its files with the old data through hard links.
        shares_files: bool,
    },
    /// Put the old data back.
    Back,
}

/// A member's exact data from before an upgrade.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct OldData {
    /// ID of the upgrade operation.
    pub operation: u64,
    /// Whether its files are hard links of the new data's, so that any write destroys it.
    pub shares_files: bool,
    /// For data that is still in place: ID of the reversal during which the member leaves it there.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub held_for: Option<u64>,
}

impl OldData {
    pub fn new(operation: u64, shares_files: bool) -> Self {
        Self { operation, shares_files, held_for: None }
    }

    /// Describes data that is held in place. It may be hard-linked once `reversal` is aborted.
    pub fn held(operation: u64, reversal: u64) -> Self {
        Self { operation, shares_files: true, held_for: Some(reversal) }
    }

    /// Checks whether the reversal for which the data is held may be running.
    fn is_held(&self, state: &ClusterState) -> bool {
        self.held_for.is_some_and(|id| {
            id >= state.next_operation || state.pending_revert().is_some_and(|op| op.id == id)
        })
    }

    /// Checks whether the cluster's last upgrade can be reverted to this data.
    pub fn is_way_back(&self, state: &ClusterState) -> bool {
        let Some(upgrade) = &state.upgrade else { return false };
        // Nothing writes to the new data before an epoch is granted to it.
        let is_unwritten = upgrade.reverted_after.unwrap_or(state.epoch) == upgrade.package.epoch();
        let is_in_place =
            self.is_held(state) || self.held_for.and(upgrade.reverted_after).is_some();
        upgrade.operation == self.operation
            && !upgrade.finished
            && (!self.shares_files
                || is_unwritten
                || is_in_place
                || mutant::without(Mutant::LinkedDataIsWayBack))
    }
}

/// A member's next step in an upgrade.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum UpgradeTask {
    /// Convert a copy of the stopped primary's catalogs to major version `to`.
    Convert { operation: u64, to: u32, accept_slot_loss: bool },
    /// Stop PostgreSQL and check that the data is exact. Then build the new data directory beside
    /// it, unless the member is kept back.
    Link { operation: u64, to: u32, package: Package, keep_back: bool },
    /// Stop PostgreSQL, check that the data is exact, and record it as `old`.
    Hold { old: OldData, package: Package },
    /// Stop PostgreSQL and exchange the data directory.
    Swap(DataSwap),
    /// Stop streaming, and replay the remaining WAL of the old version.
    Seal { promise: Epoch },
    /// Stop PostgreSQL and mark the data as replaceable by a clone.
    Discard,
    /// Remove the old data from the member's record, because it is no longer a way back.
    ForgetOldData,
    /// Keep PostgreSQL stopped.
    StayStopped,
}

/// Checks whether data that stopped at `checkpoint` has exactly the old primary's content.
pub fn is_exact(checkpoint: Option<StopCheckpoint>, package: &Package) -> bool {
    checkpoint == Some(package.checkpoint)
        || (checkpoint.is_some() && mutant::without(Mutant::InexactIsLinked))
}

/// Checks whether a sealed standby has replayed the shutdown checkpoint, which is the last record
/// of its epoch.
pub(crate) fn has_replayed(sealed: &SealedState, package: &Package) -> bool {
    (sealed.wal_epoch == package.checkpoint.epoch && sealed.lsn > package.checkpoint.lsn)
        || mutant::without(Mutant::InexactIsLinked)
}

/// Returns the upgrade step that `member` must perform before anything else. `progress` is what
/// this run of its agent has done since PostgreSQL last started.
pub fn upgrade_task(
    state: &ClusterState,
    member: &MemberName,
    desired: &DesiredState,
    local: &LocalState,
    progress: Option<&UpgradeProgress>,
) -> Option<UpgradeTask> {
    // An epoch held here must end first, with proof.
    let holds_epoch = matches!(local.process, ProcessState::Primary { .. } | ProcessState::Exiting);
    let record = &local.record;
    if let Some(swap) = record.swap.filter(|_| !holds_epoch) {
        return Some(UpgradeTask::Swap(swap));
    }
    // An in-place restore owns the data directory, and either of its two may be former data.
    let restore = restore_task(state, member, desired, record);
    if record.displaced.is_some() || matches!(restore, Some(RestoreTask::Install { .. })) {
        return None;
    }
    if let Some(old) = record.old_data {
        let is_pending = state.pending_upgrade().is_some_and(|(op, _)| op.id == old.operation);
        // A state from before the upgrade does not know it yet.
        let is_known = old.operation < state.next_operation;
        match state.upgrade.as_ref().filter(|_| old.is_way_back(state)) {
            Some(upgrade) if upgrade.reverted_after.is_some() && !holds_epoch => {
                let StopCheckpoint { system_id, epoch, .. } = upgrade.package.checkpoint;
                let (operation, direction) = (old.operation, SwapDirection::Back);
                return Some(UpgradeTask::Swap(DataSwap {
                    operation,
                    system_id,
                    epoch,
                    direction,
                }));
            }
            None if is_known && !is_pending => return Some(UpgradeTask::ForgetOldData),
            _ => {}
        }
    }
    let DataDirState::Present { system_id } = local.data else {
        // A clone is refused as long as the record names another system identifier.
        let is_former = record.system_id.is_some_and(|id| state.is_former_system(id));
        let is_due = local.data != DataDirState::Unknown
            && matches!(desired, DesiredState::Follow(_))
            && !holds_epoch;
        return (is_former && is_due).then_some(UpgradeTask::Discard);
    };
    if holds_epoch {
        return None;
    }
    let step = |id: u64| progress.filter(|p| p.operation == id).map(|p| &p.step);
    if state.is_former_system(system_id) {
        let upgrade = state.upgrade_in_effect().filter(|upgrade| {
            upgrade.package.checkpoint.system_id == system_id && record.has_intact(system_id)
        });
        let linking =
            upgrade.and_then(|u| after_commit(u, member, desired, local, step(u.operation)));
        let holding = upgrade.and_then(|u| hold_for_reversal(state, u, record, linking.as_ref()));
        return holding.or(linking).or_else(|| replace_former_data(desired, local));
    }
    let (op, upgrade) = state.pending_upgrade().filter(|_| state.primary_stopped_for_upgrade())?;
    if !record.has_intact(system_id) || Some(system_id) != state.system_id {
        return None;
    }
    let (operation, request) = (op.id, &upgrade.request);
    match (&upgrade.stage, step(operation)) {
        (UpgradeStage::Converting, _) if *member != upgrade.primary => None,
        (UpgradeStage::Converting, Some(MemberStep::Converted(_) | MemberStep::Failed { .. })) => {
            Some(UpgradeTask::StayStopped)
        }
        (UpgradeStage::Converting, _) => {
            let (to, accept_slot_loss) = (request.to, request.accept_slot_loss);
            Some(UpgradeTask::Convert { operation, to, accept_slot_loss })
        }
        (UpgradeStage::Linking(package), Some(MemberStep::Ready(ready))) => {
            Some(match mutant::without(Mutant::SwapsBeforeCommit) {
                true => UpgradeTask::Swap(forward(operation, package, ready.shares_files)),
                false => UpgradeTask::StayStopped,
            })
        }
        (UpgradeStage::Linking(_), Some(MemberStep::Failed { .. })) => None,
        (UpgradeStage::Linking(package), _) => {
            let may_be_exact = match &local.process {
                ProcessState::Sealed { position: Some(at), .. } => has_replayed(at, package),
                process => *process == ProcessState::Down,
            };
            let keep_back = request.keep_back.as_ref() == Some(member);
            let (to, package) = (request.to, package.clone());
            may_be_exact.then_some(UpgradeTask::Link { operation, to, package, keep_back })
        }
        (UpgradeStage::Checking | UpgradeStage::Committed, _) => None,
    }
}

fn forward(operation: u64, package: &Package, shares_files: bool) -> DataSwap {
    let (system_id, epoch) = (package.system_id, package.epoch());
    DataSwap { operation, system_id, epoch, direction: SwapDirection::Forward { shares_files } }
}

/// Returns the next step for intact data from before a committed upgrade, or `None` if it cannot be
/// linked.
fn after_commit(
    upgrade: &CommittedUpgrade,
    member: &MemberName,
    desired: &DesiredState,
    local: &LocalState,
    step: Option<&MemberStep>,
) -> Option<UpgradeTask> {
    let (operation, package) = (upgrade.operation, &upgrade.package);
    if upgrade.keep_back.as_ref() == Some(member) {
        return Some(UpgradeTask::StayStopped);
    }
    let link = || UpgradeTask::Link {
        operation,
        to: upgrade.to,
        package: package.clone(),
        keep_back: false,
    };
    match (step, &local.process) {
        (Some(MemberStep::Ready(ready)), ProcessState::Down) => {
            Some(UpgradeTask::Swap(forward(operation, package, ready.shares_files)))
        }
        // Without a primary there is nothing to clone, so a failed attempt is repeated.
        (Some(MemberStep::Failed { .. }), _) if matches!(desired, DesiredState::Follow(_)) => None,
        (_, ProcessState::Down) => Some(link()),
        (_, ProcessState::Sealed { position: Some(at), .. }) => {
            has_replayed(at, package).then(link)
        }
        // A delayed standby may have received the checkpoint without having replayed it.
        _ => Some(UpgradeTask::Seal { promise: package.epoch() }),
    }
}

/// Returns the step that replaces `next` during a reversal, which may need the data that is still in
/// place. The member that has the package may be lost.
fn hold_for_reversal(
    state: &ClusterState,
    upgrade: &CommittedUpgrade,
    record: &MemberRecord,
    next: Option<&UpgradeTask>,
) -> Option<UpgradeTask> {
    if record.old_data.is_some_and(|old| old.is_held(state)) {
        return (!mutant::without(Mutant::HeldDataIsUpgraded)).then_some(UpgradeTask::StayStopped);
    }
    let old = OldData::held(upgrade.operation, state.pending_revert()?.id);
    matches!(next?, UpgradeTask::Link { .. } | UpgradeTask::Swap(_))
        .then(|| UpgradeTask::Hold { old, package: upgrade.package.clone() })
}

/// Returns the next step for data with a former system identifier that cannot be linked. It is kept
/// until there is a primary to clone, because the upgrade may still be reverted.
fn replace_former_data(desired: &DesiredState, local: &LocalState) -> Option<UpgradeTask> {
    let record = &local.record;
    let is_discarded = record.data == DataMark::Replacing && record.system_id.is_none();
    match desired {
        DesiredState::Follow(_) if is_discarded && local.process == ProcessState::Down => None,
        DesiredState::Follow(_) => Some(UpgradeTask::Discard),
        DesiredState::Sealed { promise } if mutant::without(Mutant::OldDataCounts) => {
            let is_sealed = matches!(local.process, ProcessState::Sealed { position: Some(_), .. });
            (is_sealed && record.promised < *promise)
                .then_some(UpgradeTask::Seal { promise: *promise })
        }
        _ => Some(UpgradeTask::StayStopped),
    }
}

/// The upgrade files that a member must keep. Those of other operations can be deleted.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct RetainedFiles {
    /// Operations from this ID on are unknown, so their files are kept.
    pub unknown_from: u64,
    /// Operations whose files are all kept, including old data.
    pub all: BTreeSet<u64>,
    /// An operation whose package is kept for late members and for backups.
    pub package: Option<u64>,
}

/// Returns the upgrade files that a member with this record must keep.
pub fn retained_files(state: &ClusterState, record: &MemberRecord) -> RetainedFiles {
    let in_effect = state.upgrade_in_effect();
    let not_swapped =
        in_effect.filter(|upgrade| record.system_id != Some(upgrade.package.system_id));
    let is_upgrade =
        |op: &&crate::state::Operation| matches!(op.kind, crate::state::OperationKind::Upgrade(_));
    let all = [
        state.operation.as_ref().filter(is_upgrade).map(|op| op.id),
        not_swapped.map(|upgrade| upgrade.operation),
        record.swap.map(|swap| swap.operation),
        record.old_data.map(|old| old.operation),
    ];
    RetainedFiles {
        unknown_from: state.next_operation,
        all: all.into_iter().flatten().collect(),
        package: in_effect.map(|upgrade| upgrade.operation),
    }
}

impl MemberRecord {
    /// Checks whether the record describes data with this system identifier that counts in quorums.
    /// If it does not, the directory may be an old snapshot that lacks acknowledged commits.
    fn has_intact(&self, system_id: SystemId) -> bool {
        self.data == DataMark::Intact && self.system_id == Some(system_id)
    }

    /// Records that the data directory was exchanged.
    pub fn finish_swap(&mut self, swap: DataSwap) {
        self.swap = None;
        self.system_id = Some(swap.system_id);
        (self.data, self.offered) = (DataMark::Intact, false);
        // Exact data has every commit of its last epoch, like that epoch's primary.
        self.held = Epoch(0);
        self.hold(swap.epoch);
        self.ended = self.ended.max(swap.epoch);
        self.promised = self.promised.max(swap.epoch);
        // Tablespace directories are named after the major version.
        self.parts.clear();
        match swap.direction {
            SwapDirection::Forward { shares_files } => {
                self.old_data = Some(OldData::new(swap.operation, shares_files));
            }
            SwapDirection::Back => (self.old_data, self.reached) = (None, None),
        }
    }

    /// Records that the data belongs to a former system identifier and is to be re-cloned.
    pub fn discard_former_data(&mut self) {
        (self.data, self.system_id, self.offered) = (DataMark::Replacing, None, false);
        (self.held, self.reached, self.old_data) = (Epoch(0), None, None);
    }
}

impl ClusterState {
    /// Checks whether the primary has shut down on request, and is proven to have stopped.
    pub fn primary_stopped_for_upgrade(&self) -> bool {
        self.tenure.as_ref().is_some_and(|tenure| {
            tenure.stopped
                && tenure.closed.as_ref().is_some_and(|c| c.reason == CloseReason::Switchover)
        })
    }
}
