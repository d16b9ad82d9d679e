//! Free space on the Raft store's disk, and a reserve file for when it runs out.
//!
//! The reserve is a fixed-size file in the store's directory. Removing it lets the Raft log
//! continue while the operator frees space. All functions here block on the disk, so call them
//! where that delays nothing.

use std::io;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

use nix::fcntl::posix_fallocate;
use quorate_host::disk::space;
use quorate_host::fs;
use quorate_types::disk_space::{DiskSpace, SpaceLevel};

const MIB: u64 = 1 << 20;
/// Size of the reserve file that is deleted when the Raft store's disk fills up: enough for a few
/// snapshots and the Raft log retained after them.
const RESERVE_BYTES: u64 = 64 * MIB;
/// On a small file system, the Raft store's reserve file takes the file system's total size divided
/// by this.
const RESERVE_DIVISOR: u64 = 20;
/// Free disk space below which the Raft store's reserve file is deleted to keep the Raft log
/// writable. Applies only if no other files on the disk grow and would consume the freed space.
const RELEASE_BELOW_BYTES: u64 = 16 * MIB;
/// Free disk space that must remain after the Raft store's reserve file is re-created.
const KEEP_ABOVE_BYTES: u64 = 128 * MIB;

/// Result of a disk space check.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct StoreSpace {
    pub space: DiskSpace,
    /// Whether the reserve file, which is deleted to free space when the Raft store's disk fills
    /// up, exists.
    pub reserved: bool,
}

/// The store's directory and the reserve file. The file is inside it because the directory may be a
/// mount point.
#[derive(Debug, Clone)]
pub struct StoreDisk {
    dir: PathBuf,
    reserve: PathBuf,
}

impl StoreDisk {
    /// Creates the disk space monitor for the Raft store in `dir`. Does no I/O.
    pub fn new(dir: &Path) -> Self {
        Self { dir: dir.to_owned(), reserve: dir.join("quorate.reserve") }
    }

    pub fn dir(&self) -> &Path {
        &self.dir
    }

    /// Checks whether `other` is on the same file system; `false` if unknown.
    pub fn shares_file_system(&self, other: &Path) -> bool {
        let device = |path: &Path| {
            let found = path.ancestors().find_map(|p| fs::metadata(p).ok());
            found.map(|m| m.dev())
        };
        device(&self.dir).is_some_and(|d| device(other) == Some(d))
    }

    /// Measures free space, and creates the reserve if there is enough.
    ///
    /// # Errors
    /// A file system call failed.
    pub fn check_space(&self) -> io::Result<StoreSpace> {
        let space = space(&self.dir)?;
        let reserved = self.reserve.exists();
        let bytes = RESERVE_BYTES.min(space.total_bytes / RESERVE_DIVISOR);
        // Half of a small file system is always enough.
        let left_min = KEEP_ABOVE_BYTES.min(space.total_bytes / 2);
        if !reserved && space.free_bytes >= bytes + left_min {
            self.create_reserve(bytes)?;
            return self.measure();
        }
        Ok(StoreSpace { space, reserved })
    }

    /// Measures free space on the Raft store's disk, and deletes the reserve file if the disk is
    /// almost full. Use it only if nothing else on the disk grows, because other files would
    /// consume the freed space first.
    ///
    /// # Errors
    /// A file system call failed.
    pub fn check_space_and_release(&self) -> io::Result<StoreSpace> {
        let store = self.check_space()?;
        if !store.reserved || store.space.free_bytes >= release_threshold(&store.space) {
            return Ok(store);
        }
        self.release_reserve();
        self.measure()
    }

    /// Deletes the reserve file to free disk space for the Raft store. Returns whether it existed.
    pub fn release_reserve(&self) -> bool {
        fs::remove_file(&self.reserve).is_ok()
    }

    fn measure(&self) -> io::Result<StoreSpace> {
        Ok(StoreSpace { space: space(&self.dir)?, reserved: self.reserve.exists() })
    }

    fn create_reserve(&self, bytes: u64) -> io::Result<()> {
        let file = fs::OpenOptions::new()
            .own_file()
            .write(true)
            .create(true)
            .truncate(true)
            .mode(0o600)
            .open(&self.reserve)?;
        let length = i64::try_from(bytes).unwrap_or(i64::MAX);
        match posix_fallocate(&file, 0, length) {
            Ok(()) => Ok(()),
            Err(e) => {
                // A partial reserve would be mistaken for a complete one.
                self.release_reserve();
                Err(e.into())
            }
        }
    }
}

fn release_threshold(space: &DiskSpace) -> u64 {
    RELEASE_BELOW_BYTES.min(space.total_bytes / RESERVE_DIVISOR)
}

impl StoreSpace {
    /// Classifies the free space on the Raft store's disk. It is always critical while the reserve
    /// file is missing.
    pub fn level(&self) -> SpaceLevel {
        let by_space = match self.space {
            // The store is small, so the critical threshold for PostgreSQL does not apply.
            space if space.free_bytes < 2 * release_threshold(&space) => SpaceLevel::Critical,
            space => space.level().max(SpaceLevel::Low),
        };
        if self.reserved { by_space } else { SpaceLevel::Critical }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn reserve_is_created_released_and_recreated() {
        let root = tempfile::tempdir().unwrap();
        let disk = StoreDisk::new(&root.path().join("raft"));
        assert!(disk.check_space().is_err(), "there is no directory yet");
        fs::create_dir(disk.dir()).unwrap();
        let store = disk.check_space().unwrap();
        assert!(store.reserved, "the test needs 192 MiB of free disk space: {store:?}");
        let bytes = fs::metadata(root.path().join("raft/quorate.reserve")).unwrap().blocks() * 512;
        assert!(bytes >= RESERVE_BYTES.min(store.space.total_bytes / RESERVE_DIVISOR) / 2);
        assert!(disk.release_reserve() && !disk.release_reserve());
        assert!(disk.check_space().unwrap().reserved);
        assert!(
            disk.shares_file_system(root.path())
                && disk.shares_file_system(&root.path().join("x/y"))
        );
        assert!(!disk.shares_file_system(Path::new("/proc")));
    }

    #[test]
    fn space_thresholds_suit_a_small_store() {
        let store = |free: u64, reserved| StoreSpace {
            space: DiskSpace {
                free_bytes: free * MIB,
                total_bytes: 100 * 1024 * MIB,
                inodes: None,
                wal_segment_bytes: None,
            },
            reserved,
        };
        assert_eq!(store(50_000, true).level(), SpaceLevel::Enough);
        assert_eq!(store(1_000, true).level(), SpaceLevel::Low);
        assert_eq!(store(40, true).level(), SpaceLevel::Low);
        assert_eq!(store(31, true).level(), SpaceLevel::Critical);
        assert_eq!(
            store(80, false).level(),
            SpaceLevel::Critical,
            "a missing reserve file is critical"
        );
    }
}
