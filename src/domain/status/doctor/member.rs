//! Doctor checks of the individual members of a cluster.

use std::time::Duration;

use quorate_types::disk_space::{DiskSpace, SpaceLevel};

use super::remedy::remedy;
use super::{CONFIGURATION_DIFFERS, Diagnosis, DoctorInput, POSTGRES_EXITED};
use crate::duration::format_duration;
use crate::member::standby_cluster::StandbyCluster;
use crate::state::ClusterPhase;
use crate::state::alarm::bounded;
use crate::state::live_status::Reachability;
use crate::state::observation::{Fencing, MemberCondition, ReceivedReport};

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
                format!("{name} does not replay the primary cluster's WAL"),
                "wait if it is restoring a base backup or starting; otherwise see hanode's log on its node",
            ),
            Some(state) if state.lag_ms > STANDBY_LAG_MS_MAX => Diagnosis::problem(
                check,
                format!(
                    "{name} is {} behind the primary cluster",
                    format_duration(Duration::from_millis(state.lag_ms))
                ),
                "check that the primary cluster runs and archives its WAL; wait if the member is catching up",
            ),
            Some(state) if !state.serves_reads => Diagnosis::warning(
                check,
                format!("{name} serves no reads"),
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
                format!("{name} has not been heard of since the leader's election")
            }
            Reachability::Unreachable(age) => {
                format!("{name} has been silent for {} s", age.as_secs())
            }
        };
        let hint = format!(
            "see that hanode runs on node {}, and that it reaches the controllers",
            member.node
        );
        findings.push(
            Diagnosis::problem("member.reports", message, hint).for_member(name, input.state),
        );
    }
}

pub(super) fn streaming(input: &DoctorInput<'_>, findings: &mut Vec<Diagnosis>) {
    let check = "member.follows";
    if let Some(standby) = StandbyCluster::from_status(&input.live_status()) {
        return standby_cluster_replay(input, &standby, findings);
    }
    // Without a primary there is nothing to stream from. Another check reports that.
    let Some(primary) = input.primary() else { return };
    let see_logs = "see PostgreSQL's log and hanode's on its node";
    let keeps_exiting =
        |o: &ReceivedReport| o.report.problems.iter().any(|text| text.starts_with(POSTGRES_EXITED));
    for name in input.state.members.keys().filter(|n| *n != primary) {
        let Some(observed) = input.report_of(name) else { continue };
        let (message, hint) = match &observed.report.condition {
            MemberCondition::Standby(_)
                if input.live_status().is_streaming_or_reconnecting(name) =>
            {
                continue;
            }
            MemberCondition::Standby(_) if input.live_status().is_new_epoch() => continue,
            MemberCondition::Standby(_) => match input.live_status().stalled_for(name) {
                Some(since) => (
                    format!(
                        "{name} is connected to {primary}, and has confirmed nothing for {} s",
                        since.as_secs()
                    ),
                    "see whether PostgreSQL's port can be reached between the two nodes, and whether \
                     the disk of the standby hangs",
                ),
                None => (format!("{name} does not stream from {primary}"), see_logs),
            },
            MemberCondition::Cloning { source, done_bytes, total_bytes } => {
                let message = format!(
                    "{name} is copied from {source}: {} of {} MiB",
                    done_bytes >> 20,
                    total_bytes >> 20
                );
                let hint = "wait for the copy to end";
                findings
                    .push(Diagnosis::warning(check, message, hint).for_member(name, input.state));
                continue;
            }
            MemberCondition::Rewinding => {
                let hint = "wait for the rewind to end";
                let message = format!("{name} is being rewound");
                findings
                    .push(Diagnosis::warning(check, message, hint).for_member(name, input.state));
                continue;
            }
            MemberCondition::Primary(view) => (
                format!("{name} still runs as primary of epoch {}", view.epoch),
                "wait a few seconds: it is being ended; see hanode's log there if that lasts",
            ),
            // In a crash loop, waiting for the start would not help.
            MemberCondition::Starting | MemberCondition::Down if keeps_exiting(observed) => (
                format!("PostgreSQL of {name} ends whenever it is started"),
                "mend the reason that the member gives; hanode starts it again",
            ),
            MemberCondition::Down | MemberCondition::Adoptable(_) => {
                (format!("PostgreSQL of {name} does not run"), see_logs)
            }
            MemberCondition::Starting => (
                format!("PostgreSQL of {name} starts or recovers"),
                "wait; PostgreSQL's log shows how far a long recovery is",
            ),
            MemberCondition::Unknown
            | MemberCondition::Initialising
            | MemberCondition::BootstrapFailed { .. } => {
                (format!("it is not known what {name} is doing"), see_logs)
            }
        };
        findings.push(Diagnosis::problem(check, message, hint).for_member(name, input.state));
    }
}

pub(super) fn quorum_eligibility(input: &DoctorInput<'_>, findings: &mut Vec<Diagnosis>) {
    for name in input.state.members.keys() {
        let Some(observed) = input.report_of(name) else { continue };
        if let MemberCondition::Standby(view) = &observed.report.condition
            && !view.counts
        {
            let message = format!("the data of {name} does not count for a takeover yet");
            let hint = "wait: a copy or a rewind counts once it has caught up; if it does not stream, \
                        see why";
            findings.push(
                Diagnosis::warning("member.counts", message, hint).for_member(name, input.state),
            );
        }
    }
}

pub(super) fn fencing(input: &DoctorInput<'_>, findings: &mut Vec<Diagnosis>) {
    for name in input.state.members.keys() {
        let Some(observed) = input.report_of(name) else { continue };
        if observed.report.fencing == Fencing::BestEffort {
            let message = format!(
                "nothing in the kernel ends the processes of {name} for certain: two primaries are \
                 possible for a time"
            );
            let hint = "permit PID namespaces or delegate a control group (cgroup v2) to hanode, \
                        and remove fencing = \"best-effort\"";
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
                "the clock of the node of {name} is {}.{} s {direction} the leader's: histories and \
                 logs do not fit together; leases do not depend on it",
                skew / 1000,
                skew % 1000 / 100
            );
            let hint = "synchronise the clocks of all nodes, with chrony or another client of NTP";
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
                    "delete files that are not needed: `du --inodes -x` shows where they are",
                ),
                None => (
                    format!("{} MiB of {} MiB", free_bytes >> 20, total_bytes >> 20),
                    "make room: `hactl aside` lists replaced data directories, and slots of \
                     members that are away keep WAL",
                ),
            };
            let message = format!("{free} are free on the file system of {location} of {name}");
            let finding = match space.level() {
                SpaceLevel::Enough => continue,
                SpaceLevel::Low => Diagnosis::warning("member.space", message, hint),
                SpaceLevel::Critical => Diagnosis::problem("member.space", message, hint),
            };
            findings.push(finding.for_member(name, input.state));
        }
    }
}

pub(super) fn configuration(input: &DoctorInput<'_>, findings: &mut Vec<Diagnosis>) {
    for name in input.state.members.keys() {
        let Some(observed) = input.report_of(name) else { continue };
        let differs = |text: &&String| text.starts_with(CONFIGURATION_DIFFERS);
        for text in observed.report.problems.iter().filter(differs) {
            let hint = "make the file of that node say what was agreed on, or change the \
                        specification of the cluster; files are read for new clusters only";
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
        let other = |text: &&String| {
            !text.starts_with(CONFIGURATION_DIFFERS) && !alarms.iter().any(|a| a.text == **text)
        };
        for text in observed.report.problems.iter().filter(other) {
            let hint = remedy(text)
                .unwrap_or("wait, hanode tries again; if it stays, see hanode's log on that node");
            let finding = Diagnosis::problem("member.problem", bounded(text), hint);
            findings.push(finding.for_member(name, input.state));
        }
        if let (MemberCondition::BootstrapFailed { why: reason }, false) =
            (&observed.report.condition, input.state.phase == ClusterPhase::Running)
        {
            let message =
                format!("{name} could not make the first data directory: {}", bounded(reason));
            let hint = "mend the cause; hanode tries again";
            findings.push(
                Diagnosis::problem("member.problem", message, hint).for_member(name, input.state),
            );
        }
    }
}
