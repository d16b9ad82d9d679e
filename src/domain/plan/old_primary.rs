//! Keeps a switchover from losing the commits that did not wait for a standby.
//!
//! A clean shutdown sends all WAL to the standbys that are connected. One that was killed does not,
//! so the old primary reports where its last commit ends. If the candidate lacks that WAL, the grant
//! waits for the old primary to restart, and the candidate fetches the WAL from it.

use quorate_types::{Epoch, Lsn};

use super::upgrade::PAUSED_REPORT_TIMEOUT;
use super::{Finding, PRIMARY_RESTART_TIMEOUT, PlanPass};
use crate::state::cause::CauseKind;
use crate::state::observation::{LastCommit, MemberCondition, MemberReport, SealedState};
use crate::state::{CloseReason, Operation};

/// What the leader knows about the restart of the last epoch's primary.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum RestartProgress {
    /// It is restarting, or has restarted.
    Expected,
    Failed,
    Unreachable,
}

impl PlanPass<'_> {
    pub(super) fn old_primary_restart(&self) -> Option<RestartProgress> {
        let holder = &self.state.tenure.as_ref()?.member;
        Some(match self.fresh_report(holder) {
            Some(observed) if has_failed(&observed.report) => RestartProgress::Failed,
            // A new Raft leader may receive the standbys' reports first.
            None if self.unreachable_for(holder) >= PAUSED_REPORT_TIMEOUT => {
                RestartProgress::Unreachable
            }
            _ => RestartProgress::Expected,
        })
    }

    /// Whether the last epoch's primary is about to report a seal.
    pub(super) fn is_old_primary_restarting(&self) -> bool {
        self.old_primary_restart() == Some(RestartProgress::Expected)
            && self.state.tenure.as_ref().is_some_and(|t| self.current_seal(&t.member).is_none())
    }

    /// Whether `candidate` may lack a commit of a primary that has stopped for a switchover.
    pub(super) fn may_lack_last_commit(&self, candidate: &SealedState) -> bool {
        self.last_commit().is_some_and(|end| candidate.wal_end() < end)
    }

    /// Returns a finding if the grant to `chosen` should wait for the old primary's WAL.
    pub(super) fn awaited_old_primary(&self, chosen: &SealedState) -> Option<Finding> {
        let member = self.state.tenure.as_ref()?.member.clone();
        let (_, closed) = self.observed.closed_seen?;
        let is_awaited = self.may_lack_last_commit(chosen)
            && self.is_old_primary_restarting()
            && self.now.since(closed) < PRIMARY_RESTART_TIMEOUT
            && !self.state.operation.as_ref().is_some_and(Operation::accepts_loss);
        is_awaited.then(|| Finding::AwaitingOldPrimary { member, candidate: chosen.member.clone() })
    }

    /// Returns an upper bound on the end of the last commit, if the primary stopped for a switchover.
    fn last_commit(&self) -> Option<(Epoch, Lsn)> {
        let tenure = self.state.tenure.as_ref()?;
        let end = match self.observed.members.get(&tenure.member) {
            Some(observed) => match observed.report.last_commit? {
                LastCommit { epoch, end } if epoch == tenure.epoch => end,
                _ => return None,
            },
            // This Raft leader was elected after the stop.
            None if tenure.closed.as_ref()?.reason == CloseReason::Switchover => None,
            None => return None,
        };
        Some((tenure.epoch, end.unwrap_or(Lsn(u64::MAX))))
    }
}

/// A member is also down while it swaps its data directory or removes scratch files.
fn has_failed(report: &MemberReport) -> bool {
    match report.condition {
        MemberCondition::Starting | MemberCondition::Standby(_) | MemberCondition::Unknown => false,
        MemberCondition::Down => report.problems_with_causes().any(|(_, cause)| {
            !matches!(cause.kind, CauseKind::ConfigurationDiffers | CauseKind::PreparingShutdown)
        }),
        _ => true,
    }
}
