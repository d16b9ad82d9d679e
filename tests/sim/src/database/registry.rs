//! Registry shared by all simulated machines: host addresses and in-flight values.
//!
//! The simulated network carries bytes and decides what is delayed or lost. Values that are large
//! or have no encoding stay here while in flight, and the bytes refer to them.

use std::any::Any;
use std::collections::{BTreeMap, VecDeque};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use quorate_world::exec::MachineId;
use quorate_world::pg::Conn;
use quorate_world::pg::stream::{Hello, Wire};

type Value = Box<dyn Any + Send>;

/// Direction of a message on a replication connection.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Way {
    /// From the side that opened the connection.
    There,
    /// To the side that opened the connection.
    Back,
}

#[derive(Default)]
struct Inner {
    hosts: BTreeMap<String, MachineId>,
    hellos: BTreeMap<Conn, Hello>,
    wires: BTreeMap<(Conn, Way), VecDeque<Wire>>,
    values: BTreeMap<u64, Value>,
    next: u64,
    cancelled: Vec<u64>,
}

/// State shared by all machines. Clones are handles to the same registry.
#[derive(Clone, Default)]
pub(super) struct Registry(Arc<Mutex<Inner>>);

impl Registry {
    fn lock(&self) -> MutexGuard<'_, Inner> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Maps a host name to a machine.
    pub fn host(&self, host: &str, machine: MachineId) {
        self.lock().hosts.insert(host.to_owned(), machine);
    }

    /// Resolves `host:port` to its machine.
    pub fn find(&self, address: &str) -> Option<MachineId> {
        let host = address.rsplit_once(':').map_or(address, |(host, _)| host);
        self.lock().hosts.get(host).copied()
    }

    /// Stores a value until it is taken, and returns its ID.
    pub fn put<T: Any + Send>(&self, value: T) -> u64 {
        let mut inner = self.lock();
        inner.next += 1;
        let number = inner.next;
        inner.values.insert(number, Box::new(value));
        number
    }

    /// Removes and returns a stored value.
    pub fn take<T: Any + Send>(&self, number: u64) -> Option<T> {
        let value = self.lock().values.remove(&number)?;
        value.downcast().ok().map(|value| *value)
    }

    /// Records rows whose commit stopped waiting for synchronous standbys.
    pub fn cancelled(&self, rows: Vec<u64>) {
        self.lock().cancelled.extend(rows);
    }

    /// Returns the rows recorded as canceled since the last call.
    pub fn take_cancelled(&self) -> Vec<u64> {
        std::mem::take(&mut self.lock().cancelled)
    }

    pub fn put_hello(&self, conn: Conn, hello: Hello) {
        self.lock().hellos.insert(conn, hello);
    }

    pub fn take_hello(&self, conn: Conn) -> Option<Hello> {
        self.lock().hellos.remove(&conn)
    }

    /// Appends a message to the in-flight queue.
    pub fn post(&self, conn: Conn, way: Way, wire: Wire) {
        self.lock().wires.entry((conn, way)).or_default().push_back(wire);
    }

    /// Removes and returns the oldest in-flight message.
    pub fn arrive(&self, conn: Conn, way: Way) -> Option<Wire> {
        self.lock().wires.get_mut(&(conn, way))?.pop_front()
    }

    /// Discards the in-flight messages of a direction that has no reader left.
    pub fn forget(&self, conn: Conn, way: Way) {
        self.lock().wires.remove(&(conn, way));
    }
}
