use std::future::pending;
use std::sync::Mutex;

use quorate_domain::fixture::{Bench, SYSTEM, cluster, guard, m, standby_duty};
use quorate_domain::member::member_record::MemberRecord;
use quorate_domain::protocol::lease::HolderLease;
use quorate_domain::protocol::lineage::Lineage;
use quorate_domain::protocol::sync_config::SyncConfig;
use quorate_domain::state::command::Change;
use quorate_domain::state::observation::{ConfirmedSync, DataDirState};
use quorate_domain::state::{CloseReason, ClusterSpec, ClusterState};
use quorate_host::clock::BootClock;
use quorate_host::runtime::BootRuntime;
use quorate_types::lock::MutexExt;
use quorate_types::{Epoch, GuardId, Lsn, SystemId};

use super::*;
use crate::driver::{
    AttachedTree, CopySpace, DataImport, DataStorage, DiskUsage, ExitProof, Maintenance,
    MaintenanceInput, MaintenanceResult, Monitoring, PrimaryRole, ProcessControl, ProgressCallback,
    RewindOutcome, RunState, SealedWalEnd, ServerStatus, StandbyRole, StartMode, StartedTree,
    StillRequested,
};
use crate::state_poll::StateCache;
use crate::worker::fixture::{self, WorkerFixture, stub_health_probes, worker_fixture};

type Outcome<T> = std::result::Result<T, Error>;

/// A mock database on which maintenance, waiting for standby acknowledgments (the barrier) and
/// following a primary hang. All other calls return immediately.
struct HangingDatabase {
    tree: watch::Sender<ProcessTree>,
    hangs_started: watch::Sender<u32>,
    /// Log of the calls made to the mock database, and of their cancellations.
    calls: Mutex<Vec<&'static str>>,
}

/// Logs, when dropped, that a hanging call to the mock database was canceled.
struct DropRecorder<'a>(&'a HangingDatabase);

impl Drop for DropRecorder<'_> {
    fn drop(&mut self) {
        self.0.record_call("dropped");
    }
}

impl HangingDatabase {
    fn record_call(&self, what: &'static str) {
        self.calls.lock_unpoisoned().push(what);
    }

    fn calls(&self) -> Vec<&'static str> {
        self.calls.lock_unpoisoned().clone()
    }

    async fn hang<V>(&self) -> V {
        let _dropped = DropRecorder(self);
        self.hangs_started.send_if_modified(|n| {
            *n += 1;
            true
        });
        pending().await
    }
}

fn unexpected_call<V>() -> Outcome<V> {
    Err(Error::Failed("unexpected call to the mock database".to_owned()))
}

impl DataStorage for HangingDatabase {
    async fn load_record(&self) -> Outcome<Option<MemberRecord>> {
        unexpected_call()
    }
    async fn save_record(&self, _: &MemberRecord) -> Outcome<()> {
        Ok(())
    }
    async fn save_run(&self, _: &RunState) -> Outcome<()> {
        Ok(())
    }
    async fn inspect(&self) -> Outcome<DataDirState> {
        Ok(DataDirState::Present { system_id: SYSTEM })
    }
    async fn initialize(&self, _: &ClusterSpec) -> Outcome<SystemId> {
        unexpected_call()
    }
    async fn scan_disks(&self) -> Outcome<DiskUsage> {
        unexpected_call()
    }
}

impl ProcessControl for HangingDatabase {
    async fn reattach(&self) -> Outcome<std::result::Result<AttachedTree, ExitProof>> {
        unexpected_call()
    }
    async fn start(&self, _: &StartMode, _: &ClusterSpec) -> Outcome<StartedTree> {
        unexpected_call()
    }
    fn tree(&self) -> watch::Receiver<ProcessTree> {
        self.tree.subscribe()
    }
    async fn arm(&self, _: &GuardId, _: BootTime) -> Outcome<()> {
        Ok(())
    }
    async fn kill(&self) -> Outcome<()> {
        self.record_call("kill");
        Ok(())
    }
    async fn stop(&self) -> Outcome<()> {
        self.record_call("stop");
        Ok(())
    }
    async fn prove_empty(&self) -> Outcome<ExitProof> {
        self.tree.send_replace(ProcessTree::None);
        Ok(ExitProof::Proven)
    }
    async fn logged_disk_full(&self) -> Outcome<bool> {
        Ok(false)
    }
}

impl PrimaryRole for HangingDatabase {
    async fn promote(&self, _: Epoch, _: &SyncConfig, _: &ClusterSpec) -> Outcome<Lineage> {
        unexpected_call()
    }
    async fn confirm_sync(
        &self,
        _: Epoch,
        _: &SyncConfig,
        _: bool,
        _: &ClusterSpec,
    ) -> Outcome<i64> {
        self.hang().await
    }
    async fn open_writes(&self, _: Epoch, _: &SyncConfig, _: &ClusterSpec) -> Outcome<()> {
        Err(Error::Unconfirmed("a test".to_owned()))
    }
    async fn stop_for_switchover(
        &self,
        _: &quorate_types::MemberName,
        _: &std::collections::BTreeSet<String>,
        _: &StillRequested,
    ) -> Outcome<()> {
        self.record_call("hand_over");
        Ok(())
    }
}

impl StandbyRole for HangingDatabase {
    async fn seal(&self, _: Epoch, _: &ClusterSpec) -> Outcome<SealedWalEnd> {
        unexpected_call()
    }
    async fn follow(&self, _: &StandbyDuty, _: &ClusterSpec) -> Outcome<()> {
        self.hang().await
    }
    async fn primary_lsn(&self, _: &StandbyDuty) -> Outcome<(Epoch, Lsn)> {
        unexpected_call()
    }
    async fn may_rewind(&self, _: &StandbyDuty) -> Outcome<()> {
        unexpected_call()
    }
    async fn rewind(&self, _: &StandbyDuty, _: &ClusterSpec) -> Outcome<RewindOutcome> {
        unexpected_call()
    }
    async fn clone_from(
        &self,
        _: &StandbyDuty,
        _: &ClusterSpec,
        _: ProgressCallback,
    ) -> Outcome<SystemId> {
        unexpected_call()
    }
    async fn space_for_copy(&self, _: &StandbyDuty) -> Outcome<CopySpace> {
        unexpected_call()
    }
}

impl DataImport for HangingDatabase {}
impl crate::driver::SourceAccess for HangingDatabase {}

impl crate::driver::MajorUpgrade for HangingDatabase {}

impl Monitoring for HangingDatabase {
    async fn observe(&self) -> Outcome<ServerStatus> {
        unexpected_call()
    }
    stub_health_probes!();
}

impl Maintenance for HangingDatabase {
    async fn maintain(&self, _: &MaintenanceInput) -> Outcome<MaintenanceResult> {
        self.hang().await
    }
}

type TestWorker = fixture::TestWorker<HangingDatabase>;

/// Test harness: the cluster member `a` and the handles that drive its reconciliation worker.
struct Harness {
    bench: Bench,
    database: Arc<HangingDatabase>,
    shared: Arc<MemberContext<HangingDatabase, BootClock>>,
    cache: StateCache,
    stop: watch::Sender<bool>,
    index: u64,
}

impl Harness {
    /// Makes `a` the writable primary of epoch 2, with a one-hour lease.
    fn primary() -> (Self, TestWorker) {
        let bench = Bench::active("a b c", 1);
        let state = bench.state();
        let database = Arc::new(HangingDatabase {
            tree: watch::Sender::new(ProcessTree::Running),
            hangs_started: watch::Sender::new(0),
            calls: Mutex::default(),
        });
        let WorkerFixture { shared, cache, stop, worker } = worker_fixture(state, database.clone());
        {
            let mut inner = shared.lock();
            inner.record.held = Epoch(2);
            inner.record.promised = Epoch(2);
            inner.record.system_id = Some(SYSTEM);
            inner.data = DataDirState::Present { system_id: SYSTEM };
            inner.postmaster.guard = Some(guard(b'a'));
            inner.loaded = true;
            inner.postmaster.was_ready = true;
            inner.postmaster.claim = Some((Epoch(2), guard(b'a')));
            let confirmed = ConfirmedSync { syncs: state.syncs.clone(), postmaster_start_us: 1 };
            inner.process = ProcessState::Primary {
                epoch: Epoch(2),
                promoted: true,
                confirmed: Some(confirmed),
                writes_open: true,
            };
        }
        let mut harness = Self { bench, database, shared, cache, stop, index: 0 };
        harness.lease_for(Duration::from_secs(3600));
        harness.publish();
        (harness, worker)
    }

    fn lease_for(&self, left: Duration) {
        let at = self.shared.clock.now().plus(left);
        let lease = HolderLease { epoch: Epoch(2), stop_at: at, kill_at: at, renewed_at: None };
        self.shared.lock().postmaster.lease = Some(lease);
        self.shared.wake.notify_one();
    }

    /// Delivers the committed state to the agent.
    fn publish(&mut self) {
        self.publish_state(self.bench.state().clone());
    }

    fn publish_state(&mut self, state: ClusterState) {
        self.index += 1;
        let clusters = [(cluster(), Arc::new(state))].into();
        self.cache.update(AgentSnapshot {
            index: self.index,
            clusters,
            ..AgentSnapshot::default()
        });
    }

    /// Runs a worker step whose work hangs, and applies `change` meanwhile.
    async fn step_interrupted(&mut self, worker: &mut TestWorker, change: impl FnOnce(&mut Self)) {
        let mut started = self.database.hangs_started.subscribe();
        let mut delay = None;
        let step = async {
            delay = Some(worker.step().await);
        };
        tokio::join!(step, async {
            started.changed_or_pending().await;
            change(self);
        });
        assert!(matches!(
            delay,
            Some(crate::worker::StepDelay::None | crate::worker::StepDelay::For(_))
        ));
        assert_eq!(self.database.calls(), ["dropped"]);
        // A timeout is reported as a problem, but an interruption is not.
        assert_eq!(self.shared.lock().problems.get("maintenance"), None);
        assert_eq!(self.shared.lock().problems.get("action"), None);
    }

    async fn expect_next_call(&self, worker: &mut TestWorker, call: &str) {
        worker.step().await;
        assert_eq!(self.database.calls()[1], call);
    }
}

#[tokio::test]
async fn switchover_interrupts_maintenance() {
    let (mut harness, mut worker) = Harness::primary();
    harness
        .step_interrupted(&mut worker, |harness| {
            harness.bench.ok(Change::StartSwitchover {
                expect_epoch: Epoch(2),
                target: m("b"),
                by: "test".to_owned(),
                requires_slots: false,
            });
            harness.publish();
        })
        .await;
    harness.expect_next_call(&mut worker, "hand_over").await;
}

#[tokio::test]
async fn closed_epoch_interrupts_maintenance() {
    let (mut harness, mut worker) = Harness::primary();
    harness
        .step_interrupted(&mut worker, |harness| {
            harness.bench.close(CloseReason::Failover, false);
            harness.publish();
        })
        .await;
    harness.expect_next_call(&mut worker, "kill").await;
}

#[tokio::test]
async fn server_exit_interrupts_maintenance() {
    let (mut harness, mut worker) = Harness::primary();
    harness
        .step_interrupted(&mut worker, |harness| {
            harness.database.tree.send_replace(ProcessTree::Exiting { how: "a test".to_owned() });
        })
        .await;
    harness.expect_next_call(&mut worker, "kill").await;
    assert_eq!(harness.shared.lock().process, ProcessState::Down);
    // An exit that was already handled interrupts nothing.
    assert!(worker.unless_stopped(async {}).await.is_some());
}

#[tokio::test]
async fn lease_expiry_interrupts_maintenance() {
    let (mut harness, mut worker) = Harness::primary();
    harness
        .step_interrupted(&mut worker, |harness| harness.lease_for(Duration::from_millis(20)))
        .await;
    harness.expect_next_call(&mut worker, "kill").await;
}

#[tokio::test]
async fn hung_server_interrupts_maintenance() {
    let (mut harness, mut worker) = Harness::primary();
    harness
        .step_interrupted(&mut worker, |harness| {
            harness.shared.lock().postmaster.hung = true;
            harness.shared.wake.notify_one();
        })
        .await;
    harness.expect_next_call(&mut worker, "kill").await;
}

#[tokio::test]
async fn agent_shutdown_interrupts_maintenance() {
    let (mut harness, mut worker) = Harness::primary();
    harness.step_interrupted(&mut worker, |harness| _ = harness.stop.send_replace(true)).await;
}

#[tokio::test]
async fn closed_epoch_interrupts_barrier() {
    let (mut harness, mut worker) = Harness::primary();
    if let ProcessState::Primary { confirmed, .. } = &mut harness.shared.lock().process {
        *confirmed = None;
    }
    harness
        .step_interrupted(&mut worker, |harness| {
            harness.bench.close(CloseReason::Failover, false);
            harness.publish();
        })
        .await;
    harness.expect_next_call(&mut worker, "kill").await;
}

#[tokio::test]
async fn drift_does_not_interrupt_its_own_repair() {
    let (harness, worker) = Harness::primary();
    let now = harness.shared.clock.now();
    if let ProcessState::Primary { confirmed, .. } = &mut harness.shared.lock().process {
        *confirmed = None;
    }
    let syncs = harness.bench.state().syncs.clone();
    let mut interrupt = worker.interrupt_watcher(Some(Action::ConfirmSync { syncs }));
    assert!(!interrupt.is_superseded(now));
    assert!(worker.interrupt_watcher(Some(Action::Nothing { why: "a test" })).is_superseded(now));
}

#[tokio::test]
async fn unconfirmed_sync_config_blocks_opening_writes() {
    let (harness, mut worker) = Harness::primary();
    if let ProcessState::Primary { writes_open, .. } = &mut harness.shared.lock().process {
        *writes_open = false;
    }
    worker.step().await;
    let process = harness.shared.lock().process.clone();
    let waits =
        matches!(process, ProcessState::Primary { confirmed: None, writes_open: false, .. });
    assert!(waits, "{process:?}");
}

#[tokio::test]
async fn generation_is_ignored_until_persisted() {
    let (harness, _worker) = Harness::primary();
    let mut snapshot = AgentSnapshot { removed: [cluster()].into(), ..AgentSnapshot::default() };
    assert!(matches!(harness.shared.check_preconditions(&snapshot), Precondition::Leave(_)));
    snapshot.generation = snapshot.generation.next();
    assert!(matches!(harness.shared.check_preconditions(&snapshot), Precondition::NoState));
}

#[tokio::test]
async fn irrelevant_updates_do_not_interrupt() {
    let (mut harness, mut worker) = Harness::primary();
    let mut interrupt = worker.interrupt_watcher(Some(Action::Nothing { why: "a test" }));
    assert!(!interrupt.is_superseded(harness.shared.clock.now()));
    let mut state = harness.bench.state().clone();
    state.spec_revision += 1;
    harness.publish_state(state);
    harness.shared.wake.notify_one();
    let quiet = BootRuntime::timeout(
        Duration::from_millis(50),
        interrupt.await_superseded::<BootRuntime>(),
    );
    assert!(quiet.await.is_err());
    // The consumed wakeup is forwarded to the worker.
    drop(interrupt);
    let woken = BootRuntime::timeout(Duration::from_secs(60), harness.shared.wake.notified());
    assert!(woken.await.is_ok());
    // A follow action continues only while its duty is still desired.
    let following = Some(Action::Follow(standby_duty(2)));
    assert!(
        worker.interrupt_watcher(following).is_superseded(harness.shared.clock.now()),
        "a Follow action is superseded because the member is primary"
    );
    worker.current_action = None;
    assert!(!worker.is_superseded());
}

#[tokio::test]
async fn crash_loop_restarts_with_backoff() {
    let (mut harness, mut worker) = Harness::primary();
    {
        let mut inner = harness.shared.lock();
        (inner.postmaster.was_ready, inner.postmaster.claim) = (false, None);
        inner.process = ProcessState::Sealed { promise: Epoch(2), position: None };
    }
    harness.shared.lock().findings.start_failures = 3;
    harness.database.tree.send_replace(ProcessTree::Exiting { how: "exit code 1".to_owned() });
    let delay = worker.step().await;
    assert!(matches!(delay, crate::worker::StepDelay::Backoff(_)));
    assert!(harness.shared.lock().problems["end"].contains("exit code 1"));
    // The worker removed the process tree itself, so that must not end the backoff.
    let quiet = BootRuntime::timeout(Duration::from_millis(50), worker.wait(delay));
    assert!(quiet.await.is_err());
    // A new spec may fix the failure, so it ends the backoff.
    let mut state = harness.bench.state().clone();
    state.spec_revision += 1;
    harness.publish_state(state);
    let long = crate::worker::StepDelay::Backoff(Duration::from_secs(3600));
    let woken = BootRuntime::timeout(Duration::from_secs(60), worker.wait(long));
    assert!(woken.await.is_ok());
}
