//! How fast, and before whom, a backup works.

use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Mutex, PoisonError};
use std::time::{Duration, Instant};

/// How far something is. Whoever wants to know looks at it now and then.
#[derive(Debug, Default)]
pub struct Progress {
    /// Bytes that are done.
    pub done: AtomicU64,
    /// Bytes to do; 0 until that is known.
    pub total: AtomicU64,
    /// Counts work that has no bytes: files that were made or synced.
    pub steps: AtomicU64,
}

impl Progress {
    pub(crate) fn step(&self) {
        self.steps.fetch_add(1, Ordering::Relaxed);
    }

    /// So much more is done.
    pub(crate) fn add(&self, bytes: u64) {
        self.done.fetch_add(bytes, Ordering::Relaxed);
    }
}

/// Lets so many bytes a second through, whoever asks.
pub struct Pace {
    bytes_per_second: Option<u64>,
    free_from: Mutex<Instant>,
}

impl Pace {
    /// Without a limit if there is none.
    pub fn new(bytes_per_second: Option<u64>) -> Self {
        Self { bytes_per_second, free_from: Mutex::new(Instant::now()) }
    }

    /// Waits until `bytes` more may be read.
    pub fn wait(&self, bytes: u64) {
        let Some(limit) = self.bytes_per_second else { return };
        let now = Instant::now();
        let wait = {
            let mut free_from = self.free_from.lock().unwrap_or_else(PoisonError::into_inner);
            let begin = (*free_from).max(now);
            *free_from = begin + Duration::from_secs_f64(bytes as f64 / limit.max(1) as f64);
            begin - now
        };
        std::thread::sleep(wait);
    }
}
