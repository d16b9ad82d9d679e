//! Detects a stalled start and reports PostgreSQL's last log message.
//!
//! Replay can take hours, but does work throughout. A server that waits for WAL that no member has,
//! or for a hung file, would wait forever. This module only reports the stall: the data may be
//! intact, and the operator must choose the remedy.

use std::path::Path;
use std::time::{Duration, Instant};

use quorate_postgres::activity;

use crate::survey::{LogMarks, first_news_of, news_of};
use crate::{PgDatabase, blocking, lock};

/// Time without progress after which a start counts as stalled.
const STILL: Duration = Duration::from_secs(30);
/// A server is working if its processes use at least one CPU divided by this number. A server that
/// waits for WAL polls ten times a second, which uses far less.
const SHARE: u64 = 50;
/// Minimum interval between samples. Over a shorter one, a single tick would be significant.
const APART: Duration = Duration::from_secs(4);
/// Time after the last "starting" response for which the server is still assumed to be starting.
const FRESH: Duration = Duration::from_secs(10);
/// Length of a kernel clock tick.
const TICK: Duration = Duration::from_millis(10);
/// Maximum number of characters reported from a log line.
const CHARS_MAX: usize = 250;

/// Progress of a server start.
#[derive(Debug, Default)]
pub(super) struct Watch {
    /// Times of the latest and the first "starting" response.
    told: Option<(Instant, Instant)>,
    /// Last load sample and its time.
    seen: Option<(Instant, Load)>,
    /// Time of the last observed progress.
    moved: Option<Instant>,
}

/// Work done by a server's processes.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
struct Load {
    /// CPU time, in clock ticks.
    cpu: u64,
    /// Whether any process is waiting for disk I/O.
    for_disk: bool,
}

impl Watch {
    /// Records a "starting" response.
    pub(super) fn starts(&mut self) {
        let now = Instant::now();
        self.told = Some((now, self.told.map_or(now, |(_, first)| first)));
    }

    /// Returns how long the server has been starting, if it still is.
    fn lasts(&self, now: Instant) -> Option<Duration> {
        let (last, first) = self.told?;
        (now.duration_since(last) < FRESH).then(|| now.duration_since(first))
    }

    /// Records a sample. Returns the time since the last progress.
    fn note(&mut self, load: Load, now: Instant) -> Duration {
        if self.seen.is_some_and(|(at, _)| now.duration_since(at) < APART) {
            return self.still(now);
        }
        let works = self.seen.is_none_or(|(at, before)| {
            let ticks = now.duration_since(at).as_millis() / TICK.as_millis();
            let done = load.cpu.checked_sub(before.cpu);
            // A lower total means that the set of processes has changed.
            done.is_none_or(|done| u128::from(done.saturating_mul(SHARE)) >= ticks.max(1))
        });
        self.seen = Some((now, load));
        if works || load.for_disk {
            self.moved = Some(now);
        }
        self.still(now)
    }

    fn still(&self, now: Instant) -> Duration {
        self.moved.map_or(Duration::ZERO, |at| now.duration_since(at))
    }
}

impl PgDatabase {
    /// Describes the start if it has stalled.
    pub(super) async fn stuck_start(&self) -> Option<String> {
        let now = Instant::now();
        let lasts = lock(&self.memory).life.starting.lasts(now);
        let Some(lasts) = lasts else {
            lock(&self.memory).life.starting = Watch::default();
            return None;
        };
        let load = load(self.postmaster_pid().await?)?;
        let still = lock(&self.memory).life.starting.note(load, now);
        if still < STILL {
            return None;
        }
        let dir = self.settings.layout.log_dir.clone();
        let marks = lock(&self.memory).log_marks.clone();
        let said = blocking(move || last_line(&dir, &marks)).await.ok().flatten();
        let said = said.unwrap_or_else(|| "nothing".to_owned());
        Some(format!(
            "PostgreSQL has been starting for {} s, and does nothing for it since {} s; the last that \
             it said: {said}",
            lasts.as_secs(),
            still.as_secs()
        ))
    }
}

/// Sums the load of the postmaster's children. Returns `None` if the kernel does not provide it.
fn load(postmaster: i32) -> Option<Load> {
    let mut load = Load { cpu: 0, for_disk: false };
    for child in activity::children(postmaster).ok()? {
        if let Some(process) = activity::look(child).ok()? {
            load.cpu += process.cpu;
            load.for_disk |= process.state == 'D';
        }
    }
    Some(load)
}

/// Log messages that say nothing about the start: rejected connections (the agent tries ten times a
/// second) and log redirection notices.
const NOISE: [&str; 3] =
    ["the database system is ", "redirecting log output", "Future log output will appear"];

/// Returns the last relevant log message since `marks`, starting at its severity. If noise fills
/// the end of the logs, the beginning is searched instead.
fn last_line(dir: &Path, marks: &LogMarks) -> Option<String> {
    let last = |news: Vec<String>| {
        let lines = news.iter().flat_map(|text| text.lines()).filter_map(message);
        let mut lines = lines.filter(|line| !NOISE.iter().any(|noise| line.contains(noise)));
        lines.next_back().map(|line| line.chars().take(CHARS_MAX).collect())
    };
    last(news_of(dir, marks)).or_else(|| last(first_news_of(dir, marks)))
}

/// Strips the arbitrary prefix from a text log line.
fn message(line: &str) -> Option<&str> {
    let (before, _) = line.split_once(":  ")?;
    let level = before.rfind(|c: char| !c.is_ascii_uppercase()).map_or(0, |at| at + 1);
    line.get(level..).filter(|text| !text.starts_with(':'))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn replay_works_and_waiting_does_not() {
        let begun = Instant::now();
        let after = |s: u64| begun + Duration::from_secs(s);
        // Ticks per five seconds, whether it waits for disk I/O, whether it has stalled.
        for (ticks, for_disk, stands) in [
            (400, false, false),
            (10, false, false),
            (2, false, true),
            (0, true, false),
            (0, false, true),
        ] {
            let mut watch = Watch::default();
            let mut still = Duration::ZERO;
            for look in 0..=12 {
                still = watch.note(Load { cpu: 7 + look * ticks, for_disk }, after(5 * look));
            }
            assert_eq!(still >= STILL, stands, "{ticks} {for_disk}");
            // New progress resets the stall timer.
            assert_eq!(watch.note(Load { cpu: 9_999, for_disk }, after(65)), Duration::ZERO);
        }
    }

    #[test]
    fn a_line_is_told_from_its_level_on() {
        let line = "2026-12-23 17:00:00.1 UTC [7] LOG:  redo starts at 0/3000028";
        assert_eq!(message(line), Some("LOG:  redo starts at 0/3000028"));
        assert_eq!(message("LOG:  entering standby mode"), Some("LOG:  entering standby mode"));
        assert_eq!(message("\tand more"), None);
    }
}
