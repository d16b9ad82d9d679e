//! Status of a major version upgrade: the write pause, and where each member stands afterward.

use std::time::Duration;

use quorate_types::MemberName;

use crate::state::live_status::LiveStatus;
use crate::state::observation::{DataDirState, MemberReport};
use crate::state::upgrade::UpgradeStage;
use crate::state::{ClusterState, Operation, OperationKind};
use crate::status::summary::recent_failovers;

/// Returns the running operation if it is an upgrade past its check, or the reversal of one.
pub fn pausing_operation(state: &ClusterState) -> Option<&Operation> {
    state.operation.as_ref().filter(|op| match &op.kind {
        OperationKind::Upgrade(upgrade) => upgrade.stage != UpgradeStage::Checking,
        OperationKind::RevertUpgrade(_) => true,
        _ => false,
    })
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
            !self.state.is_kept_back(name)
                && matches!(report.data, DataDirState::Present { system_id }
                    if self.state.is_former_system(system_id))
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
