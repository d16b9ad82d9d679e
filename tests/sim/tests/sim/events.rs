//! Tests that every trigger event is emitted. Otherwise a fault that waits for it would never fire,
//! and its scenario would check nothing.

use quorate_sim::run::failure::run_and_report;
use quorate_sim::run::runner::{FinishedRun, Verbosity, run_plan};
use quorate_world::schedule::{
    Fault, FaultKind, FaultPlan, NodeSelector, OperatorAction, PlannedOperation, Profile, Topology,
    TriggerEvent, WipeScope, generate,
};

/// Enumerates the events, in one sequence for each test below. A new event needs an arm here and a
/// cause in its test.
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
        TriggerEvent::Converting => TriggerEvent::Packaged,
        TriggerEvent::Packaged => TriggerEvent::Linked,
        TriggerEvent::Linked => TriggerEvent::Upgraded,
        TriggerEvent::Upgraded => TriggerEvent::Swapping,
        TriggerEvent::Swapping => TriggerEvent::Reverted,
        TriggerEvent::SourceStopping => TriggerEvent::SourceStopped,
        TriggerEvent::SourceStopped => TriggerEvent::Holding,
        TriggerEvent::Holding => TriggerEvent::Fenced,
        TriggerEvent::Fenced => TriggerEvent::Released,
        TriggerEvent::HandOver | TriggerEvent::Reverted | TriggerEvent::Released => return None,
    })
}

/// Returns the events from `first` on, and a harmless fault for each.
fn triggered_faults(first: TriggerEvent) -> (Vec<TriggerEvent>, Vec<Fault>) {
    let events: Vec<TriggerEvent> =
        std::iter::successors(Some(first), |e| next_event(*e)).collect();
    let harmless = FaultKind::WallStep { node: NodeSelector::Node(0), by_ms: 1 };
    let faults = events.iter().map(|event| Fault::at(0, harmless.clone()).on(*event, 0)).collect();
    (events, faults)
}

fn assert_triggered(events: &[TriggerEvent], report: &str) {
    for (number, event) in events.iter().enumerate() {
        assert!(report.contains(&format!("fault     {number} begins")), "{event}:\n{report}");
    }
}

#[test]
fn upgrade_and_its_reversal_complete_and_trigger_their_faults() {
    let (events, faults) = triggered_faults(TriggerEvent::Converting);
    let keep_back = Some(NodeSelector::Standby(0));
    let upgrade = OperatorAction::Upgrade { keep_back, check_only: false };
    let operations = [(10_000, upgrade), (20_000, OperatorAction::RevertUpgrade)]
        .map(|(at_ms, what)| PlannedOperation { at_ms, on: None, what })
        .to_vec();
    let mut plan = generate(1, Profile::Follower).fast(true);
    plan.settings.upgraded = true;
    let plan = FaultPlan { faults, operations, horizon_ms: 30_000, ..plan };
    let FinishedRun { outcome, report, .. } = run_plan(&plan, Verbosity::Report);
    assert_eq!((outcome.upgrades, outcome.reverts, outcome.found), (1, 1, None), "{report}");
    assert_triggered(&events, &report);
}

#[test]
fn cutovers_complete_and_trigger_their_faults() {
    let ((events, faults), run) =
        (triggered_faults(TriggerEvent::SourceStopping), Default::default());
    let operations = [
        (12_000, OperatorAction::StopSource { clean: true, fails_over: true, standby_lags: false }),
        (17_000, OperatorAction::Promote { run, waits_for_stop: false }),
        (22_000, OperatorAction::Demote { run }),
        (27_000, OperatorAction::Promote { run, waits_for_stop: true }),
    ]
    .map(|(at_ms, what)| PlannedOperation { at_ms, on: None, what })
    .to_vec();
    let plan = FaultPlan {
        faults,
        operations,
        horizon_ms: 32_000,
        ..generate(8, Profile::Cutover).fast(true)
    };
    let FinishedRun { outcome, report, .. } = run_plan(&plan, Verbosity::Report);
    assert_eq!((outcome.promotions, outcome.demotions, outcome.found), (2, 1, None), "{report}");
    assert_triggered(&events, &report);
}

#[test]
fn every_event_triggers_its_fault() {
    let (events, mut faults) = triggered_faults(TriggerEvent::Elected);
    // Clients keep writing to the isolated primary, so it must be rewound.
    faults.push(
        Fault::at(15_000, FaultKind::Isolate { node: NodeSelector::Holder, clients: false })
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
    assert_triggered(&events, &report);
}
