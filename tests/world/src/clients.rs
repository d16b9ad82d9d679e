//! Simulated client applications that continuously write and read rows and report the results to
//! the checker.
//!
//! Clients run on their own machine. They find the writable server as libpq does with several hosts
//! and `target_session_attrs=read-write`. Their connections terminate at a listener on each
//! server's machine, which reaches the server through [`Servers`]. The checker learns only what the
//! clients know.

mod connection;
mod listener;
mod protocol;
mod reader;
mod writer;

#[cfg(test)]
mod toy;

use std::future::Future;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;

use tokio::sync::oneshot;

use crate::check::{FinalState, RowId, RowSet, RunChecker};
use crate::exec::{self, MachineId, ScopeId};
use crate::schedule::{NodeIndex, Workload};

pub use listener::start_listener;
pub use protocol::SessionRole;

/// PostgreSQL's port.
pub const PORT: u16 = 5432;

/// ID of a session, assigned by the server.
pub type BackendId = u64;

/// Reason why a server did not execute a request.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum SessionError {
    /// The server returned an error. Nothing was done.
    Rejected(String),
    /// The process that would respond is suspended. Retry later.
    Unresponsive,
    /// The session has ended.
    Gone,
}

/// Result of a commit.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum CommitResult {
    /// Acknowledged without a notice, on this timeline.
    Acknowledged(u64),
    /// Committed locally, with a notice that the wait for standbys was canceled.
    Unconfirmed,
    /// Not committed, for this reason.
    Refused(String),
}

/// PostgreSQL servers as seen by their clients. Each method is called on the server's machine at
/// the time a statement arrives.
pub trait Servers: Clone + Send + Sync + 'static {
    /// Opens a session, which optionally turns `default_transaction_read_only` off for itself.
    ///
    /// # Errors
    /// The server is not running or is not accepting connections.
    fn open(&self, node: NodeIndex, override_read_only: bool) -> Result<BackendId, SessionError>;

    /// Returns the server's role in this session: `pg_is_in_recovery()`, `SHOW
    /// transaction_read_only`, and the timeline ID.
    ///
    /// # Errors
    /// The session has ended.
    fn role(&self, node: NodeIndex, session: BackendId) -> Result<SessionRole, SessionError>;

    /// Returns all rows visible to a new transaction, as ranges, with the server's role in that
    /// transaction.
    ///
    /// # Errors
    /// The session has ended or does not accept statements.
    #[allow(clippy::type_complexity)]
    fn rows(
        &self,
        node: NodeIndex,
        session: BackendId,
    ) -> Result<(SessionRole, Vec<(RowId, RowId)>), SessionError>;

    /// Inserts a row and commits. Never completes if the session does not respond.
    fn insert(
        &self,
        node: NodeIndex,
        session: BackendId,
        value: RowId,
    ) -> impl Future<Output = Result<CommitResult, SessionError>> + Send;

    /// Cancels the session's current statement.
    fn cancel(&self, node: NodeIndex, session: BackendId);

    /// Closes a session.
    fn close(&self, node: NodeIndex, session: BackendId);

    /// Completes when the server terminates the session or its processes exit.
    fn ended(&self, node: NodeIndex, session: BackendId) -> impl Future<Output = ()> + Send;
}

/// Receiver of the clients' observations.
pub trait Recorder: Clone + Send + Sync + 'static {
    /// Runs a closure on the checker.
    fn with_checker<R>(&self, f: impl FnOnce(&mut RunChecker) -> R) -> R;

    /// Records a human-readable line, if a report was requested.
    fn log(&self, node: Option<NodeIndex>, row: Option<RowId>, text: impl FnOnce() -> String);
}

/// Returns true time in microseconds.
fn now() -> u64 {
    exec::now() / 1000
}

/// State shared by all clients.
pub(crate) struct Shared<N> {
    pub(crate) recorder: N,
    /// Node and machine of each member.
    pub(crate) servers: Vec<(NodeIndex, MachineId)>,
    pub(crate) workload: Workload,
    stop: AtomicBool,
    /// Number of acknowledged writes.
    acknowledged: AtomicU64,
    /// Number of writers still running.
    active_writers: AtomicU64,
}

impl<N> Shared<N> {
    fn stopped(&self) -> bool {
        self.stop.load(Ordering::Relaxed)
    }

    fn timeout(&self) -> Duration {
        Duration::from_millis(self.workload.timeout_ms)
    }
}

/// All clients of a run.
pub struct Clients<N> {
    shared: Arc<Shared<N>>,
    scope: ScopeId,
}

impl<N: Recorder> Clients<N> {
    /// Starts the clients of a workload in a scope on their own machine.
    pub fn start(
        scope: ScopeId,
        workload: &Workload,
        servers: &[(NodeIndex, MachineId)],
        recorder: N,
    ) -> Self {
        let shared = Arc::new(Shared {
            recorder,
            servers: servers.to_vec(),
            workload: workload.clone(),
            stop: AtomicBool::new(false),
            acknowledged: AtomicU64::new(0),
            active_writers: AtomicU64::new(0),
        });
        let clients = Self { shared, scope };
        clients.start_writers();
        if workload.readers {
            for (i, (node, machine)) in servers.iter().enumerate() {
                let task = reader::run(clients.shared.clone(), *node, *machine, i as u64);
                drop(exec::spawn_on(scope, task));
            }
        }
        clients
    }

    fn start_writers(&self) {
        let workload = &self.shared.workload;
        let mut kinds = vec![writer::WriterKind::Fresh; workload.fresh_writers as usize];
        kinds.extend(vec![writer::WriterKind::Persistent; workload.held_writers as usize]);
        if workload.probes {
            let servers = 0..self.shared.servers.len();
            kinds.extend(servers.map(|server| writer::WriterKind::Probe {
                server,
                override_read_only: workload.rude,
            }));
        }
        self.shared.active_writers.store(kinds.len() as u64, Ordering::Relaxed);
        for (i, kind) in kinds.into_iter().enumerate() {
            let task = writer::run(self.shared.clone(), kind, i as u64);
            drop(exec::spawn_on(self.scope, task));
        }
    }

    /// Tells writers not to start any more writes.
    pub fn stop_writers(&self) {
        self.shared.stop.store(true, Ordering::Relaxed);
    }

    /// Returns the number of writers still running.
    pub fn active_writers(&self) -> u64 {
        self.shared.active_writers.load(Ordering::Relaxed)
    }

    /// Returns the number of writes acknowledged so far.
    pub fn acknowledged(&self) -> u64 {
        self.shared.acknowledged.load(Ordering::Relaxed)
    }

    /// Queries every member once for all rows. Runs on the clients' machine.
    pub fn query_all(&self) -> oneshot::Receiver<Vec<FinalState>> {
        let shared = self.shared.clone();
        let (answer, result_rx) = oneshot::channel();
        drop(exec::spawn_on(self.scope, async move {
            let queries = shared.servers.iter().map(|(node, machine)| {
                let query = reader::read_once(*machine, shared.timeout());
                let node = *node;
                exec::spawn_on(exec::current_scope(), async move {
                    let answer = query.await.and_then(|(role, ranges)| {
                        let rows = RowSet::from_ranges(ranges)
                            .map_err(|duplicate| format!("write {duplicate} is duplicated"))?;
                        Ok((role.writable_epoch(), rows))
                    });
                    FinalState { node, response: answer }
                })
            });
            let queries: Vec<_> = queries.collect();
            let mut final_states = Vec::new();
            for query in queries {
                final_states.extend(query.await.ok());
            }
            // The receiver is gone if the run has ended.
            drop(answer.send(final_states));
        }));
        result_rx
    }
}
