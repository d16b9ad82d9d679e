//! Plans in which the Raft leader receives three times the calls that it can serve.

use quorate_domain::state::ClusterSpec;

use super::fault::{Fault, FaultKind};
use super::fault_target::{NodeSelector, ProcessSelector};
use super::generate::{Profile, base_plan};
use super::plan::{CallCosts, FailoverBounds, FaultPlan, Topology};
use super::rng::Rng;
use super::witnesses;

/// Start of the overload. Raft leadership has left the primary's node by then.
const BEGIN_MS: u64 = 16_000;
const LENGTH_MS: u64 = 60_000;
/// Time from the end of the overload to the horizon. It includes the check for rest.
const AFTERMATH_MS: u64 = 13_000;

/// Calls cost more than on real hardware, so that fewer of them saturate the leader.
const COSTS: CallCosts = CallCosts { receive_us: 100, serve_us: 1900, renew_us: 100 };

/// Returns the plan of a seed. Four consecutive seeds cover all kinds of plans. Every other group
/// of eight seeds has the pacing of 10,000 clusters.
pub(super) fn plan(seed: u64) -> FaultPlan {
    let mut rng = Rng::new(seed, 41);
    let mut plan = base_plan(seed, Profile::Calm);
    plan.operations.clear();
    plan.horizon_ms = BEGIN_MS + LENGTH_MS + AFTERMATH_MS;
    plan.topology = witnesses::topology();
    match seed % 4 {
        // A single controller remains the leader however long it stalls.
        1 => drop(plan.topology.nodes.drain(..2)),
        // Only short stalls: a long one of the primary's own daemon would end its lease.
        0 => plan.topology = Topology::uniform(3),
        _ => {}
    }
    let settings = &mut plan.settings;
    let members = plan.topology.members().into_iter().map(Topology::member_name);
    settings.spec = ClusterSpec::new(members.collect());
    settings.upgraded = true;
    settings.paced_clusters = (seed / 8 % 2 == 1).then_some(10_000);
    settings.call_costs = Some(COSTS);
    settings.workload.write_every_ms = settings.workload.write_every_ms.max(200);

    let mut failovers = 0;
    plan.faults =
        vec![Fault::at(BEGIN_MS, FaultKind::Overload { percent: 300 }).lasting(LENGTH_MS)];
    match seed % 4 {
        // Too short for an election.
        0 => plan.faults.extend(leader_stalls(&mut rng, 100, 400)),
        // Long enough to suspect the primary, but shorter than its lease.
        1 => {
            settings.spec.timing.suspect_ms = 1200;
            plan.faults.extend(leader_stalls(&mut rng, 1200, 1400));
        }
        2 => {
            let crash = FaultKind::CrashMachine { node: NodeSelector::Holder, torn: false };
            let at_ms = BEGIN_MS + rng.between(35_000, 45_000);
            // The machine returns when the overload ends, so only a failover restores writes.
            plan.faults.push(Fault::at(at_ms, crash).lasting(BEGIN_MS + LENGTH_MS - at_ms));
            failovers = 1;
        }
        // Another controller is elected, and gets the load at once.
        _ => plan.faults.extend(leader_stalls(&mut rng, 2000, 4000)),
    }
    settings.failovers = Some(FailoverBounds { min: failovers, max: failovers });
    plan
}

/// Returns four pauses of the Raft leader's daemon during the overload.
fn leader_stalls(rng: &mut Rng, min_ms: u64, max_ms: u64) -> Vec<Fault> {
    let pause = FaultKind::Pause { node: NodeSelector::Leader, processes: ProcessSelector::Daemon };
    let stall = |n: u64| {
        let at_ms = BEGIN_MS + 5000 + n * 14_000 + rng.below(4000);
        Fault::at(at_ms, pause.clone()).lasting(rng.between(min_ms, max_ms))
    };
    (0..4).map(stall).collect()
}
