//! Connects to a node over TLS, and falls back to plaintext if the peer has no TLS and the policy
//! allows it.

use std::future::Future;
use std::io;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};

use hyper_util::rt::TokioIo;
use nix::sys::socket::{setsockopt, sockopt};
use quorate_host::resolver;
use rustls::ClientConfig;
use rustls::pki_types::ServerName;
use tokio::net::TcpStream;
use tokio::task::JoinSet;
use tokio::time::timeout;
use tokio_rustls::TlsConnector;
use tonic::codegen::Service;
use tonic::codegen::http::Uri;

use crate::connection::Connection;
use crate::keys::{ANY_NODE, stranger};
use crate::{Caller, DialOptions, Identity, Stranger, Way};

/// The TLS connector for gRPC channels to nodes.
pub(super) struct Connector {
    who: Who,
    options: DialOptions,
}

/// The identity of the connecting side.
#[derive(Clone)]
enum Who {
    /// A node. Its peer may run a version without TLS.
    Node(Identity),
    /// An API client with a token, which is never sent over plaintext.
    Holder(Arc<ClientConfig>),
}

impl Connector {
    /// Creates a connector for this caller, or returns `None` if the caller does not use TLS.
    pub(super) fn of(caller: &Caller, options: &DialOptions) -> Option<Self> {
        let who = match caller {
            Caller::Node(identity) => identity.keys().map(|_| Who::Node(identity.clone()))?,
            Caller::Holder(holder) => Who::Holder(holder.client.clone()),
            Caller::Anybody | Caller::Through(_) => return None,
        };
        Some(Self { who, options: options.clone() })
    }
}

type Failure = Box<dyn std::error::Error + Send + Sync>;

impl Service<Uri> for Connector {
    type Response = TokioIo<Connection>;
    type Error = Failure;
    type Future = Pin<Box<dyn Future<Output = Result<Self::Response, Failure>> + Send>>;

    fn poll_ready(&mut self, _: &mut Context<'_>) -> Poll<Result<(), Failure>> {
        Poll::Ready(Ok(()))
    }

    /// The caller is responsible for the timeout.
    fn call(&mut self, uri: Uri) -> Self::Future {
        let (who, options) = (self.who.clone(), self.options.clone());
        // Spawn a task: this future is not polled between RPCs, and the peer is waiting for the
        // handshake to finish.
        let mut task = JoinSet::new();
        task.spawn(async move {
            let address = uri.authority().map_or("", |address| address.as_str());
            connect(address, who, &options).await.map(TokioIo::new)
        });
        Box::pin(async move { task.join_next().await.ok_or("nobody connects")?? })
    }
}

async fn connect(address: &str, who: Who, options: &DialOptions) -> Result<Connection, Failure> {
    let stream = open(address, options).await?;
    let peer = Some(stream.peer_addr()?);
    // The certificates can change between connections.
    let keys = match &who {
        Who::Node(identity) => identity.keys().map(|keys| (identity, keys)),
        Who::Holder(_) => None,
    };
    let client = match (&keys, &who) {
        (Some((_, keys)), _) => keys.client(),
        (None, Who::Holder(client)) => client.clone(),
        (None, Who::Node(_)) => return Err("this node has no certificate".into()),
    };
    let name = ServerName::try_from(ANY_NODE)?;
    let refused = match TlsConnector::from(client).connect(name, stream).await {
        Ok(stream) => {
            let chain = stream.get_ref().1.peer_certificates();
            let node = keys.and_then(|(identity, keys)| identity.meet(&keys, chain));
            return Ok(Connection::new(stream, peer, Way::Encrypted { node }));
        }
        Err(error) => error,
    };
    let said = refused.get_ref().and_then(|error| error.downcast_ref::<rustls::Error>());
    if let Some(why) = said.and_then(stranger) {
        return Err(Stranger(why).into());
    }
    if !is_plain(&refused, said) {
        return Err(refused.into());
    }
    let identity = match who {
        Who::Node(identity) if !identity.protection().is_required() => identity,
        Who::Node(_) => {
            let why = "it does not encrypt, and this control plane requires it";
            return Err(Stranger(why).into());
        }
        Who::Holder(_) => return Err(Stranger("it does not encrypt: no key is shown to it").into()),
    };
    let stream = open(address, options).await?;
    let plain = identity.protection().connected(address);
    Ok(Connection::new(stream, peer, Way::Plain).noted(plain))
}

/// Checks whether a failed TLS handshake indicates a peer without TLS: it replied in another
/// protocol or closed the connection.
fn is_plain(error: &io::Error, said: Option<&rustls::Error>) -> bool {
    match said {
        Some(said) => matches!(said, rustls::Error::InvalidMessage(_)),
        None => matches!(
            error.kind(),
            io::ErrorKind::UnexpectedEof
                | io::ErrorKind::ConnectionReset
                | io::ErrorKind::ConnectionAborted
                | io::ErrorKind::BrokenPipe
        ),
    }
}

async fn open(address: &str, options: &DialOptions) -> io::Result<TcpStream> {
    let opens = async { TcpStream::connect(resolver::sockets(address).await?.as_slice()).await };
    let stream = timeout(options.connect_timeout, opens).await??;
    stream.set_nodelay(true)?;
    let idle = u32::try_from(options.keepalive_interval.as_secs()).unwrap_or(u32::MAX).max(1);
    setsockopt(&stream, sockopt::KeepAlive, &true)?;
    setsockopt(&stream, sockopt::TcpKeepIdle, &idle)?;
    if let Some(max) = options.unacknowledged_max {
        let ms = u32::try_from(max.as_millis()).unwrap_or(u32::MAX);
        setsockopt(&stream, sockopt::TcpUserTimeout, &ms)?;
    }
    Ok(stream)
}
