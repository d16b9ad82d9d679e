//! One server connection of a pool.

use std::future::poll_fn;
use std::sync::Arc;
use std::task::Poll;
use std::thread::{self, ThreadId};
use std::time::Duration;

use quorate_pgwire::frames::{self, HEADER_BYTES};
use quorate_pgwire::protocol::backend;
use tokio::time::timeout;

use super::catalog::PoolCatalog;
use super::inspect::begin_catalog_query;
use super::internal::{self, InternalStatement};
use super::parameters::ReportedParameters;
use super::session_state::{BackendState, Isolation};
use super::slot::{Slot, SlotUsage};
use crate::auth::credentials::Credentials;
use crate::auth::login::{AuthenticatedBackend, LoginDefaults, LoginFailure, ServerRole};
use crate::backend::connector::BackendConnector;
use crate::frontend::startup::{CancelKey, StartupMessage};
use crate::message_stream::MessageStream;
use crate::reasons::DiscardReason;
use crate::session::buffer::{READ_BUFFER, poll_read_some};

/// Timeout for opening a connection.
pub(super) const OPEN_TIMEOUT: Duration = Duration::from_secs(10);
/// Maximum time for which a closed idle connection still counts against the limits while its
/// backend exits.
pub(super) const CLOSE_TIMEOUT: Duration = Duration::from_secs(5);

/// Query for the properties of a session that are fixed at login, such as its role and database.
const IDENTITY_QUERY: &str = "SELECT concat(usesysid, '/', datid), \
    concat(current_setting('is_superuser'), ARRAY(SELECT setconfig::text FROM pg_db_role_setting \
      WHERE setrole IN (0, usesysid) AND setdatabase IN (0, datid) ORDER BY setdatabase, setrole)), \
    current_setting('role'), current_setting('default_transaction_isolation'), current_setting('is_superuser'), \
    EXISTS (SELECT FROM pg_event_trigger WHERE evtevent = 'login' AND evtenabled <> 'D') \
    FROM pg_stat_get_activity(pg_backend_pid())";

/// The startup message, role, database and default settings of a pooled connection. Connections of
/// one class are interchangeable after a session reset.
#[derive(Debug, PartialEq, Eq)]
pub(super) struct ConnectionClass {
    /// The startup message.
    pub(super) start: Arc<StartupMessage>,
    /// The OIDs of the role and the database. Their names can be reused.
    pub(super) objects: Vec<u8>,
    /// Superuser status, and the settings of the role and the database.
    defaults: Vec<u8>,
    /// Whether a login event trigger applies. It may have given the session any state, and has to
    /// fire for every client, with all of its startup parameters.
    pub(super) has_login_trigger: bool,
}

impl ConnectionClass {
    pub(super) fn with_start(&self, start: Arc<StartupMessage>) -> Self {
        Self { start, objects: self.objects.clone(), defaults: self.defaults.clone(), ..*self }
    }

    /// The class of a connection that has not logged in yet.
    pub(super) fn unknown(start: &StartupMessage) -> Self {
        Self {
            start: Arc::new(start.clone()),
            objects: Vec::new(),
            defaults: Vec::new(),
            has_login_trigger: false,
        }
    }
}

/// The properties of a newly opened server session that are fixed at login, as queried from that
/// session.
#[derive(Debug)]
pub(super) struct SessionIdentity {
    pub(super) class: Arc<ConnectionClass>,
    pub(super) isolation: Isolation,
    role: Vec<u8>,
    is_superuser: bool,
}

impl SessionIdentity {
    /// Queries a newly opened session for the properties that its login has fixed, such as role and
    /// database. `applied` is a [`LoginDefaults::fingerprint`]. The caller sets the deadline.
    pub(super) async fn query(
        wire: &mut MessageStream,
        backend: &mut BackendState,
        start: &Arc<StartupMessage>,
        applied: &[u8],
    ) -> Result<Self, LoginFailure> {
        let mut batch = begin_catalog_query(&mut backend.internal);
        let result_index =
            batch.execute(&mut backend.internal, InternalStatement::Once, IDENTITY_QUERY, &[]);
        batch.commit(&mut backend.internal);
        let results = match internal::run(wire, backend, batch, &mut Vec::new()).await {
            Ok(results) => Some(results),
            Err(internal::Error::Statement(_)) => None,
            Err(internal::Error::Connection(failure)) => {
                return Err(LoginFailure::TryNextServer(failure.to_string()));
            }
        };
        let value =
            |column| results.as_ref().and_then(|results| results.value(result_index, column));
        let has_login_trigger = value(5) == Some(b"t");
        // A trigger may set other values at each login, and its connection is never passed on.
        let applied = if has_login_trigger { &[][..] } else { applied };
        let class = ConnectionClass {
            start: start.clone(),
            objects: value(0).unwrap_or_default().to_vec(),
            defaults: [value(1).unwrap_or_default(), applied].concat(),
            has_login_trigger,
        };
        Ok(Self {
            class: Arc::new(class),
            isolation: value(3).map_or(Isolation::Other, Isolation::parse),
            role: value(2).unwrap_or(b"none").to_vec(),
            is_superuser: value(4) == Some(b"on"),
        })
    }
}

/// Address and credentials for opening a server connection.
#[derive(Clone, Copy)]
pub(super) struct ConnectTarget<'a> {
    pub(super) connector: &'a BackendConnector,
    pub(super) address: &'a str,
    /// The server's epoch; `None` for a standby.
    pub(super) epoch: Option<u64>,
    /// See [`crate::routing::cluster::RouteSnapshot::generation`].
    pub(super) generation: u64,
    pub(super) start: &'a Arc<StartupMessage>,
    pub(super) keys: &'a Credentials,
}

/// A session that has just logged in.
#[derive(Debug)]
pub(super) struct NewSession {
    pub(super) login: AuthenticatedBackend,
    pub(super) backend: BackendState,
    pub(super) identity: SessionIdentity,
}

impl NewSession {
    /// Logs in, and checks that the member has the expected role.
    pub(super) async fn open(target: ConnectTarget<'_>) -> Result<Self, LoginFailure> {
        let open = async {
            let authenticated =
                target.connector.log_in(target.address, target.start, target.keys).await;
            if target.epoch.is_some()
                && authenticated.as_ref().is_err_and(LoginFailure::is_unauthorized)
            {
                target.keys.note_refusal_by_primary();
            }
            let authenticated = authenticated?;
            let reason = match (target.epoch, authenticated.role) {
                (Some(_), ServerRole::Primary) | (None, ServerRole::Standby) => {
                    return Self::from_login(authenticated, target.start).await;
                }
                (Some(_), _) => "the server does not accept writes yet",
                (None, _) => "the server is no longer a standby",
            };
            Err(LoginFailure::TryNextServer(reason.to_owned()))
        };
        timeout(OPEN_TIMEOUT, open).await.unwrap_or_else(|_| Err(timed_out()))
    }

    /// Wraps an authenticated connection and queries its identity. The caller sets the deadline.
    pub(super) async fn from_login(
        mut authenticated: AuthenticatedBackend,
        start: &Arc<StartupMessage>,
    ) -> Result<Self, LoginFailure> {
        let parameters = ReportedParameters::from_messages(&authenticated.startup_messages);
        let mut backend = BackendState { parameters, ..BackendState::default() };
        let applied = authenticated.identity.as_ref().map(|it| it.defaults.fingerprint(start));
        let (server, applied) = (&mut authenticated.server, applied.unwrap_or_default());
        let identity = SessionIdentity::query(server, &mut backend, start, &applied).await?;
        Ok(Self { login: authenticated, backend, identity })
    }

    pub(super) fn defaults(&self) -> Arc<LoginDefaults> {
        self.login.identity.as_ref().map(|identity| identity.defaults.clone()).unwrap_or_default()
    }

    /// Disconnects, and waits until the backend has exited.
    pub(super) async fn close(mut self) {
        let _ = timeout(CLOSE_TIMEOUT, self.login.server.terminate()).await;
    }
}

pub(super) fn timed_out() -> LoginFailure {
    LoginFailure::TryNextServer("timed out waiting for the server's response".to_owned())
}

/// A server connection. It counts against its pool's limits until it is dropped.
#[derive(Debug)]
pub(super) struct PooledServer {
    pub(super) wire: MessageStream,
    pub(super) backend: BackendState,
    pub(super) class: Arc<ConnectionClass>,
    pub(super) catalog: Arc<PoolCatalog>,
    /// The server's epoch; `None` for a standby.
    pub(super) epoch: Option<u64>,
    /// See [`crate::routing::cluster::RouteSnapshot::generation`].
    pub(super) generation: u64,
    pub(super) cancel_key: Option<CancelKey>,
    pub(super) keys: Credentials,
    pub(super) initial_role: Vec<u8>,
    /// The `session_authorization` that the server reported when this connection was opened.
    pub(super) initial_user: Vec<u8>,
    pub(super) is_superuser: bool,
    /// The client that last used this server connection.
    pub(super) last_client: Option<u64>,
    /// Why the connection, once used, may have session state that no reset removes. It is then
    /// closed instead of passed to another client.
    pub(super) taint: Option<DiscardReason>,
    /// SQL text of the query that summarizes the session state, built for this server's version.
    pub(super) summary_sql: Option<Arc<str>>,
    /// The thread whose runtime polls the socket.
    pub(super) home_thread: ThreadId,
    pub(super) slot: Slot,
}

impl PooledServer {
    pub(super) fn new(session: NewSession, target: ConnectTarget<'_>, slot: Slot) -> Box<Self> {
        let NewSession { login: authenticated, backend, identity } = session;
        let pid = authenticated.key.as_ref().map_or(0, |key| key.pid);
        slot.status.backend.get_or_init(|| (pid, identity.class.clone()));
        slot.pool.counters.count_connect();
        Box::new(Self {
            wire: authenticated.server,
            // A session whose identity is unknown may belong to any role of that name.
            taint: match identity.class.objects.is_empty() {
                true => Some(DiscardReason::UnknownState),
                false => identity.class.has_login_trigger.then_some(DiscardReason::LoginTrigger),
            },
            catalog: slot.pool.catalogs.of(&identity.class),
            class: identity.class,
            epoch: target.epoch,
            generation: target.generation,
            cancel_key: authenticated.key,
            keys: target.keys.clone(),
            initial_role: identity.role,
            initial_user: backend.parameters.get("session_authorization").to_vec(),
            is_superuser: identity.is_superuser,
            backend,
            last_client: None,
            summary_sql: None,
            home_thread: thread::current().id(),
            slot,
        })
    }

    /// Moves a free connection to this thread. Returns `None` if it has been closed, or has sent
    /// anything but a notice or ParameterStatus, so that no stale reply reaches the next client.
    pub(super) async fn claim_on_this_thread(mut self: Box<Self>) -> Option<Box<Self>> {
        let here = thread::current().id();
        if self.home_thread != here && !self.wire.stream.is_encrypted() {
            self.wire.stream = self.wire.stream.move_to_this_thread()?;
            self.home_thread = here;
        }
        poll_fn(|cx| {
            READ_BUFFER.with_borrow_mut(|buffer| {
                while let Poll::Ready(count) = poll_read_some(&mut self.wire.stream, cx, buffer) {
                    let Ok(count) = count else { return Poll::Ready(None) };
                    self.wire.unread.extend_from_slice(&buffer[..count]);
                }
                Poll::Ready(Some(()))
            })
        })
        .await?;
        while !self.wire.unread.is_empty() {
            let (tag, length) = frames::parse_header(&self.wire.unread).ok()??;
            match (tag, self.wire.unread.get(HEADER_BYTES..length)?) {
                (backend::PARAMETER_STATUS, body) => self.backend.update_parameter(body),
                (backend::NOTICE_RESPONSE, _) => {}
                _ => return None,
            }
            self.wire.unread.drain(..length);
        }
        Some(self)
    }

    /// Closes an idle connection in the background.
    pub(super) fn close(mut self: Box<Self>) {
        self.slot.status.set(SlotUsage::Closing);
        // Without a runtime the proxy is exiting, and dropping the connection is enough.
        if let Ok(runtime) = tokio::runtime::Handle::try_current() {
            runtime.spawn(async move {
                _ = timeout(CLOSE_TIMEOUT, self.wire.terminate()).await;
                drop(self)
            });
        }
    }
}
