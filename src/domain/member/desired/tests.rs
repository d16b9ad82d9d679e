//! Tests of each member's desired state in every phase of a cluster's life cycle.

use quorate_types::{Epoch, NodeName};

use super::{DesiredState, desired, desired_on};
use crate::fixture::{Bench, SYSTEM, activation, any, grant, guard, holder, m, promotion, sealed};
use crate::state::command::Change;
use crate::state::{CloseReason, SynchronousMode};

fn desired_states(bench: &Bench) -> Vec<String> {
    let describe = |name: &str| match desired(bench.state(), &m(name)) {
        DesiredState::Register => "register".to_owned(),
        DesiredState::Removed => "removed".to_owned(),
        DesiredState::Adopt { epoch, .. } => format!("adopt {epoch}"),
        DesiredState::Wait { .. } => "wait".to_owned(),
        DesiredState::Bootstrap => "bootstrap".to_owned(),
        DesiredState::Sealed { promise } => format!("sealed {promise}"),
        DesiredState::Primary(d) => match d.handover {
            Some(to) => format!("primary {} to {to}", d.epoch),
            None => format!("primary {}", d.epoch),
        },
        DesiredState::Follow(d) => {
            format!("follow {} {}{}", d.primary, d.epoch, if d.active { "" } else { " early" })
        }
    };
    ["a", "b", "x"].map(describe).to_vec()
}

#[test]
fn desired_state_follows_cluster_life_cycle() {
    let mut bench = Bench::registered("a b", SynchronousMode::Quorum, 1);
    assert_eq!(desired_states(&bench), ["wait", "wait", "register"]);
    bench.ok(Change::BeginBootstrap { member: m("a") });
    assert_eq!(desired_states(&bench), ["bootstrap", "wait", "register"]);
    bench.ok(Change::FinishBootstrap { member: m("a"), system_id: SYSTEM, epoch: Epoch(1) });
    assert_eq!(desired_states(&bench), ["sealed 2", "sealed 2", "register"]);
    let change = grant(&bench, "a", vec![holder("a", 2, 1, 100, 1)], any(2, 1, "b"));
    bench.ok(change);
    assert_eq!(desired_states(&bench), ["primary 2", "sealed 2", "register"]);
    let change = promotion(&bench, 200);
    bench.ok(change);
    assert_eq!(desired_states(&bench), ["primary 2", "follow a 2 early", "register"]);
    let change = activation(&bench);
    bench.ok(change);
    assert_eq!(desired_states(&bench), ["primary 2", "follow a 2", "register"]);
    bench.ok(Change::StartSwitchover {
        expect_epoch: Epoch(2),
        target: m("b"),
        by: "test".to_owned(),
        requires_slots: false,
    });
    assert_eq!(desired_states(&bench), ["primary 2 to b", "follow a 2", "register"]);
    bench.close(CloseReason::Switchover, true);
    assert_eq!(desired_states(&bench), ["sealed 3", "sealed 3", "register"]);
    let change = grant(&bench, "b", vec![sealed("b", 3, 2, 300)], any(3, 1, "a"));
    bench.ok(change);
    assert_eq!(
        desired_states(&bench),
        ["sealed 3", "primary 3", "register"],
        "the new primary is not told to switch over again"
    );
}

#[test]
fn primary_duty_has_guard_and_all_sync_configs() {
    let mut bench = Bench::active("a b c", 1);
    bench.close(CloseReason::Crashed, true);
    let two = vec![sealed("b", 3, 2, 300), sealed("c", 3, 2, 300)];
    let change = grant(&bench, "b", two, any(3, 1, "c"));
    bench.ok(change);
    let DesiredState::Primary(duty) = desired(bench.state(), &m("b")) else {
        panic!("b is not told to be primary")
    };
    assert_eq!(duty.guard, guard(b'b'));
    assert_eq!(duty.syncs, bench.state().syncs);
    assert_eq!(duty.syncs.last().map(|c| c.epoch), Some(Epoch(3)));
    assert_eq!(duty.others, [m("a"), m("c")]);
}

#[test]
fn tags_select_upstream_and_clone_sources() {
    // (tags, upstream of each of b, c, d under primary a)
    type Tags = &'static [(&'static str, &'static str)];
    let table: [(Tags, [&str; 3]); 6] = [
        (&[], ["", "", ""]),
        (&[("c", "b"), ("d", "c")], ["", "b", "c"]),
        (&[("c", "a"), ("d", "x")], ["", "", ""]),
        // A cycle is ignored, and so is a chain that leads into one.
        (&[("b", "c"), ("c", "b"), ("d", "c")], ["", "", ""]),
        // A chain ends at the primary, whatever the primary's own tag says.
        (&[("a", "d"), ("d", "c"), ("c", "a")], ["", "", "c"]),
        (&[("b", "d"), ("a", "b")], ["d", "", ""]),
    ];
    for (tags, want) in table {
        let mut state = Bench::active("a b c d", 1).state().clone();
        state.syncs.clear();
        for (name, upstream) in tags {
            state.members.get_mut(&m(name)).unwrap().tags.replicatefrom = Some(m(upstream));
        }
        for name in ["a", "d"] {
            state.members.get_mut(&m(name)).unwrap().tags.clonefrom = true;
        }
        for (name, want) in ["b", "c", "d"].into_iter().zip(want) {
            let DesiredState::Follow(duty) = desired(&state, &m(name)) else { panic!("{name}") };
            let found = duty.upstream.as_ref().map_or("", |u| u.member.as_str());
            assert_eq!(found, want, "{name} under {tags:?}");
            let (from, address) = duty.streams_from();
            assert_eq!(from.as_str(), if want.is_empty() { "a" } else { want });
            assert_eq!(address, state.members[from].address);
            assert_eq!(duty.without_upstream().streams_from().0, &m("a"));
            let sources: Vec<_> = duty.clone_sources.iter().map(|s| s.member.as_str()).collect();
            assert_eq!(sources, if name == "d" { vec![] } else { vec!["d"] });
        }
    }
}

#[test]
fn member_bound_to_another_node_is_treated_as_removed() {
    let mut bench = Bench::active("a b", 1);
    let on = |bench: &Bench, name: &str, node: &str| {
        desired_on(bench.state(), &m(name), &NodeName::new(node).unwrap())
    };
    for name in ["a", "b", "x"] {
        let home = format!("node-{name}");
        assert_eq!(on(&bench, name, &home), desired(bench.state(), &m(name)), "{name}");
    }
    // The old node neither streams under the registered member's slot name nor becomes primary.
    assert_eq!(on(&bench, "b", "node-old"), DesiredState::Removed);
    assert_eq!(on(&bench, "a", "node-old"), DesiredState::Removed);
    bench.close(CloseReason::Crashed, true);
    assert_eq!(
        on(&bench, "b", "node-old"),
        DesiredState::Removed,
        "b on the old node is not sealed during a failover"
    );
}
