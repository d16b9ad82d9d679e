//! Restores a cluster's backups without access to its nodes' files, and reads the result with plain
//! PostgreSQL.

use std::collections::BTreeSet;
use std::path::Path;
use std::process::{Command, Stdio};

use crate::client::Conn;
use crate::cluster::Cluster;
use crate::isolation::isolate;
use crate::journal::Outcome;
use crate::programs::{HactlOutput, run_program};
use crate::{HEAL_TIMEOUT, config, hactl_bin, postgres_program, until};

/// Row count and content hash of every user table, on one line. The agent's own table changes at
/// any time.
pub const CHECKSUMS: &str = "SELECT string_agg(name || '=' || (xpath('//sum/text()', query_to_xml(format(\
    'SELECT count(*) || %L || coalesce(sum(hashtextextended(t::text, 0)), 0) AS sum FROM %s t', ':', name), \
    false, true, '')))[1], ' ' ORDER BY name) \
    FROM (SELECT format('%I.%I', schemaname, tablename) AS name FROM pg_tables \
    WHERE schemaname = 'public' AND tablename NOT LIKE 'quorate%') tables";

/// Creates a temporary directory that PostgreSQL can access, with an empty repository directory
/// `site` in it. It is on the same file system as the clusters, so a restored data directory can be
/// renamed into a node.
pub fn repository_dir() -> tempfile::TempDir {
    let dir = quorate_testkit::scratch::dir();
    let open = std::os::unix::fs::PermissionsExt::from_mode(0o755);
    std::fs::set_permissions(dir.path(), open).expect("chmod");
    std::fs::create_dir(dir.path().join("site")).expect("mkdir");
    dir
}

/// Returns a `[backup]` section for the repository in such a directory, with test restores
/// disabled.
pub fn backup_section(dir: &Path, every_hours: u32) -> String {
    let repository = dir.join("site");
    format!(
        "[backup]\nevery_hours = {every_hours}\nverify_days = 0\n[[backup.site]]\naddress = {repository:?}"
    )
}

/// Waits until the repositories have all WAL that the primary has written so far.
pub async fn wait_for_archive(cluster: &Cluster) {
    let primary = cluster.primary().await;
    let conn = cluster.superuser(primary.index).await;
    let end = conn.must("SELECT pg_logical_emit_message(false, 'test', 'archive this')").await;
    let timeline = "SELECT ('x' || left(pg_walfile_name(pg_current_wal_lsn()), 8))::bit(32)::int";
    let timeline = conn.must(timeline).await.parse().expect("parse an integer");
    let status = primary.member_dir().join("backup.json");
    until("all WAL is archived", HEAL_TIMEOUT, || async {
        let archived = archived_lsn(&status, timeline)?;
        let sql = format!("SELECT '{archived}'::pg_lsn >= '{end}'::pg_lsn");
        (conn.must(&sql).await == "t").then_some(())
    })
    .await;
}

/// Returns the archived LSN from the backup scheduler's status file, if it is on `timeline` or a
/// later one.
fn archived_lsn(status: &Path, timeline: u64) -> Option<String> {
    let status: serde_json::Value = serde_json::from_slice(&std::fs::read(status).ok()?).ok()?;
    let until = &status["log_until"];
    until[1].as_str().filter(|_| until[0].as_u64() >= Some(timeline)).map(str::to_owned)
}

/// Restores the latest state into `dir` using only the secret and the `[backup]` section, and
/// asserts that every acknowledged row exists.
pub async fn assert_restores_all_rows(cluster: &Cluster, dir: &Path, backup: &str) {
    assert_contains_acknowledged(cluster, &restore(cluster, dir, backup).await);
}

/// Restores the latest state into `dir` and returns the IDs of its rows.
pub async fn restore(cluster: &Cluster, dir: &Path, backup: &str) -> BTreeSet<i64> {
    let (file, into) = (restore_config(cluster, dir, backup), dir.join("restored"));
    let data = into.to_str().expect("UTF-8");
    let restored = isolated_hactl(&["restore", "--into", data, "--config", &file]).await;
    assert_eq!(restored.code, 0, "{restored:?}");
    rows(dir, data)
}

/// Writes the configuration for a machine without a node into `dir`, and returns its path.
pub fn restore_config(cluster: &Cluster, dir: &Path, backup: &str) -> String {
    std::fs::copy(cluster.dir().join("secret"), dir.join("secret"))
        .expect("copy the shared secret");
    let file = dir.join("restore.toml");
    config::write_file(&file, &format!("secret_file = \"secret\"\n{backup}\n"), 0o600);
    file.to_str().expect("UTF-8").to_owned()
}

/// Builds a command that cannot see any node's files.
pub fn isolated_command(program: &str) -> Command {
    let mut command = Command::new(program);
    command.current_dir("/").stdin(Stdio::null()).env("XDG_CONFIG_HOME", "/nonexistent");
    isolate(&mut command, None);
    command
}

/// Runs `hactl` without access to any node's files.
pub async fn isolated_hactl(arguments: &[&str]) -> HactlOutput {
    let mut command = isolated_command(hactl_bin());
    command.args(arguments);
    if let Some(dir) = crate::given_bin_dir().filter(|_| arguments.first() == Some(&"restore")) {
        command.arg("--bin-dir").arg(dir);
    }
    run_program(command).await
}

/// Checksums of the user tables of a running server.
pub async fn checksums(conn: &Conn) -> String {
    let sums = conn.must(CHECKSUMS).await;
    assert!(sums.contains('='), "there is no table to compare");
    sums
}

/// Checksums of the user tables in a restored data directory.
pub fn checksums_in(data: &str) -> String {
    query(data, CHECKSUMS)
}

/// Asserts that `rows` contains every row that was acknowledged to the cluster's clients.
pub fn assert_contains_acknowledged(cluster: &Cluster, rows: &BTreeSet<i64>) {
    let acknowledged = cluster.journal.entries().into_iter();
    let acknowledged =
        acknowledged.filter(|entry| matches!(entry.outcome, Outcome::Acknowledged { .. }));
    let acknowledged: BTreeSet<i64> = acknowledged.map(|entry| entry.id).collect();
    let missing: Vec<_> = acknowledged.difference(rows).collect();
    assert!(
        missing.is_empty() && acknowledged.len() > 20,
        "missing rows {missing:?} of {} acknowledged",
        acknowledged.len()
    );
}

/// Returns the IDs of the writers' rows in a restored data directory.
pub fn rows(_dir: &Path, data: &str) -> BTreeSet<i64> {
    query(data, "SELECT id FROM q_rows").lines().filter_map(|line| line.parse().ok()).collect()
}

/// Starts a restored data directory with plain `pg_ctl`, runs `sql`, and stops it.
pub fn query(data: &str, sql: &str) -> String {
    query_with(data, sql, |program| postgres_program(program).into())
}

/// Like [`query`], with the path of each PostgreSQL program from `find`.
pub fn query_with(data: &str, sql: &str, find: impl Fn(&str) -> std::ffi::OsString) -> String {
    let log = format!("{data}/test.log");
    let run = |program: &str, arguments: &[&str]| {
        let mut command = Command::new("runuser");
        command.args(["-u", "postgres", "--"]).arg(find(program)).args(arguments);
        isolate(&mut command, Some(Path::new(data)));
        command.current_dir("/").output().expect(program)
    };
    let started = run("pg_ctl", &["start", "-w", "-s", "-D", data, "-l", &log]);
    let answer = run("psql", &["-h", data, "-U", "postgres", "-d", "postgres", "-XqAtc", sql]);
    let stopped = run("pg_ctl", &["stop", "-w", "-s", "-m", "fast", "-D", data]);
    for output in [&started, &answer, &stopped] {
        let log = std::fs::read_to_string(&log).unwrap_or_default();
        assert!(output.status.success(), "{sql} in {data}: {output:?}\n{log}");
    }
    String::from_utf8(answer.stdout).expect("UTF-8").trim_end().to_owned()
}
