//! Generates the configuration files of a test cluster.

use std::fmt::Write as _;
use std::fs;
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};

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

/// A line for [`Options::cluster`] that leaves failsafe at the product's default.
pub const DEFAULT_FAILSAFE: &str = "# failsafe has its default";

/// Options of a test cluster.
#[derive(Debug, Clone)]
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
    /// Lines for `[[cluster]]`. Failsafe is off unless one of them mentions it.
    pub cluster: Vec<String>,
    /// Lines for `[[member]]`.
    pub member: Vec<String>,
    /// Lines for `[timing]`.
    pub timing: Vec<String>,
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
        let (timing, data_dir) = (Vec::new(), "main");
        Self {
            control_plane: "test",
            nodes: 3,
            witnesses: 0,
            dedicated_controllers: false,
            parameters,
            cluster,
            member,
            timing,
            data_dir,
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
    /// Returns the default options with a long lease, for tests whose subject is not the lease.
    /// With the default one, a stall of two seconds causes a failover.
    pub fn long_lease() -> Self {
        Self { timing: restart_timing(), ..Self::default() }
    }

    /// Name of the member of node `i`, from 0.
    pub fn member_name(&self, i: usize) -> String {
        self.member_names.chars().nth(i).expect("the member index maps to a letter").to_string()
    }
}

/// Returns `[timing]` lines with a lease that outlasts a daemon restart on a slow machine.
pub fn restart_timing() -> Vec<String> {
    vec!["ttl_ms = 10000".to_owned(), "suspect_ms = 8000".to_owned()]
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
{section}"#,
        options.control_plane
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
[[cluster]]
name = "{CLUSTER}"
bootstrap_members = [{}]
hba = ["host all all 127.0.0.0/8 scram-sha-256", "host all all 10.0.0.0/8 scram-sha-256"]
{}

{}
[cluster.parameters]
shared_buffers = "16MB"
max_connections = 60
log_line_prefix = "%m [%p] "
{}
"#,
        members.join(", "),
        cluster_lines(options),
        timing(options),
        options.parameters.join("\n"),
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

/// Returns the lines of `[[cluster]]`. Many tests stop a primary by taking its controllers away, so
/// failsafe is opt-in.
fn cluster_lines(options: &Options) -> String {
    let lines = options.cluster.join("\n");
    if lines.contains("failsafe") { lines } else { format!("failsafe = false\n{lines}") }
}
