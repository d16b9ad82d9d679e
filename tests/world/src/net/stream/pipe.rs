//! One direction of a connection: sequencing, acknowledgment and retransmission.

use std::collections::{BTreeMap, VecDeque};

use super::{Side, StreamEnd, send_deadline, send_reset, wake};
use crate::exec::{self, Nanos, nanos};
use crate::net::{RETRANSMIT_TIMEOUT, net};

/// Maximum retransmission timeout.
const MAX_RETRANSMIT_TIMEOUT: Nanos = 5_000_000_000;

/// Payload of a segment.
pub(super) enum Payload {
    Message(Vec<u8>),
    /// End of stream (FIN).
    Finish,
}

struct Segment {
    sequence: u64,
    /// Taken once the segment has arrived.
    item: Option<Payload>,
}

/// Data sent by one side, and its delivery state at the other.
#[derive(Default)]
pub(super) struct Pipe {
    last: u64,
    /// Unacknowledged segments, oldest first.
    unacknowledged: VecDeque<Segment>,
    /// Number of segments received in order.
    arrived: u64,
    /// Segments that arrived before a predecessor.
    out_of_order: BTreeMap<u64, Payload>,
    unread_bytes: usize,
    /// Time since which data has been outstanding without any acknowledgment.
    unacknowledged_since: Nanos,
    /// Current retransmission timeout, or 0 if no timer is running.
    retry: Nanos,
    /// Whether retransmission is disabled.
    stopped: bool,
}

impl Pipe {
    /// Returns whether no segment awaits acknowledgment.
    pub(super) fn is_idle(&self) -> bool {
        self.unacknowledged.is_empty()
    }

    /// Returns the number of bytes sent but not read.
    pub(super) fn unread_bytes(&self) -> usize {
        self.unread_bytes
    }

    /// Discards unacknowledged segments, which then never arrive.
    pub(super) fn clear(&mut self) {
        self.unacknowledged.clear();
    }

    /// Stops retransmitting. Segments already in flight still arrive.
    pub(super) fn stop(&mut self) {
        self.stopped = true;
    }
}

/// Queues an item for sending from a side.
pub(super) fn push(id: u64, side: Side, item: Payload) {
    let (sequence, start) = {
        let state = net();
        let mut state = state.borrow_mut();
        let Some(stream) = state.streams.all.get_mut(&id) else { return };
        let pipe = &mut stream.ends[side].pipe;
        if let Payload::Message(message) = &item {
            pipe.unread_bytes += message.len();
        }
        if pipe.is_idle() {
            pipe.unacknowledged_since = exec::now();
        }
        pipe.last += 1;
        pipe.unacknowledged.push_back(Segment { sequence: pipe.last, item: Some(item) });
        let start = pipe.retry == 0;
        if start {
            pipe.retry = nanos(RETRANSMIT_TIMEOUT);
        }
        (pipe.last, start)
    };
    transmit(id, side, sequence);
    if start {
        exec::at(exec::now() + nanos(RETRANSMIT_TIMEOUT), move || retry(id, side));
    }
}

/// Sends one segment, which may be lost.
fn transmit(id: u64, side: Side, sequence: u64) {
    let delay = {
        let state = net();
        let mut state = state.borrow_mut();
        let route = state.streams.all.get(&id).map(|stream| stream.route(side));
        route.and_then(|route| state.packet_delay(route))
    };
    if let Some(delay) = delay {
        exec::at(exec::now() + delay, move || deliver_segment(id, side, sequence));
    }
}

/// Delivers a side's segment to the other machine.
fn deliver_segment(id: u64, side: Side, sequence: u64) {
    let (wakers, unknown) = {
        let state = net();
        let mut state = state.borrow_mut();
        let Some(route) = state.streams.all.get(&id).map(|stream| stream.route(side)) else {
            return;
        };
        if state.is_blocked(route) || exec::is_suspended(route.to) {
            return;
        }
        let mtu = state.links.mtu(route);
        let ack_arrives = !state.is_off(route.from) && !state.links.is_cut(route.reversed());
        let Some(stream) = state.streams.all.get_mut(&id) else { return };
        let known = stream.is_known(1 - side);
        let [one, two] = &mut stream.ends;
        let (sender, receiver) = if side == 0 { (one, two) } else { (two, one) };
        let pipe = &mut sender.pipe;
        let at = pipe.unacknowledged.iter().position(|segment| segment.sequence == sequence);
        if let Some(Payload::Message(message)) =
            at.and_then(|at| pipe.unacknowledged[at].item.as_ref())
            && message.len() > mtu
        {
            return;
        }
        let finish =
            at.is_some_and(|at| matches!(pipe.unacknowledged[at].item, Some(Payload::Finish)));
        // Reset if the kernel has forgotten the connection, or if its process has closed the socket
        // and the segment is neither a duplicate nor a FIN.
        let unwanted = !receiver.open && !finish && sequence > pipe.arrived;
        if !known || unwanted || receiver.broken.is_some() {
            (Vec::new(), true)
        } else {
            if let Some(item) = at.and_then(|at| pipe.unacknowledged[at].item.take()) {
                pipe.out_of_order.insert(sequence, item);
            }
            let before = pipe.arrived;
            while let Some(item) = pipe.out_of_order.remove(&(pipe.arrived + 1)) {
                pipe.arrived += 1;
                match item {
                    Payload::Message(message) => receiver.unread.push_back(message),
                    Payload::Finish => receiver.finished = true,
                }
            }
            let progressed = pipe.arrived > before;
            if ack_arrives {
                // The kernel immediately acknowledges all data received in order. A lost
                // acknowledgment is covered by the next one.
                let arrived = pipe.arrived;
                let waited = pipe.unacknowledged.len();
                pipe.unacknowledged.retain(|segment| segment.sequence > arrived);
                if pipe.unacknowledged.len() < waited {
                    pipe.unacknowledged_since = exec::now();
                }
            }
            let reader = if progressed { receiver.reader.take() } else { None };
            state.remove_if_finished(id);
            (Vec::from_iter(reader), false)
        }
    };
    wake(wakers);
    if unknown {
        send_reset(id, side);
    }
}

/// Retransmits unacknowledged segments, and aborts the connection after the send timeout.
fn retry(id: u64, side: Side) {
    let now = exec::now();
    let (resend, wait, wakers) = {
        let state = net();
        let mut state = state.borrow_mut();
        let Some(stream) = state.streams.all.get_mut(&id) else { return };
        let (known, machine) = (stream.is_known(side), stream.ends[side].machine);
        let pipe = &mut stream.ends[side].pipe;
        if !known || pipe.stopped {
            pipe.clear();
        }
        if pipe.is_idle() {
            pipe.retry = 0;
            state.remove_if_finished(id);
            return;
        }
        if exec::is_suspended(machine) {
            (Vec::new(), pipe.retry, Vec::new())
        } else if now >= send_deadline(pipe.unacknowledged_since) {
            pipe.retry = 0;
            (Vec::new(), 0, state.abort_side(id, side, StreamEnd::TimedOut))
        } else {
            // The timer runs whenever data is outstanding. Data sent after it was set gets another
            // full period.
            let elapsed = now.saturating_sub(pipe.unacknowledged_since);
            let due = elapsed >= pipe.retry;
            pipe.retry = if due {
                (pipe.retry * 2).min(MAX_RETRANSMIT_TIMEOUT)
            } else {
                nanos(RETRANSMIT_TIMEOUT)
            };
            let numbers = pipe.unacknowledged.iter().map(|segment| segment.sequence);
            (if due { numbers.collect() } else { Vec::new() }, pipe.retry, Vec::new())
        }
    };
    wake(wakers);
    for sequence in resend {
        transmit(id, side, sequence);
    }
    if wait > 0 {
        exec::at(now + wait, move || retry(id, side));
    }
}

/// Records that the peer's process has read this many bytes sent by a side.
pub(super) fn on_read(id: u64, side: Side, bytes: usize) {
    let writer = {
        let state = net();
        let mut state = state.borrow_mut();
        let Some(stream) = state.streams.all.get_mut(&id) else { return };
        let sender = &mut stream.ends[side];
        sender.pipe.unread_bytes = sender.pipe.unread_bytes.saturating_sub(bytes);
        sender.writer.take()
    };
    wake(writer);
}
