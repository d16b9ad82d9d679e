//! Kills a process or a node at each stage of an upgrade. The cluster must end up wholly on one
//! version, with every acknowledged row.

use std::time::{Duration, Instant};

use quorate_harness::{Cluster, HEAL_TIMEOUT, Mode, Node, poll_until, process, until};

use super::fixture::{Fixture, UPGRADE_TIMEOUT, converters, options, wait_for_converters};

/// The stages after the conversion last only milliseconds.
const LOG_POLL_INTERVAL: Duration = Duration::from_millis(2);

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Stage {
    Rehearsing,
    Converting,
    /// The first member has linked its files.
    Linking,
    /// The first member has exchanged its data directory.
    Committed,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Victim {
    Converter,
    PrimaryDaemon,
    RaftLeaderDaemon,
    PrimaryNode,
    AllNodes,
}

const BEFORE_LINKING: [Stage; 2] = [Stage::Rehearsing, Stage::Converting];
const ALL_STAGES: [Stage; 4] =
    [Stage::Rehearsing, Stage::Converting, Stage::Linking, Stage::Committed];

/// Waits until a daemon logs `message` once more than it has so far.
async fn wait_for_log(cluster: &Cluster, message: &str) {
    let count = || -> usize {
        cluster.nodes.iter().map(|node| node.daemon_log().matches(message).count()).sum()
    };
    let (before, started) = (count(), Instant::now());
    while count() == before {
        assert!(started.elapsed() < UPGRADE_TIMEOUT, "no daemon logged {message:?}");
        tokio::time::sleep(LOG_POLL_INTERVAL).await;
    }
}

async fn wait_for_stage(cluster: &Cluster, primary: &Node, stage: Stage) {
    match stage {
        Stage::Rehearsing => {
            let is_running = || cluster.nodes.iter().flat_map(converters).next();
            poll_until("the rehearsal runs pg_upgrade", UPGRADE_TIMEOUT, is_running).await;
        }
        Stage::Converting => _ = wait_for_converters(primary).await,
        Stage::Linking => wait_for_log(cluster, "ready for the upgrade").await,
        Stage::Committed => wait_for_log(cluster, "exchanged the data directory").await,
    }
}

async fn crash_and_restart(nodes: &[&Node]) {
    nodes.iter().for_each(|node| node.daemon().signal(libc::SIGKILL));
    for node in nodes {
        node.kill_everything().await;
        assert!(process::kill_directory(&node.state_dir()).is_empty());
    }
    nodes.iter().for_each(|node| node.start());
}

async fn kill(victim: Victim, cluster: &Cluster, primary: &Node, leader: &Node) {
    match victim {
        Victim::Converter => {
            for converter in cluster.nodes.iter().flat_map(converters) {
                converter.kill().await;
            }
        }
        Victim::PrimaryDaemon | Victim::RaftLeaderDaemon => {
            let node = if victim == Victim::PrimaryDaemon { primary } else { leader };
            node.kill_daemon().await;
            node.start();
        }
        Victim::PrimaryNode => crash_and_restart(&[primary]).await,
        Victim::AllNodes => crash_and_restart(&cluster.nodes.iter().collect::<Vec<_>>()).await,
    }
}

/// Interrupts one upgrade, and returns the version that the cluster runs afterwards.
async fn interrupt_upgrade(fixture: &Fixture, victim: Victim, stage: Stage) -> u32 {
    let cluster = &fixture.cluster;
    let (leader, primary) = (cluster.stable_leader().await, cluster.primary().await);
    let writer = cluster.writer(Mode::Held);
    cluster.wait_for_rows(10).await;
    let interruption = async |()| kill(victim, cluster, primary, leader).await;
    let trigger = wait_for_stage(cluster, primary, stage);
    let output = fixture.upgrade_interrupted(trigger, interruption).await;
    until("the upgrade completes or fails", UPGRADE_TIMEOUT, || async {
        let status = cluster.status().await.filter(|status| status.is_from_leader())?;
        status.cluster()["operation"].is_null().then_some(())
    })
    .await;
    cluster.wait_healthy().await;
    cluster.wait_for_rows(10).await;
    writer.stop().await;
    let major = cluster.primary().await.data_major().expect("the primary has data");
    eprintln!("-- {victim:?} killed while {stage:?}: the cluster runs {major}");
    if output.code == 0 || stage == Stage::Committed {
        assert_eq!(major, fixture.to, "{output:?}");
    }
    fixture.verify(major).await;
    let none_left = || cluster.nodes.iter().all(|node| converters(node).is_empty()).then_some(());
    poll_until("pg_upgrade exits", HEAL_TIMEOUT, none_left).await;
    major
}

/// Interrupts an upgrade at each stage. A cluster is used again as long as it stays old.
async fn kill_at(victim: Victim, stages: &[Stage]) {
    let mut old: Option<Fixture> = None;
    for stage in stages {
        if old.is_none() {
            // Raft leadership must leave the primary's node, so that the victims differ.
            let options = quorate_harness::Options { raft: Vec::new(), ..options() };
            old = Fixture::start(&format!("{victim:?} killed"), options).await;
        }
        let Some(fixture) = old.take() else { return };
        if interrupt_upgrade(&fixture, victim, *stage).await == fixture.from {
            old = Some(fixture);
        }
    }
    if let Some(fixture) = old {
        fixture.must_upgrade(&[]).await;
        fixture.verify(fixture.to).await;
    }
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow: make test-majors"]
async fn converter_is_killed() {
    kill_at(Victim::Converter, &BEFORE_LINKING).await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow: make test-majors"]
async fn primary_daemon_is_killed() {
    kill_at(Victim::PrimaryDaemon, &ALL_STAGES).await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow: make test-majors"]
async fn raft_leader_is_killed() {
    kill_at(Victim::RaftLeaderDaemon, &ALL_STAGES).await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow: make test-majors"]
async fn primary_node_is_killed() {
    kill_at(Victim::PrimaryNode, &ALL_STAGES).await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow: make test-majors"]
async fn all_nodes_are_killed() {
    kill_at(Victim::AllNodes, &ALL_STAGES).await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow: make test-majors"]
async fn primary_without_synchronous_standbys_does_not_commit_alone() {
    let cluster = vec!["synchronous = \"async\"".to_owned()];
    let member = vec!["nosync = true".to_owned()];
    let options = quorate_harness::Options { nodes: 2, cluster, member, ..Default::default() };
    let Some(fixture) = Fixture::start("commits_alone", options).await else { return };
    let (primary, standby) = (fixture.cluster.primary().await, fixture.cluster.standbys().await[0]);
    let trigger = wait_for_stage(&fixture.cluster, primary, Stage::Converting);
    let output = fixture
        .upgrade_interrupted(trigger, async |()| standby.uninstall_postgres(fixture.to))
        .await;
    let text = format!("{}{}", output.stdout, output.stderr);
    assert!(output.code != 0 && text.contains("too few standbys"), "{output:?}");
    fixture.verify(fixture.from).await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow: make test-majors"]
async fn a_stalled_shutdown_keeps_unlogged_tables() {
    let Some(fixture) = Fixture::start("upgrade_stall", options()).await else { return };
    let cluster = &fixture.cluster;
    let primary = cluster.primary().await;
    let conn = cluster.superuser(primary.index).await;
    conn.must(super::CREATE_UNLOGGED).await;
    let pid = conn.must("SELECT pg_backend_pid()").await.parse().expect("a PID");
    let backend = primary.tree().find_by_inner_pid(pid).expect("find the backend");
    backend.freeze().await;
    let stopping = wait_for_log(cluster, "shutting down PostgreSQL for the switchover");
    let stall = async |()| {
        // Longer than the deadlines of a switchover and of the health checks.
        tokio::time::sleep(Duration::from_secs(45)).await;
        backend.thaw();
    };
    fixture.upgrade_interrupted(stopping, stall).await;
    cluster.wait_healthy().await;
    super::expect_unlogged_rows(cluster).await;
}
