//! Errors that prevent a node from starting or make it exit.

use std::path::PathBuf;

use quorate_store::rescue;

/// An error that prevents a node from starting or makes it exit.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    /// The node's configuration file fails the checks against this host.
    #[error("{file}: the configuration does not match this host:{}", format_problems(problems))]
    Machine { file: String, problems: Vec<quorate_config::ConfigProblem> },
    /// The shared secret cannot be used.
    #[error("{file}: {problem}")]
    Secret { file: String, problem: quorate_config::ConfigProblem },
    /// A directory or a file of the node cannot be used.
    #[error("{path}: {source}")]
    Path { path: PathBuf, source: std::io::Error },
    /// Another daemon or tool has locked the data directory.
    #[error(transparent)]
    Locked(#[from] rescue::LockError),
    /// A listener or a network client could not be set up.
    #[error(transparent)]
    Net(#[from] quorate_net::Error),
    /// The Raft store or group could not be started.
    #[error(transparent)]
    Raft(#[from] quorate_raft::StartError),
    /// The controller's Raft store cannot be opened.
    #[error(transparent)]
    Store(#[from] quorate_raft::storage::kv::Error),
    /// A member's settings are invalid.
    #[error("{member}: {source}")]
    Member { member: String, source: quorate_driver::SettingsError },
    /// A member's database driver could not be initialized.
    #[error("{member}: {source}")]
    Database { member: String, source: quorate_agent::driver::Error },
    /// The API's gRPC reflection service could not be built.
    #[error(transparent)]
    Api(#[from] quorate_api::ReflectionError),
    #[error(
        "node {name} (id {id}) was removed from the control plane and cannot rejoin with this \
         ID; add the host again with `hactl node add`, which assigns a new ID"
    )]
    Removed { name: String, id: u64 },
    /// The Raft consensus task stopped with a fatal error, so the daemon must be restarted.
    #[error("{0}; hanode is exiting and must be restarted")]
    Core(quorate_raft::FatalReason),
    #[error("could not generate a random number: {0}")]
    Random(getrandom::Error),
    #[error(transparent)]
    Hardware(#[from] quorate_config::HardwareError),
    /// Another machine has taken over this node's identity.
    #[error("stopped this machine's members: {0}")]
    Replaced(String),
    #[error(
        "controller {peer} counts this node as a member of an existing Raft group, which \
         node.data_dir does not know: its disk was wiped or reverted. Remove this node with `hactl \
         node remove` on another node, and add the host again with `hactl node add`"
    )]
    SecondGroup { peer: u64 },
    /// A task of the agent exited.
    #[error("the agent exited; hanode must be restarted")]
    Agent,
}

fn format_problems(problems: &[quorate_config::ConfigProblem]) -> String {
    problems.iter().map(|p| format!("\n  {p}")).collect()
}

impl Error {
    /// Checks whether the controller may recover within this process. A failed store can be
    /// reopened once the disk works again. A rejection by the Raft group or the configuration is
    /// not transient.
    pub(super) fn is_transient(&self) -> bool {
        match self {
            Error::Store(_) | Error::Core(_) | Error::Path { .. } => true,
            Error::Raft(error) => {
                matches!(
                    error,
                    quorate_raft::StartError::Store(_) | quorate_raft::StartError::Fatal(_)
                )
            }
            _ => false,
        }
    }

    /// Checks whether this error means that the Raft store can never participate in the group
    /// again: the operator retired it, or recovered the control plane from a lost majority as a new
    /// Raft group (a newer generation), or the store does not know the group.
    pub(super) fn is_permanent(&self) -> bool {
        use quorate_raft::{FatalReason, IdentityError, StartError};
        matches!(
            self,
            Error::Core(FatalReason::Superseded { .. })
                | Error::SecondGroup { .. }
                | Error::Raft(StartError::Identity(
                    IdentityError::Retired | IdentityError::Superseded { .. }
                ))
        )
    }

    /// Checks whether the operator has removed this node from the Raft group.
    pub(super) fn is_removal(&self) -> bool {
        use quorate_raft::{FormationError, StartError};
        matches!(
            self,
            Error::Removed { .. }
                | Error::Raft(
                    StartError::Removed(_) | StartError::Formation(FormationError::Removed { .. })
                )
        )
    }

    /// Checks whether this error means that the Raft store is corrupt.
    pub(super) fn is_corruption(&self) -> bool {
        matches!(
            self,
            Error::Store(quorate_raft::storage::kv::Error::Corrupt { .. })
                | Error::Raft(quorate_raft::StartError::Store(
                    quorate_raft::storage::kv::Error::Corrupt { .. }
                ))
        )
    }
}
