//! Storage of the Raft log and vote on a key-value engine.
//!
//! Crash tests check each of these rules:
//! - Writes reach the engine in the order openraft issues them, and the engine keeps that order, so
//!   a crash leaves a prefix.
//! - A vote's term and candidate are durable before `save_vote` returns. Entries are durable before
//!   their callback is called.
//! - Truncations, purges and the commit index are written unsynced, ahead of the next synced write.
//!   Losing them repeats work, but never exposes an entry that a later synced write replaced.
//! - The Raft core task never waits for the disk, except for the vote, which openraft awaits there.
//!   That wait has a timeout.

use std::fmt::Debug;
use std::io;
use std::ops::{Bound, ControlFlow, Range, RangeBounds};
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::Duration;

use openraft::async_runtime::{Oneshot, OneshotSender};
use openraft::storage::{IOFlushed, RaftLogStorage};
use openraft::{AsyncRuntime, Instant, LogState, OptionalSend, RaftLogReader};
use quorate_domain::mutant::{Mutant, without};
use quorate_types::lock::MutexExt;

use crate::health::append_monitor::AppendMonitor;
use crate::storage::kv::{Batch, Error, Keyspace, KvEngine};
use crate::storage::log_tail::{LogTail, next_index};
use crate::storage::record;
use crate::types::{Entry, LogId, TypeConfig, Vote};

pub(crate) const VOTE_KEY: &[u8] = b"vote";
pub(crate) const COMMITTED_KEY: &[u8] = b"committed";
pub(crate) const PURGED_KEY: &[u8] = b"purged";

/// Size limit of one read for replication, to keep messages small. The read ends after the entry
/// that crosses the limit.
const READ_BYTES_MAX: usize = 1 << 20;

/// Timeout for writing a vote. The core is blocked meanwhile, and its incoming messages pile up
/// until it deadlocks. A store that takes longer counts as failed and is reopened.
const VOTE_WRITE_TIMEOUT: Duration = Duration::from_secs(10);

struct Shared<RT: AsyncRuntime> {
    engine: Arc<dyn KvEngine>,
    tail: Mutex<LogTail>,
    writes: AtomicU64,
    monitor: Arc<AppendMonitor<RT>>,
}

/// The Raft log. Clones share one log.
pub struct LogStore<RT: AsyncRuntime>(Arc<Shared<RT>>);

impl<RT: AsyncRuntime> Clone for LogStore<RT> {
    fn clone(&self) -> Self {
        Self(self.0.clone())
    }
}

fn key(index: u64) -> [u8; 8] {
    index.to_be_bytes()
}

/// Writes `batch` and waits until it is durable.
pub(crate) async fn write_synced<RT: AsyncRuntime>(
    engine: &dyn KvEngine,
    batch: Batch,
) -> Result<(), Error> {
    submit_synced::<RT>(engine, batch).await.unwrap_or(Err(Error::Closed))
}

/// Queues a synced write of `batch` immediately. The future resolves when it completes.
pub(crate) fn submit_synced<RT: AsyncRuntime>(
    engine: &dyn KvEngine,
    batch: Batch,
) -> <RT::Oneshot as Oneshot>::Receiver<Result<(), Error>> {
    let (tx, rx) = <RT::Oneshot as Oneshot>::channel();
    engine.submit(
        batch,
        true,
        Box::new(move |result| {
            // The receiver is gone if the core has stopped.
            let _ = tx.send(result);
        }),
    );
    rx
}

impl<RT: AsyncRuntime> LogStore<RT> {
    /// Opens the Raft log on `engine`. Verifies every entry, so that corruption stops the node at
    /// startup and not during an election.
    pub fn open(engine: Arc<dyn KvEngine>) -> Result<Self, Error> {
        Self::load(engine, false)
    }

    /// Opens the log for openraft's test suite, whose logs start at any index. A real log starts
    /// with the first membership at index 0, and is corrupt if that entry is missing without a
    /// purge.
    pub fn open_for_suite(engine: Arc<dyn KvEngine>) -> Result<Self, Error> {
        Self::load(engine, true)
    }

    fn load(engine: Arc<dyn KvEngine>, any_first_index: bool) -> Result<Self, Error> {
        let purged: Option<LogId> = record::get(&*engine, Keyspace::Meta, PURGED_KEY)?;
        let mut bounds: Option<(LogId, LogId)> = None;
        let mut problem = None;
        engine.range(
            Keyspace::Log,
            &[],
            None,
            &mut |raw_key, raw| match record::decode::<Entry>(Keyspace::Log, raw_key, raw) {
                Ok(Entry { log_id, .. }) => {
                    let follows = bounds.map_or_else(
                        || {
                            log_id.index == next_index(purged)
                                || (any_first_index && purged.is_none())
                        },
                        |(_, last)| log_id.index == last.index + 1,
                    );
                    if !follows || raw_key != key(log_id.index) {
                        problem = Some(gap_error(
                            bounds.map_or(next_index(purged), |(_, last)| last.index),
                        ));
                        return ControlFlow::Break(());
                    }
                    bounds = Some((bounds.map_or(log_id, |(first, _)| first), log_id));
                    ControlFlow::Continue(())
                }
                Err(e) => {
                    problem = Some(e);
                    ControlFlow::Break(())
                }
            },
        )?;
        if let Some(e) = problem {
            return Err(e);
        }
        let mut tail = LogTail::new(purged, bounds);
        if any_first_index {
            tail = tail.allow_any_first_index();
        }
        tail.vote = record::get(&*engine, Keyspace::Meta, VOTE_KEY)?;
        tail.committed = record::get(&*engine, Keyspace::Meta, COMMITTED_KEY)?;
        Ok(Self(Arc::new(Shared {
            engine,
            tail: Mutex::new(tail),
            writes: AtomicU64::new(0),
            monitor: Arc::default(),
        })))
    }

    /// Returns `true` if the Raft store has never held a vote or a log entry.
    pub fn is_empty(&self) -> bool {
        let tail = self.tail();
        tail.vote.is_none() && tail.last().is_none()
    }

    /// Returns `true` if an entry from an elected leader was stored, that is, more than the initial
    /// membership that a founder writes at index 0.
    pub fn is_established(&self) -> bool {
        self.tail().last().is_some_and(|last| last.index > 0)
    }

    /// Checks that the stored vote is not older than the last entry. An entry is accepted only
    /// after the vote of its term is durable. A store that has lost its vote would vote twice.
    pub fn check_vote(&self) -> Result<(), Error> {
        let tail = self.tail();
        let voted = tail.vote.map_or(0, |vote| vote.leader_id.term);
        match tail.last().filter(|last| last.leader_id.term > voted) {
            None => Ok(()),
            Some(last) => Err(Error::Corrupt {
                what: "vote".to_owned(),
                reason: format!("the stored vote is older than Raft log entry {}", last.index),
            }),
        }
    }

    /// Returns the last vote that was saved.
    pub(crate) fn vote(&self) -> Option<Vote> {
        self.tail().vote
    }

    /// Returns the last entry that was purged because a snapshot covers it.
    pub fn purged(&self) -> Option<LogId> {
        self.tail().purged()
    }

    /// Returns the monitor of append latency.
    pub fn monitor(&self) -> Arc<AppendMonitor<RT>> {
        self.0.monitor.clone()
    }

    /// Checks whether the disk completes a synced write in the given time. Returns `false`
    /// immediately if the previous probe is still pending.
    pub async fn probe_disk(&self, timeout: Duration) -> bool {
        if !self.0.monitor.begin_probe() {
            return false;
        }
        let (tx, rx) = <RT::Oneshot as Oneshot>::channel();
        let monitor = self.0.monitor.clone();
        let done = move |result: Result<(), Error>| {
            // A failed store is treated like a hung one: the probe stays pending.
            if result.is_ok() {
                monitor.end_probe();
            }
            // The receiver is gone after a timeout.
            let _ = tx.send(result.is_ok());
        };
        self.0.engine.submit(Batch::new(), true, Box::new(done));
        matches!(RT::timeout(timeout, rx).await, Ok(Ok(true)))
    }

    fn tail(&self) -> MutexGuard<'_, LogTail> {
        self.0.tail.lock_unpoisoned()
    }

    /// Queues a batch without awaiting it. A failure surfaces at the next awaited write.
    fn submit_unsynced(&self, batch: Batch) {
        self.0.engine.submit(batch, false, Box::new(|_| {}));
    }

    /// Returns the stored entries in `range`, in order and without gaps. Stops once their size
    /// reaches `bytes_max`.
    fn read(&self, range: Range<u64>, bytes_max: usize) -> Result<Vec<Entry>, Error> {
        let (wanted, on_disk, from_memory) = {
            let tail = self.tail();
            let stored = tail.index_range();
            let wanted = range.start.max(stored.start)..range.end.min(stored.end);
            let (on_disk, from_memory) = tail.read(wanted.clone());
            (wanted, on_disk, from_memory)
        };
        let mut entries = Vec::new();
        let mut bytes = 0;
        let mut problem = None;
        if !on_disk.is_empty() {
            let (from, to) = (key(on_disk.start), key(on_disk.end));
            self.0.engine.range(Keyspace::Log, &from, Some(&to), &mut |raw_key, raw| {
                match record::decode::<Entry>(Keyspace::Log, raw_key, raw) {
                    Ok(entry) => entries.push(entry),
                    Err(e) => problem = Some(e),
                }
                bytes += raw.len();
                if problem.is_some() || bytes >= bytes_max {
                    ControlFlow::Break(())
                } else {
                    ControlFlow::Continue(())
                }
            })?;
        }
        if let Some(e) = problem {
            return Err(e);
        }
        for (entry, size) in from_memory {
            if bytes >= bytes_max {
                break;
            }
            bytes += size;
            entries.push(entry);
        }
        // A purge or truncation may have run since the bounds were read. Entries that it removed
        // may be missing at either end; all others must be present.
        let stored = self.tail().index_range();
        let start = wanted.start.max(stored.start);
        let end = if bytes < bytes_max { wanted.end.min(stored.end) } else { start };
        entries.retain(|e| e.log_id.index >= start);
        let contiguous = (start..).zip(&entries).all(|(index, e)| e.log_id.index == index);
        if !contiguous || start + (entries.len() as u64) < end {
            return Err(gap_error(start));
        }
        Ok(entries)
    }
}

fn gap_error(near: u64) -> Error {
    Error::Corrupt {
        what: "log".to_owned(),
        reason: format!("entries are missing at or after index {near}"),
    }
}

fn half_open(range: &impl RangeBounds<u64>) -> Range<u64> {
    let start = match range.start_bound() {
        Bound::Included(i) => *i,
        Bound::Excluded(i) => i.saturating_add(1),
        Bound::Unbounded => 0,
    };
    let end = match range.end_bound() {
        Bound::Included(i) => i.saturating_add(1),
        Bound::Excluded(i) => *i,
        Bound::Unbounded => u64::MAX,
    };
    start..end
}

impl<RT: AsyncRuntime> RaftLogReader<TypeConfig<RT>> for LogStore<RT> {
    async fn try_get_log_entries<RB: RangeBounds<u64> + Clone + Debug + OptionalSend>(
        &mut self,
        range: RB,
    ) -> Result<Vec<Entry>, io::Error> {
        Ok(self.read(half_open(&range), usize::MAX)?)
    }

    async fn limited_get_log_entries(
        &mut self,
        start: u64,
        end: u64,
    ) -> Result<Vec<Entry>, io::Error> {
        Ok(self.read(start..end, READ_BYTES_MAX)?)
    }

    async fn read_vote(&mut self) -> Result<Option<Vote>, io::Error> {
        Ok(self.tail().vote)
    }
}

impl<RT: AsyncRuntime> RaftLogStorage<TypeConfig<RT>> for LogStore<RT> {
    type LogReader = Self;

    async fn get_log_state(&mut self) -> Result<LogState<TypeConfig<RT>>, io::Error> {
        let tail = self.tail();
        Ok(LogState { last_purged_log_id: tail.purged(), last_log_id: tail.last() })
    }

    async fn get_log_reader(&mut self) -> Self {
        self.clone()
    }

    async fn save_vote(&mut self, vote: &Vote) -> Result<(), io::Error> {
        let mut batch = Batch::new();
        record::put(&mut batch, Keyspace::Meta, VOTE_KEY, vote)?;
        // That the candidate has won is no promise: a restarted leader needs a new election anyway.
        let is_same_choice = self.vote().is_some_and(|saved| saved.leader_id == vote.leader_id);
        if is_same_choice || without(Mutant::VoteNotSynced) {
            self.submit_unsynced(batch);
        } else {
            let started = RT::Instant::now();
            let written = write_synced::<RT>(&*self.0.engine, batch);
            let late = || {
                Error::Io(format!("timed out after {VOTE_WRITE_TIMEOUT:?} writing a vote to disk"))
            };
            RT::timeout(VOTE_WRITE_TIMEOUT, written).await.unwrap_or_else(|_| Err(late()))?;
            self.0.monitor.end_sync(started);
        }
        self.tail().vote = Some(*vote);
        self.0.monitor.note_vote(*vote);
        Ok(())
    }

    async fn save_committed(&mut self, committed: Option<LogId>) -> Result<(), io::Error> {
        let mut batch = Batch::new();
        match &committed {
            Some(id) => record::put(&mut batch, Keyspace::Meta, COMMITTED_KEY, id)?,
            None => batch.delete(Keyspace::Meta, COMMITTED_KEY),
        }
        self.tail().committed = committed;
        self.submit_unsynced(batch);
        Ok(())
    }

    async fn read_committed(&mut self) -> Result<Option<LogId>, io::Error> {
        Ok(self.tail().committed)
    }

    async fn append<I>(
        &mut self,
        entries: I,
        callback: IOFlushed<TypeConfig<RT>>,
    ) -> Result<(), io::Error>
    where
        I: IntoIterator<Item = Entry> + OptionalSend,
        I::IntoIter: OptionalSend,
    {
        let number = self.0.writes.fetch_add(1, Ordering::Relaxed) + 1;
        let mut batch = Batch::new();
        for entry in entries {
            let index = key(entry.log_id.index);
            let value = record::add_checksum(Keyspace::Log, &index, &record::encode(&entry)?);
            self.tail().append(entry, value.len(), number).map_err(io::Error::other)?;
            batch.put(Keyspace::Log, index, value);
        }
        self.0.monitor.begin(number);
        let shared = self.0.clone();
        // Do not hold the tail lock here: the engine may call back synchronously.
        self.0.engine.submit(
            batch,
            !without(Mutant::AppendNotSynced),
            Box::new(move |result| {
                // A failed append stays in flight, so that the watchdog can see it as stalled.
                if result.is_ok() {
                    shared.tail.lock_unpoisoned().mark_written(number);
                    shared.monitor.end(number);
                }
                callback.io_completed(result.map_err(io::Error::from));
            }),
        );
        Ok(())
    }

    async fn truncate_after(&mut self, last_log_id: Option<LogId>) -> Result<(), io::Error> {
        let removed = self.tail().truncate_after(last_log_id);
        let mut batch = Batch::new();
        for index in removed {
            batch.delete(Keyspace::Log, key(index));
        }
        self.submit_unsynced(batch);
        Ok(())
    }

    async fn purge(&mut self, log_id: LogId) -> Result<(), io::Error> {
        let (removed, purged) = {
            let mut tail = self.tail();
            (tail.purge(log_id), tail.purged())
        };
        let mut batch = Batch::new();
        if let Some(purged) = purged {
            record::put(&mut batch, Keyspace::Meta, PURGED_KEY, &purged)?;
        }
        for index in removed {
            batch.delete(Keyspace::Log, key(index));
        }
        self.submit_unsynced(batch);
        Ok(())
    }
}
