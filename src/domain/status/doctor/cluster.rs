//! Doctor checks of a cluster as a whole.

use std::collections::BTreeMap;

use quorate_types::MemberName;
use quorate_types::disk_space::SpaceLevel;

use super::{Diagnosis, DoctorInput};
use crate::member::readiness::PROMOTION_FAILED;
use crate::member::standby_cluster::StandbyCluster;
use crate::protocol::candidate::crash_limit_exceeded;
use crate::state::alarm::bounded;
use crate::state::live_status::{PrimaryStatus, Reachability};
use crate::state::observation::MemberCondition;
use crate::state::{ClusterPhase, Member, SynchronousMode, TenureStage, invariants};

/// Failover wait for lease expiry, in milliseconds, above which a warning is reported.
const FAILOVER_WAIT_MS_MAX: u128 = 15_000;

pub(super) fn invariants(input: &DoctorInput<'_>, findings: &mut Vec<Diagnosis>) {
    for broken in invariants::check_cluster(input.name, input.state) {
        findings.push(Diagnosis::problem(
            "cluster.invariants",
            format!("the agreed state breaks \"{}\": {}", broken.invariant, broken.found),
            "this is a bug: keep the logs of all controllers, and report it",
        ));
    }
}

pub(super) fn primary(input: &DoctorInput<'_>, findings: &mut Vec<Diagnosis>) {
    let check = "cluster.primary";
    if StandbyCluster::from_status(&input.live_status())
        .is_some_and(|standby| !standby.source.is_empty())
    {
        return;
    }
    if StandbyCluster::from_status(&input.live_status()).is_some() {
        let message = "the cluster was demoted, and no data center has a primary";
        findings.push(Diagnosis::warning(
            check,
            message,
            "run `hactl cluster promote` with the token",
        ));
        return;
    }
    if input.state.phase != ClusterPhase::Running {
        findings.push(Diagnosis::warning(
            check,
            "there is no data yet",
            "start hanode on the nodes of all members of the bootstrap; `hactl explain` says who is \
             waited for",
        ));
        return;
    }
    let message = match &input.state.tenure {
        None => "no epoch was granted yet".to_owned(),
        Some(t) if t.closed.is_some() => {
            format!("epoch {} of {} is closed, and the next is not granted", t.epoch, t.member)
        }
        Some(t) if !matches!(t.stage, TenureStage::Active { .. }) => {
            format!("{} is on its way to be primary of epoch {}", t.member, t.epoch)
        }
        Some(t) => match input.live_status().primary() {
            PrimaryStatus::LeaseExpired(member, lease_age) => {
                let seconds = lease_age.as_secs();
                format!(
                    "{member} held epoch {}, and has not renewed its lease for {seconds} s",
                    t.epoch
                )
            }
            PrimaryStatus::RenewalOverdue(member, lease_age) => {
                let ms = lease_age.as_millis();
                let hint = "see whether the node of that member, its hanode and its network are \
                            well; `hactl explain` says what happens next";
                let message =
                    format!("{member} is primary, and has not renewed its lease for {ms} ms");
                findings
                    .push(Diagnosis::warning(check, message, hint).for_member(member, input.state));
                return;
            }
            // A primary that itself reports that it has stopped is covered by `member.leads`.
            PrimaryStatus::Open(_) | PrimaryStatus::Ended(_) | PrimaryStatus::None => return,
        },
    };
    let failed = input.state.members.keys().find_map(|name| {
        let problems = &input.report_of(name)?.report.problems;
        let error = problems.iter().find(|text| text.starts_with(PROMOTION_FAILED))?;
        Some(format!("fix the error on {name}: {}", bounded(error)))
    });
    let hint = failed.unwrap_or_else(|| {
        "wait a few seconds; if it lasts, `hactl explain` says what is missing".to_owned()
    });
    findings.push(Diagnosis::problem(
        check,
        format!("no primary is open for writes: {message}"),
        hint,
    ));
}

pub(super) fn paused(input: &DoctorInput<'_>, findings: &mut Vec<Diagnosis>) {
    let Some(paused) = &input.state.paused else { return };
    let minutes = input.wall.0.saturating_sub(paused.at.0) / 60_000;
    let until = match paused.until {
        Some(until) => {
            format!(", for {} min more", until.0.saturating_sub(input.wall.0).div_ceil(60_000))
        }
        None => String::new(),
    };
    findings.push(Diagnosis::warning(
        "cluster.paused",
        format!(
            "paused by {} {minutes} min ago{until}: nothing is failed over",
            bounded(&paused.by)
        ),
        "`hactl resume` as soon as the work that it was paused for is done",
    ));
}

pub(super) fn timing(input: &DoctorInput<'_>, findings: &mut Vec<Diagnosis>) {
    let check = "cluster.timing";
    if let Some(reason) = invariants::spec_problem(&input.state.spec) {
        findings.push(Diagnosis::problem(
            check,
            format!("the agreed specification makes no sense: {reason}"),
            "put it right in the cluster's specification",
        ));
    }
    let wait_ms = input.state.spec.timing.failover_wait().as_millis();
    if wait_ms > FAILOVER_WAIT_MS_MAX {
        findings.push(Diagnosis::warning(
            check,
            format!("after the loss of a node writes stop for {wait_ms} ms and more"),
            "choose a shorter lease (ttl_ms), if the network allows it",
        ));
    }
}

pub(super) fn synchronous(input: &DoctorInput<'_>, findings: &mut Vec<Diagnosis>) {
    let check = "cluster.synchronous";
    let spec = &input.state.spec;
    if spec.synchronous == SynchronousMode::Async || input.primary().is_none() {
        return;
    }
    let Some(config) = input.state.current_sync() else { return };
    let hint = "bring standbys back, or take the tags nosync, nofailover, delay_ms or \
                replicatefrom away from some";
    if config.w < spec.write_quorum_min {
        findings.push(Diagnosis::problem(
            check,
            format!(
                "commits are confirmed by {} standbys, and at least {} are to (write_quorum_min)",
                config.w, spec.write_quorum_min
            ),
            hint,
        ));
    } else if config.w < spec.write_quorum {
        findings.push(Diagnosis::warning(
            check,
            format!(
                "commits are confirmed by {} standbys instead of {} (write_quorum)",
                config.w, spec.write_quorum
            ),
            hint,
        ));
    }
}

/// Whether the member could be promoted now, as far as is known.
fn is_promotable(input: &DoctorInput<'_>, name: &MemberName, member: &Member) -> bool {
    let Some(observed) = input.report_of(name) else { return false };
    let counts = match &observed.report.condition {
        MemberCondition::Standby(view) => view.counts,
        _ => false,
    };
    let streams = counts
        && (input.live_status().is_streaming_or_reconnecting(name)
            || input.live_status().is_new_epoch());
    member.is_promotable() && streams && observed.report.disks.level() != SpaceLevel::Critical
}

pub(super) fn candidates(input: &DoctorInput<'_>, findings: &mut Vec<Diagnosis>) {
    let check = "cluster.candidates";
    let Some(primary) = input.primary() else { return };
    let others = input.state.members.iter().filter(|(name, _)| *name != primary);
    if others
        .clone()
        .any(|(name, _)| input.live_status().reachability(name) == Reachability::Awaited)
    {
        // A member that has not yet reported to a new leader is not known to be down.
        return;
    }
    let all = others.clone().count();
    let fit: Vec<&MemberName> =
        others.filter(|(n, m)| is_promotable(input, n, m)).map(|(name, _)| name).collect();
    let hint = "bring another standby back, give it room, or take its tags nofailover and delay_ms \
                away";
    match (all, fit.as_slice()) {
        (0, _) => findings.push(Diagnosis::warning(
            check,
            format!("{primary} is the only member: nothing takes over from it"),
            "add a member on another node",
        )),
        (_, []) => findings.push(Diagnosis::problem(
            check,
            format!("no standby could take over from {primary} now"),
            hint,
        )),
        (2.., [one]) => findings.push(Diagnosis::warning(
            check,
            format!("only {one} could take over from {primary} now"),
            hint,
        )),
        _ => {}
    }
}

pub(super) fn tags(input: &DoctorInput<'_>, findings: &mut Vec<Diagnosis>) {
    let check = "cluster.tags";
    let promotable = input.state.members.values().filter(|m| m.is_promotable()).count();
    if promotable <= 1 && input.state.members.len() > 1 {
        findings.push(Diagnosis::problem(
            check,
            format!("by their tags {promotable} members may be primary: no failover is possible"),
            "take nofailover or delay_ms away from one that may take over",
        ));
    }
    for (name, member) in &input.state.members {
        if let Some(from) = &member.tags.replicatefrom
            && !input.state.members.contains_key(from)
        {
            let message = format!("{name} is to stream from {from}, which is no member");
            let hint = "name another member as replicatefrom, or remove the tag";
            findings.push(Diagnosis::warning(check, message, hint).for_member(name, input.state));
        }
        if !member.is_promotable() && member.priority > 0 {
            let message = format!(
                "{name} has failover_priority {}, and its tags never let it lead",
                member.priority
            );
            let hint = "remove the priority, or the tags nofailover and delay_ms";
            findings.push(Diagnosis::warning(check, message, hint).for_member(name, input.state));
        }
    }
}

pub(super) fn crashes(input: &DoctorInput<'_>, findings: &mut Vec<Diagnosis>) {
    let check = "cluster.crashes";
    let spec = &input.state.spec;
    let since = input.wall.0.saturating_sub(spec.crash_window_ms);
    let recent = input.state.crashes.iter().filter(|at| at.0 >= since).count();
    let hint = "look into PostgreSQL's log of the members that led; a query may kill the server";
    if crash_limit_exceeded(input.state, input.wall) {
        let message = format!(
            "PostgreSQL crashed {} in {} min: after the next crash the crashed primary itself is \
             waited for",
            times(recent),
            spec.crash_window_ms / 60_000
        );
        findings.push(Diagnosis::problem(check, message, hint));
    } else if recent > 0 {
        let message = format!(
            "PostgreSQL crashed {} as primary in the last {} min",
            times(recent),
            spec.crash_window_ms / 60_000
        );
        findings.push(Diagnosis::warning(check, message, hint));
    }
}

fn times(count: usize) -> String {
    if count == 1 { "once".to_owned() } else { format!("{count} times") }
}

pub(super) fn versions(input: &DoctorInput<'_>, findings: &mut Vec<Diagnosis>) {
    let mut hanode: BTreeMap<String, Vec<&MemberName>> = BTreeMap::new();
    let mut server: BTreeMap<String, Vec<&MemberName>> = BTreeMap::new();
    for name in input.state.members.keys() {
        let Some(observed) = input.report_of(name) else { continue };
        let about = &observed.report.about;
        for (versions, version) in [(&mut hanode, &about.hanode), (&mut server, &about.postgresql)]
        {
            if !version.is_empty() {
                versions.entry(bounded(version)).or_default().push(name);
            }
        }
    }
    let list = |versions: &BTreeMap<String, Vec<&MemberName>>| {
        let each = |(version, names): (&String, &Vec<&MemberName>)| {
            let names: Vec<&str> = names.iter().map(|n| n.as_str()).collect();
            format!("{version} ({})", names.join(", "))
        };
        versions.iter().map(each).collect::<Vec<_>>().join(", ")
    };
    let check = "cluster.versions";
    if hanode.len() > 1 {
        findings.push(Diagnosis::warning(
            check,
            format!("nodes run different versions of hanode: {}", list(&hanode)),
            "finish the upgrade: install the newest version everywhere, and restart hanode",
        ));
    }
    let major = |version: &str| version.split('.').next().unwrap_or_default().to_owned();
    let majors: std::collections::BTreeSet<String> = server.keys().map(|v| major(v)).collect();
    if majors.len() > 1 {
        findings.push(Diagnosis::problem(
            check,
            format!("members have different major versions of PostgreSQL: {}", list(&server)),
            "physical replication works within one major version: install the same one everywhere",
        ));
    } else if server.len() > 1 {
        findings.push(Diagnosis::warning(
            check,
            format!("members have different versions of PostgreSQL: {}", list(&server)),
            "finish the update: standbys first, then a switchover, then the old primary",
        ));
    }
}
