//! Runs `hactl` as a process: usage, configuration, unreachable endpoints, and output for the
//! responses of a fake node.

#![allow(clippy::disallowed_methods)] // tests run on tokio, over real sockets

use std::net::TcpListener;
use std::process::{Command, Output, Stdio};

use futures_util::future::join_all;
use quorate_domain::state::{FinishedOperation, OperationOutcome};
use quorate_types::WallMillis;

use crate::fake_node::{FakeNode, FakeServer, member};

/// Builds a `hactl` command with a clean environment and no terminal on stdin.
pub fn hactl(args: &[&str]) -> Command {
    let mut command = Command::new(quorate_harness::hactl_bin());
    command.args(args).stdin(Stdio::null()).env_clear().env("XDG_CONFIG_HOME", "/nonexistent");
    command
}

fn run(command: &mut Command) -> (Option<i32>, String, String) {
    let Output { status, stdout, stderr } = command.output().expect("run hactl");
    let text = |bytes| String::from_utf8_lossy(bytes).into_owned();
    (status.code(), text(&stdout), text(&stderr))
}

/// Returns the address of a closed local port that no other test takes.
fn closed_endpoint() -> String {
    format!("127.0.0.1:{}", quorate_harness::free_port())
}

#[test]
fn version_and_help() {
    let version = format!("hactl {}\n", crate::version::of(env!("CARGO_BIN_EXE_hactl")));
    for args in [["version"], ["--version"]] {
        assert_eq!(run(&mut hactl(&args)), (Some(0), version.clone(), String::new()));
    }
    let (code, out, _) = run(&mut hactl(&["--help"]));
    assert_eq!(code, Some(0));
    for part in ["Exit codes:", "Operate:", "switchover", "failover", "HACTL_ENDPOINTS", "NAME"] {
        assert!(out.contains(part), "{part} is not in:\n{out}");
    }
}

#[test]
fn wrong_usage_is_exit_code_2() {
    let cases: [(&[&str], &str); 7] = [
        (&["nonsense"], "unrecognized subcommand"),
        (&["status", "--timeout", "1y"], "ms, s, m, min, h or d"),
        (&["history", "-n", "0"], "1..=400"),
        (&["ps", "--config", "/nonexistent/hanode.toml"], "--run-dir"),
        (&["status", "-e", "http://a:1"], "invalid endpoint"),
        (&["switchover", "--to", "b"], "add --yes"),
        (&["failover"], "add --yes"),
    ];
    for (args, part) in cases {
        let (code, _, err) = run(&mut hactl(args));
        assert_eq!(code, Some(2), "{args:?}: {err}");
        assert!(err.contains(part), "{args:?}: {err}");
    }
}

#[test]
fn unreachable_endpoints_are_exit_code_3() {
    let (a, b) = (closed_endpoint(), closed_endpoint());
    let both = format!("{a},{b}");
    let commands: [&[&str]; 7] = [
        &["status"],
        &["status", "--watch"],
        &["history"],
        &["explain"],
        &["dsn", "-o", "json"],
        &["switchover", "--yes", "-c", "main"],
        &["failover", "--dry-run", "-c", "main"],
    ];
    for args in commands {
        let (code, out, err) = run(hactl(args).env("HACTL_ENDPOINTS", &both));
        assert_eq!((code, out.as_str()), (Some(3), ""), "{args:?}: {err}");
        assert!(err.contains("could not reach any endpoint"), "{args:?}: {err}");
        assert!(err.contains(&a) && err.contains(&b) && err.contains("refused"), "{err}");
        assert!(err.contains("check that hanode is running"), "{err}");
    }
}

#[test]
fn endpoints_come_from_the_file_unless_they_are_given() {
    let dir = tempfile::tempdir().unwrap();
    let file = dir.path().join("quorate/hactl.toml");
    std::fs::create_dir_all(file.parent().unwrap()).unwrap();
    let (in_file, given) = (closed_endpoint(), closed_endpoint());
    std::fs::write(&file, format!("endpoints = ['{in_file}']\n")).unwrap();
    let with_file = |args: &[&str]| run(hactl(args).env("XDG_CONFIG_HOME", dir.path()));
    let (code, _, err) = with_file(&["status"]);
    assert!(code == Some(3) && err.contains(&in_file), "{err}");
    let (code, _, err) = with_file(&["status", "-e", &given]);
    assert!(code == Some(3) && err.contains(&given) && !err.contains(&in_file), "{err}");
    std::fs::write(&file, "endpoint = 'a:1'\n").unwrap();
    let (code, _, err) = with_file(&["status"]);
    assert!(code == Some(2) && err.contains("hactl.toml"), "{err}");
}

#[test]
fn unresponsive_port_counts_as_unreachable() {
    // The listener accepts connections but never responds.
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let address = listener.local_addr().unwrap().to_string();
    let (code, _, err) = run(&mut hactl(&["status", "-e", &address, "--timeout", "500ms"]));
    assert_eq!(code, Some(3), "{err}");
    assert!(err.contains(&address), "{err}");
}

#[test]
fn ps_reports_no_process_only_for_a_valid_run_directory() {
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().to_str().unwrap();
    let (code, out, err) = run(&mut hactl(&["ps", "--run-dir", path]));
    assert_eq!((code, out.as_str()), (Some(1), ""), "{err}");
    assert!(err.contains("is not the run directory of a node"), "{err}");
    let own = dir.path().join("main.a.guard");
    std::fs::create_dir(&own).unwrap();
    let (code, out, _) = run(&mut hactl(&["ps", "--run-dir", path]));
    assert!(code == Some(0) && out.contains("no processes"), "{out}");
    let (code, out, _) = run(&mut hactl(&["ps", "--run-dir", path, "-o", "json"]));
    assert_eq!((code, out.as_str()), (Some(0), "[]\n"));
    std::fs::write(own.join("guard.json"), "{").unwrap();
    let (code, _, err) = run(&mut hactl(&["ps", "--run-dir", path]));
    assert!(code == Some(1) && err.contains("guard.json"), "{err}");
}

/// Runs `hactl` on a blocking thread, because the fake servers run in this process.
pub async fn run_against(endpoint: impl ToString, args: &str) -> (Option<i32>, String, String) {
    let endpoint = endpoint.to_string();
    let args: Vec<String> = args.split(' ').map(str::to_owned).collect();
    let task = tokio::task::spawn_blocking(move || {
        let args: Vec<&str> = args.iter().map(String::as_str).collect();
        run(hactl(&args).env("HACTL_ENDPOINTS", endpoint))
    });
    task.await.unwrap()
}

#[tokio::test]
async fn exit_codes_reflect_the_outcome() {
    let leader = FakeServer::new(FakeNode::leader()).await;
    let follower = FakeServer::new(FakeNode::follower_of(Some(leader.address))).await;
    let cases = [
        ("status", 0, "cluster main: primary a, timeline 3, lease renewed 0.2 s ago"),
        ("status -c nope", 1, "rule: cluster.exists"),
        ("status -c NOPE", 2, "rule: request.valid"),
        ("explain", 0, "a is primary on timeline 3"),
        ("history -n 2", 0, "a is accepting writes"),
        ("dsn", 0, "postgresql://10.0.0.1:5432,10.0.0.2:5432,10.0.0.3:5432/postgres?"),
        ("switchover --dry-run --to b", 0, "b would be promoted"),
        ("switchover --dry-run --to a", 1, "rule switchover.target-is-standby"),
        ("switchover --yes --to a", 1, "rule: switchover.target-is-standby"),
        ("switchover --yes --to A", 2, "rule: request.valid"),
        ("failover --yes", 1, "rule: failover.primary-gone"),
        // The switchover starts, but nothing completes it.
        ("switchover --yes --to b --timeout 2s", 4, "hactl operation wait 1"),
        ("switchover --yes --to b", 1, "rule: operation.one-at-a-time"),
    ];
    for (args, code, part) in cases {
        let (got, out, err) = run_against(follower.address, args).await;
        assert_eq!(got, Some(code), "{args}: {out}{err}");
        assert!(out.contains(part) || err.contains(part), "{args}: {out}{err}");
    }
    assert_eq!(leader.fake.cluster().next_operation, 2, "the operation was started once");
}

#[tokio::test]
async fn patronictl_spellings_work() {
    let leader = FakeServer::new(FakeNode::leader()).await;
    let cases = [
        ("list", 0, "cluster main: primary a"),
        ("list main --extended", 0, "FENCING"),
        ("status main -c nope", 0, "cluster main: primary a"),
        ("status nope", 1, "rule: cluster.exists"),
        ("topology main", 0, "+ b"),
        ("history main", 0, "EVENT"),
        ("events main --since 15m", 0, ""),
        ("show-config main", 0, "# cluster main, revision"),
        (
            "edit-config main -p work_mem=64MB --no-validate --dry-run",
            0,
            "+ parameters.work_mem = ",
        ),
        ("edit-config main -s postgresql.use_pg_rewind=true --force", 2, "is a Patroni option"),
        ("restart main b --dry-run", 0, "b would be restarted"),
        ("restart main --force", 1, "hactl restart main --rolling"),
        ("restart b --rolling --force", 2, "--rolling restarts all members"),
        ("reinit main b --dry-run", 0, "b would be re-cloned"),
        ("switchover main --leader a --candidate b --dry-run", 0, "b would be promoted"),
        ("switchover main --leader c --candidate b --force", 1, "is a, not c"),
        ("failover main --leader c --force", 1, "is a, not c"),
        ("pause main --force", 0, "cluster main is paused"),
        ("resume main", 0, "cluster main is resumed"),
        (
            "switchover main --primary a --candidate b --scheduled now --force --no-wait",
            0,
            "started",
        ),
    ];
    for (args, code, part) in cases {
        let (got, out, err) = run_against(leader.address, args).await;
        assert_eq!(got, Some(code), "{args}: {out}{err}");
        assert!(out.contains(part) || err.contains(part), "{args}: {out}{err}");
    }
}

#[tokio::test]
async fn status_starts_with_the_primary_and_ends_with_the_raft_leader() {
    let leader = FakeServer::new(FakeNode::leader()).await;
    let (_, out, err) = run_against(leader.address, "status").await;
    assert!(out.starts_with("cluster main: primary a"), "{out}{err}");
    assert!(out.lines().last().unwrap().contains(": Raft leader n1,"), "{out}");
    assert_eq!(out.matches("leader").count(), 1, "{out}");
}

#[tokio::test]
async fn committed_state_is_shown_without_a_leader() {
    let lone = FakeServer::new(FakeNode::follower_of(None)).await;
    let (code, out, err) = run_against(lone.address, "status --timeout 5s").await;
    assert_eq!(code, Some(3), "{err}");
    assert!(out.contains("primary a, timeline 3") && err.contains("no Raft leader"), "{out}{err}");
    let (code, _, err) = run_against(lone.address, "switchover -c main --yes --timeout 2s").await;
    assert!(code == Some(3) && err.contains("timed out waiting for a Raft leader"), "{err}");
}

/// The majority is lost, and the remaining node still names its old leader.
#[tokio::test]
async fn commands_fail_fast_without_a_majority() {
    let lone =
        FakeServer::new(FakeNode::follower_of(Some(closed_endpoint().parse().unwrap()))).await;
    let address = lone.address;
    let cases = [("status", 3), ("explain", 3), ("doctor", 2), ("node list", 3), ("history", 0)];
    join_all(cases.map(|(command, code)| async move {
        // A command that waited for the whole timeout would hang the test.
        let (got, out, err) = run_against(address, &format!("{command} --timeout 60m")).await;
        assert_eq!(got, Some(code), "{command}: {out}{err}");
        for dead in ["leader n1", "reports n1"] {
            assert!(!out.contains(dead), "{command}: {out}");
        }
    }))
    .await;
}

#[tokio::test]
async fn switchover_waits_for_completion() {
    let leader = FakeServer::new(FakeNode::leader()).await;
    let fake = leader.fake.clone();
    let mut view = quorate_api::NodeSource::watch_view(fake.as_ref());
    let ending = tokio::spawn(async move {
        let started = view.wait_for(|v| v.state.clusters.values().any(|c| c.operation.is_some()));
        drop(started.await.unwrap());
        fake.update_cluster(|cluster| {
            let operation = cluster.operation.take().unwrap();
            let at = WallMillis(operation.at.0 + 412);
            let outcome = OperationOutcome::Done { primary: member("b") };
            cluster.finished.push_back(FinishedOperation { operation, outcome, at });
        });
    });
    let (code, out, err) = run_against(leader.address, "switchover --yes --to b").await;
    ending.await.unwrap();
    assert_eq!((code, out.as_str()), (Some(0), "done: b is primary, after 412 ms\n"), "{err}");
}

#[tokio::test]
async fn json_and_yaml_output_parse() {
    let leader = FakeServer::new(FakeNode::leader()).await;
    let (code, out, err) = run_against(leader.address, "status -o json").await;
    let status: serde_json::Value = serde_json::from_str(&out).unwrap();
    assert_eq!((code, err.as_str()), (Some(0), ""));
    let cluster = &status["clusters"][0];
    assert_eq!((&cluster["primary"], &cluster["phase"]), (&"a".into(), &"running".into()));
    assert_eq!(cluster["members"][1]["role"], "standby");
    assert_eq!(cluster["system_id"], "7300000000000000001");
    let (_, out, _) = run_against(leader.address, "status -o yaml").await;
    let same: serde_json::Value = serde_yaml_ng::from_str(&out).unwrap();
    assert_eq!(same["clusters"], status["clusters"]);
    let (code, out, _) = run_against(leader.address, "switchover --yes --to a -o json").await;
    assert_eq!((code, out.as_str()), (Some(1), ""));
}

const COMMAND_REFERENCE_HEADER: &str = "\
# Command reference

<!-- Generated from the programs. To update: QUORATE_UPDATE_DOCS=1 cargo test --test it command_reference -->

[hactl](#hactl) manages clusters from any host. [hanode](#hanode) is the daemon that runs on each node.
";

#[test]
fn command_reference_is_up_to_date() {
    let dir = tempfile::tempdir().unwrap();
    let mut expected = COMMAND_REFERENCE_HEADER.to_owned();
    for (name, program) in
        [("hactl", env!("CARGO_BIN_EXE_hactl")), ("hanode", env!("CARGO_BIN_EXE_hanode"))]
    {
        let (code, _, err) = run(Command::new(program).env_clear().arg("manual").arg(dir.path()));
        assert_eq!(code, Some(0), "{err}");
        expected.push('\n');
        expected +=
            &std::fs::read_to_string(dir.path().join(format!("markdown/{name}.md"))).unwrap();
    }
    let page = concat!(env!("CARGO_MANIFEST_DIR"), "/docs/reference/commands.md");
    if std::env::var_os("QUORATE_UPDATE_DOCS").is_some_and(|value| value == "1") {
        std::fs::write(page, &expected).unwrap();
    }
    let is_current = std::fs::read_to_string(page).unwrap() == expected;
    assert!(is_current, "{page} is out of date: run this test with QUORATE_UPDATE_DOCS=1");
}

/// Checks that every `hanode` command line in the manual parses. The equivalent test for `hactl` is
/// in the CLI module.
#[test]
fn every_hanode_command_in_the_manual_parses() {
    let docs = std::path::Path::new(env!("CARGO_MANIFEST_DIR")).join("docs");
    let mut command_lines = std::collections::BTreeSet::new();
    for entry in [docs.join("reference"), docs].iter().flat_map(|dir| dir.read_dir().unwrap()) {
        let path = entry.unwrap().path();
        // The generated page has synopses, not command lines.
        if path.ends_with("commands.md") {
            continue;
        }
        // Skip images and directories.
        let Ok(text) = std::fs::read_to_string(path) else { continue };
        for (i, part) in text.split("```").enumerate() {
            let code: Vec<&str> = match i % 2 {
                0 => part.split('`').skip(1).step_by(2).collect(),
                _ if part.starts_with("sh\n") => part.lines().collect(),
                _ => Vec::new(),
            };
            let commands = code.into_iter().filter_map(|c| c.trim().strip_prefix("hanode "));
            // A comment or the next command of a list ends the command.
            let commands = commands.map(|c| c.split(['#', '&']).next().unwrap_or(c));
            command_lines.extend(commands.map(|c| c.trim().to_owned()));
        }
    }
    assert!(command_lines.len() >= 5, "{command_lines:?}");
    for line in command_lines {
        // With `--help`, required arguments may be missing and nothing is executed.
        let mut command = Command::new(env!("CARGO_BIN_EXE_hanode"));
        let (code, _, err) = run(command.args(line.split_whitespace()).arg("--help"));
        assert_eq!(code, Some(0), "hanode {line}: {err}");
    }
}
