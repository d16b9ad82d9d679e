//! Rolls back a spec revision that PostgreSQL rejects.

use quorate_types::MemberName;

use super::{Finding, PlanPass};
use crate::spec::RefusedSpec;
use crate::state::command::Change;

impl PlanPass<'_> {
    /// Rolls back a revision that the active primary, or a majority of members, rejects. A single
    /// lagging or unhealthy standby just keeps its last good settings. Rejections of older
    /// revisions are ignored. A rollback is never rolled back, because two members that need
    /// different revisions would alternate forever.
    pub(super) fn roll_back_spec(&self, findings: &mut Vec<Finding>) -> Option<Change> {
        let revision = self.state.spec_revision;
        let refused = |member| {
            let refused = self.fresh_report(member)?.report.settings.refused.as_ref()?;
            (refused.revision == revision).then_some((member, refused))
        };
        let refusing: Vec<_> = self.state.members.keys().filter_map(refused).collect();
        let target = self.rollback_target(&refusing);
        for (member, refused) in &refusing {
            let (member, why) = ((*member).clone(), refused.why.clone());
            let to = target.as_ref().map(|(_, _, to)| *to);
            findings.push(Finding::SpecRefused { member, revision, to, why });
        }
        let (member, refused, to) = target?;
        Some(Change::RollBackSpec {
            expect_revision: revision,
            to,
            member: member.clone(),
            setting: refused.setting.clone(),
            why: refused.why.clone(),
        })
    }

    /// Returns the member whose PostgreSQL rejected the cluster configuration, its rejection, and
    /// the revision to roll back to.
    fn rollback_target<'r>(
        &self,
        refusing: &[(&'r MemberName, &'r RefusedSpec)],
    ) -> Option<(&'r MemberName, &'r RefusedSpec, u64)> {
        let state = self.state;
        if state.is_rolled_back() {
            return None;
        }
        let primary = state.active_primary();
        let (member, refused, to) = match refusing.iter().find(|(m, _)| Some(*m) == primary) {
            Some((member, refused)) => (*member, *refused, refused.last_good),
            None if refusing.len() * 2 > state.members.len() => {
                let (member, refused) = refusing.first()?;
                let newest = refusing.iter().map(|(_, r)| r.last_good).max()?;
                (*member, *refused, newest)
            }
            None => return None,
        };
        let history = state.spec_history.iter();
        let older =
            history.filter(|r| r.revision < state.spec_revision).find(|r| r.revision == to)?;
        let helps = state.spec.with_server_files_of(&older.spec) != state.spec;
        helps.then_some((member, refused, to))
    }
}
