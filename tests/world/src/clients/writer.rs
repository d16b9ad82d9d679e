//! Clients that write rows: how they find a server and how they interpret a response or a timeout.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use openraft_rt::AsyncRuntime as _;

use super::connection::{ClientConnection, NoResponse};
use super::protocol::{ClientMessage, ServerMessage, SessionRole};
use super::{Recorder, Shared, now};
use crate::check::{SessionId, WriteOutcome};
use crate::exec::{self, SimRuntime};
use crate::schedule::NodeIndex;

/// How a writer connects.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum WriterKind {
    /// A new connection for every row, to the first host that accepts writes.
    Fresh,
    /// One long-lived connection to the first host that accepts writes.
    Persistent,
    /// One long-lived connection to a fixed host, which writes whenever that host allows it. It
    /// reveals which servers would acknowledge a write, regardless of client routing.
    Probe {
        /// Index of the server.
        server: usize,
        /// Whether the session makes itself writable.
        override_read_only: bool,
    },
}

/// An open session to a server.
struct OpenSession {
    connection: ClientConnection,
    node: NodeIndex,
    session: SessionId,
    role: SessionRole,
}

/// Time to wait for one host before trying the next.
const CONNECT_TIMEOUT: Duration = Duration::from_millis(600);

/// Writes until told to stop. The index distinguishes writers of the same kind.
pub(super) async fn run<N: Recorder>(shared: Arc<Shared<N>>, kind: WriterKind, index: u64) {
    let interval = Duration::from_millis(shared.workload.write_every_ms.max(1));
    let mut rng = exec::rng_stream(&format!("writer/{index}"));
    let mut held: Option<OpenSession> = None;
    while !shared.stopped() {
        let open = match held.take().filter(|open| !open.connection.is_closed()) {
            Some(open) => Some(open),
            None => find_writable(&shared, kind, index).await,
        };
        if let Some(mut open) = open
            && write(&shared, kind, &mut open, rng.below(4) == 0).await
            && kind != WriterKind::Fresh
        {
            held = Some(open);
        }
        // Add jitter so that writers do not run in lockstep.
        let nanos = u64::try_from(interval.as_nanos()).unwrap_or(u64::MAX);
        SimRuntime::sleep(Duration::from_nanos(nanos / 2 + rng.below(nanos))).await;
    }
    shared.active_writers.fetch_sub(1, Ordering::Relaxed);
}

/// Connects to the probe's host, or to the first host that accepts writes.
async fn find_writable<N: Recorder>(
    shared: &Arc<Shared<N>>,
    kind: WriterKind,
    index: u64,
) -> Option<OpenSession> {
    let all = &shared.servers;
    let (begin, count, override_read_only) = match kind {
        WriterKind::Probe { server, override_read_only } => (server, 1, override_read_only),
        WriterKind::Fresh | WriterKind::Persistent => (index as usize, all.len(), false),
    };
    for i in 0..count {
        let (node, machine) = all[(begin + i) % all.len()];
        let Ok((connection, role)) =
            ClientConnection::open(machine, override_read_only, CONNECT_TIMEOUT).await
        else {
            continue;
        };
        if role.writable_epoch().is_none() && !matches!(kind, WriterKind::Probe { .. }) {
            continue;
        }
        let session = shared.recorder.with_checker(|checker| checker.connect());
        return Some(OpenSession { connection, node, session, role });
    }
    None
}

/// Writes one row if the server is writable. Returns whether the connection can be reused.
async fn write<N: Recorder>(
    shared: &Arc<Shared<N>>,
    kind: WriterKind,
    open: &mut OpenSession,
    cancels: bool,
) -> bool {
    if let WriterKind::Probe { .. } = kind {
        match open.connection.request(&ClientMessage::Role, shared.timeout()).await {
            Ok(ServerMessage::Role(role)) => open.role = role,
            _ => return false,
        }
        if open.role.writable_epoch().is_none() {
            return true;
        }
    }
    let OpenSession { connection, node, session, .. } = open;
    let value = shared.recorder.with_checker(|checker| checker.begin_write(now(), *session));
    let mut response = connection.request(&ClientMessage::Insert(value), shared.timeout()).await;
    // Some clients cancel a slow statement and then wait once more.
    if response == Err(NoResponse::TimedOut) && cancels {
        connection.cancel();
        response = connection.receive(CONNECT_TIMEOUT).await;
    }
    let (outcome, reusable) = match response {
        Ok(ServerMessage::Acknowledged(epoch)) => {
            shared.acknowledged.fetch_add(1, Ordering::Relaxed);
            (WriteOutcome::Acknowledged { node: *node, epoch }, true)
        }
        Ok(ServerMessage::Unconfirmed) => (WriteOutcome::Unconfirmed, true),
        Ok(ServerMessage::Refused(_)) => (WriteOutcome::Refused, true),
        Ok(_) | Err(_) => (WriteOutcome::Unknown, false),
    };
    shared.recorder.with_checker(|checker| checker.end_write(now(), value, outcome));
    shared.recorder.log(Some(*node), Some(value), || match (outcome, response) {
        (WriteOutcome::Acknowledged { epoch, .. }, _) => {
            format!("write {value} is acknowledged in epoch {epoch}")
        }
        (WriteOutcome::Unconfirmed, _) => {
            format!("write {value} is committed without a standby's acknowledgment")
        }
        (_, Ok(ServerMessage::Refused(reason))) => format!("write {value} is refused: {reason}"),
        (_, Err(NoResponse::TimedOut)) => format!("write {value} timed out"),
        _ => format!("write {value} got no response: connection closed"),
    });
    reusable
}
