//! Moves a session of the read-only port when a major version upgrade takes its standby away.
//!
//! All standbys stop at about the same time, so the session usually waits for its next server.

use quorate_pgwire::error_response::{ErrorResponse, error_field};
use quorate_pgwire::frames::HEADER_BYTES;
use quorate_pgwire::protocol::field;

use crate::routing::cluster::RouteSnapshot;
use crate::session::migration::{count_migration, migration_obstacle};
use crate::session::reader_reconnect::reconnect;
use crate::session::{DedicatedSession, ProxyPort};
use crate::stats::increment;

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
    // A request that is only partly answered may have run `DISCARD ALL`.
    session.relay.statements.delivered(true);
    let obstacle = migration_obstacle(&mut session);
    let unmovable = |reason: &str| {
        Some(ErrorResponse::no_longer_standby(format!(
            "{} has stopped serving reads for a major version upgrade, and the session cannot be \
             migrated: {reason}",
            session.backend.name
        )))
    };
    let moved = match (obstacle, session.relay.loss()) {
        (Some(obstacle), _) => Err(unmovable(&obstacle)),
        (None, None) => Err(unmovable("it was running a statement")),
        (None, Some(loss)) => reconnect(&mut session, port, loss, false).await.map(|()| loss),
    };
    match moved {
        Ok(loss) => {
            count_migration(port, loss);
            Some(session)
        }
        Err(Some(error)) => {
            increment(&port.cluster.counters.ended);
            session.relay.terminate(&error.encode()).await;
            None
        }
        Err(None) => None,
    }
}
