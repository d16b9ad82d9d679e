//! Renders recent failovers and switchovers as a timeline of phases, events and daemon log lines.

use std::fmt::Write as _;

use quorate_pb::v1;

use crate::inspect::logs::{NodeLogLine, label, sanitize};
use crate::render::failover_text::{failover_phases, failover_title};
use crate::render::output::{age, time};

/// Margin before and after a failover within which events and log lines are included, to allow for
/// clock skew.
const CLOCK_SKEW_MARGIN_MS: u64 = 2000;
/// Period of events and log lines that an incident report shows for a failover that has not
/// completed.
const UNFINISHED_WINDOW_MS: u64 = 60_000;
/// Maximum number of log lines per failover in an incident report.
const LINES_MAX: usize = 200;
/// Width in characters of a chart bar that spans all phases of a failover.
const BAR_WIDTH: u64 = 40;

/// Renders the failovers and switchovers of a cluster, newest first.
pub(super) fn timeline(
    cluster: &v1::Cluster,
    events: &[v1::Event],
    logs: &[NodeLogLine],
) -> String {
    let failovers = cluster.glance.iter().flat_map(|summary| &summary.takeovers);
    let all: Vec<String> =
        failovers.map(|failover| render_failover(failover, events, logs)).collect();
    match all.is_empty() {
        true => format!("cluster {}: no failover or switchover on record\n", cluster.name),
        false => format!("cluster {}\n\n{}", cluster.name, all.join("\n")),
    }
}

fn render_failover(failover: &v1::Takeover, events: &[v1::Event], logs: &[NodeLogLine]) -> String {
    let started = failover.begun_unix_ms;
    let from = started.saturating_sub(failover.before_ms.unwrap_or(0));
    let to = started.saturating_add(failover.active_ms.unwrap_or(UNFINISHED_WINDOW_MS));
    // Writing to a `String` cannot fail.
    let mut out = format!("== {}\n   {}\n\n", failover_title(failover), time(started));
    let phases = failover_phases(failover);
    let total_ms = phases.iter().map(|phase| phase.ms).sum::<u64>().max(1);
    for phase in &phases {
        let bar = "#".repeat(usize::try_from(phase.ms * BAR_WIDTH / total_ms).unwrap_or(0));
        let _ = writeln!(out, "   {:>8}  {:<28}  {bar}", age(phase.ms), phase.name);
    }
    let _ = writeln!(out, "\n   Events:");
    let within = |at: u64| {
        at >= from.saturating_sub(CLOCK_SKEW_MARGIN_MS)
            && at <= to.saturating_add(CLOCK_SKEW_MARGIN_MS)
    };
    for event in events.iter().filter(|event| within(event.at_unix_ms)) {
        let (after, at) = (format_offset(started, event.at_unix_ms), time(event.at_unix_ms));
        let _ = writeln!(out, "   {at}  {after:>10}  {}", event.text);
    }
    let daemons = logs.iter().filter(|line| line.line.member.is_empty());
    let log_lines: Vec<&NodeLogLine> =
        daemons.filter(|line| within(line.line.at_unix_ms)).collect();
    if !log_lines.is_empty() {
        let _ = writeln!(out, "\n   hanode log (times are from each node's own clock):");
    }
    for line in log_lines.iter().take(LINES_MAX) {
        let after = format_offset(started, line.line.at_unix_ms);
        let _ =
            writeln!(out, "   {after:>10}  {}  {}", label(line, true), sanitize(&line.line.text));
    }
    if let Some(more @ 1..) = log_lines.len().checked_sub(LINES_MAX) {
        let _ = writeln!(out, "   ... {more} more in the log files under nodes/");
    }
    out
}

/// Formats a time as an offset from the start of a failover, such as `+120 ms`.
fn format_offset(started: u64, at: u64) -> String {
    match at.checked_sub(started) {
        Some(after) => format!("+{after} ms"),
        None => format!("-{} ms", started - at),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn timeline_shows_events_and_log_lines_of_a_failover() {
        let started = 1_795_309_200_000;
        let failover = v1::Takeover {
            epoch: 4,
            from: "a".to_owned(),
            to: "b".to_owned(),
            reason: v1::CloseReason::LeaseLost.into(),
            begun_unix_ms: started,
            before_ms: Some(1500),
            granted_ms: Some(500),
            promoted_ms: Some(900),
            active_ms: Some(1000),
            grants: 1,
            ..Default::default()
        };
        let summary = v1::Glance { takeovers: vec![failover], ..Default::default() };
        let name = "main".to_owned();
        let cluster = v1::Cluster { name, glance: Some(summary), ..Default::default() };
        let event = |after: u64, text: &str| v1::Event {
            at_unix_ms: started + after,
            text: text.to_owned(),
            ..Default::default()
        };
        let events = [event(500, "b is granted epoch 5"), event(99_000, "much later")];
        let line = |after: u64, member: &str, text: &str| NodeLogLine {
            node: "n2".to_owned(),
            line: v1::LogLine {
                at_unix_ms: started + after,
                member: member.to_owned(),
                text: text.to_owned(),
            },
        };
        let logs = [line(510, "", "sealed\x1b[2J"), line(520, "main/b", "LOG:  x")];
        let text = timeline(&cluster, &events, &logs);
        for part in [
            "2026-11-22 01:00:00.000Z",
            "+500 ms  b is granted epoch 5",
            "+510 ms  n2 hanode  sealed?[2J",
            "#####",
        ] {
            assert!(text.contains(part), "{part}:\n{text}");
        }
        assert!(!text.contains("much later") && !text.contains("LOG:"), "{text}");
        let quiet = v1::Cluster { name: "shop".to_owned(), ..Default::default() };
        assert!(timeline(&quiet, &[], &[]).contains("no failover or switchover"));
    }
}
