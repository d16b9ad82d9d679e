//! Reads and writes whole protocol messages on one connection, mainly during login.

use std::io;
use std::time::Duration;

use quorate_pgwire::error_response::ErrorResponse;
use quorate_pgwire::frames::{self, HEADER_BYTES};
use quorate_pgwire::protocol::frontend;
use socket2::{SockRef, TcpKeepalive};
use tokio::io::{AsyncRead, AsyncReadExt as _, AsyncWrite, AsyncWriteExt as _};
use tokio::net::TcpStream;
use tokio::time::timeout;

use crate::frontend::certificate::Certificate;
use crate::frontend::startup::{self, StartupPacket};
use crate::stream::Stream;

/// Maximum size of a login message, in bytes. GSSAPI tokens have at most 65535.
const MAX_LOGIN_MESSAGE_BYTES: usize = 66_000;
/// Minimum buffer space for each read, in bytes.
const READ_BYTES: usize = 2048;
/// Maximum time for a client to read the error that ends its session.
const CLOSE_TIMEOUT: Duration = Duration::from_secs(2);

/// A connection with a buffer of bytes that were read but not consumed.
#[derive(Debug)]
pub(crate) struct MessageStream<S = Stream> {
    pub(crate) stream: S,
    pub(crate) unread: Vec<u8>,
}

/// Iterates over the complete messages at the start of `bytes`, as type and body.
pub(crate) fn messages(mut bytes: &[u8]) -> impl Iterator<Item = (u8, &[u8])> {
    std::iter::from_fn(move || {
        let (tag, length) = frames::parse_header(bytes).ok()??;
        let body = bytes.get(HEADER_BYTES..length)?;
        bytes = &bytes[length..];
        Some((tag, body))
    })
}

fn protocol_error() -> io::Error {
    io::Error::new(io::ErrorKind::InvalidData, "invalid PostgreSQL protocol message")
}

impl<S: AsyncRead + AsyncWrite + Unpin> MessageStream<S> {
    pub(crate) fn from_stream(stream: S) -> Self {
        Self { stream, unread: Vec::new() }
    }

    async fn fill(&mut self, wanted: usize) -> io::Result<()> {
        while self.unread.len() < wanted {
            self.unread.reserve(READ_BYTES.max(wanted - self.unread.len()));
            if self.stream.read_buf(&mut self.unread).await? == 0 {
                return Err(io::ErrorKind::UnexpectedEof.into());
            }
        }
        Ok(())
    }

    /// Reads the next login message. Returns its type and its full encoding.
    pub(crate) async fn read_message(&mut self) -> io::Result<(u8, Vec<u8>)> {
        self.read_message_limited(MAX_LOGIN_MESSAGE_BYTES).await
    }

    /// Reads the next message, which must not exceed `max` bytes.
    pub(crate) async fn read_message_limited(&mut self, max: usize) -> io::Result<(u8, Vec<u8>)> {
        self.fill(HEADER_BYTES).await?;
        match frames::parse_header(&self.unread) {
            Ok(Some((tag, length))) if length <= max => {
                self.fill(length).await?;
                Ok((tag, self.unread.drain(..length).collect()))
            }
            _ => Err(protocol_error()),
        }
    }

    /// Reads the next startup-phase packet of a client.
    pub(crate) async fn read_startup_packet(
        &mut self,
    ) -> io::Result<Result<StartupPacket, ErrorResponse>> {
        self.fill(4).await?;
        // Some drivers send Terminate when they are closed before they have connected.
        if self.unread.starts_with(&[frontend::TERMINATE, 0, 0, 0]) {
            // Closing with unread data would reset the connection.
            self.fill(HEADER_BYTES).await?;
            return Err(io::ErrorKind::UnexpectedEof.into());
        }
        let length = match self.unread.first_chunk().map(|head| startup::packet_length(*head)) {
            Some(Ok(length)) => length,
            Some(Err(error)) => return Ok(Err(error)),
            None => return Err(protocol_error()),
        };
        self.fill(length).await?;
        let packet: Vec<u8> = self.unread.drain(..length).collect();
        Ok(startup::parse(&packet))
    }

    /// Writes and flushes all bytes.
    pub(crate) async fn send(&mut self, bytes: &[u8]) -> io::Result<()> {
        self.stream.write_all(bytes).await?;
        self.stream.flush().await
    }
}

impl MessageStream {
    /// Wraps a TCP connection. Keepalive detects a dead peer after `idle` and three probes.
    pub(crate) fn new(stream: TcpStream, idle: Duration) -> Self {
        let probes = TcpKeepalive::new().with_time(idle).with_interval(idle / 3).with_retries(3);
        let socket = SockRef::from(&stream);
        // The connection works without these options.
        let _ = stream.set_nodelay(true);
        let _ = socket.set_tcp_keepalive(&probes);
        let _ = socket.set_tcp_user_timeout(Some(idle * 2));
        Self::from_stream(Stream::Plain(stream))
    }

    /// Upgrades a client connection to TLS. A client that sent no SSLRequest must negotiate the
    /// protocol through ALPN.
    pub(crate) async fn accept_tls(
        self,
        certificate: &Certificate,
        require_alpn: bool,
    ) -> io::Result<Self> {
        Ok(Self::from_stream(self.stream.accept_tls(certificate, require_alpn).await?))
    }

    /// Shuts the connection down cleanly, which for TLS includes `close_notify`.
    pub(crate) async fn close(&mut self) {
        let _ = timeout(CLOSE_TIMEOUT, self.stream.shutdown()).await;
    }

    /// Ends an idle session, and returns once the backend has closed its socket. By then it has
    /// rolled back, released its locks and left `pg_stat_activity`. The caller sets the deadline.
    pub(crate) async fn terminate(&mut self) {
        let _ = self.send(&frames::message(frontend::TERMINATE, b"")).await;
        let _ = self.stream.shutdown().await;
        let mut discarded = vec![0; 1024];
        while matches!(self.stream.read(&mut discarded).await, Ok(1..)) {}
    }

    /// Waits until the peer closes the connection. Meant for a peer that is awaiting our response
    /// and so sends nothing.
    pub(crate) async fn wait_for_close(&mut self) {
        self.stream.wait_for_close().await;
    }

    /// Sends a fatal error and closes the connection.
    pub(crate) async fn close_with_error(mut self, error: &ErrorResponse) {
        let bytes = error.encode();
        send_and_close(&mut self.stream, &bytes).await;
    }
}

/// Sends final bytes, and waits briefly for the peer to close. Closing with unread data would reset
/// the connection and lose those bytes.
pub(crate) async fn send_and_close(stream: &mut Stream, bytes: &[u8]) {
    let send = async {
        stream.write_all(bytes).await?;
        stream.shutdown().await?;
        let mut unread = [0; 512];
        while stream.read(&mut unread).await? > 0 {}
        io::Result::Ok(())
    };
    // A peer that does not read is abandoned. Boxed so that this future does not enlarge every
    // session.
    let _ = Box::pin(timeout(CLOSE_TIMEOUT, send)).await;
}
