//! Tests that a pooled client may disconnect in any protocol state.

use quorate_pgwire::protocol::frontend;

use super::*;
use crate::pool_fixture::{PoolFixture, value_or_sqlstate};
use crate::sessions::{BIND, EXECUTE, RawClient, SYNC};

const UPDATE: (u8, &[u8]) = (frontend::QUERY, b"BEGIN; UPDATE t SET n = 1\0");
const FLUSH: (u8, &[u8]) = (frontend::FLUSH, b"");

#[tokio::test(flavor = "multi_thread")]
async fn a_disconnected_client_holds_no_lock_and_no_connection() {
    let pooled = PoolFixture::start("CREATE TABLE t AS SELECT 0 AS n", |_| {}).await;
    let parse = (frontend::PARSE, &b"\0UPDATE t SET n = 1\0\0\0"[..]);
    let copy = (frontend::PARSE, &b"\0COPY t FROM STDIN\0\0\0"[..]);
    let sleep = (frontend::QUERY, &b"UPDATE t SET n = 1; SELECT pg_sleep(600)\0"[..]);
    let rows = (
        frontend::QUERY,
        &b"BEGIN; UPDATE t SET n = 1; SELECT generate_series(1, 1000000000)\0"[..],
    );
    for (messages, reached) in [
        (&[UPDATE][..], "state = 'idle in transaction'"),
        (&[UPDATE, (frontend::QUERY, b"SELECT 1 / 0\0")], "state LIKE '%aborted%'"),
        (&[parse, BIND, EXECUTE], "backend_xid IS NOT NULL"),
        (&[parse, BIND, EXECUTE, FLUSH], "backend_xid IS NOT NULL"),
        (
            &[(frontend::QUERY, b"COPY t FROM STDIN\0"), (frontend::COPY_DATA, b"1\n")],
            "state = 'active' AND query LIKE 'COPY%'",
        ),
        (
            &[copy, BIND, EXECUTE, SYNC, (frontend::COPY_DATA, b"1\n")],
            "state = 'active' AND query LIKE 'COPY%'",
        ),
        (&[sleep], "wait_event = 'PgSleep'"),
        (&[sleep, sleep, sleep], "wait_event = 'PgSleep'"),
        (&[rows], "wait_event = 'ClientWrite'"),
        (&[(frontend::PARSE, b"\0SELECT 42\0\0\0"), BIND, EXECUTE, SYNC, FLUSH], "true"),
    ] {
        for sends_terminate in [true, false] {
            let mut client = RawClient::connect(pooled.port).await;
            client.send(messages).await;
            pooled.until_backends(1, reached).await;
            if sends_terminate {
                client.send(&[(frontend::TERMINATE, b"")]).await;
            }
            drop(client);
            let next = connect_app(pooled.port).await;
            let rows = value_or_sqlstate(
                &next,
                "BEGIN; LOCK t NOWAIT; SELECT string_agg(n::text, ' ') FROM t; COMMIT",
            )
            .await;
            assert_eq!(rows, "0", "{messages:?}, with Terminate: {sends_terminate}");
            drop(next);
            until("both clients have disconnected", async || {
                pooled.proxy.inner.client_count() == 0
            })
            .await;
        }
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn pool_size_holds_when_clients_disconnect_mid_query() {
    let pooled = PoolFixture::start("", |settings| settings.pool_size = 2).await;
    for i in 0..8 {
        let mut client = RawClient::connect(pooled.port).await;
        client.send(&[(frontend::QUERY, format!("SELECT pg_sleep(600), {i}\0").as_bytes())]).await;
        pooled.until_backends(1, &format!("wait_event = 'PgSleep' AND query LIKE '%, {i}'")).await;
        assert!(pooled.backends("true").await <= 2);
    }
    pooled.until_backends(0, "state = 'active'").await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_failed_copy_leaves_no_reply_for_the_next_client() {
    let schema = "CREATE TABLE t (n int); CREATE TABLE shut (n int); \
        CREATE FUNCTION no() RETURNS trigger LANGUAGE plpgsql AS 'BEGIN RAISE ''closed''; END'; \
        CREATE TRIGGER no BEFORE INSERT ON shut EXECUTE FUNCTION no()";
    let pooled = PoolFixture::start(schema, |_| {}).await;
    let other = connect_app(pooled.port).await;
    // The server answers the first Sync only if the COPY fails before it has read anything.
    for (table, outcomes) in [("shut", &["P0001", ""][..]), ("t", &["22P02"])] {
        let (mut client, copy) =
            (RawClient::connect(pooled.port).await, format!("\0COPY {table} FROM STDIN\0\0\0"));
        client
            .send(&[
                (frontend::PARSE, copy.as_bytes()),
                BIND,
                EXECUTE,
                SYNC,
                (frontend::COPY_DATA, b"x\n"),
                (frontend::COPY_DONE, b""),
                SYNC,
            ])
            .await;
        for outcome in outcomes {
            assert_eq!(client.outcome().await, *outcome);
        }
        for n in ["1", "2"] {
            assert_eq!(value_or_sqlstate(&other, &format!("SELECT {n}")).await, n);
        }
        assert_eq!(client.exchange(&[(frontend::QUERY, b"SELECT 1 / 0\0")]).await, "22012");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn terminated_backend_error_is_passed_through() {
    let pooled = PoolFixture::start("", |_| {}).await;
    for begin in ["", "BEGIN"] {
        let client = pooled.client(begin).await;
        let error = client
            .batch_execute("SELECT pg_terminate_backend(pg_backend_pid())")
            .await
            .unwrap_err();
        let (code, text) = db_error(&error);
        assert!(code == "57P01" && text.contains("administrator command"), "{code} {text}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn the_error_of_a_backend_that_exited_while_free_reaches_no_client() {
    let pooled = PoolFixture::start("SELECT", |settings| {
        settings.server_encryption = ServerEncryption::Disable;
    })
    .await;
    if pooled.primary.major() < 14 {
        return;
    }
    // They are on different threads.
    let (next, first) = (pooled.client("SELECT 1").await, pooled.client("SELECT 1").await);
    first.batch_execute("SET idle_session_timeout = '300ms'").await.expect("set the timeout");
    drop(first);
    pooled.until_backends(0, "true").await;
    assert_eq!(value_or_sqlstate(&next, "SELECT 'done'").await, "done");
}
