//! Database driver of the simulator: a modeled PostgreSQL under a modeled guard.
//!
//! [`SimDatabase`] implements [`quorate_agent::driver::Database`]. It mirrors production's driver,
//! with the same timeouts, and makes no decisions. Promotions and switchovers run production's own
//! steps. Running processes outlive the daemon, because they belong to a [`Machine`].
//! [`SimMachines`] holds all machines and is notified of their power events and faults.

mod catalog_lock;
mod client_sessions;
mod faults;
mod files;
mod impostor;
mod machine;
mod maintenance;
mod observe;
mod primary;
mod process;
mod registry;
mod remote;
mod replica;
mod replication_links;
mod seal;
mod settings;
mod shutdown;
mod source_access;
mod source_manager;
mod step_driver;
mod upgrade;
mod zones;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::Duration;

use quorate_agent::ManagedMember;
use quorate_agent::driver::{
    AttachedTree, ControlInfo, CopySpace, DataImport, DataStorage, DiskUsage, Error, ExitProof,
    Maintenance, MaintenanceInput, MaintenanceResult, Monitoring, PendingShutdown, PrimaryRole,
    ProcessControl, ProcessTree, ProgressCallback, RewindOutcome, RunState, SealedWalEnd,
    ServerStatus, StandbyRole, StartMode, StartedTree, StillRequested,
};
use quorate_agent::steps::following::FollowProgress;
use quorate_agent::steps::{PreCheckpoint, WalsenderState, source};
use quorate_domain::member::commits::{ClientActivity, CommitEvidence};
use quorate_domain::member::desired::{StandbyDuty, Upstream};
use quorate_domain::member::health::{
    HealthProbe, HealthProbeResult, ProcessActivity, ProcessSnapshot,
};
use quorate_domain::member::member_record::MemberRecord;
use quorate_domain::member::replay::ReplayActivity;
use quorate_domain::plan::ReplayQuorum;
use quorate_domain::protocol::lineage::Lineage;
use quorate_domain::protocol::sync_config::SyncConfig;
use quorate_domain::state::ClusterSpec;
use quorate_domain::state::alarm::NoticeCode;
use quorate_domain::state::observation::DataDirState;
use quorate_domain::status::local_member::ServerDetails;
use quorate_host::watch;
use quorate_types::lock::MutexExt;
use quorate_types::{BootTime, Epoch, GuardId, Lsn, MemberName, SystemId, ZoneName};
use quorate_world::exec;
use quorate_world::pg::{Settings, SurvivingTail};
use quorate_world::schedule::{self, FaultPlan, NodeIndex, Topology};

use crate::Rt;
use crate::node::NodeLocation;
use crate::world::Observer;

pub use machine::Machine;
pub use source_manager::SourceManager;

type Result<T> = std::result::Result<T, Error>;

/// State cached between calls, for one run of the daemon. None of it is needed for safety.
#[derive(Default)]
struct DriverCache {
    /// Guard that this driver is attached to.
    guard: Option<GuardId>,
    /// Setting that the walsenders run with.
    walsenders: WalsenderState,
    /// Whether the first checkpoint after this tree's promotion was requested.
    checkpointed: bool,
    /// Checkpoints that precede a clean shutdown.
    pre_checkpoint: Option<PreCheckpoint>,
    following: Option<FollowProgress>,
    /// Settings to apply to the running standby once it has connected to its primary.
    connected_settings: Option<Settings>,
    installed: Option<Settings>,
    known_primary: bool,
    /// Whether this driver has started the server sealed, and has given it no upstream since.
    only_sealed: bool,
    last_seal: Option<catalog_lock::LastSeal>,
    /// Start of the oldest status query that got no response.
    unanswered_since: Option<BootTime>,
    activity: ClientActivity,
    slots: quorate_agent::steps::slots::SlotState,
    notices: Vec<(NoticeCode, String)>,
}

/// A member's simulated database, for one run of its daemon.
pub struct SimDatabase {
    member: MemberName,
    machine: Machine,
    tree: Arc<watch::Sender<ProcessTree>>,
    /// Whether a clean shutdown was requested and is making progress.
    stopping: AtomicBool,
    memory: Arc<Mutex<DriverCache>>,
    write_order: Arc<files::WriteOrder>,
}

impl SimDatabase {
    fn new(member: MemberName, machine: Machine) -> Self {
        Self {
            member,
            machine,
            tree: Arc::new(watch::Sender::new(ProcessTree::None)),
            stopping: AtomicBool::new(false),
            memory: Arc::default(),
            write_order: Arc::default(),
        }
    }

    fn memory(&self) -> MutexGuard<'_, DriverCache> {
        self.memory.lock_unpoisoned()
    }

    fn shared_memory(&self) -> Arc<Mutex<DriverCache>> {
        self.memory.clone()
    }

    /// Clears the cached state of a process tree that has exited.
    fn forget_tree(&self) {
        let mut memory = self.memory();
        let (guard, notices) = (memory.guard.take(), std::mem::take(&mut memory.notices));
        *memory = DriverCache { guard, notices, ..DriverCache::default() };
    }

    fn add_notice(&self, code: NoticeCode, text: String) {
        self.memory().notices.push((code, text));
    }
}

/// All simulated machines that host a member. Clones share the same machines.
#[derive(Clone)]
pub struct SimMachines {
    registry: registry::Registry,
    machines: Arc<BTreeMap<NodeIndex, Machine>>,
    zones: Arc<[Option<ZoneName>]>,
    /// Whether client sessions set `synchronous_commit = off`.
    async_commits: bool,
}

impl SimMachines {
    /// Creates a machine for each node that runs PostgreSQL.
    pub fn new(plan: &FaultPlan, places: &[NodeLocation], observer: &Observer) -> Self {
        let (topology, async_commits) = (&plan.topology, plan.settings.workload.async_commits);
        let registry = registry::Registry::default();
        let machine = |node: NodeIndex| {
            registry.register_host(Topology::node_name(node).as_str(), places[node].machine);
            let machine = Machine::new(&places[node], observer.clone(), registry.clone());
            machine.lock().can_clone_files = topology.file_clones.contains(&node);
            (node, machine)
        };
        let machines = Arc::new(topology.servers().into_iter().map(machine).collect());
        Self { registry, machines, zones: topology.zones.clone().into(), async_commits }
    }

    /// Returns the machine of a node, if it has a member.
    pub fn machine(&self, node: NodeIndex) -> Option<Machine> {
        self.machines.get(&node).cloned()
    }

    /// Creates the database driver for a starting agent. Runs on a task of its daemon.
    pub async fn attach(
        &self,
        place: &NodeLocation,
        member: &ManagedMember,
    ) -> Result<Arc<SimDatabase>> {
        let Some(machine) = self.machine(place.node) else {
            return Err(Error::Host(format!("there is no place for {}", member.name)));
        };
        machine.lag((1_000, 20_000)).await;
        machine.lock().has_agent_session = false;
        Ok(Arc::new(SimDatabase::new(member.name.clone(), machine)))
    }

    /// Handles a machine's power loss, which drops all its tasks.
    pub fn machine_died(&self, place: &NodeLocation, torn: bool) {
        if let Some(machine) = self.machine(place.node) {
            // Some unsynced WAL may have reached the disk anyway.
            let max_records = if torn { 8 } else { 0 };
            let records = exec::with_rng(place.machine, |rng| rng.between(0, max_records)) as usize;
            machine.power_lost(SurvivingTail { records });
        }
    }

    /// Handles a machine's boot.
    pub fn machine_started(&self, place: &NodeLocation) {
        if let Some(machine) = self.machine(place.node) {
            machine.power_restored();
        }
    }

    /// Starts the fault with this index in the schedule on a node. Faults that do not affect the
    /// guard, PostgreSQL or its disk are passed in too.
    pub fn begin_fault(&self, place: &NodeLocation, number: usize, fault: &schedule::FaultKind) {
        if let Some(machine) = self.machine(place.node) {
            machine.begin_fault(number, fault);
        }
    }

    /// Ends an ongoing fault.
    pub fn end_fault(&self, place: &NodeLocation, number: usize) {
        if let Some(machine) = self.machine(place.node) {
            machine.end_fault(number);
        }
    }
}

impl DataStorage for SimDatabase {
    async fn load_record(&self) -> Result<Option<MemberRecord>> {
        self.machine.lag((100, 1_000)).await;
        Ok(self.machine.lock().files.record().cloned())
    }

    async fn save_record(&self, record: &MemberRecord) -> Result<()> {
        self.machine.write_record(&self.write_order, record).await
    }

    async fn save_run(&self, run: &RunState) -> Result<()> {
        self.machine.write_run(run).await
    }

    async fn inspect(&self) -> Result<DataDirState> {
        self.inspect().await
    }

    async fn initialize(&self, _spec: &ClusterSpec) -> Result<SystemId> {
        self.initialize().await
    }

    async fn control_info(&self) -> Result<ControlInfo> {
        self.read_control_info().await
    }

    async fn scan_disks(&self) -> Result<DiskUsage> {
        self.disk_usage().await
    }
}

impl ProcessControl for SimDatabase {
    async fn reattach(&self) -> Result<std::result::Result<AttachedTree, ExitProof>> {
        self.reattach().await
    }

    async fn start(&self, mode: &StartMode, _spec: &ClusterSpec) -> Result<StartedTree> {
        self.start(mode).await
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

    async fn logged_disk_full(&self) -> Result<bool> {
        Ok(self.machine.lock().out_of_space)
    }
}

impl PrimaryRole for SimDatabase {
    async fn promote(
        &self,
        epoch: Epoch,
        sync: &SyncConfig,
        _spec: &ClusterSpec,
    ) -> Result<Lineage> {
        self.promote(epoch, sync).await
    }

    async fn confirm_sync(
        &self,
        epoch: Epoch,
        sync: &SyncConfig,
        writes_open: bool,
        _spec: &ClusterSpec,
    ) -> Result<i64> {
        self.confirm_sync(epoch, sync, writes_open).await
    }

    async fn open_writes(
        &self,
        epoch: Epoch,
        sync: &SyncConfig,
        _spec: &ClusterSpec,
    ) -> Result<()> {
        self.open_writes(epoch, sync).await
    }

    fn set_impersonated(&self, members: std::collections::BTreeSet<MemberName>) {
        members.iter().for_each(|member| self.machine.terminate_walsender_of(member));
    }

    async fn commits_wait(&self) -> Result<bool> {
        Ok(self.machine.sql(|server, _| server.status()).await?.commits_wait)
    }

    async fn await_replay(&self, quorum: &ReplayQuorum) -> Result<Vec<MemberName>> {
        self.await_replay(quorum).await
    }

    async fn prepare_shutdown(&self) -> Result<Option<PendingShutdown>> {
        self.pre_checkpoint().await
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
        SimDatabase::hand_over(self, target, resumable_slots, asked).await
    }

    async fn last_commit_end(&self) -> Result<Lsn> {
        Ok(self.last_commit_end())
    }
}

impl StandbyRole for SimDatabase {
    async fn seal_early(&self, promise: Epoch, _: &ClusterSpec) -> Result<Option<SealedWalEnd>> {
        self.seal_early(promise).await
    }

    async fn unblock_replay(&self) -> Result<()> {
        self.unblock_replay().await
    }

    async fn seal(&self, promise: Epoch, _spec: &ClusterSpec) -> Result<SealedWalEnd> {
        self.seal(promise).await
    }

    async fn check_standby(
        &self,
        duty: &StandbyDuty,
        standby: &Upstream,
        spec: &ClusterSpec,
    ) -> Result<()> {
        source::check_standby(self, duty, standby, spec).await
    }

    async fn follow(&self, duty: &StandbyDuty, _spec: &ClusterSpec) -> Result<()> {
        self.follow(duty).await
    }

    async fn primary_lsn(&self, duty: &StandbyDuty) -> Result<(Epoch, Lsn)> {
        source::primary_lsn(self, duty).await
    }

    async fn may_rewind(&self, duty: &StandbyDuty) -> Result<()> {
        source::await_primary::<Rt>(self, duty, true).await.map(drop)
    }

    async fn rewind(&self, duty: &StandbyDuty, _spec: &ClusterSpec) -> Result<RewindOutcome> {
        self.rewind(duty).await
    }

    async fn clone_from(
        &self,
        duty: &StandbyDuty,
        _spec: &ClusterSpec,
        progress: ProgressCallback,
    ) -> Result<SystemId> {
        self.clone_from(duty, progress).await
    }

    async fn space_for_copy(&self, _duty: &StandbyDuty) -> Result<CopySpace> {
        self.space_for_copy().await
    }
}

impl DataImport for SimDatabase {}

impl Monitoring for SimDatabase {
    fn version(&self) -> String {
        let major = self.machine.lock().host.server.dir().map(|dir| dir.major);
        major.map(|major| format!("{major}.0")).unwrap_or_default()
    }

    async fn observe(&self) -> Result<ServerStatus> {
        self.observe().await
    }

    async fn probe(&self, probe: HealthProbe, timeout: Duration) -> HealthProbeResult {
        self.run_probe(probe, timeout).await
    }

    fn commit_evidence(&self) -> CommitEvidence {
        CommitEvidence { client_lsn: self.memory().activity.lsn(), ..CommitEvidence::default() }
    }

    fn server(&self) -> ServerDetails {
        let standby = self.machine.peek_status().filter(|status| status.in_recovery);
        let Some(status) = standby else { return ServerDetails::default() };
        let (kind, event) = status.startup_wait_event().unzip();
        let replay = ReplayActivity::from_wait_event(kind, event, status.paused);
        ServerDetails { received: status.receive, replay, ..ServerDetails::default() }
    }

    async fn echo(&self, address: &str, timeout: Duration) -> bool {
        remote::Remote::new(&self.machine, address).echo(timeout).await
    }

    async fn vitals(&self, _since: Option<BootTime>) -> ProcessSnapshot {
        self.vitals().await
    }

    async fn checkpointer(&self) -> (ProcessActivity, bool) {
        self.checkpointer()
    }
}

impl Maintenance for SimDatabase {
    async fn maintain(&self, upkeep_duty: &MaintenanceInput) -> Result<MaintenanceResult> {
        self.maintain(upkeep_duty).await
    }

    async fn advance_slots(&self, members: &[(MemberName, Lsn)]) -> Result<()> {
        self.advance_slots(members).await
    }
}
