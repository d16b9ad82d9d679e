//! Tests of complete simulated nodes (controllers, agents and databases) without clients.

use std::ops::ControlFlow;

use quorate_sim::world::Sim;
use quorate_world::exec;
use quorate_world::schedule::{
    self, Fault, FaultKind, FaultPlan, NodeSelector, OperatorAction, PlannedOperation, Profile,
    Topology,
};

fn plan(seed: u64, nodes: usize) -> FaultPlan {
    let mut plan = schedule::generate(seed, Profile::Calm);
    plan.topology = Topology::uniform(nodes);
    let members = plan.topology.members();
    plan.settings.spec.bootstrap_members =
        members.iter().map(|n| Topology::member_name(*n)).collect();
    (plan.faults, plan.operations) = (Vec::new(), Vec::new());
    plan.horizon_ms = 60_000;
    plan
}

fn run(sim: &Sim, until_ms: u64) {
    let end = sim.run_until(until_ms, &mut |_| ControlFlow::Continue(()));
    assert_eq!(end, ControlFlow::Continue(()));
    assert_eq!(sim.world().take_panics(), []);
    assert_eq!(sim.observer().observed().checker.violation(), None);
}

/// Runs until a member accepts writes in an epoch greater than `above`, with at least `standbys`
/// streaming from it. Returns its node and epoch.
fn await_primary(sim: &Sim, what: &str, above: u64, standbys: usize) -> (usize, u64) {
    let limit = exec::now() / 1_000_000 + 60_000;
    loop {
        if let [(node, epoch)] = sim.databases().writers()[..]
            && epoch > above
            && sim.databases().streaming_count(epoch) >= standbys
        {
            return (node, epoch);
        }
        let now = exec::now() / 1_000_000;
        if now >= limit {
            for line in sim.world().take_trace().iter().filter(|l| l.contains(" log ")) {
                eprintln!("{line}");
            }
            panic!("timed out waiting until {what}");
        }
        run(sim, now + 20);
    }
}

#[test]
fn cluster_starts_and_fails_over() {
    for seed in 0..2 {
        let sim = Sim::build(&plan(seed, 3));
        sim.world().keep_trace(true);
        sim.start();
        let (first, epoch) = await_primary(&sim, "the cluster starts", 0, 2);
        let crash = FaultKind::CrashBackend { node: NodeSelector::Node(first) };
        sim.databases().begin_fault(sim.nodes()[first].location(), 0, &crash);
        await_primary(&sim, "the cluster fails over", epoch, 2);
        // Failover needs a synchronous standby, so wait for one.
        run(&sim, exec::now() / 1_000_000 + 12_000);
        let (second, epoch) = await_primary(&sim, "both standbys are still streaming", epoch, 2);
        sim.nodes()[second].power_off(false);
        await_primary(&sim, "another member is primary", epoch, 0);
        sim.nodes()[second].power_on();
        await_primary(&sim, "the old primary rejoins", epoch, 2);
    }
}

#[test]
fn planned_faults_and_operations_are_executed() {
    let mut plan = plan(5, 3);
    let leader = NodeSelector::Leader;
    plan.faults = vec![
        Fault::at(12_000, FaultKind::CrashDaemon { node: NodeSelector::Holder }).lasting(2_000),
        Fault::at(20_000, FaultKind::Isolate { node: leader, clients: false }).lasting(4_000),
        Fault::at(40_000, FaultKind::CrashMachine { node: NodeSelector::Holder, torn: true })
            .lasting(3_000),
    ];
    let target = NodeSelector::Standby(0);
    // Late enough for a former primary to have been rewound.
    plan.operations = vec![PlannedOperation {
        at_ms: 37_000,
        on: None,
        what: OperatorAction::Switchover { target },
    }];
    let hash = || {
        let sim = Sim::build(&plan);
        sim.start();
        run(&sim, 60_000);
        await_primary(&sim, "the cluster recovers in epoch 4 or later", 3, 2);
        let observed = sim.observer().observed();
        let texts: Vec<String> =
            observed.event_log.entries().iter().map(|entry| entry.text.clone()).collect();
        assert!(texts.iter().any(|t| t.contains("operation")), "{texts:#?}");
        sim.world().trace_hash()
    };
    assert_eq!(hash(), hash());
}
