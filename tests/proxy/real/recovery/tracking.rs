//! No sequence of messages hides a commit, or a change of session state, from a failover.

use super::*;

/// The proxy cannot read the session's state between these queries.
const DISCARD: &str = "Q DISCARD ALL|Q BEGIN";

/// The batches before the primary is lost, the request after that, and its replies.
type Case<'a> = (&'a [&'a str], &'a str, &'a str);

/// Runs each case on `rw_port` and `pool_port`. The session's state is captured after its first batch.
async fn check(failover: Failover, is_in_flight: bool, cases: &[Case<'_>]) {
    let mut clients = Vec::new();
    for (name, port) in ["rw_port", "pool_port"].into_iter().zip(failover.ports) {
        for case in cases {
            clients.push((RawClient::after(port, case.0[0]).await, name, case));
        }
    }
    failover.capture().await;
    for (client, _, (setup, ..)) in &mut clients {
        for batch in &setup[1..] {
            client.start(batch).await;
            client.replies_to(batch).await;
        }
    }
    failover.link.cut();
    if is_in_flight {
        for (client, _, (_, request, _)) in &mut clients {
            client.start(request).await;
        }
        failover.link.until_swallowed(clients.len()).await;
    }
    failover.promote().await;
    failover.activate();
    let mut wrong = Vec::new();
    for (mut client, port, (setup, request, expected)) in clients {
        if !is_in_flight && !request.is_empty() {
            client.start(request).await;
        }
        let replies = client.replies().await;
        if replies != *expected {
            wrong.push(format!("{port}: {setup:?}, {request}: {replies:?}"));
        }
    }
    assert!(wrong.is_empty(), "{wrong:#?}");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_commit_that_was_sent_is_never_reported_as_failed() {
    let long = "n".repeat(70);
    let (parse_long, run_long) = (format!("P {long}:COMMIT|S"), format!("B {long}|E|S"));
    let with_portal = |failing| {
        [
            "P c:COMMIT|P s:SELECT|S",
            "Q BEGIN",
            "B p:c|S",
            "Q SAVEPOINT a",
            failing,
            "Q ROLLBACK TO a",
        ]
    };
    let cases: [Case<'_>; _] = [
        (&[&parse_long, "Q BEGIN"], &run_long, "[08007]"),
        (&["P b:BEGIN|S", "P :COMMIT|S", "B none|P :SELECT|S", "B b|E|S"], "B|E|S", "[08007]"),
        (&with_portal("B none|E p|S"), "E p|S", "[08007]"),
        (&with_portal("B p:s|S"), "E p|S", "[08007]"),
        (&["P c:COMMIT|S", "Q BEGIN"], "Q EXECUTE c", "[08007]"),
        (&["P e:EXECUTE c|P c:COMMIT|S", "Q BEGIN"], "B e|E|S", "[08007]"),
        (&["Q", "Q BEGIN", "P :EXECUTE c|B p:|P c:COMMIT|S"], "E p|S", "[08007]"),
        (&["P e:EXECUTE d|P d:DELETE FROM t|P c:COMMIT|S", "Q BEGIN"], "B e|E|S", "[40001]<E>"),
        (&["P :COMMIT|B|E|S", "Q BEGIN", "P :DELETE FROM t|S"], "B|E|S", "[40001]<E>"),
    ];
    check(Failover::start(false, "").await, true, &cases).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_session_does_not_outlive_state_that_a_rollback_keeps() {
    let prepare = "Q PREPARE s AS SELECT pg_advisory_lock_shared(1)";
    // The proxy cannot read the session's state between these two transactions.
    let committed = |sql| format!("Q BEGIN; {sql}; COMMIT; BEGIN");
    let (read, lost) = ("Q TABLE t", "[40001]<E>");
    let cases: [Case<'_>; _] = [
        (&["Q", "Q BEGIN", "Q SELECT pg_try_advisory_lock_shared(1)"], "", "[57P01]"),
        (&["Q", "Q BEGIN", prepare], "", "[57P01]"),
        (&[prepare, "Q BEGIN", "B s|E|S"], "", "[57P01]"),
        (&[prepare, "Q BEGIN", "Q EXPLAIN ANALYZE EXECUTE s"], "", "[57P01]"),
        (&[prepare, "Q BEGIN", "Q TABLE t"], read, lost),
        (&["Q", "Q BEGIN", "Q SET TRANSACTION ISOLATION LEVEL SERIALIZABLE"], read, lost),
        (&["Q", "Q BEGIN", "P :SET LOCAL search_path = ''|B|E|S"], read, lost),
        (&["Q", &committed("SET LOCAL ROLE app; SET CONSTRAINTS ALL DEFERRED")], read, lost),
        (
            &["Q SET work_mem = '7MB'", "Q BEGIN; SET LOCAL work_mem = '9MB'; COMMIT", "Q"],
            "Q BEGIN; SELECT WHERE current_setting('work_mem') = '7MB'",
            "CTDC<T>",
        ),
        (&["Q", &committed("SET SESSION CHARACTERISTICS AS TRANSACTION READ ONLY")], "", "[57P01]"),
        (&["Q", &committed("SET LOCAL jit = off; SET work_mem = '7MB'")], "", "[57P01]"),
        (&["Q", &committed("SET LOCAL app.tenant = 1")], "", "[57P01]"),
        (&["Q", &committed("SET local.tenant = 1")], "", "[57P01]"),
        (&["Q", &committed("SET transaction.tenant = 1")], "", "[57P01]"),
        (&["Q", DISCARD], read, lost),
        (&["Q", "Q DISCARD ALL", &committed("SET work_mem = '7MB'")], "", "[57P01]"),
    ];
    check(Failover::start(false, "").await, false, &cases).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_prepared_commit_of_a_lost_transaction_fails() {
    let failover = Failover::start(false, "").await;
    let cases: [&[(&str, &str)]; _] = [
        &[("P r:ROLLBACK|P c:COMMIT|B c|E|S", "[40001]<I>")],
        &[("P c:COMMIT|S", "1<E>"), ("B c|E|S", "[40001]<I>")],
        &[("P c:COMMIT|P d:DELETE FROM t|B d|E|S", "[40001]<E>")],
        &[("P r:ROLLBACK|S|Q COMMIT", "1<E>"), ("H", "[40001]<I>")],
        &[("Q ROLLBACK; COPY t FROM STDIN|c", "CGC<I>")],
        &[("P r:ROLLBACK|H", "1"), ("P c:COMMIT|B c|E|S", "[40001]")],
        &[("P :ROLLBACK|B|E|P :BEGIN|B|E|P :COMMIT|B|E|S", "12C12C12C<I>")],
    ];
    let mut clients = Vec::new();
    for port in failover.ports {
        for case in cases {
            clients.push((RawClient::after(port, "Q BEGIN").await, case));
        }
    }
    failover.promote().await;
    failover.activate();
    for (mut client, case) in clients {
        assert_eq!(client.run("Q TABLE t").await, "[40001]<E>");
        for (request, expected) in case {
            client.start(request).await;
            let last =
                if *expected == "1" { backend::PARSE_COMPLETE } else { backend::READY_FOR_QUERY };
            assert_eq!(client.replies_until(last).await, *expected, "{request}");
        }
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_role_that_the_session_has_left_does_not_return() {
    let failover = Failover::start(false, "").await;
    let sql = "CREATE ROLE owner ROLE app; ALTER ROLE app SET role = owner";
    failover.admin.batch_execute(sql).await.expect(sql);
    until_replayed(&failover.old, &failover.new).await;
    let mut client = RawClient::after(failover.proxy.rw, "Q SET ROLE NONE").await;
    let mut reset = RawClient::after(failover.proxy.rw, "Q").await;
    failover.capture().await;
    // Whether this leaves the login's role depends on the server's minor version.
    reset.start(DISCARD).await;
    assert_eq!(reset.replies_to(DISCARD).await, "C<I>C<T>");
    failover.promote().await;
    failover.activate();
    assert_eq!(reset.replies().await, "[57P01]");
    until("the session migrates", async || failover.counters().moved == 1).await;
    assert_eq!(client.run("Q SELECT WHERE current_user = 'app'").await, "TDC<I>");
}

#[tokio::test(flavor = "multi_thread")]
async fn state_that_the_session_has_discarded_does_not_return() {
    let failover = Failover::start(false, "").await;
    let sql = "CREATE ROLE owner ROLE app";
    failover.admin.batch_execute(sql).await.expect(sql);
    until_replayed(&failover.old, &failover.new).await;
    let state = "Q SET ROLE owner; SET work_mem = '7MB'|P s:SELECT|S";
    let mut reset = RawClient::connect(failover.proxy.rw).await;
    let mut pooled = RawClient::connect(failover.ports[1]).await;
    for client in [&mut reset, &mut pooled] {
        client.start(state).await;
        assert_eq!(client.replies_to(state).await, "CC<I>1<I>");
    }
    let mut custom = RawClient::after(failover.proxy.rw, "Q SET app.tenant = 1").await;
    failover.capture().await;
    for client in [&mut reset, &mut pooled, &mut custom] {
        client.start(DISCARD).await;
        assert_eq!(client.replies_to(DISCARD).await, "C<I>C<T>");
    }
    failover.promote().await;
    failover.activate();
    assert_eq!(custom.replies().await, "[57P01]");
    until("a session migrates", async || failover.counters().moved >= 1).await;
    let has_state = "SELECT WHERE current_user = 'owner' OR current_setting('work_mem') = '7MB'";
    assert_eq!(reset.run("Q ROLLBACK").await, "C<I>");
    assert_eq!(reset.run(&format!("P s:{has_state}|B s|E|S")).await, "12C<I>");
    // It continues only if the pool has inspected it before its `BEGIN`. A TCP reset can drop the error.
    let replies = pooled.run(&format!("Q ROLLBACK; {has_state}")).await;
    assert!(matches!(&*replies, "[57P01]" | "" | "CTC<I>"), "{replies}");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_statement_with_other_result_types_is_not_restored() {
    let failover = Failover::start(false, "INSERT INTO t VALUES (1)").await;
    let prepare = async || {
        let client = connect_app(failover.proxy.rw).await;
        let statement = client.prepare("TABLE t").await.expect("prepare the statement");
        (client, statement)
    };
    let captured = prepare().await;
    failover.capture().await;
    let recent = prepare().await;
    // PostgreSQL rejects both statements from now on, with 0A000.
    let alter = "ALTER TABLE t ALTER k TYPE real";
    failover.admin.batch_execute(alter).await.expect(alter);
    // A replacement must fail even if no text is an invalid boolean.
    let cast = "CREATE FUNCTION is_on(text) RETURNS bool LANGUAGE sql \
        AS $$ SELECT $1 IN ('t', 'true', 'on') $$; CREATE CAST (text AS bool) WITH FUNCTION is_on(text)";
    failover.admin.batch_execute(cast).await.expect(cast);
    let (current, statement) = prepare().await;
    flush_wal(&failover.admin).await;
    until_replayed(&failover.old, &failover.new).await;
    failover.promote().await;
    failover.activate();
    until("the sessions leave the old primary", async || {
        failover.counters().moved + failover.counters().ended == 3
    })
    .await;
    let row = current.query_one(&statement, &[]).await.expect("run the statement");
    assert_eq!(row.get::<_, f32>(0), 1.0);
    for (client, statement) in [captured, recent] {
        // Drivers recognize the error by its routine, and prepare the statement again.
        let error = client.query_one(&statement, &[]).await.unwrap_err();
        let error = error.as_db_error().expect("the session continues");
        let expected = ("0A000", Some("RevalidateCachedQuery"));
        assert_eq!((error.code().code(), error.routine()), expected);
        assert_eq!(client.query_one("TABLE t", &[]).await.expect("query").get::<_, f32>(0), 1.0);
    }
}

/// Changes the type of `t.k`, and waits until `count` sessions have left the old primary.
async fn retype_and_fail_over(failover: &Failover, count: u64) {
    let alter = "ALTER TABLE t ALTER k TYPE real";
    failover.admin.batch_execute(alter).await.expect(alter);
    flush_wal(&failover.admin).await;
    until_replayed(&failover.old, &failover.new).await;
    failover.promote().await;
    failover.activate();
    until("the sessions leave the old primary", async || {
        failover.counters().moved + failover.counters().ended == count
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn result_types_are_checked_however_they_were_described() {
    let schema = "INSERT INTO t VALUES (1); CREATE TABLE u AS TABLE t";
    let failover = Failover::start(false, schema).await;
    let direct = SocketAddr::from(([127, 0, 0, 1], failover.old.port));
    let wide = format!("P s:SELECT {}k FROM @|D Ss|S", "0 AS a_long_column_name, ".repeat(600));
    // The batches before and after the state is captured, and the request after the failover.
    // `@` stands for the table.
    let cases = [
        ("P :TABLE @|D S|S", "S", "B|E|S"),
        ("Q", "P :TABLE @|B|D|E|S", "B|E|S"),
        ("P :TABLE @|S", "D S|S", "B|E|S"),
        ("P s:TABLE @|S", "D Ss|S", "B s|E|S"),
        ("P s:TABLE @|S", "B s|D|E|S", "B s|E|S"),
        ("Q", "P s:TABLE @|P other:SELECT|D Ss|S", "B s|E|S"),
        ("Q", "P s:(TABLE @)|D Ss|S", "B s|E|S"),
        ("Q PREPARE s AS TABLE @", "D Ss|S", "B s|E|S"),
        (wide.as_str(), "S", "B s|E|S"),
        ("P s:TABLE @; |D Ss|S", "S", "B s|D|E|S"),
        ("P s:UPDATE @ SET k = k RETURNING k -- all|D Ss|S", "S", "B s|E|S"),
        ("P s:TABLE @|D Ss|S", "S", "Q EXECUTE s"),
        ("P s:TABLE @|D Ss|S", "S", "Q DEALLOCATE s"),
        ("P s:TABLE @|D Ss|S", "S", "P :BEGIN|B|E|B s|E|P :COMMIT|B|E|S"),
    ];
    let mut sessions = Vec::new();
    for table in ["t", "u"] {
        for (first, second, request) in cases {
            let [first, second] = [first, second].map(|batch| batch.replace('@', table));
            let oracle = RawClient::after(direct, &first).await;
            let client = RawClient::after(failover.proxy.rw, &first).await;
            sessions.push((oracle, client, first, second, request));
        }
    }
    failover.capture().await;
    for (oracle, client, _, second, _) in &mut sessions {
        assert_eq!(client.run(second).await, oracle.run(second).await, "{second}");
    }
    retype_and_fail_over(&failover, sessions.len() as u64).await;
    let mut wrong = Vec::new();
    for (mut oracle, mut client, first, second, request) in sessions {
        let expected = match oracle.run(request).await.as_str() {
            // Sessions rarely use their unnamed statement again, so only that is lost.
            "[0A000]<I>" if request == "B|E|S" => "[26000]<I>".to_owned(),
            "[0A000]<I>" if first.starts_with("Q PREPARE") => "[57P01]".to_owned(),
            replies => replies.to_owned(),
        };
        let replies = client.run(request).await;
        if replies != expected {
            wrong.push(format!("{first:.40}, {second}: {replies} instead of {expected}"));
        }
    }
    assert!(wrong.is_empty(), "{wrong:#?}");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_migrated_statement_keeps_its_described_parameter_types() {
    let failover = Failover::start(false, "").await;
    let direct = SocketAddr::from(([127, 0, 0, 1], failover.old.port));
    let mut clients = Vec::new();
    for name in ["", "s"] {
        let prepare = format!("P {name}:INSERT INTO t VALUES ($1)|D S{name}|S");
        for port in [direct, failover.proxy.rw] {
            clients.push((RawClient::after(port, &prepare).await, name));
        }
    }
    retype_and_fail_over(&failover, 2).await;
    for (mut client, name) in clients {
        // One parameter in binary format: the `int4` 1.
        let bind = format!("\0{name}\0\0\x01\0\x01\0\x01\0\0\0\x04\0\0\0\x01\0\0");
        client.send(&[(frontend::BIND, bind.as_bytes())]).await;
        assert_eq!(client.run("E|S").await, "2C<I>", "{name}");
        assert_eq!(client.run("Q SELECT FROM t WHERE k <> 1").await, "TC<I>", "{name}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn the_rest_of_a_lost_copy_is_ignored() {
    let failover = Failover::start(false, "").await;
    let mut client = RawClient::after(failover.proxy.rw, "Q BEGIN").await;
    client.start("Q COPY t FROM STDIN").await;
    client.replies_until(backend::COPY_IN_RESPONSE).await;
    failover.promote().await;
    failover.activate();
    assert_eq!(client.replies().await, "[40001]<E>");
    // Drivers send their remaining data before they read the error.
    client.send(&[(frontend::COPY_DATA, b"1\n"), (frontend::COPY_DONE, b"")]).await;
    assert_eq!(client.run("Q ROLLBACK").await, "C<I>");
    assert_eq!(client.run("Q TABLE t").await, "TC<I>");
}
