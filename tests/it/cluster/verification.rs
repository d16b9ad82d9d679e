//! Damage in repositories: `backup verify` and `backup check` find and repair it, and it does not
//! block a restore to an earlier time.

use std::os::unix::fs::FileExt as _;
use std::path::{Path, PathBuf};

use quorate_harness::{Cluster, HEAL_TIMEOUT, Options, restored, until};

/// Lists the objects of one kind in a repository, sorted by name.
fn objects(dir: &Path, kind: &str) -> Vec<PathBuf> {
    let paths =
        std::fs::read_dir(dir).expect("read the directory").flatten().map(|entry| entry.path());
    let below = |path: PathBuf| if path.is_dir() { objects(&path, kind) } else { vec![path] };
    let is_of_kind = |path: &PathBuf| path.iter().any(|part| part == kind);
    let mut all: Vec<_> = paths.flat_map(below).filter(is_of_kind).collect();
    all.sort();
    all
}

fn overwrite(object: &Path) {
    let file = std::fs::File::options().write(true).open(object).expect("open the object");
    file.write_all_at(b"damaged", 20).expect("damage the object");
}

#[tokio::test(flavor = "multi_thread")]
async fn repository_damage_is_repaired_or_avoided_by_restore() {
    let dir = restored::repository_dir();
    let [north, south] = ["site", "south"].map(|name| dir.path().join(name));
    std::fs::create_dir(&south).expect("mkdir");
    let backup = restored::backup_section(dir.path(), 0)
        .replace("[backup]", &format!("[backup]\nverify_dir = {:?}", dir.path()))
        + &format!("\n[[backup.site]]\naddress = {south:?}");
    let parameters = vec!["max_prepared_transactions = 1".to_owned()];
    let options =
        Options { nodes: 1, member: vec![backup.clone()], parameters, ..Options::default() };
    let cluster = &Cluster::start("damage_is_found", &options).await;
    let (conn, config) = (cluster.superuser(0).await, cluster.nodes[0].config());
    let config = config.to_str().expect("UTF-8");
    let on_node = async |arguments: &[&str]| {
        cluster.hactl(&[arguments, &["--config", config]].concat()).await
    };
    // Production objects and limits that would stop pg_amcheck.
    conn.must("CREATE TABLE locked (); CREATE TABLE ddl_log ()").await;
    conn.must("BEGIN; LOCK locked; PREPARE TRANSACTION 'open'").await;
    conn.must(
        "CREATE FUNCTION audit() RETURNS event_trigger LANGUAGE plpgsql AS 'BEGIN INSERT INTO ddl_log SELECT; END'; \
         CREATE EVENT TRIGGER audit ON ddl_command_end EXECUTE FUNCTION audit()",
    )
    .await;
    conn.must("ALTER DATABASE template1 SET role = pg_monitor").await;
    conn.must("ALTER DATABASE template1 SET statement_timeout = 1").await;
    conn.must("ALTER DATABASE template1 SET default_transaction_read_only = on").await;
    let taken = on_node(&["backup", "now", "--fast"]).await;
    assert_eq!(taken.code, 0, "{taken:?}");
    let refused = on_node(&["backup", "now", "--repository", "1"]).await;
    assert!(refused.code == 2 && refused.stderr.contains("writes to all"), "{refused:?}");

    eprintln!("-- the packs of the second repository are damaged");
    objects(&south, "pack").iter().for_each(|pack| overwrite(pack));
    let host = restored::restore_config(cluster, dir.path(), &backup);
    let on_host = async |arguments: &[&str]| {
        restored::isolated_hactl(&[arguments, &["--config", &host]].concat()).await
    };
    let found = on_host(&["backup", "check", "--no-repair", "-o", "json"]).await;
    let report: serde_json::Value = serde_json::from_str(&found.stdout).expect("JSON");
    let restorable = |index: usize| report[0]["repositories"][index]["restorable"].get(0).is_some();
    assert!(found.code == 1 && restorable(0) && !restorable(1), "{found:?}");
    let verified = on_node(&["backup", "verify"]).await;
    let lacks_amcheck = cluster.nodes[0].data_major() == Some(13);
    let verdict = if lacks_amcheck { "TABLES WERE NOT CHECKED" } else { "passed the test restore" };
    let has_all = [verdict, "pg_amcheck", "repaired"].iter().all(|w| verified.stdout.contains(w));
    assert!(verified.code == 0 && has_all, "{verified:?}");
    assert!(dir.path().join(format!("main.{}.trial/data", cluster.nodes[0].member)).exists());
    let list = on_host(&["backup", "list"]).await;
    assert!(list.stdout.contains("repaired"), "{list:?}");
    until("the alarm names the repository", HEAL_TIMEOUT, || async {
        let status = cluster.hactl(&["status", "-o", "json"]).await;
        status.stdout.contains(&format!("repository {}: ", south.display())).then_some(())
    })
    .await;

    eprintln!("-- WAL is damaged in the middle and at the end, in both repositories");
    let write = async |id: i64| {
        conn.must(&format!("INSERT INTO q_rows (id) VALUES ({id})")).await;
        let time = conn.must("SELECT clock_timestamp()").await;
        restored::wait_for_archive(cluster).await;
        time
    };
    let time = write(1).await;
    write(2).await;
    let before = objects(&north, "wal");
    write(3).await;
    let after = write(4).await;
    write(5).await;
    write(6).await;
    cluster.nodes[0].kill_everything().await;
    let mut wal = objects(&north, "wal");
    // Ignore partial uploads that the kill interrupted.
    wal.retain(|path| !before.contains(path) && !path.to_string_lossy().contains('#'));
    let in_south =
        |path: &Path| south.join(path.strip_prefix(&north).expect("a path inside the repository"));
    for object in [&wal[0], &wal[wal.len() - 1]] {
        std::fs::write(object, "").expect("damage the object");
        std::fs::write(in_south(object), "").expect("damage the object");
    }
    let into = dir.path().join("restored");
    let into = into.to_str().expect("UTF-8");
    let restore =
        async |more: &[&str]| on_host(&[&["restore", "--into", into], more].concat()).await;
    let done = restore(&["--time", &time, "--repository", "2"]).await;
    assert_eq!(done.code, 0, "{done:?}");
    assert_eq!(restored::rows(dir.path(), into), [1].into());
    let refused = restore(&["--time", &after]).await;
    assert!(refused.code == 1 && refused.stderr.contains("recovery window is"), "{refused:?}");
    let short = restore(&[]).await;
    assert!(
        short.code == 0 && short.stderr.contains("LOSES ALL TRANSACTIONS COMMITTED"),
        "{short:?}"
    );
    assert_eq!(restored::rows(dir.path(), into), [1, 2].into());
    let found = on_host(&["backup", "check"]).await;
    assert!(found.code == 1 && found.stdout.contains("in every repository"), "{found:?}");
    for command in ["list", "timelines"] {
        let shown = on_host(&["backup", command]).await;
        assert!(shown.code == 0 && shown.stdout.starts_with("main "), "{shown:?}");
    }
}

/// Zeroes the end of a page in a long record of a single node before its upload, and inserts row 2
/// after it. Returns a later time.
pub(super) async fn archive_damaged_wal(cluster: &Cluster, bytes: usize) -> String {
    let conn = cluster.superuser(0).await;
    // An unreachable repository is not enough: a retry may already have read the intact WAL.
    let archiver = cluster.nodes[0].backup_scheduler().expect("find the backup process");
    archiver.freeze().await;
    conn.must("SELECT pg_switch_wal()").await;
    let emit = "pg_logical_emit_message(true, 'test', repeat('x', 50000))";
    let name = conn.must(&format!("SELECT pg_walfile_name({emit})")).await;
    conn.must("INSERT INTO q_rows (id) VALUES (2)").await;
    let time = conn.must("SELECT clock_timestamp()").await;
    let path = cluster.nodes[0].data_dir().join("pg_wal").join(name);
    let segment = std::fs::File::options().write(true).open(path).expect("open the segment");
    segment.write_all_at(&vec![0; bytes], 4 * 8192 - bytes as u64).expect("damage the segment");
    archiver.thaw();
    restored::wait_for_archive(cluster).await;
    time
}

#[tokio::test(flavor = "multi_thread")]
async fn wal_that_was_damaged_before_its_upload_is_reported() {
    let dir = restored::repository_dir();
    let backup = restored::backup_section(dir.path(), 0);
    let options = Options { nodes: 1, member: vec![backup.clone()], ..Options::default() };
    let cluster = &Cluster::start("invalid_wal", &options).await;
    let (conn, config) = (cluster.superuser(0).await, cluster.nodes[0].config());
    let config = config.to_str().expect("UTF-8");
    let taken = cluster.hactl(&["backup", "now", "--fast", "--config", config]).await;
    assert_eq!(taken.code, 0, "{taken:?}");
    conn.must("INSERT INTO q_rows (id) VALUES (1)").await;
    restored::wait_for_archive(cluster).await;

    let time = archive_damaged_wal(cluster, 8192).await;
    let host = restored::restore_config(cluster, dir.path(), &backup);
    let into = dir.path().join("restored");
    let into = into.to_str().expect("UTF-8");
    let restore = ["restore", "--into", into, "--config", &host];
    let timed = restored::isolated_hactl(&[&restore[..], &["--time", &time]].concat()).await;
    let latest = restored::isolated_hactl(&restore).await;
    assert_eq!(restored::rows(dir.path(), into), [1].into());
    let verified = cluster.hactl(&["backup", "verify", "--config", config]).await;
    let all = [timed, latest, verified];
    let outcomes = all
        .each_ref()
        .map(|it| (it.code, format!("{it:?}").contains("stopped at an invalid record")));
    assert_eq!(outcomes, [(1, true), (0, true), (1, true)], "{all:#?}");
}
