//! Marks, lists and rebuilds *stale* indexes: those that [`super::version_changes`] affect.
//!
//! The conversion stores their OIDs and file numbers in the database's setting
//! `quorate.stale_indexes`. The list therefore reaches every standby and backup together with the
//! indexes. Any way of rebuilding an index gives it another file. So does a move to another
//! tablespace, after which only a new OID proves a rebuild.

use std::path::PathBuf;
use std::time::Duration;

use quorate_pgwire::quote;

use super::finalize::{CONNECT_TIMEOUT, connect};
use super::version_changes::{Remedy, VersionStep};
use crate::sql::connection::{Connection, Error, LocalTarget, Row};
use crate::sql::session::{SqlSession, single_row};

const SETTING: &str = "quorate.stale_indexes";
const REBUILD_TIMEOUT: Duration = Duration::from_secs(24 * 3600);
/// Matches the names of the indexes that an interrupted `REINDEX CONCURRENTLY` leaves behind.
const LEFTOVER_NAME: &str = "'_cc(new|old)[0-9]*$'";

const MARKED_SQL: &str = "\
FROM regexp_matches(current_setting('quorate.stale_indexes', true),
 '([0-9]+):([0-9]+):([0-9]+)', 'g') mark
JOIN pg_class c ON c.oid::text = mark[1] JOIN pg_index i ON i.indexrelid = c.oid";

/// An index that has not been rebuilt since the upgrade.
#[derive(Debug)]
pub struct StaleIndex {
    /// The quoted and qualified name.
    pub name: String,
    /// Whether queries use it.
    pub is_valid: bool,
    /// Its first file, relative to the data directory.
    pub path: PathBuf,
}

/// Returns one line of SQL that marks the stale indexes of `database`. An invalid index is still
/// maintained, but not used by queries. Indexes that enforce a constraint stay valid, because
/// `ON CONFLICT` and replica identities need that.
pub(super) fn mark_sql(step: VersionStep<'_>, database: &str, disables: bool) -> String {
    let stale = step.indexes_sql(&[Remedy::Rebuild, Remedy::DisableAndRebuild]);
    let disabled = step.indexes_sql(&[Remedy::DisableAndRebuild]);
    let sql = format!(
        "SELECT set_config('{SETTING}', \
         concat(string_agg(concat_ws(':', oid, relfilenode, reltablespace), ' ')), false) \
         IS NULL FROM pg_class WHERE oid = ANY (ARRAY({stale})); \
         ALTER DATABASE {} SET {SETTING} FROM CURRENT; \
         UPDATE pg_index SET indisvalid = false FROM pg_class c WHERE c.oid = indexrelid \
         AND {disables} AND NOT indisunique AND NOT indisexclusion AND relname !~ {LEFTOVER_NAME} \
         AND indexrelid = ANY (ARRAY({disabled}))",
        quote::identifier(database)
    );
    sql.replace('\n', " ")
}

/// Marks the stale indexes in a running server, as the conversion does in single-user mode.
pub async fn mark(target: &LocalTarget, step: VersionStep<'_>) -> Result<(), Error> {
    let sql = mark_sql(step, &target.dbname, true);
    connect(target).await?.query(&sql, REBUILD_TIMEOUT).await.map(drop)
}

/// Lists the databases that may have stale indexes.
pub async fn marked_databases(session: &mut SqlSession) -> Result<Vec<String>, Error> {
    let sql = format!(
        "SELECT datname FROM pg_db_role_setting JOIN pg_database d ON d.oid = setdatabase, \
         unnest(setconfig) s WHERE setrole = 0 AND datconnlimit <> -2 \
         AND starts_with(s, '{SETTING}=') ORDER BY 1"
    );
    session.query(&sql).await?.iter().map(|row| row.text("datname").map(str::to_owned)).collect()
}

/// Removes the list of a database that has no stale index left.
pub async fn unmark(session: &mut SqlSession, database: &str) -> Result<(), Error> {
    let sql = format!("ALTER DATABASE {} RESET {SETTING}", quote::identifier(database));
    session.query(&sql).await.map(drop)
}

/// Lists the stale indexes of a database, the most urgent first: a unique one can admit duplicates.
pub async fn list(target: &LocalTarget, timeout: Duration) -> Result<Vec<StaleIndex>, Error> {
    let sql = format!(
        "SELECT c.oid::regclass AS name, indisvalid, concat(pg_relation_filepath(c.oid)) AS path \
         {MARKED_SQL} \
         WHERE relfilenode::text = mark[2] OR reltablespace::text <> mark[3] OR NOT indisvalid \
         ORDER BY NOT indisunique, indisvalid, relpages, c.oid"
    );
    let index = |row: &Row| {
        Ok(StaleIndex {
            name: row.text("name")?.to_owned(),
            is_valid: row.flag("indisvalid")?,
            path: row.text("path")?.into(),
        })
    };
    SqlSession::new(target.clone(), timeout).query(&sql).await?.iter().map(index).collect()
}

/// Rebuilds the stale indexes of one database without blocking its clients.
pub struct IndexRebuilder(Connection);

impl IndexRebuilder {
    /// Connects, and cleans up after an interrupted rebuild.
    pub async fn open(target: &LocalTarget) -> Result<Self, Error> {
        let rebuilder = Self(connect(target).await?);
        // A rebuild waits for all older transactions. No reader or writer queues behind it.
        rebuilder.0.query("SET lock_timeout = 0", CONNECT_TIMEOUT).await?;
        rebuilder.drop_leftovers().await?;
        Ok(rebuilder)
    }

    /// Returns the size of the index, or `None` if it was dropped meanwhile.
    pub async fn bytes(&self, index: &StaleIndex) -> Result<Option<u64>, Error> {
        let name = quote::literal(&index.name);
        let sql = format!("SELECT pg_relation_size(to_regclass({name})) AS bytes");
        single_row(self.0.query(&sql, REBUILD_TIMEOUT).await?)?.parse_optional("bytes")
    }

    /// Returns PostgreSQL's message if it cannot rebuild the index.
    pub async fn rebuild(&self, index: &StaleIndex) -> Result<Option<String>, Error> {
        let sql = format!("REINDEX INDEX CONCURRENTLY {}", index.name);
        match self.0.query(&sql, REBUILD_TIMEOUT).await {
            Err(Error::Server { message, .. }) => {
                self.drop_leftovers().await.map(|()| Some(message))
            }
            result => result.map(|_| None),
        }
    }

    async fn drop_leftovers(&self) -> Result<(), Error> {
        let sql = format!(
            "SELECT indexrelid::regclass AS name FROM pg_index JOIN pg_class l ON l.oid = indexrelid \
             WHERE NOT indisvalid AND relname ~ {LEFTOVER_NAME} \
             AND indrelid IN (SELECT i.indrelid {MARKED_SQL})"
        );
        for row in self.0.query(&sql, REBUILD_TIMEOUT).await? {
            let sql = format!("DROP INDEX CONCURRENTLY IF EXISTS {}", row.text("name")?);
            self.0.query(&sql, REBUILD_TIMEOUT).await?;
        }
        Ok(())
    }
}
