//! TCP-like connections: messages arrive in order and exactly once, or the connection ends.
//!
//! Data is retransmitted until the other machine acknowledges it. While the forward direction is
//! cut, nothing arrives. While only the return direction is cut, everything arrives but the sender
//! does not know. A sender that gets no acknowledgment for [`SEND_TIMEOUT`] aborts the connection.
//! A side that only waits never notices a cut.
//!
//! When a process exits, its kernel notifies the peer after all data already sent. A machine that
//! is off sends nothing, and a rebooted one resets connections that it does not know.

mod connect;
mod pipe;

use std::collections::BTreeMap;
use std::future::poll_fn;
use std::task::{Poll, Waker};
use std::time::Duration;

use super::{NetState, Port, Route, net};
use crate::exec::{self, MachineId, nanos};

pub(super) use connect::Listener;
pub use connect::{ConnectError, Incoming, connect, listen};
use pipe::{Payload, Pipe};

/// Time after which a sender stops retransmitting and aborts the connection.
pub const SEND_TIMEOUT: Duration = Duration::from_secs(30);

/// Number of sent but unread bytes at which [`Connection::writable`] waits.
const WINDOW_BYTES: usize = 256 * 1024;

/// Reason why a connection ended.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum StreamEnd {
    /// The peer closed the connection, or its process exited. All its data has arrived.
    #[error("the connection is closed")]
    Closed,
    /// The peer no longer knows this connection.
    #[error("connection reset by peer")]
    Reset,
    /// Sent data was not acknowledged within [`SEND_TIMEOUT`].
    #[error("connection timed out")]
    TimedOut,
}

/// Side of a connection: 0 connected, 1 accepted.
type Side = usize;

/// Kernel state of one side of a connection.
struct SocketState {
    machine: MachineId,
    /// Boot count of the machine when the connection was created.
    boot_count: u64,
    /// Whether a process still holds the socket.
    open: bool,
    /// Received but unread messages, oldest first.
    unread: std::collections::VecDeque<Vec<u8>>,
    /// Whether the peer has finished sending.
    finished: bool,
    broken: Option<StreamEnd>,
    reader: Option<Waker>,
    writer: Option<Waker>,
    /// Outgoing direction.
    pipe: Pipe,
}

struct StreamState {
    port: Port,
    ends: [SocketState; 2],
}

/// All connections.
#[derive(Default)]
pub(super) struct Streams {
    last: u64,
    all: BTreeMap<u64, StreamState>,
}

/// One side of a connection. Dropping it closes it, as process exit does.
#[derive(Debug)]
pub struct Connection {
    id: u64,
    side: Side,
    from: MachineId,
    to: MachineId,
}

impl StreamState {
    /// Returns the route from one side to the other.
    fn route(&self, from: Side) -> Route {
        let machine = |side: Side| self.ends[side].machine;
        Route { from: machine(from), to: machine(1 - from), port: self.port }
    }

    /// Returns whether a side's kernel still knows this connection, that is, has not rebooted.
    fn is_known(&self, side: Side) -> bool {
        exec::boot_count(self.ends[side].machine) == self.ends[side].boot_count
    }

    /// Returns whether the connection's state is no longer needed.
    fn is_finished(&self) -> bool {
        (0..2).all(|side| {
            let end = &self.ends[side];
            !self.is_known(side) || (!end.open && (end.pipe.is_idle() || end.broken.is_some()))
        })
    }
}

impl NetState {
    /// Creates an established connection between two machines.
    fn new_stream(&mut self, route: Route) -> (Connection, Connection) {
        let end = |machine: MachineId| SocketState {
            machine,
            boot_count: exec::boot_count(machine),
            open: true,
            unread: std::collections::VecDeque::new(),
            finished: false,
            broken: None,
            reader: None,
            writer: None,
            pipe: Pipe::default(),
        };
        self.streams.last += 1;
        let id = self.streams.last;
        let ends = [end(route.from), end(route.to)];
        self.streams.all.insert(id, StreamState { port: route.port, ends });
        let side =
            |side: Side, route: Route| Connection { id, side, from: route.from, to: route.to };
        (side(0, route), side(1, route.reversed()))
    }

    /// Aborts one side and returns the wakers to notify.
    fn abort_side(&mut self, id: u64, side: Side, reason: StreamEnd) -> Vec<Waker> {
        let Some(stream) = self.streams.all.get_mut(&id) else { return Vec::new() };
        let end = &mut stream.ends[side];
        end.broken.get_or_insert(reason);
        end.pipe.clear();
        let wakers = [end.reader.take(), end.writer.take()];
        self.remove_if_finished(id);
        wakers.into_iter().flatten().collect()
    }

    fn remove_if_finished(&mut self, id: u64) {
        if self.streams.all.get(&id).is_some_and(StreamState::is_finished) {
            self.streams.all.remove(&id);
        }
    }
}

fn wake(wakers: impl IntoIterator<Item = Waker>) {
    wakers.into_iter().for_each(Waker::wake);
}

/// Delivers a reset to a side.
fn deliver_reset(id: u64, side: Side) {
    let wakers = {
        let state = net();
        let mut state = state.borrow_mut();
        let Some(stream) = state.streams.all.get(&id) else { return };
        let arrives = !state.is_blocked(stream.route(1 - side)) && stream.is_known(side);
        if !arrives {
            return;
        }
        state.abort_side(id, side, StreamEnd::Reset)
    };
    wake(wakers);
}

/// Sends a reset to a side. It is not retransmitted: a side that misses it gets another in response
/// to its next segment.
fn send_reset(id: u64, to: Side) {
    let delay = {
        let state = net();
        let mut state = state.borrow_mut();
        let route = state.streams.all.get(&id).map(|stream| stream.route(1 - to));
        route.and_then(|route| state.packet_delay(route))
    };
    if let Some(delay) = delay {
        exec::at(exec::now() + delay, move || deliver_reset(id, to));
    }
}

impl Connection {
    /// Returns the machine at the other end.
    pub fn peer(&self) -> MachineId {
        self.to
    }

    /// Returns the connection's ID, which is the same on both sides.
    pub fn id(&self) -> u64 {
        self.id
    }

    /// Runs `f` on this side's state, or reports a reset if the connection no longer exists.
    fn with<T>(
        &self,
        f: impl FnOnce(&mut SocketState) -> Result<T, StreamEnd>,
    ) -> Result<T, StreamEnd> {
        let state = net();
        let mut state = state.borrow_mut();
        let stream = state.streams.all.get_mut(&self.id);
        stream.map_or(Err(StreamEnd::Reset), |stream| f(&mut stream.ends[self.side]))
    }

    /// Queues a message. Success does not mean delivery. The queue is unbounded, so await
    /// [`Self::writable`] first to get backpressure from a slow reader.
    pub fn send(&self, message: Vec<u8>) -> Result<(), StreamEnd> {
        self.with(|end| end.broken.map_or(Ok(()), Err))?;
        pipe::push(self.id, self.side, Payload::Message(message));
        Ok(())
    }

    /// Waits until less than 256 kB are sent but unread. Cancel safe. Has no timeout.
    pub async fn writable(&self) -> Result<(), StreamEnd> {
        poll_fn(|cx| {
            let poll = self.with(|end| match end.broken {
                Some(reason) => Err(reason),
                None if end.pipe.unread_bytes() < WINDOW_BYTES => Ok(Poll::Ready(Ok(()))),
                None => {
                    end.writer = Some(cx.waker().clone());
                    Ok(Poll::Pending)
                }
            });
            poll.unwrap_or_else(|reason| Poll::Ready(Err(reason)))
        })
        .await
    }

    /// Returns the number of sent bytes that the peer's process has not read.
    pub fn unread_bytes(&self) -> usize {
        self.with(|end| Ok(end.pipe.unread_bytes())).unwrap_or(0)
    }

    /// Receives the next message. Cancel safe. Has no timeout.
    pub async fn receive(&self) -> Result<Vec<u8>, StreamEnd> {
        poll_fn(|cx| {
            let poll = self.with(|end| {
                if let Some(message) = end.unread.pop_front() {
                    return Ok(Poll::Ready(message));
                }
                if end.finished {
                    return Err(StreamEnd::Closed);
                }
                if let Some(reason) = end.broken {
                    return Err(reason);
                }
                end.reader = Some(cx.waker().clone());
                Ok(Poll::Pending)
            });
            match poll {
                Ok(Poll::Ready(message)) => {
                    pipe::on_read(self.id, 1 - self.side, message.len());
                    Poll::Ready(Ok(message))
                }
                Ok(Poll::Pending) => Poll::Pending,
                Err(reason) => Poll::Ready(Err(reason)),
            }
        })
        .await
    }

    /// Returns whether this side knows that the peer is gone. Unread messages may remain.
    pub fn is_closed(&self) -> bool {
        self.with(|end| Ok(end.finished || end.broken.is_some())).unwrap_or(true)
    }
}

impl Drop for Connection {
    fn drop(&mut self) {
        // No notification is needed when the world is being dropped.
        if !exec::in_world() {
            return;
        }
        enum CloseAction {
            None,
            Finish,
            Reset,
        }
        let action = {
            let state = net();
            let mut state = state.borrow_mut();
            let off = state.is_off(self.from);
            let Some(stream) = state.streams.all.get_mut(&self.id) else { return };
            let known = stream.is_known(self.side);
            let end = &mut stream.ends[self.side];
            end.open = false;
            let unread = !std::mem::take(&mut end.unread).is_empty();
            let action = match end.broken {
                Some(_) => CloseAction::None,
                None if off || !known => CloseAction::None,
                // Unread data is lost, so the peer gets a reset (RFC 2525, section 2.17).
                None if unread => CloseAction::Reset,
                None => CloseAction::Finish,
            };
            if !matches!(action, CloseAction::Finish) {
                end.pipe.stop();
            }
            state.remove_if_finished(self.id);
            action
        };
        match action {
            CloseAction::None => {}
            CloseAction::Finish => pipe::push(self.id, self.side, Payload::Finish),
            CloseAction::Reset => send_reset(self.id, 1 - self.side),
        }
    }
}

/// Returns the true time at which a sender with no acknowledgment after `since` aborts.
fn send_deadline(since: exec::Nanos) -> exec::Nanos {
    since.saturating_add(nanos(SEND_TIMEOUT))
}
