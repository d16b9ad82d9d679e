//! Moves a session of the read-only port when a major version upgrade takes its standby away.
//!
//! All standbys stop at about the same time, so the session usually waits for its next server.

use std::time::Duration;

use quorate_pgwire::error_response::{ErrorResponse, error_field};
use quorate_pgwire::frames::HEADER_BYTES;
use quorate_pgwire::protocol::field;
use tokio::time::{Instant, sleep, timeout};

use crate::auth::login::{AuthenticatedBackend, LoginFailure, ServerRole};
use crate::routing::cluster::RouteSnapshot;
use crate::session::migration::{
    RESTORE_TIMEOUT, RestoredSession, migration_obstacle, restore_session, wait_for_interruption,
};
use crate::session::reader_move::{catches_up, last_replayed};
use crate::session::relay::MigrationLoss;
use crate::session::{
    ChosenBackend, DedicatedSession, MigrationState, ProxyPort, choose_backend, no_server_error,
};
use crate::sql::setting_names::SettingNames;
use crate::stats::increment;

/// Delay before the servers are tried again.
const RETRY_BACKOFF: Duration = Duration::from_millis(20);

/// Checks whether the session is on a standby that it must leave after its current transaction.
pub(super) fn must_leave(session: &DedicatedSession, routes: &RouteSnapshot) -> bool {
    let backend = &session.backend;
    backend.epoch.is_none() && routes.is_standby_leaving(&backend.address, backend.generation)
}

/// Checks whether an upgrade explains why the session's standby has closed the connection.
pub(super) fn explains_loss(session: &DedicatedSession, routes: &RouteSnapshot) -> bool {
    let error = session.relay.fatal_error().get(HEADER_BYTES..);
    let sqlstate = error.and_then(|body| error_field(body, field::CODE)).unwrap_or_default();
    session.backend.epoch.is_none()
        && routes.is_upgrading_since(session.backend.generation)
        && matches!(sqlstate, "" | "57P01" | "57P02")
}

/// Continues the session on another server. Returns `None` if it has ended, after notifying the
/// client.
pub(super) async fn migrate_reader(
    mut session: DedicatedSession,
    port: &ProxyPort,
) -> Option<DedicatedSession> {
    session.registration.control.status.backend(None);
    if session.relay.protocol.has_terminated() {
        session.relay.terminate(&[]).await;
        return None;
    }
    let unmovable = |reason: &str| {
        Some(ErrorResponse::no_longer_standby(format!(
            "{} has stopped serving reads for a major version upgrade, and the session cannot be \
             migrated: {reason}",
            session.backend.name
        )))
    };
    let moved = match (migration_obstacle(&session, port), session.relay.loss()) {
        (Some(obstacle), _) => Err(unmovable(&obstacle)),
        (None, None) => Err(unmovable("it was running a statement")),
        (None, Some(loss)) => reconnect(&mut session, port, loss).await,
    };
    match moved {
        Ok(()) => Some(session),
        Err(Some(error)) => {
            increment(&port.cluster.counters.ended);
            session.relay.terminate(&error.encode()).await;
            None
        }
        Err(None) => None,
    }
}

/// Restores the session on the next server that serves reads. `Err(None)` means that the client has
/// disconnected.
async fn reconnect(
    session: &mut DedicatedSession,
    port: &ProxyPort,
    loss: MigrationLoss,
) -> Result<(), Option<ErrorResponse>> {
    let names = session.setting_names();
    let DedicatedSession { relay, registration, backend, migration, .. } = &mut *session;
    let Some(migration) = migration.as_deref() else { return Err(None) };
    let (target, restored) = tokio::select! {
        biased;
        end = wait_for_interruption(relay, &registration.control) => return Err(end),
        found = find_server(port, backend, (migration, &names), loss) => found.map_err(Some)?,
    };
    session.adopt(target, restored, loss);
    increment(&port.cluster.counters.moved);
    if loss != MigrationLoss::Nothing {
        increment(&port.cluster.counters.lost);
    }
    Ok(())
}

async fn find_server(
    port: &ProxyPort,
    old: &ChosenBackend,
    (migration, names): (&MigrationState, &SettingNames),
    loss: MigrationLoss,
) -> Result<(ChosenBackend, RestoredSession), ErrorResponse> {
    let (deadline, mut tried, mut last_error) = (port.deadline(), Vec::new(), None);
    while Instant::now() < deadline {
        let Some(target) = choose_backend(port, deadline, &tried).await else {
            tried.clear();
            sleep(RETRY_BACKOFF).await;
            continue;
        };
        tried.push(target.address.clone());
        let _permit = port.cluster.reader_move_permits.acquire().await;
        let attempt = async {
            let role =
                if target.epoch.is_some() { ServerRole::Primary } else { ServerRole::Standby };
            let is_upgraded = target.generation != old.generation;
            let mut restored =
                restore_session(port, &target.address, (migration, names), loss, role, is_upgraded)
                    .await?;
            // New data begins where the old primary stopped, so it has all that was ever read.
            let is_current = is_upgraded
                || target.epoch.is_some()
                || target.address == old.address
                // A server in a failed transaction cannot be asked.
                || (loss == MigrationLoss::Nothing
                    && has_caught_up(port, old, migration, &mut restored.backend).await);
            match is_current {
                true => Ok(restored),
                false => Err(LoginFailure::TryNextServer(format!("it may be behind {}", old.name))),
            }
        };
        let timed_out = |_| Err(LoginFailure::TryNextServer("timed out".to_owned()));
        let attempted = timeout(RESTORE_TIMEOUT, attempt).await.unwrap_or_else(timed_out);
        match attempted {
            Ok(restored) => return Ok((target, restored)),
            Err(LoginFailure::Refused(refusal)) => return Err(refusal),
            Err(error @ LoginFailure::ServerError(_)) => {
                let text = format!("{} rejected the migrated session: {error}", target.name);
                return Err(ErrorResponse::no_longer_standby(text));
            }
            Err(failure) => {
                last_error = Some(format!("{} is not available: {failure}", target.name));
            }
        }
    }
    Err(no_server_error(port, last_error))
}

/// Checks whether a standby has replayed as far as the session's old one, which must still respond.
async fn has_caught_up(
    port: &ProxyPort,
    old: &ChosenBackend,
    migration: &MigrationState,
    new: &mut AuthenticatedBackend,
) -> bool {
    match last_replayed(port, &old.address, migration).await {
        Some(lsn) => catches_up(&mut new.server, lsn).await,
        None => false,
    }
}
