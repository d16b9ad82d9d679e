//! Sessions on all four ports during a major version upgrade. Two independent clusters with the same
//! role stand for the old and the new data, and the test publishes the routes of each step.

use std::future::poll_fn;
use std::sync::Mutex;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};

use quorate_servers::proxied_postgres::psql;
use quorate_testkit::majors;
use tokio::task::JoinHandle;
use tokio_postgres::AsyncMessage;

use super::*;

const WAIT_TIMEOUT: Duration = Duration::from_secs(1);
/// Exceeds `wait_ms`, and the time for which a switchover keeps new transactions paused.
const LONG_PAUSE: Duration = Duration::from_millis(2500);

/// A primary and its standby.
struct Servers {
    primary: Postgres,
    standby: Postgres,
    system_id: &'static str,
}

impl Servers {
    /// Table `origin` holds `system_id`.
    fn start(major: u32, system_id: &'static str, schema: &str) -> Servers {
        let primary = Postgres::primary_from(majors::bin_dir(major).expect("it is available"));
        let common = format!("CREATE TABLE origin AS SELECT '{system_id}'::text AS name");
        psql(primary.port, "", &format!("{common}; CREATE TABLE t (n int); {schema}"))
            .expect("create the schema");
        Servers { standby: primary.standby(), primary, system_id }
    }

    fn open(&self, epoch: u64) -> ClusterRoutes {
        ClusterRoutes {
            standbys: vec![standby_route(self.standby.endpoint())],
            system_id: self.system_id.to_owned(),
            ..routes_with_primary(epoch, &self.primary.endpoint())
        }
    }

    fn pausing(&self, epoch: u64) -> ClusterRoutes {
        ClusterRoutes { upgrade_pause: Some(Duration::from_secs(600)), ..self.open(epoch) }
    }

    fn converting(&self, epoch: u64) -> ClusterRoutes {
        ClusterRoutes { ended: true, ..self.pausing(epoch) }
    }

    /// Takes the standby out of the routes, and waits as its agent does.
    async fn drain_readers(&self, proxy: &TestProxy, epoch: u64) {
        let (standbys, reader_drain_epoch) = (Vec::new(), Some(epoch + 1));
        proxy.set_routes(ClusterRoutes { standbys, reader_drain_epoch, ..self.converting(epoch) });
        until("the standby can stop", async || proxy.drained_epoch() == reader_drain_epoch).await;
    }
}

/// A client, with what the server has told it outside of replies.
struct Session {
    client: Client,
    version: Arc<Mutex<String>>,
    /// Notices, and the error that terminated the session.
    messages: Arc<Mutex<String>>,
}

impl Session {
    async fn open(port: SocketAddr, setup: &str) -> Session {
        let (client, mut connection) = config(port, USER).connect(NoTls).await.expect("log in");
        let session = Session { client, version: Arc::default(), messages: Arc::default() };
        let (version, messages) = (session.version.clone(), session.messages.clone());
        tokio::spawn(poll_fn(move |cx| {
            loop {
                let polled = connection.poll_message(cx);
                *version.lock().unwrap() = connection.parameter("server_version").unwrap().into();
                match std::task::ready!(polled) {
                    Some(Ok(AsyncMessage::Notice(notice))) => {
                        messages.lock().unwrap().push_str(notice.message());
                    }
                    Some(Ok(_)) => {}
                    end => {
                        messages.lock().unwrap().push_str(&format!("{end:?}"));
                        return std::task::Poll::Ready(());
                    }
                }
            }
        }));
        session.client.batch_execute(setup).await.expect(setup);
        session
    }

    async fn until_told(&self, text: &str) {
        until(text, async || self.messages.lock().unwrap().contains(text)).await;
    }

    async fn until_version(&self, major: u32) {
        let is_current = async || self.version.lock().unwrap().starts_with(&major.to_string());
        until("the client knows the server's version", is_current).await;
    }
}

/// A client that runs transactions without a pause, and panics at its first error.
struct Load {
    task: JoinHandle<Session>,
    transactions: Arc<AtomicUsize>,
    origin: Arc<Mutex<String>>,
}

impl Load {
    async fn start(port: SocketAddr, writes: bool, stop: &Arc<AtomicBool>) -> Load {
        let session = Session::open(port, "SET work_mem = '3MB'").await;
        let read = session.client.prepare("SELECT name FROM origin").await.expect("prepare");
        let (transactions, origin) = (Arc::<AtomicUsize>::default(), Arc::<Mutex<_>>::default());
        let (count, seen, stop) = (transactions.clone(), origin.clone(), stop.clone());
        let begin = if writes { "BEGIN; INSERT INTO t VALUES (1)" } else { "BEGIN READ ONLY" };
        let task = tokio::spawn(async move {
            while !stop.load(Ordering::SeqCst) {
                let client = &session.client;
                client.batch_execute(begin).await.expect("begin");
                let name: String = client.query_one(&read, &[]).await.expect("read").get(0);
                tokio::time::sleep(Duration::from_millis(5)).await;
                client.batch_execute("COMMIT").await.expect("commit");
                let before = std::mem::replace(&mut *seen.lock().unwrap(), name.clone());
                assert!(before != "new" || name == "new", "a client has returned to the old data");
                count.fetch_add(1, Ordering::SeqCst);
            }
            session
        });
        Load { task, transactions, origin }
    }

    async fn until_progress(&self, what: &str, origin: &str) {
        let before = self.transactions.load(Ordering::SeqCst);
        until(what, async || {
            assert!(!self.task.is_finished(), "{what}: the client has failed");
            self.transactions.load(Ordering::SeqCst) > before + 3
                && *self.origin.lock().unwrap() == origin
        })
        .await;
    }
}

#[tokio::test(flavor = "multi_thread")]
#[expect(clippy::too_many_lines, reason = "one scenario")]
async fn sessions_continue_through_an_upgrade_and_end_with_its_reversal() {
    let Some((from, to)) = majors::available_upgrade_pair() else {
        quorate_testkit::skip!("a second major version of PostgreSQL is needed");
    };
    let only_old = "CREATE TABLE only_old (n int); CREATE TABLE retyped (n float8); \
                    CREATE TEXT SEARCH CONFIGURATION only_old (COPY = simple)";
    let old = Servers::start(from, "old", only_old);
    let new = Servers::start(to, "new", "CREATE TABLE retyped (n int8)");
    let verifier = "SELECT rolpassword FROM pg_authid WHERE rolname = 'app'";
    let verifier = query_value(&old.primary.superuser().await, verifier).await;
    let copy = format!("ALTER ROLE app PASSWORD '{verifier}'");
    new.primary.superuser().await.batch_execute(&copy).await.expect("copy the password");
    until_replayed(&new.primary, &new.standby).await;

    let (pool, auto) = (free_address(), free_address());
    let proxy = TestProxy::start(|settings| {
        (settings.wait_timeout, settings.drain_timeout) = (WAIT_TIMEOUT, Duration::from_secs(600));
        let cluster = &mut settings.clusters[0];
        (cluster.pool, cluster.auto) = (Some(pool), Some(auto));
        cluster.verifiers = Some(old.primary.verifier_source());
    });
    let (rw, ro) = (proxy.rw, proxy.ro);
    // A reader that has fallen back to the primary.
    proxy.set_routes(ClusterRoutes { standbys: Vec::new(), ..old.open(1) });
    let fallback = Session::open(ro, "SET work_mem = '3MB'").await;
    proxy.set_routes(old.open(1));
    let (stop, mut loads) = (Arc::default(), Vec::new());
    for (port, writes) in [(ro, false), (auto, false), (rw, true), (pool, true), (auto, true)] {
        loads.push(Load::start(port, writes, &stop).await);
    }
    let all_progress = async |what: &str, origin: &str| {
        for load in &loads {
            load.until_progress(what, origin).await;
        }
    };
    all_progress("before the upgrade", "old").await;

    // An upgrade is aborted after its standby has stopped.
    proxy.drain(old.pausing(1)).await;
    let short_drain = TestProxy::start(|settings| {
        (settings.wait_timeout, settings.drain_timeout) = (WAIT_TIMEOUT, Duration::from_millis(1));
    });
    short_drain.drain(old.pausing(1)).await;
    let held = tokio::spawn(connect_app(short_drain.rw));
    tokio::time::sleep(LONG_PAUSE).await;
    assert!(!held.is_finished(), "the gate stays closed until the primary has stopped");
    old.primary.stop();
    proxy.set_routes(old.converting(1));
    for load in &loads[..2] {
        load.until_progress("reads continue without a primary", "old").await;
    }
    old.drain_readers(&proxy, 1).await;
    old.standby.stop();
    old.primary.start();
    old.standby.start();
    proxy.set_routes(old.open(2));
    short_drain.set_routes(old.open(2));
    held.await.expect("the held client logs in");
    all_progress("after the abort", "old").await;

    // Sessions with state that the new version rejects.
    let (setting, name) = match from < 16 && to >= 16 {
        true => ("SET force_parallel_mode = on", "force_parallel_mode"),
        false => ("SET default_text_search_config = only_old", "only_old"),
    };
    let with_setting = [Session::open(rw, setting).await, Session::open(pool, setting).await];
    let prepare = "PREPARE kept AS SELECT 1; PREPARE gone AS TABLE only_old";
    let with_rejected = [Session::open(rw, prepare).await, Session::open(pool, prepare).await];
    let with_retyped = [Session::open(rw, "").await, Session::open(pool, "").await];
    let (mut rejected, mut retyped) = (Vec::new(), Vec::new());
    for (a, b) in with_rejected.iter().zip(&with_retyped) {
        rejected.push(a.client.prepare("TABLE only_old").await.expect("prepare"));
        retyped.push(b.client.prepare("TABLE retyped").await.expect("prepare"));
    }
    let pinned = Session::open(ro, "SELECT pg_advisory_lock(1)").await;

    // The upgrade. The old standby keeps running, like a member that is late.
    proxy.drain(old.pausing(2)).await;
    old.primary.stop();
    proxy.set_routes(old.converting(2));
    let mut logins: Vec<_> = [rw, pool, auto].map(|port| tokio::spawn(connect_app(port))).into();
    for (port, session) in [rw, pool].into_iter().zip(&with_rejected) {
        run_and_cancel(port, &session.client, "SELECT 1").await;
    }
    old.drain_readers(&proxy, 2).await;
    logins.push(tokio::spawn(connect_app(ro)));
    tokio::time::sleep(WAIT_TIMEOUT * 3 / 2).await;
    proxy.set_routes(ClusterRoutes { primary: None, ..new.converting(3) });
    pinned.until_told("advisory lock").await;
    loads[0].until_progress("reads resume before writes", "new").await;
    proxy.set_routes(new.open(4));
    all_progress("after the upgrade", "new").await;
    for login in logins {
        let client = login.await.expect("the held client logs in");
        assert_eq!(query_value(&client, "TABLE origin").await, "new");
    }

    stop.store(true, Ordering::SeqCst);
    let mut sessions = vec![fallback];
    for load in loads {
        sessions.push(load.task.await.expect("the client has had no error"));
    }
    for session in &sessions {
        let state = "SELECT name || ' ' || current_setting('work_mem') FROM origin";
        assert_eq!(query_value(&session.client, state).await, "new 3MB");
        session.until_version(to).await;
    }
    check_cancel(rw, &sessions[3].client).await;

    with_setting[0].until_told(name).await;
    let (code, text) = db_error(&with_setting[1].client.batch_execute("SELECT").await.unwrap_err());
    assert!(code == "57P01" && text.contains(name), "{code} {text}");
    with_rejected[0].until_told("\"only_old\" does not exist").await;
    for (Session { client, .. }, statement) in with_rejected.iter().zip(&rejected) {
        client.batch_execute("EXECUTE gone").await.unwrap_err();
        client.query(statement, &[]).await.unwrap_err();
        client.batch_execute("EXECUTE kept").await.expect("the other statement still exists");
    }
    with_retyped[0].until_told("result types of prepared statement").await;
    let error = with_retyped[1].client.query(&retyped[1], &[]).await.unwrap_err();
    assert_eq!(db_error(&error).0, "0A000");

    // The reversal. The old standby has never stopped.
    proxy.drain(new.pausing(4)).await;
    new.primary.stop();
    proxy.set_routes(new.converting(4));
    let reverted = |routes| ClusterRoutes { reverted_upgrade: Some(7), ..routes };
    proxy.set_routes(reverted(ClusterRoutes { primary: None, ..old.converting(4) }));
    for session in &sessions {
        session.until_told("upgrade was reverted").await;
    }
    old.primary.start();
    proxy.set_routes(reverted(old.open(5)));
    for port in [rw, ro, pool, auto] {
        assert_eq!(query_value(&connect_app(port).await, "TABLE origin").await, "old");
    }
}
