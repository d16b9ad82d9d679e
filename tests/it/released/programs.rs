//! Compatibility tests for what scripts rely on: commands, options, exit codes and machine-readable
//! output.
//!
//! If `QUORATE_RELEASED_BIN` is set, as by `scripts/upgrade-test.sh`, the released `hactl` runs
//! instead of the current one. That verifies the fixtures, and that the old client understands
//! current servers.

#![allow(clippy::disallowed_methods)] // it runs processes beside servers

use std::collections::{BTreeMap, BTreeSet};
use std::path::PathBuf;
use std::process::{Command, Output, Stdio};

use serde_json::Value;

use super::{FIRST, Release, json, read, since};
use crate::fake_node::{FakeNode, FakeServer};

fn program(name: &str) -> Command {
    let current = match name {
        "hactl" => env!("CARGO_BIN_EXE_hactl"),
        _ => env!("CARGO_BIN_EXE_hanode"),
    };
    let released =
        std::env::var_os("QUORATE_RELEASED_BIN").map(|bin| PathBuf::from(bin).join(name));
    let mut command = Command::new(released.unwrap_or_else(|| current.into()));
    command.stdin(Stdio::null()).env_clear().env("XDG_CONFIG_HOME", "/nonexistent");
    command
}

/// Runs `hactl` on a blocking thread, because the fake servers run in this process.
async fn hactl(endpoint: &str, arguments: &str) -> Output {
    let mut command = program("hactl");
    command.args(arguments.split_whitespace()).env("HACTL_ENDPOINTS", endpoint);
    tokio::task::spawn_blocking(move || command.output().expect("hactl")).await.unwrap()
}

/// Every JSON key of the released output still exists, with a value of the same type.
#[tokio::test]
async fn json_output_keeps_its_shape() {
    let leader = FakeServer::new(FakeNode::leader()).await;
    let outputs: BTreeMap<String, Value> = serde_json::from_str(&read("hactl.json")).unwrap();
    assert!(outputs.len() >= 5);
    for (arguments, then) in outputs {
        let run = hactl(&leader.address.to_string(), &format!("{arguments} -o json")).await;
        let now = json(&String::from_utf8_lossy(&run.stdout));
        assert_eq!(shape_difference(&then, &now, &arguments), None);
    }
}

/// Returns the first path at which `now` lacks a key of `then` or has another type. Arrays are
/// compared by their first elements.
fn shape_difference(then: &Value, now: &Value, at: &str) -> Option<String> {
    match (then, now) {
        (Value::Object(then), Value::Object(now)) => then.iter().find_map(|(key, then)| {
            let at = format!("{at}.{key}");
            now.get(key).map_or_else(|| Some(at.clone()), |now| shape_difference(then, now, &at))
        }),
        (Value::Array(then), Value::Array(now)) => match (then.first(), now.first()) {
            (Some(then), Some(now)) => shape_difference(then, now, &format!("{at}[0]")),
            (Some(_), None) => Some(format!("{at} is empty")),
            (None, _) => None,
        },
        (Value::Null, _) | (_, Value::Null) => None,
        _ => {
            let same = std::mem::discriminant(then) == std::mem::discriminant(now);
            (!same).then(|| format!("{at}: {then} is {now} now"))
        }
    }
}

/// Each line of the file has an exit code, the target and the command. The lines run in order.
#[tokio::test]
async fn every_exit_code_is_kept() {
    let leader = FakeServer::new(FakeNode::leader()).await;
    let leaderless = FakeServer::new(FakeNode::follower_of(None)).await;
    let nobody = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap().local_addr().unwrap();
    let mut codes = BTreeSet::new();
    for line in read("exit-codes.txt").lines().filter(|line| !line.starts_with('#')) {
        let mut words = line.splitn(3, ' ');
        let mut word = || words.next().unwrap_or_else(|| panic!("{line}"));
        let (code, target, command) = (word().parse::<i32>().unwrap(), word(), word());
        let run = match target {
            "leader" => hactl(&leader.address.to_string(), command).await,
            "alone" => hactl(&leaderless.address.to_string(), command).await,
            "nobody" => hactl(&nobody.to_string(), command).await,
            "hanode" => program("hanode").args(command.split(' ')).output().expect("hanode"),
            other => panic!("{other}: {line}"),
        };
        let stderr = String::from_utf8_lossy(&run.stderr);
        assert_eq!(run.status.code(), Some(code), "{line}: {stderr}");
        codes.insert(code);
    }
    assert_eq!(codes, (0..=4).collect());
}

#[tokio::test]
async fn both_hactl_toml_options_are_accepted() {
    let leader = FakeServer::new(FakeNode::leader()).await;
    let home = tempfile::tempdir().unwrap();
    let file = home.path().join("quorate/hactl.toml");
    std::fs::create_dir(home.path().join("quorate")).unwrap();
    std::fs::write(file, format!("endpoints = ['{}']\ncluster = 'nope'\n", leader.address))
        .unwrap();
    let mut command = program("hactl");
    command.arg("explain").env("XDG_CONFIG_HOME", home.path());
    let run = tokio::task::spawn_blocking(move || command.output().expect("hactl")).await.unwrap();
    let stderr = String::from_utf8_lossy(&run.stderr);
    assert!(stderr.contains("cluster.exists") && stderr.contains("nope"), "{stderr}");
}

/// Returns the options of every command, parsed from the program's bash completions.
fn options(name: &str) -> BTreeMap<String, BTreeSet<String>> {
    let temp_dir = tempfile::tempdir().unwrap();
    let written =
        program(name).arg("manual").arg(temp_dir.path()).status().expect("run the program");
    assert!(written.success());
    let text = std::fs::read_to_string(temp_dir.path().join(format!("bash/{name}.bash"))).unwrap();
    let mut found: BTreeMap<String, BTreeSet<String>> = BTreeMap::new();
    let mut command = String::new();
    for line in text.lines().map(str::trim) {
        if let Some(label) = line.strip_suffix(')').filter(|l| l.starts_with(name)) {
            command = label.replace("__subcmd__", " ").replace("__", "-");
        } else if let Some(all) = line.strip_prefix("opts=\"").and_then(|l| l.strip_suffix('"')) {
            let all = all.split_whitespace().filter(|option| !option.contains(['<', '[', '.']));
            found.entry(command.clone()).or_default().extend(all.map(str::to_owned));
        }
    }
    found
}

#[test]
fn commands_and_options_are_only_added() {
    let now = BTreeMap::from(["hactl", "hanode"].map(|name| (name, options(name))));
    let mut files = since(FIRST, "options.txt");
    if let Some(programs) = std::env::var_os("QUORATE_RELEASED_BIN") {
        let later = since(Release::of(programs.as_ref()).dir, "options.txt").len() - 1;
        files.truncate(files.len() - later);
    }
    let then: String = files.iter().map(|file| read(file)).collect();
    assert!(then.lines().count() > 40);
    for line in then.lines() {
        let (command, all) = line.split_once(':').unwrap_or_else(|| panic!("{line}"));
        let program = command.split(' ').next().unwrap();
        let known = now[program].get(command).unwrap_or_else(|| panic!("{command} was removed"));
        let gone: Vec<&str> = all.split_whitespace().filter(|o| !known.contains(*o)).collect();
        assert_eq!(gone, [""; 0], "{command} no longer accepts these options");
    }
}
