//! Verifies a recovered, possibly stale, cluster state against the epochs that members know.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::ControlFlow;

use quorate_types::{Epoch, MemberName};

use super::{DATA_LOSS_DELAY, Finding, PlanPass};
use crate::state::command::Change;
use crate::state::observation::MemberReport;
use crate::state::recovery::Verification;
use crate::state::{CloseReason, ClusterPhase, Tenure};

impl PlanPass<'_> {
    /// While the cluster state is unverified after a control plane recovery, collects the epochs
    /// that members know and raises the cluster's epoch above them. Nothing else is planned
    /// meanwhile.
    pub(super) fn verify_recovered_state(
        &self,
        findings: &mut Vec<Finding>,
    ) -> ControlFlow<Option<Change>> {
        let Some(verify) = &self.state.verify else { return ControlFlow::Continue(()) };
        let known: BTreeMap<MemberName, Epoch> = self
            .state
            .members
            .keys()
            .filter_map(|m| Some((m.clone(), self.fresh_report(m)?.report.highest_known_epoch())))
            .collect();
        let highest = known.values().copied().max().unwrap_or_default();
        if self.state.predates_data(highest) {
            findings.push(Finding::RecoveredStateTooOld { known: highest });
            return ControlFlow::Break(None);
        }
        if verify.raised && self.state.phase == ClusterPhase::Running {
            // Sealing promises the next epoch, so a higher one comes from a member that has since
            // returned.
            if highest <= self.state.epoch.next() {
                return match self.raise_for_lost_members(&known) {
                    Some(change) => {
                        findings.push(Finding::RaisingEpoch { known: highest });
                        ControlFlow::Break(Some(change))
                    }
                    None => ControlFlow::Continue(()),
                };
            }
            // The epoch cannot be raised while it is open, and its holder could never use that
            // member. Close it first.
            if let Some(tenure) = self.state.open_tenure() {
                findings.push(Finding::RaisingEpoch { known: highest });
                return ControlFlow::Break(Some(Change::Close {
                    expect_epoch: tenure.epoch,
                    reason: CloseReason::Recovered,
                    stopped: false,
                }));
            }
            let accept_missing = self.data_loss_operation();
            let not_reporting = |m: &&MemberName| !known.contains_key(*m);
            let missing: Vec<MemberName> =
                self.state.members_to_verify().filter(not_reporting).cloned().collect();
            if !missing.is_empty() && accept_missing.is_none() {
                findings.push(verifying(verify, missing));
                return ControlFlow::Break(self.fail_overdue_operation(findings));
            }
            findings.push(Finding::RaisingEpoch { known: highest });
            let expect_epoch = self.state.epoch;
            return ControlFlow::Break(Some(Change::RaiseEpoch {
                expect_epoch,
                known,
                accept_missing,
            }));
        }
        // Give members that this state does not know time to register.
        let earliest = self.ledger.elected().plus(self.state.timing_bound().failover_wait());
        let missing = self.state.members_to_verify().filter(|m| !known.contains_key(*m));
        let missing: Vec<MemberName> = missing.chain(self.forgotten_members()).cloned().collect();
        let accepted = self.data_loss_operation();
        let needs_acceptance = !missing.is_empty() || !verify.complete;
        if (needs_acceptance && accepted.is_none()) || self.now < earliest {
            findings.push(verifying(verify, missing));
            return ControlFlow::Break(self.fail_overdue_operation(findings));
        }
        findings.push(Finding::RaisingEpoch { known: highest });
        let accept_missing = accepted.filter(|_| needs_acceptance);
        let expect_epoch = self.state.epoch;
        ControlFlow::Break(Some(Change::RaiseEpoch { expect_epoch, known, accept_missing }))
    }

    /// Returns the members that joined after the recovered state was saved, as far as the others
    /// remember them. They are waited for even if the operator has declared the list complete.
    fn forgotten_members(&self) -> BTreeSet<&MemberName> {
        let remembered = self.observed.members.values().flat_map(|o| &o.report.known_members);
        let is_listed = |m: &MemberName| {
            self.state.members.contains_key(m) || self.state.removed.contains_key(m)
        };
        remembered.filter(|m| !is_listed(m)).collect()
    }

    /// After a control plane recovery, handles members that reported when the cluster's epoch was
    /// raised but have been lost since. The old primary may still run in failsafe mode, on its
    /// peers' promises. A failover therefore waits until that primary or a peer takes part in it,
    /// or all of them are declared lost. If the operator accepts data loss, this declares them lost
    /// too, by raising the epoch once more.
    fn raise_for_lost_members(&self, known: &BTreeMap<MemberName, Epoch>) -> Option<Change> {
        let accept_missing = Some(self.data_loss_operation()?);
        let verify = self.state.verify.as_ref()?;
        // An epoch that is proven to have ended needs no witness.
        let ended = |t: &&Tenure| t.closed.is_some() && t.failsafe && !t.stopped;
        let tenure = self.state.tenure.as_ref().filter(ended)?;
        let mut waited_for = tenure.peers.iter().chain([&tenure.member]);
        // The timeout is longer than a daemon restart or a brief network outage.
        let unreachable = |m: &MemberName| {
            let report_age = self.observed.members.get(m).map(|o| self.now.since(o.at));
            report_age.is_none_or(|age| {
                age >= self.state.timing_bound().failover_wait() + DATA_LOSS_DELAY
            })
        };
        let is_lost = |m: &MemberName| {
            !known.contains_key(m) && self.state.members.contains_key(m) && unreachable(m)
        };
        let all_lost = waited_for.clone().all(|m| is_lost(m) || verify.lost.contains(m));
        let newly_lost = waited_for.any(|m| is_lost(m) && !verify.lost.contains(m));
        (all_lost && newly_lost).then(|| Change::RaiseEpoch {
            expect_epoch: self.state.epoch,
            known: known.clone(),
            accept_missing,
        })
    }

    /// Returns the ID of the operation in which the operator accepts losing what missing members
    /// may have.
    fn data_loss_operation(&self) -> Option<u64> {
        let op = self.state.operation.as_ref()?;
        (op.accepts_loss() && self.operation_age(op)? >= DATA_LOSS_DELAY).then_some(op.id)
    }
}

fn verifying(verify: &Verification, missing: Vec<MemberName>) -> Finding {
    let lost = verify.lost.iter().cloned().collect();
    Finding::Verifying { missing, lost, complete: verify.complete }
}

impl MemberReport {
    /// Returns the highest epoch that the member durably knows.
    pub fn highest_known_epoch(&self) -> Epoch {
        use crate::state::observation::MemberCondition;
        let seen = match &self.condition {
            MemberCondition::Standby(view) => {
                let sealed = view.sealed.as_ref().map(|s| s.promised.max(s.wal_epoch));
                view.held.max(view.wal_epoch).max(sealed.unwrap_or_default())
            }
            MemberCondition::Primary(view) => view.epoch,
            _ => Epoch(0),
        };
        self.promised.max(self.ended).max(seen)
    }
}
