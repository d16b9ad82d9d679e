//! Directories beside the data, which belong to PostgreSQL's user. What is in them is touched with the rights of that user
//! alone: a link that it plants leads nowhere that it could not go itself.

use std::os::unix::fs::DirBuilderExt as _;
use std::path::Path;
use std::{fs, io};

use quorate_postgres::os_user::OsUser;

/// Makes a directory for the user alone, if it is not there.
///
/// # Errors
/// It cannot be made.
pub(super) fn make(user: &OsUser, dir: &Path) -> io::Result<()> {
    let make = || match fs::DirBuilder::new().mode(0o700).create(dir) {
        Err(error) if error.kind() != io::ErrorKind::AlreadyExists => Err(error),
        _ => Ok(()),
    };
    match user.act(make).flatten() {
        Err(error) if error.kind() == io::ErrorKind::PermissionDenied => {
            make()?;
            std::os::unix::fs::lchown(dir, Some(user.uid()), Some(user.gid()))
        }
        made => made,
    }
}

/// Removes all that is in a directory but for `kept`, if it is there.
///
/// # Errors
/// Something of it stays.
pub(super) fn clear(user: &OsUser, dir: &Path, kept: Option<&str>) -> io::Result<()> {
    let clear = || {
        let entries = match fs::read_dir(dir) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(()),
            entries => entries?,
        };
        for entry in entries {
            let entry = entry?;
            match entry.file_type()?.is_dir() {
                true => fs::remove_dir_all(entry.path())?,
                false if kept.is_some_and(|kept| entry.file_name() == kept) => {}
                false => fs::remove_file(entry.path())?,
            }
        }
        Ok(())
    };
    user.act(clear).flatten()
}

/// Removes a directory with all that is in it.
///
/// # Errors
/// Something of it stays.
pub(super) fn remove(user: &OsUser, dir: &Path) -> io::Result<()> {
    clear(user, dir, None)?;
    // It may be in one that the user cannot write to. Only an empty directory goes this way.
    match fs::remove_dir(dir) {
        Err(error) if error.kind() != io::ErrorKind::NotFound => Err(error),
        _ => Ok(()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn it_is_made_and_removed_also_where_the_user_may_not_write() {
        let above = tempfile::tempdir().unwrap();
        let open = std::os::unix::fs::PermissionsExt::from_mode(0o755);
        fs::set_permissions(above.path(), open).unwrap();
        // Root acts as another one, and everybody else as himself.
        let other = nix::unistd::geteuid().is_root().then_some("nobody");
        let user = OsUser::resolve(other).unwrap();
        let dir = above.path().join("dir");
        for _ in 0..2 {
            make(&user, &dir).unwrap();
        }
        user.act(|| fs::create_dir_all(dir.join("a/b"))).unwrap().unwrap();
        user.act(|| fs::write(dir.join("lock"), "")).unwrap().unwrap();
        clear(&user, &dir, Some("lock")).unwrap();
        assert!(dir.join("lock").exists() && !dir.join("a").exists());
        remove(&user, &dir).unwrap();
        remove(&user, &dir).unwrap();
        assert!(!dir.exists());
    }
}
