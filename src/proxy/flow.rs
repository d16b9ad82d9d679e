//! Bytes on their way from one side to the other: the room to read them into, and what was not taken yet.

use std::cell::RefCell;
use std::io;
use std::pin::Pin;
use std::task::{Context, Poll, ready};

use quorate_pgwire::frames::WHOLE_MAX;
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};

/// How much is read at a time, at least.
const READ: usize = 56 * 1024;

thread_local! {
    /// One for all sessions of a thread: each uses it only while it is looked after.
    pub(crate) static BUFFER: RefCell<Vec<u8>> = RefCell::new(vec![0; WHOLE_MAX + READ]);
}

/// Reads what somebody has said. It is an error that they have gone.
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

/// What the other side has not taken yet.
#[derive(Debug, Default)]
pub(crate) struct Backlog {
    pub(crate) bytes: Vec<u8>,
    taken: usize,
}

impl Backlog {
    /// Begins with this.
    pub(crate) fn of(bytes: Vec<u8>) -> Self {
        Self { bytes, taken: 0 }
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.bytes.is_empty()
    }

    /// What is still to be taken.
    pub(crate) fn left(&self) -> &[u8] {
        self.bytes.get(self.taken..).unwrap_or_default()
    }

    /// Sends what waits. Ready once all of it is taken.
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

    /// Sends more, after what waits.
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
            // What is not flushed now is when the task is woken for it.
            let _ = Pin::new(to).poll_flush(cx)?;
        }
        Ok(())
    }
}
