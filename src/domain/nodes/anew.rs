//! Resets the control plane membership for a new generation, after a recovery.

use std::collections::BTreeMap;

use quorate_types::{NodeId, WallMillis};

use super::{Node, Nodes};

/// Upper bound on the node IDs that a lost majority may have assigned after the recovered state.
const UNKNOWN_IDS: u64 = 1000;

impl Nodes {
    /// Describes the other node that has or had this ID, if node `name` cannot use it.
    pub fn id_taken(&self, id: NodeId, name: &str) -> Option<String> {
        if let Some(node) = self.members.get(&id).filter(|node| node.name != name) {
            return Some(format!("node {}", node.name));
        }
        if let Some(gone) = self.removed.get(&id) {
            return Some(format!("node {}, which was removed", gone.name));
        }
        match &self.change {
            Some(change) if change.id() == id && change.name() != name => {
                Some(format!("node {}, which was to come in", change.name()))
            }
            _ if self.members.contains_key(&id) || id >= self.next_id => None,
            Some(change) if change.id() == id => None,
            _ => Some("a node that was removed".to_owned()),
        }
    }

    /// Starts a new generation with a single voter. All other nodes are removed, and their IDs are
    /// never reused. Unless this state is `proven` to be the newest, IDs may have been assigned
    /// that it does not know, so a range of IDs is skipped.
    pub fn begin_anew(
        &mut self,
        id: NodeId,
        name: &str,
        address: &str,
        at: WallMillis,
        proven: bool,
    ) {
        let unknown = if proven { 0 } else { UNKNOWN_IDS };
        self.next_id = self.free_id(std::iter::once(id)).saturating_add(unknown);
        self.change = None;
        self.joint = false;
        let (name, address) = (name.to_owned(), address.to_owned());
        let own = BTreeMap::from([(id, Node { name, address, voter: true })]);
        for (other, node) in std::mem::replace(&mut self.members, own) {
            if other != id {
                self.forget(other, node.name, at);
            }
        }
        self.removed.remove(&id);
    }
}
