//! The steps of the upgrade model, and the properties that concern several members.
//!
//! A state consists of indexes into tables of distinct values, and each step of a member or the
//! leader is computed once.

use std::collections::BTreeMap;

use quorate_domain::ControlState;
use quorate_domain::member::reconcile::ProcessState;

use super::leader::{self, cluster};
use super::member::{Member, Reports};
use super::{Bounds, NEW, name};
use crate::report::{Expected, ExplorationResult};
use crate::search::{Id, Model, Step, Table, Violation, search};

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
struct State {
    control: Id,
    members: [Id; 3],
    /// The control state that each member last received.
    views: [Id; 3],
    crashes_left: u8,
}

struct Explorer {
    bounds: Bounds,
    controls: Table<ControlState>,
    members: Table<Member>,
    reports: Table<Reports>,
    /// Each member value's entry in `reports`.
    report_ids: Vec<Id>,
    /// Steps by member and view. A crash has no view.
    member_steps: BTreeMap<(Id, Option<Id>), Step<Id>>,
    leader_steps: BTreeMap<(Id, [Id; 3]), Vec<Step<Id>>>,
}

impl Explorer {
    fn member_id(&mut self, member: Member) -> Id {
        let reports = self.reports.id(member.reports.clone());
        let id = self.members.id(member);
        if id as usize == self.report_ids.len() {
            self.report_ids.push(reports);
        }
        id
    }

    fn member_step(&mut self, index: usize, id: Id, view: Option<Id>) -> Step<Id> {
        if let Some(step) = self.member_steps.get(&(id, view)) {
            return step.clone();
        }
        let mut member = self.members.get(id).clone();
        let result = match view {
            Some(view) => member.step(cluster(self.controls.get(view))),
            None => {
                member.crash();
                Ok("crashes")
            }
        };
        let label = format!("{} {}", name(index), result.unwrap_or("starts")).into();
        let next = result.map(|_| self.member_id(member));
        let step = Step { label, next, is_automatic: view.is_some() };
        self.member_steps.insert((id, view), step.clone());
        step
    }

    fn leader_steps(&mut self, state: State) -> Vec<Step<Id>> {
        let key = (state.control, state.members.map(|id| self.report_ids[id as usize]));
        if let Some(steps) = self.leader_steps.get(&key) {
            return steps.clone();
        }
        let reports = key.1.map(|id| self.reports.get(id));
        let mut steps: Vec<Step<Id>> = Vec::new();
        for decision in leader::decisions(self.controls.get(state.control), &reports, &self.bounds)
        {
            if !decision.is_automatic && !self.bounds.has_operator {
                continue;
            }
            let next = decision.result.map(|control| self.controls.id(control));
            if steps.iter().all(|step| step.next != next) {
                let label = format!("the leader {}", decision.label).into();
                steps.push(Step { label, next, is_automatic: decision.is_automatic });
            }
        }
        self.leader_steps.insert(key, steps.clone());
        steps
    }
}

impl Model for Explorer {
    type State = State;

    fn successors(&mut self, state: State) -> Vec<Step<State>> {
        let mut found = Vec::new();
        for Step { label, next, is_automatic } in self.leader_steps(state) {
            let next = next.map(|control| State { control, ..state });
            found.push(Step { label, next, is_automatic });
        }
        for index in 0..3 {
            let stale = Some(state.views[index]).filter(|view| *view != state.control);
            let crash = (state.crashes_left > 0).then_some(None);
            for view in [Some(state.control)].into_iter().chain(stale.map(Some)).chain(crash) {
                let Step { label, next, is_automatic } =
                    self.member_step(index, state.members[index], view);
                let next = next.map(|member| {
                    let mut next = state;
                    next.members[index] = member;
                    match view {
                        Some(view) => next.views[index] = view,
                        None => next.crashes_left -= 1,
                    }
                    next
                });
                found.push(Step { label, next, is_automatic });
            }
        }
        found.retain(|step| step.next != Ok(state));
        found
    }

    fn check(&self, state: State, settled: bool) -> Option<Violation> {
        let cluster = cluster(self.controls.get(state.control));
        let members = state.members.map(|id| self.members.get(id));
        let system_of = |member: &Member| member.data.as_ref().map(|dir| dir.system_id);
        match &cluster.upgrade {
            None if members.iter().any(|member| system_of(member).is_none_or(|id| id == NEW)) => {
                return Some("old data stays in place until the commit");
            }
            Some(upgrade) if upgrade.reverted_after.is_none() => {
                if members.iter().filter(|member| member.has_new_data()).count() < 2 {
                    return Some("a commit leaves new data on a primary and its standby");
                }
                let is_kept = |i: &usize| cluster.is_kept_back(&name(*i));
                if (0..3).filter(is_kept).any(|index| !members[index].has_old_data()) {
                    return Some("a kept-back member has the old data");
                }
            }
            _ => {}
        }
        let serves = |index: usize| {
            let member = members[index];
            let is_serving = match member.process {
                ProcessState::Primary { epoch, .. } | ProcessState::Following { epoch, .. } => {
                    epoch == cluster.epoch && system_of(member) == cluster.system_id
                }
                _ => false,
            };
            is_serving || cluster.is_kept_back(&name(index))
        };
        (settled && (cluster.active_primary().is_none() || !(0..3).all(serves)))
            .then_some("the cluster recovers on one version")
    }
}

pub fn explore(name: &str, bounds: Bounds, expected: Expected) -> ExplorationResult {
    let mut explorer = Explorer {
        bounds,
        controls: Table::new(),
        members: Table::new(),
        reports: Table::new(),
        report_ids: Vec::new(),
        member_steps: BTreeMap::new(),
        leader_steps: BTreeMap::new(),
    };
    let control = explorer.controls.id(leader::initial_state(&bounds));
    let members = [0, 1, 2].map(|index| explorer.member_id(Member::new(index, &bounds)));
    let first = State { control, members, views: [control; 3], crashes_left: bounds.crashes };
    search(name, explorer, first, expected)
}
