use quorate_types::Lsn;

use super::*;
use crate::command::Change;
use crate::desired::{PrimaryDuty, desired};
use crate::fixture::{
    Bench, Leader, SYSTEM, activation, any, cluster, follow_duty, grant, guard, holder, m, plain,
    promotion, sealed, sealed_report,
};
use crate::level::Level;
use crate::lineage::Lineage;
use crate::observation::{Condition, Report, Sealed};
use crate::plan::restore_check;
use crate::plan::tests::{all_well, ended, settled};
use crate::state::{CloseReason, Outcome, Stage};

fn start(bench: &Bench, member: &str) -> Change {
    let (expect_epoch, by) = (bench.state().epoch, "test".to_owned());
    Change::StartRestore { expect_epoch, member: m(member), by }
}

/// Returns the ID of the running operation.
fn id(bench: &Bench) -> u64 {
    bench.state().operation.as_ref().unwrap().id
}

fn says(mut report: Report, operation: u64, placed: bool, problem: &str) -> Report {
    report.restored = Some(Restored { operation, placed, problem: problem.to_owned() });
    report
}

/// Builds the report of a sealed member whose data counts in no quorum.
fn uncounted(s: &Sealed) -> Report {
    let mut report = sealed_report(s);
    if let Condition::Standby(view) = &mut report.condition {
        view.counts = false;
    }
    report
}

/// Builds a cluster in which `b` has reported its restored data and epoch 2 is closed for the
/// restore.
fn closed() -> (Bench, Leader) {
    let (mut bench, mut leader) = settled("a b c", 1);
    bench.ok(start(&bench, "b"));
    assert_eq!(leader.plan(&bench).proposal, None, "nothing is touched before it is seen");
    let id = id(&bench);
    leader.hears("b", says(crate::fixture::standby("b", 2, 500), id, false, ""));
    let change = leader.plan(&bench).proposal.unwrap();
    assert!(matches!(change, Change::Close { reason: CloseReason::Failover, .. }), "{change:?}");
    bench.ok(change);
    leader.hears("a", ended("a", 2, false));
    let change = leader.plan(&bench).proposal.unwrap();
    assert_eq!(change, Change::RecordStop { expect_epoch: Epoch(2) });
    bench.ok(change);
    (bench, leader)
}

/// Reports all other members as sealed with complete WAL.
fn others_wait(leader: &mut Leader) {
    leader.hears("a", sealed_report(&holder("a", 3, 2, 500, 2)));
    leader.hears("c", sealed_report(&sealed("c", 3, 2, 500)));
}

#[test]
fn the_next_epoch_is_granted_to_the_restored_data_alone() {
    let (mut bench, mut leader) = closed();
    let id = id(&bench);
    others_wait(&mut leader);
    let before = sealed_report(&sealed("b", 3, 2, 500));
    for waiting in [before.clone(), says(before, id, false, "")] {
        leader.hears("b", waiting);
        assert_eq!(leader.plan(&bench).proposal, None, "its own data is no candidate either");
    }
    // A grant to another member is rejected, regardless of the proposer.
    let all = vec![holder("a", 3, 2, 500, 2), sealed("c", 3, 2, 500)];
    let refused = bench.refused(grant(&bench, "a", all, any(3, 1, "b c")));
    assert_eq!(refused, Rejection::OperationUnderWay { id });

    // The restored data may even be from an abandoned epoch.
    let old = Sealed { lineage: Lineage::root(Epoch(1)), ..sealed("b", 3, 1, 150) };
    leader.hears("b", says(uncounted(&old), id, true, ""));
    let Some(Change::Grant(granted)) = leader.plan(&bench).proposal else {
        panic!("{:?}", leader.plan(&bench).findings)
    };
    assert_eq!((&granted.member, granted.accept_data_loss), (&m("b"), Some(id)));
    bench.ok(Change::Grant(granted));
    let state = bench.state();
    assert_eq!(plain(&state.syncs), [any(3, 1, "a c")], "nothing else has to be covered");
    assert_eq!(state.restoring(), None);
    assert!(matches!(
        desired(state, &m("b")),
        crate::desired::Desired::Primary(PrimaryDuty { waived: true, stage: Stage::Granted, .. })
    ));
    // Too late to cancel: the member may already hold the epoch.
    let cancel = Change::CancelOperation { operation: id, by: "test".to_owned() };
    assert_eq!(bench.refused(cancel), Rejection::Irrevocable { id });
    let lineage = Lineage::root(Epoch(1)).with(Epoch(3), Lsn(150));
    bench.ok(Change::RecordPromotion { expect_epoch: Epoch(3), guard: guard(b'b'), lineage });
    bench.ok(activation(&bench));
    let last = bench.state().finished.back().unwrap();
    assert_eq!(last.outcome, Outcome::Done { primary: m("b") });
}

#[test]
fn a_restore_that_is_called_off_or_fails_gives_way_to_what_was_there() {
    let (bench, leader) = closed();
    let operation = id(&bench);
    let whole = |mut bench: Bench, mut leader: Leader| {
        others_wait(&mut leader);
        let Some(Change::Grant(granted)) = leader.plan(&bench).proposal else {
            panic!("{:?}", leader.plan(&bench).findings)
        };
        assert_eq!((granted.member.as_str(), granted.accept_data_loss), ("a", None));
        bench.ok(Change::Grant(granted));
        bench.ok(promotion(&bench, 500));
    };
    let mut called_off = bench.clone();
    called_off.ok(Change::CancelOperation { operation, by: "test".to_owned() });
    whole(called_off, leader.clone());

    let own = sealed_report(&sealed("b", 3, 2, 500));
    let cases = [
        (Some(says(own.clone(), operation, false, "no room")), 0, "no room"),
        (Some(own), 30_000, "does not say"),
        (None, 30_000, "does not report"),
    ];
    for (said, after_ms, why) in cases {
        let (mut bench, mut leader) = (bench.clone(), leader.clone());
        leader.plan(&bench);
        leader.pass_ms(after_ms);
        if let Some(said) = said {
            leader.hears("b", said);
        }
        let change = leader.plan(&bench).proposal;
        let Some(Change::FinishOperation { outcome: Outcome::Failed { why: told }, .. }) = &change
        else {
            panic!("{why}: {change:?}")
        };
        assert!(told.contains(why), "{told}");
        bench.ok(change.unwrap());
        whole(bench, leader);
    }
}

#[test]
fn without_the_data_nothing_is_touched() {
    let (mut bench, mut leader) = settled("a b c", 1);
    bench.ok(start(&bench, "b"));
    let operation = id(&bench);
    let missing = says(crate::fixture::standby("b", 2, 500), operation, false, "none");
    leader.hears("b", missing);
    bench.ok(leader.plan(&bench).proposal.unwrap());
    assert!(bench.state().open_tenure().is_some() && bench.state().operation.is_none());
}

#[test]
fn what_stands_against_a_restore_is_known_before() {
    let (mut bench, mut leader) = settled("a b c", 1);
    all_well(&bench, &mut leader, "a b c");
    let check = |bench: &Bench, leader: &Leader, name: &str| {
        let found =
            restore_check(bench.state(), &leader.observed, &m(name), Level::SECOND, leader.now);
        found.err().map(|problems| problems[0].rule().name)
    };
    assert_eq!(check(&bench, &leader, "a"), None, "the primary can do it as well");
    assert_eq!(check(&bench, &leader, "x"), Some("member.exists"));
    let mut silent = leader.clone();
    silent.pass_ms(10_000);
    assert_eq!(check(&bench, &silent, "b"), Some("switchover.target-reports"));
    bench.ok(Change::StartReload { member: m("c"), by: "test".to_owned() });
    assert_eq!(check(&bench, &leader, "b"), Some("operation.one-at-a-time"));
    bench.ok(start(&bench, "b"));
    let other = bench.refused(start(&bench, "a"));
    assert_eq!(other, Rejection::OperationUnderWay { id: id(&bench) });
}

#[test]
fn a_member_does_one_thing_after_the_other() {
    let (mut bench, _) = settled("a b c", 1);
    let record = MemberRecord::new(cluster(), m("b"));
    let own = |bench: &Bench, record: &MemberRecord| {
        let state = bench.state();
        task(state, &m("b"), &desired(state, &m("b")), record)
    };
    assert_eq!(own(&bench, &record), None);
    bench.ok(start(&bench, "b"));
    let operation = id(&bench);
    assert_eq!(own(&bench, &record), Some(Task::Look { operation }));
    assert_eq!(task(bench.state(), &m("c"), &desired(bench.state(), &m("c")), &record), None);
    bench.close(CloseReason::Failover, false);
    assert_eq!(own(&bench, &record), Some(Task::Place { operation }));

    let mut begun = MemberRecord { held: Epoch(2), ..record };
    begun.displace(operation);
    // After a daemon crash in mid-swap, the swap resumes and the original state is still recorded.
    assert_eq!(own(&bench, &begun), Some(Task::Place { operation }));
    begun.displace(operation);
    assert!(!begun.restored().unwrap().placed);
    let mut placed = begun.clone();
    placed.take_restored(&Data::Present { system_id: SYSTEM });
    assert_eq!(own(&bench, &placed), None);
    assert!(placed.restored().unwrap().placed && placed.may_be_given(Epoch(3)));
    assert!(!placed.may_hold(Epoch(3)), "only the operator's word lets it lead");

    bench.ok(Change::CancelOperation { operation, by: "test".to_owned() });
    for record in [&begun, &placed] {
        assert_eq!(own(&bench, record), Some(Task::TakeBack { operation }));
        let mut back = record.clone();
        back.take_back(true);
        assert_eq!((back.data, back.held, back.displaced), (DataMark::Intact, Epoch(2), None));
        assert_eq!(own(&bench, &back), None);
        let mut gone = record.clone();
        gone.take_back(false);
        assert!(gone.counts_for_nothing() && !gone.offered);
    }
    let another = Desired::Follow(follow_duty(3));
    assert_eq!(task(bench.state(), &m("b"), &another, &placed), Some(Task::TakeBack { operation }));
}
