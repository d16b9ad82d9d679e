//! Whole messages of one connection, as long as a login lasts.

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

/// Longest message of a login, in bytes: tokens of GSSAPI have at most 65535.
const LOGIN_MAX: usize = 66_000;
/// How much is read at a time.
const READ: usize = 2048;
/// How long a client may take to read why its session ends.
const FAREWELL: Duration = Duration::from_secs(2);

/// A connection, and what was read of it and not used yet.
#[derive(Debug)]
pub(crate) struct Wire<S = Stream> {
    pub(crate) stream: S,
    pub(crate) rest: Vec<u8>,
}

fn broken() -> io::Error {
    io::Error::new(io::ErrorKind::InvalidData, "this is not the protocol of PostgreSQL")
}

impl<S: AsyncRead + AsyncWrite + Unpin> Wire<S> {
    /// Takes a connection over.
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

    /// The next message of a login: its tag, and all of it.
    pub(crate) async fn message(&mut self) -> io::Result<(u8, Vec<u8>)> {
        self.message_within(LOGIN_MAX).await
    }

    /// The next message, if it has no more bytes than this.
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

    /// The next packet of a client that has not begun yet.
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

    /// Sends all of it.
    pub(crate) async fn send(&mut self, bytes: &[u8]) -> io::Result<()> {
        self.stream.write_all(bytes).await?;
        self.stream.flush().await
    }
}

impl Wire {
    /// Takes a connection over; a dead other side is noticed after `idle` and three probes.
    pub(crate) fn new(stream: TcpStream, idle: Duration) -> Self {
        let probes = TcpKeepalive::new().with_time(idle).with_interval(idle / 3).with_retries(3);
        let socket = SockRef::from(&stream);
        // A connection without them is still one.
        let _ = stream.set_nodelay(true);
        let _ = socket.set_tcp_keepalive(&probes);
        let _ = socket.set_tcp_user_timeout(Some(idle * 2));
        Self::of(Stream::Plain(stream))
    }

    /// Goes on encrypted with a client. One that did not ask before has to name the protocol that it speaks.
    pub(crate) async fn encrypt(self, certificate: &Certificate, named: bool) -> io::Result<Self> {
        Ok(Self::of(self.stream.accept(certificate, named).await?))
    }

    /// Ends it in order: an encrypted connection has an end of its own.
    pub(crate) async fn close(&mut self) {
        let _ = timeout(FAREWELL, self.stream.shutdown()).await;
    }

    /// Returns once the other side has gone that is to wait.
    pub(crate) async fn gone(&mut self) {
        self.stream.gone().await;
    }

    /// Says why the session ends, and ends it.
    pub(crate) async fn refuse(mut self, refusal: &Refusal) {
        let bytes = refusal.encode();
        farewell(&mut self.stream, &bytes).await;
    }
}

/// Sends the last words, and waits a moment until the other side has read them: what is closed with
/// something unread is reset, and the words are lost.
pub(crate) async fn farewell(stream: &mut Stream, words: &[u8]) {
    let say = async {
        stream.write_all(words).await?;
        stream.shutdown().await?;
        let mut unread = [0; 512];
        while stream.read(&mut unread).await? > 0 {}
        io::Result::Ok(())
    };
    // Whoever does not listen is left. Apart, since every session has room for its future.
    let _ = Box::pin(timeout(FAREWELL, say)).await;
}
