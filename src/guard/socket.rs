//! Helpers for `SOCK_SEQPACKET` Unix sockets, including descriptor passing.

use std::io::{self, IoSlice, IoSliceMut};
use std::os::fd::{AsRawFd, BorrowedFd, FromRawFd, OwnedFd, RawFd};
use std::path::Path;

use nix::cmsg_space;
use nix::sys::socket::{
    self, AddressFamily, Backlog, ControlMessage, ControlMessageOwned, MsgFlags, SockFlag,
    SockType, UnixAddr,
};

const FLAGS: SockFlag = SockFlag::SOCK_CLOEXEC.union(SockFlag::SOCK_NONBLOCK);

/// Length of the listen queue.
const BACKLOG: i32 = 8;

fn new_socket() -> io::Result<OwnedFd> {
    Ok(socket::socket(AddressFamily::Unix, SockType::SeqPacket, FLAGS, None)?)
}

/// Listens at `path`, which must not exist. The file mode comes from the umask.
pub fn listen(path: &Path) -> io::Result<OwnedFd> {
    let fd = new_socket()?;
    socket::bind(fd.as_raw_fd(), &UnixAddr::new(path)?)?;
    socket::listen(&fd, Backlog::new(BACKLOG)?)?;
    Ok(fd)
}

pub fn accept(listener: BorrowedFd<'_>) -> io::Result<OwnedFd> {
    let fd = socket::accept4(listener.as_raw_fd(), FLAGS)?;
    // SAFETY: the kernel just created this descriptor, and nothing else owns it.
    Ok(unsafe { OwnedFd::from_raw_fd(fd) })
}

/// Connects to the socket at `path` without blocking.
pub fn connect(path: &Path) -> io::Result<OwnedFd> {
    quorate_host::fs::connect(path, SockType::SeqPacket)
}

/// Creates a connected socket pair.
pub fn pair() -> io::Result<(OwnedFd, OwnedFd)> {
    // The pair is blocking because the init waits on its end. The guard passes MSG_DONTWAIT on each
    // call.
    let flags = SockFlag::SOCK_CLOEXEC;
    Ok(socket::socketpair(AddressFamily::Unix, SockType::SeqPacket, None, flags)?)
}

/// Returns the user ID of the peer.
pub fn peer_uid(fd: &OwnedFd) -> io::Result<u32> {
    Ok(socket::getsockopt(fd, socket::sockopt::PeerCredentials)?.uid())
}

/// Sends one packet, optionally with a descriptor. Fails with `WouldBlock` instead of blocking.
pub fn send(fd: BorrowedFd<'_>, packet: &[u8], pass: Option<BorrowedFd<'_>>) -> io::Result<()> {
    let flags = MsgFlags::MSG_DONTWAIT | MsgFlags::MSG_NOSIGNAL;
    let sent = match pass {
        // The common case allocates nothing.
        None => socket::send(fd.as_raw_fd(), packet, flags)?,
        Some(pass) => {
            let fds = [pass.as_raw_fd()];
            let rights = [ControlMessage::ScmRights(&fds)];
            let iov = [IoSlice::new(packet)];
            socket::sendmsg::<()>(fd.as_raw_fd(), &iov, &rights, flags, None)?
        }
    };
    if sent == packet.len() { Ok(()) } else { Err(io::ErrorKind::WriteZero.into()) }
}

/// Receives one packet into `buf` without blocking, and discards any passed descriptors. Returns
/// the packet's full length, which exceeds `buf` if it was truncated. Zero means that the
/// connection closed.
pub fn recv(fd: BorrowedFd<'_>, buf: &mut [u8]) -> io::Result<usize> {
    let flags = MsgFlags::MSG_DONTWAIT | MsgFlags::MSG_TRUNC;
    Ok(socket::recv(fd.as_raw_fd(), buf, flags)?)
}

/// Receives one packet into `buf` without blocking, along with any passed descriptor. Returns the
/// length, capped at the size of `buf`. Zero means that the connection closed.
pub fn recv_with_fd(fd: BorrowedFd<'_>, buf: &mut [u8]) -> io::Result<(usize, Option<OwnedFd>)> {
    let mut control = cmsg_space!([RawFd; 1]);
    let mut iov = [IoSliceMut::new(buf)];
    let flags = MsgFlags::MSG_DONTWAIT | MsgFlags::MSG_CMSG_CLOEXEC;
    let message = socket::recvmsg::<()>(fd.as_raw_fd(), &mut iov, Some(&mut control), flags)?;
    let mut passed = None;
    for control in message.cmsgs()? {
        if let ControlMessageOwned::ScmRights(fds) = control {
            for fd in fds {
                // SAFETY: the kernel just created this descriptor, and nothing else owns it. Any
                // earlier one is closed by the assignment.
                passed = Some(unsafe { OwnedFd::from_raw_fd(fd) });
            }
        }
    }
    Ok((message.bytes, passed))
}
