//! Round trips to a postmaster without a login, which would load the catalog caches.

use std::io;
use std::time::Duration;

use quorate_host::resolver;
use quorate_pgwire::protocol::ssl_response;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;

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
        let mut socket =
            quorate_host::fs::connect_stream(&socket_path(&target.socket_dir, target.port))?;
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
        let mut socket = connect(server, timeout).await?;
        socket.set_nodelay(true)?;
        socket.write_all(&request).await?;
        // The server then exits at its request for a password, which it does not log.
        socket.shutdown().await?;
        let mut reply = Vec::new();
        socket.take(2 * ECHO_BYTES as u64).read_to_end(&mut reply).await?;
        // A relay that insists on TLS sends only an error, which is no sign of a broken path.
        io::Result::Ok(!reply.is_empty())
    };
    matches!(tokio::time::timeout(timeout, exchange).await, Ok(Ok(true)))
}

/// Tries each address of the server for its share of `timeout`.
async fn connect(server: &RemoteServer, timeout: Duration) -> io::Result<TcpStream> {
    let addresses = resolver::resolve_host(&server.host).await?;
    for address in &addresses {
        let attempt = TcpStream::connect((*address, server.port));
        if let Ok(Ok(socket)) =
            tokio::time::timeout(timeout / addresses.len() as u32, attempt).await
        {
            return Ok(socket);
        }
    }
    Err(io::ErrorKind::NotConnected.into())
}
