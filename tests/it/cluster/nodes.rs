//! Tests of adding, removing and replacing control plane nodes while clients write.

use std::time::Instant;

use quorate_harness::operator::{add, join, must_join, nodes, replace_controller};
use quorate_harness::{
    Cluster, HEAL_TIMEOUT, HactlOutput, Mode, Node, Options, STEP_TIMEOUT, poll_until, until,
};
use serde_json::Value;

fn voters(nodes: &[Value]) -> Vec<(u64, String)> {
    let votes = |n: &&Value| n["roles"].as_array().is_some_and(|r| r.iter().any(|r| r == "voter"));
    let id_and_name =
        |n: &Value| (n["id"].as_u64().unwrap(), n["name"].as_str().unwrap().to_owned());
    nodes.iter().filter(votes).map(id_and_name).collect()
}

async fn wait_for_voters(cluster: &Cluster, what: &str, wanted: &[(u64, &str)]) {
    until(what, HEAL_TIMEOUT, || async {
        let listed = nodes(cluster).await;
        let now = voters(&listed);
        let same = now.iter().map(|(id, name)| (*id, name.as_str())).eq(wanted.iter().copied());
        let idle = listed.iter().all(|n| n["change"] == "");
        (same && idle).then_some(())
    })
    .await;
}

fn assert_success(output: &HactlOutput) {
    assert_eq!(output.code, 0, "{output:?}");
}

fn assert_refused(output: &HactlOutput, rule: &str) {
    assert_eq!(output.code, 1, "{output:?}");
    assert!(output.stderr.contains(&format!("rule: {rule}")), "{output:?}");
}

/// Grows from the founding node to three voters, then shrinks back to one.
#[tokio::test(flavor = "multi_thread")]
async fn one_node_grows_to_three_and_back_to_one() {
    let options = Options { nodes: 3, witnesses: 2, ..Options::default() };
    let cluster = Cluster::prepare("one_node_grows_to_three_and_back_to_one", &options);
    let cluster = &cluster;
    // The first node's configuration file lists only itself, and is never updated.
    let alone = Options { nodes: 1, ..options.clone() };
    let host = cluster.nodes[0].host.clone();
    let text = quorate_harness::text(0, &[host], &Options { witnesses: 0, ..alone });
    quorate_harness::write_file(&cluster.nodes[0].config(), &text, 0o644);
    for node in &cluster.nodes[1..] {
        std::fs::remove_file(node.config()).unwrap();
    }
    let (n1, n2, n3) = (&cluster.nodes[0], &cluster.nodes[1], &cluster.nodes[2]);
    n1.start();
    cluster.wait_for_feature_level().await;
    cluster.prepare_database().await;
    let since = Instant::now();
    let writers = vec![cluster.writer(Mode::Fresh), cluster.writer(Mode::Held)];
    cluster.wait_for_rows(15).await;
    wait_for_voters(cluster, "n1 is the only voter", &[(1, "n1")]).await;
    assert_refused(&cluster.hactl(&["node", "remove", "n1", "--yes"]).await, "node.no-members");
    assert_refused(&cluster.hactl(&["node", "remove", "n9", "--yes"]).await, "node.exists");

    eprintln!("-- add n2: concurrent changes are refused, and an interrupted one resumes");
    let file = add(cluster, n2, "controller").await;
    let other = ["node", "add", "n3", "--address", "127.0.0.1:1", "--out", "/dev/null/x"];
    let secret = cluster.dir().join("secret");
    let other = [&other[..], &["--secret-file", secret.to_str().unwrap()]].concat();
    assert_refused(&cluster.hactl(&other).await, "node.one-change");
    must_join(cluster, n2, &file, &[]).await;
    // A copy of the join file cannot be used a second time.
    let stolen = join(cluster, n3, &file, &[]).await;
    let errors = String::from_utf8_lossy(&stolen.stderr).into_owned();
    assert!(!stolen.status.success() && errors.contains("was already used"), "{errors}");
    // The leader's daemon dies during the change, which continues after its restart.
    n1.kill_daemon().await;
    n1.start();
    wait_for_voters(cluster, "n2 is a voter", &[(1, "n1"), (2, "n2")]).await;
    cluster.wait_for_rows(15).await;

    eprintln!("-- add n3");
    let file = add(cluster, n3, "controller").await;
    must_join(cluster, n3, &file, &[]).await;
    wait_for_voters(cluster, "n3 is a voter", &[(1, "n1"), (2, "n2"), (3, "n3")]).await;
    let version = crate::version::of(quorate_harness::hanode_bin());
    until("the leader knows the version of every node", STEP_TIMEOUT, || async {
        let listed = nodes(cluster).await;
        listed.iter().all(|n| n["version"] == version.as_str()).then_some(())
    })
    .await;
    cluster.wait_for_rows(15).await;

    eprintln!("-- all daemons restart: n1 finds its peers although its configuration lists none");
    for node in &cluster.nodes {
        node.kill_daemon().await;
    }
    for node in &cluster.nodes {
        node.start();
    }
    wait_for_voters(cluster, "all three nodes are voters", &[(1, "n1"), (2, "n2"), (3, "n3")])
        .await;
    cluster.wait_for_rows(15).await;

    eprintln!("-- a controller with a wiped Raft store does not vote again");
    n2.kill_daemon().await;
    std::fs::rename(n2.state_dir().join("raft"), n2.state_dir().join("raft.gone")).unwrap();
    n2.start();
    until("n2 reports its wiped Raft store", HEAL_TIMEOUT, || async {
        n2.daemon_log().contains("its disk was wiped or replaced").then_some(())
    })
    .await;
    n2.wait_for_exit(HEAL_TIMEOUT).await;
    // Until two election timeouts have passed, the leader would accept the removal of the third.
    until("n2 counts as unreachable", HEAL_TIMEOUT, || async {
        let status = cluster.leader_status().await;
        let controllers = status.0["raft"]["controllers"].as_array()?;
        let second = controllers.iter().find(|controller| controller["name"] == "n2")?;
        second["last_contact_ms"].as_u64().is_none_or(|ms| ms > 2000).then_some(())
    })
    .await;
    // The third node is alive and the second is not, so removing the third would lose the majority.
    until("removing n3 is refused because n2 is down", HEAL_TIMEOUT, || async {
        let output = cluster.hactl(&["node", "remove", "n3", "--yes"]).await;
        output.stderr.contains("node.majority").then_some(())
    })
    .await;
    assert_success(&cluster.hactl(&["node", "remove", "n2", "--yes"]).await);
    wait_for_voters(cluster, "n1 and n3 are the only voters", &[(1, "n1"), (3, "n3")]).await;
    cluster.wait_for_rows(15).await;

    eprintln!("-- remove n3: it transfers any Raft leadership and exits permanently");
    let leader = cluster.raft_leader().await;
    eprintln!("   {} is the Raft leader", leader.name);
    assert_success(&cluster.hactl(&["node", "remove", "n3", "--yes"]).await);
    wait_for_voters(cluster, "n1 is the only voter again", &[(1, "n1")]).await;
    let message = "was removed from the control plane";
    until("n3 logs its removal", HEAL_TIMEOUT, || async {
        n3.daemon_log().contains(message).then_some(())
    })
    .await;
    n3.wait_for_exit(HEAL_TIMEOUT).await;
    let before = n3.daemon_log().len();
    n3.start();
    n3.wait_for_exit(HEAL_TIMEOUT).await;
    assert!(n3.daemon_log()[before..].contains(message), "{}", &n3.daemon_log()[before..]);
    cluster.wait_for_rows(15).await;
    // The host cannot rejoin with its old join file while its store exists.
    std::fs::remove_file(n3.config()).unwrap();
    let again = join(cluster, n3, &file, &[]).await;
    let errors = String::from_utf8_lossy(&again.stderr).into_owned();
    assert!(
        !again.status.success() && errors.contains("already contains a Raft store"),
        "{errors}"
    );
    if !quorate_host::container::is_inside() {
        let other_machine = "4210a3c5-7d1e-4b62-9f08-5c3e2a6b7d01";
        std::fs::write(n3.state_dir().join("hardware-uuid"), other_machine).unwrap();
        let copy = join(cluster, n3, &file, &[]).await;
        assert!(String::from_utf8_lossy(&copy.stderr).contains("of another machine"), "{copy:?}");
    }
    cluster.verify_rows(writers, since).await;
}

/// A node is lost permanently. Another machine takes its name, with a new node ID.
#[tokio::test(flavor = "multi_thread")]
async fn a_dead_node_is_replaced() {
    let cluster = Cluster::start("a_dead_node_is_replaced", &Options::default()).await;
    let cluster = &cluster;
    let since = Instant::now();
    let writers = vec![cluster.writer(Mode::Fresh), cluster.writer(Mode::Held)];
    cluster.wait_for_rows(15).await;
    let lost = cluster.standbys().await[0];
    let id = lost.index as u64 + 1;
    let refusal = cluster.hactl(&["node", "remove", &lost.name, "--yes"]).await;
    assert_refused(&refusal, "node.no-members");
    assert!(refusal.stderr.contains(&format!("main/{}", lost.member)), "{refusal:?}");
    let refusal = cluster.hactl(&["node", "remove", &lost.name, "--yes", "--force"]).await;
    assert_refused(&refusal, "node.force-dead-only");

    lost.kill_everything().await;
    let old = std::fs::read_to_string(lost.config()).unwrap();
    std::fs::remove_file(lost.config()).unwrap();
    std::fs::remove_dir_all(lost.state_dir()).unwrap();
    let remove = ["node", "remove", &lost.name, "--yes", "--force"];
    cluster.must(&remove).await;
    cluster.wait_for_rows(15).await;

    let file = add(cluster, lost, "controller,agent").await;
    let sections = cluster.dir().join("sections.toml");
    let from = old.find("[[cluster]]").unwrap();
    // The timing section belongs to the control plane and comes with the join file.
    std::fs::write(&sections, &old[from..]).unwrap();
    must_join(cluster, lost, &file, &["--with", sections.to_str().unwrap()]).await;
    let mut wanted: Vec<(u64, &str)> = cluster
        .nodes
        .iter()
        .filter(|n| n.index != lost.index)
        .map(|n| (n.index as u64 + 1, n.name.as_str()))
        .collect();
    wanted.push((4, &lost.name));
    wait_for_voters(cluster, "the replacement node is a voter", &wanted).await;
    assert!(wanted.iter().all(|(i, _)| *i != id), "the old node ID is not reused");
    cluster.wait_for_rows(15).await;

    eprintln!("-- with the replacement, the control plane survives another node failure");
    cluster.wait_healthy().await;
    let leader = cluster.stable_leader().await;
    leader.terminate_daemon().await;
    until("another controller is the Raft leader", STEP_TIMEOUT, || async {
        let leader_now = cluster.status().await.filter(|s| s.is_from_leader())?.raft_leader()?;
        (leader_now != leader.name).then_some(())
    })
    .await;
    leader.start();
    let peer_cache = lost.state_dir().join("controllers.toml");
    until("the replacement node has cached all controllers", HEAL_TIMEOUT, || async {
        let text = std::fs::read_to_string(&peer_cache).ok()?;
        (text.matches("[[controller]]").count() == 3 && text.contains("id = 4")).then_some(())
    })
    .await;
    cluster.verify_rows(writers, since).await;
    let history = cluster.hactl(&["node", "history"]).await;
    assert!(history.stdout.contains("is now a voter"), "{history:?}");
}

/// Only a controller's store is lost. Its host rejoins with a new node ID, and its member keeps its
/// data.
#[tokio::test(flavor = "multi_thread")]
async fn controller_rejoins_after_losing_its_store() {
    let name = "a_controller_without_its_store_comes_back";
    let cluster = Cluster::start(name, &Options::default()).await;
    let cluster = &cluster;
    let since = Instant::now();
    let writers = vec![cluster.writer(Mode::Held)];
    cluster.wait_for_rows(15).await;
    let node = cluster.standbys().await[0];
    let marker = node.data_dir().join("a-copy-would-not-have-this");
    std::fs::write(&marker, "").unwrap();

    node.stop().await;
    replace_controller(cluster, node).await;
    until("the controller is a voter with a new node ID", HEAL_TIMEOUT, || async {
        voters(&nodes(cluster).await).contains(&(4, node.name.clone())).then_some(())
    })
    .await;
    cluster.verify_rows(writers, since).await;
    assert!(marker.exists(), "the member keeps its data directory");
}

/// A controller that also runs a member is removed. Its `hanode` keeps running for the member, even
/// after a restart.
#[tokio::test(flavor = "multi_thread")]
async fn removed_controller_keeps_running_its_members() {
    let name = "a_removed_controller_goes_on_for_its_members";
    let cluster = Cluster::start(name, &Options::default()).await;
    let cluster = &cluster;
    let since = Instant::now();
    let writers = vec![cluster.writer(Mode::Fresh), cluster.writer(Mode::Held)];
    cluster.wait_for_rows(15).await;
    cluster.wait_healthy().await;
    let node = cluster.standbys().await[0];
    assert_success(&cluster.hactl(&["member", "remove", "-y", &node.member]).await);
    assert_success(&cluster.hactl(&["node", "remove", &node.name, "--yes"]).await);
    let message = "this node's controller is permanently disabled";
    until("the daemon logs that its controller is disabled", HEAL_TIMEOUT, || async {
        node.daemon_log().contains(message).then_some(())
    })
    .await;
    let before = node.daemon_log().len();
    node.kill_everything().await;
    node.start();
    until("the restarted daemon logs that its controller is disabled", HEAL_TIMEOUT, || async {
        node.daemon_log()[before..].contains(message).then_some(())
    })
    .await;
    assert_success(&cluster.hactl(&["member", "add", "main", &node.member]).await);
    cluster.wait_healthy().await;
    cluster.wait_for_rows(15).await;
    cluster.verify_rows(writers, since).await;
}

/// A controller whose file lists only itself loses its disk.
#[tokio::test(flavor = "multi_thread")]
async fn a_wiped_founder_does_not_keep_a_second_group() {
    let options = Options { nodes: 3, witnesses: 2, prepared: false, ..Options::default() };
    let cluster = Cluster::start("wiped_founder", &options).await;
    let [founder, others @ ..] = &cluster.nodes[..] else { panic!("three nodes") };
    let alone = Options { nodes: 1, witnesses: 0, ..options };
    let text = quorate_harness::text(0, std::slice::from_ref(&founder.host), &alone);
    quorate_harness::write_file(&founder.config(), &text, 0o644);
    for is_cut_off in [false, true] {
        founder.kill_everything().await;
        std::fs::remove_dir_all(founder.state_dir()).unwrap();
        let before = founder.daemon_log().len();
        let wait_for_log = |text: &'static str| {
            poll_until(text, HEAL_TIMEOUT, move || founder.daemon_log()[before..].find(text))
        };
        if is_cut_off {
            tokio::join!(others[0].kill_daemon(), others[1].kill_daemon());
        }
        founder.start();
        if is_cut_off {
            wait_for_log("list of controllers updated").await;
            others.iter().for_each(Node::start);
        }
        wait_for_log("counts this node as a member of an existing Raft group").await;
    }
}
