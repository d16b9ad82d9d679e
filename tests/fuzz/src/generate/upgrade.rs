//! Generates the commands and reports of a major version upgrade.

use quorate_domain::ClusterState;
use quorate_domain::member::upgrade::{DataSwap, OldData, SwapDirection};
use quorate_domain::state::command::Change;
use quorate_domain::state::upgrade::{
    Assessment, MemberCheck, MemberStep, Package, Readiness, StopCheckpoint, UpgradeChange,
    UpgradeProgress, UpgradeRequest, UpgradeStage,
};
use quorate_types::{Epoch, Lsn, MemberName, SystemId};

use super::{epoch, member, system_id};
use crate::input::FuzzInput;

/// Checks whether `state` has ever run an upgrade. Only then do the generators spend input bytes on
/// upgrades, so that the corpus of the other states keeps its meaning.
pub fn is_involved(state: &ClusterState) -> bool {
    state.pending_upgrade().is_some() || state.upgrade_check.is_some()
}

/// Generates an operation ID, usually that of the running operation or the last upgrade.
fn operation(input: &mut FuzzInput<'_>, state: &ClusterState) -> u64 {
    let running = state.operation.as_ref().map(|operation| operation.id);
    input.number(running.or(state.upgrade.as_ref().map(|u| u.operation)).unwrap_or_default())
}

fn texts(input: &mut FuzzInput<'_>) -> Vec<String> {
    match input.rarely() {
        true => vec![input.text(); input.below(70)],
        false => Vec::new(),
    }
}

/// Generates a package, usually the recorded one or one that continues the cluster's data.
fn package(input: &mut FuzzInput<'_>, state: &ClusterState) -> Package {
    if let Some((_, upgrade)) = state.pending_upgrade()
        && let UpgradeStage::Linking(package) = &upgrade.stage
        && !input.rarely()
    {
        return package.clone();
    }
    let current = state.system_id.unwrap_or(SystemId(0));
    let end = state.lineage.last().map_or(0, |last| last.start.0).saturating_add(32);
    Package {
        checkpoint: StopCheckpoint {
            system_id: if input.rarely() { system_id(input) } else { current },
            epoch: epoch(input, state.epoch),
            lsn: Lsn(input.number(end)),
        },
        system_id: SystemId(input.number(current.0.saturating_add(1))),
        start: Lsn(input.number(end.saturating_add(32))),
        digest: if input.rarely() { input.text() } else { "0".repeat(64) },
        bytes: input.number(1),
    }
}

fn readiness(input: &mut FuzzInput<'_>, state: &ClusterState, name: &MemberName) -> Readiness {
    let Package { checkpoint, digest, .. } = package(input, state);
    let member = if input.rarely() { member(input) } else { name.clone() };
    Readiness { member, checkpoint, digest, shares_files: input.flag() }
}

pub fn change(input: &mut FuzzInput<'_>, state: &ClusterState, expect_epoch: Epoch) -> Change {
    let operation = operation(input, state);
    Change::Upgrade(match input.below(8) {
        0 => UpgradeChange::Start {
            expect_epoch,
            request: UpgradeRequest {
                to: input.number(18) as u32,
                check_only: input.rarely(),
                keep_back: input.option(member),
                accept_slot_loss: input.flag(),
                accept_unlogged_loss: false,
                accept_commit_timestamp_loss: false,
                accept_catalog_loss: false,
                max_pause_ms: input.number(0),
                ..UpgradeRequest::default()
            },
            from: input.number(15) as u32,
            rehearser: member(input),
            by: input.text(),
        },
        1 => UpgradeChange::Assess(Assessment {
            operation,
            obstacles: texts(input),
            warnings: texts(input),
            ending_sessions: texts(input),
            pause_ms: input.number(5000),
            recloned: input.list(3, member),
            way_back: input.list(3, member),
            ..Assessment::default()
        }),
        2 => UpgradeChange::Package { operation, package: package(input, state) },
        3 => {
            let ready = |name| (!input.rarely()).then(|| readiness(input, state, name));
            UpgradeChange::Commit {
                operation,
                ready: state.members.keys().filter_map(ready).collect(),
            }
        }
        4 => UpgradeChange::Finalize { operation, remarks: texts(input) },
        5 => UpgradeChange::Finish { by: input.text() },
        6 => UpgradeChange::StartRevert { expect_epoch, by: input.text() },
        _ => UpgradeChange::CommitRevert { operation, holder: member(input) },
    })
}

/// Generates a member's progress, usually that of the current stage.
pub fn progress(
    input: &mut FuzzInput<'_>,
    state: &ClusterState,
    name: &MemberName,
) -> Option<UpgradeProgress> {
    if !is_involved(state) {
        return None;
    }
    let stage = match state.pending_upgrade().map(|(_, upgrade)| &upgrade.stage) {
        Some(UpgradeStage::Checking) => 0,
        Some(UpgradeStage::Converting) => 1,
        Some(UpgradeStage::Linking(_)) => 2,
        _ => 3,
    };
    let step = match if input.below(4) == 1 { input.below(6) } else { stage } {
        0 => MemberStep::Checked(MemberCheck {
            obstacles: texts(input),
            warnings: texts(input),
            can_clone: input.flag(),
            pause_ms: (!input.rarely()).then(|| input.number(5000)),
            ..MemberCheck::default()
        }),
        1 => MemberStep::Converted(package(input, state)),
        2 => MemberStep::Ready(readiness(input, state, name)),
        3 => MemberStep::Finalized { remarks: texts(input) },
        4 => MemberStep::Failed { why: input.text() },
        _ => return None,
    };
    Some(UpgradeProgress { operation: operation(input, state), step })
}

pub fn old_data(input: &mut FuzzInput<'_>, state: &ClusterState) -> Option<OldData> {
    let last = state.upgrade.as_ref()?.operation;
    input.option(|i| OldData::new(i.number(last), i.flag()))
}

/// Generates an interrupted exchange of the data directory.
pub fn swap(input: &mut FuzzInput<'_>, state: &ClusterState) -> Option<DataSwap> {
    let upgrade = state.upgrade.as_ref().filter(|_| input.rarely())?;
    let direction = match input.flag() {
        true => SwapDirection::Forward { shares_files: input.flag() },
        false => SwapDirection::Back,
    };
    let (system_id, epoch) = (data_system_id(input, state), epoch(input, state.epoch));
    Some(DataSwap { operation: upgrade.operation, system_id, epoch, direction })
}

/// Generates the system identifier of a member's data, which may be a former one.
pub fn data_system_id(input: &mut FuzzInput<'_>, state: &ClusterState) -> SystemId {
    match (state.system_id, &state.former_system_ids[..]) {
        (Some(current), [.., former]) => input.pick(&[current, current, *former]),
        _ => system_id(input),
    }
}
