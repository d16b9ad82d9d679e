//! Tests of switchovers and manual failovers: preconditions and outcomes.

use quorate_types::Epoch;

use super::explain_failure;
use crate::fixture::{
    Bench, TestLeader, activation, any, grant, holder, m, primary, promotion, report, rules,
    sealed, sealed_report, standby, tagged,
};
use crate::plan::tests::{ended_report, grantee, healthy_cluster, report_healthy};
use crate::plan::{
    DATA_LOSS_DELAY, FAILOVER_TARGET_TIMEOUT, SWITCHOVER_DEADLINE, SlotPolicy, check_failover,
    check_switchover, check_switchover_with, resumable_slots, slots_missing_on,
};
use crate::state::command::Change;
use crate::state::observation::{ClientSlot, MemberCondition, MemberReport};
use crate::state::{CloseReason, OperationKind, OperationOutcome};

fn switchover(target: &str) -> Change {
    Change::StartSwitchover {
        expect_epoch: Epoch(2),
        target: m(target),
        by: "test".to_owned(),
        requires_slots: false,
    }
}

#[test]
fn switchover_ends_with_one_primary_even_if_target_fails() {
    let (mut bench, mut leader) = healthy_cluster("a b c", 1);
    bench.ok(switchover("c"));
    assert_eq!(rules(&leader.plan(&bench)), ["switchover"]);

    // A new leader has no reports yet, which must not fail the operation.
    let mut new = TestLeader::new();
    assert_eq!(new.plan(&bench).proposal, None);
    // Nor must a single failed probe.
    leader.receive("c", report("c", MemberCondition::Unknown));
    assert_eq!(leader.plan(&bench).proposal, None);

    // The target dies before the primary has stopped.
    let mut dead = (bench.clone(), leader.clone());
    dead.1.advance_ms(2_001);
    report_healthy(&dead.0, &mut dead.1, "a b");
    match dead.1.plan(&dead.0).proposal {
        Some(Change::FinishOperation { outcome: OperationOutcome::Failed { .. }, .. }) => {}
        other => panic!("{other:?}"),
    }
    // The primary does not stop.
    let mut slow = (bench.clone(), leader.clone());
    slow.1.advance_ms(SWITCHOVER_DEADLINE.as_millis() as u64);
    report_healthy(&slow.0, &mut slow.1, "a b c");
    assert!(matches!(slow.1.plan(&slow.0).proposal, Some(Change::FinishOperation { .. })));

    // The primary stops cleanly. The planner waits for the target, but only until a timeout.
    leader.receive("a", ended_report("a", 2, false));
    let change = leader.plan(&bench).proposal.unwrap();
    assert!(matches!(change, Change::Close { reason: CloseReason::Switchover, stopped: true, .. }));
    bench.ok(change);
    leader.receive("b", sealed_report(&sealed("b", 3, 2, 500)));
    leader.receive("a", sealed_report(&holder("a", 3, 2, 500, 2)));
    // The target's state is unknown, so the planner waits for it.
    assert_eq!(rules(&leader.plan(&bench)), ["member.problem", "switchover.target-sealed"]);
    let mut in_time = leader.clone();
    in_time.receive("c", sealed_report(&sealed("c", 3, 2, 500)));
    assert_eq!(grantee(in_time.plan(&bench).proposal), "c");
    leader.advance_ms(2_000);
    assert_eq!(grantee(leader.plan(&bench).proposal), "a", "a and b have the same WAL");
}

/// A switchover's deadline is extended for as long as the primary's checkpoint before shutdown
/// makes progress.
#[test]
fn pre_shutdown_checkpoint_extends_switchover_deadline() {
    let (mut bench, mut leader) = healthy_cluster("a b c", 1);
    bench.ok(switchover("c"));
    for _ in 0..20 {
        assert_eq!(rules(&leader.plan(&bench)), ["switchover"]);
        leader.advance_ms(SWITCHOVER_DEADLINE.as_millis() as u64 / 2);
        report_healthy(&bench, &mut leader, "a b c");
        let mut preparing = primary("a", 2, "b c", Some(&bench.state().syncs));
        preparing.service.readies = true;
        leader.receive("a", preparing);
    }
    leader.advance_ms(SWITCHOVER_DEADLINE.as_millis() as u64);
    report_healthy(&bench, &mut leader, "a b c");
    match leader.plan(&bench).proposal {
        Some(Change::FinishOperation { outcome: OperationOutcome::Failed { why }, .. }) => {
            assert!(why.contains("did not stop within 20 s"), "{why}");
        }
        other => panic!("{other:?}"),
    }
}

fn failover(target: Option<&str>, accept_data_loss: bool) -> Change {
    Change::StartFailover {
        expect_epoch: Epoch(2),
        target: target.map(m),
        accept_data_loss,
        primary_is_down: false,
        by: "test".to_owned(),
    }
}

#[test]
fn manual_failover_times_out() {
    let (mut bench, mut leader) = healthy_cluster("a b c", 1);
    bench.ok(failover(Some("c"), false));
    leader.plan(&bench);
    leader.advance_ms(4_000);
    let send_reports = |leader: &mut TestLeader| {
        leader.receive("a", ended_report("a", 2, false));
        leader.receive("a", sealed_report(&holder("a", 3, 2, 500, 2)));
        leader.receive("b", sealed_report(&sealed("b", 3, 2, 500)));
    };
    send_reports(&mut leader);
    assert_eq!(rules(&leader.plan(&bench)).last(), Some(&"switchover.target-sealed"));
    leader.advance_ms(FAILOVER_TARGET_TIMEOUT.as_millis() as u64);
    send_reports(&mut leader);
    assert_eq!(grantee(leader.plan(&bench).proposal), "a");
    // With no members reporting, the operation fails so that another can be requested.
    leader.advance_ms(120_000);
    match leader.plan(&bench).proposal {
        Some(Change::FinishOperation { outcome: OperationOutcome::Failed { .. }, .. }) => {}
        other => panic!("{other:?}"),
    }
}

#[test]
fn data_loss_is_accepted_only_after_waiting_for_read_quorum() {
    let (mut bench, mut leader) = healthy_cluster("a b c", 1);
    bench.ok(failover(None, true));
    assert!(matches!(
        bench.state().operation.as_ref().unwrap().kind,
        OperationKind::Failover { accept_data_loss: true, .. }
    ));
    leader.plan(&bench);
    leader.advance_ms(DATA_LOSS_DELAY.as_millis() as u64 - 1);
    leader.receive("b", sealed_report(&sealed("b", 3, 2, 500)));
    assert_eq!(rules(&leader.plan(&bench)).last(), Some(&"takeover.read-quorum"));
    let mut proven = leader.clone();
    proven.receive("c", sealed_report(&sealed("c", 3, 2, 600)));
    let Some(Change::Grant(grant)) = proven.plan(&bench).proposal else {
        panic!("expected a grant")
    };
    assert_eq!((grant.member, grant.accept_data_loss), (m("c"), None));
    leader.advance_ms(1);
    leader.receive("b", sealed_report(&sealed("b", 3, 2, 500)));
    let Some(Change::Grant(grant)) = leader.plan(&bench).proposal else {
        panic!("expected a grant")
    };
    assert_eq!((grant.member.clone(), grant.accept_data_loss), (m("b"), Some(1)));
    bench.ok(Change::Grant(grant));
}

#[test]
fn switchover_and_failover_preconditions() {
    let (mut bench, leader) = healthy_cluster("a b c", 1);
    let check = |bench: &Bench, leader: &TestLeader, target: Option<&str>| {
        let target = target.map(m);
        check_switchover(bench.state(), &leader.observed, target.as_ref(), leader.now)
            .map(|t| t.to_string())
            .map_err(|p| p.iter().map(|p| p.rule().name).collect::<Vec<_>>())
    };
    assert_eq!(check(&bench, &leader, None), Ok("b".to_owned()));
    assert_eq!(check(&bench, &leader, Some("c")), Ok("c".to_owned()));
    assert_eq!(check(&bench, &leader, Some("a")), Err(vec!["switchover.target-is-standby"]));
    assert_eq!(check(&bench, &leader, Some("x")), Err(vec!["member.exists"]));
    let mut later = leader.clone();
    later.advance_ms(2_001);
    assert_eq!(check(&bench, &later, Some("c")), Err(vec!["switchover.target-reports"]));
    assert_eq!(check(&bench, &later, None), Err(vec!["switchover.target"]));

    let lease_age = Some(std::time::Duration::from_millis(100));
    let check_manual = |bench: &Bench, target: Option<&str>, loss| {
        let target = target.map(m);
        check_failover(
            bench.state(),
            &leader.observed,
            lease_age,
            target.as_ref(),
            loss,
            leader.now,
        )
        .map_err(|p| p.iter().map(|p| p.rule().name).collect::<Vec<_>>())
    };
    assert_eq!(check_manual(&bench, None, false), Err(vec!["failover.primary-gone"]));
    assert_eq!(check_manual(&bench, None, true), Ok(()));
    bench.ok(tagged("c"));
    assert_eq!(check_manual(&bench, Some("c"), true), Err(vec!["switchover.target-tag"]));
    assert_eq!(check(&bench, &leader, Some("c")), Err(vec!["switchover.target-tag"]));
    bench.ok(switchover("b"));
    assert_eq!(check(&bench, &leader, None), Err(vec!["operation.one-at-a-time"]));
}

#[test]
fn operation_fails_if_new_primary_never_becomes_active() {
    let (mut bench, mut leader) = healthy_cluster("a b c", 1);
    bench.ok(switchover("b"));
    leader.receive("a", ended_report("a", 2, false));
    bench.ok(leader.plan(&bench).proposal.unwrap());
    leader.receive("a", sealed_report(&holder("a", 3, 2, 500, 2)));
    leader.receive("b", sealed_report(&sealed("b", 3, 2, 500)));
    bench.ok(leader.plan(&bench).proposal.unwrap());
    bench.ok(promotion(&bench, 500));
    // No standby is left to acknowledge the barrier, or the new primary itself is down. The
    // failover continues, but the operation must finish.
    for holder_is_there in [true, false] {
        let (mut bench, mut leader) = (bench.clone(), leader.clone());
        for _ in 0..130 {
            leader.advance_ms(500);
            if holder_is_there {
                leader.renewed(3);
                leader.receive("b", primary("b", 3, "", None));
            }
            if let Some(change @ Change::FinishOperation { .. }) = leader.plan(&bench).proposal {
                bench.ok(change);
                break;
            }
        }
        assert!(
            bench.state().operation.is_none(),
            "the operation did not finish (primary reachable: {holder_is_there})"
        );
        let finished = bench.state().finished.back().unwrap();
        assert!(matches!(finished.outcome, OperationOutcome::Failed { .. }));
    }
}

/// Makes `a` the active primary of `epoch` and returns the failure text of the last operation.
fn failure_text_after_activation(bench: &mut Bench, epoch: u64) -> String {
    let evidence = vec![holder("a", epoch, 2, 500, 2), sealed("b", epoch, 2, 500)];
    bench.ok(grant(bench, "a", evidence, any(epoch, 1, "b")));
    bench.ok(promotion(bench, 500));
    bench.ok(activation(bench));
    let ended = bench.state().finished.back().unwrap();
    let OperationOutcome::Failed { why } = &ended.outcome else { panic!("{ended:?}") };
    explain_failure(bench.state(), ended.operation.id, why)
}

#[test]
fn failed_switchover_reports_the_actual_reason() {
    let (mut bench, _) = healthy_cluster("a b c", 1);
    bench.ok(switchover("c"));
    bench.close(CloseReason::Switchover, true);
    // The target died while it had as much WAL as the others.
    let message = failure_text_after_activation(&mut bench.clone(), 3);
    assert!(message.starts_with("c was not ready for promotion in time"), "{message}");
    // The target was granted the epoch but could not be promoted.
    let evidence = vec![holder("a", 3, 2, 500, 2), sealed("c", 3, 2, 500)];
    bench.ok(grant(&bench, "c", evidence, any(3, 1, "a")));
    bench.close(CloseReason::GivenUp, true);
    let message = failure_text_after_activation(&mut bench, 4);
    assert!(message.starts_with("the promotion of c was aborted, so a became"), "{message}");
}

/// A switchover waits until the replication slots that clients use on the primary exist on the
/// target, if they can be synchronized.
#[test]
fn switchover_waits_for_client_slots() {
    let (bench, mut leader) = healthy_cluster("a b c", 1);
    let slot = |(name, copied): &(&str, bool)| ClientSlot {
        needs_restart: false,
        name: (*name).to_owned(),
        logical: true,
        copied: *copied,
    };
    let with = |report: MemberReport, slots: &[(&str, bool)]| MemberReport {
        slots: slots.iter().map(slot).collect(),
        ..report
    };
    let primary_report = primary("a", 2, "b c", Some(&bench.state().syncs));
    // Slot "own" is not synchronized, so it is lost whichever standby is promoted.
    leader.receive("a", with(primary_report, &[("app", true), ("own", false)]));
    let check = |leader: &TestLeader, target: Option<&str>, slots| {
        let (state, target) = (bench.state(), target.map(m));
        check_switchover_with(state, &leader.observed, target.as_ref(), slots, leader.now)
            .map(|t| t.to_string())
            .map_err(|p| p.iter().map(ToString::to_string).collect::<Vec<_>>().join("; "))
    };
    let missing = |name: &str| {
        Err(format!(
            "replication slots in use on the primary are not synchronized to {name} yet: app (logical)"
        ))
    };
    assert_eq!(check(&leader, Some("c"), SlotPolicy::Required), missing("c"));
    assert_eq!(
        check(&leader, None, SlotPolicy::Required),
        missing("b"),
        "the error names the missing replication slot"
    );
    assert_eq!(check(&leader, None, SlotPolicy::AllowLoss), Ok("b".to_owned()));
    // A slot left over from its time as primary is not a synchronized copy.
    leader.receive("b", with(standby("b", 2, 500), &[("app", false)]));
    leader.receive("c", with(standby("c", 2, 500), &[("app", true)]));
    assert_eq!(check(&leader, Some("b"), SlotPolicy::Required), missing("b"));
    assert_eq!(
        check(&leader, None, SlotPolicy::Required),
        Ok("c".to_owned()),
        "the standby that has the slot is preferred"
    );
    assert_eq!(check(&leader, None, SlotPolicy::AllowLoss), Ok("c".to_owned()));
    let absent = slots_missing_on(bench.state(), &leader.observed, &m("c"), leader.now);
    assert_eq!(absent.iter().map(|s| s.name.as_str()).collect::<Vec<_>>(), ["own"]);
    // An older agent does not report its slots.
    let mut old = standby("b", 2, 500);
    old.about.level = Default::default();
    leader.receive("b", old);
    assert_eq!(check(&leader, Some("b"), SlotPolicy::Required), Ok("b".to_owned()));
}

#[test]
fn a_consumer_can_resume_only_at_a_target_with_a_usable_copy() {
    let (mut bench, mut leader) = healthy_cluster("a b c", 1);
    let with = |report: MemberReport, slots: &[(&str, bool)]| {
        let slot = |&(name, copied): &(&str, bool)| ClientSlot {
            name: name.to_owned(),
            logical: name != "physical",
            copied,
            needs_restart: false,
        };
        MemberReport { slots: slots.iter().map(slot).collect(), ..report }
    };
    let all = [("app", true), ("new", true), ("unusable", true), ("physical", true)];
    leader.receive("a", with(primary("a", 2, "b c", Some(&bench.state().syncs)), &all));
    leader.receive("b", with(standby("b", 2, 500), &all));
    let copies = [("app", true), ("unusable", false), ("dropped", true), ("physical", true)];
    leader.receive("c", with(standby("c", 2, 500), &copies));
    let resumable =
        |state, leader: &TestLeader| resumable_slots(state, &leader.observed, leader.now);
    bench.ok(switchover("c"));
    assert_eq!(resumable(bench.state(), &leader), Some(["app".to_owned()].into()));
    assert_eq!(resumable(bench.state(), &TestLeader::new()), None, "no member has reported");

    let mut restart = bench.state().clone();
    restart.operation.as_mut().unwrap().kind = OperationKind::RestartPrimary { member: m("a") };
    assert_eq!(resumable(&restart, &leader), Some([].into()));
    leader.advance_ms(60_000);
    assert_eq!(resumable(bench.state(), &leader), None, "the reports are outdated");
}

#[test]
fn only_new_and_synchronized_slots_keep_a_primary_from_stopping() {
    let (bench, _) = healthy_cluster("a b", 1);
    let slot = |name: &str, copied| ClientSlot {
        name: name.to_owned(),
        logical: true,
        copied,
        needs_restart: false,
    };
    let current = ["copied", "lapsed", "local", "new"].map(str::to_owned).into();
    let mut listed = vec![slot("copied", true), slot("lapsed", true), slot("local", false)];
    let endangered = |listed: &[ClientSlot]| {
        crate::plan::endangered_slots(
            bench.state(),
            &current,
            listed,
            &["copied".to_owned()].into(),
        )
    };
    assert_eq!(endangered(&listed), ["lapsed", "new"]);
    listed.resize(crate::state::observation::CLIENT_SLOTS_MAX, slot("other", false));
    assert_eq!(endangered(&listed), ["lapsed"]);
}

#[test]
fn switchover_waits_for_the_initial_copy_of_a_table() {
    let (bench, mut leader) = healthy_cluster("a b", 1);
    let (mut state, name) = (bench.state().clone(), "pg_1_sync_2_3".to_owned());
    let slots = vec![ClientSlot { name, logical: true, copied: false, needs_restart: false }];
    leader.receive("a", MemberReport { slots, ..primary("a", 2, "b", Some(&state.syncs)) });
    for failover_slots in [false, true] {
        state.spec.failover_slots = failover_slots;
        let check =
            |slots| check_switchover_with(&state, &leader.observed, None, slots, leader.now);
        assert_eq!(check(SlotPolicy::Required).is_err(), failover_slots);
        assert_eq!(check(SlotPolicy::AllowLoss), Ok(m("b")));
    }
}

#[test]
fn switchover_does_not_take_unlisted_slots_for_synchronized() {
    let (bench, mut leader) = healthy_cluster("a b", 1);
    let slot =
        |n| ClientSlot { name: format!("s{n}"), logical: true, copied: true, needs_restart: false };
    let full: Vec<_> = (0..crate::state::observation::CLIENT_SLOTS_MAX).map(slot).collect();
    for (slots, has_unlisted_slots) in [(Vec::new(), true), (full, false)] {
        let report = primary("a", 2, "b", Some(&bench.state().syncs));
        leader.receive("b", MemberReport { slots: slots.clone(), ..standby("b", 2, 500) });
        leader.receive("a", MemberReport { slots, has_unlisted_slots, ..report });
        let check =
            |slots| check_switchover_with(bench.state(), &leader.observed, None, slots, leader.now);
        assert_eq!(
            check(SlotPolicy::Required).unwrap_err()[0].rule().name,
            "switchover.target-slots"
        );
        assert_eq!(check(SlotPolicy::AllowLoss), Ok(m("b")));
    }
}
