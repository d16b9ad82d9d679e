//! Health probes for the local server: an existing connection, a new connection and a write, each
//! with its own timeout.
//!
//! This module only reports the outcomes. No single probe is enough: a stopped postmaster still
//! answers on existing connections but not on new ones, and with a frozen file system SELECT works
//! on both but commits never finish.

use std::time::Duration;

use quorate_types::Lsn;

use crate::sql::connection::{Connection, Error, LocalTarget, Row};
use crate::sql::session::SqlSession;
use crate::sql::xid_bound::DECLARE_OWN_XID;

/// Prefix of the logical message that [`write()`] emits. WAL archiving recognizes the probe by it
/// and by [`MESSAGE`].
pub const MESSAGE_PREFIX: &str = "quorate";
/// Content of the logical WAL message that the write probe emits.
pub const MESSAGE: &str = "probe";

/// The result of a health probe of the local PostgreSQL server.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum ProbeOutcome {
    Ok,
    TimedOut,
    /// The server has no connection left for ordinary clients, but it is alive.
    TooManyConnections,
    /// The server returned an error, or the connection broke.
    Refused(String),
    /// The health probe found that all client logins fail for a reason local to this server.
    Barred(String),
}

/// Checks whether a SQLSTATE indicates a problem of this server or its host: resources, files or
/// corruption (PostgreSQL manual, appendix A, classes 53, 58 and XX). Errors from triggers or
/// privileges come from the data, and so affect all members.
fn is_local_failure(code: &str) -> bool {
    ["53", "58", "XX"].iter().any(|class| code.starts_with(class))
}

/// Returns a troubleshooting hint for the SQLSTATE of a failed health probe, or an empty string.
fn hint(code: &str) -> &'static str {
    match code {
        "58P01" => {
            "; either a library in session_preload_libraries is not installed on this node, or \
             shared memory was removed (RemoveIPC in logind.conf), which a restart fixes"
        }
        _ => "",
    }
}

impl From<Error> for ProbeOutcome {
    fn from(error: Error) -> Self {
        match error {
            // With a full backlog, the connection would not have been accepted in time.
            Error::Timeout(_) | Error::QueueFull => Self::TimedOut,
            Error::TooManyConnections(_) => Self::TooManyConnections,
            other => Self::Refused(other.to_string()),
        }
    }
}

impl<T> From<Result<T, Error>> for ProbeOutcome {
    fn from(result: Result<T, Error>) -> Self {
        result.map_or_else(Self::from, |_| Self::Ok)
    }
}

/// Probes an existing connection, opening one only if there is none. Returns the flush LSN, or
/// `None` on a standby.
pub async fn existing_connection(
    session: &mut SqlSession,
    timeout: Duration,
) -> Result<Option<Lsn>, Error> {
    let sql = "SELECT CASE WHEN NOT pg_is_in_recovery() THEN pg_current_wal_flush_lsn() END AS lsn";
    query_row(session, sql, timeout).await?.parse_optional("lsn")
}

/// Returns the PID of this connection's backend, in PostgreSQL's PID namespace.
pub async fn backend_pid(session: &mut SqlSession, timeout: Duration) -> Result<i32, Error> {
    query_row(session, "SELECT pg_backend_pid() AS pid", timeout).await?.parse("pid")
}

/// Returns the PID of the checkpointer, in PostgreSQL's PID namespace.
pub async fn checkpointer_pid(session: &mut SqlSession, timeout: Duration) -> Result<i32, Error> {
    let sql = "SELECT pid FROM pg_stat_get_activity(NULL) WHERE backend_type = 'checkpointer'";
    query_row(session, sql, timeout).await?.parse("pid")
}

/// The last completed checkpoint or restartpoint.
#[derive(Debug, Clone, Copy)]
pub struct LastCheckpoint {
    pub redo: Lsn,
    /// The WAL written or replayed since its start.
    pub wal_bytes: u64,
    /// The time since its start.
    pub age: Duration,
}

pub async fn last_checkpoint(session: &mut SqlSession) -> Result<LastCheckpoint, Error> {
    let sql = "SELECT redo_lsn, greatest(CASE WHEN pg_is_in_recovery() THEN pg_last_wal_replay_lsn() \
               ELSE pg_current_wal_lsn() END - redo_lsn, 0)::bigint AS bytes, \
               greatest(extract(epoch FROM clock_timestamp() - checkpoint_time), 0)::bigint AS age \
               FROM pg_control_checkpoint()";
    let row = session.row(sql).await?;
    let age = Duration::from_secs(row.parse("age")?);
    Ok(LastCheckpoint { redo: row.lsn("redo_lsn")?, wal_bytes: row.parse("bytes")?, age })
}

/// Checks whether a primary's checkpoint is long overdue. A checkpoint starts one
/// `checkpoint_timeout` after the previous one, and is spread over at most that long (PostgreSQL
/// manual, section 30.5).
pub async fn checkpoint_overdue(
    session: &mut SqlSession,
    timeout: Duration,
) -> Result<bool, Error> {
    let sql = "SELECT CASE WHEN pg_is_in_recovery() THEN false ELSE \
               clock_timestamp() - checkpoint_time > interval '1 min' \
               + 2 * current_setting('checkpoint_timeout')::interval \
               AND pg_current_wal_insert_lsn() > redo_lsn END AS overdue \
               FROM pg_control_checkpoint()";
    query_row(session, sql, timeout).await?.flag("overdue")
}

async fn query_row(session: &mut SqlSession, sql: &str, timeout: Duration) -> Result<Row, Error> {
    let rows = session.query_with_timeout(sql, timeout).await?;
    rows.into_iter().next().ok_or_else(|| Error::InvalidColumn("a row".to_owned()))
}

/// Query for whether ordinary clients have no connection slot left, not counting this connection
/// (PostgreSQL manual, `superuser_reserved_connections`; `reserved_connections` exists since 16).
const EXHAUSTED_SQL: &str = "SELECT count(*) - 1 >= current_setting('max_connections')::int \
     - current_setting('superuser_reserved_connections')::int \
     - coalesce(current_setting('reserved_connections', true)::int, 0) AS exhausted \
     FROM pg_stat_get_activity(NULL) WHERE backend_type = 'client backend'";

/// Opens a new connection like a client's, runs a query and closes it.
pub async fn new_connection(target: &LocalTarget, timeout: Duration) -> ProbeOutcome {
    let attempt = async {
        let connection = match Connection::open_as_client(target, timeout).await {
            Ok(connection) => connection,
            Err(e) => {
                return match &e {
                    Error::Server { code, .. } if is_local_failure(code) => {
                        ProbeOutcome::Barred(format!("{e}{}", hint(code)))
                    }
                    _ => e.into(),
                };
            }
        };
        match connection.query(EXHAUSTED_SQL, timeout).await {
            Ok(rows) => match rows.first().map_or(Ok(false), |row| row.flag("exhausted")) {
                Ok(true) => ProbeOutcome::TooManyConnections,
                result => result.into(),
            },
            Err(e) => e.into(),
        }
    };
    tokio::time::timeout(timeout, attempt).await.unwrap_or(ProbeOutcome::TimedOut)
}

/// Commits a small record and flushes it locally, without waiting for standbys. On a standby,
/// queries the replay LSN instead.
pub async fn write(session: &mut SqlSession, timeout: Duration) -> ProbeOutcome {
    // Transactional: a commit without a transaction id is not flushed.
    let sql = format!(
        "SELECT CASE WHEN pg_is_in_recovery() THEN pg_last_wal_replay_lsn() \
         ELSE pg_logical_emit_message(true, '{MESSAGE_PREFIX}', '{MESSAGE}') END, {DECLARE_OWN_XID}"
    );
    match session.query_with_timeout(&sql, timeout).await {
        // The wraparound stop: the disk is still probed, and clients' writes are reported as
        // refused.
        Err(stop) if stop.is_limit_exceeded() => session
            .emit_without_xid(MESSAGE, timeout)
            .await
            .map_or_else(ProbeOutcome::from, |_| stop.into()),
        result => result.into(),
    }
}
