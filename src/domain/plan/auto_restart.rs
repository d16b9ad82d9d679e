//! Automatic restarts of standbys whose PostgreSQL binaries were replaced on disk, or that have
//! copies of logical slots to load.

use std::time::Duration;

use quorate_types::MemberName;

use super::PlanPass;
use super::restart::check_restart;
use crate::member::logical_slots::SLOT_RESTART;
use crate::member::readiness::{AUTOMATIC_RESTART, has_replaced_binaries};
use crate::state::alarm::AlarmCode;
use crate::state::command::Change;
use crate::state::observation::MemberCondition;

/// Minimum time before repeating an automatic restart for replaced PostgreSQL binaries that failed,
/// was canceled or did not help.
const RETRY_INTERVAL: Duration = Duration::from_secs(300);
/// Minimum time between two restarts of a standby for logical slots.
const SLOT_RETRY_INTERVAL: Duration = Duration::from_secs(10);
/// Maximum flush lag of a standby that acknowledges commits while another restarts, with
/// `failover_slots`.
const REMAINING_LAG_BYTES_MAX: u64 = 16 << 20;

impl PlanPass<'_> {
    /// Restarts one standby that needs it, if no operation is running and commits do not need the
    /// standby.
    pub(super) fn restart_automatically(&self) -> Option<Change> {
        let state = self.state;
        let busy = state.running_operations().next().is_some() || state.syncs.len() > 1;
        if busy || state.paused.is_some() {
            return None;
        }
        let (member, by) =
            state.members.keys().find_map(|name| Some((name, self.restart_requester(name)?)))?;
        let restart = check_restart(state, self.observed, Some(member), false, false, self.now);
        Some(Change::StartRestart {
            expect_epoch: state.epoch,
            restart: restart.ok()?,
            deadline_ms: 0,
            by: by.to_owned(),
        })
    }

    /// Returns the requester name under which `member` should be restarted now, if it should.
    fn restart_requester(&self, member: &MemberName) -> Option<&'static str> {
        let report = &self.fresh_report(member)?.report;
        let (by, interval) = if has_replaced_binaries(report) {
            (AUTOMATIC_RESTART, RETRY_INTERVAL)
        } else if self.state.spec.failover_slots && report.slots.iter().any(|s| s.needs_restart) {
            (SLOT_RESTART, SLOT_RETRY_INTERVAL)
        } else {
            return None;
        };
        let last = self.observed.restarted.get(member);
        let is_due = matches!(report.condition, MemberCondition::Standby(_))
            && report.alarms.iter().all(|alarm| alarm.code != AlarmCode::NextStart)
            && last.is_none_or(|at| self.now.since(*at) >= interval)
            && self.commits_continue_without(member);
        is_due.then_some(by)
    }

    fn commits_continue_without(&self, member: &MemberName) -> bool {
        let view = self.state.open_tenure().and_then(|tenure| self.primary_view(tenure));
        let (Some(view), Some(config)) = (view, self.state.current_sync()) else { return false };
        let streams = |name: &&MemberName| {
            let connected = view.standbys.get(*name).is_some_and(|standby| {
                let lags = view.lag_bytes(standby) > REMAINING_LAG_BYTES_MAX;
                standby.streaming && !(self.state.spec.failover_slots && lags)
            });
            let condition = self.fresh_report(name).map(|o| &o.report.condition);
            connected
                && matches!(condition, Some(MemberCondition::Standby(v)) if v.streaming.is_some())
        };
        let others = config.members.iter().filter(|name| *name != member).filter(streams);
        others.count() >= config.w as usize
    }
}
