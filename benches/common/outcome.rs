//! Outcomes of injected faults and their summary statistics. The module is pure, so it can be
//! tested in isolation.

use std::time::{Duration, Instant};

use serde::{Deserialize, Serialize};

use crate::stats::Series;

/// A row that a server acknowledged.
#[derive(Debug, Clone, Copy)]
pub struct WrittenRow {
    pub id: i64,
    /// Time just before the insert was sent.
    pub started: Instant,
    /// Time of the acknowledgment.
    pub ended: Instant,
}

/// Returns the longest split brain: the time from the later server's first acknowledged row until
/// either server started its last row. `servers` holds the rows of each server, oldest first.
pub fn split_brain_duration(servers: &[Vec<WrittenRow>]) -> Duration {
    let mut longest = Duration::ZERO;
    for (i, a) in servers.iter().enumerate() {
        for b in &servers[i + 1..] {
            let (Some((a, a_last)), Some((b, b_last))) = (write_span(a), write_span(b)) else {
                continue;
            };
            longest = longest.max(a_last.min(b_last).saturating_duration_since(a.max(b)));
        }
    }
    longest
}

/// Returns when the first row was acknowledged and when the last was started.
fn write_span(rows: &[WrittenRow]) -> Option<(Instant, Instant)> {
    Some((rows.first()?.ended, rows.last()?.started))
}

/// Recorded result of one fault in one system.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
pub struct FaultOutcome {
    /// Command-line name of the system and its settings.
    pub subject: String,
    /// Name of the injected fault.
    pub fault: String,
    /// Versions of the system's programs.
    pub versions: String,
    /// The longest time without an acknowledged row.
    pub outage_ms: f64,
    /// Number of rows acknowledged by any server.
    pub acknowledged: usize,
    /// Number of acknowledged rows that were lost.
    pub lost: usize,
    /// Duration for which two servers accepted writes.
    pub two_writers_ms: f64,
    /// Reason why the measurement failed, if it did.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub failed: Option<String>,
}

/// Summary of all outcomes of one fault in one system.
#[derive(Debug, Clone, Default)]
pub struct OutcomeSummary {
    /// Outages in milliseconds.
    pub outages: Series,
    /// Maximum number of rows lost in one round.
    pub lost: usize,
    /// The longest time with two writers, in milliseconds.
    pub two_writers_ms: f64,
    /// Number of rounds in which nothing could be measured.
    pub failed: usize,
}

/// Summarizes the recorded outcomes of one fault in one system.
pub fn summary(outcomes: &[FaultOutcome], subject: &str, fault: &str) -> OutcomeSummary {
    let mut summary = OutcomeSummary::default();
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

/// Formats a number of lost rows.
pub fn rows_lost(rows: usize) -> String {
    format!("{rows} {} lost", if rows == 1 { "row" } else { "rows" })
}

/// Formats milliseconds as seconds, with three digits.
pub fn seconds(ms: f64) -> String {
    match ms {
        ms if ms < 9_950.0 => format!("{:.2}", ms / 1000.0),
        ms => format!("{:.1}", ms / 1000.0),
    }
}

impl OutcomeSummary {
    /// Formats the median and range in seconds, or a placeholder if nothing was measured.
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

    /// Describes any lost rows, split brain or failed rounds.
    pub fn problems(&self) -> Option<String> {
        let mut problems = Vec::new();
        if self.lost > 0 {
            problems.push(rows_lost(self.lost));
        }
        if self.two_writers_ms > 0.0 {
            problems.push(format!("two writers for {} s", seconds(self.two_writers_ms)));
        }
        if self.failed > 0 && self.outages.count() > 0 {
            let all = self.failed + self.outages.count();
            problems.push(format!("did not come back in {} of {all} rounds", self.failed));
        }
        (!problems.is_empty()).then(|| problems.join(", "))
    }
}

/// Returns all results as a Markdown table. `subjects` and `faults` are pairs of name and title.
pub fn table(
    outcomes: &[FaultOutcome],
    subjects: &[(&str, &str)],
    faults: &[(&str, &str)],
) -> String {
    let mut text = String::from("| |");
    faults.iter().for_each(|(_, title)| text += &format!(" {title} |"));
    text += &format!("\n|---|{}\n", "---|".repeat(faults.len()));
    for (subject, name) in subjects.iter().filter(|(s, _)| outcomes.iter().any(|o| o.subject == *s))
    {
        text += &format!("| {name} |");
        for (fault, _) in faults {
            let summary = summary(outcomes, subject, fault);
            let problems = summary.problems().map(|h| format!("<br>**{h}**")).unwrap_or_default();
            text += &format!(" {}{problems} |", summary.text());
        }
        text.push('\n');
    }
    text
}
