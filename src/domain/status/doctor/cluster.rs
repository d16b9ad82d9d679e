//! Doctor checks of a cluster as a whole.

use std::collections::BTreeMap;

use quorate_types::MemberName;
use quorate_types::disk_space::SpaceLevel;
use quorate_types::plural::counted;

use super::{Diagnosis, DoctorInput, Symptom, standby_hint};
use crate::member::standby_cluster::StandbyCluster;
use crate::protocol::candidate::crash_limit_exceeded;
use crate::spec::MAJOR_MIN;
use crate::spec::tested_builds::{TESTED_MAJOR_MAX, untested};
use crate::state::alarm::bounded;
use crate::state::cause::CauseKind;
use crate::state::live_status::{PrimaryStatus, Reachability};
use crate::state::observation::MemberCondition;
use crate::state::{ClusterPhase, Member, SynchronousMode, TenureStage, invariants};
use crate::status::upgrade::{pausing_operation, unpromoted_version, upgrade_pause};

/// `hactl doctor` warns if a failover would wait longer than this many milliseconds for the old
/// primary's lease to expire.
const FAILOVER_WAIT_MS_MAX: u128 = 15_000;

pub(super) fn invariants(input: &DoctorInput<'_>, findings: &mut Vec<Diagnosis>) {
    for broken in invariants::check_cluster(input.name, input.state) {
        findings.push(Diagnosis::problem(
            "cluster.invariants",
            format!(
                "the replicated state violates the invariant \"{}\": {}",
                broken.invariant, broken.found
            ),
            "this is a bug: save the output of `hactl report` and the logs of all controllers, \
             and report it",
        ));
    }
}

pub(super) fn primary(input: &DoctorInput<'_>, findings: &mut Vec<Diagnosis>) {
    let check = "cluster.primary";
    if input.state.phase == ClusterPhase::Following {
        let wait = input.live_status().source_wait();
        findings
            .extend(wait.map(|text| Diagnosis::problem(check, text, rule!("source.primary").hint)));
        return;
    }
    if StandbyCluster::from_status(&input.live_status())
        .is_some_and(|standby| !standby.source.is_empty())
    {
        return;
    }
    if StandbyCluster::from_status(&input.live_status()).is_some() {
        let message =
            "the cluster was demoted to a standby cluster, and no data center has a primary";
        findings.push(Diagnosis::warning(
            check,
            message,
            "run `hactl cluster promote --token TOKEN` with the token that `hactl cluster \
             demote` printed",
        ));
        return;
    }
    if input.state.phase != ClusterPhase::Running {
        findings.push(Diagnosis::warning(
            check,
            "the cluster is not initialized yet",
            "run `systemctl start quorate` on the nodes of all bootstrap_members; `hactl \
             explain` shows which are missing",
        ));
        return;
    }
    if let Some(pause) = upgrade_pause(input) {
        findings.push(super::upgrade::pause(&pause));
        return;
    }
    let message = match &input.state.tenure {
        None => "no member has been promoted yet".to_owned(),
        Some(t) if t.closed.is_some() => match unpromoted_version(input.state) {
            Some(major) => format!("no member has been promoted on PostgreSQL {major} yet"),
            None => format!(
                "{} is no longer primary (timeline {}), and no candidate has been selected yet",
                t.member, t.epoch
            ),
        },
        Some(t) if !matches!(t.stage, TenureStage::Active { .. }) => {
            format!("{} is being promoted to timeline {}", t.member, t.epoch)
        }
        Some(t) => match input.live_status().primary() {
            PrimaryStatus::LeaseExpired(member, lease_age) => {
                let seconds = lease_age.as_secs();
                format!(
                    "{member} was primary on timeline {} and has not renewed its lease for \
                     {seconds} s",
                    t.epoch
                )
            }
            PrimaryStatus::RenewalOverdue(member, lease_age) => {
                let ms = lease_age.as_millis();
                let hint = "check that the primary's host is up and reachable, and run `systemctl \
                     status quorate` there; `hactl explain` shows what happens next";
                let message = format!("primary {member} has not renewed its lease for {ms} ms");
                let finding = Diagnosis::warning(check, message, hint).showing(Symptom::Ineligible);
                findings.push(finding.for_member(member, input.state));
                return;
            }
            // A primary that itself reports that it has stopped is covered by `member.leads`.
            PrimaryStatus::Open(_) | PrimaryStatus::Ended(_) | PrimaryStatus::None => return,
        },
    };
    let failed = input.state.members.keys().find_map(|name| {
        let error = input.report_of(name)?.report.problem(CauseKind::PromotionFailed)?;
        Some(format!("fix the error on {name}: {}", bounded(error)))
    });
    let hint = failed.unwrap_or_else(|| {
        "wait a few seconds; if this persists, run `hactl explain` to see what the failover is \
         waiting for"
            .to_owned()
    });
    findings.push(
        Diagnosis::problem(check, format!("no primary is accepting writes: {message}"), hint)
            .showing(Symptom::NoPrimary),
    );
}

pub(super) fn paused(input: &DoctorInput<'_>, findings: &mut Vec<Diagnosis>) {
    let Some(paused) = &input.state.paused else { return };
    let minutes = input.wall.0.saturating_sub(paused.at.0) / 60_000;
    let until = match paused.until {
        Some(until) => {
            format!(", for another {} min", until.0.saturating_sub(input.wall.0).div_ceil(60_000))
        }
        None => String::new(),
    };
    findings.push(
        Diagnosis::warning(
            "cluster.paused",
            format!(
                "paused by {} {minutes} min ago{until}: automatic failover is disabled",
                bounded(&paused.by)
            ),
            "run `hactl resume` when the maintenance is complete",
        )
        .showing(Symptom::Paused),
    );
}

pub(super) fn timing(input: &DoctorInput<'_>, findings: &mut Vec<Diagnosis>) {
    let check = "cluster.timing";
    if let Some(reason) = invariants::spec_problem(&input.state.spec) {
        findings.push(Diagnosis::problem(
            check,
            format!("the cluster configuration is invalid: {reason}"),
            "correct it with `hactl config edit`",
        ));
    }
    let wait_ms = input.state.spec.timing.failover_wait().as_millis();
    if wait_ms > FAILOVER_WAIT_MS_MAX {
        findings.push(Diagnosis::warning(
            check,
            format!(
                "a failover after the loss of a node interrupts writes for at least {wait_ms} ms"
            ),
            "use a shorter lease (timing.ttl_ms) if the network is reliable enough",
        ));
    }
}

pub(super) fn synchronous(input: &DoctorInput<'_>, findings: &mut Vec<Diagnosis>) {
    let check = "cluster.synchronous";
    let spec = &input.state.spec;
    let Some(primary) = input.primary() else { return };
    if spec.synchronous == SynchronousMode::Async {
        return;
    }
    let Some(config) = input.state.current_sync() else { return };
    let hint = || standby_hint::for_write_quorum(input, primary);
    if config.w < spec.write_quorum_min {
        findings.push(
            Diagnosis::problem(
                check,
                format!(
                    "commits are acknowledged by {}, but write_quorum_min is {}",
                    counted(config.w, "standby"),
                    spec.write_quorum_min
                ),
                hint(),
            )
            .showing(Symptom::FewStandbys),
        );
    } else if config.w < spec.write_quorum {
        findings.push(
            Diagnosis::warning(
                check,
                format!(
                    "commits are acknowledged by {}, but write_quorum is {}",
                    counted(config.w, "standby"),
                    spec.write_quorum
                ),
                hint(),
            )
            .showing(Symptom::FewStandbys),
        );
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
    // Standbys stop streaming when the primary shuts down for an upgrade.
    let primary = input.primary().filter(|_| pausing_operation(input.state).is_none());
    let Some(primary) = primary else { return };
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
    let hint = || standby_hint::for_failover(input, primary);
    match (all, fit.as_slice()) {
        (0, _) => findings.push(Diagnosis::warning(
            check,
            format!("{primary} is the only member: no failover is possible"),
            "add a standby on another node (see docs/operations.md)",
        )),
        (_, []) => findings.push(
            Diagnosis::problem(
                check,
                format!("no standby can be promoted if {primary} fails"),
                hint(),
            )
            .showing(Symptom::FewStandbys),
        ),
        (2.., [one]) => findings.push(
            Diagnosis::warning(
                check,
                format!("only {one} can be promoted if {primary} fails"),
                hint(),
            )
            .showing(Symptom::FewStandbys),
        ),
        _ => {}
    }
}

pub(super) fn tags(input: &DoctorInput<'_>, findings: &mut Vec<Diagnosis>) {
    let check = "cluster.tags";
    let promotable = input.state.members.values().filter(|m| m.is_promotable()).count();
    if promotable <= 1 && input.state.members.len() > 1 {
        findings.push(Diagnosis::problem(
            check,
            format!(
                "tags allow {} to be primary: no failover is possible",
                counted(promotable, "member")
            ),
            "remove the nofailover or delay_ms tag from at least one standby",
        ));
    }
    for (name, member) in &input.state.members {
        if let Some(from) = &member.tags.replicatefrom
            && !input.state.members.contains_key(from)
        {
            let message =
                format!("{name} has the tag replicatefrom = {from}, but there is no such member");
            let hint = "set replicatefrom to an existing member, or remove the tag";
            findings.push(Diagnosis::warning(check, message, hint).for_member(name, input.state));
        }
        if !member.is_promotable() && member.priority > 0 {
            let message = format!(
                "{name} has failover_priority {}, but its tags prevent its promotion",
                member.priority
            );
            let hint = "remove failover_priority, or the nofailover and delay_ms tags";
            findings.push(Diagnosis::warning(check, message, hint).for_member(name, input.state));
        }
    }
}

pub(super) fn crashes(input: &DoctorInput<'_>, findings: &mut Vec<Diagnosis>) {
    let check = "cluster.crashes";
    let spec = &input.state.spec;
    let since = input.wall.0.saturating_sub(spec.crash_window_ms);
    let recent = input.state.crashes.iter().filter(|at| at.0 >= since).count();
    let hint =
        "find the cause with `hactl logs --only postgres`; a query may be crashing the server";
    if crash_limit_exceeded(input.state, input.wall) {
        let message = format!(
            "PostgreSQL crashed {} in {} min: the next crash will not cause a failover, and the \
             cluster will wait for the primary to restart",
            times(recent),
            spec.crash_window_ms / 60_000
        );
        findings.push(Diagnosis::problem(check, message, hint));
    } else if recent > 0 {
        let message = format!(
            "the primary crashed {} in the last {} min",
            times(recent),
            spec.crash_window_ms / 60_000
        );
        findings.push(Diagnosis::warning(check, message, hint));
    }
}

fn times(count: usize) -> String {
    if count == 1 { "once".to_owned() } else { format!("{count} times") }
}

pub(super) fn untested_builds(input: &DoctorInput<'_>, findings: &mut Vec<Diagnosis>) {
    let mut builds: BTreeMap<String, Vec<&str>> = BTreeMap::new();
    for name in input.state.members.keys() {
        let Some(about) = input.report_of(name).map(|seen| &seen.report.about) else { continue };
        let Some(kind) = untested(&about.postgresql, &about.postgresql_vendor) else { continue };
        let build = bounded(format!("{} {}", about.postgresql, about.postgresql_vendor).trim());
        builds.entry(format!("{build}, {kind}")).or_default().push(name.as_str());
    }
    findings.extend(builds.iter().map(|(build, members)| {
        Diagnosis::warning(
            "cluster.versions",
            format!("Quorate is not tested with PostgreSQL {build} ({})", members.join(", ")),
            format!(
                "use a standard release of PostgreSQL {MAJOR_MIN} to {TESTED_MAJOR_MAX}, or test a \
                 failover and a restore before you rely on this build"
            ),
        )
    }));
}

pub(super) fn versions(input: &DoctorInput<'_>, findings: &mut Vec<Diagnosis>) {
    let mut hanode: BTreeMap<String, Vec<&MemberName>> = BTreeMap::new();
    let mut server: BTreeMap<String, Vec<&MemberName>> = BTreeMap::new();
    for name in input.state.members.keys() {
        let Some(observed) = input.report_of(name) else { continue };
        let about = &observed.report.about;
        let may_differ = pausing_operation(input.state).is_some()
            || observed.report.may_trail_upgrade(input.state);
        let postgresql = if may_differ { "" } else { about.postgresql.as_str() };
        for (versions, version) in [(&mut hanode, about.hanode.as_str()), (&mut server, postgresql)]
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
            "finish the upgrade: install the latest version on every node and run `systemctl \
             restart quorate` there",
        ));
    }
    let major = |version: &str| version.split('.').next().unwrap_or_default().to_owned();
    let majors: std::collections::BTreeSet<String> = server.keys().map(|v| major(v)).collect();
    if majors.len() > 1 {
        findings.push(Diagnosis::problem(
            check,
            format!("members run different major versions of PostgreSQL: {}", list(&server)),
            "install the same major version on all nodes: physical replication does not work \
             across major versions",
        ));
    } else if server.len() > 1 {
        findings.push(Diagnosis::warning(
            check,
            format!("members run different minor versions of PostgreSQL: {}", list(&server)),
            "finish the minor upgrade: install the same version on all nodes, then run `hactl \
             restart --rolling --pending`",
        ));
    }
}
