//! Session migration: moves a session to the new primary, without an idle client noticing.
//!
//! The proxy logs in for the client and restores the session state. If some state cannot be
//! restored, the session is terminated with an error that names it.
//!
//! - An idle session continues.
//! - An open transaction is lost (40001), and the session continues.
//! - A commit or autocommit statement in flight has an unknown outcome (08007), and the session is
//!   terminated.

use std::time::Duration;

use quorate_pgwire::error_response::{ErrorResponse, error_field};
use quorate_pgwire::frames::HEADER_BYTES;
use quorate_pgwire::protocol::{backend, field};
use tokio::time::{Instant, sleep_until, timeout};
use tracing::debug;

use crate::auth::login::{self, LoginFailure, ServerRole};
use crate::frontend::startup::StartupMessage;
use crate::routing::cluster::RouteSnapshot;
use crate::session::registry::{SessionControl, signals};
use crate::session::relay::{MigrationLoss, Relay, enter_failed_transaction, run_internal_query};
use crate::session::snapshot::SessionSnapshot;
use crate::session::{
    ChosenBackend, DedicatedSession, MigrationState, ProxyPort, hidden_settings, no_server_error,
};
use crate::settings::PortKind;
use crate::sql::setting_names::SettingNames;
use crate::stats::increment;

/// Delay before retrying a new primary.
const RETRY_BACKOFF: Duration = Duration::from_millis(20);
/// How long to wait for a routing change that explains why a server terminated a session cleanly.
/// Without one, the session was terminated on purpose.
const ROUTE_CHANGE_TIMEOUT: Duration = Duration::from_millis(1500);
/// Timeout for logging in at the new primary and restoring the session state.
pub(super) const RESTORE_TIMEOUT: Duration = Duration::from_secs(10);

/// Migrates a session to the next primary. `has_epoch_ended` means that its epoch is known to be
/// over. Otherwise its server has disconnected or is terminating the session. Returns `None` if the
/// session has ended, after notifying the client.
pub(crate) async fn migrate_session(
    mut session: DedicatedSession,
    port: &ProxyPort,
    is_over: bool,
) -> Option<DedicatedSession> {
    session.registration.control.status.needs_primary(false);
    session.registration.control.status.backend(None);
    let server_error = session.relay.fatal_error().to_vec();
    // PostgreSQL sends no error when it terminates a backend that waits for standbys.
    let may_have_committed = !is_over && server_error.is_empty() && session.relay.may_commit();
    if may_have_committed {
        session.relay.guard.backend_lost();
    }
    if session.relay.protocol.has_terminated() {
        session.relay.terminate(&[]).await;
        return None;
    }
    let is_on_primary = session.backend.epoch.is_some() && !session.is_replication;
    if session.relay.withholds_outcome() || (may_have_committed && is_on_primary) {
        end_with_unknown_outcome(session, port).await;
        return None;
    }
    let sqlstate = server_error
        .get(HEADER_BYTES..)
        .and_then(|body| error_field(body, field::CODE))
        .unwrap_or_default()
        .to_owned();
    let may_be_shutdown = matches!(sqlstate.as_str(), "" | "57P01" | "57P02");
    let obstacle = migration_obstacle(&session, port);
    let Some(epoch) = session
        .backend
        .epoch
        .filter(|_| may_be_shutdown && migration_state(&session, port).is_some())
    else {
        end_session(session, port, server_error, obstacle.filter(|_| is_over)).await;
        return None;
    };
    let loss = session.relay.loss();
    let primary_is_stopping = |routes: &RouteSnapshot| {
        (routes.cluster.switchover_pending || routes.cluster.has_epoch_ended(epoch)).then_some(())
    };
    let is_unexplained = !is_over && primary_is_stopping(&port.cluster.snapshot()).is_none();
    if is_unexplained && loss.is_none() && !server_error.is_empty() {
        end_session(session, port, server_error, None).await;
        return None;
    }
    if is_unexplained && loss.is_some() {
        // If the primary is stopping, a switchover or the end of its epoch is about to be reported.
        // A primary that sent no error has crashed.
        let deadline = Instant::now()
            + if sqlstate.is_empty() { port.wait_timeout } else { ROUTE_CHANGE_TIMEOUT };
        let is_terminated = async {
            match &session.migration {
                Some(migration) if sqlstate == "57P01" => {
                    accepts_logins(port, &session.backend.address, &migration.startup).await
                }
                _ => false,
            }
        };
        let moves = tokio::select! {
            change = port.cluster.wait_for(deadline, primary_is_stopping) => change.is_some(),
            true = is_terminated => false,
            () = session.relay.wait_for_client_close() => return None,
        };
        if !moves {
            let is_cut_off =
                server_error.is_empty() && port.cluster.snapshot().cluster.primary_isolated;
            let server_error =
                if is_cut_off { no_server_error(port, None).encode() } else { server_error };
            end_session(session, port, server_error, None).await;
            return None;
        }
    }
    let Some(loss) = loss else {
        end_with_unknown_outcome(session, port).await;
        return None;
    };
    if obstacle.is_some() {
        end_session(session, port, Vec::new(), obstacle).await;
        return None;
    }
    match reconnect_to_primary(&mut session, port, loss).await {
        Ok(()) => {
            increment(&port.cluster.counters.moved);
            if loss != MigrationLoss::Nothing {
                increment(&port.cluster.counters.lost);
            }
            Some(session)
        }
        Err(Some(refusal)) => {
            increment(&port.cluster.counters.ended);
            debug!(cluster = port.cluster.settings.name, %refusal, "could not migrate a session");
            session.relay.terminate(&refusal.encode()).await;
            None
        }
        Err(None) => None,
    }
}

/// Whether a server is running normally. One that shuts down refuses logins before it terminates
/// its backends.
pub(crate) async fn accepts_logins(
    port: &ProxyPort,
    address: &str,
    start: &StartupMessage,
) -> bool {
    let Ok(mut server) = port.connector.connect_and_start(address, start).await else {
        return false;
    };
    match server.read_message().await {
        Ok((backend::ERROR_RESPONSE, error)) => {
            error_field(&error[HEADER_BYTES..], field::CODE) != Some("57P03")
        }
        first => first.is_ok(),
    }
}

async fn end_with_unknown_outcome(session: DedicatedSession, port: &ProxyPort) {
    let name = &session.backend.name;
    let text =
        format!("lost the connection to {name}; the outcome of the last statement is unknown");
    end_session(session, port, ErrorResponse::commit_outcome_unknown(text).encode(), None).await;
}

/// Returns what is needed to migrate a session. One of the read-only port migrates only if its
/// server's node is drained or shutting down, or for a major version upgrade.
fn migration_state<'a>(
    session: &'a DedicatedSession,
    port: &ProxyPort,
) -> Option<&'a MigrationState> {
    let is_departing = || {
        let routes = port.cluster.snapshot();
        routes.cluster.departing.contains(&session.backend.address)
            || routes.is_upgrading_since(session.backend.generation)
    };
    session
        .migration
        .as_deref()
        .filter(|_| port.kind == PortKind::Rw || session.awaits_promotion || is_departing())
}

/// Returns the known reason why a session cannot migrate, if any.
pub(crate) fn unmovable_reason<'a>(
    session: &'a DedicatedSession,
    port: &ProxyPort,
) -> Option<&'a str> {
    let Some(migration) = migration_state(session, port) else {
        return Some(match port.kind {
            PortKind::Ro if session.migration.is_some() => "it is connected to the read-only port",
            PortKind::Rw | PortKind::Ro => "the proxy cannot log in on its behalf",
        });
    };
    let pinned = session.relay.tracker.as_ref().and_then(|trace| Some(trace.pin_reason?.1));
    match &migration.state {
        Some(state) => pinned.or(state.pin_reason.as_deref()),
        None => pinned.or(Some("the query for its session state failed")),
    }
}

/// Returns why a session cannot migrate right now, including state changes that were not captured
/// yet.
pub(super) fn migration_obstacle(session: &DedicatedSession, port: &ProxyPort) -> Option<String> {
    match unmovable_reason(session, port) {
        Some(reason) => Some(reason.to_owned()),
        None if !session.relay.is_state_dirty() => None,
        None => Some("its latest session state had not been captured yet".to_owned()),
    }
}

/// Terminates a session with its server's error, or with the proxy's own if the server sent none.
async fn end_session(
    session: DedicatedSession,
    port: &ProxyPort,
    server_error: Vec<u8>,
    obstacle: Option<String>,
) {
    increment(&port.cluster.counters.ended);
    let server_error = match obstacle {
        Some(obstacle) if server_error.is_empty() => {
            let cluster = &port.cluster.snapshot().cluster;
            let next = match &cluster.primary {
                Some(next) if !cluster.ended && Some(cluster.epoch) > session.backend.epoch => {
                    format!("{} is primary on timeline {}", next.name, cluster.epoch)
                }
                _ => "the next primary is being selected".to_owned(),
            };
            let name = &session.backend.name;
            let text = format!(
                "{name} is no longer the primary ({next}), and the session cannot be \
                     migrated: {obstacle}"
            );
            ErrorResponse::primary_changed(text).encode()
        }
        _ => server_error,
    };
    session.relay.terminate(&server_error).await;
}

/// Logs in at the next primary and restores the session there. `Err(None)` means that the client
/// has disconnected.
async fn reconnect_to_primary(
    session: &mut DedicatedSession,
    port: &ProxyPort,
    loss: MigrationLoss,
) -> Result<(), Option<ErrorResponse>> {
    let deadline = port.deadline();
    let (names, mut last_error) = (session.setting_names(), None);
    loop {
        let found = tokio::select! {
            biased;
            end = wait_for_interruption(&mut session.relay, &session.registration.control) => return Err(end),
            found = port.cluster.wait_for_primary(deadline) => found,
        };
        let Some((server, epoch, generation)) = found else {
            return Err(Some(no_server_error(port, last_error)));
        };
        // Limit concurrent logins, because a new primary is already busy.
        let Ok(_permit) = port.cluster.login_permits.acquire().await else { return Err(None) };
        let Some(migration) = &session.migration else { return Err(None) };
        let (role, is_upgraded) = (ServerRole::Primary, generation != session.backend.generation);
        let attempt = timeout(
            RESTORE_TIMEOUT,
            restore_session(port, &server.address, (migration, &names), loss, role, is_upgraded),
        );
        let authenticated = tokio::select! {
            authenticated = attempt => authenticated.unwrap_or_else(|_| Err(LoginFailure::TryNextServer("timed out".to_owned()))),
            () = port.cluster.wait_for_epoch_end(epoch) => continue,
        };
        match authenticated {
            Ok(restored) => {
                session.adopt(ChosenBackend::primary(server, epoch, generation), restored, loss);
                return Ok(());
            }
            Err(LoginFailure::TryNextServer(reason)) => {
                last_error = Some(format!("{} is not available: {reason}", server.name));
                if Instant::now() + RETRY_BACKOFF >= deadline {
                    return Err(Some(no_server_error(port, last_error)));
                }
            }
            Err(server_error @ LoginFailure::ServerError(_)) => {
                let text = format!("{} rejected the migrated session: {server_error}", server.name);
                return Err(Some(ErrorResponse::primary_changed(text)));
            }
            Err(LoginFailure::Refused(refusal)) => return Err(Some(refusal)),
            Err(LoginFailure::ClientClosed) => return Err(None),
        }
        drop(_permit);
        sleep_until(Instant::now() + RETRY_BACKOFF).await;
    }
}

/// Handles cancel requests while a session has no server. Returns the error with which the session
/// is terminated, or `None` once the client has disconnected.
pub(super) async fn wait_for_interruption(
    relay: &mut Relay,
    control: &SessionControl,
) -> Option<ErrorResponse> {
    tokio::select! {
        biased;
        () = control.wait_for_signal(signals::TERMINATE) => Some(control.termination_error()),
        () = relay.wait_for_client_close() => None,
    }
}

/// A server connection on which a session's state has been restored.
pub(super) struct RestoredSession {
    pub(super) backend: login::AuthenticatedBackend,
    for_client: Vec<u8>,
    /// The session's state, if restoring it on another major version may have changed it.
    state: Option<SessionSnapshot>,
}

impl DedicatedSession {
    pub(super) fn setting_names(&self) -> SettingNames {
        self.relay.tracker.as_ref().map(|tracker| tracker.names.clone()).unwrap_or_default()
    }

    /// Continues the session on the server connection that it was restored on.
    pub(super) fn adopt(
        &mut self,
        target: ChosenBackend,
        restored: RestoredSession,
        loss: MigrationLoss,
    ) {
        let RestoredSession { backend, for_client, state } = restored;
        self.relay.switch_server(backend.server, for_client, loss);
        if let (Some(migration), Some(state)) = (&mut self.migration, state) {
            migration.state = Some(state);
        }
        (self.backend, self.cancel_key) = (target, backend.key);
        (self.awaits_promotion, self.state_deadline) = (false, None);
        self.record_backend();
    }
}

/// Logs in at one server and restores the session state. `is_upgraded` means that the server runs
/// another major version than the session's last one.
pub(super) async fn restore_session(
    port: &ProxyPort,
    address: &str,
    (migration, names): (&MigrationState, &SettingNames),
    loss: MigrationLoss,
    role: ServerRole,
    is_upgraded: bool,
) -> Result<RestoredSession, LoginFailure> {
    let server = port.connector.connect_as(address, &migration.startup, &migration.keys).await?;
    let mut backend = login::reauthenticate(server, &migration.startup, &migration.keys).await?;
    if backend.role != role {
        return Err(LoginFailure::TryNextServer(
            "the server does not accept writes yet".to_owned(),
        ));
    }
    let (mut for_client, server) =
        (std::mem::take(&mut backend.startup_messages), &mut backend.server);
    hidden_settings::verify(port, (address, role, server), migration, names).await?;
    let state = match &migration.state {
        Some(state) if is_upgraded => {
            Some(state.restore_on_new_version(server, &mut for_client).await?)
        }
        state => {
            let (messages, answers) =
                state.as_ref().map(SessionSnapshot::restore_messages).unwrap_or_default();
            let restored = run_internal_query(server, &messages, answers, &mut for_client).await;
            if restored.map_err(login::server_lost)?.is_none() {
                let text = "could not restore the session's state on the new primary";
                return Err(ErrorResponse::primary_changed(text.to_owned()).into());
            }
            None
        }
    };
    if loss != MigrationLoss::Nothing {
        enter_failed_transaction(server).await.map_err(login::server_lost)?;
    }
    Ok(RestoredSession { backend, for_client, state })
}
