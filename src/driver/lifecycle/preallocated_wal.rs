//! Discards surplus WAL segments before a promotion, and removes them in the background.

use std::path::PathBuf;
use std::time::Duration;

use quorate_agent::driver::Error;
use quorate_postgres::sql::session::SqlSession;
use quorate_postgres::wal::preallocated;
use quorate_types::Epoch;
use quorate_types::lock::MutexExt;
use tokio::sync::watch;
use tracing::{info, warn};

use crate::error::{self, Result};
use crate::{PgDatabase, blocking};

/// Interval between removals, which compete with commits for the file system's journal.
const REMOVAL_INTERVAL: Duration = Duration::from_millis(20);

/// Handle of the background task. Dropping it stops the task, because a file that vanishes would
/// fail a `pg_rewind`.
pub(crate) struct WalRemovalJob {
    _wanted: watch::Receiver<()>,
}

impl PgDatabase {
    /// A failure only slows the promotion down.
    pub(super) async fn discard_surplus_wal(&self, session: &mut SqlSession, epoch: Epoch) {
        self.state.lock_unpoisoned().process.wal_removal = None;
        match self.try_discard_surplus_wal(session, epoch).await {
            Ok(0) => {}
            Ok(segments) => info!(segments, "discarded preallocated WAL segments"),
            Err(error) => warn!(%error, "could not discard preallocated WAL segments"),
        }
    }

    async fn try_discard_surplus_wal(
        &self,
        session: &mut SqlSession,
        epoch: Epoch,
    ) -> Result<usize> {
        let status = session.standby_status().await.map_err(error::sql)?;
        let end = status.replay.max(status.receive);
        let Some(end) = end.filter(|_| status.in_recovery && !status.has_receiver) else {
            return Ok(0);
        };
        let (wal, bytes) = (self.settings.layout.wal_dir(), self.segment_bytes().await?);
        let discard = move || preallocated::discard_surplus(&wal, epoch.timeline(), end, bytes);
        // A start or a change of role waits for this queue, so a canceled call renames no live segment.
        self.settings_writes.write(discard).await?.map_err(|e| Error::Failed(e.to_string()))
    }

    /// Starts the removal once after a promotion, and once for each server, which may have leftovers.
    pub(crate) fn schedule_wal_removal(&self) {
        self.state.lock_unpoisoned().process.wal_removal.get_or_insert_with(|| {
            let (stop, wanted) = watch::channel(());
            let wal_dir = self.settings.layout.wal_dir();
            tokio::spawn(async move {
                if let Err(error) = remove_all(wal_dir, stop).await {
                    warn!(%error, "could not remove discarded WAL segments");
                }
            });
            WalRemovalJob { _wanted: wanted }
        });
    }
}

async fn remove_all(wal_dir: PathBuf, stop: watch::Sender<()>) -> Result<()> {
    let paths = blocking(move || preallocated::list_discarded(&wal_dir)).await?;
    for path in paths.map_err(error::file)? {
        if tokio::time::timeout(REMOVAL_INTERVAL, stop.closed()).await.is_ok() {
            break;
        }
        blocking(move || preallocated::remove_discarded(&path)).await?.map_err(error::file)?;
    }
    Ok(())
}
