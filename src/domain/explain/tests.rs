//! Tests of the advice in `hactl explain`, above all that it does not suggest data loss too early.

use quorate_types::{Epoch, Lsn};

use super::*;
use crate::doctor::Voter;
use crate::fixture::{
    Bench, Leader, WALL, cluster, primary, report, sealed, sealed_report, standby,
};
use crate::observation::Report;
use crate::state::CloseReason;

/// Builds a cluster of three members that has lost `a`, the primary of epoch 2. The epoch is
/// closed.
fn without_primary() -> (Bench, Leader) {
    let mut bench = Bench::active("a b c", 1);
    let mut leader = Leader::new();
    leader.plan(&bench);
    leader.hears("a", primary("a", 2, "b c", Some(&[])));
    leader.pass_ms(20_000);
    bench.close(CloseReason::LeaseLost, false);
    (bench, leader)
}

fn reasons(bench: &Bench, leader: &mut Leader) -> Vec<Reason> {
    let findings = leader.plan(bench).findings;
    let name = cluster();
    let voters: [Voter; 0] = [];
    let patient = Patient {
        name: &name,
        state: bench.state(),
        observations: &leader.observed,
        lease_age: leader.ledger.last_acknowledged(&name, Epoch(2)).map(|at| leader.now.since(at)),
        voters: &voters,
        now: leader.now,
        wall: WALL,
    };
    explain(&patient, &findings)
}

fn all(reasons: &[Reason]) -> String {
    reasons.iter().map(|r| format!("{}: {} [{}]\n", r.rule.name, r.text, r.todo)).collect()
}

/// Builds the report of a standby that has not replayed all of its WAL.
fn replays(name: &str) -> Report {
    let mut report = standby(name, 2, 500);
    let Condition::Standby(view) = &mut report.condition else { panic!() };
    (view.streaming, view.replay) = (None, Lsn(0x120));
    report
}

#[test]
fn nobody_is_told_to_lose_data_while_members_recover() {
    let (bench, mut leader) = without_primary();
    leader.hears("b", replays("b"));
    leader.hears("c", report("c", Condition::Starting));
    let told = all(&reasons(&bench, &mut leader));
    assert!(!told.contains("--accept-data-loss"), "{told}");
    assert!(told.contains("b replays its log, at 0/120 of 0/1F4"), "{told}");
    assert!(told.contains("PostgreSQL of c starts or recovers"), "{told}");
}

#[test]
fn a_refused_login_is_told_with_its_remedy() {
    let (bench, mut leader) = without_primary();
    leader.hears("c", sealed_report(&sealed("c", 3, 2, 500)));
    let mut refused = replays("b");
    let said = "PostgreSQL said: password authentication failed (SQLSTATE 28P01)";
    refused.problems.push(said.to_owned());
    leader.hears("b", refused);
    let told = all(&reasons(&bench, &mut leader));
    assert!(!told.contains("--accept-data-loss"), "{told}");
    assert!(told.contains("nothing is lost") && told.contains("ALTER ROLE"), "{told}");
}

#[test]
fn a_member_that_cannot_start_is_to_be_mended_and_not_given_up() {
    let (bench, mut leader) = without_primary();
    let mut looping = report("b", Condition::Starting);
    let said = "PostgreSQL has ended: 12 times in a row: FATAL: directory \"/x\" does not exist";
    looping.problems.push(said.to_owned());
    leader.hears("b", looping);
    let told = all(&reasons(&bench, &mut leader));
    assert!(told.contains("mend what is named") && told.contains("\"/x\""), "{told}");
    assert!(!told.contains("--accept-data-loss"), "{told}");
}

#[test]
fn what_would_be_lost_is_told_where_all_that_are_missing_are_silent() {
    let (bench, mut leader) = without_primary();
    leader.hears("c", sealed_report(&sealed("c", 3, 2, 0x180)));
    let told = all(&reasons(&bench, &mut leader));
    assert!(told.contains("start a on node node-a and b on node node-b"), "{told}");
    assert!(
        told.contains("--accept-data-loss`, which gives up every commit after 0/180"),
        "{told}"
    );
}

#[test]
fn a_well_cluster_is_settled_and_one_that_waits_is_not() {
    let bench = Bench::active("a b c", 1);
    let mut leader = Leader::new();
    leader.plan(&bench);
    leader.pass_ms(10_000);
    leader.renewed(2);
    leader.hears("a", primary("a", 2, "b c", Some(&[])));
    leader.hears("b", standby("b", 2, 500)).hears("c", standby("c", 2, 500));
    let well = reasons(&bench, &mut leader);
    assert_eq!(well.iter().map(|r| r.rule.name).collect::<Vec<_>>(), ["settled"]);

    // Longer than a reconnect takes.
    leader.pass_ms(1_500);
    leader.hears("a", primary("a", 2, "", Some(&[])));
    leader.hears("b", replays("b")).hears("c", replays("c"));
    let told = all(&reasons(&bench, &mut leader));
    assert!(told.contains("sync.write-quorum: commits wait"), "{told}");
    assert!(told.contains("member.follows: b does not stream from a"), "{told}");
    assert!(!told.contains("settled"), "{told}");
}

#[test]
fn a_new_leader_says_whom_it_has_not_heard() {
    let bench = Bench::active("a b c", 1);
    let mut leader = Leader::new();
    leader.plan(&bench);
    leader.pass_ms(200);
    let told = all(&reasons(&bench, &mut leader));
    assert!(told.contains("elected 200 ms ago, and has not heard from b yet []"), "{told}");
    assert!(!told.contains("see that hanode runs"), "{told}");
}
