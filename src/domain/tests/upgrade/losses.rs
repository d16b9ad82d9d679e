//! Tests the record of the slots and unlogged rows that an upgrade loses.

use super::*;
use crate::state::upgrade::{LossRecord, PrimaryContents};
use crate::status::upgrade_losses::UpgradeLosses;

pub(super) fn objects(slots: &str, unlogged: bool) -> UpgradeLosses {
    UpgradeLosses { slots: slots.split_whitespace().map(str::to_owned).collect(), unlogged }
}

fn stopping() -> (Bench, TestLeader) {
    let (mut bench, leader) = healthy_cluster("a b c", 1);
    bench.control.level = FeatureLevel::THIRD;
    bench.ok(start(to_18(None)));
    let assessment =
        Assessment { operation: ID, at_risk: objects("x y", true), ..Assessment::default() };
    bench.ok(Change::Upgrade(UpgradeChange::Assess(assessment)));
    assert_eq!(bench.state().decided_losses(), None);
    (bench, leader)
}

fn cancel(bench: &mut Bench) {
    bench.ok(Change::CancelOperation { operation: ID, by: "test".to_owned() });
}

fn finish(bench: &mut Bench) {
    bench.ok(Change::Upgrade(UpgradeChange::Finish { by: "test".to_owned() }));
}

fn promote_b(bench: &mut Bench, seals: Vec<SealedState>) {
    let (epoch, lsn) = (bench.state().epoch.next().0, seals[0].lsn.0);
    bench.ok(grant(bench, "b", seals, any(epoch, 1, "c")));
    bench.ok(promotion(bench, lsn));
    bench.ok(activation(bench));
}

fn examine(bench: &Bench, slots: &str, unlogged_from: Option<u64>) -> LossRecord {
    let found = PrimaryContents {
        slots: objects(slots, false).slots,
        unlogged_from: unlogged_from.map(Epoch),
    };
    bench.state().decided_losses().unwrap().updated(bench.state(), &found, bench.wall)
}

fn record(bench: &mut Bench, slots: &str, unlogged_from: Option<u64>) -> LossRecord {
    let record = examine(bench, slots, unlogged_from);
    bench.ok(Change::Upgrade(UpgradeChange::RecordLosses(record.clone())));
    record
}

#[test]
fn an_abort_before_the_shutdown_loses_nothing() {
    let (mut bench, mut leader) = stopping();
    cancel(&mut bench);
    let mut report = (*leader.observed.members[&m("a")].report).clone();
    report.upgrade_losses = Some(examine(&bench, "x", None));
    leader.receive("a", report);
    step(&mut bench, &mut leader);
    assert_eq!(bench.state().upgrade_losses, None);
}

#[test]
fn the_losses_of_an_aborted_upgrade_stay_until_it_is_finished() {
    let (mut bench, _) = stopping();
    bench.close(CloseReason::Crashed, true);
    cancel(&mut bench);
    promote_b(&mut bench, vec![old_seal("b", 3, END), old_seal("c", 3, END)]);
    assert!(examine(&bench, "x y", Some(2)).is_empty());
    assert_eq!(record(&mut bench, "x", None).lost, objects("y", true));
    assert_eq!(record(&mut bench, "y", None).lost, objects("", true));
    finish(&mut bench);
    assert_eq!(bench.state().upgrade_losses, None);
}

#[test]
fn later_primaries_inherit_losses_and_add_their_own() {
    let (mut bench, _) = stopping();
    bench.close(CloseReason::Switchover, true);
    bench.ok(Change::Upgrade(UpgradeChange::Package { operation: ID, package: package() }));
    bench.ok(commit("a b c"));
    promote_b(&mut bench, vec![new_seal("b"), new_seal("c")]);
    assert!(examine(&bench, "x y", Some(3)).lost.is_empty());
    assert_eq!(record(&mut bench, "x y", None).lost, objects("", true));

    bench.close(CloseReason::Switchover, true);
    let seal = |name| SealedState { system_id: Some(NEW_SYSTEM), ..sealed(name, 5, 4, 1200) };
    promote_b(&mut bench, vec![seal("b"), seal("c")]);
    let reported = record(&mut bench, "x", Some(4));
    assert_eq!(reported.lost, objects("y", true));

    finish(&mut bench);
    assert!(!bench.state().is_loss_update(&reported));
    bench.wall.0 += 3_600_000;
    record(&mut bench, "x", None);
    assert_eq!(bench.state().upgrade_losses, None);
}
