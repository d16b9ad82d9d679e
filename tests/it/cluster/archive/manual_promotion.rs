//! A standby that is promoted manually takes the timeline ID of the next epoch. Its WAL must stay out
//! of the archives, where a recovery would follow it.

use std::path::{Path, PathBuf};

use quorate_harness::{Cluster, Conn, HEAL_TIMEOUT, Mode, Node, Options, restored, until};

use super::wal_archive::TestArchive;

/// Promotes a standby whose agent is suspended, so that it keeps running as a primary.
async fn promote_unnoticed(cluster: &Cluster, standby: &Node) -> Conn {
    let conn = cluster.superuser(standby.index).await;
    standby.daemon().freeze().await;
    assert_eq!(conn.must("SELECT pg_promote()").await, "t");
    conn
}

async fn take_backup(cluster: &Cluster, node: &Node) -> quorate_harness::HactlOutput {
    let file = node.config();
    cluster.hactl(&["backup", "now", "--fast", "--config", file.to_str().expect("UTF-8")]).await
}

/// Returns the path of a timeline's object or folder in the repository's folder `kind`.
fn in_repository(dir: &Path, kind: &str, timeline: u64) -> PathBuf {
    let mut systems = std::fs::read_dir(dir.join("site/main")).expect("list").flatten();
    let system = systems.find(|entry| entry.path().join("wal").exists()).expect("archived WAL");
    system.path().join(format!("{kind}/{timeline:08X}"))
}

/// Returns the status file of a node's backup process.
fn backup_status(node: &Node) -> String {
    std::fs::read_to_string(node.member_dir().join("backup.json")).unwrap_or_default()
}

async fn wait_for_problem(node: &Node, text: &str) {
    let what = format!("{} reports {text:?}", node.member);
    until(&what, HEAL_TIMEOUT, || async { backup_status(node).contains(text).then_some(()) }).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn manually_promoted_standby_archives_nothing() {
    let (store, dir) = (TestArchive::new(), restored::repository_dir());
    let backup = restored::backup_section(dir.path(), 0);
    let (parameters, member) = (store.parameters(), vec![backup.clone()]);
    let options = Options { parameters, member, ..Options::default() };
    let cluster = &Cluster::start("manual_promotion_archives", &options).await;
    let (primary, standby) = (cluster.primary().await, cluster.standbys().await[0]);
    let next = cluster.wait_healthy().await.epoch() + 1;
    let writer = cluster.writer(Mode::Held);
    cluster.wait_for_rows(10).await;
    store.take_base_backup(cluster).await;
    assert_eq!(take_backup(cluster, primary).await.code, 0);

    let conn = promote_unnoticed(cluster, standby).await;
    let history = in_repository(dir.path(), "timeline", next);
    let has_tried = "SELECT archived_count + failed_count > 0 FROM pg_stat_archiver";
    until("both archivers have seen the promotion", HEAL_TIMEOUT, || async {
        let is_noticed = history.exists() || backup_status(standby).contains("outside Quorate");
        (is_noticed && conn.must(has_tried).await == "t").then_some(())
    })
    .await;
    let in_archives = (history.exists(), store.files().contains(&format!("{next:08X}.history")));
    assert_eq!(in_archives, (false, false), "in the repository, and in the external archive");
    let refused = take_backup(cluster, standby).await;
    assert!(refused.code != 0 && refused.stderr.contains("outside Quorate"), "{refused:?}");

    eprintln!("-- the same member becomes the primary of that timeline");
    standby.daemon().signal(libc::SIGCONT);
    cluster.wait_for_event(&["promoted-by-hand"]).await;
    cluster.wait_healthy().await;
    let output = cluster.switchover(&standby.member).await;
    assert_eq!(output.code, 0, "{output:?}");
    cluster.wait_healthy().await;
    cluster.wait_for_rows(15).await;
    writer.stop().await;
    store.wait_until_archived(cluster).await;
    store.verify_restore(cluster).await;
    restored::wait_for_archive(cluster).await;
    restored::assert_restores_all_rows(cluster, dir.path(), &backup).await;
}

/// Earlier releases archived such a timeline.
#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow: make test-slow"]
async fn foreign_timeline_in_the_repository_is_reported_and_not_cloned() {
    let dir = restored::repository_dir();
    let backup = restored::backup_section(dir.path(), 0);
    let options = Options { member: vec![backup.clone()], ..Options::default() };
    let cluster = &Cluster::start("foreign_timeline", &options).await;
    let (primary, standbys) = (cluster.primary().await, cluster.standbys().await);
    let (promoted, successor) = (standbys[0], standbys[1]);
    let next = cluster.wait_healthy().await.epoch() + 1;
    let writer = cluster.writer(Mode::Held);
    cluster.wait_for_rows(10).await;
    assert_eq!(take_backup(cluster, primary).await.code, 0);

    let conn = promote_unnoticed(cluster, promoted).await;
    conn.must("ALTER SYSTEM SET quorate.role = 'primary'").await;
    conn.must(&format!("ALTER SYSTEM SET quorate.epoch = {next}")).await;
    conn.must("SELECT pg_reload_conf()").await;
    let objects = ["timeline", "wal"].map(|kind| in_repository(dir.path(), kind, next));
    until("the timeline is archived", HEAL_TIMEOUT, || async { objects[1].exists().then_some(()) })
        .await;
    promoted.daemon().signal(libc::SIGCONT);
    cluster.wait_for_event(&["promoted-by-hand"]).await;
    cluster.wait_healthy().await;
    let problem = format!("timeline {next} in the backup repositories does not match");
    // As in an upgrade. The next process reads the repository when it starts.
    primary.backup_scheduler().expect("the backup process runs").signal(libc::SIGKILL);
    wait_for_problem(primary, &problem).await;

    eprintln!("-- the cluster reaches that timeline ID, and a member is cloned");
    let output = cluster.switchover(&successor.member).await;
    assert_eq!(output.code, 0, "{output:?}");
    wait_for_problem(successor, &problem).await;
    cluster.must(&["reinit", &promoted.member, "--yes"]).await;
    cluster.wait_healthy().await;
    assert!(promoted.daemon_log().contains("its timeline history differs"));

    eprintln!("-- the next primary does not continue the foreign WAL");
    let output = cluster.switchover(&promoted.member).await;
    assert_eq!(output.code, 0, "{output:?}");
    wait_for_problem(promoted, &problem).await;
    std::fs::remove_dir_all(&objects[1]).expect("remove the WAL");
    std::fs::remove_file(&objects[0]).expect("remove the history");
    // The clone lacks some of the unarchived WAL, which the other members upload only later.
    assert_eq!(take_backup(cluster, promoted).await.code, 0);
    cluster.wait_for_rows(15).await;
    writer.stop().await;
    restored::wait_for_archive(cluster).await;
    restored::assert_restores_all_rows(cluster, dir.path(), &backup).await;
}
