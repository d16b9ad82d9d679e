//! The intervals that decide how many requests a cluster makes to its repositories.

use std::time::Duration;

use crate::wal::IDLE_UPLOAD_INTERVAL;

/// Longest time between two queries of the server's state.
pub(super) const TICK: Duration = Duration::from_secs(1);

/// How often a member uses the repositories. Only `archive` is an option; tests shorten the others.
#[derive(Debug, Clone, Copy)]
pub struct Intervals {
    /// Interval between WAL uploads while clients write.
    pub archive: Duration,
    /// Delay from the last client write to the one WAL upload that follows it.
    pub settle: Duration,
    /// Interval between WAL uploads while the cluster is idle.
    pub idle: Duration,
    /// Minimum time between two checks that no other control plane has taken over the backup
    /// repositories.
    pub ownership: Duration,
    /// Minimum time between a standby's checks of which WAL is archived, and so need no longer be
    /// retained locally.
    pub release: Duration,
    /// Interval at which the primary lists the repositories to find backups and test restores that
    /// no member has reported to the others.
    pub listing: Duration,
    /// Interval at which a member rereads the state of the backup repositories while members cannot
    /// notify each other of changes, or while it waits for another member's backup or test restore.
    pub survey: Duration,
}

impl Intervals {
    /// The production intervals, with this time between WAL uploads.
    pub const fn new(archive: Duration) -> Self {
        Self {
            archive,
            settle: Duration::from_secs(10),
            idle: IDLE_UPLOAD_INTERVAL,
            ownership: Duration::from_secs(30),
            release: Duration::from_secs(10),
            listing: Duration::from_secs(3600),
            survey: Duration::from_secs(600),
        }
    }

    /// Returns the scheduler's tick length: the archive interval divided by the smallest integer
    /// that makes it at most [`TICK`].
    pub(super) fn tick(&self) -> Duration {
        let ticks = self.archive.as_millis().div_ceil(TICK.as_millis()).max(1);
        self.archive / u32::try_from(ticks).unwrap_or(u32::MAX)
    }
}
