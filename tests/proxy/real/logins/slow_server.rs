//! Logins at a server that is slow to accept connections.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use quorate_proxy::ServerEndpoint;
use tokio::net::TcpListener;

use super::*;

/// Longer than the proxy waits for one connection attempt.
const DELAY: Duration = Duration::from_secs(4);

/// Forwards each connection to `server` after [`DELAY`], and counts them.
async fn slow_link(server: &Postgres) -> (ServerEndpoint, Arc<AtomicUsize>) {
    let listener = TcpListener::bind(free_address()).await.expect("listen");
    let address = listener.local_addr().expect("read the address").to_string();
    let (accepted, port) = (Arc::new(AtomicUsize::new(0)), server.port);
    let count = accepted.clone();
    tokio::spawn(async move {
        while let Ok((mut client, _)) = listener.accept().await {
            count.fetch_add(1, Ordering::Relaxed);
            tokio::spawn(async move {
                tokio::time::sleep(DELAY).await;
                let mut server = TcpStream::connect(("127.0.0.1", port)).await?;
                tokio::io::copy_bidirectional(&mut client, &mut server).await
            });
        }
    });
    (ServerEndpoint { address, ..server.endpoint() }, accepted)
}

#[tokio::test(flavor = "multi_thread")]
async fn retries_use_the_connections_that_were_answered_late() {
    const CLIENTS: usize = 40;
    let fixture = Fixture::new("").await;
    let (slow, accepted) = slow_link(&fixture.postgres).await;
    let node = fixture.node(|settings| settings.wait_timeout = Duration::from_secs(20));
    node.proxy.set_routes(routes_with_primary(2, &slow));
    let clients = (0..CLIENTS).map(|_| tokio::spawn(connect_app(node.proxy.rw)));
    for client in Vec::from_iter(clients) {
        client.await.expect("log in");
    }
    // A few clients connect again once the backlog is short.
    let accepted = accepted.load(Ordering::Relaxed);
    assert!(accepted < 2 * CLIENTS, "{accepted} connections");
    connect_app(node.all[2]).await;
}
