//! Fault plans for failsafe mode, in which a primary stays writable on the promises of its peers.
//!
//! Controllers run on separate machines, and the scenarios cut them off from all members or from
//! some.

use quorate_domain::state::SynchronousMode;
use quorate_types::Tags;

use super::fault::{Fault, Kind};
use super::operation::Act;
use super::plan::{Controller, MemberPlan, NodePlan, Settings, Topology};
use super::rng::Rng;
use super::scenes::{Scene, Shape, loss_of};
use super::who::{Links, Processes, Traffic, Who};

/// Number of controller-only machines. They come last in the topology.
const CONTROLLERS: usize = 3;

/// Scenarios that exercise failsafe.
pub(super) const SHAPES: &[Shape] = &[
    Shape::ControllersGone,
    Shape::ControllersGone,
    Shape::HolderAside,
    Shape::HolderAside,
    Shape::PeersDivided,
    Shape::PeersDivided,
    Shape::CutOffWithClients,
];

/// Returns two to four members, plus separate controllers.
pub(super) fn topology(rng: &mut Rng) -> Topology {
    let plain = |controller, member: bool| NodePlan {
        controller,
        member: member.then(|| MemberPlan { priority: 0, tags: Tags::default() }),
        clock_ppm: 0,
    };
    let members = *rng.pick(&[2, 3, 3, 3, 4, 4, 4]);
    let mut nodes = vec![plain(Controller::No, true); members];
    nodes.extend(vec![plain(Controller::Voter, false); CONTROLLERS]);
    // A peer that can give promises but cannot become primary.
    if members > 2
        && rng.percent(25)
        && let Some(member) = nodes[members - 1].member.as_mut()
    {
        match rng.percent(60) {
            true => member.tags.nofailover = true,
            false => member.tags.delay_ms = rng.scale(200, 2000),
        }
    }
    Topology { nodes }
}

/// Enables failsafe, in most plans with asynchronous replication. Then any running primary
/// acknowledges commits, and any surviving member can be promoted.
pub(super) fn adjust(rng: &mut Rng, settings: &mut Settings) {
    settings.workload.rude = true;
    settings.workload.write_every_ms = settings.workload.write_every_ms.min(100);
    let spec = &mut settings.spec;
    spec.failsafe = true;
    if rng.percent(65) {
        spec.synchronous = SynchronousMode::Async;
        spec.write_quorum_min = 0;
        spec.max_lag_bytes = rng.percent(85).then_some(1 << 24);
    }
    if rng.percent(30) {
        spec.timing.clock_error_ppm = 100_000;
    }
}

/// Starts one member late, so that it is not a peer of the first epoch. In some plans a partition
/// then leaves it with the controllers, while all peers stay with the lease holder.
pub(super) fn latecomer(rng: &mut Rng, topology: &Topology, settings: &mut Settings) -> Scene {
    let members = topology.members();
    let scene = Scene::default();
    let Some(last) = members.last().copied().filter(|_| members.len() > 3) else { return scene };
    if rng.percent(30) {
        return scene;
    }
    settings.spec.bootstrap_members.retain(|m| *m != Topology::member_name(last));
    let node = Who::Node(last);
    let late = Fault::at(0, Kind::CrashDaemon { node }).lasting(rng.between(3000, 5000));
    let scene = scene.fault(late);
    if rng.percent(40) {
        return scene;
    }
    let left = members.iter().filter(|n| **n != last).map(|n| Who::Node(*n)).collect();
    let mut right = controllers(topology.nodes.len());
    right.push(node);
    let kind = Kind::Split { left, right };
    let (at, length) = (rng.between(8000, 11_000), rng.between(5000, 14_000));
    scene.fault(Fault::at(at, kind).lasting(length))
}

fn controllers(nodes: usize) -> Vec<Who> {
    (nodes.saturating_sub(CONTROLLERS)..nodes).map(Who::Node).collect()
}

/// Adds a fault on a peer or on the lease holder while only failsafe promises keep the primary
/// running.
fn meanwhile(rng: &mut Rng, s: Scene, at: u64, length: u64) -> Scene {
    let when = at + rng.below(length.min(6000));
    let peer = Who::Standby(rng.index(3));
    let short = rng.scale(50, 3000);
    let fault = match rng.below(8) {
        // The peer forgets its promises.
        0..=2 => Fault::at(at + rng.between(1400, 3200), Kind::CrashDaemon { node: peer })
            .lasting(rng.scale(20, 400)),
        3 => {
            let links = Links { from: vec![Who::Holder], to: vec![peer], traffic: Traffic::All };
            Fault::at(when, Kind::Cut { links }).lasting(short)
        }
        4 => {
            let node = *rng.pick(&[Who::Holder, peer]);
            Fault::at(when, Kind::Pause { node, processes: Processes::Daemon }).lasting(short)
        }
        5 => {
            Fault::at(when, Kind::Suspend { node: *rng.pick(&[Who::Holder, peer]) }).lasting(short)
        }
        6 => Fault::at(when, Kind::CrashDaemon { node: Who::Holder }).lasting(short),
        _ => {
            let node = *rng.pick(&[Who::Holder, peer]);
            let (kind, down) = loss_of(rng, node);
            Fault::at(when, kind).lasting(down)
        }
    };
    s.fault(fault)
}

/// Generates one of the failsafe scenarios.
pub(super) fn scene(rng: &mut Rng, shape: Shape, at: u64, nodes: usize) -> Scene {
    let mut s = Scene::default();
    let length = rng.between(3000, 16_000);
    let controllers = controllers(nodes);
    // A newly promoted primary has different peers than its predecessor.
    let mut begin = at;
    if rng.percent(35) {
        s = s.act(at, None, Act::Switchover { target: Who::Standby(rng.index(3)) });
        begin += rng.between(1500, 4000);
    }
    match shape {
        Shape::ControllersGone => {
            let all = rng.percent(60);
            let gone = if all { controllers.len() } else { controllers.len() / 2 + 1 };
            for node in controllers.into_iter().take(gone) {
                let kind = match rng.below(3) {
                    0 => Kind::CrashMachine { node, torn: rng.percent(30) },
                    1 => Kind::CrashDaemon { node },
                    _ => Kind::Isolate { node, clients: false },
                };
                s = s.fault(Fault::at(begin + rng.below(300), kind).lasting(length));
            }
        }
        Shape::HolderAside => {
            // The peers can reach both sides.
            let kind = Kind::Split { left: vec![Who::Holder], right: controllers };
            s = s.fault(Fault::at(begin, kind).lasting(length));
        }
        _ => {
            // Some peers are on the lease holder's side, the others on the controllers' side.
            let standbys = nodes.saturating_sub(CONTROLLERS + 1);
            let with = rng.between(1, standbys.saturating_sub(1).max(1) as u64) as usize;
            let (mut left, mut right) = (vec![Who::Holder], controllers);
            for n in 0..standbys {
                let side = if n < with { &mut left } else { &mut right };
                side.push(Who::Standby(n));
            }
            let kind = Kind::Split { left, right };
            s = s.fault(Fault::at(begin, kind).lasting(length));
        }
    }
    if rng.percent(70) {
        s = meanwhile(rng, s, begin, length);
    }
    s
}
