//! Tests of each rule of failsafe mode, in which a primary keeps running while no controller
//! responds.

use std::collections::BTreeSet;

use quorate_types::{BootTime, Epoch};

use super::{
    Abstention, PromiseDenial, PromiseRequest, TTL_MS_MAX, Witnesses, check_request,
    extendable_tenure, is_lapsed, next_request_time, sealed_promises,
};
use crate::fixture::{
    Bench, TERM, TestLeader, activation, any, at_ms, cluster, grant, guard, holder, m, names,
    promotion, register, rules, sealed, sealed_report, spec, standby,
};
use crate::member::desired::desired;
use crate::member::member_record::MemberRecord;
use crate::member::reconcile::{Action, LocalState, ProcessState, reconcile};
use crate::protocol::lease::{HolderLease, LeaseTiming};
use crate::state::command::{Change, GrantBasis, Rejection};
use crate::state::membership::MembershipChange;
use crate::state::observation::SealedState;
use crate::state::{CloseReason, ClusterSpec, ClusterState, SynchronousMode, Tenure};

/// Builds a cluster in which `a` is the running primary of epoch 2, with failsafe mode enabled and
/// `ANY 2 (b c)`. Either standby alone is a read quorum.
fn bench() -> Bench {
    active("a b c", true)
}

fn active(list: &str, failsafe: bool) -> Bench {
    let mut bench = Bench::empty();
    let others: Vec<&str> = list.split_whitespace().skip(1).collect();
    let w = others.len() as u32;
    let mode = if w == 0 { SynchronousMode::Async } else { SynchronousMode::Quorum };
    bench.ok(Change::CreateCluster { spec: ClusterSpec { failsafe, ..spec(list, mode, w) } });
    for name in list.split_whitespace() {
        bench.ok(register(name, &format!("node-{name}"), None));
    }
    bench.ok(Change::BeginBootstrap { member: m("a") });
    bench.ok(Change::FinishBootstrap {
        member: m("a"),
        system_id: crate::fixture::SYSTEM,
        epoch: Epoch(1),
    });
    let sync = any(2, w, &others.join(" "));
    bench.ok(grant(&bench, "a", vec![holder("a", 2, 1, 100, 1)], sync));
    bench.ok(promotion(&bench, 200));
    bench.ok(activation(&bench));
    bench
}

fn request() -> PromiseRequest {
    let timing = LeaseTiming::default();
    PromiseRequest {
        cluster: cluster(),
        peer: m("b"),
        holder: m("a"),
        epoch: Epoch(2),
        guard: guard(b'a'),
        ttl_ms: timing.ttl_ms,
        clock_error_ppm: timing.clock_error_ppm,
        end: None,
    }
}

fn peer_reply(state: &ClusterState, promised: u64) -> Result<(), PromiseDenial> {
    check_request(&request(), Epoch(promised), false, Some(state))
}

fn lapsed(state: &ClusterState, tenure: &Tenure, evidence: &[SealedState]) -> bool {
    is_lapsed(state, tenure, &sealed_promises(evidence, &Witnesses::new()))
}

/// Builds the failover report of standby `b`, which has all WAL of epoch 2 and has stopped
/// streaming to await epoch 3.
fn sealed_b() -> SealedState {
    let lineage =
        crate::protocol::lineage::Lineage::root(Epoch(1)).with(Epoch(2), quorate_types::Lsn(200));
    SealedState { lineage, ..sealed("b", 3, 2, 500) }
}

#[test]
fn the_grant_fixes_failsafe_and_its_peers() {
    let mut bench = bench();
    let tenure = bench.state().tenure.clone().unwrap();
    assert!(tenure.failsafe);
    assert_eq!(tenure.peers, names("b c"));
    bench.ok(register("d", "node-d", None));
    assert_eq!(
        bench.state().tenure.as_ref().unwrap().peers,
        names("b c"),
        "the peers are fixed for the epoch"
    );
    let off = active("a b c", false);
    assert!(!off.state().tenure.as_ref().unwrap().failsafe);
    // A lone member has no peer to ask, and no peer whose seal could end failsafe.
    let alone = active("a", true);
    assert!(!alone.state().tenure.as_ref().unwrap().failsafe);
}

#[test]
fn old_state_deserializes_without_failsafe() {
    let bench = bench();
    let mut json = serde_json::to_value(bench.state()).unwrap();
    let strip = |value: &mut serde_json::Value, keys: &[&str]| {
        let map = value.as_object_mut().unwrap();
        keys.iter().for_each(|k| _ = map.remove(*k).unwrap());
    };
    strip(&mut json["tenure"], &["failsafe", "peers"]);
    strip(&mut json["spec"], &["failsafe"]);
    strip(&mut json["members"]["a"], &["agent_address"]);
    let old: ClusterState = serde_json::from_value(json).unwrap();
    assert!(!old.spec.failsafe);
    let tenure = old.tenure.unwrap();
    assert!(!tenure.failsafe && tenure.peers.is_empty());
}

#[test]
fn a_peer_promises_the_holder_that_it_knows() {
    let bench = bench();
    assert_eq!(peer_reply(bench.state(), 2), Ok(()));
    assert_eq!(
        peer_reply(bench.state(), 1),
        Ok(()),
        "the peer may not have followed the primary yet"
    );
}

#[test]
fn a_peer_that_has_promised_a_later_epoch_does_not_promise() {
    let bench = bench();
    assert_eq!(peer_reply(bench.state(), 3), Err(PromiseDenial::Promised { promised: Epoch(3) }));
    let blind = check_request(&request(), Epoch(3), false, None);
    assert_eq!(
        blind,
        Err(PromiseDenial::Promised { promised: Epoch(3) }),
        "the peer refuses even without replicated state"
    );
}

#[test]
fn a_primary_does_not_promise() {
    let bench = bench();
    let answer = check_request(&request(), Epoch(2), true, Some(bench.state()));
    assert_eq!(answer, Err(PromiseDenial::Leads));
}

#[test]
fn peer_does_not_promise_for_closed_epoch() {
    let mut bench = bench();
    bench.close(CloseReason::LeaseLost, false);
    assert_eq!(peer_reply(bench.state(), 2), Err(PromiseDenial::Closed { epoch: Epoch(2) }));
    bench.ok(grant(&bench, "b", vec![sealed_b()], any(3, 1, "c")));
    assert_eq!(peer_reply(bench.state(), 2), Err(PromiseDenial::Another { known: Epoch(3) }));
}

#[test]
fn a_peer_does_not_promise_another_holder_or_guard() {
    let bench = bench();
    let ask =
        |question: PromiseRequest| check_request(&question, Epoch(2), false, Some(bench.state()));
    let another = Err(PromiseDenial::Another { known: Epoch(2) });
    assert_eq!(ask(PromiseRequest { guard: guard(b'Z'), ..request() }), another);
    assert_eq!(ask(PromiseRequest { holder: m("c"), ..request() }), another);
    assert_eq!(
        ask(PromiseRequest { epoch: Epoch(3), ..request() }),
        another,
        "the peer's replicated state is behind the request"
    );
}

#[test]
fn peer_without_state_promises_only_the_epoch_it_followed() {
    assert_eq!(check_request(&request(), Epoch(2), false, None), Ok(()));
    let lost = check_request(&request(), Epoch(0), false, None);
    assert_eq!(
        lost,
        Err(PromiseDenial::Unknown { epoch: Epoch(2) }),
        "the peer's member record may have been lost"
    );
}

#[test]
fn out_of_range_timing_is_denied() {
    let bench = bench();
    for (ttl_ms, clock_error_ppm) in [(0, 0), (TTL_MS_MAX + 1, 0), (u64::MAX, 0), (1, 500_000)] {
        let question = PromiseRequest { ttl_ms, clock_error_ppm, ..request() };
        let answer = check_request(&question, Epoch(2), false, Some(bench.state()));
        assert_eq!(answer, Err(PromiseDenial::BadTimes { ttl_ms, clock_error_ppm }));
    }
}

#[test]
fn promise_outlasts_lease_under_clock_drift() {
    let mut abstention = Abstention::new(at_ms(0));
    let bench = bench();
    abstention.promise(&request(), at_ms(10_000));
    let until = abstention.until(Some(bench.state()));
    assert_eq!(until, at_ms(10_000).plus(LeaseTiming::default().failover_wait()));
    // An older request does not shorten the abstention.
    abstention.promise(&request(), at_ms(9_000));
    assert_eq!(abstention.until(Some(bench.state())), until);
}

#[test]
fn restarted_agent_abstains_as_if_it_had_promised() {
    let started = at_ms(10_000);
    let abstention = Abstention::new(started);
    assert_eq!(
        abstention.until(None),
        BootTime::from_nanos(u64::MAX),
        "the agent abstains until it has replicated state"
    );
    let with = bench();
    assert_eq!(
        abstention.until(Some(with.state())),
        started.plus(LeaseTiming::default().failover_wait())
    );
    let mut stopped = with.clone();
    stopped.close(CloseReason::Switchover, true);
    assert_eq!(abstention.until(Some(stopped.state())), at_ms(0), "a switchover does not wait");
    let without = active("a b c", false);
    assert_eq!(
        abstention.until(Some(without.state())),
        at_ms(0),
        "the agent does not abstain without failsafe"
    );
}

#[test]
fn only_own_active_open_epoch_is_extendable() {
    let mut bench = bench();
    let mine =
        |bench: &Bench| extendable_tenure(bench.state(), &m("a"), Epoch(2), &guard(b'a')).is_some();
    assert!(mine(&bench));
    assert!(extendable_tenure(bench.state(), &m("b"), Epoch(2), &guard(b'a')).is_none());
    assert!(extendable_tenure(bench.state(), &m("a"), Epoch(3), &guard(b'a')).is_none());
    assert!(extendable_tenure(bench.state(), &m("a"), Epoch(2), &guard(b'Z')).is_none());
    assert!(!mine(&active("a b c", false)), "off");
    bench.close(CloseReason::LeaseLost, false);
    assert!(!mine(&bench), "closed");
    // Granted with failsafe, and not active yet.
    bench.ok(grant(&bench, "b", vec![sealed_b()], any(3, 1, "c")));
    assert!(bench.state().tenure.as_ref().unwrap().failsafe);
    assert!(extendable_tenure(bench.state(), &m("b"), Epoch(3), &guard(b'b')).is_none());
}

#[test]
fn peers_are_asked_after_half_a_lease_then_at_renewal_interval() {
    let timing = LeaseTiming::default();
    let lease = HolderLease::from_renewal(Epoch(2), at_ms(10_000), &timing);
    assert_eq!(lease.sent(&timing), at_ms(10_000));
    assert_eq!(next_request_time(&lease, false, &timing), at_ms(11_500));
    assert_eq!(next_request_time(&lease, true, &timing), at_ms(10_500));
}

#[test]
fn lease_expiry_alone_allows_no_grant_after_failsafe_epoch() {
    let mut bench = active("a b c", true);
    bench.ok(register("d", "node-d", None));
    bench.ok(Change::BeginSyncChange {
        expect_epoch: Epoch(2),
        expect_syncs: bench.state().syncs.clone(),
        to: crate::fixture::numbered(&bench, any(2, 3, "b c d")),
    });
    bench.ok(Change::FinishSyncChange {
        expect_epoch: Epoch(2),
        expect_syncs: bench.state().syncs.clone(),
    });
    bench.close(CloseReason::LeaseLost, false);
    // d joined later: it is a read quorum, but was never asked to promise.
    let d = SealedState { member: m("d"), guard: guard(b'd'), ..sealed_b() };
    let late = grant(&bench, "d", vec![d.clone()], any(3, 1, "b"));
    let refused = bench.rejected(late);
    assert_eq!(refused.rule().name, "failsafe.peer-sealed");
    assert!(
        matches!(&refused, Rejection::FailsafePeers { peers, .. } if *peers == [m("b"), m("c")])
    );
    assert!(refused.to_string().contains("b, c"), "{refused}");
    // Accepting data loss says nothing about whether the old primary still runs.
    bench.ok(Change::StartFailover {
        expect_epoch: Epoch(2),
        target: None,
        accept_data_loss: true,
        primary_is_down: false,
        by: "ops".to_owned(),
    });
    let mut waived = grant(&bench, "d", vec![d.clone()], any(3, 1, "b"));
    if let Change::Grant(g) = &mut waived {
        g.accept_data_loss = bench.state().operation.as_ref().map(|op| op.id);
    }
    assert_eq!(bench.rejected(waived).rule().name, "failsafe.peer-sealed");
    // A sealed peer's last promise has lapsed, and it will not promise again.
    let mut more = bench.clone();
    let evidence = vec![sealed_b(), d.clone()];
    more.ok(grant(&more, "b", evidence, any(3, 1, "c")));
    // A proven stop needs no sealed peer.
    bench.ok(Change::RecordStop { expect_epoch: Epoch(2) });
    bench.ok(grant(&bench, "d", vec![d], any(3, 1, "b")));
}

#[test]
fn only_later_seal_of_peer_or_holder_shows_lapse() {
    let bench = bench();
    let tenure = bench.state().tenure.as_ref().unwrap();
    assert!(!lapsed(bench.state(), tenure, &[]));
    assert!(!lapsed(bench.state(), tenure, &[sealed("b", 2, 1, 100)]));
    assert!(!lapsed(bench.state(), tenure, &[sealed("d", 3, 2, 100)]));
    assert!(lapsed(bench.state(), tenure, &[sealed("b", 3, 2, 100)]));
    assert!(
        lapsed(bench.state(), tenure, &[holder("a", 3, 2, 100, 2)]),
        "the primary itself has stopped and sealed"
    );
    let off = active("a b c", false);
    assert!(lapsed(off.state(), off.state().tenure.as_ref().unwrap(), &[]));
}

#[test]
fn leader_waits_for_peer_and_reports_it() {
    let mut bench = active("a b c", true);
    bench.ok(register("d", "node-d", None));
    bench.ok(Change::BeginSyncChange {
        expect_epoch: Epoch(2),
        expect_syncs: bench.state().syncs.clone(),
        to: crate::fixture::numbered(&bench, any(2, 3, "b c d")),
    });
    bench.ok(Change::FinishSyncChange {
        expect_epoch: Epoch(2),
        expect_syncs: bench.state().syncs.clone(),
    });
    let mut leader = TestLeader::new();
    leader.plan(&bench);
    leader.advance_ms(2_500);
    leader.receive("d", standby("d", 2, 500));
    let plan = leader.plan(&bench);
    assert!(rules(&plan).contains(&"failsafe.peer-sealed"), "{plan:?}");
    assert_eq!(
        plan.proposal, None,
        "the epoch stays open because peers may be extending the lease"
    );
    leader.receive("b", standby("b", 2, 500));
    let plan = leader.plan(&bench);
    assert!(matches!(plan.proposal, Some(Change::Close { .. })), "{plan:?}");

    bench.close(CloseReason::LeaseLost, false);
    leader.plan(&bench);
    leader.advance_ms(10_000);
    let d = SealedState { member: m("d"), guard: guard(b'd'), ..sealed_b() };
    leader.receive("d", sealed_report(&d));
    let plan = leader.plan(&bench);
    assert!(rules(&plan).contains(&"failsafe.peer-sealed"), "{plan:?}");
    assert_eq!(plan.proposal, None);
    leader.receive("b", sealed_report(&sealed_b()));
    let plan = leader.plan(&bench);
    let Some(Change::Grant(granted)) = &plan.proposal else { panic!("{plan:?}") };
    assert_eq!(granted.basis, GrantBasis::Expired { term: TERM });
    bench.ok(plan.proposal.unwrap());
}

#[test]
fn abstaining_member_does_not_accept_epoch() {
    let mut bench = bench();
    bench.close(CloseReason::LeaseLost, false);
    bench.ok(grant(&bench, "b", vec![sealed_b()], any(3, 1, "c")));
    let wanted = desired(bench.state(), &m("b"));
    let record = MemberRecord { promised: Epoch(3), ..MemberRecord::new(cluster(), m("b")) };
    let data =
        crate::state::observation::DataDirState::Present { system_id: crate::fixture::SYSTEM };
    let mut local = LocalState {
        guard: Some(guard(b'b')),
        process: ProcessState::Sealed { promise: Epoch(3), position: Some(sealed_b()) },
        consistent: true,
        failsafe_promise_until: at_ms(5_000),
        ..LocalState::new(record, data)
    };
    let before = reconcile(&m("b"), &wanted, &local, at_ms(4_999));
    assert!(matches!(before, Action::Nothing { .. }), "{before:?}");
    let after = reconcile(&m("b"), &wanted, &local, at_ms(5_000));
    assert_eq!(after, Action::Accept { epoch: Epoch(3) });
    // The member may still be sealed while it abstains.
    local.process = ProcessState::Sealed { promise: Epoch(3), position: None };
    let seals = reconcile(&m("b"), &wanted, &local, at_ms(4_999));
    assert_eq!(seals, Action::Seal { promise: Epoch(3) });
}

#[test]
fn removed_member_is_no_longer_a_peer() {
    let mut bench = bench();
    bench.ok(Change::BeginSyncChange {
        expect_epoch: Epoch(2),
        expect_syncs: bench.state().syncs.clone(),
        to: crate::fixture::numbered(&bench, any(2, 1, "b")),
    });
    bench.ok(Change::FinishSyncChange {
        expect_epoch: Epoch(2),
        expect_syncs: bench.state().syncs.clone(),
    });
    let (expect_epoch, member) = (Epoch(2), m("c"));
    let by = "ops".to_owned();
    let begin = MembershipChange::BeginRemoval { expect_epoch, member: member.clone(), by };
    bench.ok(Change::Membership(begin));
    assert_eq!(
        bench.state().tenure.as_ref().unwrap().peers,
        names("b c"),
        "c stays a peer until its removal finishes"
    );
    bench.ok(Change::Membership(MembershipChange::FinishRemoval { expect_epoch, member }));
    assert_eq!(bench.state().tenure.as_ref().unwrap().peers, names("b"));
}

/// A manually recovered control plane may not know the newest epoch, or that its primary may keep
/// running without controllers (failsafe mode).
#[test]
fn recovered_state_assumes_failsafe() {
    let mut bench = active("a b c", false);
    bench.ok(register("d", "node-d", None));
    let mut state = bench.state().clone();
    super::assume_failsafe(&mut state, super::FeatureLevel::FIRST);
    let tenure = state.tenure.clone().unwrap();
    assert_eq!((tenure.failsafe, &tenure.peers), (true, &names("b c")));
    assert!(!lapsed(&state, &tenure, &[sealed("d", 3, 2, 100)]));
    assert!(lapsed(&state, &tenure, &[sealed("c", 3, 2, 100)]));
    // The operator declared the holder and all peers permanently lost.
    let lost = names("a b c");
    state.verify = Some(crate::state::recovery::Verification {
        unreachable: [].into(),
        raised: true,
        lost,
        complete: true,
    });
    assert!(lapsed(&state, &tenure, &[sealed("d", 3, 2, 100)]));
    state.verify = Some(crate::state::recovery::Verification {
        unreachable: [].into(),
        raised: true,
        lost: names("a b"),
        complete: true,
    });
    assert!(!lapsed(&state, &tenure, &[sealed("d", 3, 2, 100)]));
    // A state from before peers were recorded.
    state.tenure.as_mut().unwrap().peers.clear();
    super::assume_failsafe(&mut state, super::FeatureLevel::FIRST);
    assert_eq!(state.tenure.unwrap().peers, names("b c d"));
}

#[test]
fn holder_is_not_its_own_peer() {
    for list in ["a b", "a b c", "a b c d e"] {
        let bench = active(list, true);
        let mut all: BTreeSet<_> = names(list);
        assert!(all.remove(&m("a")));
        assert_eq!(bench.state().tenure.as_ref().unwrap().peers, all);
    }
}
