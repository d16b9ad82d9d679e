//! Control plane membership: voters, learners, the pending node change, and removed nodes.
//!
//! This is the replicated state that belongs to no cluster. Committed Raft memberships arrive
//! through [`Nodes::apply_membership`], which every node calls for the same Raft log entry.
//! Operator requests arrive as a [`NodesCommand`]. Node IDs are never reused: `next_id` is above
//! every ID that was ever in a membership or assigned.

mod addresses;
mod new_generation;
mod planner;
mod rules;
#[cfg(test)]
mod tests;

use std::collections::{BTreeMap, BTreeSet, VecDeque};

use quorate_types::{NodeId, NodeName, WallMillis};
use serde::{Deserialize, Serialize};

use super::cow::CowArc;

pub use planner::{LAG_ENTRIES_MAX, MembershipStep, RaftGroupView, next_step, wait_reason};
pub use rules::{NodesRejection, apply};

/// Maximum number of control plane nodes, including learners. More voters would slow down every
/// decision without adding useful fault tolerance.
pub const NODES_MAX: usize = 9;
/// Maximum number of removed nodes remembered by name. Their IDs are never reused regardless.
const REMOVED_MAX: usize = 256;
/// Maximum number of events in the node history.
pub const NODE_EVENTS_MAX: usize = 200;

/// Replicated state of the control plane's nodes.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Nodes {
    /// Next assignable node ID; all smaller IDs are permanently used. 0 until the first membership
    /// is applied.
    #[serde(default)]
    pub next_id: NodeId,
    /// Voters and learners of the last applied membership.
    #[serde(default)]
    pub members: BTreeMap<NodeId, RaftMember>,
    /// Current addresses of the members that have moved since they joined. They override those in
    /// the Raft membership.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub moved: BTreeMap<NodeId, String>,
    /// Whether the membership is in joint consensus (two voter sets).
    #[serde(default)]
    pub joint: bool,
    /// The addition or removal of a control plane node that is in progress, if any.
    #[serde(default)]
    pub change: Option<NodeChange>,
    /// Removed nodes by ID. Bounded; the oldest are evicted first.
    #[serde(default)]
    pub removed: BTreeMap<NodeId, RemovedNode>,
    /// Node events, oldest first; bounded by [`NODE_EVENTS_MAX`].
    #[serde(default)]
    pub history: CowArc<VecDeque<NodeEvent>>,
    /// ID of the next event in the history of control plane nodes.
    #[serde(default)]
    pub next_event: u64,
    /// Drained nodes, with or without a controller.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub drained: BTreeMap<NodeName, super::drain::NodeDrain>,
}

/// Identity and address of a controller, as advertised to other nodes.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ControllerInfo {
    /// Raft node ID.
    pub id: NodeId,
    /// Node name.
    pub name: String,
    /// Address as `host:port`.
    pub address: String,
}

/// A voter or learner of the Raft group.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct RaftMember {
    pub name: String,
    /// Listen address for other nodes, as `host:port`.
    pub address: String,
    /// Whether the node votes. A learner only replicates the Raft log.
    pub voter: bool,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct RemovedNode {
    pub name: String,
    /// Time of the removal decision, by the proposer's wall clock.
    pub at: WallMillis,
}

/// A committed but unfinished node change. Any later leader continues it.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum NodeChange {
    /// Adds a node, first as a learner and then as a voter.
    Add {
        /// Previously unused node ID.
        id: NodeId,
        name: NodeName,
        /// Address of the node being added, as `host:port`.
        address: String,
        /// Deadline, by the leader's wall clock. The addition is aborted if the node is not a voter
        /// by then.
        expires_at: WallMillis,
        /// User who requested the change.
        by: String,
    },
    /// Removes a node.
    Remove {
        id: NodeId,
        name: String,
        /// User who requested the node's removal, or the reason for the removal.
        by: String,
    },
}

impl NodeChange {
    pub fn id(&self) -> NodeId {
        match self {
            Self::Add { id, .. } | Self::Remove { id, .. } => *id,
        }
    }

    pub fn name(&self) -> &str {
        match self {
            Self::Add { name, .. } => name.as_str(),
            Self::Remove { name, .. } => name,
        }
    }
}

/// A Raft command that changes the control plane's nodes.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct NodesCommand {
    /// Proposal time, by the proposer's wall clock.
    pub nodes_at: WallMillis,
    /// User who requested the command, or the reason for it.
    pub by: String,
    pub act: NodesAction,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum NodesAction {
    /// Starts adding a node.
    Add {
        /// Raft ID for the node to add, which must be the next free one.
        id: NodeId,
        name: NodeName,
        /// Address of the node to add, as `host:port`.
        address: String,
        /// Deadline after which the addition of the node is aborted.
        expires_at: WallMillis,
    },
    /// Starts removing a node, or aborts its pending addition.
    Remove { id: NodeId },
    /// Cancels the removal of a voter, if the Raft membership change has not started.
    Keep { id: NodeId },
    /// Aborts the addition of a node that did not join in time.
    Expire { id: NodeId },
    /// Keeps primaries and Raft leadership off a node. Needs `FeatureLevel::THIRD`.
    Drain { name: NodeName },
    /// Ends a drain. Needs `FeatureLevel::THIRD`.
    Undrain { name: NodeName },
    /// Records new addresses that an operator or the leader vouches for. Requires feature level `THIRD`.
    Move { addresses: Vec<(NodeId, String)> },
}

/// An entry in the history of control plane node additions and removals.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct NodeEvent {
    /// Sequential event ID.
    pub id: u64,
    /// Decision time by the proposer's wall clock, for display only. 0 if the event comes from a
    /// Raft membership entry and no time is known.
    pub at: WallMillis,
    pub node: NodeId,
    /// Node name.
    pub name: String,
    pub kind: NodeEventKind,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum NodeEventKind {
    /// The addition of the node started.
    AddStarted {
        address: String,
        /// User who requested the addition.
        by: String,
    },
    /// The node became a voter.
    Added,
    /// The removal of the node started.
    RemoveStarted {
        /// User who requested the removal.
        by: String,
    },
    /// The node left the control plane and can never rejoin with this ID.
    Removed,
    /// The removal of a control plane node was canceled.
    Kept {
        /// User who canceled the removal.
        by: String,
    },
    /// The addition was aborted because the node did not join in time.
    Expired,
    /// The node was drained.
    Drained { by: String },
    /// The node's drain was ended.
    Undrained { by: String },
    /// The node's address changed.
    Moved { from: String, to: String },
}

impl std::fmt::Display for NodeEventKind {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        match self {
            Self::AddStarted { address, by } => {
                write!(f, "is being added at {address}, requested by {by}")
            }
            Self::Added => f.write_str("is now a voter"),
            Self::RemoveStarted { by } => write!(f, "is being removed, requested by {by}"),
            Self::Removed => f.write_str("was removed; its ID will not be reused"),
            Self::Kept { by } => write!(f, "is kept; the removal was canceled by {by}"),
            Self::Expired => f.write_str("did not join in time and was not added"),
            Self::Drained { by } => write!(f, "was drained by {by}"),
            Self::Undrained { by } => write!(f, "was undrained by {by}"),
            Self::Moved { from, to } => write!(f, "moved from {from} to {to}"),
        }
    }
}

impl Nodes {
    /// Returns the smallest assignable node ID. It is also above the IDs in `group`, the locally
    /// known Raft members, because the replicated state may come from a version that did not record
    /// memberships.
    pub fn next_free_id(&self, group: impl Iterator<Item = NodeId>) -> NodeId {
        let highest = group.chain(self.members.keys().copied()).max().unwrap_or(0);
        self.next_id.max(highest.saturating_add(1)).max(1)
    }

    /// Checks whether the node's removal was decided, or its addition was aborted.
    pub fn is_removed(&self, id: NodeId) -> bool {
        self.removed.contains_key(&id)
    }

    /// Checks whether a Raft membership without the removed node is committed. Until then the node
    /// still counts as a Raft member.
    pub fn is_fully_removed(&self, id: NodeId) -> bool {
        self.is_removed(id) && !self.members.contains_key(&id)
    }

    /// Whether a Raft message from `sender` shows that another group counts `own`, this group's only
    /// controller, as its member: this group has never assigned that ID.
    pub fn is_from_other_group(&self, own: NodeId, sender: NodeId) -> bool {
        self.members.keys().eq([&own]) && sender >= self.next_id
    }

    /// Returns the voters, which are the nodes that agents and clients can contact.
    pub fn voters(&self) -> impl Iterator<Item = (&NodeId, &RaftMember)> {
        self.members.iter().filter(|(_, node)| node.voter)
    }

    /// Applies a committed Raft membership and finishes the pending change if this completes it.
    /// `configs` holds the voter sets (more than one during joint consensus); `nodes` holds the
    /// name and address of every member.
    pub fn apply_membership(
        &mut self,
        configs: &[BTreeSet<NodeId>],
        nodes: &BTreeMap<NodeId, (String, String)>,
    ) {
        let voter = |id: &NodeId| configs.iter().any(|config| config.contains(id));
        let member = |(id, (name, address)): (&NodeId, &(String, String))| {
            (*id, RaftMember { name: name.clone(), address: address.clone(), voter: voter(id) })
        };
        let before = std::mem::take(&mut self.members);
        self.members = nodes.iter().map(member).collect();
        self.keep_moved_addresses();
        self.joint = configs.len() > 1;
        let highest = self.members.keys().max().map_or(0, |id| id.saturating_add(1));
        self.next_id = self.next_id.max(highest);
        let uniform = !self.joint;
        match &self.change {
            Some(NodeChange::Add { id, name, .. })
                if uniform && self.members.get(id).is_some_and(|node| node.voter) =>
            {
                let (id, name) = (*id, name.to_string());
                self.change = None;
                self.record_event(WallMillis(0), id, name, NodeEventKind::Added);
            }
            Some(NodeChange::Remove { id, .. }) if uniform && !self.members.contains_key(id) => {
                self.finish_removal(WallMillis(0));
            }
            _ => {}
        }
        // A node that left the membership is removed permanently, even if its removal was canceled
        // after the membership change had been proposed.
        for (id, node) in before {
            if !self.members.contains_key(&id) && !self.is_removed(id) {
                let at = self.history.back().map_or(WallMillis(0), |last| last.at);
                self.mark_removed(id, node.name.clone(), at);
                self.record_event(at, id, node.name, NodeEventKind::Removed);
            }
        }
    }

    /// Completes the pending removal of a control plane node.
    fn finish_removal(&mut self, at: WallMillis) {
        let Some(NodeChange::Remove { id, name, .. }) = self.change.take() else { return };
        self.record_event(at, id, name, NodeEventKind::Removed);
    }

    fn record_event(&mut self, at: WallMillis, node: NodeId, name: String, kind: NodeEventKind) {
        let id = self.next_event.max(1);
        self.next_event = id + 1;
        // Membership entries carry no time, so never date an event before the previous one.
        let at = at.max(self.history.back().map_or(at, |last| last.at));
        self.history.push_back(NodeEvent { id, at, node, name, kind });
        while self.history.len() > NODE_EVENTS_MAX {
            self.history.pop_front();
        }
    }

    /// Records an event of a node that may have no controller, and then has ID 0.
    pub(super) fn record_event_by_name(
        &mut self,
        at: WallMillis,
        name: &NodeName,
        kind: NodeEventKind,
    ) {
        let controller = self.members.iter().find(|(_, node)| node.name == name.as_str());
        let id = controller.map_or(0, |(id, _)| *id);
        self.record_event(at, id, name.to_string(), kind);
    }

    fn mark_removed(&mut self, id: NodeId, name: String, at: WallMillis) {
        self.removed.insert(id, RemovedNode { name, at });
        while self.removed.len() > REMOVED_MAX {
            self.removed.pop_first();
        }
    }
}
