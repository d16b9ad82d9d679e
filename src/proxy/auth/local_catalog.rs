//! The proxy's own superuser connection to the local member, which reads password verifiers and
//! other catalog data.
//!
//! One task owns the connection and runs one query at a time. While the member is unreachable,
//! [`remote_catalog`] reads the verifiers. If that fails too, clients authenticate with their server
//! directly, and their sessions cannot migrate.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use quorate_host::fs;
use quorate_pgwire::frames::{HEADER_BYTES, message};
use quorate_pgwire::protocol::{backend, frontend};
use quorate_pgwire::quote;
use quorate_types::lock::MutexExt;
use quorate_types::{Lsn, hex};
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::net::UnixStream;
use tokio::sync::{mpsc, oneshot};
use tokio::time::{Instant, sleep, timeout};
use tracing::{debug, info, warn};

use crate::auth::credentials::{CredentialRegistry, RoleId, Verifier};
use crate::auth::hba::MemberRules;
use crate::auth::login::{LoginFailure, LoginSecret, log_in, parse_data_row};
use crate::auth::remote_catalog::{self, FallbackServer};
use crate::frontend::startup;
use crate::message_stream::MessageStream;
use crate::session::relay::Row;

/// Timeout for one catalog query on the local member, including any time to connect.
pub(super) const QUERY_TIMEOUT: Duration = Duration::from_secs(2);
/// Timeout for the probe of a member that hangs. An overloaded one needs long for a login.
const PROBE_TIMEOUT: Duration = Duration::from_secs(30);
/// Time for which catalog queries fail immediately after the local member was found unreachable.
pub(super) const RETRY_BACKOFF: Duration = Duration::from_secs(1);
/// Maximum number of cached SCRAM verifiers. The cache is cleared when it is full.
const CACHED_MAX: usize = 10_000;
/// Maximum number of catalog queries queued for the local member. Further ones fail at once.
const QUEUED_MAX: usize = 1000;
/// Maximum size in bytes of one row in the result of a catalog query.
const ROW_BYTES_MAX: usize = 16 << 20;
/// Maximum wait for a member whose role memberships may be outdated.
const MEMBERSHIP_TIMEOUT: Duration = Duration::from_secs(1);
/// Bounds of the interval at which replay is polled. It grows with the wait.
const POLL_INTERVAL_MIN: Duration = Duration::from_millis(1);
const POLL_INTERVAL_MAX: Duration = Duration::from_millis(10);
/// The LSN up to which a server's catalogs are visible.
pub(super) const VISIBLE_LSN: &str = "CASE WHEN pg_catalog.pg_is_in_recovery() \
    THEN pg_catalog.pg_last_wal_replay_lsn() ELSE pg_catalog.pg_current_wal_flush_lsn() END";
/// Whether the local member's own WAL is the cluster's. A standby that was promoted manually has the
/// cluster's catalogs only up to its last replay LSN.
pub(crate) const IS_PRIMARY: &str = "(NOT pg_is_in_recovery() \
    AND coalesce(current_setting('quorate.role', true), '') NOT IN ('standby', 'sealed'))";
/// Selects the end of the WAL that a standby has received and not replayed, and whether replay is
/// held on purpose.
const BACKLOG: &str = "SELECT lsn, EXISTS (SELECT FROM pg_stat_activity \
    WHERE wait_event IN ('RecoveryPause', 'RecoveryApplyDelay')) FROM pg_last_wal_receive_lsn() lsn \
    WHERE pg_is_in_recovery() AND lsn > pg_last_wal_replay_lsn()";
/// Whether a backlog may be more than ordinary lag, which `max_standby_streaming_delay` limits to 30 s.
const IS_OUTDATED: &str = "CASE WHEN pg_is_in_recovery() THEN pg_is_wal_replay_paused() \
    OR (pg_last_xact_replay_timestamp() > now() - interval '1 min') IS NOT TRUE END";

/// Settings of the proxy's superuser connection for catalog queries. They override `ALTER ROLE ...
/// SET` and `ALTER DATABASE ... SET`.
const SETTINGS: [(&str, &str); 10] = [
    ("search_path", "pg_catalog, pg_temp"),
    ("role", "none"),
    // No conversion: names are compared with the bytes of startup messages.
    ("client_encoding", "SQL_ASCII"),
    ("standard_conforming_strings", "on"),
    // A standby refuses serializable transactions.
    ("default_transaction_isolation", "read committed"),
    // Stops a query that the proxy has abandoned, so that backends do not pile up behind a lock.
    ("statement_timeout", "5s"),
    ("lock_timeout", "0"),
    ("idle_in_transaction_session_timeout", "0"),
    ("jit", "off"),
    ("application_name", "hanode proxy"),
];
/// Query that disables the session timeouts of newer PostgreSQL versions. Older servers do not know
/// these settings and would refuse them in a startup message.
const DISABLE_NEWER_TIMEOUTS: &str = "SELECT set_config(name, '0', false) FROM pg_settings \
                                      WHERE name IN ('idle_session_timeout', 'transaction_timeout')";

/// Connection settings for the server from which SCRAM verifiers are read.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct VerifierSource {
    /// Path of the server's Unix socket.
    pub socket: PathBuf,
    /// Name of the superuser as which the proxy reads SCRAM verifiers.
    pub user: String,
    /// A password file with the superuser's password in its first line.
    pub passfile: PathBuf,
}

impl VerifierSource {
    pub(super) async fn read_password(&self) -> Result<String, QueryError> {
        // A hung disk must not block clients.
        let path = self.passfile.clone();
        let password = tokio::task::spawn_blocking(move || password(&path)).await;
        password.map_err(io::Error::other)?.map_err(QueryError::Login)
    }

    pub(super) fn startup_packet(&self, more_settings: &[(&str, &str)]) -> Vec<u8> {
        let identity = [("user", self.user.as_str()), ("database", "postgres")];
        startup::encode_packet(&[&identity[..], &SETTINGS, more_settings].concat())
    }
}

pub(super) struct QueryRequest {
    pub(super) sql: String,
    pub(super) reply: oneshot::Sender<Option<Vec<Row>>>,
}

impl QueryRequest {
    /// Waits for the result of a query, if `enqueue` accepts it.
    async fn run(sql: String, enqueue: impl FnOnce(Self) -> bool) -> Option<Vec<Row>> {
        let (reply, result) = oneshot::channel();
        enqueue(Self { sql, reply }).then_some(())?;
        // The wait in the queue counts too.
        timeout(2 * QUERY_TIMEOUT, result).await.ok()?.ok()?
    }
}

/// Handle for reading SCRAM verifiers and other catalog data over the proxy's superuser connection
/// to the local member.
#[derive(Debug, Clone)]
pub(crate) struct LocalCatalog {
    requests: mpsc::Sender<QueryRequest>,
    remote_requests: mpsc::Sender<(FallbackServer, QueryRequest)>,
    shared: Arc<CatalogCache>,
}

#[derive(Debug, Default)]
struct CatalogCache {
    cache: Mutex<BTreeMap<String, Password>>,
    credentials: Arc<CredentialRegistry>,
    hba: MemberRules,
}

/// A role's password that has not expired.
#[derive(Debug, Clone)]
pub(crate) struct Password {
    pub(crate) role: RoleId,
    pub(crate) verifier: Verifier,
    pub(crate) can_login: bool,
}

/// How current the local member's catalogs are.
#[derive(Debug, Clone, Copy)]
pub(crate) struct WalProgress {
    /// On a primary, its flush LSN.
    pub(crate) replayed: Lsn,
    /// `None` for a standby that does not stream, and so may be any distance behind.
    pub(crate) received: Option<Lsn>,
}

/// Error for a catalog lookup that failed because the PostgreSQL server on the proxy's host is
/// unreachable.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Unavailable;

impl LocalCatalog {
    /// Returns a handle for catalog queries on the local member, and the task that owns the
    /// connection and runs them.
    pub(crate) fn new(source: VerifierSource) -> (Self, impl Future<Output = ()> + Send) {
        let (requests, queue) = mpsc::channel(QUEUED_MAX);
        let (remote_requests, remote_queue) = mpsc::channel(QUEUED_MAX);
        let remote = remote_catalog::serve_queries(source.clone(), remote_queue);
        let connection =
            CatalogConnection { source, server: None, failed_at: None, is_hung: false };
        let handle = Self { requests, remote_requests, shared: Arc::default() };
        let catalog = handle.clone();
        (handle, async move {
            tokio::join!(connection.run(queue), remote, catalog.credentials().monitor(&catalog));
        })
    }

    pub(crate) fn credentials(&self) -> &Arc<CredentialRegistry> {
        &self.shared.credentials
    }

    pub(crate) fn hba(&self) -> &MemberRules {
        &self.shared.hba
    }

    /// Runs one simple query as the superuser, in database `postgres`, with `search_path =
    /// pg_catalog`. Returns `None` if the member is unreachable or the query fails. The query must
    /// be safe to run twice.
    pub(crate) async fn query(&self, sql: String) -> Option<Vec<Row>> {
        QueryRequest::run(sql, |request| self.requests.try_send(request).is_ok()).await
    }

    /// Like [`Self::query`], but then tries `fallback`.
    pub(crate) async fn query_with_fallback(
        &self,
        fallback: &FallbackServer,
        sql: String,
    ) -> Option<Vec<Row>> {
        match self.query(sql.clone()).await {
            Some(rows) => Some(rows),
            None => self.query_at(fallback, sql).await,
        }
    }

    async fn query_at(&self, server: &FallbackServer, sql: String) -> Option<Vec<Row>> {
        let enqueue = |request| self.remote_requests.try_send((server.clone(), request)).is_ok();
        QueryRequest::run(sql, enqueue).await
    }

    /// Reads a role's password from `server`, when the local member has yet to replay it.
    pub(crate) async fn password_at(
        &self,
        server: &FallbackServer,
        user: &str,
    ) -> Option<Password> {
        parse_password(&self.query_at(server, password_query(user)).await?)
    }

    /// Returns the password of a role, whether or not the role may log in. With `may_be_old`, the
    /// last one that was read stands in for a member that does not answer. That and `fallback` are
    /// only for a login that the server checks too.
    pub(crate) async fn password(
        &self,
        user: &str,
        may_be_old: bool,
        fallback: Option<&FallbackServer>,
    ) -> Result<Option<Password>, Unavailable> {
        let mut rows = self.query(password_query(user)).await;
        if rows.is_none() {
            if may_be_old && let Some(cached) = self.shared.cache.lock_unpoisoned().get(user) {
                return Ok(Some(cached.clone()));
            }
            rows = self.query_at(fallback.ok_or(Unavailable)?, password_query(user)).await;
        }
        let found = rows.as_deref().map(parse_password);
        let mut cache = self.shared.cache.lock_unpoisoned();
        match &found {
            Some(Some(password)) => {
                if cache.len() >= CACHED_MAX {
                    cache.clear();
                }
                cache.insert(user.to_owned(), password.clone());
            }
            Some(None) => _ = cache.remove(user),
            None => {}
        }
        found.ok_or(Unavailable)
    }

    /// Removes a user's SCRAM verifier from the cache, after a server has shown it to be outdated.
    pub(crate) fn forget(&self, user: &str) {
        self.shared.cache.lock_unpoisoned().remove(user);
    }

    /// Returns those of the roles that can log in, each with its password unless that has expired.
    pub(crate) async fn role_verifiers(
        &self,
        oids: &[u32],
    ) -> Option<BTreeMap<RoleId, Option<Verifier>>> {
        let oids: Vec<String> = oids.iter().map(u32::to_string).collect();
        let condition = format!("rolcanlogin AND oid = ANY ('{{{}}}')", oids.join(","));
        let rows = self.query(roles_query(&condition)).await?;
        Some(rows.iter().filter_map(parse_role).map(|(id, verifier, _)| (id, verifier)).collect())
    }

    /// The role itself and all roles of which it is a member, directly or not. Being a superuser
    /// adds none. `None` if the member is down or far behind.
    pub(crate) async fn memberships(&self, user: &str) -> Option<BTreeSet<Vec<u8>>> {
        self.await_backlog(format!("{BACKLOG} AND {IS_OUTDATED}")).await?;
        let sql = format!(
            "WITH RECURSIVE roles (oid) AS (SELECT oid FROM pg_authid WHERE rolname = {} \
             UNION SELECT roleid FROM pg_auth_members JOIN roles ON member = roles.oid) \
             SELECT rolname FROM pg_authid JOIN roles USING (oid)",
            quote::literal(user)
        );
        let mut rows = self.query(sql.clone()).await?;
        if rows.is_empty() {
            // A new role can log in before this member has it, and a rule may reject its group.
            self.await_backlog(BACKLOG.to_owned()).await?;
            rows = self.query(sql).await?;
        }
        Some(rows.into_iter().flatten().flatten().collect())
    }

    pub(crate) async fn wal_progress(&self) -> Option<WalProgress> {
        let sql = format!(
            "SELECT lsn, CASE WHEN {IS_PRIMARY} THEN lsn \
             WHEN (pg_stat_get_wal_receiver()).status = 'streaming' \
             THEN pg_last_wal_receive_lsn() END FROM coalesce({visible}) lsn",
            visible = local_visible_lsn()
        );
        let row = self.query(sql).await?.pop()?;
        let lsn = |column: usize| parse_lsn(row.get(column)?.as_deref()?);
        Some(WalProgress { replayed: lsn(0)?, received: lsn(1) })
    }

    /// Waits up to `limit` until the member has replayed what it has received. `None` if it has not,
    /// or does not stream.
    pub(crate) async fn await_received_wal(&self, limit: Duration) -> Option<()> {
        let WalProgress { replayed, received } = self.wal_progress().await?;
        match received? {
            received if replayed >= received => Some(()),
            received => self.wait_for_replay(received, limit).await.ok(),
        }
    }

    /// Waits for the replay of the LSN that `sql` selects, if any.
    async fn await_backlog(&self, sql: String) -> Option<()> {
        let row = self.query(sql).await?.pop().unwrap_or_default();
        let [Some(lsn), is_held] = &row[..] else { return Some(()) };
        (is_held.as_deref() == Some(b"f")).then_some(())?;
        self.await_replay_within(parse_lsn(lsn)?, MEMBERSHIP_TIMEOUT).await.ok()
    }

    /// Like [`Self::wait_for_replay`], but also abandons a query at `limit`.
    pub(super) async fn await_replay_within(
        &self,
        lsn: Lsn,
        limit: Duration,
    ) -> Result<(), Unavailable> {
        timeout(limit, self.wait_for_replay(lsn, limit)).await.unwrap_or(Err(Unavailable))
    }

    /// Waits until the member's catalogs include `lsn`. No query begins after `limit`, but one that
    /// is running completes, so that a short limit does not fail on a member that is only busy.
    pub(crate) async fn wait_for_replay(
        &self,
        lsn: Lsn,
        limit: Duration,
    ) -> Result<(), Unavailable> {
        // A flush that ends at a page boundary can cut a record, for whose rest replay then waits.
        let sql = format!(
            "SELECT {visible} >= lsn, CASE WHEN (lsn - '0/0'::pg_lsn) % 8192 = 0 \
             AND pg_last_wal_receive_lsn() >= lsn THEN EXISTS (SELECT FROM pg_stat_activity \
             WHERE backend_type = 'startup' \
             AND wait_event IN ('RecoveryWalStream', 'RecoveryRetrieveRetryInterval')) END \
             FROM CAST('{lsn}' AS pg_lsn) lsn",
            visible = local_visible_lsn()
        );
        let (started, mut waiting_since) = (Instant::now(), None);
        loop {
            let row = self.query(sql.clone()).await.and_then(|mut rows| rows.pop());
            let Some([has_replayed, is_waiting]) = row.as_deref() else { return Err(Unavailable) };
            waiting_since = (is_waiting.as_deref() == Some(b"t"))
                .then(|| waiting_since.unwrap_or_else(Instant::now));
            // At first, replay may not have woken up yet.
            if has_replayed.as_deref() == Some(b"t")
                || waiting_since.is_some_and(|since| since.elapsed() >= POLL_INTERVAL_MAX)
            {
                return Ok(());
            }
            if started.elapsed() >= limit {
                return Err(Unavailable);
            }
            sleep((started.elapsed() / 4).clamp(POLL_INTERVAL_MIN, POLL_INTERVAL_MAX)).await;
        }
    }

    /// Reads the first 512 bytes of a member's `pg_control`, which is the part in use.
    pub(crate) async fn control_file(&self, fallback: &FallbackServer) -> Option<Vec<u8>> {
        let sql = "SELECT encode(pg_read_binary_file('global/pg_control', 0, 512), 'hex')";
        let mut rows = self.query_with_fallback(fallback, sql.to_owned()).await?;
        unhex(&rows.pop()?.pop()??)
    }
}

/// Like [`VISIBLE_LSN`], for the local member, whose role no login has checked.
fn local_visible_lsn() -> String {
    format!(
        "CASE WHEN {IS_PRIMARY} THEN pg_current_wal_flush_lsn() ELSE pg_last_wal_replay_lsn() END"
    )
}

/// Selects roles, their valid passwords, and whether they have `LOGIN`.
fn roles_query(condition: &str) -> String {
    format!(
        "SELECT oid, rolname, CASE WHEN rolvaliduntil IS NULL OR rolvaliduntil > now() \
         THEN rolpassword END, rolcanlogin FROM pg_authid WHERE {condition}"
    )
}

fn parse_role(row: &Row) -> Option<(RoleId, Option<Verifier>, bool)> {
    let text = |column: usize| std::str::from_utf8(row.get(column)?.as_deref()?).ok();
    let id = RoleId { oid: text(0)?.parse().ok()?, name: text(1)?.to_owned() };
    Some((id, text(2).and_then(Verifier::parse), text(3)? == "t"))
}

fn password_query(user: &str) -> String {
    roles_query(&format!("rolname = {}", quote::literal(user)))
}

fn parse_password(rows: &[Row]) -> Option<Password> {
    let (role, verifier, can_login) = parse_role(rows.last()?)?;
    Some(Password { role, verifier: verifier?, can_login })
}

pub(crate) fn parse_lsn(text: &[u8]) -> Option<Lsn> {
    str::from_utf8(text).ok()?.parse().ok()
}

/// Decodes the result of `encode(..., 'hex')`.
pub(crate) fn unhex(text: &[u8]) -> Option<Vec<u8>> {
    hex::decode(std::str::from_utf8(text).ok()?)
}

#[derive(Debug, thiserror::Error)]
pub(crate) enum QueryError {
    /// The server rejected the query. The connection is still usable.
    #[error("{0}")]
    Rejected(String),
    #[error(transparent)]
    Io(#[from] io::Error),
    #[error("{0}")]
    Login(String),
    #[error("timed out after {} s", QUERY_TIMEOUT.as_secs())]
    Timeout,
}

struct CatalogConnection {
    source: VerifierSource,
    server: Option<MessageStream<UnixStream>>,
    /// When the proxy last found the local PostgreSQL server unreachable; `None` once it has
    /// answered again.
    failed_at: Option<Instant>,
    /// Whether the last attempt to query the local member timed out.
    is_hung: bool,
}

impl CatalogConnection {
    async fn run(mut self, mut queue: mpsc::Receiver<QueryRequest>) {
        while let Some(QueryRequest { sql, reply }) = queue.recv().await {
            if !reply.is_closed() {
                let _ = reply.send(self.handle_query(&sql, QUERY_TIMEOUT).await);
            }
            // No login waits for a member that hangs: requests are dropped, and so fail, until it
            // answers a probe.
            while self.is_hung {
                let probe = async {
                    sleep(RETRY_BACKOFF).await;
                    self.handle_query("", PROBE_TIMEOUT).await
                };
                tokio::select! {
                    _ = probe => {}
                    () = async { while queue.recv().await.is_some() {} } => return,
                }
            }
        }
    }

    async fn handle_query(&mut self, sql: &str, limit: Duration) -> Option<Vec<Row>> {
        if self.failed_at.is_some_and(|at| at.elapsed() < RETRY_BACKOFF) {
            return None;
        }
        let result = timeout(limit, self.query(sql)).await;
        self.is_hung = result.is_err();
        match result.unwrap_or(Err(QueryError::Timeout)) {
            Ok(rows) => {
                if self.failed_at.take().is_some() {
                    info!("the local member is responding again");
                }
                Some(rows)
            }
            // One client's odd user name must not suspend the queries for all others.
            Err(QueryError::Rejected(error)) => {
                debug!(?error, "the local member rejected a catalog query");
                None
            }
            Err(error) => {
                if self.failed_at.replace(Instant::now()).is_none() {
                    let socket = self.source.socket.display();
                    warn!(%socket, %error, "could not read password verifiers from the local member");
                }
                None
            }
        }
    }

    async fn query(&mut self, sql: &str) -> Result<Vec<Row>, QueryError> {
        query_reconnecting(&mut self.server, connect(&self.source), sql).await
    }
}

/// Runs a query on `kept`, or on a new connection if that has been closed since its last use. Keeps
/// the connection if it remains usable. The caller sets the deadline.
pub(super) async fn query_reconnecting<S>(
    kept: &mut Option<MessageStream<S>>,
    connect: impl Future<Output = Result<MessageStream<S>, QueryError>>,
    sql: &str,
) -> Result<Vec<Row>, QueryError>
where
    S: AsyncRead + AsyncWrite + Unpin,
{
    let is_lost = |result: &Result<_, _>| matches!(result, Err(QueryError::Io(_)));
    if let Some(mut server) = kept.take() {
        let result = simple_query(&mut server, sql).await;
        if !is_lost(&result) {
            *kept = Some(server);
            return result;
        }
    }
    let mut server = connect.await?;
    let result = simple_query(&mut server, sql).await;
    *kept = (!is_lost(&result)).then_some(server);
    result
}

/// Runs a simple query on an idle connection. The caller sets the deadline.
pub(crate) async fn simple_query<S>(
    server: &mut MessageStream<S>,
    sql: &str,
) -> Result<Vec<Row>, QueryError>
where
    S: AsyncRead + AsyncWrite + Unpin,
{
    let mut rows = Vec::new();
    simple_query_into(server, sql, &mut rows).await.map(|()| rows)
}

/// Like [`simple_query`], but the caller also gets the rows that precede an error.
pub(super) async fn simple_query_into<S>(
    server: &mut MessageStream<S>,
    sql: &str,
    rows: &mut Vec<Row>,
) -> Result<(), QueryError>
where
    S: AsyncRead + AsyncWrite + Unpin,
{
    server.send(&message(frontend::QUERY, &[sql.as_bytes(), b"\0"].concat())).await?;
    let mut error = None;
    loop {
        let (tag, reply) = server.read_message_limited(ROW_BYTES_MAX).await?;
        match tag {
            backend::READY_FOR_QUERY => return error.map_or(Ok(()), Err),
            backend::ERROR_RESPONSE => {
                error = Some(QueryError::Rejected(LoginFailure::ServerError(reply).to_string()));
            }
            backend::DATA_ROW => {
                let values = parse_data_row(&reply[HEADER_BYTES..]).into_iter();
                rows.push(values.map(|value| value.map(<[u8]>::to_vec)).collect());
            }
            _ => {}
        }
    }
}

async fn connect(source: &VerifierSource) -> Result<MessageStream<UnixStream>, QueryError> {
    let secret = LoginSecret::Password(source.read_password().await?);
    let mut server = match start_session(source, &secret, &[]).await? {
        Ok(server) => server,
        // A login trigger may have failed. Older servers reject this setting.
        Err(first) => {
            let second = start_session(source, &secret, &[("event_triggers", "off")]).await?;
            second.map_err(|_| QueryError::Login(first.to_string()))?
        }
    };
    simple_query(&mut server, DISABLE_NEWER_TIMEOUTS).await?;
    Ok(server)
}

/// The inner error is one that the server has raised after authentication.
async fn start_session(
    source: &VerifierSource,
    secret: &LoginSecret,
    more_settings: &[(&str, &str)],
) -> Result<Result<MessageStream<UnixStream>, LoginFailure>, QueryError> {
    let mut server = MessageStream::from_stream(fs::connect_stream(&source.socket)?);
    server.send(&source.startup_packet(more_settings)).await?;
    log_in(&mut server, secret).await.map_err(|failure| QueryError::Login(failure.to_string()))?;
    Ok(await_ready(&mut server).await?.map(|()| server))
}

/// Reads the messages that follow AuthenticationOk. The inner error is the server's.
pub(super) async fn await_ready<S>(
    server: &mut MessageStream<S>,
) -> io::Result<Result<(), LoginFailure>>
where
    S: AsyncRead + AsyncWrite + Unpin,
{
    loop {
        match server.read_message().await? {
            (backend::READY_FOR_QUERY, _) => return Ok(Ok(())),
            (backend::ERROR_RESPONSE, reply) => return Ok(Err(LoginFailure::ServerError(reply))),
            _ => {}
        }
    }
}

/// The password in the first line of a password file (PostgreSQL manual, section 34.16).
fn password(path: &Path) -> Result<String, String> {
    let text = fs::read_own_to_string(path).map_err(|e| format!("{}: {e}", path.display()))?;
    let line = text.lines().find(|line| !line.starts_with('#')).unwrap_or_default();
    let (mut field, mut out, mut characters) = (0, String::new(), line.chars());
    while let Some(c) = characters.next() {
        let escaped = c == '\\';
        let c = if escaped { characters.next().unwrap_or(c) } else { c };
        match c {
            ':' if !escaped && field < 4 => field += 1,
            c if field == 4 => out.push(c),
            _ => {}
        }
    }
    match out.is_empty() {
        true => Err(format!("{}: the file contains no password", path.display())),
        false => Ok(out),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_password_file_is_read_as_libpq_does() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("pgpass");
        let read = |text: &str| {
            std::fs::write(&path, text).unwrap();
            password(&path)
        };
        assert_eq!(read("# why\n*:*:*:postgres:a\\:b\\\\c\n").as_deref(), Ok("a:b\\c"));
        assert_eq!(read("/run/x:5432:*:postgres:secret").as_deref(), Ok("secret"));
        assert!(read("*:*:*:postgres:").is_err() && read("").is_err());
    }
}
