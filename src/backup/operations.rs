//! Operations on the data directories of this host: restore, cloning, promotion and demotion.
//!
//! An operation that needs a confirmation has two phases. The first runs the checks and changes
//! nothing, so a dry run ends after it; the second makes the changes. The caller asks questions,
//! displays each [`Step`] and renders the results.

mod cluster_selection;
pub mod configuration;
mod context;
pub mod conversion;
pub mod copy;
mod drop_scan;
mod error;
mod external_restore;
pub mod fetch;
pub mod in_place;
mod invalid_databases;
mod limits;
pub(crate) mod local_data;
mod paused;
pub(crate) mod promotion;
pub mod recover;
pub(crate) mod rehearsal_settings;
pub(crate) mod replay_end;
pub(crate) mod replay_state;
pub mod restore;
pub mod resume;
pub mod source;
pub(crate) mod spool;
pub mod standby_cluster;
pub(crate) mod tablespace_guard;
pub(crate) mod work_dir;

pub use context::BackupContext;
pub use error::{Error, Refusal};

use crate::base::Progress;
use recover::RecoveryProgress;

/// A long-running step of an operation.
#[derive(Clone, Copy)]
pub enum Step<'a> {
    /// The files of a base backup are restored.
    RestoreFiles(&'a Progress),
    /// WAL is replayed to the recovery target. `total_segments` is the amount archived at the
    /// start.
    ReplayToTarget { replay: &'a RecoveryProgress, total_segments: u64 },
    /// A restore that an earlier promotion left incomplete is finished.
    FinishRestore,
    /// A forced promotion checks that the other data center's primary cannot be reached.
    FindPrimary,
    /// The standby cluster's member stops replaying the primary cluster's WAL.
    PauseFollower,
    /// PostgreSQL shuts down.
    StopServer,
    /// The newest base backup replaces the member's data.
    RestoreNewestBackup,
    /// PostgreSQL is started with the promoted cluster's settings, as a test.
    Rehearse(&'a RecoveryProgress),
    /// The data directory and the repositories are brought to the same WAL history.
    AlignWithRepository,
    /// All remaining WAL is replayed before a promotion.
    ReplayToEnd(&'a RecoveryProgress),
}

/// Displays the progress of an operation.
pub trait ProgressReporter {
    /// Runs `work` to completion, showing `step` meanwhile.
    fn track<T>(&self, work: impl Future<Output = T>, step: Step<'_>) -> impl Future<Output = T>;
}
