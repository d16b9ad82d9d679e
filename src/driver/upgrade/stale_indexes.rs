//! Rebuilds the indexes that an upgrade left stale, and raises alarms for all stale objects. See
//! [`quorate_postgres::upgrade::stale_indexes`].

use std::time::Duration;

use quorate_domain::state::alarm::{Alarm, AlarmCode};
use quorate_postgres::scratch_space::ScratchSpace;
use quorate_postgres::sql::connection;
use quorate_postgres::sql::session::SqlSession;
use quorate_postgres::upgrade::inventory::summarize;
use quorate_postgres::upgrade::stale_indexes::{
    self, DATA_SETTING, INDEXES_SETTING, IndexRebuilder, StaleIndex,
};
use tracing::info;

use super::check::{QUERY_TIMEOUT, printable};
use crate::error::{self, Result};
use crate::maintenance::quoted;
use crate::{PgDatabase, blocking};

/// Maximum number of databases whose stale indexes are listed in one maintenance round.
const SCANS_MAX: usize = 4;
const SCAN_TIMEOUT: Duration = Duration::from_millis(500);
/// A rebuild writes the new index, its WAL, and files for sorting.
const COPIES_PER_REBUILD: u64 = 3;

impl PgDatabase {
    /// Rebuilds the stale indexes of a database. Returns those that failed, with the reason.
    pub(super) async fn rebuild_stale_indexes(
        &self,
        database: &str,
    ) -> std::result::Result<Vec<(String, String)>, connection::Error> {
        let target = self.target().with_database(database);
        let mut rebuilder = IndexRebuilder::open(&target).await?;
        let mut failed = Vec::new();
        for index in stale_indexes::list(&target, QUERY_TIMEOUT).await? {
            info!(database, index = index.name, "rebuilding an index after the upgrade");
            let Some(bytes) = rebuilder.bytes(&index).await? else { continue };
            let mut dir = self.settings.layout.pgdata.join(&index.path);
            dir.pop();
            let space = ScratchSpace::urgent(dir);
            if let Some(problem) = space_problem(space.clone(), bytes).await {
                failed.push((index.name, problem));
                continue;
            }
            let outcome = tokio::select! {
                failure = rebuilder.rebuild(&index) => Ok(failure?),
                error = space.exhausted() => Err(error),
            };
            if outcome.is_err() {
                // Disconnecting cancels the rebuild, and the next connection drops its files.
                drop(rebuilder);
                rebuilder = IndexRebuilder::open(&target).await?;
            }
            let failure = outcome.unwrap_or_else(|error| Some(error.to_string()));
            failed.extend(failure.map(|why| (index.name, why)));
        }
        Ok(failed)
    }

    /// Returns a primary's alarms for stale objects. If it accepts writes, it forgets the databases
    /// that have none left.
    pub(crate) async fn stale_object_alarms(
        &self,
        session: &mut SqlSession,
        is_writable: bool,
    ) -> Result<Vec<Alarm>> {
        let databases = stale_indexes::marked_databases(session).await.map_err(error::sql)?;
        let mut alarms = stale_data_alarms(session, is_writable).await?;
        alarms.truncate(SCANS_MAX);
        for database in databases.iter().take(SCANS_MAX) {
            let target = self.target().with_database(database);
            let names = match stale_indexes::list(&target, SCAN_TIMEOUT).await {
                Ok(indexes) if indexes.is_empty() => {
                    if is_writable {
                        // After a failure, the next round tries again.
                        _ = stale_indexes::unmark(session, database, INDEXES_SETTING).await;
                    }
                    continue;
                }
                Ok(indexes) => summarize(&indexes.iter().map(describe).collect::<Vec<_>>()),
                Err(error) => format!("could not list them ({error})"),
            };
            let text = format!(
                "indexes in database {} are not rebuilt since the major version upgrade: {names}",
                quoted(database)
            );
            alarms.push(Alarm::with_subject(AlarmCode::StaleIndexes, database, printable(&text)));
        }
        if let Some(more) = databases.get(SCANS_MAX..).filter(|more| !more.is_empty()) {
            let text = format!("more databases may have indexes to rebuild: {}", summarize(more));
            alarms.push(Alarm::new(AlarmCode::StaleIndexes, printable(&text)));
        }
        Ok(alarms)
    }
}

/// Returns an alarm for each database whose stale data the operator has yet to recompute.
pub(super) async fn stale_data_alarms(
    session: &mut SqlSession,
    is_writable: bool,
) -> Result<Vec<Alarm>> {
    let mut alarms = Vec::new();
    for (database, objects) in stale_indexes::stale_data(session).await.map_err(error::sql)? {
        if !objects.is_empty() {
            let text = format!(
                "values from before the major version upgrade may be wrong; recompute them, then \
                 run ALTER DATABASE {} RESET {DATA_SETTING}: {}",
                quoted(&database),
                summarize(&objects)
            );
            alarms.push(Alarm::with_subject(AlarmCode::StaleData, &database, printable(&text)));
        } else if is_writable {
            _ = stale_indexes::unmark(session, &database, DATA_SETTING).await;
        }
    }
    Ok(alarms)
}

async fn space_problem(space: ScratchSpace, index_bytes: u64) -> Option<String> {
    match blocking(move || space.require(COPIES_PER_REBUILD * index_bytes)).await {
        Ok(result) => result.err().map(|error| error.to_string()),
        Err(error) => Some(error.to_string()),
    }
}

fn describe(index: &StaleIndex) -> String {
    format!(
        "{} ({})",
        index.name,
        if index.is_valid { "may miss rows" } else { "disabled, omitted by pg_dump" }
    )
}
