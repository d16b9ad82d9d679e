//! Records the outcome that clients saw for each row they wrote.

use std::collections::BTreeMap;
use std::sync::Mutex;
use std::sync::atomic::{AtomicI64, AtomicUsize, Ordering};
use std::time::{Duration, Instant};

use quorate_types::lock::MutexExt;

/// Outcome of a write as seen by its client.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Outcome {
    /// The commit was acknowledged, without any notice.
    Acknowledged {
        /// Timeline of the server that acknowledged the commit.
        epoch: u64,
        /// The `cluster_name` of that server.
        server: String,
    },
    /// The write was refused or never sent, so the row must not exist.
    Refused(String),
    /// The write was sent but got no definite response, so the row may or may not exist.
    Unknown(String),
}

/// One attempt to write a row.
#[derive(Debug, Clone)]
pub struct Entry {
    pub id: i64,
    /// Time just before the write was sent.
    pub started: Instant,
    /// Time at which the response arrived.
    pub ended: Instant,
    pub outcome: Outcome,
}

impl Entry {
    fn epoch(&self) -> Option<u64> {
        match &self.outcome {
            Outcome::Acknowledged { epoch, .. } => Some(*epoch),
            _ => None,
        }
    }
}

/// The writes of all writers of a cluster.
#[derive(Default)]
pub struct Journal {
    entries: Mutex<Vec<Entry>>,
    next: AtomicI64,
    /// Number of active writers.
    pub(super) writers: AtomicUsize,
}

impl Journal {
    /// Returns a new unique row ID.
    pub fn next_id(&self) -> i64 {
        self.next.fetch_add(1, Ordering::SeqCst)
    }

    pub fn record(&self, entry: Entry) {
        self.entries.lock_unpoisoned().push(entry);
    }

    /// Returns a copy of all entries.
    pub fn entries(&self) -> Vec<Entry> {
        self.entries.lock_unpoisoned().clone()
    }

    /// Returns the number of acknowledged rows.
    pub fn acknowledged(&self) -> usize {
        self.entries().iter().filter(|e| e.epoch().is_some()).count()
    }

    /// Returns the number of rows with an unknown outcome.
    pub fn unknown(&self) -> usize {
        self.entries().iter().filter(|e| matches!(e.outcome, Outcome::Unknown(_))).count()
    }

    /// The highest epoch that acknowledged a row.
    pub fn latest_epoch(&self) -> u64 {
        self.entries().iter().filter_map(Entry::epoch).max().unwrap_or(0)
    }

    /// Returns the time of the first acknowledgment in an epoch above `epoch`.
    pub fn first_above(&self, epoch: u64) -> Option<Instant> {
        self.entries()
            .iter()
            .filter(|e| e.epoch().is_some_and(|x| x > epoch))
            .map(|e| e.ended)
            .min()
    }

    /// The longest time since `since` in which no row was acknowledged.
    pub fn longest_outage(&self, since: Instant) -> Duration {
        let entries = self.entries();
        let mut times: Vec<Instant> =
            entries.iter().filter(|e| e.epoch().is_some()).map(|e| e.ended).collect();
        times.retain(|t| *t >= since);
        times.push(since);
        times.sort();
        times.windows(2).map(|w| w[1] - w[0]).max().unwrap_or_default()
    }

    /// Detects split brain and describes it. A violation is an acknowledged write that started
    /// after a newer epoch had acknowledged one, or two servers acknowledging writes in the same
    /// epoch. Writes that were already in flight may complete later.
    pub fn find_split_brain(&self) -> Option<String> {
        let mut entries = self.entries();
        entries.retain(|e| e.epoch().is_some());
        let mut first: BTreeMap<u64, &Entry> = BTreeMap::new();
        let mut servers: BTreeMap<u64, &str> = BTreeMap::new();
        for entry in &entries {
            let Outcome::Acknowledged { epoch, server } = &entry.outcome else { continue };
            let holder = servers.entry(*epoch).or_insert(server);
            if *holder != server {
                return Some(format!(
                    "both {holder} and {server} acknowledged writes in epoch {epoch}"
                ));
            }
            let earliest = first.entry(*epoch).or_insert(entry);
            if entry.ended < earliest.ended {
                *earliest = entry;
            }
        }
        for entry in &entries {
            let newer = first.iter().filter(|(e, _)| Some(**e) > entry.epoch());
            if let Some((_, newer)) = newer.min_by_key(|(_, f)| f.ended)
                && entry.started > newer.ended
            {
                let late = entry.started - newer.ended;
                return Some(format!(
                    "{entry:?} started {} ms after {newer:?} was acknowledged",
                    late.as_millis()
                ));
            }
        }
        None
    }
}
