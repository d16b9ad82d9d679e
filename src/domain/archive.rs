//! What is known of the operator's archive of a cluster's log.
//!
//! Owns the statement that members pass on to each other, by their reports and the leader's answers.
//! Nothing is decided by it but what a new primary hands over to the archive.

use std::cmp::Reverse;

use quorate_types::{Epoch, Lsn, Timeline};
use serde::{Deserialize, Serialize};

/// What a primary says of the archive. Of two statements the greater one is newer.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct Archived {
    /// Its epoch.
    pub epoch: Epoch,
    /// Whether it has ended, so that this is its last word.
    pub ended: bool,
    /// Every whole segment of its log that ends by here is archived, but for those in the hole.
    pub until: Lsn,
    /// Every history file up to that of this timeline is archived.
    pub histories: Timeline,
    /// Where its own timeline begins.
    #[serde(default)]
    pub start: Lsn,
    /// What neither the archive nor that primary has. Within an epoch it ends, and none begins.
    #[serde(default)]
    pub hole: Reverse<Option<Hole>>,
}

/// WAL that an archive lacks, in whole segments.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct Hole {
    /// Its first byte.
    pub from: Lsn,
    /// The first byte behind it.
    pub end: Lsn,
}

impl Hole {
    /// Whether it has the segment that begins at `lsn`.
    pub fn has(&self, lsn: Lsn) -> bool {
        (self.from..self.end).contains(&lsn)
    }
}
