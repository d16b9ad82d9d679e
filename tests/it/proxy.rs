//! Tests of clients that connect to whole clusters through the proxy.

// Tests of real processes wait in real time.
#![allow(clippy::disallowed_methods)]

mod admin;
mod cut_off;
mod without;

use std::fs;
use std::process::{Child, Command, Stdio};
use std::time::Instant;

use quorate_harness::config::{
    AUTO_PORT as AUTO, POOL_PORT as POOL, RO_PORT as RO, RW_PORT as RW, proxy_section,
};
use quorate_harness::{
    APP_PASSWORD, APP_USER, Cluster, Conn, Endpoint, HEAL, Mode, Node, Options, Outcome, Proc,
    SOON, Writer, application, postgres_program, process, put, restart_timing, until, until_seen,
};

/// A child process that is killed on drop.
struct Program(Child);

impl Drop for Program {
    fn drop(&mut self) {
        let _ = self.0.kill();
        let _ = self.0.wait();
    }
}

/// Starts a cluster with a proxy on each node.
async fn start(name: &str) -> Cluster {
    Cluster::start(name, &Options { proxies: true, ..Options::default() }).await
}

fn port(node: &Node, port: u16) -> Endpoint {
    Endpoint { host: node.host.clone(), port }
}

async fn enter(endpoint: Endpoint) -> Conn {
    let config = application(&[endpoint], false);
    until("a client is let in", SOON, || async { Conn::open(&config).await.ok() }).await
}

/// Returns the proxy process that currently owns the node's ports.
async fn proxy(node: &Node) -> Proc {
    let file = node.state_dir().join("run").join("proxy.pid");
    let look = || Proc::find(fs::read_to_string(&file).ok()?.trim().parse().ok()?);
    until_seen("a proxy runs", SOON, || look().filter(|p| p.is_alive())).await
}

const SERVER: &str = "SELECT current_setting('cluster_name')";

/// Runs a switchover and a failover under light load. Clients keep using one address, and no
/// session stays on a demoted primary.
#[tokio::test(flavor = "multi_thread")]
async fn clients_follow_the_primary() {
    let cluster = start("clients_follow_the_primary").await;
    let since = Instant::now();
    let before = cluster.healed().await;
    let first = cluster.primary().await;
    let others = cluster.standbys().await;
    let (second, way) = (others[0], others[1]);
    // All clients connect through one node that is not the old or the new primary.
    let through = [(Mode::Fresh, RW), (Mode::Held, RW), (Mode::Held, POOL), (Mode::Held, AUTO)];
    let mut writers: Vec<Writer> = through
        .map(|(mode, by)| Writer::start(mode, vec![port(way, by)], cluster.journal.clone()))
        .into();
    cluster.rows_flow(20).await;
    let reader = enter(port(way, RO)).await;
    assert_eq!(reader.must("SELECT pg_is_in_recovery()").await, "t");

    eprintln!("-- whom a switchover would disturb is known beforehand");
    let (bound, open) = (enter(port(way, RW)).await, enter(port(way, RW)).await);
    bound.must("CREATE TEMP TABLE mine (n int)").await;
    open.must("BEGIN; SELECT 1").await;
    let named = || async {
        let said = cluster.hactl(&["switchover", "--dry-run"]).await.stdout;
        let all = ["1 session ends", "table mine", "oldest transaction", "user app (test)"];
        all.iter().all(|text| said.contains(text)).then_some(())
    };
    until("a dry run names the session and the transaction", SOON, named).await;
    until("the proxy is listed", SOON, || async {
        let shown = cluster.hactl(&["clients"]).await;
        (shown.code == 0 && shown.stdout.contains(&way.name)).then_some(())
    })
    .await;
    drop((bound, open));

    eprintln!("-- a switchover");
    let held = enter(port(way, RW)).await;
    held.must("SET work_mem = '3MB'").await;
    assert!(held.must(SERVER).await.contains(&first.member));
    let answer = cluster.switchover(&second.member).await;
    assert_eq!(answer.code, 0, "{answer:?}");
    cluster.rows_flow(20).await;
    // No client saw an error, and the existing session was migrated.
    let missed = cluster.journal.entries();
    let missed = missed.iter().filter(|e| !matches!(e.outcome, Outcome::Acknowledged { .. }));
    let missed: Vec<_> = missed.collect();
    assert!(missed.is_empty(), "{missed:?}");
    let leads = held.must(SERVER).await;
    assert!(leads.contains(&second.member), "{leads}");
    assert_eq!(held.must("SHOW work_mem").await, "3MB");

    eprintln!("-- the primary dies");
    writers.extend(cluster.probes());
    let between = cluster.healed().await;
    second.tree().postmaster().signal(libc::SIGKILL);
    cluster.new_epoch(between.epoch()).await;
    cluster.rows_flow(20).await;
    // The session either moved to the new primary, which may be the crashed member, or was closed.
    let next = format!("main/{}", cluster.primary().await.member);
    let follows = || async {
        match held.rows(SERVER).await {
            Ok(rows) => (rows[0][0] == next).then_some(()),
            Err(_) => Some(()),
        }
    };
    until("nobody stays with the old primary", HEAL, follows).await;
    assert!(cluster.healed().await.epoch() > before.epoch() + 1);
    cluster.judge(writers, since).await;
    assert!(first.daemon().is_alive());
}

/// The primary waits for a proxy on an application host even though no node runs one.
#[tokio::test(flavor = "multi_thread")]
async fn a_switchover_waits_for_a_slow_transaction() {
    let cluster = Cluster::start("a_switchover_waits", &Options::default()).await;
    let (first, second) = (cluster.primary().await, cluster.standbys().await[0]);
    let endpoints: Vec<String> = cluster.nodes.iter().map(|n| format!("\"{}\"", n.api())).collect();
    let keys = format!("[proxy]\nlisten = \"{}\"\ndrain_ms = 60000\n", first.host);
    let section = proxy_section().replacen("[proxy]\n", &keys, 1);
    let file = cluster.dir().join("proxy.toml");
    put(&file, &format!("endpoints = [{}]\n{section}", endpoints.join(", ")), 0o644);
    let mut alone = first.hanode(&["proxy", "--config", file.to_str().expect("UTF-8")]);
    let mut alone = Program(alone.spawn().expect("a proxy"));
    let (_idle, slow) = (enter(port(first, RW)).await, enter(port(first, RW)).await);
    cluster
        .superuser(first.index)
        .await
        .must("CREATE TABLE slow (n int); GRANT ALL ON slow TO PUBLIC")
        .await;
    slow.must("BEGIN; INSERT INTO slow VALUES (1)").await;
    let proxies = async || {
        let said = cluster.hactl(&["clients", "-o", "json"]).await;
        (said.code == 0).then(|| said.stdout.contains("\"process\""))
    };
    until("the leader knows the proxy", SOON, || async { proxies().await.filter(|any| *any) })
        .await;

    let commits = async {
        let waits = || async {
            let said = cluster.hactl(&["status"]).await.stdout;
            said.contains("open transactions get their time").then_some(())
        };
        until("the primary waits", HEAL, waits).await;
        slow.must("INSERT INTO slow VALUES (2); SELECT pg_sleep(1)").await;
        slow.must("COMMIT").await;
        // The primary stops long before `drain_ms` expires.
        until_seen("the primary has stopped", SOON, || slow.is_closed().then_some(())).await;
    };
    let (answer, ()) = tokio::join!(cluster.switchover(&second.member), commits);
    assert_eq!(answer.code, 0, "{answer:?}");
    let next = enter(port(first, RW)).await;
    assert_eq!(
        next.must("SELECT host(inet_server_addr()) || ' ' || count(*) FROM slow").await,
        format!("{} 2", second.host)
    );

    eprintln!("-- a proxy that has died holds no switchover up for ever");
    alone.0.kill().expect("its end");
    let answer = cluster.switchover(&first.member).await;
    assert_eq!(answer.code, 0, "{answer:?}");
}

#[tokio::test(flavor = "multi_thread")]
async fn refused_logins_are_logged_and_a_trusted_proxy_is_reported() {
    let cluster = start("refused_logins_are_logged").await;
    let node = cluster.standbys().await[0];
    let rules = "hba=[\"host all guest 127.0.0.0/8 trust\", \"host template1 all all reject\", \
                 \"host all all all scram-sha-256\"]";
    let answer = cluster.hactl(&["config", "set", rules, "--yes"]).await;
    assert_eq!(answer.code, 0, "{answer:?}");
    let reported = || async {
        let said = cluster.hactl(&["doctor", "-o", "json"]).await.stdout;
        (said.contains("cluster.proxy-trust") && said.contains("hba rule 1")).then_some(())
    };
    until("the doctor reports the rule", HEAL, reported).await;

    let mut config = application(&[port(node, RW)], false);
    config.dbname("template1");
    let refused = || async {
        let result = Conn::open(&config).await;
        let log = node.daemon_log();
        let line = log.lines().find(|line| line.contains("pg_hba.conf rejects connection"));
        line.filter(|_| result.is_err()).map(str::to_owned)
    };
    let line = until("the proxy logs the refusal", HEAL, refused).await;
    // The pattern for fail2ban in docs/access.md relies on this.
    let (before, after) = line.split_once('=').expect("fields");
    assert!(before.ends_with("login refused: client"), "{line}");
    assert!(after.starts_with("127.0.0.1 sqlstate=28000 cluster="), "{line}");
}

/// With all controllers down, the proxies keep their last routes and failsafe keeps the primary
/// running.
#[tokio::test(flavor = "multi_thread")]
async fn clients_are_served_without_any_controller() {
    let lines = vec!["failsafe = true".to_owned()];
    let options = Options {
        nodes: 4,
        witnesses: 1,
        apart: true,
        cluster: lines,
        proxies: true,
        ..Options::default()
    };
    let cluster = Cluster::start("served_without_any_controller", &options).await;
    let armed =
        || async { (cluster.healed().await.cluster()["failsafe"] == "armed").then_some(()) };
    until("failsafe is armed", HEAL, armed).await;
    let way = cluster.standbys().await[0];
    let held = enter(port(way, RW)).await;
    let server = held.must(SERVER).await;
    let silences = || way.daemon_log().matches("clients are led by what was known last").count();
    let before = silences();
    cluster.controllers()[0].kill_daemon().await;
    // Detecting this takes longer than a lease.
    until_seen("the proxy is cut off", SOON, || (silences() > before).then_some(())).await;
    let writes = "SELECT current_setting('cluster_name'), txid_current()";
    assert_eq!(held.must(writes).await, server);
    for by in [RW, POOL, AUTO] {
        assert_eq!(enter(port(way, by)).await.must(writes).await, server);
    }
    assert_eq!(enter(port(way, RO)).await.must("SELECT pg_is_in_recovery()").await, "t");
}

/// The proxy and the daemon each survive the other's exit.
#[tokio::test(flavor = "multi_thread")]
async fn proxy_and_daemon_do_without_each_other() {
    let options = Options { proxies: true, timing: restart_timing(), ..Options::default() };
    let cluster = Cluster::start("proxy_and_daemon", &options).await;
    let node = cluster.primary().await;
    let (old, daemon) = (proxy(node).await, node.daemon());

    eprintln!("-- the proxy is killed");
    old.kill().await;
    let client = enter(port(node, RW)).await;
    assert_ne!(proxy(node).await, old);
    assert!(daemon.is_alive());

    eprintln!("-- the daemon is replaced");
    node.terminate_daemon().await;
    assert_eq!(client.must("SELECT 1").await, "1");
    let own = proxy(node).await;
    node.start();
    let changed = || async { (proxy(node).await != own).then_some(()) };
    until("the next proxy has the ports", SOON, changed).await;
    // The old proxy keeps serving its existing clients, and only those.
    assert_eq!(client.must("SELECT 1").await, "1");
    assert_eq!(enter(port(node, RW)).await.must("SELECT 1").await, "1");
    drop(client);
    until_seen("the proxy before has ended", SOON, || (!own.is_alive()).then_some(())).await;

    eprintln!("-- a client that wants to be sure");
    let root = cluster.dir().join("root.crt").to_str().expect("UTF-8").to_owned();
    let answer = cluster.hactl(&["dsn", "--root-cert", &root]).await;
    assert_eq!(answer.code, 0, "{answer:?}");
    let to = format!(
        "host={} port={RW} user={APP_USER} password={APP_PASSWORD} dbname=postgres \
         sslmode=verify-full sslrootcert={root} channel_binding=require",
        node.host
    );
    let encrypted = "SELECT ssl FROM pg_stat_ssl WHERE pid = pg_backend_pid()";
    let mut psql = Command::new(postgres_program("psql"));
    let asked = psql.args(["-XAtqc", encrypted, &to]).output().expect("psql");
    assert_eq!(String::from_utf8_lossy(&asked.stdout).trim(), "t", "{asked:?}");

    eprintln!("-- a host without a node");
    let endpoints: Vec<String> = cluster.nodes.iter().map(|n| format!("\"{}\"", n.api())).collect();
    let file = cluster.dir().join("proxy.toml");
    let host = Endpoint { host: node.host.clone(), port: RW + 10 };
    let text = format!("endpoints = [{}]\n{}", endpoints.join(", "), proxy_section())
        .replacen("[proxy]\n", &format!("[proxy]\nlisten = \"{}\"\n", host.host), 1)
        .replace(&RW.to_string(), &host.port.to_string())
        .replace(&RO.to_string(), &(RO + 10).to_string())
        .replace(&POOL.to_string(), &(POOL + 10).to_string())
        .replace(&AUTO.to_string(), &(AUTO + 10).to_string());
    put(&file, &text, 0o644);
    let file = file.to_str().expect("UTF-8").to_owned();
    let checked = node.hanode(&["check", "--config", &file]).output().expect("hanode check");
    assert!(checked.status.success(), "{checked:?}");
    let log = cluster.dir().join("proxy.log");
    let mut alone = node.hanode(&["proxy", "--config", &file]);
    let mut alone = alone.stderr(fs::File::create(&log).expect("a log")).spawn().expect("a proxy");
    let client = enter(host.clone()).await;
    assert!(client.must(SERVER).await.contains(&node.member));
    let twin = node.hanode(&["proxy", "--config", &file]).output().expect("hanode proxy");
    assert!(String::from_utf8_lossy(&twin.stderr).contains("cannot listen"), "{twin:?}");

    eprintln!("-- it is reloaded, with a file that is wrong and with another port");
    let first = Proc::find(alone.id() as i32).expect("it runs");
    let has_said = async |words: &str| {
        until_seen(words, SOON, || fs::read_to_string(&log).ok()?.contains(words).then_some(()))
            .await;
    };
    put(file.as_ref(), &format!("{text}\nwrong = 1"), 0o644);
    first.signal(libc::SIGHUP);
    has_said("the reload has failed").await;
    assert_eq!(enter(host.clone()).await.must("SELECT 1").await, "1");
    put(file.as_ref(), &text.replace(&(RO + 10).to_string(), &(RO + 20).to_string()), 0o644);
    first.signal(libc::SIGHUP);
    has_said("no more clients are taken").await;
    let next = process::all().into_iter().find(|p| p.parent() == Some(first.pid()));
    let next = next.expect("its successor");
    assert_eq!(client.must("SELECT 1").await, "1");
    assert_eq!(enter(port(node, RO + 20)).await.must("SELECT 1").await, "1");
    drop(client);
    let status =
        until_seen("the first has ended", SOON, || alone.try_wait().expect("a child")).await;
    assert!(status.success(), "{status}");
    let _client = enter(host).await;

    eprintln!("-- everything stops, though the daemon is gone");
    let own = proxy(node).await;
    node.terminate_daemon().await;
    node.stop().await;
    until_seen("the proxy has ended", SOON, || (!own.is_alive()).then_some(())).await;
    next.signal(libc::SIGINT);
    until_seen("the other one has ended", SOON, || (!next.is_alive()).then_some(())).await;
}
