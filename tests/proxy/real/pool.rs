//! Tests of transaction pooling and read/write splitting.

use super::*;

/// Starts a proxy with a pool of at most two connections to `a`.
pub(super) fn start_pool(
    a: &Postgres,
    change: impl FnOnce(&mut Settings),
) -> (TestProxy, SocketAddr) {
    let port = free_address();
    let proxy = TestProxy::start(|settings| {
        settings.pool_size = 2;
        settings.clusters[0].pool = Some(port);
        settings.clusters[0].verifiers = Some(a.verifier_source());
        change(settings);
    });
    proxy.set_routes(routes_with_primary(1, &a.endpoint()));
    (proxy, port)
}

/// Counts the backends of the test user.
const BACKEND_COUNT_QUERY: &str =
    "SELECT count(*)::text FROM pg_stat_activity WHERE usename = 'app'";

#[tokio::test(flavor = "multi_thread")]
async fn transaction_pooling_shares_server_connections() {
    let a = Postgres::primary();
    let (proxy, port) = start_pool(&a, |_| {});
    assert_eq!(login_error_with_password(port, USER, "wrong").await.0, "28P01");
    let clients = futures_util::future::join_all((0..30).map(|_| connect_app(port))).await;
    clients[0].batch_execute("CREATE TABLE t (n int, s text)").await.expect("create the table");

    // Each client prepares the same statement under its own name, and has its own settings.
    let work = clients.iter().enumerate().map(|(i, client)| async move {
        let set = format!("SET app.tenant = '{i}'");
        client.batch_execute(&set).await.expect("change the setting");
        let insert = client.prepare("INSERT INTO t VALUES ($1, current_setting('app.tenant'))");
        let insert = insert.await.expect("prepare the statement");
        for n in 0..10 {
            client.execute(&insert, &[&n]).await.expect("insert a row");
            let mine = query_value(client, "SELECT current_setting('app.tenant')").await;
            assert_eq!(mine, i.to_string());
        }
        client.batch_execute("BEGIN").await.expect("begin a transaction");
        client.execute(&insert, &[&-1]).await.expect("insert a row");
        client.batch_execute("ROLLBACK").await.expect("roll back the transaction");
    });
    futures_util::future::join_all(work).await;
    assert_eq!(
        query_value(&clients[0], "SELECT count(DISTINCT s) || ' ' || count(*) FROM t").await,
        "30 300"
    );
    let sessions: u32 =
        query_value(&clients[0], BACKEND_COUNT_QUERY).await.parse().expect("parse the number");
    assert!(sessions <= 2, "{sessions}");
    // One client's settings do not reach another.
    let fresh = connect_app(port).await;
    assert_eq!(
        query_value(&fresh, "SELECT coalesce(current_setting('app.tenant', true), '')").await,
        ""
    );
    fresh.batch_execute("DISCARD ALL").await.expect("run DISCARD ALL");
    let again = fresh.prepare("SELECT 'x'").await.expect("prepare the statement");
    assert_eq!(fresh.query_one(&again, &[]).await.expect("run the query").get::<_, String>(0), "x");

    let large = "x".repeat(3_000_000);
    let echo = fresh.query_one("SELECT $1::text || 'y'", &[&large]).await.expect("run the query");
    assert_eq!(echo.get::<_, String>(0).len(), large.len() + 1);
    fresh.batch_execute("TRUNCATE t").await.expect("truncate the table");
    check_copy(&fresh).await;
    check_cancel(port, &fresh).await;
    drop((clients, fresh));
    tokio::time::timeout(TEST_TIMEOUT, proxy.inner.wait_until_empty())
        .await
        .expect("all clients have disconnected");
}

#[tokio::test(flavor = "multi_thread")]
async fn unmovable_state_pins_its_connection() {
    let a = Postgres::primary();
    let (_proxy, port) = start_pool(&a, |settings| {
        (settings.wait_timeout, settings.pool.pinned_max) = (Duration::from_secs(2), 0);
    });
    let (one, two, third) =
        (connect_app(port).await, connect_app(port).await, connect_app(port).await);
    one.batch_execute("CREATE TEMP TABLE mine (n int)").await.expect("create a temporary table");
    two.batch_execute("SELECT pg_advisory_lock(7)").await.expect("take the lock");
    one.batch_execute("INSERT INTO mine VALUES (1)")
        .await
        .expect("insert into the temporary table");
    // Both connections are pinned now. A waiting client can cancel, or else gets an error after the
    // timeout.
    run_and_cancel(port, &third, "SELECT 1").await;
    let (code, text) = db_error(&third.batch_execute("SELECT 1").await.unwrap_err());
    assert!(code == "53300" && text.contains("in use (limit 2)"), "{code} {text}");
    // Once unpinned, the connection serves other clients.
    two.batch_execute("SELECT pg_advisory_unlock(7)").await.expect("release the advisory lock");
    let fourth = connect_app(port).await;
    fourth.batch_execute("SELECT 1").await.expect("the unpinned connection serves another client");
    one.batch_execute("INSERT INTO mine VALUES (2)")
        .await
        .expect("insert into the temporary table");
    one.batch_execute("DROP TABLE mine").await.expect("drop the temporary table");
    let (five, six) =
        (fourth.batch_execute("BEGIN; SELECT 5"), one.batch_execute("BEGIN; SELECT 6"));
    let (five, six) = tokio::join!(five, six);
    five.and(six).expect("both clients get a server connection");
}

#[tokio::test(flavor = "multi_thread")]
async fn pool_follows_failover() {
    let a = Postgres::primary();
    let b = a.standby();
    let (proxy, port) = start_pool(&a, |_| {});
    let (idle, busy, commits) =
        (connect_app(port).await, connect_app(port).await, connect_app(proxy.rw).await);
    commits.batch_execute("CREATE TABLE t (n int)").await.expect("create the table");
    let insert = idle.prepare("INSERT INTO t VALUES ($1)").await.expect("prepare the statement");
    busy.batch_execute("BEGIN; INSERT INTO t VALUES (2)").await.expect("insert a row");
    let waits = async {
        let error = busy.batch_execute("SELECT pg_sleep(60)").await.unwrap_err();
        assert_eq!(db_error(&error).0, "40001", "{error:?}");
        busy.batch_execute("ROLLBACK; INSERT INTO t VALUES (3)")
            .await
            .expect("the session continues after the failover");
    };
    let failover = async {
        sessions::until_backends(&a.superuser().await, 1, "wait_event = 'PgSleep'").await;
        until_replayed(&a, &b).await;
        a.crash();
        b.promote();
        proxy.set_routes(routes_with_primary(2, &b.endpoint()));
    };
    tokio::join!(waits, failover);
    idle.execute(&insert, &[&1]).await.expect("insert a row");
    assert_eq!(query_value(&idle, PORT_QUERY).await, b.port.to_string());
    assert_eq!(
        query_value(&idle, "SELECT string_agg(n::text, ' ' ORDER BY n) FROM t").await,
        "1 3"
    );
}

/// Standbys serve reads, and no client sees an older state than it has already seen.
#[tokio::test(flavor = "multi_thread")]
async fn reads_on_standbys_see_the_clients_own_writes() {
    let a = Postgres::primary();
    let b = a.standby();
    let port = free_address();
    let (proxy, _) = start_pool(&a, |settings| settings.clusters[0].auto = Some(port));
    let standbys = vec![standby_route(b.endpoint())];
    proxy.set_routes(ClusterRoutes { standbys, ..routes_with_primary(1, &a.endpoint()) });
    let client = connect_app(port).await;
    client
        .batch_execute(
            "CREATE TABLE t (n int); CREATE SEQUENCE s; \
             CREATE VIEW place AS SELECT current_setting('port') AS port; \
             CREATE VIEW next AS SELECT nextval('s')::text AS n",
        )
        .await
        .expect("create the tables");
    let (at_a, at_b) = (a.port.to_string(), b.port.to_string());
    let location_query = client.prepare("SELECT port, (SELECT max(n) FROM t) FROM place").await;
    let location_query = location_query.expect("prepare the statement");
    let insert = client.prepare("INSERT INTO t VALUES ($1)").await.expect("prepare the statement");
    let read = async || {
        let row = client.query_one(&location_query, &[]).await.expect("run the query");
        (row.get::<_, String>(0), row.get::<_, Option<i32>>(1))
    };
    let (mut read_by_standby, started) = (0, tokio::time::Instant::now());
    for n in 0.. {
        if n >= 100 && read_by_standby > 100 {
            break;
        }
        assert!(
            started.elapsed() < TEST_TIMEOUT,
            "the standby served only {read_by_standby} reads"
        );
        client.execute(&insert, &[&n]).await.expect("insert a row");
        for _ in 0..12 {
            let (port, last) = read().await;
            assert_eq!(last, Some(n), "{port}");
            read_by_standby += usize::from(port == at_b);
        }
    }

    // A standby with paused replay serves only clients that have seen nothing newer.
    let other = b.superuser().await;
    other.batch_execute("SELECT pg_wal_replay_pause()").await.expect("pause WAL replay");
    client.execute(&insert, &[&i32::MAX]).await.expect("insert a row");
    for _ in 0..50 {
        assert_eq!(read().await, (at_a.clone(), Some(i32::MAX)));
    }
    // A client falls back to the primary if its connection to the standby is slow to open.
    let mut fresh = connect_app(port).await;
    let started = tokio::time::Instant::now();
    while query_value(&fresh, "SELECT port FROM place").await != at_b {
        assert!(started.elapsed() < TEST_TIMEOUT, "the standby serves no new client");
        fresh = connect_app(port).await;
    }
    other.batch_execute("SELECT pg_wal_replay_resume()").await.expect("resume WAL replay");
    let superuser = a.superuser().await;
    let again = async {
        while read().await.0 != at_b {
            flush_wal(&superuser).await;
        }
    };
    tokio::time::timeout(TEST_TIMEOUT, again).await.expect("the standby serves reads again");

    // The primary runs statements that only look like reads, and those that the client routes
    // there.
    assert_eq!(query_value(&fresh, "SELECT n FROM next").await, "1");
    // The client has used the primary, so a standby serves it again only after catching up.
    let transaction = async || {
        fresh.batch_execute("BEGIN READ ONLY").await.expect("begin a transaction");
        // The whole transaction runs on one server.
        let port = query_value(&fresh, PORT_QUERY).await;
        fresh.batch_execute("COMMIT").await.expect("commit the transaction");
        port
    };
    let again = async {
        while transaction().await != at_b {
            flush_wal(&superuser).await;
        }
    };
    tokio::time::timeout(TEST_TIMEOUT, again)
        .await
        .expect("the standby serves the read-only transaction");
    fresh.batch_execute("SET quorate.route = 'primary'").await.expect("set quorate.route");
    assert_eq!(query_value(&fresh, "SELECT port FROM place").await, at_a);
    b.stop();
    client.batch_execute("SELECT 1").await.expect("the read falls back to the primary");
}

/// Session state must not leak between clients, however it was set.
#[tokio::test(flavor = "multi_thread")]
async fn session_state_does_not_leak_between_clients() {
    let a = Postgres::primary();
    let (_proxy, port) = start_pool(&a, |settings| settings.pool_size = 1);
    let (one, two) = (connect_app(port).await, connect_app(port).await);
    one.batch_execute(
        "CREATE TABLE t (id serial, n int); \
         CREATE FUNCTION enter(text) RETURNS text LANGUAGE sql AS \
         $$SELECT set_config('app.' || 'tenant', $1, false)$$",
    )
    .await
    .expect("create the function");
    // PostgreSQL does not list custom settings.
    assert_eq!(query_value(&one, "SELECT enter('42')").await, "42");
    let hidden = "SELECT coalesce(current_setting('app.tenant', true), '')";
    assert_eq!(query_value(&two, hidden).await, "");

    let lastval_error = two.simple_query("SELECT lastval()").await.unwrap_err();
    assert_eq!(db_error(&lastval_error).0, "55000");
    two.batch_execute("BEGIN; INSERT INTO t (n) VALUES (1)").await.expect("insert a row");
    assert_eq!(query_value(&two, "SELECT lastval()::text").await, "1");
    two.batch_execute("COMMIT").await.expect("commit the transaction");

    // After a table changes, a newly prepared statement gets the new columns.
    let old = one.prepare("SELECT * FROM t").await.expect("prepare the statement");
    assert_eq!(one.query(&old, &[]).await.expect("run the query")[0].len(), 2);
    two.batch_execute("ALTER TABLE t ADD more int").await.expect("add the column");
    let error = one.query(&old, &[]).await.unwrap_err();
    assert_eq!(db_error(&error).0, "0A000", "{error:?}");
    let new = one.prepare("SELECT * FROM t").await.expect("prepare the statement");
    assert_eq!(one.query(&new, &[]).await.expect("run the query")[0].len(), 3);
    // A statement whose table was dropped can still be deallocated by name.
    one.batch_execute("DROP TABLE t; PREPARE x AS SELECT 1; DEALLOCATE x")
        .await
        .expect("drop the table and deallocate the statement");
    one.batch_execute("DEALLOCATE ALL").await.expect("run DEALLOCATE ALL");
    let again = one.prepare("SELECT 'x'").await.expect("prepare the statement");
    assert_eq!(one.query_one(&again, &[]).await.expect("run the query").get::<_, String>(0), "x");
}
