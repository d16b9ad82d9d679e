//! Tests of controllers without members: production Raft and the planner in the simulated world.
//! Tests that do not concern Raft's own store also run with the fast consensus model.

use std::ops::ControlFlow;
use std::process::Command as Process;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use quorate_controller::Consensus as _;
use quorate_domain::state::ClusterSpec;
use quorate_domain::state::command::{Change, Command};
use quorate_domain::state::feature_level::FeatureLevel;
use quorate_sim::world::Sim;
use quorate_types::{ClusterName, MemberName, WallMillis};
use quorate_world::schedule::{
    self, ControllerRole, Fault, FaultKind, FaultPlan, NodeSelector, OperatorAction,
    PlannedOperation, Profile, Topology, WipeScope,
};
use quorate_world::{exec, net};

/// Builds a plan with voters followed by spare controllers, and with no members or faults.
fn plan(seed: u64, voters: usize, spares: usize) -> FaultPlan {
    let mut plan = schedule::generate(seed, Profile::Calm);
    plan.topology = Topology::uniform(voters + spares);
    for (i, node) in plan.topology.nodes.iter_mut().enumerate() {
        node.member = None;
        if i >= voters {
            node.controller = ControllerRole::Spare;
        }
    }
    (plan.faults, plan.operations) = (Vec::new(), Vec::new());
    plan
}

fn started(plan: &FaultPlan) -> Sim {
    let sim = Sim::build(plan);
    sim.start();
    sim
}

fn run(sim: &Sim, for_ms: u64) {
    let until = exec::now() / 1_000_000 + for_ms;
    let end = sim.run_until(until, &mut |_| ControlFlow::Continue(()));
    assert_eq!(end, ControlFlow::Continue(()));
    assert_eq!(sim.world().take_panics(), []);
    assert_eq!(sim.observer().observed().checker.violation(), None);
}

/// Runs until a condition holds.
fn run_until(sim: &Sim, what: &str, limit_ms: u64, mut holds: impl FnMut(&Sim) -> bool) {
    for _ in 0..limit_ms.div_ceil(10) {
        if holds(sim) {
            return;
        }
        run(sim, 10);
    }
    panic!("timed out waiting until {what}");
}

fn leader(sim: &Sim) -> usize {
    run_until(sim, "a Raft leader is elected", 60_000, |sim| sim.leader().is_some());
    sim.leader().unwrap()
}

fn command(name: &str) -> Command {
    let spec = ClusterSpec::new(vec![MemberName::new("m0").unwrap()]);
    let cluster = ClusterName::new(name).unwrap();
    Command { cluster, at: WallMillis(1), change: Change::CreateCluster { spec } }
}

/// Proposes a new cluster on a node. The returned flag is set when the proposal succeeds.
fn propose(sim: &Sim, node: usize, name: &str) -> Arc<Mutex<bool>> {
    let created = Arc::new(Mutex::new(false));
    if let (Some(controller), Some(scope)) =
        (sim.nodes()[node].active_controller(), sim.nodes()[node].daemon())
    {
        let (done, command) = (created.clone(), command(name));
        drop(exec::spawn_on(scope, async move {
            let outcome = controller.raft.propose(command, Duration::from_secs(2)).await;
            *done.lock().unwrap() |= outcome.is_ok();
        }));
    }
    created
}

/// Creates a cluster through the current leader.
fn create(sim: &Sim, name: &str) {
    for _ in 0..30 {
        let created = propose(sim, leader(sim), name);
        for _ in 0..220 {
            if *created.lock().unwrap() {
                return;
            }
            run(sim, 10);
        }
    }
    panic!("cluster {name} was not created");
}

fn clusters(sim: &Sim, node: usize) -> usize {
    let seen = sim.observer().observed();
    seen.applied.get(&node).map_or(0, |applied| applied.state.clusters.len())
}

fn await_cluster_count(sim: &Sim, nodes: &[usize], count: usize) {
    run_until(sim, "all nodes have the expected clusters", 60_000, |sim| {
        nodes.iter().all(|node| clusters(sim, *node) == count)
    });
}

/// Runs a scenario with a daemon crash and a power loss, and returns its trace hash.
fn run_crash_scenario(seed: u64) -> u64 {
    let sim = started(&plan(seed, 3, 0));
    create(&sim, "a");
    let node = leader(&sim);
    sim.nodes()[node].kill_daemon();
    create(&sim, "b");
    let other = leader(&sim);
    sim.nodes()[other].power_off(false);
    run(&sim, 3_000);
    sim.nodes()[other].power_on();
    create(&sim, "c");
    await_cluster_count(&sim, &[0, 1, 2], 3);
    sim.world().trace_hash()
}

#[test]
fn group_survives_crashes_deterministically() {
    let hashes: Vec<u64> = (0..4).map(run_crash_scenario).collect();
    assert_eq!(hashes, (0..4).map(run_crash_scenario).collect::<Vec<_>>());
    assert!(hashes.windows(2).all(|pair| pair[0] != pair[1]));
}

#[test]
fn print_hash() {
    println!("hash of 7: {:016x}", run_crash_scenario(7));
}

#[test]
fn runs_are_identical_across_processes() {
    let hash = || {
        let exe = std::env::current_exe().unwrap();
        let output =
            Process::new(exe).args(["--exact", "group::print_hash", "--nocapture"]).output();
        let text = String::from_utf8(output.unwrap().stdout).unwrap();
        let at = text.find("hash of 7: ").unwrap() + 11;
        text[at..at + 16].to_owned()
    };
    assert_eq!(hash(), hash());
}

/// Starts a group whose followers have been in contact with their leader, and returns the leader.
fn settled(seed: u64, voters: usize) -> (Sim, usize) {
    let sim = started(&plan(seed, voters, 0));
    create(&sim, "a");
    run(&sim, 1_000 + 37 * seed);
    let leader = leader(&sim);
    (sim, leader)
}

/// A regular election begins 850 ms after the last heartbeat, so at least 650 ms after the loss.
#[test]
fn dead_leader_is_replaced_before_the_election_timeout() {
    for seed in 0..8 {
        let (sim, old) = settled(seed, if seed < 4 { 3 } else { 5 });
        if seed % 2 == 0 {
            sim.nodes()[old].hold(true);
            sim.nodes()[old].kill_daemon();
        } else {
            sim.nodes()[old].power_off(false);
        }
        let is_replaced = |sim: &Sim| sim.leader().is_some_and(|new| new != old);
        run_until(&sim, &format!("seed {seed} has another leader"), 640, is_replaced);
    }
}

#[test]
fn one_broken_link_causes_no_election() {
    let (sim, old) = settled(0, 3);
    let term = |sim: &Sim| sim.observer().observed().roles.values().map(|role| role.term).max();
    let before = term(&sim);
    let [a, b] = [old, (old + 1) % 3].map(|node| sim.nodes()[node].location().machine);
    net::cut(a, b, true);
    net::cut(b, a, true);
    run(&sim, 5_000);
    assert_eq!((sim.leader(), term(&sim)), (Some(old), before));
}

#[test]
fn a_wiped_store_is_refused() {
    for fast in [false, true] {
        let sim = started(&plan(11, 3, 0).fast(fast));
        create(&sim, "a");
        await_cluster_count(&sim, &[0, 1, 2], 1);
        let node = &sim.nodes()[(leader(&sim) + 1) % 3];
        node.power_off(false);
        node.disk().wipe();
        node.power_on();
        sim.world().keep_trace(true);
        run(&sim, 20_000);
        assert!(node.active_controller().is_none(), "the wiped controller is running");
        let trace = sim.world().take_trace();
        assert!(trace.iter().any(|line| line.contains("its disk was wiped")));
        create(&sim, "b");
    }
}

#[test]
fn lagging_follower_receives_snapshot() {
    let mut plan = plan(12, 3, 0);
    (plan.settings.snapshot_entries, plan.settings.keep_entries) = (20, 5);
    let sim = started(&plan);
    create(&sim, "a");
    let node = (leader(&sim) + 1) % 3;
    sim.nodes()[node].power_off(false);
    // Purging starts once a snapshot covers 256 entries.
    for _ in 0..300 {
        create(&sim, "b");
    }
    // The leader retains entries for an unreachable follower, but the other follower does not.
    sim.nodes()[leader(&sim)].power_off(false);
    sim.world().keep_trace(true);
    sim.nodes()[node].power_on();
    create(&sim, "c");
    let trace = sim.world().take_trace();
    assert!(trace.iter().any(|line| line.contains(" snapshot ")), "no snapshot was sent");
    sim.nodes().iter().for_each(quorate_sim::node::SimNode::power_on);
    await_cluster_count(&sim, &[0, 1, 2], 3);
}

#[test]
fn failed_store_is_reopened_in_process() {
    for fast in [false, true] {
        let sim = started(&plan(13, 3, 0).fast(fast));
        create(&sim, "a");
        let node = leader(&sim);
        let daemon = sim.nodes()[node].daemon();
        sim.nodes()[node].disk().set_failing(true);
        propose(&sim, node, "b");
        run_until(&sim, "the controller with the failing disk stops", 10_000, |sim| {
            sim.nodes()[node].active_controller().is_none()
        });
        create(&sim, "b");
        sim.nodes()[node].disk().set_failing(false);
        await_cluster_count(&sim, &[0, 1, 2], 2);
        assert_eq!(sim.nodes()[node].daemon(), daemon);
        // With a stuck disk, the leader steps down and later rejoins.
        let node = leader(&sim);
        sim.nodes()[node].disk().set_stuck(true);
        propose(&sim, node, "c");
        run_until(&sim, "another controller is leader", 20_000, |sim| {
            sim.leader().is_some_and(|l| l != node)
        });
        create(&sim, "c");
        sim.nodes()[node].disk().set_stuck(false);
        await_cluster_count(&sim, &[0, 1, 2], 3);
    }
}

/// Runs controllers under a plan's faults, with a command every 300 ms. Returns the trace hash.
fn run_under_faults(seed: u64, fast: bool) -> u64 {
    let mut plan = schedule::generate(seed, Profile::All).fast(fast);
    plan.topology.nodes.iter_mut().for_each(|node| node.member = None);
    let sim = started(&plan);
    let end = plan.horizon_ms + 40_000;
    let mut proposals = 0;
    while exec::now() / 1_000_000 < end {
        run(&sim, 300);
        if let Some(leader) = sim.leader() {
            proposals += 1;
            drop(propose(&sim, leader, &format!("c{}", proposals % 7)));
        }
    }
    assert!(sim.leader().is_some(), "seed {seed}: no Raft leader");
    create(&sim, "last");
    sim.world().trace_hash()
}

#[test]
fn faults_do_not_make_controllers_disagree() {
    for seed in 0..5 {
        run_under_faults(seed, false);
    }
    for seed in 0..10 {
        run_under_faults(seed, true);
    }
    assert_eq!(run_under_faults(3, false), run_under_faults(3, false));
    assert_eq!(run_under_faults(3, true), run_under_faults(3, true));
}

#[test]
fn controllers_can_be_added_replaced_and_removed() {
    for (fast, upgraded) in [(false, false), (false, true), (true, false), (true, true)] {
        let mut plan = plan(21, 3, 1).fast(fast);
        plan.settings.upgraded = upgraded;
        plan.horizon_ms = 60_000;
        let node = NodeSelector::Node(1);
        plan.faults = vec![
            Fault::at(25_000, FaultKind::WipeDisk { node, what: WipeScope::Raft }).lasting(2_000),
        ];
        let act = |at_ms, what| PlannedOperation { at_ms, on: None, what };
        plan.operations = vec![
            act(5_000, OperatorAction::AddController { node: 3 }),
            act(15_000, OperatorAction::TransferLeadership { to: NodeSelector::Node(3) }),
            act(30_000, OperatorAction::ReplaceController { node }),
            act(45_000, OperatorAction::RemoveController { node: NodeSelector::Node(0) }),
        ];
        let sim = started(&plan);
        let voters = |sim: &Sim| -> Vec<u64> {
            let controller = sim.nodes()[leader(sim)].active_controller().unwrap();
            controller.raft.metrics().voters.keys().copied().collect()
        };
        // A spare that starts with the founders is refused, and its daemon restarts after 11 s.
        run(&sim, 14_000);
        assert_eq!(voters(&sim), [1, 2, 3, 4]);
        run(&sim, 6_000);
        assert_eq!(leader(&sim), 3);
        create(&sim, "a");
        run(&sim, 20_000);
        assert_eq!(voters(&sim), [1, 3, 4, 5]);
        run_until(&sim, "controller 1 is removed", 40_000, |sim| voters(sim) == [3, 4, 5]);
        create(&sim, "b");
        await_cluster_count(&sim, &[1, 2, 3], 2);
        let state = sim.observer().observed().newest.state.clone();
        assert!(
            state.nodes.change.is_none()
                && state.nodes.is_fully_removed(1)
                && state.nodes.is_fully_removed(2)
        );
        assert_eq!(
            state.level,
            if upgraded { FeatureLevel::KNOWN } else { plan.settings.spec.required_level() }
        );
    }
}
