//! Client side of a connection, including its timeouts.

use std::time::Duration;

use openraft_rt::AsyncRuntime as _;

use super::PORT;
use super::wire::{Answer, Request, Role};
use crate::exec::{MachineId, SimRuntime};
use crate::net::{self, Connection};

/// Reason why no response arrived.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum NoAnswer {
    /// The connection closed. The request may have been executed.
    Ended,
    /// The wait timed out. The request may have been executed, or may still be.
    InTime,
}

/// An open session.
pub(super) struct Link {
    connection: Connection,
}

impl Link {
    /// Connects, opens a session, and returns the server's role. The timeout applies to each of the
    /// two steps.
    pub(super) async fn open(
        machine: MachineId,
        rude: bool,
        patience: Duration,
    ) -> Result<(Self, Role), String> {
        let connection =
            net::connect(machine, PORT, patience).await.map_err(|refused| refused.to_string())?;
        let link = Self { connection };
        match link.ask(&Request::Hello { rude }, patience).await {
            Ok(Answer::Role(role)) => Ok((link, role)),
            Ok(Answer::Refused(why)) => Err(why),
            Ok(_) => Err("a strange answer".to_owned()),
            Err(NoAnswer::Ended) => Err("the connection has ended".to_owned()),
            Err(NoAnswer::InTime) => Err("no answer in time".to_owned()),
        }
    }

    /// Sends a request and waits for its response.
    pub(super) async fn ask(
        &self,
        request: &Request,
        patience: Duration,
    ) -> Result<Answer, NoAnswer> {
        self.connection.send(request.bytes()).map_err(|_| NoAnswer::Ended)?;
        self.answer(patience).await
    }

    /// Waits for the next response.
    pub(super) async fn answer(&self, patience: Duration) -> Result<Answer, NoAnswer> {
        match SimRuntime::timeout(patience, self.connection.receive()).await {
            Ok(Ok(bytes)) => Answer::parse(&bytes).ok_or(NoAnswer::Ended),
            Ok(Err(_)) => Err(NoAnswer::Ended),
            Err(_) => Err(NoAnswer::InTime),
        }
    }

    /// Asks the server to cancel this session's current statement.
    pub(super) fn cancel(&self) {
        // If the connection has closed, there is nothing to cancel.
        let _ = self.connection.send(Request::Cancel.bytes());
    }

    /// Returns whether the connection is known to be closed.
    pub(super) fn is_closed(&self) -> bool {
        self.connection.is_closed()
    }
}
