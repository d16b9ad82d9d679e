//! Tests that settings are neither lost nor shared, and that they do not keep clients from pooling.

use std::collections::BTreeSet;

use super::*;
use crate::pool_fixture::{PoolFixture, value_or_sqlstate};

const SETTERS: &str = "\
    CREATE FUNCTION remember(k text, v text) RETURNS text LANGUAGE sql AS \
      $$SELECT set_config('app.' || k, v, false)$$; \
    CREATE FUNCTION recall(k text) RETURNS text LANGUAGE sql AS \
      $$SELECT coalesce(current_setting('app.' || k, true), 'unset')$$; \
    CREATE FUNCTION on_row() RETURNS trigger LANGUAGE plpgsql AS \
      $$BEGIN EXECUTE format('SET app.%I = 42', new.k); RETURN NULL; END$$; \
    CREATE TABLE parent (k text) PARTITION BY LIST (k); CREATE TABLE child PARTITION OF parent DEFAULT; \
    CREATE TRIGGER t AFTER INSERT ON child FOR EACH ROW EXECUTE FUNCTION on_row(); \
    CREATE VIEW writable AS TABLE parent; CREATE VIEW calls AS SELECT remember('k', '42'); \
    CREATE VIEW computes AS SELECT set_config('app.' || lower('K'), '42', false); \
    CREATE TABLE named (v text CHECK (set_config('app.named', v, false) <> ''))";
const BACKEND: &str = "SELECT pg_backend_pid()";

pub(super) async fn connect_with(port: SocketAddr, options: &str) -> Client {
    let (client, connection) =
        config(port, USER).options(options).connect(NoTls).await.expect("log in");
    tokio::spawn(connection);
    client
}

pub(super) async fn run(client: &Client, sql: &str) {
    client.batch_execute(sql).await.expect(sql);
}

pub(super) async fn switch_over(pooled: &PoolFixture, epoch: u64) {
    pooled.proxy.drain(routes_with_primary(epoch, &pooled.primary.endpoint())).await;
    pooled.proxy.set_routes(routes_with_primary(epoch + 1, &pooled.primary.endpoint()));
}

pub(super) async fn share_a_backend(one: &Client, two: &Client) -> bool {
    value_or_sqlstate(one, BACKEND).await == value_or_sqlstate(two, BACKEND).await
}

#[tokio::test(flavor = "multi_thread")]
async fn a_setting_with_a_computed_name_pins_its_session() {
    let pooled = PoolFixture::start(SETTERS, |_| {}).await;
    let other = pooled.client("TABLE writable").await;
    let mut pinned = Vec::new();
    for sql in [
        "SELECT remember('k', '42')",
        "TABLE calls",
        "TABLE computes",
        "INSERT INTO writable VALUES ('k')",
        "SELECT set_config(n, '42', false) FROM unnest('{app.k}'::text[]) n",
        "SELECT set_config(key, value, false) FROM json_each_text('{\"app.k\": 42}')",
        "DO $$BEGIN EXECUTE 'SELECT reme' || 'mber(''k'', ''42'')'; END$$",
    ] {
        for port in [pooled.port, pooled.proxy.rw] {
            let client = connect_app(port).await;
            run(&client, sql).await;
            assert_eq!(value_or_sqlstate(&other, "SELECT recall('k')").await, "unset", "{sql}");
            assert_eq!(value_or_sqlstate(&client, "SELECT recall('k')").await, "42", "{sql}");
            pinned.push((sql, client));
        }
    }
    assert!(share_a_backend(&other, &connect_app(pooled.port).await).await);
    switch_over(&pooled, 1).await;
    for (sql, client) in pinned {
        until(sql, async || client.is_closed()).await;
    }
    assert_eq!(value_or_sqlstate(&other, "SELECT recall('k')").await, "unset");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_setting_from_stored_code_migrates_or_ends_its_session() {
    let pooled = PoolFixture::start(SETTERS, |_| {}).await;
    let (client, reader) = (connect_app(pooled.proxy.rw).await, connect_app(pooled.proxy.rw).await);
    for session in [&client, &reader] {
        run(session, "INSERT INTO named VALUES ('a')").await;
    }
    switch_over(&pooled, 1).await;
    assert_eq!(value_or_sqlstate(&reader, "SHOW app.named").await, "a");
    // A failover leaves no time to read the new value.
    run(&client, "INSERT INTO named VALUES ('b')").await;
    pooled.proxy.set_routes(routes_with_primary(3, &pooled.primary.endpoint()));
    until("the session is terminated", async || client.is_closed()).await;
    assert_eq!(value_or_sqlstate(&reader, "SHOW app.named").await, "a");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_custom_setting_is_null_until_its_own_session_sets_it() {
    let pooled = PoolFixture::start("", |_| {}).await;
    pooled.administer("ALTER ROLE app SET app.common = ''").await;
    let other = connect_app(pooled.port).await;
    for sql in [
        "SELECT set_config('app.' || 'x', '1', true)",
        "SET app.x = 1",
        "BEGIN; SET LOCAL app.x = 1; ROLLBACK",
    ] {
        let (one, two) = (pooled.client(sql).await, pooled.client(sql).await);
        assert_eq!(share_a_backend(&one, &two).await, !sql.contains("||"), "{sql}");
        let is_null = "SELECT current_setting('app.x', true) IS NULL";
        assert_eq!(value_or_sqlstate(&other, is_null).await, "t", "{sql}");
    }
    let client = pooled.client("SET app.common = 1").await;
    pooled.interpose().await;
    assert!(share_a_backend(&client, &other).await, "every session has this setting");
}

#[tokio::test(flavor = "multi_thread")]
async fn clients_with_different_startup_settings_share_a_connection() {
    let pooled = PoolFixture::start("", |_| {}).await;
    let mut clients = Vec::new();
    for name in ["a", "b"] {
        let options = format!("-c search_path={name} -c app.tenant={name}");
        clients.push((name.repeat(2), connect_with(pooled.port, &options).await));
    }
    until("they share a backend", async || share_a_backend(&clients[0].1, &clients[1].1).await)
        .await;
    let show = "SELECT current_setting('search_path') || current_setting('app.tenant')";
    let mut backends = BTreeSet::new();
    for reset in ["RESET ALL", "DISCARD ALL", "RESET search_path", "SET search_path TO DEFAULT"] {
        for (own, client) in &clients {
            run(client, "SET search_path = other").await;
            client.execute(reset, &[]).await.expect(reset);
            assert_eq!(value_or_sqlstate(client, show).await, *own, "{reset}");
            let sql = match reset {
                "DISCARD ALL" => {
                    run(client, reset).await;
                    show.to_owned()
                }
                _ => format!("SET search_path = other; {reset}; {show}"),
            };
            assert_eq!(value_or_sqlstate(client, &sql).await, *own, "{reset}");
            backends.insert(value_or_sqlstate(client, BACKEND).await);
        }
    }
    assert_eq!(backends.len(), 1);
    switch_over(&pooled, 1).await;

    // A nested reset needs a backend that was started with the setting.
    let nested = format!("DO 'BEGIN RESET ALL; END'; {show}");
    for (own, client) in &clients {
        assert_eq!(value_or_sqlstate(client, show).await, *own);
    }
    run(&clients[1].1, "BEGIN").await;
    assert_eq!(value_or_sqlstate(&clients[1].1, &nested).await, "0A000");
    run(&clients[1].1, "ROLLBACK; SELECT").await;
    run(&clients[1].1, "BEGIN").await;
    assert_eq!(value_or_sqlstate(&clients[1].1, &format!("{nested}; COMMIT")).await, "bb");
    assert_eq!(value_or_sqlstate(&clients[0].1, &nested).await, "aa");

    let client = connect_with(pooled.port, "-c search_path=c -c app.tenant=c").await;
    run(&client, "CREATE FUNCTION public.clear() RETURNS void LANGUAGE sql AS 'RESET ALL'").await;
    run(&client, "BEGIN; SELECT public.clear()").await;
    assert_eq!(value_or_sqlstate(&client, show).await, "cc");
}

#[tokio::test(flavor = "multi_thread")]
async fn dropped_temporary_tables_and_a_hidden_pg_proc_do_not_stop_pooling() {
    let pooled = PoolFixture::start(SETTERS, |_| {}).await;
    pooled.administer("REVOKE SELECT ON pg_proc FROM PUBLIC").await;
    let work = "CREATE TEMP TABLE t ON COMMIT DROP AS SELECT 1; SELECT pg_backend_pid() FROM t";
    let pinned = pooled.client("SELECT remember('k', '42')").await;
    let (one, two) = (connect_app(pooled.port).await, connect_app(pooled.port).await);
    let dedicated = connect_app(pooled.proxy.rw).await;
    for epoch in [1, 2] {
        let backend = value_or_sqlstate(&one, work).await;
        assert_eq!(value_or_sqlstate(&two, work).await, backend);
        assert_eq!(value_or_sqlstate(&one, BACKEND).await, backend);
        run(&dedicated, work).await;
        if epoch == 1 {
            assert_eq!(value_or_sqlstate(&pinned, "SELECT recall('k')").await, "42");
            switch_over(&pooled, epoch).await;
        }
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn pg_stat_activity_shows_the_clients_last_statement() {
    let pooled = PoolFixture::start("", |_| {}).await;
    let mut holders = Vec::new();
    for port in [pooled.port, pooled.proxy.rw] {
        let client = connect_app(port).await;
        let lock =
            client.prepare("SELECT pg_advisory_lock_shared(7)\n/* ä */").await.expect("prepare");
        run(&client, "SELECT 1").await;
        client.execute(&lock, &[]).await.expect("take the lock");
        holders.push((client, lock));
    }
    let shown = "state = 'idle' AND query = '-- SELECT pg_advisory_lock_shared(7) /* ?? */'";
    pooled.until_backends(2, shown).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_reset_setting_is_noticed_with_forced_parallel_queries() {
    let pooled = PoolFixture::start("", |_| {}).await;
    let other = connect_app(pooled.port).await;
    let name =
        "SELECT name FROM pg_settings WHERE name ~ 'force_parallel_mode|debug_parallel_query'";
    let name = value_or_sqlstate(&other, name).await;
    let _client = pooled.client(&format!("SET {name} = on; SET LOCAL app.x = 1")).await;
    let is_null = "SELECT current_setting('app.x', true) IS NULL";
    assert_eq!(value_or_sqlstate(&other, is_null).await, "t");
}

#[tokio::test(flavor = "multi_thread")]
async fn the_pool_works_with_exit_on_error() {
    let pooled = PoolFixture::start("", |_| {}).await;
    let setup = "CREATE EXTENSION dblink; ALTER ROLE app SET exit_on_error = on; \
                 ALTER ROLE app SET quorate_pool.enabled = off";
    pooled.administer(setup).await;
    let client = pooled.client("SET work_mem = '9MB'").await;
    pooled.interpose().await;
    assert_eq!(value_or_sqlstate(&client, "SHOW work_mem").await, "9MB");
    assert_eq!(value_or_sqlstate(&client, "SHOW exit_on_error").await, "on");
}
