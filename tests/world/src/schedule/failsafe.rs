//! Fault plans for failsafe mode, in which a primary stays writable on the promises of its peers.
//!
//! Controllers run on separate machines, and the scenarios cut them off from all members or from
//! some.

use quorate_domain::state::SynchronousMode;
use quorate_types::Tags;

use super::fault::{Fault, FaultKind};
use super::fault_target::{Links, NodeSelector, ProcessSelector, Traffic};
use super::operation::OperatorAction;
use super::plan::{ControllerRole, MemberPlan, NodePlan, PlanSettings, Topology};
use super::rng::Rng;
use super::scenarios::{Scenario, ScenarioKind, random_outage};

/// Number of controller-only machines. They come last in the topology.
const CONTROLLERS: usize = 3;

/// Scenarios that exercise failsafe.
pub(super) const SHAPES: &[ScenarioKind] = &[
    ScenarioKind::ControllersGone,
    ScenarioKind::ControllersGone,
    ScenarioKind::HolderCutFromControllers,
    ScenarioKind::HolderCutFromControllers,
    ScenarioKind::PeersDivided,
    ScenarioKind::PeersDivided,
    ScenarioKind::CutOffWithClients,
];

/// Returns two to four members, plus separate controllers.
pub(super) fn topology(rng: &mut Rng) -> Topology {
    let plain = |controller, member: bool| NodePlan {
        controller,
        member: member.then(|| MemberPlan { priority: 0, tags: Tags::default() }),
        clock_ppm: 0,
    };
    let members = *rng.pick(&[2, 3, 3, 3, 4, 4, 4]);
    let mut nodes = vec![plain(ControllerRole::No, true); members];
    nodes.extend(vec![plain(ControllerRole::Voter, false); CONTROLLERS]);
    // A peer that can give promises but cannot become primary.
    if members > 2
        && rng.percent(25)
        && let Some(member) = nodes[members - 1].member.as_mut()
    {
        match rng.percent(60) {
            true => member.tags.nofailover = true,
            false => member.tags.delay_ms = rng.log_uniform(200, 2000),
        }
    }
    Topology::new(nodes)
}

/// Enables failsafe, in most plans with asynchronous replication. Then any running primary
/// acknowledges commits, and any surviving member can be promoted.
pub(super) fn adjust(rng: &mut Rng, settings: &mut PlanSettings) {
    settings.workload.rude = true;
    settings.workload.write_every_ms = settings.workload.write_every_ms.min(100);
    let spec = &mut settings.spec;
    spec.failsafe = true;
    if rng.percent(65) {
        spec.synchronous = SynchronousMode::Async;
        spec.write_quorum_min = 0;
        spec.max_lag_bytes = rng.percent(85).then_some(1 << 24);
    } else {
        // The quorum of promises follows the synchronous configuration, so let that change often.
        spec.shrink_after_ms = spec.shrink_after_ms.min(2000);
    }
    if rng.percent(30) {
        spec.timing.clock_error_ppm = 100_000;
    }
}

/// Starts one member late, so that it is not a peer of the first epoch. In some plans a partition
/// then leaves it with the controllers, while all peers stay with the lease holder.
pub(super) fn late_member_scenario(
    rng: &mut Rng,
    topology: &Topology,
    settings: &mut PlanSettings,
) -> Scenario {
    let members = topology.members();
    let scenario = Scenario::default();
    let Some(last) = members.last().copied().filter(|_| members.len() > 3) else { return scenario };
    if rng.percent(30) {
        return scenario;
    }
    settings.spec.bootstrap_members.retain(|m| *m != Topology::member_name(last));
    let node = NodeSelector::Node(last);
    let late = Fault::at(0, FaultKind::CrashDaemon { node }).lasting(rng.between(3000, 5000));
    let scenario = scenario.fault(late);
    if rng.percent(40) {
        return scenario;
    }
    let left = members.iter().filter(|n| **n != last).map(|n| NodeSelector::Node(*n)).collect();
    let mut right = controllers(topology.nodes.len());
    right.push(node);
    let kind = FaultKind::Split { left, right };
    let (at, length) = (rng.between(8000, 11_000), rng.between(5000, 14_000));
    scenario.fault(Fault::at(at, kind).lasting(length))
}

fn controllers(nodes: usize) -> Vec<NodeSelector> {
    (nodes.saturating_sub(CONTROLLERS)..nodes).map(NodeSelector::Node).collect()
}

/// Adds a fault on a peer or on the lease holder while only failsafe promises keep the primary
/// running.
fn add_concurrent_fault(rng: &mut Rng, s: Scenario, at: u64, length: u64) -> Scenario {
    let when = at + rng.below(length.min(6000));
    let peer = NodeSelector::Standby(rng.index(3));
    let short = rng.log_uniform(50, 3000);
    let fault = match rng.below(8) {
        // The peer forgets its promises.
        0..=2 => Fault::at(at + rng.between(1400, 3200), FaultKind::CrashDaemon { node: peer })
            .lasting(rng.log_uniform(20, 400)),
        3 => {
            let links =
                Links { from: vec![NodeSelector::Holder], to: vec![peer], traffic: Traffic::All };
            Fault::at(when, FaultKind::Cut { links }).lasting(short)
        }
        4 => {
            let node = *rng.pick(&[NodeSelector::Holder, peer]);
            Fault::at(when, FaultKind::Pause { node, processes: ProcessSelector::Daemon })
                .lasting(short)
        }
        5 => Fault::at(when, FaultKind::Suspend { node: *rng.pick(&[NodeSelector::Holder, peer]) })
            .lasting(short),
        6 => Fault::at(when, FaultKind::CrashDaemon { node: NodeSelector::Holder }).lasting(short),
        _ => {
            let node = *rng.pick(&[NodeSelector::Holder, peer]);
            let (kind, down) = random_outage(rng, node);
            Fault::at(when, kind).lasting(down)
        }
    };
    s.fault(fault)
}

/// Generates one of the failsafe scenarios.
pub(super) fn scenario(rng: &mut Rng, shape: ScenarioKind, at: u64, nodes: usize) -> Scenario {
    let mut s = Scenario::default();
    let length = rng.between(3000, 16_000);
    let controllers = controllers(nodes);
    // A newly promoted primary has different peers than its predecessor.
    let mut begin = at;
    if rng.percent(35) {
        s = s.act(
            at,
            None,
            OperatorAction::Switchover { target: NodeSelector::Standby(rng.index(3)) },
        );
        begin += rng.between(1500, 4000);
    }
    match shape {
        ScenarioKind::ControllersGone => {
            let all = rng.percent(60);
            let gone = if all { controllers.len() } else { controllers.len() / 2 + 1 };
            for node in controllers.into_iter().take(gone) {
                let kind = match rng.below(3) {
                    0 => FaultKind::CrashMachine { node, torn: rng.percent(30) },
                    1 => FaultKind::CrashDaemon { node },
                    _ => FaultKind::Isolate { node, clients: false },
                };
                s = s.fault(Fault::at(begin + rng.below(300), kind).lasting(length));
            }
        }
        ScenarioKind::HolderCutFromControllers => {
            // The peers can reach both sides.
            let kind = FaultKind::Split { left: vec![NodeSelector::Holder], right: controllers };
            s = s.fault(Fault::at(begin, kind).lasting(length));
        }
        _ => {
            // Some peers are on the lease holder's side, the others on the controllers' side.
            let standbys = nodes.saturating_sub(CONTROLLERS + 1);
            let with = rng.between(1, standbys.saturating_sub(1).max(1) as u64) as usize;
            let (mut left, mut right) = (vec![NodeSelector::Holder], controllers);
            for n in 0..standbys {
                let side = if n < with { &mut left } else { &mut right };
                side.push(NodeSelector::Standby(n));
            }
            let kind = FaultKind::Split { left, right };
            s = s.fault(Fault::at(begin, kind).lasting(length));
        }
    }
    if rng.percent(70) {
        s = add_concurrent_fault(rng, s, begin, length);
    }
    s
}
