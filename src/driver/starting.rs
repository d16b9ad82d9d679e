//! A start that takes long: whether it gets on, and what PostgreSQL said last.
//!
//! Owns the judgement. Replay can take hours, and works all the while. A server that waits for log
//! that nobody has, or for a file that does not answer, would wait for ever. Nothing is done about it
//! here: the data may be whole, and the way out is a person's to choose.

use std::path::Path;
use std::time::{Duration, Instant};

use quorate_postgres::activity;

use crate::survey::{LogMarks, first_news_of, news_of};
use crate::{PgDatabase, blocking, lock};

/// So long may nothing be done.
const STILL: Duration = Duration::from_secs(30);
/// It works where its processes take this part of a processor. One that waits for log looks for it
/// ten times a second, which takes far less.
const SHARE: u64 = 50;
/// Looks are so far apart: in a shorter time one tick would be much.
const APART: Duration = Duration::from_secs(4);
/// After this time without an answer of that kind it is not known to start any more.
const FRESH: Duration = Duration::from_secs(10);
/// How long a clock tick of the kernel is.
const TICK: Duration = Duration::from_millis(10);
/// So much of a line is told.
const CHARS_MAX: usize = 250;

/// What is known of a start.
#[derive(Debug, Default)]
pub(super) struct Watch {
    /// When the server last said that it starts, and first.
    told: Option<(Instant, Instant)>,
    /// What its processes had done at the last look.
    seen: Option<(Instant, Load)>,
    /// When they were last seen to work.
    moved: Option<Instant>,
}

/// What the processes of a server have done.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
struct Load {
    /// Clock ticks on a processor.
    cpu: u64,
    /// Whether one of them waits for a disk.
    for_disk: bool,
}

impl Watch {
    /// The server says that it starts.
    pub(super) fn starts(&mut self) {
        let now = Instant::now();
        self.told = Some((now, self.told.map_or(now, |(_, first)| first)));
    }

    /// For how long it starts, as far as that is known.
    fn lasts(&self, now: Instant) -> Option<Duration> {
        let (last, first) = self.told?;
        (now.duration_since(last) < FRESH).then(|| now.duration_since(first))
    }

    /// Takes in a look. Returns for how long nothing was done.
    fn note(&mut self, load: Load, now: Instant) -> Duration {
        if self.seen.is_some_and(|(at, _)| now.duration_since(at) < APART) {
            return self.still(now);
        }
        let works = self.seen.is_none_or(|(at, before)| {
            let ticks = now.duration_since(at).as_millis() / TICK.as_millis();
            let done = load.cpu.checked_sub(before.cpu);
            // Less than before: there are other processes.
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
    /// Says how it is where a start does not get on for long.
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

/// What the children of the postmaster have done; `None` where the kernel does not tell.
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

/// What says nothing of the start: clients are told so, and we ourselves ten times a second; and where the
/// log goes on.
const NOISE: [&str; 3] =
    ["the database system is ", "redirecting log output", "Future log output will appear"];

/// The last message in the logs since `marks`, from its level on. Where much was written to them that says
/// nothing, it stands before that.
fn last_line(dir: &Path, marks: &LogMarks) -> Option<String> {
    let last = |news: Vec<String>| {
        let lines = news.iter().flat_map(|text| text.lines()).filter_map(message);
        let mut lines = lines.filter(|line| !NOISE.iter().any(|noise| line.contains(noise)));
        lines.next_back().map(|line| line.chars().take(CHARS_MAX).collect())
    };
    last(news_of(dir, marks)).or_else(|| last(first_news_of(dir, marks)))
}

/// A line of a text log without its prefix, which can be anything.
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
        // Ticks in each five seconds, whether it waits for a disk, and whether it stands still.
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
            // Whoever works again is waited for again.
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
