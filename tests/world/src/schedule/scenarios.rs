//! Fault scenarios: sequences of related faults with randomized parameters.
//!
//! Defines all kinds of scenarios, and generates those that are modeled on known failures.

use super::fault::{Fault, FaultKind};
use super::fault_target::{DiskSelector, Links, NodeSelector, ProcessSelector, Traffic};
use super::operation::{OperatorAction, PlannedOperation, Trigger, TriggerEvent};
use super::rng::Rng;
use super::{failsafe, targeted_scenarios};

/// The faults and operations of one scenario, a building block of a plan.
#[derive(Debug, Default)]
pub struct Scenario {
    /// Not sorted.
    pub faults: Vec<Fault>,
    /// Not sorted.
    pub operations: Vec<PlannedOperation>,
}

impl Scenario {
    pub(super) fn fault(mut self, fault: Fault) -> Self {
        self.faults.push(fault);
        self
    }

    pub(super) fn act(
        mut self,
        at_ms: u64,
        on: Option<(TriggerEvent, u64)>,
        what: OperatorAction,
    ) -> Self {
        let on = on.map(|(event, after_ms)| Trigger { event, after_ms });
        self.operations.push(PlannedOperation { at_ms, on, what });
        self
    }
}

/// The kinds of scenarios.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum ScenarioKind {
    /// The primary is lost, then the candidate at one of the steps of its promotion.
    CandidateDies,
    /// The primary is partitioned from all nodes, but clients still reach it.
    CutOffWithClients,
    /// A standby is cut off until it leaves the synchronous configuration; then the primary is
    /// lost.
    ShrinkThenCrash,
    /// The primary or a standby fails while the synchronous configuration changes.
    CrashInChange,
    /// A fault strikes during a switchover.
    FaultDuringSwitchover,
    /// The primary is lost together with the Raft leader, or just after an election.
    PrimaryAndLeaderLost,
    /// The postmaster dies and its sessions continue, while the node is isolated or its daemon is
    /// down.
    Orphans,
    /// A process stalls for about the length of a lease, then resumes.
    StallPastLease,
    /// Lease renewals are delayed, so that the leader changes while some are in flight.
    LateRenewals,
    /// A member rejoins by rewind or clone, which is interrupted.
    InterruptedRejoin,
    /// Each new primary is killed in turn.
    RepeatedPrimaryLoss,
    /// A standby's walsender keeps its old configuration through a change.
    StuckSender,
    /// All machines lose power at once.
    PowerLoss,
    /// Controllers restart one after the other while one of them is slow.
    RollingControllers,

    /// Raft leadership is transferred, and the primary is cut off immediately.
    LeaderMoved,
    /// Raft leadership moves away and back, and the primary is cut off once it is back.
    LeaderBack,
    /// The primary and the Raft leader share a node, which is cut off, sometimes after a stall.
    PrimaryOnLeaderNode,
    /// The primary's daemon stalls while the reply to a renewal arrives, and is cut off.
    LateRenewalReply,
    /// Machines lose power right after an election, before slow disks have persisted the vote.
    ForgottenVote,
    /// Machines lose power right after a Raft commit, before slow disks have persisted the entry.
    ForgottenEntry,
    /// One controller's store is wiped while another has missed committed entries, and then the
    /// leader is lost.
    StoreWiped,
    /// The primary's daemon is down for longer than a lease.
    DaemonGone,
    /// A candidate's daemon is killed in the middle of its promotion.
    DaemonGoneInPromotion,
    /// A candidate is cut off just as it learns of its grant.
    GranteeCut,
    /// The primary's machine is suspended while its daemon is down.
    SuspendWithoutDaemon,
    /// The postmaster hangs permanently.
    PostmasterHangs,
    /// A new primary's postmaster stalls just as it is about to open for writes.
    OpeningDelayed,
    /// When the primary fails, one standby has commits that the other lacks.
    OneStandbyLags,
    /// A standby returns just as it is dropped from the synchronous configuration, and acknowledges
    /// commits alone.
    DroppedReturns,
    /// An old primary with much unreplicated WAL returns when its successor is lost.
    DivergedPrimaryReturns,
    /// A new primary is lost permanently just after the old primary was rewound to it.
    RewoundTooSoon,
    /// A backend crashes while commits wait, and then the node fails.
    CrashWithWaitingCommits,
    /// A lagging standby follows a primary that it never reaches.
    FollowerLost,
    /// A standby is re-cloned from a lagging one.
    CloneFromLaggingStandby,

    /// A majority of the controllers, or all of them, are unreachable.
    ControllersGone,
    /// The lease holder cannot reach any controller, while its peers reach both sides.
    HolderCutFromControllers,
    /// Some peers are on the lease holder's side of a partition, the others on the controllers'
    /// side.
    PeersDivided,
}

/// The scenarios that are modeled on known failures.
pub const GENERAL_SCENARIOS: &[ScenarioKind] = &[
    ScenarioKind::CandidateDies,
    ScenarioKind::CutOffWithClients,
    ScenarioKind::ShrinkThenCrash,
    ScenarioKind::CrashInChange,
    ScenarioKind::FaultDuringSwitchover,
    ScenarioKind::PrimaryAndLeaderLost,
    ScenarioKind::Orphans,
    ScenarioKind::StallPastLease,
    ScenarioKind::LateRenewals,
    ScenarioKind::InterruptedRejoin,
    ScenarioKind::RepeatedPrimaryLoss,
    ScenarioKind::StuckSender,
    ScenarioKind::PowerLoss,
    ScenarioKind::RollingControllers,
];

/// Picks a fault that takes the server on `node` down, and a duration.
pub fn random_outage(rng: &mut Rng, node: NodeSelector) -> (FaultKind, u64) {
    let down = rng.log_uniform(200, 15_000);
    let kind = match rng.below(8) {
        0 | 1 => FaultKind::CrashMachine { node, torn: rng.percent(50) },
        2 => FaultKind::KillGuard { node },
        3 => FaultKind::KillPostmaster { node, orphans_ms: rng.log_uniform(100, 8000) },
        4 => FaultKind::CrashBackend { node },
        5 => FaultKind::Isolate { node, clients: rng.percent(30) },
        6 => FaultKind::Pause {
            node,
            processes: *rng.pick(&[ProcessSelector::All, ProcessSelector::Postgres]),
        },
        _ => FaultKind::Suspend { node },
    };
    (kind, down)
}

/// All steps of a failover.
const FAILOVER_STEPS: &[TriggerEvent] = &[
    TriggerEvent::Closed,
    TriggerEvent::Sealed,
    TriggerEvent::Granted,
    TriggerEvent::Promoted,
    TriggerEvent::Recorded,
    TriggerEvent::Active,
];

/// Returns the links between two nodes in both directions.
pub(super) fn between(a: NodeSelector, b: NodeSelector, traffic: Traffic) -> [Links; 2] {
    [Links { from: vec![a], to: vec![b], traffic }, Links { from: vec![b], to: vec![a], traffic }]
}

/// Generates a scenario of the given kind that starts at `at` milliseconds.
#[expect(clippy::too_many_lines, reason = "a table of cases")]
pub fn scenario(rng: &mut Rng, scenario_kind: ScenarioKind, at: u64, nodes: usize) -> Scenario {
    let mut s = Scenario::default();
    match scenario_kind {
        ScenarioKind::CandidateDies => {
            let (kind, down) = random_outage(rng, NodeSelector::Holder);
            s = s.fault(Fault::at(at, kind).lasting(down));
            for _ in 0..rng.between(1, 2) {
                let (kind, down) = random_outage(rng, NodeSelector::Holder);
                let event = *rng.pick(FAILOVER_STEPS);
                let after = if rng.percent(60) { rng.below(60) } else { rng.below(1500) };
                s = s.fault(Fault::at(at + 1, kind).lasting(down).on(event, after));
            }
        }
        ScenarioKind::CutOffWithClients => {
            let length = rng.log_uniform(500, 20_000);
            s = s.fault(
                Fault::at(at, FaultKind::Isolate { node: NodeSelector::Holder, clients: false })
                    .lasting(length),
            );
            if rng.percent(50) {
                let node = *rng.pick(&[
                    NodeSelector::Standby(0),
                    NodeSelector::Standby(1),
                    NodeSelector::Leader,
                ]);
                let (kind, down) = random_outage(rng, node);
                s = s.fault(Fault::at(at + rng.below(length), kind).lasting(down));
            }
        }
        ScenarioKind::ShrinkThenCrash => {
            let gone = rng.between(1500, 14_000);
            for links in
                between(NodeSelector::Holder, NodeSelector::Standby(0), Traffic::Replication)
            {
                s = s
                    .fault(Fault::at(at, FaultKind::Cut { links }).lasting(gone + rng.below(4000)));
            }
            if rng.percent(40) {
                let (kind, down) = random_outage(rng, NodeSelector::Standby(1));
                s = s.fault(Fault::at(at + rng.below(gone), kind).lasting(down));
            }
            let (kind, down) = random_outage(rng, NodeSelector::Holder);
            s = s.fault(Fault::at(at + gone, kind).lasting(down));
        }
        ScenarioKind::CrashInChange => {
            let gone = rng.log_uniform(1000, 12_000);
            let standby = NodeSelector::Standby(rng.index(2));
            let kind = FaultKind::CrashMachine { node: standby, torn: rng.percent(30) };
            s = s.fault(Fault::at(at, kind).lasting(gone));
            let event = *rng.pick(&[
                TriggerEvent::SyncChangeBegun,
                TriggerEvent::SyncChangeEnded,
                TriggerEvent::Streams,
            ]);
            let hit = *rng.pick(&[
                NodeSelector::Holder,
                NodeSelector::Holder,
                NodeSelector::Leader,
                NodeSelector::Standby(0),
            ]);
            let (kind, down) = random_outage(rng, hit);
            s = s.fault(Fault::at(at, kind).lasting(down).on(event, rng.log_uniform(1, 400) - 1));
        }
        ScenarioKind::FaultDuringSwitchover => {
            let target = NodeSelector::Standby(rng.index(2));
            s = s.act(at, None, OperatorAction::Switchover { target });
            if rng.percent(75) {
                let hit = *rng.pick(&[
                    NodeSelector::Holder,
                    target,
                    NodeSelector::Leader,
                    NodeSelector::Standby(1),
                ]);
                let (kind, down) = random_outage(rng, hit);
                let event = *rng.pick(&[
                    TriggerEvent::HandOver,
                    TriggerEvent::Closed,
                    TriggerEvent::Granted,
                    TriggerEvent::Promoted,
                    TriggerEvent::Recorded,
                    TriggerEvent::Active,
                ]);
                s = s.fault(
                    Fault::at(at, kind).lasting(down).on(event, rng.log_uniform(1, 1000) - 1),
                );
            }
        }
        ScenarioKind::PrimaryAndLeaderLost => {
            let (kind, down) = random_outage(rng, NodeSelector::Holder);
            s = s.fault(Fault::at(at, kind).lasting(down));
            let node = NodeSelector::Leader;
            let kind = match rng.below(4) {
                0 => FaultKind::CrashDaemon { node },
                1 => FaultKind::CrashMachine { node, torn: rng.percent(50) },
                2 => FaultKind::Pause { node, processes: ProcessSelector::Daemon },
                _ => FaultKind::Isolate { node, clients: false },
            };
            let fault = Fault::at(at.saturating_sub(rng.below(400)), kind);
            let fault = fault.lasting(rng.log_uniform(200, 10_000));
            let waits = rng.percent(50);
            let event =
                *rng.pick(&[TriggerEvent::Closed, TriggerEvent::Granted, TriggerEvent::Elected]);
            s = s.fault(if waits { fault.on(event, rng.log_uniform(1, 500) - 1) } else { fault });
        }
        ScenarioKind::Orphans => {
            let node = NodeSelector::Holder;
            let orphans_ms = rng.between(2000, 20_000);
            s = s.fault(Fault::at(at, FaultKind::KillPostmaster { node, orphans_ms }));
            let kind = match rng.below(3) {
                0 => FaultKind::Isolate { node, clients: false },
                1 => FaultKind::Pause { node, processes: ProcessSelector::Daemon },
                _ => FaultKind::CrashDaemon { node },
            };
            let early = at.saturating_sub(rng.below(1000));
            s = s.fault(Fault::at(early, kind).lasting(rng.log_uniform(500, 12_000)));
        }
        ScenarioKind::StallPastLease => {
            let node =
                *rng.pick(&[NodeSelector::Holder, NodeSelector::Holder, NodeSelector::Leader]);
            let length = rng.between(1800, 6500);
            let kind = match rng.below(4) {
                0 => FaultKind::Suspend { node },
                1 => FaultKind::Pause { node, processes: ProcessSelector::All },
                2 => FaultKind::Pause { node, processes: ProcessSelector::Daemon },
                _ => FaultKind::StuckDisk { node, disk: DiskSelector::Both },
            };
            s = s.fault(Fault::at(at, kind).lasting(length));
            if rng.percent(40) {
                let late = at + rng.below(length + 500);
                let (kind, down) = random_outage(rng, NodeSelector::Leader);
                s = s.fault(Fault::at(late, kind).lasting(down));
            }
        }
        ScenarioKind::LateRenewals => {
            let length = rng.between(2000, 9000);
            let links = match rng.percent(50) {
                true => Links {
                    from: vec![NodeSelector::Holder],
                    to: vec![],
                    traffic: Traffic::Session,
                },
                false => Links {
                    from: vec![],
                    to: vec![NodeSelector::Holder],
                    traffic: Traffic::Session,
                },
            };
            let kind =
                FaultKind::Delay { links, add_ms: rng.below(1500), jitter_ms: rng.below(2500) };
            s = s.fault(Fault::at(at, kind).lasting(length));
            for _ in 0..rng.between(1, 2) {
                let node = NodeSelector::Leader;
                let kind = match rng.below(3) {
                    0 => FaultKind::Pause { node, processes: ProcessSelector::Daemon },
                    1 => FaultKind::Cut { links: Links { from: vec![node], ..Links::default() } },
                    _ => FaultKind::CrashDaemon { node },
                };
                let late = at + rng.below(length);
                s = s.fault(Fault::at(late, kind).lasting(rng.log_uniform(300, 6000)));
            }
        }
        ScenarioKind::InterruptedRejoin => {
            let (kind, down) = random_outage(rng, NodeSelector::Holder);
            s = s.fault(Fault::at(at, kind).lasting(down.min(4000)));
            let events = [
                TriggerEvent::RewindBegun,
                TriggerEvent::RewindDone,
                TriggerEvent::CopyBegun,
                TriggerEvent::CopyDone,
                TriggerEvent::Streams,
            ];
            for _ in 0..rng.between(1, 2) {
                let event = *rng.pick(&events);
                let hit = *rng.pick(&[
                    NodeSelector::Holder,
                    NodeSelector::Standby(0),
                    NodeSelector::Standby(1),
                ]);
                let (kind, down) = random_outage(rng, hit);
                s = s.fault(
                    Fault::at(at, kind).lasting(down).on(event, rng.log_uniform(1, 2000) - 1),
                );
            }
        }
        ScenarioKind::RepeatedPrimaryLoss => {
            let mut when = at;
            for _ in 0..rng.between(2, 4) {
                let (kind, down) = random_outage(rng, NodeSelector::Holder);
                let fault = Fault::at(when, kind).lasting(down);
                let event = *rng.pick(&[
                    TriggerEvent::Active,
                    TriggerEvent::Active,
                    TriggerEvent::Recorded,
                ]);
                s = s.fault(if when == at {
                    fault
                } else {
                    fault.on(event, rng.log_uniform(1, 3000))
                });
                when += rng.between(50, 1500);
            }
        }
        ScenarioKind::StuckSender => {
            let to = rng.percent(70).then(|| NodeSelector::Standby(rng.index(2)));
            let kind = FaultKind::StuckWalsender { node: NodeSelector::Holder, to };
            let length = rng.log_uniform(1000, 20_000);
            s = s.fault(Fault::at(at, kind).lasting(length));
            let lost = NodeSelector::Standby(rng.index(2));
            let (kind, down) = random_outage(rng, lost);
            s = s.fault(Fault::at(at + rng.below(1000), kind).lasting(down));
            if rng.percent(70) {
                let (kind, down) = random_outage(rng, NodeSelector::Holder);
                s = s.fault(Fault::at(at + rng.below(length), kind).lasting(down));
            }
        }
        ScenarioKind::PowerLoss => {
            let torn = rng.percent(50);
            for n in 0..nodes {
                let kind = FaultKind::CrashMachine { node: NodeSelector::Node(n), torn };
                let off = rng.log_uniform(300, 6000);
                s = s.fault(Fault::at(at + rng.below(40), kind).lasting(off));
            }
        }
        ScenarioKind::RollingControllers => {
            let slow = NodeSelector::Follower(rng.index(3));
            let kind = FaultKind::SlowDisk {
                node: slow,
                disk: DiskSelector::Raft,
                sync_ms: rng.log_uniform(20, 900),
            };
            s = s.fault(Fault::at(at, kind).lasting(rng.log_uniform(2000, 20_000)));
            let mut when = at;
            for n in 0..nodes {
                let kind = match rng.percent(50) {
                    true => FaultKind::CrashMachine {
                        node: NodeSelector::Node(n),
                        torn: rng.percent(50),
                    },
                    false => FaultKind::CrashDaemon { node: NodeSelector::Node(n) },
                };
                let down = rng.log_uniform(200, 2500);
                s = s.fault(Fault::at(when, kind).lasting(down));
                when += rng.between(100, down + 800);
            }
        }
        ScenarioKind::ControllersGone
        | ScenarioKind::HolderCutFromControllers
        | ScenarioKind::PeersDivided => {
            s = failsafe::scenario(rng, scenario_kind, at, nodes);
        }
        targeted => s = targeted_scenarios::scenario(rng, targeted, at, nodes),
    }
    s
}
