//! Tests of drained nodes, and of the handover before a node shuts down.

use std::collections::{BTreeMap, BTreeSet};

use quorate_types::{Epoch, NodeName, WallMillis};

use crate::fixture::{
    Bench, TestLeader, cluster, m, names, primary, register, report, rules, sealed, sealed_report,
    standby, tagged,
};
use crate::plan::tests::{ended_report, grantee, healthy_cluster, report_healthy};
use crate::plan::{DrainStatus, check_drain, check_switchover};
use crate::state::command::{Change, CommandReply};
use crate::state::feature_level::FeatureLevel;
use crate::state::nodes::{NodesAction, NodesCommand};
use crate::state::observation::{MemberCondition, MemberReport, SealedState};
use crate::state::{OperationOutcome, drain};

fn node(member: &str) -> NodeName {
    NodeName::new(format!("node-{member}")).unwrap()
}

/// Builds a healthy cluster whose nodes are all controllers, with the witness `node-w`.
fn healthy(list: &str, w: u32) -> (Bench, TestLeader) {
    let (mut bench, mut leader) = healthy_cluster(list, w);
    (bench.control.level, leader.observed.level) = (FeatureLevel::THIRD, FeatureLevel::FIRST);
    let all = (1..).zip(list.split_whitespace().chain(["w"]));
    let all: BTreeMap<_, _> =
        all.map(|(id, n)| (id, (node(n).to_string(), n.to_owned()))).collect();
    let voters: BTreeSet<_> = all.keys().copied().collect();
    bench.control.nodes.apply_membership(&[voters], &all);
    (bench, leader)
}

/// Applies a node command, and returns "applied", "nothing" or the rule that refused it.
fn act(bench: &mut Bench, act: NodesAction) -> &'static str {
    let before = bench.control.clone();
    let command = NodesCommand { nodes_at: bench.wall, by: "ann".to_owned(), act };
    let outcome = match drain::apply(&mut bench.control, &command) {
        CommandReply::Applied { .. } => return "applied",
        CommandReply::Nothing => "nothing",
        CommandReply::Rejected(rejection) => rejection.rule().name,
    };
    assert_eq!(bench.control, before, "{outcome} changed the state");
    outcome
}

fn drain(bench: &mut Bench, member: &str) -> &'static str {
    act(bench, NodesAction::Drain { name: node(member) })
}

fn undrain(bench: &mut Bench, member: &str) -> &'static str {
    act(bench, NodesAction::Undrain { name: node(member) })
}

fn status<'a>(bench: &'a Bench, leader: &'a TestLeader) -> DrainStatus<'a> {
    let (state, observed) = (bench.state(), &leader.observed);
    DrainStatus { state, observed, now: leader.now, wall: bench.wall }
}

fn shutting_down(mut report: MemberReport, ms: u64) -> MemberReport {
    report.service.shutdown_ms = Some(ms);
    report
}

fn switchover(target: &str, by: &str) -> Change {
    Change::StartSwitchover {
        expect_epoch: Epoch(2),
        target: m(target),
        by: by.to_owned(),
        requires_slots: false,
    }
}

#[test]
fn drain_is_idempotent_and_survives_serialization() {
    let (mut bench, _) = healthy("a b c", 1);
    let untouched = serde_json::to_string(&bench.control).unwrap();
    assert!(!untouched.contains("drained"), "older versions must read the same bytes");
    assert_eq!([drain(&mut bench, "b"), drain(&mut bench, "b")], ["applied", "nothing"]);
    bench.control = serde_json::from_str(&serde_json::to_string(&bench.control).unwrap()).unwrap();
    assert!(bench.state().is_drained(&m("b")) && !bench.state().is_drained(&m("c")));
    assert_eq!([undrain(&mut bench, "b"), undrain(&mut bench, "b")], ["applied", "nothing"]);
    assert!(!bench.state().is_drained(&m("b")));
    let events = bench.control.nodes.history.iter().map(|event| event.kind.to_string());
    assert_eq!(events.collect::<Vec<_>>(), ["was drained by ann", "was undrained by ann"]);
}

#[test]
fn apply_refuses_drains_that_leave_no_candidate() {
    let (mut bench, _) = healthy("a b c", 1);
    assert_eq!([drain(&mut bench, "x"), undrain(&mut bench, "x")], ["node.exists"; 2]);
    bench.control.level = FeatureLevel::SECOND;
    assert_eq!(drain(&mut bench, "b"), "operation.version");
    bench.control.level = FeatureLevel::THIRD;
    bench.ok(Change::Pause { until: None, by: "ann".to_owned() });
    assert_eq!([drain(&mut bench, "a"), drain(&mut bench, "b")], ["cluster.paused", "applied"]);
    bench.ok(Change::Resume { over: None, by: "ann".to_owned() });
    // Each of two concurrent drains would pass alone.
    assert_eq!(
        [drain(&mut bench, "a"), drain(&mut bench, "c")],
        ["applied", "drain.last-candidate"]
    );

    let (mut bench, _) = healthy("a b", 1);
    bench.ok(tagged("b"));
    assert_eq!(
        [drain(&mut bench, "a"), drain(&mut bench, "b")],
        ["drain.last-candidate", "applied"]
    );
    bench.control.nodes.members.retain(|_, voter| voter.name != "node-a");
    assert_eq!(drain(&mut bench, "w"), "drain.last-controller");
}

#[test]
fn drain_covers_new_members_and_ends_with_the_node() {
    let (mut bench, _) = healthy("a b", 1);
    assert_eq!(drain(&mut bench, "w"), "applied");
    let mut removed = bench.clone();
    assert_eq!(act(&mut removed, NodesAction::Remove { id: 3 }), "applied");
    assert!(!removed.control.is_node_drained("node-w"));
    bench.ok(register("d", "node-w", None));
    assert!(bench.state().is_drained(&m("d")));
}

#[test]
fn primary_moves_to_a_node_that_is_not_drained() {
    let (mut bench, mut leader) = healthy("a b c", 1);
    drain(&mut bench, "b");
    assert_eq!(leader.plan(&bench).proposal, None);
    let manual = check_switchover(bench.state(), &leader.observed, Some(&m("b")), leader.now);
    assert_eq!(manual.unwrap_err()[0].rule().name, "switchover.target-drained");
    assert_eq!(bench.rejected(switchover("b", "ann")).rule().name, "switchover.target-drained");
    assert_eq!(check_drain(&cluster(), status(&bench, &leader), &node("a")), Ok(()));
    drain(&mut bench, "a");
    let expected = switchover("c", "quorate (drain of node node-a)");
    assert_eq!(leader.plan(&bench).proposal, Some(expected.clone()));

    // A failed switchover is repeated after 10 s, then after 20 s.
    for (operation, backoff_ms) in [(1, 10_000), (2, 20_000)] {
        bench.ok(expected.clone());
        let outcome = OperationOutcome::Failed { why: "no".to_owned() };
        bench.ok(Change::FinishOperation { operation, outcome });
        bench.wall = WallMillis(bench.wall.0 + backoff_ms - 1);
        let plan = leader.plan(&bench);
        assert_eq!((rules(&plan), plan.proposal), (vec!["drain.target"], None));
        bench.wall = WallMillis(bench.wall.0 + 1);
        assert_eq!(leader.plan(&bench).proposal, Some(expected.clone()));
    }
}

#[test]
fn drain_is_refused_with_the_reason_of_each_standby() {
    let (mut bench, mut leader) = healthy("a b c", 1);
    drain(&mut bench, "b");
    leader.receive("a", primary("a", 2, "b", Some(&bench.state().syncs)));
    let refusal = check_drain(&cluster(), status(&bench, &leader), &node("a")).unwrap_err();
    let text = refusal.to_string();
    assert!(
        text.contains("node-b, which is drained") && text.contains("c is not streaming"),
        "{text}"
    );
}

#[test]
fn failover_uses_a_drained_members_wal_but_promotes_it_last() {
    let failover = |w: u32, seals: &[(&str, u64)]| {
        let (mut bench, mut leader) = healthy("a b c", w);
        drain(&mut bench, "b");
        leader.receive("a", ended_report("a", 2, true));
        let close = leader.plan(&bench).proposal.unwrap();
        bench.ok(close);
        leader.observed.level = FeatureLevel::THIRD;
        leader.receive("c", report("c", MemberCondition::Down));
        for (name, lsn) in seals {
            leader.receive(
                name,
                sealed_report(&SealedState {
                    lineage: bench.state().lineage.clone(),
                    ..sealed(name, 3, 2, *lsn)
                }),
            );
        }
        let proposal = leader.plan(&bench).proposal;
        proposal.iter().for_each(|change| bench.ok(change.clone()));
        proposal
    };
    assert_eq!(grantee(failover(1, &[("b", 500), ("c", 500)])), "c");
    assert_eq!(failover(1, &[("c", 500)]), None, "b may have the only copy of a commit");
    let ahead = failover(1, &[("b", 900), ("c", 500)]);
    assert!(matches!(&ahead, Some(Change::CatchUp(order)) if order.member == m("c")), "{ahead:?}");
    assert_eq!(grantee(failover(2, &[("b", 500)])), "b");
}

#[test]
fn shutdown_waits_for_a_switchover_only_if_one_is_possible() {
    let (mut bench, mut leader) = healthy("a b c", 1);
    let syncs = bench.state().syncs.clone();
    let stopping = |ms| shutting_down(primary("a", 2, "b c", Some(&syncs)), ms);
    leader.receive("a", stopping(100)).receive("b", shutting_down(standby("b", 2, 500), 100));
    assert_eq!(leader.plan(&bench).proposal, None, "c may be about to shut down too");
    assert!(status(&bench, &leader).shutdown_wait(&m("a")).is_some());
    assert_eq!(status(&bench, &leader).shutdown_wait(&m("b")), None);

    leader.receive("a", stopping(600));
    let mut all = leader.clone();
    all.receive("c", shutting_down(standby("c", 2, 500), 100));
    assert_eq!(all.plan(&bench).proposal, None);
    for name in names("a b c") {
        let status = status(&bench, &all);
        assert!(status.shutdown_wait(&name).is_none() && !status.can_move_reads(&name), "{name}");
    }
    let mut paused = bench.clone();
    paused.ok(Change::Pause { until: None, by: "ann".to_owned() });
    assert_eq!(status(&paused, &leader).shutdown_wait(&m("a")), None);

    let expected = switchover("c", "quorate (shutdown of node node-a)");
    assert_eq!(leader.plan(&bench).proposal, Some(expected.clone()));
    bench.ok(expected);
    assert!(status(&bench, &leader).shutdown_wait(&m("b")).is_some(), "c needs a standby");
}

#[test]
fn commits_stop_waiting_for_a_departing_standby() {
    let next_sync = |bench: &Bench, leader: &mut TestLeader| match leader.plan(bench).proposal {
        Some(Change::BeginSyncChange { to, .. }) => Some((to.w, to.members)),
        _ => None,
    };
    // Before a shutdown, but only if commits need the standby and may do without it.
    for (list, w, expected) in
        [("a b c", 2, Some((1, names("c")))), ("a b c", 1, None), ("a b", 1, None)]
    {
        let (bench, mut leader) = healthy(list, w);
        leader.receive("b", shutting_down(standby("b", 2, 500), 600));
        assert_eq!(status(&bench, &leader).shutdown_wait(&m("b")).is_some(), expected.is_some());
        assert_eq!(next_sync(&bench, &mut leader), expected, "{list}, W = {w}");
    }
    // A second after a drained one has stopped, instead of `shrink_after_ms`.
    let (mut bench, mut leader) = healthy("a b c", 2);
    leader.advance_ms(1100);
    report_healthy(&bench, &mut leader, "a c");
    leader.receive("b", report("b", MemberCondition::Down));
    assert_eq!(next_sync(&bench, &mut leader), None);
    drain(&mut bench, "b");
    assert_eq!(next_sync(&bench, &mut leader), Some((1, names("c"))));
}
