//! Tests of adopting an existing PostgreSQL server with its data and settings.

mod logical;
mod migration;
mod source_config;
mod unmanaged;

use std::process::Command;
use std::time::Instant;

use quorate_harness::config::{CLUSTER, write_file};
use quorate_harness::{Cluster, HEAL_TIMEOUT, HactlOutput, Mode, Node, Options, until};
use serde_json::Value;

use unmanaged::{DebianCluster, UnmanagedServer, path, postgres};

fn adoption_options(nodes: usize) -> Options {
    let member = vec!["adopt = true".to_owned()];
    Options { nodes, member, prepared: false, ..Options::default() }
}

async fn findings(cluster: &Cluster) -> Vec<Value> {
    let output = cluster.hactl(&["explain", "-o", "json"]).await.json();
    output.and_then(|a| a["findings"].as_array().cloned()).unwrap_or_default()
}

async fn wait_for_finding(cluster: &Cluster, rule: &str, member: &str, expected: &str) {
    until(&format!("{rule} of {member}: {expected}"), HEAL_TIMEOUT, || async {
        let all = findings(cluster).await;
        let is_match = |f: &&Value| {
            f["rule"] == rule && f["member"] == member && f["text"].to_string().contains(expected)
        };
        all.iter().find(is_match).map(drop)
    })
    .await;
}

/// Waits until the row count and the highest ID of `goods` are as `expected` on this node.
async fn wait_for_goods(cluster: &Cluster, node: &Node, expected: &str) {
    cluster.wait_for_result(node, "SELECT count(*) || ' ' || max(id) FROM goods", expected).await;
}

/// Adopts one Debian server with data and settings. The other members are cloned from it.
#[tokio::test(flavor = "multi_thread")]
async fn adopts_a_single_debian_server() {
    if quorate_harness::given_bin_dir().is_some() {
        quorate_testkit::skip_version!(
            "pg_createcluster supports only the PostgreSQL version that Debian installed"
        );
    }
    let options = adoption_options(3);
    // Declared first so that it is dropped after the cluster, whose data it refers to.
    let debian = DebianCluster::new();
    let cluster = Cluster::prepare("adopt_single_server", &options);
    let cluster = &cluster;
    let old = UnmanagedServer::create_debian(cluster, &cluster.nodes[1], &debian);
    old.start();
    old.fill();
    let id = old.sql("SELECT system_identifier FROM pg_control_system()");
    for node in &cluster.nodes {
        node.start();
    }

    eprintln!("-- the running server is reported and left untouched");
    wait_for_finding(cluster, "adopt.waits", "b", "PostgreSQL is running on").await;
    let dry = dry_run(cluster, &[]).await;
    assert!(dry.stdout.contains("ready once the servers are stopped"), "{dry:?}");
    assert!(dry.code == 1 && dry.stdout.contains("adopt.ready"), "{dry:?}");
    let output = cluster.hactl(&["cluster", "adopt", "-y"]).await;
    assert!(output.code == 1 && output.stderr.contains("stop it"), "{output:?}");
    assert_eq!(old.sql("SELECT count(*) FROM goods"), "1000");

    eprintln!("-- the server is stopped and adopted");
    old.stop();
    wait_for_finding(cluster, "adopt.waits", "b", "was shut down cleanly as a primary").await;
    wait_for_finding(cluster, "adopt.waits", "b", "disables whatever else would start this server")
        .await;
    assert_eq!(debian.start_mode(), "auto", "start.conf must not change before the adoption");
    let dry = cluster.must(&["cluster", "adopt", "--dry-run"]).await;
    for text in ["work_mem = 7MB", "statement_timeout = 77s", "random_page_cost = 1.5", "192.0.2.0"]
    {
        assert!(dry.stdout.contains(text), "{text}: {dry:?}");
    }
    assert!(dry.stdout.contains("not imported: port"), "{dry:?}");
    assert!(dry.stdout.contains("not imported: max_connections = 77: the cluster"), "{dry:?}");
    let step = format!("disabled on b: write `disabled` to {}", path(&debian.start_conf()));
    assert!(dry.stdout.contains(&step), "{dry:?}");
    let mut client = quorate_client::Client::new(&[cluster.nodes[0].api()], HEAL_TIMEOUT).unwrap();
    for (expect_member, expect_system_id) in
        [("a".to_owned(), id.clone()), ("b".into(), "1".into())]
    {
        let request = quorate_pb::v1::AdoptClusterRequest {
            cluster: CLUSTER.to_owned(),
            expect_member,
            expect_system_id,
            dry_run: true,
            ..Default::default()
        };
        let refused = client.adopt_cluster(&request).await.unwrap_err().to_string();
        assert!(refused.contains("run the command again"), "{refused}");
    }
    let output = cluster.hactl(&["cluster", "adopt", "-y"]).await;
    assert_eq!(output.code, 0, "{output:?}");
    let status = cluster.wait_healthy().await;
    assert_eq!(status.cluster()["system_id"], id.as_str());
    assert_eq!((status.epoch(), status.primary().as_deref()), (2, Some("b")));

    eprintln!("-- all members have the adopted rows, roles and settings");
    cluster.prepare_database().await;
    for node in &cluster.nodes {
        wait_for_goods(cluster, node, "1000 1000").await;
        let conn = cluster.superuser(node.index).await;
        for (name, value) in [
            ("work_mem", "7MB"),
            ("statement_timeout", "77s"),
            ("random_page_cost", "1.5"),
            ("synchronous_commit", "on"),
        ] {
            assert_eq!(
                conn.must(&format!("SHOW {name}")).await,
                value,
                "{name} of {}",
                node.member
            );
        }
        let rules = "SELECT count(*) FROM pg_hba_file_rules WHERE 'shop' = ANY (database)";
        assert_eq!(conn.must(rules).await, "1");
    }
    let kept = cluster.nodes[1].state_dir().join("member/main.b/adopted/postgresql.conf");
    assert!(std::fs::read_to_string(kept).expect("read the saved postgresql.conf").contains("7MB"));

    eprintln!("-- Debian's automatic start is disabled, and an undo script is written");
    assert_eq!(debian.start_mode(), "disabled");
    let refused = debian.ctl("start");
    assert!(refused.contains("Cluster is disabled"), "{refused}");
    cluster.wait_for_event(&["start-turned-off", "undo.sh"]).await;
    let undo = cluster.nodes[1].state_dir().join("member/main.b/adopted/undo.sh");
    let script = std::fs::read_to_string(&undo).expect("read undo.sh");
    assert!(script.contains(path(&debian.start_conf())), "{script}");

    eprintln!("-- the adopted cluster fails over like any other");
    let since = Instant::now();
    let writers = vec![cluster.writer(Mode::Held)];
    cluster.wait_for_rows(10).await;
    let before = cluster.wait_healthy().await;
    cluster.primary().await.kill_everything().await;
    cluster.wait_for_new_epoch(before.epoch()).await;
    // Hand the server back to Debian, which would start it at boot.
    let given_back = Command::new("sh").arg(&undo).arg("--force").status().expect("sh");
    assert!(given_back.success() && debian.start_mode() == "auto");
    // The `adopt` option is no longer needed.
    let config = cluster.node_of("b").config();
    let text = std::fs::read_to_string(&config).expect("read the node configuration");
    write_file(&config, &text.replace("adopt = true", ""), 0o644);
    cluster.node_of("b").start();
    until("the rolled-back member refuses to start", HEAL_TIMEOUT, || async {
        let status = cluster.hactl(&["status", "-o", "json"]).await;
        status.stdout.contains("rolled back with undo.sh").then_some(())
    })
    .await;
    std::fs::remove_file(undo.with_file_name("undone")).expect("remove the rollback marker");
    cluster.verify_rows(writers, since).await;
    until("the starts-by-itself alarm is raised", HEAL_TIMEOUT, || async {
        let status = cluster.hactl(&["status", "-o", "json"]).await;
        status.stdout.contains("starts-by-itself").then_some(())
    })
    .await;
    for node in &cluster.nodes {
        wait_for_goods(cluster, node, "1000 1000").await;
    }

    eprintln!("-- a server started manually on a managed directory is reported and left running");
    // Pick a member that was never primary, so that its data shows the role it was started in.
    let never_led = |n: &&Node| n.member != "b";
    let standby = cluster.standbys().await.into_iter().find(never_led).expect("a standby");
    standby.kill_everything().await;
    let by_hand = UnmanagedServer::prepare_dirs(cluster, standby);
    for file in ["standby.signal", "postmaster.pid"] {
        let _ = std::fs::remove_file(standby.data_dir().join(file));
    }
    let quiet = "-c synchronous_standby_names= -c port=5433";
    let options =
        format!("{quiet} -c listen_addresses= -c unix_socket_directories={}", by_hand.socket);
    let log = format!("{}/log", by_hand.socket);
    let dir = standby.data_dir();
    postgres("pg_ctl", &["start", "-w", "-s", "-D", path(&dir), "-l", &log, "-o", &options]);
    standby.start();
    until("the foreign-server alarm is raised", HEAL_TIMEOUT, || async {
        let status = cluster.hactl(&["status", "-o", "json"]).await;
        status.stdout.contains("foreign-server").then_some(())
    })
    .await;
    assert!(
        standby.data_dir().join("postmaster.pid").exists(),
        "the manually started server must keep running"
    );
    by_hand.stop();
    cluster.wait_healthy().await;
}

/// Clones the primary and starts the clone as a streaming standby.
fn clone_standby<'a>(
    cluster: &Cluster,
    node: &'a Node,
    primary: &UnmanagedServer<'_>,
) -> UnmanagedServer<'a> {
    let standby = UnmanagedServer::prepare_dirs(cluster, node);
    let into = node.data_dir();
    let from = ["-h", &primary.socket, "-p", "5433", "-U", "postgres", "-R", "-D", path(&into)];
    postgres("pg_basebackup", &[&from[..], &["-N", "-c", "fast"]].concat());
    standby.start();
    standby
}

async fn dry_run(cluster: &Cluster, more: &[&str]) -> HactlOutput {
    cluster.hactl(&[&["cluster", "adopt", "--dry-run"], more].concat()).await
}

/// Adopts a primary with standbys. The primary is determined from the data or named by the
/// operator. Then a re-created cluster adopts the same data.
#[tokio::test(flavor = "multi_thread")]
async fn adopts_a_primary_with_standbys() {
    let options = adoption_options(3);
    let cluster = Cluster::prepare("adopt_primary_with_standbys", &options);
    let cluster = &cluster;
    let [a, b, c] = &cluster.nodes[..] else { panic!("three nodes") };
    let primary = UnmanagedServer::create(cluster, c);
    primary.start();
    primary.fill();
    let standby = clone_standby(cluster, a, &primary);
    let crashed = clone_standby(cluster, b, &primary);
    primary.sql("INSERT INTO goods VALUES (1001, 'later')");
    until("both standbys have the new row", HEAL_TIMEOUT, || async {
        let there = |old: &UnmanagedServer<'_>| old.sql("SELECT count(*) FROM goods") == "1001";
        (there(&standby) && there(&crashed)).then_some(())
    })
    .await;
    crashed.stop_with_mode("immediate");
    // Stop the primary first, so that the standby receives its last record.
    primary.stop();
    standby.stop();
    for node in [a, b] {
        write_file(&node.data_dir().join("a-file-of-the-standby"), "kept", 0o644);
    }
    for node in &cluster.nodes {
        node.start();
    }
    wait_for_finding(cluster, "adopt.waits", "a", "was shut down cleanly as a standby").await;
    wait_for_finding(cluster, "adopt.waits", "b", "was not shut down cleanly").await;
    wait_for_finding(cluster, "adopt.waits", "c", "was shut down cleanly as a primary").await;

    eprintln!("-- one standby's end of WAL is unknown, so the operator names the primary");
    let dry = dry_run(cluster, &[]).await;
    assert!(dry.code == 1 && dry.stdout.contains("adopt.newest"), "{dry:?}");
    for member in ["a", "b"] {
        let output = cluster.hactl(&["cluster", "adopt", "-y", "--primary", member]).await;
        assert!(output.code == 1 && output.stderr.contains("adopt.standby"), "{output:?}");
    }
    // No report has this rule yet.
    migration::append_as_postgres(&c.data_dir(), "pg_hba.conf", "host all late all reject\n");
    let output = cluster.hactl(&["cluster", "adopt", "-y", "--primary", "c"]).await;
    assert_eq!(output.code, 0, "{output:?}");
    let status = cluster.wait_healthy().await;
    let late = "SELECT count(*) FROM pg_hba_file_rules WHERE user_name = '{late}'";
    assert_eq!(cluster.superuser(c.index).await.must(late).await, "1");
    assert_eq!((status.epoch(), status.primary().as_deref()), (2, Some("c")));
    for node in &cluster.nodes {
        wait_for_goods(cluster, node, "1001 1001").await;
    }
    let kept = |node: &Node| node.data_dir().join("a-file-of-the-standby").exists();
    assert!(kept(a), "the cleanly stopped standby must not be re-cloned");
    assert!(!kept(b), "the crashed standby must be re-cloned");
    for node in [a, c] {
        let is_synced = node.daemon_log().contains("synced the data directory");
        assert!(is_synced, "{} may have run with fsync off", node.name);
    }
    for name in ["postgresql.conf", "pg_hba.conf", "pg_ident.conf", "postgresql.auto.conf"] {
        let kept = a.state_dir().join("member/main.a/adopted").join(name);
        assert!(kept.exists(), "the standby's {name} must be saved");
    }

    cluster.prepare_database().await;
    let since = Instant::now();
    let writers = vec![cluster.writer(Mode::Held)];
    cluster.wait_for_rows(10).await;
    let output = cluster.switchover("a").await;
    assert_eq!(output.code, 0, "{output:?}");
    cluster.verify_rows(writers, since).await;

    eprintln!("-- the cluster is removed, and a new one with the same name adopts its data");
    let before = cluster.wait_healthy().await;
    let conn = cluster.superuser(a.index).await;
    conn.must("INSERT INTO goods VALUES (1002, 'of the first life')").await;
    let rules = conn.must("SELECT count(*) FROM pg_hba_file_rules").await;
    drop(conn);
    let output = cluster.hactl(&["cluster", "remove", "-y", "--force", CLUSTER]).await;
    assert_eq!(output.code, 0, "{output:?}");
    until("PostgreSQL has stopped on all nodes", HEAL_TIMEOUT, || async {
        cluster.nodes.iter().all(|n| n.find_tree().is_none()).then_some(())
    })
    .await;
    let spec = cluster.dir().join("again.toml");
    write_file(&spec, "bootstrap_members = [\"a\", \"b\", \"c\"]\n", 0o644);
    let output = cluster.hactl(&["cluster", "create", CLUSTER, "-f", path(&spec)]).await;
    assert_eq!(output.code, 0, "{output:?}");
    let dry = cluster.must(&["cluster", "adopt", "--dry-run"]).await;
    assert!(dry.stdout.contains("work_mem = 7MB"), "{dry:?}");
    let first = format!("the cluster starts on timeline {}", before.epoch() + 1);
    assert!(dry.stdout.contains(&first), "{first}: {dry:?}");
    assert!(!dry.stdout.contains("rule host replication"), "{dry:?}");
    let output = cluster.hactl(&["cluster", "adopt", "-y"]).await;
    assert_eq!(output.code, 0, "{output:?}");
    let status = cluster.wait_healthy().await;
    assert_eq!(status.primary().as_deref(), Some("a"));
    assert!(status.epoch() > before.epoch(), "{} > {}", status.epoch(), before.epoch());
    assert_eq!(status.cluster()["system_id"], before.cluster()["system_id"]);
    for node in &cluster.nodes {
        wait_for_goods(cluster, node, "1002 1002").await;
    }
    let conn = cluster.superuser(a.index).await;
    assert_eq!(conn.must("SHOW work_mem").await, "7MB");
    assert_eq!(conn.must("SELECT count(*) FROM pg_hba_file_rules").await, rules);
}
