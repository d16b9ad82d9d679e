//! Tests that every trigger event is emitted. Otherwise a fault that waits for it would never fire,
//! and its scenario would check nothing.

use quorate_sim::run::failure::run_and_report;
use quorate_world::schedule::{
    Fault, FaultKind, FaultPlan, NodeSelector, OperatorAction, PlannedOperation, Profile, Topology,
    TriggerEvent, WipeScope, generate,
};

/// Enumerates the events. A new event needs an arm here and a cause in the test below.
fn next_event(event: TriggerEvent) -> Option<TriggerEvent> {
    Some(match event {
        TriggerEvent::Elected => TriggerEvent::Closed,
        TriggerEvent::Closed => TriggerEvent::Sealed,
        TriggerEvent::Sealed => TriggerEvent::Granted,
        TriggerEvent::Granted => TriggerEvent::Promoted,
        TriggerEvent::Promoted => TriggerEvent::Recorded,
        TriggerEvent::Recorded => TriggerEvent::Active,
        TriggerEvent::Active => TriggerEvent::SyncChangeBegun,
        TriggerEvent::SyncChangeBegun => TriggerEvent::SyncChangeEnded,
        TriggerEvent::SyncChangeEnded => TriggerEvent::Streams,
        TriggerEvent::Streams => TriggerEvent::RewindBegun,
        TriggerEvent::RewindBegun => TriggerEvent::RewindDone,
        TriggerEvent::RewindDone => TriggerEvent::CopyBegun,
        TriggerEvent::CopyBegun => TriggerEvent::CopyDone,
        TriggerEvent::CopyDone => TriggerEvent::HandOver,
        TriggerEvent::HandOver => return None,
    })
}

#[test]
fn every_event_triggers_its_fault() {
    let events: Vec<TriggerEvent> =
        std::iter::successors(Some(TriggerEvent::Elected), |e| next_event(*e)).collect();
    let harmless = FaultKind::WallStep { node: NodeSelector::Node(0), by_ms: 1 };
    let mut faults: Vec<Fault> =
        events.iter().map(|event| Fault::at(0, harmless.clone()).on(*event, 0)).collect();
    // Clients keep writing to the isolated primary, so it must be rewound.
    faults.push(
        Fault::at(9000, FaultKind::Isolate { node: NodeSelector::Holder, clients: false })
            .lasting(8000),
    );
    let wiped = FaultKind::WipeDisk { node: NodeSelector::Standby(0), what: WipeScope::Data };
    faults.push(Fault::at(45_000, wiped).lasting(100));
    let what = OperatorAction::Switchover { target: NodeSelector::Standby(0) };
    let operations = vec![PlannedOperation { at_ms: 35_000, on: None, what }];
    let mut plan = generate(1, Profile::Follower).fast(true);
    plan.settings.workload = Default::default();
    let report = run_and_report(&FaultPlan {
        topology: Topology::uniform(3),
        faults,
        operations,
        horizon_ms: 70_000,
        ..plan
    });
    for (number, event) in events.iter().enumerate() {
        assert!(report.contains(&format!("fault     {number} begins")), "{event}:\n{report}");
    }
}
