//! Operator procedures from the manual for adding, joining and replacing control plane nodes.

use std::os::unix::fs::PermissionsExt as _;
use std::path::{Path, PathBuf};
use std::process::Output;

use serde_json::Value;

use crate::cluster::Cluster;
use crate::node::Node;
use crate::{HEAL_TIMEOUT, until};

/// Lists the nodes, retrying until the leader responds.
pub async fn nodes(cluster: &Cluster) -> Vec<Value> {
    until("hactl lists the nodes", HEAL_TIMEOUT, || async {
        // Each endpoint gets a share, and the leader waits a second for a silent node's version.
        let answer = cluster.hactl(&["--timeout", "10s", "node", "list", "-o", "json"]).await;
        answer.json()?["nodes"].as_array().cloned()
    })
    .await
}

/// Runs `hactl node add` for `node` and returns the join file.
pub async fn add(cluster: &Cluster, node: &Node, roles: &str) -> PathBuf {
    let secret = cluster.dir().join("secret");
    let out = cluster.dir().join(format!("{}-{roles}.join", node.name));
    let (address, out_text) = (node.api(), out.to_str().unwrap().to_owned());
    let arguments = [
        "node",
        "add",
        &node.name,
        "--address",
        &address,
        "--roles",
        roles,
        "--out",
        &out_text,
        "--secret-file",
        secret.to_str().unwrap(),
    ];
    // The API is open here, and anonymous callers get no join token, so use the leader's Unix
    // socket.
    let leader = cluster.raft_leader().await;
    let socket = format!("unix:{}", leader.state_dir().join("run/api.sock").display());
    let answer = cluster.hactl_with(&arguments, &[("HACTL_ENDPOINTS", &socket)]).await;
    assert_eq!(answer.code, 0, "{answer:?}");
    assert!(
        answer.stdout.contains("Whoever uses it first obtains the control plane's shared secret"),
        "{answer:?}"
    );
    let secret_text = std::fs::read_to_string(&secret).unwrap();
    assert!(
        !std::fs::read_to_string(&out).unwrap().contains(secret_text.trim()),
        "the join file must not contain the shared secret"
    );
    let mode = std::fs::metadata(&out).unwrap().permissions().mode() & 0o777;
    assert_eq!(mode, 0o600);
    out
}

/// Runs `hanode join` for `node` without starting it.
pub async fn join(cluster: &Cluster, node: &Node, file: &Path, more: &[&str]) -> Output {
    let (config, data_dir) = (node.config(), node.state_dir());
    let secret = cluster.dir().join(format!("{}.secret", node.name));
    let mut arguments = vec!["join", "--no-start", "--file", file.to_str().unwrap()];
    arguments.extend(["--config", config.to_str().unwrap()]);
    arguments.extend(["--data-dir", data_dir.to_str().unwrap()]);
    arguments.extend(["--secret-file", secret.to_str().unwrap()]);
    arguments.extend(more);
    let mut command = node.hanode(&arguments);
    tokio::task::spawn_blocking(move || command.output().unwrap()).await.unwrap()
}

/// Joins `node`, asserts success, and starts it.
pub async fn must_join(cluster: &Cluster, node: &Node, file: &Path, more: &[&str]) {
    let joined = join(cluster, node, file, more).await;
    assert!(joined.status.success(), "{joined:?}");
    let secret = cluster.dir().join(format!("{}.secret", node.name));
    let mode = std::fs::metadata(secret).unwrap().permissions().mode() & 0o777;
    assert_eq!(mode, 0o600);
    node.start();
}

/// Gives a controller that has lost its store a new identity. Its members keep their data. The node
/// must be fully stopped.
pub async fn replace_controller(cluster: &Cluster, node: &Node) {
    cluster.must(&["node", "remove", &node.name, "--yes", "--force"]).await;
    let file = add(cluster, node, "controller,agent").await;
    let old = std::fs::read_to_string(node.config()).unwrap();
    let sections = cluster.dir().join("sections.toml");
    std::fs::write(&sections, &old[old.find("[[cluster]]").unwrap()..]).unwrap();
    std::fs::remove_file(node.config()).unwrap();
    std::fs::remove_dir_all(node.state_dir().join("raft")).unwrap();
    must_join(cluster, node, &file, &["--with", sections.to_str().unwrap()]).await;
    // `hactl node add` would not overwrite it when the node is replaced again.
    std::fs::remove_file(file).unwrap();
}
