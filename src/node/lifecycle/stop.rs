//! `hanode stop`: stops a node's members and its daemon, whether or not the daemon is alive.

// Uses real time and is never simulated.
#![allow(clippy::disallowed_methods)]

use std::path::PathBuf;
use std::time::Duration;

use futures_util::future::join_all;
use nix::errno::Errno;
use nix::fcntl::{Flock, FlockArg};
use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use quorate_config::Config;
use quorate_host::clock::boot_now;
use quorate_host::fs;
use quorate_proxy::daemon;

use crate::child_processes::proxy_processes;

const POLL_INTERVAL: Duration = Duration::from_millis(100);

/// Why the node was not stopped completely.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    #[error("hanode (PID {pid}) is still running after {seconds} s; check `journalctl -u quorate`")]
    StillRunning { pid: i32, seconds: u64 },
    #[error("could not signal hanode (PID {pid}): {source}")]
    Signal { pid: i32, source: Errno },
    #[error("{path} is locked but contains no PID")]
    Lock { path: PathBuf },
    /// A member's leftover PostgreSQL processes could not be terminated.
    #[error("{member}: {source}")]
    Tree { member: String, source: quorate_guard::ProofError },
}

/// Tells the daemon to stop everything and waits for it to exit, then terminates any orphaned
/// processes.
pub async fn stop(config: &Config, timeout: Duration) -> Result<(), Error> {
    interrupt_and_wait(&config.node.data_dir.join("hanode.pid"), timeout).await?;
    // A proxy outlives a daemon that was terminated or killed.
    proxy_processes::stop_all(&config.file).await;
    interrupt_and_wait(&config.node.run_dir.join(daemon::PID_FILE), timeout).await?;
    kill_members(config, timeout).await
}

/// Kills the PostgreSQL processes of all members, even if those of one do not exit.
pub(crate) async fn kill_members(config: &Config, timeout: Duration) -> Result<(), Error> {
    let kills = config.members.iter().map(|member| async move {
        let proof = quorate_guard::prove_empty(&config.guard_dir(member), true, timeout).await;
        proof.map(drop).map_err(|source| Error::Tree { member: member.key(), source })
    });
    join_all(kills).await.into_iter().collect()
}

/// Sends SIGINT to the process that holds the lock on a PID file, and waits until the lock is free.
async fn interrupt_and_wait(path: &std::path::Path, timeout: Duration) -> Result<(), Error> {
    let deadline = boot_now().plus(timeout);
    let mut signaled = None;
    loop {
        let expired = boot_now() >= deadline;
        // The lock proves that the process is alive. Without it the PID may have been reused.
        match lock_holder(path) {
            Ok(None) => return Ok(()),
            Ok(Some(pid)) => {
                // The service manager may have started another process in the meantime.
                if signaled.replace(pid) != Some(pid) {
                    match kill(Pid::from_raw(pid), Signal::SIGINT) {
                        Ok(()) | Err(Errno::ESRCH) => {}
                        Err(source) => return Err(Error::Signal { pid, source }),
                    }
                }
                if expired {
                    return Err(Error::StillRunning { pid, seconds: timeout.as_secs() });
                }
            }
            Err(error) if expired => return Err(error),
            // A process that is starting takes the lock before it writes its PID.
            Err(_) => {}
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}

fn lock_holder(path: &std::path::Path) -> Result<Option<i32>, Error> {
    let Ok(file) = fs::OpenOptions::new().own_file().read(true).write(true).open(path) else {
        return Ok(None);
    };
    if Flock::lock(file, FlockArg::LockExclusiveNonblock).is_ok() {
        return Ok(None);
    }
    let text = fs::read_own_to_string(path).unwrap_or_default();
    match text.trim().parse() {
        // kill(2) interprets 0 and negative numbers as process groups.
        Ok(pid) if pid > 0 => Ok(Some(pid)),
        _ => Err(Error::Lock { path: path.to_path_buf() }),
    }
}

#[cfg(test)]
mod tests {
    use std::os::unix::process::ExitStatusExt as _;

    use super::*;

    #[tokio::test]
    async fn a_process_that_has_not_written_its_pid_yet_is_stopped_and_awaited() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("hanode.pid");
        let file = std::fs::File::create(&path).unwrap();
        let lock = Flock::lock(file, FlockArg::LockExclusiveNonblock).unwrap();
        let outcome = interrupt_and_wait(&path, Duration::ZERO).await;
        assert!(matches!(outcome, Err(Error::Lock { .. })), "{outcome:?}");

        let mut command = tokio::process::Command::new("sleep");
        // SAFETY: one system call. A shell ignores SIGINT in background jobs, and children inherit
        // that.
        unsafe {
            command.pre_exec(|| {
                libc::signal(libc::SIGINT, libc::SIG_DFL);
                Ok(())
            })
        };
        let mut child = command.arg("600").kill_on_drop(true).spawn().unwrap();
        let holder = async {
            std::fs::write(&path, child.id().unwrap().to_string()).unwrap();
            let status = child.wait().await.unwrap();
            drop(lock);
            status
        };
        let stop = async { interrupt_and_wait(&path, Duration::from_secs(60)).await.unwrap() };
        // The first poll of `stop` finds the file empty.
        let ((), status) = tokio::join!(stop, holder);
        assert_eq!(status.signal(), Some(libc::SIGINT));
    }
}
