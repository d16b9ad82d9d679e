//! Finds members whose own report contradicts other evidence: reverted WAL, or another server using
//! their name.

use quorate_types::MemberName;

use super::{Finding, PlanPass};
use crate::member::restore::SUPERSEDED;
use crate::state::observation::SealedState;

impl PlanPass<'_> {
    /// Whether a member that stopped streaming for a failover lacks WAL that was earlier reported
    /// as flushed under its name, or has data that a restore has superseded.
    pub(super) fn is_disqualified(&self, sealed: &SealedState) -> bool {
        self.observed.flushed.missed_by(sealed).is_some() || self.state.is_superseded(sealed)
    }

    /// Whether the member must leave the synchronous standbys because another server uses its name.
    pub(super) fn is_impersonated(&self, member: &MemberName) -> bool {
        self.state.active_primary().is_some() && self.observed.impostors.persists(member, self.now)
    }

    /// Returns a finding for each member that counts in no quorum because its WAL was reverted or
    /// superseded, or another server uses its name.
    pub(super) fn disagreements(&self) -> impl Iterator<Item = Finding> {
        self.state.members.keys().filter_map(|member| {
            let problem = if self.is_impersonated(member) {
                "it is not streaming, but another server is acknowledging commits under its \
                 name; find that server in pg_stat_replication on the primary and stop it"
                    .to_owned()
            } else if self.state.open_tenure().is_none()
                && self.state.pending_restore().is_none()
                && self.current_seal(member).is_some_and(|sealed| self.state.is_superseded(sealed))
            {
                format!(
                    "{SUPERSEDED}: start the restored member, repeat the restore on another node, \
                     or return to this data with `hactl failover --accept-data-loss`"
                )
            } else {
                // The member's agent reports the problem itself once it has noticed.
                let sealed = self.current_seal(member).filter(|_| self.counts_in_quorum(member))?;
                let mark = self.observed.flushed.missed_by(sealed)?;
                format!(
                    "its WAL ends at {} on timeline {}, but {} on timeline {} was already \
                     acknowledged under its name: its data has been reverted, so it does not \
                     count toward a failover quorum until it has caught up",
                    sealed.lsn, sealed.wal_epoch, mark.lsn, mark.epoch
                )
            };
            Some(Finding::MemberProblem { member: member.clone(), problem })
        })
    }
}
