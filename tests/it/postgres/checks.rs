//! Tests of settings validation, health probes and preflight checks.

use std::collections::BTreeMap;
use std::os::unix::fs::{MetadataExt, PermissionsExt};
use std::time::Duration;

use quorate_postgres::config::conf::ReplicationRole;
use quorate_postgres::config::dry_start;
use quorate_postgres::process::start;
use quorate_postgres::source::{LoginPolicy, SourceSession};
use quorate_postgres::sql::connection::{Connection, Error};
use quorate_postgres::sql::probe::{self, ProbeOutcome};
use quorate_postgres::tools::controldata::{self, DataDirectory};
use quorate_types::{Epoch, SystemId};

use super::server::{PgEnv, PgMember, TEST_TIMEOUT};

/// PostgreSQL accepts relative paths that leave the data directory, so validation must accept them
/// too.
#[tokio::test(flavor = "multi_thread")]
async fn relative_paths_resolve_against_the_data_directory() {
    let env = PgEnv::new().await;
    let (a, _) = PgMember::bootstrap(&env, "a").await;
    let certified = rcgen::generate_simple_self_signed(["db".to_owned()]).unwrap();
    let owner = std::fs::metadata(&a.layout.pgdata).unwrap();
    let tls = a.layout.pgdata.with_file_name("tls");
    std::fs::create_dir(&tls).unwrap();
    let files = [
        ("server.crt", certified.cert.pem()),
        ("server.key", certified.signing_key.serialize_pem()),
    ];
    for (name, text) in files {
        let file = tls.join(name);
        std::fs::write(&file, text).unwrap();
        std::fs::set_permissions(&file, std::fs::Permissions::from_mode(0o600)).unwrap();
        std::os::unix::fs::chown(&file, Some(owner.uid()), Some(owner.gid())).unwrap();
    }
    for (dir, found) in [("../tls", true), ("../nowhere", false)] {
        let file = |name: &str| format!("{dir}/{name}");
        let operator = BTreeMap::from([
            ("ssl".to_owned(), "on".to_owned()),
            ("ssl_cert_file".to_owned(), file("server.crt")),
            ("ssl_key_file".to_owned(), file("server.key")),
        ]);
        let (binaries, user) = (&env.binaries, &env.user);
        let none = BTreeMap::new();
        let checked = dry_start::check_settings(binaries, user, &a.layout, &operator, &none).await;
        assert_eq!(checked.is_ok(), found, "{dir}: {checked:?}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn settings_are_quoted_and_validated() {
    let env = PgEnv::new().await;
    let (mut a, _) = PgMember::bootstrap(&env, "a").await;
    for value in
        ["", "'", "\\", "\\'", "''", "a\\nb", "# no comment", "tab\tß", "%1$s \"x\"", "\\\\'\\"]
    {
        a.settings.operator.insert("quorate_test.value".into(), value.into());
        a.become_role(ReplicationRole::Sealed { promised: Epoch(2) }).await;
        super::server::eventually(&format!("the value {value:?}"), || {
            let target = a.session.target().clone();
            async move {
                let mut session =
                    quorate_postgres::sql::session::SqlSession::new(target, TEST_TIMEOUT);
                let found = session.setting("quorate_test.value").await.unwrap();
                (found.as_deref() == Some(value)).then_some(())
            }
        })
        .await;
    }
    let check = |name: &str, value: &str| {
        let operator = BTreeMap::from([(name.to_owned(), value.to_owned())]);
        let (binaries, user, layout) = (env.binaries.clone(), env.user.clone(), a.layout.clone());
        async move {
            let none = BTreeMap::new();
            dry_start::check_settings(&binaries, &user, &layout, &operator, &none).await
        }
    };
    check("work_mem", "8MB").await.unwrap();
    for (name, value) in [("work_mem", "many"), ("work_memm", "8MB"), ("max_connections", "-1")] {
        let error = check(name, value).await.unwrap_err();
        assert!(
            matches!(&error, start::Error::Settings { message } if message.contains(name)),
            "{error}"
        );
    }
    // Errors that only a start would reveal are found while the server runs.
    for (name, value, output) in [
        ("ssl", "on", "server.crt"),
        ("shared_preload_libraries", "pg_stat_statements, nope", "lists library \"nope\""),
        ("session_preload_libraries", "nope", "is not installed on this node"),
        ("local_preload_libraries", "auto_explain", "plugins"),
    ] {
        let error = check(name, value).await.unwrap_err();
        assert!(
            matches!(&error, start::Error::Settings { message } if message.contains(output)),
            "{error}"
        );
    }
    check("shared_preload_libraries", "pg_stat_statements").await.unwrap();
    check("session_preload_libraries", "auto_explain").await.unwrap();
    assert!(!a.layout.pgdata.join("quorate.check.conf").exists());
    assert!(!a.layout.run_dir.join("dry-start").exists());
    assert_eq!(dry_start::startup_error(&env.binaries, &env.user, &a.layout).await.unwrap(), None);
    // An existing error is reported, but is not blamed on an unrelated change.
    let base = a.layout.pgdata.join("postgresql.base.conf");
    let text = std::fs::read_to_string(&base).unwrap();
    std::fs::write(&base, format!("{text}ssl = on\n")).unwrap();
    let output = dry_start::startup_error(&env.binaries, &env.user, &a.layout).await.unwrap();
    // Dry starts need PostgreSQL 15 or later.
    let dry = env.binaries.major() >= 15;
    assert_eq!(output.is_some_and(|output| output.contains("server.crt")), dry);
    check("work_mem", "8MB").await.unwrap();
    std::fs::write(&base, text).unwrap();

    // A setting cannot be lower than the value that the WAL was written with, so it is raised and
    // reported.
    a.stop(libc::SIGINT).await;
    a.settings.operator.insert("max_connections".into(), "15".into());
    a.start(ReplicationRole::Sealed { promised: Epoch(2) }).await;
    assert_eq!(a.session.setting("max_connections").await.unwrap().unwrap(), "20");

    // `ALTER SYSTEM` values of managed settings are removed at the next start.
    a.session.query("ALTER SYSTEM SET restart_after_crash = on").await.unwrap();
    a.session.query("ALTER SYSTEM SET work_mem = '7MB'").await.unwrap();
    a.stop(libc::SIGINT).await;
    a.start(ReplicationRole::Sealed { promised: Epoch(2) }).await;
    assert_eq!(a.session.setting("restart_after_crash").await.unwrap().unwrap(), "off");
    assert_eq!(a.session.setting("work_mem").await.unwrap().unwrap(), "7MB");
    assert_eq!(a.session.setting("search_path").await.unwrap().unwrap(), "pg_catalog");
    assert_eq!(a.session.setting("synchronous_commit").await.unwrap().unwrap(), "local");
}

#[tokio::test(flavor = "multi_thread")]
async fn probes_identify_the_failure() {
    let env = PgEnv::new().await;
    let (mut a, _) = PgMember::bootstrap(&env, "a").await;
    a.seal(2).await;
    assert_eq!(probe::write(&mut a.session, TEST_TIMEOUT).await, ProbeOutcome::Ok);
    a.promote(2).await;
    let target = a.session.target().clone();
    assert!(probe::existing_connection(&mut a.session, TEST_TIMEOUT).await.is_ok());
    assert_eq!(probe::new_connection(&target, TEST_TIMEOUT).await, ProbeOutcome::Ok);
    assert_eq!(probe::write(&mut a.session, TEST_TIMEOUT).await, ProbeOutcome::Ok);

    // A stopped postmaster answers on old connections only.
    let short = Duration::from_millis(300);
    a.signal(libc::SIGSTOP);
    assert!(probe::existing_connection(&mut a.session, TEST_TIMEOUT).await.is_ok());
    assert_eq!(probe::new_connection(&target, short).await, ProbeOutcome::TimedOut);
    assert_eq!(probe::write(&mut a.session, TEST_TIMEOUT).await, ProbeOutcome::Ok);
    a.signal(libc::SIGCONT);
    assert_eq!(probe::new_connection(&target, TEST_TIMEOUT).await, ProbeOutcome::Ok);

    // All connections taken, those for superusers as well.
    let mut held = Vec::new();
    let refused = loop {
        match Connection::open(&target, TEST_TIMEOUT).await {
            Ok(connection) => held.push(connection),
            Err(e) => break ProbeOutcome::from(e),
        }
    };
    assert_eq!(refused, ProbeOutcome::TooManyConnections);
    assert_eq!(
        probe::new_connection(&target, TEST_TIMEOUT).await,
        ProbeOutcome::TooManyConnections
    );
    assert!(probe::existing_connection(&mut a.session, TEST_TIMEOUT).await.is_ok());
    drop(held);

    a.stop(libc::SIGINT).await;
    assert!(matches!(probe::new_connection(&target, TEST_TIMEOUT).await, ProbeOutcome::Refused(_)));
    assert!(matches!(
        probe::existing_connection(&mut a.session, TEST_TIMEOUT).await,
        Err(Error::ConnectionLost(_))
    ));
    // The session comes back with the server.
    a.start(ReplicationRole::Sealed { promised: Epoch(3) }).await;
    assert!(probe::existing_connection(&mut a.session, TEST_TIMEOUT).await.is_ok());
}

#[tokio::test(flavor = "multi_thread")]
async fn a_start_is_refused_with_its_reason() {
    let env = PgEnv::new().await;
    let (mut a, id) = PgMember::bootstrap(&env, "a").await;
    let port = a.settings.port;
    let (binaries, user, layout) = (&env.binaries, &env.user, a.layout.clone());
    let check = |expected| start::preflight(binaries, user, &layout, expected, "127.0.0.1", port);
    assert!(matches!(check(Some(id)).await, Err(start::Error::Port { .. })));
    a.stop(libc::SIGINT).await;
    check(Some(id)).await.unwrap();
    let other = check(Some(SystemId(id.0 + 1))).await;
    assert!(matches!(other, Err(start::Error::Foreign { .. })), "{other:?}");
    layout.mark_incomplete("a rewind", user).unwrap();
    assert!(matches!(check(None).await, Err(start::Error::Incomplete { .. })));
    layout.clear_incomplete().unwrap();
    let mode =
        |m| std::fs::set_permissions(&layout.pgdata, std::fs::Permissions::from_mode(m)).unwrap();
    mode(0o755);
    assert!(matches!(check(None).await, Err(start::Error::Mode { .. })));
    mode(0o700);
    std::fs::write(layout.pgdata.join("postmaster.pid"), "1\n").unwrap();
    assert!(start::remove_stale_locks(&layout, port).unwrap());
    assert!(!start::remove_stale_locks(&layout, port).unwrap());

    let inspect = || controldata::inspect(binaries, user, &layout.pgdata);
    std::fs::write(layout.pgdata.join("PG_VERSION"), "9.6\n").unwrap();
    assert_eq!(inspect().await.unwrap(), DataDirectory::OtherVersion { found: "9.6".into() });
    std::fs::remove_file(layout.pgdata.join("PG_VERSION")).unwrap();
    assert!(matches!(inspect().await.unwrap(), DataDirectory::Foreign { .. }));
    std::fs::remove_dir_all(&layout.pgdata).unwrap();
    assert_eq!(inspect().await.unwrap(), DataDirectory::Absent);
    std::fs::create_dir(&layout.pgdata).unwrap();
    assert_eq!(inspect().await.unwrap(), DataDirectory::Empty);
    assert!(matches!(check(None).await, Err(start::Error::NoData { .. })));
}

#[tokio::test(flavor = "multi_thread")]
async fn only_changed_directories_are_searched_for_unlogged_tables() {
    let env = PgEnv::new().await;
    let (a, _) = PgMember::bootstrap(&env, "a").await;
    let address = format!("127.0.0.1:{}", a.settings.port).parse().unwrap();
    let session = SourceSession::open(&address, &env.credentials.superuser, LoginPolicy::Scram);
    let session = &session.await.unwrap();
    let create =
        |name: &str| std::fs::write(a.layout.pgdata.join("base/1").join(name), "").unwrap();
    create("90001_init");
    let stamps = super::server::eventually("a stamp of template1", || async move {
        let stamps = session.directory_stamps().await.unwrap();
        stamps.iter().any(|stamp| stamp.starts_with("base/1 ")).then_some(stamps)
    })
    .await;
    let found = ["those in the database with OID 1"];
    assert_eq!(session.unlogged_files(&[]).await.unwrap(), found);
    assert!(session.unlogged_files(&stamps).await.unwrap().is_empty());
    create("90002_init");
    assert_eq!(session.unlogged_files(&stamps).await.unwrap(), found);
}
