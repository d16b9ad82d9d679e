//! Doctor checks for transitional states that last too long, and for a primary that does not report
//! itself as one.

use quorate_types::WallMillis;

use super::{Diagnosis, DoctorInput, Symptom};
use crate::state::event::EventKind;
use crate::state::live_status::PrimaryStatus;
use crate::status::upgrade::pausing_operation;

/// Time in milliseconds after which an unfinished change counts as stalled.
const STALL_TIMEOUT_MS: u64 = 60_000;

/// Returns the seconds elapsed since `since`, if that is long enough to count as stalled.
fn stalled_seconds(input: &DoctorInput<'_>, since: WallMillis) -> Option<u64> {
    let ms = input.wall.0.saturating_sub(since.0);
    (ms >= STALL_TIMEOUT_MS).then_some(ms / 1000)
}

/// Reports a stalled change of the synchronous configuration. While two are in force, commits wait
/// for both.
pub(super) fn sync_change(input: &DoctorInput<'_>, findings: &mut Vec<Diagnosis>) {
    let [oldest, _, ..] = input.state.syncs.as_slice() else { return };
    // A failover adds a configuration too.
    let changing = |kind: &EventKind| {
        matches!(kind, EventKind::SyncChanging { .. } | EventKind::Granted { .. })
    };
    let started = input.state.history.iter().rev().find(|e| changing(&e.kind)).map(|e| e.at);
    let Some(seconds) = started.and_then(|at| stalled_seconds(input, at)) else { return };
    findings.push(Diagnosis::problem(
        "cluster.sync-change",
        format!(
            "a change of synchronous standbys has not completed: {} configurations have been in \
             effect for {seconds} s, the oldest is {}, and commits wait for all of them",
            input.state.syncs.len(),
            oldest.standby_names_setting()
        ),
        "check in `hactl status` that enough standbys of the new configuration are streaming",
    ).showing(Symptom::FewStandbys));
}

/// Checks that the recorded primary also reports itself as primary, even while the cluster is
/// paused.
pub(super) fn primary_role(input: &DoctorInput<'_>, findings: &mut Vec<Diagnosis>) {
    let PrimaryStatus::Ended(member) = input.live_status().primary() else { return };
    if pausing_operation(input.state).is_some() {
        return;
    }
    let message = format!(
        "no primary is accepting writes: {member} should be primary on timeline {}, but {}",
        input.state.epoch,
        input.live_status().describe_activity(member)
    );
    let hint = match input.state.paused {
        Some(_) => "run `hactl resume`: automatic failover is disabled while the cluster is paused",
        None => {
            "wait a few seconds; if this persists, run `hactl explain` to see what the failover \
             is waiting for"
        }
    };
    let finding = Diagnosis::problem("member.leads", message, hint).showing(Symptom::NoPrimary);
    findings.push(finding.for_member(member, input.state));
}

/// Reports members that still run an old configuration revision. Members normally apply a new one
/// within seconds.
pub(super) fn spec_revision(input: &DoctorInput<'_>, findings: &mut Vec<Diagnosis>) {
    let newest = input.state.spec_revision;
    let since = input.state.spec_history.back().filter(|r| r.revision == newest).map(|r| r.at);
    let Some(seconds) = since.and_then(|at| stalled_seconds(input, at)) else { return };
    for name in input.state.members.keys() {
        let Some(observed) = input.report_of(name) else { continue };
        let applied = observed.report.settings.revision;
        if applied > 0 && applied < newest && !input.is_on_former_version(name) {
            let message = format!(
                "{name} still uses revision {applied} of the cluster configuration; revision \
                 {newest} was committed {seconds} s ago"
            );
            let hint =
                "run `hactl config show` and `hactl logs MEMBER` to see why it was not applied";
            findings.push(
                Diagnosis::warning("member.specification", message, hint)
                    .for_member(name, input.state),
            );
        }
    }
}
