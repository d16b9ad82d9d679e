//! Updates the extensions and planner statistics of one database after an upgrade.
//!
//! Every step can be interrupted and repeated. A statement that PostgreSQL rejects becomes a remark
//! for the operator. A lost connection is an error, after which the caller starts again.

use std::collections::BTreeSet;
use std::time::Duration;

use quorate_domain::state::upgrade::ExtensionUpdate;
use quorate_pgwire::quote;

use crate::sql::connection::{Connection, Error, LocalTarget, Row};

/// The first major version whose `pg_upgrade` keeps planner statistics.
pub const KEEPS_STATISTICS_MAJOR: u32 = 18;

pub(super) const CONNECT_TIMEOUT: Duration = Duration::from_secs(10);
/// Timeout of one statement. `ANALYZE` of a partitioned table reads all its partitions.
const STATEMENT_TIMEOUT: Duration = Duration::from_secs(6 * 3600);
/// Attempts for a statement that fails, for example because it cannot get a lock.
const ATTEMPTS: u32 = 3;
const RETRY_BACKOFF: Duration = Duration::from_millis(500);
const LOCK_NOT_AVAILABLE: &str = "55P03";

/// Clients queue behind a statement that waits for a lock, so it must not wait long. The connection
/// check cancels a statement whose caller was interrupted.
const SESSION_SQL: &str = "\
SET statement_timeout = 0; SET lock_timeout = '1s'; SET client_connection_check_interval = '1s'";

const OUTDATED_EXTENSIONS_SQL: &str = "\
SELECT e.extname, e.extversion, a.default_version
FROM pg_extension e JOIN pg_available_extensions a ON a.name = e.extname
WHERE e.extversion <> a.default_version ORDER BY e.oid";

const TABLES_SQL: &str = "\
SELECT c.oid::regclass AS name FROM pg_class c
WHERE c.relkind IN ('r', 'm', 'p') AND c.relpersistence <> 't'";

/// Matches a table that lacks the statistics of a column, of an index expression or of an extended
/// statistics object.
const MISSING_CONDITION: &str = "\
 AND (EXISTS (SELECT FROM pg_attribute a WHERE a.attrelid = c.oid AND a.attnum > 0
   AND NOT a.attisdropped AND a.attgenerated <> 'v' AND a.attstattarget IS DISTINCT FROM 0
   AND NOT EXISTS (SELECT FROM pg_statistic s WHERE s.starelid = c.oid AND s.staattnum = a.attnum))
  OR EXISTS (SELECT FROM pg_index i WHERE i.indrelid = c.oid AND i.indexprs IS NOT NULL
   AND c.relkind <> 'p' AND NOT EXISTS (SELECT FROM pg_statistic WHERE starelid = i.indexrelid))
  OR EXISTS (SELECT FROM pg_statistic_ext e WHERE e.stxrelid = c.oid
   AND NOT EXISTS (SELECT FROM pg_statistic_ext_data d WHERE d.stxoid = e.oid)))";

/// Of the access methods, only `heap` is known to read an empty file as an empty table.
const REHEARSAL_CONDITION: &str = "\
 AND c.oid >= 16384 AND NOT c.relhassubclass
 AND c.relam = (SELECT oid FROM pg_am WHERE amname = 'heap')";

/// A pass of `ANALYZE` over a database.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum AnalyzePass {
    /// Minimal statistics for the tables that have none, so that plans are usable soon.
    Quick,
    /// Full statistics for the tables that lack any.
    Missing,
    /// Full statistics for all tables.
    All,
    /// The user tables of a rehearsal, without those that may have foreign tables as children.
    Rehearsal,
}

/// Returns the passes that a cluster needs after an upgrade to `major`.
pub fn analyze_passes(major: u32) -> &'static [AnalyzePass] {
    match major {
        // No quick pass: after an interruption, its statistics would no longer count as missing.
        KEEPS_STATISTICS_MAJOR.. => &[AnalyzePass::Missing],
        _ => &[AnalyzePass::Quick, AnalyzePass::All],
    }
}

pub(super) async fn connect(target: &LocalTarget) -> Result<Connection, Error> {
    let connection = Connection::open(target, CONNECT_TIMEOUT).await?;
    connection.query(SESSION_SQL, CONNECT_TIMEOUT).await?;
    Ok(connection)
}

/// Runs a statement, and returns PostgreSQL's message if it is rejected.
async fn attempt(connection: &Connection, sql: &str) -> Result<Option<String>, Error> {
    let mut attempts = 1;
    loop {
        match connection.query(sql, STATEMENT_TIMEOUT).await {
            Ok(_) => return Ok(None),
            Err(Error::Server { code, .. })
                if code == LOCK_NOT_AVAILABLE && attempts < ATTEMPTS =>
            {
                attempts += 1;
                tokio::time::sleep(RETRY_BACKOFF).await;
            }
            Err(Error::Server { message, .. }) => return Ok(Some(message)),
            Err(error) => return Err(error),
        }
    }
}

async fn outdated_extensions(
    connection: &Connection,
    skipped: &BTreeSet<String>,
) -> Result<Vec<ExtensionUpdate>, Error> {
    let update = |row: &Row| {
        let text = |column: &str| row.text(column).map(str::to_owned);
        let (name, from, to) = (text("extname")?, text("extversion")?, text("default_version")?);
        Ok(ExtensionUpdate { is_skipped: skipped.contains(&name), name, from, to })
    };
    connection.query(OUTDATED_EXTENSIONS_SQL, STATEMENT_TIMEOUT).await?.iter().map(update).collect()
}

/// Lists the extensions that do not have their default version.
pub async fn extension_updates(
    target: &LocalTarget,
    skipped: &BTreeSet<String>,
) -> Result<Vec<ExtensionUpdate>, Error> {
    outdated_extensions(&connect(target).await?, skipped).await
}

/// Updates every extension that is not `skipped` to its default version. Returns those that failed,
/// with the reason.
pub async fn update_extensions(
    target: &LocalTarget,
    skipped: &BTreeSet<String>,
) -> Result<Vec<(String, String)>, Error> {
    let connection = connect(target).await?;
    loop {
        let mut outdated = outdated_extensions(&connection, skipped).await?;
        outdated.retain(|update| !update.is_skipped);
        let mut failed = Vec::new();
        for ExtensionUpdate { name, .. } in &outdated {
            let sql = format!("ALTER EXTENSION {} UPDATE", quote::identifier(name));
            failed.extend(attempt(&connection, &sql).await?.map(|why| (name.to_owned(), why)));
        }
        // An update may need the new version of another extension.
        if failed.is_empty() || failed.len() == outdated.len() {
            return Ok(failed);
        }
    }
}

/// Analyzes the tables of one pass, each in its own transaction. Returns those that failed, with
/// the reason.
pub async fn analyze(
    target: &LocalTarget,
    pass: AnalyzePass,
) -> Result<Vec<(String, String)>, Error> {
    let connection = connect(target).await?;
    if pass == AnalyzePass::Quick {
        connection.query("SET default_statistics_target = 1", CONNECT_TIMEOUT).await?;
    }
    let condition = match pass {
        AnalyzePass::Quick | AnalyzePass::Missing => MISSING_CONDITION,
        AnalyzePass::All => "",
        AnalyzePass::Rehearsal => REHEARSAL_CONDITION,
    };
    // The pass over a partitioned table takes longest, and matters least for simple queries.
    let sql = format!("{TABLES_SQL} {condition} ORDER BY c.relkind = 'p', c.oid");
    let has_only = target.fallback.major() >= KEEPS_STATISTICS_MAJOR;
    let mut failed = Vec::new();
    for row in connection.query(&sql, STATEMENT_TIMEOUT).await? {
        // PostgreSQL has quoted and qualified the name.
        let name = row.text("name")?;
        let sql = format!("ANALYZE {}{name}", if has_only { "ONLY " } else { "" });
        failed.extend(attempt(&connection, &sql).await?.map(|why| (name.to_owned(), why)));
    }
    Ok(failed)
}

/// Waits until the synchronous standbys have all earlier changes, which committed only locally.
pub async fn await_standbys(target: &LocalTarget) -> Result<(), Error> {
    let sql = "SET synchronous_commit = on; \
               SELECT pg_logical_emit_message(true, 'quorate', 'barrier')";
    Connection::open(target, CONNECT_TIMEOUT).await?.query(sql, CONNECT_TIMEOUT).await.map(drop)
}
