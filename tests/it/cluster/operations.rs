//! Tests of operator-requested operations: restart, reload, reinitialize, pause, and scheduled
//! operations.

use std::collections::BTreeMap;
use std::time::Instant;

use quorate_harness::{Cluster, HEAL_TIMEOUT, HactlOutput, Mode, Options, until};
use serde_json::Value;

/// Returns each member's postmaster start time.
async fn start_times(cluster: &Cluster) -> BTreeMap<String, String> {
    let mut starts = BTreeMap::new();
    for node in cluster.member_nodes() {
        let conn = cluster.superuser(node.index).await;
        let at = conn.must("SELECT pg_postmaster_start_time()::text").await;
        starts.insert(node.member.clone(), at);
    }
    starts
}

/// Runs a `hactl` operation that must succeed, and returns the operation.
async fn run_operation(cluster: &Cluster, arguments: &[&str]) -> Value {
    let output = cluster.hactl(&[arguments, &["-o", "json"]].concat()).await;
    assert_eq!(output.code, 0, "{arguments:?}: {output:?}");
    let operation = output.json().expect("JSON");
    assert_eq!(operation["state"], "done", "{arguments:?}: {operation}");
    operation
}

/// Runs a `hactl` command that must be refused by this rule.
async fn expect_refusal(cluster: &Cluster, arguments: &[&str], rule: &str) -> HactlOutput {
    let output = cluster.hactl(arguments).await;
    assert_eq!(output.code, 1, "{arguments:?}: {output:?}");
    assert!(output.stderr.contains(rule), "{arguments:?}: {output:?}");
    output
}

#[tokio::test(flavor = "multi_thread")]
async fn members_are_restarted_reloaded_and_reinitialized() {
    let cluster = Cluster::bootstrap("members_are_restarted", &Options::default()).await;
    let cluster = &cluster;
    let since = Instant::now();
    let writers = vec![cluster.writer(Mode::Held)];
    cluster.wait_for_rows(10).await;
    let before = cluster.wait_healthy().await;
    let primary = cluster.primary().await.member.clone();
    let standby = cluster.standbys().await[0].member.clone();

    eprintln!("-- restart one standby; the other members keep running");
    let old = start_times(cluster).await;
    run_operation(cluster, &["restart", &standby, "--yes", "--timeout", "2m"]).await;
    let new = start_times(cluster).await;
    for (member, at) in &new {
        assert_eq!(*at != old[member], *member == standby, "{member}");
    }
    assert_eq!(cluster.wait_healthy().await.epoch(), before.epoch());

    eprintln!("-- invalid operations are refused with a hint");
    let output =
        expect_refusal(cluster, &["restart", &primary, "--yes"], "operation.standby-only").await;
    assert!(output.stderr.contains("--in-place"), "{output:?}");
    expect_refusal(cluster, &["reinit", &primary, "--yes"], "operation.standby-only").await;
    expect_refusal(cluster, &["restart", "nobody", "--yes"], "member.exists").await;
    expect_refusal(cluster, &["restart", "--rolling", "--pending", "--yes"], "restart.pending")
        .await;
    expect_refusal(cluster, &["operation", "show", "9999"], "operation.exists").await;
    expect_refusal(cluster, &["operation", "cancel", "1"], "operation.exists").await;
    let unconfirmed = cluster.hactl(&["restart", &standby]).await;
    assert_eq!(unconfirmed.code, 2, "confirmation requires a terminal: {unconfirmed:?}");
    let late = cluster.hactl(&["switchover", "--at", "1999-01-01T00:00Z", "--yes"]).await;
    assert_eq!(late.code, 2, "{late:?}");
    assert!(late.stderr.contains("past"), "{late:?}");

    eprintln!("-- restart the primary in place");
    let old = start_times(cluster).await;
    let restarted = run_operation(cluster, &["restart", &primary, "--in-place", "--yes"]).await;
    assert_eq!(restarted["primary"], Value::String(primary.clone()), "{restarted}");
    let after = cluster.wait_healthy().await;
    assert_eq!(after.primary().as_ref(), Some(&primary));
    assert!(after.epoch() > before.epoch());
    assert_ne!(start_times(cluster).await[&primary], old[&primary]);

    eprintln!("-- rolling restart, with a switchover for the primary");
    let old = start_times(cluster).await;
    let rolled =
        run_operation(cluster, &["restart", "--rolling", "--yes", "--timeout", "5m"]).await;
    assert_ne!(rolled["primary"], Value::String(primary.clone()), "{rolled}");
    let rolled = cluster.wait_healthy().await;
    assert_eq!(rolled.epoch(), after.epoch() + 1, "one switchover");
    let new = start_times(cluster).await;
    assert!(new.iter().all(|(member, at)| *at != old[member]), "{old:?} {new:?}");

    eprintln!("-- reload the configuration; invalid parameters are reported");
    let output = cluster.hactl(&["reload"]).await;
    assert_eq!(output.code, 0, "{output:?}");
    assert_eq!(output.stdout.lines().count(), 3, "{output:?}");
    let node = cluster.node_of(&standby);
    let auto = node.data_dir().join("postgresql.auto.conf");
    let good = std::fs::read_to_string(&auto).expect("postgresql.auto.conf");
    std::fs::write(&auto, format!("{good}work_mem = 'nonsense'\n"))
        .expect("write an invalid parameter");
    expect_refusal(cluster, &["reload", &standby], "work_mem").await;
    std::fs::write(&auto, format!("{good}max_files_per_process = 999\n"))
        .expect("write a parameter");
    let output = cluster.hactl(&["reload", &standby]).await;
    assert_eq!(output.code, 0, "a pending restart is no error: {output:?}");
    std::fs::write(&auto, good).expect("restore postgresql.auto.conf");
    assert_eq!(cluster.hactl(&["reload", &standby]).await.code, 0);

    eprintln!("-- reinitialize a standby; its old data is kept");
    let victim = cluster.standbys().await[0].member.clone();
    let copied = run_operation(cluster, &["reinit", &victim, "--yes", "--timeout", "5m"]).await;
    assert_eq!(copied["member"], Value::String(victim.clone()));
    cluster.wait_healthy().await;
    let status = until("the status lists the old data directory", HEAL_TIMEOUT, || async {
        let status = cluster.leader_status().await;
        let members = status.cluster()["members"].as_array()?;
        let shown = members.iter().find(|m| m["name"] == victim.as_str())?;
        (shown["aside"].as_array()?.len() == 1).then_some(status)
    })
    .await;

    eprintln!("-- a scheduled switchover is listed and runs; a scheduled restart is canceled");
    let epoch = status.epoch();
    let soon = ["switchover", "--at", "+5s", "--yes", "-o", "json"];
    let scheduled = cluster.hactl(&soon).await.json().expect("an operation");
    assert_eq!(scheduled["state"], "scheduled", "{scheduled}");
    let id = scheduled["id"].to_string();
    let listed = cluster.hactl(&["operation", "list", "-o", "json"]).await.json().expect("a list");
    assert_eq!(listed["operations"][0]["id"], scheduled["id"], "{listed}");
    until("the scheduled switchover completes", HEAL_TIMEOUT, || async {
        let shown = cluster.hactl(&["operation", "show", &id, "-o", "json"]).await.json()?;
        (shown["state"] == "done").then_some(())
    })
    .await;
    assert_eq!(cluster.wait_healthy().await.epoch(), epoch + 1);
    let far = ["restart", "--rolling", "--at", "+1h", "--yes", "-o", "json"];
    let id = cluster.hactl(&far).await.json().expect("an operation")["id"].to_string();
    assert_eq!(cluster.hactl(&["operation", "cancel", &id]).await.code, 0);
    let shown = cluster.hactl(&["operation", "show", &id, "-o", "json"]).await.json().unwrap();
    assert_eq!(shown["state"], "cancelled", "{shown}");
    let status = cluster.wait_healthy().await;
    assert_eq!(status.cluster()["scheduled"], Value::Array(Vec::new()));
    cluster.verify_rows(writers, since).await;
}

/// During a pause, leases are still renewed, but a primary that exits is not replaced.
#[tokio::test(flavor = "multi_thread")]
async fn paused_cluster_does_not_fail_over() {
    // Long enough that a daemon restarts before its member's lease expires, even on a slow machine.
    let timing = vec!["ttl_ms = 60000".to_owned(), "suspect_ms = 50000".to_owned()];
    let options = Options { timing, ..Options::default() };
    let cluster = Cluster::start("a_paused_cluster", &options).await;
    let cluster = &cluster;
    let since = Instant::now();
    let writers = vec![cluster.writer(Mode::Held)];
    cluster.wait_for_rows(10).await;
    let before = cluster.wait_healthy().await;
    let primary = cluster.primary().await;
    let paused = cluster.hactl(&["pause", "--yes"]).await;
    assert_eq!(paused.code, 0, "{paused:?}");
    expect_refusal(cluster, &["switchover", "--yes"], "cluster.paused").await;
    expect_refusal(cluster, &["failover", "--accept-data-loss", "--yes"], "cluster.paused").await;
    expect_refusal(cluster, &["restart", "--rolling", "--yes"], "cluster.paused").await;

    eprintln!("-- restart the whole control plane: the primary keeps running");
    for node in &cluster.nodes {
        node.terminate_daemon().await;
        node.start();
        cluster.wait_healthy().await;
    }
    cluster.wait_for_rows(10).await;
    let status = cluster.wait_healthy().await;
    assert_eq!(status.epoch(), before.epoch());
    let by =
        status.cluster()["paused"]["by"].as_str().expect("the cluster is still paused").to_owned();
    assert!(by.contains('@'), "{by}");
    let shown = cluster.hactl(&["status"]).await;
    assert!(
        shown.stdout.lines().any(|line| line.contains("PAUSED") && line.contains(&by)),
        "{shown:?}"
    );

    eprintln!("-- the primary's PostgreSQL is killed: no failover happens");
    let tree = primary.tree();
    tree.init.signal(libc::SIGKILL);
    tree.wait_for_exit(HEAL_TIMEOUT).await;
    until("the status shows the primary as down", HEAL_TIMEOUT, || async {
        let status = cluster.leader_status().await;
        (status.member(&primary.member)?.role == "down").then_some(())
    })
    .await;
    let explained =
        until("hactl explain reports that the cluster is paused", HEAL_TIMEOUT, || async {
            let output = cluster.hactl(&["explain", "-o", "json"]).await.json()?;
            let findings = output["findings"].as_array()?.clone();
            let paused = findings.iter().any(|f| f["rule"] == "cluster.paused");
            let stopped = findings.iter().any(|f| f["rule"] == "takeover.proven-stop");
            (paused && stopped).then_some(findings)
        })
        .await;
    let status = cluster.leader_status().await;
    assert!(!status.is_closed() && status.epoch() == before.epoch(), "{explained:?}");

    eprintln!("-- resume the cluster: the failover happens");
    assert_eq!(cluster.hactl(&["resume"]).await.code, 0);
    expect_refusal(cluster, &["resume"], "cluster.is-paused").await;
    cluster.wait_for_new_epoch(before.epoch()).await;
    cluster.wait_for_rows(10).await;
    cluster.wait_healthy().await;

    eprintln!("-- a timed pause expires automatically");
    assert_eq!(cluster.hactl(&["pause", "--for", "2s", "--yes"]).await.code, 0);
    until("the pause expires", HEAL_TIMEOUT, || async {
        let status = cluster.leader_status().await;
        status.cluster()["paused"].is_null().then_some(())
    })
    .await;
    cluster.verify_rows(writers, since).await;
}
