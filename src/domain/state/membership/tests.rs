//! Tests of adding and removing members and clusters: the rejections, and that a removal loses no
//! acknowledged commit.

use quorate_types::Epoch;

use super::{MembershipChange, REMOVED_MAX};
use crate::fixture::{
    Bench, SYSTEM, TestLeader, activation, any, at_ms, change_sync, cluster, finish_sync, grant,
    guard, holder, m, names, primary, promotion, register, rules, sealed, spec, standby,
    without_seq,
};
use crate::member::desired::{DesiredState, desired};
use crate::member::member_record::MemberRecord;
use crate::member::reconcile::{Action, EndReason, LocalState, ProcessState, reconcile};
use crate::plan::tests::{healthy_cluster, report_healthy};
use crate::plan::{PossiblyRunning, REMOVAL_DEADLINE, check_member_removal, members_not_down};
use crate::protocol::lease::{HolderLease, LeaseTiming};
use crate::state::clusters::ClustersChange;
use crate::state::command::{Change, CommandReply};
use crate::state::observation::DataDirState;
use crate::state::{CloseReason, SynchronousMode};

const QUORUM: SynchronousMode = SynchronousMode::Quorum;

fn by() -> String {
    "test".to_owned()
}

fn begin(member: &str) -> Change {
    let (expect_epoch, member) = (Epoch(2), m(member));
    Change::Membership(MembershipChange::BeginRemoval { expect_epoch, member, by: by() })
}

fn finish(member: &str) -> Change {
    let (expect_epoch, member) = (Epoch(2), m(member));
    Change::Membership(MembershipChange::FinishRemoval { expect_epoch, member })
}

fn permit(member: &str) -> Change {
    Change::Membership(MembershipChange::Permit { member: m(member), by: by() })
}

/// Builds a cluster of three from which `c` was removed, leaving `b` as the synchronous standby.
fn without_c() -> Bench {
    let mut bench = Bench::active("a b c", 1);
    bench.ok(begin("c"));
    bench.ok(change_sync(&bench, 1, "b"));
    bench.ok(finish_sync(&bench));
    bench.ok(finish("c"));
    bench
}

#[test]
fn invalid_removals_are_rejected() {
    let rule = |bench: &mut Bench, change| bench.rejected(change).rule().name;
    let mut three = Bench::active("a b c", 1);
    assert_eq!(rule(&mut three, begin("x")), "member.exists");
    assert_eq!(rule(&mut three, begin("a")), "member.remove-standby");
    assert_eq!(rule(&mut three, finish("c")), "member.leaving");
    three.ok(begin("c"));
    assert_eq!(rule(&mut three, begin("c")), "member.leaving");
    assert_eq!(rule(&mut three, finish("c")), "member.counts");
    // `write_quorum_min` is 1: without both, no standby would acknowledge commits.
    assert_eq!(rule(&mut three, begin("b")), "member.write-quorum");

    let mut one = Bench::active("a", 0);
    assert_eq!(rule(&mut one, begin("a")), "member.last");
    let mut early = Bench::initial("a b c", QUORUM, 1);
    assert_eq!(rule(&mut early, begin("c")), "member.remove-while-active");

    let mut busy = Bench::active("a b c", 1);
    let (expect_epoch, target) = (Epoch(2), m("b"));
    busy.ok(Change::StartSwitchover { expect_epoch, target, by: by(), requires_slots: false });
    assert_eq!(rule(&mut busy, begin("c")), "operation.one-at-a-time");

    let mut stale = Bench::active("a b c", 1);
    let change =
        MembershipChange::BeginRemoval { expect_epoch: Epoch(1), member: m("c"), by: by() };
    assert_eq!(rule(&mut stale, Change::Membership(change)), "epoch.current");
    stale.close(CloseReason::LeaseLost, false);
    assert_eq!(rule(&mut stale, begin("c")), "member.remove-while-active");
}

#[test]
fn tagged_member_does_not_count_toward_min_quorum() {
    // With c tagged, only b acknowledges commits, so c can be removed and b cannot.
    let mut bench = Bench::active("a b c", 1);
    bench.ok(change_sync(&bench, 1, "b"));
    bench.ok(finish_sync(&bench));
    bench.ok(crate::fixture::tagged("c"));
    assert_eq!(bench.rejected(begin("b")).rule().name, "member.write-quorum");
    bench.ok(begin("c"));
    bench.ok(finish("c"));
}

/// While `c` is being removed, no failover may proceed without the commits that only `c`
/// acknowledged, until `b` is confirmed to have flushed them.
#[test]
fn a_removal_loses_no_acknowledged_commit() {
    let lost_holder = |bench: &Bench, name: &str| {
        let mut after = bench.clone();
        after.close(CloseReason::LeaseLost, false);
        let change = grant(&after, name, vec![sealed(name, 3, 2, 300)], any(3, 0, ""));
        match after.run(change) {
            CommandReply::Applied { .. } => None,
            CommandReply::Rejected(rejection) => Some(rejection.rule().name),
            CommandReply::Nothing => panic!("nothing"),
        }
    };
    let mut bench = Bench::active("a b c", 1);
    bench.ok(begin("c"));
    assert_eq!(lost_holder(&bench, "b"), Some("takeover.read-quorum"), "c may have more WAL");
    bench.ok(change_sync(&bench, 1, "b"));
    assert_eq!(lost_holder(&bench, "b"), Some("takeover.read-quorum"), "c may still have more WAL");
    assert_eq!(bench.rejected(finish("c")).rule().name, "member.counts");
    bench.ok(finish_sync(&bench));
    assert_eq!(
        lost_holder(&bench, "b"),
        None,
        "the barrier proved that b has all acknowledged WAL"
    );
    bench.ok(finish("c"));
    assert_eq!(lost_holder(&bench, "b"), None);
    assert_eq!(lost_holder(&bench, "c"), Some("member.exists"));
}

#[test]
fn removed_name_registers_only_after_permit() {
    let mut bench = without_c();
    assert_eq!(desired(bench.state(), &m("c")), DesiredState::Removed);
    let again = register("c", "node-c", Some(SYSTEM));
    assert_eq!(bench.rejected(again.clone()).rule().name, "member.removed");
    assert_eq!(bench.rejected(register("c", "node-d", None)).rule().name, "member.removed");
    assert_eq!(bench.rejected(permit("d")).rule().name, "member.nothing-to-permit");
    assert_eq!(bench.rejected(permit("b")).rule().name, "member.new");
    bench.ok(permit("c"));
    assert_eq!(desired(bench.state(), &m("c")), DesiredState::Register);
    bench.ok(again);
    assert!(matches!(desired(bench.state(), &m("c")), DesiredState::Follow(duty) if !duty.counted));
}

#[test]
fn pending_removal_can_be_canceled() {
    let mut bench = Bench::active("a b c", 1);
    bench.ok(begin("c"));
    bench.ok(permit("c"));
    assert!(bench.state().leaving.is_empty());
    // A member that becomes primary is no longer removed.
    bench.ok(begin("c"));
    bench.close(CloseReason::Crashed, true);
    let evidence = vec![sealed("b", 3, 2, 300), sealed("c", 3, 2, 400)];
    bench.ok(grant(&bench, "c", evidence, any(3, 1, "b")));
    assert!(bench.state().leaving.is_empty());
}

#[test]
fn planner_removes_member_from_quorum_first() {
    let (mut bench, mut leader) = healthy_cluster("a b c", 1);
    leader.advance_ms(5_000);
    report_healthy(&bench, &mut leader, "a b c");
    bench.ok(begin("c"));
    let change = leader.plan(&bench).proposal.unwrap();
    assert!(matches!(&change, Change::BeginSyncChange { to, .. } if to.members == names("b")));
    bench.ok(change);
    let waiting = leader.plan(&bench);
    assert_eq!(waiting.proposal, None);
    assert!(rules(&waiting).contains(&"member.leaving"), "{waiting:?}");
    let syncs = bench.state().syncs.clone();
    leader.receive("a", primary("a", 2, "b c", Some(&syncs)));
    bench.ok(leader.plan(&bench).proposal.unwrap());
    assert_eq!(without_seq(&bench.state().syncs), [any(2, 1, "b")]);
    let change = leader.plan(&bench).proposal.unwrap();
    assert_eq!(change, finish("c"));
    bench.ok(change);
    leader.receive("a", primary("a", 2, "b", Some(&bench.state().syncs.clone())));
    assert_eq!(leader.plan(&bench).proposal, None);
}

#[test]
fn stuck_removal_is_abandoned() {
    let (mut bench, mut leader) = healthy_cluster("a b c", 1);
    // b does not stream, so only c acknowledges commits.
    leader.receive("a", primary("a", 2, "c", None));
    let refused = check_member_removal(bench.state(), &leader.observed, &m("c"), leader.now);
    assert_eq!(refused.unwrap_err().rule().name, "member.others-stream");
    assert_eq!(check_member_removal(bench.state(), &leader.observed, &m("b"), leader.now), Ok(()));
    bench.ok(begin("c"));
    leader.observed.observe_state(bench.state(), leader.now);
    leader.advance_ms(REMOVAL_DEADLINE.as_millis() as u64);
    leader.renewed(2);
    let syncs = bench.state().syncs.clone();
    leader.receive("a", primary("a", 2, "c", Some(&syncs)));
    leader.receive("c", standby("c", 2, 500));
    let change = leader.plan(&bench).proposal.unwrap();
    assert!(
        matches!(&change, Change::Membership(MembershipChange::AbandonRemoval { .. })),
        "{change:?}"
    );
    bench.ok(change);
    assert!(bench.state().leaving.is_empty());
}

#[test]
fn removed_names_are_bounded() {
    let mut bench = without_c();
    for i in 0..REMOVED_MAX {
        let name = format!("m{i}");
        bench.wall.0 += 1;
        bench.ok(register(&name, "node-m", None));
        bench.ok(begin(&name));
        bench.ok(finish(&name));
    }
    assert_eq!(bench.state().removed.len(), REMOVED_MAX);
    assert!(!bench.state().removed.contains_key(&m("c")), "the oldest removed name is evicted");
}

fn remove_cluster(epoch: u64, forced: bool) -> Change {
    Change::Clusters(ClustersChange::Remove { expect_epoch: Epoch(epoch), forced, by: by() })
}

#[test]
fn removed_cluster_is_not_recreated_automatically() {
    let mut bench = Bench::active("a b c", 1);
    let create = || ClustersChange::Create { spec: spec("a b", QUORUM, 1), by: by() };
    assert_eq!(bench.rejected(Change::Clusters(create())).rule().name, "cluster.new");
    assert_eq!(bench.rejected(remove_cluster(1, false)).rule().name, "epoch.current");
    // Without force, a cluster is not removed while its last grantee may still be primary.
    assert_eq!(bench.rejected(remove_cluster(2, false)).rule().name, "cluster.not-stopped");
    let mut ended = Bench::active("a b c", 1);
    ended.close(CloseReason::Crashed, false);
    assert_eq!(ended.rejected(remove_cluster(2, false)).rule().name, "cluster.not-stopped");
    let mut ended = Bench::active("a b c", 1);
    ended.close(CloseReason::Crashed, true);
    ended.ok(remove_cluster(2, false));
    bench.ok(remove_cluster(2, true));
    assert_eq!(bench.rejected(remove_cluster(2, true)).rule().name, "cluster.exists");
    let removed = bench.control.removed_clusters.back().unwrap().clone();
    assert_eq!((removed.epoch, removed.members, removed.system_id), (Epoch(2), 3, Some(SYSTEM)));
    assert!(removed.forced && !removed.lifted && bench.control.is_removed(&cluster()));

    let auto_create = Change::CreateCluster { spec: spec("a b c", QUORUM, 1) };
    assert_eq!(bench.rejected(auto_create).rule().name, "cluster.removed");
    bench.ok(Change::Clusters(create()));
    assert!(!bench.control.is_removed(&cluster()));
    // A member with the old cluster's data is rejected, so no new cluster is bootstrapped beside
    // it.
    assert_eq!(
        bench.rejected(register("a", "node-a", Some(SYSTEM))).rule().name,
        "data.no-bootstrap-beside"
    );
    bench.ok(register("a", "node-a", None));
    bench.ok(remove_cluster(0, false));
    assert_eq!(bench.control.removed_clusters.len(), 2);
    assert!(bench.control.is_removed(&cluster()));
}

#[test]
fn only_fresh_report_proves_member_is_down() {
    let (bench, mut leader) = healthy_cluster("a b c", 1);
    let not_down =
        |leader: &TestLeader| members_not_down(bench.state(), &leader.observed, leader.now);
    let found = |running: &str, unreachable: &str| PossiblyRunning {
        running: names(running).into_iter().collect(),
        unreachable: names(unreachable).into_iter().collect(),
    };
    assert_eq!(not_down(&leader), found("a b c", ""));
    leader.receive("b", crate::plan::tests::ended_report("b", 1, false));
    assert_eq!(not_down(&leader), found("a c", ""));
    let rule = |found: PossiblyRunning| found.check().unwrap_err().rule().name;
    assert_eq!(rule(not_down(&leader)), "cluster.members-run");
    leader.advance_ms(2_001);
    // A missing report proves nothing. A newly elected leader is in the same position.
    assert_eq!(not_down(&leader), found("", "a b c"));
    assert_eq!(rule(not_down(&leader)), "cluster.members-silent");
    for name in ["a", "b", "c"] {
        leader.receive(name, crate::plan::tests::ended_report(name, 1, false));
    }
    assert_eq!(not_down(&leader).check(), Ok(()));
}

#[test]
fn removed_member_shuts_down_cleanly_and_stays_down() {
    let record = MemberRecord::new(cluster(), m("a"));
    let now = at_ms(10_000);
    let timing = LeaseTiming::default();
    let lease = |sent_ms| HolderLease::from_renewal(Epoch(2), at_ms(sent_ms), &timing);
    let local = |process: ProcessState| LocalState {
        guard: Some(guard(b'a')),
        process,
        lease: Some(lease(9_900)),
        consistent: true,
        ..LocalState::new(record.clone(), DataDirState::Present { system_id: SYSTEM })
    };
    let action = |local: &LocalState| reconcile(&m("a"), &DesiredState::Removed, local, now);
    let leads = ProcessState::Primary {
        epoch: Epoch(2),
        promoted: true,
        confirmed: None,
        writes_open: true,
    };
    let follows = ProcessState::Following { epoch: Epoch(2), address: "b.example:5432".to_owned() };
    for runs in [leads.clone(), follows, ProcessState::Sealed { promise: Epoch(3), position: None }]
    {
        assert_eq!(action(&local(runs)), Action::Retire);
    }
    assert!(matches!(action(&local(ProcessState::Down)), Action::Nothing { .. }));
    assert_eq!(action(&local(ProcessState::Exiting)), Action::ProveEnd);
    // The shutdown may not outlast the lease.
    let late = LocalState { lease: Some(lease(5_000)), ..local(leads) };
    let (epoch, reason) = (Epoch(2), EndReason::LeaseExpired);
    assert_eq!(action(&late), Action::EndEpoch { epoch, why: reason });
}

#[test]
fn readmitted_member_is_treated_like_any_returning_member() {
    let mut bench = without_c();
    bench.ok(permit("c"));
    bench.ok(register("c", "node-c", Some(SYSTEM)));
    bench.close(CloseReason::Crashed, true);
    // c is in no configuration, so it is neither necessary nor sufficient.
    let alone = vec![sealed("c", 3, 2, 400)];
    let refused = bench.rejected(grant(&bench, "c", alone, any(3, 0, "")));
    assert_eq!(refused.rule().name, "takeover.read-quorum");
    let evidence = vec![holder("a", 3, 2, 500, 2)];
    bench.ok(grant(&bench, "a", evidence, any(3, 1, "b")));
    bench.ok(promotion(&bench, 500));
    bench.ok(activation(&bench));
}
