//! Delays the repetition of a change that the state machine has rejected.
//!
//! The planner proposes the same change until its input differs. Each attempt is a Raft entry that
//! every controller syncs, and that makes the cluster due again at once.

use std::collections::BTreeMap;
use std::time::Duration;

use quorate_domain::state::command::Change;
use quorate_types::backoff::exponential;
use quorate_types::{BootTime, ClusterName};

const BACKOFF_MIN: Duration = Duration::from_millis(20);
const BACKOFF_MAX: Duration = Duration::from_secs(1);

struct Rejected {
    change: Change,
    repetitions: u32,
    retry_at: BootTime,
}

/// The last proposal of each cluster, if it was rejected.
#[derive(Default)]
pub(super) struct Rejections(BTreeMap<ClusterName, Rejected>);

impl Rejections {
    pub(super) fn record(&mut self, cluster: &ClusterName, change: Change, now: BootTime) {
        let earlier = self.0.get(cluster).filter(|earlier| earlier.change == change);
        let repetitions = earlier.map_or(0, |earlier| earlier.repetitions.saturating_add(1));
        let retry_at = now.plus(exponential(BACKOFF_MIN, BACKOFF_MAX, repetitions));
        self.0.insert(cluster.clone(), Rejected { change, repetitions, retry_at });
    }

    pub(super) fn forget(&mut self, cluster: &ClusterName) {
        self.0.remove(cluster);
    }

    /// Returns when `change` may be proposed, if not now. Any other change is never delayed.
    pub(super) fn retry_at(
        &self,
        cluster: &ClusterName,
        change: &Change,
        now: BootTime,
    ) -> Option<BootTime> {
        let rejected = self.0.get(cluster)?;
        (rejected.retry_at > now && rejected.change == *change).then_some(rejected.retry_at)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_rejected_change_is_delayed() {
        let cluster = ClusterName::new("main").unwrap();
        let resume = |by: &str| Change::Resume { over: None, by: by.to_owned() };
        let (mut rejections, mut proposed) = (Rejections::default(), Vec::new());
        for ms in 0..3000 {
            let now = BootTime::default().plus(Duration::from_millis(ms));
            assert_eq!(rejections.retry_at(&cluster, &resume("other"), now), None);
            if rejections.retry_at(&cluster, &resume("same"), now).is_none() {
                rejections.record(&cluster, resume("same"), now);
                proposed.push(ms);
            }
        }
        assert_eq!(proposed, [0, 20, 60, 140, 300, 620, 1260, 2260]);
    }
}
