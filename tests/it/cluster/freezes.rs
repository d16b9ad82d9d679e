//! Tests with frozen processes that later resume, as under a debugger, on a paused machine or with
//! a hung disk.

use std::time::{Duration, Instant};

use quorate_harness::{Cluster, Entry, Mode, Options, Outcome, STEP_TIMEOUT, Verdict, until};

/// The processes to freeze.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum FreezeTarget {
    Daemon,
    Guard,
    DaemonAndGuard,
    Node,
    Postmaster,
}

/// Freezes processes on the primary's node until a failover happens, then resumes them and waits
/// for the cluster to heal. The old process tree must be gone before the new primary acknowledges
/// anything.
async fn freeze_and_fail_over(cluster: &Cluster, target: FreezeTarget) -> Verdict {
    eprintln!("-- freeze on the primary's node: {target:?}");
    let since = Instant::now();
    let mut writers = vec![cluster.writer(Mode::Held)];
    writers.extend(cluster.probes());
    cluster.wait_for_rows(20).await;
    let before = cluster.wait_healthy().await;
    let node = cluster.primary().await;
    let (tree, daemon) = (node.tree(), node.daemon());
    let end = tree.watch_exit();
    match target {
        FreezeTarget::Daemon => daemon.freeze().await,
        FreezeTarget::Guard => tree.guard.freeze().await,
        FreezeTarget::DaemonAndGuard => {
            tree.guard.freeze().await;
            daemon.freeze().await;
        }
        FreezeTarget::Node => node.freeze_everything().await,
        FreezeTarget::Postmaster => tree.postmaster().freeze().await,
    }
    let after = cluster.wait_for_new_epoch(before.epoch()).await;
    // A daemon that still runs restarts its server, which may then be promoted again.
    if !matches!(target, FreezeTarget::Guard | FreezeTarget::Postmaster) {
        assert_ne!(after.primary(), before.primary(), "another member must be promoted");
    }
    cluster.wait_for_rows(15).await;
    cluster.assert_fenced_first(end, before.epoch()).await;
    daemon.thaw();
    cluster.verify_rows(writers, since).await
}

#[tokio::test(flavor = "multi_thread")]
async fn frozen_daemon_or_guard_causes_a_fenced_failover() {
    let cluster = Cluster::start(
        "frozen_daemon_or_guard",
        &Options { early_failover: false, ..Options::shipped_timing() },
    )
    .await;
    for target in [
        FreezeTarget::Daemon,
        FreezeTarget::Guard,
        FreezeTarget::DaemonAndGuard,
        FreezeTarget::Node,
    ] {
        freeze_and_fail_over(&cluster, target).await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn frozen_postmaster_fails_over_but_frozen_backend_or_standby_does_not() {
    let cluster = Cluster::start(
        "frozen_postgresql",
        &Options { early_failover: false, ..Options::shipped_timing() },
    )
    .await;

    eprintln!("-- one backend is frozen, which causes no failover");
    let since = Instant::now();
    let writers = vec![cluster.writer(Mode::Held)];
    let before = cluster.wait_healthy().await;
    let node = cluster.primary().await;
    let conn = cluster.superuser(node.index).await;
    let inner = conn.must("SELECT pg_backend_pid()").await.parse().expect("parse the PID");
    let backend = node.tree().find_by_inner_pid(inner).expect("find the backend process");
    backend.freeze().await;
    // Sleep for longer than a hung PostgreSQL is tolerated. There is no event to wait for.
    tokio::time::sleep(Duration::from_secs(13)).await;
    cluster.wait_for_rows(10).await;
    let after = cluster.wait_healthy().await;
    assert_eq!(after.epoch(), before.epoch(), "a frozen backend must not cause a failover");
    backend.thaw();
    cluster.verify_rows(writers, since).await;

    eprintln!("-- one standby is frozen, and the other acknowledges commits");
    let since = Instant::now();
    let writers = vec![cluster.writer(Mode::Held)];
    cluster.wait_for_rows(10).await;
    let standby = cluster.standbys().await[0];
    standby.freeze_everything().await;
    cluster.wait_for_rows(40).await;
    standby.thaw_everything();
    let after = cluster.wait_healthy().await;
    assert_eq!(after.epoch(), before.epoch(), "a frozen standby must not cause a failover");
    cluster.verify_rows(writers, since).await;

    freeze_and_fail_over(&cluster, FreezeTarget::Postmaster).await;
}

/// No standby can acknowledge commits: they wait, the primary stays, and `hactl explain` says why.
/// A canceled wait is a write with unknown outcome, not an acknowledged one.
#[tokio::test(flavor = "multi_thread")]
async fn commits_wait_while_all_standbys_are_frozen() {
    let cluster = Cluster::start("all_standbys_frozen", &Options::shipped_timing()).await;
    let since = Instant::now();
    let writers = vec![cluster.writer(Mode::Held), cluster.writer(Mode::Held)];
    cluster.wait_for_rows(20).await;
    let before = cluster.wait_healthy().await;
    let primary = cluster.primary().await;
    let conn = cluster.superuser(primary.index).await;
    let trees: Vec<_> = cluster.standbys().await.iter().map(|n| n.tree()).collect();
    for tree in &trees {
        tree.freeze_inside().await;
    }
    until("`hactl explain` reports sync.write-quorum", STEP_TIMEOUT, || async {
        let output = cluster.hactl(&["explain", "-o", "json"]).await;
        output.stdout.contains("sync.write-quorum").then_some(())
    })
    .await;
    let waiting = "SELECT count(pg_cancel_backend(pid)) FROM pg_stat_activity \
                   WHERE wait_event = 'SyncRep' AND usename = 'app'";
    // Cancel repeatedly, because the client of a waiting commit may have timed out already.
    until("a client records a canceled commit with an unknown outcome", STEP_TIMEOUT, || async {
        conn.must(waiting).await;
        let unknown =
            |e: &Entry| matches!(&e.outcome, Outcome::Unknown(w) if w.contains("WARNING"));
        cluster.journal.entries().iter().any(unknown).then_some(())
    })
    .await;
    let during = cluster.leader_status().await;
    assert_eq!(during.epoch(), before.epoch(), "the primary must not fail over: {during:?}");
    for tree in &trees {
        tree.thaw();
    }
    cluster.wait_for_rows(20).await;
    let after = cluster.wait_healthy().await;
    assert_eq!(after.epoch(), before.epoch(), "the primary must not fail over");
    let verdict = cluster.verify_rows(writers, since).await;
    assert!(verdict.unknown >= 1, "{verdict:?}");
}

/// The primary is lost while one standby is frozen. The other standby cannot be proven to have all
/// commits, so there is no promotion, and `hactl explain` says why. The cluster heals once the
/// standby resumes.
#[tokio::test(flavor = "multi_thread")]
async fn no_promotion_without_a_read_quorum() {
    let cluster = Cluster::start("no_read_quorum", &Options::shipped_timing()).await;
    let since = Instant::now();
    let writers = vec![cluster.writer(Mode::Held)];
    cluster.wait_for_rows(20).await;
    let before = cluster.wait_healthy().await;
    let primary = cluster.primary().await;
    // Freeze only PostgreSQL on that node. Its daemon must keep running, so that two of three
    // controllers remain.
    let frozen = cluster.standbys().await[0];
    let tree = frozen.tree();
    tree.freeze_inside().await;
    primary.kill_everything().await;
    let rule = "quorum";
    until("`hactl explain` reports the missing quorum", STEP_TIMEOUT, || async {
        let output = cluster.hactl(&["explain", "-o", "json"]).await;
        output.stdout.to_lowercase().contains(rule).then_some(())
    })
    .await;
    let status = cluster.leader_status().await;
    assert_eq!(status.epoch(), before.epoch(), "no member may be promoted: {status:?}");
    tree.thaw();
    cluster.wait_for_new_epoch(before.epoch()).await;
    primary.start();
    cluster.verify_rows(writers, since).await;
}
