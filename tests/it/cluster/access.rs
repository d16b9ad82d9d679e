//! Tests of API access control: through the local socket, with an API token, and without
//! credentials.

use std::os::unix::fs::PermissionsExt as _;
use std::path::{Path, PathBuf};

use quorate_harness::{Cluster, HEAL, Hactl, Node, Options, SOON, until};

/// Runs `hactl` as root on a node, using only the local socket.
async fn on(cluster: &Cluster, node: &Node, arguments: &[&str]) -> Hactl {
    let socket = format!("unix:{}", node.state_dir().join("run/api.sock").display());
    cluster.hactl_with(arguments, &[("HACTL_ENDPOINTS", &socket)]).await
}

/// Runs `hactl` as a remote user whose configuration is in `settings`.
async fn with(cluster: &Cluster, settings: &Path, arguments: &[&str]) -> Hactl {
    let environment = [("HACTL_ENDPOINTS", ""), ("XDG_CONFIG_HOME", settings.to_str().unwrap())];
    cluster.hactl_with(arguments, &environment).await
}

fn must(answer: &Hactl) -> &str {
    assert_eq!(answer.code, 0, "{answer:?}");
    &answer.stdout
}

fn refused(answer: &Hactl, rule: &str) {
    assert_eq!(answer.code, 1, "{answer:?}");
    assert!(answer.stderr.contains(&format!("rule: {rule}")), "{answer:?}");
}

/// Creates an API token with this name and role, and returns its owner's configuration directory.
async fn key(cluster: &Cluster, name: &str, role: &str) -> PathBuf {
    let settings = cluster.dir().join(name);
    let file = settings.join("quorate/hactl.toml");
    std::fs::create_dir_all(file.parent().unwrap()).unwrap();
    let added = on(cluster, &cluster.nodes[0], &["access", "add", name, "--role", role]).await;
    std::fs::write(&file, must(&added)).unwrap();
    std::fs::set_permissions(&file, std::fs::Permissions::from_mode(0o600)).unwrap();
    settings
}

#[tokio::test(flavor = "multi_thread")]
async fn only_those_who_may_change_a_closed_control_plane() {
    let options = Options { prepared: false, ..Options::default() };
    let cluster = Cluster::start("only_those_who_may", &options).await;
    // A new control plane enables encryption automatically.
    until("encryption between nodes is required", HEAL, || async {
        let answer = on(&cluster, &cluster.nodes[0], &["access", "-o", "json"]).await.json()?;
        (answer["encryption"] == "required").then_some(())
    })
    .await;

    let viewer = key(&cluster, "vera", "viewer").await;
    let operator = key(&cluster, "otto", "operator").await;
    let admin = key(&cluster, "anna", "admin").await;
    let closed = on(&cluster, &cluster.nodes[1], &["access", "close"]).await;
    must(&closed);
    for told in ["anna (admin), otto (operator), vera (viewer)", "n1, n2, n3", "open = true"] {
        assert!(closed.stderr.contains(told), "{told}: {closed:?}");
    }

    // The local socket works on every node, whichever is the leader.
    for node in &cluster.nodes {
        must(&on(&cluster, node, &["status"]).await);
        must(&on(&cluster, node, &["pause", "--for", "1h", "--yes"]).await);
        must(&on(&cluster, node, &["resume"]).await);
    }
    // Without credentials, even reads are refused.
    for arguments in [&["status"][..], &["switchover", "--yes"], &["config", "show"]] {
        refused(&cluster.hactl(arguments).await, "access.closed");
    }
    // Each role may run its own commands, but not those of the next role.
    let loss = ["failover", "--accept-data-loss", "--yes"];
    let snapshot = cluster.dir().join("state.snapshot");
    let save = ["snapshot", "save", snapshot.to_str().unwrap()];
    must(&with(&cluster, &viewer, &["status"]).await);
    must(&with(&cluster, &viewer, &["history"]).await);
    refused(&with(&cluster, &viewer, &["pause", "--for", "1h", "--yes"]).await, "access.role");
    refused(&with(&cluster, &viewer, &["config", "show"]).await, "access.role");
    must(&with(&cluster, &operator, &["pause", "--for", "1h", "--yes"]).await);
    must(&with(&cluster, &operator, &["resume"]).await);
    must(&with(&cluster, &operator, &["config", "show"]).await);
    for arguments in [&["config", "set", "work_mem=8MB", "--yes"][..], &loss, &save, &["access"]] {
        refused(&with(&cluster, &operator, arguments).await, "access.role");
    }
    must(&with(&cluster, &admin, &["config", "set", "work_mem=8MB", "--yes"]).await);
    must(&with(&cluster, &admin, &save).await);

    // The audit log records the authenticated caller, not a self-declared name.
    let log = with(&cluster, &admin, &["access", "log", "-o", "json"]).await;
    let log = log.json().unwrap();
    let by = |text: &str| {
        let found = log.as_array().unwrap().iter().find(|entry| entry["text"] == text);
        found.unwrap_or_else(|| panic!("{text} in {log}"))["caller"].as_str().unwrap().to_owned()
    };
    assert!(by("closed the API to callers without a key").starts_with("root on n2"));
    let pauses: Vec<&str> = log
        .as_array()
        .unwrap()
        .iter()
        .rev()
        .filter(|e| e["text"] == "pause")
        .map(|e| e["caller"].as_str().unwrap())
        .collect();
    assert!(pauses[0].starts_with("otto (key) from "), "{pauses:?}");

    // A removed token is rejected promptly on all nodes.
    must(&with(&cluster, &admin, &["access", "remove", "vera"]).await);
    until("the key is known to be removed", SOON, || async {
        let answer = with(&cluster, &viewer, &["status"]).await;
        answer.stderr.contains("rule: access.key").then_some(())
    })
    .await;
    // A configuration file that others can read is refused.
    let file = operator.join("quorate/hactl.toml");
    std::fs::set_permissions(&file, std::fs::Permissions::from_mode(0o644)).unwrap();
    let open = with(&cluster, &operator, &["status"]).await;
    assert!(open.code == 2 && open.stderr.contains("chmod 0600"), "{open:?}");
}
