//! Raft membership changes.
//!
//! Implements the single steps with which `quorate_controller::change_nodes` adds and removes a
//! controller. Each step goes through the Raft log, so a second is rejected while one is in
//! progress. A node ID belongs to one store forever: a replacement host joins under a new ID.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use openraft::async_runtime::WatchReceiver;
use openraft::errors::{ChangeMembershipError, ClientWriteError, RaftError};
use openraft::{AsyncRuntime, ChangeMembers, Precondition};
use quorate_domain::state::nodes::{LAG_ENTRIES_MAX, MembershipStep, RaftGroupView};

use crate::error::{FatalReason, LeaderInfo};
use crate::handle::RaftHandle;
use crate::role::{fatal_reason, leader_term};
use crate::types::{CommittedLeaderId, LogId, Peer, TypeConfig};

#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum MembershipError {
    /// This node is not the leader. Nothing was changed.
    #[error("this controller is not the Raft leader")]
    NotLeader {
        /// The current leader, if known.
        leader: Option<LeaderInfo>,
    },
    /// Another Raft membership change is in progress, or the leader was only just elected. Retry.
    #[error("another Raft membership change is in progress")]
    InProgress,
    /// Timed out: the change may have taken effect, may do so later, or never. A new controller may
    /// have been added as a learner, which is harmless. Retry.
    #[error("the outcome of the Raft membership change is unknown")]
    Unknown,
    /// The Raft membership change is invalid, for the given reason. Nothing was changed.
    #[error("invalid Raft membership change: {0}")]
    Refused(String),
    /// The Raft core has terminated.
    #[error(transparent)]
    Fatal(FatalReason),
}

/// The Raft term and membership for which one step of a membership change was planned. The step is
/// rejected if either has changed.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct MembershipPrecondition {
    term: u64,
    membership: Option<LogId>,
}

impl MembershipPrecondition {
    pub fn term(self) -> u64 {
        self.term
    }
}

type WriteError<RT> = RaftError<TypeConfig<RT>, ClientWriteError<TypeConfig<RT>>>;

impl<RT: AsyncRuntime> RaftHandle<RT> {
    /// Returns the leader's view of the group, and the precondition for a step planned from it.
    /// Returns `None` unless this node is the leader.
    pub fn group(&self) -> Option<(RaftGroupView, MembershipPrecondition)> {
        let near = |lag: &Option<u64>| lag.is_some_and(|entries| entries <= LAG_ENTRIES_MAX);
        let stats = self.metrics();
        let responds =
            |id: &u64| stats.contacts.get(id).is_some_and(|c| *c <= self.0.contact_timeout);
        let caught_up = stats.lag_entries.iter().filter(|(id, lag)| near(lag) && responds(id));
        let caught_up = caught_up.map(|(id, _)| *id).collect();
        let metrics = self.0.core.metrics();
        let m = metrics.borrow_watched();
        let term = leader_term(&m)?;
        let membership = m.membership_config.membership();
        let committed = m.local_committed.is_some_and(|id| id.leader_id.term == term);
        let group = RaftGroupView {
            leader: m.id,
            configs: membership.get_joint_config().clone(),
            learners: membership.learner_ids().collect(),
            committed: committed
                && m.membership_config.log_id() == m.committed_membership_config.log_id(),
            caught_up,
        };
        Some((group, MembershipPrecondition { term, membership: *m.membership_config.log_id() }))
    }

    /// Executes one step of a membership change, provided that the term and membership still match
    /// `anchor`. `peer` is the node being added. [`MembershipStep::TransferLeadership`] and
    /// [`MembershipStep::Expire`] are not membership changes and do nothing here.
    pub async fn change_nodes(
        &self,
        step: MembershipStep,
        peer: Peer,
        anchor: MembershipPrecondition,
        deadline: Duration,
    ) -> Result<(), MembershipError> {
        let singleton = |id| BTreeSet::from([id]);
        let (change, retain) = match step {
            MembershipStep::AddLearner(id) => {
                (ChangeMembers::AddNodes(BTreeMap::from([(id, peer)])), true)
            }
            MembershipStep::Promote(id) => (ChangeMembers::AddVoterIds(singleton(id)), true),
            MembershipStep::RemoveVoter(id) => (ChangeMembers::RemoveVoters(singleton(id)), false),
            MembershipStep::RemoveLearner(id) => (ChangeMembers::RemoveNodes(singleton(id)), false),
            // Moves to the target of the joint configuration. A removed voter does not become a
            // learner.
            MembershipStep::LeaveJoint => (ChangeMembers::AddVoterIds(BTreeSet::new()), false),
            MembershipStep::TransferLeadership | MembershipStep::Expire(_) => return Ok(()),
        };
        let preconditions = [
            Precondition::CommittedLeaderId {
                committed_leader_id: CommittedLeaderId::new(anchor.term),
            },
            Precondition::LastMembershipLogId { last_membership_log_id: anchor.membership },
        ];
        let change = self.0.core.change_membership_if(change, retain, preconditions);
        self.map_change_result(RT::timeout(deadline, change).await)
    }

    /// Returns the members that currently respond, including this node. Meaningful only on the
    /// leader.
    pub fn reachable(&self) -> BTreeSet<u64> {
        let contacts = self.metrics().contacts;
        let recent = contacts.iter().filter(|(_, since)| **since <= self.0.contact_timeout);
        recent.map(|(id, _)| *id).chain([self.0.node_id]).collect()
    }

    fn map_change_result<T, E>(
        &self,
        result: Result<Result<T, WriteError<RT>>, E>,
    ) -> Result<(), MembershipError> {
        match result {
            Err(_) => Err(MembershipError::Unknown),
            Ok(Ok(_)) => Ok(()),
            Ok(Err(RaftError::Fatal(e))) => Err(MembershipError::Fatal(fatal_reason(&e))),
            Ok(Err(RaftError::APIError(e))) => Err(match e {
                ClientWriteError::ForwardToLeader(to) => {
                    let leader = self.leader(to.leader_id, to.leader_node);
                    MembershipError::NotLeader { leader }
                }
                ClientWriteError::LogEntryDiscarded(_) => MembershipError::Unknown,
                ClientWriteError::PreconditionFailed(_) => MembershipError::InProgress,
                ClientWriteError::ChangeMembershipError(
                    ChangeMembershipError::InProgress(_)
                    | ChangeMembershipError::UncommittedLeaderLog(_),
                ) => MembershipError::InProgress,
                e => MembershipError::Refused(e.to_string()),
            }),
        }
    }
}
