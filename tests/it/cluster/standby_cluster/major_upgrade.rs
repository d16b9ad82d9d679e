//! A major upgrade that one data center or one repository misses.

use std::fs;
use std::process::Command;

use quorate_harness::{Cluster, HEAL_TIMEOUT, Options, restored, until};
use quorate_testkit::majors;

use super::{
    back_up, on_primary, options, prepare_pair, promote, wait_for_first_member, wait_for_result,
};

async fn upgrade(cluster: &Cluster, to: u32) {
    cluster.install_postgres(to);
    let command = ["--timeout", "300s", "upgrade", "--yes", "--accept-stale-data", "--to"];
    cluster.must(&[&command[..], &[&to.to_string()]].concat()).await;
    until("the new version is backed up", HEAL_TIMEOUT, || async {
        let config = cluster.nodes[0].config();
        let backup = ["backup", "now", "--fast", "--config", config.to_str()?];
        (cluster.hactl(&backup).await.code == 0).then_some(())
    })
    .await;
}

async fn wait_for_table(cluster: &Cluster, name: &str) {
    let (node, query) = (&cluster.nodes[0], format!("SELECT to_regclass('{name}') IS NOT NULL"));
    wait_for_result(node, node.sql().port, &query, "t").await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow: make test-majors"]
async fn a_cluster_that_upgrades_while_it_is_cut_off_is_deposed() {
    let Some((from, to)) = majors::available_upgrade_pair() else { return };
    let (shared, own) = (restored::repository_dir(), restored::repository_dir());
    let base = Options { nodes: 1, major: Some(from), ..options("one", String::new()) };
    let (first, second) = prepare_pair(shared.path(), base, None).await;
    second.nodes[0].start();
    let node = &first.nodes[0];
    let text = fs::read_to_string(node.config()).expect("read the configuration file");
    let text = text
        .replace("[backup]", "follow = true\n[backup]")
        .replace("backup.site", "backup.repository");
    let [shared, own] = [&shared, &own].map(|dir| dir.path().to_str().expect("UTF-8"));
    let both = format!("{text}\n[[backup.repository]]\naddress = '{own}/site'");
    let restart_with = async |text: &str| {
        node.stop().await;
        fs::write(node.config(), text).expect("write the configuration file");
        node.start();
    };
    restart_with(&both).await;
    first.wait_healthy().await;
    on_primary(&first, "CREATE TABLE before ()").await;
    back_up(&first).await;
    wait_for_table(&second, "before").await;

    restart_with(&text.replace(shared, own)).await;
    first.wait_healthy().await;
    upgrade(&first, to).await;
    let forced = promote(&second, &["--accept-data-loss"]).await;
    assert_eq!(forced.code, 0, "{forced:?}");
    on_primary(&second, "CREATE TABLE promoted ()").await;

    restart_with(&both).await;
    until("the upgraded cluster stops", HEAL_TIMEOUT, || async {
        node.daemon_log().contains("promoted in another data center; removing").then_some(())
    })
    .await;
    back_up(&second).await;
    let config = node.config();
    first
        .must(&["cluster", "demote", "main", "--yes", "--config", config.to_str().expect("UTF-8")])
        .await;
    wait_for_table(&first, "promoted").await;
    wait_for_result(node, node.sql().port, "SELECT pg_is_in_recovery()", "t").await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow: make test-majors"]
async fn a_repository_that_has_missed_a_reversal_overwrites_no_data() {
    let Some((from, to)) = majors::available_upgrade_pair() else { return };
    let dir = restored::repository_dir();
    let base = Options { nodes: 1, major: Some(from), ..options("one", String::new()) };
    let (first, second) = prepare_pair(dir.path(), base, None).await;
    on_primary(&first, "CREATE TABLE before ()").await;
    let time = on_primary(&first, "SELECT clock_timestamp()::text").await;
    on_primary(&first, "CREATE TABLE discarded ()").await;
    upgrade(&first, to).await;
    restored::wait_for_archive(&first).await;
    let (site, stale) = (dir.path().join("site"), dir.path().join("stale"));
    let process = first.nodes[0].backup_scheduler().expect("the backup process runs");
    process.freeze().await;
    assert!(Command::new("cp").arg("-a").args([&site, &stale]).status().expect("cp").success());
    process.thaw();

    let config = first.nodes[0].config();
    let restore = ["--timeout", "300s", "restore", "--in-place", "--yes", "--time", &time];
    first.must(&[&restore[..], &["--config", config.to_str().expect("UTF-8")]].concat()).await;
    on_primary(&first, "CREATE TABLE reverted ()").await;
    back_up(&first).await;
    second.install_postgres(to);
    second.nodes[0].start();
    wait_for_table(&second, "reverted").await;

    first.nodes[0].kill_everything().await;
    second.nodes[0].stop().await;
    fs::remove_dir_all(&site).and_then(|()| fs::rename(stale, site)).expect("swap the repository");
    second.nodes[0].start();
    wait_for_first_member(&second, "the member distrusts the repository", |member| {
        member.to_string().contains("no reachable repository shows a reversal")
    })
    .await;
    assert_eq!(second.nodes[0].data_major(), Some(from));
}
