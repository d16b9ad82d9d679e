//! Tests of driver faults: unreadable records, invalid parameters, frozen standbys, killed guards,
//! foreign clusters and manual changes.

use std::os::unix::fs::PermissionsExt;
use std::process::{Command, Stdio};
use std::sync::Arc;
use std::time::{Duration, Instant};

use quorate_agent::driver::{
    DataStorage, Error, ExitProof, Maintenance, MaintenanceInput, Monitoring, PrimaryRole,
    ProcessControl, ProcessTree, ServerStatus, StandbyRole, StartMode,
};
use quorate_domain::member::member_record::MemberRecord;
use quorate_domain::state::alarm::AlarmCode;
use quorate_domain::state::observation::DataDirState;
use quorate_driver::PgDatabase;
use quorate_testkit::ChildGuard;
use quorate_types::{Epoch, SystemId};

use super::harness::*;

#[tokio::test]
async fn unreadable_member_record_is_an_error() {
    let env = DriverEnv::new();
    let a = env.member("a").await;
    assert_eq!(a.db.load_record().await.unwrap(), None);
    let mut record = a.record(SystemId(u64::MAX));
    record.promised = Epoch(7);
    a.db.save_record(&record).await.unwrap();
    assert_eq!(a.db.load_record().await.unwrap(), Some(record.clone()));
    let file = a.settings.state_dir.join("member.json");
    assert_eq!(std::fs::metadata(&file).unwrap().permissions().mode() & 0o777, 0o600);
    record.member = member("b");
    for bad in [serde_json::to_vec(&record).unwrap(), b"".to_vec(), b"{".to_vec()] {
        std::fs::write(&file, bad).unwrap();
        let error = a.db.load_record().await.unwrap_err();
        assert!(
            matches!(&error, Error::Failed(reason) if reason.contains("member.json")),
            "{error}"
        );
    }
}

#[tokio::test]
async fn directories_inaccessible_to_postgresql_are_reported() {
    let env = DriverEnv::new();
    let settings = env.settings("a");
    let data_dir = settings.state_dir.ancestors().nth(2).unwrap().to_owned();
    std::fs::create_dir(&data_dir).unwrap();
    std::fs::set_permissions(&data_dir, std::fs::Permissions::from_mode(0o700)).unwrap();
    let result = PgDatabase::new(settings.clone()).await;
    // SAFETY: `geteuid` takes no arguments and cannot fail.
    if unsafe { libc::geteuid() } == 0 {
        let Err(Error::Host(reason)) = result else {
            panic!("the inaccessible directory was accepted")
        };
        assert!(reason.contains("chmod o+x"), "{reason}");
    } else {
        quorate_testkit::skip_part!("running PostgreSQL as another user needs root");
    }
    std::fs::set_permissions(&data_dir, std::fs::Permissions::from_mode(0o755)).unwrap();
    let a = DriverMember::new(settings).await;
    // Stopping is a no-op when no server runs.
    assert_eq!(a.db.reattach().await.unwrap(), Err(ExitProof::Assumed));
    a.db.kill().await.unwrap();
    a.db.stop().await.unwrap();
    a.prove_stopped().await;
    let mode = StartMode::Sealed { promise: Epoch(2) };
    assert!(matches!(a.db.start(&mode, &spec()).await, Err(Error::Failed(_))));
    assert_eq!(*a.db.tree().borrow(), ProcessTree::None);
}

/// Stops a process with SIGSTOP and resumes it on drop.
pub(super) struct FrozenProcess(i32);

impl FrozenProcess {
    pub(super) fn new(pid: i32) -> Self {
        // SAFETY: `kill` takes only integers.
        unsafe { libc::kill(pid, libc::SIGSTOP) };
        let (frozen, started) = (Self(pid), Instant::now());
        // The signal takes effect only when the process is next scheduled.
        let status = format!("/proc/{pid}/status");
        while !std::fs::read_to_string(&status).unwrap().contains("State:\tT") {
            assert!(started.elapsed() < TEST_TIMEOUT, "process {pid} did not stop");
            std::thread::sleep(Duration::from_millis(1));
        }
        frozen
    }
}

impl Drop for FrozenProcess {
    fn drop(&mut self) {
        // SAFETY: `kill` takes only integers.
        unsafe { libc::kill(self.0, libc::SIGCONT) };
    }
}

/// Returns the PID of the member's PostgreSQL process whose title contains `part`. Other tests use
/// the same member names, so the data directory must match too.
pub(super) fn find_pid(member: &DriverMember, part: &str) -> i32 {
    let pids = std::fs::read_dir("/proc").unwrap();
    let mut pids = pids.filter_map(|e| e.ok()?.file_name().to_str()?.parse::<i32>().ok());
    let is_wanted = |pid: &i32| {
        let title = std::fs::read_to_string(format!("/proc/{pid}/cmdline")).unwrap_or_default();
        let dir = std::fs::read_link(format!("/proc/{pid}/cwd")).unwrap_or_default();
        title.contains(part) && dir == member.settings.layout.pgdata
    };
    pids.find(is_wanted).unwrap_or_else(|| panic!("no {part} of {}", member.name))
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn frozen_standby_does_not_block_a_switchover() {
    let env = DriverEnv::new();
    let (a, _, lineage) = first_primary(&env).await;
    let (b, c) = (env.member("b").await, env.member("c").await);
    let duty = a.follow_duty(2, &lineage);
    for other in [&b, &c] {
        other.clone_and_start(&duty).await;
        other.wait_for_streaming(2).await;
    }

    // The switchover is canceled during preparation: the primary keeps running.
    let off: quorate_agent::driver::StillRequested = std::sync::Arc::new(|| false);
    let error = a.db.stop_for_switchover(&b.name, &[].into(), &off).await.unwrap_err();
    assert!(matches!(&error, Error::NotReady(_)), "{error}");
    a.session().query("INSERT INTO public.t VALUES (1)").await.unwrap();

    // The target is frozen: the primary keeps running.
    let frozen = FrozenProcess::new(find_pid(&b, "walreceiver"));
    let error =
        a.db.stop_for_switchover(&b.name, &[].into(), &always_requested()).await.unwrap_err();
    assert!(is_unacknowledged(&error), "{error}");
    a.session().query("INSERT INTO public.t VALUES (2)").await.unwrap();
    drop(frozen);

    // Another standby is frozen: the switchover proceeds.
    let frozen = FrozenProcess::new(find_pid(&c, "walreceiver"));
    fill_replication_sockets(&a).await;
    a.stop_for_switchover(&b.name).await;
    assert!(
        matches!(&*a.db.tree().borrow(), ProcessTree::Exiting { how } if how.contains("code 0"))
    );
    a.prove_stopped().await;
    drop(frozen);
    a.start_sealed(3).await;
    assert_eq!(a.seal(3).await, b.seal(3).await);
    assert_eq!(b.row_count("t").await, Some(3));
}

/// Writes more WAL than the socket of a frozen standby holds.
async fn fill_replication_sockets(primary: &DriverMember) {
    let sql = "SELECT pg_logical_emit_message(true, 'test', repeat('x', 20000000))";
    let mut session = primary.session();
    session.query(sql).await.unwrap();
    let mut before = None;
    loop {
        let walsenders = session.primary_status().await.unwrap().walsenders;
        let sent = Some(walsenders.iter().map(|w| w.sent).min());
        if std::mem::replace(&mut before, sent) == sent {
            return;
        }
        tokio::time::sleep(Duration::from_millis(200)).await;
    }
}

/// PostgreSQL flushes asynchronous commits only after every walsender has reacted to the shutdown.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn blocked_walsender_does_not_cost_the_shutdown_checkpoint() {
    let env = DriverEnv::new();
    let (a, _, lineage) = first_primary(&env).await;
    let b = env.member("b").await;
    b.clone_and_start(&a.follow_duty(2, &lineage)).await;
    b.wait_for_streaming(2).await;
    let _frozen = FrozenProcess::new(find_pid(&b, "walreceiver"));
    fill_replication_sockets(&a).await;
    a.db.stop().await.unwrap();
    assert!(a.db.has_stopped_cleanly().await);
}

/// The process that has stalled the shutdown exits while the agent flushes the WAL. PostgreSQL then
/// terminates the agent's session, and a blocked walsender holds up the checkpoint.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn interrupted_wal_flush_does_not_cost_the_shutdown_checkpoint() {
    let env = DriverEnv::new();
    let (a, _, lineage) = first_primary(&env).await;
    let b = env.member("b").await;
    b.clone_and_start(&a.follow_duty(2, &lineage)).await;
    b.wait_for_streaming(2).await;
    let _frozen = FrozenProcess::new(find_pid(&b, "walreceiver"));
    fill_replication_sockets(&a).await;
    // The flush calls this function first.
    let marker = a.settings.layout.pgdata.join("flush_began");
    let delay_flush = format!(
        "ALTER FUNCTION pg_current_wal_insert_lsn RENAME TO original; \
         CREATE FUNCTION pg_catalog.pg_current_wal_insert_lsn() RETURNS pg_lsn LANGUAGE sql AS \
         $$ COPY (SELECT 1) TO '{}'; SELECT original() FROM pg_sleep(60) $$",
        marker.display()
    );
    a.session().query(&delay_flush).await.unwrap();

    let wal_writer = FrozenProcess::new(find_pid(&a, "walwriter"));
    let interrupt_flush = async {
        eventually("the flush begins", || async { marker.exists().then_some(()) }).await;
        drop(wal_writer);
    };
    let (stopped, ()) = tokio::join!(a.db.stop(), interrupt_flush);
    stopped.unwrap();
    assert!(a.db.has_stopped_cleanly().await);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn barrier_terminates_only_a_hung_walsender_that_commits_do_not_need() {
    let env = DriverEnv::new();
    let (a, _, lineage) = first_primary(&env).await;
    let b = env.member("b").await;
    b.clone_and_start(&a.follow_duty(2, &lineage)).await;
    b.wait_for_streaming(2).await;
    let walsender = || async {
        let status = a.session().primary_status().await.unwrap();
        status.walsenders.iter().find(|w| w.application_name == "b").map(|w| w.pid)
    };
    let (config, spec) = (sync_config(2, &["b"]), spec());
    let before = walsender().await;
    let confirm = async |config| {
        retry_until_ready("sync", || a.db.confirm_sync(Epoch(2), config, false, &spec)).await
    };
    let confirm_while_hung = async |config| {
        let _frozen = FrozenProcess::new(find_pid(&a, "walsender"));
        for _ in 0..2 {
            let late = a.db.confirm_sync(Epoch(2), config, false, &spec).await.unwrap_err();
            assert!(matches!(late, Error::TimedOut { .. }), "{late}");
        }
    };
    let (wider, none) = (sync_config(2, &["b", "c"]), sync_config(2, &[]));
    confirm(&config).await;
    confirm_while_hung(&wider).await;
    confirm(&wider).await;
    assert_eq!(walsender().await, before);

    confirm_while_hung(&none).await;
    confirm(&none).await;
    eventually("a new walsender starts", || async {
        walsender().await.filter(|pid| Some(*pid) != before)
    })
    .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn higher_write_quorum_is_not_confirmed_while_a_walsender_fails_to_reload() {
    let env = DriverEnv::new();
    let (a, _, lineage) = first_primary(&env).await;
    let (b, c) = (env.member("b").await, env.member("c").await);
    for standby in [&b, &c] {
        standby.clone_and_start(&a.follow_duty(2, &lineage)).await;
        standby.wait_for_streaming(2).await;
    }
    let (mut config, spec) = (sync_config(2, &["b", "c"]), spec());
    retry_until_ready("sync", || a.db.confirm_sync(Epoch(2), &config, true, &spec)).await;
    let walsenders = "SELECT string_agg(pid::text, ' ' ORDER BY pid) FROM pg_stat_replication";
    let before = a.value(walsenders).await;
    // The walsender keeps sending from the WAL segment that it has open.
    let pid = a.value("SELECT pid FROM pg_stat_replication WHERE application_name = 'b'").await;
    let limit_files = async |count: u32| {
        let program = format!("prlimit --pid {pid} --nofile={count}:");
        let sql = format!("COPY (SELECT WHERE false) TO PROGRAM '{program}'");
        a.session().query(&sql).await.unwrap();
    };
    limit_files(0).await;
    config.w = 2;
    let confirm = || a.db.confirm_sync(Epoch(2), &config, true, &spec);
    let hint = format!("pg_terminate_backend({pid})");
    eventually("the error names the walsender", || async {
        confirm().await.unwrap_err().to_string().contains(&hint).then_some(())
    })
    .await;

    limit_files(1024).await;
    eventually("a later probe succeeds", || async { confirm().await.ok() }).await;
    let names = a.value("current_setting('synchronous_standby_names')").await;
    assert_eq!(names, config.standby_names_setting());
    assert_eq!(a.value(walsenders).await, before, "a standby that commits need was disconnected");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn change_of_the_standbys_terminates_member_connections_that_do_not_stream() {
    let env = DriverEnv::new();
    let (a, _, lineage) = first_primary(&env).await;
    let c = env.member("c").await;
    c.clone_and_start(&a.follow_duty(2, &lineage)).await;
    c.wait_for_streaming(2).await;
    a.value("SELECT slot_name FROM pg_create_physical_replication_slot('quorate_b', true)").await;
    let login = a.settings.keyring.logins.active().replication.clone();
    let _idle = ["b", "backup"].map(|name| {
        let (port, user) = (a.settings.port, login.user());
        let mut psql = Command::new(quorate_harness::postgres_program("psql"));
        psql.arg(format!(
            "host=127.0.0.1 port={port} user={user} replication=true application_name={name}"
        ));
        ChildGuard::start(psql.env("PGPASSWORD", login.password().reveal()).stdin(Stdio::piped()))
    });
    let names = "SELECT string_agg(application_name, ' ' ORDER BY application_name) \
                 FROM pg_stat_replication";
    a.wait_until(&format!("({names}) = 'b backup c'")).await;
    let standby = "SELECT pid FROM pg_stat_replication WHERE application_name = 'c'";
    let (before, slow_login) = (a.value(standby).await, a.begin_login().await);

    let (config, spec) = (sync_config(2, &["c"]), spec());
    retry_until_ready("sync", || a.db.confirm_sync(Epoch(2), &config, true, &spec)).await;
    assert_eq!((a.value(names).await.as_str(), is_connected(&slow_login)), ("backup c", false));
    assert_eq!(a.value(standby).await, before, "a standby that commits need was disconnected");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn manual_changes_cannot_start_a_primary() {
    let env = DriverEnv::new();
    let (a, _, _) = first_primary(&env).await;
    let alter = ["primary_conninfo = 'host=nowhere'", "synchronous_standby_names = '*'"];
    for setting in alter {
        a.session().query(&format!("ALTER SYSTEM SET {setting}")).await.unwrap();
    }
    // The settings are reverted while the server runs.
    let (config, mut spec) = (sync_config(2, &[]), spec());
    retry_until_ready("sync", || a.db.confirm_sync(Epoch(2), &config, true, &spec)).await;
    let status = a.session().primary_status().await.unwrap();
    assert_eq!(status.synchronous_standby_names, "");
    a.kill_and_prove().await;

    let pgdata = &a.settings.layout.pgdata;
    assert!(!pgdata.join("postmaster.pid").exists());
    let _ = std::fs::remove_file(pgdata.join("standby.signal"));
    std::fs::write(pgdata.join("recovery.signal"), "").unwrap();
    std::fs::write(pgdata.join("promote"), "").unwrap();
    // An invalid parameter must not prevent the start.
    spec.parameters.insert("work_mem".into(), "much".into());
    let mode = StartMode::Sealed { promise: Epoch(3) };
    let started = a.db.start(&mode, &spec).await.unwrap();
    let position = retry_until_ready("seal", || a.db.seal(Epoch(3), &spec)).await;
    assert_eq!(position.wal_epoch, Epoch(2));
    assert!(a.session().is_in_recovery().await.unwrap());
    let shared_buffers = a.session().setting("shared_buffers").await.unwrap();
    assert_eq!(shared_buffers.as_deref(), Some("16MB"));
    let duty = MaintenanceInput { spec: spec.clone(), ..maintenance_duty(&[]) };
    let alarms = a.db.maintain(&duty).await.unwrap().alarms;
    let refused = alarms.iter().find(|a| a.code == AlarmCode::ParametersRefused);
    assert!(refused.is_some_and(|a| a.text.contains("work_mem")), "{alarms:?}");

    // Killing the guard kills the whole process tree, and the driver reports it.
    let mut tree = a.db.tree();
    let guard = std::fs::read(a.settings.guard_dir.join("guard.json")).unwrap();
    let guard: serde_json::Value = serde_json::from_slice(&guard).unwrap();
    assert_eq!(guard["guard_id"], started.guard.as_str());
    let pid = i32::try_from(guard["guard_pid"].as_i64().unwrap()).unwrap();
    // SAFETY: `kill` takes only integers.
    unsafe { libc::kill(pid, libc::SIGKILL) };
    tree.wait_for(|t| matches!(t, ProcessTree::Exiting { .. })).await.unwrap();
    a.db.kill().await.unwrap();
    a.prove_stopped().await;
    // Observing a server that was not started is an error, not proof of absence.
    assert!(a.db.observe().await.is_err());
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn foreign_cluster_is_not_cloned_and_missing_wal_is_reported() {
    let env = DriverEnv::new();
    let (a, _, lineage) = first_primary(&env).await;
    let b = env.member("b").await;
    let duty = a.follow_duty(2, &lineage);
    let foreign = MemberRecord { system_id: Some(SystemId(1)), ..b.record(SystemId(1)) };
    b.db.save_record(&foreign).await.unwrap();
    let error = b.db.clone_from(&duty, &spec(), Arc::new(|_, _| {})).await.unwrap_err();
    assert!(
        matches!(&error, Error::Failed(reason) if reason.contains("system identifier")),
        "{error}"
    );
    assert_eq!(b.db.inspect().await.unwrap(), DataDirState::Empty);
    std::fs::remove_file(b.settings.state_dir.join("member.json")).unwrap();
    b.clone_and_start(&duty).await;
    b.wait_for_streaming(2).await;
    b.db.stop().await.unwrap();
    b.prove_stopped().await;

    // Drop the standby's slot, so that the WAL it needs is recycled.
    let mut session = a.session();
    eventually("the slot is inactive", || async {
        let slots = a.session().slots().await.unwrap();
        slots.get("quorate_b").is_some_and(|s| s.active_pid.is_none()).then_some(())
    })
    .await;
    let removed =
        MaintenanceInput { obsolete_slots: vec!["quorate_b".to_owned()], ..maintenance_duty(&[]) };
    assert!(a.db.maintain(&removed).await.unwrap().problems.is_empty());
    assert!(a.session().slots().await.unwrap().is_empty());
    for n in 0..4 {
        let sql = format!("INSERT INTO public.t VALUES ({n}); SELECT pg_switch_wal()");
        session.query(&sql).await.unwrap();
        session.checkpoint(TEST_TIMEOUT).await.unwrap();
    }
    a.db.maintain(&maintenance_duty(&["b"])).await.unwrap();
    b.start(StartMode::Following(duty.clone())).await;
    let reason = eventually("the standby reports removed WAL", || async {
        match b.db.observe().await {
            Ok(ServerStatus::Standby { lacks_wal, .. }) => lacks_wal,
            _ => None,
        }
    })
    .await;
    assert!(reason.contains("has already been removed on"), "{reason}");

    // A re-clone fixes the standby, and the old directory is kept aside.
    b.db.stop().await.unwrap();
    b.prove_stopped().await;
    b.clone_and_start(&duty).await;
    b.wait_for_streaming(2).await;
    let aside_dirs = b.settings.layout.list_aside().unwrap();
    assert_eq!(aside_dirs.len(), 1, "{aside_dirs:?}");
}

/// The OOM killer should pick the offending backend, not the postmaster. The postmaster inherits
/// the `oom_score_adj` of `hanode`, and its children do not.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn backends_do_not_inherit_oom_score_adj() {
    // Stands in for the value of `hanode`. A negative value would need privileges.
    std::fs::write("/proc/self/oom_score_adj", "300").unwrap();
    let env = DriverEnv::new();
    let (a, _, _) = first_primary(&env).await;
    let score = |part: &str| {
        let file = format!("/proc/{}/oom_score_adj", find_pid(&a, part));
        let text = std::fs::read_to_string(file).unwrap();
        text.trim().parse::<i32>().unwrap()
    };
    assert_eq!(score("config_file="), 300, "the postmaster");
    assert_eq!(score("checkpointer"), 0);
    a.kill_and_prove().await;
}
