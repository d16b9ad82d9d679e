//! Terminates the walsenders of a server that is shutting down, and so runs no SQL.

use std::io;

use nix::errno::Errno;
use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;

use super::titles;

/// Sends SIGTERM to every walsender of `postmaster`, and returns how many there are. Reading a process
/// title can block.
///
/// # Errors
/// The postmaster's children cannot be listed or signaled.
pub fn terminate_all(postmaster: i32) -> io::Result<usize> {
    let mut count = 0;
    for walsender in titles::children(postmaster, "walsender")? {
        match kill(Pid::from_raw(walsender), Signal::SIGTERM) {
            Ok(()) => count += 1,
            Err(Errno::ESRCH) => {}
            Err(error) => return Err(error.into()),
        }
    }
    Ok(count)
}
