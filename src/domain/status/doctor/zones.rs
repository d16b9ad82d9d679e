//! Doctor checks of zones: which zone's loss a cluster or the control plane would not survive.
//!
//! They take the current state into account, so a node that is down does not count as a survivor.
//! Neither does a node without a zone.

use std::collections::BTreeSet;

use quorate_types::{MemberName, ZoneName};

use super::{Diagnosis, DoctorInput, Voter};
use crate::protocol::zones::{check_preferred_zone, check_zone_change};
use crate::state::feature_level::FeatureLevel;

const SET_ZONE: &str =
    "set zone at the top of hanode.toml there, and run `systemctl restart quorate`";
const SPREAD_MEMBERS: &str =
    "run members in three zones, and keep them streaming (see docs/reference/zones.md)";

pub(super) fn controllers(voters: &[Voter], findings: &mut Vec<Diagnosis>) {
    let check = "control-plane.zones";
    let zones: BTreeSet<&ZoneName> = voters.iter().filter_map(|v| v.zone.as_ref()).collect();
    // The zone of an unreachable controller may be set but unknown.
    let unzoned = voters.iter().filter(|v| !zones.is_empty() && v.zone.is_none() && v.responds());
    for voter in unzoned {
        let message = format!("controller {} has no zone, but other controllers do", voter.name);
        let node = Some(voter.name.clone());
        findings.push(Diagnosis { node, ..Diagnosis::warning(check, message, SET_ZONE) });
    }
    for zone in zones {
        let survives = |v: &&Voter| v.responds() && v.zone.as_ref().is_some_and(|own| own != zone);
        let (left, all) = (voters.iter().filter(survives).count(), voters.len());
        if left * 2 <= all {
            findings.push(Diagnosis::warning(
                check,
                format!(
                    "the control plane would not survive the loss of zone {zone}: {left} of {all} \
                     controllers are up in other zones, and a majority is {}",
                    all / 2 + 1
                ),
                "run controllers in three zones, with fewer than half of them in each; a witness \
                 does not need PostgreSQL (see docs/reference/zones.md)",
            ));
        }
    }
}

const CHECK: &str = "cluster.zones";

pub(super) fn cluster(input: &DoctorInput<'_>, findings: &mut Vec<Diagnosis>) {
    let (state, live) = (input.state, input.live_status());
    member_zones(input, findings);
    if let Err(refusal) = check_preferred_zone(state, &state.spec) {
        findings.push(Diagnosis::warning(CHECK, refusal.to_string(), refusal.rule().hint));
    }
    if let Some(zone) = live.isolated_zone() {
        let message = format!("commits wait: too few standbys outside zone {zone} are reachable");
        findings.push(Diagnosis::problem(CHECK, message, rule!("zone.standby-outside").hint));
        return;
    }
    let Some(primary) = input.primary() else { return };
    findings.extend(live.zone_alarm(primary).map(|a| super::alarm::diagnosis(input, primary, &a)));
    // Standbys that are still connecting or reporting are not known to be down.
    let is_settling = live.is_new_epoch() || !live.awaited_members().is_empty();
    for zone in state.zones.values().collect::<BTreeSet<_>>() {
        let outcome = match state.spans_zones() {
            false => Some("no member is in another zone"),
            true if is_settling => None,
            true => outcome_of_loss(input, primary, zone),
        };
        findings.extend(outcome.map(|outcome| {
            let message =
                format!("the cluster would not survive the loss of zone {zone}: {outcome}");
            Diagnosis::warning(CHECK, message, SPREAD_MEMBERS)
        }));
    }
}

/// Reports members without a zone, and reported zones that are not in effect.
fn member_zones(input: &DoctorInput<'_>, findings: &mut Vec<Diagnosis>) {
    let state = input.state;
    for name in state.members.keys() {
        let recorded = state.zones.get(name);
        let reported = input.report_of(name).map_or(recorded, |o| o.report.about.zone.as_ref());
        let (message, hint) = if reported == recorded {
            if recorded.is_some() || state.zones.is_empty() {
                continue;
            }
            (format!("{name} has no zone, so it does not count as outside any zone"), SET_ZONE)
        } else if input.observations.level < FeatureLevel::THIRD {
            let message = format!("the zone of {name} is ignored until all nodes support zones");
            (message, rule!("zone.version").hint)
        } else if let Err(refusal) = check_zone_change(state, name, reported) {
            (format!("the zone change of {name} is refused: {refusal}"), refusal.rule().hint)
        } else {
            continue;
        };
        findings.push(Diagnosis::warning(CHECK, message, hint).for_member(name, state));
    }
}

/// Describes what the loss of `zone` would do to the cluster; `None` if it would keep accepting
/// writes and lose no commit.
fn outcome_of_loss(
    input: &DoctorInput<'_>,
    primary: &MemberName,
    zone: &ZoneName,
) -> Option<&'static str> {
    let (state, sync) = (input.state, input.state.current_sync()?);
    let survives = |name: &MemberName| {
        state.zones.get(name).is_some_and(|own| own != zone)
            && input.live_status().is_streaming_or_reconnecting(name)
    };
    if state.zones.get(primary)? != zone {
        return (!state.can_commit(primary, survives))
            .then_some("commits would wait, because too few synchronous standbys would remain");
    }
    if !state.commits_leave_zone(sync, primary) {
        return Some("acknowledged commits could be lost, because they need not leave that zone");
    }
    if sync.members.iter().filter(|name| !survives(name)).count() >= sync.w as usize {
        return Some("no standby could be promoted, because a synchronous standby is down");
    }
    let mut candidates =
        state.members.iter().filter(|(name, m)| m.is_promotable() && survives(name));
    (!candidates.any(|(name, _)| state.can_commit(name, survives))).then_some(
        "no commit would be lost, but the new primary would have too few synchronous standbys to \
         accept writes",
    )
}
