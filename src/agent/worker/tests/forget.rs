//! Tests that state about one server, data directory or cluster does not carry over to the next.

use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use quorate_agent_rpc::wire::{Claim, Renewal};
use quorate_domain::adoption::Adopted;
use quorate_domain::alarm::AlarmCode;
use quorate_domain::desired::FollowDuty;
use quorate_domain::fixture::{Bench, SYSTEM, cluster, follow_duty, guard, m};
use quorate_domain::lease::Timing;
use quorate_domain::lineage::Lineage;
use quorate_domain::observation::{Condition, Fencing, Reloaded};
use quorate_domain::place::Place;
use quorate_domain::record::DataMark;
use quorate_domain::state::ClusterSpec;
use quorate_domain::sync::SyncConfig;
use quorate_host::clock::BootClock;
use quorate_host::runtime::BootRuntime;
use quorate_types::space::{Disks, Space};

use crate::driver::{
    Asked, Attached, CopySpace, Emptiness, Position, Progress, Rewound, Seen, Started, Survey,
    Upkeep, UpkeepDuty,
};
use crate::hooks::Role;
use crate::worker::fixture::{self, Surroundings, surround, unwatched};
use crate::worker::*;
use crate::{renew, survey};

type Outcome<T> = std::result::Result<T, Error>;

/// Configured behavior and recorded state of the mock.
struct State {
    sealed: Outcome<Position>,
    disk: &'static str,
    record: Option<MemberRecord>,
    no_room: bool,
    life: u8,
}

/// A mock database that completes every call immediately.
struct Server(Mutex<State>, watch::Sender<Tree>);

impl Server {
    fn lock(&self) -> MutexGuard<'_, State> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn end(&self) {
        self.1.send_replace(Tree::Ending { how: "a test".to_owned() });
    }
}

fn place(uuid: &str) -> Place {
    Place { uuid: uuid.to_owned(), path: "/main".to_owned(), ..Place::default() }
}

macro_rules! does {
    ($(fn $name:ident($($type:ty),*) -> $result:ty { $value:expr })*) => {
        $(async fn $name(&self $(, _: $type)*) -> Outcome<$result> { Ok($value) })*
    };
}

impl Database for Server {
    async fn load_record(&self) -> Outcome<Option<MemberRecord>> {
        Ok(self.lock().record.clone())
    }
    async fn save_record(&self, record: &MemberRecord) -> Outcome<()> {
        self.lock().record = Some(record.clone());
        Ok(())
    }
    async fn place(&self) -> Outcome<(Place, bool)> {
        Ok((place(self.lock().disk), true))
    }
    async fn start(&self, _: &StartMode, _: &ClusterSpec) -> Outcome<Started> {
        self.1.send_replace(Tree::Running);
        self.lock().life += 1;
        Ok(Started { guard: guard(self.lock().life), fencing: Fencing::PidNamespace })
    }
    fn tree(&self) -> watch::Receiver<Tree> {
        self.1.subscribe()
    }
    async fn prove_empty(&self) -> Outcome<Emptiness> {
        self.1.send_replace(Tree::None);
        Ok(Emptiness::Proven)
    }
    async fn seal(&self, _: Epoch, _: &ClusterSpec) -> Outcome<Position> {
        self.lock().sealed.clone()
    }
    async fn said_no_space(&self) -> Outcome<bool> {
        Ok(self.lock().no_room)
    }
    unwatched!();
    does! {
        fn save_run(&RunState) -> () { () }
        fn inspect() -> Data { Data::Present { system_id: SYSTEM } }
        fn reattach() -> std::result::Result<Attached, Emptiness> { Err(Emptiness::Assumed) }
        fn initialise(&ClusterSpec) -> SystemId { SYSTEM }
        fn arm(&GuardId, BootTime) -> () { () }
        fn kill() -> () { () }
        fn stop() -> () { () }
        fn follow(&FollowDuty, &ClusterSpec) -> () { () }
        fn promote(Epoch, &SyncConfig, &ClusterSpec) -> Lineage { Lineage::root(Epoch(1)) }
        fn confirm_sync(Epoch, &SyncConfig, bool, &ClusterSpec) -> i64 { 1 }
        fn open_writes(Epoch, &SyncConfig, &ClusterSpec) -> () { () }
        fn hand_over(&MemberName, &Asked) -> () { () }
        fn may_rewind(&FollowDuty) -> () { () }
        fn rewind(&FollowDuty, &ClusterSpec) -> Rewound { Rewound::Done }
        fn clone_from(&FollowDuty, &ClusterSpec, Progress) -> SystemId { SYSTEM }
        fn space_for_copy(&FollowDuty) -> CopySpace { CopySpace::default() }
        fn survey() -> Survey { roomy() }
        fn primary_position(&FollowDuty) -> (Epoch, Lsn) { (Epoch(2), Lsn(200)) }
        fn observe() -> Seen { Seen::Starting }
        fn maintain(&UpkeepDuty) -> Upkeep { Upkeep { restart: Some("a test".to_owned()), ..Upkeep::default() } }
    }
}

fn roomy() -> Survey {
    let space = Space { free_bytes: 1 << 40, total_bytes: 1 << 41, inodes: None };
    let disks = Disks { data: Some(space), ..Disks::default() };
    Survey { disks, data_path: "/main".to_owned(), ..Survey::default() }
}

/// Member `a` in a cluster whose primary is `b`, in epoch 2.
struct World {
    bench: Bench,
    database: Arc<Server>,
    shared: Arc<Shared<Server, BootClock>>,
    _stop: watch::Sender<bool>,
}

type OneWorker = fixture::OneWorker<Server>;

impl World {
    fn new() -> (Self, OneWorker) {
        let bench = Bench::active("b a", 1);
        let position = Position {
            wal_epoch: Epoch(1),
            lsn: Lsn(100),
            lineage: Lineage::root(Epoch(1)),
            unreadable: None,
        };
        let state =
            State { sealed: Ok(position), disk: "old", record: None, no_room: false, life: b'a' };
        let database = Arc::new(Server(Mutex::new(state), watch::Sender::new(Tree::None)));
        let Surroundings { shared, known, stop, mut worker } =
            surround(bench.state(), database.clone());
        {
            let inner = &mut *shared.lock();
            inner.record.system_id = Some(SYSTEM);
            (inner.data, inner.loaded) = (Data::Present { system_id: SYSTEM }, true);
        }
        worker.register_at = shared.clock.now().plus(Duration::from_secs(3600));
        let clusters = [(cluster(), Arc::new(bench.state().clone()))].into();
        known.take(Snapshot { index: 1, clusters, ..Snapshot::default() });
        (Self { bench, database, shared, _stop: stop }, worker)
    }

    /// Starts the server in sealed mode, without completing the seal.
    async fn started() -> (Self, OneWorker) {
        let (world, mut worker) = Self::new();
        world.start(&mut worker).await;
        (world, worker)
    }

    async fn start(&self, worker: &mut OneWorker) {
        let mode = StartMode::Sealed { promise: Epoch(2) };
        worker.start(mode, Epoch(2), self.bench.state()).await.unwrap();
        // No current action, so nothing interrupts the work.
        worker.doing = None;
    }

    /// Simulates an unexpected exit and lets the worker confirm that the process tree is gone.
    async fn end(&self, worker: &mut OneWorker) {
        self.database.end();
        worker.step().await;
        assert_eq!(self.shared.lock().process, Process::Down);
    }
}

#[tokio::test]
async fn what_is_wrong_with_a_server_is_not_said_of_the_next() {
    let (world, mut worker) = World::started().await;
    for concern in ["settings", "maintenance", "handover"] {
        world.shared.problem(concern, Some("a test".to_owned()));
    }
    world.end(&mut worker).await;
    let problems = world.shared.lock().problems.clone();
    assert_eq!(problems.keys().collect::<Vec<_>>(), [&"end"]);
}

#[tokio::test]
async fn want_of_room_is_told_of_a_server_that_ran() {
    let (world, mut worker) = World::started().await;
    worker.seal(Epoch(2), world.bench.state()).await.unwrap();
    world.database.lock().no_room = true;
    world.end(&mut worker).await;
    let look = survey::run::<BootRuntime, _, _>(world.shared.clone());
    assert!(BootRuntime::timeout(Duration::from_millis(50), look).await.is_err());
    let alarms = world.shared.lock().alarms.clone();
    assert!(alarms.keys().any(|(code, _)| *code == AlarmCode::SpaceCritical), "{alarms:?}");
}

#[tokio::test]
async fn a_server_has_its_own_time_to_be_sealed() {
    let (world, mut worker) = World::started().await;
    world.shared.lock().record.data = DataMark::Copied { source: Epoch(1), until: None };
    world.database.lock().sealed = Err(Error::Failed("a test".to_owned()));
    let state = world.bench.state();
    assert!(worker.seal(Epoch(2), state).await.is_err());
    // Pretend that the seal started long ago.
    worker.running.sealing.as_mut().unwrap().since = BootTime::default();
    world.end(&mut worker).await;
    world.start(&mut worker).await;
    assert!(worker.seal(Epoch(2), state).await.is_err());
    let inner = world.shared.lock();
    assert!(matches!(inner.process, Process::Sealed { .. }) && !inner.symptoms.unstartable);
}

#[tokio::test]
async fn data_that_a_server_has_started_from_is_not_given_up() {
    let (world, mut worker) = World::started().await;
    world.shared.lock().symptoms.unstartable = true;
    worker.seal(Epoch(2), world.bench.state()).await.unwrap();
    assert!(!world.shared.lock().symptoms.unstartable);
}

#[tokio::test]
async fn a_copy_is_not_blamed_for_the_data_before_it() {
    let (world, mut worker) = World::new();
    world.shared.lock().symptoms.astray = 1;
    let spec = world.bench.state().spec.clone();
    worker.clone_from(&follow_duty(2), &spec).await.unwrap();
    assert_eq!(world.shared.lock().symptoms.astray, 0);
}

#[tokio::test]
async fn a_volume_is_known_that_was_mounted_between_two_starts() {
    let (world, mut worker) = World::started().await;
    worker.keep_record(world.bench.state()).await;
    assert_eq!(world.shared.lock().record.place, Some(place("old")));
    world.end(&mut worker).await;
    world.database.lock().disk = "new";
    world.start(&mut worker).await;
    worker.keep_record(world.bench.state()).await;
    // Otherwise an empty mount point would look like the volume of deleted data.
    assert_eq!(world.shared.lock().record.place, Some(place("new")));
}

#[tokio::test]
async fn a_restart_that_does_not_help_is_not_made_without_a_pause() {
    let (world, mut worker) = World::new();
    for _ in 0..20 {
        worker.step().await;
    }
    let inner = world.shared.lock();
    assert!(matches!(inner.process, Process::Following { .. }), "{:?}", inner.process);
    let restarts = inner.notices.iter().filter(|n| n.code == NoticeCode::SettingsRepaired);
    assert_eq!(restarts.count(), 1);
}

#[tokio::test]
async fn a_failed_attempt_to_make_data_is_not_said_of_a_server_that_runs() {
    let (world, mut worker) = World::new();
    world.shared.lock().busy = Some(Condition::BootstrapFailed { why: "a test".to_owned() });
    world.start(&mut worker).await;
    assert_eq!(world.shared.lock().busy, None);
}

#[tokio::test]
async fn foreign_wal_is_not_forgotten_over_a_stop() {
    let (world, mut worker) = World::started().await;
    world.shared.lock().symptoms.distrusted = Some((None, "a test".to_owned()));
    worker.stop_server().await.unwrap();
    worker.step().await;
    assert_eq!(world.shared.lock().record.data, DataMark::Foreign);
}

#[tokio::test]
async fn a_primary_whose_data_is_not_trusted_claims_no_lease() {
    let (world, mut worker) = World::started().await;
    worker.seal(Epoch(2), world.bench.state()).await.unwrap();
    worker.accept(Epoch(3)).await.unwrap();
    worker.disown_data("a test").await.unwrap();
    assert_eq!(world.shared.lock().life.claim, None);
    worker.step().await;
    assert_eq!(world.shared.lock().record.ended, Epoch(3));
}

/// Gives the member the record and the empty data directory left by a removed cluster.
fn remove_cluster(world: &World) {
    let inner = &mut *world.shared.lock();
    inner.record.system_id = Some(SystemId(9));
    inner.data = Data::Empty;
}

#[tokio::test]
async fn a_cluster_that_is_made_anew_counts_from_the_beginning() {
    let (world, mut worker) = World::new();
    remove_cluster(&world);
    {
        let inner = &mut *world.shared.lock();
        inner.past.primary_end = Some((Epoch(7), Lsn(7000)));
        inner.past.hooked = Some(Epoch(2));
        inner.past.role_ended = Some((Role::Stopped, Epoch(2)));
        inner.past.reloaded = Some(Reloaded { operation: 9, problem: String::new() });
    }
    worker.forget_another_life(world.bench.state()).await;
    let inner = world.shared.lock();
    assert_eq!((inner.past.primary_end, inner.past.role_ended), (None, None));
    assert_eq!((&inner.past.reloaded, inner.past.hooked), (&None, None));
}

#[tokio::test]
async fn a_lease_of_a_removed_cluster_is_not_in_the_way_of_the_next() {
    let (world, mut worker) = World::started().await;
    worker.accept(Epoch(7)).await.unwrap();
    let renew = async || {
        let (epoch, guard) = world.shared.lock().life.claim.clone().unwrap();
        let claim = Claim { cluster: cluster(), member: m("a"), guard, epoch };
        let (now, timing) = (world.shared.clock.now(), Timing::default());
        let renewal = Renewal::Acknowledged;
        renew::take_answer::<BootRuntime, _, _>(&world.shared, &claim, renewal, now, &timing).await;
        world.shared.lock().life.lease.map(|lease| lease.epoch)
    };
    assert_eq!(renew().await, Some(Epoch(7)));
    world.end(&mut worker).await;
    remove_cluster(&world);
    worker.forget_another_life(world.bench.state()).await;
    world.start(&mut worker).await;
    worker.accept(Epoch(2)).await.unwrap();
    assert_eq!(renew().await, Some(Epoch(2)));
}

#[tokio::test]
async fn data_is_taken_over_again_in_another_life_of_the_cluster() {
    let (world, mut worker) = World::new();
    {
        let record = &mut world.shared.lock().record;
        (record.held, record.ended, record.life) = (Epoch(1), Epoch(1), 1);
    }
    let mut state = world.bench.state().clone();
    for (life, tried) in [(1, false), (2, true)] {
        state.adopted = Some(Adopted {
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
        let busy = world.shared.lock().busy.clone();
        assert_eq!(matches!(busy, Some(Condition::BootstrapFailed { .. })), tried, "{busy:?}");
    }
}

#[tokio::test]
async fn data_that_was_in_the_way_is_not_told_of_once_it_is_gone() {
    let (world, mut worker) = World::new();
    world.shared.lock().data = Data::Present { system_id: SystemId(9) };
    worker.step().await;
    let is_told = |text: &String| text.contains("move it away");
    assert!(world.shared.lock().problems.values().any(is_told));
    // The cluster's own data is present now.
    worker.step().await;
    let inner = world.shared.lock();
    assert!(!inner.problems.values().any(is_told) && inner.process != Process::Down);
}

#[tokio::test]
async fn an_action_that_is_not_asked_for_any_more_has_not_failed() {
    let (world, mut worker) = World::started().await;
    worker.seal(Epoch(2), world.bench.state()).await.unwrap();
    world.shared.problem("action", Some("a test".to_owned()));
    let nothing = Action::Nothing { why: "a test" };
    worker.carry_out(nothing, world.bench.state(), &Snapshot::default()).await;
    assert_eq!(world.shared.lock().problems.get("action"), None);
}

#[tokio::test]
async fn the_hook_after_a_bootstrap_runs_for_each_cluster() {
    let (world, mut worker) = World::new();
    {
        let inner = &mut *world.shared.lock();
        (inner.past.bootstrap_hook_ran, inner.past.bootstrap_hook_done) = (true, true);
    }
    worker.initialise(world.bench.state()).await;
    let inner = world.shared.lock();
    assert!(!inner.past.bootstrap_hook_ran && !inner.past.bootstrap_hook_done);
}
