//! Tests a control plane with `initial_access = "closed"`, as seen from another host.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use quorate_client::{Client, Error};
use quorate_harness::config::{RW_PORT, proxy_section};
use quorate_harness::{
    API_PORT, Cluster, Conn, Endpoint, HEAL_TIMEOUT, HactlOutput, Node, Options, PrivateNetwork,
    application, operator, restored, until, write_file,
};
use tokio::task::JoinHandle;

/// Address of the test itself in the private network. The joining node and the standalone proxy run
/// there.
const OWN_HOST: &str = "10.99.0.254";

/// Calls a node anonymously until `stop` is set, and returns the number of refusals. Panics at the
/// first call that is not refused.
fn poll_anonymously(host: &str, stop: &Arc<AtomicBool>) -> JoinHandle<u32> {
    let (endpoints, stop) = ([format!("{host}:{API_PORT}")], stop.clone());
    tokio::spawn(async move {
        let mut refusals = 0;
        while !stop.load(Ordering::SeqCst) {
            let mut client = Client::new(&endpoints, Duration::from_secs(5)).unwrap();
            match client.status_of_any("").await {
                Err(Error::Refused(no)) if no.infos[0].rule == "access.closed" => refusals += 1,
                Err(Error::Unreachable(_)) => {}
                other => panic!("{endpoints:?} did not refuse an anonymous call: {other:?}"),
            }
            tokio::time::sleep(Duration::from_millis(20)).await;
        }
        refusals
    })
}

/// Runs a program, and returns its exit code and all its output.
async fn run(mut command: Command) -> (Option<i32>, String) {
    let output = tokio::task::spawn_blocking(move || command.output()).await.unwrap().unwrap();
    let text = String::from_utf8_lossy(&[output.stdout, output.stderr].concat()).into_owned();
    (output.status.code(), text)
}

/// Returns the body and status code of a request, or curl's error.
async fn curl(url: &str, options: &[&str]) -> String {
    let mut command = Command::new("curl");
    command.args(["-sS", "--noproxy", "*", "-m", "20", "-w", " %{http_code}", url]).args(options);
    run(command).await.1
}

async fn python(arguments: &str) -> (Option<i32>, String) {
    let root = Path::new(env!("CARGO_MANIFEST_DIR"));
    let mut command = Command::new(root.join("scripts/run-python.sh"));
    command.args(arguments.split(' ')).current_dir(root).env("PYTHONDONTWRITEBYTECODE", "1");
    run(command).await
}

/// Runs `hactl` like root on `node`, who names no endpoint.
async fn as_root(cluster: &Cluster, node: &Node, arguments: &[&str]) -> HactlOutput {
    let config = node.config();
    let environment = [("HACTL_ENDPOINTS", ""), ("HACTL_NODE_CONFIG", config.to_str().unwrap())];
    cluster.hactl_with(arguments, &environment).await
}

async fn stdout_of(cluster: &Cluster, arguments: &[&str]) -> String {
    let output = cluster.hactl(arguments).await;
    assert_eq!(output.code, 0, "{output:?}");
    output.stdout
}

fn find_file(dir: &Path, name: &str) -> Option<PathBuf> {
    fs::read_dir(dir).ok()?.flatten().find_map(|entry| match entry.file_name() == name {
        true => Some(entry.path()),
        false => find_file(&entry.path(), name),
    })
}

/// Starts a proxy with this configuration file, and waits until it routes a client to the primary.
async fn assert_proxy_routes(node: &Node, file: &Path) {
    let mut command = tokio::process::Command::from(node.hanode(&["proxy", "--config"]));
    let mut proxy = command.arg(file).kill_on_drop(true).spawn().unwrap();
    let config = application(&[Endpoint { host: node.host.clone(), port: RW_PORT }], true);
    until("the proxy finds the primary", HEAL_TIMEOUT, || async { Conn::open(&config).await.ok() })
        .await;
    proxy.kill().await.unwrap();
}

async fn monitoring_needs_no_token(cluster: &Cluster) {
    let (primary, standby) = (cluster.primary().await, cluster.standbys().await[0]);
    let url = |node: &Node, path: &str| format!("http://{}:8008{path}", node.host);
    for path in ["/primary", "/metrics", "/patroni", "/cluster", "/history", "/config"] {
        let response = curl(&url(primary, path), &[]).await;
        assert!(response.ends_with(" 200") && !response.contains("hunter2"), "{path}: {response}");
    }
    let web_ui = curl(&url(primary, "/page/details?cluster=main"), &[]).await;
    assert!(web_ui.ends_with(" 401"), "{web_ui}");
    let timeline =
        format!("node_tl_has_changed --timeline {}", cluster.wait_healthy().await.epoch());
    for (node, check, code) in [
        (primary, "cluster_config_has_changed --hash other", 2),
        (primary, "cluster_has_leader", 0),
        (primary, "cluster_has_replica", 0),
        (primary, "cluster_has_scheduled_action", 0),
        (primary, "cluster_is_in_maintenance", 0),
        (primary, "cluster_node_count --critical 3:", 0),
        (primary, "node_is_alive", 0),
        (primary, "node_is_leader", 0),
        (primary, "node_is_pending_restart", 0),
        (primary, "node_is_primary", 0),
        (standby, "node_is_replica", 0),
        (primary, "node_patroni_version --patroni-version 4.1.4", 0),
        (primary, timeline.as_str(), 0),
    ] {
        let (exit, text) = python(&format!("-m check_patroni -e {} {check}", url(node, ""))).await;
        assert!(exit == Some(code) && !text.contains("Usage"), "{check}: {text}");
    }
}

/// Returns the `hactl.toml` of a new viewer, after using its token over HTTPS and gRPC.
async fn token_needs_tls(cluster: &Cluster) -> String {
    let node = &cluster.nodes[0];
    let settings = stdout_of(cluster, &["access", "add", "vera", "--role", "viewer"]).await;
    let token = settings.lines().find_map(|line| line.strip_prefix("key = ")).unwrap();
    let user = format!("vera:{}", token.trim_matches('"'));
    let (file, ca) = (cluster.dir().join("vera.toml"), cluster.dir().join("ca.pem"));
    write_file(&file, &settings, 0o600);
    write_file(&ca, &stdout_of(cluster, &["access", "ca"]).await, 0o644);
    let url = |scheme| format!("{scheme}://{}:8008/page/who", node.host);
    let options = ["--user", &user, "--cacert", ca.to_str().unwrap()];
    until("the token is accepted over HTTPS", HEAL_TIMEOUT, || async {
        let response = curl(&url("https"), &options).await;
        assert!(!response.contains("curl:"), "{response}");
        response.ends_with(" 200").then_some(())
    })
    .await;
    let plain = curl(&url("http"), &options).await;
    assert!(plain.ends_with(" 403") && plain.contains("encrypted"), "{plain}");
    for example in ["reflection.py", "stubs.py"] {
        let (endpoint, file) = (node.api(), file.display());
        let command = format!("examples/python/{example} --endpoint {endpoint} --config {file}");
        let (code, text) = python(&format!("{command} status")).await;
        assert!(code == Some(0) && text.contains("primary"), "{example}: {text}");
    }

    // A node does not accept the certificate that its PostgreSQL really uses.
    let key = find_file(&node.state_dir(), "server.key").expect("PostgreSQL has a key");
    let certificate = key.with_extension("crt");
    let client = ["-k", "--cert", certificate.to_str().unwrap(), "--key", key.to_str().unwrap()];
    let api = format!("https://{}/", node.api());
    assert!(!curl(&api, &["-k"]).await.contains(" 000"));
    let refused = curl(&api, &client).await;
    assert!(refused.contains(" 000"), "{refused}");
    settings
}

#[test]
fn closed_from_the_first_start() {
    PrivateNetwork::run(3, |network| async move {
        let repository = quorate_testkit::scratch::dir();
        fs::create_dir(repository.path().join("site")).unwrap();
        let options = Options {
            parameters: vec!["\"ai.api_key\" = \"hunter2\"".to_owned()],
            member: vec![restored::backup_section(repository.path(), 24)],
            ..Options::default()
        };
        let mut cluster = Cluster::prepare_on("closed_api", network, &options);
        cluster.uses_sockets = true;
        for node in &cluster.nodes {
            let text = fs::read_to_string(node.config()).unwrap();
            write_file(&node.config(), &format!("initial_access = \"closed\"\n{text}"), 0o644);
        }
        let stop = Arc::new(AtomicBool::new(false));
        let hosts = cluster.nodes.iter().map(|node| node.host.as_str()).chain([OWN_HOST]);
        let callers: Vec<_> = hosts.map(|host| poll_anonymously(host, &stop)).collect();
        cluster.bring_up(&options).await;
        until("initial_access is recorded", HEAL_TIMEOUT, || async {
            stdout_of(&cluster, &["access", "log"]).await.contains("initial_access").then_some(())
        })
        .await;

        eprintln!("-- monitoring, tokens and backups");
        monitoring_needs_no_token(&cluster).await;
        let settings = token_needs_tls(&cluster).await;
        let config = cluster.primary().await.config();
        cluster.must(&["backup", "now", "--fast", "--config", config.to_str().unwrap()]).await;

        eprintln!("-- a standalone proxy with a token, and a node that joins without the option");
        let new = Node::new(3, cluster.dir(), OWN_HOST.to_owned(), None, "main");
        let file = cluster.dir().join("proxy.toml");
        let section = proxy_section().replacen(
            "[proxy]\n",
            &format!("[proxy]\nlisten = \"{OWN_HOST}\"\n"),
            1,
        );
        write_file(&file, &format!("{settings}{section}"), 0o600);
        assert_proxy_routes(&new, &file).await;
        let invitation = operator::add(&cluster, &new, "controller").await;
        operator::must_join(&cluster, &new, &invitation, &[]).await;
        until("the new node has the state", HEAL_TIMEOUT, || async {
            let metrics = curl(&format!("http://{OWN_HOST}:8008/metrics"), &[]).await;
            let nodes = operator::nodes(&cluster).await;
            (metrics.ends_with(" 200") && nodes.len() == 4).then_some(())
        })
        .await;
        let status = as_root(&cluster, &new, &["status"]).await;
        assert_eq!(status.code, 0, "{status:?}");

        eprintln!("-- root and the node's proxy need nothing while the daemon is down");
        let standby = cluster.standbys().await[0];
        standby.terminate_daemon().await;
        let status = as_root(&cluster, standby, &["status"]).await;
        assert_eq!(status.code, 0, "{status:?}");
        let text = fs::read_to_string(standby.config()).unwrap();
        let text = text.replacen("roles = [", "roles = [\"proxy\", ", 1) + &proxy_section();
        write_file(&file, &text, 0o644);
        assert_proxy_routes(standby, &file).await;
        standby.start();
        let status = as_root(&cluster, standby, &["status"]).await;
        assert_eq!(status.code, 0, "{status:?}");

        stop.store(true, Ordering::SeqCst);
        for caller in callers {
            assert!(caller.await.expect("no anonymous call succeeded") > 0);
        }

        eprintln!("-- `hactl access open` overrides the option, also after a restart");
        stdout_of(&cluster, &["access", "open"]).await;
        standby.terminate_daemon().await;
        standby.start();
        for node in cluster.nodes.iter().chain([&new]) {
            until("the node accepts an anonymous call", HEAL_TIMEOUT, || async {
                let mut client = Client::new(&[node.api()], Duration::from_secs(5)).unwrap();
                client.status_of_any("").await.ok()
            })
            .await;
        }
        new.terminate_daemon().await;
    });
}
