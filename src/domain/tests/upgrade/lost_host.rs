//! The loss of the host that converted the catalogs leaves a way forward or back.

use super::*;
use crate::state::SynchronousMode;

/// Builds an upgrade in which only the primary is ready, and no standby may acknowledge commits.
fn linking_without_synchronous_standbys() -> (Bench, TestLeader) {
    let (mut bench, mut leader) = linking(None);
    let state = bench.control.clusters.get_mut(&cluster()).unwrap();
    state.spec.synchronous = SynchronousMode::Async;
    state.members.values_mut().for_each(|member| member.tags.nosync = true);
    leader.receive("a", at_step(ended_report("a", 2, false), MemberStep::Ready(readiness("a"))));
    (bench, leader)
}

#[test]
fn the_commit_waits_for_the_package_on_a_second_node() {
    let (mut bench, mut leader) = linking_without_synchronous_standbys();
    assert_eq!(leader.plan(&bench).proposal, None);
    // Released versions have committed this, and their Raft logs are replayed.
    bench.clone().ok(commit("a"));
    bench.control.level = FeatureLevel::FOURTH;
    assert_eq!(bench.rejected(commit("a")).rule().name, "upgrade.step");
    leader.receive("c", at_step(ended_report("c", 0, false), MemberStep::Ready(readiness("c"))));
    assert_eq!(leader.plan(&bench).proposal, Some(commit("a c")));
    bench.ok(commit("a c"));

    assert!(Bench::active("a", 1).state().has_second_package(&m("a"), |_| false));
}

#[test]
fn an_upgrade_that_no_second_node_can_join_is_aborted() {
    let (mut bench, mut leader) = linking_without_synchronous_standbys();
    for name in ["b", "c"] {
        let failed = MemberStep::Failed { why: "disk full".to_owned() };
        leader.receive(name, at_step(standby(name, 2, END), failed));
    }
    step(&mut bench, &mut leader);
    assert!(failure(&bench).starts_with("too few standbys"), "{}", failure(&bench));
}

#[test]
fn data_that_is_still_in_place_is_a_way_back_while_it_is_held() {
    let (mut bench, mut leader) = upgraded(None);
    bench.close(CloseReason::Crashed, true);
    let data = DataDirState::Present { system_id: SYSTEM };
    let report = MemberReport { data, ..ended_report("c", 0, false) };
    leader.receive("c", report.clone());
    let before = bench.clone();
    bench.ok(check_revert(bench.state(), &leader.observed, "test", leader.now).unwrap());
    assert_eq!(leader.plan(&bench).proposal, None, "c has not verified its data");

    let mut local = stopped(SYSTEM);
    let Some(UpgradeTask::Hold { old, .. }) = task(&bench, &local, None) else { panic!() };
    local.record.old_data = Some(old);
    for known in [&bench, &before] {
        let ready = Some(MemberStep::Ready(readiness("c")));
        assert_eq!(task(known, &local, ready), Some(UpgradeTask::StayStopped));
    }

    // The member may have continued after an abort, so the next reversal needs a new report.
    let mut aborted = bench.clone();
    let outcome = OperationOutcome::Failed { why: "timed out".to_owned() };
    aborted.ok(Change::FinishOperation { operation: old.held_for.unwrap(), outcome });
    assert_eq!(task(&aborted, &local, None), Some(UpgradeTask::ForgetOldData));
    aborted.ok(check_revert(aborted.state(), &leader.observed, "test", leader.now).unwrap());
    assert!(!old.is_way_back(aborted.state()));

    leader.receive("c", MemberReport { old_data: Some(old), ..report });
    step(&mut bench, &mut leader);
    let Some(UpgradeTask::Swap(swap)) = task(&bench, &local, None) else { panic!() };
    assert_eq!((swap.direction, swap.system_id), (SwapDirection::Back, SYSTEM));
}
