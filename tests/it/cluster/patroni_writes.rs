//! Tests of Patroni's REST writes with curl, as existing scripts send them.

use std::process::Command;
use std::time::Instant;

use quorate_harness::{Cluster, HEAL_TIMEOUT, Mode, Node, Options, hactl_bin, run_program, until};
use serde_json::{Value, json};

/// Runs curl for `request`, such as `POST /reload`. Returns the status code and the body.
async fn curl(node: &Node, request: &str, options: &[&str]) -> (u16, String) {
    let (method, path) = request.split_once(' ').unwrap();
    let mut command = Command::new("curl");
    command.args(["-sS", "--noproxy", "*", "-m", "120", "-w", "\n%{http_code}", "-X", method]);
    command.args(options).arg(format!("http://{}:8008{path}", node.host));
    let output = tokio::task::spawn_blocking(move || command.output().expect("run curl"));
    let output = output.await.unwrap();
    assert!(output.status.success(), "{request}: {output:?}");
    let text = String::from_utf8(output.stdout).unwrap();
    let (body, status) = text.rsplit_once('\n').unwrap();
    (status.parse().unwrap(), body.to_owned())
}

/// A script with an API token.
struct Script(String);

impl Script {
    async fn new(cluster: &Cluster, role: &str) -> Self {
        let script = Self(format!("patroni:{}", cluster.add_token(role, role).await));
        for node in &cluster.nodes {
            until("every node knows the token", HEAL_TIMEOUT, || async {
                (script.send(node, "DELETE /restart", json!({})).await.0 == 404).then_some(())
            })
            .await;
        }
        script
    }

    async fn send(&self, node: &Node, request: &str, body: Value) -> (u16, String) {
        curl(node, request, &["-u", &self.0, "-d", &body.to_string()]).await
    }

    /// Checks the status code and the first line of a response.
    async fn expect(&self, node: &Node, request: &str, body: Value, expected: (u16, &str)) {
        let (status, text) = self.send(node, request, body).await;
        assert_eq!((status, text.split('\n').next().unwrap()), expected, "{request}: {text}");
    }

    async fn get(&self, node: &Node, path: &str) -> Value {
        let (status, body) = curl(node, &format!("GET {path}"), &["-u", &self.0]).await;
        assert_eq!(status, 200, "{body}");
        serde_json::from_str(&body).unwrap()
    }

    /// Changes the primary, as soon as the candidate has caught up.
    async fn promote(&self, node: &Node, request: &str, body: Value) -> (u16, String) {
        until("the candidate is ready", HEAL_TIMEOUT, || async {
            Some(self.send(node, request, body.clone()).await)
                .filter(|(_, text)| !text.contains("no good candidates"))
        })
        .await
    }
}

/// Runs the manual's example of a switchover on `node`, and returns the response.
async fn documented_switchover(node: &Node, from: &Node, to: &Node) -> String {
    let manual =
        include_str!("../../../docs/reference/http.md").split_once("## REST writes").unwrap().1;
    let script = manual.split_once("```sh\n").unwrap().1.split_once("```").unwrap().0;
    assert!(script.contains("https://10.0.0.1:"), "the example's address must be replaced");
    let script = script
        .replace("10.0.0.1", &node.host)
        .replace("hactl ", &format!("{} ", hactl_bin()))
        .replace("leader\": \"n1", &format!("leader\": \"{}", from.member))
        .replace("candidate\": \"n2", &format!("candidate\": \"{}", to.member));
    let (add_token, request) = script.split_once('\n').unwrap();
    let socket = node.state_dir().join("run").join(quorate_net::API_SOCKET);
    let dir = tempfile::tempdir().unwrap();
    let run = async |commands: &str| {
        let mut shell = Command::new("sh");
        shell.args(["-ec", commands]).current_dir(dir.path()).env("no_proxy", "*");
        shell.env("HACTL_ENDPOINTS", format!("{}{}", quorate_net::SOCKET, socket.display()));
        shell.env("XDG_CONFIG_HOME", "/nonexistent");
        let output = run_program(shell).await;
        assert_eq!(output.code, 0, "{commands}: {output:?}");
        output.stdout
    };
    run(add_token).await;
    until("the node knows the token, and the candidate is ready", HEAL_TIMEOUT, || async {
        let is_early =
            |text: &str| text.contains("invalid API token") || text.contains("no good candidates");
        Some(run(request).await).filter(|text| !is_early(text))
    })
    .await
}

#[tokio::test(flavor = "multi_thread")]
async fn patroni_scripts_run_with_a_token() {
    let cluster = &Cluster::bootstrap("patroni_writes", &Options::default()).await;
    let since = Instant::now();
    let writers = vec![cluster.writer(Mode::Held)];
    let admin = Script::new(cluster, "admin").await;
    let operator = Script::new(cluster, "operator").await;
    let viewer = Script::new(cluster, "viewer").await;
    let (primary, standbys) = (cluster.primary().await, cluster.standbys().await);
    let (standby, other) = (standbys[0], standbys[1]);

    eprintln!("-- credentials are required although the API is open");
    let bearer = format!("Authorization: Bearer {}", admin.0.split_once(':').unwrap().1);
    for (options, expected) in [
        (&[][..], 401),
        (&["-u", "patroni:password"], 401),
        (&["-u", viewer.0.as_str()], 403),
        (&["-H", bearer.as_str(), "-H", "Origin: http://example.org"], 403),
        (&["-H", bearer.as_str()], 202),
    ] {
        let response = curl(standby, "POST /reload", options).await;
        assert_eq!(response.0, expected, "{options:?}: {response:?}");
    }

    eprintln!("-- a refused configuration changes nothing");
    let before = admin.get(standby, "/config").await;
    let parameters = |parameters: Value| json!({ "parameters": parameters });
    for (script, key, value, status, reason) in [
        (&admin, "slots", json!({}), 400, "slots: has no equivalent"),
        (&admin, "postgresql", parameters(json!({ "work_mem": "much" })), 400, "work_mem"),
        (&admin, "ttl", json!(1), 400, "ttl_ms is set by ttl"),
        (&operator, "failsafe_mode", json!(true), 403, "requires role admin"),
    ] {
        let response =
            script.send(standby, "PATCH /config", json!({ "pause": true, key: value })).await;
        assert!(response.0 == status && response.1.contains(reason), "{key}: {response:?}");
    }
    assert_eq!(admin.get(standby, "/config").await, before);

    eprintln!("-- PATCH, PUT and GET agree");
    let postgresql = parameters(json!({ "shared_buffers": "20MB", "log_line_prefix": null }));
    let patch = json!({ "ttl": 20, "pause": true, "postgresql": postgresql });
    let (status, text) = admin.send(standby, "PATCH /config", patch).await;
    assert_eq!(status, 200, "{text}");
    let mut config = admin.get(standby, "/config").await;
    assert_eq!(serde_json::from_str::<Value>(&text).unwrap(), config);
    let now = &config["postgresql"]["parameters"];
    assert!(config["ttl"] == 20 && config["pause"] == true, "{config}");
    assert!(now["shared_buffers"] == "20MB" && now.get("log_line_prefix").is_none(), "{config}");
    config.as_object_mut().unwrap().remove("pause");
    let (status, text) = admin.send(other, "PUT /config", config.clone()).await;
    assert_eq!((status, admin.get(other, "/config").await), (200, config), "{text}");

    eprintln!("-- restarts");
    let unmet = (503, "restart conditions are not satisfied");
    let pending = json!({ "restart_pending": true, "role": "replica" });
    operator.expect(primary, "POST /restart", pending.clone(), unmet).await;
    operator
        .expect(standby, "POST /restart", pending.clone(), (200, "restarted successfully"))
        .await;
    let buffers = cluster.superuser(standby.index).await.rows("SHOW shared_buffers").await;
    assert_eq!(buffers.unwrap()[0][0], "20MB");
    operator.expect(standby, "POST /restart", pending, unmet).await;

    eprintln!("-- schedules");
    let now = std::time::SystemTime::now().duration_since(std::time::UNIX_EPOCH).unwrap();
    let later = quorate_types::calendar::format_timestamp((now.as_secs() + 3600) * 1000);
    let restart = json!({ "schedule": later });
    let switchover = |at: &str| json!({ "leader": primary.member, "scheduled_at": at });
    for (request, body, expected) in [
        ("POST /restart", restart.clone(), (202, "Restart scheduled")),
        ("POST /restart", restart, (409, "Another restart is already scheduled")),
        ("DELETE /restart", json!({}), (200, "scheduled restart deleted")),
        (
            "POST /switchover",
            switchover("2019-09-24T12:00+00"),
            (422, "Cannot schedule switchover in the past"),
        ),
        ("POST /switchover", switchover(&later), (202, "Switchover scheduled")),
        ("DELETE /switchover", json!({}), (200, "scheduled switchover deleted")),
        ("DELETE /switchover", json!({}), (404, "no switchover is scheduled")),
        (
            "POST /switchover",
            json!({ "leader": other.member }),
            (412, "leader name does not match"),
        ),
        ("POST /failover", json!({ "candidate": "nobody" }), (412, "candidate does not exists")),
        ("POST /reinitialize", json!({}), (503, "I am the leader, can not reinitialize")),
    ] {
        operator.expect(primary, request, body, expected).await;
    }

    eprintln!("-- switchover and failover, with the API closed");
    assert_eq!(cluster.hactl(&["access", "close"]).await.code, 0);
    let switched = format!("Successfully switched over to \"{}\"", standby.member);
    assert_eq!(documented_switchover(other, primary, standby).await, switched);
    assert_eq!(cluster.writes_at(&standby.host).await.as_ref(), Some(&standby.member));
    let failed = format!("Successfully failed over to \"{}\"", primary.member);
    let body = json!({ "candidate": primary.member });
    assert_eq!(operator.promote(other, "POST /failover", body).await, (200, failed));
    assert_eq!(operator.get(other, "/config").await["ttl"], 20);
    assert_eq!(curl(other, "GET /config", &["-u", viewer.0.as_str()]).await.0, 403);
    assert_eq!(curl(other, "GET /config", &[]).await.0, 403);

    eprintln!("-- the audit log names the token, whichever node received the request");
    let socket = other.state_dir().join("run").join(quorate_net::API_SOCKET);
    let socket = format!("{}{}", quorate_net::SOCKET, socket.display());
    let as_root = [("HACTL_ENDPOINTS", socket.as_str())];
    let audit = cluster.hactl_with(&["access", "log"], &as_root).await;
    let is_switchover = |line: &&str| line.contains("switchover to");
    let entries: Vec<&str> = audit.stdout.lines().filter(is_switchover).collect();
    assert!(
        entries.len() == 2
            && ["scripts", "operator"].iter().all(|name| entries.iter().any(|e| e.contains(name))),
        "{audit:?}"
    );
    assert_eq!(cluster.hactl_with(&["access", "open"], &as_root).await.code, 0);

    eprintln!("-- reinitialize");
    cluster.wait_healthy().await;
    let marker = other.data_dir().join("a-copy-would-not-have-this");
    std::fs::write(&marker, "").unwrap();
    let started = (200, "reinitialize started");
    operator.expect(other, "POST /reinitialize", json!({ "force": true }), started).await;
    until("the standby is re-cloned", HEAL_TIMEOUT, || async { (!marker.exists()).then_some(()) })
        .await;
    cluster.verify_rows(writers, since).await;
}
