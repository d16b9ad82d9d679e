//! The `Database` trait: the boundary between the agent's decisions and their execution.
//!
//! Production implements it with the guard and PostgreSQL, and the simulator with a model. Every
//! method ends within its own timeout or when its future is dropped. None decides which member may
//! be primary.

mod import;
mod maintenance;
mod monitoring;
mod primary;
mod process;
mod source;
mod standby;
mod storage;
mod upgrade;

pub use import::DataImport;
pub use maintenance::{
    MAINTENANCE_ALARMS, Maintenance, MaintenanceInput, MaintenanceResult, PeerStatus,
};
pub use monitoring::{CollationLibraries, Installation, Monitoring, RedoDistance, ServerStatus};
pub use primary::{PendingShutdown, PrewarmJob, PrimaryRole, StillRequested};
pub use process::{AttachedTree, ExitProof, ProcessControl, ProcessTree, StartMode, StartedTree};
pub use source::SourceAccess;
pub use standby::{
    CopySpace, ProgressCallback, ReplayTask, RewindOutcome, SealedWalEnd, StandbyRole,
};
pub use storage::{ControlInfo, DataStorage, DiskUsage, RunRole, RunState};
pub use upgrade::{CheckScope, MajorUpgrade};

/// Error of a database operation.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum Error {
    /// PostgreSQL is starting, recovering, or not yet consistent. Retry later.
    #[error("PostgreSQL is not ready: {0}")]
    NotReady(String),
    /// The operation timed out, and its outcome is unknown.
    #[error("{what} timed out after {seconds} s")]
    TimedOut {
        /// Description of the operation that timed out.
        what: String,
        seconds: u64,
    },
    /// The primary is not known to run with the requested synchronous replication configuration,
    /// which must be confirmed first.
    #[error("the synchronous replication configuration is not confirmed yet: {0}")]
    Unconfirmed(String),
    /// The standby has switched to a timeline that the control plane never assigned to a primary,
    /// or of which it has no WAL record. It can neither follow another primary nor be promoted
    /// until it restarts.
    #[error("the standby has switched to {0} and must be restarted")]
    WrongTimeline(String),
    /// The standby must restart before it follows the new timeline.
    #[error(
        "the standby waits for the rest of a WAL record that the previous primary did not complete"
    )]
    AbandonedRecord,
    /// PostgreSQL or one of its tools reported an error.
    #[error("{0}")]
    Failed(String),
    /// `pg_basebackup` failed. The member's old data directory is untouched.
    #[error("{0}")]
    CopyFailed(String),
    /// A problem with the host, such as a directory, port, user or namespace.
    #[error("{0}")]
    Host(String),
}

type Result<T> = std::result::Result<T, Error>;

/// Turns a timeout into `None`, for a caller that repeats the call under a deadline of its own.
pub fn unless_timed_out<T>(result: Result<T>) -> Result<Option<T>> {
    match result {
        Err(Error::TimedOut { .. }) => Ok(None),
        result => result.map(Some),
    }
}

/// Everything that the agent can do with a member's PostgreSQL: its data directory, its process
/// tree, and the connection to it.
///
/// A type implements this trait by implementing all its supertraits, one per subject. A `D:
/// Database` bound gives access to all methods. A caller that has a concrete type imports the
/// traits that it uses.
pub trait Database:
    DataStorage
    + ProcessControl
    + PrimaryRole
    + StandbyRole
    + DataImport
    + SourceAccess
    + MajorUpgrade
    + Monitoring
    + Maintenance
{
}

impl<D> Database for D where
    D: DataStorage
        + ProcessControl
        + PrimaryRole
        + StandbyRole
        + DataImport
        + SourceAccess
        + MajorUpgrade
        + Monitoring
        + Maintenance
{
}
