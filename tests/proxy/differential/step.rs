//! The steps of a program. One step runs at a time, so the interleaving is the same in every run.

use crate::allowed::Probe;
use crate::request::Request;

#[derive(Debug, Clone)]
pub struct Login {
    pub user: &'static str,
    pub password: &'static str,
    pub parameters: Vec<(&'static str, String)>,
}

/// The replies that complete a step.
#[derive(Debug, Clone, Copy)]
pub enum Wait {
    /// This many ReadyForQuery messages.
    Ready(usize),
    /// This many ReadyForQuery or CopyInResponse messages, because the server ignores a Sync during
    /// COPY.
    ReadyOrCopyIn(usize),
    /// The replies to this many extended-query messages, or an error.
    Completions(usize),
}

#[derive(Debug, Clone)]
pub enum Action {
    Connect(Login),
    Exchange(Vec<Request>, Wait),
    /// A query whose result may differ in a documented way.
    Probe(Probe, String),
    /// Sends a query that does not finish, and waits until a server executes it.
    StartSleep(Vec<Request>),
    Cancel,
    /// Sends the messages without their last `cut` bytes, and closes the socket without reading.
    Disconnect {
        unanswered: Vec<Request>,
        cut: usize,
    },
    /// A statement of the superuser on a direct connection.
    Administer(String),
}

#[derive(Debug, Clone)]
pub struct Step {
    pub client: usize,
    pub action: Action,
}

/// Client counts after a step, which bound the number of server connections.
#[derive(Debug, Clone, Copy, Default)]
pub struct Usage {
    pub connected: usize,
    /// Clients in a transaction, a batch, a COPY or a query.
    pub busy: usize,
    /// Clients that may have session state that pins a server connection.
    pub pinned: usize,
}

/// Identifies the sleeping query of a client in `pg_stat_activity`.
pub fn sleep_marker(client: usize) -> String {
    format!("/* client {client} */")
}
