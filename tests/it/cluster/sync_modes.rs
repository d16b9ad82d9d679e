//! Tests of the synchronous replication modes: behavior when standbys are lost, and which member
//! may be promoted.

use std::time::{Duration, Instant};

use quorate_harness::{Cluster, HEAL_TIMEOUT, Mode, Options, Status, until};
use serde_json::Value;

fn cluster_options(lines: &[&str]) -> Options {
    let cluster = lines.iter().map(|l| (*l).to_owned()).collect();
    Options { cluster, ..Options::default() }
}

/// Returns the newest synchronous configuration: the number of acknowledgments required, and from
/// which members.
fn sync_config(status: &Status) -> (u64, Vec<String>) {
    let newest = status.cluster()["syncs"].as_array().and_then(|s| s.last()).cloned();
    let newest = newest.unwrap_or(Value::Null);
    let members = newest["members"].as_array().cloned().unwrap_or_default();
    let names = members.iter().filter_map(|m| m.as_str().map(str::to_owned)).collect();
    (newest["w"].as_u64().unwrap_or_default(), names)
}

async fn wait_for_sync_config(
    cluster: &Cluster,
    what: &str,
    wanted: impl Fn(u64, &[String]) -> bool,
) {
    until(what, HEAL_TIMEOUT, || async {
        let status = cluster.leader_status().await;
        let settled = status.cluster()["syncs"].as_array().is_some_and(|s| s.len() == 1);
        let (w, members) = sync_config(&status);
        (settled && wanted(w, &members)).then_some(())
    })
    .await;
}

/// With two members and a witness, losing either member loses no acknowledged commit, and the other
/// continues alone.
#[tokio::test(flavor = "multi_thread")]
async fn two_members_and_a_witness() {
    let cluster = ["shrink_after_ms = 5000"].map(str::to_owned).to_vec();
    let options = Options { nodes: 3, witnesses: 1, cluster, ..Options::shipped_timing() };
    let cluster = Cluster::start("two_members_and_a_witness", &options).await;
    let cluster = &cluster;

    eprintln!("-- the primary's node is lost: the standby is promoted and commits alone");
    let since = Instant::now();
    let writers = vec![cluster.writer(Mode::Held)];
    cluster.wait_for_rows(20).await;
    let before = cluster.wait_healthy().await;
    assert_eq!(sync_config(&before).0, 1, "commits wait for the standby: {before:?}");
    let lost = cluster.primary().await;
    lost.kill_everything().await;
    cluster.wait_for_new_epoch(before.epoch()).await;
    cluster.wait_for_rows(20).await;
    assert_eq!(
        sync_config(&cluster.leader_status().await).0,
        0,
        "the new primary needs no standby"
    );
    lost.start();
    wait_for_sync_config(cluster, "the standby is synchronous again", |w, _| w == 1).await;
    cluster.verify_rows(writers, since).await;

    eprintln!("-- the standby's node is lost: the write quorum shrinks to 0 after a delay");
    let since = Instant::now();
    let writers = vec![cluster.writer(Mode::Held)];
    cluster.wait_for_rows(20).await;
    let before = cluster.wait_healthy().await;
    let primary = cluster.primary().await;
    let standby = cluster.standbys().await[0];
    standby.kill_everything().await;
    wait_for_sync_config(cluster, "the write quorum shrinks to 0", |w, _| w == 0).await;
    cluster.wait_for_rows(20).await;

    eprintln!("-- the primary is lost too: the standby lacks commits and is not promoted");
    primary.kill_everything().await;
    standby.start();
    until("hactl explain reports why no member is promoted", HEAL_TIMEOUT, || async {
        let output = cluster.hactl(&["explain", "-o", "json"]).await.json()?;
        let findings = output["findings"].as_array()?;
        let finding = findings.iter().find(|f| f["rule"] == "takeover.likely-quorum")?;
        finding["text"].as_str()?.contains("requires the former primary of timeline").then_some(())
    })
    .await;
    // There is no event to wait for, so sleep.
    tokio::time::sleep(Duration::from_secs(6)).await;
    assert_eq!(cluster.leader_status().await.epoch(), before.epoch());
    primary.start();
    cluster.wait_for_new_epoch(before.epoch()).await;
    assert_eq!(
        cluster.primary().await.member,
        primary.member,
        "only the old primary has all commits"
    );
    wait_for_sync_config(cluster, "the standby is synchronous again", |w, _| w == 1).await;
    cluster.verify_rows(writers, since).await;
}

/// The agent's status query can time out on a primary that is busy and still commits.
#[tokio::test(flavor = "multi_thread")]
async fn failing_status_query_hides_no_standby_and_no_lag() {
    let options =
        Options { nodes: 3, witnesses: 1, ..cluster_options(&["shrink_after_ms = 5000"]) };
    let cluster = &Cluster::start("failing_status_query", &options).await;
    wait_for_sync_config(cluster, "the standby is synchronous", |w, _| w == 1).await;
    let standby = cluster.standbys().await[0];
    let conn = cluster.superuser(cluster.primary().await.index).await;
    cluster.superuser(standby.index).await.must("SELECT pg_wal_replay_pause()").await;
    // A new schema invalidates the agent's prepared statement.
    conn.must("ALTER FUNCTION pg_prepared_xact RENAME TO hidden; CREATE SCHEMA other").await;
    // There is no event to wait for, so sleep.
    tokio::time::sleep(Duration::from_secs(8)).await;
    assert_eq!(sync_config(&cluster.leader_status().await).0, 1);

    conn.must("SELECT pg_logical_emit_message(true, 'test', repeat('x', 8000000))").await;
    until("the status shows the replay lag", HEAL_TIMEOUT, || async {
        let status = cluster.leader_status().await;
        let mut members = status.cluster()["members"].as_array()?.iter();
        members.any(|member| member["replay_lag_bytes"].as_u64() > Some(8_000_000)).then_some(())
    })
    .await;

    standby.kill_everything().await;
    wait_for_sync_config(cluster, "the write quorum shrinks to 0", |w, _| w == 0).await;
    conn.must("ALTER FUNCTION hidden RENAME TO pg_prepared_xact").await;
}

/// The quorum shrinks to its minimum and grows again. Below the minimum, commits wait and are not
/// lost. A canceled wait has an unknown outcome and is never acknowledged.
#[tokio::test(flavor = "multi_thread")]
async fn the_quorum_shrinks_and_grows() {
    // The control plane keeps its majority when both standbys are gone.
    let lines = cluster_options(&["write_quorum = 2", "shrink_after_ms = 3000"]);
    let options = Options { nodes: 5, witnesses: 2, ..lines };
    let cluster = Cluster::start("the_quorum_shrinks_and_grows", &options).await;
    let cluster = &cluster;
    let since = Instant::now();
    let writers = vec![cluster.writer(Mode::Fresh), cluster.writer(Mode::Held)];
    cluster.wait_for_rows(20).await;
    wait_for_sync_config(cluster, "both standbys are synchronous", |w, m| w == 2 && m.len() == 2)
        .await;
    let standbys = cluster.standbys().await;
    let (first, second) = (standbys[0], standbys[1]);

    eprintln!("-- one standby is down: the write quorum shrinks to 1");
    first.kill_everything().await;
    let left = second.member.clone();
    wait_for_sync_config(cluster, "the write quorum shrinks to the remaining standby", |w, m| {
        w == 1 && *m == [left.clone()]
    })
    .await;
    cluster.wait_for_rows(20).await;

    eprintln!(
        "-- both standbys are down: commits wait, and a canceled wait has an unknown outcome"
    );
    second.kill_everything().await;
    let primary = cluster.primary().await;
    let conn = cluster.superuser(primary.index).await;
    until("commits wait", HEAL_TIMEOUT, || async {
        let waiting = "SELECT count(*) FROM pg_stat_activity WHERE wait_event = 'SyncRep'";
        (conn.must(waiting).await != "0").then_some(())
    })
    .await;
    let alarms = until("the commits-wait alarm is raised", HEAL_TIMEOUT, || async {
        let raised = cluster.events_of_kind("alarm_raised").await;
        raised.into_iter().find(|e| e["alarm"]["code"] == "commits-wait")
    })
    .await;
    assert_eq!(alarms["member"], primary.member);
    let unknown = cluster.journal.unknown();
    let cancel = "SELECT pg_cancel_backend(pid) FROM pg_stat_activity WHERE wait_event = 'SyncRep'";
    until("a canceled wait is counted as unknown", HEAL_TIMEOUT, || async {
        let _ = conn.rows(cancel).await;
        (cluster.journal.unknown() > unknown).then_some(())
    })
    .await;
    until("the canceled commit raises an alarm", HEAL_TIMEOUT, || async {
        let _ = conn.rows(cancel).await;
        let raised = cluster.events_of_kind("alarm_raised").await;
        raised.into_iter().find(|e| e["alarm"]["subject"] == "canceled commits")
    })
    .await;
    let status = cluster.leader_status().await;
    assert_eq!(sync_config(&status).0, 1, "the quorum stays at write_quorum_min: {status:?}");

    eprintln!("-- both standbys return: the write quorum grows to 2");
    drop(conn);
    first.start();
    second.start();
    wait_for_sync_config(cluster, "both standbys are synchronous", |w, m| w == 2 && m.len() == 2)
        .await;
    cluster.wait_for_rows(20).await;
    let verdict = cluster.verify_rows(writers, since).await;
    assert!(verdict.unknown > 0, "{verdict:?}");
    until("the alarm is cleared", HEAL_TIMEOUT, || async {
        cluster
            .events_of_kind("alarm_cleared")
            .await
            .into_iter()
            .find(|e| e["code"] == "commits-wait")
    })
    .await;
}

/// With `strict`, commits and failovers wait indefinitely for the quorum.
#[tokio::test(flavor = "multi_thread")]
async fn strict_mode_never_shrinks_the_quorum() {
    let options = cluster_options(&["write_quorum = 2", "strict = true", "shrink_after_ms = 1000"]);
    let cluster = Cluster::start("strict_waits", &options).await;
    let cluster = &cluster;
    let since = Instant::now();
    let writers = vec![cluster.writer(Mode::Held)];
    cluster.wait_for_rows(10).await;
    let standby = cluster.standbys().await[0];
    standby.kill_everything().await;
    let conn = cluster.superuser(cluster.primary().await.index).await;
    until("commits wait", HEAL_TIMEOUT, || async {
        let waiting = "SELECT count(*) FROM pg_stat_activity WHERE wait_event = 'SyncRep'";
        (conn.must(waiting).await != "0").then_some(())
    })
    .await;
    drop(conn);
    tokio::time::sleep(Duration::from_secs(5)).await;
    let status = cluster.leader_status().await;
    assert_eq!((sync_config(&status).0, sync_config(&status).1.len()), (2, 2), "{status:?}");
    standby.start();
    cluster.wait_for_rows(10).await;
    cluster.verify_rows(writers, since).await;
}

/// With `priority`, the first available standby in the list is synchronous, then the next.
#[tokio::test(flavor = "multi_thread")]
async fn priority_mode_uses_the_first_available_standby() {
    let options = cluster_options(&["synchronous = \"priority\""]);
    let cluster = Cluster::start("the_first_of_a_list_confirms", &options).await;
    let cluster = &cluster;
    let since = Instant::now();
    let writers = vec![cluster.writer(Mode::Held)];
    cluster.wait_for_rows(10).await;
    let primary = cluster.primary().await;
    let conn = cluster.superuser(primary.index).await;
    let names = conn.must("SHOW synchronous_standby_names").await;
    assert!(names.starts_with("FIRST 1 ("), "{names}");
    let first = || async {
        // Strip the suffix after the dot, which makes the name unguessable.
        let sql = "SELECT min(split_part(application_name, '.', 1)) FROM pg_stat_replication \
                   WHERE sync_state = 'sync'";
        conn.must(sql).await
    };
    let before = until("a standby is synchronous", HEAL_TIMEOUT, || async {
        Some(first().await).filter(|name| !name.is_empty())
    })
    .await;
    cluster.node_of(&before).kill_everything().await;
    until("the next standby is synchronous", HEAL_TIMEOUT, || async {
        let now = first().await;
        (!now.is_empty() && now != before).then_some(())
    })
    .await;
    cluster.wait_for_rows(20).await;
    drop(conn);
    cluster.node_of(&before).start();

    eprintln!("-- the primary is lost: any listed standby may have acknowledged commits");
    let before = cluster.wait_healthy().await;
    let primary = cluster.primary().await;
    primary.kill_everything().await;
    cluster.wait_for_new_epoch(before.epoch()).await;
    cluster.wait_for_rows(20).await;
    primary.start();
    cluster.verify_rows(writers, since).await;
}

/// In asynchronous mode, automatic failover happens only within the loss limit, and the possible
/// loss is recorded.
#[tokio::test(flavor = "multi_thread")]
async fn asynchronous_failover_bounds_data_loss() {
    let options = cluster_options(&["synchronous = \"async\"", "max_lag_bytes = 1048576"]);
    let cluster = Cluster::start("asynchronous_takeovers_are_bounded", &options).await;
    let cluster = &cluster;
    let writers = vec![cluster.writer(Mode::Held)];
    cluster.wait_for_rows(20).await;
    let before = cluster.wait_healthy().await;
    assert_eq!(sync_config(&before).0, 0);
    let primary = cluster.primary().await;
    primary.kill_everything().await;
    cluster.wait_for_new_epoch(before.epoch()).await;
    cluster.wait_for_rows(20).await;
    let granted = cluster.events_of_kind("granted").await;
    let last = granted.last().expect("a grant");
    assert_eq!(last["data_loss_accepted"], true, "{last}");
    assert_eq!(last["at_stake"]["by"], "max_lag_bytes", "{last}");
    primary.start();
    cluster.wait_healthy().await;
    for writer in writers {
        writer.stop().await;
    }
}

/// Without a loss limit, an asynchronous cluster never fails over automatically. The operator must
/// accept the loss, and the history records who did and what was at risk.
#[tokio::test(flavor = "multi_thread")]
async fn asynchronous_failover_without_a_limit_needs_an_operator() {
    let cluster = vec!["synchronous = \"async\"".to_owned()];
    let options = Options { cluster, ..Options::shipped_timing() };
    let cluster = Cluster::start("an_operator_accepts_a_loss", &options).await;
    let cluster = &cluster;
    let before = cluster.wait_healthy().await;
    let primary = cluster.primary().await;
    primary.kill_everything().await;
    until("hactl explain reports why no member is promoted", HEAL_TIMEOUT, || async {
        let output = cluster.hactl(&["explain", "-o", "json"]).await.json()?;
        let findings = output["findings"].as_array()?.clone();
        findings.into_iter().find(|f| f["rule"] == "takeover.likely-quorum")
    })
    .await;
    tokio::time::sleep(Duration::from_secs(5)).await;
    assert_eq!(cluster.leader_status().await.epoch(), before.epoch());
    let refused = cluster.hactl(&["failover", "--dry-run"]).await;
    eprintln!("{refused:?}");
    let done = cluster.hactl(&["failover", "--accept-data-loss", "--yes"]).await;
    assert_eq!(done.code, 0, "{done:?}");
    let granted = cluster.events_of_kind("granted").await;
    let stake = &granted.last().expect("a grant")["at_stake"];
    assert!(stake["by"].as_str().is_some_and(|by| !by.is_empty()), "{stake}");
    assert_eq!(stake["uncovered"].as_array().map(Vec::len), Some(1), "{stake}");
    primary.start();
    cluster.wait_healthy().await;
}

/// Until the checkpointer has reloaded, PostgreSQL acknowledges commits that no standby has.
#[tokio::test(flavor = "multi_thread")]
async fn replication_counts_as_asynchronous_until_commits_wait() {
    let cluster_options = ["write_quorum_min = 0", "shrink_after_ms = 2000"].map(str::to_owned);
    let options =
        Options { cluster: cluster_options.to_vec(), nodes: 3, witnesses: 1, ..Options::default() };
    let cluster = Cluster::start("commits_wait", &options).await;
    let (primary, standby) = (cluster.primary().await, cluster.standbys().await[0]);
    let (since, writers) = (Instant::now(), vec![cluster.writer(Mode::Held)]);
    standby.stop().await;
    cluster.wait_for_result(primary, "SHOW synchronous_standby_names", "").await;
    cluster.wait_for_rows(20).await;

    let mut processes = primary.tree().processes().into_iter();
    let checkpointer =
        processes.find(|p| p.title().contains("checkpointer")).expect("a checkpointer");
    checkpointer.freeze().await;
    standby.start();
    let listed = "SELECT count(*) FROM pg_stat_replication WHERE sync_state = 'quorum'";
    cluster.wait_for_result(primary, listed, "1").await;
    cluster.wait_for_rows(100).await;
    let status = cluster.leader_status().await;
    let in_force = status.cluster()["syncs"].as_array().expect("the configurations in force");
    assert!(in_force.len() > 1, "the asynchronous configuration has ended: {in_force:?}");

    checkpointer.thaw();
    cluster.verify_rows(writers, since).await;
}
