//! Connects to a node over TLS, and falls back to plaintext if the peer has no TLS and the policy
//! allows it.

use std::future::Future;
use std::io;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::Duration;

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

use crate::coalesce::CoalescingStream;
use crate::connection::PeerConnection;
use crate::node_certificates::{NODE_SERVER_NAME, untrusted_peer_reason};
use crate::overlapping::first_outcome;
use crate::{CallerCredentials, DialOptions, NodeIdentity, PeerTransport, UntrustedPeer};

/// The largest value of `TCP_KEEPCNT` that Linux accepts.
const KEEPALIVE_PROBES_MAX: u64 = 127;
/// Time without a response after which another TCP handshake starts beside the open ones.
const CONNECT_RETRY_INTERVAL: Duration = Duration::from_millis(300);

/// The TLS connector for gRPC channels to nodes.
pub(super) struct NodeConnector {
    client_kind: ClientKind,
    options: DialOptions,
}

/// Whether the side that opens a TLS connection is a node or an API client.
#[derive(Clone)]
enum ClientKind {
    /// The connecting side is a node. Its peer may run a Quorate version without TLS.
    Node(NodeIdentity),
    /// An API client with a token, which is never sent over plaintext.
    Holder(Arc<ClientConfig>),
}

impl NodeConnector {
    /// Creates a connector for this caller, or returns `None` if the caller does not use TLS.
    pub(super) fn for_caller(caller: &CallerCredentials, options: &DialOptions) -> Option<Self> {
        let client_kind = match caller {
            CallerCredentials::Node(identity) => {
                identity.certificates().map(|_| ClientKind::Node(identity.clone()))?
            }
            CallerCredentials::Holder(credentials) => {
                ClientKind::Holder(credentials.client.clone())
            }
            CallerCredentials::Anonymous | CallerCredentials::Forwarded(_) => return None,
        };
        Some(Self { client_kind, options: options.clone() })
    }
}

type BoxError = Box<dyn std::error::Error + Send + Sync>;

impl Service<Uri> for NodeConnector {
    type Response = TokioIo<PeerConnection>;
    type Error = BoxError;
    type Future = Pin<Box<dyn Future<Output = Result<Self::Response, BoxError>> + Send>>;

    fn poll_ready(&mut self, _: &mut Context<'_>) -> Poll<Result<(), BoxError>> {
        Poll::Ready(Ok(()))
    }

    /// Connects to the node at `uri`. The caller is responsible for the timeout.
    fn call(&mut self, uri: Uri) -> Self::Future {
        let (client_kind, options) = (self.client_kind.clone(), self.options.clone());
        // Spawn a task: this future is not polled between RPCs, and the peer is waiting for the
        // handshake to finish.
        let mut task = JoinSet::new();
        task.spawn(async move {
            let address = uri.authority().map_or("", |address| address.as_str());
            connect(address, client_kind, &options).await.map(TokioIo::new)
        });
        Box::pin(async move { task.join_next().await.ok_or("the connection task is missing")?? })
    }
}

async fn connect(
    address: &str,
    client_kind: ClientKind,
    options: &DialOptions,
) -> Result<PeerConnection, BoxError> {
    let stream = connect_tcp(address, options).await?;
    if let ClientKind::Node(NodeIdentity { address: Some(own), .. }) = &client_kind {
        timeout(options.connect_timeout, own.check(stream.local_addr()?.ip())).await??;
    }
    let peer = Some(stream.peer_addr()?);
    // The certificates can change between connections.
    let keys = match &client_kind {
        ClientKind::Node(identity) => identity.certificates().map(|keys| (identity, keys)),
        ClientKind::Holder(_) => None,
    };
    let client = match (&keys, &client_kind) {
        (Some((_, keys)), _) => keys.client_config(),
        (None, ClientKind::Holder(client)) => client.clone(),
        (None, ClientKind::Node(_)) => return Err("this node has no certificate".into()),
    };
    let name = ServerName::try_from(NODE_SERVER_NAME)?;
    let handshake_error = match TlsConnector::from(client).connect(name, stream).await {
        Ok(stream) => {
            let chain = stream.get_ref().1.peer_certificates();
            let node = keys.and_then(|(identity, keys)| identity.record_peer(&keys, chain));
            let stream = CoalescingStream::new(stream);
            return Ok(PeerConnection::new(stream, peer, PeerTransport::Encrypted { node }));
        }
        Err(error) => error,
    };
    let tls_error =
        handshake_error.get_ref().and_then(|error| error.downcast_ref::<rustls::Error>());
    if let Some(reason) = tls_error.and_then(untrusted_peer_reason) {
        return Err(UntrustedPeer(reason).into());
    }
    if !is_plaintext_peer(&handshake_error, tls_error) {
        return Err(handshake_error.into());
    }
    let identity = match client_kind {
        ClientKind::Node(identity) if !identity.tls_policy().is_required() => identity,
        ClientKind::Node(_) => {
            let reason = "the peer does not support TLS, which this control plane requires";
            return Err(UntrustedPeer(reason).into());
        }
        ClientKind::Holder(_) => {
            return Err(UntrustedPeer(
                "the peer does not support TLS, so the API token was not sent",
            )
            .into());
        }
    };
    let stream = connect_tcp(address, options).await?;
    let plain = identity.tls_policy().track_plaintext_connection(address);
    Ok(PeerConnection::new(stream, peer, PeerTransport::Plain).with_plaintext_guard(plain))
}

/// Checks whether a failed TLS handshake indicates a peer without TLS: it replied in another
/// protocol or closed the connection.
fn is_plaintext_peer(error: &io::Error, tls_error: Option<&rustls::Error>) -> bool {
    match tls_error {
        Some(tls_error) => matches!(tls_error, rustls::Error::InvalidMessage(_)),
        None => matches!(
            error.kind(),
            io::ErrorKind::UnexpectedEof
                | io::ErrorKind::ConnectionReset
                | io::ErrorKind::ConnectionAborted
                | io::ErrorKind::BrokenPipe
        ),
    }
}

async fn connect_tcp(address: &str, options: &DialOptions) -> io::Result<TcpStream> {
    let attempt = async {
        let addresses = resolver::resolve_socket_addrs(address).await?;
        first_outcome(CONNECT_RETRY_INTERVAL, || TcpStream::connect(addresses.as_slice())).await
    };
    let stream = timeout(options.connect_timeout, attempt).await??;
    stream.set_nodelay(true)?;
    let idle = u32::try_from(options.keepalive_interval.as_secs()).unwrap_or(u32::MAX).max(1);
    setsockopt(&stream, sockopt::KeepAlive, &true)?;
    setsockopt(&stream, sockopt::TcpKeepIdle, &idle)?;
    if let Some(max) = options.tcp_user_timeout {
        let ms = u32::try_from(max.as_millis()).unwrap_or(u32::MAX);
        setsockopt(&stream, sockopt::TcpUserTimeout, &ms)?;
    } else {
        // One probe per second until the timeout, because a single one may be lost.
        let probes = options.keepalive_timeout.as_secs().clamp(1, KEEPALIVE_PROBES_MAX) as u32;
        setsockopt(&stream, sockopt::TcpKeepInterval, &1)?;
        setsockopt(&stream, sockopt::TcpKeepCount, &probes)?;
    }
    Ok(stream)
}
