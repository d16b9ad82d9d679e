//! One process after the other on the same ports: a new proxy listens beside the one before it, and then has
//! that one take no more clients. So an upgrade, or another configuration, turns nobody away.

use std::fs::{File, OpenOptions};
use std::io::{Read as _, Write as _};
use std::os::unix::fs::OpenOptionsExt as _;
use std::path::{Path, PathBuf};
use std::time::Duration;

use nix::errno::Errno;
use nix::fcntl::{Flock, FlockArg};
use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use tokio::time::{Instant, sleep};
use tracing::info;

/// The file with the number of the process that has the ports, in `run_dir`.
pub const PID_FILE: &str = "proxy.pid";
/// How often is looked whether the one before has let go.
const LOOK: Duration = Duration::from_millis(10);
/// How long it has for that.
const PATIENCE: Duration = Duration::from_secs(10);

/// Why the ports did not change hands.
#[derive(Debug, thiserror::Error)]
pub enum LockError {
    /// The file cannot be used.
    #[error("{}: {source}", path.display())]
    Path {
        /// Which.
        path: PathBuf,
        /// What the system says.
        source: std::io::Error,
    },
    /// The process before does not let go.
    #[error("{}: process {pid} goes on taking clients on the ports of this proxy: end it", path.display())]
    Held {
        /// The lock.
        path: PathBuf,
        /// The process, as it wrote it down.
        pid: String,
    },
}

/// Takes over from the process that has the ports, if there is one. The turn ends when the lock is dropped.
pub(super) async fn take(path: &Path) -> Result<Flock<File>, LockError> {
    let error = |source| LockError::Path { path: path.to_path_buf(), source };
    let open = OpenOptions::new()
        .read(true)
        .write(true)
        .create(true)
        .truncate(false)
        .mode(0o644)
        .open(path);
    let mut file = open.map_err(error)?;
    let (deadline, mut told) = (Instant::now() + PATIENCE, None);
    loop {
        file = match Flock::lock(file, FlockArg::LockExclusiveNonblock) {
            Ok(mut lock) => {
                let own = lock.set_len(0).and_then(|()| writeln!(lock, "{}", std::process::id()));
                own.map_err(error)?;
                return Ok(lock);
            }
            Err((file, Errno::EWOULDBLOCK | Errno::EINTR)) => file,
            Err((_, errno)) => return Err(error(errno.into())),
        };
        let mut pid = String::new();
        let read = File::open(path).and_then(|mut file| file.read_to_string(&mut pid));
        read.map_err(error)?;
        let pid = pid.trim().to_owned();
        if Instant::now() >= deadline {
            return Err(LockError::Held { path: path.to_path_buf(), pid });
        }
        // Each holder is told once; another one may have come in between.
        if told.as_ref() != Some(&pid)
            && let Ok(number) = pid.parse::<i32>()
            && number > 1
        {
            info!(pid, "taking over from the proxy before");
            let _ = kill(Pid::from_raw(number), Signal::SIGTERM);
            told = Some(pid);
        }
        sleep(LOOK).await;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn a_turn_is_free_after_its_holder() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join(PID_FILE);
        let first = take(&path).await.unwrap();
        let text = std::fs::read_to_string(&path).unwrap();
        assert_eq!(text.trim(), std::process::id().to_string());
        drop(first);
        assert!(take(&path).await.is_ok());
    }
}
