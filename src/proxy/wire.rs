//! Reads and writes whole protocol messages on one connection, mainly during login.

use std::io;
use std::time::Duration;

use quorate_pgwire::frames::{self, HEAD};
use quorate_pgwire::protocol::frontend;
use quorate_pgwire::refusal::Refusal;
use socket2::{SockRef, TcpKeepalive};
use tokio::io::{AsyncRead, AsyncReadExt as _, AsyncWrite, AsyncWriteExt as _};
use tokio::net::TcpStream;
use tokio::time::timeout;

use crate::certificate::Certificate;
use crate::opening::{self, Opening};
use crate::stream::Stream;

/// Maximum size of a login message, in bytes. GSSAPI tokens have at most 65535.
const LOGIN_MAX: usize = 66_000;
/// Minimum buffer space for each read, in bytes.
const READ: usize = 2048;
/// Maximum time for a client to read the error that ends its session.
const FAREWELL: Duration = Duration::from_secs(2);

/// A connection with a buffer of bytes that were read but not consumed.
#[derive(Debug)]
pub(crate) struct Wire<S = Stream> {
    pub(crate) stream: S,
    pub(crate) rest: Vec<u8>,
}

fn broken() -> io::Error {
    io::Error::new(io::ErrorKind::InvalidData, "this is not the protocol of PostgreSQL")
}

impl<S: AsyncRead + AsyncWrite + Unpin> Wire<S> {
    pub(crate) fn of(stream: S) -> Self {
        Self { stream, rest: Vec::new() }
    }

    async fn fill(&mut self, wanted: usize) -> io::Result<()> {
        while self.rest.len() < wanted {
            self.rest.reserve(READ.max(wanted - self.rest.len()));
            if self.stream.read_buf(&mut self.rest).await? == 0 {
                return Err(io::ErrorKind::UnexpectedEof.into());
            }
        }
        Ok(())
    }

    /// Reads the next login message. Returns its type and its full encoding.
    pub(crate) async fn message(&mut self) -> io::Result<(u8, Vec<u8>)> {
        self.message_within(LOGIN_MAX).await
    }

    /// Reads the next message, which must not exceed `max` bytes.
    pub(crate) async fn message_within(&mut self, max: usize) -> io::Result<(u8, Vec<u8>)> {
        self.fill(HEAD).await?;
        match frames::head(&self.rest) {
            Ok(Some((tag, length))) if length <= max => {
                self.fill(length).await?;
                Ok((tag, self.rest.drain(..length).collect()))
            }
            _ => Err(broken()),
        }
    }

    /// Reads the next startup-phase packet of a client.
    pub(crate) async fn opening(&mut self) -> io::Result<Result<Opening, Refusal>> {
        self.fill(4).await?;
        // Some drivers send Terminate when they are closed before they have connected.
        if self.rest.starts_with(&[frontend::TERMINATE, 0, 0, 0]) {
            // Closing with unread data would reset the connection.
            self.fill(HEAD).await?;
            return Err(io::ErrorKind::UnexpectedEof.into());
        }
        let length = match self.rest.first_chunk().map(|head| opening::length(*head)) {
            Some(Ok(length)) => length,
            Some(Err(refusal)) => return Ok(Err(refusal)),
            None => return Err(broken()),
        };
        self.fill(length).await?;
        let packet: Vec<u8> = self.rest.drain(..length).collect();
        Ok(opening::read(&packet))
    }

    /// Writes and flushes all bytes.
    pub(crate) async fn send(&mut self, bytes: &[u8]) -> io::Result<()> {
        self.stream.write_all(bytes).await?;
        self.stream.flush().await
    }
}

impl Wire {
    /// Wraps a TCP connection. Keepalive detects a dead peer after `idle` and three probes.
    pub(crate) fn new(stream: TcpStream, idle: Duration) -> Self {
        let probes = TcpKeepalive::new().with_time(idle).with_interval(idle / 3).with_retries(3);
        let socket = SockRef::from(&stream);
        // The connection works without these options.
        let _ = stream.set_nodelay(true);
        let _ = socket.set_tcp_keepalive(&probes);
        let _ = socket.set_tcp_user_timeout(Some(idle * 2));
        Self::of(Stream::Plain(stream))
    }

    /// Upgrades a client connection to TLS. A client that sent no SSLRequest must negotiate the
    /// protocol through ALPN.
    pub(crate) async fn encrypt(self, certificate: &Certificate, named: bool) -> io::Result<Self> {
        Ok(Self::of(self.stream.accept(certificate, named).await?))
    }

    /// Shuts the connection down cleanly, which for TLS includes `close_notify`.
    pub(crate) async fn close(&mut self) {
        let _ = timeout(FAREWELL, self.stream.shutdown()).await;
    }

    /// Waits for a waiting peer to disconnect.
    pub(crate) async fn gone(&mut self) {
        self.stream.gone().await;
    }

    /// Sends a fatal error and closes the connection.
    pub(crate) async fn refuse(mut self, refusal: &Refusal) {
        let bytes = refusal.encode();
        farewell(&mut self.stream, &bytes).await;
    }
}

/// Sends final bytes, and waits briefly for the peer to close. Closing with unread data would reset
/// the connection and lose those bytes.
pub(crate) async fn farewell(stream: &mut Stream, words: &[u8]) {
    let say = async {
        stream.write_all(words).await?;
        stream.shutdown().await?;
        let mut unread = [0; 512];
        while stream.read(&mut unread).await? > 0 {}
        io::Result::Ok(())
    };
    // A peer that does not read is abandoned. Boxed so that this future does not enlarge every
    // session.
    let _ = Box::pin(timeout(FAREWELL, say)).await;
}
