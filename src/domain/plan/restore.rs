//! Plans an in-place restore, from checking the restored data to making its member primary.

use std::time::Duration;

use quorate_types::{BootTime, MemberName};

use super::operation::{commit_problem, ensure_idle, primary_that_may_run};
use super::version::is_outdated;
use super::{Finding, OperationProblem, PlanPass, fresh_report};
use crate::protocol::candidate;
use crate::state::command::Change;
use crate::state::feature_level::FeatureLevel;
use crate::state::observation::{Observations, REPORT_TTL, RestoredData, SealedState};
use crate::state::{CloseReason, ClusterState, Operation, OperationOutcome, Tenure};

/// How long the restoring member may be unreachable, or fail to report on its restored data, before
/// an in-place restore fails. No other member is promoted meanwhile.
const RESTORE_REPORT_TIMEOUT: Duration = Duration::from_secs(30);

impl PlanPass<'_> {
    /// Deposes the current primary for an in-place restore, once the restoring member reports that
    /// its restored data is present.
    pub(super) fn begin_restore(
        &self,
        tenure: &Tenure,
        findings: &mut Vec<Finding>,
    ) -> Option<Change> {
        let (op, member) = self.state.pending_restore()?;
        if let Some(abort) = self.abort_failed_restore(findings) {
            return Some(abort);
        }
        if self.restored_data(op, member).is_none() {
            findings.push(self.restore_finding(op, member));
            return None;
        }
        let reason = CloseReason::Failover;
        Some(Change::Close { expect_epoch: tenure.epoch, reason, stopped: false })
    }

    /// Fails a restore that makes no progress. The cluster continues with its existing data.
    pub(super) fn abort_failed_restore(&self, findings: &mut Vec<Finding>) -> Option<Change> {
        let (op, member) = self.state.pending_restore()?;
        let observed = self.observed.members.get(member);
        let silence = self.now.since(self.clamp_to_election(observed.map(|o| o.at)));
        let waited = self.operation_age(op).unwrap_or_default();
        let why = match self.restored_data(op, member) {
            Some(restored) if !restored.problem.is_empty() => restored.problem.clone(),
            Some(restored) if restored.placed && self.has_unusable_system(member) => {
                format!(
                    "the restored data of {member} is of a major version that the cluster cannot return to"
                )
            }
            Some(_) if silence < RESTORE_REPORT_TIMEOUT => return None,
            None if waited < RESTORE_REPORT_TIMEOUT => return None,
            None if silence < REPORT_TTL => {
                format!("{member} has not reported whether its restored data directory is ready")
            }
            _ => format!("{member} is not reporting"),
        };
        findings.push(Finding::OperationFailed { why: why.clone() });
        Some(Change::FinishOperation {
            operation: op.id,
            outcome: OperationOutcome::Failed { why },
        })
    }

    /// Checks whether `member` is sealed with a former system identifier that no grant brings back.
    fn has_unusable_system(&self, member: &MemberName) -> bool {
        self.current_seal(member).is_some_and(|sealed| {
            // Controllers of older versions would reject the grant.
            let reverts = self.observed.level >= FeatureLevel::FOURTH
                && self.state.restore_reverts_upgrade(sealed);
            !reverts && sealed.system_id.is_some_and(|id| self.state.is_former_system(id))
        })
    }

    /// Returns the member's report on its restored data for this operation.
    fn restored_data(&self, op: &Operation, member: &MemberName) -> Option<&RestoredData> {
        let restored = self.observed.members.get(member)?.report.restored.as_ref()?;
        (restored.operation == op.id).then_some(restored)
    }

    fn restore_finding(&self, op: &Operation, member: &MemberName) -> Finding {
        let text = super::describe_progress(self.state, self.observed, op);
        Finding::JobRunning { member: member.clone(), operation: op.id, text }
    }

    /// Returns the sealed state of the member that has the restored data. No other member can be
    /// promoted during an in-place restore.
    pub(super) fn restored_candidate(
        &self,
        op: &Operation,
        member: &MemberName,
    ) -> Result<SealedState, Box<Finding>> {
        let placed = self.restored_data(op, member).is_some_and(|r| r.placed);
        let sealed = self.current_seal(member).filter(|_| placed);
        let sealed = sealed.filter(|s| candidate::evidence_problem(self.state, s).is_none());
        sealed.cloned().ok_or_else(|| Box::new(self.restore_finding(op, member)))
    }
}

/// Checks whether `member` can become primary from restored data now.
pub fn check_restore(
    state: &ClusterState,
    observed: &Observations,
    member: &MemberName,
    level: FeatureLevel,
    now: BootTime,
) -> Result<(), Vec<OperationProblem>> {
    let mut problems = ensure_idle(state).err().unwrap_or_default();
    if level < FeatureLevel::SECOND {
        problems.push(OperationProblem::OlderNodes);
    }
    match state.members.get(member) {
        None => problems.push(OperationProblem::UnknownMember(member.clone())),
        Some(registered) => {
            if !registered.is_promotable() {
                problems.push(OperationProblem::Tagged(member.clone()));
            }
            if fresh_report(observed, member, now).is_none() {
                problems.push(OperationProblem::NotReporting(member.clone()));
            }
            if is_outdated(observed, member) {
                problems.push(OperationProblem::Outdated(member.clone()));
            }
            // Its grant waives `write_quorum_min`, so it would commit without standbys.
            problems.extend(commit_problem(state, member, |_| true));
        }
    }
    if let Some(job) = state.jobs.values().next() {
        problems.push(OperationProblem::OperationInProgress(job.id));
    }
    if state.tenure.is_none() {
        problems.push(OperationProblem::NoPrimary);
    }
    let primary = primary_that_may_run(state, observed, Some(member), now);
    problems.extend(primary.map(OperationProblem::PrimaryMayRun));
    if problems.is_empty() { Ok(()) } else { Err(problems) }
}
