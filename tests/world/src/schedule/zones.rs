//! Fault plans for five members in three zones.

use quorate_domain::state::SynchronousMode;
use quorate_types::{Tags, ZoneName};

use super::fault::{Fault, FaultKind};
use super::fault_target::NodeSelector;
use super::generate::{Profile, base_plan};
use super::operation::OperatorAction;
use super::plan::{FailoverBounds, FaultPlan};
use super::random_faults::START_MS;
use super::rng::Rng;

/// Returns the plan of a seed. Consecutive seeds take turns: the primary's zone is lost twice;
/// zones are lost among other faults; and the same with one member that has no zone.
pub(super) fn plan(seed: u64) -> FaultPlan {
    let mut rng = Rng::new(seed, 4);
    let mut plan = base_plan(seed, Profile::Five);
    let mut zones = match seed % 3 {
        2 => ["a", "a", "b", "c", ""],
        _ => ["a", "a", "b", "b", "c"],
    };
    zones.rotate_left(rng.index(5));
    plan.topology.zones = zones.map(|zone| ZoneName::new(zone).ok()).to_vec();
    adjust(&mut rng, &mut plan);
    match seed % 3 {
        0 => lose_primary_zone_twice(&mut rng, &mut plan),
        _ => lose_zones_at_random(&mut rng, &mut plan),
    }
    plan.faults.sort_by_key(|fault| fault.at_ms);
    plan
}

/// Removes whatever would lift the zone rule or destroy the copy outside the primary's zone.
fn adjust(rng: &mut Rng, plan: &mut FaultPlan) {
    for member in plan.topology.nodes.iter_mut().filter_map(|node| node.member.as_mut()) {
        member.tags = Tags::default();
    }
    plan.operations.retain(|operation| !matches!(operation.what, OperatorAction::Retag { .. }));
    plan.faults.retain(|fault| !matches!(fault.what, FaultKind::WipeDisk { .. }));
    let settings = &mut plan.settings;
    settings.upgraded = true;
    settings.workload.write_every_ms = settings.workload.write_every_ms.min(100);
    let spec = &mut settings.spec;
    spec.synchronous =
        if rng.percent(15) { SynchronousMode::Priority } else { SynchronousMode::Quorum };
    (spec.write_quorum_min, spec.max_lag_bytes) = (1, None);
    spec.preferred_zone = ZoneName::new(*rng.pick(&["a", "b", "c", "", ""])).ok();
}

fn lose_primary_zone_twice(rng: &mut Rng, plan: &mut FaultPlan) {
    let mut lose = |at_ms: u64| {
        let loss = FaultKind::LoseZone { node: NodeSelector::Holder, power: rng.percent(50) };
        Fault::at(at_ms + rng.below(1000), loss).lasting(12_000)
    };
    plan.faults = vec![lose(15_000), lose(40_000)];
    plan.operations.clear();
    // Both failovers must complete while the zone is still lost.
    plan.horizon_ms = 52_000;
    plan.settings.failovers = Some(FailoverBounds { min: 2, max: u64::MAX });
}

fn lose_zones_at_random(rng: &mut Rng, plan: &mut FaultPlan) {
    for _ in 0..rng.between(1, 3) {
        let standby = NodeSelector::Standby(rng.index(4));
        let node = *rng.pick(&[NodeSelector::Holder, NodeSelector::Leader, standby]);
        let loss = FaultKind::LoseZone { node, power: rng.percent(50) };
        let at_ms = rng.between(START_MS, plan.horizon_ms - 1);
        plan.faults.push(Fault::at(at_ms, loss).lasting(rng.log_uniform(1000, 20_000)));
    }
}
