//! Upgrades of smaller clusters, and with other disk layouts.

use std::os::unix::fs::symlink;
use std::process::Command;

use quorate_harness::{Options, ProxyClients, SmallDisk};

use super::fixture::{Fixture, options};
use super::{CLIENT_INTERVAL, dataset, expect_no_client_errors};

async fn upgrade_under_load(fixture: &Fixture) {
    let clients = ProxyClients::start(&fixture.cluster, 6, CLIENT_INTERVAL).await;
    fixture.must_upgrade(&[]).await;
    fixture.cluster.wait_for_rows(20).await;
    expect_no_client_errors(clients).await;
    fixture.verify(fixture.to).await;
    assert!(fixture.recloned().is_empty(), "{:?} were re-cloned", fixture.recloned());
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow: make test-majors"]
async fn two_members_and_a_witness() {
    let options = Options { witnesses: 1, ..options() };
    let Some(fixture) = Fixture::start("two_members", options).await else { return };
    upgrade_under_load(&fixture).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn one_member() {
    let options = Options { nodes: 1, ..options() };
    let Some(fixture) = Fixture::start("one_member", options).await else { return };
    upgrade_under_load(&fixture).await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow: make test-majors"]
async fn wal_stays_on_its_own_disk() {
    let Some(fixture) = Fixture::start("wal_disk", options()).await else { return };
    let cluster = &fixture.cluster;
    let mount_point = cluster.dir().join("wal");
    let Some(_disk) = SmallDisk::mount(&mount_point, 8192) else {
        quorate_testkit::skip!("cannot mount a file system");
    };
    let [a, b, c] = &cluster.nodes[..] else { panic!("three nodes") };
    tokio::join!(a.stop(), b.stop(), c.stop());
    for node in &cluster.nodes {
        let (link, parent) = (node.data_dir().join("pg_wal"), mount_point.join(&node.name));
        let created = Command::new("install").args(["-d", "-o", "postgres"]).arg(&parent).status();
        assert!(created.expect("install").success());
        assert!(Command::new("mv").arg(&link).arg(&parent).status().expect("mv").success());
        symlink(parent.join("pg_wal"), link).expect("link pg_wal");
        node.start();
    }
    cluster.wait_healthy().await;
    upgrade_under_load(&fixture).await;
    for node in &cluster.nodes {
        let wal = node.data_dir().join("pg_wal").canonicalize().expect("resolve pg_wal");
        assert!(wal.starts_with(mount_point.join(&node.name)), "{}", wal.display());
    }
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow: make test-majors"]
async fn cloned_files_are_a_way_back_for_every_member() {
    let Some(fixture) = Fixture::prepare("file_clones", options()) else { return };
    let mut disks = Vec::new();
    for node in &fixture.cluster.nodes {
        for dir in [node.state_dir(), node.private_disk()] {
            let Some(disk) = SmallDisk::mount_xfs(&dir, 4096) else {
                quorate_testkit::skip!("cannot mount an XFS file system");
            };
            disks.push(disk);
        }
    }
    let fixture = fixture.bring_up().await;
    fixture.cluster.install_postgres(fixture.to);
    fixture.write_rows().await;
    fixture.must_upgrade(&[]).await;
    fixture.verify(fixture.to).await;
    dataset::update_and_vacuum(&fixture.cluster).await;
    fixture.must_revert().await;
    fixture.write_rows().await;
    fixture.verify(fixture.from).await;
    assert!(fixture.recloned().is_empty(), "{:?} were re-cloned", fixture.recloned());

    eprintln!("-- the reverted cluster is upgraded again");
    upgrade_under_load(&fixture).await;
}
