//! Compares a server's parameters and access rules before and after its adoption.

use std::path::Path;
use std::process::Command;

use quorate_harness::config::write_file;
use quorate_harness::{CLUSTER, Cluster, HEAL_TIMEOUT, SUPERUSER_PASSWORD, until};

use super::migration::{append_as_postgres, write_as_postgres};
use super::unmanaged::{UnmanagedServer, path, postgres};
use super::{adoption_options, clone_standby, dry_run, wait_for_finding};

const SETTINGS: &str = "SELECT string_agg(name || '=' || setting, ' ' ORDER BY name) \
    FROM pg_settings WHERE name IN ('archive_command', 'archive_mode', 'log_destination', \
    'max_files_per_process', 'synchronous_commit', 'wal_level', 'wal_sender_timeout', 'work_mem')";
/// The last three rules, which follow those that Quorate generates.
const RULES: &str = "SELECT array(SELECT (type, database, user_name, address, auth_method) \
    FROM pg_hba_file_rules ORDER BY line_number DESC LIMIT 3)::text";
const UNLOGGED_ROWS: &str = "SELECT count(*) FROM cache";
const UNSET_HBA: [&str; 7] =
    ["config", "set", "--unset", "hba", "--allow-empty-hba", "--no-wait", "--yes"];
const POSTGRES_ROLE: &str = "SELECT a::text FROM pg_authid a WHERE rolname = 'postgres'";
/// Whether `outsider` can read the server's files, or become a replication role.
const OUTSIDER_ACCESS: &str = "SELECT (has_function_privilege('outsider', \
    'pg_read_binary_file(text)', 'EXECUTE'), EXISTS (SELECT FROM pg_roles WHERE rolreplication \
    AND pg_has_role('outsider', oid, 'MEMBER')))::text";
/// Statements that take superuser logins away from the name `postgres`, and those that undo them.
const NOLOGIN: [&str; 2] = ["ALTER ROLE postgres NOLOGIN", "ALTER ROLE postgres LOGIN"];
const UNPRIVILEGED: [&str; 2] = [
    "SET SESSION AUTHORIZATION dba; ALTER ROLE postgres RENAME TO founder; \
     CREATE ROLE postgres LOGIN PASSWORD 'ordinary'",
    "DROP ROLE postgres; ALTER ROLE founder RENAME TO postgres",
];

/// Runs SQL on the adopted server as a superuser other than `postgres`.
fn sql_as_dba(cluster: &Cluster, sql: &str) -> String {
    let at = cluster.nodes[0].sql();
    let to = format!("host={} port={} user=dba password=dba dbname=postgres", at.host, at.port);
    postgres("psql", &[&to, "-qAtc", sql]).trim().to_owned()
}

async fn stop_and_adopt(cluster: &Cluster, old: &UnmanagedServer<'_>, [lock, unlock]: [&str; 2]) {
    let before =
        [SETTINGS, RULES, UNLOGGED_ROWS, OUTSIDER_ACCESS].map(|query| (query, old.sql(query)));
    let role = old.sql(&format!("{lock}; {POSTGRES_ROLE}"));
    old.stop();
    cluster.must(&["cluster", "adopt", "--yes"]).await;
    cluster.wait_healthy().await;
    assert_eq!(sql_as_dba(cluster, POSTGRES_ROLE), role, "after {lock}");
    // PostgreSQL 13 defaults to md5.
    let password = format!(
        "SET password_encryption = 'scram-sha-256'; \
         ALTER ROLE postgres PASSWORD '{SUPERUSER_PASSWORD}'"
    );
    sql_as_dba(cluster, &format!("{unlock}; {password}"));
    let conn = cluster.superuser(0).await;
    for (query, expected) in before {
        assert_eq!(conn.must(query).await, expected);
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_configuration_directory_from_the_environment_is_not_guessed() {
    let cluster = &Cluster::prepare("adopt_pgdata", &adoption_options(1));
    let node = &cluster.nodes[0];
    let old = UnmanagedServer::create(cluster, node);
    let (etc, data) = (old.socket.as_str(), node.data_dir());
    let main = format!(
        "data_directory = '{}'\nlisten_addresses = ''\nunix_socket_directories = '{etc}'\n\
         work_mem = 17MB\n",
        data.display()
    );
    write_as_postgres(Path::new(etc), "postgresql.conf", &main);
    write_as_postgres(Path::new(etc), "pg_hba.conf", "local all all peer\n");
    let mut start = Command::new("runuser");
    start.args(["-u", "postgres", "--"]).arg(quorate_harness::postgres_program("pg_ctl"));
    start.args(["start", "-s", "-l", "log"]).env("PGDATA", etc).current_dir(etc);
    assert!(start.status().expect("pg_ctl").success());
    old.stop();
    node.start();
    let dry = dry_run(cluster, &[]).await;
    assert!(dry.code == 1 && dry.stdout.contains("set adopt_config_dir"), "{dry:?}");

    node.stop().await;
    let text = std::fs::read_to_string(node.config()).expect("read the node configuration");
    let told = format!("adopt = true\nadopt_config_dir = \"{etc}\"");
    write_file(&node.config(), &text.replace("adopt = true", &told), 0o644);
    node.start();
    let dry = dry_run(cluster, &[]).await;
    assert!(dry.stdout.contains("17MB") && !dry.stdout.contains("adopt_config_dir"), "{dry:?}");
}

#[tokio::test(flavor = "multi_thread")]
async fn adoption_keeps_what_the_server_ran_with_also_after_a_rollback() {
    let cluster = &Cluster::prepare("adopt_source_config", &adoption_options(1));
    let node = &cluster.nodes[0];
    // The files of `initdb` stay in the data directory, unused.
    let old = UnmanagedServer::create(cluster, node);
    let (etc, data) = (old.socket.as_str(), node.data_dir());
    let write = |name: &str, text: &str| write_as_postgres(Path::new(etc), name, text);
    let main = format!(
        "port = 5433\nlisten_addresses = ''\nunix_socket_directories = '{etc}'\n\
         hba_file = '{etc}/rules'\narchive_mode = on\narchive_command = 'true'\n\
         synchronous_commit = remote_apply\nlogging_collector = on\nlog_destination = csvlog\n\
         wal_sender_timeout = 5min\nwal_level = replica\nwork_mem = 17MB\n"
    );
    write("main.conf", &main);
    write("rules", "local all all peer\r\nhost all @blocked all reject\r\nhost all all all md5");
    write("blocked", "leaver # left\n\"Two Words\"\n");
    let (options, log) =
        (format!("--config-file={etc}/main.conf --wal-level=logical"), format!("{etc}/log"));
    let start =
        || postgres("pg_ctl", &["start", "-s", "-D", path(&data), "-l", &log, "-o", &options]);
    start();
    old.sql(&format!("ALTER ROLE postgres PASSWORD '{SUPERUSER_PASSWORD}'"));
    old.sql("CREATE ROLE dba LOGIN SUPERUSER PASSWORD 'dba'");
    old.sql("CREATE ROLE outsider; CREATE ROLE quorate_rewind ROLE outsider");
    old.sql("CREATE ROLE quorate_replication ROLE outsider");
    old.sql("CREATE UNLOGGED TABLE cache AS SELECT generate_series(1, 10)");
    old.sql("SELECT pg_create_logical_replication_slot('cdc', 'pgoutput')");
    old.sql("ALTER DATABASE postgres SET role = pg_signal_backend");
    write("main.conf", &format!("{main}max_files_per_process = 500\n"));
    let allow_connections = |allows: bool| {
        let sql = format!("ALTER DATABASE postgres ALLOW_CONNECTIONS {allows}");
        postgres("psql", &["-h", etc, "-p", "5433", "-U", "postgres", "-c", &sql, "template1"]);
    };
    allow_connections(false);
    node.start();
    let assert_preview = async |expected: &[&str]| {
        let dry = dry_run(cluster, &[]).await;
        assert!(dry.code == 1 && expected.iter().all(|text| dry.stdout.contains(text)), "{dry:?}");
    };
    assert_preview(&[
        "17MB",
        "unlogged tables",
        "main.conf was changed",
        "would match before",
        "pg_hba.conf lacks",
        "ALTER DATABASE postgres ALLOW_CONNECTIONS true",
        "quorate_rewind",
    ])
    .await;
    allow_connections(true);
    old.sql("SET ROLE NONE; ALTER DATABASE postgres RESET role; SELECT pg_reload_conf()");
    cluster.must(&UNSET_HBA).await;
    assert_preview(&["max_files_per_process is taken from the running", "ready once"]).await;
    stop_and_adopt(cluster, &old, NOLOGIN).await;

    eprintln!("-- roll back, change the configuration, and adopt again");
    let refused = dry_run(cluster, &[]).await;
    assert!(refused.stderr.contains("hactl cluster remove"), "{refused:?}");
    let script = node.member_dir().join("adopted/undo.sh");
    let undo = || Command::new("sh").arg(&script).status().expect("sh").success();
    assert!(!undo(), "the cluster still exists");
    cluster.must(&["cluster", "remove", CLUSTER, "--force", "--yes"]).await;
    until("the member has stopped", HEAL_TIMEOUT, || async {
        (!data.join("postmaster.pid").exists()).then_some(())
    })
    .await;
    node.stop().await;
    assert!(undo());
    write("main.conf", &main.replace("17MB", "19MB"));
    write("blocked", "another");
    start();
    node.start();
    cluster.must(&["cluster", "create", CLUSTER, "--file", path(&node.config())]).await;
    cluster.must(&UNSET_HBA).await;
    stop_and_adopt(cluster, &old, UNPRIVILEGED).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_timeline_in_the_archive_is_not_reused() {
    let cluster = &Cluster::prepare("adopt_archived_timeline", &adoption_options(1));
    let node = &cluster.nodes[0];
    let old = UnmanagedServer::create(cluster, node);
    let archive = |name: &str| {
        write_as_postgres(Path::new(&old.socket), name, "1\t0/1000028\ta test restore\n");
    };
    archive("00000002.history");
    let setting = format!("restore_command = 'cp {}/%f \"%p\"'\n", old.socket);
    append_as_postgres(&node.data_dir(), "postgresql.conf", &setting);
    old.start();
    node.start();
    let dry = dry_run(cluster, &[]).await;
    assert!(dry.stdout.contains("of timeline 2") && !dry.stdout.contains("ready once"), "{dry:?}");
    // The search from before the stop is outdated.
    archive("00000003.history");
    let refusal = "restore_command finds the history file of timeline 3";
    old.stop();
    wait_for_finding(cluster, "adopt.waits", "a", "was shut down cleanly as a primary").await;
    let refused = cluster.hactl(&["cluster", "adopt", "--yes"]).await;
    assert!(refused.code == 1 && refused.stderr.contains(refusal), "{refused:?}");
    let named = dry_run(cluster, &["--primary", "a"]).await;
    assert!(named.code == 0 && named.stdout.contains(refusal), "{named:?}");
    cluster.must(&["cluster", "adopt", "--yes", "--primary", "a"]).await;
    assert_eq!(cluster.wait_healthy().await.epoch(), 4);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_standby_without_checksums_is_reported() {
    let cluster = &Cluster::prepare("adopt_checksums", &adoption_options(3));
    let primary = UnmanagedServer::create(cluster, &cluster.nodes[0]);
    primary.start();
    let standby = clone_standby(cluster, &cluster.nodes[1], &primary);
    primary.stop();
    standby.stop();
    postgres("pg_checksums", &["--disable", "-D", path(&cluster.nodes[1].data_dir())]);
    for node in &cluster.nodes {
        node.start();
    }
    let dry = dry_run(cluster, &[]).await;
    assert!(dry.stdout.contains("b has data_checksums off"), "{dry:?}");
}
