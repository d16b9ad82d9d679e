//! One direction of a connection: sequencing, acknowledgment and retransmission.

use std::collections::{BTreeMap, VecDeque};

use super::{Side, StreamEnd, give_up_at, send_reset, wake};
use crate::exec::{self, Nanos, nanos};
use crate::net::{RETRY, net};

/// Maximum retransmission timeout.
const RETRY_MAX: Nanos = 5_000_000_000;

/// Payload of a segment.
pub(super) enum Item {
    Message(Vec<u8>),
    /// End of stream (FIN).
    Finish,
}

struct Segment {
    number: u64,
    /// Taken once the segment has arrived.
    item: Option<Item>,
}

/// Data sent by one side, and its delivery state at the other.
#[derive(Default)]
pub(super) struct Pipe {
    last: u64,
    /// Unacknowledged segments, oldest first.
    under_way: VecDeque<Segment>,
    /// Number of segments received in order.
    arrived: u64,
    /// Segments that arrived before a predecessor.
    early: BTreeMap<u64, Item>,
    unread_bytes: usize,
    /// Time since which data has been outstanding without any acknowledgment.
    silent_since: Nanos,
    /// Current retransmission timeout, or 0 if no timer is running.
    retry: Nanos,
    /// Whether retransmission is disabled.
    stopped: bool,
}

impl Pipe {
    /// Returns whether no segment awaits acknowledgment.
    pub(super) fn is_idle(&self) -> bool {
        self.under_way.is_empty()
    }

    /// Returns the number of bytes sent but not read.
    pub(super) fn unread_bytes(&self) -> usize {
        self.unread_bytes
    }

    /// Discards unacknowledged segments, which then never arrive.
    pub(super) fn clear(&mut self) {
        self.under_way.clear();
    }

    /// Stops retransmitting. Segments already in flight still arrive.
    pub(super) fn stop(&mut self) {
        self.stopped = true;
    }
}

/// Queues an item for sending from a side.
pub(super) fn push(id: u64, side: Side, item: Item) {
    let (number, start) = {
        let state = net();
        let mut state = state.borrow_mut();
        let Some(stream) = state.streams.all.get_mut(&id) else { return };
        let pipe = &mut stream.ends[side].pipe;
        if let Item::Message(message) = &item {
            pipe.unread_bytes += message.len();
        }
        if pipe.is_idle() {
            pipe.silent_since = exec::now();
        }
        pipe.last += 1;
        pipe.under_way.push_back(Segment { number: pipe.last, item: Some(item) });
        let start = pipe.retry == 0;
        if start {
            pipe.retry = nanos(RETRY);
        }
        (pipe.last, start)
    };
    transmit(id, side, number);
    if start {
        exec::at(exec::now() + nanos(RETRY), move || retry(id, side));
    }
}

/// Sends one segment, which may be lost.
fn transmit(id: u64, side: Side, number: u64) {
    let delay = {
        let state = net();
        let mut state = state.borrow_mut();
        let way = state.streams.all.get(&id).map(|stream| stream.way(side));
        way.and_then(|way| state.packet(way))
    };
    if let Some(delay) = delay {
        exec::at(exec::now() + delay, move || arrive(id, side, number));
    }
}

/// Delivers a side's segment to the other machine.
fn arrive(id: u64, side: Side, number: u64) {
    let (wakers, unknown) = {
        let state = net();
        let mut state = state.borrow_mut();
        let Some(way) = state.streams.all.get(&id).map(|stream| stream.way(side)) else { return };
        if state.is_closed(way) || exec::is_suspended(way.to) {
            return;
        }
        let heard_back = !state.is_off(way.from) && !state.links.is_cut(way.back());
        let Some(stream) = state.streams.all.get_mut(&id) else { return };
        let known = stream.is_known(1 - side);
        let [one, two] = &mut stream.ends;
        let (sender, receiver) = if side == 0 { (one, two) } else { (two, one) };
        let pipe = &mut sender.pipe;
        let at = pipe.under_way.iter().position(|segment| segment.number == number);
        let finish = at.is_some_and(|at| matches!(pipe.under_way[at].item, Some(Item::Finish)));
        // Reset if the kernel has forgotten the connection, or if its process has closed the socket
        // and the segment is neither a duplicate nor a FIN.
        let unwanted = !receiver.open && !finish && number > pipe.arrived;
        if !known || unwanted || receiver.broken.is_some() {
            (Vec::new(), true)
        } else {
            if let Some(item) = at.and_then(|at| pipe.under_way[at].item.take()) {
                pipe.early.insert(number, item);
            }
            let before = pipe.arrived;
            while let Some(item) = pipe.early.remove(&(pipe.arrived + 1)) {
                pipe.arrived += 1;
                match item {
                    Item::Message(message) => receiver.unread.push_back(message),
                    Item::Finish => receiver.finished = true,
                }
            }
            let news = pipe.arrived > before;
            if heard_back {
                // The kernel immediately acknowledges all data received in order. A lost
                // acknowledgment is covered by the next one.
                let arrived = pipe.arrived;
                let waited = pipe.under_way.len();
                pipe.under_way.retain(|segment| segment.number > arrived);
                if pipe.under_way.len() < waited {
                    pipe.silent_since = exec::now();
                }
            }
            let reader = if news { receiver.reader.take() } else { None };
            state.forget_if_over(id);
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
    let (again, wait, wakers) = {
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
            state.forget_if_over(id);
            return;
        }
        if exec::is_suspended(machine) {
            (Vec::new(), pipe.retry, Vec::new())
        } else if now >= give_up_at(pipe.silent_since) {
            pipe.retry = 0;
            (Vec::new(), 0, state.break_off(id, side, StreamEnd::TimedOut))
        } else {
            // The timer runs whenever data is outstanding. Data sent after it was set gets another
            // full period.
            let quiet = now.saturating_sub(pipe.silent_since);
            let due = quiet >= pipe.retry;
            pipe.retry = if due { (pipe.retry * 2).min(RETRY_MAX) } else { nanos(RETRY) };
            let numbers = pipe.under_way.iter().map(|segment| segment.number);
            (if due { numbers.collect() } else { Vec::new() }, pipe.retry, Vec::new())
        }
    };
    wake(wakers);
    for number in again {
        transmit(id, side, number);
    }
    if wait > 0 {
        exec::at(now + wait, move || retry(id, side));
    }
}

/// Records that the peer's process has read this many bytes sent by a side.
pub(super) fn was_read(id: u64, side: Side, bytes: usize) {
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
