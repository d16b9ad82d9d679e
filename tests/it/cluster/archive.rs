//! Tests of a user-configured WAL archive across failovers and switchovers. A plain PostgreSQL
//! restored from it must have every acknowledged row.

mod documented_restore;
mod manual_promotion;
mod pgbackrest;
mod standalone;
mod wal_archive;

use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};

use quorate_harness::{Cluster, HEAL_TIMEOUT, Mode, Options, until};

use wal_archive::TestArchive;

/// Creates a required hook that rejects promotions while the returned file exists.
fn rejecting_hook(dir: &Path) -> (PathBuf, Vec<String>) {
    let (program, refuse) = (dir.join("hook"), dir.join("refuse"));
    std::fs::write(&program, format!("#!/bin/sh\ntest ! -e {}\n", refuse.display())).expect("hook");
    std::fs::set_permissions(&program, std::fs::Permissions::from_mode(0o755)).expect("chmod");
    let member = vec![
        "[member.hooks]".to_owned(),
        format!("before_promotion = \"{}\"", program.display()),
        "before_promotion_required = true".to_owned(),
    ];
    (refuse, member)
}

#[tokio::test(flavor = "multi_thread")]
async fn restore_has_every_row_after_failovers_and_switchovers() {
    let store = TestArchive::new();
    let (refuse, member) = rejecting_hook(store.dir());
    let parameters = store.parameters();
    let options = Options { parameters, member, ..Options::default() };
    let cluster = Cluster::start("archive_restore", &options).await;
    let cluster = &cluster;
    let writers = vec![cluster.writer(Mode::Held)];
    cluster.wait_for_rows(10).await;
    store.take_base_backup(cluster).await;

    eprintln!("-- the primary's node is lost before its WAL is archived");
    store.make_unavailable();
    let (first, epoch) = (cluster.primary().await, cluster.wait_healthy().await.epoch());
    for _ in 0..3 {
        cluster.wait_for_rows(5).await;
        cluster.superuser(first.index).await.must("SELECT pg_switch_wal()").await;
    }
    cluster.wait_for_rows(5).await;
    first.kill_everything().await;
    store.make_available();
    cluster.wait_for_new_epoch(epoch).await;
    cluster.wait_for_rows(5).await;
    first.start();
    cluster.wait_healthy().await;

    eprintln!("-- switchover: only the old primary archives its last segment");
    let second = cluster.standbys().await[0];
    let output = cluster.switchover(&second.member).await;
    assert_eq!(output.code, 0, "{output:?}");
    cluster.wait_healthy().await;
    cluster.wait_for_rows(5).await;

    eprintln!("-- the hook rejects promotions, so epochs are skipped");
    let epoch = cluster.wait_healthy().await.epoch();
    std::fs::write(&refuse, "").expect("create the flag file");
    cluster.primary().await.tree().postmaster().signal(libc::SIGKILL);
    until("the epoch has advanced by four", HEAL_TIMEOUT, || async {
        (cluster.leader_status().await.epoch() >= epoch + 4).then_some(())
    })
    .await;
    std::fs::remove_file(&refuse).expect("remove the flag file");
    cluster.wait_for_new_epoch(epoch).await;
    cluster.wait_healthy().await;
    cluster.wait_for_rows(5).await;

    for writer in writers {
        writer.stop().await;
    }
    store.wait_until_archived(cluster).await;
    store.verify_restore(cluster).await;
}
