//! Tests of API access control: through the local socket, with an API token, and without
//! credentials.

use std::os::unix::fs::PermissionsExt as _;
use std::path::{Path, PathBuf};

use quorate_harness::{Cluster, HEAL_TIMEOUT, HactlOutput, Node, Options, STEP_TIMEOUT, until};

/// Runs `hactl` as root on a node, using only the local socket.
async fn hactl_local(cluster: &Cluster, node: &Node, arguments: &[&str]) -> HactlOutput {
    let socket = format!("unix:{}", node.state_dir().join("run/api.sock").display());
    cluster.hactl_with(arguments, &[("HACTL_ENDPOINTS", &socket)]).await
}

/// Runs `hactl` as a remote user whose configuration is in `settings`.
async fn hactl_remote(cluster: &Cluster, settings: &Path, arguments: &[&str]) -> HactlOutput {
    let environment = [("HACTL_ENDPOINTS", ""), ("XDG_CONFIG_HOME", settings.to_str().unwrap())];
    cluster.hactl_with(arguments, &environment).await
}

fn assert_success(output: &HactlOutput) -> &str {
    assert_eq!(output.code, 0, "{output:?}");
    &output.stdout
}

fn assert_refused(output: &HactlOutput, rule: &str) {
    assert_eq!(output.code, 1, "{output:?}");
    assert!(output.stderr.contains(&format!("rule: {rule}")), "{output:?}");
}

/// Creates an API token with this name and role, and returns its owner's configuration directory.
async fn add_token(cluster: &Cluster, name: &str, role: &str) -> PathBuf {
    let settings = cluster.dir().join(name);
    let file = settings.join("quorate/hactl.toml");
    std::fs::create_dir_all(file.parent().unwrap()).unwrap();
    let added =
        hactl_local(cluster, &cluster.nodes[0], &["access", "add", name, "--role", role]).await;
    std::fs::write(&file, assert_success(&added)).unwrap();
    std::fs::set_permissions(&file, std::fs::Permissions::from_mode(0o600)).unwrap();
    settings
}

#[tokio::test(flavor = "multi_thread")]
async fn closed_control_plane_enforces_roles() {
    let options = Options { prepared: false, ..Options::default() };
    let cluster = Cluster::bootstrap("api_roles", &options).await;
    // A new control plane enables encryption automatically.
    until("encryption between nodes is required", HEAL_TIMEOUT, || async {
        let output =
            hactl_local(&cluster, &cluster.nodes[0], &["access", "-o", "json"]).await.json()?;
        (output["encryption"] == "required").then_some(())
    })
    .await;

    let viewer = add_token(&cluster, "vera", "viewer").await;
    let operator = add_token(&cluster, "otto", "operator").await;
    let admin = add_token(&cluster, "anna", "admin").await;
    let closed = hactl_local(&cluster, &cluster.nodes[1], &["access", "close"]).await;
    assert_success(&closed);
    for expected in ["anna (admin), otto (operator), vera (viewer)", "n1, n2, n3", "open = true"] {
        assert!(closed.stderr.contains(expected), "{expected}: {closed:?}");
    }

    // The local socket works on every node, whichever is the leader.
    for node in &cluster.nodes {
        assert_success(&hactl_local(&cluster, node, &["status"]).await);
        assert_success(&hactl_local(&cluster, node, &["pause", "--for", "1h", "--yes"]).await);
        assert_success(&hactl_local(&cluster, node, &["resume"]).await);
    }
    // Without credentials, even reads are refused.
    for arguments in [&["status"][..], &["switchover", "--yes"], &["config", "show"]] {
        assert_refused(&cluster.hactl(arguments).await, "access.closed");
    }
    // Each role may run its own commands, but not those of the next role.
    let loss = ["failover", "--accept-data-loss", "--yes"];
    let snapshot = cluster.dir().join("state.snapshot");
    let save = ["snapshot", "save", snapshot.to_str().unwrap()];
    assert_success(&hactl_remote(&cluster, &viewer, &["status"]).await);
    assert_success(&hactl_remote(&cluster, &viewer, &["history"]).await);
    assert_refused(
        &hactl_remote(&cluster, &viewer, &["pause", "--for", "1h", "--yes"]).await,
        "access.role",
    );
    assert_refused(&hactl_remote(&cluster, &viewer, &["config", "show"]).await, "access.role");
    assert_success(&hactl_remote(&cluster, &operator, &["pause", "--for", "1h", "--yes"]).await);
    assert_success(&hactl_remote(&cluster, &operator, &["resume"]).await);
    assert_success(&hactl_remote(&cluster, &operator, &["config", "show"]).await);
    for arguments in [&["config", "set", "work_mem=8MB", "--yes"][..], &loss, &save, &["access"]] {
        assert_refused(&hactl_remote(&cluster, &operator, arguments).await, "access.role");
    }
    assert_success(
        &hactl_remote(&cluster, &admin, &["config", "set", "work_mem=8MB", "--yes"]).await,
    );
    assert_success(&hactl_remote(&cluster, &admin, &save).await);

    // The audit log records the authenticated caller, not a self-declared name.
    let log = hactl_remote(&cluster, &admin, &["access", "log", "-o", "json"]).await;
    let log = log.json().unwrap();
    let by = |text: &str| {
        let found = log.as_array().unwrap().iter().find(|entry| entry["text"] == text);
        found.unwrap_or_else(|| panic!("{text} in {log}"))["caller"].as_str().unwrap().to_owned()
    };
    let closer = by("closed the API to callers without an API token");
    let is_root = quorate_testkit::Capability::Root.is_available();
    assert!(closer.contains(" on n2") && closer.starts_with("root ") == is_root, "{closer}");
    let pauses: Vec<&str> = log
        .as_array()
        .unwrap()
        .iter()
        .rev()
        .filter(|e| e["text"] == "pause")
        .map(|e| e["caller"].as_str().unwrap())
        .collect();
    assert!(pauses[0].starts_with("otto (API token) from "), "{pauses:?}");

    // A removed token is rejected promptly on all nodes.
    assert_success(&hactl_remote(&cluster, &admin, &["access", "remove", "vera"]).await);
    until("the removed API token is rejected", STEP_TIMEOUT, || async {
        let output = hactl_remote(&cluster, &viewer, &["status"]).await;
        output.stderr.contains("rule: access.key").then_some(())
    })
    .await;
    // A configuration file that others can read is refused.
    let file = operator.join("quorate/hactl.toml");
    std::fs::set_permissions(&file, std::fs::Permissions::from_mode(0o644)).unwrap();
    let open = hactl_remote(&cluster, &operator, &["status"]).await;
    assert!(open.code == 2 && open.stderr.contains("chmod 0600"), "{open:?}");
}
