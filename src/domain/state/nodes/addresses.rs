//! Records the new addresses of controllers that have moved.
//!
//! The Raft membership keeps the address with which a controller joined. A move overrides it
//! without a membership change, so it cannot affect any majority.

use quorate_types::NodeId;

use super::{NodeChange, NodeEventKind, Nodes, NodesCommand, NodesRejection};
use crate::state::command::CommandReply;

/// Applies all moves or none. They are checked together, so two controllers can swap addresses.
pub(super) fn record_moves(
    nodes: &mut Nodes,
    command: &NodesCommand,
    moves: &[(NodeId, String)],
) -> Result<CommandReply, NodesRejection> {
    let mut members = nodes.members.clone();
    for (id, address) in moves {
        let member = members.get_mut(id).ok_or(NodesRejection::Unknown { id: *id })?;
        member.address.clone_from(address);
    }
    let joining = match &nodes.change {
        Some(NodeChange::Add { id, name, address, .. }) if !members.contains_key(id) => {
            Some((id, name.as_str(), address))
        }
        _ => None,
    };
    for (id, address) in moves {
        let mut all =
            members.iter().map(|(id, m)| (id, m.name.as_str(), &m.address)).chain(joining);
        if let Some((_, name, _)) = all.find(|(other, _, at)| *other != id && *at == address) {
            let (address, name) = (address.clone(), name.to_owned());
            return Err(NodesRejection::AddressTaken { address, name });
        }
    }
    let mut reply = CommandReply::Nothing;
    for (id, before) in std::mem::replace(&mut nodes.members, members.clone()) {
        let Some(now) = members.remove(&id).filter(|now| now.address != before.address) else {
            continue;
        };
        nodes.moved.insert(id, now.address.clone());
        let kind = NodeEventKind::Moved { from: before.address, to: now.address };
        nodes.record_event(command.nodes_at, id, now.name, kind);
        reply = CommandReply::Applied { operation: None };
    }
    Ok(reply)
}

impl Nodes {
    /// Restores the recorded addresses after a new Raft membership, and forgets those of nodes that
    /// have left.
    pub(super) fn keep_moved_addresses(&mut self) {
        self.moved.retain(|id, address| {
            let Some(member) = self.members.get_mut(id) else { return false };
            member.address.clone_from(address);
            true
        });
    }
}
