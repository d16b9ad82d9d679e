//! Rate limiting and progress counters of backups.

use std::sync::Mutex;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

use quorate_types::lock::MutexExt;

/// Progress counters of a backup or restore, which other tasks poll.
#[derive(Debug, Default)]
pub struct Progress {
    /// Bytes that the backup or restore has processed so far.
    pub done: AtomicU64,
    /// Total bytes that the backup or restore must process, or 0 until known.
    pub total: AtomicU64,
    /// Number of files created or synced so far, which shows progress that is not measured in
    /// bytes.
    pub steps: AtomicU64,
}

impl Progress {
    pub(crate) fn step(&self) {
        self.steps.fetch_add(1, Ordering::Relaxed);
    }

    pub(crate) fn add(&self, bytes: u64) {
        self.done.fetch_add(bytes, Ordering::Relaxed);
    }
}

/// Limits the combined read rate of all backup threads.
pub struct RateLimiter {
    bytes_per_second: Option<u64>,
    free_from: Mutex<Instant>,
}

impl RateLimiter {
    /// Creates a read rate limiter. `None` means unlimited.
    pub fn new(bytes_per_second: Option<u64>) -> Self {
        Self { bytes_per_second, free_from: Mutex::new(Instant::now()) }
    }

    /// Waits until `bytes` more may be read.
    pub fn wait(&self, bytes: u64) {
        let Some(limit) = self.bytes_per_second else { return };
        let now = Instant::now();
        let wait = {
            let mut free_from = self.free_from.lock_unpoisoned();
            let begin = (*free_from).max(now);
            *free_from = begin + Duration::from_secs_f64(bytes as f64 / limit.max(1) as f64);
            begin - now
        };
        std::thread::sleep(wait);
    }
}
