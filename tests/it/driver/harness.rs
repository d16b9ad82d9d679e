//! Shared harness of the driver tests: test environment, members, waiting and cleanup.

use std::collections::BTreeSet;
use std::future::Future;
use std::io::{ErrorKind, Read, Write};
use std::net::TcpStream;
use std::os::unix::fs::PermissionsExt;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::{Duration, Instant};

use quorate_agent::driver::{
    DataStorage, Error, MaintenanceInput, Monitoring, PeerStatus, PrimaryRole, ProcessControl,
    ProcessTree, SealedWalEnd, ServerStatus, StandbyRole, StartMode, StillRequested,
};
use quorate_config::{Config, Secret};
use quorate_domain::member::desired::StandbyDuty;
use quorate_domain::member::member_record::{DataMark, MemberRecord};
use quorate_domain::protocol::lineage::Lineage;
use quorate_domain::protocol::sync_config::SyncConfig;
use quorate_domain::state::ClusterSpec;
use quorate_driver::{PgDatabase, Settings};
use quorate_harness::free_port;
use quorate_host::clock::boot_now;
use quorate_postgres::auth::login_fallback::LoginFallback;
use quorate_postgres::process::binaries::data_major_version;
use quorate_postgres::process::os_user::{Command, OsUser};
use quorate_postgres::sql::connection::{self, LocalTarget};
use quorate_postgres::sql::session::SqlSession;
use quorate_testkit::template::Template;
use quorate_types::{Epoch, GuardId, MemberName, SystemId};
use tempfile::TempDir;

/// Timeout for every wait. It is reached only if something is broken.
pub const TEST_TIMEOUT: Duration = Duration::from_secs(60);

/// Polls `ready` until it returns a value. Panics after [`TEST_TIMEOUT`].
pub async fn eventually<T, F: Future<Output = Option<T>>>(
    what: &str,
    mut ready: impl FnMut() -> F,
) -> T {
    let wait = async {
        loop {
            if let Some(value) = ready().await {
                return value;
            }
            tokio::time::sleep(Duration::from_millis(10)).await;
        }
    };
    match tokio::time::timeout(TEST_TIMEOUT, wait).await {
        Ok(value) => value,
        Err(_) => panic!("timed out waiting for: {what}"),
    }
}

/// Retries `step` while it reports "not ready" or a timeout. Panics on any other error.
pub async fn retry_until_ready<T, F: Future<Output = Result<T, Error>>>(
    what: &str,
    mut step: impl FnMut() -> F,
) -> T {
    let wait = async {
        loop {
            match step().await {
                Ok(value) => return value,
                Err(Error::NotReady(_) | Error::TimedOut { .. }) => {
                    tokio::time::sleep(Duration::from_millis(20)).await;
                }
                Err(e) => panic!("{what}: {e}"),
            }
        }
    };
    match tokio::time::timeout(TEST_TIMEOUT, wait).await {
        Ok(value) => value,
        Err(_) => panic!("timed out waiting for: {what}"),
    }
}

pub fn member(name: &str) -> MemberName {
    MemberName::new(name).unwrap()
}

pub fn spec() -> ClusterSpec {
    let parameter = |(name, value): (&str, &str)| (name.to_owned(), value.to_owned());
    ClusterSpec {
        parameters: [
            ("shared_buffers", "16MB"),
            ("max_connections", "20"),
            ("min_wal_size", "32MB"),
            ("max_wal_size", "64MB"),
            // WAL that no slot retains is removed at the next checkpoint.
            ("wal_keep_size", "0"),
        ]
        .map(parameter)
        .into(),
        hba: vec!["host all all 127.0.0.1/32 scram-sha-256".into()],
        ..ClusterSpec::new(vec![member("a"), member("b")])
    }
}

pub fn sync_config(epoch: u64, members: &[&str]) -> SyncConfig {
    let members: BTreeSet<_> = members.iter().map(|m| member(m)).collect();
    SyncConfig {
        epoch: Epoch(epoch),
        seq: 1,
        w: u32::from(!members.is_empty()),
        members,
        order: Vec::new(),
        private: false,
    }
}

/// Temporary directory of a test. Dropping it kills the processes of its guards.
pub struct DriverEnv {
    root: TempDir,
    guard_dirs: std::sync::Mutex<Vec<PathBuf>>,
}

impl DriverEnv {
    pub fn new() -> Self {
        quorate_testkit::Capability::PidNamespaces.require();
        let root = quorate_testkit::scratch::dir();
        std::fs::set_permissions(root.path(), std::fs::Permissions::from_mode(0o755)).unwrap();
        let secret = root.path().join("secret");
        std::fs::write(&secret, "0123456789abcdef0123456789abcdef").unwrap();
        std::fs::set_permissions(&secret, std::fs::Permissions::from_mode(0o600)).unwrap();
        Self { root, guard_dirs: Default::default() }
    }

    /// Builds the settings of member `name` from a TOML configuration.
    pub fn settings(&self, name: &str) -> Settings {
        let port = free_port();
        let text = format!(
            r#"
            control_plane = "test"
            secret_file = "secret"
            [node]
            name = "n-{name}"
            roles = ["agent"]
            listen = "127.0.0.1:7400"
            advertise = "127.0.0.1:7400"
            data_dir = "{name}"
            run_dir = "{name}/r"
            [[controller]]
            id = 1
            name = "n1"
            address = "127.0.0.1:7401"
            [[cluster]]
            name = "main"
            bootstrap_members = ["a", "b"]
            synchronous = "quorum"
            write_quorum = 1
            [[member]]
            cluster = "main"
            name = "{name}"
            address = "127.0.0.1:{port}"
            data_dir = "{name}/pg/data"
            "#
        );
        let config = Config::parse(&text, &self.root.path().join("node.toml"))
            .unwrap_or_else(|e| panic!("{e}"));
        let secret = Secret::load(&config.secret_file).unwrap();
        let mut settings =
            Settings::from_config(&config, &config.members[0], &secret, &secret).unwrap();
        settings.guard_program = quorate_harness::hanode_bin().into();
        settings.bin_dir = quorate_harness::given_bin_dir();
        self.guard_dirs.lock().unwrap().push(settings.guard_dir.clone());
        settings
    }

    pub async fn member(&self, name: &str) -> DriverMember {
        DriverMember::new(self.settings(name)).await
    }
}

impl Drop for DriverEnv {
    fn drop(&mut self) {
        let dirs = self.guard_dirs.lock().unwrap().clone();
        let kill = move || {
            let runtime = tokio::runtime::Builder::new_current_thread().build().unwrap();
            for dir in dirs {
                let killed = quorate_guard::prove_empty(&dir, true, Duration::from_secs(10));
                if let Err(e) = runtime.block_on(killed) {
                    eprintln!("{}: {e}", dir.display());
                }
            }
        };
        // A runtime cannot be started on a thread that runs one.
        let _ = std::thread::spawn(kill).join();
        if std::thread::panicking() {
            let logs = std::process::Command::new("sh")
                .args([
                    "-c",
                    "tail -n 25 */log/*/*.log */r/*/guard.log */log/*/*.start 2>/dev/null",
                ])
                .current_dir(self.root.path())
                .output();
            if let Ok(logs) = logs {
                eprintln!("{}", String::from_utf8_lossy(&logs.stdout));
            }
        }
    }
}

/// A member and its driver under test.
pub struct DriverMember {
    pub name: MemberName,
    pub settings: Settings,
    pub db: PgDatabase,
}

impl DriverMember {
    pub async fn new(settings: Settings) -> Self {
        let db = PgDatabase::new(settings.clone()).await.unwrap_or_else(|e| panic!("{e}"));
        Self { name: settings.member.clone(), settings, db }
    }

    pub fn address(&self) -> String {
        format!("127.0.0.1:{}", self.settings.port)
    }

    pub fn record(&self, system_id: SystemId) -> MemberRecord {
        let mut record = MemberRecord::new(self.settings.cluster.clone(), self.name.clone());
        record.system_id = Some(system_id);
        record
    }

    /// Returns the duty with which another member follows this one.
    pub fn follow_duty(&self, epoch: u64, lineage: &Lineage) -> StandbyDuty {
        StandbyDuty {
            epoch: Epoch(epoch),
            primary: self.name.clone(),
            address: self.address(),
            lineage: lineage.clone(),
            active: true,
            counted: true,
            private: false,
            others: vec![],
            upstream: None,
            clone_sources: Vec::new(),
            delay_ms: 0,
            restart: None,
            reinitialize: None,
            expendable: false,
            external: false,
            last_replaced_epoch: Epoch(0),
            unwitnessed_epochs: Vec::new(),
        }
    }

    /// Returns the major version of PostgreSQL.
    pub fn major(&self) -> u32 {
        self.db.version().split('.').next().unwrap().parse().unwrap()
    }

    pub fn session(&self) -> SqlSession {
        let target = LocalTarget {
            socket_dir: self.settings.layout.socket_dir.clone(),
            port: self.settings.port,
            login: self.settings.keyring.logins.active().superuser.clone(),
            dbname: "postgres".into(),
            fallback: LoginFallback::new(self.major()),
        };
        SqlSession::new(target, Duration::from_secs(10))
    }

    /// Opens a connection that has a server process, but has not sent its startup packet.
    pub async fn begin_login(&self) -> TcpStream {
        const SSL_REQUEST: [u8; 8] = [0, 0, 0, 8, 4, 210, 22, 47];
        let mut stream = TcpStream::connect(self.address()).unwrap();
        stream.write_all(&SSL_REQUEST).unwrap();
        stream.set_nonblocking(true).unwrap();
        let reply = || async { (&stream).read_exact(&mut [0]).ok() };
        eventually("the server answers the SSLRequest", reply).await;
        stream
    }

    /// Takes every connection slot that is not reserved for superusers.
    pub async fn fill_connection_slots(&self) -> Vec<SqlSession> {
        let sql = "SELECT current_setting('max_connections')::int - count(*) \
                   < current_setting('superuser_reserved_connections')::int AS is_full \
                   FROM pg_stat_activity WHERE backend_type = 'client backend'";
        let mut sessions = Vec::new();
        loop {
            let mut session = self.session();
            let is_full = session.row(sql).await.unwrap().flag("is_full").unwrap();
            sessions.push(session);
            if is_full {
                return sessions;
            }
        }
    }

    /// Terminates the agent's sessions, and takes every connection slot. A promotion does not
    /// terminate the new sessions, so they stand for superusers that reconnect at once.
    pub async fn displace_agent(&self) -> Vec<SqlSession> {
        let sql = "SELECT pg_terminate_backend(pid) FROM pg_stat_activity \
                   WHERE backend_type = 'client backend' AND pid <> pg_backend_pid()";
        let (mut admin, started) = (self.session(), Instant::now());
        while !admin.query(sql).await.unwrap().is_empty() {
            assert!(started.elapsed() < TEST_TIMEOUT, "the agent's sessions do not exit");
            tokio::time::sleep(Duration::from_millis(10)).await;
        }
        let mut taken = take_all_connections(admin.target()).await;
        taken.push(admin);
        taken
    }

    pub async fn start(&self, mode: StartMode) -> GuardId {
        let guard = self.start_unchecked(mode).await;
        assert_eq!(*self.db.tree().borrow(), ProcessTree::Running);
        guard
    }

    /// Starts the server without asserting that it keeps running.
    pub async fn start_unchecked(&self, mode: StartMode) -> GuardId {
        self.db.start(&mode, &spec()).await.unwrap_or_else(|e| panic!("{e}")).guard
    }

    pub async fn start_sealed(&self, promise: u64) -> GuardId {
        self.start(StartMode::Sealed { promise: Epoch(promise) }).await
    }

    pub async fn seal(&self, promise: u64) -> SealedWalEnd {
        let spec = spec();
        let end = retry_until_ready("seal", || self.db.seal(Epoch(promise), &spec)).await;
        // Tests compare seals, and this depends on where replay began.
        SealedWalEnd { wal_time: None, ..end }
    }

    /// Arms the guard with a distant deadline, because these tests are not about leases.
    pub async fn arm(&self, guard: &GuardId) {
        self.db.arm(guard, boot_now().plus(Duration::from_secs(600))).await.unwrap();
    }

    /// Promotes a sealed member and opens it for writes.
    pub async fn promote_and_open(
        &self,
        guard: &GuardId,
        epoch: u64,
        config: &SyncConfig,
    ) -> Lineage {
        self.arm(guard).await;
        let (epoch, spec) = (Epoch(epoch), spec());
        let lineage = retry_until_ready("promote", || self.db.promote(epoch, config, &spec)).await;
        let status = self.session().primary_status().await.unwrap();
        assert!(status.read_only && !status.in_recovery);
        assert_eq!(status.synchronous_standby_names, config.standby_names_setting());
        retry_until_ready("confirm", || self.db.confirm_sync(epoch, config, false, &spec)).await;
        retry_until_ready("open", || self.db.open_writes(epoch, config, &spec)).await;
        assert!(!self.session().primary_status().await.unwrap().read_only);
        lineage
    }

    pub async fn wait_for_streaming(&self, epoch: u64) {
        eventually("the standby is streaming", || async {
            match self.db.observe().await {
                Ok(ServerStatus::Standby { streaming: Some(t), .. }) => {
                    (t.epoch() == Epoch(epoch)).then_some(())
                }
                _ => None,
            }
        })
        .await;
    }

    pub async fn follow(&self, duty: &StandbyDuty) {
        let spec = spec();
        retry_until_ready("follow", || self.db.follow(duty, &spec)).await;
        self.wait_for_streaming(duty.epoch.0).await;
    }

    /// Clones the primary of `duty` and starts as its standby.
    pub async fn clone_and_start(&self, duty: &StandbyDuty) -> GuardId {
        let progress = Arc::new(|_, _| {});
        let id =
            self.db.clone_from(duty, &spec(), progress).await.unwrap_or_else(|e| panic!("{e}"));
        self.db.save_record(&self.record(id)).await.unwrap();
        self.start(StartMode::Following(duty.clone())).await
    }

    /// Stops this primary for a switchover to `target`. On a busy machine the target can miss the
    /// short timeout for its acknowledgment. The primary then keeps running, so this tries again.
    pub async fn stop_for_switchover(&self, target: &MemberName) {
        self.stop_for_switchover_with(target, &BTreeSet::new(), &always_requested()).await;
    }

    pub async fn stop_for_switchover_with(
        &self,
        target: &MemberName,
        resumable_slots: &BTreeSet<String>,
        still_requested: &StillRequested,
    ) {
        let mut retries = 2;
        loop {
            match self.db.stop_for_switchover(target, resumable_slots, still_requested).await {
                Ok(()) => return,
                Err(e) if retries > 0 && is_unacknowledged(&e) => retries -= 1,
                Err(e) => panic!("{e}"),
            }
        }
    }

    pub async fn kill_and_prove(&self) {
        self.db.kill().await.unwrap();
        self.prove_stopped().await;
    }

    pub async fn prove_stopped(&self) {
        retry_until_ready("proof", || self.db.prove_empty()).await;
        assert_eq!(*self.db.tree().borrow(), ProcessTree::None);
    }

    /// Turns off the data checksums of a cleanly stopped server. Returns a function that undoes this.
    pub async fn disable_checksums(&self) -> impl FnOnce() {
        let pgdata = &self.settings.layout.pgdata;
        let control = pgdata.join("global/pg_control");
        let original = std::fs::read(&control).unwrap();
        let binaries = self.db.binaries_for(data_major_version(pgdata).unwrap()).await.unwrap();
        let user = OsUser::resolve(None).unwrap();
        let command = Command::new(&binaries.program("pg_checksums"), &user, TEST_TIMEOUT);
        command.args(["--disable", "--no-sync"]).arg(pgdata).run_ok().await.unwrap();
        move || std::fs::write(control, original).unwrap()
    }

    /// Evaluates an SQL expression in a new session. NULL gives an empty string.
    pub async fn value(&self, expression: &str) -> String {
        let row = self.session().row(&format!("SELECT ({expression}) AS v")).await.unwrap();
        row.optional("v").unwrap().unwrap_or_default().to_owned()
    }

    /// Runs statements in a new LATIN1 database. The shared objects that they create have names
    /// that are not UTF-8.
    pub async fn run_in_latin1(&self, statements: &[&str]) -> SqlSession {
        let create = "CREATE DATABASE legacy TEMPLATE template0 ENCODING LATIN1 LOCALE 'C'";
        self.session().query(create).await.unwrap();
        let target = self.session().target().with_database("legacy");
        let mut session = SqlSession::new(target, TEST_TIMEOUT);
        for sql in statements {
            session.query(sql).await.unwrap_or_else(|e| panic!("{sql}: {e}"));
        }
        session
    }

    /// Waits until an SQL condition is true.
    pub async fn wait_until(&self, condition: &str) {
        eventually(condition, || async {
            tokio::time::sleep(Duration::from_millis(50)).await;
            (self.value(condition).await == "t").then_some(())
        })
        .await;
    }

    pub async fn row_count(&self, table: &str) -> Option<u64> {
        let rows = self.session().query(&format!("SELECT count(*) AS n FROM public.{table}")).await;
        rows.ok()?.first()?.parse("n").ok()
    }
}

/// Takes every free connection slot, including the reserved ones.
pub async fn take_all_connections(target: &LocalTarget) -> Vec<SqlSession> {
    let mut taken = Vec::new();
    loop {
        let mut session = SqlSession::new(target.clone(), TEST_TIMEOUT);
        match session.query("SELECT 1").await {
            Ok(_) => taken.push(session),
            Err(connection::Error::TooManyConnections(_)) => break,
            Err(e) => panic!("{e}"),
        }
        assert!(taken.len() < 100, "the connection limit was never reached");
    }
    taken
}

/// Checks whether the server still waits for the login that [`DriverMember::begin_login`] began.
pub fn is_connected(stream: &TcpStream) -> bool {
    stream.peek(&mut [0]).is_err_and(|error| error.kind() == ErrorKind::WouldBlock)
}

/// Creates a member with new data that is the asynchronous primary of epoch 2.
pub async fn first_primary(env: &DriverEnv) -> (DriverMember, GuardId, Lineage) {
    let a = env.member("a").await;
    let template = Template::new(&quorate_harness::postgres_program("postgres"), "driver");
    let pgdata = &a.settings.layout.pgdata;
    // With this mark, the driver takes the copy for its own finished `initdb`.
    let record =
        MemberRecord { data: DataMark::Initialising, system_id: None, ..a.record(SystemId(0)) };
    a.db.save_record(&record).await.unwrap();
    std::fs::create_dir_all(pgdata.parent().unwrap()).unwrap();
    if !template.copy_to(pgdata) {
        a.db.initialize(&spec()).await.unwrap_or_else(|e| panic!("{e}"));
        template.save(pgdata);
    }
    init_primary(a).await
}

/// Initializes `a` and makes it the asynchronous primary of epoch 2.
pub async fn init_primary(a: DriverMember) -> (DriverMember, GuardId, Lineage) {
    let id = a.db.initialize(&spec()).await.unwrap_or_else(|e| panic!("{e}"));
    a.db.save_record(&a.record(id)).await.unwrap();
    let guard = a.start_sealed(2).await;
    let position = a.seal(2).await;
    assert_eq!(position.wal_epoch, Epoch(1));
    assert_eq!(position.lineage, Lineage::root(Epoch(1)));
    let lineage = a.promote_and_open(&guard, 2, &sync_config(2, &[])).await;
    assert_eq!(lineage, Lineage::root(Epoch(1)).with(Epoch(2), position.lsn));
    a.session()
        .query("CREATE TABLE public.t (n int); INSERT INTO public.t VALUES (1)")
        .await
        .unwrap();
    (a, guard, lineage)
}

/// Returns a maintenance duty in which all of `others` have just reported.
pub fn maintenance_duty(others: &[&str]) -> MaintenanceInput {
    maintenance_duty_for(&others.iter().map(|name| (*name, true, 0)).collect::<Vec<_>>())
}

/// Returns a maintenance duty. Each of `others` is a member's name, whether it has reported, and
/// the seconds since its last report.
pub fn maintenance_duty_for(others: &[(&str, bool, u64)]) -> MaintenanceInput {
    let other = |(name, heard, silent): &(&str, bool, u64)| PeerStatus {
        member: member(name),
        lsn: None,
        rejoin: None,
        has_reported: *heard,
        since_last_report: Duration::from_secs(*silent),
        preloaded: Vec::new(),
    };
    MaintenanceInput {
        slot_source: None,
        has_outdated_nodes: false,
        has_active_primary: true,
        obsolete_slots: Vec::new(),
        source: None,
        peers: others.iter().map(other).collect(),
        sync: None,
        spec: spec(),
        revision: 1,
        active: false,
        out_of_space: false,
    }
}

/// Checks whether a stop for a switchover failed because its target did not acknowledge in time.
pub fn is_unacknowledged(error: &Error) -> bool {
    matches!(error, Error::Failed(reason) if reason.contains("the primary was not stopped"))
}

/// Returns a callback that always reports the switchover as still requested.
pub fn always_requested() -> StillRequested {
    std::sync::Arc::new(|| true)
}
