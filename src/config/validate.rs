//! Validation across configuration sections: uniqueness, consistency and warnings.

pub(crate) mod hardware;
pub(crate) mod host_check;
mod key_owner;

use std::collections::BTreeMap;
use std::fmt::Display;
use std::io::ErrorKind;
use std::net::{TcpListener, ToSocketAddrs};
use std::path::Path;

use quorate_domain::state::ClusterSpec;
use quorate_host::fs;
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
            let problem = format!("is also the {} of {first}", self.what);
            problems.push(ConfigProblem::new(key, &item, problem, self.hint));
        } else {
            self.first.insert(item, key);
        }
    }
}

/// Checks that names, IDs, addresses, ports and directories are unique.
pub(super) fn check_uniqueness(config: &Config, problems: &mut Vec<ConfigProblem>) {
    let mut ids = UniqueCheck::new("id", "give each controller a unique ID");
    let mut names = UniqueCheck::new("name", "give each controller a unique name");
    let mut addresses = UniqueCheck::new("address", "give each controller a unique address");
    for (i, c) in config.controllers.iter().enumerate() {
        // Identify the section by number, because its name may be the duplicate.
        let key = |k: &str| format!("controller[#{}].{k}", i + 1);
        ids.add(c.id, key("id"), problems);
        names.add(&c.name, key("name"), problems);
        addresses.add(&c.address, key("address"), problems);
    }

    for (name, c) in &config.clusters {
        let mut slots = UniqueCheck::new(
            "slot name",
            "rename one member; '-' and '_' are equivalent in replication slot names",
        );
        for member in &c.bootstrap_members {
            let key = format!("cluster[{name}].bootstrap_members, {member}");
            slots.add(member.slot_name(), key, problems);
        }
    }

    let mut names = UniqueCheck::new("name", "give each member of a cluster a unique name");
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
        let sockets = m.local_access.extra_socket_dirs.iter().map(|d| ("extra_socket_dirs", d));
        let links = m.local_access.log_link_dirs.iter().map(|d| ("log_link_dirs", d));
        let own = [("log_dir", &m.log_dir), ("socket_dir", &m.socket_dir)];
        for (name, dir) in own.into_iter().chain(sockets).chain(links) {
            if dir.starts_with(&m.data_dir) {
                let problem = "is inside data_dir, so pg_rewind or a re-clone would remove it";
                let hint = "use a directory outside the data directory";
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

/// Returns a checker that reports a port that is configured twice on this machine.
pub(super) fn unique_ports() -> UniqueCheck<u16> {
    UniqueCheck::new("port", "use a different port for each listener on this host")
}

/// Checks that the proxy's ports and cluster names are unique.
pub(super) fn check_proxy_ports(
    proxy: &ProxyConfig,
    ports: &mut UniqueCheck<u16>,
    problems: &mut Vec<ConfigProblem>,
) {
    let mut names = UniqueCheck::new("name", "use one [[proxy.cluster]] section per cluster");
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
            format!("is the same directory as {other_key}")
        } else if other.starts_with(dir) {
            format!("contains {other_key} = {}", other.display())
        } else if !is_node_dir && dir.starts_with(other) {
            format!("is inside {other_key} = {}", other.display())
        } else {
            continue;
        };
        let hint = "give each member a dedicated data directory";
        problems.push(ConfigProblem::new(key, dir.display(), problem, hint));
        return;
    }
}

/// Checks that the sections of a node's configuration are consistent with each other.
pub(super) fn check_consistency(config: &Config, problems: &mut Vec<ConfigProblem>) {
    check_controllers(config, problems);
    check_members(config, problems);
    check_proxy_role(config, problems);
}

fn check_proxy_role(config: &Config, problems: &mut Vec<ConfigProblem>) {
    let role = config.has_role(Role::Proxy);
    let mut refuse = |key, problem, hint| problems.push(ConfigProblem::new(key, "", problem, hint));
    match &config.proxy {
        None if role => {
            let hint =
                "add [proxy] and [[proxy.cluster]] sections, or remove \"proxy\" from node.roles";
            refuse("proxy", "section is required on a node with the proxy role", hint);
        }
        Some(_) if !role => {
            let hint = "add \"proxy\" to node.roles, or remove the section";
            refuse("proxy", "section has no effect on a node without the proxy role", hint);
        }
        Some(_) if config.node.roles.len() == 1 => {
            let hint = "for a standalone proxy, keep only endpoints and [proxy] in the file and run \
                 `hanode proxy`";
            refuse("node.roles", "a node cannot have only the proxy role", hint);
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
        let hint = "add a [[controller]] section with id, name and address for each controller";
        refuse("controller", &"", "at least one controller is required".into(), hint);
        return;
    }
    let same = |c: &&crate::ControllerConfig| Some(c.id) == config.raft.node_id;
    let named = config.controllers.iter().find(|c| c.name == node.name);
    if config.has_role(Role::Controller) {
        match (config.raft.node_id, config.controllers.iter().find(same)) {
            (None, _) => {
                let hint = "in [raft], set node_id to the id of this node's [[controller]] section";
                refuse("raft.node_id", &"", "is required on a controller".into(), hint);
            }
            (Some(id), None) => {
                let hint =
                    "correct node_id, or add this node to the [[controller]] list on every node";
                refuse(
                    "raft.node_id",
                    &id,
                    "does not match the id of any [[controller]]".into(),
                    hint,
                );
            }
            (Some(id), Some(c)) => {
                if c.name != node.name {
                    let problem =
                        format!("does not match the name of controller {id}, which is {}", c.name);
                    let hint = "correct raft.node_id or node.name";
                    refuse("node.name", &node.name, problem, hint);
                }
                if c.address != node.advertise {
                    let problem = format!(
                        "does not match the address of controller {id}, which is {}",
                        c.address
                    );
                    let hint = "use the same address in node.advertise and in this node's \
                         [[controller]] section";
                    refuse("node.advertise", &node.advertise, problem, hint);
                }
            }
        }
    } else {
        if let Some(id) = config.raft.node_id {
            let hint = "remove it, or add \"controller\" to node.roles";
            refuse(
                "raft.node_id",
                &id,
                "is not allowed on a node without the controller role".into(),
                hint,
            );
        }
        if let Some(c) = named {
            let problem = format!(
                "is the name of controller {}, but this node does not have the controller role",
                c.id
            );
            let hint = "add \"controller\" to node.roles, or rename the node";
            refuse("node.name", &node.name, problem, hint);
        }
        for c in config.controllers.iter().filter(|c| c.address == node.advertise) {
            let problem = format!("is also the address of controller {}", c.name);
            refuse(
                "node.advertise",
                &node.advertise,
                problem,
                "correct node.advertise or the controller's address",
            );
        }
    }
    // Other machines cannot reach a loopback address, so mixing it with other addresses can never
    // work.
    let loopback = config.controllers.iter().find(|c| c.address.is_loopback());
    let outside = config.controllers.iter().find(|c| !c.address.is_loopback());
    if let (Some(l), Some(o)) = (loopback, outside) {
        let problem =
            format!("is a loopback address, but controller {} is at {}", o.name, o.address);
        let key = format!("controller[{}].address", l.name);
        refuse(&key, &l.address, problem, "use an address that all nodes can reach");
    }
}

fn check_members(config: &Config, problems: &mut Vec<ConfigProblem>) {
    let agent = config.has_role(Role::Agent);
    if agent && config.members.is_empty() {
        let hint = "add a [[member]] section, or remove \"agent\" from node.roles";
        problems.push(ConfigProblem::new(
            "member",
            "",
            "section is required on a node with the agent role",
            hint,
        ));
    }
    if !agent && !config.members.is_empty() {
        let hint = "add \"agent\" to node.roles, or remove the [[member]] sections";
        let problem = "section has no effect on a node without the agent role";
        problems.push(ConfigProblem::new("member", "", problem, hint));
    }
    for m in &config.members {
        let key = m.key();
        let Some(cluster) = config.clusters.get(&m.cluster) else {
            let known: Vec<_> = config.clusters.keys().map(ClusterName::as_str).collect();
            let hint = format!(
                "correct the name, or add the same [[cluster]] section on every node (clusters \
                 in this file: {})",
                if known.is_empty() { "none".to_owned() } else { known.join(", ") }
            );
            let key = format!("{key}.cluster");
            problems.push(ConfigProblem::new(
                key,
                &m.cluster,
                "does not match any [[cluster]] in this file",
                hint,
            ));
            continue;
        };
        // A member that joins later must not take an existing member's slot.
        let slot = m.name.slot_name();
        let conflicting =
            cluster.bootstrap_members.iter().find(|b| **b != m.name && b.slot_name() == slot);
        if let Some(conflicting) = conflicting {
            let problem = format!("would share replication slot {slot} with member {conflicting}");
            let key = format!("{key}.name");
            problems.push(ConfigProblem::new(
                key,
                &m.name,
                problem,
                "rename this member; '-' and '_' are equivalent in replication slot names",
            ));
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
    if let Err(error) = fs::open_own(&tls.cert) {
        let hint = "install the certificate at this path; hanode loads it without a restart";
        let problem = format!("could not open file: {error}");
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
    out.extend(key_owner::warnings(config));
    out.extend(config.proxy.iter().flat_map(ProxyConfig::machine_warnings));
    for member in &config.members {
        let absent = absent_addresses(&member.listen_addresses);
        if !absent.is_empty() {
            out.push(ConfigProblem::new(
                format!("{}.listen_addresses", member.key()),
                absent.join(","),
                "is not assigned to this host, and PostgreSQL binds its addresses only at \
                 startup",
                "check the address with `ip address`; use \"*\" if it is a virtual IP",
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
            "{n} controllers tolerate no more failures ({}) than {} would",
            (n - 1) / 2,
            n - 1
        );
        warn(
            "controller".into(),
            &n,
            problem,
            "use an odd number of controllers; one of them can be a witness without PostgreSQL",
        );
    }
    let alone = |c: &ClusterSpec| c.failsafe && c.bootstrap_members.len() < 2;
    for (name, _) in config.clusters.iter().filter(|(_, c)| alone(c)) {
        let problem = "has no effect with a single member; it applies from the first promotion after \
             another member joins";
        let key = format!("cluster[{name}].failsafe");
        warn(key, &true, problem.into(), "no action is needed if you plan to add members");
    }
    for m in &config.members {
        let Some(cluster) = config.clusters.get(&m.cluster) else { continue };
        if !cluster.bootstrap_members.contains(&m.name) {
            let problem = "is not in bootstrap_members, so it joins as a standby once the cluster is \
                 initialized";
            warn(
                format!("{}.name", m.key()),
                &m.name,
                problem.into(),
                "no action is needed if you are adding a member; otherwise check the name",
            );
        }
        let local_members = config.members.iter().filter(|o| o.cluster == m.cluster).count();
        if local_members > 1 {
            let problem =
                format!("has {local_members} members on this node, which would fail together");
            warn(
                format!("{}.cluster", m.key()),
                &m.cluster,
                problem,
                "run each member of a cluster on a different node",
            );
        }
        if m.fencing == crate::FencingPolicy::BestEffort {
            let problem =
                "allows two primaries (split brain) for a time if this node hangs".to_owned();
            let key = format!("{}.fencing", m.key());
            warn(
                key,
                &"\"best-effort\"",
                problem,
                "set fencing = \"required\" if the kernel supports it",
            );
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
