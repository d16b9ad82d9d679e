//! Tests of reading any node's logs remotely with `hactl logs` and `hactl report`.

use std::collections::BTreeMap;
use std::io::{BufRead as _, BufReader};
use std::path::{Path, PathBuf};
use std::process::Stdio;

use quorate_harness::{Cluster, Options, STEP_TIMEOUT, poll_until, until};
use serde_json::Value;

fn texts(lines: &Value) -> Vec<&str> {
    let lines = lines["lines"].as_array().expect("lines");
    lines.iter().map(|line| line["text"].as_str().expect("the text of a log line")).collect()
}

#[tokio::test(flavor = "multi_thread")]
async fn logs_are_readable_through_any_node() {
    // Make PostgreSQL log possible secrets and user statements.
    let parameters = ["archive_command = \"test of-the-archive\"", "log_statement = \"all\""];
    let parameters = parameters.map(str::to_owned).to_vec();
    let options = Options { prepared: false, parameters, ..Options::default() };
    let cluster = Cluster::start("logs_are_read_from_anywhere", &options).await;
    let cluster = &cluster;
    let primary = cluster.primary().await;
    let standby = &cluster.standbys().await[0].member.clone();
    let conn = cluster.superuser(primary.index).await;
    let raise_log = |text: &str| format!("DO $$BEGIN RAISE LOG '%', '{text}'; END$$");

    eprintln!("-- every node returns a member's server log and daemon log");
    conn.must(&raise_log("the first of them")).await;
    poll_until("the logging collector has written the line", STEP_TIMEOUT, || {
        primary.postgres_log().contains("LOG:  the first of them").then_some(())
    })
    .await;
    for node in &cluster.nodes {
        let one = [("HACTL_ENDPOINTS", node.api())];
        let one = one.each_ref().map(|(key, value)| (*key, value.as_str()));
        let output =
            cluster.hactl_with(&["logs", &primary.member, "-n", "999", "-o", "json"], &one).await;
        let lines = output.json().unwrap_or_else(|| panic!("{output:?}"));
        let texts = texts(&lines);
        assert!(texts.iter().any(|text| text.contains("the first of them")), "{texts:?}");
        assert!(texts.iter().any(|text| text.contains("hanode is running")), "{texts:?}");
        let times = lines["lines"].as_array().unwrap().iter().map(|l| l["at_unix_ms"].as_u64());
        let times: Vec<u64> = times.map(|at| at.expect("the timestamp of a log line")).collect();
        assert!(times.is_sorted() && times[0] > 0, "{times:?}");
    }
    let last = cluster.hactl(&["logs", &primary.member, "--only", "postgres", "-n", "1"]).await;
    assert!(last.code == 0 && last.stdout.lines().count() == 1, "{last:?}");
    let all = cluster.hactl(&["logs", "--only", "hanode", "--since", "1h"]).await;
    for node in &cluster.nodes {
        assert!(all.stdout.contains(&format!("{} hanode", node.name)), "{all:?}");
    }

    eprintln!("-- hactl logs -f continues across a daemon restart");
    let mut command = cluster.hactl_command(&["logs", &primary.member, "-f", "-n", "1"]);
    let mut follower = quorate_testkit::ChildGuard::start(command.stdout(Stdio::piped()));
    let (send, receive) = std::sync::mpsc::channel();
    let out = BufReader::new(follower.stdout.take().expect("piped"));
    std::thread::spawn(move || out.lines().map_while(Result::ok).try_for_each(|l| send.send(l)));
    let mut shown = vec![
        poll_until("hactl logs -f prints a line", STEP_TIMEOUT, || receive.try_recv().ok()).await,
    ];
    for text in ["while it is followed", "after the daemon"] {
        if text == "after the daemon" {
            primary.terminate_daemon().await;
            primary.start();
            cluster.wait_healthy().await;
        }
        conn.must(&raise_log(text)).await;
        poll_until(text, STEP_TIMEOUT, || {
            shown.extend(receive.try_iter());
            shown.iter().any(|line| line.contains(text)).then_some(())
        })
        .await;
    }
    drop(follower);
    let once = shown.iter().filter(|line| line.contains("LOG:  while it is followed")).count();
    assert_eq!(once, 1, "{shown:#?}");

    let own = cluster.hactl(&["logs", &primary.member, "--only", "hanode", "-n", "5000"]).await;
    assert_eq!(own.stdout.matches("hanode is running").count(), 2, "both runs: {own:?}");

    let key = cluster.add_token("vera", "viewer").await;
    conn.must("CREATE ROLE app PASSWORD 'of-the-app'").await;
    conn.must("DO $$BEGIN PERFORM 'what a user has typed'; END$$").await;
    conn.must(&raise_log(&format!("authorization: Bearer {key}"))).await;
    let switched = cluster.switchover(standby).await;
    assert_eq!(switched.code, 0, "{switched:?}");
    cluster.wait_healthy().await;

    eprintln!("-- an unreachable node is reported, and the other nodes' logs are shown");
    let standby = &cluster.standbys().await[0].member.clone();
    let down = cluster.node_of(standby);
    down.kill_everything().await;
    until("hactl logs shows the reachable nodes", STEP_TIMEOUT, || async {
        let rest = cluster.hactl(&["logs", "--timeout", "5s"]).await;
        let named = rest.stderr.contains(&format!("{}: ", down.name));
        (rest.code == 0 && named && rest.stdout.contains("hanode")).then_some(())
    })
    .await;
    let none = cluster.hactl(&["logs", standby]).await;
    assert!(none.code != 0 && none.stderr.contains(&down.name), "{none:?}");

    eprintln!("-- hactl report covers all reachable nodes and contains no secret");
    let (dir, file) = (cluster.dir().join("report"), cluster.dir().join("report.tar.gz"));
    let written = cluster.hactl(&["report", file.to_str().unwrap(), "-o", "json"]).await;
    assert_eq!(written.code, 0, "{written:?}");
    let missing = written.json().expect("JSON")["missing"].to_string();
    assert!(missing.contains(&down.name), "{missing}");
    std::fs::create_dir(&dir).expect("mkdir");
    let mut tar = std::process::Command::new("tar");
    let unpacked = tar.arg("-xzf").arg(&file).arg("-C").arg(&dir).args(["--strip-components", "1"]);
    assert!(unpacked.status().expect("tar").success());
    let files = files(&dir);
    let text = |name: &str| {
        files.get(name).unwrap_or_else(|| panic!("{name} is not among {:?}", files.keys()))
    };
    assert!(text("README.txt").contains(&format!("logs of {}", down.name)));
    let timeline = text("timeline.txt");
    for part in [": switchover, requested by", "  promotion  ", "hanode", "action=Promote"] {
        assert!(timeline.contains(part), "{part}:\n{timeline}");
    }
    let current_primary = cluster.primary().await;
    assert!(
        text(&format!("nodes/{}/main.{}.log", current_primary.name, current_primary.member))
            .contains("ready to accept")
    );
    assert!(text("nodes.txt").contains(" free"), "{}", text("nodes.txt"));
    assert!(text("clusters/main/specification.json").contains("log_statement"));
    for name in [
        "status.txt",
        "doctor.txt",
        "nodes.json",
        "clusters/main/history.txt",
        "clusters/main/explain.txt",
    ] {
        assert!(!text(name).is_empty());
    }
    let mut secrets = super::bootstrap::secrets(cluster.dir());
    secrets.extend([key, "of-the-app".to_owned(), "of-the-archive".to_owned()]);
    secrets.push("what a user has typed".to_owned());
    secrets.extend(cluster.nodes.iter().flat_map(|node| passwords(&node.state_dir())));
    assert!(secrets.len() > 10, "{}", secrets.len());
    for (name, text) in &files {
        for secret in &secrets {
            assert!(!text.contains(secret), "{secret:?} in {name}");
        }
    }
    let again = cluster.hactl(&["report", file.to_str().unwrap()]).await;
    assert!(again.code == 2 && again.stderr.contains("exists"), "{again:?}");
    down.start();
    cluster.wait_healthy().await;
}

/// Returns the replication and other internal passwords, from files of the form
/// `host:port:database:user:password`.
fn passwords(dir: &Path) -> Vec<String> {
    let own = |path: &PathBuf| !path.components().any(|part| part.as_os_str() == "main");
    let files = super::bootstrap::files(dir).into_iter().filter(own);
    let texts = files.filter_map(|path| std::fs::read_to_string(path).ok());
    let password_of = |line: &str| {
        Some(line.split(':').nth(4)?.to_owned()).filter(|_| line.contains(":quorate_"))
    };
    texts.flat_map(|text| text.lines().filter_map(password_of).collect::<Vec<_>>()).collect()
}

/// Returns the contents of all files below a directory, by relative path.
fn files(dir: &Path) -> BTreeMap<String, String> {
    let (mut found, mut pending) = (BTreeMap::new(), vec![dir.to_owned()]);
    while let Some(path) = pending.pop() {
        if path.is_dir() {
            pending.extend(
                std::fs::read_dir(&path).expect("read the directory").map(|e| e.unwrap().path()),
            );
            continue;
        }
        let name = path.strip_prefix(dir).unwrap().display().to_string();
        found.insert(name, std::fs::read_to_string(&path).expect("text"));
    }
    found
}
