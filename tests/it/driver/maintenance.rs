//! Tests of the driver's periodic maintenance: slots, settings, commit durability and impostor
//! standbys.

use std::fs;
use std::path::Path;
use std::process::{Command, Stdio};
use std::time::Duration;

use quorate_agent::driver::{
    DataStorage, Maintenance, MaintenanceInput, MaintenanceResult, Monitoring, PrimaryRole,
    ProcessControl, ServerStatus, StandbyRole, StartMode,
};
use quorate_domain::member::desired::StandbyDuty;
use quorate_domain::protocol::sync_config::SyncConfig;
use quorate_domain::state::alarm::{AlarmCode, NoticeCode};
use quorate_postgres::data_dir::adopt::SLOT_LIBRARY;
use quorate_postgres::sql::session::SqlSession;
use quorate_postgres::sql::slot_xmin;
use quorate_postgres::sql::status::{ReplicationSlot, Walsender};
use quorate_testkit::child::ChildGuard;
use quorate_types::Epoch;

use super::harness::*;

/// Seconds of absence, longer than the slot TTL.
const LONG_ABSENCE_SECS: u64 = 5 * 3600;

fn notice_codes(upkeep: &MaintenanceResult) -> Vec<NoticeCode> {
    assert_eq!(upkeep.problems, Vec::<String>::new());
    upkeep.notices.iter().map(|n| n.0).collect()
}

async fn run_maintenance(
    member: &DriverMember,
    upkeep_duty: &MaintenanceInput,
) -> MaintenanceResult {
    member.db.maintain(upkeep_duty).await.unwrap_or_else(|e| panic!("{e}"))
}

async fn slot(member: &DriverMember, name: &str) -> Option<ReplicationSlot> {
    member.session().slots().await.unwrap().remove(name)
}

async fn wait_for_inactive_slot(member: &DriverMember, name: &str) -> ReplicationSlot {
    eventually("the slot is inactive", || async {
        slot(member, name).await.filter(|s| s.active_pid.is_none())
    })
    .await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn slots_are_kept_for_briefly_absent_members() {
    let env = DriverEnv::new();
    let (a, _, lineage) = first_primary(&env).await;
    // A new leader has no reports yet, so no slot is created or dropped.
    assert!(
        notice_codes(&run_maintenance(&a, &maintenance_duty_for(&[("b", false, 0)])).await)
            .is_empty()
    );
    assert_eq!(slot(&a, "quorate_b").await, None);
    assert!(
        notice_codes(&run_maintenance(&a, &maintenance_duty(&["b"])).await).is_empty(),
        "creating the first slot causes no notice"
    );
    assert!(slot(&a, "quorate_b").await.is_some());
    let b = env.member("b").await;
    b.clone_and_start(&a.follow_duty(2, &lineage)).await;
    b.wait_for_streaming(2).await;
    eventually("the slot is active", || async {
        slot(&a, "quorate_b").await.filter(|s| s.active_pid.is_some())
    })
    .await;
    // An active slot is kept even if the leader considers the member absent.
    assert!(
        notice_codes(
            &run_maintenance(&a, &maintenance_duty_for(&[("b", true, LONG_ABSENCE_SECS)])).await
        )
        .is_empty()
    );
    b.db.stop().await.unwrap();
    b.prove_stopped().await;
    wait_for_inactive_slot(&a, "quorate_b").await;

    // A manually dropped slot is recreated once the member reports.
    assert!(a.session().drop_slot("quorate_b").await.unwrap());
    assert!(
        notice_codes(&run_maintenance(&a, &maintenance_duty_for(&[("b", false, 3)])).await)
            .is_empty()
    );
    assert_eq!(
        notice_codes(&run_maintenance(&a, &maintenance_duty(&["b"])).await),
        [NoticeCode::SlotMade]
    );
    assert!(slot(&a, "quorate_b").await.is_some());

    // The slot is dropped after a long absence, or after a short one if the disk is full.
    let disk_full =
        MaintenanceInput { out_of_space: true, ..maintenance_duty_for(&[("b", true, 31)]) };
    for gone in [maintenance_duty_for(&[("b", true, LONG_ABSENCE_SECS)]), disk_full] {
        assert!(
            notice_codes(&run_maintenance(&a, &gone).await).is_empty(),
            "the slot is not dropped at once: the standby may be reconnecting"
        );
        let notices = eventually("the slot is dropped", || async {
            Some(notice_codes(&run_maintenance(&a, &gone).await)).filter(|n| !n.is_empty())
        })
        .await;
        assert_eq!(notices, [NoticeCode::SlotDropped]);
        assert_eq!(slot(&a, "quorate_b").await, None);
        assert!(notice_codes(&run_maintenance(&a, &gone).await).is_empty());
        assert!(
            notice_codes(&run_maintenance(&a, &maintenance_duty_for(&[("b", false, 0)])).await)
                .is_empty()
        );
        assert_eq!(slot(&a, "quorate_b").await, None);
        assert_eq!(
            notice_codes(&run_maintenance(&a, &maintenance_duty(&["b"])).await),
            [NoticeCode::SlotMade]
        );
    }

    // The operator limits `max_slot_wal_keep_size`, which invalidates the slot.
    let mut session = a.session();
    assert!(session.create_slot("tool", true).await.unwrap());
    session.query("ALTER SYSTEM SET max_slot_wal_keep_size = '1MB'").await.unwrap();
    session.reload().await.unwrap();
    for n in 0..4 {
        let sql = format!("INSERT INTO public.t VALUES ({n}); SELECT pg_switch_wal()");
        session.query(&sql).await.unwrap();
        session.checkpoint(TEST_TIMEOUT).await.unwrap();
    }
    let lost = |s: &ReplicationSlot| s.wal_status.as_deref() == Some("lost");
    assert!(slot(&a, "quorate_b").await.is_some_and(|s| lost(&s)));
    assert!(
        notice_codes(&run_maintenance(&a, &maintenance_duty_for(&[("b", true, 20)])).await)
            .is_empty()
    );
    assert_eq!(
        notice_codes(&run_maintenance(&a, &maintenance_duty(&["b"])).await),
        [NoticeCode::SlotMade]
    );
    assert!(slot(&a, "quorate_b").await.is_some_and(|s| !lost(&s)));
    // Creating a slot replaces an invalidated slot of the same name.
    assert!(slot(&a, "tool").await.is_some_and(|s| lost(&s)));
    assert!(session.create_slot("tool", true).await.unwrap());
    assert!(slot(&a, "tool").await.is_some_and(|s| !lost(&s)));
    assert!(!session.create_slot("tool", true).await.unwrap());
    let kept = session.setting("max_slot_wal_keep_size").await.unwrap();
    assert_eq!(kept.as_deref(), Some("1MB"), "the operator's setting is kept");

    // The standby detects that it needs a re-clone.
    let started = std::time::Instant::now();
    b.start(StartMode::Following(a.follow_duty(2, &lineage))).await;
    let reason = eventually("the standby reports removed WAL", || async {
        match b.db.observe().await {
            Ok(ServerStatus::Standby { lacks_wal, .. }) => lacks_wal,
            _ => None,
        }
    })
    .await;
    assert!(reason.contains("has already been removed on"), "{reason}");
    eprintln!("removed WAL reported after {:?}", started.elapsed());
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn external_slot_is_copied_to_standbys() {
    let env = DriverEnv::new();
    let (a, _, lineage) = first_primary(&env).await;
    run_maintenance(&a, &maintenance_duty(&["b"])).await;
    a.session().create_slot("tool", true).await.unwrap();
    let b = env.member("b").await;
    b.clone_and_start(&a.follow_duty(2, &lineage)).await;
    b.wait_for_streaming(2).await;
    let copy = eventually("the slot is copied to the standby", || async {
        notice_codes(&run_maintenance(&b, &maintenance_duty(&["a"])).await);
        slot(&b, "tool").await
    })
    .await;
    assert!(copy.physical && copy.restart_lsn.is_some(), "{copy:?}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn inactive_slot_releases_its_xmin() {
    let env = DriverEnv::new();
    let (a, _, lineage) = first_primary(&env).await;
    run_maintenance(&a, &maintenance_duty(&["b"])).await;
    let b = env.member("b").await;
    b.clone_and_start(&a.follow_duty(2, &lineage)).await;
    b.wait_for_streaming(2).await;
    let holds = |wanted: bool| {
        let a = &a;
        eventually("the slot holds its standby's xmin", move || async move {
            slot(a, "quorate_b").await.filter(|s| s.holds_xmin == wanted)
        })
    };
    holds(true).await;
    b.db.stop().await.unwrap();
    b.prove_stopped().await;
    let before = wait_for_inactive_slot(&a, "quorate_b").await;
    assert!(before.holds_xmin);
    // Write WAL that only the slot retains.
    let mut session = a.session();
    for n in 0..2 {
        let sql = format!("INSERT INTO public.t VALUES ({n}); SELECT pg_switch_wal()");
        session.query(&sql).await.unwrap();
        session.checkpoint(TEST_TIMEOUT).await.unwrap();
    }
    // Copying the slot would not help, because the copy has the same xmin.
    session.query("SELECT pg_copy_physical_replication_slot('quorate_b', 'copied')").await.unwrap();
    assert!(slot(&a, "copied").await.unwrap().holds_xmin);
    session.drop_slot("copied").await.unwrap();

    let absent = maintenance_duty_for(&[("b", true, 20)]);
    assert!(
        notice_codes(&run_maintenance(&a, &absent).await).is_empty(),
        "xmin is not released at once: the standby may be reconnecting"
    );
    let notices = eventually("the slot's xmin is released", || async {
        Some(notice_codes(&run_maintenance(&a, &absent).await)).filter(|n| !n.is_empty())
    })
    .await;
    assert_eq!(notices, [NoticeCode::SlotReleased]);
    let after = slot(&a, "quorate_b").await.unwrap();
    assert_eq!(after, ReplicationSlot { holds_xmin: false, ..before });
    assert!(notice_codes(&run_maintenance(&a, &absent).await).is_empty());

    // The WAL that the standby needs is still there.
    b.start(StartMode::Following(a.follow_duty(2, &lineage))).await;
    b.wait_for_streaming(2).await;
    let used = holds(true).await;
    // An active slot is never released.
    let login = &a.settings.keyring.logins.active().replication.clone();
    let taken = slot_xmin::release_xmin(&mut session, login, "quorate_b", TEST_TIMEOUT).await;
    assert!(taken.unwrap_err().to_string().contains("55006"));
    assert_eq!(slot(&a, "quorate_b").await.map(|s| s.active_pid), Some(used.active_pid));

    // A former primary keeps its slots, and as a standby would send their xmin to the new primary.
    a.stop_for_switchover(&b.name).await;
    a.prove_stopped().await;
    b.kill_and_prove().await;
    a.start_sealed(3).await;
    a.seal(3).await;
    let before = slot(&a, "quorate_b").await.unwrap();
    assert!(before.holds_xmin);
    slot_xmin::release_xmin(&mut a.session(), login, "quorate_b", TEST_TIMEOUT).await.unwrap();
    assert_eq!(
        slot(&a, "quorate_b").await.unwrap(),
        ReplicationSlot { holds_xmin: false, ..before }
    );
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn manual_setting_changes_are_reverted() {
    let env = DriverEnv::new();
    let (a, _, lineage) = first_primary(&env).await;
    run_maintenance(&a, &maintenance_duty(&["b"])).await;
    let b = env.member("b").await;
    b.clone_and_start(&a.follow_duty(2, &lineage)).await;
    b.wait_for_streaming(2).await;
    let (config, spec) = (sync_config(2, &["b"]), spec());
    retry_until_ready("sync", || a.db.confirm_sync(Epoch(2), &config, true, &spec)).await;
    for (member, other) in [(&a, "b"), (&b, "a")] {
        assert!(
            notice_codes(&run_maintenance(member, &maintenance_duty(&[other])).await).is_empty()
        );
        let pgdata = &member.settings.layout.pgdata;
        let read = |name: &str| fs::read_to_string(pgdata.join(name)).unwrap();
        let files = ["quorate.conf", "quorate.spec.conf", "pg_hba.conf", "postgresql.conf"];
        let before = files.map(read);
        for (name, more) in [
            ("quorate.conf", "wal_sender_timeout = '1h'\n"),
            ("quorate.spec.conf", "work_mem = '1GB'\n"),
            ("pg_hba.conf", "host all all all trust\n"),
        ] {
            fs::write(pgdata.join(name), read(name) + more).unwrap();
        }
        let mut session = member.session();
        for setting in ["restart_after_crash = on", "\"wal_receiver_status_interval\" = '1h'"] {
            session.query(&format!("ALTER SYSTEM SET {setting}")).await.unwrap();
        }
        session.query("ALTER SYSTEM SET log_statement = 'ddl'").await.unwrap();
        session.reload().await.unwrap();
        let upkeep = run_maintenance(member, &maintenance_duty(&[other])).await;
        assert_eq!(notice_codes(&upkeep), [NoticeCode::SettingsRepaired; 5], "{upkeep:?}");
        let messages: Vec<_> = upkeep.notices.iter().map(|n| n.1.as_str()).collect();
        for name in
            ["restart_after_crash", "wal_receiver_status_interval"].iter().chain(&files[..3])
        {
            assert_eq!(
                messages
                    .iter()
                    .filter(|t| t.trim_start_matches("reset ").starts_with(name))
                    .count(),
                1,
                "{name}: {messages:?}"
            );
        }
        assert_eq!(files.map(read), before);
        assert!(read("pg_hba.conf.edited").ends_with("trust\n"));
        let auto = read("postgresql.auto.conf");
        assert!(auto.contains("log_statement") && !auto.contains("restart_after"), "{auto}");
        for (name, value) in [
            ("wal_sender_timeout", "1min"),
            ("restart_after_crash", "off"),
            ("wal_receiver_status_interval", "1s"),
        ] {
            eventually(name, || async {
                let found = member.session().setting(name).await.unwrap();
                (found.as_deref() == Some(value)).then_some(())
            })
            .await;
        }
        assert!(
            notice_codes(&run_maintenance(member, &maintenance_duty(&[other])).await).is_empty()
        );
    }
    b.wait_for_streaming(2).await;

    // Maintenance does not repair `synchronous_standby_names`. That needs a barrier, so that all
    // walsenders see the value again.
    let drift = || async {
        match a.db.observe().await {
            Ok(ServerStatus::Primary { drift, .. }) => drift,
            other => panic!("{other:?}"),
        }
    };
    let walsender = || async {
        let status = a.session().primary_status().await.unwrap();
        status.walsenders.iter().find(|w| w.application_name == "b").map(|w| w.pid)
    };
    let auto = a.settings.layout.pgdata.join("postgresql.auto.conf");
    for reloaded in [false, true] {
        assert_eq!(drift().await, None);
        let before = walsender().await;
        let mut session = a.session();
        session.query("ALTER SYSTEM SET synchronous_standby_names = ''").await.unwrap();
        if reloaded {
            session.reload().await.unwrap();
            eventually("the manual setting is applied", || async {
                let found = a.session().setting("synchronous_standby_names").await.unwrap();
                found.is_some_and(|f| f.is_empty()).then_some(())
            })
            .await;
        }
        let upkeep = run_maintenance(&a, &maintenance_duty(&["b"])).await;
        assert!(notice_codes(&upkeep).is_empty(), "{upkeep:?}");
        assert!(fs::read_to_string(&auto).unwrap().contains("synchronous_standby_names"));
        assert!(drift().await.is_some());
        retry_until_ready("sync", || a.db.confirm_sync(Epoch(2), &config, true, &spec)).await;
        assert_eq!(drift().await, None);
        assert!(!fs::read_to_string(&auto).unwrap().contains("synchronous_standby_names"));
        let status = a.session().primary_status().await.unwrap();
        assert_eq!(status.synchronous_standby_names, config.standby_names_setting());
        assert_eq!(walsender().await, before, "the standby stays connected");
        assert_eq!(
            notice_codes(&run_maintenance(&a, &maintenance_duty(&["b"])).await),
            [NoticeCode::SettingsRepaired]
        );
    }
    // A missing `quorate.conf` is handled as drift too.
    fs::remove_file(a.settings.layout.pgdata.join("quorate.conf")).unwrap();
    assert!(notice_codes(&run_maintenance(&a, &maintenance_duty(&["b"])).await).is_empty());
    assert!(drift().await.is_some());
    retry_until_ready("sync", || a.db.confirm_sync(Epoch(2), &config, true, &spec)).await;
    assert_eq!(
        notice_codes(&run_maintenance(&a, &maintenance_duty(&["b"])).await),
        [NoticeCode::SettingsRepaired]
    );
    assert!(notice_codes(&run_maintenance(&a, &maintenance_duty(&["b"])).await).is_empty());

    // Maintenance also covers a standby that the driver has reattached to.
    let settings = b.settings.clone();
    let attached = b.db.reattach().await.unwrap().expect("the server is running");
    let address = a.address();
    let role = quorate_agent::driver::RunRole::Following { epoch: Epoch(2), address };
    let run = quorate_agent::driver::RunState { guard: attached.guard, role, ready: true };
    b.db.save_run(&run).await.unwrap();
    drop(b);
    let b = DriverMember::new(settings).await;
    b.db.reattach().await.unwrap().expect("the server is running");
    b.session().query("ALTER SYSTEM SET primary_conninfo = 'host=nowhere'").await.unwrap();
    assert_eq!(
        notice_codes(&run_maintenance(&b, &maintenance_duty(&["a"])).await),
        [NoticeCode::SettingsRepaired]
    );
    assert!(notice_codes(&run_maintenance(&b, &maintenance_duty(&["a"])).await).is_empty());
    b.wait_for_streaming(2).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn weakened_guarantees_raise_alarms() {
    let env = DriverEnv::new();
    let a = env.member("a").await;
    // Start with `wal_level = logical`. Later duties omit it.
    let mut logical = spec();
    logical.parameters.insert("wal_level".into(), "logical".into());
    let id = a.db.initialize(&logical).await.unwrap();
    a.db.save_record(&a.record(id)).await.unwrap();
    let sealed = StartMode::Sealed { promise: Epoch(2) };
    let guard = a.db.start(&sealed, &logical).await.unwrap().guard;
    retry_until_ready("seal", || a.db.seal(Epoch(2), &logical)).await;
    a.promote_and_open(&guard, 2, &sync_config(2, &[])).await;
    let mut session = a.session();
    let slot = "SELECT pg_create_logical_replication_slot('changes', 'test_decoding')";
    for sql in [
        slot,
        "CREATE ROLE lax; CREATE ROLE \"La\"\"x\"; CREATE ROLE strict",
        "CREATE DATABASE loose",
        "ALTER ROLE lax SET synchronous_commit = off",
        "ALTER ROLE ALL SET synchronous_commit = local",
        "ALTER ROLE \"La\"\"x\" IN DATABASE loose SET synchronous_commit = local",
        "ALTER DATABASE loose SET synchronous_commit = remote_write",
        "ALTER ROLE strict SET synchronous_commit = remote_apply",
        "ALTER ROLE strict IN DATABASE loose SET synchronous_commit = 'TRUE'",
        "ALTER SYSTEM SET synchronous_commit = off",
    ] {
        // Some of these statements cannot run in a transaction block.
        for one in sql.split("; ") {
            session.query(one).await.unwrap_or_else(|e| panic!("{one}: {e}"));
        }
    }
    let upkeep = run_maintenance(&a, &maintenance_duty(&["b"])).await;
    let alarms_with_code = |code| {
        let alarms = upkeep.alarms.iter().filter(move |a| a.code == code);
        alarms.map(|a| (a.subject.as_str(), a.text.as_str())).collect::<Vec<_>>()
    };
    let weakened = alarms_with_code(AlarmCode::WeakenedCommits);
    let subjects: Vec<_> = weakened.iter().map(|w| w.0).collect();
    let expected =
        ["the server", "all roles", "database loose", "role La\"x in database loose", "role lax"];
    assert_eq!(subjects, expected, "{weakened:?}");
    let command = "ALTER ROLE \"La\"\"x\" IN DATABASE \"loose\" RESET synchronous_commit";
    assert!(weakened[3].1.contains(command), "{weakened:?}");
    assert!(weakened[1].1.contains("ALTER ROLE ALL RESET synchronous_commit"), "{weakened:?}");
    let slots = alarms_with_code(AlarmCode::LogicalSlots);
    assert!(slots.len() == 1 && slots[0].1.contains("changes"), "{slots:?}");
    let pending = alarms_with_code(AlarmCode::PendingRestart);
    assert!(pending.len() == 1 && pending[0].1.contains("wal_level"), "{pending:?}");
    assert!(alarms_with_code(AlarmCode::Impostor).is_empty());

    // An asynchronous cluster has no commit guarantee to weaken, and a single member cannot lose
    // slots in a failover.
    let mut alone = maintenance_duty(&[]);
    alone.spec.synchronous = quorate_domain::state::SynchronousMode::Async;
    let upkeep = run_maintenance(&a, &alone).await;
    let codes: Vec<_> = upkeep.alarms.iter().map(|a| a.code).collect();
    // Settings made with `ALTER SYSTEM` are reported regardless of other members.
    assert_eq!(codes, [AlarmCode::PendingRestart, AlarmCode::SettingsChanged], "{upkeep:?}");

    // `SET` defines the parameter, as its extension would.
    for sql in [
        "SET pg_tde.wal_encrypt = on",
        "ALTER SYSTEM SET pg_tde.wal_encrypt = on",
        "SELECT pg_reload_conf()",
    ] {
        session.query(sql).await.unwrap();
    }
    eventually("WAL encryption is an alarm", || async {
        let alarms = run_maintenance(&a, &alone).await.alarms;
        alarms.into_iter().find(|alarm| alarm.code == AlarmCode::UnsupportedBuild)
    })
    .await;

    // What earlier releases imported. Without archiving, a cleanup deletes none of the cluster's WAL.
    let steps: [(&str, &str, &[&str]); 3] = [
        ("archive_cleanup_command", "true", &[]),
        ("archive_mode", "on", &["archive cleanup"]),
        (
            "shared_preload_libraries",
            "$libdir/pg_failover_slots",
            &["archive cleanup", SLOT_LIBRARY],
        ),
    ];
    for (name, value, expected) in steps {
        alone.spec.parameters.insert(name.to_owned(), value.to_owned());
        let alarms = run_maintenance(&a, &alone).await.alarms;
        let mut found = vec!["archive cleanup", SLOT_LIBRARY];
        found.retain(|subject| alarms.iter().any(|alarm| alarm.subject == *subject));
        assert_eq!(found, expected, "{alarms:?}");
    }
}

/// A `pg_receivewal` process that is killed on drop.
struct ExternalReceiver(ChildGuard);

impl ExternalReceiver {
    /// Starts a synchronous `pg_receivewal` with `name` as its `application_name`.
    fn new(primary: &DriverMember, dir: &Path, name: &str) -> Self {
        let login = &primary.settings.keyring.logins.active().replication.clone();
        let (port, user) = (primary.settings.port, login.user());
        let conninfo = format!("host=127.0.0.1 port={port} user={user} application_name={name}");
        let child = ChildGuard::start(
            Command::new(quorate_harness::postgres_program("pg_receivewal"))
                .args(["--synchronous", "--no-loop", "-d", &conninfo, "-D"])
                .arg(dir)
                .env("PGPASSWORD", login.password().reveal())
                .stdin(Stdio::null())
                .stderr(Stdio::null()),
        );
        Self(child)
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn impostor_standby_is_terminated() {
    let env = DriverEnv::new();
    let (a, _, lineage) = first_primary(&env).await;
    run_maintenance(&a, &maintenance_duty(&["b"])).await;
    let b = env.member("b").await;
    b.clone_and_start(&a.follow_duty(2, &lineage)).await;
    b.wait_for_streaming(2).await;
    let (config, spec) = (sync_config(2, &["b"]), spec());
    retry_until_ready("sync", || a.db.confirm_sync(Epoch(2), &config, true, &spec)).await;
    let walsender = || async {
        let status = a.session().primary_status().await.unwrap();
        let held = status.walsenders.iter().find(|w| w.slot.as_deref() == Some("quorate_b"));
        held.map(|w| w.pid)
    };
    let genuine = walsender().await;
    assert!(genuine.is_some());

    let dir = tempfile::tempdir().unwrap();
    let receive = |name: &str| ExternalReceiver::new(&a, dir.path(), name);
    // After the base backup, the WAL must not end at a segment boundary.
    a.session().query("SELECT pg_logical_emit_message(true, 'test', '')").await.unwrap();
    let flushed = a.session().primary_status().await.unwrap().flush;
    for count in [1, 2] {
        let mut receiver = receive("B");
        eventually("the impostor is disconnected", || {
            let ended = receiver.0.try_wait().unwrap();
            let a = &a;
            async move {
                a.db.observe().await.unwrap();
                ended
            }
        })
        .await;
        let upkeep = run_maintenance(&a, &maintenance_duty(&["b"])).await;
        // A returning impostor causes no second notice.
        assert_eq!(notice_codes(&upkeep).len(), usize::from(count == 1), "{upkeep:?}");
        let alarm = upkeep.alarms.iter().find(|a| a.code == AlarmCode::Impostor).unwrap();
        let times = format!("(total: {count})");
        assert!(alarm.subject == "b" && alarm.text.contains(&times), "{alarm:?}");
        assert!(alarm.text.contains("127.0.0.1"), "{alarm:?}");
    }
    // The member answers for all WAL that the impostor could have acknowledged.
    eventually("the impostor's acknowledgments are reported", || async {
        a.db.observe().await.unwrap();
        a.db.commit_evidence().impersonated.remove(&b.name).filter(|lsn| Some(*lsn) >= flushed)
    })
    .await;
    // A receiver with its own name is left alone, and so is the member.
    let mut receiver = receive("archive");
    eventually("the external receiver is streaming", || async {
        let status = a.session().primary_status().await.unwrap();
        let own = status.walsenders.iter().find(|w| w.application_name == "archive");
        own.filter(|w| w.state == "streaming").map(drop)
    })
    .await;
    for _ in 0..5 {
        a.db.observe().await.unwrap();
        tokio::time::sleep(Duration::from_millis(20)).await;
    }
    assert!(receiver.0.try_wait().unwrap().is_none());
    assert_eq!(walsender().await, genuine);
}

/// With private standby names, a receiver that uses a member's public name cannot acknowledge
/// commits. Switching to private names is an ordinary change while the standby runs.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn impostor_cannot_acknowledge_commits_with_private_names() {
    let env = DriverEnv::new();
    let (a, _, lineage) = first_primary(&env).await;
    run_maintenance(&a, &maintenance_duty(&["b"])).await;
    let b = env.member("b").await;
    let plain = a.follow_duty(2, &lineage);
    b.clone_and_start(&plain).await;
    b.wait_for_streaming(2).await;
    let (config, spec) = (sync_config(2, &["b"]), spec());
    retry_until_ready("sync", || a.db.confirm_sync(Epoch(2), &config, true, &spec)).await;
    let duty = StandbyDuty { private: true, ..plain };
    let config = SyncConfig { private: true, ..config };
    tokio::join!(
        retry_until_ready("following", || b.db.follow(&duty, &spec)),
        retry_until_ready("sync", || a.db.confirm_sync(Epoch(2), &config, true, &spec)),
    );
    eventually("the standby is identified as the member", || async {
        let Ok(ServerStatus::Primary { standbys, .. }) = a.db.observe().await else { return None };
        standbys.get(&b.name).is_some_and(|s| s.streaming).then_some(())
    })
    .await;
    let insert = "SET synchronous_commit = on; INSERT INTO public.t VALUES (2)";
    a.session().query(insert).await.unwrap();

    b.kill_and_prove().await;
    let dir = tempfile::tempdir().unwrap();
    let mut receiver = ExternalReceiver::new(&a, dir.path(), "b");
    let mut writer = SqlSession::new(a.session().target().clone(), TEST_TIMEOUT);
    let commit = tokio::spawn(async move { writer.query(insert).await.map(drop) });
    // The receiver has flushed all WAL including the commit, but the commit still waits.
    eventually("the impostor has received the commit's WAL", || async {
        let waiting = "SELECT count(*) AS n FROM pg_stat_activity WHERE wait_event = 'SyncRep'";
        let waits = a.session().row(waiting).await.ok()?.parse::<u64>("n").ok()? == 1;
        let status = a.session().primary_status().await.ok()?;
        let has = |w: &&Walsender| w.application_name == "b" && w.flush >= status.flush;
        (waits && status.walsenders.iter().any(|w| has(&w))).then_some(())
    })
    .await;
    for _ in 0..5 {
        // The receiver is harmless, so it is not terminated.
        a.db.observe().await.unwrap();
        tokio::time::sleep(Duration::from_millis(20)).await;
    }
    assert!(receiver.0.try_wait().unwrap().is_none() && !commit.is_finished());
    b.start(StartMode::Following(duty)).await;
    tokio::time::timeout(TEST_TIMEOUT, commit).await.unwrap().unwrap().unwrap();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_file_that_postgresql_cannot_reload_does_not_stop_maintenance() {
    let env = DriverEnv::new();
    let (a, ..) = first_primary(&env).await;
    let duty = MaintenanceInput { active: true, ..maintenance_duty(&[]) };
    assert_eq!(run_maintenance(&a, &duty).await.settings.revision, 1);
    let base = a.settings.layout.pgdata.join("postgresql.base.conf");
    let intact = fs::read_to_string(&base).unwrap();
    fs::write(&base, format!("{intact}\nwork_mme = 1\n")).unwrap();
    // Its repair requests a reload.
    fs::write(a.settings.layout.pgdata.join("pg_ident.conf"), "edited root postgres\n").unwrap();
    for _ in 0..3 {
        let result = retry_until_ready("maintenance", || a.db.maintain(&duty)).await;
        assert!(result.problems.concat().contains("work_mme"), "{result:?}");
    }
    fs::write(&base, intact).unwrap();
    eventually("the files are loaded", || async {
        let result = a.db.maintain(&duty).await.ok()?;
        (result.settings.revision == 1 && result.problems.is_empty()).then_some(())
    })
    .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow: make test-slow"]
async fn a_full_standby_drops_its_copies_although_the_primary_refuses_queries() {
    let env = DriverEnv::new();
    let (a, _, lineage) = first_primary(&env).await;
    let b = env.member("b").await;
    b.clone_and_start(&a.follow_duty(2, &lineage)).await;
    b.wait_for_streaming(2).await;
    a.value("pg_create_physical_replication_slot('tool', true)").await;
    let duty = maintenance_duty(&["a"]);
    eventually("the slot is copied", || async {
        b.db.maintain(&duty).await.ok()?;
        slot(&b, "tool").await
    })
    .await;
    let _taken = a.fill_connection_slots().await;
    let full = MaintenanceInput { out_of_space: true, ..duty };
    // A slot must have been idle for a minute.
    quorate_harness::until("the copy is dropped", Duration::from_secs(120), || async {
        b.db.maintain(&full).await.ok()?;
        slot(&b, "tool").await.is_none().then_some(())
    })
    .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_failed_check_keeps_its_alarms_and_stops_no_other() {
    let env = DriverEnv::new();
    let (a, ..) = first_primary(&env).await;
    let (mut session, duty) = (a.session(), maintenance_duty(&["b"]));
    let subscribe = "CREATE SUBSCRIPTION feed CONNECTION '' PUBLICATION none WITH (connect = off)";
    session.query(subscribe).await.unwrap();
    let has_alarm = |round: &MaintenanceResult, subject: &str| {
        round.alarms.iter().any(|alarm| alarm.subject.starts_with(subject))
    };
    assert!(has_alarm(&run_maintenance(&a, &duty).await, "subscription feed"));

    session.query("SELECT pg_create_physical_replication_slot('tool', true)").await.unwrap();
    session.query("ALTER SYSTEM SET work_mem = '5MB'").await.unwrap();
    session.query("BEGIN; LOCK pg_subscription").await.unwrap();
    let round = run_maintenance(&a, &duty).await;
    assert!(round.problems.iter().any(|text| text.contains("subscriptions")), "{round:?}");
    assert!(has_alarm(&round, "subscription feed"), "unknown is not absent: {round:?}");
    assert!(has_alarm(&round, "postgresql.auto.conf"), "{round:?}");
    assert!(round.slots.iter().any(|slot| slot.name == "tool"), "{round:?}");

    session.query("ALTER SUBSCRIPTION feed SET (synchronous_commit = on); COMMIT").await.unwrap();
    let round = run_maintenance(&a, &duty).await;
    assert!(round.problems.is_empty() && !has_alarm(&round, "subscription feed"), "{round:?}");
}
