//! Detects a stalled start and reports PostgreSQL's last log message.
//!
//! Replay can take hours, but does work throughout. A server that waits for WAL that no member has,
//! or for a hung file, would wait forever. This module only reports the stall: the data may be
//! intact, and the operator must choose the remedy.

use std::path::Path;
use std::time::{Duration, Instant};

use quorate_postgres::process::proc_stats;
use quorate_types::lock::MutexExt;

use crate::data_dir::disk_usage::{LogOffsets, new_log_heads, new_log_tails};
use crate::{PgDatabase, blocking};

/// Time without progress after which a start counts as stalled.
const STALL_TIMEOUT: Duration = Duration::from_secs(30);
/// A starting PostgreSQL server counts as making progress if its processes use at least one CPU
/// divided by this number. A server that waits for WAL polls ten times a second, which uses far
/// less.
const CPU_SHARE_DIVISOR: u64 = 50;
/// Minimum interval between CPU usage samples of a starting server. Over a shorter one, a single
/// clock tick would be significant.
const SAMPLE_INTERVAL: Duration = Duration::from_secs(4);
/// Time after the last "starting" response for which the server is still assumed to be starting.
const STARTING_STATUS_TTL: Duration = Duration::from_secs(10);
/// Length of a kernel clock tick.
const TICK: Duration = Duration::from_millis(10);
/// Maximum number of characters of the server log line that is quoted when reporting a stalled
/// start.
const CHARS_MAX: usize = 250;

/// Progress of a server start.
#[derive(Debug, Default)]
pub(crate) struct StartProgress {
    /// Times at which PostgreSQL last and first responded that it is still starting up.
    starting_responses: Option<(Instant, Instant)>,
    /// Last sample of the starting server's CPU and disk activity, and its time.
    last_sample: Option<(Instant, ProcessLoad)>,
    /// Time at which the starting server was last seen making progress.
    progressed_at: Option<Instant>,
}

/// Work done by a server's processes.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
struct ProcessLoad {
    /// CPU time, in clock ticks.
    cpu: u64,
    /// Whether any process is waiting for disk I/O.
    in_disk_wait: bool,
}

impl StartProgress {
    /// Records that PostgreSQL responded that it is still starting up.
    pub(crate) fn record_starting(&mut self) {
        let now = Instant::now();
        self.starting_responses =
            Some((now, self.starting_responses.map_or(now, |(_, first)| first)));
    }

    /// Returns how long the server has been starting, if it still is.
    fn elapsed(&self, now: Instant) -> Option<Duration> {
        let (last, first) = self.starting_responses?;
        (now.duration_since(last) < STARTING_STATUS_TTL).then(|| now.duration_since(first))
    }

    /// Records a CPU and disk activity sample of a starting server. Returns the time since it last
    /// made progress.
    fn record_sample(&mut self, load: ProcessLoad, now: Instant) -> Duration {
        if self.last_sample.is_some_and(|(at, _)| now.duration_since(at) < SAMPLE_INTERVAL) {
            return self.stalled_for(now);
        }
        let is_working = self.last_sample.is_none_or(|(at, before)| {
            let ticks = now.duration_since(at).as_millis() / TICK.as_millis();
            let done = load.cpu.checked_sub(before.cpu);
            // A lower total means that the set of processes has changed.
            done.is_none_or(|done| {
                u128::from(done.saturating_mul(CPU_SHARE_DIVISOR)) >= ticks.max(1)
            })
        });
        self.last_sample = Some((now, load));
        if is_working || load.in_disk_wait {
            self.progressed_at = Some(now);
        }
        self.stalled_for(now)
    }

    fn stalled_for(&self, now: Instant) -> Duration {
        self.progressed_at.map_or(Duration::ZERO, |at| now.duration_since(at))
    }
}

impl PgDatabase {
    /// Returns a description of the stall if PostgreSQL is starting but makes no progress.
    pub(crate) async fn stuck_start(&self) -> Option<String> {
        let now = Instant::now();
        let elapsed = self.state.lock_unpoisoned().process.starting.elapsed(now);
        let Some(elapsed) = elapsed else {
            self.state.lock_unpoisoned().process.starting = StartProgress::default();
            return None;
        };
        let load = load(self.postmaster_pid().await?)?;
        let stalled_for = self.state.lock_unpoisoned().process.starting.record_sample(load, now);
        if stalled_for < STALL_TIMEOUT {
            return None;
        }
        let dir = self.settings.layout.log_dir.clone();
        let marks = self.state.lock_unpoisoned().log_marks.clone();
        let last_message = blocking(move || last_line(&dir, &marks)).await.ok().flatten();
        let last_message = last_message.unwrap_or_else(|| "none".to_owned());
        Some(format!(
            "PostgreSQL has been starting for {} s and has made no progress for {} s; last \
             server log message: {last_message}",
            elapsed.as_secs(),
            stalled_for.as_secs()
        ))
    }
}

/// Sums the load of the postmaster's children. Returns `None` if the kernel does not provide it.
fn load(postmaster: i32) -> Option<ProcessLoad> {
    let mut load = ProcessLoad { cpu: 0, in_disk_wait: false };
    for child in proc_stats::children(postmaster).ok()? {
        if let Some(process) = proc_stats::sample_process(child).ok()? {
            load.cpu += process.cpu;
            load.in_disk_wait |= process.state == 'D';
        }
    }
    Some(load)
}

/// Log messages that say nothing about the start: rejected connections (the agent tries ten times a
/// second) and log redirection notices.
const NOISE: [&str; 3] =
    ["the database system is ", "redirecting log output", "Future log output will appear"];

/// Returns the last relevant server log message since `marks`, starting at its severity. If
/// irrelevant messages fill the end of the logs, the beginning is searched instead.
fn last_line(dir: &Path, marks: &LogOffsets) -> Option<String> {
    let last = |texts: Vec<String>| {
        let lines = texts.iter().flat_map(|text| text.lines()).filter_map(message);
        let mut lines = lines.filter(|line| !NOISE.iter().any(|noise| line.contains(noise)));
        lines.next_back().map(|line| line.chars().take(CHARS_MAX).collect())
    };
    last(new_log_tails(dir, marks)).or_else(|| last(new_log_heads(dir, marks)))
}

/// Strips the `log_line_prefix` from a line of the text server log.
fn message(line: &str) -> Option<&str> {
    let (before, _) = line.split_once(":  ")?;
    let level = before.rfind(|c: char| !c.is_ascii_uppercase()).map_or(0, |at| at + 1);
    line.get(level..).filter(|text| !text.starts_with(':'))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn replay_is_progress_but_waiting_is_not() {
        let started = Instant::now();
        let after = |s: u64| started + Duration::from_secs(s);
        // Ticks per five seconds, whether it waits for disk I/O, whether it has stalled.
        for (ticks, for_disk, stalled) in [
            (400, false, false),
            (10, false, false),
            (2, false, true),
            (0, true, false),
            (0, false, true),
        ] {
            let mut progress = StartProgress::default();
            let mut stalled_for = Duration::ZERO;
            for sample in 0..=12 {
                stalled_for = progress.record_sample(
                    ProcessLoad { cpu: 7 + sample * ticks, in_disk_wait: for_disk },
                    after(5 * sample),
                );
            }
            assert_eq!(stalled_for >= STALL_TIMEOUT, stalled, "{ticks} {for_disk}");
            // New progress resets the stall timer.
            assert_eq!(
                progress
                    .record_sample(ProcessLoad { cpu: 9_999, in_disk_wait: for_disk }, after(65)),
                Duration::ZERO
            );
        }
    }

    #[test]
    fn log_line_prefix_is_stripped() {
        let line = "2026-12-23 17:00:00.1 UTC [7] LOG:  redo starts at 0/3000028";
        assert_eq!(message(line), Some("LOG:  redo starts at 0/3000028"));
        assert_eq!(message("LOG:  entering standby mode"), Some("LOG:  entering standby mode"));
        assert_eq!(message("\tand more"), None);
    }
}
