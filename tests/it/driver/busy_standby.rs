//! Tests of states that only a busy cluster reaches, and that must cause no restart or re-clone.

use std::time::{Duration, Instant};

use quorate_agent::driver::{
    DataStorage, Error, Maintenance, Monitoring, PrimaryRole, RewindOutcome, StandbyRole, StartMode,
};
use quorate_harness::HangingDisk;
use quorate_postgres::sql::session::SqlSession;
use quorate_types::Epoch;

use super::faults::{FrozenProcess, find_pid};
use super::harness::*;

/// `pg_rewind` removes the WAL that its source no longer has, although replay begins there.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn rewind_keeps_the_wal_since_the_start_of_a_spread_checkpoint() {
    let env = DriverEnv::new();
    let (a, _, lineage) = first_primary(&env).await;
    let b = env.member("b").await;
    let guard = b.clone_and_start(&a.follow_duty(2, &lineage)).await;
    b.wait_for_streaming(2).await;
    let is_spread = "(SELECT checkpoint_lsn - redo_lsn > 16 << 20 FROM pg_control_checkpoint())";
    a.session().query("CREATE TABLE public.bulk (n int)").await.unwrap();
    eventually("a checkpoint spans several segments", || async {
        a.session().query("INSERT INTO public.bulk SELECT generate_series(1, 20000)").await.ok()?;
        (a.value(is_spread).await == "t").then_some(())
    })
    .await;
    a.session().query("INSERT INTO public.t VALUES (1)").await.unwrap();
    b.wait_until("(SELECT count(*) = 2 FROM public.t)").await;
    b.seal(3).await;
    a.session().query("INSERT INTO public.t VALUES (66)").await.unwrap();
    a.kill_and_prove().await;
    let lineage = b.promote_and_open(&guard, 3, &sync_config(3, &[])).await;
    b.session().checkpoint(TEST_TIMEOUT).await.unwrap();
    b.db.maintain(&maintenance_duty(&["a"])).await.unwrap();

    let duty = b.follow_duty(3, &lineage);
    assert_eq!(a.db.rewind(&duty, &spec()).await.unwrap(), RewindOutcome::Done);
    a.start(StartMode::Following(duty)).await;
    a.wait_for_streaming(3).await;
    assert_eq!(a.row_count("t").await, Some(2));
    assert_eq!(a.row_count("bulk").await, b.row_count("bulk").await);
}

/// Under load, the stream usually stops inside a record.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_standby_that_cannot_reconnect_is_not_restarted_for_an_incomplete_record() {
    let env = DriverEnv::new();
    let (a, _, lineage) = first_primary(&env).await;
    let b = env.member("b").await;
    b.clone_and_start(&a.follow_duty(2, &lineage)).await;
    b.wait_for_streaming(2).await;
    let (walsender, started) = (find_pid(&a, "walsender"), Instant::now());
    // In an open transaction, the WAL writer flushes only complete pages.
    let mut writer = a.session();
    writer.query("BEGIN").await.unwrap();
    let _holds_the_slot = loop {
        writer
            .query("SELECT pg_logical_emit_message(false, '', repeat('x', 2 << 20))")
            .await
            .unwrap();
        b.wait_until("pg_last_wal_receive_lsn() > pg_last_wal_replay_lsn()").await;
        let frozen = FrozenProcess::new(walsender);
        tokio::time::sleep(Duration::from_millis(500)).await;
        let status = b.session().standby_status().await.unwrap();
        if status.receive > status.replay {
            break frozen;
        }
        assert!(started.elapsed() < TEST_TIMEOUT, "the stream never stops inside a record");
    };
    b.wait_until("NOT EXISTS (SELECT FROM pg_stat_wal_receiver)").await;

    // A restart would be requested after 5 s.
    let started = Instant::now();
    while started.elapsed() < Duration::from_secs(8) {
        b.db.observe().await.unwrap();
        assert_eq!(b.db.maintain(&maintenance_duty(&[])).await.unwrap().restart, None);
        tokio::time::sleep(Duration::from_millis(200)).await;
    }
}

/// The agent kills a server after any other failure of a seal.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_seal_that_waits_for_the_disk_is_only_not_ready() {
    let env = DriverEnv::new();
    let (a, _, lineage) = first_primary(&env).await;
    let settings = env.settings("b");
    let mount = settings.layout.pgdata.clone();
    let Some(disk) = HangingDisk::mount(&mount.with_extension("image"), &mount) else {
        quorate_testkit::skip!("cannot mount a file system");
    };
    let b = DriverMember::new(settings).await;
    b.db.inspect().await.unwrap();
    b.clone_and_start(&a.follow_duty(2, &lineage)).await;
    b.wait_for_streaming(2).await;
    b.db.maintain(&maintenance_duty(&[])).await.unwrap();

    disk.freeze();
    let outcome = b.db.seal(Epoch(3), &spec()).await;
    disk.thaw();
    assert!(matches!(outcome, Err(Error::NotReady(_))), "{outcome:?}");
    assert_eq!(b.seal(3).await.wal_epoch, Epoch(2));
    b.kill_and_prove().await;
}

/// A subscriber copies a table through a walsender.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_walsender_in_a_transaction_does_not_hold_up_replay() {
    let env = DriverEnv::new();
    let (a, _, lineage) = first_primary(&env).await;
    let b = env.member("b").await;
    b.clone_and_start(&a.follow_duty(2, &lineage)).await;
    b.wait_for_streaming(2).await;
    let opened = SqlSession::open_as_walsender(b.session().target().clone(), TEST_TIMEOUT);
    let mut copy = opened.await.unwrap();
    copy.query("SET application_name = copy").await.unwrap();
    copy.query("BEGIN; TABLE public.t").await.unwrap();
    a.session().query("TRUNCATE public.t").await.unwrap();
    b.wait_until("EXISTS (SELECT FROM pg_locks WHERE NOT granted)").await;
    b.db.seal(Epoch(3), &spec()).await.unwrap();
}

/// A backend does not notice its termination during JIT compilation, or in some C functions. A
/// walsender may be waiting for the disk.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn clients_that_are_slow_to_exit_do_not_fail_a_promotion() {
    let env = DriverEnv::new();
    let (a, _, lineage) = first_primary(&env).await;
    a.session().query("CREATE DATABASE reports").await.unwrap();
    let b = env.member("b").await;
    let guard = b.clone_and_start(&a.follow_duty(2, &lineage)).await;
    b.wait_for_streaming(2).await;
    let mut reader = SqlSession::new(b.session().target().with_database("reports"), TEST_TIMEOUT);
    reader.query("SET application_name = report").await.unwrap();
    let frozen = FrozenProcess::new(find_pid(&b, " reports "));
    let c = env.member("c").await;
    b.session().create_slot("quorate_c", true).await.unwrap();
    c.clone_and_start(&a.follow_duty(2, &lineage)).await;
    c.follow(&b.follow_duty(2, &lineage)).await;
    b.wait_until("EXISTS (SELECT FROM pg_stat_replication WHERE state = 'streaming')").await;
    let walsender = FrozenProcess::new(find_pid(&b, "walsender"));
    a.kill_and_prove().await;
    b.seal(3).await;
    b.arm(&guard).await;
    let (config, spec) = (sync_config(3, &[]), spec());
    let thaw = async {
        tokio::time::sleep(Duration::from_secs(2)).await;
        drop(walsender);
    };
    // The agent does not retry a promotion.
    tokio::join!(b.db.promote(Epoch(3), &config, &spec), thaw).0.unwrap();

    drop(frozen);
    b.wait_until("NOT EXISTS (SELECT FROM pg_stat_activity WHERE datname = 'reports')").await;
}
