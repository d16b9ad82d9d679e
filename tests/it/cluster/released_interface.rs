//! A running cluster gives scripts the answers that the releases gave: exit codes and JSON
//! output of `hactl`, and status codes, content types and JSON fields of the HTTP endpoints.
//! Hooks get the same arguments and environment.
//!
//! `tests/released/README.md` explains how the expected answers are recorded.

use std::collections::BTreeMap;
use std::os::unix::fs::PermissionsExt;
use std::time::Instant;

use quorate_harness::{
    Cluster, HEAL_TIMEOUT, Node, Options, STEP_TIMEOUT, restored, until, write_file,
};
use serde::{Deserialize, Serialize};
use serde_json::Value;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;

use crate::released::{read, since};

/// Environment variable that names a file of requests. The test records their answers in it,
/// instead of comparing them.
const RECORD: &str = "QUORATE_RECORD_INTERFACE";

/// The part of an answer that does not depend on time, addresses or the choice of primary.
#[derive(Debug, Default, Serialize, Deserialize)]
#[serde(default)]
struct ResponseShape {
    /// Exit code or HTTP status.
    status: i32,
    #[serde(skip_serializing_if = "Option::is_none")]
    content_type: Option<String>,
    /// JSON type by path, such as `.clusters[].epoch`.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    fields: BTreeMap<String, String>,
}

impl ResponseShape {
    fn new(status: i32, content_type: Option<String>, body: &str) -> Self {
        let mut shape = Self { status, content_type, fields: BTreeMap::new() };
        for value in
            serde_json::Deserializer::from_str(body).into_iter::<Value>().map_while(Result::ok)
        {
            shape.add_fields(String::new(), &value);
        }
        shape
    }

    fn add_fields(&mut self, path: String, value: &Value) {
        let kind = match value {
            Value::Null => "null",
            Value::Bool(_) => "boolean",
            Value::Number(_) => "number",
            Value::String(_) => "string",
            Value::Array(items) => {
                for (index, item) in items.iter().enumerate() {
                    // The rows of /history are tuples.
                    let index = if path == "[]" { index.to_string() } else { String::new() };
                    self.add_fields(format!("{path}[{index}]"), item);
                }
                "array"
            }
            Value::Object(members) => {
                for (key, member) in members {
                    self.add_fields(format!("{path}.{key}"), member);
                }
                "object"
            }
        };
        if !path.is_empty() && (kind != "null" || !self.fields.contains_key(&path)) {
            self.fields.insert(path, kind.to_owned());
        }
    }

    /// Lists how `now` breaks this shape. Added fields and null values do not.
    fn differences(&self, now: &Self) -> Vec<String> {
        let mut found = Vec::new();
        if (self.status, &self.content_type) != (now.status, &now.content_type) {
            found.push(format!("status {} with content type {:?}", now.status, now.content_type));
        }
        for (path, kind) in &self.fields {
            match now.fields.get(path) {
                None => found.push(format!("{path} is missing")),
                Some(new) if new != kind && new != "null" && kind != "null" => {
                    found.push(format!("{path} was {kind}, and is {new}"));
                }
                Some(_) => {}
            }
        }
        found
    }
}

async fn http(node: &Node, request: &str) -> Option<ResponseShape> {
    let mut stream = TcpStream::connect((node.host.as_str(), 8008)).await.ok()?;
    stream.write_all(format!("{request} HTTP/1.0\r\n\r\n").as_bytes()).await.ok()?;
    let mut answer = String::new();
    tokio::time::timeout(STEP_TIMEOUT, stream.read_to_string(&mut answer)).await.ok()?.ok()?;
    let (head, body) = answer.split_once("\r\n\r\n")?;
    let content_type = head.lines().find_map(|line| {
        let (name, value) = line.split_once(": ")?;
        name.eq_ignore_ascii_case("content-type").then(|| value.to_owned())
    });
    Some(ResponseShape::new(head.split(' ').nth(1)?.parse().ok()?, content_type, body))
}

/// Sends `hactl ARGUMENTS`, `primary METHOD PATH` or `standby METHOD PATH`.
async fn send(cluster: &Cluster, [primary, standby]: [&Node; 2], request: &str) -> ResponseShape {
    match request.split_once(' ') {
        Some(("primary", request)) => http(primary, request).await.unwrap_or_default(),
        Some(("standby", request)) => http(standby, request).await.unwrap_or_default(),
        Some(("hactl", arguments)) => {
            let arguments = arguments
                .replace("PRIMARY", &primary.member)
                .replace("STANDBY", &standby.member)
                .replace("CONFIG", &primary.config().to_string_lossy());
            let arguments: Vec<&str> = arguments.split(' ').chain(["-o", "json"]).collect();
            let answer = cluster.hactl(&arguments).await;
            ResponseShape::new(answer.code, None, &answer.stdout)
        }
        _ => panic!("unknown kind of request: {request}"),
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn commands_and_endpoints_answer_as_released() {
    let repository = restored::repository_dir();
    // Readable and writable for PostgreSQL's user.
    let (hook, calls) = (repository.path().join("hook.sh"), repository.path().join("calls"));
    for (file, text, mode) in [(&hook, read("hook.sh"), 0o755), (&calls, String::new(), 0o666)] {
        write_file(file, &text, mode);
        std::fs::set_permissions(file, PermissionsExt::from_mode(mode)).unwrap();
    }
    let hooks = ["on_role_change", "before_promotion", "after_bootstrap"];
    let hooks = hooks.map(|name| format!("{name} = {hook:?}\n")).concat();
    let options = Options {
        member: vec![
            format!("[member.hooks]\n{hooks}before_promotion_timeout_ms = 10000"),
            restored::backup_section(repository.path(), 0),
        ],
        proxies: true,
        // A failover on a slow machine would change the answers.
        timing: vec!["ttl_ms = 60000".to_owned(), "suspect_ms = 50000".to_owned()],
        ..Options::released()
    };
    let cluster = Cluster::start("released_interface", &options).await;
    let nodes = [cluster.primary().await, cluster.standbys().await[0]];
    // Put a backup and an operation into the listings.
    restored::wait_for_archive(&cluster).await;
    for request in ["hactl backup now --fast --config CONFIG", "hactl reload STANDBY"] {
        let succeeds =
            || async { (send(&cluster, nodes, request).await.status == 0).then_some(()) };
        until(request, HEAL_TIMEOUT, succeeds).await;
    }

    let parse = |text: &str| serde_json::from_str::<BTreeMap<String, ResponseShape>>(text).unwrap();
    if let Some(file) = std::env::var_os(RECORD) {
        let mut expected = parse(&std::fs::read_to_string(&file).unwrap());
        // The second round records a cluster that has settled.
        for _ in 0..2 {
            for (request, shape) in &mut expected {
                *shape = send(&cluster, nodes, request).await;
            }
        }
        std::fs::write(file, serde_json::to_string_pretty(&expected).unwrap() + "\n").unwrap();
        return;
    }
    for file in since("c8ca20c1", "hooks.txt") {
        for line in read(&file).lines() {
            until(line, STEP_TIMEOUT, || async {
                std::fs::read_to_string(&calls).ok()?.lines().any(|call| call == line).then_some(())
            })
            .await;
        }
    }
    let mut expected: BTreeMap<String, Vec<ResponseShape>> = BTreeMap::new();
    for file in since("b3ad1af", "interface.json") {
        for (request, shape) in parse(&read(&file)) {
            expected.entry(request).or_default().push(shape);
        }
    }
    // Some fields appear only after a member's next report.
    let started = Instant::now();
    while !expected.is_empty() {
        let mut broken = BTreeMap::new();
        for (request, shapes) in &expected {
            let now = send(&cluster, nodes, request).await;
            let differences: Vec<_> = shapes.iter().flat_map(|s| s.differences(&now)).collect();
            if !differences.is_empty() {
                broken.insert(request.clone(), differences);
            }
        }
        expected.retain(|request, _| broken.contains_key(request));
        assert!(broken.is_empty() || started.elapsed() < HEAL_TIMEOUT, "{broken:#?}");
        tokio::time::sleep(std::time::Duration::from_millis(200)).await;
    }
}
