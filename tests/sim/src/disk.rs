//! Simulated disk under a Raft store.
//!
//! A [`Disk`] outlives processes and machines. An [`Engine`] is the key-value engine that one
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
//! reporting a sync without doing it ([`Disk::lie`]) and keeping part of a batch ([`Disk::tear`]).

use std::collections::{BTreeMap, VecDeque};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use quorate_raft::AsyncRuntime as _;
use quorate_raft::kv::{Batch, Done, Error, KvEngine, Pair, Space, Visit, Write};
use quorate_raft::kv_mem::{last_pair, pairs};
use quorate_world::exec::Stream;
use tokio::sync::Notify;

use crate::Rt;

/// Maximum number of batches in one group commit, as in production.
const GROUP_JOBS_MAX: usize = 256;

type Value = Arc<Vec<u8>>;
type Image = BTreeMap<(Space, Vec<u8>), Value>;

/// One put or delete. The value is shared between images.
type Put = ((Space, Vec<u8>), Option<Value>);

/// Disk latency ranges in microseconds. Each duration is drawn from its range.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Speed {
    /// Time to write a group.
    pub write_us: (u64, u64),
    /// Time to sync a group.
    pub sync_us: (u64, u64),
    /// Time to open the store.
    pub open_us: (u64, u64),
}

impl Default for Speed {
    /// Latencies of a solid-state disk.
    fn default() -> Self {
        Self { write_us: (10, 60), sync_us: (200, 2_500), open_us: (5_000, 40_000) }
    }
}

struct Inner {
    rng: Stream,
    speed: Speed,
    durable: Image,
    snapshot: Option<Image>,
    /// Batches in the page cache: written but not synced.
    dirty: Vec<Vec<Put>>,
    /// Minimum duration of a sync.
    slowness: Duration,
    stuck: bool,
    failing: bool,
    lying: bool,
    tearing: bool,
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
enum Work {
    Write,
    Sync,
    Open,
}

fn io(text: &str) -> Error {
    Error::Io(text.to_owned())
}

impl Disk {
    /// Creates an empty disk whose latencies and losses are drawn from `rng`.
    pub fn new(rng: Stream, speed: Speed) -> Self {
        let inner = Inner {
            rng,
            speed,
            durable: Image::new(),
            snapshot: None,
            dirty: Vec::new(),
            slowness: Duration::ZERO,
            stuck: false,
            failing: false,
            lying: false,
            tearing: false,
            holder: None,
            opened: 0,
        };
        Self { inner: Arc::new(Mutex::new(inner)), released: Arc::default() }
    }

    fn lock(&self) -> MutexGuard<'_, Inner> {
        self.inner.lock().unwrap_or_else(PoisonError::into_inner)
    }

    // ---- faults ----

    /// Sets the minimum duration of each sync. Zero ends the fault.
    pub fn slow(&self, sync: Duration) {
        self.lock().slowness = sync;
    }

    /// While set, no write, sync or open completes.
    pub fn stick(&self, stuck: bool) {
        self.lock().stuck = stuck;
        if !stuck {
            self.released.notify_waiters();
        }
    }

    /// While set, every write, sync and open fails.
    pub fn fail(&self, failing: bool) {
        self.lock().failing = failing;
    }

    /// While set, syncs report success but do nothing. This is outside the product's fault model.
    pub fn lie(&self, lying: bool) {
        self.lock().lying = lying;
    }

    /// While set, a machine crash may keep part of a batch. This is outside the product's fault
    /// model.
    pub fn tear(&self, tearing: bool) {
        self.lock().tearing = tearing;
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
        let Inner { rng, durable, tearing, .. } = &mut *inner;
        for (number, batch) in dirty.iter().enumerate() {
            if number < keep {
                apply(durable, batch);
            } else if *tearing && number == keep && !batch.is_empty() {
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
        inner.dirty.clear();
    }

    /// Keeps a copy of the durable contents for [`Disk::revert`].
    pub fn snapshot(&self) {
        let mut inner = self.lock();
        inner.snapshot = Some(inner.durable.clone());
    }

    /// Restores the last snapshot, if there is one.
    pub fn revert(&self) {
        let mut inner = self.lock();
        if let Some(snapshot) = inner.snapshot.clone() {
            inner.durable = snapshot;
            inner.dirty.clear();
        }
    }

    /// Returns whether the disk was never written or has been wiped.
    pub fn is_empty(&self) -> bool {
        let inner = self.lock();
        inner.durable.is_empty() && inner.dirty.is_empty()
    }

    // ---- I/O ----

    /// Waits for the operation's latency, and then for as long as the disk is stuck.
    async fn work(&self, work: Work) {
        let takes = {
            let mut inner = self.lock();
            let (least, most) = match work {
                Work::Write => inner.speed.write_us,
                Work::Sync => inner.speed.sync_us,
                Work::Open => inner.speed.open_us,
            };
            let drawn = Duration::from_micros(inner.rng.between(least, most.max(least)));
            if work == Work::Sync { drawn.max(inner.slowness) } else { drawn }
        };
        Rt::sleep(takes).await;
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
    pub async fn open(&self) -> Result<Arc<Engine>, Error> {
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
        let held = Held { disk: self.clone(), number };
        self.work(Work::Open).await;
        self.work(Work::Sync).await;
        let readable = {
            let mut inner = self.lock();
            if inner.failing {
                return Err(error("input/output error"));
            }
            // Recovery flushes and syncs the data found in the store's log before serving requests.
            if !inner.lying {
                inner.sync();
                inner.durable.clone()
            } else {
                let mut readable = inner.durable.clone();
                inner.dirty.iter().for_each(|batch| apply(&mut readable, batch));
                readable
            }
        };
        let state = State { queue: VecDeque::new(), readable, closed: false };
        let shared = Arc::new(Shared { state: Mutex::new(state), submitted: Notify::new() });
        drop(Rt::spawn(write(shared.clone(), held)));
        Ok(Arc::new(Engine(shared)))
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

struct Held {
    disk: Disk,
    number: u64,
}

impl Drop for Held {
    fn drop(&mut self) {
        let mut inner = self.disk.lock();
        if inner.holder == Some(self.number) {
            inner.holder = None;
        }
    }
}

struct Job {
    puts: Vec<Put>,
    sync: bool,
    done: Done,
}

struct State {
    queue: VecDeque<Job>,
    readable: Image,
    closed: bool,
}

struct Shared {
    state: Mutex<State>,
    submitted: Notify,
}

impl Shared {
    fn lock(&self) -> MutexGuard<'_, State> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// A store opened by one process. Dropping it completes the queued writes and releases the disk.
pub struct Engine(Arc<Shared>);

impl Drop for Engine {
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
async fn write(shared: Arc<Shared>, held: Held) {
    let mut failed: Option<Error> = None;
    loop {
        let (group, closed) = {
            let mut state = shared.lock();
            let count = state.queue.len().min(GROUP_JOBS_MAX);
            (state.queue.drain(..count).collect::<Vec<Job>>(), state.closed)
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
            failed = carry_out(&held.disk, batches, sync).await.err();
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

async fn carry_out(disk: &Disk, batches: Vec<Vec<Put>>, sync: bool) -> Result<(), Error> {
    let group = batches.len();
    let mut in_flight = InFlight { disk, batches, written: false };
    disk.work(Work::Write).await;
    if disk.lock().failing {
        return Err(io("write: input/output error"));
    }
    in_flight.written();
    if !sync {
        return Ok(());
    }
    disk.work(Work::Sync).await;
    let mut inner = disk.lock();
    if inner.failing {
        // The kernel may have dropped any suffix of the data to be synced.
        let whole = inner.dirty.len();
        let lost = inner.rng.below(whole.min(group) as u64 + 1) as usize;
        inner.dirty.truncate(whole - lost);
        return Err(io("sync: input/output error"));
    }
    if !inner.lying {
        inner.sync();
    }
    Ok(())
}

impl KvEngine for Engine {
    fn submit(&self, batch: Batch, sync: bool, done: Done) {
        let put = |write: &Write| match write {
            Write::Put(space, key, value) => ((*space, key.clone()), Some(Arc::new(value.clone()))),
            Write::Delete(space, key) => ((*space, key.clone()), None),
        };
        let puts = batch.writes().iter().map(put).collect();
        self.0.lock().queue.push_back(Job { puts, sync, done });
        self.0.submitted.notify_one();
    }

    fn get(&self, space: Space, key: &[u8]) -> Result<Option<Vec<u8>>, Error> {
        let state = self.0.lock();
        Ok(state.readable.get(&(space, key.to_vec())).map(|value| value.to_vec()))
    }

    fn range(
        &self,
        space: Space,
        from: &[u8],
        to: Option<&[u8]>,
        visit: &mut Visit<'_>,
    ) -> Result<(), Error> {
        let found = pairs(&self.0.lock().readable, space, from, to);
        for (key, value) in &found {
            if visit(key, value).is_break() {
                break;
            }
        }
        Ok(())
    }

    fn last(&self, space: Space) -> Result<Option<Pair>, Error> {
        let state = self.0.lock();
        Ok(last_pair(&state.readable, space).map(|(key, value)| (key.clone(), value.to_vec())))
    }
}
