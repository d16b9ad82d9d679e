//! Sends the frames of a gRPC request with one write.
//!
//! HTTP/2 flushes the headers, the message and the end of a unary request separately. Each flush
//! would be a TLS record, a system call and a packet, and could wake the peer.

use std::io;
use std::pin::Pin;
use std::task::{Context, Poll, ready};

use tokio::io::{AsyncRead, AsyncWrite, BufWriter, ReadBuf};

/// Maximum number of times that a flush lets other tasks run first.
const DEFERRALS_MAX: u8 = 2;

/// A buffered stream whose flush yields while more data keeps arriving.
pub(super) struct CoalescingStream<S> {
    inner: BufWriter<S>,
    has_new_data: bool,
    deferrals: u8,
}

impl<S: AsyncWrite> CoalescingStream<S> {
    pub(super) fn new(stream: S) -> Self {
        Self { inner: BufWriter::new(stream), has_new_data: false, deferrals: 0 }
    }
}

impl<S: AsyncRead + AsyncWrite + Unpin> AsyncRead for CoalescingStream<S> {
    fn poll_read(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buf: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        Pin::new(&mut self.inner).poll_read(cx, buf)
    }
}

impl<S: AsyncWrite + Unpin> AsyncWrite for CoalescingStream<S> {
    fn poll_write(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buf: &[u8],
    ) -> Poll<io::Result<usize>> {
        self.has_new_data = true;
        Pin::new(&mut self.inner).poll_write(cx, buf)
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        if std::mem::take(&mut self.has_new_data) && self.deferrals < DEFERRALS_MAX {
            self.deferrals += 1;
            cx.waker().wake_by_ref();
            return Poll::Pending;
        }
        let flushed = ready!(Pin::new(&mut self.inner).poll_flush(cx));
        self.deferrals = 0;
        Poll::Ready(flushed)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.inner).poll_shutdown(cx)
    }
}

#[cfg(test)]
mod tests {
    use futures_util::FutureExt as _;
    use tokio::io::AsyncWriteExt as _;

    use super::*;

    #[tokio::test]
    async fn flush_waits_for_at_most_two_more_frames() {
        let mut stream = CoalescingStream::new(Vec::new());
        for (frame, sent) in [("a", ""), ("b", ""), ("c", "abc"), ("d", "abc")] {
            stream.write_all(frame.as_bytes()).await.unwrap();
            assert_eq!(stream.flush().now_or_never().is_some(), frame == "c");
            assert_eq!(stream.inner.get_ref(), sent.as_bytes());
        }
        stream.write_all(b"e").await.unwrap();
        stream.flush().await.unwrap();
        assert_eq!(stream.inner.get_ref(), b"abcde");
    }
}
