//! Doctor checks for transitional states that last too long, and for a primary that does not report
//! itself as one.

use quorate_types::WallMillis;

use super::{Diagnosis, Patient};
use crate::event::EventKind;
use crate::present::Primary;

/// Time in milliseconds after which an unfinished change counts as stalled.
const LONG_MS: u64 = 60_000;

/// Returns the seconds elapsed since `since`, if that is long enough to count as stalled.
fn long(p: &Patient<'_>, since: WallMillis) -> Option<u64> {
    let ms = p.wall.0.saturating_sub(since.0);
    (ms >= LONG_MS).then_some(ms / 1000)
}

/// Reports a stalled change of the synchronous configuration. While two are in force, commits wait
/// for both.
pub(super) fn syncs(p: &Patient<'_>, found: &mut Vec<Diagnosis>) {
    let [oldest, _, ..] = p.state.syncs.as_slice() else { return };
    // A failover adds a configuration too.
    let changing = |kind: &EventKind| {
        matches!(kind, EventKind::SyncChanging { .. } | EventKind::Granted { .. })
    };
    let begun = p.state.history.iter().rev().find(|e| changing(&e.kind)).map(|e| e.at);
    let Some(seconds) = begun.and_then(|at| long(p, at)) else { return };
    found.push(Diagnosis::problem(
        "cluster.sync-change",
        format!(
            "{} synchronous configurations have been in force for {seconds} s, the oldest is {}: \
             commits wait for all of them",
            p.state.syncs.len(),
            oldest.setting()
        ),
        "the primary has to confirm the newest with enough standbys: see which of them stream",
    ));
}

/// Checks that the recorded primary also reports itself as primary, even while the cluster is
/// paused.
pub(super) fn leads(p: &Patient<'_>, found: &mut Vec<Diagnosis>) {
    let Primary::Ended(member) = p.present().primary() else { return };
    let what = format!(
        "no primary is open for writes: {member} holds epoch {}, and {}",
        p.state.epoch,
        p.present().doing(member)
    );
    let todo = match p.state.paused {
        Some(_) => "nobody takes over while the cluster is paused: `hactl resume` ends the pause",
        None => "wait a few seconds; if it lasts, `hactl explain` says what is missing",
    };
    found.push(Diagnosis::problem("member.leads", what, todo).of(member, p.state));
}

/// Reports members that still run an old configuration revision. Members normally apply a new one
/// within seconds.
pub(super) fn specification(p: &Patient<'_>, found: &mut Vec<Diagnosis>) {
    let newest = p.state.spec_revision;
    let since = p.state.spec_history.back().filter(|r| r.revision == newest).map(|r| r.at);
    let Some(seconds) = since.and_then(|at| long(p, at)) else { return };
    for name in p.state.members.keys() {
        let Some(observed) = p.report_of(name) else { continue };
        let theirs = observed.report.settings.revision;
        if theirs > 0 && theirs < newest {
            let what = format!(
                "{name} runs with revision {theirs} of the specification; revision {newest} has been \
                 in force for {seconds} s"
            );
            let todo = "`hactl config show` says what keeps it; see hanode's log on its node";
            found.push(Diagnosis::warning("member.specification", what, todo).of(name, p.state));
        }
    }
}
