//! Tests of adding and removing members and clusters.

use std::time::{Duration, Instant};

use quorate_agent_rpc::RpcClient;
use quorate_agent_rpc::wire::RegisterRequest;
use quorate_config::Config;
use quorate_domain::state::{ClusterSpec, Tags};
use quorate_harness::config::write_file;
use quorate_harness::{Cluster, HEAL_TIMEOUT, HactlOutput, Mode, Node, Options, until};
use quorate_net::DialOptions;
use quorate_node::rpc::agent_client::GrpcTransport;
use quorate_types::NodeName;
use serde_json::Value;

/// Returns the kinds of the events in the history, in order.
async fn event_kinds(cluster: &Cluster) -> Vec<String> {
    let name = |e: Value| e["kind"].as_object()?.keys().next().cloned();
    cluster.history().await.into_iter().filter_map(name).collect()
}

fn assert_refused(output: &HactlOutput, rule: &str) {
    assert_eq!(output.code, 1, "{output:?}");
    assert!(output.stderr.contains(rule), "{output:?}");
}

async fn wait_for_slot_dropped(cluster: &Cluster, node: &Node, member: &str) {
    let conn = cluster.superuser(node.index).await;
    let count =
        format!("SELECT count(*) FROM pg_replication_slots WHERE slot_name = 'quorate_{member}'");
    until("the removed member's slot is dropped", HEAL_TIMEOUT, || async {
        (conn.must(&count).await == "0").then_some(())
    })
    .await;
}

/// Waits until the member's PostgreSQL has stopped, and checks that its data is still in place.
async fn wait_for_stop_with_data(node: &Node) {
    let dir = node.data_dir();
    until("the removed member's PostgreSQL stops", HEAL_TIMEOUT, || async {
        (!dir.join("postmaster.pid").exists()).then_some(())
    })
    .await;
    assert!(dir.join("PG_VERSION").exists(), "the data directory is kept");
}

/// A standby is removed and added again, a dead one is removed, and the primary stays.
#[tokio::test(flavor = "multi_thread")]
async fn standby_is_removed_and_added_again() {
    // The control plane keeps its majority when the last member is lost.
    let options = Options { nodes: 5, witnesses: 2, ..Options::default() };
    let cluster = Cluster::start("a_standby_leaves_and_comes_back", &options).await;
    let cluster = &cluster;
    let since = Instant::now();
    let writers = vec![cluster.writer(Mode::Fresh), cluster.writer(Mode::Held)];
    cluster.wait_for_rows(10).await;
    let before = cluster.wait_healthy().await;
    let primary = cluster.primary().await;
    let standbys = cluster.standbys().await;
    let (gone, left) = (standbys[0], standbys[1]);

    eprintln!("-- removing the primary is refused");
    assert_refused(
        &cluster.hactl(&["member", "remove", "-y", &primary.member]).await,
        "member.remove-standby",
    );
    assert_refused(&cluster.hactl(&["member", "remove", "-y", "nobody"]).await, "nobody");

    eprintln!("-- a standby is removed under load");
    let dry = cluster.hactl(&["member", "remove", "--dry-run", &gone.member]).await;
    assert_eq!(dry.code, 0, "{dry:?}");
    let output = cluster.hactl(&["member", "remove", "-y", "main", &gone.member]).await;
    assert_eq!(output.code, 0, "{output:?}");
    let status = cluster.leader_status().await;
    assert_eq!(status.cluster()["members"].as_array().map(Vec::len), Some(2), "{status:?}");
    wait_for_stop_with_data(gone).await;
    wait_for_slot_dropped(cluster, primary, &gone.member).await;
    wait_for_slot_dropped(cluster, left, &gone.member).await;
    cluster.wait_for_rows(10).await;
    let listed = cluster.hactl(&["member", "list", "-o", "json"]).await.json().expect("JSON");
    assert_eq!(listed["removed"][0]["name"], gone.member.as_str(), "{listed}");

    eprintln!("-- the removed member does not rejoin, even after a daemon restart");
    gone.kill_everything().await;
    gone.start();
    until("the member's registration is refused", HEAL_TIMEOUT, || async {
        let output = cluster.hactl(&["explain", "-o", "json"]).await.json()?;
        let findings = output["findings"].as_array()?.clone();
        findings.into_iter().find(|f| f["rule"] == "member.removed").map(drop)
    })
    .await;
    assert!(!gone.data_dir().join("postmaster.pid").exists(), "the member stays stopped");

    eprintln!("-- the member is added again and streams with its existing data");
    let output = cluster.hactl(&["member", "add", "main", &gone.member]).await;
    assert_eq!(output.code, 0, "{output:?}");
    assert!(output.stdout.contains("[[member]]"), "{output:?}");
    let after = cluster.wait_healthy().await;
    assert_eq!(after.epoch(), before.epoch(), "no failover happened");
    assert_refused(&cluster.hactl(&["member", "add", "main", &gone.member]).await, "member.new");
    let kinds_now = event_kinds(cluster).await;
    for kind in ["member_removal_started", "member_removed", "member_permitted"] {
        assert!(kinds_now.iter().any(|k| k == kind), "{kind}: {kinds_now:?}");
    }

    eprintln!("-- a member whose node is permanently lost is removed");
    gone.kill_everything().await;
    until("the status shows that the member is not streaming", HEAL_TIMEOUT, || async {
        let status = cluster.leader_status().await;
        (!status.member(&gone.member)?.streaming).then_some(())
    })
    .await;
    let output = cluster.hactl(&["member", "remove", "-y", &gone.member]).await;
    assert_eq!(output.code, 0, "{output:?}");
    wait_for_slot_dropped(cluster, primary, &gone.member).await;
    cluster.wait_for_rows(10).await;

    eprintln!("-- write_quorum_min prevents removing the last standby");
    let output = cluster.hactl(&["member", "remove", "-y", &left.member]).await;
    assert_refused(&output, "write_quorum_min");

    assert_eq!(cluster.hactl(&["member", "add", &gone.member]).await.code, 0);
    gone.start();
    cluster.verify_rows(writers, since).await;
}

/// Creates and removes a second cluster on the same nodes and control plane.
#[tokio::test(flavor = "multi_thread")]
async fn two_clusters_on_one_control_plane() {
    let cluster = Cluster::start("two_clusters_on_one_control_plane", &Options::default()).await;
    let cluster = &cluster;
    let since = Instant::now();
    let writers = vec![cluster.writer(Mode::Held)];
    cluster.wait_for_rows(10).await;
    let before = cluster.wait_healthy().await;

    eprintln!("-- a second cluster is created before its member registers");
    let spec = cluster.dir().join("second-spec.toml");
    write_file(&spec, "bootstrap_members = [\"x\"]\nwrong = 1\n", 0o644);
    let path = spec.to_str().expect("UTF-8");
    let wrong = cluster.hactl(&["cluster", "create", "second", "-f", path]).await;
    assert!(wrong.code == 2 && wrong.stderr.contains("wrong"), "{wrong:?}");
    write_file(&spec, "bootstrap_members = [\"x\"]\n[parameters]\nwork_mem = \"5MB\"\n", 0o644);
    let made = cluster.hactl(&["cluster", "create", "second", "-f", path]).await;
    assert_eq!(made.code, 0, "{made:?}");
    assert_refused(
        &cluster.hactl(&["cluster", "create", "second", "-f", path]).await,
        "cluster.new",
    );
    cluster
        .must(&["config", "set", "-c", "second", "slot_ttl_ms=7200000", "--no-wait", "-y"])
        .await;

    eprintln!("-- the second cluster's member starts on a node of the first cluster");
    let node = cluster.standbys().await[0];
    let host = &node.host;
    let text = std::fs::read_to_string(node.config()).expect("read the configuration");
    let more = format!(
        "\n[[cluster]]\nname = \"second\"\nbootstrap_members = [\"x\"]\n\
         \n[[member]]\ncluster = \"second\"\nname = \"x\"\naddress = \"{host}:5999\"\n\
         data_dir = \"{}/second\"\nsuperuser_password_file = \"superuser\"\n",
        node.name
    );
    write_file(&node.config(), &format!("{text}{more}"), 0o644);
    node.kill_everything().await;
    node.start();
    let second = || async {
        let output = cluster.hactl(&["cluster", "list", "-o", "json"]).await.json()?;
        let all = output["clusters"].as_array()?.clone();
        all.into_iter().find(|c| c["name"] == "second")
    };
    until("the second cluster has a primary", HEAL_TIMEOUT, || async {
        second().await.filter(|c| c["primary"] == "x").map(drop)
    })
    .await;
    let shown = cluster.hactl(&["history", "-c", "second", "-o", "json"]).await;
    assert!(shown.stdout.contains("\"cluster_defined\""), "{shown:?}");

    eprintln!("-- removing a running cluster requires --force");
    // Another rule refuses it while the member's report is late.
    until("the running member prevents the removal", HEAL_TIMEOUT, || async {
        let output = cluster.hactl(&["cluster", "remove", "-y", "second"]).await;
        assert_eq!(output.code, 1, "{output:?}");
        (output.stderr.contains("cluster.members-run") && output.stderr.contains(": x"))
            .then_some(())
    })
    .await;
    let output = cluster.hactl(&["cluster", "remove", "-y", "--force", "second"]).await;
    assert_eq!(output.code, 0, "{output:?}");
    assert_eq!(second().await, None);
    let data = node.state_dir().join("second");
    until("the removed cluster's PostgreSQL stops", HEAL_TIMEOUT, || async {
        (!data.join("postmaster.pid").exists()).then_some(())
    })
    .await;
    assert!(data.join("PG_VERSION").exists(), "the data directory is kept");

    eprintln!("-- the removed cluster neither restarts nor bootstraps over its old data");
    node.kill_everything().await;
    node.start();
    until("the member's registration is refused", HEAL_TIMEOUT, || async {
        node.daemon_log().contains("cluster.removed").then_some(())
    })
    .await;
    assert_eq!(second().await, None);
    let made = cluster.hactl(&["cluster", "create", "second", "-f", path]).await;
    assert_eq!(made.code, 0, "{made:?}");
    until("the old data blocks the bootstrap", HEAL_TIMEOUT, || async {
        let output = cluster.hactl(&["explain", "-c", "second", "-o", "json"]).await.json()?;
        let findings = output["findings"].as_array()?.clone();
        findings.into_iter().find(|f| f["rule"] == "data.no-bootstrap-beside").map(drop)
    })
    .await;

    eprintln!("-- the cluster bootstraps after the old data is moved away");
    std::fs::rename(&data, node.state_dir().join("second.old")).expect("rename");
    node.kill_everything().await;
    node.start();
    until("the new second cluster has a primary", HEAL_TIMEOUT, || async {
        second().await.filter(|c| c["primary"] == "x").map(drop)
    })
    .await;
    let list = cluster.hactl(&["cluster", "list"]).await;
    assert!(list.stdout.contains("removed 20") && list.stdout.contains("forced"), "{list:?}");

    let after = cluster.wait_healthy().await;
    assert_eq!(after.epoch(), before.epoch(), "the first cluster is unaffected");
    cluster.verify_rows(writers, since).await;
}

/// A member's name is given to another host while it is down. It then stays stopped and keeps its
/// data.
#[tokio::test(flavor = "multi_thread")]
async fn member_stays_stopped_after_its_name_moves_to_another_host() {
    let name = "a_name_that_went_to_another_host_is_not_taken_back";
    let cluster = Cluster::start(name, &Options::default()).await;
    let cluster = &cluster;
    let since = Instant::now();
    let writers = vec![cluster.writer(Mode::Fresh), cluster.writer(Mode::Held)];
    cluster.wait_for_rows(10).await;
    cluster.wait_healthy().await;
    let old = cluster.standbys().await[0];
    old.kill_everything().await;
    cluster.must(&["member", "remove", "-y", &old.member]).await;
    assert_eq!(cluster.hactl(&["member", "add", "main", &old.member]).await.code, 0);
    until("another host registers the name", HEAL_TIMEOUT, || register_elsewhere(cluster, old))
        .await;

    old.start();
    until("the daemon logs which node owns the member name", HEAL_TIMEOUT, || async {
        let log = std::fs::read(old.log_path()).ok()?;
        String::from_utf8_lossy(&log).contains("belongs to node elsewhere").then_some(())
    })
    .await;
    cluster.wait_for_rows(10).await;
    assert!(!old.data_dir().join("postmaster.pid").exists(), "the member stays stopped");
    assert!(old.data_dir().join("PG_VERSION").exists(), "the data directory is kept");

    eprintln!("-- the other host releases the name: the original member rejoins");
    cluster.must(&["member", "remove", "-y", &old.member]).await;
    assert_eq!(cluster.hactl(&["member", "add", "main", &old.member]).await.code, 0);
    cluster.wait_healthy().await;
    cluster.verify_rows(writers, since).await;
}

/// Registers the member of this node as another host would.
async fn register_elsewhere(cluster: &Cluster, node: &Node) -> Option<()> {
    let config = Config::load(&node.config()).expect("read the configuration");
    let transport = GrpcTransport::new(node.identity(), DialOptions::default());
    let addresses: Vec<String> = cluster.nodes.iter().map(Node::api).collect();
    let attempts = addresses.len();
    let client = RpcClient::new(std::sync::Arc::new(transport), addresses);
    let own = &config.members[0];
    let request = RegisterRequest {
        agent_address: None,
        cluster: own.cluster.clone(),
        spec: ClusterSpec::new(vec![own.name.clone()]),
        member: own.name.clone(),
        node: NodeName::new("elsewhere").expect("a valid node name"),
        address: "127.0.0.1:1".to_owned(),
        priority: 0,
        tags: Tags::default(),
        adopt: false,
        system_id: None,
        generation: Default::default(),
    };
    for _ in 0..attempts {
        if client.register(&request, Duration::from_secs(2)).await.is_ok() {
            return Some(());
        }
    }
    None
}
