//! Tests of switchovers and of the conditions under which they are refused.

use std::process::{Command, Stdio};
use std::time::{Duration, Instant};

use quorate_harness::{
    Cluster, Conn, HEAL_TIMEOUT, HactlOutput, Mode, Options, SupervisedClient, run_program,
    superuser, until,
};

async fn switch_to(cluster: &Cluster, target: &str) -> HactlOutput {
    cluster.hactl(&["switchover", "--to", target, "--yes", "-o", "json"]).await
}

/// Runs pgbench against the current primary until dropped.
async fn start_pgbench(cluster: &Cluster) -> SupervisedClient {
    let hosts: Vec<String> = cluster.endpoints().iter().map(|e| e.host.clone()).collect();
    let ports: Vec<String> = cluster.endpoints().iter().map(|e| e.port.to_string()).collect();
    let dsn = format!(
        "host={} port={} user=app dbname=postgres connect_timeout=2 \
             target_session_attrs=read-write",
        hosts.join(","),
        ports.join(",")
    );
    let pgbench = |arguments: &[&str]| {
        let mut command = Command::new(quorate_harness::postgres_program("pgbench"));
        command.args(arguments).arg(&dsn).env("PGPASSWORD", quorate_harness::APP_PASSWORD);
        command.stdin(Stdio::null()).stdout(Stdio::null()).stderr(Stdio::null());
        command
    };
    let initialized = run_program(pgbench(&["-i", "-q", "-s", "2"])).await;
    assert_eq!(initialized.code, 0, "{initialized:?}");
    SupervisedClient::start(pgbench(&["-n", "-c", "8", "-j", "2", "-T", "600"]))
}

/// Switches over and back under load. The old primary rejoins without a rewind, no commit is lost,
/// and every pgbench transaction stays atomic.
#[tokio::test(flavor = "multi_thread")]
async fn switchover_and_back_under_load() {
    let options = Options::default();
    let cluster = Cluster::start("there_and_back_under_load", &options).await;
    let load = start_pgbench(&cluster).await;
    let since = Instant::now();
    let mut writers = vec![cluster.writer(Mode::Fresh), cluster.writer(Mode::Held)];
    writers.extend(cluster.probes());
    cluster.wait_for_rows(20).await;
    let first = cluster.wait_healthy().await.primary().expect("a primary");
    let second = cluster.standbys().await[0].member.clone();
    for target in [second, first] {
        eprintln!("-- switch over to {target}");
        let before = cluster.wait_healthy().await;
        let old = cluster.primary().await;
        // pgbench connects again after each switchover, which takes seconds on a busy machine.
        let history = "FROM pgbench_history";
        let conn = cluster.superuser(old.index).await;
        let count = conn.must(&format!("SELECT count(*) {history}")).await;
        cluster.wait_for_result(old, &format!("SELECT count(*) > {count} {history}"), "t").await;
        let log_offset =
            std::fs::read_to_string(old.log_path()).expect("read the daemon log").len();
        let answer = cluster.switchover(&target).await;
        assert_eq!(answer.code, 0, "{answer:?}");
        let after = cluster.wait_healthy().await;
        assert_eq!(after.primary(), Some(target), "{after:?}");
        assert_eq!(after.epoch(), before.epoch() + 1, "a switchover uses one epoch");
        let log = std::fs::read_to_string(old.log_path()).expect("read the daemon log");
        for word in ["action=Rewind", "action=Clone"] {
            assert!(!log[log_offset..].contains(word), "{}: {word}", old.name);
        }
        cluster.wait_for_rows(20).await;
    }
    drop(load);
    cluster.verify_rows(writers, since).await;
    let conn = cluster.superuser(cluster.primary().await.index).await;
    let whole = "SELECT (SELECT sum(abalance) FROM pgbench_accounts) = (SELECT sum(delta) FROM \
                 pgbench_history) AND (SELECT sum(tbalance) FROM pgbench_tellers) = (SELECT \
                 sum(bbalance) FROM pgbench_branches) AND (SELECT sum(tbalance) FROM \
                 pgbench_tellers) = (SELECT sum(delta) FROM pgbench_history)";
    assert_eq!(conn.must(whole).await, "t", "a pgbench transaction was partly applied");
}

/// Replication slots of clients exist on the new primary, however soon a switchover follows their
/// creation or the previous switchover. Logical slots are synchronized only on PostgreSQL 17 and
/// later.
#[tokio::test(flavor = "multi_thread")]
async fn client_slots_survive_quick_switchovers() {
    let parameters = vec!["wal_level = \"logical\"".to_owned()];
    let options = Options { parameters, ..Options::default() };
    let cluster = Cluster::start("slots_of_clients", &options).await;
    let since = Instant::now();
    let writers = vec![cluster.writer(Mode::Held)];
    cluster.wait_for_rows(10).await;
    let first = cluster.wait_healthy().await.primary().expect("a primary");
    let second = cluster.standbys().await[0].member.clone();
    let conn = cluster.superuser(cluster.node_of(&first).index).await;
    let version = conn.must("SHOW server_version_num").await;
    let syncs_logical_slots = version.parse::<u32>().expect("a number") >= 170_000;
    conn.must("SELECT pg_create_physical_replication_slot('tool', true)").await;
    let more = if syncs_logical_slots { ", false, false, true" } else { "" };
    let make = format!("SELECT pg_create_logical_replication_slot('app', 'test_decoding'{more})");
    conn.must(&make).await;
    let output = until("the dry run lists the client's slot", HEAL_TIMEOUT, || async {
        let answer = cluster.hactl(&["switchover", "--to", &second, "--dry-run"]).await;
        answer.stdout.contains("app").then_some(answer.stdout)
    })
    .await;
    eprintln!("{output}");
    // PostgreSQL synchronizes a slot only while its consumer advances it.
    let reads = async {
        loop {
            if let Some(node) = cluster.status().await.and_then(|s| s.primary())
                && let Ok(conn) = Conn::open(&superuser(cluster.node_of(&node))).await
            {
                let read = "SELECT count(*) FROM pg_logical_slot_get_changes('app', NULL, NULL)";
                let _ = tokio::time::timeout(Duration::from_secs(2), conn.rows(read)).await;
            }
            tokio::time::sleep(Duration::from_millis(200)).await;
        }
    };
    let changes = async {
        for target in [second, first] {
            eprintln!("-- switch over to {target}");
            cluster.wait_healthy().await;
            let answer = switch_to(&cluster, &target).await;
            assert_eq!(answer.code, 0, "{answer:?}");
            let conn = cluster.superuser(cluster.node_of(&target).index).await;
            let slots = "SELECT string_agg(slot_name, ' ') FROM pg_replication_slots";
            let slots = conn.must(slots).await;
            let has = |name: &str| slots.split(' ').any(|slot| slot == name);
            assert!(has("tool") && (has("app") || !syncs_logical_slots), "{slots}: {answer:?}");
        }
    };
    tokio::select! {
        () = changes => {}
        () = reads => {}
    }
    cluster.verify_rows(writers, since).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn switchover_is_refused_or_ends_with_one_primary() {
    let options = Options::default();
    let cluster = Cluster::start("switchover_refused", &options).await;
    let since = Instant::now();
    let writers = vec![cluster.writer(Mode::Held)];
    cluster.wait_for_rows(10).await;
    let before = cluster.wait_healthy().await;
    let primary = before.primary().expect("a primary");

    eprintln!("-- refusals that name their rule and change nothing");
    for (target, rule) in
        [("nobody", "member.exists"), (primary.as_str(), "switchover.target-is-standby")]
    {
        for dry in [true, false] {
            let more = if dry { "--dry-run" } else { "--yes" };
            let answer = cluster.hactl(&["switchover", "--to", target, more]).await;
            assert_eq!(answer.code, 1, "{answer:?}");
            let output = format!("{}{}", answer.stdout, answer.stderr);
            assert!(output.contains(rule), "{rule}: {answer:?}");
        }
    }
    let standby = cluster.standbys().await[0].member.clone();
    cluster.must(&["switchover", "--to", &standby, "--dry-run"]).await;
    assert_eq!(cluster.wait_healthy().await.epoch(), before.epoch(), "a dry run changes nothing");
    let failover = cluster.hactl(&["failover", "--yes"]).await;
    assert_eq!(failover.code, 1, "{failover:?}");
    assert!(failover.stderr.contains("failover.primary-gone"), "{failover:?}");

    eprintln!("-- two concurrent switchovers");
    let targets: Vec<String> = cluster.standbys().await.iter().map(|n| n.member.clone()).collect();
    let (a, b) = tokio::join!(switch_to(&cluster, &targets[0]), switch_to(&cluster, &targets[1]));
    let after = cluster.wait_healthy().await;
    let done = [&a, &b].iter().filter(|h| h.code == 0).count() as u64;
    assert!(done >= 1, "{a:?} {b:?}");
    assert_eq!(after.epoch(), before.epoch() + done, "{a:?} {b:?}");
    for refused in [&a, &b].iter().filter(|h| h.code != 0) {
        assert_eq!(refused.code, 1, "{refused:?}");
    }

    eprintln!("-- the target's node is lost");
    let lost = cluster.standbys().await[0];
    lost.kill_everything().await;
    until(
        "the lost member no longer counts as reporting",
        quorate_harness::STEP_TIMEOUT,
        || async {
            let status = cluster.leader_status().await;
            let member = status.member(&lost.member)?;
            (member.reachability != "reporting").then_some(())
        },
    )
    .await;
    let epoch = cluster.leader_status().await.epoch();
    let answer = switch_to(&cluster, &lost.member).await;
    assert_eq!(answer.code, 1, "{answer:?}");
    assert!(answer.stderr.contains("switchover.target"), "{answer:?}");
    assert_eq!(cluster.leader_status().await.epoch(), epoch);
    lost.start();
    cluster.verify_rows(writers, since).await;
}

/// A standby is frozen during a switchover. A frozen bystander must not block it. With a frozen
/// target, there must be exactly one primary afterward.
#[tokio::test(flavor = "multi_thread")]
async fn switchover_with_a_frozen_standby() {
    let cluster = Cluster::start("standby_stands_still", &Options::default()).await;
    for target_frozen in [false, true] {
        eprintln!("-- the target is frozen: {target_frozen}");
        let since = Instant::now();
        let mut writers = vec![cluster.writer(Mode::Held)];
        writers.extend(cluster.probes());
        cluster.wait_for_rows(20).await;
        let before = cluster.wait_healthy().await;
        let standbys = cluster.standbys().await;
        let (target, other) = (standbys[0], standbys[1]);
        let frozen = if target_frozen { target } else { other };
        let tree = frozen.tree();
        tree.freeze().await;
        if target_frozen {
            let answer = switch_to(&cluster, &target.member).await;
            // The switchover may be refused, fail, or complete after the freeze. Each is correct if
            // exactly one primary results.
            assert_ne!(answer.code, 2, "{answer:?}");
            eprintln!("{}", answer.stderr.trim());
        } else {
            let answer = switch_to(&cluster, &target.member).await;
            assert_eq!(answer.code, 0, "{answer:?}");
            let status = cluster.wait_for_new_epoch(before.epoch()).await;
            assert_eq!(status.primary().as_ref(), Some(&target.member), "{status:?}");
        }
        cluster.wait_for_rows(15).await;
        tree.thaw();
        cluster.verify_rows(writers, since).await;
    }
}

/// The old primary is killed while its last commits are still in the WAL buffers, and it cannot send
/// them either.
#[tokio::test(flavor = "multi_thread")]
async fn switchover_keeps_asynchronous_commits_if_the_shutdown_stalls() {
    let cluster = Cluster::start("shutdown_stalls", &Options::default()).await;
    cluster.wait_for_feature_level().await;
    let (old, target) = (cluster.primary().await, cluster.standbys().await[0]);
    let conn = cluster.superuser(old.index).await;
    conn.must("CREATE TABLE quick (i int)").await;
    conn.must("SET synchronous_commit = off").await;
    let processes = old.tree().processes();
    let titled = |part: &'static str| processes.iter().filter(move |p| p.title().contains(part));
    let walsenders: Vec<_> = titled("walsender").collect();
    titled("walwriter").next().expect("a WAL writer").freeze().await;

    let write = async {
        let mut acknowledged = 0;
        while conn.rows(&format!("INSERT INTO quick VALUES ({acknowledged})")).await.is_ok() {
            acknowledged += 1;
        }
        // The shutdown has begun, and waits for the WAL writer.
        walsenders.iter().for_each(|walsender| walsender.signal(libc::SIGSTOP));
        acknowledged
    };
    let (acknowledged, _) = tokio::join!(write, cluster.switchover(&target.member));
    let conn = cluster.superuser(target.index).await;
    let kept = format!("SELECT count(*), pg_is_in_recovery() FROM quick WHERE i < {acknowledged}");
    assert_eq!(conn.rows(&kept).await.unwrap(), [[acknowledged.to_string(), "f".to_owned()]]);
}
