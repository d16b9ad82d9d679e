//! Tests of switchovers and manual failovers: preconditions and outcomes.

use quorate_types::Epoch;

use super::failure;
use crate::command::Change;
use crate::fixture::{
    Bench, Leader, activation, any, grant, holder, m, primary, promotion, report, rules, sealed,
    sealed_report, standby, tagged,
};
use crate::observation::{ClientSlot, Condition, Report};
use crate::plan::tests::{all_well, ended, grantee, settled};
use crate::plan::{
    FAILOVER_TARGET_WAIT, LOSS_SETTLE, SWITCHOVER_DEADLINE, Slots, failover_check, lacked_slots,
    switchover_check, switchover_check_with,
};
use crate::state::{CloseReason, OperationKind, Outcome};

fn switchover(target: &str) -> Change {
    Change::StartSwitchover { expect_epoch: Epoch(2), target: m(target), by: "test".to_owned() }
}

#[test]
fn a_switchover_ends_with_one_primary_whatever_happens_to_the_target() {
    let (mut bench, mut leader) = settled("a b c", 1);
    bench.ok(switchover("c"));
    assert_eq!(rules(&leader.plan(&bench)), ["switchover"]);

    // A new leader has no reports yet, which must not fail the operation.
    let mut new = Leader::new();
    assert_eq!(new.plan(&bench).proposal, None);
    // Nor must a single failed probe.
    leader.hears("c", report("c", Condition::Unknown));
    assert_eq!(leader.plan(&bench).proposal, None);

    // The target dies before the primary has stopped.
    let mut dead = (bench.clone(), leader.clone());
    dead.1.pass_ms(2_001);
    all_well(&dead.0, &mut dead.1, "a b");
    match dead.1.plan(&dead.0).proposal {
        Some(Change::FinishOperation { outcome: Outcome::Failed { .. }, .. }) => {}
        other => panic!("{other:?}"),
    }
    // The primary does not stop.
    let mut slow = (bench.clone(), leader.clone());
    slow.1.pass_ms(SWITCHOVER_DEADLINE.as_millis() as u64);
    all_well(&slow.0, &mut slow.1, "a b c");
    assert!(matches!(slow.1.plan(&slow.0).proposal, Some(Change::FinishOperation { .. })));

    // The primary stops cleanly. The planner waits for the target, but only until a timeout.
    leader.hears("a", ended("a", 2, false));
    let change = leader.plan(&bench).proposal.unwrap();
    assert!(matches!(change, Change::Close { reason: CloseReason::Switchover, stopped: true, .. }));
    bench.ok(change);
    leader.hears("b", sealed_report(&sealed("b", 3, 2, 500)));
    leader.hears("a", sealed_report(&holder("a", 3, 2, 500, 2)));
    // The target's state is unknown, so the planner waits for it.
    assert_eq!(rules(&leader.plan(&bench)), ["member.problem", "switchover.target-sealed"]);
    let mut in_time = leader.clone();
    in_time.hears("c", sealed_report(&sealed("c", 3, 2, 500)));
    assert_eq!(grantee(in_time.plan(&bench).proposal), "c");
    leader.pass_ms(2_000);
    assert_eq!(grantee(leader.plan(&bench).proposal), "a", "a and b are equal");
}

/// The checkpoint before the shutdown may take any time as long as it makes progress.
#[test]
fn a_primary_that_gets_ready_to_stop_has_the_time_that_it_needs() {
    let (mut bench, mut leader) = settled("a b c", 1);
    bench.ok(switchover("c"));
    for _ in 0..20 {
        assert_eq!(rules(&leader.plan(&bench)), ["switchover"]);
        leader.pass_ms(SWITCHOVER_DEADLINE.as_millis() as u64 / 2);
        all_well(&bench, &mut leader, "a b c");
        let mut readies = primary("a", 2, "b c", Some(&bench.state().syncs));
        readies.service.readies = true;
        leader.hears("a", readies);
    }
    leader.pass_ms(SWITCHOVER_DEADLINE.as_millis() as u64);
    all_well(&bench, &mut leader, "a b c");
    match leader.plan(&bench).proposal {
        Some(Change::FinishOperation { outcome: Outcome::Failed { why }, .. }) => {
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
        by: "test".to_owned(),
    }
}

#[test]
fn a_failover_by_hand_does_not_wait_for_ever() {
    let (mut bench, mut leader) = settled("a b c", 1);
    bench.ok(failover(Some("c"), false));
    leader.plan(&bench);
    leader.pass_ms(4_000);
    let hear = |leader: &mut Leader| {
        leader.hears("a", ended("a", 2, false));
        leader.hears("a", sealed_report(&holder("a", 3, 2, 500, 2)));
        leader.hears("b", sealed_report(&sealed("b", 3, 2, 500)));
    };
    hear(&mut leader);
    assert_eq!(rules(&leader.plan(&bench)).last(), Some(&"switchover.target-sealed"));
    leader.pass_ms(FAILOVER_TARGET_WAIT.as_millis() as u64);
    hear(&mut leader);
    assert_eq!(grantee(leader.plan(&bench).proposal), "a");
    // With no members reporting, the operation fails so that another can be requested.
    leader.pass_ms(120_000);
    match leader.plan(&bench).proposal {
        Some(Change::FinishOperation { outcome: Outcome::Failed { .. }, .. }) => {}
        other => panic!("{other:?}"),
    }
}

#[test]
fn data_loss_is_accepted_only_after_a_proof_was_looked_for() {
    let (mut bench, mut leader) = settled("a b c", 1);
    bench.ok(failover(None, true));
    assert!(matches!(
        bench.state().operation.as_ref().unwrap().kind,
        OperationKind::Failover { accept_data_loss: true, .. }
    ));
    leader.plan(&bench);
    leader.pass_ms(LOSS_SETTLE.as_millis() as u64 - 1);
    leader.hears("b", sealed_report(&sealed("b", 3, 2, 500)));
    assert_eq!(rules(&leader.plan(&bench)).last(), Some(&"takeover.read-quorum"));
    let mut proven = leader.clone();
    proven.hears("c", sealed_report(&sealed("c", 3, 2, 600)));
    let Some(Change::Grant(grant)) = proven.plan(&bench).proposal else { panic!("no grant") };
    assert_eq!((grant.member, grant.accept_data_loss), (m("c"), None));
    leader.pass_ms(1);
    leader.hears("b", sealed_report(&sealed("b", 3, 2, 500)));
    let Some(Change::Grant(grant)) = leader.plan(&bench).proposal else { panic!("no grant") };
    assert_eq!((grant.member.clone(), grant.accept_data_loss), (m("b"), Some(1)));
    bench.ok(Change::Grant(grant));
}

#[test]
fn what_an_operation_may_start() {
    let (mut bench, leader) = settled("a b c", 1);
    let check = |bench: &Bench, leader: &Leader, target: Option<&str>| {
        let target = target.map(m);
        switchover_check(bench.state(), &leader.observed, target.as_ref(), leader.now)
            .map(|t| t.to_string())
            .map_err(|p| p.iter().map(|p| p.rule().name).collect::<Vec<_>>())
    };
    assert_eq!(check(&bench, &leader, None), Ok("b".to_owned()));
    assert_eq!(check(&bench, &leader, Some("c")), Ok("c".to_owned()));
    assert_eq!(check(&bench, &leader, Some("a")), Err(vec!["switchover.target-is-standby"]));
    assert_eq!(check(&bench, &leader, Some("x")), Err(vec!["member.exists"]));
    let mut later = leader.clone();
    later.pass_ms(2_001);
    assert_eq!(check(&bench, &later, Some("c")), Err(vec!["switchover.target-reports"]));
    assert_eq!(check(&bench, &later, None), Err(vec!["switchover.target"]));

    let silent = Some(std::time::Duration::from_millis(100));
    let hand = |bench: &Bench, target: Option<&str>, loss| {
        let target = target.map(m);
        failover_check(bench.state(), &leader.observed, silent, target.as_ref(), loss, leader.now)
            .map_err(|p| p.iter().map(|p| p.rule().name).collect::<Vec<_>>())
    };
    assert_eq!(hand(&bench, None, false), Err(vec!["failover.primary-gone"]));
    assert_eq!(hand(&bench, None, true), Ok(()));
    bench.ok(tagged("c"));
    assert_eq!(hand(&bench, Some("c"), true), Err(vec!["switchover.target-tag"]));
    assert_eq!(check(&bench, &leader, Some("c")), Err(vec!["switchover.target-tag"]));
    bench.ok(switchover("b"));
    assert_eq!(check(&bench, &leader, None), Err(vec!["operation.one-at-a-time"]));
}

#[test]
fn an_operation_ends_although_the_new_primary_never_becomes_active() {
    let (mut bench, mut leader) = settled("a b c", 1);
    bench.ok(switchover("b"));
    leader.hears("a", ended("a", 2, false));
    bench.ok(leader.plan(&bench).proposal.unwrap());
    leader.hears("a", sealed_report(&holder("a", 3, 2, 500, 2)));
    leader.hears("b", sealed_report(&sealed("b", 3, 2, 500)));
    bench.ok(leader.plan(&bench).proposal.unwrap());
    bench.ok(promotion(&bench, 500));
    // No standby is left to acknowledge the barrier, or the new primary itself is down. The
    // failover continues, but the operation must finish.
    for holder_is_there in [true, false] {
        let (mut bench, mut leader) = (bench.clone(), leader.clone());
        for _ in 0..130 {
            leader.pass_ms(500);
            if holder_is_there {
                leader.renewed(3);
                leader.hears("b", primary("b", 3, "", None));
            }
            if let Some(change @ Change::FinishOperation { .. }) = leader.plan(&bench).proposal {
                bench.ok(change);
                break;
            }
        }
        assert!(bench.state().operation.is_none(), "the holder is there: {holder_is_there}");
        let finished = bench.state().finished.back().unwrap();
        assert!(matches!(finished.outcome, Outcome::Failed { .. }));
    }
}

/// Makes `a` the active primary of `epoch` and returns the failure text of the last operation.
fn told_once_active(bench: &mut Bench, epoch: u64) -> String {
    let evidence = vec![holder("a", epoch, 2, 500, 2), sealed("b", epoch, 2, 500)];
    bench.ok(grant(bench, "a", evidence, any(epoch, 1, "b")));
    bench.ok(promotion(bench, 500));
    bench.ok(activation(bench));
    let ended = bench.state().finished.back().unwrap();
    let Outcome::Failed { why } = &ended.outcome else { panic!("{ended:?}") };
    failure(bench.state(), ended.operation.id, why)
}

#[test]
fn a_failed_switchover_gives_no_reason_that_is_not_true() {
    let (mut bench, _) = settled("a b c", 1);
    bench.ok(switchover("c"));
    bench.close(CloseReason::Switchover, true);
    // The target died while it had as much WAL as the others.
    let told = told_once_active(&mut bench.clone(), 3);
    assert!(told.starts_with("c was not ready to take over in time"), "{told}");
    // The target was granted the epoch but could not be promoted.
    let evidence = vec![holder("a", 3, 2, 500, 2), sealed("c", 3, 2, 500)];
    bench.ok(grant(&bench, "c", evidence, any(3, 1, "a")));
    bench.close(CloseReason::GivenUp, true);
    let told = told_once_active(&mut bench, 4);
    assert!(told.starts_with("c was to be promoted and gave up, so a became"), "{told}");
}

/// Replication slots that clients use on the primary must exist on the next one, if they can be
/// synchronized.
#[test]
fn slots_that_clients_use_are_waited_for() {
    let (bench, mut leader) = settled("a b c", 1);
    let slot = |(name, copied): &(&str, bool)| ClientSlot {
        name: (*name).to_owned(),
        logical: true,
        copied: *copied,
    };
    let with = |report: Report, slots: &[(&str, bool)]| Report {
        slots: slots.iter().map(slot).collect(),
        ..report
    };
    let leads = primary("a", 2, "b c", Some(&bench.state().syncs));
    // Slot "own" is not synchronized, so it is lost whichever standby is promoted.
    leader.hears("a", with(leads, &[("app", true), ("own", false)]));
    let check = |leader: &Leader, target: Option<&str>, slots| {
        let (state, target) = (bench.state(), target.map(m));
        switchover_check_with(state, &leader.observed, target.as_ref(), slots, leader.now)
            .map(|t| t.to_string())
            .map_err(|p| p.iter().map(ToString::to_string).collect::<Vec<_>>().join("; "))
    };
    let missing = |name: &str| {
        Err(format!(
            "{name} has no copy yet of slots that clients use on the primary: app (logical)"
        ))
    };
    assert_eq!(check(&leader, Some("c"), Slots::Needed), missing("c"));
    assert_eq!(check(&leader, None, Slots::Needed), missing("b"), "it says what is waited for");
    assert_eq!(check(&leader, None, Slots::GivenUp), Ok("b".to_owned()));
    // A slot left over from its time as primary is not a synchronized copy.
    leader.hears("b", with(standby("b", 2, 500), &[("app", false)]));
    leader.hears("c", with(standby("c", 2, 500), &[("app", true)]));
    assert_eq!(check(&leader, Some("b"), Slots::Needed), missing("b"));
    assert_eq!(check(&leader, None, Slots::Needed), Ok("c".to_owned()), "who has it comes first");
    let lacked = lacked_slots(bench.state(), &leader.observed, &m("c"), leader.now);
    assert_eq!(lacked.iter().map(|s| s.name.as_str()).collect::<Vec<_>>(), ["own"]);
    // An older agent does not report its slots.
    let mut old = standby("b", 2, 500);
    old.about.level = Default::default();
    leader.hears("b", old);
    assert_eq!(check(&leader, Some("b"), Slots::Needed), Ok("b".to_owned()));
}
