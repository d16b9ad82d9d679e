//! Plans an in-place restore, from checking the restored data to granting it the next epoch.

use std::time::Duration;

use quorate_types::{BootTime, MemberName};

use super::operation::free;
use super::version::is_outdated;
use super::{FRESH, Finding, OperationProblem, Pass, fresh};
use crate::candidate;
use crate::command::Change;
use crate::level::Level;
use crate::observation::{Observations, Restored, Sealed};
use crate::state::{CloseReason, ClusterState, Operation, Outcome, Tenure};

/// How long the member may be unreachable, or fail to report on its restored data, before the
/// operation fails. No other member is promoted meanwhile.
const ANSWER: Duration = Duration::from_secs(30);

impl Pass<'_> {
    /// Closes the epoch once the member reports that its restored data is present.
    pub(super) fn begin_restore(
        &self,
        tenure: &Tenure,
        findings: &mut Vec<Finding>,
    ) -> Option<Change> {
        let (op, member) = self.state.restoring()?;
        if let Some(given_up) = self.restore_problem(findings) {
            return Some(given_up);
        }
        if self.restored(op, member).is_none() {
            findings.push(self.restoring(op, member));
            return None;
        }
        let reason = CloseReason::Failover;
        Some(Change::Close { expect_epoch: tenure.epoch, reason, stopped: false })
    }

    /// Fails a restore that makes no progress. The cluster continues with its existing data.
    pub(super) fn restore_problem(&self, findings: &mut Vec<Finding>) -> Option<Change> {
        let (op, member) = self.state.restoring()?;
        let observed = self.observed.members.get(member);
        let silence = self.now.since(self.since(observed.map(|o| o.at)));
        let waited = self.since_seen(op).unwrap_or_default();
        let why = match self.restored(op, member) {
            Some(restored) if !restored.problem.is_empty() => restored.problem.clone(),
            Some(_) if silence < ANSWER => return None,
            None if waited < ANSWER => return None,
            None if silence < FRESH => {
                format!("{member} does not say whether it has restored data")
            }
            _ => format!("{member} does not report"),
        };
        findings.push(Finding::OperationFailed { why: why.clone() });
        Some(Change::FinishOperation { operation: op.id, outcome: Outcome::Failed { why } })
    }

    /// Returns the member's report on its restored data for this operation.
    fn restored(&self, op: &Operation, member: &MemberName) -> Option<&Restored> {
        let restored = self.observed.members.get(member)?.report.restored.as_ref()?;
        (restored.operation == op.id).then_some(restored)
    }

    fn restoring(&self, op: &Operation, member: &MemberName) -> Finding {
        let text = super::progress(self.state, self.observed, op);
        Finding::Working { member: member.clone(), operation: op.id, text }
    }

    /// Returns the seal of the restored data. No other member is a candidate during a restore.
    pub(super) fn restored_candidate(
        &self,
        op: &Operation,
        member: &MemberName,
    ) -> Result<Sealed, Box<Finding>> {
        let placed = self.restored(op, member).is_some_and(|r| r.placed);
        let sealed = self.sealed(member).filter(|_| placed);
        let sealed = sealed.filter(|s| candidate::evidence_problem(self.state, s).is_none());
        sealed.cloned().ok_or_else(|| Box::new(self.restoring(op, member)))
    }
}

/// Checks whether `member` can become primary from restored data now.
pub fn restore_check(
    state: &ClusterState,
    observed: &Observations,
    member: &MemberName,
    level: Level,
    now: BootTime,
) -> Result<(), Vec<OperationProblem>> {
    let mut problems = free(state).err().unwrap_or_default();
    if level < Level::SECOND {
        problems.push(OperationProblem::OlderNodes);
    }
    match state.members.get(member) {
        None => problems.push(OperationProblem::UnknownMember(member.clone())),
        Some(known) => {
            if !known.may_lead() {
                problems.push(OperationProblem::Tagged(member.clone()));
            }
            if fresh(observed, member, now).is_none() {
                problems.push(OperationProblem::Silent(member.clone()));
            }
            if is_outdated(observed, member) {
                problems.push(OperationProblem::Outdated(member.clone()));
            }
        }
    }
    if let Some(job) = state.jobs.values().next() {
        problems.push(OperationProblem::OperationUnderWay(job.id));
    }
    if state.tenure.is_none() {
        problems.push(OperationProblem::NoPrimary);
    }
    if problems.is_empty() { Ok(()) } else { Err(problems) }
}
