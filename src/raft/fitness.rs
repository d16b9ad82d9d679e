//! Tracks whether this node is able to act as Raft leader.
//!
//! The watchdog and the heartbeat monitor update [`Fitness`]. A leader that is partitioned, or
//! whose disk has stalled, does not learn that it has been replaced. It must detect this itself, so
//! that its callers turn to another node.

use quorate_host::watch;

/// Conditions that prevent a node from leading, whatever its current role.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Fitness {
    /// An append has been waiting for the disk for longer than an election timeout.
    pub disk_stalled: bool,
    /// No majority has responded for a long time. The node sends nothing that a follower could take
    /// for a heartbeat, so that another leader can be elected.
    pub quiet: bool,
}

impl Fitness {
    /// Checks that no known condition prevents the node from leading.
    pub fn is_fit(self) -> bool {
        !self.disk_stalled && !self.quiet
    }
}

/// Shared, observable fitness of one node.
#[derive(Debug, Clone, Default)]
pub(super) struct Shared(watch::Sender<Fitness>);

impl Shared {
    pub(super) fn get(&self) -> Fitness {
        self.0.get()
    }

    pub(super) fn follow(&self) -> watch::Receiver<Fitness> {
        self.0.subscribe()
    }

    /// Updates the fitness and returns the previous value.
    pub(super) fn change(&self, change: impl FnOnce(&mut Fitness)) -> Fitness {
        let mut before = Fitness::default();
        self.0.send_if_modified(|now| {
            before = *now;
            change(now);
            before != *now
        });
        before
    }
}
