//! The findings of `hactl doctor` that come from the proxies' reports.

use std::collections::{BTreeMap, BTreeSet};

use quorate_domain::state::alarm::bounded;
use quorate_domain::status::doctor::{Diagnosis, Severity};
use quorate_pb::v1;

/// A few pinned sessions, such as the listeners of a job queue, are normal. They are reported from
/// this number on, if they are also a tenth of the pooled ports' clients.
const PINNED_MIN: u64 = 5;
/// Number of recently discarded connections from which they are reported.
const DISCARDED_MIN: u64 = 20;
const REASON_HINT: &str =
    "see \"Find out why connections are not shared\" in docs/reference/pooling.md";

/// A proxy process, and its report on one cluster.
pub(crate) type ClusterReport<'a> = (&'a v1::Proxy, &'a v1::ProxyCluster);

/// Reports a proxy that cannot start on a node without a member.
pub(crate) fn start_failure(proxy: &v1::Proxy) -> Option<Diagnosis> {
    let v1::Proxy { name, start_error, .. } = proxy;
    (!start_error.is_empty()).then(|| Diagnosis {
        severity: Severity::Problem,
        node: Some(name.clone()),
        ..Diagnosis::warning(
            "control-plane.child-process",
            format!("{name}: {start_error}"),
            "fix the error on that node; the process is restarted automatically",
        )
    })
}

/// Diagnoses the proxies of one cluster.
pub(crate) fn findings(reports: &[ClusterReport<'_>]) -> impl Iterator<Item = Diagnosis> {
    [pinned(reports), unpooled(reports), discarded(reports), replaced(reports), paused(reports)]
        .into_iter()
        .flatten()
}

/// Returns the total, and a list of the reasons with the most frequent first.
fn summarize<'a>(counts: impl Iterator<Item = &'a v1::ReasonCount>) -> (u64, String) {
    let mut sums: BTreeMap<&str, u64> = BTreeMap::new();
    for v1::ReasonCount { reason, count } in counts {
        let sum = sums.entry(reason).or_default();
        *sum = sum.saturating_add(*count);
    }
    let total = sums.values().copied().fold(0, u64::saturating_add);
    let mut sums = Vec::from_iter(sums);
    sums.sort_by_key(|(_, sum)| std::cmp::Reverse(*sum));
    (total, list(sums.iter().map(|(reason, sum)| format!("{reason}: {sum}"))))
}

fn list(items: impl IntoIterator<Item = String>) -> String {
    bounded(&Vec::from_iter(items).join(", "))
}

fn pinned(reports: &[ClusterReport<'_>]) -> Option<Diagnosis> {
    let (total, reasons) = summarize(reports.iter().flat_map(|(_, c)| &c.pinned));
    let ports = reports.iter().flat_map(|(_, cluster)| &cluster.ports);
    let pooled = ports.filter(|port| matches!(port.port.as_str(), "pool" | "auto"));
    let clients: u64 = pooled.map(|port| u64::from(port.clients)).sum();
    let message = format!("{total} pooled sessions are pinned to a server connection ({reasons})");
    (total >= PINNED_MIN.max(clients / 10))
        .then(|| Diagnosis::warning("cluster.pool-pinned", message, REASON_HINT))
}

fn unpooled(reports: &[ClusterReport<'_>]) -> Option<Diagnosis> {
    let counts = reports.iter().flat_map(|(_, cluster)| &cluster.unpooled);
    // No configuration can pool a replication connection.
    let (total, reasons) = summarize(counts.filter(|count| count.reason != "replication"));
    let message = format!("clients of pooled ports have dedicated connections ({reasons})");
    (total > 0).then(|| Diagnosis::warning("cluster.pool-unpooled", message, REASON_HINT))
}

fn discarded(reports: &[ClusterReport<'_>]) -> Option<Diagnosis> {
    let (total, reasons) = summarize(reports.iter().flat_map(|(_, c)| &c.discarded_recently));
    let message = format!(
        "{total} pooled connections were closed instead of reused within two minutes ({reasons})"
    );
    (total >= DISCARDED_MIN)
        .then(|| Diagnosis::warning("cluster.pool-discarded", message, REASON_HINT))
}

fn replaced(reports: &[ClusterReport<'_>]) -> Option<Diagnosis> {
    // A process of an older version does not report that it was replaced.
    let predecessors: BTreeSet<_> = reports
        .iter()
        .flat_map(|(proxy, cluster)| cluster.predecessors.iter().map(|pid| (&proxy.name, *pid)))
        .collect();
    let old = reports.iter().filter(|(proxy, cluster)| {
        !cluster.ports.is_empty()
            && (cluster.replaced || predecessors.contains(&(&proxy.name, proxy.process)))
    });
    let old = list(old.map(|(proxy, _)| format!("{} (PID {})", proxy.name, proxy.process)));
    (!old.is_empty()).then(|| {
        Diagnosis::warning(
            "cluster.proxy-processes",
            format!("proxy processes from before a restart or reload still serve clients: {old}"),
            "wait until their clients reconnect, or run `hactl proxy retire`",
        )
    })
}

fn paused(reports: &[ClusterReport<'_>]) -> Option<Diagnosis> {
    let paused = reports.iter().filter(|(_, cluster)| cluster.paused_databases > 0);
    let names = list(paused.map(|(proxy, _)| proxy.name.clone()).collect::<BTreeSet<_>>());
    (!names.is_empty()).then(|| {
        Diagnosis::warning(
            "cluster.proxy-paused",
            format!("a database is paused in the proxy on {names}"),
            "`hactl proxy pools` names it, and `hactl proxy resume DATABASE` resumes it",
        )
    })
}

#[cfg(test)]
mod tests {
    use quorate_domain::status::doctor::CHECK_NAMES;

    use super::*;

    fn counts(reason: &str, count: u64) -> Vec<v1::ReasonCount> {
        vec![v1::ReasonCount { reason: reason.to_owned(), count }]
    }

    /// Diagnoses two processes of one proxy with 50 clients each and the same report.
    fn diagnose(change: impl Fn(&mut v1::ProxyCluster)) -> String {
        let ports = vec![v1::ProxyPort { port: "pool".to_owned(), clients: 50 }];
        let mut cluster = v1::ProxyCluster { ports, ..Default::default() };
        change(&mut cluster);
        let [old, new] =
            [1, 2].map(|process| v1::Proxy { name: "n1".into(), process, ..Default::default() });
        let found: Vec<_> = findings(&[(&old, &cluster), (&new, &cluster)]).collect();
        assert!(found.iter().all(|finding| CHECK_NAMES.contains(&finding.check)));
        list(found.into_iter().map(|finding| finding.message))
    }

    #[test]
    fn findings_give_numbers_and_reasons() {
        assert_eq!(diagnose(|c| c.pinned = counts("listen", 4)), "");
        assert!(diagnose(|c| c.pinned = counts("listen", 5)).ends_with("(listen: 10)"));
        assert_eq!(diagnose(|c| c.unpooled = counts("replication", 9)), "");
        assert!(diagnose(|c| c.unpooled = counts("authentication", 1)).ends_with(": 2)"));
        assert_eq!(diagnose(|c| c.discarded_total = counts("extension", 99)), "");
        assert!(diagnose(|c| c.discarded_recently = counts("extension", 10)).starts_with("20 "));
        assert!(diagnose(|c| c.predecessors = vec![1]).ends_with("clients: n1 (PID 1)"));
        assert!(diagnose(|c| c.paused_databases = 1).ends_with("proxy on n1"));
    }
}
