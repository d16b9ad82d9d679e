//! Tests of members whose agents are too old for the feature level in effect, and of a promoted
//! member that never gets its standbys' acknowledgment to accept writes for such a reason.

use quorate_types::Epoch;

use crate::fixture::{
    Bench, TestLeader, any, grant, holder, m, names, primary, promotion, rules, sealed,
    sealed_report, standby,
};
use crate::plan::tests::{ended_report, healthy_cluster};
use crate::plan::{OperationProblem, PROMOTION_DEADLINE, check_failover, check_switchover};
use crate::protocol::sync_config::SyncConfig;
use crate::state::CloseReason;
use crate::state::command::Change;
use crate::state::feature_level::FeatureLevel;
use crate::state::observation::{MemberReport, NodeInfo};

/// Converts a report into one from an agent that is too old for the feature level in effect.
fn outdated(report: MemberReport) -> MemberReport {
    MemberReport { about: NodeInfo::default(), ..report }
}

/// Builds a cluster with `a` as active primary of epoch 2, at feature level 2 (the second version
/// of the feature set).
fn at_second_level(list: &str, w: u32) -> (Bench, TestLeader) {
    let (bench, mut leader) = healthy_cluster(list, w);
    leader.observed.level = FeatureLevel::SECOND;
    (bench, leader)
}

fn closes_epoch(change: Option<Change>) -> bool {
    matches!(change, Some(Change::Close { reason: CloseReason::GivenUp, stopped: false, .. }))
}

#[test]
fn outdated_member_is_not_a_synchronous_standby() {
    let (bench, mut leader) = at_second_level("a b c", 1);
    let syncs = bench.state().syncs.clone();
    leader.receive("a", primary("a", 2, "b c", Some(&syncs)));
    leader.receive("b", standby("b", 2, 500)).receive("c", outdated(standby("c", 2, 500)));
    let plan = leader.plan(&bench);
    match &plan.proposal {
        Some(Change::BeginSyncChange { to, .. }) => assert_eq!(to.members, names("b")),
        other => panic!("{other:?}"),
    }
    assert!(rules(&plan).contains(&"member.version"), "{:?}", plan.findings);
    // The member is not added back while it is outdated.
    let (mut bench, change) = (bench, plan.proposal.unwrap());
    bench.ok(change);
    let syncs = bench.state().syncs.clone();
    leader.receive("a", primary("a", 2, "b c", Some(&syncs)));
    let finish = leader.plan(&bench).proposal.unwrap();
    assert!(matches!(finish, Change::FinishSyncChange { .. }), "{finish:?}");
    bench.ok(finish);
    leader.advance_ms(60_000);
    leader.renewed(2);
    let syncs = bench.state().syncs.clone();
    leader.receive("a", primary("a", 2, "b c", Some(&syncs)));
    leader.receive("b", standby("b", 2, 500)).receive("c", outdated(standby("c", 2, 500)));
    assert_eq!(leader.plan(&bench).proposal, None);
    leader.receive("c", standby("c", 2, 500));
    match leader.plan(&bench).proposal {
        Some(Change::BeginSyncChange { to, .. }) => assert_eq!(to.members, names("b c")),
        other => panic!("{other:?}"),
    }
}

#[test]
fn outdated_member_gets_no_grant_and_is_not_evidence() {
    let (mut bench, mut leader) = at_second_level("a b c", 1);
    leader.receive("a", ended_report("a", 2, true));
    let change = leader.plan(&bench).proposal;
    bench.ok(change.unwrap());
    let send_reports = |leader: &mut TestLeader| {
        leader.receive("b", outdated(sealed_report(&sealed("b", 3, 2, 900))));
        leader.receive("c", sealed_report(&sealed("c", 3, 2, 500)));
    };
    send_reports(&mut leader);
    let plan = leader.plan(&bench);
    assert_eq!(plan.proposal, None);
    assert_eq!(rules(&plan), ["member.version", "takeover.read-quorum"]);
    leader.receive("a", sealed_report(&holder("a", 3, 2, 900, 2)));
    send_reports(&mut leader);
    let Some(Change::Grant(grant)) = leader.plan(&bench).proposal else {
        panic!("expected a grant")
    };
    assert_eq!(grant.member, m("a"));
    assert!(grant.evidence.iter().all(|s| s.member != m("b")));
    assert_eq!(grant.sync.members, names("c"));
    // After an upgrade, the member is eligible again.
    leader.receive("b", sealed_report(&sealed("b", 3, 2, 901)));
    let Some(Change::Grant(grant)) = leader.plan(&bench).proposal else {
        panic!("expected a grant")
    };
    assert_eq!(grant.member, m("b"));
}

#[test]
fn outdated_primary_is_replaced_when_possible() {
    let (bench, mut leader) = at_second_level("a b c", 1);
    let holder = primary("a", 2, "b c", Some(&bench.state().syncs));
    leader.receive("a", outdated(holder)).receive("b", standby("b", 2, 500));
    leader.receive("c", outdated(standby("c", 2, 500)));
    let plan = leader.plan(&bench);
    assert_eq!(rules(&plan)[..2], ["member.version"; 2]);
    assert!(!closes_epoch(plan.proposal), "b alone is not a read quorum");
    leader.receive("c", standby("c", 2, 500));
    assert!(closes_epoch(leader.plan(&bench).proposal));
}

#[test]
fn outdated_member_is_not_a_switchover_or_failover_target() {
    let (bench, mut leader) = at_second_level("a b c", 1);
    leader.receive("a", primary("a", 2, "b c", Some(&bench.state().syncs)));
    leader.receive("b", outdated(standby("b", 2, 500))).receive("c", standby("c", 2, 500));
    let (state, observed, b) = (bench.state(), &leader.observed, m("b"));
    let problems = || vec![OperationProblem::Outdated(m("b"))];
    assert_eq!(check_switchover(state, observed, Some(&b), leader.now), Err(problems()));
    assert_eq!(check_switchover(state, observed, None, leader.now), Ok(m("c")));
    assert_eq!(check_failover(state, observed, None, Some(&b), true, leader.now), Err(problems()));
}

#[test]
fn promoted_member_stuck_at_barrier_is_replaced() {
    let (mut bench, mut leader) = healthy_cluster("a b c", 1);
    bench.close(CloseReason::Crashed, true);
    let both = vec![sealed("b", 3, 2, 500), sealed("c", 3, 2, 500)];
    let change = grant(&bench, "b", both, any(3, 1, "a c"));
    bench.ok(change);
    let change = promotion(&bench, 500);
    bench.ok(change);
    leader.plan(&bench);
    let wait = |leader: &mut TestLeader, acknowledged: Option<&[SyncConfig]>, streaming| {
        leader.advance_ms(PROMOTION_DEADLINE.as_millis() as u64);
        leader.renewed(3);
        leader.receive("a", standby("a", 3, 600)).receive("c", standby("c", 3, 600));
        leader.receive("b", primary("b", 3, streaming, acknowledged));
        closes_epoch(leader.plan(&bench).proposal)
    };
    assert!(!wait(&mut leader, None, ""), "the standbys may need a long rewind");
    assert!(!wait(&mut leader, None, "c"), "c has only just started streaming");
    let all = bench.state().syncs.clone();
    assert!(!wait(&mut leader, Some(&all), "c"), "the barrier has passed");
    assert!(wait(&mut leader, None, "c"));
    // If no other member can be promoted, the leader keeps waiting.
    leader.receive("a", ended_report("a", 2, true)).receive("c", ended_report("c", 2, true));
    assert!(!closes_epoch(leader.plan(&bench).proposal));
    assert_eq!(bench.state().epoch, Epoch(3));
}
