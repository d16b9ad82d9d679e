//! Integration tests of the proxy with real clients and real PostgreSQL servers, and their shared
//! helpers.

// Tests of real processes wait in real time.
#![allow(clippy::disallowed_methods)]

mod admin;
mod commits;
mod drivers;
mod encrypted;
mod logins;
mod pgbouncer;
mod pool;
mod pool_fixture;
mod pool_isolation;
mod pool_leaving;
mod pool_limits;
mod pool_logins;
mod reads;
mod sessions;
mod trouble;

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use quorate_proxy::{
    Authority, Certificate, Cluster, ClusterSettings, Consistency, Encryption, PoolSettings,
    PrimaryReads, Proxy, Routes, Server, ServerEncryption, Settings, Standby, Trust,
};
use quorate_servers::proxied_postgres::{PASSWORD, Postgres, USER};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::TcpStream;
use tokio::sync::watch;
use tokio_postgres::{Client, Config, NoTls};

/// Timeout for anything that is expected to happen promptly.
const SOON: Duration = Duration::from_secs(20);

/// A proxy under test, with its inputs and ports.
struct Way {
    proxy: Proxy,
    routes: watch::Sender<Arc<Routes>>,
    certificate: watch::Sender<Option<Certificate>>,
    authority: watch::Sender<Option<Authority>>,
    rw: SocketAddr,
    ro: SocketAddr,
}

fn free() -> SocketAddr {
    ([127, 0, 0, 1], quorate_servers::proxied_postgres::free_port()).into()
}

impl Way {
    fn with(change: impl FnOnce(&mut Settings)) -> Way {
        Way::on((free(), free()), false, change)
    }

    /// Starts a proxy on these ports. With `shared`, another proxy already listens on them.
    fn on(
        (rw, ro): (SocketAddr, SocketAddr),
        shared: bool,
        change: impl FnOnce(&mut Settings),
    ) -> Way {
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
            verifiers: None,
        };
        let mut settings = Settings {
            clusters: vec![cluster],
            clients_max: 100,
            user_clients_max: None,
            address_clients_max: None,
            pool_size: 20,
            pool: PoolSettings::default(),
            wait: SOON,
            login: SOON,
            drain: SOON,
            encryption_required: false,
            server_encryption: ServerEncryption::Prefer,
            balancers: Vec::new(),
            threads: 2,
        };
        change(&mut settings);
        let (routes, told) = watch::channel(Arc::default());
        let (certificate, shown) = watch::channel(None);
        let (authority, known) = watch::channel(None);
        let trust = Trust { certificate: shown, authority: known };
        let proxy = Proxy::start(&settings, told, trust, shared).expect("a proxy");
        Way { proxy, routes, certificate, authority, rw, ro }
    }

    fn tell(&self, cluster: Cluster) {
        let clusters = [("main".to_owned(), cluster)].into();
        self.routes.send_replace(Arc::new(Routes { clusters }));
    }

    /// Returns the epoch that the proxy reports as drained.
    fn drained(&self) -> Option<u64> {
        self.proxy.ledger().accounts()[0].drained
    }

    /// Announces a switchover and waits for the proxy to drain, as the primary's agent does.
    async fn drain(&self, cluster: Cluster) {
        let epoch = cluster.epoch;
        self.tell(Cluster { handover: true, ..cluster });
        until("the primary can stop", async || self.drained() == Some(epoch)).await;
    }
}

fn led_by(epoch: u64, primary: &Server) -> Cluster {
    Cluster { epoch, primary: Some(primary.clone()), ..Cluster::default() }
}

fn follows(server: Server) -> Standby {
    Standby { server, lag_bytes: Some(0), lag_ms: Some(0), noloadbalance: false }
}

fn config(port: SocketAddr, user: &str) -> Config {
    let mut config = Config::new();
    config.host(port.ip().to_string()).port(port.port()).user(user).password(PASSWORD);
    config.dbname("postgres");
    config
}

async fn open(port: SocketAddr, user: &str) -> Result<Client, tokio_postgres::Error> {
    let (client, connection) = config(port, user).connect(NoTls).await?;
    tokio::spawn(connection);
    Ok(client)
}

async fn enter(port: SocketAddr) -> Client {
    open(port, USER).await.unwrap_or_else(|e| panic!("{port}: {e:?}"))
}

async fn ask(client: &Client, sql: &str) -> String {
    let row = client.query_one(sql, &[]).await.unwrap_or_else(|e| panic!("{sql}: {e:?}"));
    row.get::<_, String>(0)
}

/// Returns the SQLSTATE and message of a server error.
fn told(error: &tokio_postgres::Error) -> (String, String) {
    let error = error.as_db_error().unwrap_or_else(|| panic!("no word of a server: {error:?}"));
    (error.code().code().to_owned(), error.message().to_owned())
}

async fn refused(port: SocketAddr, user: &str) -> (String, String) {
    match open(port, user).await {
        Ok(_) => panic!("{user} was let in"),
        Err(error) => told(&error),
    }
}

/// Polls a condition until it holds, and panics on timeout.
async fn until(what: &str, mut is_so: impl AsyncFnMut() -> bool) {
    let waits = async {
        while !is_so().await {
            tokio::time::sleep(Duration::from_millis(10)).await;
        }
    };
    tokio::time::timeout(SOON, waits).await.expect(what);
}

const PORT: &str = "SELECT current_setting('port')";

#[tokio::test(flavor = "multi_thread")]
async fn clients_reach_the_right_server_and_speak_to_it() {
    let a = Postgres::primary();
    let b = a.standby();
    let way = Way::with(|_| {});
    // A client that connects before there are routes waits.
    let early = tokio::spawn(enter(way.rw));
    let standbys = vec![follows(b.server())];
    way.tell(Cluster { standbys, ..led_by(1, &a.server()) });
    let early = early.await.expect("a client");
    assert_eq!(ask(&early, PORT).await, a.port.to_string());
    let reader = enter(way.ro).await;
    assert_eq!(ask(&reader, PORT).await, b.port.to_string());
    // A server's rejection is passed through unchanged.
    assert_eq!(refused(way.rw, "nobody").await.0, "28000");

    // Large values and COPY in both directions, and pipelined statements.
    let large = "x".repeat(3_000_000);
    let echo = early.query_one("SELECT $1::text || 'y'", &[&large]).await.expect("an answer");
    assert_eq!(echo.get::<_, String>(0).len(), large.len() + 1);
    early.batch_execute("CREATE TABLE t (n int, s text)").await.expect("a table");
    copy(&early).await;
    let statement = early.prepare("SELECT $1::int + 1").await.expect("a statement");
    let asked = (0..500).map(|i| {
        let (client, statement) = (&early, &statement);
        async move { client.query_one(statement, &[&i]).await.expect("an answer").get::<_, i32>(0) }
    });
    let sums = futures_util::future::join_all(asked).await;
    assert_eq!(sums, (1..=500).collect::<Vec<_>>());

    cancel(way.rw, &early).await;
    // Connections for cancel requests may still be closing.
    until("two clients are left", async || way.proxy.clients() == 2).await;
    drop((early, reader));
    tokio::time::timeout(SOON, way.proxy.emptied()).await.expect("nobody is left");
}

async fn copy(client: &Client) {
    use futures_util::{SinkExt as _, StreamExt as _};
    let sink = client.copy_in("COPY t FROM STDIN").await.expect("a copy");
    let mut sink = std::pin::pin!(sink);
    for chunk in 0..200 {
        let rows: String = (0..100).map(|i| format!("{}\tsome text\n", chunk * 100 + i)).collect();
        sink.send(bytes::Bytes::from(rows)).await.expect("room");
    }
    assert_eq!(sink.finish().await.expect("an end"), 20_000);
    let rows = client.copy_out("COPY t TO STDOUT").await.expect("a copy");
    let read = rows.map(|chunk| chunk.expect("rows").len()).collect::<Vec<_>>().await;
    assert_eq!(read.len(), 20_000);
}

/// Sends a cancel request. The proxy closes the connection once it has handled it.
async fn cancel_by(port: SocketAddr, token: &tokio_postgres::CancelToken) {
    let mut stream = TcpStream::connect(port).await.expect("a way");
    token.cancel_query_raw(&mut stream, NoTls).await.expect("a way");
    stream.read_to_end(&mut Vec::new()).await.expect("an end");
}

/// Runs a query and cancels it. No cancel request is in flight afterward.
async fn cancelled(port: SocketAddr, client: &Client, sql: &str) {
    let (token, ended) = (client.cancel_token(), std::sync::OnceLock::new());
    let asks = async {
        let end = client.batch_execute(sql).await;
        ended.get_or_init(|| end)
    };
    // The request may arrive too early, so repeat it until it works.
    let cancels = until("it is cancelled", async || {
        cancel_by(port, &token).await;
        ended.get().is_some()
    });
    let (ended, ()) = tokio::join!(asks, cancels);
    assert_eq!(told(ended.as_ref().unwrap_err()).0, "57014");
}

/// Checks that the proxy's cancel key cancels a running query, and not the next one.
async fn cancel(port: SocketAddr, client: &Client) {
    cancelled(port, client, "SELECT pg_sleep(60)").await;
    for _ in 0..20 {
        // A late cancel request must not hit the next query.
        cancel_by(port, &client.cancel_token()).await;
        client.batch_execute("SELECT 1").await.expect("it is not cancelled");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn nobody_stays_with_a_deposed_primary() {
    let a = Postgres::primary();
    let b = a.standby();
    let way = Way::with(|settings| settings.wait = Duration::from_millis(300));
    let (old, new) = (a.server(), b.server());
    way.tell(led_by(1, &old));
    let client = enter(way.rw).await;
    assert_eq!(ask(&client, PORT).await, a.port.to_string());

    // The primary's epoch ends although it keeps running.
    way.tell(Cluster { ended: true, ..led_by(1, &old) });
    let ended = tokio::time::timeout(SOON, async {
        loop {
            if let Err(error) = client.simple_query("SELECT 1").await {
                return error;
            }
        }
    });
    let error = ended.await.expect("it is told");
    // The query may have raced with the termination.
    if error.as_db_error().is_some() {
        assert_eq!(told(&error).0, "57P01");
    }
    // There is no primary yet: a client waits, and then gets the reason.
    let (code, text) = refused(way.rw, USER).await;
    assert!(code == "57P03" && text.contains("epoch 1"), "{code} {text}");

    // A route to a server that reports itself as a standby is not used.
    way.tell(led_by(2, &new));
    let (code, text) = refused(way.rw, USER).await;
    assert!(code == "57P03" && text.contains("standby"), "{code} {text}");
    b.promote();
    let client = enter(way.rw).await;
    assert_eq!(ask(&client, PORT).await, b.port.to_string());

    // Reads fall back to the primary, and also end with its epoch.
    let reader = enter(way.ro).await;
    assert_eq!(ask(&reader, PORT).await, b.port.to_string());
    way.tell(Cluster { epoch: 3, ..Cluster::default() });
    let gone = async {
        while !reader.is_closed() || !client.is_closed() {
            tokio::time::sleep(Duration::from_millis(5)).await;
        }
    };
    tokio::time::timeout(SOON, gone).await.expect("both are closed");

    // A promoted server is not used as a standby.
    way.tell(Cluster { epoch: 3, standbys: vec![follows(new.clone())], ..Cluster::default() });
    let (code, text) = refused(way.ro, USER).await;
    assert!(code == "57P03" && text.contains("standby"), "{code} {text}");
    way.tell(led_by(3, &new));
    let reader = enter(way.ro).await;
    way.proxy.end().await;
    assert!(reader.simple_query("SELECT 1").await.is_err());
}

#[tokio::test(flavor = "multi_thread")]
async fn new_transactions_wait_while_a_primary_hands_over() {
    let a = Postgres::primary();
    let way = Way::with(|settings| settings.drain = Duration::from_secs(600));
    let old = a.server();
    way.tell(led_by(1, &old));
    let (idle, busy) = (enter(way.rw).await, enter(way.rw).await);
    idle.batch_execute("CREATE TABLE t (n int)").await.expect("a table");
    busy.batch_execute("BEGIN; INSERT INTO t VALUES (1)").await.expect("a transaction");
    way.tell(Cluster { handover: true, ..led_by(1, &old) });
    let waits = tokio::spawn(async move {
        for n in 2.. {
            idle.execute("INSERT INTO t VALUES ($1)", &[&n]).await.expect("it goes on");
        }
    });
    // An open transaction continues, and eventually sees that all other writes have stopped.
    let rows = "SELECT count(*)::text FROM t";
    let mut before = String::new();
    let quiet = async {
        let mut same = 0;
        while same < 10 {
            let now = ask(&busy, rows).await;
            same = if now == before { same + 1 } else { 0 };
            before = now;
            tokio::time::sleep(Duration::from_millis(20)).await;
        }
    };
    tokio::time::timeout(SOON, quiet).await.expect("others wait");
    busy.batch_execute("COMMIT").await.expect("it ends in peace");
    assert!(!waits.is_finished());
    // A new client waits as well. Then the switchover is aborted.
    let late = tokio::spawn(enter(way.rw));
    way.tell(led_by(1, &old));
    let late = late.await.expect("a client");
    let more = async { while ask(&late, rows).await == before {} };
    tokio::time::timeout(SOON, more).await.expect("those who waited go on");
    waits.abort();
    // The server's shutdown reaches the client.
    a.stop();
    assert!(late.simple_query("SELECT 1").await.is_err());
}

#[tokio::test(flavor = "multi_thread")]
async fn a_primary_can_stop_once_nothing_is_open_or_the_time_is_up() {
    let (a, pool) = (Postgres::primary(), free());
    let way = Way::with(|settings| {
        settings.drain = Duration::from_secs(600);
        settings.clusters[0].pool = Some(pool);
        settings.clusters[0].verifiers = Some(a.source());
    });
    let led = || led_by(1, &a.server());
    way.tell(led());
    let (_idle, listens) = (enter(way.rw).await, enter(pool).await);
    listens.batch_execute("LISTEN news").await.expect("a channel");
    for port in [way.rw, pool] {
        let busy = enter(port).await;
        busy.batch_execute("BEGIN").await.expect("a transaction");
        way.tell(Cluster { handover: true, ..led() });
        trouble::until_clients_wait(&way).await;
        busy.batch_execute("SET work_mem = '3MB'").await.expect("it goes on");
        assert_eq!(way.drained(), None);
        busy.batch_execute("COMMIT").await.expect("it ends in peace");
        way.drain(led()).await;
        // The switchover is aborted, so the next one has to wait again.
        way.tell(led());
        until("the word is taken back", async || way.drained().is_none()).await;
    }
    let hasty = Way::with(|settings| settings.drain = Duration::from_millis(50));
    hasty.tell(led());
    let endless = enter(hasty.rw).await;
    endless.batch_execute("BEGIN").await.expect("a transaction");
    hasty.drain(led()).await;
    // A primary that does not stop serves clients again.
    enter(hasty.rw).await;
}

/// Reads the server's port and the session state that a client can observe.
const MINE: &str = "SELECT concat_ws(' ', current_setting('port'), current_setting('work_mem'), \
                    current_setting('app.tenant'), current_setting('role'))";

#[tokio::test(flavor = "multi_thread")]
async fn sessions_go_on_at_the_next_primary() {
    let a = Postgres::primary();
    let b = a.standby();
    let way = Way::with(|settings| settings.clusters[0].verifiers = Some(a.source()));
    way.tell(led_by(1, &a.server()));
    assert_eq!(refused_with(way.rw, USER, "wrong").await.0, "28P01");
    let (plain, rich, pinned) = (enter(way.rw).await, enter(way.rw).await, enter(way.rw).await);
    plain.batch_execute("CREATE TABLE t (n int)").await.expect("a table");
    let insert = plain.prepare("INSERT INTO t VALUES ($1)").await.expect("a statement");
    plain.execute(&insert, &[&1]).await.expect("a row");
    let enrich = "SET work_mem = '3MB'; SET app.tenant = '7'; LISTEN news; SET ROLE app; PREPARE x AS SELECT 5";
    rich.batch_execute(enrich).await.expect("a state");
    pinned.batch_execute("CREATE TEMP TABLE x (n int)").await.expect("a table");

    way.drain(led_by(1, &a.server())).await;
    a.stop();
    // A query sent now is answered by the next primary.
    let waits = tokio::spawn(async move {
        plain.execute(&insert, &[&2]).await.expect("it is taken along");
        plain
    });
    way.tell(Cluster { ended: true, ..led_by(1, &a.server()) });
    // An authenticated client also waits if the route is published before the promotion.
    way.tell(led_by(2, &b.server()));
    let late = tokio::spawn(enter(way.rw));
    b.promote();
    assert_eq!(ask(&late.await.expect("a client"), PORT).await, b.port.to_string());
    let plain = waits.await.expect("a client");
    assert_eq!(ask(&plain, "SELECT count(*)::text FROM t").await, "2");
    assert_eq!(ask(&plain, PORT).await, b.port.to_string());
    assert_eq!(ask(&rich, MINE).await, format!("{} 3MB 7 app", b.port));
    let five = rich.simple_query("EXECUTE x").await.expect("a statement");
    assert!(five.len() > 1);
    assert_eq!(ask(&rich, "SELECT pg_listening_channels()").await, "news");
    let gone = async {
        while !pinned.is_closed() {
            tokio::time::sleep(Duration::from_millis(5)).await
        }
    };
    tokio::time::timeout(SOON, gone).await.expect("a temporary table stays where it was");
    // The client's cancel key is still valid.
    cancel(way.rw, &plain).await;
}

/// An open transaction is lost with its primary, but the session survives.
#[tokio::test(flavor = "multi_thread")]
async fn a_lost_transaction_is_repeated_in_the_same_session() {
    let a = Postgres::primary();
    let b = a.standby();
    let way = Way::with(|settings| settings.clusters[0].verifiers = Some(a.source()));
    way.tell(led_by(1, &a.server()));
    let (silent, busy, commits) = (enter(way.rw).await, enter(way.rw).await, enter(way.rw).await);
    silent.batch_execute("CREATE TABLE t (n int)").await.expect("a table");
    let insert = silent.prepare("INSERT INTO t VALUES ($1)").await.expect("a statement");
    // Draining makes the proxy capture the state of all sessions.
    way.drain(led_by(1, &a.server())).await;
    way.tell(led_by(1, &a.server()));
    silent.batch_execute("BEGIN").await.expect("a transaction");
    silent.execute(&insert, &[&1]).await.expect("a row");
    busy.batch_execute("BEGIN; INSERT INTO t VALUES (2)").await.expect("a row");
    let waits = async {
        let error = busy.batch_execute("SELECT pg_sleep(60)").await.unwrap_err();
        assert_eq!(told(&error).0, "40001", "{error:?}");
        busy.batch_execute("ROLLBACK; INSERT INTO t VALUES (3)").await.expect("it goes on");
    };
    let unknown = async {
        let error = commits.batch_execute("SELECT pg_sleep(60)").await.unwrap_err();
        assert_eq!(told(&error).0, "08007", "{error:?}");
    };
    let changes = async {
        tokio::time::sleep(Duration::from_millis(300)).await;
        a.crash();
        b.promote();
        way.tell(led_by(2, &b.server()));
        // Even COMMIT fails, because there is nothing left to commit.
        let error = silent.batch_execute("COMMIT").await.unwrap_err();
        assert_eq!(told(&error).0, "40001", "{error:?}");
        let error = silent.execute(&insert, &[&4]).await.unwrap_err();
        assert_eq!(told(&error).0, "25P02", "{error:?}");
        silent.batch_execute("ROLLBACK").await.expect("an end");
        silent.execute(&insert, &[&5]).await.expect("the same session");
    };
    tokio::join!(waits, unknown, changes);
    let rows = ask(&silent, "SELECT string_agg(n::text, ' ' ORDER BY n) FROM t").await;
    assert_eq!(rows, "3 5");
}

async fn refused_with(port: SocketAddr, user: &str, password: &str) -> (String, String) {
    let mut config = Config::new();
    config.host(port.ip().to_string()).port(port.port()).user(user).password(password);
    match config.connect(NoTls).await {
        Ok(_) => panic!("{user} was let in"),
        Err(error) => told(&error),
    }
}

async fn raw(port: SocketAddr, bytes: &[u8]) -> Vec<u8> {
    let mut stream = TcpStream::connect(port).await.expect("a way");
    stream.write_all(bytes).await.expect("room");
    let mut answer = Vec::new();
    let read = tokio::time::timeout(SOON, stream.read_to_end(&mut answer)).await;
    read.expect("an end").expect("an answer");
    answer
}

fn code(answer: &[u8]) -> String {
    let mut fields = answer.get(5..).unwrap_or_default().split(|b| *b == 0);
    let found = fields.find_map(|f| f.strip_prefix(b"C"));
    String::from_utf8_lossy(found.unwrap_or_default()).into_owned()
}

fn start(pairs: &[u8]) -> Vec<u8> {
    let length = (8 + pairs.len()) as u32;
    [&length.to_be_bytes()[..], &[0, 3, 0, 0], pairs].concat()
}

/// These errors need no server.
#[tokio::test(flavor = "multi_thread")]
async fn what_is_wrong_is_refused_in_the_words_of_postgresql() {
    let way = Way::with(|settings| {
        settings.login = Duration::from_millis(300);
        settings.wait = Duration::from_millis(100);
    });
    assert_eq!(code(&raw(way.rw, b"GET / HTTP/1.1\r\n\r\n").await), "08P01");
    assert_eq!(code(&raw(way.rw, &start(b"user\0app\0")).await), "08P01");
    assert_eq!(code(&raw(way.rw, &start(b"\0")).await), "28000");
    assert_eq!(code(&raw(way.rw, b"\0\0\0\x08\0\x02\0\0").await), "0A000");
    // The startup packet times out.
    assert_eq!(code(&raw(way.rw, b"\0\0").await), "08P01");
    let replicates = start(b"user\0app\0replication\0database\0\0");
    assert_eq!(code(&raw(way.ro, &replicates).await), "0A000");
    // An SSLRequest comes first and is declined.
    let encrypted = [&b"\0\0\0\x08\x04\xd2\x16\x2f"[..], &start(b"user\0app\0\0")].concat();
    let answer = raw(way.rw, &encrypted).await;
    assert_eq!((answer[0], code(&answer[1..]).as_str()), (b'N', "57P03"));
}

/// Connects as each of these users, and returns the SQLSTATE of the first response.
async fn first_answer(port: SocketAddr, users: &[&str]) -> String {
    let ask = |user: &&str| {
        let packet = start(format!("user\0{user}\0\0").as_bytes());
        Box::pin(async move { code(&raw(port, &packet).await) })
    };
    futures_util::future::select_all(users.iter().map(ask)).await.0
}

#[tokio::test(flavor = "multi_thread")]
async fn one_too_many_is_told_so() {
    // There is no server, so admitted clients wait.
    let way = Way::with(|settings| {
        settings.clients_max = 3;
        settings.user_clients_max = Some(2);
    });
    assert_eq!(first_answer(way.rw, &["a", "a", "a"]).await, "53300");
    tokio::time::timeout(SOON, way.proxy.emptied()).await.expect("who leaves is forgotten");
    assert_eq!(first_answer(way.rw, &["a", "b", "c", "d"]).await, "53300");
}
