//! Tests of failovers that are interrupted or obstructed by further faults.

use std::os::unix::fs::{MetadataExt, chown};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use quorate_harness::{Cluster, HEAL_TIMEOUT, Mode, Node, Options, STEP_TIMEOUT, until};

/// Follows daemon logs from the moment of its creation. Create it before the action that causes the
/// expected line, or a stalled test may miss that line.
pub(super) struct LogWatch<'a> {
    offsets: Vec<(&'a Node, usize)>,
}

pub(super) fn log_size(node: &Node) -> usize {
    std::fs::metadata(node.log_path()).map_or(0, |m| m.len() as usize)
}

impl<'a> LogWatch<'a> {
    pub(super) fn new(nodes: impl IntoIterator<Item = &'a Node>) -> Self {
        Self { offsets: nodes.into_iter().map(|node| (node, log_size(node))).collect() }
    }

    /// Polls every millisecond until a line contains all of `words`, and returns the node that
    /// logged it. Blocks the thread, so that the caller can inject a fault without delay.
    pub(super) fn wait_for(mut self, words: &[&str]) -> &'a Node {
        let started = Instant::now();
        tokio::task::block_in_place(|| {
            loop {
                if let Some(node) = self.poll(words) {
                    return node;
                }
                assert!(started.elapsed() < HEAL_TIMEOUT, "no daemon logged {words:?}");
                std::thread::sleep(Duration::from_millis(1));
            }
        })
    }

    fn poll(&mut self, words: &[&str]) -> Option<&'a Node> {
        for (node, offset) in &mut self.offsets {
            if log_size(node) == *offset {
                continue;
            }
            let text = std::fs::read(node.log_path()).unwrap_or_default();
            let fresh = text.get(*offset..).unwrap_or_default();
            // Consume whole lines only. The next poll reads the rest.
            let whole = fresh.iter().rposition(|b| *b == b'\n').map_or(0, |at| at + 1);
            *offset += whole;
            let fresh = String::from_utf8_lossy(&fresh[..whole]);
            if fresh.lines().any(|l| words.iter().all(|w| l.contains(w))) {
                return Some(*node);
            }
        }
        None
    }
}

/// The candidate crashes after accepting the grant, during promotion, or just before it opens for
/// writes. Its successor starts at the same LSN, and no two primaries share a timeline.
#[tokio::test(flavor = "multi_thread")]
async fn failover_survives_candidate_crash() {
    let options =
        Options { cluster: vec!["crash_failovers_max = 100".into()], ..Options::default() };
    let cluster = Cluster::start("the_candidate_dies", &options).await;
    for (step, with_daemon) in [
        ("action=Accept", false),
        ("action=Promote", false),
        ("action=Promote", true),
        ("action=OpenWrites", false),
    ] {
        eprintln!("-- the candidate dies at {step}, with its daemon: {with_daemon}");
        let since = Instant::now();
        let mut writers = vec![cluster.writer(Mode::Held)];
        writers.extend(cluster.probes());
        cluster.wait_for_rows(15).await;
        let before = cluster.wait_healthy().await;
        let primary = cluster.primary().await;
        // The crashed member is a candidate too.
        let logs = LogWatch::new(&cluster.nodes);
        primary.tree().postmaster().signal(libc::SIGKILL);
        let killed = logs.wait_for(&[step]);
        if with_daemon {
            killed.daemon().signal(libc::SIGKILL);
        }
        let tree = killed.tree();
        tree.guard.signal(libc::SIGKILL);
        tree.init.signal(libc::SIGKILL);
        if with_daemon {
            killed.wait_for_exit(STEP_TIMEOUT).await;
            killed.start();
        }
        // The candidate's epoch may or may not have become active. Either way, a later one follows.
        cluster.wait_for_new_epoch(before.epoch() + 1).await;
        cluster.wait_for_rows(15).await;
        cluster.verify_rows(writers, since).await;
        assert_unique_timelines(&cluster).await;
    }
}

/// Asserts that epochs increase and that every member is on the timeline of the current epoch.
async fn assert_unique_timelines(cluster: &Cluster) {
    let status = cluster.wait_healthy().await;
    let lineage = status.0["clusters"][0]["lineage"]
        .as_array()
        .cloned()
        .expect("the timeline history in the status");
    let epochs: Vec<u64> = lineage.iter().filter_map(|e| e["epoch"].as_u64()).collect();
    assert!(epochs.windows(2).all(|w| w[0] < w[1]), "{lineage:?}");
    assert_eq!(epochs.last(), Some(&status.epoch()), "{lineage:?}");
    for node in &cluster.nodes {
        let sql = "SELECT coalesce((SELECT received_tli FROM pg_stat_wal_receiver), \
                   (SELECT timeline_id FROM pg_control_checkpoint()))";
        // A standby that is reconnecting has no WAL receiver, and its last checkpoint is older.
        let epoch = status.epoch().to_string();
        until(&format!("{} is on timeline {epoch}", node.member), STEP_TIMEOUT, || async {
            (cluster.superuser(node.index).await.must(sql).await == epoch).then_some(())
        })
        .await;
    }
}

/// The Raft leader crashes during a failover: after closing the epoch, granting the next one, or
/// recording the promotion.
#[tokio::test(flavor = "multi_thread")]
async fn failover_survives_raft_leader_crash() {
    let cluster = Cluster::start("the_raft_leader_changes", &Options::default()).await;
    for step in ["change=\"close epoch\"", "change=\"grant epoch\"", "change=\"record promotion\""]
    {
        eprintln!("-- the Raft leader dies at {step}");
        let since = Instant::now();
        let mut writers = vec![cluster.writer(Mode::Held)];
        writers.extend(cluster.probes());
        cluster.wait_for_rows(15).await;
        let before = cluster.wait_healthy().await;
        let primary = cluster.primary().await;
        let logs = LogWatch::new(&cluster.nodes);
        primary.tree().postmaster().signal(libc::SIGKILL);
        let killed = logs.wait_for(&["decided", step]);
        killed.daemon().signal(libc::SIGKILL);
        killed.wait_for_exit(STEP_TIMEOUT).await;
        cluster.wait_for_new_epoch(before.epoch()).await;
        killed.start();
        cluster.wait_for_rows(15).await;
        cluster.verify_rows(writers, since).await;
    }
}

/// A crashed primary with WAL that no standby has is rewound.
#[tokio::test(flavor = "multi_thread")]
async fn a_diverged_primary_is_rewound() {
    let cluster = Cluster::start("a_diverged_primary_is_rewound", &Options::default()).await;
    let since = Instant::now();
    let writer = cluster.writer(Mode::Held);
    cluster.wait_for_rows(20).await;
    let before = cluster.wait_healthy().await;
    let primary = cluster.primary().await;
    let conn = cluster.superuser(primary.index).await;
    conn.must("CREATE TABLE alone (n int); INSERT INTO alone VALUES (0)").await;
    cluster.wait_healthy().await;
    let mut receivers = Vec::new();
    for standby in cluster.standbys().await {
        let own = cluster.superuser(standby.index).await;
        let pid = own.must("SELECT pid FROM pg_stat_wal_receiver").await;
        let receiver = standby
            .tree()
            .find_by_inner_pid(pid.parse().expect("a number"))
            .expect("find the WAL receiver");
        receiver.freeze().await;
        receivers.push(receiver);
    }
    // Write more WAL than the socket buffers can hold.
    conn.must(
        "SET synchronous_commit = local; \
         INSERT INTO alone SELECT generate_series(1, 500000)",
    )
    .await;
    let log_offset = std::fs::read(primary.log_path()).expect("read the daemon log").len();
    primary.kill_everything().await;
    for receiver in receivers {
        receiver.thaw();
    }
    cluster.wait_for_new_epoch(before.epoch()).await;
    cluster.wait_for_rows(15).await;
    primary.start();
    cluster.verify_rows(vec![writer], since).await;
    let log = std::fs::read(primary.log_path()).expect("read the daemon log");
    let log = String::from_utf8_lossy(&log[log_offset..]).into_owned();
    assert!(log.contains("action=Rewind"), "the old primary was not rewound:\n{log}");
    assert!(!log.contains("action=Clone"), "{log}");
    for node in &cluster.nodes {
        let own = cluster.superuser(node.index).await;
        assert_eq!(own.must("SELECT count(*) FROM alone").await, "1", "{}", node.member);
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_record_that_is_cut_at_a_segment_boundary_needs_no_clone() {
    let cluster = Cluster::start("cut_record", &Options::default()).await;
    let (before, primary) = (cluster.wait_healthy().await, cluster.primary().await);
    let offsets: Vec<_> = cluster.nodes.iter().map(log_size).collect();
    let conn = cluster.superuser(primary.index).await;
    conn.must("SELECT pg_switch_wal(); CREATE TABLE kept AS SELECT 1").await;
    // PostgreSQL crashes when it cannot open the next segment.
    let next = conn.must("SELECT pg_walfile_name(('0/' || to_hex((pg_current_wal_lsn() - '0/0')::bigint + (16 << 20)))::pg_lsn)").await;
    let next = primary.data_dir().join("pg_wal").join(next);
    _ = std::fs::remove_file(&next);
    std::fs::create_dir(&next).expect("block the next segment");
    let sql = "SELECT pg_logical_emit_message(true, '', repeat('x', 20 << 20))";
    conn.rows(sql).await.expect_err("the primary crashes");
    primary.kill_everything().await;
    std::fs::remove_dir(&next).expect("unblock it");
    cluster.wait_for_new_epoch(before.epoch()).await;
    let conn = cluster.superuser(cluster.primary().await.index).await;
    conn.must("INSERT INTO kept VALUES (2)").await;
    primary.start();
    cluster.wait_healthy().await;
    for (node, offset) in cluster.nodes.iter().zip(offsets) {
        cluster.wait_for_result(node, "SELECT count(*) FROM kept", "2").await;
        let log = std::fs::read(node.log_path()).expect("read the daemon log");
        let log = String::from_utf8_lossy(&log[offset..]);
        assert!(!log.contains("action=Clone"), "{log}");
    }
}

/// A bulk load flushes whole segments, so a standby's WAL often ends like this. A restart would
/// replay everything since the last restartpoint, while commits wait.
#[tokio::test(flavor = "multi_thread")]
async fn a_standby_with_a_record_that_is_cut_at_a_segment_boundary_needs_no_restart() {
    const SEGMENT_BYTES: u64 = 16 << 20;
    let lsn = |segment: u64| format!("0/{:X}", segment * SEGMENT_BYTES);
    let cluster = Cluster::start("cut_on_standby", &Options::default()).await;
    // The second round cuts at the same boundary, where its recycled file has valid page addresses.
    let mut recycled: Option<Vec<u8>> = None;
    for (prelude, whole_segments) in
        [("SELECT pg_switch_wal();", 1), ("", 1), ("SELECT pg_switch_wal();", 2)]
    {
        let (epoch, primary) = (cluster.wait_healthy().await.epoch(), cluster.primary().await);
        let standbys = cluster.standbys().await;
        let conn = cluster.superuser(primary.index).await;
        conn.must(&format!("{prelude} CREATE TABLE t{epoch} AS SELECT 1")).await;
        let offset = conn.must("SELECT pg_current_wal_lsn() - '0/0'").await;
        let first = offset.parse::<u64>().expect("a number") / SEGMENT_BYTES;
        let next = first + whole_segments;
        let path = |node: &Node, segment: u64| {
            node.data_dir().join(format!("pg_wal/{epoch:08X}{segment:016X}"))
        };
        // A WAL receiver exits when it cannot open the next segment.
        for standby in &standbys {
            _ = std::fs::remove_file(path(standby, next));
            std::fs::create_dir(path(standby, next)).expect("block the next segment");
        }
        conn.must("SET synchronous_commit = local").await;
        let bytes = whole_segments * SEGMENT_BYTES;
        conn.must(&format!("SELECT pg_logical_emit_message(true, '', repeat('x', {bytes}))")).await;
        for standby in &standbys {
            cluster.wait_for_result(standby, "SELECT pg_last_wal_receive_lsn()", &lsn(next)).await;
        }
        let starts = |node: &&Node| node.postgres_log().matches("entering standby mode").count();
        let starts_before = Vec::from_iter(standbys.iter().map(starts));
        // The failover must not begin yet: its check would take the directories for truncated segments.
        for standby in &standbys {
            standby.daemon().freeze().await;
        }
        primary.kill_everything().await;
        for standby in &standbys {
            let receivers = "SELECT count(*) FROM pg_stat_wal_receiver";
            cluster.wait_for_result(standby, receivers, "0").await;
            let (old, new) = (path(standby, first), path(standby, next));
            std::fs::remove_dir(&new).expect("unblock the segment");
            if let Some(content) = &recycled {
                let owner = std::fs::metadata(&old).expect("find the owner");
                std::fs::write(&new, content).expect("recycle a segment");
                chown(&new, Some(owner.uid()), Some(owner.gid())).expect("set the owner");
            }
        }
        standbys.iter().for_each(|standby| standby.daemon().thaw());
        recycled = Some(std::fs::read(path(primary, next)).expect("read the rest of the record"));
        let new_epoch = cluster.wait_for_new_epoch(epoch).await.epoch();
        let promoted = cluster.primary().await;
        cluster
            .superuser(promoted.index)
            .await
            .must(&format!("INSERT INTO t{epoch} VALUES (2)"))
            .await;

        let follower =
            standbys.iter().find(|node| node.index != promoted.index).expect("a standby");
        cluster.wait_for_result(follower, &format!("SELECT count(*) FROM t{epoch}"), "2").await;
        assert_eq!(Vec::from_iter(standbys.iter().map(starts)), starts_before);
        // From the next segment on, it would acknowledge commits that it does not have.
        let (log, timeline) = (follower.postgres_log(), format!(" on timeline {new_epoch}"));
        let request = log.lines().find(|l| l.contains("streaming") && l.ends_with(&timeline));
        assert!(request.is_some_and(|line| line.contains(&format!(" {} ", lsn(first)))), "{log}");
        assert!(!log.contains("is ahead of the WAL flush position"), "{log}");
        primary.start();
    }
    cluster.wait_healthy().await;
}

/// Failover succeeds although queries on the standbys would block replay indefinitely.
#[tokio::test(flavor = "multi_thread")]
async fn failover_succeeds_when_a_query_blocks_replay() {
    let parameters = vec![
        "max_standby_streaming_delay = -1".to_owned(),
        "max_standby_archive_delay = -1".to_owned(),
    ];
    let options = Options { parameters, ..Options::default() };
    let cluster = Cluster::start("a_query_holds_up_replay", &options).await;
    let since = Instant::now();
    let writer = cluster.writer(Mode::Held);
    cluster.wait_for_rows(15).await;
    let before = cluster.wait_healthy().await;
    let primary = cluster.primary().await;
    let conn = cluster.superuser(primary.index).await;
    conn.must("CREATE TABLE disputed AS SELECT generate_series(1, 1000) AS n").await;
    let mut readers = Vec::new();
    for standby in cluster.standbys().await {
        let reader = cluster.superuser(standby.index).await;
        let exists_sql = "SELECT to_regclass('disputed') IS NOT NULL";
        until("the table exists on the standby", STEP_TIMEOUT, || async {
            (reader.must(exists_sql).await == "t").then_some(())
        })
        .await;
        reader.must("BEGIN ISOLATION LEVEL REPEATABLE READ; SELECT count(*) FROM disputed").await;
        readers.push((standby, reader));
    }
    conn.must("ALTER TABLE disputed ADD COLUMN m int; INSERT INTO disputed VALUES (0, 0)").await;
    for (standby, _) in &readers {
        let own = cluster.superuser(standby.index).await;
        until("the query blocks WAL replay", STEP_TIMEOUT, || async {
            let waits = "SELECT pg_last_wal_replay_lsn() < pg_last_wal_receive_lsn()";
            (own.must(waits).await == "t").then_some(())
        })
        .await;
    }
    primary.tree().postmaster().signal(libc::SIGKILL);
    cluster.wait_for_new_epoch(before.epoch()).await;
    cluster.wait_for_rows(15).await;
    // A reader on the standby that was not promoted may legitimately still block its replay.
    drop(readers);
    cluster.verify_rows(vec![writer], since).await;
}

/// The WAL of an idle cluster can end at a segment boundary, after padding. Failover must accept
/// that LSN.
#[tokio::test(flavor = "multi_thread")]
async fn failover_succeeds_at_a_wal_segment_boundary() {
    let cluster = Cluster::start("a_switch_of_segments", &Options::default()).await;
    let before = cluster.wait_healthy().await;
    let primary = cluster.primary().await;
    let conn = cluster.superuser(primary.index).await;
    // Checkpoint now, because a later background write would start the next segment.
    conn.must("CHECKPOINT").await;
    let end = conn.must("SELECT pg_switch_wal()").await;
    for standby in cluster.standbys().await {
        let own = cluster.superuser(standby.index).await;
        let sql = format!("SELECT pg_last_wal_replay_lsn() >= '{end}'");
        until("the WAL segment switch is replayed", STEP_TIMEOUT, || async {
            (own.must(&sql).await == "t").then_some(())
        })
        .await;
    }
    primary.tree().postmaster().signal(libc::SIGKILL);
    cluster.wait_for_new_epoch(before.epoch()).await;
    let since = Instant::now();
    let writer = cluster.writer(Mode::Held);
    cluster.wait_for_rows(15).await;
    cluster.verify_rows(vec![writer], since).await;
}

/// A crash that recurs on every primary must not spread through the cluster. After
/// `crash_failovers_max` failovers, the control plane waits for the crashed member.
#[tokio::test(flavor = "multi_thread")]
async fn repeated_crashes_stop_triggering_failovers() {
    let options = Options { cluster: vec!["crash_failovers_max = 1".into()], ..Options::default() };
    let cluster = Cluster::start("crashes_do_not_walk", &options).await;
    let since = Instant::now();
    let writer = cluster.writer(Mode::Held);
    for round in 0..3 {
        cluster.wait_for_rows(10).await;
        let before = cluster.wait_healthy().await;
        let primary = cluster.primary().await;
        primary.tree().postmaster().signal(libc::SIGKILL);
        let after = cluster.wait_for_new_epoch(before.epoch()).await;
        // Within the limit any member may be promoted, including the crashed one.
        if round > 0 {
            assert_eq!(
                after.primary(),
                before.primary(),
                "crash {round} must not change the primary"
            );
        }
    }
    cluster.verify_rows(vec![writer], since).await;
}

/// Fencing kills every process of a busy server before the lease expires, whatever its
/// `synchronous_commit`.
#[tokio::test(flavor = "multi_thread")]
async fn busy_backends_do_not_outlive_the_lease() {
    let cluster = Cluster::start(
        "busy_backends",
        &Options { early_failover: false, ..Options::shipped_timing() },
    )
    .await;
    let since = Instant::now();
    let mut writers = vec![cluster.writer(Mode::Held)];
    writers.extend(cluster.probes());
    let before = cluster.wait_healthy().await;
    let primary = cluster.primary().await;
    let conn = cluster.superuser(primary.index).await;
    conn.must("CREATE TABLE busy (n int)").await;
    let stop = Arc::new(AtomicBool::new(false));
    let mut busy = Vec::new();
    for i in 0..4 {
        let conn = cluster.superuser(primary.index).await;
        let stop = stop.clone();
        busy.push(tokio::spawn(async move {
            // One backend does not wait for standbys, like an orphaned backend.
            let level = if i == 0 { "local" } else { "on" };
            let sql = format!(
                "SET synchronous_commit = {level}; \
                 DO $$ BEGIN LOOP INSERT INTO busy VALUES ({i}); COMMIT; END LOOP; END $$"
            );
            while !stop.load(Ordering::SeqCst) && !conn.is_closed() {
                let _ = conn.rows(&sql).await;
            }
        }));
    }
    cluster.wait_for_rows(20).await;
    let tree = primary.tree();
    let all = tree.processes();
    let end = tree.watch_exit();
    // Killing the postmaster orphans its busy backends. Killing the daemon leaves no agent to stop
    // them.
    primary.daemon().signal(libc::SIGKILL);
    tree.postmaster().signal(libc::SIGKILL);
    primary.wait_for_exit(STEP_TIMEOUT).await;
    cluster.wait_for_new_epoch(before.epoch()).await;
    cluster.wait_for_rows(15).await;
    cluster.assert_fenced_first(end, before.epoch()).await;
    assert!(all.iter().all(|p| !p.is_alive()), "{all:?}");
    stop.store(true, Ordering::SeqCst);
    for task in busy {
        tokio::time::timeout(HEAL_TIMEOUT, task)
            .await
            .expect("the busy session is closed")
            .expect("no panic");
    }
    primary.start();
    cluster.verify_rows(writers, since).await;
}
