//! Session migration: moves a session to the new primary, without an idle client noticing.
//!
//! The proxy logs in for the client and restores the session state. If some state cannot be
//! restored, the session is terminated with an error that names it.
//!
//! - An idle session continues.
//! - An open transaction is lost (40001), and the session continues.
//! - A request in flight is [resent or answered](crate::recovery) if its outcome can be proven.
//!   Otherwise the session is terminated (08007).

use std::time::Duration;

use quorate_pgwire::error_response::{ErrorResponse, error_field};
use quorate_pgwire::frames::{HEADER_BYTES, message};
use quorate_pgwire::protocol::{field, frontend};
use tokio::time::{Instant, sleep_until, timeout};
use tracing::debug;

use crate::auth::login::{self, LoginFailure, ServerRole};
use crate::message_stream::MessageStream;
use crate::recovery::{CommitProbe, InterruptedSession, LossCause, NOTIFICATION_GAP};
use crate::session::described_types::DescribedResults;
use crate::session::registry::{SessionControl, signals};
use crate::session::relay::{MigrationLoss, Relay, enter_failed_transaction, run_internal_query};
use crate::session::snapshot::SessionSnapshot;
use crate::session::{
    ChosenBackend, DedicatedSession, MigrationState, ProxyPort, hidden_settings, no_server_error,
    reader_reconnect,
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

/// Migrates a session to its next server. `is_over` means that the old one is known to have lost its
/// role. Otherwise its server has disconnected or is terminating the session. Returns `None` if the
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
    let sqlstate = server_error
        .get(HEADER_BYTES..)
        .and_then(|body| error_field(body, field::CODE))
        .unwrap_or_default();
    let cause =
        if is_over { LossCause::Abandoned } else { LossCause::of_disconnect(&server_error) };
    let server = session.as_lost();
    // The withheld replies may include notifications.
    if session.relay.guard.is_holding()
        && let Some(state) = session.captured_state()
    {
        state.delivery_mark = None;
    }
    let startup = match session.migration.as_deref() {
        Some(MigrationState { startup, .. })
            if matches!(sqlstate, "" | "57P01" | "57P02")
                && !(cause == LossCause::Shutdown
                    && server.has_terminated_session(port, startup).await) =>
        {
            startup
        }
        _ => {
            let is_on_primary = server.epoch.is_some() && !session.is_replication;
            if session.relay.withholds_outcome() || (may_have_committed && is_on_primary) {
                end_with_unknown_outcome(session, port).await;
            } else {
                let obstacle = migration_obstacle(&mut session).filter(|_| is_over);
                end_session(session, port, server_error, obstacle).await;
            }
            return None;
        }
    };
    let runs_again = session.relay.abandon_server(port, &server, startup, cause).await.ok()?;
    let Some(loss) = session.relay.loss() else {
        end_with_unknown_outcome(session, port).await;
        return None;
    };
    if server.epoch.is_some() && !is_over {
        // If the primary is stopping, a switchover or the end of its epoch is about to be reported.
        // The report of a crash can take longer.
        let deadline = Instant::now()
            + if cause == LossCause::Closed { port.wait_timeout } else { ROUTE_CHANGE_TIMEOUT };
        let change =
            port.cluster.wait_for(deadline, |routes| server.is_changing_role(routes).then_some(()));
        let moves = tokio::select! {
            change = change => change.is_some(),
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
    if let Some(obstacle) = migration_obstacle(&mut session) {
        end_session(session, port, Vec::new(), Some(obstacle)).await;
        return None;
    }
    let follows_primary = port.kind == PortKind::Rw || session.backend.epoch.is_some();
    let reconnected = match follows_primary {
        true => reconnect_to_primary(&mut session, port, loss).await,
        false => reader_reconnect::reconnect(&mut session, port, loss, true).await,
    };
    match reconnected {
        Ok(()) => {
            if runs_again {
                increment(&port.cluster.counters.resent);
            }
            count_migration(port, loss);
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

pub(super) fn count_migration(port: &ProxyPort, loss: MigrationLoss) {
    increment(&port.cluster.counters.moved);
    if loss != MigrationLoss::Nothing {
        increment(&port.cluster.counters.lost);
    }
}

async fn end_with_unknown_outcome(session: DedicatedSession, port: &ProxyPort) {
    let name = &session.backend.name;
    let text =
        format!("lost the connection to {name}; the outcome of the last statement is unknown");
    end_session(session, port, ErrorResponse::commit_outcome_unknown(text).encode(), None).await;
}

/// Returns the known reason why a session cannot migrate, if any.
pub(crate) fn unmovable_reason(session: &DedicatedSession) -> Option<&str> {
    let Some(migration) = &session.migration else {
        return Some("the proxy cannot log in on its behalf");
    };
    let pinned = session.relay.tracker.as_ref().and_then(|trace| Some(trace.pin_reason?.1));
    match &migration.state {
        Some(state) => pinned.or(state.pin_reason.as_deref()),
        None => pinned.or(Some("the query for its session state failed")),
    }
}

/// Brings the session's recorded state up to date, and returns why it cannot migrate right now.
pub(super) fn migration_obstacle(session: &mut DedicatedSession) -> Option<String> {
    if let Some(reason) = unmovable_reason(session) {
        return Some(reason.to_owned());
    }
    let (state, relay) = (session.migration.as_mut()?.state.as_mut()?, &session.relay);
    if relay.has_unknown_state()
        || (relay.statements.has_changed && state.apply_changes(&relay.statements).is_none())
    {
        return Some("its latest session state had not been captured yet".to_owned());
    }
    (state.listens() && state.delivery_mark.is_none()).then(|| NOTIFICATION_GAP.to_owned())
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
        Some(obstacle) if server_error.is_empty() && session.backend.epoch.is_none() => {
            let name = &session.backend.name;
            let text = format!(
                "lost the connection to {name}, and the session cannot be migrated: {obstacle}"
            );
            ErrorResponse::no_longer_standby(text).encode()
        }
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
    let (tracked, mut last_error) = (session.tracked_state(), None);
    let mark = session
        .captured_state()
        .filter(|state| state.listens())
        .and_then(|state| state.delivery_mark.take());
    loop {
        let found = tokio::select! {
            biased;
            end = wait_for_interruption(&mut session.relay, &session.registration.control) => return Err(end),
            found = port.cluster.wait_for_primary(deadline, mark.is_some()) => found,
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
            restore_session(port, &server.address, (migration, &tracked), loss, role, is_upgraded),
        );
        let authenticated = tokio::select! {
            authenticated = attempt => authenticated.unwrap_or_else(|_| Err(LoginFailure::TryNextServer("timed out".to_owned()))),
            () = port.cluster.wait_for_epoch_end(epoch) => continue,
        };
        match authenticated {
            Ok(restored) => {
                if let Some(mark) = &mark {
                    let (server, guard) = (&session.as_lost(), &session.relay.guard);
                    let listener =
                        InterruptedSession { port, server, startup: &migration.startup, guard };
                    if server.epoch == Some(epoch) || !listener.has_missed_nothing(mark).await {
                        let text = format!("the session cannot be migrated: {NOTIFICATION_GAP}");
                        return Err(Some(ErrorResponse::primary_changed(text)));
                    }
                    session.registration.control.status.marked(false);
                }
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
    timeline: Option<u64>,
}

/// What the relay has learned about a session from its messages.
pub(super) struct TrackedState {
    names: SettingNames,
    results: DescribedResults,
}

impl DedicatedSession {
    pub(super) fn tracked_state(&self) -> TrackedState {
        let names = self.relay.tracker.as_ref().map(|tracker| tracker.names.clone());
        let results = self.relay.statements.described.results.clone();
        TrackedState { names: names.unwrap_or_default(), results }
    }

    /// Continues the session on the server connection that it was restored on.
    pub(super) fn adopt(
        &mut self,
        target: ChosenBackend,
        restored: RestoredSession,
        loss: MigrationLoss,
    ) {
        let RestoredSession { backend, for_client, state, timeline } = restored;
        self.relay.timeline = timeline;
        self.relay.switch_server(backend.server, for_client, loss);
        if let Some(migration) = &mut self.migration {
            migration.state = state.or(migration.state.take());
            if let Some(identity) = backend.identity {
                let defaults = migration.identity.defaults.clone();
                migration.identity = identity;
                migration.identity.defaults = defaults;
            }
        }
        (self.backend, self.cancel_key) = (target, backend.key);
        (self.awaits_promotion, self.state_deadline) = (false, None);
        self.record_backend();
    }
}

/// Reads the timeline ID of a new connection's server, if commits on it are to be resolved.
pub(super) async fn read_timeline(
    port: &ProxyPort,
    role: ServerRole,
    server: &mut MessageStream,
    for_client: &mut Vec<u8>,
) -> Result<Option<u64>, LoginFailure> {
    if !port.cluster.settings.resolve_commits || role != ServerRole::Primary {
        return Ok(None);
    }
    let query = message(frontend::QUERY, format!("{}\0", CommitProbe::TIMELINE_QUERY).as_bytes());
    let rows = timeout(RESTORE_TIMEOUT, run_internal_query(server, &query, 1, for_client)).await;
    let rows = rows.unwrap_or_else(|elapsed| Err(elapsed.into())).map_err(login::server_lost)?;
    Ok(rows.as_deref().and_then(CommitProbe::parse_timeline))
}

/// Opens a connection with the role, the database and the defaults of the session's first one.
async fn log_in_again(
    port: &ProxyPort,
    address: &str,
    MigrationState { startup, keys, identity: before, .. }: &MigrationState,
    role: ServerRole,
) -> Result<login::AuthenticatedBackend, LoginFailure> {
    let mut startup = startup.clone();
    loop {
        let mut backend = port.connector.log_in(address, &startup, keys).await?;
        if backend.role != role {
            let reason = "the server does not accept writes yet";
            return Err(LoginFailure::TryNextServer(reason.to_owned()));
        }
        let identity =
            backend.identity.as_ref().ok_or_else(|| login::unidentified("the role is unknown"))?;
        identity.require_database_of(before, &startup)?;
        let (found, server) = (&identity.defaults, &mut backend.server);
        let parameters = before.defaults.to_restore(found, port, address, server, &startup).await?;
        if parameters.is_empty() {
            return Ok(backend);
        }
        startup = startup.with_parameters(&parameters);
        // The backend counts against `CONNECTION LIMIT` until it has exited.
        backend.server.terminate().await;
    }
}

/// Logs in at one server and restores the session state. `is_upgraded` means that the server runs
/// another major version than the session's last one.
pub(super) async fn restore_session(
    port: &ProxyPort,
    address: &str,
    (migration, tracked): (&MigrationState, &TrackedState),
    loss: MigrationLoss,
    role: ServerRole,
    is_upgraded: bool,
) -> Result<RestoredSession, LoginFailure> {
    let mut backend = log_in_again(port, address, migration, role).await?;
    let (mut for_client, server) =
        (std::mem::take(&mut backend.startup_messages), &mut backend.server);
    let timeline = read_timeline(port, role, server, &mut for_client).await?;
    hidden_settings::verify(port, (address, role, server), migration, &tracked.names).await?;
    let state = match &migration.state {
        Some(state) if is_upgraded => {
            Some(state.restore_on_new_version(&tracked.results, server, &mut for_client).await?)
        }
        state => {
            let (messages, answers) =
                state.as_ref().map(SessionSnapshot::restore_messages).unwrap_or_default();
            let restored = run_internal_query(server, &messages, answers, &mut for_client).await;
            if restored.map_err(login::server_lost)?.is_none() {
                let text = "could not restore the session's state on the new primary";
                return Err(ErrorResponse::primary_changed(text.to_owned()).into());
            }
            if let Some(state) = state {
                state.verify_result_types(&tracked.results, server, &mut for_client).await?;
            }
            None
        }
    };
    if loss != MigrationLoss::Nothing {
        enter_failed_transaction(server).await.map_err(login::server_lost)?;
    }
    Ok(RestoredSession { backend, for_client, state, timeline })
}
