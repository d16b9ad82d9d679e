//! Tests of the rules that postpone a failover while the Raft leader is more likely at fault.

use quorate_types::{ClusterName, Epoch, NodeName};

use crate::ControlState;
use crate::fixture::{Bench, TERM, TestLeader, at_ms, cluster, m, rules, standby};
use crate::plan::tests::healthy_cluster;
use crate::protocol::lease::LeaderLedger;
use crate::protocol::overload::{is_mass_outage, recovery_period};
use crate::state::feature_level::FeatureLevel;
use crate::state::observation::MemberCondition;

/// Reports both standbys. Those in `down` find the primary's host down.
fn report_standbys(leader: &mut TestLeader, down: &str) {
    for name in ["b", "c"] {
        let mut report = standby(name, 2, 500);
        if let MemberCondition::Standby(view) = &mut report.condition {
            view.gone = down.contains(name).then_some(Epoch(2));
        }
        leader.receive(name, report);
    }
}

#[test]
fn missing_renewals_close_an_epoch_later_unless_the_standbys_find_the_host_down() {
    // (ms that the leader was late, mass outage, standbys that find the host down, ms until the
    // epoch is closed)
    let table = [
        (0, false, "", 2_200),
        (1_500, false, "", 3_700),
        (1_500, false, "b", 3_700),
        (1_500, false, "b c", 2_200),
        (0, true, "", 32_200),
        (0, true, "b c", 2_200),
        (60_000, false, "", 32_200),
    ];
    for row @ (late_ms, mass_outage, down, after_ms) in table {
        let (bench, mut leader) = healthy_cluster("a b c", 1);
        leader.observed.level = FeatureLevel::THIRD;
        leader.ledger.mass_outage = mass_outage;
        let (renewed, late_ms) = (leader.now, late_ms.min(after_ms - 1));
        leader.advance_ms(late_ms);
        leader.ledger.lateness.record(renewed, leader.now);
        leader.advance_ms(after_ms - 1 - late_ms);
        report_standbys(&mut leader, down);
        let plan = leader.plan(&bench);
        assert_eq!(plan.proposal, None, "{row:?}");
        assert_eq!(rules(&plan).contains(&"takeover.postponed"), after_ms > 2_200, "{row:?}");
        leader.advance_ms(1);
        assert!(leader.plan(&bench).proposal.is_some(), "{row:?}");
    }
}

#[test]
fn large_control_plane_gives_its_nodes_time_to_reach_a_leader_that_was_late() {
    for row @ (clusters, is_down, after_ms) in
        [(10, false, 2_500), (10_000, false, 10_300), (10_000, true, 2_200)]
    {
        let (bench, mut leader) = healthy_cluster("a b c", 1);
        leader.observed.level = FeatureLevel::THIRD;
        leader.ledger.recovery_period = recovery_period(clusters);
        let renewed = leader.now;
        leader.advance_ms(300);
        leader.ledger.lateness.record(renewed, leader.now);
        leader.advance_ms(after_ms - 301);
        report_standbys(&mut leader, if is_down { "b c" } else { "" });
        assert_eq!(leader.plan(&bench).proposal, None, "{row:?}");
        leader.advance_ms(1);
        assert!(leader.plan(&bench).proposal.is_some(), "{row:?}");
    }
}

#[test]
fn mass_outage_is_more_than_a_third_of_the_nodes_and_at_least_three() {
    let template = Bench::active("a b c", 1).control.clusters[&cluster()].clone();
    for (nodes, lost, expected) in [(2, 2, false), (3, 3, true), (9, 3, false), (9, 4, true)] {
        let (mut state, mut ledger) = (ControlState::default(), LeaderLedger::new(TERM, at_ms(0)));
        // Two clusters on each node.
        for n in 0..2 * nodes {
            let (name, mut one) = (ClusterName::new(format!("c{n}")).unwrap(), template.clone());
            one.members.get_mut(&m("a")).unwrap().node =
                NodeName::new(format!("n{}", n / 2)).unwrap();
            state.clusters.insert(name.clone(), one);
            if n / 2 >= lost {
                let ticket = ledger.record_arrival(name, Epoch(2), at_ms(2_900));
                assert!(ledger.acknowledge(ticket));
            }
        }
        assert_eq!(is_mass_outage(&state, &ledger, at_ms(3_000)), expected, "{lost} of {nodes}");
        // An hour later, the lost nodes no longer count toward the loss of another.
        for (name, n) in (2 * lost..2 * nodes).map(|n| (format!("c{n}"), n)) {
            let at = at_ms(if n / 2 == lost { 3_597_000 } else { 3_599_900 });
            let ticket = ledger.record_arrival(ClusterName::new(name).unwrap(), Epoch(2), at);
            assert!(ledger.acknowledge(ticket));
        }
        assert!(!is_mass_outage(&state, &ledger, at_ms(3_600_000)), "{lost} of {nodes}");
    }
}
