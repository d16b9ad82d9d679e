//! Tests of the advice in `hactl explain`, above all that it does not suggest data loss too early.

use quorate_types::{Epoch, Lsn};

use super::*;
use crate::fixture::{
    Bench, TestLeader, WALL, cluster, primary, report, sealed, sealed_report, standby,
};
use crate::state::CloseReason;
use crate::state::observation::MemberReport;
use crate::status::doctor::Voter;

/// Builds a cluster of three members that has lost `a`, the primary of epoch 2. The epoch is
/// closed, so a failover has begun.
fn without_primary() -> (Bench, TestLeader) {
    let mut bench = Bench::active("a b c", 1);
    let mut leader = TestLeader::new();
    leader.plan(&bench);
    leader.receive("a", primary("a", 2, "b c", Some(&[])));
    leader.advance_ms(20_000);
    bench.close(CloseReason::LeaseLost, false);
    (bench, leader)
}

fn reasons(bench: &Bench, leader: &mut TestLeader) -> Vec<Explanation> {
    let findings = leader.plan(bench).findings;
    let name = cluster();
    let voters: [Voter; 0] = [];
    let input = DoctorInput {
        name: &name,
        state: bench.state(),
        observations: &leader.observed,
        lease_age: leader.ledger.last_acknowledged(&name, Epoch(2)).map(|at| leader.now.since(at)),
        voters: &voters,
        now: leader.now,
        wall: WALL,
    };
    explain(&input, &findings)
}

fn render(reasons: &[Explanation]) -> String {
    reasons.iter().map(|r| format!("{}: {} [{}]\n", r.rule.name, r.text, r.hint)).collect()
}

/// Builds the report of a standby that has not replayed all of its WAL.
fn replaying_standby(name: &str) -> MemberReport {
    let mut report = standby(name, 2, 500);
    let MemberCondition::Standby(view) = &mut report.condition else { panic!() };
    (view.streaming, view.replay) = (None, Lsn(0x120));
    report
}

#[test]
fn data_loss_is_not_suggested_while_members_recover() {
    let (bench, mut leader) = without_primary();
    leader.receive("b", replaying_standby("b"));
    leader.receive("c", report("c", MemberCondition::Starting));
    let output = render(&reasons(&bench, &mut leader));
    assert!(!output.contains("--accept-data-loss"), "{output}");
    assert!(output.contains("b is replaying WAL, at 0/120 of 0/1F4"), "{output}");
    assert!(output.contains("PostgreSQL on c is starting or in recovery"), "{output}");
}

#[test]
fn login_failure_is_shown_with_hint() {
    let (bench, mut leader) = without_primary();
    leader.receive("c", sealed_report(&sealed("c", 3, 2, 500)));
    let mut refused = replaying_standby("b");
    let error = "PostgreSQL said: password authentication failed (SQLSTATE 28P01)";
    refused.problems.push(error.to_owned());
    leader.receive("b", refused);
    let output = render(&reasons(&bench, &mut leader));
    assert!(!output.contains("--accept-data-loss"), "{output}");
    assert!(output.contains("no data is lost yet") && output.contains("ALTER ROLE"), "{output}");
}

#[test]
fn crash_loop_suggests_fix_not_data_loss() {
    let (bench, mut leader) = without_primary();
    let mut looping = report("b", MemberCondition::Starting);
    let error = "PostgreSQL has ended: 12 times in a row: FATAL: directory \"/x\" does not exist";
    looping.problems.push(error.to_owned());
    leader.receive("b", looping);
    let output = render(&reasons(&bench, &mut leader));
    assert!(output.contains("fix the reported error") && output.contains("\"/x\""), "{output}");
    assert!(!output.contains("--accept-data-loss"), "{output}");
}

#[test]
fn data_loss_is_described_when_all_missing_members_are_unreachable() {
    let (bench, mut leader) = without_primary();
    leader.receive("c", sealed_report(&sealed("c", 3, 2, 0x180)));
    let output = render(&reasons(&bench, &mut leader));
    assert!(output.contains("start a on node node-a and b on node node-b"), "{output}");
    assert!(
        output.contains("--accept-data-loss`, which discards every commit after LSN 0/180"),
        "{output}"
    );
}

#[test]
fn a_new_cluster_is_suggested_only_if_every_member_reports_no_data() {
    let (bench, mut leader) = without_primary();
    let empty =
        |name| MemberReport { data: DataDirState::Empty, ..report(name, MemberCondition::Down) };
    leader.receive("a", empty("a")).receive("b", empty("b"));
    let output = render(&reasons(&bench, &mut leader));
    assert!(!output.contains("hactl cluster remove"), "{output}");
    leader.receive("c", report("c", MemberCondition::Starting));
    let output = render(&reasons(&bench, &mut leader));
    assert!(!output.contains("hactl cluster remove"), "{output}");
    leader.receive("c", empty("c"));
    let output = render(&reasons(&bench, &mut leader));
    assert!(output.contains("restore a backup"), "{output}");
    assert!(output.contains("hactl cluster remove"), "{output}");
}

#[test]
fn equal_errors_are_causes_on_each_member() {
    let (bench, mut leader) = without_primary();
    for name in ["b", "c"] {
        let problems = vec!["PostgreSQL has ended: bad file".to_owned()];
        leader.receive(name, MemberReport { problems, ..report(name, MemberCondition::Down) });
    }
    let all = reasons(&bench, &mut leader);
    let count = |causality| all.iter().filter(|reason| reason.causality == causality).count();
    assert_eq!([Causality::RootCause, Causality::Consequence].map(count), [3, 1], "{all:?}");
}

#[test]
fn cluster_is_settled_unless_commits_wait() {
    let bench = Bench::active("a b c", 1);
    let mut leader = TestLeader::new();
    leader.plan(&bench);
    leader.advance_ms(10_000);
    leader.renewed(2);
    leader.receive("a", primary("a", 2, "b c", Some(&[])));
    leader.receive("b", standby("b", 2, 500)).receive("c", standby("c", 2, 500));
    let healthy = reasons(&bench, &mut leader);
    assert_eq!(healthy.iter().map(|r| r.rule.name).collect::<Vec<_>>(), ["settled"]);

    // Longer than a reconnect takes.
    leader.advance_ms(1_500);
    leader.receive("a", primary("a", 2, "", Some(&[])));
    leader.receive("b", replaying_standby("b")).receive("c", replaying_standby("c"));
    let output = render(&reasons(&bench, &mut leader));
    assert!(output.lines().any(|line| line.starts_with("sync.write-quorum:")), "{output}");
    assert!(output.contains("member.follows: b is not streaming from a"), "{output}");
    assert!(!output.contains("settled"), "{output}");
}

#[test]
fn new_leader_lists_members_yet_to_report() {
    let bench = Bench::active("a b c", 1);
    let mut leader = TestLeader::new();
    leader.plan(&bench);
    leader.advance_ms(200);
    let output = render(&reasons(&bench, &mut leader));
    assert!(output.contains("elected 200 ms ago, and b has not reported yet []"), "{output}");
    assert!(!output.contains("systemctl status quorate"), "{output}");
}
