//! Drains and orderly shutdowns, added to the faults of another plan.

use super::fault_target::NodeSelector;
use super::generate::{Profile, base_plan};
use super::operation::{OperatorAction, PlannedOperation};
use super::plan::FaultPlan;
use super::random_faults::START_MS;
use super::rng::Rng;

/// Consecutive seeds take turns with the faults of these profiles.
const BASES: [Profile; 4] = [Profile::Crashes, Profile::Operator, Profile::Data, Profile::Jobs];

pub(super) fn plan(seed: u64) -> FaultPlan {
    let mut plan = base_plan(seed, BASES[(seed % 4) as usize]);
    plan.settings.upgraded = true;
    let mut rng = Rng::new(seed, 31);
    let mut at_ms = START_MS + rng.below(4000);
    while at_ms < plan.horizon_ms {
        let standby = NodeSelector::Standby(rng.below(4) as usize);
        let node = *rng.pick(&[NodeSelector::Holder, NodeSelector::Leader, standby]);
        let what = match rng.percent(60) {
            true => OperatorAction::Drain { node, length_ms: rng.log_uniform(500, 30_000) },
            false => OperatorAction::ShutDown { node },
        };
        plan.operations.push(PlannedOperation { at_ms, on: None, what });
        at_ms += rng.log_uniform(50, 20_000);
    }
    plan.operations.sort_by_key(|operation| operation.at_ms);
    plan
}
