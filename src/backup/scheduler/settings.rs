//! The schedule and limits of a member's backups.

use std::time::Duration;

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
