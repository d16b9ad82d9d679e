//! Tests of pool limits and timeouts.

use quorate_config::PoolOverride;
use quorate_pgwire::protocol::frontend;
use quorate_proxy::{ClientFilter, DiscardReason, PinReason};

use super::*;
use crate::pool_fixture::{PoolFixture, value_or_sqlstate};

async fn connect_to_database(port: SocketAddr, database: &str) -> Client {
    let (client, connection) =
        config(port, USER).dbname(database).connect(NoTls).await.expect("log in");
    tokio::spawn(connection);
    client
}

#[tokio::test(flavor = "multi_thread")]
async fn pinned_sessions_do_not_starve_the_pool() {
    let pooled = PoolFixture::start("CREATE PROCEDURE p(text) LANGUAGE sql AS ''", |settings| {
        (settings.pool.pinned_max, settings.wait_timeout) = (3, Duration::from_secs(3));
    })
    .await;
    let client = connect_app(pooled.port).await;
    let addresses: Vec<_> =
        (0..200).map(|i| format!("first{i}.last@mail{i}.example.org")).collect();
    client
        .execute("CALL p($1)", &[&addresses.join(",")])
        .await
        .expect("call the procedure with data that must not pin the session");
    let mut listeners = Vec::new();
    for _ in 0..3 {
        listeners.push(pooled.client("LISTEN jobs").await);
        assert_eq!(value_or_sqlstate(&client, "SELECT 1").await, "1");
    }
    pooled.until_backends(4, "true").await;
    let pinned = || pooled.proxy.inner.stats().cluster_stats().remove(0).pinned;
    until("the reason is counted", async || pinned() == [(PinReason::Listen, 3)].into()).await;
    // Beyond their own limit they count against the pool size.
    listeners.push(pooled.client("LISTEN jobs").await);
    assert_eq!(value_or_sqlstate(&client, "SELECT 1").await, "53300");
    for listener in &listeners {
        listener.batch_execute("UNLISTEN *").await.expect("run UNLISTEN");
    }
    pooled.until_backends(1, "true").await;
}

#[tokio::test(flavor = "multi_thread")]
async fn pools_take_connections_from_each_other_under_a_common_limit() {
    let pooled = PoolFixture::start("", |settings| {
        settings.pool.user_servers_max = Some(2);
        let database = Some("other".to_owned());
        settings.pool.overrides.push(PoolOverride {
            database,
            pool_size: Some(2),
            ..PoolOverride::default()
        });
    })
    .await;
    pooled.administer("CREATE DATABASE other").await;
    let here = pooled.client("SET work_mem = '3MB'").await;
    let there = [
        connect_to_database(pooled.port, "other").await,
        connect_to_database(pooled.port, "other").await,
    ];
    for client in &there {
        client.batch_execute("BEGIN").await.expect("begin a transaction");
    }
    assert_eq!((pooled.backends("datname = 'other'").await, pooled.backends("true").await), (2, 2));
    let commits = async {
        until("the client waits for a server connection", async || {
            pooled.proxy.inner.stats().cluster_stats()[0].waiting == 1
        })
        .await;
        there[0].batch_execute("COMMIT").await.expect("commit the transaction");
    };
    assert_eq!(tokio::join!(value_or_sqlstate(&here, "SHOW work_mem"), commits).0, "3MB");
    assert_eq!(pooled.backends("true").await, 2);

    drop(there);
    until("the database can be dropped", async || {
        pooled.admin.batch_execute("DROP DATABASE other").await.is_ok()
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_busy_client_does_not_starve_other_clients() {
    let pooled = PoolFixture::start("", |_| {}).await;
    let busy = connect_app(pooled.port).await;
    let pipeline = futures_util::future::join_all((0..4).map(|_| async {
        loop {
            busy.batch_execute("SELECT pg_sleep(0.001)").await.expect("run the query");
        }
    }));
    let others = async {
        for _ in 0..3 {
            pooled.until_backends(1, "query LIKE '%pg_sleep%'").await;
            pooled.interpose().await;
        }
    };
    tokio::select! {
        _ = pipeline => unreachable!(),
        () = others => {}
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn connections_expire_and_their_sessions_continue() {
    let short = Duration::from_millis(200);
    let pooled = PoolFixture::start("", |settings| settings.pool.server_idle_timeout = short).await;
    let client = pooled.client("SET work_mem = '3MB'").await;
    pooled.until_backends(0, "true").await;
    assert_eq!(value_or_sqlstate(&client, "SHOW work_mem").await, "3MB");

    let (_proxy, port) =
        pool::start_pool(&pooled.primary, |settings| settings.pool.server_lifetime = short);
    let client = connect_app(port).await;
    client.batch_execute("SET work_mem = '3MB'").await.expect("change the setting");
    let first = value_or_sqlstate(&client, "SELECT pg_backend_pid()").await;
    until("the busy server connection is replaced", async || {
        value_or_sqlstate(&client, "SELECT pg_backend_pid()").await != first
    })
    .await;
    assert_eq!(value_or_sqlstate(&client, "SHOW work_mem").await, "3MB");
}

#[tokio::test(flavor = "multi_thread")]
async fn idle_clients_are_disconnected() {
    let (primary, limit) = (Postgres::primary(), Some(Duration::from_secs(1)));
    let check = async |code: &str, sql: &str| {
        let (_proxy, port) = pool::start_pool(&primary, |settings| match code {
            "57P05" => settings.pool.client_idle_timeout = limit,
            _ => settings.pool.idle_in_transaction_timeout = limit,
        });
        let mut client = sessions::RawClient::connect(port).await;
        assert_eq!(
            client.exchange(&[(frontend::QUERY, format!("{sql}\0").as_bytes())]).await,
            "",
            "a running query must not trigger the idle timeout"
        );
        assert_eq!(client.outcome().await, code);
    };
    tokio::join!(
        check("57P05", "SELECT pg_sleep(1.5)"),
        check("25P03", "BEGIN; SELECT pg_sleep(1.5)")
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn a_pipeline_continues_behind_a_reply_that_the_client_reads_late() {
    let pooled = PoolFixture::start("", |_| {}).await;
    let mut client = sessions::RawClient::connect(pooled.port).await;
    // After a second the session is due for an inspection, and the proxy stops at each batch
    // boundary.
    assert_eq!(client.exchange(&[(frontend::QUERY, b"BEGIN; SELECT pg_sleep(1.1)\0")]).await, "");
    client.send(&[(frontend::QUERY, &b"SELECT repeat('x', 30000)\0"[..]); 1000]).await;
    let count = "SELECT max(query_start)::text FROM pg_stat_activity WHERE usename = 'app'";
    let mut latest = String::new();
    until("the socket is full", async || {
        let started = query_value(&pooled.admin, count).await;
        std::mem::replace(&mut latest, started.clone()) == started
    })
    .await;
    for _ in 0..1000 {
        assert_eq!(client.outcome().await, "");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_pool_keeps_its_minimum_while_it_has_clients() {
    let pooled = PoolFixture::start("", |settings| {
        (settings.pool_size, settings.pool.min_pool_size) = (5, 3);
        settings.pool.server_idle_timeout = Duration::from_millis(100);
    })
    .await;
    let (client, stats) = (pooled.client("SELECT 1").await, pooled.proxy.inner.stats());
    // Older than the idle timeout and the interval at which that is checked.
    pooled.until_backends(3, "backend_start < now() - interval '2.5 s'").await;
    let now = query_value(&pooled.admin, "SELECT now()::text").await;
    stats.reconnect("main", &ClientFilter::default());
    pooled.until_backends(3, &format!("backend_start > '{now}'")).await;
    drop(client);
    pooled.until_backends(0, "true").await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_replaced_connection_is_counted_with_its_reason() {
    let pooled = PoolFixture::start("", |_| {}).await;
    let _first = pooled.client("SELECT 1").await;
    pooled.administer("ALTER ROLE app SET work_mem = '3MB'").await;
    pooled.interpose().await;
    let stats = pooled.proxy.inner.stats().cluster_stats().remove(0);
    assert!(stats.discarded.keys().eq([&DiscardReason::StartupParameters]), "{stats:?}");
    assert_eq!(stats.discarded_recently, stats.discarded);
}
