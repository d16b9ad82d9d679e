//! The simulated network.
//!
//! Models directed links (delay, loss, duplication and cuts), request/reply calls like production's
//! RPCs, and ordered streams like TCP. Bytes travel in true time. Faults are injected from outside.
//! Every link has its own random number stream, so traffic on one link does not shift the numbers
//! of another.
//!
//! The state belongs to the thread's world and is dropped with it.

mod call;
mod faults;
mod link;
mod stream;

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::rc::Rc;
use std::time::Duration;

use crate::exec::{self, MachineId, Nanos};

pub use call::{Handler, RequestError, call, close, serve};
pub use faults::{
    counts, cut, cut_lane, is_cut, set_baseline, set_lane, set_lane_quality, set_off,
};
pub use link::{Lane, LinkQuality, LinkState};
pub use stream::{ConnectError, Connection, Incoming, SEND_TIMEOUT, StreamEnd, connect, listen};

/// A port of a machine.
pub type Port = u16;

/// Initial retransmission timeout.
const RETRANSMIT_TIMEOUT: Duration = Duration::from_millis(200);

/// Source and destination of a packet, and the service port (on either machine) that it belongs to.
#[derive(Debug, Clone, Copy)]
struct Route {
    from: MachineId,
    to: MachineId,
    port: Port,
}

impl Route {
    fn reversed(self) -> Self {
        Self { from: self.to, to: self.from, port: self.port }
    }
}

struct NetState {
    links: link::LinkTable,
    calls: call::Calls,
    listeners: BTreeMap<(MachineId, Port), stream::Listener>,
    streams: stream::Streams,
    /// Machines that are powered off and do not respond.
    off: BTreeMap<MachineId, bool>,
    sent: u64,
    lost: u64,
}

impl NetState {
    fn new() -> RefCell<Self> {
        RefCell::new(Self {
            links: link::LinkTable::default(),
            calls: call::Calls::default(),
            listeners: BTreeMap::new(),
            streams: stream::Streams::default(),
            off: BTreeMap::new(),
            sent: 0,
            lost: 0,
        })
    }

    /// Returns whether a machine can neither send nor receive.
    fn is_off(&self, machine: MachineId) -> bool {
        self.off.get(&machine).copied().unwrap_or(false) || exec::is_crashing(machine)
    }

    /// Returns whether packets now in flight on this route are dropped.
    fn is_blocked(&self, route: Route) -> bool {
        self.is_off(route.to) || self.links.is_cut(route)
    }

    /// Returns the delay of one packet, or `None` if it is lost.
    fn packet_delay(&mut self, route: Route) -> Option<Nanos> {
        self.sent += 1;
        let blocked = self.is_off(route.from) || self.is_blocked(route);
        let delay = self.links.packet_delay(route).filter(|_| !blocked);
        self.lost += u64::from(delay.is_none());
        delay
    }

    /// Returns the delay of each delivered copy of a message: none if lost, two if duplicated.
    fn delivery_delays(&mut self, route: Route, bytes: usize) -> [Option<Nanos>; 2] {
        let first = self.packet_delay(route).filter(|_| bytes <= self.links.mtu(route));
        let twice = first.is_some() && self.links.is_duplicated(route);
        let second = if twice { self.links.packet_delay(route) } else { None };
        [first, second]
    }
}

fn net() -> Rc<RefCell<NetState>> {
    exec::local(NetState::new)
}

/// Token for a world's network. The network always exists, initially without faults. This type is
/// for code that wants to hold a handle to it.
#[derive(Debug, Default)]
pub struct Network(());

impl Network {
    /// Returns the handle to the network of this thread's world.
    pub fn new() -> Self {
        Self(())
    }
}

/// Returns the delay of a packet sent now, or `None` if it is lost. For messages whose payload is
/// not needed.
pub fn packet_delay(from: MachineId, to: MachineId, port: Port) -> Option<Nanos> {
    net().borrow_mut().packet_delay(Route { from, to, port })
}

/// Sends bytes to another machine and calls `deliver` in the world's scope for each copy that
/// arrives: zero, one or two. Copies are reordered according to their delays.
pub fn send(
    from: MachineId,
    to: MachineId,
    port: Port,
    payload: Vec<u8>,
    deliver: impl Fn(Vec<u8>) + 'static,
) {
    let route = Route { from, to, port };
    let copies = net().borrow_mut().delivery_delays(route, payload.len());
    let deliver = Rc::new(deliver);
    for (delay, payload) in with_payload(copies, payload) {
        let deliver = deliver.clone();
        exec::at(exec::now() + delay, move || {
            let blocked = net().borrow().is_blocked(route);
            if !blocked {
                deliver(payload);
            }
        });
    }
}

/// Pairs each copy's delay with the payload, cloning it only for a duplicate.
fn with_payload(
    [first, second]: [Option<Nanos>; 2],
    payload: Vec<u8>,
) -> impl Iterator<Item = (Nanos, Vec<u8>)> {
    let other = second.map(|delay| (delay, payload.clone()));
    first.map(|delay| (delay, payload)).into_iter().chain(other)
}
