//! Promotes the old primary again after a restart in place, an upgrade or its abort, if it has
//! unlogged tables. No other member has their contents. This only ranks candidates; the read quorum
//! applies as always.

use std::time::Duration;

use quorate_types::{Epoch, MemberName, WallMillis};

use super::old_primary::RestartProgress;
use super::{PRIMARY_RESTART_TIMEOUT, PROMOTION_DEADLINE, PlanPass, UNLOGGED_HOLDER_TIMEOUT};
use crate::state::{CloseReason, ClusterState, OperationKind};

impl ClusterState {
    /// Returns the time after which a promotion is aborted. PostgreSQL syncs every unlogged relation
    /// as it is promoted, and an abort would empty them. The argument is the promoted member's
    /// `MemberReport::unlogged_epoch`.
    pub fn promotion_deadline(&self, unlogged_epoch: Option<Epoch>) -> Duration {
        if unlogged_epoch.map(Epoch::next) == Some(self.epoch) {
            return UNLOGGED_HOLDER_TIMEOUT;
        }
        let at_risk = self.upgrade_losses.as_ref().filter(|record| record.at_risk.unlogged);
        let Some((record, tenure)) = at_risk.zip(self.tenure.as_ref()) else {
            return PROMOTION_DEADLINE;
        };
        let mut known = self.operation.iter().chain(self.finished.iter().map(|f| &f.operation));
        match known.find(|op| op.id == record.operation).map(|op| &op.kind) {
            Some(OperationKind::Upgrade(upgrade)) if upgrade.primary != tenure.member => {
                PROMOTION_DEADLINE
            }
            _ => UNLOGGED_HOLDER_TIMEOUT,
        }
    }
}

impl PlanPass<'_> {
    /// Returns the primary that stopped with unlogged tables, for as long as the next grant should
    /// wait for it.
    pub(super) fn unlogged_holder(&self) -> Option<&MemberName> {
        let since = self.stopped_for_upgrade().or_else(|| self.stopped_for_restart())?;
        // A clock that was set back must not prolong the wait.
        let waited = Duration::from_millis(self.wall.0.abs_diff(since.0));
        let holder = &self.state.tenure.as_ref()?.member;
        let timeout = match self.old_primary_restart()? {
            RestartProgress::Unreachable => return None,
            RestartProgress::Failed => PRIMARY_RESTART_TIMEOUT,
            RestartProgress::Expected => UNLOGGED_HOLDER_TIMEOUT,
        };
        (waited < timeout).then_some(holder)
    }

    /// Returns the `MemberReport::unlogged_epoch` that `member` last reported.
    pub(super) fn unlogged_epoch(&self, member: &MemberName) -> Option<Epoch> {
        self.observed.members.get(member)?.report.unlogged_epoch
    }

    /// Returns when an upgrade of a primary with unlogged tables was committed or aborted.
    fn stopped_for_upgrade(&self) -> Option<WallMillis> {
        let state = self.state;
        let id = state.upgrade_losses.as_ref().filter(|record| record.at_risk.unlogged)?.operation;
        if state.operation.as_ref().is_some_and(|op| op.id != id) {
            return None;
        }
        match state.upgrade_in_effect().filter(|upgrade| upgrade.operation == id) {
            Some(upgrade) => (upgrade.package.epoch() == state.epoch).then_some(upgrade.at),
            None => {
                let aborted = state.finished.back().filter(|last| last.operation.id == id)?;
                // The abort may precede the end of a long shutdown.
                let closed = state.tenure.as_ref().filter(|t| t.stopped)?.closed.as_ref()?;
                (aborted.operation.epoch == state.epoch && closed.reason != CloseReason::Crashed)
                    .then_some(aborted.at.max(closed.at))
            }
        }
    }

    /// Returns when a primary with unlogged tables stopped for a restart in place. The operation may
    /// have timed out since, and another one may choose the next primary.
    fn stopped_for_restart(&self) -> Option<WallMillis> {
        let tenure = self.state.tenure.as_ref()?;
        let is_overridden = (self.state.operation.as_ref())
            .is_some_and(|op| op.kind.handover_target() != Some(&tenure.member));
        let has_rows = self.unlogged_epoch(&tenure.member) == Some(tenure.epoch);
        (has_rows && !is_overridden).then_some(tenure.closed.as_ref()?.at)
    }
}
