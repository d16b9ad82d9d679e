//! The time at which the test last started or signaled a process.
//!
//! The Raft leader shows a member's last report for up to two seconds, so a status can look healthy
//! because it predates the disturbance.

use std::sync::{Mutex, PoisonError};
use std::time::{Duration, Instant};

static LAST: Mutex<Option<Instant>> = Mutex::new(None);

/// Records that a process was started or signaled just now.
pub(super) fn record() {
    *LAST.lock().unwrap_or_else(PoisonError::into_inner) = Some(Instant::now());
}

/// Time since the last disturbance.
pub(super) fn elapsed() -> Duration {
    LAST.lock().unwrap_or_else(PoisonError::into_inner).map_or(Duration::MAX, |at| at.elapsed())
}
