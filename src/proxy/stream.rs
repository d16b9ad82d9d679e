//! A plain or TLS connection to a client or a server.
//!
//! A TLS stream buffers data that the peer has not accepted yet, and sends it on a flush or while
//! waiting to read. A plain stream has nothing to flush and no such overhead.

use std::future::poll_fn;
use std::io;
use std::mem::MaybeUninit;
use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::pin::Pin;
use std::task::{Context, Poll, ready};

use futures_util::FutureExt as _;
use tokio::io::{AsyncBufRead as _, AsyncRead, AsyncWrite, Interest, ReadBuf};
use tokio::net::{TcpStream, UnixStream};
use tokio_rustls::rustls::pki_types::{CertificateDer, ServerName};
use tokio_rustls::{TlsConnector, TlsStream};

use crate::frontend::certificate::{ALPN_PROTOCOL, Certificate, channel_binding};

/// A TCP connection, with or without TLS, or a client's connection to a Unix socket.
#[derive(Debug)]
pub(crate) enum Stream {
    Plain(TcpStream),
    Unix(UnixStream),
    /// Either side of a TLS connection. Boxed because it is large, mostly with handshake state.
    Tls(Box<TlsConnection>),
}

/// A TLS connection and what is known about its peer.
#[derive(Debug)]
pub(crate) struct TlsConnection {
    stream: TlsStream<TcpStream>,
    /// Channel binding data (`tls-server-end-point`).
    end_point: Option<Box<[u8]>>,
    /// Whether secrets may be sent to the peer without channel binding.
    is_trusted: bool,
}

impl TlsConnection {
    /// Sends as much buffered data as possible, because a reply can only come after the request has
    /// gone out.
    fn flush_pending(&mut self, cx: &mut Context<'_>) {
        // After a failed write there may still be a final error to read.
        let _ = Pin::new(&mut self.stream).poll_flush(cx);
    }

    /// Polls for unread data. Ready with `false` if the peer has disconnected.
    fn poll_has_data(&mut self, cx: &mut Context<'_>) -> Poll<bool> {
        self.flush_pending(cx);
        let data = ready!(Pin::new(&mut self.stream).poll_fill_buf(cx));
        Poll::Ready(data.is_ok_and(|data| !data.is_empty()))
    }
}

/// Sends `close_notify` if that does not block, because PostgreSQL logs every other way of closing
/// a TLS connection.
impl Drop for TlsConnection {
    fn drop(&mut self) {
        // The peer may already be gone.
        let _ = match &mut self.stream {
            TlsStream::Client(stream) => {
                let (socket, session) = stream.get_mut();
                session.send_close_notify();
                session.write_tls(&mut NonBlockingWriter(socket))
            }
            TlsStream::Server(stream) => {
                let (socket, session) = stream.get_mut();
                session.send_close_notify();
                session.write_tls(&mut NonBlockingWriter(socket))
            }
        };
    }
}

/// Non-blocking writer for a socket.
struct NonBlockingWriter<'a>(&'a TcpStream);

impl io::Write for NonBlockingWriter<'_> {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        self.0.try_write(bytes)
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

/// Tells whether the peer of a connection may be sent login secrets, and provides its channel
/// binding data.
pub(crate) trait PeerTrust {
    fn peer_address(&self) -> Option<SocketAddr> {
        None
    }

    /// Returns the channel binding data of this connection, if any.
    fn end_point(&self) -> Option<&[u8]> {
        None
    }

    /// Checks whether secrets may be sent to the peer without channel binding.
    fn is_trusted(&self) -> bool {
        true
    }
}

/// The peer of a Unix socket is on the same host, so it may be sent login secrets.
impl PeerTrust for UnixStream {}

impl PeerTrust for Stream {
    fn peer_address(&self) -> Option<SocketAddr> {
        self.addresses().ok().map(|(_, peer)| peer)
    }

    fn end_point(&self) -> Option<&[u8]> {
        match self {
            Self::Plain(_) | Self::Unix(_) => None,
            Self::Tls(tls) => tls.end_point.as_deref(),
        }
    }

    fn is_trusted(&self) -> bool {
        match self {
            Self::Plain(_) | Self::Unix(_) => true,
            Self::Tls(tls) => tls.is_trusted,
        }
    }
}

/// First byte of a TLS handshake record, which identifies direct TLS negotiation.
const TLS_HANDSHAKE_RECORD: u8 = 0x16;

impl Stream {
    pub(crate) fn is_encrypted(&self) -> bool {
        matches!(self, Self::Tls(_))
    }

    pub(crate) fn is_unix(&self) -> bool {
        matches!(self, Self::Unix(_))
    }

    /// Whether the network cannot read this connection.
    pub(crate) fn is_confidential(&self) -> bool {
        self.is_encrypted() || self.is_unix()
    }

    /// The certificate chain for which the peer has the private key. It has not been verified.
    pub(crate) fn peer_certificates(&self) -> &[CertificateDer<'static>] {
        match self {
            Self::Plain(_) | Self::Unix(_) => &[],
            Self::Tls(tls) => tls.stream.get_ref().1.peer_certificates().unwrap_or_default(),
        }
    }

    /// The local and the remote address.
    pub(crate) fn addresses(&self) -> io::Result<(SocketAddr, SocketAddr)> {
        let socket = match self {
            Self::Plain(socket) => socket,
            Self::Unix(_) => return Err(io::ErrorKind::Unsupported.into()),
            Self::Tls(tls) => tls.stream.get_ref().0,
        };
        Ok((socket.local_addr()?, socket.peer_addr()?))
    }

    /// Checks whether the peer has closed the connection, even if its last data is unread.
    pub(crate) fn is_closed_by_peer(&self) -> bool {
        let ready = match self {
            Self::Plain(socket) => socket.ready(Interest::READABLE).now_or_never(),
            Self::Unix(socket) => socket.ready(Interest::READABLE).now_or_never(),
            Self::Tls(tls) => tls.stream.get_ref().0.ready(Interest::READABLE).now_or_never(),
        };
        matches!(ready, Some(Ok(ready)) if ready.is_read_closed())
    }

    /// Re-registers the socket with this thread's runtime, which avoids cross-thread wakeups.
    /// Returns `None` if the peer has disconnected or has sent anything, which the new runtime would
    /// not see at once. A TLS stream stays where it is.
    pub(crate) fn move_to_this_thread(self) -> Option<Self> {
        let Self::Plain(stream) = self else { return Some(self) };
        let stream = stream.into_std().ok()?;
        stream.peek(&mut [0]).err().filter(|error| error.kind() == io::ErrorKind::WouldBlock)?;
        Some(Self::Plain(TcpStream::from_std(stream).ok()?))
    }

    /// Checks whether a new client starts a TLS handshake directly, without an SSLRequest.
    pub(crate) async fn starts_direct_tls(&self) -> bool {
        let mut first = [0];
        match self {
            Self::Plain(stream) => {
                matches!(stream.peek(&mut first).await, Ok(1..)) && first == [TLS_HANDSHAKE_RECORD]
            }
            Self::Tls(_) | Self::Unix(_) => false,
        }
    }

    /// Performs the server side of a TLS handshake. A client that sent no SSLRequest must negotiate
    /// the protocol through ALPN.
    pub(crate) async fn accept_tls(
        self,
        certificate: &Certificate,
        require_alpn: bool,
    ) -> io::Result<Self> {
        let Self::Plain(stream) = self else { return Ok(self) };
        let stream = certificate.acceptor.accept(stream).await?;
        if require_alpn && stream.get_ref().1.alpn_protocol() != Some(ALPN_PROTOCOL) {
            return Err(io::Error::new(
                io::ErrorKind::InvalidData,
                "direct TLS connection without the ALPN protocol \"postgresql\"",
            ));
        }
        let (stream, end_point) = (stream.into(), certificate.channel_binding.clone());
        Ok(Self::Tls(Box::new(TlsConnection { stream, end_point, is_trusted: true })))
    }

    /// Performs the client side of a TLS handshake with a server that has agreed to TLS.
    /// `is_trusted` verifies its certificate chain.
    pub(crate) async fn connect_tls(
        self,
        connector: &TlsConnector,
        is_trusted: impl FnOnce(&[CertificateDer<'_>]) -> bool,
    ) -> io::Result<Self> {
        let Self::Plain(stream) = self else { return Ok(self) };
        // No server name is sent, because the server has only one certificate.
        let name = ServerName::from(IpAddr::V4(Ipv4Addr::UNSPECIFIED));
        let stream = connector.connect(name, stream).await?;
        let chain = stream.get_ref().1.peer_certificates().unwrap_or_default();
        let (end_point, is_trusted) = (chain.first().and_then(channel_binding), is_trusted(chain));
        Ok(Self::Tls(Box::new(TlsConnection { stream: stream.into(), end_point, is_trusted })))
    }

    /// Waits for the peer to disconnect, without consuming input. Never returns if the peer sends
    /// data, which remains readable.
    pub(crate) async fn wait_for_close(&mut self) {
        let has_data = match self {
            Self::Plain(stream) => matches!(stream.peek(&mut [0]).await, Ok(1..)),
            Self::Unix(stream) => {
                let peek = || socket2::SockRef::from(&*stream).peek(&mut [MaybeUninit::uninit()]);
                matches!(stream.async_io(Interest::READABLE, peek).await, Ok(1..))
            }
            Self::Tls(tls) => poll_fn(|cx| tls.poll_has_data(cx)).await,
        };
        if has_data {
            std::future::pending().await
        }
    }
}

impl AsyncRead for Stream {
    fn poll_read(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        match self.get_mut() {
            Self::Plain(stream) => Pin::new(stream).poll_read(cx, buffer),
            Self::Unix(stream) => Pin::new(stream).poll_read(cx, buffer),
            Self::Tls(tls) => {
                tls.flush_pending(cx);
                Pin::new(&mut tls.stream).poll_read(cx, buffer)
            }
        }
    }
}

impl AsyncWrite for Stream {
    fn poll_write(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        match self.get_mut() {
            Self::Plain(stream) => Pin::new(stream).poll_write(cx, bytes),
            Self::Unix(stream) => Pin::new(stream).poll_write(cx, bytes),
            Self::Tls(tls) => Pin::new(&mut tls.stream).poll_write(cx, bytes),
        }
    }

    fn poll_flush(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        match self.get_mut() {
            Self::Plain(stream) => Pin::new(stream).poll_flush(cx),
            Self::Unix(stream) => Pin::new(stream).poll_flush(cx),
            Self::Tls(tls) => Pin::new(&mut tls.stream).poll_flush(cx),
        }
    }

    fn poll_shutdown(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        match self.get_mut() {
            Self::Plain(stream) => Pin::new(stream).poll_shutdown(cx),
            Self::Unix(stream) => Pin::new(stream).poll_shutdown(cx),
            Self::Tls(tls) => Pin::new(&mut tls.stream).poll_shutdown(cx),
        }
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use rcgen::{CertificateParams, KeyPair};
    use tokio::io::AsyncReadExt as _;
    use tokio::net::TcpListener;

    use super::*;
    use crate::backend::connector::tls_connector;

    /// Returns both ends of a TLS connection.
    async fn pair() -> (Stream, Stream) {
        let key = KeyPair::generate().unwrap();
        let own = CertificateParams::new(Vec::new()).unwrap().self_signed(&key).unwrap();
        let certificate = Certificate::from_pem(&own.pem(), &key.serialize_pem()).unwrap();
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let client = TcpStream::connect(listener.local_addr().unwrap()).await.unwrap();
        let server = Stream::Plain(listener.accept().await.unwrap().0);
        let connector = tls_connector().unwrap();
        let (server, client) = tokio::join!(
            server.accept_tls(&certificate, false),
            Stream::Plain(client).connect_tls(&connector, |_| true)
        );
        let (server, client) = (server.unwrap(), client.unwrap());
        assert!(server.end_point().is_some() && server.end_point() == client.end_point());
        (server, client)
    }

    /// Writes until data stays buffered, and returns the number of bytes written.
    async fn fill(stream: &mut Stream) -> usize {
        let mut written = 0;
        poll_fn(|cx| {
            loop {
                if let Poll::Ready(taken) = Pin::new(&mut *stream).poll_write(cx, &[7; 10_000]) {
                    written += taken.unwrap();
                }
                if Pin::new(&mut *stream).poll_flush(cx).is_pending() {
                    return Poll::Ready(written);
                }
            }
        })
        .await
    }

    /// A slow client receives the end of a response even without another flush.
    #[tokio::test]
    async fn buffered_data_is_sent_while_waiting_to_read() {
        let (mut server, mut client) = pair().await;
        let limit = Duration::from_secs(5);
        for waits_for_close in [false, true] {
            let mut received = vec![0; fill(&mut server).await];
            let receive = tokio::time::timeout(limit, client.read_exact(&mut received));
            let waits = async {
                match waits_for_close {
                    true => server.wait_for_close().await,
                    false => _ = server.read(&mut [0]).await,
                }
            };
            tokio::select! {
                () = waits => panic!("the wait returned although the peer is connected and idle"),
                received = receive => assert!(received.expect("receive all buffered data").is_ok()),
            }
        }
    }
}
