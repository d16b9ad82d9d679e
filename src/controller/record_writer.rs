//! Writes flush records to the Raft log without holding up decisions or losing the leadership.

use std::collections::BTreeMap;
use std::time::Duration;

use quorate_domain::protocol::flushed::FlushRecord;
use quorate_domain::state::command::{Change, Command};
use quorate_host::clock::Clock;
use quorate_host::runtime::Runtime as _;
use quorate_types::{BootTime, ClusterName};
use tracing::debug;

use crate::Consensus;

/// Minimum time between two entries, and its minimum ratio to the time that the first took. A
/// decision waits while an entry is synced.
const ENTRY_INTERVAL: Duration = Duration::from_millis(100);
const PAUSE_FACTOR: u32 = 4;
/// Latency of the leader's disk above which entries are written only every [`SLOW_DISK_INTERVAL`].
const DISK_TIMEOUT: Duration = Duration::from_millis(500);
const SLOW_DISK_INTERVAL: Duration = Duration::from_secs(10);
/// Latency above which nothing is recorded, because an append that hangs ends the leadership.
const SLOW_DISK_TIMEOUT: Duration = Duration::from_secs(4);
const COMMIT_TIMEOUT: Duration = Duration::from_secs(2);

pub(super) struct RecordWriter<'a, R, C> {
    raft: &'a R,
    clock: &'a C,
    /// Time of the disk's first refusal since it was last ready.
    slow_since: Option<BootTime>,
    /// How long the entry since the last pause took.
    write_time: Duration,
}

impl<'a, R: Consensus, C: Clock> RecordWriter<'a, R, C> {
    pub(super) fn new(raft: &'a R, clock: &'a C) -> Self {
        Self { raft, clock, slow_since: None, write_time: Duration::ZERO }
    }

    /// Whether the leader's disk can take an entry now.
    pub(super) async fn is_disk_ready(&mut self) -> bool {
        let now = self.clock.now();
        let is_overdue = self.slow_since.is_some_and(|at| now.since(at) >= SLOW_DISK_INTERVAL);
        let timeout = if is_overdue { SLOW_DISK_TIMEOUT } else { DISK_TIMEOUT };
        let is_ready = self.raft.probe_disk(timeout).await;
        self.slow_since = (!is_ready).then(|| self.slow_since.unwrap_or(now));
        is_ready
    }

    /// Returns whether the records were committed.
    pub(super) async fn write(&mut self, clusters: BTreeMap<ClusterName, FlushRecord>) -> bool {
        let Some(cluster) = clusters.keys().next().cloned() else { return false };
        let (started, change) = (self.clock.now(), Change::RecordFlushed { clusters });
        let command = Command { cluster, at: self.clock.wall(), change };
        let result = self.raft.propose(command, COMMIT_TIMEOUT).await;
        self.write_time = self.clock.now().since(started).min(COMMIT_TIMEOUT);
        result.inspect_err(|error| debug!(%error, "could not record the flush LSNs")).is_ok()
    }

    /// Waits until the next entry may be written.
    pub(super) async fn pause(&mut self) {
        let pause = ENTRY_INTERVAL.max(PAUSE_FACTOR * std::mem::take(&mut self.write_time));
        R::Runtime::sleep(pause).await;
    }
}
