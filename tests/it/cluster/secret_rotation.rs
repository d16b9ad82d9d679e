//! Tests rotation of the node secret, and with it the members' passwords, while clients write.

use std::path::PathBuf;
use std::time::Instant;

use quorate_agent_rpc::Transport as _;
use quorate_agent_rpc::wire::{Method, TransportError};
use quorate_config::Secret;
use quorate_harness::{
    Cluster, HEAL_TIMEOUT, Mode, Node, Options, STEP_TIMEOUT, until, write_file,
};
use quorate_net::{CaSeed, DialOptions, NodeCertificates, NodeIdentity};
use quorate_node::rpc::agent_client::GrpcTransport;

fn secret_path(cluster: &Cluster, node: &Node) -> PathBuf {
    cluster.dir().join(format!("{}.secret", node.name))
}

/// Returns the nodes that the rotation still waits for, or `None` if `hactl access` shows no
/// rotation in progress.
async fn pending_nodes(cluster: &Cluster) -> Option<Vec<String>> {
    let answer = cluster.hactl(&["access", "-o", "json"]).await.json()?;
    let waits = answer["secret_waits_for"].as_array().cloned().unwrap_or_default();
    let changes = answer["secret_changes"] == true;
    changes.then(|| waits.iter().map(|node| node.as_str().unwrap().to_owned()).collect())
}

/// Checks the daemon logs of all nodes for `text`, because the Raft leader may have changed.
fn any_node_logged(cluster: &Cluster, text: &str) -> bool {
    cluster.nodes.iter().any(|node| node.daemon_log().contains(text))
}

/// Calls `node` as a peer that presents `secret`, and returns the response.
async fn call_with_secret(node: &Node, secret: &str) -> Result<Vec<u8>, TransportError> {
    let secret = Secret::new(secret).unwrap();
    let seed = CaSeed { id: secret.id("test"), key: secret.ca_key_seed("test") };
    let keys = NodeCertificates::new("test", "n9", &[seed], None).unwrap();
    let token = secret.rpc_token("test");
    let identity = NodeIdentity::new("test", token.expose()).unwrap().with_certificates(keys);
    let transport = GrpcTransport::new(identity, DialOptions::default());
    transport.call(&node.api(), Method::Poll, Vec::new(), STEP_TIMEOUT).await
}

#[tokio::test(flavor = "multi_thread")]
async fn secret_is_rotated_while_clients_write() {
    // Failsafe would keep a primary running that cannot renew its lease.
    let options = Options { failsafe: false, ..Options::default() };
    let cluster = Cluster::prepare("the_secret_is_changed", &options);
    let former = std::fs::read_to_string(cluster.dir().join("secret")).unwrap();
    for node in &cluster.nodes {
        write_file(&secret_path(&cluster, node), &former, 0o600);
        let config = std::fs::read_to_string(node.config()).unwrap();
        let own = format!("secret_file = \"{}.secret\"", node.name);
        write_file(&node.config(), &config.replace("secret_file = \"secret\"", &own), 0o644);
    }
    cluster.bring_up(&options).await;
    let since = Instant::now();
    let writers = vec![cluster.writer(Mode::Fresh), cluster.writer(Mode::Held)];
    cluster.wait_for_rows(15).await;
    until("encryption between nodes is required", HEAL_TIMEOUT, || async {
        let answer = cluster.hactl(&["access", "-o", "json"]).await.json()?;
        (answer["encryption"] == "required").then_some(())
    })
    .await;
    // A rotation can start only after all nodes support it.
    until("the initial secret is committed", HEAL_TIMEOUT, || async {
        any_node_logged(&cluster, "committed the shared secret").then_some(())
    })
    .await;
    let before = cluster.wait_healthy().await;
    assert!(matches!(
        call_with_secret(&cluster.nodes[0], &former).await,
        Err(TransportError::Malformed(_)) | Ok(_)
    ));

    eprintln!("-- distribute the new secret: both are valid until the last node has it");
    let new = "fedcba9876543210".repeat(4);
    let leader = cluster.stable_leader().await;
    write_file(&secret_path(&cluster, leader), &new, 0o600);
    let others: Vec<&Node> = cluster.nodes.iter().filter(|n| n.name != leader.name).collect();
    for (i, node) in others.iter().enumerate() {
        let waits: Vec<String> = others[i..].iter().map(|node| node.name.clone()).collect();
        until("the rotation waits for the remaining nodes", HEAL_TIMEOUT, || async {
            (pending_nodes(&cluster).await? == waits).then_some(())
        })
        .await;
        cluster.wait_for_rows(10).await;
        write_file(&secret_path(&cluster, node), &new, 0o600);
    }
    until("the secret rotation completes", HEAL_TIMEOUT, || async {
        pending_nodes(&cluster).await.is_none().then_some(())
    })
    .await;
    until("every node rejects the old secret", HEAL_TIMEOUT, || async {
        let mut refused = 0;
        for node in &cluster.nodes {
            let response = call_with_secret(node, &former).await;
            refused += usize::from(matches!(response, Err(TransportError::Refused(_))));
        }
        (refused == cluster.nodes.len()).then_some(())
    })
    .await;
    cluster.wait_for_rows(10).await;
    let after = cluster.wait_healthy().await;
    assert_eq!(after.epoch(), before.epoch(), "no lease was lost");

    eprintln!("-- members log in with new passwords over TLS");
    let at = cluster.nodes.iter().position(|n| Some(&n.member) == after.primary().as_ref());
    let primary = cluster.superuser(at.unwrap()).await;
    until("the roles have new passwords", HEAL_TIMEOUT, || async {
        any_node_logged(&cluster, "rotated the passwords of the internal roles").then_some(())
    })
    .await;
    let streams = "SELECT coalesce(bool_and(s.ssl), false) AND count(*) = 2 FROM pg_stat_replication r \
                   JOIN pg_stat_ssl s USING (pid) WHERE r.state = 'streaming'";
    until("all standbys stream over TLS", HEAL_TIMEOUT, || async {
        (primary.must(streams).await == "t").then_some(())
    })
    .await;
    primary.must("SELECT count(pg_terminate_backend(pid)) FROM pg_stat_replication").await;
    until("the standbys reconnect over TLS", HEAL_TIMEOUT, || async {
        (primary.must(streams).await == "t").then_some(())
    })
    .await;

    eprintln!("-- members refuse unencrypted connections from each other");
    let answer = cluster.hactl(&["config", "set", "encryption_required=true", "--yes"]).await;
    assert_eq!(answer.code, 0, "{answer:?}");
    let rules = "SELECT count(*) > 0 FROM pg_hba_file_rules WHERE type = 'hostssl'";
    until("pg_hba.conf has hostssl rules", HEAL_TIMEOUT, || async {
        (primary.must(rules).await == "t").then_some(())
    })
    .await;
    primary.must("SELECT count(pg_terminate_backend(pid)) FROM pg_stat_replication").await;
    until("the standbys reconnect over TLS", HEAL_TIMEOUT, || async {
        (primary.must(streams).await == "t").then_some(())
    })
    .await;
    let answer = cluster.hactl(&["config", "set", "ssl=off", "--yes"]).await;
    assert!(answer.code != 0 && answer.stderr.contains("encryption_required"), "{answer:?}");

    eprintln!("-- core dumps exclude the daemon's memory, but not PostgreSQL's");
    let coredump_filter = |pid: i32| {
        let filter = std::fs::read_to_string(format!("/proc/{pid}/coredump_filter")).unwrap();
        u32::from_str_radix(filter.trim(), 16).unwrap()
    };
    let node = &cluster.nodes[0];
    assert_eq!(coredump_filter(node.daemon().pid()), 0);
    assert_ne!(coredump_filter(node.tree().postmaster().pid()), 0);

    let next = cluster.standbys().await[0].member.clone();
    let answer = cluster.switchover(&next).await;
    assert_eq!(answer.code, 0, "{answer:?}");
    cluster.verify_rows(writers, since).await;
}
