//! With the server library, a PL/pgSQL function behaves as on a new backend, regardless of earlier
//! clients' calls. These are the cases that the proxy cannot foresee.

use std::collections::BTreeSet;

use super::*;
use crate::pool_fixture::{PoolFixture, primary_with_library, value_or_sqlstate};
use crate::settings::run;
use crate::variable_types::{
    BACKEND_OF_NET, DEFAULT_A, NET, compare_with_direct, create_function, net_with_old_password,
    start,
};

const ONE_SCHEMA: &str = "DROP SCHEMA b CASCADE";
const SWAPPED_COLUMNS: &str = "AS SELECT 19 AS tax, 100 AS price";

async fn start_with(setup: &str) -> Option<PoolFixture> {
    let pooled = start(primary_with_library()?).await;
    pooled.administer(&format!("{DEFAULT_A}; SET search_path = a; {setup}")).await;
    Some(pooled)
}

/// Creates a function that returns when it was planned, because only planning calls an immutable one.
fn planned_at() -> String {
    let clock =
        create_function("clock() RETURNS text IMMUTABLE", "BEGIN RETURN clock_timestamp(); END");
    let body = "DECLARE r orders; BEGIN RETURN public.clock(); END";
    format!("{clock}; {}", create_function("planned_at() RETURNS text", body))
}

#[tokio::test(flavor = "multi_thread")]
async fn tenants_share_a_backend() {
    let Some(pooled) = start_with("").await else { return };
    let mut backends = BTreeSet::new();
    for change in ["SET search_path = #", "SET LOCAL search_path = #"] {
        let (a, b) = (connect_app(pooled.port).await, connect_app(pooled.port).await);
        for (client, schema) in [(&a, "a"), (&b, "b")].repeat(3) {
            let sql = format!("{}; {BACKEND_OF_NET}", change.replace('#', schema));
            let pid = value_or_sqlstate(client, &sql).await;
            backends.insert(pid.parse::<u32>().expect("parse the process ID"));
        }
    }
    assert_eq!(backends.len(), 1);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_second_type_of_a_name_terminates_no_session_with_an_old_password() {
    let Some(pooled) = start_with("").await else { return };
    assert_eq!(net_with_old_password(&pooled).await, "100");
}

#[tokio::test(flavor = "multi_thread")]
async fn types_follow_a_temporary_table_that_appears_within_a_transaction() {
    let create = format!("CREATE TEMP TABLE orders {SWAPPED_COLUMNS}");
    let stage = create_function("stage() RETURNS void", &format!("BEGIN {create}; END"));
    let renamed = format!("CREATE TEMP TABLE t {SWAPPED_COLUMNS}; ALTER TABLE t RENAME TO orders");
    let computed =
        format!("DO $$BEGIN EXECUTE 'CREATE TEMP TABLE ord' || 'ers {SWAPPED_COLUMNS}'; END$$");
    let Some(pooled) = start_with(&format!("{ONE_SCHEMA}; {stage}")).await else { return };
    for create in [&create, "SELECT public.stage()", &renamed, &computed] {
        let hides = ["BEGIN", "SELECT 1", create, NET, "ROLLBACK"];
        let results = compare_with_direct(&pooled, [&[NET], &hides]).await;
        assert_eq!([&results[0], &results[4]], ["100", "100"]);
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_path_without_the_type_is_an_error() {
    let body = "DECLARE r orders%ROWTYPE; BEGIN RETURN 1; END";
    let setup = format!("{ONE_SCHEMA}; {}", create_function("one() RETURNS int", body));
    let Some(pooled) = start_with(&setup).await else { return };
    let call = "SELECT public.one()";
    let results = compare_with_direct(&pooled, [&[call], &["SET search_path = ''", call]]).await;
    assert_eq!(results, ["1", "", "42P01"]);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_new_client_gets_the_types_of_a_migration() {
    let body = "DECLARE p a.orders.price%TYPE := 0.4; s a.state := 'new'; BEGIN RETURN p; END";
    let state = "CREATE TYPE a.state AS ENUM ('new')";
    let setup = format!("{state}; {}", create_function("price() RETURNS text", body));
    let Some(pooled) = start_with(&setup).await else { return };
    let _keeps_pool = connect_app(pooled.port).await;
    for (migration, expected) in [
        ("SELECT", "0"),
        ("ALTER TABLE a.orders ALTER price TYPE numeric(5, 2)", "0.40"),
        (&format!("DROP TYPE a.state; {state}"), "0.40"),
    ] {
        pooled.administer(migration).await;
        let client = connect_app(pooled.port).await;
        assert_eq!(value_or_sqlstate(&client, "SELECT public.price()").await, expected);
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_function_does_not_keep_the_types_of_its_creator() {
    let Some(pooled) = start_with("").await else { return };
    let body = "DECLARE r orders; BEGIN SELECT * INTO r FROM orders; RETURN r.price; END";
    let _creator = pooled.client(&create_function("created() RETURNS int", body)).await;
    let other = pooled.client("SET search_path = b").await;
    assert_eq!(value_or_sqlstate(&other, "SELECT public.created()").await, "100");
}

#[tokio::test(flavor = "multi_thread")]
async fn each_trigger_and_each_level_of_a_recursion_follows_the_path() {
    let fill =
        "DECLARE r orders; BEGIN SELECT * INTO r FROM orders; NEW.price = r.price; RETURN NEW; END";
    let descend = "DECLARE r orders; BEGIN IF n > 0 THEN \
        PERFORM set_config('search_path', 'b', true); RETURN public.descend(n - 1); END IF; \
        SELECT * INTO r FROM orders; RETURN r.price; END";
    let mut setup = create_function("fill() RETURNS trigger", fill) + ";";
    for table in ["public.x", "public.y"] {
        setup += &format!(
            "CREATE TABLE {table} (price int); GRANT ALL ON {table} TO app; \
             CREATE TRIGGER t BEFORE INSERT ON {table} FOR EACH ROW EXECUTE FUNCTION public.fill();"
        );
    }
    setup += &create_function("descend(n int) RETURNS int", descend);
    let Some(pooled) = start_with(&setup).await else { return };
    let (a, b) = (connect_app(pooled.port).await, pooled.client("SET search_path = b").await);
    for client in [&a, &b].repeat(2) {
        for table in ["x", "y"] {
            let insert = format!("INSERT INTO public.{table} DEFAULT VALUES RETURNING price");
            assert_eq!(value_or_sqlstate(client, &insert).await, "100");
        }
    }
    run(&a, "SELECT public.descend(2)").await;
    for client in [&b, &a] {
        assert_eq!(value_or_sqlstate(client, "SELECT public.descend(0)").await, "100");
    }
}

/// The outer query keeps its reference to the function while the inner call fails to compile it.
#[tokio::test(flavor = "multi_thread")]
async fn a_failed_compilation_leaves_a_running_query_intact() {
    let body = "BEGIN PERFORM set_config('search_path', '', true); RETURN public.net(); \
        EXCEPTION WHEN undefined_table THEN RETURN 0; END";
    let Some(pooled) = start_with(&create_function("try() RETURNS int", body)).await else {
        return;
    };
    let sum = "SELECT sum(public.net() + public.try()) FROM generate_series(1, 3)";
    assert_eq!(value_or_sqlstate(&pooled.client(NET).await, sum).await, "300");
}

/// A transaction keeps the memory of every compilation.
#[tokio::test(flavor = "multi_thread")]
async fn a_transaction_compiles_a_function_at_most_twice() {
    let nested = "CREATE FUNCTION public.nested() RETURNS text LANGUAGE sql SET timezone = 13 \
        AS 'SELECT public.planned_at()'";
    let Some(pooled) = start_with(&format!("{}; {nested}", planned_at())).await else { return };
    let plans = "SELECT count(DISTINCT plan) FROM generate_series(1, 50) i, \
        unnest(ARRAY[public.planned_at(), public.nested(), left('', i)]) plan WHERE plan <> ''";
    let client = pooled.client("SELECT public.planned_at()").await;
    assert_eq!(value_or_sqlstate(&client, plans).await, "3");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_transaction_returns_to_the_types_of_its_first_call() {
    let Some(pooled) = start_with("").await else { return };
    let visits = ["BEGIN", NET, "SELECT public.net_of_b() IS NULL", NET, "COMMIT"];
    assert_eq!(compare_with_direct(&pooled, [&[NET], &visits]).await[4], "100");
}

#[tokio::test(flavor = "multi_thread")]
async fn the_creating_transaction_uses_the_types_that_it_has_found() {
    let Some(pooled) = start_with("").await else { return };
    let create = create_function("one() RETURNS int", "DECLARE r orders; BEGIN RETURN 1; END");
    let script =
        ["BEGIN", &create, "SET LOCAL search_path = ''", "SELECT public.one()", "ROLLBACK"];
    assert_eq!(compare_with_direct(&pooled, [&script, &[]]).await[3], "1");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_new_client_gets_no_plans_from_before_a_migration() {
    let body =
        "DECLARE r record; BEGIN SELECT * INTO r FROM rates; RETURN concat(r.rate, 'x'::mark); END";
    let setup = format!(
        "CREATE TABLE public.rates AS SELECT 1 AS rate; CREATE TYPE mark AS ENUM ('x'); \
         GRANT SELECT ON public.rates TO app; ALTER ROLE app SET search_path = a, public; {}",
        create_function("rate() RETURNS text", body)
    );
    let Some(pooled) = start_with(&setup).await else { return };
    let _keeps_pool = connect_app(pooled.port).await;
    for (migration, expected) in [
        ("SELECT", "1x"),
        ("ALTER TABLE public.rates ALTER rate TYPE numeric(2, 1)", "1.0x"),
        ("CREATE TABLE a.rates AS SELECT 2 AS rate; GRANT SELECT ON a.rates TO app", "2x"),
        ("ALTER TYPE mark RENAME VALUE 'x' TO 'y'; ALTER TYPE mark ADD VALUE 'x'", "2x"),
        ("CREATE TEMP TABLE t (); DROP TYPE mark; CREATE DOMAIN mark AS char(2)", "2x "),
    ] {
        pooled.administer(migration).await;
        let client = connect_app(pooled.port).await;
        assert_eq!(
            value_or_sqlstate(&client, "SELECT public.rate()").await,
            expected,
            "{migration}"
        );
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn constants_follow_a_setting_within_its_transaction() {
    let body =
        "BEGIN RETURN concat(extract(epoch FROM timestamptz '01/02/1970')::int, 1 = NULL); END";
    let Some(pooled) = start_with(&create_function("constants() RETURNS text", body)).await else {
        return;
    };
    let call = "SELECT public.constants()";
    for setting in ["timezone = 13", "datestyle = dmy", "transform_null_equals = on"] {
        let changes = ["BEGIN", "SELECT 1", &format!("SET LOCAL {setting}"), call, "COMMIT"];
        let results = compare_with_direct(&pooled, [&[call], &changes]).await;
        assert_ne!(results[0], results[4], "{setting}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn temporary_tables_and_maintenance_keep_the_plans() {
    let Some(pooled) = start_with(&planned_at()).await else { return };
    let (client, call) = (connect_app(pooled.port).await, "SELECT public.planned_at()");
    // A new temporary schema makes PostgreSQL discard all plans.
    pooled.administer("CREATE TEMP TABLE first ()").await;
    let first = value_or_sqlstate(&client, call).await;
    for routine in [
        "CREATE TEMP TABLE orders (t text)",
        "VACUUM ANALYZE a.orders",
        "DROP TABLE orders; INSERT INTO a.orders TABLE a.orders; ANALYZE a.orders",
    ] {
        pooled.administer(routine).await;
        pooled.interpose().await;
        assert_eq!(value_or_sqlstate(&client, call).await, first, "{routine}");
    }
    pooled.administer("ALTER TABLE a.orders ADD note text").await;
    assert_ne!(value_or_sqlstate(&client, call).await, first);
}

/// PL/pgSQL looks up a row type again after an invalidation of its table, under the path of that moment.
#[tokio::test(flavor = "multi_thread")]
async fn a_function_that_changes_its_path_passes_on_no_row_type() {
    let body = "DECLARE r orders; BEGIN PERFORM set_config('search_path', path, true); \
        r := ROW(100, 19); RESET search_path; RETURN r.price; END";
    let setup = create_function("price(path text) RETURNS int", body);
    let Some(pooled) = start_with(&setup).await else { return };
    let (a, b) = (pooled.client("SELECT public.price('a')").await, connect_app(pooled.port).await);
    pooled.administer("INSERT INTO a.orders TABLE a.orders; ANALYZE a.orders").await;
    run(&b, "SELECT public.price('b')").await;
    assert_eq!(value_or_sqlstate(&a, "SELECT public.price('a')").await, "100");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_time_word_outside_a_constant_keeps_the_plans() {
    let body = "DECLARE today text := 'known at now()'; j jsonb := '{}'; BEGIN /* 'tomorrow' */ \
        RAISE DEBUG 'it is now %', now(); \
        PERFORM j->>'today', today = 'now', date '2000-01-01', public.is_due(today); \
        RETURN public.clock(); END";
    let is_due = "CREATE FUNCTION public.is_due(text) RETURNS bool LANGUAGE sql \
        AS $$ SELECT $1 = 'now' FROM generate_series(1, 1) $$";
    let wordy = create_function("wordy() RETURNS text", body);
    let setup = format!("{}; {is_due}; {wordy}", planned_at());
    let Some(pooled) = start_with(&setup).await else { return };
    let (client, call) = (connect_app(pooled.port).await, "SELECT public.wordy()");
    let first = value_or_sqlstate(&client, call).await;
    assert!(first.contains(':'), "{first}");
    pooled.interpose().await;
    assert_eq!(value_or_sqlstate(&client, call).await, first);
}

/// The library scans an SQL function before its SET clauses take effect, and even if it never runs.
#[tokio::test(flavor = "multi_thread")]
async fn the_search_for_time_words_fails_no_query() {
    let setup = r"SET check_function_bodies = off;
        CREATE FUNCTION public.escaped() RETURNS text LANGUAGE sql
            SET standard_conforming_strings = off AS $$ SELECT 'it\'s now' $$;
        CREATE FUNCTION public.broken() RETURNS text LANGUAGE sql SECURITY DEFINER
            AS $$ SELECT 'now $$";
    let Some(pooled) = start_with(setup).await else { return };
    let client = connect_app(pooled.port).await;
    for (sql, expected) in [
        ("SELECT public.escaped()", "it's now"),
        ("SELECT count(public.broken()) FROM generate_series(1, 0)", "0"),
        ("SELECT public.broken()", "42601"),
    ] {
        assert_eq!(value_or_sqlstate(&client, sql).await, expected, "{sql}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_set_clause_keeps_the_plans_after_another_setting_has_changed() {
    let in_zone = create_function("in_zone() RETURNS void SET timezone = 13", "BEGIN END");
    let body = "BEGIN PERFORM public.in_zone(); RETURN public.clock(); END";
    let caller = create_function("caller() RETURNS text", body);
    let setup = format!("{}; {in_zone}; {caller}", planned_at());
    let Some(pooled) = start_with(&setup).await else { return };
    let client = connect_app(pooled.port).await;
    let call = "SELECT public.caller() WHERE set_config('app.tenant', 'a', true) = 'a'";
    // The pool may discard the plans after a client's first call.
    run(&client, call).await;
    let first = value_or_sqlstate(&client, call).await;
    assert!(first.contains(':'), "{first}");
    assert_eq!(value_or_sqlstate(&client, call).await, first);
}
