//! Verifies that all PostgreSQL processes started by a previous guard have exited.

use std::io;
use std::os::fd::{AsFd, OwnedFd};
use std::path::{Path, PathBuf};
use std::time::Duration;

use nix::fcntl::{Flock, FlockArg};
use quorate_host::clock::{boot_id, boot_now};
use quorate_host::fs;
use quorate_types::BootTime;

use crate::record::GuardRecord;
use crate::status::FencingKind;
use crate::{LOCK_FILE, RECORD_FILE, sys};

/// The outcome of checking that the PostgreSQL process tree of a previous guard has exited. The
/// guard itself may still be alive.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum TreeExitProof {
    /// PostgreSQL was never started in this run directory, and no guard that could start it is
    /// alive. This relies on the directory's files: it does not prove that the directory was not
    /// wiped.
    NeverRan,
    /// The PostgreSQL process tree was started, and all its processes have exited.
    Empty,
    /// Every recorded process has exited, but other PostgreSQL processes may remain. Either fencing
    /// was best-effort, or the guard's record comes from another PID namespace (a stopped
    /// container), so only its lock file could be checked. This is enough for a restart on this
    /// node, where PostgreSQL's own interlock prevents a second postmaster. It is never enough to
    /// report that PostgreSQL is proven to have stopped.
    Assumed,
}

/// The reason why a guard's PostgreSQL process tree is not proven to have exited. The tree must
/// then be treated as alive.
#[derive(Debug, thiserror::Error)]
pub enum ProofError {
    /// PostgreSQL cannot be considered stopped, because its previous guard is alive and could still
    /// start it.
    #[error("a guard is still running (PID {pid})")]
    GuardAlive { pid: i32 },
    /// Some PostgreSQL processes of the previous guard were still running when the wait timed out.
    #[error("PostgreSQL processes are still running under the guard's init process (PID {pid})")]
    TreeAlive {
        /// PID of the init process, the postmaster's parent.
        pid: i32,
    },
    #[error("a guard in another PID namespace holds {}", path.display())]
    Locked { path: PathBuf },
    /// The guard's record file (`guard.json`) or a process could not be inspected.
    #[error("{}: {source}", path.display())]
    Io { path: PathBuf, source: io::Error },
}

/// Finds the PostgreSQL processes of a previous guard in `run_dir` and waits up to `wait` for them
/// to exit. With `kill`, the guard and the postmaster's parent process are killed first, each
/// identified by boot ID, PID and start time. Blocks the thread.
pub fn prove(run_dir: &Path, kill: bool, wait: Duration) -> Result<TreeExitProof, ProofError> {
    prove_unless_locked(run_dir, kill, wait, is_locked)
}

/// Checks that the PostgreSQL processes of a previous guard have exited, for a new guard that
/// already holds the run directory's lock. Unlike `prove`, it neither waits nor kills.
pub fn prove_holding_lock(run_dir: &Path) -> Result<TreeExitProof, ProofError> {
    prove_unless_locked(run_dir, false, Duration::ZERO, |_| Ok(false))
}

fn prove_unless_locked(
    run_dir: &Path,
    kill: bool,
    wait: Duration,
    is_locked: impl FnOnce(&Path) -> io::Result<bool>,
) -> Result<TreeExitProof, ProofError> {
    let deadline = boot_now().plus(wait);
    let io_error = |name: &str| {
        let path = run_dir.join(name);
        move |source| ProofError::Io { path, source }
    };
    let read = || GuardRecord::read(run_dir).map_err(io_error(RECORD_FILE));
    let Some(mut record) = read()? else { return Ok(TreeExitProof::NeverRan) };

    if record.boot_id != boot_id().map_err(io_error(RECORD_FILE))? {
        return Ok(if record.init_pid.is_some() {
            TreeExitProof::Empty
        } else {
            TreeExitProof::NeverRan
        });
    }
    if record.pid_namespace != sys::pid_namespace().map_err(io_error(RECORD_FILE))? {
        let path = run_dir.join(LOCK_FILE);
        return match is_locked(&path) {
            Ok(false) if record.init_pid.is_some() => Ok(TreeExitProof::Assumed),
            Ok(false) => Ok(TreeExitProof::NeverRan),
            Ok(true) => Err(ProofError::Locked { path }),
            Err(source) => Err(ProofError::Io { path, source }),
        };
    }

    let proc = || io_error("/proc");
    let guard = open_process(record.guard_pid, record.guard_starttime).map_err(proc())?;
    if let Some(guard) = &guard
        && (kill || record.init_pid.is_none())
    {
        // A guard that has not started a tree could do so at any time, so the guard itself must
        // exit.
        if !wait_for_exit(guard, kill, deadline) {
            return Err(ProofError::GuardAlive { pid: record.guard_pid });
        }
        // The guard may have started its tree after the record was read.
        record = match read()? {
            Some(again) if again.guard_id == record.guard_id => again,
            _ => return Err(ProofError::GuardAlive { pid: record.guard_pid }),
        };
    }
    let (Some(init_pid), Some(init_starttime)) = (record.init_pid, record.init_starttime) else {
        return Ok(TreeExitProof::NeverRan);
    };

    let init = open_process(init_pid, init_starttime).map_err(proc())?;
    if let Some(init) = &init
        && !wait_for_exit(init, kill, deadline)
    {
        return Err(ProofError::TreeAlive { pid: init_pid });
    }
    match record.fencing {
        Some(FencingKind::PidNamespace) => Ok(TreeExitProof::Empty),
        Some(FencingKind::BestEffort) | None => Ok(TreeExitProof::Assumed),
    }
}

/// Opens a pidfd for the process with this PID and start time. Returns `None` if there is no such
/// process.
fn open_process(pid: i32, started: u64) -> io::Result<Option<OwnedFd>> {
    let pidfd = match sys::pidfd_open(pid) {
        Ok(pidfd) => pidfd,
        // EINVAL and ENOENT: the PID now belongs to a thread, so the process has exited.
        Err(e) if matches!(sys::errno_of(&e), libc::ESRCH | libc::EINVAL | libc::ENOENT) => {
            return Ok(None);
        }
        Err(e) => return Err(e),
    };
    // Read the start time after opening the pidfd: if it matches, the pidfd refers to the right
    // process.
    let actual = sys::start_ticks(pid)?;
    Ok((actual == Some(started)).then_some(pidfd))
}

fn wait_for_exit(process: &OwnedFd, kill: bool, deadline: BootTime) -> bool {
    if kill {
        // The wait below reveals whether the kill succeeded.
        let _ = sys::pidfd_send_signal(process.as_fd(), libc::SIGKILL);
    }
    sys::wait_readable(process.as_fd(), deadline)
}

fn is_locked(path: &Path) -> io::Result<bool> {
    let file = match fs::OpenOptions::new().own_file().write(true).open(path) {
        Err(e) if e.kind() == io::ErrorKind::NotFound => return Ok(false),
        file => file?,
    };
    match Flock::lock(file, FlockArg::LockExclusiveNonblock) {
        Ok(_) => Ok(false),
        Err((_, nix::errno::Errno::EWOULDBLOCK)) => Ok(true),
        Err((_, e)) => Err(e.into()),
    }
}
