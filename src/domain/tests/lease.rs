//! Property tests of lease arithmetic for any clocks within the error bound, and of the Raft
//! leader's ledger of lease renewals for any order of events.

use std::time::Duration;

use proptest::prelude::*;
use quorate_types::{BootTime, Epoch};

use crate::fixture::{at_ms, cluster};
use crate::protocol::lease::{HolderLease, LeaderLedger, LeaseTiming};

/// Returns the reading, at the true time `true_ns`, of a clock with this rate error.
fn clock_reading(true_ns: u64, ppm: i64) -> BootTime {
    let scaled = i128::from(true_ns) * i128::from(1_000_000 + ppm) / 1_000_000;
    BootTime::from_nanos(u64::try_from(scaled).unwrap())
}

proptest! {
    /// For any clocks within the error bound and any network delay, the primary's PostgreSQL
    /// processes are killed before the Raft leader may fail over.
    #[test]
    fn holder_is_killed_before_failover(
        ttl_ms in 500u64..60_000, holder_ppm in -10_000i64..=10_000, leader_ppm in -10_000i64..=10_000,
        sent in 0u64..1_000_000_000_000, delay in 0u64..10_000_000_000, elected in 0u64..1_000_000_000_000,
    ) {
        let timing = LeaseTiming { ttl_ms, ..LeaseTiming::default() };
        prop_assume!(elected <= sent + delay);
        let mut ledger = LeaderLedger::new(1, clock_reading(elected, leader_ppm));
        let ticket = ledger.record_arrival(cluster(), Epoch(2), clock_reading(sent + delay, leader_ppm));
        prop_assert!(ledger.acknowledge(ticket));
        let lease = HolderLease::from_renewal(Epoch(2), clock_reading(sent, holder_ppm), &timing);
        let failover = ledger.expires(&cluster(), Epoch(2), &timing);
        // The true time of the failover, and the holder's clock reading at that time.
        let true_ns = i128::from(failover.as_nanos()) * 1_000_000 / i128::from(1_000_000 + leader_ppm);
        let then = clock_reading(u64::try_from(true_ns).unwrap(), holder_ppm);
        prop_assert!(then >= lease.kill_at, "{then:?} {lease:?}");
        prop_assert!(!lease.may_write(Epoch(2), then));
        prop_assert!(lease.stop_at < lease.kill_at);
    }

    /// The Raft leader never counts a lease from a time before the arrival of a renewal that it has
    /// acknowledged or can still acknowledge.
    #[test]
    fn lease_start_covers_every_renewal(
        events in proptest::collection::vec((0u8..3, 1u64..3, 0usize..8), 1..60),
    ) {
        let mut ledger = LeaderLedger::new(1, at_ms(0));
        let mut open = Vec::new();
        let (mut now_ms, mut acknowledged) = (0, [0u64; 3]);
        for (kind, epoch, which) in events {
            now_ms += 10;
            match kind {
                0 => open.push((ledger.record_arrival(cluster(), Epoch(epoch), at_ms(now_ms)), epoch, now_ms)),
                _ if open.is_empty() => {}
                1 => {
                    let (ticket, epoch, at) = open.remove(which % open.len());
                    prop_assert!(ledger.acknowledge(ticket));
                    acknowledged[epoch as usize] = acknowledged[epoch as usize].max(at);
                    prop_assert!(!ledger.acknowledge(ticket), "once");
                }
                _ => ledger.refuse(open.remove(which % open.len()).0),
            }
            // Only the newest acknowledged epoch matters: an older one is closed.
            let newest = if acknowledged[2] > 0 { 2 } else { 1 };
            for epoch in newest..3 {
                let pending = open.iter().filter(|(_, e, _)| *e == epoch).map(|(_, _, at)| *at);
                let floor = pending.max().unwrap_or(0).max(acknowledged[epoch as usize]);
                prop_assert!(ledger.latest_lease_start(&cluster(), Epoch(epoch)) >= at_ms(floor));
            }
        }
    }
}

#[test]
fn ticket_from_another_term_is_rejected() {
    let mut old = LeaderLedger::new(1, at_ms(0));
    let stale = old.record_arrival(cluster(), Epoch(2), at_ms(100));
    let mut new = LeaderLedger::new(2, at_ms(200));
    let fresh = new.record_arrival(cluster(), Epoch(2), at_ms(300));
    new.refuse(stale);
    assert!(!new.acknowledge(stale), "the renewal must not be acknowledged");
    assert_eq!(
        new.latest_lease_start(&cluster(), Epoch(2)),
        at_ms(300),
        "the renewal of the current term still counts"
    );
    assert!(new.acknowledge(fresh));
    assert_eq!(new.last_acknowledged(&cluster(), Epoch(2)), Some(at_ms(300)));
}

#[test]
fn lease_expires_during_suspend() {
    let lease = HolderLease::from_renewal(Epoch(2), at_ms(1_000), &LeaseTiming::default());
    assert!(lease.may_write(Epoch(2), at_ms(1_000)));
    assert!(!lease.may_write(Epoch(2), at_ms(3_600_000)));
    let wrapped = BootTime::from_nanos(u64::MAX - 1);
    let end = HolderLease::from_renewal(Epoch(2), wrapped, &LeaseTiming::default());
    assert!(end.stop_at <= end.kill_at);
    assert!(LeaseTiming::default().failover_wait() > Duration::from_millis(3_000));
}
