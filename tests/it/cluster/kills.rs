//! Tests that kill processes: individually, in combination, and whole nodes.

use std::time::Instant;

use quorate_harness::{Cluster, HEAL_TIMEOUT, Mode, Options, STEP_TIMEOUT, poll_until};

/// A PostgreSQL crash ends the epoch, and the old primary rejoins automatically.
#[tokio::test(flavor = "multi_thread")]
async fn primary_rejoins_after_postgresql_is_killed() {
    let cluster = Cluster::start("postgresql_is_killed", &Options::default()).await;

    for scenario in ["postmaster", "backend", "init"] {
        eprintln!("-- the {scenario} of the primary is killed");
        let since = Instant::now();
        let writers = vec![cluster.writer(Mode::Fresh), cluster.writer(Mode::Held)];
        cluster.wait_for_rows(20).await;
        let before = cluster.wait_healthy().await;
        let old = cluster.primary().await;
        let tree = old.tree();
        let daemon = old.daemon();
        match scenario {
            "postmaster" => tree.postmaster().signal(libc::SIGKILL),
            "backend" => {
                let conn = cluster.superuser(old.index).await;
                let pid = conn.must("SELECT pg_backend_pid()").await.parse().expect("a number");
                tree.find_by_inner_pid(pid)
                    .expect("find the backend process")
                    .signal(libc::SIGKILL);
            }
            _ => tree.init.signal(libc::SIGKILL),
        }
        cluster.wait_for_new_epoch(before.epoch()).await;
        tree.wait_for_exit(STEP_TIMEOUT).await;
        cluster.wait_for_rows(20).await;
        cluster.verify_rows(writers, since).await;
        assert!(daemon.is_alive(), "the daemon outlives its PostgreSQL");
    }
}

/// Kills only the daemon. A restart within the lease causes no outage; otherwise the kernel fences
/// the primary.
#[tokio::test(flavor = "multi_thread")]
async fn killed_daemon_causes_a_failover_only_after_the_lease() {
    let options = Options { early_failover: false, ..Options::default() };
    let cluster = Cluster::start("the_daemon_is_killed", &options).await;

    eprintln!("-- the daemon of the primary is killed and started again");
    let since = Instant::now();
    let writers = vec![cluster.writer(Mode::Fresh), cluster.writer(Mode::Held)];
    cluster.wait_for_rows(20).await;
    let before = cluster.wait_healthy().await;
    let node = cluster.primary().await;
    let tree = node.tree();
    node.kill_daemon().await;
    node.start();
    let after = cluster.wait_healthy().await;
    cluster.wait_for_rows(20).await;
    assert_eq!(after.epoch(), before.epoch(), "the epoch is unchanged");
    assert_eq!(node.tree().init, tree.init, "PostgreSQL was not restarted");
    cluster.verify_rows(writers, since).await;

    eprintln!("-- the daemon of the primary is killed and stays down");
    let since = Instant::now();
    let mut writers = vec![cluster.writer(Mode::Held)];
    writers.extend(cluster.probes());
    cluster.wait_for_rows(20).await;
    let before = cluster.wait_healthy().await;
    let busy = tree.processes().len();
    assert!(busy > 5, "too few PostgreSQL processes to fence: {busy}");
    let end = tree.watch_exit();
    node.kill_daemon().await;
    cluster.wait_for_new_epoch(before.epoch()).await;
    cluster.wait_for_rows(20).await;
    cluster.assert_fenced_first(end, before.epoch()).await;
    node.start();
    cluster.verify_rows(writers, since).await;
}

/// Kills the guard, with and without the daemon. No PostgreSQL process is left behind.
#[tokio::test(flavor = "multi_thread")]
async fn killing_the_guard_stops_postgresql() {
    let cluster = Cluster::start("the_guard_is_killed", &Options::default()).await;
    for with_daemon in [false, true] {
        eprintln!("-- the guard of the primary is killed, with the daemon: {with_daemon}");
        let since = Instant::now();
        let mut writers = vec![cluster.writer(Mode::Held)];
        writers.extend(cluster.probes());
        cluster.wait_for_rows(20).await;
        let before = cluster.wait_healthy().await;
        let node = cluster.primary().await;
        let tree = node.tree();
        if with_daemon {
            node.daemon().signal(libc::SIGKILL);
        }
        tree.guard.signal(libc::SIGKILL);
        tree.wait_for_exit(STEP_TIMEOUT).await;
        if with_daemon {
            node.wait_for_exit(STEP_TIMEOUT).await;
        }
        cluster.wait_for_new_epoch(before.epoch()).await;
        cluster.wait_for_rows(20).await;
        if with_daemon {
            node.start();
        }
        cluster.verify_rows(writers, since).await;
    }

    eprintln!("-- the guard of a standby is killed");
    let since = Instant::now();
    let writer = cluster.writer(Mode::Held);
    cluster.wait_for_rows(10).await;
    let before = cluster.wait_healthy().await;
    let node = cluster.standbys().await[0];
    let tree = node.tree();
    tree.guard.kill().await;
    tree.wait_for_exit(STEP_TIMEOUT).await;
    poll_until("the standby runs again", HEAL_TIMEOUT, || node.find_tree()).await;
    cluster.wait_for_rows(10).await;
    let after = cluster.wait_healthy().await;
    assert_eq!(after.epoch(), before.epoch(), "no failover happened");
    cluster.verify_rows(vec![writer], since).await;
}

/// Kills whole nodes: the primary's, the Raft leader's, and both.
#[tokio::test(flavor = "multi_thread")]
async fn cluster_survives_node_failures() {
    let cluster = Cluster::start("a_node_is_lost", &Options::shipped_timing()).await;

    eprintln!("-- the primary's node is killed");
    let since = Instant::now();
    let mut writers = vec![cluster.writer(Mode::Held)];
    writers.extend(cluster.probes());
    cluster.wait_for_rows(20).await;
    let before = cluster.wait_healthy().await;
    let node = cluster.primary().await;
    node.kill_everything().await;
    cluster.wait_for_new_epoch(before.epoch()).await;
    cluster.wait_for_rows(20).await;
    node.start();
    cluster.verify_rows(writers, since).await;

    eprintln!("-- the Raft leader's daemon is killed");
    let since = Instant::now();
    let writers = vec![cluster.writer(Mode::Fresh), cluster.writer(Mode::Held)];
    cluster.wait_for_rows(20).await;
    let before = cluster.wait_healthy().await;
    let leader = cluster.stable_leader().await;
    leader.kill_daemon().await;
    cluster.leader_status().await;
    leader.start();
    cluster.wait_for_rows(20).await;
    let after = cluster.wait_healthy().await;
    assert_eq!(after.epoch(), before.epoch(), "a Raft election causes no failover");
    cluster.verify_rows(writers, since).await;

    eprintln!("-- both standby nodes are killed: the primary is fenced until a majority returns");
    let since = Instant::now();
    let writers = vec![cluster.writer(Mode::Held)];
    cluster.wait_for_rows(20).await;
    let before = cluster.wait_healthy().await;
    let tree = cluster.primary().await.tree();
    let others = cluster.standbys().await;
    for node in &others {
        node.kill_everything().await;
    }
    tree.wait_for_exit(STEP_TIMEOUT).await;
    for node in &others {
        node.start();
    }
    cluster.wait_for_new_epoch(before.epoch()).await;
    cluster.wait_for_rows(20).await;
    cluster.verify_rows(writers, since).await;

    eprintln!("-- the nodes of the Raft leader and the primary are killed in turn");
    let since = Instant::now();
    let writers = vec![cluster.writer(Mode::Held)];
    cluster.wait_for_rows(20).await;
    let before = cluster.wait_healthy().await;
    let (first, second) = (cluster.stable_leader().await, cluster.primary().await);
    first.kill_everything().await;
    second.kill_everything().await;
    second.start();
    first.start();
    cluster.wait_for_new_epoch(before.epoch()).await;
    cluster.wait_for_rows(20).await;
    cluster.verify_rows(writers, since).await;
}
