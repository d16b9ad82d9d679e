//! Finds out what has become of a session's server.

use std::sync::Arc;
use std::time::Duration;

use quorate_pgwire::error_response::error_field;
use quorate_pgwire::frames::HEADER_BYTES;
use quorate_pgwire::protocol::{backend, field};
use tokio::time::{Instant, sleep, sleep_until, timeout};

use crate::frontend::startup::StartupMessage;
use crate::routing::cluster::RouteSnapshot;
use crate::session::ProxyPort;
use crate::stream::Stream;

/// How long to wait for a routing change that explains the loss of a connection.
const ROUTE_CHANGE_TIMEOUT: Duration = Duration::from_millis(1500);
/// How much longer to wait while the proxy searches for the Raft leader.
const STALE_ROUTES_TIMEOUT: Duration = Duration::from_secs(10);
/// Time within which a running server responds to a login.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(2);
/// Time within which a connection closes after its backend was terminated.
const CLOSE_TIMEOUT: Duration = Duration::from_millis(500);
const CLOSE_POLL_INTERVAL: Duration = Duration::from_millis(5);

/// Checks whether a connection to a standby has outlasted its promotion. The agent terminates such
/// connections first, but a session may see the new routes before it reads that.
pub(crate) async fn survives_promotion(server: &Stream) -> bool {
    let closed = async {
        while !server.is_closed_by_peer() {
            sleep(CLOSE_POLL_INTERVAL).await;
        }
    };
    timeout(CLOSE_TIMEOUT, closed).await.is_err()
}

/// The server that a session has lost, or may be about to.
#[derive(Debug)]
pub(crate) struct LostServer {
    pub(crate) address: Arc<str>,
    /// `None` for a standby.
    pub(crate) epoch: Option<u64>,
    /// See [`RouteSnapshot::generation`].
    pub(crate) generation: u64,
}

impl LostServer {
    /// Checks whether the routes explain why the server ends its sessions: it stops being the
    /// primary, or may become it.
    pub(crate) fn is_changing_role(&self, routes: &RouteSnapshot) -> bool {
        let cluster = &routes.cluster;
        cluster.switchover_pending
            || match self.epoch {
                Some(epoch) => cluster.has_epoch_ended(epoch),
                None => {
                    // A failover also ends the queries that delay the other standbys' replay.
                    cluster.ended
                        || routes.epoch_seen.is_some_and(|at| at.elapsed() < ROUTE_CHANGE_TIMEOUT)
                        || cluster
                            .primary
                            .as_ref()
                            .is_none_or(|primary| *primary.address == *self.address)
                }
            }
    }

    /// Checks, after SQLSTATE 57P01, whether an administrator has terminated only this session.
    pub(crate) async fn has_terminated_session(
        &self,
        port: &ProxyPort,
        start: &StartupMessage,
    ) -> bool {
        let deadline = Instant::now() + ROUTE_CHANGE_TIMEOUT;
        let change =
            port.cluster.wait_for(deadline, |routes| self.is_changing_role(routes).then_some(()));
        let verdict = async {
            let accepts = self.accepts_logins(port, start).await;
            // A standby accepts logins during its promotion too.
            if accepts && self.epoch.is_none() {
                sleep_until(deadline).await;
                return self.keeps_role(port).await;
            }
            accepts
        };
        tokio::select! {
            biased;
            Some(()) = change => false,
            accepts = verdict => accepts,
            // The routes show the loss of a primary, but not of a standby that was just promoted.
            () = sleep_until(deadline), if self.epoch.is_some() => true,
        }
    }

    /// Checks whether the primary keeps its role although a connection has broken.
    pub(super) async fn stays_primary(&self, port: &ProxyPort, start: &StartupMessage) -> bool {
        sleep(ROUTE_CHANGE_TIMEOUT).await;
        self.accepts_logins(port, start).await && self.keeps_role(port).await
    }

    /// Asks the routes, but first gives stale ones time: the server's host may have been the Raft
    /// leader too.
    async fn keeps_role(&self, port: &ProxyPort) -> bool {
        let is_changing = |routes: &RouteSnapshot| {
            let is_changing = self.is_changing_role(routes);
            (is_changing || !routes.cluster.is_stale).then_some(is_changing)
        };
        port.cluster.wait_for(Instant::now() + STALE_ROUTES_TIMEOUT, is_changing).await
            != Some(true)
    }

    /// Checks whether this is a standby whose host is lost, which closes no connection. The routes
    /// also omit a standby whose daemon merely restarts.
    pub(crate) async fn is_unreachable_standby(
        &self,
        port: &ProxyPort,
        start: &StartupMessage,
    ) -> bool {
        let is_listed = || {
            port.cluster.snapshot().cluster.servers().any(|server| *server.address == *self.address)
        };
        self.epoch.is_none()
            && !is_listed()
            && !port
                .cluster
                .checks
                .run(self.address.to_string(), self.accepts_logins(port, start))
                .await
    }

    /// A server that shuts down refuses logins before it terminates its backends.
    async fn accepts_logins(&self, port: &ProxyPort, start: &StartupMessage) -> bool {
        let first_reply = async {
            let mut server = port.connector.connect_and_start(&self.address, start).await.ok()?;
            server.read_message().await.ok()
        };
        match timeout(RESPONSE_TIMEOUT, first_reply).await.ok().flatten() {
            Some((backend::ERROR_RESPONSE, error)) => {
                error_field(&error[HEADER_BYTES..], field::CODE) != Some("57P03")
            }
            first => first.is_some(),
        }
    }
}
