//! Starts the node's HTTP listeners, and builds the snapshots that health checks and metrics are
//! served from.

mod activity;
mod patroni_write;
pub mod web_ui;

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::os::fd::{AsFd as _, OwnedFd};
use std::sync::Arc;
use std::time::Duration;

use futures_util::TryStreamExt as _;
use quorate_api::ProxyRegistry;
use quorate_config::Config;
use quorate_domain::state::ClusterState;
use quorate_domain::state::alarm::{Alarm, AlarmCode};
use quorate_domain::state::backup::BackupCoverage;
use quorate_domain::state::live_status::LiveStatus;
use quorate_domain::state::observation::MemberCondition;
use quorate_domain::status::forecast::failover_forecast;
use quorate_domain::status::view::{AgentView, NodeView};
use quorate_host::clock::{BootClock, Clock as _};
use quorate_host::systemd::{ServiceManager, StoredFds};
use quorate_http::patroni_write::WriteApi;
use quorate_http::web_ui::WebUi;
use quorate_http::{
    ClusterSnapshot, FailoverCounter, HttpCaller, HttpPort, LeaderClusterStatus, MemberSnapshot,
    NodeSnapshot, RaftSnapshot, VoterSnapshot,
};
use quorate_net::{Listener, NodeIdentity, PeerTransport};
use quorate_pb::v1;
use quorate_postgres::data_dir::adopt::belongs_to_patroni;
use quorate_types::{BootTime, ClusterName, WallMillis};
use tracing::{error, info, warn};

use crate::alarms::NodeAlarms;
use crate::http::web_ui::NodeWebUi;
use crate::isolation::{self, Primaries};

/// Delay before retrying a port that could not be bound.
const BIND_RETRY_INTERVAL: Duration = Duration::from_secs(5);

/// One HTTP listen address and its configuration.
struct ListenerConfig {
    listen: SocketAddr,
    port: HttpPort,
    /// Whether the operator configured the port explicitly.
    is_explicit: bool,
    /// The listening socket inherited from the previous daemon.
    inherited: Option<OwnedFd>,
}

/// Name prefix of the HTTP sockets in systemd's file descriptor store.
const FD_NAME_PREFIX: &str = "http_";

impl ListenerConfig {
    /// Returns the name under which systemd keeps the socket across daemon restarts. Health checks
    /// then wait during a restart instead of being refused.
    fn fd_name(&self) -> String {
        // systemd separates descriptor names with colons.
        format!("{FD_NAME_PREFIX}{}", self.listen).replace(':', "_")
    }
}

/// Data sources of the HTTP server: clock, node view, web UI backend, proxy reports and primary
/// isolation status.
type HttpSources = (
    Arc<BootClock>,
    quorate_host::watch::Receiver<Arc<NodeView>>,
    NodeWebUi,
    Arc<ProxyRegistry>,
    tokio::sync::watch::Receiver<Primaries>,
);

/// Serves HTTP until the process exits, including during shutdown. It runs on a dedicated thread,
/// so that HTTP load cannot delay lease renewals.
pub(super) fn start(
    config: &Config,
    mut inherited: StoredFds,
    sources: HttpSources,
    identity: NodeIdentity,
    alarms: NodeAlarms,
) {
    let mut endpoints = listener_configs(config);
    for endpoint in &mut endpoints {
        endpoint.inherited = inherited.take(&endpoint.fd_name());
    }
    let manager = ServiceManager::from_env();
    for name in inherited.names().filter(|name| name.starts_with(FD_NAME_PREFIX)) {
        manager.remove_fd(name);
    }
    if endpoints.is_empty() {
        return;
    }
    identity.set_https_names(certificate_names(&endpoints));
    let adoptable = config.members.iter().filter(|member| member.adopt);
    let adoptable: Vec<_> = adoptable.map(|member| member.data_dir.clone()).collect();
    let is_alone = config.members.len() == 1;
    let serve = move || {
        // Patroni usually has the same port, and could not restart if we took it in the meantime.
        while is_alone && adoptable.iter().any(|dir| belongs_to_patroni(dir)) {
            std::thread::sleep(Duration::from_secs(1));
        }
        let runtime = match tokio::runtime::Builder::new_current_thread().enable_all().build() {
            Ok(runtime) => runtime,
            Err(error) => {
                return error!(%error, "could not start the HTTP server for health checks and metrics");
            }
        };
        for endpoint in endpoints {
            let serving = serve(endpoint, sources.clone(), identity.clone(), alarms.clone());
            drop(runtime.spawn(serving));
        }
        runtime.block_on(std::future::pending::<()>());
    };
    if let Err(error) = std::thread::Builder::new().name("http".to_owned()).spawn(serve) {
        error!(%error, "could not start the HTTP server for health checks and metrics");
    }
}

/// Lists the host names and addresses under which HTTPS clients reach these ports.
fn certificate_names(endpoints: &[ListenerConfig]) -> Vec<String> {
    let hosts = endpoints.iter().flat_map(|endpoint| endpoint.port.host_names.clone());
    let addresses = endpoints.iter().map(|endpoint| endpoint.listen.ip());
    let addresses = addresses.filter(|ip| !ip.is_unspecified()).map(|ip| ip.to_string());
    let loopback = ["localhost", "127.0.0.1", "::1"].map(str::to_owned);
    let names = hosts.chain(addresses).chain(loopback);
    let names = names.map(|name| name.trim_matches(['[', ']']).to_owned());
    let names = names.filter(|name| !name.is_empty() && name.is_ascii());
    names.collect::<std::collections::BTreeSet<_>>().into_iter().collect()
}

/// Lists the HTTP ports to listen on: the node's, and those of members that have their own.
fn listener_configs(config: &Config) -> Vec<ListenerConfig> {
    let http = &config.http;
    let mut names = http.names.clone();
    names.push(config.node.advertise.host().to_owned());
    names.extend(nix::unistd::gethostname().ok().and_then(|name| name.into_string().ok()));
    for member in &config.members {
        names.push(member.address.host().to_owned());
        names.extend(member.certificate_names.iter().cloned());
    }
    let port = |listen: SocketAddr| HttpPort {
        number: listen.port(),
        host_names: names.clone(),
        public_reads: http.open,
        patroni_reads: http.patroni_reads,
        ..HttpPort::default()
    };
    let mut out = Vec::new();
    if let Some(listen) = http.listen {
        let key = |m: &quorate_config::MemberConfig| (m.cluster.clone(), m.name.clone());
        let (member, member_ports) = match config.members.as_slice() {
            [only] => (Some(key(only)), Vec::new()),
            several => {
                let describe = |m: &quorate_config::MemberConfig| match m.http_listen {
                    Some(listen) => format!("{}/{} at {listen}", m.cluster, m.name),
                    None => format!(
                        "{}/{}, whose [[member]] section has no http_listen",
                        m.cluster, m.name
                    ),
                };
                (None, several.iter().map(describe).collect())
            }
        };
        let port = HttpPort { member, member_ports, is_node_port: true, ..port(listen) };
        out.push(ListenerConfig {
            listen,
            port,
            is_explicit: http.listen_is_explicit,
            inherited: None,
        });
    }
    for member in &config.members {
        let Some(listen) = member.http_listen else { continue };
        let about = Some((member.cluster.clone(), member.name.clone()));
        out.push(ListenerConfig {
            listen,
            port: HttpPort { member: about, ..port(listen) },
            is_explicit: true,
            inherited: None,
        });
    }
    out
}

/// Serves HTTP on one port. If the port is in use, binding is retried and nothing else is affected.
async fn serve(
    mut endpoint: ListenerConfig,
    (clock, view, web_ui_backend, proxies, primaries): HttpSources,
    identity: NodeIdentity,
    alarms: NodeAlarms,
) {
    let address = endpoint.listen.to_string();
    let inherited = endpoint
        .inherited
        .take()
        .map(|inherited| Listener::from_std(inherited.into()))
        .and_then(Result::ok);
    let listener = match inherited {
        Some(listener) => listener,
        None => {
            let listener = bind_with_retry(&endpoint, &alarms).await;
            ServiceManager::from_env().store_fd(&endpoint.fd_name(), listener.as_fd());
            listener
        }
    };
    alarms.set_about(AlarmCode::PortTaken, &address, None);
    info!(address, "serving health checks and metrics over HTTP");
    let (port, failovers) = (endpoint.port, FailoverCounter::default());
    if port.is_node_port {
        tokio::spawn(web_ui_backend.clone().record_activity());
    }
    let executor = patroni_write::executor(web_ui_backend.api.clone(), view.clone());
    let backend = Arc::new(web_ui_backend);
    let writes = WriteApi::new(backend.clone(), executor, port.clone());
    let web_ui = port.is_node_port.then(|| WebUi::new(backend, port.clone()));
    let handler = move |request: &quorate_http::HttpRequest| {
        let (view, now) = (view.get(), clock.now());
        let mut snapshot = build_snapshot(&view, now, clock.wall());
        // Only the metrics cover all clusters; a health check must not pay for them.
        if view.leadership.is_leader && request.path.starts_with("/metrics") {
            snapshot.proxy_metrics =
                [proxy_samples(&proxies.recent(now)), proxies.pool_metrics(now)].concat();
            snapshot.leader_status = leader_statuses(&view);
        }
        isolation::hide_leases(&mut snapshot.members, &primaries.borrow());
        quorate_http::handle_request(request, &port, &snapshot, &failovers)
    };
    let connections = quorate_net::http_connections(listener, identity).map_ok(|(peer, stream)| {
        let encrypted = matches!(peer.transport, PeerTransport::Encrypted { .. });
        (HttpCaller { address: peer.address, encrypted }, stream)
    });
    quorate_http::serve(connections, handler, web_ui, Some(writes), std::future::pending()).await;
}

async fn bind_with_retry(endpoint: &ListenerConfig, alarms: &NodeAlarms) -> Listener {
    let address = endpoint.listen.to_string();
    let mut warned = false;
    loop {
        match quorate_net::bind(&address).await {
            Ok(listener) => return listener,
            Err(error) => {
                if !std::mem::replace(&mut warned, true) {
                    warn!(%error, "could not open the HTTP port for health checks and metrics; retrying");
                }
                let text =
                    format!("{error}; health checks and metrics are unavailable on this port");
                let alarm = Alarm::with_subject(AlarmCode::PortTaken, address.clone(), text);
                // Raise no alarm for a default port that the operator did not configure.
                alarms.set_about(
                    AlarmCode::PortTaken,
                    &address,
                    Some(alarm).filter(|_| endpoint.is_explicit),
                );
            }
        }
        tokio::time::sleep(BIND_RETRY_INTERVAL).await;
    }
}

/// Builds the snapshot that an HTTP request is served from, out of the node's latest published
/// state.
fn build_snapshot(view: &NodeView, now: BootTime, wall: WallMillis) -> NodeSnapshot {
    let is_controller = view.node_id != 0;
    NodeSnapshot {
        now,
        refreshed_at: view.now,
        wall,
        control_plane: view.control_plane.clone(),
        node: view.node.clone(),
        version: quorate_types::version::get(),
        members: view.agent.as_ref().map(|agent| agent.members.clone()).unwrap_or_default(),
        last_contact: view.agent.as_ref().and_then(|agent| agent.received_at),
        clusters: view
            .agent
            .as_ref()
            .map(|agent| cluster_snapshots(agent, now))
            .unwrap_or_default(),
        control_state: is_controller.then(|| view.state.clone()),
        raft: (view.generation > 0).then(|| raft_snapshot(view)),
        leader_status: BTreeMap::new(),
        api_closed: view.is_api_closed(),
        closed_initially: view.is_closed_initially(),
        proxy_metrics: Vec::new(),
    }
}

/// Converts proxy reports to metric samples.
fn proxy_samples(proxies: &[v1::Proxy]) -> Vec<(&'static str, Vec<String>, u64)> {
    let mut all: BTreeMap<(&'static str, Vec<String>), u64> = BTreeMap::new();
    for proxy in proxies {
        for c in &proxy.clusters {
            // A draining proxy's values are added to those of its successor.
            let mut add = |name, more: &[&str], value: u64| {
                let labels =
                    [c.cluster.as_str(), &proxy.name].into_iter().chain(more.iter().copied());
                let sum = all.entry((name, labels.map(str::to_owned).collect())).or_default();
                *sum = sum.saturating_add(value);
            };
            for port in &c.ports {
                add("quorate_proxy_clients", &[&port.port], port.clients.into());
            }
            for (name, counts) in [
                ("quorate_proxy_sessions_pinned", &c.pinned),
                ("quorate_proxy_sessions_unpooled", &c.unpooled),
                ("quorate_proxy_servers_discarded_total", &c.discarded_total),
            ] {
                counts.iter().for_each(|count| add(name, &[&count.reason], count.count));
            }
            add("quorate_proxy_servers", &["busy"], c.servers_busy.into());
            add("quorate_proxy_servers", &["free"], c.servers_free.into());
            add("quorate_proxy_commits_resolved_total", &["committed"], c.resolved_committed_total);
            add("quorate_proxy_commits_resolved_total", &["aborted"], c.resolved_aborted_total);
            for (name, value) in [
                ("quorate_proxy_processes", 1),
                ("quorate_proxy_clients_waiting", c.waiting.into()),
                ("quorate_proxy_sessions_bound", c.bound.into()),
                ("quorate_proxy_sessions_moved_total", c.moved_total),
                ("quorate_proxy_transactions_lost_total", c.lost_total),
                ("quorate_proxy_sessions_ended_total", c.ended_total),
                ("quorate_proxy_requests_resent_total", c.resent_total),
                ("quorate_proxy_clients_refused_total", c.refused_total),
            ] {
                add(name, &[], value);
            }
        }
    }
    all.into_iter().map(|((name, labels), value)| (name, labels, value)).collect()
}

fn cluster_snapshots(agent: &AgentView, now: BootTime) -> BTreeMap<ClusterName, ClusterSnapshot> {
    let since = agent.received_at.map_or(Duration::MAX, |heard| now.since(heard));
    let snapshot = &agent.snapshot;
    let cluster = |(name, state): (&ClusterName, &Arc<ClusterState>)| {
        let presence = snapshot.presence.get(name).into_iter().flatten();
        let members = presence.map(|(member, status)| {
            let report_age = since.saturating_add(Duration::from_millis(status.silent_ms));
            let report_age = status.heard.then_some(report_age);
            (
                member.clone(),
                MemberSnapshot {
                    lsn: status.position,
                    flush_lsn: status.received,
                    highest_flush: status.flushed,
                    report_age,
                },
            )
        });
        (name.clone(), ClusterSnapshot { state: state.clone(), members: members.collect() })
    };
    snapshot.clusters.iter().map(cluster).collect()
}

fn raft_snapshot(view: &NodeView) -> RaftSnapshot {
    let leadership = &view.leadership;
    let voter = |c: &quorate_domain::status::view::ControllerInfo| VoterSnapshot {
        name: c.name.clone(),
        reachable: view.reachable.contains(&c.id),
        contact_age: c.last_contact,
        lag_entries: c.lag_entries,
    };
    RaftSnapshot {
        term: leadership.term,
        applied: view.index,
        is_leader: leadership.is_leader && leadership.established,
        has_leader: leadership.is_leader || leadership.leader.is_some(),
        append_latency: view.append_latency,
        commit_latency: Some(view.commit_latency).filter(|latency| !latency.is_zero()),
        voters: view.controllers.iter().map(voter).collect(),
    }
}

fn leader_statuses(view: &NodeView) -> BTreeMap<ClusterName, LeaderClusterStatus> {
    let status = |name: &ClusterName| {
        let (state, cluster_view) = (view.state.clusters.get(name)?, view.clusters.get(name)?);
        let (observations, lease_age) = (&cluster_view.observations, cluster_view.lease_age);
        let live = LiveStatus { state, observations, lease_age, now: view.now };
        Some((name.clone(), leader_cluster_status(&live)))
    };
    view.state.clusters.keys().filter_map(status).collect()
}

fn leader_cluster_status(live: &LiveStatus<'_>) -> LeaderClusterStatus {
    let epoch = live.observations.epoch_seen.map(|(epoch, _)| epoch);
    let streaming = live.observations.members.values().find_map(|o| match &o.report.condition {
        MemberCondition::Primary(view) if Some(view.epoch) == epoch => {
            Some(view.standbys.values().filter(|standby| standby.streaming).count())
        }
        _ => None,
    });
    LeaderClusterStatus {
        streaming: streaming.unwrap_or(0),
        lease_age: live.lease_age,
        expected_failover: failover_forecast(live).map(|forecast| forecast.expected),
        backups: BackupCoverage::from_observations(live.observations),
    }
}

#[cfg(test)]
mod tests {
    use quorate_config::Config;

    use super::*;

    #[test]
    fn multiple_members_get_separate_ports() {
        let file = std::path::Path::new("/etc/quorate/hanode.toml");
        let text = include_str!("../../cluster-configs/three-node.toml");
        let one = listener_configs(&Config::parse(text, file).unwrap());
        let [only] = one.as_slice() else { panic!("expected one port") };
        assert_eq!(only.listen.port(), 8008);
        assert!(only.port.is_node_port && only.port.member.is_some() && !only.is_explicit);

        let second = "[[member]]\ncluster = \"main\"\nname = \"z\"\naddress = \"10.0.0.1:5433\"\n\
                      data_dir = \"/srv/z\"\nhttp_listen = \"10.0.0.1:8009\"\n";
        let two = listener_configs(&Config::parse(&format!("{text}\n{second}"), file).unwrap());
        let [node, own] = two.as_slice() else { panic!("expected two ports") };
        assert!(node.port.member.is_none() && node.port.member_ports.len() == 2);
        assert!(node.port.member_ports[1].contains("10.0.0.1:8009"));
        assert!(own.port.member.as_ref().unwrap().1.as_str() == "z" && !own.port.is_node_port);
    }
}
