//! Connection establishment: listeners and the handshake.

use std::time::Duration;

use openraft_rt::AsyncRuntime;
use tokio::sync::mpsc;

use super::Connection;
use crate::exec::{self, MachineId, ScopeId, SimRuntime};
use crate::net::{Port, RETRANSMIT_TIMEOUT, Route, net};

/// Reason why a connection attempt failed.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum ConnectError {
    #[error("connection refused")]
    Refused,
    #[error("no answer in time")]
    TimedOut,
}

/// An accepted connection.
#[derive(Debug)]
pub struct Incoming {
    /// The connecting machine.
    pub from: MachineId,
    /// The accepting side.
    pub connection: Connection,
}

/// The process that listens at a port.
#[derive(Clone)]
pub(crate) struct Listener {
    scope: ScopeId,
    queue: mpsc::UnboundedSender<Incoming>,
}

/// Accepts connections at a port of the scope's machine while the scope lives and the receiver is
/// held. A paused process still accepts them, because its kernel does.
pub fn listen(scope: ScopeId, port: Port) -> mpsc::UnboundedReceiver<Incoming> {
    let (queue, incoming) = mpsc::unbounded_channel();
    let machine = exec::machine_of(scope);
    net().borrow_mut().listeners.insert((machine, port), Listener { scope, queue });
    exec::on_exit(scope, move || {
        let state = net();
        let listeners = &mut state.borrow_mut().listeners;
        if listeners.get(&(machine, port)).is_some_and(|l| l.scope == scope) {
            listeners.remove(&(machine, port));
        }
    });
    incoming
}

/// Connects from the running scope's machine. The timeout is measured on the caller's clock.
pub async fn connect(
    to: MachineId,
    port: Port,
    timeout: Duration,
) -> Result<Connection, ConnectError> {
    let from = exec::machine_of(exec::current_scope());
    let route = Route { from, to, port };
    let connected = SimRuntime::timeout(timeout, handshake(route)).await;
    connected.unwrap_or(Err(ConnectError::TimedOut))
}

/// Result of sending the first handshake packet.
enum SynResult {
    Accepted(Connection),
    Refused,
    Lost,
}

async fn handshake(route: Route) -> Result<Connection, ConnectError> {
    loop {
        let result = match send_packet(route).await {
            true => accept(route),
            false => SynResult::Lost,
        };
        match result {
            // The reply is retransmitted until it arrives or the caller times out.
            SynResult::Accepted(connection) => {
                while !send_packet(route.reversed()).await {
                    exec::sleep(RETRANSMIT_TIMEOUT).await;
                }
                return Ok(connection);
            }
            SynResult::Refused if send_packet(route.reversed()).await => {
                return Err(ConnectError::Refused);
            }
            SynResult::Refused | SynResult::Lost => exec::sleep(RETRANSMIT_TIMEOUT).await,
        }
    }
}

/// Sends one packet and waits for its transit time. Returns false if it was lost.
async fn send_packet(route: Route) -> bool {
    let delay = net().borrow_mut().packet_delay(route);
    let Some(delay) = delay else { return false };
    exec::sleep(Duration::from_nanos(delay)).await;
    let blocked = net().borrow().is_blocked(route);
    !blocked && !exec::is_suspended(route.to)
}

/// Handles the arrival of the first handshake packet.
fn accept(route: Route) -> SynResult {
    let listener = net().borrow().listeners.get(&(route.to, route.port)).cloned();
    let Some(listener) = listener.filter(|l| exec::is_alive(l.scope) && !l.queue.is_closed())
    else {
        return SynResult::Refused;
    };
    let (ours, theirs) = net().borrow_mut().new_stream(route);
    // Cannot fail in practice: the receiver was just checked, and nothing has run since.
    match listener.queue.send(Incoming { from: route.from, connection: theirs }) {
        Ok(()) => SynResult::Accepted(ours),
        Err(_) => SynResult::Refused,
    }
}
