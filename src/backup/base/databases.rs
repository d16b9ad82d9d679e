//! Refuses a backup whose replay would corrupt a database that was copied or moved during it.

use std::collections::BTreeSet;
use std::pin::pin;
use std::time::Duration;

use quorate_postgres::wal::database_copy::DatabaseCopyScan;
use quorate_types::Lsn;
use tracing::debug;

use super::session::{BackupSession, DatabaseRow};
use super::{BackupJob, Error};

/// A busy server must not write more than `wal_keep_size` in this time.
const SCAN_INTERVAL: Duration = Duration::from_secs(1);

/// Follows the WAL of a running backup, which the server need not keep until the backup ends.
pub(super) struct DatabaseCheck {
    /// The databases before the backup started.
    before: BTreeSet<DatabaseRow>,
    scan: DatabaseCopyScan,
    has_missed_wal: bool,
}

impl DatabaseCheck {
    pub(super) fn new(
        job: &BackupJob,
        server: &BackupSession<'_>,
        before: BTreeSet<DatabaseRow>,
        start: Lsn,
    ) -> Self {
        let (dir, major) = (job.data.join("pg_wal"), server.version / 10_000);
        let scan = DatabaseCopyScan::new(dir, server.wal_segment_bytes, major, start);
        Self { before, scan, has_missed_wal: false }
    }

    /// Scans new WAL until `work` completes. Fails once the session cannot finish the backup.
    pub(super) async fn follow<T>(
        mut self,
        server: &BackupSession<'_>,
        work: impl Future<Output = T>,
    ) -> Result<(T, Self), Error> {
        let mut work = pin!(work);
        loop {
            self = self.advance(server.check().await?).await?;
            if let Ok(output) = tokio::time::timeout(SCAN_INTERVAL, &mut work).await {
                return Ok((output, self));
            }
        }
    }

    async fn advance(mut self, until: Lsn) -> Result<Self, Error> {
        let scan = move || {
            let scanned = self.scan.advance(until);
            let scanned = scanned.inspect_err(|error| debug!(%error, "could not scan the WAL"));
            Self { has_missed_wal: scanned.is_err(), ..self }
        };
        tokio::task::spawn_blocking(scan).await.map_err(|_| Error::Stopped)
    }

    pub(super) async fn finish(self, server: &BackupSession<'_>, stop: Lsn) -> Result<(), Error> {
        let Self { before, scan, has_missed_wal } = self.advance(stop).await?;
        if scan.has_unrepeatable_copy() {
            return Err(Error::DatabaseCopied);
        }
        // Every copy and move writes a new row version.
        if has_missed_wal
            && (scan.depends_on_template() || !server.databases().await?.is_subset(&before))
        {
            return Err(Error::DatabaseUnchecked);
        }
        Ok(())
    }
}
