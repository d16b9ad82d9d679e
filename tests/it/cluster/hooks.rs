//! Tests of operator hooks, of following events across node failures, and of `hactl doctor`.

use std::fs::{File, Permissions};
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::time::Duration;

use quorate_harness::{
    CLUSTER, Cluster, HEAL_TIMEOUT, Node, Options, Proc, hactl_bin, poll_until, until,
};
use quorate_testkit::child::ChildGuard;
use serde_json::Value;

/// One hook script for all members, which logs its invocations.
struct TestHooks {
    dir: tempfile::TempDir,
}

impl TestHooks {
    fn new() -> TestHooks {
        let dir = tempfile::Builder::new()
            .prefix("quo-hooks-")
            .tempdir_in("/tmp")
            .expect("create a temporary directory");
        let hooks = TestHooks { dir };
        let mode = |path: &Path, mode| {
            std::fs::set_permissions(path, Permissions::from_mode(mode)).expect("chmod");
        };
        mode(hooks.dir.path(), 0o755);
        for (name, bits) in [("log", 0o777), ("wish", 0o755)] {
            std::fs::create_dir(hooks.path(name)).expect("mkdir");
            mode(&hooks.path(name), bits);
        }
        let text = format!(
            r#"#!/bin/sh
echo "$QUORATE_HOOK $3 $4" >> {dir}/log/$2
case "$QUORATE_HOOK $3" in
before_promotion*)
    test ! -e {dir}/wish/refuse.$2 || exit 3 ;;
after_bootstrap*)
    exec {psql} -qAt "$3" -c "CREATE TABLE hooked AS SELECT '$2' AS by" ;;
"on_role_change primary")
    if test -e {dir}/wish/sleep.$2; then echo $$ > {dir}/log/sleeper; exec sleep 1000; fi ;;
esac
"#,
            dir = hooks.dir.path().display(),
            psql = quorate_harness::postgres_program("psql").display()
        );
        std::fs::write(hooks.program(), text).expect("write the hook script");
        mode(&hooks.program(), 0o755);
        hooks
    }

    fn path(&self, name: &str) -> PathBuf {
        self.dir.path().join(name)
    }

    fn program(&self) -> PathBuf {
        self.path("hook")
    }

    fn options(&self) -> Options {
        let program = self.program();
        let program = program.display();
        let member = vec![
            "[member.hooks]".to_owned(),
            format!("on_role_change = \"{program}\""),
            format!("before_promotion = \"{program}\""),
            "before_promotion_required = true".to_owned(),
            "before_promotion_timeout_ms = 10000".to_owned(),
            format!("after_bootstrap = \"{program}\""),
            "timeout_ms = 20000".to_owned(),
        ];
        Options { member, ..Options::default() }
    }

    /// Creates a flag file that changes the script's behavior.
    fn set_flag(&self, name: &str) {
        std::fs::write(self.path("wish").join(name), "").expect("create the flag file");
    }

    fn clear_flag(&self, name: &str) {
        std::fs::remove_file(self.path("wish").join(name)).expect("remove the flag file");
    }

    /// Returns the logged hook invocations of a member.
    fn invocations(&self, member: &str) -> Vec<String> {
        let text = std::fs::read_to_string(self.path("log").join(member)).unwrap_or_default();
        text.lines().map(|l| l.trim().to_owned()).collect()
    }

    /// Waits until the hook script sleeps, and returns its process.
    async fn sleeper(&self) -> Proc {
        let file = self.path("log").join("sleeper");
        let sleeper = poll_until("the hook sleeps", HEAL_TIMEOUT, || {
            let text = std::fs::read_to_string(&file).ok()?;
            Proc::find(text.trim().parse().ok()?)
        });
        let sleeper = sleeper.await;
        std::fs::remove_file(&file).expect("remove the PID file");
        sleeper
    }

    async fn wait_for_invocation(&self, node: &Node, wanted: &str) {
        let what = format!(
            "the hook of {} is called with {wanted:?} (earlier calls: {:?})",
            node.member,
            self.invocations(&node.member)
        );
        let is_invoked =
            || self.invocations(&node.member).iter().any(|l| l == wanted).then_some(());
        poll_until(&what, HEAL_TIMEOUT, is_invoked).await;
    }
}

/// A running `hactl events --follow`, killed on drop.
struct EventFollower {
    _child: ChildGuard,
    out: PathBuf,
}

impl EventFollower {
    fn start(cluster: &Cluster, dir: &Path) -> EventFollower {
        let endpoints: Vec<String> = cluster.nodes.iter().map(Node::api).collect();
        let (out, err) = (dir.join("events"), dir.join("events.err"));
        let child = ChildGuard::start(
            Command::new(hactl_bin())
                .args(["events", "--follow", "-o", "json"])
                .env("HACTL_ENDPOINTS", endpoints.join(","))
                .env("XDG_CONFIG_HOME", "/nonexistent")
                .stdin(Stdio::null())
                .stdout(File::create(&out).expect("create an output file"))
                .stderr(File::create(&err).expect("create an output file")),
        );
        EventFollower { _child: child, out }
    }

    /// Returns the events printed so far, one JSON object per line.
    fn events(&self) -> Vec<Value> {
        let text = std::fs::read_to_string(&self.out).expect("read the output of hactl");
        let whole = text.lines().filter(|_| !text.is_empty());
        whole.filter_map(|line| serde_json::from_str(line).ok()).collect()
    }
}

/// Returns the member and text of each notice with this code in the history.
async fn notices(cluster: &Cluster, code: &str) -> Vec<(String, String)> {
    let noticed = cluster.history().await.into_iter().map(|e| e["kind"]["noticed"].clone());
    let text = |v: &Value| v.as_str().unwrap_or_default().to_owned();
    let ours = noticed.filter(|n| n["code"] == code);
    ours.map(|n| (text(&n["member"]), text(&n["text"]))).collect()
}

#[tokio::test(flavor = "multi_thread")]
async fn hooks_run_and_events_and_doctor_report_them() {
    let hooks = TestHooks::new();
    let options = hooks.options();
    let cluster = Cluster::start("hooks", &options).await;
    let cluster = &cluster;
    let before = cluster.wait_healthy().await;
    let first = cluster.primary().await;

    eprintln!("-- after_bootstrap runs once, with a working connection string");
    until("the hook has created its table", HEAL_TIMEOUT, || async {
        let conn = cluster.superuser(first.index).await;
        let by = conn.rows("SELECT by FROM hooked").await.ok()?;
        (format!("{by:?}").contains(&first.member)).then_some(())
    })
    .await;
    let bootstraps =
        |m: &Node| hooks.invocations(&m.member).iter().filter(|l| l.starts_with("after_b")).count();
    let runs: usize = cluster.nodes.iter().map(bootstraps).sum();
    assert_eq!(runs, 1);
    hooks.wait_for_invocation(first, &format!("on_role_change primary {}", before.epoch())).await;
    for standby in cluster.standbys().await {
        hooks
            .wait_for_invocation(standby, &format!("on_role_change standby {}", before.epoch()))
            .await;
    }

    eprintln!("-- hactl doctor finds no problems");
    until("hactl doctor finds no problems", HEAL_TIMEOUT, || async {
        let output = cluster.hactl(&["doctor", "-o", "json"]).await;
        eprintln!("{}", output.stdout);
        let report = output.json()?;
        let is_clean = report["findings"].as_array()?.is_empty();
        let is_complete = report["unheard"].as_str()?.is_empty();
        (output.code == 0 && is_clean && is_complete).then_some(())
    })
    .await;
    let follower = EventFollower::start(cluster, hooks.dir.path());

    eprintln!("-- switchover: both members' hooks run, and the history names the requester");
    let second = cluster.standbys().await[0];
    let output = cluster.switchover(&second.member).await;
    assert_eq!(output.code, 0, "{output:?}");
    let epoch = cluster.wait_healthy().await.epoch();
    hooks.wait_for_invocation(second, &format!("before_promotion {epoch}")).await;
    hooks.wait_for_invocation(second, &format!("on_role_change primary {epoch}")).await;
    hooks.wait_for_invocation(first, &format!("on_role_change stopped {}", before.epoch())).await;
    hooks.wait_for_invocation(first, &format!("on_role_change standby {epoch}")).await;
    let steps = cluster.hactl(&["events", CLUSTER, "--kind", "granted", "-o", "json"]).await;
    let steps = steps.json().expect("JSON");
    let granted =
        steps["events"].as_array().and_then(|e| e.last()).expect("a granted event").clone();
    assert_eq!((&granted["operation"], &granted["cluster"]), (&1.into(), &CLUSTER.into()));
    assert!(granted["requested_by"].as_str().is_some_and(|by| !by.is_empty()), "{granted}");

    eprintln!("-- a required hook that fails lets another member be promoted");
    let third = cluster.standbys().await.into_iter().find(|n| n.member != first.member);
    let third = third.expect("a third member");
    hooks.set_flag(&format!("refuse.{}", third.member));
    let output = cluster.switchover(&third.member).await;
    assert_ne!(output.code, 0, "{output:?}");
    let after = cluster.wait_for_new_epoch(epoch).await;
    assert_ne!(after.primary().as_deref(), Some(third.member.as_str()));
    until("the history records the hook's failure", HEAL_TIMEOUT, || async {
        let failed = notices(cluster, "hook-failed").await;
        failed.iter().any(|(m, t)| *m == third.member && t.contains("exit status: 3")).then_some(())
    })
    .await;
    hooks.clear_flag(&format!("refuse.{}", third.member));
    cluster.wait_healthy().await;

    eprintln!("-- a hanging hook does not delay fencing");
    // The flag names the member, so that a late hook of the previous primary does not sleep.
    hooks.set_flag(&format!("sleep.{}", third.member));
    let output = cluster.switchover(&third.member).await;
    assert_eq!(output.code, 0, "{output:?}");
    let epoch = cluster.wait_healthy().await.epoch();
    let sleeper = hooks.sleeper().await;
    let end = third.tree().watch_exit();
    for node in cluster.nodes.iter().filter(|n| n.index != third.index) {
        node.kill_daemon().await;
    }
    end.exit_time().await;
    assert!(sleeper.is_alive(), "fencing must not wait for the hook");
    until("hactl doctor reports that there is no leader", HEAL_TIMEOUT, || async {
        let output = cluster.hactl(&["doctor", "--timeout", "3s", "-o", "json"]).await;
        let checks = output.json()?["findings"][0]["check"].clone();
        (output.code == 2 && checks == "control-plane.leader").then_some(())
    })
    .await;
    poll_until("the hook is killed at its timeout", HEAL_TIMEOUT, || {
        (!sleeper.is_alive()).then_some(())
    })
    .await;
    hooks.clear_flag(&format!("sleep.{}", third.member));
    hooks.wait_for_invocation(third, &format!("on_role_change fenced {epoch}")).await;
    for node in cluster.nodes.iter().filter(|n| n.index != third.index) {
        node.start();
    }
    cluster.wait_healthy().await;
    until("the history records the hook's timeout", HEAL_TIMEOUT, || async {
        let failed = notices(cluster, "hook-failed").await;
        failed.iter().any(|(m, t)| *m == third.member && t.contains("20000 ms")).then_some(())
    })
    .await;

    eprintln!("-- a hanging hook does not delay the daemon's shutdown, and is killed with it");
    let last = cluster.standbys().await[0];
    hooks.set_flag(&format!("sleep.{}", last.member));
    let output = cluster.switchover(&last.member).await;
    assert_eq!(output.code, 0, "{output:?}");
    let sleeper = hooks.sleeper().await;
    last.daemon().signal(libc::SIGTERM);
    // Shorter than the hook's timeout.
    let status = last.wait_for_exit(Duration::from_secs(12)).await;
    assert!(status.success(), "{status:?}");
    poll_until("the hook has exited", HEAL_TIMEOUT, || (!sleeper.is_alive()).then_some(())).await;
    hooks.clear_flag(&format!("sleep.{}", last.member));
    last.start();
    cluster.wait_healthy().await;

    eprintln!("-- hactl events --follow printed every event exactly once");
    let newest = cluster.history().await.last().expect("an event")["id"].as_u64();
    poll_until("hactl has printed the newest event", HEAL_TIMEOUT, || {
        let ids = follower.events().iter().map(|e| e["id"].as_u64()).max().flatten();
        (ids >= newest).then_some(())
    })
    .await;
    let ids: Vec<u64> = follower.events().iter().filter_map(|e| e["id"].as_u64()).collect();
    let all: Vec<u64> = (1..=*ids.last().expect("an event")).collect();
    assert_eq!(ids, all);
}
