//! Tests the proxy on a primary that is partitioned from the other nodes but not from its clients.

use futures_util::future::join_all;
use quorate_harness::{
    Cluster, Conn, HEAL_TIMEOUT, Node, Options, PrivateNetwork, STEP_TIMEOUT, application, until,
};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::TcpStream;
use tokio::time::timeout;

use super::{AUTO, POOL, RW, connect_client, port};

/// Returns the status code of `GET /primary`, or `None` while the daemon is not listening.
async fn primary_check(node: &Node) -> Option<String> {
    let mut stream = TcpStream::connect((node.host.as_str(), 8008)).await.ok()?;
    stream.write_all(b"GET /primary HTTP/1.0\r\n\r\n").await.ok()?;
    let mut status_line = [0; 12];
    timeout(STEP_TIMEOUT, stream.read_exact(&mut status_line)).await.ok()?.ok()?;
    Some(String::from_utf8_lossy(&status_line[9..]).into_owned())
}

#[test]
fn partitioned_primary_sends_no_replies_through_its_proxy() {
    PrivateNetwork::run(3, |network| async {
        // Long enough that the old primary outlives the failover and a slow daemon restart on any
        // machine.
        let timing = vec!["ttl_ms = 30000".to_owned(), "suspect_ms = 20000".to_owned()];
        let options = Options { timing, proxies: true, ..Options::default() };
        let cluster = Cluster::start_on("a_cut_off_primary_answers", network, &options).await;
        let (before, old) = (cluster.wait_healthy().await, cluster.primary().await);
        let early = connect_client(port(old, RW)).await;
        early.must("CREATE TABLE grants (n int)").await;

        eprintln!("-- the daemon restarts, and the session stays on the old proxy");
        old.terminate_daemon().await;
        assert_eq!(early.must("SELECT count(*) FROM grants").await, "0");
        let logged = old.daemon_log().len();
        old.start();
        until("the health check reports a primary", STEP_TIMEOUT, || async {
            primary_check(old).await.filter(|code| code == "200")
        })
        .await;
        cluster.wait_healthy().await;
        // A port that has never responded may be firewalled, so a timeout on it proves nothing.
        until("the new daemon has reached both standbys", HEAL_TIMEOUT, || async {
            let log = old.daemon_log();
            (log[logged..].matches("monitoring the connection").count() == 2).then_some(())
        })
        .await;
        let mut clients = join_all([RW, POOL, AUTO].map(|by| connect_client(port(old, by)))).await;
        clients.push(early);
        for client in &clients {
            assert_eq!(client.must("SELECT count(*) FROM grants").await, "0");
        }
        for text in ["is cut off", "the primary cannot reach"] {
            assert!(!old.daemon_log().contains(text), "{text}");
        }

        eprintln!("-- the primary is partitioned, and the new primary accepts writes");
        cluster.network().cut_from_peers(old.index);
        let others = cluster.nodes.iter().filter(|node| node.index != old.index);
        let others = application(&others.map(Node::sql).collect::<Vec<_>>(), true);
        let new = until("another member accepts writes", HEAL_TIMEOUT, || async {
            Conn::open(&others).await.ok()
        })
        .await;
        new.must("INSERT INTO grants SELECT generate_series(0, 3)").await;
        assert_eq!(primary_check(old).await.as_deref(), Some("503"));
        let deletes = clients.iter().enumerate().map(async |(n, client)| {
            client.rows(&format!("DELETE FROM grants WHERE n = {n} RETURNING n")).await
        });
        let mut deletes = std::pin::pin!(join_all(deletes));
        // The old primary still runs and gives a direct client a stale answer. A client that asks
        // for a read-write session skips it.
        let direct = async {
            let mut hosts = vec![old.sql()];
            hosts.extend(cluster.nodes.iter().filter(|n| n.index != old.index).map(Node::sql));
            let hosts = application(&hosts, true);
            until("a direct client skips the old primary", STEP_TIMEOUT, || async {
                let rows = Conn::open(&hosts).await.ok()?.rows("SELECT n FROM grants").await;
                (rows.ok()?.len() == 4).then_some(())
            })
            .await;
            connect_client(old.sql()).await.must("SELECT n FROM grants").await
        };
        tokio::select! {
            biased;
            early = &mut deletes => panic!("the partitioned primary replied: {early:?}"),
            stale = direct => assert_eq!(stale, ""),
        }
        cluster.network().heal(old.index);
        for deleted in timeout(HEAL_TIMEOUT, deletes).await.expect("the statements complete") {
            // Each session either moves to the new primary or is closed.
            assert!(deleted.as_ref().map_or(true, |rows| rows.len() == 1), "{deleted:?}");
        }
        assert!(cluster.wait_healthy().await.epoch() > before.epoch());
    });
}

#[test]
fn cut_off_primary_is_read_only_until_its_lease_is_renewed() {
    PrivateNetwork::run(3, |network| async {
        let timing = vec!["ttl_ms = 30000".to_owned(), "suspect_ms = 20000".to_owned()];
        let options = Options { timing, ..Options::default() };
        let cluster = Cluster::start_on("a_cut_off_primary_reads", network, &options).await;
        let (before, primary) = (cluster.wait_healthy().await, cluster.primary().await);
        until("the primary has reached both standbys", HEAL_TIMEOUT, || async {
            (primary.daemon_log().matches("monitoring the connection").count() >= 2).then_some(())
        })
        .await;
        let (any, writable) =
            (application(&[primary.sql()], false), application(&[primary.sql()], true));

        // Without one of the standbys there is no read quorum, and so no failover.
        let standby = (primary.index + 1) % 3;
        cluster.network().cut_from_peers(standby);
        // Its last report may say that the primary is down, because links are cut one at a time.
        cluster
            .eventually("the standby's last report has expired", |status| {
                (status.member(&cluster.nodes[standby].member)?.reachability != "reporting")
                    .then_some(())
            })
            .await;
        cluster.network().cut_from_peers(primary.index);
        until("new sessions are read-only", HEAL_TIMEOUT, || async {
            let conn = Conn::open(&any).await.ok()?;
            (conn.must("SHOW transaction_read_only").await == "on").then_some(())
        })
        .await;
        assert!(Conn::open(&writable).await.is_err());

        cluster.network().heal(primary.index);
        let conn = until("new sessions are writable", HEAL_TIMEOUT, || async {
            Conn::open(&writable).await.ok()
        })
        .await;
        conn.must("CREATE TABLE healed (n int)").await;
        cluster.network().heal(standby);
        assert_eq!(cluster.wait_healthy().await.epoch(), before.epoch());
    });
}
