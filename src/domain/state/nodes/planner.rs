//! Plans the leader's next Raft membership step for the pending node change.
//!
//! The planner is pure. The current leader calls it after every step, and the result depends only
//! on the replicated state and the effective membership. A change therefore survives a leader
//! change, even during joint consensus.

use std::collections::BTreeSet;

use quorate_types::{NodeId, WallMillis};

use super::{NodeChange, Nodes};

/// Maximum lag, in Raft log entries, of a learner that is promoted to voter.
pub const LAG_ENTRIES_MAX: u64 = 50;

/// The leader's view of the Raft group.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct RaftGroupView {
    /// The leader's own ID.
    pub leader: NodeId,
    /// Effective voter sets; two during joint consensus.
    pub configs: Vec<BTreeSet<NodeId>>,
    pub learners: BTreeSet<NodeId>,
    /// Whether the effective membership and an entry of this leader's term are both committed.
    pub committed: bool,
    /// Nodes that responded recently and lag by at most [`LAG_ENTRIES_MAX`] entries.
    pub caught_up: BTreeSet<NodeId>,
}

impl RaftGroupView {
    /// Checks whether a majority of `voters` is available now. A joint membership that cannot be
    /// committed can never be left, and blocks all other commands.
    fn has_live_majority(&self, voters: &BTreeSet<NodeId>) -> bool {
        let available = |id: &&NodeId| **id == self.leader || self.caught_up.contains(id);
        2 * voters.iter().filter(available).count() > voters.len()
    }
}

/// One step of a Raft membership change.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum MembershipStep {
    /// Adds the new node as a learner.
    AddLearner(NodeId),
    /// Promotes a learner to voter through joint consensus.
    Promote(NodeId),
    /// Removes a voter through joint consensus.
    RemoveVoter(NodeId),
    RemoveLearner(NodeId),
    /// Completes a joint membership that a previous leader left unfinished.
    LeaveJoint,
    /// Transfers leadership, because this node is being removed.
    TransferLeadership,
    /// Aborts the addition of a node that did not join in time.
    Expire(NodeId),
}

/// Returns the next membership step, if any. `now` is the leader's wall clock.
pub fn next_step(group: &RaftGroupView, nodes: &Nodes, now: WallMillis) -> Option<MembershipStep> {
    // Changing an uncommitted membership, or changing it before this leader has committed an entry,
    // could commit two memberships without a common majority.
    if !group.committed {
        return None;
    }
    let last = group.configs.last()?;
    let removing = match &nodes.change {
        Some(NodeChange::Remove { id, .. }) => Some(*id),
        _ => None,
    };
    // A leader never removes itself: it would lead a group that it is not part of.
    let is_voter = group.configs.iter().any(|config| config.contains(&group.leader));
    if !is_voter {
        return None;
    }
    if !last.contains(&group.leader) {
        return Some(MembershipStep::TransferLeadership);
    }
    if removing == Some(group.leader) {
        // Keep leading if the remaining voters could not commit the removal.
        let joint = group.configs.len() > 1;
        let ready = joint || group.has_live_majority(&without(last, group.leader));
        return ready.then_some(MembershipStep::TransferLeadership);
    }
    if group.configs.len() > 1 {
        return Some(MembershipStep::LeaveJoint);
    }
    match &nodes.change {
        Some(NodeChange::Add { id, expires_at, .. }) => {
            let expired = now > *expires_at;
            if last.contains(id) {
                None
            } else if group.learners.contains(id)
                && group.caught_up.contains(id)
                && group.has_live_majority(&with(last, *id))
            {
                Some(MembershipStep::Promote(*id))
            } else if expired {
                Some(MembershipStep::Expire(*id))
            } else {
                (!group.learners.contains(id)).then_some(MembershipStep::AddLearner(*id))
            }
        }
        Some(NodeChange::Remove { id, .. }) if last.contains(id) => {
            let remaining = without(last, *id);
            (!remaining.is_empty() && group.has_live_majority(&remaining))
                .then_some(MembershipStep::RemoveVoter(*id))
        }
        Some(NodeChange::Remove { id, .. }) if group.learners.contains(id) => {
            Some(MembershipStep::RemoveLearner(*id))
        }
        // Clean up a learner that was added while its addition was being aborted.
        _ => group
            .learners
            .iter()
            .find(|id| nodes.is_removed(**id))
            .copied()
            .map(MembershipStep::RemoveLearner),
    }
}

/// Describes, for display, the voters that the pending change is waiting for.
pub fn wait_reason(group: &RaftGroupView, nodes: &Nodes) -> Option<String> {
    let [last] = group.configs.as_slice() else { return None };
    let voters = match nodes.change.as_ref()? {
        NodeChange::Remove { id, .. } if last.contains(id) => without(last, *id),
        NodeChange::Add { id, .. } if group.learners.contains(id) => with(last, *id),
        _ => return None,
    };
    if group.has_live_majority(&voters) {
        return None;
    }
    let unavailable =
        voters.iter().filter(|id| **id != group.leader && !group.caught_up.contains(id));
    let name = |id: &NodeId| nodes.members.get(id).map_or(id.to_string(), |n| n.name.clone());
    let unavailable: Vec<String> = unavailable.map(name).collect();
    Some(format!(
        "not enough of the resulting voters ({}) are available; unreachable or not caught up: {}",
        voters.len(),
        unavailable.join(", ")
    ))
}

fn without(voters: &BTreeSet<NodeId>, id: NodeId) -> BTreeSet<NodeId> {
    voters.iter().copied().filter(|v| *v != id).collect()
}

fn with(voters: &BTreeSet<NodeId>, id: NodeId) -> BTreeSet<NodeId> {
    voters.iter().copied().chain([id]).collect()
}
