//! Tests of the HTTP endpoints with tools made for Patroni (HAProxy, check_patroni, Prometheus),
//! and of a daemon restart under a service manager.

use std::io::{IoSliceMut, Write as _};
use std::os::fd::{AsRawFd as _, FromRawFd as _, OwnedFd};
use std::os::unix::net::UnixDatagram;
use std::path::Path;
use std::process::{Command, Stdio};
use std::time::Duration;

use quorate_harness::{
    API_PORT, Cluster, HEAL_TIMEOUT, Loopback, Node, Options, hanode_bin, until, write_file,
};
use quorate_testkit::ChildGuard;
use serde_json::Value;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;

const PORT: u16 = 8008;

fn root() -> &'static Path {
    Path::new(env!("CARGO_MANIFEST_DIR"))
}

fn read(path: &str) -> String {
    std::fs::read_to_string(root().join(path)).unwrap_or_else(|e| panic!("{path}: {e}"))
}

/// Returns the first code block of this language on a page of the manual.
fn example(page: &str, kind: &str) -> String {
    let manual = read(page);
    let (_, rest) =
        manual.split_once(&format!("```{kind}\n")).expect("find the code block in the manual");
    rest.split_once("```").expect("find the end of the code block").0.to_owned()
}

/// Sends a GET request and returns the status code and body.
async fn get(host: &str, port: u16, path: &str) -> Option<(u16, String)> {
    get_with_timeout(host, port, path, Duration::from_secs(5)).await
}

async fn get_with_timeout(
    host: &str,
    port: u16,
    path: &str,
    timeout: Duration,
) -> Option<(u16, String)> {
    let exchange = async {
        let mut stream = TcpStream::connect((host, port)).await.ok()?;
        stream.write_all(format!("GET {path} HTTP/1.0\r\n\r\n").as_bytes()).await.ok()?;
        let mut response = String::new();
        stream.read_to_string(&mut response).await.ok()?;
        let (head, body) = response.split_once("\r\n\r\n")?;
        Some((head.split(' ').nth(1)?.parse().ok()?, body.to_owned()))
    };
    tokio::time::timeout(timeout, exchange).await.ok()?
}

pub(super) async fn status(node: &Node, path: &str) -> u16 {
    get(&node.host, PORT, path).await.unwrap_or_else(|| panic!("{} did not respond", node.name)).0
}

pub(super) async fn get_json(node: &Node, path: &str) -> Value {
    let (_, body) = get(&node.host, PORT, path).await.expect("an HTTP response");
    serde_json::from_str(&body).unwrap_or_else(|e| panic!("{path}: {e}: {body}"))
}

/// Runs `check_patroni` against these nodes. Returns whether it succeeded, and its output.
async fn check_patroni(nodes: &[&Node], arguments: &str) -> (bool, String) {
    let nodes: Vec<_> = nodes.iter().map(|node| format!("http://{}:{PORT}", node.host)).collect();
    let mut all = vec!["-m", "check_patroni"];
    all.extend(nodes.iter().flat_map(|node| ["-e", node]));
    all.extend(arguments.split(' '));
    python(&all).await
}

async fn python(arguments: &[&str]) -> (bool, String) {
    let mut command = Command::new(root().join("scripts/run-python.sh"));
    command.args(arguments);
    let run = tokio::task::spawn_blocking(move || command.output().expect("run-python.sh"));
    let output = run.await.expect("join the task");
    let text = [output.stdout, output.stderr].concat();
    (output.status.success(), String::from_utf8_lossy(&text).into_owned())
}

/// Starts HAProxy with the configuration from the manual, listening on these addresses.
fn haproxy(cluster: &Cluster, primary: &str, standbys: &str) -> ChildGuard {
    let sql = cluster.nodes[0].sql().port;
    let mut text = example("docs/reference/http.md", "haproxy");
    text = text.replace("*:5000", &format!("{primary}:{sql}"));
    text = text.replace("*:5001", &format!("{standbys}:{sql}"));
    for (i, node) in cluster.nodes.iter().enumerate() {
        text = text.replace(&format!("10.0.0.{}:5432", i + 1), &format!("{}:{sql}", node.host));
    }
    let file = cluster.dir().join("haproxy.cfg");
    std::fs::write(&file, text).expect("haproxy.cfg");
    let mut command = Command::new("haproxy");
    command.args(["-db", "-q", "-f"]).arg(file);
    ChildGuard::start(command.stdin(Stdio::null()))
}

/// Returns a command for a Prometheus binary.
fn prometheus_command(program: &str) -> Command {
    let found =
        Command::new(root().join("scripts/get-prometheus.sh")).output().expect("get-prometheus.sh");
    let dir = String::from_utf8(found.stdout).expect("UTF-8");
    Command::new(Path::new(dir.trim()).join(program))
}

/// Lints our metric names with `promtool`. The Patroni-compatible names are excluded.
fn lint_metrics(metrics: &str) -> String {
    let own = metrics.lines().filter(|line| line.contains("quorate_"));
    let own: String = own.map(|line| format!("{line}\n")).collect();
    let mut command = prometheus_command("promtool");
    command.args(["check", "metrics"]).stdin(Stdio::piped());
    command.stdout(Stdio::piped()).stderr(Stdio::piped());
    let mut lint = command.spawn().expect("promtool");
    let mut input = lint.stdin.take().expect("promtool's stdin");
    input.write_all(own.as_bytes()).expect("write to promtool");
    drop(input);
    let output = lint.wait_with_output().expect("wait for promtool");
    String::from_utf8_lossy(&[output.stdout, output.stderr].concat()).into_owned()
}

/// Starts Prometheus with the configuration and rules from the manual, changed to fire immediately.
fn prometheus(cluster: &Cluster, address: &str) -> ChildGuard {
    let rules = read("packaging/prometheus/quorate.rules.yml");
    let at_once = |line: &str| match line.trim_start().starts_with("for: ") {
        true => format!("{}\n", line.replace(line.trim_start(), "for: 0s")),
        false => format!("{line}\n"),
    };
    let dir = cluster.dir().join("prometheus");
    std::fs::create_dir(&dir).expect("mkdir");
    std::fs::write(dir.join("rules.yml"), rules.lines().map(at_once).collect::<String>()).unwrap();
    let mut text = example("docs/monitoring.md", "yaml").replace(
        "/usr/share/quorate/prometheus/quorate.rules.yml",
        &dir.join("rules.yml").display().to_string(),
    );
    for (i, node) in cluster.nodes.iter().enumerate() {
        text = text.replace(&format!("10.0.0.{}:", i + 1), &format!("{}:", node.host));
    }
    let times = "global:\n  scrape_interval: 1s\n  scrape_timeout: 1s\n  evaluation_interval: 1s\n";
    std::fs::write(dir.join("prometheus.yml"), format!("{times}{text}")).unwrap();
    let mut command = prometheus_command("prometheus");
    command.arg(format!("--config.file={}", dir.join("prometheus.yml").display()));
    command.arg(format!("--storage.tsdb.path={}", dir.join("data").display()));
    command.args([&format!("--web.listen-address={address}:9090"), "--log.level=error"]);
    ChildGuard::start(command.stdin(Stdio::null()))
}

/// Checks whether the alert for a lost standby is firing.
async fn standby_lost_alert_fires(address: &str) -> Option<bool> {
    let (_, body) = get(address, 9090, "/api/v1/alerts").await?;
    let response: Value = serde_json::from_str(&body).ok()?;
    let fires = |alert: &Value| {
        alert["state"] == "firing" && alert["labels"]["alertname"] == "QuorateStandbyLost"
    };
    Some(response["data"]["alerts"].as_array()?.iter().any(fires))
}

#[tokio::test(flavor = "multi_thread")]
async fn tools_made_for_patroni_follow_the_primary() {
    let cluster = Cluster::start("http", &Options::default()).await;
    let all: Vec<&Node> = cluster.nodes.iter().collect();
    // Unused addresses in the test's own network.
    let network = cluster.nodes[0].host.rsplit_once('.').expect("an IPv4 address").0;
    let [rw, ro] = [8, 9].map(|host| format!("{network}.{host}"));
    let _haproxy = haproxy(&cluster, &rw, &ro);
    let _prometheus = prometheus(&cluster, &rw);
    cluster.wait_healthy().await;
    let first = cluster.primary().await;

    eprintln!("-- health checks and JSON endpoints");
    for node in &cluster.nodes {
        let is_primary = node.name == first.name;
        let (primary, standby) = if is_primary { (200, 503) } else { (503, 200) };
        until("the node's health checks match its role", HEAL_TIMEOUT, || async {
            let codes = [status(node, "/").await, status(node, "/quorum").await];
            (codes == [primary, standby]).then_some(())
        })
        .await;
        for (path, code) in [("/replica?lag=1GB", standby), ("/read-only", 200), ("/liveness", 200)]
        {
            until(&format!("{path} on {} returns {code}", node.name), HEAL_TIMEOUT, || async {
                (status(node, path).await == code).then_some(())
            })
            .await;
        }
        let json = get_json(node, "/patroni").await;
        assert_eq!(json["role"], if is_primary { "primary" } else { "replica" }, "{json}");
        assert!(json["server_version"].as_u64() > Some(130_000), "{json}");
        assert!(
            json["postmaster_start_time"].as_str().is_some_and(|t| t.starts_with("20")),
            "{json}"
        );
    }
    let secure = format!(
        "import requests; print(requests.get('https://{}:{PORT}/primary', verify=False).status_code)",
        first.host
    );
    assert!(
        python(&["-W", "ignore", "-c", &secure]).await.1.starts_with("200"),
        "/primary must return 200 over HTTPS"
    );
    let history = get_json(first, "/history").await;
    assert_eq!(history[0][4], first.member.as_str(), "{history}");

    eprintln!("-- metrics");
    for node in &cluster.nodes {
        let metrics = until("quorate_raft_has_leader is 1", HEAL_TIMEOUT, || async {
            let (_, metrics) = get(&node.host, PORT, "/metrics").await?;
            metrics.contains("\nquorate_raft_has_leader 1\n").then_some(metrics)
        })
        .await;
        assert_eq!(lint_metrics(&metrics), "");
    }
    for line in
        ["quorate_raft_failure_tolerance 1", "quorate_standbys_streaming{cluster=\"main\"} 2"]
    {
        until(line, HEAL_TIMEOUT, || async {
            let (_, metrics) = get(&cluster.raft_leader().await.host, PORT, "/metrics").await?;
            metrics.lines().any(|l| l == line).then_some(())
        })
        .await;
    }

    until("the leader exports the expected failover time", HEAL_TIMEOUT, || async {
        let (_, metrics) = get(&cluster.raft_leader().await.host, PORT, "/metrics").await?;
        metrics.contains("\nquorate_expected_failover_seconds{").then_some(())
    })
    .await;

    eprintln!("-- check_patroni");
    for (nodes, arguments) in [
        (all.as_slice(), "cluster_has_leader"),
        (&all, "cluster_node_count --critical 3: --healthy-critical 3:"),
        (&all, "cluster_has_replica --critical 2: --max-lag 100MB"),
        (&[first], "node_is_primary"),
        (&[first], "node_is_alive"),
    ] {
        until(&format!("check_patroni {arguments} succeeds"), HEAL_TIMEOUT, || async {
            let (ok, text) = check_patroni(nodes, arguments).await;
            eprintln!("{}", text.trim());
            ok.then_some(())
        })
        .await;
    }

    eprintln!("-- HAProxy follows a switchover");
    until("HAProxy routes writes to the primary", HEAL_TIMEOUT, || async {
        (cluster.writes_at(&rw).await? == first.member).then_some(())
    })
    .await;
    let next = cluster.standbys().await[0].member.clone();
    assert_eq!(cluster.switchover(&next).await.code, 0);
    until("HAProxy routes writes to the new primary", HEAL_TIMEOUT, || async {
        (cluster.writes_at(&rw).await? == next).then_some(())
    })
    .await;
    until("HAProxy routes reads to a standby", HEAL_TIMEOUT, || async {
        (cluster.reads_at(&ro).await? != next).then_some(())
    })
    .await;

    eprintln!("-- Prometheus fires the alert for a lost standby");
    cluster.wait_healthy().await;
    let address = rw.as_str();
    let firing = |wanted| async move {
        standby_lost_alert_fires(address).await.filter(|firing| *firing == wanted)
    };
    until("QuorateStandbyLost is not firing", HEAL_TIMEOUT, || firing(false)).await;
    cluster.standbys().await[0].kill_everything().await;
    until("QuorateStandbyLost fires", HEAL_TIMEOUT, || firing(true)).await;
}

#[test]
fn alert_rules_pass_their_promtool_tests() {
    let dir = tempfile::tempdir().expect("create a temporary directory");
    for (from, to) in [
        ("tests/it/alerts.yml", "alerts.yml"),
        ("packaging/prometheus/quorate.rules.yml", "rules.yml"),
    ] {
        std::fs::write(dir.path().join(to), read(from)).expect("copy the file");
    }
    let mut command = prometheus_command("promtool");
    let output = command.args(["test", "rules", "alerts.yml"]).current_dir(dir.path()).output();
    let output = output.expect("promtool");
    let text = String::from_utf8_lossy(&[output.stdout, output.stderr].concat()).into_owned();
    assert!(output.status.success(), "{text}");
}

/// Receives the name and descriptor that the daemon stores with the service manager.
fn receive_stored_fd(manager: &UnixDatagram) -> (String, OwnedFd) {
    use nix::sys::socket::{ControlMessageOwned, MsgFlags, recvmsg};
    loop {
        let mut text = [0; 512];
        let mut parts = [IoSliceMut::new(&mut text)];
        let mut rights = nix::cmsg_space!([i32; 1]);
        let flags = MsgFlags::MSG_CMSG_CLOEXEC;
        let message = recvmsg::<()>(manager.as_raw_fd(), &mut parts, Some(&mut rights), flags);
        let message = message.expect("receive a notification from the daemon");
        let passed =
            message.cmsgs().expect("parse the control messages").find_map(|rights| match rights {
                ControlMessageOwned::ScmRights(passed) => passed.first().copied(),
                _ => None,
            });
        let bytes = message.bytes;
        let Some(passed) = passed else { continue };
        let text = String::from_utf8_lossy(&text[..bytes]).into_owned();
        let name = text
            .strip_prefix("FDSTORE=1\nFDNAME=")
            .expect("an FDSTORE notification with a name")
            .to_owned();
        // SAFETY: the kernel has just created this descriptor for this process.
        return (name, unsafe { OwnedFd::from_raw_fd(passed) });
    }
}

/// Starts the daemon as a service manager would, passing the stored descriptor.
fn start_managed(dir: &Path, stored: Option<&(String, OwnedFd)>) -> ChildGuard {
    use std::os::unix::process::CommandExt;
    // Use a shell, because the PID is known only after the process exists.
    let script = "LISTEN_PID=$$ exec \"$0\" run --config \"$1\"";
    let mut command = Command::new("sh");
    command.args(["-c", script, hanode_bin()]).arg(dir.join("hanode.toml"));
    command.env("NOTIFY_SOCKET", dir.join("notify"));
    let log = std::fs::File::options().create(true).append(true).open(dir.join("log")).unwrap();
    command.stderr(log.try_clone().unwrap()).stdout(log);
    if let Some((name, port)) = stored {
        command.env("LISTEN_FDS", "1").env("LISTEN_FDNAMES", name);
        let port = port.as_raw_fd();
        // SAFETY: dup2 is async-signal-safe, and the descriptor is open in the child.
        unsafe {
            command.pre_exec(move || match libc::dup2(port, 3) {
                3 => Ok(()),
                _ => Err(std::io::Error::last_os_error()),
            })
        };
    }
    ChildGuard::start(command.stdin(Stdio::null()))
}

#[tokio::test(flavor = "multi_thread")]
async fn port_is_bound_when_free_and_survives_a_daemon_restart() {
    let dir = tempfile::tempdir().expect("create a temporary directory");
    let dir = dir.path();
    let network = Loopback::take();
    let host = network.host(1);
    write_file(&dir.join("secret"), &"0123456789abcdef".repeat(4), 0o600);
    let text = format!(
        "control_plane = \"test\"\nsecret_file = \"secret\"\n\n[node]\nname = \"n1\"\n\
         roles = [\"controller\"]\nlisten = \"{host}:{API_PORT}\"\ndata_dir = \"n1\"\n\n\
         [raft]\nnode_id = 1\n\n[[controller]]\nid = 1\nname = \"n1\"\n\
         address = \"{host}:{API_PORT}\"\n"
    );
    write_file(&dir.join("hanode.toml"), &text, 0o644);
    let manager = UnixDatagram::bind(dir.join("notify")).expect("bind the notification socket");
    manager.set_read_timeout(Some(HEAL_TIMEOUT)).expect("set the read timeout");

    // Another program holds the port. The node starts without it and binds it once it is free.
    let other = std::net::TcpListener::bind((host.as_str(), PORT)).expect("bind the HTTP port");
    let daemon = start_managed(dir, None);
    let port = tokio::task::spawn_blocking(move || {
        let mut text = [0; 512];
        let read = manager.recv(&mut text).expect("receive a notification from the daemon");
        assert!(text[..read].starts_with(b"READY=1"), "{}", String::from_utf8_lossy(&text));
        drop(other);
        receive_stored_fd(&manager)
    });
    let port = port.await.expect("join the task");
    assert_eq!(get(&host, PORT, "/liveness").await.expect("an HTTP response").0, 200);
    drop(daemon);
    // While no daemon runs, connections are queued rather than refused.
    TcpStream::connect((host.as_str(), PORT)).await.expect("connect while no daemon runs");
    let request =
        tokio::spawn(async move { get_with_timeout(&host, PORT, "/liveness", HEAL_TIMEOUT).await });
    let _daemon = start_managed(dir, Some(&port));
    let response = request.await.expect("join the task");
    let log = || std::fs::read_to_string(dir.join("log")).unwrap_or_default();
    assert_eq!(response.unwrap_or_else(|| panic!("refused:\n{}", log())).0, 200);
}
