//! Measures a standby's WAL replay: its backlog, its rate and what limits it.
//!
//! PostgreSQL replays all local WAL before it promotes a standby or starts a WAL receiver, so a
//! backlog delays both. These are estimates: they may affect timing and preference, never safety.

use std::collections::VecDeque;
use std::fmt;
use std::time::Duration;

use quorate_types::{BootTime, Lsn, millis};
use serde::{Deserialize, Serialize};

use crate::duration::format_duration;

const MIB: u64 = 1 << 20;
/// Replay rate of a standby that has never been behind for long enough to measure one.
const ASSUMED_BYTES_PER_SECOND: u64 = 64 * MIB;
/// Smallest backlog that is reported on first sight. A busy standby nearly always has some.
const BURST_BYTES: u64 = MIB;
/// Largest backlog of an idle startup process that is taken for an incomplete last record.
const PARTIAL_RECORD_BYTES: u64 = 64 << 10;
/// Replay time over which the rate is averaged.
const RATE_WINDOW_MS: u64 = 5000;
/// Number of intervals with progress from which even a few bytes give a rate.
const RATE_INTERVALS_MIN: u32 = 4;
/// The waiting time is kept to within one part in this many, which bounds the tracker's memory.
const WAITING_RESOLUTION: u32 = 32;
/// Number of samples that it takes to change the cause between disk and CPU.
const DISK_SCORE_MAX: i8 = 4;

/// Replay state of a standby that has flushed WAL which it has not replayed.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct ReplayStatus {
    /// Bytes flushed but not replayed.
    pub backlog_bytes: u64,
    /// Replay rate while nothing held replay; `None` if it has never been measured.
    pub bytes_per_second: Option<u64>,
    /// How long ago the oldest unreplayed WAL was first seen.
    pub waiting_ms: u64,
    /// How long the replay LSN has not advanced although nothing held replay.
    pub stalled_ms: u64,
    pub cause: ReplayCause,
}

/// The cause of a standby's replay lag.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case", tag = "kind")]
pub enum ReplayCause {
    /// A recovery conflict. `session` is `None` if the session could not be identified.
    Query {
        session: Option<BlockingSession>,
    },
    /// `pg_wal_replay_pause()`.
    Paused,
    /// `recovery_min_apply_delay`.
    Delay,
    Disk,
    Cpu,
    #[default]
    #[serde(other)]
    Unknown,
}

/// The session that replay waits for. Its query text can hold secrets and stays in PostgreSQL.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct BlockingSession {
    /// The PID in `pg_stat_activity`.
    pub pid: i32,
    pub user: String,
    pub application: String,
    pub database: String,
}

impl ReplayCause {
    /// Checks whether replay is held rather than slow. Sealing the standby ends a hold.
    pub fn is_hold(&self) -> bool {
        matches!(self, Self::Query { .. } | Self::Paused | Self::Delay)
    }

    /// Returns the name used in the API.
    pub fn name(&self) -> &'static str {
        match self {
            Self::Query { .. } => "query",
            Self::Paused => "paused",
            Self::Delay => "delay",
            Self::Disk => "disk",
            Self::Cpu => "cpu",
            Self::Unknown => "unknown",
        }
    }
}

impl ReplayStatus {
    /// Returns the time needed to replay the backlog if no more WAL arrives and nothing holds
    /// replay, as in a failover. A stall is expected to last as long again.
    pub fn expected_ms(&self) -> u64 {
        let rate = self.bytes_per_second.unwrap_or(ASSUMED_BYTES_PER_SECOND).max(1);
        (self.backlog_bytes.saturating_mul(1000) / rate).max(self.stalled_ms)
    }
}

impl fmt::Display for ReplayStatus {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} of WAL to replay", format_bytes(self.backlog_bytes))?;
        if !self.cause.is_hold() {
            write!(f, " (about {}", format_duration(Duration::from_millis(self.expected_ms())))?;
            if let Some(rate) = self.bytes_per_second {
                write!(f, " at {}/s", format_bytes(rate))?;
            }
            f.write_str(")")?;
        }
        match &self.cause {
            ReplayCause::Query { session: Some(session) } => write!(
                f,
                ", blocked by the query of PID {} (user {:?}, application {:?}, database {:?})",
                session.pid, session.user, session.application, session.database
            ),
            ReplayCause::Query { session: None } => f.write_str(", blocked by a query"),
            ReplayCause::Paused => f.write_str(", paused"),
            ReplayCause::Delay => f.write_str(", delayed as configured"),
            ReplayCause::Disk => f.write_str(", limited by disk I/O"),
            ReplayCause::Cpu => f.write_str(", limited by CPU"),
            ReplayCause::Unknown => Ok(()),
        }
    }
}

fn format_bytes(bytes: u64) -> String {
    let units = [(1 << 30, "GiB"), (MIB, "MiB"), (1 << 10, "KiB")];
    match units.into_iter().find(|(size, _)| bytes >= *size) {
        Some((size, unit)) => format!("{:.1} {unit}", bytes as f64 / size as f64),
        None => format!("{bytes} bytes"),
    }
}

/// The state of the startup process in one sample.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub enum ReplayActivity {
    #[default]
    Unknown,
    /// It has replayed every complete record.
    AwaitingWal,
    Replaying(ReplayCause),
}

impl ReplayActivity {
    /// Classifies the startup process's `wait_event_type` and `wait_event`.
    pub fn from_wait_event(kind: Option<&str>, event: Option<&str>, paused: bool) -> Self {
        Self::Replaying(match (kind.unwrap_or_default(), event.unwrap_or_default()) {
            _ if paused => ReplayCause::Paused,
            (_, "RecoveryRetrieveRetryInterval" | "RecoveryWalStream") => return Self::AwaitingWal,
            (_, "RecoveryApplyDelay") => ReplayCause::Delay,
            // `Buffer` is what 19 calls `BufferPin`.
            ("Lock" | "BufferPin" | "Buffer", _) => ReplayCause::Query { session: None },
            (_, e) if e.starts_with("RecoveryConflict") => ReplayCause::Query { session: None },
            ("IO", _) => ReplayCause::Disk,
            ("", "") => ReplayCause::Cpu,
            _ => ReplayCause::Unknown,
        })
    }
}

/// One poll of a standby.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ReplayPoll {
    pub at: BootTime,
    pub replayed: Lsn,
    pub flushed: Lsn,
    pub streaming: bool,
    pub activity: ReplayActivity,
}

impl ReplayPoll {
    fn backlog_bytes(&self) -> u64 {
        let bytes = self.flushed.0.saturating_sub(self.replayed.0);
        // A startup process that gets no CPU also appears to wait for WAL, while WAL piles up.
        let is_partial_record = self.activity == ReplayActivity::AwaitingWal
            && (!self.streaming || bytes <= PARTIAL_RECORD_BYTES);
        if is_partial_record { 0 } else { bytes }
    }

    fn is_held(&self) -> bool {
        matches!(&self.activity, ReplayActivity::Replaying(cause) if cause.is_hold())
    }
}

/// Derives a [`ReplayStatus`] from successive polls of one run of PostgreSQL.
#[derive(Debug, Clone, Default)]
pub struct ReplayTracker {
    last: Option<ReplayPoll>,
    /// Outlives a backlog, because no rate can be measured while a query holds the next one.
    bytes_per_second: Option<u64>,
    backlog: BacklogHistory,
}

/// Measurements since the standby last had no backlog.
#[derive(Debug, Clone, Default)]
struct BacklogHistory {
    /// End LSNs of the unreplayed stretches of WAL, and when each was first seen.
    arrivals: VecDeque<(Lsn, BootTime)>,
    window_bytes: u64,
    window_ms: u64,
    intervals: u32,
    stalled_ms: u64,
    /// Positive if recent polls found replay waiting for I/O more often than running.
    disk_score: Option<i8>,
}

impl ReplayTracker {
    pub fn record(&mut self, poll: ReplayPoll) {
        if let Some(last) = self.last.take() {
            self.measure(&last, &poll);
        }
        if poll.backlog_bytes() > 0 {
            self.backlog.note(&poll);
        }
        self.last = Some(poll);
    }

    fn measure(&mut self, last: &ReplayPoll, poll: &ReplayPoll) {
        let bytes = poll.replayed.0.saturating_sub(last.replayed.0);
        let ms = millis(poll.at.since(last.at));
        let had_work_throughout =
            last.backlog_bytes() > 0 && poll.backlog_bytes() > 0 && poll.replayed < last.flushed;
        if !had_work_throughout {
            self.backlog = BacklogHistory::default();
        }
        let history = &mut self.backlog;
        if !had_work_throughout || last.is_held() || poll.is_held() {
            // Replay was idle for part of the interval, which therefore gives only a lower bound.
            self.bytes_per_second = self.bytes_per_second.map(|known| known.max(rate(bytes, ms)));
            history.stalled_ms = 0;
            return;
        }
        history.stalled_ms += ms;
        if bytes == 0 {
            return;
        }
        history.window_bytes = history.window_bytes.saturating_add(bytes);
        history.window_ms += std::mem::take(&mut history.stalled_ms);
        history.intervals = history.intervals.saturating_add(1);
        let measured = rate(history.window_bytes, history.window_ms);
        // A few bytes in one interval show a scheduling delay rather than a rate.
        if history.intervals >= RATE_INTERVALS_MIN || poll.backlog_bytes() >= BURST_BYTES {
            self.bytes_per_second = Some(measured);
        }
        if history.window_ms > RATE_WINDOW_MS {
            history.window_bytes = measured.saturating_mul(RATE_WINDOW_MS) / 1000;
            history.window_ms = RATE_WINDOW_MS;
        }
    }

    /// Returns the status as of the last poll, or `None` if replay keeps up.
    pub fn status(&self) -> Option<ReplayStatus> {
        let last = self.last.as_ref()?;
        // After a start, the end of the local WAL stays unknown for as long as the delay lasts.
        if last.activity == ReplayActivity::Replaying(ReplayCause::Delay)
            && self.backlog.arrivals.is_empty()
        {
            return Some(ReplayStatus { cause: ReplayCause::Delay, ..ReplayStatus::default() });
        }
        let waiting_ms = millis(last.at.since(self.backlog.arrivals.front()?.1));
        let backlog_bytes = last.backlog_bytes();
        let cause = match (&last.activity, self.backlog.disk_score) {
            (ReplayActivity::Replaying(cause), _) if cause.is_hold() => cause.clone(),
            (_, Some(0..)) => ReplayCause::Disk,
            (_, Some(_)) => ReplayCause::Cpu,
            (_, None) => ReplayCause::Unknown,
        };
        (waiting_ms > 0 || backlog_bytes >= BURST_BYTES || cause.is_hold()).then_some(
            ReplayStatus {
                backlog_bytes,
                bytes_per_second: self.bytes_per_second,
                waiting_ms,
                stalled_ms: self.backlog.stalled_ms,
                cause,
            },
        )
    }
}

impl BacklogHistory {
    fn note(&mut self, poll: &ReplayPoll) {
        self.arrivals.retain(|(end, _)| *end > poll.replayed);
        let waiting = self.arrivals.front().map_or(Duration::ZERO, |(_, at)| poll.at.since(*at));
        match self.arrivals.back_mut() {
            Some((end, at))
                if *end >= poll.flushed || poll.at.since(*at) < waiting / WAITING_RESOLUTION =>
            {
                *end = poll.flushed;
            }
            _ => self.arrivals.push_back((poll.flushed, poll.at)),
        }
        let step = match poll.activity {
            ReplayActivity::Replaying(ReplayCause::Disk) => 1,
            ReplayActivity::Replaying(ReplayCause::Cpu) => -1,
            _ => return,
        };
        let score = self.disk_score.unwrap_or(0) + step;
        self.disk_score = Some(score.clamp(-DISK_SCORE_MAX, DISK_SCORE_MAX));
    }
}

fn rate(bytes: u64, ms: u64) -> u64 {
    bytes.saturating_mul(1000).checked_div(ms).unwrap_or(0)
}

#[cfg(test)]
mod tests;
