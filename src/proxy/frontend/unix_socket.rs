//! The Unix socket of a port, under the name that PostgreSQL clients expect.
//!
//! A new proxy process renames its socket over that of its predecessor, so the name always leads to
//! a listener. No process removes the file at exit, because it may be a successor's by then.

use std::io;
use std::os::unix::fs::FileTypeExt as _;
use std::os::unix::net::UnixListener;
use std::path::{Path, PathBuf};

use nix::fcntl::AT_FDCWD;
use nix::sys::socket::{SockType, getsockopt, sockopt};
use nix::sys::stat::{FchmodatFlags, Mode, fchmodat};
use quorate_host::fs;

/// A listening socket under a temporary name.
pub(super) struct UnpublishedSocket {
    temporary: PathBuf,
    path: PathBuf,
}

impl UnpublishedSocket {
    /// With `shared`, the port's socket may be in use by another proxy process.
    pub(super) fn bind(dir: &Path, port: u16, shared: bool) -> io::Result<(Self, UnixListener)> {
        if !fs::exists(dir)? {
            fs::create_dir_all(dir)?;
            fs::set_dir_access(dir, 0o755, None)?;
        }
        // No longer than the final name, whose length the configuration limits.
        let name = format!(".{:x}.{port}", std::process::id());
        let socket =
            Self { temporary: dir.join(&name), path: dir.join(format!(".s.PGSQL.{port}")) };
        // PostgreSQL has a lock file, and may run as the proxy's user.
        let shared = shared && !fs::exists(dir.join(format!(".s.PGSQL.{port}.lock")))?;
        if !may_replace(&socket.path, shared)? {
            return Err(io::ErrorKind::AddrInUse.into());
        }
        let _ = fs::remove_file(&socket.temporary);
        let listener = fs::with_resolved(dir, |dir| UnixListener::bind(dir.join(&name)))?;
        listener.set_nonblocking(true)?;
        open_to_all(&socket.temporary)?;
        Ok((socket, listener))
    }

    /// Directs new clients to this socket.
    pub(super) fn publish(self) -> io::Result<()> {
        fs::rename(&self.temporary, &self.path)
    }
}

impl Drop for UnpublishedSocket {
    fn drop(&mut self) {
        let _ = fs::remove_file(&self.temporary);
    }
}

/// Leaves access control to the directory, as PostgreSQL does. The directory's owner may have put
/// another file in the socket's place.
fn open_to_all(path: &Path) -> io::Result<()> {
    let file = fs::OpenOptions::new()
        .read(true)
        .custom_flags(libc::O_PATH | libc::O_NOFOLLOW)
        .open(path)?;
    if !file.metadata()?.file_type().is_socket() {
        return Err(io::ErrorKind::AddrInUse.into());
    }
    let mode = Mode::from_bits_truncate(0o777);
    Ok(fchmodat(AT_FDCWD, &fs::name_of(&file), mode, FchmodatFlags::FollowSymlink)?)
}

fn may_replace(path: &Path, shared: bool) -> io::Result<bool> {
    match fs::symlink_metadata(path) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(true),
        Err(error) => return Err(error),
        Ok(found) if !found.file_type().is_socket() => return Ok(false),
        Ok(_) => {}
    }
    match fs::connect(path, SockType::Stream) {
        Ok(peer) => Ok(shared
            && getsockopt(&peer, sockopt::PeerCredentials)?.uid()
                == nix::unistd::geteuid().as_raw()),
        Err(error) if error.kind() == io::ErrorKind::ConnectionRefused => Ok(true),
        // The predecessor hangs, and its backlog is full.
        Err(error) if error.kind() == io::ErrorKind::WouldBlock => Ok(shared),
        Err(error) => Err(error),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_dead_socket_or_that_of_a_predecessor_is_replaced() {
        let dir = tempfile::tempdir().unwrap();
        let listen = |port, shared| {
            let (socket, listener) = UnpublishedSocket::bind(dir.path(), port, shared)?;
            socket.publish().map(|()| listener)
        };
        let _first = listen(1, false).unwrap();
        assert!(listen(1, false).is_err());
        let second = listen(1, true).unwrap();
        fs::write(dir.path().join(".s.PGSQL.1.lock"), "").unwrap();
        assert!(listen(1, true).is_err());
        drop(second);
        assert!(listen(1, false).is_ok());
        fs::write(dir.path().join(".s.PGSQL.2"), "not a socket").unwrap();
        assert!(listen(2, true).is_err());
    }
}
