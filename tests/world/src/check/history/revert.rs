//! The reversal of a major version upgrade discards the writes of the new version's epochs, and no
//! others.

use std::collections::BTreeMap;
use std::ops::RangeInclusive;

use super::{HistoryChecker, ReadObservation};
use crate::check::{CheckRule, RowId, RowSet};

#[derive(Debug, Clone, Default)]
pub(super) struct Reverts {
    /// The epochs that each reversal has discarded.
    discarded: Vec<RangeInclusive<u64>>,
    /// Acknowledged writes by epoch.
    acknowledged: BTreeMap<u64, RowSet>,
    /// Rows by the epoch in which they were first read on a writable primary.
    first_read: BTreeMap<u64, RowSet>,
}

fn rows_in(by_epoch: &BTreeMap<u64, RowSet>, epochs: &RangeInclusive<u64>) -> RowSet {
    by_epoch.range(epochs.clone()).fold(RowSet::default(), |all, (_, rows)| all.union(rows))
}

impl Reverts {
    pub(super) fn is_discarded(&self, epoch: u64) -> bool {
        self.discarded.iter().any(|epochs| epochs.contains(&epoch))
    }

    /// Returns `false` if the write's epoch is already discarded.
    pub(super) fn record_acknowledged(&mut self, epoch: u64, row: RowId) -> bool {
        self.acknowledged.entry(epoch).or_default().insert(row);
        !self.is_discarded(epoch)
    }

    pub(super) fn record_first_read(&mut self, epoch: u64, rows: &RowSet) {
        let known = self.first_read.entry(epoch).or_default();
        *known = known.union(rows);
    }
}

impl HistoryChecker {
    /// Records that the reversal of an upgrade discards all writes of these epochs.
    pub fn discard_epochs(&mut self, epochs: RangeInclusive<u64>) {
        let acknowledged = rows_in(&self.reverts.acknowledged, &epochs);
        self.acknowledged.remove_matching(|row| acknowledged.contains(row));
        let read = rows_in(&self.reverts.first_read, &epochs);
        self.read.remove_matching(|row| read.contains(row));
        self.read_rows = self.read_rows.difference(&read);
        self.reverts.discarded.push(epochs);
    }

    pub(super) fn check_discarded_absent(
        &mut self,
        read: &ReadObservation,
        epoch: u64,
        rows: &RowSet,
    ) {
        let earlier = self.reverts.discarded.iter().filter(|epochs| *epochs.end() < epoch);
        let discarded = earlier.map(|epochs| rows_in(&self.reverts.acknowledged, epochs));
        let discarded = discarded.fold(RowSet::default(), |all, rows| all.union(&rows));
        let visible = discarded.difference(&discarded.difference(rows));
        if !visible.is_empty() {
            let message = format!("m{} returned discarded writes: {visible}", read.node);
            self.report(read, CheckRule::DiscardedAbsent, message, visible.iter());
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::check::{ReadGuarantees, WriteOutcome};

    #[test]
    fn revert_discards_exactly_the_writes_of_its_epochs() {
        for (rows, expected) in [
            (vec![(0, 0)], vec![]),
            (vec![], vec![CheckRule::AcknowledgedKept]),
            (vec![(0, 1)], vec![CheckRule::DiscardedAbsent]),
        ] {
            let mut history = HistoryChecker::new(ReadGuarantees { durable: true, one_open: true });
            let session = history.connect();
            for epoch in [2, 4] {
                let row = history.begin(epoch, session);
                history.end(epoch, row, WriteOutcome::Acknowledged { node: 0, epoch });
            }
            history.discard_epochs(3..=4);
            let (node, writable_epoch) = (1, Some(5));
            history.read(&ReadObservation {
                session,
                node,
                started: 8,
                ended: 9,
                writable_epoch,
                rows,
            });
            let found: Vec<_> = history.take_violations().iter().map(|v| v.rule).collect();
            assert_eq!(found, expected);
        }
    }
}
