//! Tests the check of where a logical consumer resumes after a failover.

use std::future::poll_fn;
use std::sync::{Arc, Mutex, OnceLock};
use std::task::Poll;

use quorate_agent::driver::{
    DataStorage, Maintenance, MaintenanceInput, Monitoring, PrimaryRole, ProcessControl,
    ProcessTree, StandbyRole, StartMode, StillRequested,
};
use quorate_domain::member::desired::{StandbyDuty, Upstream};
use quorate_domain::member::logical_slots::{ConsumerCheck, CopyRecord, WalGap};
use quorate_domain::protocol::lineage::{Lineage, LineageEntry};
use quorate_domain::state::ClusterSpec;
use quorate_harness::postgres_program;
use quorate_postgres::sql::session::SqlSession;
use quorate_types::{Epoch, Lsn};
use tokio::process::{Child, Command};

use super::faults::{FrozenProcess, find_pid};
use super::harness::*;
use super::upgrade_check;

const UNVERIFIED: &str = "feed has a consumer that may have missed rows";
const INSERT: &str = "INSERT INTO public.t VALUES (2)";

fn logical_spec() -> ClusterSpec {
    let mut spec = ClusterSpec { failover_slots: true, ..spec() };
    spec.parameters.insert("wal_level".into(), "logical".into());
    spec
}

/// Returns the check for a history in which epoch 3 began with a failover, and later ones with a
/// switchover.
fn check(lineage: &Lineage) -> ConsumerCheck {
    let is_failover = |fork: &LineageEntry| fork.epoch == Epoch(3);
    ConsumerCheck {
        lossy_forks: lineage.0.iter().copied().filter(is_failover).collect(),
        switchover: lineage.last().filter(|fork| !is_failover(fork)),
        is_native_only: false,
    }
}

/// Starts the stopped server and promotes it, but does not enable writes.
async fn promote(a: &DriverMember, epoch: u64) -> Lineage {
    a.prove_stopped().await;
    let (sync, spec) = (sync_config(epoch, &[]), logical_spec());
    let sealed = StartMode::Sealed { promise: Epoch(epoch) };
    let guard = a.db.start(&sealed, &spec).await.unwrap().guard;
    a.seal(epoch).await;
    a.arm(&guard).await;
    retry_until_ready("promote", || a.db.promote(Epoch(epoch), &sync, &spec)).await
}

/// Enables writes, and makes one commit that the consumer needs.
async fn open(a: &DriverMember, epoch: u64, check: &ConsumerCheck) {
    let (sync, spec) = (sync_config(epoch, &[]), logical_spec());
    retry_until_ready("confirm", || a.db.confirm_sync(Epoch(epoch), &sync, false, &spec)).await;
    a.db.await_consumers(check, false).await.unwrap();
    retry_until_ready("open", || a.db.open_writes(Epoch(epoch), &sync, &spec)).await;
    a.session().query(INSERT).await.unwrap();
}

/// Promotes the stopped server again, without the files and the memory of its daemon.
async fn succeed(a: DriverMember, epoch: u64) -> (DriverMember, Lineage) {
    let lineage = promote(&a, epoch).await;
    _ = std::fs::remove_file(a.settings.state_dir.join("logical-slots.json"));
    (crash_daemon(a).await, lineage)
}

async fn switch_over(a: DriverMember, epoch: u64) -> DriverMember {
    a.db.stop().await.unwrap();
    let (a, lineage) = succeed(a, epoch).await;
    open(&a, epoch, &check(&lineage)).await;
    a
}

/// Returns a new primary with the slot `feed`, and one commit that its consumer needs.
async fn promoted(env: &DriverEnv) -> DriverMember {
    promoted_with(env, "").await.0
}

async fn promoted_with(env: &DriverEnv, slot_options: &str) -> (DriverMember, Lineage) {
    let (a, ..) = first_primary(env).await;
    a.db.stop().await.unwrap();
    let lineage = promote(&a, 3).await;
    a.value(&format!("pg_create_logical_replication_slot('feed', 'test_decoding'{slot_options})"))
        .await;
    let is_native_only = !slot_options.is_empty();
    open(&a, 3, &ConsumerCheck { is_native_only, ..check(&lineage) }).await;
    (a, lineage)
}

/// Consumes all changes with an SQL function, which shows no requested LSN.
async fn advance(a: &DriverMember) -> String {
    a.value("(pg_replication_slot_advance('feed', pg_current_wal_flush_lsn())).end_lsn").await
}

/// Starts a consumer, and gives it a commit to confirm.
async fn resume_at(a: &DriverMember, lsn: &str, options: &str) -> Child {
    let login = a.settings.keyring.logins.active().superuser.clone();
    let consumer = Command::new(postgres_program("pg_recvlogical"))
        .args(["--start", "--no-loop", "--slot=feed", "--dbname=postgres", "--file=/dev/null"])
        .args(["--status-interval=1", "--fsync-interval=1", "--host=127.0.0.1", "--startpos", lsn])
        .args([format!("--port={}", a.settings.port), format!("--username={}", login.user())])
        .env("PGPASSWORD", login.password().reveal())
        .env("PGOPTIONS", options)
        .kill_on_drop(true)
        .spawn()
        .unwrap();
    a.wait_until("(SELECT active FROM pg_replication_slots WHERE slot_name = 'feed')").await;
    a.session().query(INSERT).await.unwrap();
    consumer
}

fn duty() -> MaintenanceInput {
    MaintenanceInput { spec: logical_spec(), active: true, ..maintenance_duty(&[]) }
}

async fn await_alarm(a: &DriverMember, text: &str) {
    await_alarm_with(a, &duty(), text).await;
}

async fn crash_daemon(a: DriverMember) -> DriverMember {
    let settings = a.settings.clone();
    drop(a);
    let a = DriverMember::new(settings).await;
    a.db.reattach().await.unwrap().expect("the server is running");
    a
}

/// Restarts the daemon of a primary that accepts writes.
async fn restart_daemon(a: DriverMember, lineage: &Lineage) -> DriverMember {
    let a = crash_daemon(a).await;
    a.db.await_consumers(&check(lineage), true).await.unwrap();
    a
}

async fn await_alarm_with(a: &DriverMember, duty: &MaintenanceInput, text: &str) {
    eventually(text, || async {
        a.db.observe().await.unwrap();
        let alarms = retry_until_ready("maintain", || a.db.maintain(duty)).await.alarms;
        alarms.iter().any(|alarm| alarm.text.contains(text)).then_some(())
    })
    .await;
}

async fn assert_no_alarm(a: &DriverMember) {
    a.db.observe().await.unwrap();
    let duty = duty();
    let alarms = retry_until_ready("maintain", || a.db.maintain(&duty)).await.alarms;
    assert!(alarms.iter().all(|alarm| !alarm.text.contains("feed")), "{alarms:?}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn consumer_that_is_ahead_is_stopped_after_a_daemon_crash() {
    let env = DriverEnv::new();
    let (a, lineage) = promoted_with(&env, "").await;
    let ahead = a.value("pg_current_wal_flush_lsn()").await;
    let a = crash_daemon(a).await;
    // The new daemon does not know that writes are enabled already.
    a.db.await_consumers(&check(&lineage), false).await.unwrap();
    a.db.observe().await.unwrap();
    let _consumer = resume_at(&a, &ahead, "").await;
    await_alarm(&a, "feed was dropped").await;
}

/// The check of the copies is repeated on the primary if it has timed out before the promotion.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn late_check_of_copies_terminates_an_abandoned_job_but_no_consumer() {
    let env = DriverEnv::new();
    let (a, lineage) = promoted_with(&env, "").await;
    // A temporary slot stays in use, like one that a job takes minutes to advance.
    let mut job = a.session();
    let hold = "SELECT pg_create_logical_replication_slot('held', 'test_decoding', true)";
    job.query(hold).await.unwrap();
    let _consumer = resume_at(&a, "0/0", "").await;
    let consumer_pid = "SELECT active_pid FROM pg_replication_slots WHERE slot_name = 'feed'";
    let before = a.value(consumer_pid).await;
    let usable = CopyRecord {
        floor: Some(Lsn(0)),
        protected_us: i64::MAX,
        ..CopyRecord::new(Lsn(u64::MAX))
    };
    let system_id = a.db.load_record().await.unwrap().unwrap().system_id;
    let file =
        serde_json::json!({ "system_id": system_id, "slots": { "feed": usable, "held": usable } });
    std::fs::write(a.settings.state_dir.join("logical-slots.json"), file.to_string()).unwrap();

    let a = restart_daemon(a, &lineage).await;
    a.wait_until("NOT EXISTS (SELECT FROM pg_replication_slots WHERE slot_name = 'held')").await;
    assert_eq!(a.value(consumer_pid).await, before);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn consumer_that_cannot_be_checked_raises_an_alarm() {
    let env = DriverEnv::new();
    let (a, lineage) = promoted_with(&env, "").await;
    let ahead = a.value("pg_current_wal_flush_lsn()").await;
    let _consumer = resume_at(&a, &ahead, "-c track_activities=off").await;
    await_alarm(&a, UNVERIFIED).await;
    let a = restart_daemon(a, &lineage).await;
    await_alarm(&a, UNVERIFIED).await;
    assert_eq!(a.value("(SELECT count(*) FROM pg_replication_slots WHERE active)").await, "1");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn consumer_that_resumed_unobserved_raises_an_alarm_and_keeps_its_slot() {
    let env = DriverEnv::new();
    let (a, lineage) = promoted_with(&env, "").await;
    let a = restart_daemon(a, &lineage).await;
    // This may be its second connection.
    let _consumer = resume_at(&a, &advance(&a).await, "").await;
    await_alarm(&a, UNVERIFIED).await;
    assert_eq!(a.value("(SELECT count(*) FROM pg_replication_slots WHERE active)").await, "1");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn consumer_that_resumes_at_its_slot_raises_no_alarm() {
    let env = DriverEnv::new();
    let a = promoted(&env).await;
    let slot = "FROM pg_replication_slots WHERE slot_name = 'feed'";
    let own = a.value(&format!("SELECT confirmed_flush_lsn {slot}")).await;
    let mut consumer = resume_at(&a, &own, "").await;
    let end = a.value("pg_current_wal_flush_lsn()").await;
    a.wait_until(&format!("SELECT confirmed_flush_lsn >= '{end}' {slot}")).await;
    assert_no_alarm(&a).await;
    consumer.kill().await.unwrap();
    // A switchover needs no check, so it does not matter that this request is not seen.
    let a = switch_over(a, 4).await;
    advance(&a).await;
    assert_no_alarm(&a).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn consumer_that_resumed_during_a_canceled_check_keeps_its_slot() {
    let env = DriverEnv::new();
    let a = promoted(&env).await;
    a.db.observe().await.unwrap();
    // The first poll completes an observation if this thread is preempted during its queries.
    eventually("an observation is canceled", || async {
        let mut canceled = Box::pin(a.db.observe());
        let poll = poll_fn(|context| Poll::Ready(canceled.as_mut().poll(context).is_pending()));
        poll.await.then_some(())
    })
    .await;
    let _consumer = resume_at(&a, &advance(&a).await, "").await;
    await_alarm(&a, UNVERIFIED).await;
    assert_eq!(a.value("(SELECT count(*) FROM pg_replication_slots WHERE active)").await, "1");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn consumer_is_checked_although_its_check_could_not_be_saved() {
    let env = DriverEnv::new();
    let (a, ..) = first_primary(&env).await;
    a.db.stop().await.unwrap();
    let lineage = promote(&a, 3).await;
    a.session().query("COMMENT ON TABLESPACE pg_default IS 'ours'").await.unwrap();
    open(&a, 3, &check(&lineage)).await;
    a.value("pg_create_logical_replication_slot('feed', 'test_decoding')").await;
    assert_no_alarm(&a).await;
    a.db.stop().await.unwrap();
    let lineage = promote(&a, 4).await;
    let failover = ConsumerCheck { lossy_forks: lineage.0[1..].to_vec(), ..Default::default() };
    let mut blocker = a.session();
    blocker.query("BEGIN; COMMENT ON TABLESPACE pg_default IS NULL").await.unwrap();
    open(&a, 4, &failover).await;
    let a = crash_daemon(a).await;
    blocker.query("ROLLBACK").await.unwrap();
    let _consumer = resume_at(&a, &advance(&a).await, "").await;
    a.db.await_consumers(&failover, true).await.unwrap();
    await_alarm(&a, UNVERIFIED).await;
    assert!(a.value("shobj_description(1663, 'pg_tablespace')").await.starts_with("ours quorate"));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn locked_or_latin1_comment_holds_up_no_promotion_and_is_kept() {
    let env = DriverEnv::new();
    let (a, ..) = first_primary(&env).await;
    a.db.stop().await.unwrap();
    let lineage = promote(&a, 3).await;
    open(&a, 3, &check(&lineage)).await;
    a.value("pg_create_logical_replication_slot('feed', 'test_decoding')").await;
    assert_no_alarm(&a).await;
    a.db.stop().await.unwrap();
    let lineage = promote(&a, 4).await;
    let failover = ConsumerCheck { lossy_forks: lineage.0[1..].to_vec(), ..Default::default() };
    let mut blocker = a.session();
    blocker.query("BEGIN; LOCK pg_shdescription").await.unwrap();
    open(&a, 4, &failover).await;
    blocker.query("ROLLBACK").await.unwrap();
    let _consumer = resume_at(&a, &advance(&a).await, "").await;
    a.db.await_consumers(&failover, true).await.unwrap();
    await_alarm(&a, UNVERIFIED).await;

    a.run_in_latin1(&["COMMENT ON TABLESPACE pg_default IS 'café'"]).await;
    a.db.stop().await.unwrap();
    let lineage = promote(&a, 5).await;
    open(&a, 5, &check(&lineage)).await;
    assert_eq!(a.value("left(shobj_description(1663, 'pg_tablespace'), 3)").await, "caf");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn consumer_that_is_ahead_is_stopped_on_a_renamed_slot() {
    let env = DriverEnv::new();
    let a = promoted(&env).await;
    let ahead = a.value("pg_current_wal_flush_lsn()").await;
    for (from, to) in [("feed", "interim"), ("interim", "feed")] {
        a.value(&format!("pg_copy_logical_replication_slot('{from}', '{to}')")).await;
        a.value(&format!("pg_drop_replication_slot('{from}')")).await;
        a.db.observe().await.unwrap();
    }
    let _consumer = resume_at(&a, &ahead, "").await;
    await_alarm(&a, "feed was dropped").await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn slot_that_waited_on_a_standby_raises_an_alarm_when_it_returns() {
    let env = DriverEnv::new();
    let (a, lineage) = promoted_with(&env, "").await;
    let b = env.member("b").await;
    b.clone_and_start(&a.follow_duty(3, &lineage)).await;
    b.wait_for_streaming(3).await;
    a.stop_for_switchover(&member("b")).await;
    b.db.stop().await.unwrap();
    let lineage = promote(&b, 4).await;
    b.value("pg_create_physical_replication_slot('quorate_a', true)").await;
    open(&b, 4, &ConsumerCheck::default()).await;
    a.prove_stopped().await;
    let following = StartMode::Following(b.follow_duty(4, &lineage));
    a.db.start(&following, &logical_spec()).await.unwrap();
    b.db.observe().await.unwrap();
    let duty = MaintenanceInput { peers: maintenance_duty(&["a"]).peers, ..duty() };
    retry_until_ready("maintain", || b.db.maintain(&duty)).await;
    a.wait_until("shobj_description(1663, 'pg_tablespace') !~ 'feed'").await;
    b.db.stop().await.unwrap();
    a.db.stop().await.unwrap();
    let (a, _) = succeed(a, 5).await;
    open(&a, 5, &ConsumerCheck::default()).await;
    // From version 16, PostgreSQL invalidates the slot if it loses catalog rows.
    match a.major() {
        ..16 => await_alarm(&a, UNVERIFIED).await,
        _ => assert_no_alarm(&a).await,
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn switchover_does_not_wait_for_a_subscribers_confirmation() {
    let env = DriverEnv::new();
    let (a, lineage) = promoted_with(&env, "").await;
    let b = env.member("b").await;
    b.clone_and_start(&a.follow_duty(3, &lineage)).await;
    b.wait_for_streaming(3).await;
    a.session().query("CREATE PUBLICATION p FOR TABLE public.t").await.unwrap();
    let (subscriber, ..) = init_primary(env.member("c").await).await;
    let login = a.settings.keyring.logins.active().superuser.clone();
    let (port, user, password) = (a.settings.port, login.user(), login.password().reveal());
    let subscribe = format!(
        "CREATE SUBSCRIPTION s CONNECTION 'host=127.0.0.1 port={port} dbname=postgres \
         user={user} password={password}' PUBLICATION p WITH (copy_data = false)"
    );
    subscriber.session().query(&subscribe).await.unwrap();
    let worker = "application_name = 's' AND state = 'streaming'";
    a.wait_until(&format!("EXISTS (SELECT FROM pg_stat_replication WHERE {worker})")).await;

    // The subscriber is current until the last check, and never confirms the commit after it.
    let (worker, frozen) = (find_pid(&subscriber, "worker for subscription"), OnceLock::new());
    let session = Mutex::new(a.session());
    let last_check: StillRequested = Arc::new(move || {
        frozen.get_or_init(|| FrozenProcess::new(worker));
        let mut session = session.lock().unwrap();
        let insert = || tokio::runtime::Handle::current().block_on(session.query(INSERT));
        tokio::task::block_in_place(insert).is_ok()
    });
    a.stop_for_switchover_with(&b.name, &["s".to_owned()].into(), &last_check).await;
    let tree = a.db.tree().borrow().clone();
    assert!(matches!(&tree, ProcessTree::Exiting { how } if how.contains("code 0")), "{tree:?}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn consumer_check_outlasts_an_administrators_comment() {
    let env = DriverEnv::new();
    let a = promoted(&env).await;
    assert_no_alarm(&a).await;
    a.session().query("COMMENT ON TABLESPACE pg_default IS 'ours'").await.unwrap();
    assert_no_alarm(&a).await;
    let lsn = advance(&a).await;
    let a = switch_over(a, 4).await;
    let _consumer = resume_at(&a, &lsn, "").await;
    await_alarm(&a, UNVERIFIED).await;
    assert!(a.value("shobj_description(1663, 'pg_tablespace')").await.starts_with("ours quorate"));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn upgrade_keeps_no_slot_whose_consumer_is_unchecked() {
    let env = DriverEnv::new();
    let (a, ..) = first_primary(&env).await;
    a.db.stop().await.unwrap();
    let lineage = promote(&a, 3).await;
    // Nothing is written to this database, so its slots have no unread changes.
    let mut idle = SqlSession::new(a.session().target().with_database("template1"), TEST_TIMEOUT);
    let create = |name| format!("SELECT pg_create_logical_replication_slot('{name}', 'pgoutput')");
    idle.query(&create("absent")).await.unwrap();
    open(&a, 3, &check(&lineage)).await;
    idle.query(&create("newer")).await.unwrap();
    drop(idle);

    let found = upgrade_check::check(&a, upgrade_check::scope(1, 99), &logical_spec()).await;
    let about_slots: Vec<_> = found.obstacles.iter().filter(|text| text.contains("slot")).collect();
    assert!(
        matches!(about_slots[..], [text] if text.contains("slot absent has a consumer")),
        "{about_slots:?}"
    );
    a.db.stop().await.unwrap();
    a.prove_stopped().await;
    let refused = a.db.slots_to_carry(false).await.unwrap_err().to_string();
    assert!(refused.contains("slot absent has a consumer"), "{refused}");
    let carried = a.db.slots_to_carry(true).await.unwrap();
    assert_eq!(Vec::from_iter(carried.iter().map(|slot| &slot.name)), ["newer"]);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn consumer_check_and_its_alarm_pass_to_later_primaries() {
    let env = DriverEnv::new();
    let a = promoted(&env).await;
    let lsn = advance(&a).await;
    let a = switch_over(a, 4).await;
    let mut consumer = resume_at(&a, &lsn, "").await;
    await_alarm(&a, UNVERIFIED).await;
    consumer.kill().await.unwrap();
    await_alarm(&switch_over(a, 5).await, UNVERIFIED).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn consumer_is_checked_after_a_switchover_without_a_shutdown_checkpoint() {
    let env = DriverEnv::new();
    let a = promoted(&env).await;
    let mut consumer = resume_at(&a, "0/0", "").await;
    assert_no_alarm(&a).await;
    consumer.kill().await.unwrap();
    a.wait_until("(SELECT NOT active FROM pg_replication_slots WHERE slot_name = 'feed')").await;
    advance(&a).await;
    a.session().query(INSERT).await.unwrap();
    a.session().query("CHECKPOINT").await.unwrap();
    a.db.kill().await.unwrap();
    let (a, lineage) = succeed(a, 4).await;
    open(&a, 4, &check(&lineage)).await;
    let ahead = a.value("pg_current_wal_flush_lsn()").await;
    let _consumer = resume_at(&a, &ahead, "").await;
    await_alarm(&a, "feed was dropped").await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn slot_in_a_database_with_a_latin1_name_raises_an_alarm() {
    let env = DriverEnv::new();
    let a = promoted(&env).await;
    a.session().query("CREATE DATABASE shop").await.unwrap();
    let mut shop = SqlSession::new(a.session().target().with_database("shop"), TEST_TIMEOUT);
    shop.query("SELECT pg_create_logical_replication_slot('sales', 'test_decoding')")
        .await
        .unwrap();
    drop(shop);
    a.run_in_latin1(&["ALTER DATABASE shop RENAME TO café"]).await;
    await_alarm(&a, "sales would be lost").await;
    let create = "CREATE DATABASE raw TEMPLATE template0 ENCODING SQL_ASCII LOCALE 'C'";
    a.session().query(create).await.unwrap();
    for database in ["postgres", "raw"] {
        let mut session =
            SqlSession::new(a.session().target().with_database(database), TEST_TIMEOUT);
        assert!(session.slot_listing().await.unwrap().logical.contains_key("feed"));
    }
}

/// Like [`promoted`], with a slot that PostgreSQL synchronizes. Returns `None` before version 17.
async fn promoted_with_native_slot(env: &DriverEnv) -> Option<(DriverMember, Lineage)> {
    let version = Command::new(postgres_program("postgres")).arg("-V").output().await.unwrap();
    if version.stdout.as_slice() < b"postgres (PostgreSQL) 17".as_slice() {
        return None;
    }
    Some(promoted_with(env, ", failover => true").await)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn consumer_of_a_native_slot_is_protected_too() {
    let env = DriverEnv::new();
    let Some((a, _)) = promoted_with_native_slot(&env).await else { return };
    let until = a.value("pg_current_wal_lsn() + 1000000").await;
    a.db.skip_wal(WalGap { until: until.parse().unwrap(), is_truncated: false }).await.unwrap();
    assert_eq!(a.value(&format!("pg_current_wal_insert_lsn() >= '{until}'")).await, "t");
    // The check is needed without `failover_slots` too.
    let duty = MaintenanceInput {
        spec: ClusterSpec { failover_slots: false, ..logical_spec() },
        ..duty()
    };
    retry_until_ready("maintain", || a.db.maintain(&duty)).await;
    a.db.observe().await.unwrap();
    let _consumer = resume_at(&a, &until, "").await;
    await_alarm_with(&a, &duty, "feed was dropped").await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn native_slot_that_nothing_holds_back_raises_an_alarm() {
    let env = DriverEnv::new();
    let Some((a, _)) = promoted_with_native_slot(&env).await else { return };
    let (sync, spec) =
        (Some(sync_config(3, &[])), ClusterSpec { failover_slots: false, ..logical_spec() });
    let duty = MaintenanceInput { sync, spec, active: true, ..maintenance_duty(&["b"]) };
    await_alarm_with(&a, &duty, "can miss rows after a failover: feed").await;
    a.value("pg_create_logical_replication_slot('plain', 'test_decoding')").await;
    await_alarm_with(&a, &duty, "can miss rows after a failover: feed, plain").await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn native_slot_that_would_not_advance_is_removed_at_startup() {
    let env = DriverEnv::new();
    let Some((a, lineage)) = promoted_with_native_slot(&env).await else { return };
    let (b, duty) = (env.member("b").await, a.follow_duty(3, &lineage));
    b.clone_and_start(&duty).await;
    let restart = async |duty: &StandbyDuty, spec: ClusterSpec| {
        b.db.stop().await.unwrap();
        b.prove_stopped().await;
        b.db.start(&StartMode::Following(duty.clone()), &spec).await.unwrap();
        b.wait_for_streaming(3).await;
    };
    let upstream = Some(Upstream { member: member("c"), address: a.address() });
    let cascading = StandbyDuty { upstream, ..duty.clone() };
    let copy = b.settings.layout.pgdata.join("pg_replslot/feed");
    b.wait_for_streaming(3).await;
    for (next, spec) in [(&duty, spec()), (&cascading, logical_spec())] {
        restart(&duty, logical_spec()).await;
        await_synchronized(&a, &b).await;
        // This tells the copy from one that is synchronized again.
        std::fs::write(copy.join("old"), "").unwrap();
        restart(&duty, logical_spec()).await;
        assert!(copy.join("old").exists());
        restart(next, spec).await;
        assert!(!copy.join("old").exists());
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn native_slot_of_a_standby_that_begins_to_cascade_raises_an_alarm() {
    let env = DriverEnv::new();
    let Some((a, lineage)) = promoted_with_native_slot(&env).await else { return };
    let (b, c, duty) = (env.member("b").await, env.member("c").await, a.follow_duty(3, &lineage));
    for standby in [&b, &c] {
        standby.clone_and_start(&duty).await;
        standby.wait_for_streaming(3).await;
    }
    b.db.stop().await.unwrap();
    b.prove_stopped().await;
    b.db.start(&StartMode::Following(duty.clone()), &logical_spec()).await.unwrap();
    b.wait_for_streaming(3).await;
    await_synchronized(&a, &b).await;
    let upstream = Some(Upstream { member: member("c"), address: c.address() });
    b.db.follow(&StandbyDuty { upstream, ..duty }, &logical_spec()).await.unwrap();
    let input = MaintenanceInput { spec: logical_spec(), ..maintenance_duty(&["a", "c"]) };
    await_alarm_with(&b, &input, "feed no longer advances").await;
}

async fn await_synchronized(primary: &DriverMember, standby: &DriverMember) {
    eventually("the slot is synchronized", || async {
        primary.value("txid_current()").await;
        primary.value("pg_log_standby_snapshot()").await;
        primary.value("pg_replication_slot_advance('feed', pg_current_wal_flush_lsn())").await;
        let sql = "EXISTS (SELECT FROM pg_replication_slots WHERE synced AND NOT temporary)";
        (standby.value(sql).await == "t").then_some(())
    })
    .await;
}
