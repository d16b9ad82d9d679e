//! Detection of slow disks, slow peers, a dead leader and a lost quorum.

pub mod append_monitor;
pub(crate) mod disk_probe;
pub(crate) mod fitness;
pub(crate) mod leader_contact;
pub(crate) mod leader_probe;
pub(crate) mod liveness;
pub(crate) mod quorum_loss;
pub(crate) mod slow_disks;
pub(crate) mod slow_peers;
pub(crate) mod stalls;
pub(crate) mod watchdog;
