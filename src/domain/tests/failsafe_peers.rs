//! Tests of failsafe peers, the members that can extend the primary's lease while no controller
//! responds: which of them a failover can rely on, which may be removed, and what happens when all
//! are lost.

use quorate_types::{Epoch, Lsn};

use crate::apply::{check_spec, recover};
use crate::fixture::{
    Bench, QUIET_MS, SYSTEM, TERM, TestLeader, WALL, activation, any, cluster, grant, guard,
    holder, m, names, numbered, promotion, register, report, rules, sealed, sealed_report, spec,
    standby,
};
use crate::plan::{OperationProblem, check_restore};
use crate::protocol::failsafe::{FailsafeRule, Witnesses, is_lapsed};
use crate::protocol::lineage::Lineage;
use crate::state::command::{Change, Command, Grant, GrantBasis, Rejection};
use crate::state::feature_level::FeatureLevel;
use crate::state::generation::Generation;
use crate::state::membership::{MembershipChange, MembershipRefusal};
use crate::state::observation::{MemberCondition, MemberReport, SealedState};
use crate::state::recovery::{Recovery, RecoverySource, Verification};
use crate::state::{CloseReason, ClusterSpec, SynchronousMode};

const EPOCH: Epoch = Epoch(2);

/// Builds a cluster in which `a` is the active primary of epoch 2, chosen with `ANY 1 (b)` and
/// failsafe enabled. `b` and `c` are its failsafe peers, and `c` is not promotable. `d` joined
/// later and is now the only synchronous standby.
fn bench() -> Bench {
    let mut bench = Bench::empty();
    let plain = spec("a b c", SynchronousMode::Quorum, 1);
    bench.ok(Change::CreateCluster { spec: ClusterSpec { failsafe: true, ..plain } });
    for name in ["a", "b", "c"] {
        bench.ok(register(name, &format!("node-{name}"), None));
    }
    bench.ok(Change::BeginBootstrap { member: m("a") });
    bench.ok(Change::FinishBootstrap { member: m("a"), system_id: SYSTEM, epoch: Epoch(1) });
    bench.ok(grant(&bench, "a", vec![holder("a", 2, 1, 100, 1)], any(2, 1, "b")));
    bench.ok(promotion(&bench, 200));
    bench.ok(activation(&bench));
    bench.ok(crate::fixture::tagged("c"));
    bench.ok(register("d", "node-d", None));
    change_sync_to(&mut bench, "d");
    assert_eq!(bench.state().tenure.as_ref().unwrap().peers, names("b c"));
    bench
}

/// Changes the synchronous configuration to `ANY 1 (list)`.
fn change_sync_to(bench: &mut Bench, list: &str) {
    let to = numbered(bench, any(bench.state().epoch.0, 1, list));
    let (expect_epoch, expect_syncs) = (bench.state().epoch, bench.state().syncs.clone());
    bench.ok(Change::BeginSyncChange { expect_epoch, expect_syncs, to });
    let expect_syncs = bench.state().syncs.clone();
    bench.ok(Change::FinishSyncChange { expect_epoch, expect_syncs });
}

/// Builds the failover report of a member that has all WAL of epoch 2 and is sealed for epoch 3.
fn sealed_after_epoch_two(name: &str) -> SealedState {
    let lineage = Lineage::root(Epoch(1)).with(EPOCH, Lsn(200));
    SealedState { lineage, ..sealed(name, 3, 2, 500) }
}

fn grant_with_witnesses(bench: &Bench, witnesses: &[(&str, u64)]) -> Change {
    let mut change = grant(bench, "d", vec![sealed_after_epoch_two("d")], any(3, 1, "b"));
    let promises = witnesses.iter().map(|(name, promised)| (m(name), Epoch(*promised)));
    if let Change::Grant(grant) = &mut change {
        grant.witnesses = promises.collect();
    }
    change
}

/// Returns [`bench`] with the quorum rule, `ANY 1 (list)`, and the epoch closed.
fn closed_with_quorum_rule(list: &str, reason: CloseReason) -> Bench {
    let mut bench = bench();
    change_sync_to(&mut bench, list);
    bench.control.level = FeatureLevel::THIRD;
    bench.close(CloseReason::LeaseLost, false);
    let tenure = bench.control.clusters.get_mut(&cluster()).unwrap().tenure.as_mut().unwrap();
    tenure.failsafe_rule = FailsafeRule::SyncQuorum;
    tenure.closed.as_mut().unwrap().reason = reason;
    bench
}

fn is_lapsed_with(bench: &Bench, witnesses: &[&str]) -> bool {
    let promises: Witnesses = witnesses.iter().map(|name| (m(name), Epoch(3))).collect();
    is_lapsed(bench.state(), bench.state().tenure.as_ref().unwrap(), &promises)
}

#[test]
fn read_quorum_that_joined_later_is_witness_under_the_quorum_rule() {
    assert_eq!(bench().state().tenure.as_ref().unwrap().failsafe_rule, FailsafeRule::AllPeers);
    let mut bench = closed_with_quorum_rule("d", CloseReason::LeaseLost);
    assert!(!is_lapsed_with(&bench, &["b", "c"]), "d alone extends the lease");
    bench.ok(grant_with_witnesses(&bench, &[]));
    assert_eq!(bench.state().tenure.as_ref().unwrap().failsafe_rule, FailsafeRule::SyncQuorum);
}

#[test]
fn only_the_statement_that_the_primary_is_down_replaces_witnesses() {
    for primary_is_down in [false, true] {
        let mut bench = closed_with_quorum_rule("b d", CloseReason::LeaseLost);
        assert!(is_lapsed_with(&bench, &["b", "d"]) && is_lapsed_with(&bench, &["a"]));
        bench.ok(Change::StartFailover {
            expect_epoch: EPOCH,
            target: None,
            accept_data_loss: true,
            primary_is_down,
            by: "test".into(),
        });
        assert_eq!(is_lapsed_with(&bench, &["d"]), primary_is_down);
    }
}

#[test]
fn restore_is_refused_while_failsafe_may_keep_the_primary_running() {
    let bench = closed_with_quorum_rule("b d", CloseReason::LeaseLost);
    let mut leader = TestLeader::new();
    for (name, may_run) in [("d", true), ("b", false)] {
        leader.receive(name, standby(name, 2, 500));
        let level = FeatureLevel::THIRD;
        let checked = check_restore(bench.state(), &leader.observed, &m("d"), level, leader.now);
        assert_eq!(checked.err(), may_run.then(|| vec![OperationProblem::PrimaryMayRun(m("a"))]));
    }
}

#[test]
fn two_missing_members_may_be_primary_and_standby_of_a_forgotten_epoch() {
    let mut bench = closed_with_quorum_rule("d", CloseReason::Recovered);
    for (unreachable, is_enough) in [("a b", false), ("a", true)] {
        let (lost, unreachable) = (names("a b"), names(unreachable));
        bench.control.clusters.get_mut(&cluster()).unwrap().verify =
            Some(Verification { raised: true, lost, unreachable, complete: true });
        assert_eq!(is_lapsed_with(&bench, &["c", "d"]), is_enough);
    }
}

#[test]
fn nofailover_peer_can_be_witness() {
    let mut bench = bench();
    bench.close(CloseReason::LeaseLost, false);
    let rule = |bench: &mut Bench, promises: &[(&str, u64)]| {
        let change = grant_with_witnesses(bench, promises);
        bench.rejected(change).rule().name
    };
    assert_eq!(rule(&mut bench, &[]), "failsafe.peer-sealed");
    assert_eq!(
        rule(&mut bench, &[("c", 2)]),
        "failsafe.peer-sealed",
        "c is not sealed for the next epoch, so it may promise again"
    );
    assert_eq!(rule(&mut bench, &[("d", 3)]), "failsafe.peer-sealed", "d is not a failsafe peer");
    assert_eq!(rule(&mut bench, &[("x", 3)]), "failsafe.peer-sealed", "x is not a member");
    let mut more = bench.clone();
    more.ok(grant_with_witnesses(&more, &[("c", 3)]));
    // The holder is a witness whatever its data: its PostgreSQL of that epoch has stopped.
    bench.ok(grant_with_witnesses(&bench, &[("a", 3)]));
}

#[test]
fn failsafe_witness_does_not_affect_candidate_choice() {
    let mut bench = bench();
    change_sync_to(&mut bench, "b d");
    bench.close(CloseReason::LeaseLost, false);
    // The read quorum needs both b and d, and b is only a witness.
    let refused = bench.rejected(grant_with_witnesses(&bench, &[("b", 3), ("c", 3)]));
    assert_eq!(refused.rule().name, "takeover.read-quorum");
}

#[test]
fn grant_without_witnesses_field_deserializes() {
    let bench = bench();
    let Change::Grant(grant) = grant_with_witnesses(&bench, &[("c", 3)]) else { unreachable!() };
    let mut json = serde_json::to_value(&grant).unwrap();
    json.as_object_mut().unwrap().remove("witnesses").unwrap();
    let old: Grant = serde_json::from_value(json).unwrap();
    assert_eq!(old, Grant { witnesses: Witnesses::new(), ..grant });
}

#[test]
fn the_leader_names_witnesses_where_they_are_needed() {
    let mut bench = bench();
    let mut leader = TestLeader::new();
    leader.plan(&bench);
    leader.advance_ms(2_500);
    leader.receive("d", standby("d", 2, 500));
    assert_eq!(leader.plan(&bench).proposal, None, "no standby could be promoted");
    leader.receive("c", standby("c", 2, 500));
    let plan = leader.plan(&bench);
    assert!(matches!(plan.proposal, Some(Change::Close { .. })), "{plan:?}");
    // A delayed standby, which might need hours of replay to seal, is not waited for.
    let mut late = bench.clone();
    let mut delayed = crate::fixture::tagged("c");
    if let Change::RegisterMember { tags, .. } = &mut delayed {
        tags.delay_ms = 1_000;
    }
    late.ok(delayed);
    assert_eq!(leader.plan(&late).proposal, None);

    bench.close(CloseReason::LeaseLost, false);
    leader.plan(&bench);
    leader.advance_ms(10_000);
    leader.receive("d", sealed_report(&sealed_after_epoch_two("d")));
    // c has promised the primary to abstain, so it does not report the end of its WAL.
    leader.receive("c", MemberReport { promised: Epoch(3), ..standby("c", 2, 500) });
    let plan = leader.plan(&bench);
    assert!(rules(&plan).contains(&"failsafe.peer-sealed"), "{plan:?}");
    assert_eq!(plan.proposal, None);
    // An unproven clone is good enough as a witness.
    let mut copy = sealed_report(&sealed_after_epoch_two("c"));
    if let MemberCondition::Standby(view) = &mut copy.condition {
        view.counts = false;
    }
    leader.receive("c", copy);
    let plan = leader.plan(&bench);
    let Some(Change::Grant(granted)) = &plan.proposal else { panic!("{plan:?}") };
    assert_eq!(granted.basis, GrantBasis::Expired { term: TERM });
    assert_eq!(granted.evidence.len(), 1);
    assert_eq!(granted.witnesses, [(m("c"), Epoch(3))].into());
    bench.ok(plan.proposal.unwrap());
}

#[test]
fn seal_from_another_guard_instance_is_no_witness() {
    let mut bench = bench();
    bench.close(CloseReason::LeaseLost, false);
    let mut leader = TestLeader::new();
    leader.plan(&bench);
    leader.advance_ms(10_000);
    leader.receive("d", sealed_report(&sealed_after_epoch_two("d")));
    leader.receive(
        "c",
        MemberReport { guard: Some(guard(b'Z')), ..sealed_report(&sealed_after_epoch_two("c")) },
    );
    assert_eq!(leader.plan(&bench).proposal, None);
}

#[test]
fn max_lag_is_measured_from_lsn_sent_to_peers() {
    let mut bench = Bench::empty();
    let plain = spec("a b c", SynchronousMode::Async, 0);
    let max_lag_bytes = Some(1000);
    bench.ok(Change::CreateCluster {
        spec: ClusterSpec { failsafe: true, max_lag_bytes, write_quorum_min: 0, ..plain },
    });
    for name in ["a", "b", "c"] {
        bench.ok(register(name, &format!("node-{name}"), None));
    }
    bench.ok(Change::BeginBootstrap { member: m("a") });
    bench.ok(Change::FinishBootstrap { member: m("a"), system_id: SYSTEM, epoch: Epoch(1) });
    bench.ok(grant(&bench, "a", vec![holder("a", 2, 1, 100, 1)], any(2, 0, "")));
    bench.ok(promotion(&bench, 200));
    bench.ok(activation(&bench));
    bench.ok(Change::NotePosition { expect_epoch: EPOCH, lsn: Lsn(600) });
    bench.close(CloseReason::LeaseLost, false);
    let plan = |reported_lsn: Option<u64>| {
        let mut leader = TestLeader::new();
        leader.plan(&bench);
        leader.advance_ms(20_000);
        leader.plan(&bench);
        for name in ["b", "c"] {
            let mut sealed = sealed_report(&sealed_after_epoch_two(name));
            if let MemberCondition::Standby(view) = &mut sealed.condition {
                view.primary_end = reported_lsn.map(|lsn| (EPOCH, Lsn(lsn)));
            }
            leader.receive(name, sealed);
        }
        leader.plan(&bench)
    };
    assert!(matches!(plan(None).proposal, Some(Change::Grant(_))), "{:?}", plan(None));
    // The primary kept writing without controllers and without streaming standbys.
    let far = plan(Some(90_000));
    assert_eq!(far.proposal, None);
    assert_eq!(rules(&far).last(), Some(&"takeover.max-lag"));
}

// ---- member removal ----

fn begin_removal(member: &str, epoch: u64) -> Change {
    let (expect_epoch, by) = (Epoch(epoch), "ops".to_owned());
    Change::Membership(MembershipChange::BeginRemoval { expect_epoch, member: m(member), by })
}

fn finish_removal(member: &str, epoch: u64) -> Change {
    let expect_epoch = Epoch(epoch);
    Change::Membership(MembershipChange::FinishRemoval { expect_epoch, member: m(member) })
}

#[test]
fn last_failsafe_peer_cannot_be_removed() {
    let mut bench = bench();
    bench.ok(begin_removal("c", 2));
    // The same holds while the other peer's removal is pending.
    let refused = bench.rejected(begin_removal("b", 2));
    assert_eq!(refused.rule().name, "failsafe.last-peer");
    let last_peer = MembershipRefusal::LastPeer { member: m("b"), holder: m("a"), epoch: EPOCH };
    assert_eq!(refused, Rejection::Membership(last_peer));
    // The leader also considers whether the other peers respond.
    let mut leader = TestLeader::new();
    leader.plan(&bench);
    let check = |leader: &TestLeader| {
        crate::plan::check_member_removal(bench.state(), &leader.observed, &m("b"), leader.now)
    };
    assert_eq!(check(&leader).map_err(|e| e.rule().name), Err("failsafe.last-peer"));
    leader.receive("c", standby("c", 2, 500));
    leader.receive("d", standby("d", 2, 500));
    assert_ne!(check(&leader).map_err(|e| e.rule().name), Err("failsafe.last-peer"));
    bench.ok(finish_removal("c", 2));
    assert_eq!(bench.rejected(begin_removal("b", 2)).rule().name, "failsafe.last-peer");
    // The fix: fail over to `d`, which makes `a` a peer.
    bench.close(CloseReason::LeaseLost, false);
    bench.ok(Change::RecordStop { expect_epoch: EPOCH });
    bench.ok(grant(&bench, "d", vec![sealed_after_epoch_two("d")], any(3, 1, "a")));
    bench.ok(promotion(&bench, 600));
    bench.ok(activation(&bench));
    bench.ok(begin_removal("b", 3));
    bench.ok(finish_removal("b", 3));
    assert_eq!(bench.state().tenure.as_ref().unwrap().peers, names("a"));
}

#[test]
fn one_of_two_members_can_be_removed_once_failsafe_is_off() {
    let mut bench = Bench::active("a b", 1);
    let on = |bench: &mut Bench, failsafe: bool| {
        let spec = ClusterSpec { failsafe, ..bench.state().spec.clone() };
        let expect_revision = bench.state().spec_revision;
        check_spec(bench.state(), expect_revision, &spec).unwrap();
        bench.ok(Change::UpdateSpec { expect_revision, spec, by: "ops".to_owned() });
    };
    let again = |bench: &mut Bench| {
        let epoch = bench.state().epoch.0;
        bench.close(CloseReason::GivenUp, true);
        let mut a = holder("a", epoch + 1, epoch, 1000 * epoch, epoch);
        a.lineage = bench.state().lineage.clone();
        bench.ok(grant(bench, "a", vec![a], any(epoch + 1, 0, "")));
        bench.ok(promotion(bench, 1000 * (epoch + 1)));
        bench.ok(activation(bench));
    };
    let mut spec = bench.state().spec.clone();
    spec.write_quorum_min = 0;
    bench.ok(Change::UpdateSpec {
        expect_revision: bench.state().spec_revision,
        spec,
        by: "ops".to_owned(),
    });
    // b's removal begins, and an epoch with failsafe starts before it completes.
    bench.ok(begin_removal("b", 2));
    on(&mut bench, true);
    again(&mut bench);
    assert_eq!(bench.rejected(finish_removal("b", 3)).rule().name, "failsafe.last-peer");
    let plan = {
        let mut leader = TestLeader::new();
        leader.receive("a", crate::fixture::primary("a", 3, "", Some(&bench.state().syncs)));
        leader.receive("b", standby("b", 3, 500));
        leader.plan(&bench)
    };
    let Some(Change::Membership(MembershipChange::AbandonRemoval { why, .. })) = &plan.proposal
    else {
        panic!("{plan:?}")
    };
    assert!(why.contains("last failsafe peer"), "{why}");
    bench.ok(plan.proposal.unwrap());
    on(&mut bench, false);
    assert_eq!(
        bench.rejected(begin_removal("b", 3)).rule().name,
        "failsafe.last-peer",
        "disabling failsafe takes effect only in the next epoch"
    );
    again(&mut bench);
    bench.ok(begin_removal("b", 4));
    bench.ok(finish_removal("b", 4));
}

// ---- manually recovered control plane ----

fn raise(bench: &Bench, list: &[&str]) -> Change {
    let known = list.iter().map(|n| (m(n), EPOCH)).collect();
    Change::RaiseEpoch { expect_epoch: bench.state().epoch, known, accept_missing: None }
}

/// A control plane recovery declares `a` and `b` lost. `c`, the last failsafe peer, reports once
/// and is permanently lost after the recovery has raised the cluster's epoch. `d` has all WAL.
#[test]
fn a_peer_that_is_lost_after_the_epoch_was_raised_can_be_accepted() {
    let mut bench = bench();
    let recovery = Recovery {
        generation: Generation(2),
        source: RecoverySource::Snapshot,
        node: "node-x".to_owned(),
        by: "me".to_owned(),
        at: WALL,
        lost: vec!["node-a".to_owned(), "node-b".to_owned()],
        retired: Vec::new(),
        proven: false,
        members_complete: true,
    };
    recover(&mut bench.control, &recovery);
    bench.ok(raise(&bench, &["c", "d"]));
    let first = bench.state().epoch;
    let mut leader = TestLeader::new();
    leader.plan(&bench);
    leader.advance_ms(QUIET_MS);
    let receive_d = |leader: &mut TestLeader, bench: &Bench| {
        let promised = bench.state().epoch.next();
        let d = SealedState { promised, ..sealed_after_epoch_two("d") };
        leader.receive("d", MemberReport { promised, ..sealed_report(&d) });
    };
    receive_d(&mut leader, &bench);
    assert_eq!(leader.plan(&bench).proposal, None, "the operator has not accepted data loss");
    bench.ok(Change::StartFailover {
        expect_epoch: first,
        target: None,
        accept_data_loss: true,
        primary_is_down: false,
        by: "me".to_owned(),
    });
    // While c reports, it only has to be sealed.
    let mut other = leader.clone();
    other.plan(&bench);
    other.advance_ms(6_000);
    receive_d(&mut other, &bench);
    let down = MemberReport { promised: first, ..report("c", MemberCondition::Down) };
    other.receive("c", down);
    assert!(!matches!(other.plan(&bench).proposal, Some(Change::RaiseEpoch { .. })));

    // A restarting agent does not count as lost.
    let mut soon = leader.clone();
    soon.receive("c", report("c", MemberCondition::Down));
    soon.plan(&bench);
    soon.advance_ms(6_000);
    receive_d(&mut soon, &bench);
    assert!(!matches!(soon.plan(&bench).proposal, Some(Change::RaiseEpoch { .. })));

    leader.plan(&bench);
    leader.advance_ms(6_000);
    receive_d(&mut leader, &bench);
    let raised = leader.plan(&bench).proposal.unwrap();
    assert!(matches!(raised, Change::RaiseEpoch { .. }), "{raised:?}");
    bench.ok(raised);
    assert!(bench.state().epoch > first.next());
    assert_eq!(bench.state().verify.as_ref().unwrap().lost, names("a b c"));
    // The epoch is not raised again.
    leader.plan(&bench);
    leader.advance_ms(6_000);
    receive_d(&mut leader, &bench);
    let plan = leader.plan(&bench);
    let Some(Change::Grant(granted)) = &plan.proposal else { panic!("{plan:?}") };
    assert_eq!(granted.member, m("d"));
    let change = plan.proposal.unwrap();
    let command = Command { cluster: cluster(), at: WALL, change: change.clone() };
    assert!(serde_json::to_string(&command).is_ok());
    bench.ok(change);
}
