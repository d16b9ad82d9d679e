//! Plans a major version upgrade and its reversal. See [`crate::state::upgrade`].

mod assessment;

use std::ops::ControlFlow;
use std::time::Duration;

use quorate_types::{BootTime, MemberName};

use super::version::is_outdated;
use super::{Finding, PlanPass, fresh_report};
use crate::apply::{check_ready, check_revert_start, check_upgrade_start, package_problem};
use crate::member::upgrade::has_replayed;
use crate::protocol::catch_up::{self, CatchUp};
use crate::state::command::{Change, Rejection};
use crate::state::feature_level::FeatureLevel;
use crate::state::observation::{MemberCondition, Observations, SealedState};
use crate::state::upgrade::{
    MemberStep, Package, Readiness, Upgrade, UpgradeChange, UpgradeRefusal, UpgradeRequest,
    UpgradeStage,
};
use crate::state::{ClusterState, Operation, OperationOutcome};

/// How long a member that the upgrade needs may be unreachable while writes are paused. It covers a
/// restart of its daemon.
pub(super) const PAUSED_REPORT_TIMEOUT: Duration = Duration::from_secs(5);
/// How long a reversal waits for a member with the old data.
const REVERT_REPORT_TIMEOUT: Duration = Duration::from_secs(15);

impl PlanPass<'_> {
    fn upgrade_step(&self, operation: u64, member: &MemberName) -> Option<&MemberStep> {
        let progress = self.fresh_report(member)?.report.upgrade.as_ref()?;
        (progress.operation == operation).then_some(&progress.step)
    }

    pub(super) fn unreachable_for(&self, member: &MemberName) -> Duration {
        let last = self.observed.members.get(member).map_or(self.ledger.elected(), |o| o.at);
        self.now.since(self.clamp_to_election(Some(last)))
    }

    fn abort_upgrade(&self, op: &Operation, why: String, findings: &mut Vec<Finding>) -> Change {
        findings.push(Finding::OperationFailed { why: why.clone() });
        Change::FinishOperation { operation: op.id, outcome: OperationOutcome::Failed { why } }
    }

    /// Aborts an upgrade whose primary has found an obstacle instead of stopping.
    pub(super) fn abort_declined_upgrade(&self, findings: &mut Vec<Finding>) -> Option<Change> {
        let (op, Upgrade { primary, from, .. }) = self.state.pending_upgrade()?;
        let MemberStep::Failed { why } = self.upgrade_step(op.id, primary)? else { return None };
        let why = format!("{primary}: {why}; the cluster stays on PostgreSQL {from}");
        Some(self.abort_upgrade(op, why, findings))
    }

    fn upgrade_finding(&self, op: &Operation, member: &MemberName) -> Finding {
        let text = super::describe_progress(self.state, self.observed, op);
        Finding::JobRunning { member: member.clone(), operation: op.id, text }
    }

    /// Advances an upgrade or a reversal while the epoch is closed. `Continue` means that the next
    /// primary can be chosen.
    pub(super) fn plan_paused_upgrade(
        &self,
        findings: &mut Vec<Finding>,
    ) -> ControlFlow<Option<Change>> {
        if let Some(op) = self.state.pending_revert() {
            return ControlFlow::Break(self.plan_revert(op, findings));
        }
        let Some((op, upgrade)) = self.state.pending_upgrade() else {
            return ControlFlow::Continue(());
        };
        ControlFlow::Break(match self.next_upgrade_step(op, upgrade) {
            Ok(change) => {
                findings.push(self.upgrade_finding(op, &upgrade.primary));
                change
            }
            Err(why) => {
                let why = format!("{why}; the cluster stays on PostgreSQL {}", upgrade.from);
                Some(self.abort_upgrade(op, why, findings))
            }
        })
    }

    /// Returns the next step of an upgrade whose primary is down, or the reason to abort it.
    fn next_upgrade_step(
        &self,
        op: &Operation,
        upgrade: &Upgrade,
    ) -> Result<Option<Change>, String> {
        if upgrade.stage == UpgradeStage::Checking || !self.state.primary_stopped_for_upgrade() {
            return Err(format!("primary {} failed", upgrade.primary));
        }
        if upgrade.spec_revision != self.state.spec_revision {
            return Err("the cluster configuration changed after the check".to_owned());
        }
        for member in [&upgrade.primary].into_iter().chain(&upgrade.request.keep_back) {
            if let Some(why) = self.upgrade_failure(op, member) {
                return Err(why);
            }
        }
        let next = match &upgrade.stage {
            UpgradeStage::Linking(package) => self.plan_commit(op, upgrade, package)?,
            _ => match self.upgrade_step(op.id, &upgrade.primary) {
                Some(MemberStep::Converted(package)) => {
                    package_problem(self.state, package).map_or(Ok(()), Err)?;
                    let (operation, package) = (op.id, package.clone());
                    Some(Change::Upgrade(UpgradeChange::Package { operation, package }))
                }
                _ => None,
            },
        };
        let limit = Duration::from_millis(upgrade.pause_limit_ms);
        if next.is_none() && self.since_handover(op).is_some_and(|paused| paused >= limit) {
            let progress = super::describe_progress(self.state, self.observed, op);
            return Err(format!("writes were paused for {} s while {progress}", limit.as_secs()));
        }
        Ok(next.or_else(|| self.catch_up_for_upgrade()))
    }

    /// Returns why `member` will not become ready, if that is known.
    fn upgrade_failure(&self, op: &Operation, member: &MemberName) -> Option<String> {
        match self.upgrade_step(op.id, member) {
            Some(MemberStep::Failed { why }) => Some(format!("{member}: {why}")),
            _ if self.unreachable_for(member) >= PAUSED_REPORT_TIMEOUT => {
                Some(format!("{member} is not reporting"))
            }
            Some(MemberStep::Ready(_)) => None,
            _ => self
                .cannot_become_exact(member)
                .then(|| format!("{member} did not receive all WAL of the old primary")),
        }
    }

    /// Checks whether a standby lacks the shutdown checkpoint and no server is left to send it.
    /// Such a standby never tries to link, so it reports no failure.
    fn cannot_become_exact(&self, member: &MemberName) -> bool {
        let stage = self.state.pending_upgrade().map(|(_, upgrade)| &upgrade.stage);
        let (Some(UpgradeStage::Linking(package)), Some(observed)) =
            (stage, self.fresh_report(member))
        else {
            return false;
        };
        let MemberCondition::Standby(view) = &observed.report.condition else {
            // A member whose clone the primary's shutdown has interrupted stays down.
            return self.state.upgrade_check.as_ref().is_some_and(|c| c.recloned.contains(member));
        };
        let is_behind = view.sealed.as_ref().is_some_and(|sealed| !has_replayed(sealed, package));
        let has_source = || self.quorum_evidence().iter().any(|other| has_replayed(other, package));
        !view.counts || (is_behind && !has_source())
    }

    fn plan_commit(
        &self,
        op: &Operation,
        upgrade: &Upgrade,
        package: &Package,
    ) -> Result<Option<Change>, String> {
        let readiness = |member: &MemberName| match self.upgrade_step(op.id, member)? {
            MemberStep::Ready(ready) if ready.member == *member => Some(ready.clone()),
            _ => None,
        };
        let ready: Vec<Readiness> = self.state.members.keys().filter_map(readiness).collect();
        // Every feature level accepts what the newest does.
        if check_ready(self.state, FeatureLevel::KNOWN, upgrade, package, &ready).is_ok() {
            return Ok(Some(Change::Upgrade(UpgradeChange::Commit { operation: op.id, ready })));
        }
        let (state, primary) = (self.state, &upgrade.primary);
        let failure = |member: &MemberName| self.upgrade_failure(op, member);
        let may_link = |member: &MemberName| {
            failure(member).is_none()
                && state.members.get(member).is_some_and(|member| member.tags.delay_ms == 0)
        };
        let left = state.upgrade_standbys(primary, &upgrade.request).filter(|m| may_link(m));
        if left.count() >= state.upgrade_quorum(primary, &upgrade.request) as usize
            && state.has_second_package(primary, may_link)
        {
            return Ok(None);
        }
        let failures: Vec<String> = state.members.keys().filter_map(failure).collect();
        Err(format!("too few standbys can be linked ({})", failures.join("; ")))
    }

    /// Has a standby that missed the end of the WAL fetch it from another, which spares it a
    /// re-clone.
    fn catch_up_for_upgrade(&self) -> Option<Change> {
        let sealed: Vec<SealedState> = self.quorum_evidence();
        let source = sealed.iter().max_by_key(|sealed| sealed.wal_end())?;
        let behind = sealed.iter().find(|own| catch_up::is_possible(self.state, own, source))?;
        let current = catch_up::current(self.state);
        // A standby is not sealed while it fetches WAL.
        let is_running = current.is_some_and(|order| {
            order.member == behind.member
                || matches!(
                    self.fresh_report(&order.member).map(|o| &o.report.condition),
                    Some(MemberCondition::Starting)
                )
        });
        let (epoch, member) = (self.state.epoch, behind.member.clone());
        (!is_running).then(|| Change::CatchUp(CatchUp { epoch, member, source: source.clone() }))
    }

    fn plan_revert(&self, op: &Operation, findings: &mut Vec<Finding>) -> Option<Change> {
        let is_proven = |member: &MemberName| {
            let old = self.fresh_report(member).and_then(|observed| observed.report.old_data);
            old.is_some_and(|old| old.is_way_back(self.state))
        };
        let members = way_back_members(self.state, self.observed, self.now);
        if let Some(holder) = members.into_iter().rfind(is_proven) {
            findings.push(self.upgrade_finding(op, &holder));
            return Some(Change::Upgrade(UpgradeChange::CommitRevert { operation: op.id, holder }));
        }
        findings.extend(self.state.tenure.as_ref().map(|t| self.upgrade_finding(op, &t.member)));
        let why = "no member with the data from before the upgrade is reporting".to_owned();
        (self.since_handover(op)? >= REVERT_REPORT_TIMEOUT)
            .then(|| self.abort_upgrade(op, why, findings))
    }

    pub(super) fn record_upgrade_losses(&self) -> Option<Change> {
        let report = &self.fresh_report(self.state.active_primary()?)?.report;
        let record = report.upgrade_losses.as_ref().filter(|r| self.state.is_loss_update(r))?;
        Some(Change::Upgrade(UpgradeChange::RecordLosses(record.clone())))
    }

    /// Records that the primary has updated statistics and extensions after an upgrade.
    pub(super) fn record_finalization(&self) -> Option<Change> {
        let operation = self.state.upgrade_in_effect().filter(|u| u.finalized.is_none())?.operation;
        match self.upgrade_step(operation, self.state.active_primary()?)? {
            MemberStep::Finalized { remarks } => Some(Change::Upgrade(UpgradeChange::Finalize {
                operation,
                remarks: remarks.clone(),
            })),
            _ => None,
        }
    }
}

/// Returns the reporting, promotable members to whose old data the last upgrade can be reverted.
/// Without a primary, that includes data that is still in place. The reversal verifies it first.
pub fn way_back_members(
    state: &ClusterState,
    observed: &Observations,
    now: BootTime,
) -> Vec<MemberName> {
    let stranded =
        state.upgrade_in_effect().filter(|u| !u.finished && state.active_primary().is_none());
    let has_old_data = |name: &MemberName| {
        let Some(report) = fresh_report(observed, name, now).map(|o| &o.report) else {
            return false;
        };
        let is_in_place = stranded.is_some_and(|upgrade| {
            report.former_system_id(state) == Some(upgrade.package.checkpoint.system_id)
        });
        let was_behind = state.upgrade_check.as_ref().is_some_and(|c| c.recloned.contains(name));
        report.old_data.is_some_and(|old| old.is_way_back(state)) || (is_in_place && !was_behind)
    };
    let promotable = state.members.iter().filter(|(_, member)| member.is_promotable());
    promotable.map(|(name, _)| name).filter(|name| has_old_data(name)).cloned().collect()
}

/// Checks whether an upgrade can start now, and returns the command that starts it.
pub fn check_upgrade(
    state: &ClusterState,
    observed: &Observations,
    request: &UpgradeRequest,
    by: &str,
    level: FeatureLevel,
    now: BootTime,
) -> Result<Change, Rejection> {
    if level < FeatureLevel::FOURTH || state.members.keys().any(|m| is_outdated(observed, m)) {
        return Err(UpgradeRefusal::OlderNodes.into());
    }
    let from = state.active_primary().and_then(|primary| {
        let version = &fresh_report(observed, primary, now)?.report.about.postgresql;
        version.split(|c: char| !c.is_ascii_digit()).next()?.parse().ok()
    });
    let primary = check_upgrade_start(state, state.epoch, request, from.unwrap_or_default())?;
    let Some(from) = from else {
        let why = format!("primary {primary} has not reported its PostgreSQL version; try again");
        return Err(UpgradeRefusal::BadStep { why }.into());
    };
    let mut standbys = state.members.keys().filter(|m| is_linkable(state, observed, m, now));
    let rehearser = standbys.next().unwrap_or(primary).clone();
    let (expect_epoch, request, by) = (state.epoch, request.clone(), by.to_owned());
    Ok(Change::Upgrade(UpgradeChange::Start { expect_epoch, request, from, rehearser, by }))
}

/// Checks whether the last upgrade can be reverted now, and returns the command that starts that.
pub fn check_revert(
    state: &ClusterState,
    observed: &Observations,
    by: &str,
    now: BootTime,
) -> Result<Change, Rejection> {
    check_revert_start(state)?;
    if way_back_members(state, observed, now).is_empty() {
        let why = "no reporting member has the old data, which only a file system with clones or \
                   --keep-back preserves";
        return Err(UpgradeRefusal::NoWayBack { why: why.to_owned() }.into());
    }
    Ok(Change::Upgrade(UpgradeChange::StartRevert { expect_epoch: state.epoch, by: by.to_owned() }))
}

/// Checks whether `member` is a standby that would be exact as soon as the primary has stopped.
fn is_linkable(
    state: &ClusterState,
    observed: &Observations,
    member: &MemberName,
    now: BootTime,
) -> bool {
    is_streaming(observed, member, now)
        && state.members.get(member).is_some_and(|member| member.tags.delay_ms == 0)
}

fn is_streaming(observed: &Observations, member: &MemberName, now: BootTime) -> bool {
    let condition = fresh_report(observed, member, now).map(|o| &o.report.condition);
    matches!(condition, Some(MemberCondition::Standby(v)) if v.counts && v.streaming.is_some())
}

/// Describes the progress of an upgrade in one clause.
pub(super) fn describe_upgrade(
    state: &ClusterState,
    observed: &Observations,
    op: &Operation,
    upgrade: &Upgrade,
) -> String {
    let Upgrade { primary, rehearser, request: UpgradeRequest { to, .. }, .. } = upgrade;
    let is_ready = |member: &&MemberName| {
        let progress = observed.members.get(*member).and_then(|o| o.report.upgrade.as_ref());
        progress.is_some_and(|p| p.operation == op.id && matches!(p.step, MemberStep::Ready(_)))
    };
    match (&upgrade.stage, state.open_tenure()) {
        (_, Some(tenure)) if tenure.epoch != op.epoch => format!("promoting {}", tenure.member),
        (UpgradeStage::Checking, _) => format!("rehearsing the upgrade to {to} on {rehearser}"),
        (UpgradeStage::Converting, Some(_)) => format!("waiting for {primary} to stop"),
        (UpgradeStage::Converting, None) => format!("converting the catalogs on {primary}"),
        (UpgradeStage::Linking(_), _) => {
            let (ready, all) = (state.members.keys().filter(is_ready).count(), state.members.len());
            format!("linking data files, {ready} of {all} members ready")
        }
        (UpgradeStage::Committed, _) => format!("starting PostgreSQL {to}"),
    }
}
