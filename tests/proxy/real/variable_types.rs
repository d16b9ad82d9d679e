//! PL/pgSQL looks up the types of a function's variables once per backend. A client must not get
//! those of another client's `search_path`.

use std::collections::BTreeSet;

use super::*;
use crate::pool_fixture::{PoolFixture, primary_with_library, value_or_sqlstate};
use crate::settings::{connect_with, run};

/// `net` returns 100 with the row type of the caller's schema, and 19 with the other.
const SCHEMA: &str = "CREATE SCHEMA a CREATE TABLE orders (price int, tax int); \
    CREATE SCHEMA b CREATE TABLE orders (tax int, price int); \
    INSERT INTO a.orders VALUES (100, 19); INSERT INTO b.orders VALUES (19, 100); \
    GRANT USAGE ON SCHEMA a, b TO app; GRANT SELECT ON a.orders, b.orders TO app; \
    SET search_path = a; \
    CREATE FUNCTION public.net() RETURNS int LANGUAGE plpgsql AS \
      'DECLARE r orders%ROWTYPE; BEGIN SELECT * INTO r FROM orders; RETURN r.price; END'; \
    CREATE FUNCTION public.net_of_a() RETURNS int LANGUAGE plpgsql SET search_path = a AS \
      'DECLARE r orders%ROWTYPE; BEGIN SELECT * INTO r FROM orders; RETURN r.price; END'; \
    CREATE FUNCTION public.net_of_b() RETURNS int LANGUAGE plpgsql SET search_path = b AS \
      'BEGIN RETURN public.net(); END'; \
    CREATE VIEW public.nets AS SELECT public.net(); GRANT SELECT ON public.nets TO app; \
    RESET search_path";
/// Not part of [`SCHEMA`], because it may reset the path, which separates startup values anyway.
const ENTER: &str = "CREATE FUNCTION public.enter(text, bool) RETURNS text LANGUAGE sql AS \
    $$SELECT set_config('search_path', $1, $2)$$";
/// Roles for which `$user` in the default path finds a schema of [`SCHEMA`].
const TENANT_ROLES: &str = "CREATE ROLE a ROLE app; CREATE ROLE b ROLE app; \
    GRANT USAGE ON SCHEMA a, b TO a, b; GRANT SELECT ON a.orders, b.orders TO a, b";
/// Makes `a` the user's default path.
pub(super) const DEFAULT_A: &str = "ALTER ROLE app SET search_path = a";
pub(super) const NET: &str = "SELECT public.net()";
pub(super) const BACKEND_OF_NET: &str = "SELECT pg_backend_pid() WHERE public.net() = 100";

fn primaries() -> impl Iterator<Item = Postgres> {
    [Some(Postgres::primary()), primary_with_library()].into_iter().flatten()
}

pub(super) async fn start(primary: Postgres) -> PoolFixture {
    let pooled = PoolFixture::start_on(primary, "", |_| {}).await;
    pooled.administer(SCHEMA).await;
    pooled
}

pub(super) fn create_function(signature: &str, body: &str) -> String {
    format!("CREATE FUNCTION public.{signature} LANGUAGE plpgsql AS $body${body}$body$")
}

async fn net_in_transaction(client: &Client, change: &str) -> String {
    run(client, "BEGIN").await;
    run(client, change).await;
    let net = value_or_sqlstate(client, NET).await;
    run(client, "COMMIT").await;
    net
}

/// Runs each script in a session of its own, one after the other, and returns all results.
async fn run_scripts(port: SocketAddr, scripts: [&[&str]; 2]) -> Vec<String> {
    let clients = [connect_app(port).await, connect_app(port).await];
    let mut results = Vec::new();
    for (client, script) in clients.iter().zip(scripts) {
        for sql in script {
            results.push(value_or_sqlstate(client, sql).await);
        }
    }
    results
}

/// Compares a new pool with direct connections, on which each script gets 100 from `net`.
async fn assert_same_as_direct(setup: &str, scripts: [&[&str]; 2]) {
    for primary in primaries() {
        let pooled = start(primary).await;
        pooled.administer(setup).await;
        let direct = compare_with_direct(&pooled, scripts).await;
        assert_eq!(direct.iter().filter(|value| *value == "100").count(), 2, "{direct:?}");
    }
}

/// Returns the results on which the pool and direct connections agree.
pub(super) async fn compare_with_direct(
    pooled: &PoolFixture,
    scripts: [&[&str]; 2],
) -> Vec<String> {
    let server = SocketAddr::from(([127, 0, 0, 1], pooled.primary.port));
    let direct = run_scripts(server, scripts).await;
    assert_eq!(run_scripts(pooled.port, scripts).await, direct, "{scripts:?}");
    direct
}

/// Counts the backends on which clients take turns to call `net` between other requests.
async fn count_backends(clients: &[Client], before: &[&str], after: &[&str]) -> usize {
    let mut backends = BTreeSet::new();
    for client in clients.iter().chain(clients) {
        for sql in before {
            run(client, sql).await;
        }
        let pid = value_or_sqlstate(client, BACKEND_OF_NET).await;
        backends.insert(pid.parse::<u32>().expect("parse the process ID"));
        for sql in after {
            run(client, sql).await;
        }
    }
    backends.len()
}

#[tokio::test(flavor = "multi_thread")]
async fn every_form_of_declaration_follows_the_path() {
    let mut setup = String::new();
    for (schema, scale, collation) in [("a", 1, "C"), ("b", 2, "POSIX")] {
        setup += &format!(
            "CREATE DOMAIN {schema}.amount AS numeric(5, {scale}); \
             CREATE DOMAIN {schema}.\"begin\" AS numeric(5, {scale}); \
             CREATE TABLE {schema}.prices (net numeric(5, {scale})); \
             CREATE COLLATION {schema}.names FROM \"{collation}\"; "
        );
    }
    let bodies = [
        "DECLARE x amount := 1; BEGIN RETURN x; END",
        "DECLARE x CONSTANT \"begin\" NOT NULL DEFAULT 1; BEGIN RETURN x; END",
        "DECLARE x U&\"\\0061mount\" = 1; BEGIN RETURN x; END",
        "DECLARE x amount[] := '{1}'; BEGIN RETURN x; END",
        "DECLARE t text := '; BEGIN'; /* ; BEGIN */ x prices . net % TYPE := 1; BEGIN RETURN x; END",
        "BEGIN IF true THEN <<nested>> DECLARE x Amount := 1; BEGIN RETURN x; END; END IF; END",
        "DECLARE c CURSOR (k amount, n numeric(3, 1)) FOR SELECT k; x text; \
         BEGIN OPEN c(1, 2); FETCH c INTO x; CLOSE c; RETURN x; END",
        "DECLARE c CURSOR FOR SELECT 1 AS begin; x amount := 1; BEGIN RETURN x; END",
        "DECLARE x text COLLATE names := ''; \
         BEGIN RETURN collcollate FROM pg_collation WHERE oid = (COLLATION FOR (x))::regcollation; END",
    ];
    for (i, body) in bodies.iter().enumerate() {
        setup += &(create_function(&format!("f{i}() RETURNS text"), body) + ";");
    }
    for primary in primaries() {
        let pooled = start(primary).await;
        pooled.administer(&format!("{DEFAULT_A}; SET search_path = a; {setup}")).await;
        for (i, body) in bodies.iter().enumerate() {
            let call = format!("SELECT public.f{i}()");
            let switches = ["BEGIN", "SELECT 1", "SET LOCAL search_path = b", &call, "COMMIT"];
            let results = compare_with_direct(&pooled, [&[&call], &switches]).await;
            assert_ne!(results[0], results[4], "{body}");
        }
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn types_follow_the_startup_search_path() {
    for primary in primaries() {
        let pooled = start(primary).await;
        let a = connect_with(pooled.port, "-c search_path=a").await;
        let b = connect_with(pooled.port, "-c search_path=b").await;
        for client in [&a, &b].repeat(4) {
            assert_eq!(value_or_sqlstate(client, NET).await, "100");
        }
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn types_follow_the_search_path_of_the_session() {
    for primary in primaries() {
        let pooled = start(primary).await;
        pooled.administer(ENTER).await;
        for change in [
            "SET search_path = #",
            "SET SCHEMA '#'",
            "SELECT set_config('search_path', '#', false)",
            "SELECT public.enter('#', false)",
            "SET search_path = #; SELECT public.net()",
        ] {
            let a = pooled.client(&change.replace('#', "a")).await;
            let b = pooled.client(&change.replace('#', "b")).await;
            for sql in [NET, "TABLE public.nets"] {
                for client in [&a, &b].repeat(2) {
                    assert_eq!(value_or_sqlstate(client, sql).await, "100", "{change}: {sql}");
                }
            }
        }
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn types_follow_the_search_path_of_the_transaction() {
    for primary in primaries() {
        let pooled = start(primary).await;
        pooled.administer(ENTER).await;
        for change in [
            "SET LOCAL search_path = #",
            "SELECT set_config('search_path', '#', true)",
            "SELECT public.enter('#', true)",
        ] {
            let (a, b) = (connect_app(pooled.port).await, connect_app(pooled.port).await);
            for (client, schema) in [(&a, "a"), (&b, "b")].repeat(2) {
                let net = net_in_transaction(client, &change.replace('#', schema)).await;
                assert_eq!(net, "100", "{change}");
            }
        }

        eprintln!("-- the transaction begins with the path of the previous client");
        let set = "SET search_path = a";
        let (stays, switches) = (pooled.client(set).await, pooled.client(set).await);
        assert_eq!(value_or_sqlstate(&stays, NET).await, "100");
        assert_eq!(net_in_transaction(&switches, "SET LOCAL search_path = b").await, "100");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn types_follow_the_set_clause_of_a_calling_function() {
    for primary in primaries() {
        let pooled = start(primary).await;
        let set = "SET search_path = a";
        let (one, two) = (pooled.client(set).await, pooled.client(set).await);
        for (client, sql) in [(&one, NET), (&two, "SELECT public.net_of_b()")].repeat(2) {
            assert_eq!(value_or_sqlstate(client, sql).await, "100", "{sql}");
        }
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn clients_with_different_paths_take_turns_on_one_connection() {
    for primary in primaries() {
        let pooled = start(primary).await;
        let work = async |set: &str| {
            let client = pooled.client(set).await;
            for _ in 0..10 {
                assert_eq!(value_or_sqlstate(&client, NET).await, "100", "{set}");
            }
        };
        let (a, b) = ("SET search_path = a", "SET search_path = b");
        tokio::join!(work(a), work(b), work(a), work(b));
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_client_keeps_the_backend_with_its_types() {
    for primary in primaries() {
        let pooled = start(primary).await;
        let clients = [pooled.client("SET search_path = a").await];
        assert_eq!(count_backends(&clients, &["BEGIN"], &["COMMIT"]).await, 1);
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_function_with_its_own_path_does_not_separate_clients() {
    let backend = "SELECT pg_backend_pid() WHERE public.net_of_a() = 100";
    for primary in primaries() {
        let pooled = start(primary).await;
        let a = connect_with(pooled.port, "-c search_path=a").await;
        let b = connect_with(pooled.port, "-c search_path=b").await;
        until("the clients share a backend", async || {
            let pid = value_or_sqlstate(&a, backend).await;
            !pid.is_empty() && pid == value_or_sqlstate(&b, backend).await
        })
        .await;
    }
}

/// An inspection counts all prepared statements of a session as run once one of them has.
#[tokio::test(flavor = "multi_thread")]
async fn a_prepared_statement_does_not_adopt_the_types_of_another_path() {
    for primary in primaries() {
        let pooled = start(primary).await;
        pooled.administer("ALTER ROLE app SET search_path = b").await;
        for set in ["SET search_path = b", "RESET search_path"] {
            let (a, b) = (pooled.client("SET search_path = a").await, pooled.client(set).await);
            let net = b.prepare(NET).await.expect("prepare the call");
            let ping = b.prepare("SELECT 1").await.expect("prepare the ping");
            assert_eq!(value_or_sqlstate(&a, NET).await, "100", "{set}");
            b.query_one(&ping, &[]).await.expect("run the ping");
            // The session is inspected, and keeps its connection.
            run(&b, "SET work_mem = '5MB'").await;
            let row = b.query_one(&net, &[]).await.expect("run the call");
            assert_eq!(row.get::<_, i32>(0), 100, "{set}");
        }
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn types_follow_a_pipelined_change_of_the_path() {
    for primary in primaries() {
        let pooled = start(primary).await;
        let set = "SET search_path = a";
        let (stays, switches) = (pooled.client(set).await, pooled.client(set).await);
        for client in [&stays, &switches] {
            assert_eq!(value_or_sqlstate(client, NET).await, "100");
        }
        let ((), net) =
            tokio::join!(run(&switches, "SET search_path = b"), value_or_sqlstate(&switches, NET));
        assert_eq!(net, "100");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn types_follow_the_path_once_a_second_schema_has_their_name() {
    for primary in primaries() {
        let pooled = start(primary).await;
        pooled.administer("ALTER TABLE b.orders RENAME TO drafts").await;
        let a = pooled.client("SET search_path = a").await;
        assert_eq!(value_or_sqlstate(&a, NET).await, "100");
        pooled.interpose().await;
        pooled.administer("ALTER TABLE b.drafts RENAME TO orders").await;
        let b = pooled.client("SET search_path = b").await;
        for client in [&b, &a].repeat(2) {
            assert_eq!(value_or_sqlstate(client, NET).await, "100");
        }
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn types_that_only_one_schema_has_do_not_separate_clients() {
    for primary in primaries() {
        let pooled = start(primary).await;
        pooled.administer("DROP SCHEMA b CASCADE").await;
        let clients = [connect_app(pooled.port).await, connect_app(pooled.port).await];
        for (before, after) in [
            (["BEGIN", "SELECT set_config('search_path', 'a', true)"], "COMMIT"),
            (["BEGIN", "SET search_path = a"], "COMMIT"),
            (["SELECT 1", "SET search_path = a"], "RESET ALL"),
        ] {
            assert_eq!(count_backends(&clients, &before, &[after]).await, 1, "{before:?}");
        }
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_client_that_resets_its_session_keeps_its_backend() {
    let roles = "ALTER ROLE app SET search_path = a; CREATE ROLE tenant ROLE app; \
        GRANT USAGE ON SCHEMA a TO tenant; GRANT SELECT ON a.orders TO tenant";
    for primary in primaries() {
        let pooled = start(primary).await;
        pooled.administer(roles).await;
        let clients = [connect_app(pooled.port).await];
        for (before, after) in [
            ("SELECT 1", "RESET ALL"),
            ("SET search_path = public, a", "RESET ALL"),
            ("SET ROLE tenant", "RESET ROLE"),
        ] {
            assert_eq!(count_backends(&clients, &[before], &[after]).await, 1, "{before}");
        }
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn another_spelling_of_the_path_keeps_the_backend() {
    let respell = "SELECT set_config('search_path', 'A,public', false)";
    for primary in primaries() {
        let pooled = start(primary).await;
        let clients = [pooled.client("SET search_path = a, public").await];
        assert_eq!(count_backends(&clients, &[], &[respell]).await, 1);
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_set_clause_with_the_user_schema_does_not_close_the_backend() {
    for primary in primaries() {
        let pooled = start(primary).await;
        pooled.administer("ALTER FUNCTION public.net() SET search_path = \"$user\", a").await;
        let clients = [connect_app(pooled.port).await];
        assert_eq!(count_backends(&clients, &[], &[]).await, 1);
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn types_follow_the_role_of_the_transaction() {
    let a = ["BEGIN", "SET LOCAL ROLE a", NET, "COMMIT"];
    let b = ["BEGIN", "SET LOCAL ROLE b", NET, "COMMIT"];
    assert_same_as_direct(TENANT_ROLES, [&a, &b]).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn types_follow_the_owner_of_a_security_definer() {
    let setup = format!(
        "{TENANT_ROLES}; \
         CREATE FUNCTION public.net_as_b() RETURNS int LANGUAGE plpgsql SECURITY DEFINER AS \
           'BEGIN RETURN public.net(); END'; \
         ALTER FUNCTION public.net_as_b() OWNER TO b"
    );
    let (a, b) = (["SET ROLE a", NET], ["SET ROLE a", "SELECT public.net_as_b()"]);
    assert_same_as_direct(&setup, [&a, &b]).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn types_follow_the_first_transaction_that_changes_the_path() {
    let switches = ["BEGIN", "SELECT 1", "SET LOCAL search_path = b", NET, "COMMIT"];
    assert_same_as_direct(DEFAULT_A, [&[NET], &switches]).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn types_follow_a_reset_within_the_transaction() {
    let set = "SET search_path = b";
    let resets = [set, "BEGIN", "RESET ALL", NET, "COMMIT"];
    assert_same_as_direct(DEFAULT_A, [&[set, NET], &resets]).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn types_follow_a_change_under_a_computed_name() {
    let switches = ["BEGIN", "SELECT set_config('search_' || 'path', 'b', true)", NET, "COMMIT"];
    assert_same_as_direct(DEFAULT_A, [&[NET], &switches]).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn types_follow_the_path_of_a_pinned_session() {
    let pinned = ["CREATE TEMP TABLE scratch ()", "SET search_path = b", NET];
    assert_same_as_direct(DEFAULT_A, [&[NET], &pinned]).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn types_follow_a_temporary_table_with_a_name_of_several_schemas() {
    let hides = ["CREATE TEMP TABLE orders AS SELECT 19 AS tax, 100 AS price", NET];
    assert_same_as_direct(DEFAULT_A, [&[NET], &hides]).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn types_follow_a_temporary_table_with_a_name_of_one_schema() {
    let hides = ["CREATE TEMP TABLE orders AS SELECT 19 AS tax, 100 AS price", NET];
    assert_same_as_direct(&format!("DROP SCHEMA b CASCADE; {DEFAULT_A}"), [&[NET], &hides]).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn types_follow_a_temporary_table_late_in_a_long_request() {
    let comment = "x".repeat(1000);
    let create =
        format!("/* {comment} */ CREATE TEMP TABLE orders AS SELECT 19 AS tax, 100 AS price");
    let setup = format!("DROP SCHEMA b CASCADE; {DEFAULT_A}");
    assert_same_as_direct(&setup, [&[NET], &[&create, NET]]).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn the_column_type_of_a_dropped_temporary_table_reaches_no_other_client() {
    let setup = format!(
        "DROP SCHEMA b CASCADE; {DEFAULT_A}; SET search_path = a; \
         CREATE FUNCTION public.price() RETURNS text LANGUAGE plpgsql AS \
           'DECLARE p orders.price%TYPE := 100; BEGIN RETURN p; END'"
    );
    let price = "SELECT public.price()";
    let hides = ["CREATE TEMP TABLE orders (price numeric(4, 1))", price, "DROP TABLE orders", NET];
    assert_same_as_direct(&setup, [&hides, &[price]]).await;
}

/// PostgreSQL plans again for a backend's first temporary table, but not for a later one.
#[tokio::test(flavor = "multi_thread")]
async fn plans_follow_a_temporary_table_on_a_backend_that_has_had_one() {
    let price = create_function("price() RETURNS text", "BEGIN RETURN price FROM orders; END");
    let call = "SELECT public.price()";
    let reads = ["CREATE TEMP TABLE scratch () ON COMMIT DROP", call];
    let create = "CREATE TEMP TABLE orders ON COMMIT DROP AS SELECT 7 AS price";
    let hides = ["BEGIN", "SELECT 1", create, call, "COMMIT", call];
    for primary in primaries() {
        let pooled =
            PoolFixture::start_on(primary, "CREATE TABLE orders AS SELECT 100 AS price", |_| {})
                .await;
        pooled.administer(&price).await;
        let results = compare_with_direct(&pooled, [&reads, &hides]).await;
        assert_eq!([&results[1], &results[5], &results[7]], ["100", "7", "100"]);
    }
}

/// The client can neither log in nor use the open connection, so waiting for the pool would not help.
#[tokio::test(flavor = "multi_thread")]
async fn an_old_password_is_reported_if_all_backends_have_other_types() {
    let pooled = PoolFixture::start_on(Postgres::primary(), "", |s| s.pool_size = 4).await;
    pooled.administer(&format!("{SCHEMA}; {DEFAULT_A}")).await;
    let (a, b) = (connect_app(pooled.port).await, connect_app(pooled.port).await);
    let pid = value_or_sqlstate(&a, BACKEND_OF_NET).await;
    let close_others = format!(
        "SELECT pg_terminate_backend(pid) FROM pg_stat_activity WHERE usename = 'app' AND pid <> {pid}"
    );
    pooled.administer("ALTER ROLE app PASSWORD 'changed'").await;
    pooled.administer(&close_others).await;
    pooled.until_backends(1, "true").await;
    assert_eq!(value_or_sqlstate(&b, NET).await, "28P01");
    assert_eq!(value_or_sqlstate(&a, BACKEND_OF_NET).await, pid);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_backend_with_the_types_of_a_disconnected_client_is_replaced() {
    let pooled = PoolFixture::start_on(Postgres::primary(), "", |settings| {
        (settings.pool_size, settings.pool.min_pool_size) = (2, 2);
    })
    .await;
    pooled.administer(&format!("{SCHEMA}; {DEFAULT_A}")).await;
    let (_stays, leaves) = (connect_app(pooled.port).await, connect_app(pooled.port).await);
    let pid = value_or_sqlstate(&leaves, BACKEND_OF_NET).await;
    drop(leaves);
    pooled.until_backends(0, &format!("pid = {pid}")).await;
    pooled.until_backends(2, "true").await;
}

/// Returns what a client with an old password gets from `net`, after its type has become ambiguous.
pub(super) async fn net_with_old_password(pooled: &PoolFixture) -> String {
    pooled.administer("ALTER TABLE b.orders RENAME TO drafts").await;
    let a = pooled.client("SET search_path = a").await;
    assert_eq!(value_or_sqlstate(&a, NET).await, "100");
    let b = pooled.client("SET search_path = b").await;
    pooled.administer("ALTER ROLE app PASSWORD 'changed'").await;
    until("the proxy notices the new password", async || {
        let sessions = pooled.proxy.inner.stats().cluster_stats().remove(0).sessions;
        sessions.iter().any(|session| session.unmovable_reason.is_some())
    })
    .await;
    pooled.administer("ALTER TABLE b.drafts RENAME TO orders").await;
    // The inspection after this statement finds the second type.
    run(&b, "SET work_mem = '5MB'").await;
    value_or_sqlstate(&b, NET).await
}

#[tokio::test(flavor = "multi_thread")]
async fn an_old_password_keeps_no_backend_whose_types_have_become_ambiguous() {
    assert_eq!(net_with_old_password(&start(Postgres::primary()).await).await, "28P01");
}
