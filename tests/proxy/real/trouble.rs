//! Tests with connection floods, slow and half-closed clients, proxy handover, and badly timed
//! cancel requests.

use tokio::net::TcpSocket;

use super::*;

async fn connect_from(host: u8, port: SocketAddr) -> TcpStream {
    let socket = TcpSocket::new_v4().expect("a socket");
    socket.bind(([127, 0, 0, host], 0).into()).expect("an address");
    socket.connect(port).await.expect("a way")
}

#[tokio::test(flavor = "multi_thread")]
async fn a_flood_from_one_machine_keeps_nobody_else_out() {
    let a = Postgres::primary();
    let way = Way::with(|settings| {
        (settings.clients_max, settings.address_clients_max) = (20, Some(2));
        settings.login = 10 * SOON;
    });
    way.tell(led_by(1, &a.server()));
    let before = enter(way.rw).await;
    let mut flood = Vec::new();
    for _ in 0..10 {
        flood.push(connect_from(2, way.rw).await);
    }
    until("they are there", async || way.proxy.clients() == 11).await;
    for _ in 0..300 {
        let mut more = connect_from(2, way.rw).await;
        let end = tokio::time::timeout(SOON, more.read_u8()).await;
        assert!(end.expect("it is closed at once").is_err());
    }
    let after = enter(way.rw).await;
    assert_eq!(ask(&before, PORT).await, ask(&after, PORT).await);
    let (code, text) = refused(way.rw, USER).await;
    assert!(code == "53300" && text.contains("from 127.0.0.1"), "{code} {text}");
    drop((flood, after));
    until("who has left is forgotten", async || way.proxy.clients() == 1).await;
    enter(way.rw).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_client_that_does_not_listen_holds_up_its_own_server_alone() {
    let a = Postgres::primary();
    let way = Way::with(|settings| settings.threads = 1);
    way.tell(led_by(1, &a.server()));
    let other = open(way.rw, "postgres").await.expect("a session");
    let mut deaf = TcpStream::connect(way.rw).await.expect("a way");
    deaf.write_all(&start(b"user\0postgres\0application_name\0deaf\0\0")).await.expect("room");
    deaf.read_u8().await.expect("it is in");
    let sql = b"SELECT repeat('x', 100000) FROM generate_series(1, 100000)\0";
    let query = [&b"Q"[..], &(sql.len() as u32 + 4).to_be_bytes(), sql].concat();
    deaf.write_all(&query).await.expect("room");
    let waits = "SELECT count(*) || coalesce(min(wait_event), '') FROM pg_stat_activity \
                 WHERE application_name = 'deaf'";
    until("its server waits", async || ask(&other, waits).await == "1ClientWrite").await;
    // The client half-closes its connection.
    deaf.shutdown().await.expect("an end");
    until("its server is left", async || ask(&other, waits).await == "0").await;
    assert_eq!(way.proxy.clients(), 1);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_query_is_cancelled_after_another_proxy_has_taken_the_ports() {
    let a = Postgres::primary();
    let old = Way::with(|_| {});
    old.tell(led_by(1, &a.server()));
    let client = enter(old.rw).await;
    let new = Way::on((old.rw, free()), true, |_| {});
    old.proxy.close();
    new.tell(led_by(1, &a.server()));
    until("the new one has the port alone", async || {
        let all = futures_util::future::join_all((0..16).map(|_| enter(old.rw))).await;
        new.proxy.clients() == all.len() && old.proxy.clients() == 1
    })
    .await;
    cancel(old.rw, &client).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn nobody_is_reset_while_one_proxy_follows_another() {
    use std::io::{Read as _, Write as _};
    let mut way = Way::with(|_| {});
    let (port, over) = (way.rw, std::sync::Arc::new(std::sync::OnceLock::new()));
    // Each client sends an SSLRequest, which needs no server.
    let knock = move || {
        let mut line = std::net::TcpStream::connect(port)?;
        line.set_read_timeout(Some(SOON))?;
        line.write_all(&[0, 0, 0, 8, 4, 210, 22, 47])?;
        line.read_exact(&mut [0])
    };
    let clients = [(); 4].map(|()| over.clone()).map(|over| {
        tokio::task::spawn_blocking(move || {
            while over.get().is_none() {
                knock()?;
                // Avoids exhausting the ephemeral ports.
                std::thread::sleep(Duration::from_millis(1));
            }
            Ok::<_, std::io::Error>(())
        })
    });
    let follow = async {
        for _ in 0..10 {
            let old = std::mem::replace(&mut way, Way::on((port, free()), true, |_| {}));
            old.proxy.close();
            old.proxy.emptied().await;
        }
    };
    let followed = tokio::time::timeout(SOON, follow).await;
    over.get_or_init(|| ());
    followed.expect("each has let go");
    for client in clients {
        client.await.expect("a thread").expect("an answer");
    }
}

pub(super) async fn until_clients_wait(way: &Way) {
    let newcomer = async || tokio::time::timeout(SOON / 50, enter(way.rw)).await;
    until("clients wait", async || newcomer().await.is_err()).await;
}

/// Otherwise, applications that time out and reconnect would fill the proxy and have their
/// statements run twice.
#[tokio::test(flavor = "multi_thread")]
async fn a_client_that_leaves_during_a_switchover_frees_its_place() {
    let a = Postgres::primary();
    let way = Way::with(|settings| {
        (settings.drain, settings.wait) = (10 * SOON, 10 * SOON);
        settings.clusters[0].verifiers = Some(a.source());
    });
    for (epoch, ended) in [(1, false), (2, true)] {
        way.tell(led_by(epoch, &a.server()));
        let polite = enter(way.rw).await;
        let (hasty, line) = config(way.rw, USER).connect(NoTls).await.expect("a session");
        let line = tokio::spawn(line);
        way.tell(Cluster { handover: true, ended, ..led_by(epoch, &a.server()) });
        until_clients_wait(&way).await;
        let asks = hasty.batch_execute("CREATE TABLE t (n int)");
        tokio::time::timeout(SOON / 50, asks).await.expect_err("it waits");
        line.abort();
        drop(polite);
        until("both are forgotten", async || way.proxy.clients() == 0).await;
    }
    way.tell(led_by(3, &a.server()));
    assert_eq!(ask(&enter(way.rw).await, "SELECT (to_regclass('t') IS NULL)::text").await, "true");
}

/// The client has canceled the query, so the next primary must not run it.
#[tokio::test(flavor = "multi_thread")]
async fn a_query_is_cancelled_while_it_waits_for_a_switchover() {
    let (a, pool) = (Postgres::primary(), free());
    let way = Way::with(|settings| {
        (settings.drain, settings.wait) = (10 * SOON, 10 * SOON);
        settings.clusters[0].pool = Some(pool);
        settings.clusters[0].verifiers = Some(a.source());
    });
    let mut epoch = 1;
    way.tell(led_by(epoch, &a.server()));
    for port in [way.rw, pool] {
        for (ended, length) in [(false, 0), (false, 20_000), (true, 0)] {
            let sql = format!("CREATE TABLE t (n int){}", " ".repeat(length));
            let client = enter(port).await;
            way.tell(Cluster { handover: true, ended, ..led_by(epoch, &a.server()) });
            until_clients_wait(&way).await;
            cancelled(port, &client, &sql).await;
            epoch += 1;
            way.tell(led_by(epoch, &a.server()));
            assert_eq!(ask(&client, "SELECT (to_regclass('t') IS NULL)::text").await, "true");
            drop(client);
            until("it has left", async || way.proxy.clients() == 0).await;
        }
    }
}
