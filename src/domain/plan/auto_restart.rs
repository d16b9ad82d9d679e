//! Automatic restarts of standbys whose PostgreSQL binaries were replaced on disk.

use std::time::Duration;

use quorate_types::MemberName;

use super::PlanPass;
use super::restart::check_restart;
use crate::member::readiness::{AUTOMATIC_RESTART, has_replaced_binaries};
use crate::state::alarm::AlarmCode;
use crate::state::command::Change;
use crate::state::observation::MemberCondition;

/// Minimum time before repeating an automatic restart for replaced PostgreSQL binaries that failed,
/// was canceled or did not help.
const RETRY_INTERVAL: Duration = Duration::from_secs(300);

impl PlanPass<'_> {
    /// Restarts one standby with replaced binaries, if no operation is running and commits do not
    /// need it.
    pub(super) fn restart_for_replaced_binaries(&self) -> Option<Change> {
        let state = self.state;
        let busy = state.running_operations().next().is_some() || state.syncs.len() > 1;
        if busy || state.paused.is_some() {
            return None;
        }
        let member = state.members.keys().find(|name| self.needs_restart(name))?;
        let restart = check_restart(state, self.observed, Some(member), false, false, self.now);
        Some(Change::StartRestart {
            expect_epoch: state.epoch,
            restart: restart.ok()?,
            deadline_ms: 0,
            by: AUTOMATIC_RESTART.to_owned(),
        })
    }

    fn needs_restart(&self, member: &MemberName) -> bool {
        let Some(report) = self.fresh_report(member).map(|o| &o.report) else { return false };
        let last = self.observed.restarted.get(member);
        has_replaced_binaries(report)
            && matches!(report.condition, MemberCondition::Standby(_))
            && report.alarms.iter().all(|alarm| alarm.code != AlarmCode::NextStart)
            && last.is_none_or(|at| self.now.since(*at) >= RETRY_INTERVAL)
            && self.commits_continue_without(member)
    }

    fn commits_continue_without(&self, member: &MemberName) -> bool {
        let view = self.state.open_tenure().and_then(|tenure| self.primary_view(tenure));
        let (Some(view), Some(config)) = (view, self.state.current_sync()) else { return false };
        let streams = |name: &&MemberName| {
            let connected = view.standbys.get(*name).is_some_and(|standby| standby.streaming);
            let condition = self.fresh_report(name).map(|o| &o.report.condition);
            connected
                && matches!(condition, Some(MemberCondition::Standby(v)) if v.streaming.is_some())
        };
        let others = config.members.iter().filter(|name| *name != member).filter(streams);
        others.count() >= config.w as usize
    }
}
