//! Carries the error with which a child process exits to its supervisor.
//!
//! The child's standard error must outlive the daemon, so it cannot be a pipe to it. Its standard
//! input is a socket instead, which reads as empty.

use std::io::{self, Read as _};
use std::net::Shutdown;
use std::os::fd::OwnedFd;
use std::os::unix::net::UnixStream;

use nix::sys::socket::{MsgFlags, send};
use quorate_domain::state::alarm::TEXT_BYTES_MAX;
use tokio::process::Command;

/// Environment variable that tells a process that its standard input leads to its supervisor.
const SUPERVISED_ENV: &str = "HANODE_SUPERVISED";

/// Sends the error with which this process is about to exit to its supervisor, if it has one.
pub fn send_exit_error(error: &str) {
    if std::env::var_os(SUPERVISED_ENV).is_some() {
        let flags = MsgFlags::MSG_DONTWAIT | MsgFlags::MSG_NOSIGNAL;
        // The daemon may have exited.
        let _ = send(nix::libc::STDIN_FILENO, error.as_bytes(), flags);
    }
}

pub(super) struct ExitErrorReceiver(UnixStream);

impl ExitErrorReceiver {
    pub(super) fn attach(command: &mut Command) -> io::Result<Self> {
        let (own, child) = UnixStream::pair()?;
        own.set_nonblocking(true)?;
        own.shutdown(Shutdown::Write)?;
        command.env(SUPERVISED_ENV, "1").stdin(OwnedFd::from(child));
        Ok(Self(own))
    }

    /// Returns the error of a child that has exited, if it sent one.
    pub(super) fn read(mut self) -> Option<String> {
        let mut buffer = [0; TEXT_BYTES_MAX];
        let count = self.0.read(&mut buffer).ok().filter(|count| *count > 0)?;
        Some(String::from_utf8_lossy(&buffer[..count]).replace(char::is_control, " "))
    }
}
