//! Time in the lease model: whole ticks of real time, converted to clock readings for production's
//! lease arithmetic.
//!
//! Every clock drifts as far as the bound allows, in the worst direction: holders' clocks are slow
//! and controllers' clocks are fast. This covers all clocks within the bound. Anything that can
//! happen with better clocks can happen with these, because a holder's deadline only comes later, a
//! controller's expiry only comes earlier, and no process is forced to act early.

use std::time::Duration;

use quorate_domain::protocol::lease::{HolderLease, LeaseTiming};
use quorate_types::{BootTime, Epoch};

/// Ticks of real time since an event. It saturates once further growth makes no difference.
pub type Age = u8;

/// One tick of real time, in nanoseconds.
const TICK_NANOS: u64 = 1_000_000_000;
/// Current reading of every clock. Ages count back from it.
const NOW_NANOS: u64 = 1_000_000 * TICK_NANOS;
/// Bound on clock drift, in parts per million.
const RHO_PPM: u64 = 100_000;

/// Drifting clocks, and the protocol's timing in their units.
#[derive(Debug, Clone)]
pub struct Clocks {
    /// Timing settings of the cluster.
    pub timing: LeaseTiming,
    /// Age of a renewal at which the holder's process tree is dead, whatever the agent does.
    pub kill_age: Age,
    /// Age at which ages saturate.
    pub max_age: Age,
}

impl Clocks {
    /// Creates clocks for leases of `ttl` ticks.
    pub fn new(ttl: u8) -> Self {
        let ttl_ms = u64::from(ttl) * TICK_NANOS / 1_000_000;
        let timing = LeaseTiming {
            renew_ms: ttl_ms / 4,
            ttl_ms,
            // The minimum allowed margins. Acting earlier is always safe.
            fence_margin_ms: 51,
            kill_margin_ms: 50,
            suspect_ms: ttl_ms / 2,
            clock_error_ppm: RHO_PPM,
        };
        let mut clocks = Self { timing, kill_age: 0, max_age: 0 };
        clocks.kill_age = (0..Age::MAX).find(|age| clocks.is_dead(*age)).unwrap_or(Age::MAX);
        let wait = timing.failover_wait();
        let expired = |age: &Age| clocks.leader_now().since(clocks.leader_at(*age)) >= wait;
        let expired = (0..Age::MAX).find(expired).unwrap_or(Age::MAX);
        clocks.max_age = expired.max(clocks.kill_age);
        clocks
    }

    /// Returns the current reading of the holders' clocks.
    pub fn holder_now(&self) -> BootTime {
        BootTime::from_nanos(NOW_NANOS)
    }

    /// Returns the reading of a holder's slow clock `age` ticks ago.
    pub fn holder_at(&self, age: Age) -> BootTime {
        let nanos = u64::from(age) * TICK_NANOS / 1_000_000 * (1_000_000 - RHO_PPM);
        BootTime::from_nanos(NOW_NANOS - nanos)
    }

    /// Returns the current reading of the controllers' clocks.
    pub fn leader_now(&self) -> BootTime {
        BootTime::from_nanos(NOW_NANOS)
    }

    /// Returns the reading of a controller's fast clock `age` ticks ago.
    pub fn leader_at(&self, age: Age) -> BootTime {
        let nanos = u64::from(age) * TICK_NANOS / 1_000_000 * (1_000_000 + RHO_PPM);
        BootTime::from_nanos(NOW_NANOS - nanos)
    }

    /// The lease that a renewal of this age gives.
    pub fn lease(&self, epoch: u8, age: Age) -> HolderLease {
        HolderLease::from_renewal(Epoch(u64::from(epoch)), self.holder_at(age), &self.timing)
    }

    // The kernel's timer fires earlier. The margin covers the time that the kill takes.
    fn is_dead(&self, age: Age) -> bool {
        let margin = Duration::from_millis(self.timing.kill_margin_ms);
        self.holder_now() >= self.lease(0, age).kill_at.plus(margin)
    }

    /// Returns `age` one tick later, saturating.
    pub fn older(&self, age: Age) -> Age {
        (age + 1).min(self.max_age)
    }
}
