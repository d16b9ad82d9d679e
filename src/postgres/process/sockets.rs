//! PostgreSQL's Unix sockets in directories that other servers may use too.
//!
//! PostgreSQL decides by the PID in a socket's lock file whether the socket is in use. Across PID
//! namespaces that PID means nothing: PostgreSQL would take over the socket of a running server,
//! or refuse to start because of a stale file. This module connects to the socket instead.

use std::io::ErrorKind;
use std::path::{Path, PathBuf};

use nix::sys::socket::SockType;
use quorate_host::fs;

use crate::files;
use crate::process::os_user::OsUser;

/// Mode of a new shared socket directory, as Debian creates `/run/postgresql`.
const SHARED_DIR_MODE: u32 = 0o2775;

/// Why PostgreSQL cannot have a socket in a shared directory.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    #[error("another server is listening on {}", .0.display())]
    InUse(PathBuf),
    #[error(transparent)]
    File(#[from] files::Error),
}

pub(crate) fn socket_path(dir: &Path, port: u16) -> PathBuf {
    dir.join(format!(".s.PGSQL.{port}"))
}

/// Checks whether a process listens on the socket for `port` in `dir`.
pub fn is_listening(dir: &Path, port: u16) -> bool {
    let failure = fs::connect(&socket_path(dir, port), SockType::Stream).err().map(|e| e.kind());
    // A socket that this user may not open can belong to a running server.
    matches!(failure, None | Some(ErrorKind::WouldBlock | ErrorKind::PermissionDenied))
}

/// Removes the socket and its lock file, unless a server listens there. Returns whether any file
/// was removed.
pub fn remove_stale(dir: &Path, port: u16) -> Result<bool, files::Error> {
    if is_listening(dir, port) {
        return Ok(false);
    }
    let lock = files::remove_if_exists(&dir.join(format!(".s.PGSQL.{port}.lock")))?;
    Ok(files::remove_if_exists(&socket_path(dir, port))? | lock)
}

/// Prepares a shared directory for the socket of a server that is about to start.
pub fn prepare_shared_dir(dir: &Path, port: u16, user: &OsUser) -> Result<(), Error> {
    files::create_dir_if_missing(dir, SHARED_DIR_MODE, user)?;
    files::check_writable(dir, user)?;
    if is_listening(dir, port) {
        return Err(Error::InUse(socket_path(dir, port)));
    }
    remove_stale(dir, port)?;
    Ok(())
}

/// Formats directories as a value of `unix_socket_directories`.
pub fn directory_list(first: &Path, others: &[PathBuf]) -> String {
    let others = others.iter().map(PathBuf::as_path).filter(|dir| *dir != first);
    let all: Vec<_> = std::iter::once(first).chain(others).map(Path::to_string_lossy).collect();
    all.join(",")
}

/// Returns the first socket directory of the server that runs on `pgdata`, from line 5 of its
/// `postmaster.pid`.
pub fn running_socket_dir(pgdata: &Path) -> Option<PathBuf> {
    let content = files::read_if_exists(&pgdata.join("postmaster.pid")).ok()??;
    let dir = PathBuf::from(str::from_utf8(&content).ok()?.lines().nth(4)?);
    dir.is_absolute().then_some(dir)
}

/// Makes the socket in `running` reachable in `configured` too, by a symbolic link. PostgreSQL
/// replaces the link when it starts with the configured directory.
pub fn link(running: &Path, configured: &Path, port: u16) -> Result<(), files::Error> {
    if is_listening(configured, port) {
        return Ok(());
    }
    remove_stale(configured, port)?;
    let path = socket_path(configured, port);
    fs::symlink(socket_path(running, port), &path)
        .map_err(|e| files::Error::new("create", &path, e))
}

#[cfg(test)]
mod tests {
    use std::os::unix::net::UnixListener;

    use super::*;

    #[test]
    fn a_live_socket_is_kept_and_a_stale_one_is_removed() {
        let temp = tempfile::tempdir().unwrap();
        let (dir, user) = (temp.path().join("shared"), OsUser::current().unwrap());
        prepare_shared_dir(&dir, 5432, &user).unwrap();
        let server = UnixListener::bind(socket_path(&dir, 5432)).unwrap();
        let lock = dir.join(".s.PGSQL.5432.lock");
        // PID 1 always exists.
        std::fs::write(&lock, "1\n").unwrap();
        assert!(matches!(prepare_shared_dir(&dir, 5432, &user), Err(Error::InUse(_))));
        assert!(!remove_stale(&dir, 5432).unwrap() && lock.exists());
        prepare_shared_dir(&dir, 5433, &user).unwrap();

        link(&dir, temp.path(), 5432).unwrap();
        assert!(is_listening(temp.path(), 5432));

        drop(server);
        prepare_shared_dir(&dir, 5432, &user).unwrap();
        assert_eq!(std::fs::read_dir(&dir).unwrap().count(), 0);
        assert!(remove_stale(temp.path(), 5432).unwrap(), "the dangling link is removed");
    }

    #[test]
    fn a_directory_is_listed_once() {
        let others = [PathBuf::from("/a"), PathBuf::from("/b")];
        assert_eq!(directory_list(Path::new("/a"), &others), "/a,/b");
        assert_eq!(directory_list(Path::new("/a"), &[]), "/a");
    }
}
