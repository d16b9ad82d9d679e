//! Proposes the planner's changes to Raft, and ranks them by urgency.

use std::time::Duration;

use quorate_domain::state::clusters::ClustersChange;
use quorate_domain::state::command::{Change, Command, CommandReply};
use quorate_domain::state::membership::MembershipChange;
use quorate_raft::ProposeError;
use tracing::warn;

use crate::{Consensus, decision_log};

/// Disk write latency above which purely informational Raft log entries are postponed; a small
/// fraction of the lease duration.
const INFORMATIONAL_WRITE_TIMEOUT: Duration = Duration::from_millis(150);

/// The order in which waiting changes are proposed. Work that has begun comes before new work, so
/// that the number of clusters in transition stays small.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Priority {
    FinishFailover,
    CloseStopped,
    CloseUnreachable,
    Other,
    BeginBootstrap,
    /// The change only records a member's alarms or the primary's LSN.
    Informational,
}

/// The way in which a cluster gets a new primary.
#[derive(Debug, Clone, Copy)]
pub(super) enum Transition {
    Bootstrap,
    Failover,
}

impl Priority {
    /// Returns the transition that a change of this priority begins.
    pub(super) fn begins(self) -> Option<Transition> {
        match self {
            Self::BeginBootstrap => Some(Transition::Bootstrap),
            Self::CloseStopped | Self::CloseUnreachable => Some(Transition::Failover),
            Self::FinishFailover | Self::Other | Self::Informational => None,
        }
    }

    pub(super) fn of(change: &Change) -> Self {
        match change {
            Change::Grant(_)
            | Change::RecordStop { .. }
            | Change::RaiseEpoch { .. }
            | Change::CatchUp(_)
            | Change::Source(_)
            | Change::RecordPromotion { .. }
            | Change::Activate { .. } => Self::FinishFailover,
            Change::Close { stopped: true, .. } => Self::CloseStopped,
            Change::Close { .. } => Self::CloseUnreachable,
            Change::BeginBootstrap { .. } => Self::BeginBootstrap,
            Change::NoteHealth { .. } | Change::NotePosition { .. } => Self::Informational,
            _ => Self::Other,
        }
    }
}

/// The result of a proposal.
pub(super) enum Outcome {
    Applied,
    Rejected(Box<Change>),
    /// It was postponed, or could not be committed in time.
    Failed,
}

/// Proposes a change for the reason `why`.
pub(super) async fn propose<R: Consensus>(
    raft: &R,
    command: Command,
    why: &str,
    timeout: Duration,
) -> Outcome {
    let (cluster, kind) = (command.cluster.clone(), change_name(&command.change));
    let informational = Priority::of(&command.change) == Priority::Informational;
    // An entry that the controllers' disks cannot write delays renewals. If they share a disk with
    // PostgreSQL, that disk's trouble is exactly what these entries would record.
    if informational && !raft.probe_disk(INFORMATIONAL_WRITE_TIMEOUT).await {
        return Outcome::Failed;
    }
    let before = decision_log::running_operation(&raft.applied().get().state, &cluster);
    let change = command.change.clone();
    match raft.propose(command, timeout).await {
        Ok(CommandReply::Applied { .. }) if informational => {
            tracing::debug!(%cluster, change = kind, why, "noted");
            Outcome::Applied
        }
        Ok(reply @ CommandReply::Applied { .. }) => {
            let applied = raft.applied().get();
            decision_log::log_decision(
                (&applied.state, applied.term),
                (Some(&cluster), kind),
                (before, &reply),
                why,
            );
            Outcome::Applied
        }
        Ok(CommandReply::Nothing) => Outcome::Applied,
        Ok(CommandReply::Rejected(rejection)) => {
            warn!(%cluster, change = kind, rule = rejection.rule().name, %rejection, "rejected");
            Outcome::Rejected(Box::new(change))
        }
        Err(ProposeError::NotLeader { .. }) => Outcome::Failed,
        Err(error) => {
            warn!(%cluster, change = kind, %error, "could not commit the change to the Raft log");
            Outcome::Failed
        }
    }
}

fn change_name(change: &Change) -> &'static str {
    match change {
        Change::CreateCluster { .. } => "create cluster",
        Change::RegisterMember { .. } => "register member",
        Change::SetZone { .. } => "record zone",
        Change::BeginBootstrap { .. } => "begin bootstrap",
        Change::AbandonBootstrap { .. } => "abandon bootstrap",
        Change::FinishBootstrap { .. } => "finish bootstrap",
        Change::Close { .. } => "close epoch",
        Change::RecordStop { .. } => "record stop",
        Change::RaiseEpoch { .. } => "raise epoch",
        Change::Grant(_) => "grant epoch",
        Change::RecordPromotion { .. } => "record promotion",
        Change::Activate { .. } => "activate",
        Change::BeginSyncChange { .. } => "begin change of synchronous standbys",
        Change::FinishSyncChange { .. } => "finish change of synchronous standbys",
        Change::StartSwitchover { .. } => "start switchover",
        Change::StartFailover { .. } => "start failover",
        Change::StartRestart { .. } => "start restart",
        Change::StartReload { .. } => "start reload",
        Change::StartReinitialise { .. } => "start re-clone",
        Change::StartRestore { .. } => "start restore",
        Change::Upgrade(_) => "take the next step of an upgrade",
        Change::StepOperation { .. } => "take the next step of a rolling restart",
        Change::Schedule { .. } => "schedule an operation",
        Change::StartScheduled { .. } => "start a scheduled operation",
        Change::CancelOperation { .. } => "cancel an operation",
        Change::Pause { .. } => "pause",
        Change::Resume { .. } => "resume",
        Change::Requested { change, .. } => change_name(change),
        Change::CatchUp(_) => "order catch-up",
        Change::NotePosition { .. } => "record LSN",
        Change::RecordFlushed { .. } => "record flush LSNs",
        Change::NoteHealth { .. } => "record health",
        Change::UpdateSpec { .. } => "change cluster configuration",
        Change::FinishTimingChange { .. } => "finish change of lease timing",
        Change::RollBackSpec { .. } => "roll back cluster configuration",
        Change::FinishOperation { .. } => "finish operation",
        Change::Source(_) => "change source",
        Change::Adopt(_) => "begin adoption",
        Change::Membership(MembershipChange::BeginRemoval { .. }) => "begin removal",
        Change::Membership(MembershipChange::AbandonRemoval { .. }) => "abandon removal",
        Change::Membership(MembershipChange::FinishRemoval { .. }) => "remove member",
        Change::Membership(MembershipChange::Permit { .. }) => "permit member",
        Change::Clusters(ClustersChange::Create { .. }) => "create cluster",
        Change::Clusters(ClustersChange::Remove { .. }) => "remove cluster",
    }
}
