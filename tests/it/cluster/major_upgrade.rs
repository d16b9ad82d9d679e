//! Tests of `hactl upgrade`, between the versions of [`quorate_testkit::majors::upgrade_pair`].
//!
//! The tests in the submodules are ignored by default; `make test-majors` runs them.

mod crashes;
mod dataset;
pub(super) mod fixture;
mod layouts;
mod standbys;

use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use quorate_harness::{Cluster, HEAL_TIMEOUT, Mode, Node, Proc, ProxyClients, poll_until, until};

use self::fixture::{Fixture, converters, options};

/// Interval between the statements of each client. Tests share few cores.
const CLIENT_INTERVAL: Duration = Duration::from_millis(250);

const CREATE_UNLOGGED: &str = "CREATE UNLOGGED TABLE cache AS SELECT generate_series(1, 100)";

/// Also drops the table, which `pg_amcheck` cannot read on a standby.
async fn expect_unlogged_rows(cluster: &Cluster) {
    let conn = cluster.superuser(cluster.primary().await.index).await;
    assert_eq!(conn.must("SELECT count(*) FROM cache").await, "100");
    conn.must("DROP TABLE cache").await;
}

async fn expect_no_client_errors(clients: ProxyClients) {
    let mut report = clients.stop().await;
    let count = report.errors.len();
    report.errors.dedup();
    report.errors.truncate(20);
    assert_eq!(count, 0, "{report:#?}");
    eprintln!("{report:?}");
}

/// Lists the directories below `dir` that PostgreSQL `major` would accept as its data directory.
fn startable_directories(dir: &Path, major: u32) -> Vec<PathBuf> {
    let version = std::fs::read_to_string(dir.join("PG_VERSION")).unwrap_or_default();
    if version.trim() == major.to_string() && dir.join("global/pg_control").exists() {
        return vec![dir.to_owned()];
    }
    let entries = std::fs::read_dir(dir).into_iter().flatten().flatten();
    let dirs = entries.filter(|entry| entry.file_type().is_ok_and(|kind| kind.is_dir()));
    dirs.flat_map(|entry| startable_directories(&entry.path(), major)).collect()
}

/// Lists the directories beside the data directory, and beside and in the tablespace.
fn files_beside_data(node: &Node) -> Vec<PathBuf> {
    let tablespace = node.private_disk().join(dataset::TABLESPACE_DIR);
    let dirs = [node.state_dir(), node.private_disk(), tablespace];
    let entries = dirs.iter().flat_map(|dir| std::fs::read_dir(dir).expect("list").flatten());
    let mut paths: Vec<PathBuf> = entries.map(|e| e.path()).filter(|p| p.is_dir()).collect();
    paths.sort();
    paths
}

async fn wait_for_files_beside_data(cluster: &Cluster, expected: &[Vec<PathBuf>]) {
    for (node, expected) in cluster.nodes.iter().zip(expected) {
        let what = format!("{} has only the directories {expected:?}", node.member);
        poll_until(&what, HEAL_TIMEOUT, || (files_beside_data(node) == *expected).then_some(()))
            .await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn upgrade_keeps_data_sessions_and_standbys() {
    let Some(fixture) = Fixture::start("major_upgrade", options()).await else { return };
    let cluster = &fixture.cluster;
    let since = Instant::now();
    let clients = ProxyClients::start(cluster, 32, CLIENT_INTERVAL).await;

    cluster.superuser(cluster.primary().await.index).await.must(CREATE_UNLOGGED).await;

    eprintln!("-- the check changes nothing");
    let before = cluster.wait_healthy().await;
    let files: Vec<_> = cluster.nodes.iter().map(files_beside_data).collect();
    let postmasters = || cluster.nodes.iter().map(|n| n.tree().postmaster()).collect::<Vec<_>>();
    let running = postmasters();
    let checked = fixture.upgrade(&["--check"]).await;
    assert_eq!(checked.code, 0, "{checked:?}");
    let after = cluster.wait_healthy().await;
    assert_eq!((after.epoch(), after.system_id()), (before.epoch(), before.system_id()));
    assert_eq!(postmasters(), running, "the check must restart no server");
    wait_for_files_beside_data(cluster, &files).await;

    eprintln!("-- the upgrade");
    let slot = "SELECT pg_create_physical_replication_slot('unused')";
    cluster.superuser(cluster.primary().await.index).await.must(slot).await;
    fixture.must_upgrade(&[]).await;
    let upgraded = cluster.wait_healthy().await;
    assert_ne!(upgraded.system_id(), before.system_id());
    expect_unlogged_rows(cluster).await;
    for node in &cluster.nodes {
        let startable = startable_directories(&node.state_dir(), fixture.from);
        assert!(startable.is_empty(), "linked old data can be started: {startable:?}");
    }
    for member in upgraded.cluster()["members"].as_array().expect("members") {
        assert_eq!(member["aside"], serde_json::json!([]), "linked old data is offered");
    }
    let refused = cluster.hactl(&["upgrade", "--back", "--yes"]).await;
    assert!(refused.code != 0 && refused.stderr.contains("cannot revert"), "{refused:?}");
    cluster.wait_for_rows(100).await;
    expect_no_client_errors(clients).await;
    fixture.wait_for_finalization().await;
    dataset::expect_statistics_and_extensions_updated(cluster).await;
    fixture.verify(fixture.to).await;
    assert!(fixture.recloned().is_empty(), "{:?} were re-cloned", fixture.recloned());

    eprintln!("-- a failover to a linked standby, and a rewind of the linked primary");
    let primary = cluster.primary().await;
    dataset::update_and_vacuum(cluster).await;
    let checksums = dataset::checksums(primary).await;
    let writer = cluster.writer(Mode::Held);
    let epoch = cluster.wait_healthy().await.epoch();
    crash_with_unreplicated_wal(cluster, primary).await;
    cluster.wait_for_new_epoch(epoch).await;
    cluster.wait_for_rows(10).await;
    // No standby has a copy of the slot.
    let successor = &cluster.primary().await.member;
    cluster.wait_for_alarm(successor, "upgrade-loss", true).await;
    assert_eq!(fixture.run(&["--finish"]).await.code, 0);
    primary.start();
    cluster.wait_for_alarm(successor, "upgrade-loss", false).await;
    cluster.verify_rows(vec![writer], since).await;
    assert!(primary.daemon_log().contains("action=Rewind"), "the old primary was not rewound");
    assert!(fixture.recloned().is_empty(), "{:?} were re-cloned", fixture.recloned());
    for node in &cluster.nodes {
        assert_eq!(dataset::checksums(node).await, checksums, "{}", node.member);
    }
    dataset::amcheck(primary, fixture.to).await;
}

async fn crash_with_unreplicated_wal(cluster: &Cluster, primary: &Node) {
    let mut receivers = Vec::new();
    for standby in cluster.standbys().await {
        receivers.push(fixture::freeze_wal_receiver(cluster, standby).await);
    }
    // More WAL than the socket buffers hold.
    let sql = "SET synchronous_commit = local; \
               CREATE TABLE unreplicated AS SELECT generate_series(1, 500000)";
    cluster.superuser(primary.index).await.must(sql).await;
    primary.kill_everything().await;
    receivers.into_iter().for_each(|receiver| receiver.thaw());
}

#[tokio::test(flavor = "multi_thread")]
async fn aborted_and_reverted_upgrades_return_to_the_old_version() {
    let Some(fixture) = Fixture::start("major_upgrade_back", options()).await else { return };
    let cluster = &fixture.cluster;
    let system_id = cluster.wait_healthy().await.system_id();
    let files: Vec<_> = cluster.nodes.iter().map(files_beside_data).collect();
    let clients = ProxyClients::start(cluster, 6, CLIENT_INTERVAL).await;

    eprintln!("-- an upgrade is canceled during the conversion");
    let primary = cluster.primary().await;
    cluster.superuser(primary.index).await.must(CREATE_UNLOGGED).await;
    let cancel = async |running: Vec<Proc>| {
        for converter in running {
            converter.freeze().await;
        }
        let id = cluster.leader_status().await.cluster()["operation"]["id"].to_string();
        let canceled = cluster.hactl(&["operation", "cancel", &id]).await;
        assert_eq!(canceled.code, 0, "{canceled:?}");
    };
    let output = fixture.upgrade_interrupted(fixture::wait_for_converters(primary), cancel).await;
    assert_ne!(output.code, 0, "{output:?}");
    assert_eq!(cluster.wait_healthy().await.system_id(), system_id);
    expect_unlogged_rows(cluster).await;
    poll_until("pg_upgrade exits", HEAL_TIMEOUT, || converters(primary).is_empty().then_some(()))
        .await;
    cluster.wait_for_rows(20).await;
    expect_no_client_errors(clients).await;
    wait_for_files_beside_data(cluster, &files).await;
    fixture.verify(fixture.from).await;
    assert!(fixture.recloned().is_empty(), "{:?} were re-cloned", fixture.recloned());

    eprintln!("-- an upgrade with a kept-back member is reverted after writes");
    let subscribe = "CREATE SUBSCRIPTION feed CONNECTION 'host=/nonexistent' PUBLICATION p \
                     WITH (connect = false, synchronous_commit = on); ALTER SUBSCRIPTION feed ENABLE";
    cluster.superuser(cluster.primary().await.index).await.must(subscribe).await;
    let kept = cluster.standbys().await[1];
    fixture.must_upgrade(&["--keep-back", &kept.member]).await;
    assert_eq!(cluster.primary().await.data_major(), Some(fixture.to));
    dataset::update_and_vacuum(cluster).await;
    assert_eq!(kept.data_major(), Some(fixture.from));
    assert!(kept.find_tree().is_none(), "the kept-back member must stay stopped");
    until("the status lists a way back", HEAL_TIMEOUT, || async {
        let status = cluster.status().await?;
        (status.cluster()["upgrade"]["way_back"][0] == kept.member.as_str()).then_some(())
    })
    .await;
    fixture.must_revert().await;
    cluster.wait_for_alarm(&kept.member, "stale-subscriptions", true).await;
    assert_eq!(cluster.wait_healthy().await.system_id(), system_id);
    fixture.write_rows().await;
    fixture.verify(fixture.from).await;
}
