//! Tests of failsafe mode: all controllers, which run on separate nodes, are lost.

use std::time::Instant;

use quorate_harness::{
    Cluster, Entry, HEAL_TIMEOUT, Mode, Options, Outcome, PrivateNetwork, STEP_TIMEOUT, Status,
    until,
};

/// Options for three database nodes and three separate controllers.
fn separate_controllers(lines: &[&str]) -> Options {
    let cluster = lines.iter().map(|l| (*l).to_owned()).collect();
    Options {
        nodes: 6,
        witnesses: 3,
        dedicated_controllers: true,
        cluster,
        ..Options::shipped_timing()
    }
}

fn failsafe(status: &Status) -> String {
    status.cluster()["failsafe"].as_str().unwrap_or_default().to_owned()
}

async fn kill_controllers(cluster: &Cluster) {
    for node in cluster.controllers() {
        node.kill_daemon().await;
    }
}

fn start_controllers(cluster: &Cluster) {
    for node in cluster.controllers() {
        node.start();
    }
}

/// By default, the primary keeps committing long after its controllers are lost, and one standby
/// with them. It continues in the same epoch when they return, and stops without any standby.
#[tokio::test(flavor = "multi_thread")]
async fn a_primary_outlives_all_controllers() {
    let options = separate_controllers(&[]);
    let cluster = Cluster::start("a_primary_outlives_all_controllers", &options).await;
    let before = cluster.wait_healthy().await;
    assert_eq!(failsafe(&before), "armed");
    let primary = cluster.primary().await;
    let init = primary.tree().init;

    let standby = cluster.standbys().await[0];

    eprintln!("-- all controllers and one standby are killed");
    let since = Instant::now();
    let writers = vec![cluster.writer(Mode::Fresh), cluster.writer(Mode::Held)];
    cluster.wait_for_rows(20).await;
    kill_controllers(&cluster).await;
    standby.kill_everything().await;
    let lost = Instant::now();
    // Much longer than a lease: rows that start several lease periods later are still acknowledged.
    until("rows are acknowledged 12 s later", HEAL_TIMEOUT, || async {
        let late = |e: &Entry| {
            e.started.duration_since(lost).as_secs() >= 12
                && matches!(e.outcome, Outcome::Acknowledged { .. })
        };
        cluster.journal.entries().iter().any(late).then_some(())
    })
    .await;
    assert_eq!(primary.tree().init, init, "PostgreSQL must not restart");
    // The remaining nodes show the last known state, and that there is no leader.
    let (last_known, output) = until("a node shows its last known state", STEP_TIMEOUT, || async {
        let output = cluster.hactl(&["--timeout", "3s", "status", "-o", "json"]).await;
        Some((Status(output.json()?), output))
    })
    .await;
    assert!(!last_known.is_from_leader() && output.code != 0, "{output:?}");
    assert_eq!((last_known.epoch(), failsafe(&last_known)), (before.epoch(), "armed".to_owned()));

    eprintln!("-- the controllers restart");
    start_controllers(&cluster);
    standby.start();
    let after = cluster.wait_healthy().await;
    assert_eq!(after.epoch(), before.epoch(), "the epoch must not change");
    assert_eq!(after.primary(), before.primary());
    assert_eq!(primary.tree().init, init);
    cluster.wait_for_event(&["failsafe-began"]).await;
    cluster.wait_for_event(&["failsafe-ended"]).await;
    cluster.wait_for_rows(20).await;
    cluster.verify_rows(writers, since).await;
    assert_eq!(failsafe(&cluster.leader_status().await), "armed");

    eprintln!("-- all controllers are killed, and then both standbys");
    let since = Instant::now();
    let mut writers = vec![cluster.writer(Mode::Held)];
    writers.extend(cluster.probes());
    cluster.wait_for_rows(20).await;
    let before = cluster.wait_healthy().await;
    let primary = cluster.primary().await;
    let tree = primary.tree();
    let standbys = cluster.standbys().await;
    kill_controllers(&cluster).await;
    let log = |text: &'static str| {
        let path = primary.log_path();
        move || std::fs::read_to_string(&path).unwrap_or_default().matches(text).count()
    };
    let began = log("failsafe-began");
    until("the primary enters failsafe mode again", STEP_TIMEOUT, || async {
        (began() >= 2).then_some(())
    })
    .await;
    let end = tree.watch_exit();
    let stopped = Instant::now();
    for standby in &standbys {
        standby.kill_daemon().await;
    }
    let gone = end.exit_time().await;
    // The last round of promises may have completed just before.
    eprintln!(
        "the primary exited {:?} after its standbys were killed",
        gone.duration_since(stopped)
    );

    eprintln!("-- the controllers and the standbys restart");
    start_controllers(&cluster);
    for standby in &standbys {
        standby.start();
    }
    let after = cluster.wait_for_new_epoch(before.epoch()).await;
    assert!(after.primary().is_some());
    cluster.wait_for_rows(20).await;
    cluster.verify_rows(writers, since).await;
}

/// Controllers that have a majority and reach the standbys, but not the primary, fail it over. Its
/// peers keep promising until they are sealed, and the next primary waits for those promises to
/// expire.
#[test]
fn a_primary_that_only_its_peers_reach_is_replaced() {
    PrivateNetwork::run(6, |network| async {
        let options = Options { early_failover: false, ..separate_controllers(&[]) };
        let cluster =
            Cluster::start_on("a_primary_that_only_its_peers_reach", network, &options).await;
        let since = Instant::now();
        let mut writers = vec![cluster.writer(Mode::Fresh), cluster.writer(Mode::Held)];
        writers.extend(cluster.probes());
        cluster.wait_for_rows(20).await;
        let before = cluster.wait_healthy().await;
        let primary = cluster.primary().await;
        let end = primary.tree().watch_exit();
        for controller in cluster.controllers() {
            cluster.network().cut(primary.index, controller.index);
        }
        let after = cluster.wait_for_new_epoch(before.epoch()).await;
        assert_ne!(after.primary(), before.primary());
        cluster.wait_for_rows(20).await;
        cluster.assert_fenced_first(end, before.epoch()).await;
        cluster.network().heal(primary.index);
        cluster.verify_rows(writers, since).await;
    });
}

/// The primary and one standby may be committing behind a partition, so accepting data loss does
/// not promote the last member. The statement that the primary is down does.
#[tokio::test(flavor = "multi_thread")]
async fn last_member_is_promoted_once_the_primary_is_stated_down() {
    // With the default minimum, the last member would wait for a standby before it accepts writes.
    let options = separate_controllers(&["write_quorum_min = 0"]);
    let cluster = Cluster::start("last_member_is_promoted", &options).await;
    let before = cluster.wait_healthy().await;
    let (primary, standbys) = (cluster.primary().await, cluster.standbys().await);
    tokio::join!(primary.kill_everything(), standbys[0].kill_everything());

    let failover = ["failover", "--accept-data-loss", "--yes"];
    until("the failover is refused", HEAL_TIMEOUT, || async {
        let checked = cluster.hactl(&[&failover[..], &["--dry-run"]].concat()).await;
        let text = checked.stdout + &checked.stderr;
        (checked.code != 0 && text.contains("--primary-is-down")).then_some(())
    })
    .await;
    let forced = cluster.hactl(&[&failover[..], &["--primary-is-down"]].concat()).await;
    assert_eq!(forced.code, 0, "{forced:?}");
    let after = cluster.leader_status().await;
    assert!(after.epoch() > before.epoch());
    assert_eq!(after.primary().as_deref(), Some(standbys[1].member.as_str()));
}

/// With failsafe off and without controllers, the primary stops when its lease expires.
#[tokio::test(flavor = "multi_thread")]
async fn without_failsafe_the_primary_stops() {
    let cluster = Cluster::start(
        "without_failsafe_the_primary_stops",
        &Options { failsafe: false, ..separate_controllers(&[]) },
    )
    .await;
    let since = Instant::now();
    let writers = vec![cluster.writer(Mode::Held)];
    cluster.wait_for_rows(20).await;
    let before = cluster.wait_healthy().await;
    assert_eq!(failsafe(&before), "off");
    let end = cluster.primary().await.tree().watch_exit();
    kill_controllers(&cluster).await;
    end.exit_time().await;
    start_controllers(&cluster);
    cluster.wait_for_new_epoch(before.epoch()).await;
    cluster.wait_for_rows(20).await;
    cluster.verify_rows(writers, since).await;

    eprintln!("-- failsafe is enabled, and takes effect in the next epoch");
    let set = cluster.hactl(&["config", "set", "failsafe=true", "--yes"]).await;
    assert_eq!(set.code, 0, "{set:?}");
    let pending = cluster.wait_healthy().await;
    assert_eq!(failsafe(&pending), "pending");
    let doctor = cluster.hactl(&["doctor", "-o", "json"]).await;
    assert!(doctor.stdout.contains("failsafe is enabled but not in effect"), "{doctor:?}");
    let target = cluster.standbys().await[0].member.clone();
    let moved = cluster.switchover(&target).await;
    assert_eq!(moved.code, 0, "{moved:?}");
    let armed = cluster.wait_healthy().await;
    assert_eq!((failsafe(&armed), armed.primary()), ("armed".to_owned(), Some(target)));
    assert!(armed.epoch() > pending.epoch());

    eprintln!("-- all controllers are killed again, and the primary keeps running");
    let since = Instant::now();
    let writers = vec![cluster.writer(Mode::Held)];
    cluster.wait_for_rows(10).await;
    let primary = cluster.primary().await;
    let init = primary.tree().init;
    kill_controllers(&cluster).await;
    let lost = Instant::now();
    // Longer than any lease that a controller granted.
    until("rows are acknowledged 5 s later", HEAL_TIMEOUT, || async {
        let late = |e: &Entry| {
            e.started.duration_since(lost).as_secs() >= 5
                && matches!(e.outcome, Outcome::Acknowledged { .. })
        };
        cluster.journal.entries().iter().any(late).then_some(())
    })
    .await;
    assert_eq!(primary.tree().init, init, "PostgreSQL must not restart");
    start_controllers(&cluster);
    let after = cluster.wait_healthy().await;
    assert_eq!((after.epoch(), after.primary()), (armed.epoch(), armed.primary()));
    cluster.verify_rows(writers, since).await;
}
