//! A round trip to the local postmaster without a login, which would load the catalog caches.

use std::time::Duration;

use quorate_pgwire::protocol::ssl_response;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::UnixStream;

use crate::process::sockets::socket_path;
use crate::sql::connection::LocalTarget;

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
