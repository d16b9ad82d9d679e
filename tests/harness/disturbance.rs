//! The time at which the test last started or signaled a process, or changed the network.
//!
//! The Raft leader shows a member's last report for up to two seconds, so a status can look healthy
//! because it predates the disturbance.

use std::sync::Mutex;
use std::time::{Duration, Instant};

use quorate_types::lock::MutexExt;

static LAST: Mutex<Option<Instant>> = Mutex::new(None);

/// Records a disturbance.
pub(super) fn record() {
    *LAST.lock_unpoisoned() = Some(Instant::now());
}

/// Returns the time from the last disturbance to `moment`.
pub(super) fn time_before(moment: Instant) -> Duration {
    LAST.lock_unpoisoned().map_or(Duration::MAX, |at| moment.saturating_duration_since(at))
}
