//! Moves a primary whose commits wait because tags or zones keep its remaining standbys from
//! acknowledging them, if one of those standbys could commit in its place.

use quorate_types::MemberName;

use super::{Finding, OperationProblem, PlanPass, SlotPolicy, check_switchover_with, successors};
use crate::state::Tenure;
use crate::state::command::Change;
use crate::state::observation::PrimaryView;

/// The requester that such a switchover is recorded with.
const REQUESTER: &str = "quorate (commits were waiting)";

impl PlanPass<'_> {
    pub(super) fn move_blocked_primary(
        &self,
        tenure: &Tenure,
        view: Option<&PrimaryView>,
        findings: &mut Vec<Finding>,
    ) -> Option<Change> {
        let Self { state, observed, now, .. } = *self;
        let (view, sync) = (view.filter(|view| view.flushed.is_some())?, state.current_sync()?);
        let is_up = |name: &MemberName| {
            *name == tenure.member
                || view.standbys.get(name).is_some_and(|progress| progress.streaming)
                    && !self.has_stopped_acknowledging(name)
        };
        let may_return = |name: &MemberName| is_up(name) || !self.has_timed_out(name);
        if sync.members.iter().filter(|name| may_return(name)).count() >= sync.w as usize
            || state.can_commit(&tenure.member, may_return)
            || self.drain_status().recent_failure(REQUESTER).is_some()
        {
            return None;
        }
        let may_switch = |name: &MemberName| {
            let check = |slots| check_switchover_with(state, observed, Some(name), slots, now);
            match check(SlotPolicy::Required) {
                // A primary in trouble may never list them.
                Err(problems) if problems == [OperationProblem::SlotsUnlisted] => {
                    check(SlotPolicy::AllowLoss).is_ok()
                }
                checked => checked.is_ok(),
            }
        };
        let target =
            successors(state, observed, now).into_iter().map(|s| s.member).find(|name| {
                state.keeps_zone_rule(name, &tenure.member)
                    && state.can_commit(name, is_up)
                    && may_switch(name)
            })?;
        findings.push(Finding::SwitchingOver { target: target.clone() });
        Some(Change::StartSwitchover {
            expect_epoch: tenure.epoch,
            target,
            by: REQUESTER.to_owned(),
            requires_slots: false,
        })
    }
}
