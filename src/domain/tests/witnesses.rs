//! Tests of how the leader compares the primary's report about a standby with the standby's own
//! report.

use quorate_types::{Epoch, Lsn};

use crate::command::Change;
use crate::fixture::{
    Bench, Leader, holder, m, names, primary, report, sealed, sealed_report, standby,
};
use crate::flushed::record_end;
use crate::level::Level;
use crate::observation::{Condition, Report};
use crate::plan::tests::{grantee, settled};
use crate::state::CloseReason;

fn hear(leader: &mut Leader, name: &str, mut report: Report) {
    report.about.level = Level::SECOND;
    leader.hears(name, report);
}

/// The primary reports that `b` has flushed up to `lsn`.
fn acknowledge(bench: &Bench, leader: &mut Leader, lsn: u64) {
    let mut report = primary("a", 2, "b c", Some(&bench.state().syncs));
    let Condition::Primary(view) = &mut report.condition else { panic!("a primary") };
    view.flushed = Lsn(lsn);
    view.standbys.get_mut(&m("b")).unwrap().flushed = Lsn(lsn);
    leader.renewed(2);
    hear(leader, "a", report);
}

fn started() -> (Bench, Leader) {
    let (bench, mut leader) = settled("a b c", 1);
    leader.observed.level = Level::SECOND;
    leader.observed.note_state(bench.state(), leader.now);
    (bench, leader)
}

/// Builds a cluster whose primary failed after reporting `b` at `acknowledged`, with `b` sealed at
/// `lsn`.
fn failed(acknowledged: u64, lsn: u64) -> (Bench, Leader) {
    let (mut bench, mut leader) = started();
    acknowledge(&bench, &mut leader, acknowledged);
    bench.close(CloseReason::LeaseLost, false);
    bench.ok(Change::RecordStop { expect_epoch: Epoch(2) });
    leader.plan(&bench);
    leader.pass_ms(10_000);
    hear(&mut leader, "b", sealed_report(&sealed("b", 3, 2, lsn)));
    hear(&mut leader, "c", sealed_report(&sealed("c", 3, 2, 500)));
    (bench, leader)
}

#[test]
fn only_a_page_boundary_can_be_inside_a_record() {
    for lsn in [0, 8192, 8192 + 24, (16 << 20) + 40] {
        assert_eq!(record_end(Lsn(lsn)), None);
    }
    assert_eq!(record_end(Lsn(8192 + 64)), Some(Lsn(8192 + 64)));
}

#[test]
fn a_member_that_moved_backwards_is_no_witness() {
    let (bench, mut leader) = failed(900, 600);
    let plan = leader.plan(&bench);
    assert_eq!(plan.proposal, None);
    let explains = plan.findings.iter().any(|f| f.to_string().contains("b: its WAL ends at 0/258"));
    assert!(explains, "{:?}", plan.findings);
    hear(&mut leader, "a", sealed_report(&holder("a", 3, 2, 900, 2)));
    assert_eq!(grantee(leader.plan(&bench).proposal), "a");
}

#[test]
fn a_complete_or_cut_off_member_is_a_witness() {
    for (acknowledged, lsn) in [(900, 900), (900, 1_000), (1 << 20, 600)] {
        let (bench, mut leader) = failed(acknowledged, lsn);
        assert_eq!(grantee(leader.plan(&bench).proposal), "b", "{acknowledged} {lsn}");
    }
}

#[test]
fn the_operator_can_fail_over_to_a_member_that_moved_backwards() {
    let (mut bench, mut leader) = failed(900, 600);
    let (expect_epoch, target, by) = (Epoch(2), Some(m("b")), "test".into());
    bench.ok(Change::StartFailover { expect_epoch, target, accept_data_loss: true, by });
    let grant = leader.plan(&bench).proposal;
    assert_eq!(grantee(grant.clone()), "b");
    bench.ok(grant.unwrap());
    leader.plan(&bench);
    assert_eq!(leader.observed.flushed.of(&m("b")), None, "the loss was accepted");
}

fn disconnected(lsn: u64) -> Report {
    let mut report = standby("b", 2, lsn);
    let Condition::Standby(view) = &mut report.condition else { panic!("a standby") };
    view.streaming = None;
    report
}

/// Feeds fifteen seconds of reports. For each second, the arguments give `b`'s own report and its
/// LSN as seen by the primary.
fn compare(own: impl Fn(u64) -> Report, acknowledged: impl Fn(u64) -> u64) -> (Bench, Leader) {
    let (bench, mut leader) = started();
    for second in 0..15 {
        leader.pass_ms(1_000);
        hear(&mut leader, "b", own(second));
        hear(&mut leader, "c", standby("c", 2, 500));
        acknowledge(&bench, &mut leader, acknowledged(second));
    }
    (bench, leader)
}

#[test]
fn an_impersonated_member_leaves_the_synchronous_standbys_until_it_streams() {
    for own in [disconnected(500), report("b", Condition::Down)] {
        let (bench, mut leader) = compare(|_| own.clone(), |second| 600 + second);
        let proposal = leader.plan(&bench).proposal;
        let Some(Change::BeginSyncChange { to, .. }) = proposal else { panic!("{proposal:?}") };
        assert_eq!(to.members, names("c"));
        hear(&mut leader, "b", standby("b", 2, 700));
        assert!(!leader.observed.impostors.impersonates(&m("b")));
    }
}

#[test]
fn a_receiver_that_is_refused_the_slot_does_not_hide_an_impostor() {
    let own = |second: u64| {
        if second.is_multiple_of(2) { standby("b", 2, 500) } else { disconnected(500) }
    };
    let (_, leader) = compare(own, |second| 600 + second);
    assert!(leader.observed.impostors.persists(&m("b"), leader.now));
}

#[test]
fn ordinary_disagreements_are_no_impersonation() {
    let advancing = |second: u64| 600 + second;
    for (what, (_, leader)) in [
        ("a walsender outlives its standby", compare(|_| disconnected(500), |_| 600)),
        ("it streams an older timeline", compare(|s| disconnected(550 + s), advancing)),
        ("it is starting", compare(|_| report("b", Condition::Starting), advancing)),
        ("it cannot be observed", compare(|_| report("b", Condition::Unknown), advancing)),
        (
            "it has just reconnected",
            compare(|s| if s < 11 { standby("b", 2, 500) } else { disconnected(500) }, advancing),
        ),
    ] {
        assert!(!leader.observed.impostors.impersonates(&m("b")), "{what}");
    }
}
