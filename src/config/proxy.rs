//! The section `[proxy]`: in the file of a node, or in one of its own on a host without a node.

use std::fmt;
use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::os::unix::fs::MetadataExt as _;
use std::path::Path;

use crate::{Consistency, Encryption, Network, PoolSettings, PrimaryReads, ServerEncryption};
use quorate_types::ClusterName;
use toml::{Table, Value};

use crate::reader::{Section, kind};
use crate::{Address, Error, Problem, Tls};

/// The way of clients to PostgreSQL on this host.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Proxy {
    /// Address of all its ports.
    pub listen: IpAddr,
    /// Most clients at a time.
    pub clients_max: u64,
    /// Most sessions of one user in one cluster at a time.
    pub user_clients_max: Option<u64>,
    /// Most connections from one address at a time.
    pub address_clients_max: Option<u64>,
    /// Most shared servers of one user and database at each member.
    pub pool_size: u64,
    /// Further limits and timeouts of transaction pooling.
    pub pool: PoolSettings,
    /// Longest wait of a client for a server, in milliseconds.
    pub wait_ms: u64,
    /// Longest time for a client's first packet, and for its login, in milliseconds.
    pub login_ms: u64,
    /// Longest time for which new transactions wait before a switchover, in milliseconds.
    pub drain_ms: u64,
    /// How many threads serve clients; `None` for one a core.
    pub threads: Option<u64>,
    /// The certificate that clients are shown who encrypt. Without, it is the one that the node makes, and there is
    /// none on a host without a node.
    pub certificate: Option<Tls>,
    /// Whether only encrypted connections are taken.
    pub encryption_required: bool,
    /// Whether the way to servers is encrypted.
    pub server_encryption: ServerEncryption,
    /// Load balancers that say first whose connection they pass on.
    pub proxy_protocol_from: Vec<Network>,
    /// The clusters that it leads to.
    pub clusters: Vec<ProxyCluster>,
}

/// One `[[proxy.cluster]]`.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ProxyCluster {
    /// Its name.
    pub name: ClusterName,
    /// The port that leads to the primary.
    pub rw_port: Option<u16>,
    /// The port that leads to a standby.
    pub ro_port: Option<u16>,
    /// The port whose clients share servers of the primary.
    pub pool_port: Option<u16>,
    /// The same, where standbys carry out what only reads.
    pub auto_port: Option<u16>,
    /// Whose writes a client of `auto_port` and `ro_port` sees at least.
    pub consistency: Consistency,
    /// With whom clients encrypt.
    pub encryption: Encryption,
    /// Whether the proxy checks the cluster's `hba` rules against each client's own address and encryption.
    pub enforce_hba: bool,
    /// Most bytes of the log that a standby may lack for reads.
    pub lag_bytes_max: Option<u64>,
    /// How old what a standby shows may be, in milliseconds.
    pub lag_ms_max: Option<u64>,
    /// Whether the primary serves reads of `ro_port`.
    pub primary_reads: PrimaryReads,
}

/// A proxy on a host without a node.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ProxyHost {
    /// What it does.
    pub proxy: Proxy,
    /// Nodes to ask where the servers are, `host:port`.
    pub endpoints: Vec<String>,
    /// What it shows them, where it has a key.
    pub key: Option<HeldKey>,
}

/// A key of the control API, and the certificate by which nodes are known that it is shown to.
#[derive(Clone, PartialEq, Eq)]
pub struct HeldKey {
    /// The key.
    pub key: String,
    /// The certificate, as PEM.
    pub authority: String,
}

impl fmt::Debug for HeldKey {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("HeldKey(hidden)")
    }
}

impl ProxyHost {
    /// Reads and validates the file at `path`; `None` where it is the file of a node.
    ///
    /// # Errors
    /// As [`crate::Config::load`]. A file with a key that others may read is refused.
    pub fn load(path: &Path) -> Result<Option<Self>, Error> {
        let read = |source| Error::Read { file: path.to_path_buf(), source };
        let text = std::fs::read_to_string(path).map_err(read)?;
        let found = Self::parse(&text, path)?;
        let mode = std::fs::metadata(path).map_err(read)?.mode();
        if found.as_ref().is_some_and(|host| host.key.is_some()) && mode & 0o077 != 0 {
            let mend = format!("run: chmod 0600 {}", path.display());
            let problem = "stands in a file that others may read";
            let problems = vec![Problem::new("key", "", problem, mend)];
            return Err(Error::Invalid { file: path.to_path_buf(), problems });
        }
        Ok(found)
    }

    /// Validates `text`, which stands in the file `file`; `None` where it is the file of a node.
    ///
    /// # Errors
    /// [`Error::Syntax`], or [`Error::Invalid`] with all problems at once.
    pub fn parse(text: &str, file: &Path) -> Result<Option<Self>, Error> {
        let mut table: Table = text.parse().map_err(|e| crate::syntax(file, text, &e))?;
        if !table.contains_key("proxy") || table.contains_key("node") {
            return Ok(None);
        }
        // A certificate has several lines, which no other text may have.
        let authority = table.remove("authority");
        let mut problems = Vec::new();
        let mut root = Section::new("", table);
        root.has("authority");
        let key = root.text("key", "\"quorate.app.0123\"");
        let endpoints = root.texts("endpoints", "[\"10.0.0.1:7400\"]");
        if endpoints.is_empty() && root.is_clean() {
            let mend = "add endpoints = [\"10.0.0.1:7400\"], the controllers that it is to ask";
            root.refuse("endpoints", "", "names no node", mend);
        }
        for endpoint in &endpoints {
            if let Err(error) = endpoint.parse::<Address>() {
                let mend = "write host:port";
                root.refuse("endpoints", format!("{endpoint:?}"), error.to_string(), mend);
            }
        }
        let key = match (key, authority) {
            (Some(key), Some(Value::String(authority))) => Some(HeldKey { key, authority }),
            (_, Some(other)) if !other.is_str() => {
                let problem = format!("is {}, and a text is needed", kind(&other));
                root.refuse("authority", "", problem, "copy it from `hactl access add`");
                None
            }
            (Some(_), None) => {
                let problem = "is missing beside key: without it the key could be shown to anybody";
                root.refuse("authority", "", problem, "copy it from `hactl access add`");
                None
            }
            _ => None,
        };
        let section = root.table("proxy");
        root.finish(&mut problems);
        let here = IpAddr::V4(Ipv4Addr::LOCALHOST);
        let base = file.parent().unwrap_or(Path::new(""));
        let proxy = read(section, here, base, &mut problems);
        let lacks_certificate = |p: &Proxy| {
            p.certificate.is_none()
                && p.clusters.iter().any(|c| c.encryption == Encryption::Terminate)
        };
        if proxy.as_ref().is_some_and(|p| p.encryption_required && lacks_certificate(p)) {
            let mend = "add certificate_file and key_file, or leave it out";
            let problem = "cannot hold: there is no certificate to encrypt with";
            problems.push(Problem::new("proxy.encryption_required", "true", problem, mend));
        }
        if let Some(proxy) = &proxy {
            crate::check::proxy_ports(proxy, &mut crate::check::ports(), &mut problems);
        }
        let is_blind =
            |p: &Proxy| p.server_encryption == ServerEncryption::Verify && p.certificate.is_none();
        if key.is_none() && proxy.as_ref().is_some_and(is_blind) {
            let mend = "copy key and authority from `hactl access add`";
            let problem = "cannot hold: there is no authority by which servers are known";
            problems.push(Problem::new("proxy.server_encryption", "verify", problem, mend));
        }
        match proxy {
            Some(proxy) if problems.is_empty() => Ok(Some(Self { proxy, endpoints, key })),
            _ => Err(Error::Invalid { file: file.to_path_buf(), problems }),
        }
    }
}

impl Proxy {
    /// Every port with the key that gives it.
    pub(super) fn ports(&self) -> impl Iterator<Item = (String, u16)> {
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

    /// What this machine lacks, and the proxy starts without.
    pub fn machine_warnings(&self) -> Vec<Problem> {
        let keys = ["proxy.certificate_file", "proxy.key_file"];
        let certificate = self.certificate.iter();
        certificate.flat_map(|tls| crate::check::absent_files(tls, keys)).collect()
    }

    /// Where a port listens.
    pub fn address(&self, port: u16) -> SocketAddr {
        SocketAddr::new(self.listen, port)
    }
}

/// Reads the section. It listens on `listen` where it does not say.
pub(super) fn read(
    mut s: Section,
    listen: IpAddr,
    base: &Path,
    problems: &mut Vec<Problem>,
) -> Option<Proxy> {
    let listen = s.parsed::<IpAddr>("listen", "\"0.0.0.0\"").unwrap_or(listen);
    let clients_max = s.number_or("clients_max", 1..=1_000_000, 5000);
    let user_clients_max = s.number("user_clients_max", 1..=1_000_000);
    let address_clients_max = s.number("address_clients_max", 1..=1_000_000);
    let pool_size = s.number_or("pool_size", crate::pool::POOL_SIZE, 20);
    let pool = crate::pool::read(&mut s, problems);
    let wait_ms = s.number_or("wait_ms", 0..=600_000, 10_000);
    let login_ms = s.number_or("login_ms", 100..=600_000, 30_000);
    let drain_ms = s.number_or("drain_ms", 0..=60_000, 1000);
    let threads = s.number("threads", 1..=256);
    let certificate = read_certificate(&mut s, base);
    let encryption_required = s.flag("encryption_required", false);
    let words = [
        ("disable", ServerEncryption::Disable),
        ("prefer", ServerEncryption::Prefer),
        ("verify", ServerEncryption::Verify),
    ];
    let server_encryption = s.word("server_encryption", &words, ServerEncryption::Prefer);
    let proxy_protocol_from = read_networks(&mut s);
    let sections = s.tables("cluster");
    if sections.is_empty() && s.is_clean() {
        let mend = "add a section [[proxy.cluster]] with name and rw_port";
        s.refuse("cluster", "", "is missing: there is nothing to lead to", mend);
    }
    let clean = s.is_clean();
    s.finish(problems);
    let read = sections.into_iter().map(|s| read_cluster(s, problems));
    let clusters: Option<Vec<_>> = read.collect::<Vec<_>>().into_iter().collect();
    let clusters = clusters.filter(|_| clean)?;
    Some(Proxy {
        listen,
        clients_max,
        user_clients_max,
        address_clients_max,
        pool_size,
        pool,
        wait_ms,
        login_ms,
        drain_ms,
        threads,
        certificate,
        encryption_required,
        server_encryption,
        proxy_protocol_from,
        clusters,
    })
}

fn read_certificate(s: &mut Section, base: &Path) -> Option<Tls> {
    let cert = s.path("certificate_file", "\"/etc/quorate/proxy.crt\"", base);
    let key = s.path("key_file", "\"/etc/quorate/proxy.key\"", base);
    match (cert, key) {
        (Some(cert), Some(key)) => Some(Tls { cert, key }),
        (None, None) => None,
        (cert, _) => {
            let (missing, other) = match cert {
                Some(_) => ("key_file", "certificate_file"),
                None => ("certificate_file", "key_file"),
            };
            if s.is_clean() {
                let mend = "give both; they may be the same file";
                s.refuse(missing, "", format!("is missing beside {other}"), mend);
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
                let mend = "write the address of a load balancer, or a range such as 10.1.0.0/16";
                s.refuse("proxy_protocol_from", format!("{text:?}"), problem, mend);
            }
        }
    }
    networks
}

fn read_cluster(mut s: Section, problems: &mut Vec<Problem>) -> Option<ProxyCluster> {
    if let Some(name) = s.peek("name").map(str::to_owned) {
        s.rename(format!("proxy.cluster[{name}]"));
    }
    let name = s.required::<ClusterName>("name", "\"main\"");
    let mut port = |key| s.number(key, 1..=65_535).and_then(|port| u16::try_from(port).ok());
    let ports @ [rw_port, ro_port, pool_port, auto_port] =
        ["rw_port", "ro_port", "pool_port", "auto_port"].map(&mut port);
    if ports.iter().all(Option::is_none) && s.is_clean() {
        let mend = "add rw_port = 6432, ro_port = 6433, or both";
        s.refuse("rw_port", "", "is missing, and so are ro_port, pool_port and auto_port", mend);
    }
    let lag_bytes_max = s.number("lag_bytes_max", 0..=i64::MAX as u64);
    let lag_ms_max = s.number("lag_ms_max", 0..=i64::MAX as u64);
    let words = [
        ("fallback", PrimaryReads::Fallback),
        ("always", PrimaryReads::Always),
        ("never", PrimaryReads::Never),
    ];
    let primary_reads = s.word("primary_reads", &words, PrimaryReads::Fallback);
    let words = [("session", Consistency::Session), ("user", Consistency::User)];
    let consistency = s.word("consistency", &words, Consistency::Session);
    let by_user = consistency == Consistency::User;
    if by_user && ro_port.is_some() && primary_reads == PrimaryReads::Never {
        let problem = "cannot hold with consistency = \"user\": the primary reads while no standby has the last write";
        s.refuse("primary_reads", "\"never\"", problem, "leave one of the two out");
    }
    let words = [("terminate", Encryption::Terminate), ("pass", Encryption::Pass)];
    let encryption = s.word("encryption", &words, Encryption::Terminate);
    for (key, is_set) in [
        ("pool_port", pool_port.is_some()),
        ("auto_port", auto_port.is_some()),
        ("consistency", by_user),
    ] {
        if is_set && encryption == Encryption::Pass {
            let problem =
                format!("cannot hold with {key}, for which the proxy has to read what clients say");
            s.refuse(
                "encryption",
                "\"pass\"",
                problem,
                format!("write \"terminate\", or leave {key} out"),
            );
        }
    }
    let enforce_hba = s.flag("enforce_hba", true);
    let clean = s.is_clean();
    s.finish(problems);
    let name = name.filter(|_| clean)?;
    Some(ProxyCluster {
        name,
        rw_port,
        ro_port,
        pool_port,
        auto_port,
        consistency,
        encryption,
        enforce_hba,
        lag_bytes_max,
        lag_ms_max,
        primary_reads,
    })
}
