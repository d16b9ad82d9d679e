//! Plans per-member jobs and scheduled operations, and enforces the cluster pause.

use quorate_types::{BootTime, GuardId, MemberName};

use super::operation::{SlotPolicy, check_switchover};
use super::restart::check_restart;
use super::{Finding, OperationProblem, PlanPass, fresh_report};
use crate::member::standby_cluster::StandbyClusterMember;
use crate::state::command::Change;
use crate::state::observation::{DataDirState, MemberCondition, Observations};
use crate::state::operation::{OperationStep, SCHEDULE_GRACE_MS, ScheduledAction};
use crate::state::{ClusterState, Operation, OperationKind, OperationOutcome};

impl PlanPass<'_> {
    /// Drops proposals that depose a primary or choose a new one while automatic failover is
    /// paused, and ends an expired pause.
    pub(super) fn unless_paused(
        &self,
        proposal: Option<Change>,
        findings: &mut Vec<Finding>,
    ) -> Option<Change> {
        let Some(paused) = &self.state.paused else { return proposal };
        if paused.until.is_some_and(|until| self.wall >= until) {
            let by = "quorate (pause expired)".to_owned();
            return Some(Change::Resume { over: paused.until, by });
        }
        findings.push(Finding::Paused { by: paused.by.clone() });
        proposal.filter(|change| !matches!(change, Change::Close { .. } | Change::Grant(_)))
    }

    /// Advances per-member jobs (restart, reload, reinitialization), and finishes those that
    /// completed or cannot complete.
    pub(super) fn plan_jobs(&self, findings: &mut Vec<Finding>) -> Option<Change> {
        let mut ended = None;
        for (member, job) in &self.state.jobs {
            if let Some(step) = self.job_step(member, job) {
                ended = ended.or(Some(step));
                continue;
            }
            let outcome = self.job_outcome(member, job).or_else(|| {
                if !self.may_abort_job(member, job) {
                    return None;
                }
                let overdue = self.operation_age(job)?.as_millis() >= u128::from(job.deadline_ms());
                let why =
                    format!("timed out: {}", describe_progress(self.state, self.observed, job));
                overdue.then_some(OperationOutcome::Failed { why })
            });
            match outcome {
                Some(outcome) => {
                    ended = ended.or(Some(Change::FinishOperation { operation: job.id, outcome }));
                }
                None => findings.push(Finding::JobRunning {
                    member: member.clone(),
                    operation: job.id,
                    text: describe_progress(self.state, self.observed, job),
                }),
            }
        }
        ended
    }

    /// Lets a standby start its reinitialization once no synchronous configuration depends on its
    /// data.
    fn job_step(&self, member: &MemberName, job: &Operation) -> Option<Change> {
        let OperationKind::Reinitialise { begun: false, .. } = job.kind else { return None };
        let has_upstream = self.state.active_primary().is_some_and(|primary| primary != member)
            || self.state.follows_steadily();
        let named = self.state.syncs.iter().any(|c| c.members.contains(member));
        let ready = has_upstream && !named && self.fresh_report(member).is_some();
        let step = OperationStep::Copy;
        ready.then_some(Change::StepOperation { operation: job.id, step })
    }

    /// Checks whether an unfinished job may be aborted. A member that may be about to replace its
    /// data is waited for until it reports that it no longer relies on the old data.
    fn may_abort_job(&self, member: &MemberName, job: &Operation) -> bool {
        !self.state.is_data_discarded(member)
            || self.fresh_report(member).is_some_and(|o| {
                o.report.data == DataDirState::Incomplete || o.report.copied_for >= job.id
            })
    }

    fn job_outcome(&self, member: &MemberName, job: &Operation) -> Option<OperationOutcome> {
        let failed = |why: String| Some(OperationOutcome::Failed { why });
        if !self.state.members.contains_key(member) {
            return failed(format!("{member} is no longer a member"));
        }
        let report = &self.fresh_report(member)?.report;
        let is_primary = self.state.open_tenure().is_some_and(|t| t.member == *member);
        match &job.kind {
            OperationKind::Reload { .. } => {
                let reloaded = report.reloaded.as_ref().filter(|r| r.operation >= job.id)?;
                match reloaded.problem.is_empty() {
                    true => Some(OperationOutcome::Completed),
                    false => failed(reloaded.problem.clone()),
                }
            }
            OperationKind::Restart { guard, .. } => match self.has_restarted(member, guard) {
                true => Some(OperationOutcome::Completed),
                false if is_primary => {
                    failed(format!("{member} became primary during the operation"))
                }
                false => None,
            },
            OperationKind::Reinitialise { .. } if is_primary => {
                failed(format!("{member} became primary during the operation"))
            }
            OperationKind::Reinitialise { .. }
                if report.abandoned_copy.as_ref().is_some_and(|copy| copy.operation == job.id) =>
            {
                // Until the member has recorded it, a restarted agent could still replace its data.
                let copy =
                    report.abandoned_copy.as_ref().filter(|_| report.copied_for >= job.id)?;
                failed(format!(
                    "could not re-clone {member}, so its old data directory is kept: {}",
                    copy.error
                ))
            }
            OperationKind::Reinitialise { .. } => match &report.condition {
                MemberCondition::Standby(view)
                    if report.copied_for >= job.id
                        && (view.counts && view.streaming.is_some()
                            || self.live_status().awaits_replay_delay(member)) =>
                {
                    Some(OperationOutcome::Completed)
                }
                _ => None,
            },
            _ => failed("this kind of operation does not apply to a single member".to_owned()),
        }
    }

    /// Checks whether the member's PostgreSQL has restarted, so that it runs under a fencing
    /// process other than `guard`, and is replicating, waiting out its replay delay, or primary.
    pub(super) fn has_restarted(&self, member: &MemberName, guard: &GuardId) -> bool {
        let report = self.fresh_report(member).map(|o| &o.report);
        report.is_some_and(|r| {
            let restarted = r.guard.as_ref().is_some_and(|g| g != guard);
            let serves = match &r.condition {
                MemberCondition::Standby(view) => {
                    view.streaming.is_some() || StandbyClusterMember::from_report(r).is_some()
                }
                MemberCondition::Primary(_) => true,
                _ => false,
            };
            restarted && (serves || self.live_status().awaits_replay_delay(member))
        })
    }

    /// Starts scheduled operations that are due, and fails those that could not start in time.
    pub(super) fn start_scheduled(&self, findings: &mut Vec<Finding>) -> Option<Change> {
        let due = self.state.scheduled.values().filter_map(|op| match &op.kind {
            OperationKind::Later { at, what: action } if *at <= self.wall => {
                Some((op, *at, action))
            }
            _ => None,
        });
        for (op, at, action) in due {
            let overdue = self.wall.0.saturating_sub(at.0) > SCHEDULE_GRACE_MS;
            let why = match (overdue, self.scheduled_change(op, action)) {
                (false, Ok(change)) => {
                    let change = Box::new(change);
                    return Some(Change::StartScheduled { operation: op.id, change });
                }
                (true, Ok(_)) => "the control plane was unavailable".to_owned(),
                (_, Err(problems)) => {
                    let each: Vec<String> = problems.iter().map(ToString::to_string).collect();
                    each.join("; ")
                }
            };
            if overdue {
                let outcome = OperationOutcome::Failed {
                    why: format!("could not start at the scheduled time: {why}"),
                };
                return Some(Change::FinishOperation { operation: op.id, outcome });
            }
            findings.push(Finding::ScheduledWaits { operation: op.id, why });
        }
        None
    }

    fn scheduled_change(
        &self,
        op: &Operation,
        action: &ScheduledAction,
    ) -> Result<Change, Vec<OperationProblem>> {
        let (state, observations, now) = (self.state, self.observed, self.now);
        let (expect_epoch, by) = (state.epoch, op.by.clone());
        match action {
            ScheduledAction::Switchover { target } => {
                let target = check_switchover(state, observations, target.as_ref(), now)?;
                let requires_slots = SlotPolicy::Required.is_rechecked(observations.level);
                Ok(Change::StartSwitchover { expect_epoch, target, by, requires_slots })
            }
            ScheduledAction::Restart { member, pending_only, in_place } => {
                let restart = check_restart(
                    state,
                    observations,
                    member.as_ref(),
                    *pending_only,
                    *in_place,
                    now,
                )?;
                Ok(Change::StartRestart { expect_epoch, restart, deadline_ms: 0, by })
            }
        }
    }
}

/// Describes the progress of an operation in one clause; empty if unknown.
pub fn describe_progress(state: &ClusterState, observed: &Observations, op: &Operation) -> String {
    let condition = |m: &MemberName| observed.members.get(m).map(|o| &o.report.condition);
    match &op.kind {
        OperationKind::Later { .. } => String::new(),
        OperationKind::Switchover { target, .. } => match state.open_tenure() {
            Some(t) if t.epoch == op.epoch => format!("waiting for {} to stop", t.member),
            Some(t) => format!("promoting {}", t.member),
            None => format!("waiting until {target} can be promoted"),
        },
        OperationKind::RestartPrimary { member } => match state.open_tenure() {
            Some(t) if t.epoch == op.epoch => format!("waiting for {member} to stop"),
            Some(t) => format!("promoting {} after the restart", t.member),
            None => format!("waiting for {member} to start"),
        },
        OperationKind::Restore { member } => match state.open_tenure() {
            Some(t) if t.epoch == op.epoch => {
                format!("waiting for {member} to check its restored data directory")
            }
            Some(t) => format!("promoting {}", t.member),
            None => format!("starting {member} on its restored data directory"),
        },
        OperationKind::Upgrade(upgrade) => {
            super::upgrade::describe_upgrade(state, observed, op, upgrade)
        }
        OperationKind::RevertUpgrade(revert) => match state.open_tenure() {
            Some(t) if t.epoch == op.epoch => format!("waiting for {} to stop", t.member),
            Some(t) => format!("promoting {}", t.member),
            None if revert.committed => "starting the data from before the upgrade".to_owned(),
            None => "waiting for a member with the data from before the upgrade".to_owned(),
        },
        OperationKind::Failover { .. } => match state.open_tenure() {
            Some(t) => format!("promoting {}", t.member),
            None => "waiting for a standby that can be promoted".to_owned(),
        },
        OperationKind::RollingRestart { guards, at, target } => {
            let restarted = |(m, old): &(&MemberName, &GuardId)| {
                let guard = observed.members.get(*m).and_then(|o| o.report.guard.as_ref());
                guard.is_some_and(|g| g != *old)
            };
            let done = guards.iter().filter(restarted).count();
            let turn = match (at, target) {
                (Some(m), Some(to)) if m == to => format!("; restarting primary {m} in place"),
                (Some(m), Some(to)) => format!("; switching over from {m} to {to}"),
                (Some(m), None) => match describe_condition(condition(m)) {
                    None => format!("; restarting {m}"),
                    Some(activity) => format!("; restarting {m}, which {activity}"),
                },
                (None, _) => String::new(),
            };
            format!("{done} of {} members restarted{turn}", guards.len())
        }
        OperationKind::Restart { member, .. } | OperationKind::Reload { member } => {
            describe_member(member, condition(member))
        }
        OperationKind::Reinitialise { member, .. }
            if state.syncs.iter().any(|c| c.members.contains(member)) =>
        {
            format!("waiting until {member} is no longer a synchronous standby")
        }
        OperationKind::Reinitialise { member, .. } => describe_member(member, condition(member)),
    }
}

/// Describes a member's activity, including its name; empty if unknown.
fn describe_member(member: &MemberName, condition: Option<&MemberCondition>) -> String {
    describe_condition(condition).map(|activity| format!("{member} {activity}")).unwrap_or_default()
}

/// Describes a member's activity as a clause that follows its name; `None` while it is temporarily
/// unknown.
fn describe_condition(condition: Option<&MemberCondition>) -> Option<String> {
    Some(match condition {
        None => "has not reported".to_owned(),
        Some(MemberCondition::Unknown) => return None,
        Some(MemberCondition::Down | MemberCondition::Adoptable(_)) => "is down".to_owned(),
        Some(MemberCondition::Starting) => "is starting".to_owned(),
        Some(MemberCondition::Initialising) => "is running initdb".to_owned(),
        Some(MemberCondition::BootstrapFailed { why }) => {
            format!("could not initialize its data directory: {why}")
        }
        Some(MemberCondition::Rewinding) => "is being rewound".to_owned(),
        Some(MemberCondition::Cloning { source, done_bytes, total_bytes: 0 }) => {
            format!("is being cloned from {source}, {done_bytes} bytes so far")
        }
        Some(MemberCondition::Cloning { source, done_bytes, total_bytes }) => {
            let percent = done_bytes.saturating_mul(100) / total_bytes;
            format!("is being cloned from {source}, {}%", percent.min(100))
        }
        Some(MemberCondition::Standby(view)) if view.streaming.is_none() => {
            "is running but not streaming yet".to_owned()
        }
        Some(MemberCondition::Standby(view)) if !view.counts => {
            "is streaming and catching up".to_owned()
        }
        Some(MemberCondition::Standby(_)) => "is streaming".to_owned(),
        Some(MemberCondition::Primary(_)) => "is primary".to_owned(),
    })
}

/// Returns the ID of the fencing process (guard) that runs the member's PostgreSQL, according to
/// the member's current report.
pub(super) fn running_guard(
    observed: &Observations,
    member: &MemberName,
    now: BootTime,
) -> Result<GuardId, OperationProblem> {
    let unreachable = || OperationProblem::NotReporting(member.clone());
    let report = &fresh_report(observed, member, now).ok_or_else(unreachable)?.report;
    report.guard.clone().ok_or_else(|| OperationProblem::NotRunning(member.clone()))
}
