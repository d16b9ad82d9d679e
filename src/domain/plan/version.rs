//! Members whose agents know less than what is in use.
//!
//! Such an agent misreads the agreed state: its standby streams under a name that nobody waits for,
//! and its primary waits for names that nobody has. A controller of that kind refuses its store; a
//! node without one has nothing to refuse. So its member counts for nothing until a newer version is
//! installed there.

use quorate_types::MemberName;

use super::{Finding, Pass};
use crate::command::Change;
use crate::observation::Observations;
use crate::state::{CloseReason, Tenure};

impl Pass<'_> {
    /// Whether the member's agent knows less than what is in use.
    pub(super) fn is_outdated(&self, member: &MemberName) -> bool {
        is_outdated(self.observed, member)
    }

    /// Every member that answers and counts for nothing by this.
    pub(super) fn outdated(&self) -> impl Iterator<Item = Finding> {
        let outdated = self.state.members.keys().filter(|m| self.is_outdated(m));
        outdated.filter_map(|member| {
            let known = self.fresh(member)?.report.about.level;
            Some(Finding::Outdated { member: member.clone(), known, used: self.observed.level })
        })
    }

    /// The epoch of such a holder is closed where somebody else could take over: it may renew its
    /// lease for ever, and no commit gets through.
    pub(super) fn holder_outdated(&self, tenure: &Tenure) -> Option<Change> {
        let answers = self.fresh(&tenure.member).is_some();
        let ends = answers && self.is_outdated(&tenure.member) && self.likely_refusal().is_none();
        let reason = CloseReason::GivenUp;
        ends.then_some(Change::Close { expect_epoch: tenure.epoch, reason, stopped: false })
    }
}

/// Whether the member's agent said last that it knows less than what is in use.
pub(super) fn is_outdated(observed: &Observations, member: &MemberName) -> bool {
    observed.members.get(member).is_some_and(|o| o.report.about.level < observed.level)
}
