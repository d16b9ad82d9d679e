//! Tests of failover and switchover when members' disks are full.

use quorate_types::disk_space::{DiskSpace, Disks};

use crate::fixture::{Bench, TestLeader, holder, m, report, rules, sealed, sealed_report, standby};
use crate::plan::tests::{ended_report, grantee, healthy_cluster, report_healthy};
use crate::plan::{Finding, OperationProblem, Plan, check_switchover};
use crate::state::CloseReason;
use crate::state::command::Change;
use crate::state::observation::{MemberCondition, MemberReport};

const MIB: u64 = 1 << 20;

/// Sets the report's free space to `free` MiB out of 100 GiB.
fn with_mib(mut report: MemberReport, free: u64) -> MemberReport {
    let total_bytes = 100 * 1024 * MIB;
    let space =
        DiskSpace { free_bytes: free * MIB, total_bytes, inodes: None, wal_segment_bytes: None };
    report.disks = Disks { data: Some(space), wal: None };
    report
}

fn full(report: MemberReport) -> MemberReport {
    with_mib(report, 10)
}

/// Builds a cluster in epoch 2 whose primary has provably crashed.
fn crashed(list: &str, w: u32, disk_is_full: bool) -> (Bench, TestLeader) {
    let (mut bench, mut leader) = healthy_cluster(list, w);
    let first = list.split_whitespace().next().unwrap();
    let report = ended_report(first, 2, true);
    leader.receive(first, if disk_is_full { full(report) } else { report });
    let change = leader.plan(&bench).proposal;
    bench.ok(change.unwrap());
    (bench, leader)
}

#[track_caller]
fn assert_awaits_space(plan: &Plan, names: &str) {
    let found = plan.findings.iter().find_map(|f| match f {
        Finding::AwaitingSpace { members } => Some(members.clone()),
        _ => None,
    });
    let wanted: Vec<_> = names.split_whitespace().map(m).collect();
    assert_eq!(found, Some(wanted), "{:?}", plan.findings);
    assert!(rules(plan).contains(&"takeover.room"));
    assert_eq!(plan.proposal, None);
}

#[test]
fn full_member_is_skipped_if_others_form_a_quorum() {
    // With `ANY 2 (b c)`, each standby has every acknowledged commit.
    let (bench, mut leader) = crashed("a b c", 2, true);
    leader.receive("b", full(sealed_report(&sealed("b", 3, 2, 900))));
    leader.receive("c", sealed_report(&sealed("c", 3, 2, 500)));
    let Some(Change::Grant(grant)) = leader.plan(&bench).proposal else {
        panic!("expected a grant")
    };
    assert_eq!(grant.member, m("c"));
    assert!(grant.evidence.iter().all(|s| s.member == m("c")), "{:?}", grant.evidence);
    let mut bench = bench;
    bench.ok(Change::Grant(grant));
}

#[test]
fn failover_waits_for_space_if_quorum_needs_full_member() {
    // With `ANY 1 (b c)`, both are needed: commits that only b has must not be lost.
    let (mut bench, mut leader) = crashed("a b c", 1, true);
    leader.receive("b", full(sealed_report(&sealed("b", 3, 2, 900))));
    leader.receive("c", sealed_report(&sealed("c", 3, 2, 500)));
    assert_awaits_space(&leader.plan(&bench), "a b");
    // A little free space is enough.
    leader.receive("b", with_mib(sealed_report(&sealed("b", 3, 2, 900)), 65));
    let Some(Change::Grant(grant)) = leader.plan(&bench).proposal else {
        panic!("expected a grant")
    };
    assert_eq!(grant.member, m("b"));
    bench.ok(Change::Grant(grant));
}

#[test]
fn missing_quorum_is_reported_if_space_would_not_help() {
    let (bench, mut leader) = crashed("a b c", 1, false);
    leader.receive("b", full(sealed_report(&sealed("b", 3, 2, 900))));
    // Neither a nor c reports, so free space on b would not help.
    leader.observed.members.remove(&m("a"));
    leader.observed.members.remove(&m("c"));
    assert_eq!(rules(&leader.plan(&bench)).last(), Some(&"takeover.read-quorum"));
}

#[test]
fn failover_waits_for_required_old_primary_with_full_disk() {
    let (mut bench, mut leader) = crashed("a b c", 1, true);
    leader.observed.members.remove(&m("c"));
    leader.receive("b", sealed_report(&sealed("b", 3, 2, 400)));
    // PostgreSQL does not even start on the full disk.
    leader.receive("a", full(ended_report("a", 2, true)));
    assert_awaits_space(&leader.plan(&bench), "a");
    // PostgreSQL starts, but the disk is still full.
    leader.receive("a", full(sealed_report(&holder("a", 3, 2, 500, 2))));
    assert_awaits_space(&leader.plan(&bench), "a");
    leader.receive("a", with_mib(sealed_report(&holder("a", 3, 2, 500, 2)), 2_000));
    let Some(Change::Grant(grant)) = leader.plan(&bench).proposal else {
        panic!("expected a grant")
    };
    assert_eq!(grant.member, m("a"));
    bench.ok(Change::Grant(grant));
}

#[test]
fn no_promotion_if_all_disks_are_full() {
    for starts in [true, false] {
        let (mut bench, mut leader) = crashed("a b c", 1, true);
        for _ in 0..1_000 {
            leader.advance_ms(500);
            for name in ["a", "b", "c"] {
                let sealed = match name {
                    "a" => holder("a", 3, 2, 500, 2),
                    other => sealed(other, 3, 2, 500),
                };
                let down = match name {
                    "a" => ended_report("a", 2, true),
                    other => report(other, MemberCondition::Down),
                };
                leader.receive(name, full(if starts { sealed_report(&sealed) } else { down }));
            }
            assert_awaits_space(&leader.plan(&bench), "a b c");
        }
        leader.receive("b", sealed_report(&sealed("b", 3, 2, 500)));
        leader.receive("c", sealed_report(&sealed("c", 3, 2, 500)));
        let change = leader.plan(&bench).proposal;
        let Some(Change::Grant(grant)) = change else { panic!("{change:?}") };
        bench.ok(Change::Grant(grant));
    }
}

#[test]
fn unreachable_primary_keeps_epoch_if_all_standbys_are_full() {
    let (bench, mut leader) = healthy_cluster("a b c", 1);
    leader.advance_ms(2_500);
    leader.receive("b", full(standby("b", 2, 500))).receive("c", full(standby("c", 2, 500)));
    let plan = leader.plan(&bench);
    assert!(rules(&plan).contains(&"takeover.lease-lost"));
    assert_awaits_space(&plan, "b c");
    // Unknown disk space is not treated as full.
    leader.receive("b", standby("b", 2, 500)).receive("c", with_mib(standby("c", 2, 500), 70));
    let close = leader.plan(&bench).proposal;
    assert!(matches!(close, Some(Change::Close { reason: CloseReason::LeaseLost, .. })));
}

#[test]
fn crash_limit_does_not_wait_for_a_full_member() {
    let (mut bench, mut leader) = crashed("a b c", 1, false);
    for _ in 0..3 {
        let epoch = bench.state().epoch.0;
        let change = crate::fixture::grant(
            &bench,
            "a",
            vec![holder("a", epoch + 1, 2, 500, epoch)],
            crate::fixture::any(epoch + 1, 1, "b c"),
        );
        bench.ok(change);
        let step = crate::fixture::promotion(&bench, 600 + epoch);
        bench.ok(step);
        let step = crate::fixture::activation(&bench);
        bench.ok(step);
        bench.close(CloseReason::Crashed, true);
    }
    let next = bench.state().epoch.0 + 1;
    leader.receive("b", sealed_report(&sealed("b", next, 2, 500)));
    leader.receive("c", sealed_report(&sealed("c", next, 2, 500)));
    assert_eq!(rules(&leader.plan(&bench)), ["takeover.crash-bound"]);
    leader.receive("a", full(sealed_report(&holder("a", next, next - 1, 900, next - 1))));
    assert_eq!(
        grantee(leader.plan(&bench).proposal),
        "b",
        "the full disk of a explains its crashes"
    );
}

#[test]
fn member_with_full_disk_is_not_a_switchover_target() {
    let (bench, mut leader) = healthy_cluster("a b c", 1);
    leader.receive("b", full(standby("b", 2, 500)));
    let check = |leader: &TestLeader, target: Option<&str>| {
        let target = target.map(m);
        check_switchover(bench.state(), &leader.observed, target.as_ref(), leader.now)
    };
    assert_eq!(check(&leader, Some("b")), Err(vec![OperationProblem::NoSpace(m("b"))]));
    assert_eq!(check(&leader, None), Ok(m("c")), "a standby with disk space is chosen instead");
    leader.receive("c", full(standby("c", 2, 500)));
    assert_eq!(check(&leader, None), Err(vec![OperationProblem::NoTarget]));
    report_healthy(&bench, &mut leader, "a b c");
    assert_eq!(check(&leader, Some("b")), Ok(m("b")));
}
