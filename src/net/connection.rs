//! A connection type that wraps TLS, plaintext and Unix socket streams.

use std::io;
use std::net::SocketAddr;
use std::pin::Pin;
use std::task::{Context, Poll};

use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tonic::transport::server::Connected;

use crate::peer::{PeerInfo, PeerTransport};
use crate::tls_policy::PlaintextGuard;

/// A byte stream with information about its peer.
pub(super) struct PeerConnection {
    stream: Box<dyn IoStream>,
    peer: PeerInfo,
    _plaintext_guard: Option<PlaintextGuard>,
}

/// The underlying stream of a connection.
pub(super) trait IoStream: AsyncRead + AsyncWrite + Unpin + Send {}

impl<S: AsyncRead + AsyncWrite + Unpin + Send> IoStream for S {}

impl PeerConnection {
    pub(super) fn new(
        stream: impl IoStream + 'static,
        address: Option<SocketAddr>,
        transport: PeerTransport,
    ) -> Self {
        Self {
            stream: Box::new(stream),
            peer: PeerInfo { address, transport },
            _plaintext_guard: None,
        }
    }

    /// Attaches a drop guard that tracks this plaintext connection while it is open.
    pub(super) fn with_plaintext_guard(self, guard: PlaintextGuard) -> Self {
        Self { _plaintext_guard: Some(guard), ..self }
    }
}

impl Connected for PeerConnection {
    type ConnectInfo = PeerInfo;

    fn connect_info(&self) -> PeerInfo {
        self.peer
    }
}

impl AsyncRead for PeerConnection {
    fn poll_read(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buf: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        Pin::new(&mut *self.stream).poll_read(cx, buf)
    }
}

impl AsyncWrite for PeerConnection {
    fn poll_write(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buf: &[u8],
    ) -> Poll<io::Result<usize>> {
        Pin::new(&mut *self.stream).poll_write(cx, buf)
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        bufs: &[io::IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        Pin::new(&mut *self.stream).poll_write_vectored(cx, bufs)
    }

    fn is_write_vectored(&self) -> bool {
        self.stream.is_write_vectored()
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut *self.stream).poll_flush(cx)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut *self.stream).poll_shutdown(cx)
    }
}
