//! Converts the state of major version upgrades to protobuf.

use quorate_domain::plan::way_back_members;
use quorate_domain::state::feature_level::FeatureLevel;
use quorate_domain::state::live_status::LiveStatus;
use quorate_domain::state::upgrade::{Assessment, ExtensionUpdate, UpgradeEvent, UpgradeStage};
use quorate_domain::state::{ClusterState, OperationKind};
use quorate_domain::status::upgrade::measured_pause;
use quorate_domain::status::upgrade_losses::UpgradeLosses;
use quorate_pb::v1;
use quorate_types::{ClusterName, MemberName};

/// Returns a cluster's running upgrade operation, its last check and its last upgrade.
pub fn upgrade_status(cluster: &ClusterName, live: LiveStatus<'_>) -> v1::GetUpgradeResponse {
    let state = live.state;
    let primary = state.active_primary().and_then(|primary| live.fresh_report(primary));
    let running = state.operation.as_ref().filter(|op| {
        matches!(op.kind, OperationKind::Upgrade(_) | OperationKind::RevertUpgrade(_))
    });
    v1::GetUpgradeResponse {
        postgres_version: primary.map(|o| o.report.about.postgresql.clone()).unwrap_or_default(),
        operation: running
            .map(|op| super::operation::in_progress(cluster, state, Some(live.observations), op)),
        check: state.upgrade_check.as_ref().map(check),
        upgrade: last_upgrade(state, Some(live)),
        paused_ms: measured_pause(state).map(super::millis),
    }
}

fn check(assessment: &Assessment) -> v1::UpgradeCheck {
    v1::UpgradeCheck {
        operation: assessment.operation,
        from_major: assessment.from,
        to_major: assessment.to,
        obstacles: assessment.obstacles.clone(),
        warnings: assessment.warnings.clone(),
        ending_sessions: assessment.ending_sessions.clone(),
        pause_ms: assessment.pause_ms,
        package_bytes: assessment.package_bytes,
        recloned: names(&assessment.recloned),
        way_back: names(&assessment.way_back),
        extension_updates: assessment.plan.extension_updates.iter().map(extension_update).collect(),
    }
}

fn extension_update(update: &ExtensionUpdate) -> v1::ExtensionUpdate {
    let ExtensionUpdate { name, from, to, is_skipped } = update.clone();
    v1::ExtensionUpdate { name, from_version: from, to_version: to, skipped: is_skipped }
}

fn names<'a>(members: impl IntoIterator<Item = &'a MemberName>) -> Vec<String> {
    members.into_iter().map(ToString::to_string).collect()
}

/// Returns the cluster's last committed upgrade.
pub fn last_upgrade(state: &ClusterState, live: Option<LiveStatus<'_>>) -> Option<v1::Upgrade> {
    let upgrade = state.upgrade.as_ref()?;
    let (package, checkpoint) = (&upgrade.package, upgrade.package.checkpoint);
    let late_members = names(live.iter().flat_map(LiveStatus::late_members));
    let live = live.filter(|_| upgrade.reverted_after.is_none());
    let way_back = live.map(|live| way_back_members(state, live.observations, live.now));
    let primary = live.and_then(|live| live.observations.members.get(state.active_primary()?));
    // The alarms may be those of a later, aborted upgrade.
    let is_own = state.upgrade_losses.as_ref().is_some_and(|r| r.operation == upgrade.operation);
    let losses = primary
        .filter(|_| is_own)
        .map(|o| UpgradeLosses::from_alarms(&o.report.alarms))
        .unwrap_or_default();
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
        way_back: names(way_back.iter().flatten()),
        late_members,
        restore_can_revert: live
            .is_some_and(|live| live.observations.level >= FeatureLevel::FOURTH),
        lost_slots: losses.slots.into_iter().collect(),
        lost_unlogged_tables: losses.unlogged,
        reuses_backups: live.is_some_and(|live| live.observations.level >= FeatureLevel::FOURTH),
        old_data_members: names(live.iter().flat_map(LiveStatus::old_data_members)),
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

/// Checks whether an upgrade is at the stage in which the standbys stop.
pub(super) fn stops_standbys(state: &ClusterState) -> bool {
    let pending = state.pending_upgrade();
    pending.is_some_and(|(_, upgrade)| matches!(upgrade.stage, UpgradeStage::Linking(_)))
}

pub(super) fn event(event: &UpgradeEvent) -> v1::UpgradeStepped {
    let step = match event {
        UpgradeEvent::Checked { .. } => "checked",
        UpgradeEvent::Converted { .. } => "converted",
        UpgradeEvent::Committed { .. } => "committed",
        UpgradeEvent::Finalized { .. } => "finalized",
        UpgradeEvent::Finished { .. } => "finished",
        UpgradeEvent::Reverted { .. } => "reverted",
    };
    v1::UpgradeStepped { step: step.to_owned() }
}
