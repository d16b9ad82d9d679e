//! End-to-end backup tests: after all nodes and their disks are lost, every acknowledged row is
//! restored.

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};

use quorate_harness::{Cluster, HEAL_TIMEOUT, HactlOutput, Mode, Options, restored, until};

/// The query that a test restore runs.
const VERIFY_QUERY: &str = "verify_query = \"SELECT count(*) > 0 FROM q_rows\"";

/// Corrupts the middle of every pack file in a repository.
fn corrupt_packs(dir: &Path) {
    use std::os::unix::fs::FileExt as _;
    for entry in std::fs::read_dir(dir).expect("list the directory").flatten() {
        let path = entry.path();
        if path.is_dir() {
            corrupt_packs(&path);
        } else if path.parent().is_some_and(|above| above.ends_with("pack")) {
            let file = std::fs::File::options().write(true).open(&path).expect("open a pack file");
            let middle = file.metadata().expect("stat the pack file").len() / 2;
            file.write_all_at(b"spoiled", middle).expect("overwrite part of the file");
        }
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn all_data_is_restored_after_all_nodes_are_lost() {
    let dir = restored::repository_dir();
    let repository = dir.path().join("site");
    // The operator's backup command runs as well.
    let tool = dir.path().join("tool");
    std::fs::create_dir(&tool).expect("mkdir");
    let all = std::os::unix::fs::PermissionsExt::from_mode(0o777);
    std::fs::set_permissions(&tool, all).expect("chmod");
    let backup = format!(
        "[backup]\nevery_hours = 1\n{VERIFY_QUERY}\ncommand = \"touch {}/$QUORATE_ROLE\"\n\
         [[backup.site]]\naddress = \"{}\"",
        tool.display(),
        repository.display()
    );
    let options = Options { member: vec![backup.clone()], ..Options::default() };
    let cluster = Cluster::start("restore_after_total_loss", &options).await;
    let writer = cluster.writer(Mode::Held);
    cluster.wait_for_rows(10).await;

    eprintln!("-- the daemon has a raised CPU priority, and the backup process does not");
    let node = &cluster.nodes[0];
    let scheduler =
        until("the backup process runs", HEAL_TIMEOUT, || async { node.backup_scheduler() }).await;
    // SAFETY: both calls take only integers.
    let priority_and_session = |pid: i32| unsafe {
        (libc::getpriority(libc::PRIO_PROCESS, pid as u32), libc::getsid(pid) == pid)
    };
    let raised_priority = std::thread::spawn(move || {
        quorate_host::priority::raise_daemon_thread();
        priority_and_session(0).0
    });
    assert_eq!(
        priority_and_session(node.daemon().pid()),
        (raised_priority.join().expect("join the thread"), true)
    );
    assert_eq!(priority_and_session(scheduler.pid()), (priority_and_session(0).0, true));

    eprintln!("-- a standby takes the first backup automatically");
    let file = cluster.member_nodes()[0].config();
    let file = file.to_str().expect("UTF-8");
    let list = until("a backup is listed", HEAL_TIMEOUT, || async {
        let list =
            cluster.hactl(&["backup", "list", "--config", file, "-o", "json"]).await.json()?;
        list[0]["to_unix_ms"].is_u64().then_some(list)
    })
    .await;
    assert_eq!(list[0]["backups"][0]["standby"], true, "{list}");
    until("the status shows both kinds of backup", HEAL_TIMEOUT, || async {
        let status = cluster.hactl(&["status", "-o", "json"]).await.json()?;
        let backups = &status["clusters"][0]["backups"];
        let recoverable = backups["from_unix_ms"].is_u64() && backups["until_unix_ms"].is_u64();
        let by_tool = backups["command_ended_unix_ms"].is_u64();
        (recoverable && by_tool && backups["behind_ms"].as_u64()? < 60_000).then_some(())
    })
    .await;
    assert!(tool.join("standby").exists() && !tool.join("primary").exists());

    eprintln!("-- the backup passes an automatic test restore");
    let test_restore = until("a test restore has finished", HEAL_TIMEOUT, || async {
        let list =
            cluster.hactl(&["backup", "list", "--config", file, "-o", "json"]).await.json()?;
        list[0]["trials"].get(0).cloned()
    })
    .await;
    assert!(test_restore["damage"].is_null(), "{test_restore}");
    let lacks_amcheck = cluster.nodes[0].data_major() == Some(13);
    assert_eq!(
        test_restore["checked"],
        serde_json::json!(["pg_amcheck", "verify_query"].get(usize::from(lacks_amcheck)..)),
        "{test_restore}"
    );

    eprintln!(
        "-- the repository is damaged: a test restore detects it, and the next backup fixes it"
    );
    // A test restore must not depend on this role.
    let admin = cluster.superuser(cluster.primary().await.index).await;
    admin.must("ALTER ROLE postgres NOLOGIN").await;
    corrupt_packs(&repository);
    let verify = ["backup", "verify", "--whole", "--config", file];
    let found = cluster.hactl(&verify).await;
    assert!(found.code != 0 && found.stderr.contains("failed the test restore"), "{found:?}");
    // Only the control plane's relay tells the other members this soon.
    let failed_at = quorate_backup::wal::now().0;
    until("a new backup passes its test restore", 3 * HEAL_TIMEOUT, || async {
        let verified = backup_status(&cluster).await?["verified_unix_ms"].as_u64()?;
        (verified > failed_at && !has_test_restore_alarm(&cluster).await?).then_some(())
    })
    .await;
    admin.must("ALTER ROLE postgres LOGIN").await;
    drop(admin);

    eprintln!("-- the primary's node is lost, and WAL archiving continues");
    let (first, epoch) = (cluster.primary().await, cluster.wait_healthy().await.epoch());
    first.kill_everything().await;
    cluster.wait_for_new_epoch(epoch).await;
    cluster.wait_for_rows(10).await;
    writer.stop().await;
    let expected =
        restored::checksums(&cluster.superuser(cluster.primary().await.index).await).await;
    restored::wait_for_archive(&cluster).await;

    eprintln!("-- all nodes are lost; only the repository and the secret remain");
    for node in cluster.member_nodes() {
        node.kill_everything().await;
    }
    restored::assert_restores_all_rows(&cluster, dir.path(), &backup).await;
    assert_eq!(restored_checksums(dir.path()), expected);
}

async fn backup_status(cluster: &Cluster) -> Option<serde_json::Value> {
    let status = cluster.hactl(&["status", "-o", "json"]).await.json()?;
    Some(status["clusters"][0]["backups"].clone())
}

/// Whether a failed test restore is reported. The alarm about the damaged backup itself stays until
/// that expires.
async fn has_test_restore_alarm(cluster: &Cluster) -> Option<bool> {
    let status = cluster.hactl(&["status", "-o", "json"]).await.json()?;
    let members = status["clusters"][0]["members"].as_array()?;
    let mut alarms = members.iter().filter_map(|member| member["alarms"].as_array()).flatten();
    Some(alarms.any(|alarm| alarm.to_string().contains("the test restore of backup")))
}

/// Restores into `dir/restored` where no node's files exist. `backup` is the section `[backup]`.
async fn restore_elsewhere(
    cluster: &Cluster,
    dir: &Path,
    backup: &str,
    options: &[&str],
) -> HactlOutput {
    let (file, into) = (restored::restore_config(cluster, dir, backup), dir.join("restored"));
    let restore = ["restore", "--into", into.to_str().expect("UTF-8"), "--config", &file];
    restored::isolated_hactl(&[&restore, options].concat()).await
}

fn restored_checksums(dir: &Path) -> String {
    restored::checksums_in(dir.join("restored").to_str().expect("UTF-8"))
}

/// Runs `hactl` on the primary's node.
async fn on_primary(cluster: &Cluster, arguments: &[&str]) -> HactlOutput {
    let file = cluster.primary().await.config();
    cluster.hactl(&[arguments, &["--config", file.to_str().expect("UTF-8")]].concat()).await
}

async fn take_backup(cluster: &Cluster) -> HactlOutput {
    let taken = on_primary(cluster, &["backup", "now", "--fast"]).await;
    assert_eq!(taken.code, 0, "{taken:?}");
    taken
}

/// Creates an empty tablespace directory owned by `postgres`.
fn tablespace_dir(dir: &Path, name: &str) -> String {
    let path = dir.join(name).to_str().expect("UTF-8").to_owned();
    quorate_testkit::Capability::Root.require();
    let made = std::process::Command::new("install").args(["-d", "-o", "postgres", &path]).status();
    assert!(made.expect("install").success());
    path
}

#[tokio::test(flavor = "multi_thread")]
async fn restore_to_before_a_drop_has_the_dropped_object() {
    let dir = restored::repository_dir();
    let backup = restored::backup_section(dir.path(), 0);
    let parameters = vec!["max_prepared_transactions = 1".to_owned()];
    let options =
        Options { nodes: 1, member: vec![backup.clone()], parameters, ..Options::default() };
    let cluster = &Cluster::start("before_a_drop", &options).await;
    let (conn, dropper) = (cluster.superuser(0).await, cluster.superuser(0).await);
    let location = tablespace_dir(dir.path(), "one");
    conn.must(&format!("CREATE TABLESPACE one LOCATION '{location}'")).await;
    conn.must("CREATE DATABASE shop").await;
    take_backup(cluster).await;
    conn.must("INSERT INTO q_rows (id) VALUES (1)").await;
    let time = conn.must("SELECT clock_timestamp()").await;
    conn.must("DROP TABLESPACE one").await;

    // The commit record has every array that can precede the transaction ID.
    conn.must("BEGIN; SAVEPOINT s; CREATE TABLE gone (); DROP TABLE gone; PREPARE TRANSACTION 'p'")
        .await;
    let prepared = conn.must("SELECT transaction FROM pg_prepared_xacts").await;

    // DROP DATABASE waits for a checkpoint. Meanwhile a client commits, in the next WAL segment.
    let pid =
        conn.must("SELECT pid FROM pg_stat_activity WHERE backend_type = 'checkpointer'").await;
    let signal = |name| format!("COPY (SELECT WHERE false) TO PROGRAM 'kill -{name} {pid}'");
    conn.must(&signal("STOP")).await;
    let (_, xid) = tokio::join!(dropper.must("DROP DATABASE shop"), async {
        let xid = until("the drop has begun", HEAL_TIMEOUT, || async {
            let xid = conn.must("SELECT xmax FROM pg_database WHERE datname = 'shop'").await;
            (xid != "0").then_some(xid)
        })
        .await;
        conn.must("SELECT pg_switch_wal()").await;
        conn.must("INSERT INTO q_rows (id) VALUES (2)").await;
        conn.must("COMMIT PREPARED 'p'").await;
        conn.must(&signal("CONT")).await;
        xid
    });
    restored::wait_for_archive(cluster).await;

    let data = dir.path().join("restored");
    let restore = async |target: &[&str], sql: &str| {
        let done = restore_elsewhere(cluster, dir.path(), &backup, target).await;
        assert_eq!(done.code, 0, "{target:?}: {done:?}");
        (restored::query(data.to_str().expect("UTF-8"), sql), done.stderr)
    };
    let fill = "CREATE TABLE t TABLESPACE one AS TABLE q_rows; SELECT max(id) FROM t";
    assert_eq!(restore(&["--time", &time], fill).await.0, "1");
    let is_intact = "SELECT datconnlimit = -1 AND pg_database_size(oid) > 0 FROM pg_database \
                     WHERE datname = 'shop'";
    let target = ["--xid", &xid, "--before", "--target-action", "pause"];
    let (found, notes) = restore(&target, is_intact).await;
    assert!(found == "t" && notes.contains("are NOT restored"), "{found}: {notes}");
    assert_eq!(restore(&["--xid", &prepared], is_intact).await.0, "t");

    let (config, wal) =
        (restored::restore_config(cluster, dir.path(), &backup), dir.path().join("wal"));
    let export = ["backup", "export-wal", wal.to_str().expect("UTF-8"), "--config", &config];
    let exported = restored::isolated_hactl(&export).await;
    assert!(exported.stderr.contains(&format!("transaction {xid} drops")), "{exported:?}");

    eprintln!("-- the node's commands ignore an earlier cluster of this name with another key");
    let repositories = quorate_backup::Repositories::directory(&dir.path().join("site"));
    let earlier = repositories.expect("open the repository").with_prefix("main/1");
    quorate_backup::Keys::open(&earlier, &[b"another secret"]).await.expect("create a key");
    for command in ["list", "key", "check", "retention", "timelines"] {
        let output = on_primary(cluster, &["backup", command]).await;
        assert_eq!(output.code, 0, "{command}: {output:?}");
    }
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow: make test-slow"]
async fn restore_inside_a_drop_that_precedes_its_backup_is_not_silent() {
    let dir = restored::repository_dir();
    let backup = restored::backup_section(dir.path(), 0);
    let options = Options { nodes: 1, member: vec![backup.clone()], ..Options::default() };
    let cluster = &Cluster::start("inside_a_drop", &options).await;
    let (conn, dropper) = (cluster.superuser(0).await, cluster.superuser(0).await);
    conn.must("CREATE DATABASE shop").await;
    // The first two steps of DROP DATABASE.
    dropper.must("UPDATE pg_database SET datconnlimit = -2 WHERE datname = 'shop'").await;
    dropper.must("BEGIN; DELETE FROM pg_database WHERE datname = 'shop'").await;
    take_backup(cluster).await;
    let xid = conn.must("INSERT INTO q_rows (id) VALUES (1) RETURNING xmin").await;
    restored::wait_for_archive(cluster).await;
    for (action, succeeds) in [("pause", false), ("promote", true)] {
        let target = ["--xid", &xid, "--target-action", action];
        let done = restore_elsewhere(cluster, dir.path(), &backup, &target).await;
        assert!(done.stderr.contains("\"shop\" is NOT restored"), "{done:?}");
        assert_eq!(done.code == 0, succeeds, "{done:?}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn restore_reaches_every_target_kind_and_spares_member_files() {
    let dir = restored::repository_dir();
    let backup = restored::backup_section(dir.path(), 0);
    let member = vec![backup.clone()];
    // One member only, because a tablespace has the same path on all members.
    let options = Options { nodes: 1, member, ..Options::default() };
    let cluster = &Cluster::start("every_kind_of_target", &options).await;
    let conn = cluster.superuser(0).await;
    conn.must(&format!("CREATE TABLESPACE one LOCATION '{}'", tablespace_dir(dir.path(), "one")))
        .await;
    conn.must("ALTER TABLE q_rows SET TABLESPACE one").await;
    take_backup(cluster).await;
    let write = async |id: i64| {
        let xid = conn.must(&format!("INSERT INTO q_rows (id) VALUES ({id}) RETURNING xmin")).await;
        (xid, restored::checksums(&conn).await)
    };
    let (_, one) = write(1).await;
    let lsn = conn.must("SELECT pg_current_wal_insert_lsn()").await;
    let (_, two) = write(2).await;
    let (xid, three) = write(3).await;
    let (_, four) = write(4).await;

    let [into, below] = ["restored", "spaces"].map(|name| dir.path().join(name));
    let (into, below) = (into.to_str().expect("UTF-8"), below.to_str().expect("UTF-8"));
    let refused = on_primary(cluster, &["restore", "--into", into]).await;
    assert!(refused.code == 1 && refused.stderr.contains("--tablespaces"), "{refused:?}");
    let restore = async |target: &[&str]| {
        on_primary(
            cluster,
            &[&["restore", "--into", into, "--tablespaces", below], target].concat(),
        )
        .await
    };
    let reaches = async |target: &[&str], expected: &str| {
        let options = [&["--tablespaces", below], target].concat();
        let done = restore_elsewhere(cluster, dir.path(), &backup, &options).await;
        assert_eq!(done.code, 0, "{target:?}: {done:?}");
        assert_eq!(restored_checksums(dir.path()), expected, "{target:?}");
    };
    restored::wait_for_archive(cluster).await;
    reaches(&["--lsn", &lsn, "--before"], &one).await;
    // The next restore finds links to a directory of root in place of its files and directories.
    let private = dir.path().join("private");
    std::fs::create_dir(&private).expect("mkdir");
    let mut log = crate::file_access::AccessLog::new(&private);
    for name in ["base", "pg_xact", "backup_label", "postgresql.auto.conf", "recovery.signal"] {
        let link = std::path::Path::new(into).join(name);
        quorate_postgres::data_dir::external_dirs::remove_any(&link).expect("remove");
        let target =
            if ["base", "pg_xact"].contains(&name) { private.clone() } else { private.join(name) };
        crate::file_access::link_as_postgres(&target, &link);
    }
    reaches(&["--xid", &xid, "--before"], &two).await;
    assert!(log.take().is_empty(), "the restore followed a link");
    reaches(&["--xid", &xid], &three).await;

    eprintln!("-- a restore on the node of an idle cluster triggers archiving of the latest WAL");
    let idle = conn.must("SELECT clock_timestamp()").await;
    let end = conn.must("SELECT pg_current_wal_flush_lsn()").await;
    for target in [["--time", &idle, "--dry-run"], ["--lsn", &end, "--dry-run"]] {
        until("a dry run reaches the current recovery target", HEAL_TIMEOUT, || async {
            (restore(&target).await.code == 0).then_some(())
        })
        .await;
    }
    reaches(&["--time", &idle], &four).await;

    eprintln!("-- the status follows a test restore that fails, and one that passes");
    let verify = ["backup", "verify", "--whole"];
    corrupt_packs(&dir.path().join("site"));
    let failed = on_primary(cluster, &verify).await;
    assert_eq!(failed.code, 1, "{failed:?}");
    until("the alarm is raised", HEAL_TIMEOUT, || async {
        has_test_restore_alarm(cluster).await?.then_some(())
    })
    .await;
    take_backup(cluster).await;
    let passed = on_primary(cluster, &verify).await;
    assert_eq!(passed.code, 0, "{passed:?}");
    until("the backup is verified", HEAL_TIMEOUT, || async {
        let is_verified = backup_status(cluster).await?["verified_unix_ms"].is_u64();
        (is_verified && !has_test_restore_alarm(cluster).await?).then_some(())
    })
    .await;

    eprintln!("-- the WAL creates a tablespace in a directory that the member uses");
    conn.must(&format!("CREATE TABLESPACE two LOCATION '{}'", tablespace_dir(dir.path(), "two")))
        .await;
    conn.must("CREATE TABLE late WITH (autovacuum_enabled = off) TABLESPACE two AS SELECT generate_series(1, 10000)").await;
    restored::wait_for_archive(cluster).await;
    let refused = restore(&[]).await;
    assert!(refused.code == 1 && refused.stderr.contains("another server uses"), "{refused:?}");
    let (node, config) = (&cluster.nodes[0], cluster.nodes[0].config());
    node.stop().await;
    let config = config.to_str().expect("UTF-8");
    let beside = ["restore", "--into", into, "--tablespaces", below, "--config", config];
    let refused = cluster.hactl(&beside).await;
    assert!(refused.code == 1 && refused.stderr.contains("another server uses"), "{refused:?}");
    node.start();
    cluster.wait_healthy().await;
    let conn = cluster.superuser(0).await;

    eprintln!("-- a damaged page is reported");
    conn.must("CHECKPOINT").await;
    let file = conn.must("SELECT pg_relation_filepath('late')").await;
    let table = std::fs::File::options().write(true).open(cluster.nodes[0].data_dir().join(&file));
    std::os::unix::fs::FileExt::write_all_at(
        &table.expect("open the table's file"),
        b"spoiled",
        8192 + 4000,
    )
    .expect("overwrite part of the file");
    let page = format!("page 1 of {file}");
    let taken = take_backup(cluster).await;
    assert!(taken.stderr.contains(&page), "{taken:?}");
    let list = on_primary(cluster, &["backup", "list"]).await;
    assert!(list.stdout.contains("DAMAGED") && list.stdout.contains(&page), "{list:?}");
}

/// Replay replaces the link to such a tablespace with one to its original location.
#[tokio::test(flavor = "multi_thread")]
async fn restore_spares_a_tablespace_that_was_created_as_its_backup_began() {
    let dir = restored::repository_dir();
    let member = vec![restored::backup_section(dir.path(), 0)];
    let parameters = vec!["log_checkpoints = true".to_owned()];
    let options = Options { nodes: 1, member, parameters, ..Options::default() };
    let cluster = &Cluster::start("tablespace_in_backup", &options).await;
    let conn = cluster.superuser(0).await;
    conn.must("CREATE TABLE dirty AS SELECT generate_series(1, 100000)").await;
    let create = async {
        until("the backup's checkpoint has begun", HEAL_TIMEOUT, || async {
            cluster.nodes[0]
                .postgres_log()
                .contains("checkpoint starting: force wait")
                .then_some(())
        })
        .await;
        let location = tablespace_dir(dir.path(), "one");
        conn.must(&format!("CREATE TABLESPACE one LOCATION '{location}'")).await;
        conn.must("CREATE TABLE late TABLESPACE one AS SELECT 'old' AS state").await;
        cluster.must(&["config", "set", "checkpoint_completion_target=0", "--yes"]).await;
    };
    let (taken, ()) = tokio::join!(on_primary(cluster, &["backup", "now"]), create);
    assert_eq!(taken.code, 0, "{taken:?}");
    let lsn = conn.must("SELECT pg_current_wal_insert_lsn()").await;
    conn.must("UPDATE late SET state = 'new'").await;
    conn.must("CHECKPOINT").await;
    restored::wait_for_archive(cluster).await;
    let file = conn.must("SELECT pg_relation_filepath('late')").await;
    let read = || std::fs::read(cluster.nodes[0].data_dir().join(&file)).expect("read the table");
    let before = read();

    let [into, below] = ["restored", "spaces"].map(|name| dir.path().join(name));
    let (into, below) = (into.to_str().expect("UTF-8"), below.to_str().expect("UTF-8"));
    let restore = ["restore", "--into", into, "--tablespaces", below, "--lsn", &lsn, "--before"];
    let refused = on_primary(cluster, &restore).await;
    assert!(read() == before, "the restore has changed the member's table");
    assert!(refused.code == 1 && refused.stderr.contains("another server uses"), "{refused:?}");

    eprintln!("-- the location is free once the member has dropped the tablespace");
    conn.must("DROP TABLE late").await;
    conn.must("DROP TABLESPACE one").await;
    let done = on_primary(cluster, &restore).await;
    assert_eq!(done.code, 0, "{done:?}");
}

#[tokio::test(flavor = "multi_thread")]
async fn unreachable_repository_retains_wal_only_up_to_the_limit() {
    let dir = restored::repository_dir();
    let backup =
        restored::backup_section(dir.path(), 24).replacen("\n", "\nlog_bytes_max = 67108864\n", 1);
    let parameters = ["wal_keep_size = 0", "min_wal_size = 32", "max_wal_size = 32"];
    let parameters = parameters.map(str::to_owned).into();
    let options =
        Options { nodes: 1, member: vec![backup.clone()], parameters, ..Options::default() };
    let cluster = &Cluster::start("log_bytes_max", &options).await;
    let conn = cluster.superuser(0).await;
    // So little WAL is retained by default that a checkpoint before the slot exists would remove
    // WAL that the first backup needs.
    until("the archive's replication slot exists", HEAL_TIMEOUT, || async {
        let query =
            "SELECT count(*) FROM pg_replication_slots WHERE slot_name = 'quorate__archive'";
        (conn.must(query).await == "1").then_some(())
    })
    .await;
    take_backup(cluster).await;
    conn.must("INSERT INTO q_rows (id) VALUES (-2)").await;
    let between = conn.must("SELECT pg_current_wal_insert_lsn()").await;
    let at_between = restored::checksums(&conn).await;
    conn.must("INSERT INTO q_rows (id) VALUES (-1)").await;
    let before_gap = restored::checksums(&conn).await;
    restored::wait_for_archive(cluster).await;
    let has_alarm = async || {
        let status = cluster.hactl(&["status", "-o", "json"]).await;
        status.stdout.contains("could not access the directory")
    };

    let (repository, away) = (dir.path().join("site"), dir.path().join("away"));
    std::fs::rename(&repository, &away).expect("rename");
    let mut segments = Vec::new();
    // The archiver may have read the current segment already, so it must not contain a row.
    conn.must("SELECT pg_switch_wal()").await;
    for id in 1..=8 {
        conn.must(&format!("INSERT INTO q_rows (id) VALUES ({id})")).await;
        segments.push(conn.must("SELECT pg_walfile_name(pg_switch_wal())").await);
    }
    until("the alarm is raised", HEAL_TIMEOUT, || async { has_alarm().await.then_some(()) }).await;
    let wal = cluster.nodes[0].data_dir().join("pg_wal");
    until("WAL beyond the limit is removed", HEAL_TIMEOUT, || async {
        conn.must("CHECKPOINT").await;
        (!wal.join(&segments[1]).exists()).then_some(())
    })
    .await;
    assert!(wal.join(&segments[6]).exists(), "WAL within the limit must be retained");

    eprintln!("-- the repository is reachable again, and a new backup is taken after the WAL gap");
    let back = conn.must("SELECT floor(extract(epoch FROM clock_timestamp()) * 1000)").await;
    let back: u64 = back.parse().expect("parse the timestamp");
    std::fs::rename(&away, &repository).expect("rename");
    until("the cluster is recoverable again", 2 * HEAL_TIMEOUT, || async {
        let from = backup_status(cluster).await?["from_unix_ms"].as_u64()?;
        (from > back && !has_alarm().await).then_some(())
    })
    .await;
    let all = (1..=8).chain([-2, -1]).collect();
    assert_eq!(restored::restore(cluster, dir.path(), &backup).await, all);
    assert_eq!(restored_checksums(dir.path()), restored::checksums(&conn).await);

    eprintln!("-- recovery targets before the WAL gap are still reachable");
    let list = on_primary(cluster, &["backup", "list", "-o", "json"]).await;
    let list = list.json().expect("JSON");
    assert!(list[0]["before_gaps"][0]["to_unix_ms"].is_u64(), "{list}");
    let first = list[0]["backups"][0]["id"].as_str().expect("a backup ID");
    let restore =
        async |target: &[&str]| restore_elsewhere(cluster, dir.path(), &backup, target).await;
    let done = restore(&["--lsn", &between, "--before"]).await;
    assert_eq!(done.code, 0, "{done:?}");
    assert_eq!(restored_checksums(dir.path()), at_between);
    let done = restore(&["--backup", first]).await;
    assert!(done.code == 0 && done.stderr.contains("has a gap"), "{done:?}");
    assert_eq!(restored_checksums(dir.path()), before_gap);
    let lost = conn.must("SELECT xmin FROM q_rows WHERE id = 2").await;
    let refused = restore(&["--xid", &lost]).await;
    assert!(refused.code == 1 && refused.stderr.contains("may contain the target"), "{refused:?}");
}

/// Returns the names of a repository's objects in directories of this kind.
fn objects(repository: &Path, below: &Path, kind: &str) -> BTreeSet<PathBuf> {
    let of = |name: PathBuf| match repository.join(&name).is_dir() {
        true => objects(repository, &name, kind),
        false => [name].into(),
    };
    let entries = std::fs::read_dir(repository.join(below)).into_iter().flatten().flatten();
    let mut all: BTreeSet<_> = entries.flat_map(|e| of(below.join(e.file_name()))).collect();
    all.retain(|name| name.iter().any(|part| part == kind));
    all
}

#[tokio::test(flavor = "multi_thread")]
async fn repository_catches_up_and_older_backup_replaces_a_damaged_one() {
    let dir = restored::repository_dir();
    let [north, south, away] = ["site", "south", "away"].map(|name| dir.path().join(name));
    std::fs::create_dir(&south).expect("mkdir");
    let second = format!("\n[[backup.site]]\naddress = {south:?}");
    let backup = restored::backup_section(dir.path(), 0) + &second;
    let options = Options { nodes: 1, member: vec![backup.clone()], ..Options::default() };
    let cluster = &Cluster::start("two_repositories", &options).await;
    let conn = cluster.superuser(0).await;
    restored::wait_for_archive(cluster).await;

    eprintln!("-- one repository is unreachable for the whole of a backup");
    std::fs::rename(&south, &away).expect("rename");
    conn.must("INSERT INTO q_rows (id) VALUES (1)").await;
    take_backup(cluster).await;
    restored::wait_for_archive(cluster).await;
    std::fs::rename(&away, &south).expect("rename");
    let objects = |repository, kind| objects(repository, Path::new(""), kind);
    let has_all = || async {
        let has = |kind| objects(&north, kind).is_subset(&objects(&south, kind));
        ["wal", "pack", "backup"].into_iter().all(has).then_some(())
    };
    until("the second repository has caught up", 2 * HEAL_TIMEOUT, has_all).await;
    let first = objects(&south, "pack");
    conn.must("INSERT INTO q_rows (id) VALUES (2)").await;
    take_backup(cluster).await;
    conn.must("INSERT INTO q_rows (id) VALUES (3)").await;
    restored::wait_for_archive(cluster).await;
    until("both repositories have all objects", HEAL_TIMEOUT, has_all).await;

    eprintln!("-- the first repository is lost, and so are the pack files of the newest backup");
    std::fs::rename(&north, &away).expect("rename");
    for new in objects(&south, "pack").difference(&first) {
        std::fs::remove_file(south.join(new)).expect("remove a pack file");
    }
    let refused = restore_elsewhere(cluster, dir.path(), &backup, &[]).await;
    let (_, older) = refused.stderr.split_once("add --backup ").unwrap_or_default();
    let older = older.split_whitespace().next().unwrap_or_else(|| panic!("{refused:?}"));
    let done = restore_elsewhere(cluster, dir.path(), &backup, &["--backup", older]).await;
    assert_eq!(done.code, 0, "{done:?}");
    assert_eq!(restored_checksums(dir.path()), restored::checksums(&conn).await);
}
