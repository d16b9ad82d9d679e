//! Coordination between proxy processes that have clients of the same port.
//!
//! After a reload, the old proxy keeps serving its existing clients. Their cancel requests arrive
//! at the new proxy, which now owns the port, and their writes must be visible to the clients of
//! both.
//!
//! Each proxy listens on a Unix socket named after the port. A new proxy connects to all existing
//! ones and stays connected. Older versions take any other message on that connection for its end,
//! so limits and pauses are shared over a second socket.

use std::collections::BTreeSet;
use std::io;
use std::net::SocketAddr;
use std::os::fd::{AsFd, OwnedFd};
use std::os::unix::net::UnixStream as StdStream;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use futures_util::future::join_all;
use nix::sys::socket::{getsockopt, sockopt};
use nix::unistd::geteuid;
use quorate_types::lock::MutexExt;
use socket2::{Domain, SockAddr, Socket, Type};
use tokio::io::AsyncReadExt as _;
use tokio::net::{UnixListener, UnixStream};
use tokio::sync::watch;
use tokio::time::{sleep, timeout};

use crate::frontend::startup::{CancelKey, StartupPacket};
use crate::message_stream::MessageStream;
use crate::processes::ProcessGroup;
use crate::session::{ProxyPort, RETRY_BACKOFF};

/// Timeout for forwarding a cancel request, including the cancellation itself.
const CANCEL_TIMEOUT: Duration = Duration::from_secs(4);
/// Maximum number of proxies per port. Each reload leaves one behind for as long as it has clients.
const PROXIES_MAX: usize = 256;
/// Name suffixes of the two sockets of a process.
const CANCEL_SOCKET: &str = "";
const STATE_SOCKET: &str = "-state";
/// Reply of the process that has the session of a cancel request. Older versions send none.
const SESSION_FOUND: u8 = 1;

/// Tracks whether other proxies serve clients of a cluster's ports.
#[derive(Debug, Default)]
pub(crate) struct Siblings {
    connected: AtomicUsize,
    disconnected: AtomicUsize,
    predecessors: Mutex<BTreeSet<i32>>,
}

impl Siblings {
    /// Returns the PIDs of the running processes that had one of the ports before this one.
    pub(crate) fn predecessors(&self) -> Vec<i32> {
        // A process in another PID namespace has the ID 0.
        self.predecessors.lock_unpoisoned().iter().copied().filter(|pid| *pid > 0).collect()
    }

    /// Returns how many other proxy processes on the same port have exited, or `None` while one is
    /// still connected.
    pub(crate) fn departed_count(&self) -> Option<usize> {
        let left = self.disconnected.load(Ordering::SeqCst);
        (self.connected.load(Ordering::SeqCst) == left).then_some(left)
    }
}

/// Creates a socket and its address. The address is in the abstract namespace, so it disappears
/// with the process.
fn abstract_socket(address: SocketAddr, number: usize, kind: &str) -> Option<(Socket, SockAddr)> {
    let socket = Socket::new(Domain::UNIX, Type::STREAM.nonblocking(), None).ok()?;
    Some((socket, SockAddr::unix(format!("\0quorate-proxy-{address}-{number}{kind}")).ok()?))
}

fn connect(address: SocketAddr, number: usize, kind: &str) -> Option<StdStream> {
    let (socket, name) = abstract_socket(address, number, kind)?;
    socket.connect(&name).ok().map(|()| OwnedFd::from(socket).into())
}

fn listen(address: SocketAddr, number: usize, kind: &str) -> Option<OwnedFd> {
    let (socket, name) = abstract_socket(address, number, kind)?;
    socket.bind(&name).and_then(|()| socket.listen(128)).ok().map(|()| socket.into())
}

/// Connects to every process of a port. Yields the number of each in its socket names.
fn connect_all(address: SocketAddr) -> impl Iterator<Item = (usize, StdStream)> {
    (0..PROXIES_MAX).filter_map(move |n| Some((n, connect(address, n, CANCEL_SOCKET)?)))
}

/// Checks whether a proxy process serves this port.
pub(crate) fn has_proxy(address: SocketAddr) -> bool {
    connect_all(address).next().is_some()
}

/// Returns the peer's PID if it runs as the same OS user. Any process can use an abstract socket
/// name, and other users must neither get cancel keys nor pause a database.
fn trusted_peer(stream: &impl AsFd) -> Option<i32> {
    let peer = getsockopt(stream, sockopt::PeerCredentials).ok()?;
    (peer.uid() == geteuid().as_raw()).then(|| peer.pid())
}

/// Connects to the other proxy processes that serve this port, and listens for new ones. The
/// returned future serves them for as long as this proxy runs. `joined` has the processes that were
/// found through other ports.
pub(crate) fn join(
    port: Arc<ProxyPort>,
    group: Arc<ProcessGroup>,
    joined: &mut BTreeSet<(i32, usize)>,
    report_due: watch::Sender<()>,
) -> io::Result<impl Future<Output = ()> + use<>> {
    let (address, siblings) = (port.address, &port.cluster.siblings);
    let (mut existing, mut sharing) = (Vec::new(), Vec::new());
    for (number, stream) in connect_all(address) {
        let Some(pid) = trusted_peer(&stream) else { continue };
        siblings.connected.fetch_add(1, Ordering::SeqCst);
        siblings.predecessors.lock_unpoisoned().insert(pid);
        existing.push((pid, stream));
        if joined.insert((pid, number))
            && let Some(stream) = connect(address, number, STATE_SOCKET)
            && trusted_peer(&stream).is_some()
        {
            sharing.push((group.inherit(&stream)?, stream));
        }
    }
    let listen_both =
        |n| Some((listen(address, n, STATE_SOCKET)?, listen(address, n, CANCEL_SOCKET)?));
    let full = || {
        io::Error::other(format!(
            "{PROXIES_MAX} earlier proxy processes still have clients: run `hactl proxy retire`"
        ))
    };
    let (states, cancels) = (0..PROXIES_MAX).find_map(listen_both).ok_or_else(full)?;
    Ok(async move {
        for (pid, stream) in existing {
            let (port, report_due) = (port.clone(), report_due.clone());
            tokio::spawn(async move {
                serve_sibling(UnixStream::from_std(stream), port.clone()).await;
                port.cluster.siblings.predecessors.lock_unpoisoned().remove(&pid);
                report_due.send_replace(());
            });
        }
        for (unread, stream) in sharing {
            if let Ok(stream) = UnixStream::from_std(stream) {
                tokio::spawn(group.clone().exchange(stream, unread));
            }
        }
        let cancels = accept_all(cancels, |stream| {
            port.cluster.siblings.connected.fetch_add(1, Ordering::SeqCst);
            tokio::spawn(serve_sibling(Ok(stream), port.clone()));
        });
        let states = accept_all(states, |stream| {
            tokio::spawn(group.clone().exchange(stream, Vec::new()));
        });
        tokio::join!(cancels, states);
    })
}

async fn accept_all(listener: OwnedFd, serve: impl Fn(UnixStream)) {
    let Ok(listener) = UnixListener::from_std(listener.into()) else { return };
    loop {
        match listener.accept().await {
            Ok((stream, _)) if trusted_peer(&stream).is_some() => serve(stream),
            Ok(_) => {}
            Err(_) => sleep(RETRY_BACKOFF).await,
        }
    }
}

/// Serves one sibling connection, which either carries a cancel request or stays idle until the
/// sibling exits.
async fn serve_sibling(stream: io::Result<UnixStream>, port: Arc<ProxyPort>) {
    if let Ok(mut sibling) = stream.map(MessageStream::from_stream)
        && let Ok(Ok(StartupPacket::Cancel(key))) = sibling.read_startup_packet().await
        && port.sessions.cancel(&key).await
    {
        let _ = sibling.send(&[SESSION_FOUND]).await;
    }
    port.cluster.siblings.disconnected.fetch_add(1, Ordering::SeqCst);
}

/// Forwards a cancel request to the siblings, one of which may have issued `key`. Returns whether
/// one is known to have handled it.
pub(crate) async fn cancel(port: &ProxyPort, key: &CancelKey) -> bool {
    if port.cluster.siblings.departed_count().is_some() {
        return false;
    }
    let forward = async |(_, stream): (usize, StdStream)| {
        trusted_peer(&stream)?;
        let mut sibling = MessageStream::from_stream(UnixStream::from_std(stream).ok()?);
        sibling.send(&key.cancel_request()).await.ok()?;
        // The sibling closes the connection when it is done.
        timeout(CANCEL_TIMEOUT, sibling.stream.read_u8()).await.ok()?.ok()
    };
    join_all(connect_all(port.address).map(forward)).await.contains(&Some(SESSION_FOUND))
}
