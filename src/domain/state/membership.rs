//! Removal and readmission of cluster members: the state, the commands and the reasons for
//! rejection.
//!
//! # Why a removal loses no acknowledged commit
//!
//! A failover needs WAL only from members of the synchronous configurations in force (the rules
//! that W of N standbys acknowledge a commit). A member is removed only while a primary is active
//! and no configuration in force names the member, so no failover can need it.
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
        /// Epoch whose primary must be active for the member's removal to start.
        expect_epoch: Epoch,
        member: MemberName,
        /// Who requested the member's removal.
        by: String,
    },
    /// Cancels a pending removal.
    AbandonRemoval { member: MemberName, why: String },
    /// Removes a member that is no longer in any synchronous configuration.
    FinishRemoval {
        /// Epoch whose primary must be active for the member's removal to finish.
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
    /// The member cannot be removed, because it is the primary.
    #[error("{member} is the primary; switch over to another member before removing it")]
    Primary { member: MemberName },
    /// The cluster has no active primary, so a failover may still need the member's WAL.
    #[error(
        "cannot remove a member while the cluster has no active primary, because a failover may \
         need its WAL"
    )]
    NotActive,
    #[error("{member} is the last member of the cluster; remove the cluster instead")]
    Last { member: MemberName },
    #[error("{member} is already being removed")]
    LeavingAlready { member: MemberName },
    #[error("{member} is not being removed")]
    NotLeaving { member: MemberName },
    /// The member is the primary's last reachable failsafe peer. Without it, no failover would be
    /// possible after a permanent loss of the primary.
    #[error(
        "{member} is the last reachable failsafe peer of primary {holder} on timeline {epoch}: \
         without it, a failover from {holder} would be impossible"
    )]
    LastPeer {
        member: MemberName,
        holder: MemberName,
        /// The primary's epoch.
        epoch: Epoch,
    },
    /// The member cannot be removed yet, because a failover may need its WAL.
    #[error("{member} is still a synchronous standby")]
    StillCounts { member: MemberName },
    /// Too few standbys would remain to acknowledge commits.
    #[error(
        "removing {member} would leave too few possible synchronous standbys: {left}, but \
         write_quorum_min is {floor}"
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
        "removing {member} would leave too few synchronous standbys streaming from the primary: \
         {streaming}, but write_quorum_min is {floor}"
    )]
    OthersStream {
        member: MemberName,
        /// Number of other members that are streaming.
        streaming: u32,
        /// The configured `write_quorum_min`.
        floor: u32,
    },
    #[error("members are still running: {}", MemberName::list(members))]
    MembersRun { members: Vec<MemberName> },
    /// The removal is rejected because some members have not reported recently and may still be
    /// running.
    #[error(
        "members that have not reported recently may still be running: {}",
        MemberName::list(members)
    )]
    MembersSilent { members: Vec<MemberName> },
    /// The removal is rejected because the cluster has a primary, or its last primary is not
    /// confirmed to have stopped.
    #[error("member {member}, the primary of timeline {epoch}, is not confirmed stopped")]
    NotStopped { member: MemberName, epoch: Epoch },
    #[error(
        "member {member} was removed from this cluster; run `hactl member add {member}` to let \
         it rejoin"
    )]
    Removed { member: MemberName },
    /// No member of this name was removed, so it needs no permission to join the cluster.
    #[error(
        "{member} was not removed and needs no permission to join; add a [[member]] section \
         for it to its node's configuration file, and it registers automatically"
    )]
    NothingToPermit { member: MemberName },
    #[error("{member} is already a member")]
    MemberAlready { member: MemberName },
    #[error(
        "cluster {cluster} was removed; run `hactl cluster create {cluster}` before members can \
         register"
    )]
    ClusterRemoved { cluster: ClusterName },
    #[error("cluster {cluster} already exists")]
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
