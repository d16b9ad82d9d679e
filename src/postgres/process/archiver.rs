//! Wakes the archiver of PostgreSQL 13, which does not look for new files after a reload.

use std::io;

use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;

use super::titles;

/// The first major version in which a reload is enough.
pub const WAKES_AT_RELOAD_MAJOR: u32 = 14;

/// Sends SIGUSR1 to the archiver of `postmaster`, if any. Reading a process title can block.
pub fn wake(postmaster: i32) -> io::Result<()> {
    for child in titles::children(postmaster, "archiver")? {
        kill(Pid::from_raw(child), Signal::SIGUSR1)?;
    }
    Ok(())
}
