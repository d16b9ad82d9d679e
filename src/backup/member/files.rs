//! Opens files that PostgreSQL's user controls, with that user's permissions.
//!
//! The backup process runs as root, and that user can replace any path under PGDATA at any time.
//! Checking a path first would be a race, so the kernel checks the user's permissions in the call
//! that opens it.

use std::io::{self, Read as _};
use std::path::Path;

use nix::sys::statfs::{PROC_SUPER_MAGIC, fstatfs};
use quorate_host::fs::{self, File};
use quorate_postgres::process::os_user::OsUser;

/// Opens a regular file for reading, as `user`. Never blocks on a FIFO or a device.
///
/// # Errors
/// The user may not read it, or it is not a regular file.
pub fn open(user: &OsUser, path: &Path) -> io::Result<File> {
    user.with_file_rights(|| open_regular(path))?
}

/// The first `limit` bytes of a regular file, read as `user`; `None` if it does not exist.
///
/// # Errors
/// As for [`open`].
pub fn read(user: &OsUser, path: &Path, limit: u64) -> io::Result<Option<Vec<u8>>> {
    let file = match open(user, path) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(None),
        file => file?,
    };
    let mut content = Vec::new();
    file.take(limit).read_to_end(&mut content)?;
    Ok(Some(content))
}

/// Like [`open`], for a thread that already has the user's permissions.
pub(crate) fn open_regular(path: &Path) -> io::Result<File> {
    let flags = libc::O_NONBLOCK | libc::O_NOCTTY;
    let file = fs::OpenOptions::new().read(true).custom_flags(flags).open(path)?;
    if !file.metadata()?.is_file() || is_in_procfs(&file) {
        return Err(io::Error::new(io::ErrorKind::InvalidInput, "not a regular file"));
    }
    Ok(file)
}

fn is_in_procfs(file: &File) -> bool {
    fstatfs(file).is_ok_and(|system| system.filesystem_type() == PROC_SUPER_MAGIC)
}

#[cfg(test)]
mod tests {
    use std::fs;
    use std::os::fd::AsRawFd as _;
    use std::os::unix::fs::{PermissionsExt as _, symlink};

    use super::*;

    #[test]
    fn only_regular_files_that_the_user_may_read_are_opened() {
        let user = OsUser::resolve(None).unwrap();
        let dir = tempfile::tempdir().unwrap();
        let path = |name: &str| dir.path().join(name);
        let chmod = |name, mode| fs::set_permissions(path(name), fs::Permissions::from_mode(mode));
        chmod("", 0o755).unwrap();
        for (name, mode) in [("public", 0o644), ("private", 0o640)] {
            fs::write(path(name), name).unwrap();
            chmod(name, mode).unwrap();
            symlink(path(name), path(&format!("to-{name}"))).unwrap();
        }
        assert_eq!(read(&user, &path("to-public"), 100).unwrap().unwrap(), b"public");
        assert_eq!(read(&user, &path("missing"), 100).unwrap(), None);
        nix::unistd::mkfifo(&path("fifo"), nix::sys::stat::Mode::from_bits_truncate(0o666))
            .unwrap();
        let held = File::open(path("private")).unwrap();
        let descriptor = format!("/proc/self/fd/{}", held.as_raw_fd());
        for refused in [path("fifo"), "/dev/null".into(), "/proc/self/maps".into()] {
            open(&user, &refused).unwrap_err();
        }
        if user.needs_switch() {
            let error = open(&user, &path("to-private")).unwrap_err();
            assert_eq!(error.kind(), io::ErrorKind::PermissionDenied);
            open(&user, Path::new(&descriptor)).unwrap_err();
            fs::read(path("private")).expect("the thread's permissions are restored");
        }
    }
}
