//! Accepts TLS connections and, where allowed, plaintext connections on the same port.

use std::future::poll_fn;
use std::io;
use std::net::SocketAddr;
use std::pin::{Pin, pin};
use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::Duration;

use futures_util::Stream;
use rustls::server::Acceptor;
use tokio::net::{TcpListener, TcpStream, UnixListener};
use tokio::sync::{Semaphore, mpsc};
use tokio_rustls::LazyConfigAcceptor;
use tracing::debug;

use crate::NodeIdentity;
use crate::connection::PeerConnection;
use crate::peer::PeerTransport;

/// Timeout for the TLS handshake of an incoming connection.
pub(super) const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(5);
/// Maximum number of connections in their handshake. Further ones wait in the kernel's backlog, and
/// established connections are unaffected.
const PENDING_HANDSHAKES_MAX: usize = 1024;
/// Maximum number of TLS handshakes that are polled at a time.
const ACTIVE_HANDSHAKES_MAX: usize = 8;
/// Delay after a failed accept, for example when file descriptors have run out.
const ACCEPT_BACKOFF: Duration = Duration::from_millis(50);
/// First byte of a TLS connection. Plaintext HTTP/2 starts with `P`.
const TLS_HANDSHAKE_BYTE: u8 = 0x16;

/// A stream of connections that have completed their handshake, so that a slow handshake delays no
/// other. Dropping it stops the listener.
pub(super) struct IncomingConnections {
    ready: mpsc::Receiver<PeerConnection>,
    task: tokio::task::JoinHandle<()>,
}

impl IncomingConnections {
    /// Accepts gRPC connections from `listener`. If the node has no certificates, all are treated
    /// as plaintext.
    pub(super) fn new(listener: TcpListener, identity: NodeIdentity) -> Self {
        let (sender, ready) = mpsc::channel(16);
        Self { ready, task: tokio::spawn(accept_loop(listener, identity, None, sender)) }
    }

    /// Accepts connections for a protocol other than gRPC. `protocol` is its ALPN name.
    pub(super) fn with_alpn(
        listener: TcpListener,
        identity: NodeIdentity,
        protocol: &'static str,
    ) -> Self {
        let (sender, ready) = mpsc::channel(16);
        Self { ready, task: tokio::spawn(accept_loop(listener, identity, Some(protocol), sender)) }
    }

    /// Accepts connections from the local Unix socket.
    pub(super) fn from_unix_listener(listener: UnixListener) -> Self {
        let (sender, ready) = mpsc::channel(16);
        let task = async move {
            loop {
                let accepted = listener.accept().await.and_then(|(stream, _)| {
                    let user = stream.peer_cred()?.uid();
                    Ok(PeerConnection::new(stream, None, PeerTransport::Socket { user }))
                });
                if let Some(connection) = ok_or_backoff(accepted).await {
                    drop(sender.send(connection).await);
                }
            }
        };
        Self { ready, task: tokio::spawn(task) }
    }
}

impl Drop for IncomingConnections {
    fn drop(&mut self) {
        self.task.abort();
    }
}

impl Stream for IncomingConnections {
    type Item = io::Result<PeerConnection>;

    fn poll_next(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<Self::Item>> {
        self.ready.poll_recv(cx).map(|connection| connection.map(Ok))
    }
}

/// Unwraps the result of a socket `accept`. On failure, backs off briefly and returns `None`.
async fn ok_or_backoff<T>(accepted: io::Result<T>) -> Option<T> {
    match accepted {
        Ok(accepted) => Some(accepted),
        Err(error) => {
            debug!(%error, "could not accept a connection");
            tokio::time::sleep(ACCEPT_BACKOFF).await;
            None
        }
    }
}

async fn accept_loop(
    listener: TcpListener,
    identity: NodeIdentity,
    protocol: Option<&'static str>,
    sender: mpsc::Sender<PeerConnection>,
) {
    let pending = Arc::new(Semaphore::new(PENDING_HANDSHAKES_MAX));
    let throttle = Arc::new(Semaphore::new(ACTIVE_HANDSHAKES_MAX));
    while let Ok(permit) = pending.clone().acquire_owned().await {
        let Some((stream, address)) = ok_or_backoff(listener.accept().await).await else {
            continue;
        };
        let (identity, sender, throttle) = (identity.clone(), sender.clone(), throttle.clone());
        tokio::spawn(async move {
            let attempt = throttled(&throttle, handshake(stream, address, &identity, protocol));
            match tokio::time::timeout(HANDSHAKE_TIMEOUT, attempt).await {
                // The receiver is gone once the server shuts down.
                Ok(Ok(connection)) => drop(sender.send(connection).await),
                Ok(Err(error)) => debug!(%address, %error, "handshake failed"),
                Err(_) => debug!(%address, "handshake timed out"),
            }
            drop(permit);
        });
    }
}

/// Runs `work` at low priority: each poll takes a permit and first yields to all other ready tasks.
/// Otherwise a thousand simultaneous handshakes would delay every lease renewal by half a second.
async fn throttled<T>(turn: &Semaphore, work: impl Future<Output = T>) -> T {
    let mut work = pin!(work);
    loop {
        let mut turn = Some(turn.acquire().await);
        tokio::task::yield_now().await;
        let step = poll_fn(|cx| match turn.take() {
            Some(_turn) => work.as_mut().poll(cx).map(Some),
            // The work was woken, so queue for another permit.
            None => Poll::Ready(None),
        });
        if let Some(done) = step.await {
            return done;
        }
    }
}

async fn handshake(
    stream: TcpStream,
    address: SocketAddr,
    identity: &NodeIdentity,
    protocol: Option<&'static str>,
) -> io::Result<PeerConnection> {
    stream.set_nodelay(true)?;
    let mut first = [0];
    match identity.certificates() {
        Some(keys) if stream.peek(&mut first).await? == 1 && first[0] == TLS_HANDSHAKE_BYTE => {
            let start = LazyConfigAcceptor::new(Acceptor::default(), stream).await?;
            let is_http = protocol.is_some();
            let mut server =
                identity.server_config_for(&keys, start.client_hello().server_name(), is_http);
            if let Some(protocol) = protocol {
                Arc::make_mut(&mut server).alpn_protocols = vec![protocol.into()];
            }
            let stream = start.into_stream(server).await?;
            let node = identity.record_peer(&keys, stream.get_ref().1.peer_certificates());
            Ok(PeerConnection::new(stream, Some(address), PeerTransport::Encrypted { node }))
        }
        _ => Ok(PeerConnection::new(stream, Some(address), PeerTransport::Plain)),
    }
}
