//! Reports client statistics to the leader: for `hactl clients`, switchover dry runs and metrics,
//! and for a primary that waits for open transactions to drain.

use std::time::Duration;

use quorate_client::{Client, Connection, Error};
use quorate_pb::v1;
use tokio::sync::watch;
use tokio::task::JoinSet;
use tokio::time::{sleep, timeout};
use tracing::debug;

use super::commands;
use super::listing::{self, count};
use crate::{Account, Filter, Ledger, Told, UsageTracker};

const EVERY: Duration = Duration::from_secs(3);
/// Retry delay if the control plane is too old to accept reports.
const OLDER: Duration = Duration::from_secs(60);

/// Retry delay after a failed report. It is short because a primary may be waiting for the report.
const AGAIN: Duration = Duration::from_millis(250);
/// Timeout for the final report at shutdown.
const LEAVE: Duration = Duration::from_millis(300);

/// Maximum number of users and databases that are reported by name, per cluster.
const USAGE_PER_CLUSTER: usize = 100;
/// Maximum number of usage entries across all clusters, including each cluster's entry for the
/// remainder. The leader keeps no more.
const USAGE_MAX: usize = 1000;

/// Reports periodically, and immediately when `leaders` signals a new leader, which has no earlier
/// reports. Also keeps a subscription to that leader's commands on the same connection.
pub(super) async fn tell(
    mut client: Client,
    name: String,
    mut ledger: Ledger,
    mut leaders: watch::Receiver<()>,
) {
    let clusters = ledger.clusters();
    let share = (USAGE_MAX / clusters.len().max(1)).saturating_sub(1).min(USAGE_PER_CLUSTER);
    let mut trackers: Vec<_> =
        clusters.into_iter().map(|name| (name, UsageTracker::new(share))).collect();
    // Holds at most one task, and aborts it when this one is aborted.
    let mut subscription = JoinSet::new();
    loop {
        let clusters = ledger.accounts().into_iter().map(cluster).collect();
        let usage = sample_usage(&ledger, &mut trackers);
        let pause = match report(&mut client, &name, clusters, usage).await {
            Ok(response) => {
                if response.sends_commands && subscription.is_empty() {
                    let serve = commands::serve(client.clone(), name.clone(), ledger.clone());
                    subscription.spawn(async move {
                        // A subscription that is refused is not retried more often than reports are sent.
                        if let Err(error) = serve.await {
                            debug!(%error, "could not subscribe to commands");
                            sleep(EVERY).await;
                        }
                    });
                }
                EVERY
            }
            Err(error) => {
                debug!(%error, "nobody hears what clients there are");
                if matches!(error, Error::Refused(_)) { OLDER } else { AGAIN }
            }
        };
        tokio::select! {
            () = sleep(pause) => {}
            () = ledger.news() => {}
            Ok(()) = leaders.changed() => {}
            Some(_) = subscription.join_next() => sleep(AGAIN).await,
        }
    }
}

/// Reports that the proxy has no more clients, so that no switchover waits for it.
pub(super) async fn leave(mut client: Client, name: &str) {
    let _ = timeout(LEAVE, report(&mut client, name, Vec::new(), Vec::new())).await;
}

async fn report(
    client: &mut Client,
    name: &str,
    clusters: Vec<v1::ProxyCluster>,
    usage: Vec<v1::PoolUsage>,
) -> Result<v1::ReportClientsResponse, Error> {
    let call = |mut c: Connection, request| async move { c.report_clients(request).await };
    let proxy = v1::Proxy { name: name.to_owned(), process: std::process::id(), clusters };
    let request = v1::ReportClientsRequest { proxy: Some(proxy), accepts_commands: true, usage };
    client.ask(true, &request, call).await
}

fn sample_usage(ledger: &Ledger, trackers: &mut [(String, UsageTracker)]) -> Vec<v1::PoolUsage> {
    let (all, mut entries) = (Filter::default(), Vec::new());
    for (cluster, tracker) in trackers {
        tracker.sample(&ledger.clients(cluster, &all), &ledger.pools(cluster, &all));
        let entry = |(user, database, usage)| listing::usage(cluster, user, database, usage);
        entries.extend(tracker.entries().map(entry));
    }
    entries
}

pub(super) fn cluster(account: Account) -> v1::ProxyCluster {
    let port = |(port, clients): (&str, usize)| v1::ProxyPort {
        port: port.to_owned(),
        clients: count(clients),
    };
    v1::ProxyCluster {
        cluster: account.cluster,
        ports: account.clients.into_iter().map(port).collect(),
        waiting: count(account.waiting),
        servers_busy: count(account.shared.0),
        servers_free: count(account.shared.1),
        bound: count(account.bound),
        sessions: account.sessions.into_iter().map(session).collect(),
        moved_total: account.tally.moved,
        lost_total: account.tally.lost,
        ended_total: account.tally.ended,
        refused_total: account.tally.refused,
        drain_ms: u64::try_from(account.drain.as_millis()).unwrap_or(u64::MAX),
        drained_epoch: account.drained.unwrap_or_default(),
    }
}

fn session(told: Told) -> v1::ProxySession {
    v1::ProxySession {
        port: told.who.port.to_owned(),
        user: told.who.user,
        application: told.who.application,
        address: told.who.address.to_string(),
        open_ms: told.open_ms.unwrap_or_default(),
        bound: told.bound.unwrap_or_default(),
    }
}
