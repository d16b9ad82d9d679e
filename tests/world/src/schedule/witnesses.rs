//! Plans in which a standby does not have the WAL that was acknowledged in its name.
//!
//! Each plan makes one standby the only witness of some commits, takes those commits from it, and
//! crashes the primary. The failover has to wait for the primary. The Raft leader crashes too, so
//! its successor knows only the flush LSNs that were recorded in Raft.

use quorate_domain::state::SynchronousMode;
use quorate_types::Tags;

use super::fault::{Fault, FaultKind};
use super::fault_target::{Links, NodeSelector, Traffic};
use super::plan::{ControllerRole, MemberPlan, NodePlan, PlanSettings, Topology};
use super::random_faults::START_MS;
use super::rng::Rng;

/// Long enough for the longest plan.
pub(super) const HORIZON_MS: u64 = 55_000;

/// Three members and three separate controllers.
pub(super) fn topology() -> Topology {
    let member = Some(MemberPlan { priority: 0, tags: Tags::default() });
    let member = NodePlan { controller: ControllerRole::No, member, clock_ppm: 0 };
    let voter = NodePlan { controller: ControllerRole::Voter, member: None, clock_ppm: 0 };
    Topology::new([vec![voter; 3], vec![member; 3]].concat())
}

/// Commits wait for one of the two standbys, and a lagging standby stays synchronous.
pub(super) fn adjust(settings: &mut PlanSettings) {
    settings.workload.write_every_ms = settings.workload.write_every_ms.min(120);
    let spec = &mut settings.spec;
    spec.synchronous = SynchronousMode::Quorum;
    (spec.write_quorum, spec.write_quorum_min, spec.max_lag_bytes) = (1, 1, None);
    spec.shrink_after_ms = 10_000;
}

/// The faults of one plan. Consecutive seeds take turns with the four kinds of plans.
pub(super) fn faults(seed: u64, rng: &mut Rng) -> Vec<Fault> {
    let first = rng.below(2) as usize;
    let (witness, other) = (NodeSelector::Standby(first), NodeSelector::Standby(first + 1));
    let begin = START_MS + rng.between(4000, 6000);
    let kind = seed % 4;
    // A clone exists either long enough to be detected, or only since the other standby began to
    // lag.
    let is_detected = kind == 2;
    let lags = begin + if is_detected { 16_000 } else { 0 };
    let crash = lags + rng.between(2500, 3500);
    let links =
        Links { from: vec![NodeSelector::Holder], to: vec![other], traffic: Traffic::Replication };
    let down =
        |node, ms| Fault::at(crash, FaultKind::CrashMachine { node, torn: false }).lasting(ms);
    let mut faults = vec![
        Fault::at(lags, FaultKind::Cut { links }).lasting(crash - lags + 500),
        down(NodeSelector::Holder, rng.between(12_000, 20_000)),
    ];
    match kind {
        0 => {
            let records = rng.between(1, 30) as u32;
            faults.push(
                Fault::at(crash, FaultKind::DamageWal { node: witness, records }).lasting(1000),
            );
        }
        1 => {
            faults.push(Fault::at(begin - rng.below(2000), FaultKind::Snapshot { node: witness }));
            faults.push(Fault::at(crash, FaultKind::Revert { node: witness }).lasting(1000));
        }
        _ => {
            let clone = FaultKind::CloneStandby { node: NodeSelector::Holder, of: witness };
            faults.push(Fault::at(begin - 100, clone).lasting(crash - begin + 100));
            faults.push(Fault::at(begin, FaultKind::KillGuard { node: witness }));
        }
    }
    faults.push(down(NodeSelector::Leader, 3000));
    faults
}
