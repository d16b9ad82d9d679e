//! Tells the Raft leader's own trouble apart from the failure of a primary.
//!
//! These rules only postpone the closing of an epoch. Lease expiry never depends on them.

use std::collections::{BTreeMap, VecDeque};
use std::time::Duration;

use quorate_types::{BootTime, NodeName};

use crate::mutant::{self, Mutant};
use crate::protocol::lease::LeaderLedger;
use crate::state::ControlState;

/// Delay of a timer or a queued call from which the leader counts as late.
pub const LATENESS_MIN: Duration = Duration::from_millis(250);
/// Maximum time by which these rules postpone a failover.
pub const POSTPONEMENT_MAX: Duration = Duration::from_secs(30);
/// Minimum number of unreachable nodes that make a mass outage.
const MASS_OUTAGE_NODES_MIN: usize = 3;
/// Number of late periods that the leader remembers.
const PERIODS_MAX: usize = 256;

/// Returns the minimum interval between two reports of a member that differ only in its progress,
/// in a control plane with this many clusters.
pub fn progress_interval(clusters: usize) -> Duration {
    Duration::from_millis(clusters as u64 / 2).min(Duration::from_secs(5))
}

/// Returns the time that the nodes of this many clusters may need to get through to a leader that is
/// new or was late. Calls also wait in the kernel's queues, which the leader cannot see.
pub fn recovery_period(clusters: usize) -> Duration {
    Duration::from_millis(clusters as u64 / 100 * 200).min(Duration::from_secs(10))
}

/// The recent periods in which the leader could not serve its agents in time, disjoint and in order.
#[derive(Debug, Clone, Default)]
pub struct Lateness(VecDeque<(BootTime, BootTime)>);

impl Lateness {
    /// Records that the leader was late from `from` until `now`.
    pub fn record(&mut self, mut from: BootTime, mut now: BootTime) {
        while let Some((start, end)) = self.0.pop_back() {
            if end < from {
                self.0.push_back((start, end));
                break;
            }
            (from, now) = (from.min(start), now.max(end));
        }
        self.0.push_back((from, now));
        if self.0.len() > PERIODS_MAX {
            self.0.pop_front();
        }
    }

    /// Returns the end of the last period in which the leader was late.
    pub fn last(&self) -> Option<BootTime> {
        self.0.back().map(|(_, end)| *end)
    }

    /// Returns for how long the leader was late after `since`.
    pub fn after(&self, since: BootTime) -> Duration {
        if mutant::without(Mutant::LatenessIsSilence) {
            return Duration::ZERO;
        }
        let recent = self.0.iter().rev().take_while(|(_, end)| *end > since);
        recent.map(|(start, end)| end.since(since.max(*start))).sum()
    }
}

/// Checks whether more than a third of the nodes with primaries, and at least three, are overdue
/// with their lease renewals. The leader or its network is then the more likely cause.
pub fn is_mass_outage(state: &ControlState, ledger: &LeaderLedger, now: BootTime) -> bool {
    let mut overdue: BTreeMap<&NodeName, bool> = BTreeMap::new();
    for (name, cluster) in &state.clusters {
        let Some(primary) = cluster.active_primary().and_then(|m| cluster.members.get(m)) else {
            continue;
        };
        let silence = now.since(ledger.latest_lease_start(name, cluster.epoch));
        let timing = cluster.timing_bound();
        // A primary that could not be replaced is no evidence of a present outage.
        if silence < timing.suspect_timeout() + POSTPONEMENT_MAX {
            *overdue.entry(&primary.node).or_insert(true) &= silence >= timing.overdue_timeout();
        }
    }
    let count = overdue.values().filter(|is_overdue| **is_overdue).count();
    count >= MASS_OUTAGE_NODES_MIN
        && 3 * count > overdue.len()
        && !mutant::without(Mutant::NoMassDamping)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::fixture::at_ms;

    #[test]
    fn overlapping_periods_count_once() {
        let mut lateness = Lateness::default();
        for (from, to) in [(100, 400), (1000, 1300), (1500, 1800), (1200, 2000), (1900, 1950)] {
            lateness.record(at_ms(from), at_ms(to));
        }
        let after = [0, 300, 400, 1500, 2000].map(|ms| lateness.after(at_ms(ms)).as_millis());
        assert_eq!(after, [1300, 1100, 1000, 500, 0]);
    }
}
