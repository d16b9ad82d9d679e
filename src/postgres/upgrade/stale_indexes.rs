//! Marks, lists and rebuilds *stale* indexes: those that [`super::version_changes`] affect.
//!
//! The conversion stores their OIDs and file numbers in the database's setting
//! `quorate.stale_indexes`. The list therefore reaches every standby and backup together with the
//! indexes. Any way of rebuilding an index gives it another file. So does a move to another
//! tablespace, after which only a new OID proves a rebuild.
//!
//! Other affected objects, such as generated columns, are named in `quorate.stale_data`. Nothing
//! shows that their rows were recomputed, so the operator resets that setting.

use std::path::PathBuf;
use std::time::Duration;

use quorate_pgwire::quote;

use super::finalize::{CONNECT_TIMEOUT, connect};
use super::version_changes::VersionStep;
use crate::sql::connection::{Connection, Error, LocalTarget, Row};
use crate::sql::session::{SqlSession, single_row};

pub const INDEXES_SETTING: &str = "quorate.stale_indexes";
pub const DATA_SETTING: &str = "quorate.stale_data";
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

/// Returns one line of SQL that marks the stale objects of `database`. An invalid index is still
/// maintained, but not used by queries. Indexes that enforce a constraint stay valid, because
/// `ON CONFLICT` and replica identities need that.
pub(super) fn mark_sql(step: VersionStep<'_>, database: &str, disables: bool) -> String {
    let (stale, database) = (step.stale_objects_sql(), quote::identifier(database));
    // The names are stored as ASCII, because databases of all encodings share the catalog. Those
    // from an earlier upgrade stay; single-user mode does not load them as a setting.
    let sql = format!(
        "WITH stale AS ({stale}) SELECT set_config('{INDEXES_SETTING}', concat((SELECT \
         string_agg(concat_ws(':', oid, relfilenode, reltablespace), ' ') \
         FROM stale JOIN pg_class USING (oid) WHERE kind ~ 'index')), false) IS NULL, \
         set_config('{DATA_SETTING}', concat((SELECT string_agg(entry, '; ' ORDER BY entry) FROM \
         (SELECT regexp_replace(kind || ' ' || name, '[^ -~]|;', '?', 'g') AS entry FROM stale \
         WHERE kind !~ 'index' UNION SELECT unnest(string_to_array(value, '; ')) FROM ({}) earlier \
         WHERE datname = current_database()) entries)), false) IS NULL; \
         ALTER DATABASE {database} SET {INDEXES_SETTING} FROM CURRENT; \
         ALTER DATABASE {database} SET {DATA_SETTING} FROM CURRENT; \
         UPDATE pg_index SET indisvalid = false WHERE {disables} AND NOT indisunique \
         AND NOT indisexclusion AND indexrelid IN (SELECT c.oid {MARKED_SQL} \
         WHERE relname !~ {LEFTOVER_NAME})",
        setting_sql(DATA_SETTING)
    );
    sql.replace('\n', " ")
}

/// Returns a query for the databases that have the setting `name`, with its value.
fn setting_sql(name: &str) -> String {
    format!(
        "SELECT datname, substr(s, strpos(s, '=') + 1) AS value FROM pg_db_role_setting \
         JOIN pg_database d ON d.oid = setdatabase, unnest(setconfig) s \
         WHERE setrole = 0 AND datconnlimit <> -2 AND starts_with(s, '{name}=') ORDER BY 1"
    )
}

/// Marks the stale indexes in a running server, as the conversion does in single-user mode.
pub async fn mark(target: &LocalTarget, step: VersionStep<'_>) -> Result<(), Error> {
    let sql = mark_sql(step, &target.dbname, true);
    connect(target).await?.query(&sql, REBUILD_TIMEOUT).await.map(drop)
}

/// Lists the databases that may have stale indexes.
pub async fn marked_databases(session: &mut SqlSession) -> Result<Vec<String>, Error> {
    let sql = setting_sql(INDEXES_SETTING);
    session.query(&sql).await?.iter().map(|row| row.text("datname").map(str::to_owned)).collect()
}

/// Lists the databases that may have stale data, each with the kinds and names of its objects.
pub async fn stale_data(session: &mut SqlSession) -> Result<Vec<(String, Vec<String>)>, Error> {
    let entry = |row: &Row| {
        let objects = row.text("value")?.split_terminator("; ").map(str::to_owned).collect();
        Ok((row.text("datname")?.to_owned(), objects))
    };
    session.query(&setting_sql(DATA_SETTING)).await?.iter().map(entry).collect()
}

/// Removes a database's `setting`, once that lists no stale object.
pub async fn unmark(session: &mut SqlSession, database: &str, setting: &str) -> Result<(), Error> {
    let sql = format!("ALTER DATABASE {} RESET {setting}", quote::identifier(database));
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
