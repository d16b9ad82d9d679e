//! Tests a cluster whose `initdb` options all differ from the defaults, with custom tags and
//! without hot standby feedback.

use std::path::{Path, PathBuf};
use std::time::Instant;

use quorate_domain::spec::initdb::{InitdbOptions, LocaleProvider};
use quorate_harness::{
    Cluster, Conn, Endpoint, HEAL_TIMEOUT, HactlOutput, Mode, Node, Options, application, config,
    given_bin_dir, hanode_bin, restored, until, write_file,
};
use quorate_postgres::tools::initdb;

use super::failovers::log_size;
use super::http::{get_json, status};

/// The one locale that every host has as files, so that a node can be made to lack it.
const LOCALE: &str = "C.utf8";
const SYSTEM_LOCALES: &str = "/usr/lib/locale";
const SEGMENT_MB: u64 = 1;

/// The locales of one node, which start empty.
struct NodeLocales(PathBuf);

impl NodeLocales {
    /// Makes `hanode` run in a mount namespace with these locales on `node`.
    fn new(cluster: &Cluster, node: &Node) -> Self {
        let (dir, wrapper) = (cluster.dir().join("locales"), cluster.dir().join("hanode"));
        std::fs::create_dir(&dir).expect("mkdir");
        let script = format!(
            "#!/bin/sh\nexec unshare --mount sh -c 'mount --bind {} {SYSTEM_LOCALES} && exec {} \
             \"$@\"' sh \"$@\"\n",
            dir.display(),
            hanode_bin()
        );
        write_file(&wrapper, &script, 0o755);
        node.install(Some(wrapper));
        Self(dir)
    }

    fn install(&self) {
        let mut copy = std::process::Command::new("cp");
        copy.arg("-a").arg(Path::new(SYSTEM_LOCALES).join(LOCALE)).arg(&self.0);
        assert!(copy.status().expect("cp").success());
    }

    fn remove(&self) {
        std::fs::remove_dir_all(self.0.join(LOCALE)).expect("remove the locale");
    }
}

async fn has_icu() -> bool {
    let (locale_provider, icu_locale) = (LocaleProvider::Icu, Some("de".to_owned()));
    let options = InitdbOptions { locale_provider, icu_locale, ..InitdbOptions::default() };
    let found = initdb::find_host_problem(given_bin_dir().as_deref(), None, &options).await;
    found.expect("run initdb").is_none()
}

fn assert_fails_with(output: &HactlOutput, text: &str) {
    let all = format!("{} {}", output.stdout, output.stderr);
    let all = all.split_whitespace().collect::<Vec<_>>().join(" ");
    assert!(output.code != 0 && all.contains(text), "{output:?}");
}

async fn await_json(cluster: &Cluster, command: &str, text: &str) {
    until(&format!("hactl {command} shows {text}"), HEAL_TIMEOUT, || async {
        cluster.hactl(&[command, "-o", "json"]).await.stdout.contains(text).then_some(())
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_cluster_without_defaults_fails_over_and_is_restored() {
    let repository = restored::repository_dir();
    let backup = restored::backup_section(repository.path(), 0);
    let has_icu = has_icu().await;
    let icu = if has_icu { "locale_provider = 'icu'\nicu_locale = 'de'" } else { "" };
    let options = Options {
        cluster: vec![format!(
            "[cluster.initdb]\nencoding = 'LATIN1'\nlocale = '{LOCALE}'\nlc_collate = 'C'\n\
             lc_ctype = 'C'\ndata_checksums = false\nwal_segment_bytes = '{SEGMENT_MB}MB'\n{icu}"
        )],
        parameters: vec!["max_standby_streaming_delay = -1".to_owned()],
        member: vec!["tags = { dc = 'old' }".to_owned(), backup.clone()],
        proxies: true,
        ..Options::default()
    };
    let cluster = Cluster::prepare("initdb_options", &options);
    let (primary, lacking) = (cluster.node_of("a"), cluster.node_of("c"));
    let locales = NodeLocales::new(&cluster, lacking);

    eprintln!("-- nothing is created while a node lacks the locale");
    for (node, passes) in [(primary, true), (lacking, false)] {
        let check = node.hanode(&["check", "--config"]).arg(node.config()).output().expect("check");
        let is_named = String::from_utf8_lossy(&check.stderr).contains("not installed (node n3)");
        assert_eq!((check.status.success(), is_named), (passes, !passes), "{check:?}");
    }
    cluster.nodes.iter().for_each(Node::start);
    await_json(&cluster, "explain", "bootstrap.locale").await;
    await_json(&cluster, "doctor", "on node n3, initdb.locale").await;
    assert!(cluster.nodes.iter().all(|node| !node.data_dir().join("PG_VERSION").exists()));
    let change_locale = ["config", "set", "initdb.locale=C", "--dry-run"];
    let accepted = cluster.hactl(&change_locale).await;
    assert!(accepted.stdout.contains("+ initdb.locale = C"), "{accepted:?}");

    eprintln!("-- the cluster is created once the locale is installed");
    locales.install();
    cluster.wait_for_feature_level().await;
    cluster.prepare_database().await;
    assert_fails_with(&cluster.hactl(&change_locale).await, "initdb.locale cannot be changed");
    let conn = cluster.superuser(primary.index).await;
    let chosen = "SELECT concat_ws(' ', getdatabaseencoding(), current_setting('lc_time'), \
                  current_setting('data_checksums'), current_setting('wal_segment_size'), \
                  chr(228) < 'b')";
    let expected =
        format!("LATIN1 {LOCALE} off {SEGMENT_MB}MB {}", if has_icu { 't' } else { 'f' });
    assert_eq!(conn.must(chosen).await, expected);
    conn.must("CREATE DATABASE \"büro\"").await;
    for port in [config::RW_PORT, config::POOL_PORT, config::AUTO_PORT] {
        let login = application(&[Endpoint { host: primary.host.clone(), port }], false);
        let connect = || async { Conn::open(&login).await.ok() };
        let client = until("the proxy accepts a client", HEAL_TIMEOUT, connect).await;
        assert_eq!(client.must("SELECT 'ä' || octet_length('ä')").await, "ä1", "port {port}");
    }

    eprintln!("-- a member that has lost the locale is neither promoted nor cloned");
    locales.remove();
    lacking.terminate_daemon().await;
    lacking.start();
    await_json(&cluster, "status", "locale-missing").await;
    let switchover = cluster.hactl(&["switchover", "--to", "c", "--yes"]).await;
    assert_fails_with(&switchover, "is not installed");
    let reinit = cluster.hactl(&["reinit", "c", "--yes", "--no-wait"]).await;
    assert_eq!(reinit.code, 0, "{reinit:?}");
    await_json(&cluster, "status", "cloning waits until this node supports").await;
    locales.install();
    await_json(&cluster, "old-data", "\"path\"").await;
    cluster.wait_healthy().await;

    change_tags(&cluster, cluster.node_of("b")).await;
    let file = primary.config();
    let now = ["backup", "now", "--fast", "--config", file.to_str().expect("UTF-8")];
    cluster.must(&now).await;
    fail_over_with_blocked_replay(&cluster, primary).await;

    eprintln!("-- the backup and the WAL of both timelines are restored");
    restored::wait_for_archive(&cluster).await;
    restored::assert_restores_all_rows(&cluster, repository.path(), &backup).await;
    let history = cluster.hactl(&["history", "-n", "200", "-o", "json"]).await.stdout;
    assert!(!history.contains("büro"), "a database name raised an alarm: {history}");
}

async fn change_tags(cluster: &Cluster, standby: &Node) {
    eprintln!("-- a reload changes the tags, unless they are invalid");
    let original = std::fs::read_to_string(standby.config()).expect("read the configuration");
    let reload = async |tags: &str| {
        write_file(&standby.config(), &original.replace("dc = 'old'", tags), 0o644);
        cluster.hactl(&["reload", &standby.member]).await
    };
    assert_fails_with(&reload("dc = 'new', nofailover = true").await, "is a built-in tag");
    assert_eq!(status(standby, "/replica?tag_dc=old").await, 200);
    let reloaded = reload("dc = 'new', rack = 7").await;
    assert_eq!(reloaded.code, 0, "{reloaded:?}");
    let expected = serde_json::json!({"dc": "new", "rack": 7});
    until("another node and the member's own show the tags", HEAL_TIMEOUT, || async {
        let listed = get_json(&cluster.nodes[0], "/cluster").await;
        let own = get_json(standby, "/patroni").await;
        (listed["members"][standby.index]["tags"] == expected && own["tags"] == expected)
            .then_some(())
    })
    .await;
    assert_eq!(status(standby, "/replica?tag_dc=new&tag_rack=7").await, 200);
    assert_eq!(status(standby, "/replica?tag_dc=old").await, 503);
    await_json(cluster, "status", "\"rack\": \"7\"").await;
}

/// Kills a diverged primary while old snapshots block replay on both standbys.
async fn fail_over_with_blocked_replay(cluster: &Cluster, primary: &Node) {
    eprintln!("-- without feedback, vacuum conflicts with queries on the standbys");
    let off = cluster.hactl(&["config", "set", "hot_standby_feedback=off", "--yes"]).await;
    assert_eq!(off.code, 0, "{off:?}");
    let since = Instant::now();
    let writer = cluster.writer(Mode::Held);
    cluster.wait_for_rows(25).await;
    let before = cluster.wait_healthy().await;
    let conn = cluster.superuser(primary.index).await;
    conn.must("CREATE TABLE disputed AS SELECT generate_series(1, 1000) AS n").await;
    conn.must("SELECT pg_switch_wal()").await;
    let mut readers = Vec::new();
    for standby in cluster.standbys().await {
        let reader = cluster.superuser(standby.index).await;
        let is_ready = "SELECT to_regclass('disputed') IS NOT NULL \
                        AND NOT current_setting('hot_standby_feedback')::bool";
        until("the standby has the table and sends no feedback", HEAL_TIMEOUT, || async {
            (reader.must(is_ready).await == "t").then_some(())
        })
        .await;
        reader.must("BEGIN ISOLATION LEVEL REPEATABLE READ; SELECT count(*) FROM disputed").await;
        readers.push((standby, reader));
    }
    conn.must("DELETE FROM disputed").await;
    let mut receivers = Vec::new();
    for (standby, _) in &readers {
        let own = cluster.superuser(standby.index).await;
        let blocked =
            "SELECT count(*) FROM pg_stat_activity WHERE wait_event = 'RecoveryConflictSnapshot'";
        until("the query blocks WAL replay", HEAL_TIMEOUT, || async {
            conn.must("VACUUM (TRUNCATE off) disputed").await;
            (own.must(blocked).await == "1").then_some(())
        })
        .await;
        let pid = own.must("SELECT pid FROM pg_stat_wal_receiver").await;
        let receiver = standby.tree().find_by_inner_pid(pid.parse().expect("a number"));
        receivers.push(receiver.expect("find the WAL receiver"));
    }

    eprintln!("-- the failover terminates the queries, and the old primary is rewound");
    for receiver in &receivers {
        receiver.freeze().await;
    }
    // Write more WAL than the socket buffers can hold.
    conn.must(
        "SET synchronous_commit = local; INSERT INTO disputed SELECT generate_series(1, 3e5)",
    )
    .await;
    let log_offset = log_size(primary);
    primary.kill_everything().await;
    receivers.into_iter().for_each(quorate_harness::Proc::thaw);
    cluster.wait_for_new_epoch(before.epoch()).await;
    for (standby, reader) in readers {
        assert!(reader.rows("SELECT 1").await.is_err(), "the query on {} survived", standby.member);
        assert!(!standby.daemon_log().contains("did not stop streaming and replay"));
    }
    primary.start();
    cluster.verify_rows(vec![writer], since).await;
    let log = primary.daemon_log().split_off(log_offset);
    assert!(log.contains("action=Rewind") && !log.contains("action=Clone"), "{log}");
}
