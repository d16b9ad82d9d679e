//! Runs `hactl upgrade` against a fake node. The test proposes the planner's steps.

#![allow(clippy::disallowed_methods)] // tests run on tokio, over real sockets

use std::process::Stdio;
use std::sync::Arc;
use std::time::Duration;

use quorate_api::NodeSource as _;
use quorate_domain::member::upgrade::OldData;
use quorate_domain::state::OperationKind;
use quorate_domain::state::command::Change;
use quorate_domain::state::feature_level::FeatureLevel;
use quorate_domain::state::observation::MemberReport;
use quorate_domain::state::upgrade::{
    Assessment, CommittedUpgrade, Package, StopCheckpoint, UpgradeChange,
};
use quorate_domain::{Command, CommandReply};
use quorate_harness::STEP_TIMEOUT;
use quorate_types::{Epoch, Lsn, SystemId, WallMillis};
use tokio::io::{AsyncBufReadExt, BufReader};

use crate::fake_node::{FakeNode, FakeServer, main_cluster, member};
use crate::hactl::{hactl, run_against};

fn edit_report(fake: &FakeNode, name: &str, edit: impl FnOnce(&mut MemberReport)) {
    fake.update_view(|view| {
        let cluster = Arc::make_mut(&mut view.clusters).get_mut(&main_cluster()).unwrap();
        let received = cluster.observations.members.get_mut(&member(name)).unwrap();
        edit(Arc::make_mut(&mut received.report));
    });
}

async fn leader_running(version: &str) -> FakeServer {
    let fake = FakeNode::leader();
    for name in ["a", "b", "c"] {
        edit_report(&fake, name, |report| {
            (report.about.postgresql, report.about.level) = (version.into(), FeatureLevel::KNOWN);
        });
    }
    FakeServer::new(fake).await
}

/// Runs `hactl`, and checks its exit code and that it prints each of `parts`.
async fn expect(server: &FakeServer, args: &str, code: i32, parts: &[&str]) -> String {
    let (got, out, err) = run_against(server.address, args).await;
    assert_eq!(got, Some(code), "{args}: {out}{err}");
    for part in parts {
        assert!(out.contains(part) || err.contains(part), "{args}: no {part:?} in {out}{err}");
    }
    out
}

/// Waits for an upgrade operation, and ends its check with these obstacles.
async fn assess(fake: &FakeNode, obstacles: &[&str]) {
    let mut view = fake.watch_view();
    let started = async {
        loop {
            view.borrow_and_update();
            match fake.cluster().operation {
                Some(operation) => return operation.id,
                None => view.changed().await.unwrap(),
            }
        }
    };
    let assessment = Assessment {
        operation: tokio::time::timeout(STEP_TIMEOUT, started).await.expect("an operation"),
        from: 15,
        to: 18,
        obstacles: obstacles.iter().map(ToString::to_string).collect(),
        warnings: vec!["a consequence".to_owned()],
        pause_ms: 4200,
        ..Assessment::default()
    };
    let change = Change::Upgrade(UpgradeChange::Assess(assessment));
    let reply = fake.propose(Command { cluster: main_cluster(), at: fake.wall(), change }).await;
    assert!(matches!(reply, Ok(CommandReply::Applied { .. })), "{reply:?}");
}

#[tokio::test]
async fn checks_refusals_and_cancellation() {
    let server = leader_running("15.6").await;
    for (args, code, part) in [
        ("upgrade", 0, "runs PostgreSQL 15.6"),
        ("upgrade --to 18", 2, "add --yes"),
        ("upgrade --to 99 --check", 2, "cannot upgrade to PostgreSQL 99"),
        ("upgrade --to 15 --check", 2, "rule: upgrade.newer-version"),
        ("upgrade --to 18 --yes --keep-back a", 2, "rule: upgrade.keep-back"),
        ("upgrade --to 18 --check --set io_method", 2, "must be NAME=VALUE"),
        ("upgrade --to 18 --check --set jit=on --set JIT=off", 2, "is given twice"),
        ("upgrade --to 18 --check --set port=1", 2, "parameters.port"),
        ("upgrade --back --dry-run", 1, "rule upgrade.exists"),
        ("upgrade --finish --yes", 1, "rule: upgrade.exists"),
    ] {
        expect(&server, args, code, &[part]).await;
    }
    for args in ["upgrade --to 18 --check", "upgrade --to 18 --yes"] {
        let parts = ["  - first\n  - second", "2 obstacles; nothing was changed"];
        tokio::join!(expect(&server, args, 1, &parts), assess(&server.fake, &["first", "second"]));
    }
    let json = expect(&server, "upgrade --to 18 --check -o json", 0, &[]);
    let (json, ()) = tokio::join!(json, assess(&server.fake, &[]));
    let json: serde_json::Value = serde_json::from_str(&json).unwrap();
    assert_eq!(
        (&json["kind"], &json["check"]["pause_ms"]),
        (&"upgrade-check".into(), &4200.into())
    );
    expect(&server, "upgrade", 0, &["Last check (operation 3)", "about 4.2 s"]).await;

    let args = "upgrade --to 18 --yes --no-wait --max-pause 30s --accept-stale-data";
    expect(&server, args, 0, &["started", "`hactl upgrade` will show its warnings"]).await;
    assess(&server.fake, &[]).await;
    let kind = server.fake.cluster().operation.unwrap().kind;
    let OperationKind::Upgrade(upgrade) = kind else { panic!("{kind:?}") };
    assert_eq!(Duration::from_millis(upgrade.pause_limit_ms), Duration::from_secs(30));
    assert!(upgrade.request.options.accepts_stale_data);
    expect(&server, "status", 0, &["upgrade to PostgreSQL 18, running: waiting for a"]).await;
    expect(&server, "operation cancel 4", 0, &["canceled by"]).await;
    expect(&server, "history", 0, &["upgrade to PostgreSQL 18", "no obstacles"]).await;

    // This upgrade never reaches its commit.
    let mut command = tokio::process::Command::from(hactl(&["upgrade", "--to", "18", "--yes"]));
    command.args(["-o", "json"]);
    command.env("HACTL_ENDPOINTS", server.address.to_string()).stderr(Stdio::piped());
    let mut child = command.kill_on_drop(true).spawn().unwrap();
    assess(&server.fake, &[]).await;
    let mut notes = BufReader::new(child.stderr.take().unwrap()).lines();
    let warned = async {
        while !notes.next_line().await.unwrap().expect("a warning").contains("a consequence") {}
    };
    tokio::time::timeout(STEP_TIMEOUT, warned).await.expect("the warning precedes the commit");
}

/// Starts a leader whose cluster was upgraded with `c` kept back.
async fn upgraded_leader() -> FakeServer {
    let server = leader_running("18.1").await;
    let checkpoint = StopCheckpoint { system_id: SystemId(5), epoch: Epoch(1), lsn: Lsn(0x80) };
    server.fake.update_cluster(|state| {
        let (system_id, digest) = (state.system_id.unwrap(), "0".repeat(64));
        state.next_operation = 2;
        state.former_system_ids = vec![checkpoint.system_id];
        state.upgrade = Some(CommittedUpgrade {
            operation: 1,
            from: 15,
            to: 18,
            at: WallMillis(86_400_000),
            package: Package { checkpoint, system_id, start: Lsn(0x100), digest, bytes: 1 },
            keep_back: Some(member("c")),
            first_active: Some(Epoch(3)),
            finalized: Some(vec!["a remark".to_owned()]),
            finished: false,
            reverted_after: None,
            replaced_settings: [].into(),
            skipped_extensions: [].into(),
        });
    });
    edit_report(&server.fake, "c", |report| {
        report.old_data = Some(OldData::new(1, false));
    });
    server
}

#[tokio::test]
async fn reverting_states_the_loss_and_finishing_removes_the_way_back() {
    let server = upgraded_leader().await;
    let loss = ["WRITES SINCE 1970-01-02 00:00:00.000Z", "is on c", "Re-cloned members: a, b"];
    expect(&server, "upgrade", 0, &["from 15 to 18", "a remark", "c is kept back"]).await;
    expect(&server, "status", 0, &["kept back on 15"]).await;
    expect(&server, "upgrade --back", 2, &["add --yes"]).await;
    expect(&server, "upgrade --back --dry-run", 0, &loss).await;
    assert_eq!(server.fake.cluster().operation, None);
    expect(&server, "upgrade --back --yes --no-wait", 0, &loss).await;
    let kind = server.fake.cluster().operation.unwrap().kind;
    assert!(matches!(kind, OperationKind::RevertUpgrade(_)), "{kind:?}");

    let server = upgraded_leader().await;
    expect(&server, "upgrade --finish --yes", 0, &["c is now linked"]).await;
    expect(&server, "upgrade --finish --yes", 0, &["is finished"]).await;
    expect(&server, "upgrade --back --yes", 1, &["upgrade.way-back"]).await;
}
