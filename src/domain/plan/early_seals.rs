//! Lets a failover continue without waiting for a slow standby's replay.
//!
//! Such a standby reports the end of its flushed WAL as an *early seal*. That counts in the read
//! quorum, and the candidate can fetch the WAL from it. It is neither promoted nor made synchronous.

use std::time::Duration;

use quorate_types::{Lsn, MemberName};

use super::PlanPass;
use super::ranking::CandidateSelection;
use super::replay::standbys_needed;
use crate::protocol::candidate::{self, GrantProof};
use crate::state::feature_level::FeatureLevel;
use crate::state::observation::SealedState;

impl PlanPass<'_> {
    /// Returns the member's early seal, if it is valid for this failover.
    pub(super) fn early_seal(&self, name: &MemberName) -> Option<&SealedState> {
        let report = &self.fresh_report(name)?.report;
        report.early_seal.as_ref().filter(|sealed| {
            self.observed.level >= FeatureLevel::FOURTH
                && self.state.verify.is_none()
                && sealed.member == *name
                && report.guard.as_ref() == Some(&sealed.guard)
                && candidate::evidence_problem(self.state, sealed).is_none()
                && !self.is_disqualified(sealed)
                && !self.is_outdated(name)
                && !self.is_excluded(name)
        })
    }

    /// Selects one of the `replayed` members, which form no read quorum alone. Also returns the LSN
    /// against which `max_lag_bytes` was applied, if it was. The epoch was closed `waited` ago.
    pub(super) fn select_with_early_seals(
        &self,
        replayed: &[SealedState],
        waited: Duration,
    ) -> Option<(CandidateSelection, Option<Lsn>)> {
        let promotable = self.state.members.iter().filter(|(_, member)| member.is_promotable());
        let early = promotable.filter_map(|(name, _)| self.early_seal(name));
        let mut all = replayed.to_vec();
        all.extend(early.map(|s| SealedState { no_room: true, replaying: true, ..s.clone() }));
        if all.len() == replayed.len() {
            return None;
        }
        let (selection, within_lag_of) = match self.select(&all, GrantProof::Quorum) {
            Ok(selection) => (selection, None),
            Err(_) => {
                let end = self.lost_primary_end().filter(|_| self.all_sealed(&all))?;
                (self.select(&all, GrantProof::WithinLagOf(end)).ok()?, Some(end))
            }
        };
        let next = match &selection {
            CandidateSelection::Grant { chosen, .. } => &chosen.member,
            CandidateSelection::CatchUp(order) => &order.member,
        };
        // If commits would wait for the slow standby anyway, promoting first gains nothing.
        let spec = &self.state.spec;
        let needed = match waited >= Duration::from_millis(spec.shrink_after_ms) {
            true => standbys_needed(spec).min(spec.write_quorum_min as usize),
            false => standbys_needed(spec),
        };
        let acknowledges =
            |s: &&SealedState| s.member != *next && self.state.may_acknowledge(&s.member, next);
        (replayed.iter().filter(acknowledges).count() >= needed)
            .then_some((selection, within_lag_of))
    }
}
