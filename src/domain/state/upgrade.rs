//! Major version upgrades: the operation, the record of a committed upgrade, and members' progress.
//!
//! `pg_upgrade` runs only on a copy of the catalogs. Its result, the *package*, holds the new
//! catalogs and a map from old to new file names. A member is *exact* if it has stopped at the old
//! primary's shutdown checkpoint. Such a member links its own data files under the new catalogs, in
//! a directory beside its data. The old data is unchanged until [`UpgradeChange::Commit`].
//!
//! The commit changes the system identifier and gives the new data epoch E+1, which has no primary.
//! By its timeline history, old data looks like a prefix of the new data. Only the system
//! identifier keeps it out of quorums, so every seal names it.

mod losses;
mod options;

use std::collections::BTreeSet;

use quorate_types::{Epoch, Lsn, MemberName, SystemId, WallMillis};
use serde::{Deserialize, Serialize};

pub use self::losses::{LossRecord, PrimaryContents};
pub(crate) use self::options::restored_spec;
pub use self::options::{ConversionPlan, ExtensionUpdate, ReplacedSettings, UpgradeOptions};
use crate::mutant::{self, Mutant};
use crate::rule::Rule;
use crate::state::{ClusterState, Operation, OperationKind, SynchronousMode};
use crate::status::upgrade_losses::UpgradeLosses;

/// Maximum number of entries in each list of a rehearsal's result.
pub const FINDINGS_MAX: usize = 50;
/// Maximum number of former system identifiers that a cluster remembers.
pub const FORMER_SYSTEM_IDS_MAX: usize = 32;
/// Default limit of the write pause, unless three times the forecast is longer.
pub const PAUSE_LIMIT_MS_DEFAULT: u64 = 60_000;

/// The operator's request for an upgrade.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct UpgradeRequest {
    /// Major version to upgrade to.
    pub to: u32,
    /// Whether to stop after the rehearsal.
    pub check_only: bool,
    /// A standby that keeps its old data, stopped, so that the upgrade can be reverted.
    pub keep_back: Option<MemberName>,
    /// Whether logical replication slots with unread changes may be dropped.
    pub accept_slot_loss: bool,
    /// Whether unlogged tables that cannot be kept may be emptied. Needs `FeatureLevel::FOURTH`.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub accept_unlogged_loss: bool,
    /// Whether commit timestamps may be lost. Needs `FeatureLevel::FOURTH`.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub accept_commit_timestamp_loss: bool,
    /// Whether changes to the system schemas may be lost. Needs `FeatureLevel::FOURTH`.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub accept_catalog_loss: bool,
    /// Time after which a write pause aborts the upgrade; 0 for the default.
    pub max_pause_ms: u64,
    #[serde(default, skip_serializing_if = "UpgradeOptions::is_default")]
    pub options: UpgradeOptions,
}

/// A running upgrade operation.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Upgrade {
    pub request: UpgradeRequest,
    /// Current major version.
    pub from: u32,
    /// The primary at the start. It converts the catalogs.
    pub primary: MemberName,
    /// The member that rehearses the conversion: a standby, if one streams.
    pub rehearser: MemberName,
    /// The revision of the cluster configuration that the rehearsal tests.
    pub spec_revision: u64,
    /// Time after which the write pause aborts the upgrade; 0 until the rehearsal has passed.
    pub pause_limit_ms: u64,
    pub stage: UpgradeStage,
}

/// Progress of an upgrade operation.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum UpgradeStage {
    /// Members look for obstacles while the cluster serves clients.
    Checking,
    /// The primary stops, and converts a copy of its catalogs.
    Converting,
    /// Exact members link their files under this package.
    Linking(Package),
    /// The new data is the cluster's data. The operation ends when a primary accepts writes.
    Committed,
}

/// A running operation that returns the cluster to its data from before the last upgrade.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Revert {
    /// The active primary at the start, which stops cleanly first.
    pub primary: Option<MemberName>,
    /// Whether the old data is the cluster's data again.
    pub committed: bool,
}

/// The latest checkpoint of a cleanly stopped data directory.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct StopCheckpoint {
    pub system_id: SystemId,
    /// Timeline of the checkpoint record.
    pub epoch: Epoch,
    /// Start LSN of the checkpoint record.
    pub lsn: Lsn,
}

/// Describes the result of converting the catalogs.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Package {
    /// The old primary's shutdown checkpoint. The package fits only data that stopped there.
    pub checkpoint: StopCheckpoint,
    /// System identifier of the new data.
    pub system_id: SystemId,
    /// Start LSN of the new data's timeline, which is the one after the checkpoint's.
    pub start: Lsn,
    /// SHA-256 of the package file, in lowercase hexadecimal.
    pub digest: String,
    /// Size of the package file.
    pub bytes: u64,
}

impl Package {
    /// Returns the epoch of the new data, which never has a primary.
    pub fn epoch(&self) -> Epoch {
        self.checkpoint.epoch.next()
    }
}

/// The last committed upgrade of a cluster.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct CommittedUpgrade {
    /// ID of the upgrade operation. Members name their files after it.
    pub operation: u64,
    pub from: u32,
    pub to: u32,
    /// Time of the commit, by the proposer's wall clock.
    pub at: WallMillis,
    pub package: Package,
    /// The standby that stays stopped on the old data, until the upgrade is finished or reverted.
    pub keep_back: Option<MemberName>,
    /// The first epoch that accepted writes on the new version.
    pub first_active: Option<Epoch>,
    /// Set once statistics and extensions are updated, with remarks for the operator.
    pub finalized: Option<Vec<String>>,
    /// Whether the operator has released the old data.
    pub finished: bool,
    /// Set once the upgrade is reverted: the last epoch of the discarded data.
    pub reverted_after: Option<Epoch>,
    /// The parameters that a reversal restores.
    #[serde(default, skip_serializing_if = "ReplacedSettings::is_empty")]
    pub replaced_settings: ReplacedSettings,
    /// Extensions that are not updated.
    #[serde(default, skip_serializing_if = "BTreeSet::is_empty")]
    pub skipped_extensions: BTreeSet<String>,
}

impl CommittedUpgrade {
    /// Checks whether `epoch` belongs to the new data of a reverted upgrade.
    pub fn is_discarded(&self, epoch: Epoch) -> bool {
        self.reverted_after.is_some_and(|last| (self.package.epoch()..=last).contains(&epoch))
    }
}

/// One member's result of the check before an upgrade.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct MemberCheck {
    /// Full version of the new binaries, such as "18.1"; empty if they are missing.
    pub version: String,
    /// Problems that prevent the upgrade, each with its fix.
    pub obstacles: Vec<String>,
    /// Consequences that do not prevent it.
    pub warnings: Vec<String>,
    /// Whether the member's file systems can clone files, which keeps its old data intact.
    pub can_clone: bool,
    /// From the primary: its client slots, and whether it has unlogged tables that it can keep.
    #[serde(default, skip_serializing_if = "UpgradeLosses::is_empty")]
    pub at_risk: UpgradeLosses,
    /// From the primary and the rehearser: a digest of the indexes and other objects with computed
    /// values that it has found.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub objects_digest: Option<String>,
    /// From the rehearser: the expected write pause.
    pub pause_ms: Option<u64>,
    /// From the rehearser: the size of the package.
    pub package_bytes: Option<u64>,
    /// Descriptions of the member's client sessions that would be terminated.
    pub ending_sessions: Vec<String>,
    /// From the rehearser: what the conversion has to do.
    #[serde(default, skip_serializing_if = "ConversionPlan::is_empty")]
    pub plan: ConversionPlan,
}

/// The result of the check on all members.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Assessment {
    /// ID of the upgrade operation that made the check.
    pub operation: u64,
    pub from: u32,
    pub to: u32,
    /// Problems that prevent the upgrade, each with the names of the members that have it.
    pub obstacles: Vec<String>,
    pub warnings: Vec<String>,
    pub ending_sessions: Vec<String>,
    /// Expected write pause; 0 if the rehearsal failed.
    pub pause_ms: u64,
    /// Bytes that each standby receives.
    pub package_bytes: u64,
    /// Members that are expected to be re-cloned instead of linked.
    pub recloned: Vec<MemberName>,
    /// Members from whose old data the upgrade could be reverted.
    pub way_back: Vec<MemberName>,
    /// Objects that are lost if the primary fails. Needs `FeatureLevel::FOURTH`.
    #[serde(default, skip_serializing_if = "UpgradeLosses::is_empty")]
    pub at_risk: UpgradeLosses,
    #[serde(default, skip_serializing_if = "ConversionPlan::is_empty")]
    pub plan: ConversionPlan,
}

/// A member's progress in an upgrade.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct UpgradeProgress {
    pub operation: u64,
    pub step: MemberStep,
}

/// The last step of an upgrade that a member has completed.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum MemberStep {
    Checked(MemberCheck),
    /// The old primary has stored the package durably.
    Converted(Package),
    /// The member is stopped and exact, and has the package. Its new data directory is complete and
    /// synced, unless it is kept back.
    Ready(Readiness),
    /// The member cannot convert or link.
    Failed {
        why: String,
    },
    /// The primary has updated statistics and extensions.
    Finalized {
        remarks: Vec<String>,
    },
}

/// A member's evidence for the commit.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Readiness {
    pub member: MemberName,
    /// The checkpoint at which the member's old data is stopped.
    pub checkpoint: StopCheckpoint,
    /// Digest of the package that the member has used.
    pub digest: String,
    /// Whether the new data shares its files with the old data through hard links.
    pub shares_files: bool,
}

/// Raft commands of an upgrade. All need `FeatureLevel::THIRD`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum UpgradeChange {
    Start {
        expect_epoch: Epoch,
        request: UpgradeRequest,
        from: u32,
        rehearser: MemberName,
        by: String,
    },
    /// Records the result of the check. Without obstacles, a real upgrade then stops the primary.
    Assess(Assessment),
    /// Fixes the package that members link to.
    Package { operation: u64, package: Package },
    /// Makes the new data the cluster's data.
    Commit { operation: u64, ready: Vec<Readiness> },
    /// Records that statistics and extensions are updated.
    Finalize { operation: u64, remarks: Vec<String> },
    /// Records what the primary has found to be lost. Needs `FeatureLevel::FOURTH`.
    RecordLosses(LossRecord),
    /// Forgets the losses and releases the old data, after which the upgrade cannot be reverted.
    Finish { by: String },
    /// Starts to revert the last upgrade.
    StartRevert { expect_epoch: Epoch, by: String },
    /// Makes the old data, which `holder` has reported intact, the cluster's data again.
    CommitRevert { operation: u64, holder: MemberName },
}

/// A step of an upgrade in the cluster's history.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum UpgradeEvent {
    Checked { to: u32, pause_ms: u64 },
    Converted { checkpoint: Lsn, bytes: u64 },
    Committed { from: u32, to: u32, system_id: SystemId, ready: Vec<MemberName> },
    Finalized { to: u32 },
    Finished { by: String },
    Reverted { to: u32, system_id: SystemId, checkpoint: Lsn },
}

impl std::fmt::Display for UpgradeEvent {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        match self {
            Self::Checked { to, pause_ms } => write!(
                f,
                "no obstacles to PostgreSQL {to}; stopping the primary for about {pause_ms} ms"
            ),
            Self::Converted { checkpoint, bytes } => {
                write!(f, "catalogs converted at checkpoint {checkpoint} ({bytes} bytes)")
            }
            Self::Committed { from, to, system_id, ready } => write!(
                f,
                "upgrade from PostgreSQL {from} to {to} committed with {}; the system identifier \
                 is now {system_id}",
                MemberName::list(ready)
            ),
            Self::Finalized { to } => {
                write!(f, "statistics and extensions updated for PostgreSQL {to}")
            }
            Self::Finished { by } => write!(f, "{by} released the data from before the upgrade"),
            Self::Reverted { to, system_id, checkpoint } => write!(
                f,
                "reverted to PostgreSQL {to} at checkpoint {checkpoint}, discarding all later \
                 writes; the system identifier is {system_id} again"
            ),
        }
    }
}

/// Reason why a step of an upgrade is refused.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, thiserror::Error)]
#[serde(rename_all = "snake_case")]
pub enum UpgradeRefusal {
    #[error("a node runs an older version of hanode that cannot upgrade PostgreSQL")]
    OlderNodes,
    #[error("cannot upgrade to PostgreSQL {to}: the cluster runs {from}; choose a later version")]
    NotNewer { from: u32, to: u32 },
    #[error("cannot keep back {member}: {why}")]
    KeepBack { member: MemberName, why: String },
    #[error("the upgrade needs {need} standbys that can acknowledge commits, but has {have}")]
    TooFewStandbys { need: u32, have: u32 },
    #[error("{member} is still kept back from the last upgrade; run `hactl upgrade --finish`")]
    Unfinished { member: MemberName },
    #[error("there is no upgrade to finish or revert")]
    NoUpgrade,
    #[error("cannot revert the upgrade: {why}; restore a backup from before it instead")]
    NoWayBack { why: String },
    /// A proposal of the planner does not fit the state.
    #[error("the upgrade cannot continue: {why}")]
    BadStep { why: String },
}

impl UpgradeRefusal {
    pub fn rule(&self) -> Rule {
        match self {
            Self::OlderNodes => rule!("operation.version"),
            Self::NotNewer { .. } => rule!("upgrade.newer-version"),
            Self::KeepBack { .. } => rule!("upgrade.keep-back"),
            Self::TooFewStandbys { .. } => rule!("upgrade.standbys"),
            Self::Unfinished { .. } => rule!("upgrade.finished"),
            Self::NoUpgrade => rule!("upgrade.exists"),
            Self::NoWayBack { .. } => rule!("upgrade.way-back"),
            Self::BadStep { .. } => rule!("upgrade.step"),
        }
    }
}

impl ClusterState {
    /// Returns the running upgrade operation until it is committed or another epoch is granted.
    pub fn pending_upgrade(&self) -> Option<(&Operation, &Upgrade)> {
        let op = self.operation.as_ref().filter(|op| op.epoch == self.epoch)?;
        match &op.kind {
            OperationKind::Upgrade(upgrade) => Some((op, upgrade)),
            _ => None,
        }
    }

    /// Returns the running operation that reverts an upgrade, until it is committed or another
    /// epoch is granted.
    pub fn pending_revert(&self) -> Option<&Operation> {
        self.operation.as_ref().filter(|op| {
            op.epoch == self.epoch
                && matches!(op.kind, OperationKind::RevertUpgrade(Revert { committed: false, .. }))
        })
    }

    /// Returns the last upgrade, unless it was reverted.
    pub fn upgrade_in_effect(&self) -> Option<&CommittedUpgrade> {
        self.upgrade.as_ref().filter(|upgrade| upgrade.reverted_after.is_none())
    }

    /// Checks whether the cluster had this system identifier before an upgrade or its reversal.
    pub fn is_former_system(&self, system_id: SystemId) -> bool {
        self.former_system_ids.contains(&system_id)
    }

    /// Checks whether `member` stays stopped on the data from before the last upgrade.
    pub fn is_kept_back(&self, member: &MemberName) -> bool {
        self.upgrade.as_ref().is_some_and(|upgrade| upgrade.keep_back.as_ref() == Some(member))
    }

    /// Treats `member` like any other, because its old data is gone. Returns whether it was kept
    /// back.
    pub(crate) fn release_kept_back(&mut self, member: &MemberName) -> bool {
        let kept = self.upgrade.as_mut().map(|upgrade| &mut upgrade.keep_back);
        kept.is_some_and(|kept| kept.take_if(|kept| kept == member).is_some())
    }

    /// Returns the standbys that could acknowledge commits of `primary` after an upgrade.
    pub fn upgrade_standbys<'a>(
        &'a self,
        primary: &'a MemberName,
        request: &'a UpgradeRequest,
    ) -> impl Iterator<Item = &'a MemberName> {
        self.members.keys().filter(move |member| {
            *member != primary
                && request.keep_back.as_ref() != Some(*member)
                && self.may_acknowledge(member, primary)
        })
    }

    /// Checks that the package would survive the loss of the node of `primary`, if the members that
    /// `has_package` accepts have it. With all members on one node, none could be stranded.
    pub fn has_second_package(
        &self,
        primary: &MemberName,
        has_package: impl Fn(&MemberName) -> bool,
    ) -> bool {
        let node = self.members.get(primary).map(|member| &member.node);
        let mut others = self.members.iter().filter(|(_, m)| Some(&m.node) != node).peekable();
        others.peek().is_none()
            || others.any(|(name, _)| has_package(name))
            || mutant::without(Mutant::UpgradeCommitsAlone)
    }

    /// Returns how many of [`Self::upgrade_standbys`] must be linked before the commit, so that the
    /// new primary can accept writes without waiting for a re-clone.
    pub fn upgrade_quorum(&self, primary: &MemberName, request: &UpgradeRequest) -> u32 {
        let possible = self.upgrade_standbys(primary, request).count() as u32;
        if self.spec.synchronous == SynchronousMode::Async || self.members.len() == 1 {
            // A failover is then possible as soon as writes resume.
            return possible.min(1);
        }
        self.current_sync().map_or(0, |sync| sync.w).min(possible).max(self.spec.write_quorum_min)
    }
}
