//! Tests of a data directory that changes while no server runs on it.

use std::collections::BTreeSet;
use std::sync::{Arc, Mutex, MutexGuard};

use quorate_domain::fixture::{Bench, SYSTEM, cluster, m, sealed, standby_duty};
use quorate_domain::member::data_identity::ExternalVolume;
use quorate_domain::member::desired::StandbyDuty;
use quorate_domain::protocol::lineage::Lineage;
use quorate_domain::protocol::sync_config::SyncConfig;
use quorate_domain::state::command::Change;
use quorate_domain::state::{CloseReason, ClusterSpec, SynchronousMode};
use quorate_host::clock::BootClock;
use quorate_host::watch;
use quorate_types::lock::MutexExt;
use quorate_types::{BootTime, GuardId, Lsn, MemberName};

use super::*;
use crate::driver::{
    AttachedTree, CopySpace, DataImport, DataStorage, DiskUsage, ExitProof, Maintenance,
    MaintenanceInput, MaintenanceResult, Monitoring, PrimaryRole, ProcessControl, ProcessTree,
    ProgressCallback, RewindOutcome, RunState, SealedWalEnd, ServerStatus, StandbyRole, StartMode,
    StartedTree, StillRequested,
};
use crate::shared::MemberContext;
use crate::state_poll::{AgentSnapshot, StateCache};
use crate::worker::fixture::{self, WorkerFixture, stub_health_probes, worker_fixture};

type Outcome<T> = std::result::Result<T, Error>;

/// Simulated contents of the member's disks.
#[derive(Clone)]
struct MockDisk {
    data: DataDirState,
    volume: &'static str,
    record: Option<MemberRecord>,
    prepared: Outcome<Option<String>>,
    rewound: Outcome<RewindOutcome>,
    initdb_calls: u32,
    parts: Vec<ExternalVolume>,
}

struct MockDatabase(Mutex<MockDisk>, watch::Sender<ProcessTree>);

impl MockDatabase {
    fn lock(&self) -> MutexGuard<'_, MockDisk> {
        self.0.lock_unpoisoned()
    }
}

fn volume(uuid: &str) -> VolumeIdentity {
    VolumeIdentity { uuid: uuid.to_owned(), path: "/main".to_owned(), ..VolumeIdentity::default() }
}

macro_rules! failing_methods {
    ($(fn $name:ident($($type:ty),*) -> $result:ty;)*) => {
        $(async fn $name(&self $(, _: $type)*) -> Outcome<$result> {
            Err(Error::Failed("unexpected call to the mock database".to_owned()))
        })*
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
    async fn save_run(&self, _: &RunState) -> Outcome<()> {
        Ok(())
    }
    fn record_path(&self) -> String {
        "/own/member.json".to_owned()
    }
    async fn inspect(&self) -> Outcome<DataDirState> {
        Ok(self.lock().data.clone())
    }
    async fn data_location(&self) -> Outcome<(VolumeIdentity, bool)> {
        let disk = self.lock();
        Ok((volume(disk.volume), !matches!(disk.data, DataDirState::Unknown | DataDirState::Empty)))
    }
    async fn external_dirs(&self) -> Outcome<Vec<ExternalVolume>> {
        Ok(self.lock().parts.clone())
    }
    async fn initialize(&self, _: &ClusterSpec) -> Outcome<SystemId> {
        self.lock().initdb_calls += 1;
        Err(Error::Failed("a test".to_owned()))
    }
    failing_methods! {
        fn scan_disks() -> DiskUsage;
    }
}

impl ProcessControl for MockDatabase {
    async fn reattach(&self) -> Outcome<std::result::Result<AttachedTree, ExitProof>> {
        Ok(Err(ExitProof::Assumed))
    }
    fn tree(&self) -> watch::Receiver<ProcessTree> {
        self.1.subscribe()
    }
    failing_methods! {
        fn start(&StartMode, &ClusterSpec) -> StartedTree;
        fn arm(&GuardId, BootTime) -> ();
        fn kill() -> ();
        fn stop() -> ();
        fn prove_empty() -> ExitProof;
        fn logged_disk_full() -> bool;
    }
}

impl PrimaryRole for MockDatabase {
    failing_methods! {
        fn promote(Epoch, &SyncConfig, &ClusterSpec) -> Lineage;
        fn confirm_sync(Epoch, &SyncConfig, bool, &ClusterSpec) -> i64;
        fn open_writes(Epoch, &SyncConfig, &ClusterSpec) -> ();
        fn stop_for_switchover(&MemberName, &BTreeSet<String>, &StillRequested) -> ();
    }
}

impl StandbyRole for MockDatabase {
    async fn may_rewind(&self, _: &StandbyDuty) -> Outcome<()> {
        Ok(())
    }
    async fn prepare_rewind(&self, _: &StandbyDuty) -> Outcome<Option<String>> {
        self.lock().prepared.clone()
    }
    async fn rewind(&self, _: &StandbyDuty, _: &ClusterSpec) -> Outcome<RewindOutcome> {
        self.lock().rewound.clone()
    }
    failing_methods! {
        fn seal(Epoch, &ClusterSpec) -> SealedWalEnd;
        fn follow(&StandbyDuty, &ClusterSpec) -> ();
        fn primary_lsn(&StandbyDuty) -> (Epoch, Lsn);
        fn clone_from(&StandbyDuty, &ClusterSpec, ProgressCallback) -> SystemId;
        fn space_for_copy(&StandbyDuty) -> CopySpace;
    }
}

impl DataImport for MockDatabase {}
impl crate::driver::SourceAccess for MockDatabase {}

impl crate::driver::MajorUpgrade for MockDatabase {}

impl Monitoring for MockDatabase {
    stub_health_probes!();
    failing_methods! {
        fn observe() -> ServerStatus;
    }
}

impl Maintenance for MockDatabase {
    failing_methods! {
        fn maintain(&MaintenanceInput) -> MaintenanceResult;
    }
}

type TestWorker = fixture::TestWorker<MockDatabase>;

/// Test harness: the cluster member `a` and its simulated disks.
struct Harness {
    bench: Bench,
    database: Arc<MockDatabase>,
    shared: Arc<MemberContext<MockDatabase, BootClock>>,
    cache: StateCache,
    index: u64,
    level: FeatureLevel,
    _stop: watch::Sender<bool>,
}

impl Harness {
    fn new(bench: Bench, record: MemberRecord, data: DataDirState) -> (Self, TestWorker) {
        let state = bench.state();
        // Data that has not been inspected is simulated as an empty directory.
        let on_disk =
            if data == DataDirState::Unknown { DataDirState::Empty } else { data.clone() };
        let disk = MockDisk {
            data: on_disk,
            volume: "new",
            record: Some(record.clone()),
            prepared: Ok(None),
            rewound: Ok(RewindOutcome::Done),
            initdb_calls: 0,
            parts: Vec::new(),
        };
        let database =
            Arc::new(MockDatabase(Mutex::new(disk), watch::Sender::new(ProcessTree::None)));
        let WorkerFixture { shared, cache, stop, mut worker } =
            worker_fixture(state, database.clone());
        {
            let mut inner = shared.lock();
            (inner.record, inner.data, inner.loaded) = (record, data, true);
        }
        // There is no control plane to register with.
        worker.register_at = shared.clock.now().plus(Duration::from_secs(3600));
        let mut harness = Self {
            bench,
            database,
            shared,
            cache,
            index: 0,
            level: FeatureLevel::FIRST,
            _stop: stop,
        };
        harness.publish(&[]);
        (harness, worker)
    }

    /// Delivers the committed state and the system identifiers of removed clusters to the agent.
    fn publish(&mut self, former: &[SystemId]) {
        self.index += 1;
        let clusters = [(cluster(), Arc::new(self.bench.state().clone()))].into();
        let former: BTreeSet<SystemId> = former.iter().copied().collect();
        let former = [(cluster(), former)].into();
        let (index, level) = (self.index, self.level);
        self.cache.update(AgentSnapshot {
            index,
            clusters,
            former,
            level,
            ..AgentSnapshot::default()
        });
    }

    fn data(&self) -> DataDirState {
        self.shared.lock().data.clone()
    }

    fn record(&self) -> MemberRecord {
        self.shared.lock().record.clone()
    }

    fn problem(&self) -> String {
        self.shared.lock().problems.get(PROBLEM_KEY).cloned().unwrap_or_default()
    }
}

/// Returns the record of a former primary whose data volume is missing.
fn former_primary_record(system_id: SystemId) -> MemberRecord {
    let mut record = MemberRecord::new(cluster(), m("a"));
    record.system_id = Some(system_id);
    (record.promised, record.held, record.ended) = (Epoch(7), Epoch(7), Epoch(7));
    record.place = Some(volume("old"));
    record
}

fn new_cluster() -> Bench {
    Bench::registered("a b", SynchronousMode::Quorum, 1)
}

const OLD: SystemId = SystemId(9);

#[tokio::test]
async fn data_of_a_removed_cluster_is_not_waited_for() {
    let (mut harness, mut worker) =
        Harness::new(new_cluster(), former_primary_record(OLD), DataDirState::Unknown);
    worker.step().await;
    assert_eq!(
        harness.data(),
        DataDirState::Unknown,
        "no evidence shows that the data belongs to another cluster"
    );
    assert!(harness.problem().contains("remove /own/member.json"), "{}", harness.problem());
    harness.publish(&[OLD]);
    worker.step().await;
    assert_eq!((harness.data(), harness.problem()), (DataDirState::Empty, String::new()));

    // Another member has initialized the new cluster, so promises to the old one are void.
    let (harness, mut worker) =
        Harness::new(Bench::active("b a", 1), former_primary_record(OLD), DataDirState::Unknown);
    worker.step().await;
    assert_eq!((harness.data(), harness.record().promised), (DataDirState::Empty, Epoch(0)));
}

#[tokio::test]
async fn deleting_record_declares_data_lost() {
    let (harness, mut worker) =
        Harness::new(new_cluster(), former_primary_record(OLD), DataDirState::Unknown);
    harness.database.lock().record = None;
    worker.step().await;
    assert_eq!((harness.data(), harness.record().promised), (DataDirState::Empty, Epoch(0)));
    assert!(harness.database.lock().record.is_some());
}

const UNKNOWN: DataMark = DataMark::Copied { source: Epoch(0), until: None };

#[tokio::test]
async fn data_restored_after_record_deletion_is_untrusted() {
    let (harness, mut worker) =
        Harness::new(Bench::active("b a", 1), former_primary_record(SYSTEM), DataDirState::Unknown);
    harness.database.lock().record = None;
    worker.recheck_data(&DesiredState::Sealed { promise: Epoch(8) }).await;
    assert_eq!((harness.data(), harness.record().data), (DataDirState::Empty, DataMark::Intact));
    // Stop the agent, mount last night's volume, and start the agent.
    let present = DataDirState::Present { system_id: SYSTEM };
    harness.database.lock().data = present.clone();
    worker.reattach().await.unwrap();
    assert_eq!((harness.data(), harness.record().data), (present, UNKNOWN));
    assert_eq!(harness.database.lock().record, Some(harness.record()));
}

#[tokio::test]
async fn record_without_system_id_keeps_data_trusted() {
    let present = DataDirState::Present { system_id: SYSTEM };
    let released = MemberRecord { promised: Epoch(4), ..MemberRecord::new(cluster(), m("a")) };
    let (harness, mut worker) = Harness::new(Bench::active("b a", 1), released, present);
    worker.reattach().await.unwrap();
    let record = harness.record();
    assert_eq!((record.data, record.system_id), (DataMark::Intact, Some(SYSTEM)));
    assert_eq!(harness.database.lock().record, Some(record));
}

#[tokio::test]
async fn lost_tablespace_stays_incomplete_after_restart() {
    let space = |uuid: &str, holds| ExternalVolume {
        dir: "/space".to_owned(),
        place: volume(uuid),
        wal: false,
        holds,
    };
    let record = MemberRecord {
        parts: vec![space("disk", true).to_persisted()],
        ..former_primary_record(SYSTEM)
    };
    let (harness, mut worker) =
        Harness::new(Bench::active("b a", 1), record, DataDirState::Unknown);
    {
        let disk = &mut *harness.database.lock();
        (disk.data, disk.record) = (DataDirState::Present { system_id: SYSTEM }, None);
        disk.parts = vec![space("root", false)];
    }
    worker.recheck_data(&DesiredState::Sealed { promise: Epoch(8) }).await;
    assert_eq!(harness.data(), DataDirState::Incomplete);
    harness.database.lock().parts = vec![space("new disk", false)];
    worker.reattach().await.unwrap();
    let record = harness.record();
    assert_eq!((record.data, record.may_be_complete()), (DataMark::Replacing, false));
}

#[tokio::test]
async fn accepted_loss_trusts_data_for_older_controllers() {
    let sealed_for = DesiredState::Sealed { promise: Epoch(3) };
    for (level, target, counts) in [
        (FeatureLevel::FIRST, Some("a"), true),
        (FeatureLevel::FIRST, Some("b"), false),
        (FeatureLevel::SECOND, Some("a"), false),
        (FeatureLevel::FIRST, None, false),
    ] {
        let mut bench = Bench::active("b a", 1);
        bench.close(CloseReason::LeaseLost, false);
        let older = DataMark::Copied { source: Epoch(2), until: None };
        let record = MemberRecord { data: older, ..former_primary_record(SYSTEM) };
        let (mut harness, mut worker) =
            Harness::new(bench, record, DataDirState::Present { system_id: SYSTEM });
        let position = Some(sealed("a", 3, 2, 100));
        harness.shared.lock().process = ProcessState::Sealed { promise: Epoch(3), position };
        worker.offer_data(harness.bench.state(), &sealed_for).await.unwrap();
        assert_eq!(harness.record().data, older, "data loss has not been accepted");

        let (expect_epoch, target) = (Epoch(2), target.map(m));
        let by = "test".to_owned();
        harness.bench.ok(Change::StartFailover {
            expect_epoch,
            target,
            accept_data_loss: true,
            primary_is_down: false,
            by,
        });
        harness.level = level;
        harness.publish(&[]);
        worker.offer_data(harness.bench.state(), &sealed_for).await.unwrap();
        assert_eq!(harness.record().data == DataMark::Intact, counts, "{level}");
        if harness
            .bench
            .state()
            .operation
            .as_ref()
            .is_some_and(|op| requested_primary(op).is_none())
        {
            // No member with trusted data took over during the head start.
            if let Some((_, since)) = &mut harness.shared.lock().epoch_memory.accepted_loss {
                *since = BootTime::default();
            }
            worker.offer_data(harness.bench.state(), &sealed_for).await.unwrap();
            assert_eq!(harness.record().data, DataMark::Intact);
        }
    }
}

#[tokio::test]
async fn late_data_is_not_mistaken_for_initdb_output() {
    let blank_record = MemberRecord::new(cluster(), m("a"));
    let (mut harness, mut worker) = Harness::new(new_cluster(), blank_record, DataDirState::Empty);
    worker.step().await;
    let restored = DataDirState::Present { system_id: OLD };
    harness.database.lock().data = restored.clone();
    worker.step().await;
    assert_eq!(
        harness.data(),
        restored,
        "the data must be reported, so that the leader does not bootstrap a new cluster"
    );

    // The data appears after the leader was told that there is none.
    harness.bench.ok(Change::BeginBootstrap { member: m("a") });
    harness.publish(&[]);
    worker.step().await;
    assert_eq!((harness.database.lock().initdb_calls, harness.data()), (0, DataDirState::Unknown));
    assert!(harness.problem().contains("did not create"), "{}", harness.problem());
    harness.database.lock().data = DataDirState::Empty;
    worker.step().await;
    assert_eq!(
        harness.database.lock().initdb_calls,
        1,
        "initdb runs once the foreign data is moved away"
    );
    // The failed attempt left nothing, so data that appears now is not its own either.
    harness.database.lock().data = restored;
    worker.step().await;
    assert_eq!((harness.database.lock().initdb_calls, harness.data()), (1, DataDirState::Unknown));
}

#[tokio::test]
async fn clone_does_not_overwrite_late_mounted_volume() {
    let blank_record = MemberRecord::new(cluster(), m("a"));
    let (harness, mut worker) =
        Harness::new(Bench::active("b a", 1), blank_record, DataDirState::Empty);
    harness.database.lock().data = DataDirState::Present { system_id: OLD };
    worker.step().await;
    worker.step().await;
    let problems = harness.shared.lock().problems.clone();
    assert!(problems.contains_key("foreign"), "{problems:?}");
}

#[tokio::test]
async fn rewind_that_changed_nothing_keeps_data() {
    let record = MemberRecord { place: None, ..former_primary_record(SYSTEM) };
    let present = DataDirState::Present { system_id: SYSTEM };
    let (harness, mut worker) =
        Harness::new(Bench::active("b a", 1), record.clone(), present.clone());
    let (duty, spec) = (standby_duty(8), harness.bench.state().spec.clone());
    for error in [Error::NotReady("gone".to_owned()), Error::Failed("no room".to_owned())] {
        harness.database.lock().prepared = Err(error);
        assert!(worker.rewind(&duty, &spec).await.is_err());
        assert_eq!(
            (harness.record(), harness.shared.lock().findings.rewind_failed),
            (record.clone(), false)
        );
    }
    // The primary changes while `pg_rewind` runs, and its effect is briefly unknown.
    harness.database.lock().prepared = Ok(None);
    harness.database.lock().rewound = Err(Error::NotReady("another primary".to_owned()));
    assert!(worker.rewind(&duty, &spec).await.is_err());
    assert_eq!(harness.record().data, DataMark::Replacing);
    let desired = DesiredState::Follow(duty.clone());
    harness.database.lock().data = DataDirState::Unknown;
    worker.poll_data(&desired).await;
    harness.database.lock().data = present.clone();
    worker.poll_data(&desired).await;
    let after = harness.record();
    assert_eq!((after.data, after.held, harness.data()), (DataMark::Intact, Epoch(7), present));
    assert_eq!(after.promised, Epoch(8));

    // Once the rewind has started writing, the data is invalid.
    assert!(worker.rewind(&duty, &spec).await.is_err());
    harness.database.lock().data = DataDirState::Incomplete;
    worker.poll_data(&desired).await;
    assert_eq!(
        (harness.record().data, harness.data()),
        (DataMark::Replacing, DataDirState::Incomplete)
    );
}
