//! Renders recent failovers and switchovers as a timeline of phases, events and daemon log lines.

use std::fmt::Write as _;

use quorate_pb::v1;

use crate::logs::{Line, label, plain};
use crate::output::{age, time};
use crate::takeover::{phases, title};

/// Margin before and after a failover within which events and log lines are included, to allow for
/// clock skew.
const AROUND_MS: u64 = 2000;
/// Period shown for a failover that has not completed.
const OPEN_MS: u64 = 60_000;
/// Maximum number of log lines per failover.
const LINES_MAX: usize = 200;
/// Width in characters of a bar that spans all phases.
const BAR: u64 = 40;

/// Renders the failovers and switchovers of a cluster, newest first.
pub(super) fn timeline(cluster: &v1::Cluster, events: &[v1::Event], logs: &[Line]) -> String {
    let takeovers = cluster.glance.iter().flat_map(|glance| &glance.takeovers);
    let all: Vec<String> = takeovers.map(|takeover| one(takeover, events, logs)).collect();
    match all.is_empty() {
        true => format!("cluster {}: no change of primary is remembered\n", cluster.name),
        false => format!("cluster {}\n\n{}", cluster.name, all.join("\n")),
    }
}

fn one(takeover: &v1::Takeover, events: &[v1::Event], logs: &[Line]) -> String {
    let begun = takeover.begun_unix_ms;
    let from = begun.saturating_sub(takeover.before_ms.unwrap_or(0));
    let to = begun.saturating_add(takeover.active_ms.unwrap_or(OPEN_MS));
    // Writing to a `String` cannot fail.
    let mut out = format!("== {}\n   {}\n\n", title(takeover), time(begun));
    let phases = phases(takeover);
    let whole = phases.iter().map(|phase| phase.ms).sum::<u64>().max(1);
    for phase in &phases {
        let bar = "#".repeat(usize::try_from(phase.ms * BAR / whole).unwrap_or(0));
        let _ = writeln!(out, "   {:>8}  {:<28}  {bar}", age(phase.ms), phase.name);
    }
    let _ = writeln!(out, "\n   What was decided:");
    let within =
        |at: u64| at >= from.saturating_sub(AROUND_MS) && at <= to.saturating_add(AROUND_MS);
    for event in events.iter().filter(|event| within(event.at_unix_ms)) {
        let (after, at) = (since(begun, event.at_unix_ms), time(event.at_unix_ms));
        let _ = writeln!(out, "   {at}  {after:>10}  {}", event.text);
    }
    let daemons = logs.iter().filter(|line| line.line.member.is_empty());
    let said: Vec<&Line> = daemons.filter(|line| within(line.line.at_unix_ms)).collect();
    if !said.is_empty() {
        let _ = writeln!(out, "\n   What the daemons logged, each by its own clock:");
    }
    for line in said.iter().take(LINES_MAX) {
        let after = since(begun, line.line.at_unix_ms);
        let _ = writeln!(out, "   {after:>10}  {}  {}", label(line, true), plain(&line.line.text));
    }
    if let Some(more @ 1..) = said.len().checked_sub(LINES_MAX) {
        let _ = writeln!(out, "   and {more} lines more: see the logs");
    }
    out
}

/// Formats an offset from the start, such as `+120 ms`.
fn since(begun: u64, at: u64) -> String {
    match at.checked_sub(begun) {
        Some(after) => format!("+{after} ms"),
        None => format!("-{} ms", begun - at),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_takeover_is_told_with_what_was_decided_and_logged_meanwhile() {
        let begun = 1_795_309_200_000;
        let takeover = v1::Takeover {
            epoch: 4,
            from: "a".to_owned(),
            to: "b".to_owned(),
            reason: v1::CloseReason::LeaseLost.into(),
            begun_unix_ms: begun,
            before_ms: Some(1500),
            granted_ms: Some(500),
            promoted_ms: Some(900),
            active_ms: Some(1000),
            grants: 1,
            ..Default::default()
        };
        let glance = v1::Glance { takeovers: vec![takeover], ..Default::default() };
        let name = "main".to_owned();
        let cluster = v1::Cluster { name, glance: Some(glance), ..Default::default() };
        let event = |after: u64, text: &str| v1::Event {
            at_unix_ms: begun + after,
            text: text.to_owned(),
            ..Default::default()
        };
        let events = [event(500, "b is granted epoch 5"), event(99_000, "much later")];
        let line = |after: u64, member: &str, text: &str| Line {
            node: "n2".to_owned(),
            line: v1::LogLine {
                at_unix_ms: begun + after,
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
        assert!(timeline(&quiet, &[], &[]).contains("no change of primary"));
    }
}
