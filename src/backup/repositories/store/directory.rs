//! Writes and deletions in a directory repository, including file systems without hard links. All
//! functions block.
//!
//! An object is written to `NAME#NUMBER`, synced, and then published under its name in one step.
//! Listings of every version hide names of that form.

use std::collections::BTreeSet;
use std::io::{self, ErrorKind, Write as _};
use std::path::{Path, PathBuf};
use std::time::{Duration, SystemTime};

use quorate_host::fs;

/// Age at which the lock file for publishing an object counts as left by a killed process. The lock
/// is normally held for only two system calls.
const LOCK_TTL: Duration = Duration::from_secs(20);
/// Age at which temporary files and empty folders are swept. It allows for any clock skew of a file
/// server.
const LEFTOVER_TTL: Duration = Duration::from_secs(24 * 3600);

/// An object's content, synced under a temporary name. Dropping it removes the file.
pub(super) struct StagedFile {
    /// `None` once the file is published.
    temporary: Option<PathBuf>,
    path: PathBuf,
}

impl StagedFile {
    /// Writes the content of the object at `path`.
    pub(super) fn write(root: &Path, path: PathBuf, content: &[u8]) -> io::Result<Self> {
        let number = getrandom::u64().map_err(|error| io::Error::other(error.to_string()))?;
        let temporary = numbered(&path, number.max(1));
        let mut file = match fs::create_new(&temporary) {
            Err(error) if error.kind() == ErrorKind::NotFound => {
                create_folder(root, parent(&path))?;
                fs::create_new(&temporary)?
            }
            file => file?,
        };
        let written = file.write_all(content).and_then(|()| file.sync_all());
        // Some network file systems upload on close, and report their errors only then.
        let written = written.and(nix::unistd::close(file).map_err(io::Error::from));
        written.inspect_err(|_| _ = fs::remove_file(&temporary))?;
        Ok(Self { temporary: Some(temporary), path })
    }

    /// Creates the object durably. Unless `overwrite` is set, fails with `AlreadyExists` if it
    /// exists.
    pub(super) fn publish(mut self, overwrite: bool) -> io::Result<()> {
        let (temporary, path) = (self.temporary.take().unwrap_or_default(), &self.path);
        let published = match overwrite {
            true => fs::rename(&temporary, path),
            false => publish_new(&temporary, path),
        };
        _ = fs::remove_file(&temporary);
        // An existing file may be from an attempt that was interrupted before this point.
        if published.as_ref().err().is_none_or(|error| error.kind() == ErrorKind::AlreadyExists) {
            sync_folder(parent(path))?;
        }
        published
    }
}

impl Drop for StagedFile {
    fn drop(&mut self) {
        // A canceled write is dropped on the runtime's thread, which a hung share must not block.
        if let Some(temporary) = self.temporary.take()
            && let Ok(runtime) = tokio::runtime::Handle::try_current()
        {
            runtime.spawn_blocking(move || fs::remove_file(temporary));
        }
    }
}

pub(super) fn exists(folder: &Path) -> bool {
    fs::metadata(folder).is_ok()
}

/// Gives `temporary` the name `path` if that does not exist, in the best way that the file system
/// offers.
fn publish_new(temporary: &Path, path: &Path) -> io::Result<()> {
    match fs::hard_link(temporary, path) {
        Err(error) if is_unsupported(&error) => {}
        linked => return linked,
    }
    match rename_noreplace(temporary, path) {
        Err(error) if is_unsupported(&error) => rename_under_lock(temporary, path),
        renamed => renamed,
    }
}

fn is_unsupported(error: &io::Error) -> bool {
    use libc::{EACCES, EINVAL, EMLINK, ENOSYS, ENOTSUP, EPERM};
    // Samba denies links with EACCES. If the folder is really read-only, the rename fails as well.
    matches!(error.raw_os_error(), Some(EPERM | ENOTSUP | ENOSYS | EINVAL | EMLINK | EACCES))
}

fn rename_noreplace(from: &Path, to: &Path) -> io::Result<()> {
    fs::rename_with(from, to, nix::fcntl::RenameFlags::RENAME_NOREPLACE)
}

/// Renames `temporary` to `path` unless that exists, while holding the exclusively created lock
/// file `NAME#0`.
fn rename_under_lock(temporary: &Path, path: &Path) -> io::Result<()> {
    let lock = numbered(path, 0);
    match fs::create_new(&lock) {
        Ok(_) => {}
        Err(error) if error.kind() == ErrorKind::AlreadyExists => {
            // Both times come from the file server's clock.
            let now = fs::metadata(temporary)?.modified()?;
            if fs::metadata(&lock).is_ok_and(|lock| is_older(&lock, now, LOCK_TTL)) {
                fs::remove_file(&lock)?;
            }
            return Err(io::Error::new(
                ErrorKind::ResourceBusy,
                "another process is writing the object",
            ));
        }
        Err(error) => return Err(error),
    }
    let renamed = match fs::exists(path) {
        Ok(true) => Err(ErrorKind::AlreadyExists.into()),
        Ok(false) => fs::rename(temporary, path),
        Err(error) => Err(error),
    };
    _ = fs::remove_file(&lock);
    renamed
}

/// Creates a folder and its parents durably, but never `root`: if that is missing, its disk is not
/// mounted.
fn create_folder(root: &Path, folder: &Path) -> io::Result<()> {
    if folder == root || !folder.starts_with(root) {
        return Ok(());
    }
    create_folder(root, parent(folder))?;
    match fs::create_dir(folder) {
        Err(error) if error.kind() != ErrorKind::AlreadyExists => Err(error),
        _ => sync_folder(parent(folder)),
    }
}

fn sync_folder(folder: &Path) -> io::Result<()> {
    use libc::{EINVAL, ENOSYS, ENOTSUP};
    match fs::open_own(folder)?.sync_all() {
        // Many shares cannot sync a directory. PostgreSQL ignores this too.
        Err(error) if matches!(error.raw_os_error(), Some(EINVAL | ENOTSUP | ENOSYS)) => Ok(()),
        synced => synced,
    }
}

/// Deletes files durably and returns how many existed.
pub(super) fn delete(paths: &[PathBuf]) -> io::Result<usize> {
    let (mut folders, mut deleted) = (BTreeSet::new(), 0);
    for path in paths {
        match fs::remove_file(path) {
            Ok(()) => {
                folders.insert(parent(path));
                deleted += 1;
            }
            Err(error) if error.kind() == ErrorKind::NotFound => {}
            Err(error) => return Err(error),
        }
    }
    folders.into_iter().try_for_each(sync_folder)?;
    Ok(deleted)
}

/// Removes old temporary files and old empty folders below `folder`, and returns their number.
/// Follows no links.
pub(super) fn sweep(folder: &Path, now: SystemTime) -> usize {
    let mut removed = 0;
    for entry in fs::read_dir(folder).into_iter().flatten().flatten() {
        let is_old = || entry.metadata().is_ok_and(|found| is_older(&found, now, LEFTOVER_TTL));
        if entry.file_type().is_ok_and(|kind| kind.is_dir()) {
            // Sweeping a folder updates its time.
            let was_old = is_old();
            removed += sweep(&entry.path(), now);
            removed += usize::from(was_old && fs::remove_dir(entry.path()).is_ok());
        } else if entry.file_name().to_str().is_some_and(is_temporary) && is_old() {
            removed += usize::from(fs::remove_file(entry.path()).is_ok());
        }
    }
    removed
}

fn is_temporary(name: &str) -> bool {
    name.split_once('#').is_some_and(|(_, number)| number.parse::<u64>().is_ok())
}

fn is_older(file: &fs::Metadata, now: SystemTime, age: Duration) -> bool {
    file.modified().is_ok_and(|time| now.duration_since(time).is_ok_and(|since| since > age))
}

fn numbered(path: &Path, number: u64) -> PathBuf {
    let mut name = path.as_os_str().to_owned();
    name.push(format!("#{number}"));
    name.into()
}

fn parent(path: &Path) -> &Path {
    path.parent().unwrap_or(path)
}
