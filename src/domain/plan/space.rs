//! Disk space checks for failover candidates.

use quorate_types::space::Level;
use quorate_types::{Epoch, Lsn, MemberName};

use super::{Finding, Pass, tenure_guard};
use crate::observation::Sealed;

impl Pass<'_> {
    /// Returns false if the member's disk is known to be full. Its promotion would fail
    /// immediately, and so would a retry.
    pub(super) fn has_space(&self, member: &MemberName) -> bool {
        self.fresh(member).is_none_or(|o| o.report.disks.level() > Level::Critical)
    }

    /// Adds placeholder seals for members with full disks, for use in findings only. PostgreSQL may
    /// not even start on a full disk, so their LSN may be unknown.
    pub(super) fn with_those_without_space(&self, sealed: &[Sealed]) -> Vec<Sealed> {
        let mut all = sealed.to_vec();
        for (name, member) in &self.state.members {
            let Some(observed) = self.fresh(name).filter(|_| member.may_lead()) else { continue };
            if self.has_space(name)
                || self.is_outdated(name)
                || all.iter().any(|s| s.member == *name)
            {
                continue;
            }
            all.push(Sealed {
                member: name.clone(),
                guard: observed.report.guard.clone().unwrap_or_else(|| tenure_guard(self.state)),
                promised: self.state.epoch.next(),
                wal_epoch: Epoch(0),
                lsn: Lsn(0),
                held: Epoch(0),
                lineage: self.state.lineage.clone(),
                no_room: !self.has_space(name),
            });
        }
        all
    }

    /// Returns a finding that lists the promotable members with full disks.
    pub(super) fn awaiting_space(&self) -> Finding {
        let leaders = self.state.members.iter().filter(|(_, m)| m.may_lead());
        let full = leaders.filter(|(name, _)| !self.has_space(name));
        Finding::AwaitingSpace { members: full.map(|(name, _)| name.clone()).collect() }
    }
}
