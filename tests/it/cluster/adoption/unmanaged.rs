//! Unmanaged PostgreSQL servers for adoption tests, created by `initdb` or Debian's
//! `pg_createcluster`.

use std::path::{Path, PathBuf};
use std::process::Command;

use quorate_harness::{Cluster, Node, postgres_program};

const INSTALL_HINT: &str = "run a tool from the package postgresql-common";
/// The rules of a test cluster. An adoption is refused unless the server has them too.
pub const CLUSTER_RULES: &str =
    "host all all 127.0.0.0/8 scram-sha-256\nhost all all 10.0.0.0/8 scram-sha-256\n";
/// Name prefix of test clusters.
const PREFIX: &str = "quoratetest";

/// Runs a PostgreSQL program as the `postgres` user, with the groups needed to read Debian's TLS
/// key.
pub fn postgres(program: &str, arguments: &[&str]) -> String {
    let mut command = Command::new("setpriv");
    command.args(["--reuid=postgres", "--regid=postgres", "--init-groups"]);
    command.arg(postgres_program(program)).args(arguments).current_dir("/tmp");
    command.env("LC_ALL", "C.UTF-8").env("HOME", "/nonexistent");
    let output = command.output().expect("run a PostgreSQL program");
    let text = String::from_utf8_lossy(&output.stdout).into_owned();
    let stderr = String::from_utf8_lossy(&output.stderr).into_owned();
    assert!(output.status.success(), "{program} {arguments:?}: {text}{stderr}");
    text
}

pub fn path(path: &Path) -> &str {
    path.to_str().expect("UTF-8")
}

/// An unmanaged server in a data directory that a node will adopt.
pub struct UnmanagedServer<'a> {
    node: &'a Node,
    /// Directory of the server's socket and log.
    pub socket: String,
    debian: Option<&'a DebianCluster>,
}

impl<'a> UnmanagedServer<'a> {
    pub fn prepare_dirs(cluster: &Cluster, node: &'a Node) -> Self {
        quorate_testkit::Capability::Root.require();
        let socket = cluster.dir().join(format!("old-{}", node.name));
        for dir in [&node.state_dir(), &socket] {
            std::fs::create_dir_all(dir).expect("mkdir");
            let chown = Command::new("chown").arg("postgres:postgres").arg(dir).status();
            assert!(chown.expect("chown").success());
        }
        UnmanagedServer { node, socket: path(&socket).to_owned(), debian: None }
    }

    /// Creates a server with `initdb`, with custom settings and HBA rules.
    pub fn create(cluster: &Cluster, node: &'a Node) -> Self {
        let old = Self::prepare_dirs(cluster, node);
        let dir = node.data_dir();
        postgres("initdb", &["-A", "trust", "-U", "postgres", "-kN", "-D", path(&dir)]);
        configure(&dir);
        old
    }

    /// Creates a server with `pg_createcluster`, with its configuration in Debian's location.
    pub fn create_debian(cluster: &Cluster, node: &'a Node, debian: &'a DebianCluster) -> Self {
        let old = Self { debian: Some(debian), ..Self::prepare_dirs(cluster, node) };
        let (data, log) = (node.data_dir(), format!("{}/log", old.socket));
        let places = ["-d", path(&data), "-s", &old.socket, "-l", &log, "-p", "5433"];
        let mut command = Command::new("pg_createcluster");
        command.args(["-u", "postgres", "--start-conf=auto"]);
        command.args(places).args([
            "15",
            &debian.name,
            "--",
            "-A",
            "trust",
            "-U",
            "postgres",
            "-kN",
        ]);
        let output =
            command.env("LC_ALL", "C.UTF-8").current_dir("/").output().expect(INSTALL_HINT);
        assert!(output.status.success(), "pg_createcluster: {output:?}");
        configure(&debian.dir());
        let quiet = debian.dir().join("conf.d/quiet.conf");
        std::fs::write(quiet, "listen_addresses = ''\n").expect("write a configuration file");
        assert!(
            !data.join("postgresql.conf").exists(),
            "Debian must keep postgresql.conf outside PGDATA"
        );
        old
    }

    pub fn start(&self) {
        if let Some(debian) = self.debian {
            let error = debian.ctl("start");
            return assert!(error.is_empty(), "{error}");
        }
        let options = format!("-c listen_addresses= -c unix_socket_directories={}", self.socket);
        let dir = self.node.data_dir();
        let log = format!("{}/log", self.socket);
        postgres("pg_ctl", &["start", "-w", "-s", "-D", path(&dir), "-l", &log, "-o", &options]);
    }

    pub fn stop(&self) {
        if let Some(debian) = self.debian {
            let error = debian.ctl("stop");
            return assert!(error.is_empty(), "{error}");
        }
        self.stop_with_mode("fast");
    }

    /// Stops the server with `pg_ctl stop -m`.
    pub fn stop_with_mode(&self, mode: &str) {
        postgres("pg_ctl", &["stop", "-w", "-s", "-m", mode, "-D", path(&self.node.data_dir())]);
    }

    pub fn sql(&self, sql: &str) -> String {
        let arguments = ["-h", &self.socket, "-p", "5433", "-U", "postgres", "-qAtc", sql];
        postgres("psql", &arguments).trim().to_owned()
    }

    pub fn fill(&self) {
        self.sql("CREATE TABLE goods (id int PRIMARY KEY, name text)");
        self.sql("INSERT INTO goods SELECT i, 'thing ' || i FROM generate_series(1, 1000) i");
        self.sql("ALTER SYSTEM SET random_page_cost = 1.5");
        self.sql("SELECT pg_reload_conf()");
        self.sql("CREATE ROLE shop LOGIN");
    }
}

/// Adds custom settings and HBA rules to the configuration in `dir`.
fn configure(dir: &Path) {
    let append = |name: &str, more: &str| {
        let file = dir.join(name);
        let before = std::fs::read_to_string(&file).expect("read a configuration file");
        std::fs::write(&file, format!("{before}\n{more}")).expect("write a configuration file");
    };
    let main = "work_mem = '7MB'\nmax_connections = 77\nport = 5433\nfsync = on\n\
                include_dir = 'more'\nsynchronous_commit = off\n";
    append("postgresql.conf", main);
    std::fs::create_dir(dir.join("more")).expect("mkdir");
    std::fs::write(dir.join("more/a.conf"), "statement_timeout = '77s'\n")
        .expect("write a configuration file");
    append("pg_hba.conf", CLUSTER_RULES);
    append("pg_hba.conf", "host shop all 192.0.2.0/24 scram-sha-256\n");
}

/// A cluster name for Debian's `pg_createcluster` on this machine. Dropping it removes that
/// cluster.
pub struct DebianCluster {
    name: String,
}

impl DebianCluster {
    /// Picks an unused name, and removes the clusters left by killed tests.
    pub fn new() -> DebianCluster {
        for entry in std::fs::read_dir("/etc/postgresql/15").into_iter().flatten().flatten() {
            let name = entry.file_name().into_string().unwrap_or_default();
            let pid = name.strip_prefix(PREFIX).and_then(|pid| pid.parse::<u32>().ok());
            if pid.is_some_and(|pid| !Path::new(&format!("/proc/{pid}")).exists()) {
                drop(DebianCluster { name });
            }
        }
        DebianCluster { name: format!("{PREFIX}{}", std::process::id()) }
    }

    /// Returns the configuration directory.
    pub fn dir(&self) -> PathBuf {
        Path::new("/etc/postgresql/15").join(&self.name)
    }

    /// Returns the path of `start.conf`, which controls whether the cluster may start.
    pub fn start_conf(&self) -> PathBuf {
        self.dir().join("start.conf")
    }

    /// Returns the mode in `start.conf`.
    pub fn start_mode(&self) -> String {
        let text = std::fs::read_to_string(self.start_conf()).expect("start.conf");
        let lines: Vec<&str> =
            text.lines().filter(|l| !l.is_empty() && !l.starts_with('#')).collect();
        lines.join(" ")
    }

    /// Runs `pg_ctlcluster`. Returns its error output, or an empty string on success.
    pub fn ctl(&self, action: &str) -> String {
        let mut command = Command::new("pg_ctlcluster");
        command.args(["--skip-systemctl-redirect", "15", &self.name, action]);
        let output =
            command.env("LC_ALL", "C.UTF-8").current_dir("/").output().expect(INSTALL_HINT);
        let stderr = String::from_utf8_lossy(&output.stderr).into_owned();
        if output.status.success() { String::new() } else { format!("{}: {stderr}", output.status) }
    }
}

impl Drop for DebianCluster {
    fn drop(&mut self) {
        if self.dir().exists() {
            let _ = Command::new("pg_dropcluster").args(["--stop", "15", &self.name]).output();
            // `pg_dropcluster` leaves files that it did not create.
            let _ = std::fs::remove_dir_all(self.dir());
        }
    }
}
