//! Notices stored code that has existed only between two scans. Its effects on sessions are unknown.
//!
//! Each version of an object adds entries to the indexes of `pg_depend`, where they stay until
//! `VACUUM`. A census counts them with bitmap scans, which include the entries of dead rows. More new
//! entries than new rows mean that a version has come and gone. Before PostgreSQL 15, creating an
//! object removes the dead entries that precede the first live one of its schema, and of each
//! function that it uses.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Mutex;
use std::time::Duration;

use quorate_types::lock::MutexExt;
use tokio::time::{Instant, sleep};

use super::query;
use super::reach::number;
use crate::auth::local_catalog::unhex;
use crate::message_stream::MessageStream;
use crate::pool::internal::{Error, column};
use crate::pool::session_state::BackendState;
use crate::session::relay::Row;
use crate::sql::mentions::Key;
use crate::sql::stored_settings::StoredSettings;

/// How long an apparent finding waits for the running transactions, which may explain it.
const WRITERS_TIMEOUT: Duration = Duration::from_millis(100);
const POLL_INTERVAL: Duration = Duration::from_millis(5);
const WRITERS_QUERY: &str = "SELECT backend_xid FROM pg_stat_activity \
    WHERE datname = current_database() AND backend_xid IS NOT NULL";

const PLANNER_SETTINGS: &str = "SELECT set_config('enable_seqscan', 'off', true), \
    set_config('enable_indexscan', 'off', true), set_config('enable_bitmapscan', 'on', true), \
    set_config('max_parallel_workers_per_gather', '0', true)";

/// The number of entries read so far from the indexes of `pg_depend` and that of schema OIDs.
const ENTRIES: &str = "pg_stat_get_xact_tuples_returned(2673) \
    + pg_stat_get_xact_tuples_returned(2674) + pg_stat_get_xact_tuples_returned(2685)";
/// The dependencies of functions, rules and policies.
const OF_CODE: &str = "pg_depend WHERE classid IN (1255, 2618, 3256) AND objid >= 16384";
/// Includes temporary schemas, which the first temporary object of a backend creates.
const CREATED_SCHEMAS: &str = "pg_namespace WHERE oid >= 16384";
const SCHEMAS: &str = "pg_namespace WHERE nspname !~ '^pg_'";

/// Query for figures that change with the census, and cost less. A standby returns no row.
fn totals_query() -> String {
    format!(
        "SELECT {ENTRIES}, (SELECT count(*) FROM {OF_CODE}) + (SELECT count(*) FROM {CREATED_SCHEMAS}) \
           + (SELECT count(*) FROM pg_depend WHERE refclassid = 1255 AND refobjid >= 16384) \
           + (SELECT count(*) FROM pg_depend WHERE refclassid = 2615 AND refobjid = ANY (ids)), {ENTRIES} \
         FROM (SELECT array_agg(oid) FROM {SCHEMAS}) schemas(ids) WHERE NOT pg_is_in_recovery()"
    )
}

/// Query for each group of rows: its kind, OID and name, and its rows between two counts.
fn census_query() -> String {
    let group = |rows: &str| {
        format!("{ENTRIES}, (SELECT string_agg(concat(ctid, xmin), ' ') FROM {rows}), {ENTRIES}")
    };
    format!(
        "SELECT 'code', 0::oid, '', {} \
         UNION ALL SELECT 'schema', 0, '', {} \
         UNION ALL SELECT 'schema', oid, '', {} FROM {SCHEMAS} \
         UNION ALL SELECT 'users', id, \
           encode(convert_to(regexp_replace(id::regproc::text, '^.*[.]|\"', '', 'g'), 'SQL_ASCII'), 'hex'), {} \
           FROM (SELECT DISTINCT objid FROM pg_depend WHERE classid = 1255 AND objid >= 16384) function(id) \
         UNION ALL SELECT 'database', oid, left(current_setting('server_version_num'), 2), 0, '', 0 \
           FROM pg_database WHERE datname = current_database()",
        group(OF_CODE),
        group(CREATED_SCHEMAS),
        group("pg_depend WHERE refclassid = 2615 AND refobjid = pg_namespace.oid"),
        group("pg_depend WHERE refclassid = 1255 AND refobjid = id"),
    )
}

/// Catalog rows, and the number of index entries that lead to them or to dead ones.
#[derive(Debug, Default, PartialEq, Eq)]
struct Group {
    entries: usize,
    rows: BTreeSet<Box<[u8]>>,
}

impl Group {
    fn parse(row: &Row, at: usize) -> Self {
        let count = |at| number(column(row, at)).unwrap_or_default() as usize;
        let rows = column(row, at + 1).split(|b| *b == b' ').filter(|row| !row.is_empty());
        Self {
            entries: count(at + 2).saturating_sub(count(at)),
            rows: rows.map(Box::from).collect(),
        }
    }

    fn has_unseen_since(&self, old: Option<&Self>) -> bool {
        self.entries
            > old.map_or(self.rows.len(), |old| {
                old.entries + self.rows.difference(&old.rows).count()
            })
    }
}

#[derive(Debug, Default)]
struct Census {
    totals: Group,
    /// Differs after a major version upgrade.
    database: Row,
    code: Group,
    /// The objects of each schema, except temporary ones. Those under 0 are the schemas themselves.
    schemas: BTreeMap<u32, Group>,
    /// The objects that use each function.
    users: BTreeMap<u32, (Key, Group)>,
}

impl Census {
    fn parse(totals: Group, rows: Vec<Row>) -> Self {
        let mut census = Self { totals, ..Self::default() };
        for row in rows {
            let (id, group) = (number(column(&row, 1)).unwrap_or_default(), Group::parse(&row, 3));
            match column(&row, 0) {
                b"code" => census.code = group,
                b"schema" => _ = census.schemas.insert(id, group),
                b"users" => {
                    let name = unhex(column(&row, 2)).unwrap_or_default();
                    census.users.insert(id, (Key::new(b'f', &name), group));
                }
                _ => census.database = row,
            }
        }
        census
    }

    /// Without a scan in `stored`, the code that `old` has listed is unseen too.
    fn has_unseen_since(&self, old: &Self, stored: Option<&StoredSettings>) -> bool {
        // Replacing a function twice hides as many entries of `code` as it adds.
        let has_retired_code = !old.code.rows.is_subset(&self.code.rows);
        let had_code = (has_retired_code || self.code.has_unseen_since(Some(&old.code)))
            && self.schemas.iter().any(|(id, now)| now.has_unseen_since(old.schemas.get(id)));
        let had_user = self.users.iter().any(|(id, (function, now))| {
            now.has_unseen_since(old.users.get(id).map(|(_, group)| group))
                && stored.is_none_or(|stored| stored.leaves_state(*function))
        });
        let has_lost_name = (self.users.iter())
            .any(|(id, (name, _))| old.users.get(id).is_some_and(|(before, _)| before != name));
        let has_lost_code = stored.is_none() && (has_retired_code || has_lost_name);
        self.database == old.database && (had_code || had_user || has_lost_code)
    }
}

#[derive(Debug, Default)]
struct Findings {
    /// The latest conclusive census, and when it began.
    latest: Option<(Instant, Census)>,
    noticed: Option<Instant>,
    /// The transactions that have kept the latest attempt from a conclusion.
    slow_writers: Vec<Row>,
}

/// When unseen code was last noticed in one database.
#[derive(Debug, Default)]
pub(crate) struct UnseenCode(Mutex<Findings>);

impl UnseenCode {
    /// Why a session that may have run such code cannot move.
    pub(crate) const REASON: &str =
        "it may have run code that was dropped before it could be examined";

    /// Checks whether statements after `time` may have run such code.
    pub(crate) fn existed_after(&self, time: Instant) -> bool {
        self.0.lock_unpoisoned().noticed > Some(time)
    }

    /// Has the next update take a census, because renaming a function does not change the totals.
    pub(super) fn expire(&self) {
        if let Some((_, census)) = &mut self.0.lock_unpoisoned().latest {
            census.totals = Group::default();
        }
    }

    /// Takes a census if the catalogs have changed. `stored` is the latest scan, and a new one must
    /// follow if there is one. The caller sets the deadline.
    pub(super) async fn update(
        &self,
        wire: &mut MessageStream,
        backend: &mut BackendState,
        stored: Option<&StoredSettings>,
        for_client: &mut Vec<u8>,
    ) -> Result<(), Error> {
        let Some(totals) = read_totals(wire, backend, for_client).await? else { return Ok(()) };
        if self.0.lock_unpoisoned().latest.as_ref().is_some_and(|(_, old)| old.totals == totals) {
            return Ok(());
        }
        let began = Instant::now();
        let rows = query(wire, backend, &[PLANNER_SETTINGS, &census_query()], for_client).await?;
        let census = Census::parse(totals, rows);
        let has_unseen = (self.0.lock_unpoisoned().latest.as_ref())
            .is_some_and(|(_, old)| census.has_unseen_since(old, stored));
        // Uncommitted code looks like dropped code, and would pin sessions at every deployment.
        if has_unseen
            && !(self.await_writers(wire, backend, for_client).await?
                && read_totals(wire, backend, for_client).await?.as_ref() == Some(&census.totals))
        {
            return Ok(());
        }
        let mut findings = self.0.lock_unpoisoned();
        if findings.latest.as_ref().is_none_or(|(other, _)| *other <= began) {
            findings.noticed = has_unseen.then(Instant::now).or(findings.noticed);
            findings.latest = Some((began, census));
        }
        Ok(())
    }

    /// Returns whether the transactions that are writing now finish in time.
    async fn await_writers(
        &self,
        wire: &mut MessageStream,
        backend: &mut BackendState,
        for_client: &mut Vec<u8>,
    ) -> Result<bool, Error> {
        let mut awaited = query(wire, backend, &[WRITERS_QUERY], for_client).await?;
        let is_slow = self.0.lock_unpoisoned().slow_writers.iter().any(|xid| awaited.contains(xid));
        let started = Instant::now();
        while !awaited.is_empty() {
            if is_slow || started.elapsed() >= WRITERS_TIMEOUT {
                self.0.lock_unpoisoned().slow_writers = awaited;
                return Ok(false);
            }
            sleep(POLL_INTERVAL).await;
            let running = query(wire, backend, &[WRITERS_QUERY], for_client).await?;
            awaited.retain(|xid| running.contains(xid));
        }
        Ok(true)
    }
}

async fn read_totals(
    wire: &mut MessageStream,
    backend: &mut BackendState,
    for_client: &mut Vec<u8>,
) -> Result<Option<Group>, Error> {
    let rows = query(wire, backend, &[PLANNER_SETTINGS, &totals_query()], for_client).await?;
    Ok(rows.first().map(|row| Group::parse(row, 0)))
}
