//! Limits what the repository check before a test restore downloads. A busy cluster writes more WAL
//! in a week than the check could read.

use std::hash::{BuildHasher as _, RandomState};

use quorate_types::Lsn;

use crate::base::BackupSummary;
use crate::wal::{WalChunk, WalRange};

/// Minimum size of a sample, so that a small repository is read completely.
const SAMPLE_BYTES_MIN: u64 = 64 << 20;
/// Replay starts at a segment boundary. This is the largest segment size.
const SEGMENT_BYTES_MAX: u64 = 1 << 30;

/// Selects all that one backup needs, and about as much again of the other packs and of the older
/// WAL. Each sample selects different objects.
#[derive(Debug, Clone)]
pub struct Sample {
    /// Object name of the backup's manifest.
    pub(super) manifest: String,
    wal_from: Lsn,
    older_wal_bytes: u64,
    bytes: u64,
    random: RandomState,
}

impl Sample {
    pub fn new(backup: &BackupSummary, wal: &WalRange, segment_bytes: Option<u64>) -> Self {
        let start = backup.start.0;
        Self {
            manifest: format!("backup/{}", backup.id),
            wal_from: Lsn(start - start % segment_bytes.unwrap_or(SEGMENT_BYTES_MAX).max(1)),
            older_wal_bytes: start.saturating_sub(wal.from.0),
            bytes: backup.data_bytes.max(SAMPLE_BYTES_MIN),
            random: RandomState::new(),
        }
    }

    /// Whether to skip this one of several objects that have `total_bytes` together.
    pub(super) fn skips(&self, name: &str, total_bytes: u64) -> bool {
        self.random.hash_one(name) % total_bytes.max(1) >= self.bytes
    }

    pub(super) fn skips_wal(&self, chunk: &WalChunk) -> bool {
        chunk.to <= self.wal_from && self.skips(&chunk.name(), self.older_wal_bytes)
    }
}
