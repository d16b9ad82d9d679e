//! Doctor checks of the individual members of a cluster.

use std::time::Duration;

use quorate_types::disk_space::{DiskSpace, SpaceLevel};

use super::remedy::remedy;
use super::replay;
use super::{Diagnosis, DoctorInput, Symptom};
use crate::duration::format_duration;
use crate::member::standby_cluster::StandbyCluster;
use crate::state::ClusterPhase;
use crate::state::alarm::bounded;
use crate::state::cause::{Cause, CauseKind};
use crate::state::live_status::Reachability;
use crate::state::observation::{Fencing, MemberCondition, ReceivedReport};
use crate::status::upgrade::pausing_operation;

/// Maximum tolerated clock skew in milliseconds. The wall clocks timestamp the event history.
const CLOCK_SKEW_MS_MAX: u64 = 2_000;

/// Replay lag above which a member of a standby cluster is reported, in milliseconds.
const STANDBY_LAG_MS_MAX: u64 = 300_000;

/// Checks WAL replay on the members of a standby cluster.
fn standby_cluster_replay(
    input: &DoctorInput<'_>,
    standby: &StandbyCluster<'_>,
    findings: &mut Vec<Diagnosis>,
) {
    let check = "member.follows";
    for name in input.state.members.keys().filter(|name| input.report_of(name).is_some()) {
        let finding = match standby.member(name) {
            None => Diagnosis::problem(
                check,
                format!("{name} is not replaying the primary cluster's WAL"),
                "wait if it is restoring a base backup or starting; otherwise check `hactl logs \
                 MEMBER`",
            )
            .showing(Symptom::NotStreaming),
            Some(state) if state.lag_ms > STANDBY_LAG_MS_MAX => Diagnosis::problem(
                check,
                format!(
                    "{name} is {} behind the primary cluster",
                    format_duration(Duration::from_millis(state.lag_ms))
                ),
                "check that the primary cluster is running and archiving WAL; wait if the member \
                 is catching up",
            ),
            Some(state) if !state.serves_reads => Diagnosis::warning(
                check,
                format!("{name} is not serving reads"),
                "fix the problem that it reports; if there is none, upgrade the primary cluster, which has not \
                 stored its configuration",
            ),
            Some(_) => continue,
        };
        findings.push(finding.for_member(name, input.state));
    }
}

pub(super) fn reports(input: &DoctorInput<'_>, findings: &mut Vec<Diagnosis>) {
    for (name, member) in &input.state.members {
        let message = match input.live_status().reachability(name) {
            // The member has not had time to report to a newly elected leader.
            Reachability::Reporting | Reachability::Awaited => continue,
            Reachability::NeverReported => {
                format!("{name} has been unreachable since the Raft leader was elected")
            }
            Reachability::Unreachable(age) => {
                format!("{name} has been unreachable for {} s", age.as_secs())
            }
        };
        let hint = format!(
            "run `systemctl status quorate` on {} and check that it can reach the controllers",
            member.node
        );
        findings.push(
            Diagnosis::problem("member.reports", message, hint)
                .showing(Symptom::Unreachable)
                .for_member(name, input.state),
        );
    }
}

pub(super) fn streaming(input: &DoctorInput<'_>, findings: &mut Vec<Diagnosis>) {
    let check = "member.follows";
    if let Some(standby) = StandbyCluster::from_status(&input.live_status()) {
        return standby_cluster_replay(input, &standby, findings);
    }
    // Without a primary there is nothing to stream from. Another check reports that.
    let primary = input.primary().filter(|_| pausing_operation(input.state).is_none());
    let Some(primary) = primary else { return };
    let see_logs = "check `hactl logs MEMBER`";
    let keeps_exiting = |o: &ReceivedReport| o.report.problem(CauseKind::PostgresExited).is_some();
    for name in
        input.state.members.keys().filter(|n| *n != primary && !input.is_on_former_version(n))
    {
        let Some(observed) = input.report_of(name) else { continue };
        let (message, hint) = match &observed.report.condition {
            MemberCondition::Standby(_)
                if input.live_status().is_streaming_or_reconnecting(name) =>
            {
                continue;
            }
            MemberCondition::Standby(_) if input.live_status().awaits_replay_delay(name) => {
                continue;
            }
            MemberCondition::Standby(_) if input.live_status().is_new_epoch() => continue,
            MemberCondition::Standby(_) => match input.live_status().stalled_for(name) {
                Some(since) => (
                    format!(
                        "{name} is connected to {primary} but has acknowledged no WAL for {} s",
                        since.as_secs()
                    ),
                    "check that the PostgreSQL port is reachable between the two nodes, and that \
                     the standby's disk is not stalled",
                ),
                None => (format!("{name} is not streaming from {primary}"), see_logs),
            },
            MemberCondition::Cloning { source, done_bytes, total_bytes } => {
                let message = format!(
                    "{name} is being cloned from {source}: {} of {} MiB",
                    done_bytes >> 20,
                    total_bytes >> 20
                );
                let hint = "wait for pg_basebackup to finish";
                let finding =
                    Diagnosis::warning(check, message, hint).showing(Symptom::NotStreaming);
                findings.push(finding.for_member(name, input.state));
                continue;
            }
            MemberCondition::Rewinding => {
                let hint = "wait for pg_rewind to finish";
                let message = format!("{name} is being rewound");
                let finding =
                    Diagnosis::warning(check, message, hint).showing(Symptom::NotStreaming);
                findings.push(finding.for_member(name, input.state));
                continue;
            }
            MemberCondition::Primary(view) => (
                format!("{name} is still running as primary on old timeline {}", view.epoch),
                "wait a few seconds for it to be stopped; if this persists, check `hactl logs \
                 MEMBER`",
            ),
            // In a crash loop, waiting for the start would not help.
            MemberCondition::Starting | MemberCondition::Down if keeps_exiting(observed) => (
                format!("PostgreSQL on {name} exits every time it is started"),
                "fix the error shown by `hactl logs MEMBER`; hanode restarts PostgreSQL \
                 automatically",
            ),
            MemberCondition::Down | MemberCondition::Adoptable(_) => {
                (format!("PostgreSQL on {name} is not running"), see_logs)
            }
            MemberCondition::Starting => (
                format!("PostgreSQL on {name} is starting or in recovery"),
                "wait; `hactl logs MEMBER` shows the progress of a long recovery",
            ),
            MemberCondition::Unknown
            | MemberCondition::Initialising
            | MemberCondition::BootstrapFailed { .. } => {
                (format!("the state of {name} is unknown"), see_logs)
            }
        };
        let finding =
            match replay::before_streaming(input, name).filter(|_| !keeps_exiting(observed)) {
                Some(backlog) => Diagnosis::problem(
                    check,
                    format!("{message}: it has {backlog}"),
                    replay::hint(name, backlog),
                ),
                None => Diagnosis::problem(check, message, hint),
            };
        findings.push(finding.showing(Symptom::NotStreaming).for_member(name, input.state));
    }
}

pub(super) fn quorum_eligibility(input: &DoctorInput<'_>, findings: &mut Vec<Diagnosis>) {
    for name in input.state.members.keys() {
        let Some(observed) = input.report_of(name) else { continue };
        if let MemberCondition::Standby(view) = &observed.report.condition
            && !view.counts
            && !input.live_status().awaits_replay_delay(name)
            && !input.is_on_former_version(name)
        {
            let message = format!("{name} is not yet eligible for failover");
            let hint = "wait: a re-cloned or rewound standby becomes eligible once it has caught up; if \
                 it is not streaming, check `hactl logs MEMBER`";
            findings.push(
                Diagnosis::warning("member.counts", message, hint)
                    .showing(Symptom::Ineligible)
                    .for_member(name, input.state),
            );
        }
    }
}

pub(super) fn fencing(input: &DoctorInput<'_>, findings: &mut Vec<Diagnosis>) {
    for name in input.state.members.keys() {
        let Some(observed) = input.report_of(name) else { continue };
        if observed.report.fencing == Fencing::BestEffort {
            let message = format!(
                "fencing on {name} is best-effort, not enforced by the kernel: two primaries are \
                 possible for a short time (split brain)"
            );
            let hint = "allow PID namespaces (in a container, with /usr/share/quorate/seccomp.json), \
                 and remove fencing = \"best-effort\" from hanode.toml";
            findings.push(
                Diagnosis::warning("member.fencing", message, hint).for_member(name, input.state),
            );
        }
    }
}

/// Reports clock skew. No decision depends on the wall clocks; they only timestamp the event
/// history.
pub(super) fn clock(input: &DoctorInput<'_>, findings: &mut Vec<Diagnosis>) {
    for name in input.state.members.keys() {
        let Some(observed) = input.report_of(name) else { continue };
        let member_ms = observed.report.about.wall.0;
        let age_ms = u64::try_from(input.now.since(observed.at).as_millis()).unwrap_or(u64::MAX);
        let leader_ms = input.wall.0.saturating_sub(age_ms);
        let skew = member_ms.abs_diff(leader_ms);
        if member_ms > 0 && skew > CLOCK_SKEW_MS_MAX {
            let direction = if member_ms > leader_ms { "ahead of" } else { "behind" };
            let message = format!(
                "the clock on {name} is {}.{} s {direction} the Raft leader's: timestamps in \
                 events and logs will not line up; leases are not affected",
                skew / 1000,
                skew % 1000 / 100
            );
            let hint = "synchronize the clocks of all nodes with chrony or another NTP client; \
                 `timedatectl` shows the status";
            findings.push(
                Diagnosis::warning("member.clock", message, hint).for_member(name, input.state),
            );
        }
    }
}

pub(super) fn space(input: &DoctorInput<'_>, findings: &mut Vec<Diagnosis>) {
    for name in input.state.members.keys() {
        let Some(observed) = input.report_of(name) else { continue };
        let disks = &observed.report.disks;
        for (location, space) in [("the data directory", disks.data), ("pg_wal", disks.wal)] {
            let Some(space) = space else { continue };
            let DiskSpace { free_bytes, total_bytes, .. } = space;
            let (free, hint) = match space.scarce_inodes() {
                Some(inodes) => (
                    format!("{} of {} inodes", inodes.free, inodes.total),
                    "delete unneeded files; `du --inodes -x` shows where they are",
                ),
                None => (
                    format!("{} MiB of {} MiB", free_bytes >> 20, total_bytes >> 20),
                    "free disk space: `hactl old-data` lists old data directories, and \
                     replication slots of unreachable members retain WAL",
                ),
            };
            let message =
                format!("only {free} free on the file system that holds {location} of {name}");
            let finding = match space.level() {
                SpaceLevel::Enough => continue,
                SpaceLevel::Low => Diagnosis::warning("member.space", message, hint),
                SpaceLevel::Critical => {
                    Diagnosis::problem("member.space", message, hint).showing(Symptom::DiskFull)
                }
            };
            findings.push(finding.for_member(name, input.state));
        }
    }
}

pub(super) fn configuration(input: &DoctorInput<'_>, findings: &mut Vec<Diagnosis>) {
    for name in input.state.members.keys() {
        let Some(observed) = input.report_of(name) else { continue };
        if let Some(text) = observed.report.problem(CauseKind::ConfigurationDiffers) {
            let hint = "update hanode.toml on that node to match `hactl config show`, or change the \
                 cluster with `hactl config edit`; the file's values apply only when a cluster \
                 is created";
            let finding = Diagnosis::warning("member.configuration", bounded(text), hint);
            findings.push(finding.for_member(name, input.state));
        }
    }
}

pub(super) fn problems(input: &DoctorInput<'_>, findings: &mut Vec<Diagnosis>) {
    for name in input.state.members.keys() {
        let Some(observed) = input.report_of(name) else { continue };
        // Skip problems that an alarm already reports.
        let alarms = &observed.report.alarms;
        let other = |(text, cause): &(&str, Cause)| {
            cause.kind != CauseKind::ConfigurationDiffers && !alarms.iter().any(|a| a.text == *text)
        };
        for (text, cause) in observed.report.problems_with_causes().filter(other) {
            let hint = remedy(cause).unwrap_or(match cause.kind {
                CauseKind::PostgresExited => {
                    "fix this error (`hactl logs MEMBER` has the details); PostgreSQL then starts \
                     automatically"
                }
                _ => {
                    "hanode retries automatically; if the error persists, check `hactl logs MEMBER`"
                }
            });
            let finding = Diagnosis::problem("member.problem", bounded(text), hint)
                .showing(Symptom::of_error(cause));
            findings.push(finding.for_member(name, input.state));
        }
        if let (MemberCondition::BootstrapFailed { why: reason }, false) =
            (&observed.report.condition, input.state.phase == ClusterPhase::Running)
        {
            let message =
                format!("could not initialize the data directory on {name}: {}", bounded(reason));
            let hint = "fix the error; hanode retries automatically";
            findings.push(
                Diagnosis::problem("member.problem", message, hint).for_member(name, input.state),
            );
        }
    }
}
