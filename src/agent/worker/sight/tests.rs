//! Tests of a data directory that changes while no server runs on it.

use std::collections::BTreeSet;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use quorate_domain::command::Change;
use quorate_domain::desired::FollowDuty;
use quorate_domain::fixture::{Bench, SYSTEM, cluster, follow_duty, m, sealed};
use quorate_domain::lineage::Lineage;
use quorate_domain::place::Part;
use quorate_domain::state::{CloseReason, ClusterSpec, SynchronousMode};
use quorate_domain::sync::SyncConfig;
use quorate_host::clock::BootClock;
use quorate_host::watch;
use quorate_types::{BootTime, GuardId, Lsn, MemberName};

use super::*;
use crate::driver::{
    Asked, Attached, CopySpace, Emptiness, Position, Progress, Rewound, RunState, Seen, StartMode,
    Started, Survey, Tree, Upkeep, UpkeepDuty,
};
use crate::poll::{Known, Snapshot};
use crate::shared::Shared;
use crate::worker::fixture::{self, Surroundings, surround, unwatched};

type Outcome<T> = std::result::Result<T, Error>;

/// Simulated contents of the member's disks.
#[derive(Clone)]
struct Disk {
    data: Data,
    place: &'static str,
    record: Option<MemberRecord>,
    prepared: Outcome<Option<String>>,
    rewound: Outcome<Rewound>,
    made: u32,
    parts: Vec<Part>,
}

struct Disks(Mutex<Disk>, watch::Sender<Tree>);

impl Disks {
    fn lock(&self) -> MutexGuard<'_, Disk> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

fn place(uuid: &str) -> Place {
    Place { uuid: uuid.to_owned(), path: "/main".to_owned(), ..Place::default() }
}

macro_rules! no {
    ($(fn $name:ident($($type:ty),*) -> $result:ty;)*) => {
        $(async fn $name(&self $(, _: $type)*) -> Outcome<$result> {
            Err(Error::Failed("no test asks for it".to_owned()))
        })*
    };
}

impl Database for Disks {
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
    async fn inspect(&self) -> Outcome<Data> {
        Ok(self.lock().data.clone())
    }
    async fn place(&self) -> Outcome<(Place, bool)> {
        let disk = self.lock();
        Ok((place(disk.place), !matches!(disk.data, Data::Unknown | Data::Empty)))
    }
    async fn parts(&self) -> Outcome<Vec<Part>> {
        Ok(self.lock().parts.clone())
    }
    async fn reattach(&self) -> Outcome<std::result::Result<Attached, Emptiness>> {
        Ok(Err(Emptiness::Assumed))
    }
    fn record_path(&self) -> String {
        "/own/member.json".to_owned()
    }
    async fn initialise(&self, _: &ClusterSpec) -> Outcome<SystemId> {
        self.lock().made += 1;
        Err(Error::Failed("a test".to_owned()))
    }
    async fn may_rewind(&self, _: &FollowDuty) -> Outcome<()> {
        Ok(())
    }
    async fn prepare_rewind(&self, _: &FollowDuty) -> Outcome<Option<String>> {
        self.lock().prepared.clone()
    }
    async fn rewind(&self, _: &FollowDuty, _: &ClusterSpec) -> Outcome<Rewound> {
        self.lock().rewound.clone()
    }
    fn tree(&self) -> watch::Receiver<Tree> {
        self.1.subscribe()
    }
    unwatched!();
    no! {
        fn start(&StartMode, &ClusterSpec) -> Started;
        fn arm(&GuardId, BootTime) -> ();
        fn kill() -> ();
        fn stop() -> ();
        fn prove_empty() -> Emptiness;
        fn seal(Epoch, &ClusterSpec) -> Position;
        fn follow(&FollowDuty, &ClusterSpec) -> ();
        fn promote(Epoch, &SyncConfig, &ClusterSpec) -> Lineage;
        fn confirm_sync(Epoch, &SyncConfig, bool, &ClusterSpec) -> i64;
        fn open_writes(Epoch, &SyncConfig, &ClusterSpec) -> ();
        fn hand_over(&MemberName, &Asked) -> ();
        fn clone_from(&FollowDuty, &ClusterSpec, Progress) -> SystemId;
        fn space_for_copy(&FollowDuty) -> CopySpace;
        fn survey() -> Survey;
        fn said_no_space() -> bool;
        fn primary_position(&FollowDuty) -> (Epoch, Lsn);
        fn observe() -> Seen;
        fn maintain(&UpkeepDuty) -> Upkeep;
    }
}

type OneWorker = fixture::OneWorker<Disks>;

/// Member `a` and its simulated disks.
struct World {
    bench: Bench,
    database: Arc<Disks>,
    shared: Arc<Shared<Disks, BootClock>>,
    known: Known,
    index: u64,
    level: Level,
    _stop: watch::Sender<bool>,
}

impl World {
    fn new(bench: Bench, record: MemberRecord, data: Data) -> (Self, OneWorker) {
        let state = bench.state();
        // Data that has not been inspected is simulated as an empty directory.
        let there = if data == Data::Unknown { Data::Empty } else { data.clone() };
        let disk = Disk {
            data: there,
            place: "new",
            record: Some(record.clone()),
            prepared: Ok(None),
            rewound: Ok(Rewound::Done),
            made: 0,
            parts: Vec::new(),
        };
        let database = Arc::new(Disks(Mutex::new(disk), watch::Sender::new(Tree::None)));
        let Surroundings { shared, known, stop, mut worker } = surround(state, database.clone());
        {
            let mut inner = shared.lock();
            (inner.record, inner.data, inner.loaded) = (record, data, true);
        }
        // There is no control plane to register with.
        worker.register_at = shared.clock.now().plus(Duration::from_secs(3600));
        let mut world =
            Self { bench, database, shared, known, index: 0, level: Level::FIRST, _stop: stop };
        world.publish(&[]);
        (world, worker)
    }

    /// Delivers the committed state and the system identifiers of removed clusters to the agent.
    fn publish(&mut self, former: &[SystemId]) {
        self.index += 1;
        let clusters = [(cluster(), Arc::new(self.bench.state().clone()))].into();
        let former: BTreeSet<SystemId> = former.iter().copied().collect();
        let former = [(cluster(), former)].into();
        let (index, level) = (self.index, self.level);
        self.known.take(Snapshot { index, clusters, former, level, ..Snapshot::default() });
    }

    fn data(&self) -> Data {
        self.shared.lock().data.clone()
    }

    fn record(&self) -> MemberRecord {
        self.shared.lock().record.clone()
    }

    fn problem(&self) -> String {
        self.shared.lock().problems.get(CONCERN).cloned().unwrap_or_default()
    }
}

/// Returns the record of a former primary whose data volume is missing.
fn of(system_id: SystemId) -> MemberRecord {
    let mut record = MemberRecord::new(cluster(), m("a"));
    record.system_id = Some(system_id);
    (record.promised, record.held, record.ended) = (Epoch(7), Epoch(7), Epoch(7));
    record.place = Some(place("old"));
    record
}

fn new_cluster() -> Bench {
    Bench::registered("a b", SynchronousMode::Quorum, 1)
}

const OLD: SystemId = SystemId(9);

#[tokio::test]
async fn data_of_a_removed_cluster_is_not_waited_for() {
    let (mut world, mut worker) = World::new(new_cluster(), of(OLD), Data::Unknown);
    worker.step().await;
    assert_eq!(world.data(), Data::Unknown, "nothing says that it is of another cluster");
    assert!(world.problem().contains("remove /own/member.json"), "{}", world.problem());
    world.publish(&[OLD]);
    worker.step().await;
    assert_eq!((world.data(), world.problem()), (Data::Empty, String::new()));

    // Another member has initialized the new cluster, so promises to the old one are void.
    let (world, mut worker) = World::new(Bench::active("b a", 1), of(OLD), Data::Unknown);
    worker.step().await;
    assert_eq!((world.data(), world.record().promised), (Data::Empty, Epoch(0)));
}

#[tokio::test]
async fn to_remove_the_record_says_that_the_data_is_gone() {
    let (world, mut worker) = World::new(new_cluster(), of(OLD), Data::Unknown);
    world.database.lock().record = None;
    worker.step().await;
    assert_eq!((world.data(), world.record().promised), (Data::Empty, Epoch(0)));
    assert!(world.database.lock().record.is_some());
}

const UNKNOWN: DataMark = DataMark::Copied { source: Epoch(0), until: None };

#[tokio::test]
async fn data_that_is_restored_after_its_record_was_removed_counts_for_nothing() {
    let (world, mut worker) = World::new(Bench::active("b a", 1), of(SYSTEM), Data::Unknown);
    world.database.lock().record = None;
    worker.look_again(&Desired::Sealed { promise: Epoch(8) }).await;
    assert_eq!((world.data(), world.record().data), (Data::Empty, DataMark::Intact));
    // Stop the agent, mount last night's volume, and start the agent.
    let present = Data::Present { system_id: SYSTEM };
    world.database.lock().data = present.clone();
    worker.reattach().await.unwrap();
    assert_eq!((world.data(), world.record().data), (present, UNKNOWN));
    assert_eq!(world.database.lock().record, Some(world.record()));
}

#[tokio::test]
async fn data_that_ran_under_a_record_without_its_name_goes_on_to_count() {
    let present = Data::Present { system_id: SYSTEM };
    let released = MemberRecord { promised: Epoch(4), ..MemberRecord::new(cluster(), m("a")) };
    let (world, mut worker) = World::new(Bench::active("b a", 1), released, present);
    worker.reattach().await.unwrap();
    let record = world.record();
    assert_eq!((record.data, record.system_id), (DataMark::Intact, Some(SYSTEM)));
    assert_eq!(world.database.lock().record, Some(record));
}

#[tokio::test]
async fn data_that_has_lost_a_tablespace_is_not_whole_after_a_restart() {
    let space = |uuid: &str, holds| Part {
        dir: "/space".to_owned(),
        place: place(uuid),
        wal: false,
        holds,
    };
    let record = MemberRecord { parts: vec![space("disk", true).known()], ..of(SYSTEM) };
    let (world, mut worker) = World::new(Bench::active("b a", 1), record, Data::Unknown);
    {
        let disk = &mut *world.database.lock();
        (disk.data, disk.record) = (Data::Present { system_id: SYSTEM }, None);
        disk.parts = vec![space("root", false)];
    }
    worker.look_again(&Desired::Sealed { promise: Epoch(8) }).await;
    assert_eq!(world.data(), Data::Incomplete);
    world.database.lock().parts = vec![space("new disk", false)];
    worker.reattach().await.unwrap();
    let record = world.record();
    assert_eq!((record.data, record.may_be_whole()), (DataMark::Replacing, false));
}

#[tokio::test]
async fn released_controllers_hear_that_data_counts_by_the_operators_word() {
    let sealed_for = Desired::Sealed { promise: Epoch(3) };
    for (level, target, counts) in [
        (Level::FIRST, Some("a"), true),
        (Level::FIRST, Some("b"), false),
        (Level::SECOND, Some("a"), false),
        (Level::FIRST, None, false),
    ] {
        let mut bench = Bench::active("b a", 1);
        bench.close(CloseReason::LeaseLost, false);
        let older = DataMark::Copied { source: Epoch(2), until: None };
        let record = MemberRecord { data: older, ..of(SYSTEM) };
        let (mut world, mut worker) =
            World::new(bench, record, Data::Present { system_id: SYSTEM });
        let position = Some(sealed("a", 3, 2, 100));
        world.shared.lock().process = Process::Sealed { promise: Epoch(3), position };
        worker.offer_data(world.bench.state(), &sealed_for).await.unwrap();
        assert_eq!(world.record().data, older, "nobody has accepted loss");

        let (expect_epoch, target) = (Epoch(2), target.map(m));
        let by = "test".to_owned();
        world.bench.ok(Change::StartFailover { expect_epoch, target, accept_data_loss: true, by });
        world.level = level;
        world.publish(&[]);
        worker.offer_data(world.bench.state(), &sealed_for).await.unwrap();
        assert_eq!(world.record().data == DataMark::Intact, counts, "{level}");
        if world.bench.state().operation.as_ref().is_some_and(|op| wished(op).is_none()) {
            // No member with trusted data took over during the head start.
            if let Some((_, since)) = &mut world.shared.lock().past.word {
                *since = BootTime::default();
            }
            worker.offer_data(world.bench.state(), &sealed_for).await.unwrap();
            assert_eq!(world.record().data, DataMark::Intact);
        }
    }
}

#[tokio::test]
async fn data_that_comes_late_is_not_taken_for_what_was_made() {
    let nothing = MemberRecord::new(cluster(), m("a"));
    let (mut world, mut worker) = World::new(new_cluster(), nothing, Data::Empty);
    worker.step().await;
    let restored = Data::Present { system_id: OLD };
    world.database.lock().data = restored.clone();
    worker.step().await;
    assert_eq!(world.data(), restored, "the leader hears of it, and makes none beside it");

    // The data appears after the leader was told that there is none.
    world.bench.ok(Change::BeginBootstrap { member: m("a") });
    world.publish(&[]);
    worker.step().await;
    assert_eq!((world.database.lock().made, world.data()), (0, Data::Unknown));
    assert!(world.problem().contains("has not made"), "{}", world.problem());
    world.database.lock().data = Data::Empty;
    worker.step().await;
    assert_eq!(world.database.lock().made, 1, "it was moved away");
    // The failed attempt left nothing, so data that appears now is not its own either.
    world.database.lock().data = restored;
    worker.step().await;
    assert_eq!((world.database.lock().made, world.data()), (1, Data::Unknown));
}

#[tokio::test]
async fn a_copy_is_not_made_over_a_volume_that_was_mounted_late() {
    let nothing = MemberRecord::new(cluster(), m("a"));
    let (world, mut worker) = World::new(Bench::active("b a", 1), nothing, Data::Empty);
    world.database.lock().data = Data::Present { system_id: OLD };
    worker.step().await;
    worker.step().await;
    let problems = world.shared.lock().problems.clone();
    assert!(problems.get("foreign").is_some_and(|p| p.contains("move it away")), "{problems:?}");
}

#[tokio::test]
async fn data_is_not_given_up_for_a_rewind_that_changed_nothing() {
    let record = MemberRecord { place: None, ..of(SYSTEM) };
    let present = Data::Present { system_id: SYSTEM };
    let (world, mut worker) = World::new(Bench::active("b a", 1), record.clone(), present.clone());
    let (duty, spec) = (follow_duty(8), world.bench.state().spec.clone());
    for error in [Error::NotReady("gone".to_owned()), Error::Failed("no room".to_owned())] {
        world.database.lock().prepared = Err(error);
        assert!(worker.rewind(&duty, &spec).await.is_err());
        assert_eq!(
            (world.record(), world.shared.lock().symptoms.rewind_failed),
            (record.clone(), false)
        );
    }
    // The primary changes while `pg_rewind` runs, and its effect is briefly unknown.
    world.database.lock().prepared = Ok(None);
    world.database.lock().rewound = Err(Error::NotReady("another primary".to_owned()));
    assert!(worker.rewind(&duty, &spec).await.is_err());
    assert_eq!(world.record().data, DataMark::Replacing);
    let wanted = Desired::Follow(duty.clone());
    world.database.lock().data = Data::Unknown;
    worker.look_for_data(&wanted).await;
    world.database.lock().data = present.clone();
    worker.look_for_data(&wanted).await;
    let kept = world.record();
    assert_eq!((kept.data, kept.held, world.data()), (DataMark::Intact, Epoch(7), present));
    assert_eq!(kept.promised, Epoch(8));

    // Once the rewind has started writing, the data is invalid.
    assert!(worker.rewind(&duty, &spec).await.is_err());
    world.database.lock().data = Data::Incomplete;
    worker.look_for_data(&wanted).await;
    assert_eq!((world.record().data, world.data()), (DataMark::Replacing, Data::Incomplete));
}
