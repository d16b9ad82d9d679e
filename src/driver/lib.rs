//! The driver for a real database: PostgreSQL under its guard.
//!
//! [`PgDatabase`] is the production implementation of [`Database`]. It combines the operations of
//! the PostgreSQL and guard crates, and makes no decisions. Its submodules cover:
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

// This module never runs in the simulator, so it may use tokio's tasks and timers directly.
#![allow(clippy::disallowed_methods)]

mod address;
mod adopt;
mod archive;
mod blame;
mod canceled_commits;
mod catalogue;
mod conf;
mod copy;
mod desk;
mod disk_space;
mod doubts;
mod encryption;
mod error;
mod hand_over;
mod hazards;
mod health;
mod hooks;
mod impostor;
mod keyring;
mod label;
mod lead;
mod link;
mod logins;
mod member_slot;
mod next_start;
mod objects;
mod observe;
mod others;
mod places;
mod process;
mod readiness;
mod record;
mod repair;
mod replica;
mod restored;
mod seal;
pub mod server;
mod settings;
mod settings_check;
mod settings_report;
mod settings_trial;
mod slots;
mod specification;
mod starting;
mod survey;
mod system;
mod turn_back;
mod unlogged;
mod upkeep;
mod wal;

use std::collections::VecDeque;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, LazyLock, Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

use quorate_agent::driver::{
    Asked, Attached, CopySpace, Database, Emptiness, Error, Examined, Installation, Position,
    Progress, Rewound, RunRole, RunState, Seen, StartMode, Started, Survey, Tree, Unready, Upkeep,
    UpkeepDuty,
};
use quorate_agent::hooks::Hooks;
use quorate_agent::steps::following::Following;
use quorate_agent::steps::{Awake, Readying, Walsenders};
use quorate_domain::adoption::Adoptable;
use quorate_domain::alarm::{NOTICES_MAX, NoticeCode};
use quorate_domain::archive::Archived;
use quorate_domain::backup::Coverage;
use quorate_domain::catalogue::Catalogue;
use quorate_domain::desired::{FollowDuty, Upstream};
use quorate_domain::health::{Activity, Answer, Question, Vitals};
use quorate_domain::level::Level;
use quorate_domain::lineage::Lineage;
use quorate_domain::observation::Data;
use quorate_domain::own::Server;
use quorate_domain::place::{Part, Place};
use quorate_domain::readiness::{Check, Verdict};
use quorate_domain::record::MemberRecord;
use quorate_domain::state::{ClusterSpec, ClusterState};
use quorate_domain::sync::SyncConfig;
use quorate_host::watch;
use quorate_postgres::access::{Access, DATABASE};
use quorate_postgres::binaries::{self, Binaries};
use quorate_postgres::connect::Target;
use quorate_postgres::os_user::OsUser;
use quorate_postgres::rewind;
use quorate_postgres::sql::Session;
use quorate_types::{BootTime, Epoch, GuardId, Lsn, MemberName, SystemId};

use error::Result;
pub use keyring::Keyring;
use process::Guarded;
pub use settings::{
    Error as SettingsError, REPLICATION_USER, REWIND_USER, SUPERUSER, Settings, credentials,
};

/// Default timeout of the agent's own SQL statements.
const STATEMENT: Duration = Duration::from_secs(2);

/// A member's PostgreSQL, its data directory and its guard.
pub struct PgDatabase {
    settings: places::Placed,
    /// The OS user that PostgreSQL runs as.
    user: OsUser,
    /// The agent's own OS user, which owns the files that PostgreSQL must not change.
    owner: OsUser,
    binaries: Binaries,
    tree: Arc<watch::Sender<Tree>>,
    /// Whether a clean shutdown was requested and is making progress.
    stopping: AtomicBool,
    /// The running guard, if any. Arming and killing need nothing else.
    guarded: Mutex<Option<Guarded>>,
    memory: Arc<Mutex<Memory>>,
    /// How the agent's own sessions authenticate.
    access: Access,
    /// The virtual IP that follows the primary, if one is configured.
    address: Option<address::Address>,
    /// Whether connections between members require TLS.
    encrypts_only: AtomicBool,
    /// This and the following sequencers keep writes to each file in order: the member's record,
    /// its run state, PostgreSQL's settings, the archive record and the list of managed slots.
    record_turn: Arc<Turn>,
    run_turn: Arc<Turn>,
    settings_turn: Arc<Turn>,
    book_turn: Arc<Turn>,
    ledger_turn: Arc<Turn>,
    worker: Held,
    observer: Held,
    probes: health::Probes,
    surveyor: Arc<survey::Surveyor>,
    turning: turn_back::Turning,
    hooks: Arc<hooks::Programs>,
}

/// State that the driver keeps between calls. None of it is needed for safety.
#[derive(Default)]
struct Memory {
    life: Life,
    /// WAL segment size in bytes; 0 until it is read.
    segment_bytes: u64,
    /// Validation state of the operator's parameters.
    trial: settings_trial::SettingsTrial,
    /// Settings made with `ALTER SYSTEM`, and whether a server starts with them.
    system: system::Trial,
    /// Listen addresses that this host did not have when the server started.
    absent_addresses: Vec<String>,
    /// Whether the last server started by this agent never responded.
    never_answered: bool,
    /// Settings that are raised on the command line at start: see `start::raise_to_floor`.
    raised: std::collections::BTreeMap<String, u64>,
    /// State of the operator's WAL archive.
    archive: archive::Watch,
    /// State of the roles, databases and extensions that must exist.
    objects: objects::Watch,
    /// Time at which the host names of all other members were last resolved.
    addresses_at: Option<Instant>,
    /// Notices to report with the next maintenance run.
    notices: VecDeque<(NoticeCode, String)>,
    /// Whether the data was marked as foreign when its rewind was requested.
    foreign: bool,
    /// A rewind that is prepared and only has to run, with its epoch.
    ready_to_turn: Option<(Epoch, rewind::Job, rewind::Ready)>,
    /// Whether a rewind whose caller stopped waiting has changed the data directory.
    turned: bool,
    /// Whether the server uses TLS, and with which certificate.
    encryption: encryption::Watch,
    /// Sizes of PostgreSQL's log files when the server was started.
    log_marks: survey::LogMarks,
    /// Time at which data was last restored from the backups.
    from_backups: Option<Instant>,
    /// Recent estimate of the disk space that a clone of the primary needs.
    copy_need: Option<disk_space::CopyNeed>,
}

/// Cached state of one PostgreSQL process tree. It is discarded as a whole when the tree exits.
#[derive(Default)]
struct Life {
    /// The setting that the walsenders run with.
    walsenders: Walsenders,
    /// Whether the first checkpoint after becoming primary was requested.
    checkpointed: bool,
    /// The checkpoint that is written ahead of a clean shutdown.
    readying: Option<Readying>,
    /// Whether this agent started the server, rather than reattaching to it.
    started: bool,
    /// The running standby's upstream, and the progress of streaming from it.
    following: Option<Following>,
    /// Whether the server is known to have been sealed ever since its start.
    only_sealed: bool,
    /// Configuration to install once the running standby has reached its primary.
    settled: Option<conf::Files>,
    /// Whether the running server is known to accept connections, and to be a primary.
    known: observe::Known,
    /// Details that the server last reported about itself, for display.
    server: Server,
    /// Whether the server is starting up and making progress.
    starting: starting::Watch,
    /// The input from which the managed configuration files were last written.
    installed: Option<conf::Files>,
    /// Time of the last reload request, by the server's clock; 0 if none since it started.
    reloaded_us: i64,
    /// Whether files were written that the running server has not been told to reload yet.
    reload_due: bool,
    /// The server's role when this agent reattached to it.
    taken_over: Option<RunRole>,
    /// Replication slots of the other members.
    slots: quorate_agent::steps::slots::Watch,
    /// State of the readiness checks.
    readiness: readiness::Cache,
    /// Replication slots of other tools.
    others: others::Watch,
    /// State of the check whether PostgreSQL would restart successfully.
    next_start: next_start::Watch,
    /// Detection of replication clients that use a member's name.
    impostors: impostor::Watch,
    /// Commits whose wait for synchronous standbys was interrupted.
    canceled_commits: canceled_commits::Watch,
    /// Logins that a failover needs.
    logins: logins::Watch,
    /// Findings of weakened commit durability, and the time of the last check.
    weakened: upkeep::Weakened,
    /// Unlogged tables, by database.
    unlogged: unlogged::Scans,
}

impl Memory {
    /// Queues a notice for the next maintenance run to report.
    fn note(&mut self, code: NoticeCode, text: String) {
        self.notices.push_back((code, text));
        while self.notices.len() > NOTICES_MAX {
            self.notices.pop_front();
        }
    }
}

/// Holds a session that stays open between calls. A call takes the session out while it works, so
/// that no lock is held meanwhile. A call that is dropped midway drops the connection with it.
#[derive(Default)]
struct Held(Mutex<Option<Session>>);

/// Returns the monotonic time by which `crate::agent::steps` measures durations.
fn awake() -> Awake {
    static BEGUN: LazyLock<Instant> = LazyLock::new(Instant::now);
    BEGUN.elapsed()
}

fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    // Code that runs under these locks never leaves data half-changed, so poisoning can be ignored.
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

impl Held {
    fn take(&self, target: impl FnOnce() -> Target) -> Session {
        lock(&self.0).take().unwrap_or_else(|| Session::new(target(), STATEMENT))
    }

    fn put(&self, session: Session) {
        *lock(&self.0) = Some(session);
    }

    fn close(&self) {
        *lock(&self.0) = None;
    }

    /// Takes the session only if its connection is open.
    fn take_open(&self) -> Option<Session> {
        lock(&self.0).take_if(|session| session.is_open())
    }
}

/// Runs file operations, which can block on the disk, on a thread where they delay no task.
async fn blocking<T: Send + 'static>(work: impl FnOnce() -> T + Send + 'static) -> Result<T> {
    let done = tokio::task::spawn_blocking(work).await;
    done.map_err(|e| Error::Machine(format!("a file operation was not finished: {e}")))
}

/// Keeps file writes in the order of their requests. A write whose caller was canceled continues in
/// its thread, and must not land after a later one.
#[derive(Default)]
struct Turn {
    newest: AtomicU64,
    writing: Mutex<()>,
}

impl Turn {
    async fn write<T: Send + 'static>(
        self: &Arc<Self>,
        work: impl FnOnce() -> T + Send + 'static,
    ) -> Result<T> {
        let number = self.newest.fetch_add(1, Ordering::SeqCst) + 1;
        let turn = self.clone();
        let done = blocking(move || {
            let _writing = lock(&turn.writing);
            (turn.newest.load(Ordering::SeqCst) == number).then(work)
        });
        done.await?.ok_or_else(|| Error::NotReady("a later write has overtaken this".to_owned()))
    }
}

impl PgDatabase {
    /// Resolves the OS user and the PostgreSQL binaries, and creates the member's state
    /// directories.
    ///
    /// # Errors
    /// [`Error::Machine`]: the user, a program or a directory is missing or not usable.
    pub async fn new(settings: Settings) -> Result<Self> {
        let user = OsUser::resolve(settings.run_as.as_deref()).map_err(error::run)?;
        let owner = OsUser::current().map_err(error::run)?;
        let configured = settings.bin_dir.clone();
        let pgdata = settings.layout.pgdata.clone();
        // A newer major version may be installed beside the one that created the data.
        let major = match configured {
            Some(_) => None,
            None => blocking(move || binaries::major_of(&pgdata)).await?,
        };
        let binaries = Binaries::find(configured.as_deref(), major, &user)
            .await
            .map_err(|e| Error::Machine(e.to_string()))?;
        let hooks = hooks::Programs::new(&settings, &user).map_err(error::run)?;
        let access = Access::new(binaries.major());
        let database = Self {
            address: settings.virtual_address.clone().map(address::Address::keep),
            settings: places::Placed::new(settings),
            user,
            owner,
            binaries,
            access,
            encrypts_only: AtomicBool::new(false),
            tree: Arc::new(watch::Sender::new(Tree::None)),
            stopping: AtomicBool::new(false),
            guarded: Mutex::new(None),
            memory: Arc::new(Mutex::new(Memory::default())),
            record_turn: Arc::default(),
            run_turn: Arc::default(),
            settings_turn: Arc::default(),
            book_turn: Arc::default(),
            ledger_turn: Arc::default(),
            worker: Held::default(),
            observer: Held::default(),
            probes: health::Probes::default(),
            surveyor: Arc::default(),
            turning: turn_back::Turning::default(),
            hooks,
        };
        // A problem with the data directories concerns only this member, not the node. It is
        // reported when they are used.
        database.prepare_own().await?;
        Ok(database)
    }

    fn target(&self) -> Target {
        Target {
            socket_dir: self.settings.layout.socket_dir.clone(),
            port: self.settings.port,
            login: self.settings.keyring.logins.now().superuser.clone(),
            dbname: DATABASE.to_owned(),
            // The binaries in use can change, depending on the version of the data.
            access: self.access.of(self.binaries.major()),
        }
    }

    /// See [`Memory::note`].
    fn note(&self, code: NoticeCode, text: String) {
        lock(&self.memory).note(code, text);
    }

    /// Takes the session used for changes. Put it back once its statement has completed.
    fn take_worker(&self) -> Session {
        self.worker.take(|| self.target())
    }

    /// Discards the cached state of a process tree that has exited.
    fn forget_tree(&self) {
        for held in [&self.worker, &self.observer] {
            held.close();
        }
        self.probes.forget();
        let mut memory = lock(&self.memory);
        let ended = std::mem::take(&mut memory.life);
        memory.never_answered = ended.started && !ended.known.answered;
        memory.archive.forget_tree();
    }
}

/// Each method delegates to an inherent method in the submodule for its topic.
impl Database for PgDatabase {
    async fn load_record(&self) -> Result<Option<MemberRecord>> {
        self.load_record().await
    }

    async fn save_record(&self, record: &MemberRecord) -> Result<()> {
        self.save_record(record).await
    }

    async fn save_run(&self, run: &RunState) -> Result<()> {
        self.save_run(run).await
    }

    async fn inspect(&self) -> Result<Data> {
        self.inspect().await
    }

    async fn place(&self) -> Result<(Place, bool)> {
        self.place().await
    }

    async fn reattach(&self) -> Result<std::result::Result<Attached, Emptiness>> {
        self.reattach().await
    }

    async fn initialise(&self, spec: &ClusterSpec) -> Result<SystemId> {
        self.initialise(spec).await
    }

    async fn adoptable(&self) -> Result<Adoptable> {
        self.adoptable().await
    }

    async fn keep_configuration(&self) -> Result<()> {
        self.keep_configuration().await
    }

    async fn turn_off_starters(&self) -> Result<Option<String>> {
        self.turn_off_starters().await
    }

    async fn holds_wal_from(&self, timeline: Epoch, lsn: Lsn) -> Result<bool> {
        self.holds_wal_from(timeline, lsn).await
    }

    async fn adopt(&self, system_id: SystemId, epoch: Epoch) -> Result<()> {
        self.adopt(system_id, epoch).await
    }

    async fn look_at_restored(&self) -> Result<()> {
        self.look_at_restored().await
    }

    async fn place_restored(&self, operation: u64) -> Result<()> {
        self.place_restored(operation).await
    }

    async fn take_back(&self, operation: u64) -> Result<bool> {
        self.take_back(operation).await
    }

    async fn stranger(&self) -> Result<Option<i32>> {
        self.stranger().await
    }

    async fn examine(&self) -> Result<Examined> {
        self.examine().await
    }

    async fn start(&self, mode: &StartMode, spec: &ClusterSpec) -> Result<Started> {
        self.start(mode, spec).await
    }

    fn version(&self) -> String {
        self.binaries.version().full
    }

    async fn check_installation(&self, standby: bool) -> Result<Installation> {
        Box::pin(self.check_installation(standby)).await
    }

    async fn check_readiness(&self, check: &Check, state: &ClusterState) -> Verdict {
        Box::pin(self.check_readiness(check, state)).await
    }

    fn hooks(&self) -> Arc<dyn Hooks> {
        self.hooks.clone()
    }

    fn tree(&self) -> watch::Receiver<Tree> {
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

    async fn prove_empty(&self) -> Result<Emptiness> {
        self.prove_empty().await
    }

    async fn seal(&self, promise: Epoch, spec: &ClusterSpec) -> Result<Position> {
        self.seal(promise, spec).await
    }

    async fn rest(&self, promise: Epoch, spec: &ClusterSpec) -> Result<()> {
        self.rest(promise, spec).await
    }

    async fn check_standby(
        &self,
        duty: &FollowDuty,
        standby: &Upstream,
        spec: &ClusterSpec,
    ) -> Result<()> {
        self.check_standby(duty, standby, spec).await
    }

    async fn follow(&self, duty: &FollowDuty, spec: &ClusterSpec) -> Result<()> {
        self.follow(duty, spec).await
    }

    async fn reload(&self, _spec: &ClusterSpec) -> Result<Option<String>> {
        self.reload().await
    }

    async fn promote(
        &self,
        epoch: Epoch,
        sync: &SyncConfig,
        spec: &ClusterSpec,
    ) -> Result<Lineage> {
        self.promote(epoch, sync, spec).await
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

    fn set_impersonated(&self, members: std::collections::BTreeSet<MemberName>) {
        lock(&self.memory).life.impostors.impersonated = members;
    }

    fn learn_addresses(&self, others: &[String]) {
        self.learn_addresses(others);
    }

    async fn get_ready(&self) -> Result<Option<Unready>> {
        self.get_ready().await
    }

    fn is_stopping(&self) -> bool {
        self.stopping.load(Ordering::Relaxed)
    }

    async fn hand_over(&self, target: &MemberName, asked: &Asked) -> Result<()> {
        PgDatabase::hand_over(self, target, asked).await
    }

    async fn may_rewind(&self, duty: &FollowDuty) -> Result<()> {
        self.may_rewind(duty).await
    }

    async fn prepare_rewind(&self, duty: &FollowDuty) -> Result<Option<String>> {
        self.prepare_rewind(duty).await
    }

    async fn parts(&self) -> Result<Vec<Part>> {
        self.parts().await
    }

    fn record_path(&self) -> String {
        self.settings.record_file().display().to_string()
    }

    async fn rewind(&self, duty: &FollowDuty, spec: &ClusterSpec) -> Result<Rewound> {
        self.note_encryption(spec);
        self.rewind(duty).await
    }

    async fn clone_from(
        &self,
        duty: &FollowDuty,
        spec: &ClusterSpec,
        progress: Progress,
    ) -> Result<SystemId> {
        self.note_encryption(spec);
        self.clone_from(duty, progress).await
    }

    async fn space_for_copy(&self, duty: &FollowDuty) -> Result<CopySpace> {
        self.space_for_copy(duty).await
    }

    async fn survey(&self) -> Result<Survey> {
        self.survey().await
    }

    async fn data_to_blame(&self) -> Result<bool> {
        PgDatabase::data_to_blame(self).await
    }

    async fn last_words(&self) -> Result<Option<String>> {
        Ok(self.said_last().await?.map(|words| words.text))
    }

    async fn said_no_space(&self) -> Result<bool> {
        self.said_no_space().await
    }

    async fn primary_position(&self, duty: &FollowDuty) -> Result<(Epoch, Lsn)> {
        self.primary_position(duty).await
    }

    async fn observe(&self) -> Result<Seen> {
        self.observe().await
    }

    async fn ask(&self, question: Question, patience: Duration) -> Answer {
        self.ask(question, patience).await
    }

    async fn vitals(&self, since: Option<BootTime>) -> Vitals {
        self.vitals(since).await
    }

    async fn checkpointer(&self) -> (Activity, bool) {
        self.checkpointer().await
    }

    async fn catalogue(&self) -> Result<Catalogue> {
        self.catalogue().await
    }

    async fn advance_slots(&self, members: &[(MemberName, Lsn)]) -> Result<()> {
        self.advance_slots(members).await
    }

    async fn keep_archive(
        &self,
        epoch: Epoch,
        leads: bool,
        heard: Option<Archived>,
        level: Level,
    ) -> Result<()> {
        Box::pin(self.keep_archive(epoch, leads, heard, level)).await
    }

    fn archived(&self) -> Option<Archived> {
        lock(&self.memory).archive.known()
    }

    async fn follows(&self) -> Result<Vec<String>> {
        self.read_note().await;
        // The backup process runs the server, with this member's certificate and log directory.
        let log_dir = self.settings.layout.log_dir.clone();
        if !blocking(move || log_dir.is_dir()).await? {
            self.prepare().await?;
        }
        self.prepare_encryption().await;
        let memory = lock(&self.memory);
        Ok(memory.archive.backup.as_ref().map(|note| note.problems.clone()).unwrap_or_default())
    }

    fn backups(&self) -> Option<Coverage> {
        let note = lock(&self.memory).archive.backup.as_ref().map(|note| note.coverage.clone());
        note.filter(Coverage::is_known)
    }

    fn server(&self) -> Server {
        lock(&self.memory).life.server.clone()
    }

    async fn maintain(&self, upkeep_duty: &UpkeepDuty) -> Result<Upkeep> {
        // This future is large and rarely run. Boxing keeps it from enlarging the futures that
        // contain it.
        Box::pin(self.maintain(upkeep_duty)).await
    }
}
