//! I/O buffers for relaying: a per-thread read buffer, and a write buffer for bytes that the peer
//! has not accepted yet.

use std::cell::RefCell;
use std::io;
use std::pin::Pin;
use std::task::{Context, Poll, ready};

use quorate_pgwire::frames::WHOLE_MAX;
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};

/// Minimum buffer space available for one read, in bytes.
const READ: usize = 56 * 1024;

thread_local! {
    /// Read buffer shared by all sessions of a thread. A session uses it only while being polled.
    pub(crate) static BUFFER: RefCell<Vec<u8>> = RefCell::new(vec![0; WHOLE_MAX + READ]);
}

/// Reads into `buffer`. End of stream is an error.
pub(crate) fn read<S: AsyncRead + Unpin>(
    from: &mut S,
    cx: &mut Context<'_>,
    buffer: &mut [u8],
) -> Poll<io::Result<usize>> {
    let mut room = ReadBuf::new(buffer);
    ready!(Pin::new(from).poll_read(cx, &mut room))?;
    match room.filled().len() {
        0 => Poll::Ready(Err(io::ErrorKind::UnexpectedEof.into())),
        n => Poll::Ready(Ok(n)),
    }
}

/// Bytes that the peer has not accepted yet.
#[derive(Debug, Default)]
pub(crate) struct Backlog {
    pub(crate) bytes: Vec<u8>,
    taken: usize,
}

impl Backlog {
    pub(crate) fn of(bytes: Vec<u8>) -> Self {
        Self { bytes, taken: 0 }
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.bytes.is_empty()
    }

    /// Returns the bytes still to be written.
    pub(crate) fn left(&self) -> &[u8] {
        self.bytes.get(self.taken..).unwrap_or_default()
    }

    /// Writes the buffered bytes. Ready once all are written and flushed.
    pub(crate) fn flush<S: AsyncWrite + Unpin>(
        &mut self,
        to: &mut S,
        cx: &mut Context<'_>,
    ) -> Poll<io::Result<()>> {
        while self.taken < self.bytes.len() {
            match ready!(Pin::new(&mut *to).poll_write(cx, &self.bytes[self.taken..]))? {
                0 => return Poll::Ready(Err(io::ErrorKind::WriteZero.into())),
                n => self.taken += n,
            }
        }
        (self.bytes, self.taken) = (Vec::new(), 0);
        Pin::new(to).poll_flush(cx)
    }

    /// Writes `bytes` after any buffered ones, and buffers what cannot be written now.
    pub(crate) fn send<S: AsyncWrite + Unpin>(
        &mut self,
        bytes: &[u8],
        to: &mut S,
        cx: &mut Context<'_>,
    ) -> io::Result<()> {
        let mut taken = 0;
        if self.is_empty() {
            while taken < bytes.len() {
                match Pin::new(&mut *to).poll_write(cx, &bytes[taken..])? {
                    Poll::Ready(0) => return Err(io::ErrorKind::WriteZero.into()),
                    Poll::Ready(n) => taken += n,
                    Poll::Pending => break,
                }
            }
        }
        self.bytes.extend_from_slice(&bytes[taken..]);
        if self.is_empty() {
            // If the flush is pending, it completes when the task is woken.
            let _ = Pin::new(to).poll_flush(cx)?;
        }
        Ok(())
    }
}
