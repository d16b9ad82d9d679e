//! Tests that state about one server, data directory or cluster does not carry over to the next.

use std::collections::BTreeSet;
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::Duration;

use quorate_agent_rpc::wire::{LeaseClaim, Renewal};
use quorate_domain::fixture::{Bench, SYSTEM, cluster, guard, m, standby_duty};
use quorate_domain::member::data_identity::VolumeIdentity;
use quorate_domain::member::desired::StandbyDuty;
use quorate_domain::member::member_record::DataMark;
use quorate_domain::protocol::lease::LeaseTiming;
use quorate_domain::protocol::lineage::Lineage;
use quorate_domain::protocol::sync_config::SyncConfig;
use quorate_domain::state::ClusterSpec;
use quorate_domain::state::adoption::AdoptedData;
use quorate_domain::state::alarm::{Alarm, AlarmCode, NoticeCode};
use quorate_domain::state::observation::{Fencing, MemberCondition, ReloadResult};
use quorate_host::clock::BootClock;
use quorate_host::runtime::BootRuntime;
use quorate_types::disk_space::{DiskSpace, Disks};
use quorate_types::lock::MutexExt;

use crate::driver::{
    AttachedTree, CopySpace, DataImport, DataStorage, DiskUsage, ExitProof, Maintenance,
    MaintenanceInput, MaintenanceResult, Monitoring, PrimaryRole, ProcessControl, ProgressCallback,
    RewindOutcome, SealedWalEnd, ServerStatus, StandbyRole, StartedTree, StillRequested,
};
use crate::hooks::HookRole;
use crate::worker::fixture::{self, WorkerFixture, stub_health_probes, worker_fixture};
use crate::worker::*;
use crate::{disk_usage, lease_renewal};

type Outcome<T> = std::result::Result<T, Error>;

/// Configured behavior and recorded state of the mock database.
struct MockState {
    sealed: Outcome<SealedWalEnd>,
    disk: &'static str,
    record: Option<MemberRecord>,
    out_of_space: bool,
    guard_id: u8,
}

/// A mock database that completes every call immediately.
struct MockDatabase(Mutex<MockState>, watch::Sender<ProcessTree>);

impl MockDatabase {
    fn lock(&self) -> MutexGuard<'_, MockState> {
        self.0.lock_unpoisoned()
    }

    fn exit(&self) {
        self.1.send_replace(ProcessTree::Exiting { how: "a test".to_owned() });
    }
}

fn volume(uuid: &str) -> VolumeIdentity {
    VolumeIdentity { uuid: uuid.to_owned(), path: "/main".to_owned(), ..VolumeIdentity::default() }
}

macro_rules! stub_methods {
    ($(fn $name:ident($($type:ty),*) -> $result:ty { $value:expr })*) => {
        $(async fn $name(&self $(, _: $type)*) -> Outcome<$result> { Ok($value) })*
    };
}

impl DataStorage for MockDatabase {
    async fn load_record(&self) -> Outcome<Option<MemberRecord>> {
        Ok(self.lock().record.clone())
    }
    async fn save_record(&self, record: &MemberRecord) -> Outcome<()> {
        self.lock().record = Some(record.clone());
        Ok(())
    }
    async fn data_location(&self) -> Outcome<(VolumeIdentity, bool)> {
        Ok((volume(self.lock().disk), true))
    }
    stub_methods! {
        fn save_run(&RunState) -> () { () }
        fn inspect() -> DataDirState { DataDirState::Present { system_id: SYSTEM } }
        fn initialize(&ClusterSpec) -> SystemId { SYSTEM }
        fn scan_disks() -> DiskUsage { ample_space() }
    }
}

impl ProcessControl for MockDatabase {
    async fn start(&self, _: &StartMode, _: &ClusterSpec) -> Outcome<StartedTree> {
        self.1.send_replace(ProcessTree::Running);
        self.lock().guard_id += 1;
        Ok(StartedTree { guard: guard(self.lock().guard_id), fencing: Fencing::PidNamespace })
    }
    fn tree(&self) -> watch::Receiver<ProcessTree> {
        self.1.subscribe()
    }
    async fn prove_empty(&self) -> Outcome<ExitProof> {
        self.1.send_replace(ProcessTree::None);
        Ok(ExitProof::Proven)
    }
    async fn logged_disk_full(&self) -> Outcome<bool> {
        Ok(self.lock().out_of_space)
    }
    stub_methods! {
        fn reattach() -> std::result::Result<AttachedTree, ExitProof> { Err(ExitProof::Assumed) }
        fn arm(&GuardId, BootTime) -> () { () }
        fn kill() -> () { () }
        fn stop() -> () { () }
    }
}

impl PrimaryRole for MockDatabase {
    stub_methods! {
        fn promote(Epoch, &SyncConfig, &ClusterSpec) -> Lineage { Lineage::root(Epoch(1)) }
        fn confirm_sync(Epoch, &SyncConfig, bool, &ClusterSpec) -> i64 { 1 }
        fn open_writes(Epoch, &SyncConfig, &ClusterSpec) -> () { () }
        fn stop_for_switchover(&MemberName, &BTreeSet<String>, &StillRequested) -> () { () }
    }
}

impl StandbyRole for MockDatabase {
    async fn seal(&self, _: Epoch, _: &ClusterSpec) -> Outcome<SealedWalEnd> {
        self.lock().sealed.clone()
    }
    stub_methods! {
        fn follow(&StandbyDuty, &ClusterSpec) -> () { () }
        fn primary_lsn(&StandbyDuty) -> (Epoch, Lsn) { (Epoch(2), Lsn(200)) }
        fn may_rewind(&StandbyDuty) -> () { () }
        fn rewind(&StandbyDuty, &ClusterSpec) -> RewindOutcome { RewindOutcome::Done }
        fn clone_from(&StandbyDuty, &ClusterSpec, ProgressCallback) -> SystemId { SYSTEM }
        fn space_for_copy(&StandbyDuty) -> CopySpace { CopySpace::default() }
    }
}

impl DataImport for MockDatabase {}
impl crate::driver::SourceAccess for MockDatabase {}

impl crate::driver::MajorUpgrade for MockDatabase {}

impl Monitoring for MockDatabase {
    stub_health_probes!();
    stub_methods! {
        fn observe() -> ServerStatus { ServerStatus::Starting }
    }
}

impl Maintenance for MockDatabase {
    stub_methods! {
        fn maintain(&MaintenanceInput) -> MaintenanceResult { MaintenanceResult { restart: Some("a test".to_owned()), ..MaintenanceResult::default() } }
    }
}

fn ample_space() -> DiskUsage {
    let space = DiskSpace {
        free_bytes: 1 << 40,
        total_bytes: 1 << 41,
        inodes: None,
        wal_segment_bytes: None,
    };
    let disks = Disks { data: Some(space), ..Disks::default() };
    DiskUsage { disks, data_path: "/main".to_owned(), ..DiskUsage::default() }
}

/// Test harness: member `a` in a cluster whose primary is `b`, in epoch 2.
struct Harness {
    bench: Bench,
    database: Arc<MockDatabase>,
    shared: Arc<MemberContext<MockDatabase, BootClock>>,
    _stop: watch::Sender<bool>,
}

type TestWorker = fixture::TestWorker<MockDatabase>;

impl Harness {
    fn new() -> (Self, TestWorker) {
        let bench = Bench::active("b a", 1);
        let position = SealedWalEnd {
            wal_epoch: Epoch(1),
            lsn: Lsn(100),
            lineage: Lineage::root(Epoch(1)),
            unreadable: None,
            has_tail: false,
            wal_time: None,
        };
        let state = MockState {
            sealed: Ok(position),
            disk: "old",
            record: None,
            out_of_space: false,
            guard_id: b'a',
        };
        let database =
            Arc::new(MockDatabase(Mutex::new(state), watch::Sender::new(ProcessTree::None)));
        let WorkerFixture { shared, cache, stop, mut worker } =
            worker_fixture(bench.state(), database.clone());
        {
            let inner = &mut *shared.lock();
            inner.record.system_id = Some(SYSTEM);
            (inner.data, inner.loaded) = (DataDirState::Present { system_id: SYSTEM }, true);
        }
        worker.register_at = shared.clock.now().plus(Duration::from_secs(3600));
        let clusters = [(cluster(), Arc::new(bench.state().clone()))].into();
        cache.update(AgentSnapshot { index: 1, clusters, ..AgentSnapshot::default() });
        (Self { bench, database, shared, _stop: stop }, worker)
    }

    /// Starts the mock server as a standby that receives no WAL (sealed), without waiting for its
    /// end LSN to become final.
    async fn started() -> (Self, TestWorker) {
        let (harness, mut worker) = Self::new();
        harness.start(&mut worker).await;
        (harness, worker)
    }

    async fn start(&self, worker: &mut TestWorker) {
        let mode = StartMode::Sealed { promise: Epoch(2) };
        worker.start(mode, Epoch(2), self.bench.state()).await.unwrap();
        // No current action, so nothing interrupts the work.
        worker.current_action = None;
    }

    /// Simulates an unexpected exit and lets the worker confirm that the process tree is gone.
    async fn crash(&self, worker: &mut TestWorker) {
        self.database.exit();
        worker.step().await;
        assert_eq!(self.shared.lock().process, ProcessState::Down);
    }
}

#[tokio::test]
async fn server_problems_are_cleared_on_exit() {
    let (harness, mut worker) = Harness::started().await;
    for key in ["settings", "maintenance", "handover"] {
        harness.shared.set_problem(key, Some("a test".to_owned()));
    }
    harness.crash(&mut worker).await;
    let problems = harness.shared.lock().problems.clone();
    assert_eq!(problems.keys().collect::<Vec<_>>(), [&"end"]);
}

#[tokio::test]
async fn out_of_space_exit_raises_alarm() {
    let (harness, mut worker) = Harness::started().await;
    worker.seal(Epoch(2), harness.bench.state()).await.unwrap();
    harness.database.lock().out_of_space = true;
    harness.crash(&mut worker).await;
    let scan = disk_usage::run::<BootRuntime, _, _>(harness.shared.clone());
    assert!(BootRuntime::timeout(Duration::from_millis(50), scan).await.is_err());
    let alarms = harness.shared.lock().alarms.clone();
    assert!(alarms.keys().any(|(code, _)| *code == AlarmCode::SpaceCritical), "{alarms:?}");
}

#[tokio::test]
async fn seal_timeout_resets_on_restart() {
    let (harness, mut worker) = Harness::started().await;
    harness.shared.lock().record.data = DataMark::Copied { source: Epoch(1), until: None };
    harness.database.lock().sealed = Err(Error::Failed("a test".to_owned()));
    let state = harness.bench.state();
    assert!(worker.seal(Epoch(2), state).await.is_err());
    // Pretend that the seal started long ago.
    worker.running.sealing.as_mut().unwrap().since = BootTime::default();
    harness.crash(&mut worker).await;
    harness.start(&mut worker).await;
    assert!(worker.seal(Epoch(2), state).await.is_err());
    let inner = harness.shared.lock();
    assert!(matches!(inner.process, ProcessState::Sealed { .. }) && !inner.findings.unstartable);
}

#[tokio::test]
async fn successful_seal_clears_unstartable() {
    let (harness, mut worker) = Harness::started().await;
    harness.shared.lock().findings.unstartable = true;
    worker.seal(Epoch(2), harness.bench.state()).await.unwrap();
    assert!(!harness.shared.lock().findings.unstartable);
}

#[tokio::test]
async fn clone_clears_symptoms_of_old_data() {
    let (harness, mut worker) = Harness::new();
    harness.shared.lock().findings.wrong_timeline_count = 1;
    let spec = harness.bench.state().spec.clone();
    worker.clone_from(&standby_duty(2), &spec).await.unwrap();
    assert_eq!(harness.shared.lock().findings.wrong_timeline_count, 0);
}

#[tokio::test]
async fn volume_mounted_between_starts_is_recorded() {
    let (harness, mut worker) = Harness::started().await;
    worker.persist_progress(harness.bench.state()).await;
    assert_eq!(harness.shared.lock().record.place, Some(volume("old")));
    harness.crash(&mut worker).await;
    harness.database.lock().disk = "new";
    harness.start(&mut worker).await;
    worker.persist_progress(harness.bench.state()).await;
    // Otherwise an empty mount point would look like the volume of deleted data.
    assert_eq!(harness.shared.lock().record.place, Some(volume("new")));
}

#[tokio::test]
async fn ineffective_restart_backs_off() {
    let (harness, mut worker) = Harness::new();
    for _ in 0..20 {
        worker.step().await;
    }
    let inner = harness.shared.lock();
    assert!(matches!(inner.process, ProcessState::Following { .. }), "{:?}", inner.process);
    let restarts = inner.notices.iter().filter(|n| n.code == NoticeCode::SettingsRepaired);
    assert_eq!(restarts.count(), 1);
}

#[tokio::test]
async fn maintenance_clears_virtual_ip_alarm() {
    let (harness, mut worker) = Harness::new();
    for _ in 0..20 {
        worker.step().await;
    }
    harness.shared.raise_alarm(Alarm::new(AlarmCode::AddressMissing, "a test"));
    worker.running.maintenance_inputs = None;
    worker.step().await;
    assert!(worker.running.maintenance_inputs.is_some(), "no maintenance round ran");
    let alarms = harness.shared.lock().alarms.clone();
    assert!(alarms.keys().all(|(code, _)| *code != AlarmCode::AddressMissing), "{alarms:?}");
}

#[tokio::test]
async fn start_clears_bootstrap_failure() {
    let (harness, mut worker) = Harness::new();
    harness.shared.lock().busy =
        Some(MemberCondition::BootstrapFailed { why: "a test".to_owned() });
    harness.start(&mut worker).await;
    assert_eq!(harness.shared.lock().busy, None);
}

#[tokio::test]
async fn foreign_wal_mark_survives_stop() {
    let (harness, mut worker) = Harness::started().await;
    harness.shared.lock().findings.distrusted = Some((None, "a test".to_owned()));
    worker.stop_server().await.unwrap();
    worker.step().await;
    assert_eq!(harness.shared.lock().record.data, DataMark::Foreign);
}

#[tokio::test]
async fn primary_with_untrusted_data_claims_no_lease() {
    let (harness, mut worker) = Harness::started().await;
    worker.seal(Epoch(2), harness.bench.state()).await.unwrap();
    worker.accept_epoch(Epoch(3)).await.unwrap();
    worker.distrust_data("a test").await.unwrap();
    assert_eq!(harness.shared.lock().postmaster.claim, None);
    worker.step().await;
    assert_eq!(harness.shared.lock().record.ended, Epoch(3));
}

/// Gives the member the record and the empty data directory left by a removed cluster.
fn remove_cluster(harness: &Harness) {
    let inner = &mut *harness.shared.lock();
    inner.record.system_id = Some(SystemId(9));
    inner.data = DataDirState::Empty;
}

#[tokio::test]
async fn recreated_cluster_resets_epoch_state() {
    let (harness, mut worker) = Harness::new();
    remove_cluster(&harness);
    {
        let inner = &mut *harness.shared.lock();
        inner.epoch_memory.primary_end = Some((Epoch(7), Lsn(7000)));
        inner.epoch_memory.promotion_hook_epoch = Some(Epoch(2));
        inner.epoch_memory.role_ended = Some((HookRole::Stopped, Epoch(2)));
        inner.epoch_memory.reloaded = Some(ReloadResult { operation: 9, problem: String::new() });
    }
    worker.reset_stale_record(harness.bench.state()).await;
    let inner = harness.shared.lock();
    assert_eq!((inner.epoch_memory.primary_end, inner.epoch_memory.role_ended), (None, None));
    assert_eq!(
        (&inner.epoch_memory.reloaded, inner.epoch_memory.promotion_hook_epoch),
        (&None, None)
    );
}

#[tokio::test]
async fn lease_of_removed_cluster_does_not_block_next() {
    let (harness, mut worker) = Harness::started().await;
    worker.accept_epoch(Epoch(7)).await.unwrap();
    let renew = async || {
        let (epoch, guard) = harness.shared.lock().postmaster.claim.clone().unwrap();
        let claim = LeaseClaim { cluster: cluster(), member: m("a"), guard, epoch };
        let (now, timing) = (harness.shared.clock.now(), LeaseTiming::default());
        let renewal = Renewal::Acknowledged;
        lease_renewal::apply_renewal::<BootRuntime, _, _>(
            &harness.shared,
            &claim,
            renewal,
            now,
            &timing,
        )
        .await;
        harness.shared.lock().postmaster.lease.map(|lease| lease.epoch)
    };
    assert_eq!(renew().await, Some(Epoch(7)));
    harness.crash(&mut worker).await;
    remove_cluster(&harness);
    worker.reset_stale_record(harness.bench.state()).await;
    harness.start(&mut worker).await;
    worker.accept_epoch(Epoch(2)).await.unwrap();
    assert_eq!(renew().await, Some(Epoch(2)));
}

#[tokio::test]
async fn data_is_adopted_again_in_new_incarnation() {
    let (harness, mut worker) = Harness::new();
    {
        let record = &mut harness.shared.lock().record;
        (record.held, record.ended, record.life) = (Epoch(1), Epoch(1), 1);
    }
    let mut state = harness.bench.state().clone();
    for (life, tried) in [(1, false), (2, true)] {
        state.adopted = Some(AdoptedData {
            life,
            member: m("a"),
            system_id: SYSTEM,
            epoch: Epoch(1),
            lineage: Lineage::root(Epoch(1)),
            end: Lsn(100),
            base: Epoch(1),
        });
        worker.adopt(SYSTEM, Epoch(1), &state).await;
        // Adoption fails because the member is not configured for it.
        let busy = harness.shared.lock().busy.clone();
        assert_eq!(
            matches!(busy, Some(MemberCondition::BootstrapFailed { .. })),
            tried,
            "{busy:?}"
        );
    }
}

#[tokio::test]
async fn foreign_data_problem_clears_after_removal() {
    let (harness, mut worker) = Harness::new();
    harness.shared.lock().data = DataDirState::Present { system_id: SystemId(9) };
    worker.step().await;
    assert!(harness.shared.lock().problems.contains_key("foreign"));
    // The cluster's own data is present now.
    worker.step().await;
    let inner = harness.shared.lock();
    assert!(!inner.problems.contains_key("foreign") && inner.process != ProcessState::Down);
}

#[tokio::test]
async fn obsolete_action_failure_is_cleared() {
    let (harness, mut worker) = Harness::started().await;
    worker.seal(Epoch(2), harness.bench.state()).await.unwrap();
    harness.shared.set_problem("action", Some("a test".to_owned()));
    let nothing = Action::Nothing { why: "a test" };
    worker.execute(nothing, harness.bench.state(), &AgentSnapshot::default()).await;
    assert_eq!(harness.shared.lock().problems.get("action"), None);
}

#[tokio::test]
async fn bootstrap_hook_runs_for_each_cluster() {
    let (harness, mut worker) = Harness::new();
    {
        let inner = &mut *harness.shared.lock();
        (inner.epoch_memory.bootstrap_hook_ran, inner.epoch_memory.bootstrap_hook_done) =
            (true, true);
    }
    worker.initialize(harness.bench.state()).await;
    let inner = harness.shared.lock();
    assert!(!inner.epoch_memory.bootstrap_hook_ran && !inner.epoch_memory.bootstrap_hook_done);
}
