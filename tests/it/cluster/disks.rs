//! Tests of a node whose disk is full, missing or reverted.

use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Instant;

use quorate_harness::{
    Cluster, HEAL_TIMEOUT, Mode, Node, Options, STEP_TIMEOUT, SmallDisk, poll_until, until,
};

/// The primary's disk fills up. There is one failover, the other members are not affected, and the
/// old primary rejoins automatically once it has space.
#[tokio::test(flavor = "multi_thread")]
async fn full_primary_disk_causes_one_failover() {
    let options = Options { early_failover: false, ..Options::default() }.for_full_disks();
    let cluster = Cluster::prepare("the_primarys_disk_is_full", &options);
    // The first member runs initdb and becomes the first primary.
    let node = &cluster.nodes[0];
    let Some(disk) = SmallDisk::mount(&node.state_dir(), 500) else {
        quorate_testkit::skip!("cannot mount a file system");
    };
    cluster.bring_up(&options).await;
    let since = Instant::now();
    let mut writers = vec![cluster.writer(Mode::Held)];
    writers.extend(cluster.probes());
    cluster.wait_for_rows(15).await;
    let before = cluster.wait_healthy().await;
    assert_eq!(before.primary().as_ref(), Some(&node.member));
    let conn = cluster.superuser(node.index).await;
    conn.must("CREATE TABLE bulk (text text)").await;
    let end = node.tree().watch_exit();
    disk.fill_to(0);
    let bulk = "INSERT INTO bulk SELECT repeat('x', 1000) FROM generate_series(1, 20000)";
    while let Ok(Ok(_)) = tokio::time::timeout(STEP_TIMEOUT, conn.rows(bulk)).await {}
    if cluster.leader_status().await.epoch() == before.epoch() {
        // A table that cannot grow only causes an error, so the WAL has to grow. The server may
        // have crashed already, so no new connection is opened.
        for _ in 0..200 {
            let write = "SELECT pg_switch_wal(), pg_logical_emit_message(false, 'fill', repeat('x', 4000000))";
            if !matches!(tokio::time::timeout(STEP_TIMEOUT, conn.rows(write)).await, Ok(Ok(_))) {
                break;
            }
        }
    }
    let after = cluster.wait_for_new_epoch(before.epoch()).await;
    assert_ne!(after.primary(), before.primary());
    cluster.wait_for_rows(20).await;
    cluster.assert_fenced_first(end, before.epoch()).await;
    let epoch = cluster.leader_status().await.epoch();
    assert!(epoch <= before.epoch() + 2, "too many failovers: epoch {epoch}");
    disk.remove_ballast();
    poll_until("PostgreSQL restarts on the old primary's node", HEAL_TIMEOUT, || node.find_tree())
        .await;
    assert!(
        node.exit_status().is_none(),
        "the daemon must keep running even if its Raft store failed"
    );
    cluster.verify_rows(writers, since).await;
}

/// Returns the path of the member's durable record.
fn member_record_path(node: &Node) -> PathBuf {
    node.state_dir().join(format!("member/main.{}/member.json", node.member))
}

/// A bind mount that is unmounted on drop. Both directories are on one file system, so only the
/// mount distinguishes them.
struct BindMount(PathBuf);

impl BindMount {
    /// Returns `None` if mounting is not permitted.
    fn mount(volume: &Path, at: &Path) -> Option<BindMount> {
        for dir in [volume, at] {
            std::fs::create_dir_all(dir).expect("mkdir");
        }
        let mut command = Command::new("mount");
        let mounted = command.arg("--bind").arg(volume).arg(at).status();
        mounted.is_ok_and(|s| s.success()).then(|| BindMount(at.to_owned()))
    }
}

impl Drop for BindMount {
    fn drop(&mut self) {
        let _ = Command::new("umount").arg("-l").arg(&self.0).status();
    }
}

/// A member's volume is not mounted when its node starts. Nothing is cloned into the mount point,
/// the node participates, and the member continues with its data once that appears. Only `hactl
/// reinit` replaces the data.
#[tokio::test(flavor = "multi_thread")]
async fn member_waits_for_a_late_mounted_volume() {
    let options = Options { data_dir: "disk/main", ..Options::default() };
    let cluster = Cluster::prepare("late_mount", &options);
    // Use the last node, because the first is the initial primary.
    let node = &cluster.nodes[2];
    let (volume, mount_point) = (cluster.dir().join("volume"), node.state_dir().join("disk"));
    let Some(mounted) = BindMount::mount(&volume, &mount_point) else {
        quorate_testkit::skip!("cannot bind-mount a directory");
    };
    cluster.bring_up(&options).await;
    let writer = cluster.writer(Mode::Held);
    cluster.wait_for_rows(10).await;
    let missing_volume_problem = || async {
        let member = cluster.status().await?.member(&node.member)?;
        member.problems.into_iter().find(|p| p.contains("file system"))
    };
    let copies = || async {
        let history = cluster.history().await;
        history.iter().filter(|e| e["kind"]["noticed"]["code"] == "copied").count()
    };
    let before = copies().await;

    node.stop().await;
    let old = cluster.dir().join("old");
    let copied = Command::new("cp").arg("-a").arg(&volume).arg(&old).status();
    assert!(copied.is_ok_and(|s| s.success()));
    drop(mounted);
    node.start();
    let problem =
        until("the missing volume is reported", HEAL_TIMEOUT, missing_volume_problem).await;
    assert!(problem.contains(&format!("hactl reinit {}", node.member)), "{problem}");
    cluster.wait_for_rows(10).await;
    assert!(!node.data_dir().exists() && node.find_tree().is_none());
    let mounted = BindMount::mount(&volume, &mount_point).expect("bind-mount the volume");
    cluster.wait_healthy().await;
    assert_eq!(copies().await, before, "the member must keep its data without a re-clone");

    // Switch over, then mount the volume as it was before the switchover.
    let standbys = cluster.standbys().await;
    let other = standbys.iter().find(|other| other.member != node.member).expect("two standbys");
    assert_eq!(cluster.switchover(&other.member).await.code, 0);
    cluster.wait_healthy().await;
    let record = || std::fs::read_to_string(member_record_path(node)).unwrap_or_default();
    let epoch = cluster.leader_status().await.epoch();
    poll_until("the member record has an LSN of the current epoch", HEAL_TIMEOUT, || {
        let record: serde_json::Value = serde_json::from_str(&record()).ok()?;
        (record["reached"]["epoch"] == epoch).then_some(())
    })
    .await;
    node.stop().await;
    drop(mounted);
    let mounted = BindMount::mount(&old, &mount_point).expect("bind-mount the volume");
    node.start();
    poll_until("the daemon logs the reverted data", HEAL_TIMEOUT, || {
        let log = std::fs::read_to_string(node.log_path()).ok()?;
        log.contains("data is older than it was").then_some(())
    })
    .await;
    cluster.wait_healthy().await;
    assert_eq!(copies().await, before, "the member must catch up without a re-clone");

    node.stop().await;
    drop(mounted);
    node.start();
    until("the missing volume is reported again", HEAL_TIMEOUT, missing_volume_problem).await;
    let output = cluster.hactl(&["reinit", &node.member, "--yes", "--timeout", "2m"]).await;
    assert_eq!(output.code, 0, "{output:?}");
    cluster.wait_healthy().await;
    assert!(node.data_dir().join("PG_VERSION").exists(), "reinit must create the data directory");

    eprintln!("-- a reinitialization that fails stays failed, even if the agent crashes");
    for source in cluster.nodes.iter().filter(|source| source.index != node.index) {
        quorate_harness::write_file(&source.data_dir().join("unreadable"), "", 0);
    }
    let output = cluster.hactl(&["reinit", &node.member, "--yes", "--timeout", "2m"]).await;
    assert!(output.code != 0 && output.stderr.contains("unreadable"), "{output:?}");
    let record = std::fs::read_to_string(member_record_path(node)).unwrap();
    assert!(record.contains("unreadable"), "the failure must be on disk: {record}");
    writer.stop().await;
}

/// The data directories of all members are reverted, but hanode's own state is not. No member's
/// data is trusted, so the operator must force a failover.
#[tokio::test(flavor = "multi_thread")]
async fn reverting_all_members_requires_a_forced_failover() {
    let cluster = Cluster::start("reverted_data", &Options::default()).await;
    let copy = |from: &Path, to: &Path| {
        let copied = Command::new("cp").arg("-a").arg(from).arg(to).status();
        assert!(copied.is_ok_and(|s| s.success()));
    };
    let old = |node: &Node| cluster.dir().join(format!("old-{}", node.member));
    let stop_all = || async {
        let [a, b, c] = &cluster.nodes[..] else { panic!("three nodes") };
        tokio::join!(a.stop(), b.stop(), c.stop());
    };
    stop_all().await;
    for node in &cluster.nodes {
        copy(&node.data_dir(), &old(node));
        node.start();
    }
    let epoch = cluster.wait_healthy().await.epoch();
    let writer = cluster.writer(Mode::Held);
    cluster.wait_for_rows(10).await;
    writer.stop().await;
    for node in &cluster.nodes {
        poll_until("the member record has an LSN of the current epoch", HEAL_TIMEOUT, || {
            let text = std::fs::read_to_string(member_record_path(node)).ok()?;
            let record: serde_json::Value = serde_json::from_str(&text).ok()?;
            (record["reached"]["epoch"] == epoch).then_some(())
        })
        .await;
    }
    stop_all().await;
    for node in &cluster.nodes {
        std::fs::remove_dir_all(node.data_dir()).unwrap();
        copy(&old(node), &node.data_dir());
        node.start();
    }
    for node in &cluster.nodes {
        poll_until("the daemon logs the reverted data", HEAL_TIMEOUT, || {
            let log = std::fs::read_to_string(node.log_path()).ok()?;
            log.contains("data is older than it was").then_some(())
        })
        .await;
    }
    // The daemons log the reverted data before they have elected a leader and reported to it.
    cluster.leader_status().await;
    let output =
        cluster.hactl(&["failover", "--accept-data-loss", "--yes", "--timeout", "2m"]).await;
    assert_eq!(output.code, 0, "{output:?}");
    assert!(cluster.wait_healthy().await.epoch() > epoch);
}
