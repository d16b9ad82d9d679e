//! The periodic check that this control plane is still the one that may write to the backup
//! repositories. It is how a cluster learns that its standby cluster in another data center was
//! promoted.

use std::sync::Arc;

use tokio::task::JoinSet;
use tokio::time::Instant;

use super::{Intervals, RepositoryWatch};
use crate::Error;
use crate::wal::TimelineLsn;

/// Checks in the background, one check at a time, that no other control plane has taken over the
/// backup repositories. Dropping it aborts a running check.
pub(super) struct OwnershipCheck {
    running: JoinSet<Result<(), Error>>,
    watch: Arc<RepositoryWatch>,
    intervals: Intervals,
    last_started: Instant,
    /// End of the archived WAL when the last repository ownership check started.
    last_archived: Option<TimelineLsn>,
}

impl OwnershipCheck {
    /// Schedules the repository ownership checks. Opening `watch` counts as the first one.
    /// `archived` is the end of the archived WAL.
    pub(super) fn new(
        watch: Arc<RepositoryWatch>,
        intervals: Intervals,
        archived: Option<TimelineLsn>,
    ) -> Self {
        Self {
            running: JoinSet::new(),
            watch,
            intervals,
            last_started: Instant::now(),
            last_archived: archived,
        }
    }

    /// Returns the error of a repository ownership check that has completed since the last call.
    pub(super) fn collect(&mut self) -> Result<(), Error> {
        match self.running.try_join_next() {
            Some(Ok(result)) => result,
            _ => Ok(()),
        }
    }

    /// Starts a repository ownership check if one is due at the scheduler tick that began at
    /// `tick`.
    pub(super) fn start_if_due(
        &mut self,
        tick: Instant,
        is_primary: bool,
        archived: Option<TimelineLsn>,
    ) {
        // The check also finds out when a failed repository works again.
        let repositories = &self.watch.repository().repositories;
        let has_failed = repositories.health().iter().any(|health| health.failure.is_some());
        let since = self.last_started.elapsed();
        let is_needed = archived != self.last_archived || since > self.intervals.idle * 2;
        if self.running.is_empty()
            && since >= self.intervals.ownership
            && (has_failed || is_primary && is_needed)
        {
            (self.last_started, self.last_archived) = (tick, archived);
            let watch = Arc::clone(&self.watch);
            self.running.spawn(async move { watch.refresh().await });
        }
    }
}
