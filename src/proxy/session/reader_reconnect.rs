//! Finds the next server for a session of the read-only port that cannot stay on its standby.

use std::time::Duration;

use quorate_pgwire::error_response::ErrorResponse;
use tokio::time::{Instant, sleep, timeout};

use crate::auth::login::{LoginFailure, ServerRole, server_lost};
use crate::session::migration::{
    RESTORE_TIMEOUT, RestoredSession, TrackedState, restore_session, wait_for_interruption,
};
use crate::session::reader_move::{catches_up, last_replayed};
use crate::session::relay::{MigrationLoss, enter_failed_transaction};
use crate::session::{
    ChosenBackend, DedicatedSession, MigrationState, ProxyPort, choose_backend, no_server_error,
};

/// Delay before the servers are tried again.
const RETRY_BACKOFF: Duration = Duration::from_millis(20);

/// Restores the session on the next server that serves reads. `Err(None)` means that the client has
/// disconnected. `is_lost` means that the old standby can no longer tell what the session has read.
pub(super) async fn reconnect(
    session: &mut DedicatedSession,
    port: &ProxyPort,
    loss: MigrationLoss,
    is_lost: bool,
) -> Result<(), Option<ErrorResponse>> {
    let tracked = session.tracked_state();
    let DedicatedSession { relay, registration, backend, migration, .. } = &mut *session;
    let Some(migration) = migration.as_deref() else { return Err(None) };
    let (target, restored) = tokio::select! {
        biased;
        end = wait_for_interruption(relay, &registration.control) => return Err(end),
        found = find_server(port, backend, (migration, &tracked), loss, is_lost) => found.map_err(Some)?,
    };
    session.adopt(target, restored, loss);
    Ok(())
}

async fn find_server(
    port: &ProxyPort,
    old: &ChosenBackend,
    (migration, tracked): (&MigrationState, &TrackedState),
    loss: MigrationLoss,
    is_lost: bool,
) -> Result<(ChosenBackend, RestoredSession), ErrorResponse> {
    let (deadline, mut tried, mut last_error) = (port.deadline(), Vec::new(), None);
    // A standby that refuses the session may only lack a new role, password or database.
    let (mut refused_by, mut refusal) = (Vec::new(), None);
    while Instant::now() < deadline {
        // The next server must have replayed as far as this one.
        let reference = match is_lost {
            true => match port.cluster.wait_for_primary(deadline, false).await {
                Some((primary, ..)) => primary.address,
                None => break,
            },
            false => old.address.clone(),
        };
        let Some(target) = choose_backend(port, deadline, &tried).await else {
            if let Some(refusal) = refusal.take_if(|_| tried == refused_by) {
                return Err(refusal);
            }
            tried.clone_from(&refused_by);
            sleep(RETRY_BACKOFF).await;
            continue;
        };
        tried.push(target.address.clone());
        let _permit = port.cluster.reader_move_permits.acquire().await;
        let attempt = async {
            let role =
                if target.epoch.is_some() { ServerRole::Primary } else { ServerRole::Standby };
            let is_upgraded = target.generation != old.generation;
            let mut restored = restore_session(
                port,
                &target.address,
                (migration, tracked),
                MigrationLoss::Nothing,
                role,
                is_upgraded,
            )
            .await?;
            // New data begins where the old primary stopped, so it has all that was ever read.
            let is_current = is_upgraded
                || target.epoch.is_some()
                || target.address == reference
                || match last_replayed(port, &reference, migration).await {
                    Some(lsn) => catches_up(&mut restored.backend.server, lsn).await,
                    None => false,
                };
            if loss != MigrationLoss::Nothing {
                enter_failed_transaction(&mut restored.backend.server)
                    .await
                    .map_err(server_lost)?;
            }
            match is_current {
                true => Ok(restored),
                false => Err(LoginFailure::TryNextServer(format!("it may be behind {}", old.name))),
            }
        };
        let timed_out = |_| Err(LoginFailure::TryNextServer("timed out".to_owned()));
        let attempted = timeout(RESTORE_TIMEOUT, attempt).await.unwrap_or_else(timed_out);
        let error = match attempted {
            Ok(restored) => return Ok((target, restored)),
            Err(LoginFailure::Refused(refusal)) => refusal,
            Err(error @ LoginFailure::ServerError(_)) => {
                let text = format!("{} rejected the migrated session: {error}", target.name);
                ErrorResponse::no_longer_standby(text)
            }
            Err(failure) => {
                last_error = Some(format!("{} is not available: {failure}", target.name));
                continue;
            }
        };
        if target.epoch.is_some() {
            return Err(error);
        }
        refused_by.push(target.address);
        refusal = Some(error);
    }
    Err(refusal.unwrap_or_else(|| no_server_error(port, last_error)))
}
