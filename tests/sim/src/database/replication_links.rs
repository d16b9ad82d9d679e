//! Replication connections over the simulated network.
//!
//! Maps each connection to its walsender or walreceiver. A connection closes when its process
//! exits, and the kernel notifies the other side unless the machine is down.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use quorate_host::runtime;
use quorate_world::exec::{self, ScopeId};
use quorate_world::net::{self, Connection, Incoming};
use quorate_world::pg::replication_protocol::{ReplicationHello, ReplicationMessage};
use quorate_world::pg::{ConnId, ServerError};
use tokio::sync::Notify;

use super::machine::{Machine, MachineState, REPLICATION_PORT};
use super::registry::{Direction, Registry};
use super::remote::PACKET_BYTES;

/// Connection timeout. It is longer than the connecting process waits.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(3);

struct Link {
    connection: Arc<Connection>,
    direction: Direction,
    closed: Arc<Notify>,
}

/// Replication connections of one machine.
#[derive(Default)]
pub(super) struct ReplicationLinks(BTreeMap<ConnId, Link>);

impl ReplicationLinks {
    /// Sends a message on a connection, if it still exists.
    pub fn send(&mut self, registry: &Registry, conn: ConnId, wire: ReplicationMessage) {
        let Some(link) = self.0.get(&conn) else { return };
        // The registry carries the content. The network only needs to know if it fills a packet.
        let fills_packet = matches!(&wire, ReplicationMessage::Wal { records, upto, .. }
            if records.first().is_some_and(|r| r.start.0 + PACKET_BYTES as u64 <= upto.0));
        if link.connection.send(vec![0; if fills_packet { PACKET_BYTES } else { 0 }]).is_ok() {
            registry.enqueue(conn, link.direction, wire);
        }
    }

    pub fn close(&mut self, conn: ConnId) {
        if let Some(link) = self.0.remove(&conn) {
            link.closed.notify_one();
        }
    }
}

/// Listens on a machine's replication port.
pub(super) fn serve(machine: &Machine, scope: ScopeId) {
    let mut incoming = net::listen(scope, REPLICATION_PORT);
    let machine = machine.clone();
    drop(exec::spawn_on(scope, async move {
        while let Some(Incoming { connection, .. }) = incoming.recv().await {
            drop(exec::spawn_on(scope, accept_connection(machine.clone(), connection)));
        }
    }));
}

/// Opens a connection for a walreceiver.
pub(super) fn dial(
    machine: &Machine,
    inner: &MachineState,
    conn: ConnId,
    address: String,
    hello: ReplicationHello,
) {
    let machine = machine.clone();
    drop(exec::spawn_on(inner.scope, async move {
        let to = machine.registry().resolve(&address);
        let connected = match to {
            Some(to) => net::connect(to, REPLICATION_PORT, CONNECT_TIMEOUT).await.ok(),
            None => None,
        };
        let Some(connection) = connected else {
            machine.with(|inner, now| inner.host.server.on_connection_closed(now, conn));
            return;
        };
        if !machine.lock().host.server.has_connection(conn) {
            // The walreceiver abandoned the connection in the meantime.
            return;
        }
        machine.registry().put_hello(conn, hello);
        let mut name = conn.initiator.to_le_bytes().to_vec();
        name.extend_from_slice(&conn.number.to_le_bytes());
        if connection.send(name).is_ok() {
            run_receiver(machine, connection, conn, Direction::ToServer).await;
        }
    }));
}

/// Accepts a connection. Its first message identifies the initiator.
async fn accept_connection(machine: Machine, connection: Connection) {
    let Ok(name) = connection.receive().await else { return };
    let Some((dialer, number)) = name.split_first_chunk::<4>() else { return };
    let Ok(number) = <[u8; 8]>::try_from(number) else { return };
    let conn =
        ConnId { initiator: u32::from_le_bytes(*dialer), number: u64::from_le_bytes(number) };
    let Some(hello) = machine.registry().take_hello(conn) else { return };
    let connection = Arc::new(connection);
    let closed = Arc::new(Notify::new());
    // Register the link first, because the server's first messages are sent on it.
    let link = Link {
        connection: connection.clone(),
        direction: Direction::ToClient,
        closed: closed.clone(),
    };
    machine.lock().links.0.insert(conn, link);
    let accepted = machine.with(|inner, now| inner.host.server.accept(now, conn, &hello));
    match accepted {
        Ok(()) => deliver_messages(machine, connection, closed, conn, Direction::ToServer).await,
        Err(ServerError::Unresponsive) => {
            // The kernel has accepted the connection, but no process reads from it.
            closed.notified().await;
        }
        Err(_) => machine.lock().links.close(conn),
    }
}

/// Runs a walreceiver's connection until it closes.
async fn run_receiver(
    machine: Machine,
    connection: Connection,
    conn: ConnId,
    direction: Direction,
) {
    let connection = Arc::new(connection);
    let closed = Arc::new(Notify::new());
    let link = Link { connection: connection.clone(), direction, closed: closed.clone() };
    machine.lock().links.0.insert(conn, link);
    deliver_messages(machine, connection, closed, conn, Direction::ToClient).await;
}

/// Discards a connection's unread messages on drop, including when its task is canceled.
struct DiscardOnDrop<'a>(&'a Registry, ConnId, Direction);

impl Drop for DiscardOnDrop<'_> {
    fn drop(&mut self) {
        self.0.discard_queue(self.1, self.2);
    }
}

/// Delivers incoming messages to the server until either side closes the connection.
async fn deliver_messages(
    machine: Machine,
    connection: Arc<Connection>,
    closed: Arc<Notify>,
    conn: ConnId,
    direction: Direction,
) {
    let registry = machine.registry().clone();
    let _discard = DiscardOnDrop(&registry, conn, direction);
    loop {
        let arrived = runtime::first_of(vec![
            Box::pin(async { connection.receive().await.ok() }) as runtime::Boxed<'_, _>,
            Box::pin(async {
                closed.notified().await;
                None
            }),
        ])
        .await;
        let wire = arrived.and_then(|_| registry.dequeue(conn, direction));
        let Some(wire) = wire else {
            machine.with(|inner, now| {
                inner.links.0.remove(&conn);
                inner.host.server.on_connection_closed(now, conn);
            });
            return;
        };
        machine.with(|inner, now| {
            if inner.host.server.has_connection(conn) {
                inner.host.server.receive(now, conn, wire);
            }
        });
        if !machine.lock().links.0.contains_key(&conn) {
            return;
        }
    }
}
