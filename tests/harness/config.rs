//! Generates the configuration files of a test cluster.

use std::fmt::Write as _;
use std::fs;
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};

use quorate_config::NewClusterOptions;
use quorate_testkit::majors;

use crate::address::{API_PORT, SQL_PORT};

/// Name of the cluster.
pub const CLUSTER: &str = "main";
/// Password of the superuser, which can connect only through the Unix socket.
pub const SUPERUSER_PASSWORD: &str = "a-superuser-of-tests";

/// Proxy port that routes to the primary.
pub const RW_PORT: u16 = 16_432;
/// Proxy port that routes to standbys.
pub const RO_PORT: u16 = 16_433;
/// Proxy port with transaction pooling.
pub const POOL_PORT: u16 = 16_434;
/// Proxy port with read/write splitting.
pub const AUTO_PORT: u16 = 16_435;

/// A line for `[raft]` that keeps leadership on the node of a primary for longer than any test.
const NO_TRANSFER: &str = "transfer_delay_ms = 86400000";

/// Options of a test cluster. The defaults are those of `hactl init`, except for the timing: a stall
/// of the machine causes no failover, and Raft leadership stays where it is.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Options {
    /// Name of the control plane.
    pub control_plane: &'static str,
    /// Number of nodes. By default each has a controller and a member.
    pub nodes: usize,
    /// Number of nodes, counted from the last, that only vote and have no member.
    pub witnesses: usize,
    /// Whether only the witnesses are controllers, so that member nodes have none.
    pub dedicated_controllers: bool,
    /// Lines for `[cluster.parameters]`.
    pub parameters: Vec<String>,
    pub max_connections: u32,
    pub shared_buffers_mb: u32,
    /// Whether failsafe has the product's default, instead of being off.
    pub failsafe: bool,
    pub early_failover: bool,
    /// Further lines for `[[cluster]]`.
    pub cluster: Vec<String>,
    /// Lines for `[[member]]`.
    pub member: Vec<String>,
    /// Lines for `[timing]`.
    pub timing: Vec<String>,
    /// Lines for `[raft]`.
    pub raft: Vec<String>,
    /// PGDATA within a node's directory.
    pub data_dir: &'static str,
    /// Whether each node has a proxy.
    pub proxies: bool,
    /// Whether to create the application role and the writers' table.
    pub prepared: bool,
    /// Names of the members, one letter each.
    pub member_names: &'static str,
    /// Zones of the nodes, one letter each; empty for none.
    pub zones: &'static str,
    /// Whether the daemons and `hactl` run in a mount namespace that hides the directories of other
    /// clusters.
    pub isolated: bool,
    /// PostgreSQL major version to start on, for tests of major upgrades. Each member's `bin_dir`
    /// then contains `{major}`, and [`Cluster::install_postgres`](crate::Cluster::install_postgres)
    /// adds further versions.
    pub major: Option<u32>,
}

impl Default for Options {
    fn default() -> Self {
        let (parameters, cluster, member) = (Vec::new(), Vec::new(), Vec::new());
        let nodes = 3;
        let NewClusterOptions { failsafe, early_failover } = NewClusterOptions::for_members(nodes);
        Self {
            control_plane: "test",
            nodes,
            witnesses: 0,
            dedicated_controllers: false,
            parameters,
            max_connections: 60,
            shared_buffers_mb: 16,
            cluster,
            member,
            failsafe,
            early_failover,
            timing: lines(&["ttl_ms = 10000", "suspect_ms = 8000"]),
            raft: lines(&["election_min_ms = 1000", "election_max_ms = 2000", NO_TRANSFER]),
            data_dir: "main",
            proxies: false,
            prepared: true,
            member_names: "abcdefghijklmnopqrstuvwxyz",
            zones: "",
            isolated: false,
            major: None,
        }
    }
}

impl Options {
    /// Returns exactly the options of `hactl init`, for benchmarks and for tests of the lease or of
    /// Raft leadership. A stall of two seconds then causes a failover, so such a test belongs to the
    /// group `lease` in `.config/nextest.toml`.
    pub fn shipped_timing() -> Self {
        Self { timing: Vec::new(), raft: Vec::new(), ..Self::default() }
    }

    /// Returns options that the programs of every release accept.
    pub fn released() -> Self {
        Self { early_failover: false, raft: Vec::new(), ..Self::default() }
    }

    /// Keeps PostgreSQL from freeing or reusing WAL, so that a [full disk](crate::SmallDisk) stays
    /// full.
    #[must_use]
    pub fn for_full_disks(mut self) -> Self {
        self.parameters.extend(lines(&["wal_keep_size = \"1GB\"", "wal_recycle = \"off\""]));
        self
    }

    pub(crate) fn moves_leadership(&self) -> bool {
        !self.raft.iter().any(|line| line == NO_TRANSFER)
    }

    /// Whether enough tests use these options to repay the stop and the copy for a template.
    pub(crate) fn is_common_shape(&self) -> bool {
        *self == Self { proxies: self.proxies, ..Self::default() }
    }

    /// Name of the member of node `i`, from 0.
    pub fn member_name(&self, i: usize) -> String {
        self.member_names.chars().nth(i).expect("the member index maps to a letter").to_string()
    }
}

fn lines(lines: &[&str]) -> Vec<String> {
    lines.iter().map(|line| (*line).to_owned()).collect()
}

/// Default name of the member of node `i`, from 0: `a`, `b`, ...
pub fn member_name(i: usize) -> String {
    Options::default().member_name(i)
}

/// Name of node `i`, from 0: `n1`, `n2`, ...
pub fn node_name(i: usize) -> String {
    format!("n{}", i + 1)
}

/// Writes the secrets and one configuration file per node into `dir`. `hosts` has the address of
/// each node.
pub fn write(dir: &Path, hosts: &[String], options: &Options) {
    let secret = quorate_types::hex::encode(random(32));
    write_file(&dir.join("secret"), &secret, 0o600);
    write_file(&dir.join("superuser"), SUPERUSER_PASSWORD, 0o600);
    for i in 0..hosts.len() {
        let mut options = options.clone();
        if let Some(major) = options.major {
            let root = install_root(dir, &node_name(i));
            majors::install(&root, major);
            options.member.insert(0, format!("bin_dir = \"{}\"", majors::template_in(&root)));
        }
        write_file(&dir.join(format!("{}.toml", node_name(i))), &text(i, hosts, &options), 0o644);
    }
}

/// Returns the directory with a node's PostgreSQL versions; see [`Options::major`].
pub(crate) fn install_root(dir: &Path, node: &str) -> PathBuf {
    dir.join(format!("{node}.postgresql"))
}

/// Writes a file and sets its mode.
pub fn write_file(path: &Path, content: &str, mode: u32) {
    fs::write(path, content).unwrap_or_else(|e| panic!("{}: {e}", path.display()));
    fs::set_permissions(path, fs::Permissions::from_mode(mode)).expect("chmod");
}

fn random(count: usize) -> Vec<u8> {
    use std::io::Read;
    let mut bytes = vec![0; count];
    let mut source = fs::File::open("/dev/urandom").expect("/dev/urandom");
    source.read_exact(&mut bytes).expect("/dev/urandom");
    bytes
}

/// Returns the `[proxy]` section for a node or a standalone proxy host.
pub fn proxy_section() -> String {
    format!(
        "\n[proxy]\n[[proxy.cluster]]\nname = \"{CLUSTER}\"\nrw_port = {RW_PORT}\nro_port = {RO_PORT}\n\
         pool_port = {POOL_PORT}\nauto_port = {AUTO_PORT}\n"
    )
}

/// Returns the `[timing]` section, or nothing if the test uses the defaults.
fn timing(options: &Options) -> String {
    match options.timing.is_empty() {
        true => String::new(),
        false => format!("[timing]\n{}\n", options.timing.join("\n")),
    }
}

/// Returns the configuration file of node `i`.
pub fn text(i: usize, hosts: &[String], options: &Options) -> String {
    let (node, member, host) = (node_name(i), options.member_name(i), &hosts[i]);
    let count = hosts.len() - options.witnesses;
    let votes = |j: usize| !options.dedicated_controllers || j >= count;
    let roles = match (votes(i), i < count) {
        (true, true) => "\"controller\", \"agent\"",
        (true, false) => "\"controller\"",
        (false, _) => "\"agent\"",
    };
    let (also, section) = match options.proxies {
        true => ("\"proxy\", ", proxy_section()),
        false => ("", String::new()),
    };
    let id = if votes(i) { format!("node_id = {}", i + 1) } else { String::new() };
    let mut out = format!(
        r#"control_plane = "{}"
secret_file = "secret"

[node]
name = "{node}"
roles = [{also}{roles}]
listen = "{host}:{API_PORT}"
data_dir = "{node}"

[raft]
{id}
{}
{section}"#,
        options.control_plane,
        options.raft.join("\n")
    );
    if let Some(zone) = options.zones.chars().nth(i) {
        out.insert_str(0, &format!("zone = \"{zone}\"\n"));
    }
    for (j, host) in hosts.iter().enumerate().filter(|(j, _)| votes(*j)) {
        let _ = write!(
            out,
            "\n[[controller]]\nid = {}\nname = \"{}\"\naddress = \"{host}:{API_PORT}\"\n",
            j + 1,
            node_name(j)
        );
    }
    let members: Vec<String> =
        (0..count).map(|j| format!("\"{}\"", options.member_name(j))).collect();
    let _ = write!(
        out,
        r#"
{timing}
[[cluster]]
name = "{CLUSTER}"
bootstrap_members = [{}]
hba = ["host all all 127.0.0.0/8 scram-sha-256", "host all all 10.0.0.0/8 scram-sha-256"]
{}

[cluster.parameters]
shared_buffers = "{shared_buffers_mb}MB"
max_connections = {max_connections}
log_line_prefix = "%m [%p] "
{}
"#,
        members.join(", "),
        cluster_lines(options),
        options.parameters.join("\n"),
        timing = timing(options),
        shared_buffers_mb = options.shared_buffers_mb,
        max_connections = options.max_connections,
    );
    if i < count {
        let bin_dir = crate::given_bin_dir().filter(|_| options.major.is_none());
        let bin_dir = bin_dir.map(|dir| format!("bin_dir = \"{}\"", dir.display()));
        let _ = write!(
            out,
            r#"
[[member]]
cluster = "{CLUSTER}"
name = "{member}"
address = "{host}:{SQL_PORT}"
data_dir = "{node}/{}"
superuser_password_file = "superuser"
{}
{}
"#,
            options.data_dir,
            bin_dir.unwrap_or_default(),
            options.member.join("\n"),
        );
    }
    out
}

/// Returns the lines of `[[cluster]]`. Like `hactl init`, it omits what the parser chooses anyway.
fn cluster_lines(options: &Options) -> String {
    let mut lines = Vec::new();
    lines.extend((!options.failsafe).then(|| "failsafe = false".to_owned()));
    lines.extend(options.early_failover.then(|| "early_failover = true".to_owned()));
    // These come last, because they may open a subtable.
    lines.extend_from_slice(&options.cluster);
    lines.join("\n")
}
