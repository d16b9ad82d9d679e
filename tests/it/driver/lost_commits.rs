//! Tests that a standby keeps the WAL that a failover has lost although it was acknowledged.

use std::sync::Arc;

use quorate_agent::driver::{ProcessControl, RewindOutcome, StandbyRole};
use quorate_domain::member::commits::LOST_COMMITS;
use quorate_domain::member::desired::StandbyDuty;
use quorate_types::Epoch;

use super::harness::*;

/// Returns a new primary, a stopped standby, and its duty. With `is_ahead`, the standby has received
/// a row that the primary lacks. It has replayed that row unless `is_paused`.
async fn standby_after_failover(
    env: &DriverEnv,
    is_ahead: bool,
    is_paused: bool,
) -> (DriverMember, DriverMember, StandbyDuty) {
    let (a, _, lineage) = first_primary(env).await;
    let (b, c, duty) = (env.member("b").await, env.member("c").await, a.follow_duty(2, &lineage));
    b.clone_and_start(&duty).await;
    b.wait_for_streaming(2).await;
    if is_paused {
        b.value("pg_wal_replay_pause()").await;
    }
    let guard = c.clone_and_start(&duty).await;
    c.wait_for_streaming(2).await;
    if is_ahead {
        c.seal(3).await;
        a.session().query("INSERT INTO public.t VALUES (2)").await.unwrap();
    }
    let end = a.value("pg_current_wal_flush_lsn()").await;
    let reached = if is_paused { "receive" } else { "replay" };
    b.wait_until(&format!("pg_last_wal_{reached}_lsn() >= '{end}'")).await;
    if is_ahead {
        a.kill_and_prove().await;
    } else {
        a.stop_for_switchover(&c.name).await;
        c.seal(3).await;
    }
    b.db.stop().await.unwrap();
    b.prove_stopped().await;
    let lineage = c.promote_and_open(&guard, 3, &sync_config(3, &[])).await;
    let duty = c.follow_duty(3, &lineage);
    (c, b, duty)
}

/// Checks for a kept data directory, or for one that has only WAL.
fn has_kept(member: &DriverMember, has_data: bool) -> bool {
    let siblings = std::fs::read_dir(member.settings.layout.pgdata.parent().unwrap()).unwrap();
    siblings.flatten().map(|dir| dir.path()).any(|dir| {
        dir.to_string_lossy().ends_with(LOST_COMMITS) && dir.join("base").exists() == has_data
    })
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn diverged_standby_keeps_the_wal_of_an_unwitnessed_epoch() {
    for (epoch, is_recloned, is_kept) in [(1, false, false), (2, false, true), (2, true, true)] {
        let env = DriverEnv::new();
        let (_primary, b, duty) = standby_after_failover(&env, true, false).await;
        let duty = StandbyDuty { unwitnessed_epochs: vec![Epoch(epoch)], ..duty };
        assert_eq!(retry_until_ready("prepare", || b.db.prepare_rewind(&duty)).await, None);
        if is_recloned {
            b.db.clone_from(&duty, &spec(), Arc::new(|_, _| {})).await.unwrap();
        } else {
            assert_eq!(b.db.rewind(&duty, &spec()).await.unwrap(), RewindOutcome::Done);
        }
        assert_eq!(has_kept(&b, is_recloned), is_kept, "epoch {epoch}, re-cloned: {is_recloned}");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn standby_that_is_recloned_without_a_start_keeps_wal_beyond_the_fork() {
    for is_ahead in [false, true] {
        let env = DriverEnv::new();
        let (_primary, b, duty) = standby_after_failover(&env, is_ahead, is_ahead).await;
        let duty = StandbyDuty { unwitnessed_epochs: vec![Epoch(2)], ..duty };
        b.db.clone_from(&duty, &spec(), Arc::new(|_, _| {})).await.unwrap();
        assert_eq!(has_kept(&b, true), is_ahead);
    }
}
