//! The key-value engine interface of the Raft store.
//!
//! [`KvEngine`] has a RocksDB and an in-memory implementation, which share one conformance suite.
//!
//! Writes complete asynchronously, in submission order. The safety of the log store rests on that
//! order: a crash preserves at least everything up to the last synced batch that was reported
//! complete, and preserves a later synced batch only with everything submitted before it. Purges,
//! truncations and the commit index need no sync: they reach the disk with the next synced batch.

use std::io;
use std::ops::ControlFlow;

/// A separate key namespace in the database.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Keyspace {
    /// Keyspace for single values of the Raft store: the vote, the last committed and last purged
    /// entries, and store identities.
    Meta,
    /// Raft log entries, keyed by big-endian index.
    Log,
    /// The snapshot of the state machine.
    State,
}

impl Keyspace {
    /// Returns the prefix byte of this keyspace on disk. Never reuse a tag for another meaning.
    pub const fn tag(self) -> u8 {
        match self {
            Keyspace::Meta => b'm',
            Keyspace::Log => b'l',
            Keyspace::State => b's',
        }
    }
}

/// One operation in a batch.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum WriteOp {
    /// Sets `key` to `value`.
    Put(Keyspace, Vec<u8>, Vec<u8>),
    /// Removes `key` if it exists.
    Delete(Keyspace, Vec<u8>),
}

/// Writes that are applied atomically.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Batch(Vec<WriteOp>);

impl Batch {
    pub fn new() -> Self {
        Self::default()
    }

    pub fn put(&mut self, space: Keyspace, key: impl Into<Vec<u8>>, value: Vec<u8>) {
        self.0.push(WriteOp::Put(space, key.into(), value));
    }

    pub fn delete(&mut self, space: Keyspace, key: impl Into<Vec<u8>>) {
        self.0.push(WriteOp::Delete(space, key.into()));
    }

    /// Returns the operations in order.
    pub fn writes(&self) -> &[WriteOp] {
        &self.0
    }
}

#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum Error {
    #[error("could not open the Raft store in {path}: {reason}")]
    Open { path: String, reason: String },
    /// The Raft store is corrupt. The node must not continue with it.
    #[error(
        "the Raft store is corrupt ({what}): {reason}; stop this node, check its disk, and add \
         it again as a new controller with a new node ID (see docs/reference/nodes.md)"
    )]
    Corrupt {
        /// The corrupt file or record.
        what: String,
        reason: String,
    },
    #[error("the Raft store failed: {0}")]
    Io(String),
    /// The store was closed before the write completed.
    #[error("the Raft store is closed")]
    Closed,
}

impl From<Error> for io::Error {
    fn from(e: Error) -> Self {
        let kind = match e {
            Error::Corrupt { .. } => io::ErrorKind::InvalidData,
            _ => io::ErrorKind::Other,
        };
        io::Error::new(kind, e)
    }
}

/// Called once with the result of a write. Runs on the engine's writer, so it must not block.
pub type WriteCallback = Box<dyn FnOnce(Result<(), Error>) + Send>;

pub type KvPair = (Vec<u8>, Vec<u8>);

/// Callback for each key and value of a range scan. Returns whether to continue.
pub type RangeVisitor<'a> = dyn FnMut(&[u8], &[u8]) -> ControlFlow<()> + 'a;

/// A small ordered key-value database with asynchronous, ordered writes.
pub trait KvEngine: Send + Sync + 'static {
    /// Queues `batch` without blocking on the disk. Calls `done` once the batch is readable and,
    /// with `sync`, durable together with everything submitted before it.
    ///
    /// Batches take effect in submission order. A batch without `sync`, and its `done`, may be
    /// delayed until the next batch with `sync`. After an error every later write fails too. `done`
    /// is dropped uncalled only if the process or the simulated node dies. In the simulator it must
    /// be called from a task, because it reads the runtime's clock.
    fn submit(&self, batch: Batch, sync: bool, done: WriteCallback);

    /// Returns the value of `key` as of the completed writes.
    fn get(&self, space: Keyspace, key: &[u8]) -> Result<Option<Vec<u8>>, Error>;

    /// Calls `visit` for each key in `from..to`, in order, until it breaks. Sees the data as of the
    /// start of the call.
    fn range(
        &self,
        space: Keyspace,
        from: &[u8],
        to: Option<&[u8]>,
        visit: &mut RangeVisitor<'_>,
    ) -> Result<(), Error>;

    /// Returns the greatest key of `space` and its value.
    fn last(&self, space: Keyspace) -> Result<Option<KvPair>, Error>;
}
