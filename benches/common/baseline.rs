//! Baseline cluster: a primary and two standbys set up manually, with a minimal failover.
//!
//! Without consensus, lease, fencing or agent, it measures PostgreSQL's own time for the
//! unavoidable steps. Any additional time in a managed cluster is management overhead.

use std::fs::{self, File};
use std::net::TcpListener;
use std::os::unix::fs::chown;
use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::time::{Duration, Instant};

use nix::sys::signal::{Signal, kill};
use nix::unistd::{Pid, User};
use quorate_harness::reaper::Reaper;
use quorate_harness::{Conn, Endpoint, HEAL_TIMEOUT, STEP_TIMEOUT, until};
use tokio_postgres::Config;

use crate::settings::ServerSettings;
use crate::{PREPARE_SQL, create_server_dir, machine, server_user, since_ms};

mod rejoin;

pub use rejoin::streaming_sql;

const NAMES: [&str; 3] = ["f0", "f1", "f2"];

/// Settings of the managed test clusters, used when no primary's settings are copied.
const DEFAULT_SETTINGS: &str = "shared_buffers = '16MB'\nmax_connections = 60\nwal_log_hints = on\n\
    wal_retrieve_retry_interval = '100ms'\nwal_keep_size = '1GB'\nhot_standby_feedback = on\n\
    restart_after_crash = off\n";

/// Returns the name of a standby's replication slot, if slots are used.
fn slot(i: usize) -> String {
    format!("floor_{}", NAMES[i])
}

/// Three unmanaged PostgreSQL servers. Dropping this kills them and removes their directory.
pub struct BaselineCluster {
    dir: PathBuf,
    ports: Vec<u16>,
    user: Option<User>,
    children: Vec<Option<Child>>,
    primary: usize,
    model: Option<ServerSettings>,
    reaper: Option<Reaper>,
}

/// Timing of a manual failover or switchover, in milliseconds.
#[derive(Debug, Clone, Copy)]
pub struct FailoverTiming {
    pub started: Instant,
    /// Time from the start to the first commit acknowledged by a standby.
    pub to_write_ms: f64,
    /// Time from the `pg_promote()` call to the end of recovery.
    pub promote_ms: f64,
}

impl BaselineCluster {
    /// Starts a primary and two streaming standbys, one of which must acknowledge each commit.
    /// There are no slots, so a manual failover need not create any.
    pub async fn start() -> BaselineCluster {
        BaselineCluster::set_up(None).await
    }

    /// Like `start`, but copies another primary's settings (except instance-specific ones),
    /// encoding and locale, and creates a slot for each standby.
    pub async fn start_like(model: ServerSettings) -> BaselineCluster {
        BaselineCluster::set_up(Some(model)).await
    }

    async fn set_up(model: Option<ServerSettings>) -> BaselineCluster {
        let (dir, user) = (create_server_dir(), server_user());
        let reaper = Some(Reaper::watch(&dir));
        // Bind all sockets at once, so that the ports differ.
        let sockets = NAMES.map(|_| TcpListener::bind("127.0.0.1:0").expect("bind a free port"));
        let port = |s: &TcpListener| s.local_addr().expect("get the local address").port();
        let ports = sockets.iter().map(port).collect();
        drop(sockets);
        let children = NAMES.iter().map(|_| None).collect();
        let mut baseline =
            BaselineCluster { dir, ports, user, children, primary: 0, model, reaper };
        for name in NAMES {
            let server_dir = baseline.dir.join(name);
            fs::create_dir(&server_dir).expect("mkdir");
            if let Some(user) = &baseline.user {
                chown(&server_dir, Some(user.uid.as_raw()), Some(user.gid.as_raw()))
                    .expect("chown");
            }
        }
        let data = baseline.data_dir(0).display().to_string();
        let auth = ["--auth-local=trust", "--auth-host=scram-sha-256"];
        let mut arguments = vec!["-D", &data, "-U", "postgres", "-k", auth[0], auth[1]];
        let model_value =
            |name| baseline.model.as_ref().and_then(|m| m.value(name)).map(str::to_owned);
        let (encoding, locale) = (model_value("server_encoding"), model_value("lc_collate"));
        for (option, value) in [("--encoding", &encoding), ("--locale", &locale)] {
            arguments.extend(value.iter().flat_map(|v| [option, v.as_str()]));
        }
        baseline.run(0, "initdb", &arguments);
        let hba = "local all all trust\nhost replication repl 127.0.0.1/32 trust\n\
                   host all all 127.0.0.1/32 scram-sha-256\n";
        fs::write(baseline.data_dir(0).join("pg_hba.conf"), hba).expect("pg_hba.conf");
        let include = "\ninclude = 'floor.conf'\n";
        let conf = baseline.data_dir(0).join("postgresql.conf");
        let text = fs::read_to_string(&conf).expect("postgresql.conf") + include;
        fs::write(&conf, text).expect("postgresql.conf");
        baseline.configure(0, None);
        baseline.launch(0);
        let conn = baseline.conn(0).await;
        // No standby exists yet to acknowledge commits. The `SET` is sent separately because the
        // statements of one query message form one transaction.
        conn.must("SET synchronous_commit = local").await;
        conn.must("CREATE ROLE repl LOGIN REPLICATION").await;
        conn.must("CREATE TABLE own (id int)").await;
        conn.must(PREPARE_SQL).await;
        baseline.create_slots(&conn, 0).await;
        for i in [1, 2] {
            baseline.clone_to(i).await;
        }
        baseline.wait_for_standbys().await;
        baseline
    }

    pub fn endpoints(&self) -> Vec<Endpoint> {
        let host = || "127.0.0.1".to_owned();
        self.ports.iter().map(|port| Endpoint { host: host(), port: *port }).collect()
    }

    /// Connects to the primary as the superuser.
    pub async fn superuser(&self) -> Conn {
        self.conn(self.primary).await
    }

    /// Performs a switchover: checkpoint, fast shutdown, promotion while the other standby is
    /// repointed, and one acknowledged commit.
    pub async fn switch_over(&mut self) -> FailoverTiming {
        let (old, new, other) = self.roles();
        let (new_conn, other_conn) = (self.conn(new).await, self.conn(other).await);
        self.superuser().await.must("CHECKPOINT").await;
        let started = Instant::now();
        self.signal(old, Signal::SIGINT);
        self.wait_for_exit(old).await;
        let repoint = self.set_upstream(&other_conn, other, Some(new));
        let (promote_ms, ()) = tokio::join!(promote(&new_conn), repoint);
        write(&new_conn).await;
        let to_write_ms = since_ms(started);
        self.primary = new;
        // The old primary needs no rewind: its last record reached both standbys.
        fs::write(self.data_dir(old).join("standby.signal"), "").expect("standby.signal");
        self.set_owner(&self.data_dir(old).join("standby.signal"));
        self.configure(old, Some(new));
        (started, to_write_ms, promote_ms).into()
    }

    /// Kills the primary, seals both standbys and promotes the one with more WAL. Removes the dead
    /// server's data directory.
    pub async fn crash(&mut self) -> FailoverTiming {
        let old = self.primary;
        let timing = self.fail_over(|_| ()).await;
        fs::remove_dir_all(self.data_dir(old)).expect("remove the old primary's data directory");
        timing
    }

    /// Like `crash`, but calls `then` once the primary is dead, and keeps its data directory.
    async fn fail_over(&mut self, then: impl FnOnce(&BaselineCluster)) -> FailoverTiming {
        let (old, first, second) = self.roles();
        let (a, b) = (self.conn(first).await, self.conn(second).await);
        let started = Instant::now();
        self.kill(old);
        then(self);
        tokio::join!(self.set_upstream(&a, first, None), self.set_upstream(&b, second, None));
        let (lsn_a, lsn_b) = tokio::join!(wait_for_replay_end(&a), wait_for_replay_end(&b));
        let (new, other, new_conn, other_conn) =
            if lsn_a >= lsn_b { (first, second, &a, &b) } else { (second, first, &b, &a) };
        let (promote_ms, ()) =
            tokio::join!(promote(new_conn), self.set_upstream(other_conn, other, Some(new)));
        self.create_slots(new_conn, new).await;
        write(new_conn).await;
        let to_write_ms = since_ms(started);
        self.primary = new;
        (started, to_write_ms, promote_ms).into()
    }

    /// Shuts down all servers cleanly. The primary goes first, so that its last WAL reaches the
    /// standbys.
    pub async fn stop(&mut self) {
        let (primary, first, second) = self.roles();
        for i in [primary, first, second] {
            self.signal(i, Signal::SIGINT);
            self.wait_for_exit(i).await;
        }
    }

    /// Starts every stopped server: the old primary as a standby, or all servers in their previous
    /// roles.
    pub async fn start_stopped(&mut self) {
        for i in 0..NAMES.len() {
            if self.children[i].is_none() {
                if self.data_dir(i).exists() {
                    self.launch(i);
                } else {
                    self.clone_to(i).await;
                }
            }
        }
        self.wait_for_standbys().await;
    }

    fn roles(&self) -> (usize, usize, usize) {
        (self.primary, (self.primary + 1) % 3, (self.primary + 2) % 3)
    }

    fn data_dir(&self, i: usize) -> PathBuf {
        self.dir.join(NAMES[i]).join("data")
    }

    fn set_owner(&self, path: &Path) {
        if let Some(user) = &self.user {
            chown(path, Some(user.uid.as_raw()), Some(user.gid.as_raw())).expect("chown");
        }
    }

    fn configure(&self, i: usize, primary: Option<usize>) {
        let others: Vec<&str> = NAMES.iter().copied().filter(|n| *n != NAMES[i]).collect();
        // Managed members encrypt replication, which costs throughput.
        let has_tls = self.model.as_ref().is_some_and(|model| model.value("ssl") == Some("on"));
        let tls = if has_tls { "require" } else { "disable" };
        let conninfo = primary.map_or_else(String::new, |p| {
            let (port, name) = (self.ports[p], NAMES[i]);
            format!("host=127.0.0.1 port={port} user=repl application_name={name} sslmode={tls}")
        });
        let common_settings = match &self.model {
            // Theirs is beside each data directory, so that no copy takes it along.
            Some(model) => {
                let log = self.dir.join(NAMES[i]).join("log");
                let slot = primary.map_or_else(String::new, |_| slot(i));
                let own = format!("log_directory = '{}'\n", log.display());
                format!("{}{own}primary_slot_name = '{slot}'\n", model.lines())
            }
            None => DEFAULT_SETTINGS.to_owned(),
        };
        let text = format!(
            "{common_settings}listen_addresses = '127.0.0.1'\nport = {}\nunix_socket_directories = '{}'\n\
             cluster_name = '{}'\nsynchronous_standby_names = 'ANY 1 ({})'\n\
             primary_conninfo = '{conninfo}'\n",
            self.ports[i],
            self.dir.join(NAMES[i]).display(),
            NAMES[i],
            others.join(", ")
        );
        let file = self.data_dir(i).join("floor.conf");
        fs::write(&file, text).expect("floor.conf");
        self.set_owner(&file);
    }

    /// Creates a slot for each of the other servers.
    async fn create_slots(&self, conn: &Conn, i: usize) {
        for other in (0..NAMES.len()).filter(|o| *o != i && self.model.is_some()) {
            let slot = slot(other);
            conn.must(&format!(
                "SELECT pg_create_physical_replication_slot('{slot}') \
                 WHERE NOT EXISTS (SELECT FROM pg_replication_slots WHERE slot_name = '{slot}')"
            ))
            .await;
        }
    }

    async fn set_upstream(&self, conn: &Conn, i: usize, primary: Option<usize>) {
        self.configure(i, primary);
        conn.must("SELECT pg_reload_conf()").await;
    }

    fn command(&self, i: usize, program: &str) -> Command {
        let mut command = Command::new(machine::postgres_bin().join(program));
        command.current_dir(self.dir.join(NAMES[i])).stdin(Stdio::null());
        // libpq cannot use TLS if it may not look for a client certificate in the home directory.
        command.env("HOME", "/nonexistent");
        if let Some(user) = &self.user {
            command.uid(user.uid.as_raw()).gid(user.gid.as_raw());
        }
        command
    }

    fn run(&self, i: usize, program: &str, arguments: &[&str]) {
        let output = self.command(i, program).args(arguments).output().expect(program);
        let errors = String::from_utf8_lossy(&output.stderr);
        assert!(output.status.success(), "{program} {arguments:?}: {errors}");
    }

    /// Starts server `i`.
    fn launch(&mut self, i: usize) {
        let log = self.dir.join(format!("{}.log", NAMES[i]));
        let log = File::options().create(true).append(true).open(log).expect("open the log file");
        let mut command = self.command(i, "postgres");
        command.arg("-D").arg(self.data_dir(i));
        command
            .stdout(log.try_clone().expect("duplicate the file descriptor"))
            .stderr(log)
            .process_group(0);
        self.children[i] = Some(command.spawn().expect("postgres"));
    }

    /// Starts server `i` as a standby of the primary.
    fn start_as_standby(&mut self, i: usize) {
        fs::write(self.data_dir(i).join("standby.signal"), "").expect("standby.signal");
        self.set_owner(&self.data_dir(i).join("standby.signal"));
        self.configure(i, Some(self.primary));
        self.launch(i);
    }

    async fn clone_to(&mut self, i: usize) {
        let (data, port) = (self.data_dir(i).display().to_string(), self.ports[self.primary]);
        let source = format!("host=127.0.0.1 port={port} user=repl");
        let (slot, mut arguments) = (slot(i), vec!["-d", &source, "-D", &data, "-c", "fast"]);
        // Use the same options as the managed clusters.
        arguments.extend(["-X", "stream", "--no-manifest"]);
        if self.model.is_some() {
            arguments.extend(["-S", &slot]);
        }
        self.run(i, "pg_basebackup", &arguments);
        self.start_as_standby(i);
    }

    async fn conn(&self, i: usize) -> Conn {
        let mut config = Config::new();
        config.host_path(self.dir.join(NAMES[i])).port(self.ports[i]).user("postgres");
        config.dbname("postgres").connect_timeout(Duration::from_secs(5));
        let open = || async { Conn::open(&config).await.ok() };
        until(&format!("{} accepts connections", NAMES[i]), STEP_TIMEOUT, open).await
    }

    async fn wait_for_standbys(&self) {
        let conn = self.superuser().await;
        let sql = "SELECT count(*) FROM pg_stat_replication \
                   WHERE state = 'streaming' AND sync_state = 'quorum'";
        until("both standbys are streaming", HEAL_TIMEOUT, || async {
            (conn.must(sql).await == "2").then_some(())
        })
        .await;
    }

    fn pid(&self, i: usize) -> Pid {
        let child = self.children[i].as_ref().expect("the server is running");
        Pid::from_raw(child.id() as i32)
    }

    fn signal(&self, i: usize, signal: Signal) {
        kill(self.pid(i), signal).expect("signal the postmaster");
    }

    async fn wait_for_exit(&mut self, i: usize) {
        let child = self.children[i].as_mut().expect("the server is running");
        loop {
            if child.try_wait().expect("poll the postmaster").is_some() {
                self.children[i] = None;
                return;
            }
            tokio::time::sleep(Duration::from_millis(1)).await;
        }
    }

    /// Kills server `i` with all its processes.
    fn kill(&mut self, i: usize) {
        let Some(mut child) = self.children[i].take() else { return };
        let postmaster = Pid::from_raw(child.id() as i32);
        // Stop the postmaster first, so that it cannot fork a child that the list would miss.
        let _ = kill(postmaster, Signal::SIGSTOP);
        let list = format!("/proc/{postmaster}/task/{postmaster}/children");
        let list = fs::read_to_string(list).unwrap_or_default();
        let _ = kill(postmaster, Signal::SIGKILL);
        for pid in list.split_ascii_whitespace().filter_map(|p| p.parse().ok()) {
            let _ = kill(Pid::from_raw(pid), Signal::SIGKILL);
        }
        let _ = child.wait();
    }
}

impl From<(Instant, f64, f64)> for FailoverTiming {
    fn from((started, to_write_ms, promote_ms): (Instant, f64, f64)) -> Self {
        FailoverTiming { started, to_write_ms, promote_ms }
    }
}

/// Promotes a standby and returns the milliseconds until recovery ended.
async fn promote(conn: &Conn) -> f64 {
    let started = Instant::now();
    conn.must("SELECT pg_promote(false)").await;
    while conn.must("SELECT pg_is_in_recovery()").await == "t" {
        tokio::time::sleep(Duration::from_millis(1)).await;
    }
    since_ms(started)
}

/// Commits one row and waits for a standby to acknowledge it.
async fn write(conn: &Conn) {
    conn.must("INSERT INTO own VALUES (1)").await;
    let notices = conn.take_notices();
    assert!(notices.is_empty(), "{notices:?}");
}

/// Waits until a standby without an upstream has replayed all its WAL, and returns the replay LSN.
async fn wait_for_replay_end(conn: &Conn) -> u64 {
    let sql = "SELECT wait_event = 'RecoveryRetrieveRetryInterval' \
               AND NOT EXISTS (SELECT FROM pg_stat_wal_receiver) \
               FROM pg_stat_activity WHERE backend_type = 'startup'";
    while conn.must(sql).await != "t" {
        tokio::time::sleep(Duration::from_millis(1)).await;
    }
    let lsn = conn.must("SELECT pg_last_wal_replay_lsn() - '0/0'::pg_lsn").await;
    lsn.parse().expect("parse the LSN")
}

impl Drop for BaselineCluster {
    fn drop(&mut self) {
        for i in 0..NAMES.len() {
            self.kill(i);
        }
        let _ = fs::remove_dir_all(&self.dir);
        drop(self.reaper.take());
    }
}
