//! Preconditions of operator-requested operations (switchover, failover, reinitialization), and
//! their progress while a primary is active.

use std::time::Duration;

use quorate_types::disk_space::SpaceLevel;
use quorate_types::{BootTime, MemberName, NodeName};

use super::drain::{is_departing, shutdown_age};
use super::ranking::{is_unreachable, readiness_failures};
use super::replay::handover_problems;
use super::slots::{format_slot_names, slots_missing_on};
use super::version::is_outdated;
use super::{
    FAILOVER_DEADLINE, Finding, PlanPass, SWITCHOVER_DEADLINE, SWITCHOVER_LAG_BYTES_MAX,
    fresh_report,
};
use crate::member::logical_slots::is_table_sync_slot;
use crate::member::replay::ReplayStatus;
use crate::member::standby_cluster::is_standby_cluster;
use crate::protocol::candidate::CandidateRefusal;
use crate::protocol::failsafe::{FailsafeRule, is_lapsed};
use crate::rule::Rule;
use crate::state::command::Change;
use crate::state::feature_level::FeatureLevel;
use crate::state::observation::{
    CLIENT_SLOTS_MAX, DataDirState, MemberCondition, Observations, PrimaryView, REPORT_TTL,
};
use crate::state::upgrade::UpgradeStage;
use crate::state::{ClusterState, Operation, OperationKind, OperationOutcome, Tenure, operation};

impl PlanPass<'_> {
    pub(super) fn plan_operation(
        &self,
        tenure: &Tenure,
        findings: &mut Vec<Finding>,
    ) -> Option<Change> {
        let op = self.state.operation.as_ref()?;
        if op.epoch != tenure.epoch {
            // An intermediate epoch was closed for another reason, and this one is now active.
            let outcome = operation::outcome(op, &tenure.member);
            return Some(Change::FinishOperation { operation: op.id, outcome });
        }
        if let OperationKind::Restore { .. } = &op.kind {
            return self.begin_restore(tenure, findings);
        }
        if let OperationKind::Upgrade(upgrade) = &op.kind
            && upgrade.stage == UpgradeStage::Checking
        {
            return self.plan_upgrade_check(op, upgrade, findings);
        }
        if let Some(abort) = self.abort_declined_upgrade(findings) {
            return Some(abort);
        }
        if let OperationKind::RollingRestart { guards, at, target: None } = &op.kind {
            return self.plan_rolling_restart(op, guards, at.as_ref(), tenure, findings);
        }
        let target = op.kind.handover_target()?;
        let waited = self.since_handover(op).unwrap_or_default();
        let declined = self.fresh_report(&tenure.member).and_then(|o| o.report.declined.as_ref());
        let declined = declined.filter(|declined| declined.is(op));
        let problem = match self.fresh_report(target) {
            _ if declined.is_some() => declined.map(|declined| {
                format!(
                    "{target} has no usable copy of logical replication slots, so the primary was \
                     not stopped: {}",
                    format_slot_names(declined.slots.iter())
                )
            }),
            _ if waited >= stop_deadline(op) => {
                Some(format!("the primary did not stop within {} s", waited.as_secs()))
            }
            // An in-place restart: the target is the primary that stops.
            _ if *target == tenure.member => None,
            // A newly elected leader has no reports yet.
            None if self.now.since(self.ledger.elected()) <= REPORT_TTL => None,
            None => Some(format!("{target} has stopped reporting")),
            // An unknown state is not a failure; the deadline bounds the wait.
            Some(o) => match &o.report.condition {
                MemberCondition::Standby(_)
                | MemberCondition::Unknown
                | MemberCondition::Starting => None,
                _ => Some(format!("{target} is no longer a running standby")),
            },
        };
        match problem {
            Some(why) => {
                findings.push(Finding::OperationFailed { why: why.clone() });
                let outcome = OperationOutcome::Failed { why };
                Some(Change::FinishOperation { operation: op.id, outcome })
            }
            None => {
                findings.push(Finding::SwitchingOver { target: target.clone() });
                None
            }
        }
    }
}

impl PlanPass<'_> {
    /// Returns the time since this Raft leader first saw the operation running.
    pub(super) fn operation_age(&self, op: &Operation) -> Option<Duration> {
        self.observed.operations_seen.get(&op.id).map(|at| self.now.since(*at))
    }

    /// Returns the time since this Raft leader first saw the primary being asked to hand over its
    /// role or, for operations without a handover, since it first saw the operation.
    pub(super) fn since_handover(&self, op: &Operation) -> Option<Duration> {
        let handover = self.observed.handover_seen.filter(|(id, _)| *id == op.id);
        handover.map(|(_, at)| self.now.since(at)).or_else(|| self.operation_age(op))
    }
}

/// Returns how long the primary may take to stop for a handover. Exceeding it is reported as a
/// failure, so it must be longer than the agent's own attempts.
fn stop_deadline(op: &Operation) -> Duration {
    match op.kind {
        OperationKind::RestartPrimary { .. } => {
            SWITCHOVER_DEADLINE.max(Duration::from_millis(op.deadline_ms()))
        }
        _ => SWITCHOVER_DEADLINE,
    }
}

/// Returns how long finding and promoting a candidate may take before the operation fails.
pub(super) fn failover_deadline(op: &Operation) -> Duration {
    match op.kind {
        OperationKind::RestartPrimary { .. } | OperationKind::Restore { .. } => {
            FAILOVER_DEADLINE.max(Duration::from_millis(op.deadline_ms()))
        }
        OperationKind::Upgrade(ref upgrade) => {
            FAILOVER_DEADLINE.saturating_add(Duration::from_millis(upgrade.pause_limit_ms))
        }
        // Writes may have to wait for a standby's re-clone.
        OperationKind::RevertUpgrade(_) => Duration::from_millis(op.deadline_ms()),
        _ => FAILOVER_DEADLINE,
    }
}

/// A reason why an operation cannot start.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum OperationProblem {
    #[error("the cluster has no active primary")]
    NoPrimary,
    #[error("the cluster follows an external primary until `hactl cluster promote` is run")]
    Following,
    #[error("a standby cluster has no primary, which this operation needs")]
    StandbyCluster,
    #[error("{0} belongs to a standby cluster, so it cannot be cloned from another member")]
    RestoredFromBackups(MemberName),
    #[error("member {0} does not exist")]
    UnknownMember(MemberName),
    #[error("{0} is already the primary")]
    AlreadyPrimary(MemberName),
    #[error("operation {0} is in progress")]
    OperationInProgress(u64),
    #[error("{0} is tagged nofailover or is a delayed standby")]
    Tagged(MemberName),
    #[error("{member} is on node {node}, which is drained")]
    Drained { member: MemberName, node: NodeName },
    #[error("the node of {0} is shutting down")]
    ShuttingDown(MemberName),
    #[error("{0} is not reporting")]
    NotReporting(MemberName),
    #[error("{0} is not streaming from the primary")]
    NotStreaming(MemberName),
    /// The switchover target was cloned or rewound, and has not caught up far enough to count in
    /// quorums.
    #[error("{0} has not caught up since it was cloned or rewound")]
    Unproven(MemberName),
    #[error("{0} is almost out of disk space")]
    NoSpace(MemberName),
    /// The switchover target refuses all client connections.
    #[error("{0} refuses all client connections; see its new-connection alarm in `hactl status`")]
    RefusesClients(MemberName),
    /// A readiness check of the switchover target fails.
    #[error("{member} is not ready to be promoted: {error}")]
    NotReady {
        member: MemberName,
        /// Text of the alarm for the target's failed readiness check.
        error: String,
    },
    #[error("{0} runs an older version of hanode that does not support the features in use")]
    Outdated(MemberName),
    #[error("a node runs an older version of hanode that does not support this operation")]
    OlderNodes,
    #[error("{member} lags by {lag_bytes} bytes, and the maximum is {max_bytes}")]
    Lagging { member: MemberName, lag_bytes: u64, max_bytes: u64 },
    #[error("writes would pause until {member} has caught up: it has {replay}")]
    ReplayLag { member: MemberName, replay: Box<ReplayStatus> },
    #[error(
        "replication slots in use on the primary are not synchronized to {member} yet: {slots}"
    )]
    SlotsMissing {
        member: MemberName,
        /// Names of the client replication slots that the switchover target lacks.
        slots: String,
    },
    #[error("the primary has not listed its replication slots yet")]
    SlotsUnlisted,
    #[error(
        "a subscriber has not finished its initial copy of a table, and needs these slots: {slots}"
    )]
    TableSync { slots: String },
    #[error(
        "the primary has at least {CLIENT_SLOTS_MAX} replication slots of clients, too many to verify"
    )]
    TooManySlots,
    /// After the primary stopped, too few standbys would remain to prove that the new primary has
    /// every acknowledged commit.
    #[error("no standby could be promoted after stopping the primary: {0}")]
    NoQuorum(CandidateRefusal),
    #[error("no standby is eligible for promotion")]
    NoTarget,
    #[error("the cluster was paused by {0}")]
    Paused(String),
    /// The member is already running a job: a restart, reload or reinitialization.
    #[error("{member} is busy with operation {id}")]
    Busy {
        member: MemberName,
        /// ID of the job that the member is already running.
        id: u64,
    },
    /// The requested operation applies only to standbys, but the member is the primary.
    #[error("{0} is the primary")]
    IsPrimary(MemberName),
    #[error("no member has parameter changes or replaced binaries that require a restart")]
    NothingPending,
    #[error("PostgreSQL on {0} is not running")]
    NotRunning(MemberName),
    #[error("{0} has replayed WAL that the source has lost, so a start could corrupt its data")]
    AheadOfSource(MemberName),
    /// The operation is refused because, without this member, commits would wait or could not be
    /// proven durable.
    #[error(
        "without {member}, there would be fewer synchronous standbys than write_quorum_min \
         ({floor}) requires"
    )]
    NeededForQuorum {
        member: MemberName,
        /// Minimum number of standbys that must acknowledge a commit (`write_quorum_min`).
        floor: u32,
    },
    #[error("{0} is a healthy primary, so no failover is needed")]
    PrimaryHealthy(MemberName),
    #[error(
        "{0} may still be primary in failsafe mode, together with standbys that are unreachable \
         too; make sure that {0} is powered off or fenced, and state that with `hactl failover \
         --primary-is-down`"
    )]
    PrimaryMayRun(MemberName),
}

impl OperationProblem {
    pub(super) fn concerns_slots(&self) -> bool {
        matches!(
            self,
            Self::SlotsMissing { .. }
                | Self::SlotsUnlisted
                | Self::TooManySlots
                | Self::TableSync { .. }
        )
    }

    /// Returns the rule (stable name, code and hint) that prevents the operation from starting.
    pub fn rule(&self) -> Rule {
        match self {
            OperationProblem::NoPrimary => rule!("switchover.primary"),
            OperationProblem::Following => rule!("source.stage"),
            OperationProblem::StandbyCluster => rule!("operation.standby-cluster"),
            OperationProblem::RestoredFromBackups(_) => rule!("reinitialise.standby-cluster"),
            OperationProblem::UnknownMember(_) => rule!("member.exists"),
            OperationProblem::AlreadyPrimary(_) => rule!("switchover.target-is-standby"),
            OperationProblem::OperationInProgress(_) => rule!("operation.one-at-a-time"),
            OperationProblem::Tagged(_) => rule!("switchover.target-tag"),
            OperationProblem::Drained { .. } => rule!("switchover.target-drained"),
            OperationProblem::ShuttingDown(_) => rule!("switchover.target-reports"),
            OperationProblem::NotReporting(_) => rule!("switchover.target-reports"),
            OperationProblem::NotStreaming(_) => rule!("switchover.target-streams"),
            OperationProblem::Unproven(_) => rule!("switchover.target-proven"),
            OperationProblem::NoSpace(_) => rule!("switchover.target-room"),
            OperationProblem::RefusesClients(_) => rule!("switchover.target-sessions"),
            OperationProblem::NotReady { .. } => rule!("switchover.target-ready"),
            OperationProblem::OlderNodes => rule!("operation.version"),
            OperationProblem::Outdated(_) => rule!("switchover.target-version"),
            OperationProblem::Lagging { .. } => rule!("switchover.target-lag"),
            OperationProblem::ReplayLag { .. } => rule!("operation.replay-lag"),
            OperationProblem::SlotsMissing { .. }
            | OperationProblem::SlotsUnlisted
            | OperationProblem::TableSync { .. }
            | OperationProblem::TooManySlots => rule!("switchover.target-slots"),
            OperationProblem::NoQuorum(_) => rule!("switchover.read-quorum"),
            OperationProblem::NoTarget => rule!("switchover.target"),
            OperationProblem::Paused(_) => rule!("cluster.paused"),
            OperationProblem::Busy { .. } => rule!("operation.one-a-member"),
            OperationProblem::IsPrimary(_) => rule!("operation.standby-only"),
            OperationProblem::NothingPending => rule!("restart.pending"),
            OperationProblem::NotRunning(_) => rule!("restart.running"),
            OperationProblem::AheadOfSource(_) => rule!("restart.reverted-source"),
            OperationProblem::NeededForQuorum { .. } => rule!("reinitialise.write-quorum"),
            OperationProblem::PrimaryHealthy(_) => rule!("failover.primary-gone"),
            OperationProblem::PrimaryMayRun(_) => rule!("failsafe.peer-sealed"),
        }
    }
}

/// Checks whether a switchover can start now, and returns its target.
pub fn check_switchover(
    state: &ClusterState,
    observed: &Observations,
    target: Option<&MemberName>,
    now: BootTime,
) -> Result<MemberName, Vec<OperationProblem>> {
    check_switchover_with(state, observed, target, SlotPolicy::Required, now)
}

/// Checks whether a switchover can start now, and returns its target. Unlike `check_switchover`,
/// lets the operator accept losing client replication slots.
pub fn check_switchover_with(
    state: &ClusterState,
    observed: &Observations,
    target: Option<&MemberName>,
    slots: SlotPolicy,
    now: BootTime,
) -> Result<MemberName, Vec<OperationProblem>> {
    ensure_idle(state)?;
    let target = best_target(state, observed, target, slots, now)?;
    match table_sync_problem(state, observed, now) {
        Some(problem) if slots == SlotPolicy::Required => Err(vec![problem]),
        _ => Ok(target),
    }
}

/// Returns a problem while a subscriber copies a table. No standby has that slot, and the table may
/// never finish without it. A shutdown loses it anyway.
fn table_sync_problem(
    state: &ClusterState,
    observed: &Observations,
    now: BootTime,
) -> Option<OperationProblem> {
    let primary = state.active_primary()?;
    if !state.spec.failover_slots || shutdown_age(observed, primary, now).is_some() {
        return None;
    }
    let slots = fresh_report(observed, primary, now)?.report.slots.iter();
    let slots =
        format_slot_names(slots.filter(|slot| !slot.copied && is_table_sync_slot(&slot.name)));
    (!slots.is_empty()).then_some(OperationProblem::TableSync { slots })
}

/// How a switchover treats client slots that are not yet synchronized to the target.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum SlotPolicy {
    /// The switchover is refused until the target has the clients' replication slots.
    Required,
    /// Client replication slots that the switchover target lacks are lost, and their clients must
    /// start over.
    AllowLoss,
}

impl SlotPolicy {
    /// Whether the primary compares the slots again just before it stops.
    pub fn is_rechecked(self, level: FeatureLevel) -> bool {
        self == Self::Required && level >= FeatureLevel::FOURTH
    }
}

/// Checks that no cluster-wide operation is running, and the cluster is neither paused nor following.
pub(super) fn ensure_idle(state: &ClusterState) -> Result<(), Vec<OperationProblem>> {
    if state.followed_source().is_some() {
        return Err(vec![OperationProblem::Following]);
    }
    if let Some(op) = &state.operation {
        return Err(vec![OperationProblem::OperationInProgress(op.id)]);
    }
    if let Some(paused) = &state.paused {
        return Err(vec![OperationProblem::Paused(paused.by.clone())]);
    }
    Ok(())
}

/// Explains why an operation that needs a primary finds none.
pub(super) fn missing_primary(state: &ClusterState, observed: &Observations) -> OperationProblem {
    match is_standby_cluster(state, observed) {
        true => OperationProblem::StandbyCluster,
        false => OperationProblem::NoPrimary,
    }
}

/// Validates the requested switchover target, or chooses the best one.
pub(super) fn best_target(
    state: &ClusterState,
    observed: &Observations,
    target: Option<&MemberName>,
    slots: SlotPolicy,
    now: BootTime,
) -> Result<MemberName, Vec<OperationProblem>> {
    let Some(primary) = state.active_primary() else {
        return Err(vec![missing_primary(state, observed)]);
    };
    let missing = |target: &MemberName| match slots {
        SlotPolicy::Required => missing_slots(state, observed, target, now),
        SlotPolicy::AllowLoss => None,
    };
    let lag = |target: &MemberName| handover_problems(state, observed, primary, target, now);
    if let Some(target) = target {
        let mut problems = target_problems(state, observed, primary, target, now);
        problems.extend(missing(target));
        if problems.is_empty() {
            problems = lag(target);
        }
        return if problems.is_empty() { Ok(target.clone()) } else { Err(problems) };
    }
    let mut eligible: Vec<&MemberName> = state
        .members
        .keys()
        .filter(|m| target_problems(state, observed, primary, m, now).is_empty())
        .collect();
    let progress = |m: &MemberName| {
        let standby = current_primary_view(state, observed, now)?.standbys.get(m)?;
        Some((standby.replayed, standby.flushed))
    };
    let priority = |m: &MemberName| state.members.get(m).map_or(0, |x| x.priority);
    eligible.sort_by(|a, b| {
        (priority(b), progress(b)).cmp(&(priority(a), progress(a))).then_with(|| a.cmp(b))
    });
    let stays = |m: &MemberName| {
        fresh_report(observed, m, now).is_some() && !is_departing(state, observed, m, now)
    };
    eligible.sort_by_cached_key(|m| {
        let commits = state.keeps_zone_rule(m, primary)
            && !state.leaving.contains_key(*m)
            && state.can_commit(m, stays);
        let loses_slots = missing_slots(state, observed, m, now).is_some();
        (missing(m).is_some(), !lag(m).is_empty(), !commits, loses_slots, state.zone_fit(m))
    });
    let best = *eligible.first().ok_or_else(|| vec![OperationProblem::NoTarget])?;
    let problems = missing(best).map_or_else(|| lag(best), |problem| vec![problem]);
    if problems.is_empty() { Ok(best.clone()) } else { Err(problems) }
}

/// Returns a problem if the switchover `target` lacks replication slots that are synchronized from
/// the primary to standbys. Other slots are lost whichever standby is promoted, so they are not
/// waited for.
fn missing_slots(
    state: &ClusterState,
    observed: &Observations,
    target: &MemberName,
    now: BootTime,
) -> Option<OperationProblem> {
    let primary = &fresh_report(observed, state.active_primary()?, now)?.report;
    if primary.has_unlisted_slots {
        return Some(OperationProblem::SlotsUnlisted);
    }
    if primary.slots.len() >= CLIENT_SLOTS_MAX && primary.slots.iter().any(|slot| slot.copied) {
        return Some(OperationProblem::TooManySlots);
    }
    let absent = slots_missing_on(state, observed, target, now);
    let slots = format_slot_names(absent.into_iter().filter(|slot| slot.copied));
    (!slots.is_empty()).then(|| OperationProblem::SlotsMissing { member: target.clone(), slots })
}

pub(super) fn current_primary_view<'a>(
    state: &ClusterState,
    observed: &'a Observations,
    now: BootTime,
) -> Option<&'a PrimaryView> {
    let tenure = state.open_tenure()?;
    match &fresh_report(observed, &tenure.member, now)?.report.condition {
        MemberCondition::Primary(view) if view.epoch == tenure.epoch => Some(view),
        _ => None,
    }
}

pub(super) fn target_problems(
    state: &ClusterState,
    observed: &Observations,
    primary: &MemberName,
    target: &MemberName,
    now: BootTime,
) -> Vec<OperationProblem> {
    let Some(member) = state.members.get(target) else {
        return vec![OperationProblem::UnknownMember(target.clone())];
    };
    if target == primary {
        return vec![OperationProblem::AlreadyPrimary(target.clone())];
    }
    let mut problems = Vec::new();
    if !member.is_promotable() {
        problems.push(OperationProblem::Tagged(target.clone()));
    }
    if let Some(node) = state.drained_node_of(target) {
        problems.push(OperationProblem::Drained { member: target.clone(), node: node.clone() });
    }
    if shutdown_age(observed, target, now).is_some() {
        problems.push(OperationProblem::ShuttingDown(target.clone()));
    }
    if let Some(job) = state.jobs.get(target) {
        problems.push(OperationProblem::Busy { member: target.clone(), id: job.id });
    }
    let Some(latest) = fresh_report(observed, target, now) else {
        problems.push(OperationProblem::NotReporting(target.clone()));
        return problems;
    };
    match &latest.report.condition {
        MemberCondition::Standby(view) if !view.counts => {
            problems.push(OperationProblem::Unproven(target.clone()));
        }
        _ => {}
    }
    if latest.report.disks.level() == SpaceLevel::Critical {
        problems.push(OperationProblem::NoSpace(target.clone()));
    }
    if is_outdated(observed, target) {
        problems.push(OperationProblem::Outdated(target.clone()));
    }
    for alarm in readiness_failures(state, observed, target, now) {
        let error = alarm.bounded().text;
        problems.push(OperationProblem::NotReady { member: target.clone(), error });
    }
    if is_unreachable(state, observed, target, now) {
        let error = "no other standby can open a replication connection to it".to_owned();
        problems.push(OperationProblem::NotReady { member: target.clone(), error });
    }
    if !state.zones.contains_key(target) && state.has_zone_rule(target) {
        let error = "it has no zone, and cross_zone_commit is \"required\"".to_owned();
        problems.push(OperationProblem::NotReady { member: target.clone(), error });
    }
    if latest.report.service.barred {
        problems.push(OperationProblem::RefusesClients(target.clone()));
    }
    let Some(view) = current_primary_view(state, observed, now) else {
        problems.push(OperationProblem::NotReporting(primary.clone()));
        return problems;
    };
    // A standby may be reconnecting, so reports count too.
    let is_up = |name: &MemberName| {
        name == primary
            || view.standbys.get(name).is_some_and(|progress| progress.streaming)
            || fresh_report(observed, name, now)
                .is_some_and(|o| matches!(o.report.condition, MemberCondition::Standby(_)))
    };
    // If commits wait already, the target only must be able to commit once its standbys return.
    let is_blocked = !state.can_commit(primary, is_up);
    if state.zones.contains_key(target) || !state.has_zone_rule(target) {
        problems.extend(commit_problem(state, target, |name| is_blocked || is_up(name)));
    }
    match view.standbys.get(target) {
        Some(progress) if progress.streaming => {
            let lag_bytes = view.lag_bytes(progress);
            if lag_bytes > SWITCHOVER_LAG_BYTES_MAX {
                problems.push(OperationProblem::Lagging {
                    member: target.clone(),
                    lag_bytes,
                    max_bytes: SWITCHOVER_LAG_BYTES_MAX,
                });
            }
        }
        _ => problems.push(OperationProblem::NotStreaming(target.clone())),
    }
    problems
}

/// Returns a problem if `member` could not commit as the primary of a new epoch.
pub(super) fn commit_problem(
    state: &ClusterState,
    member: &MemberName,
    is_up: impl Fn(&MemberName) -> bool,
) -> Option<OperationProblem> {
    let error = match state.has_zone_rule(member) {
        _ if state.can_commit(member, is_up) => return None,
        true => "too few standbys outside its zone are up for write_quorum_min",
        false => {
            "too few standbys without nosync, nofailover, delay_ms or replicatefrom are up for \
             write_quorum_min"
        }
    };
    Some(OperationProblem::NotReady { member: member.clone(), error: error.to_owned() })
}

/// Checks whether a manual failover can start now.
pub fn check_failover(
    state: &ClusterState,
    observed: &Observations,
    lease_age: Option<Duration>,
    target: Option<&MemberName>,
    accept_data_loss: bool,
    now: BootTime,
) -> Result<(), Vec<OperationProblem>> {
    let mut problems = ensure_idle(state).err().unwrap_or_default();
    if let Some(target) = target {
        problems.extend(match state.members.get(target) {
            None => Some(OperationProblem::UnknownMember(target.clone())),
            Some(member) if !member.is_promotable() => {
                Some(OperationProblem::Tagged(target.clone()))
            }
            Some(_) => commit_problem(state, target, |_| true),
        });
        if is_outdated(observed, target) {
            problems.push(OperationProblem::Outdated(target.clone()));
        }
    }
    if state.tenure.is_none() && state.followed_source().is_none() {
        problems.push(missing_primary(state, observed));
    }
    // A primary is healthy if it renews its lease and reports itself as primary.
    let renews = lease_age.is_some_and(|s| s < state.timing_bound().suspect_timeout());
    if let Some(primary) = state.active_primary()
        && renews
        && current_primary_view(state, observed, now).is_some()
        && !accept_data_loss
    {
        problems.push(OperationProblem::PrimaryHealthy(primary.clone()));
    }
    // Without a read quorum the failsafe witnesses are missing too, and the failover would time out.
    if accept_data_loss {
        let primary = primary_that_may_run(state, observed, None, now);
        problems.extend(primary.map(OperationProblem::PrimaryMayRun));
    }
    if problems.is_empty() { Ok(()) } else { Err(problems) }
}

/// Returns the primary if too few members can seal to show that failsafe no longer keeps it running.
/// A `restoring` member seals its restored data.
pub(super) fn primary_that_may_run(
    state: &ClusterState,
    observed: &Observations,
    restoring: Option<&MemberName>,
    now: BootTime,
) -> Option<MemberName> {
    let tenure = state.tenure.as_ref().filter(|t| !t.stopped)?;
    let can_seal = |member: &&MemberName| {
        fresh_report(observed, member, now)
            .is_some_and(|o| o.report.data != DataDirState::Empty || restoring == Some(member))
    };
    let sealing = state.members.keys().filter(can_seal);
    let witnesses = sealing.map(|m| (m.clone(), state.epoch.next())).collect();
    (tenure.failsafe_rule == FailsafeRule::SyncQuorum && !is_lapsed(state, tenure, &witnesses))
        .then(|| tenure.member.clone())
}

/// Checks whether `member` can be reinitialized now, which discards its data.
pub fn check_reinitialize(
    state: &ClusterState,
    observed: &Observations,
    member: &MemberName,
    now: BootTime,
) -> Result<(), Vec<OperationProblem>> {
    if is_standby_cluster(state, observed) && state.members.contains_key(member) {
        return Err(vec![OperationProblem::RestoredFromBackups(member.clone())]);
    }
    let mut problems = standby_problems(state, observed, member);
    if problems.is_empty() {
        if fresh_report(observed, member, now).is_none() {
            problems.push(OperationProblem::NotReporting(member.clone()));
        }
        let floor = state.spec.write_quorum_min;
        let primary = state.active_primary();
        // Standbys that can acknowledge commits in its place.
        let others = state.members.iter().filter(|(name, m)| {
            let able = primary.is_some_and(|p| *name != p && m.may_acknowledge(p) && state.zone_may_acknowledge(name, p));
            let streaming = fresh_report(observed, name, now).is_some_and(|o| {
                matches!(&o.report.condition, MemberCondition::Standby(v) if v.counts && v.streaming.is_some())
            });
            *name != member && able && streaming && state.reinit_operation_id(name).is_none()
        });
        // A member whose data is inaccessible acknowledges nothing anyway, and has no other way to
        // recover.
        let inaccessible = fresh_report(observed, member, now).is_some_and(|o| {
            (&o.report.data, &o.report.condition)
                == (&DataDirState::Unknown, &MemberCondition::Down)
        });
        let counted = state.current_sync().is_some_and(|c| c.members.contains(member));
        if counted && !inaccessible && others.count() < floor as usize {
            problems.push(OperationProblem::NeededForQuorum { member: member.clone(), floor });
        }
    }
    if problems.is_empty() { Ok(()) } else { Err(problems) }
}

/// Returns the problems that prevent any job (restart, reload or reinitialization) on the standby
/// `member`.
pub(super) fn standby_problems(
    state: &ClusterState,
    observed: &Observations,
    member: &MemberName,
) -> Vec<OperationProblem> {
    if !state.members.contains_key(member) {
        return vec![OperationProblem::UnknownMember(member.clone())];
    }
    if let Some(op) = &state.operation {
        return vec![OperationProblem::OperationInProgress(op.id)];
    }
    if let Some(job) = state.jobs.get(member) {
        return vec![OperationProblem::Busy { member: member.clone(), id: job.id }];
    }
    match state.active_primary() {
        None if state.follows_steadily() => Vec::new(),
        // An older controller would reject the command that this one applies.
        None if state.source.is_none() && is_standby_cluster(state, observed) => Vec::from_iter(
            (observed.level < FeatureLevel::FOURTH).then_some(OperationProblem::OlderNodes),
        ),
        None => vec![OperationProblem::NoPrimary],
        Some(primary) if primary == member => vec![OperationProblem::IsPrimary(member.clone())],
        Some(_) => Vec::new(),
    }
}
