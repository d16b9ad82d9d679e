//! Protects the directories that libraries access by name, where another user can change them.

use std::fs::{File, Permissions};
use std::io::{self, ErrorKind};
use std::os::unix::fs::PermissionsExt as _;
use std::path::{Path, PathBuf};

use nix::fcntl::{AT_FDCWD, AtFlags};
use nix::unistd::{AccessFlags, faccessat, geteuid};

use super::checked_path::{Access, CheckedPath, PathState, is_shared, may_be_rearranged, name_of};

/// Checks whether we are root, and another user can replace `dir` or add entries to it.
pub fn is_exposed(dir: &Path) -> bool {
    let is_replaceable = |dir: &Path| {
        dir.ancestors().any(|at| at.metadata().is_ok_and(|found| may_be_rearranged(&found)))
    };
    geteuid().is_root()
        && (dir.metadata().is_ok_and(|found| is_shared(&found))
            || is_replaceable(dir)
            || dir.canonicalize().is_ok_and(|real| is_replaceable(&real)))
}

fn foreign_link() -> io::Error {
    let reason = "the path contains another user's symbolic link; use the link's target instead";
    io::Error::new(ErrorKind::PermissionDenied, reason)
}

/// Like [`super::canonicalize`], for a directory that root then writes to. Another user's link must
/// lead to a place where that user may write.
pub fn canonicalize_for_writing(path: impl AsRef<Path>) -> io::Result<PathBuf> {
    let checked = CheckedPath::existing(path.as_ref(), Access::Metadata)?;
    checked.apply(|dir| {
        let is_denied =
            || faccessat(AT_FDCWD, dir, AccessFlags::W_OK, AtFlags::AT_EACCESS).is_err();
        match checked.assumed_user() {
            Some(_) if is_denied() => Err(foreign_link()),
            // `canonicalize` would look the names up again.
            _ if checked.state == PathState::Open => dir.read_link(),
            _ => dir.canonicalize(),
        }
    })
}

/// A name for a directory that no other user can redirect while this value exists.
#[derive(Debug)]
pub struct PrivateDir {
    path: PathBuf,
    _descriptor: Option<File>,
}

impl PrivateDir {
    /// Makes an [exposed](is_exposed) directory writable only by root, and holds it open.
    pub fn new(path: &Path) -> io::Result<Self> {
        if !is_exposed(path) {
            return Ok(Self { path: path.to_owned(), _descriptor: None });
        }
        super::DirBuilder::new().recursive(true).mode(0o700).create(path)?;
        let checked = CheckedPath::existing(path, Access::Metadata)?;
        if checked.assumed_user().is_some() {
            return Err(foreign_link());
        }
        let dir = checked.apply(|dir| File::open(dir.join(".")))?;
        if is_shared(&dir.metadata()?) {
            match std::os::unix::fs::fchown(&dir, Some(0), None) {
                // The file server maps root to the directory's owner.
                Err(error) if error.kind() == ErrorKind::PermissionDenied => {}
                owned => owned.and_then(|()| dir.set_permissions(Permissions::from_mode(0o700)))?,
            }
        }
        let path = name_of(&dir);
        for entry in path.read_dir()? {
            let entry = entry?;
            let found = entry.metadata()?;
            if !found.is_file() && !found.is_dir() {
                let name = entry.file_name();
                return Err(io::Error::other(format!("{name:?} is not a regular file")));
            }
        }
        Ok(Self { path, _descriptor: Some(dir) })
    }

    pub fn path(&self) -> &Path {
        &self.path
    }
}
