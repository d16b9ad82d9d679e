//! Descriptions of commands for the audit log.

use crate::state::clusters::ClustersChange;
use crate::state::command::Change;
use crate::state::membership::MembershipChange;
use crate::state::nodes::{NodesAction, NodesCommand};
use crate::state::operation::{Restart, ScheduledAction};
use crate::state::source::{SourceNote, SourceStep};
use crate::state::upgrade::UpgradeChange;

impl Change {
    /// Returns a human-readable description of the change, for the audit log.
    ///
    /// The text is replicated state and must never change; see [`crate::state::stored_text`].
    pub fn audit_description(&self) -> String {
        match self {
            Self::CreateCluster { .. } | Self::Clusters(ClustersChange::Create { .. }) => {
                "created the cluster".to_owned()
            }
            Self::Clusters(ClustersChange::Remove { .. }) => "removed the cluster".to_owned(),
            Self::StartSwitchover { target, .. } => format!("switchover to {target}"),
            Self::StartFailover { target, accept_data_loss, primary_is_down, .. } => {
                let to = target.as_ref().map(|target| format!(" to {target}")).unwrap_or_default();
                let loss = if *accept_data_loss { ", data loss accepted" } else { "" };
                let down = if *primary_is_down { ", primary declared down" } else { "" };
                format!("failover{to}{loss}{down}")
            }
            Self::StartRestart { restart, .. } => match restart {
                Restart::Member { member, .. } | Restart::Primary { member } => {
                    format!("restart of {member}")
                }
                Restart::Rolling { .. } => "restart of all, one after the other".to_owned(),
            },
            Self::StartReload { member, .. } => format!("reload of {member}"),
            Self::Upgrade(UpgradeChange::Start { request, .. }) if request.check_only => {
                format!("check for an upgrade to PostgreSQL {}", request.to)
            }
            Self::Upgrade(UpgradeChange::Start { request, .. }) => {
                format!("upgrade to PostgreSQL {}", request.to)
            }
            Self::Upgrade(UpgradeChange::StartRevert { .. }) => {
                "reversal of the upgrade".to_owned()
            }
            Self::Upgrade(UpgradeChange::Finish { .. }) => {
                "release of the data from before the upgrade".to_owned()
            }
            Self::StartRestore { member, .. } => format!("restored data of {member} takes over"),
            Self::StartReinitialise { member, .. } => format!("copied {member} anew"),
            Self::Schedule { what, .. } => match what {
                ScheduledAction::Switchover { .. } => "scheduled a switchover".to_owned(),
                ScheduledAction::Restart { .. } => "scheduled a restart".to_owned(),
            },
            Self::CancelOperation { operation, .. } => format!("called operation {operation} off"),
            Self::Pause { .. } => "pause".to_owned(),
            Self::Resume { .. } => "end of the pause".to_owned(),
            Self::UpdateSpec { expect_revision, .. } => {
                format!("changed revision {expect_revision} of the specification")
            }
            Self::Source(change) => match change.step {
                SourceStep::Configure { .. } => "configured the source",
                SourceStep::Track { .. } => "recorded the source's primary",
                SourceStep::Hold { .. } => "started the cluster's promotion",
                SourceStep::ConfirmFenced { .. } => "confirmed the source's demotion",
                SourceStep::Abort { .. } => "aborted the cluster's promotion",
                SourceStep::Promote { forced: true, .. } => {
                    "promoted the cluster, data loss accepted"
                }
                SourceStep::Promote { .. } => "promoted the cluster",
                SourceStep::Demote { .. } | SourceStep::Release { .. } => "demoted the cluster",
                SourceStep::Note(SourceNote::TakePermit { .. }) => {
                    "took a permit to promote the source"
                }
                SourceStep::Note(SourceNote::ReturnPermit { .. }) => {
                    "returned a permit to promote the source"
                }
                SourceStep::Note(SourceNote::Compared { .. }) => "compared members with the source",
                SourceStep::Detach => "detached the source",
            }
            .to_owned(),
            Self::Adopt(_) => "took data over".to_owned(),
            Self::Membership(change) => match change {
                MembershipChange::BeginRemoval { member, .. } => format!("removal of {member}"),
                MembershipChange::AbandonRemoval { member, .. } => format!("{member} stays"),
                MembershipChange::FinishRemoval { member, .. } => format!("{member} is removed"),
                MembershipChange::Permit { member, .. } => format!("{member} may come back"),
            },
            Self::Requested { change, .. } => change.audit_description(),
            // The remaining changes come from the control plane, not from a user request.
            _ => "a step of the control plane".to_owned(),
        }
    }
}

impl NodesCommand {
    /// Returns a human-readable description of the command, for the audit log.
    ///
    /// The text is replicated state and must never change; see [`crate::state::stored_text`].
    pub fn audit_description(&self) -> String {
        match &self.act {
            NodesAction::Add { name, .. } => format!("added node {name}"),
            NodesAction::Remove { id } => format!("removal of node {id}"),
            NodesAction::Keep { id } => format!("node {id} stays"),
            NodesAction::Expire { id } => format!("gave node {id} up"),
            NodesAction::Drain { name } => format!("drained node {name}"),
            NodesAction::Undrain { name } => format!("undrained node {name}"),
            NodesAction::Move { .. } => "recorded new addresses of controllers".to_owned(),
        }
    }
}
