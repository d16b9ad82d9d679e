//! Hands the listening ports over from one proxy process to the next.
//!
//! The new proxy listens alongside the old one, then tells it to stop accepting. An upgrade or a
//! configuration change therefore refuses no client.

use std::io::{Read as _, Write as _};
use std::path::{Path, PathBuf};
use std::time::Duration;

use nix::errno::Errno;
use nix::fcntl::{Flock, FlockArg};
use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use quorate_host::fs::{self, File, OpenOptions};
use tokio::time::{Instant, sleep};
use tracing::info;

/// File in `run_dir` with the PID of the process that owns the ports.
pub const PID_FILE: &str = "proxy.pid";
/// Interval for checking whether the previous proxy process has released its lock on the PID file.
const POLL_INTERVAL: Duration = Duration::from_millis(10);
/// Maximum wait for the previous proxy process to release its lock on the PID file.
const HANDOVER_TIMEOUT: Duration = Duration::from_secs(10);

/// Error from taking over the listening ports from the previous proxy process.
#[derive(Debug, thiserror::Error)]
pub enum HandoverError {
    /// The PID file cannot be used.
    #[error("{}: {source}", path.display())]
    Path { path: PathBuf, source: std::io::Error },
    /// The previous proxy process did not release its lock on the PID file.
    #[error("{}: process {pid} is still accepting connections on this proxy's ports: stop it", path.display())]
    Held {
        path: PathBuf,
        /// The previous proxy's process ID, as written in the PID file.
        pid: String,
    },
}

/// Takes the listening ports over from the previous proxy process, if any. This process owns them
/// until the returned lock on the PID file is dropped.
pub(super) async fn acquire_ports(path: &Path) -> Result<Flock<File>, HandoverError> {
    let error = |source| HandoverError::Path { path: path.to_path_buf(), source };
    let open = OpenOptions::new()
        .own_file()
        .read(true)
        .write(true)
        .create(true)
        .truncate(false)
        .mode(0o644)
        .open(path);
    let mut file = open.map_err(error)?;
    let (deadline, mut signaled) = (Instant::now() + HANDOVER_TIMEOUT, None);
    loop {
        file = match Flock::lock(file, FlockArg::LockExclusiveNonblock) {
            Ok(mut lock) => {
                let written =
                    lock.set_len(0).and_then(|()| writeln!(lock, "{}", std::process::id()));
                written.map_err(error)?;
                return Ok(lock);
            }
            Err((file, Errno::EWOULDBLOCK | Errno::EINTR)) => file,
            Err((_, errno)) => return Err(error(errno.into())),
        };
        let mut pid = String::new();
        let read = fs::open_own(path).and_then(|mut file| file.read_to_string(&mut pid));
        read.map_err(error)?;
        let pid = pid.trim().to_owned();
        if Instant::now() >= deadline {
            return Err(HandoverError::Held { path: path.to_path_buf(), pid });
        }
        // Signal each holder once. Another process may have taken the lock meanwhile.
        if signaled.as_ref() != Some(&pid)
            && let Ok(number) = pid.parse::<i32>()
            && number > 1
        {
            info!(pid, "taking over the ports from the previous proxy process");
            let _ = kill(Pid::from_raw(number), Signal::SIGTERM);
            signaled = Some(pid);
        }
        sleep(POLL_INTERVAL).await;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn lock_is_free_after_its_holder_drops_it() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join(PID_FILE);
        let first = acquire_ports(&path).await.unwrap();
        let text = std::fs::read_to_string(&path).unwrap();
        assert_eq!(text.trim(), std::process::id().to_string());
        drop(first);
        assert!(acquire_ports(&path).await.is_ok());
    }
}
