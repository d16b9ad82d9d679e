//! Simulated proxies, which follow the routes with the same code as real ones.
//!
//! They have no clients, report no statistics, and outlive the power-off of their node.

use std::ops::Range;
use std::sync::Arc;
use std::time::Duration;

use quorate_client::{Client, RouteWatch};
use quorate_pb::v1::{self, TenureStage};
use quorate_types::Epoch;
use tokio::time::sleep;

use super::layout::ZONES;
use super::member::cluster_name;
use super::world::World;
use crate::messages::ProxyPlacement;

const REQUEST_TIMEOUT: Duration = Duration::from_secs(2);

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
        let client = client.expect("the controllers' addresses are valid");
        let mut watch = RouteWatch::new(client, self.request.clone());
        sleep(delay).await;
        loop {
            let update = watch.next(|reason| self.world.count_watch_failure(reason.into())).await;
            if update.new_leader.is_some() {
                self.world.calls().route_streams += 1;
            }
            update.changes.clusters.into_iter().for_each(|cluster| self.apply(cluster));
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
