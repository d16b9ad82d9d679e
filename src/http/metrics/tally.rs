//! Counting what happened, where only the latest of it is remembered.

use std::collections::BTreeMap;
use std::sync::{Mutex, PoisonError};

use quorate_domain::ControlState;
use quorate_domain::event::EventKind;
use quorate_domain::state::CloseReason;
use quorate_types::ClusterName;

type Counts = BTreeMap<(ClusterName, &'static str), u64>;

/// How many leaderships of each cluster ended, by why, since the first look. A history keeps hundreds of
/// events, so nothing is missed between two looks that are minutes apart.
#[derive(Debug, Default)]
pub struct Tally(Mutex<Inner>);

#[derive(Debug, Default)]
struct Inner {
    /// The number of the next event of each cluster that was not counted; `None` before the first look.
    next: Option<BTreeMap<ClusterName, u64>>,
    counts: Counts,
}

/// Why a leadership can end. Each is told from the beginning: a count that begins with 1 shows no increase.
const REASONS: [CloseReason; 7] = [
    CloseReason::Crashed,
    CloseReason::GivenUp,
    CloseReason::LeaseLost,
    CloseReason::Switchover,
    CloseReason::Failover,
    CloseReason::Recovered,
    CloseReason::Unreachable,
];

fn word(reason: CloseReason) -> &'static str {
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

impl Tally {
    /// Counts what is new, and says how much there was of each.
    pub(crate) fn count(&self, agreed: &ControlState) -> Counts {
        let mut inner = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        let Inner { next, counts } = &mut *inner;
        let first = next.is_none();
        let next = next.get_or_insert_default();
        counts.retain(|(cluster, _), _| agreed.clusters.contains_key(cluster));
        next.retain(|cluster, _| agreed.clusters.contains_key(cluster));
        for (name, state) in &agreed.clusters {
            for reason in REASONS {
                counts.entry((name.clone(), word(reason))).or_default();
            }
            // What was there at the first look happened in another life of the daemon.
            let from = next.entry(name.clone()).or_insert(if first { state.next_event } else { 0 });
            for event in state.history.iter().filter(|event| event.id >= *from) {
                if let EventKind::EpochClosed { reason, .. } = &event.kind {
                    *counts.entry((name.clone(), word(*reason))).or_default() += 1;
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
    fn each_end_is_counted_once() {
        let mut bench = Bench::active("a b c", 1);
        let tally = Tally::default();
        let count = |bench: &Bench, reason| tally.count(&bench.control)[&(cluster(), reason)];
        assert_eq!((count(&bench, "switchover"), count(&bench, "crashed")), (0, 0));
        bench.close(CloseReason::Crashed, true);
        assert_eq!(count(&bench, "crashed"), 1);
        assert_eq!(count(&bench, "crashed"), 1);
    }
}
