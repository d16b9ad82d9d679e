//! Tests that a pooled client may disconnect in any protocol state.

use super::*;
use crate::pool_fixture::{Pooled, answer};
use crate::sessions::{BIND, Bare, EXECUTE, SYNC};

const UPDATE: (u8, &[u8]) = (b'Q', b"BEGIN; UPDATE t SET n = 1\0");
const FLUSH: (u8, &[u8]) = (b'H', b"");

#[tokio::test(flavor = "multi_thread")]
async fn a_client_that_leaves_holds_no_lock_and_no_connection() {
    let pooled = Pooled::start("CREATE TABLE t AS SELECT 0 AS n", |_| {}).await;
    let parse = (b'P', &b"\0UPDATE t SET n = 1\0\0\0"[..]);
    let copy = (b'P', &b"\0COPY t FROM STDIN\0\0\0"[..]);
    let sleep = (b'Q', &b"UPDATE t SET n = 1; SELECT pg_sleep(600)\0"[..]);
    let rows = (b'Q', &b"BEGIN; UPDATE t SET n = 1; SELECT generate_series(1, 1000000000)\0"[..]);
    for (messages, reached) in [
        (&[UPDATE][..], "state = 'idle in transaction'"),
        (&[UPDATE, (b'Q', b"SELECT 1 / 0\0")], "state LIKE '%aborted%'"),
        (&[parse, BIND, EXECUTE], "backend_xid IS NOT NULL"),
        (&[parse, BIND, EXECUTE, FLUSH], "backend_xid IS NOT NULL"),
        (
            &[(b'Q', b"COPY t FROM STDIN\0"), (b'd', b"1\n")],
            "state = 'active' AND query LIKE 'COPY%'",
        ),
        (&[copy, BIND, EXECUTE, SYNC, (b'd', b"1\n")], "state = 'active' AND query LIKE 'COPY%'"),
        (&[sleep], "wait_event = 'PgSleep'"),
        (&[sleep, sleep, sleep], "wait_event = 'PgSleep'"),
        (&[rows], "wait_event = 'ClientWrite'"),
        (&[(b'P', b"\0SELECT 42\0\0\0"), BIND, EXECUTE, SYNC, FLUSH], "true"),
    ] {
        for says_goodbye in [true, false] {
            let mut client = Bare::enter(pooled.port).await;
            client.say(messages).await;
            pooled.until_backends(1, reached).await;
            if says_goodbye {
                client.say(&[(b'X', b"")]).await;
            }
            drop(client);
            let next = enter(pooled.port).await;
            let rows = answer(
                &next,
                "BEGIN; LOCK t NOWAIT; SELECT string_agg(n::text, ' ') FROM t; COMMIT",
            )
            .await;
            assert_eq!(rows, "0", "{messages:?}, with Terminate: {says_goodbye}");
            drop(next);
            until("both have left", async || pooled.way.proxy.clients() == 0).await;
        }
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn the_pool_size_is_a_limit_when_clients_give_up() {
    let pooled = Pooled::start("", |settings| settings.pool_size = 2).await;
    for i in 0..8 {
        let mut client = Bare::enter(pooled.port).await;
        client.say(&[(b'Q', format!("SELECT pg_sleep(600), {i}\0").as_bytes())]).await;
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
    let pooled = Pooled::start(schema, |_| {}).await;
    let other = enter(pooled.port).await;
    // The server answers the first Sync only if the COPY fails before it has read anything.
    for (table, outcomes) in [("shut", &["P0001", ""][..]), ("t", &["22P02"])] {
        let (mut client, copy) =
            (Bare::enter(pooled.port).await, format!("\0COPY {table} FROM STDIN\0\0\0"));
        client
            .say(&[(b'P', copy.as_bytes()), BIND, EXECUTE, SYNC, (b'd', b"x\n"), (b'c', b""), SYNC])
            .await;
        for outcome in outcomes {
            assert_eq!(client.outcome().await, *outcome);
        }
        for n in ["1", "2"] {
            assert_eq!(answer(&other, &format!("SELECT {n}")).await, n);
        }
        assert_eq!(client.ask(&[(b'Q', b"SELECT 1 / 0\0")]).await, "22012");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_terminated_backend_is_reported_in_the_words_of_postgresql() {
    let pooled = Pooled::start("", |_| {}).await;
    for begin in ["", "BEGIN"] {
        let client = pooled.client(begin).await;
        let error = client
            .batch_execute("SELECT pg_terminate_backend(pg_backend_pid())")
            .await
            .unwrap_err();
        let (code, text) = told(&error);
        assert!(code == "57P01" && text.contains("administrator command"), "{code} {text}");
    }
}
