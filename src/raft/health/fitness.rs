//! Tracks whether this node is able to act as Raft leader.
//!
//! The watchdog and the heartbeat monitor update [`LeaderFitness`]. A leader that is partitioned,
//! or whose disk has stalled, does not learn that it has been replaced. It must detect this itself,
//! so that its callers turn to another node.

use quorate_host::watch;

/// Conditions that prevent a node from leading, whatever its current role.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct LeaderFitness {
    /// An append has been waiting for the disk for longer than an election timeout.
    pub disk_stalled: bool,
    /// No majority has responded for a long time. The node sends nothing that a follower could take
    /// for a heartbeat, so that another leader can be elected.
    pub quorum_lost: bool,
}

impl LeaderFitness {
    /// Checks that no known condition prevents the node from leading.
    pub fn is_fit(self) -> bool {
        !self.disk_stalled && !self.quorum_lost
    }
}

/// Shared, observable state of whether this node is able to act as Raft leader.
#[derive(Debug, Clone, Default)]
pub(crate) struct SharedFitness(watch::Sender<LeaderFitness>);

impl SharedFitness {
    pub(crate) fn get(&self) -> LeaderFitness {
        self.0.get()
    }

    pub(crate) fn subscribe(&self) -> watch::Receiver<LeaderFitness> {
        self.0.subscribe()
    }

    /// Applies `change` to the conditions that prevent this node from being Raft leader, and
    /// returns their previous value.
    pub(crate) fn update(&self, change: impl FnOnce(&mut LeaderFitness)) -> LeaderFitness {
        let mut before = LeaderFitness::default();
        self.0.send_if_modified(|now| {
            before = *now;
            change(now);
            before != *now
        });
        before
    }
}
