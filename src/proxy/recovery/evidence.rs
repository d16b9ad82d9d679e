//! Queries the next primary about what a session has done on the lost one.
//!
//! The queries run on the commit guard's connections, which no client's settings reach.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use quorate_pgwire::quote;
use quorate_types::lock::MutexExt;
use tokio::sync::OnceCell;
use tokio::time::{Instant, sleep, timeout_at};

use super::InterruptedSession;
use super::decision::{CommitFacts, CommitOutcome, decide_commit, xid_bound};
use crate::pool::PRIMARY_ONLY_QUERY;
use crate::routing::cluster::RouteSnapshot;
use crate::session::RETRY_BACKOFF;

/// How long after its start a check serves other sessions.
const CHECK_TTL: Duration = Duration::from_secs(1);

/// The setting that the agent has published, unless that of a role or database may hide it.
const PROMOTION: &str = "(SELECT current_setting('quorate.promotion', true) WHERE NOT EXISTS \
    (SELECT FROM pg_db_role_setting, unnest(setconfig) c WHERE c ILIKE 'quorate.promotion=%'))";

const HAS_FOREIGN_TABLES: &str = "EXISTS (SELECT FROM pg_foreign_table \
    JOIN pg_foreign_server s ON s.oid = ftserver JOIN pg_foreign_data_wrapper w ON w.oid = srvfdw \
    WHERE fdwname <> 'file_fdw')";

/// Whether a query can reach a volatile function without naming it: through an operator, a cast,
/// an aggregate or a domain. Many extensions leave such C functions volatile by default.
const HAS_IMPLICIT_CODE: &str = "EXISTS (SELECT FROM pg_proc p \
    JOIN pg_depend ON refclassid = 'pg_proc'::regclass AND refobjid = p.oid \
    WHERE p.oid >= 16384 AND provolatile = 'v' AND prolang NOT IN (12, 13) \
    AND (classid IN ('pg_operator'::regclass, 'pg_cast'::regclass) \
      OR classid = 'pg_proc'::regclass AND objid IN (SELECT aggfnoid::oid FROM pg_aggregate) \
      OR classid = 'pg_constraint'::regclass AND objid IN (SELECT oid FROM pg_constraint WHERE contypid <> 0)))";

/// Whether any of the names `$1` leads to stored code. Nothing shows whether that was replaced on
/// the old primary after the read began.
const NAMES_CODE: &str = "EXISTS (SELECT FROM pg_class WHERE relname = ANY ($1) AND oid >= 16384 \
    AND (relhasrules OR relrowsecurity) \
    UNION ALL SELECT FROM pg_proc WHERE proname = ANY ($1) AND oid >= 16384 AND prolang NOT IN (12, 13))";

/// The latest transaction that has changed one of the relations `$1`.
const LATEST_DDL: &str = "(SELECT xmin FROM pg_class WHERE relname = ANY ($1) AND oid >= 16384 \
    AND age(xmin) BETWEEN 0 AND 1000000000 ORDER BY age(xmin) LIMIT 1)";

type StartedCheck = (Instant, Arc<OnceCell<bool>>);

/// Lets sessions that lose their server together run each check once.
#[derive(Debug, Default)]
pub(crate) struct SharedChecks(Mutex<BTreeMap<String, StartedCheck>>);

impl SharedChecks {
    pub(crate) fn forget(&self) {
        self.0.lock_unpoisoned().clear();
    }

    pub(super) async fn run(&self, key: String, check: impl Future<Output = bool>) -> bool {
        let result = {
            let (mut checks, now) = (self.0.lock_unpoisoned(), Instant::now());
            checks.retain(|_, (started, _)| now < *started + CHECK_TTL);
            checks.entry(key).or_insert_with(|| (now, Arc::default())).1.clone()
        };
        *result.get_or_init(|| check).await
    }
}

impl InterruptedSession<'_> {
    /// Evaluates SQL expressions on the next primary, and returns them after the lost epoch's
    /// [`xid_bound`]. NULL is an empty string.
    pub(super) async fn query_next_primary<const N: usize>(
        &self,
        columns: [&str; N],
        deadline: Instant,
    ) -> Option<(Option<u64>, [String; N])> {
        let (cluster, old_epoch) = (&self.port.cluster, self.server.epoch?);
        let sql = format!(
            "SET jit = off; SELECT {}, {PROMOTION} WHERE NOT pg_is_in_recovery()",
            columns.join(", ")
        );
        // The routes name a primary only after its barrier. Until then another failover could
        // still lose a commit, or bring one back.
        let successor = |routes: &RouteSnapshot| {
            let current = &routes.cluster;
            let primary =
                current.primary.as_ref().filter(|_| current.epoch > old_epoch && !current.ended)?;
            Some((primary.address.clone(), current.epoch, routes.generation))
        };
        let query = async {
            loop {
                let (address, epoch, generation) = cluster.wait_for(deadline, successor).await?;
                (generation == self.server.generation).then_some(())?;
                let response = tokio::select! {
                    response = self.guard.query(&address, epoch, &sql) => response,
                    () = cluster.wait_for_epoch_end(epoch) => continue,
                };
                if let Ok(rows) = response
                    && let Some(row) = rows?.pop()
                {
                    let text =
                        |value: Option<Vec<u8>>| String::from_utf8(value.unwrap_or_default()).ok();
                    let mut values: Vec<_> = row.into_iter().map(text).collect::<Option<_>>()?;
                    let bound = xid_bound(&values.pop()?, old_epoch, epoch);
                    return Some((bound, values.try_into().ok()?));
                }
                sleep(RETRY_BACKOFF).await;
            }
        };
        tokio::select! {
            result = timeout_at(deadline, query) => result.ok()?,
            // The backend may still be running there, or waiting for standbys.
            true = self.server.stays_primary(self.port, self.startup) => None,
        }
    }

    pub(super) async fn resolve_commit(
        &self,
        xid: Option<u64>,
        may_write_at_commit: bool,
        deadline: Instant,
    ) -> CommitOutcome {
        // The function raises an error for an ID that has not been assigned.
        let status = xid.map_or("NULL".to_owned(), |xid| {
            format!(
                "CASE WHEN '{xid}' < pg_snapshot_xmax(pg_current_snapshot()) \
                 THEN pg_xact_status('{xid}') ELSE 'aborted' END"
            )
        });
        match self.query_next_primary([&status, HAS_FOREIGN_TABLES], deadline).await {
            Some((bound, [status, foreign])) => decide_commit(CommitFacts {
                xid,
                may_write_at_commit,
                bound,
                status: &status,
                has_foreign_tables: foreign != "f",
            }),
            None => CommitOutcome::Unknown,
        }
    }

    /// Checks that a read with these identifiers had no side effect on the lost primary.
    pub(super) async fn prove_read(&self, names: &BTreeSet<Vec<u8>>, deadline: Instant) -> bool {
        // Only ASCII reads the same in the client's encoding and the server's.
        if !names.iter().all(|name| name.is_ascii()) {
            return false;
        }
        let names: Vec<_> =
            names.iter().map(|name| quote::literal(&String::from_utf8_lossy(name))).collect();
        let names = format!("ARRAY[{}]::name[]", names.join(", "));
        let check = async {
            let may_write =
                format!("EXISTS ({PRIMARY_ONLY_QUERY}) OR {NAMES_CODE} OR {HAS_IMPLICIT_CODE}");
            let columns = [&may_write, LATEST_DDL].map(|sql| sql.replace("$1", &names));
            let found = self.query_next_primary(columns.each_ref().map(String::as_str), deadline);
            let Some((bound, [may_write, latest_ddl])) = found.await else {
                return false;
            };
            // The catalogs must be those that the read has used. They store 32 bits of an ID.
            let is_unchanged = match (bound, latest_ddl.parse::<u32>()) {
                (Some(bound), Ok(xid)) => xid.wrapping_sub(bound as u32).cast_signed() < 0,
                _ => latest_ddl.is_empty(),
            };
            may_write == "f" && is_unchanged
        };
        let key = (self.server.epoch, &self.startup.user, self.startup.database(), &names);
        self.port.cluster.checks.run(format!("{key:?}"), check).await
    }
}
