//! Tests of pgBackRest with a cluster: WAL archiving, base backups and reinitializing a member.

use quorate_harness::{Cluster, HEAL_TIMEOUT, Options, SUPERUSER_PASSWORD, until, write_file};

use super::wal_archive::TestArchive;

#[tokio::test(flavor = "multi_thread")]
async fn pgbackrest_backs_up_and_reinitializes_a_member() {
    let store = TestArchive::new();
    let (dir, run) = (store.dir().display(), store.run_dir());
    let tool = |file: &str| format!("pgbackrest --config={dir}/{file} --stanza=main");
    let (alone, all) = (tool("alone"), tool("all"));
    let parameters = vec![
        "archive_mode = \"on\"".to_owned(),
        format!("archive_command = \"{alone} archive-push $PWD/%p\""),
    ];
    let member = format!(
        "[backup]\n\
         command = \"export PGPASSWORD={SUPERUSER_PASSWORD}; {all} stanza-create && {all} --start-fast backup\"\n\
         restore_files_command = \"{alone} --pg1-path=$QUORATE_DATA --type=none restore\"\n\
         restore_log_command = \"{alone} --pg1-path=$QUORATE_DATA archive-get %f %p\""
    );
    let options = Options {
        nodes: 2,
        // A standby's name decides how long it waits for its turn at a backup. `d` does not wait.
        member_names: "ad",
        parameters,
        member: vec![member],
        ..Options::default()
    };
    let cluster = Cluster::prepare("pgbackrest", &options);
    let mut settings = format!(
        "[global]\nrepo1-path={}\nlock-path={}\nlog-level-file=off\ncompress-type=lz4\nrepo1-retention-full=2\n",
        store.wal().display(),
        run.display()
    );
    write_file(&store.dir().join("alone"), &settings, 0o644);
    // List all members, so that pgBackRest finds the primary from any node.
    settings += "[main]\n";
    for (nth, node) in (1..).zip(&cluster.nodes) {
        let (data, socket, port) = (node.data_dir(), node.socket_dir(), node.sql().port);
        let (data, socket) = (data.display(), socket.display());
        settings +=
            &format!("pg{nth}-path={data}\npg{nth}-socket-path={socket}\npg{nth}-port={port}\n");
    }
    write_file(&store.dir().join("all"), &settings, 0o644);
    cluster.bring_up(&options).await;
    let is_supported = until("pgBackRest has taken a backup", 2 * HEAL_TIMEOUT, || async {
        let status = cluster.hactl(&["status", "-o", "json"]).await;
        if status.stdout.contains("VersionNotSupportedError") {
            return Some(false);
        }
        assert!(!status.stdout.contains("the external backup command failed"), "{status:?}");
        status.json()?["clusters"][0]["backups"]["command_ended_unix_ms"].as_u64().map(|_| true)
    })
    .await;
    if !is_supported {
        quorate_testkit::skip_version!("the installed pgBackRest is older than this PostgreSQL");
    }

    eprintln!("-- the archived WAL continues on a new timeline");
    let old = cluster.primary().await;
    let switched = cluster.switchover(&cluster.standbys().await[0].member).await;
    assert_eq!(switched.code, 0, "{switched:?}");
    cluster.wait_healthy().await;
    let conn = cluster.superuser(cluster.primary().await.index).await;
    conn.must("CREATE TABLE goods AS SELECT generate_series(1, 1000) AS id").await;
    let last = conn.must("SELECT pg_walfile_name(pg_switch_wal())").await;
    let pending = "SELECT count(*) FROM pg_ls_archive_statusdir() WHERE name LIKE '%.ready'";
    let archived = format!("SELECT last_archived_wal >= '{last}' FROM pg_stat_archiver");
    until("all WAL is archived", HEAL_TIMEOUT, || async {
        (conn.must(&archived).await == "t" && conn.must(pending).await == "0").then_some(())
    })
    .await;
    let copied = cluster.hactl(&["reinit", &old.member, "--yes"]).await;
    assert_eq!(copied.code, 0, "{copied:?}");
    until("the history records the clone from the backup repository", HEAL_TIMEOUT, || async {
        let history = cluster.hactl(&["history", "-n", "60"]).await;
        history.stdout.contains("cloned from the backup repository").then_some(())
    })
    .await;
    cluster.wait_healthy().await;
    let conn = cluster.superuser(old.index).await;
    until("the reinitialized member has all rows", HEAL_TIMEOUT, || async {
        let rows = conn.rows("SELECT count(*) FROM goods").await.ok()?;
        (rows[0][0] == "1000").then_some(())
    })
    .await;
    let label = std::fs::read_to_string(old.data_dir().join("backup_label.old"))
        .expect("read backup_label.old");
    assert!(label.contains("pgBackRest"), "{label}");
}
