//! Hints for findings about too few usable standbys, chosen from what is wrong with each one.

use quorate_types::MemberName;
use quorate_types::disk_space::SpaceLevel;

use super::{DoctorInput, replay};
use crate::state::Member;
use crate::state::observation::MemberCondition;

/// Returns the hint for a cluster with too few failover candidates.
pub(super) fn for_failover(input: &DoctorInput<'_>, primary: &MemberName) -> String {
    each_standby(input, primary, |name, member| {
        if !member.is_promotable() {
            let tag = if member.tags.nofailover { "nofailover" } else { "delay_ms" };
            return Some(format!("remove the {tag} tag from {name}"));
        }
        let level = input.report_of(name).map(|observed| observed.report.disks.level());
        if level == Some(SpaceLevel::Critical) {
            return Some(format!("free disk space on {}", member.node));
        }
        replication_hint(input, name, member)
    })
}

/// Returns the hint for a cluster with too few synchronous standbys.
pub(super) fn for_write_quorum(input: &DoctorInput<'_>, primary: &MemberName) -> String {
    each_standby(input, primary, |name, member| match member.may_acknowledge(primary) {
        _ if !input.state.zone_may_acknowledge(name, primary) => None,
        true => replication_hint(input, name, member),
        false => Some(format!(
            "remove the nosync, nofailover, delay_ms or replicatefrom tag from {name}"
        )),
    })
}

/// Joins the hints for all standbys. If none has a hint, suggests `hactl explain` or adding a
/// standby.
fn each_standby(
    input: &DoctorInput<'_>,
    primary: &MemberName,
    hint: impl Fn(&MemberName, &Member) -> Option<String>,
) -> String {
    let standbys = input.state.members.iter().filter(|(name, _)| *name != primary);
    let hints: Vec<String> = standbys.filter_map(|(name, member)| hint(name, member)).collect();
    if hints.is_empty() {
        return "check `hactl explain`, or add a standby (see docs/operations.md)".to_owned();
    }
    hints.join("; ")
}

/// Returns what to do about a standby that is unreachable, not streaming or still catching up.
fn replication_hint(input: &DoctorInput<'_>, name: &MemberName, member: &Member) -> Option<String> {
    if input.state.is_kept_back(name) {
        return Some(format!("run `hactl upgrade --finish` to release {name}"));
    }
    if input.is_on_former_version(name) {
        return Some(format!("wait for {name} to be linked or re-cloned"));
    }
    let Some(observed) = input.report_of(name) else {
        return Some(format!("start node {} (`systemctl start quorate`)", member.node));
    };
    if let Some(backlog) = replay::before_streaming(input, name) {
        return Some(replay::hint(name, backlog));
    }
    let streaming = input.live_status().is_streaming_or_reconnecting(name);
    match &observed.report.condition {
        MemberCondition::Standby(view) if streaming && view.counts => None,
        MemberCondition::Standby(_) if streaming => Some(format!("wait for {name} to catch up")),
        MemberCondition::Cloning { .. } | MemberCondition::Rewinding => {
            Some(format!("wait for {name} to catch up"))
        }
        _ => Some(format!("run `hactl logs {name}` to see why {name} is not streaming")),
    }
}
