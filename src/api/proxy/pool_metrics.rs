//! Turns the usage that proxies report into metric samples per user and database.

use std::collections::BTreeMap;

use quorate_pb::v1;

/// The name of a metric, the values of its labels, and its value. Durations are in microseconds.
pub type Sample = (&'static str, Vec<String>, u64);

const LONGEST_WAIT: &str = "quorate_proxy_pool_longest_wait_seconds";

/// Returns the connection pool metric samples per proxy name, user and database. Proxy processes
/// with the same name, as after a reload, are added up.
pub(crate) fn samples<'a>(
    usages: impl Iterator<Item = (&'a str, &'a v1::PoolUsage)>,
) -> Vec<Sample> {
    let mut all: BTreeMap<(&'static str, Vec<String>), u64> = BTreeMap::new();
    for (proxy, usage) in usages {
        let mut add = |name, state: Option<&str>, value: u64| {
            let labels = [&*usage.cluster, proxy, &usage.user, &usage.database];
            let labels = labels.into_iter().chain(state).map(str::to_owned).collect();
            let sum = all.entry((name, labels)).or_default();
            *sum = if name == LONGEST_WAIT { value.max(*sum) } else { sum.saturating_add(value) };
        };
        for (state, count) in [
            ("active", usage.servers_active),
            ("idle", usage.servers_idle),
            ("pinned", usage.servers_pinned),
            ("free", usage.servers_free),
        ] {
            add("quorate_proxy_pool_servers", Some(state), count.into());
        }
        for (name, value) in [
            ("quorate_proxy_pool_clients", usage.clients.into()),
            ("quorate_proxy_pool_clients_waiting", usage.waiting.into()),
            (LONGEST_WAIT, usage.longest_wait_us),
            ("quorate_proxy_pool_transactions_total", usage.transactions_total),
            ("quorate_proxy_pool_handoffs_total", usage.handoffs_total),
            ("quorate_proxy_pool_connects_total", usage.connects_total),
            ("quorate_proxy_pool_wait_seconds_total", usage.wait_us_total),
            ("quorate_proxy_pool_wait_timeouts_total", usage.wait_timeouts_total),
        ] {
            add(name, None, value);
        }
    }
    all.into_iter().map(|((name, labels), value)| (name, labels, value)).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn processes_of_one_proxy_share_their_series() {
        let usage = |n: u64| v1::PoolUsage {
            cluster: "main".into(),
            user: "app".into(),
            database: "shop".into(),
            longest_wait_us: n,
            transactions_total: n,
            ..Default::default()
        };
        let samples = samples([("n1", &usage(5)), ("n1", &usage(3))].into_iter());
        let labels: Vec<String> = ["main", "n1", "app", "shop"].map(str::to_owned).into();
        assert!(samples.contains(&(LONGEST_WAIT, labels.clone(), 5)));
        assert!(samples.contains(&("quorate_proxy_pool_transactions_total", labels, 8)));
        let table = include_str!("../../http/metrics/definitions.rs");
        assert!(samples.iter().all(|(name, ..)| table.contains(&format!("\"{name}\""))));
    }
}
