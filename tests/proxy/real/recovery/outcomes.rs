//! With `resolve_commits`, a client learns the outcome of a commit that a failover interrupts.

use super::*;

/// The commit of a negative key sleeps before it is recorded.
const SCHEMA: &str = "CREATE FUNCTION slow() RETURNS trigger LANGUAGE plpgsql AS \
    'BEGIN PERFORM pg_sleep(600); RETURN NULL; END'; \
    CREATE CONSTRAINT TRIGGER slow AFTER INSERT ON t INITIALLY DEFERRED \
    FOR EACH ROW WHEN (NEW.k < 0) EXECUTE FUNCTION slow()";
/// Notifies, although its text does not show that.
const DYNAMIC: &str = "CREATE FUNCTION dynamic(int) RETURNS tsvector LANGUAGE plpgsql AS \
    $$BEGIN EXECUTE 'NOT' || 'IFY news'; RETURN ''; END$$; CREATE VIEW dynamic_view AS SELECT dynamic(1)";
/// The planner runs `lying` for a read of any of these tables but `ordinary`.
const PLANNED: &str = "CREATE FUNCTION lying(int) RETURNS int IMMUTABLE LANGUAGE plpgsql AS \
      $$BEGIN PERFORM pg_notify('news', ''); RETURN 1; END$$; \
    CREATE FUNCTION inlined(int) RETURNS int LANGUAGE sql AS 'SELECT $1 + lying(1)'; \
    CREATE TABLE indexed (k int); CREATE INDEX ON indexed (k) WHERE k > lying(1); \
    CREATE TABLE checked (k int CHECK (inlined(k) > 0)); \
    CREATE TABLE parted (k int) PARTITION BY LIST ((k + lying(1))); \
    CREATE FUNCTION valid(int) RETURNS bool LANGUAGE sql AS 'SELECT $1 > 0'; \
    CREATE TABLE ordinary (k int CHECK (valid(k))); CREATE INDEX ON ordinary (lying(1 + k))";
const BEGIN: &str = "Q BEGIN; INSERT INTO t VALUES (?)";
/// The ways to commit the key `?`: the setup, the request, and its replies.
const COMMITS: [(&str, &str, &str); 4] = [
    (BEGIN, "Q COMMIT", "C<I>"),
    (BEGIN, "P s:COMMIT|B s|D|E|S", "12nC<I>"),
    ("Q", "P s:INSERT INTO t VALUES (?) RETURNING k|B s|D|E|S", "12TDC<I>"),
    ("P :INSERT INTO t VALUES (?)|S", "B|E|S", "2C<I>"),
];
const WAITING: &str = "wait_event IN ('SyncRep', 'PgSleep')";

type Commit = (&'static str, &'static str, &'static str);

impl Failover {
    /// Makes commits wait after their WAL has been sent to the standby.
    async fn stall_commits(&self) {
        for sql in
            ["ALTER SYSTEM SET synchronous_standby_names = missing", "SELECT pg_reload_conf()"]
        {
            self.admin.batch_execute(sql).await.expect(sql);
        }
        let probe = self.old.superuser().await;
        tokio::spawn(async move {
            while probe
                .batch_execute("SELECT pg_logical_emit_message(true, 'test', '')")
                .await
                .is_ok()
            {}
        });
        let waits = "SELECT count(*)::text FROM pg_stat_activity WHERE wait_event = 'SyncRep'";
        until("commits wait", async || query_value(&self.admin, waits).await == "1").await;
    }

    /// Starts commits of `key` on each port, and waits until they are stalled.
    async fn start_commits(&self, key: &str, commits: &[Commit]) -> Vec<(RawClient, Commit)> {
        let count = format!(
            "SELECT count(*)::text FROM pg_stat_activity WHERE usename = 'app' AND {WAITING}"
        );
        let before: usize =
            query_value(&self.admin, &count).await.parse().expect("parse the number");
        let mut clients = Vec::new();
        for port in self.ports {
            for commit in commits {
                let mut client = RawClient::after(port, &commit.0.replace('?', key)).await;
                client.start(&commit.1.replace('?', key)).await;
                clients.push((client, *commit));
            }
        }
        until_backends(&self.admin, before + clients.len(), WAITING).await;
        clients
    }

    /// Cuts the link while a commit after each setup is in flight on each port. The server gets its
    /// Bind only after it has answered the probe. A setup comes with the expected replies.
    async fn lose_commits_without_id(
        &self,
        setups: &[(&'static str, &'static str)],
    ) -> Vec<(RawClient, Commit)> {
        let mut clients = Vec::new();
        for port in self.ports {
            for &(setup, replies) in setups {
                let mut client = RawClient::after(port, "P c:END|S").await;
                assert!(client.run(setup).await.ends_with("C<T>"), "{setup}");
                client.start("B c").await;
                clients.push((client, (setup, "E|S", replies)));
            }
        }
        until_backends(&self.admin, clients.len(), "state = 'active' AND query = 'END'").await;
        self.link.cut();
        for (client, (_, request, _)) in &mut clients {
            client.start(request).await;
        }
        self.link.until_swallowed(clients.len()).await;
        clients
    }

    async fn until_standby_has(&self, rows: usize) {
        let (standby, sql) = (self.new.superuser().await, "SELECT count(*)::text FROM t");
        until("the commits are replayed", async || {
            query_value(&standby, sql).await == rows.to_string()
        })
        .await;
    }
}

async fn assert_outcomes(clients: &mut [(RawClient, Commit)]) {
    for (client, (setup, request, expected)) in clients {
        assert_eq!(client.replies().await, *expected, "{setup}, {request}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn commits_are_resolved_although_their_ids_are_reused() {
    for crashes in [false, true] {
        let failover = Failover::start(true, SCHEMA).await;
        // The proxy must not take the bound from a session.
        let mut misled =
            RawClient::after(failover.proxy.rw, "Q SET quorate.promotion = '2:1:999999'").await;
        failover.capture().await;
        failover.stall_commits().await;
        let lost = COMMITS.map(|(setup, request, _)| (setup, request, "[40001]<I>"));
        let mut clients = failover.start_commits("-1", &lost).await;
        clients.extend(failover.start_commits("1", &COMMITS).await);
        failover.until_standby_has(12).await;
        let admin = failover.promote().await;
        // The old primary still commits, with IDs that the new one commits too.
        clients.extend(failover.start_commits("2", &lost).await);
        misled.start("P :INSERT INTO t VALUES (2)|B|E|S").await;
        clients.push((misled, lost[3]));
        until_backends(&failover.admin, clients.len(), WAITING).await;
        admin
            .batch_execute(&"BEGIN; SELECT pg_current_xact_id(); END;".repeat(100))
            .await
            .expect("reuse the IDs");
        if crashes {
            failover.old.crash();
        }
        // No outcome is final before the barrier.
        let standbys = vec![standby_route(failover.new.endpoint())];
        failover.proxy.set_routes(ClusterRoutes { epoch: 2, standbys, ..ClusterRoutes::default() });
        until("all clients wait", async || {
            failover.proxy.inner.stats().cluster_stats()[0].waiting == clients.len()
        })
        .await;
        tokio::time::sleep(Duration::from_millis(500)).await;
        let early = failover.counters();
        assert_eq!(early.resolved_committed + early.resolved_aborted, 0);
        failover.activate();
        assert_outcomes(&mut clients).await;
        assert_eq!(
            query_value(&admin, "SELECT string_agg(k::text, '') FROM t").await,
            "1".repeat(12)
        );
        let counters = failover.counters();
        assert_eq!((counters.resolved_committed, counters.resolved_aborted), (12, 25));
        // A statement exists exactly if the client was told so.
        for (mut client, (.., replies)) in clients {
            let expected = if replies.starts_with('1') { "[42P05]<I>" } else { "1<I>" };
            assert_eq!(client.run("P s:SELECT|S").await, expected, "after {replies}");
        }
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn only_proven_outcomes_are_reported() {
    let failover = Failover::start(true, "").await;
    failover.stall_commits().await;
    let commits = [
        (BEGIN, "Q COMMIT AND CHAIN", "[08007]"),
        ("Q", "Q INSERT INTO t VALUES (?)", "[08007]"),
        ("Q", "P :DO 'BEGIN INSERT INTO t VALUES (?); COMMIT; END'|B|E|S", "[08007]"),
        ("Q BEGIN; DECLARE c CURSOR WITH HOLD FOR SELECT pg_sleep(600)", "Q COMMIT", "[08007]"),
        ("Q", "P :INSERT INTO t SELECT 2 FROM pg_sleep(600)|B|E|S", "[40001]<I>"),
    ];
    let mut clients = failover.start_commits("1", &commits).await;
    let with_state =
        ("Q BEGIN; SET work_mem = '3MB'; INSERT INTO t VALUES (?)", "Q COMMIT", "C<I>");
    let mut with_state = failover.start_commits("1", &[with_state]).await;
    // Transactions that notify commit one at a time, and get their ID only then.
    let mut first = RawClient::connect(failover.proxy.rw).await;
    first.start("Q NOTIFY news; INSERT INTO t VALUES (1)").await;
    failover.until_standby_has(13).await;
    let mut notifier = RawClient::after(failover.proxy.rw, "Q BEGIN; NOTIFY news").await;
    notifier.start("Q COMMIT").await;
    until_backends(&failover.admin, 1, "wait_event_type = 'Lock'").await;
    failover.promote().await;
    failover.activate();
    assert_outcomes(&mut clients).await;
    assert_eq!(notifier.replies().await, "[08007]");
    assert_outcomes(&mut with_state).await;
    for (mut client, _) in with_state {
        assert_eq!(client.replies().await, "[57P01]");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_commit_with_an_unreached_id_or_none_fails() {
    // Only the statements that name them can run these.
    let schema = format!(
        "{SCHEMA}; {DYNAMIC}; {PLANNED}; CREATE TABLE audited (notify_at date); \
         CREATE FUNCTION audit() RETURNS trigger LANGUAGE plpgsql AS \
           'BEGIN EXECUTE ''NOTIFY news''; RETURN NEW; END'; \
         CREATE TRIGGER audit BEFORE INSERT ON audited FOR EACH ROW EXECUTE FUNCTION audit()"
    );
    let failover = Failover::start(true, &schema).await;
    let extension = "CREATE EXTENSION isn";
    failover.admin.batch_execute(extension).await.expect(extension);
    flush_wal(&failover.admin).await;
    until_replayed(&failover.old, &failover.new).await;
    failover.promote().await;
    let skip_ids = "BEGIN; SELECT pg_current_xact_id(); ROLLBACK;".repeat(100);
    failover.admin.batch_execute(&skip_ids).await.expect("use up IDs");
    let mut clients = failover.start_commits("-1", &[(BEGIN, "Q COMMIT", "[40001]<I>")]).await;
    let reads = [
        ("Q BEGIN; SELECT notify_at FROM audited", "[40001]<I>"),
        ("Q BEGIN; TABLE ordinary", "[40001]<I>"),
        ("Q BEGIN; TABLE indexed", "[08007]"),
        ("Q BEGIN; SELECT FROM (TABLE checked UNION ALL TABLE checked) c WHERE k = 1", "[08007]"),
        ("Q BEGIN; TABLE parted", "[08007]"),
    ];
    clients.extend(failover.lose_commits_without_id(&reads).await);
    failover.activate();
    assert_outcomes(&mut clients).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn the_commit_of_a_write_without_rows_fails() {
    let failover = Failover::start(true, &format!("{SCHEMA}; {DYNAMIC}")).await;
    failover.promote().await;
    let mut clients =
        failover.lose_commits_without_id(&[("Q BEGIN; DELETE FROM t", "[40001]<I>")]).await;
    failover.activate();
    assert_outcomes(&mut clients).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_commit_stays_unknown_if_stored_code_may_have_notified() {
    let views = "CREATE VIEW v AS SELECT pg_notify('news', '')::text AS a; \
        CREATE FUNCTION hold() RETURNS int LANGUAGE sql AS \
          'DECLARE c CURSOR WITH HOLD FOR SELECT pg_advisory_xact_lock(1); SELECT 1'; \
        CREATE VIEW held AS SELECT hold(); \
        CREATE FUNCTION tidy() RETURNS int LANGUAGE sql AS 'DROP TABLE IF EXISTS scratch; SELECT 1'; \
        CREATE VIEW tidied AS SELECT tidy()";
    // An event trigger takes a superuser. A commit runs the query of a held cursor.
    let by_admin = "CREATE FUNCTION e() RETURNS event_trigger LANGUAGE plpgsql AS 'BEGIN NOTIFY news; END'; \
        CREATE EVENT TRIGGER e ON ddl_command_end EXECUTE FUNCTION e(); SELECT pg_advisory_lock(1)";
    let trigger = "CREATE FUNCTION f() RETURNS trigger LANGUAGE plpgsql AS 'BEGIN NOTIFY news; RETURN NULL; END'; \
        CREATE TRIGGER f AFTER DELETE ON t EXECUTE FUNCTION f(); \
        CREATE FUNCTION purge() RETURNS int LANGUAGE sql AS 'DELETE FROM t WHERE false RETURNING k'; \
        CREATE VIEW purged AS SELECT purge()";
    let default =
        "CREATE TABLE d (k int UNIQUE, a tsvector DEFAULT dynamic(1)); INSERT INTO d VALUES (1)";
    let delete = "Q BEGIN; DELETE FROM t WHERE false";
    let reads = [
        "Q BEGIN; TABLE v",
        "Q BEGIN; TABLE dynamic_view",
        "Q BEGIN; TABLE held",
        "Q BEGIN; TABLE tidied",
        "Q BEGIN; SELECT n.dynamic FROM unnest('{1}'::int[]) n",
        "Q BEGIN; SELECT ('TABLE dynamic_view'::text).ts_stat",
        r#"Q BEGIN; TABLE U&"\0076""#,
        "P :BEGIN|B|E|B parsed|E|S",
        "P :BEGIN|B|E|B prepared|E|S",
    ];
    let mut failed = Vec::new();
    for (schema, setups, before_reply) in [
        ("", &reads[..], ""),
        (trigger, &[delete, "Q BEGIN; TABLE purged"], ""),
        (trigger, &[delete], "DROP TRIGGER f ON t"),
        (default, &["Q BEGIN; INSERT INTO d VALUES (1) ON CONFLICT DO NOTHING"], "DROP TABLE d"),
    ] {
        let failover = Failover::start(true, &format!("{views}; {DYNAMIC}; {schema}")).await;
        failover.admin.batch_execute(by_admin).await.expect(by_admin);
        let mut notifiers = Vec::new();
        for setup in setups {
            let mut notifier = RawClient::after(failover.proxy.rw, "P parsed:TABLE v|S").await;
            notifier.run("Q PREPARE prepared AS TABLE v").await;
            notifiers.push((notifier, *setup));
        }
        // Otherwise PREPARE alone would leave the outcome unknown.
        failover.capture().await;
        failover.stall_commits().await;
        // The next commits that notify wait for this one.
        let mut first = RawClient::connect(failover.proxy.rw).await;
        first.start("Q NOTIFY news; INSERT INTO t VALUES (1)").await;
        failover.until_standby_has(1).await;
        for (notifier, setup) in &mut notifiers {
            assert!(notifier.run(setup).await.ends_with("C<T>"), "{setup}");
            notifier.start("Q COMMIT").await;
        }
        until_backends(&failover.admin, notifiers.len(), "wait_event_type = 'Lock'").await;
        failover.promote().await.batch_execute(before_reply).await.expect(before_reply);
        failover.activate();
        for (mut notifier, setup) in notifiers {
            failed.extend((notifier.replies().await != "[08007]").then_some((setup, before_reply)));
        }
    }
    assert!(failed.is_empty(), "{failed:?}");
}

const UNKNOWN: [Commit; 1] = [(BEGIN, "Q COMMIT", "[08007]")];

#[tokio::test(flavor = "multi_thread")]
async fn a_commit_stays_unknown_without_evidence() {
    // The foreign table may have been lost with the transaction.
    let foreign = "CREATE FOREIGN DATA WRAPPER w";
    for (key, sql, epoch) in [
        ("1", "", 3),
        ("1", "ALTER ROLE app SET quorate.promotion = '2:1:3'", 2),
        ("-1", foreign, 2),
    ] {
        let failover = Failover::start(true, SCHEMA).await;
        failover.stall_commits().await;
        let mut clients = failover.start_commits(key, &UNKNOWN).await;
        failover.until_standby_has(if key == "1" { 3 } else { 0 }).await;
        failover.promote().await.batch_execute(sql).await.expect(sql);
        failover.proxy.set_routes(routes_with_primary(epoch, &failover.new.endpoint()));
        assert_outcomes(&mut clients).await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_commit_stays_unknown_while_its_server_is_primary() {
    let failover = Failover::start(true, SCHEMA).await;
    failover.stall_commits().await;
    let mut clients = failover.start_commits("1", &UNKNOWN).await;
    let terminate = "SELECT pg_terminate_backend(pid) FROM pg_stat_activity WHERE usename = 'app'";
    failover.admin.batch_execute(terminate).await.expect(terminate);
    assert_outcomes(&mut clients).await;

    // Outdated routes lead to a server that is already on the next timeline.
    let mut failover = Failover::start(true, SCHEMA).await;
    failover.admin = failover.promote().await;
    failover.proxy.set_routes(routes_with_primary(1, &failover.new.endpoint()));
    let mut clients = failover.start_commits("-1", &UNKNOWN).await;
    failover.activate();
    assert_outcomes(&mut clients).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn stale_routes_do_not_show_that_a_server_is_still_primary() {
    let failover = Failover::start(true, SCHEMA).await;
    failover.stall_commits().await;
    let mut clients = failover.start_commits("1", &COMMITS[..1]).await;
    failover.until_standby_has(clients.len()).await;
    failover.promote().await;
    let routes = routes_with_primary(1, &failover.link.endpoint);
    failover.proxy.set_routes(ClusterRoutes { is_stale: true, ..routes });
    // The server restarts, and accepts logins again.
    let pid = query_value(&failover.admin, "SELECT pg_backend_pid()::text").await;
    let kill = format!("COPY (SELECT WHERE false) TO PROGRAM 'kill -9 {pid}'");
    failover.admin.batch_execute(&kill).await.expect_err(&kill);
    // Twice as long as the proxy waits for current routes to change.
    tokio::time::sleep(Duration::from_secs(3)).await;
    failover.activate();
    assert_outcomes(&mut clients).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn the_probe_is_invisible() {
    let failover = Failover::start(true, "").await;
    for port in failover.ports {
        let mut client = RawClient::after(port, "Q SET search_path = ''").await;
        for size in [1, 8_150, 65_500, 300_000] {
            let rows = format!("P :SELECT repeat('x', {size}) FROM generate_series(1, 2)|B|E|S");
            // The second batch needs the unnamed statement.
            assert_eq!(client.run(&format!("{rows}|B|E|S")).await, "12DDC<I>");
            assert_eq!(client.replies().await, "2DDC<I>");
        }
        client.run("Q BEGIN").await;
        assert_eq!(client.run("Q SET TRANSACTION ISOLATION LEVEL SERIALIZABLE").await, "C<T>");
        assert_eq!(client.run("P :COMMIT|B|E|H|S").await, "12C<I>");
        assert_eq!(client.run("P :SELECT 1 / 0|B|E|S").await, "1[22012]<I>");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_revoked_probe_fails_one_commit() {
    let failover = Failover::start(true, "").await;
    let revoke = "REVOKE ALL ON FUNCTION pg_current_xact_id_if_assigned FROM PUBLIC";
    failover.admin.batch_execute(revoke).await.expect(revoke);
    for is_pooled in [false, true] {
        for (setup, request, success) in [COMMITS[0], (BEGIN, "P :END|B|E|S", "12C<I>"), COMMITS[3]]
        {
            let (proxy, pool) =
                pool::start_pool(&failover.old, |s| s.clusters[0].resolve_commits = true);
            let mut client = RawClient::connect(if is_pooled { pool } else { proxy.rw }).await;
            for expected in ["[40001]<I>", success] {
                client.run(&setup.replace('?', "1")).await;
                let replies = client.run(request).await;
                assert!(replies.ends_with(expected), "{request}: {replies}");
            }
        }
    }
    assert_eq!(query_value(&failover.admin, "SELECT count(*)::text FROM t").await, "6");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_write_on_a_cut_off_primary_can_be_retried() {
    let failover = Failover::start(true, "").await;
    let mut clients = Vec::new();
    for port in failover.ports {
        let mut client = RawClient::after(port, "Q BEGIN READ ONLY").await;
        assert_eq!(client.run("Q DELETE FROM t").await, "[25006]<E>");
        clients.push(client);
    }
    for sql in [
        "SET quorate.read_only = ''",
        "ALTER SYSTEM SET quorate.read_only = on",
        "ALTER SYSTEM SET default_transaction_read_only = on",
        "SELECT pg_reload_conf()",
    ] {
        failover.admin.batch_execute(sql).await.expect(sql);
    }
    for client in &mut clients {
        client.run("Q ROLLBACK").await;
        until("the write fails with 40001", async || {
            client.run("P :DELETE FROM t|B|E|S").await == "12[40001]<I>"
        })
        .await;
        assert_eq!(client.run("Q BEGIN; DELETE FROM t").await, "C[40001]<E>");
    }
}
