//! Postpones a failover for which the only evidence is a missing lease renewal, while there is
//! reason to blame the control plane.

use quorate_types::BootTime;

use super::PlanPass;
use crate::protocol::candidate::{self, GrantProof};
use crate::protocol::overload::POSTPONEMENT_MAX;
use crate::state::feature_level::FeatureLevel;
use crate::state::observation::{MemberCondition, SealedState};
use crate::state::{Tenure, TenureStage};

/// Maximum number of times that the time for a promotion's first renewal doubles.
const DOUBLINGS_MAX: usize = 2;

/// The reason why an unreachable primary is not replaced yet.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum Postponement {
    #[error("the Raft leader was overloaded or stalled")]
    LeaderLate,
    #[error("the Raft leader is new or was overloaded, and not all nodes may have reached it yet")]
    LeaderRecovering,
    #[error("more than a third of the nodes with primaries are unreachable at once")]
    MassOutage,
    #[error("earlier promotions have failed, so this one gets more time")]
    RepeatedPromotion,
}

impl PlanPass<'_> {
    /// Returns why the epoch of a primary that has been unreachable since `since` stays open.
    pub(super) fn reason_to_postpone(
        &self,
        tenure: &Tenure,
        since: BootTime,
    ) -> Option<Postponement> {
        let (silence, suspect) =
            (self.now.since(since), self.state.timing_bound().suspect_timeout());
        // Before `suspect`, only the standbys' probes lead here.
        if silence < suspect || silence >= suspect + POSTPONEMENT_MAX || self.is_gone(tenure) {
            return None;
        }
        let counted = silence.saturating_sub(self.ledger.lateness.after(since));
        if counted < suspect {
            return Some(Postponement::LeaderLate);
        }
        // Older standbys do not probe without early failover, so a lost zone would have to wait.
        if self.observed.level >= FeatureLevel::THIRD {
            if self.ledger.mass_outage {
                return Some(Postponement::MassOutage);
            }
            let busy_until = self.ledger.lateness.last().unwrap_or(self.ledger.elected());
            let period = self.ledger.recovery_period;
            if self.now.since(busy_until) < period && counted < suspect + period {
                return Some(Postponement::LeaderRecovering);
            }
        }
        let is_starting = tenure.stage == TenureStage::Granted
            && self.fresh_report(&tenure.member).is_some()
            && self.ledger.last_acknowledged(self.cluster, tenure.epoch).is_none();
        let doublings = self.observed.failed_promotions.len().min(DOUBLINGS_MAX);
        (is_starting && counted < suspect * (1 << doublings))
            .then_some(Postponement::RepeatedPromotion)
    }

    /// Checks whether the standbys that find the primary's host down suffice for a failover.
    fn is_gone(&self, tenure: &Tenure) -> bool {
        let finds_it_down = |standby: &SealedState| {
            self.fresh_report(&standby.member).is_some_and(|o| {
                matches!(&o.report.condition, MemberCondition::Standby(v) if v.gone == Some(tenure.epoch))
            })
        };
        let standbys = self.predicted_seals(false);
        let (all, down): (usize, Vec<_>) =
            (standbys.len(), standbys.into_iter().filter(finds_it_down).collect());
        // Asynchronous standbys form no read quorum.
        (all > 0 && down.len() == all)
            || candidate::choose(self.state, &down, None, GrantProof::Quorum).is_ok()
    }
}
