//! Keeps a failover from relying on a restarted member alone, if that member may have been reverted.
//!
//! A revert, or a copy in the member's place, looks like a power loss. The recorded flush LSNs
//! normally tell them apart; see [`crate::protocol::flushed`]. Where they cannot, the read quorum
//! must also hold without the member. A synchronous commit is on at least two members, so that is
//! possible once the others have returned.

use std::collections::BTreeSet;
use std::time::Duration;

use quorate_types::MemberName;

use super::PlanPass;
use crate::mutant::{Mutant, without};
use crate::protocol::candidate::{self, CandidateRefusal};
use crate::state::observation::{DataContinuity, DataDirState, REPORT_TTL, SealedState};

/// Time in milliseconds, beyond `shrink_after_ms`, that it takes to remove a synchronous standby.
const SHRINK_ALLOWANCE_MS: u64 = 5000;
/// How long a failover that needs a restarted member waits for the seals of other starting members.
const COMPARISON_TIMEOUT: Duration = Duration::from_secs(10);

impl PlanPass<'_> {
    /// Refuses a read quorum that needs a member which may have been reverted, while a member is
    /// missing that would have the same commits.
    pub(super) fn check_restarted(&self, evidence: &[SealedState]) -> Result<(), CandidateRefusal> {
        let is_missing = |name: &&MemberName| {
            evidence.iter().all(|sealed| sealed.member != **name) && self.may_return(name)
        };
        let mut restarted = evidence.iter().filter(|s| self.is_unverified(&s.member)).peekable();
        let mut members = self.state.members.keys();
        // One revert may have taken the Raft log with it, so it puts every restarted member in doubt.
        if restarted.peek().is_none()
            || without(Mutant::RestartedCounts)
            || !(self.observed.flushed.has_gap()
                || members.any(|m| self.looks_reverted(m) || is_missing(&m) && self.seals_soon(m)))
        {
            return Ok(());
        }
        for sealed in restarted {
            let others: Vec<SealedState> =
                evidence.iter().filter(|other| other.member != sealed.member).cloned().collect();
            let uncovered = candidate::uncovered(self.state, &others);
            let holder = self.state.tenure.as_ref().map(|tenure| &tenure.member);
            let missing: BTreeSet<&MemberName> = (uncovered.iter())
                .filter(|uncovered| uncovered.config.w > 0)
                .flat_map(|uncovered| uncovered.missing.iter().chain(holder))
                .filter(is_missing)
                .collect();
            if !missing.is_empty() {
                let (member, missing) = (sealed.member.clone(), missing.into_iter().cloned());
                return Err(CandidateRefusal::MayBeReverted { member, missing: missing.collect() });
            }
        }
        Ok(())
    }

    fn is_unverified(&self, name: &MemberName) -> bool {
        self.fresh_report(name).is_some_and(|o| o.report.continuity == DataContinuity::Restarted)
    }

    /// Whether a restarted member lacks WAL that it should have.
    fn looks_reverted(&self, name: &MemberName) -> bool {
        let Some(sealed) = self.current_seal(name).filter(|_| self.is_unverified(name)) else {
            return false;
        };
        // An idle cluster records no LSNs, but its health probes commit. A standby that has been
        // down for this long is normally no longer synchronous.
        let written = |name: &MemberName| self.fresh_report(name)?.report.wal_time;
        let limit_ms = self.state.spec.shrink_after_ms.saturating_add(SHRINK_ALLOWANCE_MS);
        let is_much_later = |other: &MemberName| {
            self.current_seal(other).is_some_and(|other| other.wal_end() > sealed.wal_end())
                && (written(other).zip(written(name)))
                    .is_some_and(|(theirs, own)| theirs.0.saturating_sub(own.0) > limit_ms)
        };
        let is_in_force = self.state.tenure.as_ref().is_some_and(|tenure| tenure.member == *name)
            || self.state.syncs.iter().any(|config| config.members.contains(name));
        self.observed.flushed.missed_by(sealed).is_some()
            || is_in_force && self.state.members.keys().any(is_much_later)
    }

    /// Whether the member's seal, which may reveal a revert, is worth waiting for.
    fn seals_soon(&self, name: &MemberName) -> bool {
        let closed = self.observed.closed_seen.map_or(self.now, |(_, at)| at);
        match self.fresh_report(name) {
            Some(_) => {
                self.current_seal(name).is_none() && self.now.since(closed) < COMPARISON_TIMEOUT
            }
            // A newly elected leader has no reports yet.
            None => self.now.since(self.ledger.elected()) <= REPORT_TTL,
        }
    }

    /// Whether the member may yet count in this failover's read quorum.
    fn may_return(&self, name: &MemberName) -> bool {
        let lacks_data = self.fresh_report(name).is_some_and(|o| {
            o.report.continuity == DataContinuity::Incomplete
                || o.report.data == DataDirState::Empty
        });
        self.state.members.get(name).is_some_and(|member| member.is_promotable())
            && !lacks_data
            && self.current_seal(name).is_none_or(|sealed| !self.is_disqualified(sealed))
    }
}
