//! Changes the lease timing of a running cluster.
//!
//! A new timing is committed at once, and a primary uses it as soon as it learns of it. A primary
//! that has not learned of it keeps taking leases of the old length, and no lease is ever cut
//! short. So everyone who waits for a lease uses [`ClusterState::timing_bound`], which covers the
//! old and the new timing, until the primary has confirmed the change and its old leases have
//! expired. `docs/design/leases.md` has the proof.

use std::time::Duration;

use quorate_types::BootTime;
use serde::{Deserialize, Serialize};

use crate::mutant::{self, Mutant};
use crate::protocol::lease::LeaseTiming;
use crate::state::ClusterState;
use crate::state::observation::Observations;

/// A committed change of the lease timing, while leases under an earlier timing may still exist.
/// Needs `FeatureLevel::THIRD`.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct TimingChange {
    /// Revision of the cluster configuration that last changed the timing.
    pub revision: u64,
    /// A timing that covers the new one and every earlier one that may still be in use.
    pub bound: LeaseTiming,
}

/// Changes to some of the timing options. An absent option keeps its value.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct TimingUpdate {
    pub renew_ms: Option<u64>,
    pub ttl_ms: Option<u64>,
    pub fence_margin_ms: Option<u64>,
    pub kill_margin_ms: Option<u64>,
    pub suspect_ms: Option<u64>,
    pub clock_error_ppm: Option<u64>,
}

impl TimingUpdate {
    /// Returns `current` with the options that are present.
    pub fn applied_to(&self, current: &LeaseTiming) -> LeaseTiming {
        LeaseTiming {
            renew_ms: self.renew_ms.unwrap_or(current.renew_ms),
            ttl_ms: self.ttl_ms.unwrap_or(current.ttl_ms),
            fence_margin_ms: self.fence_margin_ms.unwrap_or(current.fence_margin_ms),
            kill_margin_ms: self.kill_margin_ms.unwrap_or(current.kill_margin_ms),
            suspect_ms: self.suspect_ms.unwrap_or(current.suspect_ms),
            clock_error_ppm: self.clock_error_ppm.unwrap_or(current.clock_error_ppm),
        }
    }
}

impl LeaseTiming {
    /// Returns every option with its name in `[timing]`.
    pub fn options(&self) -> [(&'static str, u64); 6] {
        [
            ("renew_ms", self.renew_ms),
            ("ttl_ms", self.ttl_ms),
            ("fence_margin_ms", self.fence_margin_ms),
            ("kill_margin_ms", self.kill_margin_ms),
            ("suspect_ms", self.suspect_ms),
            ("clock_error_ppm", self.clock_error_ppm),
        ]
    }

    /// Returns a timing whose waits are at least as long as those of both.
    pub fn covering(&self, other: &LeaseTiming) -> LeaseTiming {
        LeaseTiming {
            renew_ms: self.renew_ms.max(other.renew_ms),
            ttl_ms: self.ttl_ms.max(other.ttl_ms),
            fence_margin_ms: self.fence_margin_ms.min(other.fence_margin_ms),
            kill_margin_ms: self.kill_margin_ms.min(other.kill_margin_ms),
            suspect_ms: self.suspect_ms.max(other.suspect_ms),
            clock_error_ppm: self.clock_error_ppm.max(other.clock_error_ppm),
        }
    }
}

impl ClusterState {
    /// Returns the timing with which to wait for a lease or to suspect a primary. Only a primary
    /// that computes its own lease may use `spec.timing`.
    pub fn timing_bound(&self) -> &LeaseTiming {
        match &self.timing_change {
            Some(change) if !mutant::without(Mutant::TimingShortenedAtOnce) => &change.bound,
            _ => &self.spec.timing,
        }
    }

    /// Records that `revision` is about to replace the timing with `new`.
    pub(crate) fn begin_timing_change(&mut self, revision: u64, new: &LeaseTiming) {
        // Before the first epoch there are no leases.
        if *new == self.spec.timing || self.tenure.is_none() {
            return;
        }
        let earlier = match mutant::without(Mutant::EarlierTimingForgotten) {
            true => &self.spec.timing,
            false => self.timing_bound(),
        };
        self.timing_change = Some(TimingChange { revision, bound: earlier.covering(new) });
    }
}

impl Observations {
    /// Records that the primary knows the timing change of `revision`. Call this only for a renewal
    /// that is acknowledged, because only that proves that the sender is the primary. `now` must be
    /// read after the renewal arrived.
    pub fn confirm_timing(&mut self, revision: u64, now: BootTime) {
        if self.timing_confirmed.is_none_or(|(known, _)| known < revision) {
            self.timing_confirmed = Some((revision, now));
        }
    }

    /// Returns how long leases under an earlier timing may still outlast those under the new one.
    /// `None` if no change is pending, or the primary has not confirmed it to this leader.
    pub fn timing_change_remaining(&self, state: &ClusterState, now: BootTime) -> Option<Duration> {
        let change = state.timing_change.as_ref()?;
        let (_, confirmed) = self.timing_confirmed.filter(|(r, _)| *r == change.revision)?;
        let wait = change.bound.failover_wait();
        if wait == state.spec.timing.failover_wait() || mutant::without(Mutant::OldLeasesIgnored) {
            return Some(Duration::ZERO);
        }
        Some(confirmed.plus(wait).since(now))
    }
}

#[cfg(test)]
mod tests;
