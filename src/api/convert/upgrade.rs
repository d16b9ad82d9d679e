//! Converts the state of major version upgrades to protobuf.

use quorate_domain::plan::way_back_members;
use quorate_domain::state::live_status::LiveStatus;
use quorate_domain::state::upgrade::{UpgradeEvent, UpgradeStage};
use quorate_domain::state::{ClusterState, OperationKind};
use quorate_pb::v1;

/// Returns the cluster's last committed upgrade.
pub(super) fn last_upgrade(
    state: &ClusterState,
    live: Option<LiveStatus<'_>>,
) -> Option<v1::Upgrade> {
    let upgrade = state.upgrade.as_ref()?;
    let (package, checkpoint) = (&upgrade.package, upgrade.package.checkpoint);
    let live = live.filter(|_| upgrade.reverted_after.is_none());
    let way_back = live.map(|live| way_back_members(state, live.observations, live.now));
    Some(v1::Upgrade {
        operation: upgrade.operation,
        from_major: upgrade.from,
        to_major: upgrade.to,
        committed_unix_ms: upgrade.at.0,
        old_system_id: checkpoint.system_id.to_string(),
        new_system_id: package.system_id.to_string(),
        checkpoint_epoch: checkpoint.epoch.0,
        checkpoint_lsn: checkpoint.lsn.0,
        start_lsn: package.start.0,
        package_digest: package.digest.clone(),
        package_bytes: package.bytes,
        kept_back: upgrade.keep_back.as_ref().map(ToString::to_string).unwrap_or_default(),
        finalized: upgrade.finalized.is_some(),
        remarks: upgrade.finalized.clone().unwrap_or_default(),
        finished: upgrade.finished,
        reverted: upgrade.reverted_after.is_some(),
        way_back: way_back.iter().flatten().map(ToString::to_string).collect(),
    })
}

/// Returns the limit of the write pause while an upgrade has stopped, or is stopping, the primary.
pub(super) fn pause_limit_ms(state: &ClusterState) -> Option<u64> {
    match &state.operation.as_ref()?.kind {
        OperationKind::Upgrade(upgrade) if upgrade.stage != UpgradeStage::Checking => {
            Some(upgrade.pause_limit_ms)
        }
        _ => None,
    }
}

pub(super) fn event(event: &UpgradeEvent) -> v1::UpgradeStepped {
    let step = match event {
        UpgradeEvent::Converted { .. } => "converted",
        UpgradeEvent::Committed { .. } => "committed",
        UpgradeEvent::Finalized { .. } => "finalized",
        UpgradeEvent::Finished { .. } => "finished",
        UpgradeEvent::Reverted { .. } => "reverted",
    };
    v1::UpgradeStepped { step: step.to_owned() }
}
