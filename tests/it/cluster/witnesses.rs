//! A member counts in a quorum only if it still has the WAL that was acknowledged in its name.

use std::path::{Path, PathBuf};

use quorate_harness::nemesis::witnesses::{
    copy_directory, damage_wal, freeze_other_receivers, postgres_on_copy, revert_directory,
};
use quorate_harness::{Cluster, Conn, HEAL_TIMEOUT, Node, Options, until};

const MARKER: &str = "THE-FIRST-ROW";

async fn await_explanation(cluster: &Cluster, text: &str) {
    until(&format!("hactl explain reports {text:?}"), HEAL_TIMEOUT, || async {
        cluster.hactl(&["explain"]).await.stdout.contains(text).then_some(())
    })
    .await;
}

async fn count_rows(cluster: &Cluster) -> String {
    cluster.superuser(cluster.primary().await.index).await.must("SELECT count(*) FROM t").await
}

#[tokio::test(flavor = "multi_thread")]
async fn a_failover_waits_when_acknowledged_wal_is_unreadable() {
    let cluster = Cluster::start("damaged_wal", &Options::default()).await;
    let primary = cluster.primary().await;
    let [damaged, behind] = cluster.standbys().await[..] else { panic!("two standbys") };
    let conn = cluster.superuser(primary.index).await;
    conn.must("CREATE TABLE t (v text)").await;
    behind.stop().await;
    let standby = cluster.superuser(damaged.index).await;
    standby.must("SELECT pg_wal_replay_pause()").await;
    until("replay is paused", HEAL_TIMEOUT, || async {
        (standby.must(quorate_testkit::majors::IS_REPLAY_PAUSED).await == "t").then_some(())
    })
    .await;
    conn.must(&format!("INSERT INTO t VALUES (repeat('{MARKER}', 3))")).await;
    conn.must("INSERT INTO t SELECT 'x' FROM generate_series(1, 49)").await;

    // With two of three nodes down, the next leader has received no report of these LSNs.
    primary.kill_everything().await;
    damaged.kill_everything().await;
    assert!(damage_wal(damaged, MARKER));
    damaged.start();
    behind.start();
    await_explanation(&cluster, "cannot replay WAL past").await;
    until("the damaged member counts in no quorum", HEAL_TIMEOUT, || async {
        (!cluster.leader_status().await.member(&damaged.member)?.counts).then_some(())
    })
    .await;

    primary.start();
    cluster.wait_healthy().await;
    assert_eq!(count_rows(&cluster).await, "50");

    eprintln!("-- a running standby fetches a damaged record again");
    let damaged = cluster.standbys().await[0];
    let standby = cluster.superuser(damaged.index).await;
    standby.must("SELECT pg_wal_replay_pause()").await;
    until("replay is paused", HEAL_TIMEOUT, || async {
        (standby.must(quorate_testkit::majors::IS_REPLAY_PAUSED).await == "t").then_some(())
    })
    .await;
    let conn = cluster.superuser(cluster.primary().await.index).await;
    conn.must("INSERT INTO t VALUES (repeat('SECOND-DAMAGED-RECORD', 3))").await;
    until("the standby has the record", HEAL_TIMEOUT, || async {
        damage_wal(damaged, "SECOND-DAMAGED-RECORD").then_some(())
    })
    .await;
    standby.must("SELECT pg_wal_replay_resume()").await;
    until("the standby has replayed the record", HEAL_TIMEOUT, || async {
        let standby = Conn::open(&quorate_harness::superuser(damaged)).await.ok()?;
        let rows = standby.rows("SELECT 1 FROM t").await.ok()?;
        (rows.len() == 51).then_some(())
    })
    .await;
}

/// Starts PostgreSQL on a copied data directory, as an operator might for a test. Dropping the
/// cluster kills it.
#[allow(clippy::zombie_processes)]
async fn start_copy(data: &Path) -> Conn {
    postgres_on_copy(data).spawn().expect("postgres");
    let mut config = tokio_postgres::Config::new();
    config.host_path(data).port(5599).user("postgres").dbname("postgres");
    config.password(quorate_harness::SUPERUSER_PASSWORD);
    until("the copy accepts connections", HEAL_TIMEOUT, || async { Conn::open(&config).await.ok() })
        .await
}

#[tokio::test(flavor = "multi_thread")]
async fn a_copy_of_a_standby_does_not_acknowledge_commits() {
    let options = Options::default();
    let cluster = Cluster::start("cloned_standby", &options).await;
    let original = cluster.standbys().await[0];
    let member = &original.member;
    let conn = cluster.superuser(original.index).await;
    let conninfo = conn.must("SHOW primary_conninfo").await;
    let slot = conn.must("SHOW primary_slot_name").await;
    original.stop().await;
    let data = original.data_dir().with_file_name("copy");
    assert!(copy_directory(&original.data_dir(), &data));

    eprintln!("-- a copy of the data directory has no replication identity");
    let copy = start_copy(&data).await;
    assert_eq!(copy.must("SHOW primary_conninfo").await, "");
    assert_eq!(copy.must("SHOW primary_slot_name").await, "");

    eprintln!(
        "-- a copy with the replication identity, like a cloned virtual machine, is detected"
    );
    copy.must(&format!("ALTER SYSTEM SET primary_slot_name = '{slot}'")).await;
    copy.must(&format!("ALTER SYSTEM SET primary_conninfo = $q${conninfo}$q$")).await;
    copy.must("SELECT pg_reload_conf()").await;
    until("the copy streams", HEAL_TIMEOUT, || async {
        (copy.must("SELECT status FROM pg_stat_wal_receiver").await == "streaming").then_some(())
    })
    .await;
    original.start();
    let primary = cluster.superuser(cluster.primary().await.index).await;
    until("the clone's walsender is terminated", HEAL_TIMEOUT, || async {
        primary.must("SELECT pg_logical_emit_message(true, 'test', '')").await;
        let history = cluster.hactl(&["history", "-n", "60"]).await.stdout;
        history.contains(&format!("while {member} itself was not streaming")).then_some(())
    })
    .await;

    copy.must("ALTER SYSTEM RESET primary_conninfo").await;
    copy.must("SELECT pg_reload_conf()").await;
    cluster.wait_healthy().await;
}

async fn raft_index(node: &Node) -> Option<u64> {
    let metrics = node.metrics().await?;
    let line = metrics.lines().find(|line| line.starts_with("quorate_raft_applied_index"))?;
    line.rsplit(' ').next()?.parse().ok()
}

/// Waits until the Raft log of `node` is past `after`, and stays as it is during three write probes
/// of the primary. Returns its index.
async fn await_idle_raft_log(node: &Node, primary: &Conn, after: u64) -> u64 {
    let unchanged_since = std::sync::Mutex::new((0, 0));
    until("the idle cluster writes nothing to Raft", HEAL_TIMEOUT, || async {
        let xid = primary.must("SELECT pg_snapshot_xmax(pg_current_snapshot())").await;
        let (xid, index): (u64, _) = (xid.parse().ok()?, raft_index(node).await?);
        let mut since = unchanged_since.lock().unwrap();
        if since.0 != index {
            *since = (index, xid);
        }
        (index > after && xid >= since.1 + 3).then_some(index)
    })
    .await
}

#[tokio::test(flavor = "multi_thread")]
async fn a_failover_waits_when_a_member_was_reverted() {
    let cluster = Cluster::start("reverted_member", &Options::default()).await;
    cluster.wait_for_feature_level().await;
    let primary = cluster.primary().await;
    let [reverted, behind] = cluster.standbys().await[..] else { panic!("two standbys") };
    reverted.stop().await;
    let snapshot = cluster.dir().join("snapshot");
    assert!(copy_directory(&reverted.state_dir(), &snapshot));
    reverted.start();
    cluster.wait_healthy().await;
    let conn = cluster.superuser(primary.index).await;
    let index = await_idle_raft_log(behind, &conn, 0).await;
    conn.must("CREATE TABLE t (v text)").await;
    await_idle_raft_log(behind, &conn, index).await;

    eprintln!("-- all nodes fail, and one is reverted together with its Raft store");
    freeze_other_receivers(&cluster, reverted).await;
    let sql = "INSERT INTO t VALUES ('x') RETURNING pg_current_wal_insert_lsn() - '0/0'";
    let inserted: u64 = conn.must(sql).await.parse().expect("an LSN");
    until("the primary has saved the acknowledged LSN", HEAL_TIMEOUT, || async {
        let file = std::fs::read(primary.member_dir().join("acknowledged.json")).ok()?;
        let file: serde_json::Value = serde_json::from_slice(&file).ok()?;
        let lsn: quorate_types::Lsn =
            serde_json::from_value(file["acknowledged"]["lsn"].clone()).ok()?;
        (lsn.0 > inserted).then_some(())
    })
    .await;
    reverted.kill_everything().await;
    primary.kill_everything().await;
    behind.kill_everything().await;
    std::fs::remove_dir_all(reverted.state_dir()).expect("remove the current directory");
    std::fs::rename(snapshot, reverted.state_dir()).expect("restore the snapshot");
    reverted.start();
    behind.start();
    await_explanation(&cluster, "the data is older than it was").await;
    await_explanation(&cluster, "acknowledged commits could be lost").await;

    eprintln!("-- after a forced failover, the old primary keeps the lost commit");
    cluster.must(&["failover", "--accept-data-loss", "--yes"]).await;
    primary.start();
    cluster.wait_healthy().await;
    assert_eq!(count_rows(&cluster).await, "0");
    cluster.wait_for_alarm(&primary.member, "lost-commits", true).await;
    let siblings = std::fs::read_dir(primary.data_dir().parent().unwrap()).unwrap().flatten();
    for kept in siblings.filter(|dir| dir.file_name().to_string_lossy().ends_with("lost_commits")) {
        std::fs::remove_dir_all(kept.path()).expect("remove the kept WAL");
    }
    cluster.wait_for_alarm(&primary.member, "lost-commits", false).await;
}

/// Copies the data directory and the record of a member while its node is frozen.
async fn snapshot_member(cluster: &Cluster, node: &Node) -> [(PathBuf, PathBuf); 2] {
    node.freeze_everything().await;
    let copies = [("data", node.data_dir()), ("record", node.member_dir())].map(|(name, dir)| {
        let snapshot = cluster.dir().join(format!("snapshot-{name}"));
        assert!(copy_directory(&dir, &snapshot));
        (snapshot, dir)
    });
    node.thaw_everything();
    copies
}

/// Commits a row that only `reverted` acknowledges, and takes it from that member while all nodes
/// are down. The failover must wait for the primary.
async fn lose_row_by_revert(
    cluster: &Cluster,
    [primary, reverted, third]: [&Node; 3],
    snapshot: [(PathBuf, PathBuf); 2],
) {
    cluster.superuser(primary.index).await.must("INSERT INTO t VALUES ('x')").await;
    primary.kill_everything().await;
    reverted.kill_everything().await;
    snapshot.iter().for_each(|(snapshot, dir)| revert_directory(snapshot, dir));
    reverted.start();
    third.start();
    let (member, missing) = (&reverted.member, &primary.member);
    await_explanation(cluster, &format!("{member} has restarted, and only {missing} can")).await;
    primary.start();
    cluster.wait_healthy().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_failover_waits_when_no_recorded_lsn_could_show_a_revert() {
    let cluster = Cluster::start("unrecorded_revert", &Options::default()).await;
    cluster.wait_for_feature_level().await;
    let primary = cluster.primary().await;
    let [reverted, third] = cluster.standbys().await[..] else { panic!("two standbys") };
    let conn = cluster.superuser(primary.index).await;
    conn.must("CREATE TABLE t (v text)").await;

    eprintln!("-- the cluster is idle from the snapshot until the third node fails");
    await_idle_raft_log(third, &conn, 0).await;
    let snapshot = snapshot_member(&cluster, reverted).await;
    let taken = conn.must("SELECT now()").await;
    let is_later =
        format!("SELECT pg_last_xact_replay_timestamp() > '{taken}'::timestamptz + '16 s'");
    cluster.wait_for_result(third, &is_later, "t").await;
    third.kill_everything().await;
    lose_row_by_revert(&cluster, [primary, reverted, third], snapshot).await;
    assert_eq!(count_rows(&cluster).await, "1");

    eprintln!("-- the snapshot is taken while the third node is down");
    let primary = cluster.primary().await;
    let [reverted, third] = cluster.standbys().await[..] else { panic!("two standbys") };
    let gaps = || {
        let count = |node: &Node| node.daemon_log().matches("will not rely on a restarted").count();
        count(primary) + count(reverted)
    };
    let before = gaps();
    third.kill_everything().await;
    until("the gap is recorded", HEAL_TIMEOUT, || async { (gaps() > before).then_some(()) }).await;
    let snapshot = snapshot_member(&cluster, reverted).await;
    lose_row_by_revert(&cluster, [primary, reverted, third], snapshot).await;
    assert_eq!(count_rows(&cluster).await, "2");
}

/// Returns the last contact round that the controller with this data directory has saved.
fn contact_round(state_dir: &Path) -> u64 {
    let text = std::fs::read_to_string(state_dir.join("contact-round"));
    text.map_or(0, |text| text.trim().parse().expect("a number"))
}

async fn await_round(nodes: &[&Node], round: u64) {
    until(&format!("the controllers have saved round {round}"), HEAL_TIMEOUT, || async {
        nodes.iter().all(|node| contact_round(&node.state_dir()) >= round).then_some(())
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_witness_tells_an_idle_snapshot_from_a_power_loss() {
    let options = Options { nodes: 3, witnesses: 1, ..Options::default() };
    let cluster = Cluster::start("witness_revert", &options).await;
    cluster.wait_for_feature_level().await;
    let (primary, standby) = (cluster.primary().await, cluster.standbys().await[0]);
    let witness = &cluster.nodes[2];
    let conn = cluster.superuser(primary.index).await;
    conn.must("CREATE TABLE t (v text)").await;
    await_idle_raft_log(witness, &conn, 0).await;

    eprintln!("-- the cluster is idle from the snapshot until the witness fails");
    await_round(&[standby], 1).await;
    let snapshot = cluster.dir().join("snapshot");
    standby.freeze_everything().await;
    assert!(copy_directory(&standby.state_dir(), &snapshot));
    standby.thaw_everything();
    await_round(&[witness], contact_round(&snapshot) + 4).await;
    let epoch = cluster.leader_status().await.epoch();
    witness.kill_everything().await;
    conn.must("INSERT INTO t VALUES ('x')").await;
    primary.kill_everything().await;
    standby.kill_everything().await;
    std::fs::remove_dir_all(standby.state_dir()).expect("remove the current directory");
    std::fs::rename(snapshot, standby.state_dir()).expect("restore the snapshot");
    let last_round = contact_round(&witness.state_dir());
    standby.start();
    witness.start();
    // The doubt must outlast the rounds that revealed it.
    await_round(&[standby, witness], last_round + 2).await;
    assert_eq!(cluster.leader_status().await.epoch(), epoch, "the reverted member was promoted");
    let (member, missing) = (&standby.member, &primary.member);
    await_explanation(&cluster, &format!("{member} has restarted, and only {missing} can")).await;
    primary.start();
    cluster.wait_healthy().await;
    assert_eq!(count_rows(&cluster).await, "1");

    eprintln!("-- after a power loss, the standby and the witness fail over");
    let (primary, standby) = (cluster.primary().await, cluster.standbys().await[0]);
    let conn = cluster.superuser(primary.index).await;
    conn.must("INSERT INTO t VALUES ('y')").await;
    await_round(&[primary, standby, witness], contact_round(&witness.state_dir()) + 1).await;
    await_idle_raft_log(witness, &conn, 0).await;
    let epoch = cluster.leader_status().await.epoch();
    for node in [primary, standby, witness] {
        node.kill_everything().await;
    }
    standby.start();
    witness.start();
    cluster.wait_for_new_epoch(epoch).await;
    assert_eq!(count_rows(&cluster).await, "2");
}
