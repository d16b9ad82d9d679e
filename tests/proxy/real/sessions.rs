//! Tests that session state migrates with its client, is restored exactly once, and does not leak
//! to other clients.

use quorate_pgwire::protocol::{authentication, backend, frontend, target};
use tokio::sync::mpsc;
use tokio_postgres::AsyncMessage;

use super::*;
use crate::pool::start_pool;

fn message(tag: u8, body: &[u8]) -> Vec<u8> {
    [&[tag][..], &(body.len() as u32 + 4).to_be_bytes(), body].concat()
}

/// Reads the next backend message. Returns its type and its full encoding.
async fn read_message(stream: &mut TcpStream) -> Option<(u8, Vec<u8>)> {
    let read = async {
        let (tag, length) = (stream.read_u8().await.ok()?, stream.read_u32().await.ok()?);
        let mut body = vec![0; length as usize - 4];
        stream.read_exact(&mut body).await.ok()?;
        Some((tag, message(tag, &body)))
    };
    tokio::time::timeout(TEST_TIMEOUT, read).await.expect("a message arrives in time")
}

/// A client that sends raw protocol messages, including ones that no driver would.
pub(super) struct RawClient(TcpStream);

impl RawClient {
    pub(super) async fn connect(port: SocketAddr) -> RawClient {
        let mut stream = TcpStream::connect(port).await.expect("open a TCP connection");
        drop(config(port, USER).connect_raw(&mut stream, NoTls).await.expect("log in"));
        RawClient(stream)
    }

    pub(super) async fn send(&mut self, messages: &[(u8, &[u8])]) {
        let bytes: Vec<u8> = messages.iter().flat_map(|(tag, body)| message(*tag, body)).collect();
        self.0.write_all(&bytes).await.expect("write to the socket");
    }

    /// Reads up to ReadyForQuery. Returns the SQLSTATE of the error, or an empty string on success.
    pub(super) async fn outcome(&mut self) -> String {
        let mut outcome = String::new();
        while let Some((tag, whole)) = read_message(&mut self.0).await {
            match tag {
                backend::ERROR_RESPONSE => outcome = response_sqlstate(&whole),
                backend::READY_FOR_QUERY => break,
                _ => {}
            }
        }
        outcome
    }

    /// Reads up to a message of type `last`. Returns the types of the replies, with the SQLSTATE
    /// for an error and the transaction status for ReadyForQuery.
    pub(super) async fn replies_until(&mut self, last: u8) -> String {
        let mut replies = String::new();
        while let Some((tag, whole)) = read_message(&mut self.0).await {
            match tag {
                backend::ERROR_RESPONSE => replies += &format!("[{}]", response_sqlstate(&whole)),
                backend::READY_FOR_QUERY => replies += &format!("<{}>", char::from(whole[5])),
                backend::NOTICE_RESPONSE | backend::PARAMETER_STATUS => {}
                _ => replies.push(char::from(tag)),
            }
            if tag == last {
                break;
            }
        }
        replies
    }

    pub(super) async fn exchange(&mut self, messages: &[(u8, &[u8])]) -> String {
        self.send(messages).await;
        self.outcome().await
    }
}

pub(super) const BIND: (u8, &[u8]) = (frontend::BIND, b"\0\0\0\0\0\0\0\0");
pub(super) const EXECUTE: (u8, &[u8]) = (frontend::EXECUTE, b"\0\0\0\0\0");
pub(super) const SYNC: (u8, &[u8]) = (frontend::SYNC, b"");

/// Connects a client, and returns a channel of its notices and notifications.
pub(super) async fn connect_with_notices(
    port: SocketAddr,
) -> (Client, mpsc::UnboundedReceiver<String>) {
    let (client, mut connection) = config(port, USER).connect(NoTls).await.expect("log in");
    let (sender, receiver) = mpsc::unbounded_channel();
    tokio::spawn(async move {
        while let Some(Ok(event)) = std::future::poll_fn(|cx| connection.poll_message(cx)).await {
            let _ = sender.send(match event {
                AsyncMessage::Notice(notice) => notice.message().to_owned(),
                AsyncMessage::Notification(notification) => notification.payload().to_owned(),
                _ => String::new(),
            });
        }
    });
    (client, receiver)
}

pub(super) async fn next_notice(receiver: &mut mpsc::UnboundedReceiver<String>) -> String {
    tokio::time::timeout(TEST_TIMEOUT, receiver.recv())
        .await
        .expect("a notice arrives in time")
        .expect("the session is open")
}

/// Waits until this many sessions meet a condition on `pg_stat_activity`.
pub(super) async fn until_backends(superuser: &Client, sessions: usize, condition: &str) {
    let count = format!(
        "SELECT count(*)::text FROM pg_stat_activity WHERE usename = 'app' AND {condition}"
    );
    until(condition, async || query_value(superuser, &count).await == sessions.to_string()).await;
}

/// Matches sessions that are idle after the proxy's state query.
const IDLE_AFTER_STATE_QUERY: &str = "state = 'idle' AND query LIKE '-- SET work_mem%'";

#[tokio::test(flavor = "multi_thread")]
async fn statements_sent_with_a_prepare_are_not_repeated() {
    let a = Postgres::primary();
    let (_proxy, port) = start_pool(&a, |settings| settings.pool_size = 1);
    let (one, two) = (connect_app(port).await, connect_app(port).await);
    one.batch_execute("CREATE TABLE t (s text)").await.expect("create the table");
    let text = "INSERT INTO t VALUES ('; PREPARE x AS SELECT 0;'); \
                PREPARE X AS SELECT $a$;$a$ /* ; */; PREPARE \"Y\" (int) AS SELECT $1";
    one.batch_execute(text).await.expect("run the PREPARE statements");
    for _ in 0..2 {
        // Another client uses the connection in between.
        assert_eq!(query_value(&two, "SELECT count(*)::text FROM t").await, "1");
        assert_eq!(query_value(&one, "EXECUTE x").await, ";");
        one.batch_execute("EXECUTE \"Y\" (1)")
            .await
            .expect("the prepared statement exists on the new connection");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_busy_session_outlives_its_primary() {
    let a = Postgres::primary();
    let (proxy, _) = start_pool(&a, |_| {});
    let (mut client, superuser) = (RawClient::connect(proxy.rw).await, a.superuser().await);
    let set = (frontend::PARSE, &b"\0SET work_mem = '3MB'\0\0\0"[..]);
    assert_eq!(client.exchange(&[set, BIND, EXECUTE, SYNC]).await, "");
    until_backends(&superuser, 1, IDLE_AFTER_STATE_QUERY).await;
    let read = [
        (frontend::PARSE, &b"\0SELECT 1\0\0\0"[..]),
        BIND,
        EXECUTE,
        (frontend::CLOSE, &[target::PORTAL, 0]),
        SYNC,
    ];
    assert_eq!(client.exchange(&[(frontend::QUERY, b"BEGIN\0")]).await, "");
    assert_eq!(client.exchange(&read).await, "");
    proxy.set_routes(routes_with_primary(2, &a.endpoint()));
    until("the session is migrated or terminated", async || {
        let counters = proxy.inner.stats().cluster_stats()[0].counters;
        counters.moved + counters.ended > 0
    })
    .await;
    assert_eq!(client.exchange(&read).await, "40001");
    assert_eq!(client.exchange(&[(frontend::QUERY, b"ROLLBACK\0")]).await, "");
}

#[tokio::test(flavor = "multi_thread")]
async fn possible_commit_is_never_reported_as_lost() {
    let a = Postgres::primary();
    let (proxy, pool) = start_pool(&a, |settings| settings.pool_size = 10);
    let tables = "CREATE TABLE t (n int); \
                  CREATE FUNCTION slow() RETURNS trigger LANGUAGE plpgsql AS \
                  'BEGIN PERFORM pg_sleep(600); RETURN NULL; END'; \
                  CREATE CONSTRAINT TRIGGER slow AFTER INSERT ON t INITIALLY DEFERRED \
                  FOR EACH ROW EXECUTE FUNCTION slow()";
    quorate_servers::proxied_postgres::psql(a.port, "", tables)
        .expect("create the trigger that delays commits");
    let commit = (frontend::PARSE, &b"\0COMMIT\0\0\0"[..]);
    let rollback_and_insert = (frontend::QUERY, &b"ROLLBACK; INSERT INTO t VALUES (2)\0"[..]);
    let mut clients = Vec::new();
    for port in [proxy.rw, pool] {
        for (first, then) in [
            (&[commit, SYNC][..], &[BIND, EXECUTE, SYNC][..]),
            (&[commit, BIND, SYNC], &[EXECUTE, SYNC]),
            (&[SYNC], &[rollback_and_insert]),
        ] {
            let mut client = RawClient::connect(port).await;
            assert_eq!(
                client.exchange(&[(frontend::QUERY, b"BEGIN; INSERT INTO t VALUES (1)\0")]).await,
                ""
            );
            assert_eq!(client.exchange(first).await, "");
            client.send(then).await;
            clients.push(client);
        }
    }
    until_backends(&a.superuser().await, clients.len(), "wait_event = 'PgSleep'").await;
    proxy.set_routes(routes_with_primary(2, &a.endpoint()));
    let outcomes = futures_util::future::join_all(clients.iter_mut().map(RawClient::outcome)).await;
    assert_eq!(outcomes, ["08007"; 6]);
}

#[tokio::test(flavor = "multi_thread")]
async fn sequence_values_do_not_leak_between_clients() {
    let a = Postgres::primary();
    let (_proxy, port) = start_pool(&a, |settings| settings.pool_size = 1);
    let (one, two) = (connect_app(port).await, connect_app(port).await);
    let tables = "CREATE TABLE t (id serial, lastvalue text); CREATE TABLE plain (n bigint)";
    one.batch_execute(tables).await.expect("create the tables");
    let take =
        async || one.batch_execute("INSERT INTO t DEFAULT VALUES").await.expect("insert a row");
    for sql in [
        "BEGIN; SELECT lastval()",
        "SELECT pg_catalog.\"currval\" /* of */ ('t_id_seq')",
        "INSERT INTO plain VALUES (currval('t_id_seq'))",
        "BEGIN; INSERT INTO plain VALUES (0); SELECT lastval()",
    ] {
        take().await;
        assert_eq!(db_error(&two.batch_execute(sql).await.expect_err(sql)).0, "55000", "{sql}");
        two.batch_execute("ROLLBACK").await.expect("roll back the transaction");
    }
    let last = two.prepare("SELECT lastval()").await.expect("preparing lastval() succeeds");
    take().await;
    two.batch_execute("BEGIN").await.expect("begin a transaction");
    assert_eq!(db_error(&two.query_one(&last, &[]).await.unwrap_err()).0, "55000");
    assert_eq!(db_error(&two.query_one(&last, &[]).await.unwrap_err()).0, "25P02");
    assert_eq!(db_error(&two.batch_execute("SELECT lastval()").await.unwrap_err()).0, "25P02");
    two.batch_execute("ROLLBACK; BEGIN").await.expect("begin a transaction");
    assert_eq!(two.execute("INSERT INTO t DEFAULT VALUES", &[]).await.expect("insert a row"), 1);
    assert_eq!(
        two.query_one(&last, &[]).await.expect("read the client's own lastval()").get::<_, i64>(0),
        6
    );
    two.batch_execute("COMMIT").await.expect("commit the transaction");
    // These fail behind any other statement of their batch.
    for alone in ["VACUUM (ANALYZE) t", "CREATE INDEX CONCURRENTLY ON t (id)"] {
        one.execute(alone, &[]).await.expect(alone);
    }
    // A statement that only resembles `lastval()` is not treated specially.
    let alike = "SELECT lastvalue FROM t WHERE lastvalue IN ($1, 'lastval()')";
    assert!(two.query(alike, &[&"currval"]).await.expect("run the query").is_empty());
}

#[tokio::test(flavor = "multi_thread")]
async fn setting_from_a_joined_function_does_not_leak() {
    let a = Postgres::primary();
    let (_proxy, port) = start_pool(&a, |settings| settings.pool_size = 1);
    let (one, two) = (connect_app(port).await, connect_app(port).await);
    let sets = "SELECT 1 FROM (VALUES (1)) v CROSS JOIN set_config('app.tenant', '7', false)";
    one.batch_execute(sets).await.expect("change the setting");
    let tenant = "SELECT coalesce(current_setting('app.tenant', true), '')";
    assert_eq!(
        (query_value(&two, tenant).await, query_value(&one, tenant).await),
        (String::new(), "7".into())
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn login_waits_cheaply_until_a_new_primary_accepts_writes() {
    let (a, proxy) = (Postgres::primary(), TestProxy::start(|_| {}));
    let admin = a.superuser().await;
    let set_read_only = async |value: &str| {
        let set = format!("ALTER SYSTEM SET default_transaction_read_only = {value}");
        admin.batch_execute(&set).await.expect(&set);
        admin.batch_execute("SELECT pg_reload_conf()").await.expect("reload");
        let show = "SHOW default_transaction_read_only";
        until("the setting is loaded", async || query_value(&admin, show).await == value).await;
    };
    set_read_only("on").await;
    proxy.set_routes(routes_with_primary(1, &a.endpoint()));
    let login = tokio::spawn(connect_app(proxy.rw));
    until_backends(&admin, 1, "query = 'SHOW default_transaction_read_only'").await;
    assert!(!login.is_finished());
    set_read_only("off").await;
    let client = login.await.expect("the login succeeds");
    assert_eq!(query_value(&client, "SHOW transaction_read_only").await, "off");
}

#[tokio::test(flavor = "multi_thread")]
async fn read_only_port_rejects_writes_on_a_primary() {
    let a = Postgres::primary();
    let (b, proxy) = (a.standby(), TestProxy::start(|_| {}));
    let write = async |client: &Client| {
        db_error(
            &client
                .batch_execute("CREATE TABLE t (n int)")
                .await
                .expect_err("the write is rejected"),
        )
        .0
    };
    proxy.set_routes(ClusterRoutes {
        standbys: vec![standby_route(b.endpoint())],
        ..routes_with_primary(1, &a.endpoint())
    });
    let stays = connect_app(proxy.ro).await;
    assert_eq!(query_value(&stays, PORT_QUERY).await, b.port.to_string());
    b.promote();
    assert_eq!(write(&stays).await, "25006");
    proxy.set_routes(routes_with_primary(2, &b.endpoint()));
    until("the proxy counts the session as pinned to the primary", async || {
        proxy.inner.stats().cluster_stats()[0].unmovable == 1
    })
    .await;
    assert_eq!(write(&connect_app(proxy.ro).await).await, "25006");
    proxy.set_routes(ClusterRoutes { ended: true, ..routes_with_primary(2, &b.endpoint()) });
    until("the session is closed when the epoch ends", async || stays.is_closed()).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn large_parameters_are_not_buffered() {
    let a = Postgres::primary();
    quorate_servers::proxied_postgres::psql(a.port, "", "CREATE TABLE t (s text)")
        .expect("create the table");
    let (b, auto) = (a.standby(), free_address());
    let (proxy, pool) = start_pool(&a, |settings| settings.clusters[0].auto = Some(auto));
    proxy.set_routes(ClusterRoutes {
        standbys: vec![standby_route(b.endpoint())],
        ..routes_with_primary(1, &a.endpoint())
    });
    // A Bind message of 500 MB whose names are not terminated.
    let mut endless = RawClient::connect(pool).await;
    let prefix = [&[frontend::BIND, 0x20, 0, 0, 0][..], &[b'x'; 9000]].concat();
    endless.0.write_all(&prefix).await.expect("write to the socket");
    assert_eq!(endless.outcome().await, "08P01");

    // A statement that a standby rejects is retried on the primary only if it was small enough to
    // buffer.
    let large = format!("INSERT INTO t VALUES ('{}')", "x".repeat(2_000_000));
    let superuser = a.superuser().await;
    until("the standby rejects a write that is too large to buffer", async || {
        let client = connect_app(auto).await;
        client.batch_execute("SET quorate.route = 'standby'").await.expect("set quorate.route");
        until("the standby serves reads", async || {
            flush_wal(&superuser).await;
            query_value(&client, PORT_QUERY).await == b.port.to_string()
        })
        .await;
        client
            .batch_execute(&large.replace("INSERT INTO t", ""))
            .await
            .expect("run the large read");
        client.batch_execute(&large).await.is_err_and(|error| db_error(&error).0 == "25006")
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn one_pool_per_user_and_database_regardless_of_options() {
    let a = Postgres::primary();
    let (_proxy, port) = start_pool(&a, |_| {});
    let mut clients = Vec::new();
    for megabytes in 1..=5 {
        let mut config = config(port, USER);
        config.options(format!("-cwork_mem={megabytes}MB"));
        let (client, connection) = config.connect(NoTls).await.expect("log in");
        tokio::spawn(connection);
        clients.push((client, format!("{megabytes}MB")));
    }
    for (client, own) in clients.iter().chain(&clients) {
        assert_eq!(query_value(client, "SHOW work_mem").await, *own);
    }
    let superuser = a.superuser().await;
    let few = "SELECT (count(*) <= 2)::text FROM pg_stat_activity WHERE usename = 'app'";
    until("idle server connections are closed", async || {
        query_value(&superuser, few).await == "true"
    })
    .await;
}

/// The driver speaks protocol 3.0, so the test rewrites its startup packet and intercepts its
/// cancel key.
#[tokio::test(flavor = "multi_thread")]
async fn pooled_clients_may_use_protocol_3_2() {
    let a = Postgres::primary();
    let (_proxy, port) = start_pool(&a, |_| {});
    let mut stream = TcpStream::connect(port).await.expect("open a TCP connection");
    let (near, mut far) = tokio::io::duplex(4096);
    let between = async {
        let mut bytes = [0; 1024];
        let mut length = far.read(&mut bytes).await.expect("read the startup packet");
        bytes[7] = 2;
        let mut key = Vec::new();
        loop {
            stream
                .write_all(&bytes[..std::mem::take(&mut length)])
                .await
                .expect("write to the socket");
            let (tag, whole) = read_message(&mut stream).await.expect("read a login message");
            assert_ne!(tag, backend::NEGOTIATE_PROTOCOL_VERSION, "protocol 3.2 was declined");
            match tag {
                backend::BACKEND_KEY_DATA => key = whole[5..].to_vec(),
                _ => far.write_all(&whole).await.expect("write to the socket"),
            }
            match (tag, whole.get(8).copied().map(u32::from)) {
                (backend::READY_FOR_QUERY, _) => return key,
                // The two SCRAM challenges.
                (
                    backend::AUTHENTICATION,
                    Some(authentication::SASL | authentication::SASL_CONTINUE),
                ) => length = far.read(&mut bytes).await.expect("read the response"),
                _ => {}
            }
        }
    };
    let config = config(port, USER);
    let (key, login) = tokio::join!(between, config.connect_raw(near, NoTls));
    drop(login.expect("log in"));
    assert_eq!(key.len(), 4 + 32);
    let mut client = RawClient(stream);
    client.send(&[(frontend::QUERY, b"SELECT pg_sleep(600)\0")]).await;
    until_backends(&a.superuser().await, 1, "wait_event = 'PgSleep'").await;
    send_raw(port, &[&b"\0\0\0\x2c\x04\xd2\x16\x2e"[..], &key].concat()).await;
    assert_eq!(client.outcome().await, "57014");
}

#[tokio::test(flavor = "multi_thread")]
async fn every_port_forwards_notices_and_unknown_database_error() {
    let a = Postgres::primary();
    let (b, auto) = (a.standby(), free_address());
    let (proxy, pool) = start_pool(&a, |settings| settings.clusters[0].auto = Some(auto));
    proxy.set_routes(ClusterRoutes {
        standbys: vec![standby_route(b.endpoint())],
        ..routes_with_primary(1, &a.endpoint())
    });
    for port in [proxy.rw, proxy.ro, pool, auto] {
        let unknown = config(port, USER).dbname("nowhere").connect(NoTls).await;
        let (code, text) = db_error(&unknown.err().expect("the login is refused"));
        assert!(code == "3D000" && text.contains("nowhere"), "{code} {text}");
        let (client, mut notices) = connect_with_notices(port).await;
        let raise = "DO $$BEGIN RAISE NOTICE 'one'; RAISE WARNING 'two'; END$$";
        client.batch_execute(raise).await.expect("raise the notices");
        client.execute(raise, &[]).await.expect("raise the notices");
        for wanted in ["one", "two", "one", "two"] {
            assert_eq!(next_notice(&mut notices).await, wanted);
        }
    }
}
