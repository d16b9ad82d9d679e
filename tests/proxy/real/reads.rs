//! Tests of read/write splitting and read-your-writes consistency.

use super::*;

/// Starts a primary with tables, its standby, and a proxy with the `auto` port.
async fn start_with_standby(
    consistency: Consistency,
) -> (Postgres, Postgres, TestProxy, SocketAddr) {
    let a = Postgres::primary();
    let tables = "CREATE TABLE t (n int); CREATE SEQUENCE s; CREATE UNLOGGED TABLE unlogged (n int); \
                  INSERT INTO t VALUES (0); INSERT INTO unlogged VALUES (0); \
                  CREATE FUNCTION put() RETURNS int LANGUAGE sql AS 'INSERT INTO unlogged VALUES (1) RETURNING n'; \
                  CREATE VIEW puts AS SELECT put() AS n; CREATE VIEW next AS SELECT nextval('s') AS n; \
                  CREATE VIEW locks AS SELECT n FROM t FOR UPDATE; \
                  CREATE VIEW place AS SELECT current_setting('port') AS port";
    quorate_servers::proxied_postgres::psql(a.port, "", tables).expect("create the tables");
    let (b, auto) = (a.standby(), free_address());
    let proxy = TestProxy::start(|settings| {
        let cluster = &mut settings.clusters[0];
        (cluster.auto, cluster.consistency) = (Some(auto), consistency);
        cluster.verifiers = Some(a.verifier_source());
    });
    proxy.set_routes(ClusterRoutes {
        standbys: vec![standby_route(b.endpoint())],
        ..routes_with_primary(1, &a.endpoint())
    });
    (a, b, proxy, auto)
}

#[tokio::test(flavor = "multi_thread")]
async fn user_reads_its_writes_across_ports() {
    let (a, b, proxy, auto) = start_with_standby(Consistency::User).await;
    let (dedicated, pooled, pinned) =
        (connect_app(proxy.rw).await, connect_app(auto).await, connect_app(auto).await);
    pinned.batch_execute("CREATE TEMP TABLE mine (n int)").await.expect("create a temporary table");
    let (readers, replay) =
        ([connect_app(proxy.ro).await, connect_app(auto).await], b.superuser().await);
    let last = "SELECT port || ' ' || (SELECT max(n) FROM t) FROM place";
    let superuser = a.superuser().await;
    let mut n = 0;
    for reader in &readers {
        for writer in [Some(&dedicated), Some(&pooled), Some(&pinned), None] {
            until("the standby serves reads", async || {
                flush_wal(&superuser).await;
                query_value(reader, last).await == format!("{} {n}", b.port)
            })
            .await;
            replay.batch_execute("SELECT pg_wal_replay_pause()").await.expect("pause WAL replay");
            n += 1;
            let insert = format!("INSERT INTO t VALUES ({n})");
            match writer {
                Some(writer) => writer.batch_execute(&insert).await.expect("insert a row"),
                // Another driver, whose sessions start with different settings.
                None => {
                    _ = quorate_servers::proxied_postgres::psql(
                        auto.port(),
                        "options=-cwork_mem=1MB",
                        &insert,
                    )
                    .expect("insert a row")
                }
            }
            for _ in 0..20 {
                assert_eq!(query_value(reader, last).await, format!("{} {n}", a.port));
            }
            replay.batch_execute("SELECT pg_wal_replay_resume()").await.expect("resume WAL replay");
        }
    }
    let wrote = readers[0].batch_execute("INSERT INTO t VALUES (99)").await;
    assert_eq!(
        db_error(&wrote.unwrap_err()).0,
        "25006",
        "the read-only port must reject writes even on the primary"
    );

    eprintln!("-- a session that is pinned to a standby waits for its replay");
    let [stays, reader] = &readers;
    let at_standby = async |reader| {
        let there = async || {
            flush_wal(&superuser).await;
            query_value(reader, last).await.starts_with(&b.port.to_string())
        };
        until("the standby serves reads", there).await;
    };
    at_standby(stays).await;
    stays.batch_execute("SELECT pg_advisory_lock(1)").await.expect("take the lock");
    let late = "ALTER SYSTEM SET recovery_min_apply_delay = 300";
    for sql in [late, "SELECT pg_reload_conf()"] {
        replay.batch_execute(sql).await.expect("set the replay delay");
    }
    for n in 100..103 {
        dedicated
            .batch_execute(&format!("INSERT INTO t VALUES ({n})"))
            .await
            .expect("insert a row");
        assert!(query_value(stays, last).await.ends_with(&format!(" {n}")));
    }
    // The session does not wait for uncommitted writes, which may not reach the standby.
    dedicated.batch_execute("BEGIN; INSERT INTO t VALUES (103)").await.expect("insert a row");
    assert!(query_value(stays, last).await.ends_with(" 102"));
    dedicated.batch_execute("COMMIT").await.expect("commit the transaction");

    eprintln!("-- reads also see writes made through the proxy that a reload starts");
    at_standby(reader).await;
    let next = TestProxy::start_on((free_address(), proxy.ro), true, |_| {});
    next.set_routes(routes_with_primary(1, &a.endpoint()));
    connect_app(next.rw)
        .await
        .batch_execute("INSERT INTO t VALUES (200)")
        .await
        .expect("insert a row");
    assert!(query_value(reader, last).await.ends_with(" 200"));
    next.inner.shutdown().await;
    at_standby(reader).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_read_of_objects_that_the_standby_lacks_runs_on_the_primary() {
    let (a, b, _proxy, auto) = start_with_standby(Consistency::Session).await;
    let (reader, superuser) = (connect_app(auto).await, a.superuser().await);
    let on_standby =
        async || query_value(&reader, "SELECT port FROM place").await == b.port.to_string();
    until("the standby serves reads", async || {
        flush_wal(&superuser).await;
        on_standby().await
    })
    .await;
    b.superuser().await.batch_execute("SELECT pg_wal_replay_pause()").await.expect("pause replay");
    let ddl = "CREATE TABLE late AS SELECT 'row' AS v; ALTER TABLE t ADD c text DEFAULT 'column'";
    quorate_servers::proxied_postgres::psql(a.port, "", ddl).expect(ddl);
    assert!(on_standby().await);
    assert_eq!(query_value(&reader, "SELECT v FROM late").await, "row");
    assert_eq!(query_value(&reader, "SELECT c FROM t").await, "column");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_view_that_has_just_been_replaced_is_read_on_the_primary() {
    let (a, b, _proxy, auto) = start_with_standby(Consistency::Session).await;
    if !a.enable_pool_library() {
        quorate_testkit::skip!("the server library is not installed; run `make pool-library`");
    }
    let admin = a.superuser().await;
    let replace = async |source: &str| {
        let sql = format!(
            "CREATE OR REPLACE VIEW place AS SELECT current_setting('port') AS port FROM {source}"
        );
        admin.batch_execute(&sql).await.expect(&sql);
        until_replayed(&a, &b).await;
    };
    for source in
        ["s", "pg_try_advisory_lock_shared(1)", "pg_stat_bgwriter WHERE buffers_alloc >= 0"]
    {
        replace("t").await;
        let client = connect_app(auto).await;
        until("the standby serves reads", async || {
            flush_wal(&admin).await;
            query_value(&client, "TABLE place").await == b.port.to_string()
        })
        .await;
        replace(source).await;
        assert_eq!(query_value(&client, "TABLE place").await, a.port.to_string(), "{source}");
    }
}

/// A real standby decides on statements classified as reads: each either succeeds there, or fails
/// without effect and runs once on the primary.
#[tokio::test(flavor = "multi_thread")]
async fn every_statement_works_and_has_its_effect_once() {
    let (a, b, _proxy, auto) = start_with_standby(Consistency::Session).await;
    let primary = a.superuser().await;
    let effects =
        "SELECT (count(*) + (SELECT last_value + is_called::int FROM s))::text FROM unlogged";
    let effects =
        async || query_value(&primary, effects).await.parse::<i32>().expect("parse the number");
    // The source to read from, whether a standby can serve it, and the number of changes it makes.
    for (source, reads, changes) in [
        ("t", true, 0),
        ("(VALUES (1)) AS v", true, 0),
        ("(SELECT count(*), max(n) FROM t) AS v", true, 0),
        ("(SELECT n FROM unlogged LIMIT 1) AS v", false, 0),
        ("(SELECT n FROM t FOR SHARE) AS v", false, 0),
        ("locks", false, 0),
        ("next", false, 1),
        ("puts", false, 1),
        ("put()", false, 1),
        ("\"nextval\" /* of */ ('s')", false, 1),
    ] {
        for sql in [
            format!("SELECT port, * FROM place, {source}"),
            format!(
                "-- a read?\nwith x as materialized (select * from {source}) select port from place, x;"
            ),
        ] {
            for is_simple in [false, true] {
                let (before, started) = (effects().await, tokio::time::Instant::now());
                let port = loop {
                    // A new client has seen nothing, so any standby qualifies.
                    let client = connect_app(auto).await;
                    let port = if is_simple {
                        let answers = client.simple_query(&sql).await.expect(&sql);
                        let first = answers.iter().find_map(|answer| match answer {
                            tokio_postgres::SimpleQueryMessage::Row(row) => row.get(0),
                            _ => None,
                        });
                        first.expect("the query returns a row").to_owned()
                    } else {
                        query_value(&client, &sql).await
                    };
                    // A read falls back to the primary if the standby is slow to accept a
                    // connection.
                    if !reads || port == b.port.to_string() || started.elapsed() > TEST_TIMEOUT {
                        break port;
                    }
                };
                assert_eq!(port, if reads { b.port } else { a.port }.to_string(), "{sql}");
                assert_eq!(effects().await - before, changes, "{sql}");
            }
        }
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn primary_only_state_is_read_on_the_primary() {
    use crate::pool_fixture::value_or_sqlstate;
    let (a, b, _proxy, auto) = start_with_standby(Consistency::Session).await;
    let holder = connect_app(SocketAddr::from(([127, 0, 0, 1], a.port))).await;
    let views = "SELECT pg_advisory_lock(9), nextval('s'); \
        CREATE VIEW senders AS SELECT count(*) FROM pg_stat_replication; \
        CREATE VIEW nested AS TABLE senders; \
        CREATE VIEW locked AS SELECT pg_try_advisory_xact_lock(9); \
        CREATE TABLE guarded AS SELECT 1 AS n; \
        ALTER TABLE guarded ENABLE ROW LEVEL SECURITY, FORCE ROW LEVEL SECURITY; \
        CREATE POLICY p ON guarded USING (pg_try_advisory_xact_lock(9))";
    holder.batch_execute(views).await.expect("create the views");
    let standby = b.superuser().await;
    until("the standby has replayed the schema changes", async || {
        value_or_sqlstate(&standby, "SELECT count(*) FROM pg_policy").await == "1"
    })
    .await;
    let read_only = ["BEGIN READ ONLY", "TABLE place"];
    for (before, query, expected) in [
        (&[][..], "SELECT last_value FROM s", "1"),
        (&[], "TABLE nested", "1"),
        (&[], "TABLE locked", "f"),
        (&[], "SELECT count(*) FROM guarded", "0"),
        (&read_only, "SELECT pg_try_advisory_xact_lock(9)", "f"),
        (&read_only, "TABLE locked", "f"),
        (&read_only, "SELECT last_value FROM s", "1"),
        (&read_only, "SELECT n FROM unlogged", "0"),
        (&read_only, "NOTIFY news", ""),
        (&read_only, "INSERT INTO t VALUES (1)", "25006"),
        (&["BEGIN READ ONLY"], "SET TRANSACTION ISOLATION LEVEL SERIALIZABLE", ""),
        (&["BEGIN READ ONLY", "SELECT 1 / 0"], "SELECT nextval('s')", "25P02"),
        (
            &["BEGIN READ ONLY", "SELECT pg_advisory_lock(8)", "COMMIT"],
            "DELETE FROM t WHERE false",
            "",
        ),
        (
            &["PREPARE p AS SELECT 'today'::date", "SELECT setseed(0)", "TABLE t"],
            "DELETE FROM t WHERE false",
            "",
        ),
        (&["BEGIN /* not read only */", "SELECT 1"], "DELETE FROM t WHERE false", ""),
        (
            &["SET default_transaction_isolation = serializable", "SET work_mem = '3MB'"],
            "TABLE t",
            "0",
        ),
    ] {
        let started = tokio::time::Instant::now();
        let client = 'connect: loop {
            let client = connect_app(auto).await;
            for sql in before {
                let answered = value_or_sqlstate(&client, sql).await;
                // A read falls back to the primary if the standby is slow to accept a connection.
                if *sql == "TABLE place" && answered != b.port.to_string() {
                    assert!(
                        started.elapsed() < TEST_TIMEOUT,
                        "the transaction never begins on the standby"
                    );
                    continue 'connect;
                }
            }
            break client;
        };
        assert_eq!(value_or_sqlstate(&client, query).await, expected, "{before:?} {query}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_sequence_with_a_name_in_shift_jis_is_read_on_the_primary() {
    let (a, _b, _proxy, auto) = start_with_standby(Consistency::Session).await;
    let owner = connect_app(SocketAddr::from(([127, 0, 0, 1], a.port))).await;
    owner.batch_execute("CREATE SEQUENCE ア; SELECT nextval('ア')").await.expect("a sequence");
    let mut client = crate::sessions::RawClient::connect(auto).await;
    assert_eq!(client.exchange(&[(b'Q', b"SET client_encoding = SJIS\0")]).await, "");
    for _ in 0..20 {
        client.send(&[(b'Q', b"SELECT FROM \x83\x41 WHERE last_value = 1\0")]).await;
        assert!(client.replies_until(b'Z').await.contains('D'), "a standby's value is ahead");
        tokio::time::sleep(Duration::from_millis(50)).await;
    }
}

/// PostgreSQL 13 must be asked whether it is a standby.
#[tokio::test(flavor = "multi_thread")]
async fn a_serializable_client_logs_in_to_a_standby() {
    let (_a, _b, proxy, _) = start_with_standby(Consistency::Session).await;
    let options = "-c default_transaction_isolation=serializable";
    let client = crate::settings::connect_with(proxy.ro, options).await;
    let read = "BEGIN ISOLATION LEVEL REPEATABLE READ; SELECT pg_is_in_recovery()";
    assert_eq!(crate::pool_fixture::value_or_sqlstate(&client, read).await, "t");
}
