//! Client side of a connection, including its timeouts.

use std::time::Duration;

use openraft_rt::AsyncRuntime as _;

use super::PORT;
use super::protocol::{ClientMessage, ServerMessage, SessionRole};
use crate::exec::{MachineId, SimRuntime};
use crate::net::{self, Connection};

/// Reason why no response arrived.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum NoResponse {
    /// The connection closed. The request may have been executed.
    Closed,
    /// The wait timed out. The request may have been executed, or may still be.
    TimedOut,
}

/// An open session.
pub(super) struct ClientConnection {
    connection: Connection,
}

impl ClientConnection {
    /// Connects, opens a session, and returns the server's role. The timeout applies to each of the
    /// two steps.
    pub(super) async fn open(
        machine: MachineId,
        override_read_only: bool,
        timeout: Duration,
    ) -> Result<(Self, SessionRole), String> {
        let connection =
            net::connect(machine, PORT, timeout).await.map_err(|refused| refused.to_string())?;
        let client = Self { connection };
        match client.request(&ClientMessage::Hello { override_read_only }, timeout).await {
            Ok(ServerMessage::Role(role)) => Ok((client, role)),
            Ok(ServerMessage::Refused(reason)) => Err(reason),
            Ok(_) => Err("unexpected response".to_owned()),
            Err(NoResponse::Closed) => Err("connection closed".to_owned()),
            Err(NoResponse::TimedOut) => Err("timed out waiting for a response".to_owned()),
        }
    }

    /// Sends a request and waits for its response.
    pub(super) async fn request(
        &self,
        request: &ClientMessage,
        timeout: Duration,
    ) -> Result<ServerMessage, NoResponse> {
        self.connection.send(request.encode()).map_err(|_| NoResponse::Closed)?;
        self.receive(timeout).await
    }

    /// Waits for the next response.
    pub(super) async fn receive(&self, timeout: Duration) -> Result<ServerMessage, NoResponse> {
        match SimRuntime::timeout(timeout, self.connection.receive()).await {
            Ok(Ok(bytes)) => ServerMessage::parse(&bytes).ok_or(NoResponse::Closed),
            Ok(Err(_)) => Err(NoResponse::Closed),
            Err(_) => Err(NoResponse::TimedOut),
        }
    }

    /// Asks the server to cancel this session's current statement.
    pub(super) fn cancel(&self) {
        // If the connection has closed, there is nothing to cancel.
        let _ = self.connection.send(ClientMessage::Cancel.encode());
    }

    /// Returns whether the connection is known to be closed.
    pub(super) fn is_closed(&self) -> bool {
        self.connection.is_closed()
    }
}
