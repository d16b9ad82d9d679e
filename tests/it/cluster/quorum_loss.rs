//! Tests of manual control plane recovery after a majority of the controllers is permanently lost.

use std::path::PathBuf;
use std::time::Instant;

use quorate_harness::{Cluster, HEAL_TIMEOUT, HactlOutput, Mode, Node, Options, until};

/// Runs `hactl` and asserts that it succeeds.
async fn hactl_ok(cluster: &Cluster, arguments: &[&str]) -> HactlOutput {
    let answer = cluster.hactl(arguments).await;
    assert_eq!(answer.code, 0, "hactl {arguments:?}: {answer:?}");
    answer
}

fn path_string(path: PathBuf) -> String {
    path.into_os_string().into_string().expect("UTF-8")
}

/// Returns the node's `data_dir` setting.
fn data_dir(node: &Node) -> String {
    path_string(node.state_dir())
}

/// Waits until `hactl explain` has a finding for `rule`, and returns its text.
async fn wait_for_finding(cluster: &Cluster, rule: &str) -> String {
    until(&format!("hactl explain reports {rule}"), HEAL_TIMEOUT, || async {
        let answer = cluster.hactl(&["--timeout", "3s", "explain", "-o", "json"]).await.json()?;
        let findings = answer["findings"].as_array()?.clone();
        let found = findings.into_iter().find(|f| f["rule"] == rule)?;
        found["text"].as_str().map(str::to_owned)
    })
    .await
}

fn has_logged(node: &Node, what: &str) -> bool {
    node.daemon_log().contains(what)
}

async fn wait_for_log(node: &Node, what: &str) {
    let check = || async { has_logged(node, what).then_some(()) };
    until(&format!("{} logs {what:?}", node.name), HEAL_TIMEOUT, check).await;
}

/// Two of three nodes are lost. After the operator's recovery the third continues with every row.
/// When the two return with their old Raft stores, they take no part in decisions.
#[tokio::test(flavor = "multi_thread")]
async fn recovery_after_losing_two_of_three_nodes() {
    // Every acknowledged row is on all three nodes until two have been down for a while.
    let lines = ["write_quorum = 2", "write_quorum_min = 0"].map(str::to_owned).to_vec();
    let options = Options { cluster: lines, ..Options::default() };
    let cluster = Cluster::start("two_of_three_nodes_are_lost", &options).await;
    let cluster = &cluster;
    let since = Instant::now();
    let writers = vec![cluster.writer(Mode::Held)];
    cluster.wait_for_rows(20).await;
    let before = cluster.wait_healthy().await;
    let standbys = cluster.standbys().await;
    let (survivor, lost) = (standbys[0], [cluster.primary().await, standbys[1]]);

    eprintln!("-- two nodes are lost: the survivor reports the quorum loss and makes no decision");
    // Both at once, so that no failover fits in between.
    tokio::join!(lost[0].kill_everything(), lost[1].kill_everything());
    let explained = until("hactl explain reports the quorum loss", HEAL_TIMEOUT, || async {
        let answer = cluster.hactl(&["--timeout", "3s", "explain"]).await;
        answer.stdout.contains("1 of 3 controllers reachable from here").then_some(answer)
    })
    .await;
    assert_eq!(explained.code, 3, "{explained:?}");
    assert!(explained.stdout.contains("hactl recover"), "{explained:?}");
    let status = cluster.hactl(&["--timeout", "3s", "status"]).await;
    assert_eq!(status.code, 3, "{status:?}");
    assert!(status.stderr.contains("no Raft leader"), "{status:?}");
    let reader = cluster.superuser(survivor.index).await;
    reader.must("SELECT count(*) FROM q_rows").await;

    eprintln!("-- hactl recover is refused until its preconditions are met");
    let dir = data_dir(survivor);
    let names: Vec<&str> = lost.iter().map(|n| n.name.as_str()).collect();
    let all = ["recover", "--data-dir", &dir, "--lost", names[0], "--lost", names[1]];
    let refused = cluster.hactl(&[&all[..], &["--yes"]].concat()).await;
    assert!(refused.code == 1 && refused.stderr.contains("is locked"), "{refused:?}");
    survivor.terminate_daemon().await;
    let refused = cluster.hactl(&all).await;
    assert!(refused.code == 2 && refused.stderr.contains("add --yes"), "{refused:?}");
    let refused = cluster.hactl(&[&all[..5], &["--yes"]].concat()).await;
    assert!(refused.stderr.contains("rule recovery.all-controllers"), "{refused:?}");
    let dry = hactl_ok(cluster, &[&all[..], &["--dry-run"]].concat()).await;
    assert!(dry.stdout.contains("may not be the newest"), "{dry:?}");

    eprintln!("-- after the recovery, no promotion happens: the lost members may have more WAL");
    hactl_ok(cluster, &[&all[..], &["--yes"]].concat()).await;
    survivor.start();
    let reason = wait_for_finding(cluster, "recovery.members-complete").await;
    assert!(lost.iter().all(|n| reason.contains(&n.member)), "{reason}");
    let status = cluster.leader_status().await;
    assert_eq!(status.primary(), None);
    let events = cluster.events_of_kind("control_plane_recovered").await;
    assert_eq!(events.len(), 1, "{events:?}");
    assert_eq!(events[0]["lost"].as_array().map(Vec::len), Some(2), "{events:?}");
    assert!(events[0]["by"].as_str().is_some_and(|by| by.contains('@')), "{events:?}");

    eprintln!("-- the operator accepts the possible data loss");
    hactl_ok(cluster, &["failover", "--accept-data-loss", "--yes"]).await;
    let after = cluster.wait_for_new_epoch(before.epoch()).await;
    assert_eq!(after.primary().as_deref(), Some(survivor.member.as_str()));

    eprintln!("-- the lost nodes return with their old Raft stores, a majority of the old group");
    for node in lost {
        node.start();
    }
    for node in lost {
        wait_for_log(node, "a newer generation of the control plane exists").await;
    }
    cluster.wait_healthy().await;
    cluster.wait_for_rows(20).await;
    let final_status = cluster.leader_status().await;
    assert_eq!(final_status.primary(), after.primary(), "no other member was promoted");
    cluster.verify_rows(writers, since).await;

    eprintln!("-- the old controllers stay disabled after a restart, and log why");
    for node in lost {
        node.terminate_daemon().await;
        node.start();
        wait_for_log(node, "the control plane was recovered without it").await;
    }
    cluster.wait_healthy().await;
    let file = path_string(cluster.dir().join("state.snapshot"));
    hactl_ok(cluster, &["snapshot", "save", &file]).await;
    let shown = hactl_ok(cluster, &["snapshot", "show", &file, "-o", "json"]).await.json();
    let controllers = shown.as_ref().and_then(|s| s["controllers"].as_array().cloned());
    assert_eq!(controllers.map(|c| c.len()), Some(1), "{shown:?}");
}

/// Three of five controllers are lost while both members survive, so recovery yields a primary
/// without a forced failover. Then all controllers are lost and the state is restored from an old
/// snapshot.
#[tokio::test(flavor = "multi_thread")]
async fn recovery_with_all_members_alive_needs_no_forced_failover() {
    let options = Options { nodes: 5, witnesses: 3, ..Options::default() };
    let cluster = Cluster::start("all_members_live", &options).await;
    let cluster = &cluster;
    let since = Instant::now();
    let writers = vec![cluster.writer(Mode::Held)];
    cluster.wait_for_rows(20).await;
    let before = cluster.wait_healthy().await;
    let [n1, n2, rest @ ..] = &cluster.nodes[..] else { panic!("five nodes") };
    let file = path_string(cluster.dir().join("old.snapshot"));
    hactl_ok(cluster, &["snapshot", "save", &file]).await;

    eprintln!("-- the witnesses are lost; one of the two remaining controllers is retired");
    for node in rest {
        node.kill_everything().await;
    }
    n2.terminate_daemon().await;
    let receipt = path_string(cluster.dir().join("n2.receipt"));
    let dir = data_dir(n2);
    hactl_ok(cluster, &["retire", "--data-dir", &dir, "--for", "n1", "--out", &receipt, "--yes"])
        .await;
    n2.start();
    wait_for_log(n2, "this controller's Raft store was retired").await;
    n1.terminate_daemon().await;
    let dir = data_dir(n1);
    let mut arguments =
        vec!["recover", "--data-dir", &dir, "--receipt", &receipt, "--yes", "--members-complete"];
    for node in rest {
        arguments.extend(["--lost", &node.name]);
    }
    let refused = cluster.hactl(&arguments).await;
    if refused.stderr.contains("recovery.longest-log") {
        // The retired controller had the longer Raft log, so recovery would have to start from it.
        panic!("n1 has to be retired instead: {refused:?}");
    }
    assert_eq!(refused.code, 0, "{refused:?}");
    n1.start();
    cluster.wait_for_new_epoch(before.epoch()).await;
    cluster.wait_healthy().await;
    cluster.wait_for_rows(20).await;
    let raised = cluster.events_of_kind("epoch_raised").await;
    assert_eq!(raised.len(), 1, "{raised:?}");
    let lost = cluster.events_of_kind("granted").await;
    assert!(
        lost.iter().all(|g| g["data_loss_accepted"] != true),
        "no data loss was accepted: {lost:?}"
    );

    eprintln!("-- the last controller is lost; restore a snapshot from before the recovery");
    let recovered = cluster.wait_healthy().await;
    n1.terminate_daemon().await;
    std::fs::rename(n1.state_dir().join("raft"), n1.state_dir().join("raft.broken"))
        .expect("move the Raft store away");
    let mut arguments = vec!["snapshot", "restore", &file, "--data-dir", &dir, "--node", "n1"];
    let refused = cluster.hactl(&[&arguments[..], &["--yes"]].concat()).await;
    assert!(refused.stderr.contains("rule recovery.all-controllers"), "{refused:?}");
    arguments.extend(["--members-complete", "--receipt", &receipt]);
    for node in rest {
        arguments.extend(["--lost", &node.name]);
    }
    hactl_ok(cluster, &[&arguments[..], &["--yes"]].concat()).await;
    let again = cluster.hactl(&[&arguments[..], &["--yes"]].concat()).await;
    assert!(again.stderr.contains("already contains a Raft store"), "{again:?}");
    n1.start();
    let restored = cluster.wait_for_new_epoch(recovered.epoch()).await;
    assert!(restored.epoch() > recovered.epoch(), "no epoch is granted twice");
    cluster.wait_healthy().await;
    cluster.wait_for_rows(20).await;
    cluster.verify_rows(writers, since).await;
}
