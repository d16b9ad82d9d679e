//! Health checks of a running PostgreSQL, which tell a hung server from a busy one.
//!
//! This module is pure: the agent runs the probes, reads the clock and inspects the processes. Each
//! probe depends on something different: the held connection on its backend, a new connection on
//! the postmaster, a write on the disk. A late probe raises an alarm. It counts toward declaring
//! the server failed only while its dependency makes no progress at all. A slow server or machine
//! still progresses; a process that is stopped, or blocked on an unresponsive disk, does not.
//!
//! A server that responds but refuses every new session is also useless. It is declared failed if
//! another member accepts sessions.

use std::collections::BTreeMap;
use std::time::Duration;

use quorate_types::{BootTime, Lsn};

use crate::state::alarm::{Alarm, AlarmCode};

pub use crate::state::alarm::HEALTH_ALARMS;

/// The independent health probes that an agent runs against its PostgreSQL.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum HealthProbe {
    /// Health probe that runs a query on a connection that is kept open.
    Held,
    /// Health probe that runs a query on a new connection.
    New,
    /// Health probe that writes a small WAL record and flushes it locally. Runs only on the
    /// primary.
    Write,
}

impl HealthProbe {
    pub const ALL: [HealthProbe; 3] = [HealthProbe::Held, HealthProbe::New, HealthProbe::Write];

    /// Returns the code of the alarm that is raised when this health probe is late.
    pub fn alarm(self) -> AlarmCode {
        match self {
            HealthProbe::Held => AlarmCode::HeldConnection,
            HealthProbe::New => AlarmCode::NewConnection,
            HealthProbe::Write => AlarmCode::LocalWrite,
        }
    }
}

/// Result of one health probe of PostgreSQL.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum HealthProbeResult {
    /// The probe succeeded.
    Ok {
        /// End of the flushed WAL, if the probe queried it.
        flushed: Option<Lsn>,
    },
    /// The server responds, but has no connection slot left for ordinary clients.
    Exhausted,
    /// No response arrived, and the probe was abandoned.
    TimedOut,
    /// The probe failed with an error. That is a response, not a hang.
    Refused(String),
    /// The server refuses every new session, for every user, for a server-side reason such as a
    /// missing library or file. It is running but unusable.
    AllSessionsRefused(String),
}

/// Scheduling state of a process.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ProcessActivity {
    /// The process cannot be inspected.
    Unknown,
    /// The process has exited.
    Gone,
    /// The process was stopped by a signal, and does nothing until it is continued.
    Stopped,
    /// The process is running or waiting for a CPU.
    Runnable,
    /// The process is sleeping.
    Sleeping {
        /// Counter that grows whenever the process has run.
        work: u64,
        /// Whether the process is in uninterruptible disk sleep.
        for_disk: bool,
    },
}

/// Snapshot of the PostgreSQL processes and the disk that the health probes depend on.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ProcessSnapshot {
    pub postmaster: ProcessActivity,
    /// Live children that the postmaster has forked since the new-connection probe started.
    pub new_backends: Vec<ProcessActivity>,
    /// Whether one of those waits for a lock that a session holds, such as on a catalog.
    pub has_lock_waiter: bool,
    /// Scheduling state of the backend that serves the health probes' long-lived connection.
    pub held: ProcessActivity,
    /// Scheduling state of the backend that runs the write probe.
    pub writer: ProcessActivity,
    /// Number of writes that the WAL disk has completed since boot.
    pub disk_writes: Option<u64>,
}

impl ProcessSnapshot {
    /// The process snapshot to use when neither PostgreSQL's processes nor its disk can be
    /// inspected.
    pub const UNKNOWN: ProcessSnapshot = ProcessSnapshot {
        postmaster: ProcessActivity::Unknown,
        new_backends: Vec::new(),
        has_lock_waiter: false,
        held: ProcessActivity::Unknown,
        writer: ProcessActivity::Unknown,
        disk_writes: None,
    };

    /// Whether a probe has no `backend`, and a lock keeps it from logging in.
    fn is_locked_out(&self, backend: ProcessActivity) -> bool {
        self.has_lock_waiter && matches!(backend, ProcessActivity::Unknown | ProcessActivity::Gone)
    }
}

/// Time limits of the health checks.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct HealthLimits {
    /// Response time above which a probe is late and raises an alarm.
    pub late_threshold: Duration,
    /// Maximum time for which the process or disk behind a late health probe may be observed to
    /// make no progress before PostgreSQL is declared failed.
    pub stall_timeout: Duration,
    /// Maximum time that a health probe may go without a response or a sign of progress, when
    /// progress cannot be observed reliably.
    pub no_progress_timeout: Duration,
    /// Time for which the checkpointer may be stuck before an alarm is raised.
    pub checkpointer_timeout: Duration,
    /// Time for which an alarm stays raised after its cause is gone.
    pub alarm_clear_delay: Duration,
    /// Maximum interval between samples of PostgreSQL's processes. A longer gap proves no stall, so
    /// stall tracking restarts.
    pub max_sample_gap: Duration,
}

impl HealthLimits {
    /// Returns the default limits, with the given time after which a stalled server is declared
    /// failed.
    pub fn with_stall_timeout(stall_timeout: Duration) -> Self {
        Self {
            late_threshold: Duration::from_secs(3),
            stall_timeout,
            no_progress_timeout: stall_timeout * 3,
            checkpointer_timeout: Duration::from_secs(30),
            alarm_clear_delay: Duration::from_secs(5),
            max_sample_gap: Duration::from_secs(4),
        }
    }
}

/// Overall result of the health checks.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum HealthVerdict {
    /// All probes succeed.
    Healthy,
    /// An alarm is raised, but the server is not declared failed.
    Degraded,
    /// The server hangs or refuses all new sessions.
    Failed {
        /// The probe that failed.
        probe: HealthProbe,
        /// Human-readable reason why PostgreSQL is declared failed.
        reason: String,
    },
}

/// One observation of whether the process or disk that a health probe waits for makes progress.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum ProgressSample {
    /// The process or disk that the health probe waits for is making progress.
    Progressing,
    /// Progress of the process or disk that the health probe waits for cannot be determined.
    Unclear,
    /// The process or disk that the health probe waits for is stalled for as long as these progress
    /// counters stay the same.
    At(ProgressMark),
}

/// Progress counters of the process or disk that a health probe waits for. Two equal samples mean
/// that it made no progress in between.
type ProgressMark = (u64, u64, u64);

/// A health probe of PostgreSQL that has had no response since `since`.
#[derive(Debug, Clone, Copy)]
struct PendingProbe {
    since: BootTime,
    /// When the process or disk that the probe waits for last made progress; initially, when the
    /// probe started.
    last_progress: BootTime,
    /// The last progress counters sampled for this probe, and since when they have been unchanged.
    stalled: Option<(BootTime, ProgressMark)>,
}

/// Health check state of a PostgreSQL server, for one run of the server in one role (primary or
/// standby).
#[derive(Debug)]
pub struct HealthMonitor {
    limits: HealthLimits,
    pending: BTreeMap<HealthProbe, PendingProbe>,
    refusals: BTreeMap<HealthProbe, BootTime>,
    new_answered: Option<BootTime>,
    exhausted: Option<BootTime>,
    /// Since when PostgreSQL has refused every new session, and why.
    sessions_refused: Option<(BootTime, String)>,
    /// Whether another member that accepts sessions could be promoted.
    has_replacement: bool,
    flushed: Option<Lsn>,
    checkpointer: Option<(BootTime, ProcessActivity)>,
    /// When PostgreSQL's processes were last sampled for progress.
    last_sample: Option<BootTime>,
    /// Raised alarms, each with the time at which its cause was last observed.
    raised: BTreeMap<AlarmCode, (BootTime, Alarm)>,
}

impl HealthMonitor {
    pub fn new(limits: HealthLimits) -> Self {
        Self {
            limits,
            pending: BTreeMap::new(),
            refusals: BTreeMap::new(),
            new_answered: None,
            exhausted: None,
            sessions_refused: None,
            has_replacement: false,
            flushed: None,
            checkpointer: None,
            last_sample: None,
            raised: BTreeMap::new(),
        }
    }

    /// Records that a health probe of PostgreSQL starts.
    pub fn record_start(&mut self, probe: HealthProbe, now: BootTime) {
        let pending = PendingProbe { since: now, last_progress: now, stalled: None };
        self.pending.entry(probe).or_insert(pending);
    }

    /// Records the result of a health probe of PostgreSQL.
    pub fn record_result(&mut self, probe: HealthProbe, result: &HealthProbeResult, now: BootTime) {
        if *result != HealthProbeResult::TimedOut {
            self.pending.remove(&probe);
        }
        if !matches!(
            result,
            HealthProbeResult::Refused(_) | HealthProbeResult::AllSessionsRefused(_)
        ) {
            self.refusals.remove(&probe);
        }
        if probe == HealthProbe::New {
            self.sessions_refused = match (result, self.sessions_refused.take()) {
                (HealthProbeResult::AllSessionsRefused(reason), before) => {
                    Some((before.map_or(now, |(since, _)| since), reason.clone()))
                }
                // A timeout is evaluated separately and says nothing about refusals.
                (HealthProbeResult::TimedOut, before) => before,
                _ => None,
            };
            if *result == HealthProbeResult::Exhausted {
                self.exhausted.get_or_insert(now);
            } else if matches!(result, HealthProbeResult::Ok { .. }) {
                self.exhausted = None;
            }
        }
        match result {
            HealthProbeResult::Ok { flushed } => {
                // An advancing flush LSN proves that WAL is written, even if no process can be
                // inspected.
                if let (Some(before), Some(flushed)) = (self.flushed, *flushed)
                    && flushed > before
                    && let Some(write) = self.pending.get_mut(&HealthProbe::Write)
                {
                    write.record_sample(ProgressSample::Progressing, now);
                }
                self.flushed = flushed.or(self.flushed);
                if probe == HealthProbe::New {
                    self.new_answered = Some(now);
                }
            }
            HealthProbeResult::Exhausted => self.new_answered = Some(now),
            HealthProbeResult::Refused(reason) | HealthProbeResult::AllSessionsRefused(reason) => {
                let since = *self.refusals.entry(probe).or_insert(now);
                if now.since(since) >= self.limits.late_threshold {
                    let barred = matches!(result, HealthProbeResult::AllSessionsRefused(_));
                    let after = if barred { self.failover_outlook() } else { "" };
                    let text = format!("{}: {reason}{after}", refused_text(probe));
                    self.raise_alarm(Alarm::new(probe.alarm(), text), now);
                }
            }
            HealthProbeResult::TimedOut => {}
        }
    }

    /// Sets whether another member could be promoted immediately and was seen to accept sessions.
    /// Without one, a primary that refuses sessions stays: the fault may be on every member, and
    /// would follow the primary role around.
    pub fn set_has_replacement(&mut self, available: bool) {
        self.has_replacement = available;
    }

    /// Returns the alarm text suffix that says what happens to a server that refuses all sessions.
    fn failover_outlook(&self) -> &'static str {
        match self.has_replacement {
            true => "; if this persists, another member will be promoted",
            false => {
                "; no failover will start, because no other member is known to accept \
                 connections"
            }
        }
    }

    /// Whether a health probe has been pending for at least `threshold`, so that
    /// [`HealthMonitor::record_snapshot`] needs samples of PostgreSQL's processes.
    pub fn is_waiting(&self, threshold: Duration, now: BootTime) -> bool {
        self.pending.values().any(|s| now.since(s.since) >= threshold)
    }

    /// Returns the time since which a probe has been pending.
    pub fn pending_since(&self, probe: HealthProbe) -> Option<BootTime> {
        self.pending.get(&probe).map(|s| s.since)
    }

    /// Records a sample of PostgreSQL's processes and disk, to track whether pending health probes
    /// make progress.
    pub fn record_snapshot(&mut self, snapshot: &ProcessSnapshot, now: BootTime) {
        let sampled_recently =
            self.last_sample.is_some_and(|at| now.since(at) <= self.limits.max_sample_gap);
        self.last_sample = Some(now);
        // The flush LSN comes from the held connection.
        let held_pending_for =
            self.pending.get(&HealthProbe::Held).map_or(Duration::ZERO, |s| now.since(s.since));
        let flushed = self.flushed.filter(|_| held_pending_for < self.limits.late_threshold);
        let responsive = held_pending_for < self.limits.late_threshold / 3;
        for (probe, pending) in &mut self.pending {
            if !sampled_recently {
                // The agent itself may have been stalled, with the response unread.
                pending.last_progress = now;
                pending.stalled = None;
            }
            let sample = match probe {
                HealthProbe::New => connect_progress(snapshot),
                HealthProbe::Held if snapshot.is_locked_out(snapshot.held) => {
                    connect_progress(snapshot)
                }
                HealthProbe::Write if snapshot.is_locked_out(snapshot.writer) => {
                    connect_progress(snapshot)
                }
                // If the backend has exited, a new connection is being opened.
                HealthProbe::Held if snapshot.held == ProcessActivity::Gone => {
                    process_progress(snapshot.postmaster)
                }
                HealthProbe::Held => process_progress(snapshot.held),
                HealthProbe::Write => write_progress(snapshot, flushed, responsive),
            };
            pending.record_sample(sample, now);
        }
    }

    /// Records the checkpointer's state, and whether a checkpoint is long overdue.
    pub fn record_checkpointer(&mut self, activity: ProcessActivity, overdue: bool, now: BootTime) {
        let before = self.checkpointer.take();
        let same = |stuck: bool| match before {
            _ if !stuck => None,
            Some((since, was)) if was == activity => Some((since, activity)),
            _ => Some((now, activity)),
        };
        self.checkpointer = match activity {
            ProcessActivity::Stopped => same(true),
            ProcessActivity::Sleeping { for_disk, .. } => same(for_disk || overdue),
            ProcessActivity::Unknown | ProcessActivity::Gone | ProcessActivity::Runnable => None,
        };
        if let Some((since, activity)) = self.checkpointer
            && now.since(since) >= self.limits.checkpointer_timeout
        {
            let how = match activity {
                ProcessActivity::Stopped => "is stopped",
                ProcessActivity::Sleeping { for_disk: true, .. } => "is blocked on disk I/O",
                _ => "makes no progress on an overdue checkpoint",
            };
            let text = format!(
                "the checkpointer {how}: commits still succeed, but WAL accumulates without \
                 limit, and CHECKPOINT and a clean shutdown will hang"
            );
            self.raise_alarm(Alarm::new(AlarmCode::Checkpointer, text), now);
        }
    }

    /// Returns whether PostgreSQL is healthy, degraded or failed, and the current health alarms.
    pub fn evaluate(&mut self, now: BootTime) -> (HealthVerdict, Vec<Alarm>) {
        let late: Vec<(HealthProbe, PendingProbe)> = self
            .pending
            .iter()
            .filter(|(_, s)| now.since(s.since) >= self.limits.late_threshold)
            .map(|(q, s)| (*q, *s))
            .collect();
        for (probe, _) in &late {
            self.raise_alarm(Alarm::new(probe.alarm(), late_text(*probe)), now);
        }
        // On a slow disk, only the writes that queue behind another sync are late.
        let write_age = self.pending.get(&HealthProbe::Write).map(|write| now.since(write.since));
        if write_age >= Some(self.limits.late_threshold / 3)
            && let Some((seen, _)) = self.raised.get_mut(&AlarmCode::LocalWrite)
        {
            *seen = now;
        }
        if self.exhausted.is_some_and(|since| now.since(since) >= self.limits.late_threshold) {
            let text = "max_connections is reached and non-superuser connections are refused; check \
                 pg_stat_activity for the sessions that use them";
            self.raise_alarm(Alarm::new(AlarmCode::ConnectionsExhausted, text), now);
        }
        let clear_delay = self.limits.alarm_clear_delay;
        self.raised.retain(|_, (at, _)| now.since(*at) < clear_delay);
        let alarms: Vec<Alarm> = self.raised.values().map(|(_, alarm)| alarm.clone()).collect();
        // The order determines the reported reason: the clearest symptom comes first.
        for probe in [HealthProbe::New, HealthProbe::Held, HealthProbe::Write] {
            let pending = late.iter().find(|(q, _)| *q == probe);
            if let Some((_, pending)) = pending
                && let Some(reason) = self.hang_reason(probe, pending, now)
            {
                return (HealthVerdict::Failed { probe, reason }, alarms);
            }
        }
        if let Some((since, reason)) = &self.sessions_refused
            && self.has_replacement
            && now.since(*since) >= self.limits.stall_timeout
        {
            let seconds = now.since(*since).as_secs();
            let reason = format!("all new connections have been refused for {seconds} s: {reason}");
            return (HealthVerdict::Failed { probe: HealthProbe::New, reason }, alarms);
        }
        let verdict =
            if alarms.is_empty() { HealthVerdict::Healthy } else { HealthVerdict::Degraded };
        (verdict, alarms)
    }

    /// Returns the reason to declare the server failed for this pending probe, if any.
    fn hang_reason(
        &self,
        probe: HealthProbe,
        pending: &PendingProbe,
        now: BootTime,
    ) -> Option<String> {
        if probe == HealthProbe::Held && self.new_answered.is_some_and(|at| at > pending.since) {
            // Only this backend is unresponsive; new connections work.
            return None;
        }
        let seconds = now.since(pending.since).as_secs();
        let HealthLimits { stall_timeout, no_progress_timeout, .. } = self.limits;
        if pending.stalled.is_some_and(|(since, _)| now.since(since) >= stall_timeout) {
            return Some(format!(
                "{} for {seconds} s, and {} for {} s",
                late_text(probe),
                stall_text(probe),
                stall_timeout.as_secs()
            ));
        }
        (now.since(pending.last_progress) >= no_progress_timeout)
            .then(|| format!("{} for {seconds} s, with no sign of progress", late_text(probe)))
    }

    fn raise_alarm(&mut self, alarm: Alarm, now: BootTime) {
        self.raised.insert(alarm.code, (now, alarm));
    }
}

impl PendingProbe {
    fn record_sample(&mut self, sample: ProgressSample, now: BootTime) {
        match sample {
            ProgressSample::Progressing => {
                self.last_progress = now;
                self.stalled = None;
            }
            ProgressSample::Unclear => self.stalled = None,
            ProgressSample::At(mark) => match self.stalled {
                Some((_, before)) if before == mark => {}
                // The disk completed other writes but the probe did not advance: neither progress
                // nor a stall.
                Some((_, (a, b, _))) if (a, b) == (mark.0, mark.1) => {
                    self.stalled = Some((now, mark));
                }
                Some(_) => {
                    self.last_progress = now;
                    self.stalled = Some((now, mark));
                }
                None => self.stalled = Some((now, mark)),
            },
        }
    }
}

/// Determines from the scheduling state of one PostgreSQL process whether it is making progress.
fn process_progress(activity: ProcessActivity) -> ProgressSample {
    match activity {
        ProcessActivity::Unknown => ProgressSample::Unclear,
        // The exit of the process tree is detected elsewhere, and that of a backend by its
        // connection.
        ProcessActivity::Gone | ProcessActivity::Runnable => ProgressSample::Progressing,
        ProcessActivity::Stopped => ProgressSample::At((u64::MAX, 0, 0)),
        ProcessActivity::Sleeping { work, .. } => ProgressSample::At((work, 0, 0)),
    }
}

/// Determines whether the health probe on a new connection is making progress, which depends on the
/// postmaster and then on the forked backend.
fn connect_progress(snapshot: &ProcessSnapshot) -> ProgressSample {
    let idle = matches!(snapshot.postmaster, ProcessActivity::Sleeping { for_disk: false, .. });
    if !idle || snapshot.new_backends.is_empty() {
        return process_progress(snapshot.postmaster);
    }
    let mut done = 0_u64;
    for backend in &snapshot.new_backends {
        match backend {
            ProcessActivity::Sleeping { work, for_disk: true } => done = done.wrapping_add(*work),
            // The backend is starting, or waits for a lock of another session, such as on a
            // catalog.
            _ => return ProgressSample::Progressing,
        }
    }
    ProgressSample::At((done, snapshot.new_backends.len() as u64, 0))
}

/// Determines whether the health probe that writes WAL is making progress; it waits for a WAL flush
/// by any process. `responsive` says whether the probe on the long-lived connection responds
/// promptly, so that `flushed` is current.
fn write_progress(
    snapshot: &ProcessSnapshot,
    flushed: Option<Lsn>,
    responsive: bool,
) -> ProgressSample {
    let disk = snapshot.disk_writes.unwrap_or_default();
    match snapshot.writer {
        // A single stopped or exited backend says nothing about the disk.
        ProcessActivity::Unknown | ProcessActivity::Gone | ProcessActivity::Stopped => {
            ProgressSample::Unclear
        }
        ProcessActivity::Runnable => ProgressSample::Progressing,
        // A sleeping process has spurious wakeups, from the disk queue or from broadcast signals.
        // While the held connection responds, processes do get CPU time, so only the flush LSN
        // shows whether anything is written.
        ProcessActivity::Sleeping { for_disk, work } => match flushed {
            Some(Lsn(flushed)) if for_disk || responsive => ProgressSample::At((flushed, 0, disk)),
            None if for_disk => ProgressSample::Unclear,
            _ => ProgressSample::At((flushed.map_or(u64::MAX, |lsn| lsn.0), work, disk)),
        },
    }
}

fn late_text(probe: HealthProbe) -> &'static str {
    match probe {
        HealthProbe::Held => "no response from PostgreSQL on an open connection",
        HealthProbe::New => "no response from PostgreSQL to new connections",
        HealthProbe::Write => "no WAL flushed to disk",
    }
}

fn stall_text(probe: HealthProbe) -> &'static str {
    match probe {
        HealthProbe::Held => "its backend has made no progress",
        HealthProbe::New => "the postmaster has made no progress",
        HealthProbe::Write => "the flush LSN has not advanced",
    }
}

fn refused_text(probe: HealthProbe) -> &'static str {
    match probe {
        HealthProbe::Held => "queries on an open connection fail",
        HealthProbe::New => "new connections are refused",
        HealthProbe::Write => "writes fail",
    }
}

#[cfg(test)]
mod tests;
