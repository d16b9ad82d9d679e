//! Integration tests of the proxy with real clients and real PostgreSQL servers, and their shared
//! helpers.

// Tests of real processes wait in real time.
#![allow(clippy::disallowed_methods)]

mod admin;
mod commits;
mod compiled_functions;
mod drivers;
mod faults;
mod hidden_state;
mod late_cancels;
mod login_triggers;
mod logins;
mod major_versions;
mod pgbouncer;
mod pool;
mod pool_disconnects;
mod pool_fixture;
mod pool_isolation;
mod pool_limits;
mod pool_logins;
mod processes;
mod reads;
mod recovery;
mod sessions;
mod settings;
mod tls;
mod variable_types;

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use quorate_config::{Consistency, Encryption, PoolSettings, PrimaryReads, ServerEncryption};
use quorate_pgwire::protocol::{field, ssl_response};
use quorate_proxy::{
    CaBundle, Certificate, ClusterRoutes, ClusterSettings, Proxy, Routes, ServerEndpoint, Settings,
    StandbyRoute, TlsSources,
};
use quorate_servers::proxied_postgres::{PASSWORD, Postgres, USER};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::TcpStream;
use tokio::sync::watch;
use tokio_postgres::{Client, Config, NoTls};

/// Timeout for anything that is expected to happen promptly.
const TEST_TIMEOUT: Duration = Duration::from_secs(20);

/// A proxy under test, with its inputs and ports.
struct TestProxy {
    inner: Proxy,
    routes: watch::Sender<Arc<Routes>>,
    certificate: watch::Sender<Option<Certificate>>,
    login_certificate: watch::Sender<Option<Certificate>>,
    authority: watch::Sender<Option<CaBundle>>,
    rw: SocketAddr,
    ro: SocketAddr,
}

fn free_address() -> SocketAddr {
    ([127, 0, 0, 1], quorate_servers::proxied_postgres::free_port()).into()
}

impl TestProxy {
    fn start(change: impl FnOnce(&mut Settings)) -> TestProxy {
        TestProxy::start_on((free_address(), free_address()), false, change)
    }

    /// Starts a proxy on these ports. With `shared`, another proxy already listens on them.
    fn start_on(
        (rw, ro): (SocketAddr, SocketAddr),
        shared: bool,
        change: impl FnOnce(&mut Settings),
    ) -> TestProxy {
        let cluster = ClusterSettings {
            name: "main".to_owned(),
            rw: Some(rw),
            ro: Some(ro),
            pool: None,
            auto: None,
            lag_bytes_max: None,
            lag_ms_max: None,
            primary_reads: PrimaryReads::Fallback,
            consistency: Consistency::Session,
            encryption: Encryption::Terminate,
            enforce_hba: true,
            resolve_commits: false,
            verifiers: None,
        };
        let mut settings = Settings {
            clusters: vec![cluster],
            clients_max: 100,
            user_clients_max: None,
            address_clients_max: None,
            pool_size: 20,
            pool: PoolSettings::default(),
            wait_timeout: TEST_TIMEOUT,
            login_timeout: TEST_TIMEOUT,
            drain_timeout: TEST_TIMEOUT,
            retire_after: None,
            paused: Vec::new(),
            login: quorate_config::LoginSettings::default(),
            encryption_required: false,
            server_encryption: ServerEncryption::Prefer,
            proxy_protocol_from: Vec::new(),
            threads: 2,
        };
        change(&mut settings);
        let (routes, routes_rx) = watch::channel(Arc::default());
        let (certificate, certificate_rx) = watch::channel(None);
        let (authority, authority_rx) = watch::channel(None);
        let (login_certificate, login_rx) = watch::channel(None);
        let tls = TlsSources {
            login_certificate: login_rx,
            certificate: certificate_rx,
            authority: authority_rx,
        };
        let proxy = Proxy::start(&settings, routes_rx, tls, shared).expect("start the proxy");
        TestProxy { inner: proxy, routes, certificate, login_certificate, authority, rw, ro }
    }

    /// Sets the routes and waits until the proxy has applied them. One of its threads does that,
    /// while another may already serve the next client.
    fn set_routes(&self, cluster: ClusterRoutes) {
        let copy = || Arc::new(Routes { clusters: [("main".to_owned(), cluster.clone())].into() });
        let (routes, started) = (copy(), std::time::Instant::now());
        let wait_for_owners = |count| {
            while Arc::strong_count(&routes) != count {
                assert!(started.elapsed() < TEST_TIMEOUT, "the proxy does not apply its routes");
                std::thread::sleep(Duration::from_millis(1));
            }
        };
        // The owners are this function, the channel and the proxy. The proxy keeps its reference
        // until it has applied the routes and is woken again, here by an equal copy.
        self.routes.send_replace(routes.clone());
        wait_for_owners(3);
        self.routes.send_replace(copy());
        wait_for_owners(1);
    }

    /// Returns the epoch that the proxy reports as drained.
    fn drained_epoch(&self) -> Option<u64> {
        self.inner.stats().cluster_stats()[0].drained_epoch
    }

    /// Announces a switchover and waits for the proxy to drain, as the primary's agent does.
    async fn drain(&self, cluster: ClusterRoutes) {
        let epoch = cluster.epoch;
        self.set_routes(ClusterRoutes { switchover_pending: true, ..cluster });
        until("the primary can stop", async || self.drained_epoch() == Some(epoch)).await;
    }
}

fn routes_with_primary(epoch: u64, primary: &ServerEndpoint) -> ClusterRoutes {
    ClusterRoutes { epoch, primary: Some(primary.clone()), ..ClusterRoutes::default() }
}

fn standby_route(server: ServerEndpoint) -> StandbyRoute {
    StandbyRoute { server, lag_bytes: Some(0), lag_ms: Some(0), noloadbalance: false }
}

fn config(port: SocketAddr, user: &str) -> Config {
    let mut config = Config::new();
    config.host(port.ip().to_string()).port(port.port()).user(user).password(PASSWORD);
    config.dbname("postgres");
    config
}

async fn try_connect(port: SocketAddr, user: &str) -> Result<Client, tokio_postgres::Error> {
    let (client, connection) = config(port, user).connect(NoTls).await?;
    tokio::spawn(connection);
    Ok(client)
}

async fn connect_app(port: SocketAddr) -> Client {
    try_connect(port, USER).await.unwrap_or_else(|e| panic!("{port}: {e:?}"))
}

async fn query_value(client: &Client, sql: &str) -> String {
    let row = client.query_one(sql, &[]).await.unwrap_or_else(|e| panic!("{sql}: {e:?}"));
    row.get::<_, String>(0)
}

/// Returns the SQLSTATE and message of a server error.
fn db_error(error: &tokio_postgres::Error) -> (String, String) {
    let error = error.as_db_error().unwrap_or_else(|| panic!("not a database error: {error:?}"));
    (error.code().code().to_owned(), error.message().to_owned())
}

async fn login_error(port: SocketAddr, user: &str) -> (String, String) {
    match try_connect(port, user).await {
        Ok(_) => panic!("the login of {user} was not refused"),
        Err(error) => db_error(&error),
    }
}

/// Polls a condition until it holds, and panics on timeout.
async fn until(what: &str, mut condition: impl AsyncFnMut() -> bool) {
    let waiting = async {
        while !condition().await {
            tokio::time::sleep(Duration::from_millis(10)).await;
        }
    };
    tokio::time::timeout(TEST_TIMEOUT, waiting).await.expect(what);
}

/// Flushes the primary's WAL. The proxy compares a standby with the insert LSN, and WAL that no
/// commit follows, such as that of pruning, can stay unflushed for 15 seconds or more.
async fn flush_wal(superuser: &Client) {
    let commit = "SELECT pg_logical_emit_message(true, 'test', '') \
                  WHERE pg_current_wal_insert_lsn() > pg_current_wal_flush_lsn()";
    superuser.batch_execute(commit).await.expect("commit the transaction");
}

/// Waits until an asynchronous standby has replayed every commit, so that a crash loses none.
async fn until_replayed(primary: &Postgres, standby: &Postgres) {
    let flushed = "SELECT pg_current_wal_flush_lsn()::text";
    let flushed = query_value(&primary.superuser().await, flushed).await;
    let replayed = format!("SELECT (pg_last_wal_replay_lsn() >= '{flushed}')::text");
    let standby = standby.superuser().await;
    until("the standby catches up", async || {
        // A flush can end within a record, which the standby then cannot replay.
        flush_wal(&primary.superuser().await).await;
        query_value(&standby, &replayed).await == "true"
    })
    .await;
}

const PORT_QUERY: &str = "SELECT current_setting('port')";

#[tokio::test(flavor = "multi_thread")]
async fn clients_are_routed_and_relayed() {
    let a = Postgres::primary();
    let b = a.standby();
    let proxy = TestProxy::start(|_| {});
    // A client that connects before there are routes waits.
    let early = tokio::spawn(connect_app(proxy.rw));
    let standbys = vec![standby_route(b.endpoint())];
    proxy.set_routes(ClusterRoutes { standbys, ..routes_with_primary(1, &a.endpoint()) });
    let early = early.await.expect("the client task does not panic");
    assert_eq!(query_value(&early, PORT_QUERY).await, a.port.to_string());
    let reader = connect_app(proxy.ro).await;
    assert_eq!(query_value(&reader, PORT_QUERY).await, b.port.to_string());
    // A server's rejection is passed through unchanged.
    assert_eq!(login_error(proxy.rw, "nobody").await.0, "28000");

    // Large values and COPY in both directions, and pipelined statements.
    let large = "x".repeat(3_000_000);
    let echo = early.query_one("SELECT $1::text || 'y'", &[&large]).await.expect("run the query");
    assert_eq!(echo.get::<_, String>(0).len(), large.len() + 1);
    early.batch_execute("CREATE TABLE t (n int, s text)").await.expect("create the table");
    check_copy(&early).await;
    let statement = early.prepare("SELECT $1::int + 1").await.expect("prepare the statement");
    let queries =
        (0..500).map(|i| {
            let (client, statement) = (&early, &statement);
            async move {
                client.query_one(statement, &[&i]).await.expect("run the query").get::<_, i32>(0)
            }
        });
    let sums = futures_util::future::join_all(queries).await;
    assert_eq!(sums, (1..=500).collect::<Vec<_>>());

    check_cancel(proxy.rw, &early).await;
    // Connections for cancel requests may still be closing.
    until("only two clients remain connected", async || proxy.inner.client_count() == 2).await;
    drop((early, reader));
    tokio::time::timeout(TEST_TIMEOUT, proxy.inner.wait_until_empty())
        .await
        .expect("all clients have disconnected");
}

async fn check_copy(client: &Client) {
    use futures_util::{SinkExt as _, StreamExt as _};
    let sink = client.copy_in("COPY t FROM STDIN").await.expect("start COPY");
    let mut sink = std::pin::pin!(sink);
    for chunk in 0..200 {
        let rows: String = (0..100).map(|i| format!("{}\tsome text\n", chunk * 100 + i)).collect();
        sink.send(bytes::Bytes::from(rows)).await.expect("send COPY data");
    }
    assert_eq!(sink.finish().await.expect("finish COPY"), 20_000);
    let rows = client.copy_out("COPY t TO STDOUT").await.expect("start COPY");
    let read = rows.map(|chunk| chunk.expect("read COPY data").len()).collect::<Vec<_>>().await;
    assert_eq!(read.len(), 20_000);
}

/// Sends a cancel request. The proxy closes the connection once it has handled it.
async fn send_cancel(port: SocketAddr, token: &tokio_postgres::CancelToken) {
    let mut stream = TcpStream::connect(port).await.expect("open a TCP connection");
    token.cancel_query_raw(&mut stream, NoTls).await.expect("send the cancel request");
    stream.read_to_end(&mut Vec::new()).await.expect("read until the connection closes");
}

/// Runs a query and cancels it. No cancel request is in flight afterward.
async fn run_and_cancel(port: SocketAddr, client: &Client, sql: &str) {
    let (token, ended) = (client.cancel_token(), std::sync::OnceLock::new());
    let query = async {
        let end = client.batch_execute(sql).await;
        ended.get_or_init(|| end)
    };
    // The request may arrive too early, so repeat it until it works.
    let cancels = until("the query is canceled", async || {
        send_cancel(port, &token).await;
        ended.get().is_some()
    });
    let (ended, ()) = tokio::join!(query, cancels);
    assert_eq!(db_error(ended.as_ref().unwrap_err()).0, "57014");
}

/// Checks that the proxy's cancel key cancels a running query, and not the next one.
async fn check_cancel(port: SocketAddr, client: &Client) {
    run_and_cancel(port, client, "SELECT pg_sleep(60)").await;
    for _ in 0..20 {
        // A late cancel request must not hit the next query.
        send_cancel(port, &client.cancel_token()).await;
        client.batch_execute("SELECT 1").await.expect("the next query is not canceled");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn sessions_end_when_primary_is_deposed() {
    let a = Postgres::primary();
    let b = a.standby();
    let proxy = TestProxy::start(|settings| settings.wait_timeout = Duration::from_millis(300));
    let (old, new) = (a.endpoint(), b.endpoint());
    proxy.set_routes(routes_with_primary(1, &old));
    let client = connect_app(proxy.rw).await;
    assert_eq!(query_value(&client, PORT_QUERY).await, a.port.to_string());

    // The primary's epoch ends although it keeps running.
    proxy.set_routes(ClusterRoutes { ended: true, ..routes_with_primary(1, &old) });
    let ended = tokio::time::timeout(TEST_TIMEOUT, async {
        loop {
            if let Err(error) = client.simple_query("SELECT 1").await {
                return error;
            }
        }
    });
    let error = ended.await.expect("the client gets an error in time");
    // The query may have raced with the termination.
    if error.as_db_error().is_some() {
        assert_eq!(db_error(&error).0, "57P01");
    }
    // There is no primary yet: a client waits, and then gets the reason.
    let (code, text) = login_error(proxy.rw, USER).await;
    assert!(code == "57P03" && text.contains("timeline 1"), "{code} {text}");

    // A route to a server that reports itself as a standby is not used.
    proxy.set_routes(routes_with_primary(2, &new));
    let (code, text) = login_error(proxy.rw, USER).await;
    assert!(code == "57P03" && text.contains("standby"), "{code} {text}");
    b.promote();
    let client = connect_app(proxy.rw).await;
    assert_eq!(query_value(&client, PORT_QUERY).await, b.port.to_string());

    // Reads fall back to the primary, and also end with its epoch.
    let reader = connect_app(proxy.ro).await;
    assert_eq!(query_value(&reader, PORT_QUERY).await, b.port.to_string());
    proxy.set_routes(ClusterRoutes { epoch: 3, ..ClusterRoutes::default() });
    let gone = async {
        while !reader.is_closed() || !client.is_closed() {
            tokio::time::sleep(Duration::from_millis(5)).await;
        }
    };
    tokio::time::timeout(TEST_TIMEOUT, gone).await.expect("both sessions are closed");

    // A promoted server is not used as a standby.
    proxy.set_routes(ClusterRoutes {
        epoch: 3,
        standbys: vec![standby_route(new.clone())],
        ..ClusterRoutes::default()
    });
    let (code, text) = login_error(proxy.ro, USER).await;
    assert!(code == "57P03" && text.contains("standby"), "{code} {text}");
    proxy.set_routes(routes_with_primary(3, &new));
    let reader = connect_app(proxy.ro).await;
    proxy.inner.shutdown().await;
    assert!(reader.simple_query("SELECT 1").await.is_err());
}

#[tokio::test(flavor = "multi_thread")]
async fn new_transactions_wait_during_switchover() {
    let a = Postgres::primary();
    let proxy = TestProxy::start(|settings| settings.drain_timeout = Duration::from_secs(600));
    let old = a.endpoint();
    proxy.set_routes(routes_with_primary(1, &old));
    let (idle, busy) = (connect_app(proxy.rw).await, connect_app(proxy.rw).await);
    idle.batch_execute("CREATE TABLE t (n int)").await.expect("create the table");
    busy.batch_execute("BEGIN; INSERT INTO t VALUES (1)").await.expect("begin a transaction");
    proxy.set_routes(ClusterRoutes { switchover_pending: true, ..routes_with_primary(1, &old) });
    let waiting = tokio::spawn(async move {
        for n in 2.. {
            idle.execute("INSERT INTO t VALUES ($1)", &[&n]).await.expect("the insert succeeds");
        }
    });
    // An open transaction continues, and eventually sees that all other writes have stopped.
    let rows = "SELECT count(*)::text FROM t";
    let mut before = String::new();
    let quiet = async {
        let mut same = 0;
        while same < 10 {
            let now = query_value(&busy, rows).await;
            same = if now == before { same + 1 } else { 0 };
            before = now;
            tokio::time::sleep(Duration::from_millis(20)).await;
        }
    };
    tokio::time::timeout(TEST_TIMEOUT, quiet)
        .await
        .expect("the proxy holds the other clients' writes");
    busy.batch_execute("COMMIT").await.expect("the open transaction commits");
    assert!(!waiting.is_finished());
    // A new client waits as well. Then the switchover is aborted.
    let late = tokio::spawn(connect_app(proxy.rw));
    proxy.set_routes(routes_with_primary(1, &old));
    let late = late.await.expect("the client task does not panic");
    let more = async { while query_value(&late, rows).await == before {} };
    tokio::time::timeout(TEST_TIMEOUT, more).await.expect("the held clients resume writing");
    waiting.abort();
    // The server's shutdown reaches the client.
    a.stop();
    assert!(late.simple_query("SELECT 1").await.is_err());
}

#[tokio::test(flavor = "multi_thread")]
async fn drain_completes_when_idle_or_timed_out() {
    let (a, pool) = (Postgres::primary(), free_address());
    let proxy = TestProxy::start(|settings| {
        settings.drain_timeout = Duration::from_secs(600);
        settings.clusters[0].pool = Some(pool);
        settings.clusters[0].verifiers = Some(a.verifier_source());
    });
    let routes = || routes_with_primary(1, &a.endpoint());
    proxy.set_routes(routes());
    let (_idle, listener) = (connect_app(proxy.rw).await, connect_app(pool).await);
    listener.batch_execute("LISTEN news").await.expect("run LISTEN");
    for port in [proxy.rw, pool] {
        let busy = connect_app(port).await;
        busy.batch_execute("BEGIN").await.expect("begin a transaction");
        proxy.set_routes(ClusterRoutes { switchover_pending: true, ..routes() });
        faults::until_clients_wait(&proxy).await;
        busy.batch_execute("SET work_mem = '3MB'").await.expect("the open transaction continues");
        assert_eq!(proxy.drained_epoch(), None);
        busy.batch_execute("COMMIT").await.expect("the open transaction commits");
        proxy.drain(routes()).await;
        // The switchover is aborted, so the next one has to wait again.
        proxy.set_routes(routes());
        until("the proxy no longer reports the epoch as drained", async || {
            proxy.drained_epoch().is_none()
        })
        .await;
    }
    let short_drain =
        TestProxy::start(|settings| settings.drain_timeout = Duration::from_millis(50));
    short_drain.set_routes(routes());
    let endless = connect_app(short_drain.rw).await;
    endless.batch_execute("BEGIN").await.expect("begin a transaction");
    short_drain.drain(routes()).await;
    // A primary that does not stop serves clients again.
    connect_app(short_drain.rw).await;
}

/// Reads the server's port and the session state that a client can observe.
const SESSION_STATE_QUERY: &str = "SELECT concat_ws(' ', current_setting('port'), current_setting('work_mem'), \
                    current_setting('app.tenant'), current_setting('role'))";

#[tokio::test(flavor = "multi_thread")]
async fn sessions_migrate_to_the_next_primary() {
    let a = Postgres::primary();
    let b = a.standby();
    let proxy =
        TestProxy::start(|settings| settings.clusters[0].verifiers = Some(a.verifier_source()));
    proxy.set_routes(routes_with_primary(1, &a.endpoint()));
    assert_eq!(login_error_with_password(proxy.rw, USER, "wrong").await.0, "28P01");
    let (plain, rich, pinned) =
        (connect_app(proxy.rw).await, connect_app(proxy.rw).await, connect_app(proxy.rw).await);
    plain.batch_execute("CREATE TABLE t (n int)").await.expect("create the table");
    let insert = plain.prepare("INSERT INTO t VALUES ($1)").await.expect("prepare the statement");
    plain.execute(&insert, &[&1]).await.expect("insert a row");
    let enrich = "SET work_mem = '3MB'; SET app.tenant = '7'; SET ROLE app; PREPARE x AS SELECT 5";
    rich.batch_execute(enrich).await.expect("set up the session state");
    pinned.batch_execute("CREATE TEMP TABLE x (n int)").await.expect("create a temporary table");

    proxy.drain(routes_with_primary(1, &a.endpoint())).await;
    a.stop();
    // A query sent now is answered by the next primary.
    let waiting = tokio::spawn(async move {
        plain
            .execute(&insert, &[&2])
            .await
            .expect("the prepared statement migrates with the session");
        plain
    });
    proxy.set_routes(ClusterRoutes { ended: true, ..routes_with_primary(1, &a.endpoint()) });
    // An authenticated client also waits if the route is published before the promotion.
    proxy.set_routes(routes_with_primary(2, &b.endpoint()));
    let late = tokio::spawn(connect_app(proxy.rw));
    b.promote();
    assert_eq!(
        query_value(&late.await.expect("the client task does not panic"), PORT_QUERY).await,
        b.port.to_string()
    );
    let plain = waiting.await.expect("the client task does not panic");
    assert_eq!(query_value(&plain, "SELECT count(*)::text FROM t").await, "2");
    assert_eq!(query_value(&plain, PORT_QUERY).await, b.port.to_string());
    assert_eq!(query_value(&rich, SESSION_STATE_QUERY).await, format!("{} 3MB 7 app", b.port));
    let five = rich.simple_query("EXECUTE x").await.expect("execute the prepared statement");
    assert!(five.len() > 1);
    let gone = async {
        while !pinned.is_closed() {
            tokio::time::sleep(Duration::from_millis(5)).await
        }
    };
    tokio::time::timeout(TEST_TIMEOUT, gone)
        .await
        .expect("the session with a temporary table is closed");
    // The client's cancel key is still valid.
    check_cancel(proxy.rw, &plain).await;
}

/// An open transaction is lost with its primary, but the session survives.
#[tokio::test(flavor = "multi_thread")]
async fn a_lost_transaction_can_be_retried_in_the_same_session() {
    let a = Postgres::primary();
    let b = a.standby();
    let proxy =
        TestProxy::start(|settings| settings.clusters[0].verifiers = Some(a.verifier_source()));
    proxy.set_routes(routes_with_primary(1, &a.endpoint()));
    let (idle, busy, commits) =
        (connect_app(proxy.rw).await, connect_app(proxy.rw).await, connect_app(proxy.rw).await);
    idle.batch_execute("CREATE TABLE t (n int)").await.expect("create the table");
    let insert = idle.prepare("INSERT INTO t VALUES ($1)").await.expect("prepare the statement");
    // Draining makes the proxy capture the state of all sessions.
    proxy.drain(routes_with_primary(1, &a.endpoint())).await;
    proxy.set_routes(routes_with_primary(1, &a.endpoint()));
    idle.batch_execute("BEGIN").await.expect("begin a transaction");
    idle.execute(&insert, &[&1]).await.expect("insert a row");
    busy.batch_execute("BEGIN; INSERT INTO t VALUES (2)").await.expect("insert a row");
    let waiting = async {
        let error = busy.batch_execute("SELECT pg_sleep(60)").await.unwrap_err();
        assert_eq!(db_error(&error).0, "40001", "{error:?}");
        busy.batch_execute("ROLLBACK; INSERT INTO t VALUES (3)")
            .await
            .expect("the session continues after the failover");
    };
    let unknown = async {
        let error =
            commits.batch_execute("INSERT INTO t SELECT 6 FROM pg_sleep(60)").await.unwrap_err();
        assert_eq!(db_error(&error).0, "08007", "{error:?}");
    };
    let changes = async {
        sessions::until_backends(&a.superuser().await, 2, "wait_event = 'PgSleep'").await;
        until_replayed(&a, &b).await;
        a.crash();
        b.promote();
        proxy.set_routes(routes_with_primary(2, &b.endpoint()));
        // Even COMMIT fails, because there is nothing left to commit.
        let error = idle.batch_execute("COMMIT").await.unwrap_err();
        assert_eq!(db_error(&error).0, "40001", "{error:?}");
        // Like any failed commit, it has ended the transaction block.
        idle.execute(&insert, &[&5]).await.expect("the prepared statement still exists");
    };
    tokio::join!(waiting, unknown, changes);
    let rows = query_value(&idle, "SELECT string_agg(n::text, ' ' ORDER BY n) FROM t").await;
    assert_eq!(rows, "3 5");
}

async fn login_error_with_password(
    port: SocketAddr,
    user: &str,
    password: &str,
) -> (String, String) {
    let mut config = Config::new();
    config.host(port.ip().to_string()).port(port.port()).user(user).password(password);
    match config.connect(NoTls).await {
        Ok(_) => panic!("the login of {user} was not refused"),
        Err(error) => db_error(&error),
    }
}

async fn send_raw(port: SocketAddr, bytes: &[u8]) -> Vec<u8> {
    let mut stream = TcpStream::connect(port).await.expect("open a TCP connection");
    stream.write_all(bytes).await.expect("write to the socket");
    let mut answer = Vec::new();
    let read = tokio::time::timeout(TEST_TIMEOUT, stream.read_to_end(&mut answer)).await;
    read.expect("the connection closes in time").expect("read the response");
    answer
}

fn response_sqlstate(answer: &[u8]) -> String {
    let mut fields = answer.get(5..).unwrap_or_default().split(|b| *b == 0);
    let found = fields.find_map(|f| f.strip_prefix(&[field::CODE]));
    String::from_utf8_lossy(found.unwrap_or_default()).into_owned()
}

fn startup_packet(pairs: &[u8]) -> Vec<u8> {
    let length = (8 + pairs.len()) as u32;
    [&length.to_be_bytes()[..], &[0, 3, 0, 0], pairs].concat()
}

/// These errors need no server.
#[tokio::test(flavor = "multi_thread")]
async fn invalid_startup_gets_postgresql_errors() {
    let proxy = TestProxy::start(|settings| settings.wait_timeout = Duration::from_millis(100));
    assert_eq!(response_sqlstate(&send_raw(proxy.rw, b"GET / HTTP/1.1\r\n\r\n").await), "08P01");
    assert_eq!(
        response_sqlstate(&send_raw(proxy.rw, &startup_packet(b"user\0app\0")).await),
        "08P01"
    );
    assert_eq!(response_sqlstate(&send_raw(proxy.rw, &startup_packet(b"\0")).await), "28000");
    assert_eq!(response_sqlstate(&send_raw(proxy.rw, b"\0\0\0\x08\0\x02\0\0").await), "0A000");
    // The startup packet times out.
    let short_login =
        TestProxy::start(|settings| settings.login_timeout = Duration::from_millis(300));
    assert_eq!(response_sqlstate(&send_raw(short_login.rw, b"\0\0").await), "08P01");
    let replicates = startup_packet(b"user\0app\0replication\0database\0\0");
    assert_eq!(response_sqlstate(&send_raw(proxy.ro, &replicates).await), "0A000");
    // An SSLRequest comes first and is declined.
    let encrypted =
        [&b"\0\0\0\x08\x04\xd2\x16\x2f"[..], &startup_packet(b"user\0app\0\0")].concat();
    let answer = send_raw(proxy.rw, &encrypted).await;
    assert_eq!(
        (answer[0], response_sqlstate(&answer[1..]).as_str()),
        (ssl_response::REFUSED, "57P03")
    );
}

/// Connects as each of these users, and returns the SQLSTATE of the first response.
async fn first_sqlstate(port: SocketAddr, users: &[&str]) -> String {
    let ask = |user: &&str| {
        let packet = startup_packet(format!("user\0{user}\0\0").as_bytes());
        Box::pin(async move { response_sqlstate(&send_raw(port, &packet).await) })
    };
    futures_util::future::select_all(users.iter().map(ask)).await.0
}

#[tokio::test(flavor = "multi_thread")]
async fn client_over_the_limit_gets_an_error() {
    // There is no server, so admitted clients wait.
    let proxy = TestProxy::start(|settings| {
        settings.clients_max = 3;
        settings.user_clients_max = Some(2);
    });
    assert_eq!(first_sqlstate(proxy.rw, &["a", "a", "a"]).await, "53300");
    tokio::time::timeout(TEST_TIMEOUT, proxy.inner.wait_until_empty())
        .await
        .expect("the proxy removes disconnected clients");
    assert_eq!(first_sqlstate(proxy.rw, &["a", "b", "c", "d"]).await, "53300");
}
