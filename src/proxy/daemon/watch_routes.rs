//! Watches the status stream of the current Raft leader and publishes routes from it.
//!
//! While there is no leader, or none responds, the last routes stay in effect: servers report their
//! own role.

use std::sync::Arc;
use std::time::Duration;

use quorate_client::Client;
use quorate_pb::v1;
use quorate_types::ZoneName;
use tokio::sync::watch;
use tokio::time::{Instant, sleep, timeout};
use tracing::{info, warn};

use super::translate::RouteBuilder;
use crate::Routes;

/// Interval at which the leader sends its status even if nothing has changed.
const HEARTBEAT_INTERVAL: Duration = Duration::from_millis(500);
/// The leader is presumed down after this long without a message.
const LEADER_TIMEOUT: Duration = Duration::from_millis(1800);
/// Delay before searching for the leader again.
const RETRY_BACKOFF: Duration = Duration::from_millis(100);

/// Publishes the server addresses from the Raft leader's status on `routes`, until that channel has
/// no receivers. Signals `found` whenever a leader is found.
pub(super) async fn run(
    mut client: Client,
    zone: Option<ZoneName>,
    routes: watch::Sender<Arc<Routes>>,
    found: watch::Sender<()>,
) {
    let mut watcher = RouteWatcher {
        started: Instant::now(),
        last_message_at: Instant::now(),
        translator: RouteBuilder::new(zone),
        routes,
        leader_found: found,
    };
    let mut has_warned = false;
    while !watcher.routes.is_closed() {
        let before = watcher.last_message_at;
        let reason = watcher.watch_leader(&mut client).await;
        if watcher.last_message_at != before {
            has_warned = false;
        }
        watcher.expire_unfenced_primaries();
        // A leader change is routine. Only a lasting absence deserves a warning.
        if !has_warned && watcher.last_message_at.elapsed() > LEADER_TIMEOUT * 2 {
            warn!(
                reason,
                "the control plane is unreachable; routing clients by the last known state"
            );
            has_warned = true;
        }
        sleep(RETRY_BACKOFF).await;
    }
}

struct RouteWatcher {
    started: Instant,
    /// Time of the last message from the leader.
    last_message_at: Instant,
    translator: RouteBuilder,
    routes: watch::Sender<Arc<Routes>>,
    leader_found: watch::Sender<()>,
}

impl RouteWatcher {
    /// Consumes one leader's status stream, and returns the reason why it ended.
    async fn watch_leader(&mut self, client: &mut Client) -> String {
        let heartbeat_ms = u32::try_from(HEARTBEAT_INTERVAL.as_millis()).unwrap_or(u32::MAX);
        let request = v1::WatchStatusRequest {
            cluster: String::new(),
            from_leader: true,
            heartbeat_ms,
            glance: false,
        };
        let call = |mut c: quorate_client::Connection, request| async move {
            c.watch_status(request).await
        };
        let mut stream = match client.ask(true, &request, call).await {
            Ok(stream) => stream,
            Err(error) => return error.to_string(),
        };
        self.leader_found.send_replace(());
        loop {
            match timeout(LEADER_TIMEOUT, stream.message()).await {
                Ok(Ok(Some(response))) => {
                    let status = response.status.unwrap_or_default();
                    client.discover_controllers(&status);
                    self.apply_status(&status);
                }
                Ok(Ok(None)) => return "the Raft leader closed the status stream".to_owned(),
                Ok(Err(status)) => return status.message().to_owned(),
                Err(_) => return "timed out waiting for the Raft leader".to_owned(),
            }
        }
    }

    fn apply_status(&mut self, status: &v1::Status) {
        if self.routes.borrow().clusters.is_empty() {
            info!(node = status.node, "received routes from the control plane");
        }
        self.last_message_at = Instant::now();
        let now_ms = self.started.elapsed().as_millis();
        let routes = self.translator.routes(status, u64::try_from(now_ms).unwrap_or(u64::MAX));
        self.publish(routes);
    }

    /// Stops routing new clients to a primary with best-effort fencing once the Raft leader has
    /// been unreachable for longer than the primary's lease. Such a primary may keep running after
    /// another member was promoted.
    fn expire_unfenced_primaries(&mut self) {
        let current = self.routes.borrow().clone();
        let routes = self.translator.without_leader(&current, self.last_message_at.elapsed());
        self.publish(routes);
    }

    fn publish(&self, routes: Routes) {
        self.routes.send_if_modified(|current| {
            let is_new = **current != routes;
            if is_new {
                *current = Arc::new(routes);
            }
            is_new
        });
    }
}
