//! Analyzes the tables of a new primary, because autovacuum's counters are not replicated.
//!
//! PostgreSQL's own timestamps show what is left to do, so the work can be interrupted at any time.
//! Like an autovacuum worker, the session is throttled, and is terminated when it is in a client's way.

use std::time::Duration;

use crate::sql::connection::{self, Connection, LocalTarget};
use crate::sql::session::{SqlSession, single_row};

const QUERY_TIMEOUT: Duration = Duration::from_secs(10);
const ANALYZE_TIMEOUT: Duration = Duration::from_secs(6 * 3600);
/// Interval between checks for waiting clients. It is well below the default `deadlock_timeout`.
const WATCH_INTERVAL: Duration = Duration::from_millis(100);
/// Delay after the promotion, in multiples of `autovacuum_naptime`. By then the cache is warm, and
/// autovacuum has analyzed the busiest tables.
const DELAY_NAPTIMES: u32 = 5;
/// A commit just before or after a switchover makes proxies disconnect their listening clients.
const DELAY_MIN: Duration = Duration::from_secs(3);
/// Size below which a table's dead rows are not worth the risk of new plans.
const TABLE_BYTES_MIN: u64 = 1 << 20;
/// The first major version with `client_connection_check_interval`.
const CONNECTION_CHECK_MAJOR: u32 = 14;
/// The first major version whose `ANALYZE` also processes a table's children, unless it has `ONLY`.
const ANALYZE_ONLY_MAJOR: u32 = 18;

/// The promotion wrote the timeline's history file. A former primary still has the statistics of its
/// last term, so it is not enough that a table has been analyzed at all.
const SCHEDULE_SQL: &str = "\
SELECT extract(epoch FROM promoted)::bigint AS promoted_s,
 extract(epoch FROM now() - promoted)::bigint AS age_s,
 extract(epoch FROM current_setting('autovacuum_naptime')::interval)::bigint AS naptime_s
FROM pg_stat_file('pg_wal/' || left(pg_walfile_name(pg_current_wal_lsn()), 8) || '.history', true),
 least(now(), coalesce(modification + interval '1 s', pg_postmaster_start_time())) promoted";

const DATABASES_SQL: &str = "\
SELECT oid, datname FROM pg_database
WHERE datallowconn AND NOT datistemplate AND datconnlimit <> -2
 AND (getdatabaseencoding() = 'UTF8' OR datname ~ '^[ -~]*$')
 AND current_setting('autovacuum')::bool AND current_setting('track_counts')::bool ORDER BY oid";

/// Takes autovacuum's cost limits, but never runs without a delay.
const SESSION_SQL: &str = "\
SET statement_timeout = 0; SET lock_timeout = '10ms';
SELECT set_config('vacuum_cost_limit', setting, false) FROM pg_settings
 WHERE name = 'autovacuum_vacuum_cost_limit' AND setting <> '-1';
SELECT set_config('vacuum_cost_delay', greatest(max(setting::real), 2)::text, false),
 pg_backend_pid() AS pid
FROM pg_settings WHERE name IN ('autovacuum_vacuum_cost_delay', 'vacuum_cost_delay')";

/// The tables that autovacuum would analyze. A threshold that is out of reach is the only way to keep
/// a table's statistics while autovacuum still vacuums it. `float8` accepts all notations of options.
const TABLES_CONDITION: &str = "\
relkind IN ('r', 'm') AND relpersistence = 'p' AND oid <> 'pg_statistic'::regclass
 AND coalesce((SELECT option_value FROM pg_options_to_table(reloptions)
  WHERE option_name = 'autovacuum_enabled')::bool, true)
 AND coalesce((SELECT option_value FROM pg_options_to_table(reloptions)
  WHERE option_name = 'autovacuum_analyze_threshold')::float8, 0) < 1e8";

/// The agent needs the reserved connection slots for more urgent work.
const IS_FULL_CONDITION: &str = "\
(SELECT count(*) FROM pg_stat_get_activity(NULL) WHERE backend_type = 'client backend')
 >= current_setting('max_connections')::int - current_setting('superuser_reserved_connections')::int";

/// Reason that a round left tables out.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    #[error("a client needed a lock or a connection slot")]
    Yielded,
    #[error("the work was stopped")]
    Stopped,
    #[error(transparent)]
    Sql(#[from] connection::Error),
}

/// The timing of the work on one primary.
#[derive(Debug, Clone, Copy)]
pub struct Schedule {
    /// Time since which the server's counters are complete, in seconds since 1970.
    pub promoted_s: i64,
    /// Remaining time until the first round.
    pub delay: Duration,
    /// `autovacuum_naptime`.
    pub naptime: Duration,
}

impl Schedule {
    pub async fn read(session: &mut SqlSession) -> Result<Self, connection::Error> {
        let row = session.row(SCHEDULE_SQL).await?;
        let naptime = Duration::from_secs(row.parse("naptime_s")?);
        let age = Duration::from_secs(row.parse("age_s")?);
        let delay = (naptime * DELAY_NAPTIMES).saturating_sub(age).max(DELAY_MIN);
        Ok(Self { promoted_s: row.parse("promoted_s")?, delay, naptime })
    }
}

#[derive(Debug, Default)]
pub struct RoundOutcome {
    /// Number of tables that were analyzed.
    pub analyzed: u64,
    /// The last reason for another round, if there is any.
    pub problem: Option<Error>,
}

/// One attempt at every table that has not been analyzed since the promotion.
pub struct AnalyzeRound<'a> {
    pub target: &'a LocalTarget,
    pub schedule: Schedule,
    pub is_stopped: &'a (dyn Fn() -> bool + Sync),
}

impl AnalyzeRound<'_> {
    pub async fn run(&self) -> RoundOutcome {
        let mut outcome = RoundOutcome::default();
        if let Err(error) = self.analyze_databases(&mut outcome).await {
            outcome.problem = Some(error);
        }
        outcome
    }

    async fn analyze_databases(&self, outcome: &mut RoundOutcome) -> Result<(), Error> {
        let mut watcher = SqlSession::new(self.target.clone(), QUERY_TIMEOUT);
        for row in watcher.query(DATABASES_SQL).await? {
            if row.is_unreadable("datname") {
                continue;
            }
            let (oid, target) =
                (row.parse("oid")?, self.target.with_database(row.text("datname")?));
            let mut last_table = 0;
            loop {
                if (self.is_stopped)() {
                    return Err(Error::Stopped);
                }
                let sql = format!("SELECT {IS_FULL_CONDITION} AS is_full");
                if watcher.row(&sql).await?.flag("is_full")? {
                    return Err(Error::Yielded);
                }
                let before = last_table;
                let session =
                    self.run_session(&mut watcher, &target, oid, &mut last_table, outcome);
                let Err(error) = session.await else { break };
                outcome.problem = Some(error);
                // A table that is always in demand must not hold up those after it.
                if last_table == before {
                    break;
                }
            }
        }
        Ok(())
    }

    /// Works on one database until it is done or has to yield.
    async fn run_session(
        &self,
        watcher: &mut SqlSession,
        target: &LocalTarget,
        database: u32,
        last_table: &mut u32,
        outcome: &mut RoundOutcome,
    ) -> Result<(), Error> {
        let connection = Connection::open(target, QUERY_TIMEOUT).await?;
        if target.fallback.major() >= CONNECTION_CHECK_MAJOR {
            // Nothing watches the statement once the agent has exited.
            connection.query("SET client_connection_check_interval = '1s'", QUERY_TIMEOUT).await?;
        }
        let pid = single_row(connection.query(SESSION_SQL, QUERY_TIMEOUT).await?)?.parse("pid")?;
        let result = tokio::select! {
            done = self.analyze_tables(&connection, last_table, outcome) => done,
            error = self.await_conflict(watcher, database, pid) => Err(error),
        };
        if result.is_err() && !connection.is_closed() {
            watcher.query(&format!("SELECT pg_terminate_backend({pid})")).await?;
        }
        result
    }

    /// Analyzes the tables whose OIDs follow `last_table`, and advances it as each one starts.
    async fn analyze_tables(
        &self,
        connection: &Connection,
        last_table: &mut u32,
        outcome: &mut RoundOutcome,
    ) -> Result<(), Error> {
        let sql = format!(
            "SELECT oid FROM pg_class WHERE oid > '{last_table}' AND {TABLES_CONDITION} \
             AND greatest(pg_stat_get_last_analyze_time(oid), \
              pg_stat_get_last_autoanalyze_time(oid), '-infinity') < to_timestamp({}) ORDER BY oid",
            self.schedule.promoted_s
        );
        for row in connection.query(&sql, QUERY_TIMEOUT).await? {
            if (self.is_stopped)() {
                return Err(Error::Stopped);
            }
            *last_table = row.parse("oid")?;
            match analyze_table(connection, *last_table, self.target.fallback.major()).await {
                Ok(is_analyzed) => outcome.analyzed += u64::from(is_analyzed),
                Err(error @ connection::Error::Server { .. }) => {
                    outcome.problem = Some(error.into())
                }
                Err(error) => return Err(error.into()),
            }
        }
        Ok(())
    }

    /// Returns once the backend `pid` must exit. Commands that need a database to themselves, such as
    /// `DROP DATABASE`, wait for no lock: they lock the database, and give its sessions 5 s to exit.
    async fn await_conflict(&self, watcher: &mut SqlSession, database: u32, pid: i32) -> Error {
        // `pg_blocking_pids` is too costly to call for every client that waits for a lock.
        let sql = format!(
            "WITH locks AS (SELECT pid, granted, mode, locktype, classid, objid, \
              (locktype, database, relation, virtualxid, transactionid)::text AS tag \
              FROM pg_locks WHERE pid = {pid} OR NOT granted OR locktype = 'object') \
             SELECT {IS_FULL_CONDITION} OR EXISTS (SELECT FROM locks WHERE CASE \
              WHEN locktype = 'object' AND classid = 'pg_database'::regclass \
               THEN objid = '{database}' AND mode IN ('ShareLock', 'AccessExclusiveLock') \
              WHEN NOT granted AND tag IN (SELECT tag FROM locks WHERE pid = {pid}) \
               THEN {pid} = ANY (pg_blocking_pids(pid)) END) AS must_yield"
        );
        loop {
            tokio::time::sleep(WATCH_INTERVAL).await;
            if (self.is_stopped)() {
                return Error::Stopped;
            }
            match watcher.row(&sql).await.and_then(|row| row.flag("must_yield")) {
                Ok(false) => {}
                Ok(true) => return Error::Yielded,
                Err(error) => return error.into(),
            }
        }
    }
}

/// Returns `false` if the table is small or has been dropped.
async fn analyze_table(
    connection: &Connection,
    oid: u32,
    major: u32,
) -> Result<bool, connection::Error> {
    let sql = format!(
        "SELECT t AS name FROM CAST('{oid}' AS regclass) t \
         WHERE pg_relation_size(t) >= {TABLE_BYTES_MIN}"
    );
    let Some(row) = connection.query(&sql, QUERY_TIMEOUT).await?.pop() else { return Ok(false) };
    let command = if major >= ANALYZE_ONLY_MAJOR { "ANALYZE ONLY" } else { "ANALYZE" };
    // PostgreSQL has quoted and qualified the name.
    connection.query(&format!("{command} {}", row.text("name")?), ANALYZE_TIMEOUT).await?;
    Ok(true)
}
