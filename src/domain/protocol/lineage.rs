//! Lineage: the start LSN of each epoch in a WAL history, and whether one history is a prefix of
//! another.
//!
//! Histories are compared by epoch, never by timeline ID or LSN alone. A timeline's ID is its epoch
//! and no two promotions share an epoch, so a member's lineage can be read from its `.history`
//! file.

use quorate_types::{Epoch, Lsn};
use serde::{Deserialize, Serialize};

use crate::mutant::{self, Mutant};

/// One entry of a timeline history: an epoch and the LSN at which it starts.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct LineageEntry {
    pub epoch: Epoch,
    /// LSN of the epoch's first record, where it forked from its parent.
    pub start: Lsn,
}

/// The epochs of one WAL history, oldest first. Each is the parent of the next.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(transparent)]
pub struct Lineage(pub Vec<LineageEntry>);

/// Whether a member's WAL is a prefix of a timeline history or has diverged from it.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum WalRelation {
    /// All of the member's WAL is part of the lineage, so it can stream.
    Prefix,
    /// The member has WAL outside the lineage, so it must be rewound or re-cloned.
    Diverged {
        /// Last LSN that the member's WAL shares with the timeline history, as far as the epochs
        /// show.
        common: Lsn,
    },
}

impl Lineage {
    /// The timeline history of a fresh data directory: one epoch from the beginning of the WAL.
    pub fn root(epoch: Epoch) -> Self {
        Self(vec![LineageEntry { epoch, start: Lsn(0) }])
    }

    /// Returns the newest epoch in this timeline history, with its start LSN.
    pub fn last(&self) -> Option<LineageEntry> {
        self.0.last().copied()
    }

    /// Returns this timeline history extended by one epoch.
    pub fn with(&self, epoch: Epoch, start: Lsn) -> Self {
        let mut entries = self.0.clone();
        entries.push(LineageEntry { epoch, start });
        Self(entries)
    }

    /// Whether an epoch starts at a different LSN in `other`. No two promotions share an epoch, so
    /// one of the two then has an illegitimate timeline.
    pub fn contradicts(&self, other: &Lineage) -> bool {
        let start = |epoch| other.0.iter().find(|e| e.epoch == epoch).map(|e| e.start);
        self.0.iter().any(|e| start(e.epoch).is_some_and(|start| start != e.start))
    }

    /// Returns the reason why the lineage is invalid, if any. It must not be empty, epochs must
    /// increase, and LSNs must not decrease.
    pub fn problem(&self) -> Option<String> {
        if self.0.is_empty() {
            return Some("it is empty".to_owned());
        }
        self.0.windows(2).find_map(|pair| {
            let [a, b] = pair else { return None };
            if b.epoch <= a.epoch {
                return Some(format!("timeline {} is listed after timeline {}", b.epoch, a.epoch));
            }
            (b.start < a.start)
                .then(|| format!("timeline {} starts at {}, before its parent", b.epoch, b.start))
        })
    }

    /// Compares a WAL history with this lineage. That history has the lineage `own` and ends at
    /// `lsn` with a record of `wal_epoch`. The same epoch with a different start LSN counts as
    /// diverged: that timeline was created illegitimately.
    pub fn relation_of(&self, own: &Lineage, wal_epoch: Epoch, lsn: Lsn) -> WalRelation {
        let start =
            |lineage: &Lineage| lineage.0.iter().find(|e| e.epoch == wal_epoch).map(|e| e.start);
        match (start(self), start(own)) {
            (Some(expected), Some(found)) if expected != found => {
                WalRelation::Diverged { common: expected.min(found) }
            }
            _ => self.relation(wal_epoch, lsn),
        }
    }

    /// Determines whether WAL that ends at `lsn`, with a last record of `wal_epoch`, is a prefix of
    /// this timeline history or has diverged.
    pub fn relation(&self, wal_epoch: Epoch, lsn: Lsn) -> WalRelation {
        match self.0.iter().position(|e| e.epoch == wal_epoch) {
            Some(i) => match self.0.get(i + 1) {
                Some(next) if lsn > next.start => WalRelation::Diverged { common: next.start },
                _ => WalRelation::Prefix,
            },
            // The member's last epoch was never part of this lineage. At most the WAL before the
            // next higher epoch is shared.
            None if mutant::without(Mutant::ForeignEpochIsPrefix) => WalRelation::Prefix,
            None => WalRelation::Diverged {
                common: self
                    .0
                    .iter()
                    .find(|e| e.epoch > wal_epoch)
                    .map_or_else(|| self.last().map_or(Lsn(0), |e| e.start), |e| e.start),
            },
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn lineage() -> Lineage {
        Lineage::root(Epoch(1)).with(Epoch(2), Lsn(100)).with(Epoch(5), Lsn(200))
    }

    #[test]
    fn prefix_and_divergence() {
        let l = lineage();
        let d = |c| WalRelation::Diverged { common: Lsn(c) };
        let cases = [
            (1, 50, WalRelation::Prefix),
            (1, 100, WalRelation::Prefix),
            (1, 101, d(100)),
            (2, 100, WalRelation::Prefix),
            (2, 200, WalRelation::Prefix),
            (2, 201, d(200)),
            (5, 999, WalRelation::Prefix),
            (3, 150, d(200)),
            (4, 199, d(200)),
            (6, 999, d(200)),
        ];
        for (epoch, lsn, want) in cases {
            assert_eq!(l.relation(Epoch(epoch), Lsn(lsn)), want, "epoch {epoch} at {lsn}");
        }
    }

    #[test]
    fn different_start_lsn_contradicts() {
        let l = lineage();
        let root = Lineage::root(Epoch(1));
        for same in [root.clone(), root.with(Epoch(2), Lsn(100)), root.with(Epoch(3), Lsn(50))] {
            assert!(!l.contradicts(&same) && !same.contradicts(&l), "{same:?}");
        }
        for other in [root.with(Epoch(2), Lsn(99)), root.with(Epoch(5), Lsn(100))] {
            assert!(l.contradicts(&other) && other.contradicts(&l), "{other:?}");
        }
    }

    #[test]
    fn unordered_lineage_is_invalid() {
        assert_eq!(lineage().problem(), None);
        assert!(Lineage::default().problem().is_some());
        assert!(lineage().with(Epoch(5), Lsn(300)).problem().is_some());
        assert!(lineage().with(Epoch(6), Lsn(199)).problem().is_some());
    }
}
