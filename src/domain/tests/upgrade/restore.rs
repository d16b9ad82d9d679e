//! In-place restores to a time before the last upgrade.

use super::*;
use crate::member::restore::{RestoreTask, restore_task};
use crate::state::observation::RestoredData;

const RESTORE: u64 = ID + 1;

/// Builds an upgraded cluster without a primary, in which `c` has installed restored old data.
fn installed(level: FeatureLevel) -> (Bench, TestLeader, LocalState) {
    let (mut bench, mut leader) = upgraded(None);
    (bench.control.level, leader.observed.level) = (level, level);
    bench.ok(Change::StartRestore {
        expect_epoch: Epoch(4),
        member: m("c"),
        by: "test".to_owned(),
    });
    bench.close(CloseReason::Failover, true);
    let restored = Some(RestoredData { operation: RESTORE, placed: true, problem: String::new() });
    leader.receive("c", MemberReport { restored, ..sealed_report(&old_seal("c", 5, 300)) });
    let mut local = stopped(NEW_SYSTEM);
    local.record.old_data = Some(OldData::new(ID, false));
    local.record.displace(RESTORE);
    local.data = DataDirState::Present { system_id: SYSTEM };
    local.record.record_restored(&local.data);
    (bench, leader, local)
}

#[test]
fn the_grant_to_restored_old_data_reverts_the_upgrade() {
    let (mut bench, mut leader, mut local) = installed(FeatureLevel::FOURTH);
    assert_eq!(task(&bench, &local, None), None, "the restored data may start");
    assert_eq!(task(&bench, &stopped(SYSTEM), None), None, "former data may be replaced");
    assert!(!bench.state().restore_reverts_upgrade(&old_seal("b", 5, END)));
    step(&mut bench, &mut leader);
    let state = bench.state();
    assert_eq!((state.system_id, state.epoch), (Some(SYSTEM), Epoch(5)));
    assert!(state.upgrade.as_ref().unwrap().is_discarded(Epoch(4)));
    local.record.displaced = None;
    assert_eq!(task(&bench, &local, None), Some(UpgradeTask::ForgetOldData));

    bench.close(CloseReason::Crashed, true);
    let new = SealedState { system_id: Some(NEW_SYSTEM), ..holder("a", 6, 4, 1200, 4) };
    let to_new = grant(&bench, "a", vec![new], any(6, 1, "b c"));
    assert_eq!(bench.rejected(to_new).rule().name, "takeover.evidence");
}

#[test]
fn a_restore_that_ends_before_its_grant_leaves_the_upgrade_in_effect() {
    let (mut bench, mut leader, mut local) = installed(FeatureLevel::THIRD);
    step(&mut bench, &mut leader);
    assert!(failure(&bench).contains("cannot return to"));
    let to_old = grant(&bench, "c", vec![old_seal("c", 5, 300)], any(5, 1, "a b"));
    assert_eq!(bench.rejected(to_old).rule().name, "takeover.evidence");

    let (state, member) = (bench.state(), m("c"));
    assert_eq!(task(&bench, &local, None), None);
    let next = restore_task(state, &member, &desired(state, &member), &local.record);
    assert_eq!(next, Some(RestoreTask::RollBack { operation: RESTORE }));
    local.record.undo_restore(true);
    assert_eq!((local.record.system_id, state.system_id), (Some(NEW_SYSTEM), Some(NEW_SYSTEM)));
}

#[test]
fn data_from_before_a_granted_restore_wins_no_failover() {
    let (mut bench, mut leader, local) = installed(FeatureLevel::FOURTH);
    step(&mut bench, &mut leader);
    bench.close(CloseReason::Failover, true);
    let outcome = OperationOutcome::Failed { why: "timed out".to_owned() };
    bench.ok(Change::FinishOperation { operation: RESTORE, outcome });
    let kept = vec![old_seal("a", 6, END), old_seal("b", 6, END)];
    for sealed in &kept {
        leader.receive(sealed.member.as_str(), sealed_report(sealed));
    }
    let waiting = leader.plan(&bench);
    assert_eq!(waiting.proposal, None);
    assert!(waiting.findings.iter().any(|f| f.to_string().contains("repeat the restore")));
    let to_kept = grant(&bench, "a", kept, any(6, 1, "b c"));
    assert_eq!(bench.rejected(to_kept).rule().name, "takeover.evidence");

    // The restored member has missed its grant.
    let (state, member) = (bench.state(), m("c"));
    let next = restore_task(state, &member, &desired(state, &member), &local.record);
    assert_eq!(next, Some(RestoreTask::Keep { epoch: Epoch(5) }));
    leader.receive("c", sealed_report(&SealedState { held: Epoch(5), ..old_seal("c", 6, 300) }));
    step(&mut bench, &mut leader);
    assert_eq!(bench.state().open_tenure().unwrap().member, member);
}
