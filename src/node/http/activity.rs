//! The last hour of each cluster's lag and load, for the graphs of the web UI.
//!
//! Every node keeps its own copy in memory, so that the graphs survive the loss of the Raft leader.

use std::collections::{BTreeMap, VecDeque};
use std::time::Duration;

use quorate_pb::v1;
use quorate_types::ClusterName;
use serde::Serialize;

/// Time between two samples.
pub(super) const SAMPLE_INTERVAL: Duration = Duration::from_secs(10);
/// Number of samples kept per cluster: one hour, in about 14 kB.
const SAMPLES_MAX: usize = 360;
/// Maximum number of clusters that a node samples. Each sample is work for the Raft leader.
const CLUSTERS_MAX: usize = 100;

/// One sample of a cluster's lag and load, for the web UI's graphs. A value is `None` if it was
/// unknown at the time.
#[derive(Debug, Clone, Copy, PartialEq, Serialize)]
struct Sample {
    at_unix_ms: u64,
    /// Largest replay lag of a standby.
    lag_bytes: Option<f32>,
    /// Write transactions per second on the primary.
    writes_per_second: Option<f32>,
    /// Client connections on the primary.
    connections: Option<u32>,
    /// Number of clients connected to the cluster through all proxies.
    clients: Option<u32>,
}

/// The usage of one connection pool, with its recent transaction rate.
#[derive(Debug, Clone, Serialize)]
struct Pool {
    #[serde(flatten)]
    usage: v1::PoolUsage,
    transactions_per_second: Option<f32>,
}

/// The samples of one cluster, and the latest state of its proxies and pools.
#[derive(Debug, Clone, Default, Serialize)]
pub(super) struct ClusterHistory {
    samples: VecDeque<Sample>,
    proxies: Vec<v1::ProxyActivity>,
    pools: Vec<Pool>,
    /// The primary's counters at the last sample, from which the next rate is computed.
    #[serde(skip)]
    primary: Option<v1::PrimaryActivity>,
}

/// The recent activity of all clusters.
#[derive(Debug, Default)]
pub(super) struct ActivityHistory {
    clusters: BTreeMap<String, ClusterHistory>,
    /// The clusters that were opened in the web UI, most recent first.
    opened: VecDeque<String>,
}

impl ActivityHistory {
    /// Records that a cluster was opened in the web UI, so that it is sampled first.
    pub(super) fn mark_opened(&mut self, name: &ClusterName) {
        self.opened.retain(|other| other != name.as_str());
        self.opened.push_front(name.to_string());
        self.opened.truncate(CLUSTERS_MAX);
    }

    /// Returns the clusters to sample: the opened ones, then the first of `all`.
    pub(super) fn to_sample<'a>(&self, all: impl Iterator<Item = &'a ClusterName>) -> Vec<String> {
        let others = all.map(ToString::to_string).filter(|name| !self.opened.contains(name));
        self.opened.iter().cloned().chain(others).take(CLUSTERS_MAX).collect()
    }

    /// Adds a sample to each cluster in `response`, and forgets all other clusters.
    pub(super) fn record(&mut self, response: v1::GetActivityResponse) {
        let mut previous = std::mem::take(&mut self.clusters);
        for activity in response.clusters {
            let name = activity.cluster.clone();
            let mut history = previous.remove(&name).unwrap_or_default();
            history.record(response.at_unix_ms, activity);
            self.clusters.insert(name, history);
        }
    }

    /// Returns a cluster's history, which is empty if the cluster was never sampled.
    pub(super) fn cluster(&self, name: &str) -> ClusterHistory {
        self.clusters.get(name).cloned().unwrap_or_default()
    }
}

impl ClusterHistory {
    fn record(&mut self, at_unix_ms: u64, activity: v1::ClusterActivity) {
        let v1::ClusterActivity { replay_lag_bytes, primary, proxies, pools, .. } = activity;
        // The clock may step back, or a new Raft leader's clock may be behind. Keep the order.
        self.samples.retain(|sample| sample.at_unix_ms < at_unix_ms);
        let elapsed_ms = self.samples.back().map_or(0, |last| at_unix_ms - last.at_unix_ms);
        let writes = self.primary.as_ref().zip(primary.as_ref()).and_then(|(old, new)| {
            // The clocks of two members are not comparable.
            let elapsed_ms = new.at_unix_ms.checked_sub(old.at_unix_ms)?;
            rate(old.next_xid, new.next_xid, elapsed_ms).filter(|_| old.member == new.member)
        });
        if self.samples.len() == SAMPLES_MAX {
            self.samples.pop_front();
        }
        self.samples.push_back(Sample {
            at_unix_ms,
            lag_bytes: replay_lag_bytes.map(|bytes| bytes as f32),
            writes_per_second: writes,
            connections: primary.as_ref().map(|primary| primary.connections),
            clients: proxies.iter().map(|proxy| proxy.clients).reduce(u32::saturating_add),
        });
        let old_pools = std::mem::take(&mut self.pools);
        let with_rate = |usage: v1::PoolUsage| {
            let mut old = old_pools.iter().map(|pool| &pool.usage);
            let old = old.find(|old| old.user == usage.user && old.database == usage.database);
            let transactions_per_second = old
                .and_then(|old| rate(old.transactions_total, usage.transactions_total, elapsed_ms));
            Pool { usage, transactions_per_second }
        };
        self.pools = pools.into_iter().map(with_rate).collect();
        self.proxies = proxies;
        self.primary = primary;
    }
}

/// Returns a counter's increase per second, or `None` if it was reset or no time has passed.
fn rate(old: u64, new: u64, elapsed_ms: u64) -> Option<f32> {
    let increase = new.checked_sub(old).filter(|_| elapsed_ms > 0)?;
    Some(increase as f32 * 1000.0 / elapsed_ms as f32)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn response(second: u64, primary: &str, counter: u64) -> v1::GetActivityResponse {
        let at_unix_ms = second * 1000;
        let member = primary.to_owned();
        let primary = v1::PrimaryActivity { member, at_unix_ms, connections: 4, next_xid: counter };
        let cluster = v1::ClusterActivity {
            cluster: "main".to_owned(),
            primary: Some(primary),
            pools: vec![v1::PoolUsage { transactions_total: counter, ..Default::default() }],
            ..Default::default()
        };
        v1::GetActivityResponse { at_unix_ms, clusters: vec![cluster] }
    }

    #[test]
    fn opened_cluster_is_among_the_bounded_samples() {
        let all: Vec<_> = (0..500).map(|n| ClusterName::new(format!("c{n}")).unwrap()).collect();
        let mut history = ActivityHistory::default();
        history.mark_opened(&all[0]);
        history.mark_opened(&all[499]);
        let sampled = history.to_sample(all.iter());
        assert_eq!(sampled.len(), CLUSTERS_MAX);
        assert_eq!(sampled[..3], ["c499", "c0", "c1"]);
    }

    #[test]
    fn rates_skip_a_failover_and_a_counter_reset() {
        let mut history = ActivityHistory::default();
        for (second, primary, counter) in
            [(10, "a", 100), (20, "a", 600), (30, "b", 700), (40, "b", 50), (50, "b", 70)]
        {
            history.record(response(second, primary, counter));
        }
        let main = history.cluster("main");
        let rates: Vec<_> = main.samples.iter().map(|sample| sample.writes_per_second).collect();
        assert_eq!(rates, [None, Some(50.0), None, None, Some(2.0)]);
        assert_eq!(main.pools[0].transactions_per_second, Some(2.0));
        assert_eq!((main.samples[0].connections, main.samples[0].clients), (Some(4), None));
    }

    #[test]
    fn history_is_bounded_ordered_and_dropped_with_its_cluster() {
        let mut history = ActivityHistory::default();
        (1..=1000).for_each(|n| history.record(response(10 * n, "a", n)));
        assert_eq!(history.cluster("main").samples.len(), SAMPLES_MAX);
        history.record(response(9975, "a", 1001));
        let samples = history.cluster("main").samples;
        assert!(samples.iter().is_sorted_by_key(|sample| sample.at_unix_ms));
        history.record(v1::GetActivityResponse::default());
        assert!(history.cluster("main").samples.is_empty());
    }
}
