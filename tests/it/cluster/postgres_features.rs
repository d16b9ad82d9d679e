//! Ordinary PostgreSQL tools and features on a managed cluster: dumps, subscriptions, slots,
//! unlogged tables, transaction ID wraparound, and base backups that fail.

use std::os::unix::fs::{PermissionsExt, chown};
use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Duration;

use quorate_harness::{
    Cluster, Conn, HEAL_TIMEOUT, Node, Options, SUPERUSER_PASSWORD, poll_until, postgres_program,
    superuser, until, write_file,
};
use quorate_postgres::process::os_user::OsUser;

use super::readiness::Installation;

async fn connect(node: &Node, database: &str) -> Conn {
    let mut config = superuser(node);
    config.dbname(database);
    let what = format!("a connection to {database} on {}", node.member);
    until(&what, HEAL_TIMEOUT, || async { Conn::open(&config).await.ok() }).await
}

/// Waits until the output of a `hactl` command contains all `parts`.
async fn await_output(cluster: &Cluster, arguments: &[&str], parts: &[&str]) {
    until(&format!("hactl {arguments:?} prints {parts:?}"), HEAL_TIMEOUT, || async {
        let output = cluster.hactl(arguments).await.stdout;
        let output = output.split_whitespace().collect::<Vec<_>>().join(" ");
        parts.iter().all(|part| output.contains(part)).then_some(())
    })
    .await;
}

async fn await_value(conn: &Conn, sql: &str, expected: &str) {
    until(&format!("{sql} returns {expected}"), HEAL_TIMEOUT, || async {
        (conn.must(sql).await == expected).then_some(())
    })
    .await;
}

/// Runs a PostgreSQL program in `dir` as the server's operating system user.
fn run(dir: &Path, program: &str, arguments: &[&str]) -> Result<(), String> {
    let user = OsUser::resolve(None).expect("resolve PostgreSQL's OS user");
    let mut command = Command::new(postgres_program(program));
    command.args(arguments).current_dir(dir).env("PGPASSWORD", SUPERUSER_PASSWORD);
    let output = command.uid(user.uid()).gid(user.gid()).output().expect("the program starts");
    match output.status.success() {
        true => Ok(()),
        false => Err(format!("{program}: {}", String::from_utf8_lossy(&output.stderr))),
    }
}

/// Loads `pg_dumpall` of `node` into a fresh server, stopping at the first error.
fn dump_and_restore(cluster: &Cluster, node: &Node) -> Result<(), String> {
    let (dir, user) =
        (cluster.dir().join("dump"), OsUser::resolve(None).expect("resolve PostgreSQL's OS user"));
    std::fs::create_dir(&dir).expect("mkdir");
    chown(&dir, Some(user.uid()), Some(user.gid())).expect("chown");
    let source =
        format!("host={} port={} user=postgres", node.socket_dir().display(), node.sql().port);
    run(&dir, "pg_dumpall", &["-d", &source, "-f", "all.sql"])?;
    run(&dir, "initdb", &["-N", "-A", "trust", "-U", "loader", "-D", "data"])?;
    let options = format!("-k {} -c listen_addresses= -c fsync=off", dir.display());
    run(&dir, "pg_ctl", &["-w", "-D", "data", "-l", "log", "-o", &options, "start"])?;
    let target = format!("host={} user=loader dbname=postgres", dir.display());
    let loaded =
        run(&dir, "psql", &["-X", "-v", "ON_ERROR_STOP=1", "-d", &target, "-f", "all.sql"]);
    run(&dir, "pg_ctl", &["-D", "data", "-m", "immediate", "stop"])?;
    loaded
}

#[tokio::test(flavor = "multi_thread")]
async fn dumps_restore_and_failover_hazards_are_reported() {
    let options = Options::default();
    let cluster = Cluster::start("dumps_load", &options).await;
    cluster.wait_healthy().await;
    let primary = cluster.primary().await;
    let log_start = primary.postgres_log().len();
    let conn = connect(primary, "postgres").await;
    for slot in ["quorate_backup", "tool"] {
        conn.must(&format!("SELECT pg_create_physical_replication_slot('{slot}', true)")).await;
    }
    conn.must("CREATE DATABASE shop").await;
    let shop = connect(primary, "shop").await;
    shop.must("CREATE UNLOGGED TABLE cart (id int PRIMARY KEY)").await;
    shop.must(
        "CREATE SUBSCRIPTION orders CONNECTION 'host=/nonexistent' PUBLICATION orders \
         WITH (connect = false)",
    )
    .await;

    eprintln!("-- the role settings of earlier releases are repaired, and a dump loads");
    conn.must("SET local_preload_libraries FROM CURRENT").await;
    conn.must("ALTER ROLE quorate_rewind SET local_preload_libraries FROM CURRENT").await;
    conn.must("ALTER ROLE quorate_replication SET session_preload_libraries FROM CURRENT").await;
    let empty = "SELECT count(*) FROM pg_db_role_setting, unnest(setconfig) c WHERE c LIKE '%='";
    await_value(&conn, empty, "0").await;
    dump_and_restore(&cluster, primary).unwrap();

    eprintln!("-- unlogged tables");
    await_output(&cluster, &["switchover", "--dry-run"], &["unlogged", "shop.public.cart"]).await;
    let drain = ["node", "drain", &cluster.primary().await.name, "--dry-run"];
    await_output(&cluster, &drain, &["unlogged", "shop.public.cart"]).await;

    eprintln!("-- commits that wait for no standby");
    let fix = "ALTER SUBSCRIPTION \"orders\" SET (synchronous_commit = on)";
    await_output(&cluster, &["doctor"], &[fix, "in database shop"]).await;
    shop.must(fix).await;
    until("the alarm is cleared", HEAL_TIMEOUT, || async {
        (!cluster.hactl(&["doctor"]).await.stdout.contains("orders")).then_some(())
    })
    .await;

    eprintln!("-- replication slots created by the operator");
    let count =
        |name| format!("SELECT count(*) FROM pg_replication_slots WHERE slot_name = '{name}'");
    for standby in cluster.standbys().await {
        await_value(&connect(standby, "postgres").await, &count("tool"), "1").await;
    }
    await_output(&cluster, &["doctor"], &["quorate_backup", "reserved"]).await;
    assert_eq!(conn.must(&count("quorate_backup")).await, "1");

    // Each standby has connected to the primary by now, to list its slots.
    let log = primary.postgres_log();
    let noise = ["could not receive data", "unexpected EOF", "SSL error"];
    let lines = log.get(log_start..).unwrap_or(&log).lines();
    let found: Vec<_> = lines.filter(|line| noise.iter().any(|n| line.contains(n))).collect();
    assert!(found.is_empty(), "{found:#?}");
}

#[tokio::test(flavor = "multi_thread")]
async fn switchover_succeeds_at_the_xid_wraparound_limit() {
    let parameters = vec!["max_prepared_transactions = 2".to_owned()];
    let options = Options { parameters, ..Options::default() };
    let cluster = Cluster::start("wraparound", &options).await;
    cluster.wait_healthy().await;
    let (old, new) = (cluster.primary().await, cluster.standbys().await[0]);
    let conn = connect(old, "postgres").await;
    // The agent's own catalog changes need transaction IDs.
    await_value(&conn, "SELECT count(*) FROM pg_db_role_setting", "2").await;
    conn.must("CREATE TABLE stuck ()").await;
    // The lock keeps autovacuum from freezing the table.
    conn.must("BEGIN; LOCK stuck IN SHARE MODE; PREPARE TRANSACTION 'forgotten'").await;
    let xid = conn.must("SELECT txid_current() + 2147483648 + 500000").await;
    conn.must(&format!(
        "UPDATE pg_class SET relfrozenxid = '{xid}' WHERE relname = 'stuck'; \
         UPDATE pg_database SET datfrozenxid = '{xid}' WHERE datname = 'postgres'"
    ))
    .await;
    // PostgreSQL recomputes its limits when a VACUUM advances some database's datfrozenxid.
    connect(old, "template1").await.must("VACUUM FREEZE").await;
    let refused = conn.rows("SELECT txid_current()").await.unwrap_err();
    assert!(format!("{refused:?}").contains("wraparound"), "{refused:?}");

    let switched = cluster.switchover(&new.member).await;
    assert_eq!(switched.code, 0, "{switched:?}");
    let conn = connect(new, "postgres").await;
    await_value(&conn, "SHOW default_transaction_read_only", "off").await;
    assert!(
        conn.rows("SELECT txid_current()").await.is_err(),
        "the new primary is also at the wraparound limit"
    );
    let advice = ["wraparound: database postgres", "HINT: ", "pg_prepared_xacts"];
    await_output(&cluster, &["doctor"], &advice).await;

    conn.must("ROLLBACK PREPARED 'forgotten'").await;
    conn.must("VACUUM stuck").await;
    until("writes work again", HEAL_TIMEOUT, || async {
        conn.rows("SELECT txid_current()").await.ok()
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn failing_clone_changes_source_and_keeps_the_old_data() {
    // Only the standby's slot keeps the WAL that its old data needs.
    let parameters = vec!["wal_keep_size = 0".to_owned()];
    let options = Options { parameters, ..Options::default() };
    let cluster = Cluster::start("a_failing_copy", &options).await;
    cluster.wait_healthy().await;
    let (primary, standbys) = (cluster.primary().await, cluster.standbys().await);
    let (target, other) = (standbys[0], standbys[1]);
    let add_unreadable_file = |node: &Node| {
        let path = node.data_dir().join("unreadable.bak");
        std::fs::write(&path, "x").expect("write the unreadable file");
        std::fs::set_permissions(&path, std::fs::Permissions::from_mode(0o000)).expect("chmod");
        path
    };
    let keys = primary.data_dir().join("keys");
    std::fs::create_dir_all(keys.join("old")).expect("create the directory");
    let set_mode = |mode| std::fs::set_permissions(&keys, std::fs::Permissions::from_mode(mode));
    set_mode(0o555).expect("chmod");
    await_output(&cluster, &["doctor"], &["copy-failing", "keys is read-only"]).await;
    set_mode(0o755).and_then(|()| std::fs::remove_dir_all(&keys)).expect("remove the directory");
    add_unreadable_file(primary);
    let on_other = add_unreadable_file(other);
    await_output(&cluster, &["doctor"], &["copy-failing", "unreadable.bak"]).await;

    eprintln!("-- cloning fails from every member: the standby streams again with its old data");
    let marker = target.data_dir().join("old-data");
    std::fs::write(&marker, "").expect("write the marker file");
    let reinit = ["reinit", target.member.as_str(), "--yes"];
    let failed = cluster.hactl(&reinit).await;
    let output = format!("{}{}", failed.stdout, failed.stderr);
    assert!(failed.code != 0 && output.contains("unreadable.bak"), "{failed:?}");
    assert!(!output.contains("kB ("), "progress lines are left out: {output}");
    cluster.wait_healthy().await;
    assert!(marker.exists());
    assert_eq!(target.daemon_log().matches("pg_basebackup attempt failed").count(), 4);

    eprintln!("-- cloning fails only from the primary: the other standby is used");
    std::fs::remove_file(on_other).expect("remove the unreadable file");
    let copied = cluster.hactl(&reinit).await;
    assert_eq!(copied.code, 0, "{copied:?}");
    assert!(!marker.exists());
    await_output(&cluster, &["history"], &[&format!("cloned from {}", other.member)]).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn restart_in_place_keeps_unlogged_tables() {
    let cluster = Cluster::start("unlogged_restart", &Options::default()).await;
    cluster.wait_healthy().await;
    let primary = cluster.primary().await;
    let conn = connect(primary, "postgres").await;
    conn.must("CREATE UNLOGGED TABLE cart AS SELECT point(n, n) FROM generate_series(1, 1000) n")
        .await;
    cluster.must(&["restart", "--in-place", &primary.member, "--yes"]).await;
    cluster.wait_healthy().await;
    let conn = connect(primary, "postgres").await;
    assert_eq!(conn.must("SELECT count(*) FROM cart").await, "1000");

    await_output(&cluster, &["restart", "--rolling", "--dry-run"], &["public.cart"]).await;
    let dry_run = ["restart", "--in-place", &primary.member, "--dry-run"];
    assert!(!cluster.must(&dry_run).await.stdout.contains("public.cart"));
    conn.must("CREATE INDEX ON cart USING gist (point)").await;
    drop(conn);
    await_output(&cluster, &dry_run, &["public.cart"]).await;
}

/// Stands in for `postgres`, and suspends itself if it is to restore unlogged tables. The real
/// program must be back in its place before this one is resumed.
const SUSPENDING_SERVER: &str = r#"#!/bin/sh
case "$*" in *recovery_end_command*) kill -STOP $$; exec "$0" "$@" ;; esac
exec "$0.real" "$@"
"#;

/// Configures a hook that holds up each promotion while the returned file exists. The hook appends
/// to that file once it waits.
fn install_holding_hook(cluster: &Cluster, dir: &Path) -> PathBuf {
    let (hook, hold) = (dir.join("hook"), dir.join("hold"));
    std::fs::set_permissions(dir, std::fs::Permissions::from_mode(0o755)).expect("chmod");
    let script = "test -e $hold && echo >> $hold; while test -e $hold; do sleep 0.05; done";
    write_file(&hook, &format!("#!/bin/sh\nhold={}\n{script}\n", hold.display()), 0o755);
    for node in &cluster.nodes {
        let config = std::fs::read_to_string(node.config()).expect("read the configuration");
        let hooks = format!(
            "before_promotion = \"{}\"\nbefore_promotion_timeout_ms = 20000",
            hook.display()
        );
        write_file(&node.config(), &format!("{config}\n[member.hooks]\n{hooks}\n"), 0o644);
    }
    hold
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow: make test-slow"]
async fn a_slow_restart_in_place_keeps_unlogged_tables() {
    let options = Options::default();
    let cluster = Cluster::prepare("unlogged_slow_restart", &options);
    let installations: Vec<_> =
        cluster.nodes.iter().map(|node| Installation::link(&cluster, node)).collect();
    let hook_dir = tempfile::tempdir_in("/tmp").expect("create a temporary directory");
    let hold = install_holding_hook(&cluster, hook_dir.path());
    cluster.bring_up(&options).await;
    cluster.wait_healthy().await;
    let primary = cluster.primary().await;
    connect(primary, "postgres").await.must("CREATE UNLOGGED TABLE cart AS SELECT 1").await;
    await_output(&cluster, &["restart", "--rolling", "--dry-run"], &["public.cart"]).await;

    eprintln!("-- the start takes longer than the operation's deadline");
    let server = &installations[primary.index].server;
    let real = server.with_extension("real");
    std::fs::rename(server, &real).expect("rename");
    write_file(server, SUSPENDING_SERVER, 0o755);
    write_file(&hold, "", 0o666);
    cluster.must(&["restart", "--in-place", &primary.member, "--yes", "--no-wait"]).await;
    let postmaster = poll_until("the new postmaster is suspended", HEAL_TIMEOUT, || {
        primary.find_tree()?.find_by_inner_pid(2).filter(|process| process.state() == Some('T'))
    })
    .await;
    std::fs::rename(&real, server).expect("rename");
    tokio::time::sleep(Duration::from_secs(70)).await;
    postmaster.thaw();

    eprintln!("-- a login times out during the promotion");
    let is_held = || (std::fs::metadata(&hold).ok()?.len() > 0).then_some(());
    poll_until("the promotion waits for the hook", HEAL_TIMEOUT, is_held).await;
    postmaster.freeze().await;
    std::fs::remove_file(&hold).expect("release the hook");
    poll_until("the agent notices the delay", HEAL_TIMEOUT, || {
        assert!(postmaster.is_alive(), "PostgreSQL was killed");
        primary.daemon_log().contains("retrying the promotion").then_some(())
    })
    .await;
    postmaster.thaw();
    cluster.wait_healthy().await;
    assert_eq!(cluster.primary().await.member, primary.member);
    assert_eq!(connect(primary, "postgres").await.must("SELECT count(*) FROM cart").await, "1");
}
