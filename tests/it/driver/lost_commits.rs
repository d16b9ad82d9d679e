//! Tests that a standby keeps the WAL that a failover has lost although it was acknowledged.

use std::sync::Arc;

use quorate_agent::driver::{ProcessControl, RewindOutcome, StandbyRole};
use quorate_domain::member::commits::LOST_COMMITS;
use quorate_domain::member::desired::StandbyDuty;
use quorate_types::Epoch;

use super::harness::*;

/// Returns a new primary, a stopped standby with a row that the primary lacks, and its duty.
async fn diverged_standby(env: &DriverEnv) -> (DriverMember, DriverMember, StandbyDuty) {
    let (a, _, lineage) = first_primary(env).await;
    let (b, c, duty) = (env.member("b").await, env.member("c").await, a.follow_duty(2, &lineage));
    b.clone_and_start(&duty).await;
    b.wait_for_streaming(2).await;
    let guard = c.clone_and_start(&duty).await;
    c.wait_for_streaming(2).await;
    c.seal(3).await;
    a.session().query("INSERT INTO public.t VALUES (2)").await.unwrap();
    eventually("b has the row", || async { (b.row_count("t").await == Some(2)).then_some(()) })
        .await;
    a.kill_and_prove().await;
    b.db.stop().await.unwrap();
    b.prove_stopped().await;
    let lineage = c.promote_and_open(&guard, 3, &sync_config(3, &[])).await;
    let duty = c.follow_duty(3, &lineage);
    (c, b, duty)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn diverged_standby_keeps_the_wal_of_an_unwitnessed_epoch() {
    for (epoch, is_recloned, is_kept) in [(1, false, false), (2, false, true), (2, true, true)] {
        let env = DriverEnv::new();
        let (_primary, b, duty) = diverged_standby(&env).await;
        let duty = StandbyDuty { unwitnessed_epochs: vec![Epoch(epoch)], ..duty };
        assert_eq!(retry_until_ready("prepare", || b.db.prepare_rewind(&duty)).await, None);
        if is_recloned {
            b.db.clone_from(&duty, &spec(), Arc::new(|_, _| {})).await.unwrap();
        } else {
            assert_eq!(b.db.rewind(&duty, &spec()).await.unwrap(), RewindOutcome::Done);
        }
        let siblings = std::fs::read_dir(b.settings.layout.pgdata.parent().unwrap()).unwrap();
        let kept = siblings.flatten().map(|dir| dir.path()).find(|dir| {
            dir.to_string_lossy().ends_with(LOST_COMMITS)
                && dir.join("base").exists() == is_recloned
        });
        assert_eq!(kept.is_some(), is_kept, "epoch {epoch}, re-cloned: {is_recloned}");
    }
}
