//! Tests that `hactl` waits out refusals that end without an operator's action, and no others.

#![allow(clippy::disallowed_methods)] // tests run on tokio, over real sockets

use std::sync::Arc;

use quorate_domain::rule::Rule;
use quorate_domain::state::feature_level::FeatureLevel;
use quorate_domain::state::observation::{MemberCondition, MemberReport, Observations};
use quorate_harness::{STEP_TIMEOUT, poll_until};

use crate::fake_node::{FakeNode, FakeServer, main_cluster, member};
use crate::hactl::run_against;

fn update_reports(node: &FakeNode, change: impl FnOnce(&mut Observations)) {
    node.update_view(|view| {
        let mut cluster = view.clusters.get(&main_cluster()).unwrap().clone();
        change(&mut cluster.observations);
        view.clusters = Arc::new([(main_cluster(), cluster)].into_iter().collect());
    });
}

/// Sets whether the standbys have caught up since they were cloned.
fn set_caught_up(node: &FakeNode, counts: bool) {
    update_reports(node, |observations| {
        for name in ["b", "c"].map(member) {
            let received = observations.members.remove(&name).unwrap();
            let mut report = MemberReport::clone(&received.report);
            let MemberCondition::Standby(view) = &mut report.condition else { unreachable!() };
            view.counts = counts;
            observations.record(name, report, received.at);
        }
    });
}

fn requests(node: &FakeNode) -> u64 {
    *node.barriers.lock().unwrap()
}

/// Runs a command, and calls `recover` once it has been refused several times.
async fn run_until(
    leader: &FakeServer,
    command: &str,
    recover: impl FnOnce(),
) -> (Option<i32>, String, String) {
    let recovery = async {
        let is_repeated = || (requests(&leader.fake) >= 6).then_some(());
        poll_until("hactl repeats its request", STEP_TIMEOUT, is_repeated).await;
        recover();
        std::future::pending().await
    };
    tokio::select! {
        result = run_against(leader.address, command) => result,
        never = recovery => never,
    }
}

async fn succeeds_after(leader: &FakeServer, command: &str, recover: impl FnOnce()) {
    let (code, out, err) = run_until(leader, command, recover).await;
    assert_eq!(code, Some(0), "{command}: {out}{err}");
    assert_eq!(err.matches("waiting up to").count(), 1, "{command}: {err}");
}

#[tokio::test]
async fn switchover_waits_for_a_standby_that_is_catching_up() {
    for (arguments, started) in
        [("--to b --yes --no-wait", 1), ("--yes --no-wait", 1), ("--to b --dry-run", 0)]
    {
        let leader = FakeServer::new(FakeNode::leader()).await;
        set_caught_up(&leader.fake, false);
        let command = format!("switchover main {arguments}");
        succeeds_after(&leader, &command, || set_caught_up(&leader.fake, true)).await;
        assert_eq!(leader.fake.cluster().next_operation, 1 + started, "{command}");
    }
}

#[tokio::test]
async fn a_waiting_switchover_does_not_demote_a_newer_primary() {
    let leader = FakeServer::new(FakeNode::leader()).await;
    set_caught_up(&leader.fake, false);
    let fail_over = || {
        leader.fake.update_cluster(|cluster| cluster.epoch = cluster.epoch.next());
        set_caught_up(&leader.fake, true);
    };
    let (code, _, err) = run_until(&leader, "switchover main --yes --no-wait", fail_over).await;
    assert!(code == Some(1) && err.contains("epoch.current"), "{code:?}: {err}");
    assert_eq!(leader.fake.cluster().operation, None);
}

#[tokio::test]
async fn a_change_waits_for_the_feature_level_of_a_new_control_plane() {
    let leader = FakeServer::new(FakeNode::leader()).await;
    let set_level =
        |level| leader.fake.update_view(|view| Arc::make_mut(&mut view.state).level = level);
    set_level(FeatureLevel::FIRST);
    let command = "config set -c main early_failover=true --yes --no-wait";
    succeeds_after(&leader, command, || set_level(FeatureLevel::KNOWN)).await;
    assert_eq!(leader.fake.cluster().spec_revision, 2);
}

#[tokio::test]
async fn requiring_encryption_waits_for_the_settings_of_a_starting_server() {
    let leader = FakeServer::new(FakeNode::leader()).await;
    let report = |revision, encrypts| {
        update_reports(&leader.fake, |observations| {
            for received in observations.members.values_mut() {
                let settings = &mut Arc::make_mut(&mut received.report).settings;
                (settings.revision, settings.encrypts) = (revision, encrypts);
            }
        });
    };
    leader.fake.update_view(|view| Arc::make_mut(&mut view.state).level = FeatureLevel::KNOWN);
    let command = "config set -c main encryption_required=true --yes --no-wait";
    report(1, false);
    let (code, _, err) = run_against(leader.address, command).await;
    assert!(code == Some(2) && err.contains("does not accept TLS"), "{code:?}: {err}");

    report(0, false);
    *leader.fake.barriers.lock().unwrap() = 0;
    succeeds_after(&leader, command, || report(1, true)).await;
}

#[tokio::test]
async fn a_permanent_reason_ends_the_command_at_once() {
    let leader = FakeServer::new(FakeNode::leader()).await;
    set_caught_up(&leader.fake, false);
    leader.fake.update_cluster(|cluster| {
        cluster.members.get_mut(&member("b")).unwrap().tags.nofailover = true;
    });
    let (code, out, _) = run_against(leader.address, "switchover main --to b --dry-run").await;
    assert!(code == Some(1) && out.contains("switchover.target-tag"), "{out}");
    assert_eq!(requests(&leader.fake), 2, "the status and one dry run");
}

/// The leader waits for the target's report for longer than its share of the client's timeout.
#[tokio::test]
async fn a_lost_target_is_refused_however_many_endpoints_there_are() {
    let leader = FakeServer::new(FakeNode::leader()).await;
    update_reports(&leader.fake, |observations| {
        observations.members.remove(&member("b"));
        observations.last_streaming.clear();
    });
    let (mut endpoints, mut followers) = (leader.address.to_string(), Vec::new());
    for _ in 0..4 {
        let follower = FakeServer::new(FakeNode::follower_of(Some(leader.address))).await;
        endpoints.push_str(&format!(",{}", follower.address));
        followers.push(follower);
    }
    let (code, _, err) = run_against(endpoints, "switchover main --to b --yes").await;
    assert!(code == Some(1) && err.contains("switchover.target-reports"), "{code:?}: {err}");
    assert_eq!(leader.fake.cluster().operation, None);
}

#[test]
fn transient_rules_exist() {
    for name in quorate::client::TRANSIENT_RULES {
        assert!(Rule::ALL.iter().any(|rule| rule.name == *name), "{name}");
    }
}
