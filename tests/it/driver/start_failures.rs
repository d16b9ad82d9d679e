//! Tests the diagnosis of failed starts: data is discarded only if it is proven to be the cause,
//! and the server's error is reported.

use std::os::unix::fs::MetadataExt;
use std::path::Path;

use quorate_agent::driver::{
    DataStorage, Maintenance, Monitoring, ProcessControl, ProcessTree, ServerStatus, StartMode,
};
use quorate_domain::state::alarm::AlarmCode;
use quorate_types::Epoch;

use super::harness::*;

fn append(path: &Path, text: &str) {
    let old = std::fs::read_to_string(path).unwrap();
    std::fs::write(path, old + text).unwrap();
}

/// Starts a server that exits before it accepts connections, and returns its fatal error.
async fn start_expecting_failure(member: &DriverMember, promise: u64) -> Option<String> {
    member.start_unchecked(StartMode::Sealed { promise: Epoch(promise) }).await;
    let mut tree = member.db.tree();
    tree.wait_for(|t| matches!(t, ProcessTree::Exiting { .. })).await.unwrap();
    member.kill_and_prove().await;
    member.db.last_fatal_error().await.unwrap()
}

/// A missing certificate is not blamed on the data, and its error is found whatever the log
/// destination or level.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn data_is_reported_corrupt_only_if_it_causes_the_start_failure() {
    let env = DriverEnv::new();
    let (a, _, _) = first_primary(&env).await;
    a.kill_and_prove().await;
    let pgdata = a.settings.layout.pgdata.clone();
    let base = pgdata.join("postgresql.base.conf");
    let healthy = std::fs::read_to_string(&base).unwrap();
    for more in ["", "log_destination = 'csvlog'\n", "log_min_messages = 'panic'\n"] {
        std::fs::write(&base, format!("{healthy}ssl = on\n{more}")).unwrap();
        let _ = start_expecting_failure(&a, 3).await;
        let error = start_expecting_failure(&a, 3).await.unwrap();
        assert!(error.contains("server.crt"), "{more}: {error}");
        assert!(!a.db.is_data_corrupt().await.unwrap(), "{more}: {error}");
    }
    std::fs::write(&base, healthy).unwrap();
    a.start_sealed(3).await;
    a.seal(3).await;
    let language = a.session().setting("lc_messages").await.unwrap();
    assert_eq!(language.as_deref(), Some("C"));
    let prefix = a.session().setting("log_line_prefix").await.unwrap().unwrap();
    assert!(!prefix.contains("quorate"), "the operator's log_line_prefix is restored: {prefix}");
    a.kill_and_prove().await;

    let slot = pgdata.join("pg_replslot/broken");
    std::fs::create_dir(&slot).unwrap();
    std::fs::write(slot.join("state"), [7; 512]).unwrap();
    let owner = std::fs::metadata(&pgdata).unwrap();
    for path in [&slot, &slot.join("state")] {
        std::os::unix::fs::chown(path, Some(owner.uid()), Some(owner.gid())).unwrap();
    }
    let _ = start_expecting_failure(&a, 4).await;
    let error = start_expecting_failure(&a, 4).await.unwrap();
    assert!(error.contains("pg_replslot/broken/state"), "{error}");
    assert!(a.db.is_data_corrupt().await.unwrap(), "{error}");
    assert!(a.db.is_data_corrupt().await.unwrap(), "the member was not re-cloned yet");
    // A fresh copy that fails the same way proves that the data was not the cause, even after an
    // agent restart.
    let copy = pgdata.with_extension("copy");
    let done = std::process::Command::new("cp").arg("-a").args([&pgdata, &copy]).status().unwrap();
    assert!(done.success());
    std::fs::rename(&pgdata, pgdata.with_extension("old")).unwrap();
    std::fs::rename(&copy, &pgdata).unwrap();
    let a = DriverMember::new(a.settings.clone()).await;
    let _ = start_expecting_failure(&a, 4).await;
    start_expecting_failure(&a, 4).await.unwrap();
    assert!(!a.db.is_data_corrupt().await.unwrap());
}

/// Replay fails because a tablespace directory is missing. The report includes PostgreSQL's hint.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn replay_failure_is_reported_with_its_hint() {
    let env = DriverEnv::new();
    let (a, _, lineage) = first_primary(&env).await;
    let b = env.member("b").await;
    let duty = a.follow_duty(2, &lineage);
    b.clone_and_start(&duty).await;
    b.wait_for_streaming(2).await;
    b.db.stop().await.unwrap();
    b.prove_stopped().await;
    let temp_dir = tempfile::tempdir().unwrap();
    let tablespace = temp_dir.path().join("space");
    std::fs::create_dir(&tablespace).unwrap();
    // The owner of the data directory needs access.
    let owner = std::fs::metadata(&a.settings.layout.pgdata).unwrap();
    for dir in [temp_dir.path(), &tablespace] {
        std::os::unix::fs::chown(dir, Some(owner.uid()), Some(owner.gid())).unwrap();
    }
    let sql = format!("CREATE TABLESPACE elsewhere LOCATION '{}'", tablespace.display());
    a.session().query(&sql).await.unwrap();
    std::fs::rename(&tablespace, temp_dir.path().join("gone")).unwrap();

    b.start_unchecked(StartMode::Following(duty.clone())).await;
    let mut tree = b.db.tree();
    tree.wait_for(|t| matches!(t, ProcessTree::Exiting { .. })).await.unwrap();
    b.kill_and_prove().await;
    let error = b.db.last_fatal_error().await.unwrap().unwrap();
    assert!(error.contains("does not exist") && error.contains("HINT:"), "{error}");
    assert!(!b.db.is_data_corrupt().await.unwrap());
    // With the directory back, replay can continue.
    std::fs::rename(temp_dir.path().join("gone"), &tablespace).unwrap();
}

/// A stuck start is reported with PostgreSQL's last log line. A start that makes progress is not,
/// however long it takes.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn stuck_start_is_reported() {
    let env = DriverEnv::new();
    let (a, _, _) = first_primary(&env).await;
    a.db.stop().await.unwrap();
    a.prove_stopped().await;
    assert_eq!(a.db.scan_disks().await.unwrap().stuck_start, None);
    // PostgreSQL reads this file at every start. A FIFO without a writer blocks it forever.
    let file = a.settings.layout.pgdata.join("pg_logical/replorigin_checkpoint");
    let owner = std::fs::metadata(&file).unwrap();
    let whole = file.with_extension("whole");
    std::fs::rename(&file, &whole).unwrap();
    assert!(std::process::Command::new("mkfifo").arg(&file).status().unwrap().success());
    std::os::unix::fs::chown(&file, Some(owner.uid()), Some(owner.gid())).unwrap();
    a.start_sealed(3).await;
    let message = eventually("the stuck start is reported", || async {
        assert!(matches!(a.db.observe().await, Ok(ServerStatus::Starting) | Err(_)));
        a.db.scan_disks().await.ok()?.stuck_start
    })
    .await;
    assert!(message.contains("LOG:  ") && message.contains("has made no progress"), "{message}");
    a.kill_and_prove().await;
    std::fs::rename(&whole, &file).unwrap();
    a.start_sealed(3).await;
    a.seal(3).await;
    assert_eq!(a.db.scan_disks().await.unwrap().stuck_start, None);
    a.kill_and_prove().await;
}

/// Settings made with `ALTER SYSTEM` on one member raise an alarm. If the server cannot start with
/// them, it is started without them.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn alter_system_settings_are_reported_and_survived() {
    let env = DriverEnv::new();
    let (a, _, _) = first_primary(&env).await;
    let upkeep_duty = maintenance_duty(&[]);
    let alarm = async |subject: &str| {
        let upkeep = retry_until_ready("maintenance", || a.db.maintain(&upkeep_duty)).await;
        let mut alarms = upkeep.alarms.into_iter();
        alarms.find(|a| a.code == AlarmCode::SettingsChanged && a.subject == subject)
    };
    assert_eq!(alarm("postgresql.auto.conf").await, None);
    let mut session = a.session();
    session.query("ALTER SYSTEM SET work_mem = '3MB'").await.unwrap();
    let message = alarm("postgresql.auto.conf").await.unwrap().text;
    assert!(
        message.contains("work_mem = 3MB") && message.contains("postgresql.auto.conf"),
        "{message}"
    );

    session.query("ALTER SYSTEM SET shared_preload_libraries = 'nope'").await.unwrap();
    let upkeep = retry_until_ready("maintenance", || a.db.maintain(&upkeep_duty)).await;
    let restart = upkeep.alarms.iter().find(|a| a.code == AlarmCode::PendingRestart);
    assert_eq!(restart, None, "no restart is suggested, because it would fail");
    a.kill_and_prove().await;
    for _ in 0..2 {
        let error = start_expecting_failure(&a, 3).await.unwrap();
        assert!(error.contains("nope"), "{error}");
    }
    a.start_sealed(3).await;
    a.seal(3).await;
    let message = alarm("started without").await.unwrap().text;
    assert!(message.contains("shared_preload_libraries = nope"), "{message}");
    let saved = std::fs::read_to_string(a.settings.state_dir.join("postgresql.auto.conf")).unwrap();
    assert!(saved.contains("work_mem") && saved.contains("nope"), "{saved}");
    a.kill_and_prove().await;

    // If the server also fails without the settings, they were not the cause and are restored.
    let auto = a.settings.layout.pgdata.join("postgresql.auto.conf");
    append(&auto, "work_mem = '5MB'\n");
    let base = a.settings.layout.pgdata.join("postgresql.base.conf");
    let healthy = std::fs::read_to_string(&base).unwrap();
    std::fs::write(&base, format!("{healthy}ssl = on\n")).unwrap();
    for _ in 0..3 {
        start_expecting_failure(&a, 3).await.unwrap();
    }
    std::fs::write(&base, healthy).unwrap();
    a.start_sealed(3).await;
    a.seal(3).await;
    let found = a.session().setting("work_mem").await.unwrap();
    assert_eq!(found.as_deref(), Some("5MB"));
    assert!(
        alarm("started without").await.unwrap().text.contains("nope"),
        "the skipped settings are still reported"
    );
    a.kill_and_prove().await;
}

/// On PostgreSQL 17 and later `ALTER SYSTEM` can be disabled, which affects the agent too.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn managed_settings_are_restored_when_alter_system_is_off() {
    let env = DriverEnv::new();
    let (a, _, _) = first_primary(&env).await;
    a.kill_and_prove().await;
    let pgdata = &a.settings.layout.pgdata;
    if a.major() >= 17 {
        append(&pgdata.join("postgresql.base.conf"), "allow_alter_system = off\n");
    }
    a.start_sealed(3).await;
    a.seal(3).await;
    append(&pgdata.join("postgresql.auto.conf"), "work_mem = '5MB'\nhot_standby_feedback = off\n");
    a.session().reload().await.unwrap();
    eventually("the manual setting is applied", || async {
        let now = a.session().setting("hot_standby_feedback").await.unwrap();
        (now.as_deref() == Some("off")).then_some(())
    })
    .await;
    a.seal(3).await;
    eventually("the manual setting is reverted", || async {
        let now = a.session().setting("hot_standby_feedback").await.unwrap();
        (now.as_deref() == Some("on")).then_some(())
    })
    .await;
    let left = std::fs::read_to_string(pgdata.join("postgresql.auto.conf")).unwrap();
    assert!(left.contains("work_mem") && !left.contains("feedback"), "{left}");
    assert_eq!(a.seal(4).await.wal_epoch, Epoch(2));
    a.kill_and_prove().await;
}

/// A killed server logs nothing, so an older log entry must not be reported as the cause.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn killed_server_has_no_exit_reason() {
    let env = DriverEnv::new();
    let (a, _, _) = first_primary(&env).await;
    let log = a.settings.layout.log_dir.join("of-some-session.log");
    std::fs::write(log, "FATAL:  connection to client lost\n").unwrap();
    assert!(a.db.last_fatal_error().await.unwrap().is_some());
    a.kill_and_prove().await;
    assert_eq!(a.db.last_fatal_error().await.unwrap(), None);
}
