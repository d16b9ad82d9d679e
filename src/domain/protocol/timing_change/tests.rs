use std::time::Duration;

use quorate_types::Epoch;

use crate::CommandReply;
use crate::fixture::{Bench, TestLeader, at_ms, sealed, sealed_report};
use crate::plan::tests::{healthy_cluster, report_healthy};
use crate::protocol::failsafe::next_request_time;
use crate::protocol::lease::{HolderLease, LeaseTiming};
use crate::state::CloseReason;
use crate::state::command::Change;
use crate::state::event::EventKind;
use crate::state::feature_level::FeatureLevel;

fn timing(ttl_ms: u64) -> LeaseTiming {
    LeaseTiming { ttl_ms, suspect_ms: ttl_ms - 800, ..LeaseTiming::default() }
}

fn update(bench: &Bench, ttl_ms: u64) -> Change {
    let mut spec = bench.state().spec.clone();
    spec.timing = timing(ttl_ms);
    Change::UpdateSpec { expect_revision: bench.state().spec_revision, spec, by: "test".to_owned() }
}

/// Returns a healthy cluster whose lease was 10 s, and is 3 s from revision 3 on.
fn shortening() -> (Bench, TestLeader) {
    let (mut bench, leader) = healthy_cluster("a b c", 1);
    bench.control.level = FeatureLevel::THIRD;
    bench.ok(update(&bench, 10_000));
    bench.ok(Change::FinishTimingChange { revision: 2 });
    bench.ok(update(&bench, 3000));
    (bench, leader)
}

fn proposal_after(ms: u64, bench: &Bench, leader: &mut TestLeader) -> Option<Change> {
    leader.advance_ms(ms);
    report_healthy(bench, leader, "a b c");
    leader.plan(bench).proposal
}

#[test]
fn timing_is_fixed_until_all_nodes_are_upgraded() {
    let mut bench = Bench::active("a b c", 1);
    bench.control.level = FeatureLevel::SECOND;
    assert_eq!(bench.rejected(update(&bench, 10_000)).rule().name, "spec.fixed");
}

#[test]
fn a_longer_lease_is_in_effect_once_the_primary_confirms_it() {
    let (mut bench, mut leader) = healthy_cluster("a b c", 1);
    bench.control.level = FeatureLevel::THIRD;
    bench.ok(update(&bench, 10_000));
    assert_eq!(*bench.state().timing_bound(), timing(10_000));
    assert_eq!(proposal_after(100, &bench, &mut leader), None);
    leader.observed.confirm_timing(2, leader.now);
    bench.ok(proposal_after(0, &bench, &mut leader).unwrap());
    assert_eq!(bench.state().timing_change, None);
    let event = &bench.state().history.back().unwrap().kind;
    assert_eq!(*event, EventKind::TimingApplied { revision: 2 });
}

#[test]
fn a_shorter_lease_waits_for_the_confirmation_and_then_for_the_old_leases() {
    let (mut bench, mut leader) = shortening();
    leader.observed.confirm_timing(2, leader.now);
    assert_eq!(proposal_after(60_000, &bench, &mut leader), None, "an earlier change");
    leader.observed.confirm_timing(3, leader.now);
    assert_eq!(proposal_after(10_202, &bench, &mut leader), None);
    leader.observed.confirm_timing(3, leader.now);
    assert_eq!(*bench.state().timing_bound(), timing(10_000));
    bench.ok(proposal_after(1, &bench, &mut leader).unwrap());
    assert_eq!(*bench.state().timing_bound(), timing(3000));
}

#[test]
fn a_failover_during_a_change_waits_for_the_longer_lease() {
    let (mut bench, mut leader) = shortening();
    bench.close(CloseReason::LeaseLost, false);
    for (ms, is_granted) in [(0, false), (10_202, false), (1, true)] {
        leader.advance_ms(ms);
        for name in ["b", "c"] {
            leader.receive(name, sealed_report(&sealed(name, 3, 2, 500)));
        }
        let proposal = leader.plan(&bench).proposal;
        assert_eq!(matches!(proposal, Some(Change::Grant(_))), is_granted, "{ms}: {proposal:?}");
    }
}

#[test]
fn a_second_change_covers_the_timing_before_the_first() {
    let (mut bench, _) = shortening();
    bench.ok(update(&bench, 5000));
    assert_eq!(bench.run(Change::FinishTimingChange { revision: 3 }), CommandReply::Nothing);
    assert_eq!(*bench.state().timing_bound(), timing(10_000));
}

#[test]
fn a_shorter_renewal_keeps_the_deadline_and_counts_as_contact() {
    let long = HolderLease::from_renewal(Epoch(2), at_ms(1000), &timing(10_000));
    let lease = long.extend(HolderLease::from_renewal(Epoch(2), at_ms(1500), &timing(3000)));
    assert_eq!((lease.kill_at, lease.sent(&timing(3000))), (long.kill_at, at_ms(1500)));
    // Failsafe rounds would not extend the lease any earlier.
    assert_eq!(next_request_time(&lease, false, &timing(3000)), at_ms(9500));
}

#[test]
fn failsafe_extends_a_short_lease_in_time_after_the_timing_was_lengthened() {
    let lease = HolderLease::from_renewal(Epoch(2), at_ms(60_000), &timing(3000));
    let due = next_request_time(&lease, false, &timing(10_000));
    assert_eq!(due.since(at_ms(60_000)), Duration::from_millis(1350));
}
