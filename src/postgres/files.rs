//! Durable file operations: a write that is reported as successful survives a host crash.
//!
//! Covers atomic replacement, `fsync` of directories, and ownership of the files that we create.

use std::io::{self, Read, Write};
use std::path::{Path, PathBuf};

use nix::fcntl::{AT_FDCWD, AtFlags};
use nix::unistd::AccessFlags;
use quorate_host::fs::{self, File, OpenOptions};

use crate::process::os_user::OsUser;

/// A failed file operation.
#[derive(Debug, thiserror::Error)]
#[error("could not {action} {}: {source}", path.display())]
pub struct Error {
    /// The attempted operation, such as "write".
    pub action: &'static str,
    pub path: PathBuf,
    pub source: io::Error,
}

impl Error {
    pub fn new(action: &'static str, path: &Path, source: io::Error) -> Self {
        Self { action, path: path.to_owned(), source }
    }
}

/// The directory that holds `path`.
pub(super) fn parent(path: &Path) -> &Path {
    match path.parent() {
        Some(p) if !p.as_os_str().is_empty() => p,
        _ => Path::new("."),
    }
}

/// Syncs a directory, making its entries durable.
pub fn sync_dir(dir: &Path) -> Result<(), Error> {
    fs::open(dir).and_then(|d| d.sync_all()).map_err(|e| Error::new("sync", dir, e))
}

/// Syncs a file, including data written by other processes.
pub fn sync_file(path: &Path) -> Result<(), Error> {
    fs::open(path).and_then(|f| f.sync_all()).map_err(|e| Error::new("sync", path, e))
}

/// Drops a file's clean pages from the kernel's cache before it is compared. After a failed
/// writeback they hold data that the disk lacks, and no later sync reports that.
pub fn drop_cache(file: &File) {
    _ = nix::fcntl::posix_fadvise(file, 0, 0, nix::fcntl::PosixFadviseAdvice::POSIX_FADV_DONTNEED);
}

/// Syncs the directory that contains `path`.
pub fn sync_parent(path: &Path) -> Result<(), Error> {
    sync_dir(parent(path))
}

/// Creates a file for `user`. It must not exist, so that no other file can change its owner.
pub fn create_new(path: &Path, mode: u32, user: &OsUser) -> Result<File, Error> {
    let created = OpenOptions::new().write(true).create_new(true).mode(mode).open(path);
    let file = created.map_err(|e| Error::new("create", path, e))?;
    if user.needs_switch() {
        std::os::unix::fs::fchown(&file, Some(user.uid()), Some(user.gid()))
            .map_err(|e| Error::new("change the owner of", path, e))?;
    }
    Ok(file)
}

/// Checks whether an error means that the disk is full or the quota is exceeded.
pub fn is_disk_full(error: &io::Error) -> bool {
    matches!(error.raw_os_error(), Some(libc::ENOSPC | libc::EDQUOT))
}

/// Atomically replaces `path` with a file of this content, mode and owner: temporary file, fsync,
/// rename, fsync of the directory. Readers see the old or the new content, even after a crash. If
/// the disk is full, it releases the directory's reserved space and retries; see
/// [`crate::data_dir::disk_reserve`].
pub fn write_atomic(path: &Path, content: &[u8], mode: u32, user: &OsUser) -> Result<(), Error> {
    match replace(path, content, mode, user) {
        Err(e)
            if is_disk_full(&e.source) && crate::data_dir::disk_reserve::release(parent(path)) =>
        {
            replace(path, content, mode, user)
        }
        done => done,
    }
}

fn replace(path: &Path, content: &[u8], mode: u32, user: &OsUser) -> Result<(), Error> {
    let mut name = path.file_name().unwrap_or_default().to_owned();
    name.push(".quorate-tmp");
    let temp = parent(path).join(name);
    remove_if_exists(&temp)?;
    let mut file = create_new(&temp, mode, user)?;
    let written = file.write_all(content).and_then(|()| {
        // The umask may have cleared some bits.
        let permissions = std::os::unix::fs::PermissionsExt::from_mode(mode);
        file.set_permissions(permissions)?;
        file.sync_all()
    });
    if let Err(e) = written {
        // The partial file would waste scarce disk space.
        let _ = fs::remove_file(&temp);
        return Err(Error::new("write", &temp, e));
    }
    fs::rename(&temp, path).map_err(|e| Error::new("rename to", path, e))?;
    sync_parent(path)
}

/// Like [`write_atomic`], but leaves a file alone that has this content already. Returns whether
/// it was written.
pub fn write_if_changed(
    path: &Path,
    content: &[u8],
    mode: u32,
    user: &OsUser,
) -> Result<bool, Error> {
    if let Some(old) = read_if_permitted(path)?
        && old == content
    {
        return Ok(false);
    }
    write_atomic(path, content, mode, user)?;
    Ok(true)
}

/// Runs `work` as `user`; see [`OsUser::run_as`]. It is needed where new files must belong to the
/// user, or where a path comes from the user's data. `path` is used in the error message.
pub fn as_user<T: Send, E: From<Error> + Send>(
    user: &OsUser,
    path: &Path,
    work: impl FnOnce() -> Result<T, E> + Send,
) -> Result<T, E> {
    user.run_as(work).unwrap_or_else(|e| {
        Err(Error::new("switch to the PostgreSQL OS user to access", path, e).into())
    })
}

/// Reads at most 16 MiB of a file, or returns `None` if it does not exist. Fails without blocking
/// if it is not a regular file: a less privileged user may have put a FIFO there.
pub fn read_if_exists(path: &Path) -> Result<Option<Vec<u8>>, Error> {
    const BYTES_MAX: u64 = 16 << 20;
    let opened = OpenOptions::new().read(true).custom_flags(libc::O_NONBLOCK).open(path);
    let file = match opened {
        Ok(f) => f,
        Err(e) if e.kind() == io::ErrorKind::NotFound => return Ok(None),
        Err(e) => return Err(Error::new("open", path, e)),
    };
    let meta = file.metadata().map_err(|e| Error::new("stat", path, e))?;
    if !meta.is_file() {
        let source = io::Error::new(io::ErrorKind::InvalidInput, "not a regular file");
        return Err(Error::new("read", path, source));
    }
    let mut content = Vec::new();
    file.take(BYTES_MAX).read_to_end(&mut content).map_err(|e| Error::new("read", path, e))?;
    Ok(Some(content))
}

/// Like [`read_if_exists`], for a file that we replace if it is wrong. One that PostgreSQL may not
/// read counts as missing.
pub fn read_if_permitted(path: &Path) -> Result<Option<Vec<u8>>, Error> {
    match read_if_exists(path) {
        Err(e) if e.source.kind() == io::ErrorKind::PermissionDenied => Ok(None),
        read => read,
    }
}

/// Lists the names in a directory, except those that are not UTF-8.
pub fn list_names(dir: &Path) -> Result<Vec<String>, Error> {
    let error = |e| Error::new("list", dir, e);
    let mut names = Vec::new();
    for entry in fs::read_dir(dir).map_err(error)? {
        names.extend(entry.map_err(error)?.file_name().into_string().ok());
    }
    Ok(names)
}

/// Removes a file durably. Returns whether it was there.
pub fn remove_if_exists(path: &Path) -> Result<bool, Error> {
    match fs::remove_file(path) {
        Ok(()) => sync_parent(path).map(|()| true),
        Err(e) if e.kind() == io::ErrorKind::NotFound => Ok(false),
        Err(e) => Err(Error::new("remove", path, e)),
    }
}

/// Checks whether `path` exists, without following a symlink. Errors other than "not found" are
/// returned.
pub fn exists(path: &Path) -> Result<bool, Error> {
    match fs::symlink_metadata(path) {
        Ok(_) => Ok(true),
        Err(e) if e.kind() == io::ErrorKind::NotFound => Ok(false),
        Err(e) => Err(Error::new("stat", path, e)),
    }
}

/// Creates an operator-configured directory with this mode and owner if it is missing. An existing
/// one is left unchanged, because it may be shared. The parent must exist.
pub fn create_dir_if_missing(path: &Path, mode: u32, user: &OsUser) -> Result<(), Error> {
    match fs::metadata(path) {
        Ok(meta) if meta.is_dir() => Ok(()),
        Ok(_) => Err(Error::new("use", path, io::ErrorKind::NotADirectory.into())),
        Err(e) if e.kind() == io::ErrorKind::NotFound => ensure_dir(path, mode, user),
        Err(e) => Err(Error::new("stat", path, e)),
    }
}

/// Checks that `user` can create files in `dir`.
///
/// # Errors
/// Permission is denied, or the check fails.
pub fn check_writable(dir: &Path, user: &OsUser) -> Result<(), Error> {
    let (flags, at) = (AccessFlags::W_OK | AccessFlags::X_OK, AtFlags::AT_EACCESS);
    as_user(user, dir, || {
        let result = nix::unistd::faccessat(AT_FDCWD, dir, flags, at);
        result.map_err(|e| Error::new("write to", dir, e.into()))
    })
}

/// Creates a directory if it is missing, and sets its mode and owner either way. For a directory
/// that the operator may share, use [`create_dir_if_missing`]. The parent must exist.
pub fn ensure_dir(path: &Path, mode: u32, user: &OsUser) -> Result<(), Error> {
    match fs::create_dir(path) {
        Ok(()) => sync_parent(path)?,
        Err(e) if e.kind() == io::ErrorKind::AlreadyExists => {}
        Err(e) => return Err(Error::new("create", path, e)),
    }
    fs::set_dir_access(path, mode, user.needs_switch().then(|| (user.uid(), user.gid())))
        .map_err(|e| Error::new("set permissions of", path, e))
}

/// Renames durably. `to` must not exist, except as an empty directory.
pub fn rename(from: &Path, to: &Path) -> Result<(), Error> {
    fs::rename(from, to).map_err(|e| Error::new("rename", from, e))?;
    sync_parent(to)?;
    if parent(from) != parent(to) { sync_parent(from) } else { Ok(()) }
}

/// Copies a regular file durably (the copy is synced; its directory is not) and gives it to
/// `user` with mode 0600.
pub fn copy_file(from: &Path, to: &Path, user: &OsUser) -> Result<u64, Error> {
    let mut source = fs::open(from).map_err(|e| Error::new("open", from, e))?;
    let mut target = create_new(to, 0o600, user)?;
    let bytes = io::copy(&mut source, &mut target).map_err(|e| Error::new("copy", from, e))?;
    target.sync_all().map_err(|e| Error::new("sync", to, e))?;
    Ok(bytes)
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::os::unix::fs::PermissionsExt;

    #[test]
    fn writes_are_atomic_and_idempotent() {
        let dir = tempfile::tempdir().unwrap();
        let user = OsUser::current().unwrap();
        let path = dir.path().join("a");
        assert_eq!(read_if_exists(&path).unwrap(), None);
        assert!(write_if_changed(&path, b"one", 0o640, &user).unwrap());
        assert!(!write_if_changed(&path, b"one", 0o640, &user).unwrap());
        assert!(write_if_changed(&path, b"two", 0o600, &user).unwrap());
        assert_eq!(fs::metadata(&path).unwrap().permissions().mode() & 0o777, 0o600);
        assert_eq!(read_if_exists(&path).unwrap().unwrap(), b"two");
        assert!(remove_if_exists(&path).unwrap());
        assert!(!remove_if_exists(&path).unwrap());
        assert_eq!(fs::read_dir(dir.path()).unwrap().count(), 0);
    }

    #[test]
    fn existing_directory_is_left_unchanged() {
        let dir = tempfile::tempdir().unwrap();
        let user = OsUser::current().unwrap();
        let (theirs, ours) = (dir.path().join("theirs"), dir.path().join("ours"));
        fs::create_dir(&theirs).unwrap();
        fs::set_permissions(&theirs, fs::Permissions::from_mode(0o1777)).unwrap();
        let mode = |path: &Path| fs::metadata(path).unwrap().permissions().mode() & 0o7777;
        let link = dir.path().join("link");
        std::os::unix::fs::symlink(&theirs, &link).unwrap();
        for path in [&theirs, &link, &ours] {
            create_dir_if_missing(path, 0o750, &user).unwrap();
            check_writable(path, &user).unwrap();
        }
        assert_eq!((mode(&theirs), mode(&ours)), (0o1777, 0o750));
        let file = dir.path().join("file");
        fs::write(&file, "").unwrap();
        assert!(create_dir_if_missing(&file, 0o750, &user).is_err());
        if nix::unistd::geteuid().is_root() {
            // A non-root user needs access to the parent directory.
            let nobody = OsUser::resolve(Some("nobody")).unwrap();
            fs::set_permissions(dir.path(), fs::Permissions::from_mode(0o755)).unwrap();
            check_writable(&theirs, &nobody).unwrap();
            assert!(check_writable(&ours, &nobody).is_err());
        }
    }

    #[test]
    fn fifo_does_not_block() {
        let dir = tempfile::tempdir().unwrap();
        let pipe = dir.path().join("pipe");
        nix::unistd::mkfifo(&pipe, nix::sys::stat::Mode::S_IRWXU).unwrap();
        let error = read_if_exists(&pipe).unwrap_err();
        assert_eq!(error.source.kind(), io::ErrorKind::InvalidInput, "{error}");
        assert_eq!(error.source.raw_os_error(), None, "the file is refused before it is read");
    }

    #[test]
    fn symlinks_are_not_followed() {
        let dir = tempfile::tempdir().unwrap();
        let user = OsUser::current().unwrap();
        let target = dir.path().join("target");
        fs::write(&target, "kept").unwrap();
        let temp = dir.path().join("a.quorate-tmp");
        std::os::unix::fs::symlink(&target, &temp).unwrap();
        write_atomic(&dir.path().join("a"), b"new", 0o600, &user).unwrap();
        assert_eq!(fs::read(&target).unwrap(), b"kept");
        let link = dir.path().join("link");
        std::os::unix::fs::symlink(dir.path(), &link).unwrap();
        assert!(ensure_dir(&link, 0o700, &user).is_err());
    }
}
