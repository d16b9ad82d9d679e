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
pub struct Group {
    /// The leader's own ID.
    pub own: NodeId,
    /// Effective voter sets; two during joint consensus.
    pub configs: Vec<BTreeSet<NodeId>>,
    pub learners: BTreeSet<NodeId>,
    /// Whether the effective membership and an entry of this leader's term are both committed.
    pub settled: bool,
    /// Nodes that responded recently and lag by at most [`LAG_ENTRIES_MAX`] entries.
    pub caught_up: BTreeSet<NodeId>,
}

impl Group {
    /// Checks whether a majority of `voters` is available now. A joint membership that cannot be
    /// committed can never be left, and blocks all other commands.
    fn can_decide(&self, voters: &BTreeSet<NodeId>) -> bool {
        let there = |id: &&NodeId| **id == self.own || self.caught_up.contains(id);
        2 * voters.iter().filter(there).count() > voters.len()
    }
}

/// One step of a Raft membership change.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Step {
    /// Adds the new node as a learner.
    AddLearner(NodeId),
    /// Promotes a learner to voter through joint consensus.
    Promote(NodeId),
    /// Removes a voter through joint consensus.
    RemoveVoter(NodeId),
    RemoveLearner(NodeId),
    /// Completes a joint membership that a previous leader left unfinished.
    Flatten,
    /// Transfers leadership, because this node is being removed.
    HandOver,
    /// Aborts the addition of a node that did not join in time.
    Expire(NodeId),
}

/// Returns the next membership step, if any. `now` is the leader's wall clock.
pub fn next_step(group: &Group, nodes: &Nodes, now: WallMillis) -> Option<Step> {
    // Changing an uncommitted membership, or changing it before this leader has committed an entry,
    // could commit two memberships without a common majority.
    if !group.settled {
        return None;
    }
    let last = group.configs.last()?;
    let going = match &nodes.change {
        Some(NodeChange::Remove { id, .. }) => Some(*id),
        _ => None,
    };
    // A leader never removes itself: it would lead a group that it is not part of.
    let is_voter = group.configs.iter().any(|config| config.contains(&group.own));
    if !is_voter {
        return None;
    }
    if !last.contains(&group.own) {
        return Some(Step::HandOver);
    }
    if going == Some(group.own) {
        // Keep leading if the remaining voters could not commit the removal.
        let joint = group.configs.len() > 1;
        let ready = joint || group.can_decide(&without(last, group.own));
        return ready.then_some(Step::HandOver);
    }
    if group.configs.len() > 1 {
        return Some(Step::Flatten);
    }
    match &nodes.change {
        Some(NodeChange::Add { id, expires_at, .. }) => {
            let late = now > *expires_at;
            if last.contains(id) {
                None
            } else if group.learners.contains(id)
                && group.caught_up.contains(id)
                && group.can_decide(&with(last, *id))
            {
                Some(Step::Promote(*id))
            } else if late {
                Some(Step::Expire(*id))
            } else {
                (!group.learners.contains(id)).then_some(Step::AddLearner(*id))
            }
        }
        Some(NodeChange::Remove { id, .. }) if last.contains(id) => {
            let left = without(last, *id);
            (!left.is_empty() && group.can_decide(&left)).then_some(Step::RemoveVoter(*id))
        }
        Some(NodeChange::Remove { id, .. }) if group.learners.contains(id) => {
            Some(Step::RemoveLearner(*id))
        }
        // Clean up a learner that was added while its addition was being aborted.
        _ => group
            .learners
            .iter()
            .find(|id| nodes.is_removed(**id))
            .copied()
            .map(Step::RemoveLearner),
    }
}

/// Describes, for display, the voters that the pending change is waiting for.
pub fn waiting(group: &Group, nodes: &Nodes) -> Option<String> {
    let [last] = group.configs.as_slice() else { return None };
    let voters = match nodes.change.as_ref()? {
        NodeChange::Remove { id, .. } if last.contains(id) => without(last, *id),
        NodeChange::Add { id, .. } if group.learners.contains(id) => with(last, *id),
        _ => return None,
    };
    if group.can_decide(&voters) {
        return None;
    }
    let lacking = voters.iter().filter(|id| **id != group.own && !group.caught_up.contains(id));
    let name = |id: &NodeId| nodes.members.get(id).map_or(id.to_string(), |n| n.name.clone());
    let lacking: Vec<String> = lacking.map(name).collect();
    Some(format!(
        "of the {} voters there would be then, these do not answer or have not caught up: {}",
        voters.len(),
        lacking.join(", ")
    ))
}

fn without(voters: &BTreeSet<NodeId>, id: NodeId) -> BTreeSet<NodeId> {
    voters.iter().copied().filter(|v| *v != id).collect()
}

fn with(voters: &BTreeSet<NodeId>, id: NodeId) -> BTreeSet<NodeId> {
    voters.iter().copied().chain([id]).collect()
}
