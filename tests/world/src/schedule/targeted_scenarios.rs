//! Fault scenarios that strike between two steps of the protocol. Each one creates the situation
//! that one safety rule exists for.
//!
//! Also lists the scenarios that each profile uses.

use super::fault::{Fault, FaultKind};
use super::fault_target::{DiskSelector, Links, NodeSelector, ProcessSelector, Traffic, WipeScope};
use super::operation::{OperatorAction, TriggerEvent};
use super::rng::Rng;
use super::scenarios::{Scenario, ScenarioKind, between, random_outage};

/// Control plane faults that affect the primary.
pub const CONTROL_PLANE_SCENARIOS: &[ScenarioKind] = &[
    ScenarioKind::LeaderMoved,
    ScenarioKind::LeaderBack,
    ScenarioKind::PrimaryOnLeaderNode,
    ScenarioKind::PrimaryOnLeaderNode,
    ScenarioKind::LateRenewalReply,
    ScenarioKind::ForgottenVote,
    ScenarioKind::ForgottenEntry,
    ScenarioKind::StoreWiped,
];

/// Faults of the primary and its successors, for clients that override the read-only default.
pub const FENCING_SCENARIOS: &[ScenarioKind] = &[
    ScenarioKind::DaemonGone,
    ScenarioKind::DaemonGoneInPromotion,
    ScenarioKind::GranteeCut,
    ScenarioKind::SuspendWithoutDaemon,
    ScenarioKind::PostmasterHangs,
    ScenarioKind::Orphans,
    ScenarioKind::StallPastLease,
    ScenarioKind::LateRenewalReply,
    ScenarioKind::CutOffWithClients,
];

/// Faults of a primary between its promotion and its first write.
pub const OPENING_SCENARIOS: &[ScenarioKind] = &[ScenarioKind::OpeningDelayed];

/// Early failover: the old primary keeps running while it is replaced, and standbys leave and
/// return meanwhile.
pub const EARLY_FAILOVER_SCENARIOS: &[ScenarioKind] = &[
    ScenarioKind::CutOffWithClients,
    ScenarioKind::CutOffWithClients,
    ScenarioKind::CutOffWithClients,
    ScenarioKind::CandidateDies,
    ScenarioKind::CrashInChange,
    ScenarioKind::DroppedReturns,
    ScenarioKind::OneStandbyLags,
    ScenarioKind::ShrinkThenCrash,
    ScenarioKind::StuckSender,
    ScenarioKind::StallPastLease,
    ScenarioKind::PrimaryAndLeaderLost,
    ScenarioKind::RepeatedPrimaryLoss,
];

/// Faults that threaten acknowledged commits.
pub const DURABILITY_SCENARIOS: &[ScenarioKind] = &[
    ScenarioKind::OneStandbyLags,
    ScenarioKind::OneStandbyLags,
    ScenarioKind::DroppedReturns,
    ScenarioKind::DroppedReturns,
    ScenarioKind::DivergedPrimaryReturns,
    ScenarioKind::RewoundTooSoon,
    ScenarioKind::CrashWithWaitingCommits,
    ScenarioKind::FollowerLost,
    ScenarioKind::CloneFromLaggingStandby,
    ScenarioKind::InterruptedRejoin,
    ScenarioKind::CandidateDies,
    ScenarioKind::ShrinkThenCrash,
    ScenarioKind::CrashInChange,
    ScenarioKind::StuckSender,
    ScenarioKind::RepeatedPrimaryLoss,
    ScenarioKind::PowerLoss,
];

/// Picks the inbound links of `node`, its outbound links, or both.
pub fn random_directions(rng: &mut Rng, node: NodeSelector, traffic: Traffic) -> Vec<Links> {
    let inbound = Links { from: vec![], to: vec![node], traffic };
    let outbound = Links { from: vec![node], to: vec![], traffic };
    match rng.below(4) {
        0 | 1 => vec![inbound],
        2 => vec![inbound, outbound],
        _ => vec![outbound],
    }
}

/// Picks two distinct indexes below `nodes`.
fn two_distinct_nodes(rng: &mut Rng, nodes: usize) -> (usize, usize) {
    let a = rng.index(nodes);
    (a, (a + 1 + rng.index(nodes.saturating_sub(1))) % nodes)
}

fn isolate(node: NodeSelector, at: u64, for_ms: u64) -> Fault {
    Fault::at(at, FaultKind::Isolate { node, clients: false }).lasting(for_ms)
}

fn pause_daemon(node: NodeSelector, at: u64, for_ms: u64) -> Fault {
    Fault::at(at, FaultKind::Pause { node, processes: ProcessSelector::Daemon }).lasting(for_ms)
}

/// Generates one of the targeted scenarios. Other kinds must not be passed here.
pub fn scenario(rng: &mut Rng, scenario_kind: ScenarioKind, at: u64, nodes: usize) -> Scenario {
    match scenario_kind {
        ScenarioKind::LeaderMoved
        | ScenarioKind::LeaderBack
        | ScenarioKind::PrimaryOnLeaderNode
        | ScenarioKind::LateRenewalReply => leadership_scenario(rng, scenario_kind, at, nodes),
        ScenarioKind::ForgottenVote | ScenarioKind::ForgottenEntry | ScenarioKind::StoreWiped => {
            raft_store_scenario(rng, scenario_kind, at, nodes)
        }
        ScenarioKind::OneStandbyLags
        | ScenarioKind::DroppedReturns
        | ScenarioKind::DivergedPrimaryReturns
        | ScenarioKind::RewoundTooSoon
        | ScenarioKind::CrashWithWaitingCommits
        | ScenarioKind::FollowerLost
        | ScenarioKind::CloneFromLaggingStandby => durability_scenario(rng, scenario_kind, at),
        _ => fencing_scenario(rng, scenario_kind, at),
    }
}

fn leadership_scenario(
    rng: &mut Rng,
    scenario_kind: ScenarioKind,
    at: u64,
    nodes: usize,
) -> Scenario {
    let s = Scenario::default();
    let cut_off = rng.between(3500, 9000);
    let delay = |links, add_ms, from: u64, length| {
        Fault::at(from, FaultKind::Delay { links, add_ms, jitter_ms: 20 }).lasting(length)
    };
    match scenario_kind {
        ScenarioKind::LeaderMoved => s
            .act(
                at,
                None,
                OperatorAction::TransferLeadership { to: NodeSelector::Follower(rng.index(2)) },
            )
            .fault(isolate(NodeSelector::Holder, at + rng.below(400), cut_off)),
        ScenarioKind::LeaderBack => {
            let (a, b) = two_distinct_nodes(rng, nodes);
            let (a, b) = (NodeSelector::Node(a), NodeSelector::Node(b));
            let back = at + 800 + rng.between(2500, 5000);
            s.act(at, None, OperatorAction::TransferLeadership { to: a })
                .act(at + 800, None, OperatorAction::TransferLeadership { to: b })
                .act(back, None, OperatorAction::TransferLeadership { to: a })
                .fault(isolate(NodeSelector::Holder, back + rng.below(500), cut_off))
        }
        ScenarioKind::PrimaryOnLeaderNode => {
            let s =
                s.act(at, None, OperatorAction::TransferLeadership { to: NodeSelector::Holder });
            let then = at + rng.between(100, 1500);
            if rng.percent(50) {
                return s.fault(isolate(NodeSelector::Holder, then, cut_off));
            }
            let links =
                Links { from: vec![], to: vec![NodeSelector::Holder], traffic: Traffic::Raft };
            let stall_ms = rng.between(1400, 2600);
            s.fault(delay(links, rng.between(20, 300), then.saturating_sub(300), 400))
                .fault(pause_daemon(NodeSelector::Holder, then, stall_ms))
                .fault(isolate(
                    NodeSelector::Holder,
                    then + rng.between(300, stall_ms + 30),
                    cut_off,
                ))
        }
        _ => {
            let links = match rng.percent(70) {
                true => Links {
                    from: vec![],
                    to: vec![NodeSelector::Holder],
                    traffic: Traffic::Session,
                },
                false => Links {
                    from: vec![NodeSelector::Holder],
                    to: vec![],
                    traffic: Traffic::Session,
                },
            };
            let late = rng.between(50, 380);
            let then = at + rng.between(600, 1200);
            let stall_ms = rng.between(1500, 2650);
            s.fault(delay(links, late, at, then - at + late))
                .fault(pause_daemon(NodeSelector::Holder, then, stall_ms))
                .fault(isolate(
                    NodeSelector::Holder,
                    then + late + rng.below(600),
                    stall_ms + cut_off,
                ))
        }
    }
}

#[expect(clippy::too_many_lines, reason = "a table of cases")]
fn raft_store_scenario(
    rng: &mut Rng,
    scenario_kind: ScenarioKind,
    at: u64,
    nodes: usize,
) -> Scenario {
    let mut s = Scenario::default();
    let crash =
        |node, down| Fault::at(at, FaultKind::CrashMachine { node, torn: false }).lasting(down);
    match scenario_kind {
        ScenarioKind::ForgottenVote => {
            let sync_ms = rng.between(60, 400);
            for n in 0..nodes {
                let kind = FaultKind::SlowDisk {
                    node: NodeSelector::Node(n),
                    disk: DiskSelector::Raft,
                    sync_ms,
                };
                s = s.fault(Fault::at(at, kind).lasting(9000));
            }
            // One follower misses the term that the other two agree on.
            let isolated = NodeSelector::Follower(0);
            let length = rng.between(1200, 3500);
            for links in [
                Links { from: vec![isolated], to: vec![], traffic: Traffic::Raft },
                Links { from: vec![], to: vec![isolated], traffic: Traffic::Raft },
            ] {
                s = s.fault(Fault::at(at + 50, FaultKind::Cut { links }).lasting(length));
            }
            s = match rng.percent(60) {
                true => s.act(
                    at + 150,
                    None,
                    OperatorAction::TransferLeadership { to: NodeSelector::Follower(1) },
                ),
                false => {
                    s.fault(pause_daemon(NodeSelector::Leader, at + 150, rng.between(900, 2000)))
                }
            };
            for n in 0..2 {
                let down = rng.between(100, 500);
                let hit = crash(NodeSelector::Follower(n), down)
                    .on(TriggerEvent::Elected, rng.below(120));
                s = s.fault(hit);
            }
            let cut_off = rng.between(2500, 6000);
            s.fault(
                isolate(NodeSelector::Leader, at, cut_off)
                    .on(TriggerEvent::Elected, rng.below(400)),
            )
        }
        ScenarioKind::ForgottenEntry => {
            let sync_ms = rng.between(40, 400);
            let all = rng.percent(60);
            for n in 0..nodes {
                let node = if all { NodeSelector::Node(n) } else { NodeSelector::Leader };
                let kind = FaultKind::SlowDisk { node, disk: DiskSelector::Raft, sync_ms };
                s = s.fault(Fault::at(at, kind).lasting(12_000));
            }
            // Force a Raft commit.
            let kind = match rng.below(3) {
                0 => {
                    return s
                        .act(
                            at + 100,
                            None,
                            OperatorAction::Switchover { target: NodeSelector::Standby(0) },
                        )
                        .fault(
                            crash(NodeSelector::Leader, rng.between(80, 900))
                                .on(TriggerEvent::Granted, rng.below(200)),
                        );
                }
                1 => FaultKind::KillGuard { node: NodeSelector::Holder },
                _ => FaultKind::CrashBackend { node: NodeSelector::Holder },
            };
            s = s.fault(Fault::at(at + 100, kind));
            let steps = [
                TriggerEvent::Closed,
                TriggerEvent::Closed,
                TriggerEvent::Granted,
                TriggerEvent::Recorded,
                TriggerEvent::Active,
            ];
            let event = *rng.pick(&steps);
            let after = rng.below(250);
            s = s.fault(crash(NodeSelector::Leader, rng.between(80, 3000)).on(event, after));
            let others = rng.below(3) as usize;
            for n in 0..others {
                let down = rng.between(80, 1500);
                let near = after + rng.below(3);
                s = s.fault(crash(NodeSelector::Follower(n), down).on(event, near));
            }
            s
        }
        _ => {
            let (leader, wiped) = two_distinct_nodes(rng, nodes);
            let (leader, wiped) = (NodeSelector::Node(leader), NodeSelector::Node(wiped));
            let gone = rng.between(2500, 6000);
            s = s.act(at, None, OperatorAction::TransferLeadership { to: leader });
            // The third controller is cut off from the leader, which commits with the other one.
            for n in (0..nodes).map(NodeSelector::Node).filter(|n| *n != leader && *n != wiped) {
                for links in between(n, leader, Traffic::Raft) {
                    s = s.fault(Fault::at(at + 900, FaultKind::Cut { links }).lasting(gone + 5000));
                }
            }
            s = s.act(
                at + 1300,
                None,
                OperatorAction::Switchover { target: NodeSelector::Standby(rng.index(2)) },
            );
            let off = rng.between(200, 900);
            let over = at + 900 + gone;
            let kind = FaultKind::WipeDisk { node: wiped, what: WipeScope::Raft };
            s.fault(Fault::at(over - off, kind).lasting(off)).fault(isolate(
                leader,
                over.saturating_sub(off) + rng.below(off + 900),
                rng.between(4000, 9000),
            ))
        }
    }
}

fn fencing_scenario(rng: &mut Rng, scenario_kind: ScenarioKind, at: u64) -> Scenario {
    let s = Scenario::default();
    let long = rng.between(4000, 14_000);
    let dead =
        |at| Fault::at(at, FaultKind::CrashDaemon { node: NodeSelector::Holder }).lasting(long);
    match scenario_kind {
        ScenarioKind::DaemonGone => match rng.percent(50) {
            true => s.fault(dead(at)),
            false => s.fault(pause_daemon(NodeSelector::Holder, at, long)),
        },
        ScenarioKind::DaemonGoneInPromotion => {
            let (kind, down) = random_outage(rng, NodeSelector::Holder);
            let event =
                *rng.pick(&[TriggerEvent::Promoted, TriggerEvent::Promoted, TriggerEvent::Granted]);
            s.fault(Fault::at(at, kind).lasting(down)).fault(dead(at + 1).on(event, rng.below(40)))
        }
        ScenarioKind::GranteeCut => {
            let (kind, down) = random_outage(rng, NodeSelector::Holder);
            let after = rng.below(150);
            let hit = match rng.percent(70) {
                true => isolate(NodeSelector::Holder, at + 1, long),
                false => pause_daemon(NodeSelector::Holder, at + 1, long.min(6000)),
            };
            s.fault(Fault::at(at, kind).lasting(down)).fault(hit.on(TriggerEvent::Granted, after))
        }
        ScenarioKind::PostmasterHangs => {
            s.fault(Fault::at(at, FaultKind::HangPostmaster { node: NodeSelector::Holder }))
        }
        ScenarioKind::OpeningDelayed => {
            // Longer than one attempt to open for writes, but not so long that the opening is
            // abandoned. Meanwhile the lost members return and have to acknowledge commits.
            let stall_ms = rng.between(1500, 7500);
            let node = NodeSelector::Holder;
            let kind = match rng.percent(70) {
                true => FaultKind::FailingSettings { node },
                false => FaultKind::Pause { node, processes: ProcessSelector::Postmaster },
            };
            let declines =
                FaultKind::FailingPromotion { node: NodeSelector::Standby(0), permanent: false };
            let s = match stall_ms % 2 {
                0 => s.fault(Fault::at(at, declines).lasting(stall_ms)),
                _ => s,
            };
            let blocking_fault =
                Fault::at(at, kind).lasting(stall_ms).on(TriggerEvent::Active, rng.below(4));
            match rng.percent(40) {
                true => s.act(
                    at + 1,
                    None,
                    OperatorAction::Switchover { target: NodeSelector::Standby(rng.index(2)) },
                ),
                false => s.fault(Fault::at(at + 1, FaultKind::KillGuard { node })),
            }
            .fault(blocking_fault)
        }
        // The guard's clock keeps running while its machine is suspended.
        _ => {
            let suspend_ms = rng.between(3200, 8000);
            let kind = FaultKind::Suspend { node: NodeSelector::Holder };
            s.fault(dead(at)).fault(Fault::at(at + rng.between(20, 1500), kind).lasting(suspend_ms))
        }
    }
}

#[expect(clippy::too_many_lines, reason = "a table of cases")]
fn durability_scenario(rng: &mut Rng, scenario_kind: ScenarioKind, at: u64) -> Scenario {
    let mut s = Scenario::default();
    let cut = |links, at, length| Fault::at(at, FaultKind::Cut { links }).lasting(length);
    let power_off =
        |node, at, down| Fault::at(at, FaultKind::CrashMachine { node, torn: false }).lasting(down);
    match scenario_kind {
        ScenarioKind::OneStandbyLags => {
            // When the primary fails, one standby lacks commits that the other has acknowledged.
            let lag_ms = rng.between(300, 4000);
            let which = rng.index(2);
            for links in
                between(NodeSelector::Holder, NodeSelector::Standby(which), Traffic::Replication)
            {
                s = s.fault(cut(links, at, lag_ms + rng.below(1500)));
            }
            if rng.percent(70) {
                let down = rng.between(1500, 14_000);
                s = s.fault(power_off(
                    NodeSelector::Standby(1 - which),
                    at + lag_ms - rng.below(300),
                    down,
                ));
            }
            let down = rng.between(1000, 14_000);
            s = s.fault(power_off(NodeSelector::Holder, at + lag_ms, down));
            if rng.percent(40) {
                let down = rng.between(1000, 10_000);
                s = s.fault(
                    power_off(NodeSelector::Holder, at + lag_ms + 1, down)
                        .on(TriggerEvent::Active, rng.below(900)),
                );
            }
            s
        }
        ScenarioKind::DroppedReturns => {
            // A standby that is being dropped from the synchronous configuration returns before the
            // primary knows, and is the only one to acknowledge the next commits.
            let which = rng.index(2);
            let (back, other) = (NodeSelector::Standby(which), NodeSelector::Standby(1 - which));
            let down = rng.between(1000, 3200);
            let daemon = FaultKind::CrashDaemon { node: back };
            s = s.fault(Fault::at(at, daemon).lasting(down));
            s = s.fault(Fault::at(at + 5, FaultKind::KillGuard { node: back }));
            let event = TriggerEvent::SyncChangeBegun;
            let stall_ms = rng.between(1000, 2800);
            s = s.fault(
                pause_daemon(NodeSelector::Holder, at + 5, stall_ms + 200).on(event, rng.below(15)),
            );
            for links in between(NodeSelector::Holder, other, Traffic::Replication) {
                s = s.fault(cut(links, at + 5, stall_ms + 1000).on(event, rng.below(15)));
            }
            s = s.fault(
                power_off(NodeSelector::Holder, at + 5, rng.between(5000, 14_000))
                    .on(event, stall_ms),
            );
            s.fault(power_off(back, at + 5, rng.between(4000, 14_000)).on(event, stall_ms - 1))
        }
        ScenarioKind::DivergedPrimaryReturns => {
            let unreplicated_ms = rng.between(1500, 6000);
            let links = Links {
                from: vec![NodeSelector::Holder],
                to: vec![],
                traffic: Traffic::Replication,
            };
            s.fault(cut(links, at, unreplicated_ms + 100))
                .fault(power_off(
                    NodeSelector::Holder,
                    at + unreplicated_ms,
                    rng.between(3300, 6500),
                ))
                .fault(
                    power_off(
                        NodeSelector::Holder,
                        at + unreplicated_ms + 1,
                        rng.between(7000, 14_000),
                    )
                    .on(TriggerEvent::Active, rng.between(10, 300)),
                )
        }
        ScenarioKind::RewoundTooSoon => {
            // One standby keeps lagging, and the old primary has WAL that the new one lacks.
            let lag_ms = rng.between(400, 1500);
            let unreplicated_only_ms = rng.between(100, 900);
            let behind = Links {
                from: vec![],
                to: vec![NodeSelector::Standby(1)],
                traffic: Traffic::Replication,
            };
            let links = Links {
                from: vec![NodeSelector::Holder],
                to: vec![],
                traffic: Traffic::Replication,
            };
            let wipe = FaultKind::WipeDisk { node: NodeSelector::Holder, what: WipeScope::Data };
            s.fault(cut(behind, at, lag_ms + 12_000))
                .fault(cut(links, at + lag_ms, unreplicated_only_ms))
                .fault(Fault::at(
                    at + lag_ms + unreplicated_only_ms,
                    FaultKind::KillGuard { node: NodeSelector::Holder },
                ))
                .fault(
                    Fault::at(at + lag_ms + unreplicated_only_ms, wipe)
                        .lasting(rng.between(200, 2000))
                        .on(TriggerEvent::RewindDone, rng.below(60)),
                )
        }
        ScenarioKind::CrashWithWaitingCommits => {
            // A backend crashes while commits wait, and then the node fails.
            let length = rng.between(1500, 4000);
            let links = Links {
                from: vec![NodeSelector::Holder],
                to: vec![],
                traffic: Traffic::Replication,
            };
            let crash = FaultKind::CrashBackend { node: NodeSelector::Holder };
            s.fault(cut(links, at, length + 2000))
                .fault(Fault::at(at + rng.between(100, 900), crash))
                .fault(power_off(NodeSelector::Holder, at + length, rng.between(5000, 15_000)))
        }
        ScenarioKind::FollowerLost => {
            // A lagging standby is told to follow a primary that it cannot reach.
            let lag_ms = rng.between(500, 2500);
            let behind = NodeSelector::Standby(1);
            for links in between(NodeSelector::Holder, behind, Traffic::Replication) {
                s = s.fault(cut(links, at, lag_ms + 200));
            }
            s = s.fault(power_off(NodeSelector::Holder, at + lag_ms, rng.between(2500, 6000)));
            let links = Links { from: vec![], to: vec![], traffic: Traffic::Replication };
            let unreachable_ms = rng.between(500, 3000);
            s = s.fault(
                cut(links, at + 1, unreachable_ms + 600).on(TriggerEvent::Granted, rng.below(50)),
            );
            s.fault(
                power_off(NodeSelector::Holder, at + 1, rng.between(8000, 15_000))
                    .on(TriggerEvent::Recorded, rng.between(50, unreachable_ms)),
            )
        }
        _ => {
            // A standby that acknowledged commits is re-cloned from a lagging one.
            let before = rng.between(100, 900);
            for links in
                between(NodeSelector::Holder, NodeSelector::Standby(1), Traffic::Replication)
            {
                s = s.fault(cut(links, at, 9000));
            }
            let kind =
                FaultKind::WipeDisk { node: NodeSelector::Standby(0), what: WipeScope::Data };
            s.fault(Fault::at(at + before, kind).lasting(rng.between(50, 300))).fault(
                power_off(NodeSelector::Holder, at, 12_000)
                    .on(TriggerEvent::CopyDone, rng.below(400)),
            )
        }
    }
}
