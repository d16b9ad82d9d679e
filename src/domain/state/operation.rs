//! Cluster operations (switchover, restart, reload, reinitialization): targets, deadlines and
//! outcomes.
//!
//! A cluster-wide operation changes the primary or restarts all members; at most one runs per
//! cluster. A job affects a single member without changing its role; at most one runs per member.
//! Operations can also be scheduled for later.

use quorate_types::{GuardId, MemberName, WallMillis};
use serde::{Deserialize, Serialize};

use crate::state::event::EventKind;
use crate::state::upgrade::{Revert, UpgradeStage};
use crate::state::{ClusterState, Operation, OperationKind, OperationOutcome, stored_text};

/// Maximum number of scheduled operations.
pub const SCHEDULED_MAX: usize = 32;
/// How far ahead an operation can be scheduled, in milliseconds (one year).
pub const SCHEDULE_AHEAD_MS_MAX: u64 = 366 * 86_400_000;
/// How long after its scheduled time an operation may still start, in milliseconds. After that, the
/// window that the operator chose has passed.
pub const SCHEDULE_GRACE_MS: u64 = 300_000;
/// Maximum deadline of an operation, in milliseconds (one week).
pub const DEADLINE_MS_MAX: u64 = 7 * 86_400_000;

/// An operation scheduled for later.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum ScheduledAction {
    Switchover {
        /// Target of the scheduled switchover; `None` picks the best candidate when it starts.
        target: Option<MemberName>,
    },
    Restart {
        /// Member to restart; `None` for a rolling restart of all members.
        member: Option<MemberName>,
        /// In a rolling restart, restart only members with a pending restart.
        pending_only: bool,
        /// Restart the primary in place, without a switchover.
        in_place: bool,
    },
}

/// A restart that starts immediately.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Restart {
    /// Restarts a standby.
    Member {
        member: MemberName,
        /// Identifies the PostgreSQL process tree that the restart terminates, by the ID of its
        /// supervising guard process.
        guard: GuardId,
    },
    /// Restarts the primary, which then becomes primary again in the next epoch.
    Primary { member: MemberName },
    /// Restarts these members one at a time, the primary last.
    Rolling {
        /// For each member, the PostgreSQL process tree that the restart terminates, identified by
        /// the ID of its supervising guard process.
        guards: std::collections::BTreeMap<MemberName, GuardId>,
    },
}

/// The next step of an operation.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum OperationStep {
    /// Restarts this standby.
    Restart(MemberName),
    /// Stops the primary and promotes this member, which may be the stopped primary itself.
    HandOver(MemberName),
    /// Reinitialization step that allows the member's data to be replaced by a clone, because no
    /// commit waits for that member any more.
    Copy,
}

impl OperationKind {
    /// Returns the member that the primary must now hand over to, if any.
    pub fn handover_target(&self) -> Option<&MemberName> {
        match self {
            Self::Switchover { target, .. } => Some(target),
            Self::RestartPrimary { member } => Some(member),
            Self::RollingRestart { target, .. } => target.as_ref(),
            Self::Upgrade(upgrade) if upgrade.stage != UpgradeStage::Checking => {
                Some(&upgrade.primary)
            }
            Self::RevertUpgrade(revert) => revert.primary.as_ref(),
            _ => None,
        }
    }

    /// Checks whether the operation restarts the primary on its unchanged data, sooner or later.
    pub fn is_restart(&self) -> bool {
        matches!(self, Self::RestartPrimary { .. } | Self::RollingRestart { .. })
    }

    /// Returns the affected member if this operation is a job, meaning that it affects one member
    /// without changing its role.
    pub fn job_member(&self) -> Option<&MemberName> {
        match self {
            Self::Restart { member, .. } | Self::Reload { member } => Some(member),
            Self::Reinitialise { member, .. } => Some(member),
            _ => None,
        }
    }

    /// Returns the default deadline for this kind of operation, in milliseconds.
    pub fn default_deadline_ms(&self) -> u64 {
        match self {
            Self::Switchover { .. } => 15_000,
            Self::Failover { .. } | Self::RestartPrimary { .. } | Self::Reload { .. } => 60_000,
            Self::Restart { .. } | Self::Restore { .. } => 600_000,
            Self::RollingRestart { .. } | Self::Upgrade(_) => 3_600_000,
            Self::RevertUpgrade(_) => 600_000,
            Self::Reinitialise { .. } => 86_400_000,
            Self::Later { .. } => 0,
        }
    }
}

impl Operation {
    /// Returns the operation's deadline in milliseconds. Each leader counts it from when it first
    /// saw the operation.
    pub fn deadline_ms(&self) -> u64 {
        match self.deadline_ms {
            0 => self.kind.default_deadline_ms(),
            ms => ms,
        }
    }

    /// Checks whether the operator accepted the loss of acknowledged commits.
    pub fn accepts_loss(&self) -> bool {
        matches!(self.kind, OperationKind::Failover { accept_data_loss: true, .. })
    }

    /// Returns the start time of a scheduled operation.
    pub fn scheduled_for(&self) -> Option<WallMillis> {
        match &self.kind {
            OperationKind::Later { at, .. } => Some(*at),
            _ => None,
        }
    }
}

/// Returns the member that the operator requested as primary.
pub fn requested_primary(operation: &Operation) -> Option<MemberName> {
    match &operation.kind {
        OperationKind::Failover { target, .. } => target.clone(),
        OperationKind::Restore { member } => Some(member.clone()),
        // The last primary may not have the old data.
        OperationKind::RevertUpgrade(_) => None,
        kind => kind.handover_target().cloned(),
    }
}

/// Returns the outcome of a cluster-wide operation once `primary` is active in a later epoch than
/// the operation started in.
///
/// The failure messages are replicated state: all controllers, including older versions, must
/// produce the same ones. The message shown to users is derived through
/// [`stored_text::parse_wrong_primary`].
pub fn outcome(operation: &Operation, primary: &MemberName) -> OperationOutcome {
    match (&operation.kind, requested_primary(operation)) {
        (OperationKind::Upgrade(upgrade), _) if upgrade.stage != UpgradeStage::Committed => {
            let why = format!("{primary} became primary before the upgrade was committed");
            OperationOutcome::Failed { why }
        }
        (OperationKind::RevertUpgrade(Revert { committed: false, .. }), _) => {
            let why = format!("{primary} became primary before the upgrade was reverted");
            OperationOutcome::Failed { why }
        }
        (OperationKind::Upgrade(_), _) => OperationOutcome::Done { primary: primary.clone() },
        (OperationKind::RollingRestart { .. }, None) => OperationOutcome::Failed {
            why: format!(
                "{primary} became primary before all members were restarted; begin it anew"
            ),
        },
        (OperationKind::RestartPrimary { member }, _) if member != primary => {
            OperationOutcome::Failed {
                why: format!("{primary} became primary while {member} restarted"),
            }
        }
        (_, Some(target)) if target != *primary => OperationOutcome::Failed {
            why: format!("{primary} held more than {target} and became primary instead"),
        },
        _ => OperationOutcome::Done { primary: primary.clone() },
    }
}

/// Explains why an operation failed, using the cluster history.
pub fn explain_failure(state: &ClusterState, id: u64, reason: &str) -> String {
    let Some((primary, target)) = stored_text::parse_wrong_primary(reason) else {
        return stored_text::operation_failure(reason);
    };
    let mut granted = false;
    for event in state.history.iter().filter(|event| event.operation == Some(id)) {
        match &event.kind {
            EventKind::Granted { member, .. } => granted = member.as_str() == target,
            EventKind::EpochClosed { member, .. } if granted && member.as_str() == target => {
                return format!(
                    "the promotion of {target} was aborted, so {primary} became primary; run \
                     `journalctl -u quorate` on the node of {target} for the cause"
                );
            }
            _ => {}
        }
    }
    format!(
        "{target} was not ready for promotion in time or had less WAL, so {primary} became \
         primary"
    )
}

impl ClusterState {
    /// Returns all running operations: the cluster-wide one first, then jobs by member.
    pub fn running_operations(&self) -> impl Iterator<Item = &Operation> {
        self.operation.iter().chain(self.jobs.values())
    }

    /// If an operation wants standby `member` restarted now, returns the ID of the guard run to
    /// terminate.
    pub fn guard_to_restart(&self, member: &MemberName) -> Option<&GuardId> {
        if let Some(Operation { kind: OperationKind::Restart { guard, .. }, .. }) =
            self.jobs.get(member)
        {
            return Some(guard);
        }
        match self.operation.as_ref().map(|op| &op.kind) {
            Some(OperationKind::RollingRestart { guards, at, target: None })
                if at.as_ref() == Some(member) =>
            {
                guards.get(member)
            }
            _ => None,
        }
    }

    /// Returns the ID of the operation that reinitializes `member`.
    pub fn reinit_operation_id(&self, member: &MemberName) -> Option<u64> {
        let job = self.jobs.get(member)?;
        matches!(job.kind, OperationKind::Reinitialise { .. }).then_some(job.id)
    }

    /// Checks whether the data of `member` may be, or already was, discarded for a clone. From then
    /// on the member must not acknowledge commits.
    pub fn is_data_discarded(&self, member: &MemberName) -> bool {
        let job = self.jobs.get(member).map(|job| &job.kind);
        matches!(job, Some(OperationKind::Reinitialise { begun: true, .. }))
    }

    /// Returns the ID of the operation that reloads the configuration of `member`.
    pub fn reload_operation_id(&self, member: &MemberName) -> Option<u64> {
        let job = self.jobs.get(member)?;
        matches!(job.kind, OperationKind::Reload { .. }).then_some(job.id)
    }
}

#[cfg(test)]
mod tests;
