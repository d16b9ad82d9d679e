//! The time at which the test last started or signaled a process.
//!
//! The Raft leader shows a member's last report for up to two seconds, so a status can look healthy
//! because it predates the disturbance.

use std::sync::Mutex;
use std::time::{Duration, Instant};

use quorate_types::lock::MutexExt;

static LAST: Mutex<Option<Instant>> = Mutex::new(None);

/// Records that a process was started or signaled just now.
pub(super) fn record() {
    *LAST.lock_unpoisoned() = Some(Instant::now());
}

/// Time since the last disturbance.
pub(super) fn elapsed() -> Duration {
    LAST.lock_unpoisoned().map_or(Duration::MAX, |at| at.elapsed())
}
