//! Tests that every trigger event is emitted. Otherwise a fault that waits for it would never fire,
//! and its scenario would check nothing.

use quorate_sim::run::failure::told;
use quorate_world::schedule::{
    Act, Event, Fault, Kind, Operation, Plan, Profile, Topology, Who, Wipe, generate,
};

/// Enumerates the events. A new event needs an arm here and a cause in the test below.
fn next(event: Event) -> Option<Event> {
    Some(match event {
        Event::Elected => Event::Closed,
        Event::Closed => Event::Sealed,
        Event::Sealed => Event::Granted,
        Event::Granted => Event::Promoted,
        Event::Promoted => Event::Recorded,
        Event::Recorded => Event::Active,
        Event::Active => Event::SyncChangeBegun,
        Event::SyncChangeBegun => Event::SyncChangeEnded,
        Event::SyncChangeEnded => Event::Streams,
        Event::Streams => Event::RewindBegun,
        Event::RewindBegun => Event::RewindDone,
        Event::RewindDone => Event::CopyBegun,
        Event::CopyBegun => Event::CopyDone,
        Event::CopyDone => Event::HandOver,
        Event::HandOver => return None,
    })
}

#[test]
fn every_event_strikes_the_fault_that_waits_for_it() {
    let events: Vec<Event> = std::iter::successors(Some(Event::Elected), |e| next(*e)).collect();
    let harmless = Kind::WallStep { node: Who::Node(0), by_ms: 1 };
    let mut faults: Vec<Fault> =
        events.iter().map(|event| Fault::at(0, harmless.clone()).on(*event, 0)).collect();
    // Clients keep writing to the isolated primary, so it must be rewound.
    faults.push(Fault::at(9000, Kind::Isolate { node: Who::Holder, clients: false }).lasting(8000));
    let wiped = Kind::WipeDisk { node: Who::Standby(0), what: Wipe::Data };
    faults.push(Fault::at(45_000, wiped).lasting(100));
    let what = Act::Switchover { target: Who::Standby(0) };
    let operations = vec![Operation { at_ms: 35_000, on: None, what }];
    let mut plan = generate(1, Profile::Follower).fast(true);
    plan.settings.workload = Default::default();
    let story =
        told(&Plan { topology: Topology::of(3), faults, operations, horizon_ms: 70_000, ..plan });
    for (number, event) in events.iter().enumerate() {
        assert!(story.contains(&format!("fault     {number} begins")), "{event}:\n{story}");
    }
}
