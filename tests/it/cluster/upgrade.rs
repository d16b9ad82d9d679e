//! Tests a rolling upgrade from a released version while clients write.

use std::path::PathBuf;
use std::time::Instant;

use quorate_domain::state::feature_level::FeatureLevel;
use quorate_harness::{
    Cluster, HEAL_TIMEOUT, Mode, Node, Options, poll_until, restored, until, write_file,
};

use super::standby_cluster::{
    checksums, demote, on_primary, prepare_pair, promote, wait_for_result,
};
use crate::released::Release;

/// Environment variable that names the directory with the released binaries.
/// `scripts/upgrade-test.sh` builds them.
const RELEASED_BIN_ENV: &str = "QUORATE_RELEASED_BIN";

fn released_dir() -> PathBuf {
    std::env::var_os(RELEASED_BIN_ENV).unwrap_or_else(|| panic!("set {RELEASED_BIN_ENV}")).into()
}

/// Waits until the daemon log of one of the nodes contains `sentence`.
async fn wait_for_log(nodes: &[&Node], sentence: &str) {
    let found = || nodes.iter().any(|node| node.daemon_log().contains(sentence)).then_some(());
    poll_until(&format!("a daemon logs {sentence:?}"), HEAL_TIMEOUT, found).await;
}

/// Returns `Some` if the warning about mixed versions is present or absent as expected.
async fn doctor_warns(cluster: &Cluster, expected: bool) -> Option<()> {
    let answer = cluster.hactl(&["doctor", "-o", "json"]).await;
    let report: serde_json::Value = serde_json::from_str(&answer.stdout).ok()?;
    let mut findings = report["findings"].as_array()?.iter();
    (findings.any(|finding| finding["check"] == "cluster.versions") == expected).then_some(())
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs the programs of the released version: make test-upgrade"]
async fn a_cluster_is_upgraded_node_by_node() {
    let dir = released_dir();
    let (released, level) = (dir.join("hanode"), Release::of(&dir).level);
    let is_first = level == FeatureLevel::FIRST;
    // Long enough that a daemon is back before its member's lease expires, even on a slow machine.
    let timing = vec!["ttl_ms = 60000".to_owned(), "suspect_ms = 50000".to_owned()];
    let mut options = Options { timing, ..Options::released() };
    let repository = restored::repository_dir();
    let backup = restored::backup_section(repository.path(), 24);
    if !is_first {
        (options.proxies, options.member) = (true, vec![backup.clone()]);
    }
    let cluster = Cluster::prepare("a_cluster_is_upgraded_node_by_node", &options);
    for node in &cluster.nodes {
        node.install(Some(released.clone()));
    }
    cluster.bring_up(&options).await;
    let since = Instant::now();
    let writers = vec![cluster.writer(Mode::Fresh), cluster.writer(Mode::Held)];
    cluster.wait_for_rows(15).await;
    if !is_first {
        eprintln!("-- the released version takes the base backup that is restored at the end");
        let config = cluster.nodes[0].config();
        let list = ["backup", "list", "-o", "json", "--config", config.to_str().expect("UTF-8")];
        until("a base backup is listed", HEAL_TIMEOUT, || async {
            cluster.hactl(&list).await.stdout.contains("\"id\"").then_some(())
        })
        .await;
    }

    for node in &cluster.nodes {
        eprintln!("-- {} is upgraded", node.name);
        let before = cluster.wait_healthy().await;
        let init = node.tree().init;
        node.terminate_daemon().await;
        node.install(None);
        node.start();
        let after = cluster.wait_healthy().await;
        assert_eq!(after.epoch(), before.epoch(), "the epoch is unchanged");
        assert!(init.is_alive(), "PostgreSQL was not restarted");
        cluster.wait_for_rows(10).await;
        let is_mixed = node.index + 1 < cluster.nodes.len();
        until("doctor warns while versions differ", HEAL_TIMEOUT, || {
            doctor_warns(&cluster, is_mixed)
        })
        .await;
        // Each version switches over to the other, and each is the Raft leader at some point.
        let primary = after.primary().expect("a primary");
        let next = cluster.nodes.iter().find(|n| n.member != primary).expect("a standby");
        let answer = cluster.switchover(&next.member).await;
        assert_eq!(answer.code, 0, "{answer:?}");
        let moved = cluster.wait_healthy().await;
        assert_eq!(moved.epoch(), before.epoch() + 1, "one switchover, and nothing else");
        cluster.wait_for_rows(10).await;
    }

    eprintln!("-- all nodes are upgraded: new features are enabled");
    let all: Vec<&Node> = cluster.nodes.iter().collect();
    wait_for_log(&all, &format!("which all nodes now support to={}", FeatureLevel::KNOWN)).await;
    eprintln!("-- replication switches to TLS without a PostgreSQL restart");
    let primary = cluster.superuser(cluster.primary().await.index).await;
    until("the primary has ssl = on", HEAL_TIMEOUT, || async {
        (primary.must("SHOW ssl").await == "on").then_some(())
    })
    .await;
    primary.must("SELECT count(pg_terminate_backend(pid)) FROM pg_stat_replication").await;
    until("the standbys stream over TLS", HEAL_TIMEOUT, || async {
        let sql = "SELECT coalesce(bool_and(s.ssl), false) AND count(*) = 2 FROM pg_stat_replication r \
                   JOIN pg_stat_ssl s USING (pid)";
        (primary.must(sql).await == "t").then_some(())
    })
    .await;
    if is_first {
        // Old nodes were in contact a moment ago, so the refusal names the nodes that may still
        // need unencrypted connections.
        let answer = cluster.hactl(&["access", "encryption", "required"]).await;
        assert!(answer.stderr.contains("rule: access.nodes-encrypt"), "{answer:?}");
    }
    eprintln!("-- a downgrade works only if the release knows the feature level");
    let standby = cluster.standbys().await[0];
    standby.terminate_daemon().await;
    standby.install(Some(released));
    standby.start();
    if level == FeatureLevel::KNOWN {
        until("the downgraded node reports again", HEAL_TIMEOUT, || doctor_warns(&cluster, true))
            .await;
        cluster.wait_healthy().await;
        standby.terminate_daemon().await;
    } else {
        let refusal = match is_first {
            true => "has format 2, and this version reads 1".to_owned(),
            false if level < FeatureLevel::THIRD => {
                format!("uses features of level {}", FeatureLevel::KNOWN)
            }
            false => format!("uses feature level {}", FeatureLevel::KNOWN),
        };
        wait_for_log(&[standby], &refusal).await;
        standby.wait_for_exit(HEAL_TIMEOUT).await;
    }
    standby.install(None);
    standby.start();
    let verdict = cluster.verify_rows(writers, since).await;
    assert!(verdict.acknowledged > 100, "{verdict:?}");
    if !is_first {
        restored::wait_for_archive(&cluster).await;
        restored::assert_restores_all_rows(&cluster, repository.path(), &backup).await;
    }
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs the programs of the released version: make test-upgrade"]
async fn a_standby_cluster_is_upgraded_node_by_node_and_promoted() {
    let (programs, dir) = (released_dir(), restored::repository_dir());
    let level = Release::of(&programs).level;
    if level < FeatureLevel::THIRD {
        return eprintln!("this release has no standby cluster that serves reads");
    }
    let options = Options { isolated: true, ..Options::released() };
    let (first, second) = prepare_pair(dir.path(), options, Some(programs.join("hanode"))).await;
    let replicate = async |table: &str| {
        on_primary(&first, &format!("CREATE TABLE {table} AS SELECT now()")).await;
        for node in &second.nodes {
            wait_for_result(
                node,
                node.sql().port,
                &format!("SELECT to_regclass('{table}')"),
                table,
            )
            .await;
        }
        until("the status shows that all members serve reads", HEAL_TIMEOUT, || async {
            (second.status().await?.cluster()["standby"]["members_serving_reads"] == 3)
                .then_some(())
        })
        .await;
    };
    second.nodes.iter().for_each(Node::start);
    replicate("released").await;

    let raised = format!("which all nodes now support to={}", FeatureLevel::KNOWN);
    for node in &second.nodes {
        eprintln!("-- {} is upgraded", node.name);
        let is_raised = second.nodes.iter().any(|node| node.daemon_log().contains(&raised));
        assert_eq!(is_raised, level == FeatureLevel::KNOWN);
        node.terminate_daemon().await;
        node.install(None);
        node.start();
        replicate(&node.member).await;
        assert!(node.find_tree().is_some(), "the agent runs the server");
    }
    wait_for_log(&second.nodes.iter().collect::<Vec<_>>(), &raised).await;

    eprintln!("-- the primary cluster is upgraded, and the standby cluster is promoted");
    let config = first.nodes[0].config();
    let text = std::fs::read_to_string(&config).expect("read the configuration file");
    write_file(&config, &text.replace("[backup]", "follow = true\n[backup]"), 0o644);
    first.nodes[0].terminate_daemon().await;
    first.nodes[0].install(None);
    first.nodes[0].start();
    first.wait_healthy().await;
    replicate("upgraded").await;
    let sums = checksums(&first).await;
    let promoted = promote(&second, &["--token", &demote(&first).await]).await;
    assert_eq!(promoted.code, 0, "{promoted:?}");
    second.wait_healthy().await;
    assert_eq!(checksums(&second).await, sums);
    for node in &second.nodes {
        let restores = node.daemon_log().matches("restoring a base backup for the").count();
        assert_eq!(restores, 1, "{} copied the data again", node.member);
    }
}
