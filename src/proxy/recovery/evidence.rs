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
use tracing::warn;

use super::commit_probe::SentCommit;
use super::decision::{CommitFacts, CommitOutcome, XidBound, decide_commit};
use super::{CodeVersion, InterruptedSession, VersionKind, stored_code};
use crate::pool::load_for_stamp;
use crate::routing::cluster::RouteSnapshot;
use crate::session::RETRY_BACKOFF;

/// How long after its start a check serves other sessions.
const CHECK_TTL: Duration = Duration::from_secs(1);

/// The setting that the agent has published, unless that of a role or database may hide it.
const PROMOTION: &str = "(SELECT current_setting('quorate.promotion', true) WHERE NOT EXISTS \
    (SELECT FROM pg_db_role_setting, unnest(setconfig) c WHERE c ILIKE 'quorate.promotion=%'))";

/// The earlier values of that setting (`postgres/sql/xid_bound.rs`).
const EARLIER_PROMOTIONS: &str = "shobj_description(1664, 'pg_tablespace')";

/// The lost transaction may have created its own foreign server and tables.
const HAS_FOREIGN_DATA: &str =
    "EXISTS (SELECT FROM pg_foreign_data_wrapper WHERE fdwname NOT IN ('file_fdw', 'dblink_fdw'))";

/// The statements that can have an effect without a transaction ID, and without calling a function.
const EFFECT_KEYWORDS: [&str; 6] = ["copy", "delete", "insert", "merge", "notify", "update"];

type StartedCheck = (Instant, Arc<OnceCell<bool>>);

/// Lets sessions that lose their server together run each check once.
#[derive(Debug, Default)]
pub(crate) struct SharedChecks(Mutex<BTreeMap<String, StartedCheck>>);

impl SharedChecks {
    pub(crate) fn forget(&self) {
        self.0.lock_unpoisoned().clear();
    }

    pub(crate) async fn run(&self, key: String, check: impl Future<Output = bool>) -> bool {
        let result = {
            let (mut checks, now) = (self.0.lock_unpoisoned(), Instant::now());
            checks.retain(|_, (started, _)| now < *started + CHECK_TTL);
            checks.entry(key).or_insert_with(|| (now, Arc::default())).1.clone()
        };
        *result.get_or_init(|| check).await
    }
}

impl InterruptedSession<'_> {
    /// Evaluates SQL expressions on the next primary, after the statements `setup`. Returns them with
    /// the lost epoch's bound. NULL is an empty string.
    pub(super) async fn query_next_primary<const N: usize>(
        &self,
        setup: &str,
        columns: [&str; N],
        deadline: Instant,
    ) -> Option<(Option<XidBound>, [String; N])> {
        // Any primary will do for a session that has lost a standby.
        let (cluster, old_epoch) = (&self.port.cluster, self.server.epoch.unwrap_or(0));
        let sql = format!(
            "SET jit = off; {setup}; SELECT {}, {PROMOTION} || concat(' ', {EARLIER_PROMOTIONS}) \
             WHERE NOT pg_is_in_recovery()",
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
                    && let Some(row) = rows?.pop().filter(|row| row.len() == N + 1)
                {
                    let text =
                        |value: Option<Vec<u8>>| String::from_utf8(value.unwrap_or_default()).ok();
                    let mut values: Vec<_> = row.into_iter().map(text).collect::<Option<_>>()?;
                    let bound = XidBound::find(&values.pop()?, old_epoch, epoch);
                    return Some((bound, values.try_into().ok()?));
                }
                sleep(RETRY_BACKOFF).await;
            }
        };
        tokio::select! {
            result = timeout_at(deadline, query) => result.ok()?,
            // The backend may still be running there, or waiting for standbys.
            true = self.server.stays_primary(self.port, self.startup), if self.server.epoch.is_some() => None,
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
        let (cluster, epoch) = (&*self.port.cluster.name, self.server.epoch);
        let found = self.query_next_primary("", [&status, HAS_FOREIGN_DATA], deadline).await;
        let Some((bound, [status, foreign])) = found else {
            warn!(cluster, epoch, xid, "could not resolve a commit: no new primary has answered");
            return CommitOutcome::Unknown;
        };
        let (bound, has_foreign_data) = (bound.map(|bound| bound.xid), foreign != "f");
        let status = status.as_str();
        let outcome = decide_commit(CommitFacts {
            xid,
            may_write_at_commit,
            bound,
            status,
            has_foreign_data,
        });
        if outcome == CommitOutcome::Unknown {
            warn!(
                cluster,
                epoch,
                xid,
                bound,
                status,
                has_foreign_data,
                "could not resolve a commit: the new primary does not prove its outcome"
            );
        }
        outcome
    }

    /// Checks that a transaction that has written nothing has not notified either.
    pub(super) async fn prove_no_notification(&self, sent: &SentCommit, deadline: Instant) -> bool {
        let (Some(names), Some(began)) = (&sent.names, sent.began) else { return false };
        let is_read = !EFFECT_KEYWORDS.iter().any(|keyword| names.contains(keyword.as_bytes()));
        let Some(names) = ascii_names(names) else { return false };
        let disprove = async |condition: String| {
            self.disprove(&condition, VersionKind::Definitions, began, deadline).await
        };
        // Separate queries, because all sessions share the expensive last one.
        (is_read && disprove(stored_code::has_effect(&names)).await)
            || (disprove(stored_code::notifies(&names)).await
                && disprove(stored_code::any_write_notifies()).await)
    }

    /// Checks that a read with these identifiers had no side effect on the lost server.
    pub(super) async fn prove_read(
        &self,
        names: &BTreeSet<Vec<u8>>,
        kind: VersionKind,
        sent_at: Instant,
        deadline: Instant,
    ) -> bool {
        let Some(names) = ascii_names(names) else { return false };
        self.disprove(&stored_code::has_effect(&names), kind, sent_at, deadline).await
    }

    /// Checks that a `condition` on the stored code is false, and has been so `since` that time.
    async fn disprove(
        &self,
        condition: &str,
        kind: VersionKind,
        since: Instant,
        deadline: Instant,
    ) -> bool {
        let database = self.startup.database();
        let scans = self.port.scans.of(&self.port.cluster.name, &database);
        let Some(version) = scans.code_version.before(kind, since) else { return false };
        let sql = format!(
            "{condition} OR (SELECT {} FROM {}) IS DISTINCT FROM {}",
            kind.expression(),
            CodeVersion::source(),
            quote::literal(&version)
        );
        let setup = if kind == VersionKind::History { load_for_stamp() } else { String::new() };
        let check = async {
            let found = self.query_next_primary(&setup, [&sql], deadline).await;
            found.is_some_and(|(_, [holds])| holds == "f")
        };
        let key = (self.server.epoch, &self.startup.user, &database, &sql);
        self.port.cluster.checks.run(format!("{key:?}"), check).await
    }
}

/// Returns an SQL array. Only ASCII reads the same in the client's encoding and the server's.
fn ascii_names(names: &BTreeSet<Vec<u8>>) -> Option<String> {
    let is_ascii = names.iter().all(|name| name.is_ascii());
    is_ascii.then(|| stored_code::name_array(&Vec::from_iter(names)))
}
