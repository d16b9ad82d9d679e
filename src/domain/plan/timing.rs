//! Ends a change of the lease timing. See [`crate::protocol::timing_change`].

use super::PlanPass;
use crate::state::command::Change;

impl PlanPass<'_> {
    /// Ends a timing change once the primary has confirmed it and the old leases have expired.
    pub(super) fn finish_timing_change(&self) -> Option<Change> {
        let revision = self.state.timing_change?.revision;
        let remaining = self.observed.timing_change_remaining(self.state, self.now)?;
        remaining.is_zero().then_some(Change::FinishTimingChange { revision })
    }
}
