//! Counts the connections of a cluster that were closed instead of passed to another client.

use std::collections::BTreeMap;
use std::sync::Mutex;

use quorate_host::clock::boot_now;
use quorate_types::lock::MutexExt;

use crate::reasons::DiscardReason;

type Counts = BTreeMap<DiscardReason, u64>;

#[derive(Debug, Default)]
pub(crate) struct Discards {
    total: Mutex<Counts>,
    by_minute: Mutex<BTreeMap<u64, Counts>>,
}

fn current_minute() -> u64 {
    boot_now().as_nanos() / 60_000_000_000
}

impl Discards {
    pub(super) fn count(&self, reason: DiscardReason) {
        *self.total.lock_unpoisoned().entry(reason).or_default() += 1;
        let (now, mut by_minute) = (current_minute(), self.by_minute.lock_unpoisoned());
        by_minute.retain(|minute, _| minute + 1 >= now);
        *by_minute.entry(now).or_default().entry(reason).or_default() += 1;
    }

    pub(crate) fn total(&self) -> Counts {
        self.total.lock_unpoisoned().clone()
    }

    /// Returns the counts of this minute and the previous one.
    pub(crate) fn recent(&self) -> Counts {
        let (mut sums, by_minute) = (Counts::new(), self.by_minute.lock_unpoisoned());
        let recent = by_minute.range(current_minute().saturating_sub(1)..);
        for (reason, count) in recent.flat_map(|(_, counts)| counts) {
            *sums.entry(*reason).or_default() += count;
        }
        sums
    }
}
