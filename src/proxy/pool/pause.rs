//! Paused databases. The processes of a proxy exchange their changes, and the latest one wins.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use quorate_host::clock::boot_now;
use quorate_types::lock::MutexExt;
use serde::{Deserialize, Serialize};
use tokio::sync::watch;

use super::allocator::Pools;

/// The latest change of each database, by cluster and name.
pub(super) type PauseChanges = BTreeMap<(String, String), PauseChange>;

/// A pause or resume of one database.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct PauseChange {
    cluster: String,
    database: String,
    is_paused: bool,
    /// Nanoseconds since boot.
    at: u64,
}

/// Returns the pauses of a starting process, which any change in a running one overrides.
pub(super) fn initial_changes(paused: &[(String, String)]) -> PauseChanges {
    let change = |(cluster, database)| PauseChange { cluster, database, is_paused: true, at: 0 };
    paused.iter().map(|key| (key.clone(), change(key.clone()))).collect()
}

impl Pools {
    /// Pauses or resumes a database. A pause makes new transactions wait, and closes the
    /// connections as [`Self::reconnect`] does.
    pub(crate) fn set_paused(self: &Arc<Self>, cluster: &str, database: &str, is_paused: bool) {
        let (cluster, database) = (cluster.to_owned(), database.to_owned());
        self.apply_pause(&PauseChange { cluster, database, is_paused, at: boot_now().as_nanos() });
    }

    /// Applies a change, unless it or a later one has been applied.
    pub(crate) fn apply_pause(self: &Arc<Self>, change: &PauseChange) {
        let key = (change.cluster.clone(), change.database.clone());
        let mut changes = self.pause_changes.lock_unpoisoned();
        if changes.get(&key).is_some_and(|known| known.at >= change.at) {
            return;
        }
        changes.insert(key.clone(), change.clone());
        if change.is_paused {
            self.paused.send_if_modified(|paused| paused.insert(key));
            self.reconnect(&change.cluster, None, Some(&change.database));
        } else {
            self.paused.send_if_modified(|paused| paused.remove(&key));
            self.update(|_, _| ());
        }
    }

    pub(crate) fn pause_changes(&self) -> Vec<PauseChange> {
        self.pause_changes.lock_unpoisoned().values().cloned().collect()
    }

    pub(crate) fn watch_paused(&self) -> watch::Receiver<BTreeSet<(String, String)>> {
        self.paused.subscribe()
    }

    /// The paused databases of a cluster.
    pub(crate) fn paused(&self, cluster: &str) -> Vec<String> {
        let paused = self.paused.borrow();
        paused.iter().filter(|(of, _)| of == cluster).map(|(_, name)| name.clone()).collect()
    }
}
