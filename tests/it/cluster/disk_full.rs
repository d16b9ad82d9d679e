//! Tests in which one or all disks fill up. Each disk is a separate file system.

use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::{Duration, Instant};

use quorate_agent_rpc::wire::RegisterRequest;
use quorate_agent_rpc::{RpcClient, RpcFailure};
use quorate_config::Config;
use quorate_domain::state::{ClusterSpec, Tags};
use quorate_harness::{
    Cluster, Conn, HEAL_TIMEOUT, Mode, Node, Options, STEP_TIMEOUT, SmallDisk, Status, poll_until,
    until,
};
use quorate_host::clock::boot_now;
use quorate_net::DialOptions;
use quorate_node::rpc::agent_client::GrpcTransport;
use quorate_types::{ClusterName, MemberName};

/// Size of a data disk.
const DATA_MIB: u32 = 400;
/// Size of a Raft store's disk.
const RAFT_MIB: u32 = 200;

/// Options that put every data directory below `d`.
fn options() -> Options {
    Options { data_dir: "d/main", ..Options::default() }.for_full_disks()
}

/// Mounts a small data disk for each of these nodes.
fn data_disks(nodes: &[Node]) -> Option<Vec<SmallDisk>> {
    let disks: Option<Vec<_>> =
        nodes.iter().map(|n| SmallDisk::mount(&n.state_dir().join("d"), DATA_MIB)).collect();
    if disks.is_none() {
        quorate_testkit::skip!("cannot mount a file system");
    }
    disks
}

fn member<'a>(status: &'a Status, name: &str) -> &'a serde_json::Value {
    let members = status.0["clusters"][0]["members"].as_array().expect("members");
    members.iter().find(|m| m["name"] == name).expect("find the member in the status")
}

/// Waits until the history records this alarm for a node's member.
async fn wait_for_alarm_event(cluster: &Cluster, node: &Node, code: &str) {
    cluster.wait_for_event(&[&format!("{code:?}"), &format!("{:?}", node.member)]).await;
}

/// Writes WAL on the primary until a write fails, for at most `rounds` rounds.
async fn write_wal(conn: &Conn, rounds: usize) {
    let sql = "SELECT pg_logical_emit_message(false, 'fill', repeat('x', 8000000))";
    for _ in 0..rounds {
        if !matches!(tokio::time::timeout(STEP_TIMEOUT, conn.rows(sql)).await, Ok(Ok(_))) {
            return;
        }
    }
}

/// Asserts that no data directory was set aside and replaced. Diverged WAL may have been set aside.
fn assert_not_recloned(node: &Node) {
    let names = set_aside_dirs(node);
    assert!(names.is_empty(), "{}: {names:?}", node.member);
}

/// Returns a node's data directories that were set aside.
fn set_aside_dirs(node: &Node) -> Vec<String> {
    let beside = node.data_dir();
    let entries = std::fs::read_dir(beside.parent().expect("a parent directory"))
        .expect("list the directory");
    let names = entries
        .map(|e| e.expect("read a directory entry").file_name().to_string_lossy().into_owned());
    names.filter(|name| name.contains(".aside-") && !name.ends_with("-wal")).collect()
}

/// A standby's disk fills up, then the primary's.
#[tokio::test(flavor = "multi_thread")]
async fn standby_disk_fills_then_primary_disk() {
    let options = Options { early_failover: false, ..options() };
    let cluster = Cluster::prepare("standby_then_primary_disk_full", &options);
    let Some(disks) = data_disks(&cluster.nodes[..2]) else { return };
    cluster.bring_up(&options).await;
    let since = Instant::now();
    let mut writers = vec![cluster.writer(Mode::Held)];
    writers.extend(cluster.probes());
    cluster.wait_for_rows(15).await;
    let before = cluster.wait_healthy().await;
    let (first, second) = (&cluster.nodes[0], &cluster.nodes[1]);
    assert_eq!(
        before.primary().as_ref(),
        Some(&first.member),
        "the first member must be the initial primary"
    );

    eprintln!("-- low disk space on a standby raises an alarm");
    disks[1].fill_to(50 << 20);
    cluster.wait_for_alarm(&second.member, "space-low", true).await;
    wait_for_alarm_event(&cluster, second, "space-low").await;
    let has_free_bytes = |status: &Status| {
        (!member(status, &second.member)["data_space"]["free_bytes"].is_null()).then_some(())
    };
    cluster.eventually("the status shows the free disk space", has_free_bytes).await;

    eprintln!("-- the standby's disk is full, and the primary keeps running");
    disks[1].fill_to(0);
    cluster.wait_for_alarm(&second.member, "space-critical", true).await;
    wait_for_alarm_event(&cluster, second, "space-critical").await;
    cluster.wait_for_rows(10).await;
    let sql = "SELECT pg_logical_emit_message(false, 'fill', repeat('x', 8000000))";
    let conn = cluster.superuser(first.index).await;
    until("the standby stops streaming because its disk is full", HEAL_TIMEOUT, || async {
        conn.must(sql).await;
        let status = cluster.status().await.filter(Status::is_from_leader)?;
        let streaming = status.member(&second.member)?.streaming;
        (!streaming).then_some(())
    })
    .await;
    drop(conn);
    cluster.wait_for_rows(20).await;
    let target = cluster.hactl(&["switchover", "--to", &second.member, "--dry-run"]).await;
    assert_ne!(target.code, 0, "a switchover to a member with a full disk must fail: {target:?}");

    eprintln!("-- disk space is freed, and the standby recovers automatically");
    disks[1].remove_ballast();
    let after = cluster.wait_healthy().await;
    assert_eq!(after.epoch(), before.epoch(), "the primary must not fail over");
    assert_not_recloned(second);
    cluster.wait_for_alarm(&second.member, "space-critical", false).await;

    eprintln!("-- the primary's disk is full, which causes a failover");
    let end = first.tree().watch_exit();
    // The server may crash as soon as the disk is full.
    let conn = cluster.superuser(first.index).await;
    disks[0].fill_to(50 << 20);
    cluster.wait_for_alarm(&first.member, "space-low", true).await;
    disks[0].fill_to(0);
    cluster.wait_for_alarm(&first.member, "space-critical", true).await;
    write_wal(&conn, 100).await;
    let taken = cluster.wait_for_new_epoch(before.epoch()).await;
    assert_ne!(taken.primary().as_ref(), Some(&first.member));
    cluster.wait_for_rows(20).await;
    cluster.assert_fenced_first(end, before.epoch()).await;
    let epoch = cluster.leader_status().await.epoch();
    assert!(epoch <= before.epoch() + 2, "too many failovers: epoch {epoch}");
    disks[0].remove_ballast();
    cluster.wait_healthy().await;
    assert_not_recloned(first);
    cluster.verify_rows(writers, since).await;
}

/// All disks are full. No member is promoted onto a full disk, and the cluster heals once there is
/// space.
#[tokio::test(flavor = "multi_thread")]
async fn all_disks_are_full() {
    let options = options();
    let cluster = Cluster::prepare("all_disks_are_full", &options);
    let Some(disks) = data_disks(&cluster.nodes) else { return };
    cluster.bring_up(&options).await;
    let since = Instant::now();
    let writers = vec![cluster.writer(Mode::Held)];
    cluster.wait_for_rows(15).await;
    let before = cluster.wait_healthy().await;
    let first = cluster.primary().await;
    for disk in &disks {
        disk.fill_to(0);
    }
    for node in &cluster.nodes {
        cluster.wait_for_alarm(&node.member, "space-critical", true).await;
    }
    let waits_for_space = || async {
        let output = cluster.hactl(&["explain", "-o", "json"]).await;
        output.stdout.contains("takeover.room").then_some(())
    };
    until("the primary exits and the failover waits for disk space", HEAL_TIMEOUT, || async {
        if first.find_tree().is_some() && cluster.status().await.is_some_and(|s| !s.is_closed()) {
            try_write_wal(&cluster, first).await;
        }
        waits_for_space().await
    })
    .await;
    let epoch = cluster.leader_status().await.epoch();
    assert!(epoch <= before.epoch() + 1, "too many promotions: epoch {epoch}");
    // Check that this holds for much longer than a failover takes.
    let deadline = boot_now().plus(Duration::from_secs(8));
    while boot_now() < deadline {
        let status = cluster.leader_status().await;
        assert_eq!(status.epoch(), epoch, "no member may be promoted: {}", status.0);
        tokio::time::sleep(Duration::from_millis(200)).await;
    }
    for disk in &disks {
        disk.remove_ballast();
    }
    let after = cluster.wait_healthy().await;
    assert!(after.epoch() <= epoch + 2, "epoch {}", after.epoch());
    for node in &cluster.nodes {
        assert_not_recloned(node);
    }
    cluster.wait_for_rows(15).await;
    cluster.verify_rows(writers, since).await;
}

/// Writes some WAL, if the server accepts it.
async fn try_write_wal(cluster: &Cluster, node: &Node) {
    // A server that is about to exit may not accept connections.
    let write = async { write_wal(&cluster.superuser(node.index).await, 20).await };
    let _ = tokio::time::timeout(Duration::from_secs(3), write).await;
}

/// Fills the Raft log with large entries.
struct RaftLogFiller {
    client: RpcClient<GrpcTransport>,
    request: RegisterRequest,
    count: AtomicUsize,
}

impl RaftLogFiller {
    fn new(node: &Node, cluster: &Cluster) -> RaftLogFiller {
        let config = Config::load(&node.config()).expect("load the node configuration");
        let transport = GrpcTransport::new(node.identity(), DialOptions::default());
        let addresses = cluster.nodes.iter().map(Node::api).collect();
        let client = RpcClient::new(std::sync::Arc::new(transport), addresses);
        let own = &config.members[0];
        let name = MemberName::new("x").expect("a valid name");
        let mut spec = ClusterSpec::new(vec![name.clone()]);
        spec.parameters.insert("filler".to_owned(), "x".repeat(400 << 10));
        let request = RegisterRequest {
            cluster: own.cluster.clone(),
            spec,
            member: name,
            node: config.node.name.clone(),
            address: "127.0.0.1:1".to_owned(),
            agent_address: None,
            priority: 0,
            tags: Tags::default(),
            adopt: false,
            system_id: None,
            generation: Default::default(),
        };
        RaftLogFiller { client, request, count: AtomicUsize::new(0) }
    }

    /// Writes one entry.
    async fn write(&self) -> Result<(), RpcFailure> {
        let name = format!("bulk-{}", self.count.fetch_add(1, Ordering::SeqCst));
        let cluster = ClusterName::new(&name).expect("a valid name");
        let request = RegisterRequest { cluster, ..self.request.clone() };
        self.client.register(&request, Duration::from_secs(4)).await.map(drop)
    }
}

fn is_controller_down(node: &Node) -> bool {
    node.daemon_log().contains("controller is down; reopening its Raft store")
}

/// The disk of a running Raft store fills up, first on the primary's node and then on the Raft
/// leader's. Writes continue.
#[tokio::test(flavor = "multi_thread")]
async fn writes_continue_while_a_raft_disk_is_full() {
    // Raft leadership must leave the primary's node, so that two different disks fill up.
    // Failsafe would keep a primary running that cannot renew its lease.
    let options = Options { raft: Vec::new(), failsafe: false, ..Options::default() };
    let cluster = Cluster::prepare("raft_disk_full", &options);
    let mount = |n: &Node| SmallDisk::mount(&n.state_dir().join("raft"), RAFT_MIB);
    let Some(disks) = cluster.nodes.iter().map(mount).collect::<Option<Vec<_>>>() else {
        quorate_testkit::skip!("cannot mount a file system");
    };
    cluster.bring_up(&options).await;
    let since = Instant::now();
    let mut writers = vec![cluster.writer(Mode::Held)];
    writers.extend(cluster.probes());
    cluster.wait_for_rows(15).await;
    let before = cluster.wait_healthy().await;
    let primary = cluster.primary().await;
    cluster.stable_leader().await;
    let bulk = RaftLogFiller::new(primary, &cluster);

    for on_leader in [false, true] {
        let victim = if on_leader { cluster.stable_leader().await } else { primary };
        eprintln!("-- the Raft disk of {} fills up", victim.name);
        let disk = &disks[victim.index];
        disk.fill_to(50 << 20);
        cluster.wait_for_alarm(&victim.member, "space-low", true).await;
        poll_until("the Raft store releases its reserve file", HEAL_TIMEOUT, || {
            disk.fill_to(0);
            let reserve = victim.state_dir().join("raft/quorate.reserve");
            (!reserve.exists()).then_some(())
        })
        .await;
        disk.fill_to(0);
        cluster.wait_for_alarm(&victim.member, "space-critical", true).await;
        until("the controller with the full disk fails", HEAL_TIMEOUT, || async {
            let _ = bulk.write().await;
            is_controller_down(victim).then_some(())
        })
        .await;
        wait_for_alarm_event(&cluster, victim, "controller-down").await;
        cluster.wait_for_rows(40).await;
        assert!(victim.exit_status().is_none(), "the daemon must keep running");

        eprintln!("-- the daemon restarts while the disk is full");
        victim.terminate_daemon().await;
        // Take any space that the store has freed meanwhile.
        disk.fill_to(0);
        victim.start();
        cluster.wait_for_alarm(&victim.member, "controller-down", true).await;
        cluster.wait_for_rows(40).await;
        let now = cluster.leader_status().await;
        assert_eq!(now.epoch(), before.epoch(), "a healthy primary must not fail over");

        eprintln!("-- disk space is freed");
        disk.remove_ballast();
        cluster.wait_for_alarm(&victim.member, "controller-down", false).await;
        cluster.wait_for_alarm(&victim.member, "space-critical", false).await;
        let after = cluster.wait_healthy().await;
        assert_eq!(after.epoch(), before.epoch());
        // The controller catches up, so it can replace another in the quorum.
        let write = || async { bulk.write().await.ok() };
        until("the control plane commits Raft entries", STEP_TIMEOUT, write).await;
    }
    cluster.verify_rows(writers, since).await;
}
