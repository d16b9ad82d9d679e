//! Tests of a recovered control plane whose state may be stale.

use std::collections::BTreeMap;

use quorate_types::{Epoch, Lsn};

use super::recover;
use crate::fixture::{
    Bench, QUIET_MS, TestLeader, WALL, activation, any, cluster, grant, holder, m, promotion,
    report, rules, sealed, sealed_report, standby,
};
use crate::plan::tests::grantee;
use crate::protocol::lineage::Lineage;
use crate::state::command::{Change, Rejection};
use crate::state::event::EventKind;
use crate::state::generation::Generation;
use crate::state::observation::{DataDirState, MemberCondition, MemberReport};
use crate::state::recovery::{RECOVERY_EPOCH_GAP, Recovery, RecoverySource};
use crate::state::{CloseReason, SynchronousMode};

fn recovery(lost: &[&str], proven: bool) -> Recovery {
    Recovery {
        generation: Generation(2),
        source: RecoverySource::Survivor,
        node: "node-a".to_owned(),
        by: "me".to_owned(),
        at: WALL,
        lost: lost.iter().map(|n| (*n).to_owned()).collect(),
        retired: Vec::new(),
        proven,
        members_complete: true,
    }
}

/// Builds a test cluster that was active in epoch 2 with `ANY 1 (b c)` before its control plane was
/// manually recovered.
fn recovered(lost: &[&str]) -> (Bench, TestLeader) {
    let mut bench = Bench::active("a b c", 1);
    recover(&mut bench.control, &recovery(lost, false));
    (bench, TestLeader::new())
}

fn report_promising(name: &str, promised: u64) -> MemberReport {
    MemberReport { promised: Epoch(promised), ..report(name, MemberCondition::Down) }
}

fn known_epochs(list: &[(&str, u64)]) -> BTreeMap<quorate_types::MemberName, Epoch> {
    list.iter().map(|(name, epoch)| (m(name), Epoch(*epoch))).collect()
}

fn raise(bench: &Bench, list: &[(&str, u64)]) -> Change {
    let expect_epoch = bench.state().epoch;
    Change::RaiseEpoch { expect_epoch, known: known_epochs(list), accept_missing: None }
}

#[test]
fn proven_state_is_unchanged() {
    let mut bench = Bench::active("a b c", 1);
    let before = bench.state().clone();
    recover(&mut bench.control, &recovery(&["node-c"], true));
    let after = bench.state();
    assert_eq!(
        (&after.tenure, &after.syncs, &after.verify),
        (&before.tenure, &before.syncs, &None)
    );
    let event = &after.history.back().unwrap().kind;
    assert!(
        matches!(event, EventKind::ControlPlaneRecovered { proven: true, lost, .. } if lost.len() == 1)
    );
}

#[test]
fn unproven_state_closes_the_epoch_and_grants_nothing() {
    let (mut bench, _) = recovered(&[]);
    let closed = bench.state().tenure.clone().unwrap().closed.unwrap();
    assert_eq!(closed.reason, CloseReason::Recovered);
    let all = vec![holder("a", 3, 2, 500, 2), sealed("b", 3, 2, 500)];
    let refused = bench.rejected(grant(&bench, "a", all, any(3, 1, "b c")));
    assert_eq!(refused.rule().name, "recovery.all-sealed");
}

#[test]
fn a_member_that_only_the_others_remember_is_waited_for() {
    let (bench, mut leader) = recovered(&[]);
    leader.advance_ms(QUIET_MS);
    leader.receive("a", report_promising("a", 2)).receive("b", report_promising("b", 2));
    for (remembered, is_raised) in [("d", false), ("a", true)] {
        let known_members = vec![m(remembered)];
        leader.receive("c", MemberReport { known_members, ..report_promising("c", 2) });
        let plan = leader.plan(&bench);
        assert_eq!(plan.proposal.is_some(), is_raised, "{plan:?}");
        assert_eq!(rules(&plan).contains(&"recovery.all-members"), !is_raised, "{plan:?}");
    }
}

#[test]
fn epoch_is_raised_above_all_known_epochs() {
    let (mut bench, mut leader) = recovered(&[]);
    leader.advance_ms(QUIET_MS);
    leader.receive("a", report_promising("a", 2)).receive("b", report_promising("b", 7));
    let plan = leader.plan(&bench);
    assert_eq!(plan.proposal, None);
    assert!(rules(&plan).contains(&"recovery.all-members"), "{plan:?}");
    let refused = bench.rejected(raise(&bench, &[("a", 2), ("b", 7)]));
    assert_eq!(refused, Rejection::Unverified { missing: vec![m("c")] });

    leader.receive("c", report_promising("c", 5));
    bench.ok(leader.plan(&bench).proposal.unwrap());
    let raised = 8 + RECOVERY_EPOCH_GAP;
    assert_eq!(bench.state().epoch, Epoch(raised), "epoch 7 may have been granted");
    assert!(bench.state().verify.as_ref().unwrap().raised);
    // Sealing for the next epoch does not raise it again.
    for name in ["a", "b", "c"] {
        leader.receive(
            name,
            MemberReport {
                promised: Epoch(raised + 1),
                ..sealed_report(&sealed(name, raised + 1, 2, 100))
            },
        );
    }
    assert_eq!(grantee(leader.plan(&bench).proposal), "a");
}

#[test]
fn epoch_is_not_raised_before_members_can_register() {
    let (bench, mut leader) = recovered(&[]);
    for name in ["a", "b", "c"] {
        leader.receive(name, report_promising(name, 2));
    }
    assert_eq!(leader.plan(&bench).proposal, None);
    leader.advance_ms(QUIET_MS);
    for name in ["a", "b", "c"] {
        leader.receive(name, report_promising(name, 2));
    }
    assert!(matches!(leader.plan(&bench).proposal, Some(Change::RaiseEpoch { .. })));
}

#[test]
fn most_wal_wins_even_from_an_unknown_epoch() {
    let (mut bench, _) = recovered(&[]);
    // Epoch 5 was granted to b and streamed to c, and this state does not know it.
    bench.ok(raise(&bench, &[("a", 3), ("b", 5), ("c", 5)]));
    assert_eq!(bench.state().epoch, Epoch(6 + RECOVERY_EPOCH_GAP));
    let next = bench.state().epoch.next().0;
    let of_five = Lineage::root(Epoch(1)).with(Epoch(2), Lsn(200)).with(Epoch(5), Lsn(520));
    let a = holder("a", next, 2, 900, 2);
    let mut b = holder("b", next, 5, 600, 5);
    let mut c = sealed("c", next, 5, 650);
    (b.lineage, c.lineage) = (of_five.clone(), of_five.clone());
    let some = vec![a.clone(), b.clone()];
    let refused = bench.rejected(grant(&bench, "b", some, any(next, 1, "a c")));
    assert_eq!(refused.rule().name, "recovery.all-sealed", "c may have more WAL");
    let all = vec![a, b, c];
    let refused = bench.rejected(grant(&bench, "a", all.clone(), any(next, 1, "b c")));
    assert_eq!(refused.rule().name, "takeover.best-candidate");
    bench.ok(grant(&bench, "c", all, any(next, 1, "a b")));
    assert!(
        bench.state().verify.is_some(),
        "all members are required until the new epoch is active"
    );
    let start = Change::RecordPromotion {
        expect_epoch: Epoch(next),
        guard: bench.state().tenure.as_ref().unwrap().guard.clone(),
        lineage: of_five.with(Epoch(next), Lsn(660)),
    };
    bench.ok(start);
    bench.ok(activation(&bench));
    assert_eq!(bench.state().verify, None);
}

#[test]
fn member_lost_between_grant_and_activation_is_still_required() {
    let (mut bench, _) = recovered(&[]);
    bench.ok(raise(&bench, &[("a", 2), ("b", 2), ("c", 2)]));
    let next = bench.state().epoch.next().0;
    let all = |e| vec![holder("a", e, 2, 500, 2), sealed("b", e, 2, 400), sealed("c", e, 2, 400)];
    bench.ok(grant(&bench, "a", all(next), any(next, 1, "b c")));
    bench.ok(promotion(&bench, 600));
    bench.close(CloseReason::LeaseLost, false);
    let rest = vec![sealed("b", next + 1, 2, 400), sealed("c", next + 1, 2, 400)];
    let refused = bench.rejected(grant(&bench, "b", rest, any(next + 1, 1, "a c")));
    assert_eq!(refused.rule().name, "recovery.all-sealed");
}

#[test]
fn lost_member_requires_accepting_data_loss() {
    let (mut bench, mut leader) = recovered(&["node-b"]);
    leader.advance_ms(QUIET_MS);
    leader.receive("a", report_promising("a", 2)).receive("c", report_promising("c", 2));
    bench.ok(leader.plan(&bench).proposal.unwrap());
    // An epoch that only b was granted is not granted again.
    assert_eq!(bench.state().epoch, Epoch(3 + RECOVERY_EPOCH_GAP));
    let next = bench.state().epoch.next().0;
    let both = |leader: &mut TestLeader| {
        for (name, lsn) in [("a", 400), ("c", 500)] {
            let sealed = sealed(name, next, 2, lsn);
            leader.receive(name, MemberReport { promised: Epoch(next), ..sealed_report(&sealed) });
        }
    };
    both(&mut leader);
    let plan = leader.plan(&bench);
    assert_eq!(plan.proposal, None);
    assert!(rules(&plan).contains(&"recovery.all-sealed"), "{plan:?}");
    let expect_epoch = bench.state().epoch;
    bench.ok(Change::StartFailover {
        expect_epoch,
        target: None,
        accept_data_loss: true,
        primary_is_down: false,
        by: "me".to_owned(),
    });
    leader.plan(&bench);
    leader.advance_ms(6_000);
    both(&mut leader);
    let change = leader.plan(&bench).proposal;
    assert_eq!(grantee(change.clone()), "c");
    bench.ok(change.unwrap());
    let event = &bench.state().history.back().unwrap().kind;
    assert!(matches!(event, EventKind::Granted { data_loss_accepted: true, .. }), "{event:?}");
}

#[test]
fn returning_lost_member_is_a_candidate() {
    let (mut bench, _) = recovered(&["node-b"]);
    bench.ok(raise(&bench, &[("a", 2), ("c", 2)]));
    let next = bench.state().epoch.next().0;
    let five = Lineage::root(Epoch(1)).with(Epoch(2), Lsn(200)).with(Epoch(5), Lsn(520));
    let mut b = holder("b", next, 5, 900, 5);
    b.lineage = five;
    let all = vec![holder("a", next, 2, 500, 2), b, sealed("c", next, 2, 500)];
    bench.ok(grant(&bench, "b", all, any(next, 1, "a c")));
}

#[test]
fn a_member_that_knows_a_later_epoch_raises_it_again() {
    let (mut bench, mut leader) = recovered(&["node-b"]);
    bench.ok(raise(&bench, &[("a", 2), ("c", 2)]));
    let epoch = bench.state().epoch.0;
    leader.advance_ms(QUIET_MS);
    leader
        .receive("a", report_promising("a", epoch + 1))
        .receive("c", report_promising("c", epoch + 1));
    assert!(!matches!(leader.plan(&bench).proposal, Some(Change::RaiseEpoch { .. })));
    leader.receive("b", report_promising("b", epoch + 5));
    bench.ok(leader.plan(&bench).proposal.unwrap());
    assert_eq!(bench.state().epoch, Epoch(epoch + 6 + RECOVERY_EPOCH_GAP));
}

#[test]
fn higher_known_epoch_closes_an_inactive_epoch() {
    let (mut bench, mut leader) = recovered(&[]);
    bench.ok(raise(&bench, &[("a", 2), ("b", 2), ("c", 2)]));
    let next = bench.state().epoch.next().0;
    let rest = [sealed("b", next, 2, 400), sealed("c", next, 2, 400)];
    let all = [vec![holder("a", next, 2, 500, 2)], rest.to_vec()].concat();
    bench.ok(grant(&bench, "a", all, any(next, 1, "b c")));
    // Member d joined after the state was saved, and appears between the grant and the promotion.
    let register_unknown = Change::RegisterMember {
        member: m("d"),
        node: quorate_types::NodeName::new("node-d").unwrap(),
        address: "d:5432".to_owned(),
        agent_address: None,
        priority: 0,
        tags: Default::default(),
        system_id: bench.state().system_id,
    };
    bench.ok(register_unknown);
    leader.advance_ms(QUIET_MS);
    for (name, epoch) in [("a", next), ("b", next), ("c", next), ("d", 900)] {
        leader.receive(name, report_promising(name, epoch));
    }
    let change = leader.plan(&bench).proposal.unwrap();
    assert!(
        matches!(change, Change::Close { reason: CloseReason::Recovered, stopped: false, .. }),
        "{change:?}"
    );
    bench.ok(change);
    bench.ok(leader.plan(&bench).proposal.unwrap());
    assert_eq!(bench.state().epoch, Epoch(901 + RECOVERY_EPOCH_GAP));
    assert!(bench.state().verify.is_some());
}

/// After a control plane recovery, a failover requires accepting data loss if the recovered member
/// list may be incomplete: `a b c` report, but a member `d` that joined later could have the
/// acknowledged commits.
#[test]
fn incomplete_member_list_requires_accepting_data_loss() {
    let mut bench = Bench::active("a b c", 1);
    let unconfirmed = Recovery { members_complete: false, ..recovery(&[], false) };
    recover(&mut bench.control, &unconfirmed);
    let mut leader = TestLeader::new();
    let all = [("a", 2), ("b", 2), ("c", 2)];
    let send_reports = |leader: &mut TestLeader| {
        for (name, epoch) in all {
            leader.receive(name, report_promising(name, epoch));
        }
    };
    leader.advance_ms(QUIET_MS);
    send_reports(&mut leader);
    let plan = leader.plan(&bench);
    assert_eq!(plan.proposal, None);
    assert!(rules(&plan).contains(&"recovery.members-complete"), "{plan:?}");
    assert_eq!(bench.rejected(raise(&bench, &all)).rule().name, "recovery.members-complete");
    let evidence = vec![holder("a", 3, 2, 500, 2), sealed("b", 3, 2, 400), sealed("c", 3, 2, 400)];
    let refused = bench.rejected(grant(&bench, "a", evidence, any(3, 1, "b c")));
    assert_eq!(
        refused.rule().name,
        "recovery.all-members",
        "no grant is allowed before the epoch is raised"
    );

    let expect_epoch = bench.state().epoch;
    bench.ok(Change::StartFailover {
        expect_epoch,
        target: None,
        accept_data_loss: true,
        primary_is_down: false,
        by: "me".to_owned(),
    });
    leader.plan(&bench);
    leader.advance_ms(6_000);
    send_reports(&mut leader);
    bench.ok(leader.plan(&bench).proposal.unwrap());
    let next = bench.state().epoch.next().0;
    assert_eq!(next, 4 + RECOVERY_EPOCH_GAP);
    let evidence = vec![holder("a", next, 2, 500, 2), sealed("b", next, 2, 400)];
    for sealed in evidence.into_iter().chain([sealed("c", next, 2, 400)]) {
        let name = sealed.member.to_string();
        leader.receive(&name, MemberReport { promised: Epoch(next), ..sealed_report(&sealed) });
    }
    assert_eq!(grantee(leader.plan(&bench).proposal), "a");
}

#[test]
fn stale_state_never_bootstraps() {
    let mut bench = Bench::registered("a b c", SynchronousMode::Quorum, 1);
    recover(&mut bench.control, &recovery(&[], false));
    let begin = Change::BeginBootstrap { member: m("a") };
    assert_eq!(bench.rejected(begin.clone()).rule().name, "recovery.all-members");
    let mut leader = TestLeader::new();
    leader.advance_ms(QUIET_MS);
    for name in ["a", "b"] {
        leader
            .receive(name, MemberReport { data: DataDirState::Empty, ..report_promising(name, 0) });
    }
    leader.receive("c", MemberReport { data: DataDirState::Empty, ..report_promising("c", 4) });
    let plan = leader.plan(&bench);
    assert_eq!(plan.proposal, None);
    assert!(rules(&plan).contains(&"recovery.state-too-old"));
    let refused = bench.rejected(raise(&bench, &[("a", 0), ("b", 0), ("c", 4)]));
    assert_eq!(refused.rule().name, "recovery.state-too-old");
    bench.ok(raise(&bench, &[("a", 0), ("b", 0), ("c", 1)]));
    assert_eq!(bench.state().verify, None);
    bench.ok(begin);
}

#[test]
fn epoch_is_not_raised_without_a_recovery() {
    let mut bench = Bench::active("a b", 1);
    bench.close(CloseReason::LeaseLost, false);
    bench.rejected(raise(&bench, &[("a", 2), ("b", 9)]));
    assert_eq!(standby("b", 2, 100).highest_known_epoch(), Epoch(2));
    assert!(bench.control.cluster(&cluster()).is_some());
}
