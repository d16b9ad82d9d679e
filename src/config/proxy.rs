//! Section `[proxy]`, in a node's configuration or in a separate file on a proxy-only host.

mod pool;
pub(crate) mod settings;

use std::fmt;
use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::path::Path;

use quorate_host::fs;
use quorate_host::secret_file;
use quorate_types::{ClusterName, ZoneName};
use toml::Value;

use crate::parse::section::{Section, describe_type};
use crate::{
    Address, ConfigProblem, Consistency, Encryption, Error, LoginSettings, Network, PoolSettings,
    PrimaryReads, ServerEncryption, TlsFiles,
};

/// Settings of the proxy on this host.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ProxyConfig {
    /// Listen address of all proxy ports.
    pub listen: IpAddr,
    /// The zone of this host, from the top level of its file. Reads prefer standbys in it.
    pub zone: Option<ZoneName>,
    /// Maximum number of concurrent clients.
    pub clients_max: u64,
    /// Maximum number of concurrent sessions per user and cluster.
    pub user_clients_max: Option<u64>,
    /// Maximum number of concurrent connections per client address.
    pub address_clients_max: Option<u64>,
    /// Maximum number of pooled server connections per user, database and member.
    pub pool_size: u64,
    /// Further limits and timeouts of transaction pooling.
    pub pool: PoolSettings,
    /// Maximum time that a client of the proxy waits for a PostgreSQL server, in milliseconds.
    pub wait_ms: u64,
    /// Timeout for a client's startup packet and for its authentication, in milliseconds.
    pub login_ms: u64,
    /// Maximum time for which new transactions are held before a switchover, in milliseconds.
    pub drain_ms: u64,
    /// Time after which a replaced process disconnects its clients, in milliseconds.
    pub retire_ms: Option<u64>,
    /// Number of threads that serve clients; `None` for one per core.
    pub threads: Option<u64>,
    /// The certificate presented to TLS clients. Defaults to the one that the node generates; a
    /// proxy-only host has no default.
    pub certificate: Option<TlsFiles>,
    /// The client certificate with which the proxy logs in for clients that it has authenticated.
    pub login_certificate: Option<TlsFiles>,
    pub login: LoginSettings,
    /// Whether only TLS connections are accepted.
    pub encryption_required: bool,
    /// TLS mode for the proxy's connections to PostgreSQL servers.
    pub server_encryption: ServerEncryption,
    /// Load balancers that send a PROXY protocol header.
    pub proxy_protocol_from: Vec<Network>,
    /// The clusters to which the proxy routes connections.
    pub clusters: Vec<ProxyClusterConfig>,
}

/// One `[[proxy.cluster]]` section: the proxy's ports and routing options for one cluster.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ProxyClusterConfig {
    pub name: ClusterName,
    /// Port that routes to the primary.
    pub rw_port: Option<u16>,
    /// Port that routes to a standby.
    pub ro_port: Option<u16>,
    /// Port for transaction pooling on the primary.
    pub pool_port: Option<u16>,
    /// Port for transaction pooling with read/write splitting: standbys execute the reads.
    pub auto_port: Option<u16>,
    /// Scope of the read-your-writes guarantee on `auto_port` and `ro_port`.
    pub consistency: Consistency,
    /// Whether the proxy terminates TLS or passes it through.
    pub encryption: Encryption,
    /// Whether the proxy checks the cluster's `hba` rules against each client's own address and
    /// encryption.
    pub enforce_hba: bool,
    /// Whether the proxy determines the outcome of a commit that a failover has interrupted.
    pub resolve_commits: bool,
    /// Maximum lag, in bytes of WAL, of a standby that serves reads.
    pub lag_bytes_max: Option<u64>,
    /// Maximum replay lag, in milliseconds, of a standby that serves reads.
    pub lag_ms_max: Option<u64>,
    /// Whether the primary serves reads of `ro_port`.
    pub primary_reads: PrimaryReads,
}

/// Configuration of a proxy-only host, which runs no node.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ProxyHostConfig {
    pub proxy: ProxyConfig,
    /// Nodes from which the proxy gets its routes, as `host:port`.
    pub endpoints: Vec<String>,
    /// API credentials with which a proxy-only host fetches its routes from the nodes, if
    /// configured.
    pub key: Option<ApiCredentials>,
}

/// An API token, and the CA certificate that authenticates the nodes to which it is sent.
#[derive(Clone, PartialEq, Eq)]
pub struct ApiCredentials {
    /// The API token.
    pub key: String,
    /// The CA certificate, as PEM.
    pub authority: String,
}

impl fmt::Debug for ApiCredentials {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("HeldKey(hidden)")
    }
}

impl ProxyHostConfig {
    /// Reads and validates the file at `path`. Returns `None` if it is a node's configuration.
    ///
    /// # Errors
    /// As [`crate::Config::load`]. A file that holds an API token and is accessible to other users
    /// is refused.
    pub fn load(path: &Path) -> Result<Option<Self>, Error> {
        let read = |source| Error::Read { file: path.to_path_buf(), source };
        let text = fs::read_own_to_string(path).map_err(read)?;
        let found = Self::parse(&text, path)?;
        let is_private = secret_file::is_private(path, &fs::metadata(path).map_err(read)?);
        if found.as_ref().is_some_and(|host| host.key.is_some()) && !is_private {
            let hint = secret_file::hint(path);
            let problem = "the file contains an API token but has group or world access";
            let mut root = Section::new("", text.parse().unwrap_or_default());
            root.has("token");
            let problems = vec![ConfigProblem::new(root.key("token"), "", problem, hint)];
            return Err(Error::Invalid { file: path.to_path_buf(), problems });
        }
        Ok(found)
    }

    /// Parses and validates `text` as the contents of `file`. Returns `None` if it is a node's
    /// configuration.
    ///
    /// # Errors
    /// [`Error::Syntax`], or [`Error::Invalid`] with all problems at once.
    pub fn parse(text: &str, file: &Path) -> Result<Option<Self>, Error> {
        let mut table = crate::parse::read_table(text, file)?;
        if !table.contains_key("proxy") || table.contains_key("node") {
            return Ok(None);
        }
        // Handled separately: a certificate spans several lines, which other string options must
        // not.
        let authority = table.remove("authority");
        let mut problems = Vec::new();
        let mut root = Section::new("", table);
        root.has("authority");
        let key = root.text("token", "\"quorate.app.0123\"");
        let endpoints = root.texts("endpoints", "[\"10.0.0.1:7400\"]");
        if endpoints.is_empty() && root.is_clean() {
            let hint = "list the controllers as HOST:PORT";
            root.refuse("endpoints", "", "must list at least one controller", hint);
        }
        for endpoint in &endpoints {
            if let Err(error) = endpoint.parse::<Address>() {
                let hint = "use the format HOST:PORT";
                root.refuse("endpoints", format!("{endpoint:?}"), error.to_string(), hint);
            }
        }
        let key = match (key, authority) {
            (Some(key), Some(Value::String(authority))) => Some(ApiCredentials { key, authority }),
            (_, Some(other)) if !other.is_str() => {
                let problem = format!("must be a string, not {}", describe_type(&other));
                root.refuse(
                    "authority",
                    "",
                    problem,
                    "copy the CA certificate from the output of `hactl access add`",
                );
                None
            }
            (Some(_), None) => {
                let problem = "is required with an API token, to verify the nodes that the token is sent \
                     to";
                root.refuse(
                    "authority",
                    "",
                    problem,
                    "copy the CA certificate from the output of `hactl access add`",
                );
                None
            }
            _ => None,
        };
        let zone = root.parsed::<ZoneName>("zone", "\"eu-west-1a\"");
        let section = root.table("proxy");
        root.finish(&mut problems);
        let localhost = IpAddr::V4(Ipv4Addr::LOCALHOST);
        let base = file.parent().unwrap_or(Path::new(""));
        let proxy = read(section, localhost, zone, base, &mut problems);
        let lacks_certificate = |p: &ProxyConfig| {
            p.certificate.is_none()
                && p.clusters.iter().any(|c| c.encryption == Encryption::Terminate)
        };
        if proxy.as_ref().is_some_and(|p| p.encryption_required && lacks_certificate(p)) {
            let hint = "set certificate_file and key_file in [proxy]";
            let problem = "requires a TLS certificate";
            problems.push(ConfigProblem::new("proxy.encryption_required", "true", problem, hint));
        }
        if let Some(proxy) = &proxy {
            crate::validate::check_proxy_ports(
                proxy,
                &mut crate::validate::unique_ports(),
                &mut problems,
            );
        }
        if proxy.as_ref().is_some_and(|p| p.login_certificate.is_some()) {
            let problem = "requires a member on the proxy's host, to authenticate clients";
            let hint = "remove the option, or use the proxy of a node";
            problems.push(ConfigProblem::new("proxy.login_certificate_file", "", problem, hint));
        }
        let cannot_verify = |p: &ProxyConfig| {
            p.server_encryption == ServerEncryption::Verify && p.certificate.is_none()
        };
        if key.is_none() && proxy.as_ref().is_some_and(cannot_verify) {
            let hint = "copy token and authority from the output of `hactl access add`";
            let problem = "requires a CA certificate to verify the servers";
            problems.push(ConfigProblem::new("proxy.server_encryption", "verify", problem, hint));
        }
        match proxy {
            Some(proxy) if problems.is_empty() => Ok(Some(Self { proxy, endpoints, key })),
            _ => Err(Error::Invalid { file: file.to_path_buf(), problems }),
        }
    }
}

impl ProxyConfig {
    /// Returns each configured port with the name of its option.
    pub fn ports(&self) -> impl Iterator<Item = (String, u16)> {
        self.clusters.iter().flat_map(|cluster| {
            let key = |name: &str| format!("proxy.cluster[{}].{name}", cluster.name);
            let ports = [
                ("rw_port", cluster.rw_port),
                ("ro_port", cluster.ro_port),
                ("pool_port", cluster.pool_port),
                ("auto_port", cluster.auto_port),
            ];
            ports.into_iter().filter_map(move |(name, port)| Some((key(name), port?)))
        })
    }

    /// Returns warnings about unusable certificate files, which do not prevent startup.
    pub fn machine_warnings(&self) -> Vec<ConfigProblem> {
        [
            (&self.certificate, ["proxy.certificate_file", "proxy.key_file"]),
            (&self.login_certificate, ["proxy.login_certificate_file", "proxy.login_key_file"]),
        ]
        .into_iter()
        .filter_map(|(tls, keys)| Some(crate::validate::check_tls_files(tls.as_ref()?, keys)))
        .flatten()
        .collect()
    }

    /// Returns the socket address on which the proxy listens for `port`.
    pub fn address(&self, port: u16) -> SocketAddr {
        SocketAddr::new(self.listen, port)
    }
}

/// Reads the `[proxy]` section. `listen` is the default listen address.
pub(super) fn read(
    mut s: Section,
    listen: IpAddr,
    zone: Option<ZoneName>,
    base: &Path,
    problems: &mut Vec<ConfigProblem>,
) -> Option<ProxyConfig> {
    let listen = s.parsed::<IpAddr>("listen", "\"0.0.0.0\"").unwrap_or(listen);
    let clients_max = s.number_or("clients_max", 1..=1_000_000, 5000);
    let user_clients_max = s.number("user_clients_max", 1..=1_000_000);
    let address_clients_max = s.number("address_clients_max", 1..=1_000_000);
    let pool_size = s.number_or("pool_size", crate::proxy::pool::POOL_SIZE, 20);
    let pool = crate::proxy::pool::read(&mut s, problems);
    let wait_ms = s.number_or("wait_ms", 0..=600_000, 10_000);
    let login_ms = s.number_or("login_ms", 100..=600_000, 30_000);
    let drain_ms = s.number_or("drain_ms", 0..=60_000, 1000);
    let retire_ms = s.number("retire_ms", 0..=2_592_000_000);
    let threads = s.number("threads", 1..=256);
    let certificate = read_certificate(&mut s, ["certificate_file", "key_file"], base);
    let login_certificate =
        read_certificate(&mut s, ["login_certificate_file", "login_key_file"], base);
    let login = read_login(&mut s, base);
    let encryption_required = s.flag("encryption_required", false);
    let words = [
        ("disable", ServerEncryption::Disable),
        ("prefer", ServerEncryption::Prefer),
        ("verify", ServerEncryption::Verify),
    ];
    let server_encryption = s.choice("server_encryption", &words, ServerEncryption::Prefer);
    if login_certificate.is_some() && server_encryption == ServerEncryption::Disable {
        let problem = "cannot be combined with login_certificate_file, which requires TLS";
        s.refuse("server_encryption", "\"disable\"", problem, "remove server_encryption");
    }
    let proxy_protocol_from = read_networks(&mut s);
    let sections = s.tables("cluster");
    if sections.is_empty() && s.is_clean() {
        let hint = "add a [[proxy.cluster]] section with name and rw_port";
        s.refuse("cluster", "", "the proxy needs at least one cluster", hint);
    }
    let clean = s.is_clean();
    s.finish(problems);
    let read = sections.into_iter().map(|s| read_cluster(s, problems));
    let clusters: Option<Vec<_>> = read.collect::<Vec<_>>().into_iter().collect();
    let clusters = clusters.filter(|_| clean)?;
    Some(ProxyConfig {
        listen,
        zone,
        clients_max,
        user_clients_max,
        address_clients_max,
        pool_size,
        pool,
        wait_ms,
        login_ms,
        drain_ms,
        retire_ms,
        threads,
        certificate,
        login_certificate,
        login,
        encryption_required,
        server_encryption,
        proxy_protocol_from,
        clusters,
    })
}

fn read_login(s: &mut Section, base: &Path) -> LoginSettings {
    const METHODS: [&str; 5] = ["password", "ldap", "radius", "pam", "bsd"];
    /// A socket's path has at most 107 bytes, of which `/.s.PGSQL.65535` takes 15.
    const SOCKET_DIR_BYTES_MAX: usize = 92;
    let socket_dir = s.path("socket_dir", "\"/run/postgresql\"", base);
    if let Some(dir) = socket_dir.as_ref().filter(|d| d.as_os_str().len() > SOCKET_DIR_BYTES_MAX) {
        let hint = format!("use a path of at most {SOCKET_DIR_BYTES_MAX} bytes");
        s.refuse("socket_dir", dir.display().to_string(), "is too long for a Unix socket", hint);
    }
    let reuse_passwords = match s.has("reuse_passwords") {
        true => s.texts("reuse_passwords", "[\"ldap\", \"pam\"]"),
        false => LoginSettings::default().reuse_passwords,
    };
    for method in reuse_passwords.iter().filter(|method| !METHODS.contains(&method.as_str())) {
        let problem = "is not an authentication method with a cleartext password";
        let hint = format!("choose from {}", METHODS.join(", "));
        s.refuse("reuse_passwords", format!("{method:?}"), problem, hint);
    }
    LoginSettings { socket_dir, reuse_passwords }
}

fn read_certificate(
    s: &mut Section,
    [cert_option, key_option]: [&'static str; 2],
    base: &Path,
) -> Option<TlsFiles> {
    let cert = s.path(cert_option, "\"/etc/quorate/proxy.crt\"", base);
    let key = s.path(key_option, "\"/etc/quorate/proxy.key\"", base);
    match (cert, key) {
        (Some(cert), Some(key)) => Some(TlsFiles { cert, key }),
        (None, None) => None,
        (cert, _) => {
            let (missing, other) = match cert {
                Some(_) => (key_option, cert_option),
                None => (cert_option, key_option),
            };
            if s.is_clean() {
                let hint = "set both options; they may name the same file";
                s.refuse(missing, "", format!("is required with {other}"), hint);
            }
            None
        }
    }
}

fn read_networks(s: &mut Section) -> Vec<Network> {
    let mut networks = Vec::new();
    for text in s.texts("proxy_protocol_from", "[\"10.0.0.5\", \"10.1.0.0/16\"]") {
        match text.parse() {
            Ok(network) => networks.push(network),
            Err(problem) => {
                let hint = "list the IP addresses or CIDR ranges of your load balancers";
                s.refuse("proxy_protocol_from", format!("{text:?}"), problem, hint);
            }
        }
    }
    networks
}

fn read_cluster(mut s: Section, problems: &mut Vec<ConfigProblem>) -> Option<ProxyClusterConfig> {
    if let Some(name) = s.peek("name").map(str::to_owned) {
        s.rename(format!("proxy.cluster[{name}]"));
    }
    let name = s.required::<ClusterName>("name", "\"main\"");
    let mut port = |key| s.number(key, 1..=65_535).and_then(|port| u16::try_from(port).ok());
    let ports @ [rw_port, ro_port, pool_port, auto_port] =
        ["rw_port", "ro_port", "pool_port", "auto_port"].map(&mut port);
    if ports.iter().all(Option::is_none) && s.is_clean() {
        let hint = "set rw_port for connections to the primary, or ro_port for standbys";
        s.refuse(
            "rw_port",
            "",
            "one of rw_port, ro_port, pool_port and auto_port is required",
            hint,
        );
    }
    let lag_bytes_max = s.number("lag_bytes_max", 0..=i64::MAX as u64);
    let lag_ms_max = s.number("lag_ms_max", 0..=i64::MAX as u64);
    let words = [
        ("fallback", PrimaryReads::Fallback),
        ("always", PrimaryReads::Always),
        ("never", PrimaryReads::Never),
    ];
    let primary_reads = s.choice("primary_reads", &words, PrimaryReads::Fallback);
    let words = [("session", Consistency::Session), ("user", Consistency::User)];
    let consistency = s.choice("consistency", &words, Consistency::Session);
    let by_user = consistency == Consistency::User;
    if by_user && ro_port.is_some() && primary_reads == PrimaryReads::Never {
        let problem = "cannot be combined with consistency = \"user\", which reads from the primary until \
             a standby has replayed the user's last write";
        s.refuse("primary_reads", "\"never\"", problem, "remove primary_reads or consistency");
    }
    let words = [("terminate", Encryption::Terminate), ("pass", Encryption::Passthrough)];
    let encryption = s.choice("encryption", &words, Encryption::Terminate);
    let resolve_commits = s.flag("resolve_commits", false);
    for (key, is_set) in [
        ("pool_port", pool_port.is_some()),
        ("auto_port", auto_port.is_some()),
        ("consistency", by_user),
        ("resolve_commits", resolve_commits),
    ] {
        if is_set && encryption == Encryption::Passthrough {
            let problem =
                format!("cannot be combined with {key}, which requires the proxy to terminate TLS");
            s.refuse(
                "encryption",
                "\"pass\"",
                problem,
                format!("set encryption = \"terminate\", or remove {key}"),
            );
        }
    }
    let enforce_hba = s.flag("enforce_hba", true);
    let clean = s.is_clean();
    s.finish(problems);
    let name = name.filter(|_| clean)?;
    Some(ProxyClusterConfig {
        name,
        rw_port,
        ro_port,
        pool_port,
        auto_port,
        consistency,
        encryption,
        enforce_hba,
        resolve_commits,
        lag_bytes_max,
        lag_ms_max,
        primary_reads,
    })
}
