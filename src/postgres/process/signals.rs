//! Signals the postmaster and its children, which can exit at any time.

use std::io;

use nix::errno::Errno;
use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;

/// Sends SIGTERM to a process. Returns whether it still existed.
pub(super) fn terminate(pid: i32) -> io::Result<bool> {
    match kill(Pid::from_raw(pid), Signal::SIGTERM) {
        Ok(()) => Ok(true),
        Err(Errno::ESRCH) => Ok(false),
        Err(error) => Err(error.into()),
    }
}

/// Has the postmaster read its configuration files again.
pub fn reload(postmaster: i32) -> io::Result<()> {
    Ok(kill(Pid::from_raw(postmaster), Signal::SIGHUP)?)
}

/// Has the postmaster look for the file `promote`, as `pg_ctl promote` does.
pub fn check_promotion(postmaster: i32) -> io::Result<()> {
    Ok(kill(Pid::from_raw(postmaster), Signal::SIGUSR1)?)
}
