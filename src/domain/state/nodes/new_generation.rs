//! Resets the control plane membership for the new Raft group (generation) that a recovery from a
//! lost majority creates.

use std::collections::BTreeMap;

use quorate_types::{NodeId, WallMillis};

use super::{Nodes, RaftMember};

/// Upper bound on the number of node IDs that the lost controllers may have assigned after the
/// recovered state was saved.
const RECOVERY_ID_GAP: u64 = 1000;

impl Nodes {
    /// If node `name` cannot use this Raft ID, describes the other node that has or had the ID.
    pub fn conflicting_id_owner(&self, id: NodeId, name: &str) -> Option<String> {
        if let Some(node) = self.members.get(&id).filter(|node| node.name != name) {
            return Some(format!("node {}", node.name));
        }
        if let Some(removed) = self.removed.get(&id) {
            return Some(format!("node {}, which was removed", removed.name));
        }
        match &self.change {
            Some(change) if change.id() == id && change.name() != name => {
                Some(format!("node {}, which was being added", change.name()))
            }
            _ if self.members.contains_key(&id) || id >= self.next_id => None,
            Some(change) if change.id() == id => None,
            _ => Some("a node that was removed".to_owned()),
        }
    }

    /// Resets the membership to a single voter after a control plane recovery. All other nodes are
    /// removed, and their IDs are never reused. Unless this state is `proven` to be the newest, IDs
    /// may have been assigned that it does not know, so a range of IDs is skipped.
    pub fn start_new_generation(
        &mut self,
        id: NodeId,
        name: &str,
        address: &str,
        at: WallMillis,
        proven: bool,
    ) {
        let id_gap = if proven { 0 } else { RECOVERY_ID_GAP };
        self.next_id = self.next_free_id(std::iter::once(id)).saturating_add(id_gap);
        self.change = None;
        self.joint = false;
        self.moved.clear();
        let (name, address) = (name.to_owned(), address.to_owned());
        let members = BTreeMap::from([(id, RaftMember { name, address, voter: true })]);
        for (other, node) in std::mem::replace(&mut self.members, members) {
            if other != id {
                self.mark_removed(other, node.name, at);
            }
        }
        self.removed.remove(&id);
    }
}
