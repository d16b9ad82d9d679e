//! Restart preconditions, and the steps of a rolling restart.

use std::collections::BTreeMap;
use std::time::Duration;

use quorate_types::{BootTime, GuardId, MemberName};

use super::jobs::running_guard;
use super::operation::{
    SlotPolicy, best_target, commit_problem, ensure_idle, missing_primary, standby_problems,
};
use super::replay::{
    handover_problems, is_only_replay_lag, is_streaming, standby_restart_problem, standbys_needed,
};
use super::standby_need::other_synchronous;
use super::{Finding, OperationProblem, PlanPass, SLOT_SYNC_TIMEOUT, StandbyNeed, fresh_report};
use crate::member::desired::upstream;
use crate::member::readiness::has_replaced_binaries;
use crate::member::source::is_reverted_source_alarm;
use crate::state::alarm::AlarmCode;
use crate::state::command::Change;
use crate::state::observation::Observations;
use crate::state::operation::{OperationStep, Restart};
use crate::state::{ClusterState, Operation, OperationOutcome, Tenure};

impl PlanPass<'_> {
    /// Plans the next step of a rolling restart. Standbys restart one at a time, each only while
    /// all others stream. The primary is last, by switchover if any standby can be promoted.
    pub(super) fn plan_rolling_restart(
        &self,
        op: &Operation,
        guards: &BTreeMap<MemberName, GuardId>,
        at: Option<&MemberName>,
        tenure: &Tenure,
        findings: &mut Vec<Finding>,
    ) -> Option<Change> {
        let finish = |outcome| Some(Change::FinishOperation { operation: op.id, outcome });
        let step = |step| Some(Change::StepOperation { operation: op.id, step });
        if self.operation_age(op)?.as_millis() >= u128::from(op.deadline_ms()) {
            let why = super::describe_progress(self.state, self.observed, op);
            return finish(OperationOutcome::Failed { why: format!("timed out: {why}") });
        }
        let rolling = |text: String| Finding::RollingRestart { operation: op.id, text };
        let standbys = guards.iter().filter(|(m, _)| **m != tenure.member);
        let remaining = standbys.filter(|(m, guard)| !self.has_restarted(m, guard));
        // Wait for the member that is restarting before starting the next.
        if let Some((member, _)) = remaining.clone().find(|(m, _)| Some(*m) == at) {
            findings.push(rolling(format!("waiting for {member} to restart")));
            return None;
        }
        if let Some((member, _)) = remaining.clone().next() {
            if !self.state.members.contains_key(member) {
                return finish(OperationOutcome::Failed {
                    why: format!("{member} is no longer a member"),
                });
            }
            if let Some(job) = self.state.jobs.get(member) {
                findings.push(rolling(format!("{member} is busy with operation {}", job.id)));
                return None;
            }
            if let Some(lag) = standby_restart_problem(self.state, self.observed, member, self.now)
            {
                findings.push(rolling(lag.to_string()));
                return None;
            }
            if let Some(other) = self.rejoining_standby(op, guards, member, tenure) {
                findings.push(rolling(format!(
                    "waiting for {other} to catch up and be synchronous before restarting {member}"
                )));
                return None;
            }
            return match self.check_others_stream(member, tenure) {
                Ok(()) => step(OperationStep::Restart(member.clone())),
                Err(other) => {
                    findings.push(rolling(format!(
                        "waiting for {other} to be ready before restarting {member}"
                    )));
                    None
                }
            };
        }
        let old = guards.get(&tenure.member).filter(|guard| **guard == tenure.guard);
        if old.is_none() {
            return finish(OperationOutcome::Completed);
        }
        // The primary cannot change while this operation runs.
        let alone = !self.state.members.iter().any(|(name, member)| {
            *name != tenure.member
                && member.is_promotable()
                && !self.state.is_drained(name)
                && upstream(self.state, name, &tenure.member).is_none()
                && self.state.can_commit(name, |_| true)
        });
        // A slot may never be synchronized and no operator is there to decide, so the wait is
        // bounded.
        let slots = match self.operation_age(op)? < SLOT_SYNC_TIMEOUT {
            true => SlotPolicy::Required,
            false => SlotPolicy::AllowLoss,
        };
        match best_target(self.state, self.observed, None, slots, self.now) {
            Ok(target) => step(OperationStep::HandOver(target)),
            Err(_) if alone && !self.state.jobs.contains_key(&tenure.member) => {
                match commit_problem(self.state, &tenure.member, |_| true) {
                    Some(problem) => finish(OperationOutcome::Failed { why: problem.to_string() }),
                    None => step(OperationStep::HandOver(tenure.member.clone())),
                }
            }
            Err(problems) if is_only_replay_lag(&problems) => {
                findings.extend(problems.iter().map(|lag| rolling(lag.to_string())));
                None
            }
            Err(problems) => {
                let slots = problems.iter().find(|p| p.concerns_slots());
                let awaited = slots.map_or("a standby that can be promoted".to_owned(), |p| {
                    format!(
                        "replication slots to be synchronized, at most {} s: {p}",
                        SLOT_SYNC_TIMEOUT.as_secs()
                    )
                });
                findings.push(rolling(format!("waiting for {awaited}")));
                None
            }
        }
    }

    /// Returns a restarted standby that is not synchronous again yet, if commits need `next` until then.
    fn rejoining_standby<'a>(
        &self,
        op: &Operation,
        guards: &'a BTreeMap<MemberName, GuardId>,
        next: &MemberName,
        tenure: &Tenure,
    ) -> Option<&'a MemberName> {
        let streams = |name: &MemberName| is_streaming(self.state, self.observed, name, self.now);
        // A distant standby may never catch up.
        if StandbyNeed::of(self.state, next, streams) == StandbyNeed::None
            || self.operation_age(op)? >= Duration::from_millis(op.deadline_ms() / 2)
        {
            return None;
        }
        let config = self.state.current_sync()?;
        let restarted = guards.iter().filter(|(name, guard)| self.has_restarted(name, guard));
        (restarted.map(|(name, _)| name))
            .find(|name| !config.members.contains(*name) && self.may_count(&tenure.member, name))
    }

    /// Checks whether the write quorum shrinks for the restart of a standby. Replication stays
    /// synchronous.
    pub(super) fn leaves_sync_for_restart(&self, member: &MemberName) -> bool {
        let Self { state, observed, now, .. } = *self;
        let smaller_quorums = standbys_needed(&state.spec)..state.spec.write_quorum as usize;
        let streams = |name: &MemberName| is_streaming(state, observed, name, now);
        state.guard_to_restart(member).is_some_and(|guard| !self.has_restarted(member, guard))
            && smaller_quorums.contains(&other_synchronous(state, member, streams))
    }

    /// Checks that all other synchronous standbys stream, so that `member` can restart. Otherwise
    /// returns the member to wait for.
    fn check_others_stream<'a>(
        &'a self,
        member: &MemberName,
        tenure: &Tenure,
    ) -> Result<(), &'a MemberName> {
        let view = self.primary_view(tenure);
        let streams = |m: &MemberName| {
            view.and_then(|v| v.standbys.get(m)).is_some_and(|progress| progress.streaming)
        };
        let counted = self.state.syncs.iter().flat_map(|c| c.members.iter());
        match counted.filter(|m| *m != member).find(|m| !streams(m)) {
            None if view.is_some() => Ok(()),
            None => {
                self.state.members.get_key_value(&tenure.member).map_or(Ok(()), |(m, _)| Err(m))
            }
            Some(other) => Err(other),
        }
    }
}

/// Checks whether a restart would change this member's settings or binaries. A restart never lowers
/// a setting below the value that the member's data requires.
fn has_pending_restart(observed: &Observations, member: &MemberName, now: BootTime) -> bool {
    let Some(observed) = fresh_report(observed, member, now) else { return false };
    let pending = &observed.report.settings.pending;
    let helps = pending.is_empty() || pending.iter().any(|setting| setting.first.is_empty());
    let waits = observed.report.alarms.iter().any(|a| a.code == AlarmCode::PendingRestart);
    (helps && waits) || has_replaced_binaries(&observed.report)
}

/// Checks whether the member follows a source that has lost WAL which the member has replayed. Its
/// agent then neither stops nor starts it. Only the alarm shows this while PostgreSQL is down.
fn is_ahead_of_source(
    state: &ClusterState,
    observed: &Observations,
    member: &MemberName,
    now: BootTime,
) -> bool {
    state.followed_source().is_some()
        && fresh_report(observed, member, now)
            .is_some_and(|o| o.report.alarms.iter().any(is_reverted_source_alarm))
}

/// Checks whether all running members have reported on the current spec revision. Only then is it
/// known which have a pending restart.
pub fn settings_are_known(state: &ClusterState, observed: &Observations, now: BootTime) -> bool {
    state.members.keys().filter_map(|member| fresh_report(observed, member, now)).all(|o| {
        let settings = &o.report.settings;
        let refuses = settings.refused.as_ref().is_some_and(|r| r.revision == state.spec_revision);
        // Revision 0 means that the member is not running or cannot tell.
        settings.revision == 0 || settings.revision >= state.spec_revision || refuses
    })
}

/// Checks whether a restart can start now, and returns it. `member` is `None` for a rolling
/// restart, which `pending_only` limits to members with a pending restart.
pub fn check_restart(
    state: &ClusterState,
    observed: &Observations,
    member: Option<&MemberName>,
    pending_only: bool,
    in_place: bool,
    now: BootTime,
) -> Result<Restart, Vec<OperationProblem>> {
    let Some(member) = member else {
        return check_rolling_restart(state, observed, pending_only, now);
    };
    if !state.members.contains_key(member) {
        return Err(vec![OperationProblem::UnknownMember(member.clone())]);
    }
    if state.active_primary() == Some(member) {
        ensure_idle(state)?;
        if !in_place {
            return Err(vec![OperationProblem::IsPrimary(member.clone())]);
        }
        let mut problems = handover_problems(state, observed, member, member, now);
        problems.extend(commit_problem(state, member, |_| true));
        return match state.members.get(member) {
            Some(m) if !m.is_promotable() => Err(vec![OperationProblem::Tagged(member.clone())]),
            _ if !problems.is_empty() => Err(problems),
            _ => Ok(Restart::Primary { member: member.clone() }),
        };
    }
    let mut problems = standby_problems(state, observed, member);
    if problems.is_empty() && is_ahead_of_source(state, observed, member, now) {
        return Err(vec![OperationProblem::AheadOfSource(member.clone())]);
    }
    problems.extend(standby_restart_problem(state, observed, member, now));
    let guard = running_guard(observed, member, now);
    match guard {
        Ok(guard) if problems.is_empty() => Ok(Restart::Member { member: member.clone(), guard }),
        Ok(_) => Err(problems),
        Err(problem) => {
            problems.push(problem);
            Err(problems)
        }
    }
}

fn check_rolling_restart(
    state: &ClusterState,
    observed: &Observations,
    pending_only: bool,
    now: BootTime,
) -> Result<Restart, Vec<OperationProblem>> {
    ensure_idle(state)?;
    if state.active_primary().is_none() {
        return Err(vec![missing_primary(state, observed)]);
    }
    let mut guards = BTreeMap::new();
    let mut problems = Vec::new();
    for member in state.members.keys() {
        if pending_only && !has_pending_restart(observed, member, now) {
            continue;
        }
        if let Some(job) = state.jobs.get(member) {
            problems.push(OperationProblem::Busy { member: member.clone(), id: job.id });
        }
        match running_guard(observed, member, now) {
            Ok(guard) => _ = guards.insert(member.clone(), guard),
            Err(problem) => problems.push(problem),
        }
    }
    match (problems.is_empty(), guards.is_empty()) {
        (false, _) => Err(problems),
        (true, true) => Err(vec![OperationProblem::NothingPending]),
        (true, false) => Ok(Restart::Rolling { guards }),
    }
}
