//! Tests that session state migrates with its client, is restored exactly once, and does not leak
//! to other clients.

use tokio::sync::mpsc;
use tokio_postgres::AsyncMessage;

use super::*;
use crate::pool::shares;

fn message(tag: u8, body: &[u8]) -> Vec<u8> {
    [&[tag][..], &(body.len() as u32 + 4).to_be_bytes(), body].concat()
}

/// Reads the next backend message. Returns its type and its full encoding.
async fn hear(stream: &mut TcpStream) -> Option<(u8, Vec<u8>)> {
    let heard = async {
        let (tag, length) = (stream.read_u8().await.ok()?, stream.read_u32().await.ok()?);
        let mut body = vec![0; length as usize - 4];
        stream.read_exact(&mut body).await.ok()?;
        Some((tag, message(tag, &body)))
    };
    tokio::time::timeout(SOON, heard).await.expect("an answer")
}

/// A client that sends raw protocol messages, including ones that no driver would.
pub(super) struct Bare(TcpStream);

impl Bare {
    pub(super) async fn enter(port: SocketAddr) -> Bare {
        let mut stream = TcpStream::connect(port).await.expect("a way");
        drop(config(port, USER).connect_raw(&mut stream, NoTls).await.expect("a session"));
        Bare(stream)
    }

    pub(super) async fn say(&mut self, messages: &[(u8, &[u8])]) {
        let said: Vec<u8> = messages.iter().flat_map(|(tag, body)| message(*tag, body)).collect();
        self.0.write_all(&said).await.expect("room");
    }

    /// Reads up to ReadyForQuery. Returns the SQLSTATE of the error, or an empty string on success.
    pub(super) async fn outcome(&mut self) -> String {
        let mut outcome = String::new();
        while let Some((tag, whole)) = hear(&mut self.0).await {
            match tag {
                b'E' => outcome = code(&whole),
                b'Z' => break,
                _ => {}
            }
        }
        outcome
    }

    pub(super) async fn ask(&mut self, messages: &[(u8, &[u8])]) -> String {
        self.say(messages).await;
        self.outcome().await
    }
}

pub(super) const BIND: (u8, &[u8]) = (b'B', b"\0\0\0\0\0\0\0\0");
pub(super) const EXECUTE: (u8, &[u8]) = (b'E', b"\0\0\0\0\0");
pub(super) const SYNC: (u8, &[u8]) = (b'S', b"");

/// Connects a client, and returns a channel of its notices and notifications.
async fn attentive(port: SocketAddr) -> (Client, mpsc::UnboundedReceiver<String>) {
    let (client, mut line) = config(port, USER).connect(NoTls).await.expect("a session");
    let (tell, told) = mpsc::unbounded_channel();
    tokio::spawn(async move {
        while let Some(Ok(said)) = std::future::poll_fn(|cx| line.poll_message(cx)).await {
            let _ = tell.send(match said {
                AsyncMessage::Notice(notice) => notice.message().to_owned(),
                AsyncMessage::Notification(news) => news.payload().to_owned(),
                _ => String::new(),
            });
        }
    });
    (client, told)
}

async fn next(told: &mut mpsc::UnboundedReceiver<String>) -> String {
    tokio::time::timeout(SOON, told.recv()).await.expect("news").expect("a session")
}

/// Waits until this many sessions meet a condition on `pg_stat_activity`.
async fn until_there(superuser: &Client, sessions: usize, condition: &str) {
    let count = format!(
        "SELECT count(*)::text FROM pg_stat_activity WHERE usename = 'app' AND {condition}"
    );
    until(condition, async || ask(superuser, &count).await == sessions.to_string()).await;
}

/// Matches sessions that are idle after the proxy's state query.
const ASKED: &str = "state = 'idle' AND query LIKE 'SELECT ''setting''%'";

#[tokio::test(flavor = "multi_thread")]
async fn what_stood_beside_a_prepare_is_not_repeated() {
    let a = Postgres::primary();
    let (_way, port) = shares(&a, |settings| settings.pool_size = 1);
    let (one, two) = (enter(port).await, enter(port).await);
    one.batch_execute("CREATE TABLE t (s text)").await.expect("a table");
    let text = "INSERT INTO t VALUES ('; PREPARE x AS SELECT 0;'); \
                PREPARE X AS SELECT $a$;$a$ /* ; */; PREPARE \"Y\" (int) AS SELECT $1";
    one.batch_execute(text).await.expect("two statements");
    for _ in 0..2 {
        // Another client uses the connection in between.
        assert_eq!(ask(&two, "SELECT count(*)::text FROM t").await, "1");
        assert_eq!(ask(&one, "EXECUTE x").await, ";");
        one.batch_execute("EXECUTE \"Y\" (1)").await.expect("it has come along");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_busy_session_outlives_its_primary() {
    let a = Postgres::primary();
    let (way, _) = shares(&a, |_| {});
    let (mut client, superuser) = (Bare::enter(way.rw).await, a.superuser().await);
    let set = (b'P', &b"\0SET work_mem = '3MB'\0\0\0"[..]);
    assert_eq!(client.ask(&[set, BIND, EXECUTE, SYNC]).await, "");
    until_there(&superuser, 1, ASKED).await;
    let read = [(b'P', &b"\0SELECT 1\0\0\0"[..]), BIND, EXECUTE, (b'C', b"P\0"), SYNC];
    assert_eq!(client.ask(&[(b'Q', b"BEGIN\0")]).await, "");
    assert_eq!(client.ask(&read).await, "");
    way.tell(led_by(2, &a.server()));
    until("it has moved or ended", async || {
        let tally = way.proxy.ledger().accounts()[0].tally;
        tally.moved + tally.ended > 0
    })
    .await;
    assert_eq!(client.ask(&read).await, "40001");
    assert_eq!(client.ask(&[(b'Q', b"ROLLBACK\0")]).await, "");
}

#[tokio::test(flavor = "multi_thread")]
async fn what_may_have_been_committed_is_never_said_to_be_lost() {
    let a = Postgres::primary();
    let (way, pool) = shares(&a, |settings| settings.pool_size = 10);
    let tables = "CREATE TABLE t (n int); \
                  CREATE FUNCTION slow() RETURNS trigger LANGUAGE plpgsql AS \
                  'BEGIN PERFORM pg_sleep(600); RETURN NULL; END'; \
                  CREATE CONSTRAINT TRIGGER slow AFTER INSERT ON t INITIALLY DEFERRED \
                  FOR EACH ROW EXECUTE FUNCTION slow()";
    quorate_servers::proxied_postgres::psql(a.port, "", tables).expect("a commit that takes long");
    let commit = (b'P', &b"\0COMMIT\0\0\0"[..]);
    let anew = (b'Q', &b"ROLLBACK; INSERT INTO t VALUES (2)\0"[..]);
    let mut clients = Vec::new();
    for port in [way.rw, pool] {
        for (first, then) in [
            (&[commit, SYNC][..], &[BIND, EXECUTE, SYNC][..]),
            (&[commit, BIND, SYNC], &[EXECUTE, SYNC]),
            (&[SYNC], &[anew]),
        ] {
            let mut client = Bare::enter(port).await;
            assert_eq!(client.ask(&[(b'Q', b"BEGIN; INSERT INTO t VALUES (1)\0")]).await, "");
            assert_eq!(client.ask(first).await, "");
            client.say(then).await;
            clients.push(client);
        }
    }
    until_there(&a.superuser().await, clients.len(), "wait_event = 'PgSleep'").await;
    way.tell(led_by(2, &a.server()));
    let outcomes = futures_util::future::join_all(clients.iter_mut().map(Bare::outcome)).await;
    assert_eq!(outcomes, ["08007"; 6]);
}

#[tokio::test(flavor = "multi_thread")]
async fn nobody_gets_the_number_of_another_client() {
    let a = Postgres::primary();
    let (_way, port) = shares(&a, |settings| settings.pool_size = 1);
    let (one, two) = (enter(port).await, enter(port).await);
    let tables = "CREATE TABLE t (id serial, lastvalue text); CREATE TABLE plain (n bigint)";
    one.batch_execute(tables).await.expect("tables");
    let take = async || one.batch_execute("INSERT INTO t DEFAULT VALUES").await.expect("a row");
    for sql in [
        "BEGIN; SELECT lastval()",
        "SELECT pg_catalog.\"currval\" /* of */ ('t_id_seq')",
        "INSERT INTO plain VALUES (currval('t_id_seq'))",
        "BEGIN; INSERT INTO plain VALUES (0); SELECT lastval()",
    ] {
        take().await;
        assert_eq!(told(&two.batch_execute(sql).await.expect_err(sql)).0, "55000", "{sql}");
        two.batch_execute("ROLLBACK").await.expect("an end");
    }
    let last = two.prepare("SELECT lastval()").await.expect("it is only prepared");
    take().await;
    two.batch_execute("BEGIN").await.expect("a transaction");
    assert_eq!(told(&two.query_one(&last, &[]).await.unwrap_err()).0, "55000");
    assert_eq!(told(&two.query_one(&last, &[]).await.unwrap_err()).0, "25P02");
    assert_eq!(told(&two.batch_execute("SELECT lastval()").await.unwrap_err()).0, "25P02");
    two.batch_execute("ROLLBACK; BEGIN").await.expect("a transaction");
    assert_eq!(two.execute("INSERT INTO t DEFAULT VALUES", &[]).await.expect("a row"), 1);
    assert_eq!(two.query_one(&last, &[]).await.expect("its own").get::<_, i64>(0), 6);
    two.batch_execute("COMMIT").await.expect("an end");
    // These fail behind any other statement of their batch.
    for alone in ["VACUUM (ANALYZE) t", "CREATE INDEX CONCURRENTLY ON t (id)"] {
        one.execute(alone, &[]).await.expect(alone);
    }
    // A statement that only resembles `lastval()` is not treated specially.
    let alike = "SELECT lastvalue FROM t WHERE lastvalue IN ($1, 'lastval()')";
    assert!(two.query(alike, &[&"currval"]).await.expect("no rows").is_empty());
}

#[tokio::test(flavor = "multi_thread")]
async fn what_a_joined_function_sets_reaches_nobody_else() {
    let a = Postgres::primary();
    let (_way, port) = shares(&a, |settings| settings.pool_size = 1);
    let (one, two) = (enter(port).await, enter(port).await);
    let sets = "SELECT 1 FROM (VALUES (1)) v CROSS JOIN set_config('app.tenant', '7', false)";
    one.batch_execute(sets).await.expect("a setting");
    let tenant = "SELECT coalesce(current_setting('app.tenant', true), '')";
    assert_eq!((ask(&two, tenant).await, ask(&one, tenant).await), (String::new(), "7".into()));
}

#[tokio::test(flavor = "multi_thread")]
async fn the_port_for_reads_writes_at_no_primary() {
    let a = Postgres::primary();
    let (b, way) = (a.standby(), Way::with(|_| {}));
    let write = async |client: &Client| {
        told(&client.batch_execute("CREATE TABLE t (n int)").await.expect_err("no write")).0
    };
    way.tell(Cluster { standbys: vec![follows(b.server())], ..led_by(1, &a.server()) });
    let stays = enter(way.ro).await;
    assert_eq!(ask(&stays, PORT).await, b.port.to_string());
    b.promote();
    assert_eq!(write(&stays).await, "25006");
    way.tell(led_by(2, &b.server()));
    until("it is known to be with the primary", async || {
        way.proxy.ledger().accounts()[0].bound == 1
    })
    .await;
    assert_eq!(write(&enter(way.ro).await).await, "25006");
    way.tell(Cluster { ended: true, ..led_by(2, &b.server()) });
    until("it ends with that epoch", async || stays.is_closed()).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn large_parameters_are_not_kept() {
    let a = Postgres::primary();
    quorate_servers::proxied_postgres::psql(a.port, "", "CREATE TABLE t (s text)")
        .expect("a table");
    let (b, auto) = (a.standby(), free());
    let (way, pool) = shares(&a, |settings| settings.clusters[0].auto = Some(auto));
    way.tell(Cluster { standbys: vec![follows(b.server())], ..led_by(1, &a.server()) });
    // A Bind message of 500 MB whose names are not terminated.
    let mut endless = Bare::enter(pool).await;
    let begun = [&b"B\x20\0\0\0"[..], &[b'x'; 9000]].concat();
    endless.0.write_all(&begun).await.expect("room");
    assert_eq!(endless.outcome().await, "08P01");

    // A statement that a standby rejects is retried on the primary only if it was small enough to
    // buffer.
    let large = format!("INSERT INTO t VALUES ('{}')", "x".repeat(2_000_000));
    until("a standby refuses what is too large to be kept", async || {
        let client = enter(auto).await;
        client.batch_execute("SET quorate.route = 'standby'").await.expect("a wish");
        until("a standby reads", async || ask(&client, PORT).await == b.port.to_string()).await;
        client.batch_execute(&large.replace("INSERT INTO t", "")).await.expect("a long read");
        client.batch_execute(&large).await.is_err_and(|error| told(&error).0 == "25006")
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_client_that_shares_goes_on_listening_at_the_next_primary() {
    let a = Postgres::primary();
    let b = a.standby();
    let (way, port) = shares(&a, |_| {});
    let (client, mut news) = attentive(port).await;
    client.batch_execute("LISTEN news").await.expect("a channel");
    // This is forwarded after the state query has run.
    client.batch_execute("NOTIFY news, 'first'").await.expect("news");
    assert_eq!(next(&mut news).await, "first");
    assert_eq!(way.proxy.ledger().accounts()[0].bound, 0);
    way.drain(led_by(1, &a.server())).await;
    a.stop();
    b.promote();
    way.tell(led_by(2, &b.server()));
    // The client itself sends nothing.
    let other = b.superuser().await;
    until("it hears the next primary", async || {
        other.batch_execute("NOTIFY news, 'second'").await.expect("news");
        news.try_recv().is_ok_and(|news| news == "second")
    })
    .await;
    assert_eq!(ask(&client, "SELECT pg_listening_channels()").await, "news");
    assert_eq!(
        ask(&enter(port).await, "SELECT count(*)::text FROM pg_listening_channels()").await,
        "0"
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn one_pool_is_for_a_user_and_a_database_whatever_else_clients_say() {
    let a = Postgres::primary();
    let (_way, port) = shares(&a, |_| {});
    let mut clients = Vec::new();
    for megabytes in 1..=5 {
        let mut config = config(port, USER);
        config.options(format!("-cwork_mem={megabytes}MB"));
        let (client, line) = config.connect(NoTls).await.expect("a session");
        tokio::spawn(line);
        clients.push((client, format!("{megabytes}MB")));
    }
    for (client, own) in clients.iter().chain(&clients) {
        assert_eq!(ask(client, "SHOW work_mem").await, *own);
    }
    let superuser = a.superuser().await;
    let few = "SELECT (count(*) <= 2)::text FROM pg_stat_activity WHERE usename = 'app'";
    until("free servers have made room", async || ask(&superuser, few).await == "true").await;
}

/// The driver speaks protocol 3.0, so the test rewrites its startup packet and intercepts its
/// cancel key.
#[tokio::test(flavor = "multi_thread")]
async fn clients_that_share_may_speak_the_protocol_of_postgresql_18() {
    let a = Postgres::primary();
    let (_way, port) = shares(&a, |_| {});
    let mut stream = TcpStream::connect(port).await.expect("a way");
    let (near, mut far) = tokio::io::duplex(4096);
    let between = async {
        let mut said = [0; 1024];
        let mut length = far.read(&mut said).await.expect("a first packet");
        said[7] = 2;
        let mut key = Vec::new();
        loop {
            stream.write_all(&said[..std::mem::take(&mut length)]).await.expect("room");
            let (tag, whole) = hear(&mut stream).await.expect("a greeting");
            assert_ne!(tag, b'v', "it is declined");
            match tag {
                b'K' => key = whole[5..].to_vec(),
                _ => far.write_all(&whole).await.expect("room"),
            }
            match (tag, whole.get(8)) {
                (b'Z', _) => return key,
                // The two SCRAM challenges.
                (b'R', Some(10 | 11)) => length = far.read(&mut said).await.expect("an answer"),
                _ => {}
            }
        }
    };
    let config = config(port, USER);
    let (key, entered) = tokio::join!(between, config.connect_raw(near, NoTls));
    drop(entered.expect("a session"));
    assert_eq!(key.len(), 4 + 32);
    let mut client = Bare(stream);
    client.say(&[(b'Q', b"SELECT pg_sleep(600)\0")]).await;
    until_there(&a.superuser().await, 1, "wait_event = 'PgSleep'").await;
    raw(port, &[&b"\0\0\0\x2c\x04\xd2\x16\x2e"[..], &key].concat()).await;
    assert_eq!(client.outcome().await, "57014");
}

#[tokio::test(flavor = "multi_thread")]
async fn every_port_passes_on_notices_and_that_a_database_is_unknown() {
    let a = Postgres::primary();
    let (b, auto) = (a.standby(), free());
    let (way, pool) = shares(&a, |settings| settings.clusters[0].auto = Some(auto));
    way.tell(Cluster { standbys: vec![follows(b.server())], ..led_by(1, &a.server()) });
    for port in [way.rw, way.ro, pool, auto] {
        let unknown = config(port, USER).dbname("nowhere").connect(NoTls).await;
        let (code, text) = told(&unknown.err().expect("no session"));
        assert!(code == "3D000" && text.contains("nowhere"), "{code} {text}");
        let (client, mut notices) = attentive(port).await;
        let raise = "DO $$BEGIN RAISE NOTICE 'one'; RAISE WARNING 'two'; END$$";
        client.batch_execute(raise).await.expect("notices");
        client.execute(raise, &[]).await.expect("notices");
        for wanted in ["one", "two", "one", "two"] {
            assert_eq!(next(&mut notices).await, wanted);
        }
    }
}
