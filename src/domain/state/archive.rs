//! Progress of a cluster's WAL archiving through the operator's `archive_command`.
//!
//! Members pass this status to each other through their reports and the leader's replies. It
//! decides only which WAL a new primary queues for archiving.

use std::cmp::Reverse;

use quorate_types::{Epoch, Lsn, Timeline};
use serde::{Deserialize, Serialize};

/// Archive progress as reported by a primary. Of two values, the greater one is newer.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct ArchiveProgress {
    /// Epoch of the reporting primary.
    pub epoch: Epoch,
    /// Whether the primary has stopped, which makes this report of its WAL archiving progress
    /// final.
    pub ended: bool,
    /// Every complete WAL segment that ends at or before this LSN is archived, except those in
    /// `hole`.
    pub until: Lsn,
    /// All timeline history files up to and including this timeline are archived.
    pub histories: Timeline,
    /// LSN at which the primary's own timeline starts.
    #[serde(default)]
    pub start: Lsn,
    /// WAL that is neither in the archive nor on the primary. Within an epoch a gap can close, but
    /// no new one opens.
    #[serde(default)]
    pub hole: Reverse<Option<ArchiveGap>>,
}

/// Range of whole WAL segments missing from the archive.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct ArchiveGap {
    /// Start LSN of the gap in the WAL archive, inclusive.
    pub from: Lsn,
    /// End LSN of the gap in the WAL archive, exclusive.
    pub end: Lsn,
}

impl ArchiveGap {
    /// Whether the gap contains the segment that starts at `lsn`.
    pub fn contains(&self, lsn: Lsn) -> bool {
        (self.from..self.end).contains(&lsn)
    }
}
