//! A worker with a mock database that completes every call immediately.

use std::collections::BTreeSet;
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::Duration;

use quorate_domain::fixture::{Bench, SYSTEM, cluster, guard};
use quorate_domain::member::data_identity::VolumeIdentity;
use quorate_domain::member::desired::StandbyDuty;
use quorate_domain::protocol::lineage::Lineage;
use quorate_domain::protocol::sync_config::SyncConfig;
use quorate_domain::state::ClusterSpec;
use quorate_domain::state::observation::Fencing;
use quorate_host::clock::BootClock;
use quorate_types::disk_space::{DiskSpace, Disks};
use quorate_types::lock::MutexExt;

use crate::driver::{
    AttachedTree, CopySpace, DataImport, DataStorage, DiskUsage, ExitProof, Maintenance,
    MaintenanceInput, MaintenanceResult, Monitoring, PrimaryRole, ProcessControl, ProgressCallback,
    RewindOutcome, SealedWalEnd, ServerStatus, StandbyRole, StartedTree, StillRequested,
};
use crate::worker::fixture::{self, WorkerFixture, stub_health_probes, worker_fixture};
use crate::worker::*;

type Outcome<T> = std::result::Result<T, Error>;

/// Configured behavior and recorded state of the mock database.
pub(super) struct MockState {
    pub(super) sealed: Outcome<SealedWalEnd>,
    pub(super) promoted: Lineage,
    /// The errors of the next promotions.
    pub(super) promotion_errors: Vec<Error>,
    pub(super) restores_unlogged: bool,
    /// The error of the next write of the run state.
    pub(super) run_state_error: Option<Error>,
    pub(super) disk: &'static str,
    record: Option<MemberRecord>,
    pub(super) out_of_space: bool,
    guard_id: u8,
}

pub(super) struct MockDatabase(Mutex<MockState>, watch::Sender<ProcessTree>);

impl MockDatabase {
    pub(super) fn lock(&self) -> MutexGuard<'_, MockState> {
        self.0.lock_unpoisoned()
    }

    pub(super) fn exit(&self) {
        self.1.send_replace(ProcessTree::Exiting { how: "a test".to_owned() });
    }
}

pub(super) fn volume(uuid: &str) -> VolumeIdentity {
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
    async fn save_run(&self, _: &RunState) -> Outcome<()> {
        self.lock().run_state_error.take().map_or(Ok(()), Err)
    }
    stub_methods! {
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
    async fn promote(&self, _: Epoch, _: &SyncConfig, _: &ClusterSpec) -> Outcome<Lineage> {
        let mut state = self.lock();
        state.promotion_errors.pop().map_or_else(|| Ok(state.promoted.clone()), Err)
    }
    async fn restores_unlogged(&self) -> bool {
        self.lock().restores_unlogged
    }
    stub_methods! {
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

pub(super) fn ample_space() -> DiskUsage {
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
pub(super) struct Harness {
    pub(super) bench: Bench,
    pub(super) database: Arc<MockDatabase>,
    pub(super) shared: Arc<MemberContext<MockDatabase, BootClock>>,
    _stop: watch::Sender<bool>,
}

pub(super) type TestWorker = fixture::TestWorker<MockDatabase>;

impl Harness {
    pub(super) fn new() -> (Self, TestWorker) {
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
            promoted: Lineage::root(Epoch(1)),
            promotion_errors: Vec::new(),
            restores_unlogged: false,
            run_state_error: None,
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
    pub(super) async fn started() -> (Self, TestWorker) {
        let (harness, mut worker) = Self::new();
        harness.start(&mut worker).await;
        (harness, worker)
    }

    pub(super) async fn start(&self, worker: &mut TestWorker) {
        let mode = StartMode::Sealed { promise: Epoch(2) };
        worker.start(mode, Epoch(2), self.bench.state()).await.unwrap();
        // No current action, so nothing interrupts the work.
        worker.current_action = None;
    }

    /// Simulates an unexpected exit and lets the worker confirm that the process tree is gone.
    pub(super) async fn crash(&self, worker: &mut TestWorker) {
        self.database.exit();
        worker.step().await;
        assert_eq!(self.shared.lock().process, ProcessState::Down);
    }
}
