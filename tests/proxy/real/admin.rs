//! Tests of administrative commands: list, kill, reconnect and pause.

use quorate_proxy::{
    ClientFilter, ClientInfo, ClientState, ServerState, StatsHandle, UsageTracker,
};

use super::*;

const CLUSTER: &str = "main";

/// A proxy with `rw_port` and `pool_port` in front of one primary.
struct Setup {
    proxy: TestProxy,
    stats: StatsHandle,
    pool: SocketAddr,
    superuser: Client,
    postgres: Postgres,
}

impl Setup {
    async fn new(pool_size: usize) -> Self {
        let (postgres, pool) = (Postgres::primary(), free_address());
        let proxy = TestProxy::start(|settings| {
            settings.pool_size = pool_size;
            settings.clusters[0].pool = Some(pool);
            settings.clusters[0].verifiers = Some(postgres.verifier_source());
        });
        proxy.set_routes(routes_with_primary(1, &postgres.endpoint()));
        let (stats, superuser) = (proxy.inner.stats(), postgres.superuser().await);
        Self { proxy, stats, pool, superuser, postgres }
    }

    /// Waits until the client with this `application_name` is listed and meets a condition.
    async fn client(&self, name: &str, condition: impl Fn(&ClientInfo) -> bool) -> ClientInfo {
        let mut found = None;
        until(name, async || {
            let clients = self.stats.clients(CLUSTER, &ClientFilter::default());
            found = clients.into_iter().find(|c| c.identity.application == name && condition(c));
            found.is_some()
        })
        .await;
        found.expect("the client is listed")
    }

    /// Waits until this many backends of the test user meet a condition in `pg_stat_activity`.
    async fn backends(&self, condition: &str, count: usize) {
        let sql = format!(
            "SELECT count(*)::text FROM pg_stat_activity WHERE usename = '{USER}' AND {condition}"
        );
        until(condition, async || query_value(&self.superuser, &sql).await == count.to_string())
            .await;
    }

    fn servers(&self, database: &str) -> Vec<(u32, ServerState)> {
        let pools = self.stats.pools(CLUSTER, &ClientFilter::database(database));
        pools.iter().flat_map(|pool| &pool.servers).map(|s| (s.pid, s.state)).collect()
    }

    fn kill(&self, client: &ClientInfo) {
        let filter = ClientFilter { client: Some(client.id), ..ClientFilter::default() };
        assert_eq!(self.stats.kill(CLUSTER, &filter), [client.id].into());
    }
}

/// A client, its local address, and the task that drives its connection.
type Connected = (Client, SocketAddr, tokio::task::JoinHandle<Result<(), tokio_postgres::Error>>);

async fn connect(port: SocketAddr, database: &str, name: &str) -> Connected {
    let stream = TcpStream::connect(port).await.expect("open a TCP connection");
    let local = stream.local_addr().expect("get the local address");
    let mut config = config(port, USER);
    config.dbname(database).application_name(name);
    let (client, connection) = config.connect_raw(stream, NoTls).await.expect("log in");
    (client, local, tokio::spawn(connection))
}

async fn backend_pid(client: &Client) -> u32 {
    query_value(client, "SELECT pg_backend_pid()::text").await.parse().expect("parse the number")
}

#[tokio::test(flavor = "multi_thread")]
async fn backend_pid_identifies_its_client_on_every_port() {
    let setup = Setup::new(1).await;
    let mut connected = Vec::new();
    for (name, port) in [("rw", setup.proxy.rw), ("ro", setup.proxy.ro), ("pool", setup.pool)] {
        let (client, local, _) = connect(port, "postgres", name).await;
        client.batch_execute("BEGIN").await.expect("begin a transaction");
        let pid = backend_pid(&client).await;
        setup.client(name, |c| c.state == ClientState::Active).await;
        let filter = ClientFilter { backend_pid: Some(pid), ..ClientFilter::default() };
        let found = setup.stats.clients(CLUSTER, &filter);
        let [found] = found.as_slice() else { panic!("{name}: {found:?}") };
        assert_eq!(SocketAddr::new(found.identity.address, found.client_port), local);
        assert_eq!(
            (found.identity.port, &*found.identity.user, &*found.database),
            (name, USER, "postgres")
        );
        assert_eq!(found.backend, Some((setup.postgres.endpoint().address, pid)));
        assert_eq!(found.pooled, name == "pool");
        connected.push((client, pid));
    }

    // The backend passes to a waiting client, and then maps only to that one.
    let (holder, pid) = connected.pop().expect("the pooled client is connected");
    holder.batch_execute("COMMIT").await.expect("commit the transaction");
    let (next, ..) = connect(setup.pool, "postgres", "next").await;
    holder.batch_execute("BEGIN").await.expect("begin a transaction");
    let release = async {
        setup.client("next", |c| c.state == ClientState::Waiting).await;
        let mut tracker = UsageTracker::new(10);
        let all = &ClientFilter::default();
        tracker.sample(&setup.stats.clients(CLUSTER, all), &setup.stats.pools(CLUSTER, all));
        let (user, database, usage) =
            tracker.entries().next().expect("the usage tracker has an entry");
        assert_eq!((user, database), (USER, "postgres"));
        assert_eq!((usage.clients, usage.waiting, usage.active), (4, 1, 1));
        assert!(usage.totals.transactions >= 1 && usage.totals.connects >= 1, "{usage:?}");
        holder.batch_execute("COMMIT").await.expect("commit the transaction");
    };
    tokio::join!(next.batch_execute("BEGIN"), release).0.expect("begin a transaction");
    assert_eq!(backend_pid(&next).await, pid);
    let found = setup
        .stats
        .clients(CLUSTER, &ClientFilter { backend_pid: Some(pid), ..ClientFilter::default() });
    assert!(found.iter().map(|c| &c.identity.application).eq(["next"]), "{found:?}");
    assert!(setup.client("pool", |c| c.state == ClientState::Idle).await.pooled);

    // A temporary table pins the connection at the latest when another client wants it.
    next.batch_execute("CREATE TEMP TABLE mine (n int); COMMIT")
        .await
        .expect("create a temporary table");
    assert_ne!(backend_pid(&holder).await, pid);
    let pinned = setup.client("next", |c| c.pinned && c.unmovable_reason.is_some()).await;
    assert!(
        pinned.unmovable_reason.as_ref().is_some_and(|reason| reason.contains("temporary")),
        "{pinned:?}"
    );
    assert!(setup.servers("postgres").contains(&(pid, ServerState::Pinned)));
}

#[tokio::test(flavor = "multi_thread")]
async fn kill_terminates_a_client_in_every_state() {
    let setup = Setup::new(1).await;
    let (bystander, ..) = connect(setup.pool, "postgres", "bystander").await;
    bystander.batch_execute("CREATE TABLE t (n int)").await.expect("create the table");
    let terminated = |error: tokio_postgres::Error| {
        let (code, message) = db_error(&error);
        assert!(code == "57P01" && message.contains("administrator"), "{code} {message}");
    };
    for port in [setup.proxy.rw, setup.pool] {
        for (name, sql) in [("idle", "SELECT 1"), ("open", "BEGIN; INSERT INTO t VALUES (1)")] {
            let (client, _, end) = connect(port, "postgres", name).await;
            client.batch_execute(sql).await.expect(sql);
            setup.kill(&setup.client(name, |_| true).await);
            let end = tokio::time::timeout(TEST_TIMEOUT, end)
                .await
                .expect("the client is disconnected in time");
            terminated(end.expect("the task does not panic").unwrap_err());
            until("the killed client is no longer listed", async || {
                setup.stats.clients(CLUSTER, &ClientFilter::default()).len() == 1
            })
            .await;
            setup.backends("xact_start IS NOT NULL", 0).await;
        }
        let (client, ..) = connect(port, "postgres", "running").await;
        let kill = async {
            setup.backends("wait_event = 'PgSleep'", 1).await;
            setup.kill(&setup.client("running", |_| true).await);
        };
        let sql = "INSERT INTO t SELECT 2 FROM pg_sleep(600)";
        terminated(tokio::join!(client.batch_execute(sql), kill).0.unwrap_err());
        setup.backends("wait_event = 'PgSleep'", 0).await;
        until("the killed client is no longer listed", async || {
            setup.stats.clients(CLUSTER, &ClientFilter::default()).len() == 1
        })
        .await;
    }

    let (waiter, ..) = connect(setup.pool, "postgres", "waiter").await;
    bystander.batch_execute("BEGIN").await.expect("begin a transaction");
    let kill =
        async { setup.kill(&setup.client("waiter", |c| c.state == ClientState::Waiting).await) };
    terminated(tokio::join!(waiter.batch_execute("INSERT INTO t VALUES (3)"), kill).0.unwrap_err());
    assert_eq!(query_value(&bystander, "SELECT count(*)::text FROM t").await, "0");

    let by_user =
        |user: &str| ClientFilter { user: Some(user.to_owned()), ..ClientFilter::default() };
    let dedicated = connect_app(setup.proxy.rw).await;
    assert!(setup.stats.kill(CLUSTER, &by_user("other")).is_empty());
    assert!(setup.stats.kill("other", &by_user(USER)).is_empty());
    setup.stats.kill(CLUSTER, &by_user(USER));
    until("all clients are disconnected", async || bystander.is_closed() && dedicated.is_closed())
        .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn reconnect_replaces_connections_and_keeps_sessions() {
    let setup = Setup::new(2).await;
    let (busy, idle) = (connect_app(setup.pool).await, connect_app(setup.pool).await);
    let (elsewhere, ..) = connect(setup.pool, "template1", "elsewhere").await;
    busy.batch_execute("BEGIN").await.expect("begin a transaction");
    idle.batch_execute("SET work_mem = '3MB'").await.expect("change the setting");
    let before =
        [backend_pid(&busy).await, backend_pid(&idle).await, backend_pid(&elsewhere).await];

    assert_eq!(setup.stats.reconnect(CLUSTER, &ClientFilter::database("postgres")), 2);
    setup.backends(&format!("pid = {}", before[1]), 0).await;
    assert_eq!(query_value(&idle, "SHOW work_mem").await, "3MB");
    assert_eq!(backend_pid(&busy).await, before[0]);
    busy.batch_execute("COMMIT").await.expect("commit the transaction");
    setup.backends(&format!("pid = {}", before[0]), 0).await;
    assert!(!before.contains(&backend_pid(&busy).await));
    assert_eq!(backend_pid(&elsewhere).await, before[2]);
}

#[tokio::test(flavor = "multi_thread")]
async fn pause_closes_the_connections_of_one_database_and_holds_its_clients() {
    let setup = Setup::new(2).await;
    setup.superuser.batch_execute("CREATE DATABASE shop").await.expect("create the database");
    let (busy, ..) = connect(setup.pool, "shop", "busy").await;
    let (held, ..) = connect(setup.pool, "shop", "held").await;
    busy.batch_execute("BEGIN").await.expect("begin a transaction");
    held.batch_execute("SET work_mem = '3MB'").await.expect("change the setting");
    let pid = backend_pid(&busy).await;

    setup.stats.pause(CLUSTER, "shop");
    assert_eq!(setup.stats.paused(CLUSTER), ["shop"]);
    let administer = async {
        setup.client("held", |c| c.state == ClientState::Waiting).await;
        let only_busy = async || setup.servers("shop") == [(pid, ServerState::Active)];
        until("only the open transaction has a connection", only_busy).await;
        assert_eq!(
            query_value(&connect_app(setup.pool).await, "SELECT 'not paused'").await,
            "not paused"
        );
        busy.batch_execute("SELECT 1; COMMIT").await.expect("an open transaction finishes");
        until("all connections are closed", async || setup.servers("shop").is_empty()).await;
        // PostgreSQL refuses this while the database has a connection.
        for sql in ["ALTER DATABASE shop RENAME TO old", "ALTER DATABASE old RENAME TO shop"] {
            setup.superuser.batch_execute(sql).await.expect(sql);
        }
        setup.client("held", |c| c.state == ClientState::Waiting).await;
        setup.stats.resume(CLUSTER, "shop");
    };
    let sql = "SELECT current_database() || ' ' || current_setting('work_mem')";
    assert_eq!(tokio::join!(query_value(&held, sql), administer).0, "shop 3MB");
    assert!(setup.stats.paused(CLUSTER).is_empty());
}
