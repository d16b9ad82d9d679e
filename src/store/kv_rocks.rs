//! RocksDB key-value engine, used in production.
//!
//! Only the writer thread of [`KvRocks`] waits for the disk. It does group commit: it writes all
//! queued batches to RocksDB's WAL with one sync, then calls their callbacks.

use std::path::Path;
use std::sync::mpsc::{Receiver, Sender, channel};
use std::sync::{Arc, Mutex};
use std::thread::JoinHandle;

use quorate_host::fs::PrivateDir;
use quorate_raft::storage::kv::{
    Batch, Error, Keyspace, KvEngine, KvPair, RangeVisitor, WriteCallback, WriteOp,
};
use quorate_types::lock::MutexExt;
use rocksdb::{
    BlockBasedOptions, Cache, DB, DBCompressionType, DBRawIterator, DBRecoveryMode, ErrorKind,
    LogLevel, Options, ReadOptions, WriteBatch, WriteOptions,
};

use crate::wal_check;

/// Size of a memtable; two exist at a time. The Raft state is a few megabytes, and the whole daemon
/// should stay below 40 MB of memory.
const WRITE_BUFFER_BYTES: usize = 1 << 20;
const BLOCK_CACHE_BYTES: usize = 512 << 10;
const OPEN_FILES_MAX: i32 = 64;
const INFO_LOG_BYTES_MAX: usize = 256 << 10;
const INFO_LOGS_MAX: usize = 2;
/// Maximum number of write batches in one group commit to RocksDB.
const GROUP_JOBS_MAX: usize = 256;
const GROUP_BYTES_MAX: usize = 4 << 20;

struct WriteJob {
    batch: Batch,
    sync: bool,
    done: WriteCallback,
}

/// A RocksDB database with one column family. Each key is prefixed with the tag of its keyspace.
pub struct KvRocks {
    db: Arc<DB>,
    jobs: Mutex<Option<Sender<WriteJob>>>,
    writer: Option<JoinHandle<()>>,
    /// Must outlive the database, which opens its files by this name.
    _dir: Arc<PrivateDir>,
}

impl KvRocks {
    /// Whether `dir` is known to contain no database.
    pub fn is_absent(dir: &Path) -> bool {
        dir.join("CURRENT").try_exists().is_ok_and(|exists| !exists)
    }

    /// Opens or creates the database in `dir`. Blocks on the disk, so call it before starting other
    /// work.
    ///
    /// Accepts a RocksDB WAL whose last write was truncated or torn by a crash, because that write
    /// was never reported as synced. Any other WAL damage is [`Error::Corrupt`].
    pub fn open(dir: &Path) -> Result<Self, Error> {
        let path = dir.display().to_string();
        let error = |e: rocksdb::Error| match e.kind() {
            ErrorKind::Corruption => Error::Corrupt { what: path.clone(), reason: e.to_string() },
            _ => Error::Open { path: path.clone(), reason: e.to_string() },
        };
        let failed = |e: std::io::Error| Error::Open { path: path.clone(), reason: e.to_string() };
        let dir = Arc::new(PrivateDir::new(dir).map_err(failed)?);
        wal_check::check_dir(dir.path())?;
        let db = Arc::new(DB::open(&options(), dir.path()).map_err(error)?);
        let (jobs, queue) = channel();
        let writer = {
            let (db, dir) = (db.clone(), dir.clone());
            std::thread::Builder::new()
                .name("raft-writer".to_owned())
                .spawn(move || {
                    quorate_host::priority::raise_daemon_thread();
                    write_loop(&db, &queue);
                    drop((db, dir));
                })
                .map_err(failed)?
        };
        Ok(Self { db, jobs: Mutex::new(Some(jobs)), writer: Some(writer), _dir: dir })
    }

    /// Flushes the memtable to a table file. For tests that corrupt table files.
    pub fn flush(&self) -> Result<(), Error> {
        self.db.flush().map_err(|e| Error::Io(e.to_string()))
    }
}

impl Drop for KvRocks {
    /// Completes the queued writes, then closes the database. If a callback on the writer thread
    /// held the last handle, the thread exits without being joined.
    fn drop(&mut self) {
        drop(self.jobs.lock_unpoisoned().take());
        if let Some(writer) = self.writer.take()
            && writer.thread().id() != std::thread::current().id()
        {
            // A writer panic has already been reported to every pending write.
            let _ = writer.join();
        }
    }
}

fn options() -> Options {
    let mut o = Options::default();
    o.create_if_missing(true);
    // A crash during a write leaves a truncated record at the end of the WAL, and such a write was
    // never acknowledged. A record with missing pages is cut off before RocksDB opens the WAL.
    // `AbsoluteConsistency` would refuse to start after every power failure. `PointInTime` (the
    // default) would stop silently at a flipped bit in the middle and drop the acknowledged entries
    // after it.
    o.set_wal_recovery_mode(DBRecoveryMode::TolerateCorruptedTailRecords);
    // Recycled WAL files end in old records, which that mode cannot distinguish from corruption.
    o.set_recycle_log_file_num(0);
    // The manifest records each closed WAL file and its size, so a missing file stops the node.
    o.set_track_and_verify_wals_in_manifest(true);
    o.set_paranoid_checks(true);
    o.set_compression_type(DBCompressionType::None);
    o.set_write_buffer_size(WRITE_BUFFER_BYTES);
    o.set_max_write_buffer_number(2);
    o.set_target_file_size_base(4 << 20);
    o.set_max_open_files(OPEN_FILES_MAX);
    o.set_max_file_opening_threads(1);
    o.set_max_background_jobs(2);
    o.set_max_manifest_file_size(1 << 20);
    // There is only one writer thread.
    o.set_allow_concurrent_memtable_write(false);
    // Limit the info log in size, and to what an operator may need.
    o.set_log_level(LogLevel::Warn);
    o.set_max_log_file_size(INFO_LOG_BYTES_MAX);
    o.set_keep_log_file_num(INFO_LOGS_MAX);
    o.set_stats_dump_period_sec(0);
    o.set_stats_persist_period_sec(0);
    let mut table = BlockBasedOptions::default();
    table.set_block_cache(&Cache::new_lru_cache(BLOCK_CACHE_BYTES));
    table.set_cache_index_and_filter_blocks(true);
    o.set_block_based_table_factory(&table);
    o
}

/// Runs the writer thread until the last sender is dropped and the queue is empty.
///
/// Each group is one WAL record and is durable before the next begins. So no record follows one
/// that a power failure tore, which is how `wal_check` distinguishes a torn write from corruption.
/// Batches without sync wait here and are written with the next synced batch.
fn write_loop(db: &DB, queue: &Receiver<WriteJob>) {
    let mut write_options = WriteOptions::default();
    write_options.set_sync(true);
    let mut failed: Option<Error> = None;
    while let Ok(first) = queue.recv() {
        let mut sync = first.sync;
        let mut group = WriteBatch::default();
        add_to_group(&mut group, &first.batch);
        let mut callbacks = vec![first.done];
        while callbacks.len() < GROUP_JOBS_MAX && group.size_in_bytes() < GROUP_BYTES_MAX {
            let next = if sync { queue.try_recv().ok() } else { queue.recv().ok() };
            let Some(job) = next else { break };
            add_to_group(&mut group, &job.batch);
            sync |= job.sync;
            callbacks.push(job.done);
        }
        if failed.is_none() {
            failed = db.write_opt(group, &write_options).err().map(|e| read_error(&e));
        }
        // After a failure the disk contents are unknown, so no later write may succeed.
        for done in callbacks {
            done(failed.clone().map_or(Ok(()), Err));
        }
    }
}

fn add_to_group(group: &mut WriteBatch, batch: &Batch) {
    for write in batch.writes() {
        match write {
            WriteOp::Put(space, key, value) => group.put(full_key(*space, key), value),
            WriteOp::Delete(space, key) => group.delete(full_key(*space, key)),
        }
    }
}

fn full_key(space: Keyspace, key: &[u8]) -> Vec<u8> {
    let mut full = Vec::with_capacity(1 + key.len());
    full.push(space.tag());
    full.extend_from_slice(key);
    full
}

fn read_error(e: &rocksdb::Error) -> Error {
    match e.kind() {
        ErrorKind::Corruption => {
            Error::Corrupt { what: "database file".to_owned(), reason: e.to_string() }
        }
        _ => Error::Io(e.to_string()),
    }
}

fn read_options() -> ReadOptions {
    let mut opts = ReadOptions::default();
    opts.set_verify_checksums(true);
    opts
}

/// Returns the key at `cursor`, without its tag, and the value. Returns `None` in another keyspace,
/// at the end, or on corruption: check the cursor's status.
fn entry_at<'a>(cursor: &'a DBRawIterator<'_>, space: Keyspace) -> Option<(&'a [u8], &'a [u8])> {
    let (tag, key) = cursor.key()?.split_first()?;
    (*tag == space.tag()).then_some((key, cursor.value()?))
}

impl KvEngine for KvRocks {
    fn submit(&self, batch: Batch, sync: bool, done: WriteCallback) {
        let jobs = self.jobs.lock_unpoisoned();
        let job = WriteJob { batch, sync, done };
        let refused = match jobs.as_ref() {
            Some(jobs) => jobs.send(job).err().map(|e| e.0),
            None => Some(job),
        };
        drop(jobs);
        if let Some(job) = refused {
            (job.done)(Err(Error::Closed));
        }
    }

    fn get(&self, space: Keyspace, key: &[u8]) -> Result<Option<Vec<u8>>, Error> {
        self.db.get_opt(full_key(space, key), &read_options()).map_err(|e| read_error(&e))
    }

    fn range(
        &self,
        space: Keyspace,
        from: &[u8],
        to: Option<&[u8]>,
        visit: &mut RangeVisitor<'_>,
    ) -> Result<(), Error> {
        let mut cursor = self.db.raw_iterator_opt(read_options());
        cursor.seek(full_key(space, from));
        while let Some((key, value)) = entry_at(&cursor, space) {
            if to.is_some_and(|to| key >= to) || visit(key, value).is_break() {
                return Ok(());
            }
            cursor.next();
        }
        cursor.status().map_err(|e| read_error(&e))
    }

    fn last(&self, space: Keyspace) -> Result<Option<KvPair>, Error> {
        let mut cursor = self.db.raw_iterator_opt(read_options());
        cursor.seek_for_prev([space.tag() + 1]);
        // The seek may have landed on the first key of the next keyspace.
        if cursor.key() == Some(&[space.tag() + 1]) {
            cursor.prev();
        }
        if let Some((key, value)) = entry_at(&cursor, space) {
            return Ok(Some((key.to_vec(), value.to_vec())));
        }
        cursor.status().map_err(|e| read_error(&e))?;
        Ok(None)
    }
}
