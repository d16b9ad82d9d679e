//! Tests of a proxy that has several processes after restarts.

use futures_util::future::join_all;

use super::*;
use crate::pool_fixture::{PoolFixture, value_or_sqlstate};

/// Replaces the proxy's process, and returns the old one. The two have one port in common. The pool
/// gets another, so that a client cannot reach the wrong process.
fn restart(pooled: &mut PoolFixture, change: impl FnOnce(&mut Settings)) -> TestProxy {
    pooled.port = free_address();
    let new = TestProxy::start_on((pooled.proxy.rw, free_address()), true, |settings| {
        settings.clusters[0].pool = Some(pooled.port);
        settings.clusters[0].verifiers = Some(pooled.primary.verifier_source());
        change(settings);
    });
    new.set_routes(routes_with_primary(1, &pooled.primary.endpoint()));
    pooled.proxy.inner.stop_accepting();
    std::mem::replace(&mut pooled.proxy, new)
}

async fn run_on_all(clients: &[Client], sql: &str) {
    for result in join_all(clients.iter().map(|client| client.batch_execute(sql))).await {
        result.expect(sql);
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn connections_move_to_the_process_that_needs_them() {
    let limit =
        |settings: &mut Settings| (settings.pool_size, settings.pool.servers_max) = (20, Some(4));
    let mut pooled = PoolFixture::start("", limit).await;
    let (mut old, mut generations) = (Vec::new(), Vec::new());
    for _ in 0..3 {
        generations.push(join_all((0..4).map(|_| pooled.client("SELECT 1"))).await);
        old.push(restart(&mut pooled, limit));
    }
    for clients in &generations {
        run_on_all(clients, "BEGIN").await;
        pooled.until_backends(4, "true").await;
        run_on_all(clients, "COMMIT").await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_busy_old_process_yields_its_part_of_a_lowered_pool_size() {
    let mut pooled = PoolFixture::start("", |settings| settings.pool_size = 6).await;
    let busy = join_all((0..6).map(|_| pooled.client("BEGIN"))).await;
    run_on_all(&busy, "COMMIT").await;
    let _old = restart(&mut pooled, |settings| settings.pool_size = 4);
    let load = join_all(busy.iter().map(async |client| {
        loop {
            client.batch_execute("SELECT pg_sleep(0.05)").await.expect("the old process serves");
        }
    }));
    let newcomers = async {
        let _open = join_all((0..2).map(|_| pooled.client("BEGIN"))).await;
        pooled.until_backends(4, "true").await;
    };
    tokio::select! {
        _ = load => {}
        () = newcomers => {}
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn pauses_and_client_limits_hold_across_a_restart() {
    let mut pooled = PoolFixture::start("", |_| {}).await;
    let client = pooled.client("SELECT 1").await;
    pooled.proxy.inner.stats().pause("main", "postgres");
    let _old = restart(&mut pooled, |settings| settings.user_clients_max = Some(1));
    let stats = pooled.proxy.inner.stats();
    assert_eq!(stats.paused("main"), ["postgres"]);
    stats.resume("main", "postgres");
    assert_eq!(value_or_sqlstate(&client, "SELECT 1").await, "1");
    assert_eq!(login_error(pooled.port, USER).await.0, "53300");
    drop(client);
    until("a client is admitted", async || try_connect(pooled.port, USER).await.is_ok()).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn retirement_waits_for_each_transaction() {
    let pooled = PoolFixture::start("CREATE TABLE t ()", |_| {}).await;
    let idle = [connect_app(pooled.proxy.rw).await, pooled.client("SELECT 1").await];
    let open = [connect_app(pooled.proxy.rw).await, connect_app(pooled.port).await];
    run_on_all(&open, "BEGIN").await;
    let stats = pooled.proxy.inner.stats();
    tokio::spawn(async move { stats.retire(None).await });
    until("the idle clients are disconnected", async || idle.iter().all(Client::is_closed)).await;
    run_on_all(&open, "INSERT INTO t DEFAULT VALUES").await;
    run_on_all(&open, "COMMIT").await;
    until("the others are disconnected", async || open.iter().all(Client::is_closed)).await;
    assert_eq!(value_or_sqlstate(&pooled.admin, "SELECT count(*) FROM t").await, "2");
}
