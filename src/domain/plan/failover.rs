//! Plans the failover after an epoch is closed (its primary's lease is no longer renewed): chooses
//! the next primary.

use std::collections::BTreeSet;
use std::ops::ControlFlow;
use std::time::Duration;

use quorate_types::{Lsn, MemberName};

use super::operation::failover_deadline;
use super::ranking::{CandidateSelection, catching_up};
use super::{
    DATA_LOSS_DELAY, FAILOVER_TARGET_TIMEOUT, Finding, PRIMARY_RESTART_TIMEOUT, PlanPass,
    TARGET_SEAL_TIMEOUT, UPGRADED_PRIMARY_TIMEOUT,
};
use crate::protocol::candidate::{self, GrantProof};
use crate::protocol::catch_up::CatchUp;
use crate::protocol::failsafe::{self, Witnesses};
use crate::state::command::{Change, Grant, GrantBasis};
use crate::state::feature_level::FeatureLevel;
use crate::state::observation::{MemberCondition, SealedState};
use crate::state::operation::requested_primary;
use crate::state::{
    CloseReason, Operation, OperationKind, OperationOutcome, SynchronousMode, Tenure,
};

/// The member chosen as the next primary, with the members' WAL positions that justify the choice.
struct GrantChoice {
    quorum_evidence: Vec<SealedState>,
    chosen: SealedState,
    /// ID of the operation by which the operator accepts data loss, overriding the failover's read
    /// quorum.
    data_loss_operation: Option<u64>,
    /// The old primary's last known LSN, from which the candidate's lag is measured against
    /// `max_lag_bytes`.
    within_lag_of: Option<Lsn>,
    /// Members considered in the failover whose data counts in no quorum, because it may be
    /// incomplete.
    uncounted: BTreeSet<MemberName>,
}

/// The next step of a failover.
enum FailoverStep {
    Grant(GrantChoice),
    CatchUp(CatchUp),
}

impl GrantChoice {
    fn proven(evidence: Vec<SealedState>, chosen: SealedState) -> Self {
        let uncounted = BTreeSet::new();
        Self {
            quorum_evidence: evidence,
            chosen,
            data_loss_operation: None,
            within_lag_of: None,
            uncounted,
        }
    }
}

impl PlanPass<'_> {
    pub(super) fn plan_failover(
        &self,
        tenure: &Tenure,
        findings: &mut Vec<Finding>,
    ) -> Option<Change> {
        if !tenure.stopped && self.is_stop_proven(tenure) {
            let (member, epoch) = (tenure.member.clone(), tenure.epoch);
            findings.push(Finding::HolderStopped { member, epoch });
            return Some(Change::RecordStop { expect_epoch: tenure.epoch });
        }
        if let Some(abort) = self.abort_failed_restore(findings) {
            return Some(abort);
        }
        if let ControlFlow::Break(change) = self.plan_paused_upgrade(findings) {
            return change;
        }
        if let ControlFlow::Break(change) = self.plan_release(tenure, findings) {
            return change;
        }
        let choice = match self.choose_successor(tenure) {
            Ok(FailoverStep::Grant(choice)) => choice,
            Ok(FailoverStep::CatchUp(order)) => {
                findings.push(catching_up(&order));
                return Some(Change::CatchUp(order));
            }
            Err(finding) => {
                findings.push(*finding);
                return self.fail_overdue_operation(findings);
            }
        };
        let GrantChoice {
            quorum_evidence: evidence,
            chosen,
            data_loss_operation: accepted,
            within_lag_of,
            uncounted,
        } = choice;
        let witnesses = self.failsafe_witnesses(tenure, &evidence);
        let promises = failsafe::sealed_promises(&evidence, &witnesses);
        if !tenure.stopped && !failsafe::is_lapsed(self.state, tenure, &promises) {
            findings.push(super::awaiting_peers(self.state, tenure));
            return self.fail_overdue_operation(findings);
        }
        let best = Some(&chosen.member).filter(|_| accepted.is_none() && uncounted.is_empty());
        let basis = match self.grant_basis(tenure, &evidence, best) {
            Ok(basis) => basis,
            Err(remaining) => {
                findings.push(Finding::AwaitingExpiry { member: tenure.member.clone(), remaining });
                return None;
            }
        };
        let sync = self.initial_sync_config(&chosen.member, &evidence);
        let floor = self.state.spec.write_quorum_min;
        let synchronous = self.state.spec.synchronous != SynchronousMode::Async;
        // A restore was checked before it replaced the data. Accepting the loss of earlier commits
        // does not cover later ones.
        let is_exempt = self.state.members.len() == 1 || self.state.pending_restore().is_some();
        if synchronous && sync.w < floor && !is_exempt {
            findings.push(Finding::BelowFloor { config: sync, floor });
            return self.fail_overdue_operation(findings);
        }
        if basis == GrantBasis::Sealed {
            findings.push(Finding::HolderCannotCommit { member: tenure.member.clone() });
        }
        let epoch = self.state.epoch.next();
        findings.push(Finding::Granting { member: chosen.member.clone(), epoch });
        Some(Change::Grant(Grant {
            expect_epoch: self.state.epoch,
            expect_syncs: self.state.syncs.clone(),
            member: chosen.member.clone(),
            guard: chosen.guard.clone(),
            basis,
            sync,
            evidence,
            witnesses,
            accept_data_loss: accepted,
            within_lag_of,
            uncounted,
        }))
    }

    /// Returns why the old primary can no longer acknowledge commits, or how long it still might.
    /// `chosen` is the new primary, which the WAL positions in `evidence` must justify; `None` if
    /// an operator override chose it.
    fn grant_basis(
        &self,
        tenure: &Tenure,
        evidence: &[SealedState],
        chosen: Option<&MemberName>,
    ) -> Result<GrantBasis, Duration> {
        if tenure.stopped {
            return Ok(GrantBasis::Stopped);
        }
        let expires = self.ledger.expires(self.cluster, tenure.epoch, self.state.timing_bound());
        let expires = expires.max(self.observed.dropped_sync_expiry(self.state).unwrap_or(expires));
        if self.now >= expires {
            return Ok(GrantBasis::Expired { term: self.ledger.term() });
        }
        let supported = self.observed.level >= FeatureLevel::SECOND;
        let preferred = candidate::preferred_candidate(self.state, self.wall);
        let early_choice =
            || candidate::choose(self.state, evidence, preferred.as_ref(), GrantProof::Fenced);
        let is_chosen = |best: &SealedState| Some(&best.member) == chosen;
        match supported
            && candidate::allows_early_failover(self.state)
            && early_choice().is_ok_and(is_chosen)
        {
            true => Ok(GrantBasis::Sealed),
            false => Err(expires.since(self.now)),
        }
    }

    /// Fails an operator's switchover or failover operation that finds no candidate in time, or
    /// whose new primary does not open for writes, so that another can be requested. The search for
    /// a new primary continues.
    pub(super) fn fail_overdue_operation(&self, findings: &mut Vec<Finding>) -> Option<Change> {
        let op = self.state.operation.as_ref()?;
        if self.since_handover(op)? < failover_deadline(op) {
            return None;
        }
        let why = findings.last().map_or_else(String::new, Finding::to_string);
        findings.push(Finding::OperationFailed { why: why.clone() });
        Some(Change::FinishOperation {
            operation: op.id,
            outcome: OperationOutcome::Failed { why },
        })
    }

    /// Chooses the next primary, or a standby that must first fetch missing WAL from another
    /// member.
    fn choose_successor(&self, tenure: &Tenure) -> Result<FailoverStep, Box<Finding>> {
        if let Some(finding) = self.writable_source() {
            return Err(Box::new(finding));
        }
        if let Some((op, member)) = self.state.pending_restore() {
            let restored = self.restored_candidate(op, member)?;
            let uncounted = BTreeSet::from([member.clone()]);
            let choice = GrantChoice::proven(vec![restored.clone()], restored);
            return Ok(FailoverStep::Grant(GrantChoice {
                data_loss_operation: Some(op.id),
                uncounted,
                ..choice
            }));
        }
        let mut counted = self.quorum_evidence();
        counted.retain(|sealed| !self.is_excluded(&sealed.member));
        let not_full = counted.iter().filter(|s| self.has_space(&s.member));
        let all: Vec<SealedState> = not_full.cloned().collect();
        let op = self.state.operation.as_ref();
        let preferred = candidate::preferred_candidate(self.state, self.wall);
        let override_op = op.filter(|op| op.accepts_loss());
        let uncounted_seals = override_op.map(|_| self.uncounted_candidates()).unwrap_or_default();
        // Include members with full disks: there is no point in waiting for one that is sealed but
        // cannot be promoted.
        let all_seals: Vec<SealedState> = counted.iter().chain(&uncounted_seals).cloned().collect();
        if let Some(finding) =
            self.reason_to_wait(tenure, op, op.and_then(requested_primary).as_ref(), &all_seals)
        {
            return Err(Box::new(finding));
        }
        if let Some(finding) = self.awaited_catch_up() {
            return Err(Box::new(finding));
        }
        let pick = |evidence: &[SealedState], proof: GrantProof| {
            candidate::choose(self.state, evidence, preferred.as_ref(), proof).map(drop)
        };
        let next = |selection: CandidateSelection, within_lag_of: Option<Lsn>| match selection {
            CandidateSelection::CatchUp(order) => Ok(FailoverStep::CatchUp(order)),
            CandidateSelection::Grant { evidence, chosen } => {
                let awaited = self.awaited_old_primary(&chosen);
                match awaited.or_else(|| self.awaited_better_candidate(&chosen.member)) {
                    Some(finding) => Err(Box::new(finding)),
                    None => Ok(FailoverStep::Grant(GrantChoice {
                        within_lag_of,
                        ..GrantChoice::proven(evidence, chosen)
                    })),
                }
            }
        };
        let mut refusal = match self.select(&counted, GrantProof::Quorum) {
            Ok(selection) => return next(selection, None),
            Err(error) => pick(&all, GrantProof::Quorum).err().unwrap_or(error),
        };
        let closed = self.observed.closed_seen.map_or(self.now, |(_, at)| at);
        let waited = self.now.since(closed);
        if let Some((selection, within_lag_of)) = self.select_with_early_seals(&counted, waited) {
            return next(selection, within_lag_of);
        }
        if let Some(end) = self.lost_primary_end()
            && (waited >= DATA_LOSS_DELAY || self.all_sealed(&counted))
        {
            match self.select(&counted, GrantProof::WithinLagOf(end)) {
                Ok(selection) => return next(selection, Some(end)),
                Err(error) => refusal = error,
            }
        }
        if let Some(op) = override_op
            && waited >= DATA_LOSS_DELAY
            && let Some(choice) =
                self.choose_by_override(op, preferred.as_ref(), &counted, &uncounted_seals)
        {
            return Ok(FailoverStep::Grant(choice));
        }
        let with_space = self.with_full_disk_members(&counted);
        if with_space.len() > all.len() && pick(&with_space, GrantProof::Quorum).is_ok() {
            return Err(Box::new(self.awaiting_space()));
        }
        let sealed = all.iter().map(|s| s.member.clone()).collect();
        Err(Box::new(Finding::AwaitingCandidates { refusal, sealed }))
    }

    /// Returns the LSN against which `max_lag_bytes` applies. It does not while a switchover runs and
    /// its old primary restarts: if that was killed during its shutdown, only it has the last commits.
    pub(super) fn lost_primary_end(&self) -> Option<Lsn> {
        let tenure = self.state.tenure.as_ref()?;
        let is_switchover = tenure.closed.as_ref()?.reason == CloseReason::Switchover
            && self.state.operation.as_ref().is_some_and(|op| op.kind.handover_target().is_some());
        self.primary_end().filter(|_| !(is_switchover && self.is_old_primary_restarting()))
    }

    /// Chooses the next primary when the operator accepts data loss. Data that counts in quorums is
    /// preferred. If there is none, or the operator names another member, possibly incomplete data
    /// is acceptable: all members' volumes may have been reverted to an earlier time, or their
    /// records lost.
    fn choose_by_override(
        &self,
        op: &Operation,
        preferred: Option<&MemberName>,
        counted: &[SealedState],
        uncounted_seals: &[SealedState],
    ) -> Option<GrantChoice> {
        let named = uncounted_seals.iter().any(|s| Some(&s.member) == preferred);
        let (mut evidence, mut uncounted) = (counted.to_vec(), BTreeSet::new());
        if named || counted.is_empty() {
            evidence.extend_from_slice(uncounted_seals);
            uncounted.extend(uncounted_seals.iter().map(|s| s.member.clone()));
            // The same request starts these members, and one that is still starting may have more
            // WAL.
            let recent = self.operation_age(op).is_none_or(|since| since < PRIMARY_RESTART_TIMEOUT);
            if !named && recent && !self.all_sealed(&evidence) {
                return None;
            }
        }
        let evidence = self.ranked(&evidence);
        let chosen =
            candidate::choose(self.state, &evidence, preferred, GrantProof::Waived).ok()?.clone();
        Some(GrantChoice {
            data_loss_operation: Some(op.id),
            uncounted,
            ..GrantChoice::proven(evidence, chosen)
        })
    }

    /// Returns the members that have stopped streaming for the failover and whose data counts in no
    /// quorum, but whose agents accept the primary role by operator override.
    fn uncounted_candidates(&self) -> Vec<SealedState> {
        if self.observed.level < FeatureLevel::SECOND {
            return Vec::new();
        }
        let to_candidate = |name: &MemberName| {
            let report = &self.fresh_report(name)?.report;
            let MemberCondition::Standby(view) = &report.condition else { return None };
            let sealed = self
                .current_seal(name)
                .filter(|sealed| !view.counts || self.is_disqualified(sealed))?;
            let valid = candidate::evidence_problem(self.state, sealed).is_none();
            let supported = report.about.level >= FeatureLevel::SECOND;
            (valid && supported)
                .then(|| SealedState { no_room: !self.has_space(name), ..sealed.clone() })
        };
        let may_lead = self.state.members.iter().filter(|(_, m)| m.is_promotable());
        may_lead.filter_map(|(name, _)| to_candidate(name)).collect()
    }

    /// Checks whether every reporting, promotable member is sealed, so that no better failover
    /// candidate can be expected.
    pub(super) fn all_sealed(&self, evidence: &[SealedState]) -> bool {
        self.state.members.iter().filter(|(_, m)| m.is_promotable()).all(|(name, _)| {
            let expected = self.fresh_report(name).is_some() && !self.is_outdated(name);
            !expected || evidence.iter().any(|s| s.member == *name)
        })
    }

    /// Returns the members that have stopped streaming for the failover and whose final LSNs count
    /// toward its read quorum.
    pub(super) fn quorum_evidence(&self) -> Vec<SealedState> {
        self.state
            .members
            .iter()
            .filter(|(name, m)| m.is_promotable() && !self.is_outdated(name))
            .filter_map(|(name, _)| {
                let report = &self.fresh_report(name)?.report;
                let MemberCondition::Standby(view) = &report.condition else { return None };
                let sealed = view.sealed.as_ref()?;
                let same_guard = report.guard.as_ref() == Some(&sealed.guard);
                let valid = candidate::evidence_problem(self.state, sealed).is_none();
                let eligible = view.counts && same_guard && valid && !self.is_disqualified(sealed);
                (eligible && sealed.member == *name)
                    .then(|| SealedState { no_room: !self.has_space(name), ..sealed.clone() })
            })
            .collect()
    }

    /// Returns the members that take part in the failover but are not in its read quorum
    /// (`evidence`). They may be needed to prove that the old primary can no longer extend its
    /// lease through its peers (failsafe mode).
    fn failsafe_witnesses(&self, tenure: &Tenure, evidence: &[SealedState]) -> Witnesses {
        if tenure.stopped || !tenure.failsafe {
            return Witnesses::new();
        }
        let not_in_evidence = |m: &&MemberName| !evidence.iter().any(|s| s.member == **m);
        failsafe::possible_witnesses(self.state, tenure)
            .iter()
            .chain([&tenure.member])
            .filter(|m| self.state.members.contains_key(*m))
            .filter(not_in_evidence)
            .filter_map(|m| {
                Some((m.clone(), self.current_seal(m).or_else(|| self.early_seal(m))?.promised))
            })
            .collect()
    }

    /// Returns the final WAL position that a member reported for the current failover, with the
    /// lowest epoch that it still accepts, whether or not its data counts in quorums.
    pub(super) fn current_seal(&self, name: &MemberName) -> Option<&SealedState> {
        let report = &self.fresh_report(name)?.report;
        let MemberCondition::Standby(view) = &report.condition else { return None };
        let sealed = view.sealed.as_ref()?;
        let same_guard = report.guard.as_ref() == Some(&sealed.guard);
        (same_guard && sealed.member == *name).then_some(sealed)
    }

    /// Returns a reason to delay the failover even if a candidate is available.
    fn reason_to_wait(
        &self,
        tenure: &Tenure,
        op: Option<&Operation>,
        preferred: Option<&MemberName>,
        evidence: &[SealedState],
    ) -> Option<Finding> {
        let is_sealed = |m: &MemberName| evidence.iter().any(|s| s.member == *m);
        if let (Some(op), Some(target)) = (op, preferred)
            && !is_sealed(target)
        {
            let closed = self.observed.closed_seen.map_or(self.now, |(_, at)| at);
            // Wait the full time even if the epoch closed long ago: this very request may start the
            // target.
            let requested_at = self.observed.operations_seen.get(&op.id).copied();
            let closed = match op.kind {
                OperationKind::Failover { .. } => closed.max(requested_at.unwrap_or(closed)),
                _ => closed,
            };
            let timeout = match op.kind {
                OperationKind::Failover { .. } => FAILOVER_TARGET_TIMEOUT,
                OperationKind::Upgrade(_) => UPGRADED_PRIMARY_TIMEOUT,
                // The restarting primary has to start first.
                _ if *target == tenure.member => PRIMARY_RESTART_TIMEOUT,
                _ => TARGET_SEAL_TIMEOUT,
            };
            if self.now.since(closed) < timeout {
                return Some(Finding::AwaitingTarget { member: target.clone() });
            }
        }
        if let Some(holder) = self.unlogged_holder().filter(|holder| !is_sealed(holder)) {
            return Some(Finding::AwaitingTarget { member: holder.clone() });
        }
        let reason = tenure.closed.as_ref().map(|c| c.reason);
        if reason == Some(CloseReason::Crashed)
            && op.is_none_or(|op| !candidate::selects_primary(op))
            && candidate::crash_limit_exceeded(self.state, self.wall)
            && !is_sealed(&tenure.member)
            && !self.is_outdated(&tenure.member)
        {
            let crashes = self.state.crashes.len();
            return Some(Finding::CrashLimit { member: tenure.member.clone(), crashes });
        }
        None
    }
}
