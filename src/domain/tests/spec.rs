//! Tests of spec changes: compare-and-set, immutable options, rollback, and changes of the
//! synchronous mode.

use super::plan_modes::Scenario;
use crate::fixture::{Bench, TestLeader, any, m, report, rules, without_seq};
use crate::spec::{REVISIONS_MAX, RefusedSpec};
use crate::state::command::{Change, Rejection};
use crate::state::event::EventKind;
use crate::state::observation::MemberCondition;
use crate::state::{ClusterSpec, SynchronousMode};

fn bench() -> Bench {
    Bench::active("a b c", 1)
}

fn update(bench: &Bench, change: impl FnOnce(&mut ClusterSpec)) -> Change {
    let mut spec = bench.state().spec.clone();
    change(&mut spec);
    let expect_revision = bench.state().spec_revision;
    Change::UpdateSpec { expect_revision, spec, by: "test".to_owned() }
}

fn set(bench: &mut Bench, name: &str, value: &str) {
    let change = update(bench, |s| _ = s.parameters.insert(name.into(), value.into()));
    bench.ok(change);
}

#[test]
fn update_requires_the_current_revision() {
    let mut bench = bench();
    assert_eq!(bench.state().spec_revision, 1);
    let stale = update(&bench, |s| s.write_quorum = 2);
    set(&mut bench, "work_mem", "8MB");
    assert_eq!(bench.state().spec_revision, 2);
    assert_eq!(bench.state().spec_history.len(), 2, "the first revision is kept too");
    let refusal = bench.rejected(stale);
    assert_eq!(refusal, Rejection::StaleRevision { expected: 1, actual: 2 });
    assert_eq!(refusal.rule().name, "spec.current");
    let last = bench.state().history.back().unwrap();
    let EventKind::SpecChanged { revision: 2, by, changes, more: 0 } = &last.kind else {
        panic!("{last:?}")
    };
    assert_eq!((by.as_str(), changes[0].key.as_str()), ("test", "parameters.work_mem"));
    // An identical spec is not a change.
    let same = update(&bench, |_| {});
    assert_eq!(bench.run(same), crate::CommandReply::Nothing);
}

#[test]
fn fixed_options_and_invalid_quorums_are_rejected() {
    let mut bench = bench();
    let members = update(&bench, |s| s.bootstrap_members.push(m("d")));
    assert_eq!(bench.rejected(members).rule().name, "spec.fixed");
    let floor = update(&bench, |s| s.write_quorum_min = 2);
    assert_eq!(bench.rejected(floor).rule().name, "spec.valid");
    let too_many = update(&bench, |s| s.write_quorum = 3);
    assert_eq!(bench.rejected(too_many).rule().name, "spec.valid");
}

#[test]
fn revision_history_is_bounded() {
    let mut bench = bench();
    for n in 0..30 {
        set(&mut bench, "work_mem", &format!("{}MB", n + 1));
    }
    let history = &bench.state().spec_history;
    assert_eq!(history.len(), REVISIONS_MAX);
    assert_eq!(history.back().unwrap().revision, 31);
    assert_eq!(history.back().unwrap().spec, bench.state().spec);
}

#[test]
fn rollback_reverts_only_postgresql_settings() {
    let mut bench = bench();
    set(&mut bench, "work_mem", "8MB");
    set(&mut bench, "shared_buffers", "4TB");
    let quorum = update(&bench, |s| s.write_quorum = 2);
    bench.ok(quorum);
    let mut leader = TestLeader::new();
    let mut refusing = report("a", MemberCondition::Unknown);
    let refused = refused(4, 2);
    refusing.settings.refused = Some(refused.clone());
    for name in ["b", "c"] {
        leader.receive(name, report(name, MemberCondition::Unknown));
    }
    leader.receive("a", refusing.clone());
    leader.renewed(2);
    let plan = leader.plan(&bench);
    assert!(rules(&plan).contains(&"spec.refused"), "{:?}", plan.findings);
    let Some(change @ Change::RollBackSpec { to: 2, .. }) = plan.proposal else {
        panic!("{:?}", plan.proposal)
    };
    bench.ok(change.clone());
    let state = bench.state();
    assert_eq!(state.spec_revision, 5);
    assert_eq!(state.spec.parameters.get("shared_buffers"), None);
    assert_eq!(state.spec.parameters.get("work_mem").unwrap(), "8MB");
    assert_eq!(state.spec.write_quorum, 2, "a rollback keeps control plane options");
    let kind = &state.history.back().unwrap().kind;
    assert!(matches!(kind, EventKind::SpecRolledBack { refused: 4, to: 2, revision: 5, .. }));
    // A rejection of the older revision is ignored, and a late proposal is refused.
    leader.receive("a", refusing.clone());
    let plan = leader.plan(&bench);
    assert!(!matches!(plan.proposal, Some(Change::RollBackSpec { .. })));
    assert_eq!(bench.rejected(change.clone()).rule().name, "spec.current");
    // A rollback is never rolled back.
    refusing.settings.refused = Some(RefusedSpec { revision: 5, last_good: 3, ..refused.clone() });
    leader.receive("a", refusing.clone());
    let plan = leader.plan(&bench);
    assert!(rules(&plan).contains(&"spec.refused"));
    assert!(!matches!(plan.proposal, Some(Change::RollBackSpec { .. })));
    let Change::RollBackSpec { member, setting, why, .. } = change else { panic!() };
    let again = Change::RollBackSpec { expect_revision: 5, to: 3, member, setting, why };
    assert_eq!(bench.rejected(again).rule().name, "spec.valid");
    // There is no rollback to a revision that is not retained.
    set(&mut bench, "work_mem", "9MB");
    refusing.settings.refused = Some(RefusedSpec { revision: 6, last_good: 0, ..refused });
    leader.receive("a", refusing);
    let plan = leader.plan(&bench);
    assert!(rules(&plan).contains(&"spec.refused"));
    assert!(!matches!(plan.proposal, Some(Change::RollBackSpec { .. })));
}

fn refused(revision: u64, last_good: u64) -> RefusedSpec {
    RefusedSpec {
        revision,
        last_good,
        setting: "shared_buffers".into(),
        why: "could not map anonymous shared memory".into(),
    }
}

#[test]
fn rollback_needs_a_majority_of_members() {
    let mut bench = bench();
    for value in ["8MB", "9MB", "10MB"] {
        set(&mut bench, "work_mem", value);
    }
    let mut leader = TestLeader::new();
    let refusing = |name: &str, last_good| {
        let mut report = report(name, MemberCondition::Down);
        report.settings.refused = Some(refused(4, last_good));
        report
    };
    for name in ["a", "b"] {
        leader.receive(name, report(name, MemberCondition::Unknown));
    }
    leader.receive("c", refusing("c", 1));
    leader.renewed(2);
    let plan = leader.plan(&bench);
    assert!(rules(&plan).contains(&"spec.refused"), "{:?}", plan.findings);
    assert!(!matches!(plan.proposal, Some(Change::RollBackSpec { .. })), "{:?}", plan.proposal);
    leader.receive("b", refusing("b", 3));
    let plan = leader.plan(&bench);
    let to_newest = matches!(plan.proposal, Some(Change::RollBackSpec { to: 3, .. }));
    assert!(to_newest, "{:?}", plan.proposal);
}

// Synchronous mode changes

const ALL: &[(&str, u64)] = &[("b", 0), ("c", 0)];

impl Scenario {
    /// Changes the spec and plans until the cluster is stable. Asserts that both synchronous
    /// configurations were in effect at some point.
    fn change_to(&mut self, change: impl FnOnce(&mut ClusterSpec)) {
        let update = update(&self.bench, change);
        self.bench.ok(update);
        let mut joint = false;
        for _ in 0..20 {
            self.step(ALL);
            joint |= self.bench.state().syncs.len() == 2;
        }
        assert!(joint, "the change skipped the joint configuration");
        assert_eq!(self.bench.state().syncs.len(), 1);
    }
}

fn stable_scenario(change: impl FnOnce(&mut ClusterSpec)) -> Scenario {
    let mut scenario = Scenario::new("a b c", change);
    scenario.steps(10, ALL);
    scenario
}

#[test]
fn quorum_becomes_priority_and_back_by_joint_changes() {
    let mut scenario = stable_scenario(|_| {});
    assert_eq!(scenario.setting(), "ANY 1 (\"b\", \"c\")");
    scenario.change_to(|s| s.synchronous = SynchronousMode::Priority);
    assert_eq!(scenario.setting(), "FIRST 1 (\"b\", \"c\")");
    scenario.change_to(|s| s.synchronous = SynchronousMode::Quorum);
    assert_eq!(scenario.setting(), "ANY 1 (\"b\", \"c\")");
}

#[test]
fn the_write_quorum_grows_and_shrinks_by_joint_changes() {
    let mut scenario = stable_scenario(|_| {});
    scenario.change_to(|s| s.write_quorum = 2);
    assert_eq!(scenario.setting(), "ANY 2 (\"b\", \"c\")");
    scenario.change_to(|s| s.write_quorum = 1);
    assert_eq!(scenario.setting(), "ANY 1 (\"b\", \"c\")");
}

#[test]
fn asynchronous_commits_become_synchronous_and_back() {
    let mut scenario = stable_scenario(|s| {
        (s.synchronous, s.write_quorum, s.write_quorum_min) = (SynchronousMode::Async, 0, 0);
    });
    assert_eq!(without_seq(&scenario.bench.state().syncs), [any(2, 0, "")]);
    scenario.change_to(|s| {
        (s.synchronous, s.write_quorum, s.write_quorum_min) = (SynchronousMode::Quorum, 1, 1);
    });
    assert_eq!(scenario.setting(), "ANY 1 (\"b\", \"c\")");
    scenario.change_to(|s| {
        (s.synchronous, s.write_quorum, s.write_quorum_min) = (SynchronousMode::Async, 0, 0);
    });
    assert_eq!(scenario.setting(), "");
}

#[test]
fn durability_of_the_previous_spec_is_preserved() {
    // The spec is now asynchronous and allows loss, but the configuration in effect is still
    // synchronous, so its read quorum is required.
    let mut scenario = stable_scenario(|s| s.write_quorum = 1);
    let change = update(&scenario.bench, |s| {
        (s.synchronous, s.write_quorum, s.write_quorum_min) = (SynchronousMode::Async, 0, 0);
        s.max_lag_bytes = Some(1 << 30);
    });
    scenario.bench.ok(change);
    scenario.lose_primary(&[("b", 0)]);
    let plan = scenario.leader.plan(&scenario.bench);
    assert_eq!(plan.proposal, None, "{:?}", plan.findings);
    assert!(rules(&plan).contains(&"takeover.read-quorum"), "{:?}", rules(&plan));
}
