//! Validation across configuration sections: uniqueness, consistency and warnings.

pub(crate) mod host_check;

use std::collections::BTreeMap;
use std::fmt::Display;
use std::io::ErrorKind;
use std::net::{TcpListener, ToSocketAddrs};
use std::path::Path;

use quorate_domain::state::ClusterSpec;
use quorate_types::ClusterName;

use crate::secret::read_private;
use crate::{Config, ConfigProblem, ProxyConfig, Role, TlsFiles};

/// Reports each configuration value, such as a name or port, that duplicates an earlier one.
pub(super) struct UniqueCheck<K> {
    what: &'static str,
    hint: &'static str,
    first: BTreeMap<K, String>,
}

impl<K: Ord + Display> UniqueCheck<K> {
    fn new(what: &'static str, hint: &'static str) -> Self {
        Self { what, hint, first: BTreeMap::new() }
    }

    fn add(&mut self, item: K, key: String, problems: &mut Vec<ConfigProblem>) {
        if let Some(first) = self.first.get(&item) {
            let problem = format!("is the {} of {first} too", self.what);
            problems.push(ConfigProblem::new(key, &item, problem, self.hint));
        } else {
            self.first.insert(item, key);
        }
    }
}

/// Checks that names, IDs, addresses, ports and directories are unique.
pub(super) fn check_uniqueness(config: &Config, problems: &mut Vec<ConfigProblem>) {
    let mut ids = UniqueCheck::new("id", "give every controller its own id");
    let mut names = UniqueCheck::new("name", "give every controller its own name");
    let mut addresses = UniqueCheck::new("address", "give every controller its own address");
    for (i, c) in config.controllers.iter().enumerate() {
        // Identify the section by number, because its name may be the duplicate.
        let key = |k: &str| format!("controller[#{}].{k}", i + 1);
        ids.add(c.id, key("id"), problems);
        names.add(&c.name, key("name"), problems);
        addresses.add(&c.address, key("address"), problems);
    }

    for (name, c) in &config.clusters {
        let mut slots =
            UniqueCheck::new("slot name", "'-' and '_' are one in slot names: rename one");
        for member in &c.bootstrap_members {
            let key = format!("cluster[{name}].bootstrap_members, {member}");
            slots.add(member.slot_name(), key, problems);
        }
    }

    let mut names = UniqueCheck::new("name", "give every member of a cluster its own name");
    let mut ports = unique_ports();
    ports.add(config.node.listen.port(), "node.listen".to_owned(), problems);
    let mut dirs: Vec<(String, &Path)> = vec![
        ("node.data_dir".to_owned(), &config.node.data_dir),
        ("node.run_dir".to_owned(), &config.node.run_dir),
    ];
    for (i, m) in config.members.iter().enumerate() {
        let key = |k: &str| format!("member[#{}].{k}", i + 1);
        names.add(format!("{}/{}", m.cluster, m.name), key("name"), problems);
        ports.add(m.address.port(), key("address"), problems);
        if let Some(listen) = m.http_listen {
            ports.add(listen.port(), key("http_listen"), problems);
        }
        check_data_dir_overlap(&m.data_dir, key("data_dir"), &dirs, problems);
        dirs.push((key("data_dir"), &m.data_dir));
        for (name, dir) in [("log_dir", &m.log_dir), ("socket_dir", &m.socket_dir)] {
            if dir.starts_with(&m.data_dir) {
                let problem = "is inside data_dir: a rewind or a new copy would remove it";
                let hint = "choose a directory outside";
                problems.push(ConfigProblem::new(key(name), dir.display(), problem, hint));
            }
        }
    }
    if let Some(listen) = config.http.listen {
        ports.add(listen.port(), "http.listen".to_owned(), problems);
    }
    if let Some(proxy) = &config.proxy {
        check_proxy_ports(proxy, &mut ports, problems);
    }
}

/// Returns a uniqueness check for the ports of this machine.
pub(super) fn unique_ports() -> UniqueCheck<u16> {
    UniqueCheck::new("port", "give every server on this node its own port")
}

/// Checks that the proxy's ports and cluster names are unique.
pub(super) fn check_proxy_ports(
    proxy: &ProxyConfig,
    ports: &mut UniqueCheck<u16>,
    problems: &mut Vec<ConfigProblem>,
) {
    let mut names = UniqueCheck::new("name", "write one section for each cluster");
    for (i, cluster) in proxy.clusters.iter().enumerate() {
        names.add(&cluster.name, format!("proxy.cluster[#{}].name", i + 1), problems);
    }
    for (key, port) in proxy.ports() {
        ports.add(port, key, problems);
    }
}

/// Checks that a PGDATA contains no other configured directory and is not inside another PGDATA,
/// because it is replaced as a whole. It may be inside the node's own directories.
fn check_data_dir_overlap(
    dir: &Path,
    key: String,
    others: &[(String, &Path)],
    problems: &mut Vec<ConfigProblem>,
) {
    for (other_key, other) in others {
        let is_node_dir = other_key.starts_with("node.");
        let problem = if dir == *other {
            format!("is {other_key} too")
        } else if other.starts_with(dir) {
            format!("contains {other_key} = {}", other.display())
        } else if !is_node_dir && dir.starts_with(other) {
            format!("is inside {other_key} = {}", other.display())
        } else {
            continue;
        };
        let hint = "give every member a directory of its own, and nothing else in it";
        problems.push(ConfigProblem::new(key, dir.display(), problem, hint));
        return;
    }
}

/// Checks that the sections of a node's configuration are consistent with each other.
pub(super) fn check_consistency(config: &Config, problems: &mut Vec<ConfigProblem>) {
    check_controllers(config, problems);
    check_members(config, problems);
    check_standby_cluster_members(config, problems);
    check_proxy_role(config, problems);
}

/// Checks that standby cluster members have a repository to get WAL from.
fn check_standby_cluster_members(config: &Config, problems: &mut Vec<ConfigProblem>) {
    if config.backup.as_ref().is_some_and(|backup| !backup.repositories.is_empty()) {
        return;
    }
    for member in config.members.iter().filter(|member| member.follow) {
        let hint = "add a section [backup] with the [[backup.site]] of the other data centre";
        let problem = "needs the backups that it is to follow";
        problems.push(ConfigProblem::new(
            format!("{}.follow", member.key()),
            "true",
            problem,
            hint,
        ));
    }
}

fn check_proxy_role(config: &Config, problems: &mut Vec<ConfigProblem>) {
    let role = config.has_role(Role::Proxy);
    let mut refuse = |key, problem, hint| problems.push(ConfigProblem::new(key, "", problem, hint));
    match &config.proxy {
        None if role => {
            let hint =
                "add a section [proxy] with [[proxy.cluster]], or remove \"proxy\" from node.roles";
            refuse("proxy", "is missing on a node with the role proxy", hint);
        }
        Some(_) if !role => {
            let hint = "add \"proxy\" to node.roles, or remove the section";
            refuse(
                "proxy",
                "is given on a node without the role proxy, which would not run it",
                hint,
            );
        }
        Some(_) if config.node.roles.len() == 1 => {
            let hint = "keep endpoints and [proxy] alone in the file, and run `hanode proxy`";
            refuse("node.roles", "has only the role proxy, which needs no node", hint);
        }
        _ => {}
    }
}

fn check_controllers(config: &Config, problems: &mut Vec<ConfigProblem>) {
    let node = &config.node;
    let mut refuse = |key: &str, value: &dyn Display, problem: String, hint: &str| {
        problems.push(ConfigProblem::new(key, value, problem, hint));
    };
    if config.controllers.is_empty() {
        let hint = "add a section [[controller]] with id, name and address for each";
        refuse("controller", &"", "is missing: the control plane has no voter".into(), hint);
        return;
    }
    let same = |c: &&crate::ControllerConfig| Some(c.id) == config.raft.node_id;
    let named = config.controllers.iter().find(|c| c.name == node.name);
    if config.has_role(Role::Controller) {
        match (config.raft.node_id, config.controllers.iter().find(same)) {
            (None, _) => {
                let hint = "add node_id under [raft], the id of this node's [[controller]]";
                refuse("raft.node_id", &"", "is missing on a controller".into(), hint);
            }
            (Some(id), None) => {
                let hint =
                    "add this node to the [[controller]] list on every node, or correct node_id";
                refuse("raft.node_id", &id, "is the id of no [[controller]]".into(), hint);
            }
            (Some(id), Some(c)) => {
                if c.name != node.name {
                    let problem =
                        format!("is not the name of controller {id}, which is {}", c.name);
                    let hint = "correct raft.node_id or node.name";
                    refuse("node.name", &node.name, problem, hint);
                }
                if c.address != node.advertise {
                    let problem =
                        format!("is not the address of controller {id}, which is {}", c.address);
                    let hint = "make both equal, on every node";
                    refuse("node.advertise", &node.advertise, problem, hint);
                }
            }
        }
    } else {
        if let Some(id) = config.raft.node_id {
            let hint = "remove it, or add \"controller\" to node.roles";
            refuse("raft.node_id", &id, "is given on a node that is no controller".into(), hint);
        }
        if let Some(c) = named {
            let problem = format!("is controller {}, but roles does not say so", c.id);
            let hint = "add \"controller\" to node.roles, or rename the node";
            refuse("node.name", &node.name, problem, hint);
        }
        for c in config.controllers.iter().filter(|c| c.address == node.advertise) {
            let problem = format!("is the address of controller {} too", c.name);
            refuse("node.advertise", &node.advertise, problem, "correct one of them");
        }
    }
    // Other machines cannot reach a loopback address, so mixing it with other addresses can never
    // work.
    let loopback = config.controllers.iter().find(|c| c.address.is_loopback());
    let outside = config.controllers.iter().find(|c| !c.address.is_loopback());
    if let (Some(l), Some(o)) = (loopback, outside) {
        let problem =
            format!("is reachable on one machine only, but {} is at {}", o.name, o.address);
        let key = format!("controller[{}].address", l.name);
        refuse(&key, &l.address, problem, "write an address that all nodes reach");
    }
}

fn check_members(config: &Config, problems: &mut Vec<ConfigProblem>) {
    let agent = config.has_role(Role::Agent);
    if agent && config.members.is_empty() {
        let hint = "add a section [[member]], or remove \"agent\" from node.roles";
        problems.push(ConfigProblem::new(
            "member",
            "",
            "is missing on a node with the role agent",
            hint,
        ));
    }
    if !agent && !config.members.is_empty() {
        let hint = "add \"agent\" to node.roles, or remove the sections [[member]]";
        let problem = "is given on a node without the role agent, which would not run it";
        problems.push(ConfigProblem::new("member", "", problem, hint));
    }
    for m in &config.members {
        let key = m.key();
        let Some(cluster) = config.clusters.get(&m.cluster) else {
            let known: Vec<_> = config.clusters.keys().map(ClusterName::as_str).collect();
            let hint = format!(
                "add a section [[cluster]] with this name, the same on every node; known here: {}",
                if known.is_empty() { "none".to_owned() } else { known.join(", ") }
            );
            let key = format!("{key}.cluster");
            problems.push(ConfigProblem::new(
                key,
                &m.cluster,
                "is not a cluster of this file",
                hint,
            ));
            continue;
        };
        // A member that joins later must not take an existing member's slot.
        let slot = m.name.slot_name();
        let conflicting =
            cluster.bootstrap_members.iter().find(|b| **b != m.name && b.slot_name() == slot);
        if let Some(conflicting) = conflicting {
            let problem = format!("has the slot name {slot}, as member {conflicting} has");
            let key = format!("{key}.name");
            problems.push(ConfigProblem::new(key, &m.name, problem, "rename one of them"));
        }
    }
}

/// Returns the entries of `listen_addresses` that this machine does not have. PostgreSQL starts
/// without them and does not listen there until its next start. May block on name resolution.
pub fn absent_addresses(list: &str) -> Vec<String> {
    let absent = |host: &&str| match (*host, 0).to_socket_addrs() {
        Ok(mut targets) => targets.all(|target| {
            let bound = TcpListener::bind(target);
            bound.is_err_and(|e| e.kind() == ErrorKind::AddrNotAvailable)
        }),
        Err(_) => true,
    };
    let all = list.split(',').map(str::trim).filter(|a| !a.is_empty() && *a != "*");
    all.filter(absent).map(str::to_owned).collect()
}

/// Checks the files of a certificate. `cert` and `key` are their option names, for messages.
pub(super) fn check_tls_files(tls: &TlsFiles, [cert, key]: [&str; 2]) -> Vec<ConfigProblem> {
    let mut out: Vec<ConfigProblem> = read_private(&tls.key, key).err().into_iter().collect();
    if let Err(error) = std::fs::File::open(&tls.cert) {
        let hint = "write the certificate there: it is read while hanode runs";
        let problem = format!("cannot be opened: {error}");
        out.push(ConfigProblem::new(cert, tls.cert.display(), problem, hint));
    }
    out
}

/// Returns warnings about files and addresses that this machine lacks but that do not prevent
/// startup.
pub fn machine_warnings(config: &Config) -> Vec<ConfigProblem> {
    // Without these files the node starts and presents its own certificate.
    let own = config.tls.iter().flat_map(|tls| check_tls_files(tls, ["tls.cert", "tls.key"]));
    let mut out: Vec<ConfigProblem> = own.collect();
    out.extend(config.proxy.iter().flat_map(ProxyConfig::machine_warnings));
    for member in &config.members {
        let absent = absent_addresses(&member.listen_addresses);
        if !absent.is_empty() {
            out.push(ConfigProblem::new(
                format!("{}.listen_addresses", member.key()),
                absent.join(","),
                "is not an address of this machine now, and PostgreSQL looks for it at a start only",
                "write \"*\" where an address moves between machines",
            ));
        }
    }
    out
}

/// Returns warnings for settings that are allowed but may be mistakes.
pub(super) fn warnings(config: &Config) -> Vec<ConfigProblem> {
    let mut out: Vec<ConfigProblem> =
        crate::http::port_conflict_warning(config).into_iter().collect();
    let mut warn = |key: String, value: &dyn Display, problem: String, hint: &str| {
        out.push(ConfigProblem::new(key, value, problem, hint));
    };
    let n = config.controllers.len();
    if n.is_multiple_of(2) {
        let problem = format!(
            "{n} controllers survive the loss of {}, no more than {} would",
            (n - 1) / 2,
            n - 1
        );
        warn("controller".into(), &n, problem, "use an odd number; a witness is enough");
    }
    let alone = |c: &ClusterSpec| c.failsafe && c.bootstrap_members.len() < 2;
    for (name, _) in config.clusters.iter().filter(|(_, c)| alone(c)) {
        let problem = "has no other member to ask, so it holds from the next epoch after one joins";
        let key = format!("cluster[{name}].failsafe");
        warn(key, &true, problem.into(), "nothing, if members are to join");
    }
    for m in &config.members {
        let Some(cluster) = config.clusters.get(&m.cluster) else { continue };
        if !cluster.bootstrap_members.contains(&m.name) {
            let problem = "is not among the bootstrap members: it joins once the cluster has data";
            warn(format!("{}.name", m.key()), &m.name, problem.into(), "nothing, if that is meant");
        }
        let local_members = config.members.iter().filter(|o| o.cluster == m.cluster).count();
        if local_members > 1 {
            let problem = format!("has {local_members} members on this node, which fail together");
            warn(format!("{}.cluster", m.key()), &m.cluster, problem, "spread them over nodes");
        }
        if m.fencing == crate::FencingPolicy::BestEffort {
            let problem = "allows two primaries for a time where the node is stuck".to_owned();
            let key = format!("{}.fencing", m.key());
            warn(key, &"\"best-effort\"", problem, "write \"required\" where the kernel allows it");
        }
    }
    out
}

#[cfg(test)]
mod unit {
    use super::absent_addresses;

    #[test]
    fn detects_addresses_missing_on_this_machine() {
        // This address is reserved for documentation (RFC 5737), so no machine has it.
        assert_eq!(absent_addresses("127.0.0.1, 192.0.2.10"), ["192.0.2.10"]);
        assert!(absent_addresses("*").is_empty() && absent_addresses("").is_empty());
    }
}
