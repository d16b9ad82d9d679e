//! The spool directory of a recovery, next to its data directory, and the check whether that data
//! directory is in use.
//!
//! A recovery that is killed or fails leaves this directory and its server's lock file behind. A
//! running recovery therefore holds a lock on the directory, which is released when its process
//! exits.

use std::io;
use std::path::{Path, PathBuf};
use std::time::Duration;

use quorate_host::fs::{self, File, TryLockError};
use quorate_postgres::files;
use quorate_postgres::process::os_user::OsUser;
use tokio::time::{Instant, sleep};

use super::work_dir;
use crate::restore::server_in;

const LOCK_FILE: &str = "postmaster.pid";
/// Timeout for locking a recovery's spool directory. A process that only tests the lock holds it
/// briefly.
const LOCK_TIMEOUT: Duration = Duration::from_secs(2);

/// Returns the spool directory of a data directory. Its location has space for a few WAL files.
pub(crate) fn path_for(data: &Path) -> PathBuf {
    let mut name = data.file_name().unwrap_or_default().to_owned();
    name.push(".recovery");
    data.with_file_name(name)
}

fn open(spool: &Path) -> io::Result<File> {
    fs::OpenOptions::new().read(true).custom_flags(libc::O_DIRECTORY).open(spool)
}

/// Creates, locks and empties the spool directory. The lock is held while the returned file is
/// open.
///
/// # Errors
/// Another recovery holds the lock, or the directory cannot be created.
pub(crate) async fn acquire(user: &OsUser, spool: &Path) -> io::Result<File> {
    work_dir::create(user, spool)?;
    let (held, started) = (user.run_as(|| open(spool))??, Instant::now());
    loop {
        match held.try_lock() {
            Ok(()) => return work_dir::clear(user, spool, None).map(|()| held),
            Err(TryLockError::Error(error)) => return Err(error),
            Err(TryLockError::WouldBlock) if started.elapsed() < LOCK_TIMEOUT => {
                sleep(LOCK_TIMEOUT / 100).await
            }
            Err(TryLockError::WouldBlock) => {
                return Err(io::Error::other(
                    "another recovery is using this data directory: wait for it to finish",
                ));
            }
        }
    }
}

/// Checks whether a `postmaster.pid` certainly belongs to a server other than a recovery. Its fifth
/// line is the server's socket directory, once there is one.
fn belongs_to_other_server(lock: &str, data: &Path) -> bool {
    lock.lines()
        .nth(4)
        .is_some_and(|socket| !socket.is_empty() && Path::new(socket) != path_for(data))
}

/// Returns the content of the lock file that exists before a server starts. The lock file of a
/// killed recovery is removed: PostgreSQL does not start if the file is empty, or if any process of
/// its user has that PID, even a zombie.
///
/// # Errors
/// The file cannot be read or removed.
pub(crate) fn clear_stale_lock_file(user: &OsUser, data: &Path) -> io::Result<String> {
    let file = data.join(LOCK_FILE);
    let is_unused = server_in(data).is_none();
    user.run_as(|| match read_lock_file(&file) {
        Ok(Some(text)) if is_unused && !belongs_to_other_server(&text, data) => {
            fs::remove_file(&file).map(|()| String::new())
        }
        read => read.map(Option::unwrap_or_default),
    })?
}

/// Removes the lock file that a power loss has left of the agent's server, whose socket was in
/// `socket_dir`. The caller keeps the agent from starting another.
pub(crate) fn clear_member_lock_file(
    user: &OsUser,
    data: &Path,
    socket_dir: &Path,
) -> io::Result<()> {
    let (file, is_unused) = (data.join(LOCK_FILE), server_in(data).is_none());
    user.run_as(|| match read_lock_file(&file)? {
        Some(text) if is_unused && text.lines().nth(4).map(Path::new) == Some(socket_dir) => {
            fs::remove_file(&file)
        }
        _ => Ok(()),
    })?
}

/// Reads `postmaster.pid` without blocking on a FIFO that PostgreSQL's OS user may have put in its
/// place.
fn read_lock_file(file: &Path) -> io::Result<Option<String>> {
    let content = files::read_if_exists(file).map_err(io::Error::other)?;
    Ok(content.map(|bytes| String::from_utf8_lossy(&bytes).into_owned()))
}

/// Checks whether a recovery or another PostgreSQL server is, or may be, using this data directory.
pub fn is_in_use(data: &Path) -> bool {
    let (spool, file) = (path_for(data), data.join(LOCK_FILE));
    match open(&spool) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => file.exists(),
        Err(_) => true,
        Ok(held) => {
            let lock = read_lock_file(&file).ok().flatten().unwrap_or_default();
            belongs_to_other_server(&lock, data)
                || held.try_lock_shared().is_err()
                || server_in(data).is_some()
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn leftovers_of_killed_recovery_do_not_block() {
        let (dir, user) = (tempfile::tempdir().unwrap(), OsUser::current().unwrap());
        let (data, spool) = (dir.path().join("main"), dir.path().join("main.recovery"));
        fs::create_dir(&data).unwrap();
        let serves_at = |socket: &Path| {
            let text = format!("7\n{}\n1\n5432\n{}\n", data.display(), socket.display());
            fs::write(data.join(LOCK_FILE), text).unwrap();
        };
        assert!(!is_in_use(&data));
        let held = acquire(&user, &path_for(&data)).await.unwrap();
        fs::write(spool.join("file"), "").unwrap();
        serves_at(&spool);
        assert!(is_in_use(&data));
        acquire(&user, &spool).await.unwrap_err();
        assert!(spool.join("file").exists());
        drop(held);
        assert!(!is_in_use(&data));
        drop(acquire(&user, &spool).await.unwrap());
        assert!(!spool.join("file").exists());
        serves_at(Path::new("/run/postgresql"));
        assert!(is_in_use(&data), "the agent has started the server since");
        assert!(clear_stale_lock_file(&user, &data).unwrap().starts_with("7\n"));
        serves_at(&spool);
        for _ in ["whole", "empty"] {
            assert_eq!(clear_stale_lock_file(&user, &data).unwrap(), "");
            File::create_new(data.join(LOCK_FILE)).expect("the stale lock file was removed");
        }
    }
}
