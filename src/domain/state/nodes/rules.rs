//! Validates and applies commands that add or remove control plane nodes.

use quorate_types::NodeId;
use serde::{Deserialize, Serialize};

use super::{NODES_MAX, NodeChange, NodeEventKind, Nodes, NodesAction, NodesCommand};
use crate::rule::Rule;
use crate::state::command::{CommandReply, Rejection};

/// Reason why a node command was rejected.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, thiserror::Error)]
#[serde(rename_all = "snake_case")]
pub enum NodesRejection {
    #[error(
        "node {name} (ID {id}) is being {what}; only one node can be added or removed at a time"
    )]
    ChangeUnderWay {
        id: NodeId,
        name: String,
        /// Kind of node change, as a word for the error message: "added" or "removed".
        what: String,
    },
    #[error("cannot assign node ID {id}: the next ID is {next}, and IDs are never reused")]
    IdUsed { id: NodeId, next: NodeId },
    #[error("node {name} already exists with ID {id}; remove it first, or choose another name")]
    NameTaken { name: String, id: NodeId },
    #[error("address {address} is already used by node {name}")]
    AddressTaken { address: String, name: String },
    #[error("the control plane already has the maximum of {max} nodes")]
    TooMany { max: usize },
    #[error("the control plane has no node with ID {id}")]
    Unknown { id: NodeId },
    #[error("node {id} is not being removed")]
    NotLeaving { id: NodeId },
    /// The Raft membership change has started, so the removal cannot be canceled.
    #[error("the removal of node {name} has started and can no longer be canceled")]
    Begun { name: String },
    #[error("cannot remove node {name}: it is the last voter of the control plane")]
    Last { name: String },
}

impl NodesRejection {
    /// Returns the rule that the rejected node command violated.
    pub fn rule(&self) -> Rule {
        match self {
            Self::ChangeUnderWay { .. } => rule!("node.one-change"),
            Self::IdUsed { .. } => rule!("node.id-unused"),
            Self::NameTaken { .. } => rule!("node.name-free"),
            Self::AddressTaken { .. } => rule!("node.address-free"),
            Self::TooMany { .. } => rule!("node.bound"),
            Self::Unknown { .. } => rule!("node.exists"),
            Self::NotLeaving { .. } => rule!("node.leaving"),
            Self::Begun { .. } => rule!("node.removal-not-begun"),
            Self::Last { .. } => rule!("node.not-last"),
        }
    }
}

/// Applies a node command. Total and deterministic; a rejected command changes nothing.
pub fn apply(nodes: &mut Nodes, command: &NodesCommand) -> CommandReply {
    let outcome = match &command.act {
        NodesAction::Add { .. } => add(nodes, command),
        NodesAction::Remove { id } => remove(nodes, command, *id),
        NodesAction::Keep { id } => cancel_removal(nodes, command, *id),
        NodesAction::Expire { id } => expire(nodes, command, *id),
        // These also change the clusters; see `drain::apply`.
        NodesAction::Drain { .. } | NodesAction::Undrain { .. } => Ok(CommandReply::Nothing),
        NodesAction::Move { addresses } => {
            super::addresses::record_moves(nodes, command, addresses)
        }
    };
    match outcome {
        Ok(reply) => reply,
        Err(rejection) => CommandReply::Rejected(Rejection::Nodes(rejection)),
    }
}

const APPLIED: CommandReply = CommandReply::Applied { operation: None };

fn change_in_progress(change: &NodeChange) -> NodesRejection {
    let what = match change {
        NodeChange::Add { .. } => "added",
        NodeChange::Remove { .. } => "removed",
    };
    let (id, name) = (change.id(), change.name().to_owned());
    NodesRejection::ChangeUnderWay { id, name, what: what.to_owned() }
}

fn add(nodes: &mut Nodes, command: &NodesCommand) -> Result<CommandReply, NodesRejection> {
    let NodesAction::Add { id, name, address, expires_at } = &command.act else {
        return Ok(CommandReply::Nothing);
    };
    if let Some(change) = &nodes.change {
        return Err(change_in_progress(change));
    }
    let next = nodes.next_free_id(std::iter::empty());
    if *id < next || nodes.is_removed(*id) || *id == NodeId::MAX {
        return Err(NodesRejection::IdUsed { id: *id, next });
    }
    if let Some((id, node)) = nodes.members.iter().find(|(_, n)| n.name == name.as_str()) {
        return Err(NodesRejection::NameTaken { name: node.name.clone(), id: *id });
    }
    if let Some(node) = nodes.members.values().find(|n| n.address == *address) {
        let (address, name) = (address.clone(), node.name.clone());
        return Err(NodesRejection::AddressTaken { address, name });
    }
    if nodes.members.len() >= NODES_MAX {
        return Err(NodesRejection::TooMany { max: NODES_MAX });
    }
    nodes.next_id = *id + 1;
    let by = command.by.clone();
    let kind = NodeEventKind::AddStarted { address: address.clone(), by: by.clone() };
    nodes.record_event(command.nodes_at, *id, name.to_string(), kind);
    nodes.change = Some(NodeChange::Add {
        id: *id,
        name: name.clone(),
        address: address.clone(),
        expires_at: *expires_at,
        by,
    });
    Ok(APPLIED)
}

fn remove(
    nodes: &mut Nodes,
    command: &NodesCommand,
    id: NodeId,
) -> Result<CommandReply, NodesRejection> {
    match &nodes.change {
        Some(NodeChange::Remove { id: removing, .. }) if *removing == id => {
            return Ok(CommandReply::Nothing);
        }
        Some(change) if change.id() != id => return Err(change_in_progress(change)),
        _ => {}
    }
    let member = nodes.members.get(&id);
    let adding = nodes.change.as_ref().map(|change| change.name().to_owned());
    let Some(name) = member.map(|node| node.name.clone()).or(adding) else {
        return Err(NodesRejection::Unknown { id });
    };
    let votes = member.is_some_and(|node| node.voter);
    if votes && nodes.voters().all(|(other, _)| *other == id) {
        return Err(NodesRejection::Last { name });
    }
    let by = command.by.clone();
    let kind = NodeEventKind::RemoveStarted { by: by.clone() };
    nodes.record_event(command.nodes_at, id, name.clone(), kind);
    begin_removal(nodes, command, id, name, by);
    Ok(APPLIED)
}

fn cancel_removal(
    nodes: &mut Nodes,
    command: &NodesCommand,
    id: NodeId,
) -> Result<CommandReply, NodesRejection> {
    let name = match &nodes.change {
        Some(NodeChange::Remove { id: removing, name, .. }) if *removing == id => name.clone(),
        _ => return Err(NodesRejection::NotLeaving { id }),
    };
    if nodes.joint || !nodes.members.get(&id).is_some_and(|node| node.voter) {
        return Err(NodesRejection::Begun { name });
    }
    nodes.change = None;
    nodes.removed.remove(&id);
    nodes.record_event(command.nodes_at, id, name, NodeEventKind::Kept { by: command.by.clone() });
    Ok(APPLIED)
}

fn expire(
    nodes: &mut Nodes,
    command: &NodesCommand,
    id: NodeId,
) -> Result<CommandReply, NodesRejection> {
    let name = match &nodes.change {
        Some(NodeChange::Add { id: adding, name, .. }) if *adding == id => name.to_string(),
        _ => return Ok(CommandReply::Nothing),
    };
    // The node became a voter after all, or is about to. Only an operator removes voters.
    if nodes.members.get(&id).is_some_and(|node| node.voter) {
        return Ok(CommandReply::Nothing);
    }
    nodes.record_event(command.nodes_at, id, name.clone(), NodeEventKind::Expired);
    begin_removal(nodes, command, id, name, command.by.clone());
    Ok(APPLIED)
}

fn begin_removal(nodes: &mut Nodes, command: &NodesCommand, id: NodeId, name: String, by: String) {
    nodes.next_id = nodes.next_id.max(id.saturating_add(1));
    // Mark it removed as soon as that is decided, so it is not mistaken for a node that may return.
    nodes.mark_removed(id, name.clone(), command.nodes_at);
    nodes.change = Some(NodeChange::Remove { id, name, by });
    if !nodes.members.contains_key(&id) {
        nodes.finish_removal(command.nodes_at);
    }
}
