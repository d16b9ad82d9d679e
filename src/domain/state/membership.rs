//! Removal and readmission of cluster members: the state, the commands and the reasons for
//! rejection.
//!
//! # Why a removal loses no acknowledged commit
//!
//! A failover must cover every synchronous configuration in force, and nothing else. A member is
//! removed only while an epoch is active and no configuration in force names it, so no failover can
//! need it.
//!
//! The member leaves the configurations through an ordinary joint change. The planner puts a
//! configuration without it in force alongside the others. The others end only after a barrier has
//! shown that W members of the new one have flushed all earlier WAL. By then, every commit that
//! only the leaving member acknowledged is on W others. Until that barrier, it counts and is waited
//! for like any other standby.
//!
//! The primary is never removed: it alone has the commits acknowledged under an asynchronous
//! configuration.

use quorate_types::{ClusterName, Epoch, MemberName, NodeName, WallMillis};
use serde::{Deserialize, Serialize};

use crate::rule::Rule;

/// Maximum number of removed member names on record. The oldest is evicted first.
pub const REMOVED_MAX: usize = 256;

/// A pending removal of a cluster member. The member still counts in quorums for as long as
/// necessary.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct PendingRemoval {
    /// Who requested the member's removal.
    pub by: String,
    /// Time of the request, by the proposer's wall clock.
    pub at: WallMillis,
}

/// Record of a removed member. Its agent stops PostgreSQL and keeps the data. The name cannot
/// register again until the operator permits it.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct MemberTombstone {
    /// The node that the member was bound to.
    pub node: NodeName,
    /// `host:port` of the member's PostgreSQL.
    pub address: String,
    /// Who requested the member's removal.
    pub by: String,
    /// Time of the removal, by the proposer's wall clock.
    pub at: WallMillis,
}

/// A command that changes a cluster's membership.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum MembershipChange {
    /// Starts a removal. The member first leaves the synchronous configurations.
    BeginRemoval {
        /// Epoch that must be active for the member's removal to start.
        expect_epoch: Epoch,
        member: MemberName,
        /// Who requested the member's removal.
        by: String,
    },
    /// Cancels a pending removal.
    AbandonRemoval { member: MemberName, why: String },
    /// Removes a member that is no longer in any synchronous configuration.
    FinishRemoval {
        /// Epoch that must be active for the member's removal to finish.
        expect_epoch: Epoch,
        member: MemberName,
    },
    /// Allows a removed member's name to register again, or cancels the member's pending removal.
    Permit {
        member: MemberName,
        /// Who permitted the member to register again or to stay.
        by: String,
    },
}

/// Reason why a member or cluster cannot be removed, registered or readmitted.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, thiserror::Error)]
#[serde(rename_all = "snake_case")]
pub enum MembershipRefusal {
    /// The primary is never removed.
    #[error("{member} is the primary: switch over to another member before it is removed")]
    Primary { member: MemberName },
    /// No epoch is active, so it is not settled which member holds which commits.
    #[error(
        "the cluster has no active primary now: what each member has to confirm is settled only \
         while there is one"
    )]
    NotActive,
    #[error("{member} is the last member of the cluster: remove the cluster instead")]
    Last { member: MemberName },
    #[error("{member} is to leave already")]
    LeavingAlready { member: MemberName },
    #[error("{member} is not to leave")]
    NotLeaving { member: MemberName },
    /// Without this member, no failover would be possible after a permanent loss of the primary.
    #[error(
        "{member} is the last peer of {holder} in epoch {epoch}, which has failsafe, that answers: \
         without it nobody else could ever take over from {holder}"
    )]
    LastPeer {
        member: MemberName,
        holder: MemberName,
        /// The primary's epoch.
        epoch: Epoch,
    },
    /// The member cannot be removed yet, because a failover may need its WAL.
    #[error("{member} still counts in a synchronous configuration that is in force")]
    StillCounts { member: MemberName },
    /// Too few standbys would remain to acknowledge commits.
    #[error(
        "without {member} only {left} other members can confirm commits, and write_quorum_min is \
         {floor}"
    )]
    WriteQuorum {
        member: MemberName,
        /// Number of other members that may acknowledge commits.
        left: u32,
        /// The configured `write_quorum_min`.
        floor: u32,
    },
    /// Too few other standbys are streaming to acknowledge commits in the member's place.
    #[error(
        "without {member} only {streaming} other members that may confirm commits stream from the \
         primary, and write_quorum_min is {floor}"
    )]
    OthersStream {
        member: MemberName,
        /// Number of other members that are streaming.
        streaming: u32,
        /// The configured `write_quorum_min`.
        floor: u32,
    },
    #[error("these members run: {}", MemberName::list(members))]
    MembersRun { members: Vec<MemberName> },
    /// Some members have no recent report and may be running.
    #[error("these members have not reported just now, and may run: {}", MemberName::list(members))]
    MembersSilent { members: Vec<MemberName> },
    /// The cluster has a primary, or its last primary's stop is not proven.
    #[error("member {member} was granted {epoch}, and has not proved that it stopped")]
    NotStopped { member: MemberName, epoch: Epoch },
    #[error(
        "member {member} was removed from this cluster: permit it again with `hactl member add \
         {member}`"
    )]
    Removed { member: MemberName },
    /// The name was not removed, so it needs no permission.
    #[error(
        "{member} was not removed: it needs no permission. Name it in a [[member]] of its node's \
         configuration, and it registers by itself"
    )]
    NothingToPermit { member: MemberName },
    #[error("{member} is a member already")]
    MemberAlready { member: MemberName },
    #[error(
        "cluster {cluster} was removed: create it again with `hactl cluster create {cluster}` before \
         members register"
    )]
    ClusterRemoved { cluster: ClusterName },
    #[error("there is a cluster named {cluster} already")]
    ClusterExists { cluster: ClusterName },
}

impl MembershipRefusal {
    pub fn rule(&self) -> Rule {
        match self {
            Self::Primary { .. } => rule!("member.remove-standby"),
            Self::NotActive => rule!("member.remove-while-active"),
            Self::Last { .. } => rule!("member.last"),
            Self::LeavingAlready { .. } | Self::NotLeaving { .. } => rule!("member.leaving"),
            Self::LastPeer { .. } => rule!("failsafe.last-peer"),
            Self::StillCounts { .. } => rule!("member.counts"),
            Self::WriteQuorum { .. } => rule!("member.write-quorum"),
            Self::OthersStream { .. } => rule!("member.others-stream"),
            Self::MembersRun { .. } => rule!("cluster.members-run"),
            Self::MembersSilent { .. } => rule!("cluster.members-silent"),
            Self::NotStopped { .. } => rule!("cluster.not-stopped"),
            Self::Removed { .. } => rule!("member.removed"),
            Self::NothingToPermit { .. } => rule!("member.nothing-to-permit"),
            Self::MemberAlready { .. } => rule!("member.new"),
            Self::ClusterRemoved { .. } => rule!("cluster.removed"),
            Self::ClusterExists { .. } => rule!("cluster.new"),
        }
    }
}

#[cfg(test)]
mod tests;
