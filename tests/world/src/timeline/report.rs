//! Renders a run's event log as a report of limited length.
//!
//! Repeated events collapse into one line. Of the rest, the least important and those furthest from
//! the violation are omitted first.

use std::collections::BTreeSet;
use std::fmt::Write as _;

use super::entry::{EventClass, EventLog, LogEntry};
use crate::check::Violation;

/// Input of a run's report.
#[derive(Debug, Clone, Copy)]
pub struct RunReport<'a> {
    pub timeline: &'a EventLog,
    /// The violation at which the report ends, if any.
    pub violation: Option<&'a Violation>,
    /// Details of the affected writes, one line each.
    pub writes: &'a [String],
    /// Maximum number of event lines.
    pub lines_max: usize,
}

/// Consecutive entries that differ only in their time.
struct Line<'a> {
    entry: &'a LogEntry,
    /// Number of repetitions after the first. `last` is the time of the final one.
    repetitions: usize,
    last: u64,
}

fn seconds(at: u64) -> String {
    format!("{:9.3}", at as f64 / 1e6)
}

impl RunReport<'_> {
    /// Renders the events, followed by the violation.
    pub fn render(&self) -> String {
        let mut text = String::new();
        let lines = self.lines();
        let shown = self.select_lines(&lines);
        let (mut omitted, mut omitted_total) = (0, 0);
        for (i, line) in lines.iter().enumerate() {
            if !shown.contains(&i) {
                omitted += 1 + line.repetitions;
                omitted_total += 1 + line.repetitions;
                continue;
            }
            write_ellipsis(&mut text, &mut omitted);
            let LogEntry { at, node, class, text: what, .. } = line.entry;
            let node = node.map_or_else(|| "--".to_owned(), |n| format!("n{n}"));
            let _ = write!(text, "{} s  {node:<3} {:<9} {what}", seconds(*at), class.name());
            if line.repetitions > 0 {
                let _ = write!(
                    text,
                    "  ({} more until {} s)",
                    line.repetitions,
                    seconds(line.last).trim()
                );
            }
            text.push('\n');
        }
        if omitted_total > 0 {
            let _ = writeln!(text, "({omitted_total} less important lines omitted)");
        }
        if let Some(violation) = self.violation {
            let _ = writeln!(text, "\nBroken: {}.", violation.rule.description());
            let _ = writeln!(
                text,
                "Found at {} s: {}.",
                seconds(violation.at).trim(),
                violation.message
            );
            for write in self.writes {
                let _ = writeln!(text, "  {write}");
            }
        }
        text
    }

    fn lines(&self) -> Vec<Line<'_>> {
        let end = self.violation.map_or(u64::MAX, |v| v.at);
        let mut lines: Vec<Line<'_>> = Vec::new();
        let mut entries: Vec<&LogEntry> = self.timeline.entries().iter().collect();
        entries.retain(|e| e.at <= end);
        entries.sort_by_key(|e| e.at);
        for entry in entries {
            let about = entry.row.is_some_and(|row| self.concerns(row));
            match lines.last_mut() {
                Some(line) if !about && is_repetition(line.entry, entry) => {
                    line.repetitions += 1;
                    line.last = entry.at;
                }
                _ => lines.push(Line { entry, repetitions: 0, last: entry.at }),
            }
        }
        lines
    }

    fn concerns(&self, row: u64) -> bool {
        self.violation.is_some_and(|v| v.values.contains(row))
    }

    /// Returns the indexes of the lines to show.
    fn select_lines(&self, lines: &[Line<'_>]) -> BTreeSet<usize> {
        let end = self.violation.map_or(u64::MAX, |v| v.at);
        let mut order: Vec<usize> = (0..lines.len()).collect();
        order.sort_by_key(|i| {
            let entry = lines[*i].entry;
            let class = match entry.row {
                Some(row) if self.concerns(row) => EventClass::Fault,
                _ => entry.class,
            };
            (class, end - lines[*i].last, *i)
        });
        order.into_iter().take(self.lines_max).collect()
    }
}

fn is_repetition(a: &LogEntry, b: &LogEntry) -> bool {
    a.node == b.node && a.class == b.class && a.text == b.text && a.row.is_none() && b.row.is_none()
}

/// Minimum number of omitted lines for which an ellipsis is shown.
const GAP_MIN: usize = 20;

fn write_ellipsis(text: &mut String, omitted: &mut usize) {
    if *omitted >= GAP_MIN {
        text.push_str("      ...\n");
    }
    *omitted = 0;
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::check::CheckRule;

    fn render_report(
        timeline: &EventLog,
        violation: Option<&Violation>,
        lines_max: usize,
    ) -> String {
        let writes = ["write 7: started at 1.000 s in session 3, refused".to_owned()];
        RunReport { timeline, violation, writes: &writes, lines_max }.render()
    }

    #[test]
    fn report_lists_events_in_order_then_violation() {
        let mut timeline = EventLog::default();
        timeline.record(1_000_000, Some(0), EventClass::Server, "m0 opens for writes in epoch 2");
        timeline.record(2_500_000, None, EventClass::Fault, "n0 is cut off from all");
        for i in 0..5 {
            timeline.record(3_000_000 + i, Some(1), EventClass::Log, "no answer from the leader");
        }
        timeline.record_row(3_500_000, Some(0), 7, "write 7 is refused");
        let violation =
            Violation::new(CheckRule::RefusedAbsent, 4_000_000, &[1], "m1 shows 7").with_rows([7]);
        timeline.record(4_000_000, Some(1), EventClass::Violation, "m1 shows 7");
        timeline.record(9_000_000, Some(1), EventClass::Log, "after the end");
        let text = render_report(&timeline, Some(&violation), 100);
        let expected = "    1.000 s  n0  server    m0 opens for writes in epoch 2
    2.500 s  --  fault     n0 is cut off from all
    3.000 s  n1  log       no answer from the leader  (4 more until 3.000 s)
    3.500 s  n0  row       write 7 is refused
    4.000 s  n1  VIOLATION m1 shows 7

Broken: a refused write is never visible.
Found at 4.000 s: m1 shows 7.
  write 7: started at 1.000 s in session 3, refused
";
        assert_eq!(text, expected);
    }

    #[test]
    fn least_important_lines_are_omitted() {
        let mut timeline = EventLog::default();
        for i in 0..200 {
            timeline.record_row(i * 1000, Some(0), i, format!("write {i} is acknowledged"));
            timeline.record(i * 1000, Some(1), EventClass::Log, format!("line {i}"));
        }
        timeline.record(77, None, EventClass::Fault, "n0 is killed");
        let violation =
            Violation::new(CheckRule::AcknowledgedKept, 150_000, &[1], "5 is gone").with_rows([5]);
        let text = render_report(&timeline, Some(&violation), 20);
        assert!(text.lines().count() < 40, "{text}");
        for present in ["n0 is killed", "write 5 is acknowledged", "write 150 is acknowledged"] {
            assert!(text.contains(present), "{present}: {text}");
        }
        for omitted in ["line 3", "write 6 is", "write 151 is"] {
            assert!(!text.contains(omitted), "{omitted}: {text}");
        }
        assert!(text.contains("lines omitted"));
        // Without a violation, the end of the run matters most.
        assert!(render_report(&timeline, None, 20).contains("write 199 is"));
    }
}
