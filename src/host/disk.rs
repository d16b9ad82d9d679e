//! Free disk space and inodes of a file system.

use std::io;
use std::path::Path;

use nix::sys::statvfs::statvfs;
use quorate_types::space::{Inodes, Space};

/// Returns the space available to unprivileged users on the file system of `path`. May block on the
/// disk.
///
/// # Errors
/// Fails if the path does not exist or `statvfs` fails.
pub fn space(path: &Path) -> io::Result<Space> {
    let found = statvfs(path)?;
    let (unit, free) = (found.fragment_size(), found.blocks_available());
    let kept_back = found.blocks_free().saturating_sub(free);
    // btrfs and some network file systems have no limit, and report zero inodes in all.
    let inodes = Inodes { free: found.files_available(), total: found.files() };
    Ok(Space {
        free_bytes: free.saturating_mul(unit),
        total_bytes: found.blocks().saturating_sub(kept_back).saturating_mul(unit),
        inodes: (inodes.total > 0).then_some(inodes),
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn room_is_found() {
        let space = space(Path::new("/")).unwrap();
        assert!(space.total_bytes >= space.free_bytes && space.total_bytes > 0);
        let error = super::space(Path::new("/nonexistent")).unwrap_err();
        assert_eq!(error.kind(), io::ErrorKind::NotFound);
    }
}
