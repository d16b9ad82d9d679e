//! Work directories next to the data directory, owned by PostgreSQL's OS user.
//!
//! Their contents are accessed only with that user's privileges, so a symlink planted by the user
//! gives no access that the user lacks.

use std::io;
use std::path::Path;

use quorate_host::fs;
use quorate_postgres::process::os_user::OsUser;

/// Creates a directory that only the user can access, unless it exists.
///
/// # Errors
/// The directory cannot be created.
pub(crate) fn create(user: &OsUser, dir: &Path) -> io::Result<()> {
    let mkdir = || match fs::DirBuilder::new().mode(0o700).create(dir) {
        Err(error) if error.kind() != io::ErrorKind::AlreadyExists => Err(error),
        _ => Ok(()),
    };
    match user.run_as(mkdir).flatten() {
        Err(error) if error.kind() == io::ErrorKind::PermissionDenied => {
            mkdir()?;
            fs::set_dir_access(dir, 0o700, Some((user.uid(), user.gid())))
        }
        result => result,
    }
}

/// Removes the contents of a directory except the file `kept`. A missing directory is not an error.
///
/// # Errors
/// An entry cannot be removed.
pub(crate) fn clear(user: &OsUser, dir: &Path, kept: Option<&str>) -> io::Result<()> {
    let clear = || {
        let entries = match fs::read_dir(dir) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(()),
            entries => entries?,
        };
        for entry in entries {
            let entry = entry?;
            match entry.file_type()?.is_dir() {
                true => fs::remove_dir_all(entry.path()).or_else(|_| {
                    make_writable(&entry.path()).and_then(|()| fs::remove_dir_all(entry.path()))
                })?,
                false if kept.is_some_and(|kept| entry.file_name() == kept) => {}
                false => fs::remove_file(entry.path())?,
            }
        }
        Ok(())
    };
    user.run_as(clear).flatten()
}

/// A replay that was interrupted can leave `pg_tblspc` read-only.
fn make_writable(dir: &Path) -> io::Result<()> {
    fs::set_permissions(dir, std::os::unix::fs::PermissionsExt::from_mode(0o700))?;
    for entry in fs::read_dir(dir)? {
        let entry = entry?;
        if entry.file_type()?.is_dir() {
            make_writable(&entry.path())?;
        }
    }
    Ok(())
}

/// Removes a directory and its contents.
///
/// # Errors
/// The directory or an entry cannot be removed.
pub(crate) fn remove(user: &OsUser, dir: &Path) -> io::Result<()> {
    clear(user, dir, None)?;
    // The parent may not be writable by the user, so use our own privileges. This call removes only
    // an empty directory.
    match fs::remove_dir(dir) {
        Err(error) if error.kind() != io::ErrorKind::NotFound => Err(error),
        _ => Ok(()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn creates_and_removes_under_parent_not_writable_by_user() {
        let parent = tempfile::tempdir().unwrap();
        let open = std::os::unix::fs::PermissionsExt::from_mode(0o755);
        fs::set_permissions(parent.path(), open).unwrap();
        // As root, act as another user. Otherwise act as the current user.
        let other = nix::unistd::geteuid().is_root().then_some("nobody");
        let user = OsUser::resolve(other).unwrap();
        let dir = parent.path().join("dir");
        for _ in 0..2 {
            create(&user, &dir).unwrap();
        }
        user.run_as(|| fs::create_dir_all(dir.join("a/b"))).unwrap().unwrap();
        user.run_as(|| fs::write(dir.join("lock"), "")).unwrap().unwrap();
        let read_only = std::os::unix::fs::PermissionsExt::from_mode(0o500);
        user.run_as(|| fs::set_permissions(dir.join("a"), read_only)).unwrap().unwrap();
        clear(&user, &dir, Some("lock")).unwrap();
        assert!(dir.join("lock").exists() && !dir.join("a").exists());
        remove(&user, &dir).unwrap();
        remove(&user, &dir).unwrap();
        assert!(!dir.exists());
    }
}
