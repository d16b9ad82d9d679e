//! Client statistics: the reports that proxies send to the leader, and the oldest transaction on
//! the primary.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use quorate_domain::ClusterState;
use quorate_domain::status::view::NodeView;
use quorate_host::watch;
use quorate_pb::v1;
use quorate_types::lock::MutexExt;
use quorate_types::{BootTime, ClusterName, Epoch};

use crate::error::Error;
use crate::handlers::operations::{Operations, require_leader};
use crate::handlers::status::find_cluster;
use crate::proxy::broker::CommandBroker;
use crate::proxy::limits::{self, TEXT_CHARS_MAX};
use crate::proxy::pool_metrics::{self, Sample};
use crate::request;

/// Time after which a proxy that does not report is forgotten. Proxies report every three seconds.
const REPORT_TTL: Duration = Duration::from_secs(10);
/// Interval at which expired reports are deleted.
const PURGE_INTERVAL: Duration = Duration::from_secs(1);
/// Maximum number of proxy processes whose routes, commands and reports the leader serves.
pub const PROXIES_MAX: usize = 4096;
/// Number of clusters, sessions and usage entries in all reports above which further reports are
/// stored without their details.
const ROWS_MAX: usize = 500_000;
/// Number of clusters that are stored of a report without details.
const BRIEF_CLUSTERS_MAX: usize = 50;
/// Maximum number of usage entries of all proxies that are exported as metrics.
const METRIC_ENTRIES_MAX: usize = 5000;
/// Extra time that a primary waits for proxy clients to finish their transactions before a
/// switchover, because a proxy may learn of the switchover later than the primary.
const DRAIN_GRACE: Duration = Duration::from_millis(200);

/// Reports that this node received from proxies while it was the leader.
#[derive(Debug, Default)]
pub struct ProxyRegistry {
    reports: Mutex<ProxyReports>,
    updates: watch::Sender<()>,
    pub(crate) broker: Arc<CommandBroker>,
}

/// The name of a proxy, and the ID of one of its processes.
type ProcessKey = (String, u32);

#[derive(Debug, Default)]
struct ProxyReports {
    by_process: BTreeMap<ProcessKey, ProxyReport>,
    /// The time and value of each reported `listener_epoch`, by cluster. Every reply needs them.
    listeners: BTreeMap<String, BTreeMap<ProcessKey, (BootTime, u64)>>,
    /// Sum of the reports' [`ProxyReport::rows`].
    rows: usize,
    purged_at: BootTime,
}

impl ProxyReports {
    /// Stores a report if the limits allow it. Returns whether that can affect a drain.
    fn insert(&mut self, mut report: ProxyReport) -> bool {
        let now = report.at;
        if now.since(self.purged_at) >= PURGE_INTERVAL {
            self.by_process.retain(|_, report| report.is_recent(now));
            self.rows = self.by_process.values().map(ProxyReport::rows).sum();
            self.listeners.retain(|_, processes| {
                processes.retain(|_, (at, _)| now.since(*at) < REPORT_TTL);
                !processes.is_empty()
            });
            self.purged_at = now;
        }
        let key = (report.proxy.name.clone(), report.proxy.process);
        // A report that was under way at the exit can arrive last. A new process that has the same
        // ID, as in a container, is not replaced yet.
        if self.has_exited(&key) && report.proxy.clusters.iter().any(|cluster| cluster.replaced) {
            return false;
        }
        let before = self.by_process.remove(&key);
        self.rows -= before.as_ref().map_or(0, ProxyReport::rows);
        for cluster in before.iter().flat_map(|before| &before.proxy.clusters) {
            self.listeners.get_mut(&cluster.cluster).and_then(|processes| processes.remove(&key));
        }
        if self.by_process.len() >= PROXIES_MAX {
            return false;
        }
        if self.rows + report.rows() > ROWS_MAX {
            report.drop_details();
        }
        let exited: Vec<_> =
            before.iter().flat_map(|before| report.exited_predecessors(before)).collect();
        let mut is_news = before.is_none_or(|before| !before.drains().eq(report.drains()));
        self.rows += report.rows();
        for cluster in report.proxy.clusters.iter().filter(|cluster| cluster.listener_epoch != 0) {
            let processes = self.listeners.entry(cluster.cluster.clone()).or_default();
            processes.insert(key.clone(), (now, cluster.listener_epoch));
        }
        let name = key.0.clone();
        self.by_process.insert(key, report);
        // A process that is killed, or too slow, sends no final report.
        for process in exited {
            if self.by_process.contains_key(&(name.clone(), process)) {
                let proxy = v1::Proxy { name: name.clone(), process, ..Default::default() };
                let last =
                    ProxyReport { at: now, proxy, accepts_commands: false, usage: Vec::new() };
                is_news |= self.insert(last);
            }
        }
        is_news
    }

    fn has_exited(&self, process: &ProcessKey) -> bool {
        self.by_process.get(process).is_some_and(|report| report.proxy.clusters.is_empty())
    }

    fn listeners(&self, now: BootTime, cluster: &str) -> impl Iterator<Item = (&ProcessKey, u64)> {
        let all = self.listeners.get(cluster).into_iter().flatten();
        let recent = all.filter(move |(_, (at, _))| now.since(*at) < REPORT_TTL);
        recent.map(|(process, (_, epoch))| (process, *epoch))
    }

    fn values(&self) -> impl Iterator<Item = &ProxyReport> {
        self.by_process.values()
    }
}

/// The latest report of one proxy process.
#[derive(Debug)]
struct ProxyReport {
    at: BootTime,
    proxy: v1::Proxy,
    accepts_commands: bool,
    usage: Vec<v1::PoolUsage>,
}

impl ProxyReport {
    fn is_recent(&self, now: BootTime) -> bool {
        now.since(self.at) < REPORT_TTL
    }

    fn rows(&self) -> usize {
        let clusters = self.proxy.clusters.iter().map(|cluster| {
            let reasons = limits::reason_lists(cluster).map(|(_, counts)| counts.len());
            1 + cluster.sessions.len() + reasons.iter().sum::<usize>()
        });
        clusters.sum::<usize>() + self.usage.len()
    }

    /// Returns the predecessors that this process listed `before`, and no longer does. A replaced
    /// process lists none.
    fn exited_predecessors(&self, before: &Self) -> BTreeSet<u32> {
        let pairs = before.proxy.clusters.iter().zip(&self.proxy.clusters);
        pairs
            .filter(|(old, new)| old.cluster == new.cluster && !new.replaced)
            .flat_map(|(old, new)| {
                old.predecessors.iter().filter(|pid| !new.predecessors.contains(pid))
            })
            .copied()
            .collect()
    }

    fn drop_details(&mut self) {
        self.usage = Vec::new();
        self.proxy.clusters.truncate(BRIEF_CLUSTERS_MAX);
        self.proxy.clusters.shrink_to_fit();
        for cluster in &mut self.proxy.clusters {
            (cluster.sessions, cluster.pinned, cluster.unpooled) = Default::default();
            (cluster.discarded_total, cluster.discarded_recently) = Default::default();
        }
    }

    fn drains(&self) -> impl Iterator<Item = (&str, u64, u64)> {
        self.proxy.clusters.iter().map(|c| (c.cluster.as_str(), c.drained_epoch, c.drain_ms))
    }
}

/// A proxy process that has reported recently.
pub(crate) struct ProxyProcess {
    pub(crate) name: String,
    pub(crate) pid: u32,
    /// Whether the proxy accepts admin commands. Older versions do not.
    pub(crate) accepts_commands: bool,
}

impl ProxyRegistry {
    /// Stores a proxy's periodic report on its client connections.
    fn record_report(&self, now: BootTime, report: v1::ReportClientsRequest) {
        let v1::ReportClientsRequest { proxy, accepts_commands, mut usage } = report;
        let mut proxy = proxy.unwrap_or_default();
        sanitize(&mut proxy.name);
        sanitize(&mut proxy.start_error);
        proxy.clusters.shrink_to_fit();
        proxy.clusters.iter_mut().for_each(sanitize_cluster);
        usage.shrink_to_fit();
        for v1::PoolUsage { cluster, user, database, .. } in &mut usage {
            [cluster, user, database].into_iter().for_each(sanitize);
        }
        let report = ProxyReport { at: now, proxy, accepts_commands, usage };
        let affects_drains = self.reports.lock_unpoisoned().insert(report);
        if affects_drains {
            self.updates.send_replace(());
        }
    }

    /// Returns a receiver that is notified whenever a proxy reports progress of a drain.
    pub fn updates(&self) -> watch::Receiver<()> {
        self.updates.subscribe()
    }

    /// Returns the proxies that the primary of `epoch` still waits for before a switchover, after
    /// it has `waited` this long. Each is awaited until it reports no open transactions there, or
    /// its drain time expires.
    pub fn draining(
        &self,
        now: BootTime,
        (name, epoch): (&ClusterName, Epoch),
        waited: Duration,
    ) -> Vec<String> {
        let drains = |cluster: &v1::ProxyCluster| {
            cluster.cluster == name.as_str()
                && cluster.drained_epoch != epoch.0
                && waited.saturating_sub(DRAIN_GRACE) < Duration::from_millis(cluster.drain_ms)
        };
        let all = self.reports.lock_unpoisoned();
        let recent = all.values().filter(|report| report.is_recent(now));
        let draining = recent.filter(|report| report.proxy.clusters.iter().any(drains));
        draining.map(|report| report.proxy.name.clone()).collect()
    }

    /// Checks whether a proxy has listeners on the primary of `epoch`.
    pub fn has_listeners(&self, now: BootTime, (name, epoch): (&ClusterName, Epoch)) -> bool {
        let all = self.reports.lock_unpoisoned();
        all.listeners(now, name.as_str()).any(|(_, reported)| reported == epoch.0)
    }

    /// Returns the oldest epoch in which other proxies have listeners, for each cluster of `proxy`.
    fn listener_epochs(&self, now: BootTime, proxy: &v1::Proxy) -> Vec<v1::ListenerEpoch> {
        let (all, own) = (self.reports.lock_unpoisoned(), (proxy.name.clone(), proxy.process));
        let oldest = |v1::ProxyCluster { cluster, .. }: &v1::ProxyCluster| {
            let others = all.listeners(now, cluster).filter(|(process, _)| **process != own);
            let epoch = others.map(|(_, epoch)| epoch).min()?;
            Some(v1::ListenerEpoch { cluster: cluster.clone(), epoch })
        };
        proxy.clusters.iter().filter_map(oldest).collect()
    }

    /// Returns the proxies' recent client reports, ordered by proxy name.
    pub fn recent(&self, now: BootTime) -> Vec<v1::Proxy> {
        let all = self.reports.lock_unpoisoned();
        let recent = all.values().filter(|report| report.is_recent(now));
        recent.map(|report| report.proxy.clone()).collect()
    }

    /// Returns the recent reports on one cluster, ordered by proxy name.
    fn recent_of(&self, now: BootTime, name: &ClusterName) -> Vec<v1::Proxy> {
        let only = |ProxyReport { proxy, .. }: &ProxyReport| {
            let cluster = proxy.clusters.iter().find(|c| c.cluster == name.as_str())?;
            let clusters = vec![cluster.clone()];
            let (name, process) = (proxy.name.clone(), proxy.process);
            Some(v1::Proxy { name, process, clusters, ..Default::default() })
        };
        let all = self.reports.lock_unpoisoned();
        all.values().filter(|report| report.is_recent(now)).filter_map(only).collect()
    }

    /// Returns the proxies' connection pool metrics, per user and database.
    pub fn pool_metrics(&self, now: BootTime) -> Vec<Sample> {
        let usage = self.pool_usage(now);
        pool_metrics::samples(usage.iter().map(|(name, usage)| (name.as_str(), usage)))
    }

    /// Returns the recent usage of each pool, with the name of its proxy. It is a copy, so that a
    /// switchover does not wait for the lock while the caller works on it.
    pub(crate) fn pool_usage(&self, now: BootTime) -> Vec<(String, v1::PoolUsage)> {
        let all = self.reports.lock_unpoisoned();
        let recent = all.values().filter(|report| report.is_recent(now));
        let usage = recent.flat_map(|r| r.usage.iter().map(|usage| (&*r.proxy.name, usage)));
        usage.take(METRIC_ENTRIES_MAX).map(|(name, u)| (name.to_owned(), u.clone())).collect()
    }

    /// Checks whether a process is known to have exited. One that merely stopped reporting is not.
    pub(crate) fn has_exited(&self, name: &str, process: u32) -> bool {
        self.reports.lock_unpoisoned().has_exited(&(name.to_owned(), process))
    }

    /// Returns the proxy processes that have recently reported on a cluster.
    pub(crate) fn serving(&self, now: BootTime, cluster: &ClusterName) -> Vec<ProxyProcess> {
        let all = self.reports.lock_unpoisoned();
        let serves =
            |proxy: &v1::Proxy| proxy.clusters.iter().any(|c| c.cluster == cluster.as_str());
        let process = |report: &ProxyReport| ProxyProcess {
            name: report.proxy.name.clone(),
            pid: report.proxy.process,
            accepts_commands: report.accepts_commands,
        };
        all.values().filter(|r| r.is_recent(now) && serves(&r.proxy)).map(process).collect()
    }
}

/// Prepares a text from a proxy for storage and display.
pub(crate) fn sanitize(text: &mut String) {
    if text.contains(char::is_control) {
        *text = text.replace(char::is_control, " ");
    }
    // Even a short text has a large buffer if its field occurred twice in the message.
    if text.capacity() > TEXT_CHARS_MAX.max(text.len()) {
        *text = text.as_str().to_owned();
    }
}

pub(crate) fn sanitize_cluster(cluster: &mut v1::ProxyCluster) {
    sanitize(&mut cluster.cluster);
    sanitize(&mut cluster.version);
    let v1::ProxyCluster { pinned, unpooled, discarded_total, discarded_recently, .. } = cluster;
    for count in [pinned, unpooled, discarded_total, discarded_recently].into_iter().flatten() {
        sanitize(&mut count.reason);
    }
    cluster.ports.iter_mut().for_each(|port| sanitize(&mut port.port));
    cluster.sessions.shrink_to_fit();
    for session in &mut cluster.sessions {
        // Current proxies abbreviate these themselves.
        for name in [&mut session.user, &mut session.application] {
            *name = name.chars().take(TEXT_CHARS_MAX).collect();
        }
        let v1::ProxySession { port, user, application, address, bound, .. } = session;
        [port, user, application, address, bound].into_iter().for_each(sanitize);
    }
}

impl Operations {
    /// Validates and stores a proxy's periodic report on its client connections.
    pub(crate) fn receive_proxy_report(
        &self,
        request: v1::ReportClientsRequest,
    ) -> Result<v1::ReportClientsResponse, Error> {
        let view = self.source.view();
        require_leader(&view)?;
        limits::check_report(&request, &view)?;
        let proxies = self.source.proxies();
        let listener_epochs = request
            .proxy
            .iter()
            .flat_map(|proxy| proxies.listener_epochs(view.now, proxy))
            .collect();
        proxies.record_report(view.now, request);
        Ok(v1::ReportClientsResponse { sends_commands: true, listener_epochs })
    }

    pub(crate) async fn clients(
        &self,
        request: v1::ListClientsRequest,
    ) -> Result<v1::ListClientsResponse, Error> {
        let cluster = request::cluster(&request.cluster)?;
        let state = self.confirmed_state().await?;
        let clients = Some(self.clients_of(&cluster, find_cluster(&state, &cluster)?).await);
        Ok(v1::ListClientsResponse { clients })
    }

    /// Returns a cluster's clients: live data from proxies that respond, and the last report of the
    /// others.
    pub(crate) async fn clients_of(&self, name: &ClusterName, state: &ClusterState) -> v1::Clients {
        let summaries = self.proxy_summaries(name).await;
        let view = self.source.view();
        let mut proxies = self.source.proxies().recent_of(view.now, name);
        for v1::ProxyResult { proxy: name, process, summary, .. } in summaries {
            let reported = proxies.iter_mut().find(|p| p.name == name && p.process == process);
            if let Some((proxy, summary)) = reported.zip(summary) {
                proxy.clusters = vec![summary];
            }
        }
        v1::Clients { proxies, oldest: oldest_transaction(&view, name, state) }
    }
}

/// The oldest transaction on the primary.
fn oldest_transaction(
    view: &NodeView,
    name: &ClusterName,
    state: &ClusterState,
) -> Option<v1::OpenTransaction> {
    let observed = view.clusters.get(name)?.observations.members.get(state.active_primary()?)?;
    let oldest = observed.report.oldest.as_ref()?;
    let then = observed.report.about.wall.0.saturating_sub(oldest.began.0);
    let since = u64::try_from(view.now.since(observed.at).as_millis()).unwrap_or(u64::MAX);
    Some(v1::OpenTransaction {
        user: oldest.user.clone(),
        application: oldest.application.clone(),
        address: oldest.address.clone(),
        began_unix_ms: oldest.began.0,
        open_ms: then.saturating_add(since),
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    fn proxy(name: &str, process: u32) -> v1::Proxy {
        v1::Proxy { name: name.to_owned(), process, ..Default::default() }
    }

    fn report(proxy: v1::Proxy) -> v1::ReportClientsRequest {
        v1::ReportClientsRequest { proxy: Some(proxy), ..Default::default() }
    }

    #[test]
    fn metrics_are_bounded_and_expire_with_their_proxy() {
        let (proxies, now) = (ProxyRegistry::default(), BootTime::from_nanos(1));
        let entry = |n: usize| v1::PoolUsage { user: n.to_string(), ..Default::default() };
        let usage: Vec<_> = (0..1000).map(entry).collect();
        let entries = |now| {
            let samples = proxies.pool_metrics(now);
            samples.iter().filter(|(name, ..)| *name == "quorate_proxy_pool_clients").count()
        };
        let send_report = |name: &str| {
            let usage = usage.clone();
            proxies
                .record_report(now, v1::ReportClientsRequest { usage, ..report(proxy(name, 1)) });
        };
        send_report("a");
        assert_eq!(entries(now), usage.len());
        ["b", "c", "d", "e", "f"].into_iter().for_each(send_report);
        assert_eq!(entries(now), METRIC_ENTRIES_MAX);
        assert_eq!(entries(BootTime::from_nanos(11_000_000_000)), 0);
    }

    #[test]
    fn an_exit_is_known_from_the_successor_and_outlasts_a_late_report() {
        let (proxies, now) = (ProxyRegistry::default(), BootTime::from_nanos(1));
        let send = |process, replaced, predecessors: &[u32]| {
            let predecessors = predecessors.to_vec();
            let clusters = vec![v1::ProxyCluster { replaced, predecessors, ..Default::default() }];
            proxies.record_report(now, report(v1::Proxy { clusters, ..proxy("n1", process) }));
            proxies.has_exited("n1", 1)
        };
        assert!(!send(1, true, &[]) && !send(2, false, &[1]));
        assert!(!send(3, false, &[]), "an unrelated proxy has the same name");
        assert!(send(2, false, &[]) && send(1, true, &[]));
        assert!(!send(1, false, &[]), "a new process has the same ID");
    }

    #[test]
    fn unreachable_proxy_expires() {
        let proxies = ProxyRegistry::default();
        let at = |s: u64| BootTime::from_nanos(s * 1_000_000_000);
        proxies.record_report(at(100), report(proxy("n1", 1)));
        proxies.record_report(at(105), report(proxy("n1", 2)));
        proxies.record_report(at(106), report(proxy("n1", 2)));
        assert_eq!(proxies.recent(at(106)).len(), 2);
        assert_eq!(proxies.recent(at(111)), [proxy("n1", 2)]);
        assert!(proxies.recent(at(117)).is_empty());
    }

    #[test]
    fn primary_waits_for_draining_proxies_until_timeout() {
        let (proxies, main) = (ProxyRegistry::default(), ClusterName::new("main").unwrap());
        let at = |s: u64| BootTime::from_nanos(s * 1_000_000_000);
        let awaited =
            |now, waited| proxies.draining(at(now), (&main, Epoch(3)), Duration::from_secs(waited));
        assert!(awaited(100, 0).is_empty());
        for (name, cluster, drain_ms, drained_epoch) in [
            ("another cluster", "other", 5000, 0),
            ("drained", "main", 5000, 3),
            ("drained before", "main", 60_000, 2),
            ("no gate", "main", 0, 0),
            ("open", "main", 5000, 0),
        ] {
            let cluster = cluster.to_owned();
            let cluster =
                v1::ProxyCluster { cluster, drain_ms, drained_epoch, ..Default::default() };
            proxies.record_report(
                at(100),
                report(v1::Proxy { clusters: vec![cluster], ..proxy(name, 1) }),
            );
        }
        assert_eq!(awaited(100, 0), ["drained before", "open"]);
        assert_eq!(awaited(106, 6), ["drained before"]);
        assert!(awaited(111, 11).is_empty());
    }

    #[test]
    fn sanitized_text_releases_its_buffer() {
        let mut text = String::with_capacity(1 << 20);
        sanitize(&mut text);
        assert!(text.capacity() <= TEXT_CHARS_MAX);
    }

    #[test]
    fn untrusted_reports_are_bounded() {
        let (proxies, now) = (ProxyRegistry::default(), BootTime::from_nanos(1));
        let session = v1::ProxySession { user: "x\n".repeat(TEXT_CHARS_MAX), ..Default::default() };
        let sessions = vec![session];
        let cluster = v1::ProxyCluster { sessions, ..Default::default() };
        let large = v1::Proxy { clusters: vec![cluster], ..proxy("n1", 0) };
        proxies.record_report(now, report(large));
        (1..2 * PROXIES_MAX as u32).for_each(|process| {
            proxies.record_report(now, report(proxy("n1", process)));
        });
        let recent = proxies.recent(now);
        assert_eq!(recent.len(), PROXIES_MAX);
        let sessions = &recent[0].clusters[0].sessions;
        assert_eq!(sessions[0].user, "x ".repeat(TEXT_CHARS_MAX / 2));
    }
}
