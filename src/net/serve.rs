//! The node's listeners and its gRPC server.

use std::convert::Infallible;
use std::future::{Ready, ready};
use std::io;
use std::net::SocketAddr;
use std::os::fd::{AsFd, BorrowedFd};
use std::os::unix::fs::PermissionsExt as _;
use std::path::Path;
use std::task::{Context, Poll};
use std::time::Duration;

use futures_util::future::Either;
use futures_util::{Stream, TryStreamExt as _};
use quorate_host::fs;
use quorate_host::resolver;
use socket2::SockRef;
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::net::{TcpListener, UnixListener};
use tonic::body::Body;
use tonic::codegen::{Service, http};
use tonic::service::Routes;
use tonic::transport::Server;
use tonic::transport::server::Connected as _;

use crate::accept::IncomingConnections;
use crate::identity::INTERNAL_SERVICE_PREFIX;
use crate::open_call::OpenCall;
use crate::{Error, NodeIdentity, PeerInfo};

/// Maximum number of calls on one connection that the client may reset before the server has
/// accepted them. Beyond it the connection is closed. A node that was stalled finds this many from
/// peers that kept retrying, and losing those connections would also cost it the next lease
/// renewals.
const PENDING_RESET_STREAMS_MAX: usize = 4096;

/// HTTP/2 keepalive interval and timeout for idle clients. They are long because closing such a
/// client only frees memory, and thousands of agents keep connections to every controller.
const KEEPALIVE_INTERVAL: Duration = Duration::from_secs(60);
const KEEPALIVE_TIMEOUT: Duration = Duration::from_secs(20);

/// Length of the accept queue, which the kernel limits to `net.core.somaxconn`. All nodes and proxies
/// connect to a new Raft leader at once. While the queue is full, the kernel also ignores the probes
/// of the followers, which then take the leader for dead.
const BACKLOG: i32 = i32::MAX;

/// A bound TCP listener.
pub struct Listener {
    /// The local address, including the assigned port if port 0 was requested.
    pub address: SocketAddr,
    listener: TcpListener,
}

impl Listener {
    /// Wraps an existing listener.
    ///
    /// # Errors
    /// Fails if it is not a usable socket.
    pub fn from_std(listener: std::net::TcpListener) -> io::Result<Self> {
        listener.set_nonblocking(true)?;
        let listener = TcpListener::from_std(listener)?;
        Ok(Self { address: listener.local_addr()?, listener })
    }
}

impl AsFd for Listener {
    fn as_fd(&self) -> BorrowedFd<'_> {
        self.listener.as_fd()
    }
}

/// Listens on a Unix socket at `path`, which only root and this process's user may open. Replaces a
/// stale socket.
///
/// # Errors
/// Fails if the socket cannot be created.
pub fn bind_socket(path: &Path) -> std::io::Result<UnixListener> {
    match fs::remove_file(path) {
        Err(e) if e.kind() != std::io::ErrorKind::NotFound => return Err(e),
        _ => {}
    }
    let listener = UnixListener::bind(path)?;
    fs::set_permissions(path, fs::Permissions::from_mode(0o600))?;
    Ok(listener)
}

/// Listens on `address` (`host:port`). The error names the address.
pub async fn bind(address: &str) -> Result<Listener, Error> {
    let error = |source| Error::Bind { address: address.to_owned(), source };
    // Resolve through the DNS cache, so that binding works during a DNS outage.
    let addresses = resolver::resolve_socket_addrs(address).await.map_err(error)?;
    let listener = TcpListener::bind(addresses.as_slice()).await.map_err(error)?;
    SockRef::from(&listener).listen(BACKLOG).map_err(error)?;
    let local = listener.local_addr().map_err(error)?;
    Ok(Listener { address: local, listener })
}

/// Returns the incoming HTTP/1.1 connections, TLS or plaintext, each with its peer.
pub fn http_connections(
    listener: Listener,
    identity: NodeIdentity,
) -> impl Stream<Item = io::Result<(PeerInfo, impl AsyncRead + AsyncWrite + Unpin + Send + 'static)>>
{
    IncomingConnections::with_alpn(listener.listener, identity, "http/1.1")
        .map_ok(|connection| (connection.connect_info(), connection))
}

/// Serves gRPC until `shutdown` completes and the last connection has closed. Internal services
/// require the credentials of `identity`.
///
/// # Errors
/// Fails if the server stops unexpectedly.
pub async fn serve(
    listener: Listener,
    services: Routes,
    identity: NodeIdentity,
    shutdown: impl Future<Output = ()>,
) -> Result<(), tonic::transport::Error> {
    let incoming = IncomingConnections::new(listener.listener, identity.clone());
    serve_incoming(incoming, services, identity, shutdown).await
}

/// Serves gRPC like `serve`, but to local clients on a Unix socket. They cannot use the internal
/// services.
///
/// # Errors
/// Fails if the server stops unexpectedly.
pub async fn serve_socket(
    listener: UnixListener,
    services: Routes,
    identity: NodeIdentity,
    shutdown: impl Future<Output = ()>,
) -> Result<(), tonic::transport::Error> {
    serve_incoming(IncomingConnections::from_unix_listener(listener), services, identity, shutdown)
        .await
}

async fn serve_incoming(
    incoming: IncomingConnections,
    services: Routes,
    identity: NodeIdentity,
    shutdown: impl Future<Output = ()>,
) -> Result<(), tonic::transport::Error> {
    let service = AuthorizingService { identity, services: services.prepare() };
    Server::builder()
        .http2_keepalive_interval(Some(KEEPALIVE_INTERVAL))
        .http2_keepalive_timeout(Some(KEEPALIVE_TIMEOUT))
        .http2_max_pending_accept_reset_streams(Some(PENDING_RESET_STREAMS_MAX))
        .serve_with_incoming_shutdown(service, incoming, shutdown)
        .await
}

/// Authorizes every call before passing it to its service.
#[derive(Clone)]
struct AuthorizingService {
    identity: NodeIdentity,
    services: Routes,
}

type GrpcRequest = http::Request<Body>;

impl Service<GrpcRequest> for AuthorizingService {
    type Response = http::Response<Body>;
    type Error = Infallible;
    type Future =
        Either<Ready<Result<Self::Response, Infallible>>, <Routes as Service<GrpcRequest>>::Future>;

    fn poll_ready(&mut self, cx: &mut Context<'_>) -> Poll<Result<(), Infallible>> {
        Service::<GrpcRequest>::poll_ready(&mut self.services, cx)
    }

    fn call(&mut self, mut request: GrpcRequest) -> Self::Future {
        if let Some(refusal) = crate::browser::reject_browser(request.headers()) {
            return Either::Left(ready(Ok(refusal)));
        }
        let peer = request.extensions().get::<PeerInfo>();
        match self.identity.authorize(request.uri().path(), request.headers(), peer) {
            Ok(()) => {
                if !request.uri().path().starts_with(INTERNAL_SERVICE_PREFIX) {
                    let call = OpenCall::public(self.identity.clone(), peer.copied());
                    request.extensions_mut().insert(call);
                }
                Either::Right(self.services.call(request))
            }
            Err(refusal) => Either::Left(ready(Ok(refusal.into_http()))),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn probe_succeeds_while_hundreds_of_connections_await_accept() {
        let timeout = Duration::from_secs(10);
        let limit = std::fs::read_to_string("/proc/sys/net/core/somaxconn").unwrap();
        let listener = bind("127.0.0.1:0").await.unwrap();
        let connect = |_| std::net::TcpStream::connect_timeout(&listener.address, timeout).unwrap();
        let _waiting: Vec<_> = (1..500.min(limit.trim().parse().unwrap())).map(connect).collect();
        crate::probe_tcp(&listener.address.to_string(), timeout).await.unwrap();
    }

    #[tokio::test]
    async fn bind_error_names_the_address() {
        let first = bind("127.0.0.1:0").await.unwrap();
        let address = first.address.to_string();
        let error = bind(&address).await.err().unwrap().to_string();
        assert!(error.contains(&address) && error.contains("another hanode"), "{error}");
    }
}
