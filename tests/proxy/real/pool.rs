//! Tests of transaction pooling and read/write splitting.

use super::*;

/// Starts a proxy with a pool of at most two connections to `a`.
pub(super) fn shares(a: &Postgres, change: impl FnOnce(&mut Settings)) -> (Way, SocketAddr) {
    let port = free();
    let way = Way::with(|settings| {
        settings.pool_size = 2;
        settings.clusters[0].pool = Some(port);
        settings.clusters[0].verifiers = Some(a.source());
        change(settings);
    });
    way.tell(led_by(1, &a.server()));
    (way, port)
}

/// Counts the backends of the test user.
const SESSIONS: &str = "SELECT count(*)::text FROM pg_stat_activity WHERE usename = 'app'";

#[tokio::test(flavor = "multi_thread")]
async fn many_clients_share_few_servers() {
    let a = Postgres::primary();
    let (way, port) = shares(&a, |_| {});
    assert_eq!(refused_with(port, USER, "wrong").await.0, "28P01");
    let clients = futures_util::future::join_all((0..30).map(|_| enter(port))).await;
    clients[0].batch_execute("CREATE TABLE t (n int, s text)").await.expect("a table");

    // Each client prepares the same statement under its own name, and has its own settings.
    let work = clients.iter().enumerate().map(|(i, client)| async move {
        let set = format!("SET app.tenant = '{i}'");
        client.batch_execute(&set).await.expect("a setting");
        let insert = client.prepare("INSERT INTO t VALUES ($1, current_setting('app.tenant'))");
        let insert = insert.await.expect("a statement");
        for n in 0..10 {
            client.execute(&insert, &[&n]).await.expect("a row");
            let mine = ask(client, "SELECT current_setting('app.tenant')").await;
            assert_eq!(mine, i.to_string());
        }
        client.batch_execute("BEGIN").await.expect("a transaction");
        client.execute(&insert, &[&-1]).await.expect("a row");
        client.batch_execute("ROLLBACK").await.expect("an end");
    });
    futures_util::future::join_all(work).await;
    assert_eq!(
        ask(&clients[0], "SELECT count(DISTINCT s) || ' ' || count(*) FROM t").await,
        "30 300"
    );
    let sessions: u32 = ask(&clients[0], SESSIONS).await.parse().expect("a number");
    assert!(sessions <= 2, "{sessions}");
    // One client's settings do not reach another.
    let fresh = enter(port).await;
    assert_eq!(ask(&fresh, "SELECT coalesce(current_setting('app.tenant', true), '')").await, "");
    fresh.batch_execute("DISCARD ALL").await.expect("it has nothing");
    let again = fresh.prepare("SELECT 'x'").await.expect("a statement");
    assert_eq!(fresh.query_one(&again, &[]).await.expect("a row").get::<_, String>(0), "x");

    let large = "x".repeat(3_000_000);
    let echo = fresh.query_one("SELECT $1::text || 'y'", &[&large]).await.expect("an answer");
    assert_eq!(echo.get::<_, String>(0).len(), large.len() + 1);
    fresh.batch_execute("TRUNCATE t").await.expect("an empty table");
    copy(&fresh).await;
    cancel(port, &fresh).await;
    drop((clients, fresh));
    tokio::time::timeout(SOON, way.proxy.emptied()).await.expect("nobody is left");
}

#[tokio::test(flavor = "multi_thread")]
async fn what_cannot_come_along_keeps_its_server() {
    let a = Postgres::primary();
    let (_way, port) = shares(&a, |settings| {
        (settings.wait, settings.pool.pinned_max) = (Duration::from_secs(2), 0);
    });
    let (one, two, third) = (enter(port).await, enter(port).await, enter(port).await);
    one.batch_execute("CREATE TEMP TABLE mine (n int)").await.expect("a table");
    two.batch_execute("SELECT pg_advisory_lock(7)").await.expect("a lock");
    one.batch_execute("INSERT INTO mine VALUES (1)").await.expect("its own table");
    // Both connections are pinned now. A waiting client can cancel, or else gets an error after the
    // timeout.
    cancelled(port, &third, "SELECT 1").await;
    let (code, text) = told(&third.batch_execute("SELECT 1").await.unwrap_err());
    assert!(code == "53300" && text.contains("all 2 servers"), "{code} {text}");
    // Once unpinned, the connection serves other clients.
    two.batch_execute("SELECT pg_advisory_unlock(7)").await.expect("no lock");
    let fourth = enter(port).await;
    fourth.batch_execute("SELECT 1").await.expect("a server");
    one.batch_execute("INSERT INTO mine VALUES (2)").await.expect("its own table");
    one.batch_execute("DROP TABLE mine").await.expect("no table");
    let (five, six) =
        (fourth.batch_execute("BEGIN; SELECT 5"), one.batch_execute("BEGIN; SELECT 6"));
    let (five, six) = tokio::join!(five, six);
    five.and(six).expect("two servers");
}

#[tokio::test(flavor = "multi_thread")]
async fn shared_servers_are_those_of_the_next_primary() {
    let a = Postgres::primary();
    let b = a.standby();
    let (way, port) = shares(&a, |_| {});
    let (idle, busy, commits) = (enter(port).await, enter(port).await, enter(way.rw).await);
    commits.batch_execute("CREATE TABLE t (n int)").await.expect("a table");
    let insert = idle.prepare("INSERT INTO t VALUES ($1)").await.expect("a statement");
    busy.batch_execute("BEGIN; INSERT INTO t VALUES (2)").await.expect("a row");
    let waits = async {
        let error = busy.batch_execute("SELECT pg_sleep(60)").await.unwrap_err();
        assert_eq!(told(&error).0, "40001", "{error:?}");
        busy.batch_execute("ROLLBACK; INSERT INTO t VALUES (3)").await.expect("it goes on");
    };
    let changes = async {
        tokio::time::sleep(Duration::from_millis(300)).await;
        a.crash();
        b.promote();
        way.tell(led_by(2, &b.server()));
    };
    let goes_on = async {
        tokio::time::sleep(Duration::from_millis(600)).await;
        idle.execute(&insert, &[&1]).await.expect("a row");
    };
    tokio::join!(waits, changes, goes_on);
    assert_eq!(ask(&idle, PORT).await, b.port.to_string());
    assert_eq!(ask(&idle, "SELECT string_agg(n::text, ' ' ORDER BY n) FROM t").await, "1 3");
}

/// Standbys serve reads, and no client sees an older state than it has already seen.
#[tokio::test(flavor = "multi_thread")]
async fn standbys_read_what_a_client_has_written() {
    let a = Postgres::primary();
    let b = a.standby();
    let port = free();
    let (way, _) = shares(&a, |settings| settings.clusters[0].auto = Some(port));
    let standbys = vec![follows(b.server())];
    way.tell(Cluster { standbys, ..led_by(1, &a.server()) });
    let client = enter(port).await;
    client
        .batch_execute(
            "CREATE TABLE t (n int); CREATE SEQUENCE s; \
             CREATE VIEW place AS SELECT current_setting('port') AS port; \
             CREATE VIEW next AS SELECT nextval('s')::text AS n",
        )
        .await
        .expect("tables");
    let (at_a, at_b) = (a.port.to_string(), b.port.to_string());
    let place = client.prepare("SELECT port, (SELECT max(n) FROM t) FROM place").await;
    let place = place.expect("a statement");
    let insert = client.prepare("INSERT INTO t VALUES ($1)").await.expect("a statement");
    let read = async || {
        let row = client.query_one(&place, &[]).await.expect("a row");
        (row.get::<_, String>(0), row.get::<_, Option<i32>>(1))
    };
    let (mut read_by_standby, begun) = (0, tokio::time::Instant::now());
    for n in 0.. {
        if n >= 100 && read_by_standby > 100 {
            break;
        }
        assert!(begun.elapsed() < SOON, "the standby has read {read_by_standby} times");
        client.execute(&insert, &[&n]).await.expect("a row");
        for _ in 0..12 {
            let (port, last) = read().await;
            assert_eq!(last, Some(n), "{port}");
            read_by_standby += usize::from(port == at_b);
        }
    }

    // A standby with paused replay serves only clients that have seen nothing newer.
    let other = b.superuser().await;
    other.batch_execute("SELECT pg_wal_replay_pause()").await.expect("it stands still");
    client.execute(&insert, &[&i32::MAX]).await.expect("a row");
    for _ in 0..50 {
        assert_eq!(read().await, (at_a.clone(), Some(i32::MAX)));
    }
    let fresh = enter(port).await;
    let row = fresh.query_one("SELECT port FROM place", &[]).await.expect("a row");
    assert_eq!(row.get::<_, String>(0), at_b);
    other.batch_execute("SELECT pg_wal_replay_resume()").await.expect("it goes on");
    let again = async { while read().await.0 != at_b {} };
    tokio::time::timeout(SOON, again).await.expect("the standby reads again");

    // The primary runs statements that only look like reads, and those that the client routes
    // there.
    assert_eq!(ask(&fresh, "SELECT n FROM next").await, "1");
    // The client has used the primary, so a standby serves it again only after catching up.
    let transaction = async || {
        fresh.batch_execute("BEGIN READ ONLY").await.expect("a transaction");
        // The whole transaction runs on one server.
        let port = ask(&fresh, PORT).await;
        fresh.batch_execute("COMMIT").await.expect("an end");
        port
    };
    let again = async { while transaction().await != at_b {} };
    tokio::time::timeout(SOON, again).await.expect("a standby reads it");
    fresh.batch_execute("SET quorate.route = 'primary'").await.expect("a wish");
    assert_eq!(ask(&fresh, "SELECT port FROM place").await, at_a);
    b.stop();
    client.batch_execute("SELECT 1").await.expect("the primary reads for it");
}

/// Session state must not leak between clients, however it was set.
#[tokio::test(flavor = "multi_thread")]
async fn nobody_gets_what_is_of_another_client() {
    let a = Postgres::primary();
    let (_way, port) = shares(&a, |settings| settings.pool_size = 1);
    let (one, two) = (enter(port).await, enter(port).await);
    one.batch_execute(
        "CREATE TABLE t (id serial, n int); \
         CREATE FUNCTION enter(text) RETURNS text LANGUAGE sql AS \
         $$SELECT set_config('app.' || 'tenant', $1, false)$$",
    )
    .await
    .expect("a function");
    // PostgreSQL does not list custom settings.
    assert_eq!(ask(&one, "SELECT enter('42')").await, "42");
    let hidden = "SELECT coalesce(current_setting('app.tenant', true), '')";
    assert_eq!(ask(&two, hidden).await, "");

    let asked = two.simple_query("SELECT lastval()").await.unwrap_err();
    assert_eq!(told(&asked).0, "55000");
    two.batch_execute("BEGIN; INSERT INTO t (n) VALUES (1)").await.expect("a row");
    assert_eq!(ask(&two, "SELECT lastval()::text").await, "1");
    two.batch_execute("COMMIT").await.expect("an end");

    // After a table changes, a newly prepared statement gets the new columns.
    let old = one.prepare("SELECT * FROM t").await.expect("a statement");
    assert_eq!(one.query(&old, &[]).await.expect("a row")[0].len(), 2);
    two.batch_execute("ALTER TABLE t ADD more int").await.expect("a column");
    let error = one.query(&old, &[]).await.unwrap_err();
    assert_eq!(told(&error).0, "0A000", "{error:?}");
    let new = one.prepare("SELECT * FROM t").await.expect("a statement");
    assert_eq!(one.query(&new, &[]).await.expect("a row")[0].len(), 3);
    // A statement whose table was dropped can still be deallocated by name.
    one.batch_execute("DROP TABLE t; PREPARE x AS SELECT 1; DEALLOCATE x").await.expect("an end");
    one.batch_execute("DEALLOCATE ALL").await.expect("nothing is left");
    let again = one.prepare("SELECT 'x'").await.expect("a statement");
    assert_eq!(one.query_one(&again, &[]).await.expect("a row").get::<_, String>(0), "x");
}
