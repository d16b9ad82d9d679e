//! A set of rows, stored as ranges of row IDs.
//!
//! Rows are numbered in the order in which clients start to write them, and nearly all writes
//! succeed. Thousands of rows therefore form a few ranges, so a checker can compare every state
//! that any client saw.

use std::collections::BTreeSet;
use std::fmt;

/// ID of a row, unique per write.
pub type RowId = u64;

/// A set of rows.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct RowSet {
    /// Sorted inclusive ranges, with a gap between any two.
    ranges: Vec<(RowId, RowId)>,
}

impl RowSet {
    /// Builds a set from IDs in any order. The error is a duplicate ID.
    pub fn from_ids(values: impl IntoIterator<Item = RowId>) -> Result<Self, RowId> {
        let mut values: Vec<RowId> = values.into_iter().collect();
        values.sort_unstable();
        match values.windows(2).find(|pair| pair[0] == pair[1]) {
            Some(pair) => Err(pair[0]),
            None => Ok(Self::from_sorted(values)),
        }
    }

    /// Builds a set from inclusive ranges in any order. The error is a duplicate ID.
    pub fn from_ranges(mut ranges: Vec<(RowId, RowId)>) -> Result<Self, RowId> {
        ranges.retain(|(first, last)| first <= last);
        ranges.sort_unstable();
        match ranges.windows(2).find(|pair| pair[1].0 <= pair[0].1) {
            Some(pair) => Err(pair[1].0),
            None => Ok(RowSet::default().union(&RowSet { ranges })),
        }
    }

    /// Returns the sorted inclusive ranges.
    pub fn ranges(&self) -> &[(RowId, RowId)] {
        &self.ranges
    }

    fn from_sorted(values: impl IntoIterator<Item = RowId>) -> Self {
        let mut rows = Self::default();
        for value in values {
            match rows.ranges.last_mut() {
                Some((_, last)) if *last + 1 == value => *last = value,
                _ => rows.ranges.push((value, value)),
            }
        }
        rows
    }

    pub fn len(&self) -> u64 {
        self.ranges.iter().map(|(first, last)| last - first + 1).sum()
    }

    pub fn is_empty(&self) -> bool {
        self.ranges.is_empty()
    }

    pub fn contains(&self, value: RowId) -> bool {
        let after = self.ranges.partition_point(|(first, _)| *first <= value);
        after > 0 && value <= self.ranges[after - 1].1
    }

    /// Iterates over the IDs in ascending order.
    pub fn iter(&self) -> impl Iterator<Item = RowId> + '_ {
        self.ranges.iter().flat_map(|(first, last)| *first..=*last)
    }

    /// Returns the largest ID.
    pub fn last(&self) -> Option<RowId> {
        self.ranges.last().map(|range| range.1)
    }

    pub fn insert(&mut self, value: RowId) {
        let after = self.ranges.partition_point(|(first, _)| *first <= value);
        if after > 0 && value <= self.ranges[after - 1].1 {
            return;
        }
        let joins_left = after > 0 && self.ranges[after - 1].1 + 1 == value;
        let joins_right = self.ranges.get(after).is_some_and(|range| range.0 == value + 1);
        match (joins_left, joins_right) {
            (true, true) => {
                self.ranges[after - 1].1 = self.ranges[after].1;
                self.ranges.remove(after);
            }
            (true, false) => self.ranges[after - 1].1 = value,
            (false, true) => self.ranges[after].0 = value,
            (false, false) => self.ranges.insert(after, (value, value)),
        }
    }

    pub fn remove(&mut self, value: RowId) {
        let after = self.ranges.partition_point(|(first, _)| *first <= value);
        if after == 0 || value > self.ranges[after - 1].1 {
            return;
        }
        let (first, last) = self.ranges[after - 1];
        let left = (first < value).then(|| (first, value - 1));
        let right = (value < last).then(|| (value + 1, last));
        self.ranges.splice(after - 1..after, left.into_iter().chain(right));
    }

    /// Returns the rows that are not in `other`.
    pub fn difference(&self, other: &RowSet) -> RowSet {
        let mut ranges = Vec::new();
        let mut cuts = other.ranges.iter().peekable();
        for &(first, last) in &self.ranges {
            let mut from = first;
            while let Some(&&(cut_first, cut_last)) = cuts.peek() {
                if cut_last < from {
                    cuts.next();
                    continue;
                }
                if cut_first > last {
                    break;
                }
                if cut_first > from {
                    ranges.push((from, cut_first - 1));
                }
                from = cut_last + 1;
                if cut_last >= last {
                    break;
                }
                cuts.next();
            }
            if from <= last {
                ranges.push((from, last));
            }
        }
        RowSet { ranges }
    }

    pub fn union(&self, other: &RowSet) -> RowSet {
        let mut all: Vec<(RowId, RowId)> =
            self.ranges.iter().chain(&other.ranges).copied().collect();
        all.sort_unstable();
        let mut ranges: Vec<(RowId, RowId)> = Vec::with_capacity(all.len());
        for (first, last) in all {
            match ranges.last_mut() {
                Some(before) if first <= before.1.saturating_add(1) => {
                    before.1 = before.1.max(last);
                }
                _ => ranges.push((first, last)),
            }
        }
        RowSet { ranges }
    }
}

impl FromIterator<RowId> for RowSet {
    fn from_iter<I: IntoIterator<Item = RowId>>(values: I) -> Self {
        Self::from_sorted(values.into_iter().collect::<BTreeSet<_>>())
    }
}

/// Maximum number of ranges displayed.
const MAX_DISPLAYED_RANGES: usize = 8;

impl fmt::Display for RowSet {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        if self.is_empty() {
            return f.write_str("none");
        }
        for (i, (first, last)) in self.ranges.iter().take(MAX_DISPLAYED_RANGES).enumerate() {
            let comma = if i == 0 { "" } else { ", " };
            match first == last {
                true => write!(f, "{comma}{first}")?,
                false => write!(f, "{comma}{first} to {last}")?,
            }
        }
        if self.ranges.len() > MAX_DISPLAYED_RANGES {
            write!(f, " and more, {} in all", self.len())?;
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::schedule::Rng;

    fn rows(values: &[RowId]) -> RowSet {
        values.iter().copied().collect()
    }

    #[test]
    fn matches_btree_set() {
        let mut rng = Rng::new(3, 0);
        for _ in 0..300 {
            let mut draw = || -> BTreeSet<RowId> { (0..30).map(|_| rng.below(40)).collect() };
            let (a, b) = (draw(), draw());
            let (ra, rb): (RowSet, RowSet) =
                (a.iter().copied().collect(), b.iter().copied().collect());
            assert!(ra.iter().eq(a.iter().copied()));
            assert_eq!(ra.len(), a.len() as u64);
            assert_eq!(ra.difference(&rb), a.difference(&b).copied().collect());
            assert_eq!(ra.union(&rb), a.union(&b).copied().collect());
            assert_eq!(ra.last(), a.last().copied());
            let (mut put, mut taken) = (RowSet::default(), ra.clone());
            for value in &b {
                put.insert(*value);
                put.insert(*value);
                taken.remove(*value);
                taken.remove(*value);
            }
            assert_eq!(put, rb);
            assert_eq!(taken, ra.difference(&rb));
            assert!((0..42).all(|v| ra.contains(v) == a.contains(&v)));
        }
    }

    #[test]
    fn duplicate_is_an_error() {
        assert_eq!(RowSet::from_ids([3, 1, 2]), Ok(rows(&[1, 2, 3])));
        assert_eq!(RowSet::from_ids([3, 1, 3]), Err(3));
        let ranges = vec![(5, 6), (1, 3), (4, 4), (9, 8)];
        assert_eq!(RowSet::from_ranges(ranges), Ok(rows(&[1, 2, 3, 4, 5, 6])));
        assert_eq!(RowSet::from_ranges(vec![(1, 3), (3, 4)]), Err(3));
    }

    #[test]
    fn display_is_truncated() {
        assert_eq!(rows(&[]).to_string(), "none");
        assert_eq!(rows(&[1, 2, 3, 7]).to_string(), "1 to 3, 7");
        let many: RowSet = (0..40).map(|i| i * 2).collect();
        assert!(many.to_string().ends_with("14 and more, 40 in all"), "{many}");
    }
}
