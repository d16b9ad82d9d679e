//! The clusters whose next change waits for its turn to be proposed.

use std::collections::{BTreeMap, BTreeSet};

use quorate_types::{BootTime, ClusterName, NodeName};

use crate::proposals::Priority;

/// The order of waiting changes of one priority.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Position {
    /// The time at which the change began to wait.
    Since(BootTime),
    /// For a bootstrap, the first of its cluster's nodes, so that a node's clusters start together.
    Node(Option<NodeName>),
}

/// A priority queue with at most one entry per cluster.
#[derive(Default)]
pub(super) struct ProposalQueue {
    by_priority: BTreeMap<Priority, BTreeSet<(Position, ClusterName)>>,
    by_cluster: BTreeMap<ClusterName, (Priority, Position)>,
}

impl ProposalQueue {
    pub(super) fn insert(&mut self, cluster: &ClusterName, priority: Priority, position: Position) {
        self.remove(cluster);
        self.by_cluster.insert(cluster.clone(), (priority, position.clone()));
        self.by_priority.entry(priority).or_default().insert((position, cluster.clone()));
    }

    pub(super) fn remove(&mut self, cluster: &ClusterName) -> Option<Position> {
        let (priority, position) = self.by_cluster.remove(cluster)?;
        self.by_priority.get_mut(&priority)?.remove(&(position.clone(), cluster.clone()));
        Some(position)
    }

    /// Returns the first entry whose priority is admitted.
    pub(super) fn first(
        &self,
        is_admitted: impl Fn(Priority) -> bool,
    ) -> Option<(Priority, ClusterName)> {
        let mut admitted = self.by_priority.iter().filter(|(priority, _)| is_admitted(**priority));
        admitted.find_map(|(priority, entries)| Some((*priority, entries.first()?.1.clone())))
    }
}

#[cfg(test)]
mod tests {
    use quorate_domain::fixture::at_ms;

    use super::*;

    #[test]
    fn blocked_priority_does_not_hold_up_lower_ones() {
        let [a, b, c] = ["a", "b", "c"].map(|name| ClusterName::new(name).unwrap());
        let mut queue = ProposalQueue::default();
        queue.insert(&a, Priority::Other, Position::Since(at_ms(2)));
        queue.insert(&b, Priority::Other, Position::Since(at_ms(1)));
        queue.insert(&c, Priority::Other, Position::Since(at_ms(0)));
        queue.insert(&c, Priority::CloseStopped, Position::Since(at_ms(3)));
        assert_eq!(queue.first(|_| true), Some((Priority::CloseStopped, c)));
        let is_admitted = |priority| priority != Priority::CloseStopped;
        for next in [b, a] {
            assert_eq!(queue.first(is_admitted), Some((Priority::Other, next.clone())));
            queue.remove(&next);
        }
        assert_eq!(queue.first(is_admitted), None);
    }
}
