//! Taking connections: encrypted ones and, as long as they are allowed, plain ones, on one port.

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

/// How long a greeting may take.
pub(super) const GREETING: Duration = Duration::from_secs(5);
/// So many connections may be in their greeting at once; more wait in the kernel. Those that stand lose
/// nothing by it.
const GREETINGS_MAX: usize = 1024;
/// So many of them are worked on at a time.
const GREETED_AT_ONCE: usize = 8;
/// Pause after a connection could not be taken: no file descriptor was left, say.
const ACCEPT_AGAIN: Duration = Duration::from_millis(50);
/// What an encrypted connection begins with. HTTP/2 begins with a `P`.
const HANDSHAKE: u8 = 0x16;

/// The connections that come in, each once its greeting is over: nobody waits for a slow one. Ends
/// the listening where it is dropped.
pub(super) struct Incoming {
    ready: mpsc::Receiver<Connection>,
    task: tokio::task::JoinHandle<()>,
}

impl Incoming {
    /// Takes connections from `listener`. Without certificates all are taken as they are.
    pub(super) fn new(listener: TcpListener, identity: Identity) -> Self {
        let (taken, ready) = mpsc::channel(16);
        Self { ready, task: tokio::spawn(take(listener, identity, None, taken)) }
    }

    /// The same for callers that speak another protocol than gRPC, by its name in a greeting.
    pub(super) fn of_others(
        listener: TcpListener,
        identity: Identity,
        protocol: &'static str,
    ) -> Self {
        let (taken, ready) = mpsc::channel(16);
        Self { ready, task: tokio::spawn(take(listener, identity, Some(protocol), taken)) }
    }

    /// Takes connections from the socket of this machine.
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

/// What was accepted; after a failure nothing, and a pause.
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
                // Nobody takes it once the server ends.
                Ok(Ok(connection)) => drop(taken.send(connection).await),
                Ok(Err(error)) => debug!(%address, %error, "a greeting has failed"),
                Err(_) => debug!(%address, "a greeting has taken too long"),
            }
            drop(greeting);
        });
    }
}

/// Has `work` go on only when it is its turn, after everything else that is ready. A thousand greetings at once would
/// stand before every renewal for half a second.
async fn in_turn<T>(turn: &Semaphore, work: impl Future<Output = T>) -> T {
    let mut work = pin!(work);
    loop {
        let mut turn = Some(turn.acquire().await);
        tokio::task::yield_now().await;
        let step = poll_fn(|cx| match turn.take() {
            Some(_turn) => work.as_mut().poll(cx).map(Some),
            // It was woken.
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
