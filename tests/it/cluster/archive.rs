//! Tests of a user-configured WAL archive across failovers and switchovers. A plain PostgreSQL
//! restored from it must have every acknowledged row.

mod back;
mod standalone;
mod store;
mod tool;

use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};

use quorate_harness::{Cluster, HEAL, Mode, Options, until};

use store::Store;

/// Creates a required hook that rejects promotions while the returned file exists.
fn declining(dir: &Path) -> (PathBuf, Vec<String>) {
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
async fn a_restore_has_every_row_after_every_kind_of_takeover() {
    let store = Store::new();
    let (refuse, member) = declining(store.dir());
    let parameters = store.parameters();
    let options = Options { parameters, member, ..Options::default() };
    let cluster = Cluster::start("a_restore_has_every_row", &options).await;
    let cluster = &cluster;
    let writers = vec![cluster.writer(Mode::Fresh)];
    cluster.rows_flow(10).await;
    store.take_base(cluster).await;

    eprintln!("-- the primary's node is lost, and what it had written is in no archive");
    store.leave();
    let (first, epoch) = (cluster.primary().await, cluster.healed().await.epoch());
    for _ in 0..3 {
        cluster.rows_flow(5).await;
        cluster.superuser(first.index).await.must("SELECT pg_switch_wal()").await;
    }
    cluster.rows_flow(5).await;
    first.kill_everything().await;
    store.come_back();
    cluster.new_epoch(epoch).await;
    cluster.rows_flow(5).await;
    first.start();
    cluster.healed().await;

    eprintln!(
        "-- a switchover: its last segment is archived by the old primary, and by nobody else"
    );
    let second = cluster.standbys().await[0];
    let answer = cluster.switchover(&second.member).await;
    assert_eq!(answer.code, 0, "{answer:?}");
    cluster.healed().await;
    cluster.rows_flow(5).await;

    eprintln!("-- epochs in which nobody is promoted");
    let epoch = cluster.healed().await.epoch();
    std::fs::write(&refuse, "").expect("a wish");
    cluster.primary().await.tree().postmaster().signal(libc::SIGKILL);
    until("epochs are used up", HEAL, || async {
        (cluster.leaders_status().await.epoch() >= epoch + 4).then_some(())
    })
    .await;
    std::fs::remove_file(&refuse).expect("a wish");
    cluster.new_epoch(epoch).await;
    cluster.healed().await;
    cluster.rows_flow(5).await;

    for writer in writers {
        writer.stop().await;
    }
    store.archive_all(cluster).await;
    store.restored(cluster).await;
}
