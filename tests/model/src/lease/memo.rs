//! Memoizes results of pure production code, since the same small inputs occur in millions of
//! states.

#![allow(clippy::disallowed_types)] // The map is only used for lookups, never iterated.

use std::collections::HashMap;
use std::hash::Hash;
use std::sync::RwLock;

use quorate_types::lock::RwLockExt;

/// Thread-safe memoization cache.
#[derive(Debug)]
pub struct Memo<K, V>(RwLock<HashMap<K, V>>);

impl<K, V> Default for Memo<K, V> {
    fn default() -> Self {
        Self(RwLock::default())
    }
}

impl<K: Eq + Hash + Copy, V: Copy> Memo<K, V> {
    /// Returns the cached value for `key`, computing it on first use.
    pub fn get(&self, key: K, compute: impl FnOnce() -> V) -> V {
        if let Some(value) = self.0.read_unpoisoned().get(&key) {
            return *value;
        }
        let value = compute();
        self.0.write_unpoisoned().insert(key, value);
        value
    }
}
