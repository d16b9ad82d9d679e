//! Tests of hang detection: a hung primary is failed over, a merely slow one is not.

use std::process::{Command, Stdio};
use std::time::{Duration, Instant};

use quorate_harness::nemesis::lock_catalog;
use quorate_harness::{
    APP_USER, Cluster, Conn, CpuQuota, HEAL_TIMEOUT, HangingDisk, Mode, Node, Options,
    STEP_TIMEOUT, SupervisedClient, poll_until,
};

/// Returns the history entries that contain `what`.
async fn history_matching(cluster: &Cluster, what: &str) -> Vec<String> {
    let all: Vec<String> = cluster.history().await.iter().map(ToString::to_string).collect();
    all.into_iter().filter(|text| text.contains(what)).collect()
}

/// Freezes the primary's disk, so that it answers queries but commits nothing. The failover
/// proceeds without a proof of exit, because nothing on that disk can be terminated or recorded.
async fn freeze_disk(name: &str, data_only: bool) {
    let options = Options::default();
    let cluster = Cluster::prepare(name, &options);
    // The first member runs initdb and becomes the first primary.
    let node = &cluster.nodes[0];
    let at = if data_only { node.state_dir().join("disk") } else { node.state_dir() };
    let Some(disk) = HangingDisk::mount(&cluster.dir().join("disk.image"), &at) else {
        quorate_testkit::skip!("cannot mount a file system");
    };
    if data_only {
        let config = std::fs::read_to_string(node.config()).expect("read the node configuration");
        let moved = config.replace("/main\"", "/disk/main\"");
        assert_ne!(config, moved);
        std::fs::write(node.config(), moved).expect("write the node configuration");
    }
    cluster.bring_up(&options).await;
    let since = Instant::now();
    let mut writers = vec![cluster.writer(Mode::Fresh), cluster.writer(Mode::Held)];
    writers.extend(cluster.probes());
    cluster.wait_for_rows(20).await;
    let before = cluster.wait_healthy().await;
    assert_eq!(before.primary().as_ref(), Some(&node.member));
    let old = cluster.superuser(node.index).await;

    let frozen_at = Instant::now();
    disk.freeze();
    assert_eq!(old.must("SELECT 1").await, "1", "an open connection must still respond");
    let new = cluster.superuser(node.index).await;
    assert_eq!(new.must("SELECT 1").await, "1", "a new connection must still respond");
    assert_eq!(
        cluster.leader_status().await.epoch(),
        before.epoch(),
        "both queries must precede the failover"
    );

    let after = cluster.wait_for_new_epoch(before.epoch()).await;
    assert_ne!(after.primary(), before.primary(), "another member must be promoted");
    cluster.wait_for_rows(20).await;
    let taken_at =
        cluster.journal.first_above(before.epoch()).expect("a row acknowledged by the new primary");
    eprintln!("{name}: from the freeze to the first row: {:?}", taken_at - frozen_at);
    // If that node was the Raft leader, these events could not be recorded earlier.
    for what in ["given-up", "local-write"] {
        cluster.wait_for_event(&[what]).await;
    }

    disk.thaw();
    poll_until("PostgreSQL restarts on the old primary's node", HEAL_TIMEOUT, || {
        // A daemon whose own store hung has exited. Restart it as a supervisor would.
        if node.exit_status().is_some() {
            node.start();
        }
        node.find_tree()
    })
    .await;
    cluster.verify_rows(writers, since).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn frozen_data_disk_causes_failover() {
    freeze_disk("frozen_data_disk", true).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn frozen_node_disk_causes_failover() {
    freeze_disk("frozen_node_disk", false).await;
}

/// `VACUUM FULL` of a catalog blocks all logins, including those of the health probes.
#[tokio::test(flavor = "multi_thread")]
async fn a_catalog_lock_causes_no_failover() {
    let cluster = Cluster::start("catalog_lock", &Options::default()).await;
    let before = cluster.wait_healthy().await;
    let node = cluster.primary().await;
    let conn = cluster.superuser(node.index).await;
    conn.must(
        "BEGIN; LOCK pg_authid; SELECT count(pg_terminate_backend(pid)) \
         FROM pg_stat_get_activity(NULL) WHERE application_name = 'quorate' AND pid <> pg_backend_pid()",
    )
    .await;
    cluster.wait_for_alarm(&node.member, "held-connection", true).await;
    // Longer than a probe may show no sign of progress. There is no event to wait for.
    tokio::time::sleep(Duration::from_secs(33)).await;
    conn.must("COMMIT").await;
    assert_eq!(cluster.wait_healthy().await.epoch(), before.epoch());
}

/// A standby keeps the locks of an unfinished transaction until it is promoted. So does a crashed
/// primary, which restarts as a standby.
#[tokio::test(flavor = "multi_thread")]
async fn a_catalog_lock_does_not_outlast_its_primary() {
    let cluster = Cluster::start("lost_catalog_lock", &Options::default()).await;
    let since = Instant::now();
    let writers = vec![cluster.writer(Mode::Fresh)];
    for (catalog, loses_all) in [("pg_authid", false), ("pg_class", true)] {
        eprintln!("-- {catalog} is locked");
        cluster.wait_for_rows(10).await;
        let epoch = cluster.wait_healthy().await.epoch();
        let primary = cluster.primary().await;
        let standbys = cluster.standbys().await;
        let locked = lock_catalog(&cluster, primary, &standbys, catalog).await;
        let _lock = locked.expect("lock the catalog");
        if loses_all {
            for node in standbys.iter().chain([&primary]) {
                node.kill_everything().await;
            }
            cluster.nodes.iter().for_each(Node::start);
        } else {
            // Only the other standby's agent keeps a session.
            standbys[0].kill_daemon().await;
            primary.kill_everything().await;
            standbys[0].start();
        }
        cluster.wait_for_new_epoch(epoch).await;
        cluster.wait_for_rows(10).await;
        if !loses_all {
            primary.start();
        }
    }
    cluster.verify_rows(writers, since).await;
}

/// Problems of a server that still serves its clients are reported, but cause no failover.
#[tokio::test(flavor = "multi_thread")]
async fn stalled_checkpointer_and_exhausted_connections_cause_no_failover() {
    let cluster = Cluster::start("stalled_checkpointer", &Options::default()).await;
    let since = Instant::now();
    let writers = vec![cluster.writer(Mode::Held)];
    cluster.wait_for_rows(15).await;
    let before = cluster.wait_healthy().await;
    let node = cluster.primary().await;
    let conn = cluster.superuser(node.index).await;

    eprintln!("-- the checkpointer is frozen");
    let sql = "SELECT pid FROM pg_stat_activity WHERE backend_type = 'checkpointer'";
    let inner = conn.must(sql).await.parse().expect("parse the PID");
    let checkpointer = node.tree().find_by_inner_pid(inner).expect("find the checkpointer process");
    checkpointer.freeze().await;

    // This part runs during the 30 s that the checkpointer's alarm takes.
    eprintln!("-- clients take all connections");
    let mut held = take_all_connections(node).await;
    let started = Instant::now();
    while !cluster
        .status()
        .await
        .is_some_and(|status| status.has_alarm(&node.member, "connections-exhausted"))
    {
        assert!(started.elapsed() < HEAL_TIMEOUT, "no alarm with {} connections", held.len());
        tokio::time::sleep(Duration::from_millis(200)).await;
        // A connection of the agent may have occupied a slot that is free now.
        held.extend(Conn::open(&quorate_harness::application(&[node.sql()], false)).await.ok());
    }
    cluster.wait_for_rows(10).await;
    drop(held);
    cluster.wait_for_alarm(&node.member, "connections-exhausted", false).await;

    eprintln!("-- the stalled checkpointer is reported");
    cluster.wait_for_alarm(&node.member, "checkpointer", true).await;
    // A switchover needs a clean shutdown and therefore a checkpoint. Nothing is stopped without
    // one.
    let started = Instant::now();
    let to = cluster.standbys().await[0].member.as_str();
    let output = cluster.hactl(&["switchover", "--to", to, "--yes"]).await;
    eprintln!("a switchover took {:?}: {output:?}", started.elapsed());
    assert_ne!(output.code, 0, "the switchover must fail without a checkpoint");
    cluster.wait_for_rows(15).await;
    checkpointer.thaw();
    cluster.wait_for_alarm(&node.member, "checkpointer", false).await;
    cluster.wait_for_event(&["checkpointer"]).await;
    let during = cluster.wait_healthy().await;
    assert_eq!(during.epoch(), before.epoch(), "a primary that still commits must not fail over");

    assert_eq!(history_matching(&cluster, "given-up").await, Vec::<String>::new());
    cluster.verify_rows(writers, since).await;
}

async fn take_all_connections(node: &Node) -> Vec<Conn> {
    let mut held = Vec::new();
    let config = quorate_harness::application(&[node.sql()], false);
    let started = Instant::now();
    loop {
        match Conn::open(&config).await {
            Ok(conn) => held.push(conn),
            Err(_) if held.len() > 20 => return held,
            Err(e) => assert!(started.elapsed() < STEP_TIMEOUT, "{e}"),
        }
    }
}

/// Many clients load a server that gets almost no CPU. It responds late, but is not failed over.
#[tokio::test(flavor = "multi_thread")]
async fn busy_server_is_not_failed_over() {
    let cluster = Cluster::start("busy_server", &Options::shipped_timing()).await;
    let since = Instant::now();
    let writers = vec![cluster.writer(Mode::Held)];
    cluster.wait_for_rows(10).await;
    let before = cluster.wait_healthy().await;
    let node = cluster.primary().await;
    let pids: Vec<i32> = node.tree().processes().iter().map(|p| p.pid()).collect();
    let Some(limit) = CpuQuota::apply(&pids) else {
        quorate_testkit::skip!("cannot set a CPU quota");
    };
    let script = cluster.dir().join("busy.sql");
    let sql = "SELECT sum(sqrt(i)) FROM generate_series(1, 200000) i;\n";
    std::fs::write(&script, sql).expect("write the pgbench script");
    let mut pgbench = Command::new(quorate_harness::postgres_program("pgbench"));
    pgbench.args(["-n", "-c", "30", "-T", "600", "-U", APP_USER, "-h", &node.host, "-f"]);
    pgbench.arg(&script).args(["-p", &node.sql().port.to_string(), "postgres"]);
    pgbench.env("PGPASSWORD", quorate_harness::APP_PASSWORD);
    pgbench.stdin(Stdio::null()).stdout(Stdio::null()).stderr(Stdio::null());
    let pgbench = SupervisedClient::start(pgbench);
    let started = Instant::now();
    let mut late = Vec::new();
    // Wait three times as long as a hung PostgreSQL is tolerated. There is no event to wait for.
    while started.elapsed() < Duration::from_secs(40) {
        for code in ["held-connection", "new-connection", "local-write"] {
            if !late.contains(&code)
                && cluster.status().await.is_some_and(|status| status.has_alarm(&node.member, code))
            {
                late.push(code);
            }
        }
        tokio::time::sleep(Duration::from_millis(500)).await;
    }
    eprintln!("health probes that raised an alarm: {late:?}");
    drop(pgbench);
    drop(limit);
    let after = cluster.wait_healthy().await;
    assert_eq!(
        history_matching(&cluster, "given-up").await,
        Vec::<String>::new(),
        "a busy server must not be treated as hung"
    );
    assert_eq!(after.epoch(), before.epoch(), "the primary must not fail over");
    cluster.verify_rows(writers, since).await;
}
