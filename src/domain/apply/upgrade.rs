//! Applies the steps of a major version upgrade and of its reversal. See [`crate::state::upgrade`].

use quorate_types::{Epoch, Lsn, MemberName, SystemId, WallMillis};

use super::operation::{OperationRequest, begin_operation, expect_active, expect_deadline, finish};
use super::verify::expect_verified;
use super::{
    APPLIED, bounded, close_epoch, expect_closed, expect_epoch, expect_member, expect_no_operation,
    expect_not_paused, expect_promotable, initial_tenure, push_sync, record_event,
};
use crate::mutant::{self, Mutant};
use crate::protocol::sync_config::SyncConfig;
use crate::state::command::{CommandReply, Rejection};
use crate::state::event::EventKind;
use crate::state::feature_level::FeatureLevel;
use crate::state::upgrade::{
    Assessment, CommittedUpgrade, ConversionPlan, FINDINGS_MAX, FORMER_SYSTEM_IDS_MAX, LossRecord,
    PAUSE_LIMIT_MS_DEFAULT, Package, Readiness, Revert, Upgrade, UpgradeChange, UpgradeEvent,
    UpgradeRefusal, UpgradeRequest, UpgradeStage, restored_spec,
};
use crate::state::{
    CloseReason, ClusterSpec, ClusterState, OperationKind, OperationOutcome, TenureStage,
};

/// Length of a SHA-256 digest in hexadecimal.
const DIGEST_LEN: usize = 64;

type Reply = Result<CommandReply, Rejection>;

pub(super) fn change(
    state: &mut ClusterState,
    level: FeatureLevel,
    at: WallMillis,
    change: &UpgradeChange,
) -> Reply {
    match change {
        UpgradeChange::Start { expect_epoch, request, from, rehearser, by } => {
            let primary = check_upgrade_start(state, *expect_epoch, request, *from)?.clone();
            expect_member(state, rehearser)?;
            let kind = OperationKind::Upgrade(Box::new(Upgrade {
                request: request.clone(),
                from: *from,
                primary,
                rehearser: rehearser.clone(),
                spec_revision: state.spec_revision,
                pause_limit_ms: 0,
                stage: UpgradeStage::Checking,
            }));
            Ok(begin_operation(state, at, kind, &OperationRequest::immediate(by)))
        }
        UpgradeChange::Assess(assessment) => assess(state, at, assessment),
        UpgradeChange::Package { operation, package } => {
            record_package(state, at, *operation, package)
        }
        UpgradeChange::Commit { operation, ready } => commit(state, level, at, *operation, ready),
        UpgradeChange::Finalize { operation, remarks } => finalize(state, at, *operation, remarks),
        UpgradeChange::RecordLosses(record) if state.is_loss_update(record) => {
            set_losses(state, record.clone());
            Ok(APPLIED)
        }
        UpgradeChange::RecordLosses(_) => Ok(CommandReply::Nothing),
        UpgradeChange::Finish { by } => release_old_data(state, at, by),
        UpgradeChange::StartRevert { expect_epoch, by } => {
            start_revert(state, at, *expect_epoch, by)
        }
        UpgradeChange::CommitRevert { operation, holder } => {
            commit_revert(state, at, *operation, holder)
        }
    }
}

fn bad_step(why: impl Into<String>) -> Rejection {
    UpgradeRefusal::BadStep { why: why.into() }.into()
}

fn bounded_list(texts: &[String]) -> Vec<String> {
    texts.iter().take(FINDINGS_MAX).map(|text| bounded(text)).collect()
}

/// Checks the preconditions of an upgrade in the replicated state, and returns the primary.
pub(crate) fn check_upgrade_start<'a>(
    state: &'a ClusterState,
    epoch: Epoch,
    request: &UpgradeRequest,
    from: u32,
) -> Result<&'a MemberName, Rejection> {
    expect_no_operation(state)?;
    expect_not_paused(state)?;
    expect_deadline(request.max_pause_ms)?;
    let primary = expect_active(state, epoch)?;
    if let Some((member, job)) = state.jobs.iter().next() {
        return Err(Rejection::MemberBusy { member: member.clone(), id: job.id });
    }
    if !request.options.settings.is_empty() {
        super::check_spec(state, state.spec_revision, &request.options.new_spec(&state.spec))?;
    }
    if request.to <= from {
        return Err(UpgradeRefusal::NotNewer { from, to: request.to }.into());
    }
    if let Some(member) = state.upgrade.as_ref().and_then(|last| last.keep_back.clone()) {
        return Err(UpgradeRefusal::Unfinished { member }.into());
    }
    if let Some(member) = &request.keep_back {
        expect_promotable(state, member)?;
        if member == primary {
            let why = "it is the primary; choose a standby".to_owned();
            return Err(UpgradeRefusal::KeepBack { member: member.clone(), why }.into());
        }
    }
    let need = state.upgrade_quorum(primary, request);
    match state.upgrade_standbys(primary, request).count() as u32 {
        have if have < need => Err(UpgradeRefusal::TooFewStandbys { need, have }.into()),
        _ => Ok(primary),
    }
}

/// Returns the upgrade with this operation ID, if no epoch was granted since it started.
fn expect_pending(state: &ClusterState, id: u64) -> Result<&Upgrade, Rejection> {
    let pending = state.pending_upgrade().filter(|(op, _)| op.id == id);
    pending.map(|(_, upgrade)| upgrade).ok_or(Rejection::NoSuchOperation { id })
}

fn update_running(state: &mut ClusterState, change: impl FnOnce(&mut Upgrade)) {
    if let Some(OperationKind::Upgrade(upgrade)) = state.operation.as_mut().map(|op| &mut op.kind) {
        change(upgrade);
    }
}

fn set_losses(state: &mut ClusterState, record: LossRecord) {
    state.upgrade_losses = (!record.is_empty()).then_some(record);
}

fn assess(state: &mut ClusterState, at: WallMillis, assessment: &Assessment) -> Reply {
    let upgrade = expect_pending(state, assessment.operation)?.clone();
    if upgrade.stage != UpgradeStage::Checking {
        return Ok(CommandReply::Nothing);
    }
    expect_active(state, state.epoch)?;
    let registered = |members: &[MemberName]| {
        state.members.keys().filter(|member| members.contains(member)).cloned().collect()
    };
    state.upgrade_check = Some(Assessment {
        obstacles: bounded_list(&assessment.obstacles),
        warnings: bounded_list(&assessment.warnings),
        ending_sessions: bounded_list(&assessment.ending_sessions),
        recloned: registered(&assessment.recloned),
        way_back: registered(&assessment.way_back),
        ..assessment.clone()
    });
    if let Some(first) = assessment.obstacles.first() {
        let why = match assessment.obstacles.len() {
            1 => format!("the check found an obstacle: {first}"),
            count => format!("the check found {count} obstacles, the first: {first}"),
        };
        finish(state, at, OperationOutcome::Failed { why });
    } else if upgrade.request.check_only {
        finish(state, at, OperationOutcome::Completed);
    } else {
        let limit = match upgrade.request.max_pause_ms {
            0 => PAUSE_LIMIT_MS_DEFAULT.max(assessment.pause_ms.saturating_mul(3)),
            limit => limit,
        };
        update_running(state, |u| (u.stage, u.pause_limit_ms) = (UpgradeStage::Converting, limit));
        if let Some(origins) = assessment.plan.origins_limit {
            let (name, value) = (ConversionPlan::ORIGINS_PARAMETER.to_owned(), origins.to_string());
            update_running(state, |u| _ = u.request.options.settings.entry(name).or_insert(value));
        }
        let (operation, epoch) = (assessment.operation, state.epoch);
        let at_risk = assessment.at_risk.clone();
        set_losses(state, LossRecord { operation, epoch, at_risk, lost: Default::default() });
        let event = UpgradeEvent::Checked { to: upgrade.request.to, pause_ms: assessment.pause_ms };
        record_event(state, at, EventKind::Upgrade(event));
    }
    Ok(APPLIED)
}

/// Checks that the primary has provably stopped, so that its last checkpoint is the end of the WAL.
fn expect_stopped(state: &ClusterState) -> Result<(), Rejection> {
    expect_verified(state)?;
    match expect_closed(state, state.epoch)?.stopped {
        true => Ok(()),
        false => Err(Rejection::NotStopped { epoch: state.epoch }),
    }
}

/// Returns why `package` does not continue the cluster's data, if it does not.
pub(crate) fn package_problem(state: &ClusterState, package: &Package) -> Option<&'static str> {
    let old = package.checkpoint;
    let is_hex = |byte: u8| matches!(byte, b'0'..=b'9' | b'a'..=b'f');
    if Some(old.system_id) != state.system_id || old.epoch != state.epoch {
        Some("the converted catalogs are not from the primary's last timeline")
    } else if package.system_id == old.system_id || state.is_former_system(package.system_id) {
        Some("the system identifier of the converted catalogs was used before")
    } else if package.start <= old.lsn
        || package.epoch().next().0 >= u64::from(u32::MAX)
        || state.lineage.with(package.epoch(), package.start).problem().is_some()
    {
        Some("the WAL of the converted catalogs does not start after the old WAL")
    } else if package.digest.len() != DIGEST_LEN || !package.digest.bytes().all(is_hex) {
        Some("the digest of the converted catalogs is malformed")
    } else {
        None
    }
}

fn record_package(state: &mut ClusterState, at: WallMillis, id: u64, package: &Package) -> Reply {
    if expect_pending(state, id)?.stage != UpgradeStage::Converting {
        return Err(bad_step("it is not converting the catalogs"));
    }
    expect_stopped(state)?;
    if let Some(problem) = package_problem(state, package) {
        return Err(bad_step(problem));
    }
    update_running(state, |upgrade| upgrade.stage = UpgradeStage::Linking(package.clone()));
    let event =
        UpgradeEvent::Converted { checkpoint: package.checkpoint.lsn, bytes: package.bytes };
    record_event(state, at, EventKind::Upgrade(event));
    Ok(APPLIED)
}

/// Checks that `ready` are exact members, and enough of them for the commit.
pub(crate) fn check_ready(
    state: &ClusterState,
    level: FeatureLevel,
    upgrade: &Upgrade,
    package: &Package,
    ready: &[Readiness],
) -> Result<(), Rejection> {
    for evidence in ready {
        expect_member(state, &evidence.member)?;
        let is_exact =
            evidence.checkpoint == package.checkpoint || mutant::without(Mutant::InexactIsLinked);
        if !is_exact || evidence.digest != package.digest {
            return Err(bad_step(format!("{} does not match the package", evidence.member)));
        }
    }
    if mutant::without(Mutant::UpgradeCommitsEarly) {
        return Ok(());
    }
    let has = |member: &MemberName| ready.iter().any(|evidence| evidence.member == *member);
    let mut required = [&upgrade.primary].into_iter().chain(&upgrade.request.keep_back);
    if let Some(member) = required.find(|member| !has(member)) {
        return Err(bad_step(format!("{member} is not ready")));
    }
    let need = state.upgrade_quorum(&upgrade.primary, &upgrade.request);
    let standbys = state.upgrade_standbys(&upgrade.primary, &upgrade.request);
    match standbys.filter(|member| has(member)).count() as u32 {
        have if have < need => Err(UpgradeRefusal::TooFewStandbys { need, have }.into()),
        _ if level >= FeatureLevel::FOURTH && !state.has_second_package(&upgrade.primary, has) => {
            Err(bad_step("no other node has the converted catalogs"))
        }
        _ => Ok(()),
    }
}

/// Changes the cluster configuration on behalf of whoever started the running operation.
fn change_spec(state: &mut ClusterState, at: WallMillis, spec: ClusterSpec) {
    let by = state.operation.as_ref().map(|op| op.by.clone()).unwrap_or_default();
    super::spec::import(state, at, spec, &by);
}

fn switch_system(state: &mut ClusterState, system_id: SystemId) {
    state.former_system_ids.retain(|former| *former != system_id);
    state.former_system_ids.extend(state.system_id.replace(system_id));
    let excess = state.former_system_ids.len().saturating_sub(FORMER_SYSTEM_IDS_MAX);
    state.former_system_ids.drain(..excess);
    (state.catch_up, state.primary_end) = (None, None);
}

fn commit(
    state: &mut ClusterState,
    level: FeatureLevel,
    at: WallMillis,
    id: u64,
    ready: &[Readiness],
) -> Reply {
    let upgrade = expect_pending(state, id)?.clone();
    let UpgradeStage::Linking(package) = &upgrade.stage else {
        return Err(bad_step("its catalogs are not converted"));
    };
    expect_stopped(state)?;
    if upgrade.spec_revision != state.spec_revision {
        let (expected, actual) = (upgrade.spec_revision, state.spec_revision);
        return Err(Rejection::StaleRevision { expected, actual });
    }
    check_ready(state, level, &upgrade, package, ready)?;
    let epoch = package.epoch();
    switch_system(state, package.system_id);
    state.epoch = epoch;
    state.lineage = state.lineage.with(epoch, package.start);
    // The synchronous configurations stay. Any linked member covers them, because it has a WAL
    // record of a later epoch.
    state.tenure = Some(initial_tenure(epoch, &upgrade.primary, at));
    let (from, to) = (upgrade.from, upgrade.request.to);
    state.upgrade = Some(CommittedUpgrade {
        operation: id,
        from,
        to,
        at,
        package: package.clone(),
        keep_back: upgrade.request.keep_back.clone(),
        first_active: None,
        finalized: None,
        finished: false,
        reverted_after: None,
        replaced_settings: upgrade.request.options.replaced_settings(&state.spec),
        skipped_extensions: upgrade.request.options.skipped_extensions.clone(),
    });
    change_spec(state, at, upgrade.request.options.new_spec(&state.spec));
    update_running(state, |upgrade| upgrade.stage = UpgradeStage::Committed);
    let is_ready = |member: &&MemberName| ready.iter().any(|evidence| evidence.member == **member);
    let ready = state.members.keys().filter(is_ready).cloned().collect();
    let event = UpgradeEvent::Committed { from, to, system_id: package.system_id, ready };
    record_event(state, at, EventKind::Upgrade(event));
    Ok(APPLIED)
}

fn finalize(state: &mut ClusterState, at: WallMillis, id: u64, remarks: &[String]) -> Reply {
    let upgrade = state.upgrade.as_mut().filter(|upgrade| upgrade.operation == id);
    let upgrade = upgrade.ok_or(Rejection::NoSuchOperation { id })?;
    if upgrade.finalized.is_some() || upgrade.reverted_after.is_some() {
        return Ok(CommandReply::Nothing);
    }
    upgrade.finalized = Some(bounded_list(remarks));
    let event = UpgradeEvent::Finalized { to: upgrade.to };
    record_event(state, at, EventKind::Upgrade(event));
    Ok(APPLIED)
}

fn release_old_data(state: &mut ClusterState, at: WallMillis, by: &str) -> Reply {
    expect_no_operation(state)?;
    // An aborted upgrade has no old data.
    if state.upgrade_in_effect().is_none_or(|upgrade| upgrade.finished)
        && state.upgrade_losses.take_if(|record| !record.lost.is_empty()).is_some()
    {
        return Ok(APPLIED);
    }
    let upgrade = state.upgrade_in_effect().ok_or(UpgradeRefusal::NoUpgrade)?;
    if upgrade.finished {
        return Ok(CommandReply::Nothing);
    }
    // Without a working primary, the old data may be the only way to get one. But a promoted member
    // may be waiting for the kept-back member as its synchronous standby.
    let is_promoted = state.open_tenure().is_some_and(|t| t.stage == TenureStage::Promoted);
    if !is_promoted || upgrade.first_active.is_none() {
        expect_active(state, state.epoch)?;
    }
    if let Some(upgrade) = &mut state.upgrade {
        (upgrade.finished, upgrade.keep_back) = (true, None);
    }
    if let Some(record) = state.upgrade_losses.take() {
        set_losses(state, LossRecord { lost: Default::default(), ..record });
    }
    record_event(state, at, EventKind::Upgrade(UpgradeEvent::Finished { by: bounded(by) }));
    Ok(APPLIED)
}

/// Checks the preconditions for reverting the last upgrade in the replicated state, and returns it.
pub(crate) fn check_revert_start(state: &ClusterState) -> Result<&CommittedUpgrade, Rejection> {
    // The reversal would wait for the next promotion, and then discard the source's commits.
    if state.followed_source().is_some() || state.cutover_point().is_some() {
        return Err(crate::protocol::source::wrong_stage(state).into());
    }
    // An upgrade whose new version does not start must not delay the way back.
    let is_starting = matches!(
        state.operation.as_ref().map(|op| &op.kind),
        Some(OperationKind::Upgrade(upgrade)) if upgrade.stage == UpgradeStage::Committed
    );
    if !is_starting {
        expect_no_operation(state)?;
    }
    expect_not_paused(state)?;
    expect_verified(state)?;
    let upgrade = state.upgrade_in_effect().ok_or(UpgradeRefusal::NoUpgrade)?;
    if upgrade.finished {
        let why = "`hactl upgrade --finish` has released the old data".to_owned();
        return Err(UpgradeRefusal::NoWayBack { why }.into());
    }
    Ok(upgrade)
}

fn start_revert(state: &mut ClusterState, at: WallMillis, epoch: Epoch, by: &str) -> Reply {
    expect_epoch(state, epoch)?;
    check_revert_start(state)?;
    let why = "it was reverted before the new version accepted writes".to_owned();
    finish(state, at, OperationOutcome::Failed { why });
    let primary = state.active_primary().cloned();
    // A promotion that has not finished may be the reason for reverting, so do not wait for it.
    let is_promoting = primary.is_none() && state.open_tenure().is_some();
    let kind = OperationKind::RevertUpgrade(Revert { primary, committed: false });
    let reply = begin_operation(state, at, kind, &OperationRequest::immediate(by));
    if is_promoting {
        close_epoch(state, at, CloseReason::Failover, false);
    }
    Ok(reply)
}

/// Makes the old data current again. The tenure stays, so that the next grant still waits until the
/// last primary has stopped.
fn commit_revert(state: &mut ClusterState, at: WallMillis, id: u64, holder: &MemberName) -> Reply {
    state.pending_revert().filter(|op| op.id == id).ok_or(Rejection::NoSuchOperation { id })?;
    expect_verified(state)?;
    expect_closed(state, state.epoch)?;
    expect_promotable(state, holder)?;
    let upgrade = state.upgrade_in_effect().ok_or(UpgradeRefusal::NoUpgrade)?;
    let old = upgrade.package.checkpoint;
    return_to_old_system(state, at, old.lsn);
    state.restore_operation = None;
    // Only a member that has all WAL of the old data's last epoch covers this configuration.
    state.syncs.clear();
    push_sync(state, SyncConfig::asynchronous(old.epoch, state.next_sync));
    if let Some(OperationKind::RevertUpgrade(revert)) =
        state.operation.as_mut().map(|op| &mut op.kind)
    {
        revert.committed = true;
    }
    Ok(APPLIED)
}

/// Reverts the last upgrade as part of the grant to restored data, whose WAL ends at `end`.
pub(super) fn revert_by_restore(state: &mut ClusterState, at: WallMillis, end: Lsn) {
    return_to_old_system(state, at, end);
    // The members' old data is past the recovery target, and must not replace the restored data.
    if let Some(upgrade) = &mut state.upgrade {
        upgrade.finished = true;
    }
}

/// Gives the cluster the system identifier and the timeline history from before its last upgrade.
fn return_to_old_system(state: &mut ClusterState, at: WallMillis, checkpoint: Lsn) {
    let Some(upgrade) = &mut state.upgrade else { return };
    (upgrade.reverted_after, upgrade.keep_back) = (Some(state.epoch), None);
    let (old, to) = (upgrade.package.checkpoint, upgrade.from);
    let spec = restored_spec(&state.spec, &upgrade.replaced_settings);
    change_spec(state, at, spec);
    state.upgrade_losses = None;
    switch_system(state, old.system_id);
    state.lineage.0.retain(|entry| entry.epoch <= old.epoch);
    if state.lineage.0.is_empty() {
        state.lineage = crate::protocol::lineage::Lineage::root(old.epoch);
    }
    let event = UpgradeEvent::Reverted { to, system_id: old.system_id, checkpoint };
    record_event(state, at, EventKind::Upgrade(event));
}
