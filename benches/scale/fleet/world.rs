//! The state that all simulated nodes and proxies share.

use std::sync::{Arc, Mutex, MutexGuard};
use std::time::{Duration, Instant};

use quorate_agent_rpc::{RpcError, RpcFailure};
use quorate_bench::ms;
use quorate_bench::stats::Series;
use quorate_config::{Config, Secret};
use quorate_net::{DialOptions, NodeIdentity};
use quorate_node::rpc::agent_client::GrpcTransport;
use quorate_types::lock::MutexExt;
use tokio::sync::Notify;

use super::cluster::SimulatedCluster;
use super::layout::{Layout, ZONES};
use crate::messages::{CallCounts, FleetSettings, OverloadCounts, ProxyPlacement};

const CONNECT_TIMEOUT: Duration = Duration::from_millis(900);
const TIMER_CHECK_INTERVAL: Duration = Duration::from_millis(50);

pub struct World {
    pub settings: FleetSettings,
    pub layout: Layout,
    /// Wakes the reporter of each node.
    pub wake_reporter: Vec<Notify>,
    pub heartbeat_ms: Mutex<Series>,
    pub overload: Mutex<OverloadCounts>,
    identity: NodeIdentity,
    clusters: Vec<Mutex<SimulatedCluster>>,
    calls: Mutex<CallCounts>,
}

impl World {
    pub fn new(settings: FleetSettings) -> Self {
        let config = Config::load(&settings.config).expect("load the controller's configuration");
        let secret = Secret::load(&config.secret_file).expect("read the shared secret");
        let identity = quorate_node::identity(&config.control_plane, "fleet", &secret);
        let FleetSettings { clusters, members_per_node, .. } = settings;
        let layout = Layout { clusters, members_per_node };
        let proxies = match settings.proxies {
            ProxyPlacement::None => 0,
            ProxyPlacement::Cluster => 1,
            ProxyPlacement::Node => ZONES,
        };
        Self {
            wake_reporter: (0..layout.nodes()).map(|_| Notify::new()).collect(),
            heartbeat_ms: Mutex::default(),
            overload: Mutex::default(),
            identity: identity.expect("derive the nodes' identity"),
            clusters: (0..clusters)
                .map(|n| SimulatedCluster::new(n, clusters as u32, proxies).into())
                .collect(),
            calls: Mutex::default(),
            layout,
            settings,
        }
    }

    /// Creates a transport with its own connections.
    pub fn transport(&self) -> GrpcTransport {
        let options = DialOptions { connect_timeout: CONNECT_TIMEOUT, ..DialOptions::default() };
        GrpcTransport::new(self.identity.clone(), options)
    }

    pub fn cluster(&self, n: usize) -> MutexGuard<'_, SimulatedCluster> {
        self.clusters[n].lock_unpoisoned()
    }

    /// Changes cluster `n`, and wakes the reporters of the members whose status may have changed.
    pub fn update(&self, n: usize, change: impl FnOnce(&mut SimulatedCluster)) {
        let mut cluster = self.cluster(n);
        change(&mut cluster);
        for m in (0..ZONES).filter(|m| cluster.is_report_due(*m)) {
            self.wake_reporter[self.layout.node_of(n, m)].notify_one();
        }
    }

    pub fn calls(&self) -> MutexGuard<'_, CallCounts> {
        self.calls.lock_unpoisoned()
    }

    pub fn count_failure(&self, call: &str, failure: &RpcFailure) {
        let mut calls = self.calls();
        if let RpcFailure::Remote { error: RpcError::Busy, .. } = failure {
            calls.refused += 1;
        } else {
            calls.failed += 1;
            calls.last_failure = format!("{call}: {failure}");
        }
    }

    pub fn count_watch_failure(&self, reason: String) {
        let mut calls = self.calls();
        calls.failed_watches += 1;
        calls.last_watch_failure = reason;
    }

    /// Records how late the timers of this process fire.
    pub async fn measure_timer_delay(self: Arc<Self>) {
        loop {
            let due = Instant::now() + TIMER_CHECK_INTERVAL;
            tokio::time::sleep_until(due.into()).await;
            let mut calls = self.calls();
            calls.timer_delay_ms = calls.timer_delay_ms.max(ms(due.elapsed()));
        }
    }
}
