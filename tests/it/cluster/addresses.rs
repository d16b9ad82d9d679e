//! Tests of controllers that restart with another address. Only the moved node's file is edited.

use std::time::Instant;

use quorate_harness::operator::nodes;
use quorate_harness::{API_PORT, Cluster, HEAL_TIMEOUT, Mode, Node, Options, until};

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
    wait_for_recorded_move(&cluster, &cluster.nodes[first]).await;
    cluster.wait_healthy().await;

    eprintln!("-- an address at which nothing responds is refused");
    let node = &cluster.nodes[second];
    let (entry, wrong) = (format!("address = \"{}\"", node.api()), format!("{}:1", node.host));
    let (wrong_entry, section) = (format!("address = \"{wrong}\""), "[node]\n");
    let advertising = format!("{section}advertise = \"{wrong}\"\n");
    node.terminate_daemon().await;
    edit_config(node, &entry, &wrong_entry);
    edit_config(node, section, &advertising);
    node.start();
    until("the node logs the refusal", HEAL_TIMEOUT, || async {
        node.daemon_log().contains("a peer refuses this controller's new address").then_some(())
    })
    .await;
    assert!(nodes(&cluster).await.iter().all(|entry| entry["address"] != wrong));
    node.stop().await;
    edit_config(node, &wrong_entry, &entry);
    edit_config(node, &advertising, section);

    eprintln!("-- two moved controllers form the majority, each with a stale file");
    cluster.nodes[third].terminate_daemon().await;
    cluster.nodes[first].terminate_daemon().await;
    cluster.nodes[first].start();
    start_at_new_address(&mut cluster.nodes[second]);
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
    let cluster = Cluster::start("only_controller_moves", &options).await;
    let port = API_PORT + 1;
    let old = cluster.nodes[1].api();
    let new = format!("{}:{port}", cluster.nodes[1].host);
    cluster.nodes[1].terminate_daemon().await;
    edit_config(&cluster.nodes[1], &old, &new);
    cluster.nodes[1].start();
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
