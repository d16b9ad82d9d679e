//! The checks behind `hactl doctor`: problems of a running cluster, each with a hint.
//!
//! The checks are pure functions from the replicated state and the leader's observations to
//! findings. Each has a stable name, examines one thing, and reports nothing if that is healthy. No
//! step of the protocol depends on them.
//!
//! The submodules check the controllers, the cluster as a whole, backups, failsafe, stalled
//! changes, upgrades, each member, and access rules that are unsafe with a proxy. Two more provide
//! the hints for alarms and for PostgreSQL errors.

mod alarm;
mod backup;
mod causes;
mod cluster;
mod controllers;
mod destructive;
mod drain;
mod failsafe;
mod member;
mod proxy;
mod remedy;
mod replay;
mod sizing;
mod stalled;
mod standby_hint;
mod upgrade;
mod zones;

use std::fmt;
use std::time::Duration;

use quorate_types::{BootTime, ClusterName, MemberName, WallMillis};

use crate::state::ClusterState;
use crate::state::live_status::LiveStatus;
use crate::state::observation::{Observations, ReceivedReport};

pub use causes::{Causality, Symptom};
pub use controllers::{
    Voter, check_controller_versions, check_controllers, check_refused_machine, check_slow_disk,
    no_leader,
};
pub(crate) use destructive::Evidence;
pub use destructive::last_resort;
pub use drain::check_drained_nodes;
pub use proxy::proxies;
pub use remedy::remedy;
pub use sizing::NodeLoads;

/// Replaces the placeholder in commands such as `hactl logs MEMBER`, so that they can be typed.
pub(crate) fn fill_in_member(hint: &str, member: &MemberName) -> String {
    hint.replace(" MEMBER`", &format!(" {member}`"))
}

/// Severity of a finding.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Severity {
    /// The cluster works, but a further failure would degrade or stop it.
    Warning,
    /// The cluster does not work as it should.
    Problem,
}

/// A problem or warning found by a `hactl doctor` check.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Diagnosis {
    /// Name of the doctor check that produced the finding, stable across versions.
    pub check: &'static str,
    pub severity: Severity,
    /// The affected member, if any.
    pub member: Option<MemberName>,
    /// The affected node, if any.
    pub node: Option<String>,
    /// Human-readable description of the problem.
    pub message: String,
    /// Human-readable advice on how to fix the problem.
    pub hint: String,
    pub symptom: Option<Symptom>,
    pub causality: Causality,
}

impl Diagnosis {
    pub fn warning(
        check: &'static str,
        message: impl Into<String>,
        hint: impl Into<String>,
    ) -> Self {
        let (message, hint) = (message.into(), hint.into());
        Self {
            check,
            severity: Severity::Warning,
            member: None,
            node: None,
            message,
            hint,
            symptom: None,
            causality: Causality::Independent,
        }
    }

    fn problem(check: &'static str, message: impl Into<String>, hint: impl Into<String>) -> Self {
        Self { severity: Severity::Problem, ..Self::warning(check, message, hint) }
    }

    fn showing(self, symptom: impl Into<Option<Symptom>>) -> Self {
        Self { symptom: symptom.into(), ..self }
    }

    /// Attributes the finding to a member, and puts its name into the commands of the hint.
    fn for_member(mut self, member: &MemberName, state: &ClusterState) -> Self {
        self.hint = fill_in_member(&self.hint, member);
        self.node = state.members.get(member).map(|m| m.node.to_string());
        self.member = Some(member.clone());
        self
    }
}

impl fmt::Display for Diagnosis {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}: {}; {}", self.check, self.message, self.hint)
    }
}

/// Input of the doctor checks: one cluster as the Raft leader sees it.
#[derive(Debug, Clone, Copy)]
pub struct DoctorInput<'a> {
    pub name: &'a ClusterName,
    /// The Raft-replicated state of the cluster being checked.
    pub state: &'a ClusterState,
    /// The members' latest reports.
    pub observations: &'a Observations,
    /// Time since the leader last renewed the lease; `None` if it has not yet.
    pub lease_age: Option<Duration>,
    /// The voters of the control plane.
    pub voters: &'a [Voter],
    /// Current time on the leader's monotonic clock, which also timestamps the reports.
    pub now: BootTime,
    /// Current time on the leader's wall clock, taken at the same instant as `now`.
    pub wall: WallMillis,
}

impl<'a> DoctorInput<'a> {
    /// Returns the live status of the cluster.
    pub fn live_status(&self) -> LiveStatus<'a> {
        let Self { state, observations, lease_age, now, .. } = *self;
        LiveStatus { state, observations, lease_age, now }
    }

    /// Returns a member's report, if it is recent enough.
    fn report_of(&self, member: &MemberName) -> Option<&'a ReceivedReport> {
        self.live_status().fresh_report(member)
    }

    /// Checks whether a member is kept back from an upgrade, or has yet to follow it.
    fn is_on_former_version(&self, member: &MemberName) -> bool {
        self.state.is_kept_back(member)
            || self
                .report_of(member)
                .is_some_and(|o| o.report.former_system_id(self.state).is_some())
    }

    /// Returns the primary, if one is known to accept writes.
    fn primary(&self) -> Option<&'a MemberName> {
        self.live_status().primary().writable_member()
    }
}

type Check = fn(&DoctorInput<'_>, &mut Vec<Diagnosis>);

/// The doctor checks of a cluster, grouped by subject. One function may report under several check
/// names.
const CHECKS: &[Check] = &[
    cluster::invariants,
    cluster::primary,
    cluster::paused,
    cluster::timing,
    cluster::synchronous,
    stalled::sync_change,
    cluster::candidates,
    cluster::tags,
    zones::cluster,
    cluster::crashes,
    cluster::versions,
    cluster::untested_builds,
    upgrade::cluster,
    failsafe::failsafe,
    backup::coverage,
    member::reports,
    stalled::primary_role,
    stalled::spec_revision,
    member::streaming,
    replay::lag,
    upgrade::members,
    member::quorum_eligibility,
    member::fencing,
    member::clock,
    member::space,
    member::configuration,
    sizing::statistics_library,
    member::problems,
    alarm::alarms,
    alarm::waiting_commits,
];

/// Names of all `hactl doctor` checks.
pub const CHECK_NAMES: &[&str] = &[
    "control-plane.voters",
    "control-plane.hosts",
    "control-plane.zones",
    "control-plane.follows",
    "control-plane.disk",
    "control-plane.identity",
    "control-plane.drained",
    "control-plane.versions",
    "control-plane.child-process",
    "cluster.invariants",
    "cluster.primary",
    "cluster.paused",
    "cluster.timing",
    "cluster.synchronous",
    "cluster.sync-change",
    "cluster.candidates",
    "cluster.tags",
    "cluster.sizing",
    "cluster.zones",
    "cluster.crashes",
    "cluster.versions",
    "cluster.upgrade",
    "cluster.failsafe",
    "cluster.backups",
    "cluster.backup-key",
    "cluster.proxy-trust",
    "cluster.proxy-processes",
    "cluster.proxy-paused",
    "cluster.pool-pinned",
    "cluster.pool-unpooled",
    "cluster.pool-discarded",
    "member.reports",
    "member.leads",
    "member.specification",
    "member.follows",
    "member.replay",
    "member.upgrade",
    "member.counts",
    "member.fencing",
    "member.clock",
    "member.space",
    "member.configuration",
    "member.problem",
    "member.alarm",
];

/// Runs all doctor checks of a cluster. Returns the most severe findings first, otherwise in check
/// order.
pub fn cluster(input: &DoctorInput<'_>) -> Vec<Diagnosis> {
    let mut findings = run(input, CHECKS);
    findings.sort_by_key(|d| std::cmp::Reverse(d.severity));
    findings
}

/// Runs the per-member doctor checks that `hactl explain` also shows. Commits that wait for
/// synchronous standbys are left out, because they are reported for the cluster.
pub fn members(input: &DoctorInput<'_>) -> Vec<Diagnosis> {
    const MEMBER_CHECKS: &[Check] = &[
        member::reports,
        member::streaming,
        replay::lag,
        upgrade::members,
        member::space,
        member::problems,
        alarm::alarms,
    ];
    run(input, MEMBER_CHECKS)
}

fn run(input: &DoctorInput<'_>, checks: &[Check]) -> Vec<Diagnosis> {
    let mut findings = Vec::new();
    for check in checks {
        check(input, &mut findings);
    }
    causes::classify(input, &mut findings);
    for finding in &mut findings {
        Evidence::about(input, finding.member.as_ref()).restrict(finding);
    }
    findings
}

#[cfg(test)]
mod tests;
