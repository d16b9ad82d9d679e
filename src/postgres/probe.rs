//! Whether the server works: three questions, each with its own deadline.
//!
//! Owns the questions and their outcomes; what follows from them is decided elsewhere. One alone
//! does not tell: a stopped postmaster answers on old connections and not on new ones, a frozen
//! file system answers SELECT on both and never commits.

use std::time::Duration;

use quorate_types::Lsn;

use crate::connect::{Connection, Error, Row, Target};
use crate::sql::Session;

/// Prefix of the logical message that [`write()`] emits. WAL archiving recognizes the probe by it and by [`MESSAGE`].
pub const PREFIX: &str = "quorate";
/// Content of that message.
pub const MESSAGE: &str = "probe";

/// How a question was answered.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Outcome {
    /// As it should be.
    Ok,
    /// Not within the deadline.
    TimedOut,
    /// The server has no connection left for ordinary clients, but it is alive.
    TooManyConnections,
    /// Refused, or the connection broke.
    Refused(String),
    /// No client is let in, for a reason that lies with this server.
    Barred(String),
}

/// Whether a session was refused for something of this server or its machine: a resource, a file, or
/// damage (PostgreSQL manual, appendix A, classes 53, 58 and XX). What a trigger or a right says is in
/// the data, and so on all members.
fn is_local(code: &str) -> bool {
    ["53", "58", "XX"].iter().any(|class| code.starts_with(class))
}

/// What to do about it.
fn remedy(code: &str) -> &'static str {
    match code {
        "58P01" => {
            ": a library of session_preload_libraries is not installed here, or shared memory was \
             removed (RemoveIPC of logind.conf), which a restart mends"
        }
        _ => "",
    }
}

impl From<Error> for Outcome {
    fn from(error: Error) -> Self {
        match error {
            // It would not have been taken in time.
            Error::Deadline(_) | Error::QueueFull => Self::TimedOut,
            Error::TooManyConnections(_) => Self::TooManyConnections,
            other => Self::Refused(other.to_string()),
        }
    }
}

impl<T> From<Result<T, Error>> for Outcome {
    fn from(result: Result<T, Error>) -> Self {
        result.map_or_else(Self::from, |_| Self::Ok)
    }
}

/// Asks on a connection that is open already; it is opened only where there is none. Returns how
/// far the WAL is flushed; `None` on a standby.
pub async fn held(session: &mut Session, deadline: Duration) -> Result<Option<Lsn>, Error> {
    let sql = "SELECT CASE WHEN NOT pg_is_in_recovery() THEN pg_current_wal_flush_lsn() END AS lsn";
    row(session, sql, deadline).await?.parse_optional("lsn")
}

/// The process that answers on this connection, by its number in PostgreSQL's PID namespace.
pub async fn backend(session: &mut Session, deadline: Duration) -> Result<i32, Error> {
    row(session, "SELECT pg_backend_pid() AS pid", deadline).await?.parse("pid")
}

/// The checkpointer, by its number in PostgreSQL's PID namespace.
pub async fn checkpointer(session: &mut Session, deadline: Duration) -> Result<i32, Error> {
    let sql = "SELECT pid FROM pg_stat_get_activity(NULL) WHERE backend_type = 'checkpointer'";
    row(session, sql, deadline).await?.parse("pid")
}

/// Whether a primary should have done a checkpoint long ago. One begins a `checkpoint_timeout`
/// after the last, and is spread over at most as long (PostgreSQL manual, section 30.5).
pub async fn checkpoint_overdue(session: &mut Session, deadline: Duration) -> Result<bool, Error> {
    let sql = "SELECT CASE WHEN pg_is_in_recovery() THEN false ELSE \
               clock_timestamp() - checkpoint_time > interval '1 min' \
               + 2 * current_setting('checkpoint_timeout')::interval \
               AND pg_current_wal_insert_lsn() > redo_lsn END AS overdue \
               FROM pg_control_checkpoint()";
    row(session, sql, deadline).await?.flag("overdue")
}

async fn row(session: &mut Session, sql: &str, deadline: Duration) -> Result<Row, Error> {
    let rows = session.query_within(sql, deadline).await?;
    rows.into_iter().next().ok_or_else(|| Error::Answer("a row".to_owned()))
}

/// Whether ordinary clients find no connection free, this one left out (PostgreSQL manual,
/// `superuser_reserved_connections`; `reserved_connections` is there from 16 on).
const EXHAUSTED: &str = "SELECT count(*) - 1 >= current_setting('max_connections')::int \
     - current_setting('superuser_reserved_connections')::int \
     - coalesce(current_setting('reserved_connections', true)::int, 0) AS exhausted \
     FROM pg_stat_get_activity(NULL) WHERE backend_type = 'client backend'";

/// Opens a connection as a client's would be, asks on it and closes it.
pub async fn fresh(target: &Target, deadline: Duration) -> Outcome {
    let ask = async {
        let connection = match Connection::open_as_client(target, deadline).await {
            Ok(connection) => connection,
            Err(e) => {
                return match &e {
                    Error::Server { code, .. } if is_local(code) => {
                        Outcome::Barred(format!("{e}{}", remedy(code)))
                    }
                    _ => e.into(),
                };
            }
        };
        match connection.query(EXHAUSTED, deadline).await {
            Ok(rows) => match rows.first().map_or(Ok(false), |row| row.flag("exhausted")) {
                Ok(true) => Outcome::TooManyConnections,
                answer => answer.into(),
            },
            Err(e) => e.into(),
        }
    };
    tokio::time::timeout(deadline, ask).await.unwrap_or(Outcome::TimedOut)
}

/// Commits a small record and has it flushed here; it waits for no standby. On a standby, which
/// cannot write, it asks what was replayed.
pub async fn write(session: &mut Session, deadline: Duration) -> Outcome {
    // Transactional: a commit without a transaction id is not flushed.
    let sql = format!(
        "SELECT CASE WHEN pg_is_in_recovery() THEN pg_last_wal_replay_lsn() \
         ELSE pg_logical_emit_message(true, '{PREFIX}', '{MESSAGE}') END"
    );
    match session.query_within(&sql, deadline).await {
        // The wraparound stop: the disk is still probed, and clients' writes are reported as refused.
        Err(stop) if stop.is_limit_exceeded() => session
            .emit_without_xid(MESSAGE, deadline)
            .await
            .map_or_else(Outcome::from, |_| stop.into()),
        answer => answer.into(),
    }
}
