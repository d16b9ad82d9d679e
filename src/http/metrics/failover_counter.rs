//! Derives failover counters from the bounded event history of each cluster.

use std::collections::BTreeMap;
use std::sync::Mutex;

use quorate_domain::ControlState;
use quorate_domain::state::CloseReason;
use quorate_domain::state::event::EventKind;
use quorate_types::ClusterName;
use quorate_types::lock::MutexExt;

type Counts = BTreeMap<(ClusterName, &'static str), u64>;

/// Counts failovers and switchovers (closed epochs) by cluster and reason, starting at the first
/// call. A cluster's history keeps hundreds of events, so scrapes that are minutes apart miss
/// nothing.
#[derive(Debug, Default)]
pub struct FailoverCounter(Mutex<Inner>);

#[derive(Debug, Default)]
struct Inner {
    /// For each cluster, the ID of the next history event that the failover counters have not seen.
    /// `None` before the first count.
    next: Option<BTreeMap<ClusterName, u64>>,
    counts: Counts,
}

/// Reasons for ending a primary's epoch, with one failover counter each. Every counter is exported
/// from 0, because Prometheus sees no increase in a series that starts at 1.
const REASONS: [CloseReason; 7] = [
    CloseReason::Crashed,
    CloseReason::GivenUp,
    CloseReason::LeaseLost,
    CloseReason::Switchover,
    CloseReason::Failover,
    CloseReason::Recovered,
    CloseReason::Unreachable,
];

fn reason_label(reason: CloseReason) -> &'static str {
    match reason {
        CloseReason::Initial => "initial",
        CloseReason::Crashed => "crashed",
        CloseReason::GivenUp => "given_up",
        CloseReason::LeaseLost => "lease_lost",
        CloseReason::Switchover => "switchover",
        CloseReason::Failover => "failover",
        CloseReason::Recovered => "recovered",
        CloseReason::Unreachable => "unreachable",
    }
}

impl FailoverCounter {
    /// Adds new cluster history events to the failover counters, and returns the totals by cluster
    /// and reason.
    pub(crate) fn count(&self, control_state: &ControlState) -> Counts {
        let mut inner = self.0.lock_unpoisoned();
        let Inner { next, counts } = &mut *inner;
        let first = next.is_none();
        let next = next.get_or_insert_default();
        counts.retain(|(cluster, _), _| control_state.clusters.contains_key(cluster));
        next.retain(|cluster, _| control_state.clusters.contains_key(cluster));
        for (name, state) in &control_state.clusters {
            for reason in REASONS {
                counts.entry((name.clone(), reason_label(reason))).or_default();
            }
            // Events present at the first call predate this run of the daemon.
            let from = next.entry(name.clone()).or_insert(if first { state.next_event } else { 0 });
            for event in state.history.iter().filter(|event| event.id >= *from) {
                if let EventKind::EpochClosed { reason, .. } = &event.kind {
                    *counts.entry((name.clone(), reason_label(*reason))).or_default() += 1;
                }
            }
            *from = state.next_event;
        }
        counts.clone()
    }
}

#[cfg(test)]
mod tests {
    use quorate_domain::fixture::{Bench, cluster};

    use super::*;

    #[test]
    fn each_closed_epoch_is_counted_once() {
        let mut bench = Bench::active("a b c", 1);
        let counter = FailoverCounter::default();
        let count = |bench: &Bench, reason| counter.count(&bench.control)[&(cluster(), reason)];
        assert_eq!((count(&bench, "switchover"), count(&bench, "crashed")), (0, 0));
        bench.close(CloseReason::Crashed, true);
        assert_eq!(count(&bench, "crashed"), 1);
        assert_eq!(count(&bench, "crashed"), 1);
    }
}
