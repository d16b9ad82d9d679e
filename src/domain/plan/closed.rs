//! Plans the failover after an epoch is closed: chooses the member that is granted the next epoch.

use std::collections::BTreeSet;
use std::time::Duration;

use quorate_types::{Lsn, MemberName};

use super::operation::takeover_deadline;
use super::ranking::{Selection, catching_up};
use super::{FAILOVER_TARGET_WAIT, Finding, LOSS_SETTLE, Pass, RESTART_WAIT, TARGET_WAIT};
use crate::candidate::{self, Proof};
use crate::catch_up::CatchUp;
use crate::command::{Basis, Change, Grant};
use crate::failsafe::{self, Witnesses};
use crate::level::Level;
use crate::observation::{Condition, Sealed};
use crate::operation::wished;
use crate::state::{CloseReason, Operation, OperationKind, Outcome, SynchronousMode, Tenure};

/// The member to be granted the next epoch, with the supporting evidence.
struct Choice {
    evidence: Vec<Sealed>,
    chosen: Sealed,
    /// ID of the operation that overrides the read quorum.
    accepted: Option<u64>,
    /// LSN from which `max_lag_bytes` is measured.
    within_lag_of: Option<Lsn>,
    /// Members in the evidence whose data counts in no quorum.
    uncounted: BTreeSet<MemberName>,
}

/// The next step of a failover.
enum Next {
    Grant(Choice),
    CatchUp(CatchUp),
}

impl Choice {
    fn proven(evidence: Vec<Sealed>, chosen: Sealed) -> Self {
        let uncounted = BTreeSet::new();
        Self { evidence, chosen, accepted: None, within_lag_of: None, uncounted }
    }
}

impl Pass<'_> {
    pub(super) fn take_over(&self, tenure: &Tenure, findings: &mut Vec<Finding>) -> Option<Change> {
        if !tenure.stopped && self.proven_stop(tenure) {
            let (member, epoch) = (tenure.member.clone(), tenure.epoch);
            findings.push(Finding::HolderStopped { member, epoch });
            return Some(Change::RecordStop { expect_epoch: tenure.epoch });
        }
        if let Some(given_up) = self.restore_problem(findings) {
            return Some(given_up);
        }
        let choice = match self.choose(tenure) {
            Ok(Next::Grant(choice)) => choice,
            Ok(Next::CatchUp(order)) => {
                findings.push(catching_up(&order));
                return Some(Change::CatchUp(order));
            }
            Err(finding) => {
                findings.push(*finding);
                return self.operation_overdue(findings);
            }
        };
        let Choice { evidence, chosen, accepted, within_lag_of, uncounted } = choice;
        let witnesses = self.witnesses(tenure, &evidence);
        let heard = failsafe::heard(&evidence, &witnesses);
        if !tenure.stopped && !failsafe::is_lapsed(self.state, tenure, &heard) {
            findings.push(super::awaiting_peers(tenure));
            return self.operation_overdue(findings);
        }
        let best = Some(&chosen.member).filter(|_| accepted.is_none() && uncounted.is_empty());
        let basis = match self.basis(tenure, &evidence, best) {
            Ok(basis) => basis,
            Err(remaining) => {
                findings.push(Finding::AwaitingExpiry { member: tenure.member.clone(), remaining });
                return None;
            }
        };
        let sync = self.first_sync(&chosen.member, &evidence);
        let floor = self.state.spec.write_quorum_min;
        let waits = self.state.spec.synchronous != SynchronousMode::Async;
        if waits && sync.w < floor && self.state.members.len() > 1 && accepted.is_none() {
            findings.push(Finding::BelowFloor { config: sync, floor });
            return self.operation_overdue(findings);
        }
        if basis == Basis::Sealed {
            findings.push(Finding::HolderSilenced { member: tenure.member.clone() });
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
    /// `chosen` is the candidate that the evidence must support; `None` if an operator override
    /// chose it.
    fn basis(
        &self,
        tenure: &Tenure,
        evidence: &[Sealed],
        chosen: Option<&MemberName>,
    ) -> Result<Basis, Duration> {
        if tenure.stopped {
            return Ok(Basis::Stopped);
        }
        let expires = self.ledger.expires(self.cluster, tenure.epoch, &self.state.spec.timing);
        if self.now >= expires {
            return Ok(Basis::Expired { term: self.ledger.term() });
        }
        let known = self.observed.level >= Level::SECOND;
        let wish = candidate::wish(self.state, self.wall);
        let silent = || candidate::choose(self.state, evidence, wish.as_ref(), Proof::Silence);
        let speaks_for = |best: &Sealed| Some(&best.member) == chosen;
        match known && candidate::may_be_early(self.state) && silent().is_ok_and(speaks_for) {
            true => Ok(Basis::Sealed),
            false => Err(expires.since(self.now)),
        }
    }

    /// Fails an operation that finds no candidate, or whose new primary does not become active, so
    /// that another can be requested. The failover itself continues.
    pub(super) fn operation_overdue(&self, findings: &mut Vec<Finding>) -> Option<Change> {
        let op = self.state.operation.as_ref()?;
        if self.since_handover(op)? < takeover_deadline(op) {
            return None;
        }
        let why = findings.last().map_or_else(String::new, Finding::to_string);
        findings.push(Finding::OperationFailed { why: why.clone() });
        Some(Change::FinishOperation { operation: op.id, outcome: Outcome::Failed { why } })
    }

    /// Chooses the member to grant the next epoch, or a catch-up that must come first.
    fn choose(&self, tenure: &Tenure) -> Result<Next, Box<Finding>> {
        if let Some((op, member)) = self.state.restoring() {
            let restored = self.restored_candidate(op, member)?;
            let uncounted = BTreeSet::from([member.clone()]);
            let choice = Choice::proven(vec![restored.clone()], restored);
            return Ok(Next::Grant(Choice { accepted: Some(op.id), uncounted, ..choice }));
        }
        let mut everybody = self.evidence();
        everybody.retain(|sealed| !self.is_excluded(&sealed.member));
        let roomy = everybody.iter().filter(|s| self.has_space(&s.member));
        let all: Vec<Sealed> = roomy.cloned().collect();
        let op = self.state.operation.as_ref();
        let wish = candidate::wish(self.state, self.wall);
        let word = op.filter(|op| op.accepts_loss());
        let offered = word.map(|_| self.offered()).unwrap_or_default();
        // Include members with full disks: there is no point in waiting for one that is sealed but
        // cannot be promoted.
        let there: Vec<Sealed> = everybody.iter().chain(&offered).cloned().collect();
        if let Some(finding) = self.hold_back(tenure, op, op.and_then(wished).as_ref(), &there) {
            return Err(Box::new(finding));
        }
        if let Some(finding) = self.awaited_catch_up() {
            return Err(Box::new(finding));
        }
        let pick = |evidence: &[Sealed], proof: Proof| {
            candidate::choose(self.state, evidence, wish.as_ref(), proof).map(drop)
        };
        let next = |selection: Selection, within_lag_of: Option<Lsn>| match selection {
            Selection::CatchUp(order) => Ok(Next::CatchUp(order)),
            Selection::Grant { evidence, chosen } => match self.awaited_fitter(&chosen.member) {
                Some(finding) => Err(Box::new(finding)),
                None => {
                    Ok(Next::Grant(Choice { within_lag_of, ..Choice::proven(evidence, chosen) }))
                }
            },
        };
        let mut refusal = match self.select(&everybody, Proof::Quorum) {
            Ok(selection) => return next(selection, None),
            Err(why) => pick(&all, Proof::Quorum).err().unwrap_or(why),
        };
        let closed = self.observed.closed_seen.map_or(self.now, |(_, at)| at);
        let waited = self.now.since(closed);
        if let Some(end) = self.primary_end()
            && (waited >= LOSS_SETTLE || self.all_sealed(&everybody))
        {
            match self.select(&everybody, Proof::WithinLagOf(end)) {
                Ok(selection) => return next(selection, Some(end)),
                Err(why) => refusal = why,
            }
        }
        if let Some(op) = word
            && waited >= LOSS_SETTLE
            && let Some(choice) = self.by_word(op, wish.as_ref(), &everybody, &offered)
        {
            return Ok(Next::Grant(choice));
        }
        let with_space = self.with_those_without_space(&everybody);
        if with_space.len() > all.len() && pick(&with_space, Proof::Quorum).is_ok() {
            return Err(Box::new(self.awaiting_space()));
        }
        let sealed = all.iter().map(|s| s.member.clone()).collect();
        Err(Box::new(Finding::AwaitingCandidates { refusal, sealed }))
    }

    /// Chooses a member under the operator's acceptance of data loss. Data that counts in quorums
    /// is preferred. If there is none, or the operator names another member, uncounted data is
    /// acceptable: all members' volumes may have been reverted to an earlier time, or their records
    /// lost.
    fn by_word(
        &self,
        op: &Operation,
        wish: Option<&MemberName>,
        counted: &[Sealed],
        offered: &[Sealed],
    ) -> Option<Choice> {
        let named = offered.iter().any(|s| Some(&s.member) == wish);
        let (mut evidence, mut uncounted) = (counted.to_vec(), BTreeSet::new());
        if named || counted.is_empty() {
            evidence.extend_from_slice(offered);
            uncounted.extend(offered.iter().map(|s| s.member.clone()));
            // The same request starts these members, and one that is still starting may have more
            // WAL.
            let young = self.since_seen(op).is_none_or(|since| since < RESTART_WAIT);
            if !named && young && !self.all_sealed(&evidence) {
                return None;
            }
        }
        let evidence = self.ranked(&evidence);
        let chosen = candidate::choose(self.state, &evidence, wish, Proof::Waived).ok()?.clone();
        Some(Choice { accepted: Some(op.id), uncounted, ..Choice::proven(evidence, chosen) })
    }

    /// Returns sealed members whose data counts in no quorum, but whose agents accept an epoch
    /// granted by operator override.
    fn offered(&self) -> Vec<Sealed> {
        if self.observed.level < Level::SECOND {
            return Vec::new();
        }
        let of = |name: &MemberName| {
            let report = &self.fresh(name)?.report;
            let Condition::Standby(view) = &report.condition else { return None };
            let sealed =
                self.sealed(name).filter(|sealed| !view.counts || self.has_regressed(sealed))?;
            let known = candidate::evidence_problem(self.state, sealed).is_none();
            let knows = report.about.level >= Level::SECOND;
            (known && knows).then(|| Sealed { no_room: !self.has_space(name), ..sealed.clone() })
        };
        let may_lead = self.state.members.iter().filter(|(_, m)| m.may_lead());
        may_lead.filter_map(|(name, _)| of(name)).collect()
    }

    /// Checks whether every reporting, promotable member is sealed, so that no better candidate can
    /// be expected.
    fn all_sealed(&self, evidence: &[Sealed]) -> bool {
        self.state.members.iter().filter(|(_, m)| m.may_lead()).all(|(name, _)| {
            let expected = self.fresh(name).is_some() && !self.is_outdated(name);
            !expected || evidence.iter().any(|s| s.member == *name)
        })
    }

    /// Returns the sealed members that count toward the read quorum.
    fn evidence(&self) -> Vec<Sealed> {
        self.state
            .members
            .iter()
            .filter(|(name, m)| m.may_lead() && !self.is_outdated(name))
            .filter_map(|(name, _)| {
                let report = &self.fresh(name)?.report;
                let Condition::Standby(view) = &report.condition else { return None };
                let sealed = view.sealed.as_ref()?;
                let same_life = report.guard.as_ref() == Some(&sealed.guard);
                let known = candidate::evidence_problem(self.state, sealed).is_none();
                let fit = view.counts && same_life && known && !self.has_regressed(sealed);
                (fit && sealed.member == *name)
                    .then(|| Sealed { no_room: !self.has_space(name), ..sealed.clone() })
            })
            .collect()
    }

    /// Returns sealed members outside the evidence that may be needed to prove that they no longer
    /// extend the holder's lease under failsafe.
    fn witnesses(&self, tenure: &Tenure, evidence: &[Sealed]) -> Witnesses {
        if tenure.stopped || !tenure.failsafe {
            return Witnesses::new();
        }
        let beside = |m: &&MemberName| !evidence.iter().any(|s| s.member == **m);
        let asked = tenure.peers.iter().chain([&tenure.member]);
        asked
            .filter(|m| self.state.members.contains_key(*m))
            .filter(beside)
            .filter_map(|m| Some((m.clone(), self.sealed(m)?.promised)))
            .collect()
    }

    /// Returns the current seal of a member, whether or not its data counts.
    pub(super) fn sealed(&self, name: &MemberName) -> Option<&Sealed> {
        let report = &self.fresh(name)?.report;
        let Condition::Standby(view) = &report.condition else { return None };
        let sealed = view.sealed.as_ref()?;
        let same_life = report.guard.as_ref() == Some(&sealed.guard);
        (same_life && sealed.member == *name).then_some(sealed)
    }

    /// Returns a reason to wait even if a candidate is available.
    fn hold_back(
        &self,
        tenure: &Tenure,
        op: Option<&Operation>,
        wish: Option<&MemberName>,
        evidence: &[Sealed],
    ) -> Option<Finding> {
        let is_sealed = |m: &MemberName| evidence.iter().any(|s| s.member == *m);
        if let (Some(op), Some(target)) = (op, wish)
            && !is_sealed(target)
        {
            let closed = self.observed.closed_seen.map_or(self.now, |(_, at)| at);
            // Wait the full time even if the epoch closed long ago: this very request may start the
            // target.
            let asked = self.observed.operations_seen.get(&op.id).copied();
            let closed = match op.kind {
                OperationKind::Failover { .. } => closed.max(asked.unwrap_or(closed)),
                _ => closed,
            };
            let patience = match op.kind {
                OperationKind::Failover { .. } => FAILOVER_TARGET_WAIT,
                // The restarting primary has to start first.
                _ if *target == tenure.member => RESTART_WAIT,
                _ => TARGET_WAIT,
            };
            if self.now.since(closed) < patience {
                return Some(Finding::AwaitingTarget { member: target.clone() });
            }
        }
        let reason = tenure.closed.as_ref().map(|c| c.reason);
        if reason == Some(CloseReason::Crashed)
            && op.is_none_or(|op| !candidate::decides(op))
            && candidate::crash_bound_exceeded(self.state, self.wall)
            && !is_sealed(&tenure.member)
            && !self.is_outdated(&tenure.member)
        {
            let crashes = self.state.crashes.len();
            return Some(Finding::CrashBound { member: tenure.member.clone(), crashes });
        }
        None
    }
}
