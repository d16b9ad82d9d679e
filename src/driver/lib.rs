//! The driver for a real database: PostgreSQL under its guard.
//!
//! [`PgDatabase`] is the production implementation of [`quorate_agent::driver::Database`]. It
//! combines the operations of the PostgreSQL and guard crates, and makes no decisions. Its
//! submodules cover:
//!
//! - the driver's settings and errors, credentials derived from the nodes' secret, and TLS;
//! - the directories and files beside the data directory;
//! - PostgreSQL's configuration for the member's role; the operator's parameters, their validation
//!   and reporting, and the cause of a failed start;
//! - the guard and the postmaster: start, reattach, kill, proof of exit, and shutdown;
//! - promotion, switchover and sealing, whose steps are in `agent::steps`;
//! - `initdb`, streaming from a primary, rewind and cloning;
//! - disk usage, data set aside, and whether a clone fits;
//! - status queries, health probes, failover readiness checks, and replaced binaries;
//! - periodic maintenance: required roles, databases and extensions, the logins that a failover
//!   needs, replication slots, impostors, manual changes of settings and `ALTER SYSTEM`, whether a
//!   restart would succeed, and WAL that is retained too long;
//! - the virtual IP, the operator's hooks, and a leftover `backup_label`;
//! - WAL that a new primary must still pass to the operator's archive.

#![forbid(unsafe_code)]
// This module never runs in the simulator, so it may use tokio's tasks and timers directly.
#![allow(clippy::disallowed_methods)]

mod archive;
mod data_dir;
mod error;
mod hooks;
mod lifecycle;
mod local_access;
mod maintenance;
mod managed_objects;
mod monitoring;
mod parameters;
mod security;
pub mod server;
mod settings;
mod slots;
mod source;
mod standby_cluster;
mod upgrade;
mod virtual_ip;
mod write_sequencer;

use std::collections::{BTreeSet, VecDeque};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, LazyLock, Mutex};
use std::time::{Duration, Instant};

use quorate_agent::driver::{
    AttachedTree, CollationLibraries, ControlInfo, CopySpace, DataImport, DataStorage, DiskUsage,
    Error, ExitProof, Installation, Maintenance, MaintenanceInput, MaintenanceResult, Monitoring,
    PendingShutdown, PrewarmJob, PrimaryRole, ProcessControl, ProcessTree, ProgressCallback,
    RedoDistance, ReplayTask, RewindOutcome, RunRole, RunState, SealedWalEnd, ServerStatus,
    StandbyRole, StartMode, StartedTree, StillRequested,
};
use quorate_agent::hooks::Hooks;
use quorate_agent::steps::following::FollowProgress;
use quorate_agent::steps::{self, MonotonicTime, PreCheckpoint, WalsenderState};
use quorate_domain::member::commits::CommitEvidence;
use quorate_domain::member::data_identity::{ExternalVolume, VolumeIdentity};
use quorate_domain::member::desired::{StandbyDuty, Upstream};
use quorate_domain::member::health::{
    HealthProbe, HealthProbeResult, ProcessActivity, ProcessSnapshot,
};
use quorate_domain::member::logical_slots::{ConsumerCheck, WalGap};
use quorate_domain::member::member_record::MemberRecord;
use quorate_domain::member::readiness::{CheckResult, ReadinessCheck};
use quorate_domain::plan::ReplayQuorum;
use quorate_domain::protocol::lineage::Lineage;
use quorate_domain::protocol::sync_config::SyncConfig;
use quorate_domain::spec::CollationVersions;
use quorate_domain::spec::initdb::InitdbOptions;
use quorate_domain::spec::settings_catalog::SettingsCatalog;
use quorate_domain::state::adoption::AdoptableData;
use quorate_domain::state::alarm::{NOTICES_MAX, NoticeCode};
use quorate_domain::state::archive::ArchiveProgress;
use quorate_domain::state::backup::BackupCoverage;
use quorate_domain::state::feature_level::FeatureLevel;
use quorate_domain::state::observation::DataDirState;
use quorate_domain::state::source::UncopiedData;
use quorate_domain::state::{ClusterSpec, ClusterState};
use quorate_domain::status::local_member::ServerDetails;
use quorate_host::runtime::Boxed;
use quorate_host::watch;
use quorate_postgres::auth::login_fallback::{DEFAULT_DATABASE, LoginFallback};
use quorate_postgres::process::binaries::{self, Binaries};
use quorate_postgres::process::os_user::OsUser;
use quorate_postgres::sql::commit_wait;
use quorate_postgres::sql::connection::LocalTarget;
use quorate_postgres::sql::session::SqlSession;
use quorate_postgres::tools::initdb;
use quorate_postgres::tools::rewind;
use quorate_types::lock::MutexExt;
use quorate_types::{BootTime, Epoch, GuardId, Lsn, MemberName, SystemId};

use error::Result;
pub use lifecycle::prewarm::PrewarmRequest;
use lifecycle::process::GuardHandle;
pub use security::keyring::Keyring;
pub use settings::{
    Error as SettingsError, REPLICATION_USER, REWIND_USER, SUPERUSER, Settings, credentials,
};
pub use upgrade::PackageRequest;
use write_sequencer::WriteSequencer;

/// Sends a request to the agent at an address, with a timeout, and returns the bytes or the error.
pub type PeerClient<R> = Arc<
    dyn Fn(String, R, Duration) -> Boxed<'static, std::result::Result<Vec<u8>, String>>
        + Send
        + Sync,
>;

/// Default timeout of the agent's own SQL statements.
const STATEMENT_TIMEOUT: Duration = Duration::from_secs(2);

/// A member's PostgreSQL, its data directory and its guard.
pub struct PgDatabase {
    settings: data_dir::directories::ResolvedSettings,
    /// The OS user that PostgreSQL runs as.
    user: OsUser,
    /// The agent's own OS user, which owns the files that PostgreSQL must not change.
    owner: OsUser,
    binaries: Binaries,
    tree: Arc<watch::Sender<ProcessTree>>,
    /// Whether a clean shutdown was requested and is making progress.
    stopping: AtomicBool,
    /// Handle to the running guard, if any. Arming its lease timer and killing its process tree
    /// need no other state.
    guarded: Mutex<Option<GuardHandle>>,
    state: Arc<Mutex<DriverState>>,
    /// How the agent's own sessions authenticate.
    access: LoginFallback,
    /// The virtual IP that follows the primary, if one is configured.
    virtual_ip: Option<virtual_ip::VirtualIp>,
    /// Whether connections between members require TLS.
    tls_required: AtomicBool,
    /// Keeps writes to the member's durable record in request order. The following fields do the
    /// same for its run state, PostgreSQL's settings, the archive record and the lists of managed
    /// slots.
    record_writes: Arc<WriteSequencer>,
    run_state_writes: Arc<WriteSequencer>,
    settings_writes: Arc<WriteSequencer>,
    archive_record_writes: Arc<WriteSequencer>,
    managed_slots_writes: Arc<WriteSequencer>,
    logical_slots_writes: Arc<WriteSequencer>,
    acknowledged_writes: Arc<WriteSequencer>,
    worker_session: SessionSlot,
    observer_session: SessionSlot,
    probes: monitoring::health::HealthProbes,
    disk_scanner: Arc<data_dir::disk_usage::DiskScanner>,
    rewind_task: data_dir::rewind::DataDirChange,
    hooks: Arc<hooks::HookRunner>,
    local_access: local_access::SharedLocalAccess,
    upgrade_state: upgrade::UpgradeState,
    source_state: source::SourceState,
    prewarm_client: Option<PeerClient<PrewarmRequest>>,
}

/// In-memory state that the PostgreSQL driver caches between calls. None of it is needed for
/// safety.
#[derive(Default)]
struct DriverState {
    process: ProcessCache,
    /// WAL segment size in bytes; 0 until it is read.
    segment_bytes: u64,
    /// Validation state of the PostgreSQL parameters that the operator configured.
    settings_validation: parameters::validation::SettingsValidator,
    /// Whether `pg_stat_statements` is known not to be installed.
    lacks_statistics_library: bool,
    /// Settings made with `ALTER SYSTEM`, and whether a server starts with them.
    alter_system: parameters::alter_system::AlterSystemState,
    /// Listen addresses that this host did not have when the server started.
    absent_addresses: Vec<String>,
    /// Whether a node may run an earlier release, as of the last maintenance.
    has_outdated_nodes: bool,
    /// The member's last epoch as primary, and since when no other member had been primary then.
    primary_since: Option<(Epoch, i64)>,
    /// Whether the last PostgreSQL server started by this agent never responded.
    never_answered: bool,
    /// Settings that are raised at start to the minimum that the data directory's WAL requires of a
    /// standby: see `start::raise_to_floor`.
    raised: std::collections::BTreeMap<String, u64>,
    /// State of the operator's WAL archive.
    archive: archive::ArchiveState,
    /// How the server of a standby cluster starts if the cluster's parameters do not work.
    replay_fallback: standby_cluster::SettingsFallback,
    /// `None` until it is loaded.
    collations: Option<monitoring::admission::CollationRecord>,
    tablespace_block: data_dir::tablespace_block::TablespaceBlock,
    /// State of the copies of logical replication slots.
    logical_slots: slots::logical::LogicalSlotState,
    /// The logical slots of a primary that is about to be upgraded.
    upgrade_slots: upgrade::UpgradeSlotState,
    /// State of the roles, databases and extensions that must exist.
    objects: managed_objects::ManagedObjectState,
    /// Time at which the host names of all other members were last resolved.
    addresses_resolved_at: Option<Instant>,
    /// Notices to report with the next maintenance run.
    notices: VecDeque<(NoticeCode, String)>,
    /// Whether, when its rewind was requested, the data directory was marked as being on a foreign
    /// timeline: one that no promotion by Quorate created.
    foreign: bool,
    /// A `pg_rewind` job whose preparation is complete and that only has to run, with its epoch.
    prepared_rewind: Option<(Epoch, rewind::RewindJob, rewind::PreparedRewind)>,
    /// Whether a rewind whose caller stopped waiting has changed the data directory.
    rewind_changed_data: bool,
    /// Whether the server uses TLS, and with which certificate.
    encryption: security::encryption::TlsState,
    /// Sizes of PostgreSQL's log files when the server was started.
    log_marks: data_dir::disk_usage::LogOffsets,
    /// Time at which data was last restored from the backups.
    restored_from_backup_at: Option<Instant>,
    /// Recent estimate of the disk space that a clone of the primary needs.
    copy_need: Option<data_dir::disk_space::SourceSize>,
}

/// Cached state of one PostgreSQL process tree. It is discarded as a whole when the tree exits.
#[derive(Default)]
struct ProcessCache {
    /// The `synchronous_standby_names` setting that the walsenders run with.
    walsenders: WalsenderState,
    /// Whether the first checkpoint after becoming primary was requested.
    checkpointed: bool,
    /// Whether the promotion needed no block on subscriptions. Unknown after a reattach.
    had_no_subscriptions: bool,
    /// The checkpoint that is written ahead of a clean shutdown.
    pre_checkpoint: Option<PreCheckpoint>,
    /// The flush LSN after the last WAL record that a step has written.
    last_barrier: Lsn,
    /// See [`quorate_agent::driver::PrimaryRole::set_has_listeners`].
    has_listeners: bool,
    /// The write probe waits until this time, because its commit would disconnect the listeners.
    write_probe_after: Option<tokio::time::Instant>,
    /// The first transaction ID of this primary.
    xid_bound: lifecycle::xid_bound::XidBoundState,
    /// The `ANALYZE` after the promotion, once it is scheduled.
    analyze: Option<lifecycle::analyze::AnalyzeJob>,
    /// The removal of discarded WAL segments, once it is scheduled.
    wal_removal: Option<lifecycle::preallocated_wal::WalRemovalJob>,
    replay: standby_cluster::ReplayProcess,
    /// Whether this agent started the server, rather than reattaching to it.
    started: bool,
    /// The running standby's upstream, and the progress of streaming from it.
    following: Option<FollowProgress>,
    /// Whether this PostgreSQL server is known to have been cut off from older primaries' WAL
    /// (sealed for a failover) ever since it started.
    only_sealed: bool,
    /// `None` once the standby may have received more WAL.
    last_seal: Option<lifecycle::catalog_lock::LastSeal>,
    /// The end of WAL, while a catalog lock blocks the status query and no WAL arrives.
    locked_wal_end: Option<Lsn>,
    /// PostgreSQL configuration files to install once the running standby has connected to its
    /// primary.
    conf_once_streaming: Option<parameters::conf::ConfigFiles>,
    /// Whether the running server is known to accept connections, and to be a primary.
    known_status: monitoring::observe::LastObservation,
    /// Details that the server last reported about itself, for display.
    server: ServerDetails,
    /// Whether the server is starting up and making progress.
    starting: lifecycle::stalled_start::StartProgress,
    /// The input from which the managed configuration files were last written.
    installed: Option<parameters::conf::ConfigFiles>,
    /// Time of the last reload request, by the server's clock; 0 if none since it started.
    reloaded_us: i64,
    /// Whether configuration files were written that the running PostgreSQL has not been told to
    /// reload yet.
    reload_due: bool,
    /// Whether `primary_conninfo` is known to request the members' `wal_sender_timeout`.
    has_sender_timeout: bool,
    /// The server's role when this agent reattached to it.
    role_at_reattach: Option<RunRole>,
    /// State of the replication slots that this server keeps for the other members.
    slots: quorate_agent::steps::slots::SlotState,
    /// State of the failover readiness checks.
    readiness: monitoring::readiness::ReadinessCache,
    /// State of the replication slots that belong to backup tools and logical consumers.
    external_slots: slots::external::ExternalSlotState,
    /// Background work on the copies of logical replication slots.
    slot_jobs: slots::logical::SlotJobs,
    /// The check of where logical consumers resume.
    consumers: slots::logical::ConsumerState,
    /// State of the check whether PostgreSQL would restart successfully.
    restart_check: parameters::restart_check::RestartCheck,
    /// Detection of replication clients that use a member's name.
    impostors: security::cloned_standby::ImpostorState,
    /// The primary's client activity and acknowledged LSN.
    commits: monitoring::commits::CommitState,
    /// Commits whose wait for synchronous standbys was interrupted.
    canceled_commits: monitoring::canceled_commits::CanceledCommitState,
    /// State of the periodic test logins as the internal roles that a failover needs.
    logins: security::logins::LoginState,
    /// Cached list of `synchronous_commit` settings below `on`, and when they were last checked.
    weakened: maintenance::WeakCommitCache,
    /// The alarms of each maintenance check at its last success.
    last_alarms: maintenance::LastAlarms,
    /// Unlogged tables, by database.
    unlogged: monitoring::unlogged::Scans,
    /// The last search of their files, and when it expires.
    unlogged_files: Option<(monitoring::unlogged::UnloggedRelations, Instant)>,
    /// Whether the removal of the unlogged tables saved before the start has begun.
    unlogged_discarded: bool,
    /// The epoch whose unlogged rows the promotion has kept.
    unlogged_from: Option<Epoch>,
    /// The users that are admitted while a promotion restores unlogged tables.
    unlogged_admission: Option<quorate_postgres::config::hba::Admission>,
    /// Whether the check just before an upgrade found unlogged tables whose loss is not accepted.
    upgrades_unlogged: bool,
}

impl DriverState {
    /// Queues a notice for the next maintenance run to report.
    fn queue_notice(&mut self, code: NoticeCode, text: String) {
        self.notices.push_back((code, text));
        while self.notices.len() > NOTICES_MAX {
            self.notices.pop_front();
        }
    }
}

/// Holds a session that stays open between calls. A call takes the session out while it works, so
/// that no lock is held meanwhile. A call that is dropped midway drops the connection with it.
#[derive(Default)]
struct SessionSlot(Mutex<Option<SqlSession>>);

/// Returns the monotonic time by which `crate::agent::steps` measures durations.
fn awake() -> MonotonicTime {
    static BEGUN: LazyLock<Instant> = LazyLock::new(Instant::now);
    BEGUN.elapsed()
}

impl SessionSlot {
    fn take(&self, target: impl FnOnce() -> LocalTarget) -> SqlSession {
        self.0
            .lock_unpoisoned()
            .take()
            .unwrap_or_else(|| SqlSession::new(target(), STATEMENT_TIMEOUT))
    }

    fn put(&self, session: SqlSession) {
        *self.0.lock_unpoisoned() = Some(session);
    }

    fn close(&self) {
        *self.0.lock_unpoisoned() = None;
    }

    /// Takes the cached SQL session out of its slot, but only if its connection is open.
    fn take_open(&self) -> Option<SqlSession> {
        self.0.lock_unpoisoned().take_if(|session| session.is_open())
    }
}

/// Runs file operations, which can block on the disk, on a thread where they delay no task.
async fn blocking<T: Send + 'static>(work: impl FnOnce() -> T + Send + 'static) -> Result<T> {
    let result = tokio::task::spawn_blocking(work).await;
    result.map_err(|e| Error::Host(format!("a file operation was interrupted: {e}")))
}

impl PgDatabase {
    /// Resolves the OS user and the PostgreSQL binaries, and creates the member's state
    /// directories.
    ///
    /// # Errors
    /// [`Error::Host`]: the user, a program or a directory is missing or not usable.
    pub async fn new(settings: Settings) -> Result<Self> {
        let user = OsUser::resolve(settings.run_as.as_deref()).map_err(error::run)?;
        let owner = OsUser::current().map_err(error::run)?;
        let configured = settings.bin_dir.clone();
        let pgdata = settings.layout.pgdata.clone();
        // A newer major version may be installed beside the one that created the data.
        let major = blocking(move || binaries::data_major_version(&pgdata)).await?;
        let binaries = match Binaries::find(configured.as_deref(), major, &user).await {
            Ok(binaries) => binaries,
            // Data from before an upgrade can be re-cloned without its own binaries. `inspect`
            // reports that they are missing.
            Err(error) => Binaries::find(configured.as_deref(), None, &user)
                .await
                .map_err(|_| Error::Host(error.to_string()))?,
        };
        let hooks = hooks::HookRunner::new(&settings, &user).map_err(error::run)?;
        let access = LoginFallback::following(&binaries);
        let database = Self {
            virtual_ip: settings.virtual_address.clone().map(virtual_ip::VirtualIp::spawn),
            settings: data_dir::directories::ResolvedSettings::new(settings),
            user,
            owner,
            binaries,
            access,
            tls_required: AtomicBool::new(false),
            tree: Arc::new(watch::Sender::new(ProcessTree::None)),
            stopping: AtomicBool::new(false),
            guarded: Mutex::new(None),
            state: Arc::new(Mutex::new(DriverState::default())),
            record_writes: Arc::default(),
            run_state_writes: Arc::default(),
            settings_writes: Arc::default(),
            archive_record_writes: Arc::default(),
            managed_slots_writes: Arc::default(),
            acknowledged_writes: Arc::default(),
            logical_slots_writes: Arc::default(),
            worker_session: SessionSlot::default(),
            observer_session: SessionSlot::default(),
            probes: monitoring::health::HealthProbes::default(),
            disk_scanner: Arc::default(),
            rewind_task: data_dir::rewind::DataDirChange::default(),
            hooks,
            local_access: Arc::default(),
            upgrade_state: upgrade::UpgradeState::default(),
            prewarm_client: None,
            source_state: source::SourceState::default(),
        };
        // A problem with the data directories concerns only this member, not the node. It is
        // reported when they are used.
        database.prepare_state_dirs().await?;
        database.spawn_log_links();
        Ok(database)
    }

    fn target(&self) -> LocalTarget {
        LocalTarget {
            socket_dir: self.socket_dir(),
            port: self.settings.port,
            login: self.settings.keyring.logins.active().superuser.clone(),
            dbname: DEFAULT_DATABASE.to_owned(),
            fallback: self.access.clone(),
        }
    }

    /// See [`DriverState::queue_notice`].
    fn queue_notice(&self, code: NoticeCode, text: String) {
        self.state.lock_unpoisoned().queue_notice(code, text);
    }

    /// Takes the cached SQL session for statements that make changes. Put it back once its
    /// statement has completed.
    fn take_worker_session(&self) -> SqlSession {
        self.worker_session.take(|| self.target()).with_walsender_fallback()
    }

    /// Discards the cached state of data that was replaced by data of another major version, with
    /// another system identifier.
    fn reset_data_cache(&self) {
        let state = &mut *self.state.lock_unpoisoned();
        let (process, notices) =
            (std::mem::take(&mut state.process), std::mem::take(&mut state.notices));
        let encryption = std::mem::take(&mut state.encryption);
        let DriverState { addresses_resolved_at, restored_from_backup_at, .. } = *state;
        *state = DriverState {
            process,
            notices,
            encryption,
            addresses_resolved_at,
            restored_from_backup_at,
            ..DriverState::default()
        };
    }

    /// Discards the cached state of a process tree that has exited.
    fn reset_process_cache(&self) {
        for slot in [&self.worker_session, &self.observer_session, &self.source_state.local_session]
        {
            slot.close();
        }
        self.probes.reset();
        let mut state = self.state.lock_unpoisoned();
        let exited = std::mem::take(&mut state.process);
        state.never_answered = exited.started && !exited.known_status.answered;
        state.archive.reset_for_restart();
    }
}

// In the traits below, most methods delegate to an inherent method in the submodule for its topic.

impl DataStorage for PgDatabase {
    async fn load_record(&self) -> Result<Option<MemberRecord>> {
        self.load_record().await
    }

    async fn save_record(&self, record: &MemberRecord) -> Result<()> {
        self.save_record(record).await
    }

    async fn save_run(&self, run: &RunState) -> Result<()> {
        self.save_run(run).await
    }

    fn record_path(&self) -> String {
        self.settings.record_file().display().to_string()
    }

    async fn inspect(&self) -> Result<DataDirState> {
        self.inspect().await
    }

    async fn data_location(&self) -> Result<(VolumeIdentity, bool)> {
        self.data_location().await
    }

    async fn external_dirs(&self) -> Result<Vec<ExternalVolume>> {
        self.external_dirs().await
    }

    async fn check_initdb(&self, options: &InitdbOptions) -> Result<Option<String>> {
        let found = initdb::host_problem(&self.binaries, &self.user, options).await;
        Ok(found.map_err(|e| error::initdb(e.into()))?.map(|problem| problem.to_string()))
    }

    async fn initialize(&self, spec: &ClusterSpec) -> Result<SystemId> {
        self.initialize(spec).await
    }

    async fn control_info(&self) -> Result<ControlInfo> {
        self.control_info().await
    }

    async fn scan_disks(&self) -> Result<DiskUsage> {
        self.scan_disks().await
    }
}

impl ProcessControl for PgDatabase {
    async fn reattach(&self) -> Result<std::result::Result<AttachedTree, ExitProof>> {
        self.reattach().await
    }

    async fn start(&self, mode: &StartMode, spec: &ClusterSpec) -> Result<StartedTree> {
        self.start(mode, spec).await
    }

    fn tree(&self) -> watch::Receiver<ProcessTree> {
        self.tree.subscribe()
    }

    async fn arm(&self, guard: &GuardId, kill_at: BootTime) -> Result<()> {
        self.arm(guard, kill_at).await
    }

    async fn kill(&self) -> Result<()> {
        self.kill().await
    }

    async fn stop(&self) -> Result<()> {
        self.stop().await
    }

    async fn prove_empty(&self) -> Result<ExitProof> {
        self.prove_empty().await
    }

    async fn foreign_postmaster_pid(&self) -> Result<Option<i32>> {
        self.foreign_postmaster_pid().await
    }

    fn hooks(&self) -> Arc<dyn Hooks> {
        self.hooks.clone()
    }

    async fn logged_disk_full(&self) -> Result<bool> {
        self.logged_disk_full().await
    }

    async fn is_data_corrupt(&self) -> Result<bool> {
        PgDatabase::is_data_corrupt(self).await
    }

    async fn last_fatal_error(&self) -> Result<Option<String>> {
        Ok(self.read_fatal_error().await?.map(|fatal| fatal.text))
    }
}

impl PrimaryRole for PgDatabase {
    async fn promote(
        &self,
        epoch: Epoch,
        sync: &SyncConfig,
        spec: &ClusterSpec,
    ) -> Result<Lineage> {
        self.promote(epoch, sync, spec).await
    }

    async fn restores_unlogged(&self) -> bool {
        self.restores_unlogged().await
    }

    async fn confirm_sync(
        &self,
        epoch: Epoch,
        sync: &SyncConfig,
        writes_open: bool,
        spec: &ClusterSpec,
    ) -> Result<i64> {
        self.confirm_sync(epoch, sync, writes_open, spec).await
    }

    async fn open_writes(&self, epoch: Epoch, sync: &SyncConfig, spec: &ClusterSpec) -> Result<()> {
        self.open_writes(epoch, sync, spec).await
    }

    async fn set_read_only(&self, read_only: bool) -> Result<()> {
        Box::pin(self.set_read_only(read_only)).await
    }

    fn set_impersonated(&self, members: std::collections::BTreeSet<MemberName>) {
        self.state.lock_unpoisoned().process.impostors.impersonated = members;
    }

    async fn commits_wait(&self) -> Result<bool> {
        self.running()?;
        commit_wait::is_seen(&self.target(), STATEMENT_TIMEOUT).await.map_err(error::sql)
    }

    async fn await_replay(&self, quorum: &ReplayQuorum) -> Result<Vec<MemberName>> {
        self.await_replay(quorum).await
    }

    fn set_has_listeners(&self, has_listeners: bool) {
        self.state.lock_unpoisoned().process.has_listeners = has_listeners;
    }

    fn set_imported_epoch(&self, epoch: Option<Epoch>) {
        self.state.lock_unpoisoned().process.xid_bound.imported_epoch = epoch;
    }

    async fn start_prewarm(&self, job: PrewarmJob) -> Option<watch::Receiver<bool>> {
        Box::pin(self.start_prewarm(job)).await
    }

    async fn prepare_shutdown(&self) -> Result<Option<PendingShutdown>> {
        self.prepare_shutdown().await
    }

    fn is_stopping(&self) -> bool {
        self.stopping.load(Ordering::Relaxed)
    }

    async fn stop_for_switchover(
        &self,
        target: &MemberName,
        resumable_slots: &BTreeSet<String>,
        asked: &StillRequested,
    ) -> Result<()> {
        PgDatabase::stop_for_switchover(self, target, resumable_slots, asked).await
    }

    async fn list_logical_slots(&self) -> Result<BTreeSet<String>> {
        self.list_logical_slots().await
    }

    async fn has_stopped_cleanly(&self) -> bool {
        steps::Postmaster::is_shut_down(self).await == Ok(true)
    }

    async fn last_commit_end(&self) -> Result<Lsn> {
        self.last_commit_end().await
    }

    async fn uncopied_data(&self, wanted: UncopiedData) -> Result<UncopiedData> {
        self.uncopied_data(wanted).await
    }
}

impl StandbyRole for PgDatabase {
    async fn replay_task(&self) -> Result<ReplayTask> {
        self.replay_task().await
    }

    async fn start_replay(&self, source: Option<&StandbyDuty>) -> Result<StartedTree> {
        Box::pin(self.start_replay(source)).await
    }

    async fn configure_replay(
        &self,
        source: Option<&StandbyDuty>,
        is_cutover: bool,
    ) -> Result<Option<String>> {
        Box::pin(self.configure_replay(source, is_cutover)).await
    }

    async fn needs_restart_for_replay(&self, wanted: bool) -> Result<bool> {
        self.needs_restart_for_replay(wanted).await
    }

    async fn seal_early(&self, promise: Epoch, spec: &ClusterSpec) -> Result<Option<SealedWalEnd>> {
        self.seal_early(promise, spec).await
    }

    async fn seal(&self, promise: Epoch, spec: &ClusterSpec) -> Result<SealedWalEnd> {
        self.seal(promise, spec).await
    }

    async fn unblock_replay(&self) -> Result<()> {
        self.unblock_replay().await
    }

    async fn idle_sealed(&self, promise: Epoch, spec: &ClusterSpec) -> Result<()> {
        self.idle_sealed(promise, spec).await
    }

    async fn check_standby(
        &self,
        duty: &StandbyDuty,
        standby: &Upstream,
        spec: &ClusterSpec,
    ) -> Result<()> {
        self.check_standby(duty, standby, spec).await
    }

    async fn follow(&self, duty: &StandbyDuty, spec: &ClusterSpec) -> Result<()> {
        self.follow(duty, spec).await
    }

    fn prefetch_addresses(&self, others: &[String]) {
        self.prefetch_addresses(others);
        self.save_member_addresses(others);
    }

    async fn primary_lsn(&self, duty: &StandbyDuty) -> Result<(Epoch, Lsn)> {
        self.primary_lsn(duty).await
    }

    async fn may_rewind(&self, duty: &StandbyDuty) -> Result<()> {
        self.may_rewind(duty).await
    }

    async fn prepare_rewind(&self, duty: &StandbyDuty) -> Result<Option<String>> {
        self.prepare_rewind(duty).await
    }

    async fn rewind(&self, duty: &StandbyDuty, spec: &ClusterSpec) -> Result<RewindOutcome> {
        self.record_tls_requirement(spec);
        self.rewind(duty).await
    }

    async fn clone_from(
        &self,
        duty: &StandbyDuty,
        spec: &ClusterSpec,
        progress: ProgressCallback,
    ) -> Result<SystemId> {
        self.record_tls_requirement(spec);
        self.clone_from(duty, progress).await
    }

    async fn space_for_copy(&self, duty: &StandbyDuty) -> Result<CopySpace> {
        self.space_for_copy(duty).await
    }
}

impl DataImport for PgDatabase {
    async fn inspect_for_adoption(&self) -> Result<AdoptableData> {
        self.inspect_for_adoption().await
    }

    async fn inspect_with_archive(&self) -> Result<AdoptableData> {
        self.inspect_with_archive().await
    }

    async fn save_original_config(&self) -> Result<()> {
        self.save_original_config().await
    }

    async fn disable_autostart(&self) -> Result<Option<String>> {
        self.disable_autostart().await
    }

    async fn rollback_marker(&self) -> Result<Option<std::path::PathBuf>> {
        self.rollback_marker().await
    }

    async fn permit_rollback(&self, is_permitted: bool) -> Result<()> {
        self.permit_rollback(is_permitted).await
    }

    async fn sync_imported_data(&self) -> Result<()> {
        self.sync_imported_data().await
    }

    async fn holds_wal_from(&self, timeline: Epoch, lsn: Lsn) -> Result<bool> {
        self.holds_wal_from(timeline, lsn).await
    }

    async fn adopt(&self, system_id: SystemId, epoch: Epoch) -> Result<()> {
        self.adopt(system_id, epoch).await
    }

    async fn check_restored_data(&self) -> Result<()> {
        self.check_restored_data().await
    }

    async fn install_restored_data(&self, operation: u64) -> Result<()> {
        self.install_restored_data(operation).await
    }

    async fn undo_restore(&self, operation: u64) -> Result<bool> {
        self.undo_restore(operation).await
    }
}

impl Monitoring for PgDatabase {
    async fn redo_distance(&self) -> Result<RedoDistance> {
        self.redo_distance().await
    }

    async fn observe(&self) -> Result<ServerStatus> {
        self.observe().await
    }

    async fn probe(&self, probe: HealthProbe, timeout: Duration) -> HealthProbeResult {
        self.probe(probe, timeout).await
    }

    async fn echo(&self, address: &str, timeout: Duration) -> bool {
        let Ok(remote) = self.remote(address) else { return false };
        quorate_postgres::sql::ping::echo(&remote, timeout).await
    }

    async fn vitals(&self, since: Option<BootTime>) -> ProcessSnapshot {
        self.vitals(since).await
    }

    async fn checkpointer(&self) -> (ProcessActivity, bool) {
        self.checkpointer().await
    }

    async fn check_installation(&self, standby: bool) -> Result<Installation> {
        Box::pin(self.check_installation(standby)).await
    }

    async fn collation_versions(&self, of: CollationLibraries<'_>) -> Result<CollationVersions> {
        Box::pin(self.collation_versions(of)).await
    }

    async fn save_collation_versions(&self, versions: CollationVersions) -> Result<()> {
        Box::pin(self.save_collation_versions(versions)).await
    }

    async fn collation_mismatch(
        &self,
        own: &CollationVersions,
        primary: &CollationVersions,
    ) -> Result<Option<String>> {
        Box::pin(self.collation_mismatch(own, primary)).await
    }

    async fn terminate_readers(&self) -> Result<()> {
        let mut session = SqlSession::new(self.target(), STATEMENT_TIMEOUT);
        Box::pin(session.terminate_readers()).await.map(drop).map_err(error::sql)
    }

    async fn check_readiness(&self, check: &ReadinessCheck, state: &ClusterState) -> CheckResult {
        Box::pin(self.check_readiness(check, state)).await
    }

    async fn catalog(&self) -> Result<SettingsCatalog> {
        self.catalog().await
    }

    fn version(&self) -> String {
        self.binaries.version().full
    }

    fn vendor(&self) -> String {
        self.binaries.version().vendor
    }

    fn commit_evidence(&self) -> CommitEvidence {
        let process = &self.state.lock_unpoisoned().process;
        CommitEvidence {
            client_lsn: process.commits.activity.lsn(),
            impersonated: process.impostors.acknowledged.clone(),
            probed_end: process.commits.probed_end,
        }
    }

    fn server(&self) -> ServerDetails {
        self.state.lock_unpoisoned().process.server.clone()
    }

    fn backups(&self) -> Option<BackupCoverage> {
        let note =
            self.state.lock_unpoisoned().archive.backup.as_ref().map(|note| note.coverage.clone());
        let mut note = note.filter(BackupCoverage::is_known)?;
        // The status file outlives the server that it describes.
        note.following.take_if(|_| !self.state.lock_unpoisoned().process.known_status.answered);
        Some(note)
    }
}

impl Maintenance for PgDatabase {
    async fn maintain(&self, upkeep_duty: &MaintenanceInput) -> Result<MaintenanceResult> {
        // This future is large and rarely run. Boxing keeps it from enlarging the futures that
        // contain it.
        Box::pin(self.maintain(upkeep_duty)).await
    }

    async fn reload(&self, _spec: &ClusterSpec) -> Result<Option<String>> {
        self.reload().await
    }

    async fn advance_slots(&self, members: &[(MemberName, Lsn)]) -> Result<()> {
        self.advance_slots(members).await
    }

    async fn skip_wal(&self, gap: WalGap) -> Result<()> {
        Box::pin(self.skip_wal(gap)).await
    }

    async fn await_consumers(&self, check: &ConsumerCheck, is_open: bool) -> Result<()> {
        Box::pin(self.await_consumers(check, is_open)).await
    }

    async fn maintain_archive(
        &self,
        epoch: Epoch,
        leads: bool,
        reported: Option<ArchiveProgress>,
        level: FeatureLevel,
    ) -> Result<()> {
        Box::pin(self.maintain_archive(epoch, leads, reported, level)).await
    }

    fn archived(&self) -> Option<ArchiveProgress> {
        self.state.lock_unpoisoned().archive.progress()
    }
}
