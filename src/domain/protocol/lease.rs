//! Lease arithmetic: how long a primary may write, and when the Raft leader may choose the next
//! one.
//!
//! The primary counts from *before* it sent the acknowledged renewal, and the leader from *after*
//! it received it. The primary's lease therefore ends first, whatever the network delay. The
//! remaining difference between clock rates is covered by [`LeaseTiming::failover_wait`]. The proof
//! is in `docs/design/leases.md`.

use std::time::Duration;

use quorate_types::{BootTime, ClusterName, Epoch};
use rustc_hash::FxHashMap;
use serde::{Deserialize, Serialize};

use crate::mutant::{self, Mutant};
use crate::protocol::overload::Lateness;

/// Timing parameters of the lease protocol. One set per cluster, replicated through Raft.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct LeaseTiming {
    /// Lease renewal interval, in milliseconds.
    pub renew_ms: u64,
    /// Lease duration in milliseconds, counted from before the renewal was sent.
    pub ttl_ms: u64,
    /// The agent stops PostgreSQL this long before the lease ends, in milliseconds.
    pub fence_margin_ms: u64,
    /// The kernel kills the process tree this long before the lease ends, in milliseconds.
    pub kill_margin_ms: u64,
    /// The Raft leader deposes the primary after this long without a lease renewal, in
    /// milliseconds.
    pub suspect_ms: u64,
    /// Bound on the error of a clock's rate, in parts per million.
    pub clock_error_ppm: u64,
}

impl Default for LeaseTiming {
    fn default() -> Self {
        Self {
            renew_ms: 500,
            ttl_ms: 3000,
            fence_margin_ms: 300,
            kill_margin_ms: 200,
            suspect_ms: 2200,
            clock_error_ppm: 10_000,
        }
    }
}

impl LeaseTiming {
    pub fn renew_interval(&self) -> Duration {
        Duration::from_millis(self.renew_ms)
    }

    /// Returns how long after sending an acknowledged lease renewal the primary may write.
    pub fn write_window(&self) -> Duration {
        Duration::from_millis(self.ttl_ms.saturating_sub(self.fence_margin_ms))
    }

    /// Returns the time without a lease renewal after which the Raft leader suspects that the
    /// primary has failed.
    pub fn suspect_timeout(&self) -> Duration {
        Duration::from_millis(self.suspect_ms)
    }

    /// Returns the time after which a lease renewal is overdue. It replaces the longer suspicion
    /// timeout if the standbys report that the primary is gone.
    pub fn overdue_timeout(&self) -> Duration {
        self.suspect_timeout()
            .min(Duration::from_millis(self.renew_ms.saturating_add(self.renew_ms / 2)))
    }

    /// Returns how long a new Raft leader waits for the first renewal of a primary whose standbys
    /// find its host down.
    pub fn inherited_timeout(&self) -> Duration {
        self.overdue_timeout() / 3
    }

    /// Returns how long the leader waits, by its own clock, until a lease has expired on every
    /// clock within the error bound: `ttl * (1 + rho) / (1 - rho)`, rounded up.
    pub fn failover_wait(&self) -> Duration {
        let million = 1_000_000u128;
        let rho = match mutant::without(Mutant::NoClockFactor) {
            true => 0,
            false => u128::from(self.clock_error_ppm).min(million - 1),
        };
        let ttl_us = u128::from(self.ttl_ms) * 1000;
        let us = (ttl_us * (million + rho)).div_ceil(million - rho);
        Duration::from_micros(u64::try_from(us).unwrap_or(u64::MAX))
    }
}

/// A primary's lease, with its deadlines by the primary's own clock.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct HolderLease {
    pub epoch: Epoch,
    /// When the agent stops PostgreSQL unless the lease is renewed.
    pub stop_at: BootTime,
    /// When the kernel kills PostgreSQL's process tree unless the lease is renewed.
    pub kill_at: BootTime,
    /// When the newest renewal was sent. Unknown for a lease taken over from a running guard.
    pub renewed_at: Option<BootTime>,
}

impl HolderLease {
    /// Returns the lease that an acknowledged renewal gives. `sent` must be read before the renewal
    /// is sent.
    pub fn from_renewal(epoch: Epoch, sent: BootTime, timing: &LeaseTiming) -> Self {
        let before_end =
            |margin_ms: u64| Duration::from_millis(timing.ttl_ms.saturating_sub(margin_ms));
        Self {
            epoch,
            stop_at: sent.plus(before_end(timing.fence_margin_ms)),
            kill_at: sent.plus(before_end(timing.kill_margin_ms)),
            renewed_at: Some(sent),
        }
    }

    /// Returns the send time of the newest acknowledged renewal.
    pub fn sent(&self, timing: &LeaseTiming) -> BootTime {
        self.renewed_at.unwrap_or_else(|| self.implied_start(timing))
    }

    /// Returns when a renewal under `timing` would have been sent to give this lease's deadline.
    pub fn implied_start(&self, timing: &LeaseTiming) -> BootTime {
        let runs = Duration::from_millis(timing.ttl_ms.saturating_sub(timing.kill_margin_ms));
        let nanos = u64::try_from(runs.as_nanos()).unwrap_or(u64::MAX);
        BootTime::from_nanos(self.kill_at.as_nanos().saturating_sub(nanos))
    }

    /// Whether PostgreSQL may run as primary of `epoch` now. Check this before every action, not
    /// only on a timer: timers do not run while a machine is suspended.
    pub fn may_write(&self, epoch: Epoch, now: BootTime) -> bool {
        self.epoch == epoch && (now < self.stop_at || mutant::without(Mutant::LeaseNeverEnds))
    }

    /// Returns the later of two leases of one epoch, or the lease of the newer epoch. After the
    /// timing was shortened, the later lease need not be that of the newer renewal.
    pub fn extend(self, other: HolderLease) -> HolderLease {
        if other.epoch != self.epoch {
            return if other.epoch > self.epoch { other } else { self };
        }
        let later = if other.kill_at > self.kill_at { other } else { self };
        HolderLease { renewed_at: self.renewed_at.max(other.renewed_at), ..later }
    }
}

/// Identifies a renewal that the leader has received but not yet answered.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct RenewalTicket {
    term: u64,
    number: u64,
    slot: usize,
}

/// The Raft leader's record of the lease renewals that it acknowledged. It starts empty at every
/// election, and assumes that every primary has a full lease period from then.
#[derive(Debug, Clone)]
pub struct LeaderLedger {
    term: u64,
    elected: BootTime,
    // Index into `leases`, so that answering a renewal needs no search.
    slots: FxHashMap<ClusterName, usize>,
    leases: Vec<ClusterLeases>,
    next_ticket: u64,
    /// The periods in which this leader was late.
    pub lateness: Lateness,
    /// Whether so many nodes are unreachable that the fault is more likely the leader's.
    pub mass_outage: bool,
    /// Time after this leader's election or lateness in which a missing renewal alone closes no
    /// epoch.
    pub recovery_period: Duration,
}

#[derive(Debug, Clone, Default)]
struct ClusterLeases {
    // An entry is dropped only for one that is at least as new in both epoch and time, because the
    // epochs of a cluster that is removed and created again start over.
    acknowledged: Vec<(Epoch, BootTime)>,
    // Renewals that have arrived but are not answered yet. Each may still be acknowledged, however
    // long this process is stalled, so each counts as acknowledged.
    pending: Vec<(RenewalTicket, Epoch, BootTime)>,
    // Last arrival of a renewal, whatever its outcome.
    last_arrival: Option<(Epoch, BootTime)>,
}

impl LeaderLedger {
    /// Creates the ledger of a leader elected at `now` in this Raft term. Decisions based on it are
    /// valid only for entries of the same term.
    pub fn new(term: u64, now: BootTime) -> Self {
        Self {
            term,
            elected: now,
            slots: FxHashMap::default(),
            leases: Vec::new(),
            next_ticket: 0,
            lateness: Lateness::default(),
            mass_outage: false,
            recovery_period: Duration::ZERO,
        }
    }

    fn leases(&self, cluster: &ClusterName) -> Option<&ClusterLeases> {
        self.leases.get(*self.slots.get(cluster)?)
    }

    fn take_pending(&mut self, ticket: RenewalTicket) -> Option<(Epoch, BootTime)> {
        let pending = &mut self.leases.get_mut(ticket.slot)?.pending;
        let (_, epoch, at) = pending.remove(pending.iter().position(|p| p.0 == ticket)?);
        Some((epoch, at))
    }

    pub fn term(&self) -> u64 {
        self.term
    }

    /// Returns the time at which this Raft leader was elected.
    pub fn elected(&self) -> BootTime {
        self.elected
    }

    /// Records the arrival of a lease renewal at the Raft leader. Call this *before* starting the
    /// leadership check (read barrier) that the renewal waits for.
    pub fn record_arrival(
        &mut self,
        cluster: ClusterName,
        epoch: Epoch,
        now: BootTime,
    ) -> RenewalTicket {
        let slot = *self.slots.entry(cluster).or_insert_with(|| {
            self.leases.push(ClusterLeases::default());
            self.leases.len() - 1
        });
        let ticket = RenewalTicket { term: self.term, number: self.next_ticket, slot };
        self.next_ticket += 1;
        let leases = &mut self.leases[slot];
        leases.last_arrival = leases.last_arrival.max(Some((epoch, now)));
        leases.pending.push((ticket, epoch, now));
        ticket
    }

    /// Records that the Raft leader is acknowledging a lease renewal. It was sent before it
    /// arrived, so its arrival time is an upper bound for the start of the lease. Returns `false`
    /// if the ticket is not from this ledger; the renewal must then not be acknowledged.
    #[must_use]
    pub fn acknowledge(&mut self, ticket: RenewalTicket) -> bool {
        let Some((epoch, at)) = self.take_pending(ticket) else { return false };
        let acknowledged = &mut self.leases[ticket.slot].acknowledged;
        if !acknowledged.iter().any(|(known, since)| *known >= epoch && *since >= at) {
            acknowledged.retain(|(known, since)| *known > epoch || *since > at);
            acknowledged.push((epoch, at));
        }
        true
    }

    /// Removes from the leader's ledger a lease renewal that was refused, or abandoned before a
    /// reply was sent.
    pub fn refuse(&mut self, ticket: RenewalTicket) {
        self.take_pending(ticket);
    }

    /// Returns the latest time from which a lease of `epoch` may have been counted.
    pub fn latest_lease_start(&self, cluster: &ClusterName, epoch: Epoch) -> BootTime {
        let acknowledged = self.last_acknowledged(cluster, epoch);
        let counts = !mutant::without(Mutant::PendingNotCounted);
        let pending = self.leases(cluster).into_iter().flat_map(|leases| &leases.pending);
        let pending = pending.filter(|(_, e, _)| counts && *e == epoch).map(|p| p.2);
        let begin = match mutant::without(Mutant::NoFullWindow) {
            true => BootTime::default(),
            false => self.elected,
        };
        pending.chain(acknowledged).fold(begin, BootTime::max)
    }

    /// Returns the time since which the primary of `epoch` counts as unreachable. A lease renewal
    /// that the Raft leader failed to answer shows that the primary is alive, but only while its
    /// lease can still be running.
    pub fn unreachable_since(
        &self,
        cluster: &ClusterName,
        epoch: Epoch,
        timing: &LeaseTiming,
        now: BootTime,
    ) -> BootTime {
        let base = self.latest_lease_start(cluster, epoch);
        let last_arrival =
            self.leases(cluster).and_then(|l| l.last_arrival).filter(|(e, _)| *e == epoch);
        last_arrival
            .filter(|_| now.since(base) < timing.write_window())
            .map_or(base, |(_, at)| base.max(at))
    }

    /// Returns the arrival time of the last renewal of `epoch` that this leader acknowledged.
    pub fn last_acknowledged(&self, cluster: &ClusterName, epoch: Epoch) -> Option<BootTime> {
        self.leases(cluster)?.acknowledged.iter().find(|(e, _)| *e == epoch).map(|(_, at)| *at)
    }

    /// Returns the time at which the lease of the deposed primary of `epoch` has certainly expired.
    pub fn expires(&self, cluster: &ClusterName, epoch: Epoch, timing: &LeaseTiming) -> BootTime {
        self.latest_lease_start(cluster, epoch).plus(timing.failover_wait())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn ms(ms: u64) -> BootTime {
        BootTime::from_nanos(ms * 1_000_000)
    }

    #[test]
    fn failover_wait_allows_for_both_clocks() {
        let timing = LeaseTiming::default();
        // 3 s * 1.01 / 0.99, rounded up to a microsecond.
        assert_eq!(timing.failover_wait(), Duration::from_micros(3_060_607));
        // A holder whose clock is slow by rho still stops before a leader whose clock is fast.
        let real_ttl = 3.0 / 0.99;
        let real_wait = timing.failover_wait().as_secs_f64() / 1.01;
        assert!(real_wait >= real_ttl);
    }

    #[test]
    fn primary_lease_starts_before_renewal_is_sent() {
        let lease = HolderLease::from_renewal(Epoch(2), ms(1000), &LeaseTiming::default());
        assert_eq!(lease.stop_at, ms(3700));
        assert_eq!(lease.kill_at, ms(3800));
        assert!(lease.may_write(Epoch(2), ms(3699)));
        assert!(!lease.may_write(Epoch(2), ms(3700)));
        assert!(!lease.may_write(Epoch(3), ms(1000)));
    }

    #[test]
    fn late_acknowledgment_never_shortens_lease() {
        let t = LeaseTiming::default();
        let a = HolderLease::from_renewal(Epoch(2), ms(1000), &t);
        let b = HolderLease::from_renewal(Epoch(2), ms(1500), &t);
        assert_eq!(a.extend(b), b);
        assert_eq!(b.extend(a), b);
    }

    #[test]
    fn new_leader_assumes_a_full_lease_period() {
        let main = ClusterName::new("main").unwrap();
        let ledger = LeaderLedger::new(1, ms(10_000));
        assert_eq!(ledger.latest_lease_start(&main, Epoch(1)), ms(10_000));
    }

    #[test]
    fn pending_renewals_count_until_answered() {
        let main = ClusterName::new("main").unwrap();
        let mut ledger = LeaderLedger::new(1, ms(0));
        let a = ledger.record_arrival(main.clone(), Epoch(1), ms(100));
        assert_eq!(ledger.latest_lease_start(&main, Epoch(1)), ms(100));
        assert!(ledger.acknowledge(a));
        let b = ledger.record_arrival(main.clone(), Epoch(1), ms(600));
        assert_eq!(ledger.latest_lease_start(&main, Epoch(1)), ms(600));
        ledger.refuse(b);
        assert_eq!(ledger.latest_lease_start(&main, Epoch(1)), ms(100));
        assert_eq!(ledger.latest_lease_start(&main, Epoch(2)), ms(0));
    }

    #[test]
    fn an_unanswered_renewal_delays_suspicion_but_not_expiry() {
        let (main, timing) = (ClusterName::new("main").unwrap(), LeaseTiming::default());
        let mut ledger = LeaderLedger::new(1, ms(0));
        let ticket = ledger.record_arrival(main.clone(), Epoch(1), ms(2000));
        ledger.refuse(ticket);
        assert_eq!(ledger.unreachable_since(&main, Epoch(1), &timing, ms(2699)), ms(2000));
        assert_eq!(ledger.unreachable_since(&main, Epoch(2), &timing, ms(2699)), ms(0));
        assert_eq!(ledger.unreachable_since(&main, Epoch(1), &timing, ms(2700)), ms(0));
        assert_eq!(ledger.latest_lease_start(&main, Epoch(1)), ms(0));
    }

    #[test]
    fn renewals_of_a_recreated_cluster_count() {
        let main = ClusterName::new("main").unwrap();
        let mut ledger = LeaderLedger::new(1, ms(0));
        for (epoch, at) in [(9, 100), (2, 5000)] {
            let ticket = ledger.record_arrival(main.clone(), Epoch(epoch), ms(at));
            assert!(ledger.acknowledge(ticket));
        }
        assert_eq!(ledger.latest_lease_start(&main, Epoch(2)), ms(5000));
    }

    #[test]
    fn acknowledgements_out_of_order_keep_the_latest() {
        let main = ClusterName::new("main").unwrap();
        let mut ledger = LeaderLedger::new(1, ms(0));
        let a = ledger.record_arrival(main.clone(), Epoch(1), ms(100));
        let b = ledger.record_arrival(main.clone(), Epoch(1), ms(200));
        assert!(ledger.acknowledge(b));
        assert!(ledger.acknowledge(a));
        assert_eq!(ledger.last_acknowledged(&main, Epoch(1)), Some(ms(200)));
    }
}
