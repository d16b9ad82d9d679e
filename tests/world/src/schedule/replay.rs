//! Replay lag and dropped large packets, added to the faults of another plan.

use super::fault::{Fault, FaultKind};
use super::fault_target::{Links, NodeSelector, Traffic};
use super::generate::{Profile, base_plan};
use super::plan::FaultPlan;
use super::random_faults::START_MS;
use super::rng::Rng;

/// Consecutive seeds take turns with the faults of these profiles.
const BASES: [Profile; 5] =
    [Profile::Crashes, Profile::Data, Profile::Operator, Profile::Settings, Profile::Maintenance];

pub(super) fn plan(seed: u64) -> FaultPlan {
    let mut plan = base_plan(seed, BASES[(seed % 5) as usize]);
    let mut rng = Rng::new(seed, 51);
    let holder = NodeSelector::Holder;
    let mut at_ms = START_MS + rng.below(2000);
    while at_ms + 1 < plan.horizon_ms {
        let node = NodeSelector::Standby(rng.index(4));
        let load = FaultKind::BulkLoad { node: holder, mib: rng.log_uniform(1, 24) };
        let (fault, write) = match rng.below(8) {
            0 => {
                let traffic = *rng.pick(&[Traffic::All, Traffic::Replication]);
                let links = Links { from: vec![holder], to: Vec::new(), traffic };
                (FaultKind::DropLargePackets { links, mtu: *rng.pick(&[700, 1400]) }, load)
            }
            1..=3 => (FaultKind::LongQuery { node }, FaultKind::LockTable { node: holder }),
            _ => (FaultKind::SlowReplay { node, kib_per_s: rng.log_uniform(200, 8000) }, load),
        };
        plan.faults.push(Fault::at(at_ms, fault).lasting(rng.between(3000, 35_000)));
        plan.faults.push(Fault::at(at_ms + 1, write));
        at_ms += rng.log_uniform(1000, 20_000);
    }
    plan.faults.sort_by_key(|fault| fault.at_ms);
    plan
}
