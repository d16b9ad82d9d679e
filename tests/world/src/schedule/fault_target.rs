//! Targets of faults: nodes by index or role, network links, disks and processes.

use serde::{Deserialize, Serialize};

/// Index of a node in the topology.
pub type NodeIndex = usize;

/// The node that a fault targets. A role is resolved when the fault starts, so that a plan can
/// follow a cluster whose roles move.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum NodeSelector {
    /// The node with this index.
    Node(NodeIndex),
    /// The holder of the highest granted epoch, open or closed.
    Holder,
    /// The Raft leader.
    Leader,
    /// The n-th standby, counted from 0 over the nodes with members other than the holder, modulo
    /// their count.
    Standby(usize),
    /// The n-th Raft follower, counted from 0 over the controllers other than the leader, modulo
    /// their count.
    Follower(usize),
}

/// The true roles of the nodes at one instant.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Roles {
    /// Nodes with a member.
    pub members: Vec<NodeIndex>,
    /// Nodes whose controller votes.
    pub controllers: Vec<NodeIndex>,
    /// Node of the holder of the highest granted epoch.
    pub holder: Option<NodeIndex>,
    /// Node of the leader of the highest Raft term.
    pub leader: Option<NodeIndex>,
}

impl NodeSelector {
    /// Resolves the target to a node. If no node has the role, uses the first one that could have
    /// it.
    pub fn resolve(self, roles: &Roles) -> NodeIndex {
        let nth = |all: &[NodeIndex], excluded: NodeIndex, n: usize| {
            let others: Vec<NodeIndex> = all.iter().copied().filter(|x| *x != excluded).collect();
            if others.is_empty() { excluded } else { others[n % others.len()] }
        };
        let holder = roles.holder.or(roles.members.first().copied()).unwrap_or(0);
        let leader = roles.leader.or(roles.controllers.first().copied()).unwrap_or(0);
        match self {
            NodeSelector::Node(node) => node,
            NodeSelector::Holder => holder,
            NodeSelector::Leader => leader,
            NodeSelector::Standby(n) => nth(&roles.members, holder, n),
            NodeSelector::Follower(n) => nth(&roles.controllers, leader, n),
        }
    }
}

/// Class of traffic on a link.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Traffic {
    #[default]
    All,
    /// Between controllers.
    Raft,
    /// Between agents and the leader.
    Session,
    /// Replication and all other connections between PostgreSQL servers, including rewinds and base
    /// backups.
    Replication,
}

/// Links between nodes, in one direction.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Links {
    /// Senders; empty means all nodes.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub from: Vec<NodeSelector>,
    /// Receivers; empty means all nodes.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub to: Vec<NodeSelector>,
    /// The affected class of traffic.
    #[serde(default)]
    pub traffic: Traffic,
}

/// The disk of a machine that a fault targets.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum DiskSelector {
    /// The disk of the Raft store.
    Raft,
    /// The disk of PostgreSQL's data and the member's record.
    Data,
    /// One disk that holds both.
    Both,
}

impl DiskSelector {
    /// Checks whether the Raft store is affected.
    pub fn affects_raft(self) -> bool {
        self != DiskSelector::Data
    }

    /// Checks whether PostgreSQL's data is affected.
    pub fn affects_data(self) -> bool {
        self != DiskSelector::Raft
    }
}

/// The data that a wipe erases.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum WipeScope {
    /// PostgreSQL's data directory; the member's record beside it stays.
    Data,
    /// The data directory and the member's record.
    Member,
    /// The Raft store.
    Raft,
    /// Everything: the machine returns with new disks.
    Machine,
}

/// The processes of a machine that a fault targets.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum ProcessSelector {
    /// `hanode`.
    Daemon,
    /// The guard. Its kernel timer keeps running.
    Guard,
    /// The postmaster only. Open sessions continue.
    Postmaster,
    /// Every process of PostgreSQL.
    Postgres,
    /// All of these.
    All,
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn roles_resolve_to_nodes() {
        let roles = Roles {
            members: vec![0, 1, 2],
            controllers: vec![0, 1, 2, 3],
            holder: Some(1),
            leader: Some(3),
        };
        assert_eq!(NodeSelector::Node(7).resolve(&roles), 7);
        assert_eq!(NodeSelector::Holder.resolve(&roles), 1);
        assert_eq!(NodeSelector::Leader.resolve(&roles), 3);
        assert_eq!([0, 1, 2].map(|n| NodeSelector::Standby(n).resolve(&roles)), [0, 2, 0]);
        assert_eq!([0, 1, 2].map(|n| NodeSelector::Follower(n).resolve(&roles)), [0, 1, 2]);
        let no_roles = Roles { holder: None, leader: None, ..roles };
        assert_eq!(NodeSelector::Holder.resolve(&no_roles), 0);
        assert_eq!(NodeSelector::Standby(0).resolve(&no_roles), 1);
    }
}
