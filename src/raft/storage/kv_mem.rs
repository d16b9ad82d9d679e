//! In-memory key-value engine for the simulator and tests.
//!
//! [`KvMem`] holds a durable image, a readable image and the ordered list of unsynced writes, so
//! that a crash can lose any suffix of them. It reads no clock: with [`KvMem::queued`], the caller
//! decides when each write executes.

use std::collections::{BTreeMap, VecDeque};
use std::ops::Bound;
use std::sync::{Arc, Mutex, MutexGuard};

use quorate_types::lock::MutexExt;

use crate::storage::kv::{
    Batch, Error, Keyspace, KvEngine, KvPair, RangeVisitor, WriteCallback, WriteOp,
};

type Image = BTreeMap<(Keyspace, Vec<u8>), Vec<u8>>;

struct QueuedWrite {
    batch: Batch,
    sync: bool,
    done: WriteCallback,
}

#[derive(Default)]
struct Inner {
    durable: Image,
    readable: Image,
    unsynced: Vec<Batch>,
    queue: VecDeque<QueuedWrite>,
    failed: Option<Error>,
}

/// The in-memory engine. Clones share one database.
#[derive(Clone)]
pub struct KvMem {
    inner: Arc<Mutex<Inner>>,
    on_submit: Option<Arc<dyn Fn() + Send + Sync>>,
}

impl Default for KvMem {
    fn default() -> Self {
        Self::new()
    }
}

impl KvMem {
    /// Creates an empty database that executes every write inside `submit`.
    pub fn new() -> Self {
        Self { inner: Arc::default(), on_submit: None }
    }

    /// Creates an empty database that executes writes only in [`step`](Self::step). `on_submit` is
    /// called after each submission, so that the simulator can schedule a step.
    pub fn queued(on_submit: impl Fn() + Send + Sync + 'static) -> Self {
        Self { inner: Arc::default(), on_submit: Some(Arc::new(on_submit)) }
    }

    fn lock(&self) -> MutexGuard<'_, Inner> {
        self.inner.lock_unpoisoned()
    }

    /// Executes the oldest queued write and calls its callback. Returns `false` if the queue is
    /// empty.
    pub fn step(&self) -> bool {
        let (done, result) = {
            let mut inner = self.lock();
            let Some(QueuedWrite { batch, sync, done }) = inner.queue.pop_front() else {
                return false;
            };
            let result = match inner.failed.clone() {
                Some(e) => Err(e),
                None => {
                    apply(&mut inner.readable, &batch);
                    inner.unsynced.push(batch);
                    if sync {
                        inner.durable = inner.readable.clone();
                        inner.unsynced.clear();
                    }
                    Ok(())
                }
            };
            (done, result)
        };
        // Outside the lock, because the callback may read or write.
        done(result);
        true
    }

    pub fn queued_writes(&self) -> usize {
        self.lock().queue.len()
    }

    /// Returns the number of writes that a crash can lose: unsynced or still queued.
    pub fn losable_writes(&self) -> usize {
        let inner = self.lock();
        inner.unsynced.len() + inner.queue.len()
    }

    /// Makes every subsequent write fail with `error`.
    pub fn fail(&self, error: Error) {
        self.lock().failed = Some(error);
    }

    /// An independent copy of the durable contents, like a snapshot of the disk.
    pub fn snapshot(&self) -> KvMem {
        let image = self.lock().durable.clone();
        let inner = Inner { readable: image.clone(), durable: image, ..Inner::default() };
        KvMem { inner: Arc::new(Mutex::new(inner)), on_submit: None }
    }

    /// Simulates a crash. Returns the durable image plus the first `keep` unsynced writes. The
    /// callbacks of the rest are dropped, and this handle must not be used again.
    pub fn crash(&self, keep: usize) -> KvMem {
        let mut inner = self.lock();
        let mut image = std::mem::take(&mut inner.durable);
        let unsynced = std::mem::take(&mut inner.unsynced);
        let queue = std::mem::take(&mut inner.queue);
        inner.failed = Some(Error::Closed);
        inner.readable.clear();
        for batch in unsynced.iter().chain(queue.iter().map(|q| &q.batch)).take(keep) {
            apply(&mut image, batch);
        }
        let inner = Inner { readable: image.clone(), durable: image, ..Inner::default() };
        KvMem { inner: Arc::new(Mutex::new(inner)), on_submit: None }
    }

    /// Flips one bit of a value to simulate disk corruption. Returns `false` if the key does not
    /// exist.
    pub fn flip_bit(&self, space: Keyspace, key: &[u8], bit: usize) -> bool {
        let mut inner = self.lock();
        let Inner { durable, readable, .. } = &mut *inner;
        let mut flipped = false;
        for image in [durable, readable] {
            if let Some(byte) =
                image.get_mut(&(space, key.to_vec())).and_then(|value| value.get_mut(bit / 8))
            {
                *byte ^= 1 << (bit % 8);
                flipped = true;
            }
        }
        flipped
    }
}

fn apply(image: &mut Image, batch: &Batch) {
    for write in batch.writes() {
        match write {
            WriteOp::Put(space, key, value) => {
                image.insert((*space, key.clone()), value.clone());
            }
            WriteOp::Delete(space, key) => {
                image.remove(&(*space, key.clone()));
            }
        }
    }
}

/// Returns the keys of `space` in `from..to` and their values, in order.
pub fn pairs<V: Clone>(
    image: &BTreeMap<(Keyspace, Vec<u8>), V>,
    space: Keyspace,
    from: &[u8],
    to: Option<&[u8]>,
) -> Vec<(Vec<u8>, V)> {
    if to.is_some_and(|to| to <= from) {
        return Vec::new();
    }
    let start = Bound::Included((space, from.to_vec()));
    image
        .range((start, Bound::Unbounded))
        .take_while(|((s, key), _)| *s == space && to.is_none_or(|to| key.as_slice() < to))
        .map(|((_, key), value)| (key.clone(), value.clone()))
        .collect()
}

/// Returns the greatest key of `space` and its value.
pub fn last_pair<V>(
    image: &BTreeMap<(Keyspace, Vec<u8>), V>,
    space: Keyspace,
) -> Option<(&Vec<u8>, &V)> {
    // Keyspaces are ordered, so this one ends where the next begins.
    let end = match space {
        Keyspace::Meta => Bound::Excluded((Keyspace::Log, Vec::new())),
        Keyspace::Log => Bound::Excluded((Keyspace::State, Vec::new())),
        Keyspace::State => Bound::Unbounded,
    };
    let mut found = image.range((Bound::Included((space, Vec::new())), end));
    found.next_back().map(|((_, key), value)| (key, value))
}

impl KvEngine for KvMem {
    fn submit(&self, batch: Batch, sync: bool, done: WriteCallback) {
        self.lock().queue.push_back(QueuedWrite { batch, sync, done });
        match &self.on_submit {
            Some(hook) => hook(),
            None => while self.step() {},
        }
    }

    fn get(&self, space: Keyspace, key: &[u8]) -> Result<Option<Vec<u8>>, Error> {
        Ok(self.lock().readable.get(&(space, key.to_vec())).cloned())
    }

    fn range(
        &self,
        space: Keyspace,
        from: &[u8],
        to: Option<&[u8]>,
        visit: &mut RangeVisitor<'_>,
    ) -> Result<(), Error> {
        let found = pairs(&self.lock().readable, space, from, to);
        for (key, value) in &found {
            if visit(key, value).is_break() {
                break;
            }
        }
        Ok(())
    }

    fn last(&self, space: Keyspace) -> Result<Option<KvPair>, Error> {
        let inner = self.lock();
        Ok(last_pair(&inner.readable, space).map(|(key, value)| (key.clone(), value.clone())))
    }
}
