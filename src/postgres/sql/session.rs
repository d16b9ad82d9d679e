//! A persistent, reconnecting SQL session with the local server, and the commands that change its
//! state.
//!
//! Read-only queries are in [`super::status`].

use std::collections::BTreeSet;
use std::time::{Duration, Instant};

use quorate_pgwire::quote;
use quorate_types::{Lsn, Timeline};

use crate::sql::connection::{Connection, Error, LocalTarget, PreparedQuery, Row, SessionPurpose};
use crate::sql::xid_bound::DECLARE_OWN_XID;

/// Condition on `pg_stat_get_activity` that selects our own connections: those of this session's
/// role or of the bootstrap superuser (OID 10). The view `pg_stat_activity` is not used, because it
/// joins catalogs that a standby may have locked.
pub(super) const IS_OURS: &str = "(a.application_name = 'quorate' AND \
     a.usesysid IN (10, (SELECT usesysid FROM pg_stat_get_activity(pg_backend_pid()))))";

/// Condition that excludes the probes of another data center. Its clients wait until they have seen
/// the promotion, and a new login takes seven round trips.
const NOT_SITE_PROBE: &str = "CASE WHEN a.application_name = 'quorate' \
     THEN NOT starts_with(pg_get_userbyid(a.usesysid), 'quorate_site_') ELSE true END";

/// How long the WAL writer gets to flush a record: three times the default `wal_writer_delay`.
const WAL_WRITER_TIMEOUT: Duration = Duration::from_millis(600);
const FLUSH_POLL_INTERVAL: Duration = Duration::from_millis(10);
const WALSENDER_EXIT_TIMEOUT: Duration = Duration::from_millis(100);
const WALSENDER_POLL_INTERVAL: Duration = Duration::from_millis(2);

/// A persistent, reconnecting SQL session with the local server. It is not shared, so that one
/// task's statement never waits for another's.
pub struct SqlSession {
    target: LocalTarget,
    connection: Option<Connection>,
    timeout: Duration,
    has_walsender_fallback: bool,
}

/// Extracts the row of a single-row result.
pub(crate) fn single_row(mut rows: Vec<Row>) -> Result<Row, Error> {
    rows.pop().ok_or_else(|| Error::InvalidColumn("a row".to_owned()))
}

impl SqlSession {
    /// Creates a session that connects on the first statement and reconnects after any failure.
    /// `timeout` is the default timeout for each call.
    pub fn new(target: LocalTarget, timeout: Duration) -> Self {
        Self { target, connection: None, timeout, has_walsender_fallback: false }
    }

    /// Makes the session connect with [`Connection::open_with_walsender_fallback`].
    #[must_use]
    pub fn with_walsender_fallback(self) -> Self {
        Self { has_walsender_fallback: true, ..self }
    }

    /// Opens a session that a fast shutdown terminates only when all others have exited.
    pub async fn open_as_walsender(target: LocalTarget, timeout: Duration) -> Result<Self, Error> {
        let opened = Connection::open_with_fallback(&target, SessionPurpose::Walsender, timeout);
        let connection = Some(opened.await?);
        Ok(Self { connection, ..Self::new(target, timeout) })
    }

    pub fn target(&self) -> &LocalTarget {
        &self.target
    }

    /// Returns the session's default timeout for SQL statements.
    pub fn timeout(&self) -> Duration {
        self.timeout
    }

    /// Closes the connection; the next call opens another.
    pub fn close(&mut self) {
        self.connection = None;
    }

    /// Whether the session has an open connection, so that the next statement need not reconnect.
    pub fn is_open(&self) -> bool {
        self.connection.as_ref().is_some_and(|c| !c.is_closed())
    }

    /// Runs statements with the session's default timeout.
    pub async fn query(&mut self, sql: &str) -> Result<Vec<Row>, Error> {
        self.query_with_timeout(sql, self.timeout).await
    }

    /// Runs statements with a timeout that includes any time needed to connect.
    pub async fn query_with_timeout(
        &mut self,
        sql: &str,
        timeout: Duration,
    ) -> Result<Vec<Row>, Error> {
        self.run(|_| sql.to_owned(), timeout).await
    }

    /// Runs a prepared query with the session's default timeout.
    pub(crate) async fn query_prepared(
        &mut self,
        prepared: &PreparedQuery,
    ) -> Result<Vec<Row>, Error> {
        let result = self.run(|connection| connection.prepared_sql(prepared), self.timeout).await;
        if result.is_err() {
            self.close();
        }
        result
    }

    /// Runs the SQL that a closure builds for the session's current connection.
    async fn run(
        &mut self,
        build_sql: impl Fn(&Connection) -> String,
        timeout: Duration,
    ) -> Result<Vec<Row>, Error> {
        let run = async {
            loop {
                let existing = self.connection.take().filter(|c| !c.is_closed());
                let reused = existing.is_some();
                let connection = match existing {
                    Some(open) => open,
                    None if self.has_walsender_fallback => {
                        let opened =
                            Connection::open_with_walsender_fallback(&self.target, timeout);
                        Box::pin(opened).await?
                    }
                    None => Connection::open(&self.target, timeout).await?,
                };
                connection.take_notices();
                let result = connection.query(&build_sql(&connection), timeout).await;
                // Revoking a role's privileges also affects its open sessions. Nothing was
                // executed, so retry on a new connection, which may use another role.
                let permission_denied =
                    matches!(&result, Err(Error::Server { code, .. }) if code == "42501");
                if permission_denied && reused {
                    continue;
                }
                // Any failure other than a server error leaves the connection in an unknown state.
                if matches!(result, Ok(_) | Err(Error::Server { .. })) && !permission_denied {
                    self.connection = Some(connection);
                }
                return result;
            }
        };
        match tokio::time::timeout(timeout, run).await {
            Ok(result) => result,
            Err(_) => Err(Error::Timeout(timeout)),
        }
    }

    /// Runs a statement that returns one row.
    pub async fn row(&mut self, sql: &str) -> Result<Row, Error> {
        single_row(self.query(sql).await?)
    }

    /// Signals all processes to reload the configuration. Returns before they have done so.
    pub async fn reload(&mut self) -> Result<(), Error> {
        self.reload_with_timestamp().await.map(drop)
    }

    /// Requests a configuration reload and returns the time of the request, in Unix microseconds on
    /// the server's clock.
    pub async fn reload_with_timestamp(&mut self) -> Result<i64, Error> {
        let sql = "SELECT (extract(epoch FROM clock_timestamp()) * 1000000)::bigint AS us, \
                   pg_reload_conf() AS done";
        let row = self.row(sql).await?;
        if !row.flag("done")? {
            return Err(Error::ConnectionLost("pg_reload_conf() returned false".into()));
        }
        row.parse("us")
    }

    /// Returns the errors that PostgreSQL would find if it read its configuration files now, one
    /// line each (manual, sections 54.8 to 54.10 in version 15). Covers `pg_ident.conf` since
    /// version 15.
    pub async fn file_problems(&mut self, major: u32) -> Result<Vec<String>, Error> {
        let mut sql = "SELECT concat(name || ', ', sourcefile, ' line ', sourceline, ': ', error) AS problem \
             FROM pg_show_all_file_settings() f WHERE error NOT LIKE '%without restarting the server' \
              AND (lower(f.name) IN (SELECT lower(name) FROM pg_show_all_settings() WHERE pending_restart)) IS NOT TRUE \
             UNION ALL SELECT format('pg_hba.conf line %s: %s', line_number, error) \
             FROM pg_hba_file_rules() WHERE error IS NOT NULL"
            .to_owned();
        if major >= 15 {
            sql.push_str(
                " UNION ALL SELECT format('pg_ident.conf line %s: %s', line_number, error) \
                 FROM pg_ident_file_mappings() WHERE error IS NOT NULL",
            );
        }
        let rows = self.query(&sql).await?;
        rows.iter().map(|row| row.text("problem").map(str::to_owned)).collect()
    }

    /// Returns a setting's value in this session, or `None` if the setting does not exist.
    pub async fn setting(&mut self, name: &str) -> Result<Option<String>, Error> {
        let sql = format!("SELECT current_setting({}, true) AS value", quote::literal(name));
        Ok(self.row(&sql).await?.optional("value")?.map(str::to_owned))
    }

    /// Runs `ALTER SYSTEM RESET`. A reload must follow.
    pub async fn reset_system_setting(&mut self, name: &str) -> Result<(), Error> {
        let parts: Vec<_> =
            name.split('.').map(|p| format!("\"{}\"", p.replace(['"', '\0'], ""))).collect();
        self.query(&format!("ALTER SYSTEM RESET {}", parts.join("."))).await.map(drop)
    }

    /// Whether the server is a standby.
    pub async fn is_in_recovery(&mut self) -> Result<bool, Error> {
        self.row("SELECT pg_is_in_recovery() AS yes").await?.flag("yes")
    }

    /// Resumes WAL replay if it is paused.
    pub async fn resume_replay(&mut self) -> Result<(), Error> {
        let sql = "SELECT CASE WHEN pg_is_in_recovery() THEN pg_wal_replay_resume()::text END";
        self.query(sql).await.map(drop)
    }

    /// Requests a promotion without waiting for it. Returns whether it may wait for the WAL summarizer.
    pub async fn request_promotion(&mut self) -> Result<bool, Error> {
        // Some minor releases would wait for a slot sync worker that waits for the old primary.
        let sql = "SELECT pg_promote(false) AS done, count(pg_terminate_backend(pid)), \
                   current_setting('summarize_wal', true)::bool IS TRUE AS summarizes \
                   FROM pg_stat_get_activity(NULL) WHERE backend_type = 'slotsync worker'";
        let row = self.row(sql).await?;
        if row.flag("done")? {
            row.flag("summarizes")
        } else {
            Err(Error::ConnectionLost("pg_promote() returned false".into()))
        }
    }

    /// Returns the primary's current timeline. It is accurate as soon as recovery has ended,
    /// whereas `pg_control` has it only after the next checkpoint.
    pub async fn current_timeline(&mut self) -> Result<Timeline, Error> {
        let row =
            self.row("SELECT substr(pg_walfile_name(pg_current_wal_lsn()), 1, 8) AS tli").await?;
        let digits = row.text("tli")?;
        let number = u32::from_str_radix(digits, 16);
        number.map(Timeline).map_err(|_| Error::InvalidColumn("tli".to_owned()))
    }

    /// Runs a checkpoint, or a restartpoint on a standby.
    pub async fn checkpoint(&mut self, timeout: Duration) -> Result<(), Error> {
        let millis = timeout.as_millis().min(i32::MAX as u128);
        self.query(&format!("SET statement_timeout = {millis}")).await?;
        let done = self.query_with_timeout("CHECKPOINT", timeout).await;
        if let Some(connection) = &self.connection {
            connection.query("RESET statement_timeout", self.timeout).await?;
        }
        done.map(drop)
    }

    /// Returns the PIDs of the processes that have logged in, or need no login.
    pub async fn logged_in_pids(&mut self) -> Result<BTreeSet<i32>, Error> {
        let sql = "SELECT pid FROM pg_stat_get_activity(NULL) \
                   WHERE backend_type <> 'walsender' AND state IS DISTINCT FROM 'starting' \
                   UNION SELECT pid FROM pg_stat_get_wal_senders()";
        self.query(sql).await?.iter().map(|row| row.parse("pid")).collect()
    }

    /// Terminates client sessions other than ours: those started before `before_us` (Unix
    /// microseconds on the server's clock), or all. Returns how many were still present; repeat
    /// until it returns 0.
    pub async fn terminate_clients(&mut self, before_us: Option<i64>) -> Result<u64, Error> {
        let before = match before_us {
            Some(us) => format!("AND a.backend_start < to_timestamp({us} / 1e6)"),
            None => String::new(),
        };
        self.terminate(&format!("{NOT_SITE_PROBE} {before}")).await
    }

    /// Terminates the applications' sessions on a standby. The superuser's on the Unix socket remain.
    pub async fn terminate_readers(&mut self) -> Result<u64, Error> {
        let condition = "pg_is_in_recovery() AND split_part(a.application_name, ' ', 1) <> 'quorate' \
                         AND (a.client_addr IS NOT NULL OR a.usesysid <> 10)";
        self.terminate(condition).await
    }

    /// Terminates client sessions that are in a transaction, because they can delay replay. That
    /// includes walsenders that run SQL, as for a subscriber's copy of a table.
    pub async fn terminate_transactions(&mut self) -> Result<u64, Error> {
        // A walsender does not show its `xact_start`.
        let condition = "a.backend_type = 'client backend' \
             AND (a.xact_start IS NOT NULL OR a.backend_xmin IS NOT NULL) \
             OR a.datid IS NOT NULL AND a.state <> 'idle' \
             AND a.pid IN (SELECT pid FROM pg_stat_get_wal_senders() WHERE state = 'startup')";
        self.terminate_processes(condition).await
    }

    async fn terminate(&mut self, condition: &str) -> Result<u64, Error> {
        let condition = format!("CASE WHEN a.backend_type = 'client backend' THEN {condition} END");
        self.terminate_processes(&condition).await
    }

    async fn terminate_processes(&mut self, condition: &str) -> Result<u64, Error> {
        let sql = format!(
            "SELECT count(pg_terminate_backend(a.pid)) AS n FROM pg_stat_get_activity(NULL) a \
             WHERE CASE WHEN a.pid <> pg_backend_pid() AND NOT {IS_OURS} THEN {condition} END"
        );
        self.row(&sql).await?.parse("n")
    }

    /// Returns the server's time in Unix microseconds.
    pub async fn server_time_us(&mut self) -> Result<i64, Error> {
        let sql = "SELECT (extract(epoch FROM clock_timestamp()) * 1000000)::bigint AS us";
        self.row(sql).await?.parse("us")
    }

    /// Terminates walsenders, and waits briefly for them to exit. One with a full socket blocks while
    /// it sends the error, until it is signaled again.
    pub async fn terminate_walsenders(&mut self, pids: &[i32]) -> Result<(), Error> {
        let sql = format!(
            "SELECT count(pg_terminate_backend(pid)) AS n FROM pg_stat_get_wal_senders() \
             WHERE pid = ANY (ARRAY{pids:?}::int[])"
        );
        let started = Instant::now();
        while !pids.is_empty()
            && self.row(&sql).await?.parse::<u64>("n")? > 0
            && started.elapsed() < WALSENDER_EXIT_TIMEOUT
        {
            tokio::time::sleep(WALSENDER_POLL_INTERVAL).await;
        }
        Ok(())
    }

    /// Flushes the WAL buffers without a commit, which the proxies' listeners would take for one that
    /// they may have missed. It wastes the rest of the segment.
    pub async fn flush_wal_buffers(&mut self) -> Result<(), Error> {
        let sql =
            "SELECT pg_switch_wal() WHERE pg_current_wal_insert_lsn() > pg_current_wal_flush_lsn()";
        self.query(sql).await.map(drop)
    }

    /// Creates a physical slot on a primary or a standby, and returns whether it was created. With
    /// `reserve_wal`, it retains WAL immediately, and otherwise from the first connection. A slot
    /// that has lost its WAL is useless and is recreated.
    pub async fn create_slot(&mut self, name: &str, reserve_wal: bool) -> Result<bool, Error> {
        let name = quote::literal(name);
        let sql = format!(
            "SELECT pg_drop_replication_slot(slot_name) AS lost FROM pg_get_replication_slots() \
             WHERE slot_name = {name} AND wal_status = 'lost' AND active_pid IS NULL; \
             SELECT slot_name FROM pg_create_physical_replication_slot({name}, {reserve_wal}) \
             WHERE NOT EXISTS (SELECT FROM pg_get_replication_slots() WHERE slot_name = {name})"
        );
        match self.query(&sql).await {
            Ok(rows) => Ok(rows.iter().any(|row| row.text("slot_name").is_ok())),
            // duplicate_object: PostgreSQL evaluates the function before the condition.
            Err(Error::Server { code, .. }) if code == "42710" => Ok(false),
            Err(e) => Err(e),
        }
    }

    /// Drops an inactive slot. Returns whether it existed.
    pub async fn drop_slot(&mut self, name: &str) -> Result<bool, Error> {
        match self
            .query(&format!("SELECT pg_drop_replication_slot({})", quote::literal(name)))
            .await
        {
            Ok(_) => Ok(true),
            // undefined_object
            Err(Error::Server { code, .. }) if code == "42704" => Ok(false),
            Err(e) => Err(e),
        }
    }

    /// Advances an inactive slot, so that it retains WAL only from `to` on.
    pub async fn advance_slot(&mut self, name: &str, to: Lsn) -> Result<(), Error> {
        let (name, to) = (quote::literal(name), quote::literal(&to.to_string()));
        // Clamp to the available WAL: advancing past it is an error.
        let sql = format!(
            "SELECT pg_replication_slot_advance({name}, least({to}::pg_lsn, \
             CASE WHEN pg_is_in_recovery() THEN pg_last_wal_replay_lsn() \
             ELSE pg_current_wal_flush_lsn() END))"
        );
        self.query(&sql).await.map(drop)
    }

    /// Writes one WAL record and flushes it locally, without waiting for standbys. Returns the
    /// flush LSN after it.
    pub async fn emit_barrier_locally(&mut self) -> Result<Lsn, Error> {
        let sql = format!(
            "SELECT pg_logical_emit_message(true, 'quorate', 'barrier'), {DECLARE_OWN_XID}"
        );
        match self.row(&sql).await {
            Ok(_) => self.flush_lsn().await,
            Err(error) if error.is_limit_exceeded() => self.emit_barrier_without_xid().await,
            Err(error) => Err(error),
        }
    }

    /// Writes a marker record to the WAL without a transaction ID, for a server that has stopped
    /// assigning them to prevent wraparound. Like a commit, it returns only after the record is
    /// flushed.
    async fn emit_barrier_without_xid(&mut self) -> Result<Lsn, Error> {
        let end = self.emit_without_xid("barrier", self.timeout).await?;
        let started = Instant::now();
        loop {
            let flushed = self.flush_lsn().await?;
            if flushed >= end {
                return Ok(flushed);
            }
            match started.elapsed() {
                waited if waited < WAL_WRITER_TIMEOUT => {
                    tokio::time::sleep(FLUSH_POLL_INTERVAL).await
                }
                // A segment switch flushes without a transaction ID, but wastes the rest of the
                // segment.
                waited if waited < WAL_WRITER_TIMEOUT + self.timeout => {
                    self.query("SELECT pg_switch_wal()").await?;
                }
                waited => return Err(Error::Timeout(waited)),
            }
        }
    }

    /// Writes a non-transactional logical message, which needs no transaction ID, and returns its
    /// end LSN. PostgreSQL 17 and later flush it at once. Earlier versions leave that to the WAL
    /// writer.
    pub(crate) async fn emit_without_xid(
        &mut self,
        content: &str,
        timeout: Duration,
    ) -> Result<Lsn, Error> {
        let flush = if self.target.fallback.major() >= 17 { ", true" } else { "" };
        let content = quote::literal(content);
        let sql = format!(
            "SELECT pg_logical_emit_message(false, 'quorate', {content}::text{flush}) AS lsn"
        );
        single_row(self.query_with_timeout(&sql, timeout).await?)?.lsn("lsn")
    }

    async fn flush_lsn(&mut self) -> Result<Lsn, Error> {
        self.row("SELECT pg_current_wal_flush_lsn() AS lsn").await?.lsn("lsn")
    }
}
