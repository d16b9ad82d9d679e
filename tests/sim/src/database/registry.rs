//! Registry shared by all simulated machines: host addresses and in-flight values.
//!
//! The simulated network carries bytes and decides what is delayed or lost. Values that are large
//! or have no encoding stay here while in flight, and the bytes refer to them.

use std::any::Any;
use std::collections::{BTreeMap, VecDeque};
use std::sync::{Arc, Mutex, MutexGuard};

use quorate_types::lock::MutexExt;
use quorate_world::exec::MachineId;
use quorate_world::pg::ConnId;
use quorate_world::pg::replication_protocol::{ReplicationHello, ReplicationMessage};
use quorate_world::schedule::NodeIndex;

type Value = Box<dyn Any + Send>;

/// Direction of a message on a replication connection.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Direction {
    /// From the side that opened the connection.
    ToServer,
    /// To the side that opened the connection.
    ToClient,
}

#[derive(Default)]
struct Inner {
    hosts: BTreeMap<String, MachineId>,
    hellos: BTreeMap<ConnId, ReplicationHello>,
    in_flight: BTreeMap<(ConnId, Direction), VecDeque<ReplicationMessage>>,
    values: BTreeMap<u64, Value>,
    last_id: u64,
    canceled: Vec<u64>,
    single_zone_commits: Vec<(NodeIndex, u64)>,
}

/// State shared by all machines. Clones are handles to the same registry.
#[derive(Clone, Default)]
pub(super) struct Registry(Arc<Mutex<Inner>>);

impl Registry {
    fn lock(&self) -> MutexGuard<'_, Inner> {
        self.0.lock_unpoisoned()
    }

    /// Maps a host name to a machine.
    pub fn register_host(&self, host: &str, machine: MachineId) {
        self.lock().hosts.insert(host.to_owned(), machine);
    }

    /// Resolves `host:port` to its machine.
    pub fn resolve(&self, address: &str) -> Option<MachineId> {
        let host = address.rsplit_once(':').map_or(address, |(host, _)| host);
        self.lock().hosts.get(host).copied()
    }

    /// Stores a value until it is taken, and returns its ID.
    pub fn put<T: Any + Send>(&self, value: T) -> u64 {
        let mut inner = self.lock();
        inner.last_id += 1;
        let id = inner.last_id;
        inner.values.insert(id, Box::new(value));
        id
    }

    /// Removes and returns a stored value.
    pub fn take<T: Any + Send>(&self, id: u64) -> Option<T> {
        let value = self.lock().values.remove(&id)?;
        value.downcast().ok().map(|value| *value)
    }

    /// Records rows whose commit stopped waiting for synchronous standbys.
    pub fn record_canceled(&self, rows: Vec<u64>) {
        self.lock().canceled.extend(rows);
    }

    /// Returns the rows recorded as canceled since the last call.
    pub fn take_canceled(&self) -> Vec<u64> {
        std::mem::take(&mut self.lock().canceled)
    }

    /// Records a row that `primary` acknowledged although no other zone had it.
    pub fn record_single_zone_commit(&self, primary: NodeIndex, row: u64) {
        self.lock().single_zone_commits.push((primary, row));
    }

    pub fn take_single_zone_commits(&self) -> Vec<(NodeIndex, u64)> {
        std::mem::take(&mut self.lock().single_zone_commits)
    }

    pub fn put_hello(&self, conn: ConnId, hello: ReplicationHello) {
        self.lock().hellos.insert(conn, hello);
    }

    pub fn take_hello(&self, conn: ConnId) -> Option<ReplicationHello> {
        self.lock().hellos.remove(&conn)
    }

    /// Appends a message to the in-flight queue.
    pub fn enqueue(&self, conn: ConnId, direction: Direction, message: ReplicationMessage) {
        self.lock().in_flight.entry((conn, direction)).or_default().push_back(message);
    }

    /// Removes and returns the oldest in-flight message.
    pub fn dequeue(&self, conn: ConnId, direction: Direction) -> Option<ReplicationMessage> {
        self.lock().in_flight.get_mut(&(conn, direction))?.pop_front()
    }

    /// Discards the in-flight messages of a direction that has no reader left.
    pub fn discard_queue(&self, conn: ConnId, direction: Direction) {
        self.lock().in_flight.remove(&(conn, direction));
    }
}
