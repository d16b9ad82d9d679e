//! Error types of the Raft layer. Each says whether to retry, and where.

use std::fmt;

use quorate_domain::state::generation::Generation;

use crate::formation::FormationError;
use crate::storage::identity::IdentityError;
use crate::storage::kv;
use crate::types::Peer;

/// The current leader, as a redirect hint.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct LeaderInfo {
    pub id: u64,
    pub peer: Peer,
}

struct Hint<'a>(&'a Option<LeaderInfo>);

impl fmt::Display for Hint<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.0 {
            Some(leader) => write!(f, "the Raft leader is {}", leader.peer),
            None => f.write_str("no Raft leader is known"),
        }
    }
}

/// Reason why this node's Raft core has stopped. All components of the Raft node must be dropped
/// before its store is reopened.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum FatalReason {
    /// Clean shutdown.
    #[error("the Raft core was stopped")]
    Stopped,
    #[error("the Raft core panicked")]
    Panicked,
    #[error("the Raft store failed: {0}")]
    Store(String),
    #[error("the Raft core is not responding")]
    Unresponsive,
    #[error(
        "this controller belongs to control plane generation {own}, which generation {by} has \
         superseded: it can no longer vote or become the Raft leader"
    )]
    Superseded {
        /// The control plane generation that this controller belongs to. Each recovery from a lost
        /// majority starts a higher one.
        own: Generation,
        /// The higher generation of a recovered control plane that has replaced this controller's
        /// Raft group.
        by: Generation,
    },
}

/// Error from starting a Raft node.
#[derive(Debug, thiserror::Error)]
pub enum StartError {
    #[error("the Raft settings are invalid: {0}")]
    Options(String),
    #[error("node {0} is not in the list of controllers")]
    NotAMember(u64),
    /// The store belongs to a node that was removed.
    #[error(
        "node {0} was removed from the control plane and cannot rejoin with this ID; move its \
         Raft store away and add the host again with `hactl node add`, which assigns a new ID"
    )]
    Removed(u64),
    #[error(transparent)]
    Store(#[from] kv::Error),
    /// The store belongs to another node.
    #[error(transparent)]
    Identity(#[from] IdentityError),
    /// The Raft group refuses this node.
    #[error(transparent)]
    Formation(#[from] FormationError),
    /// The Raft core stopped during startup.
    #[error(transparent)]
    Fatal(FatalReason),
}

/// Error from proposing a command.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum ProposeError {
    /// This node is not the leader. The command was not and will not be applied.
    #[error("this controller is not the Raft leader: {}", Hint(.leader))]
    NotLeader { leader: Option<LeaderInfo> },
    /// Timeout or leader change: the command may have been applied, may be applied later, or may
    /// never be.
    #[error("the outcome of the command is unknown")]
    Unknown,
    /// The command exceeds the size limit. It was not applied.
    #[error("the command is too large: {bytes} bytes, limit {bytes_max}")]
    TooLong { bytes: usize, bytes_max: usize },
    /// The Raft core has stopped. It is unknown whether the command takes effect.
    #[error(transparent)]
    Fatal(FatalReason),
}

impl ProposeError {
    /// Checks whether the command may still take effect.
    pub fn is_unknown(&self) -> bool {
        matches!(self, Self::Unknown | Self::Fatal(_))
    }
}

/// Error from a read barrier. Nothing was changed, so a retry is always safe.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum BarrierError {
    #[error("this controller is not the Raft leader: {}", Hint(.leader))]
    NotLeader { leader: Option<LeaderInfo> },
    #[error("timed out waiting for a majority of controllers to confirm the Raft leader")]
    NoQuorum,
    #[error("the Raft read barrier timed out")]
    Timeout,
    /// An append to the local Raft log has been pending for longer than an election timeout.
    #[error("this controller's disk is too slow for a Raft leader")]
    DiskStalled,
    #[error(transparent)]
    Fatal(FatalReason),
}

/// Error from a leadership transfer.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum TransferError {
    #[error("this controller is not the Raft leader: {}", Hint(.leader))]
    NotLeader { leader: Option<LeaderInfo> },
    /// The target of the leadership transfer is not a voter, or is this node.
    #[error("cannot transfer Raft leadership to node {0}")]
    BadTarget(u64),
    /// The target of the leadership transfer stayed unreachable or lagging until the timeout.
    /// Nothing was changed.
    #[error("node {0} is unreachable or lagging")]
    Behind(u64),
    /// The target did not become leader in time. An election is in progress.
    #[error("the Raft leadership transfer timed out")]
    Timeout,
    #[error("another controller became the Raft leader: {}", .0.peer)]
    OtherLeader(LeaderInfo),
    #[error(transparent)]
    Fatal(FatalReason),
}
