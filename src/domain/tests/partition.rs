//! Tests of failovers for blocked replication, and of early failover damping.

use std::time::Duration;

use quorate_types::{Epoch, Lsn};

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
use crate::state::live_status::LiveStatus;
use crate::state::observation::{MemberCondition, MemberReport, SealedState};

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
        report.connectivity.blocked = own.map(|(_, peers)| BlockedReplication {
            epoch,
            reachable: names(peers),
            stalled_ms: None,
            primary_responds: false,
        });
        if state.open_tenure().is_some_and(|tenure| tenure.member == m(name)) {
            report = primary(name, epoch.0, "", None);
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

/// Simulates a failover that makes member `b` the writable primary of the next epoch.
fn fail_over(bench: &mut Bench, reason: CloseReason) {
    let (old, lineage) = (bench.state().epoch.0, bench.state().lineage.clone());
    bench.close(reason, false);
    let end = 250 * old;
    let seal =
        |(name, lsn)| SealedState { lineage: lineage.clone(), ..sealed(name, old + 1, old, lsn) };
    let evidence = [("a", end - 1), ("b", end), ("c", end)].map(seal).to_vec();
    bench.ok(grant(bench, "b", evidence, any(old + 1, 1, "a c")));
    bench.ok(promotion(bench, end));
    bench.ok(activation(bench));
}

const BOTH: &[(&str, &str)] = &[("b", "c"), ("c", "b")];

#[test]
fn an_unreachable_primary_is_replaced_only_if_a_successor_could_commit() {
    let replaced = |members, ms, blocked: &[(&str, &str)]| {
        let (bench, mut leader) = cluster(members, 1);
        closes(&plan_blocked(&bench, &mut leader, ms, blocked))
    };
    assert!(replaced("a b c", 7_000, BOTH));
    assert!(!replaced("a b c", 6_999, BOTH));
    assert!(!replaced("a b c", 12_000, &[]), "standbys that can connect have another problem");
    assert!(!replaced("a b c", 12_000, &[("b", "c")]), "no read quorum");
    assert!(!replaced("a b c", 12_000, &[("b", "c"), ("c", "")]), "c cannot follow b");
    assert!(!replaced("a b", 12_000, &[("b", "")]), "b would have no standby");
}

#[test]
fn an_unreachable_primary_is_kept_if_its_standbys_may_not_acknowledge_for_each_other() {
    let (mut bench, mut leader) = cluster("a b c", 1);
    for name in ["b", "c"] {
        bench.ok(crate::fixture::retag(name, |tags| tags.replicatefrom = Some(m("a"))));
    }
    assert!(!closes(&plan_blocked(&bench, &mut leader, 12_000, BOTH)));
}

/// The report of primary `a` at `lsn`, whose connected standbys have acknowledged LSN 500.
fn primary_at(lsn: u64, connected: &str) -> MemberReport {
    let mut report = primary("a", 2, connected, None);
    let MemberCondition::Primary(view) = &mut report.condition else { panic!() };
    view.flushed = (lsn != 0).then_some(Lsn(lsn));
    let stalled = names(connected).into_iter().filter(|_| lsn > 500);
    report.connectivity.unacknowledged_ms = stalled.map(|name| (name, 7000)).collect();
    report
}

/// Runs the planner after seven seconds in which no standby has received WAL.
fn plan_stalled(
    bench: &Bench,
    leader: &mut TestLeader,
    primary_report: Option<(u64, &str)>,
    primary_responds: bool,
) -> Plan {
    for _ in 0..7 {
        leader.advance_ms(1000);
        if let Some((lsn, connected)) = primary_report {
            leader.receive("a", primary_at(lsn, connected));
        }
    }
    leader.renewed(2);
    for name in bench.state().members.keys().skip(1) {
        let mut report = standby(name.as_str(), 2, 500);
        report.connectivity.blocked = Some(BlockedReplication {
            epoch: Epoch(2),
            reachable: names("b c"),
            stalled_ms: Some(7000),
            primary_responds,
        });
        leader.receive(name.as_str(), report);
    }
    leader.plan(bench)
}

fn two_members() -> (Bench, TestLeader) {
    let (mut bench, leader) = cluster("a b", 1);
    let (expect_revision, mut spec) = (bench.state().spec_revision, bench.state().spec.clone());
    spec.write_quorum_min = 0;
    bench.ok(Change::UpdateSpec { expect_revision, spec, by: "operator".to_owned() });
    (bench, leader)
}

#[test]
fn a_stalled_primary_is_replaced_only_if_it_is_the_cause() {
    // (the primary's LSN and walsenders, whether it passes the test, whether it is replaced)
    let table = [
        ("large packets are dropped", None, false, true),
        ("only WAL is dropped", Some((900, "b c")), false, true),
        ("its walsenders hang", Some((900, "b c")), true, true),
        ("the standbys replay before they reconnect", Some((900, "")), true, false),
        ("only its reports are missing", None, true, false),
        ("it writes nothing", Some((500, "b c")), false, false),
        ("PostgreSQL is hung or busy", Some((0, "")), false, false),
    ];
    for (case, report, responds, replaced) in table {
        let (bench, mut leader) = cluster("a b c", 1);
        let plan = plan_stalled(&bench, &mut leader, report, responds);
        assert_eq!(rules(&plan).contains(&"takeover.unreachable"), replaced, "{case}: {plan:?}");
        assert_eq!(closes(&plan), replaced, "{case}: {plan:?}");
    }
}

#[test]
fn the_only_standby_is_promoted_if_the_primary_cannot_continue_alone() {
    for (report, replaced) in [(None, true), (Some((900, "")), false)] {
        let (bench, mut leader) = two_members();
        assert_eq!(closes(&plan_stalled(&bench, &mut leader, report, false)), replaced);
    }
}

#[test]
fn standbys_show_that_commits_wait_if_the_primary_does_not_report() {
    let (bench, mut leader) = cluster("a b c", 1);
    plan_stalled(&bench, &mut leader, None, false);
    let (state, observations) = (bench.state(), &leader.observed);
    let live = LiveStatus { state, observations, lease_age: Some(Duration::ZERO), now: leader.now };
    assert!(live.commit_wait_alarm(&m("a"), Duration::ZERO).is_some());
    assert!(live.describe_primary_problem().unwrap().contains("commits are waiting"));
}

#[test]
fn shrinking_counts_from_the_last_acknowledgment_under_a_new_leader() {
    for (ms, shrinks) in [(9_999, false), (10_000, true)] {
        let (bench, mut leader) = two_members();
        let mut report = primary_at(900, "b");
        report.connectivity.unacknowledged_ms.insert(m("b"), ms);
        let proposal = leader.receive("a", report).plan(&bench).proposal;
        assert_eq!(
            matches!(proposal, Some(Change::BeginSyncChange { to, .. }) if to.w == 0),
            shrinks
        );
    }
}

#[test]
fn a_primary_that_does_not_renew_gets_its_full_suspect_time() {
    let (bench, mut leader) = cluster("a b c", 1);
    assert!(closes(&plan_stalled(&bench, &mut leader, None, false)));
    leader.advance_ms(1500);
    assert!(!closes(&leader.plan(&bench)));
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
fn failovers_for_blocked_replication_back_off() {
    let (mut bench, mut leader) = cluster("a b c", 1);
    // (seconds without a fault, seconds that must follow the next failover)
    for (calm, interval) in [(0, 20), (0, 40), (0, 80), (0, 160), (0, 300), (0, 300), (3600, 20)] {
        bench.wall.0 += calm * 1000;
        fail_over(&mut bench, CloseReason::Unreachable);
        bench.wall.0 += interval * 1000 - 1;
        let plan = plan_blocked(&bench, &mut leader, 12_000, &[("a", "c"), ("c", "a")]);
        assert!(!closes(&plan) && rules(&plan).contains(&"takeover.unreachable"), "{plan:?}");
        bench.wall.0 += 1;
        assert!(closes(&leader.plan(&bench)), "after {interval} s");
    }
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
