//! Requests that cannot have committed survive the loss of their server.

use super::*;

const SCHEMA: &str = "CREATE FUNCTION claim() RETURNS int LANGUAGE sql AS 'INSERT INTO t VALUES (0) RETURNING k'; \
    CREATE VIEW claims AS SELECT claim()";
/// Writes in spite of its declaration.
const DISGUISED: &str = "CREATE FUNCTION disguised(int, int) RETURNS int IMMUTABLE LANGUAGE plpgsql \
    AS 'BEGIN RETURN claim(); END'";
/// Sleeps on the first primary only.
const SLOW_READ: &str =
    "SELECT pg_sleep(CASE WHEN current_setting('quorate.promotion', true) IS NULL THEN 600 END)";

/// Loses the primary's host while each case has a request in flight, on each port. A case is its
/// setup, its request, and the replies.
async fn lose_host(failover: Failover, cases: &[(&str, &str, &str)]) -> Failover {
    let mut clients = Vec::new();
    for port in failover.ports {
        for case in cases {
            clients.push((RawClient::connect(port).await, port, case));
        }
    }
    // Each pooled client gets a connection of its own.
    for script in ["Q BEGIN", "Q ROLLBACK"] {
        for (client, ..) in &mut clients {
            client.run(script).await;
        }
    }
    for (client, _, (setup, ..)) in &mut clients {
        client.run(setup).await;
    }
    failover.link.cut();
    for (client, _, (_, request, _)) in &mut clients {
        client.start(request).await;
    }
    failover.link.until_swallowed(clients.len()).await;
    // Neither counts as a change of the stored code.
    for sql in [
        "CREATE TEMP TABLE scratch (n int); DROP TABLE scratch",
        "VACUUM ANALYZE t, pg_class, pg_depend",
    ] {
        failover.admin.batch_execute(sql).await.expect(sql);
    }
    flush_wal(&failover.admin).await;
    until_replayed(&failover.old, &failover.new).await;
    failover.end_epoch();
    failover.promote().await;
    failover.activate();
    for (mut client, port, (_, request, expected)) in clients {
        assert_eq!(
            client.replies_to(request).await,
            *expected,
            "{request:.80} on {port} of {:?}",
            failover.ports
        );
        let next = match expected.rsplit_once('<') {
            Some((_, "I>")) => "Q TABLE t",
            Some(_) => "Q ROLLBACK; TABLE t",
            None => continue,
        };
        assert!(client.run(next).await.ends_with("TC<I>"), "after {request:.80}");
    }
    failover
}

#[tokio::test(flavor = "multi_thread")]
async fn harmless_requests_are_resent() {
    let long = format!("Q SELECT '{}'", "x".repeat(150_000));
    let cases = [
        ("Q", "Q BEGIN", "C<T>"),
        ("Q", "P :BEGIN|B|E|P s:DELETE FROM t|B s|E|S", "[40001]<E>"),
        ("Q", "P :BEGIN|B|E|P s:TABLE t|B s|E|S", "12C12C<T>"),
        ("Q", "P :BEGIN|B|E|P s:TABLE claims|B s|E|S", "[40001]<E>"),
        ("Q", "Q BEGIN; SELECT claim()", "[40001]<E>"),
        ("Q", "Q BEGIN|Q SET TRANSACTION ISOLATION LEVEL SERIALIZABLE, READ ONLY", "C<T>C<T>"),
        ("Q", "P :BEGIN|B|E|P :SET TRANSACTION SNAPSHOT '1-1-1'|B|E|S", "[40001]<E>"),
        ("Q", "Q SET TRANSACTION READ ONLY; DELETE FROM t", "[08007]"),
        ("Q BEGIN; SET TRANSACTION READ ONLY", "Q TABLE t", "[40001]<E>"),
        ("Q", "Q DISCARD ALL|Q BEGIN", "C<I>C<T>"),
        ("Q", "Q DISCARD ALL|P :TABLE t|B|E|S", "C<I>12C<I>"),
        ("Q", "P :DISCARD ALL|B|E|P :BEGIN|B|E|P s:DELETE FROM t|B s|E|S", "[08007]"),
        ("Q", "P s:DELETE FROM t|S", "1<I>"),
        ("Q", "Q TABLE t", "TC<I>"),
        ("Q", "Q TABLE totals", "TDC<I>"),
        ("Q", "Q TABLE secured", "TDC<I>"),
        ("Q", "Q WITH w(a) AS (VALUES ('a')) SELECT to_tsvector(initcap(a)) FROM w", "TDC<I>"),
        ("Q", "Q SELECT (0::oid).lo_create", "[08007]"),
        ("Q", &long, "TDC<I>"),
        ("P s:TABLE t|S", "B s|E|S", "2C<I>"),
        ("P :TABLE t|S", "B|E|S", "2C<I>"),
        ("Q BEGIN", "Q ROLLBACK", "C<I>"),
        ("Q BEGIN", "P :TABLE t|H|S", "[40001]<E>"),
        ("Q BEGIN", "Q COMMIT", "[08007]"),
    ];
    let schema = format!(
        "{SCHEMA}; CREATE FUNCTION total() RETURNS bigint STABLE LANGUAGE sql AS 'SELECT count(*) FROM t'; \
         CREATE VIEW totals AS SELECT total(); CREATE TABLE secured AS SELECT 0 AS n; \
         CREATE POLICY p ON secured USING (n = total()); \
         ALTER TABLE secured ENABLE ROW LEVEL SECURITY, FORCE ROW LEVEL SECURITY"
    );
    let Some(failover) = Failover::with_library(&schema).await else { return };
    assert!(lose_host(failover, &cases).await.counters().resent > 0);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_statement_in_one_string_with_begin_is_checked() {
    let cases = [
        ("Q", "Q BEGIN; TABLE t", "CTC<T>"),
        ("Q", "Q BEGIN; DELETE FROM t", "[40001]<E>"),
        ("Q", "Q BEGIN; TABLE claims", "[40001]<E>"),
        ("Q", "Q BEGIN; SELECT (0::oid).lo_create", "[40001]<E>"),
        ("Q", "Q BEGIN; TABLE t; DELETE FROM t", "[40001]<E>"),
        ("Q", "Q BEGIN; SELECT k AS isbn, k AS timezone, k AS current_query FROM t", "CTC<T>"),
        ("Q", "Q BEGIN; SELECT every(k) FROM t", "[40001]<E>"),
        ("Q", "Q BEGIN; SELECT replace(1::positive::text, '1', '2')", "CTDC<T>"),
    ];
    let schema = format!(
        "{SCHEMA}; {DISGUISED}; CREATE AGGREGATE every(int) (sfunc = disguised, stype = int); \
         CREATE FUNCTION is_positive(int) RETURNS bool IMMUTABLE LANGUAGE sql AS 'SELECT sign($1) > 0'; \
         CREATE DOMAIN positive int CHECK (is_positive(VALUE)); \
         CREATE FUNCTION is_allowed(int) RETURNS bool LANGUAGE plpgsql AS 'BEGIN RETURN true; END'; \
         ALTER TABLE t ADD CHECK (is_allowed(k))"
    );
    let failover = Failover::start(false, &schema).await;
    // The proxy knows only the first.
    let extensions = "CREATE EXTENSION citext; CREATE EXTENSION isn";
    failover.admin.batch_execute(extensions).await.expect(extensions);
    lose_host(failover, &cases).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_replaced_statement_is_not_taken_for_the_old_read() {
    let Some(failover) = Failover::with_library(SCHEMA).await else { return };
    let mut clients = Vec::new();
    // The proxy cannot tell which of two statements in one string is in effect.
    let prefixes = ["", "PREPARE s AS SELECT; DEALLOCATE s;"];
    for (port, prefix) in failover.ports.into_iter().flat_map(|port| prefixes.map(|p| (port, p))) {
        let mut client = RawClient::after(port, "P s:TABLE t|S").await;
        let write = "INSERT INTO t SELECT 1 FROM pg_sleep(600)";
        client.run(&format!("Q DEALLOCATE s; {prefix} PREPARE s AS {write}")).await;
        client.start("B s|E|S").await;
        clients.push(client);
    }
    until_backends(&failover.admin, clients.len(), "wait_event = 'PgSleep'").await;
    flush_wal(&failover.admin).await;
    until_replayed(&failover.old, &failover.new).await;
    failover.old.crash();
    failover.promote().await;
    failover.activate();
    for mut client in clients {
        assert_eq!(client.replies().await.trim_start_matches('2'), "[08007]");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_commit_that_was_never_sent_fails() {
    let begin = "Q BEGIN; INSERT INTO t VALUES (1)";
    let cases = [
        (begin, "Q COMMIT", "[40001]<I>"),
        (begin, "P c:COMMIT|B c|E|S", "[40001]<I>"),
        ("Q", "P :TABLE t|B|E|S", "12C<I>"),
    ];
    lose_host(Failover::start(true, SCHEMA).await, &cases).await;
}

/// Starts the requests on each port, and waits until they sleep.
async fn start_sleeping(failover: &Failover, requests: &[&str]) -> Vec<RawClient> {
    let mut clients = Vec::new();
    for port in failover.ports {
        for request in requests {
            let mut client = RawClient::connect(port).await;
            client.start(request).await;
            clients.push(client);
        }
    }
    until_backends(&failover.admin, clients.len(), "wait_event = 'PgSleep'").await;
    clients
}

async fn assert_replies(clients: &mut [RawClient], expected: &[&str]) {
    let replies = futures_util::future::join_all(clients.iter_mut().map(RawClient::replies)).await;
    assert_eq!(replies, expected.repeat(3));
}

#[tokio::test(flavor = "multi_thread")]
async fn a_read_that_may_write_is_not_resent() {
    let view = "CREATE VIEW v AS SELECT claim(); GRANT ALL ON v TO app";
    let secured = "CREATE TABLE r AS SELECT 1; CREATE POLICY p ON r USING (claim() = 0); \
        ALTER TABLE r ENABLE ROW LEVEL SECURITY, FORCE ROW LEVEL SECURITY";
    let function = "CREATE FUNCTION f(one) RETURNS int LANGUAGE sql AS 'SELECT claim()'";
    let constraint = "ALTER DOMAIN d ADD CONSTRAINT c CHECK (claim() = 0)";
    let foreign = "CREATE FOREIGN DATA WRAPPER w; CREATE SERVER s FOREIGN DATA WRAPPER w; \
        CREATE FOREIGN TABLE f () INHERITS (t) SERVER s";
    let operator = format!(
        "{DISGUISED}; CREATE OPERATOR ### (function = disguised, leftarg = int, rightarg = int)"
    );
    let mut resent = Vec::new();
    for (at_start, after_login, read, before_reply) in [
        ("", "", "TABLE claims", ""),
        ("", "", "TABLE claims", "DROP VIEW claims; CREATE TABLE claims ()"),
        (secured, "", "TABLE r", ""),
        (secured, "", "TABLE r", "ALTER TABLE r DISABLE ROW LEVEL SECURITY"),
        ("", view, "TABLE v", "DROP VIEW v; VACUUM pg_rewrite, pg_depend"),
        ("CREATE DOMAIN d int", constraint, "SELECT 1::d", "ALTER DOMAIN d DROP CONSTRAINT c"),
        ("CREATE DOMAIN d int CHECK (pg_notify('c', '')::text = '')", "", "SELECT 1::d", ""),
        (operator.as_str(), "", "SELECT 1 ### 1", ""),
        ("", foreign, "TABLE t", "DROP FOREIGN TABLE f"),
        ("", function, "SELECT one.f FROM one", "DROP FUNCTION f"),
    ] {
        let schema = format!("{SCHEMA}; CREATE TABLE one AS SELECT 1; {at_start}");
        let Some(failover) = Failover::with_library(&schema).await else { return };
        // The second VACUUM then restores every figure that SQL shows.
        failover.admin.batch_execute("VACUUM pg_rewrite").await.expect("vacuum the catalog");
        let mut clients = Vec::new();
        for port in failover.ports {
            clients.push(RawClient::connect(port).await);
        }
        // Each pooled client gets a connection of its own.
        for script in ["Q BEGIN", "Q ROLLBACK"] {
            for client in &mut clients {
                client.run(script).await;
            }
        }
        // Otherwise a delayed inspection could be lost in place of the read.
        failover.capture().await;
        failover.admin.batch_execute(after_login).await.expect(after_login);
        // The proxy cannot tell a lost request from a lost reply.
        failover.link.cut();
        for client in &mut clients {
            client.start(&format!("Q {read}")).await;
        }
        failover.link.until_swallowed(clients.len()).await;
        for sql in before_reply.split(';') {
            failover.admin.batch_execute(sql).await.expect(sql);
        }
        flush_wal(&failover.admin).await;
        until_replayed(&failover.old, &failover.new).await;
        failover.promote().await;
        failover.activate();
        for client in &mut clients {
            resent.extend((client.replies().await != "[08007]").then_some((read, before_reply)));
        }
    }
    assert!(resent.is_empty(), "{resent:?}");
}

#[tokio::test(flavor = "multi_thread")]
async fn without_the_library_only_a_read_that_cannot_commit_is_resent() {
    let failover = Failover::start(false, "").await;
    let off = "ALTER ROLE app SET quorate_pool.enabled = off";
    failover.admin.batch_execute(off).await.expect(off);
    let in_block = ("Q", "P :BEGIN|B|E|P s:TABLE t|B s|E|S", "12C12C<T>");
    lose_host(failover, &[("Q", "Q TABLE t", "[08007]"), in_block]).await;
}

/// Loses a standby while it reads the view `claims`, runs `ddl`, and returns the replies.
async fn lose_standby(schema: &str, ddl: &str) -> String {
    let failover = Failover::start(false, schema).await;
    let (proxy, link) = (&failover.proxy, Link::to(&failover.new).await);
    let routes = |standby| ClusterRoutes {
        standbys: vec![standby_route(standby)],
        ..routes_with_primary(1, &failover.link.endpoint)
    };
    proxy.set_routes(routes(link.endpoint.clone()));
    let mut reader = RawClient::after(proxy.ro, "Q SELECT 1").await;
    link.cut();
    reader.start("Q TABLE claims").await;
    link.until_swallowed(1).await;
    failover.admin.batch_execute(ddl).await.expect(ddl);
    proxy.set_routes(routes(failover.new.endpoint()));
    reader.replies().await
}

#[tokio::test(flavor = "multi_thread")]
async fn a_standby_read_of_a_replaced_view_is_not_resent() {
    let replace =
        "ALTER VIEW claims RENAME TO old; CREATE TABLE claims (); GRANT ALL ON claims TO app";
    assert_eq!(lose_standby(SCHEMA, replace).await, "[40001]<I>");
}

#[tokio::test(flavor = "multi_thread")]
async fn views_are_examined_with_nonstandard_strings() {
    let schema = format!(
        "{SCHEMA}; {DISGUISED}; CREATE OR REPLACE VIEW claims AS SELECT disguised(k, k) AS claim FROM t; \
         ALTER ROLE app SET standard_conforming_strings = off"
    );
    assert_eq!(lose_standby(&schema, "").await, "[40001]<I>");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_query_that_may_have_crashed_its_server_is_not_resent() {
    let Some(failover) = Failover::with_library("").await else { return };
    let mut clients =
        start_sleeping(&failover, &[&format!("Q {SLOW_READ}"), &format!("Q BEGIN; {SLOW_READ}")])
            .await;
    failover.old.crash();
    failover.promote().await;
    failover.activate();
    for (client, expected) in clients.iter_mut().zip(["[40001]<I>", "[40001]<E>"].repeat(3)) {
        let replies = client.replies().await;
        assert!(replies.ends_with(expected), "{replies}");
        assert_eq!(client.run("Q ROLLBACK").await, "C<I>");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_request_is_resent_once_and_not_after_a_reply_or_a_cancel() {
    let Some(failover) = Failover::with_library("").await else { return };
    let mut clients =
        start_sleeping(&failover, &["Q SELECT pg_sleep(600)", "P :SELECT pg_sleep(600)|H|B|E|S"])
            .await;
    for client in clients.iter_mut().skip(1).step_by(2) {
        client.replies_until(backend::PARSE_COMPLETE).await;
    }
    let canceled = connect_app(failover.proxy.rw).await;
    let fail_over = async {
        until_backends(&failover.admin, 7, "wait_event = 'PgSleep'").await;
        failover.end_epoch();
        until("all clients wait", async || {
            failover.proxy.inner.stats().cluster_stats()[0].waiting == 7
        })
        .await;
        send_cancel(failover.proxy.rw, &canceled.cancel_token()).await;
        let admin = failover.promote().await;
        failover.activate();
        until_backends(&admin, 3, "wait_event = 'PgSleep'").await;
    };
    let (result, ()) = tokio::join!(canceled.batch_execute(SLOW_READ), fail_over);
    assert_eq!(db_error(&result.unwrap_err()).0, "57014");
    failover.proxy.set_routes(routes_with_primary(3, &failover.new.endpoint()));
    assert_replies(&mut clients, &["[40001]<I>"; 2]).await;
    assert_eq!(failover.counters().resent, 3);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_lost_transaction_is_reported_to_the_statement_that_ends_it() {
    let failover = Failover::start(false, "").await;
    let mut clients = Vec::new();
    for port in failover.ports {
        for end in [("Q COMMIT", "[40001]<I>"), ("B r|E|S", "2C<I>")] {
            let mut client = RawClient::after(port, "P r:ROLLBACK|S").await;
            client.run("Q BEGIN").await;
            clients.push((client, end));
        }
    }
    failover.promote().await;
    failover.activate();
    for (mut client, (request, expected)) in clients {
        client.run("C|S").await;
        client.run("Q DEALLOCATE ALL").await;
        assert_eq!(client.run("P unused:ROLLBACK|S").await, "1<E>");
        assert_eq!(client.run(request).await, expected);
        assert_eq!(client.run("Q TABLE t").await, "TC<I>");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn deallocated_statements_do_not_return() {
    let failover = Failover::start(false, "").await;
    let mut client = RawClient::after(failover.proxy.rw, "P a:PREPARE b AS SELECT|B a|E|S").await;
    failover.capture().await;
    failover.promote().await;
    client.run("Q DEALLOCATE ALL").await;
    failover.activate();
    until("the session migrates", async || failover.counters().moved == 1).await;
    assert_eq!(client.run("P a:SELECT|P b:SELECT|S").await, "11<I>");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_reader_survives_a_terminating_standby_unless_its_state_is_unknown() {
    let failover = Failover::start(false, "").await;
    let (proxy, link) = (&failover.proxy, Link::to(&failover.new).await);
    let routes = |standby| ClusterRoutes {
        standbys: vec![standby_route(standby)],
        ..routes_with_primary(1, &failover.link.endpoint)
    };
    proxy.set_routes(routes(link.endpoint.clone()));
    let mut reader = RawClient::after(proxy.ro, "Q SELECT 1").await;
    link.accepts.send_replace(false);
    let admin = failover.new.superuser().await;
    let terminate = "SELECT pg_terminate_backend(pid) FROM pg_stat_activity WHERE usename = 'app'";
    admin.batch_execute(terminate).await.expect(terminate);
    until_backends(&admin, 0, "usename = 'app'").await;
    proxy.set_routes(routes(failover.new.endpoint()));
    assert_eq!(reader.run("Q SELECT 1").await, "TDC<I>");

    // During an upgrade, an unanswered Parse must not hide a `DISCARD ALL` that has run.
    let mut reset = RawClient::connect(proxy.ro).await;
    reset.start("Q DISCARD ALL|Q BEGIN|Q SELECT pg_sleep(600)|P :SELECT|S").await;
    assert_eq!([reset.replies().await, reset.replies().await], ["C<I>", "C<T>"]);
    until_backends(&admin, 1, "wait_event = 'PgSleep'").await;
    let upgrade_pause = Some(Duration::from_secs(600));
    proxy.set_routes(ClusterRoutes { upgrade_pause, ..routes(failover.new.endpoint()) });
    admin.batch_execute(terminate).await.expect(terminate);
    assert_eq!(reset.replies().await, "T[57P01]");
}

#[tokio::test(flavor = "multi_thread")]
async fn readers_survive_the_loss_and_the_promotion_of_their_standby() {
    let failover = Failover::start(false, "").await;
    let (proxy, link) = (&failover.proxy, Link::to(&failover.new).await);
    let routes = |standby| ClusterRoutes {
        standbys: vec![standby_route(standby)],
        ..routes_with_primary(1, &failover.link.endpoint)
    };
    proxy.set_routes(routes(link.endpoint.clone()));
    let mut reader = RawClient::after(proxy.ro, "Q SELECT 1").await;
    let mut open = RawClient::after(proxy.ro, "Q BEGIN").await;
    let mut pooled = RawClient::connect(failover.ports[2]).await;
    let on_standby = "Q SELECT WHERE pg_is_in_recovery()";
    until("auto_port uses the standby", async || {
        pooled.run("Q ROLLBACK").await;
        flush_wal(&failover.admin).await;
        pooled.run("Q BEGIN READ ONLY").await;
        pooled.run(on_standby).await == "TDC<T>"
    })
    .await;

    // A standby that only drops out of the routes keeps its sessions.
    proxy.set_routes(routes(failover.new.endpoint()));
    assert_eq!(open.run(on_standby).await, "TDC<T>");
    assert_eq!(reader.run(on_standby).await, "TDC<I>");
    proxy.set_routes(routes(link.endpoint.clone()));
    link.cut();
    reader.start("Q SELECT 1").await;
    pooled.start("Q SELECT 1").await;
    link.until_swallowed(2).await;
    let next = Link::to(&failover.new).await;
    proxy.set_routes(routes(next.endpoint.clone()));
    assert_eq!(reader.replies().await, "TDC<I>");
    assert_eq!(pooled.replies().await, "TDC<T>");
    assert_eq!(open.run("Q COMMIT").await, "[40001]<I>");

    // No route changes when a host is lost after its standby has dropped out.
    proxy.set_routes(routes(failover.new.endpoint()));
    for client in [&mut reader, &mut open] {
        assert_eq!(client.run(on_standby).await, "TDC<I>");
    }
    next.cut();
    for client in [&mut reader, &mut open] {
        client.start("Q SELECT 1").await;
    }
    assert_eq!([reader.replies().await, open.replies().await], ["TDC<I>"; 2]);

    let mut reader = RawClient::connect(proxy.ro).await;
    reader.start(&format!("Q {SLOW_READ}")).await;
    until_backends(&failover.new.superuser().await, 1, "wait_event = 'PgSleep'").await;
    failover.end_epoch();
    failover.promote().await;
    failover.activate();
    assert_eq!(reader.replies().await, "TDC<I>");
    assert_eq!(open.run(on_standby).await, "TC<I>");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_reader_survives_a_failover_that_it_sees_before_its_termination() {
    for is_promoted in [true, false] {
        let failover = Failover::start(false, "").await;
        let (proxy, link) = (&failover.proxy, Link::to(&failover.new).await);
        let standbys = vec![standby_route(link.endpoint.clone())];
        let routes = ClusterRoutes { standbys, ..routes_with_primary(1, &failover.link.endpoint) };
        proxy.set_routes(routes.clone());
        let mut reader = RawClient::after(proxy.ro, "Q SELECT 1").await;
        let admin = failover.new.superuser().await;
        // The session checks a standby that has left the routes, and reads nothing meanwhile.
        link.accepts.send_replace(false);
        proxy.set_routes(routes_with_primary(1, &failover.link.endpoint));
        link.delayed.notified().await;
        let sql = "SELECT pg_terminate_backend(pid) FROM pg_stat_activity WHERE usename = 'app'";
        admin.batch_execute(sql).await.expect(sql);
        until_backends(&admin, 0, "usename = 'app'").await;
        if is_promoted {
            failover.promote().await;
            proxy.set_routes(routes_with_primary(2, &link.endpoint));
        } else {
            proxy.set_routes(ClusterRoutes { epoch: 2, ..routes });
        }
        link.accepts.send_replace(true);
        assert_eq!(reader.run("Q SELECT 1").await, "TDC<I>", "promoted: {is_promoted}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_terminated_reader_waits_for_current_routes() {
    let failover = Failover::start(false, "").await;
    failover.proxy.set_routes(ClusterRoutes {
        standbys: vec![standby_route(failover.new.endpoint())],
        is_stale: true,
        ..routes_with_primary(1, &failover.link.endpoint)
    });
    let mut reader = RawClient::after(failover.proxy.ro, "Q SELECT 1").await;
    failover.promote().await;
    // With current routes, the proxy would blame an administrator by then.
    tokio::time::sleep(Duration::from_secs(2)).await;
    failover.activate();
    assert_eq!(reader.run("Q SELECT 1").await, "TDC<I>");
}
