//! The member whose backups are managed, and their schedule and limits.

use std::path::PathBuf;
use std::time::Duration;

use quorate_postgres::process::os_user::OsUser;
use quorate_postgres::sql::connection::LocalTarget;

/// The identity, paths and secrets of the member whose backups are managed.
#[derive(Debug, Clone)]
pub struct BackupMember {
    pub name: String,
    pub cluster: String,
    pub control_plane: String,
    /// The data directory (PGDATA).
    pub data: PathBuf,
    /// The user that PostgreSQL runs as. Files under the data directory are read as this user.
    pub user: OsUser,
    /// Connection settings of the member's server.
    pub server: LocalTarget,
    /// The secrets of the control plane, the newest first.
    pub secrets: Vec<String>,
    /// Supplies the control plane secrets as they change; `None` if they never do.
    pub secret_source: Option<super::SecretSource>,
    /// Path of the status file that the agent reads.
    pub status_file: PathBuf,
}

/// The backup schedule, retention settings and resource limits.
#[derive(Debug, Clone)]
pub struct BackupPolicy {
    /// Intervals of WAL uploads and other periodic requests to the repositories.
    pub intervals: super::Intervals,
    /// Interval between base backups; `None` for manual backups only.
    pub backup_interval: Option<Duration>,
    /// Length of the point-in-time recovery window.
    pub window: Duration,
    /// Numbers of backups that are kept regardless of age.
    pub retention_counts: crate::retention::RetentionCounts,
    /// Interval between test restores; `None` for manual tests only.
    pub test_restore_interval: Option<Duration>,
    /// Maximum amount of WAL that is retained for unreachable repositories.
    pub wal_bytes_max: Option<u64>,
    /// Maximum read rate of a base backup.
    pub bytes_per_second: Option<u64>,
    /// Number of threads of a base backup.
    pub threads: usize,
}
