//! Tests that follow the multi-step procedures in `docs/operations.md` and `docs/security.md`.

use std::time::Instant;

use quorate_harness::config::write_file;
use quorate_harness::{Cluster, HactlOutput, Mode, Node, Options, SUPERUSER_PASSWORD};

/// Runs a statement on the primary as a user with a shell on this node and no password.
async fn psql(cluster: &Cluster, node: &Node, sql: &str) -> HactlOutput {
    let config = node.config();
    let config = config.to_str().expect("UTF-8");
    let arguments = ["psql", "--config", config, "--", "-qAtc", sql];
    cluster.hactl_with(&arguments, &[("HOME", "/nonexistent")]).await
}

/// Restarts `hanode` on all nodes, the primary's first. PostgreSQL keeps running.
async fn restart_daemons(cluster: &Cluster) {
    let mut nodes = vec![cluster.primary().await];
    nodes.extend(cluster.standbys().await);
    for node in nodes {
        node.terminate_daemon().await;
        node.start();
        cluster.wait_healthy().await;
    }
}

/// Appends lines to the node's member section, which is the last in its file.
fn add_to_member(node: &Node, lines: &str) {
    let text = std::fs::read_to_string(node.config()).expect("read the configuration");
    write_file(&node.config(), &format!("{text}\n{lines}\n"), 0o644);
}

async fn stop_all(cluster: &Cluster) {
    let [a, b, c] = cluster.nodes.as_slice() else { panic!("three nodes") };
    tokio::join!(a.stop(), b.stop(), c.stop());
}

#[tokio::test(flavor = "multi_thread")]
async fn all_passwords_can_be_rotated() {
    let options = Options::default();
    let cluster = Cluster::start("every_password_is_changed", &options).await;
    let cluster = &cluster;
    let since = Instant::now();
    let writers = vec![cluster.writer(Mode::Fresh)];
    let before = cluster.wait_healthy().await;

    eprintln!("-- change the superuser's password, and change it back");
    for password in ["another-of-tests", SUPERUSER_PASSWORD] {
        let node = cluster.standbys().await[0];
        let sql = format!("ALTER ROLE postgres PASSWORD '{password}'");
        let changed = psql(cluster, node, &sql).await;
        assert_eq!(changed.code, 0, "{changed:?}");
        write_file(&cluster.dir().join("superuser"), &format!("{password}\n"), 0o600);
        restart_daemons(cluster).await;
        let output = psql(cluster, node, "SELECT current_user").await;
        assert_eq!((output.code, output.stdout.as_str()), (0, "postgres\n"), "{output:?}");
    }

    eprintln!("-- change the passwords of the replication and rewind roles");
    for name in ["replication", "rewind"] {
        write_file(&cluster.dir().join(name), &format!("{name}-of-tests\n"), 0o600);
    }
    for node in &cluster.nodes {
        let lines =
            "replication_password_file = \"replication\"\nrewind_password_file = \"rewind\"";
        add_to_member(node, lines);
    }
    restart_daemons(cluster).await;
    assert_eq!(cluster.wait_healthy().await.epoch(), before.epoch(), "no failover happened");
    let standby = &cluster.standbys().await[0].member;
    let copied = cluster.hactl(&["reinit", standby, "--yes"]).await;
    assert_eq!(copied.code, 0, "the standby logs in with the new passwords: {copied:?}");

    eprintln!("-- change the shared secret with all nodes stopped; role passwords derive from it");
    for node in &cluster.nodes {
        let text = std::fs::read_to_string(node.config()).expect("read the configuration");
        let kept =
            text.lines().filter(|l| !l.starts_with("replication_") && !l.starts_with("rewind_"));
        write_file(&node.config(), &kept.collect::<Vec<_>>().join("\n"), 0o644);
    }
    stop_all(cluster).await;
    write_file(&cluster.dir().join("secret"), &"fedcba9876543210".repeat(4), 0o600);
    cluster.nodes.iter().for_each(Node::start);
    cluster.wait_for_rows(10).await;
    cluster.verify_rows(writers, since).await;
}
