//! I/O buffers for relaying: a per-thread read buffer, and a write buffer for bytes that the peer
//! has not accepted yet.

use std::cell::RefCell;
use std::io;
use std::pin::Pin;
use std::task::{Context, Poll, ready};

use quorate_pgwire::frames::INSPECT_BYTES_MAX;
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};

/// Minimum buffer space available for one read, in bytes.
const READ_BYTES: usize = 56 * 1024;

thread_local! {
    /// Read buffer shared by all sessions of a thread. A session uses it only while being polled.
    pub(crate) static READ_BUFFER: RefCell<Vec<u8>> = RefCell::new(vec![0; INSPECT_BYTES_MAX + READ_BYTES]);
}

/// Reads into `buffer`. End of stream is an error.
pub(crate) fn poll_read_some<S: AsyncRead + Unpin>(
    from: &mut S,
    cx: &mut Context<'_>,
    buffer: &mut [u8],
) -> Poll<io::Result<usize>> {
    let mut read_buf = ReadBuf::new(buffer);
    ready!(Pin::new(from).poll_read(cx, &mut read_buf))?;
    match read_buf.filled().len() {
        0 => Poll::Ready(Err(io::ErrorKind::UnexpectedEof.into())),
        n => Poll::Ready(Ok(n)),
    }
}

/// Bytes that the peer has not accepted yet.
#[derive(Debug, Default)]
pub(crate) struct WriteBuffer {
    pub(crate) bytes: Vec<u8>,
    written: usize,
}

impl WriteBuffer {
    pub(crate) fn new(bytes: Vec<u8>) -> Self {
        Self { bytes, written: 0 }
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.bytes.is_empty()
    }

    /// Returns the bytes still to be written.
    pub(crate) fn remaining(&self) -> &[u8] {
        self.bytes.get(self.written..).unwrap_or_default()
    }

    /// Writes the buffered bytes. Ready once all are written and flushed.
    pub(crate) fn flush<S: AsyncWrite + Unpin>(
        &mut self,
        to: &mut S,
        cx: &mut Context<'_>,
    ) -> Poll<io::Result<()>> {
        while self.written < self.bytes.len() {
            match ready!(Pin::new(&mut *to).poll_write(cx, &self.bytes[self.written..]))? {
                0 => return Poll::Ready(Err(io::ErrorKind::WriteZero.into())),
                n => self.written += n,
            }
        }
        (self.bytes, self.written) = (Vec::new(), 0);
        Pin::new(to).poll_flush(cx)
    }

    /// Writes `bytes` after any buffered ones, and buffers what cannot be written now.
    pub(crate) fn send<S: AsyncWrite + Unpin>(
        &mut self,
        bytes: &[u8],
        to: &mut S,
        cx: &mut Context<'_>,
    ) -> io::Result<()> {
        let mut written = 0;
        if self.is_empty() {
            while written < bytes.len() {
                match Pin::new(&mut *to).poll_write(cx, &bytes[written..])? {
                    Poll::Ready(0) => return Err(io::ErrorKind::WriteZero.into()),
                    Poll::Ready(n) => written += n,
                    Poll::Pending => break,
                }
            }
        }
        self.bytes.extend_from_slice(&bytes[written..]);
        if self.is_empty() {
            // If the flush is pending, it completes when the task is woken.
            let _ = Pin::new(to).poll_flush(cx)?;
        }
        Ok(())
    }
}
