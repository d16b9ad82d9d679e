//! Lifecycle of a client session: startup, server selection, login, and the relay loop.

pub(crate) mod buffer;
pub(crate) mod commit_guard;
mod described_types;
pub(crate) mod hidden_settings;
mod long_statement;
pub(crate) mod migration;
pub(crate) mod outdated_statement;
pub(crate) mod protocol_state;
mod reader_move;
mod reader_reconnect;
pub(crate) mod registry;
pub(crate) mod relay;
pub(crate) mod snapshot;
mod statements;
mod upgrade_move;

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use quorate_config::PrimaryReads;
use quorate_pgwire::error_response::ErrorResponse;
use quorate_pgwire::frames::message;
use quorate_pgwire::protocol::{backend, transaction_status};
use tokio::time::{Instant, sleep_until, timeout, timeout_at};
use tracing::debug;

use crate::auth::credentials::Credentials;
use crate::auth::delegation;
use crate::auth::login::{
    self, AuthenticatedBackend, ClientProof, LoginFailure, LoginIdentity, ServerRole,
};
use crate::backend::cancel::cancel;
use crate::backend::connector::BackendConnector;
use crate::frontend::handshake::{AcceptedClient, ClientRequest, FrontendConfig, accept_client};
use crate::frontend::startup::{CancelKey, ReplicationMode, StartupMessage};
use crate::frontend::tls_passthrough::TlsTunnel;
use crate::message_stream::MessageStream;
use crate::pool::{self, Pools, ScanRegistry, UnpooledSlot};
use crate::reasons::UnpooledReason;
use crate::recovery::{CommitProbe, ListenerState, LostServer, survives_promotion};
use crate::routing::cluster::{ClusterHandle, LoadGuard, ReadTarget, RouteSnapshot};
use crate::routing::routes::ServerEndpoint;
use crate::session::commit_guard::CommitGuard;
use crate::session::hidden_settings::Scanner;
use crate::session::registry::{ConnectionSlot, SessionRegistration, SessionRegistry, signals};
use crate::session::relay::{Relay, RelayEvent, Row};
use crate::session::snapshot::SessionSnapshot;
use crate::settings::PortKind;
use crate::sql::session_tracker::SessionTracker;
use crate::sql::stored_settings::ScanNumber;
use crate::stats::increment;

/// Delay before retrying an unavailable server.
pub(crate) const RETRY_BACKOFF: Duration = Duration::from_millis(50);
/// Maximum wait for the proxy's routing table to list a newly promoted server as the primary.
const PROMOTION_TIMEOUT: Duration = Duration::from_secs(2);
/// Delay before the proxy queries a session's state after a statement that may have changed it,
/// because more changes may follow.
const STATE_QUERY_DELAY: Duration = Duration::from_secs(1);
/// Timeout after which the proxy cancels its query for a session's state, because the client's next
/// statement waits for that query.
const STATE_QUERY_TIMEOUT: Duration = Duration::from_secs(2);

/// A listening port: its cluster, routing mode and client settings.
pub(crate) struct ProxyPort {
    /// Port name: `rw`, `ro`, `pool` or `auto`.
    pub(crate) name: &'static str,
    pub(crate) address: SocketAddr,
    pub(crate) kind: PortKind,
    pub(crate) cluster: Arc<ClusterHandle>,
    pub(crate) sessions: Arc<SessionRegistry>,
    pub(crate) frontend: Arc<FrontendConfig>,
    pub(crate) connector: Arc<BackendConnector>,
    /// Set if the port uses transaction pooling.
    pub(crate) pooling: Option<PortPooling>,
    pub(crate) scans: Arc<ScanRegistry>,
    /// Maximum wait for a server.
    pub(crate) wait_timeout: Duration,
    /// Timeout for the startup packet, and for authentication.
    pub(crate) login_timeout: Duration,
}

/// Transaction pooling configuration of a port.
pub(crate) struct PortPooling {
    pub(crate) pools: Arc<Pools>,
    pub(crate) standby_routing: StandbyRouting,
}

/// Selects which pooled transactions go to standbys that have caught up.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum StandbyRouting {
    Nothing,
    /// Only transactions that are known to be read-only go to standbys.
    Reads,
    All,
}

impl ProxyPort {
    /// Returns the deadline for a wait for a server that starts now. Time spent paused for a
    /// switchover or a major version upgrade does not count.
    pub(crate) fn deadline(&self) -> Instant {
        let routes = self.cluster.snapshot();
        routes.upgrade_hold.or(routes.gate).unwrap_or_else(Instant::now) + self.wait_timeout
    }

    /// Checks whether this is the read-only port.
    pub(crate) fn is_read_only(&self) -> bool {
        self.kind == PortKind::Ro
            || self.pooling.as_ref().is_some_and(|s| s.standby_routing == StandbyRouting::All)
    }
}

/// An established session with a dedicated server connection.
pub(crate) struct DedicatedSession {
    pub(crate) relay: Relay,
    pub(crate) registration: SessionRegistration,
    pub(crate) backend: ChosenBackend,
    /// Cancel key of the server connection.
    pub(crate) cancel_key: Option<CancelKey>,
    /// State needed to migrate to the next primary; `None` if the session cannot migrate.
    pub(crate) migration: Option<Box<MigrationState>>,
    /// Whether this is a replication connection, which cannot be drained because its request never
    /// completes.
    pub(crate) is_replication: bool,
    /// Whether the session is on a switchover's target, and counts as one of the outgoing primary.
    pub(crate) awaits_promotion: bool,
    /// Deadline at which the proxy cancels its running query for the session's state.
    state_deadline: Option<Instant>,
}

/// Data needed to re-create a session on another server.
pub(crate) struct MigrationState {
    pub(crate) startup: StartupMessage,
    pub(crate) keys: Credentials,
    /// The role and the database of the session's last server connection, and the defaults of its
    /// first one.
    identity: LoginIdentity,
    scanner: Arc<Scanner>,
    /// Session state as last reported by the server; `None` if unknown.
    pub(crate) state: Option<SessionSnapshot>,
}

/// The server chosen for a session.
pub(crate) struct ChosenBackend {
    pub(crate) name: String,
    pub(crate) address: String,
    /// The server's epoch; `None` for a standby.
    pub(crate) epoch: Option<u64>,
    /// See [`RouteSnapshot::generation`].
    pub(crate) generation: u64,
    _load: Option<LoadGuard>,
    /// Counts the connection against the limits of a pooled port.
    slot: Option<UnpooledSlot>,
}

impl ChosenBackend {
    fn primary(
        ServerEndpoint { name, address }: ServerEndpoint,
        epoch: u64,
        generation: u64,
    ) -> Self {
        Self { name, address, epoch: Some(epoch), generation, _load: None, slot: None }
    }
}

impl From<ReadTarget> for ChosenBackend {
    fn from(ReadTarget { server, epoch, generation, load_guard }: ReadTarget) -> Self {
        let ServerEndpoint { name, address } = server;
        Self { name, address, epoch, generation, _load: Some(load_guard), slot: None }
    }
}

/// Serves one client.
pub(crate) async fn serve(client: MessageStream, from: SocketAddr, port: Arc<ProxyPort>) {
    // Far beyond the limit, the connection is dropped without an error message.
    let Some(mut connected) = port.sessions.connect(from) else { return };
    // Boxed because the login future is larger than the session that follows.
    match Box::pin(admit_client(client, &port, &mut connected)).await {
        // Boxed so that each kind of session allocates only its own future.
        Some(StartedSession::Dedicated(session)) => Box::pin(run(*session, &port)).await,
        Some(StartedSession::Pooled(client, welcome)) => {
            Box::pin(pool::serve(client, &port, *welcome)).await;
        }
        Some(StartedSession::Tunnel(client, tunnel)) => {
            Box::pin(tunnel.run(client, &port, &connected)).await
        }
        None => {}
    }
}

/// An admitted client, by kind of session.
enum StartedSession {
    /// Has a dedicated server connection.
    Dedicated(Box<DedicatedSession>),
    /// Uses transaction pooling.
    Pooled(MessageStream, Box<pool::AdmittedClient>),
    /// A client whose TLS connection is passed through to the server without being decrypted.
    Tunnel(MessageStream, Box<TlsTunnel>),
}

async fn admit_client(
    client: MessageStream,
    port: &ProxyPort,
    connected: &mut ConnectionSlot,
) -> Option<StartedSession> {
    let AcceptedClient { mut client, request } = accept_client(client, port, connected).await?;
    let address = connected.address;
    let cluster = &port.cluster.settings.name;
    let user = match &request {
        Ok(ClientRequest::Session(startup)) => startup.user.clone(),
        _ => String::new(),
    };
    let outcome = match request {
        Ok(ClientRequest::Tunnel(tunnel)) => {
            return Some(StartedSession::Tunnel(client, Box::new(tunnel)));
        }
        Ok(ClientRequest::Session(startup)) => {
            match log_in(&mut client, port, connected, &startup).await {
                Ok(LoggedIn::Pooled(welcome)) => {
                    return Some(StartedSession::Pooled(client, welcome));
                }
                Ok(LoggedIn::Dedicated(authenticated, target)) => {
                    let established = complete_startup(
                        &mut client,
                        port,
                        connected,
                        &startup,
                        (*authenticated, target),
                    )
                    .await;
                    established.map(|established| (startup, established))
                }
                Err(failure) => Err(failure),
            }
        }
        Err(error) => Err(error.into()),
    };
    if let Err(failure) = &outcome {
        login::log_refusal(port, connected, &user, failure);
    }
    let error = match outcome {
        Ok((
            startup,
            Established {
                server,
                registration: open,
                backend: target,
                cancel_key: key,
                keys,
                timeline,
                identity,
            },
        )) => {
            debug!(cluster, client = %address, user = startup.user, server = target.name, "client connected");
            let guard = CommitGuard::new(port, &startup, keys.as_ref());
            let mut relay = Relay::new(client, server, guard, open.control.clone());
            relay.watermark = port.cluster.user_watermark(&startup);
            relay.timeline = timeline;
            // A new session has no state.
            let state = Some(SessionSnapshot::default());
            let is_replication = startup.replication != ReplicationMode::No;
            if port.pooling.is_some() {
                open.control.status.unpooled(match is_replication {
                    true => UnpooledReason::Replication,
                    false => UnpooledReason::Authentication,
                });
            }
            // A replication connection cannot migrate: only its client knows where to resume.
            let keys = keys.filter(|_| !is_replication);
            if let Some(keys) = &keys {
                keys.track(&open.control);
            }
            let migration = keys.zip(identity).map(|(keys, identity)| {
                let scanner = Scanner::register(port, &startup, &keys, target.epoch.is_none());
                Box::new(MigrationState { startup, keys, identity, scanner, state })
            });
            relay.tracker = migration.as_ref().map(|m| new_tracker(port, m));
            relay.probe =
                migration.as_ref().and_then(|m| CommitProbe::new(&port.cluster, &m.startup));
            let state_deadline = None;
            let mut session = DedicatedSession {
                relay,
                registration: open,
                backend: target,
                cancel_key: key,
                migration,
                is_replication,
                awaits_promotion: false,
                state_deadline,
            };
            session.record_backend();
            return Some(StartedSession::Dedicated(Box::new(session)));
        }
        Err(LoginFailure::ClientClosed) => return None,
        Err(LoginFailure::ServerError(response)) => {
            increment(&port.cluster.counters.refused);
            crate::message_stream::send_and_close(&mut client.stream, &response).await;
            return None;
        }
        Err(LoginFailure::TryNextServer(reason)) => ErrorResponse::no_server(reason),
        Err(LoginFailure::Refused(error)) => error,
    };
    increment(&port.cluster.counters.refused);
    client.close_with_error(&error).await;
    None
}

fn new_tracker(port: &ProxyPort, migration: &MigrationState) -> SessionTracker {
    let mut tracker = SessionTracker::default();
    tracker.discard_restores_login = migration.identity.defaults.survive_discard();
    // A lagging standby still has code that the primary dropped before this session began.
    if port.kind == PortKind::Ro {
        tracker.names.mentions.covered_by = ScanNumber::FIRST;
    }
    tracker
}

/// A client whose login has succeeded.
enum LoggedIn {
    Pooled(Box<pool::AdmittedClient>),
    /// The client has not been told yet.
    Dedicated(Box<AuthenticatedBackend>, ChosenBackend),
}

async fn log_in(
    client: &mut MessageStream,
    port: &ProxyPort,
    connected: &ConnectionSlot,
    startup: &StartupMessage,
) -> Result<LoggedIn, LoginFailure> {
    pool::wait_while_paused(client, port, startup).await?;
    let proved = delegation::authenticate(client, port, startup).await?;
    if proved.is_none()
        && let Some(welcome) = pool::log_in_pooled(client, port, connected, startup).await?
    {
        return Ok(LoggedIn::Pooled(Box::new(welcome)));
    }
    let (authenticated, mut target) =
        connect_and_authenticate(client, port, startup, proved).await?;
    // With the client's credentials, the proxy can log it in at any server.
    if port.pooling.is_some()
        && authenticated.keys.is_some()
        && startup.replication == ReplicationMode::No
    {
        let welcome =
            pool::adopt_authenticated(client, port, connected, startup, authenticated).await?;
        return Ok(LoggedIn::Pooled(Box::new(welcome)));
    }
    if let Some(Err(mut error)) = target.slot.as_mut().map(|slot| slot.dedicate()) {
        // Another node's proxy may be able to pool it, and only this code makes libpq try one.
        if port.cluster.verifiers.is_some() && login::stored_password(port, startup).await.is_err()
        {
            let text = "too many sessions that cannot be pooled while this node's member is down";
            error = ErrorResponse::no_server(text.to_owned());
            error.hint = "Connect with TLS, or to another node.".to_owned();
        }
        return Err(error.into());
    }
    Ok(LoggedIn::Dedicated(Box::new(authenticated), target))
}

/// Finds a suitable server and authenticates the client there, retrying until the port's deadline.
async fn connect_and_authenticate(
    client: &mut MessageStream,
    port: &ProxyPort,
    startup: &StartupMessage,
    mut proved: Option<ClientProof>,
) -> Result<(AuthenticatedBackend, ChosenBackend), LoginFailure> {
    let deadline = port.deadline();
    let (mut tried, mut last_error, mut has_evicted) = (Vec::new(), None::<String>, false);
    loop {
        let found = tokio::select! {
            found = choose_backend(port, deadline, &tried) => found,
            () = client.wait_for_close() => return Err(LoginFailure::ClientClosed),
        };
        let Some(mut target) = found else {
            if !tried.is_empty() && Instant::now() < deadline {
                // All servers were tried. Start over after a delay.
                tried.clear();
                sleep_until(deadline.min(Instant::now() + RETRY_BACKOFF)).await;
                continue;
            }
            return Err(no_server_error(port, last_error).into());
        };
        let connect = async {
            let keys = proved.as_ref().map(|proof| proof.keys.clone());
            target.slot =
                UnpooledSlot::for_login(port, &target.address, startup, keys.is_some()).await?;
            port.connector.connect_as(&target.address, startup, &keys.unwrap_or_default()).await
        };
        let connected = tokio::select! {
            connected = connect => connected,
            () = wait_for_epoch_end(&port.cluster, target.epoch) => continue,
            () = client.wait_for_close() => return Err(LoginFailure::ClientClosed),
        };
        let authenticated = match connected {
            Ok(server) => {
                let server = (server, target.address.as_str());
                let exchange =
                    login::authenticate_client(client, server, startup, port, &mut proved);
                let evicted = async { Some(target.slot.as_ref()?.wait_for_eviction().await) };
                tokio::select! {
                    biased;
                    authenticated = login::within_login_timeout(port, exchange) => authenticated,
                    Some(error) = evicted => Err(error.into()),
                }
            }
            Err(failure) => Err(failure),
        };
        if let Some(slot) = target.slot.as_ref().filter(|_| proved.is_some() && !has_evicted)
            && slot.make_room_for(&authenticated).await
        {
            has_evicted = true;
            continue;
        }
        // A client whose keys allow another login waits for the right server.
        let authenticated = authenticated.and_then(|authenticated| match authenticated.role {
            ServerRole::Standby | ServerRole::WritesHeld
                if port.kind == PortKind::Rw && authenticated.keys.is_some() =>
            {
                Err(LoginFailure::TryNextServer(
                    "the server reports that it does not accept writes".to_owned(),
                ))
            }
            _ => Ok(authenticated),
        });
        let prepared = async { prepare_migration(port, startup, authenticated?).await };
        match Box::pin(prepared).await {
            Ok(authenticated) => return Ok((authenticated, target)),
            Err(LoginFailure::TryNextServer(reason)) => {
                debug!(server = target.name, %reason, "server is not available");
                last_error = Some(format!("{} is not available: {reason}", target.name));
                match port.kind {
                    PortKind::Rw if Instant::now() + RETRY_BACKOFF >= deadline => {
                        return Err(no_server_error(port, last_error).into());
                    }
                    PortKind::Rw => sleep_until(Instant::now() + RETRY_BACKOFF).await,
                    PortKind::Ro => tried.push(target.address),
                }
            }
            Err(failure) => return Err(failure),
        }
    }
}

/// Reads from the server what a dedicated session needs to recover its requests.
async fn prepare_migration(
    port: &ProxyPort,
    startup: &StartupMessage,
    mut backend: AuthenticatedBackend,
) -> Result<AuthenticatedBackend, LoginFailure> {
    let AuthenticatedBackend { server, startup_messages, role, keys, timeline, .. } = &mut backend;
    if port.pooling.is_none() && keys.is_some() && startup.replication == ReplicationMode::No {
        let scans = port.scans.of(&port.cluster.name, &startup.database());
        let refresh = scans.refresh_code_version(server, *role != ServerRole::Standby);
        login::within_login_timeout(port, Box::pin(refresh)).await?;
        *timeline = migration::read_timeline(port, *role, server, startup_messages).await?;
    }
    Ok(backend)
}

pub(crate) fn no_server_error(port: &ProxyPort, last_error: Option<String>) -> ErrorResponse {
    let (name, snapshot) = (&port.cluster.settings.name, port.cluster.snapshot());
    let reason = match snapshot.cluster.primary_isolated {
        true => "the primary cannot reach its controllers and standbys".to_owned(),
        false => last_error.unwrap_or_else(|| snapshot.cluster.no_primary_reason()),
    };
    let what = match port.kind {
        PortKind::Rw => "accepts writes",
        PortKind::Ro => "serves reads",
    };
    let (epoch, wait) = (snapshot.cluster.epoch, port.wait_timeout.as_millis());
    let text = format!(
        "no server of cluster {name} {what} (timeline {epoch}): {reason}; waited {wait} ms"
    );
    ErrorResponse::no_server(text)
}

/// Waits until `epoch` has ended. Never returns if `epoch` is `None`, as for a session on a
/// standby.
pub(crate) async fn wait_for_epoch_end(cluster: &ClusterHandle, epoch: Option<u64>) {
    match epoch {
        Some(epoch) => cluster.wait_for_epoch_end(epoch).await,
        None => std::future::pending().await,
    }
}

/// Chooses a server for a client of this port. Returns `None` immediately if only the servers in
/// `tried`, which just failed, are left.
pub(crate) async fn choose_backend(
    port: &ProxyPort,
    deadline: Instant,
    tried: &[String],
) -> Option<ChosenBackend> {
    match port.kind {
        PortKind::Rw => {
            let (server, epoch, generation) =
                port.cluster.wait_for_primary(deadline, false).await?;
            Some(ChosenBackend::primary(server, epoch, generation))
        }
        PortKind::Ro => {
            let mut reader = port.cluster.choose_read_server(&port.cluster.snapshot(), tried);
            if reader.is_none() && tried.is_empty() {
                let found = port
                    .cluster
                    .wait_for(deadline, |now| port.cluster.choose_read_server(now, tried));
                reader = found.await;
            }
            reader.map(ChosenBackend::from)
        }
    }
}

/// A server connection whose client has completed startup.
struct Established {
    server: MessageStream,
    registration: SessionRegistration,
    backend: ChosenBackend,
    cancel_key: Option<CancelKey>,
    keys: Option<Credentials>,
    timeline: Option<u64>,
    identity: Option<LoginIdentity>,
}

/// Completes the client's startup, if the server's role matches the port.
async fn complete_startup(
    client: &mut MessageStream,
    port: &ProxyPort,
    connected: &ConnectionSlot,
    startup: &StartupMessage,
    (authenticated, mut target): (AuthenticatedBackend, ChosenBackend),
) -> Result<Established, LoginFailure> {
    let AuthenticatedBackend {
        server,
        key,
        auth_ok,
        startup_messages,
        role,
        keys,
        timeline,
        identity,
    } = authenticated;
    if port.kind == PortKind::Ro
        && target.epoch.is_none()
        && matches!(role, ServerRole::Primary | ServerRole::WritesHeld)
    {
        // The standby may have just been promoted, in which case the routes will soon show it as
        // primary.
        target.epoch = wait_for_promotion(port, &target.address).await;
    }
    let name = &target.name;
    match (port.kind, role) {
        (PortKind::Rw, ServerRole::Standby) => {
            let text =
                format!("{name} was expected to be the primary, but reports that it is a standby");
            return Err(ErrorResponse::no_server(text).into());
        }
        (PortKind::Rw, ServerRole::WritesHeld) => {
            return Err(
                ErrorResponse::no_server(format!("{name} does not accept writes yet")).into()
            );
        }
        (PortKind::Ro, ServerRole::Primary | ServerRole::WritesHeld) if target.epoch.is_none() => {
            return Err(ErrorResponse::no_server(format!(
                "{name} was expected to be a standby, but reports that it is a primary"
            ))
            .into());
        }
        _ => {}
    }
    let secret_bytes = key.as_ref().map_or(4, |key| key.secret.len());
    let who = (startup.user.as_str(), &*startup.parameter("application_name"));
    let pid = key.as_ref().map(|key| key.pid);
    let open = connected.register((&port.cluster.name, port.name), who, secret_bytes, pid)?;
    let startup_messages = [
        auth_ok,
        startup_messages,
        open.key.encode(),
        message(backend::READY_FOR_QUERY, &[transaction_status::IDLE]),
    ]
    .concat();
    client.send(&startup_messages).await.map_err(|_| LoginFailure::ClientClosed)?;
    Ok(Established {
        server,
        registration: open,
        backend: target,
        cancel_key: key,
        keys,
        timeline,
        identity,
    })
}

/// Waits for the routing table to list `address` as the primary, and returns its epoch. Returns
/// `None` on timeout, or if the primary may not serve read-only clients.
async fn wait_for_promotion(port: &ProxyPort, address: &str) -> Option<u64> {
    if port.cluster.settings.primary_reads == PrimaryReads::Never {
        return None;
    }
    port.cluster
        .wait_for(Instant::now() + PROMOTION_TIMEOUT, |now| now.cluster.primary_epoch_at(address))
        .await
}

/// Runs the session: relays messages and handles control signals.
async fn run(mut session: DedicatedSession, port: &ProxyPort) {
    // Route changes during login were not signaled to this session.
    let mut signals = signals::CHECK_ROUTES;
    let mut prepared_epoch = None;
    session.publish_mobility(port);
    loop {
        if signals & signals::CANCEL != 0 {
            let canceled = Box::pin(session.cancel()).await;
            session.registration.control.cancelled();
            if let Err(error) = canceled {
                increment(&port.cluster.counters.ended);
                return session.relay.terminate(&error.encode()).await;
            }
        }
        if signals & signals::TERMINATE != 0 {
            return session
                .relay
                .terminate(&session.registration.control.termination_error().encode())
                .await;
        }
        if signals & signals::CHECK_ROUTES != 0 {
            match Box::pin(follow_routes(session, port, &mut prepared_epoch)).await {
                Some(current) => session = current,
                None => return,
            }
        }
        signals = match session.next_event(port).await {
            RelayEvent::Signals(signals) => signals,
            // The state is queried once the session is idle.
            RelayEvent::StateChanged => 0,
            RelayEvent::StateQueryDue => {
                session.query_state();
                0
            }
            RelayEvent::StateQueried(rows) => {
                session.record_state(rows);
                session.publish_mobility(port);
                session.schedule_description(port, &port.cluster.snapshot());
                0
            }
            RelayEvent::DescriptionDue => {
                session.describe_statements(&port.cluster.snapshot());
                0
            }
            RelayEvent::Described(types) => {
                (session.state_deadline, session.relay.is_description_due) = (None, false);
                session.relay.statements.described.answered(types);
                0
            }
            RelayEvent::ReadyToMove
                if upgrade_move::must_leave(&session, &port.cluster.snapshot())
                    && migration::unmovable_reason(&session).is_none() =>
            {
                match Box::pin(upgrade_move::migrate_reader(session, port)).await {
                    Some(moved) => session = moved,
                    None => return,
                }
                signals::CHECK_ROUTES
            }
            RelayEvent::ReadyToMove => {
                let moved = Box::pin(reader_move::move_reader(&mut session, port)).await;
                (session.relay.wants_move, session.relay.is_held) = (false, false);
                // After a failure, the next change of the routes causes another attempt.
                if moved { signals::CHECK_ROUTES } else { 0 }
            }
            RelayEvent::WriteRefused => {
                Box::pin(session.relay.explain_refused_write()).await;
                0
            }
            RelayEvent::Terminate(error) => {
                increment(&port.cluster.counters.ended);
                return session.relay.terminate(&error.encode()).await;
            }
            RelayEvent::ClientClosed => return Box::pin(session.relay.close()).await,
            RelayEvent::ServerClosed | RelayEvent::ServerFatal
                if upgrade_move::explains_loss(&session, &port.cluster.snapshot()) =>
            {
                match Box::pin(upgrade_move::migrate_reader(session, port)).await {
                    Some(moved) => session = moved,
                    None => return,
                }
                signals::CHECK_ROUTES
            }
            RelayEvent::ServerClosed | RelayEvent::ServerFatal => {
                match Box::pin(migration::migrate_session(session, port, false)).await {
                    Some(moved) => session = moved,
                    None => return,
                }
                signals::CHECK_ROUTES
            }
            RelayEvent::RejectRequest => match session.relay.reject_request().await {
                Ok(()) => 0,
                Err(_) => return,
            },
            RelayEvent::ProtocolViolation => {
                let error = ErrorResponse::protocol_violation("invalid message length");
                return session.relay.terminate(&error.encode()).await;
            }
        };
    }
}

/// Brings a session in line with the routes, on another server if necessary. Returns `None` if it
/// has ended. `prepared_epoch` is that of the server which it has prepared to leave.
async fn follow_routes(
    mut session: DedicatedSession,
    port: &ProxyPort,
    prepared_epoch: &mut Option<Option<u64>>,
) -> Option<DedicatedSession> {
    let snapshot = loop {
        session.registration.control.status.needs_primary(!session.is_replication);
        let snapshot = port.cluster.snapshot();
        reader_move::follow_promotion(&mut session, port, &snapshot);
        let is_lost = match session.backend.epoch {
            Some(epoch) => snapshot.cluster.has_epoch_ended(epoch),
            None => Box::pin(reader_move::has_lost_standby(&session, port)).await,
        };
        if is_lost {
            session = Box::pin(migration::migrate_session(session, port, true)).await?;
        } else if session.backend.epoch.is_none()
            && session.backend.generation != snapshot.generation
        {
            // Data from before an upgrade must not answer even an open transaction.
            session = Box::pin(upgrade_move::migrate_reader(session, port)).await?;
        } else {
            break snapshot;
        }
    };
    if session.backend.epoch.is_none()
        && let Some(epoch) = snapshot.cluster.primary_epoch_at(&session.backend.address)
        && Box::pin(survives_promotion(&session.relay.server)).await
    {
        // The standby was promoted, so the session now belongs to that epoch.
        if port.cluster.settings.primary_reads == PrimaryReads::Never {
            let name = &session.backend.name;
            let text = format!("{name} was promoted to primary, and primary_reads is \"never\"");
            increment(&port.cluster.counters.ended);
            session.relay.terminate(&ErrorResponse::no_longer_standby(text).encode()).await;
            return None;
        }
        session.backend.epoch = Some(epoch);
        session.record_backend();
        session.publish_mobility(port);
    }
    session.apply_holds(port, &snapshot);
    let is_planned =
        session.relay.is_held && !snapshot.cluster.primary_isolated && !snapshot.awaits_listeners;
    let leaving = is_planned.then_some(session.backend.epoch);
    if std::mem::replace(prepared_epoch, leaving) != leaving && is_planned {
        Box::pin(hidden_settings::prepare_move(&mut session, port)).await;
    }
    Some(session)
}

impl DedicatedSession {
    /// Decides whether the next transaction waits, and what the session must do meanwhile.
    fn apply_holds(&mut self, port: &ProxyPort, snapshot: &RouteSnapshot) {
        if self.backend.epoch.is_none() {
            // Its standby may be the target of a switchover that is about to begin.
            let may_follow = !snapshot.cluster.departing.is_empty() && !snapshot.holds_statements();
            self.registration.control.status.needs_primary(may_follow);
        }
        self.schedule_description(port, snapshot);
        self.relay.wants_move = match upgrade_move::must_leave(self, snapshot) {
            true => migration::unmovable_reason(self).is_none(),
            false => reader_move::should_move(self, port, snapshot),
        };
        self.relay.is_held =
            self.relay.wants_move || (snapshot.holds_statements() && self.backend.epoch.is_some());
        self.relay.is_state_query_due |= self.is_mark_due();
        self.relay.offer_barrier();
    }

    fn as_lost(&self) -> LostServer {
        let ChosenBackend { address, epoch, generation, .. } = &self.backend;
        LostServer {
            address: address.as_str().into(),
            epoch: epoch.filter(|_| !self.awaits_promotion),
            generation: *generation,
        }
    }

    fn captured_state(&mut self) -> Option<&mut SessionSnapshot> {
        self.migration.as_mut()?.state.as_mut()
    }

    fn is_mark_due(&self) -> bool {
        self.registration.control.status.is_listener(ListenerState::MarkDue)
    }

    /// Records the server that the session is on now.
    pub(crate) fn record_backend(&mut self) {
        self.relay.guard.attach(self.backend.epoch);
        let backend =
            self.cancel_key.as_ref().map(|key| (self.backend.address.as_str().into(), key.pid));
        self.registration.control.status.backend(backend);
    }

    /// Handles a client's cancel request. No messages are relayed meanwhile, so that a late request
    /// cannot cancel the next statement.
    async fn cancel(&mut self) -> Result<(), ErrorResponse> {
        match &self.cancel_key {
            Some(key) if self.relay.protocol.is_busy() => {
                let may_commit = self.relay.may_commit();
                self.relay.request.is_canceled = true;
                self.relay.guard.cancel(&self.backend.address, key, may_commit).await
            }
            _ => {
                self.relay.cancel_waiting().await;
                Ok(())
            }
        }
    }

    /// Waits for the next event. If the session's state may have changed, that is
    /// [`RelayEvent::StateQueryDue`] after a delay.
    async fn next_event(&mut self, port: &ProxyPort) -> RelayEvent {
        if let Some(deadline) = self.state_deadline {
            if let Ok(event) = timeout_at(deadline, self.relay.next_event()).await {
                return event;
            }
            // The query writes nothing, so there is no commit to interrupt.
            if let Some(key) = &self.cancel_key {
                tokio::select! {
                    sent = Box::pin(cancel(&port.connector, &self.backend.address, key)) => {
                        if let Err(unconfirmed) = sent {
                            return RelayEvent::Terminate(unconfirmed.into_response(false).into());
                        }
                    }
                    () = wait_for_epoch_end(&port.cluster, self.backend.epoch) => {
                        return RelayEvent::Signals(signals::CHECK_ROUTES);
                    }
                }
            }
            self.state_deadline = Some(Instant::now() + STATE_QUERY_TIMEOUT);
            return RelayEvent::StateChanged;
        }
        if self.relay.is_state_dirty() {
            // Skip the delay if the primary is about to stop.
            if !self.relay.is_state_query_due
                && !self.relay.is_held
                && let Ok(event) = timeout(STATE_QUERY_DELAY, self.relay.next_event()).await
            {
                return event;
            }
            // A busy session would rarely be found idle, so force the query before its next
            // transaction.
            self.relay.is_state_query_due = true;
        }
        self.relay.next_event().await
    }

    /// Publishes in the session's status whether it can migrate to a new primary.
    fn publish_mobility(&self, port: &ProxyPort) {
        let must_move =
            self.backend.epoch.is_some() || port.cluster.snapshot().upgrade_hold.is_some();
        let bound = must_move.then(|| migration::unmovable_reason(self)).flatten();
        self.registration.control.status.unmovable_reason(bound);
    }

    /// Returns the statements whose result types must be read while this server still runs.
    fn lacking_types(&self, routes: &RouteSnapshot) -> Vec<String> {
        let state = self.migration.as_ref().and_then(|migration| migration.state.as_ref());
        let (described, is_upgrade) =
            (&self.relay.statements.described, routes.upgrade_hold.is_some());
        state.map(|state| state.lacking_types(described, is_upgrade)).unwrap_or_default()
    }

    fn schedule_description(&mut self, port: &ProxyPort, routes: &RouteSnapshot) {
        self.relay.is_description_due = !self.lacking_types(routes).is_empty();
        if port.kind == PortKind::Ro {
            self.publish_mobility(port);
        }
    }

    fn describe_statements(&mut self, routes: &RouteSnapshot) {
        let names = self.lacking_types(routes);
        if names.is_empty() {
            self.relay.is_description_due = false;
            return;
        }
        let messages = names.iter().flat_map(|name| snapshot::describe_and_sync(name)).collect();
        self.relay.describe_statements(messages, names.len());
        self.relay.statements.described.asked = names;
        self.state_deadline = Some(Instant::now() + STATE_QUERY_TIMEOUT);
    }

    fn query_state(&mut self) {
        let takes_mark = self.is_mark_due();
        if let Some(tracker) = &mut self.relay.tracker {
            tracker.names.add_stored();
            let latest = self.migration.as_ref().and_then(|m| m.scanner.scans.latest_settings());
            tracker.names.note_dblink(latest.as_deref());
            let messages = snapshot::query_messages(tracker, takes_mark);
            self.relay.query_state(messages);
            self.state_deadline = Some(Instant::now() + STATE_QUERY_TIMEOUT);
        }
    }

    /// Stores the session state that was queried from the server. If the query failed, the session
    /// continues but cannot migrate to a new primary.
    fn record_state(&mut self, rows: Option<Vec<Row>>) {
        self.state_deadline = None;
        let Some(migration) = &mut self.migration else { return };
        self.relay.statements.described.captured(rows.as_deref());
        let earlier_mark = migration.state.take().and_then(|state| state.delivery_mark);
        migration.state =
            rows.map(|rows| SessionSnapshot::from_rows(&rows, &migration.startup.user));
        if let Some(state) = migration.state.as_mut().filter(|state| state.was_asked_for_mark) {
            state.delivery_mark = state.delivery_mark.take().or(earlier_mark);
        }
        let (state, status) = (migration.state.as_ref(), &self.registration.control.status);
        self.relay
            .statements
            .captured(&state.map(SessionSnapshot::parse_messages).unwrap_or_default());
        status.listens(state.is_some_and(|state| state.listens() && state.pin_reason.is_none()));
        if state.is_some_and(|state| state.was_asked_for_mark) {
            status.marked(true);
        }
        if let (Some(state), Some(tracker)) = (&migration.state, &mut self.relay.tracker) {
            state.update_statements(tracker);
            tracker.mark_captured();
            // The stored code may have become known during the query.
            self.relay.is_state_query_due = tracker.pin_reason.is_none()
                && tracker
                    .names
                    .stored
                    .as_ref()
                    .is_some_and(|code| !tracker.names.is_captured(code));
        }
        self.relay.is_state_query_due |= self.is_mark_due();
    }
}
