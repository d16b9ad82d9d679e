//! Tests of failovers and planned stops while standbys lag in replay.

use std::time::Duration;

use crate::fixture::{
    Bench, TestLeader, activation, any, grant, guard, m, names, primary, promotion, report, sealed,
    sealed_report, standby,
};
use crate::member::replay::{ReplayCause, ReplayStatus};
use crate::plan::tests::{ended_report, grantee, healthy_cluster};
use crate::plan::{OperationProblem, ReplayQuorum, check_restart, check_switchover};
use crate::state::command::Change;
use crate::state::feature_level::FeatureLevel;
use crate::state::observation::{MemberCondition, MemberReport, SealedState};

fn crashed(members: &str) -> (Bench, TestLeader) {
    crashed_with_quorum(members, 1)
}

fn crashed_with_quorum(members: &str, write_quorum: u32) -> (Bench, TestLeader) {
    let (mut bench, mut leader) = healthy_cluster(members, write_quorum);
    leader.observed.level = FeatureLevel::FOURTH;
    bench.control.level = FeatureLevel::FOURTH;
    leader.receive("a", ended_report("a", 2, true));
    while bench.state().open_tenure().is_some() {
        bench.ok(leader.plan(&bench).proposal.unwrap());
    }
    (bench, leader)
}

fn seal(bench: &Bench, name: &str, lsn: u64) -> SealedState {
    SealedState { lineage: bench.state().lineage.clone(), ..sealed(name, 3, 2, lsn) }
}

fn replaying(sealed: SealedState) -> MemberReport {
    let starting = report(sealed.member.as_str(), MemberCondition::Starting);
    MemberReport { early_seal: Some(SealedState { replaying: true, ..sealed }), ..starting }
}

/// Builds a failover in which `c` and `d` have replayed up to LSN 600, and `b` is still needed.
fn awaiting_b() -> (Bench, TestLeader) {
    let (bench, mut leader) = crashed("a b c d");
    for name in ["c", "d"] {
        leader.receive(name, sealed_report(&seal(&bench, name, 600)));
    }
    assert!(!continues(&bench, &mut leader));
    (bench, leader)
}

fn continues(bench: &Bench, leader: &mut TestLeader) -> bool {
    matches!(leader.plan(bench).proposal, Some(Change::Grant(_) | Change::CatchUp(_)))
}

#[test]
fn replaying_standby_counts_but_is_neither_promoted_nor_synchronous() {
    let (mut bench, mut leader) = awaiting_b();
    let change = leader.receive("b", replaying(seal(&bench, "b", 600))).plan(&bench).proposal;
    assert_eq!(grantee(change.clone()), "c");
    bench.ok(change.unwrap());
    assert_eq!(bench.state().current_sync().unwrap().members, names("d"));
}

#[test]
fn wal_that_only_a_replaying_standby_has_is_fetched_first() {
    let (mut bench, mut leader) = awaiting_b();
    let change = leader.receive("b", replaying(seal(&bench, "b", 700))).plan(&bench).proposal;
    let Some(Change::CatchUp(order)) = &change else { panic!("{change:?}") };
    assert_eq!((&order.member, &order.source.member), (&m("c"), &m("b")));
    bench.ok(change.unwrap());
    assert!(!continues(&bench, &mut leader));
    leader.receive("c", sealed_report(&seal(&bench, "c", 700)));
    assert_eq!(grantee(leader.plan(&bench).proposal), "c");
}

#[test]
fn invalid_early_seals_do_not_count() {
    let (bench, mut leader) = awaiting_b();
    let valid = seal(&bench, "b", 600);
    let reverted = seal(&bench, "b", 400);
    leader.receive("b", standby("b", 2, 500));
    for invalid in [
        SealedState { promised: bench.state().epoch, ..valid.clone() },
        SealedState { guard: guard(0), ..valid.clone() },
        reverted,
    ] {
        assert!(!continues(&bench, leader.receive("b", replaying(invalid.clone()))), "{invalid:?}");
    }
    assert!(continues(&bench, leader.receive("b", replaying(valid))));
    leader.observed.level = FeatureLevel::THIRD;
    assert!(!continues(&bench, &mut leader));
}

#[test]
fn failover_waits_for_a_replaying_standby_that_commits_need() {
    let (bench, mut leader) = crashed("a b c");
    leader.receive("c", sealed_report(&seal(&bench, "c", 600)));
    assert!(!continues(&bench, leader.receive("b", replaying(seal(&bench, "b", 600)))));
}

/// Lets half a second pass with `b` as the primary, and returns the write quorum.
fn write_quorum_with(bench: &mut Bench, leader: &mut TestLeader, streaming: &str) -> u32 {
    leader.advance_ms(500);
    leader.renewed(3);
    leader.receive("b", primary("b", 3, streaming, Some(&bench.state().syncs)));
    leader.receive("c", report("c", MemberCondition::Starting));
    for name in streaming.split_whitespace() {
        leader.receive(name, standby(name, 3, 500));
    }
    if let Some(change @ (Change::BeginSyncChange { .. } | Change::FinishSyncChange { .. })) =
        leader.plan(bench).proposal
    {
        bench.ok(change);
    }
    bench.state().current_sync().unwrap().w
}

#[test]
fn new_primary_waits_only_for_the_minimum_quorum_until_more_standbys_stream() {
    let (mut bench, mut leader) = crashed_with_quorum("a b c", 2);
    let granted = (0..10).find_map(|_| {
        leader.advance_ms(500);
        leader.receive("b", sealed_report(&seal(&bench, "b", 500)));
        leader.receive("c", replaying(seal(&bench, "c", 500))).plan(&bench).proposal
    });
    bench.ok(granted.unwrap());
    assert_eq!(bench.state().current_sync().unwrap().w, 1);
    bench.ok(promotion(&bench, 500));
    let mut active = bench.clone();
    active.ok(activation(&active));
    for _ in 0..4 {
        assert_eq!(write_quorum_with(&mut active, &mut leader, "a"), 1);
    }
    for _ in 0..30 {
        assert_eq!(write_quorum_with(&mut bench, &mut leader, ""), 1);
    }
    let quorums = [(); 4].map(|()| write_quorum_with(&mut active, &mut leader, "a c"));
    assert_eq!(quorums.last(), Some(&2));
}

#[test]
fn grant_to_a_replaying_standby_is_rejected() {
    let (mut bench, _) = crashed("a b c");
    let evidence =
        vec![SealedState { replaying: true, ..seal(&bench, "b", 700) }, seal(&bench, "c", 600)];
    let rejection = bench.rejected(grant(&bench, "b", evidence, any(3, 1, "c")));
    assert!(rejection.to_string().contains("has not replayed"), "{rejection}");
}

fn slow(name: &str) -> MemberReport {
    let replay = ReplayStatus { backlog_bytes: 1 << 30, ..ReplayStatus::default() };
    MemberReport { replay: Some(replay), ..standby(name, 2, 500) }
}

fn blocked(name: &str) -> MemberReport {
    let cause = ReplayCause::Query { session: None };
    let replay =
        ReplayStatus { backlog_bytes: 100, waiting_ms: 5000, cause, ..ReplayStatus::default() };
    MemberReport { replay: Some(replay), ..standby(name, 2, 500) }
}

/// Returns the members whose replay lag refuses an operation.
fn lagging<T>(checked: Result<T, Vec<OperationProblem>>) -> String {
    let member = |problem| match problem {
        OperationProblem::ReplayLag { member, .. } => member.to_string(),
        other => panic!("{other}"),
    };
    checked.err().into_iter().flatten().map(member).collect()
}

#[test]
fn switchover_needs_a_target_that_has_replayed() {
    for behind in [slow, blocked] {
        let (bench, mut leader) = healthy_cluster("a b c", 1);
        let check = |leader: &TestLeader, target: Option<&str>| {
            check_switchover(bench.state(), &leader.observed, target.map(m).as_ref(), leader.now)
        };
        assert_eq!(check(&leader, None), Ok(m("b")));
        leader.receive("b", behind("b"));
        assert_eq!(check(&leader, None), Ok(m("c")));
        assert_eq!(lagging(check(&leader, Some("b"))), "b");
        leader.receive("c", behind("c"));
        assert_eq!(lagging(check(&leader, None)), "b");
    }
}

#[test]
fn restart_is_refused_if_commits_would_wait_for_replay() {
    let restart = |members: &str, behind: &[(&str, MemberReport)], member: &str| {
        let (bench, mut leader) = healthy_cluster(members, 1);
        for (name, report) in behind {
            leader.receive(name, report.clone());
        }
        lagging(check_restart(
            bench.state(),
            &leader.observed,
            Some(&m(member)),
            false,
            true,
            leader.now,
        ))
    };
    assert_eq!(restart("a b c", &[("b", slow("b"))], "a"), "");
    assert_eq!(restart("a b c", &[("b", slow("b")), ("c", blocked("c"))], "a"), "bc");
    assert_eq!(restart("a b c", &[("b", slow("b")), ("c", slow("c"))], "b"), "");
    assert_eq!(restart("a b", &[("b", slow("b"))], "b"), "b");
    assert_eq!(restart("a b", &[("b", blocked("b"))], "b"), "");
}

#[test]
fn primary_that_shuts_down_is_no_future_standby() {
    let bench = Bench::active("a b c", 1);
    let awaited = |shutdown_s: Option<u64>| {
        ReplayQuorum::new(bench.state(), &m("a"), &m("b"), shutdown_s.map(Duration::from_secs))
            .awaited(|name| Some(*name == m("b")))
    };
    assert_eq!([None, Some(1), Some(20)].map(awaited), [vec![], vec![m("c")], vec![]]);
}
