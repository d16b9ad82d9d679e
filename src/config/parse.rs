//! Converts TOML tables to the configuration types.
//!
//! Defaults and ranges of single options are defined here. Rules that involve several sections are
//! checked afterwards.

pub(crate) mod environment;
pub(crate) mod section;
pub(crate) mod units;

use std::collections::btree_map::Entry;
use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::path::Path;

use quorate_domain::protocol::lease::LeaseTiming;
use quorate_domain::spec::sizing::HostSize;
use quorate_domain::state::ClusterSpec;
use quorate_types::{ClusterName, ControlPlaneName, MemberName, NodeName, ZoneName};
use toml::Table;

use crate::cluster_spec::sizing;
use crate::control_plane::timing;
use crate::parse::section::Section;
use crate::{
    Address, Config, ConfigProblem, ControllerConfig, FencingPolicy, Hooks, LogFormat,
    MemberConfig, NodeConfig, Role, Tags, TlsFiles, VirtualAddress, cluster_spec, validate,
};

/// Parses the text of a configuration file, and expands its references to environment variables.
pub(crate) fn read_table(text: &str, file: &Path) -> Result<Table, crate::Error> {
    let mut table = text.parse().map_err(|e| crate::syntax_error(file, text, &e))?;
    if !environment::refers_to_environment(text) {
        return Ok(table);
    }
    // On a host, `hanode stop`, `hactl` and package scripts do not have the daemon's environment.
    let stored = environment::read_variables(&file.with_extension("env"))?;
    let lookup = |name: &str| std::env::var_os(name).or_else(|| stored.get(name).map(Into::into));
    let problems = environment::expand(&mut table, &lookup);
    match problems.is_empty() {
        true => Ok(table),
        false => Err(crate::Error::Invalid { file: file.to_owned(), problems }),
    }
}

/// Reads the whole configuration, returning all problems at once.
pub(super) fn read_config(table: Table, file: &Path) -> Result<Config, Vec<ConfigProblem>> {
    let base = file.parent().unwrap_or(Path::new("/"));
    let mut problems = Vec::new();
    let mut root = Section::new("", table);

    let control_plane = root.required::<ControlPlaneName>("control_plane", "\"demo\"");
    let secret_file = root.required_path("secret_file", "\"/etc/quorate/secret\"", base);
    let zone = root.parsed::<ZoneName>("zone", "\"eu-west-1a\"");
    let starts_closed = root.choice("initial_access", &[("open", false), ("closed", true)], false);
    let tls = root.has("tls").then(|| root.table("tls"));
    let node = root.table("node");
    let raft = root.table("raft");
    let timing = root.table("timing");
    let controllers = root.tables("controller");
    let clusters = root.tables("cluster");
    let members = root.tables("member");
    let hooks = root.table("hooks");
    let proxy = root.has("proxy").then(|| root.table("proxy"));
    let http = root.table("http");
    let backup = root.has("backup").then(|| root.table("backup"));
    root.finish(&mut problems);

    let tls = tls.and_then(|tls| read_tls(tls, base, &mut problems));
    let node = read_node(node, base, &mut problems);
    let raft = timing::read_raft(raft, &mut problems);
    let timing = timing::read_timing(timing, &mut problems);
    let controllers: Vec<_> =
        controllers.into_iter().map(|s| read_controller(s, &mut problems)).collect();
    let (clusters, failsafe_unset, sizes) = read_clusters(clusters, timing, &mut problems);
    let hooks = crate::member::hooks::read(hooks, &mut problems);
    let members: Vec<_> = members
        .into_iter()
        .map(|s| read_member(s, base, node.as_ref(), &hooks, &mut problems))
        .collect();
    problems.extend(members.iter().flatten().find_map(|m| sizing::check_is_new(&sizes, m)));

    let listen = node.as_ref().map_or(IpAddr::V4(Ipv4Addr::UNSPECIFIED), |n| n.listen.ip());
    let proxy = proxy.and_then(|mut s| {
        sizing::add_pool_sizes(&sizes, &clusters, &mut s);
        crate::proxy::read(s, listen, zone.clone(), base, &mut problems)
    });
    let http = crate::http::read(http, listen, &mut problems);
    let backup = backup.and_then(|s| crate::backup::read(s, base, &mut problems));

    // Cross-section rules run on the sections that could be read. If a list item could not be read,
    // the rules that need the whole list would only add noise.
    let complete = problems.is_empty();
    if let (Some(raft), Some((timing, report_ms))) = (&raft, timing) {
        timing::check_timing(raft, &timing, report_ms, &mut problems);
    }
    let Some((timing, report_ms)) = timing else { return Err(problems) };
    let mut config = Config {
        file: file.to_path_buf(),
        control_plane: control_plane.map(|n| n.to_string()).unwrap_or_default(),
        secret_file: secret_file.unwrap_or_default(),
        zone,
        starts_closed,
        tls,
        node: match node {
            Some(node) => node,
            None => return Err(problems),
        },
        raft: match raft {
            Some(raft) => raft,
            None => return Err(problems),
        },
        timing,
        report_ms,
        controllers: controllers.into_iter().flatten().collect(),
        clusters,
        failsafe_unset,
        members: members.into_iter().flatten().collect(),
        proxy,
        backup,
        http,
        warnings: Vec::new(),
    };
    crate::http::disable_on_port_conflict(&mut config);
    validate::check_uniqueness(&config, &mut problems);
    if complete {
        validate::check_consistency(&config, &mut problems);
    }
    if problems.is_empty() {
        let warnings = validate::warnings(&config);
        Ok(Config { warnings, ..config })
    } else {
        Err(problems)
    }
}

fn read_tls(mut s: Section, base: &Path, problems: &mut Vec<ConfigProblem>) -> Option<TlsFiles> {
    let cert = s.required_path("cert", "\"/etc/quorate/node.crt\"", base);
    let key = s.required_path("key", "\"/etc/quorate/node.key\"", base);
    s.finish(problems);
    Some(TlsFiles { cert: cert?, key: key? })
}

fn read_node(mut s: Section, base: &Path, problems: &mut Vec<ConfigProblem>) -> Option<NodeConfig> {
    let name = s.required::<NodeName>("name", "\"n1\"");
    let words = s.texts("roles", "[\"controller\", \"agent\"]");
    let mut roles = BTreeSet::new();
    for word in &words {
        let role = match word.as_str() {
            "controller" => Role::Controller,
            "agent" => Role::Agent,
            "proxy" => Role::Proxy,
            other => {
                let hint = "use \"controller\", \"agent\" and \"proxy\"";
                s.refuse("roles", format!("{other:?}"), "unknown role", hint);
                continue;
            }
        };
        if !roles.insert(role) {
            s.refuse("roles", format!("{word:?}"), "is listed twice", "remove the duplicate");
        }
    }
    if words.is_empty() {
        let hint = "list one or more of \"controller\", \"agent\" and \"proxy\"";
        s.refuse("roles", "", "must list at least one role", hint);
    }
    let listen = s.required::<SocketAddr>("listen", "\"10.0.0.1:7400\"");
    if let Some(listen) = listen.filter(|l| l.port() == 0) {
        let hint = "set a fixed port; the usual one is 7400";
        s.refuse("listen", listen, "port 0 is not allowed", hint);
    }
    let advertise = s.parsed::<Address>("advertise", "\"10.0.0.1:7400\"");
    let advertise = match (advertise, listen) {
        (Some(address), _) if address.is_unspecified() => {
            let hint = "set the address at which the other nodes reach this node";
            s.refuse("advertise", &address, "must not be a wildcard address", hint);
            None
        }
        (Some(address), _) => Some(address),
        (None, Some(listen)) if listen.ip().is_unspecified() => {
            if s.is_clean() {
                let hint =
                    "set advertise to the HOST:PORT at which the other nodes reach this node";
                let problem =
                    format!("is required because listen = {listen} is a wildcard address");
                s.refuse("advertise", "", problem, hint);
            }
            None
        }
        // Fails for port 0 only, which is refused above.
        (None, Some(listen)) => listen.to_string().parse().ok(),
        (None, None) => None,
    };
    let data_dir = s.required_path("data_dir", "\"/var/lib/quorate\"", base);
    let run_dir = s.path("run_dir", "\"/run/quorate\"", base);
    let log_format = s.choice(
        "log_format",
        &[("text", LogFormat::Text), ("json", LogFormat::Json)],
        LogFormat::Text,
    );
    let clean = s.is_clean();
    s.finish(problems);
    if !clean {
        return None;
    }
    let data_dir = data_dir?;
    Some(NodeConfig {
        name: name?,
        roles,
        listen: listen?,
        advertise: advertise?,
        run_dir: run_dir.unwrap_or_else(|| data_dir.join("run")),
        data_dir,
        log_format,
    })
}

/// Reads the virtual IP: `virtual_ip = "10.0.0.100/24"` with `virtual_ip_interface = "eth0"`.
fn read_virtual_address(s: &mut Section) -> Option<VirtualAddress> {
    let address = s.text("virtual_ip", "\"10.0.0.100/24\"");
    let interface = s.text("virtual_ip_interface", "\"eth0\"");
    let (text, interface) = match (address, interface) {
        (Some(address), Some(interface)) => (address, interface),
        (None, None) => return None,
        // The other option may be present but invalid, which is already reported.
        _ if !s.is_clean() => return None,
        (Some(_), None) => {
            let hint = "set it to the network interface for the virtual IP; `ip link` lists the \
                 interfaces";
            s.refuse("virtual_ip_interface", "", "is required", hint);
            return None;
        }
        (None, Some(_)) => {
            let hint = "set virtual_ip to ADDRESS/PREFIX, or remove virtual_ip_interface";
            s.refuse("virtual_ip", "", "is required", hint);
            return None;
        }
    };
    let parsed = text.split_once('/').and_then(|(address, prefix)| {
        let prefix = prefix.parse().ok().filter(|prefix| (1..=32).contains(prefix))?;
        Some(VirtualAddress { address: address.parse().ok()?, prefix, interface })
    });
    if parsed.is_none() {
        let hint =
            "use the format ADDRESS/PREFIX; to move an IPv6 address, use the on_role_change hook";
        s.refuse(
            "virtual_ip",
            format!("{text:?}"),
            "is not an IPv4 address with a prefix length",
            hint,
        );
    }
    parsed
}

pub(super) fn is_host(name: &str) -> bool {
    let plain = |c: char| c.is_ascii_alphanumeric() || matches!(c, '.' | '-');
    name.parse::<std::net::IpAddr>().is_ok() || !name.is_empty() && name.chars().all(plain)
}

fn read_controller(mut s: Section, problems: &mut Vec<ConfigProblem>) -> Option<ControllerConfig> {
    if let Some(name) = s.peek("name").map(str::to_owned) {
        s.rename(format!("controller[{name}]"));
    }
    let id = s.number("id", 1..=i64::MAX as u64);
    if id.is_none() && s.is_clean() {
        s.refuse("id", "", "is required", "give each controller a unique ID of 1 or more");
    }
    let name = s.required::<NodeName>("name", "\"n1\"");
    let address = s.required::<Address>("address", "\"10.0.0.1:7400\"");
    if let Some(address) = address.as_ref().filter(|a| a.is_unspecified()) {
        let hint = "set the address at which the other nodes reach this controller";
        s.refuse("address", address, "must not be a wildcard address", hint);
    }
    let clean = s.is_clean();
    s.finish(problems);
    if !clean {
        return None;
    }
    Some(ControllerConfig { id: id?, name: name?, address: address? })
}

/// Returns the cluster configurations, and the names of those that do not set `failsafe`.
fn read_clusters(
    sections: Vec<Section>,
    timing: Option<(LeaseTiming, u64)>,
    problems: &mut Vec<ConfigProblem>,
) -> (BTreeMap<ClusterName, ClusterSpec>, BTreeSet<ClusterName>, BTreeMap<ClusterName, HostSize>) {
    let mut sizes = BTreeMap::new();
    let (mut clusters, mut failsafe_unset) = (BTreeMap::new(), BTreeSet::new());
    for (i, mut s) in sections.into_iter().enumerate() {
        let sets_failsafe = s.has("failsafe");
        // The file's timing is validated together with Raft's, once for all clusters.
        let read = cluster_spec::read(s, LeaseTiming::default(), problems);
        let Some((name, mut spec, size)) = read else { continue };
        sizes.extend(size.map(|size| (name.clone(), size)));
        spec.timing = timing.map_or(spec.timing, |(timing, _)| timing);
        if !sets_failsafe {
            failsafe_unset.insert(name.clone());
        }
        match clusters.entry(name) {
            Entry::Vacant(slot) => _ = slot.insert(spec),
            Entry::Occupied(first) => {
                let key = format!("cluster[#{}].name", i + 1);
                let problem = "duplicate cluster name";
                let hint = "give each cluster a unique name";
                problems.push(ConfigProblem::new(key, first.key(), problem, hint));
            }
        }
    }
    (clusters, failsafe_unset, sizes)
}

/// Converts a configuration value to `u32`. Its range must already have been checked.
fn narrow_u32(n: u64) -> u32 {
    u32::try_from(n).unwrap_or(u32::MAX)
}

fn read_listen_addresses(s: &mut Section) -> Option<String> {
    let listen_addresses = s.text("listen_addresses", "\"*\"");
    if let Some(list) = &listen_addresses {
        let ok = |c: char| c.is_ascii_alphanumeric() || " ,.:*-_".contains(c);
        if !list.chars().all(ok) {
            let hint = "use a comma-separated list of addresses, or \"*\"";
            s.refuse("listen_addresses", format!("{list:?}"), "is not a list of addresses", hint);
        }
    }
    listen_addresses
}

fn read_certificate_names(s: &mut Section) -> Vec<String> {
    let names = s.texts("certificate_names", "[\"db.example.org\"]");
    if let Some(name) = names.iter().find(|name| !is_host(name)) {
        let hint = "list host names and IP addresses, without ports";
        s.refuse(
            "certificate_names",
            format!("{name:?}"),
            "is not a host name or IP address",
            hint,
        );
    }
    let is_reserved = |name: &&String| {
        name.trim_end_matches('.').to_ascii_lowercase().ends_with(".quorate.internal")
    };
    if let Some(name) = names.iter().find(is_reserved) {
        let problem =
            "is reserved for node certificates, and would let PostgreSQL impersonate a node";
        s.refuse(
            "certificate_names",
            format!("{name:?}"),
            problem,
            "remove this name from the list",
        );
    }
    names
}

fn read_tags(
    s: &mut Section,
    name: Option<&MemberName>,
    problems: &mut Vec<ConfigProblem>,
) -> Tags {
    let tags = Tags {
        nofailover: s.flag("nofailover", false),
        nosync: s.flag("nosync", false),
        noloadbalance: s.flag("noloadbalance", false),
        clonefrom: s.flag("clonefrom", false),
        replicatefrom: s.parsed("replicatefrom", "\"b\""),
        delay_ms: s.number_or("delay_ms", 0..=i32::MAX as u64, 0),
        custom: crate::member::custom_tags::read(s.table("tags"), problems),
    };
    if tags.replicatefrom.is_some() && tags.replicatefrom.as_ref() == name {
        let hint = "name another member, or remove the option to stream from the primary";
        s.refuse("replicatefrom", "", "a member cannot replicate from itself", hint);
    }
    tags
}

fn read_member(
    mut s: Section,
    base: &Path,
    node: Option<&NodeConfig>,
    hooks: &Hooks,
    problems: &mut Vec<ConfigProblem>,
) -> Option<MemberConfig> {
    if let (Some(cluster), Some(name)) = (s.peek("cluster"), s.peek("name")) {
        let path = format!("member[{cluster}/{name}]");
        s.rename(path);
    }
    let cluster = s.required("cluster", "\"main\"");
    let name = s.required::<MemberName>("name", "\"a\"");
    let address = s.required::<Address>("address", "\"10.0.0.1:5432\"");
    if let Some(address) = address.as_ref().filter(|a| a.is_unspecified()) {
        let hint = "set the address at which clients and other members reach this member";
        s.refuse("address", address, "must not be a wildcard address", hint);
    }
    let listen_addresses = read_listen_addresses(&mut s);
    let virtual_address = read_virtual_address(&mut s);
    let http_listen = s.parsed::<SocketAddr>("http_listen", "\"10.0.0.1:8009\"");
    if let Some(listen) = http_listen.filter(|l| l.port() == 0) {
        s.refuse("http_listen", listen, "port 0 is not allowed", "set a fixed port");
    }
    let names = read_certificate_names(&mut s);
    let data_dir = s.required_path("data_dir", "\"/var/lib/quorate/main\"", base);
    let log_dir = s.path("log_dir", "\"/var/log/quorate/main\"", base);
    let adopt_config_dir = s.path("adopt_config_dir", "\"/etc/postgresql/15/main\"", base);
    let bin_dir = s.path("bin_dir", "\"/usr/lib/postgresql/15/bin\"", base);
    let socket_dir = s.path("socket_dir", "\"/run/quorate/socket\"", base);
    let local_access = crate::member::local_access::read(&mut s, base);
    let run_as = s.text("run_as", "\"postgres\"");
    if run_as.as_deref() == Some("root") {
        let hint = "set an unprivileged user, usually postgres";
        s.refuse("run_as", "\"root\"", "PostgreSQL cannot run as root", hint);
    }
    let superuser_password_file =
        s.path("superuser_password_file", "\"/etc/quorate/password\"", base);
    let replication_password_file =
        s.path("replication_password_file", "\"/etc/quorate/password\"", base);
    let rewind_password_file = s.path("rewind_password_file", "\"/etc/quorate/password\"", base);
    let fencing = s.choice(
        "fencing",
        &[("required", FencingPolicy::Required), ("best-effort", FencingPolicy::BestEffort)],
        FencingPolicy::Required,
    );
    let tags = read_tags(&mut s, name.as_ref(), problems);
    let adopt = s.flag("adopt", false);
    let follow = s.flag("standby_cluster", false);
    let stream = s.has("stream").then(|| s.table("stream"));
    if stream.is_some() && !follow {
        let problem = "applies only to a member of a standby cluster";
        s.refuse(
            "stream",
            "",
            problem,
            "remove [member.stream], or set standby_cluster = true if this is a standby cluster",
        );
    }
    let stream = stream.and_then(|stream| crate::member::stream::read(stream, base, problems));
    let failover_priority = s.number_or("failover_priority", 0..=1000, 0);
    let aside_count_max = s.number_or("old_data_count_max", 0..=100, 2);
    let aside_bytes_max = s.number_or("old_data_bytes_max", 0..=i64::MAX as u64, 0);
    // A member's hooks replace all of the node's; mixing the two would be surprising.
    let member_hooks = s.has("hooks").then(|| s.table("hooks"));
    let clean = s.is_clean();
    let spelling = s.spelling();
    let hooks = member_hooks.map_or_else(
        || hooks.clone(),
        |member_hooks| crate::member::hooks::read(member_hooks, problems),
    );
    s.finish(problems);
    if !clean {
        return None;
    }
    let (cluster, name, address, node) = (cluster?, name?, address?, node?);
    Some(MemberConfig {
        certificate_names: names,
        virtual_address,
        http_listen,
        listen_addresses: listen_addresses
            .unwrap_or_else(|| address.ip().map_or("*".to_owned(), |ip| ip.to_string())),
        data_dir: data_dir?,
        log_dir: log_dir
            .unwrap_or_else(|| node.data_dir.join("log").join(format!("{cluster}.{name}"))),
        bin_dir,
        adopt_config_dir,
        socket_dir: socket_dir
            .unwrap_or_else(|| node.run_dir.join(format!("{cluster}.{name}")).join("socket")),
        local_access,
        run_as,
        superuser_password_file,
        replication_password_file,
        rewind_password_file,
        fencing,
        tags,
        // Promoting a standby cluster adopts the data of its members.
        adopt: adopt || follow,
        follow,
        stream,
        failover_priority: i32::try_from(failover_priority).unwrap_or(i32::MAX),
        aside_count_max: narrow_u32(aside_count_max),
        aside_bytes_max,
        hooks,
        spelling,
        cluster,
        name,
        address,
    })
}
