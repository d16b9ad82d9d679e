//! A real PostgreSQL server for tests, which archives its WAL to a directory.

use std::os::unix::fs::PermissionsExt;
use std::os::unix::process::CommandExt as _;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::sync::Arc;

pub use quorate_testkit::host::postgres_program as program;
use quorate_testkit::port::free_port;
use quorate_testkit::template::Template;

/// A PostgreSQL server that is stopped when dropped.
pub struct Postgres {
    pub port: u16,
    /// Data directory.
    pub data: PathBuf,
    /// Temporary directory shared by this server, its standbys and its restores.
    pub root: Arc<tempfile::TempDir>,
}

/// Returns the UID and GID of `postgres` if the test runs as root, because PostgreSQL refuses to
/// run as root.
pub fn server_user() -> Option<(u32, u32)> {
    let id = |arguments: &[&str]| -> u32 {
        let output = Command::new("id").args(arguments).output().expect("id");
        String::from_utf8_lossy(&output.stdout).trim().parse().expect("parse the number")
    };
    (id(&["-u"]) == 0).then(|| (id(&["-u", "postgres"]), id(&["-g", "postgres"])))
}

/// Runs a PostgreSQL program as the server's user and returns its output.
pub fn run(name: &str, arguments: &[&str]) -> String {
    let mut command = Command::new(program(name));
    command.args(arguments).current_dir("/").stdin(Stdio::null());
    if let Some((user, group)) = server_user() {
        command.uid(user).gid(group);
    }
    // Use a file, not a pipe: the server that pg_ctl starts would keep a pipe open.
    let log = tempfile::tempfile().expect("create a temporary file");
    command
        .stdout(log.try_clone().expect("clone the file handle"))
        .stderr(log.try_clone().expect("clone the file handle"));
    let status = command.status().unwrap_or_else(|e| panic!("{name}: {e}"));
    use std::io::{Read as _, Seek as _};
    let (mut log, mut text) = (log, String::new());
    log.rewind().and_then(|()| log.read_to_string(&mut text)).expect("read the program's output");
    assert!(status.success(), "{name} {arguments:?}: {status}\n{text}");
    text
}

/// Converts a path to a command-line argument.
pub fn path_str(path: &Path) -> &str {
    path.to_str().expect("UTF-8")
}

/// Creates a directory owned by the server's user.
pub fn create_server_dir(path: PathBuf) -> PathBuf {
    std::fs::create_dir_all(&path).expect("create a directory");
    std::fs::set_permissions(&path, PermissionsExt::from_mode(0o700)).expect("chmod");
    if let Some((user, group)) = server_user() {
        std::os::unix::fs::chown(&path, Some(user), Some(group)).expect("chown");
    }
    path
}

impl Postgres {
    /// Starts a new primary with data checksums. All such primaries share one system identifier.
    pub fn primary() -> Postgres {
        let root = quorate_testkit::scratch::dir();
        std::fs::set_permissions(root.path(), PermissionsExt::from_mode(0o755)).expect("chmod");
        let data = create_server_dir(root.path().join("data"));
        create_server_dir(root.path().join("archive"));
        Template::new(&program("postgres"), "archived").copy_or_create(&data, || {
            let dir = path_str(&data);
            run("initdb", &["-D", dir, "-U", "postgres", "-A", "trust", "--no-sync", "-k"]);
        });
        Postgres::start(data, Arc::new(root))
    }

    /// Starts a server on a data directory.
    pub fn start(data: PathBuf, root: Arc<tempfile::TempDir>) -> Postgres {
        let port = free_port();
        let sockets = create_server_dir(root.path().join(format!("s{port}")));
        let options = format!(
            "-p {port} -c listen_addresses=127.0.0.1 -c unix_socket_directories={} -c fsync=off \
             -c shared_buffers=16MB -c archive_mode=on \
             -c archive_command='cp %p {archive}/%f.part && mv {archive}/%f.part {archive}/%f' \
             -c hot_standby=on -c max_wal_size=256MB",
            sockets.display(),
            // Tests take a file in the archive for complete, so it is renamed into place.
            archive = root.path().join("archive").display()
        );
        let log = sockets.join("log");
        let server = Postgres { port, data, root };
        let start =
            ["-D", path_str(&server.data), "-l", path_str(&log), "-o", &options, "-w", "start"];
        let started = std::panic::catch_unwind(|| run("pg_ctl", &start));
        if started.is_err() {
            panic!("{}", std::fs::read_to_string(log).unwrap_or_default());
        }
        server
    }

    /// Clones and starts a standby of this server.
    pub fn standby(&self) -> Postgres {
        let data = create_server_dir(self.root.path().join("standby"));
        let from = self.port.to_string();
        let args = ["-h", "127.0.0.1", "-p", &from, "-U", "postgres", "-D", path_str(&data)];
        run("pg_basebackup", &[&args[..], &["-R", "-c", "fast", "--no-sync"]].concat());
        Postgres::start(data, Arc::clone(&self.root))
    }

    /// Connects as the superuser.
    pub async fn client(&self) -> tokio_postgres::Client {
        let mut config = tokio_postgres::Config::new();
        config.host("127.0.0.1").port(self.port).user("postgres").dbname("postgres");
        let (client, connection) = config.connect(tokio_postgres::NoTls).await.expect("log in");
        tokio::spawn(connection);
        client
    }

    /// Runs SQL with psql and returns its output.
    pub fn psql(&self, sql: &str) -> String {
        let port = self.port.to_string();
        let connection = ["-h", "127.0.0.1", "-p", &port, "-U", "postgres", "-d", "postgres"];
        let options = ["-XAtq", "-v", "ON_ERROR_STOP=1", "-c", sql];
        run("psql", &[&connection[..], &options].concat()).trim().to_owned()
    }

    /// Stops the server with a fast shutdown.
    pub fn stop(&self) {
        run("pg_ctl", &["-D", path_str(&self.data), "-m", "fast", "-w", "stop"]);
    }
}

impl Drop for Postgres {
    fn drop(&mut self) {
        if self.data.join("postmaster.pid").exists() {
            let stop = ["-D", path_str(&self.data), "-m", "immediate", "-w", "stop"];
            let _ = std::panic::catch_unwind(|| run("pg_ctl", &stop));
        }
    }
}
