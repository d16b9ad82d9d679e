//! The failover readiness checks against a real primary and standby.

use std::os::unix::fs::PermissionsExt;

use quorate_agent::driver::{Maintenance, MaintenanceInput, Monitoring};
use quorate_config::Secret;
use quorate_domain::fixture::Bench;
use quorate_domain::member::readiness::{CheckResult, ReadinessCheck};
use quorate_postgres::auth::credentials::{Credentials, Login, Password};

use super::harness::*;
use super::upgrade_check::{CREATE_SLOT, logical_spec, promote, run};

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn each_check_fails_with_the_error_of_postgresql() {
    let env = DriverEnv::new();
    let (a, _, lineage) = first_primary(&env).await;
    let b = env.member("b").await;
    b.clone_and_start(&a.follow_duty(2, &lineage)).await;
    b.wait_for_streaming(2).await;
    let mut state = Bench::active("a b", 1).state().clone();
    state.members.get_mut(&a.name).unwrap().address = a.address();
    let (b, state) = (&b, &state);
    let passes = async |check: &ReadinessCheck| {
        let passed = || async {
            (b.db.check_readiness(check, state).await == CheckResult::Passed).then_some(())
        };
        eventually(&format!("{check:?} passes"), passed).await;
    };
    let fails = async |check: &ReadinessCheck, text: &str| {
        let failed = || async {
            let CheckResult::Failed(_, error) = b.db.check_readiness(check, state).await else {
                return None;
            };
            error.contains(text).then_some(())
        };
        eventually(&format!("{check:?} fails with {text:?}"), failed).await;
    };

    let found = retry_until_ready("the installation", || b.db.check_installation(true)).await;
    assert_eq!((found.replaced, found.receiver_error, found.defect), (Vec::new(), None, None));
    assert!(found.databases.contains(&"postgres".to_owned()));
    assert!(!found.databases.contains(&"template0".to_owned()));
    let (replication, database) = (
        ReadinessCheck::Replication(a.name.clone()),
        ReadinessCheck::Database("postgres".to_owned()),
    );
    for check in [&ReadinessCheck::Replay, &ReadinessCheck::Write, &replication, &database] {
        passes(check).await;
    }
    let dropped = ReadinessCheck::Database("dropped".to_owned());
    assert_eq!(b.db.check_readiness(&dropped, state).await, CheckResult::Unknown);

    let wal = b.settings.layout.wal_dir();
    std::fs::set_permissions(&wal, std::fs::Permissions::from_mode(0o500)).unwrap();
    fails(&ReadinessCheck::Write, "Permission denied").await;
    std::fs::set_permissions(&wal, std::fs::Permissions::from_mode(0o700)).unwrap();
    passes(&ReadinessCheck::Write).await;
    assert!(!wal.join("pgsql_tmp.quorate").exists());

    let mut primary = a.session();
    let user = a.settings.keyring.logins.active().replication.user().to_owned();
    primary.query(&format!("ALTER ROLE \"{user}\" NOLOGIN")).await.unwrap();
    fails(&replication, "is not permitted to log in").await;
    primary.query(&format!("ALTER ROLE \"{user}\" LOGIN")).await.unwrap();

    // A collation counts once something uses it.
    let stale = "CREATE COLLATION public.stale (locale = 'C'); \
                 CREATE TABLE public.sorted (name text COLLATE public.stale); \
                 UPDATE pg_collation SET collversion = '0.1' WHERE collname = 'stale'";
    primary.query(stale).await.unwrap();
    fails(&database, "collation \"stale\" was created using version 0.1").await;
    primary.query("DROP TABLE public.sorted").await.unwrap();
    passes(&database).await;

    let newer = "CREATE EXTENSION citext SCHEMA public; \
                 UPDATE pg_extension SET extversion = '99.0' WHERE extname = 'citext'";
    primary.query(newer).await.unwrap();
    fails(&database, "extension \"citext\" has version 99.0").await;

    if a.major() >= 15 {
        let other = "UPDATE pg_database SET datcollversion = '0.2' WHERE datname = 'template1'";
        primary.query(other).await.unwrap();
        fails(&ReadinessCheck::Database("template1".to_owned()), "version").await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn readiness_needs_the_output_plugin_of_each_slot() {
    let (env, spec) = (DriverEnv::new(), logical_spec());
    let (a, ..) = first_primary(&env).await;
    a.kill_and_prove().await;
    promote(&a, 3, &spec).await;
    run(&a, "postgres", &[CREATE_SLOT]).await;
    retry_until_ready("the installation", || a.db.check_installation(false)).await;
    let (bench, check) = (Bench::active("a b", 1), ReadinessCheck::Database("postgres".into()));
    let verdict = || a.db.check_readiness(&check, bench.state());
    eventually("it passes", || async { (verdict().await == CheckResult::Passed).then_some(()) })
        .await;
    run(&a, "postgres", &["ALTER DATABASE postgres SET dynamic_library_path = '/none'"]).await;
    eventually("it fails", || async {
        let CheckResult::Failed(_, error) = verdict().await else { return None };
        error.contains("output plugin \"test_decoding\" of slot feed").then_some(())
    })
    .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_peer_that_has_not_replayed_a_secret_rotation_fails_no_check() {
    let env = DriverEnv::new();
    let (a, _, lineage) = first_primary(&env).await;
    let b = env.member("b").await;
    b.clone_and_start(&a.follow_duty(2, &lineage)).await;
    b.wait_for_streaming(2).await;
    b.value("pg_wal_replay_pause()").await;
    let former = a.settings.keyring.logins.active();
    let renew =
        |login: &Login| Login::new(login.user(), Password::new("rotated").unwrap()).unwrap();
    let (replication, rewind) = (renew(&former.replication), renew(&former.rewind));
    let wanted = Credentials { superuser: former.superuser.clone(), replication, rewind };
    let names = Secret::new("0123456789abcdef0123456789abcdef").unwrap();
    a.settings.keyring.update((wanted.clone(), Some((*former).clone())), &names, None);
    let duty = MaintenanceInput { active: true, ..maintenance_duty(&[]) };
    eventually("the primary rotates the passwords", || async {
        a.db.maintain(&duty).await.ok()?;
        (*a.settings.keyring.logins.active() == wanted).then_some(())
    })
    .await;

    let mut state = Bench::active("a b", 1).state().clone();
    state.members.get_mut(&b.name).unwrap().address = b.address();
    let check = ReadinessCheck::Replication(b.name.clone());
    assert_eq!(a.db.check_readiness(&check, &state).await, CheckResult::Unknown);
    assert!(*a.settings.keyring.logins.active() == wanted, "a probe changed the passwords");
    b.value("pg_wal_replay_resume()").await;
    eventually("the check passes", || async {
        (a.db.check_readiness(&check, &state).await == CheckResult::Passed).then_some(())
    })
    .await;
}
