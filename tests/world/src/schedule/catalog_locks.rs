//! Catalog locks, often with the loss of their primary, added to the faults of another plan.

use super::fault::{Fault, FaultKind};
use super::fault_target::NodeSelector;
use super::generate::{Profile, base_plan};
use super::plan::FaultPlan;
use super::random_faults::START_MS;
use super::rng::Rng;

/// Consecutive seeds take turns with the faults of these profiles.
const BASES: [Profile; 3] = [Profile::Crashes, Profile::Data, Profile::Operator];

pub(super) fn plan(seed: u64) -> FaultPlan {
    let mut plan = base_plan(seed, BASES[(seed % 3) as usize]);
    let mut rng = Rng::new(seed, 52);
    let node = NodeSelector::Holder;
    let mut at_ms = START_MS + rng.below(2000);
    while at_ms < plan.horizon_ms {
        let held_ms = rng.between(500, 8000);
        plan.faults.push(Fault::at(at_ms, FaultKind::LockCatalog { node }).lasting(held_ms));
        for standby in 0..2 {
            // The new agent cannot log in.
            if rng.percent(40) {
                let restart = FaultKind::CrashDaemon { node: NodeSelector::Standby(standby) };
                plan.faults.push(Fault::at(at_ms + rng.below(held_ms), restart).lasting(200));
            }
        }
        if rng.percent(75) {
            let loss = match rng.below(3) {
                0 => FaultKind::KillGuard { node },
                1 => FaultKind::Isolate { node, clients: false },
                _ => FaultKind::CrashMachine { node, torn: false },
            };
            let mut loss = Fault::at(at_ms + rng.below(held_ms), loss);
            loss.for_ms = loss.what.lasts().then(|| rng.between(1000, 30_000));
            plan.faults.push(loss);
        }
        at_ms += held_ms + rng.log_uniform(4000, 32_000);
    }
    let horizon_ms = plan.horizon_ms;
    plan.faults.retain(|fault| fault.at_ms < horizon_ms);
    plan.faults.sort_by_key(|fault| fault.at_ms);
    plan
}
