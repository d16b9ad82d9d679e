//! The SQL session that holds PostgreSQL in backup mode. PostgreSQL aborts the backup if the
//! session ends.

use std::collections::BTreeSet;
use std::future::Future;
use std::time::Duration;

use quorate_postgres::data_dir::backup_label;
use quorate_postgres::sql::assignment::{ASSIGNMENT_SQL, Assignment};
use quorate_types::{Lsn, SystemId, Timeline, WallMillis};
use tokio_postgres::{Client, Row};

use super::Error;

/// Timeout of an ordinary query in the SQL session of a base backup.
const QUERY_TIMEOUT: Duration = Duration::from_secs(30);
/// Timeout of the checkpoint that starts a base backup. A spread checkpoint takes as long as a
/// regular one.
const CHECKPOINT_TIMEOUT: Duration = Duration::from_secs(2 * 3600);

/// The SQL session that holds PostgreSQL in backup mode, with the properties of that server.
pub struct BackupSession<'a> {
    client: &'a Client,
    /// The `server_version_num` of the PostgreSQL being backed up.
    pub version: u32,
    /// Whether the PostgreSQL being backed up is a standby.
    pub standby: bool,
    /// The cluster's system identifier.
    pub system: SystemId,
    /// Name of PostgreSQL's version-specific subdirectory in each tablespace, such as
    /// `PG_15_202209061`.
    pub tablespace_dir: String,
    /// Whether data checksums are enabled.
    pub checksums: bool,
    /// Number of pages in a relation segment file.
    pub segment_pages: u32,
    pub wal_segment_bytes: u64,
}

/// A version of a row of `pg_database`: its `oid` and `xmin`.
pub type DatabaseRow = (u32, u32);

/// Result of starting a backup.
pub struct BackupStart {
    /// Start time of the backup, by PostgreSQL's clock.
    pub at: WallMillis,
    /// First LSN that the backup needs.
    pub start: Lsn,
}

/// Result of stopping a backup.
pub struct BackupStop {
    /// End time of the backup, by PostgreSQL's clock.
    pub at: WallMillis,
    /// The content of `backup_label`.
    pub label: String,
    /// Start LSN according to `backup_label`.
    pub start: Lsn,
    /// Timeline of the start LSN.
    pub timeline: Timeline,
    /// End LSN of the backup.
    pub stop: Lsn,
    /// Timeline of the end LSN.
    pub stop_timeline: Timeline,
    /// First transaction ID assigned after the backup.
    pub next_xid: u64,
}

async fn with_timeout<T>(
    limit: Duration,
    result: impl Future<Output = Result<T, tokio_postgres::Error>>,
) -> Result<T, Error> {
    match tokio::time::timeout(limit, result).await {
        Ok(Ok(result)) => Ok(result),
        Ok(Err(error)) => Err(Error::Server(match error.as_db_error() {
            Some(db_error) => db_error.message().to_owned(),
            None => error.to_string(),
        })),
        Err(_) => Err(Error::Server(format!("timed out after {} s", limit.as_secs()))),
    }
}

fn column<T: std::str::FromStr>(row: &Row, nth: usize) -> Result<T, Error> {
    let text = row.try_get::<_, Option<&str>>(nth).ok().flatten();
    let value = text.and_then(|text| text.parse().ok());
    value.ok_or_else(|| {
        Error::Server(format!("unexpected value {text:?} in column {nth} of a query result"))
    })
}

impl<'a> BackupSession<'a> {
    /// Configures an SQL session for a base backup, and queries the PostgreSQL server's properties.
    pub async fn new(client: &'a Client) -> Result<Self, Error> {
        let set = "SET statement_timeout = 0; SET search_path = pg_catalog; \
                   SET client_min_messages = error; SET lock_timeout = 0; \
                   SELECT set_config(name, '0', false) FROM pg_settings \
                   WHERE name IN ('idle_session_timeout', 'transaction_timeout')";
        with_timeout(QUERY_TIMEOUT, client.batch_execute(set)).await?;
        let sql = "SELECT current_setting('server_version_num'), pg_is_in_recovery()::text, \
                   s.system_identifier::text, s.catalog_version_no::text, i.data_page_checksum_version::text, \
                   i.database_block_size::text, i.blocks_per_segment::text, i.bytes_per_wal_segment::text \
                   FROM pg_control_system() s, pg_control_init() i";
        let row = with_timeout(QUERY_TIMEOUT, client.query_one(sql, &[])).await?;
        let version: u32 = column(&row, 0)?;
        let catalog_version: u32 = column(&row, 3)?;
        let (checksums, page): (u32, usize) = (column(&row, 4)?, column(&row, 5)?);
        let session = Self {
            client,
            version,
            standby: column(&row, 1)?,
            system: SystemId(column(&row, 2)?),
            tablespace_dir: format!("PG_{}_{catalog_version}", version / 10_000),
            // No package changes the page size. With a custom size, checksums are not verified.
            checksums: checksums != 0 && page == super::part::BLOCK_BYTES,
            segment_pages: column(&row, 6)?,
            wal_segment_bytes: column(&row, 7)?,
        };
        session.assigned_timeline().await?;
        Ok(session)
    }

    /// Returns the newest timeline whose changes the server's files can hold, if it is the cluster's.
    async fn assigned_timeline(&self) -> Result<Timeline, Error> {
        let sql = format!(
            "SELECT greatest(r.min_recovery_end_timeline, c.timeline_id)::text, \
             pg_is_in_recovery()::text, {ASSIGNMENT_SQL} \
             FROM pg_control_recovery() r, pg_control_checkpoint() c"
        );
        let row = with_timeout(QUERY_TIMEOUT, self.client.query_one(&sql, &[])).await?;
        let timeline = Timeline(column(&row, 0)?);
        Assignment::parse(row.get(2)).check(column(&row, 1)?, timeline)?;
        Ok(timeline)
    }

    pub async fn databases(&self) -> Result<BTreeSet<DatabaseRow>, Error> {
        let sql = "SELECT oid::text, xmin::text FROM pg_database";
        let rows = with_timeout(QUERY_TIMEOUT, self.client.query(sql, &[])).await?;
        rows.iter().map(|row| Ok((column(row, 0)?, column(row, 1)?))).collect()
    }

    /// Starts a backup, with an immediate checkpoint if `fast`.
    pub async fn start(&self, label: &str, fast: bool) -> Result<BackupStart, Error> {
        let start = if self.version >= 150_000 {
            "pg_backup_start($1, $2::text::bool)"
        } else {
            "pg_start_backup($1, $2::text::bool, false)"
        };
        let sql = format!(
            "SELECT {start}::text, floor(extract(epoch FROM clock_timestamp()) * 1000)::int8::text"
        );
        let fast = fast.to_string();
        let row =
            with_timeout(CHECKPOINT_TIMEOUT, self.client.query_one(&sql, &[&label, &fast])).await?;
        Ok(BackupStart { start: column(&row, 0)?, at: WallMillis(column(&row, 1)?) })
    }

    /// Checks that the backup can still complete: the session is alive and a standby has not been
    /// promoted. Returns the end of the server's WAL.
    pub async fn check(&self) -> Result<Lsn, Error> {
        let sql = "SELECT r::text, CASE WHEN r THEN pg_last_wal_replay_lsn() \
                   ELSE pg_current_wal_flush_lsn() END::text FROM pg_is_in_recovery() r";
        let row = with_timeout(QUERY_TIMEOUT, self.client.query_one(sql, &[])).await?;
        match column::<bool>(&row, 0)? == self.standby {
            true => column(&row, 1),
            false => Err(Error::Promoted),
        }
    }

    /// Stops the backup, after all files have been read.
    pub async fn stop(&self) -> Result<BackupStop, Error> {
        let stop = match self.version >= 150_000 {
            true => "pg_backup_stop(false)",
            false => "pg_stop_backup(false, false)",
        };
        let sql = format!("SELECT lsn::text, labelfile FROM {stop}");
        let row = with_timeout(CHECKPOINT_TIMEOUT, self.client.query_one(&sql, &[])).await?;
        let (stop, label): (Lsn, String) = (column(&row, 0)?, column(&row, 1)?);
        let Some((start, timeline)) = backup_label::start(&label) else {
            return Err(Error::Server(format!("invalid backup label: {label:?}")));
        };
        let sql = "SELECT floor(extract(epoch FROM clock_timestamp()) * 1000)::int8::text, \
                   txid_snapshot_xmax(txid_current_snapshot())::text";
        let row = with_timeout(QUERY_TIMEOUT, self.client.query_one(sql, &[])).await?;
        // A primary stays on its timeline, but a standby's replay can switch to the next one.
        let newest = self.assigned_timeline().await?;
        let now = if self.standby { newest } else { timeline };
        Ok(BackupStop {
            at: WallMillis(column(&row, 0)?),
            label,
            start,
            timeline,
            stop,
            stop_timeline: now,
            next_xid: column(&row, 1)?,
        })
    }
}
