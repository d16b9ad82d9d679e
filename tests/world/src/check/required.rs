//! Rows that must be present from a given time on.
//!
//! Prefix sets keep queries cheap: a run makes ten thousand queries about ten thousand rows.

use super::rows::{RowId, RowSet};
use super::violation::Micros;

/// Number of rows between two stored prefix sets.
const PREFIX_STEP: usize = 64;

/// Rows, each with the time from which it is required. They must be added in time order.
#[derive(Debug, Clone, Default)]
pub(super) struct RequiredRows {
    entries: Vec<(Micros, RowId)>,
    /// Prefix sets. Each covers `PREFIX_STEP` more rows than the previous one.
    prefixes: Vec<RowSet>,
}

impl RequiredRows {
    /// Requires a row from time `from` on.
    pub(super) fn add(&mut self, from: Micros, value: RowId) {
        debug_assert!(
            self.entries.last().is_none_or(|(last, _)| *last <= from),
            "entries are not in time order"
        );
        self.entries.push((from, value));
        if self.entries.len().is_multiple_of(PREFIX_STEP) {
            let mut prefix = self.prefixes.last().cloned().unwrap_or_default();
            for (_, value) in &self.entries[self.entries.len() - PREFIX_STEP..] {
                prefix.insert(*value);
            }
            self.prefixes.push(prefix);
        }
    }

    /// Returns the rows required before `at` that are not in `rows`.
    pub(super) fn missing(&self, at: Micros, rows: &RowSet) -> RowSet {
        let count = self.entries.partition_point(|(from, _)| *from < at);
        let prefix_count = count / PREFIX_STEP;
        let mut missing = match prefix_count.checked_sub(1) {
            Some(i) => self.prefixes[i].difference(rows),
            None => RowSet::default(),
        };
        for (_, value) in &self.entries[prefix_count * PREFIX_STEP..count] {
            if !rows.contains(*value) {
                missing.insert(*value);
            }
        }
        missing
    }

    /// Stops requiring the rows that match a predicate.
    pub(super) fn remove_matching(&mut self, mut predicate: impl FnMut(RowId) -> bool) {
        if !self.entries.iter().any(|(_, value)| predicate(*value)) {
            return;
        }
        let entries = std::mem::take(&mut self.entries);
        self.prefixes.clear();
        for (from, value) in entries {
            if !predicate(value) {
                self.add(from, value);
            }
        }
    }

    /// Returns all required rows.
    pub(super) fn all(&self) -> RowSet {
        self.missing(Micros::MAX, &RowSet::default())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn prefix_sets_match_naive_result() {
        let mut required = RequiredRows::default();
        for i in 0..1000 {
            // Two rows per microsecond, with descending IDs.
            required.add(i / 2, 5000 - i);
        }
        let rows: RowSet = (4300..4900).collect();
        for at in [0, 1, 31, 32, 33, 64, 200, 499, 500, 10_000] {
            let simple: RowSet = (0..1000)
                .filter(|i| i / 2 < at)
                .map(|i| 5000 - i)
                .filter(|v| !rows.contains(*v))
                .collect();
            assert_eq!(required.missing(at, &rows), simple, "at {at}");
        }
        required.remove_matching(|value| value % 3 == 0);
        let left: RowSet = (4001..=5000).filter(|v| v % 3 != 0).collect();
        assert_eq!(required.all(), left);
        assert_eq!(required.missing(1, &RowSet::default()), [4999, 5000].into_iter().collect());
    }
}
