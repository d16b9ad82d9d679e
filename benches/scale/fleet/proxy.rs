//! Simulated proxies, which follow the route stream as `src/proxy/daemon/watch_routes.rs` does.
//!
//! They have no clients, report no statistics, and outlive the power-off of their node.

use std::ops::Range;
use std::sync::Arc;
use std::time::Duration;

use quorate_client::{Client, Error, RouteStream};
use quorate_pb::v1::{self, TenureStage};
use quorate_types::Epoch;
use tokio::time::{sleep, timeout};

use super::layout::ZONES;
use super::member::cluster_name;
use super::world::World;
use crate::messages::ProxyPlacement;

const REQUEST_TIMEOUT: Duration = Duration::from_secs(2);
const HEARTBEAT_TIMEOUT: Duration = Duration::from_millis(1300);
const LEADER_TIMEOUT: Duration = Duration::from_millis(1800);
const RETRY_BACKOFF: Duration = Duration::from_millis(100);
const REFUSAL_BACKOFF: Duration = Duration::from_secs(1);

struct SimulatedProxy {
    world: Arc<World>,
    clusters: Range<usize>,
    /// Index of this proxy among those of each of its clusters.
    slot: usize,
    request: v1::WatchRoutesRequest,
}

/// Starts all proxies, one after another within `ramp`. Returns their number.
pub fn start_all(world: &Arc<World>, ramp: Duration) -> usize {
    let layout = &world.layout;
    let proxies: Vec<(Range<usize>, usize)> = match world.settings.proxies {
        ProxyPlacement::None => Vec::new(),
        ProxyPlacement::Node => {
            (0..layout.nodes()).map(|i| (layout.clusters_of(i), i % ZONES)).collect()
        }
        ProxyPlacement::Cluster => (0..layout.clusters).map(|n| (n..n + 1, 0)).collect(),
    };
    let count = proxies.len();
    for (i, (clusters, slot)) in proxies.into_iter().enumerate() {
        let names = clusters.clone().map(|n| cluster_name(n).to_string()).collect();
        let request = v1::WatchRoutesRequest { clusters: names, replay_lag: false };
        let proxy = SimulatedProxy { world: world.clone(), clusters, slot, request };
        tokio::spawn(proxy.run(ramp.mul_f64(i as f64 / count as f64)));
    }
    count
}

impl SimulatedProxy {
    async fn run(self, delay: Duration) {
        let client = Client::new(&self.world.settings.controllers, REQUEST_TIMEOUT);
        let mut leader = client.expect("the controllers' addresses are valid");
        let (mut stream, mut search_delay) = (None, delay);
        loop {
            let search = async {
                sleep(search_delay).await;
                // Boxed, so that each heartbeat does not move the large future.
                Box::pin(self.find_leader(leader.clone())).await
            };
            let update = tokio::select! {
                biased;
                update = next_update(&mut stream) => update,
                (client, found, first) = search => {
                    (leader, stream) = (client, Some(found));
                    self.world.calls().route_streams += 1;
                    Some(first)
                }
            };
            let Some(update) = update else {
                (stream, search_delay) = (None, RETRY_BACKOFF);
                continue;
            };
            search_delay = HEARTBEAT_TIMEOUT;
            update.clusters.into_iter().for_each(|cluster| self.apply(cluster));
        }
    }

    /// Retries until a leader has sent its first update.
    async fn find_leader(
        &self,
        mut client: Client,
    ) -> (Client, RouteStream, v1::WatchRoutesResponse) {
        loop {
            let (reason, backoff) = match client.watch_routes(&self.request).await {
                Ok(mut stream) => match timeout(LEADER_TIMEOUT, stream.message()).await {
                    Ok(Ok(Some(first))) => return (client, stream, first),
                    _ => ("no first update".to_owned(), RETRY_BACKOFF),
                },
                Err(error @ Error::Refused(_)) => (error.to_string(), REFUSAL_BACKOFF),
                Err(error) => (error.to_string(), RETRY_BACKOFF),
            };
            self.world.count_watch_failure(reason);
            sleep(backoff).await;
        }
    }

    fn apply(&self, cluster: v1::Cluster) {
        let i = self.request.clusters.iter().position(|name| *name == cluster.name);
        let n = self.clusters.start + i.expect("the leader sends only the requested clusters");
        let is_active = |tenure: &v1::Tenure| {
            tenure.stage() == TenureStage::Active
                && tenure.epoch == cluster.epoch
                && tenure.closed.is_none()
        };
        let primary = cluster.tenure.filter(is_active).map(|t| (Epoch(t.epoch), t.member));
        self.world.cluster(n).set_route(self.slot, primary);
    }
}

/// Returns the stream's next update, or `None` if it has ended. Never completes without a stream.
async fn next_update(stream: &mut Option<RouteStream>) -> Option<v1::WatchRoutesResponse> {
    match stream {
        Some(stream) => stream.message().await.ok().flatten(),
        None => std::future::pending().await,
    }
}
