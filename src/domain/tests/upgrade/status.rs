//! Headlines and doctor findings during and after an upgrade.

use std::time::Duration;

use quorate_types::WallMillis;

use super::*;
use crate::fixture::{primary, report};
use crate::state::backup::BackupCoverage;
use crate::state::observation::MemberCondition;
use crate::status::doctor::{self, Diagnosis, DoctorInput, Severity};
use crate::status::summary::{ClusterSummary, Urgency, recent_failovers, summarize};
use crate::status::upgrade::measured_pause;

/// Returns the headline and the findings as they would be `later_s` seconds from now.
fn examine(bench: &Bench, leader: &TestLeader, later_s: u64) -> (ClusterSummary, Vec<Diagnosis>) {
    let name = cluster();
    let input = DoctorInput {
        name: &name,
        state: bench.state(),
        observations: &leader.observed,
        lease_age: Some(Duration::ZERO),
        voters: &[],
        now: leader.now,
        wall: WallMillis(bench.wall.0 + later_s * 1000),
    };
    (summarize(&input, &[]), doctor::cluster(&input))
}

fn running(mut report: MemberReport, system_id: SystemId, version: &str) -> MemberReport {
    report.data = DataDirState::Present { system_id };
    report.about.postgresql = version.to_owned();
    report
}

/// Builds an upgraded cluster in which `c` is stopped on the old data.
fn with_c_on_old_data(keep_back: Option<&str>) -> (Bench, TestLeader) {
    let (bench, mut leader) = upgraded(keep_back);
    leader.receive("a", running(primary("a", 4, "b", None), NEW_SYSTEM, "18.1"));
    leader.receive("b", running(standby("b", 4, 1100), NEW_SYSTEM, "18.1"));
    leader.receive("c", running(report("c", MemberCondition::Down), SYSTEM, "15.6"));
    (bench, leader)
}

fn messages(findings: &[Diagnosis], check: &str) -> String {
    findings.iter().filter(|d| d.check == check).map(|d| d.message.as_str()).collect()
}

fn problems(findings: &[Diagnosis]) -> Vec<&Diagnosis> {
    findings.iter().filter(|d| d.severity == Severity::Problem).collect()
}

#[test]
fn the_write_pause_is_no_failure_until_its_limit() {
    let (mut bench, leader) = linking(None);
    for progress in ["linking data files", "starting PostgreSQL 18"] {
        let (summary, findings) = examine(&bench, &leader, 30);
        assert_eq!(summary.urgency, Urgency::Changing);
        assert!(summary.sentence.starts_with("Upgrading: "), "{summary:?}");
        assert!(summary.sentence.contains(progress), "{summary:?}");
        assert!(problems(&findings).is_empty(), "{findings:?}");
        assert!(messages(&findings, "cluster.upgrade").contains(progress), "{findings:?}");

        let (summary, findings) = examine(&bench, &leader, 120);
        assert_eq!(summary.urgency, Urgency::Stopped);
        assert!(problems(&findings).iter().any(|d| d.check == "cluster.upgrade"), "{findings:?}");
        bench.run(commit("a b c"));
    }
}

#[test]
fn the_pause_is_measured_from_the_end_of_the_check() {
    let (mut bench, _) = linking(None);
    bench.ok(commit("a b c"));
    bench.ok(grant(&bench, "a", vec![new_seal("a"), new_seal("b")], any(4, 1, "b")));
    bench.ok(promotion(&bench, 1100));
    assert_eq!(measured_pause(bench.state()), None);
    bench.wall = WallMillis(bench.wall.0 + 4200);
    bench.ok(activation(&bench));
    assert_eq!(measured_pause(bench.state()), Some(Duration::from_millis(4200)));
    assert!(recent_failovers(bench.state())[0].is_upgrade);
}

#[test]
fn a_member_on_the_old_version_is_not_reported_as_failed() {
    for (keep_back, expected) in [(Some("c"), "c is kept back"), (None, "linked or re-cloned")] {
        let (bench, leader) = with_c_on_old_data(keep_back);
        let (summary, findings) = examine(&bench, &leader, 0);
        assert!(problems(&findings).is_empty(), "{findings:?}");
        assert_eq!(messages(&findings, "cluster.versions"), "");
        assert!(messages(&findings, "member.upgrade").contains(expected), "{findings:?}");
        assert_eq!(summary.sentence.contains("c kept back"), keep_back.is_some(), "{summary:?}");
    }
}

#[test]
fn leftovers_are_reported_after_a_while() {
    let (bench, mut leader) = with_c_on_old_data(None);
    let mut cloned = running(standby("b", 4, 1100), NEW_SYSTEM, "18.1");
    cloned.old_data = Some(OldData::new(ID, false));
    leader.receive("b", cloned);
    let after = |hours: u64| messages(&examine(&bench, &leader, hours * 3600).1, "cluster.upgrade");
    assert_eq!(after(0), "");
    assert!(after(2).contains("statistics") && !after(2).contains("disk space"));
    assert!(after(25).contains("disk space on b"), "{}", after(25));
}

#[test]
fn the_parameter_catalog_follows_the_upgrade() {
    let on = |system_id, major| {
        let mut report = running(standby("b", 4, 1100), system_id, "");
        report.settings.major = major;
        report
    };
    let (before, after) = (linking(None).0, upgraded(None).0);
    assert!(on(SYSTEM, 15).has_better_catalog(before.state(), None));
    assert!(!on(SYSTEM, 18).has_better_catalog(before.state(), Some(15)));
    assert!(on(NEW_SYSTEM, 18).has_better_catalog(after.state(), Some(15)));
    assert!(!on(NEW_SYSTEM, 18).has_better_catalog(after.state(), Some(18)));
    assert!(!on(SYSTEM, 15).has_better_catalog(after.state(), Some(18)));
}

#[test]
fn the_first_base_backup_of_the_new_version_gets_a_day() {
    let (bench, mut leader) = with_c_on_old_data(None);
    let mut report = running(primary("a", 4, "b", None), NEW_SYSTEM, "18.1");
    report.backups = Some(BackupCoverage { looked: bench.wall, ..BackupCoverage::default() });
    leader.receive("a", report);
    let after = |hours: u64| messages(&examine(&bench, &leader, hours * 3600).1, "cluster.backups");
    assert!(after(0).contains("18 has no base backup yet"), "{}", after(0));
    assert!(after(25).contains("nothing can be restored"), "{}", after(25));
}
