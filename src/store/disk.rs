//! Free space on the Raft store's disk, and a reserve file for when it runs out.
//!
//! The reserve is a fixed-size file in the store's directory. Removing it lets the Raft log
//! continue while the operator frees space. All functions here block on the disk, so call them
//! where that delays nothing.

use std::os::unix::fs::{MetadataExt, OpenOptionsExt};
use std::path::{Path, PathBuf};
use std::{fs, io};

use nix::fcntl::posix_fallocate;
use quorate_host::disk::space;
use quorate_types::space::{Level, Space};

const MIB: u64 = 1 << 20;
/// Size of the reserve: enough for a few snapshots and the Raft log retained after them.
const RESERVE_BYTES: u64 = 64 * MIB;
/// On a small file system, the reserve is its total size divided by this.
const RESERVE_PART: u64 = 20;
/// Free space below which the reserve is released, if nothing else would consume it.
const SPEND_BELOW_BYTES: u64 = 16 * MIB;
/// Free space that must remain after the reserve is re-created.
const KEEP_ABOVE_BYTES: u64 = 128 * MIB;

/// Result of a disk space check.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct StoreSpace {
    pub space: Space,
    /// Whether the reserve file exists.
    pub reserved: bool,
}

/// The store's directory and the reserve file. The file is inside it because the directory may be a
/// mount point.
#[derive(Debug, Clone)]
pub struct Disk {
    dir: PathBuf,
    reserve: PathBuf,
}

impl Disk {
    /// Does no I/O.
    pub fn new(dir: &Path) -> Self {
        Self { dir: dir.to_owned(), reserve: dir.join("quorate.reserve") }
    }

    pub fn dir(&self) -> &Path {
        &self.dir
    }

    /// Checks whether `other` is on the same file system; `false` if unknown.
    pub fn shares_with(&self, other: &Path) -> bool {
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
    pub fn look(&self) -> io::Result<StoreSpace> {
        let space = space(&self.dir)?;
        let reserved = self.reserve.exists();
        let bytes = RESERVE_BYTES.min(space.total_bytes / RESERVE_PART);
        // Half of a small file system is always enough.
        let left_min = KEEP_ABOVE_BYTES.min(space.total_bytes / 2);
        if !reserved && space.free_bytes >= bytes + left_min {
            self.make(bytes)?;
            return self.look_only();
        }
        Ok(StoreSpace { space, reserved })
    }

    /// Measures free space, and releases the reserve if the disk is almost full. Only for a disk on
    /// which nothing else grows, because that would consume the space first.
    ///
    /// # Errors
    /// A file system call failed.
    pub fn look_and_spend(&self) -> io::Result<StoreSpace> {
        let store = self.look()?;
        if !store.reserved || store.space.free_bytes >= spend_below(&store.space) {
            return Ok(store);
        }
        self.spend();
        self.look_only()
    }

    /// Removes the reserve to free space for the store. Returns whether it existed.
    pub fn spend(&self) -> bool {
        fs::remove_file(&self.reserve).is_ok()
    }

    fn look_only(&self) -> io::Result<StoreSpace> {
        Ok(StoreSpace { space: space(&self.dir)?, reserved: self.reserve.exists() })
    }

    fn make(&self, bytes: u64) -> io::Result<()> {
        let file = fs::OpenOptions::new()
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
                self.spend();
                Err(e.into())
            }
        }
    }
}

fn spend_below(space: &Space) -> u64 {
    SPEND_BELOW_BYTES.min(space.total_bytes / RESERVE_PART)
}

impl StoreSpace {
    /// Classifies the free space. It is always critical without the reserve.
    pub fn level(&self) -> Level {
        let by_space = match self.space {
            // The store is small, so the critical threshold for PostgreSQL does not apply.
            space if space.free_bytes < 2 * spend_below(&space) => Level::Critical,
            space => space.level().max(Level::Low),
        };
        if self.reserved { by_space } else { Level::Critical }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_reserve_is_made_spent_and_made_again() {
        let root = tempfile::tempdir().unwrap();
        let disk = Disk::new(&root.path().join("raft"));
        assert!(disk.look().is_err(), "there is no directory yet");
        fs::create_dir(disk.dir()).unwrap();
        let store = disk.look().unwrap();
        assert!(store.reserved, "the test needs 192 MiB of free disk space: {store:?}");
        let bytes = fs::metadata(root.path().join("raft/quorate.reserve")).unwrap().blocks() * 512;
        assert!(bytes >= RESERVE_BYTES.min(store.space.total_bytes / RESERVE_PART) / 2);
        assert!(disk.spend() && !disk.spend());
        assert!(disk.look().unwrap().reserved);
        assert!(disk.shares_with(root.path()) && disk.shares_with(&root.path().join("x/y")));
        assert!(!disk.shares_with(Path::new("/proc")));
    }

    #[test]
    fn the_level_is_that_of_a_small_store() {
        let store = |free: u64, reserved| StoreSpace {
            space: Space { free_bytes: free * MIB, total_bytes: 100 * 1024 * MIB, inodes: None },
            reserved,
        };
        assert_eq!(store(50_000, true).level(), Level::Enough);
        assert_eq!(store(1_000, true).level(), Level::Low);
        assert_eq!(store(40, true).level(), Level::Low);
        assert_eq!(store(31, true).level(), Level::Critical);
        assert_eq!(store(80, false).level(), Level::Critical, "it lives on its reserve");
    }
}
