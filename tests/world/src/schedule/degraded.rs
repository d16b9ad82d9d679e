//! Plans with faults that leave most of the cluster working: slow replies, one broken link, blocked
//! replication, short outages and reverted controllers.
//!
//! Healing after the faults end proves little here, so each plan states how many failovers must
//! have happened by its horizon.

use super::fault::{Fault, FaultKind};
use super::fault_target::{Links, NodeSelector, Traffic};
use super::operation::{OperatorAction, PlannedOperation};
use super::plan::{FailoverBounds, PlanSettings, Topology};
use super::rng::Rng;
use super::scenarios::between;
use super::witnesses;

pub(super) const HORIZON_MS: u64 = 50_000;

/// Start of the faults. Raft leadership has left the primary's node by then.
const BEGIN_MS: u64 = 14_000;

/// The kinds of plans take turns, so that six consecutive seeds cover all of them.
const KINDS: u64 = 6;

/// Returns three nodes with all roles, or separate controllers for plans that target them.
pub(super) fn topology(seed: u64) -> Topology {
    if seed % KINDS >= 4 { witnesses::topology() } else { Topology::uniform(3) }
}

/// Generates the faults and operations of a seed, and adjusts the settings to them.
pub(super) fn generate_faults(
    seed: u64,
    rng: &mut Rng,
    settings: &mut PlanSettings,
) -> (Vec<Fault>, Vec<PlannedOperation>) {
    witnesses::adjust(settings);
    settings.upgraded = true;
    let at = BEGIN_MS + rng.below(2000);
    let cut = |at, links| Fault::at(at, FaultKind::Cut { links });
    let crash = |at, node| Fault::at(at, FaultKind::CrashMachine { node, torn: false });
    let mut operations = Vec::new();
    let (faults, min, max) = match seed % KINDS {
        0 => {
            let traffic = if rng.percent(50) { Traffic::Session } else { Traffic::All };
            let links = Links { traffic, ..Links::default() };
            let delay = FaultKind::Delay { links, add_ms: rng.between(210, 240), jitter_ms: 10 };
            (vec![Fault::at(at, delay).lasting(15_000)], 0, 0)
        }
        1 => {
            let links = between(NodeSelector::Holder, NodeSelector::Leader, Traffic::All);
            let directions = if rng.percent(50) { 2 } else { 1 };
            let links = links.into_iter().cycle().skip(rng.index(2)).take(directions);
            (links.map(|links| cut(at, links).lasting(15_000)).collect(), 0, 0)
        }
        2 => {
            let links = Links {
                from: vec![NodeSelector::Holder],
                to: Vec::new(),
                traffic: Traffic::Replication,
            };
            (vec![cut(at, links)], 1, 1)
        }
        3 => {
            settings.spec.early_takeover = true;
            let outage = FaultKind::Isolate { node: NodeSelector::Holder, clients: false };
            let outages = [at, at + 12_000, at + 24_000];
            (outages.map(|at| Fault::at(at, outage.clone()).lasting(1100)).to_vec(), 0, 1)
        }
        kind => {
            // A switchover creates the Raft entries that the reverted controller loses.
            let (leader, reverted, third) =
                (NodeSelector::Node(0), NodeSelector::Node(1), NodeSelector::Node(2));
            let acts = [
                (at - 4000, OperatorAction::TransferLeadership { to: leader }),
                (at + 1000, OperatorAction::Switchover { target: NodeSelector::Standby(0) }),
            ];
            operations.extend(acts.map(|(at_ms, what)| PlannedOperation { at_ms, on: None, what }));
            let revert = Fault::at(at + 6000, FaultKind::RevertStore { node: reverted });
            let mut faults = vec![
                Fault::at(at, FaultKind::SnapshotStore { node: reverted }),
                revert.lasting(rng.between(500, 2000)),
            ];
            if kind == 4 {
                // The next failover needs the reverted controller's vote.
                faults
                    .extend([crash(at + 12_000, third), crash(at + 15_000, NodeSelector::Holder)]);
                (faults, 2, u64::MAX)
            } else {
                // The third controller also lacks these entries, and keeps requesting votes.
                let links = between(leader, third, Traffic::Raft);
                faults.extend(links.map(|links| cut(at, links).lasting(15_000)));
                (faults, 0, u64::MAX)
            }
        }
    };
    settings.failovers = Some(FailoverBounds { min, max });
    (faults, operations)
}
