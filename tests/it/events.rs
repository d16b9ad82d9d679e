//! Runs `hactl events` and `hactl doctor` against fake nodes.

#![allow(clippy::disallowed_methods)] // tests run on tokio, over real sockets

use std::io::{BufRead, BufReader};
use std::process::{Command, Stdio};
use std::sync::mpsc::{Receiver, channel};
use std::time::Duration;

use quorate_domain::state::event::{Event, EventKind};
use quorate_domain::state::observation::Fencing;
use quorate_testkit::child::ChildGuard;
use quorate_types::{Epoch, WallMillis};
use serde_json::Value;

use crate::fake_node::{FakeNode, FakeServer, main_cluster, member};

/// Timeout for one line of output.
const LINE_TIMEOUT: Duration = Duration::from_secs(20);

fn hactl(args: &str, endpoints: &str) -> Command {
    let mut command = Command::new(env!("CARGO_BIN_EXE_hactl"));
    command.args(args.split(' ')).stdin(Stdio::null()).env_clear();
    command.env("XDG_CONFIG_HOME", "/nonexistent").env("HACTL_ENDPOINTS", endpoints);
    command
}

async fn run(args: &'static str, endpoint: String) -> (Option<i32>, String, String) {
    let task = tokio::task::spawn_blocking(move || hactl(args, &endpoint).output().expect("hactl"));
    let output = task.await.unwrap();
    let text = |bytes| String::from_utf8_lossy(bytes).into_owned();
    (output.status.code(), text(&output.stdout), text(&output.stderr))
}

fn push_event(fake: &FakeNode, id: u64) {
    fake.update_cluster(|c| {
        let kind = EventKind::MemberChanged { member: member("b") };
        c.history.push_back(Event::new(id, WallMillis(id), Epoch(3), kind));
        c.next_event = id + 1;
    });
}

/// A running `hactl events --follow`, read line by line.
struct EventFollower {
    _child: ChildGuard,
    lines: Receiver<String>,
    stderr_lines: Receiver<String>,
}

impl EventFollower {
    fn start(endpoints: &str) -> EventFollower {
        let mut command = hactl("events main --follow --since 4 -o json", endpoints);
        let mut child = ChildGuard::start(command.stdout(Stdio::piped()).stderr(Stdio::piped()));
        let lines = |pipe: Box<dyn std::io::Read + Send>| {
            let (sender, receiver) = channel();
            std::thread::spawn(move || {
                for line in BufReader::new(pipe).lines().map_while(Result::ok) {
                    if sender.send(line).is_err() {
                        return;
                    }
                }
            });
            receiver
        };
        let (out, err) = (child.stdout.take().unwrap(), child.stderr.take().unwrap());
        EventFollower {
            _child: child,
            lines: lines(Box::new(out)),
            stderr_lines: lines(Box::new(err)),
        }
    }

    fn next_id(&self) -> u64 {
        let line = self.lines.recv_timeout(LINE_TIMEOUT).expect("receive the next event");
        let event: Value = serde_json::from_str(&line).unwrap();
        assert_eq!(event["cluster"], "main");
        event["id"].as_u64().unwrap()
    }

    /// Waits for a line on stderr that contains `part`.
    fn wait_for_stderr(&self, part: &str) {
        while !self.stderr_lines.recv_timeout(LINE_TIMEOUT).expect(part).contains(part) {}
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn event_stream_resumes_on_another_node() {
    let first = FakeServer::new(FakeNode::leader()).await;
    let second = FakeServer::new(FakeNode::leader()).await;
    let both = format!("{},{}", first.address, second.address);
    let follower = EventFollower::start(&both);
    assert_eq!(follower.next_id(), 5);
    for node in [&first, &second] {
        push_event(&node.fake, 6);
    }
    assert_eq!(follower.next_id(), 6);

    // The node that serves the watch stops. The other node has the events since then.
    drop(first);
    push_event(&second.fake, 7);
    assert_eq!(follower.next_id(), 7);

    // Events that are no longer retained are reported as a gap.
    push_event(&second.fake, 10);
    assert_eq!(follower.next_id(), 10);
    follower.wait_for_stderr("2 events, 8 to 9, are no longer retained");
    assert!(follower.lines.try_recv().is_err(), "no event is printed twice");
}

#[tokio::test(flavor = "multi_thread")]
async fn events_are_filtered_and_shown() {
    let leader = FakeServer::new(FakeNode::leader()).await;
    let at = || leader.address.to_string();
    let (code, out, err) = run("events", at()).await;
    assert!(code == Some(0) && out.contains("OPERATION"), "{out}{err}");
    let (_, out, _) = run("events main --since 4 -o json", at()).await;
    let json: Value = serde_json::from_str(&out).unwrap();
    assert_eq!(json["events"].as_array().map(Vec::len), Some(1), "{out}");
    assert_eq!(
        (&json["events"][0]["cluster"], &json["events"][0]["id"]),
        (&"main".into(), &5.into())
    );
    let (_, out, _) = run("events main --kind cluster-created -o json", at()).await;
    let json: Value = serde_json::from_str(&out).unwrap();
    assert!(
        json["events"].as_array().unwrap().iter().all(|e| e["kind"]["cluster_created"].is_object())
    );
    let (code, _, err) = run("events --kind nonsense", at()).await;
    assert!(code == Some(2) && err.contains("unknown event kind"), "{err}");
    let (code, _, err) = run("events --after yesterday", at()).await;
    assert!(code == Some(2) && err.contains("-10m"), "{err}");
    let (code, _, err) = run("events nope", at()).await;
    assert!(code == Some(1) && err.contains("rule: cluster.exists"), "{err}");
}

#[tokio::test(flavor = "multi_thread")]
async fn doctor_exit_code_reflects_the_worst_finding() {
    let leader = FakeServer::new(FakeNode::leader()).await;
    let at = || leader.address.to_string();
    // The fake has two controllers, and c reports a problem.
    let (code, out, err) = run("doctor", at()).await;
    assert_eq!(code, Some(2), "{out}{err}");
    assert!(out.contains("PROBLEM  member.problem  main  c"), "{out}");
    assert!(out.contains("WARNING  control-plane.voters") && out.contains("hint: "), "{out}");
    leader.fake.update_view(|view| {
        let clusters = std::sync::Arc::make_mut(&mut view.clusters);
        let c = clusters.get_mut(&main_cluster()).unwrap();
        let c = &mut c.observations.members.get_mut(&member("c")).unwrap().report;
        let c = std::sync::Arc::make_mut(c);
        (c.problems, c.fencing) = (Vec::new(), Fencing::BestEffort);
    });
    let (code, out, err) = run("doctor main -o json", at()).await;
    assert_eq!(code, Some(1), "{out}{err}");
    let json: Value = serde_json::from_str(&out).unwrap();
    let checks: Vec<_> = json["findings"].as_array().unwrap().iter().map(|f| &f["check"]).collect();
    assert_eq!(checks, ["control-plane.voters", "member.fencing"], "{out}");
    assert_eq!(json["findings"][1]["severity"], "warning");

    let (code, _, err) = run("doctor nope", at()).await;
    assert!(code == Some(1) && err.contains("rule: cluster.exists"), "{err}");
    let lone = FakeServer::new(FakeNode::follower_of(None)).await;
    let (code, out, err) = run("doctor --timeout 5s", lone.address.to_string()).await;
    assert!(code == Some(2) && out.contains("control-plane.leader"), "{out}{err}");
    drop(leader);
    drop(lone);
    let (code, _, err) = run("doctor", "127.0.0.1:1".to_owned()).await;
    assert!(code == Some(3) && err.contains("could not reach any endpoint"), "{err}");
}
