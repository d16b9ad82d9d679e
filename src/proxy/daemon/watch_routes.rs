//! Watches the routes of the proxy's clusters on the current Raft leader, and publishes them.
//!
//! While there is no leader, or none responds, the last routes stay in effect: servers report their
//! own role.

use std::convert::Infallible;
use std::sync::Arc;
use std::time::Duration;

use quorate_client::{Client, RouteUpdate, RouteWatch};
use quorate_pb::v1;
use quorate_types::{ZoneName, millis};
use tokio::sync::watch;
use tokio::time::{Instant, sleep_until};
use tracing::{info, warn};

use super::translate::RouteBuilder;
use crate::{ClusterSettings, Routes, Settings};

/// The leader is presumed down after this long without an update.
const LEADER_TIMEOUT: Duration = Duration::from_millis(1800);
/// Maximum time for which the leader holds back a change.
const UPDATE_DELAY_MAX_MS: u64 = 500;

/// Returns the request for the routes that a proxy with these settings needs.
pub(super) fn request(settings: &Settings) -> v1::WatchRoutesRequest {
    let limits_lag = |c: &ClusterSettings| c.lag_bytes_max.is_some() || c.lag_ms_max.is_some();
    v1::WatchRoutesRequest {
        clusters: settings.clusters.iter().map(|cluster| cluster.name.clone()).collect(),
        replay_lag: settings.clusters.iter().any(limits_lag),
    }
}

/// Publishes the server addresses from the Raft leader on `routes`, until that channel has no
/// receivers. Whenever a leader is found, `leader` gets a client that is connected to it.
pub(super) async fn run(
    request: v1::WatchRoutesRequest,
    zone: Option<ZoneName>,
    routes: watch::Sender<Arc<Routes>>,
    leader: watch::Sender<Client>,
) {
    let mut watcher = RouteWatcher {
        started: Instant::now(),
        last_update_at: Instant::now(),
        known: v1::Status::default(),
        follows_lag: request.replay_lag,
        translator: RouteBuilder::new(zone),
        routes,
    };
    let clusters = request.clusters.clone();
    let mut watch = RouteWatch::new(leader.borrow().clone(), request);
    while !watcher.routes.is_closed() {
        let (last_update_at, mut has_warned) = (watcher.last_update_at, false);
        let warn_once = |reason: &str| {
            // A leader change is routine. Only a lasting absence deserves a warning.
            if !has_warned && last_update_at.elapsed() > LEADER_TIMEOUT * 2 {
                warn!(
                    reason,
                    "the control plane is unreachable; routing clients by the last known state"
                );
                has_warned = true;
            }
        };
        let RouteUpdate { mut changes, new_leader } = tokio::select! {
            biased;
            update = watch.next(warn_once) => update,
            never = watcher.expire_routes() => match never {},
        };
        if let Some(client) = new_leader {
            if watcher.known.clusters.is_empty() {
                info!(node = changes.node, "received routes from the control plane");
                // A starting proxy waits for this, even if its clusters do not exist yet.
                watcher.routes.send_modify(|_| {});
            }
            leader.send_replace(client);
            // The first update lists the clusters that exist, and no others.
            changes.removed.clone_from(&clusters);
        }
        watcher.apply(changes);
    }
}

struct RouteWatcher {
    started: Instant,
    /// Time of the last update or heartbeat from the leader.
    last_update_at: Instant,
    /// The clusters as the leader last described them.
    known: v1::Status,
    /// Whether replay lag decides which standbys serve reads.
    follows_lag: bool,
    translator: RouteBuilder,
    routes: watch::Sender<Arc<Routes>>,
}

impl RouteWatcher {
    fn apply(&mut self, update: v1::WatchRoutesResponse) {
        let silence = std::mem::replace(&mut self.last_update_at, Instant::now()).elapsed();
        let is_heartbeat = update.clusters.is_empty() && update.removed.is_empty();
        let depends_on_time = self.follows_lag || self.translator.has_write_pause();
        // After a long silence, the routes may lack a primary that is confirmed now.
        let was_silent = silence >= LEADER_TIMEOUT;
        if is_heartbeat && !depends_on_time && !was_silent {
            return;
        }
        let now_ms = millis(self.started.elapsed());
        if depends_on_time && !is_heartbeat && !was_silent && millis(silence) > UPDATE_DELAY_MAX_MS
        {
            // The old LSNs were still current then. Without this sample, the first commit after a
            // heartbeat would look up to a second old.
            self.translator.routes(&self.known, now_ms.saturating_sub(UPDATE_DELAY_MAX_MS));
        }
        let is_replaced = |name: &String| {
            update.removed.contains(name) || update.clusters.iter().any(|c| c.name == *name)
        };
        self.known.clusters.retain(|cluster| !is_replaced(&cluster.name));
        self.known.clusters.extend(update.clusters);
        let routes = self.translator.routes(&self.known, now_ms);
        self.publish(routes);
    }

    /// Marks the routes as stale while the Raft leader is unreachable. A primary with best-effort
    /// fencing gets no new clients once that has outlasted its lease, because it may keep running
    /// after another member was promoted.
    async fn expire_routes(&self) -> Infallible {
        sleep_until(self.last_update_at + LEADER_TIMEOUT).await;
        let mut stale = Routes::clone(&self.routes.borrow());
        stale.clusters.values_mut().for_each(|cluster| cluster.is_stale = true);
        self.publish(stale);
        let mut leases: Vec<Duration> = self.translator.unfenced_leases().collect();
        leases.sort_unstable();
        for lease in leases {
            let silence = lease + Duration::from_millis(1);
            sleep_until(self.last_update_at + silence).await;
            let current = self.routes.borrow().clone();
            self.publish(self.translator.without_leader(&current, self.last_update_at.elapsed()));
        }
        std::future::pending().await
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
