//! One-line summary of a cluster, with its urgency, its fault tolerance and its recent failovers.
//!
//! The status API, the web UI and the CLI all use this module, so they agree. It is pure and
//! decides nothing.

mod failover;
mod fault_tolerance;
mod sentence;

pub use failover::{FAILOVERS_MAX, FailoverRecord, recent_failovers};
pub use fault_tolerance::losses_survived;
pub use sentence::{summarize, summarize_without_leader};

/// How urgently a cluster needs attention. Greater is worse.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Urgency {
    /// The cluster accepts writes, and survives the loss of any one node.
    Healthy,
    /// The cluster accepts writes, but has a problem or may not survive the loss of one more node.
    Degraded,
    /// A failover, switchover or bootstrap is in progress.
    Changing,
    /// The control plane has no leader, so the status is unknown.
    Unknown,
    /// The cluster accepts no writes.
    Stopped,
}

/// One-line status of a cluster.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ClusterSummary {
    /// The status as one sentence, without a final period.
    pub sentence: String,
    pub urgency: Urgency,
}

impl ClusterSummary {
    fn new(urgency: Urgency, sentence: impl Into<String>) -> Self {
        Self { sentence: sentence.into(), urgency }
    }
}

#[cfg(test)]
mod tests;
