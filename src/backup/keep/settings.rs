//! The member whose backups are managed, and their schedule and limits.

use std::path::PathBuf;
use std::time::Duration;

use quorate_postgres::connect::Target;
use quorate_postgres::os_user::OsUser;

/// One member, and whose it is.
#[derive(Debug, Clone)]
pub struct Member {
    /// Its name.
    pub name: String,
    /// The name of its cluster.
    pub cluster: String,
    /// The name of the control plane.
    pub control_plane: String,
    /// Its data directory.
    pub data: PathBuf,
    /// The user that its server runs as. Files under the data directory are read as this user.
    pub user: OsUser,
    /// Its server.
    pub server: Target,
    /// The secrets of the control plane, the newest first.
    pub secrets: Vec<String>,
    /// Yields the secrets as they change; `None` if they never do.
    pub secret_source: Option<super::SecretSource>,
    /// Where its agent reads what is known.
    pub note: PathBuf,
}

/// When, and how much.
#[derive(Debug, Clone)]
pub struct Plan {
    /// How often the repositories are used.
    pub intervals: super::Intervals,
    /// Time between two base backups; `None` for none but those that somebody orders.
    pub every: Option<Duration>,
    /// How far back every moment can be reached.
    pub window: Duration,
    /// Backups that are kept however old they are.
    pub keep: crate::retention::Counts,
    /// Time between two restores that are tried; `None` for none but those that somebody orders.
    pub verify: Option<Duration>,
    /// Most of the log that is kept for sites that are away.
    pub log_bytes_max: Option<u64>,
    /// Bytes that a base backup reads in a second, at most.
    pub bytes_per_second: Option<u64>,
    /// Threads of a base backup.
    pub threads: usize,
}
