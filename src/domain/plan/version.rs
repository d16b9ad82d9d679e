//! Excludes members whose agents do not support the feature level in use.
//!
//! Such an agent misreads the replicated state: its standby streams under a name that no primary
//! waits for, and its primary waits for names that no standby uses. An outdated controller refuses
//! to open its store, but a node without a store has no such check. Its member therefore counts in
//! no quorum until it is upgraded.

use quorate_types::MemberName;

use super::{Finding, PlanPass};
use crate::state::command::Change;
use crate::state::observation::Observations;
use crate::state::{CloseReason, Tenure};

impl PlanPass<'_> {
    /// Checks whether the member's agent is too old for the features that the control plane uses.
    pub(super) fn is_outdated(&self, member: &MemberName) -> bool {
        is_outdated(self.observed, member)
    }

    /// Returns a planner finding for each reporting member whose agent is too old for the features
    /// in use.
    pub(super) fn outdated_findings(&self) -> impl Iterator<Item = Finding> {
        let outdated = self.state.members.keys().filter(|m| self.is_outdated(m));
        outdated.filter_map(|member| {
            let supported = self.fresh_report(member)?.report.about.level;
            Some(Finding::Outdated {
                member: member.clone(),
                known: supported,
                used: self.observed.level,
            })
        })
    }

    /// Deposes a primary whose agent is too old for the features in use, if another member could be
    /// promoted. It could otherwise renew its lease forever while no commit completes.
    pub(super) fn close_if_outdated(&self, tenure: &Tenure) -> Option<Change> {
        let is_reporting = self.fresh_report(&tenure.member).is_some();
        let should_close =
            is_reporting && self.is_outdated(&tenure.member) && self.predicted_refusal().is_none();
        let reason = CloseReason::GivenUp;
        should_close.then_some(Change::Close { expect_epoch: tenure.epoch, reason, stopped: false })
    }
}

/// Checks whether the member's last report shows that its agent is too old for the features that
/// the control plane uses.
pub(super) fn is_outdated(observed: &Observations, member: &MemberName) -> bool {
    observed.members.get(member).is_some_and(|o| o.report.about.level < observed.level)
}
