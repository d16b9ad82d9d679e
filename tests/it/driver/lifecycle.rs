//! Tests the lifecycle of two members: initialization, clone, switchover, crash and rewind.

use std::time::Duration;

use quorate_agent::driver::{
    DataStorage, ExitProof, Maintenance, Monitoring, PrimaryRole, ProcessControl, RewindOutcome,
    RunRole, RunState, ServerStatus, StandbyRole,
};
use quorate_domain::member::health::{HealthProbe, HealthProbeResult, ProcessActivity};
use quorate_domain::state::observation::{DataDirState, Fencing};
use quorate_types::{BootTime, Epoch};

use super::harness::*;

/// Asserts that every health probe succeeds and that the processes involved are visible.
async fn assert_healthy(member: &DriverMember) {
    for probe in HealthProbe::ALL {
        let result = member.db.probe(probe, TEST_TIMEOUT).await;
        assert!(matches!(result, HealthProbeResult::Ok { .. }), "{probe:?}: {result:?}");
    }
    let vitals = member.db.vitals(None).await;
    let is_seen = |a| matches!(a, ProcessActivity::Runnable | ProcessActivity::Sleeping { .. });
    assert!(is_seen(vitals.postmaster) && is_seen(vitals.held) && is_seen(vitals.writer));
    let (checkpointer, overdue) = member.db.checkpointer().await;
    assert!(is_seen(checkpointer) && !overdue, "{checkpointer:?} {overdue}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn two_members_complete_the_lifecycle() {
    let env = DriverEnv::new();
    let (a, guard, lineage) = first_primary(&env).await;
    let b = env.member("b").await;
    let spec = spec();
    assert_eq!(b.db.inspect().await.unwrap(), DataDirState::Empty);

    // A clone streams from the primary.
    let duty = a.follow_duty(2, &lineage);
    b.clone_and_start(&duty).await;
    b.wait_for_streaming(2).await;
    let (epoch, end) = b.db.primary_lsn(&duty).await.unwrap();
    assert_eq!(epoch, Epoch(2));
    eventually("the clone flushes WAL up to the primary's LSN", || async {
        match b.db.observe().await {
            Ok(ServerStatus::Standby { flushed, .. }) => (flushed >= end).then_some(()),
            _ => None,
        }
    })
    .await;

    // The clone becomes a synchronous standby.
    let config = sync_config(2, &["b"]);
    let started =
        retry_until_ready("sync", || a.db.confirm_sync(Epoch(2), &config, true, &spec)).await;
    let again =
        retry_until_ready("sync", || a.db.confirm_sync(Epoch(2), &config, true, &spec)).await;
    assert_eq!(started, again);
    let status = a.session().primary_status().await.unwrap();
    assert_eq!(status.synchronous_standby_names, r#"ANY 1 ("b")"#);
    assert_eq!(started, status.postmaster_start_us);
    a.session()
        .query("SET synchronous_commit = on; INSERT INTO public.t VALUES (2)")
        .await
        .unwrap();
    eventually("the primary identifies the standby by its slot", || async {
        match a.db.observe().await {
            Ok(ServerStatus::Primary { standbys, .. }) => {
                standbys.get(&b.name).is_some_and(|s| s.streaming && s.flushed >= end).then_some(())
            }
            _ => None,
        }
    })
    .await;
    assert_healthy(&a).await;
    assert_eq!(
        a.db.maintain(&maintenance_duty(&["b"])).await.unwrap().problems,
        Vec::<String>::new()
    );
    assert_eq!(
        b.db.maintain(&maintenance_duty(&["a"])).await.unwrap().problems,
        Vec::<String>::new()
    );
    let slots = b.session().slots().await.unwrap();
    assert_eq!(slots.keys().collect::<Vec<_>>(), ["quorate_a"]);

    // Switchover: both members end at the same LSN, so neither needs a rewind.
    a.stop_for_switchover(&b.name).await;
    a.prove_stopped().await;
    assert!(a.db.arm(&guard, quorate_host::clock::boot_now()).await.is_err());
    let guard_a = a.start_sealed(3).await;
    assert_ne!(guard, guard_a);
    let (at_a, at_b) = tokio::join!(a.seal(3), b.seal(3));
    assert_eq!(at_a, at_b);
    let guard_b = b.db.reattach().await.unwrap().expect("the server is running").guard;
    b.arm(&guard_b).await;
    let config = sync_config(3, &["a"]);
    let lineage = retry_until_ready("promote", || b.db.promote(Epoch(3), &config, &spec)).await;
    // The new primary's barrier needs the other member.
    a.follow(&b.follow_duty(3, &lineage)).await;
    retry_until_ready("confirm", || b.db.confirm_sync(Epoch(3), &config, false, &spec)).await;
    retry_until_ready("open", || b.db.open_writes(Epoch(3), &config, &spec)).await;
    assert_eq!(lineage, at_b.lineage.with(Epoch(3), at_b.lsn));
    assert_eq!(a.row_count("t").await, Some(2));
    b.session()
        .query("SET synchronous_commit = on; INSERT INTO public.t VALUES (3)")
        .await
        .unwrap();

    // The primary crashes with a write that only it has.
    let sealed = a.seal(4).await;
    assert_eq!(sealed.wal_epoch, Epoch(3));
    b.session().query("INSERT INTO public.t VALUES (99)").await.unwrap();
    b.kill_and_prove().await;
    let lineage = a.promote_and_open(&guard_a, 4, &sync_config(4, &[])).await;
    assert_eq!(lineage, sealed.lineage.with(Epoch(4), sealed.lsn));
    assert_eq!(a.row_count("t").await, Some(3));
    let duty = a.follow_duty(4, &lineage);
    b.start_sealed(4).await;
    let diverged = b.seal(4).await;
    assert!(diverged.lsn > sealed.lsn, "{diverged:?}");
    b.db.stop().await.unwrap();
    b.prove_stopped().await;
    let clients = a.fill_connection_slots().await;
    assert_eq!(b.db.rewind(&duty, &spec).await.unwrap(), RewindOutcome::Done);
    drop(clients);
    b.start(quorate_agent::driver::StartMode::Following(duty)).await;
    b.wait_for_streaming(4).await;
    a.session().query("INSERT INTO public.t VALUES (4)").await.unwrap();
    eventually("the new primary's row is replicated", || async {
        (b.row_count("t").await == Some(4)).then_some(())
    })
    .await;
    let wrong = b.session().query("SELECT FROM public.t WHERE n = 99").await.unwrap();
    assert!(wrong.is_empty());
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn driver_reattaches_to_a_running_server() {
    let env = DriverEnv::new();
    let (a, guard, _) = first_primary(&env).await;
    let role = RunRole::Primary { epoch: Epoch(2), promoted: None, writes_open: true };
    let run = RunState { guard: guard.clone(), role, ready: true };
    a.db.save_run(&run).await.unwrap();
    let at = quorate_host::clock::boot_now().plus(Duration::from_secs(900));
    a.db.arm(&guard, at).await.unwrap();
    let started = a.session().primary_status().await.unwrap().postmaster_start_us;
    let settings = a.settings.clone();
    drop(a);

    let a = DriverMember::new(settings.clone()).await;
    let attached = a.db.reattach().await.unwrap().expect("the server is running");
    assert_eq!(attached.guard, guard);
    assert_eq!(attached.fencing, Fencing::PidNamespace);
    assert_eq!(attached.kill_at, Some(at));
    assert_eq!(attached.run, Some(run));
    assert!(matches!(a.db.observe().await.unwrap(), ServerStatus::Primary { .. }));
    let (config, spec) = (sync_config(2, &[]), spec());
    let again =
        retry_until_ready("sync", || a.db.confirm_sync(Epoch(2), &config, true, &spec)).await;
    assert_eq!(again, started);

    // The driver does not reattach to a server that has exited, and cleans up after it.
    let mut tree = a.db.tree();
    a.db.kill().await.unwrap();
    tree.wait_for(|t| matches!(t, quorate_agent::driver::ProcessTree::Exiting { .. }))
        .await
        .unwrap();
    drop(a);
    let a = DriverMember::new(settings).await;
    assert_eq!(a.db.reattach().await.unwrap(), Err(ExitProof::Proven));
    assert!(!a.settings.layout.pgdata.join("postmaster.pid").exists());
    a.start_sealed(3).await;
    assert_eq!(a.seal(3).await.wal_epoch, Epoch(2));
}

/// Up to PostgreSQL 14, an exclusive backup puts `backup_label` into the primary's own data
/// directory. Started as a standby, the server would treat its data as a base backup and wait
/// forever for the end of that backup.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn primary_killed_during_exclusive_backup_restarts() {
    let env = DriverEnv::new();
    let (a, guard, lineage) = first_primary(&env).await;
    if a.major() > 14 {
        quorate_testkit::skip_version!("PostgreSQL {} has no such backups", a.major());
    }
    let role = RunRole::Primary { epoch: Epoch(2), promoted: Some(lineage), writes_open: true };
    a.db.save_run(&RunState { guard, role, ready: true }).await.unwrap();
    a.session().query("SELECT pg_start_backup('of before', true)").await.unwrap();
    a.kill_and_prove().await;
    a.start_sealed(3).await;
    assert_eq!(a.seal(3).await.wal_epoch, Epoch(2));
}

/// PostgreSQL 13 then reports no wait events.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn member_is_sealed_with_track_activities_off() {
    let env = DriverEnv::new();
    let (a, ..) = first_primary(&env).await;
    for scope in ["SYSTEM", "ROLE ALL"] {
        a.session().query(&format!("ALTER {scope} SET track_activities = off")).await.unwrap();
    }
    a.db.stop().await.unwrap();
    a.prove_stopped().await;
    a.start_sealed(3).await;
    assert_eq!(a.seal(3).await.wal_epoch, Epoch(2));
    assert_eq!(a.value("current_setting('track_activities')").await, "on");
}

/// A primary would otherwise count as hung, and be killed while it holds the lock.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn blocked_login_is_noticed_with_update_process_title_off() {
    let env = DriverEnv::new();
    let (a, ..) = first_primary(&env).await;
    for scope in ["SYSTEM", "ROLE ALL"] {
        a.session().query(&format!("ALTER {scope} SET update_process_title = off")).await.unwrap();
    }
    a.db.stop().await.unwrap();
    a.prove_stopped().await;
    let guard = a.start_sealed(3).await;
    a.seal(3).await;
    a.promote_and_open(&guard, 3, &sync_config(3, &[])).await;

    let mut session = a.session();
    session.query("BEGIN").await.unwrap();
    session.query("LOCK TABLE pg_authid IN ACCESS EXCLUSIVE MODE").await.unwrap();
    let result = a.db.probe(HealthProbe::New, Duration::from_secs(1)).await;
    assert!(!matches!(result, HealthProbeResult::Ok { .. }), "{result:?}");
    eventually("the blocked login is noticed", || async {
        a.db.vitals(Some(BootTime::default())).await.has_lock_waiter.then_some(())
    })
    .await;
    session.query("ROLLBACK").await.unwrap();
}

/// The promotion shows where PostgreSQL itself ends the WAL.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_primary_that_crashed_with_a_catalog_lock_is_promoted_again() {
    let env = DriverEnv::new();
    let (a, ..) = first_primary(&env).await;
    a.session().query("CREATE TABLE public.rounds (epoch int)").await.unwrap();
    for (epoch, catalog) in [(3, "pg_authid"), (5, "pg_class")] {
        let (mut locker, mut writer) = (a.session(), a.session());
        let insert = format!("INSERT INTO public.rounds VALUES ({epoch})");
        writer.query(&insert).await.unwrap();
        locker.query("BEGIN").await.unwrap();
        locker.query(&format!("LOCK {catalog}")).await.unwrap();
        // This flushes the lock's record.
        writer.query(&insert).await.unwrap();
        a.db.kill().await.unwrap();
        a.prove_stopped().await;

        let guard = a.start_sealed(epoch).await;
        let end = a.seal(epoch).await;
        assert_eq!(end.unreadable, None);
        let lineage = a.promote_and_open(&guard, epoch, &sync_config(epoch, &[])).await;
        assert_eq!(
            lineage.last().map(|last| (last.epoch, last.start)),
            Some((Epoch(epoch), end.lsn))
        );
        let rows = format!("SELECT FROM public.rounds WHERE epoch = {epoch}");
        assert_eq!(a.session().query(&rows).await.unwrap().len(), 2);
    }
}
