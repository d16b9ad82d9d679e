//! Simulated disk under a Raft store.
//!
//! A [`Disk`] outlives processes and machines. An [`SimKvEngine`] is the key-value engine that one
//! process has open on it. It gives RocksDB's guarantees and no more:
//! - One writer takes all queued batches, writes them, syncs once if any batch asked for it, and
//!   reports completion. Nothing is readable before that.
//! - A process crash loses unwritten data. Written data stays in the page cache. The next process
//!   finds it and syncs it before serving requests, because recovery flushes tables.
//! - A machine crash keeps a prefix of the unsynced data.
//! - After an error, all later writes fail, and it is unknown how much of the failed write
//!   persisted.
//!
//! Two faults violate these guarantees, for experiments that must be evaluated separately:
//! reporting a sync without doing it ([`Disk::set_fake_sync`]) and keeping part of a batch
//! ([`Disk::set_torn_writes`]).

use std::collections::{BTreeMap, VecDeque};
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::Duration;

use quorate_raft::AsyncRuntime as _;
use quorate_raft::storage::kv::{
    Batch, Error, Keyspace, KvEngine, KvPair, RangeVisitor, WriteCallback, WriteOp,
};
use quorate_raft::storage::kv_mem::{last_pair, pairs};
use quorate_types::lock::MutexExt;
use quorate_world::exec::RngStream;
use tokio::sync::Notify;

use crate::Rt;

/// Maximum number of batches in one group commit, as in production.
const GROUP_JOBS_MAX: usize = 256;

type Value = Arc<Vec<u8>>;
type Image = BTreeMap<(Keyspace, Vec<u8>), Value>;

/// One put or delete. The value is shared between images.
type Put = ((Keyspace, Vec<u8>), Option<Value>);

/// Disk latency ranges in microseconds. Each duration is drawn from its range.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct DiskLatency {
    /// Time to write a group.
    pub write_us: (u64, u64),
    /// Time to sync a group.
    pub sync_us: (u64, u64),
    /// Time to open the store.
    pub open_us: (u64, u64),
}

impl Default for DiskLatency {
    /// Latencies of a solid-state disk.
    fn default() -> Self {
        Self { write_us: (10, 60), sync_us: (200, 2_500), open_us: (5_000, 40_000) }
    }
}

struct Inner {
    rng: RngStream,
    latency: DiskLatency,
    durable: Image,
    /// The file with the controller's contact round.
    contact_round: u64,
    snapshot: Option<(Image, u64)>,
    /// Batches in the page cache: written but not synced.
    dirty: Vec<Vec<Put>>,
    /// Minimum duration of a sync.
    min_sync_time: Duration,
    stuck: bool,
    failing: bool,
    fake_sync: bool,
    torn_writes: bool,
    /// ID of the process that has the disk open.
    holder: Option<u64>,
    opened: u64,
}

/// A simulated disk. Clones are handles to the same disk.
#[derive(Clone)]
pub struct Disk {
    inner: Arc<Mutex<Inner>>,
    released: Arc<Notify>,
}

fn apply(image: &mut Image, puts: &[Put]) {
    for (key, value) in puts {
        match value {
            Some(value) => _ = image.insert(key.clone(), value.clone()),
            None => _ = image.remove(key),
        }
    }
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum DiskOp {
    Write,
    Sync,
    Open,
}

fn io_error(text: &str) -> Error {
    Error::Io(text.to_owned())
}

impl Disk {
    /// Creates an empty disk whose latencies and losses are drawn from `rng`.
    pub fn new(rng: RngStream, latency: DiskLatency) -> Self {
        let inner = Inner {
            rng,
            latency,
            durable: Image::new(),
            contact_round: 0,
            snapshot: None,
            dirty: Vec::new(),
            min_sync_time: Duration::ZERO,
            stuck: false,
            failing: false,
            fake_sync: false,
            torn_writes: false,
            holder: None,
            opened: 0,
        };
        Self { inner: Arc::new(Mutex::new(inner)), released: Arc::default() }
    }

    fn lock(&self) -> MutexGuard<'_, Inner> {
        self.inner.lock_unpoisoned()
    }

    // ---- faults ----

    /// Sets the minimum duration of each sync. Zero ends the fault.
    pub fn set_sync_delay(&self, sync: Duration) {
        self.lock().min_sync_time = sync;
    }

    /// While set, no write, sync or open completes.
    pub fn set_stuck(&self, stuck: bool) {
        self.lock().stuck = stuck;
        if !stuck {
            self.released.notify_waiters();
        }
    }

    /// While set, every write, sync and open fails.
    pub fn set_failing(&self, failing: bool) {
        self.lock().failing = failing;
    }

    /// While set, syncs report success but do nothing. This is outside the product's fault model.
    pub fn set_fake_sync(&self, fake_sync: bool) {
        self.lock().fake_sync = fake_sync;
    }

    /// While set, a machine crash may keep part of a batch. This is outside the product's fault
    /// model.
    pub fn set_torn_writes(&self, torn_writes: bool) {
        self.lock().torn_writes = torn_writes;
    }

    /// Releases the disk after its process has exited. Call this after the process's tasks are
    /// dropped.
    pub fn process_died(&self) {
        self.lock().holder = None;
    }

    /// Simulates power loss: a random prefix of the unsynced batches survives. Call this after the
    /// process's tasks are dropped. Returns the numbers of batches kept and lost.
    pub fn machine_died(&self) -> (usize, usize) {
        let mut inner = self.lock();
        inner.holder = None;
        let dirty = std::mem::take(&mut inner.dirty);
        let keep = inner.rng.below(dirty.len() as u64 + 1) as usize;
        let Inner { rng, durable, torn_writes, .. } = &mut *inner;
        for (number, batch) in dirty.iter().enumerate() {
            if number < keep {
                apply(durable, batch);
            } else if *torn_writes && number == keep && !batch.is_empty() {
                let part = rng.below(batch.len() as u64) as usize;
                apply(durable, &batch[..part]);
            }
        }
        (keep, dirty.len() - keep)
    }

    /// Erases all contents, as if the disk were replaced.
    pub fn wipe(&self) {
        let mut inner = self.lock();
        inner.durable.clear();
        inner.contact_round = 0;
        inner.dirty.clear();
    }

    /// Keeps a copy of the durable contents for [`Disk::revert`].
    pub fn snapshot(&self) {
        let mut inner = self.lock();
        inner.snapshot = Some((inner.durable.clone(), inner.contact_round));
    }

    /// Restores the last snapshot, if there is one.
    pub fn revert(&self) {
        let mut inner = self.lock();
        if let Some(snapshot) = inner.snapshot.clone() {
            (inner.durable, inner.contact_round) = snapshot;
            inner.dirty.clear();
        }
    }

    /// Returns whether the disk was never written or has been wiped.
    pub fn is_empty(&self) -> bool {
        let inner = self.lock();
        inner.durable.is_empty() && inner.dirty.is_empty()
    }

    // ---- I/O ----

    pub fn contact_round(&self) -> u64 {
        self.lock().contact_round
    }

    /// Saves the controller's contact round, unless the disk is stuck or failing.
    pub fn save_contact_round(&self, round: u64) {
        let mut inner = self.lock();
        if !inner.stuck && !inner.failing {
            inner.contact_round = round;
        }
    }

    /// Waits for the operation's latency, and then for as long as the disk is stuck.
    async fn simulate_latency(&self, op: DiskOp) {
        let latency = {
            let mut inner = self.lock();
            let (min, max) = match op {
                DiskOp::Write => inner.latency.write_us,
                DiskOp::Sync => inner.latency.sync_us,
                DiskOp::Open => inner.latency.open_us,
            };
            let drawn = Duration::from_micros(inner.rng.between(min, max.max(min)));
            if op == DiskOp::Sync { drawn.max(inner.min_sync_time) } else { drawn }
        };
        Rt::sleep(latency).await;
        loop {
            // Register before the check so that a release in between is not missed.
            let released = self.released.notified();
            if !self.lock().stuck {
                return;
            }
            released.await;
        }
    }

    /// Opens the store for the calling task's process and starts its writer.
    ///
    /// # Errors
    /// The disk is failing, or another process has it open.
    pub async fn open(&self) -> Result<Arc<SimKvEngine>, Error> {
        let error =
            |reason: &str| Error::Open { path: "raft".to_owned(), reason: reason.to_owned() };
        let number = {
            let mut inner = self.lock();
            if inner.holder.is_some() {
                return Err(error("another process has it open"));
            }
            inner.opened += 1;
            inner.holder = Some(inner.opened);
            inner.opened
        };
        let store_lock = StoreLock { disk: self.clone(), holder: number };
        self.simulate_latency(DiskOp::Open).await;
        self.simulate_latency(DiskOp::Sync).await;
        let readable = {
            let mut inner = self.lock();
            if inner.failing {
                return Err(error("input/output error"));
            }
            // Recovery flushes and syncs the data found in the store's log before serving requests.
            if !inner.fake_sync {
                inner.sync();
                inner.durable.clone()
            } else {
                let mut readable = inner.durable.clone();
                inner.dirty.iter().for_each(|batch| apply(&mut readable, batch));
                readable
            }
        };
        let state = EngineState { queue: VecDeque::new(), readable, closed: false };
        let shared = Arc::new(Shared { state: Mutex::new(state), submitted: Notify::new() });
        drop(Rt::spawn(run_writer(shared.clone(), store_lock)));
        Ok(Arc::new(SimKvEngine(shared)))
    }

    /// Returns whether a process has the disk open.
    pub fn is_open(&self) -> bool {
        self.lock().holder.is_some()
    }
}

impl Inner {
    fn sync(&mut self) {
        for batch in std::mem::take(&mut self.dirty) {
            apply(&mut self.durable, &batch);
        }
    }
}

struct StoreLock {
    disk: Disk,
    holder: u64,
}

impl Drop for StoreLock {
    fn drop(&mut self) {
        let mut inner = self.disk.lock();
        if inner.holder == Some(self.holder) {
            inner.holder = None;
        }
    }
}

struct WriteJob {
    puts: Vec<Put>,
    sync: bool,
    done: WriteCallback,
}

struct EngineState {
    queue: VecDeque<WriteJob>,
    readable: Image,
    closed: bool,
}

struct Shared {
    state: Mutex<EngineState>,
    submitted: Notify,
}

impl Shared {
    fn lock(&self) -> MutexGuard<'_, EngineState> {
        self.state.lock_unpoisoned()
    }
}

/// A store opened by one process. Dropping it completes the queued writes and releases the disk.
pub struct SimKvEngine(Arc<Shared>);

impl Drop for SimKvEngine {
    fn drop(&mut self) {
        self.0.lock().closed = true;
        self.0.submitted.notify_one();
    }
}

/// A group being written. If the process crashes during the write, a prefix remains.
struct InFlight<'a> {
    disk: &'a Disk,
    batches: Vec<Vec<Put>>,
    written: bool,
}

impl InFlight<'_> {
    fn written(&mut self) {
        self.written = true;
        self.disk.lock().dirty.append(&mut self.batches);
    }
}

impl Drop for InFlight<'_> {
    fn drop(&mut self) {
        if !self.written {
            let mut inner = self.disk.lock();
            let keep = inner.rng.below(self.batches.len() as u64 + 1) as usize;
            inner.dirty.extend(self.batches.drain(..).take(keep));
        }
    }
}

/// Runs the writer until the engine is closed and the queue is empty.
async fn run_writer(shared: Arc<Shared>, store_lock: StoreLock) {
    let mut failed: Option<Error> = None;
    loop {
        let (group, closed) = {
            let mut state = shared.lock();
            let count = state.queue.len().min(GROUP_JOBS_MAX);
            (state.queue.drain(..count).collect::<Vec<WriteJob>>(), state.closed)
        };
        if group.is_empty() {
            if closed {
                return;
            }
            shared.submitted.notified().await;
            continue;
        }
        if failed.is_none() {
            let batches = group.iter().map(|job| job.puts.clone()).collect();
            let sync = group.iter().any(|job| job.sync);
            failed = write_group(&store_lock.disk, batches, sync).await.err();
        }
        if failed.is_none() {
            let mut state = shared.lock();
            group.iter().for_each(|job| apply(&mut state.readable, &job.puts));
        }
        // Run callbacks outside the lock: they may read or write again.
        for job in group {
            (job.done)(failed.clone().map_or(Ok(()), Err));
        }
    }
}

async fn write_group(disk: &Disk, batches: Vec<Vec<Put>>, sync: bool) -> Result<(), Error> {
    let group = batches.len();
    let mut in_flight = InFlight { disk, batches, written: false };
    disk.simulate_latency(DiskOp::Write).await;
    if disk.lock().failing {
        return Err(io_error("write: input/output error"));
    }
    in_flight.written();
    if !sync {
        return Ok(());
    }
    disk.simulate_latency(DiskOp::Sync).await;
    let mut inner = disk.lock();
    if inner.failing {
        // The kernel may have dropped any suffix of the data to be synced.
        let whole = inner.dirty.len();
        let lost = inner.rng.below(whole.min(group) as u64 + 1) as usize;
        inner.dirty.truncate(whole - lost);
        return Err(io_error("sync: input/output error"));
    }
    if !inner.fake_sync {
        inner.sync();
    }
    Ok(())
}

impl KvEngine for SimKvEngine {
    fn submit(&self, batch: Batch, sync: bool, done: WriteCallback) {
        let put = |write: &WriteOp| match write {
            WriteOp::Put(space, key, value) => {
                ((*space, key.clone()), Some(Arc::new(value.clone())))
            }
            WriteOp::Delete(space, key) => ((*space, key.clone()), None),
        };
        let puts = batch.writes().iter().map(put).collect();
        self.0.lock().queue.push_back(WriteJob { puts, sync, done });
        self.0.submitted.notify_one();
    }

    fn get(&self, space: Keyspace, key: &[u8]) -> Result<Option<Vec<u8>>, Error> {
        let state = self.0.lock();
        Ok(state.readable.get(&(space, key.to_vec())).map(|value| value.to_vec()))
    }

    fn range(
        &self,
        space: Keyspace,
        from: &[u8],
        to: Option<&[u8]>,
        visit: &mut RangeVisitor<'_>,
    ) -> Result<(), Error> {
        let found = pairs(&self.0.lock().readable, space, from, to);
        for (key, value) in &found {
            if visit(key, value).is_break() {
                break;
            }
        }
        Ok(())
    }

    fn last(&self, space: Keyspace) -> Result<Option<KvPair>, Error> {
        let state = self.0.lock();
        Ok(last_pair(&state.readable, space).map(|(key, value)| (key.clone(), value.to_vec())))
    }
}
