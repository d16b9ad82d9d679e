//! Turns a SQL connection into a walsender, with the startup parameter `replication=database`.
//!
//! Such a session runs SQL too. It counts against `max_wal_senders` instead of `max_connections`, and
//! a fast shutdown terminates it only when all other sessions have exited.

use std::io;

use tokio::io::{AsyncReadExt, AsyncWriteExt, DuplexStream};
use tokio::net::UnixStream;

/// The parameter, and the end of the parameter list.
const LAST_PARAMETER: &[u8] = b"replication\0database\0\0";
const BUFFER_BYTES: usize = 8192;

/// Returns a stream to `server` that adds the parameter, which `tokio_postgres` cannot send.
pub(super) fn relay(mut server: UnixStream) -> DuplexStream {
    let (ours, mut client) = tokio::io::duplex(BUFFER_BYTES);
    tokio::spawn(async move {
        let mut startup = vec![0; (client.read_u32().await? as usize).saturating_sub(4)];
        client.read_exact(&mut startup).await?;
        startup.pop();
        startup.extend(LAST_PARAMETER);
        server.write_u32(startup.len() as u32 + 4).await?;
        server.write_all(&startup).await?;
        let (mut from_client, mut to_client) = tokio::io::split(client);
        let (mut from_server, mut to_server) = server.split();
        // A hung server must not keep the task after the client has left.
        tokio::select! {
            sent = tokio::io::copy(&mut from_client, &mut to_server) => sent?,
            received = tokio::io::copy(&mut from_server, &mut to_client) => received?,
        };
        io::Result::Ok(())
    });
    ours
}
