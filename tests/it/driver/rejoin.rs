//! Tests of rejoining: cascading replication, cloning from a standby, and rewinding after a manual
//! promotion.

use std::sync::Arc;
use std::time::Duration;

use quorate_agent::driver::{
    DataStorage, Error, Maintenance, MaintenanceInput, Monitoring, ProcessControl, RewindOutcome,
    ServerStatus, StandbyRole, StartMode,
};
use quorate_config::Secret;
use quorate_domain::member::desired::{StandbyDuty, Upstream};
use quorate_domain::member::member_record::DataMark;
use quorate_postgres::auth::credentials::{Credentials, Login, Password};
use quorate_types::{Epoch, Lsn};

use super::harness::*;

fn upstream(member: &DriverMember) -> Upstream {
    Upstream { member: member.name.clone(), address: member.address() }
}

async fn rejection_reason(member: &DriverMember, duty: &StandbyDuty, standby: &Upstream) -> String {
    match member.db.check_standby(duty, standby, &spec()).await {
        Err(Error::NotReady(reason)) => reason,
        other => panic!("{other:?}"),
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn clone_skips_the_backups_until_the_primary_accepts_writes() {
    let env = DriverEnv::new();
    let (a, _, lineage) = first_primary(&env).await;
    // Stands in for `hanode copy`.
    let dir = tempfile::tempdir().unwrap();
    let (program, attempted) = (dir.path().join("hanode"), dir.path().join("attempted"));
    let script = format!("#!/bin/sh\ntouch {attempted:?}\nexit 1\n");
    quorate_harness::config::write_file(&program, &script, 0o755);
    for (name, active) in [("b", false), ("c", true)] {
        let mut settings = env.settings(name);
        settings.backups = Some(dir.path().join("node.toml"));
        settings.guard_program.clone_from(&program);
        let standby = DriverMember::new(settings).await;
        let duty = StandbyDuty { active, ..a.follow_duty(2, &lineage) };
        standby.db.clone_from(&duty, &spec(), Arc::new(|_, _| {})).await.unwrap();
        assert_eq!(attempted.exists(), active);
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn cascading_standby_clones_and_streams() {
    let env = DriverEnv::new();
    let (a, _, lineage) = first_primary(&env).await;
    let (b, c) = (env.member("b").await, env.member("c").await);
    let (spec, from_b) = (spec(), upstream(&b));
    let duty = a.follow_duty(2, &lineage);
    b.clone_and_start(&duty).await;
    b.wait_for_streaming(2).await;
    assert!(b.db.maintain(&maintenance_duty(&["a", "c"])).await.unwrap().problems.is_empty());
    let cascading = StandbyDuty { upstream: Some(upstream(&b)), delay_ms: 0, ..duty.clone() };

    // Clone from the standby, which already has a slot for the new member.
    let from = StandbyDuty { clone_sources: vec![upstream(&b)], ..duty.clone() };
    retry_until_ready("the source", || c.db.check_standby(&duty, &from_b, &spec)).await;
    // The clone is kept although its source has been sealed since that check, as by a restart.
    b.seal(2).await;
    let id = c.db.clone_from(&from, &spec, Arc::new(|_, _| {})).await.unwrap();
    b.follow(&duty).await;
    b.wait_for_streaming(2).await;
    assert!(
        !c.db.control_info().await.unwrap().self_contained,
        "the clone has not replayed its base backup yet"
    );
    c.db.save_record(&c.record(id)).await.unwrap();
    c.start(StartMode::Following(duty.clone())).await;
    c.wait_for_streaming(2).await;
    let count = |row| async move { (row == Some(1)).then_some(()) };
    eventually("the row is replicated", || async { count(c.row_count("t").await).await }).await;

    // Cascading: WAL comes only from the upstream standby.
    assert!(a.db.maintain(&maintenance_duty(&["b", "c"])).await.unwrap().problems.is_empty());
    retry_until_ready("behind", || c.db.follow(&cascading, &spec)).await;
    eventually("c streams from the upstream standby", || async {
        let slots = b.session().slots().await.ok()?;
        slots.get("quorate_c")?.active_pid.map(drop)
    })
    .await;
    c.wait_for_streaming(2).await;
    a.session().query("INSERT INTO public.t VALUES (2)").await.unwrap();
    eventually("the row reaches the cascading standby", || async {
        (c.row_count("t").await == Some(2)).then_some(())
    })
    .await;

    // The primary does not retain WAL for the cascading standby forever.
    let restart = || async { a.session().slots().await.unwrap()["quorate_c"].restart_lsn };
    let sql = "INSERT INTO public.t SELECT generate_series(10, 60000)";
    a.session().query(sql).await.unwrap();
    let end = a.session().primary_status().await.unwrap().flush.unwrap();
    eventually("c's slot on the primary is inactive", || async {
        let slots = a.session().slots().await.ok()?;
        slots.get("quorate_c")?.active_pid.is_none().then_some(())
    })
    .await;
    let before = restart().await;
    assert!(before < Some(end), "{before:?}");
    a.db.advance_slots(&[(c.name.clone(), Lsn(0)), (member("x"), end)]).await.unwrap();
    assert_eq!(restart().await, before, "WAL that c may still need is retained");
    a.db.advance_slots(&[(c.name.clone(), end)]).await.unwrap();
    assert_eq!(restart().await, Some(end));

    // A requested replay delay takes effect.
    let delayed = StandbyDuty { delay_ms: 3_600_000, ..cascading.clone() };
    retry_until_ready("late", || c.db.follow(&delayed, &spec)).await;
    eventually("the replay delay is applied", || async {
        let delay = c.session().setting("recovery_min_apply_delay").await.ok()??;
        (delay == "1h").then_some(())
    })
    .await;
    retry_until_ready("behind", || c.db.follow(&cascading, &spec)).await;

    // A member cannot be an upstream if it is not a standby, follows another epoch, is sealed or is
    // down.
    let reason = rejection_reason(&c, &duty, &upstream(&a)).await;
    assert!(reason.contains("not a standby"), "{reason}");
    let reason =
        rejection_reason(&c, &StandbyDuty { epoch: Epoch(3), ..duty.clone() }, &upstream(&b)).await;
    assert!(reason.contains("standby on timeline 2, expected standby on timeline 3"), "{reason}");
    b.seal(3).await;
    let reason = rejection_reason(&c, &duty, &upstream(&b)).await;
    assert!(reason.contains("sealed on timeline 3"), "{reason}");
    b.kill_and_prove().await;
    rejection_reason(&c, &duty, &upstream(&b)).await;

    // The primary still has the WAL that the standby needs.
    c.follow(&duty).await;
    a.session().query("INSERT INTO public.t VALUES (3)").await.unwrap();
    eventually("the primary's row is replicated", || async {
        let rows = c.session().query("SELECT FROM public.t WHERE n = 3").await.ok()?;
        (rows.len() == 1).then_some(())
    })
    .await;
}

/// The node secret was rotated after the clone. The standby accepts no login until it has received
/// WAL from its primary.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn starting_standby_finds_the_valid_password() {
    let env = DriverEnv::new();
    let (a, _, lineage) = first_primary(&env).await;
    let b = env.member("b").await;
    let duty = a.follow_duty(2, &lineage);
    let id = b.db.clone_from(&duty, &spec(), Arc::new(|_, _| {})).await.unwrap();
    b.db.save_record(&b.record(id)).await.unwrap();
    for entry in std::fs::read_dir(b.settings.layout.wal_dir()).unwrap() {
        // Subdirectories stay, because `remove_file` fails on them.
        let _ = std::fs::remove_file(entry.unwrap().path());
    }

    let former = b.settings.keyring.logins.active();
    let new = |login: &Login| {
        let password = Password::new("of-another-secret").unwrap();
        Login::new(login.user(), password).unwrap()
    };
    let (replication, rewind) = (new(&former.replication), new(&former.rewind));
    for login in [&replication, &rewind] {
        let sql = format!("ALTER ROLE {} PASSWORD 'of-another-secret'", login.user());
        a.session().query(&sql).await.unwrap();
    }
    let wanted = Credentials { superuser: former.superuser.clone(), replication, rewind };
    let names = Secret::new("0123456789abcdef0123456789abcdef").unwrap();
    b.settings.keyring.update((wanted, Some((*former).clone())), &names, None);
    b.start(StartMode::Following(duty)).await;
    b.wait_for_streaming(2).await;
}

/// Lists the files of `timeline` in `pg_wal`.
fn timeline_files(member: &DriverMember, timeline: u32) -> Vec<String> {
    let entries = std::fs::read_dir(member.settings.layout.wal_dir()).unwrap();
    let names = entries.map(|e| e.unwrap().file_name().into_string().unwrap());
    names.filter(|name| name.starts_with(&format!("{timeline:08X}"))).collect()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn manually_promoted_standby_is_rewound() {
    let env = DriverEnv::new();
    let (a, _, lineage) = first_primary(&env).await;
    let b = env.member("b").await;
    let (spec, duty) = (spec(), a.follow_duty(2, &lineage));
    b.clone_and_start(&duty).await;
    b.wait_for_streaming(2).await;
    let id = b.db.load_record().await.unwrap().unwrap().system_id.unwrap();
    // The `pg_rewind` of PostgreSQL 13 creates a temporary table.
    let restrict = "ALTER DATABASE postgres SET default_transaction_read_only = on; \
        REVOKE TEMPORARY ON DATABASE postgres FROM PUBLIC";
    a.session().query(restrict).await.unwrap();
    let upkeep = MaintenanceInput { active: true, ..maintenance_duty(&["b"]) };
    retry_until_ready("maintenance", || a.db.maintain(&upkeep)).await;
    for commit in ["local", "on"] {
        let clean_stop = commit == "on";
        // A rewind needs WAL back to the last common checkpoint, and this setup retains none.
        a.session().checkpoint(TEST_TIMEOUT).await.unwrap();
        a.session().query("INSERT INTO public.t VALUES (1)").await.unwrap();
        let end = a.session().primary_status().await.unwrap().flush.unwrap();
        eventually("the standby replays all WAL", || async {
            let replay = b.session().standby_status().await.ok()?.replay?;
            (replay >= end).then_some(())
        })
        .await;
        b.session().query("SELECT pg_promote(true)").await.unwrap();
        eventually("the manual promotion is observed", || async {
            matches!(b.db.observe().await, Ok(ServerStatus::Primary { .. })).then_some(())
        })
        .await;
        // A synchronous commit waits for the server itself and is never acknowledged. The agent's
        // own sessions do not wait.
        let mut own = b.session();
        let sql = format!("SET synchronous_commit = {commit}; INSERT INTO public.t VALUES (66)");
        let limit = if clean_stop { Duration::from_secs(1) } else { TEST_TIMEOUT };
        let inserted = tokio::time::timeout(limit, own.query(&sql)).await;
        assert_eq!(matches!(inserted, Ok(Ok(_))), !clean_stop, "{inserted:?}");
        drop(own);
        a.session().query("INSERT INTO public.t VALUES (2)").await.unwrap();
        if clean_stop {
            b.db.stop().await.unwrap();
            b.prove_stopped().await;
        } else {
            // Crash recovery must keep the segment with the last common checkpoint.
            let switch = "SELECT pg_drop_replication_slot(slot_name) FROM pg_replication_slots; \
                SELECT pg_switch_wal(); INSERT INTO public.t VALUES (66)";
            b.session().query(switch).await.unwrap();
            b.kill_and_prove().await;
        }
        assert!(!timeline_files(&b, 3).is_empty());
        let examined = b.db.control_info().await.unwrap();
        assert_eq!(examined.primary_epoch, Some(Epoch(3)), "the manual promotion began timeline 3");

        // If the same timeline ID has since been granted, IDs cannot distinguish the two histories.
        let mut record = b.record(id);
        record.data = DataMark::Foreign;
        b.db.save_record(&record).await.unwrap();
        let granted = a.follow_duty(2, &lineage.with(Epoch(3), Lsn(u64::MAX)));
        let ambiguous = b.db.rewind(&granted, &spec).await.unwrap();
        assert!(
            matches!(&ambiguous, RewindOutcome::Impossible { reason } if reason.contains("same ID"))
        );

        a.session().checkpoint(TEST_TIMEOUT).await.unwrap();
        if clean_stop {
            // The primary's control file would demand checksums of pages that have none.
            let undo = b.disable_checksums().await;
            let outcome = b.db.rewind(&duty, &spec).await.unwrap();
            assert!(
                matches!(&outcome, RewindOutcome::Impossible { reason } if reason.contains("checksums")),
                "{outcome:?}"
            );
            undo();
        }
        assert_eq!(b.db.rewind(&duty, &spec).await.unwrap(), RewindOutcome::Done);
        assert_eq!(timeline_files(&b, 3), Vec::<String>::new());
        assert_eq!(b.db.control_info().await.unwrap().primary_epoch, None);
        b.db.save_record(&b.record(id)).await.unwrap();
        b.start(StartMode::Following(duty.clone())).await;
        b.wait_for_streaming(2).await;
        eventually("the primary's rows are replicated", || async {
            let rows = b.session().query("SELECT FROM public.t WHERE n = 2").await.ok()?;
            (rows.len() == 1 + usize::from(clean_stop)).then_some(())
        })
        .await;
        let wrong = b.session().query("SELECT FROM public.t WHERE n = 66").await.unwrap();
        assert!(wrong.is_empty());
    }

    // The timeline ID is free again for the real epoch.
    a.stop_for_switchover(&b.name).await;
    a.prove_stopped().await;
    let sealed = b.seal(3).await;
    assert_eq!((sealed.wal_epoch, sealed.lineage.clone()), (Epoch(2), lineage));
    let guard = b.db.reattach().await.unwrap().expect("the server is running").guard;
    let lineage = b.promote_and_open(&guard, 3, &sync_config(3, &[])).await;
    assert_eq!(lineage, sealed.lineage.with(Epoch(3), sealed.lsn));
    // The old primary follows the new one.
    a.start_sealed(3).await;
    assert_eq!(a.seal(3).await.lsn, sealed.lsn);
    a.follow(&b.follow_duty(3, &lineage)).await;
}
