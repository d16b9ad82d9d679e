//! Tests that a login trigger has the same effect through the proxy as on a direct connection.

use super::*;
use crate::pool_fixture::{PoolFixture, value_or_sqlstate};
use crate::settings::{run, switch_over};

/// Returns a pool whose connection is older than the trigger, or `None` before PostgreSQL 17.
async fn with_trigger(body: &str) -> Option<PoolFixture> {
    let pooled = PoolFixture::start("", |_| {}).await;
    (pooled.primary.major() >= 17).then_some(())?;
    pooled.interpose().await;
    let create = format!(
        "CREATE FUNCTION on_login() RETURNS event_trigger LANGUAGE plpgsql AS $$BEGIN {body}; END$$; \
         CREATE EVENT TRIGGER on_login ON login EXECUTE FUNCTION on_login()"
    );
    pooled.administer(&create).await;
    Some(pooled)
}

#[tokio::test(flavor = "multi_thread")]
async fn the_trigger_sees_the_startup_parameters_of_each_client() {
    let body = "PERFORM set_config('search_path', concat('s', current_setting('application_name'), \
                current_setting('app.tenant', true)), false)";
    let Some(pooled) = with_trigger(body).await else {
        quorate_testkit::skip_version!("login triggers need PostgreSQL 17");
    };
    assert_eq!(value_or_sqlstate(&pooled.client("").await, "SHOW search_path").await, "s");
    for (name, tenant) in [("a", 1), ("b", 2), ("b", 3)] {
        let mut config = config(pooled.port, USER);
        config.application_name(name).options(format!("-c app.tenant={tenant}"));
        let (client, connection) = config.connect(NoTls).await.expect("log in");
        tokio::spawn(connection);
        assert_eq!(
            value_or_sqlstate(&client, "SHOW search_path").await,
            format!("s{name}{tenant}")
        );
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn the_trigger_can_admit_clients_by_name() {
    let body = "IF current_setting('application_name') <> 'shop' THEN RAISE 'refused'; END IF";
    let Some(pooled) = with_trigger(body).await else {
        quorate_testkit::skip_version!("login triggers need PostgreSQL 17");
    };
    for name in ["shop", "other", "shop"] {
        let login = config(pooled.port, USER).application_name(name).connect(NoTls).await;
        assert_eq!(login.is_ok(), name == "shop", "{name}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_move_keeps_the_settings_of_the_first_login_and_their_resets() {
    let body =
        "SET lock_timeout = '9s'; PERFORM set_config('app.id', gen_random_uuid()::text, false)";
    let Some(pooled) = with_trigger(body).await else {
        quorate_testkit::skip_version!("login triggers need PostgreSQL 17");
    };
    let state = "SELECT current_setting('lock_timeout') || current_setting('app' || '.id')";
    let mut sessions = Vec::new();
    for port in [pooled.port, pooled.proxy.rw] {
        for sql in ["SELECT 1", "RESET lock_timeout"] {
            let client = connect_app(port).await;
            run(&client, sql).await;
            sessions.push((value_or_sqlstate(&client, state).await, client));
        }
    }
    switch_over(&pooled, 1).await;
    for (before, client) in sessions {
        assert!(before.contains('-'), "{before}");
        assert_eq!(value_or_sqlstate(&client, state).await, before);
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_session_does_not_outlive_the_temporary_table_of_its_login() {
    let body = "CREATE TEMP TABLE cart (item int)";
    let Some(pooled) = with_trigger(body).await else {
        quorate_testkit::skip_version!("login triggers need PostgreSQL 17");
    };
    let client = connect_app(pooled.proxy.rw).await;
    run(&client, "INSERT INTO cart VALUES (1)").await;
    switch_over(&pooled, 1).await;
    until("the session is terminated", async || client.is_closed()).await;
}
