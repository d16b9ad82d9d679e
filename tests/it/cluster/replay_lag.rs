//! Tests of clusters in which a standby has flushed WAL that it has not replayed.

use std::fs::File;
use std::os::unix::fs::FileExt;
use std::path::PathBuf;
use std::time::{Duration, Instant};

use quorate_harness::{Cluster, Conn, CpuQuota, HEAL_TIMEOUT, Mode, Node, Options, until};
use quorate_testkit::skip;

const HAS_BACKLOG: &str = "SELECT pg_last_wal_replay_lsn() < pg_last_wal_receive_lsn()";

/// Opens a transaction on `standby` that replay has to wait for.
async fn block_replay(cluster: &Cluster, primary: &Node, standby: &Node) -> Conn {
    let admin = cluster.superuser(primary.index).await;
    admin.must("CREATE TABLE report (i int)").await;
    cluster.wait_for_result(standby, "SELECT to_regclass('report') IS NOT NULL", "t").await;
    let report = cluster.superuser(standby.index).await;
    report.must("BEGIN; SELECT count(*) FROM report").await;
    admin.must("ALTER TABLE report ADD j int").await;
    report
}

#[tokio::test(flavor = "multi_thread")]
async fn blocked_replay_delays_a_switchover_but_no_commit() {
    let options = Options {
        parameters: vec!["max_standby_streaming_delay = \"-1\"".to_owned()],
        cluster: vec!["shrink_after_ms = 2000".to_owned()],
        ..Options::default()
    };
    let cluster = Cluster::start("blocked_replay", &options).await;
    let (primary, standbys) = (cluster.primary().await, cluster.standbys().await);
    let (reader, other) = (standbys[0], standbys[1]);
    let epoch = cluster.wait_healthy().await.epoch();
    let (since, writers) = (Instant::now(), vec![cluster.writer(Mode::Held)]);
    let report = block_replay(&cluster, primary, reader).await;

    other.stop().await;
    let is_alone = |names: Vec<String>| (names == [reader.member.as_str()]).then_some(());
    cluster.eventually("one synchronous standby", |status| is_alone(status.synchronous())).await;
    cluster.wait_for_rows(20).await;

    let pid = report.must("SELECT pg_backend_pid()").await;
    until("the dry run names the query", HEAL_TIMEOUT, || async {
        let checked = cluster.hactl(&["switchover", "--dry-run", "-o", "json"]).await;
        let is_named = checked.stdout.contains("operation.replay-lag")
            && checked.stdout.contains(&format!("PID {pid}"));
        is_named.then_some(())
    })
    .await;
    let finish_report = async {
        cluster.wait_for_rows(50).await;
        assert_eq!(cluster.leader_status().await.epoch(), epoch);
        report.must("COMMIT").await;
    };
    tokio::join!(cluster.must(&["switchover", "--yes"]), finish_report);
    other.start();
    assert_eq!(cluster.wait_healthy().await.primary().as_ref(), Some(&reader.member));
    cluster.verify_rows(writers, since).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn commits_wait_for_no_replay_when_their_standby_reconnects_or_restarts() {
    let options = Options {
        witnesses: 1,
        parameters: vec!["max_standby_streaming_delay = \"-1\"".to_owned()],
        ..Options::default()
    };
    let cluster = Cluster::start("needed_standby", &options).await;
    cluster.wait_for_feature_level().await;
    cluster.wait_healthy().await;
    let (primary, standby) = (cluster.primary().await, cluster.standbys().await[0]);
    let (since, writers) = (Instant::now(), vec![cluster.writer(Mode::Held)]);

    eprintln!("-- a restart does not replay what was written before it");
    let admin = cluster.superuser(primary.index).await;
    for _ in 0..6 {
        admin.must("SELECT pg_logical_emit_message(false, 'load', ''), pg_switch_wal()").await;
    }
    // Replay cannot reach a new checkpoint while this runs.
    let _report = block_replay(&cluster, primary, standby).await;
    let loaded = admin.must("SELECT pg_current_wal_flush_lsn()").await;
    cluster.must(&["restart", &standby.member, "--yes"]).await;
    let log = standby.postgres_log();
    let redo = log.rsplit("redo starts at ").next().and_then(|rest| rest.split_whitespace().next());
    let is_after = format!("SELECT '{}'::pg_lsn >= '{loaded}'", redo.expect("an LSN"));
    assert_eq!(admin.must(&is_after).await, "t", "{is_after}");

    eprintln!("-- a query that keeps the WAL receiver from restarting is terminated");
    admin.must("DROP TABLE report").await;
    cluster.wait_for_result(standby, "SELECT to_regclass('report') IS NULL", "t").await;
    cluster.wait_healthy().await;
    let report = block_replay(&cluster, primary, standby).await;
    cluster.wait_for_rows(20).await;
    report.must("SELECT 1").await;
    admin.must("SELECT pg_terminate_backend(pid) FROM pg_stat_replication").await;
    until("the query ends", HEAL_TIMEOUT, || async { report.rows("SELECT 1").await.err() }).await;
    cluster.wait_for_rows(20).await;
    cluster.verify_rows(writers, since).await;
}

/// Only the slow standby has the last acknowledged commit.
#[tokio::test(flavor = "multi_thread")]
async fn failover_does_not_wait_for_slow_replay() {
    let options = Options {
        nodes: 4,
        cluster: vec!["shrink_after_ms = 60000".to_owned()],
        ..Options::default()
    };
    let cluster = Cluster::start("slow_replay", &options).await;
    cluster.wait_for_feature_level().await;
    let epoch = cluster.wait_healthy().await.epoch();
    let (primary, standbys) = (cluster.primary().await, cluster.standbys().await);
    let slow = standbys[0];
    let startup = slow.tree().processes().into_iter().find(|p| p.title().contains("startup"));
    let Some(quota) = CpuQuota::percent(1, &[startup.expect("a startup process").pid()]) else {
        skip!("CPU quotas are not available");
    };
    let admin = cluster.superuser(primary.index).await;
    admin.must("CREATE TABLE bulk AS SELECT generate_series(1, 1000000) i").await;
    for current in &standbys[1..] {
        cluster.wait_for_result(current, "SELECT to_regclass('bulk') IS NOT NULL", "t").await;
    }
    for current in &standbys[1..] {
        let holder = "SELECT active_pid FROM pg_replication_slots WHERE slot_name";
        let pid = admin.must(&format!("{holder} = 'quorate_{}'", current.member)).await;
        let walsender = primary.tree().find_by_inner_pid(pid.parse().expect("a PID"));
        walsender.expect("a walsender").freeze().await;
    }
    admin.must("CREATE TABLE last AS SELECT 42 i").await;

    // The connections stay open, as after a power cut.
    primary.freeze_everything().await;
    let next = cluster.wait_for_new_epoch(epoch).await.primary().expect("a primary");
    cluster.wait_for_result(cluster.node_of(&next), "SELECT i FROM last", "42").await;
    let is_behind = cluster.superuser(slow.index).await.must(HAS_BACKLOG).await;
    assert_eq!(is_behind, "t", "the failover waited for {}", slow.member);

    drop(quota);
    primary.kill_everything().await;
    let streams = |status: &quorate_harness::Status| status.synchronous().contains(&slow.member);
    cluster.eventually("the slow standby is synchronous", |s| streams(s).then_some(())).await;
}

/// Creates `count` segment files far beyond the end of a standby's WAL. If some of them are written,
/// the agent leaves all to PostgreSQL.
fn add_segments(standby: &Node, epoch: u64, count: u64, are_written: bool) -> Vec<PathBuf> {
    let create = |number: u64| {
        let name = format!("pg_wal/{epoch:08X}{:08X}{:08X}", number / 256, number % 256);
        let path = standby.data_dir().join(name);
        let file = File::create(&path).expect("create a segment");
        file.set_len(16 << 20).expect("extend the segment");
        if are_written && number.is_multiple_of(8) {
            file.write_all_at(&(number << 24).to_ne_bytes(), 8).expect("write the page address");
        }
        path
    };
    (256..256 + count).map(create).collect()
}

/// PostgreSQL would remove each of them with a sync, while writes wait.
#[tokio::test(flavor = "multi_thread")]
async fn promotion_does_not_wait_for_the_removal_of_preallocated_segments() {
    let parameters = vec!["log_min_messages = \"debug2\"".to_owned()];
    let options = Options { witnesses: 1, parameters, ..Options::default() };
    let cluster = Cluster::start("preallocated", &options).await;
    let epoch = cluster.wait_healthy().await.epoch();
    let standby = cluster.standbys().await[0];
    add_segments(standby, epoch, 100, false);
    cluster.must(&["switchover", "--yes"]).await;
    assert_eq!(cluster.wait_healthy().await.epoch(), epoch + 1);

    let log = standby.postgres_log();
    let promotion = log.split("selected new timeline").nth(1).expect("a promotion");
    let promotion = promotion.split("ready to accept connections").next().unwrap_or_default();
    let synced = promotion.matches("write-ahead log file").count();
    assert!((1..=10).contains(&synced), "{promotion}");
    let files = || std::fs::read_dir(standby.data_dir().join("pg_wal")).expect("list").count();
    until("their space is freed", HEAL_TIMEOUT, || async { (files() < 30).then_some(()) }).await;
}

/// PostgreSQL removes or renames each segment after the end of replay, with a sync, as it is promoted.
#[tokio::test(flavor = "multi_thread")]
async fn slow_promotion_is_not_aborted() {
    let options = Options { witnesses: 1, ..Options::default() };
    let cluster = Cluster::start("slow_promotion", &options).await;
    let epoch = cluster.wait_healthy().await.epoch();
    let standby = cluster.standbys().await[0];
    let segments = add_segments(standby, epoch, 5000, true);
    let startup = standby.tree().processes().into_iter().find(|p| p.title().contains("startup"));
    let Some(quota) = CpuQuota::percent(1, &[startup.expect("a startup process").pid()]) else {
        skip!("CPU quotas are not available");
    };
    let slow_promotion = async {
        let has_begun = || async { standby.postgres_log().contains("selected new").then_some(()) };
        until("the promotion begins", HEAL_TIMEOUT, has_begun).await;
        tokio::time::sleep(Duration::from_secs(7)).await;
        assert!(segments.iter().any(|path| path.exists()), "the promotion was not slow");
        segments.iter().for_each(|path| _ = std::fs::remove_file(path));
        drop(quota);
    };
    tokio::join!(cluster.must(&["switchover", "--yes"]), slow_promotion);
    assert_eq!(cluster.wait_healthy().await.epoch(), epoch + 1);
}
