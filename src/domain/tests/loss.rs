//! Tests of lost or reverted data, and of the effect of `--accept-data-loss`.

use quorate_types::Epoch;

use crate::fixture::{
    Bench, SYSTEM, TestLeader, any, at_ms, cluster, guard, m, promotion, report, rules, sealed,
    sealed_report, standby, standby_duty,
};
use crate::member::data_identity::may_discard_data;
use crate::member::desired::{DesiredState, desired};
use crate::member::member_record::{DataMark, MemberRecord};
use crate::member::reconcile::{Action, LocalState, ProcessState, reconcile};
use crate::plan::check_reinitialize;
use crate::plan::tests::healthy_cluster;
use crate::state::CloseReason;
use crate::state::command::Change;
use crate::state::event::EventKind;
use crate::state::feature_level::FeatureLevel;
use crate::state::observation::{DataDirState, MemberCondition, MemberReport, SealedState};

/// Builds the report of a standby that has stopped streaming for a failover (is sealed) but whose
/// data counts in no quorum.
fn uncounted(s: &SealedState) -> MemberReport {
    let mut report = sealed_report(s);
    if let MemberCondition::Standby(view) = &mut report.condition {
        view.counts = false;
    }
    report.about.level = FeatureLevel::SECOND;
    report
}

/// Builds a cluster in which epoch 2 has ended and all members' volumes were reverted to an earlier
/// time.
fn reverted_cluster() -> (Bench, TestLeader) {
    let (mut bench, mut leader) = healthy_cluster("a b c", 1);
    leader.observed.level = FeatureLevel::SECOND;
    bench.close(CloseReason::LeaseLost, false);
    bench.ok(Change::RecordStop { expect_epoch: Epoch(2) });
    leader.plan(&bench);
    leader.advance_ms(10_000);
    receive_uncounted(&mut leader, &[("a", 300), ("b", 400), ("c", 350)]);
    (bench, leader)
}

fn receive_uncounted(leader: &mut TestLeader, members: &[(&str, u64)]) {
    for (name, lsn) in members {
        leader.receive(name, uncounted(&sealed(name, 3, 2, *lsn)));
    }
}

fn failover(target: Option<&str>, accept_data_loss: bool) -> Change {
    let target = target.map(m);
    Change::StartFailover {
        expect_epoch: Epoch(2),
        target,
        accept_data_loss,
        primary_is_down: false,
        by: "test".into(),
    }
}

#[test]
fn accepted_data_loss_promotes_after_all_volumes_are_reverted() {
    let (mut bench, mut leader) = reverted_cluster();
    assert_eq!(leader.plan(&bench).proposal, None);
    // A failover without accepted data loss grants nothing.
    let mut strict = (bench.clone(), leader.clone());
    strict.0.ok(failover(None, false));
    strict.1.plan(&strict.0);
    strict.1.advance_ms(30_000);
    receive_uncounted(&mut strict.1, &[("a", 300), ("b", 400), ("c", 350)]);
    assert_eq!(strict.1.plan(&strict.0).proposal, None);

    bench.ok(failover(None, true));
    let Some(Change::Grant(grant)) = leader.plan(&bench).proposal else {
        panic!("{:?}", leader.plan(&bench).findings)
    };
    assert_eq!(
        (&grant.member, grant.uncounted.len()),
        (&m("b"), 3),
        "the member with the newest uncounted data is chosen"
    );
    // The grant is valid only with accepted data loss, regardless of the proposer.
    let mut unaccepted = grant.clone();
    unaccepted.accept_data_loss = None;
    assert_eq!(bench.rejected(Change::Grant(unaccepted)).rule().name, "takeover.evidence");
    bench.ok(Change::Grant(grant));
    assert!(
        bench.state().syncs.iter().all(|c| c.epoch == Epoch(3)),
        "synchronous configurations of older epochs are dropped"
    );
    let loss = bench.state().history.iter().any(
        |e| matches!(&e.kind, EventKind::Granted { data_loss_accepted, .. } if *data_loss_accepted),
    );
    assert!(loss, "the history records the accepted data loss");

    let mut record = MemberRecord::new(cluster(), m("b"));
    (record.system_id, record.promised) = (Some(SYSTEM), Epoch(3));
    record.data = DataMark::Copied { source: Epoch(2), until: None };
    let position = Some(sealed("b", 3, 2, 400));
    let mut local = local(record, ProcessState::Sealed { promise: Epoch(3), position });
    let mut wanted = desired(bench.state(), &m("b"));
    let act = |wanted: &DesiredState, local: &LocalState| {
        reconcile(&m("b"), wanted, local, at_ms(10_000))
    };
    assert_eq!(act(&wanted, &local), Action::Accept { epoch: Epoch(3) });
    local.record.data = DataMark::Foreign;
    assert_eq!(
        act(&wanted, &local),
        Action::Disown { epoch: Epoch(3) },
        "externally promoted data must not accept a grant"
    );
    local.record.data = DataMark::Replacing;
    assert_eq!(act(&wanted, &local), Action::Accept { epoch: Epoch(3) });
    let DesiredState::Primary(duty) = &mut wanted else { panic!("{wanted:?}") };
    duty.waived = false;
    assert_eq!(act(&wanted, &local), Action::Disown { epoch: Epoch(3) });
    bench.ok(promotion(&bench, 500));
}

#[test]
fn lossy_failover_prefers_counted_data_unless_target_is_named() {
    let (mut bench, mut leader) = reverted_cluster();
    leader.receive("c", sealed_report(&sealed("c", 3, 2, 350)));
    let mut named = (bench.clone(), leader.clone());
    // With `ANY 1 (b c)`, c alone cannot prove that no commit is missing.
    bench.control.clusters.update_all(|c| c.syncs = vec![any(2, 1, "b c")]);
    named.0.control = bench.control.clone();
    bench.ok(failover(None, true));
    let Some(Change::Grant(grant)) = leader.plan(&bench).proposal else {
        panic!("expected a grant")
    };
    assert_eq!((grant.member, grant.uncounted.len()), (m("c"), 0));
    named.0.ok(failover(Some("a"), true));
    let Some(Change::Grant(grant)) = named.1.plan(&named.0).proposal else {
        panic!("expected a grant")
    };
    assert_eq!((&grant.member, grant.uncounted.len()), (&m("a"), 2));
    named.0.ok(Change::Grant(grant));
}

#[test]
fn lossy_failover_waits_for_starting_members() {
    let (mut bench, mut leader) = reverted_cluster();
    leader.receive("b", report("b", MemberCondition::Starting));
    bench.ok(failover(None, true));
    assert_eq!(leader.plan(&bench).proposal, None, "{:?}", rules(&leader.plan(&bench)));
    receive_uncounted(&mut leader, &[("b", 400)]);
    let Some(Change::Grant(grant)) = leader.plan(&bench).proposal else {
        panic!("expected a grant")
    };
    assert_eq!(grant.member, m("b"));
}

#[test]
fn older_agents_get_no_grant_on_uncounted_data() {
    let (mut bench, mut leader) = reverted_cluster();
    leader.observed.level = FeatureLevel::FIRST;
    bench.ok(failover(None, true));
    assert_eq!(leader.plan(&bench).proposal, None);
    // Once data loss is accepted, the member's own agent makes its data count.
    leader.receive("b", sealed_report(&sealed("b", 3, 2, 400)));
    let Some(Change::Grant(grant)) = leader.plan(&bench).proposal else {
        panic!("expected a grant")
    };
    assert_eq!((&grant.member, grant.uncounted.len()), (&m("b"), 0));
    bench.ok(Change::Grant(grant));
}

fn local(record: MemberRecord, process: ProcessState) -> LocalState {
    let data = DataDirState::Present { system_id: SYSTEM };
    LocalState { guard: Some(guard(b'b')), process, ..LocalState::new(record, data) }
}

#[test]
fn uncounted_data_starts_for_lossy_failover_and_is_recloned_if_not_chosen() {
    let mut record = MemberRecord::new(cluster(), m("a"));
    record.data = DataMark::Copied { source: Epoch(0), until: None };
    let mut down = local(record, ProcessState::Down);
    let sealed_for = DesiredState::Sealed { promise: Epoch(5) };
    let act = |wanted: &DesiredState, local: &LocalState| {
        reconcile(&m("a"), wanted, local, at_ms(10_000))
    };
    assert!(matches!(act(&sealed_for, &down), Action::Nothing { .. }));
    down.record.offered = true;
    for mark in [DataMark::Replacing, DataMark::Copied { source: Epoch(0), until: None }] {
        down.record.data = mark;
        assert_eq!(act(&sealed_for, &down), Action::StartSealed { promise: Epoch(5) });
        for position in [None, Some(sealed("a", 5, 4, 100))] {
            let process = ProcessState::Sealed { promise: Epoch(5), position };
            let mut runs = LocalState { process, ..down.clone() };
            runs.record.promised = Epoch(5);
            let wanted = DesiredState::Follow(standby_duty(5));
            assert_eq!(act(&wanted, &runs), Action::Clone(standby_duty(5)), "{mark:?}");
        }
    }
}

/// A reinitialization interrupts a stuck start, such as that of a primary that was killed during an
/// exclusive backup.
#[test]
fn reinitialize_interrupts_stuck_start() {
    let mut record = MemberRecord::new(cluster(), m("a"));
    record.promised = Epoch(5);
    let starting = local(record, ProcessState::Sealed { promise: Epoch(5), position: None });
    let act = |duty| reconcile(&m("a"), &DesiredState::Follow(duty), &starting, at_ms(10_000));
    let mut duty = standby_duty(5);
    assert_eq!(act(duty.clone()), Action::Seal { promise: Epoch(5) });
    (duty.reinitialize, duty.expendable) = (Some(3), true);
    assert_eq!(act(duty.clone()), Action::Clone(duty));
}

#[test]
fn a_lost_disk_is_replaced_though_commits_wait_for_its_member() {
    let (mut bench, mut leader) = healthy_cluster("a b c", 1);
    bench.control.clusters.update_all(|c| c.syncs[0] = any(2, 1, "b"));
    leader.advance_ms(60_000);
    leader.renewed(2);
    leader.receive("b", standby("b", 2, 500));
    let check = |leader: &TestLeader| {
        check_reinitialize(bench.state(), &leader.observed, &m("b"), leader.now)
    };
    let Err(problems) = check(&leader) else {
        panic!("expected a rejection, because commits depend on b alone")
    };
    assert_eq!(problems[0].rule().name, "reinitialise.write-quorum");
    let unseen = MemberReport { data: DataDirState::Unknown, ..report("b", MemberCondition::Down) };
    leader.receive("b", unseen);
    assert_eq!(check(&leader), Ok(()));

    let mut record = MemberRecord::new(cluster(), m("b"));
    record.system_id = Some(SYSTEM);
    let desired_with = |active| {
        let duty = crate::member::desired::StandbyDuty {
            reinitialize: Some(3),
            active,
            ..standby_duty(2)
        };
        DesiredState::Follow(duty)
    };
    assert!(may_discard_data(&desired_with(true), &record, true));
    assert!(
        !may_discard_data(&desired_with(true), &record, false),
        "existing data must not be discarded yet"
    );
    assert!(!may_discard_data(&desired_with(false), &record, true));
    record.copied_for = 3;
    assert!(
        !may_discard_data(&desired_with(true), &record, true),
        "the reinitialization has already completed"
    );
}
