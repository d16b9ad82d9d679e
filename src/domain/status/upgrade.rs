//! Status of a major version upgrade: the write pause, and where each member stands afterward.

use std::time::Duration;

use quorate_types::{MemberName, SystemId};

use crate::plan::describe_progress;
use crate::state::live_status::LiveStatus;
use crate::state::observation::{DataDirState, MemberReport};
use crate::state::upgrade::{PAUSE_LIMIT_MS_DEFAULT, UpgradeStage};
use crate::state::{ClusterState, Operation, OperationKind};
use crate::status::doctor::DoctorInput;
use crate::status::summary::recent_failovers;

/// Time for the promotion, which the limit of the write pause does not cover.
const PROMOTION_GRACE: Duration = Duration::from_secs(10);

/// A write pause that an upgrade or its reversal causes on purpose.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct UpgradePause {
    /// The operation as a noun phrase, such as "the upgrade to PostgreSQL 18".
    pub purpose: String,
    /// The current step, as a clause.
    pub progress: String,
    pub is_revert: bool,
    /// Whether the pause has lasted longer than its limit.
    pub is_overdue: bool,
}

/// Returns the running operation if it is an upgrade past its check, or the reversal of one.
pub fn pausing_operation(state: &ClusterState) -> Option<&Operation> {
    state.operation.as_ref().filter(|op| match &op.kind {
        OperationKind::Upgrade(upgrade) => upgrade.stage != UpgradeStage::Checking,
        OperationKind::RevertUpgrade(_) => true,
        _ => false,
    })
}

/// Returns the current write pause of an upgrade or its reversal.
pub fn upgrade_pause(input: &DoctorInput<'_>) -> Option<UpgradePause> {
    let (state, op) = (input.state, pausing_operation(input.state)?);
    let (purpose, limit_ms) = match &op.kind {
        OperationKind::Upgrade(upgrade) => {
            (format!("the upgrade to PostgreSQL {}", upgrade.request.to), upgrade.pause_limit_ms)
        }
        _ => {
            let from = state.upgrade.as_ref()?.from;
            (format!("the return to PostgreSQL {from}"), PAUSE_LIMIT_MS_DEFAULT)
        }
    };
    let unfinished = recent_failovers(state).into_iter().next().filter(|r| r.active_ms.is_none());
    let elapsed_ms = unfinished.map_or(0, |record| input.wall.0.saturating_sub(record.started.0));
    Some(UpgradePause {
        purpose,
        progress: describe_progress(state, input.observations, op),
        is_revert: matches!(op.kind, OperationKind::RevertUpgrade(_)),
        is_overdue: Duration::from_millis(elapsed_ms.saturating_sub(limit_ms)) > PROMOTION_GRACE,
    })
}

/// Returns the new major version while the cluster's epoch is the first of upgraded data, which
/// never has a primary.
pub fn unpromoted_version(state: &ClusterState) -> Option<u32> {
    let upgrade = state.upgrade_in_effect()?;
    (upgrade.package.epoch() == state.epoch).then_some(upgrade.to)
}

impl MemberReport {
    /// Returns the system identifier of the member's data if an upgrade or its reversal has
    /// replaced that identifier.
    pub fn former_system_id(&self, state: &ClusterState) -> Option<SystemId> {
        match self.data {
            DataDirState::Present { system_id } if state.is_former_system(system_id) => {
                Some(system_id)
            }
            _ => None,
        }
    }

    /// Checks whether the member may report another major version than the cluster's because of an
    /// upgrade: it has former data, or is replacing it.
    pub fn may_trail_upgrade(&self, state: &ClusterState) -> bool {
        let has_data = matches!(self.data, DataDirState::Present { .. });
        self.former_system_id(state).is_some() || (!has_data && !state.former_system_ids.is_empty())
    }

    /// Checks whether the member's catalog of PostgreSQL parameters should replace the leader's,
    /// which is from major version `stored`.
    pub fn has_better_catalog(&self, state: &ClusterState, stored: Option<u32>) -> bool {
        // The version is 0 while PostgreSQL is not running.
        let major = self.settings.major;
        match stored {
            _ if major == 0 || self.may_trail_upgrade(state) => false,
            None => true,
            // With mixed versions the older one's is used, because it has fewer parameters.
            Some(stored) if state.former_system_ids.is_empty() => major < stored,
            Some(stored) => major != stored,
        }
    }
}

/// Returns the time from the decision to stop the old primary until the last upgrade's first write.
/// `None` until then, and once the history no longer has the events.
pub fn measured_pause(state: &ClusterState) -> Option<Duration> {
    let closed = state.upgrade.as_ref()?.package.checkpoint.epoch;
    let record = recent_failovers(state).into_iter().find(|record| record.closed == closed)?;
    Some(Duration::from_millis(record.before_ms?.saturating_add(record.active_ms?)))
}

impl<'a> LiveStatus<'a> {
    /// Returns the members that last reported data from before an upgrade or its reversal. They
    /// have yet to be linked or re-cloned. A member that is kept back is not late.
    pub fn late_members(&self) -> Vec<&'a MemberName> {
        self.members_where(|name, report| {
            !self.state.is_kept_back(name) && report.former_system_id(self.state).is_some()
        })
    }

    /// Returns the members that last reported intact data from before the upgrade in effect.
    pub fn old_data_members(&self) -> Vec<&'a MemberName> {
        self.members_where(|_, report| {
            self.state.upgrade_in_effect().is_some()
                && report.old_data.is_some_and(|old| old.is_way_back(self.state))
        })
    }

    /// Returns the members that are not known to have data from before the upgrade in effect, and
    /// would be re-cloned if it were reverted.
    pub fn recloned_by_revert(&self) -> Vec<&'a MemberName> {
        let kept = [self.old_data_members(), self.late_members()].concat();
        self.state.members.keys().filter(|name| !kept.contains(name)).collect()
    }

    fn members_where(
        &self,
        test: impl Fn(&MemberName, &MemberReport) -> bool,
    ) -> Vec<&'a MemberName> {
        let observed = &self.observations.members;
        let passes =
            |name: &&MemberName| observed.get(*name).is_some_and(|o| test(name, &o.report));
        self.state.members.keys().filter(passes).collect()
    }
}
