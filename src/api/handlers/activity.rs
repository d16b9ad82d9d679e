//! Builds the `GetActivity` response: the current lag, load and pool usage of each cluster.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};

use quorate_domain::status::view::{ClusterView, NodeView};
use quorate_pb::v1;
use quorate_types::ClusterName;

use crate::convert::{self, LeaderView};
use crate::error::Error;
use crate::handlers::clients::ProxyRegistry;
use crate::handlers::operations::require_leader;
use crate::proxy::limits;
use crate::request::check_count;

/// Maximum number of pools reported for one cluster.
const POOLS_MAX: usize = 100;

/// Returns the current activity of the requested clusters. Only the Raft leader knows it.
pub(crate) fn activity(
    view: &NodeView,
    registry: &ProxyRegistry,
    request: &v1::GetActivityRequest,
) -> Result<v1::GetActivityResponse, Error> {
    require_leader(view)?;
    check_count("clusters", &request.clusters, limits::entries_max(view))?;
    let wanted: BTreeSet<ClusterName> = match request.clusters.as_slice() {
        [] => view.state.clusters.keys().cloned().collect(),
        names => names.iter().filter_map(|name| ClusterName::new(name.as_str()).ok()).collect(),
    };
    let mut proxies = proxies_by_cluster(&registry.recent(view.now));
    let mut pools = pools_by_cluster(registry.pool_usage(view.now));
    let mut clusters = Vec::new();
    for name in &wanted {
        let Some(state) = view.state.cluster(name) else { continue };
        let observed = view.clusters.get(name);
        let leader_view = observed.map(|observed| LeaderView {
            observations: &observed.observations,
            lease_age: observed.lease_age,
            now: view.now,
            wall: view.wall,
        });
        let status = convert::cluster(name, state, leader_view);
        clusters.push(v1::ClusterActivity {
            cluster: name.to_string(),
            replay_lag_bytes: largest_lag(&status.members),
            primary: observed.and_then(|observed| primary_activity(observed, &status.primary)),
            proxies: proxies.remove(name.as_str()).unwrap_or_default(),
            pools: pools.remove(name.as_str()).unwrap_or_default(),
        });
    }
    Ok(v1::GetActivityResponse { at_unix_ms: view.wall.0, clusters })
}

/// Returns the largest replay lag among the reachable standbys that are not delayed on purpose.
fn largest_lag(members: &[v1::Member]) -> Option<u64> {
    let counts = |member: &&v1::Member| {
        member.reachability() == v1::Reachability::Reporting
            && member.tags.as_ref().is_none_or(|tags| tags.delay_ms == 0)
    };
    members.iter().filter(counts).filter_map(|member| member.replay_lag_bytes).max()
}

fn primary_activity(observed: &ClusterView, primary: &str) -> Option<v1::PrimaryActivity> {
    let members = &observed.observations.members;
    let (_, received) = members.iter().find(|(name, _)| name.as_str() == primary)?;
    let load = received.report.load?;
    Some(v1::PrimaryActivity {
        member: primary.to_owned(),
        at_unix_ms: received.report.about.wall.0,
        connections: load.connections,
        next_xid: load.next_xid,
    })
}

/// Counts each proxy's clients per cluster. Processes with the same proxy name, such as a draining
/// one and its replacement, are added up.
fn proxies_by_cluster(proxies: &[v1::Proxy]) -> BTreeMap<String, Vec<v1::ProxyActivity>> {
    let mut sums: BTreeMap<(&str, &str), u32> = BTreeMap::new();
    for proxy in proxies {
        for cluster in &proxy.clusters {
            let sum = sums.entry((cluster.cluster.as_str(), proxy.name.as_str())).or_default();
            *sum = cluster.ports.iter().fold(*sum, |sum, port| sum.saturating_add(port.clients));
        }
    }
    let mut all: BTreeMap<String, Vec<v1::ProxyActivity>> = BTreeMap::new();
    for ((cluster, name), clients) in sums {
        let proxy = v1::ProxyActivity { name: name.to_owned(), clients };
        all.entry(cluster.to_owned()).or_default().push(proxy);
    }
    all
}

/// Sums the usage of all proxies per user and database. The busiest pools come first.
fn pools_by_cluster(usages: Vec<(String, v1::PoolUsage)>) -> BTreeMap<String, Vec<v1::PoolUsage>> {
    let mut sums: BTreeMap<[String; 3], v1::PoolUsage> = BTreeMap::new();
    for (_, usage) in usages {
        let key = [usage.cluster.clone(), usage.user.clone(), usage.database.clone()];
        sums.entry(key).and_modify(|sum| add_usage(sum, &usage)).or_insert(usage);
    }
    let mut all: BTreeMap<String, Vec<v1::PoolUsage>> = BTreeMap::new();
    for ([cluster, ..], usage) in sums {
        all.entry(cluster).or_default().push(usage);
    }
    for pools in all.values_mut() {
        pools.sort_by_key(|pool| Reverse(pool.clients));
        pools.truncate(POOLS_MAX);
    }
    all
}

fn add_usage(sum: &mut v1::PoolUsage, usage: &v1::PoolUsage) {
    for (total, value) in [
        (&mut sum.clients, usage.clients),
        (&mut sum.waiting, usage.waiting),
        (&mut sum.servers_active, usage.servers_active),
        (&mut sum.servers_idle, usage.servers_idle),
        (&mut sum.servers_pinned, usage.servers_pinned),
        (&mut sum.servers_free, usage.servers_free),
    ] {
        *total = total.saturating_add(value);
    }
    for (total, value) in [
        (&mut sum.transactions_total, usage.transactions_total),
        (&mut sum.handoffs_total, usage.handoffs_total),
        (&mut sum.connects_total, usage.connects_total),
        (&mut sum.wait_us_total, usage.wait_us_total),
        (&mut sum.wait_timeouts_total, usage.wait_timeouts_total),
    ] {
        *total = total.saturating_add(value);
    }
    sum.longest_wait_us = sum.longest_wait_us.max(usage.longest_wait_us);
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn pools_are_summed_over_proxies_and_limited_to_the_busiest() {
        let usage = |user: &str, clients: u32| {
            let usage = v1::PoolUsage {
                cluster: "main".to_owned(),
                user: user.to_owned(),
                clients,
                longest_wait_us: clients.into(),
                ..Default::default()
            };
            ("proxy".to_owned(), usage)
        };
        let mut usages: Vec<_> = (0..2 * POOLS_MAX).map(|n| usage(&n.to_string(), 1)).collect();
        usages.extend([usage("app", 5), usage("app", 3)]);
        let all = pools_by_cluster(usages);
        let pools = &all["main"];
        assert_eq!(pools.len(), POOLS_MAX);
        assert_eq!((pools[0].user.as_str(), pools[0].clients), ("app", 8));
        assert_eq!(pools[0].longest_wait_us, 5);
    }

    #[test]
    fn lag_ignores_delayed_and_unreachable_standbys() {
        let member = |lag, reachability: v1::Reachability, delay_ms| v1::Member {
            replay_lag_bytes: Some(lag),
            reachability: reachability.into(),
            tags: Some(v1::Tags { delay_ms, ..Default::default() }),
            ..Default::default()
        };
        let members = [
            member(7, v1::Reachability::Reporting, 0),
            member(80, v1::Reachability::Reporting, 60_000),
            member(900, v1::Reachability::Silent, 0),
        ];
        assert_eq!(largest_lag(&members), Some(7));
        assert_eq!(largest_lag(&members[1..]), None);
    }
}
