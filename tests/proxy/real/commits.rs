//! Tests of commits that wait for synchronous standbys, and of sessions that lose their backend.

use quorate_pgwire::protocol::{backend, frontend};
use tokio::task::JoinHandle;
use tokio::time::timeout;

use super::*;

const INSERT: &str = "INSERT INTO t VALUES (1) ON CONFLICT DO NOTHING";
const COUNT: &str = "SELECT count(*)::text FROM t";

type Outcome = Result<(), tokio_postgres::Error>;

/// Whether the proxy can log in for its clients.
#[derive(Clone, Copy, PartialEq)]
enum Credentials {
    Known,
    Unknown,
}

/// A primary whose only synchronous standby is missing, and a proxy.
struct StalledPrimary {
    primary: Postgres,
    admin: Client,
    proxy: TestProxy,
    /// The port that clients connect to.
    port: SocketAddr,
}

impl StalledPrimary {
    async fn start(credentials: Credentials) -> StalledPrimary {
        StalledPrimary::with(credentials, |_| {}).await
    }

    async fn pooled() -> StalledPrimary {
        let port = free_address();
        let pool = |settings: &mut Settings| settings.clusters[0].pool = Some(port);
        StalledPrimary { port, ..StalledPrimary::with(Credentials::Known, pool).await }
    }

    async fn with(credentials: Credentials, change: impl FnOnce(&mut Settings)) -> StalledPrimary {
        let primary = Postgres::primary();
        quorate_servers::proxied_postgres::psql(
            primary.port,
            "",
            "CREATE TABLE t (k int PRIMARY KEY)",
        )
        .expect("create the table");
        let proxy = TestProxy::start(|settings| {
            settings.wait_timeout = 10 * TEST_TIMEOUT;
            let source = (credentials == Credentials::Known).then(|| primary.verifier_source());
            settings.clusters[0].verifiers = source;
            change(settings);
        });
        proxy.set_routes(routes_with_primary(1, &primary.endpoint()));
        let admin = primary.superuser().await;
        admin.batch_execute("SET synchronous_commit = local").await.expect("change the setting");
        let stalled = StalledPrimary { primary, admin, port: proxy.rw, proxy };
        stalled.stall().await;
        stalled
    }

    async fn set_standbys(&self, names: &str) {
        let set = format!("ALTER SYSTEM SET synchronous_standby_names = '{names}'");
        self.admin.batch_execute(&set).await.expect("change the setting");
        self.admin
            .batch_execute("SELECT pg_reload_conf()")
            .await
            .expect("reload the configuration");
    }

    /// Returns once commits wait. The checkpointer turns that on, some time after the reload.
    async fn stall(&self) {
        self.set_standbys("missing").await;
        let probe = self.primary.superuser().await;
        let commits = tokio::spawn(async move {
            let write = "SELECT pg_logical_emit_message(true, 'test', '')";
            while probe.batch_execute(write).await.is_ok() {}
        });
        self.until_backends(1, "wait_event = 'SyncRep' AND usename = 'postgres'").await;
        self.signal("pg_terminate_backend", "wait_event = 'SyncRep'").await;
        commits.await.expect("the probe commit returns");
    }

    /// Ends all waits, as a standby does that has caught up.
    async fn resume(&self) {
        self.set_standbys("").await;
    }

    async fn until_backends(&self, count: usize, condition: &str) {
        let sql = format!("SELECT count(*)::text FROM pg_stat_activity WHERE {condition}");
        until(condition, async || query_value(&self.admin, &sql).await == count.to_string()).await;
    }

    async fn signal(&self, function: &str, condition: &str) {
        let sql = format!("SELECT {function}(pid) FROM pg_stat_activity WHERE {condition}");
        self.admin.batch_execute(&sql).await.expect("signal the backends");
    }

    async fn client(&self, setup: &str) -> Arc<Client> {
        let client = connect_app(self.port).await;
        client.batch_execute(setup).await.expect(setup);
        Arc::new(client)
    }

    async fn until_commits_wait(&self, count: usize) {
        self.until_backends(count, "wait_event = 'SyncRep' AND query NOT LIKE '%barrier%'").await;
    }

    async fn until_barrier_waits(&self) {
        self.until_backends(1, "wait_event = 'SyncRep' AND query LIKE '%barrier%'").await;
    }

    /// Repeats the insert in another session, which PostgreSQL acknowledges at once, and checks
    /// that the proxy does not.
    async fn held_repetition(&self, client: &Arc<Client>) -> JoinHandle<Outcome> {
        assert_eq!(query_value(&self.admin, COUNT).await, "1");
        let mut repetition = run(client, &format!("{INSERT} -- again"));
        self.until_backends(1, "state LIKE 'idle%' AND query LIKE '%again'").await;
        assert_pending(&mut repetition).await;
        repetition
    }
}

fn run(client: &Arc<Client>, sql: &str) -> JoinHandle<Outcome> {
    let (client, sql) = (client.clone(), sql.to_owned());
    tokio::spawn(async move { client.batch_execute(&sql).await })
}

async fn outcome(statement: JoinHandle<Outcome>) -> String {
    match timeout(TEST_TIMEOUT, statement)
        .await
        .expect("the statement finishes in time")
        .expect("the task does not panic")
    {
        Ok(()) => "success".to_owned(),
        Err(error) => db_error(&error).0,
    }
}

async fn assert_pending(statement: &mut JoinHandle<Outcome>) {
    let early = timeout(TEST_TIMEOUT / 100, statement).await;
    assert!(early.is_err(), "answered: {early:?}");
}

#[tokio::test(flavor = "multi_thread")]
async fn commit_that_waits_for_standbys_is_not_canceled() {
    cancel_waiting_commits(StalledPrimary::start(Credentials::Known).await).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn pooled_commit_that_waits_for_standbys_is_not_canceled() {
    cancel_waiting_commits(StalledPrimary::pooled().await).await;
}

async fn cancel_waiting_commits(stalled: StalledPrimary) {
    let proxy = &stalled.proxy;
    // The local member is on timeline 1, so in epoch 2 the proxy has to log in as the client.
    for epoch in [1, 2] {
        proxy.set_routes(routes_with_primary(epoch, &stalled.primary.endpoint()));
        let cases = [
            ("", "INSERT INTO t VALUES (#)"),
            ("SET client_min_messages = error", "INSERT INTO t VALUES (#)"),
            ("BEGIN; INSERT INTO t VALUES (#)", "COMMIT"),
            ("", "DO $$BEGIN INSERT INTO t VALUES (#); COMMIT; END$$"),
        ];
        let mut commits = Vec::new();
        for (i, (setup, commit)) in cases.iter().enumerate() {
            let key = format!("{epoch}{i}");
            let client = stalled.client(&setup.replace('#', &key)).await;
            commits.push((client.cancel_token(), run(&client, &commit.replace('#', &key))));
        }
        let waiting = cases.len() * epoch as usize;
        stalled.until_commits_wait(waiting).await;
        let cancels = commits.into_iter().map(async |(token, commit)| {
            send_cancel(stalled.port, &token).await;
            outcome(commit).await
        });
        assert_eq!(futures_util::future::join_all(cancels).await, ["08007"; 4]);
        stalled.until_commits_wait(waiting).await;
        assert_eq!(query_value(&stalled.admin, COUNT).await, "0");
    }
    assert_eq!(query_value(&connect_app(proxy.rw).await, COUNT).await, "0");
    stalled.until_backends(0, "usename = 'app' AND application_name = 'hanode proxy'").await;
}

/// A manually promoted member has the timeline of the next primary, and other backends under the same
/// PIDs. One server plays both here, so only the proxy's login shows which of them it has asked.
#[tokio::test(flavor = "multi_thread")]
async fn manually_promoted_member_does_not_answer_for_the_primary() {
    let stalled = StalledPrimary::start(Credentials::Known).await;
    let client = stalled.client("").await;
    let commit = run(&client, INSERT);
    stalled.until_commits_wait(1).await;
    for sql in [
        "SET quorate.role = 'standby'",
        "ALTER SYSTEM SET quorate.role = 'standby'",
        "ALTER SYSTEM SET log_connections = on",
        "SELECT pg_reload_conf()",
    ] {
        stalled.admin.batch_execute(sql).await.expect(sql);
    }
    let role = "SELECT coalesce(current_setting('quorate.role', true), '')";
    until("the server has reloaded", async || {
        query_value(&stalled.primary.superuser().await, role).await == "standby"
    })
    .await;
    send_cancel(stalled.port, &client.cancel_token()).await;
    assert_eq!(outcome(commit).await, "08007");
    let log = stalled.primary.log();
    assert!(log.contains("user=app database=postgres application_name=hanode proxy"), "{log}");
}

#[tokio::test(flavor = "multi_thread")]
async fn other_statements_are_canceled_while_standbys_are_missing() {
    for credentials in [Credentials::Known, Credentials::Unknown] {
        let stalled = StalledPrimary::start(credentials).await;
        for setup in ["", "BEGIN; INSERT INTO t VALUES (1)"] {
            let client = stalled.client(setup).await;
            let sleep = run(&client, "SELECT generate_series(1, 20000); SELECT pg_sleep(600)");
            stalled.until_backends(1, "wait_event = 'PgSleep'").await;
            send_cancel(stalled.proxy.rw, &client.cancel_token()).await;
            assert_eq!(outcome(sleep).await, "57014");
            assert_eq!(outcome(run(&stalled.client("").await, COUNT)).await, "success");
        }
    }
}

/// Without credentials the proxy cannot inspect the backend, so the cancel request always
/// interrupts the wait.
#[tokio::test(flavor = "multi_thread")]
async fn replies_are_held_after_a_cancel_has_interrupted_a_commit() {
    let stalled = StalledPrimary::start(Credentials::Unknown).await;
    let (writer, other) =
        (stalled.client("SET client_min_messages = error").await, stalled.client("").await);
    let mut commit = run(&writer, INSERT);
    stalled.until_commits_wait(1).await;
    // The barrier runs on the only idle session.
    other.batch_execute("BEGIN").await.expect("begin a transaction");
    send_cancel(stalled.proxy.rw, &writer.cancel_token()).await;
    stalled.until_barrier_waits().await;
    let repetition = stalled.held_repetition(&other).await;
    assert_pending(&mut commit).await;
    stalled.resume().await;
    assert_eq!([outcome(commit).await, outcome(repetition).await], ["success"; 2]);
    let left = "SELECT count(*) || current_setting('client_min_messages') \
                FROM pg_prepared_statements WHERE name LIKE 'quorate%'";
    assert_eq!(query_value(&writer, left).await, "0error");
}

#[tokio::test(flavor = "multi_thread")]
async fn replies_are_held_after_a_waiting_backend_is_terminated() {
    terminate_waiting_backend(StalledPrimary::start(Credentials::Known).await).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn pooled_replies_are_held_after_a_waiting_backend_is_terminated() {
    terminate_waiting_backend(StalledPrimary::pooled().await).await;
}

async fn terminate_waiting_backend(stalled: StalledPrimary) {
    let (writer, other) =
        (stalled.client("SET client_min_messages = error").await, stalled.client("").await);
    let commit = run(&writer, INSERT);
    stalled.until_commits_wait(1).await;
    stalled.signal("pg_terminate_backend", "wait_event = 'SyncRep'").await;
    assert_eq!(outcome(commit).await, "08007");
    let repetition = stalled.held_repetition(&other).await;
    stalled.resume().await;
    assert_eq!(outcome(repetition).await, "success");
}

#[tokio::test(flavor = "multi_thread")]
async fn replies_that_are_held_when_the_epoch_ends_are_never_delivered() {
    end_epoch_with_held_replies(StalledPrimary::start(Credentials::Known).await).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn pooled_replies_that_are_held_when_the_epoch_ends_are_never_delivered() {
    end_epoch_with_held_replies(StalledPrimary::pooled().await).await;
}

async fn end_epoch_with_held_replies(stalled: StalledPrimary) {
    let (writer, other) = (stalled.client("").await, stalled.client("").await);
    let idle = stalled.client("").await;
    writer.batch_execute("SET statement_timeout = '1s'").await.expect("change the setting");
    let commit = run(&writer, &format!("DO $$BEGIN {INSERT}; COMMIT; END$$"));
    stalled.until_barrier_waits().await;
    let repetition = stalled.held_repetition(&other).await;
    stalled.proxy.set_routes(routes_with_primary(2, &stalled.primary.endpoint()));
    assert_eq!([outcome(commit).await, outcome(repetition).await], ["08007"; 2]);
    // The gate is open in the next epoch.
    assert_eq!(outcome(run(&idle, COUNT)).await, "success");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_client_does_not_wait_for_held_replies_forever() {
    let stalled = StalledPrimary::with(Credentials::Known, |settings| {
        settings.wait_timeout = TEST_TIMEOUT / 10
    })
    .await;
    let commit = run(&stalled.client("").await, INSERT);
    stalled.until_commits_wait(1).await;
    stalled.signal("pg_cancel_backend", "wait_event = 'SyncRep'").await;
    assert_eq!(outcome(commit).await, "08007");
}

#[tokio::test(flavor = "multi_thread")]
async fn backend_that_ignores_a_cancel_stalls_no_client() {
    let stalled = StalledPrimary::start(Credentials::Known).await;
    stalled.resume().await;
    // The barrier must also work where its first choice is forbidden.
    let revoke = "DO $$DECLARE f regprocedure; BEGIN \
                  FOR f IN SELECT oid FROM pg_proc WHERE proname = 'pg_logical_emit_message' LOOP \
                  EXECUTE 'REVOKE EXECUTE ON FUNCTION ' || f || ' FROM PUBLIC'; END LOOP; END$$";
    stalled.admin.batch_execute(revoke).await.expect("revoke the privilege");
    let (ignoring, other) = (stalled.client("").await, stalled.client("").await);
    let ignores = "DO $$BEGIN LOOP BEGIN PERFORM pg_sleep(600); \
                   EXCEPTION WHEN query_canceled THEN NULL; END; END LOOP; END$$";
    run(&ignoring, ignores);
    stalled.until_backends(1, "wait_event = 'PgSleep'").await;
    let token = ignoring.cancel_token();
    send_cancel(stalled.port, &token).await;
    // Repeated requests must not postpone the barrier.
    let repeat = async {
        loop {
            send_cancel(stalled.port, &token).await;
        }
    };
    tokio::select! {
        read = outcome(run(&other, COUNT)) => assert_eq!(read, "success"),
        _ = repeat => {}
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn isolated_primary_holds_replies_until_reconnected() {
    let stalled = StalledPrimary::start(Credentials::Known).await;
    stalled.resume().await;
    let short_timeout = TestProxy::start(|settings| settings.wait_timeout = TEST_TIMEOUT / 100);
    let (proxy, connected) = (&stalled.proxy, routes_with_primary(1, &stalled.primary.endpoint()));
    let cut_off = ClusterRoutes { primary_isolated: true, ..connected.clone() };
    short_timeout.set_routes(cut_off.clone());
    let (idle, open) = (stalled.client("").await, stalled.client("BEGIN").await);
    proxy.set_routes(cut_off.clone());
    for port in [short_timeout.rw, short_timeout.ro] {
        let (code, text) = login_error(port, USER).await;
        assert!(code == "57P03" && text.contains("cannot reach its controllers"), "{code} {text}");
    }
    faults::until_clients_wait(proxy).await;
    let (mut insert, mut read) = (run(&idle, INSERT), run(&open, COUNT));
    assert_pending(&mut insert).await;
    assert_pending(&mut read).await;
    assert_eq!(query_value(&stalled.admin, COUNT).await, "0");
    proxy.set_routes(connected.clone());
    assert_eq!([outcome(insert).await, outcome(read).await], ["success"; 2]);

    proxy.set_routes(cut_off);
    faults::until_clients_wait(proxy).await;
    let read = run(&open, "SELECT 'late'");
    stalled.until_backends(1, "state = 'idle in transaction' AND query LIKE '%late%'").await;
    proxy.set_routes(ClusterRoutes { ended: true, ..connected });
    proxy.set_routes(routes_with_primary(2, &stalled.primary.endpoint()));
    // The transaction cannot have committed, so the session continues.
    assert_eq!(outcome(read).await, "40001");
    assert_eq!(outcome(run(&open, "ROLLBACK")).await, "success");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_terminated_backend_is_reported_as_postgresql_does() {
    let stalled = StalledPrimary::start(Credentials::Known).await;
    for setup in ["", "BEGIN"] {
        let sleep = run(&stalled.client(setup).await, "SELECT pg_sleep(600)");
        stalled.until_backends(1, "wait_event = 'PgSleep'").await;
        stalled.signal("pg_terminate_backend", "wait_event = 'PgSleep'").await;
        let error = timeout(TEST_TIMEOUT, sleep)
            .await
            .expect("the statement finishes in time")
            .expect("the task does not panic")
            .unwrap_err();
        let (code, text) = db_error(&error);
        assert!(code == "57P01" && text.contains("administrator command"), "{code} {text}");
    }
    // No commit was interrupted, so nothing is held.
    assert_eq!(outcome(run(&stalled.client("").await, COUNT)).await, "success");
}

#[tokio::test(flavor = "multi_thread")]
async fn client_receives_its_backend_pid() {
    let primary = Postgres::primary();
    let proxy = TestProxy::start(|_| {});
    proxy.set_routes(routes_with_primary(1, &primary.endpoint()));
    let mut stream = TcpStream::connect(proxy.rw).await.expect("open a TCP connection");
    stream
        .write_all(&startup_packet(b"user\0postgres\0application_name\0me\0\0"))
        .await
        .expect("log in");
    let pid = loop {
        let tag = stream.read_u8().await.expect("read a protocol message");
        let mut body =
            vec![0; stream.read_u32().await.expect("read the message length") as usize - 4];
        stream.read_exact(&mut body).await.expect("read the message body");
        if tag == backend::BACKEND_KEY_DATA {
            break u32::from_be_bytes(
                *body.first_chunk().expect("BackendKeyData has a process ID"),
            );
        }
    };
    let real = "SELECT pid::text FROM pg_stat_activity WHERE application_name = 'me'";
    assert_eq!(query_value(&primary.superuser().await, real).await, pid.to_string());
}

#[tokio::test(flavor = "multi_thread")]
async fn a_state_query_that_hangs_does_not_end_the_session() {
    let stalled = StalledPrimary::start(Credentials::Known).await;
    let client = stalled.client("").await;
    let locker = stalled.primary.superuser().await;
    let lock = "BEGIN; LOCK pg_catalog.pg_prepared_statements IN ACCESS EXCLUSIVE MODE";
    locker.batch_execute(lock).await.expect("take the lock");
    client.batch_execute("SET work_mem = '3MB'").await.expect("change the setting");
    stalled.until_backends(1, "wait_event_type = 'Lock'").await;
    assert_eq!(outcome(run(&client, "SELECT 1")).await, "success");
    let bound = || stalled.proxy.inner.stats().cluster_stats()[0].unmovable;
    assert_eq!(bound(), 1);
    locker.batch_execute("ROLLBACK").await.expect("roll back the transaction");
    client.batch_execute("SET work_mem = '4MB'").await.expect("change the setting");
    until("the session can migrate again", async || bound() == 0).await;
    assert_eq!(query_value(&client, "SHOW work_mem").await, "4MB");
}

/// Sends messages, and returns the types of the replies up to the first with type `last`.
async fn exchange(stream: &mut TcpStream, messages: &[(u8, &str)], last: u8) -> String {
    let encode = |(tag, body): &(u8, &str)| {
        [&[*tag][..], &(body.len() as u32 + 4).to_be_bytes(), body.as_bytes()].concat()
    };
    let messages: Vec<u8> = messages.iter().flat_map(encode).collect();
    stream.write_all(&messages).await.expect("write to the socket");
    let mut tags = String::new();
    while !tags.ends_with(char::from(last)) {
        tags.push(timeout(TEST_TIMEOUT, stream.read_u8()).await.expect(&tags).expect(&tags).into());
        let mut body =
            vec![0; stream.read_u32().await.expect("read the message length") as usize - 4];
        stream.read_exact(&mut body).await.expect("read the message body");
    }
    tags
}

#[tokio::test(flavor = "multi_thread")]
async fn a_session_is_idle_after_a_flush_or_a_failed_copy() {
    let stalled = StalledPrimary::start(Credentials::Known).await;
    stalled.resume().await;
    let tables = "CREATE TABLE early (k int); \
                  CREATE FUNCTION fail() RETURNS trigger LANGUAGE plpgsql AS 'BEGIN RAISE ''no''; END'; \
                  CREATE TRIGGER fail BEFORE INSERT ON early EXECUTE FUNCTION fail()";
    stalled.client(tables).await;
    let proxy = &stalled.proxy;
    // An error before the first row has both Syncs answered, an error in a row only the second.
    for (epoch, table, replies) in [(1, "early", "12GEZZ"), (2, "t", "12GEZ")] {
        let mut stream = TcpStream::connect(proxy.rw).await.expect("open a TCP connection");
        drop(config(proxy.rw, USER).connect_raw(&mut stream, NoTls).await.expect("log in"));
        // The name makes the proxy query the session's state as soon as it believes it idle.
        let parse = format!("load\0COPY {table} FROM STDIN\0\0\0");
        let copy = [
            (frontend::PARSE, parse.as_str()),
            (frontend::BIND, "\0load\0\0\0\0\0\0\0"),
            (frontend::EXECUTE, "\0\0\0\0\0"),
            (frontend::SYNC, ""),
            (frontend::COPY_DATA, "no number\n"),
            (frontend::COPY_DONE, ""),
            (frontend::SYNC, ""),
        ];
        let mut received = exchange(&mut stream, &copy, backend::READY_FOR_QUERY).await;
        received += &exchange(
            &mut stream,
            &[(frontend::QUERY, "SELECT 1\0"), (frontend::FLUSH, "")],
            backend::COMMAND_COMPLETE,
        )
        .await;
        received += &exchange(&mut stream, &[], backend::READY_FOR_QUERY).await;
        assert_eq!(received, format!("{replies}TDCZ"));
        proxy.drain(routes_with_primary(epoch, &stalled.primary.endpoint())).await;
        proxy.set_routes(routes_with_primary(epoch + 1, &stalled.primary.endpoint()));
        let after_move =
            exchange(&mut stream, &[(frontend::QUERY, "SELECT 1\0")], backend::READY_FOR_QUERY)
                .await;
        assert_eq!(after_move.trim_start_matches(char::from(backend::PARAMETER_STATUS)), "TDCZ");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn canceling_a_read_and_disconnecting_stalls_no_client() {
    let stalled = StalledPrimary::start(Credentials::Known).await;
    let (client, connection) = config(stalled.port, USER).connect(NoTls).await.expect("log in");
    let (client, connection) = (Arc::new(client), tokio::spawn(connection));
    // The statement reports the cancellation only after the client has left.
    let slow = "DO $$BEGIN PERFORM pg_sleep(600); EXCEPTION WHEN query_canceled THEN \
                PERFORM pg_advisory_xact_lock(1); RAISE; END$$";
    stalled.admin.batch_execute("SELECT pg_advisory_lock(1)").await.expect("take the lock");
    run(&client, slow);
    stalled.until_backends(1, "wait_event = 'PgSleep'").await;
    send_cancel(stalled.port, &client.cancel_token()).await;
    connection.abort();
    let _ = connection.await;
    stalled
        .admin
        .batch_execute("SELECT pg_advisory_unlock(1)")
        .await
        .expect("release the advisory lock");
    assert_eq!(outcome(run(&stalled.client("").await, COUNT)).await, "success");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_recreated_cluster_does_not_inherit_held_replies() {
    let stalled = StalledPrimary::start(Credentials::Known).await;
    let commit = run(&stalled.client("").await, INSERT);
    stalled.until_commits_wait(1).await;
    stalled.signal("pg_cancel_backend", "wait_event = 'SyncRep'").await;
    stalled.until_barrier_waits().await;
    let active = routes_with_primary(1, &stalled.primary.endpoint());
    stalled.proxy.set_routes(ClusterRoutes { ended: true, ..active.clone() });
    assert_eq!(outcome(commit).await, "08007");
    stalled.proxy.set_routes(active);
    assert_eq!(outcome(run(&stalled.client("").await, COUNT)).await, "success");
}
