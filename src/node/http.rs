//! Starts the node's HTTP listeners, and builds the snapshots that health checks and metrics are
//! served from.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::os::fd::{AsFd as _, OwnedFd};
use std::sync::Arc;
use std::time::Duration;

use futures_util::TryStreamExt as _;
use quorate_api::Proxies;
use quorate_config::Config;
use quorate_domain::alarm::{Alarm, AlarmCode};
use quorate_domain::backup::Coverage;
use quorate_domain::observation::Condition;
use quorate_domain::state::ClusterState;
use quorate_domain::view::{AgentView, ClusterView, View};
use quorate_host::clock::{BootClock, Clock as _};
use quorate_host::service_manager::{Kept, ServiceManager};
use quorate_http::page::Page;
use quorate_http::{Caller, Cluster, Led, Other, Peer, Port, Raft, Sight, Tally};
use quorate_net::{Identity, Listener, Way};
use quorate_pb::v1;
use quorate_types::{BootTime, ClusterName, WallMillis};
use tracing::{error, info, warn};

use crate::alarms::NodeAlarms;
use crate::isolation::{self, Primaries};
use crate::page::Pages;

/// Delay before retrying a port that could not be bound.
const BIND_AGAIN: Duration = Duration::from_secs(5);

/// One HTTP listen address and its configuration.
struct Door {
    listen: SocketAddr,
    port: Port,
    /// Whether the operator configured the port explicitly.
    given: bool,
    /// The listening socket inherited from the previous daemon.
    kept: Option<OwnedFd>,
}

/// Name prefix of the HTTP sockets in systemd's file descriptor store.
const KEPT: &str = "http_";

impl Door {
    /// Returns the name under which systemd keeps the socket across daemon restarts. Health checks
    /// then wait during a restart instead of being refused.
    fn name(&self) -> String {
        // systemd separates descriptor names with colons.
        format!("{KEPT}{}", self.listen).replace(':', "_")
    }
}

/// Data sources of the HTTP server: clock, node view, web UI backend, proxy reports and primary
/// isolation status.
type Seeing = (
    Arc<BootClock>,
    quorate_host::watch::Receiver<Arc<View>>,
    Pages,
    Arc<Proxies>,
    tokio::sync::watch::Receiver<Primaries>,
);

/// Serves HTTP until the process exits, including during shutdown. It runs on a dedicated thread,
/// so that HTTP load cannot delay lease renewals.
pub(super) fn start(
    config: &Config,
    mut kept: Kept,
    seeing: Seeing,
    identity: Identity,
    alarms: NodeAlarms,
) {
    let mut doors = doors(config);
    for door in &mut doors {
        door.kept = kept.take(&door.name());
    }
    let manager = ServiceManager::from_env();
    for name in kept.names().filter(|name| name.starts_with(KEPT)) {
        manager.forget(name);
    }
    if doors.is_empty() {
        return;
    }
    let serve = move || {
        let runtime = match tokio::runtime::Builder::new_current_thread().enable_all().build() {
            Ok(runtime) => runtime,
            Err(error) => return error!(%error, "there are no health checks and no metrics"),
        };
        for door in doors {
            let serving = serve(door, seeing.clone(), identity.clone(), alarms.clone());
            drop(runtime.spawn(serving));
        }
        runtime.block_on(std::future::pending::<()>());
    };
    if let Err(error) = std::thread::Builder::new().name("http".to_owned()).spawn(serve) {
        error!(%error, "there are no health checks and no metrics");
    }
}

/// Lists the node's port and those of members that have their own.
fn doors(config: &Config) -> Vec<Door> {
    let http = &config.http;
    let mut names = http.names.clone();
    names.push(config.node.advertise.host().to_owned());
    names.extend(nix::unistd::gethostname().ok().and_then(|name| name.into_string().ok()));
    for member in &config.members {
        names.push(member.address.host().to_owned());
        names.extend(member.certificate_names.iter().cloned());
    }
    let port = |listen: SocketAddr| Port {
        number: listen.port(),
        names: names.clone(),
        open: http.open,
        ..Port::default()
    };
    let mut out = Vec::new();
    if let Some(listen) = http.listen {
        let key = |m: &quorate_config::Member| (m.cluster.clone(), m.name.clone());
        let (member, elsewhere) = match config.members.as_slice() {
            [only] => (Some(key(only)), Vec::new()),
            several => {
                let place = |m: &quorate_config::Member| match m.http_listen {
                    Some(listen) => format!("{}/{} at {listen}", m.cluster, m.name),
                    None => format!("{}/{}, whose [[member]] lacks http_listen", m.cluster, m.name),
                };
                (None, several.iter().map(place).collect())
            }
        };
        let port = Port { member, elsewhere, of_node: true, ..port(listen) };
        out.push(Door { listen, port, given: http.given, kept: None });
    }
    for member in &config.members {
        let Some(listen) = member.http_listen else { continue };
        let about = Some((member.cluster.clone(), member.name.clone()));
        out.push(Door {
            listen,
            port: Port { member: about, ..port(listen) },
            given: true,
            kept: None,
        });
    }
    out
}

/// Serves one port. If it is in use, binding is retried and nothing else is affected.
async fn serve(
    mut door: Door,
    (clock, view, pages, proxies, primaries): Seeing,
    identity: Identity,
    alarms: NodeAlarms,
) {
    let address = door.listen.to_string();
    let kept = door.kept.take().map(|kept| Listener::of(kept.into())).and_then(Result::ok);
    let listener = match kept {
        Some(listener) => listener,
        None => {
            let listener = bind(&door, &alarms).await;
            ServiceManager::from_env().keep(&door.name(), listener.as_fd());
            listener
        }
    };
    alarms.set_about(AlarmCode::PortTaken, &address, None);
    info!(address, "health checks and metrics are answered");
    let (port, tally) = (door.port, Tally::default());
    let page = port.of_node.then(|| Page::new(Arc::new(pages), port.clone()));
    let answer = move |asked: &quorate_http::Asked| {
        let (view, now) = (view.get(), clock.now());
        let told = match view.leadership.is_leader && asked.path.starts_with("/metrics") {
            true => [told(&proxies.heard(now)), proxies.pool_metrics(now)].concat(),
            false => Vec::new(),
        };
        let mut sight = Sight { told, ..sight(&view, now, clock.wall()) };
        isolation::hide_leases(&mut sight.members, &primaries.borrow());
        quorate_http::answer(asked, &port, &sight, &tally)
    };
    let connections = quorate_net::http_connections(listener, identity).map_ok(|(peer, stream)| {
        let encrypted = matches!(peer.way, Way::Encrypted { .. });
        (Caller { address: peer.address, encrypted }, stream)
    });
    quorate_http::serve(connections, answer, page, std::future::pending()).await;
}

async fn bind(door: &Door, alarms: &NodeAlarms) -> Listener {
    let address = door.listen.to_string();
    let mut told = false;
    loop {
        match quorate_net::bind(&address).await {
            Ok(listener) => return listener,
            Err(error) => {
                if !std::mem::replace(&mut told, true) {
                    warn!(%error, "no health checks and no metrics yet: the port is tried again");
                }
                let text = format!("{error}; health checks and metrics are not answered there");
                let alarm = Alarm::about(AlarmCode::PortTaken, address.clone(), text);
                // Raise no alarm for a default port that the operator did not configure.
                alarms.set_about(
                    AlarmCode::PortTaken,
                    &address,
                    Some(alarm).filter(|_| door.given),
                );
            }
        }
        tokio::time::sleep(BIND_AGAIN).await;
    }
}

/// Builds the HTTP server's snapshot from the node's view.
fn sight(view: &View, now: BootTime, wall: WallMillis) -> Sight {
    let is_controller = view.node_id != 0;
    Sight {
        now,
        written: view.now,
        wall,
        control_plane: view.control_plane.clone(),
        node: view.node.clone(),
        version: env!("CARGO_PKG_VERSION"),
        members: view.agent.as_ref().map(|agent| agent.members.clone()).unwrap_or_default(),
        heard: view.agent.as_ref().and_then(|agent| agent.heard),
        clusters: view.agent.as_ref().map(|agent| clusters(agent, now)).unwrap_or_default(),
        agreed: is_controller.then(|| view.state.clone()),
        raft: (view.generation > 0).then(|| raft(view)),
        led: view.clusters.iter().map(|(name, seen)| (name.clone(), led(seen))).collect(),
        closed: view.state.access.closed,
        told: Vec::new(),
    }
}

/// Converts proxy reports to metric samples.
fn told(proxies: &[v1::Proxy]) -> Vec<(&'static str, Vec<String>, u64)> {
    let mut all: BTreeMap<(&'static str, Vec<String>), u64> = BTreeMap::new();
    for proxy in proxies {
        for c in &proxy.clusters {
            // A draining proxy's values are added to those of its successor.
            let mut add = |name, more: &[&str], value: u64| {
                let labels =
                    [c.cluster.as_str(), &proxy.name].into_iter().chain(more.iter().copied());
                *all.entry((name, labels.map(str::to_owned).collect())).or_default() += value;
            };
            for port in &c.ports {
                add("quorate_proxy_clients", &[&port.port], port.clients.into());
            }
            add("quorate_proxy_servers", &["busy"], c.servers_busy.into());
            add("quorate_proxy_servers", &["free"], c.servers_free.into());
            for (name, value) in [
                ("quorate_proxy_clients_waiting", c.waiting.into()),
                ("quorate_proxy_sessions_bound", c.bound.into()),
                ("quorate_proxy_sessions_moved_total", c.moved_total),
                ("quorate_proxy_transactions_lost_total", c.lost_total),
                ("quorate_proxy_sessions_ended_total", c.ended_total),
                ("quorate_proxy_clients_refused_total", c.refused_total),
            ] {
                add(name, &[], value);
            }
        }
    }
    all.into_iter().map(|((name, labels), value)| (name, labels, value)).collect()
}

fn clusters(agent: &AgentView, now: BootTime) -> BTreeMap<ClusterName, Cluster> {
    let since = agent.heard.map_or(Duration::MAX, |heard| now.since(heard));
    let told = &agent.told;
    let cluster = |(name, state): (&ClusterName, &Arc<ClusterState>)| {
        let presence = told.presence.get(name).into_iter().flatten();
        let others = presence.map(|(member, known)| {
            let silent = since.saturating_add(Duration::from_millis(known.silent_ms));
            let silent = known.heard.then_some(silent);
            (member.clone(), Other { position: known.position, received: known.received, silent })
        });
        (name.clone(), Cluster { state: state.clone(), others: others.collect() })
    };
    told.clusters.iter().map(cluster).collect()
}

fn raft(view: &View) -> Raft {
    let leadership = &view.leadership;
    let voter = |c: &quorate_domain::view::Controller| Peer {
        name: c.name.clone(),
        answers: view.reachable.contains(&c.id),
        contact: c.last_contact,
        lag_entries: c.lag_entries,
    };
    Raft {
        term: leadership.term,
        applied: view.index,
        leads: leadership.is_leader && leadership.established,
        has_leader: leadership.is_leader || leadership.leader.is_some(),
        append: view.append_latency,
        commit: Some(view.commit_latency).filter(|took| !took.is_zero()),
        voters: view.controllers.iter().map(voter).collect(),
    }
}

fn led(seen: &ClusterView) -> Led {
    let epoch = seen.observations.epoch_seen.map(|(epoch, _)| epoch);
    let streaming = seen.observations.members.values().find_map(|o| match &o.report.condition {
        Condition::Primary(view) if Some(view.epoch) == epoch => {
            Some(view.standbys.values().filter(|standby| standby.streaming).count())
        }
        _ => None,
    });
    Led {
        streaming: streaming.unwrap_or(0),
        lease_age: seen.lease_age,
        backups: Coverage::of_members(&seen.observations),
    }
}

#[cfg(test)]
mod tests {
    use quorate_config::Config;

    use super::*;

    #[test]
    fn each_member_of_several_has_a_port_of_its_own() {
        let file = std::path::Path::new("/etc/quorate/hanode.toml");
        let text = include_str!("../../cluster-configs/three-node.toml");
        let one = doors(&Config::parse(text, file).unwrap());
        let [only] = one.as_slice() else { panic!("one port") };
        assert_eq!(only.listen.port(), 8008);
        assert!(only.port.of_node && only.port.member.is_some() && !only.given);

        let second = "[[member]]\ncluster = \"main\"\nname = \"z\"\naddress = \"10.0.0.1:5433\"\n\
                      data_dir = \"/srv/z\"\nhttp_listen = \"10.0.0.1:8009\"\n";
        let two = doors(&Config::parse(&format!("{text}\n{second}"), file).unwrap());
        let [node, own] = two.as_slice() else { panic!("two ports") };
        assert!(node.port.member.is_none() && node.port.elsewhere.len() == 2);
        assert!(node.port.elsewhere[1].contains("10.0.0.1:8009"));
        assert!(own.port.member.as_ref().unwrap().1.as_str() == "z" && !own.port.of_node);
    }
}
