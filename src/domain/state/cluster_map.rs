//! A persistent ordered map from cluster names to copy-on-write values.
//!
//! Readers keep earlier versions of the state, so every command changes a copy. Copies share their
//! B-tree nodes: a clone is O(1), an update O(log n), and a comparison skips the shared nodes.

use std::collections::BTreeMap;
use std::fmt;
use std::ops::Index;

use imbl::OrdMap;
use imbl::ordmap::DiffItem;
use quorate_types::ClusterName;
use serde::{Deserialize, Deserializer, Serialize, Serializer};

use super::cow::CowArc;

/// Values by cluster name, in name order. Serializes like a `BTreeMap`.
pub struct ClusterMap<T>(OrdMap<ClusterName, ByAddress<T>>);

/// Compares by allocation, so that a diff never reads the values.
struct ByAddress<T>(CowArc<T>);

impl<T> Clone for ByAddress<T> {
    fn clone(&self) -> Self {
        Self(self.0.clone())
    }
}

impl<T> PartialEq for ByAddress<T> {
    fn eq(&self, other: &Self) -> bool {
        self.0.ptr_eq(&other.0)
    }
}

impl<T> ClusterMap<T> {
    pub fn len(&self) -> usize {
        self.0.len()
    }

    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    pub fn contains_key(&self, name: &ClusterName) -> bool {
        self.0.contains_key(name)
    }

    pub fn get(&self, name: &ClusterName) -> Option<&CowArc<T>> {
        self.0.get(name).map(|value| &value.0)
    }

    pub fn get_key_value(&self, name: &ClusterName) -> Option<(&ClusterName, &CowArc<T>)> {
        self.0.get_key_value(name).map(|(name, value)| (name, &value.0))
    }

    pub fn get_mut(&mut self, name: &ClusterName) -> Option<&mut CowArc<T>> {
        self.0.get_mut(name).map(|value| &mut value.0)
    }

    pub fn insert(&mut self, name: ClusterName, value: CowArc<T>) -> Option<CowArc<T>> {
        self.0.insert(name, ByAddress(value)).map(|value| value.0)
    }

    pub fn remove(&mut self, name: &ClusterName) -> Option<CowArc<T>> {
        self.0.remove(name).map(|value| value.0)
    }

    pub fn clear(&mut self) {
        self.0.clear();
    }

    pub fn iter(&self) -> Iter<'_, T> {
        Iter(self.0.iter())
    }

    pub fn keys(&self) -> impl DoubleEndedIterator<Item = &ClusterName> + Clone {
        self.iter().map(|(name, _)| name)
    }

    pub fn values(&self) -> impl DoubleEndedIterator<Item = &CowArc<T>> + Clone {
        self.iter().map(|(_, value)| value)
    }

    /// Returns the names, in order, whose values are new or not shared with `before`.
    pub fn changed_since<'a>(&'a self, before: &Self) -> Vec<&'a ClusterName> {
        let changed = before.0.diff(&self.0).filter_map(|item| match item {
            DiffItem::Add(name, _) | DiffItem::Update { new: (name, _), .. } => Some(name),
            DiffItem::Remove(..) => None,
        });
        changed.collect()
    }

    /// Returns the names, in order, that only `before` has.
    pub fn removed_since(&self, before: &Self) -> Vec<ClusterName> {
        let removed = before.0.diff(&self.0).filter_map(|item| match item {
            DiffItem::Remove(name, _) => Some(name.clone()),
            DiffItem::Add(..) | DiffItem::Update { .. } => None,
        });
        removed.collect()
    }
}

impl<T: Clone> ClusterMap<T> {
    /// Calls `update` on every value, in name order.
    pub fn update_all(&mut self, update: impl FnMut(&mut T)) {
        self.update_where(|_| true, update);
    }

    /// Calls `update` on the values that match `filter`. The others stay shared.
    pub fn update_where(&mut self, filter: impl Fn(&T) -> bool, mut update: impl FnMut(&mut T)) {
        let matching = self.iter().filter(|&(_, value)| filter(value));
        let names: Vec<ClusterName> = matching.map(|(name, _)| name.clone()).collect();
        for name in &names {
            if let Some(value) = self.get_mut(name) {
                update(value);
            }
        }
    }
}

/// Iterator over the entries of a [`ClusterMap`], in name order.
pub struct Iter<'a, T>(
    imbl::ordmap::Iter<'a, ClusterName, ByAddress<T>, imbl::shared_ptr::DefaultSharedPtr>,
);

impl<T> Clone for Iter<'_, T> {
    fn clone(&self) -> Self {
        Self(self.0.clone())
    }
}

impl<'a, T> Iterator for Iter<'a, T> {
    type Item = (&'a ClusterName, &'a CowArc<T>);

    fn next(&mut self) -> Option<Self::Item> {
        self.0.next().map(|(name, value)| (name, &value.0))
    }

    fn size_hint(&self) -> (usize, Option<usize>) {
        self.0.size_hint()
    }
}

impl<T> DoubleEndedIterator for Iter<'_, T> {
    fn next_back(&mut self) -> Option<Self::Item> {
        self.0.next_back().map(|(name, value)| (name, &value.0))
    }
}

impl<'a, T> IntoIterator for &'a ClusterMap<T> {
    type Item = (&'a ClusterName, &'a CowArc<T>);
    type IntoIter = Iter<'a, T>;

    fn into_iter(self) -> Iter<'a, T> {
        self.iter()
    }
}

impl<T> Index<&ClusterName> for ClusterMap<T> {
    type Output = CowArc<T>;

    fn index(&self, name: &ClusterName) -> &CowArc<T> {
        &self.0[name].0
    }
}

impl<T> Extend<(ClusterName, CowArc<T>)> for ClusterMap<T> {
    fn extend<I: IntoIterator<Item = (ClusterName, CowArc<T>)>>(&mut self, entries: I) {
        for (name, value) in entries {
            self.insert(name, value);
        }
    }
}

impl<T> FromIterator<(ClusterName, CowArc<T>)> for ClusterMap<T> {
    fn from_iter<I: IntoIterator<Item = (ClusterName, CowArc<T>)>>(entries: I) -> Self {
        let mut map = Self::default();
        map.extend(entries);
        map
    }
}

impl<T, const N: usize> From<[(ClusterName, CowArc<T>); N]> for ClusterMap<T> {
    fn from(entries: [(ClusterName, CowArc<T>); N]) -> Self {
        entries.into_iter().collect()
    }
}

impl<T> Default for ClusterMap<T> {
    fn default() -> Self {
        Self(OrdMap::new())
    }
}

impl<T> Clone for ClusterMap<T> {
    fn clone(&self) -> Self {
        Self(self.0.clone())
    }
}

impl<T: PartialEq> PartialEq for ClusterMap<T> {
    fn eq(&self, other: &Self) -> bool {
        self.len() == other.len() && self.iter().eq(other.iter())
    }
}

impl<T: fmt::Debug> fmt::Debug for ClusterMap<T> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_map().entries(self.iter()).finish()
    }
}

impl<T: Serialize> Serialize for ClusterMap<T> {
    fn serialize<S: Serializer>(&self, s: S) -> Result<S::Ok, S::Error> {
        s.collect_map(self.iter())
    }
}

impl<'de, T: Deserialize<'de>> Deserialize<'de> for ClusterMap<T> {
    fn deserialize<D: Deserializer<'de>>(d: D) -> Result<Self, D::Error> {
        Ok(BTreeMap::<ClusterName, CowArc<T>>::deserialize(d)?.into_iter().collect())
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn name(n: u32) -> ClusterName {
        ClusterName::new(format!("c{n}")).unwrap()
    }

    fn numbers(count: u32) -> ClusterMap<u32> {
        (0..count).map(|n| (name(n), n.into())).collect()
    }

    #[test]
    fn update_copies_only_neighboring_entries() {
        let before = numbers(10_000);
        let mut after = before.clone();
        after.update_where(|n| *n == 5_000, |n| *n += 1);
        let entries = before.keys().zip(after.keys());
        let copied = entries.filter(|(old, new)| !std::ptr::eq(*old, *new)).count();
        assert!((1..=64).contains(&copied), "{copied} entries were copied");
        assert_eq!((*before[&name(5_000)], *after[&name(5_000)]), (5_000, 5_001));
    }

    #[test]
    fn json_is_that_of_a_btree_map() {
        let plain: BTreeMap<_, _> = (0..40).map(|n| (name(n), n)).collect();
        let text = serde_json::to_string(&plain).unwrap();
        assert_eq!(serde_json::to_string(&numbers(40)).unwrap(), text);
        assert_eq!(serde_json::from_str::<ClusterMap<u32>>(&text).unwrap(), numbers(40));
    }

    proptest! {
        #![proptest_config(ProptestConfig::with_cases(64))]

        /// A missed difference would leave a cluster unplanned, or its agents uninformed.
        #[test]
        fn differences_equal_those_of_a_full_scan(
            edits in prop::collection::vec((0..700_u32, any::<bool>()), 0..60),
        ) {
            let before = numbers(600);
            let mut after = before.clone();
            for (n, is_removal) in edits {
                if is_removal {
                    after.remove(&name(n));
                } else {
                    after.insert(name(n), n.into());
                }
            }
            let is_shared = |name: &ClusterName| {
                before.get(name).is_some_and(|old| old.ptr_eq(&after[name]))
            };
            let changed: Vec<_> = after.keys().filter(|name| !is_shared(name)).collect();
            let removed: Vec<_> =
                before.keys().filter(|name| !after.contains_key(name)).cloned().collect();
            prop_assert_eq!(after.changed_since(&before), changed);
            prop_assert_eq!(after.removed_since(&before), removed);
        }
    }
}
