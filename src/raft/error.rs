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
            Some(leader) => write!(f, "the leader is {}", leader.peer),
            None => f.write_str("no leader is known"),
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
    #[error("the Raft core does not answer any more")]
    Unresponsive,
    #[error(
        "this controller is of generation {own} of the control plane, and generation {by} exists: \
         it never votes or leads again"
    )]
    Superseded {
        /// The control plane generation that this controller belongs to.
        own: Generation,
        /// The newer control plane generation that superseded this controller's.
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
        "node {0} was removed from the control plane, and never comes back under this id: move its \
         Raft store away, and add the host anew with `hactl node add`, which gives it another id"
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
    #[error("this controller does not lead the control plane: {}", Hint(.leader))]
    NotLeader { leader: Option<LeaderInfo> },
    /// Timeout or leader change: the command may have been applied, may be applied later, or may
    /// never be.
    #[error("it is unknown whether the command takes effect")]
    Unknown,
    /// The command exceeds the size limit. It was not applied.
    #[error("the command has {bytes} bytes, more than the {bytes_max} that are allowed")]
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
    #[error("this controller does not lead the control plane: {}", Hint(.leader))]
    NotLeader { leader: Option<LeaderInfo> },
    #[error("a majority of controllers did not confirm the leadership in time")]
    NoQuorum,
    #[error("the read barrier was not passed within its deadline")]
    Timeout,
    /// An append to the local Raft log has been pending for longer than an election timeout.
    #[error("this controller's disk is too slow to lead")]
    DiskStalled,
    #[error(transparent)]
    Fatal(FatalReason),
}

/// Error from a leadership transfer.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum TransferError {
    #[error("this controller does not lead the control plane: {}", Hint(.leader))]
    NotLeader { leader: Option<LeaderInfo> },
    /// The target of the leadership transfer is not a voter, or is this node.
    #[error("node {0} cannot take the leadership over")]
    BadTarget(u64),
    /// The target of the leadership transfer stayed unreachable or lagging until the timeout.
    /// Nothing was changed.
    #[error("node {0} does not answer, or is not up to date")]
    Behind(u64),
    /// The target did not become leader in time. An election is in progress.
    #[error("the leadership did not move in time")]
    Timeout,
    #[error("another controller became leader: {}", .0.peer)]
    OtherLeader(LeaderInfo),
    #[error(transparent)]
    Fatal(FatalReason),
}
