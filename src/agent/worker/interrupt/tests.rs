use std::future::pending;
use std::sync::{Mutex, PoisonError};

use quorate_domain::command::Change;
use quorate_domain::fixture::{Bench, SYSTEM, cluster, follow_duty, guard, m};
use quorate_domain::lease::HolderLease;
use quorate_domain::lineage::Lineage;
use quorate_domain::observation::{Confirmed, Data};
use quorate_domain::record::MemberRecord;
use quorate_domain::state::{CloseReason, ClusterSpec, ClusterState};
use quorate_domain::sync::SyncConfig;
use quorate_host::clock::BootClock;
use quorate_host::runtime::BootRuntime;
use quorate_types::{Epoch, GuardId, Lsn, SystemId};

use super::*;
use crate::driver::{
    Asked, Attached, CopySpace, Emptiness, Position, Progress, Rewound, RunState, Seen, StartMode,
    Started, Survey, Upkeep, UpkeepDuty,
};
use crate::poll::Known;
use crate::worker::fixture::{self, Surroundings, surround, unwatched};

type Outcome<T> = std::result::Result<T, Error>;

/// A mock database whose maintenance, barrier and follow calls hang. All other calls return
/// immediately.
struct Hangs {
    tree: watch::Sender<Tree>,
    begun: watch::Sender<u32>,
    /// Recorded calls and cancellations.
    calls: Mutex<Vec<&'static str>>,
}

/// Records a cancellation when dropped.
struct Dropped<'a>(&'a Hangs);

impl Drop for Dropped<'_> {
    fn drop(&mut self) {
        self.0.call("dropped");
    }
}

impl Hangs {
    fn call(&self, what: &'static str) {
        self.calls.lock().unwrap_or_else(PoisonError::into_inner).push(what);
    }

    fn calls(&self) -> Vec<&'static str> {
        self.calls.lock().unwrap_or_else(PoisonError::into_inner).clone()
    }

    async fn hang<V>(&self) -> V {
        let _dropped = Dropped(self);
        self.begun.send_if_modified(|n| {
            *n += 1;
            true
        });
        pending().await
    }
}

fn no<V>() -> Outcome<V> {
    Err(Error::Failed("no test asks for it".to_owned()))
}

impl Database for Hangs {
    async fn load_record(&self) -> Outcome<Option<MemberRecord>> {
        no()
    }
    async fn save_record(&self, _: &MemberRecord) -> Outcome<()> {
        Ok(())
    }
    async fn save_run(&self, _: &RunState) -> Outcome<()> {
        Ok(())
    }
    async fn inspect(&self) -> Outcome<Data> {
        Ok(Data::Present { system_id: SYSTEM })
    }
    async fn reattach(&self) -> Outcome<std::result::Result<Attached, Emptiness>> {
        no()
    }
    async fn initialise(&self, _: &ClusterSpec) -> Outcome<SystemId> {
        no()
    }
    async fn start(&self, _: &StartMode, _: &ClusterSpec) -> Outcome<Started> {
        no()
    }
    fn tree(&self) -> watch::Receiver<Tree> {
        self.tree.subscribe()
    }
    async fn arm(&self, _: &GuardId, _: BootTime) -> Outcome<()> {
        Ok(())
    }
    async fn kill(&self) -> Outcome<()> {
        self.call("kill");
        Ok(())
    }
    async fn stop(&self) -> Outcome<()> {
        self.call("stop");
        Ok(())
    }
    async fn prove_empty(&self) -> Outcome<Emptiness> {
        self.tree.send_replace(Tree::None);
        Ok(Emptiness::Proven)
    }
    async fn seal(&self, _: Epoch, _: &ClusterSpec) -> Outcome<Position> {
        no()
    }
    async fn follow(&self, _: &FollowDuty, _: &ClusterSpec) -> Outcome<()> {
        self.hang().await
    }
    async fn promote(&self, _: Epoch, _: &SyncConfig, _: &ClusterSpec) -> Outcome<Lineage> {
        no()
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
    async fn hand_over(&self, _: &quorate_types::MemberName, _: &Asked) -> Outcome<()> {
        self.call("hand_over");
        Ok(())
    }
    async fn may_rewind(&self, _: &FollowDuty) -> Outcome<()> {
        no()
    }
    async fn rewind(&self, _: &FollowDuty, _: &ClusterSpec) -> Outcome<Rewound> {
        no()
    }
    async fn clone_from(&self, _: &FollowDuty, _: &ClusterSpec, _: Progress) -> Outcome<SystemId> {
        no()
    }
    async fn space_for_copy(&self, _: &FollowDuty) -> Outcome<CopySpace> {
        no()
    }
    async fn survey(&self) -> Outcome<Survey> {
        no()
    }
    async fn said_no_space(&self) -> Outcome<bool> {
        Ok(false)
    }
    async fn primary_position(&self, _: &FollowDuty) -> Outcome<(Epoch, Lsn)> {
        no()
    }
    async fn observe(&self) -> Outcome<Seen> {
        no()
    }
    unwatched!();
    async fn maintain(&self, _: &UpkeepDuty) -> Outcome<Upkeep> {
        self.hang().await
    }
}

type OneWorker = fixture::OneWorker<Hangs>;

/// Member `a` and the handles that drive its worker.
struct World {
    bench: Bench,
    database: Arc<Hangs>,
    shared: Arc<Shared<Hangs, BootClock>>,
    known: Known,
    stop: watch::Sender<bool>,
    index: u64,
}

impl World {
    /// Makes `a` the writable primary of epoch 2, with a one-hour lease.
    fn primary() -> (Self, OneWorker) {
        let bench = Bench::active("a b c", 1);
        let state = bench.state();
        let database = Arc::new(Hangs {
            tree: watch::Sender::new(Tree::Running),
            begun: watch::Sender::new(0),
            calls: Mutex::default(),
        });
        let Surroundings { shared, known, stop, worker } = surround(state, database.clone());
        {
            let mut inner = shared.lock();
            inner.record.held = Epoch(2);
            inner.record.promised = Epoch(2);
            inner.record.system_id = Some(SYSTEM);
            inner.data = Data::Present { system_id: SYSTEM };
            inner.life.guard = Some(guard(b'a'));
            inner.loaded = true;
            inner.life.was_ready = true;
            inner.life.claim = Some((Epoch(2), guard(b'a')));
            let confirmed = Confirmed { syncs: state.syncs.clone(), postmaster_start_us: 1 };
            inner.process = Process::Primary {
                epoch: Epoch(2),
                promoted: true,
                confirmed: Some(confirmed),
                writes_open: true,
            };
        }
        let mut world = Self { bench, database, shared, known, stop, index: 0 };
        world.lease_for(Duration::from_secs(3600));
        world.publish();
        (world, worker)
    }

    fn lease_for(&self, left: Duration) {
        let at = self.shared.clock.now().plus(left);
        let lease = HolderLease { epoch: Epoch(2), stop_at: at, kill_at: at };
        self.shared.lock().life.lease = Some(lease);
        self.shared.wake.notify_one();
    }

    /// Delivers the committed state to the agent.
    fn publish(&mut self) {
        self.publish_state(self.bench.state().clone());
    }

    fn publish_state(&mut self, state: ClusterState) {
        self.index += 1;
        let clusters = [(cluster(), Arc::new(state))].into();
        self.known.take(Snapshot { index: self.index, clusters, ..Snapshot::default() });
    }

    /// Runs a worker step whose work hangs, and applies `change` meanwhile.
    async fn step_overtaken(&mut self, worker: &mut OneWorker, change: impl FnOnce(&mut Self)) {
        let mut begun = self.database.begun.subscribe();
        let mut pause = None;
        let step = async {
            pause = Some(worker.step().await);
        };
        tokio::join!(step, async {
            begun.another().await;
            change(self);
        });
        assert!(matches!(pause, Some(crate::worker::Pause::None | crate::worker::Pause::For(_))));
        assert_eq!(self.database.calls(), ["dropped"]);
        // A timeout is reported as a problem, but an interruption is not.
        assert_eq!(self.shared.lock().problems.get("maintenance"), None);
        assert_eq!(self.shared.lock().problems.get("action"), None);
    }

    async fn then(&self, worker: &mut OneWorker, call: &str) {
        worker.step().await;
        assert_eq!(self.database.calls()[1], call);
    }
}

#[tokio::test]
async fn upkeep_is_left_for_a_switchover() {
    let (mut world, mut worker) = World::primary();
    world
        .step_overtaken(&mut worker, |world| {
            world.bench.ok(Change::StartSwitchover {
                expect_epoch: Epoch(2),
                target: m("b"),
                by: "test".to_owned(),
            });
            world.publish();
        })
        .await;
    world.then(&mut worker, "hand_over").await;
}

#[tokio::test]
async fn upkeep_is_left_when_the_epoch_is_closed() {
    let (mut world, mut worker) = World::primary();
    world
        .step_overtaken(&mut worker, |world| {
            world.bench.close(CloseReason::Failover, false);
            world.publish();
        })
        .await;
    world.then(&mut worker, "kill").await;
}

#[tokio::test]
async fn upkeep_is_left_when_the_tree_ends() {
    let (mut world, mut worker) = World::primary();
    world
        .step_overtaken(&mut worker, |world| {
            world.database.tree.send_replace(Tree::Ending { how: "a test".to_owned() });
        })
        .await;
    world.then(&mut worker, "kill").await;
    assert_eq!(world.shared.lock().process, Process::Down);
    // An exit that was already handled interrupts nothing.
    assert!(worker.unless_ended(async {}).await.is_some());
}

#[tokio::test]
async fn upkeep_is_left_when_the_lease_runs_out() {
    let (mut world, mut worker) = World::primary();
    world.step_overtaken(&mut worker, |world| world.lease_for(Duration::from_millis(20))).await;
    world.then(&mut worker, "kill").await;
}

#[tokio::test]
async fn upkeep_is_left_when_postgresql_is_given_up() {
    let (mut world, mut worker) = World::primary();
    world
        .step_overtaken(&mut worker, |world| {
            world.shared.lock().life.hung = true;
            world.shared.wake.notify_one();
        })
        .await;
    world.then(&mut worker, "kill").await;
}

#[tokio::test]
async fn upkeep_is_left_when_the_agent_stops() {
    let (mut world, mut worker) = World::primary();
    world.step_overtaken(&mut worker, |world| _ = world.stop.send_replace(true)).await;
}

#[tokio::test]
async fn a_barrier_is_left_when_the_epoch_is_closed() {
    let (mut world, mut worker) = World::primary();
    if let Process::Primary { confirmed, .. } = &mut world.shared.lock().process {
        *confirmed = None;
    }
    world
        .step_overtaken(&mut worker, |world| {
            world.bench.close(CloseReason::Failover, false);
            world.publish();
        })
        .await;
    world.then(&mut worker, "kill").await;
}

#[tokio::test]
async fn what_puts_a_drift_right_is_not_left_for_it() {
    let (world, worker) = World::primary();
    let now = world.shared.clock.now();
    if let Process::Primary { confirmed, .. } = &mut world.shared.lock().process {
        *confirmed = None;
    }
    let syncs = world.bench.state().syncs.clone();
    let mut interrupt = worker.interrupt(Some(Action::ConfirmSync { syncs }));
    assert!(!interrupt.is_overtaken(now));
    assert!(worker.interrupt(Some(Action::Nothing { why: "a test" })).is_overtaken(now));
}

#[tokio::test]
async fn what_is_not_in_force_after_all_is_confirmed_before_writes_are_opened() {
    let (world, mut worker) = World::primary();
    if let Process::Primary { writes_open, .. } = &mut world.shared.lock().process {
        *writes_open = false;
    }
    worker.step().await;
    let process = world.shared.lock().process.clone();
    let waits = matches!(process, Process::Primary { confirmed: None, writes_open: false, .. });
    assert!(waits, "{process:?}");
}

#[tokio::test]
async fn nothing_of_a_generation_is_done_before_it_is_on_disk() {
    let (world, _worker) = World::primary();
    let mut snapshot = Snapshot { removed: [cluster()].into(), ..Snapshot::default() };
    assert!(matches!(world.shared.course(&snapshot), Course::Leave(_)));
    snapshot.generation = snapshot.generation.next();
    assert!(matches!(world.shared.course(&snapshot), Course::Blind));
}

#[tokio::test]
async fn news_that_ask_for_nothing_else_leave_the_work_alone() {
    let (mut world, mut worker) = World::primary();
    let mut interrupt = worker.interrupt(Some(Action::Nothing { why: "a test" }));
    assert!(!interrupt.is_overtaken(world.shared.clock.now()));
    let mut state = world.bench.state().clone();
    state.spec_revision += 1;
    world.publish_state(state);
    world.shared.wake.notify_one();
    let quiet =
        BootRuntime::timeout(Duration::from_millis(50), interrupt.overtaken::<BootRuntime>());
    assert!(quiet.await.is_err());
    // The consumed wakeup is forwarded to the worker.
    drop(interrupt);
    let woken = BootRuntime::timeout(Duration::from_secs(60), world.shared.wake.notified());
    assert!(woken.await.is_ok());
    // A follow action continues only while its duty is still desired.
    let following = Some(Action::Follow(follow_duty(2)));
    assert!(worker.interrupt(following).is_overtaken(world.shared.clock.now()), "it leads itself");
    worker.doing = None;
    assert!(!worker.is_overtaken());
}

#[tokio::test]
async fn a_server_that_ends_each_time_is_started_again_after_a_pause() {
    let (mut world, mut worker) = World::primary();
    {
        let mut inner = world.shared.lock();
        (inner.life.was_ready, inner.life.claim) = (false, None);
        inner.process = Process::Sealed { promise: Epoch(2), position: None };
    }
    world.shared.lock().symptoms.startup_deaths = 3;
    world.database.tree.send_replace(Tree::Ending { how: "exit code 1".to_owned() });
    let pause = worker.step().await;
    assert!(matches!(pause, crate::worker::Pause::Firmly(_)));
    assert!(world.shared.lock().problems["end"].contains("exit code 1"));
    // The worker removed the process tree itself, so that must not end the backoff.
    let quiet = BootRuntime::timeout(Duration::from_millis(50), worker.wait(pause));
    assert!(quiet.await.is_err());
    // A new spec may fix the failure, so it ends the backoff.
    let mut state = world.bench.state().clone();
    state.spec_revision += 1;
    world.publish_state(state);
    let long = crate::worker::Pause::Firmly(Duration::from_secs(3600));
    let woken = BootRuntime::timeout(Duration::from_secs(60), worker.wait(long));
    assert!(woken.await.is_ok());
}
