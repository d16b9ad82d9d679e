//! Lists the blocks in a primary's shared buffers that are in use, the most used first.

use std::time::Duration;

use crate::data_dir::prewarm::{FileBlocks, StorageFormat};
use crate::sql::connection::{Connection, Error, LocalTarget, Row};
use crate::sql::session::{SqlSession, single_row};

const CONNECT_TIMEOUT: Duration = Duration::from_secs(2);
const SIZE_TIMEOUT: Duration = Duration::from_millis(500);
const QUERY_CANCELED: &str = "57014";

/// The size takes a system call per file, and clients may be paused meanwhile.
const SIZE_SQL: &str = "\
SET LOCAL statement_timeout = 100; SELECT sum(pg_database_size(oid)) AS bytes FROM pg_database";

/// A temporary function calls the library of `pg_buffercache`, so the extension need not be created.
/// The replica role keeps event triggers from firing. Once committed, the cursor holds neither a lock
/// nor a snapshot.
///
/// The temporary schema is committed first. If it were rolled back along with the function, proxies
/// would suspect dropped code and terminate their sessions.
const DECLARE_SQL: &str = "\
SET session_replication_role = replica;
BEGIN; SET LOCAL search_path = pg_temp; SELECT WHERE current_schema() IS NULL; COMMIT;
BEGIN;
CREATE FUNCTION pg_temp.buffers() RETURNS SETOF record
 LANGUAGE c AS '$libdir/pg_buffercache', 'pg_buffercache_pages';
DECLARE hot_blocks NO SCROLL CURSOR WITH HOLD FOR
 SELECT tablespace, database, file_node, fork, block / blocks_per_segment AS segment,
  string_agg((block % blocks_per_segment)::text, ' ') AS blocks
 FROM pg_control_init(), pg_temp.buffers() AS b(id int, file_node oid, tablespace oid,
  database oid, fork smallint, block bigint, is_dirty bool, uses smallint, pins int)
 WHERE uses > 0
 GROUP BY uses < 2, 1, 2, 3, 4, 5, block / 1024 ORDER BY uses < 2, 1, 2, 3, 4, 5, block / 1024;
COMMIT;
DROP FUNCTION pg_temp.buffers();
SELECT catalog_version_no, database_block_size FROM pg_control_system(), pg_control_init()";

/// Keeps a batch below 250 kB.
const FETCH_SQL: &str = "FETCH 32 FROM hot_blocks";

/// Checks whether all databases together are larger than `bytes`, or have too many files to tell
/// quickly.
pub async fn is_data_larger(session: &mut SqlSession, bytes: u64) -> Result<bool, Error> {
    match session.query_with_timeout(SIZE_SQL, SIZE_TIMEOUT).await {
        Err(Error::Server { code, .. }) if code == QUERY_CANCELED => Ok(true),
        rows => Ok(single_row(rows?)?.parse::<u64>("bytes")? > bytes),
    }
}

/// The list of hot blocks. It stays on the server, and is fetched in batches.
pub struct HotBlocks {
    connection: Connection,
    timeout: Duration,
    pub format: StorageFormat,
}

impl HotBlocks {
    /// Takes the list. `timeout` applies to each statement.
    pub async fn list(target: &LocalTarget, timeout: Duration) -> Result<Self, Error> {
        let connection = Connection::open(target, CONNECT_TIMEOUT).await?;
        let sql = format!("SET statement_timeout = {}; {DECLARE_SQL}", timeout.as_millis());
        let row = single_row(connection.query(&sql, timeout).await?)?;
        let format = StorageFormat {
            major: target.fallback.major(),
            catalog_version: row.parse("catalog_version_no")?,
            block_bytes: row.parse("database_block_size")?,
        };
        Ok(Self { connection, timeout, format })
    }

    /// Returns the next batch, which is empty at the end of the list.
    pub async fn next_batch(&self) -> Result<Vec<FileBlocks>, Error> {
        self.connection.query(FETCH_SQL, self.timeout).await?.iter().map(file_blocks).collect()
    }
}

fn file_blocks(row: &Row) -> Result<FileBlocks, Error> {
    let blocks: Result<Vec<u32>, _> = row.text("blocks")?.split(' ').map(str::parse).collect();
    let mut blocks = blocks.map_err(|_| Error::InvalidColumn("blocks".to_owned()))?;
    blocks.sort_unstable();
    Ok(FileBlocks {
        tablespace: row.parse("tablespace")?,
        database: row.parse("database")?,
        file_node: row.parse("file_node")?,
        fork: row.parse("fork")?,
        segment: row.parse("segment")?,
        blocks,
    })
}
