//! Doctor checks of the individual members of a cluster.

use std::time::Duration;

use quorate_types::space::{Level, Space};

use super::remedy::remedy;
use super::{CONFIGURATION_DIFFERS, Diagnosis, HAS_ENDED, Patient};
use crate::alarm::bounded;
use crate::glance::span;
use crate::observation::{Condition, Fencing, Observed};
use crate::present::Hearing;
use crate::standby::StandbyCluster;
use crate::state::Phase;

/// Maximum tolerated clock skew in milliseconds. The wall clocks timestamp the event history.
const CLOCK_MS_MAX: u64 = 2_000;

/// Replay lag above which a member of a standby cluster is reported, in milliseconds.
const STANDBY_LAG_MS_MAX: u64 = 300_000;

/// Checks WAL replay on the members of a standby cluster.
fn replays(p: &Patient<'_>, standby: &StandbyCluster<'_>, found: &mut Vec<Diagnosis>) {
    let check = "member.follows";
    for name in p.state.members.keys().filter(|name| p.report_of(name).is_some()) {
        let one = match standby.member(name) {
            None => Diagnosis::problem(
                check,
                format!("{name} does not replay the primary cluster's WAL"),
                "wait if it is restoring a base backup or starting; otherwise see hanode's log on its node",
            ),
            Some(state) if state.lag_ms > STANDBY_LAG_MS_MAX => Diagnosis::problem(
                check,
                format!(
                    "{name} is {} behind the primary cluster",
                    span(Duration::from_millis(state.lag_ms))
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
        found.push(one.of(name, p.state));
    }
}

pub(super) fn reports(p: &Patient<'_>, found: &mut Vec<Diagnosis>) {
    for (name, member) in &p.state.members {
        let what = match p.present().hearing(name) {
            // The member has not had time to report to a newly elected leader.
            Hearing::Reports | Hearing::Awaited => continue,
            Hearing::Never => format!("{name} has not been heard of since the leader's election"),
            Hearing::Silent(age) => format!("{name} has been silent for {} s", age.as_secs()),
        };
        let todo = format!(
            "see that hanode runs on node {}, and that it reaches the controllers",
            member.node
        );
        found.push(Diagnosis::problem("member.reports", what, todo).of(name, p.state));
    }
}

pub(super) fn follows(p: &Patient<'_>, found: &mut Vec<Diagnosis>) {
    let check = "member.follows";
    if let Some(standby) = StandbyCluster::of(&p.present()) {
        return replays(p, &standby, found);
    }
    // Without a primary there is nothing to stream from. Another check reports that.
    let Some(primary) = p.primary() else { return };
    let log = "see PostgreSQL's log and hanode's on its node";
    let ends = |o: &Observed| o.report.problems.iter().any(|text| text.starts_with(HAS_ENDED));
    for name in p.state.members.keys().filter(|n| *n != primary) {
        let Some(observed) = p.report_of(name) else { continue };
        let (what, todo) = match &observed.report.condition {
            Condition::Standby(_) if p.present().keeps_up(name) => continue,
            Condition::Standby(_) if p.present().is_settling() => continue,
            Condition::Standby(_) => match p.present().stalled(name) {
                Some(since) => (
                    format!(
                        "{name} is connected to {primary}, and has confirmed nothing for {} s",
                        since.as_secs()
                    ),
                    "see whether PostgreSQL's port can be reached between the two nodes, and whether \
                     the disk of the standby hangs",
                ),
                None => (format!("{name} does not stream from {primary}"), log),
            },
            Condition::Cloning { source, done_bytes, total_bytes } => {
                let what = format!(
                    "{name} is copied from {source}: {} of {} MiB",
                    done_bytes >> 20,
                    total_bytes >> 20
                );
                let todo = "wait for the copy to end";
                found.push(Diagnosis::warning(check, what, todo).of(name, p.state));
                continue;
            }
            Condition::Rewinding => {
                let todo = "wait for the rewind to end";
                let what = format!("{name} is being rewound");
                found.push(Diagnosis::warning(check, what, todo).of(name, p.state));
                continue;
            }
            Condition::Primary(view) => (
                format!("{name} still runs as primary of epoch {}", view.epoch),
                "wait a few seconds: it is being ended; see hanode's log there if that lasts",
            ),
            // In a crash loop, waiting for the start would not help.
            Condition::Starting | Condition::Down if ends(observed) => (
                format!("PostgreSQL of {name} ends whenever it is started"),
                "mend the reason that the member gives; hanode starts it again",
            ),
            Condition::Down | Condition::Adoptable(_) => {
                (format!("PostgreSQL of {name} does not run"), log)
            }
            Condition::Starting => (
                format!("PostgreSQL of {name} starts or recovers"),
                "wait; PostgreSQL's log shows how far a long recovery is",
            ),
            Condition::Unknown | Condition::Initialising | Condition::BootstrapFailed { .. } => {
                (format!("it is not known what {name} is doing"), log)
            }
        };
        found.push(Diagnosis::problem(check, what, todo).of(name, p.state));
    }
}

pub(super) fn counts(p: &Patient<'_>, found: &mut Vec<Diagnosis>) {
    for name in p.state.members.keys() {
        let Some(observed) = p.report_of(name) else { continue };
        if let Condition::Standby(view) = &observed.report.condition
            && !view.counts
        {
            let what = format!("the data of {name} does not count for a takeover yet");
            let todo = "wait: a copy or a rewind counts once it has caught up; if it does not stream, \
                        see why";
            found.push(Diagnosis::warning("member.counts", what, todo).of(name, p.state));
        }
    }
}

pub(super) fn fencing(p: &Patient<'_>, found: &mut Vec<Diagnosis>) {
    for name in p.state.members.keys() {
        let Some(observed) = p.report_of(name) else { continue };
        if observed.report.fencing == Fencing::BestEffort {
            let what = format!(
                "nothing in the kernel ends the processes of {name} for certain: two primaries are \
                 possible for a time"
            );
            let todo = "permit PID namespaces or delegate a control group (cgroup v2) to hanode, \
                        and remove fencing = \"best-effort\"";
            found.push(Diagnosis::warning("member.fencing", what, todo).of(name, p.state));
        }
    }
}

/// Reports clock skew. No decision depends on the wall clocks; they only timestamp the event
/// history.
pub(super) fn clock(p: &Patient<'_>, found: &mut Vec<Diagnosis>) {
    for name in p.state.members.keys() {
        let Some(observed) = p.report_of(name) else { continue };
        let theirs = observed.report.about.wall.0;
        let age_ms = u64::try_from(p.now.since(observed.at).as_millis()).unwrap_or(u64::MAX);
        let ours = p.wall.0.saturating_sub(age_ms);
        let apart = theirs.abs_diff(ours);
        if theirs > 0 && apart > CLOCK_MS_MAX {
            let direction = if theirs > ours { "ahead of" } else { "behind" };
            let what = format!(
                "the clock of the node of {name} is {}.{} s {direction} the leader's: histories and \
                 logs do not fit together; leases do not depend on it",
                apart / 1000,
                apart % 1000 / 100
            );
            let todo = "synchronise the clocks of all nodes, with chrony or another client of NTP";
            found.push(Diagnosis::warning("member.clock", what, todo).of(name, p.state));
        }
    }
}

pub(super) fn space(p: &Patient<'_>, found: &mut Vec<Diagnosis>) {
    for name in p.state.members.keys() {
        let Some(observed) = p.report_of(name) else { continue };
        let disks = &observed.report.disks;
        for (of, space) in [("the data directory", disks.data), ("pg_wal", disks.wal)] {
            let Some(space) = space else { continue };
            let Space { free_bytes, total_bytes, .. } = space;
            let (free, todo) = match space.scarce_inodes() {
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
            let what = format!("{free} are free on the file system of {of} of {name}");
            let one = match space.level() {
                Level::Enough => continue,
                Level::Low => Diagnosis::warning("member.space", what, todo),
                Level::Critical => Diagnosis::problem("member.space", what, todo),
            };
            found.push(one.of(name, p.state));
        }
    }
}

pub(super) fn configuration(p: &Patient<'_>, found: &mut Vec<Diagnosis>) {
    for name in p.state.members.keys() {
        let Some(observed) = p.report_of(name) else { continue };
        let differs = |text: &&String| text.starts_with(CONFIGURATION_DIFFERS);
        for text in observed.report.problems.iter().filter(differs) {
            let todo = "make the file of that node say what was agreed on, or change the \
                        specification of the cluster; files are read for new clusters only";
            let one = Diagnosis::warning("member.configuration", bounded(text), todo);
            found.push(one.of(name, p.state));
        }
    }
}

pub(super) fn problems(p: &Patient<'_>, found: &mut Vec<Diagnosis>) {
    for name in p.state.members.keys() {
        let Some(observed) = p.report_of(name) else { continue };
        // Skip problems that an alarm already reports.
        let alarms = &observed.report.alarms;
        let other = |text: &&String| {
            !text.starts_with(CONFIGURATION_DIFFERS) && !alarms.iter().any(|a| a.text == **text)
        };
        for text in observed.report.problems.iter().filter(other) {
            let todo = remedy(text)
                .unwrap_or("wait, hanode tries again; if it stays, see hanode's log on that node");
            let one = Diagnosis::problem("member.problem", bounded(text), todo);
            found.push(one.of(name, p.state));
        }
        if let (Condition::BootstrapFailed { why }, false) =
            (&observed.report.condition, p.state.phase == Phase::Running)
        {
            let what = format!("{name} could not make the first data directory: {}", bounded(why));
            let todo = "mend the cause; hanode tries again";
            found.push(Diagnosis::problem("member.problem", what, todo).of(name, p.state));
        }
    }
}
