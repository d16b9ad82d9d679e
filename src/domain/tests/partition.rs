//! Tests of failovers for blocked replication, and of early failover damping.

use quorate_types::Epoch;

use crate::fixture::{
    Bench, TestLeader, activation, any, grant, holder, m, names, primary, promotion, rules, sealed,
    sealed_report, standby,
};
use crate::plan::Plan;
use crate::plan::tests::healthy_cluster;
use crate::protocol::connectivity::BlockedReplication;
use crate::state::CloseReason;
use crate::state::command::Change;
use crate::state::feature_level::FeatureLevel;
use crate::state::observation::MemberCondition;

/// Runs the planner after `ms` milliseconds during which the primary renews its lease and no
/// standby streams. `blocked` lists the standbys that cannot connect to the primary, each with the
/// members that it can reach.
fn plan_blocked(bench: &Bench, leader: &mut TestLeader, ms: u64, blocked: &[(&str, &str)]) -> Plan {
    let (state, epoch) = (bench.state(), bench.state().epoch);
    leader.observed.observe_state(state, leader.now);
    leader.advance_ms(ms);
    leader.renewed(epoch.0);
    for name in state.members.keys().map(|name| name.as_str()) {
        let mut report = standby(name, epoch.0, 500);
        if let MemberCondition::Standby(view) = &mut report.condition {
            view.streaming = None;
        }
        let own = blocked.iter().find(|(who, _)| *who == name);
        report.connectivity.blocked =
            own.map(|(_, peers)| BlockedReplication { epoch, reachable: names(peers) });
        if state.open_tenure().is_some_and(|tenure| tenure.member == m(name)) {
            let confirmed = state.active_primary().map(|_| state.syncs.as_slice());
            report = primary(name, epoch.0, "", confirmed);
        }
        leader.receive(name, report);
    }
    leader.plan(bench)
}

fn closes(plan: &Plan) -> bool {
    matches!(plan.proposal, Some(Change::Close { .. }))
}

fn cluster(members: &str, w: u32) -> (Bench, TestLeader) {
    let (bench, mut leader) = healthy_cluster(members, w);
    leader.observed.level = FeatureLevel::THIRD;
    (bench, leader)
}

/// Simulates a failover that makes member `b` the writable primary of epoch 3.
fn fail_over(bench: &mut Bench, reason: CloseReason) {
    bench.close(reason, false);
    let evidence = vec![sealed("b", 3, 2, 500), sealed("c", 3, 2, 500)];
    bench.ok(grant(bench, "b", evidence, any(3, 1, "a c")));
    bench.ok(promotion(bench, 500));
    bench.ok(activation(bench));
}

const BOTH: &[(&str, &str)] = &[("b", "c"), ("c", "b")];

#[test]
fn an_unreachable_primary_is_replaced_only_if_a_successor_could_commit() {
    let replaced = |members, ms, blocked: &[(&str, &str)]| {
        let (bench, mut leader) = cluster(members, 1);
        closes(&plan_blocked(&bench, &mut leader, ms, blocked))
    };
    assert!(replaced("a b c", 12_000, BOTH));
    assert!(!replaced("a b c", 11_999, BOTH));
    assert!(!replaced("a b c", 12_000, &[]), "standbys that can connect have another problem");
    assert!(!replaced("a b c", 12_000, &[("b", "c")]), "no read quorum");
    assert!(!replaced("a b c", 12_000, &[("b", "c"), ("c", "")]), "c cannot follow b");
    assert!(!replaced("a b", 12_000, &[("b", "")]), "b would have no standby");
}

#[test]
fn an_unreachable_primary_stays_while_paused_or_during_an_upgrade() {
    let (mut bench, mut leader) = cluster("a b c", 1);
    leader.observed.level = FeatureLevel::SECOND;
    assert!(!closes(&plan_blocked(&bench, &mut leader, 12_000, BOTH)));
    leader.observed.level = FeatureLevel::THIRD;
    assert!(closes(&leader.plan(&bench)));
    bench.ok(Change::Pause { by: "operator".to_owned(), until: None });
    assert!(!closes(&leader.plan(&bench)));
}

#[test]
fn the_unreachable_primary_is_not_chosen_again() {
    let (mut bench, mut leader) = cluster("a b c", 1);
    bench.close(CloseReason::Unreachable, true);
    leader.receive("a", sealed_report(&holder("a", 3, 2, 900, 2)));
    leader.receive("b", sealed_report(&sealed("b", 3, 2, 500)));
    assert_eq!(leader.plan(&bench).proposal, None);
    leader.receive("c", sealed_report(&sealed("c", 3, 2, 400)));
    let Some(Change::Grant(grant)) = leader.plan(&bench).proposal else {
        panic!("expected a grant")
    };
    assert_eq!(grant.member, m("b"));
    bench.ok(Change::Grant(grant));
}

#[test]
fn unreachable_new_primary_is_replaced_before_activation() {
    let (mut bench, mut leader) = cluster("a b c", 1);
    bench.close(CloseReason::LeaseLost, false);
    let evidence = vec![sealed("b", 3, 2, 500), sealed("c", 3, 2, 500)];
    bench.ok(grant(&bench, "b", evidence, any(3, 1, "a c")));
    bench.ok(promotion(&bench, 500));
    assert!(closes(&plan_blocked(&bench, &mut leader, 12_000, &[("a", "c"), ("c", "a")])));
}

#[test]
fn failovers_for_blocked_replication_are_five_minutes_apart() {
    let (mut bench, mut leader) = cluster("a b c", 1);
    fail_over(&mut bench, CloseReason::Unreachable);
    bench.wall.0 += 299_999;
    let plan = plan_blocked(&bench, &mut leader, 12_000, &[("a", "c"), ("c", "a")]);
    assert!(!closes(&plan) && rules(&plan).contains(&"takeover.unreachable"), "{plan:?}");
    bench.wall.0 += 1;
    assert!(closes(&leader.plan(&bench)));
}

#[test]
fn a_second_short_outage_within_a_minute_causes_no_failover() {
    // (previous failover, time since then, whether the host refuses connections, ms without renewal
    // until the epoch closes)
    let table = [
        (CloseReason::LeaseLost, 59_999, false, 2_200),
        (CloseReason::LeaseLost, 59_999, true, 750),
        (CloseReason::LeaseLost, 60_000, false, 750),
        (CloseReason::GivenUp, 0, false, 750),
    ];
    for (previous, since_ms, refused, after_ms) in table {
        let (mut bench, mut leader) = cluster("a b c", 1);
        let (expect_revision, mut spec) = (bench.state().spec_revision, bench.state().spec.clone());
        spec.early_takeover = true;
        bench.ok(Change::UpdateSpec { expect_revision, spec, by: "operator".to_owned() });
        fail_over(&mut bench, previous);
        bench.wall.0 += since_ms;
        leader.observed.observe_state(bench.state(), leader.now);
        leader.renewed(3);
        leader.advance_ms(after_ms - 1);
        for name in ["a", "c"] {
            let mut report = standby(name, 3, 500);
            if let MemberCondition::Standby(view) = &mut report.condition {
                view.gone = Some(Epoch(3));
            }
            report.connectivity.agent_refused = refused;
            leader.receive(name, report);
        }
        assert!(!closes(&leader.plan(&bench)), "{previous:?} {since_ms} {refused}");
        leader.advance_ms(1);
        assert!(closes(&leader.plan(&bench)), "{previous:?} {since_ms} {refused}");
    }
}
