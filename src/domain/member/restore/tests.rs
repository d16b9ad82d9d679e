use quorate_types::Lsn;

use super::*;
use crate::fixture::{
    Bench, SYSTEM, TestLeader, activation, any, cluster, grant, guard, holder, m, promotion,
    sealed, sealed_report, standby_duty, without_seq,
};
use crate::member::desired::{PrimaryDuty, desired};
use crate::plan::check_restore;
use crate::plan::tests::{ended_report, healthy_cluster, report_healthy};
use crate::protocol::lineage::Lineage;
use crate::state::command::{Change, Rejection};
use crate::state::feature_level::FeatureLevel;
use crate::state::observation::{MemberCondition, MemberReport, SealedState};
use crate::state::{CloseReason, OperationOutcome, TenureStage};

fn start(bench: &Bench, member: &str) -> Change {
    let (expect_epoch, by) = (bench.state().epoch, "test".to_owned());
    Change::StartRestore { expect_epoch, member: m(member), by }
}

/// Returns the ID of the running operation.
fn id(bench: &Bench) -> u64 {
    bench.state().operation.as_ref().unwrap().id
}

fn with_restored(
    mut report: MemberReport,
    operation: u64,
    placed: bool,
    problem: &str,
) -> MemberReport {
    report.restored = Some(RestoredData { operation, placed, problem: problem.to_owned() });
    report
}

/// Builds the report of a member that has stopped streaming for a failover, and whose data may be
/// incomplete and so counts in no quorum.
fn uncounted(s: &SealedState) -> MemberReport {
    let mut report = sealed_report(s);
    if let MemberCondition::Standby(view) = &mut report.condition {
        view.counts = false;
    }
    report
}

/// Builds a cluster in which `b` has reported its restored data, and the primary of epoch 2 has
/// been deposed for the restore.
fn closed() -> (Bench, TestLeader) {
    let (mut bench, mut leader) = healthy_cluster("a b c", 1);
    bench.ok(start(&bench, "b"));
    assert_eq!(
        leader.plan(&bench).proposal,
        None,
        "nothing changes until the restored data is reported"
    );
    let id = id(&bench);
    leader.receive("b", with_restored(crate::fixture::standby("b", 2, 500), id, false, ""));
    let change = leader.plan(&bench).proposal.unwrap();
    assert!(matches!(change, Change::Close { reason: CloseReason::Failover, .. }), "{change:?}");
    bench.ok(change);
    leader.receive("a", ended_report("a", 2, false));
    let change = leader.plan(&bench).proposal.unwrap();
    assert_eq!(change, Change::RecordStop { expect_epoch: Epoch(2) });
    bench.ok(change);
    (bench, leader)
}

/// Reports to the simulated Raft leader that all members but the restoring one have stopped
/// streaming and have complete WAL.
fn seal_others(leader: &mut TestLeader) {
    leader.receive("a", sealed_report(&holder("a", 3, 2, 500, 2)));
    leader.receive("c", sealed_report(&sealed("c", 3, 2, 500)));
}

#[test]
fn the_next_epoch_is_granted_to_the_restored_data_alone() {
    let (mut bench, mut leader) = closed();
    let id = id(&bench);
    seal_others(&mut leader);
    let before = sealed_report(&sealed("b", 3, 2, 500));
    for waiting in [before.clone(), with_restored(before, id, false, "")] {
        leader.receive("b", waiting);
        assert_eq!(
            leader.plan(&bench).proposal,
            None,
            "the original data of b is not a candidate either"
        );
    }
    // A grant to another member is rejected, regardless of the proposer.
    let all = vec![holder("a", 3, 2, 500, 2), sealed("c", 3, 2, 500)];
    let refused = bench.rejected(grant(&bench, "a", all, any(3, 1, "b c")));
    assert_eq!(refused, Rejection::OperationUnderWay { id });

    // The restored data may even be from an abandoned epoch.
    let old = SealedState { lineage: Lineage::root(Epoch(1)), ..sealed("b", 3, 1, 150) };
    leader.receive("b", with_restored(uncounted(&old), id, true, ""));
    let Some(Change::Grant(granted)) = leader.plan(&bench).proposal else {
        panic!("{:?}", leader.plan(&bench).findings)
    };
    assert_eq!((&granted.member, granted.accept_data_loss), (&m("b"), Some(id)));
    bench.ok(Change::Grant(granted));
    let state = bench.state();
    assert_eq!(
        without_seq(&state.syncs),
        [any(3, 1, "a c")],
        "the restore drops older synchronous configurations"
    );
    assert_eq!(state.pending_restore(), None);
    assert!(matches!(
        desired(state, &m("b")),
        crate::member::desired::DesiredState::Primary(PrimaryDuty {
            waived: true,
            stage: TenureStage::Granted,
            ..
        })
    ));
    // Too late to cancel: the member may already hold the epoch.
    let cancel = Change::CancelOperation { operation: id, by: "test".to_owned() };
    assert_eq!(bench.rejected(cancel), Rejection::Irrevocable { id });
    let lineage = Lineage::root(Epoch(1)).with(Epoch(3), Lsn(150));
    bench.ok(Change::RecordPromotion { expect_epoch: Epoch(3), guard: guard(b'b'), lineage });
    bench.ok(activation(&bench));
    let last = bench.state().finished.back().unwrap();
    assert_eq!(last.outcome, OperationOutcome::Done { primary: m("b") });
}

#[test]
fn canceled_or_failed_restore_returns_to_original_data() {
    let (bench, leader) = closed();
    let operation = id(&bench);
    let assert_normal_failover = |mut bench: Bench, mut leader: TestLeader| {
        seal_others(&mut leader);
        let Some(Change::Grant(granted)) = leader.plan(&bench).proposal else {
            panic!("{:?}", leader.plan(&bench).findings)
        };
        assert_eq!((granted.member.as_str(), granted.accept_data_loss), ("a", None));
        bench.ok(Change::Grant(granted));
        bench.ok(promotion(&bench, 500));
    };
    let mut canceled = bench.clone();
    canceled.ok(Change::CancelOperation { operation, by: "test".to_owned() });
    assert_normal_failover(canceled, leader.clone());

    let own = sealed_report(&sealed("b", 3, 2, 500));
    let cases = [
        (Some(with_restored(own.clone(), operation, false, "no room")), 0, "no room"),
        (Some(own), 30_000, "has not reported whether"),
        (None, 30_000, "is not reporting"),
    ];
    for (report, after_ms, expected) in cases {
        let (mut bench, mut leader) = (bench.clone(), leader.clone());
        leader.plan(&bench);
        leader.advance_ms(after_ms);
        if let Some(report) = report {
            leader.receive("b", report);
        }
        let change = leader.plan(&bench).proposal;
        let Some(Change::FinishOperation {
            outcome: OperationOutcome::Failed { why: message },
            ..
        }) = &change
        else {
            panic!("{expected}: {change:?}")
        };
        assert!(message.contains(expected), "{message}");
        bench.ok(change.unwrap());
        assert_normal_failover(bench, leader);
    }
}

#[test]
fn missing_restored_data_leaves_the_cluster_running() {
    let (mut bench, mut leader) = healthy_cluster("a b c", 1);
    bench.ok(start(&bench, "b"));
    let operation = id(&bench);
    let missing = with_restored(crate::fixture::standby("b", 2, 500), operation, false, "none");
    leader.receive("b", missing);
    bench.ok(leader.plan(&bench).proposal.unwrap());
    assert!(bench.state().open_tenure().is_some() && bench.state().operation.is_none());
}

#[test]
fn restore_preconditions_are_checked() {
    let (mut bench, mut leader) = healthy_cluster("a b c", 1);
    report_healthy(&bench, &mut leader, "a b c");
    let check = |bench: &Bench, leader: &TestLeader, name: &str| {
        let found = check_restore(
            bench.state(),
            &leader.observed,
            &m(name),
            FeatureLevel::SECOND,
            leader.now,
        );
        found.err().map(|problems| problems[0].rule().name)
    };
    assert_eq!(check(&bench, &leader, "a"), None, "the primary is a valid restore target too");
    assert_eq!(check(&bench, &leader, "x"), Some("member.exists"));
    let mut unreachable = leader.clone();
    unreachable.advance_ms(10_000);
    assert_eq!(check(&bench, &unreachable, "b"), Some("switchover.target-reports"));
    bench.ok(Change::StartReload { member: m("c"), by: "test".to_owned() });
    assert_eq!(check(&bench, &leader, "b"), Some("operation.one-at-a-time"));
    bench.ok(start(&bench, "b"));
    let other = bench.rejected(start(&bench, "a"));
    assert_eq!(other, Rejection::OperationUnderWay { id: id(&bench) });
}

#[test]
fn restore_tasks_run_in_order() {
    let (mut bench, _) = healthy_cluster("a b c", 1);
    let record = MemberRecord::new(cluster(), m("b"));
    let next_task = |bench: &Bench, record: &MemberRecord| {
        let state = bench.state();
        restore_task(state, &m("b"), &desired(state, &m("b")), record)
    };
    assert_eq!(next_task(&bench, &record), None);
    bench.ok(start(&bench, "b"));
    let operation = id(&bench);
    assert_eq!(next_task(&bench, &record), Some(RestoreTask::Inspect { operation }));
    assert_eq!(
        restore_task(bench.state(), &m("c"), &desired(bench.state(), &m("c")), &record),
        None
    );
    bench.close(CloseReason::Failover, false);
    assert_eq!(next_task(&bench, &record), Some(RestoreTask::Install { operation }));

    let mut started = MemberRecord { held: Epoch(2), ..record };
    started.displace(operation);
    // After a daemon crash in mid-swap, the swap resumes and the original state is still recorded.
    assert_eq!(next_task(&bench, &started), Some(RestoreTask::Install { operation }));
    started.displace(operation);
    assert!(!started.restore_status().unwrap().placed);
    let mut placed = started.clone();
    placed.record_restored(&DataDirState::Present { system_id: SYSTEM });
    assert_eq!(next_task(&bench, &placed), None);
    assert!(placed.restore_status().unwrap().placed && placed.may_hold_by_override(Epoch(3)));
    assert!(
        !placed.may_hold(Epoch(3)),
        "restored data becomes primary only by an operator's override"
    );

    bench.ok(Change::CancelOperation { operation, by: "test".to_owned() });
    for record in [&started, &placed] {
        assert_eq!(next_task(&bench, record), Some(RestoreTask::RollBack { operation }));
        let mut back = record.clone();
        back.undo_restore(true);
        assert_eq!((back.data, back.held, back.displaced), (DataMark::Intact, Epoch(2), None));
        assert_eq!(next_task(&bench, &back), None);
        let mut gone = record.clone();
        gone.undo_restore(false);
        assert!(gone.is_uncounted() && !gone.offered);
    }
    let another = DesiredState::Follow(standby_duty(3));
    assert_eq!(
        restore_task(bench.state(), &m("b"), &another, &placed),
        Some(RestoreTask::RollBack { operation })
    );
}
