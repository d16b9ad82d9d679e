//! Measures the disk latency of appends to the local Raft log.
//!
//! It records how long the last append took, and since when the oldest unfinished one has waited.
//! The leader's watchdog reads this: heartbeats need no disk, so a leader with a stuck disk would
//! otherwise lead forever. Disk probes are tracked separately, because a pending probe blocks
//! nothing.

use std::collections::VecDeque;
use std::sync::Mutex;
use std::time::Duration;

use openraft::{AsyncRuntime, Instant};
use quorate_host::watch;
use quorate_types::lock::MutexExt;

use crate::health::slow_disks::LocalDisk;
use crate::types::Vote;

/// Time after which a sync says nothing about the disk any more. An idle group writes nothing.
const MEASUREMENT_TTL: Duration = Duration::from_secs(60);

struct MonitorState<I> {
    in_flight: VecDeque<(u64, I)>,
    last_latency: Duration,
    probe_started: Option<I>,
    /// The duration and the end of the last append, probe or vote write.
    last_sync: Option<(Duration, I)>,
    last_vote: Option<(Vote, I)>,
}

/// Append latency measurements, shared between the log store and its observers.
pub struct AppendMonitor<RT: AsyncRuntime>(Mutex<MonitorState<RT::Instant>>, watch::Sender<()>);

impl<RT: AsyncRuntime> Default for AppendMonitor<RT> {
    fn default() -> Self {
        let state = MonitorState {
            in_flight: VecDeque::new(),
            last_latency: Duration::ZERO,
            probe_started: None,
            last_sync: None,
            last_vote: None,
        };
        Self(Mutex::new(state), watch::Sender::new(()))
    }
}

impl<RT: AsyncRuntime> AppendMonitor<RT> {
    /// Records that Raft log write `number` was submitted to the disk.
    pub(crate) fn begin(&self, number: u64) {
        self.0.lock_unpoisoned().in_flight.push_back((number, RT::Instant::now()));
        self.1.send_replace(());
    }

    /// Subscribes to the start of appends and probes, so that observers of an idle disk can sleep.
    pub(crate) fn writes(&self) -> watch::Receiver<()> {
        self.1.subscribe()
    }

    /// Records that write `number` and all earlier ones have completed.
    pub(crate) fn end(&self, number: u64) {
        let now = RT::Instant::now();
        let mut state = self.0.lock_unpoisoned();
        while let Some((first, since)) = state.in_flight.front().copied()
            && first <= number
        {
            state.in_flight.pop_front();
            state.last_latency = now.saturating_duration_since(since);
            state.last_sync = Some((state.last_latency, now));
        }
    }

    /// Records the start of a disk probe. Returns `false` if the previous probe is still pending.
    pub(crate) fn begin_probe(&self) -> bool {
        let mut state = self.0.lock_unpoisoned();
        let free = state.probe_started.is_none();
        if free {
            state.probe_started = Some(RT::Instant::now());
        }
        drop(state);
        self.1.send_replace(());
        free
    }

    /// Records that the pending disk probe (a test write) has completed.
    pub(crate) fn end_probe(&self) {
        let started = self.0.lock_unpoisoned().probe_started.take();
        if let Some(started) = started {
            self.end_sync(started);
        }
    }

    /// Records that a synced write other than an append has completed.
    pub(crate) fn end_sync(&self, started: RT::Instant) {
        let now = RT::Instant::now();
        self.0.lock_unpoisoned().last_sync = Some((now.saturating_duration_since(started), now));
    }

    pub(crate) fn note_vote(&self, vote: Vote) {
        self.0.lock_unpoisoned().last_vote = Some((vote, RT::Instant::now()));
    }

    /// Returns the start time of the pending disk probe (a test write), if any.
    pub(crate) fn probe_pending_since(&self) -> Option<RT::Instant> {
        self.0.lock_unpoisoned().probe_started
    }

    /// Returns the time that the last completed append took to become durable.
    pub fn last_append_latency(&self) -> Duration {
        self.0.lock_unpoisoned().last_latency
    }

    /// Returns the start time of the oldest unfinished append, if any.
    pub fn append_in_flight_since(&self) -> Option<RT::Instant> {
        self.0.lock_unpoisoned().in_flight.front().map(|(_, since)| *since)
    }
}

impl<RT: AsyncRuntime> LocalDisk for AppendMonitor<RT> {
    fn sync_latency(&self) -> Duration {
        let (state, now) = (self.0.lock_unpoisoned(), RT::Instant::now());
        let age = |since: RT::Instant| now.saturating_duration_since(since);
        let last = state.last_sync.filter(|(_, at)| age(*at) < MEASUREMENT_TTL);
        let append = state.in_flight.front().map(|(_, since)| age(*since));
        last.map(|(took, _)| took).max(append).max(state.probe_started.map(age)).unwrap_or_default()
    }

    fn last_vote(&self) -> Option<(Vote, Duration)> {
        let (vote, at) = self.0.lock_unpoisoned().last_vote?;
        Some((vote, RT::Instant::now().saturating_duration_since(at)))
    }
}
