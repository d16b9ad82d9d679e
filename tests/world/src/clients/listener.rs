//! Server side of client connections.
//!
//! These tasks pass statements to a server in arrival order. They model the machine's sockets: they
//! outlive PostgreSQL and hold data that is not yet read.

use std::sync::Arc;
use std::time::Duration;

use openraft_rt::AsyncRuntime as _;

use super::protocol::{ClientMessage, ServerMessage};
use super::{BackendId, CommitResult, PORT, Servers, SessionError};
use crate::exec::{self, MachineId, ScopeId, SimRuntime};
use crate::net::{self, Connection, Incoming};
use crate::schedule::NodeIndex;

/// Interval between retries while a server is suspended.
const RETRY_INTERVAL: Duration = Duration::from_millis(20);

/// Starts accepting connections for this node's server, in a new scope on its machine. Call it
/// again after a reboot, which destroys the sockets.
pub fn start_listener<S: Servers>(servers: &S, node: NodeIndex, machine: MachineId) -> ScopeId {
    let scope = exec::scope(machine, "sockets");
    let mut incoming = net::listen(scope, PORT);
    let servers = servers.clone();
    drop(exec::spawn_on(scope, async move {
        while let Some(Incoming { connection, .. }) = incoming.recv().await {
            drop(SimRuntime::spawn(handle_connection(servers.clone(), node, connection)));
        }
    }));
    scope
}

async fn handle_connection<S: Servers>(servers: S, node: NodeIndex, connection: Connection) {
    let Ok(first) = connection.receive().await else { return };
    let Some(ClientMessage::Hello { override_read_only }) = ClientMessage::parse(&first) else {
        return;
    };
    let session = match retry_while_suspended(|| servers.open(node, override_read_only)).await {
        Ok(session) => session,
        Err(SessionError::Rejected(reason)) => {
            let _ = connection.send(ServerMessage::Refused(reason).encode());
            return;
        }
        Err(_) => return,
    };
    let connection = Arc::new(connection);
    let serving = std::pin::pin!(serve_session(&servers, node, session, &connection));
    let ended = std::pin::pin!(servers.ended(node, session));
    futures_util::future::select(serving, ended).await;
    // No effect if the server has already ended the session.
    servers.close(node, session);
}

/// Retries an operation until the server responds.
async fn retry_while_suspended<T>(
    mut attempt: impl FnMut() -> Result<T, SessionError>,
) -> Result<T, SessionError> {
    loop {
        match attempt() {
            Err(SessionError::Unresponsive) => SimRuntime::sleep(RETRY_INTERVAL).await,
            response => return response,
        }
    }
}

/// Serves one session until its client disconnects.
async fn serve_session<S: Servers>(
    servers: &S,
    node: NodeIndex,
    session: BackendId,
    connection: &Arc<Connection>,
) {
    let Ok(role) = retry_while_suspended(|| servers.role(node, session)).await else { return };
    if connection.send(ServerMessage::Role(role).encode()).is_err() {
        return;
    }
    while let Ok(bytes) = connection.receive().await {
        let response = match ClientMessage::parse(&bytes) {
            Some(ClientMessage::Role) => {
                retry_while_suspended(|| servers.role(node, session)).await.map(ServerMessage::Role)
            }
            Some(ClientMessage::Rows) => retry_while_suspended(|| servers.rows(node, session))
                .await
                .map(|(role, ranges)| ServerMessage::Rows(role, ranges)),
            Some(ClientMessage::Insert(value)) => {
                insert(servers, node, session, value, connection).await
            }
            // The statement has already finished.
            Some(ClientMessage::Cancel) => continue,
            Some(ClientMessage::Hello { .. }) | None => return,
        };
        let response = match response {
            Ok(response) => response,
            Err(SessionError::Rejected(reason)) => ServerMessage::Refused(reason),
            Err(SessionError::Unresponsive | SessionError::Gone) => return,
        };
        if connection.send(response.encode()).is_err() {
            return;
        }
    }
}

/// Runs an insert. Meanwhile the client may cancel it or disconnect. A backend that waits for
/// standbys notices only the cancellation.
async fn insert<S: Servers>(
    servers: &S,
    node: NodeIndex,
    session: BackendId,
    value: u64,
    connection: &Arc<Connection>,
) -> Result<ServerMessage, SessionError> {
    let watching = connection.clone();
    let canceler = servers.clone();
    let cancels = async move {
        while let Ok(bytes) = watching.receive().await {
            if ClientMessage::parse(&bytes) == Some(ClientMessage::Cancel) {
                canceler.cancel(node, session);
            }
        }
        std::future::pending::<()>().await
    };
    let insert = async {
        loop {
            match servers.insert(node, session, value).await {
                Err(SessionError::Unresponsive) => SimRuntime::sleep(RETRY_INTERVAL).await,
                done => return done,
            }
        }
    };
    let (insert, cancels) = (std::pin::pin!(insert), std::pin::pin!(cancels));
    let done = match futures_util::future::select(insert, cancels).await {
        futures_util::future::Either::Left((done, _)) => done?,
        futures_util::future::Either::Right(_) => return Err(SessionError::Gone),
    };
    Ok(match done {
        CommitResult::Acknowledged(timeline) => ServerMessage::Acknowledged(timeline),
        CommitResult::Unconfirmed => ServerMessage::Unconfirmed,
        CommitResult::Refused(reason) => ServerMessage::Refused(reason),
    })
}
