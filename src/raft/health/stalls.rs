//! Detects followers that answer the leader but accept no entries.

use std::collections::BTreeMap;
use std::time::Duration;

use openraft::Instant;

/// Detects stalled Raft followers. Stores each lagging follower's last matching log index, and when
/// it was first seen at that index.
pub(crate) struct StallTracker<I>(BTreeMap<u64, (Option<u64>, I)>);

impl<I: Instant> StallTracker<I> {
    pub(crate) fn new() -> Self {
        Self(BTreeMap::new())
    }

    /// Takes the last matching Raft log index of every follower that responds but lags. Returns how
    /// long each one's index has not advanced.
    pub(crate) fn update(
        &mut self,
        lagging: impl Iterator<Item = (u64, Option<u64>)>,
        now: I,
    ) -> BTreeMap<u64, Duration> {
        let before = std::mem::take(&mut self.0);
        for (id, index) in lagging {
            let unchanged = before.get(&id).filter(|(known, _)| *known == index);
            self.0.insert(id, unchanged.copied().unwrap_or((index, now)));
        }
        self.0.iter().map(|(id, (_, since))| (*id, now.saturating_duration_since(*since))).collect()
    }
}
