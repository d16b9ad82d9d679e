//! Tests of clusters in which tags let only some members commit as the primary.

use quorate_types::{Epoch, Tags};

use crate::fixture::{Bench, TestLeader, m, primary, retag, sealed, sealed_report, standby};
use crate::member::desired::{DesiredState, desired};
use crate::plan::tests::{ended_report, grantee, healthy_cluster, report_healthy};
use crate::plan::{check_failover, check_restart, check_restore, check_switchover};
use crate::state::command::Change;
use crate::state::feature_level::FeatureLevel;
use crate::state::observation::MemberCondition;
use crate::state::operation::{OperationStep, Restart};
use crate::state::{CloseReason, OperationOutcome};

type SetTag = fn(&mut Tags);

const NOSYNC: SetTag = |tags| tags.nosync = true;
const NOFAILOVER: SetTag = |tags| tags.nofailover = true;

/// Builds a healthy cluster with the primary `a`, whose members have got their tags in turn.
fn tagged_cluster(tags: &[(&str, SetTag)]) -> (Bench, TestLeader) {
    let (mut bench, mut leader) = healthy_cluster("a b c", 1);
    for (name, set) in tags {
        bench.ok(retag(name, *set));
        while let Some(change) = leader.plan(&bench).proposal {
            bench.ok(change);
            report_healthy(&bench, &mut leader, "a b c");
        }
    }
    (bench, leader)
}

#[test]
fn failover_waits_for_the_member_that_could_commit() {
    let tags: [SetTag; 2] = [NOSYNC, |tags| tags.replicatefrom = Some(m("a"))];
    for set in tags {
        let (mut bench, mut leader) = tagged_cluster(&[("c", set)]);
        leader.receive("a", ended_report("a", 2, true));
        bench.close(CloseReason::Crashed, true);
        leader.receive("b", sealed_report(&sealed("b", 3, 2, 500)));
        assert_eq!(leader.plan(&bench).proposal, None);
        leader.receive("c", sealed_report(&sealed("c", 3, 2, 500)));
        assert_eq!(grantee(leader.plan(&bench).proposal), "c");
    }
}

#[test]
fn member_that_could_not_commit_is_no_target() {
    let (bench, leader) = tagged_cluster(&[("a", NOSYNC), ("c", NOFAILOVER)]);
    let (state, observed, now) = (bench.state(), &leader.observed, leader.now);
    let restore = |name| check_restore(state, observed, &m(name), FeatureLevel::THIRD, now);
    let switchover = check_switchover(state, observed, Some(&m("b")), now).map(drop);
    let failover = check_failover(state, observed, None, Some(&m("b")), true, now);
    for result in [switchover, failover, restore("b")] {
        assert!(result.unwrap_err()[0].to_string().contains("write_quorum_min"));
    }
    assert_eq!(restore("a"), Ok(()));
}

#[test]
fn departing_primary_does_not_count_as_its_successors_standby() {
    let (bench, mut leader) = tagged_cluster(&[("c", NOSYNC)]);
    for (shutdown_ms, target) in [(None, "b"), (Some(600), "c")] {
        let mut report = primary("a", 2, "b c", Some(&bench.state().syncs));
        report.service.shutdown_ms = shutdown_ms;
        leader.receive("a", report);
        assert_eq!(
            check_switchover(bench.state(), &leader.observed, None, leader.now),
            Ok(m(target))
        );
    }
}

/// Starts a rolling restart of only the primary, and returns its first step.
fn restart_primary(bench: &mut Bench, leader: &mut TestLeader) -> Change {
    let guard = bench.state().open_tenure().unwrap().guard.clone();
    let (restart, by) = (Restart::Rolling { guards: [(m("a"), guard)].into() }, String::new());
    bench.ok(Change::StartRestart { expect_epoch: Epoch(2), restart, deadline_ms: 0, by });
    leader.plan(bench).proposal.unwrap()
}

#[test]
fn primary_without_a_possible_successor_restarts_in_place() {
    let (mut bench, mut leader) = tagged_cluster(&[("a", NOSYNC), ("c", NOFAILOVER)]);
    let Change::StepOperation { step, .. } = restart_primary(&mut bench, &mut leader) else {
        panic!()
    };
    assert_eq!(step, OperationStep::HandOver(m("a")));
}

#[test]
fn primary_that_could_not_be_promoted_again_is_not_restarted() {
    let (mut bench, mut leader) = tagged_cluster(&[("c", NOFAILOVER), ("b", NOFAILOVER)]);
    let checked =
        check_restart(bench.state(), &leader.observed, Some(&m("a")), false, true, leader.now);
    assert!(checked.unwrap_err()[0].to_string().contains("write_quorum_min"));
    assert!(matches!(
        restart_primary(&mut bench, &mut leader),
        Change::FinishOperation { outcome: OperationOutcome::Failed { .. }, .. }
    ));
}

#[test]
fn standby_cascades_only_once_commits_can_do_without_it() {
    let cases: [(SetTag, bool); 2] = [(|tags| tags.clonefrom = true, true), (NOFAILOVER, false)];
    for (set, cascades) in cases {
        let (bench, _) =
            tagged_cluster(&[("c", set), ("b", |tags| tags.replicatefrom = Some(m("c")))]);
        let DesiredState::Follow(duty) = desired(bench.state(), &m("b")) else { panic!() };
        assert_eq!(duty.upstream.is_some(), cascades);
    }
}

#[test]
fn forced_failover_keeps_the_minimum_write_quorum() {
    let (mut bench, mut leader) = tagged_cluster(&[("a", NOSYNC), ("c", NOFAILOVER)]);
    bench.close(CloseReason::Crashed, true);
    bench.force_failover(None);
    leader.plan(&bench);
    leader.advance_ms(10_000);
    let mut report = sealed_report(&sealed("b", 3, 2, 500));
    if let MemberCondition::Standby(view) = &mut report.condition {
        view.counts = false;
    }
    report.about.level = FeatureLevel::KNOWN;
    leader.observed.level = FeatureLevel::SECOND;
    leader.receive("b", report);
    let plan = leader.plan(&bench);
    assert_eq!(plan.proposal, None);
    assert_eq!(plan.findings.last().unwrap().rule().name, "sync.floor");
}

#[test]
fn primary_moves_to_its_only_standby_if_that_may_not_acknowledge() {
    for (set, moves) in [(NOSYNC, true), (NOFAILOVER, false)] {
        let (bench, mut leader) = tagged_cluster(&[("c", set)]);
        for (wait_ms, is_due) in [(5000, false), (6000, moves)] {
            leader.advance_ms(wait_ms);
            leader.renewed(2);
            leader.receive("a", primary("a", 2, "c", Some(&bench.state().syncs)));
            leader.receive("c", standby("c", 2, 500));
            let target = match leader.plan(&bench).proposal {
                Some(Change::StartSwitchover { target, .. }) => Some(target),
                _ => None,
            };
            assert_eq!(target, is_due.then(|| m("c")));
        }
    }
}
