//! Tests the subscriptions of data that has gone back in time.

use std::net::TcpListener;

use quorate_agent::driver::{Maintenance, MaintenanceInput, PrimaryRole, ProcessControl};
use quorate_domain::state::alarm::AlarmCode;
use quorate_postgres::data_dir::stale_subscriptions;
use quorate_postgres::process::os_user::OsUser;
use quorate_postgres::sql::session::SqlSession;
use quorate_types::Epoch;

use super::harness::*;

const CREATE: &str = "CREATE SUBSCRIPTION feed CONNECTION 'host=/nonexistent' PUBLICATION p \
                      WITH (connect = false)";
const ENABLE: &str = "ALTER SUBSCRIPTION feed ENABLE";

/// Promotes the member again. Returns whether the subscription is enabled, and has an alarm.
async fn restart(a: &DriverMember, epoch: u64) -> (bool, bool) {
    a.db.stop().await.unwrap();
    a.prove_stopped().await;
    let (guard, sync) = (a.start_sealed(epoch).await, sync_config(epoch, &[]));
    a.seal(epoch).await;
    a.promote_and_open(&guard, epoch, &sync).await;
    let enabled =
        a.session().query("SELECT 1 FROM pg_subscription WHERE subenabled").await.unwrap();
    let duty = MaintenanceInput { sync: Some(sync), active: true, ..maintenance_duty(&[]) };
    let alarms = retry_until_ready("maintain", || a.db.maintain(&duty)).await.alarms;
    let alarm = alarms.iter().find(|alarm| alarm.code == AlarmCode::StaleSubscriptions);
    (!enabled.is_empty(), alarm.is_some_and(|alarm| alarm.text.ends_with("feed")))
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn stale_subscriptions_are_disabled_once_and_keep_their_alarm() {
    let env = DriverEnv::new();
    let (a, ..) = first_primary(&env).await;
    a.session().query(&format!("{CREATE}; {ENABLE}; DROP EXTENSION plpgsql")).await.unwrap();
    stale_subscriptions::mark(&a.settings.layout.pgdata, &OsUser::resolve(None).unwrap()).unwrap();
    assert_eq!(restart(&a, 3).await, (false, true));
    assert_eq!(restart(&a, 4).await, (false, true));
    a.session().query(ENABLE).await.unwrap();
    assert_eq!(restart(&a, 5).await, (true, false));
    a.session().query("ALTER SUBSCRIPTION feed DISABLE").await.unwrap();
    assert_eq!(restart(&a, 6).await, (false, false));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn stale_origins_of_extensions_keep_an_alarm_until_it_is_reset() {
    let env = DriverEnv::new();
    let (a, ..) = first_primary(&env).await;
    a.session().query("SELECT pg_replication_origin_create('pgl_feed')").await.unwrap();
    stale_subscriptions::mark(&a.settings.layout.pgdata, &OsUser::resolve(None).unwrap()).unwrap();
    assert_eq!(restart(&a, 3).await, (false, true));
    a.session().query("ALTER DATABASE postgres RESET quorate.stale_origins").await.unwrap();
    assert_eq!(restart(&a, 4).await, (false, false));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_stale_subscription_never_reaches_its_publisher() {
    let env = DriverEnv::new();
    let (a, ..) = first_primary(&env).await;
    let run = async |sql: &str| a.session().query(sql).await.unwrap();
    run("ALTER SYSTEM SET max_prepared_transactions = 1").await;
    restart(&a, 3).await;
    let publisher = TcpListener::bind("127.0.0.1:0").unwrap();
    publisher.set_nonblocking(true).unwrap();
    let address = format!("127.0.0.1 port={}", publisher.local_addr().unwrap().port());
    run(&format!("{}; {ENABLE}", CREATE.replace("/nonexistent", &address))).await;
    // The row lock survives the restart, and keeps the subscription enabled after the promotion.
    run("BEGIN; SELECT FROM pg_subscription FOR UPDATE; PREPARE TRANSACTION 'lock'").await;
    a.db.stop().await.unwrap();
    a.prove_stopped().await;
    while publisher.accept().is_ok() {}

    stale_subscriptions::mark(&a.settings.layout.pgdata, &OsUser::resolve(None).unwrap()).unwrap();
    let (guard, sync) = (a.start_sealed(4).await, sync_config(4, &[]));
    a.seal(4).await;
    a.arm(&guard).await;
    a.db.promote(Epoch(4), &sync, &spec()).await.unwrap_err();
    eventually("the lock is released", || async {
        a.session().query("ROLLBACK PREPARED 'lock'").await.ok()
    })
    .await;
    a.promote_and_open(&guard, 4, &sync).await;
    assert!(publisher.accept().is_err(), "the subscription has connected");

    run(ENABLE).await;
    eventually("the enabled subscription connects", || async { publisher.accept().ok() }).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn older_data_is_not_promoted_with_a_replication_extension() {
    let env = DriverEnv::new();
    let (a, ..) = first_primary(&env).await;
    // Only the library's name matters, so every installation has a stand-in.
    let row =
        a.session().row("SELECT setting FROM pg_config WHERE name = 'PKGLIBDIR'").await.unwrap();
    let library = a.settings.layout.pgdata.with_file_name("pglogical.so");
    std::os::unix::fs::symlink(format!("{}/plpgsql.so", row.text("setting").unwrap()), &library)
        .unwrap();
    let preload = format!("ALTER SYSTEM SET shared_preload_libraries = '{}'", library.display());
    a.session().query(&preload).await.unwrap();
    restart(&a, 3).await;
    a.db.stop().await.unwrap();
    a.prove_stopped().await;

    stale_subscriptions::mark(&a.settings.layout.pgdata, &OsUser::resolve(None).unwrap()).unwrap();
    let guard = a.start_sealed(4).await;
    a.seal(4).await;
    a.arm(&guard).await;
    let refusal = a.db.promote(Epoch(4), &sync_config(4, &[]), &spec()).await.unwrap_err();
    assert!(refusal.to_string().contains("would skip rows"), "{refusal}");
    assert!(a.session().standby_status().await.unwrap().in_recovery);
    a.session().query("ALTER SYSTEM RESET shared_preload_libraries").await.unwrap();
    restart(&a, 5).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn latin1_names_stop_neither_promotion_nor_maintenance() {
    let env = DriverEnv::new();
    let (a, ..) = first_primary(&env).await;
    a.session().query("CREATE DATABASE shop").await.unwrap();
    let mut shop = SqlSession::new(a.session().target().with_database("shop"), TEST_TIMEOUT);
    shop.query(CREATE).await.unwrap();
    drop(shop);
    a.run_in_latin1(&[
        "ALTER DATABASE shop RENAME TO café",
        "ALTER DATABASE café SET synchronous_commit = off",
        "SELECT pg_replication_origin_create('dépôt')",
        &format!("{CREATE}; {ENABLE}")
            .replace("feed", "\"réplique\"")
            .replace("false)", "false, slot_name = s)"),
    ])
    .await;
    assert_eq!(restart(&a, 3).await, (true, false));
    stale_subscriptions::mark(&a.settings.layout.pgdata, &OsUser::resolve(None).unwrap()).unwrap();
    assert!(!restart(&a, 4).await.0, "the subscription is disabled");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_subscription_reaches_its_publisher_only_after_the_barrier() {
    assert_eq!(promote_a_subscriber("RESET dynamic_library_path").await, "$libdir");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn alter_system_does_not_start_a_subscription_before_the_barrier() {
    let path = promote_a_subscriber("SET dynamic_library_path = '/opt:$libdir'").await;
    assert!(path.ends_with("/opt:$libdir"), "{path}");
}

/// Checks when the subscription connects. Returns `dynamic_library_path` after that.
async fn promote_a_subscriber(alter_system: &str) -> String {
    let env = DriverEnv::new();
    let (a, _, lineage) = first_primary(&env).await;
    let b = env.member("b").await;
    let guard = b.clone_and_start(&a.follow_duty(2, &lineage)).await;
    let publisher = TcpListener::bind("127.0.0.1:0").unwrap();
    publisher.set_nonblocking(true).unwrap();
    let address = format!("127.0.0.1 port={}", publisher.local_addr().unwrap().port());
    let create = format!("{}; {ENABLE}", CREATE.replace("/nonexistent", &address));
    a.session().query(&create).await.unwrap();
    eventually("the standby has the subscription", || async {
        b.session().query("SELECT 1 FROM pg_subscription").await.ok()?.pop()
    })
    .await;
    b.session().query(&format!("ALTER SYSTEM {alter_system}")).await.unwrap();
    a.kill_and_prove().await;
    while publisher.accept().is_ok() {}

    let (sync, spec) = (sync_config(3, &[]), spec());
    b.seal(3).await;
    b.arm(&guard).await;
    retry_until_ready("promote", || b.db.promote(Epoch(3), &sync, &spec)).await;
    let refusals = "SELECT 1 WHERE pg_read_file(pg_current_logfile()) ~ 'could not load librar[y]'";
    eventually("a worker has tried to start", || async {
        assert!(publisher.accept().is_err(), "the subscription has connected");
        b.session().query(refusals).await.unwrap().pop()
    })
    .await;
    b.promote_and_open(&guard, 3, &sync).await;
    if alter_system.starts_with("SET") {
        let duty = MaintenanceInput { sync: Some(sync), active: true, ..maintenance_duty(&[]) };
        retry_until_ready("maintain", || b.db.maintain(&duty)).await;
    }
    eventually("the subscription connects", || async { publisher.accept().ok() }).await;
    b.session().setting("dynamic_library_path").await.unwrap().unwrap()
}
