//! Measures how long each standby has left the primary's WAL unacknowledged.
//!
//! PostgreSQL shows a lost standby as streaming until `wal_sender_timeout` has passed. The primary's
//! agent keeps the time, because the Raft leader is often lost together with the standby.

use std::collections::BTreeMap;
use std::time::Duration;

use quorate_types::{BootTime, Lsn, MemberName};

use crate::state::live_status::STALL_TIMEOUT;
use crate::state::observation::StandbyProgress;
use crate::state::{ClusterSpec, ClusterState};

/// Returns the time without an acknowledgment after which a standby is no longer synchronous.
pub fn ack_timeout(spec: &ClusterSpec) -> Duration {
    Duration::from_millis(spec.shrink_after_ms).max(STALL_TIMEOUT)
}

/// Tracks the standbys that have been connected to one run of a primary.
#[derive(Debug, Clone, Default)]
pub struct AckTimer {
    polled_at: Option<BootTime>,
    /// The highest acknowledged LSN, and the time since the standby raised it or had all WAL. A new
    /// connection alone does not count.
    standbys: BTreeMap<MemberName, (Lsn, Duration)>,
}

impl AckTimer {
    /// Records one of the polls of the primary that are due every `interval`.
    pub fn record(
        &mut self,
        flushed: Lsn,
        connected: &BTreeMap<MemberName, StandbyProgress>,
        now: BootTime,
        interval: Duration,
    ) {
        // A stall of the primary itself must not count against its standbys.
        let elapsed = now.since(self.polled_at.replace(now).unwrap_or(now)).min(2 * interval);
        self.standbys.values_mut().for_each(|(_, waited)| *waited += elapsed);
        for (name, progress) in connected {
            let last = self.standbys.entry(name.clone()).or_default();
            if progress.flushed >= flushed {
                *last = (flushed, Duration::ZERO);
            } else if progress.flushed > last.0 {
                // The acknowledgment came at some time between the two polls.
                *last = (progress.flushed, (elapsed / 2).min(STALL_TIMEOUT / 4));
            }
        }
    }

    /// Returns the stalled members with their times in milliseconds. These stop at
    /// [`ack_timeout`], so that a standby that stays down does not keep changing the report.
    pub fn stalled(&self, state: &ClusterState) -> BTreeMap<MemberName, u64> {
        let timeout = ack_timeout(&state.spec);
        self.standbys
            .iter()
            .filter(|(name, (_, waited))| {
                *waited >= STALL_TIMEOUT && state.members.contains_key(*name)
            })
            .map(|(name, (_, waited))| (name.clone(), timeout.min(*waited).as_millis() as u64))
            .collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::fixture::{Bench, at_ms, m};

    /// Returns the time of `b` after polls of (second, primary's LSN, acknowledged LSN).
    fn stalled_after(polls: impl IntoIterator<Item = (u64, u64, Option<u64>)>) -> Option<u64> {
        let mut timer = AckTimer::default();
        for (second, flushed, acknowledged) in [(0, 500, Some(500))].into_iter().chain(polls) {
            let progress =
                |lsn| StandbyProgress { streaming: true, flushed: Lsn(lsn), replayed: Lsn(0) };
            let connected = acknowledged.map(|lsn| (m("b"), progress(lsn))).into_iter().collect();
            timer.record(
                Lsn(flushed),
                &connected,
                at_ms(second * 1000),
                Duration::from_millis(500),
            );
        }
        timer.stalled(Bench::active("a b", 1).state()).remove(&m("b"))
    }

    #[test]
    fn time_runs_across_reconnections_up_to_the_timeout() {
        let polls = |last| (1..=last).map(|second| (second, 900, (second != 3).then_some(500)));
        assert_eq!(stalled_after(polls(5)), Some(5000));
        assert_eq!(stalled_after(polls(60)), Some(10_000));
    }

    #[test]
    fn idle_primary_lagging_standby_and_paused_primary_are_no_stall() {
        assert_eq!(stalled_after((1..20).map(|second| (second, 500, Some(500)))), None);
        assert_eq!(stalled_after((1..20).map(|second| (second, 900, Some(500 + second)))), None);
        assert_eq!(stalled_after([(60, 900, Some(500))]), None);
    }
}
