//! What became of one fault, and what follows from many: pure, so that it is tested by itself.

use std::time::{Duration, Instant};

use crate::figures::Series;
use serde::{Deserialize, Serialize};

/// A row that a server acknowledged.
#[derive(Debug, Clone, Copy)]
pub struct Written {
    /// Its identity.
    pub id: i64,
    /// Just before it was sent.
    pub begun: Instant,
    /// When the answer was there.
    pub ended: Instant,
}

/// For how long two servers took writes at the same time: from the first row of the later one on, until one of them
/// had begun its last. `servers` has the rows of each, oldest first.
pub fn two_writers(servers: &[Vec<Written>]) -> Duration {
    let mut longest = Duration::ZERO;
    for (i, a) in servers.iter().enumerate() {
        for b in &servers[i + 1..] {
            let (Some((a, a_last)), Some((b, b_last))) = (ends(a), ends(b)) else { continue };
            longest = longest.max(a_last.min(b_last).saturating_duration_since(a.max(b)));
        }
    }
    longest
}

/// When the first of these rows was acknowledged, and when the last was begun.
fn ends(rows: &[Written]) -> Option<(Instant, Instant)> {
    Some((rows.first()?.ended, rows.last()?.begun))
}

/// One fault of one system, as it is written down.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
pub struct Outcome {
    /// The system with its settings: the name that it is chosen by.
    pub subject: String,
    /// What happened to it.
    pub fault: String,
    /// Versions of its programs.
    pub versions: String,
    /// The longest time without an acknowledged row.
    pub outage_ms: f64,
    /// Rows that were acknowledged, by any server.
    pub acknowledged: usize,
    /// Those of them that are gone.
    pub lost: usize,
    /// For how long two servers took writes.
    pub two_writers_ms: f64,
    /// Why there is nothing of all this.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub failed: Option<String>,
}

/// All outcomes of one fault of one system.
#[derive(Debug, Clone, Default)]
pub struct Summary {
    /// Outages in milliseconds.
    pub outages: Series,
    /// The most rows that were lost in one round.
    pub lost: usize,
    /// The longest time with two writers, in milliseconds.
    pub two_writers_ms: f64,
    /// In how many rounds nothing could be measured.
    pub failed: usize,
}

/// Puts together what was written down of one fault of one system.
pub fn summary(outcomes: &[Outcome], subject: &str, fault: &str) -> Summary {
    let mut summary = Summary::default();
    for outcome in outcomes.iter().filter(|o| o.subject == subject && o.fault == fault) {
        if outcome.failed.is_some() {
            summary.failed += 1;
            continue;
        }
        summary.outages.0.push(outcome.outage_ms);
        summary.lost = summary.lost.max(outcome.lost);
        summary.two_writers_ms = summary.two_writers_ms.max(outcome.two_writers_ms);
    }
    summary
}

/// So many rows, in words.
pub fn rows_lost(rows: usize) -> String {
    format!("{rows} {} lost", if rows == 1 { "row" } else { "rows" })
}

/// Milliseconds as seconds, with three digits.
pub fn seconds(ms: f64) -> String {
    match ms {
        ms if ms < 9_950.0 => format!("{:.2}", ms / 1000.0),
        ms => format!("{:.1}", ms / 1000.0),
    }
}

impl Summary {
    /// The median, and the range behind it, in seconds; nothing where nothing was measured.
    pub fn text(&self) -> String {
        let range =
            || format!("{} to {}", seconds(self.outages.min()), seconds(self.outages.max()));
        match self.outages.count() {
            0 if self.failed > 0 => "did not come back".to_owned(),
            0 => "-".to_owned(),
            1 => format!("{} s", seconds(self.outages.median())),
            _ => format!("{} s ({})", seconds(self.outages.median()), range()),
        }
    }

    /// What nobody wants to see, if there was any of it.
    pub fn harm(&self) -> Option<String> {
        let mut harm = Vec::new();
        if self.lost > 0 {
            harm.push(rows_lost(self.lost));
        }
        if self.two_writers_ms > 0.0 {
            harm.push(format!("two writers for {} s", seconds(self.two_writers_ms)));
        }
        if self.failed > 0 && self.outages.count() > 0 {
            let all = self.failed + self.outages.count();
            harm.push(format!("did not come back in {} of {all} rounds", self.failed));
        }
        (!harm.is_empty()).then(|| harm.join(", "))
    }
}

/// The table of all figures, as Markdown. `subjects` and `faults` are pairs of a name and a text.
pub fn table(outcomes: &[Outcome], subjects: &[(&str, &str)], faults: &[(&str, &str)]) -> String {
    let mut text = String::from("| |");
    faults.iter().for_each(|(_, title)| text += &format!(" {title} |"));
    text += &format!("\n|---|{}\n", "---|".repeat(faults.len()));
    for (subject, name) in subjects.iter().filter(|(s, _)| outcomes.iter().any(|o| o.subject == *s))
    {
        text += &format!("| {name} |");
        for (fault, _) in faults {
            let summary = summary(outcomes, subject, fault);
            let harm = summary.harm().map(|h| format!("<br>**{h}**")).unwrap_or_default();
            text += &format!(" {}{harm} |", summary.text());
        }
        text.push('\n');
    }
    text
}
