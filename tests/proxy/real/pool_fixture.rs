//! A primary behind a pool, for tests in which clients take a connection from each other.

use tokio_postgres::SimpleQueryMessage;

use super::*;

/// Starts a primary, or skips the test if the server library is not installed.
pub(super) fn primary_with_library() -> Option<Postgres> {
    let primary = Postgres::primary();
    if !primary.enable_pool_library() {
        quorate_testkit::skip!("the server library is not installed; run `make pool-library`");
    }
    Some(primary)
}

pub(super) struct PoolFixture {
    pub(super) primary: Postgres,
    /// A direct session of the superuser.
    pub(super) admin: Client,
    pub(super) proxy: TestProxy,
    pub(super) port: SocketAddr,
}

impl PoolFixture {
    /// The pool has one connection, unless `change` says otherwise. The user owns what `schema`
    /// creates.
    pub(super) async fn start(schema: &str, change: impl FnOnce(&mut Settings)) -> PoolFixture {
        Self::start_on(Postgres::primary(), schema, change).await
    }

    pub(super) async fn start_on(
        primary: Postgres,
        schema: &str,
        change: impl FnOnce(&mut Settings),
    ) -> PoolFixture {
        quorate_servers::proxied_postgres::psql(primary.port, "", schema)
            .expect("create the schema");
        let (proxy, port) = pool::start_pool(&primary, |settings| {
            settings.pool_size = 1;
            change(settings);
        });
        PoolFixture { admin: primary.superuser().await, primary, proxy, port }
    }

    pub(super) async fn client(&self, setup: &str) -> Client {
        let client = connect_app(self.port).await;
        client.batch_execute(setup).await.expect(setup);
        client
    }

    /// Runs a query from another client, which takes over the pooled connection.
    pub(super) async fn interpose(&self) {
        self.client("SELECT 1").await;
    }

    pub(super) async fn administer(&self, sql: &str) {
        self.admin.batch_execute(sql).await.expect(sql);
    }

    /// The number of the user's backends that meet a condition on `pg_stat_activity`.
    pub(super) async fn backends(&self, condition: &str) -> usize {
        let sql = format!(
            "SELECT count(*)::text FROM pg_stat_activity WHERE usename = 'app' AND {condition}"
        );
        query_value(&self.admin, &sql).await.parse().expect("parse the number")
    }

    pub(super) async fn until_backends(&self, count: usize, condition: &str) {
        until(condition, async || self.backends(condition).await == count).await;
    }
}

/// The first value that a simple query returns, or the SQLSTATE of its error.
pub(super) async fn value_or_sqlstate(client: &Client, sql: &str) -> String {
    let first = |message: &SimpleQueryMessage| match message {
        SimpleQueryMessage::Row(row) => Some(row.get(0).unwrap_or_default().to_owned()),
        _ => None,
    };
    match tokio::time::timeout(2 * TEST_TIMEOUT, client.simple_query(sql)).await.expect(sql) {
        Ok(messages) => messages.iter().find_map(first).unwrap_or_default(),
        Err(error) => db_error(&error).0,
    }
}
