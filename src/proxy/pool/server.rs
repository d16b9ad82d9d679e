//! One server connection of a pool.

use std::future::poll_fn;
use std::sync::Arc;
use std::task::Poll;
use std::thread::{self, ThreadId};
use std::time::Duration;

use quorate_pgwire::frames::{self, HEAD, message};
use quorate_pgwire::protocol::{backend as reply, frontend};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::time::timeout;

use super::inspect::begin_catalog_query;
use super::internal::{self, Internal};
use super::parameters::{APPLICATION_NAME, Parameters};
use super::session_state::{BackendState, Isolation};
use super::slot::{Slot, Usage};
use crate::flow::read;
use crate::login::{self, Entered, Failure, Role};
use crate::opening::{Key, Start};
use crate::reach::Reach;
use crate::scram::Keys;
use crate::wire::Wire;

/// Timeout for opening a connection.
pub(super) const OPEN_TIMEOUT: Duration = Duration::from_secs(10);
/// Maximum time for which a closed idle connection still counts against the limits while its
/// backend exits.
pub(super) const CLOSE_TIMEOUT: Duration = Duration::from_secs(5);

/// Query for the properties that a login fixes for the life of the session, as the session itself
/// sees them.
const IDENTITY: &str = "SELECT concat(usesysid, '/', datid), \
    concat(current_setting('is_superuser'), ARRAY(SELECT setconfig::text FROM pg_db_role_setting \
      WHERE setrole IN (0, usesysid) AND setdatabase IN (0, datid) ORDER BY setdatabase, setrole)), \
    current_setting('role'), current_setting('default_transaction_isolation'), current_setting('is_superuser'), \
    EXISTS (SELECT FROM pg_event_trigger WHERE evtevent = 'login' AND evtenabled <> 'D') \
    FROM pg_stat_get_activity(pg_backend_pid())";

/// Connections of one class are interchangeable after a reset.
#[derive(Debug, PartialEq, Eq)]
pub(super) struct Class {
    /// The startup message.
    pub(super) start: Arc<Start>,
    /// The OIDs of the role and the database. Their names can be reused.
    pub(super) objects: Vec<u8>,
    /// Superuser status, and the settings of the role and the database.
    defaults: Vec<u8>,
}

/// Properties that a new session reports about itself.
#[derive(Debug)]
pub(super) struct Identity {
    pub(super) class: Arc<Class>,
    pub(super) isolation: Isolation,
    role: Vec<u8>,
    is_superuser: bool,
    /// A login trigger may have given the session any state, and has to fire for every client.
    has_login_trigger: bool,
}

impl Identity {
    /// Queries a new session. The caller sets the deadline.
    pub(super) async fn of(
        wire: &mut Wire,
        backend: &mut BackendState,
        start: &Arc<Start>,
    ) -> Result<Self, Failure> {
        let mut batch = begin_catalog_query(&mut backend.internal);
        let asked = batch.execute(&mut backend.internal, Internal::Once, IDENTITY, &[]);
        batch.commit(&mut backend.internal);
        let results = match internal::run(wire, backend, batch, &mut Vec::new()).await {
            Ok(results) => Some(results),
            Err(internal::Error::Statement(_)) => None,
            Err(internal::Error::Connection(failure)) => {
                return Err(Failure::Elsewhere(failure.to_string()));
            }
        };
        let value = |column| results.as_ref().and_then(|results| results.value(asked, column));
        let class = Class {
            start: start.clone(),
            objects: value(0).unwrap_or_default().to_vec(),
            defaults: value(1).unwrap_or_default().to_vec(),
        };
        Ok(Self {
            class: Arc::new(class),
            isolation: value(3).map_or(Isolation::Other, Isolation::parse),
            role: value(2).unwrap_or(b"none").to_vec(),
            is_superuser: value(4) == Some(b"on"),
            has_login_trigger: value(5) == Some(b"t"),
        })
    }
}

/// Address and credentials for opening a server connection.
#[derive(Clone, Copy)]
pub(super) struct Target<'a> {
    pub(super) reach: &'a Reach,
    pub(super) address: &'a str,
    /// The epoch in which the member is primary; `None` for a standby.
    pub(super) epoch: Option<u64>,
    pub(super) start: &'a Arc<Start>,
    pub(super) keys: &'a Keys,
}

/// A session that has just logged in.
#[derive(Debug)]
pub(super) struct NewSession {
    pub(super) entered: Entered,
    pub(super) backend: BackendState,
    pub(super) identity: Identity,
}

impl NewSession {
    /// Logs in, and checks that the member has the expected role.
    pub(super) async fn open(target: Target<'_>) -> Result<Self, Failure> {
        let open = async {
            let wire = target.reach.begin(target.address, target.start).await?;
            let entered = login::again(wire, target.start, target.keys).await?;
            let wrong = match (target.epoch, entered.role) {
                (Some(_), Role::Primary) | (None, Role::Standby) => {
                    return Self::of(entered, target.start).await;
                }
                (Some(_), _) => "it does not accept writes yet",
                (None, _) => "it is no longer a standby",
            };
            Err(Failure::Elsewhere(wrong.to_owned()))
        };
        timeout(OPEN_TIMEOUT, open).await.unwrap_or_else(|_| Err(timed_out()))
    }

    /// Wraps an authenticated connection and queries its identity. The caller sets the deadline.
    pub(super) async fn of(mut entered: Entered, start: &Arc<Start>) -> Result<Self, Failure> {
        let parameters = Parameters::from_messages(&entered.greeting);
        let default_application = parameters.get(APPLICATION_NAME).to_vec();
        let mut backend =
            BackendState { parameters, default_application, ..BackendState::default() };
        let identity = Identity::of(&mut entered.server, &mut backend, start).await?;
        Ok(Self { entered, backend, identity })
    }

    /// Disconnects, and waits until the backend has exited.
    pub(super) async fn close(mut self) {
        let _ = timeout(CLOSE_TIMEOUT, terminate(&mut self.entered.server)).await;
    }
}

pub(super) fn timed_out() -> Failure {
    Failure::Elsewhere("it does not respond in time".to_owned())
}

/// Ends an idle session, and returns once the backend has closed its socket. By then it has rolled back, released its
/// locks and left `pg_stat_activity`. The caller sets the deadline.
pub(super) async fn terminate(wire: &mut Wire) {
    let _ = wire.send(&message(frontend::TERMINATE, b"")).await;
    let _ = wire.stream.shutdown().await;
    let mut discarded = vec![0; 1024];
    while matches!(wire.stream.read(&mut discarded).await, Ok(1..)) {}
}

/// A server connection. It counts against its pool's limits until it is dropped.
#[derive(Debug)]
pub(super) struct Server {
    pub(super) wire: Wire,
    pub(super) backend: BackendState,
    pub(super) class: Arc<Class>,
    /// The epoch in which the member is primary; `None` for a standby.
    pub(super) epoch: Option<u64>,
    pub(super) cancel_key: Option<Key>,
    pub(super) keys: Keys,
    pub(super) initial_role: Vec<u8>,
    /// The reported `session_authorization` of the new session.
    pub(super) initial_user: Vec<u8>,
    pub(super) is_superuser: bool,
    /// The client that has used it last.
    pub(super) last_client: Option<u64>,
    /// Once used, it may have state that no reset removes. It is then closed instead of passed on.
    pub(super) is_tainted: bool,
    /// The text of the summary query for this server's version.
    pub(super) summary_sql: Option<Arc<str>>,
    /// The thread whose runtime polls the socket.
    pub(super) home: ThreadId,
    pub(super) slot: Slot,
}

impl Server {
    pub(super) fn new(session: NewSession, target: Target<'_>, slot: Slot) -> Box<Self> {
        let NewSession { entered, backend, identity } = session;
        let pid = entered.key.as_ref().map_or(0, |key| key.pid);
        slot.status.backend.get_or_init(|| (pid, identity.class.clone()));
        slot.pool.counters.count_connect();
        Box::new(Self {
            wire: entered.server,
            // A session whose identity is unknown may belong to any role of that name.
            is_tainted: identity.has_login_trigger || identity.class.objects.is_empty(),
            class: identity.class,
            epoch: target.epoch,
            cancel_key: entered.key,
            keys: target.keys.clone(),
            initial_role: identity.role,
            initial_user: backend.parameters.get("session_authorization").to_vec(),
            is_superuser: identity.is_superuser,
            backend,
            last_client: None,
            summary_sql: None,
            home: thread::current().id(),
            slot,
        })
    }

    /// Moves a free connection to this thread. Returns `None` if it has been closed, or has sent
    /// anything but a notice or ParameterStatus, so that no stale reply reaches the next client.
    pub(super) async fn take_over(mut self: Box<Self>) -> Option<Box<Self>> {
        let here = thread::current().id();
        if self.home != here && !self.wire.stream.is_encrypted() {
            self.wire.stream = self.wire.stream.come_here()?;
            self.home = here;
        }
        let mut buffer = [0; 1024];
        while let Poll::Ready(count) =
            poll_fn(|cx| Poll::Ready(read(&mut self.wire.stream, cx, &mut buffer))).await
        {
            self.wire.rest.extend_from_slice(&buffer[..count.ok()?]);
        }
        while !self.wire.rest.is_empty() {
            let (tag, length) = frames::head(&self.wire.rest).ok()??;
            match (tag, self.wire.rest.get(HEAD..length)?) {
                (reply::PARAMETER_STATUS, body) => self.backend.parameters.update(body),
                (reply::NOTICE_RESPONSE, _) => {}
                _ => return None,
            }
            self.wire.rest.drain(..length);
        }
        Some(self)
    }

    /// Closes an idle connection in the background.
    pub(super) fn close(mut self: Box<Self>) {
        self.slot.status.set(Usage::Closing);
        // Without a runtime the proxy is exiting, and dropping the connection is enough.
        if let Ok(runtime) = tokio::runtime::Handle::try_current() {
            runtime.spawn(async move {
                _ = timeout(CLOSE_TIMEOUT, terminate(&mut self.wire)).await;
                drop(self)
            });
        }
    }
}
