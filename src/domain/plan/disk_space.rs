//! Disk space checks for failover candidates.

use quorate_types::disk_space::SpaceLevel;
use quorate_types::{Epoch, Lsn, MemberName};

use super::{Finding, PlanPass, tenure_guard};
use crate::state::observation::SealedState;

impl PlanPass<'_> {
    /// Checks whether a failover candidate may have free disk space; `false` only if its disk is
    /// known to be full. Its promotion would then fail immediately, and so would a retry.
    pub(super) fn has_space(&self, member: &MemberName) -> bool {
        self.fresh_report(member).is_none_or(|o| o.report.disks.level() > SpaceLevel::Critical)
    }

    /// Adds placeholder entries for members with full disks to the failover candidates in `sealed`,
    /// only to explain the planner's decision. PostgreSQL may not even start on a full disk, so
    /// their LSN may be unknown.
    pub(super) fn with_full_disk_members(&self, sealed: &[SealedState]) -> Vec<SealedState> {
        let mut all = sealed.to_vec();
        for (name, member) in &self.state.members {
            let Some(observed) = self.fresh_report(name).filter(|_| member.is_promotable()) else {
                continue;
            };
            if self.has_space(name)
                || self.is_outdated(name)
                || all.iter().any(|s| s.member == *name)
            {
                continue;
            }
            all.push(SealedState {
                member: name.clone(),
                guard: observed.report.guard.clone().unwrap_or_else(|| tenure_guard(self.state)),
                promised: self.state.epoch.next(),
                wal_epoch: Epoch(0),
                lsn: Lsn(0),
                held: Epoch(0),
                lineage: self.state.lineage.clone(),
                no_room: !self.has_space(name),
                replaying: false,
                system_id: self.state.system_id,
            });
        }
        all
    }

    /// Returns a finding that lists the promotable members with full disks.
    pub(super) fn awaiting_space(&self) -> Finding {
        let promotable = self.state.members.iter().filter(|(_, m)| m.is_promotable());
        let full = promotable.filter(|(name, _)| !self.has_space(name));
        Finding::AwaitingSpace { members: full.map(|(name, _)| name.clone()).collect() }
    }
}
