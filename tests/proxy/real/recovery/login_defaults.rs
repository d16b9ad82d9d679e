//! A session keeps the defaults that its role and its database had at its login.

use super::*;
use crate::pool_fixture::{PoolFixture, value_or_sqlstate};
use crate::settings::{connect_with, run, switch_over};

const SCHEMA: &str = "CREATE SCHEMA a; CREATE SCHEMA b; \
    CREATE TABLE a.origin AS SELECT 'a'::text AS name; CREATE TABLE b.origin AS SELECT 'b'::text AS name; \
    GRANT USAGE ON SCHEMA a, b TO PUBLIC; GRANT SELECT ON a.origin, b.origin TO PUBLIC";
const FIRST_DEFAULTS: &str = "CREATE ROLE owner ROLE app; ALTER ROLE app SET search_path = a; \
    ALTER DATABASE postgres SET app.tenant = 'database'; ALTER ROLE app SET app.tenant = 'ä \\ 1'; \
    ALTER ROLE app SET IntervalStyle = iso_8601";
/// They change, add and remove defaults.
const CHANGES: [&str; 2] = [
    "ALTER ROLE app SET search_path = b; ALTER ROLE app RESET app.tenant; \
     ALTER DATABASE postgres SET TimeZone = 'Asia/Tokyo'; ALTER ROLE app RESET IntervalStyle; \
     ALTER ROLE app SET work_mem = '3MB'; ALTER ROLE app SET app.empty = ''",
    "ALTER ROLE app SET role = owner; ALTER DATABASE postgres RESET app.tenant; \
     ALTER ROLE app IN DATABASE postgres SET default_transaction_isolation = 'repeatable read'",
];
const STATE: &str = "SELECT concat_ws('|', name, current_user, current_setting('app.tenant', true), \
    current_setting('TimeZone'), interval '1 day', current_setting('transaction_isolation')) FROM origin";
const CONFIGURED: &str =
    "SELECT current_setting('app.region') || ' ' || current_setting('app.zone')";

/// A session through the proxy, and a direct one that has logged in at the same time.
struct Pair {
    proxied: Client,
    direct: Client,
}

impl Pair {
    async fn connect(port: SocketAddr, server: &Postgres, options: &str) -> Pair {
        let direct = connect_with(([127, 0, 0, 1], server.port).into(), options).await;
        Pair { proxied: connect_with(port, options).await, direct }
    }

    async fn compare(&self, when: &str) {
        for sql in ["SELECT", "RESET ALL; RESET ROLE"] {
            run(&self.proxied, sql).await;
            run(&self.direct, sql).await;
            let expected = value_or_sqlstate(&self.direct, STATE).await;
            assert!(expected.contains('|'), "{expected}");
            assert_eq!(value_or_sqlstate(&self.proxied, STATE).await, expected, "{when}: {sql}");
        }
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn pooled_sessions_keep_the_defaults_of_their_logins() {
    for primary in [Some(Postgres::primary()), primary_with_library()].into_iter().flatten() {
        let pooled = PoolFixture::start_on(primary, "", |_| {}).await;
        pooled.administer(SCHEMA).await;
        let mut pairs = Vec::new();
        for change in [FIRST_DEFAULTS, CHANGES[0], CHANGES[1]] {
            pooled.administer(change).await;
            for options in ["", "-c search_path=b", "-c TimeZone=Europe/Berlin"] {
                pairs.push(Pair::connect(pooled.port, &pooled.primary, options).await);
            }
            for pair in pairs.iter().rev().chain(&pairs) {
                pair.compare(change).await;
            }
        }
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn migrated_sessions_keep_the_defaults_of_their_logins() {
    let failover = Failover::start(false, "").await;
    run(&failover.admin, SCHEMA).await;
    let mut pairs = Vec::new();
    for change in [FIRST_DEFAULTS, CHANGES[0], CHANGES[1]] {
        run(&failover.admin, change).await;
        for port in &failover.ports[..2] {
            for options in ["", "-c search_path=b"] {
                pairs.push(Pair::connect(*port, &failover.old, options).await);
            }
        }
    }
    until_replayed(&failover.old, &failover.new).await;
    failover.promote().await;
    failover.activate();
    until("the dedicated sessions migrate", async || failover.counters().moved >= 6).await;
    for pair in &pairs {
        pair.compare("after the failover").await;
    }
}

/// No startup option makes a setting undefined again, so it becomes empty, as after `RESET`. That
/// must not happen to the setting of an extension, or to one from the configuration files.
#[tokio::test(flavor = "multi_thread")]
async fn a_session_survives_a_new_custom_setting() {
    let failover = Failover::start(false, "").await;
    for server in [&failover.old, &failover.new] {
        let admin = server.superuser().await;
        run(&admin, "SET app.region = ''; SET app.zone = ''").await;
        run(&admin, "ALTER SYSTEM SET app.region = 'file'").await;
        run(&admin, "ALTER SYSTEM SET app.zone = 'ä'").await;
        run(&admin, "SELECT pg_reload_conf()").await;
        until("the server reloads", async || {
            value_or_sqlstate(&server.superuser().await, CONFIGURED).await == "file ä"
        })
        .await;
    }
    let mut clients = Vec::new();
    for port in &failover.ports[..2] {
        clients.push((connect_with(*port, "").await, ""));
        clients.push((connect_with(*port, "-c app.tenant=own").await, "own"));
    }
    let change = "ALTER ROLE app SET app.tenant = 'other'; \
        ALTER ROLE app SET app.region = 'role'; ALTER DATABASE postgres SET app.zone = ''; \
        ALTER ROLE app SET session_preload_libraries = postgres_fdw; \
        ALTER ROLE app SET postgres_fdw.application_name = 'new'";
    run(&failover.admin, change).await;
    until_replayed(&failover.old, &failover.new).await;
    failover.promote().await;
    failover.activate();
    until("the dedicated sessions migrate", async || failover.counters().moved >= 2).await;
    // PostgreSQL 15 was the first to define it.
    let defined = "SELECT setting FROM pg_settings WHERE name = 'postgres_fdw.application_name'";
    let direct = connect_with(([127, 0, 0, 1], failover.new.port).into(), "").await;
    let default = value_or_sqlstate(&direct, defined).await;
    for (client, expected) in clients {
        for sql in ["SHOW app.tenant", "RESET ALL; SHOW app.tenant"] {
            assert_eq!(value_or_sqlstate(&client, sql).await, expected, "{sql}");
        }
        assert_eq!(value_or_sqlstate(&client, defined).await, default);
        assert_eq!(value_or_sqlstate(&client, CONFIGURED).await, "file ä");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn defaults_are_kept_without_access_to_their_catalog() {
    let failover = Failover::start(false, "").await;
    run(&failover.admin, SCHEMA).await;
    let setup =
        "REVOKE SELECT ON pg_db_role_setting FROM PUBLIC; ALTER ROLE app SET search_path = a";
    run(&failover.admin, setup).await;
    let pair = Pair::connect(failover.proxy.rw, &failover.old, "").await;
    run(&failover.admin, "ALTER ROLE app SET search_path = b").await;
    until_replayed(&failover.old, &failover.new).await;
    failover.promote().await;
    failover.activate();
    until("the session migrates", async || failover.counters().moved == 1).await;
    pair.compare("after the failover").await;
}

/// All databases share a role's defaults, in the encoding of the one in which they were set.
#[tokio::test(flavor = "multi_thread")]
async fn a_session_migrates_with_a_default_in_another_encoding() {
    let failover = Failover::start(false, "").await;
    let create = "CREATE DATABASE latin ENCODING 'LATIN1' LOCALE 'C' TEMPLATE template0";
    run(&failover.admin, create).await;
    let alter = r"ALTER ROLE app SET application_name = E'\xe4 x'";
    psql(failover.old.port, "dbname=latin", alter).expect(alter);
    let client = connect_with(failover.proxy.rw, "").await;
    until_replayed(&failover.old, &failover.new).await;
    failover.promote().await;
    failover.activate();
    until("the session migrates", async || failover.counters().moved == 1).await;
    run(&client, "SELECT").await;
}

/// The proxy's first query waits for a lock that the login itself does not need. The proxy's own
/// connection is in another database.
#[tokio::test(flavor = "multi_thread")]
async fn defaults_that_change_during_a_login_are_kept() {
    let pooled = PoolFixture::start("", |settings| settings.pool_size = 2).await;
    change_defaults_during_logins(&pooled, 1, "").await;
    let revoke = "REVOKE EXECUTE ON FUNCTION pg_conf_load_time FROM PUBLIC";
    change_defaults_during_logins(&pooled, 2, revoke).await;
}

/// Uses a new database, in which the superuser first runs `revoke`.
async fn change_defaults_during_logins(pooled: &PoolFixture, epoch: u64, revoke: &str) {
    let database = format!("raced{epoch}");
    let connect_as = async |port: SocketAddr, user: &str| {
        let mut config = config(port, user);
        let (client, connection) = config.dbname(&database).connect(NoTls).await.expect("log in");
        tokio::spawn(connection);
        client
    };
    let connect = async |port: SocketAddr| connect_as(port, USER).await;
    let state = "SELECT concat_ws('|', current_setting('search_path'), interval '1 day', \
        current_setting('bytea_output'), current_setting('app.' || 'changed'), \
        nullif(current_setting('app.' || 'added', true), ''), \
        current_setting('xmlbinary'), current_setting('xmloption'))";
    pooled.administer(&format!("CREATE DATABASE {database}")).await;
    let setup = "ALTER DATABASE raced SET search_path = a; \
        ALTER DATABASE raced SET IntervalStyle = iso_8601; ALTER DATABASE raced SET app.changed = 1; \
        ALTER DATABASE raced SET xmlbinary = hex; ALTER ROLE app IN DATABASE raced SET xmloption = document";
    pooled.administer(&setup.replace("raced", &database)).await;
    let direct_port: SocketAddr = ([127, 0, 0, 1], pooled.primary.port).into();
    let admin = connect_as(direct_port, "postgres").await;
    run(&admin, revoke).await;
    let direct = connect(direct_port).await;
    let change = "BEGIN; ALTER DATABASE raced SET search_path = b; \
        ALTER DATABASE raced SET IntervalStyle = postgres; ALTER DATABASE raced SET bytea_output = escape; \
        ALTER DATABASE raced SET app.changed = 2; ALTER DATABASE raced SET app.added = 2; \
        ALTER DATABASE raced RESET xmlbinary; ALTER ROLE app IN DATABASE raced RESET ALL; \
        LOCK pg_operator";
    run(&admin, &change.replace("raced", &database)).await;
    let commit = async {
        // Before PostgreSQL 14, the first query asks whether the server is a primary.
        pooled.until_backends(2, "wait_event_type = 'Lock' AND query ~ 'SELECT'").await;
        run(&admin, "COMMIT").await;
    };
    let (dedicated, shared, ()) =
        tokio::join!(connect(pooled.proxy.rw), connect(pooled.port), commit);
    let (later, later_direct) = (connect(pooled.port).await, connect(direct_port).await);
    let (old, new) =
        (value_or_sqlstate(&direct, state).await, value_or_sqlstate(&later_direct, state).await);
    assert_eq!(
        [old.as_str(), new.as_str()],
        ["a|P1D|hex|1|hex|document", "b|1 day|escape|2|2|base64|content"]
    );
    assert_eq!(value_or_sqlstate(&later, state).await, new, "{revoke}");
    let moved = || pooled.proxy.inner.stats().cluster_stats()[0].counters.moved;
    let before = moved();
    switch_over(pooled, epoch).await;
    until("the dedicated session migrates", async || moved() > before).await;
    for client in [&dedicated, &shared] {
        assert_eq!(value_or_sqlstate(client, state).await, old, "{revoke}");
    }
}
