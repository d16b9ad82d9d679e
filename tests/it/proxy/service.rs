//! Tests that the processes of a proxy, and the proxies of a cluster, act as one service.

use tokio::io::AsyncReadExt as _;
use tokio::net::TcpStream;
use tokio_postgres::NoTls;
use tokio_postgres::error::SqlState;

use super::*;

/// Restarts the daemon, and returns the replaced proxy process with a client of it.
async fn replace_proxy(node: &Node) -> (Proc, Conn) {
    let (client, old) = (connect_client(port(node, POOL)).await, proxy(node).await);
    node.terminate_daemon().await;
    node.start();
    let is_replaced = || async { (proxy(node).await != old).then_some(()) };
    until("the proxy is replaced", HEAL_TIMEOUT, is_replaced).await;
    (old, client)
}

async fn wait_for_output(cluster: &Cluster, command: &[&str], text: &str) {
    let has_text = || async { cluster.hactl(command).await.stdout.contains(text).then_some(()) };
    until(text, HEAL_TIMEOUT, has_text).await;
}

async fn cancel_through(session: Endpoint, other: Endpoint) {
    connect_client(session.clone()).await;
    let (client, connection) = application(&[session], false).connect(NoTls).await.expect("log in");
    tokio::spawn(connection);
    // A request may arrive before the query, or before both proxies know the leader.
    let cancels = until("the query is canceled", HEAL_TIMEOUT, || async {
        let mut stream = TcpStream::connect((other.host.as_str(), other.port)).await.ok()?;
        client.cancel_token().cancel_query_raw(&mut stream, NoTls).await.ok()?;
        stream.read_u8().await.ok()
    });
    let error = tokio::select! {
        result = client.batch_execute("SELECT pg_sleep(600)") => result.unwrap_err(),
        byte = cancels => panic!("a cancel request got the reply {byte}"),
    };
    assert_eq!(error.code(), Some(&SqlState::QUERY_CANCELED));
}

#[tokio::test(flavor = "multi_thread")]
async fn the_proxy_is_one_service() {
    let cluster = start("the_proxy_is_one_service").await;
    let leader = cluster.stable_leader().await;
    let standbys = cluster.standbys().await;
    let node = *standbys.iter().find(|node| node.name != leader.name).expect("two standbys");
    let wait_for_exit = async |old: Proc| {
        poll_until("the old process exits", STEP_TIMEOUT, || (!old.is_alive()).then_some(())).await;
    };

    eprintln!("-- a cancel request arrives at another proxy");
    cancel_through(port(node, POOL), port(leader, POOL)).await;

    eprintln!("-- replaced processes are listed and retired");
    for (sql, option) in [("SELECT 1", None), ("BEGIN", Some("--immediate"))] {
        let (old, client) = replace_proxy(node).await;
        client.must(sql).await;
        wait_for_output(&cluster, &["doctor", "-o", "json"], &format!("(PID {})", old.pid())).await;
        let current = format!(" {} ", proxy(node).await.pid());
        wait_for_output(&cluster, &["proxy", "processes"], &current).await;
        wait_for_output(&cluster, &["proxy", "processes"], "replaced").await;
        let retire = ["proxy", "retire", "--yes", "--proxy", &node.name];
        cluster.must(&[&retire, option.as_slice()].concat()).await;
        wait_for_exit(old).await;
    }

    eprintln!("-- a command does not wait for one that has exited without a final report");
    let (old, _client) = replace_proxy(node).await;
    let current = format!(" {} ", proxy(node).await.pid());
    wait_for_output(&cluster, &["proxy", "processes"], &current).await;
    old.kill().await;
    cluster.must(&["proxy", "pause", "shop", "--yes", "--proxy", &node.name]).await;

    eprintln!("-- they stop with the node");
    let (old, _client) = replace_proxy(node).await;
    node.stop().await;
    wait_for_exit(old).await;

    eprintln!("-- another program has a port");
    let other = std::net::TcpListener::bind((node.host.as_str(), RW)).expect("take the port");
    node.start();
    cluster.wait_for_alarm(&node.member, "child-process", true).await;
    let error = format!("could not listen on {}:{RW}", node.host);
    wait_for_output(&cluster, &["doctor", "-o", "json"], &error).await;
    drop(other);
    cluster.wait_for_alarm(&node.member, "child-process", false).await;

    eprintln!("-- the pause has outlasted all processes");
    wait_for_output(&cluster, &["proxy", "pools"], "paused: shop").await;
}
