//! The queries that a resumed clone sends to its source, as the rewind user.

use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use quorate_types::{Lsn, Timeline};
use tokio_postgres::types::{FromSql, ToSql};
use tokio_postgres::{Client, Row, Statement};

use super::Error;
use crate::data_dir::backup_files::{EMPTY_DIRS, TABLESPACE_DIR, is_excluded, is_unlogged};
use crate::data_dir::page::PAGE_BYTES;
use crate::sql::connection::{self, ConnectionTask};
use crate::sql::remote::RemoteServer;

const CONNECT_TIMEOUT: Duration = Duration::from_secs(10);
const QUERY_TIMEOUT: Duration = Duration::from_secs(120);
/// Length to which the SHA-256 hash of a block is cut.
pub(super) const HASH_BYTES: usize = 16;

const START_SQL: &str = "\
SELECT c.checkpoint_lsn, c.redo_lsn, c.timeline_id, pg_is_in_recovery() AS standby,
 c.full_page_writes AND current_setting('full_page_writes')::bool AS full_pages,
 'PG_' || current_setting('server_version_num')::int / 10000 || '_' || s.catalog_version_no AS dir,
 current_setting('data_checksums') = 'on' AS checksums,
 r.min_recovery_end_timeline > c.timeline_id AS has_switched,
 EXISTS (SELECT FROM pg_database WHERE age(xmin) BETWEEN 0 AND age(c.oldest_active_xid)) AS altered,
 i.database_block_size, i.blocks_per_segment, i.bytes_per_wal_segment
FROM pg_control_checkpoint() c, pg_control_system() s, pg_control_init() i, pg_control_recovery() r";

const DATABASES_SQL: &str =
    "SELECT string_agg(concat(oid, ':', xmin), ' ' ORDER BY oid) AS versions FROM pg_database";

const LIST_SQL: &str = "\
SELECT name, s.isdir, s.size
FROM pg_ls_dir($1, true, false) AS f(name), pg_stat_file($1 || '/' || name, true) s
WHERE s.size IS NOT NULL";

/// The source's properties and latest checkpoint, from before any file is read.
pub(super) struct Start {
    pub(super) checkpoint: Lsn,
    pub(super) redo: Lsn,
    pub(super) timeline: Timeline,
    pub(super) is_standby: bool,
    pub(super) has_checksums: bool,
    /// Number of pages in a relation segment file.
    pub(super) segment_pages: u64,
    pub(super) wal_segment_bytes: u64,
    /// This version's subdirectory in each tablespace.
    tablespace_dir: String,
    /// The row versions of `pg_database`, from before the checkpoint was read.
    databases: String,
}

/// The directories and files to copy, relative to the data directory.
#[derive(Default)]
pub(super) struct Tree {
    pub(super) dirs: BTreeSet<String>,
    /// File sizes in bytes.
    pub(super) files: BTreeMap<String, u64>,
}

/// How a range of a source file differs from the local one.
pub(super) struct Difference {
    /// Length of the range on the source. `None` if the file is gone.
    pub(super) bytes: Option<usize>,
    /// Numbers of the differing blocks within the range.
    pub(super) blocks: Vec<i32>,
    /// Content of those blocks.
    pub(super) content: Vec<u8>,
}

pub(super) struct Source {
    client: Arc<Client>,
    compare: Statement,
    pub(super) start: Start,
    _task: ConnectionTask,
}

async fn with_timeout<T>(
    query: impl Future<Output = Result<T, tokio_postgres::Error>>,
) -> Result<T, Error> {
    match tokio::time::timeout(QUERY_TIMEOUT, query).await {
        Ok(result) => Ok(result.map_err(connection::Error::from)?),
        Err(_) => Err(connection::Error::Timeout(QUERY_TIMEOUT).into()),
    }
}

fn column<'a, T: FromSql<'a>>(row: &'a Row, index: usize) -> Result<T, Error> {
    row.try_get(index).map_err(|_| Error::Unsupported("the source sent an unexpected value"))
}

impl Source {
    pub(super) async fn connect(remote: &RemoteServer) -> Result<Self, Error> {
        let connection = remote.connect(CONNECT_TIMEOUT).await?;
        let settings = format!(
            "SET statement_timeout = {}; SET jit = off; SET synchronous_commit = off",
            QUERY_TIMEOUT.as_millis()
        );
        connection.query(&settings, QUERY_TIMEOUT).await?;
        let databases = connection.query(DATABASES_SQL, QUERY_TIMEOUT).await?;
        let databases =
            databases.first().ok_or(Error::Unsupported("the source has no database"))?;
        let rows = connection.query(START_SQL, QUERY_TIMEOUT).await?;
        let row = rows.first().ok_or(Error::Unsupported("the source has no checkpoint"))?;
        if !row.flag("full_pages")? || row.parse::<usize>("database_block_size")? != PAGE_BYTES {
            return Err(Error::Unsupported("the source needs full_page_writes and 8 kB pages"));
        }
        if row.flag("has_switched")? {
            return Err(Error::Interrupted("the source has no checkpoint on its timeline yet"));
        }
        // See `check_databases`. Only a primary checkpoints right after it has copied a database.
        if row.flag("standby")? && row.flag("altered")? {
            return Err(Error::Interrupted("a database has changed since the last restartpoint"));
        }
        let start = Start {
            checkpoint: row.parse("checkpoint_lsn")?,
            redo: row.parse("redo_lsn")?,
            timeline: Timeline(row.parse("timeline_id")?),
            is_standby: row.flag("standby")?,
            has_checksums: row.flag("checksums")?,
            segment_pages: row.parse("blocks_per_segment")?,
            wal_segment_bytes: row.parse("bytes_per_wal_segment")?,
            tablespace_dir: row.parse("dir")?,
            databases: databases.parse("versions")?,
        };
        let (client, task) = connection.into_client();
        // `OFFSET 0` makes the server read the file once.
        let block = format!("substr(d, i * {PAGE_BYTES} + 1, {PAGE_BYTES})");
        let sql = format!(
            "SELECT length(d), c.* FROM (SELECT pg_read_binary_file($1, $2, $3, true) AS d OFFSET 0) f, \
             LATERAL (SELECT coalesce(array_agg(i), '{{}}'), coalesce(string_agg({block}, ''::bytea), '') \
              FROM generate_series(0, (length(d) + {PAGE_BYTES} - 1) / {PAGE_BYTES} - 1) i \
              WHERE CASE WHEN i * {HASH_BYTES} >= length($4::bytea) THEN true \
               ELSE substr(sha256({block}), 1, {HASH_BYTES}) \
                <> substr($4, i * {HASH_BYTES} + 1, {HASH_BYTES}) END) c"
        );
        let compare = with_timeout(client.prepare(&sql)).await?;
        Ok(Self { client: Arc::new(client), compare, start, _task: task })
    }

    /// Runs a query that returns one value.
    pub(super) async fn value<T: for<'a> FromSql<'a>>(&self, sql: &str) -> Result<T, Error> {
        column(&with_timeout(self.client.query_one(sql, &[])).await?, 0)
    }

    /// Lists a directory: each file with its size, and each subdirectory with `None`.
    async fn list_dir(&self, dir: &str) -> Result<BTreeMap<String, Option<u64>>, Error> {
        let dir = if dir.is_empty() { "." } else { dir };
        let rows = with_timeout(self.client.query(LIST_SQL, &[&dir])).await?;
        let entry = |row: &Row| {
            let (name, is_dir): (String, bool) = (column(row, 0)?, column(row, 1)?);
            if name.contains('/') || ["", ".", ".."].contains(&name.as_str()) {
                return Err(Error::Unsupported("the source sent an invalid file name"));
            }
            Ok((name, (!is_dir).then_some(column::<i64>(row, 2)?.unsigned_abs())))
        };
        rows.iter().map(entry).collect()
    }

    /// Lists what a base backup would contain.
    pub(super) async fn list(&self) -> Result<Tree, Error> {
        let mut tree = Tree::default();
        let mut todo = vec![String::new()];
        while let Some(dir) = todo.pop() {
            let (entries, parent) = (self.list_dir(&dir).await?, Path::new(&dir));
            let is_tablespace = parent.parent() == Some(Path::new(TABLESPACE_DIR));
            for (name, size) in &entries {
                if is_excluded(parent, name)
                    || is_unlogged(parent, name, |other| entries.contains_key(other))
                    || is_tablespace && *name != self.start.tablespace_dir
                {
                    continue;
                }
                let path = if dir.is_empty() { name.clone() } else { format!("{dir}/{name}") };
                if let Some(size) = size {
                    tree.files.insert(path, *size);
                    continue;
                }
                if !EMPTY_DIRS.contains(&path.as_str()) {
                    todo.push(path.clone());
                }
                tree.dirs.insert(path);
            }
        }
        Ok(tree)
    }

    /// Checks that the databases are the same as at the start. Replay moves a database, and can create
    /// one, by copying a directory, which the clone may have in a later state or not at all.
    pub(super) async fn check_databases(&self) -> Result<(), Error> {
        match self.value::<String>(DATABASES_SQL).await? == self.start.databases {
            true => Ok(()),
            false => Err(Error::DatabaseChanged),
        }
    }

    /// Compares a range of a file with the hashes of the local blocks.
    pub(super) fn compare(
        &self,
        file: &str,
        (offset, bytes): (u64, u64),
        hashes: Vec<u8>,
    ) -> impl Future<Output = Result<Difference, Error>> + Send + use<> {
        let (client, statement, file) =
            (self.client.clone(), self.compare.clone(), file.to_owned());
        async move {
            let (offset, limit) = (offset.cast_signed(), bytes.cast_signed());
            let values: [&(dyn ToSql + Sync); 4] = [&file, &offset, &limit, &hashes];
            let row = with_timeout(client.query_one(&statement, &values)).await?;
            let found = column::<Option<i32>>(&row, 0)?;
            Ok(Difference {
                bytes: found.map(|found| u64::from(found.unsigned_abs()).min(bytes) as usize),
                blocks: column(&row, 1)?,
                content: column(&row, 2)?,
            })
        }
    }
}
