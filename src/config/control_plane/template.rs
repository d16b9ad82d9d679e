//! Derives the settings of a new node from the configuration file of an existing one.
//!
//! Everything is copied except what identifies the node or singles out its members. Working on the
//! TOML table rather than on [`Config`] keeps defaults unset, and covers options added later.

use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::path::{Path, PathBuf};

use toml::{Table, Value};

use crate::member::custom_tags::BUILT_IN_TAGS;
use crate::options::{FileKind, SECTIONS};
use crate::{Address, Config, Error};

/// Top-level options that the join file supplies.
const IDENTITY: [&str; 6] =
    ["control_plane", "secret_file", "zone", "raft", "timing", "controller"];
/// Member options besides the built-in tags that apply to one member only.
const INDIVIDUAL_OPTIONS: [&str; 2] = ["adopt", "tags"];
/// Options with a directory that only one node may use.
const OWN_DIRS: [(&str, &str); 5] = [
    ("node", "data_dir"),
    ("node", "run_dir"),
    ("member", "data_dir"),
    ("member", "log_dir"),
    ("member", "socket_dir"),
];
/// Options with a file that is the same on all nodes, and that the join file therefore carries.
const SHARED_FILES: [(&str, &str); 8] = [
    ("member", "superuser_password_file"),
    ("member", "replication_password_file"),
    ("member", "rewind_password_file"),
    ("member.stream", "password_file"),
    ("backup", "key_file"),
    ("backup.repository", "secret_file"),
    ("backup.repository", "proxy_secret_file"),
    ("backup.repository", "ca_file"),
];
/// Options with a program, certificate or private key that the operator installs on each host.
const HOST_FILES: [(&str, &str); 10] = [
    ("hooks", "on_role_change"),
    ("hooks", "before_promotion"),
    ("hooks", "after_bootstrap"),
    ("member.hooks", "on_role_change"),
    ("member.hooks", "before_promotion"),
    ("member.hooks", "after_bootstrap"),
    ("tls", "cert"),
    ("tls", "key"),
    ("proxy", "certificate_file"),
    ("proxy", "key_file"),
];

/// The configuration file of an existing node.
#[derive(Debug, Clone)]
pub struct NodeTemplate {
    table: Table,
    pub config: Config,
}

/// The values in which a new node differs from its template.
#[derive(Debug, Clone)]
pub struct NewNode {
    pub name: String,
    pub address: Address,
    pub has_members: bool,
    pub has_proxy: bool,
    /// Name of its members. Defaults to the node's name.
    pub member: Option<String>,
    pub postgres_port: Option<u16>,
    pub pgdata: Option<PathBuf>,
}

impl NodeTemplate {
    /// Parses `text` as the contents of `file`.
    ///
    /// # Errors
    /// As [`Config::parse`].
    pub fn parse(text: &str, file: &Path) -> Result<Self, Error> {
        let config = Config::parse(text, file)?;
        let mut table = crate::parse::read_table(text, file)?;
        table.iter_mut().for_each(|(_, value)| crate::parse::environment::escape(value));
        // Parents come first, so a renamed section is found under its current name.
        for section in SECTIONS.iter().filter(|section| section.file == FileKind::Node) {
            for found in sections_mut(&mut table, section.path) {
                for option in section.options {
                    if let Some(value) = option.former.and_then(|former| found.remove(former)) {
                        found.insert(option.name.to_owned(), value);
                    }
                }
            }
        }
        Ok(Self { table, config })
    }

    /// Returns the top-level options that every node of the control plane shares.
    pub fn common_settings(&self) -> Table {
        let mut table = self.table.clone();
        table.retain(|key, value| !IDENTITY.contains(&key) && !is_section(value));
        table
    }

    /// Returns the new node's settings, without the options that the join file supplies.
    pub fn settings_for(&self, new: &NewNode) -> Table {
        let mut table = self.table.clone();
        table.retain(|key, _| match key {
            "cluster" | "member" | "backup" | "hooks" => new.has_members,
            "proxy" => new.has_proxy,
            other => !IDENTITY.contains(&other),
        });
        // A host that rejoins from its own file keeps its members as they are.
        let is_same_node = self.config.node.name.as_str() == new.name;
        self.rename_dirs(&mut table, new);
        for node in sections_mut(&mut table, "node") {
            node.retain(|key, _| !matches!(key, "name" | "roles" | "advertise"));
            let ip = listen_ip(self.config.node.listen.ip(), new);
            node.insert("listen".to_owned(), text(SocketAddr::new(ip, new.address.port())));
        }
        if let (Some(Value::Array(members)), false) = (table.get_mut("member"), is_same_node) {
            let mut clusters = std::collections::BTreeSet::new();
            members.retain(|member| clusters.insert(member.get("cluster").map(Value::to_string)));
        }
        for member in sections_mut(&mut table, "member") {
            if !is_same_node {
                member.retain(|key, _| {
                    !BUILT_IN_TAGS.contains(&key) && !INDIVIDUAL_OPTIONS.contains(&key)
                });
            }
            if new.member.is_some() || !is_same_node {
                member.insert("name".to_owned(), text(new.member.as_ref().unwrap_or(&new.name)));
            }
            self.move_member(member, new);
        }
        for http in sections_mut(&mut table, "http") {
            move_listener(http, "listen", new);
            self.remove_own_names(http, "names", new);
        }
        for proxy in sections_mut(&mut table, "proxy") {
            move_listener(proxy, "listen", new);
        }
        table
    }

    /// Gives a member the new node's address, port and data directory.
    fn move_member(&self, member: &mut Table, new: &NewNode) {
        let old = member.get("address").and_then(|value| value.as_str()?.parse::<Address>().ok());
        let Some(old) = old else { return };
        let address = new.address.to_string();
        let host = address.rsplit_once(':').map_or("", |(host, _)| host);
        let port = new.postgres_port.unwrap_or(old.port());
        member.insert("address".to_owned(), text(format!("{host}:{port}")));
        if let Some(Value::String(list)) = member.get_mut("listen_addresses") {
            let own = [old.host(), self.config.node.advertise.host()];
            let hosts = list.split(',').map(str::trim);
            let moved: Vec<_> = hosts
                .map(|host| if own.contains(&host) { new.address.host() } else { host })
                .collect();
            *list = moved.join(",");
        }
        move_listener(member, "http_listen", new);
        self.remove_own_names(member, "certificate_names", new);
        if let Some(pgdata) = &new.pgdata {
            member.insert("data_dir".to_owned(), text(pgdata.display()));
        }
    }

    /// Removes the template's own host names from a list, and keeps those of a shared service.
    fn remove_own_names(&self, section: &mut Table, key: &str, new: &NewNode) {
        let node = &self.config.node;
        let is_own = |name: &str| {
            name == node.advertise.host() || name.split('.').next() == Some(node.name.as_str())
        };
        if let (Some(Value::Array(names)), false) =
            (section.get_mut(key), node.name.as_str() == new.name)
        {
            names.retain(|name| !name.as_str().is_some_and(is_own));
        }
    }

    /// Replaces the template's name in directories such as `/srv/n1/main`.
    fn rename_dirs(&self, table: &mut Table, new: &NewNode) {
        let old = self.config.node.name.as_str();
        // The package's own directories keep their names.
        let is_name = |part: &str| part == old && part != "quorate";
        for_each_value(table, &OWN_DIRS, |dir| {
            let parts =
                dir.split('/').map(|part| if is_name(part) { new.name.as_str() } else { part });
            *dir = parts.collect::<Vec<_>>().join("/");
        });
    }
}

/// Returns the paths, as written, of the files that `settings` shares with the other nodes.
pub fn shared_files(settings: &Table) -> Vec<String> {
    values(settings, &SHARED_FILES)
}

/// Returns the paths, as written, of the programs and certificates that `settings` names.
pub fn host_files(settings: &Table) -> Vec<String> {
    values(settings, &HOST_FILES)
}

/// Moves the directories inside `old`, the template's `node.data_dir`, to `new`.
pub(super) fn move_data_dir(settings: &mut Table, old: &Path, new: &Path) {
    for_each_value(settings, &OWN_DIRS, |dir| {
        if let Ok(rest) = Path::new(dir.as_str()).strip_prefix(old) {
            *dir = new
                .components()
                .chain(rest.components())
                .collect::<PathBuf>()
                .display()
                .to_string();
        }
    });
}

/// Checks whether a value is written as `[section]` or `[[section]]`.
pub(super) fn is_section(value: &Value) -> bool {
    value.is_table() || value.as_array().is_some_and(|items| items.iter().any(Value::is_table))
}

fn values(settings: &Table, options: &[(&str, &str)]) -> Vec<String> {
    let mut found = Vec::new();
    for_each_value(&mut settings.clone(), options, |value| found.push(value.clone()));
    found.sort();
    found.dedup();
    found
}

fn for_each_value(table: &mut Table, options: &[(&str, &str)], mut visit: impl FnMut(&mut String)) {
    for (path, key) in options {
        for section in sections_mut(table, path) {
            if let Some(Value::String(value)) = section.get_mut(*key) {
                visit(value);
            }
        }
    }
}

/// Returns every table at a dotted path, which may lead through arrays of tables.
fn sections_mut<'a>(table: &'a mut Table, path: &str) -> Vec<&'a mut Table> {
    if path.is_empty() {
        return vec![table];
    }
    let (first, rest) = path.split_once('.').unwrap_or((path, ""));
    match table.get_mut(first) {
        Some(Value::Table(section)) => sections_mut(section, rest),
        Some(Value::Array(items)) => {
            let sections = items.iter_mut().filter_map(Value::as_table_mut);
            sections.flat_map(|section| sections_mut(section, rest)).collect()
        }
        _ => Vec::new(),
    }
}

fn text(value: impl ToString) -> Value {
    Value::String(value.to_string())
}

/// Returns the address on which the new node listens where the template listens on `old`.
fn listen_ip(old: IpAddr, new: &NewNode) -> IpAddr {
    let is_local_only = old.is_loopback() && !new.address.is_loopback();
    match new.address.ip() {
        Some(IpAddr::V6(_)) if old == Ipv4Addr::UNSPECIFIED => {
            std::net::Ipv6Addr::UNSPECIFIED.into()
        }
        _ if old.is_unspecified() || is_local_only => old,
        Some(ip) => ip,
        None => Ipv4Addr::UNSPECIFIED.into(),
    }
}

/// Moves an option of the form `IP` or `IP:PORT` to the new node.
fn move_listener(section: &mut Table, key: &str, new: &NewNode) {
    let Some(Value::String(value)) = section.get_mut(key) else { return };
    if let Ok(old) = value.parse::<SocketAddr>() {
        *value = SocketAddr::new(listen_ip(old.ip(), new), old.port()).to_string();
    } else if let Ok(old) = value.parse() {
        *value = listen_ip(old, new).to_string();
    }
}

#[cfg(test)]
mod tests;
