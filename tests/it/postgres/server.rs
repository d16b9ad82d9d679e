//! Test members with real PostgreSQL servers that are started directly, without a guard.

use std::collections::BTreeMap;
use std::future::Future;
use std::os::unix::process::CommandExt;
use std::path::Path;
use std::process::{Child, Command};
use std::time::Duration;

use quorate_agent::steps::promote;
use quorate_agent::steps::seal::await_replay_end;
use quorate_driver::server::PgServer;
use quorate_harness::free_port;
use quorate_host::runtime::BootRuntime;
use quorate_postgres::auth::credentials::{Credentials, Login, Password};
use quorate_postgres::auth::login_fallback::LoginFallback;
use quorate_postgres::config::conf::{ManagedSettings, ReplicationRole, SyncStandbyNames};
use quorate_postgres::config::hba::HbaConfig;
use quorate_postgres::config::manual_edits;
use quorate_postgres::data_dir::layout::Layout;
use quorate_postgres::files;
use quorate_postgres::process::binaries::Binaries;
use quorate_postgres::process::os_user::OsUser;
use quorate_postgres::process::start::{self, ServerRunState, SignalFile};
use quorate_postgres::sql::connection::LocalTarget;
use quorate_postgres::sql::session::SqlSession;
use quorate_postgres::tools::basebackup::{self, SourceServer};
use quorate_postgres::tools::{controldata, initdb};
use quorate_postgres::wal::{self, timeline_history};
use quorate_testkit::template::Template;
use quorate_types::pg_status::StandbyStatus;
use quorate_types::{ClusterName, Epoch, Lsn, MemberName, SystemId, Timeline, WallMillis};

/// Timeout for every wait. It is reached only if something is broken.
pub const TEST_TIMEOUT: Duration = Duration::from_secs(60);

/// WAL segment size. 1 MiB keeps the disk usage of the tests small.
pub const SEGMENT_BYTES: u64 = 1 << 20;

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
            tokio::time::sleep(Duration::from_millis(5)).await;
        }
    };
    match tokio::time::timeout(TEST_TIMEOUT, wait).await {
        Ok(value) => value,
        Err(_) => panic!("timed out waiting for: {what}"),
    }
}

/// Directory, OS user, binaries and credentials shared by all members of a test.
pub struct PgEnv {
    pub root: tempfile::TempDir,
    pub user: OsUser,
    pub binaries: Binaries,
    pub credentials: Credentials,
}

impl PgEnv {
    pub async fn new() -> Self {
        let user = OsUser::resolve(None).unwrap();
        let given = quorate_harness::given_bin_dir();
        let binaries = Binaries::find(given.as_deref(), None, &user).await.unwrap();
        let root = tempfile::tempdir().unwrap();
        files::ensure_dir(root.path(), 0o755, &user).unwrap();
        let login = |name: &str, password: &str| {
            Login::new(name, Password::new(password).unwrap()).unwrap()
        };
        let credentials = Credentials {
            superuser: login("admin", "admin's pass"),
            replication: login("replicator", "re:pl\\ica"),
            rewind: login("rewinder", "re wind"),
        };
        Self { root, user, binaries, credentials }
    }
}

/// End of a sealed standby's WAL, and the timeline of the last byte before it.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct SealedAt {
    pub replay: Lsn,
    pub timeline: Timeline,
}

/// Result of a promotion: the new timeline, its start LSN and its history.
#[derive(Debug)]
pub struct PromotedAt {
    pub timeline: Timeline,
    pub start: Lsn,
    pub history: timeline_history::TimelineHistory,
}

/// A test member. Its server is stopped on drop.
pub struct PgMember {
    pub name: MemberName,
    pub layout: Layout,
    pub settings: ManagedSettings,
    pub rules: HbaConfig,
    pub session: SqlSession,
    user: OsUser,
    binaries: Binaries,
    server: Option<Child>,
}

impl PgMember {
    /// A member without data.
    pub fn new(env: &PgEnv, name: &str) -> Self {
        let name = MemberName::new(name).unwrap();
        let dir = env.root.path().join(name.as_str());
        files::ensure_dir(&dir, 0o755, &env.user).unwrap();
        let run = dir.join("run");
        let layout =
            Layout::new(dir.join("data"), run.clone(), run.clone(), dir.join("log")).unwrap();
        layout.prepare(&env.user).unwrap();
        let passfile = run.join("passfile");
        env.credentials.write_passfile(&passfile, &env.user).unwrap();
        let port = free_port();
        let settings = ManagedSettings {
            cluster: ClusterName::new("test").unwrap(),
            member: name.clone(),
            listen_addresses: "127.0.0.1".into(),
            port,
            pgdata: layout.pgdata.clone(),
            socket_dir: run.clone(),
            extra_socket_dirs: Vec::new(),
            log_dir: layout.log_dir.clone(),
            tls_files: None,
            passfile,
            replication_user: env.credentials.replication.user().into(),
            connection: BTreeMap::new(),
            major: env.binaries.major(),
            max_wal_senders: 10,
            max_replication_slots: 10,
            operator: BTreeMap::from([
                ("shared_buffers".into(), "16MB".into()),
                ("max_connections".into(), "20".into()),
                ("min_wal_size".into(), "4MB".into()),
            ]),
            synchronous: SyncStandbyNames::Empty,
            role: ReplicationRole::Sealed { promised: Epoch(2) },
            logical_pending_restart: false,
            startup_diagnostics: false,
            has_outdated_nodes: false,
            may_have_subscriptions: false,
            xid_bound: None,
        };
        let rules = HbaConfig {
            agent_os_user: "root".into(),
            superuser_peers: Vec::new(),
            superuser: env.credentials.superuser.user().into(),
            replication: env.credentials.replication.user().into(),
            rewind: env.credentials.rewind.user().into(),
            peers: vec![],
            peers_tls: false,
            slot_sync: false,
            admits: Default::default(),
            operator: vec![],
            ident: vec![],
        };
        let target = LocalTarget {
            socket_dir: run,
            port,
            login: env.credentials.superuser.clone(),
            dbname: "postgres".into(),
            fallback: LoginFallback::default(),
        };
        let session = SqlSession::new(target, Duration::from_secs(10));
        let (user, binaries) = (env.user.clone(), env.binaries.clone());
        Self { name, layout, settings, rules, session, user, binaries, server: None }
    }

    /// Creates the first member of a cluster and starts it as a sealed standby. Its data directory
    /// is a cached copy, so the system identifier is the same in every test.
    pub async fn bootstrap(env: &PgEnv, name: &str) -> (Self, SystemId) {
        let member = Self::new(env, name);
        let template = Template::new(&env.binaries.program("postgres"), "member");
        if !template.copy_to(&member.layout.pgdata) {
            member.initdb(env).await;
            template.save(&member.layout.pgdata);
        }
        member.start_new_cluster().await
    }

    /// Like [`Self::bootstrap`], but always runs `initdb`.
    pub async fn bootstrap_with_initdb(env: &PgEnv, name: &str) -> (Self, SystemId) {
        let member = Self::new(env, name);
        let created = member.initdb(env).await;
        let (member, system_id) = member.start_new_cluster().await;
        assert_eq!(created, system_id);
        (member, system_id)
    }

    async fn initdb(&self, env: &PgEnv) -> SystemId {
        let options = quorate_domain::spec::initdb::InitdbOptions {
            wal_segment_bytes: 1 << 20,
            ..Default::default()
        };
        let PgEnv { binaries, user, credentials, .. } = env;
        let create =
            initdb::create(binaries, user, &self.layout, credentials, &options, &self.settings);
        create.await.unwrap().system_id
    }

    async fn start_new_cluster(mut self) -> (Self, SystemId) {
        let control =
            controldata::read(&self.binaries, &self.user, &self.layout.pgdata).await.unwrap();
        self.start(ReplicationRole::Sealed { promised: Epoch(2) }).await;
        (self, control.system_id)
    }

    /// Returns the connection parameters for cloning or rewinding from this member as `user`.
    pub fn source(&self, user: &str) -> SourceServer {
        SourceServer {
            host: "127.0.0.1".into(),
            port: self.settings.port,
            user: user.into(),
            passfile: self.settings.passfile.clone(),
            connection: BTreeMap::new(),
        }
    }

    /// The role of a standby that follows `primary`.
    pub fn role_following(&self, primary: &PgMember, epoch: u64) -> ReplicationRole {
        ReplicationRole::Standby {
            epoch: Epoch(epoch),
            host: "127.0.0.1".into(),
            port: primary.settings.port,
            addresses: vec![],
            slot: self.name.slot_name(),
            name: self.name.to_string(),
            fast_retry: false,
            has_wal_space: true,
            delay_ms: 0,
        }
    }

    /// Returns a job that clones `primary` through this member's replication slot.
    pub fn copy_job(&self, primary: &PgMember, expected: SystemId) -> basebackup::CopyJob {
        basebackup::CopyJob {
            source: primary.source("replicator"),
            system_id: expected,
            slot: Some(self.name.slot_name()),
            create_slot: false,
            tablespaces: vec![],
            wal_dir: None,
            keep_settings: true,
            custom_command: None,
            partial: None,
            resume_from: None,
            timeout: TEST_TIMEOUT,
            at: WallMillis(0),
            reason: "test".into(),
        }
    }

    /// Clones `primary` through a new slot and starts as its standby.
    pub async fn copy_of(
        env: &PgEnv,
        name: &str,
        primary: &mut PgMember,
        id: SystemId,
        epoch: u64,
    ) -> Self {
        let mut member = Self::new(env, name);
        primary.session.create_slot(&member.name.slot_name(), true).await.unwrap();
        let job = member.copy_job(primary, id);
        let mut last = None;
        let copied =
            basebackup::copy(&env.binaries, &env.user, &member.layout, &job, |p| last = Some(p))
                .await
                .unwrap();
        assert!(copied.end > copied.start && copied.old_data_dir.is_none(), "{copied:?}");
        let last = last.expect("progress was reported");
        assert!(last.bytes_done > 0 && last.bytes_total >= last.bytes_done, "{last:?}");
        member.start(member.role_following(primary, epoch)).await;
        member
    }

    /// Writes the configuration and starts the server as a standby, as the agent always does.
    pub async fn start(&mut self, role: ReplicationRole) {
        assert!(self.server.is_none());
        self.settings.role = role;
        start::remove_stale_locks(&self.layout, self.settings.port).unwrap();
        start::install(
            &self.layout,
            &self.user,
            &self.settings,
            &self.rules,
            ServerRunState::Stopped,
        )
        .unwrap();
        start::set_signal_file(&self.layout, &self.user, SignalFile::Standby).unwrap();
        let (control, _) = start::preflight(
            &self.binaries,
            &self.user,
            &self.layout,
            None,
            &self.settings.listen_addresses,
            self.settings.port,
        )
        .await
        .unwrap();
        start::raise_to_floor(&self.binaries, &self.user, &self.layout, &control).await.unwrap();
        self.spawn();
        let answered = tokio::time::timeout(TEST_TIMEOUT, async {
            while self.session.query("SELECT 1").await.is_err() {
                let ended = self.server.as_mut().unwrap().try_wait().unwrap();
                assert!(ended.is_none(), "the server exited:\n{}", read_logs(&self.layout.log_dir));
                tokio::time::sleep(Duration::from_millis(5)).await;
            }
        });
        if answered.await.is_err() {
            panic!("the server did not start:\n{}", self.logs());
        }
    }

    fn spawn(&mut self) {
        let spec = start::spec(&self.binaries, &self.user, &self.layout);
        let log = std::fs::File::options().append(true).create(true).open(&spec.log_file).unwrap();
        let mut command = Command::new(&spec.program);
        command.args(&spec.args).env_clear().envs(&spec.env).current_dir(&spec.dir);
        command.stdin(std::process::Stdio::null());
        command.stdout(log.try_clone().unwrap()).stderr(log);
        if let Some(ids) = spec.user {
            command.uid(ids.uid).gid(ids.gid);
        }
        self.server = Some(command.spawn().unwrap());
    }

    /// Returns the PID of the postmaster, or 0 if none runs.
    pub fn pid(&self) -> i32 {
        self.server.as_ref().map_or(0, |s| s.id() as i32)
    }

    /// Sends a signal to the postmaster.
    pub fn signal(&self, signal: i32) {
        if self.server.is_some() {
            // SAFETY: plain system call; the child was not reaped.
            unsafe { libc::kill(self.pid(), signal) };
        }
    }

    /// Stops the server with SIGINT (fast shutdown) or SIGQUIT (like a crash).
    pub async fn stop(&mut self, signal: i32) {
        self.session.close();
        self.signal(signal);
        let Some(mut server) = self.server.take() else { return };
        eventually("the server to exit", || {
            let ended = server.try_wait().unwrap();
            async move { ended }
        })
        .await;
    }

    /// Writes the settings of `role` and reloads the running server.
    pub async fn become_role(&mut self, role: ReplicationRole) {
        self.settings.role = role;
        let installed = start::install(
            &self.layout,
            &self.user,
            &self.settings,
            &self.rules,
            ServerRunState::Running,
        )
        .unwrap();
        // ALTER SYSTEM has precedence over our files.
        let (layout, user) = (&self.layout, &self.user);
        let back =
            manual_edits::reset_overrides(&mut self.session, layout, user, &installed.overridden);
        back.await.unwrap();
        self.session.reload().await.unwrap();
    }

    /// Seals the running standby for `epoch`.
    pub async fn seal(&mut self, epoch: u64) -> SealedAt {
        self.try_seal(epoch, TEST_TIMEOUT).await.unwrap()
    }

    /// Seals the standby within `deadline`. On timeout, returns the last observed status.
    pub async fn try_seal(
        &mut self,
        epoch: u64,
        deadline: Duration,
    ) -> Result<SealedAt, Option<StandbyStatus>> {
        self.become_role(ReplicationRole::Sealed { promised: Epoch(epoch) }).await;
        let target = self.session.target().clone();
        let ping = async {
            let is_accepting =
                quorate_postgres::sql::ping::is_accepting(&target, TEST_TIMEOUT).await;
            assert!(is_accepting, "the postmaster responds to a ping");
            is_accepting
        };
        let mut server = self.server();
        let mut last = None;
        let settled =
            await_replay_end::<BootRuntime, _>(&mut server, Epoch(epoch), &mut last, ping);
        let Ok(replay) = tokio::time::timeout(deadline, settled).await else { return Err(last) };
        let replay = replay.unwrap();
        let timeline =
            wal::newest_timeline_at(&self.layout.wal_dir(), replay, SEGMENT_BYTES).unwrap();
        Ok(SealedAt { replay, timeline })
    }

    /// Promotes the sealed standby to `epoch` and opens it for writes.
    pub async fn promote(&mut self, epoch: u64) -> PromotedAt {
        self.become_role(ReplicationRole::Primary { epoch: Epoch(epoch), read_only: true }).await;
        let promoted = self.try_promote(epoch).await.unwrap();
        self.become_role(ReplicationRole::Primary { epoch: Epoch(epoch), read_only: false }).await;
        promoted
    }

    /// Promotes without changing the settings.
    pub async fn try_promote(&mut self, epoch: u64) -> Result<PromotedAt, promote::Error> {
        let mut server = self.server();
        let promotion = promote::promote_to_timeline::<BootRuntime, _>(
            &mut server,
            Epoch(epoch),
            promote::Access::Sql,
        );
        tokio::time::timeout(TEST_TIMEOUT, promotion).await.expect("promotion completes")?;
        let timeline = Epoch(epoch).timeline();
        let history = timeline_history::read(&self.layout.wal_dir(), timeline).unwrap().unwrap();
        Ok(PromotedAt { timeline, start: history.start(), history })
    }

    /// Returns the server handle that the failover steps use.
    pub fn server(&mut self) -> PgServer<'_> {
        PgServer::new(&mut self.session, &self.layout, &self.user)
    }

    /// Sets the synchronous standbys, without a barrier.
    pub fn set_synchronous(&mut self, count: u32, members: &[&PgMember]) {
        let members = members.iter().map(|m| m.name.clone().into()).collect();
        self.settings.synchronous = SyncStandbyNames::Any { count, members };
    }

    /// Waits until this standby has replayed to `lsn`.
    pub async fn await_replay(&mut self, lsn: Lsn) {
        let reached = tokio::time::timeout(TEST_TIMEOUT, async {
            loop {
                let status = self.session.standby_status().await.unwrap();
                if status.replay.is_some_and(|r| r >= lsn) {
                    return;
                }
                tokio::time::sleep(Duration::from_millis(5)).await;
            }
        })
        .await;
        if reached.is_err() {
            let status = self.session.standby_status().await;
            panic!("{lsn} not reached: {status:?}\n{}", read_logs(&self.layout.log_dir));
        }
    }

    /// Returns the complete server log.
    pub fn logs(&self) -> String {
        read_logs(&self.layout.log_dir)
    }
}

fn read_logs(dir: &Path) -> String {
    let files = std::fs::read_dir(dir).unwrap();
    files.map(|f| std::fs::read_to_string(f.unwrap().path()).unwrap_or_default()).collect()
}

impl Drop for PgMember {
    fn drop(&mut self) {
        // A stopped process must be resumed before it can handle SIGQUIT.
        self.signal(libc::SIGCONT);
        self.signal(libc::SIGQUIT);
        if let Some(mut server) = self.server.take() {
            for _ in 0..500 {
                if server.try_wait().is_ok_and(|ended| ended.is_some()) {
                    return;
                }
                std::thread::sleep(Duration::from_millis(10));
            }
            let _ = server.kill();
            let _ = server.wait();
        }
    }
}
