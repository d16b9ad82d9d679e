//! The replicated state after a manual recovery of the control plane from a lost Raft majority.
//!
//! An offline tool runs [`crate::apply::recover`] on the state from which the new Raft group (the
//! next generation) starts. Unless that state is proven to be the newest, it may lack promotions,
//! synchronous configurations and whole timeline histories. Every cluster is then *verified* before
//! any member is promoted:
//!
//! 1. Its epoch is closed: the primary's lease is no longer renewed.
//! 2. Every member reports the epochs that it knows, and the cluster's epoch is raised above them
//!    all.
//! 3. Until a primary is active again, all promotable members must be sealed. The next epoch goes
//!    to the one with the most WAL by (epoch, LSN).
//!
//! Comparing all members finds the commits acknowledged under every synchronous configuration that
//! was ever in effect. Proceeding without a member is the operator's decision, through a failover
//! that accepts data loss. The same holds for members that an old state does not know: no member is
//! promoted until the operator declares the member list complete or accepts data loss.

use std::collections::BTreeSet;

use quorate_types::{Epoch, MemberName, WallMillis};
use serde::{Deserialize, Serialize};

use crate::state::generation::Generation;
use crate::state::{ClusterPhase, ClusterState};

/// Margin by which a cluster's epoch is raised above all known epochs after a control plane
/// recovery. An epoch known only to a member that is unreachable, or has lost its record, must not
/// be reused. Each skipped epoch allows for one such unknown promotion.
pub const RECOVERY_EPOCH_GAP: u64 = 100;

/// Progress of verifying a cluster after a control plane recovery. Set while the recovered state is
/// not proven to be the newest.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Verification {
    /// Whether the cluster's epoch has been raised above every epoch that its members know.
    pub raised: bool,
    /// Members on nodes declared permanently lost. Verification after a control plane recovery does
    /// not wait for them.
    #[serde(default)]
    pub lost: BTreeSet<MemberName>,
    /// The members in `lost` that the operator only accepted as missing, so that they may still
    /// run. Recorded only for an epoch with the failsafe quorum rule.
    #[serde(default, skip_serializing_if = "BTreeSet::is_empty")]
    pub unreachable: BTreeSet<MemberName>,
    /// Whether the operator declared that no members exist besides those in this state and those
    /// that register. A member that joined later might be the only one with acknowledged commits.
    #[serde(default)]
    pub complete: bool,
}

/// Source of a recovered control plane state.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum RecoverySource {
    /// The store of a surviving controller.
    Survivor,
    /// A saved snapshot of the control plane state.
    Snapshot,
}

/// Details of a manual control plane recovery, which replaced the Raft group with a new one (the
/// next generation).
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Recovery {
    /// Generation (sequence number) of the Raft group that the control plane recovery created.
    pub generation: Generation,
    pub source: RecoverySource,
    /// Name of the first controller of the recovered control plane.
    pub node: String,
    /// User who ran the recovery.
    pub by: String,
    /// Time of the recovery, by that machine's wall clock.
    pub at: WallMillis,
    /// Nodes declared permanently lost.
    pub lost: Vec<String>,
    /// Controllers for which the operator presented a retirement receipt, which proves that their
    /// Raft store never votes or leads again.
    pub retired: Vec<String>,
    /// Whether the recovered control plane state is proven to be the newest.
    pub proven: bool,
    /// Whether the operator declared that the recovered state lists all members of every cluster.
    #[serde(default)]
    pub members_complete: bool,
}

impl ClusterState {
    /// Returns the members that must report their known epochs after a control plane recovery,
    /// before the cluster's epoch is raised above them: all that are not declared lost.
    pub fn members_to_verify(&self) -> impl Iterator<Item = &MemberName> {
        let lost = |m: &&MemberName| self.verify.as_ref().is_some_and(|v| v.lost.contains(*m));
        self.members.keys().filter(move |m| !lost(m))
    }

    /// Checks whether the recovered state predates the cluster's data: it was saved before the
    /// bootstrap, and a member knows later epochs.
    pub fn predates_data(&self, known: Epoch) -> bool {
        self.verify.is_some()
            && self.phase != ClusterPhase::Running
            && known > self.lowest_source_epoch()
    }
}
