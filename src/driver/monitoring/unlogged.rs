//! Lists the primary's unlogged tables, which are empty on the next primary.
//!
//! Each database needs its own connection, so one is scanned only after rows in it have changed.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use quorate_agent::driver::MaintenanceResult;
use quorate_postgres::data_dir::unlogged;
use quorate_postgres::sql::connection;
use quorate_postgres::sql::session::SqlSession;
use quorate_types::lock::MutexExt;

use crate::error::{self, Result};
use crate::lifecycle::unlogged::NEXT_LIBRARIES_SQL;
use crate::{PgDatabase, blocking};

/// Maximum number of unlogged table names that are reported.
const NAMES_MAX: usize = 10;
/// Maximum number of databases that are scanned for unlogged tables in one maintenance round.
const SCANS_MAX: usize = 4;
const SCAN_TIMEOUT: Duration = Duration::from_millis(500);
const FILE_SEARCH_TIMEOUT: Duration = Duration::from_secs(1);
/// Interval at which a database is rescanned for unlogged tables even if its statistics do not
/// change, as when a role has `track_counts = off`.
const REFRESH_INTERVAL: Duration = Duration::from_secs(600);
/// The interval between two scans of a database for unlogged tables is at least this multiple of
/// the last scan's duration.
const COST_FACTOR: u32 = 100;

/// A name is not converted at login, so in other encodings than UTF8 only ASCII names work.
/// Without `track_counts`, every database may have changed.
const DATABASES: &str = "\
SELECT CASE WHEN datallowconn AND (getdatabaseencoding() IN ('UTF8', 'SQL_ASCII') OR datname ~ '^[ -~]*$')
 THEN datname END AS datname,
 pg_stat_get_db_tuples_inserted(oid) + pg_stat_get_db_tuples_updated(oid)
 + pg_stat_get_db_tuples_deleted(oid) + CASE WHEN current_setting('track_counts')::boolean THEN 0
  ELSE extract(epoch FROM now())::bigint END AS changes
FROM pg_database WHERE NOT datistemplate AND datconnlimit <> -2";

const TABLES: &str = "\
SELECT format('%I.%s', current_database(), oid::regclass) AS name, count(*) OVER () AS total,
 EXISTS (SELECT FROM pg_class i JOIN pg_am a ON a.oid = i.relam
  WHERE i.relpersistence = 'u' AND i.relkind = 'i' AND a.amname = 'gist') AS has_gist
FROM pg_class WHERE relpersistence = 'u' AND relkind = 'r' ORDER BY 1";

/// The last scan for unlogged tables in each database.
pub(crate) type Scans = BTreeMap<String, Scan>;

#[derive(Debug, Clone)]
pub(crate) struct Scan {
    at: Instant,
    took: Duration,
    /// The database's count of changed rows before it was scanned for unlogged tables; `None` if
    /// the scan failed.
    changes: Option<i64>,
    tables: Tables,
}

#[derive(Debug, Clone, Default)]
struct Tables {
    names: Vec<String>,
    total: usize,
    has_gist_index: bool,
}

impl Scan {
    fn is_stale(&self, changes: i64) -> bool {
        let age = self.at.elapsed();
        age >= REFRESH_INTERVAL || (self.changes != Some(changes) && age >= self.took * COST_FACTOR)
    }
}

/// Whether the data directory has unlogged relations, and whether they survive a clean restart.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum UnloggedRelations {
    Absent,
    /// There are some, or the search has failed.
    MayBeKept,
    /// One is a GiST index, so none can be kept.
    Emptied,
}

impl PgDatabase {
    /// Searches the files, because the scans can be outdated or incomplete.
    pub(crate) async fn unlogged_relations(&self) -> UnloggedRelations {
        let pgdata = self.settings.layout.pgdata.clone();
        let search = blocking(move || unlogged::has_relations(&pgdata));
        match tokio::time::timeout(FILE_SEARCH_TIMEOUT, search).await {
            Ok(Ok(Ok(false))) => UnloggedRelations::Absent,
            Ok(Ok(Err(unlogged::Error::GistIndex(_)))) => UnloggedRelations::Emptied,
            _ => UnloggedRelations::MayBeKept,
        }
    }

    /// A scan can fail for good, and a large data directory must not be searched in every round.
    async fn cached_unlogged_relations(&self) -> UnloggedRelations {
        let (at, last) = (Instant::now(), self.state.lock_unpoisoned().process.unlogged_files);
        if let Some((found, _)) = last.filter(|(_, expires)| at < *expires) {
            return found;
        }
        let found = self.unlogged_relations().await;
        self.state.lock_unpoisoned().process.unlogged_files =
            Some((found, at + at.elapsed() * COST_FACTOR));
        found
    }

    /// Reports the first few unlogged tables, followed by "and N more" if there are others.
    pub(crate) async fn list_unlogged_tables(
        &self,
        session: &mut SqlSession,
        result: &mut MaintenanceResult,
    ) -> Result<()> {
        let mut databases = BTreeMap::new();
        let rows = session.query(DATABASES).await.map_err(error::sql)?;
        for row in &rows {
            // A database that we cannot log in to counts as unscanned.
            let Ok(name) = row.text("datname") else { continue };
            let changes: i64 = row.parse("changes").map_err(error::sql)?;
            databases.insert(name.to_owned(), changes);
        }
        let mut scans = self.state.lock_unpoisoned().process.unlogged.clone();
        scans.retain(|name, _| databases.contains_key(name));
        let count = rows.len();
        let mut stale: Vec<(String, i64)> = databases.into_iter().collect();
        stale.retain(|(name, changes)| scans.get(name).is_none_or(|scan| scan.is_stale(*changes)));
        stale.sort_by_key(|(name, _)| scans.get(name).map(|scan| scan.at));
        for (name, changes) in stale.into_iter().take(SCANS_MAX) {
            let at = Instant::now();
            let found =
                scan(SqlSession::new(self.target().with_database(&name), SCAN_TIMEOUT)).await.ok();
            let changes = found.is_some().then_some(changes);
            let tables = found.or_else(|| Some(scans.remove(&name)?.tables)).unwrap_or_default();
            scans.insert(name, Scan { at, took: at.elapsed(), changes, tables });
        }
        let names = scans.values().flat_map(|scan| &scan.tables.names);
        let mut names: Vec<String> = names.take(NAMES_MAX).cloned().collect();
        let total: usize = scans.values().map(|scan| scan.tables.total).sum();
        if total > names.len() {
            names.push(format!("and {} more", total - names.len()));
        }
        let mut is_emptied = scans.values().any(|scan| scan.tables.has_gist_index);
        let unscanned = count - scans.values().filter(|scan| scan.changes.is_some()).count();
        self.state.lock_unpoisoned().process.unlogged = scans;
        if unscanned > 0
            && let found = self.cached_unlogged_relations().await
            && found != UnloggedRelations::Absent
        {
            is_emptied |= found == UnloggedRelations::Emptied;
            names.push(format!("any in unscanned databases ({unscanned} of {count})"));
        }
        result.keeps_unlogged = !names.is_empty()
            && !is_emptied
            && self.unlogged_library_conflict(session, NEXT_LIBRARIES_SQL).await?.is_none();
        result.unlogged_tables = names;
        Ok(())
    }
}

async fn scan(mut session: SqlSession) -> std::result::Result<Tables, connection::Error> {
    let mut tables = Tables::default();
    for row in session.query(&format!("{TABLES} LIMIT {NAMES_MAX}")).await? {
        // Names are printed on the operator's terminal.
        tables.names.push(row.text("name")?.replace(char::is_control, "?"));
        tables.total = row.parse("total")?;
        tables.has_gist_index = row.flag("has_gist")?;
    }
    Ok(tables)
}
