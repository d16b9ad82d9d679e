//! Real PostgreSQL servers for tests: a primary and its standby, each in a temporary directory.

use std::os::unix::fs::PermissionsExt as _;
use std::os::unix::process::CommandExt as _;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

use quorate_proxy::{ServerEndpoint, VerifierSource};
pub use quorate_testkit::host::postgres_program as pg_binary;
use quorate_testkit::template::Template;

pub use quorate_testkit::port::free_port;

/// The ordinary user of these tests.
pub const USER: &str = "app";
pub const PASSWORD: &str = "an-application-of-tests";

/// A PostgreSQL server, stopped on drop.
pub struct Postgres {
    pub port: u16,
    name: &'static str,
    /// Directory of its programs.
    bin: PathBuf,
    dir: PathBuf,
    _root: tempfile::TempDir,
}

/// Returns the UID of `postgres` if the tests run as root, because PostgreSQL refuses to run as
/// root.
pub fn server_uid() -> Option<u32> {
    let id = |arguments: &[&str]| -> u32 {
        let output = Command::new("id").args(arguments).output().expect("id");
        String::from_utf8_lossy(&output.stdout).trim().parse().expect("parse the number")
    };
    (id(&["-u"]) == 0).then(|| id(&["-u", "postgres"]))
}

fn run(bin: &Path, name: &str, arguments: &[&str]) {
    let mut command = Command::new(bin.join(name));
    command.args(arguments).current_dir("/").stdin(Stdio::null());
    if let Some(user) = server_uid() {
        command.uid(user).gid(user);
    }
    // Not a pipe, which the server that pg_ctl starts would keep open.
    let log = tempfile::tempfile().expect("create a temporary file");
    command
        .stdout(log.try_clone().expect("clone the file handle"))
        .stderr(log.try_clone().expect("clone the file handle"));
    let status = command.status().unwrap_or_else(|e| panic!("{name}: {e}"));
    if !status.success() {
        use std::io::{Read as _, Seek as _};
        let (mut log, mut text) = (log, String::new());
        log.rewind()
            .and_then(|()| log.read_to_string(&mut text))
            .expect("read the program's output");
        panic!("{name} {arguments:?}: {status}\n{text}");
    }
}

/// Builds a psql command that runs `sql` as the ordinary user.
pub fn psql_command(port: u16, options: &str, sql: &str) -> Command {
    let to = format!("host=127.0.0.1 port={port} user={USER} dbname=postgres {options}");
    let mut command = Command::new(pg_binary("psql"));
    command.args(["-XAtq", "-v", "ON_ERROR_STOP=1", "-c", sql, &to]).current_dir("/");
    command.env("PGPASSWORD", PASSWORD).stdin(Stdio::null());
    command
}

/// Runs psql and returns its stdout, or its stderr on failure.
pub fn psql(port: u16, options: &str, sql: &str) -> Result<String, String> {
    let output = psql_command(port, options, sql).output().expect("psql");
    let text = |bytes| String::from_utf8_lossy(bytes).trim().to_owned();
    match output.status.success() {
        true => Ok(text(&output.stdout)),
        false => Err(text(&output.stderr)),
    }
}

fn temp_data_dir() -> (tempfile::TempDir, PathBuf, u16) {
    let root = quorate_testkit::scratch::dir();
    std::fs::set_permissions(root.path(), std::fs::Permissions::from_mode(0o755)).expect("chmod");
    if let Some(user) = server_uid() {
        std::os::unix::fs::chown(root.path(), Some(user), Some(user)).expect("chown");
    }
    let dir = root.path().join("data");
    (root, dir, free_port())
}

fn path_str(path: &Path) -> &str {
    path.to_str().expect("UTF-8")
}

impl Postgres {
    /// Starts a new primary with the ordinary user.
    pub fn primary() -> Postgres {
        Postgres::primary_from(pg_binary(""))
    }

    /// Starts a new primary with the programs in `bin`.
    pub fn primary_from(bin: PathBuf) -> Postgres {
        let (root, dir, port) = temp_data_dir();
        Template::new(&bin.join("postgres"), "proxied").copy_or_create(&dir, || {
            run(
                &bin,
                "initdb",
                &["-D", path_str(&dir), "-U", "postgres", "-A", "trust", "-E", "UTF8", "--no-sync"],
            );
        });
        let hba = "local all all trust\nhost all app all scram-sha-256\nhost all postgres all trust\n\
                   host replication all all trust\n";
        std::fs::write(dir.join("pg_hba.conf"), hba).expect("pg_hba.conf");
        let library = std::env::var("QUORATE_TEST_POOL_LIBRARY").unwrap_or("off".to_owned());
        // Before PostgreSQL 14 the default is MD5.
        let settings =
            format!("password_encryption = 'scram-sha-256'\nquorate_pool.enabled = {library}\n");
        std::fs::write(dir.join("postgresql.auto.conf"), settings)
            .expect("write postgresql.auto.conf");
        let primary = Postgres { port, name: "a", bin, dir, _root: root };
        primary.start();
        let make = format!(
            "CREATE ROLE {USER} LOGIN PASSWORD '{PASSWORD}'; GRANT CREATE ON SCHEMA public TO {USER}"
        );
        let port = port.to_string();
        let to = ["-h", path_str(primary._root.path()), "-p", &port, "-U", "postgres", "-X", "-q"];
        run(&primary.bin, "psql", &[&to[..], &["-v", "ON_ERROR_STOP=1", "-c", &make]].concat());
        primary
    }

    /// Lets pools use the server library. Returns `false` if it is not installed.
    pub fn enable_pool_library(&self) -> bool {
        let sql =
            "LOAD '$libdir/plugins/quorate_pool_2'; ALTER ROLE ALL SET quorate_pool.enabled = on";
        match psql(self.port, "user=postgres", sql) {
            Err(error) if error.contains("No such file") => false,
            result => result.map(|_| true).expect("load the library"),
        }
    }

    /// Starts a standby of this server, and waits until it streams. Before that, even a clean
    /// shutdown of this server would not send it the latest WAL.
    pub fn standby(&self) -> Postgres {
        let (root, dir, port) = temp_data_dir();
        let from = self.port.to_string();
        let to = ["-h", "127.0.0.1", "-p", &from, "-U", "postgres", "-D", path_str(&dir)];
        run(&self.bin, "pg_basebackup", &[&to[..], &["-R", "-c", "fast", "--no-sync"]].concat());
        let standby = Postgres { port, name: "b", bin: self.bin.clone(), dir, _root: root };
        standby.start();
        let streams = "DO $$BEGIN WHILE NOT EXISTS (SELECT FROM pg_stat_replication \
                       WHERE application_name = 'walreceiver' AND state = 'streaming') \
                       LOOP PERFORM pg_sleep(0.01), pg_stat_clear_snapshot(); END LOOP; END$$";
        let to = ["-h", path_str(self._root.path()), "-p", &from, "-U", "postgres", "-X", "-q"];
        let limit = "SET statement_timeout = '60s'";
        run(
            &self.bin,
            "psql",
            &[&to[..], &["-v", "ON_ERROR_STOP=1", "-c", limit, "-c", streams]].concat(),
        );
        standby
    }

    /// Starts the server, or starts it again after [`Self::stop`].
    pub fn start(&self) {
        let options = format!(
            "-p {} -c listen_addresses=127.0.0.1 -c unix_socket_directories={} -c fsync=off \
             -c shared_buffers=16MB -c max_connections=400",
            self.port,
            self._root.path().display()
        );
        let log = self._root.path().join("log");
        run(
            &self.bin,
            "pg_ctl",
            &["-D", path_str(&self.dir), "-l", path_str(&log), "-o", &options, "-w", "start"],
        );
    }

    /// Enables TLS and requires it for the ordinary user.
    pub fn require_tls(&self, certificate: &str, key: &str) {
        for (name, text) in [("server.crt", certificate), ("server.key", key)] {
            let file = self.dir.join(name);
            std::fs::write(&file, text).expect("write the file");
            let mode = std::fs::Permissions::from_mode(0o600);
            std::fs::set_permissions(&file, mode).expect("chmod");
            if let Some(user) = server_uid() {
                std::os::unix::fs::chown(&file, Some(user), Some(user)).expect("chown");
            }
        }
        self.change_hba_type("host", "hostssl");
        let conf = self.dir.join("postgresql.conf");
        let settings = std::fs::read_to_string(&conf).expect("postgresql.conf");
        std::fs::write(&conf, settings + "\nssl = on\n").expect("postgresql.conf");
        run(&self.bin, "pg_ctl", &["-D", path_str(&self.dir), "reload"]);
    }

    /// Changes the connection type of the ordinary user's `pg_hba.conf` rule.
    pub fn change_hba_type(&self, before: &str, kind: &str) {
        let file = self.dir.join("pg_hba.conf");
        let rules = std::fs::read_to_string(&file).expect("pg_hba.conf");
        let rules = rules.replace(&format!("{before} all app"), &format!("{kind} all app"));
        std::fs::write(file, rules).expect("pg_hba.conf");
        run(&self.bin, "pg_ctl", &["-D", path_str(&self.dir), "reload"]);
    }

    pub fn promote(&self) {
        run(&self.bin, "pg_ctl", &["-D", path_str(&self.dir), "-w", "promote"]);
    }

    /// Connects as the superuser.
    pub async fn superuser(&self) -> tokio_postgres::Client {
        let mut config = tokio_postgres::Config::new();
        config.host("127.0.0.1").port(self.port).user("postgres").dbname("postgres");
        let (client, connection) = config.connect(tokio_postgres::NoTls).await.expect("log in");
        tokio::spawn(connection);
        client
    }

    /// Fast shutdown, as in a switchover.
    pub fn stop(&self) {
        run(&self.bin, "pg_ctl", &["-D", path_str(&self.dir), "-m", "fast", "-w", "stop"]);
    }

    /// Immediate shutdown, which simulates a crash.
    pub fn crash(&self) {
        run(&self.bin, "pg_ctl", &["-D", path_str(&self.dir), "-m", "immediate", "-w", "stop"]);
    }

    /// Returns the major version of PostgreSQL.
    pub fn major(&self) -> u32 {
        let text = std::fs::read_to_string(self.dir.join("PG_VERSION")).expect("read PG_VERSION");
        text.trim().parse().expect("parse the number")
    }

    /// Returns the server log.
    pub fn log(&self) -> String {
        std::fs::read_to_string(self._root.path().join("log")).expect("read the server log")
    }

    /// Returns the proxy's source of SCRAM verifiers.
    pub fn verifier_source(&self) -> VerifierSource {
        let passfile = self._root.path().join("passfile");
        // A running proxy that found the file empty would stop pooling new clients.
        if !passfile.exists() {
            std::fs::write(&passfile, "*:*:*:postgres:whatever\n").expect("write the file");
        }
        let socket = self._root.path().join(format!(".s.PGSQL.{}", self.port));
        VerifierSource { socket, user: "postgres".to_owned(), passfile }
    }

    /// Returns the server's name and address for routes.
    pub fn endpoint(&self) -> ServerEndpoint {
        ServerEndpoint { name: self.name.to_owned(), address: format!("127.0.0.1:{}", self.port) }
    }
}

impl Drop for Postgres {
    fn drop(&mut self) {
        if self.dir.join("postmaster.pid").exists() {
            let stop = ["-D", path_str(&self.dir), "-m", "immediate", "-w", "stop"];
            let mut command = Command::new(self.bin.join("pg_ctl"));
            command.args(stop).stdout(Stdio::null()).stderr(Stdio::null()).current_dir("/");
            if let Some(user) = server_uid() {
                command.uid(user).gid(user);
            }
            let _ = command.status();
        }
    }
}
