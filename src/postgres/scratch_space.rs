//! Keeps scratch work, such as a rehearsal or a test restore, from filling a server's disk.
//!
//! Work that knows its size asks with [`ScratchSpace::require`] before it writes. Work that a child
//! process does runs under [`ScratchSpace::guard`]. After an error, the caller removes its files.

use std::io;
use std::path::{Path, PathBuf};
use std::time::Duration;

use quorate_host::disk;
use quorate_types::disk_space::{DiskSpace, SpaceLevel};

use crate::files;

/// The fastest that a disk is expected to fill, in bytes per millisecond.
const FILL_RATE_MAX: u64 = 4 << 20;
const POLL_INTERVAL_MIN: Duration = Duration::from_millis(10);
const POLL_INTERVAL_MAX: Duration = Duration::from_secs(2);

/// Reason why scratch work may not write.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    #[error(
        "not enough disk space in {}: {} MB needed, of which {} MB must stay free, but {} MB free",
        dir.display(), needed.saturating_add(*reserved).div_ceil(1 << 20), reserved >> 20, free >> 20
    )]
    Bytes { dir: PathBuf, needed: u64, reserved: u64, free: u64 },
    #[error("not enough disk space in {}: only {free} inodes are free", dir.display())]
    Inodes { dir: PathBuf, free: u64 },
    #[error("could not determine the free disk space in {}: {source}", dir.display())]
    Unknown { dir: PathBuf, source: io::Error },
}

/// The disk space that scratch work in one directory may use.
#[derive(Debug, Clone)]
pub struct ScratchSpace {
    dir: PathBuf,
    /// The worst level to which the work may bring the file system.
    level_min: SpaceLevel,
    wal_segment_bytes: Option<u64>,
}

impl ScratchSpace {
    /// Allows work in `dir` until it would raise the low disk space alarm. `dir` need not exist yet.
    pub fn new(dir: impl Into<PathBuf>) -> Self {
        Self { dir: dir.into(), level_min: SpaceLevel::Enough, wal_segment_bytes: None }
    }

    /// Allows work that a cluster waits for. It leaves only what a promotion needs.
    pub fn urgent(dir: impl Into<PathBuf>) -> Self {
        Self { level_min: SpaceLevel::Low, ..Self::new(dir) }
    }

    /// Leaves enough space for a server with WAL segments of this size.
    #[must_use]
    pub fn with_wal_segments(self, bytes: u64) -> Self {
        Self { wal_segment_bytes: Some(bytes), ..self }
    }

    /// Checks that `bytes` more may be written, and returns how many may follow them. Blocks.
    pub fn require(&self, bytes: u64) -> Result<u64, Error> {
        let is_missing = |e: &io::Error| e.kind() == io::ErrorKind::NotFound;
        let mut spaces = self.dir.ancestors().map(disk::space);
        let found = spaces.find(|space| !space.as_ref().is_err_and(is_missing));
        match found.unwrap_or_else(|| Err(io::ErrorKind::NotFound.into())) {
            Ok(space) => self.remaining(space, bytes),
            Err(source) => Err(Error::Unknown { dir: self.dir.clone(), source }),
        }
    }

    fn remaining(&self, space: DiskSpace, needed: u64) -> Result<u64, Error> {
        let (space, dir) = (space.with_wal_segments(self.wal_segment_bytes), self.dir.clone());
        if let Some(inodes) = space.scarce_inodes().filter(|_| space.level() < self.level_min) {
            return Err(Error::Inodes { dir, free: inodes.free });
        }
        let reserved = match self.level_min {
            SpaceLevel::Enough => space.low_bytes(),
            SpaceLevel::Low | SpaceLevel::Critical => space.critical_bytes(),
        };
        let free = space.free_bytes;
        let left = free.checked_sub(needed.saturating_add(reserved));
        left.ok_or(Error::Bytes { dir, needed, reserved, free })
    }

    /// Waits until the space is used up, by anyone. The less is left, the more often it checks.
    pub async fn exhausted(&self) -> Error {
        loop {
            let space = self.clone();
            let interval = match tokio::task::spawn_blocking(move || space.require(0)).await {
                Ok(Ok(left)) => Duration::from_millis(left / FILL_RATE_MAX),
                Ok(Err(error)) => return error,
                // The runtime is shutting down.
                Err(_) => POLL_INTERVAL_MAX,
            };
            tokio::time::sleep(interval.clamp(POLL_INTERVAL_MIN, POLL_INTERVAL_MAX)).await;
        }
    }

    /// Runs `work`, and drops it as soon as the space is used up. That does not stop a blocking
    /// thread, which must call [`Self::require`] itself.
    pub async fn guard<T>(&self, work: impl Future<Output = T>) -> Result<T, Error> {
        tokio::select! {
            done = work => Ok(done),
            error = self.exhausted() => Err(error),
        }
    }
}

/// Checks that urgent work may write `bytes` to the file `path`. Blocks.
pub fn require_for_file(path: &Path, bytes: u64) -> Result<(), files::Error> {
    let refused =
        |e| files::Error::new("write", path, io::Error::new(io::ErrorKind::StorageFull, e));
    ScratchSpace::urgent(files::parent(path)).require(bytes).map(drop).map_err(refused)
}

#[cfg(test)]
mod tests {
    use quorate_types::disk_space::Inodes;

    use super::*;

    const MIB: u64 = 1 << 20;

    #[test]
    fn work_leaves_the_reserve() {
        let (free_bytes, total_bytes) = (1500 * MIB, 10_000 * MIB);
        let disk = DiskSpace { free_bytes, total_bytes, inodes: None, wal_segment_bytes: None };
        let (normal, urgent) = (ScratchSpace::new("/"), ScratchSpace::urgent("/"));
        assert_eq!(normal.remaining(disk, 400 * MIB).unwrap(), 100 * MIB);
        assert!(matches!(normal.remaining(disk, 501 * MIB), Err(Error::Bytes { .. })));
        assert_eq!(urgent.remaining(disk, 1436 * MIB).unwrap(), 0);
        assert!(urgent.with_wal_segments(1024 * MIB).remaining(disk, 0).is_err());
        let inodes = Some(Inodes { free: 40, total: 1000 });
        let refusal = normal.remaining(DiskSpace { inodes, ..disk }, 0);
        assert!(matches!(refusal, Err(Error::Inodes { .. })));
    }
}
