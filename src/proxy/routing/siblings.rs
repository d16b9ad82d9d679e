//! Coordination between proxy processes that have clients of the same port.
//!
//! After a reload, the old proxy keeps serving its existing clients. Their cancel requests arrive
//! at the new proxy, which now owns the port, and their writes must be visible to the clients of
//! both.
//!
//! Each proxy listens on a Unix socket named after the port. A new proxy connects to all existing
//! ones and stays connected.

use std::io;
use std::net::SocketAddr;
use std::os::fd::OwnedFd;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use futures_util::future::join_all;
use socket2::{Domain, SockAddr, Socket, Type};
use tokio::io::AsyncReadExt as _;
use tokio::net::{UnixListener, UnixStream};
use tokio::time::{sleep, timeout};

use crate::frontend::startup::{CancelKey, StartupPacket};
use crate::message_stream::MessageStream;
use crate::session::{ProxyPort, RETRY_BACKOFF};

/// Timeout for forwarding a cancel request, including the cancellation itself.
const CANCEL_TIMEOUT: Duration = Duration::from_secs(4);
/// Maximum number of proxies per port. Each reload leaves one behind for as long as it has clients.
const PROXIES_MAX: usize = 256;

/// Tracks whether other proxies serve clients of a cluster's ports.
#[derive(Debug, Default)]
pub(crate) struct Siblings {
    connected: AtomicUsize,
    disconnected: AtomicUsize,
}

impl Siblings {
    /// Returns how many other proxy processes on the same port have exited, or `None` while one is
    /// still connected.
    pub(crate) fn departed_count(&self) -> Option<usize> {
        let left = self.disconnected.load(Ordering::SeqCst);
        (self.connected.load(Ordering::SeqCst) == left).then_some(left)
    }
}

/// Creates a socket and its address. The address is in the abstract namespace, so it disappears
/// with the process.
fn abstract_socket(address: SocketAddr, number: usize) -> io::Result<(Socket, SockAddr)> {
    let socket = Socket::new(Domain::UNIX, Type::STREAM.nonblocking(), None)?;
    Ok((socket, SockAddr::unix(format!("\0quorate-proxy-{address}-{number}"))?))
}

/// Connects to every proxy of a port.
fn connect(address: SocketAddr) -> Vec<OwnedFd> {
    let connect = |number| {
        let (socket, name) = abstract_socket(address, number).ok()?;
        socket.connect(&name).ok().map(|()| socket.into())
    };
    (0..PROXIES_MAX).filter_map(connect).collect()
}

/// Accepts a connection only if the peer runs as the same OS user. Any process can use an abstract
/// socket name, and cancel keys must not reach other users.
fn require_same_user(stream: io::Result<UnixStream>) -> Option<MessageStream<UnixStream>> {
    let (stream, (own, _other)) = (stream.ok()?, UnixStream::pair().ok()?);
    (stream.peer_cred().ok()?.uid() == own.peer_cred().ok()?.uid())
        .then(|| MessageStream::from_stream(stream))
}

/// Connects to the other proxy processes that serve this port, and listens for new ones. The
/// returned future serves them for as long as this proxy runs.
pub(crate) fn join(port: Arc<ProxyPort>) -> io::Result<impl Future<Output = ()>> {
    let existing = connect(port.address);
    port.cluster.siblings.connected.fetch_add(existing.len(), Ordering::SeqCst);
    let listen = |number| {
        let (socket, name) = abstract_socket(port.address, number).ok()?;
        socket.bind(&name).and_then(|()| socket.listen(128)).ok().map(|()| OwnedFd::from(socket))
    };
    let full = || {
        io::Error::other(format!(
            "{PROXIES_MAX} earlier proxy processes still have clients: stop some of them"
        ))
    };
    let listener = (0..PROXIES_MAX).find_map(listen).ok_or_else(full)?;
    Ok(async move {
        for stream in existing {
            tokio::spawn(serve_sibling(UnixStream::from_std(stream.into()), port.clone()));
        }
        let Ok(listener) = UnixListener::from_std(listener.into()) else { return };
        loop {
            match listener.accept().await {
                Ok((stream, _)) => {
                    port.cluster.siblings.connected.fetch_add(1, Ordering::SeqCst);
                    tokio::spawn(serve_sibling(Ok(stream), port.clone()));
                }
                Err(_) => sleep(RETRY_BACKOFF).await,
            }
        }
    })
}

/// Serves one sibling connection, which either carries a cancel request or stays idle until the
/// sibling exits.
async fn serve_sibling(stream: io::Result<UnixStream>, port: Arc<ProxyPort>) {
    if let Some(mut sibling) = require_same_user(stream)
        && let Ok(Ok(StartupPacket::Cancel(key))) = sibling.read_startup_packet().await
    {
        port.sessions.cancel(&key).await;
    }
    port.cluster.siblings.disconnected.fetch_add(1, Ordering::SeqCst);
}

/// Forwards a cancel request to the siblings, one of which may have issued `key`. Returns once that
/// has completed or failed.
pub(crate) async fn cancel(port: &ProxyPort, key: &CancelKey) {
    let forward = async |stream: OwnedFd| {
        let mut sibling = require_same_user(UnixStream::from_std(stream.into()))?;
        sibling.send(&key.cancel_request()).await.ok()?;
        // The sibling closes the connection when it is done.
        sibling.stream.read_u8().await.ok()
    };
    if port.cluster.siblings.departed_count().is_none() {
        let _ =
            timeout(CANCEL_TIMEOUT, join_all(connect(port.address).into_iter().map(forward))).await;
    }
}
