//! Receives administrative commands for the proxy from the control plane's leader, executes them,
//! and returns the results.

use std::time::Duration;

use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use quorate_client::{Client, Connection, Error};
use quorate_pb::v1::{self, ProxyAction, ProxyOutcome};
use tokio::sync::watch;
use tokio::time::{Instant, sleep};
use tracing::{debug, info};

use super::listing::{self, count};
use super::{cancel, report_clients};
use crate::{ClientFilter, ClientId, StatsHandle};

/// Maximum number of rows per request when the proxy returns the result of an administrative
/// command. Even the longest rows then stay below the API's 1 MiB limit on requests.
const PART_ROWS: usize = 500;
/// How often a pause or kill command checks whether it has completed.
const POLL_INTERVAL: Duration = Duration::from_millis(50);

/// Has one receiver for each command whose result has not been returned yet.
pub(super) type RunningCommands = watch::Sender<()>;

/// Executes the leader's commands until the stream ends, which it does when the leader changes.
pub(super) async fn serve(
    mut client: Client,
    name: String,
    stats: StatsHandle,
    running: RunningCommands,
) -> Result<(), Error> {
    let (process, clusters) = (std::process::id(), stats.clusters());
    let request = v1::WatchProxyCommandsRequest { name, process, clusters };
    let call = |mut c: Connection, request| async move { c.watch_proxy_commands(request).await };
    let mut stream = client.ask(true, &request, call).await?;
    // The stream is idle between commands. HTTP/2 keepalive detects a dead leader.
    while let Ok(Some(message)) = stream.message().await {
        if let Some(request) = message.cancel {
            tokio::spawn(cancel::handle(client.clone(), stats.clone(), message.ticket, request));
            continue;
        }
        let command = message.command.unwrap_or_default();
        // Commands take effect here, in order. Only the wait for their completion is concurrent.
        let execution = CommandExecution::start(stats.clone(), command, &message.requested_by);
        let (mut client, running) = (client.clone(), running.subscribe());
        tokio::spawn(async move {
            let _running = running;
            let result = match execution {
                Some(execution) => execution.finish().await,
                None => {
                    let outcome = ProxyOutcome::Unsupported.into();
                    v1::ProxyResult { outcome, ..Default::default() }
                }
            };
            let call = |mut c: Connection, part| async move { c.report_proxy_result(part).await };
            for part in split_result(&message.ticket, result) {
                if let Err(error) = client.ask(true, &part, call).await {
                    return debug!(%error, "could not return the result of a command");
                }
            }
        });
    }
    Ok(())
}

/// An administrative command that the proxy has applied, and whose result is still to be built.
struct CommandExecution {
    stats: StatsHandle,
    command: v1::ProxyCommand,
    filter: ClientFilter,
    /// Number of connections, clients or databases that the administrative command has affected.
    affected: usize,
    /// The clients that the administrative command has disconnected, sorted by ID.
    killed: Vec<ClientId>,
    /// The summary from before the command, which names the processes that it stops.
    before: Option<v1::ProxyCluster>,
}

impl CommandExecution {
    /// Applies an administrative command from the leader. Returns `None` if this version of the
    /// proxy does not understand it.
    fn start(stats: StatsHandle, command: v1::ProxyCommand, requested_by: &str) -> Option<Self> {
        let given = |text: &String| Some(text.clone()).filter(|text| !text.is_empty());
        let filter = ClientFilter {
            user: given(&command.user),
            database: given(&command.database),
            client: given(&command.client_id).map(|id| id.parse()).transpose().ok()?,
            backend_pid: Some(command.backend_pid).filter(|pid| *pid != 0),
        };
        let v1::ProxyCommand { cluster, user, database, client_id, .. } = &command;
        let log = |what: &str, affected: usize| {
            info!(cluster, user, database, client_id, affected, requested_by, "{what}");
            affected
        };
        let before =
            (command.action() == ProxyAction::StopPredecessors).then(|| summary(&stats, cluster));
        let mut killed = Vec::new();
        let affected = match command.action() {
            ProxyAction::Unspecified => return None,
            ProxyAction::ListPools
            | ProxyAction::ListClients
            | ProxyAction::ListServers
            | ProxyAction::Summarize => 0,
            ProxyAction::Reconnect => {
                log("closing pooled connections", stats.reconnect(cluster, &filter))
            }
            ProxyAction::Kill => {
                killed.extend(stats.kill(cluster, &filter));
                log("terminating clients", killed.len())
            }
            ProxyAction::Retire if stats.processes.is_replaced() => {
                killed.extend(stats.clients(cluster, &filter).iter().map(|client| client.id));
                killed.sort_unstable();
                let (stats, cluster) = (stats.clone(), cluster.clone());
                tokio::spawn(async move { stats.retire(Some(&cluster)).await });
                log("disconnecting clients between transactions", killed.len())
            }
            ProxyAction::Retire => 0,
            ProxyAction::StopPredecessors => {
                // Every version stops at this signal.
                let pids = stats.predecessors(cluster);
                pids.iter().for_each(|pid| _ = kill(Pid::from_raw(*pid), Signal::SIGINT));
                log("stopping replaced processes", pids.len())
            }
            ProxyAction::Pause => {
                let open = open_servers(&stats, cluster, &filter);
                stats.pause(cluster, database);
                log("database paused", open)
            }
            ProxyAction::Resume => {
                let was_paused = stats.paused(cluster).contains(database);
                stats.resume(cluster, database);
                log("database resumed", was_paused.into())
            }
        };
        Some(Self { stats, command, filter, affected, killed, before: before.flatten() })
    }

    /// Waits for a pause or kill command to complete, and builds the result for the leader.
    async fn finish(self) -> v1::ProxyResult {
        let Self { stats, command, filter, affected, killed, before } = &self;
        let cluster = &command.cluster;
        let mut result =
            v1::ProxyResult { outcome: ProxyOutcome::Done.into(), ..Default::default() };
        match command.action() {
            ProxyAction::ListPools => result.pools = listing::pools(stats, cluster, filter),
            ProxyAction::ListClients => {
                result.clients = listing::clients(stats, cluster, &stats.clients(cluster, filter));
            }
            ProxyAction::ListServers => result.servers = listing::servers(stats, cluster, filter),
            ProxyAction::Kill | ProxyAction::Retire => {
                let connected = || {
                    let mut clients = stats.clients(cluster, filter);
                    clients.retain(|client| killed.binary_search(&client.id).is_ok());
                    clients
                };
                self.wait_until(|| connected().is_empty()).await;
                result.clients = listing::clients(stats, cluster, &connected());
            }
            ProxyAction::Pause => {
                let resumed = || !stats.paused(cluster).contains(&command.database);
                self.wait_until(|| open_servers(stats, cluster, filter) == 0 || resumed()).await;
                result.servers = listing::servers(stats, cluster, filter);
                let clients = stats.clients(cluster, filter);
                result.unpooled_clients = count(clients.iter().filter(|c| !c.pooled).count());
            }
            ProxyAction::Summarize => result.summary = summary(stats, cluster),
            ProxyAction::StopPredecessors => {
                self.wait_until(|| stats.predecessors(cluster).is_empty()).await;
                result.summary.clone_from(before);
            }
            ProxyAction::Reconnect | ProxyAction::Resume | ProxyAction::Unspecified => {}
        }
        let rows = count(result.pools.len() + result.clients.len() + result.servers.len());
        (result.matched, result.remaining) = match command.action() {
            ProxyAction::ListPools | ProxyAction::ListClients | ProxyAction::ListServers => {
                (rows, 0)
            }
            ProxyAction::StopPredecessors => {
                (count(*affected), count(stats.predecessors(cluster).len()))
            }
            _ => (count(*affected), rows),
        };
        let limit = command.limit as usize;
        result.pools.truncate(limit);
        result.clients.truncate(limit);
        result.servers.truncate(limit);
        result.paused_databases = stats.paused(cluster);
        result
    }

    async fn wait_until(&self, is_complete: impl Fn() -> bool) {
        let deadline = Instant::now() + Duration::from_millis(self.command.wait_ms.into());
        while !is_complete() && Instant::now() < deadline {
            sleep(POLL_INTERVAL).await;
        }
    }
}

fn summary(stats: &StatsHandle, cluster: &str) -> Option<v1::ProxyCluster> {
    let found = stats.cluster_stats().into_iter().find(|found| found.cluster == cluster);
    found.map(report_clients::cluster_message)
}

fn open_servers(stats: &StatsHandle, cluster: &str, filter: &ClientFilter) -> usize {
    stats.pools(cluster, filter).iter().map(|pool| pool.servers.len()).sum()
}

/// Splits a result into parts of at most [`PART_ROWS`] rows of each kind.
fn split_result(ticket: &[u8], mut result: v1::ProxyResult) -> Vec<v1::ReportProxyResultRequest> {
    fn excess<T>(rows: &mut Vec<T>) -> Vec<T> {
        rows.split_off(rows.len().min(PART_ROWS))
    }
    let mut parts = Vec::new();
    loop {
        let rest = v1::ProxyResult {
            pools: excess(&mut result.pools),
            clients: excess(&mut result.clients),
            servers: excess(&mut result.servers),
            ..Default::default()
        };
        let (part, more) = (count(parts.len()), rest != v1::ProxyResult::default());
        let (ticket, this) = (ticket.to_vec(), Some(std::mem::replace(&mut result, rest)));
        parts.push(v1::ReportProxyResultRequest { ticket, result: this, part, more });
        if !more {
            return parts;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_long_listing_is_split_without_losing_rows() {
        for (rows, expected) in [
            (0, vec![(0, 0, false)]),
            (PART_ROWS, vec![(0, PART_ROWS, false)]),
            (2 * PART_ROWS + 1, vec![(0, PART_ROWS, true), (1, PART_ROWS, true), (2, 1, false)]),
        ] {
            let clients = vec![v1::ProxyClient::default(); rows];
            let parts =
                split_result(b"t", v1::ProxyResult { clients, matched: 7, ..Default::default() });
            assert_eq!(parts[0].result.as_ref().unwrap().matched, 7);
            let shape =
                parts.into_iter().map(|p| (p.part, p.result.unwrap().clients.len(), p.more));
            assert_eq!(shape.collect::<Vec<_>>(), expected);
        }
    }
}
