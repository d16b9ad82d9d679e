//! Random generation of a plan's faults and operations, by fault family.
//!
//! Each seed enables a random subset of the families, with a random intensity (Groce and others,
//! "Swarm testing", 2012). A run with every fault at once rarely gets far enough to reach deep
//! states.

use quorate_types::Tags;

use super::fault::{Fault, FaultKind};
use super::fault_target::{
    DiskSelector, Links, NodeIndex, NodeSelector, ProcessSelector, Traffic, WipeScope,
};
use super::operation::{OperatorAction, PlannedOperation, Trigger, TriggerEvent};
use super::plan::{ClockClass, ControllerRole, DiskClass, PlanSettings, Topology};
use super::rng::Rng;
use super::scenarios::{ScenarioKind, scenario};
use super::targeted_scenarios::random_directions;

/// A group of fault kinds that are enabled or disabled together.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum FaultFamily {
    Lossy,
    Delays,
    Cuts,
    Partitions,
    Daemons,
    Machines,
    Postgres,
    Pauses,
    Clocks,
    Disks,
    Wipes,
    Senders,
    Operator,
    /// Restarts, reinitializations and pauses requested by an operator.
    Jobs,
    /// Members that are removed and added again.
    Members,
    Controllers,
    Scenarios,
    /// Faults of a single controller that is not the Raft leader.
    Follower,
}

/// Maximum duration of a fault.
const MAX_FAULT_MS: u64 = 25_000;
/// Usual start of the first faults, after a healthy startup.
pub(super) const START_MS: u64 = 8000;
/// Picks random tags for the member on `node`.
pub(super) fn random_tags(rng: &mut Rng, node: NodeIndex) -> Tags {
    let mut tags = Tags::default();
    match rng.below(5) {
        0 => tags.nofailover = true,
        1 => tags.nosync = true,
        2 => tags.delay_ms = rng.log_uniform(200, 3000),
        // A member must not replicate from itself.
        3 => tags.replicatefrom = Some(Topology::member_name(usize::from(node != 1))),
        _ => {}
    }
    tags
}

/// A plan under construction.
pub(super) struct PlanGenerator {
    pub(super) rng: Rng,
    pub(super) topology: Topology,
    pub(super) settings: PlanSettings,
    pub(super) horizon_ms: u64,
    pub(super) out: (Vec<Fault>, Vec<PlannedOperation>),
    pub(super) wiped: u32,
}

impl PlanGenerator {
    /// Picks the initial clock rate of each node.
    pub(super) fn pick_clock_rates(&mut self) {
        let bound = self.settings.spec.timing.clock_error_ppm as i64;
        let beyond = self.settings.clocks == ClockClass::BeyondBound;
        // Real clocks differ by a few ppm. The worst case has clocks at both ends of the bound.
        let skewed = self.rng.percent(50) || bound > 10_000;
        for node in &mut self.topology.nodes {
            node.clock_ppm = match (skewed, beyond && self.rng.percent(40)) {
                (_, true) => self.rng.between_signed(-40 * bound, 40 * bound),
                (true, false) if self.rng.percent(60) => *self.rng.pick(&[-bound, bound]),
                (true, false) => self.rng.between_signed(-bound, bound),
                (false, false) => self.rng.between_signed(-50, 50),
            };
        }
    }

    /// Picks the fault families of this seed, then generates episodes of them up to the horizon.
    pub(super) fn add_episodes(&mut self, all: &[FaultFamily], of_profile: &[ScenarioKind]) {
        let chance = self.rng.between(15, 60);
        let mut families: Vec<FaultFamily> = Vec::new();
        families.extend(all.iter().filter(|_| self.rng.percent(chance)));
        if families.is_empty() {
            families.push(*self.rng.pick(all));
        }
        let mut shapes: Vec<ScenarioKind> = Vec::new();
        shapes.extend(of_profile.iter().filter(|_| self.rng.percent(30)));
        if shapes.is_empty() {
            shapes.push(*self.rng.pick(of_profile));
        }
        // Time between episodes: from a storm of faults to enough time to recover.
        let gap = self.rng.log_uniform(600, 12_000);
        let mut at = if self.rng.percent(85) { START_MS } else { self.rng.below(START_MS) };
        at += self.rng.below(2000);
        while at < self.horizon_ms {
            for _ in 0..1 + u64::from(self.rng.percent(25)) {
                let family = *self.rng.pick(&families);
                let begin = at + self.rng.below(300);
                self.add_episode(family, &shapes, begin);
            }
            at += gap / 2 + self.rng.below(gap);
        }
    }

    fn random_target(&mut self) -> NodeSelector {
        match self.rng.below(10) {
            0..=3 => NodeSelector::Holder,
            4 => NodeSelector::Leader,
            5 => NodeSelector::Standby(self.rng.index(4)),
            6 => NodeSelector::Follower(self.rng.index(4)),
            _ => NodeSelector::Node(self.rng.index(self.topology.nodes.len())),
        }
    }

    fn random_links(&mut self) -> Links {
        let traffic = match self.rng.below(6) {
            0 => Traffic::Raft,
            1 => Traffic::Session,
            2 => Traffic::Replication,
            _ => Traffic::All,
        };
        let mut links = Links { from: vec![], to: vec![], traffic };
        if self.rng.percent(60) {
            links.from = vec![self.random_target()];
        }
        if self.rng.percent(40) {
            links.to = vec![self.random_target()];
        }
        links
    }

    fn random_disk(&mut self) -> DiskSelector {
        *self.rng.pick(&[DiskSelector::Raft, DiskSelector::Data, DiskSelector::Both])
    }

    fn add_lasting_fault(&mut self, at: u64, length: u64, what: FaultKind) {
        self.out.0.push(Fault::at(at, what).lasting(length.min(MAX_FAULT_MS)));
    }

    fn add_instant_fault(&mut self, at: u64, what: FaultKind) {
        self.out.0.push(Fault::at(at, what));
    }

    fn add_operation(&mut self, at_ms: u64, what: OperatorAction) {
        self.out.1.push(PlannedOperation { at_ms, on: None, what });
    }

    fn add_episode(&mut self, family: FaultFamily, shapes: &[ScenarioKind], at: u64) {
        let length = self.rng.log_uniform(150, 16_000);
        match family {
            FaultFamily::Lossy => self.add_message_loss(at, length),
            FaultFamily::Delays => {
                let links = self.random_links();
                let kind = match self.rng.percent(75) {
                    true => FaultKind::Delay {
                        links,
                        add_ms: self.rng.log_uniform(1, 1200),
                        jitter_ms: self.rng.log_uniform(1, 2000),
                    },
                    false => FaultKind::Reorder {
                        links,
                        permille: self.rng.between(10, 500) as u32,
                        by_ms: self.rng.log_uniform(5, 4000),
                    },
                };
                self.add_lasting_fault(at, length, kind);
            }
            FaultFamily::Cuts => {
                let mut links = self.random_links();
                if links.from.is_empty() && links.to.is_empty() {
                    links.from = vec![self.random_target()];
                }
                self.add_lasting_fault(at, length, FaultKind::Cut { links });
            }
            FaultFamily::Partitions => self.add_partition(at, length),
            FaultFamily::Daemons => {
                let node = self.random_target();
                self.add_lasting_fault(at, length, FaultKind::CrashDaemon { node });
            }
            FaultFamily::Machines => {
                let node = self.random_target();
                let torn = self.rng.percent(40);
                self.add_lasting_fault(at, length, FaultKind::CrashMachine { node, torn });
            }
            FaultFamily::Postgres => self.add_postgres_fault(at),
            FaultFamily::Pauses => {
                let node = self.random_target();
                let processes = *self.rng.pick(&[
                    ProcessSelector::Daemon,
                    ProcessSelector::Guard,
                    ProcessSelector::Postmaster,
                    ProcessSelector::Postgres,
                    ProcessSelector::All,
                ]);
                let suspend = self.rng.percent(30);
                let kind = match suspend {
                    true => FaultKind::Suspend { node },
                    false => FaultKind::Pause { node, processes },
                };
                self.add_lasting_fault(at, length, kind);
            }
            FaultFamily::Clocks => self.add_clock_fault(at, length),
            FaultFamily::Disks => self.add_disk_fault(at, length),
            FaultFamily::Wipes => self.add_wipe(at, length),
            FaultFamily::Senders => {
                let node = self.random_target();
                let to = self.rng.percent(60).then(|| NodeSelector::Standby(self.rng.index(3)));
                let kind = match self.rng.percent(60) {
                    true => FaultKind::StuckWalsender { node: NodeSelector::Holder, to },
                    false => FaultKind::StuckReplay { node },
                };
                self.add_lasting_fault(at, length, kind);
            }
            FaultFamily::Operator => self.add_operator_action(at),
            FaultFamily::Jobs => self.add_job(at),
            FaultFamily::Members => self.add_member_removal(at),
            FaultFamily::Controllers => self.add_controller_change(at),
            FaultFamily::Scenarios => {
                let mut shape = *self.rng.pick(shapes);
                // A plan wipes at most one Raft store or data directory.
                let wipes = [
                    ScenarioKind::StoreWiped,
                    ScenarioKind::CloneFromLaggingStandby,
                    ScenarioKind::RewoundTooSoon,
                ];
                if wipes.contains(&shape) {
                    if self.wiped > 0 {
                        shape = ScenarioKind::OneStandbyLags;
                    }
                    self.wiped += 1;
                }
                let nodes = self.topology.nodes.len();
                let scene = scenario(&mut self.rng, shape, at, nodes);
                self.out.0.extend(scene.faults);
                self.out.1.extend(scene.operations);
            }
            FaultFamily::Follower => self.add_follower_fault(at),
        }
    }

    /// Always targets the same node, so that all others stay healthy throughout the plan.
    fn add_follower_fault(&mut self, at: u64) {
        let node = NodeSelector::Node(self.topology.nodes.len() - 1);
        let mut when = at;
        match self.rng.below(6) {
            // The node flaps. Each time it returns, it has missed elections or started some.
            0..=2 => {
                let directions = random_directions(&mut self.rng, node, Traffic::Raft);
                for i in 0..self.rng.between(2, 8) {
                    // Cut off long enough to start elections, briefly reachable, then cut off for
                    // long again.
                    let length = match i % 2 {
                        0 => self.rng.between(700, 2500),
                        _ => self.rng.between(1500, 9000),
                    };
                    for links in &directions {
                        self.add_lasting_fault(
                            when,
                            length,
                            FaultKind::Cut { links: links.clone() },
                        );
                    }
                    when += length + self.rng.between(60, 500);
                }
            }
            3 => {
                let permille = self.rng.between(300, 970) as u32;
                let length = self.rng.between(3000, 20_000);
                for links in random_directions(&mut self.rng, node, Traffic::Raft) {
                    self.add_lasting_fault(at, length, FaultKind::Loss { links, permille });
                }
            }
            4 => {
                let add_ms = self.rng.between(200, 1500);
                let length = self.rng.between(3000, 20_000);
                for links in random_directions(&mut self.rng, node, Traffic::Raft) {
                    self.add_lasting_fault(
                        at,
                        length,
                        FaultKind::Delay { links, add_ms, jitter_ms: add_ms },
                    );
                }
            }
            _ => {
                let sync_ms = self.rng.log_uniform(20, 3000);
                let kind = FaultKind::SlowDisk { node, disk: DiskSelector::Raft, sync_ms };
                let length = self.rng.between(2000, 20_000);
                self.add_lasting_fault(at, length, kind);
            }
        }
    }

    fn add_message_loss(&mut self, at: u64, length: u64) {
        let links = self.random_links();
        let permille = self.rng.log_uniform(5, 700) as u32;
        let kind = match self.rng.percent(70) {
            true => FaultKind::Loss { links, permille },
            false => FaultKind::Duplicate { links, permille },
        };
        self.add_lasting_fault(at, length, kind);
    }

    fn add_partition(&mut self, at: u64, length: u64) {
        let nodes = self.topology.nodes.len();
        let mut order: Vec<NodeIndex> = (0..nodes).collect();
        for i in (1..nodes).rev() {
            order.swap(i, self.rng.index(i + 1));
        }
        let named =
            |side: &[NodeIndex]| side.iter().map(|n| NodeSelector::Node(*n)).collect::<Vec<_>>();
        let kind = match self.rng.below(8) {
            0..=2 => {
                let node = self.random_target();
                FaultKind::Isolate { node, clients: self.rng.percent(40) }
            }
            3 | 4 => {
                let cut = 1 + self.rng.index(nodes - 1);
                FaultKind::Split { left: named(&order[..cut]), right: named(&order[cut..]) }
            }
            // One node can reach both sides.
            5 => {
                let cut = 1 + self.rng.index(nodes - 2);
                FaultKind::Split { left: named(&order[..cut]), right: named(&order[cut + 1..]) }
            }
            6 => FaultKind::Ring,
            _ => FaultKind::CutClients { node: self.random_target() },
        };
        self.add_lasting_fault(at, length, kind);
    }

    fn add_postgres_fault(&mut self, at: u64) {
        let node = match self.rng.percent(70) {
            true => NodeSelector::Holder,
            false => self.random_target(),
        };
        let kind = match self.rng.below(5) {
            0 | 1 => {
                FaultKind::KillPostmaster { node, orphans_ms: self.rng.log_uniform(100, 15_000) }
            }
            2 => FaultKind::CrashBackend { node },
            3 => FaultKind::KillGuard { node },
            _ => FaultKind::StopByHand { node },
        };
        self.add_instant_fault(at, kind);
    }

    fn add_clock_fault(&mut self, at: u64, length: u64) {
        let node = self.random_target();
        let bound = self.settings.spec.timing.clock_error_ppm as i64;
        let beyond = self.settings.clocks == ClockClass::BeyondBound;
        match self.rng.below(6) {
            0 => {
                let by_ms = self.rng.between_signed(-86_400_000, 86_400_000);
                self.add_instant_fault(at, FaultKind::WallStep { node, by_ms });
            }
            1 | 2 if beyond => self.add_lasting_fault(at, length, FaultKind::Freeze { node }),
            3 if beyond => {
                let by_ms = self.rng.log_uniform(200, 20_000);
                self.add_instant_fault(at, FaultKind::BootJump { node, by_ms });
            }
            _ => {
                let max_ppm = if beyond { 60 * bound } else { bound };
                let ppm = match self.rng.percent(60) {
                    true => *self.rng.pick(&[-max_ppm.min(900_000), max_ppm]),
                    false => self.rng.between_signed(-max_ppm.min(900_000), max_ppm),
                };
                self.add_lasting_fault(at, length, FaultKind::ClockRate { node, ppm });
            }
        }
    }

    fn add_disk_fault(&mut self, at: u64, length: u64) {
        let node = self.random_target();
        let disk = self.random_disk();
        if self.settings.disks == DiskClass::Lying && self.rng.percent(50) {
            self.add_lasting_fault(at, length, FaultKind::LyingDisk { node, disk });
            if self.rng.percent(60) {
                let late = at + self.rng.below(length + 1);
                let torn = self.rng.percent(50);
                let down = self.rng.log_uniform(300, 8000);
                self.add_lasting_fault(late, down, FaultKind::CrashMachine { node, torn });
            }
            return;
        }
        let kind = match self.rng.below(8) {
            0..=3 => FaultKind::SlowDisk { node, disk, sync_ms: self.rng.log_uniform(5, 3000) },
            4 | 5 => FaultKind::StuckDisk { node, disk },
            6 => FaultKind::FailingDisk { node, disk },
            _ => FaultKind::FullDisk { node, disk },
        };
        self.add_lasting_fault(at, length, kind);
    }

    /// At most one machine loses its data in a plan. Losing two could destroy every copy of an
    /// acknowledged commit, and such a run would guarantee nothing.
    fn add_wipe(&mut self, at: u64, length: u64) {
        if self.wiped > 0 {
            return self.add_lasting_fault(
                at,
                length,
                FaultKind::CrashMachine { node: NodeSelector::Standby(0), torn: true },
            );
        }
        self.wiped += 1;
        let node = NodeSelector::Node(self.rng.index(self.topology.nodes.len()));
        let what = *self.rng.pick(&[
            WipeScope::Data,
            WipeScope::Data,
            WipeScope::Member,
            WipeScope::Raft,
            WipeScope::Machine,
        ]);
        self.add_lasting_fault(at, length, FaultKind::WipeDisk { node, what });
        if matches!(what, WipeScope::Raft | WipeScope::Machine) {
            let late = at + length + self.rng.log_uniform(500, 8000);
            self.add_operation(
                late.min(self.horizon_ms - 1),
                OperatorAction::ReplaceController { node },
            );
        }
    }

    fn add_operator_action(&mut self, at: u64) {
        let what = match self.rng.below(12) {
            0..=5 => {
                OperatorAction::Switchover { target: NodeSelector::Standby(self.rng.index(4)) }
            }
            6 | 7 => {
                let target = self.rng.percent(40).then(|| NodeSelector::Standby(self.rng.index(4)));
                OperatorAction::Failover { target, accept_data_loss: self.rng.percent(20) }
            }
            8 => {
                let node = *self.rng.pick(&self.topology.members());
                OperatorAction::Retag {
                    node: NodeSelector::Node(node),
                    tags: random_tags(&mut self.rng, node),
                }
            }
            _ => OperatorAction::RestartDaemon { node: self.random_target() },
        };
        // Sometimes during a failover.
        let on = self.rng.percent(20).then(|| {
            let event = *self.rng.pick(&[
                TriggerEvent::Closed,
                TriggerEvent::Granted,
                TriggerEvent::Active,
            ]);
            Trigger { event, after_ms: self.rng.log_uniform(1, 500) }
        });
        self.out.1.push(PlannedOperation { at_ms: at, on, what });
    }

    /// Adds an operator's restart, reinitialization or pause, sometimes during a failover.
    fn add_job(&mut self, at: u64) {
        let what = match self.rng.below(12) {
            0..=2 => OperatorAction::Restart { node: NodeSelector::Standby(self.rng.index(4)) },
            3 | 4 => OperatorAction::Restart { node: NodeSelector::Holder },
            5 | 6 => OperatorAction::Roll,
            7..=9 => {
                OperatorAction::Reinitialise { node: NodeSelector::Standby(self.rng.index(4)) }
            }
            _ => OperatorAction::Pause { length_ms: self.rng.log_uniform(200, 20_000) },
        };
        let on = self.rng.percent(30).then(|| {
            let events = [
                TriggerEvent::Closed,
                TriggerEvent::Granted,
                TriggerEvent::Active,
                TriggerEvent::CopyBegun,
            ];
            Trigger { event: *self.rng.pick(&events), after_ms: self.rng.log_uniform(1, 500) }
        });
        self.out.1.push(PlannedOperation { at_ms: at, on, what });
    }

    /// Removes a standby for a short or long time, sometimes during a failover.
    fn add_member_removal(&mut self, at: u64) {
        let what = OperatorAction::Leave {
            node: NodeSelector::Standby(self.rng.index(4)),
            away_ms: self.rng.log_uniform(10, 20_000),
        };
        let on = self.rng.percent(30).then(|| {
            let events = [
                TriggerEvent::Closed,
                TriggerEvent::Granted,
                TriggerEvent::Active,
                TriggerEvent::CopyBegun,
            ];
            Trigger { event: *self.rng.pick(&events), after_ms: self.rng.log_uniform(1, 1500) }
        });
        self.out.1.push(PlannedOperation { at_ms: at, on, what });
    }

    fn add_controller_change(&mut self, at: u64) {
        let spares = (0..self.topology.nodes.len())
            .filter(|n| self.topology.nodes[*n].controller == ControllerRole::Spare);
        let spares: Vec<NodeIndex> = spares.collect();
        let what = match (self.rng.below(3), spares.first()) {
            (0, Some(node)) => OperatorAction::AddController { node: *node },
            (1, Some(node)) => OperatorAction::RemoveController { node: NodeSelector::Node(*node) },
            _ => {
                OperatorAction::TransferLeadership { to: NodeSelector::Follower(self.rng.index(4)) }
            }
        };
        self.add_operation(at, what);
    }
}
