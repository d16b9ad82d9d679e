//! Tests of `hactl restore --into` on a machine without the node. The result is a standalone server
//! that can be adopted.

use std::path::Path;

use quorate_harness::{
    Cluster, HEAL_TIMEOUT, Options, SUPERUSER_PASSWORD, hactl_bin, postgres_program, restored,
    until,
};
use serde_json::Value;

use super::documented_restore::{read_manual, shell_blocks};

/// Runs a script where no node's files exist, and returns its output.
fn shell(script: &str) -> String {
    let output = restored::isolated_command("bash").args(["-ec", script]).output().expect("bash");
    assert!(output.status.success(), "{script}\n{output:?}");
    String::from_utf8_lossy(&output.stdout).trim().to_owned()
}

/// Runs `sql` in a restored server, with the commands that `hactl` printed.
fn query_as_printed(restored: &Value, sql: &str) -> String {
    let [start, connect, stop] = ["start_command", "connect_command", "stop_command"]
        .map(|name| restored[name].as_str().expect(name));
    shell(&format!("{start} -s; trap \"{stop} -s\" EXIT; {connect} -XqAtc \"{sql}\""))
}

#[tokio::test(flavor = "multi_thread")]
async fn a_restore_on_another_machine_is_a_standalone_server() {
    let dir = restored::repository_dir();
    let backup = restored::backup_section(dir.path(), 0);
    let parameters = vec!["track_commit_timestamp = \"on\"".to_owned()];
    let options =
        Options { nodes: 1, member: vec![backup.clone()], parameters, ..Options::default() };
    let cluster = &Cluster::start("a_standalone_server", &options).await;
    let node = &cluster.nodes[0];
    let conn = cluster.superuser(0).await;
    conn.must("CREATE TABLE orders AS SELECT generate_series(1, 1000) AS id").await;
    conn.must("ALTER SYSTEM SET archive_command = 'false'").await;
    // A library that the other machine does not have.
    let library = cluster.dir().join("library.so");
    let modules = shell(&format!("{} --pkglibdir", postgres_program("pg_config").display()));
    std::fs::copy(Path::new(&modules).join("auto_explain.so"), &library)
        .expect("copy auto_explain.so");
    conn.must(&format!("ALTER SYSTEM SET shared_preload_libraries = '{}'", library.display()))
        .await;
    let config = node.config();
    let now = ["backup", "now", "--fast", "--config", config.to_str().expect("UTF-8")];
    cluster.must(&now).await;

    eprintln!("-- limits are raised after the base backup");
    let limits = ["max_prepared_transactions=10", "max_locks_per_transaction=100"];
    let set = cluster.hactl(&[&["config", "set", "--yes"][..], &limits].concat()).await;
    assert_eq!(set.code, 0, "{set:?}");
    until("the member's configuration has the new limits", HEAL_TIMEOUT, || async {
        let query =
            "SELECT count(*) FROM pg_file_settings WHERE name = 'max_prepared_transactions'";
        (conn.must(query).await != "0").then_some(())
    })
    .await;
    node.stop().await;
    node.start();
    cluster.wait_healthy().await;
    let conn = cluster.superuser(0).await;
    let commit = async |sql: &str| {
        let xid = conn.must(&format!("{sql} RETURNING xmin")).await;
        let time = conn.must(&format!("SELECT pg_xact_commit_timestamp('{xid}')")).await;
        (time, restored::checksums(&conn).await)
    };
    let (first, first_sums) = commit("INSERT INTO orders VALUES (-1)").await;
    conn.must("BEGIN; INSERT INTO q_rows (id) VALUES (1); PREPARE TRANSACTION 'open'").await;
    let (second, second_sums) = commit("INSERT INTO orders VALUES (-2)").await;
    conn.must("DELETE FROM orders WHERE id > 10").await;
    let last_sums = restored::checksums(&conn).await;
    restored::wait_for_archive(cluster).await;

    let file = restored::restore_config(cluster, dir.path(), &backup);
    let into = dir.path().join("restored");
    let data = into.to_str().expect("UTF-8");
    let attempt = async |more: &[&str]| {
        let command = ["restore", "--into", data, "--config", &file, "-o", "json"];
        restored::isolated_hactl(&[&command[..], more].concat()).await
    };
    let restore = async |more: &[&str]| {
        let done = attempt(&[more, &["--set", "shared_preload_libraries="]].concat()).await;
        assert_eq!(done.code, 0, "{more:?}: {done:?}");
        (done.json().expect("JSON"), done.stderr.contains("continuing"))
    };
    let refused = attempt(&["--set", "work_mem=much"]).await;
    assert!(
        refused.code == 2 && refused.stderr.contains("work_mem") && !into.exists(),
        "{refused:?}"
    );
    let refused = attempt(&[]).await;
    assert!(refused.code == 1 && refused.stderr.contains("--set shared_preload"), "{refused:?}");

    eprintln!("-- recovery pauses at the exact time of a commit, continues, and promotes");
    let (printed, _) = restore(&["--time", &first, "--target-action", "pause"]).await;
    assert_eq!(
        query_as_printed(&printed, "SELECT pg_is_in_recovery(), min(id) FROM orders"),
        "t|-1"
    );
    assert_eq!(restored::checksums_in(data), first_sums);
    assert!(
        restore(&["--target-action", "pause"]).await.1,
        "a restore to a later target must continue the paused recovery"
    );
    assert_eq!(restored::checksums_in(data), last_sums);
    assert!(
        !restore(&["--time", &second, "--target-action", "pause"]).await.1,
        "a restore to an earlier target must start from the base backup"
    );
    let (printed, is_continued) = restore(&["--time", &second]).await;
    assert!(is_continued);
    assert_eq!(restored::checksums_in(data), second_sums);
    let query = "COMMIT PREPARED 'open'";
    assert_eq!(query_as_printed(&printed, query), "");
    let query = "SELECT string_agg(setting, ',' ORDER BY name) FROM pg_settings WHERE name IN ('archive_mode', \
               'huge_pages', 'listen_addresses', 'max_locks_per_transaction', 'max_logical_replication_workers')";
    assert_eq!(query_as_printed(&printed, query), "off,off,,100,0");
    let query = "SELECT count(*) FROM pg_hba_file_rules WHERE auth_method = 'reject' \
                 AND user_name @> '{quorate_agent,quorate_replication,quorate_rewind}'";
    assert_eq!(query_as_printed(&printed, query), "2");
    let (old, host) = (node.state_dir(), &node.host);
    assert_eq!(
        shell(&format!("grep -lF -e {} -e {host} {data}/*.conf || true", old.display())),
        ""
    );

    eprintln!("-- one table is restored as in the manual, with higher limits than in the backup");
    let manual = read_manual("backup.md");
    let recipe = shell_blocks(&manual, "## Restore one table").remove(0).1.join("\n");
    let bin = postgres_program("psql");
    let recipe = recipe
        .replace("/var/lib/quorate", dir.path().to_str().expect("UTF-8"))
        .replace(
            "/usr/lib/postgresql/15/bin",
            bin.parent().and_then(Path::to_str).expect("a UTF-8 parent directory"),
        )
        .replace("2026-12-01 12:00:00+00", &second)
        .replace(
            "hactl restore",
            &format!(
                "hactl restore --config {file} --bin-dir $bin --set shared_preload_libraries="
            ),
        )
        .replace("hactl psql", "hactl psql -U postgres")
        .replace("hactl ", &format!("{} -c main -e {} ", hactl_bin(), node.api()));
    shell(&format!(
        "cd {}; export PGPASSWORD={SUPERUSER_PASSWORD}\n{recipe}",
        dir.path().display()
    ));
    assert_eq!(restored::checksums(&conn).await, second_sums);
}

#[tokio::test(flavor = "multi_thread")]
async fn data_incompatible_with_default_parameters_is_adopted() {
    quorate_testkit::Capability::Root.require();
    let member = vec!["adopt = true".to_owned()];
    let cluster =
        Cluster::prepare("large_segments", &Options { nodes: 1, member, ..Options::default() });
    let node = &cluster.nodes[0];
    let dir = restored::repository_dir();
    let made = dir.path().join("data");
    let data = made.to_str().expect("UTF-8");
    shell(&format!(
        "install -d -o postgres {data}; runuser -u postgres -- {} -N --wal-segsize=64 -U postgres -D {data}
         printf '%s\\n' \"listen_addresses = ''\" \"unix_socket_directories = '.'\" 'track_commit_timestamp = on' \
         'max_replication_slots = 40' >> {data}/postgresql.conf
         printf 'host all all %s.0.0.0/8 scram-sha-256\\n' 127 10 >> {data}/pg_hba.conf",
        postgres_program("initdb").display()
    ));
    let committed = "SELECT pg_xact_commit_timestamp(xmin) IS NOT NULL FROM goods";
    let slots =
        "SELECT pg_create_physical_replication_slot('s' || i) FROM generate_series(1, 35) i";
    restored::query(data, &format!("CREATE TABLE goods AS SELECT 1 AS id; {slots}"));
    std::fs::create_dir(node.state_dir()).expect("mkdir");
    std::fs::rename(&made, node.data_dir()).expect("rename");
    node.start();
    cluster.leader_status().await;
    cluster.must(&["cluster", "adopt", "--yes"]).await;
    cluster.wait_healthy().await;
    let conn = cluster.superuser(0).await;
    assert_eq!(conn.must("SHOW wal_segment_size").await, "64MB");
    assert_eq!(conn.must(committed).await, "t");

    // The default of 80 MB is less than two segments, and would keep the server from starting.
    cluster.must(&["config", "set", "--unset", "min_wal_size", "--yes"]).await;
    until("the floor applies", HEAL_TIMEOUT, || async {
        (conn.must("SHOW min_wal_size").await == "128MB").then_some(())
    })
    .await;
}
