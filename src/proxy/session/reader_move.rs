//! Moves a session of the read-only port off a standby whose node is drained or shutting down.
//!
//! The move happens between two transactions, while the standby still runs. If it fails, the
//! session stays where it is. The new server must have replayed what the old one has, so that the
//! client never reads older data than before.

use std::time::Duration;

use quorate_config::PrimaryReads;
use quorate_pgwire::frames::message;
use quorate_pgwire::protocol::frontend;
use tokio::time::{Instant, sleep, timeout};
use tracing::debug;

use crate::auth::login::ServerRole;
use crate::message_stream::MessageStream;
use crate::routing::cluster::RouteSnapshot;
use crate::routing::read_consistency::parse_lsn;
use crate::session::migration::{restore_session, unmovable_reason};
use crate::session::relay::{MigrationLoss, run_internal_query};
use crate::session::{DedicatedSession, MigrationState, ProxyPort};
use crate::settings::PortKind;
use crate::stats::increment;

/// Maximum time for which a move delays the client's next statement.
const MOVE_TIMEOUT: Duration = Duration::from_secs(10);
/// How long a standby may take to replay as far as the old one, before the next server is tried.
const CATCH_UP_TIMEOUT: Duration = Duration::from_millis(500);
const CATCH_UP_POLL_INTERVAL: Duration = Duration::from_millis(10);
/// On a primary, it returns an LSN that no standby has replayed beyond.
const REPLAY_LSN_QUERY: &[u8] = b"SELECT CASE WHEN pg_catalog.pg_is_in_recovery() \
    THEN pg_catalog.pg_last_wal_replay_lsn() ELSE pg_catalog.pg_current_wal_flush_lsn() END\0";

/// Treats a session on the target of a switchover like one on the outgoing primary, because the
/// promotion terminates it: the switchover waits for its transaction, and it then migrates to the
/// new primary.
pub(super) fn follow_promotion(
    session: &mut DedicatedSession,
    port: &ProxyPort,
    routes: &RouteSnapshot,
) {
    let promotion = routes.cluster.promotion.as_ref();
    match (
        promotion.filter(|(_, target)| *target == session.backend.address),
        session.backend.epoch,
    ) {
        (Some((epoch, _)), None)
            if port.cluster.settings.primary_reads != PrimaryReads::Never
                && unmovable_reason(session).is_none() =>
        {
            (session.backend.epoch, session.awaits_promotion) = (Some(*epoch), true);
        }
        // The switchover was aborted.
        (None, Some(epoch))
            if session.awaits_promotion && !routes.cluster.has_epoch_ended(epoch) =>
        {
            (session.backend.epoch, session.awaits_promotion) = (None, false);
        }
        _ => {}
    }
}

/// Checks whether the session's standby is unreachable, although the connection is still open.
pub(super) async fn has_lost_standby(session: &DedicatedSession, port: &ProxyPort) -> bool {
    let Some(migration) = &session.migration else { return false };
    !port.cluster.snapshot().is_upgrading_since(session.backend.generation)
        && session.as_lost().is_unreachable_standby(port, &migration.startup).await
}

/// Checks whether the session is on a departing standby, and could continue on another server.
pub(super) fn should_move(
    session: &DedicatedSession,
    port: &ProxyPort,
    routes: &RouteSnapshot,
) -> bool {
    let departing = &routes.cluster.departing;
    port.kind == PortKind::Ro
        && session.backend.epoch.is_none()
        && departing.contains(&session.backend.address)
        && unmovable_reason(session).is_none()
        && port.cluster.choose_read_server(routes, departing).is_some()
}

/// Moves an idle session to another server. Returns whether it has moved.
pub(super) async fn move_reader(session: &mut DedicatedSession, port: &ProxyPort) -> bool {
    let moved = matches!(timeout(MOVE_TIMEOUT, try_move(session, port)).await, Ok(Some(())));
    if moved {
        increment(&port.cluster.counters.moved);
    } else {
        debug!(server = session.backend.name, "could not move a read-only session");
    }
    moved
}

async fn try_move(session: &mut DedicatedSession, port: &ProxyPort) -> Option<()> {
    // The state that was read last may have pinned the session.
    if unmovable_reason(session).is_some() {
        return None;
    }
    let migration = session.migration.as_deref()?;
    let _permit = port.cluster.reader_move_permits.acquire().await.ok()?;
    let seen = last_replayed(port, &session.backend.address, migration).await;
    let routes = port.cluster.snapshot();
    let mut tried = routes.cluster.departing.clone();
    if routes.generation != session.backend.generation {
        return None;
    }
    let tracked = session.tracked_state();
    let (target, restored) = loop {
        let target = port.cluster.choose_read_server(&routes, &tried)?;
        let address = &target.server.address;
        tried.push(address.clone());
        let role = if target.epoch.is_some() { ServerRole::Primary } else { ServerRole::Standby };
        let restored = restore_session(
            port,
            address,
            (migration, &tracked),
            MigrationLoss::Nothing,
            role,
            false,
        );
        let Ok(mut restored) = restored.await else { continue };
        // If the old server's LSN is unknown, only the primary is certain to be as far.
        let is_current = match (target.epoch, seen) {
            (Some(_), _) => true,
            (None, Some(lsn)) => catches_up(&mut restored.backend.server, lsn).await,
            (None, None) => false,
        };
        if is_current {
            break (target, restored);
        }
    };
    session.adopt(target.into(), restored, MigrationLoss::Nothing);
    Some(())
}

/// Reads a standby's replay LSN on a connection of its own, so that the client's session is
/// untouched if it stays.
pub(super) async fn last_replayed(
    port: &ProxyPort,
    address: &str,
    migration: &MigrationState,
) -> Option<u64> {
    let login = port.connector.log_in(address, &migration.startup, &migration.keys);
    let mut server = login.await.ok()?.server;
    let lsn = replay_lsn(&mut server).await;
    let _ = server.send(&message(frontend::TERMINATE, b"")).await;
    lsn
}

pub(super) async fn catches_up(server: &mut MessageStream, lsn: u64) -> bool {
    let deadline = Instant::now() + CATCH_UP_TIMEOUT;
    loop {
        match replay_lsn(server).await {
            Some(replayed) if replayed >= lsn => return true,
            Some(_) if Instant::now() < deadline => sleep(CATCH_UP_POLL_INTERVAL).await,
            _ => return false,
        }
    }
}

async fn replay_lsn(server: &mut MessageStream) -> Option<u64> {
    let query = message(frontend::QUERY, REPLAY_LSN_QUERY);
    let rows = run_internal_query(server, &query, 1, &mut Vec::new()).await.ok()??;
    parse_lsn(std::str::from_utf8(rows.first()?.first()?.as_deref()?).ok()?)
}
