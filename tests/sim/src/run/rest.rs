//! Checks that the control plane is at rest after an overload.

use std::time::Duration;

use quorate_domain::ControlState;
use quorate_domain::state::observation::REPORT_TTL;
use quorate_host::clock::Clock as _;
use quorate_world::exec::MachineClock;
use quorate_world::schedule::{FaultKind, FaultPlan, Topology};

use crate::world::{Sim, cluster_name};

/// Time after an overload by which the control plane must be at rest, in milliseconds.
pub(super) const RECOVERY_MS: u64 = 10_000;
/// Time for which the control plane is then observed, in milliseconds.
pub(super) const OBSERVATION_MS: u64 = 2000;

/// Returns the end of the plan's overload, if the horizon leaves time for the check.
pub(super) fn overload_end_ms(plan: &FaultPlan) -> Option<u64> {
    let overload = plan.faults.iter().rfind(|f| matches!(f.what, FaultKind::Overload { .. }))?;
    let end_ms = overload.at_ms + overload.for_ms?;
    (end_ms + RECOVERY_MS + OBSERVATION_MS <= plan.horizon_ms).then_some(end_ms)
}

/// Returns why the control plane is not at rest, given its state at the start of the
/// observation.
pub(super) fn unrest(sim: &Sim, before: &ControlState) -> Option<String> {
    let members = sim.plan().topology.members();
    for node in sim.nodes() {
        // At rest, a call of each agent may happen to be in progress.
        let queued = node.queued_calls();
        if queued > members.len() {
            return Some(format!("{queued} calls are queued on n{}", node.location().node));
        }
    }
    // Flush LSNs are recorded for as long as clients write.
    let state = sim.observer().observed().newest.state.clone();
    if *state != (ControlState { flushed: state.flushed.clone(), ..before.clone() }) {
        return Some("the Raft leader still proposes changes".to_owned());
    }
    let leader = sim.leader().map(|node| &sim.nodes()[node]);
    let Some((leader, controller)) = leader.and_then(|n| Some((n, n.active_controller()?))) else {
        return Some("there is no Raft leader".to_owned());
    };
    let now = MachineClock(leader.location().machine).now();
    let view = controller.memory.clusters(now).remove(&cluster_name());
    members.into_iter().map(Topology::member_name).find_map(|member| {
        let report = view.as_ref().and_then(|view| view.observations.members.get(&member));
        let age = report.map_or(Duration::MAX, |report| now.since(report.at));
        (age > REPORT_TTL).then(|| format!("{member} is not reporting"))
    })
}
