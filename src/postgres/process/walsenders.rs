//! Terminates the walsenders of a server that is shutting down, and so runs no SQL.

use std::io;

use super::{signals, titles};

/// Sends SIGTERM to every walsender of `postmaster`, and returns how many there are. Reading a process
/// title can block.
///
/// # Errors
/// The postmaster's children cannot be listed or signaled.
pub fn terminate_all(postmaster: i32) -> io::Result<usize> {
    let mut count = 0;
    for walsender in titles::children(postmaster, "walsender")? {
        count += usize::from(signals::terminate(walsender)?);
    }
    Ok(count)
}
