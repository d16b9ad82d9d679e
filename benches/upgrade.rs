//! Benchmark of `hactl upgrade`, beside `pg_upgrade --link` on a copy of the same data.
//!
//! Each case starts three nodes with proxies and loads its tables. Clients with session state write
//! through the proxies during the upgrade, and one client per node reads from the standbys.
//!
//! `cargo bench --bench upgrade -- --case 100:1000 --case 1000:1000 --production 100`
//!
//! `QUORATE_UPGRADE_FROM` and `QUORATE_UPGRADE_TO` select the versions of PostgreSQL, and
//! `HANODE_BIN` and `HACTL_BIN` other builds of Quorate.

// Benchmarks drive real processes, so they use the real clock.
#![allow(clippy::disallowed_methods)]

use std::fs;
use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::time::{Duration, Instant};

use clap::Parser;
use quorate_bench::{log_progress, machine, runtime, server_user};
use quorate_harness::production::{DATA_TIMEOUT, ProductionCluster, Scale};
use quorate_harness::{
    Cluster, HEAL_TIMEOUT, Options, PrivateNetwork, ProxyClients, restored, until,
};
use quorate_testkit::majors;
use serde_json::Value;

const CLIENT_INTERVAL: Duration = Duration::from_millis(100);

/// Measures the pause of a major version upgrade.
#[derive(Debug, Clone, Parser)]
struct Arguments {
    /// Number of tables and total size in MB. A case needs five times its size in disk space.
    #[arg(
        long = "case",
        value_name = "TABLES:MB",
        value_parser = parse_case,
        default_values = ["100:1000", "1000:1000", "100:10000"]
    )]
    cases: Vec<Case>,
    /// Also measure the production-like cluster, at this percentage of its size. Needs root.
    #[arg(long, value_name = "PERCENT")]
    production: Option<u32>,
    /// Measure only the pauses of the cases, with two nodes and no backups. That needs half the
    /// disk space.
    #[arg(long, conflicts_with = "production")]
    pause_only: bool,
    /// Number of writing clients.
    #[arg(long, default_value_t = 32)]
    clients: usize,
    /// Passed by cargo.
    #[arg(long, hide = true)]
    bench: bool,
}

#[derive(Debug, Clone, Copy)]
struct Case {
    tables: u64,
    megabytes: u64,
}

fn parse_case(text: &str) -> Result<Case, String> {
    let numbers = text.split_once(':').and_then(|(a, b)| a.parse().ok().zip(b.parse().ok()));
    match numbers {
        Some((tables @ 1.., megabytes)) => Ok(Case { tables, megabytes }),
        _ => Err("expected TABLES:MB, such as 100:1000".to_owned()),
    }
}

/// Creates the tables, each with a primary key, a sequence and a TOAST table. A row takes 1 kB,
/// and compresses to about a seventh.
async fn load(cluster: &Cluster, case: Case) {
    let conn = cluster.superuser(cluster.primary().await.index).await;
    let rows = case.megabytes * 1000 / case.tables;
    for n in 0..case.tables {
        let sql = format!(
            "CREATE TABLE t{n} (id bigserial PRIMARY KEY, body text);
             INSERT INTO t{n} (body) SELECT rpad(encode(sha512(int4send(i)) || sha512(int8send(i)),
              'base64'), 960, 'x') FROM generate_series(1, {rows}) i"
        );
        conn.rows(&sql).await.expect("load a table");
    }
    vacuum_and_replay(cluster).await;
}

async fn vacuum_and_replay(cluster: &Cluster) {
    let conn = cluster.superuser(cluster.primary().await.index).await;
    conn.rows("VACUUM ANALYZE").await.expect("vacuum");
    conn.rows("CHECKPOINT").await.expect("checkpoint");
    let lsn = conn.must("SELECT pg_current_wal_lsn()").await;
    let sql = format!("SELECT bool_and(replay_lsn >= '{lsn}') FROM pg_stat_replication");
    until("the standbys have replayed the load", 10 * HEAL_TIMEOUT, || async {
        (conn.must(&sql).await == "t").then_some(())
    })
    .await;
}

fn must_run(command: &mut Command) {
    let output = command.stdin(Stdio::null()).output().expect("start a program");
    assert!(output.status.success(), "{command:?}: {output:?}");
}

/// Builds a command that runs a PostgreSQL program in `dir`, as the servers' user.
fn postgres_command(bin_dir: &Path, program: &str, dir: &Path) -> Command {
    let mut command = Command::new(bin_dir.join(program));
    command.current_dir(dir);
    if let Some(user) = server_user() {
        command.uid(user.uid.as_raw()).gid(user.gid.as_raw());
    }
    command
}

/// Copies a standby's data to `old` in a new directory, and returns that directory.
async fn copy_standby(cluster: &Cluster) -> PathBuf {
    let (dir, standby) = (cluster.dir().join("by-hand"), cluster.standbys().await[0]);
    fs::create_dir(&dir).expect("create a directory");
    let owner = server_user().map(|user| user.uid.as_raw());
    std::os::unix::fs::chown(&dir, owner, None).expect("chown");
    standby.stop().await;
    must_run(Command::new("cp").arg("-a").arg(standby.data_dir()).arg(dir.join("old")));
    standby.start();
    cluster.wait_healthy().await;
    dir
}

/// Returns the duration of `pg_upgrade --link` alone, without `initdb` and the server's restart.
async fn time_pg_upgrade(cluster: &Cluster, from: u32, to: u32) -> Duration {
    let conn = cluster.superuser(cluster.primary().await.index).await;
    let mut initdb_options = Vec::new();
    for (option, value) in [
        ("encoding", "pg_encoding_to_char(encoding)"),
        ("lc-collate", "datcollate"),
        ("lc-ctype", "datctype"),
    ] {
        let sql = format!("SELECT {value} FROM pg_database WHERE datname = 'template0'");
        initdb_options.push(format!("--{option}={}", conn.must(&sql).await));
    }
    match conn.must("SHOW data_checksums").await == "on" {
        true => initdb_options.push("--data-checksums".to_owned()),
        false if to >= 18 => initdb_options.push("--no-data-checksums".to_owned()),
        false => {}
    }
    let dir = copy_standby(cluster).await;
    let [old_bin, new_bin] = [from, to].map(|major| majors::bin_dir(major).expect("binaries"));
    // Make the copy an unmanaged primary that was shut down cleanly.
    let old = dir.join("old");
    fs::remove_file(old.join("standby.signal")).expect("remove standby.signal");
    // Copies of logical slots would need `wal_level = logical`.
    for slot in fs::read_dir(old.join("pg_replslot")).expect("list the slots") {
        fs::remove_dir_all(slot.expect("list the slots").path()).expect("remove a slot");
    }
    let settings =
        format!("listen_addresses = ''\nunix_socket_directories = '{}'\n", dir.display());
    for (file, text) in [
        ("postgresql.conf", settings.as_str()),
        ("postgresql.auto.conf", ""),
        ("pg_hba.conf", "local all all trust\n"),
    ] {
        fs::write(old.join(file), text).expect("write a configuration file");
    }
    for action in ["start", "stop"] {
        let arguments = ["-D", "old", "-l", "old.log", "-t", "600", action];
        must_run(postgres_command(&old_bin, "pg_ctl", &dir).args(arguments));
    }
    let mut initdb = postgres_command(&new_bin, "initdb", &dir);
    must_run(initdb.args(["-U", "postgres", "-D", "new"]).args(initdb_options));
    must_run(&mut Command::new("sync"));
    let jobs = std::thread::available_parallelism().map_or(1, usize::from).to_string();
    let mut upgrade = postgres_command(&new_bin, "pg_upgrade", &dir);
    upgrade.args(["--link", "-U", "postgres", "-d", "old", "-D", "new", "--jobs", &jobs]);
    let started = Instant::now();
    must_run(upgrade.arg("-b").arg(&old_bin).arg("-B").arg(&new_bin));
    let elapsed = started.elapsed();
    fs::remove_dir_all(&dir).expect("remove the copy");
    elapsed
}

/// Runs a `hactl backup` command on a standby's node, and returns its JSON output if it succeeds.
async fn backup_command(cluster: &Cluster, command: &str) -> Option<Value> {
    let config = cluster.standbys().await[0].config();
    let config = config.to_str().expect("UTF-8");
    let output = cluster.hactl(&["backup", command, "-o", "json", "--config", config]).await;
    (output.code == 0).then(|| output.json().unwrap_or_default())
}

/// Waits for a base backup of the current version, and returns the list of all backups.
async fn await_backup(cluster: &Cluster, versions: usize) -> Value {
    until("the current version has a base backup", DATA_TIMEOUT, || async {
        tokio::time::sleep(Duration::from_secs(1)).await;
        let list = backup_command(cluster, "list").await?;
        (list[versions - 1].is_object() && list[0]["backups"][0].is_object()).then_some(list)
    })
    .await
}

/// Returns the upload of the first backup after the upgrade, in percent of all earlier backups.
async fn upload_percent(cluster: &Cluster) -> f64 {
    let list = await_backup(cluster, 2).await;
    let uploaded = |backup: &Value| backup["new_bytes"].as_f64().expect("a size");
    let full: f64 = list[1]["backups"].as_array().expect("backups").iter().map(uploaded).sum();
    100.0 * uploaded(&list[0]["backups"][0]) / full
}

async fn measure_case(case: Case, arguments: &Arguments, from: u32, to: u32) -> String {
    let repository = restored::repository_dir();
    let mut options = Options { proxies: true, major: Some(from), ..Options::default() };
    match arguments.pause_only {
        true => options.nodes = 2,
        false => options.member = vec![restored::backup_section(repository.path(), 24)],
    }
    let cluster = Cluster::start("upgrade", &options).await;
    if !arguments.pause_only {
        // The automatic backup comes first, so that the tables are backed up only once.
        await_backup(&cluster, 1).await;
    }
    log_progress(&format!("{case:?}: loading"));
    load(&cluster, case).await;
    let result = measure(&cluster, arguments, from, to).await;
    format!("{:>7}{:>8}{result}", case.tables, case.megabytes)
}

fn measure_production(percent: u32, arguments: Arguments, from: u32, to: u32) -> String {
    let (sender, result) = std::sync::mpsc::channel();
    PrivateNetwork::run(3, move |network| async move {
        log_progress(&format!("production at {percent}%: loading"));
        let options = Options { major: Some(from), ..Options::default() };
        let mut fixture = ProductionCluster::start(network, options, Scale(percent)).await;
        let cluster = &fixture.cluster;
        await_backup(cluster, 1).await;
        vacuum_and_replay(cluster).await;
        let row = Box::pin(measure(cluster, &arguments, from, to)).await;
        let primary = cluster.superuser(cluster.primary().await.index).await;
        fixture.verify_subscriber(&primary).await;
        sender.send(row).expect("the receiver exists");
    });
    format!("production{percent:>4}%{}", result.try_recv().expect("the case needs root"))
}

/// Upgrades a loaded cluster, and returns the measured columns of its row.
async fn measure(cluster: &Cluster, arguments: &Arguments, from: u32, to: u32) -> String {
    let Arguments { clients, pause_only, .. } = *arguments;
    cluster.wait_for_feature_level().await;
    cluster.install_postgres(to);
    // Columns that are not measured show NaN.
    let mut by_hand = f64::NAN;
    if !pause_only {
        log_progress("  pg_upgrade --link");
        by_hand = time_pg_upgrade(cluster, from, to).await.as_secs_f64();
        log_progress("  hactl backup now");
        backup_command(cluster, "now").await.expect("the base backup succeeds");
    }
    must_run(&mut Command::new("sync"));

    log_progress("  hactl upgrade");
    let clones = || -> usize {
        cluster.nodes.iter().map(|node| node.daemon_log().matches("action=Clone").count()).sum()
    };
    let clones_before = clones();
    cluster.wait_healthy().await;
    let running = ProxyClients::start(cluster, clients, CLIENT_INTERVAL).await;
    let target = to.to_string();
    let output = cluster.hactl(&["--timeout", "30m", "upgrade", "--to", &target, "--yes"]).await;
    assert_eq!(output.code, 0, "{output:?}");
    log_progress(&format!("{}{}", output.stdout, output.stderr));
    let status = cluster.wait_healthy().await;
    cluster.wait_for_rows(10 * clients).await;
    let report = running.stop().await;
    report.errors.iter().take(5).for_each(|error| log_progress(error));
    cluster.verify_rows(Vec::new(), Instant::now()).await;
    let package = status.cluster()["upgrade"]["package_bytes"].as_f64().expect("the package size");
    let upload = if pause_only { f64::NAN } else { upload_percent(cluster).await };
    format!(
        "{:>10.1} s{:>11.1} s{:>7.2}{:>10.1} s{:>8}{:>11.1} MB{:>11}{upload:>13.1}%",
        by_hand,
        report.write_pause.as_secs_f64(),
        report.write_pause.as_secs_f64() / by_hand,
        report.read_pause.as_secs_f64(),
        report.errors.len(),
        package / 1e6,
        clones() - clones_before,
    )
}

fn main() {
    let arguments = Arguments::parse();
    let Some((from, to)) = majors::available_upgrade_pair() else {
        return log_progress(&format!("skipped: needs PostgreSQL {:?}", majors::upgrade_pair()));
    };
    let run = |case: &Case| runtime().block_on(measure_case(*case, &arguments, from, to));
    let mut rows: Vec<String> = arguments.cases.iter().map(run).collect();
    rows.extend(arguments.production.map(|n| measure_production(n, arguments.clone(), from, to)));
    println!(
        "\n{:>7}{:>8}{:>12}{:>13}{:>7}{:>12}{:>8}{:>14}{:>11}{:>14}",
        "tables",
        "MB",
        "pg_upgrade",
        "write pause",
        "ratio",
        "read pause",
        "errors",
        "to a standby",
        "re-cloned",
        "first backup"
    );
    println!("{}", rows.join("\n"));
    machine::describe(&[("upgrade", format!("PostgreSQL {from} to {to}"))]);
}
