//! Tests of lost or reverted data, and of the effect of `--accept-data-loss`.

use quorate_types::Epoch;

use crate::command::Change;
use crate::desired::{Desired, desired};
use crate::event::EventKind;
use crate::fixture::{
    Bench, Leader, SYSTEM, any, at_ms, cluster, follow_duty, guard, m, promotion, report, rules,
    sealed, sealed_report, standby,
};
use crate::level::Level;
use crate::observation::{Condition, Data, Report, Sealed};
use crate::place::is_given_up;
use crate::plan::reinitialise_check;
use crate::plan::tests::settled;
use crate::reconcile::{Action, Local, Process, reconcile};
use crate::record::{DataMark, MemberRecord};
use crate::state::CloseReason;

/// Builds the report of a sealed member whose data counts in no quorum.
fn uncounted(s: &Sealed) -> Report {
    let mut report = sealed_report(s);
    if let Condition::Standby(view) = &mut report.condition {
        view.counts = false;
    }
    report.about.level = Level::SECOND;
    report
}

/// Builds a cluster in which epoch 2 has ended and all members' volumes were reverted to an earlier
/// time.
fn restored() -> (Bench, Leader) {
    let (mut bench, mut leader) = settled("a b c", 1);
    leader.observed.level = Level::SECOND;
    bench.close(CloseReason::LeaseLost, false);
    bench.ok(Change::RecordStop { expect_epoch: Epoch(2) });
    leader.plan(&bench);
    leader.pass_ms(10_000);
    hear(&mut leader, &[("a", 300), ("b", 400), ("c", 350)]);
    (bench, leader)
}

fn hear(leader: &mut Leader, members: &[(&str, u64)]) {
    for (name, lsn) in members {
        leader.hears(name, uncounted(&sealed(name, 3, 2, *lsn)));
    }
}

fn failover(target: Option<&str>, accept_data_loss: bool) -> Change {
    let target = target.map(m);
    Change::StartFailover { expect_epoch: Epoch(2), target, accept_data_loss, by: "test".into() }
}

#[test]
fn after_a_restore_of_all_volumes_the_operators_word_makes_a_primary() {
    let (mut bench, mut leader) = restored();
    assert_eq!(leader.plan(&bench).proposal, None);
    // A failover without accepted data loss grants nothing.
    let mut strict = (bench.clone(), leader.clone());
    strict.0.ok(failover(None, false));
    strict.1.plan(&strict.0);
    strict.1.pass_ms(30_000);
    hear(&mut strict.1, &[("a", 300), ("b", 400), ("c", 350)]);
    assert_eq!(strict.1.plan(&strict.0).proposal, None);

    bench.ok(failover(None, true));
    let Some(Change::Grant(grant)) = leader.plan(&bench).proposal else {
        panic!("{:?}", leader.plan(&bench).findings)
    };
    assert_eq!((&grant.member, grant.uncounted.len()), (&m("b"), 3), "the newest of them");
    // The grant is valid only with accepted data loss, regardless of the proposer.
    let mut unasked = grant.clone();
    unasked.accept_data_loss = None;
    assert_eq!(bench.refused(Change::Grant(unasked)).rule().name, "takeover.evidence");
    bench.ok(Change::Grant(grant));
    assert!(bench.state().syncs.iter().all(|c| c.epoch == Epoch(3)), "nothing of it is covered");
    let loss = bench.state().history.iter().any(
        |e| matches!(&e.kind, EventKind::Granted { data_loss_accepted, .. } if *data_loss_accepted),
    );
    assert!(loss, "it is written down");

    let mut record = MemberRecord::new(cluster(), m("b"));
    (record.system_id, record.promised) = (Some(SYSTEM), Epoch(3));
    record.data = DataMark::Copied { source: Epoch(2), until: None };
    let position = Some(sealed("b", 3, 2, 400));
    let mut local = local(record, Process::Sealed { promise: Epoch(3), position });
    let mut wanted = desired(bench.state(), &m("b"));
    let act = |wanted: &Desired, local: &Local| reconcile(&m("b"), wanted, local, at_ms(10_000));
    assert_eq!(act(&wanted, &local), Action::Accept { epoch: Epoch(3) });
    local.record.data = DataMark::Foreign;
    assert_eq!(act(&wanted, &local), Action::Disown { epoch: Epoch(3) }, "that is nobody's");
    local.record.data = DataMark::Replacing;
    assert_eq!(act(&wanted, &local), Action::Accept { epoch: Epoch(3) });
    let Desired::Primary(duty) = &mut wanted else { panic!("{wanted:?}") };
    duty.waived = false;
    assert_eq!(act(&wanted, &local), Action::Disown { epoch: Epoch(3) });
    bench.ok(promotion(&bench, 500));
}

#[test]
fn the_word_takes_data_that_counts_first_unless_it_names_another() {
    let (mut bench, mut leader) = restored();
    leader.hears("c", sealed_report(&sealed("c", 3, 2, 350)));
    let mut named = (bench.clone(), leader.clone());
    // With `ANY 1 (b c)`, c alone cannot prove that no commit is missing.
    bench.control.clusters.values_mut().for_each(|c| c.syncs = vec![any(2, 1, "b c")]);
    named.0.control = bench.control.clone();
    bench.ok(failover(None, true));
    let Some(Change::Grant(grant)) = leader.plan(&bench).proposal else { panic!("no grant") };
    assert_eq!((grant.member, grant.uncounted.len()), (m("c"), 0));
    named.0.ok(failover(Some("a"), true));
    let Some(Change::Grant(grant)) = named.1.plan(&named.0).proposal else { panic!("no grant") };
    assert_eq!((&grant.member, grant.uncounted.len()), (&m("a"), 2));
    named.0.ok(Change::Grant(grant));
}

#[test]
fn members_that_start_by_the_word_are_waited_for() {
    let (mut bench, mut leader) = restored();
    leader.hears("b", report("b", Condition::Starting));
    bench.ok(failover(None, true));
    assert_eq!(leader.plan(&bench).proposal, None, "{:?}", rules(&leader.plan(&bench)));
    hear(&mut leader, &[("b", 400)]);
    let Some(Change::Grant(grant)) = leader.plan(&bench).proposal else { panic!("no grant") };
    assert_eq!(grant.member, m("b"));
}

#[test]
fn released_agents_are_not_granted_what_they_would_refuse() {
    let (mut bench, mut leader) = restored();
    leader.observed.level = Level::FIRST;
    bench.ok(failover(None, true));
    assert_eq!(leader.plan(&bench).proposal, None);
    // Once data loss is accepted, the member's own agent makes its data count.
    leader.hears("b", sealed_report(&sealed("b", 3, 2, 400)));
    let Some(Change::Grant(grant)) = leader.plan(&bench).proposal else { panic!("no grant") };
    assert_eq!((&grant.member, grant.uncounted.len()), (&m("b"), 0));
    bench.ok(Change::Grant(grant));
}

fn local(record: MemberRecord, process: Process) -> Local {
    let data = Data::Present { system_id: SYSTEM };
    Local { guard: Some(guard(b'b')), process, ..Local::new(record, data) }
}

#[test]
fn data_that_counts_nowhere_is_started_by_the_word_and_copied_if_passed_over() {
    let mut record = MemberRecord::new(cluster(), m("a"));
    record.data = DataMark::Copied { source: Epoch(0), until: None };
    let mut down = local(record, Process::Down);
    let sealed_for = Desired::Sealed { promise: Epoch(5) };
    let act = |wanted: &Desired, local: &Local| reconcile(&m("a"), wanted, local, at_ms(10_000));
    assert!(matches!(act(&sealed_for, &down), Action::Nothing { .. }));
    down.record.offered = true;
    for mark in [DataMark::Replacing, DataMark::Copied { source: Epoch(0), until: None }] {
        down.record.data = mark;
        assert_eq!(act(&sealed_for, &down), Action::StartSealed { promise: Epoch(5) });
        for position in [None, Some(sealed("a", 5, 4, 100))] {
            let process = Process::Sealed { promise: Epoch(5), position };
            let mut runs = Local { process, ..down.clone() };
            runs.record.promised = Epoch(5);
            let wanted = Desired::Follow(follow_duty(5));
            assert_eq!(act(&wanted, &runs), Action::Clone(follow_duty(5)), "{mark:?}");
        }
    }
}

/// For example, the start of a primary that was killed during an exclusive backup.
#[test]
fn a_start_that_never_ends_does_not_outlast_the_operators_word() {
    let mut record = MemberRecord::new(cluster(), m("a"));
    record.promised = Epoch(5);
    let starting = local(record, Process::Sealed { promise: Epoch(5), position: None });
    let act = |duty| reconcile(&m("a"), &Desired::Follow(duty), &starting, at_ms(10_000));
    let mut duty = follow_duty(5);
    assert_eq!(act(duty.clone()), Action::Seal { promise: Epoch(5) });
    (duty.copy_anew, duty.expendable) = (Some(3), true);
    assert_eq!(act(duty.clone()), Action::Clone(duty));
}

#[test]
fn a_lost_disk_is_replaced_though_commits_wait_for_its_member() {
    let (mut bench, mut leader) = settled("a b c", 1);
    bench.control.clusters.values_mut().for_each(|c| c.syncs[0] = any(2, 1, "b"));
    leader.pass_ms(60_000);
    leader.renewed(2);
    leader.hears("b", standby("b", 2, 500));
    let check =
        |leader: &Leader| reinitialise_check(bench.state(), &leader.observed, &m("b"), leader.now);
    let Err(problems) = check(&leader) else { panic!("commits rest on it alone") };
    assert_eq!(problems[0].rule().name, "reinitialise.write-quorum");
    let unseen = Report { data: Data::Unknown, ..report("b", Condition::Down) };
    leader.hears("b", unseen);
    assert_eq!(check(&leader), Ok(()));

    let mut record = MemberRecord::new(cluster(), m("b"));
    record.system_id = Some(SYSTEM);
    let asked = |active| {
        let duty = crate::desired::FollowDuty { copy_anew: Some(3), active, ..follow_duty(2) };
        Desired::Follow(duty)
    };
    assert!(is_given_up(&asked(true), &record, true));
    assert!(!is_given_up(&asked(true), &record, false), "what is there has to rest first");
    assert!(!is_given_up(&asked(false), &record, true));
    record.copied_for = 3;
    assert!(!is_given_up(&asked(true), &record, true), "it was done");
}
