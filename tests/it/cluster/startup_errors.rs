//! Tests of the errors that stop the daemon at startup, before it changes anything.

use std::fs;
use std::net::TcpListener;
use std::os::unix::fs::PermissionsExt;
use std::time::Duration;

use quorate_harness::{Cluster, Node, Options, poll_until};

/// Starts the daemon of a node, expects it to fail, and returns its log output.
async fn start_expecting_failure(node: &Node) -> String {
    let before = fs::read(node.log_path()).unwrap_or_default().len();
    node.start();
    let what = format!("{} refuses to start", node.name);
    let status = poll_until(&what, Duration::from_secs(20), || node.exit_status()).await;
    let log = fs::read(node.log_path()).unwrap_or_default();
    let output = String::from_utf8_lossy(&log[before..]).into_owned();
    assert!(!status.success(), "{status}: {output}");
    output
}

#[tokio::test(flavor = "multi_thread")]
async fn daemon_refuses_to_start_with_invalid_setup() {
    let options = Options { prepared: false, ..Options::shipped_timing() };
    let cluster = Cluster::prepare("a_daemon_does_not_start", &options);
    let node = &cluster.nodes[0];
    let good = fs::read_to_string(node.config()).expect("read the configuration");

    // Text to replace, its replacement, and the words expected in the error.
    let table: &[(&str, &str, &[&str])] = &[
        (
            "control_plane = \"test\"",
            "control_plan = \"test\"",
            &["control_plan:", "unknown option"],
        ),
        ("[raft]", "[raftt]", &["raftt"]),
        ("name = \"n2\"", "name = \"n1\"", &["controller[#2].name"]),
        ("id = 2", "id = 1", &["controller[#2].id"]),
        ("node_id = 1", "node_id = 9", &["raft.node_id"]),
        ("name = \"a\"\naddress", "name = \"a b\"\naddress", &["name"]),
        ("shared_buffers = \"16MB\"", "restart_after_crash = \"on\"", &["restart_after_crash"]),
        ("data_dir = \"n1/main\"", "data_dir = \"n1\"", &["member[#1].data_dir"]),
        ("secret_file = \"secret\"", "secret_file = \"none\"", &["secret_file", "could not open"]),
        ("[[cluster]]", "[[cluster]\n", &["line"]),
        (":17400\"\ndata_dir", ":17400x\"\ndata_dir", &["node.listen"]),
        ("[raft]\n", "[timing]\nttl_ms = 100\n[raft]\n", &["ttl_ms"]),
    ];
    let mut failures = Vec::new();
    for (from, to, expected_words) in table {
        assert!(good.contains(from), "{from}");
        fs::write(node.config(), good.replacen(from, to, 1)).expect("write the configuration file");
        let error_log = start_expecting_failure(node).await;
        let missing: Vec<&&str> =
            expected_words.iter().filter(|word| !error_log.contains(**word)).collect();
        if !missing.is_empty() {
            failures.push(format!("{from} -> {to}: {missing:?} is missing in {error_log}"));
        }
        let config = node.config();
        let mut check = node.hanode(&["check", "--config", config.to_str().expect("UTF-8")]);
        let output = check.output().expect("hanode check");
        assert!(!output.status.success(), "hanode check accepts {to}");
    }
    assert!(failures.is_empty(), "{}", failures.join("\n"));
    fs::write(node.config(), &good).expect("write the configuration file");

    let secret = cluster.dir().join("secret");
    fs::set_permissions(&secret, fs::Permissions::from_mode(0o644)).expect("chmod");
    let error_log = start_expecting_failure(node).await;
    assert!(error_log.contains("0644") && error_log.contains("chmod 0600"), "{error_log}");
    fs::set_permissions(&secret, fs::Permissions::from_mode(0o600)).expect("chmod");

    let taken = TcpListener::bind(node.api()).expect("the port is free");
    let error_log = start_expecting_failure(node).await;
    assert!(error_log.contains(&node.api()) && error_log.contains("in use"), "{error_log}");
    drop(taken);

    // Start a second daemon on the same directory with another port. The error names the PID of the
    // lock holder.
    node.start();
    let lock = node.state_dir().join("hanode.pid");
    let pid = node.daemon().pid().to_string();
    poll_until("the first daemon holds the lock", Duration::from_secs(20), || {
        fs::read_to_string(&lock).ok().filter(|text| text.trim() == pid)
    })
    .await;
    let second = &cluster.nodes[1];
    fs::write(second.config(), &good).expect("write the configuration file");
    let error_log = start_expecting_failure(second).await;
    assert!(
        error_log.contains("another hanode or hactl process") && error_log.contains(&pid),
        "{error_log}"
    );
    assert!(node.daemon().is_alive());
}

/// A node that claims the member of another node is refused, and the real member keeps streaming.
#[tokio::test(flavor = "multi_thread")]
async fn member_cannot_be_claimed_by_two_nodes() {
    let options = Options::default();
    let cluster = Cluster::start("a_member_is_not_two", &options).await;
    let before = cluster.wait_healthy().await;
    let third = cluster.standbys().await[1];
    let other = cluster.standbys().await[0];
    let good = fs::read_to_string(third.config()).expect("read the configuration");
    third.stop().await;

    eprintln!("-- a node claims another node's member");
    let claim = format!("cluster = \"main\"\nname = \"{}\"", third.member);
    assert!(good.contains(&claim));
    let text = good
        .replace(&claim, &format!("cluster = \"main\"\nname = \"{}\"", other.member))
        .replace(&format!("\"{}/main\"", third.name), &format!("\"{}/other\"", third.name));
    fs::write(third.config(), text).expect("write the configuration file");
    third.start();
    quorate_harness::until("the refusal is logged", quorate_harness::STEP_TIMEOUT, || async {
        let log = fs::read_to_string(third.log_path()).ok()?;
        log.contains("member.node").then_some(())
    })
    .await;
    let status = cluster.leader_status().await;
    let member = status.member(&other.member).expect("the member is in the status");
    assert!(
        member.streaming && member.role == "standby",
        "the real member keeps streaming: {member:?}"
    );
    third.stop().await;
    fs::write(third.config(), good).expect("write the configuration file");
    third.start();
    let after = cluster.wait_healthy().await;
    assert_eq!(after.epoch(), before.epoch());
}
