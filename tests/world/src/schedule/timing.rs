//! Fault plans in which an operator changes the lease timing.

use quorate_domain::protocol::lease::LeaseTiming;

use super::fault::{Fault, FaultKind};
use super::fault_target::NodeSelector;
use super::generate::{Profile, base_plan};
use super::operation::{OperatorAction, PlannedOperation, SpecChange};
use super::plan::FaultPlan;
use super::random_faults::START_MS;
use super::rng::Rng;

/// Returns a plan of another profile with timing changes added. For even seeds, the faults are
/// replaced by the loss of the primary during a change.
pub(super) fn plan(seed: u64) -> FaultPlan {
    let mut rng = Rng::new(seed, 3);
    let base = *rng.pick(&[Profile::Rude, Profile::Rude, Profile::Failsafe, Profile::Early]);
    let mut plan = base_plan(seed, base);
    plan.settings.upgraded = true;
    match seed % 2 {
        0 => lose_primary_during_change(&mut rng, &mut plan),
        _ => change_repeatedly(&mut rng, &mut plan),
    }
    plan.operations.sort_by_key(|operation| operation.at_ms);
    plan
}

/// Returns a valid timing with this lease. The clock error stays, because the plan's clocks use it.
fn random_timing(rng: &mut Rng, plan: &FaultPlan, ttl_ms: u64) -> LeaseTiming {
    let (fence_margin_ms, kill_margin_ms) = *rng.pick(&[(300, 200), (150, 100), (250, 50)]);
    LeaseTiming {
        renew_ms: *rng.pick(&[250, 500, 500]),
        ttl_ms,
        fence_margin_ms,
        kill_margin_ms,
        suspect_ms: *rng.pick(&[2200, 2200, ttl_ms - 800]),
        ..plan.settings.spec.timing
    }
}

fn change(rng: &mut Rng, plan: &mut FaultPlan, at_ms: u64, ttl_ms: u64) {
    let what = OperatorAction::Set(SpecChange::Timing(random_timing(rng, plan, ttl_ms)));
    plan.operations.push(PlannedOperation { at_ms, on: None, what });
}

fn change_repeatedly(rng: &mut Rng, plan: &mut FaultPlan) {
    let mut at_ms = START_MS;
    while at_ms < plan.horizon_ms {
        let ttl_ms = *rng.pick(&[3000, 3000, 5000, 9000]);
        change(rng, plan, at_ms, ttl_ms);
        at_ms += rng.log_uniform(300, 15_000);
    }
}

/// Shortens a long lease, sometimes twice, and then cuts the primary off from all but its clients.
fn lose_primary_during_change(rng: &mut Rng, plan: &mut FaultPlan) {
    plan.operations.clear();
    let mut at_ms = START_MS + 4000;
    change(rng, plan, at_ms, 10_000);
    at_ms += 3000;
    change(rng, plan, at_ms, 3000);
    if rng.percent(40) {
        let second_ms = at_ms + rng.between(100, 1000);
        change(rng, plan, second_ms, 3500);
    }
    let cut_ms = at_ms + rng.log_uniform(20, 12_000);
    let cut = FaultKind::Isolate { node: NodeSelector::Holder, clients: false };
    plan.faults = vec![Fault::at(cut_ms, cut).lasting(13_000)];
    if rng.percent(30) {
        // The restarted daemon finds a guard that was armed under the old timing.
        let crash = FaultKind::CrashDaemon { node: NodeSelector::Holder };
        plan.faults.push(Fault::at(at_ms + rng.below(500), crash).lasting(200));
    }
    plan.faults.sort_by_key(|fault| fault.at_ms);
    plan.horizon_ms = cut_ms + 14_000;
}
