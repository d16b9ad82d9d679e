//! Tests with connection floods, slow and half-closed clients, proxy handover, and badly timed
//! cancel requests.

use quorate_pgwire::protocol::frontend;
use tokio::net::TcpSocket;

use super::*;

async fn connect_from(host: u8, port: SocketAddr) -> TcpStream {
    let socket = TcpSocket::new_v4().expect("create a socket");
    socket.bind(([127, 0, 0, host], 0).into()).expect("bind the source address");
    socket.connect(port).await.expect("open a TCP connection")
}

#[tokio::test(flavor = "multi_thread")]
async fn flood_from_one_host_does_not_block_others() {
    let a = Postgres::primary();
    let proxy = TestProxy::start(|settings| {
        (settings.clients_max, settings.address_clients_max) = (20, Some(2));
        settings.login_timeout = 10 * TEST_TIMEOUT;
    });
    proxy.set_routes(routes_with_primary(1, &a.endpoint()));
    let before = connect_app(proxy.rw).await;
    let mut flood = Vec::new();
    for _ in 0..10 {
        flood.push(connect_from(2, proxy.rw).await);
    }
    until("the proxy has accepted the flood's connections", async || {
        proxy.inner.client_count() == 11
    })
    .await;
    for _ in 0..300 {
        let mut more = connect_from(2, proxy.rw).await;
        let end = tokio::time::timeout(TEST_TIMEOUT, more.read_u8()).await;
        assert!(end.expect("the excess connection is closed immediately").is_err());
    }
    let after = connect_app(proxy.rw).await;
    assert_eq!(query_value(&before, PORT_QUERY).await, query_value(&after, PORT_QUERY).await);
    let (code, text) = login_error(proxy.rw, USER).await;
    assert!(code == "53300" && text.contains("from 127.0.0.1"), "{code} {text}");
    drop((flood, after));
    until("the proxy removes the disconnected clients", async || proxy.inner.client_count() == 1)
        .await;
    connect_app(proxy.rw).await;
}

/// Returns the number of clients of `port` in each epoll instance of this process that has any.
fn clients_per_epoll(port: SocketAddr) -> Vec<usize> {
    const ESTABLISHED: &str = "01";
    let local = format!(":{:04X}", port.port());
    let sockets = std::fs::read_to_string("/proc/self/net/tcp").expect("list the sockets");
    let inodes: std::collections::BTreeSet<_> = sockets
        .lines()
        .map(|line| line.split_whitespace().collect::<Vec<_>>())
        .filter(|fields| fields[1].ends_with(&local) && fields[3] == ESTABLISHED)
        .map(|fields| format!(" ino:{:x} ", fields[9].parse::<u64>().expect("parse the inode")))
        .collect();
    let descriptors = std::fs::read_dir("/proc/self/fdinfo").expect("list the descriptors");
    descriptors
        .filter_map(|entry| std::fs::read_to_string(entry.ok()?.path()).ok())
        .map(|info| inodes.iter().filter(|inode| info.contains(*inode)).count())
        .filter(|count| *count > 0)
        .collect()
}

#[tokio::test(flavor = "multi_thread")]
async fn clients_are_spread_over_all_threads() {
    let proxy = TestProxy::start(|settings| {
        (settings.threads, settings.login_timeout) = (4, 10 * TEST_TIMEOUT);
    });
    let mut clients = Vec::new();
    // The second round replaces the clients of one thread.
    for _ in 0..2 {
        while clients.len() < 40 {
            clients.push(connect_from(1, proxy.rw).await);
            until("the client is accepted", async || proxy.inner.client_count() == clients.len())
                .await;
        }
        // The kernel's list repeats or omits sockets while others are opened. No client moves.
        until("each thread has ten clients", async || {
            let counts = clients_per_epoll(proxy.rw);
            !counts.is_empty() && counts.iter().all(|count| *count == 10)
        })
        .await;
        clients = clients.into_iter().zip(0..).filter(|(_, n)| n % 4 > 0).map(|c| c.0).collect();
        until("ten clients have left", async || proxy.inner.client_count() == 30).await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn client_that_does_not_read_blocks_only_its_backend() {
    let a = Postgres::primary();
    let proxy = TestProxy::start(|settings| settings.threads = 1);
    proxy.set_routes(routes_with_primary(1, &a.endpoint()));
    let other = try_connect(proxy.rw, "postgres").await.expect("log in");
    let mut not_reading = TcpStream::connect(proxy.rw).await.expect("open a TCP connection");
    not_reading
        .write_all(&startup_packet(b"user\0postgres\0application_name\0deaf\0\0"))
        .await
        .expect("write to the socket");
    not_reading.read_u8().await.expect("read the login response");
    let sql = b"SELECT repeat('x', 100000) FROM generate_series(1, 100000)\0";
    let query = [&[frontend::QUERY][..], &(sql.len() as u32 + 4).to_be_bytes(), sql].concat();
    not_reading.write_all(&query).await.expect("write to the socket");
    let wait_query = "SELECT count(*) || coalesce(min(wait_event), '') FROM pg_stat_activity \
                 WHERE application_name = 'deaf'";
    until("the client's backend blocks on writing", async || {
        query_value(&other, wait_query).await == "1ClientWrite"
    })
    .await;
    // The client half-closes its connection.
    not_reading.shutdown().await.expect("shut down the socket");
    until("the client's backend exits", async || query_value(&other, wait_query).await == "0")
        .await;
    until("the proxy closes the client's session", async || proxy.inner.client_count() == 1).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn cancel_works_after_port_handover() {
    let a = Postgres::primary();
    let old = TestProxy::start(|_| {});
    old.set_routes(routes_with_primary(1, &a.endpoint()));
    let client = connect_app(old.rw).await;
    let new = TestProxy::start_on((old.rw, free_address()), true, |_| {});
    old.inner.stop_accepting();
    new.set_routes(routes_with_primary(1, &a.endpoint()));
    until("only the new proxy accepts connections", async || {
        let all = futures_util::future::join_all((0..16).map(|_| connect_app(old.rw))).await;
        new.inner.client_count() == all.len() && old.inner.client_count() == 1
    })
    .await;
    check_cancel(old.rw, &client).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn port_handover_resets_no_connection() {
    use std::io::{Read as _, Write as _};
    let mut proxy = TestProxy::start(|_| {});
    let (port, done) = (proxy.rw, std::sync::Arc::new(std::sync::OnceLock::new()));
    // Each client sends an SSLRequest, which needs no server.
    let probe = move || {
        let mut connection = std::net::TcpStream::connect(port)?;
        connection.set_read_timeout(Some(TEST_TIMEOUT))?;
        connection.write_all(&[0, 0, 0, 8, 4, 210, 22, 47])?;
        connection.read_exact(&mut [0])
    };
    let clients = [(); 4].map(|()| done.clone()).map(|done| {
        tokio::task::spawn_blocking(move || {
            while done.get().is_none() {
                probe()?;
                // Avoids exhausting the ephemeral ports.
                std::thread::sleep(Duration::from_millis(1));
            }
            Ok::<_, std::io::Error>(())
        })
    });
    let handovers = async {
        for _ in 0..10 {
            let old = std::mem::replace(
                &mut proxy,
                TestProxy::start_on((port, free_address()), true, |_| {}),
            );
            old.inner.stop_accepting();
            old.inner.wait_until_empty().await;
        }
    };
    let outcome = tokio::time::timeout(TEST_TIMEOUT, handovers).await;
    done.get_or_init(|| ());
    outcome.expect("every port handover completes");
    for client in clients {
        client
            .await
            .expect("the client thread does not panic")
            .expect("every connection gets a response");
    }
}

pub(super) async fn until_clients_wait(proxy: &TestProxy) {
    let newcomer = async || tokio::time::timeout(TEST_TIMEOUT / 50, connect_app(proxy.rw)).await;
    until("the proxy holds new clients", async || newcomer().await.is_err()).await;
}

/// Otherwise, applications that time out and reconnect would fill the proxy and have their
/// statements run twice.
#[tokio::test(flavor = "multi_thread")]
async fn disconnect_during_switchover_frees_its_slot() {
    let a = Postgres::primary();
    let proxy = TestProxy::start(|settings| {
        (settings.drain_timeout, settings.wait_timeout) = (10 * TEST_TIMEOUT, 10 * TEST_TIMEOUT);
        settings.clusters[0].verifiers = Some(a.verifier_source());
    });
    for (epoch, ended) in [(1, false), (2, true)] {
        proxy.set_routes(routes_with_primary(epoch, &a.endpoint()));
        let idle = connect_app(proxy.rw).await;
        let (aborting, connection) = config(proxy.rw, USER).connect(NoTls).await.expect("log in");
        let connection = tokio::spawn(connection);
        proxy.set_routes(ClusterRoutes {
            switchover_pending: true,
            ended,
            ..routes_with_primary(epoch, &a.endpoint())
        });
        until_clients_wait(&proxy).await;
        let query = aborting.batch_execute("CREATE TABLE t (n int)");
        tokio::time::timeout(TEST_TIMEOUT / 50, query)
            .await
            .expect_err("the query waits for the switchover");
        connection.abort();
        drop(idle);
        until("the proxy removes both clients", async || proxy.inner.client_count() == 0).await;
    }
    proxy.set_routes(routes_with_primary(3, &a.endpoint()));
    assert_eq!(
        query_value(&connect_app(proxy.rw).await, "SELECT (to_regclass('t') IS NULL)::text").await,
        "true"
    );
}

/// The client has canceled the query, so the next primary must not run it.
#[tokio::test(flavor = "multi_thread")]
async fn query_waiting_for_switchover_can_be_canceled() {
    let (a, pool) = (Postgres::primary(), free_address());
    let proxy = TestProxy::start(|settings| {
        (settings.drain_timeout, settings.wait_timeout) = (10 * TEST_TIMEOUT, 10 * TEST_TIMEOUT);
        settings.clusters[0].pool = Some(pool);
        settings.clusters[0].verifiers = Some(a.verifier_source());
    });
    let mut epoch = 1;
    proxy.set_routes(routes_with_primary(epoch, &a.endpoint()));
    for port in [proxy.rw, pool] {
        for (ended, length) in [(false, 0), (false, 20_000), (true, 0)] {
            let sql = format!("CREATE TABLE t (n int){}", " ".repeat(length));
            let client = connect_app(port).await;
            proxy.set_routes(ClusterRoutes {
                switchover_pending: true,
                ended,
                ..routes_with_primary(epoch, &a.endpoint())
            });
            until_clients_wait(&proxy).await;
            run_and_cancel(port, &client, &sql).await;
            epoch += 1;
            proxy.set_routes(routes_with_primary(epoch, &a.endpoint()));
            assert_eq!(
                query_value(&client, "SELECT (to_regclass('t') IS NULL)::text").await,
                "true"
            );
            drop(client);
            until("the proxy removes the client", async || proxy.inner.client_count() == 0).await;
        }
    }
}
