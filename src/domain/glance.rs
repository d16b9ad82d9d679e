//! One-line summary of a cluster, with its urgency, its fault tolerance and its recent failovers.
//!
//! The status API, the web UI and the CLI all use this module, so they agree. It is pure and
//! decides nothing.

mod sentence;
mod survival;
mod takeover;

pub(crate) use sentence::span;
pub use sentence::{agreed, glance};
pub use survival::losses_survived;
pub use takeover::{TAKEOVERS_MAX, Takeover, takeovers};

/// How urgently a cluster needs attention. Greater is worse.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Standing {
    /// Accepts writes, and survives the loss of any one node.
    Well,
    /// Accepts writes, but one more loss may stop it, or it has a problem.
    Weak,
    /// A failover, switchover or bootstrap is in progress.
    Changing,
    /// The control plane has no leader, so the status is unknown.
    Unknown,
    /// Accepts no writes.
    Stopped,
}

/// One-line status of a cluster.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Glance {
    /// The status as one sentence, without a final period.
    pub sentence: String,
    pub standing: Standing,
}

impl Glance {
    fn new(standing: Standing, sentence: impl Into<String>) -> Self {
        Self { sentence: sentence.into(), standing }
    }
}

#[cfg(test)]
mod tests;
