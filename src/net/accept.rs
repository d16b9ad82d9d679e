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

use crate::Identity;
use crate::connection::Connection;
use crate::peer::Way;

/// Timeout for a connection's handshake.
pub(super) const GREETING: Duration = Duration::from_secs(5);
/// Maximum number of connections in their handshake. Further ones wait in the kernel's backlog, and
/// established connections are unaffected.
const GREETINGS_MAX: usize = 1024;
/// Maximum number of handshakes that are polled at a time.
const GREETED_AT_ONCE: usize = 8;
/// Delay after a failed accept, for example when file descriptors have run out.
const ACCEPT_AGAIN: Duration = Duration::from_millis(50);
/// First byte of a TLS connection. Plaintext HTTP/2 starts with `P`.
const HANDSHAKE: u8 = 0x16;

/// A stream of connections that have completed their handshake, so that a slow handshake delays no
/// other. Dropping it stops the listener.
pub(super) struct Incoming {
    ready: mpsc::Receiver<Connection>,
    task: tokio::task::JoinHandle<()>,
}

impl Incoming {
    /// Accepts gRPC connections from `listener`. If the node has no certificates, all are treated
    /// as plaintext.
    pub(super) fn new(listener: TcpListener, identity: Identity) -> Self {
        let (taken, ready) = mpsc::channel(16);
        Self { ready, task: tokio::spawn(take(listener, identity, None, taken)) }
    }

    /// Accepts connections for a protocol other than gRPC. `protocol` is its ALPN name.
    pub(super) fn of_others(
        listener: TcpListener,
        identity: Identity,
        protocol: &'static str,
    ) -> Self {
        let (taken, ready) = mpsc::channel(16);
        Self { ready, task: tokio::spawn(take(listener, identity, Some(protocol), taken)) }
    }

    /// Accepts connections from the local Unix socket.
    pub(super) fn of_machine(listener: UnixListener) -> Self {
        let (taken, ready) = mpsc::channel(16);
        let task = async move {
            loop {
                let known = listener.accept().await.and_then(|(stream, _)| {
                    let user = stream.peer_cred()?.uid();
                    Ok(Connection::new(stream, None, Way::Socket { user }))
                });
                if let Some(connection) = or_pause(known).await {
                    drop(taken.send(connection).await);
                }
            }
        };
        Self { ready, task: tokio::spawn(task) }
    }
}

impl Drop for Incoming {
    fn drop(&mut self) {
        self.task.abort();
    }
}

impl Stream for Incoming {
    type Item = io::Result<Connection>;

    fn poll_next(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<Self::Item>> {
        self.ready.poll_recv(cx).map(|connection| connection.map(Ok))
    }
}

/// Returns the accepted connection. On failure, sleeps briefly and returns `None`.
async fn or_pause<T>(accepted: io::Result<T>) -> Option<T> {
    match accepted {
        Ok(accepted) => Some(accepted),
        Err(error) => {
            debug!(%error, "a connection could not be taken");
            tokio::time::sleep(ACCEPT_AGAIN).await;
            None
        }
    }
}

async fn take(
    listener: TcpListener,
    identity: Identity,
    protocol: Option<&'static str>,
    taken: mpsc::Sender<Connection>,
) {
    let greetings = Arc::new(Semaphore::new(GREETINGS_MAX));
    let turn = Arc::new(Semaphore::new(GREETED_AT_ONCE));
    while let Ok(greeting) = greetings.clone().acquire_owned().await {
        let Some((stream, address)) = or_pause(listener.accept().await).await else { continue };
        let (identity, taken, turn) = (identity.clone(), taken.clone(), turn.clone());
        tokio::spawn(async move {
            let greets = in_turn(&turn, greet(stream, address, &identity, protocol));
            match tokio::time::timeout(GREETING, greets).await {
                // The receiver is gone once the server shuts down.
                Ok(Ok(connection)) => drop(taken.send(connection).await),
                Ok(Err(error)) => debug!(%address, %error, "a greeting has failed"),
                Err(_) => debug!(%address, "a greeting has taken too long"),
            }
            drop(greeting);
        });
    }
}

/// Runs `work` at low priority: each poll takes a permit and first yields to all other ready tasks.
/// Otherwise a thousand simultaneous handshakes would delay every lease renewal by half a second.
async fn in_turn<T>(turn: &Semaphore, work: impl Future<Output = T>) -> T {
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

async fn greet(
    stream: TcpStream,
    address: SocketAddr,
    identity: &Identity,
    protocol: Option<&'static str>,
) -> io::Result<Connection> {
    stream.set_nodelay(true)?;
    let mut first = [0];
    match identity.keys() {
        Some(keys) if stream.peek(&mut first).await? == 1 && first[0] == HANDSHAKE => {
            let greeting = LazyConfigAcceptor::new(Acceptor::default(), stream).await?;
            let mut server = identity.server_for(&keys, greeting.client_hello().server_name());
            if let Some(protocol) = protocol {
                Arc::make_mut(&mut server).alpn_protocols = vec![protocol.into()];
            }
            let stream = greeting.into_stream(server).await?;
            let node = identity.meet(&keys, stream.get_ref().1.peer_certificates());
            Ok(Connection::new(stream, Some(address), Way::Encrypted { node }))
        }
        _ => Ok(Connection::new(stream, Some(address), Way::Plain)),
    }
}
