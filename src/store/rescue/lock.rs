//! Exclusive lock on a node's data directory.

use std::io::Write as _;
use std::path::{Path, PathBuf};

use nix::fcntl::{Flock, FlockArg};
use quorate_host::fs::{self, File};

#[derive(Debug, thiserror::Error)]
pub enum LockError {
    #[error(
        "{path} is locked: another hanode or hactl process (PID {pid}) is using this data \
         directory"
    )]
    Held {
        /// The lock file.
        path: PathBuf,
        /// The holder's PID, as recorded in the lock file.
        pid: String,
    },
    /// The lock file cannot be opened or written.
    #[error("{path}: {source}")]
    Path { path: PathBuf, source: std::io::Error },
}

/// Locks a node's data directory for the daemon or an offline tool. The lock is released when the
/// process exits, even on a crash.
pub fn lock(data_dir: &Path) -> Result<Flock<File>, LockError> {
    let path = data_dir.join("hanode.pid");
    let error = |source| LockError::Path { path: path.clone(), source };
    let file = fs::OpenOptions::new()
        .own_file()
        .read(true)
        .write(true)
        .create(true)
        .truncate(false)
        .mode(0o644)
        .open(&path)
        .map_err(error)?;
    let mut lock = Flock::lock(file, FlockArg::LockExclusiveNonblock).map_err(|(_, _)| {
        let pid = fs::read_own_to_string(&path).unwrap_or_default().trim().to_owned();
        LockError::Held { path: path.clone(), pid }
    })?;
    lock.set_len(0).and_then(|()| writeln!(lock, "{}", std::process::id())).map_err(error)?;
    Ok(lock)
}
