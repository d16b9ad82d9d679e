//! Drained nodes, which keep neither a primary nor Raft leadership.
//!
//! [`Nodes::drained`](super::nodes::Nodes::drained) is the record. Each cluster has a copy of the
//! names that concern its members, because the planner and the agents see one cluster at a time.
//! The planner moves the primaries; see `plan/drain.rs`.

use std::collections::BTreeSet;

use quorate_types::{ClusterName, MemberName, NodeName, WallMillis};
use serde::{Deserialize, Serialize};

use super::alarm::bounded;
use super::command::{CommandReply, Rejection};
use super::feature_level::FeatureLevel;
use super::nodes::{self, NodeEventKind, NodesAction, NodesCommand};
use super::{ClusterState, ControlState};
use crate::rule::Rule;

/// Who drained a node, and when.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct NodeDrain {
    pub by: String,
    /// Time of the request, by the proposer's wall clock.
    pub at: WallMillis,
}

/// Reason why a node cannot be drained or undrained.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, thiserror::Error)]
#[serde(rename_all = "snake_case")]
pub enum DrainRefusal {
    #[error("node {node} does not exist; known nodes: {}", known.join(", "))]
    UnknownNode { node: NodeName, known: Vec<String> },
    #[error("cannot drain node {node} until every node runs a version of hanode that supports it")]
    OlderNodes { node: NodeName },
    #[error(
        "cannot drain node {node}: {member} is the last member of cluster {cluster} that can be \
         primary and is not on a drained node"
    )]
    LastCandidate { node: NodeName, cluster: ClusterName, member: MemberName },
    #[error("cannot drain node {node}: no other controller can be the Raft leader")]
    LastController { node: NodeName },
    #[error("cannot drain node {node}: it has the primary of cluster {cluster}, which is paused")]
    Paused { node: NodeName, cluster: ClusterName },
    /// The leader's observations show that no switchover can start now.
    #[error("cannot drain node {node}: the primary of cluster {cluster} cannot move: {why}")]
    NoTarget { node: NodeName, cluster: ClusterName, why: String },
}

impl DrainRefusal {
    pub fn rule(&self) -> Rule {
        match self {
            Self::UnknownNode { .. } => rule!("node.exists"),
            Self::OlderNodes { .. } => rule!("operation.version"),
            Self::LastCandidate { .. } => rule!("drain.last-candidate"),
            Self::LastController { .. } => rule!("drain.last-controller"),
            Self::Paused { .. } => rule!("cluster.paused"),
            Self::NoTarget { .. } => rule!("drain.target"),
        }
    }
}

impl ClusterState {
    /// Returns the node of `member` if that node is drained.
    pub fn drained_node_of(&self, member: &MemberName) -> Option<&NodeName> {
        let node = &self.members.get(member)?.node;
        self.drained_nodes.contains(node).then_some(node)
    }

    /// Checks whether `member` is on a drained node.
    pub fn is_drained(&self, member: &MemberName) -> bool {
        self.drained_node_of(member).is_some()
    }

    /// Checks whether `node` has a member of this cluster.
    pub fn has_member_on(&self, node: &NodeName) -> bool {
        self.members.values().any(|member| member.node == *node)
    }

    /// Checks whether the primary, or the member that is being promoted, is on `node`.
    pub fn has_primary_on(&self, node: &NodeName) -> bool {
        let holder = self.open_tenure().and_then(|tenure| self.members.get(&tenure.member));
        holder.is_some_and(|member| member.node == *node)
    }
}

impl ControlState {
    /// Checks whether the node with this name is drained.
    pub fn is_node_drained(&self, node: &str) -> bool {
        self.nodes.drained.keys().any(|name| name.as_str() == node)
    }

    /// Returns the names of all controllers, nodes with members, and drained nodes.
    fn node_names(&self) -> BTreeSet<&str> {
        let controllers = self.nodes.members.values().map(|node| node.name.as_str());
        let members = self.clusters.values().flat_map(|cluster| cluster.members.values());
        let agents = members.map(|member| &member.node).chain(self.nodes.drained.keys());
        controllers.chain(agents.map(NodeName::as_str)).collect()
    }
}

/// Checks that `node` exists.
pub fn check_known(state: &ControlState, node: &NodeName) -> Result<(), DrainRefusal> {
    let known = state.node_names();
    if known.contains(node.as_str()) {
        return Ok(());
    }
    let known = known.into_iter().map(str::to_owned).collect();
    Err(DrainRefusal::UnknownNode { node: node.clone(), known })
}

/// Checks a drain against the replicated state. [`crate::plan::check_drain`] checks it against the
/// leader's observations.
pub fn check(state: &ControlState, node: &NodeName) -> Result<(), DrainRefusal> {
    check_known(state, node)?;
    if state.level < FeatureLevel::THIRD {
        return Err(DrainRefusal::OlderNodes { node: node.clone() });
    }
    for (name, cluster) in &state.clusters {
        if let Some(member) = last_candidate_on(cluster, node) {
            let (node, cluster, member) = (node.clone(), name.clone(), member.clone());
            return Err(DrainRefusal::LastCandidate { node, cluster, member });
        }
        if cluster.paused.is_some() && cluster.has_primary_on(node) {
            return Err(DrainRefusal::Paused { node: node.clone(), cluster: name.clone() });
        }
    }
    let mut may_lead = state
        .nodes
        .voters()
        .filter(|(id, voter)| !state.nodes.is_removed(**id) && !state.is_node_drained(&voter.name))
        .peekable();
    if may_lead.peek().is_some() && may_lead.all(|(_, voter)| voter.name == node.as_str()) {
        return Err(DrainRefusal::LastController { node: node.clone() });
    }
    Ok(())
}

/// Returns a member on `node` if no member elsewhere could take its place as primary. A cluster
/// that has never had a primary, such as a standby cluster, has none to move.
fn last_candidate_on<'a>(cluster: &'a ClusterState, node: &NodeName) -> Option<&'a MemberName> {
    cluster.tenure.as_ref()?;
    let mut candidates = cluster.members.iter().filter(|(name, member)| {
        member.is_promotable()
            && !cluster.is_drained(name)
            && !cluster.leaving.contains_key(*name)
            && cluster.zone_rule_is_met(name, |_| true)
    });
    let (first, _) = candidates.clone().next()?;
    candidates.all(|(_, member)| member.node == *node).then_some(first)
}

/// Applies any node command, with its effect on the clusters. Total and deterministic; a rejected
/// command changes nothing.
pub fn apply(state: &mut ControlState, command: &NodesCommand) -> CommandReply {
    let outcome = match &command.act {
        NodesAction::Drain { name } => drain(state, command, name),
        NodesAction::Undrain { name } => undrain(state, command, name),
        _ => {
            let reply = nodes::apply(&mut state.nodes, command);
            if let (NodesAction::Remove { id }, CommandReply::Applied { .. }) =
                (&command.act, &reply)
            {
                forget_removed(state, *id);
            }
            Ok(reply)
        }
    };
    outcome.unwrap_or_else(|refusal| CommandReply::Rejected(Rejection::Drain(refusal)))
}

fn drain(
    state: &mut ControlState,
    command: &NodesCommand,
    node: &NodeName,
) -> Result<CommandReply, DrainRefusal> {
    if state.nodes.drained.contains_key(node) {
        return Ok(CommandReply::Nothing);
    }
    check(state, node)?;
    let by = bounded(&command.by);
    state.nodes.drained.insert(node.clone(), NodeDrain { by: by.clone(), at: command.nodes_at });
    state
        .clusters
        .update_where(|c| c.has_member_on(node), |c| _ = c.drained_nodes.insert(node.clone()));
    state.nodes.record_event_by_name(command.nodes_at, node, NodeEventKind::Drained { by });
    Ok(CommandReply::Applied { operation: None })
}

fn undrain(
    state: &mut ControlState,
    command: &NodesCommand,
    node: &NodeName,
) -> Result<CommandReply, DrainRefusal> {
    check_known(state, node)?;
    if !state.nodes.drained.contains_key(node) {
        return Ok(CommandReply::Nothing);
    }
    clear(state, node);
    let kind = NodeEventKind::Undrained { by: bounded(&command.by) };
    state.nodes.record_event_by_name(command.nodes_at, node, kind);
    Ok(CommandReply::Applied { operation: None })
}

fn clear(state: &mut ControlState, node: &NodeName) {
    state.nodes.drained.remove(node);
    state
        .clusters
        .update_where(|c| c.drained_nodes.contains(node), |c| _ = c.drained_nodes.remove(node));
}

/// Ends the drain of a removed controller without members, so that a new host can take its name.
fn forget_removed(state: &mut ControlState, id: quorate_types::NodeId) {
    let removed = state.nodes.removed.get(&id).and_then(|node| NodeName::new(&node.name).ok());
    if let Some(node) = removed
        && !state.clusters.values().any(|cluster| cluster.has_member_on(&node))
    {
        clear(state, &node);
    }
}
