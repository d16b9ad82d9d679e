//! Backups across privilege boundaries: links in PGDATA, a change of the secret, and a repository
//! that goes missing.

use std::fs;
use std::os::unix::fs::symlink;

use quorate_harness::{Cluster, HEAL_TIMEOUT, HactlOutput, Options, restored, until, write_file};

async fn on_node(cluster: &Cluster, arguments: &[&str]) -> HactlOutput {
    let file = cluster.nodes[0].config();
    cluster.hactl(&[arguments, &["--config", file.to_str().unwrap()]].concat()).await
}

async fn take_backup(cluster: &Cluster) {
    let taken = on_node(cluster, &["backup", "now", "--fast"]).await;
    assert_eq!(taken.code, 0, "{taken:?}");
}

/// Waits until `hactl status` does or does not promise a restore.
async fn wait_for_status(cluster: &Cluster, is_recoverable: bool) {
    until(&format!("recoverable is {is_recoverable}"), HEAL_TIMEOUT, || async {
        let status = cluster.hactl(&["status", "-o", "json"]).await.json()?;
        let summary = status["clusters"][0]["backups"]["summary"].as_str()?;
        let names_command = status.to_string().contains("hactl backup accept-repository");
        let is_as_expected = summary.starts_with("recoverable") == is_recoverable;
        (is_as_expected && names_command != is_recoverable).then_some(())
    })
    .await;
}

async fn wait_for_key_warning(cluster: &Cluster, is_expected: bool) {
    until(
        &format!("doctor warns about the encryption key: {is_expected}"),
        HEAL_TIMEOUT,
        || async {
            let doctor = cluster.hactl(&["doctor"]).await;
            let warns = doctor.stdout.contains("cluster.backup-key");
            (!doctor.stdout.is_empty() && warns == is_expected).then_some(())
        },
    )
    .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn backups_separate_privileges_and_detect_a_missing_repository() {
    let temp_dir = restored::repository_dir();
    let (dir, section) = (temp_dir.path(), restored::backup_section(temp_dir.path(), 0));
    let (repository, disk) = (dir.join("site"), dir.join("disk"));
    let options = Options { nodes: 1, member: vec![section.clone()], ..Options::default() };
    let cluster = Cluster::start("backups_keep_privileges_apart", &options).await;
    let data = cluster.nodes[0].data_dir();
    write_file(&dir.join("root-only"), "only for root", 0o600);
    write_file(&dir.join("readable"), "for everybody", 0o644);
    symlink(dir.join("root-only"), data.join("note")).unwrap();
    symlink(dir.join("readable"), data.join("linked.conf")).unwrap();
    take_backup(&cluster).await;
    wait_for_status(&cluster, true).await;
    assert_eq!(on_node(&cluster, &["backup", "key"]).await.code, 0);
    wait_for_key_warning(&cluster, false).await;

    eprintln!("-- the secret is changed without a restart");
    let old_config = restored::restore_config(&cluster, dir, &section);
    until("the nodes have agreed on the first secret", HEAL_TIMEOUT, || async {
        let state = fs::read_to_string(cluster.nodes[0].state_dir().join("secret.json")).ok()?;
        state.contains("\"agreed\":true").then_some(())
    })
    .await;
    write_file(&cluster.dir().join("secret"), &"fedcba9876543210".repeat(4), 0o600);
    wait_for_key_warning(&cluster, true).await;
    let refused = until("the old secret is refused", HEAL_TIMEOUT, || async {
        let listed = restored::isolated_hactl(&["backup", "list", "--config", &old_config]).await;
        (listed.code != 0).then_some(listed)
    })
    .await;
    assert!(refused.stderr.contains("cannot decrypt the encryption key"), "{refused:?}");

    eprintln!("-- the encryption key is rotated");
    let rotated = on_node(&cluster, &["backup", "rotate-key", "--yes", "-o", "json"]).await;
    assert_eq!(rotated.json().unwrap_or_default()["generation"], 3, "{rotated:?}");

    eprintln!("-- the disk is unmounted while the backup process restarts, then remounted");
    let scheduler = until("the backup process runs", HEAL_TIMEOUT, || async {
        cluster.nodes[0].backup_scheduler()
    })
    .await;
    // Unlike an unmount, a rename does not wait for a write in progress.
    scheduler.freeze().await;
    fs::rename(&repository, &disk).unwrap();
    fs::create_dir(&repository).unwrap();
    scheduler.kill().await;
    let conn = cluster.superuser(0).await;
    conn.must("CREATE TABLE later AS SELECT generate_series(1, 100) AS id").await;
    wait_for_status(&cluster, false).await;
    for command in ["list", "key", "now"] {
        let refused = on_node(&cluster, &["backup", command]).await;
        assert!(refused.code != 0 && refused.stderr.contains("is missing"), "{refused:?}");
    }
    fs::remove_dir(&repository).expect("nothing was written below the mount point");
    fs::rename(&disk, &repository).unwrap();
    wait_for_status(&cluster, true).await;
    restored::wait_for_archive(&cluster).await;
    let (config, into) = (restored::restore_config(&cluster, dir, &section), dir.join("restored"));
    let into_text = into.to_str().unwrap();
    let output =
        restored::isolated_hactl(&["restore", "--into", into_text, "--config", &config]).await;
    assert_eq!(output.code, 0, "{output:?}");
    assert_eq!(restored::checksums_in(into_text), restored::checksums(&conn).await);
    assert!(into.join("note").is_symlink() && !into.join("linked.conf").is_symlink());
    assert_eq!(fs::read_to_string(into.join("linked.conf")).unwrap(), "for everybody");

    eprintln!("-- the disk is replaced by a new one");
    let scheduler = until("the backup process runs", HEAL_TIMEOUT, || async {
        cluster.nodes[0].backup_scheduler()
    })
    .await;
    scheduler.freeze().await;
    fs::rename(repository.join("main"), &disk).unwrap();
    scheduler.thaw();
    wait_for_status(&cluster, false).await;
    let accept = ["backup", "accept-repository", repository.to_str().unwrap(), "--yes"];
    let accepted = on_node(&cluster, &accept).await;
    assert_eq!(accepted.code, 0, "{accepted:?}");
    take_backup(&cluster).await;
    wait_for_status(&cluster, true).await;
}
