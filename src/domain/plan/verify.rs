//! Verifies a recovered, possibly stale, cluster state against the epochs that members know.

use std::collections::BTreeMap;
use std::ops::ControlFlow;

use quorate_types::{Epoch, MemberName};

use super::{Finding, LOSS_SETTLE, Pass};
use crate::command::Change;
use crate::observation::Report;
use crate::rescue::Verify;
use crate::state::{CloseReason, Phase, Tenure};

impl Pass<'_> {
    /// While the state is unverified, collects the epochs that members know and raises the epoch
    /// above them. Nothing else is planned meanwhile.
    pub(super) fn doubt(&self, findings: &mut Vec<Finding>) -> ControlFlow<Option<Change>> {
        let Some(verify) = &self.state.verify else { return ControlFlow::Continue(()) };
        let known: BTreeMap<MemberName, Epoch> = self
            .state
            .members
            .keys()
            .filter_map(|m| Some((m.clone(), self.fresh(m)?.report.knows())))
            .collect();
        let highest = known.values().copied().max().unwrap_or_default();
        if self.state.outlived(highest) {
            findings.push(Finding::Outlived { known: highest });
            return ControlFlow::Break(None);
        }
        if verify.raised && self.state.phase == Phase::Running {
            // Sealing promises the next epoch, so a higher one comes from a member that has since
            // returned.
            if highest <= self.state.epoch.next() {
                return match self.lost_since(&known) {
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
            let accept_missing = self.accepts_missing();
            let unheard = |m: &&MemberName| !known.contains_key(*m);
            let missing: Vec<MemberName> =
                self.state.to_be_heard().filter(unheard).cloned().collect();
            if !missing.is_empty() && accept_missing.is_none() {
                findings.push(verifying(verify, missing));
                return ControlFlow::Break(self.operation_overdue(findings));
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
        let settles = self.ledger.elected().plus(self.state.spec.timing.takeover_wait());
        let missing: Vec<MemberName> =
            self.state.to_be_heard().filter(|m| !known.contains_key(*m)).cloned().collect();
        let accepted = self.accepts_missing();
        let accepts = !missing.is_empty() || !verify.complete;
        if (accepts && accepted.is_none()) || self.now < settles {
            findings.push(verifying(verify, missing));
            return ControlFlow::Break(self.operation_overdue(findings));
        }
        findings.push(Finding::RaisingEpoch { known: highest });
        let accept_missing = accepted.filter(|_| accepts);
        let expect_epoch = self.state.epoch;
        ControlFlow::Break(Some(Change::RaiseEpoch { expect_epoch, known, accept_missing }))
    }

    /// Handles members that reported when the epoch was raised but have been lost since. If peers
    /// may have extended the holder's lease, no epoch is granted while none of the holder and its
    /// peers is sealed and any of them is not declared lost. The operator's acceptance of data loss
    /// covers them too, and raises the epoch once more.
    fn lost_since(&self, known: &BTreeMap<MemberName, Epoch>) -> Option<Change> {
        let accept_missing = Some(self.accepts_missing()?);
        let verify = self.state.verify.as_ref()?;
        // An epoch that is proven to have ended needs no witness.
        let ended = |t: &&Tenure| t.closed.is_some() && t.failsafe && !t.stopped;
        let tenure = self.state.tenure.as_ref().filter(ended)?;
        let mut waited_for = tenure.peers.iter().chain([&tenure.member]);
        // The timeout is longer than a daemon restart or a brief network outage.
        let silent = |m: &MemberName| {
            let heard = self.observed.members.get(m).map(|o| self.now.since(o.at));
            heard.is_none_or(|ago| ago >= self.state.spec.timing.takeover_wait() + LOSS_SETTLE)
        };
        let gone = |m: &MemberName| {
            !known.contains_key(m) && self.state.members.contains_key(m) && silent(m)
        };
        let all_gone = waited_for.clone().all(|m| gone(m) || verify.lost.contains(m));
        let news = waited_for.any(|m| gone(m) && !verify.lost.contains(m));
        (all_gone && news).then(|| Change::RaiseEpoch {
            expect_epoch: self.state.epoch,
            known: known.clone(),
            accept_missing,
        })
    }

    /// Returns the ID of the operation in which the operator accepts losing what missing members
    /// may have.
    fn accepts_missing(&self) -> Option<u64> {
        let op = self.state.operation.as_ref()?;
        (op.accepts_loss() && self.since_seen(op)? >= LOSS_SETTLE).then_some(op.id)
    }
}

fn verifying(verify: &Verify, missing: Vec<MemberName>) -> Finding {
    let lost = verify.lost.iter().cloned().collect();
    Finding::Verifying { missing, lost, complete: verify.complete }
}

impl Report {
    /// Returns the highest epoch that the member durably knows.
    pub fn knows(&self) -> Epoch {
        use crate::observation::Condition;
        let seen = match &self.condition {
            Condition::Standby(view) => {
                let sealed = view.sealed.as_ref().map(|s| s.promised.max(s.wal_epoch));
                view.held.max(view.wal_epoch).max(sealed.unwrap_or_default())
            }
            Condition::Primary(view) => view.epoch,
            _ => Epoch(0),
        };
        self.promised.max(self.ended).max(seen)
    }
}
