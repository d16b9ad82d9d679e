//! Updates planner statistics, extensions and indexes in all databases of the upgraded primary.

use std::collections::BTreeSet;

use quorate_postgres::sql::connection;
use quorate_postgres::sql::session::SqlSession;
use quorate_postgres::upgrade::finalize::{self, AnalyzePass};
use quorate_postgres::upgrade::{inventory, stale_indexes};

use super::check::{QUERY_TIMEOUT, printable};
use super::stale_indexes::stale_data_alarms;
use crate::PgDatabase;
use crate::error::{self, Result};
use crate::maintenance::quoted;

type Failures = Vec<(String, String)>;

impl PgDatabase {
    /// See [`quorate_agent::driver::MajorUpgrade::finalize_upgrade`].
    pub(crate) async fn finalize_upgrade(
        &self,
        skipped_extensions: &BTreeSet<String>,
    ) -> Result<Vec<String>> {
        self.running()?;
        let target = self.target();
        let mut session = SqlSession::new(target.clone(), QUERY_TIMEOUT);
        let databases = inventory::databases(&mut session).await.map_err(error::sql)?;
        let stale = stale_indexes::marked_databases(&mut session).await.map_err(error::sql)?;
        let stale_data = stale_data_alarms(&mut session, false).await?;
        session.close();
        let mut remarks: Vec<String> = stale_data.into_iter().map(|alarm| alarm.text).collect();
        // Statistics come first, because clients are already running queries.
        for pass in finalize::analyze_passes(self.binaries.major()) {
            for database in &databases {
                let result = finalize::analyze(&target.with_database(database), *pass).await;
                let failed = failures(database, result, &mut remarks)?;
                let reported = failed.into_iter().filter(|_| *pass != AnalyzePass::Quick);
                remarks.extend(reported.map(|(table, why)| {
                    format!(
                        "run ANALYZE {table} in database {}; it failed: {why}",
                        quoted(database)
                    )
                }));
            }
        }
        for database in &databases {
            let result =
                finalize::update_extensions(&target.with_database(database), skipped_extensions)
                    .await;
            for (extension, why) in failures(database, result, &mut remarks)? {
                remarks.push(format!(
                    "run ALTER EXTENSION {} UPDATE in database {}; it failed: {why}",
                    quoted(&extension),
                    quoted(database)
                ));
            }
        }
        for database in &stale {
            let result = self.rebuild_stale_indexes(database).await;
            for (index, why) in failures(database, result, &mut remarks)? {
                remarks.push(format!(
                    "run REINDEX INDEX {index} in database {}; it failed: {why}",
                    quoted(database)
                ));
            }
        }
        // A failover must not undo what is about to be recorded as complete.
        finalize::await_standbys(&target).await.map_err(error::sql)?;
        Ok(remarks.iter().map(|remark| printable(remark)).collect())
    }
}

/// Turns a database that rejects the connection into a remark, because a retry would fail too.
fn failures(
    database: &str,
    result: std::result::Result<Failures, connection::Error>,
    remarks: &mut Vec<String>,
) -> Result<Failures> {
    let Err(connection::Error::Server { message, .. }) = result else {
        return result.map_err(error::sql);
    };
    let remark = format!(
        "update statistics, extensions and indexes in database {}; it was skipped: {message}",
        quoted(database)
    );
    if !remarks.contains(&remark) {
        remarks.push(remark);
    }
    Ok(Vec::new())
}
