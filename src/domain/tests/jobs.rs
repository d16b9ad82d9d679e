//! Tests of restarts, reloads, reinitializations, pauses and scheduled operations: their
//! preconditions, steps and outcomes.

use quorate_types::{Epoch, WallMillis};

use crate::fixture::{
    Bench, TestLeader, activation, any, guard, holder, m, numbered, promotion, register, report,
    rules, sealed, sealed_report, standby,
};
use crate::member::desired::{DesiredState, desired};
use crate::member::replay::{ReplayCause, ReplayStatus};
use crate::plan::tests::{ended_report, grantee, healthy_cluster, report_healthy};
use crate::plan::{OperationProblem, PRIMARY_RESTART_TIMEOUT, check_reinitialize, check_restart};
use crate::state::command::{Change, CommandReply, Rejection};
use crate::state::observation::{DataDirState, MemberCondition, MemberReport, ReloadResult};
use crate::state::operation::{OperationStep, Restart, SCHEDULE_GRACE_MS, ScheduledAction};
use crate::state::{CloseReason, OperationKind, OperationOutcome};

const BY: &str = "test";

fn by() -> String {
    BY.to_owned()
}

fn start_restart(restart: Restart) -> Change {
    Change::StartRestart { expect_epoch: Epoch(2), restart, deadline_ms: 0, by: by() }
}

fn standby_restart(name: &str) -> Change {
    let guard = guard(name.as_bytes()[0]);
    start_restart(Restart::Member { member: m(name), guard })
}

fn rolling(bench: &Bench, leader: &TestLeader) -> Change {
    let checked = check_restart(bench.state(), &leader.observed, None, false, false, leader.now);
    start_restart(checked.unwrap())
}

/// Builds the status report of a streaming standby that has restarted, and so has a new ID for its
/// supervising guard process.
fn restarted(name: &str, epoch: u64) -> MemberReport {
    MemberReport { guard: Some(guard(b'Z')), ..standby(name, epoch, 500) }
}

fn reinitialize(name: &str) -> Change {
    Change::StartReinitialise { expect_epoch: Epoch(2), member: m(name), deadline_ms: 0, by: by() }
}

fn last_outcome(bench: &Bench) -> &OperationOutcome {
    &bench.state().finished.back().unwrap().outcome
}

/// Applies the leader's proposals until there are none. Returns their number.
fn apply_proposals(bench: &mut Bench, leader: &mut TestLeader) -> usize {
    let mut steps = 0;
    while let Some(change) = leader.plan(bench).proposal {
        bench.ok(change);
        steps += 1;
        assert!(steps < 20, "the planner does not converge");
    }
    steps
}

#[test]
fn a_standby_is_restarted_once() {
    let (mut bench, mut leader) = healthy_cluster("a b c", 1);
    bench.ok(standby_restart("b"));
    let restart_guard = |bench: &Bench, name: &str| match desired(bench.state(), &m(name)) {
        DesiredState::Follow(duty) => duty.restart,
        other => panic!("{other:?}"),
    };
    assert_eq!(restart_guard(&bench, "b"), Some(guard(b'b')));
    assert_eq!(restart_guard(&bench, "c"), None);
    assert_eq!(rules(&leader.plan(&bench)), ["operation.under-way"]);
    assert_eq!(leader.plan(&bench).proposal, None, "the guard instance has not changed yet");
    // One job per member, and no other operation that involves the member.
    assert_eq!(bench.rejected(standby_restart("b")).rule().name, "operation.one-a-member");
    let to_b = Change::StartSwitchover {
        expect_epoch: Epoch(2),
        target: m("b"),
        by: by(),
        requires_slots: false,
    };
    assert_eq!(bench.rejected(to_b).rule().name, "operation.one-a-member");
    // The member goes down and returns with a new guard. The restart completes only once it
    // streams.
    leader.receive("b", MemberReport { guard: None, ..report("b", MemberCondition::Down) });
    assert_eq!(leader.plan(&bench).proposal, None);
    let mut starting = restarted("b", 2);
    starting.condition = MemberCondition::Starting;
    leader.receive("b", starting);
    assert_eq!(leader.plan(&bench).proposal, None);
    leader.receive("b", restarted("b", 2));
    assert_eq!(apply_proposals(&mut bench, &mut leader), 1);
    assert_eq!(*last_outcome(&bench), OperationOutcome::Completed);
    assert_eq!(restart_guard(&bench, "b"), None);
}

#[test]
fn jobs_do_not_wait_for_a_replay_delay() {
    for job in [standby_restart("d"), reinitialize("d")] {
        let (mut bench, mut leader) = healthy_cluster("a b c", 1);
        let mut registration = register("d", "node-d", None);
        if let Change::RegisterMember { tags, .. } = &mut registration {
            tags.delay_ms = 3_600_000;
        }
        bench.ok(registration);
        bench.ok(job);
        let mut delayed =
            MemberReport { copied_for: bench.state().jobs[&m("d")].id, ..restarted("d", 2) };
        if let MemberCondition::Standby(view) = &mut delayed.condition {
            (view.streaming, view.counts) = (None, false);
        }
        for cause in [ReplayCause::Disk, ReplayCause::Delay] {
            assert!(!bench.state().jobs.is_empty());
            delayed.replay = Some(ReplayStatus { cause, ..ReplayStatus::default() });
            leader.receive("d", delayed.clone());
            apply_proposals(&mut bench, &mut leader);
        }
        assert_eq!(*last_outcome(&bench), OperationOutcome::Completed);
    }
}

#[test]
fn stuck_restart_times_out_or_can_be_canceled() {
    let (mut bench, mut leader) = healthy_cluster("a b c", 1);
    bench.ok(standby_restart("b"));
    let id = bench.state().jobs[&m("b")].id;
    leader.plan(&bench);
    let (mut canceled, _) = (bench.clone(), ());
    canceled.ok(Change::CancelOperation { operation: id, by: by() });
    assert_eq!(*last_outcome(&canceled), OperationOutcome::Cancelled { by: by() });
    let again = Change::CancelOperation { operation: id, by: by() };
    assert_eq!(canceled.rejected(again).rule().name, "operation.exists");

    leader.advance_ms(600_000);
    report_healthy(&bench, &mut leader, "a b c");
    apply_proposals(&mut bench, &mut leader);
    let OperationOutcome::Failed { why: reason } = last_outcome(&bench) else {
        panic!("{:?}", last_outcome(&bench))
    };
    assert!(reason.contains("timed out"), "{reason}");
}

#[test]
fn standby_jobs_are_rejected_for_primary_or_closed_epoch() {
    let (mut bench, leader) = healthy_cluster("a b c", 1);
    assert_eq!(bench.rejected(standby_restart("a")).rule().name, "operation.standby-only");
    assert_eq!(bench.rejected(reinitialize("a")).rule().name, "operation.standby-only");
    assert_eq!(bench.rejected(reinitialize("x")).rule().name, "member.exists");
    let check = |member, in_place| {
        check_restart(
            bench.state(),
            &leader.observed,
            Some(&m(member)),
            false,
            in_place,
            leader.now,
        )
    };
    assert_eq!(check("a", false), Err(vec![OperationProblem::IsPrimary(m("a"))]));
    assert_eq!(check("a", true), Ok(Restart::Primary { member: m("a") }));
    assert_eq!(check("x", true), Err(vec![OperationProblem::UnknownMember(m("x"))]));
    bench.close(CloseReason::LeaseLost, false);
    assert_eq!(bench.rejected(standby_restart("b")).rule().name, "epoch.open");
    assert_eq!(bench.rejected(reinitialize("b")).rule().name, "epoch.open");
}

#[test]
fn a_primary_that_restarts_is_granted_the_next_epoch() {
    let (mut bench, mut leader) = healthy_cluster("a b c", 1);
    bench.ok(start_restart(Restart::Primary { member: m("a") }));
    match desired(bench.state(), &m("a")) {
        DesiredState::Primary(duty) => assert_eq!(duty.handover, Some(m("a"))),
        other => panic!("{other:?}"),
    }
    leader.receive("a", ended_report("a", 2, false));
    let change = leader.plan(&bench).proposal.unwrap();
    assert!(matches!(change, Change::Close { stopped: true, .. }), "{change:?}");
    bench.ok(change);
    // The standbys seal first. The leader waits for the old primary for as long as a start may
    // take.
    leader.receive("b", sealed_report(&sealed("b", 3, 2, 500)));
    leader.receive("c", sealed_report(&sealed("c", 3, 2, 500)));
    assert_eq!(leader.plan(&bench).proposal, None);
    leader.advance_ms(1_900);
    let mut never = (bench.clone(), leader.clone());
    leader.receive("a", sealed_report(&holder("a", 3, 2, 500, 2)));
    let change = leader.plan(&bench).proposal;
    assert_eq!(grantee(change.clone()), "a");
    bench.ok(change.unwrap());
    bench.ok(promotion(&bench, 600));
    bench.ok(activation(&bench));
    assert_eq!(*last_outcome(&bench), OperationOutcome::Done { primary: m("a") });

    // If the old primary does not return, another member is promoted and the operation fails.
    never.1.advance_ms(PRIMARY_RESTART_TIMEOUT.as_millis() as u64);
    never.1.receive("b", sealed_report(&sealed("b", 3, 2, 500)));
    never.1.receive("c", sealed_report(&sealed("c", 3, 2, 500)));
    let change = never.1.plan(&never.0).proposal;
    assert_eq!(grantee(change.clone()), "b");
    never.0.ok(change.unwrap());
    never.0.ok(promotion(&never.0, 600));
    never.0.ok(activation(&never.0));
    assert!(matches!(last_outcome(&never.0), OperationOutcome::Failed { .. }));
}

#[test]
fn a_slow_primary_is_awaited_if_only_it_has_the_rows_of_unlogged_tables() {
    let (mut bench, mut leader) = healthy_cluster("a b c", 1);
    bench.ok(start_restart(Restart::Primary { member: m("a") }));
    leader.plan(&bench);
    bench.close(CloseReason::Switchover, true);
    let starting = |unlogged_epoch| MemberReport {
        condition: MemberCondition::Starting,
        unlogged_epoch,
        ..ended_report("a", 2, false)
    };
    let plan = |bench: &Bench, leader: &mut TestLeader, a| {
        leader.receive("a", a);
        leader.receive("b", sealed_report(&sealed("b", 3, 2, 500)));
        leader.receive("c", sealed_report(&sealed("c", 3, 2, 500)));
        leader.plan(bench).proposal
    };
    let rows = Some(Epoch(2));
    assert_eq!(plan(&bench, &mut leader, starting(rows)), None);
    leader.advance_ms(120_000);
    bench.wall.0 += 120_000;
    for other in [None, Some(Epoch(1))] {
        assert_eq!(grantee(plan(&bench, &mut leader, starting(other))), "b");
    }
    let timed_out = plan(&bench, &mut leader, starting(rows)).unwrap();
    assert!(matches!(timed_out, Change::FinishOperation { .. }), "{timed_out:?}");
    bench.ok(timed_out);
    assert_eq!(plan(&bench, &mut leader, starting(rows)), None);

    let mut later = bench.clone();
    later.wall.0 += 600_000;
    assert_eq!(grantee(plan(&later, &mut leader, starting(rows))), "b");
    let mut overridden = bench.clone();
    overridden.ok(Change::StartFailover {
        expect_epoch: Epoch(2),
        target: None,
        accept_data_loss: false,
        primary_is_down: false,
        by: by(),
    });
    assert_eq!(grantee(plan(&overridden, &mut leader.clone(), starting(rows))), "b");

    let ready = MemberReport { unlogged_epoch: rows, ..sealed_report(&holder("a", 3, 2, 500, 2)) };
    let grant = plan(&bench, &mut leader, ready);
    assert_eq!(grantee(grant.clone()), "a");
    bench.ok(grant.unwrap());
    assert!(bench.state().promotion_deadline(rows) > bench.state().promotion_deadline(None));
}

#[test]
fn rolling_restart_restarts_standbys_in_turn_and_primary_last() {
    let (mut bench, mut leader) = healthy_cluster("a b c", 1);
    bench.ok(rolling(&bench, &leader));
    let id = bench.state().operation.as_ref().unwrap().id;
    let step = |leader: &mut TestLeader, bench: &Bench| match leader.plan(bench).proposal {
        Some(Change::StepOperation { step, .. }) => Some(step),
        None => None,
        other => panic!("{other:?}"),
    };
    assert_eq!(step(&mut leader, &bench), Some(OperationStep::Restart(m("b"))));
    bench.ok(Change::StepOperation { operation: id, step: OperationStep::Restart(m("b")) });
    assert_eq!(bench.state().guard_to_restart(&m("b")), Some(&guard(b'b')));
    assert_eq!(bench.state().guard_to_restart(&m("c")), None);
    // No other member restarts before b is back.
    assert_eq!(step(&mut leader, &bench), None);
    assert_eq!(rules(&leader.plan(&bench)), ["operation.under-way"]);
    leader.receive("b", restarted("b", 2));
    // The primary must also see b streaming.
    leader.receive("a", crate::fixture::primary("a", 2, "c", Some(&bench.state().syncs)));
    assert_eq!(step(&mut leader, &bench), None);
    leader.receive("a", crate::fixture::primary("a", 2, "b c", Some(&bench.state().syncs)));
    assert_eq!(step(&mut leader, &bench), Some(OperationStep::Restart(m("c"))));
    bench.ok(Change::StepOperation { operation: id, step: OperationStep::Restart(m("c")) });
    // The primary's step has its own deadline, however long the standbys took.
    leader.advance_ms(120_000);
    report_healthy(&bench, &mut leader, "a b c");
    leader.renewed(2);
    leader.receive("b", restarted("b", 2));
    leader.receive("c", restarted("c", 2));
    let Some(OperationStep::HandOver(target)) = step(&mut leader, &bench) else {
        panic!("expected a switchover")
    };
    // The operation can be canceled until the handover, but not after.
    let mut stopped = bench.clone();
    stopped.ok(Change::CancelOperation { operation: id, by: by() });
    bench
        .ok(Change::StepOperation { operation: id, step: OperationStep::HandOver(target.clone()) });
    let cancel = bench.rejected(Change::CancelOperation { operation: id, by: by() });
    assert_eq!(cancel.rule().name, "operation.revocable");
    match desired(bench.state(), &m("a")) {
        DesiredState::Primary(duty) => assert_eq!(duty.handover, Some(target.clone())),
        other => panic!("{other:?}"),
    }
    leader.plan(&bench);
    leader.receive("a", ended_report("a", 2, false));
    bench.ok(leader.plan(&bench).proposal.unwrap());
    assert_eq!(leader.plan(&bench).proposal, None, "the planner waits for the switchover target");
    for name in ["b", "c"] {
        let position = sealed(name, 3, 2, 500);
        let mut member_report = sealed_report(&position);
        member_report.guard = Some(position.guard.clone());
        leader.receive(name, member_report);
    }
    let change = leader.plan(&bench).proposal;
    assert_eq!(grantee(change.clone()), target.as_str());
    bench.ok(change.unwrap());
    bench.ok(promotion(&bench, 600));
    bench.ok(activation(&bench));
    assert_eq!(*last_outcome(&bench), OperationOutcome::Done { primary: target });
}

#[test]
fn standby_leaves_a_larger_quorum_for_its_restart_and_rejoins_before_the_next() {
    let (mut bench, mut leader) = healthy_cluster("a b c", 2);
    bench.ok(rolling(&bench, &leader));
    let mut settle = |bench: &mut Bench, b: MemberReport, streaming: &str| {
        for _ in 0..4 {
            leader.advance_ms(500);
            report_healthy(bench, &mut leader, "a b c");
            let a = crate::fixture::primary("a", 2, streaming, Some(&bench.state().syncs));
            let change = leader.receive("a", a).receive("b", b.clone()).plan(bench).proposal;
            let is_next = matches!(&change,
                Some(Change::StepOperation { step: OperationStep::Restart(c), .. }) if *c == m("c"));
            change.into_iter().for_each(|change| bench.ok(change));
            if is_next {
                break;
            }
        }
        let state = bench.state();
        let restarting = ["b", "c"].into_iter().find(|n| state.guard_to_restart(&m(n)).is_some());
        (restarting, state.current_sync().unwrap().standby_names_setting())
    };
    let only_c = (Some("b"), r#"ANY 1 ("c")"#.to_owned());
    assert_eq!(settle(&mut bench, crate::fixture::standby("b", 2, 500), "b c"), only_c);
    // The primary does not see the restarted standby yet.
    assert_eq!(settle(&mut bench, restarted("b", 2), "c"), only_c);
    let both = (Some("c"), r#"ANY 2 ("b", "c")"#.to_owned());
    assert_eq!(settle(&mut bench, restarted("b", 2), "b c"), both);
}

#[test]
fn rolling_restart_fails_after_automatic_failover() {
    let (mut bench, mut leader) = healthy_cluster("a b c", 1);
    bench.ok(rolling(&bench, &leader));
    bench.close(CloseReason::LeaseLost, false);
    bench.ok(Change::RecordStop { expect_epoch: Epoch(2) });
    leader.advance_ms(10_000);
    for name in ["b", "c"] {
        leader.receive(name, sealed_report(&sealed(name, 3, 2, 500)));
    }
    bench.ok(leader.plan(&bench).proposal.unwrap());
    bench.ok(promotion(&bench, 600));
    bench.ok(activation(&bench));
    let OperationOutcome::Failed { why: reason } = last_outcome(&bench) else {
        panic!("{:?}", last_outcome(&bench))
    };
    assert!(reason.contains("begin it anew"), "{reason}");
}

#[test]
fn reinitialized_member_leaves_quorum_first() {
    let (mut bench, mut leader) = healthy_cluster("a b c", 1);
    let copied = |bench: &Bench| match desired(bench.state(), &m("b")) {
        DesiredState::Follow(duty) => duty.reinitialize.filter(|_| duty.expendable),
        other => panic!("{other:?}"),
    };
    bench.ok(reinitialize("b"));
    let id = bench.state().jobs[&m("b")].id;
    assert_eq!(copied(&bench), None, "b may have the only copy of some commits");
    // Both configurations are in force until the barrier is acknowledged.
    let change = leader.plan(&bench).proposal.unwrap();
    let Change::BeginSyncChange { to, .. } = &change else { panic!("{change:?}") };
    assert!(!to.members.contains(&m("b")), "{to}");
    bench.ok(change);
    assert_eq!(copied(&bench), None);
    let early = Change::StepOperation { operation: id, step: OperationStep::Copy };
    assert_eq!(bench.rejected(early.clone()).rule().name, "sync.valid");
    report_healthy(&bench, &mut leader, "a b c");
    bench.ok(leader.plan(&bench).proposal.unwrap());
    assert_eq!(bench.state().syncs.len(), 1);
    assert_eq!(copied(&bench), None, "the reinitialization can still be canceled");
    bench.clone().ok(Change::CancelOperation { operation: id, by: by() });
    // A change that was planned before the step but applied after it cannot put b back in the
    // quorum.
    let back = Change::BeginSyncChange {
        expect_epoch: Epoch(2),
        expect_syncs: bench.state().syncs.clone(),
        to: numbered(&bench, any(2, 1, "b c")),
    };
    bench.clone().ok(back.clone());
    assert_eq!(leader.plan(&bench).proposal, Some(early.clone()));
    bench.ok(early);
    assert_eq!(copied(&bench), Some(id));
    assert_eq!(bench.rejected(back).rule().name, "sync.valid");
    let cancel = Change::CancelOperation { operation: id, by: by() };
    assert_eq!(bench.rejected(cancel).rule().name, "operation.revocable");
    // The deadline does not end the operation while the member may be about to discard its data.
    let (mut late, mut waiting) = (bench.clone(), leader.clone());
    waiting.plan(&late);
    waiting.advance_ms(86_400_000);
    report_healthy(&late, &mut waiting, "a b c");
    assert_eq!(waiting.plan(&late).proposal, None);
    waiting.receive(
        "b",
        MemberReport { data: DataDirState::Incomplete, ..report("b", MemberCondition::Down) },
    );
    late.ok(waiting.plan(&late).proposal.unwrap());
    assert!(matches!(last_outcome(&late), OperationOutcome::Failed { .. }));
    // b counts again only once its clone is complete and has caught up.
    assert_eq!(leader.plan(&bench).proposal, None);
    leader.receive("b", MemberReport { copied_for: id, ..standby("b", 2, 500) });
    bench.ok(leader.plan(&bench).proposal.unwrap());
    assert_eq!(*last_outcome(&bench), OperationOutcome::Completed);
    assert_eq!(copied(&bench), None);
    leader.advance_ms(3_000);
    report_healthy(&bench, &mut leader, "a b c");
    let change = leader.plan(&bench).proposal.unwrap();
    assert!(
        matches!(&change, Change::BeginSyncChange { to, .. } if to.members.contains(&m("b"))),
        "{change:?}"
    );
}

#[test]
fn failover_works_during_reinitialize() {
    let (mut bench, mut leader) = healthy_cluster("a b c", 1);
    bench.ok(reinitialize("b"));
    let id = bench.state().jobs[&m("b")].id;
    // Until its data may be discarded, b is needed like any other standby.
    let mut needed = (bench.clone(), leader.clone());
    let fail_over = |bench: &mut Bench, leader: &mut TestLeader, sealed_ones: &[&str]| {
        bench.close(CloseReason::LeaseLost, false);
        bench.ok(Change::RecordStop { expect_epoch: Epoch(2) });
        leader.advance_ms(10_000);
        for name in sealed_ones {
            leader.receive(name, sealed_report(&sealed(name, 3, 2, 500)));
        }
        bench.ok(leader.plan(bench).proposal.unwrap());
        bench.ok(promotion(bench, 600));
        bench.state().syncs.last().unwrap().clone()
    };
    let sync = fail_over(&mut needed.0, &mut needed.1, &["b", "c"]);
    assert_eq!((sync.w, sync.members.len()), (1, 1), "{sync}");
    assert!(sync.members.contains(&m("b")) || sync.members.contains(&m("c")), "{sync}");

    // After that point c is granted the epoch, and its commits wait for a until b's clone has
    // caught up.
    bench.ok(leader.plan(&bench).proposal.unwrap());
    report_healthy(&bench, &mut leader, "a b c");
    bench.ok(leader.plan(&bench).proposal.unwrap());
    bench.ok(leader.plan(&bench).proposal.unwrap());
    assert!(bench.state().is_data_discarded(&m("b")));
    let sync = fail_over(&mut bench, &mut leader, &["c"]);
    assert_eq!(sync.members.into_iter().collect::<Vec<_>>(), [m("a")]);
    let reinitialize_duty = |bench: &Bench| match desired(bench.state(), &m("b")) {
        DesiredState::Follow(duty) => (duty.reinitialize, duty.expendable),
        other => panic!("{other:?}"),
    };
    assert_eq!(
        reinitialize_duty(&bench),
        (Some(id), false),
        "the clone that the member makes anyway serves as the reinitialization"
    );
    leader.plan(&bench);
    leader.advance_ms(6_000);
    let c = crate::fixture::primary("c", 3, "b", None);
    leader.receive("c", MemberReport { guard: Some(guard(b'c')), ..c });
    leader.receive("b", MemberReport { copied_for: id, ..standby("b", 3, 700) });
    leader.renewed(3);
    let done = |bench: &Bench| bench.state().jobs.is_empty();
    for _ in 0..4 {
        if let Some(change) = leader.plan(&bench).proposal {
            bench.ok(change);
        }
    }
    let reason = format!("{:?}", leader.plan(&bench).findings);
    assert!(done(&bench), "{reason}");
    assert!(bench.state().syncs.last().unwrap().members.contains(&m("b")), "{reason}");
}

#[test]
fn a_rolling_restart_waits_for_a_member_that_has_a_job() {
    let (mut bench, mut leader) = healthy_cluster("a b c", 1);
    bench.ok(rolling(&bench, &leader));
    bench.ok(Change::StartReload { member: m("b"), by: by() });
    // The rolling restart waits for the job, without blocking the planner.
    assert_eq!(leader.plan(&bench).proposal, None);
    assert_eq!(rules(&leader.plan(&bench)), ["operation.under-way", "operation.under-way"]);
    leader.advance_ms(60_000);
    report_healthy(&bench, &mut leader, "a b c");
    leader.renewed(2);
    let change = leader.plan(&bench).proposal.unwrap();
    assert!(
        matches!(change, Change::FinishOperation { .. }),
        "the overdue job must be finished: {change:?}"
    );
}

#[test]
fn reinitialize_is_rejected_below_min_write_quorum() {
    let (bench, leader) = healthy_cluster("a b c", 2);
    let mut needed = bench.clone();
    let mut spec = bench.state().spec.clone();
    spec.write_quorum_min = 2;
    needed.control.clusters.update_all(|c| c.spec = spec.clone());
    let check =
        |bench: &Bench| check_reinitialize(bench.state(), &leader.observed, &m("b"), leader.now);
    let Err(problems) = check(&needed) else { panic!("the reinitialization was not rejected") };
    assert_eq!(problems[0].rule().name, "reinitialise.write-quorum");
    assert_eq!(check(&bench), Ok(()));
}

#[test]
fn reload_outcome_reports_postgresql_error() {
    let (mut bench, mut leader) = healthy_cluster("a b c", 1);
    bench.ok(Change::StartReload { member: m("a"), by: by() });
    bench.ok(Change::StartReload { member: m("b"), by: by() });
    let id = |bench: &Bench, name: &str| bench.state().jobs[&m(name)].id;
    assert_eq!(bench.state().reload_operation_id(&m("b")), Some(id(&bench, "b")));
    let reload_result =
        |operation, problem: &str| Some(ReloadResult { operation, problem: problem.to_owned() });
    let mut a = crate::fixture::primary("a", 2, "b c", Some(&bench.state().syncs));
    a.reloaded = reload_result(id(&bench, "a"), "");
    leader.receive("a", a);
    let b =
        MemberReport { reloaded: reload_result(id(&bench, "b"), "line 3"), ..standby("b", 2, 500) };
    leader.receive("b", b);
    assert_eq!(apply_proposals(&mut bench, &mut leader), 2);
    let outcomes: Vec<&OperationOutcome> =
        bench.state().finished.iter().map(|f| &f.outcome).collect();
    assert_eq!(
        outcomes,
        [&OperationOutcome::Completed, &OperationOutcome::Failed { why: "line 3".to_owned() }]
    );
}

#[test]
fn pause_prevents_close_and_grant() {
    let (mut bench, mut leader) = healthy_cluster("a b c", 1);
    let all = rolling(&bench, &leader);
    bench.ok(Change::Pause { until: None, by: by() });
    assert_eq!(rules(&leader.plan(&bench)), ["cluster.paused"]);
    let switchover = Change::StartSwitchover {
        expect_epoch: Epoch(2),
        target: m("b"),
        by: by(),
        requires_slots: false,
    };
    assert_eq!(bench.rejected(switchover).rule().name, "cluster.paused");
    assert_eq!(bench.rejected(all).rule().name, "cluster.paused");
    // A standby may be restarted, because that promotes no member.
    bench.ok(standby_restart("b"));
    // The primary stops, and no failover follows.
    leader.receive("a", ended_report("a", 2, true));
    assert_eq!(leader.plan(&bench).proposal, None);
    leader.advance_ms(60_000);
    leader.receive("a", ended_report("a", 2, true));
    leader.receive("b", standby("b", 2, 500));
    leader.receive("c", standby("c", 2, 500));
    assert_eq!(leader.plan(&bench).proposal, None);
    assert!(bench.state().open_tenure().is_some());
    let close =
        Change::Close { expect_epoch: Epoch(2), reason: CloseReason::LeaseLost, stopped: false };
    assert_eq!(
        bench.rejected(close).rule().name,
        "cluster.paused",
        "a close planned before the pause is rejected"
    );

    assert_eq!(
        bench.rejected(Change::Pause { until: Some(bench.wall), by: by() }).rule().name,
        "schedule.valid"
    );
    bench.ok(Change::Resume { over: None, by: by() });
    let change = leader.plan(&bench).proposal.unwrap();
    assert!(matches!(change, Change::Close { .. }), "{change:?}");
    assert_eq!(bench.rejected(Change::Resume { over: None, by: by() }), Rejection::NotPaused);
}

#[test]
fn grant_planned_before_pause_is_rejected() {
    let (mut bench, mut leader) = healthy_cluster("a b c", 1);
    bench.close(CloseReason::Crashed, true);
    for name in ["b", "c"] {
        leader.receive(name, sealed_report(&sealed(name, 3, 2, 500)));
    }
    let granted = leader.plan(&bench).proposal.unwrap();
    assert!(matches!(granted, Change::Grant(_)));
    bench.ok(Change::Pause { until: Some(WallMillis(bench.wall.0 + 1000)), by: by() });
    assert_eq!(bench.rejected(granted.clone()).rule().name, "cluster.paused");
    assert_eq!(leader.plan(&bench).proposal, None);
    // The pause expires.
    bench.wall = WallMillis(bench.wall.0 + 1000);
    let change = leader.plan(&bench).proposal.unwrap();
    assert!(matches!(change, Change::Resume { .. }), "{change:?}");
    // A pause that was extended in the meantime stays.
    let mut longer = bench.clone();
    longer.ok(Change::Pause { until: Some(WallMillis(bench.wall.0 + 9000)), by: by() });
    assert_eq!(longer.run(change.clone()), CommandReply::Nothing);
    bench.ok(change);
    assert_eq!(leader.plan(&bench).proposal, Some(granted));
}

#[test]
fn pause_is_rejected_during_operation() {
    let (mut bench, leader) = healthy_cluster("a b c", 1);
    bench.ok(rolling(&bench, &leader));
    let refused = bench.rejected(Change::Pause { until: None, by: by() });
    assert_eq!(refused.rule().name, "operation.one-at-a-time");
}

fn schedule_switchover(bench: &mut Bench, in_ms: u64) -> u64 {
    let what = ScheduledAction::Switchover { target: None };
    bench.ok(Change::Schedule { at: WallMillis(bench.wall.0 + in_ms), what, by: by() });
    *bench.state().scheduled.last_key_value().unwrap().0
}

#[test]
fn scheduled_operation_starts_on_time_with_its_id() {
    let (mut bench, mut leader) = healthy_cluster("a b c", 1);
    let id = schedule_switchover(&mut bench, 5_000);
    assert_eq!(leader.plan(&bench).proposal, None);
    bench.wall = WallMillis(bench.wall.0 + 5_000);
    let change = leader.plan(&bench).proposal.unwrap();
    bench.ok(change.clone());
    let op = bench.state().operation.clone().unwrap();
    assert_eq!(op.id, id);
    assert!(matches!(op.kind, OperationKind::Switchover { .. }));
    assert_eq!(bench.rejected(change), Rejection::NoSuchOperation { id });
}

#[test]
fn missed_schedule_fails_instead_of_starting_late() {
    let (mut bench, mut leader) = healthy_cluster("a b c", 1);
    let id = schedule_switchover(&mut bench, 5_000);
    // The control plane was down at the scheduled time.
    let (mut after_outage, mut back) = (bench.clone(), leader.clone());
    after_outage.wall = WallMillis(after_outage.wall.0 + 5_001 + SCHEDULE_GRACE_MS);
    apply_proposals(&mut after_outage, &mut back);
    assert!(after_outage.state().operation.is_none());
    assert!(matches!(last_outcome(&after_outage), OperationOutcome::Failed { .. }));
    // A pause delays the operation for a while.
    bench.ok(Change::Pause { until: None, by: by() });
    bench.wall = WallMillis(bench.wall.0 + 5_000);
    assert_eq!(leader.plan(&bench).proposal, None);
    assert_eq!(rules(&leader.plan(&bench)), ["cluster.paused", "operation.scheduled"]);
    bench.ok(Change::CancelOperation { operation: id, by: by() });
    assert!(bench.state().scheduled.is_empty());
}

#[test]
fn invalid_schedules_are_rejected() {
    let (mut bench, _) = healthy_cluster("a b c", 1);
    let later = |in_ms: u64, target: Option<&str>, bench: &Bench| Change::Schedule {
        at: WallMillis(bench.wall.0 + in_ms),
        what: ScheduledAction::Switchover { target: target.map(m) },
        by: by(),
    };
    let refused = |bench: &mut Bench, change| bench.rejected(change).rule().name;
    let (past, far) = (later(0, None, &bench), later(400 * 86_400_000, None, &bench));
    assert_eq!(refused(&mut bench, past), "schedule.valid");
    assert_eq!(refused(&mut bench, far), "schedule.valid");
    let unknown = later(1000, Some("x"), &bench);
    assert_eq!(refused(&mut bench, unknown), "member.exists");
    for _ in 0..crate::state::operation::SCHEDULED_MAX {
        schedule_switchover(&mut bench, 1000);
    }
    let more = later(1000, None, &bench);
    assert_eq!(refused(&mut bench, more), "schedule.valid");
    let id = *bench.state().scheduled.first_key_value().unwrap().0;
    // Only a schedulable change can start under a scheduled ID.
    let change = Box::new(register("d", "node-d", None));
    let start = Change::StartScheduled { operation: id, change };
    assert_eq!(refused(&mut bench, start), "schedule.valid");
}
