//! Barriers: small synchronous commits that prove that the standbys have flushed all earlier WAL.

use std::sync::Arc;
use std::time::Duration;

use quorate_pgwire::error_response::error_field;
use quorate_pgwire::frames::{HEADER_BYTES, message};
use quorate_pgwire::protocol::{backend, field, frontend};
use tokio::time::{Instant, sleep, timeout_at};
use tracing::warn;

use super::gate::GateState;
use super::is_interrupted_wait;
use super::side_connection::{SideConnection, SideConnector};
use crate::message_stream::MessageStream;
use crate::routing::cluster::ClusterHandle;
use crate::session::registry::signals;

/// Delay before retrying a barrier that failed or could not be started.
const RETRY_BACKOFF: Duration = Duration::from_millis(100);
/// Name of the prepared statement and portal that run a barrier commit. A simple query would
/// destroy a client's unnamed statement.
const STATEMENT_NAME: &str = "quorate_barrier";
/// Function calls that make a barrier transaction write WAL, without which its commit would not
/// wait for standbys. Every role may call them by default; the second is for databases where the
/// first was revoked.
const WAL_WRITERS: [&str; 2] = [
    "pg_catalog.pg_logical_emit_message(true, 'quorate', 'barrier')",
    "pg_catalog.lo_unlink(pg_catalog.lo_create(0))",
];

/// One attempt at a barrier: a synchronous commit that proves that the standbys have flushed all
/// earlier WAL. Dropping it reports the result to the cluster's reply gate.
pub(crate) struct Barrier {
    cluster: Arc<ClusterHandle>,
    epoch: u64,
    started: Instant,
    wal_writer: &'static str,
    ready_count: usize,
    has_failed: bool,
}

impl Barrier {
    /// The number of ReadyForQuery messages that answer [`Self::messages`].
    pub(crate) const READY_COUNT: usize = 2;

    pub(super) fn start(handle: Arc<ClusterHandle>, epoch: u64) -> Self {
        let failures = handle.replies.update(|state| {
            state.running_barriers += usize::from(state.epoch == epoch);
            state.failed_barriers
        });
        let wal_writer = WAL_WRITERS[failures % WAL_WRITERS.len()];
        let started = Instant::now();
        Self { cluster: handle, epoch, started, wal_writer, ready_count: 0, has_failed: false }
    }

    /// Returns the messages that run the barrier commit on a connection that is outside a
    /// transaction. They leave no state in the session.
    pub(crate) fn messages(&self) -> Vec<u8> {
        let sql = format!(
            "SELECT pg_catalog.set_config('synchronous_commit', 'on', true), \
             pg_catalog.set_config('client_min_messages', 'warning', true), {}",
            self.wal_writer
        );
        [
            message(frontend::PARSE, format!("{STATEMENT_NAME}\0{sql}\0\0\0").as_bytes()),
            message(
                frontend::BIND,
                format!("{STATEMENT_NAME}\0{STATEMENT_NAME}\0\0\0\0\0\0\0").as_bytes(),
            ),
            message(frontend::EXECUTE, format!("{STATEMENT_NAME}\0\0\0\0\0").as_bytes()),
            message(frontend::SYNC, b""),
            // In a batch of its own, which an error does not skip.
            message(frontend::CLOSE, format!("S{STATEMENT_NAME}\0").as_bytes()),
            message(frontend::SYNC, b""),
        ]
        .concat()
    }

    /// Processes one of the server's replies to the barrier commit.
    pub(crate) fn observe(&mut self, tag: u8, body: &[u8]) {
        match tag {
            backend::READY_FOR_QUERY => self.ready_count += 1,
            backend::NOTICE_RESPONSE => self.has_failed |= is_interrupted_wait(body),
            backend::ERROR_RESPONSE => {
                self.has_failed = true;
                // Retries are frequent, so they are logged ever more rarely.
                if (self.cluster.replies.state.borrow().failed_barriers + 1).is_power_of_two() {
                    let (cluster, error) = (&*self.cluster.name, error_field(body, field::MESSAGE));
                    warn!(
                        cluster,
                        error,
                        "could not confirm that the synchronous standbys have flushed a commit; \
                         replies are held until a retry succeeds"
                    );
                }
            }
            _ => {}
        }
    }

    /// Runs the barrier on a connection that belongs to no client. It waits as long as the standbys
    /// do, so the caller must drop it, and the connection, when the epoch ends.
    pub(crate) async fn run(mut self, server: &mut MessageStream) -> std::io::Result<()> {
        server.send(&self.messages()).await?;
        while self.ready_count < Self::READY_COUNT {
            let (tag, reply) = server.read_message().await?;
            self.observe(tag, &reply[HEADER_BYTES..]);
        }
        Ok(())
    }
}

impl Drop for Barrier {
    fn drop(&mut self) {
        self.cluster.replies.update(|state| {
            if state.epoch != self.epoch {
                return;
            }
            state.running_barriers = state.running_barriers.saturating_sub(1);
            if self.ready_count > 0 && !self.has_failed {
                state.barrier_completed(self.started);
            } else {
                state.failed_barriers += usize::from(self.has_failed);
            }
        });
    }
}

/// Makes synchronous commits on the primary until one proves that an interrupted commit has reached
/// the standbys, so that held replies can go to clients, or until the primary changes. Outlives the
/// session whose commit was interrupted.
pub(super) async fn run_until_open(origin: Arc<SideConnector>, epoch: u64) {
    let handle = &origin.cluster;
    tokio::select! {
        () = run_barriers(&origin, epoch) => {}
        () = handle.wait_for_epoch_end(epoch) => handle.replies.update(|state| {
            if state.epoch == epoch {
                state.connectors.clear();
                state.has_ended = true;
            }
        }),
    }
}

async fn run_barriers(origin: &SideConnector, epoch: u64) {
    let (handle, gate) = (&origin.cluster, &origin.cluster.replies);
    let mut changes = gate.state.subscribe();
    while !gate.update(|state| state.epoch != epoch || state.retire_worker()) {
        let (due, is_running) = {
            let state = changes.borrow_and_update();
            (state.next_due(), state.running_barriers > 0)
        };
        let Some(due) = due else { continue };
        if is_running {
            let _ = changes.changed().await;
            continue;
        }
        if Instant::now() < due {
            let _ = timeout_at(due, changes.changed()).await;
            continue;
        }
        let is_covered = |state: &GateState| state.next_due().is_none_or(|next| next > due);
        if let Some(mut server) = connect(handle, epoch).await {
            let _ = Barrier::start(handle.clone(), epoch).run(&mut server.wire).await;
            let _ = server.wire.send(&message(frontend::TERMINATE, b"")).await;
            if is_covered(&gate.state.borrow()) {
                continue;
            }
        }
        gate.update(|state| {
            state.wants_volunteer |= state.epoch == epoch && state.running_barriers == 0;
        });
        origin.sessions.signal_cluster(&handle.name, signals::CHECK_ROUTES);
        sleep(RETRY_BACKOFF).await;
    }
}

/// Opens a connection to the primary for a barrier commit, logging in as one of the clients whose
/// replies are held.
async fn connect(handle: &ClusterHandle, epoch: u64) -> Option<SideConnection> {
    let routes = handle.snapshot();
    let primary = routes.cluster.primary.as_ref().filter(|_| routes.cluster.epoch == epoch)?;
    let connectors = handle.replies.state.borrow().connectors.clone();
    for connector in connectors.iter().rev() {
        if let Some(server) = connector.connect(&primary.address).await {
            return Some(server);
        }
    }
    None
}
