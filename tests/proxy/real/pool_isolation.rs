//! Tests that session state stays with its client, however it was created.

use quorate_pgwire::protocol::{frontend, target};

use super::*;
use crate::pool_fixture::{PoolFixture, primary_with_library, value_or_sqlstate};

const HIDDEN: &str = "CREATE TABLE run (); CREATE SEQUENCE s; \
    CREATE FUNCTION run() RETURNS trigger LANGUAGE plpgsql AS 'BEGIN RETURN NULL; END'; \
    CREATE TRIGGER run BEFORE INSERT ON run FOR EACH ROW EXECUTE FUNCTION run()";

/// Returns a statement that runs `command` without showing it. A trigger that took the command
/// from the row would pin the session, whatever the command does.
async fn hidden(pooled: &PoolFixture, command: &str) -> &'static str {
    let function = "CREATE OR REPLACE FUNCTION run() RETURNS trigger LANGUAGE plpgsql";
    let body = format!("BEGIN EXECUTE $c${command}$c$; RETURN NULL; END");
    pooled.administer(&format!("{function} AS $f${body}$f$")).await;
    "INSERT INTO run DEFAULT VALUES"
}

#[tokio::test(flavor = "multi_thread")]
async fn state_set_by_a_trigger_stays_with_its_client() {
    let policy = "CREATE TABLE docs (tenant text); INSERT INTO docs VALUES ('a'); \
        ALTER TABLE docs ENABLE ROW LEVEL SECURITY, FORCE ROW LEVEL SECURITY; \
        CREATE POLICY own ON docs USING (tenant = current_setting('app.tenant', true))";
    let pooled = PoolFixture::start(&format!("{HIDDEN}; {policy}"), |_| {}).await;
    pooled.administer("CREATE ROLE reader; GRANT reader TO app; CREATE EXTENSION dblink").await;
    pooled
        .administer(
            "GRANT EXECUTE ON FUNCTION dblink_connect_u(text), dblink_connect_u(text, text) TO app",
        )
        .await;
    let remote =
        format!("'host=127.0.0.1 port={} user=postgres dbname=postgres'", pooled.primary.port);
    // The first client's command, a query, and its results for another client and for the first
    // one.
    for (command, query, other, own) in [
        ("SET app.tenant = 'a'", "SELECT count(*) FROM docs", "0", "1"),
        ("SET work_mem = '3MB'", "SHOW work_mem", "4MB", "3MB"),
        ("SET ROLE reader", "SELECT current_user", "app", "reader"),
        ("CREATE TEMP TABLE mine AS SELECT 7", "TABLE mine", "42P01", "7"),
        (
            "CREATE FUNCTION pg_temp.f() RETURNS int LANGUAGE sql AS 'SELECT 7'",
            "SELECT pg_temp.f()",
            "3F000",
            "7",
        ),
        ("CREATE DOMAIN pg_temp.d AS int", "SELECT 7::pg_temp.d", "3F000", "7"),
        ("SELECT pg_advisory_lock(1)", "SELECT pg_try_advisory_xact_lock(1)", "f", "t"),
        ("LISTEN news", "SELECT count(*) FROM pg_listening_channels()", "0", "1"),
        ("DECLARE c CURSOR WITH HOLD FOR SELECT 7", "FETCH c", "34000", "7"),
        ("PREPARE p AS SELECT 7", "EXECUTE p", "26000", "7"),
        ("SELECT nextval('s')", "SELECT lastval()", "55000", "55000"),
        (
            &format!("SELECT dblink_connect_u('k', {remote})"),
            "SELECT dblink_exec('k', 'RESET ALL')",
            "08001",
            "RESET",
        ),
        (
            &format!("SELECT dblink_connect_u({remote})"),
            "SELECT dblink_exec('RESET ALL')",
            "08003",
            "RESET",
        ),
        ("DEALLOCATE ALL", "SELECT 7", "7", "7"),
    ] {
        // Once the first client stays, and once it leaves.
        for stays in [true, false] {
            let first = Some(pooled.client(hidden(&pooled, command).await).await).filter(|_| stays);
            let second = connect_app(pooled.port).await;
            // dblink takes an unknown name for a connection string.
            let unify = |answer: String| match answer.as_str() {
                "2F003" => "08001".to_owned(),
                _ => answer,
            };
            if !stays && other == "f" {
                until("the lock is released", async || {
                    value_or_sqlstate(&second, query).await == "t"
                })
                .await;
            } else {
                assert_eq!(
                    unify(value_or_sqlstate(&second, query).await),
                    other,
                    "{command}, stays: {stays}"
                );
            }
            drop(second);
            if let Some(first) = first {
                assert_eq!(value_or_sqlstate(&first, query).await, own, "{command}");
            }
            until("all clients have disconnected", async || pooled.proxy.inner.client_count() == 0)
                .await;
        }
    }
    let mut numbers = Vec::new();
    for _ in 0..2 {
        drop(pooled.client(hidden(&pooled, "SELECT setseed(0.5)").await).await);
        numbers.push(value_or_sqlstate(&connect_app(pooled.port).await, "SELECT random()").await);
    }
    assert_ne!(numbers[0], numbers[1]);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_client_never_gets_its_outdated_state_back() {
    let enter_tenant = "CREATE FUNCTION enter(text) RETURNS text LANGUAGE sql AS \
        $$SELECT set_config('app.tenant', $1, false)$$";
    let pooled =
        PoolFixture::start(&format!("{HIDDEN}; {enter_tenant}"), |settings| settings.pool_size = 2)
            .await;
    let (client, others) = (
        connect_app(pooled.port).await,
        [connect_app(pooled.port).await, connect_app(pooled.port).await],
    );
    let long = format!("SELECT '{}'; SET \"app\".\"tenant\" = 'd'", "x".repeat(300_000));
    for (change, tenant) in [
        ("SELECT enter('a')", "a"),
        ("SELECT enter('b')", "b"),
        ("hidden SET app.tenant = 'c'", "c"),
        (&long, "d"),
        ("hidden RESET app.tenant", ""),
    ] {
        let change = match change.strip_prefix("hidden ") {
            Some(command) => hidden(&pooled, command).await,
            None => change,
        };
        client.batch_execute(change).await.expect("set the tenant");
        for kept in [0, 1] {
            // Both connections are taken from it, and it gets each of them in turn.
            for other in &others {
                other.batch_execute("BEGIN").await.expect("begin a transaction");
            }
            others[1 - kept].batch_execute("COMMIT").await.expect("commit the transaction");
            assert_eq!(value_or_sqlstate(&client, "SHOW app.tenant").await, tenant);
            others[kept].batch_execute("COMMIT").await.expect("commit the transaction");
        }
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_connection_is_not_reused_if_an_extension_may_keep_state() {
    // isn_weak() sets a variable of the library. Since PostgreSQL 18 that is a setting.
    for is_declared in [false, true] {
        let stateless = is_declared.then(|| "isn".to_owned());
        let pooled =
            PoolFixture::start("", |settings| settings.pool.stateless_extensions.extend(stateless))
                .await;
        pooled.interpose().await;
        pooled.administer("CREATE EXTENSION isn").await;
        let (first, second) =
            (pooled.client("SELECT isn_weak(true)").await, connect_app(pooled.port).await);
        let backend = value_or_sqlstate(&first, "SELECT pg_backend_pid()").await;
        assert_eq!(
            value_or_sqlstate(&second, "SELECT pg_backend_pid()").await == backend,
            is_declared
        );
        assert!(is_declared || value_or_sqlstate(&second, "SELECT isn_weak()").await == "f");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn prepared_statement_keeps_its_parse_time_meaning() {
    let pooled =
        PoolFixture::start("CREATE TABLE m (v date); CREATE TABLE r (a int)", |_| {}).await;
    let epoch = "SELECT date_part('epoch', timestamptz '1970-01-01 00:00')::text";
    let (utc, tokyo) = (
        pooled.client("SET timezone = UTC").await,
        pooled.client("SET timezone = 'Asia/Tokyo'").await,
    );
    let (in_utc, in_tokyo) = (
        utc.prepare(epoch).await.expect("prepare the statement"),
        tokyo.prepare(epoch).await.expect("prepare the statement"),
    );
    utc.batch_execute("SET timezone = 'America/New_York'").await.expect("change the setting");
    // The previous client's settings say nothing about its own.
    pooled.client("SET timezone = UTC").await;
    for _ in 0..2 {
        for (client, statement, seconds) in [(&utc, &in_utc, "0"), (&tokyo, &in_tokyo, "-32400")] {
            assert_eq!(
                client.query_one(statement, &[]).await.expect("run the query").get::<_, &str>(0),
                seconds
            );
        }
    }

    // This also holds for the constants in the plans of functions.
    let function = format!(
        "CREATE FUNCTION seconds() RETURNS text LANGUAGE plpgsql AS $$BEGIN RETURN ({epoch}); END$$"
    );
    assert_eq!(value_or_sqlstate(&tokyo, &format!("{function}; SELECT seconds()")).await, "-32400");
    assert_eq!(value_or_sqlstate(&utc, "SELECT seconds()").await, "18000");

    // A new client does not get the time at which a function was planned for an earlier one.
    let function = "CREATE FUNCTION planned() RETURNS timestamptz LANGUAGE plpgsql \
        AS $$BEGIN RETURN 'now'::timestamptz; END$$";
    pooled.administer(function).await;
    for _ in 0..3 {
        let client = connect_app(pooled.port).await;
        assert_eq!(value_or_sqlstate(&client, "SELECT planned() = now()").await, "t");
    }

    let (old, insert) = (connect_app(pooled.port).await, "INSERT INTO m VALUES ($1)");
    let (before, all) = (
        old.prepare(insert).await.expect("prepare the statement"),
        old.prepare("TABLE r").await.expect("prepare the statement"),
    );
    pooled
        .administer("ALTER TABLE m ALTER v TYPE timestamp; ALTER TABLE r ALTER a TYPE real")
        .await;
    let new = connect_app(pooled.port).await;
    assert_eq!(
        new.prepare(insert).await.expect("prepare the statement").params()[0].name(),
        "timestamp"
    );
    assert_eq!(before.params()[0].name(), "date");
    // The old statement's rows would be misread as integers.
    for _ in 0..2 {
        let error = old.query(&all, &[]).await.unwrap_err();
        let routine = error.as_db_error().and_then(|error| error.routine());
        assert_eq!(
            (db_error(&error).0.as_str(), routine),
            ("0A000", Some("RevalidateCachedQuery"))
        );
    }
    let mut bare = sessions::RawClient::connect(pooled.port).await;
    let run = [sessions::BIND, sessions::EXECUTE, sessions::SYNC];
    assert_eq!(
        bare.exchange(&[&[(frontend::PARSE, &b"\0TABLE r\0\0\0"[..])], &run[..]].concat()).await,
        ""
    );
    pooled.client("ALTER TABLE r ADD b int").await;
    assert_eq!(
        bare.exchange(&run).await,
        "0A000",
        "the unnamed statement must also keep its result type"
    );

    let listed = "SELECT string_agg(parameter_types::text, ' ') FROM pg_prepared_statements";
    drop(all);
    assert_eq!(value_or_sqlstate(&old, listed).await, "{date}");
    assert_eq!(value_or_sqlstate(&connect_app(pooled.port).await, listed).await, "");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_client_cannot_replace_the_statements_of_the_reset() {
    let pooled = PoolFixture::start("", |_| {}).await;
    pooled.interpose().await;
    let mut client = sessions::RawClient::connect(pooled.port).await;
    assert_eq!(client.exchange(&[(frontend::QUERY, b"SET work_mem = '3MB'\0")]).await, "");
    let statement = [&[target::STATEMENT][..], b"quorate_proxy_3\0"].concat();
    let (close, parse) = (
        (frontend::CLOSE, &statement[..]),
        (frontend::PARSE, &b"quorate_proxy_3\0SELECT\0\0\0"[..]),
    );
    assert_eq!(client.exchange(&[close, parse, sessions::SYNC]).await, "");
    drop(client);
    assert_eq!(value_or_sqlstate(&connect_app(pooled.port).await, "SHOW work_mem").await, "4MB");
}

#[tokio::test(flavor = "multi_thread")]
async fn lastval_follows_an_insert_once_a_client_has_used_it() {
    let pooled = PoolFixture::start("CREATE TABLE t (id serial)", |_| {}).await;
    let insert = "INSERT INTO t DEFAULT VALUES RETURNING id";
    let (client, other) = (pooled.client(insert).await, connect_app(pooled.port).await);
    assert_eq!(value_or_sqlstate(&client, "SELECT lastval()").await, "1");
    for _ in 0..3 {
        let id = value_or_sqlstate(&client, insert).await;
        other.batch_execute(insert).await.expect("insert a row");
        assert_eq!(value_or_sqlstate(&client, "SELECT lastval()").await, id);
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_failure_of_the_proxys_statements_does_not_end_the_session() {
    let pooled = PoolFixture::start("CREATE TABLE t (n int)", |_| {}).await;
    pooled
        .administer("REVOKE SELECT ON pg_settings, pg_locks, pg_roles, pg_database FROM PUBLIC")
        .await;
    pooled.administer("CREATE ROLE reader; GRANT reader TO app").await;

    let client = pooled.client("SET work_mem = '3MB'; PREPARE p AS TABLE t").await;
    pooled.client("DROP TABLE t").await;
    assert_eq!(value_or_sqlstate(&client, "SHOW work_mem").await, "3MB");
    assert_eq!(value_or_sqlstate(&client, "EXECUTE p").await, "42P01");
    assert_eq!(value_or_sqlstate(&client, "DEALLOCATE p").await, "");
    assert_eq!(value_or_sqlstate(&client, "EXECUTE p").await, "26000");

    // This cannot be set on a connection that has used a temporary table.
    client.batch_execute("SET temp_buffers = '16MB'").await.expect("change the setting");
    pooled.client("BEGIN; CREATE TEMP TABLE x ON COMMIT DROP AS SELECT 1; COMMIT").await;
    assert_eq!(value_or_sqlstate(&client, "SHOW temp_buffers").await, "16MB");

    pooled.client("BEGIN; CREATE TEMP TABLE x AS SELECT 1; ROLLBACK").await;
    pooled.client("SET temp_buffers = '2MB'").await;

    client.batch_execute("SET statement_timeout = 1").await.expect("change the setting");
    pooled.interpose().await;
    until("a statement finishes within the 1 ms timeout", async || {
        value_or_sqlstate(&client, "SHOW statement_timeout").await == "1ms"
    })
    .await;

    pooled.administer("BEGIN; LOCK pg_catalog.pg_policy").await;
    let timeout =
        "DO $$BEGIN SET transaction_timeout = 900; EXCEPTION WHEN undefined_object THEN END$$";
    let client = pooled.client(timeout).await;
    assert_eq!(
        value_or_sqlstate(&client, "SELECT 1").await,
        "1",
        "the session must continue while the proxy's state query waits for the lock"
    );
    pooled.administer("COMMIT").await;

    // No connection can be given this role any more. The statement must not run as the user
    // instead.
    let client = pooled.client("SET ROLE reader").await;
    pooled.interpose().await;
    pooled.administer("REVOKE reader FROM app").await;
    assert_eq!(value_or_sqlstate(&client, "SELECT current_user").await, "55000");
    assert_eq!(value_or_sqlstate(&client, "RESET ROLE").await, "");
    assert_eq!(value_or_sqlstate(&client, "SELECT current_user").await, "app");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_reset_returns_to_the_application_name_of_the_login() {
    let pooled = PoolFixture::start("", |_| {}).await;
    let mut config = config(pooled.port, USER);
    let (client, connection) =
        config.application_name("shop").connect(NoTls).await.expect("log in");
    tokio::spawn(connection);
    for reset in ["DISCARD ALL", "RESET ALL", "RESET application_name"] {
        client.batch_execute("SET application_name = other").await.expect("set application_name");
        client.batch_execute(reset).await.expect(reset);
        assert_eq!(value_or_sqlstate(&client, "SHOW application_name").await, "shop", "{reset}");
        assert_eq!(
            value_or_sqlstate(&connect_app(pooled.port).await, "SHOW application_name").await,
            ""
        );
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn unreported_parser_settings_stay_out_of_cached_plans() {
    let function = "CREATE FUNCTION is_null(x int) RETURNS bool LANGUAGE plpgsql AS 'BEGIN RETURN (x = NULL) IS TRUE; END'";
    for scope in ["SESSION", "LOCAL"] {
        let pooled = PoolFixture::start(function, |_| {}).await;
        let (legacy, other) = (pooled.client("").await, pooled.client("").await);
        let call = format!("SET {scope} transform_null_equals = on; SELECT is_null(NULL)");
        for _ in 0..2 {
            assert_eq!(value_or_sqlstate(&legacy, &call).await, "t", "{scope}");
            assert_eq!(value_or_sqlstate(&other, "SELECT is_null(NULL)").await, "f", "{scope}");
        }
    }
}

/// Returns the offset of the time zone in which its plan was made, in hours.
const PLANNED_OFFSET: &str = "CREATE FUNCTION planned_offset() RETURNS int LANGUAGE plpgsql \
    AS $$BEGIN RETURN -extract(epoch FROM timestamptz '1970-01-01') / 3600; END$$";

#[tokio::test(flavor = "multi_thread")]
async fn a_local_time_zone_stays_out_of_cached_plans() {
    let schema = format!(
        "{PLANNED_OFFSET}; \
         CREATE FUNCTION by_clause() RETURNS int LANGUAGE sql SET timezone = 13 AS 'SELECT planned_offset()'; \
         CREATE FUNCTION by_body() RETURNS int LANGUAGE plpgsql \
           AS 'BEGIN SET LOCAL timezone = 13; RETURN planned_offset(); END'"
    );
    let undone = "SET TIME ZONE 13; SELECT planned_offset(); RESET TIME ZONE";
    let own = "SET LOCAL TIME ZONE 13; SELECT planned_offset()";
    let is_current =
        "SELECT planned_offset() = (-extract(epoch FROM timestamptz '1970-01-01') / 3600)::int";
    for call in ["SELECT by_clause()", "SELECT by_body()", own, undone] {
        let pooled = PoolFixture::start(&schema, |_| {}).await;
        let (eastern, other) = (pooled.client("").await, pooled.client("").await);
        for _ in 0..3 {
            assert_eq!(value_or_sqlstate(&eastern, call).await, "13", "{call}");
            assert_eq!(value_or_sqlstate(&other, is_current).await, "t", "{call}");
        }
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_time_zone_that_its_request_undoes_stays_out_of_cached_plans() {
    let schema = format!(
        "{PLANNED_OFFSET}; CREATE FUNCTION failing() RETURNS int LANGUAGE plpgsql \
           AS 'BEGIN SET timezone = 13; RETURN 1 / (planned_offset() - 13); END'"
    );
    let mut leaking = Vec::new();
    for (call, result) in [
        ("SET TIME ZONE 13; SELECT planned_offset(); RESET ALL", "13"),
        ("BEGIN; SET TIME ZONE 13; SELECT planned_offset(); ROLLBACK", "13"),
        ("SET TIME ZONE 13; SELECT 1 / (planned_offset() - 13)", "22012"),
        ("SELECT failing()", "22012"),
    ] {
        let pooled = PoolFixture::start(&schema, |_| {}).await;
        let (eastern, other) = (pooled.client("").await, pooled.client("").await);
        assert_eq!(value_or_sqlstate(&eastern, call).await, result, "{call}");
        if value_or_sqlstate(&other, "SELECT planned_offset()").await == "13" {
            leaking.push(call);
        }
    }
    assert!(leaking.is_empty(), "{leaking:#?}");
}

#[tokio::test(flavor = "multi_thread")]
async fn an_undone_reset_or_execute_stays_out_of_cached_plans() {
    let prepare = "PREPARE z AS SELECT set_config('timezone', '5', false)";
    let mut leaking = Vec::new();
    for (prepare, change) in [("SELECT 1", "RESET ALL"), (prepare, "EXECUTE z")] {
        let pooled = PoolFixture::start(PLANNED_OFFSET, |_| {}).await;
        let other = pooled.client("SET TIME ZONE 13").await;
        let client = pooled.client("SET TIME ZONE 13").await;
        client.batch_execute(prepare).await.expect(prepare);
        other.batch_execute("SELECT 1").await.expect("take the connection");
        let call = format!("BEGIN; {change}; SELECT planned_offset(); ROLLBACK");
        client.batch_execute(&call).await.expect(change);
        if value_or_sqlstate(&other, "SELECT planned_offset()").await != "13" {
            leaking.push(change);
        }
    }
    assert!(leaking.is_empty(), "{leaking:?}");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_new_time_zone_discards_the_plans_of_earlier_clients() {
    let pooled = PoolFixture::start(PLANNED_OFFSET, |_| {}).await;
    let _earlier = pooled.client("SELECT planned_offset()").await;
    let client =
        pooled.client("PREPARE p AS SELECT extract(epoch FROM timestamptz '1970-01-01')").await;
    let prepared = value_or_sqlstate(&client, "EXECUTE p").await;
    client.batch_execute("BEGIN; SET TIME ZONE 13; COMMIT").await.expect("set the time zone");
    assert_eq!(value_or_sqlstate(&client, "SELECT planned_offset()").await, "13");
    assert_eq!(value_or_sqlstate(&client, "EXECUTE p").await, prepared);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_time_zone_under_a_computed_name_stays_out_of_cached_plans() {
    let call = "SELECT set_config('time' || 'zone', '13', true); SELECT planned_offset()";
    for primary in [Some(Postgres::primary()), primary_with_library()].into_iter().flatten() {
        let pooled = PoolFixture::start_on(primary, PLANNED_OFFSET, |_| {}).await;
        let own = query_value(&pooled.admin, "SELECT planned_offset()::text").await;
        let _eastern = pooled.client(call).await;
        let other = connect_app(pooled.port).await;
        assert_eq!(value_or_sqlstate(&other, "SELECT planned_offset()").await, own);
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_session_that_keeps_its_backend_gets_no_plans_of_another_time_zone() {
    let pooled = PoolFixture::start(PLANNED_OFFSET, |_| {}).await;
    let _earlier = pooled.client("SELECT planned_offset()").await;
    let pinned = pooled.client("SELECT pg_advisory_lock(1)").await;
    pinned.batch_execute("SET TIME ZONE 13").await.expect("set the time zone");
    assert_eq!(value_or_sqlstate(&pinned, "SELECT planned_offset()").await, "13");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_session_that_has_inserted_gets_no_plans_of_another_time_zone() {
    let schema = format!("{PLANNED_OFFSET}; CREATE TABLE t (id serial)");
    let pooled = PoolFixture::start(&schema, |_| {}).await;
    let _earlier = pooled.client("SELECT planned_offset()").await;
    let client =
        pooled.client("PREPARE p AS SELECT extract(epoch FROM timestamptz '1970-01-01')").await;
    let prepared = value_or_sqlstate(&client, "EXECUTE p").await;
    let change = "SET TIME ZONE 13; INSERT INTO t DEFAULT VALUES";
    client.batch_execute(change).await.expect(change);
    assert_eq!(value_or_sqlstate(&client, "SELECT planned_offset()").await, "13");
    assert_eq!(value_or_sqlstate(&client, "EXECUTE p").await, prepared);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_pinned_session_keeps_its_statements_after_a_change_of_parsing() {
    let schema = "CREATE FUNCTION run_p() RETURNS bool LANGUAGE plpgsql \
        AS $$DECLARE r bool; BEGIN EXECUTE 'EXECUTE p' INTO r; RETURN r; END$$";
    let (query, change) = ("SELECT (1 = NULL) IS NULL", "SET transform_null_equals = on");
    for is_from_sql in [true, false] {
        let pooled = PoolFixture::start(schema, |_| {}).await;
        let _earlier = pooled.client("SELECT 1").await;
        let pinned = pooled.client("SELECT pg_advisory_lock(1)").await;
        if is_from_sql {
            pinned.batch_execute(&format!("PREPARE p AS {query}")).await.expect(query);
            pinned.batch_execute(change).await.expect(change);
            assert_eq!(value_or_sqlstate(&pinned, "SELECT run_p()").await, "t");
            assert_eq!(value_or_sqlstate(&pinned, "EXECUTE p").await, "t");
        } else {
            let statement = pinned.prepare(query).await.expect(query);
            pinned.batch_execute(change).await.expect(change);
            let row = pinned.query_one(&statement, &[]).await.expect(query);
            assert!(row.get::<_, bool>(0));
        }
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_replaced_statement_is_noticed_with_few_float_digits() {
    let pooled = PoolFixture::start("", |_| {}).await;
    let client = pooled.client("SET extra_float_digits = -15").await;
    let replace = ["BEGIN", "DEALLOCATE p", "PREPARE p AS SELECT 2", "COMMIT"];
    for statements in [&["PREPARE p AS SELECT 1"][..], &replace] {
        for sql in statements {
            client.batch_execute(sql).await.expect(sql);
        }
        pooled.interpose().await;
    }
    assert_eq!(value_or_sqlstate(&client, "EXECUTE p").await, "2");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_setting_that_the_current_role_cannot_read_is_kept() {
    let pooled = PoolFixture::start("", |_| {}).await;
    pooled.administer("ALTER ROLE app SUPERUSER; CREATE ROLE ordinary").await;
    let client =
        pooled.client("SET dynamic_library_path = '/opt:$libdir'; SET ROLE ordinary").await;
    pooled.interpose().await;
    let path = value_or_sqlstate(&client, "RESET ROLE; SHOW dynamic_library_path").await;
    assert_eq!(path, "/opt:$libdir");
}
