//! Tests that manual changes that bypass the control plane are detected and repaired.

use std::time::Instant;

use quorate_harness::{Cluster, HEAL_TIMEOUT, Mode, Options, until};

#[tokio::test(flavor = "multi_thread")]
async fn manual_changes_are_detected_and_repaired() {
    let cluster = Cluster::start("things_are_changed_by_hand", &Options::default()).await;

    eprintln!("-- a standby's replication slots are dropped");
    let since = Instant::now();
    let writers = vec![cluster.writer(Mode::Held)];
    cluster.wait_for_rows(10).await;
    let before = cluster.wait_healthy().await;
    let primary = cluster.primary().await;
    let standbys = cluster.standbys().await;
    let conn = cluster.superuser(standbys[0].index).await;
    // A slot is in use while the agent advances it.
    let drop_all = "SELECT pg_drop_replication_slot(slot_name) FROM pg_replication_slots";
    until("the slots are dropped", HEAL_TIMEOUT, || async { conn.rows(drop_all).await.ok() }).await;
    until("the slots are recreated", HEAL_TIMEOUT, || async {
        (conn.must("SELECT count(*) FROM pg_replication_slots").await == "2").then_some(())
    })
    .await;
    drop(conn);
    let after = cluster.wait_healthy().await;
    assert_eq!(after.epoch(), before.epoch(), "no failover happened");
    cluster.verify_rows(writers, since).await;

    eprintln!("-- a standby is promoted manually: none of its writes is acknowledged");
    let since = Instant::now();
    let mut writers = vec![cluster.writer(Mode::Held)];
    writers.extend(cluster.probes());
    cluster.wait_for_rows(10).await;
    let before = cluster.wait_healthy().await;
    let standby = cluster.standbys().await[0];
    let conn = cluster.superuser(standby.index).await;
    conn.must_or_disconnect("SELECT pg_promote(false)").await;
    drop(conn);
    cluster.wait_for_event(&["promoted-by-hand"]).await;
    let after = cluster.wait_healthy().await;
    assert_eq!(after.primary(), before.primary(), "the primary is unchanged");
    cluster.verify_rows(writers, since).await;

    eprintln!("-- PostgreSQL is stopped manually on a standby and on the primary");
    for node in [cluster.standbys().await[0], primary] {
        let since = Instant::now();
        let writers = vec![cluster.writer(Mode::Held)];
        cluster.wait_for_rows(10).await;
        let before = cluster.wait_healthy().await;
        let was_primary = before.primary().as_ref() == Some(&node.member);
        let tree = node.tree();
        tree.postmaster().signal(libc::SIGINT);
        tree.wait_for_exit(HEAL_TIMEOUT).await;
        if was_primary {
            cluster.wait_for_new_epoch(before.epoch()).await;
        }
        cluster.wait_for_rows(10).await;
        let after = cluster.wait_healthy().await;
        assert!(
            was_primary || after.epoch() == before.epoch(),
            "stopping a standby caused a failover"
        );
        cluster.verify_rows(writers, since).await;
    }
}
