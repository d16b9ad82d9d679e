//! Round trips to a postmaster without a login, which would load the catalog caches.

use std::io;
use std::net::SocketAddr;
use std::time::Duration;

use quorate_host::resolver;
use quorate_pgwire::protocol::ssl_response;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpStream, UnixStream};

use crate::auth::login_fallback::DEFAULT_DATABASE;
use crate::process::sockets::socket_path;
use crate::sql::connection::LocalTarget;
use crate::sql::remote::RemoteServer;

/// More than a jumbo frame holds, and less than PostgreSQL's limit for a startup packet.
const ECHO_BYTES: usize = 9500;

/// Checks whether the postmaster accepts a connection and starts a backend for it within `timeout`.
/// The kernel completes a connection on its own, so only a reply shows that.
pub async fn is_accepting(target: &LocalTarget, timeout: Duration) -> bool {
    let mut request = Default::default();
    postgres_protocol::message::frontend::ssl_request(&mut request);
    let exchange = async {
        let mut socket = UnixStream::connect(socket_path(&target.socket_dir, target.port)).await?;
        socket.write_all(&request).await?;
        socket.read_u8().await
    };
    // PostgreSQL never offers TLS on a Unix socket.
    matches!(tokio::time::timeout(timeout, exchange).await, Ok(Ok(ssl_response::REFUSED)))
}

/// Checks whether full-size packets reach another member's server and return within `timeout`. A
/// TCP handshake does not show that, because it also succeeds on a path with a wrong MTU.
///
/// PostgreSQL returns unknown protocol options in `NegotiateProtocolVersion` before it checks
/// `pg_hba.conf` or `max_connections`, which waiting commits soon exhaust.
pub async fn echo(server: &RemoteServer, timeout: Duration) -> bool {
    let option = format!("_pq_.quorate_echo_{}", "x".repeat(ECHO_BYTES));
    let parameters =
        [("user", server.login.user()), ("database", DEFAULT_DATABASE), (option.as_str(), "")];
    let exchange = async {
        let mut request = Default::default();
        postgres_protocol::message::frontend::startup_message(parameters, &mut request)?;
        let hosts = resolver::resolve_host(&server.host).await?;
        let addresses: Vec<_> = hosts.iter().map(|ip| SocketAddr::new(*ip, server.port)).collect();
        let mut socket = TcpStream::connect(addresses.as_slice()).await?;
        socket.set_nodelay(true)?;
        socket.write_all(&request).await?;
        // The server then exits at its request for a password, which it does not log.
        socket.shutdown().await?;
        let mut reply = Vec::new();
        socket.take(2 * ECHO_BYTES as u64).read_to_end(&mut reply).await?;
        io::Result::Ok(reply.len() >= ECHO_BYTES)
    };
    matches!(tokio::time::timeout(timeout, exchange).await, Ok(Ok(true)))
}
