//! Writes small files even when the disk is full.
//!
//! There are two mechanisms. A file that must always be writable has a preallocated *spare*: new
//! content is written to the spare, and the two files swap names. A directory in which files are
//! replaced has a *reserve*: a filler file that is removed when there is no space for the new file,
//! and recreated once there is.

use std::io::{self, Write};
use std::path::{Path, PathBuf};

use nix::fcntl::RenameFlags;
use quorate_host::fs::{self, OpenOptions};

use crate::files::{self, Error};
use crate::process::os_user::OsUser;

/// Name of the filler file that reserves disk space in a directory, and is removed when the disk is
/// full.
const RESERVE_FILE: &str = "quorate.reserve";
/// Size of the filler file that reserves space for a full disk. Enough for any file that Quorate
/// replaces in the same directory.
const RESERVE_BYTES: usize = 64 << 10;
/// Minimum size of a file that must stay writable on a full disk, so that blocks are preallocated
/// for any content it may ever hold.
const SPARE_BYTES_MIN: usize = 16 << 10;

/// Removes the filler file in `dir` to free the disk space that it reserves. Returns whether there
/// was one.
pub(crate) fn release(dir: &Path) -> bool {
    fs::remove_file(dir.join(RESERVE_FILE)).is_ok()
}

/// Creates the filler file that reserves disk space in `dir`, if it is missing.
///
/// # Errors
/// There is not enough disk space, or the directory is unusable.
pub fn ensure(dir: &Path, user: &OsUser) -> Result<(), Error> {
    let path = dir.join(RESERVE_FILE);
    if files::exists(&path)? {
        return Ok(());
    }
    files::write_atomic(&path, &vec![0; RESERVE_BYTES], 0o600, user)
}

/// Returns the path of the preallocated spare file through which `path` is rewritten even on a full
/// disk.
fn spare_path(path: &Path) -> PathBuf {
    let mut name = path.as_os_str().to_owned();
    name.push(".twin");
    PathBuf::from(name)
}

/// Atomically replaces the content of `path`, with mode 0600. Readers see the old or the new
/// content, even after a crash if `sync` is set. The content is padded with newlines, which a JSON
/// parser ignores. After the first call, it needs no free disk space as long as the content stays
/// below 16 KiB. Use it only in a directory that no other user can write to.
///
/// # Errors
/// A file operation fails. The old content remains.
pub fn write_preallocated(
    path: &Path,
    content: &[u8],
    sync: bool,
    user: &OsUser,
) -> Result<(), Error> {
    let spare = spare_path(path);
    let mut padded = content.to_vec();
    padded.resize(content.len().max(SPARE_BYTES_MIN), b'\n');
    let write = |to: &Path| -> io::Result<()> {
        // Do not truncate: overwrite the blocks that are already allocated.
        let mut file = OpenOptions::new()
            .write(true)
            .create(true)
            .truncate(false)
            .mode(0o600)
            .custom_flags(libc::O_NOFOLLOW)
            .open(to)?;
        file.write_all(&padded)?;
        file.set_len(padded.len() as u64)?;
        if sync { file.sync_all() } else { Ok(()) }
    };
    write(&spare).map_err(|e| Error::new("write", &spare, e))?;
    if user.needs_switch() {
        fs::chown(&spare, user.uid(), user.gid())
            .map_err(|e| Error::new("change the owner of", &spare, e))?;
    }
    let flags = RenameFlags::RENAME_EXCHANGE;
    match fs::rename_with(&spare, path, flags) {
        Ok(()) => {}
        Err(e) if e.kind() == io::ErrorKind::NotFound => {
            // First write. Also create a full-size spare for the next one.
            fs::rename(&spare, path).map_err(|e| Error::new("rename to", path, e))?;
            // If there is no space for the spare, the next write will need free space.
            let _ = write(&spare);
        }
        // The file system does not support `RENAME_EXCHANGE`.
        Err(e) if matches!(e.raw_os_error(), Some(libc::EINVAL | libc::ENOSYS)) => {
            fs::rename(&spare, path).map_err(|e| Error::new("rename to", path, e))?;
            let _ = write(&spare);
        }
        Err(e) => return Err(Error::new("exchange", path, e)),
    }
    if sync { files::sync_parent(path) } else { Ok(()) }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn file_and_spare_alternate() {
        let dir = tempfile::tempdir().unwrap();
        let user = OsUser::current().unwrap();
        let path = dir.path().join("a.json");
        let read = || String::from_utf8(fs::read(&path).unwrap()).unwrap().trim_end().to_owned();
        for n in 0..5 {
            write_preallocated(&path, format!("{{\"n\": {n}}}").as_bytes(), n % 2 == 0, &user)
                .unwrap();
            assert_eq!(read(), format!("{{\"n\": {n}}}"));
            assert_eq!(fs::metadata(&path).unwrap().len(), SPARE_BYTES_MIN as u64);
            assert_eq!(fs::metadata(spare_path(&path)).unwrap().len(), SPARE_BYTES_MIN as u64);
        }
        // Longer content, then short content.
        let long = "x".repeat(3 * SPARE_BYTES_MIN);
        write_preallocated(&path, long.as_bytes(), true, &user).unwrap();
        assert_eq!(read(), long);
        write_preallocated(&path, b"y", true, &user).unwrap();
        assert_eq!(read(), "y");
        // A removed spare is recreated.
        fs::remove_file(spare_path(&path)).unwrap();
        write_preallocated(&path, b"z", true, &user).unwrap();
        assert_eq!(read(), "z");
    }

    #[test]
    fn reserve_is_released_once_and_recreated() {
        let dir = tempfile::tempdir().unwrap();
        let user = OsUser::current().unwrap();
        assert!(!release(dir.path()));
        ensure(dir.path(), &user).unwrap();
        ensure(dir.path(), &user).unwrap();
        assert!(release(dir.path()) && !release(dir.path()));
        ensure(dir.path(), &user).unwrap();
        assert!(dir.path().join(RESERVE_FILE).exists());
    }
}
