//! Tests the export and retention commands on a repository written by an earlier release.

use std::path::Path;
use std::process::Command;

use quorate_harness::{restored, write_file};

use super::repository::{CHECKSUM, has_fixture_major};
use super::{dir, read};

const FULL_BACKUP_ID: &str = "20261226T114122Z-1250";
const INCREMENTAL_BACKUP_ID: &str = "20261226T114123Z-811b";

fn shell(root: &Path, script: &str) {
    let output = Command::new("sh").args(["-ec", script]).current_dir(root).output().unwrap();
    assert!(output.status.success(), "{script}: {output:?}");
}

#[tokio::test(flavor = "multi_thread")]
async fn export_restores_across_timelines_and_backups_expire_manually() {
    if !has_fixture_major() {
        quorate_testkit::skip_version!("the released repository has another major version");
    }
    let temp_dir = restored::repository_dir();
    let root = temp_dir.path();
    let path = |name: &str| root.join(name).to_str().unwrap().to_owned();
    shell(root, &format!("tar -xzf {:?}", dir().join("repository/repository.tar.gz")));
    let section = format!("[backup]\n[[backup.site]]\naddress = {:?}\n", path("repository"));
    write_file(&root.join("restore.toml"), &section, 0o600);
    write_file(&root.join("key.txt"), &read("repository/key.txt"), 0o600);
    let backup = async |arguments: &[&str], code: i32| {
        let files = ["--config", &path("restore.toml"), "--key-file", &path("key.txt")];
        let answer = restored::isolated_hactl(&[&["backup"], arguments, &files].concat()).await;
        assert_eq!(answer.code, code, "{arguments:?}: {answer:?}");
        answer
    };

    quorate_testkit::Capability::Root.require();
    shell(root, "install -d -o postgres -m 700 wal data");
    backup(&["export", &path("base.tar"), "--backup", FULL_BACKUP_ID], 0).await;
    assert!(backup(&["export", &path("base.tar")], 1).await.stderr.contains("exists"));
    backup(&["export-wal", &path("wal"), "--backup", FULL_BACKUP_ID], 0).await;
    let beyond = backup(&["export-wal", &path("none"), "--to", "9/0"], 1).await;
    assert!(beyond.stderr.contains("available: 0/") && !root.join("none").exists(), "{beyond:?}");

    backup(&["keep", FULL_BACKUP_ID], 0).await;
    let kept = backup(&["retention", "-o", "json"], 0).await.json().unwrap();
    assert!(kept[0]["kept_by"].as_array().unwrap().contains(&"manual".into()), "{kept}");
    assert!(backup(&["expire", FULL_BACKUP_ID, "--yes"], 1).await.stderr.contains("--release"));
    backup(&["keep", FULL_BACKUP_ID, "--release"], 0).await;
    backup(&["expire", FULL_BACKUP_ID, "--yes"], 0).await;
    assert!(
        backup(&["expire", INCREMENTAL_BACKUP_ID, "--yes"], 1).await.stderr.contains("last good")
    );
    backup(&["expire", "--yes"], 0).await;
    let left = backup(&["list", "-o", "json"], 0).await.json().unwrap();
    assert_eq!(left[0]["backups"].as_array().map(Vec::len), Some(1), "{left}");

    // The rest uses only PostgreSQL. Without hot standby, `pg_ctl` returns before recovery has
    // finished.
    let command = format!("restore_command = 'cp {}/%f %p'", path("wal"));
    shell(
        root,
        &format!(
            "rm -r repository; tar -xf base.tar -C data; touch data/recovery.signal
             echo \"{command}\" >> data/postgresql.auto.conf"
        ),
    );
    let data = path("data");
    let postgres = |program: &str| {
        format!("runuser -u postgres -- {}", quorate_harness::postgres_program(program).display())
    };
    let (pg_ctl, ready) = (postgres("pg_ctl"), postgres("pg_isready"));
    shell(
        root,
        &format!(
            "trap '{pg_ctl} stop -s -D {data} || cat data/log' EXIT
             {pg_ctl} start -s -D {data} -l {data}/log
             timeout 120 sh -c 'until {ready} -q -h {data} -U postgres; do sleep 0.1; done'"
        ),
    );
    let checksums = read("repository/checksums.txt");
    let latest = checksums.lines().find_map(|line| line.strip_prefix("latest|")).unwrap();
    assert_eq!(restored::query(&data, CHECKSUM), latest);
}
