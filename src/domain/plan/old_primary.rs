//! Keeps a switchover from losing the commits that did not wait for a standby.
//!
//! A clean shutdown sends all WAL to the standbys that are connected. One that was killed does not,
//! so the old primary reports where its last commit ends. If the candidate lacks that WAL, the grant
//! waits for the old primary to restart, and the candidate fetches the WAL from it.

use std::time::Duration;

use quorate_types::{Epoch, Lsn, WallMillis};

use super::upgrade::PAUSED_REPORT_TIMEOUT;
use super::{Finding, PRIMARY_RESTART_TIMEOUT, PlanPass};
use crate::mutant::{self, Mutant};
use crate::state::cause::CauseKind;
use crate::state::observation::{LastCommit, MemberCondition, MemberReport, SealedState};
use crate::state::source::SourceRefusal;
use crate::state::{CloseReason, Operation, OperationKind, Tenure};

/// Time before which the restart of an old primary does not count as failed.
const FAILED_RESTART_DELAY: Duration = Duration::from_secs(2);

/// The restart of the last epoch's primary, as the leader observes it.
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
        let is_expected = match self.old_primary_restart() {
            Some(RestartProgress::Expected) => true,
            // Until its start begins, any earlier problem of the member looks like a failure.
            Some(RestartProgress::Failed) => self.restart_duration() < Some(FAILED_RESTART_DELAY),
            Some(RestartProgress::Unreachable) | None => false,
        };
        is_expected
            && self.state.tenure.as_ref().is_some_and(|t| self.current_seal(&t.member).is_none())
    }

    /// Whether `candidate` may lack a commit of a primary that has stopped for a switchover.
    pub(super) fn may_lack_last_commit(&self, candidate: &SealedState) -> bool {
        self.last_commit().is_some_and(|end| candidate.wal_end() < end)
    }

    /// Returns a finding if the grant to `chosen` should wait for the old primary's WAL.
    pub(super) fn awaited_old_primary(&self, chosen: &SealedState) -> Option<Finding> {
        let member = self.state.tenure.as_ref()?.member.clone();
        let is_awaited = self.may_lack_last_commit(chosen)
            && self.is_old_primary_restarting()
            && self.restart_duration()? < PRIMARY_RESTART_TIMEOUT
            && !self.state.operation.as_ref().is_some_and(Operation::accepts_loss)
            && !mutant::without(Mutant::LastCommitNotAwaited);
        is_awaited.then(|| Finding::AwaitingOldPrimary { member, candidate: chosen.member.clone() })
    }

    /// Checks that a cluster that is being demoted has no commit beyond the `evidence`.
    pub(super) fn check_last_commit(&self, evidence: &[SealedState]) -> Result<(), SourceRefusal> {
        let Some(Tenure { member, .. }) = &self.state.tenure else { return Ok(()) };
        match evidence.iter().any(|s| s.member == *member || !self.may_lack_last_commit(s)) {
            true => Ok(()),
            false => Err(SourceRefusal::MissingWal {
                why: format!("no standby is known to have the last commits of {member}"),
            }),
        }
    }

    /// Returns how long the old primary has had for its restart. An upgrade keeps it down until it
    /// is aborted.
    fn restart_duration(&self) -> Option<Duration> {
        let closed = self.now.since(self.observed.closed_seen?.1);
        let aborted = self.state.finished.back().filter(|last| {
            last.operation.epoch == self.state.epoch
                && matches!(last.operation.kind, OperationKind::Upgrade(_))
        });
        let since = |at: WallMillis| Duration::from_millis(self.wall.0.abs_diff(at.0));
        Some(aborted.map_or(closed, |last| closed.min(since(last.at))))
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
