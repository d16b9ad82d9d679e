//! Tests of clients that connect to whole clusters through the proxy.

// Tests of real processes wait in real time.
#![allow(clippy::disallowed_methods)]

mod admin;
pub(crate) mod collations;
mod direct_clients;
mod drain;
mod ledger;
mod logical_slots;
mod partition;
mod service;

use std::fs;
use std::process::{Command, Stdio};
use std::time::Instant;

use quorate_harness::config::{
    AUTO_PORT as AUTO, POOL_PORT as POOL, RO_PORT as RO, RW_PORT as RW, proxy_section,
};
use quorate_harness::{
    APP_PASSWORD, APP_USER, Cluster, Conn, Endpoint, HEAL_TIMEOUT, Mode, Node, Options, Outcome,
    Proc, STEP_TIMEOUT, Writer, application, poll_until, postgres_program, process, until,
    write_file,
};
use quorate_testkit::ChildGuard;

/// Starts a cluster with a proxy on each node.
async fn start(name: &str) -> Cluster {
    let options = Options { proxies: true, ..Options::default() };
    Cluster::start(name, &options).await
}

fn port(node: &Node, port: u16) -> Endpoint {
    Endpoint { host: node.host.clone(), port }
}

async fn connect_client(endpoint: Endpoint) -> Conn {
    let config = application(&[endpoint], false);
    until("a client connects", STEP_TIMEOUT, || async { Conn::open(&config).await.ok() }).await
}

/// Waits until the node's read-only port leads to a standby. A proxy's routes lag the status.
async fn wait_for_standby_route(node: &Node) {
    until("the read-only port routes to a standby", STEP_TIMEOUT, || async {
        let reader = connect_client(port(node, RO)).await;
        (reader.must("SELECT pg_is_in_recovery()").await == "t").then_some(())
    })
    .await;
}

/// Returns the proxy process that currently owns the node's ports.
async fn proxy(node: &Node) -> Proc {
    let file = node.state_dir().join("run").join("proxy.pid");
    let find = || Proc::find(fs::read_to_string(&file).ok()?.trim().parse().ok()?);
    poll_until("a proxy runs", STEP_TIMEOUT, || find().filter(|p| p.is_alive())).await
}

const SERVER_NAME_SQL: &str = "SELECT current_setting('cluster_name')";

/// Runs a switchover and a failover under light load. Clients keep using one address, and no
/// session stays on a demoted primary.
#[tokio::test(flavor = "multi_thread")]
async fn clients_follow_the_primary() {
    let cluster = start("clients_follow_the_primary").await;
    let since = Instant::now();
    let before = cluster.wait_healthy().await;
    let first = cluster.primary().await;
    let others = cluster.standbys().await;
    let (second, entry_node) = (others[0], others[1]);
    // All clients connect through one node that is not the old or the new primary.
    let through = [(Mode::Fresh, RW), (Mode::Held, RW), (Mode::Held, POOL), (Mode::Held, AUTO)];
    let mut writers: Vec<Writer> = through
        .map(|(mode, by)| Writer::start(mode, vec![port(entry_node, by)], cluster.journal.clone()))
        .into();
    cluster.wait_for_rows(20).await;
    wait_for_standby_route(entry_node).await;
    let _reader = connect_client(port(entry_node, RO)).await;

    eprintln!("-- a dry run lists the sessions that a switchover would interrupt");
    let (bound, open) =
        (connect_client(port(entry_node, RW)).await, connect_client(port(entry_node, RW)).await);
    bound.must("CREATE TEMP TABLE mine (n int)").await;
    open.must("BEGIN; SELECT 1").await;
    let named = || async {
        let output = cluster.hactl(&["switchover", "--dry-run"]).await.stdout;
        let all =
            ["1 session cannot be moved", "table mine", "oldest transaction", "user app (test)"];
        all.iter().all(|text| output.contains(text)).then_some(())
    };
    until("a dry run names the session and the transaction", STEP_TIMEOUT, named).await;
    until("the proxy is listed", STEP_TIMEOUT, || async {
        let shown = cluster.hactl(&["clients"]).await;
        (shown.code == 0 && shown.stdout.contains(&entry_node.name)).then_some(())
    })
    .await;
    drop((bound, open));

    eprintln!("-- switchover");
    let held = connect_client(port(entry_node, RW)).await;
    held.must("SET work_mem = '3MB'").await;
    assert!(held.must(SERVER_NAME_SQL).await.ends_with(&first.member));
    let answer = cluster.switchover(&second.member).await;
    assert_eq!(answer.code, 0, "{answer:?}");
    cluster.wait_for_rows(20).await;
    // No client saw an error, and the existing session was migrated.
    let missed = cluster.journal.entries();
    let missed = missed.iter().filter(|e| !matches!(e.outcome, Outcome::Acknowledged { .. }));
    let missed: Vec<_> = missed.collect();
    assert!(missed.is_empty(), "{missed:?}");
    let server_name = held.must(SERVER_NAME_SQL).await;
    assert!(server_name.ends_with(&second.member), "{server_name}");
    assert_eq!(held.must("SHOW work_mem").await, "3MB");

    eprintln!("-- the primary crashes");
    writers.extend(cluster.probes());
    let between = cluster.wait_healthy().await;
    second.tree().postmaster().signal(libc::SIGKILL);
    cluster.wait_for_new_epoch(between.epoch()).await;
    cluster.wait_for_rows(20).await;
    // The session either moved to the new primary, which may be the crashed member, or was closed.
    let next = format!("main/{}", cluster.primary().await.member);
    let follows = || async {
        match held.rows(SERVER_NAME_SQL).await {
            Ok(rows) => (rows[0][0] == next).then_some(()),
            Err(_) => Some(()),
        }
    };
    until("no session remains on the old primary", HEAL_TIMEOUT, follows).await;
    assert!(cluster.wait_healthy().await.epoch() > before.epoch() + 1);
    cluster.verify_rows(writers, since).await;
    assert!(first.daemon().is_alive());
}

/// The senders use other proxies, which wait for the listeners too.
#[tokio::test(flavor = "multi_thread")]
async fn listeners_survive_a_switchover() {
    let cluster = start("listeners_survive").await;
    // On a busy machine, listeners can miss their time limits.
    for attempt in 1..=4 {
        eprintln!("-- switchover {attempt}");
        cluster.wait_healthy().await;
        let (target, other) = (cluster.standbys().await[0], cluster.standbys().await[1]);
        let listeners =
            [connect_client(port(target, RW)).await, connect_client(port(other, POOL)).await];
        for listener in &listeners {
            listener.must("LISTEN news").await;
        }
        let sender = connect_client(port(cluster.primary().await, RW)).await;
        let mut sent = Vec::new();
        let send = async {
            while !sender.must(SERVER_NAME_SQL).await.ends_with(&target.member) {
                for _ in 0..20 {
                    sender.must(&format!("NOTIFY news, '{}'", sent.len())).await;
                    sent.push(format!("news: {}", sent.len()));
                }
            }
        };
        let switch = async { assert_eq!(cluster.switchover(&target.member).await.code, 0) };
        tokio::join!(send, switch);
        let mut survivors = 0;
        for listener in &listeners {
            if listener.rows("SELECT").await.is_ok() {
                assert_eq!(listener.take_notices(), sent);
                survivors += 1;
            }
        }
        if survivors == listeners.len() {
            return;
        }
    }
    panic!("every switchover disconnected a listener");
}

/// Starts a proxy at the address of `node`, for whose transactions a switchover waits a minute.
fn start_standalone_proxy(cluster: &Cluster, node: &Node) -> ChildGuard {
    let endpoints: Vec<String> = cluster.nodes.iter().map(|n| format!("\"{}\"", n.api())).collect();
    let keys = format!("[proxy]\nlisten = \"{}\"\ndrain_ms = 60000\n", node.host);
    let section = proxy_section().replacen("[proxy]\n", &keys, 1);
    let file = cluster.dir().join("proxy.toml");
    write_file(&file, &format!("endpoints = [{}]\n{section}", endpoints.join(", ")), 0o644);
    let mut standalone = node.hanode(&["proxy", "--config", file.to_str().expect("UTF-8")]);
    ChildGuard::start(&mut standalone)
}

/// The primary waits for a proxy on an application host even though no node runs one.
#[tokio::test(flavor = "multi_thread")]
async fn a_switchover_waits_for_a_slow_transaction() {
    let options = Options::default();
    let cluster = Cluster::start("a_switchover_waits", &options).await;
    let (first, second) = (cluster.primary().await, cluster.standbys().await[0]);
    let mut standalone = start_standalone_proxy(&cluster, first);
    let (_idle, slow) =
        (connect_client(port(first, RW)).await, connect_client(port(first, RW)).await);
    cluster
        .superuser(first.index)
        .await
        .must("CREATE TABLE slow (n int); GRANT ALL ON slow TO PUBLIC")
        .await;
    slow.must("BEGIN; INSERT INTO slow VALUES (1)").await;
    let proxies = async || {
        let output = cluster.hactl(&["clients", "-o", "json"]).await;
        (output.code == 0).then(|| output.stdout.contains("\"process\""))
    };
    until("the leader knows the proxy", STEP_TIMEOUT, || async {
        proxies().await.filter(|any| *any)
    })
    .await;

    let commits = async {
        let waits = || async {
            let output = cluster.hactl(&["status"]).await.stdout;
            output.contains("waiting for open transactions to finish").then_some(())
        };
        until("the switchover waits for open transactions", HEAL_TIMEOUT, waits).await;
        slow.must("INSERT INTO slow VALUES (2); SELECT pg_sleep(1)").await;
        slow.must("COMMIT").await;
        // The primary stops long before `drain_ms` expires.
        poll_until("the primary has stopped", STEP_TIMEOUT, || slow.is_closed().then_some(()))
            .await;
    };
    let (answer, ()) = tokio::join!(cluster.switchover(&second.member), commits);
    assert_eq!(answer.code, 0, "{answer:?}");
    let next = connect_client(port(first, RW)).await;
    assert_eq!(
        next.must("SELECT host(inet_server_addr()) || ' ' || count(*) FROM slow").await,
        format!("{} 2", second.host)
    );

    eprintln!("-- a crashed proxy does not block a switchover indefinitely");
    standalone.kill().expect("kill the proxy");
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
        let output = cluster.hactl(&["doctor", "-o", "json"]).await.stdout;
        (output.contains("cluster.proxy-trust") && output.contains("hba rule 1")).then_some(())
    };
    until("the doctor reports the rule", HEAL_TIMEOUT, reported).await;

    let mut config = application(&[port(node, RW)], false);
    config.dbname("template1");
    let refused = || async {
        let result = Conn::open(&config).await;
        let log = node.daemon_log();
        let line = log.lines().find(|line| line.contains("pg_hba.conf rejects connection"));
        line.filter(|_| result.is_err()).map(str::to_owned)
    };
    let line = until("the proxy logs the refusal", HEAL_TIMEOUT, refused).await;
    // The pattern for fail2ban in docs/reference/proxy-authentication.md relies on this.
    let (before, after) = line.split_once('=').expect("the log line has fields");
    assert!(before.ends_with("login refused: client"), "{line}");
    assert!(after.starts_with("127.0.0.1 sqlstate=28000 cluster="), "{line}");
}

/// With all controllers down, the proxies keep their last routes and failsafe keeps the primary
/// running.
#[tokio::test(flavor = "multi_thread")]
async fn clients_are_served_without_any_controller() {
    let options = Options {
        nodes: 4,
        witnesses: 1,
        dedicated_controllers: true,
        proxies: true,
        ..Options::shipped_timing()
    };
    let cluster = Cluster::start("served_without_any_controller", &options).await;
    let armed =
        || async { (cluster.wait_healthy().await.cluster()["failsafe"] == "armed").then_some(()) };
    until("failsafe is armed", HEAL_TIMEOUT, armed).await;
    let entry_node = cluster.standbys().await[0];
    let held = connect_client(port(entry_node, RW)).await;
    let server = held.must(SERVER_NAME_SQL).await;
    wait_for_standby_route(entry_node).await;
    let disconnects =
        || entry_node.daemon_log().matches("routing clients by the last known state").count();
    let before = disconnects();
    cluster.controllers()[0].kill_daemon().await;
    // Detecting this takes longer than a lease.
    poll_until("the proxy loses the control plane", STEP_TIMEOUT, || {
        (disconnects() > before).then_some(())
    })
    .await;
    let writes = "SELECT current_setting('cluster_name'), txid_current()";
    assert_eq!(held.must(writes).await, server);
    for by in [RW, POOL, AUTO] {
        assert_eq!(connect_client(port(entry_node, by)).await.must(writes).await, server);
    }
    assert_eq!(
        connect_client(port(entry_node, RO)).await.must("SELECT pg_is_in_recovery()").await,
        "t"
    );
}

/// The proxy and the daemon each survive the other's exit.
#[tokio::test(flavor = "multi_thread")]
async fn proxy_and_daemon_survive_each_other() {
    let options = Options { proxies: true, ..Options::default() };
    let cluster = Cluster::start("proxy_and_daemon", &options).await;
    let node = cluster.primary().await;
    let (old, daemon) = (proxy(node).await, node.daemon());

    eprintln!("-- the proxy is killed");
    old.kill().await;
    let client = connect_client(port(node, RW)).await;
    assert_ne!(proxy(node).await, old);
    assert!(daemon.is_alive());

    eprintln!("-- the daemon is replaced");
    node.terminate_daemon().await;
    assert_eq!(client.must("SELECT 1").await, "1");
    let own = proxy(node).await;
    node.start();
    let changed = || async { (proxy(node).await != own).then_some(()) };
    until("the new proxy has taken over the ports", STEP_TIMEOUT, changed).await;
    // The old proxy keeps serving its existing clients, and only those.
    assert_eq!(client.must("SELECT 1").await, "1");
    assert_eq!(connect_client(port(node, RW)).await.must("SELECT 1").await, "1");
    drop(client);
    poll_until("the old proxy has exited", STEP_TIMEOUT, || (!own.is_alive()).then_some(())).await;

    eprintln!("-- a client verifies the server certificate");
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

    eprintln!("-- a standalone proxy");
    let endpoints: Vec<String> = cluster.nodes.iter().map(|n| format!("\"{}\"", n.api())).collect();
    let file = cluster.dir().join("proxy.toml");
    let host = Endpoint { host: node.host.clone(), port: RW + 10 };
    let text = format!("endpoints = [{}]\n{}", endpoints.join(", "), proxy_section())
        .replacen("[proxy]\n", &format!("[proxy]\nlisten = \"{}\"\n", host.host), 1)
        .replace(&RW.to_string(), &host.port.to_string())
        .replace(&RO.to_string(), &(RO + 10).to_string())
        .replace(&POOL.to_string(), &(POOL + 10).to_string())
        .replace(&AUTO.to_string(), &(AUTO + 10).to_string());
    write_file(&file, &text, 0o644);
    let file = file.to_str().expect("UTF-8").to_owned();
    let checked = node.hanode(&["check", "--config", &file]).output().expect("hanode check");
    assert!(checked.status.success(), "{checked:?}");
    let log = cluster.dir().join("proxy.log");
    let mut standalone = node.hanode(&["proxy", "--config", &file]);
    let mut standalone =
        ChildGuard::start(standalone.stderr(fs::File::create(&log).expect("create the log file")));
    let client = connect_client(host.clone()).await;
    assert!(client.must(SERVER_NAME_SQL).await.ends_with(&node.member));
    let duplicate = node.hanode(&["proxy", "--config", &file]).output().expect("hanode proxy");
    assert!(
        String::from_utf8_lossy(&duplicate.stderr).contains("could not listen"),
        "{duplicate:?}"
    );

    eprintln!("-- reload with an invalid file, then with another port");
    let first = Proc::find(standalone.id() as i32).expect("the proxy is running");
    let wait_for_log = async |words: &str| {
        poll_until(words, STEP_TIMEOUT, || {
            fs::read_to_string(&log).ok()?.contains(words).then_some(())
        })
        .await;
    };
    write_file(file.as_ref(), &format!("{text}\nwrong = 1"), 0o644);
    first.signal(libc::SIGHUP);
    wait_for_log("reload failed").await;
    assert_eq!(connect_client(host.clone()).await.must("SELECT 1").await, "1");
    write_file(file.as_ref(), &text.replace(&(RO + 10).to_string(), &(RO + 20).to_string()), 0o644);
    first.signal(libc::SIGHUP);
    wait_for_log("stopped accepting connections").await;
    let next = process::all().into_iter().find(|p| p.parent() == Some(first.pid()));
    let next = next.expect("find the new proxy process");
    assert_eq!(client.must("SELECT 1").await, "1");
    assert_eq!(connect_client(port(node, RO + 20)).await.must("SELECT 1").await, "1");
    drop(client);
    let status = poll_until("the old proxy process has exited", STEP_TIMEOUT, || {
        standalone.try_wait().expect("poll the child process")
    })
    .await;
    assert!(status.success(), "{status}");
    let _client = connect_client(host).await;

    eprintln!("-- a stop works without a running daemon");
    let own = proxy(node).await;
    node.terminate_daemon().await;
    node.stop().await;
    poll_until("the node's proxy has exited", STEP_TIMEOUT, || (!own.is_alive()).then_some(()))
        .await;
    next.signal(libc::SIGINT);
    poll_until("the standalone proxy has exited", STEP_TIMEOUT, || {
        (!next.is_alive()).then_some(())
    })
    .await;
}
