//! Monitors the primary of an open epoch: advances its promotion, and closes the epoch when it
//! fails.

use quorate_types::{Epoch, Lsn, MemberName};

use super::{Finding, PROMOTION_DEADLINE, Pass, awaiting_peers, promoting, tenure_guard};
use crate::candidate::{self, Proof, Refusal};
use crate::catch_up;
use crate::command::Change;
use crate::failsafe::{self, Witnesses};
use crate::level::Level;
use crate::mutant::{self, Mutant};
use crate::observation::{Condition, PrimaryView, Progress, Sealed};
use crate::state::{CloseReason, Stage, Tenure};

impl Pass<'_> {
    pub(super) fn watch_over(
        &self,
        tenure: &Tenure,
        findings: &mut Vec<Finding>,
    ) -> Option<Change> {
        if let Some(change) = self.holder_stopped(tenure, findings) {
            return Some(change);
        }
        if let Some(change) = self.holder_silent(tenure, findings) {
            // The holder may be permanently down, and then only another operation can help.
            return change.or_else(|| self.operation_overdue(findings));
        }
        if let Some(change) = self.holder_outdated(tenure) {
            return Some(change);
        }
        if let Some(change) = self.promotion_overdue(tenure, findings) {
            return Some(change);
        }
        let view = self.primary_view(tenure);
        let sync_change = self.sync_change(tenure, view, findings);
        match tenure.stage {
            Stage::Granted => {
                let step = if view.is_some() { "promoting" } else { "accepting the grant" };
                findings.push(promoting(tenure, step));
                match view.map(|v| &v.progress) {
                    Some(Progress::Promoted { lineage }) => Some(Change::RecordPromotion {
                        expect_epoch: tenure.epoch,
                        guard: tenure.guard.clone(),
                        lineage: lineage.clone(),
                    }),
                    _ => self.operation_overdue(findings),
                }
            }
            Stage::Promoted => {
                findings.push(promoting(tenure, "waiting for the barrier"));
                let confirmed = view.and_then(|v| v.confirmed.as_ref());
                let all = confirmed.filter(|c| c.syncs == self.state.syncs);
                let skipped = mutant::without(Mutant::NoBarrier).then_some(0);
                match all.map(|c| c.postmaster_start_us).or(skipped) {
                    Some(postmaster_start_us) => Some(Change::Activate {
                        expect_epoch: tenure.epoch,
                        guard: tenure.guard.clone(),
                        expect_syncs: self.state.syncs.clone(),
                        postmaster_start_us,
                    }),
                    None => sync_change
                        .or_else(|| self.operation_overdue(findings))
                        .or_else(|| self.primary_unreachable(tenure, view, findings)),
                }
            }
            Stage::Active { .. } => self
                .finish_sync_change(tenure, view, findings)
                .or_else(|| self.attend_operation(tenure, findings))
                .or(sync_change)
                .or_else(|| self.attend_removals(tenure, findings))
                .or_else(|| self.primary_unreachable(tenure, view, findings)),
        }
    }

    /// Closes the epoch of a member that renews its lease but is never promoted, or never passes
    /// its barrier although enough standbys stream from it. It must not block the cluster forever.
    fn promotion_overdue(&self, tenure: &Tenure, findings: &mut Vec<Finding>) -> Option<Change> {
        let (_, seen) = self.observed.epoch_seen.filter(|(e, _)| *e == tenure.epoch)?;
        let overdue = match tenure.stage {
            Stage::Granted => self.now.since(seen) >= PROMOTION_DEADLINE,
            Stage::Promoted => self.is_stuck_at_its_barrier(tenure),
            Stage::Active { .. } => false,
        };
        if !overdue || self.likely_refusal().is_some() {
            return None;
        }
        findings.push(promoting(tenure, "it took too long, and the epoch is closed"));
        let reason = CloseReason::GivenUp;
        Some(Change::Close { expect_epoch: tenure.epoch, reason, stopped: false })
    }

    /// Checks whether a primary fails to pass its barrier although enough standbys of its newest
    /// configuration are connected. The timeout starts when they connect, so a preceding rewind or
    /// clone may take any time.
    fn is_stuck_at_its_barrier(&self, tenure: &Tenure) -> bool {
        let (view, current) = (self.primary_view(tenure), self.state.current_sync());
        let Some((view, current)) = view.zip(current) else { return false };
        let passed = view.confirmed.as_ref().is_some_and(|c| c.syncs == self.state.syncs);
        let there = |m: &&MemberName| {
            let connected = self.observed.confirming.get(*m);
            connected.is_some_and(|c| self.now.since(c.since) >= PROMOTION_DEADLINE)
        };
        !passed && current.members.iter().filter(there).count() >= current.w as usize
    }

    /// Checks whether the holder's process tree is proven empty. Only the record of the guard that
    /// was granted the epoch counts.
    pub(super) fn proven_stop(&self, tenure: &Tenure) -> bool {
        let report = self.observed.members.get(&tenure.member).map(|o| &o.report);
        let any_guard = mutant::without(Mutant::ProofOfAnyGuard);
        report.is_some_and(|r| {
            r.ended >= tenure.epoch && (any_guard || r.emptied.contains(&tenure.guard))
        })
    }

    /// Closes the epoch immediately if the holder's stop is proven.
    fn holder_stopped(&self, tenure: &Tenure, findings: &mut Vec<Finding>) -> Option<Change> {
        // The proof is durable on the member, so the age of the report does not matter.
        let report = &self.observed.members.get(&tenure.member)?.report;
        if !self.proven_stop(tenure) {
            return None;
        }
        let (member, epoch) = (tenure.member.clone(), tenure.epoch);
        findings.push(Finding::HolderStopped { member, epoch });
        let asked = self
            .state
            .operation
            .as_ref()
            .is_some_and(|op| op.epoch == tenure.epoch && op.kind.handover().is_some());
        let reason = match (report.crashed, asked) {
            (true, _) => CloseReason::Crashed,
            (false, true) => CloseReason::Switchover,
            (false, false) => CloseReason::GivenUp,
        };
        Some(Change::Close { expect_epoch: tenure.epoch, reason, stopped: true })
    }

    /// Closes the epoch of an unreachable holder if a failover is likely to succeed. Returns
    /// `Some(None)` if it is unreachable but nothing can be done.
    fn holder_silent(
        &self,
        tenure: &Tenure,
        findings: &mut Vec<Finding>,
    ) -> Option<Option<Change>> {
        let seen = self.observed.epoch_seen.filter(|(e, _)| *e == tenure.epoch).map(|(_, at)| at);
        let timing = &self.state.spec.timing;
        let heard = self.ledger.silent_since(self.cluster, tenure.epoch, timing, self.now);
        let silence = self.now.since(heard.max(seen.unwrap_or(self.now)));
        // A holder that never renewed with this leader may have failed together with the previous
        // leader, before the election.
        let is_inherited = matches!(tenure.stage, Stage::Active { .. })
            && self.ledger.last_acknowledged(self.cluster, tenure.epoch).is_none();
        let least = if is_inherited { timing.missed() / 3 } else { timing.missed() };
        if silence < least || (silence < timing.suspect() && !self.is_gone(tenure)) {
            return None;
        }
        findings.push(Finding::HolderSilent { member: tenure.member.clone(), silence });
        // A holder that has recorded the end of the epoch never renews it again, even if it cannot
        // prove that its process tree exited. It can be sealed, and count, only once the epoch is
        // closed. The record is durable, so its age does not matter.
        let report = self.observed.members.get(&tenure.member).map(|o| &o.report);
        let given_up = report.is_some_and(|r| r.ended >= tenure.epoch);
        if !given_up && !failsafe::is_lapsed(self.state, tenure, &self.likely_witnesses()) {
            // It may still be running under failsafe, and then no successor could be granted an
            // epoch.
            findings.push(awaiting_peers(tenure));
            return Some(None);
        }
        match self.likely_refusal().filter(|_| !given_up) {
            Some(refusal) => {
                findings.push(match self.likely_refusal_of(&self.likely(false)) {
                    Some(_) => Finding::TakeoverWouldFail { refusal },
                    // Only disk space is missing.
                    None => self.awaiting_space(),
                });
                Some(None)
            }
            None => Some(Some(Change::Close {
                expect_epoch: tenure.epoch,
                reason: CloseReason::LeaseLost,
                stopped: false,
            })),
        }
    }

    /// Checks whether an early failover is allowed because standbys find the holder's host down. If
    /// no commit can be acknowledged without those standbys, a false alarm costs only the waiting
    /// sessions.
    fn is_gone(&self, tenure: &Tenure) -> bool {
        if !candidate::may_be_early(self.state) || self.observed.level < Level::SECOND {
            return false;
        }
        let damped = self.is_damped();
        let finds_nobody = |standby: &Sealed| {
            self.fresh(&standby.member).is_some_and(|o| {
                matches!(&o.report.condition, Condition::Standby(v) if v.gone == Some(tenure.epoch))
                    && (!damped || o.report.connectivity.agent_refused)
            })
        };
        let alone: Vec<Sealed> = self.likely(false).into_iter().filter(finds_nobody).collect();
        candidate::choose(self.state, &alone, None, Proof::Silence).is_ok()
    }

    /// Returns why a failover would be refused if all reporting standbys were sealed now.
    pub(super) fn likely_refusal(&self) -> Option<Refusal> {
        let everybody = self.likely(false);
        let best = candidate::choose(self.state, &everybody, None, Proof::Quorum);
        // A standby with disk space can fetch what only a full one has.
        let can_catch_up = |best: &Sealed| {
            let can = |s: &Sealed| !s.no_room && catch_up::is_possible(self.state, s, best);
            self.supports_catch_up() && everybody.iter().any(can)
        };
        if best.is_ok_and(|best| !best.no_room || can_catch_up(best)) {
            return None;
        }
        self.likely_refusal_of(&self.likely(true))
    }

    /// Predicts the seals of all reporting standbys. With `room`, includes only those with free
    /// disk space.
    pub(super) fn likely(&self, room: bool) -> Vec<Sealed> {
        self.state
            .members
            .iter()
            .filter(|(name, m)| m.may_lead() && !self.is_outdated(name))
            .filter_map(|(name, _)| {
                let report = &self.fresh(name)?.report;
                let Condition::Standby(view) = &report.condition else { return None };
                let fit = view.counts && (!room || self.has_space(name));
                fit.then(|| Sealed {
                    member: name.clone(),
                    guard: report.guard.clone().unwrap_or_else(|| tenure_guard(self.state)),
                    promised: self.state.epoch.next(),
                    // Unknown while it is not streaming, so assume the primary's epoch.
                    wal_epoch: match view.wal_epoch {
                        Epoch(0) => self.state.lineage.last().map_or(Epoch(0), |e| e.epoch),
                        known => known.min(self.state.epoch),
                    },
                    lsn: view.flushed,
                    // The epoch's member counts as having held it once the epoch is closed.
                    held: match &self.state.tenure {
                        Some(t) if t.member == *name => t.epoch,
                        _ => view.held.min(self.state.epoch),
                    },
                    lineage: self.state.lineage.clone(),
                    no_room: !self.has_space(name),
                })
            })
            .collect()
    }

    /// Returns the members that would be sealed soon, whether promotable or not. Delayed standbys
    /// are excluded: one is sealed only after it has replayed all delayed WAL, which is no reason
    /// to stop a primary that runs under failsafe. If it is the last peer, the operator must remove
    /// its delay.
    fn likely_witnesses(&self) -> Witnesses {
        let next = self.state.epoch.next();
        let soon = self.state.members.iter().filter(|(name, member)| {
            let observed = self.fresh(name);
            let condition = observed.map(|o| &o.report.condition);
            let counts = matches!(condition, Some(Condition::Standby(view)) if view.counts);
            counts && member.tags.delay_ms == 0
        });
        soon.map(|(name, _)| (name.clone(), next)).collect()
    }

    fn likely_refusal_of(&self, likely: &[Sealed]) -> Option<Refusal> {
        let refusal = candidate::choose(self.state, likely, None, Proof::Quorum).err()?;
        match self.primary_end() {
            Some(end) => candidate::choose(self.state, likely, None, Proof::WithinLagOf(end)).err(),
            None => Some(refusal),
        }
    }

    /// Returns the last known LSN of the last primary that wrote WAL, if `max_lag_bytes` lets a
    /// candidate be behind it.
    pub(super) fn primary_end(&self) -> Option<Lsn> {
        self.state.spec.max_lag_bytes?;
        let wrote = self.state.lineage.last()?.epoch;
        let of = |end: Option<(Epoch, Lsn)>| end.filter(|(e, _)| *e == wrote).map(|(_, lsn)| lsn);
        // A standby's information may be stale, so it can only raise an LSN that the primary
        // reported itself.
        let told = of(self.observed.primary_told).max(of(self.state.primary_end))?;
        Some(told.max(of(self.observed.primary_end).unwrap_or_default()))
    }

    pub(super) fn primary_view(&self, tenure: &Tenure) -> Option<&PrimaryView> {
        let report = &self.fresh(&tenure.member)?.report;
        match &report.condition {
            Condition::Primary(view)
                if view.epoch == tenure.epoch && report.guard.as_ref() == Some(&tenure.guard) =>
            {
                Some(view)
            }
            _ => None,
        }
    }
}
