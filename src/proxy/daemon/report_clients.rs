//! Reports client statistics to the leader: for `hactl clients`, switchover dry runs and metrics,
//! and for a primary that waits for open transactions to drain.

use std::collections::BTreeMap;
use std::time::Duration;

use quorate_client::{Client, Connection, Error};
use quorate_config::Config;
use quorate_pb::v1;
use tokio::sync::watch;
use tokio::task::JoinSet;
use tokio::time::{sleep, timeout};
use tracing::debug;

use super::ProxyProcessConfig;
use super::commands::{self, RunningCommands};
use super::listing::{self, count};
use crate::{
    ClientFilter, ClusterStats, DiscardReason, PinReason, SessionInfo, StatsHandle, UnpooledReason,
    UsageTracker,
};

const REPORT_INTERVAL: Duration = Duration::from_secs(3);
/// Interval of the reports while transactions wait for listeners, whose progress the replies show.
const LISTENER_POLL_INTERVAL: Duration = Duration::from_millis(25);
/// Retry delay if the control plane is too old to accept the proxy's client statistics.
const UNSUPPORTED_BACKOFF: Duration = Duration::from_secs(60);

/// Retry delay after a failed report of client statistics. It is short because a primary may be
/// waiting for the report.
const RETRY_BACKOFF: Duration = Duration::from_millis(250);
/// Timeout for the last report of client statistics, which the proxy sends at shutdown.
const FINAL_REPORT_TIMEOUT: Duration = Duration::from_millis(300);

/// Maximum number of users and databases per cluster that the proxy's usage statistics list by
/// name.
const USAGE_PER_CLUSTER: usize = 100;
/// Maximum number of per-user and per-database entries in the proxy's usage statistics, across all
/// clusters. It includes each cluster's summary entry for those not listed by name. The control
/// plane's leader stores no more than this.
const USAGE_MAX: usize = 1000;
/// Maximum number of sessions in one report, which keeps it below the API's limit on requests.
const SESSIONS_MAX: usize = 300;

/// Reports client statistics to the leader periodically, and immediately when `leaders` signals a
/// new leader, which has no earlier reports. Also subscribes to that leader's commands on the same
/// connection.
pub(super) async fn run(
    name: String,
    mut stats: StatsHandle,
    mut leaders: watch::Receiver<Client>,
    running: RunningCommands,
) {
    // The route watch's connection is shared, so that its heartbeats replace keepalive pings.
    let _ = leaders.changed().await;
    let mut client = leaders.borrow_and_update().clone();
    let clusters = stats.clusters();
    let share = (USAGE_MAX / clusters.len().max(1)).saturating_sub(1).min(USAGE_PER_CLUSTER);
    let mut trackers: Vec<_> =
        clusters.into_iter().map(|name| (name, UsageTracker::new(share))).collect();
    // Holds at most one task, and aborts it when this one is aborted.
    let mut subscription = JoinSet::new();
    loop {
        let clusters = cluster_messages(stats.cluster_stats());
        let usage = sample_usage(&stats, &mut trackers);
        let delay = match report(&mut client, &name, clusters, usage).await {
            Ok(response) => {
                if response.sends_commands && subscription.is_empty() {
                    let serve = commands::serve(
                        client.clone(),
                        name.clone(),
                        stats.clone(),
                        running.clone(),
                    );
                    subscription.spawn(async move {
                        // A subscription that is refused is not retried more often than reports are
                        // sent.
                        if let Err(error) = serve.await {
                            debug!(%error, "could not subscribe to commands");
                            sleep(REPORT_INTERVAL).await;
                        }
                    });
                }
                let awaits_listeners = stats.set_other_listeners(|cluster| {
                    Some(response.listener_epochs.iter().find(|l| l.cluster == cluster)?.epoch)
                });
                if awaits_listeners { LISTENER_POLL_INTERVAL } else { REPORT_INTERVAL }
            }
            Err(error) => {
                debug!(%error, "could not report client statistics to the control plane");
                if matches!(error, Error::Refused(_)) { UNSUPPORTED_BACKOFF } else { RETRY_BACKOFF }
            }
        };
        tokio::select! {
            () = sleep(delay) => {}
            () = stats.report_due() => {}
            Ok(()) = leaders.changed() => {
                client = leaders.borrow_and_update().clone();
                // A subscription on a lost host would last until its keepalive fails.
                subscription.shutdown().await;
            }
            Some(_) = subscription.join_next() => sleep(RETRY_BACKOFF).await,
        }
    }
}

/// Reports that the proxy has no more clients, so that no switchover waits for it.
pub(super) async fn report_shutdown(mut client: Client, name: &str) {
    let _ = timeout(FINAL_REPORT_TIMEOUT, report(&mut client, name, Vec::new(), Vec::new())).await;
}

/// Keeps telling the leader why the proxy of this node cannot start.
pub async fn report_start_failure(node: &Config, error: &str) {
    let Ok(ProxyProcessConfig { mut client, name, .. }) = ProxyProcessConfig::from_node(node)
    else {
        return;
    };
    let proxy = Some(v1::Proxy { name, start_error: error.to_owned(), ..Default::default() });
    let request = v1::ReportClientsRequest { proxy, ..Default::default() };
    let call = |mut c: Connection, request| async move { c.report_clients(request).await };
    loop {
        if let Err(error) = client.ask(true, &request, call).await {
            debug!(%error, "could not report the proxy's failure to the control plane");
        }
        sleep(REPORT_INTERVAL).await;
    }
}

async fn report(
    client: &mut Client,
    name: &str,
    clusters: Vec<v1::ProxyCluster>,
    usage: Vec<v1::PoolUsage>,
) -> Result<v1::ReportClientsResponse, Error> {
    let call = |mut c: Connection, request| async move { c.report_clients(request).await };
    let proxy = v1::Proxy {
        name: name.to_owned(),
        process: std::process::id(),
        clusters,
        ..Default::default()
    };
    let request = v1::ReportClientsRequest { proxy: Some(proxy), accepts_commands: true, usage };
    client.ask(true, &request, call).await
}

fn sample_usage(
    stats: &StatsHandle,
    trackers: &mut [(String, UsageTracker)],
) -> Vec<v1::PoolUsage> {
    let (all, mut entries) = (ClientFilter::default(), Vec::new());
    for (cluster, tracker) in trackers {
        tracker.sample(&stats.clients(cluster, &all), &stats.pools(cluster, &all));
        let entry = |(user, database, usage)| listing::usage(cluster, user, database, usage);
        entries.extend(tracker.entries().map(entry));
    }
    entries
}

fn cluster_messages(mut clusters: Vec<ClusterStats>) -> Vec<v1::ProxyCluster> {
    let with_sessions = clusters.iter().filter(|cluster| !cluster.sessions.is_empty()).count();
    let share = SESSIONS_MAX / with_sessions.max(1);
    clusters.iter_mut().for_each(|cluster| cluster.sessions.truncate(share));
    clusters.into_iter().map(cluster_message).collect()
}

fn reason_counts<R>(
    counts: BTreeMap<R, u64>,
    label: fn(R) -> &'static str,
) -> Vec<v1::ReasonCount> {
    let entry = |(reason, count)| v1::ReasonCount { reason: label(reason).to_owned(), count };
    counts.into_iter().map(entry).collect()
}

pub(super) fn cluster_message(account: ClusterStats) -> v1::ProxyCluster {
    let port = |(port, clients): (&str, usize)| v1::ProxyPort {
        port: port.to_owned(),
        clients: count(clients),
    };
    v1::ProxyCluster {
        cluster: account.cluster,
        ports: account.clients.into_iter().map(port).collect(),
        waiting: count(account.waiting),
        servers_busy: count(account.pooled.0),
        servers_free: count(account.pooled.1),
        bound: count(account.unmovable),
        sessions: account.sessions.into_iter().map(session_message).collect(),
        moved_total: account.counters.moved,
        lost_total: account.counters.lost,
        ended_total: account.counters.ended,
        refused_total: account.counters.refused,
        resent_total: account.counters.resent,
        resolved_committed_total: account.counters.resolved_committed,
        resolved_aborted_total: account.counters.resolved_aborted,
        drain_ms: u64::try_from(account.drain_timeout.as_millis()).unwrap_or(u64::MAX),
        drained_epoch: account.drained_epoch.unwrap_or_default(),
        listener_epoch: account.listener_epoch.unwrap_or_default(),
        pinned: reason_counts(account.pinned, PinReason::label),
        unpooled: reason_counts(account.unpooled, UnpooledReason::label),
        discarded_total: reason_counts(account.discarded, DiscardReason::label),
        discarded_recently: reason_counts(account.discarded_recently, DiscardReason::label),
        replaced: account.is_replaced,
        predecessors: account.predecessors.into_iter().map(i32::unsigned_abs).collect(),
        version: quorate_types::version::get().to_owned(),
        paused_databases: count(account.paused_databases),
    }
}

fn session_message(info: SessionInfo) -> v1::ProxySession {
    v1::ProxySession {
        port: info.client.port.to_owned(),
        user: info.client.user,
        application: info.client.application,
        address: info.client.address.to_string(),
        open_ms: info.open_ms.unwrap_or_default(),
        bound: listing::abbreviate(&info.unmovable_reason.unwrap_or_default()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{ClientIdentity, REPORTED_SESSIONS_MAX};

    #[test]
    fn clients_cannot_make_a_report_too_large() {
        let (user, application) = Default::default();
        let client = ClientIdentity { port: "rw", user, application, address: [0; 4].into() };
        let session =
            SessionInfo { client, open_ms: None, unmovable_reason: Some("x".repeat(2000)) };
        let cluster =
            ClusterStats { sessions: vec![session; REPORTED_SESSIONS_MAX], ..Default::default() };
        let sessions = cluster_messages(vec![cluster; 100]).into_iter().flat_map(|c| c.sessions);
        assert!(sessions.map(|session| session.bound.len()).eq([200; SESSIONS_MAX]));
    }
}
