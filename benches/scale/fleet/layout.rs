//! Assigns the members of clusters to nodes.

use std::ops::Range;

use super::member::NAMES;

/// Number of zones. Node `i` is in zone `i % ZONES`, and each cluster has one member in each.
pub const ZONES: usize = NAMES.len();

/// Places consecutive clusters on the same three nodes. Their members rotate through the zones, so
/// that the first primaries are spread over all nodes.
pub struct Layout {
    pub clusters: usize,
    pub members_per_node: usize,
}

impl Layout {
    pub fn nodes(&self) -> usize {
        self.clusters.div_ceil(self.members_per_node) * ZONES
    }

    /// Returns the node of member `m` of cluster `n`.
    pub fn node_of(&self, n: usize, m: usize) -> usize {
        n / self.members_per_node * ZONES + (n + m) % ZONES
    }

    pub fn clusters_of(&self, node: usize) -> Range<usize> {
        let first = node / ZONES * self.members_per_node;
        first..self.clusters.min(first + self.members_per_node)
    }

    /// Returns the cluster index and member index of each member of a node.
    pub fn members_of(&self, node: usize) -> impl Iterator<Item = (usize, usize)> + use<> {
        self.clusters_of(node).map(move |n| (n, (node + ZONES - n % ZONES) % ZONES))
    }
}
