//! Compares the data on the machines with the upgrades and reversals in the cluster's history.

use quorate_domain::state::event::{Event, EventKind};
use quorate_domain::state::upgrade::UpgradeEvent;
use quorate_domain::state::{ClusterState, OperationKind};
use quorate_types::{Epoch, SystemId};
use quorate_world::check::{Micros, RunChecker};
use quorate_world::schedule::Topology;

use crate::database::SimMachines;
use crate::world::Sim;

/// Follows which data is the cluster's, from the events alone.
#[derive(Debug, Default)]
pub(super) struct UpgradeMonitor {
    /// System identifier of the data that may run.
    current: Option<SystemId>,
    /// The first epoch of the last upgrade's new data.
    upgraded_in: Epoch,
    pub upgrades: u64,
    pub reverts: u64,
}

impl UpgradeMonitor {
    /// Processes the next event. `state` is the first state in which it was seen.
    pub fn observe(
        &mut self,
        at: Micros,
        event: &Event,
        state: &ClusterState,
        machines: &SimMachines,
        checker: &mut RunChecker,
    ) {
        match &event.kind {
            EventKind::BootstrapFinished { system_id, .. } => self.current = Some(*system_id),
            EventKind::Source { .. } => self.current = self.current.or(state.system_id),
            EventKind::Upgrade(UpgradeEvent::Committed { system_id, .. }) => {
                (self.current, self.upgraded_in) = (Some(*system_id), event.epoch);
                self.upgrades += 1;
            }
            EventKind::Upgrade(UpgradeEvent::Reverted { system_id, .. }) => {
                self.current = Some(*system_id);
                self.reverts += 1;
                checker.discard_epochs(self.upgraded_in.0..=event.epoch.0);
            }
            EventKind::Granted { member, .. } => {
                let tenure = state.tenure.as_ref().filter(|tenure| tenure.epoch == event.epoch);
                let Some((tenure, node)) = tenure.zip(Topology::node_of(member)) else { return };
                let found = machines.machine(node).and_then(|m| m.system_id_under(&tenure.guard));
                if found != self.current {
                    let (epoch, current) = (event.epoch, self.current);
                    let text = format!("epoch {epoch} is granted to {found:?}, not {current:?}");
                    checker.wrong_version(at, node, text);
                }
            }
            _ => {}
        }
    }

    /// Checks that all members of a recovered cluster have its data.
    pub fn check_members(&self, at: Micros, sim: &Sim) {
        for node in sim.plan().topology.members() {
            let found = sim.databases().machine(node).and_then(|machine| machine.system_id());
            if found != self.current {
                let text = format!("m{node} ends with {found:?}, not {:?}", self.current);
                sim.observer().observed().checker.wrong_version(at, node, text);
            }
        }
    }
}

/// Checks whether an upgrade or its reversal has steps left.
pub(super) fn is_upgrading(state: &ClusterState) -> bool {
    let kind = state.operation.as_ref().map(|operation| &operation.kind);
    matches!(kind, Some(OperationKind::Upgrade(_) | OperationKind::RevertUpgrade(_)))
        || state.upgrade_in_effect().is_some_and(|upgrade| upgrade.finalized.is_none())
}
