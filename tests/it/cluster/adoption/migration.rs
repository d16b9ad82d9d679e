//! Tests of migrating from Patroni and repmgr as described in `docs/migrate.md`, and of rolling
//! back.
//!
//! The data directories mimic what Patroni 4.1 and repmgr 5.3 leave with PostgreSQL 15. Only the
//! slow test runs Patroni: the others perform the tools' actions.

use std::fs;
use std::path::Path;
use std::process::Command;
use std::time::Instant;

use quorate_harness::config::write_file;
use quorate_harness::{APP_PASSWORD, APP_USER, Cluster, HEAL_TIMEOUT, Mode, Node, Options, until};

use super::unmanaged::{CLUSTER_RULES, UnmanagedServer, path, postgres};
use super::{adoption_options, dry_run, wait_for_goods};

/// Returns options with a lease that outlasts a stall, because these tests need `a` as the primary.
fn options() -> Options {
    adoption_options(3)
}

/// Writes a file owned by the `postgres` user.
pub(super) fn write_as_postgres(dir: &Path, name: &str, text: &str) {
    write_file(&dir.join(name), text, 0o600);
    let owned = Command::new("chown").arg("postgres:postgres").arg(dir.join(name)).status();
    assert!(owned.expect("chown").success());
}

pub(super) fn append_as_postgres(dir: &Path, name: &str, text: &str) {
    let before = fs::read_to_string(dir.join(name)).expect("read a configuration file");
    write_as_postgres(dir, name, &format!("{before}{text}"));
}

/// Creates a host-specific certificate in the data directory.
fn create_certificate(dir: &Path, name: &str) {
    let subject = format!("/CN={name}");
    let mut command = Command::new("openssl");
    command.args(["req", "-x509", "-newkey", "rsa:2048", "-nodes", "-days", "2", "-subj"]);
    command.args([&subject, "-keyout"]).arg(dir.join("server.key"));
    let made = command.arg("-out").arg(dir.join("server.crt")).output().expect("openssl");
    assert!(made.status.success(), "{made:?}");
    for file in ["server.key", "server.crt"] {
        let text = fs::read_to_string(dir.join(file)).expect("read the openssl output file");
        write_as_postgres(dir, file, &text);
    }
}

fn certificate(node: &Node) -> String {
    fs::read_to_string(node.data_dir().join("server.crt")).expect("read server.crt")
}

/// Clones the primary with `pg_basebackup`, passing the extra arguments in `more`.
fn clone_with_basebackup<'a>(
    cluster: &Cluster,
    node: &'a Node,
    primary: &UnmanagedServer<'_>,
    more: &[&str],
) -> UnmanagedServer<'a> {
    let standby = UnmanagedServer::prepare_dirs(cluster, node);
    let into = node.data_dir();
    let from = ["-h", &primary.socket, "-p", "5433", "-D", path(&into), "-X", "stream"];
    postgres("pg_basebackup", &[&from[..], &["-c", "fast"], more].concat());
    write_as_postgres(&into, "standby.signal", "");
    standby
}

/// Returns `t` if a client connection to this member uses TLS.
fn uses_tls(node: &Node) -> String {
    let sql = node.sql();
    let to = format!(
        "host={} port={} user={APP_USER} password={APP_PASSWORD} dbname=postgres sslmode=require",
        sql.host, sql.port
    );
    let query = "SELECT ssl FROM pg_stat_ssl WHERE pid = pg_backend_pid()";
    postgres("psql", &[&to, "-qAtc", query]).trim().to_owned()
}

/// Adopts the stopped data with `a` as primary, following the manual.
async fn adopt(cluster: &Cluster, expected: &[&str]) {
    let dry = cluster.must(&["cluster", "adopt", "--dry-run"]).await;
    for text in expected {
        assert!(dry.stdout.contains(text), "{text}: {}", dry.stdout);
    }
    let output = cluster.hactl(&["cluster", "adopt", "-y"]).await;
    assert_eq!(output.code, 0, "{output:?}");
    let status = cluster.wait_healthy().await;
    assert_eq!(status.primary().as_deref(), Some("a"));
    let stdout = cluster.hactl(&["status"]).await.stdout;
    eprintln!("{stdout}");
    // The tests configure fewer connections than these servers had, which raises its own alarm.
    for alarm in ["settings-changed", "next-start"] {
        assert!(!stdout.contains(alarm), "{stdout}");
    }
    cluster.prepare_database().await;
    // The application can log in to a standby only once that has replayed the role's creation.
    let role = format!("SELECT count(*) FROM pg_roles WHERE rolname = '{APP_USER}'");
    for node in &cluster.nodes {
        cluster.wait_for_result(node, &role, "1").await;
    }
}

/// Switches over and back under write load.
async fn switch_over(cluster: &Cluster) {
    let since = Instant::now();
    let writers = vec![cluster.writer(Mode::Fresh)];
    for to in ["b", "a"] {
        cluster.wait_for_rows(10).await;
        let output = cluster.switchover(to).await;
        assert_eq!(output.code, 0, "{output:?}");
        cluster.wait_healthy().await;
    }
    cluster.verify_rows(writers, since).await;
}

/// Rolls back the adoption. With the primary on its original node, stops everything without a
/// failover and starts the old servers with their original configuration.
async fn roll_back(
    cluster: &Cluster,
    primary: &UnmanagedServer<'_>,
    standby: &UnmanagedServer<'_>,
    slot: &str,
) {
    let paused = cluster.hactl(&["pause", "--yes"]).await;
    assert_eq!(paused.code, 0, "{paused:?}");
    let [a, b, c] = &cluster.nodes[..] else { panic!("three nodes") };
    // Stop the primary first, so that the standby receives its last record.
    a.stop().await;
    tokio::join!(b.stop(), c.stop());
    for node in [a, b] {
        let member = format!("member/main.{}/adopted/undo.sh", node.member);
        let undone = Command::new("sh")
            .arg(node.state_dir().join(member))
            .arg("--force")
            .output()
            .expect("sh");
        assert!(undone.status.success(), "{undone:?}");
    }
    primary.start();
    let slots = "SELECT pg_drop_replication_slot(slot_name) FROM pg_replication_slots
                 WHERE slot_name LIKE 'quorate%' AND NOT active";
    primary.sql(slots);
    primary.sql(&format!(
        "SELECT pg_create_physical_replication_slot('{slot}')
         WHERE NOT EXISTS (SELECT FROM pg_replication_slots WHERE slot_name = '{slot}')"
    ));
    standby.start();
    primary.sql("INSERT INTO goods VALUES (1002, 'after the way back')");
    until("the old standby follows the old primary", HEAL_TIMEOUT, || async {
        (standby.sql("SELECT max(id) FROM goods") == "1002").then_some(())
    })
    .await;
    for old in [primary, standby] {
        assert_eq!(old.sql("SHOW work_mem"), "7MB");
        assert_eq!(old.sql("SHOW cluster_name"), "shop");
    }
    primary.stop();
    standby.stop();
}

/// Writes `postgresql.conf` as Patroni does at each start. The file from `initdb` is
/// `postgresql.base.conf`.
fn patroni_conf(old: &UnmanagedServer<'_>, dir: &Path, more: &str) {
    let (data, socket) = (path(dir), &old.socket);
    let text = format!(
        "# Do not edit this file manually!\n# It will be overwritten by Patroni!\n\
         include 'postgresql.base.conf'\n\n\
         archive_mode = 'off'\ncluster_name = 'shop'\nhot_standby = 'on'\n\
         listen_addresses = '127.0.0.1'\nmax_connections = '120'\n\
         max_locks_per_transaction = '64'\nmax_prepared_transactions = '0'\n\
         max_replication_slots = '10'\nmax_wal_senders = '10'\nmax_worker_processes = '8'\n\
         port = '5433'\nssl = 'on'\nssl_cert_file = 'server.crt'\nssl_key_file = 'server.key'\n\
         track_commit_timestamp = 'off'\nunix_socket_directories = '{socket}'\n\
         wal_keep_size = '128MB'\nwal_level = 'replica'\nwal_log_hints = 'on'\nwork_mem = '7MB'\n\
         hba_file = '{data}/pg_hba.conf'\nident_file = '{data}/pg_ident.conf'\n{more}"
    );
    write_as_postgres(dir, "postgresql.conf", &text);
}

#[tokio::test(flavor = "multi_thread")]
async fn patroni_cluster_is_adopted_and_rolled_back() {
    let name = "migrate_from_patroni";
    let cluster = Cluster::prepare(name, &options());
    let cluster = &cluster;
    let [a, b, c] = &cluster.nodes[..] else { panic!("three nodes") };
    let primary = UnmanagedServer::prepare_dirs(cluster, a);
    let dir = a.data_dir();
    postgres("initdb", &["-A", "trust", "-U", "postgres", "-kN", "-D", path(&dir)]);
    fs::rename(dir.join("postgresql.conf"), dir.join("postgresql.base.conf"))
        .expect("rename postgresql.conf");
    create_certificate(&dir, "a");
    let rules = "# Do not edit this file manually!\n# It will be overwritten by Patroni!\n\
                 local all all trust\nlocal replication replicator trust\n\
                 host replication replicator 127.0.0.1/32 md5\nhost shop all 192.0.2.0/24 md5\n";
    write_as_postgres(&dir, "pg_hba.conf", rules);
    append_as_postgres(&dir, "pg_hba.conf", CLUSTER_RULES);
    let dynamic_config = r#"{"ttl": 30, "synchronous_mode": true, "pause": true,
        "postgresql": {"use_pg_rewind": true, "use_slots": true,
                       "parameters": {"work_mem": "7MB", "max_connections": 120}},
        "slots": {"reader": {"type": "physical"}}}"#;
    write_as_postgres(&dir, "patroni.dynamic.json", dynamic_config);
    patroni_conf(&primary, &dir, "");
    for file in ["postgresql.conf", "postgresql.base.conf", "pg_hba.conf", "pg_ident.conf"] {
        let text = fs::read_to_string(dir.join(file)).expect("read a configuration file");
        write_as_postgres(&dir, &format!("{file}.backup"), &text);
    }
    primary.start();
    primary.fill();
    // Patroni has slots for its standbys, and keeps other consumers' slots on every member.
    primary.sql("CREATE ROLE replicator LOGIN REPLICATION PASSWORD 'rep-pass'");
    primary.sql("CREATE ROLE rewind_user LOGIN PASSWORD 'rew-pass'");
    primary.sql("GRANT EXECUTE ON FUNCTION pg_read_binary_file(text) TO rewind_user");
    for slot in ["pg2", "reader"] {
        primary.sql(&format!("SELECT pg_create_physical_replication_slot('{slot}', true)"));
    }
    let spaces = ["depot", "depot-of-b"].map(|name| Path::new(&primary.socket).join(name));
    for space in &spaces {
        postgres_dir(space);
    }
    primary.sql(&format!("CREATE TABLESPACE depot LOCATION '{}'", path(&spaces[0])));
    primary.sql("CREATE TABLE far TABLESPACE depot AS SELECT 1 AS n");

    let mapped = format!("{}={}", path(&spaces[0]), path(&spaces[1]));
    let standby = clone_with_basebackup(cluster, b, &primary, &["-U", "replicator", "-T", &mapped]);
    let into = b.data_dir();
    create_certificate(&into, "b");
    let standby_settings = format!(
        "primary_conninfo = 'dbname=postgres user=replicator passfile=/nonexistent/pgpass0 host={} \
         port=5433 sslmode=prefer application_name=pg2 gssencmode=prefer \
         channel_binding=prefer'\nprimary_slot_name = 'pg2'\nrecovery_target = ''\n\
         recovery_target_lsn = ''\nrecovery_target_name = ''\nrecovery_target_time = ''\n\
         recovery_target_timeline = 'latest'\nrecovery_target_xid = ''\n",
        primary.socket
    );
    patroni_conf(&standby, &into, &standby_settings);
    standby.start();
    for slot in ["pg1", "reader"] {
        standby.sql(&format!("SELECT pg_create_physical_replication_slot('{slot}', true)"));
    }
    // The configuration of a primary with a synchronous standby.
    patroni_conf(&primary, &dir, "synchronous_standby_names = 'pg2'\n");
    primary.sql("SELECT pg_reload_conf()");
    primary.sql("INSERT INTO goods VALUES (1001, 'later')");
    let (theirs, own) = (certificate(a), certificate(b));
    write_file(&into.join("a-file-of-the-standby"), "kept", 0o644);

    eprintln!("-- the nodes start while Patroni is paused and its servers still run");
    cluster.nodes.iter().for_each(Node::start);
    let dry = dry_run(cluster, &[]).await;
    assert_eq!(dry.stdout.matches("PostgreSQL is running on").count(), 2, "{dry:?}");
    assert!(dry.stdout.contains("ready once the servers are stopped"), "{dry:?}");
    primary.stop();
    standby.stop();
    let expected = [
        "parameter work_mem = 7MB",
        "parameter ssl_cert_file = server.crt",
        "hba rule host shop all 192.0.2.0/24 md5",
        "not imported: cluster_name",
        "not imported: synchronous_standby_names",
    ];
    adopt(cluster, &expected).await;
    assert!(into.join("a-file-of-the-standby").exists(), "the standby must not be re-cloned");
    for node in &cluster.nodes {
        wait_for_goods(cluster, node, "1001 1001").await;
        let conn = cluster.superuser(node.index).await;
        assert_eq!(conn.must("SELECT n FROM far").await, "1", "the tablespace must be adopted too");
        assert_eq!(conn.must("SHOW work_mem").await, "7MB");
        assert_eq!(uses_tls(node), "t", "TLS must work with relative certificate paths");
    }
    assert_eq!([certificate(a), certificate(b), certificate(c)], [&*theirs, &*own, &*theirs]);
    switch_over(cluster).await;

    eprintln!("-- a reinitialized member keeps its own certificate");
    let copied = cluster.hactl(&["reinit", "b", "--yes"]).await;
    assert_eq!(copied.code, 0, "{copied:?}");
    cluster.wait_healthy().await;
    assert_eq!((certificate(b), uses_tls(b).as_str()), (own, "t"));

    roll_back(cluster, &primary, &standby, "pg2").await;
}

#[test]
#[ignore = "slow: make test-slow"]
fn real_patroni_is_adopted_rolled_back_and_adopted_again() {
    quorate_testkit::Capability::Root.require();
    quorate_testkit::Capability::PidNamespaces.require();
    let mut command = Command::new("bash");
    command.arg("tests/it/cluster/adoption/patroni.sh").current_dir(env!("CARGO_MANIFEST_DIR"));
    command.args([quorate_harness::hanode_bin(), quorate_harness::hactl_bin()]);
    command.arg(quorate_harness::postgres_program("postgres").parent().expect("a directory"));
    assert!(command.status().expect("bash").success());
}

/// Creates a directory owned by the `postgres` user.
fn postgres_dir(dir: &Path) {
    fs::create_dir_all(dir).expect("mkdir");
    let owned = Command::new("chown").arg("postgres:postgres").arg(dir).status();
    assert!(owned.expect("chown").success());
}

#[tokio::test(flavor = "multi_thread")]
async fn repmgr_cluster_is_adopted_and_rolled_back() {
    let name = "migrate_from_repmgr";
    let cluster = Cluster::prepare(name, &options());
    let cluster = &cluster;
    let [a, b, _] = &cluster.nodes[..] else { panic!("three nodes") };
    let primary = UnmanagedServer::prepare_dirs(cluster, a);
    let dir = a.data_dir();
    postgres("initdb", &["-A", "trust", "-U", "postgres", "-kN", "-D", path(&dir)]);
    let settings = "port = 5433\nwal_log_hints = on\nhot_standby = on\nwork_mem = '7MB'\n\
                    cluster_name = 'shop'\nmax_wal_senders = 10\nmax_replication_slots = 10\n";
    append_as_postgres(&dir, "postgresql.conf", settings);
    append_as_postgres(&dir, "pg_hba.conf", CLUSTER_RULES);
    primary.start();
    primary.fill();
    primary.sql("CREATE ROLE repmgr LOGIN SUPERUSER");
    primary.sql("CREATE DATABASE repmgr OWNER repmgr");
    primary.sql("ALTER ROLE repmgr SET search_path TO repmgr, \"$user\", public");
    let database = ["-h", &primary.socket, "-p", "5433", "-U", "repmgr", "-qAtc"];
    let nodes = "CREATE SCHEMA repmgr; CREATE TABLE repmgr.nodes (node_id int PRIMARY KEY)";
    postgres("psql", &[&database[..], &[nodes, "repmgr"]].concat());
    primary.sql("SELECT pg_create_physical_replication_slot('repmgr_slot_2', true)");
    let standby =
        clone_with_basebackup(cluster, b, &primary, &["-U", "repmgr", "-S", "repmgr_slot_2"]);
    let into = b.data_dir();
    let standby_settings = format!(
        "primary_conninfo = 'host={} port=5433 user=repmgr application_name=node2 \
         connect_timeout=2'\nprimary_slot_name = 'repmgr_slot_2'\n",
        primary.socket
    );
    append_as_postgres(&into, "postgresql.auto.conf", &standby_settings);
    standby.start();
    primary.sql("INSERT INTO goods VALUES (1001, 'later')");
    write_file(&into.join("a-file-of-the-standby"), "kept", 0o644);
    primary.stop();
    standby.stop();
    // The configuration still preloads repmgr's library, but the package has been removed.
    let plain = [&dir, &into].map(|dir| fs::read_to_string(dir.join("postgresql.conf")).unwrap());
    for dir in [&dir, &into] {
        append_as_postgres(dir, "postgresql.conf", "shared_preload_libraries = 'repmgr'\n");
    }

    cluster.nodes.iter().for_each(Node::start);
    let expected = ["parameter work_mem = 7MB", "not imported: shared_preload_libraries: Quorate"];
    adopt(cluster, &expected).await;
    assert!(into.join("a-file-of-the-standby").exists(), "the standby must not be re-cloned");
    for node in &cluster.nodes {
        wait_for_goods(cluster, node, "1001 1001").await;
        let conn = cluster.superuser(node.index).await;
        assert_eq!(conn.must("SHOW shared_preload_libraries").await, "");
    }
    switch_over(cluster).await;

    // A rollback needs the library again, which was never installed here.
    for (node, plain) in [(a, &plain[0]), (b, &plain[1])] {
        let kept = node.state_dir().join("member").join(format!("main.{}", node.member));
        let kept = kept.join("adopted/postgresql.conf");
        assert!(
            fs::read_to_string(&kept)
                .expect("read the saved postgresql.conf")
                .ends_with("'repmgr'\n")
        );
        write_file(&kept, plain, 0o600);
    }
    roll_back(cluster, &primary, &standby, "repmgr_slot_2").await;
}
