//! Monitors the current primary: advances its promotion, and closes its epoch when it fails.

use std::time::Duration;

use quorate_types::{Epoch, Lsn, MemberName};

use super::{Finding, PROMOTION_DEADLINE, PlanPass, awaiting_peers, promoting, tenure_guard};
use crate::mutant::{self, Mutant};
use crate::protocol::candidate::{self, CandidateRefusal, GrantProof};
use crate::protocol::catch_up;
use crate::protocol::failsafe::{self, Witnesses};
use crate::state::command::Change;
use crate::state::feature_level::FeatureLevel;
use crate::state::observation::{MemberCondition, PrimaryView, PromotionProgress, SealedState};
use crate::state::{CloseReason, Tenure, TenureStage};

impl PlanPass<'_> {
    pub(super) fn monitor_primary(
        &self,
        tenure: &Tenure,
        findings: &mut Vec<Finding>,
    ) -> Option<Change> {
        if let Some(change) = self.close_if_stopped(tenure, findings) {
            return Some(change);
        }
        if let Some(change) = self.close_if_unreachable(tenure, findings) {
            // The holder may be permanently down, and then only another operation can help.
            return change.or_else(|| self.fail_overdue_operation(findings));
        }
        if let Some(change) = self.close_if_outdated(tenure) {
            return Some(change);
        }
        if let Some(change) = self.close_if_promotion_overdue(tenure, findings) {
            return Some(change);
        }
        let view = self.primary_view(tenure);
        let sync_change = self.plan_sync_change(tenure, view, findings);
        match tenure.stage {
            TenureStage::Granted => {
                let step = if view.is_some() {
                    "waiting for PostgreSQL to complete the promotion"
                } else {
                    "waiting for its agent to start the promotion"
                };
                findings.push(promoting(tenure, step));
                match view.map(|v| &v.progress) {
                    Some(PromotionProgress::Promoted { lineage }) => {
                        Some(Change::RecordPromotion {
                            expect_epoch: tenure.epoch,
                            guard: tenure.guard.clone(),
                            lineage: lineage.clone(),
                        })
                    }
                    _ => self.fail_overdue_operation(findings),
                }
            }
            TenureStage::Promoted => {
                findings.push(promoting(
                    tenure,
                    "waiting for a synchronous standby to connect and catch up",
                ));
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
                        .or_else(|| self.fail_overdue_operation(findings))
                        .or_else(|| self.close_if_replication_blocked(tenure, view, findings)),
                }
            }
            TenureStage::Active { .. } => self
                .finish_sync_change(tenure, view, findings)
                .or_else(|| self.plan_operation(tenure, findings))
                .or(sync_change)
                .or_else(|| self.plan_drain(tenure, findings))
                .or_else(|| self.plan_removals(tenure, findings))
                .or_else(|| self.move_blocked_primary(tenure, view, findings))
                .or_else(|| self.close_if_replication_blocked(tenure, view, findings)),
        }
    }

    /// Deposes a member chosen as primary that renews its lease but is never promoted, or whose
    /// barrier is never acknowledged although enough standbys stream from it. It must not block the
    /// cluster forever.
    fn close_if_promotion_overdue(
        &self,
        tenure: &Tenure,
        findings: &mut Vec<Finding>,
    ) -> Option<Change> {
        let (_, seen) = self.observed.epoch_seen.filter(|(e, _)| *e == tenure.epoch)?;
        let overdue = match tenure.stage {
            TenureStage::Granted => self.now.since(seen) >= self.promotion_deadline(tenure),
            TenureStage::Promoted => self.is_stuck_at_barrier(tenure, self.now.since(seen)),
            TenureStage::Active { .. } => false,
        };
        if !overdue || self.predicted_refusal().is_some() {
            return None;
        }
        findings.push(promoting(tenure, "timed out, so the promotion is aborted"));
        let reason = CloseReason::GivenUp;
        Some(Change::Close { expect_epoch: tenure.epoch, reason, stopped: false })
    }

    fn promotion_deadline(&self, tenure: &Tenure) -> Duration {
        self.state.promotion_deadline(self.unlogged_epoch(&tenure.member))
    }

    /// Checks whether a new primary's barrier stays unacknowledged although enough standbys of its
    /// newest synchronous configuration are connected. The timeout starts when they connect, so a
    /// preceding rewind or clone may take any time.
    fn is_stuck_at_barrier(&self, tenure: &Tenure, since_grant: Duration) -> bool {
        let (view, current) = (self.primary_view(tenure), self.state.current_sync());
        let Some((view, current)) = view.zip(current) else { return false };
        let passed = view.confirmed.as_ref().is_some_and(|c| c.syncs == self.state.syncs);
        let connected_long_enough = |m: &&MemberName| {
            let connected = self.observed.ack_progress.get(*m);
            connected.is_some_and(|c| self.now.since(c.connected_at) >= PROMOTION_DEADLINE)
        };
        let is_overdue = match current.w as usize {
            // No connection starts the timeout, so it follows that of the promotion.
            0 => since_grant >= self.promotion_deadline(tenure) + PROMOTION_DEADLINE,
            w => current.members.iter().filter(connected_long_enough).count() >= w,
        };
        is_overdue && !passed
    }

    /// Checks whether all of the primary's processes are proven to have exited. Only proof about
    /// the guard that was granted the epoch counts.
    pub(super) fn is_stop_proven(&self, tenure: &Tenure) -> bool {
        let report = self.observed.members.get(&tenure.member).map(|o| &o.report);
        let any_guard = mutant::without(Mutant::ProofOfAnyGuard);
        report.is_some_and(|r| {
            r.ended >= tenure.epoch && (any_guard || r.emptied.contains(&tenure.guard))
        })
    }

    /// Closes the epoch immediately, starting a failover, if its primary is proven to have stopped.
    fn close_if_stopped(&self, tenure: &Tenure, findings: &mut Vec<Finding>) -> Option<Change> {
        // The proof is durable on the member, so the age of the report does not matter.
        let report = &self.observed.members.get(&tenure.member)?.report;
        if !self.is_stop_proven(tenure) {
            return None;
        }
        let (member, epoch) = (tenure.member.clone(), tenure.epoch);
        findings.push(Finding::HolderStopped { member, epoch });
        let handover_requested = self
            .state
            .operation
            .as_ref()
            .is_some_and(|op| op.epoch == tenure.epoch && op.kind.handover_target().is_some());
        let reason = match (report.crashed, handover_requested) {
            (true, _) => CloseReason::Crashed,
            (false, true) => CloseReason::Switchover,
            (false, false) => CloseReason::GivenUp,
        };
        Some(Change::Close { expect_epoch: tenure.epoch, reason, stopped: true })
    }

    /// Closes the epoch of an unreachable primary (stops renewing its lease) if a failover is
    /// likely to succeed. Returns `Some(None)` if the primary is unreachable but nothing can be
    /// done.
    fn close_if_unreachable(
        &self,
        tenure: &Tenure,
        findings: &mut Vec<Finding>,
    ) -> Option<Option<Change>> {
        let seen = self.observed.epoch_seen.filter(|(e, _)| *e == tenure.epoch).map(|(_, at)| at);
        let timing = self.state.timing_bound();
        let last_renewal =
            self.ledger.unreachable_since(self.cluster, tenure.epoch, timing, self.now);
        let silent_since = last_renewal.max(seen.unwrap_or(self.now));
        let silence = self.now.since(silent_since);
        // A holder that never renewed with this leader may have failed together with the previous
        // leader, before the election.
        let is_inherited = matches!(tenure.stage, TenureStage::Active { .. })
            && self.ledger.last_acknowledged(self.cluster, tenure.epoch).is_none();
        let min_silence =
            if is_inherited { timing.inherited_timeout() } else { timing.overdue_timeout() };
        if silence < min_silence
            || (silence < timing.suspect_timeout() && !self.is_primary_host_down(tenure))
        {
            return None;
        }
        findings.push(Finding::HolderUnreachable { member: tenure.member.clone(), silence });
        // A holder that has recorded the end of the epoch never renews it again, even if it cannot
        // prove that its process tree exited. It can be sealed, and count, only once the epoch is
        // closed. The record is durable, so its age does not matter.
        let report = self.observed.members.get(&tenure.member).map(|o| &o.report);
        let epoch_ended = report.is_some_and(|r| r.ended >= tenure.epoch);
        if !epoch_ended && let Some(reason) = self.reason_to_postpone(tenure, silent_since) {
            findings.push(Finding::FailoverPostponed { member: tenure.member.clone(), reason });
            return Some(None);
        }
        // Under the quorum rule, a missing read quorum is the cause that the operator must see.
        if !epoch_ended
            && !failsafe::is_lapsed(self.state, tenure, &self.predicted_witnesses())
            && (tenure.needs_peer_witness() || self.predicted_refusal().is_none())
        {
            // It may still be running under failsafe, and then no successor could be granted an
            // epoch.
            findings.push(awaiting_peers(self.state, tenure));
            return Some(None);
        }
        match self.predicted_refusal().filter(|_| !epoch_ended) {
            Some(refusal) => {
                findings.push(match self.refusal_for_seals(&self.predicted_seals(false)) {
                    Some(_) => Finding::FailoverWouldFail { refusal },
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

    /// Checks whether a failover may start before the lease expires because standbys find the
    /// primary's host down. If no commit can be acknowledged without those standbys, a false alarm
    /// costs only the waiting sessions.
    fn is_primary_host_down(&self, tenure: &Tenure) -> bool {
        if !candidate::allows_early_failover(self.state)
            || self.observed.level < FeatureLevel::SECOND
        {
            return false;
        }
        let damped = self.is_damped();
        let reports_host_down = |standby: &SealedState| {
            self.fresh_report(&standby.member).is_some_and(|o| {
                matches!(&o.report.condition, MemberCondition::Standby(v) if v.gone == Some(tenure.epoch))
                    && (!damped || o.report.connectivity.agent_refused)
            })
        };
        let cut_off: Vec<SealedState> =
            self.predicted_seals(false).into_iter().filter(reports_host_down).collect();
        candidate::choose(self.state, &cut_off, None, GrantProof::Fenced).is_ok()
    }

    /// Returns why a failover would be refused if all reporting standbys stopped streaming for it
    /// now.
    pub(super) fn predicted_refusal(&self) -> Option<CandidateRefusal> {
        let seals = self.predicted_seals(false);
        let best = candidate::choose(self.state, &seals, None, GrantProof::Quorum);
        // A standby with disk space can fetch what only a full one has.
        let can_catch_up = |best: &SealedState| {
            let can = |s: &SealedState| !s.no_room && catch_up::is_possible(self.state, s, best);
            self.supports_catch_up() && seals.iter().any(can)
        };
        if best.is_ok_and(|best| !best.no_room || can_catch_up(best)) {
            return None;
        }
        self.refusal_for_seals(&self.predicted_seals(true))
    }

    /// Predicts the final WAL positions that all reporting standbys would bring to a failover now.
    /// With `require_space`, includes only those with free disk space.
    pub(super) fn predicted_seals(&self, require_space: bool) -> Vec<SealedState> {
        self.state
            .members
            .iter()
            .filter(|(name, m)| m.is_promotable() && !self.is_outdated(name))
            .filter_map(|(name, _)| {
                let report = &self.fresh_report(name)?.report;
                let MemberCondition::Standby(view) = &report.condition else { return None };
                let eligible = view.counts && (!require_space || self.has_space(name));
                eligible.then(|| SealedState {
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
                    replaying: false,
                    system_id: self.state.system_id,
                })
            })
            .collect()
    }

    /// Returns the members, promotable or not, that would soon be sealed if a failover started.
    /// Delayed standbys are excluded: one is sealed only after it has replayed all delayed WAL,
    /// which is no reason to stop a primary that runs without controllers in failsafe mode. If a
    /// delayed standby is the primary's last failsafe peer, the operator must remove its delay.
    fn predicted_witnesses(&self) -> Witnesses {
        let next = self.state.epoch.next();
        let soon = self.state.members.iter().filter(|(name, member)| {
            let observed = self.fresh_report(name);
            let condition = observed.map(|o| &o.report.condition);
            let counts = matches!(condition, Some(MemberCondition::Standby(view)) if view.counts);
            counts && member.tags.delay_ms == 0
        });
        soon.map(|(name, _)| (name.clone(), next)).collect()
    }

    fn refusal_for_seals(&self, seals: &[SealedState]) -> Option<CandidateRefusal> {
        let refusal = candidate::choose(self.state, seals, None, GrantProof::Quorum).err()?;
        match self.primary_end() {
            Some(end) => {
                candidate::choose(self.state, seals, None, GrantProof::WithinLagOf(end)).err()
            }
            None => Some(refusal),
        }
    }

    /// Returns the last known LSN of the last primary that wrote WAL, if `max_lag_bytes` lets a
    /// failover candidate lag behind that LSN.
    pub(super) fn primary_end(&self) -> Option<Lsn> {
        self.state.spec.max_lag_bytes?;
        let last_epoch = self.state.lineage.last()?.epoch;
        let lsn_in_epoch =
            |end: Option<(Epoch, Lsn)>| end.filter(|(e, _)| *e == last_epoch).map(|(_, lsn)| lsn);
        // A standby's information may be stale, so it can only raise an LSN that the primary
        // reported itself.
        let reported = lsn_in_epoch(self.observed.primary_reported_end)
            .max(lsn_in_epoch(self.state.primary_end))?;
        Some(reported.max(lsn_in_epoch(self.observed.primary_end).unwrap_or_default()))
    }

    pub(super) fn primary_view(&self, tenure: &Tenure) -> Option<&PrimaryView> {
        let report = &self.fresh_report(&tenure.member)?.report;
        match &report.condition {
            MemberCondition::Primary(view)
                if view.epoch == tenure.epoch && report.guard.as_ref() == Some(&tenure.guard) =>
            {
                Some(view)
            }
            _ => None,
        }
    }
}
