//! Free disk space and inodes of a file system.

use std::io;
use std::path::Path;

use nix::sys::statvfs::statvfs;
use quorate_types::disk_space::{DiskSpace, Inodes};

/// Returns the space available to unprivileged users on the file system of `path`. May block on the
/// disk.
///
/// # Errors
/// Fails if the path does not exist or `statvfs` fails.
pub fn space(path: &Path) -> io::Result<DiskSpace> {
    let stats = statvfs(path)?;
    let (unit, free) = (stats.fragment_size(), stats.blocks_available());
    let reserved = stats.blocks_free().saturating_sub(free);
    // btrfs and some network file systems have no limit, and report zero inodes in all.
    let inodes = Inodes { free: stats.files_available(), total: stats.files() };
    Ok(DiskSpace {
        free_bytes: free.saturating_mul(unit),
        total_bytes: stats.blocks().saturating_sub(reserved).saturating_mul(unit),
        inodes: (inodes.total > 0).then_some(inodes),
        wal_segment_bytes: None,
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn reports_disk_space() {
        let space = space(Path::new("/")).unwrap();
        assert!(space.total_bytes >= space.free_bytes && space.total_bytes > 0);
        let error = super::space(Path::new("/nonexistent")).unwrap_err();
        assert_eq!(error.kind(), io::ErrorKind::NotFound);
    }
}
