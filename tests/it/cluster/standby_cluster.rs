//! Standby clusters: the cluster moves to another data center and back without losing a commit.
//! Neither data center can see the other's files, and their members have different names and paths.

mod major_upgrade;
mod members;

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use quorate_harness::config::RO_PORT;
use quorate_harness::{
    Cluster, Conn, Endpoint, HEAL_TIMEOUT, HactlOutput, Mode, Node, Options, Proc, application,
    restored, until, write_file,
};
use serde_json::Value;

fn options(control_plane: &'static str, member: String) -> Options {
    let first = Options {
        control_plane,
        nodes: 2,
        member: vec![member],
        isolated: true,
        // Each poll of the repository copies a whole segment.
        cluster: vec!["initdb.wal_segment_bytes = '1MB'".to_owned()],
        ..Options::default()
    };
    match control_plane {
        "one" => first,
        _ => Options { member_names: "xy", data_dir: "pgdata", ..first },
    }
}

async fn hactl_ok(cluster: &Cluster, arguments: &[&str]) -> HactlOutput {
    let done = cluster.hactl(arguments).await;
    assert_eq!(done.code, 0, "{arguments:?}: {done:?}");
    done
}

async fn set_config(cluster: &Cluster, assignments: &[&str]) {
    hactl_ok(cluster, &[&["config", "set", "--yes", "--no-validate"], assignments].concat()).await;
}

/// Waits until the first member's entry in the status satisfies `wanted`.
async fn wait_for_first_member(cluster: &Cluster, what: &str, wanted: impl Fn(&Value) -> bool) {
    until(what, HEAL_TIMEOUT, || async {
        wanted(&cluster.status().await?.cluster()["members"][0]).then_some(())
    })
    .await;
}

/// Connects as the application, without asking for a primary.
async fn connect_reader(
    node: &Node,
    port: u16,
    database: &str,
) -> Result<Conn, tokio_postgres::Error> {
    let mut config = application(&[Endpoint { host: node.host.clone(), port }], false);
    Conn::open(config.dbname(database)).await
}

/// Waits until `sql` returns `expected` at this port of the node.
pub(super) async fn wait_for_result(node: &Node, port: u16, sql: &str, expected: &str) {
    until(&format!("{sql} returns {expected} at port {port}"), HEAL_TIMEOUT, || async {
        let rows = connect_reader(node, port, "postgres").await.ok()?.rows(sql).await.ok()?;
        (rows.first()?.first()? == expected).then_some(())
    })
    .await;
}

async fn http(node: &Node, path: &str) -> String {
    node.http_get(path).await.expect("an HTTP response")
}

pub(super) async fn checksums(cluster: &Cluster) -> String {
    restored::checksums(&cluster.superuser(cluster.primary().await.index).await).await
}

/// Waits until the backup summary in the status starts with `prefix`, which says what the standby
/// cluster follows.
async fn wait_for_summary(cluster: &Cluster, prefix: &str) {
    until(&format!("the backup summary starts with {prefix:?}"), HEAL_TIMEOUT, || async {
        let status = cluster.hactl(&["status", "-o", "json"]).await.json()?;
        let summary = status["clusters"][0]["backups"]["summary"].as_str()?.to_owned();
        summary.starts_with(prefix).then_some(())
    })
    .await;
}

/// Waits until the member that will be promoted replays WAL. The summary may describe another
/// member.
async fn wait_for_replay(cluster: &Cluster) {
    wait_for_first_member(cluster, "the standby cluster replays WAL", |member| {
        member["following"].is_object()
    })
    .await;
}

/// Demotes the cluster from its primary's node and returns the demotion token.
pub(super) async fn demote(cluster: &Cluster) -> String {
    let config = cluster.primary().await.config();
    let config = config.to_str().expect("UTF-8");
    let ended = cluster
        .hactl(&["cluster", "demote", "main", "--yes", "--config", config, "-o", "json"])
        .await;
    assert_eq!(ended.code, 0, "{ended:?}");
    ended.json().expect("JSON")["token"].as_str().expect("a token").to_owned()
}

pub(super) async fn promote(cluster: &Cluster, more: &[&str]) -> HactlOutput {
    let config = cluster.nodes[0].config();
    let config = config.to_str().expect("UTF-8");
    cluster
        .hactl(&[&["cluster", "promote", "main", "--yes", "--config", config], more].concat())
        .await
}

async fn export_key(cluster: &Cluster, file: &Path) {
    let config = cluster.nodes[0].config();
    let config = config.to_str().expect("UTF-8");
    let printed = cluster.must(&["backup", "key", "--config", config]).await.stdout;
    write_file(file, &printed, 0o600);
}

/// Takes the first base backup, which a primary would leave to a standby for a minute.
async fn back_up(cluster: &Cluster) {
    let config = cluster.nodes[0].config();
    cluster.must(&["backup", "now", "--fast", "--config", config.to_str().expect("UTF-8")]).await;
}

async fn rows(cluster: &Cluster) -> BTreeSet<i64> {
    let conn = cluster.superuser(cluster.primary().await.index).await;
    let rows = conn.must("SELECT string_agg(id::text, ' ') FROM q_rows").await;
    rows.split(' ').map(|id| id.parse().expect("a number")).collect()
}

/// Starts a primary cluster of one node, and prepares a standby cluster that has only its repository.
/// Both run `program`, if given.
pub(super) async fn prepare_pair(
    dir: &Path,
    base: Options,
    program: Option<PathBuf>,
) -> (Cluster, Cluster) {
    let (key, backup) = (dir.join("key"), restored::backup_section(dir, 24));
    let follows =
        backup.replace("[backup]", &format!("follow = true\n[backup]\nkey_file = {key:?}"));
    let one = Options { control_plane: "one", nodes: 1, member: vec![backup], ..base.clone() };
    let two = Options { control_plane: "two", member_names: "xyz", member: vec![follows], ..base };
    let first = Cluster::prepare("a_primary_cluster", &one);
    let second = Cluster::prepare("a_standby_cluster", &two);
    first.nodes.iter().chain(&second.nodes).for_each(|node| node.install(program.clone()));
    first.bring_up(&one).await;
    export_key(&first, &key).await;
    back_up(&first).await;
    (first, second)
}

#[tokio::test(flavor = "multi_thread")]
async fn cluster_moves_to_another_data_center_and_back() {
    let dir = restored::repository_dir();
    let repository = dir.path().join("site");
    let key = dir.path().join("key");
    let backup = |more: &str| {
        format!("[backup]\nverify_days = 0\n{more}\n[[backup.site]]\naddress = {repository:?}")
    };

    let one = options("one", backup(""));
    let more = format!("key_file = {key:?}");
    let two =
        Options { proxies: true, ..options("two", format!("follow = true\n{}", backup(&more))) };
    let first = Cluster::prepare("the_first_data_centre", &one);
    let second = Cluster::prepare("the_second_data_centre", &two);
    first.bring_up(&one).await;
    let writer = first.writer(Mode::Fresh);
    first.wait_for_rows(30).await;
    export_key(&first, &key).await;
    // Once it exists, the first cluster may also become a standby cluster.
    for node in first.member_nodes() {
        let text = std::fs::read_to_string(node.config()).expect("read the configuration file");
        write_file(&node.config(), &text.replace("[backup]", "follow = true\n[backup]"), 0o644);
        node.terminate_daemon().await;
        node.start();
    }
    first.wait_healthy().await;

    eprintln!("-- the standby cluster replicates; promotion is refused before a demotion");
    for node in &second.nodes {
        node.start();
    }
    wait_for_summary(&second, "standby cluster of one; recoverable from").await;
    wait_for_replay(&second).await;
    assert_serves_reads(&second).await;
    let refused = promote(&second, &[]).await;
    assert!(
        refused.code == 1
            && refused.stderr.contains("still the primary cluster in control plane one"),
        "{refused:?}"
    );

    eprintln!("-- the configuration changes after the base backup");
    // A library that only the first data center has.
    let library = first.dir().join("library.so");
    let libdir = on_primary(&first, "SELECT setting FROM pg_config WHERE name = 'PKGLIBDIR'").await;
    std::fs::copy(Path::new(&libdir).join("pgoutput.so"), &library).expect("copy the library");
    let (x, rule) = (&second.nodes[0], "host postgres all 127.0.0.0/8 scram-sha-256");
    until("the first rules allow every database", HEAL_TIMEOUT, || async {
        connect_reader(x, x.sql().port, "template1").await.ok()
    })
    .await;
    set_config(
        &first,
        &["work_mem=9MB", "max_prepared_transactions=10", &format!("hba=[{rule:?}]")],
    )
    .await;
    // A member that restarts before it has received the change keeps the old limit.
    until("the primary restarts with the new limit", HEAL_TIMEOUT, || async {
        first.must(&["restart", "--rolling", "--yes"]).await;
        first.wait_healthy().await;
        (on_primary(&first, "SHOW max_prepared_transactions").await == "10").then_some(())
    })
    .await;
    on_primary(&first, "BEGIN; CREATE TABLE prepared AS SELECT 1 AS i; PREPARE TRANSACTION 'p'")
        .await;
    on_primary(&first, "COMMIT PREPARED 'p'").await;
    first.wait_for_rows(10).await;
    writer.stop().await;
    wait_for_result(
        x,
        x.sql().port,
        "SELECT current_setting('work_mem') || to_regclass('prepared')",
        "9MBprepared",
    )
    .await;
    // The member may be restarting for the new limit, which fails a connection in other ways.
    until("the rule is removed", HEAL_TIMEOUT, || async {
        let error = connect_reader(x, x.sql().port, "template1").await.err()?;
        format!("{error:?}").contains("no pg_hba.conf entry").then_some(())
    })
    .await;
    set_config(&first, &[&format!("shared_preload_libraries={}", library.display())]).await;

    eprintln!("-- a promotion that cannot finish is refused, and the repository keeps its owner");
    let (sums, owner) =
        (checksums(&first).await, repository_dir(&first, dir.path()).await.join("id"));
    let token = demote(&first).await;
    wait_for_summary(&second, "demoted to a standby cluster, no primary cluster yet").await;
    let refused = promote(&second, &["--token", "77:0/1"]).await;
    assert!(refused.code == 1 && refused.stderr.contains("no WAL of timeline 77"), "{refused:?}");
    let demoted = std::fs::read(&owner).expect("read the repository's id object");
    let refused = promote(&second, &["--token", &token]).await;
    assert!(refused.code == 1 && refused.stderr.contains("library.so"), "{refused:?}");
    assert_eq!(std::fs::read(&owner).expect("read the repository's id object"), demoted);
    let possible = promote(&first, &["--token", &token, "--dry-run"]).await;
    assert_eq!(possible.code, 0, "{possible:?}");
    wait_for_first_member(
        &second,
        "the standby replays again and reports the missing library",
        |member| {
            member["following"].is_object() && member["problems"].to_string().contains("library.so")
        },
    )
    .await;

    eprintln!("-- promote the second data center");
    let promoted =
        promote(&second, &["--token", &token, "--set", "shared_preload_libraries="]).await;
    assert_eq!(promoted.code, 0, "{promoted:?}");
    second.wait_healthy().await;
    assert_eq!(checksums(&second).await, sums);
    restored::assert_contains_acknowledged(&first, &rows(&second).await);
    assert_eq!(on_primary(&second, "SHOW work_mem").await, "9MB");
    let shown = hactl_ok(&second, &["config", "show", "-o", "json"]).await.json().expect("JSON");
    assert_eq!(shown["spec"]["hba"], serde_json::json!([rule]));
    assert!(!shown.to_string().contains("ssl"), "{shown}");
    set_config(&second, &["work_mem=11MB"]).await;

    eprintln!("-- the first data center replicates with its existing data and is promoted again");
    wait_for_summary(&first, "standby cluster of two; recoverable from").await;
    wait_for_replay(&first).await;
    let writer = second.writer(Mode::Fresh);
    second.wait_for_rows(30).await;
    writer.stop().await;
    let sums = checksums(&second).await;
    let token = demote(&second).await;
    let promoted = promote(&first, &["--token", &token]).await;
    assert_eq!(promoted.code, 0, "{promoted:?}");
    first.wait_healthy().await;
    assert_eq!(checksums(&first).await, sums);
    assert_eq!(
        on_primary(&first, "SHOW work_mem").await,
        "9MB",
        "the first data center keeps its own configuration"
    );
    let all = rows(&first).await;
    restored::assert_contains_acknowledged(&first, &all);
    restored::assert_contains_acknowledged(&second, &all);
    for node in first.member_nodes() {
        let log = std::fs::read_to_string(node.log_path()).expect("read the daemon log");
        assert!(
            !log.contains("restoring a base backup for the standby cluster"),
            "{} was restored from a backup",
            node.member
        );
    }

    eprintln!("-- the first data center is lost: the second is promoted with the archived WAL");
    wait_for_summary(&second, "standby cluster of one; recoverable from").await;
    let lost = first.wait_healthy().await.epoch();
    restored::wait_for_archive(&first).await;
    for node in &first.nodes {
        node.kill_everything().await;
    }
    let refused = promote(&second, &[]).await;
    assert!(refused.code == 1 && refused.stderr.contains("--accept-data-loss"), "{refused:?}");
    let promoted = promote(&second, &["--accept-data-loss"]).await;
    assert_eq!(promoted.code, 0, "{promoted:?}");
    let led = second.wait_healthy().await.epoch();
    // Both data centers may have continued from the same end of WAL, and the first may still
    // advance its epoch.
    assert!(led > lost + 5, "{lost} and {led}");
    assert_eq!(checksums(&second).await, sums);

    eprintln!("-- the first data center returns, stops automatically, and becomes a standby");
    for node in &first.nodes {
        node.start();
    }
    until("the first data center removes its cluster", HEAL_TIMEOUT, || async {
        let status = first.hactl(&["cluster", "list", "-o", "json"]).await.json()?;
        status["clusters"].as_array()?.is_empty().then_some(())
    })
    .await;
    let config = first.nodes[0].config();
    let config = config.to_str().expect("UTF-8");
    let demoted = first
        .hactl(&["cluster", "demote", "main", "--yes", "--config", config, "-o", "json"])
        .await;
    assert!(demoted.json().is_some_and(|json| json["token"].is_null()), "{demoted:?}");
    wait_for_summary(&first, "standby cluster of two; recoverable from").await;
    wait_for_replay(&first).await;
    let writer = second.writer(Mode::Fresh);
    second.wait_for_rows(30).await;
    let token = demote(&second).await;
    writer.stop().await;
    let promoted = promote(&first, &["--token", &token]).await;
    assert_eq!(promoted.code, 0, "{promoted:?}");
    first.wait_healthy().await;
    restored::assert_contains_acknowledged(&second, &rows(&first).await);
}

/// Checks that a standby cluster serves reads, takes no writes, and looks healthy.
async fn assert_serves_reads(cluster: &Cluster) {
    let (node, port) = (&cluster.nodes[0], cluster.nodes[0].sql().port);
    wait_for_result(
        node,
        port,
        "SELECT count(*) > 30 AND current_setting('ssl')::bool FROM q_rows",
        "t",
    )
    .await;
    wait_for_result(node, RO_PORT, "SELECT pg_is_in_recovery()", "t").await;
    let conn = connect_reader(node, port, "postgres").await.expect("a connection");
    conn.rows("BEGIN READ WRITE; INSERT INTO q_rows (id) VALUES (-1)")
        .await
        .expect_err("a standby cluster must reject writes");
    assert_eq!(cluster.writes_at(&node.host).await, None);
    let status = until("both members serve reads", HEAL_TIMEOUT, || async {
        let status = cluster.status().await?;
        (status.cluster()["standby"]["members_serving_reads"] == 2).then_some(status)
    })
    .await;
    eprintln!("{}", status.cluster()["backups"]["summary"]);
    until("the status looks healthy", HEAL_TIMEOUT, || async {
        let (shown, doctor) = (cluster.hactl(&["status"]).await, cluster.hactl(&["doctor"]).await);
        let text = shown.stdout + &doctor.stdout;
        let is_bad = ["NO PRIMARY", " down ", "cluster.primary", "member.follows"]
            .iter()
            .any(|word| text.contains(word));
        let (replica, metrics) = (http(node, "/replica").await, http(node, "/metrics").await);
        let runs = metrics
            .lines()
            .any(|line| line.starts_with("patroni_postgres_running") && line.ends_with(" 1"));
        (shown.code == 0
            && metrics.lines().any(|line| line.starts_with("quorate_replication_lag_seconds"))
            && text.contains("standby cluster of one")
            && text.contains("members replicating")
            && !is_bad
            && replica.contains(" 200 ")
            && runs)
            .then_some(())
    })
    .await;
    assert!(http(node, "/primary").await.contains(" 503 "));
}

#[tokio::test(flavor = "multi_thread")]
async fn cluster_configuration_is_restored_after_all_nodes_are_lost() {
    let dir = restored::repository_dir();
    let backup = restored::backup_section(dir.path(), 0);
    let one = Options { nodes: 1, ..options("one", backup.clone()) };
    let lost = Cluster::start("a_cluster_that_is_lost", &one).await;
    let (config, key) = (lost.nodes[0].config(), dir.path().join("key"));
    let (config, key_file) = (config.to_str().expect("UTF-8"), key.to_str().expect("UTF-8"));
    export_key(&lost, &key).await;
    hactl_ok(&lost, &["backup", "now", "--fast", "--config", config]).await;
    let rule = "host all all 127.0.0.0/8 scram-sha-256";
    let changes = [
        "work_mem=9MB",
        "slot_ttl_ms=77000",
        &format!("hba=[{rule:?}]"),
        "--unset",
        "log_line_prefix",
    ];
    set_config(&lost, &changes).await;
    on_primary(&lost, "CREATE TABLE kept AS SELECT generate_series(1, 1000)").await;
    restored::wait_for_archive(&lost).await;
    until("the configuration change is backed up", HEAL_TIMEOUT, || async {
        let printed = lost.hactl(&["backup", "config", "--config", config]).await;
        printed.stdout.contains("work_mem = \"9MB\"").then_some(())
    })
    .await;
    let (sums, before) =
        (checksums(&lost).await, hactl_ok(&lost, &["config", "show", "-o", "json"]).await);
    let file = restored::restore_config(&lost, dir.path(), &backup);
    lost.nodes[0].kill_everything().await;

    // The new node's file has the original parameters and both original rules.
    let two = Options { nodes: 1, ..options("two", format!("adopt = true\n{backup}")) };
    let new = Cluster::prepare("a_cluster_on_new_nodes", &two);
    let (into, data) = (dir.path().join("restored"), new.nodes[0].data_dir());
    let restore = ["restore", "--into", into.to_str().expect("UTF-8"), "--config", &file];
    let done = restored::isolated_hactl(&restore).await;
    assert_eq!(done.code, 0, "{done:?}");
    std::fs::create_dir_all(data.parent().expect("a parent")).expect("mkdir");
    std::fs::rename(into, &data).expect("move the restored data directory");
    new.nodes[0].start();
    let config = new.nodes[0].config();
    let resume = [
        "backup",
        "resume",
        "--yes",
        "--key-file",
        key_file,
        "--config",
        config.to_str().expect("UTF-8"),
    ];
    // The daemon may not be listening yet, which fails the command in another way.
    until("the refusal says to adopt first", HEAL_TIMEOUT, || async {
        let early = new.hactl(&[&resume[..], &["--dry-run"]].concat()).await;
        assert_ne!(early.code, 0, "{early:?}");
        (early.code == 1 && early.stderr.contains("hactl cluster adopt")).then_some(())
    })
    .await;
    new.leader_status().await;
    new.must(&["cluster", "adopt", "--primary", "x", "--yes"]).await;
    new.wait_healthy().await;
    assert_eq!(checksums(&new).await, sums);
    assert_eq!(on_primary(&new, "SHOW work_mem").await, "9MB");
    let after = hactl_ok(&new, &["config", "show", "-o", "json"]).await;
    let (before, after) = (before.json().expect("JSON"), after.json().expect("JSON"));
    for key in ["hba", "slot_ttl_ms"] {
        assert_eq!(after["spec"][key], before["spec"][key], "{key}");
    }
    assert!(!after.to_string().contains("%m [%p]"), "{after}");
    assert!(!data.join("quorate.cluster.json").exists());
    hactl_ok(&new, &resume).await;
    // With a higher turn, a cluster that a switchover promotes would take itself for deposed.
    let id = std::fs::read(repository_dir(&new, dir.path()).await.join("id")).expect("read `id`");
    let id: Value = serde_json::from_slice(&id).expect("JSON");
    assert_eq!(id["turn"], new.leader_status().await.cluster()["epoch"]);
}

/// Waits until both members of the standby cluster stream from the primary and have flushed all its
/// current WAL.
async fn wait_for_streaming(cluster: &Cluster) {
    let conn = cluster.superuser(cluster.primary().await.index).await;
    let end = conn.must("SELECT pg_current_wal_flush_lsn()").await;
    let query = format!(
        "SELECT count(*) FROM pg_stat_replication JOIN pg_stat_ssl USING (pid) \
         WHERE usename = 'centre' AND ssl AND sync_state = 'async' AND flush_lsn >= '{end}'"
    );
    until("both standby cluster members stream and have caught up", HEAL_TIMEOUT, || async {
        (conn.must(&query).await == "2").then_some(())
    })
    .await;
}

pub(super) async fn on_primary(cluster: &Cluster, sql: &str) -> String {
    cluster.superuser(cluster.primary().await.index).await.must(sql).await
}

const PASSWORD: &str = "it's: right";

/// Starts a primary cluster, and a standby cluster that streams from it with the given password.
/// The primary cluster has `nodes` nodes.
async fn start_streaming_pair(dir: &Path, nodes: usize, given: &str) -> (Cluster, Cluster) {
    let [key, password] = ["key", "password"].map(|name| dir.join(name));
    let backup = restored::backup_section(dir, 24);
    // A standby's name decides how long it waits for its turn at a backup. `d` does not wait.
    let one = Options { nodes, member_names: "ad", ..options("one", backup.clone()) };
    let first = Cluster::prepare("a_data_centre_that_is_streamed", &one);
    for node in &first.nodes {
        let text = std::fs::read_to_string(node.config()).expect("read the configuration file");
        let rule = "hba = [\"hostssl replication centre 127.0.0.0/8 scram-sha-256\", ";
        write_file(&node.config(), &text.replace("hba = [", rule), 0o644);
    }
    first.bring_up(&one).await;
    on_primary(&first, &format!("CREATE ROLE centre LOGIN REPLICATION PASSWORD $${PASSWORD}$$"))
        .await;
    export_key(&first, &key).await;
    if nodes == 1 {
        back_up(&first).await;
    }
    write_file(&password, given, 0o600);
    let from: Vec<_> =
        first.nodes.iter().map(|node| format!("{}:{}", node.host, node.sql().port)).collect();
    let member = format!(
        "follow = true\n[member.stream]\nfrom = {from:?}\nuser = 'centre'\npassword_file = {password:?}\n{}",
        backup.replacen("[backup]", &format!("[backup]\nkey_file = {key:?}"), 1)
    );
    let second = Cluster::prepare("a_data_centre_that_streams", &options("two", member));
    second.nodes.iter().for_each(|node| node.start());
    (first, second)
}

#[tokio::test(flavor = "multi_thread")]
async fn promotion_discards_wal_abandoned_by_the_other_data_center() {
    let dir = restored::repository_dir();
    let (first, second) = start_streaming_pair(dir.path(), 1, PASSWORD).await;
    wait_for_streaming(&first).await;
    on_primary(&first, "CREATE TABLE kept ()").await;
    on_primary(&first, "SELECT pg_create_restore_point('before')").await;
    on_primary(&first, "DROP TABLE kept").await;
    wait_for_streaming(&first).await;
    restored::wait_for_archive(&first).await;
    // The standby learns of the next epoch only during its promotion.
    let scheduler = second.nodes[0].backup_scheduler().expect("find the backup process");
    scheduler.freeze().await;
    let config = first.nodes[0].config();
    let config = config.to_str().expect("UTF-8");
    let back = first
        .hactl(&["restore", "--in-place", "--name", "before", "--yes", "--config", config])
        .await;
    assert_eq!(back.code, 0, "{back:?}");
    first.wait_healthy().await;
    restored::wait_for_archive(&first).await;
    // No member streams, so only the command itself can find the primary.
    assert_refused_beside_primary(&second, "accepts writes").await;
    first.nodes[0].kill_everything().await;
    let promoted = promote_with_frozen_follower(&second, scheduler).await;
    assert_eq!(promoted.code, 0, "{promoted:?}");
    second.wait_healthy().await;
    assert_eq!(on_primary(&second, "SELECT count(*) FROM kept").await, "0");
}

async fn assert_refused_beside_primary(cluster: &Cluster, evidence: &str) {
    let refused = promote(cluster, &["--accept-data-loss"]).await;
    assert!(refused.code == 1 && refused.stderr.contains(evidence), "{refused:?}");
}

/// Returns a copy of `second`'s node file in which `[member.stream]` leads to closed ports.
fn hide_other_data_center(first: &Cluster, second: &Cluster) -> String {
    let original = second.nodes[0].config();
    let mut text = std::fs::read_to_string(&original).expect("read the configuration file");
    for node in &first.nodes {
        let address = format!("{}:{}", node.host, node.sql().port);
        text = text.replace(&address, &format!("{}:1", node.host));
    }
    let copy = original.with_file_name("hidden.toml");
    write_file(&copy, &text, 0o644);
    copy.to_str().expect("UTF-8").to_owned()
}

/// Returns the cluster's directory in the repository below `dir`.
async fn repository_dir(cluster: &Cluster, dir: &Path) -> PathBuf {
    let system = on_primary(cluster, "SELECT system_identifier FROM pg_control_system()").await;
    dir.join("site/main").join(system)
}

/// Whether a promotion has asked the first member's follower to stop.
fn is_promoting(cluster: &Cluster) -> bool {
    let lock = std::fs::File::open(cluster.nodes[0].member_dir().join("promotion.lock"));
    lock.is_ok_and(|lock| lock.try_lock_shared().is_err())
}

/// Promotes a member whose backup process is frozen until the promotion asks it to stop.
async fn promote_with_frozen_follower(cluster: &Cluster, scheduler: Proc) -> HactlOutput {
    let thaws = until("the promotion has begun", HEAL_TIMEOUT, || async {
        is_promoting(cluster).then(|| scheduler.thaw())
    });
    tokio::join!(promote(cluster, &["--accept-data-loss"]), thaws).0
}

#[tokio::test(flavor = "multi_thread")]
async fn promotion_across_a_wal_gap_uses_a_backup_even_if_interrupted() {
    let dir = restored::repository_dir();
    let (first, second) = start_streaming_pair(dir.path(), 1, "wrong").await;
    let data = second.nodes[0].data_dir();
    wait_for_replay(&second).await;
    let scheduler = second.nodes[0].backup_scheduler().expect("find the backup process");
    scheduler.freeze().await;
    let cluster_dir = repository_dir(&first, dir.path()).await;
    write_file(&data.join("site.crt"), "second", 0o644);
    write_file(&first.nodes[0].data_dir().join("site.crt"), "first", 0o644);

    eprintln!("-- archived WAL that the standby lacks is lost, and a later backup exists");
    for table in ["missed", "lost"] {
        on_primary(&first, &format!("CREATE TABLE {table} ()")).await;
        on_primary(&first, "SELECT pg_switch_wal()").await;
    }
    // Until their slice is complete, the archiver can upload the lost chunks again as a merged one.
    let slice = "SELECT div(pg_current_wal_insert_lsn() - '0/0', 16 << 20)";
    let incomplete = on_primary(&first, slice).await;
    while on_primary(&first, slice).await == incomplete {
        on_primary(&first, "SELECT pg_create_restore_point('fill'), pg_switch_wal()").await;
    }
    restored::wait_for_archive(&first).await;
    let lost = files(&cluster_dir.join("wal"));
    on_primary(&first, "CREATE TABLE kept ()").await;
    on_primary(&first, "SELECT pg_switch_wal()").await;
    let (existing, config) = (files(&cluster_dir), first.primary().await.config());
    let config = config.to_str().expect("UTF-8");
    let taken = first.hactl(&["backup", "now", "--fast", "--config", config]).await;
    assert_eq!(taken.code, 0, "{taken:?}");
    for node in &first.nodes {
        node.kill_everything().await;
    }
    lost.iter().for_each(|chunk| drop(std::fs::remove_file(chunk)));

    eprintln!("-- the restore fails midway because a pack is missing");
    let is_pack = |file: &&PathBuf| file.components().any(|part| part.as_os_str() == "pack");
    let packs: Vec<_> =
        files(&cluster_dir).difference(&existing).filter(is_pack).cloned().collect();
    let away = |pack: &Path| dir.path().join(pack.file_name().expect("a file name"));
    packs.iter().for_each(|pack| std::fs::rename(pack, away(pack)).expect("move the pack away"));
    let owner = std::fs::read(cluster_dir.join("id")).expect("read the repository's id object");
    let broken = promote_with_frozen_follower(&second, scheduler).await;
    assert!(broken.code == 1 && !data.join("global/pg_control").exists(), "{broken:?}");
    assert_eq!(
        std::fs::read(cluster_dir.join("id")).expect("read the repository's id object"),
        owner
    );
    packs.iter().for_each(|pack| std::fs::rename(away(pack), pack).expect("move the pack back"));
    until("the follower completes the restore", HEAL_TIMEOUT, || async {
        data.join("global/pg_control").exists().then_some(())
    })
    .await;
    let promoted = promote(&second, &["--accept-data-loss"]).await;
    assert_eq!(promoted.code, 0, "{promoted:?}");
    assert_eq!(on_primary(&second, "SELECT count(*) FROM missed, lost, kept").await, "0");
    assert_eq!(on_primary(&second, "SELECT pg_read_file('site.crt')").await, "second");
}

#[tokio::test(flavor = "multi_thread")]
async fn promotion_killed_during_or_after_replay_can_be_repeated() {
    let dir = restored::repository_dir();
    let (first, second) = start_streaming_pair(dir.path(), 1, PASSWORD).await;
    on_primary(&first, "CREATE TABLE kept AS SELECT generate_series(1, 1000)").await;
    wait_for_streaming(&first).await;
    let sums = checksums(&first).await;
    for node in &first.nodes {
        node.kill_everything().await;
    }
    wait_for_first_member(&second, "streaming ends", |m| m["following"]["streaming"] == false)
        .await;
    // Also kill the backup process that was following, once it is too late for it to restart.
    let scheduler = second.nodes[0].backup_scheduler().expect("find the backup process");
    scheduler.freeze().await;
    let (data, config) = (second.nodes[0].data_dir(), second.nodes[0].config());
    let replays = || {
        if is_promoting(&second) {
            scheduler.signal(libc::SIGKILL);
        }
        data.join("recovery.signal").exists()
    };
    let opened = || {
        let pid_file = std::fs::read_to_string(data.join("postmaster.pid")).unwrap_or_default();
        pid_file.lines().nth(7).is_some_and(|state| state.trim() == "ready")
            && !data.join("recovery.signal").exists()
    };
    let mut ended = false;
    for moment in [&replays as &dyn Fn() -> bool, &opened] {
        let arguments = ["cluster", "promote", "main", "--yes", "--accept-data-loss", "--config"];
        let mut hactl = second.hactl_command(&arguments).arg(&config).spawn().expect("hactl");
        // Stop the process during each check, so that it barely gets past the target moment.
        let (process, started) = (Proc::find(hactl.id() as i32).expect("hactl"), Instant::now());
        while !moment() && hactl.try_wait().expect("poll hactl").is_none() {
            assert!(started.elapsed() < HEAL_TIMEOUT, "the promotion makes no progress");
            process.thaw();
            std::thread::sleep(Duration::from_millis(2));
            process.signal(libc::SIGSTOP);
            std::thread::sleep(Duration::from_millis(2));
        }
        hactl.kill().expect("kill hactl");
        let status = hactl.wait().expect("wait for hactl");
        assert!(status.code().is_none_or(|code| code == 0), "{status}");
        eprintln!("the promotion: {status}");
        ended = status.success();
        if ended {
            break;
        }
    }
    if !ended {
        let promoted = promote(&second, &["--accept-data-loss"]).await;
        assert!(
            promoted.code == 0 || promoted.stderr.contains("is already the primary cluster"),
            "{promoted:?}"
        );
    }
    second.wait_healthy().await;
    assert_eq!(checksums(&second).await, sums);
}

/// Returns all files below a directory.
fn files(dir: &Path) -> BTreeSet<PathBuf> {
    let entries = std::fs::read_dir(dir).into_iter().flatten().flatten().map(|e| e.path());
    entries.flat_map(|path| if path.is_dir() { files(&path) } else { [path].into() }).collect()
}

#[tokio::test(flavor = "multi_thread")]
async fn streaming_standby_cluster_has_unarchived_wal() {
    let dir = restored::repository_dir();
    let backup = restored::backup_section(dir.path(), 24);
    let (first, second) = start_streaming_pair(dir.path(), 2, "wrong").await;

    eprintln!("-- the status reports a wrong streaming password until it is fixed");
    until("the status reports the failed authentication", HEAL_TIMEOUT, || async {
        let status = second.hactl(&["status", "-o", "json"]).await;
        status.stdout.contains("password authentication failed").then_some(())
    })
    .await;
    write_file(&dir.path().join("password"), &format!("{PASSWORD}\r\n"), 0o600);
    wait_for_summary(&second, "standby cluster of one, streaming; ").await;

    eprintln!("-- a forced promotion is refused while this host or a member reaches the primary");
    // The members restart once to serve reads, which interrupts their streams.
    wait_for_first_member(&second, "reads are served", |m| m["following"]["serves_reads"] == true)
        .await;
    wait_for_streaming(&first).await;
    assert_refused_beside_primary(&second, "accepts writes").await;
    on_primary(&first, "ALTER ROLE centre NOLOGIN").await;
    assert_refused_beside_primary(&second, "may be its primary").await;
    on_primary(&first, "ALTER ROLE centre LOGIN").await;
    let hidden = hide_other_data_center(&first, &second);
    let forced = ["cluster", "promote", "main", "--yes", "--accept-data-loss", "--config", &hidden];
    let refused = second.hactl(&forced).await;
    assert!(refused.code == 1 && refused.stderr.contains("streams from it"), "{refused:?}");

    eprintln!("-- the standby cluster finds the new primary after a switchover");
    let writer = first.writer(Mode::Fresh);
    let switched = first.switchover(&first.standbys().await[0].member).await;
    assert_eq!(switched.code, 0, "{switched:?}");
    wait_for_streaming(&first).await;

    eprintln!("-- WAL archiving and then streaming stop, and the standby cluster is promoted");
    restored::wait_for_archive(&first).await;
    for node in &first.nodes {
        node.backup_scheduler().expect("find the backup process").freeze().await;
    }
    first.wait_for_rows(10).await;
    on_primary(&first, "SELECT pg_switch_wal()").await;
    first.wait_for_rows(10).await;
    let streamed = rows(&first).await;
    wait_for_streaming(&first).await;
    on_primary(&first, "ALTER ROLE centre NOLOGIN").await;
    let cut = "SELECT pg_terminate_backend(pid) FROM pg_stat_replication WHERE usename = 'centre'";
    on_primary(&first, cut).await;
    let promoted = second.hactl(&forced).await;
    let is_warned = promoted.stderr.contains("found no other primary");
    assert!(promoted.code == 0 && is_warned, "{promoted:?}");
    writer.stop().await;
    second.wait_healthy().await;
    assert!(rows(&second).await.is_superset(&streamed));
    restored::wait_for_archive(&second).await;
    assert!(!second.nodes[0].daemon_log().contains("the archived WAL has a gap"));
    assert!(restored::restore(&second, dir.path(), &backup).await.is_superset(&streamed));
}
