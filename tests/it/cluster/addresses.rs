//! Tests of nodes that get another address, and of copies. Only the moved node's file is edited.

use std::os::unix::process::CommandExt as _;
use std::path::Path;
use std::time::Instant;

use quorate_harness::nemesis::witnesses::copy_directory;
use quorate_harness::operator::nodes;
use quorate_harness::{
    API_PORT, Cluster, HEAL_TIMEOUT, Mode, Node, Options, PrivateNetwork, STEP_TIMEOUT, poll_until,
    restored, until,
};

fn edit_config(node: &Node, from: &str, to: &str) {
    let text = std::fs::read_to_string(node.config()).unwrap();
    assert!(text.contains(from), "{from} is not in\n{text}");
    std::fs::write(node.config(), text.replace(from, to)).unwrap();
}

/// Gives a stopped node another IP address in its subnet, and starts it.
fn start_at_new_address(node: &mut Node) {
    let (subnet, number) = node.host.rsplit_once('.').unwrap();
    let host = format!("{subnet}.{}", number.parse::<u8>().unwrap() + 10);
    edit_config(node, &format!("\"{}:", node.host), &format!("\"{host}:"));
    node.host = host;
    node.start();
}

async fn move_node(cluster: &Cluster, node: &Node, more: &[&str]) {
    let address = node.api();
    let command = ["--timeout", "1m", "node", "move", &node.name, "--address", &address, "--yes"];
    cluster.must(&[&command[..], more].concat()).await;
}

async fn wait_for_refusal(cluster: &Cluster, machine: &str, node: &Node, reason: &str) {
    let text =
        format!("at {machine} is refused as node {}, which {reason} at {}", node.name, node.api());
    until(&format!("doctor reports {text:?}"), HEAL_TIMEOUT, || async {
        cluster.hactl(&["doctor", "-o", "json"]).await.stdout.contains(&text).then_some(())
    })
    .await;
}

async fn wait_for_log(node: &Node, text: &str) {
    poll_until(text, HEAL_TIMEOUT, || node.daemon_log().contains(text).then_some(())).await;
}

/// Copies a stopped node's disk to the network's spare host.
fn copy_machine(cluster: &Cluster, original: &Node) -> Node {
    let (root, spare) = (cluster.dir().join("copy"), cluster.nodes.len());
    std::fs::create_dir(&root).unwrap();
    let files = ["secret", "superuser"].map(|name| cluster.dir().join(name));
    for path in files.into_iter().chain([original.config(), original.state_dir()]) {
        assert!(copy_directory(&path, &root));
    }
    let namespace = Some(cluster.network().namespace(spare));
    let copy = Node::new(original.index, &root, PrivateNetwork::host(spare), namespace, "main");
    std::fs::remove_dir_all(copy.state_dir().join("run")).unwrap();
    copy
}

#[test]
fn a_copy_is_refused_until_the_node_is_moved_to_it() {
    PrivateNetwork::run(3, |network| async {
        let mut cluster = Cluster::start_on("copied_node", network, &Options::default()).await;
        cluster.add_spare_host();
        let cluster = &cluster;
        let leader = cluster.raft_leader().await;
        let original =
            cluster.standbys().await.into_iter().find(|n| n.index != leader.index).unwrap();
        original.stop().await;
        let copy = &copy_machine(cluster, original);

        eprintln!("-- the copy claims the original's address");
        let listen = format!("listen = \"0.0.0.0:{API_PORT}\"\nadvertise = ");
        edit_config(copy, "\nlisten = ", &format!("\n{listen}"));
        copy.start();
        wait_for_refusal(cluster, &copy.host, original, "does not respond").await;
        original.start();
        wait_for_refusal(cluster, &copy.host, original, "runs").await;
        cluster.wait_for_alarm(&leader.member, "node-copy", true).await;
        cluster.wait_healthy().await;
        let arguments = ["node", "move", &copy.name, "--address", &copy.api(), "--yes"];
        let refused = cluster.hactl(&arguments).await;
        assert!(refused.stderr.contains("node.move-stopped"), "{refused:?}");

        eprintln!("-- the copy has its own address, and the original does not respond");
        copy.terminate_daemon().await;
        cluster.network().unplug(original.index);
        edit_config(copy, &format!("\"{}:", original.host), &format!("\"{}:", copy.host));
        copy.start();
        wait_for_refusal(cluster, &copy.api(), original, "is").await;
        assert!(nodes(cluster).await.iter().all(|node| node["address"] != copy.api()));
        assert!(copy.find_tree().is_none(), "a copy must not start PostgreSQL");

        eprintln!("-- after the move, the original stops its PostgreSQL and is refused");
        move_node(cluster, copy, &[]).await;
        let tree = original.tree();
        cluster.network().heal(original.index);
        tree.wait_for_exit(HEAL_TIMEOUT).await;
        assert!(!original.wait_for_exit(HEAL_TIMEOUT).await.success());
        original.start();
        wait_for_refusal(cluster, &original.api(), copy, "is").await;
        cluster.wait_healthy().await;
        copy.kill_everything().await;
    });
}

/// A copy with the original's file and IP address differs only in its hardware.
#[tokio::test(flavor = "multi_thread")]
async fn a_copy_with_the_originals_address_starts_only_once_it_is_confirmed() {
    const ORIGINAL: &str = "4210a3c5-7d1e-4b62-9f08-5c3e2a6b7d01";
    const COPY: &str = "4210e97b-20c4-48af-b1d3-86f05a9c4e02";
    if Path::new("/run/systemd/container").exists() {
        quorate_testkit::skip!("a container's hardware is not checked");
    }
    let repository = restored::repository_dir();
    let member = vec![restored::backup_section(repository.path(), 0)];
    let cluster =
        &Cluster::start("copied_hardware", &Options { member, ..Options::default() }).await;
    let leader = cluster.raft_leader().await;
    let node = cluster.standbys().await.into_iter().find(|n| n.index != leader.index).unwrap();
    let record = node.state_dir().join("hardware-uuid");
    node.terminate_daemon().await;
    // Earlier releases wrote no such file.
    _ = std::fs::remove_file(&record);
    node.set_hardware_uuid(ORIGINAL);
    node.start();
    cluster.wait_healthy().await;
    node.stop().await;

    node.set_hardware_uuid(COPY);
    let logged = node.daemon_log().len();
    // Like systemd, restart the daemon whenever it exits.
    until("an alarm names both machines", HEAL_TIMEOUT, || async {
        node.start();
        assert!(!node.wait_for_exit(STEP_TIMEOUT).await.success());
        let history = cluster.hactl(&["history"]).await.stdout;
        ["node-copy", ORIGINAL, COPY].iter().all(|text| history.contains(text)).then_some(())
    })
    .await;
    assert!(node.find_tree().is_none(), "a copy must not start PostgreSQL");
    let (log, hint) = (node.daemon_log().split_off(logged), format!("rm {}", record.display()));
    assert!(log.contains(&hint) && !log.contains("hanode is running"), "{log}");
    for (program, command) in [
        ("hanode", &["check"][..]),
        ("hactl", &["backup", "expire"]),
        ("hactl", &["backup", "check"]),
        ("hactl", &["backup", "verify"]),
    ] {
        let mut command = node.hanode(command);
        let output = command.arg0(program).arg("--config").arg(node.config()).output().unwrap();
        assert!(String::from_utf8_lossy(&output.stderr).contains(&hint), "{output:?}");
    }

    std::fs::remove_file(&record).unwrap();
    node.start();
    cluster.wait_healthy().await;
    assert_eq!(std::fs::read_to_string(&record).unwrap().trim(), COPY);
}

/// A machine that resumes with a snapshot's memory has the original's UUID, address and guard.
#[tokio::test(flavor = "multi_thread")]
async fn a_machine_that_resumes_from_a_snapshot_stops_until_it_is_confirmed() {
    if Path::new("/run/systemd/container").exists() || !Path::new("/dev/kmsg").exists() {
        quorate_testkit::skip!("a container's hardware is not checked");
    }
    let resume = |node: &Node, sequence: u32| {
        let message = "random: crng reseeded due to virtual machine fork";
        node.write_kernel_log(&format!("5,{sequence},1270013,-;{message}"));
    };
    let repository = restored::repository_dir();
    let member = vec![restored::backup_section(repository.path(), 0)];
    let cluster = &Cluster::start("resumed", &Options { member, ..Options::default() }).await;
    let node = cluster.primary().await;
    let record = node.state_dir().join("vm-generation");

    eprintln!("-- the machine was created from a snapshot before the node was installed");
    node.terminate_daemon().await;
    _ = std::fs::remove_file(&record);
    resume(node, 341);
    node.start();
    cluster.wait_healthy().await;

    eprintln!("-- the primary resumes, and must not report a stop of its original");
    let history = || async { cluster.hactl(&["history", "-n", "100"]).await.stdout };
    let (tree, known) = (node.tree(), history().await.lines().count());
    let backups = poll_until("backups run", STEP_TIMEOUT, || node.backup_scheduler()).await;
    resume(node, 900);
    assert!(!node.wait_for_exit(STEP_TIMEOUT).await.success());
    poll_until("backups stop", STEP_TIMEOUT, || (!backups.is_alive()).then_some(())).await;
    // Like systemd, restart the daemon whenever it exits.
    let events = until("an alarm is raised, and a standby takes over", HEAL_TIMEOUT, || async {
        node.start();
        assert!(!node.wait_for_exit(STEP_TIMEOUT).await.success());
        let events = history().await.lines().skip(known).collect::<Vec<_>>().join("\n");
        let expected = ["was resumed from a snapshot", "is accepting writes"];
        expected.iter().all(|text| events.contains(text)).then_some(events)
    })
    .await;
    assert!(!events.contains("confirmed its shutdown"), "{events}");
    tree.wait_for_exit(STEP_TIMEOUT).await;

    eprintln!("-- the refusal outlasts the kernel log, as after a reboot");
    node.clear_kernel_log();
    node.start();
    assert!(!node.wait_for_exit(STEP_TIMEOUT).await.success());
    assert!(node.daemon_log().contains(&format!("rm {}", record.display())));
    std::fs::remove_file(&record).unwrap();
    node.start();
    cluster.wait_healthy().await;

    eprintln!("-- a standby resumes while its daemon is stopped");
    let tree = node.tree();
    node.terminate_daemon().await;
    resume(node, 12);
    node.start();
    assert!(!node.wait_for_exit(STEP_TIMEOUT).await.success());
    tree.wait_for_exit(STEP_TIMEOUT).await;
}

/// A copy that resumes with the primary's memory has its guard, and differs only in its IP address.
#[test]
fn a_running_primary_gets_no_lease_at_another_address() {
    PrivateNetwork::run(3, |network| async {
        let cluster = Cluster::start_on("memory_copy", network, &Options::default()).await;
        let primary = cluster.primary().await;
        // Beside its original, the copy would cause no failover either.
        cluster.must(&["pause", "--yes"]).await;
        let tree = primary.tree();
        cluster.network().set_address(primary.index, &PrivateNetwork::host(3));
        tree.wait_for_exit(HEAL_TIMEOUT).await;
        wait_for_log(primary, "no longer has the node's address").await;

        cluster.network().set_address(primary.index, &primary.host);
        // The node's return can cause an election.
        until("the cluster is resumed", HEAL_TIMEOUT, || async {
            (cluster.hactl(&["resume"]).await.code == 0).then_some(())
        })
        .await;
        cluster.wait_healthy().await;
    });
}

async fn wait_for_recorded_move(cluster: &Cluster, node: &Node) {
    until(&format!("the move of {} is recorded", node.name), HEAL_TIMEOUT, || async {
        let history = cluster.hactl(&["node", "history"]).await.stdout;
        history.contains(&format!(" to {}", node.api())).then_some(())
    })
    .await;
    let listed = nodes(cluster).await;
    let entry = listed.iter().find(|entry| entry["name"] == node.name).unwrap();
    assert!(entry["id"] == node.index + 1 && entry["address"] == node.api(), "{entry}");
}

#[tokio::test(flavor = "multi_thread")]
async fn moved_controllers_keep_their_votes() {
    let mut cluster = Cluster::start("moved_controllers", &Options::default()).await;
    let since = Instant::now();
    let writer = cluster.writer(Mode::Held);
    cluster.wait_for_rows(5).await;
    writer.stop().await;
    let first = cluster.stable_leader().await.index;
    let (second, third) = ((first + 1) % 3, (first + 2) % 3);

    eprintln!("-- the Raft leader moves, with its member");
    cluster.nodes[first].stop().await;
    start_at_new_address(&mut cluster.nodes[first]);
    move_node(&cluster, &cluster.nodes[first], &[]).await;
    wait_for_recorded_move(&cluster, &cluster.nodes[first]).await;
    cluster.wait_healthy().await;

    eprintln!("-- two moved controllers form the majority, each with a stale file");
    cluster.nodes[second].stop().await;
    cluster.nodes[third].terminate_daemon().await;
    cluster.nodes[first].terminate_daemon().await;
    cluster.nodes[first].start();
    start_at_new_address(&mut cluster.nodes[second]);
    wait_for_log(&cluster.nodes[second], "a controller refuses this machine").await;
    move_node(&cluster, &cluster.nodes[second], &["--force"]).await;
    wait_for_recorded_move(&cluster, &cluster.nodes[second]).await;

    eprintln!("-- a controller that missed the move catches up");
    cluster.nodes[third].start();
    cluster.wait_healthy().await;
    let writers = vec![cluster.writer(Mode::Held)];
    cluster.wait_for_rows(5).await;
    cluster.verify_rows(writers, since).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn agents_and_proxies_find_the_only_controller_after_it_moves() {
    let options = Options {
        nodes: 2,
        witnesses: 1,
        dedicated_controllers: true,
        proxies: true,
        prepared: false,
        ..Options::default()
    };
    let mut cluster = Cluster::start("only_controller_moves", &options).await;

    eprintln!("-- a node without a controller moves");
    cluster.nodes[0].stop().await;
    start_at_new_address(&mut cluster.nodes[0]);
    wait_for_log(&cluster.nodes[0], "a controller refuses this machine").await;
    move_node(&cluster, &cluster.nodes[0], &[]).await;
    cluster.wait_healthy().await;

    eprintln!("-- the only controller moves");
    let port = API_PORT + 1;
    let old = cluster.nodes[1].api();
    let new = format!("{}:{port}", cluster.nodes[1].host);
    cluster.nodes[1].terminate_daemon().await;
    edit_config(&cluster.nodes[1], &old, &new);
    cluster.nodes[1].start();
    let command = ["--timeout", "1m", "node", "move", "n2", "--address", &new, "--yes"];
    until("the controller responds", HEAL_TIMEOUT, || async {
        let listed = cluster.hactl_with(&["node", "list"], &[("HACTL_ENDPOINTS", &new)]).await;
        (listed.code == 0).then_some(())
    })
    .await;
    let moved = cluster.hactl_with(&command, &[("HACTL_ENDPOINTS", &new)]).await;
    assert_eq!(moved.code, 0, "{moved:?}");

    // The proxy on the agent's node reaches the controller through this socket too.
    let socket = cluster.nodes[0].state_dir().join("run").join(quorate_net::API_SOCKET);
    let socket = format!("{}{}", quorate_net::SOCKET, socket.display());
    for restarts in [false, true] {
        if restarts {
            cluster.nodes[0].terminate_daemon().await;
            cluster.nodes[0].start();
        }
        until("the agent's node reaches the controller", HEAL_TIMEOUT, || async {
            let through_agent = [("HACTL_ENDPOINTS", socket.as_str())];
            let history = cluster.hactl_with(&["node", "history"], &through_agent).await;
            history.stdout.contains(&format!("moved from {old} to {new}")).then_some(())
        })
        .await;
    }
    until("the agent's proxy reports to the controller", HEAL_TIMEOUT, || async {
        let direct = [("HACTL_ENDPOINTS", new.as_str())];
        let clients = cluster.hactl_with(&["clients", "-o", "json"], &direct).await;
        (clients.code == 0 && clients.stdout.contains("\"n1\"")).then_some(())
    })
    .await;
}
