//! State that a statement's text does not show. A session behaves like a direct one, or ends.

use super::*;
use crate::pool_fixture::{PoolFixture, primary_with_library, value_or_sqlstate};
use crate::sessions::RawClient;
use crate::settings::{connect_with, run, share_a_backend, switch_over};

const READ: &str = "SELECT coalesce(current_setting('app.' || 'k', true), 'unset')";
const ENTER: &str = "CREATE FUNCTION enter() RETURNS text LANGUAGE sql AS \
    $$SELECT set_config('app.k', '1', false)$$";
const LOCKING_TRIGGER: &str = "CREATE TABLE jobs (n int); \
    CREATE FUNCTION take() RETURNS trigger LANGUAGE plpgsql AS \
      'BEGIN PERFORM pg_advisory_lock_shared(1); RETURN NULL; END'; \
    CREATE TRIGGER take AFTER INSERT ON jobs EXECUTE FUNCTION take(); \
    CREATE VIEW takes AS SELECT pg_try_advisory_lock_shared(1)";

async fn direct(pooled: &PoolFixture) -> Client {
    connect_app(([127, 0, 0, 1], pooled.primary.port).into()).await
}

async fn assert_ends(client: &Client, what: &str) {
    until(what, async || client.batch_execute("SELECT").await.is_err() && client.is_closed()).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn settings_with_hidden_names_survive_a_handoff() {
    let schema = "CREATE TABLE rules AS SELECT $$set_config('app.k', '1', false)$$ AS rule; \
        CREATE FUNCTION apply() RETURNS void LANGUAGE plpgsql AS \
          $$DECLARE r text; BEGIN SELECT rule INTO r FROM rules; EXECUTE 'SELECT ' || r; END$$; \
        CREATE FUNCTION eval(r text) RETURNS void LANGUAGE plpgsql AS \
          $$BEGIN EXECUTE 'SELECT ' || r; END$$; \
        CREATE FUNCTION host() RETURNS text LANGUAGE sql AS 'TABLE rules'; \
        CREATE FUNCTION indirect() RETURNS void LANGUAGE plpgsql AS \
          $$BEGIN EXECUTE 'SELECT ' || host(); END$$";
    let pooled = PoolFixture::start(schema, |_| {}).await;
    pooled.administer("CREATE EXTENSION pg_trgm").await;
    let local = "SELECT set_config('app.' || 'k', '1', true)";
    let other = pooled.client(local).await;
    let mut differences = Vec::new();
    for (ddl, change, read) in [
        ("", "SELECT set_config('app.' || 'j', '1', true)", READ),
        ("", "SELECT apply()", READ),
        ("", "SELECT eval(rule) FROM rules", READ),
        ("", "SELECT indirect()", READ),
        ("", "SELECT set_limit(0.5)", "SELECT show_limit()"),
        (ENTER, "SELECT enter(); DROP FUNCTION enter", READ),
    ] {
        let mut values = Vec::new();
        for client in [direct(&pooled).await, connect_app(pooled.port).await] {
            run(&other, ddl).await;
            for sql in ["SELECT", change, "SELECT"] {
                run(&client, sql).await;
                run(&other, local).await;
            }
            values.push(value_or_sqlstate(&client, read).await);
        }
        differences.extend((values[0] != values[1]).then_some((change, values)));
    }
    assert!(differences.is_empty(), "{differences:?}");
}

#[tokio::test(flavor = "multi_thread")]
async fn state_from_code_that_no_scan_has_seen_is_not_lost() {
    let harmless = "CREATE OR REPLACE FUNCTION enter() RETURNS text LANGUAGE sql AS 'SELECT NULL'";
    let replace = ENTER.replace("CREATE", "CREATE OR REPLACE");
    let view = "CREATE VIEW v AS SELECT set_config('app.k', '1', false); GRANT ALL ON v TO app";
    let primary = Postgres::primary();
    // PostgreSQL 13 and 14 keep only the dead index entries that follow a live one.
    let schema = if primary.major() < 15 { "CREATE TABLE oldest ()" } else { "" };
    let pooled = PoolFixture::start_on(primary, schema, |_| {}).await;
    let _keeps_scans = pooled.client("SELECT").await;
    for (epoch, (create, change, remove)) in (1..).zip([
        (ENTER, "SELECT enter()", "DROP FUNCTION enter"),
        (&replace, "SELECT enter()", harmless),
        (view, "SAVEPOINT s; TABLE v; COMMIT AND CHAIN", "DROP VIEW v"),
    ]) {
        let clients = [connect_app(pooled.port).await, connect_app(pooled.proxy.rw).await];
        for client in &clients {
            run(client, "BEGIN").await;
        }
        pooled.administer(create).await;
        for client in &clients {
            run(client, change).await;
        }
        pooled.administer(remove).await;
        for client in &clients {
            run(client, "COMMIT").await;
        }
        pooled.interpose().await;
        assert_eq!(value_or_sqlstate(&clients[0], READ).await, "1", "{remove}");
        switch_over(&pooled, epoch).await;
        assert_ends(&clients[1], remove).await;
    }

    eprintln!("-- ordinary DDL terminates no session");
    let client = connect_app(pooled.proxy.rw).await;
    run(&client, "CREATE TEMP VIEW v AS SELECT enter(); DROP VIEW v; CREATE TABLE t (n serial)")
        .await;
    pooled.administer(harmless).await;
    pooled.administer(&format!("BEGIN; {}", harmless.replace("enter", "other"))).await;
    pooled.client("RESET work_mem").await;
    pooled.interpose().await;
    pooled.administer("COMMIT").await;
    run(&client, "SELECT enter(), other()").await;
    switch_over(&pooled, 4).await;
    run(&client, "SELECT").await;
}

#[tokio::test(flavor = "multi_thread")]
async fn state_from_code_that_only_a_lagging_standby_still_has_is_not_lost() {
    let pooled = PoolFixture::start("", |_| {}).await;
    let view = "CREATE VIEW v AS SELECT set_config('app.k', '1', false); GRANT ALL ON v TO app";
    pooled.administer(view).await;
    let standby = pooled.primary.standby();
    run(&standby.superuser().await, "SELECT pg_wal_replay_pause()").await;
    let _keeps_scans = pooled.client("TABLE v").await;
    pooled.interpose().await;
    pooled.administer("DROP VIEW v").await;
    pooled.client("RESET work_mem").await;
    pooled.interpose().await;

    let routes = routes_with_primary(1, &pooled.primary.endpoint());
    let standbys = vec![standby_route(standby.endpoint())];
    pooled.proxy.set_routes(ClusterRoutes { standbys, ..routes.clone() });
    let reader = connect_app(pooled.proxy.ro).await;
    run(&reader, "TABLE v").await;
    standby.stop();
    pooled.proxy.set_routes(routes);
    if let Ok(row) = reader.query_one(READ, &[]).await {
        assert_eq!(row.get::<_, &str>(0), "1");
    }
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "waits a minute; run by make test-slow"]
async fn the_background_scan_remembers_dropped_code() {
    let pooled = PoolFixture::start("", |_| {}).await;
    let client = connect_app(pooled.proxy.rw).await;
    pooled.administer(ENTER).await;
    run(&client, "SELECT enter()").await;
    tokio::time::sleep(Duration::from_secs(65)).await;
    pooled.until_backends(1, "true").await;
    pooled.administer("DROP FUNCTION enter").await;
    switch_over(&pooled, 1).await;
    assert_eq!(value_or_sqlstate(&client, READ).await, "1");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_session_that_calls_unknown_compiled_code_is_pinned() {
    call_compiled_code("").await;
}

#[tokio::test(flavor = "multi_thread")]
async fn compiled_code_is_found_with_quoted_identifiers_and_without_pg_proc() {
    call_compiled_code(
        "REVOKE SELECT ON pg_proc FROM PUBLIC; ALTER ROLE app SET quote_all_identifiers = on",
    )
    .await;
}

async fn call_compiled_code(setup: &str) {
    let pooled = PoolFixture::start("", |_| {}).await;
    pooled.administer(setup).await;
    let function =
        "CREATE FUNCTION tune(real) RETURNS real LANGUAGE c AS '$libdir/pg_trgm', 'set_limit'";
    pooled.administer(function).await;
    for client in [direct(&pooled).await, connect_app(pooled.port).await] {
        for sql in ["SELECT", "SELECT tune(0.5)"] {
            run(&client, sql).await;
            pooled.interpose().await;
        }
        assert_eq!(value_or_sqlstate(&client, "SHOW pg_trgm.similarity_threshold").await, "0.5");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_setting_at_the_end_of_a_long_query_migrates() {
    let pooled = PoolFixture::start("", |_| {}).await;
    let client = connect_app(pooled.proxy.rw).await;
    run(&client, &format!("SELECT length('{}'); SET app.k = 1", "x".repeat(200_000))).await;
    switch_over(&pooled, 1).await;
    assert_eq!(value_or_sqlstate(&client, READ).await, "1");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_session_does_not_outlive_a_lock_from_stored_code() {
    let pooled = PoolFixture::start(LOCKING_TRIGGER, |settings| settings.pool_size = 3).await;
    for (epoch, port) in [(1, pooled.port), (2, pooled.proxy.rw), (3, pooled.proxy.rw)] {
        let mut clients = Vec::new();
        for _ in 0..3 {
            clients.push(connect_app(port).await);
        }
        let statements = ["TABLE jobs", "INSERT INTO jobs VALUES (1)", "TABLE takes"];
        for (client, sql) in clients.iter().zip(statements) {
            run(client, sql).await;
        }
        match epoch {
            3 => switch_over(&pooled, epoch).await,
            _ => {
                pooled.proxy.set_routes(routes_with_primary(epoch + 1, &pooled.primary.endpoint()))
            }
        }
        for holder in &clients[1..] {
            assert_ends(holder, &format!("the session ends with epoch {epoch}")).await;
        }
        run(&clients[0], "TABLE jobs").await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_replication_origin_from_stored_code_stays_with_its_client() {
    // PostgreSQL 13 lets only a superuser use origins.
    let objects = "SELECT pg_replication_origin_create('o'); ALTER ROLE app SUPERUSER; \
        CREATE FUNCTION replay() RETURNS void LANGUAGE plpgsql AS \
          $$BEGIN PERFORM pg_replication_origin_session_setup('o'); END$$; \
        CREATE VIEW replays AS SELECT pg_replication_origin_session_setup('o')::text";
    let is_setup = "SELECT pg_replication_origin_session_is_setup()";
    for primary in [Some(Postgres::primary()), primary_with_library()].into_iter().flatten() {
        let pooled = PoolFixture::start_on(primary, "", |_| {}).await;
        pooled.administer(objects).await;
        let is_released = async || {
            let take = "SELECT pg_replication_origin_session_setup('o'), \
                pg_replication_origin_session_reset()";
            pooled.admin.batch_execute(take).await.is_ok()
        };
        for (epoch, sql) in (1..).zip(["SELECT replay()", "TABLE replays"]) {
            let (other, client) = (pooled.client("SELECT").await, pooled.client(sql).await);
            assert_eq!(value_or_sqlstate(&other, is_setup).await, "f", "{sql}");
            assert_eq!(value_or_sqlstate(&client, is_setup).await, "t", "{sql}");
            drop(client);
            until("the origin is released", is_released).await;

            drop(pooled.client(sql).await);
            assert_eq!(value_or_sqlstate(&other, is_setup).await, "f", "{sql}, client has left");
            until("the origin is released", is_released).await;

            let dedicated = connect_app(pooled.proxy.rw).await;
            run(&dedicated, sql).await;
            switch_over(&pooled, epoch).await;
            assert_ends(&dedicated, sql).await;
            until("the origin is released", is_released).await;
        }
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_privileged_setting_from_stored_code_is_not_lost() {
    let pooled = PoolFixture::start("", |_| {}).await;
    let function = "CREATE FUNCTION begin_batch() RETURNS void LANGUAGE plpgsql SECURITY DEFINER \
        AS $$BEGIN SET temp_file_limit = '3GB'; END$$";
    pooled.administer(function).await;
    let client = pooled.client("SELECT").await;
    for sql in ["RESET work_mem", "SELECT begin_batch()"] {
        run(&client, sql).await;
        pooled.interpose().await;
    }
    assert_eq!(value_or_sqlstate(&client, "SHOW temp_file_limit").await, "3GB");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_seed_from_stored_code_stays_with_its_client() {
    let schema = "CREATE VIEW seeds AS SELECT setseed(0.5)::text; \
        CREATE FUNCTION seed() RETURNS void LANGUAGE plpgsql AS 'BEGIN PERFORM setseed(0.5); END'";
    let mut primaries = vec![Postgres::primary()];
    if let Some(primary) = primary_with_library() {
        primaries.push(assert_a_seed_from_table_data_pins(primary).await);
    }
    for primary in primaries {
        let pooled = PoolFixture::start_on(primary, schema, |_| {}).await;
        for sql in ["SELECT seed()", "TABLE seeds"] {
            let mut numbers = Vec::new();
            for client in [direct(&pooled).await, pooled.client("SELECT").await] {
                run(&client, sql).await;
                pooled.interpose().await;
                numbers.push(value_or_sqlstate(&client, "SELECT random()").await);
            }
            assert_eq!(numbers[0], numbers[1], "{sql}");
        }
        assert_only_seeded_sessions_end(&pooled).await;
    }
}

/// No stored code may mention a seed yet, so that only the server library can notice this one.
async fn assert_a_seed_from_table_data_pins(primary: Postgres) -> Postgres {
    let schema = "CREATE TABLE script AS SELECT '' AS line; \
        CREATE FUNCTION replay() RETURNS void LANGUAGE plpgsql AS \
          'BEGIN EXECUTE (SELECT line FROM script); END'";
    let pooled = PoolFixture::start_on(primary, schema, |_| {}).await;
    // PostgreSQL 16 and later reject RESET seed.
    let unseeded =
        if pooled.primary.major() < 16 { "RESET seed; SELECT random()" } else { "SELECT random()" };
    let mut clients = Vec::new();
    for (line, is_seed) in [
        ("SELECT setseed(0.5)", true),
        ("SET LOCAL seed = 0.5", true),
        ("SELECT set_config('seed', '0.5', true)", true),
        (unseeded, false),
    ] {
        pooled.administer(&format!("UPDATE script SET line = $${line}$$")).await;
        let (reference, client) = (direct(&pooled).await, pooled.client("SELECT replay()").await);
        run(&reference, "SELECT replay()").await;
        pooled.interpose().await;
        let expected = value_or_sqlstate(&reference, "SELECT random()").await;
        let found = value_or_sqlstate(&client, "SELECT random()").await;
        assert_eq!(found == expected, is_seed, "{line}");
        clients.push((client, line, is_seed));
    }
    switch_over(&pooled, 1).await;
    for (client, line, is_seed) in clients {
        match is_seed {
            true => assert_ends(&client, line).await,
            false => run(&client, "SELECT").await,
        }
    }
    pooled.administer("DROP FUNCTION replay").await;
    pooled.primary
}

/// No query returns a seed, so it cannot move in a switchover or in a failover.
async fn assert_only_seeded_sessions_end(pooled: &PoolFixture) {
    let objects = "CREATE TABLE plants (seed text); GRANT ALL ON plants TO app; \
        CREATE FUNCTION sow() RETURNS void LANGUAGE sql AS $$UPDATE plants SET seed = 'resetseed'$$";
    pooled.administer(objects).await;
    for epoch in [1, 2] {
        let mut seeded = Vec::new();
        for port in [pooled.port, pooled.proxy.rw] {
            for sql in [
                "SELECT setseed(0.5)",
                "BEGIN; SET LOCAL seed = 0.5; ROLLBACK",
                "SELECT set_config('seed', '0.5', true)",
                "SELECT seed()",
                "TABLE seeds",
            ] {
                let client = connect_app(port).await;
                run(&client, sql).await;
                seeded.push((client, format!("{sql}, {port}, epoch {epoch}")));
            }
        }
        run(&seeded[5].0, "DISCARD ALL").await;
        let other = connect_app(pooled.proxy.rw).await;
        run(&other, "SELECT random(); UPDATE plants SET seed = 'a'").await;
        if epoch == 1 {
            run(&other, "SELECT sow(), 'setseed(1)'").await;
            switch_over(pooled, epoch).await;
        } else {
            pooled.proxy.set_routes(routes_with_primary(epoch + 1, &pooled.primary.endpoint()));
        }
        for (client, what) in &seeded {
            assert_ends(client, what).await;
        }
        run(&other, "SELECT").await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn an_update_of_pg_settings_migrates() {
    let update = "UPDATE pg_catalog.pg_settings SET setting = '3MB' WHERE name = 'work_mem'";
    let schema = format!(
        "CREATE TABLE jobs (); CREATE FUNCTION tune() RETURNS trigger LANGUAGE plpgsql AS \
           $$BEGIN {update}; RETURN NULL; END$$; \
         CREATE TRIGGER tune AFTER INSERT ON jobs EXECUTE FUNCTION tune()"
    );
    let pooled = PoolFixture::start(&schema, |_| {}).await;
    let mut clients = Vec::new();
    for sql in ["INSERT INTO jobs DEFAULT VALUES", &format!("WITH x AS (SELECT) {update}")] {
        clients.push(connect_app(pooled.proxy.rw).await);
        run(&clients[clients.len() - 1], sql).await;
    }
    switch_over(&pooled, 1).await;
    let values = [
        value_or_sqlstate(&clients[0], "SHOW work_mem").await,
        value_or_sqlstate(&clients[1], "SHOW work_mem").await,
    ];
    assert_eq!(values, ["3MB", "3MB"]);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_startup_value_is_not_replaced_silently() {
    let pooled = PoolFixture::start("", |_| {}).await;
    let mut clients = Vec::new();
    for n in 1..=2 {
        clients.push(connect_with(pooled.port, &format!("-c work_mem=1{n}MB -c app.k={n}")).await);
    }
    until("they share a backend", async || share_a_backend(&clients[0], &clients[1]).await).await;
    run(&clients[0], "BEGIN").await;
    let computed = "SELECT set_config('app.k', nullif('a', 'a'), true)";
    assert_eq!(value_or_sqlstate(&clients[0], computed).await, "0A000");
    run(&clients[0], "ROLLBACK").await;
    assert_eq!(value_or_sqlstate(&clients[0], computed).await, "1");

    let bound = "SELECT set_config('app.k', $1, true)";
    run(&clients[1], "BEGIN").await;
    clients[1].execute(bound, &[&"a"]).await.expect("set a value");
    let error = clients[1].execute(bound, &[&None::<&str>]).await.unwrap_err();
    assert_eq!(db_error(&error).0, "0A000");
    run(&clients[1], "ROLLBACK").await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_new_function_does_not_reset_a_startup_value_silently() {
    for primary in [Some(Postgres::primary()), primary_with_library()].into_iter().flatten() {
        let pooled = PoolFixture::start_on(primary, "", |_| {}).await;
        pooled.administer("ALTER ROLE app SET app.k = 0").await;
        let connect = async |n| {
            let options = format!("-c work_mem=1{n}MB -c app.k={n} -c search_path=public,s{n}");
            connect_with(pooled.port, &options).await
        };
        for body in [
            "SET LOCAL work_mem TO DEFAULT",
            "RESET app.k",
            "PERFORM set_config('search_path', NULL, true)",
            "RESET ALL",
        ] {
            let (client, other) = (connect(1).await, connect(2).await);
            until("they share a backend", async || share_a_backend(&client, &other).await).await;
            let has_library = value_or_sqlstate(&client, "SHOW quorate_pool.active").await == "on";
            run(&client, "BEGIN; SELECT set_config('app.k', '3', true); RESET app.k; SELECT").await;
            let function = "CREATE FUNCTION clear() RETURNS void LANGUAGE plpgsql";
            pooled.administer(&format!("{function} AS $$BEGIN {body}; END$$")).await;
            let result =
                value_or_sqlstate(&client, "LOCK pg_am IN ACCESS SHARE MODE; SELECT clear()").await;
            assert_eq!(result, if has_library { "0A000" } else { "" }, "{body}");
            run(&client, "COMMIT").await;
            assert_ends(&client, body).await;
            pooled.administer("DROP FUNCTION clear").await;
        }
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn the_connection_that_polls_lsns_counts_against_the_limits() {
    let auto = free_address();
    let pooled = PoolFixture::start("", |settings| {
        (settings.pool_size, settings.pool.servers_max) = (2, Some(2));
        settings.clusters[0].auto = Some(auto);
    })
    .await;
    let (first, second) = (connect_app(auto).await, connect_app(auto).await);
    until("one connection polls, and the clients share the other", async || {
        share_a_backend(&first, &second).await
            && pooled.backends("query ~ 'pg_current_wal_insert_lsn'").await == 1
            && pooled.backends("true").await == 2
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn stored_code_is_found_by_a_name_in_shift_jis() {
    let pooled = PoolFixture::start("", |_| {}).await;
    let schema = format!("{}; CREATE VIEW 顧客 AS SELECT 表示()", ENTER.replace("enter", "表示"));
    run(&direct(&pooled).await, &schema).await;
    // The second bytes of these characters include `q` and a backslash.
    let statements: [&[u8]; 3] = [
        b"TABLE \x8c\xda\x8b\x71\0",
        b"SELECT \x95\x5c\x8e\xa6()\0",
        b"SELECT E'\x95\x5c' || \x95\x5c\x8e\xa6()\0",
    ];
    for (epoch, sql) in (1..).zip(statements) {
        let mut client = RawClient::connect(pooled.proxy.rw).await;
        let mut query = async |sql: &[u8]| {
            client.send(&[(b'Q', sql)]).await;
            client.replies_until(b'Z').await
        };
        query(b"SET client_encoding = SJIS\0").await;
        let row = query(b"SELECT 1\0").await;
        assert_eq!(query(sql).await, row);
        switch_over(&pooled, epoch).await;
        assert_eq!(query(b"SELECT current_setting('app.k')::int\0").await, row, "epoch {epoch}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_session_does_not_outlive_a_table_that_search_path_made_temporary() {
    let pooled = PoolFixture::start("", |_| {}).await;
    let client = connect_with(pooled.proxy.rw, "-c search_path=pg_temp,public").await;
    run(&client, "SELECT 1 AS n INTO scratch").await;
    switch_over(&pooled, 1).await;
    assert_ends(&client, "the session ends").await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_setting_with_a_name_in_latin1_is_not_lost() {
    let pooled = PoolFixture::start("", |_| {}).await;
    run(&direct(&pooled).await, &ENTER.replace("app.k", "app.größe")).await;
    let read = r"SELECT current_setting(U&'app.gr\00f6\00dfe', true)";
    let (client, dedicated) = (connect_app(pooled.port).await, connect_app(pooled.proxy.rw).await);
    for sql in ["SET client_encoding = LATIN1", "SELECT enter()"] {
        run(&client, sql).await;
        run(&dedicated, sql).await;
    }
    pooled.interpose().await;
    assert_eq!(value_or_sqlstate(&client, read).await, "1");
    switch_over(&pooled, 1).await;
    assert_ends(&dedicated, "the dedicated session ends").await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_value_is_not_altered_by_the_client_encoding() {
    let pooled = PoolFixture::start("", |_| {}).await;
    run(&direct(&pooled).await, &ENTER.replace("'1'", "'¥'")).await;
    let (client, dedicated) = (connect_app(pooled.port).await, connect_app(pooled.proxy.rw).await);
    for sql in ["SET client_encoding = SJIS", "SELECT enter()"] {
        run(&client, sql).await;
        run(&dedicated, sql).await;
    }
    pooled.interpose().await;
    assert_eq!(value_or_sqlstate(&client, "SELECT ascii(current_setting('app.k'))").await, "165");
    switch_over(&pooled, 1).await;
    assert_ends(&dedicated, "the dedicated session ends").await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_session_migrates_only_without_dblink_connections() {
    let pooled = PoolFixture::start("", |_| {}).await;
    let remote =
        format!("'host=127.0.0.1 port={} user=postgres dbname=postgres'", pooled.primary.port);
    let objects = format!(
        "CREATE SCHEMA links; CREATE EXTENSION dblink SCHEMA links; \
         GRANT USAGE ON SCHEMA links TO app; GRANT ALL ON ALL FUNCTIONS IN SCHEMA links TO app; \
         CREATE FUNCTION link() RETURNS void LANGUAGE plpgsql AS \
           $$BEGIN PERFORM links.dblink_connect_u('k', {remote}); END$$; \
         CREATE VIEW opens AS SELECT links.dblink_connect_u('k', {remote}); \
         GRANT ALL ON opens TO app"
    );
    pooled.administer(&objects).await;
    let _keeps_scans = connect_app(pooled.proxy.rw).await;
    let named = format!("SELECT links.dblink_connect_u('k', {remote})");
    let unnamed = format!("SELECT links.dblink_connect_u({remote})");
    let (close, pid) = ("SELECT links.dblink_disconnect('k')", "SELECT pg_backend_pid()");
    for (epoch, is_planned) in [(1, true), (2, false)] {
        let mut sessions = Vec::new();
        for (open, close) in [
            (named.as_str(), close),
            (unnamed.as_str(), "SELECT links.dblink_disconnect()"),
            ("SELECT link()", close),
            ("TABLE opens", close),
        ] {
            let holder = connect_app(pooled.proxy.rw).await;
            let other = connect_app(pooled.proxy.rw).await;
            for (client, sql) in [(&holder, open), (&holder, pid), (&other, open), (&other, close)]
            {
                run(client, sql).await;
            }
            let backend = value_or_sqlstate(&other, pid).await;
            sessions.push((open, backend, holder, other));
        }
        if is_planned {
            switch_over(&pooled, epoch).await;
        } else {
            // The comment shows that the state is being read. The next statement waits for that.
            pooled.until_backends(2 * sessions.len(), &format!("query = '-- {pid}'")).await;
            for (_, _, holder, other) in &sessions {
                run(holder, "SELECT").await;
                run(other, "SELECT").await;
            }
            pooled.proxy.set_routes(routes_with_primary(epoch + 1, &pooled.primary.endpoint()));
        }
        for (open, backend, holder, other) in sessions {
            assert_ends(&holder, open).await;
            until(open, async || value_or_sqlstate(&other, pid).await != backend).await;
            run(&other, "SELECT").await;
        }
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_reader_keeps_state_from_code_dropped_before_the_first_scan() {
    let pooled = PoolFixture::start(ENTER, |_| {}).await;
    let standbys = [pooled.primary.standby(), pooled.primary.standby()];
    let _writer = connect_app(pooled.proxy.rw).await;
    let reader = connect_reader(&pooled, &standbys[0]).await;
    assert_reader_stays(&pooled, &standbys, &reader).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_reader_keeps_state_from_short_lived_code_in_a_database_without_writers() {
    let pooled = PoolFixture::start("", |_| {}).await;
    let standbys = [pooled.primary.standby(), pooled.primary.standby()];
    let scans = "SELECT pg_stat_get_numscans('pg_policy'::regclass)::text";
    let before = query_value(&pooled.admin, scans).await;
    let reader = connect_reader(&pooled, &standbys[0]).await;
    until("the primary is scanned", async || query_value(&pooled.admin, scans).await != before)
        .await;
    pooled.administer(ENTER).await;
    until_replayed(&pooled.primary, &standbys[0]).await;
    assert_reader_stays(&pooled, &standbys, &reader).await;
}

fn routes_with_standbys(pooled: &PoolFixture, standbys: &[Postgres]) -> ClusterRoutes {
    let standbys = standbys.iter().map(|standby| standby_route(standby.endpoint())).collect();
    ClusterRoutes { standbys, ..routes_with_primary(1, &pooled.primary.endpoint()) }
}

async fn connect_reader(pooled: &PoolFixture, standby: &Postgres) -> Client {
    pooled.proxy.set_routes(routes_with_standbys(pooled, std::slice::from_ref(standby)));
    let reader = connect_app(pooled.proxy.ro).await;
    assert_eq!(value_or_sqlstate(&reader, PORT_QUERY).await, standby.port.to_string());
    reader
}

/// Has a reader on the first standby call `enter`, which is then dropped, and drains that standby.
async fn assert_reader_stays(pooled: &PoolFixture, standbys: &[Postgres], reader: &Client) {
    run(reader, "SELECT enter()").await;
    pooled.administer("DROP FUNCTION enter").await;
    for standby in standbys {
        until_replayed(&pooled.primary, standby).await;
    }
    let departing = vec![standbys[0].endpoint().address];
    let drained = ClusterRoutes { departing, ..routes_with_standbys(pooled, standbys) };
    pooled.proxy.set_routes(drained.clone());
    assert_eq!(value_or_sqlstate(reader, READ).await, "1");

    let (later, next) = (connect_reader(pooled, &standbys[0]).await, standbys[1].port.to_string());
    pooled.proxy.set_routes(drained);
    until("a later session moves", async || value_or_sqlstate(&later, PORT_QUERY).await == next)
        .await;
    pooled.proxy.set_routes(routes_with_standbys(pooled, &standbys[1..]));
    standbys[0].stop();
    assert_ends(reader, "the session ends with its standby").await;
}

#[tokio::test(flavor = "multi_thread")]
async fn state_from_a_function_renamed_before_the_first_scan_is_not_lost() {
    let pooled = PoolFixture::start(ENTER, |_| {}).await;
    let client = connect_app(pooled.proxy.rw).await;
    run(&client, "SELECT enter()").await;
    pooled.administer("ALTER FUNCTION enter RENAME TO entered").await;
    switch_over(&pooled, 1).await;
    assert_ends(&client, "the session ends").await;
}
