//! Tests of readiness checks and their schedule, candidate ranking, catch-up, and automatic
//! restarts.

use std::collections::BTreeSet;

use quorate_types::disk_space::DiskSpace;
use quorate_types::{Epoch, Lsn};

use super::{CheckResult, NO_ANSWER, ReadinessCheck, ReadinessSchedule};
use crate::fixture::{
    Bench, TestLeader, activation, any, at_ms, grant, holder, m, primary, promotion, report, rules,
    sealed, sealed_report, standby,
};
use crate::plan::tests::{ended_report, grantee, healthy_cluster};
use crate::plan::{
    CATCH_UP_START_TIMEOUT, DATA_LOSS_DELAY, OperationProblem, check_restart, check_switchover,
};
use crate::protocol::catch_up;
use crate::protocol::lineage::Lineage;
use crate::state::alarm::{Alarm, AlarmCode};
use crate::state::cause::CauseKind;
use crate::state::command::Change;
use crate::state::feature_level::FeatureLevel;
use crate::state::observation::{MemberCondition, MemberReport, SealedState};
use crate::state::operation::Restart;
use crate::state::{CloseReason, SynchronousMode};

fn failing(mut report: MemberReport, check: &ReadinessCheck) -> MemberReport {
    report.alarms.push(Alarm::with_subject(AlarmCode::ReadinessCheck, check.subject(), "broken"));
    report
}

fn replaced(mut report: MemberReport) -> MemberReport {
    report.alarms.push(Alarm::new(AlarmCode::BinariesReplaced, "replaced"));
    report
}

fn full(mut report: MemberReport) -> MemberReport {
    let total_bytes = 1 << 40;
    report.disks.data =
        Some(DiskSpace { free_bytes: 0, total_bytes, inodes: None, wal_segment_bytes: None });
    report
}

/// Builds a test cluster with synchronous standbys `ANY 1 (b, c)` whose primary has crashed.
fn crashed() -> (Bench, TestLeader) {
    let (mut bench, mut leader) = healthy_cluster("a b c", 1);
    leader.observed.level = FeatureLevel::THIRD;
    leader.receive("a", ended_report("a", 2, true));
    bench.ok(leader.plan(&bench).proposal.unwrap());
    (bench, leader)
}

/// Builds the report of a member that has stopped streaming for a failover, with WAL of epoch 2 up
/// to `lsn`.
fn sealed_at(bench: &Bench, name: &str, lsn: u64) -> SealedState {
    let state = bench.state();
    SealedState { lineage: state.lineage.clone(), ..sealed(name, state.epoch.0 + 1, 2, lsn) }
}

fn report_sealed(bench: &Bench, leader: &mut TestLeader, b: u64, c: u64) {
    leader.receive("b", sealed_report(&sealed_at(bench, "b", b)));
    leader.receive("c", sealed_report(&sealed_at(bench, "c", c)));
}

/// Applies the planner's choice of the next primary, lets the promotion fail, and returns the name
/// of the chosen member.
fn fail_promotion(bench: &mut Bench, leader: &mut TestLeader) -> String {
    let change = leader.plan(bench).proposal;
    bench.ok(change.clone().unwrap());
    leader.plan(bench);
    bench.close(CloseReason::GivenUp, true);
    leader.advance_ms(100);
    leader.plan(bench);
    grantee(change)
}

#[test]
fn members_whose_promotions_fail_stay_in_read_quorum_and_rotate() {
    let (mut bench, mut leader) = crashed();
    for expected in ["b", "c", "b", "c"] {
        report_sealed(&bench, &mut leader, 500, 500);
        assert_eq!(fail_promotion(&mut bench, &mut leader), expected);
    }
}

#[test]
fn a_healthy_standby_catches_up_before_it_is_promoted() {
    let (mut bench, mut leader) = crashed();
    report_sealed(&bench, &mut leader, 900, 500);
    assert_eq!(fail_promotion(&mut bench, &mut leader), "b");
    report_sealed(&bench, &mut leader, 900, 500);

    let mut mixed = leader.clone();
    mixed.observed.level = FeatureLevel::SECOND;
    assert_eq!(
        grantee(mixed.plan(&bench).proposal),
        "b",
        "older nodes do not support the catch-up command"
    );

    bench.ok(leader.plan(&bench).proposal.unwrap());
    let duty = catch_up::duty(bench.state(), &sealed_at(&bench, "c", 500)).unwrap();
    assert_eq!((duty.primary, duty.epoch), (m("b"), Epoch(2)));
    assert_eq!(catch_up::duty(bench.state(), &sealed_at(&bench, "c", 900)), None);
    assert!(rules(&leader.plan(&bench)).contains(&"takeover.catch-up"));

    leader.advance_ms(CATCH_UP_START_TIMEOUT.as_millis() as u64);
    report_sealed(&bench, &mut leader, 900, 600);
    assert_eq!(
        grantee(leader.plan(&bench).proposal),
        "b",
        "the catch-up stalled, so b is promoted and no commit is lost"
    );
    leader.receive("c", report("c", MemberCondition::Starting));
    assert!(
        rules(&leader.plan(&bench)).contains(&"takeover.catch-up"),
        "the catch-up of c is still in progress"
    );

    report_sealed(&bench, &mut leader, 900, 900);
    assert_eq!(fail_promotion(&mut bench, &mut leader), "c");
    assert_eq!(bench.state().catch_up, None);
}

/// Fails over from `a`, where `b` has the most WAL and the `defect`, and no catch-up succeeds.
/// Returns the planner's decisions. A standby that `restarts` has no seal after its attempt.
fn failed_catch_ups(defect: fn(MemberReport) -> MemberReport, restarts: bool) -> Vec<String> {
    let (mut bench, mut leader) = healthy_cluster("a b c d e", 2);
    leader.observed.level = FeatureLevel::THIRD;
    leader.receive("a", ended_report("a", 2, true));
    bench.ok(leader.plan(&bench).proposal.unwrap());
    failover_decisions(bench, leader, defect, restarts)
}

/// Like [`failed_catch_ups`], for a cluster whose epoch is already closed.
fn failover_decisions(
    mut bench: Bench,
    mut leader: TestLeader,
    defect: fn(MemberReport) -> MemberReport,
    restarts: bool,
) -> Vec<String> {
    let mut decisions = Vec::new();
    while bench.state().epoch == Epoch(2) && decisions.len() < 10 {
        leader.receive("b", defect(sealed_report(&sealed_at(&bench, "b", 900))));
        leader.receive("c", sealed_report(&sealed_at(&bench, "c", 500)));
        leader.receive("d", sealed_report(&sealed_at(&bench, "d", 400)));
        leader.receive("e", defect(sealed_report(&sealed_at(&bench, "e", 900))));
        if let Some(order) = bench.state().catch_up.as_ref().filter(|_| restarts) {
            let name = order.member.as_str();
            leader.receive(name, report(name, MemberCondition::Down));
        }
        let Some(change) = leader.plan(&bench).proposal else { break };
        decisions.push(match &change {
            Change::CatchUp(order) => format!("{} catches up", order.member),
            _ => grantee(Some(change.clone())),
        });
        bench.ok(change);
        leader.plan(&bench);
        leader.advance_ms(CATCH_UP_START_TIMEOUT.as_millis() as u64);
    }
    decisions
}

#[test]
fn each_standby_gets_one_attempt_to_catch_up() {
    for restarts in [false, true] {
        assert_eq!(failed_catch_ups(replaced, restarts), ["c catches up", "d catches up", "b"]);
    }
}

#[test]
fn standbys_get_three_attempts_to_catch_up_from_a_full_disk() {
    assert_eq!(failed_catch_ups(full, true), ["c catches up", "d catches up"].repeat(3));
}

#[test]
fn standbys_get_three_attempts_to_catch_up_before_a_lossy_grant() {
    let mut bench = Bench::initial("a b c d e", SynchronousMode::Async, 1);
    bench.control.clusters.update_all(|c| c.spec.max_lag_bytes = Some(1000));
    bench.ok(grant(&bench, "a", vec![holder("a", 2, 1, 100, 1)], any(2, 0, "")));
    bench.ok(promotion(&bench, 200));
    bench.ok(activation(&bench));
    let mut leader = TestLeader::new();
    leader.observed.level = FeatureLevel::THIRD;
    leader.observed.observe_state(bench.state(), leader.now);
    leader.receive("a", primary("a", 2, "", None));
    // The failover may discard the WAL of members whose promotion has recently failed.
    leader.observed.failed_promotions = [(m("b"), leader.now), (m("e"), leader.now)].into();
    leader.receive("a", ended_report("a", 2, true));
    bench.close(CloseReason::Crashed, true);
    leader.plan(&bench);
    leader.advance_ms(DATA_LOSS_DELAY.as_millis() as u64);

    let mut expected = ["c catches up", "d catches up"].repeat(3);
    expected.push("c");
    assert_eq!(failover_decisions(bench, leader, |report| report, true), expected);
}

#[test]
fn a_standby_catches_up_from_another_full_disk_if_its_source_is_lost() {
    let (mut bench, mut leader) = healthy_cluster("a b c d", 2);
    leader.observed.level = FeatureLevel::THIRD;
    leader.receive("a", ended_report("a", 2, true));
    bench.ok(leader.plan(&bench).proposal.unwrap());
    let mut lost = None;
    for _ in 0..2 {
        leader.receive("c", sealed_report(&sealed_at(&bench, "c", 500)));
        for name in ["b", "d"] {
            let latest = match lost == Some(m(name)) {
                true => report(name, MemberCondition::Down),
                false => full(sealed_report(&sealed_at(&bench, name, 900))),
            };
            leader.receive(name, latest);
        }
        let plan = leader.plan(&bench);
        let Some(Change::CatchUp(order)) = &plan.proposal else { panic!("{plan:?}") };
        assert_eq!(order.member, m("c"));
        assert_ne!(Some(&order.source.member), lost.as_ref());
        lost = Some(order.source.member.clone());
        bench.ok(Change::CatchUp(order.clone()));
        leader.plan(&bench);
        leader.advance_ms(CATCH_UP_START_TIMEOUT.as_millis() as u64);
    }
}

#[test]
fn failed_replication_check_counts_against_the_unreachable_peer() {
    let subject = ReadinessCheck::Replication(m("b")).subject();
    let alarm = |text| Alarm::with_subject(AlarmCode::ReadinessCheck, subject.clone(), text);
    for (alarm, ready) in [
        (alarm("any wording").or_caused_by(CauseKind::PeerUnreachable), [false, true]),
        (alarm("any wording").or_caused_by(CauseKind::NoWalSender), [true, true]),
        // From an older node.
        (alarm(NO_ANSWER), [false, true]),
    ] {
        let (bench, mut leader) = healthy_cluster("a b c", 1);
        leader.receive("c", MemberReport { alarms: vec![alarm], ..standby("c", 2, 500) });
        let check =
            |name| check_switchover(bench.state(), &leader.observed, Some(&m(name)), leader.now);
        assert_eq!(["b", "c"].map(|name| check(name).is_ok()), ready);
    }
}

#[test]
fn diverged_or_unrecorded_wal_is_not_caught_up() {
    let (bench, _) = crashed();
    let possible = |behind: &SealedState, source: &SealedState| {
        catch_up::is_possible(bench.state(), behind, source)
    };
    let source = sealed_at(&bench, "b", 900);
    let older = |lsn| SealedState { lineage: Lineage::root(Epoch(1)), ..sealed("c", 3, 1, lsn) };
    assert!(possible(&older(200), &source));
    assert!(!possible(&older(201), &source), "epoch 2 began at 200");
    let lineage = bench.state().lineage.with(Epoch(3), Lsn(900));
    let unrecorded = SealedState { lineage, ..holder("b", 4, 3, 950, 3) };
    assert!(!possible(&sealed_at(&bench, "c", 500), &unrecorded));
}

#[test]
fn a_full_disk_with_the_most_wal_does_not_block_the_failover() {
    let (mut bench, mut leader) = healthy_cluster("a b c", 1);
    leader.observed.level = FeatureLevel::THIRD;
    leader.advance_ms(5_000);
    leader.receive("b", full(standby("b", 2, 900))).receive("c", standby("c", 2, 500));
    bench.ok(leader.plan(&bench).proposal.unwrap());
    report_sealed(&bench, &mut leader, 900, 500);
    leader.receive("b", full(sealed_report(&sealed_at(&bench, "b", 900))));
    let plan = leader.plan(&bench);
    assert!(matches!(&plan.proposal, Some(Change::CatchUp(o)) if o.member == m("c")), "{plan:?}");
}

#[test]
fn an_unready_standby_is_promoted_only_if_no_other_is_ready() {
    let (bench, mut leader) = crashed();
    let report = |name| sealed_report(&sealed_at(&bench, name, 500));
    leader.receive("b", failing(report("b"), &ReadinessCheck::Write)).receive("c", report("c"));
    assert_eq!(grantee(leader.plan(&bench).proposal), "c");
    leader.receive("c", replaced(report("c")));
    assert_eq!(grantee(leader.plan(&bench).proposal), "b");
    // No standby would acknowledge the commits of b.
    leader.receive("b", report("b"));
    leader.receive("c", failing(report("c"), &ReadinessCheck::Replication(m("b"))));
    assert_eq!(grantee(leader.plan(&bench).proposal), "c");
    // The failed primary says nothing about its standbys.
    leader
        .receive("b", failing(report("b"), &ReadinessCheck::Replication(m("a"))))
        .receive("c", report("c"));
    assert_eq!(grantee(leader.plan(&bench).proposal), "b");
}

#[test]
fn a_switchover_is_refused_unless_the_primary_has_the_same_defect() {
    let (bench, mut leader) = healthy_cluster("a b c", 1);
    let database = ReadinessCheck::Database("shop".to_owned());
    leader.receive("b", failing(standby("b", 2, 500), &database));
    let check = |leader: &TestLeader, target: Option<&str>| {
        check_switchover(bench.state(), &leader.observed, target.map(m).as_ref(), leader.now)
    };
    let refusal = OperationProblem::NotReady { member: m("b"), error: "broken".to_owned() };
    assert_eq!(check(&leader, Some("b")), Err(vec![refusal]));
    assert_eq!(check(&leader, None), Ok(m("c")));
    leader.receive("a", failing(primary("a", 2, "b c", Some(&bench.state().syncs)), &database));
    assert_eq!(check(&leader, Some("b")), Ok(m("b")));
}

/// Applies everything that the leader plans, and returns the members that it restarts.
fn restarted(bench: &mut Bench, leader: &mut TestLeader) -> Vec<String> {
    for _ in 0..10 {
        let Some(change) = leader.plan(bench).proposal else { break };
        bench.ok(change);
    }
    bench.state().jobs.keys().map(ToString::to_string).collect()
}

#[test]
fn standbys_with_replaced_binaries_restart_one_at_a_time() {
    let (mut bench, mut leader) = healthy_cluster("a b c", 1);
    leader.receive("a", replaced(primary("a", 2, "b c", Some(&bench.state().syncs))));
    leader
        .receive("b", replaced(standby("b", 2, 500)))
        .receive("c", replaced(standby("c", 2, 500)));
    let pending = check_restart(bench.state(), &leader.observed, None, true, false, leader.now);
    assert!(matches!(pending, Ok(Restart::Rolling { guards }) if guards.len() == 3));

    let mut paused = bench.clone();
    paused.ok(Change::Pause { until: None, by: "admin".to_owned() });
    assert!(restarted(&mut paused, &mut leader.clone()).is_empty());
    assert_eq!(restarted(&mut bench, &mut leader), ["b"]);
}

#[test]
fn a_standby_that_commits_wait_for_is_not_restarted() {
    for (members, w) in [("a b", 1), ("a b c", 2)] {
        let (mut bench, mut leader) = healthy_cluster(members, w);
        leader.receive("b", replaced(standby("b", 2, 500)));
        assert!(restarted(&mut bench, &mut leader).is_empty(), "{members}");
    }
}

#[test]
fn a_check_must_fail_twice_and_a_timeout_changes_nothing() {
    let mut schedule = ReadinessSchedule::default();
    schedule.set_checks(BTreeSet::from([ReadinessCheck::Write]));
    let mut run = |ms, verdict| {
        assert_eq!(schedule.next(at_ms(ms)), Some(&ReadinessCheck::Write), "at {ms}");
        schedule.record(&ReadinessCheck::Write, verdict, at_ms(ms));
        assert_eq!(schedule.next(at_ms(ms + 1_000)), None);
        schedule.alarms().len()
    };
    let failed = || CheckResult::failed("broken");
    assert_eq!(run(0, CheckResult::Unknown), 0);
    assert_eq!(run(10_000, failed()), 0);
    assert_eq!(run(12_000, failed()), 1);
    assert_eq!(run(22_000, CheckResult::Unknown), 1);
    assert_eq!(run(32_000, CheckResult::Passed), 0);
}

#[test]
fn many_databases_neither_starve_other_checks_nor_raise_the_check_rate() {
    let mut schedule = ReadinessSchedule::default();
    let databases = (0..200).map(|i| ReadinessCheck::Database(format!("db{i}")));
    schedule.set_checks(databases.chain([ReadinessCheck::Write]).collect());
    let (mut writes, mut opened) = (0, 0);
    for ms in (0..600_000).step_by(500) {
        let Some(check) = schedule.next(at_ms(ms)).cloned() else { continue };
        writes += usize::from(check == ReadinessCheck::Write);
        opened += usize::from(check != ReadinessCheck::Write);
        schedule.record(&check, CheckResult::Passed, at_ms(ms));
    }
    assert_eq!((writes, opened), (60, 200));
}
