//! Tracks the objects that only the primary has, from its shutdown for an upgrade until another
//! primary has them or lacks them. The record is replicated, so every later primary reports a loss.

use std::collections::BTreeSet;

use quorate_types::{Epoch, WallMillis};
use serde::{Deserialize, Serialize};

use crate::state::ClusterState;
use crate::status::upgrade_losses::UpgradeLosses;

/// Time after the commit in which a slot that a failover loses is attributed to the upgrade. The
/// standbys have to copy the slots again.
const SLOT_WATCH_MS: u64 = 10 * 60_000;

/// The slots and unlogged rows that an upgrade has lost or can still lose.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct LossRecord {
    /// ID of the upgrade operation.
    pub operation: u64,
    /// The last epoch whose primary had everything in `at_risk`.
    pub epoch: Epoch,
    pub at_risk: UpgradeLosses,
    pub lost: UpgradeLosses,
}

/// A running primary's objects that are not WAL-logged.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct PrimaryContents {
    /// Names of its replication slots.
    pub slots: BTreeSet<String>,
    /// The epoch whose unlogged rows its promotion has kept.
    pub unlogged_from: Option<Epoch>,
}

impl LossRecord {
    pub fn is_empty(&self) -> bool {
        self.at_risk.is_empty() && self.lost.is_empty()
    }

    /// Returns the record after the primary of the current epoch was `found` to have these objects.
    pub fn updated(&self, state: &ClusterState, found: &PrimaryContents, wall: WallMillis) -> Self {
        let committed = state.upgrade_in_effect().filter(|u| u.operation == self.operation);
        let mut lost = self.lost.clone();
        // Within one epoch, only the operator removes anything.
        if state.epoch != self.epoch {
            let source = committed.map_or(self.epoch, |upgrade| upgrade.package.epoch());
            lost.unlogged |= self.at_risk.unlogged && found.unlogged_from != Some(source);
            lost.slots.extend(self.at_risk.slots.iter().cloned());
        }
        lost.slots.retain(|name| !found.slots.contains(name));
        let mut at_risk = UpgradeLosses::default();
        if committed.is_some_and(|upgrade| wall.0.abs_diff(upgrade.at.0) < SLOT_WATCH_MS) {
            at_risk.slots = &self.at_risk.slots & &found.slots;
        }
        Self { operation: self.operation, epoch: state.epoch, at_risk, lost }
    }
}

impl ClusterState {
    /// Returns the record of losses once its upgrade is committed or aborted.
    pub fn decided_losses(&self) -> Option<&LossRecord> {
        let pending = self.pending_upgrade().map(|(op, _)| op.id);
        self.upgrade_losses.as_ref().filter(|record| Some(record.operation) != pending)
    }

    /// Checks whether `record` is news from the current primary.
    pub(crate) fn is_loss_update(&self, record: &LossRecord) -> bool {
        let Some(known) = self.decided_losses() else { return false };
        // A report from before `--finish` must not bring a loss back.
        let is_known = |loss| known.lost.subjects().any(|other| other == loss);
        (record.operation, record.epoch) == (known.operation, self.epoch)
            && record != known
            && (record.epoch != known.epoch || record.lost.subjects().all(is_known))
    }
}
