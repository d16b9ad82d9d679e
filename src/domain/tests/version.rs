//! Tests of members whose agents are older than the active feature level, and of a promoted member
//! that never passes its barrier for such a reason.

use quorate_types::Epoch;

use crate::command::Change;
use crate::fixture::{
    Bench, Leader, any, grant, holder, m, names, primary, promotion, rules, sealed, sealed_report,
    standby,
};
use crate::level::Level;
use crate::observation::{About, Report};
use crate::plan::tests::{ended, settled};
use crate::plan::{OperationProblem, PROMOTION_DEADLINE, failover_check, switchover_check};
use crate::state::CloseReason;
use crate::sync::SyncConfig;

/// Converts a report into one from an agent that predates the active feature level.
fn old(report: Report) -> Report {
    Report { about: About::default(), ..report }
}

/// Builds a cluster that is active in epoch 2 with primary `a`, at the second feature level.
fn raised(list: &str, w: u32) -> (Bench, Leader) {
    let (bench, mut leader) = settled(list, w);
    leader.observed.level = Level::SECOND;
    (bench, leader)
}

fn gives_up(change: Option<Change>) -> bool {
    matches!(change, Some(Change::Close { reason: CloseReason::GivenUp, stopped: false, .. }))
}

#[test]
fn it_confirms_no_commit() {
    let (bench, mut leader) = raised("a b c", 1);
    let syncs = bench.state().syncs.clone();
    leader.hears("a", primary("a", 2, "b c", Some(&syncs)));
    leader.hears("b", standby("b", 2, 500)).hears("c", old(standby("c", 2, 500)));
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
    leader.hears("a", primary("a", 2, "b c", Some(&syncs)));
    let finish = leader.plan(&bench).proposal.unwrap();
    assert!(matches!(finish, Change::FinishSyncChange { .. }), "{finish:?}");
    bench.ok(finish);
    leader.pass_ms(60_000);
    leader.renewed(2);
    let syncs = bench.state().syncs.clone();
    leader.hears("a", primary("a", 2, "b c", Some(&syncs)));
    leader.hears("b", standby("b", 2, 500)).hears("c", old(standby("c", 2, 500)));
    assert_eq!(leader.plan(&bench).proposal, None);
    leader.hears("c", standby("c", 2, 500));
    match leader.plan(&bench).proposal {
        Some(Change::BeginSyncChange { to, .. }) => assert_eq!(to.members, names("b c")),
        other => panic!("{other:?}"),
    }
}

#[test]
fn it_is_granted_nothing_and_proves_nothing() {
    let (mut bench, mut leader) = raised("a b c", 1);
    leader.hears("a", ended("a", 2, true));
    let change = leader.plan(&bench).proposal;
    bench.ok(change.unwrap());
    let hear = |leader: &mut Leader| {
        leader.hears("b", old(sealed_report(&sealed("b", 3, 2, 900))));
        leader.hears("c", sealed_report(&sealed("c", 3, 2, 500)));
    };
    hear(&mut leader);
    let plan = leader.plan(&bench);
    assert_eq!(plan.proposal, None);
    assert_eq!(rules(&plan), ["member.version", "takeover.read-quorum"]);
    leader.hears("a", sealed_report(&holder("a", 3, 2, 900, 2)));
    hear(&mut leader);
    let Some(Change::Grant(grant)) = leader.plan(&bench).proposal else { panic!("no grant") };
    assert_eq!(grant.member, m("a"));
    assert!(grant.evidence.iter().all(|s| s.member != m("b")));
    assert_eq!(grant.sync.members, names("c"));
    // After an upgrade, the member is eligible again.
    leader.hears("b", sealed_report(&sealed("b", 3, 2, 901)));
    let Some(Change::Grant(grant)) = leader.plan(&bench).proposal else { panic!("no grant") };
    assert_eq!(grant.member, m("b"));
}

#[test]
fn it_does_not_stay_primary_where_another_can_lead() {
    let (bench, mut leader) = raised("a b c", 1);
    let holder = primary("a", 2, "b c", Some(&bench.state().syncs));
    leader.hears("a", old(holder)).hears("b", standby("b", 2, 500));
    leader.hears("c", old(standby("c", 2, 500)));
    let plan = leader.plan(&bench);
    assert_eq!(rules(&plan)[..2], ["member.version"; 2]);
    assert!(!gives_up(plan.proposal), "b alone proves nothing");
    leader.hears("c", standby("c", 2, 500));
    assert!(gives_up(leader.plan(&bench).proposal));
}

#[test]
fn it_is_no_target() {
    let (bench, mut leader) = raised("a b c", 1);
    leader.hears("a", primary("a", 2, "b c", Some(&bench.state().syncs)));
    leader.hears("b", old(standby("b", 2, 500))).hears("c", standby("c", 2, 500));
    let (state, seen, b) = (bench.state(), &leader.observed, m("b"));
    let why = || vec![OperationProblem::Outdated(m("b"))];
    assert_eq!(switchover_check(state, seen, Some(&b), leader.now), Err(why()));
    assert_eq!(switchover_check(state, seen, None, leader.now), Ok(m("c")));
    assert_eq!(failover_check(state, seen, None, Some(&b), true, leader.now), Err(why()));
}

#[test]
fn a_promoted_member_that_is_never_confirmed_though_all_stream_gives_way() {
    let (mut bench, mut leader) = settled("a b c", 1);
    bench.close(CloseReason::Crashed, true);
    let both = vec![sealed("b", 3, 2, 500), sealed("c", 3, 2, 500)];
    let change = grant(&bench, "b", both, any(3, 1, "a c"));
    bench.ok(change);
    let change = promotion(&bench, 500);
    bench.ok(change);
    leader.plan(&bench);
    let wait = |leader: &mut Leader, confirmed: Option<&[SyncConfig]>, streaming| {
        leader.pass_ms(PROMOTION_DEADLINE.as_millis() as u64);
        leader.renewed(3);
        leader.hears("a", standby("a", 3, 600)).hears("c", standby("c", 3, 600));
        leader.hears("b", primary("b", 3, streaming, confirmed));
        gives_up(leader.plan(&bench).proposal)
    };
    assert!(!wait(&mut leader, None, ""), "they may be rewound for long");
    assert!(!wait(&mut leader, None, "c"), "it has only just come");
    let all = bench.state().syncs.clone();
    assert!(!wait(&mut leader, Some(&all), "c"), "it is through");
    assert!(wait(&mut leader, None, "c"));
    // If no other member can be promoted, the leader keeps waiting.
    leader.hears("a", ended("a", 2, true)).hears("c", ended("c", 2, true));
    assert!(!gives_up(leader.plan(&bench).proposal));
    assert_eq!(bench.state().epoch, Epoch(3));
}
