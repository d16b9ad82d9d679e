//! A SQL connection to the local PostgreSQL server.
//!
//! Connects through the Unix socket as a superuser. Settings are pinned, so that per-database or
//! per-role settings cannot change the meaning of our statements or lock us out.
//! [`crate::auth::login_fallback`] chooses the role and database. Every call has a timeout. A
//! connection that timed out is dropped, because the response may still arrive.

use std::collections::{BTreeSet, VecDeque};
use std::path::{Path, PathBuf};
use std::str::FromStr;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use quorate_host::fs;
use quorate_types::Lsn;
use quorate_types::lock::MutexExt as _;
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::net::UnixStream;
use tokio::task::JoinHandle;
use tokio_postgres::config::Host;
use tokio_postgres::error::SqlState;
use tokio_postgres::tls::MakeTlsConnect;
use tokio_postgres::{
    AsyncMessage, Client, Config, NoTls, SimpleQueryMessage, SimpleQueryRow, Socket,
};

use crate::auth::credentials::Login;
use crate::auth::login_fallback::{
    self, AGENT_ROLE, LoginFallback, LoginMethod, LoginRole, RejectedPart,
};
use crate::process::sockets::socket_path;
use crate::sql::walsender_session;

/// `application_name` of our own connections.
pub const APPLICATION_NAME: &str = "quorate";

/// Server-side `statement_timeout`. Cancels statements whose caller has gone away.
const STATEMENT_TIMEOUT_MS: u32 = 10_000;

/// Time that a dropped connection gets to close cleanly.
const CLOSE_TIMEOUT: Duration = Duration::from_secs(1);

/// Maximum number of PostgreSQL notices buffered per SQL connection.
const NOTICES_MAX: usize = 64;

/// The SQLSTATEs for an undefined table, function and type.
const UNRESOLVED_NAME: [&str; 3] = ["42P01", "42883", "42704"];

/// Errors from connecting or running a query.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum Error {
    /// The request timed out. The server may or may not have executed it.
    #[error("PostgreSQL did not respond within {0:?}")]
    Timeout(Duration),
    /// The server is unreachable or the connection broke. It may or may not have executed the
    /// request.
    #[error("connection to PostgreSQL failed: {0}")]
    ConnectionLost(String),
    #[error("PostgreSQL has no free connection slots: {0}")]
    TooManyConnections(String),
    /// The postmaster is not accepting connections and its listen backlog is full.
    #[error("PostgreSQL is not accepting connections, and its listen queue is full")]
    QueueFull,
    /// The server is starting or stopping.
    #[error("PostgreSQL is not accepting connections: {0}")]
    CannotConnectNow(String),
    /// The server returned an error.
    #[error("PostgreSQL error: {message} (SQLSTATE {code})")]
    Server {
        /// SQLSTATE (PostgreSQL manual, appendix A).
        code: String,
        message: String,
    },
    /// A result column is missing or cannot be parsed.
    #[error("missing or invalid column {0:?} in a query result")]
    InvalidColumn(String),
    /// See [`Row::is_unreadable`].
    #[error("a name in column {0:?} of a catalog query is not UTF-8; rename that object")]
    NotUtf8(String),
}

impl Error {
    /// Whether PostgreSQL has sent the error, and so is running.
    pub fn is_from_server(&self) -> bool {
        matches!(
            self,
            Self::TooManyConnections(_) | Self::CannotConnectNow(_) | Self::Server { .. }
        )
    }

    /// Whether the statement hit a limit of the server (SQLSTATE 54000), such as the transaction ID
    /// wraparound stop.
    pub fn is_limit_exceeded(&self) -> bool {
        matches!(self, Self::Server { code, .. } if code == SqlState::PROGRAM_LIMIT_EXCEEDED.code())
    }

    /// Whether the statement may have been executed despite the error.
    pub fn is_outcome_unknown(&self) -> bool {
        matches!(
            self,
            Self::Timeout(_) | Self::ConnectionLost(_) | Self::InvalidColumn(_) | Self::NotUtf8(_)
        )
    }
}

impl From<tokio_postgres::Error> for Error {
    fn from(error: tokio_postgres::Error) -> Self {
        let Some(db) = error.as_db_error() else {
            // The source error has the useful message, such as "No such file or directory".
            let cause = std::error::Error::source(&error);
            return Self::ConnectionLost(match cause.map(ToString::to_string) {
                Some(cause) => format!("{error}: {cause}"),
                None => error.to_string(),
            });
        };
        let mut message = db.message().to_owned();
        if let Some(hint) = db.hint().filter(|_| *db.code() == SqlState::PROGRAM_LIMIT_EXCEEDED) {
            message = format!("{message}. HINT: {}", hint.replace('\n', " "));
        }
        if *db.code() == SqlState::TOO_MANY_CONNECTIONS {
            Self::TooManyConnections(message)
        } else if *db.code() == SqlState::CANNOT_CONNECT_NOW {
            Self::CannotConnectNow(message)
        } else if *db.code() == SqlState::ADMIN_SHUTDOWN || *db.code() == SqlState::CRASH_SHUTDOWN {
            Self::ConnectionLost(message)
        } else {
            Self::Server { code: db.code().code().to_owned(), message }
        }
    }
}

/// Address and credentials of the local server.
#[derive(Debug, Clone)]
pub struct LocalTarget {
    pub socket_dir: PathBuf,
    pub port: u16,
    /// The superuser that has a password.
    pub login: Login,
    /// Database to connect to: `postgres`, unless the query concerns another database.
    pub dbname: String,
    /// Roles and databases to try if the usual login to the local server fails.
    pub fallback: LoginFallback,
}

/// The purpose of a SQL session: Quorate's own work, or probing client logins.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum SessionPurpose {
    /// A session for Quorate's own work, which must succeed even if client sessions fail.
    Internal,
    /// An internal session that runs in a walsender: see [`walsender_session`].
    Walsender,
    /// A probe of whether ordinary clients can connect.
    ClientProbe,
}

/// Options for every connection that runs our SQL. A standby refuses serializable transactions.
pub(crate) const SQL_OPTIONS: &str = "-c search_path=pg_catalog -c standard_conforming_strings=on \
    -c default_transaction_isolation=read\\ committed -c role=none -c quote_all_identifiers=off \
    -c array_nulls=on -c exit_on_error=off";

impl LocalTarget {
    /// Returns a target for `dbname` on the same server, without fallback to other databases.
    pub fn with_database(&self, dbname: &str) -> Self {
        Self {
            dbname: dbname.to_owned(),
            fallback: self.fallback.single_database(),
            ..self.clone()
        }
    }

    fn config(&self, method: &LoginMethod, purpose: SessionPurpose) -> Config {
        let mut options = vec![
            // Our own statements must not wait for standbys.
            "synchronous_commit=local".to_owned(),
            "default_transaction_read_only=off".to_owned(),
            "client_min_messages=notice".to_owned(),
            format!("statement_timeout={STATEMENT_TIMEOUT_MS}"),
            "lock_timeout=2000".to_owned(),
            "idle_in_transaction_session_timeout=0".to_owned(),
            "jit=off".to_owned(),
            "lc_messages=C".to_owned(),
            // PostgreSQL 13 would hide that a commit waits for standbys.
            "track_activities=on".to_owned(),
            // We query several times per second, which would flood the server log.
            "log_statement=none".to_owned(),
            "log_duration=off".to_owned(),
            "log_min_duration_statement=-1".to_owned(),
        ];
        let since =
            |major: u32, option: &str| (self.fallback.major() >= major).then(|| option.to_owned());
        options.extend(since(14, "idle_session_timeout=0"));
        options.extend(since(17, "transaction_timeout=0"));
        if purpose != SessionPurpose::ClientProbe {
            // Preloaded libraries and login triggers can fail at session start.
            options.extend(
                ["session_preload_libraries=", "local_preload_libraries="].map(str::to_owned),
            );
            options.extend(since(17, "event_triggers=off"));
        }
        let (user, password) = match method.role {
            // If an older rule asks for a password, send a dummy so that the server rejects the
            // login, rather than the client failing without one.
            LoginRole::Agent => (AGENT_ROLE, "none"),
            LoginRole::Login => (self.login.user(), self.login.password().reveal()),
        };
        let options: Vec<_> = options.iter().map(|o| format!("-c {o}")).collect();
        let mut config = Config::new();
        config
            .host_path(&self.socket_dir)
            .port(self.port)
            .user(user)
            .password(password)
            .dbname(&method.dbname)
            .application_name(APPLICATION_NAME)
            .options(format!("{SQL_OPTIONS} {}", options.join(" ")));
        config
    }
}

/// Handle of the task that drives a connection. Dropping it stops the task.
pub struct ConnectionTask {
    /// `None` only during the drop.
    task: Option<JoinHandle<()>>,
    /// Number of statements awaiting a response. The connection is closed cleanly only if there are
    /// none.
    in_flight: AtomicUsize,
}

impl Drop for ConnectionTask {
    fn drop(&mut self) {
        let Some(mut task) = self.task.take() else { return };
        match tokio::runtime::Handle::try_current() {
            // With its client gone, the task sends Terminate and shuts TLS down. Otherwise the
            // server logs "Connection reset by peer".
            Ok(runtime) if *self.in_flight.get_mut() == 0 => {
                runtime.spawn(async move {
                    let _ = tokio::time::timeout(CLOSE_TIMEOUT, &mut task).await;
                    task.abort();
                });
            }
            _ => task.abort(),
        }
    }
}

/// Named statements that run many times per second during a failover or switchover. Each connection
/// prepares them once, because planning is most of their cost.
#[derive(Debug)]
pub struct PreparedQuery(pub &'static [(&'static str, &'static str)]);

pub struct Connection {
    client: Client,
    notices: Arc<Mutex<VecDeque<String>>>,
    /// Names of the statements prepared on this connection.
    prepared: Mutex<BTreeSet<&'static str>>,
    driver: ConnectionTask,
}

impl Connection {
    /// Opens a connection within the timeout, trying each login method in turn.
    pub async fn open(target: &LocalTarget, timeout: Duration) -> Result<Self, Error> {
        Self::open_with_fallback(target, SessionPurpose::Internal, timeout).await
    }

    /// Opens a connection even if superusers occupy every connection slot. It is then a
    /// walsender. Standbys need those too, so this is only for work that availability depends on.
    pub async fn open_with_walsender_fallback(
        target: &LocalTarget,
        timeout: Duration,
    ) -> Result<Self, Error> {
        let started = Instant::now();
        match Self::open(target, timeout).await {
            Err(full @ Error::TooManyConnections(_)) => {
                let remaining = timeout.saturating_sub(started.elapsed());
                let opened = Self::open_with_fallback(target, SessionPurpose::Walsender, remaining);
                match Box::pin(opened).await {
                    Err(Error::TooManyConnections(_)) => Err(full),
                    result => result,
                }
            }
            result => result,
        }
    }

    /// Opens a connection with a normal client's startup, including preloaded libraries and login
    /// triggers. If it is rejected, so are clients.
    pub async fn open_as_client(target: &LocalTarget, timeout: Duration) -> Result<Self, Error> {
        let started = Instant::now();
        match Self::open_with_fallback(target, SessionPurpose::ClientProbe, timeout).await {
            // A login trigger may only have failed under our `search_path`. Another one would be
            // unsafe for a superuser.
            Err(Error::Server { code, .. })
                if target.fallback.major() >= 17 && UNRESOLVED_NAME.contains(&code.as_str()) =>
            {
                Self::open(target, timeout.saturating_sub(started.elapsed())).await
            }
            result => result,
        }
    }

    pub(super) async fn open_with_fallback(
        target: &LocalTarget,
        purpose: SessionPurpose,
        timeout: Duration,
    ) -> Result<Self, Error> {
        let started = Instant::now();
        let mut rejected: Vec<(LoginMethod, RejectedPart, String)> = Vec::new();
        let mut last_code = String::new();
        for method in target.login_methods() {
            let already_rejected =
                |(other, part, _): &(LoginMethod, RejectedPart, String)| match part {
                    RejectedPart::Role => other.role == method.role,
                    RejectedPart::Database => other.dbname == method.dbname,
                };
            if rejected.iter().any(already_rejected) {
                continue;
            }
            let remaining = timeout.saturating_sub(started.elapsed());
            let config = target.config(&method, purpose);
            let dialed = match purpose {
                SessionPurpose::Walsender => Self::dial_walsender(target, &config, remaining).await,
                _ => Self::dial(&config, NoTls, remaining).await,
            };
            match dialed {
                Ok(connection) => {
                    if target.fallback.record_login(method.role) {
                        let reasons: Vec<_> =
                            rejected.iter().map(|(_, _, reason)| reason).collect();
                        tracing::warn!(
                            role = ?method.role, refused = ?reasons,
                            "the preferred login failed; using a fallback role"
                        );
                    }
                    return Ok(connection);
                }
                Err(Error::Server { code, message }) => {
                    match login_fallback::rejected_part(&code) {
                        Some(part) => {
                            rejected.push((method, part, message));
                            last_code = code;
                        }
                        None => return Err(Error::Server { code, message }),
                    }
                }
                Err(Error::Timeout(_)) => return Err(Error::Timeout(timeout)),
                Err(e) => return Err(e),
            }
        }
        let reasons: Vec<_> = rejected.into_iter().map(|(_, _, reason)| reason).collect();
        Err(Error::Server { code: last_code, message: reasons.join("; ") })
    }

    /// Opens the connection that `config` describes.
    pub(crate) async fn dial<T>(config: &Config, tls: T, timeout: Duration) -> Result<Self, Error>
    where
        T: MakeTlsConnect<Socket, Stream: Send + 'static>,
    {
        let opening = async {
            let ([Host::Unix(dir)], [port]) = (config.get_hosts(), config.get_ports()) else {
                return Self::start(config.connect(tls).await?).await;
            };
            Self::start(config.connect_raw(connect_socket(dir, *port)?, NoTls).await?).await
        };
        tokio::time::timeout(timeout, Box::pin(opening))
            .await
            .unwrap_or(Err(Error::Timeout(timeout)))
    }

    async fn dial_walsender(
        target: &LocalTarget,
        config: &Config,
        timeout: Duration,
    ) -> Result<Self, Error> {
        let stream = walsender_session::relay(connect_socket(&target.socket_dir, target.port)?);
        let opening = async { Self::start(config.connect_raw(stream, NoTls).await?).await };
        tokio::time::timeout(timeout, Box::pin(opening))
            .await
            .unwrap_or(Err(Error::Timeout(timeout)))
    }

    /// Starts the task that drives a new connection. The caller sets the deadline.
    pub(crate) async fn start<S, T>(
        (client, mut connection): (Client, tokio_postgres::Connection<S, T>),
    ) -> Result<Self, Error>
    where
        S: AsyncRead + AsyncWrite + Unpin + Send + 'static,
        T: AsyncRead + AsyncWrite + Unpin + Send + 'static,
    {
        let has_no_encoding = connection.parameter("server_encoding") == Some("SQL_ASCII");
        let notices = Arc::new(Mutex::new(VecDeque::new()));
        let sink = Arc::clone(&notices);
        // The task ends when the connection does, or when `ConnectionTask` is dropped.
        let task = tokio::spawn(async move {
            // Store notices here, before the response that follows them is delivered.
            while let Some(Ok(message)) =
                std::future::poll_fn(|cx| connection.poll_message(cx)).await
            {
                if let AsyncMessage::Notice(notice) = message {
                    let mut queue = sink.lock_unpoisoned();
                    if queue.len() == NOTICES_MAX {
                        queue.pop_front();
                    }
                    queue.push_back(format!("{}: {}", notice.severity(), notice.message()));
                }
            }
        });
        let driver = ConnectionTask { task: Some(task), in_flight: AtomicUsize::new(0) };
        // Such a server converts nothing, but would fail a whole query for one name that is not UTF-8.
        if has_no_encoding {
            client.batch_execute("SET client_encoding = SQL_ASCII").await?;
        }
        Ok(Self { client, notices, prepared: Mutex::default(), driver })
    }

    /// Returns the underlying `tokio_postgres` client and the handle of the task that drives its
    /// connection, for callers that need more than [`Connection::query`].
    pub fn into_client(self) -> (Client, ConnectionTask) {
        // The caller's statements are not tracked.
        self.driver.in_flight.fetch_add(1, Ordering::Relaxed);
        (self.client, self.driver)
    }

    /// Whether the connection is known to be closed.
    pub fn is_closed(&self) -> bool {
        self.client.is_closed()
    }

    /// Runs statements and returns all their rows, in order. After an error other than
    /// [`Error::Server`] the connection must not be used again.
    pub async fn query(&self, sql: &str, timeout: Duration) -> Result<Vec<Row>, Error> {
        self.driver.in_flight.fetch_add(1, Ordering::Relaxed);
        let messages = match tokio::time::timeout(timeout, self.client.simple_query(sql)).await {
            Ok(response) => {
                self.driver.in_flight.fetch_sub(1, Ordering::Relaxed);
                response?
            }
            Err(_) => return Err(Error::Timeout(timeout)),
        };
        let row = |m| match m {
            SimpleQueryMessage::Row(row) => Some(Row(row)),
            _ => None,
        };
        Ok(messages.into_iter().filter_map(row).collect())
    }

    /// Returns the SQL that executes a prepared query, with `PREPARE` on first use. If that SQL
    /// fails, the connection must not be reused, because it is unknown which statements are
    /// prepared.
    pub(crate) fn prepared_sql(&self, query: &PreparedQuery) -> String {
        let mut prepared = self.prepared.lock_unpoisoned();
        let statement = |(name, sql): &(&'static str, &'static str)| match prepared.insert(name) {
            true => format!("PREPARE {name} AS {sql}; EXECUTE {name};"),
            false => format!("EXECUTE {name};"),
        };
        query.0.iter().map(statement).collect()
    }

    /// Drains the notices received since the last call.
    pub fn take_notices(&self) -> Vec<String> {
        self.notices.lock_unpoisoned().drain(..).collect()
    }
}

fn connect_socket(dir: &Path, port: u16) -> Result<UnixStream, Error> {
    fs::connect_stream(&socket_path(dir, port)).map_err(|e| match e.kind() {
        // connect(2) returns EAGAIN for a Unix socket whose backlog is full.
        std::io::ErrorKind::WouldBlock => Error::QueueFull,
        _ => Error::ConnectionLost(format!("error connecting to server: {e}")),
    })
}

/// A result row in text format.
#[derive(Debug)]
pub struct Row(SimpleQueryRow);

impl Row {
    /// Returns a column's text, or `None` for NULL.
    pub fn optional(&self, column: &str) -> Result<Option<&str>, Error> {
        self.0.try_get(column).map_err(|_| match self.is_unreadable(column) {
            true => Error::NotUtf8(column.to_owned()),
            false => Error::InvalidColumn(column.to_owned()),
        })
    }

    /// Whether a column's bytes are not UTF-8. A shared catalog has each name in the encoding of the
    /// database in which it was created.
    pub fn is_unreadable(&self, column: &str) -> bool {
        self.0.try_get(column).is_err() && self.0.columns().iter().any(|c| c.name() == column)
    }

    /// Returns a name from a shared catalog, for display only. See [`Self::is_unreadable`].
    pub fn label(&self, column: &str) -> Result<Option<&str>, Error> {
        if self.is_unreadable(column) { Ok(Some("(not UTF-8)")) } else { self.optional(column) }
    }

    /// Returns a column's text. NULL is an error.
    pub fn text(&self, column: &str) -> Result<&str, Error> {
        self.optional(column)?.ok_or_else(|| Error::InvalidColumn(column.to_owned()))
    }

    /// Parses a column. NULL is an error.
    pub fn parse<T: FromStr>(&self, column: &str) -> Result<T, Error> {
        self.text(column)?.parse().map_err(|_| Error::InvalidColumn(column.to_owned()))
    }

    /// Parses a column, or returns `None` for NULL.
    pub fn parse_optional<T: FromStr>(&self, column: &str) -> Result<Option<T>, Error> {
        let parse = |t: &str| t.parse().map_err(|_| Error::InvalidColumn(column.to_owned()));
        self.optional(column)?.map(parse).transpose()
    }

    /// Parses a boolean column. NULL is an error.
    pub fn flag(&self, column: &str) -> Result<bool, Error> {
        match self.text(column)? {
            "t" => Ok(true),
            "f" => Ok(false),
            _ => Err(Error::InvalidColumn(column.to_owned())),
        }
    }

    /// Parses an LSN column. NULL is an error.
    pub fn lsn(&self, column: &str) -> Result<Lsn, Error> {
        self.parse(column)
    }
}

#[cfg(test)]
mod tests {
    use quorate_pgwire::quote;

    use super::*;

    #[test]
    fn literals_are_escaped() {
        assert_eq!(quote::literal("a'b\\c"), "E'a''b\\\\c'");
        assert_eq!(quote::literal("\\'; DROP"), "E'\\\\''; DROP'");
    }

    #[tokio::test]
    async fn missing_socket_is_a_connection_error() {
        let dir = tempfile::tempdir().unwrap();
        let password = crate::auth::credentials::Password::new("x").unwrap();
        let target = LocalTarget {
            socket_dir: dir.path().to_owned(),
            port: 1,
            login: Login::new("admin", password).unwrap(),
            dbname: "postgres".into(),
            fallback: LoginFallback::new(15),
        };
        let opened = Connection::open(&target, Duration::from_secs(5)).await;
        let Err(error) = opened else { panic!("connected to a missing socket") };
        assert!(
            matches!(&error, Error::ConnectionLost(reason) if reason.contains("No such file")),
            "{error}"
        );
    }
}
