//! Tests that a pooled login gets the result that PostgreSQL would give now, and that established
//! sessions are unaffected.

use quorate_proxy::ServerState;

use super::*;
use crate::pool_fixture::{PoolFixture, value_or_sqlstate};

/// Runs a query on a new connection. Returns its value, or the SQLSTATE of the failure.
async fn query_after_login(port: SocketAddr, sql: &str) -> String {
    match try_connect(port, USER).await {
        Ok(client) => value_or_sqlstate(&client, sql).await,
        Err(error) => db_error(&error).0,
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_pooled_login_matches_a_direct_login() {
    let pooled = PoolFixture::start("CREATE TABLE own AS SELECT 7", |_| {}).await;
    let direct = SocketAddr::from(([127, 0, 0, 1], pooled.primary.port));
    let replace =
        format!("ALTER ROLE app RENAME TO former; CREATE ROLE app LOGIN PASSWORD '{PASSWORD}'");
    let become_superuser = "SET SESSION AUTHORIZATION postgres; SELECT current_user";
    // This session keeps the pool and its connection in use.
    let established = connect_app(pooled.port).await;
    for (change, query) in [
        ("ALTER ROLE app SUPERUSER", become_superuser),
        ("ALTER ROLE app NOSUPERUSER", become_superuser),
        ("ALTER ROLE app SET timezone = 'Asia/Tokyo'", "SHOW timezone"),
        ("ALTER DATABASE postgres SET work_mem = '3MB'", "SHOW work_mem"),
        ("ALTER ROLE app RESET ALL", "SHOW timezone"),
        ("REVOKE CONNECT ON DATABASE postgres FROM PUBLIC", "SELECT 1"),
        ("GRANT CONNECT ON DATABASE postgres TO PUBLIC", "SELECT 1"),
        ("ALTER ROLE app CONNECTION LIMIT 0", "SELECT 1"),
        ("ALTER ROLE app CONNECTION LIMIT -1", "SELECT 1"),
        ("ALTER DATABASE postgres CONNECTION LIMIT 0", "SELECT 1"),
        ("ALTER DATABASE postgres CONNECTION LIMIT -1", "SELECT 1"),
        (&replace, "TABLE own"),
    ] {
        assert_eq!(
            query_after_login(pooled.port, "SELECT 1").await,
            query_after_login(direct, "SELECT 1").await
        );
        pooled.administer(change).await;
        for _ in 0..2 {
            assert_eq!(
                query_after_login(pooled.port, query).await,
                query_after_login(direct, query).await,
                "{change}"
            );
        }
    }
    assert_ne!(
        value_or_sqlstate(&established, "SELECT current_user").await,
        "app",
        "an established session must not become the re-created role"
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn client_receives_the_parameters_of_its_own_login() {
    let pooled = PoolFixture::start("", |_| {}).await;
    let _established = connect_app(pooled.port).await;
    for style in ["SQL, DMY", "SQL, MDY"] {
        pooled.administer(&format!("ALTER ROLE app SET datestyle = '{style}'")).await;
        let (_client, connection) = config(pooled.port, USER).connect(NoTls).await.expect("log in");
        assert_eq!(connection.parameter("DateStyle"), Some(style));
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_new_password_does_not_end_established_sessions() {
    let pooled = PoolFixture::start("", |settings| settings.pool_size = 3).await;
    let (first, second) = (connect_app(pooled.port).await, connect_app(pooled.port).await);
    pooled.administer("ALTER ROLE app PASSWORD 'another'").await;
    for client in [&first, &second] {
        assert_eq!(value_or_sqlstate(client, "BEGIN; SELECT 1").await, "1");
    }
    assert_eq!(query_after_login(pooled.port, "SELECT 1").await, "28P01");
    // With one connection left and no way to open another, they take turns.
    let backend = value_or_sqlstate(&second, "COMMIT; SELECT pg_backend_pid()").await;
    let state = || {
        let pools = pooled.proxy.inner.stats().pools("main", &Default::default());
        let mut servers = pools.iter().flat_map(|pool| &pool.servers);
        servers.find(|server| server.pid.to_string() == backend).map(|server| server.state)
    };
    // The session outlives its backend only once the proxy has captured its state. That can take
    // several transactions, during which the connection counts as active.
    pooled.until_backends(1, "query LIKE '-- COMMIT%'").await;
    until("the session state is captured", async || state() == Some(ServerState::Idle)).await;
    pooled.administer(&format!("SELECT pg_terminate_backend({backend})")).await;
    until("the pool drops the terminated connection", async || state().is_none()).await;
    let (waited, _) =
        tokio::join!(value_or_sqlstate(&second, "SELECT 2"), value_or_sqlstate(&first, "COMMIT"));
    assert_eq!(
        (waited, value_or_sqlstate(&first, "SELECT 3").await),
        ("2".to_owned(), "3".to_owned())
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn standby_authorizes_logins_only_while_caught_up() {
    let primary = Postgres::primary();
    let standby = primary.standby();
    let (_proxy, port) = pool::start_pool(&primary, |settings| {
        (settings.pool_size, settings.clusters[0].verifiers) = (1, Some(standby.verifier_source()));
    });
    let (admin, replay, _established) =
        (primary.superuser().await, standby.superuser().await, connect_app(port).await);
    for sql in ["ALTER SYSTEM SET log_connections = on", "SELECT pg_reload_conf()"] {
        admin.batch_execute(sql).await.expect(sql);
    }
    until("logins are logged", async || {
        primary.superuser().await;
        primary.log().contains("authorized: user=postgres")
    })
    .await;
    let logins = || primary.log().matches("authorized: user=app").count();
    until("a login needs no new backend", async || {
        flush_wal(&admin).await;
        let before = logins();
        query_after_login(port, "SELECT 1").await == "1" && logins() == before
    })
    .await;
    replay.batch_execute("SELECT pg_wal_replay_pause()").await.expect("pause WAL replay");
    admin
        .batch_execute("REVOKE CONNECT ON DATABASE postgres FROM PUBLIC")
        .await
        .expect("revoke the CONNECT privilege");
    assert_eq!(query_after_login(port, "SELECT 1").await, "42501");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_login_trigger_does_not_lock_out_the_catalog_session() {
    let primary = Postgres::primary();
    let admin = primary.superuser().await;
    if primary.major() < 17 {
        quorate_testkit::skip_version!("login triggers need PostgreSQL 17");
    }
    let sql = "CREATE FUNCTION f() RETURNS event_trigger LANGUAGE plpgsql AS \
               $$BEGIN ASSERT session_user = 'app'; END$$; CREATE EVENT TRIGGER t ON login EXECUTE FUNCTION f()";
    admin.batch_execute(sql).await.expect(sql);
    let (_proxy, port) = pool::start_pool(&primary, |_| {});
    assert_eq!(query_after_login(port, "SELECT 1").await, "1");
    let sql = "SELECT FROM pg_stat_activity WHERE application_name = 'hanode proxy' AND usename = 'postgres' AND state = 'idle'";
    until("the proxy reads the catalogs", async || admin.execute(sql, &[]).await.expect(sql) > 0)
        .await;
}
