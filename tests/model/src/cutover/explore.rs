//! The states, steps and properties of the cutover model.

use quorate_domain::fixture::m;
use quorate_domain::member::desired::{DesiredState, desired};
use quorate_domain::mutant::{Mutant, without};
use quorate_domain::state::TenureStage;
use quorate_domain::state::source::SourceStage;
use quorate_types::Epoch;

use super::leader::{ADDRESSES, Leader, MEMBERS, Request, round};
use super::source::{Role, Source};
use super::wal::Wal;
use super::{Bounds, Budget, Disaster};
use crate::report::{Expected, ExplorationResult};
use crate::search::{Id, Model, Step, Violation, search};

/// A run of `hactl cluster promote` that has begun the hold of `round`.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Operator {
    /// One that stated an LSN continues only while its session on the primary lasts.
    Holding {
        round: u64,
        has_session: bool,
    },
    HasDemoted {
        round: u64,
    },
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
struct State {
    control: Id,
    /// The result of a proposal of the planner that is not committed yet.
    proposed: Option<Id>,
    members: [Wal; 2],
    /// The member whose server accepts writes.
    primary: Option<u8>,
    source: Source,
    operators: [Option<Operator>; 2],
    /// Whether each `hactl cluster demote` has passed its last check.
    will_promote_source: [bool; 2],
    /// The WAL up to the last acknowledged commit.
    acknowledged: Wal,
    budget: Budget,
    disaster: Option<Disaster>,
}

/// Whether a step is certain to happen eventually.
const CERTAIN: bool = true;
const POSSIBLE: bool = false;

struct Explorer {
    bounds: Bounds,
    leader: Leader,
    /// The steps of the state that is being expanded.
    found: Vec<Step<State>>,
}

fn subsets<T: Copy>([a, b]: [Option<T>; 2]) -> [[Option<T>; 2]; 4] {
    [[a, b], [a, None], [None, b], [None, None]]
}

impl State {
    /// Uses up one of the events that `counter` selects.
    fn spend(mut self, counter: fn(&mut Budget) -> &mut u8) -> Option<Self> {
        let left = counter(&mut self.budget);
        *left = left.checked_sub(1)?;
        Some(self)
    }

    /// Returns each set of members that the leader may hear from.
    fn reachable(self) -> impl Iterator<Item = [Option<Wal>; 2]> {
        subsets(self.members.map(Some)).into_iter().take(3)
    }
}

impl Explorer {
    fn add(&mut self, label: &str, is_automatic: bool, mut next: State) {
        for operator in next.operators.iter_mut().filter(|_| !next.source.is_writable()) {
            operator.take_if(|run| matches!(run, Operator::Holding { has_session: true, .. }));
        }
        next.operators.sort();
        self.found.push(Step { label: label.into(), next: Ok(next), is_automatic });
    }

    /// Returns the state after a request that the control plane accepts.
    fn commit(&mut self, state: State, request: Request) -> Option<State> {
        match self.leader.handle(state.control, request)? {
            Ok(control) => Some(State { control, proposed: None, ..state }),
            Err(property) => {
                let label = format!("{request:?}").into();
                self.found.push(Step { label, next: Err(property), is_automatic: POSSIBLE });
                None
            }
        }
    }

    fn request(&mut self, label: &str, is_automatic: bool, state: State, request: Request) {
        if let Some(next) = self.commit(state, request) {
            self.add(label, is_automatic, next);
        }
    }

    fn stage(&self, state: State) -> SourceStage {
        self.leader.state(state.control).source_stage().unwrap_or_default()
    }

    /// Returns the member of the last grant, and whether it has become active.
    fn holder(&self, state: State) -> Option<(usize, bool)> {
        let tenure = self.leader.state(state.control).tenure.as_ref()?;
        let index = MEMBERS.iter().position(|name| *name == tenure.member.as_str())?;
        Some((index, matches!(tenure.stage, TenureStage::Active { .. })))
    }

    fn source_steps(&mut self, state: State) {
        let active = self.holder(state).filter(|(_, is_active)| *is_active);
        let upstream = active.map(|(index, _)| state.members[index]);
        for (label, source) in state.source.steps(upstream, state.acknowledged) {
            self.add(label, CERTAIN, State { source, ..state });
        }
        if !state.source.is_writable() {
            return;
        }
        if let Some(mut next) = state.spend(|budget| &mut budget.writes) {
            next.acknowledged = state.source.leader.wal.with_commit();
            next.source.leader.wal = next.acknowledged;
            self.add("the source commits", POSSIBLE, next);
        }
        if let Some(next) = state.spend(|budget| &mut budget.source_faults) {
            self.add(
                "the source is stopped",
                POSSIBLE,
                State { source: state.source.restarting(), ..next },
            );
            self.add(
                "the source crashes",
                POSSIBLE,
                State { source: state.source.stopped(false), ..next },
            );
        }
    }

    fn disaster_steps(&mut self, state: State) {
        let next = State { disaster: self.bounds.disaster, ..state };
        match next.disaster {
            Some(Disaster::SourceLost) => {
                let (source, acknowledged) = (state.source.stopped(false), Wal::default());
                self.add("the source is lost", POSSIBLE, State { source, acknowledged, ..next });
            }
            Some(Disaster::WrongServerPromoted) => {
                let is_demoted = self.leader.state(state.control).cutover_point().is_some()
                    && self.stage(state) == SourceStage::Released;
                if let Some(source) =
                    state.source.failed_over().filter(|_| is_demoted && state.source.is_demoted)
                {
                    self.add(
                        "the source's other server is promoted",
                        POSSIBLE,
                        State { source, ..next },
                    );
                }
            }
            None => {}
        }
    }

    fn promote_steps(&mut self, state: State) {
        let end = Some(state.source.leader.wal.end());
        // Free places are sorted first.
        if let Some(mut next) =
            state.spend(|budget| &mut budget.promotions).filter(|_| state.operators[0].is_none())
        {
            let round = round(self.leader.state(state.control)) + 1;
            for has_session in [false, state.source.is_writable()] {
                next.operators[0] = Some(Operator::Holding { round, has_session });
                let label =
                    if has_session { "hactl holds, and states an LSN" } else { "hactl holds" };
                self.request(
                    label,
                    POSSIBLE,
                    next,
                    Request::Hold { after: end.filter(|_| has_session) },
                );
            }
        }
        for index in 0..state.operators.len() {
            let mut next = state;
            match next.operators[index].take() {
                Some(Operator::Holding { round, has_session }) => {
                    next.source.has_signal |=
                        has_session && !without(Mutant::SourceRestartsWritable);
                    (next.operators[index], next.source.is_demoted) =
                        (Some(Operator::HasDemoted { round }), true);
                    self.add("hactl demotes the source", POSSIBLE, next);
                }
                Some(Operator::HasDemoted { round }) => {
                    // Another Quorate cluster states where its WAL ends.
                    let is_final = !state.source.is_writable() && !state.source.restarts_writable;
                    for stated_end in [None, end.filter(|_| is_final)] {
                        self.request(
                            "hactl confirms",
                            POSSIBLE,
                            next,
                            Request::ConfirmFenced { round, stated_end },
                        );
                    }
                }
                None => {}
            }
        }
    }

    /// If neither side has a primary, somebody eventually runs `hactl cluster demote` to its end.
    fn demote_steps(&mut self, state: State) {
        for run in (0..self.bounds.permits).filter(|run| state.will_promote_source[*run]) {
            let mut next = state;
            (next.will_promote_source[run], next.source.is_demoted) = (false, false);
            self.request("hactl promotes the source", CERTAIN, next, Request::ReturnPermit(run));
        }
        if !state.source.is_standby_cluster() {
            return;
        }
        match self.stage(state) {
            SourceStage::Released => {
                let ends = || state.source.servers().map(|server| server.wal.end());
                let own = self.leader.state(state.control).cutover_point().map(|end| end.at);
                let idle = (0..self.bounds.permits).find(|run| !state.will_promote_source[*run]);
                if let Some(run) = idle.filter(|_| ends().min() == ends().chain(own).max()) {
                    let mut next = state;
                    next.will_promote_source[run] = true;
                    self.request("hactl takes a permit", CERTAIN, next, Request::TakePermit(run));
                }
            }
            SourceStage::Promoted => {
                if let Some(next) = state.spend(|budget| &mut budget.demotions) {
                    self.request("hactl demotes the cluster", POSSIBLE, next, Request::Demote);
                }
            }
            _ => self.request("hactl returns to the source", CERTAIN, state, Request::Demote),
        }
    }

    fn following_steps(&mut self, state: State) {
        if state.disaster == Some(Disaster::SourceLost) {
            for members in state.reachable() {
                self.request(
                    "hactl forces the promotion",
                    CERTAIN,
                    state,
                    Request::ForcePromote(members),
                );
            }
            return;
        }
        self.request("the hold times out", CERTAIN, state, Request::Abort);
        if let Some(control) = state.proposed {
            self.add("the proposal commits", CERTAIN, State { control, proposed: None, ..state });
        }
        let running =
            state.source.by_address().map(|server| server.filter(|s| s.role != Role::Down));
        for members in state.reachable().filter(|_| state.proposed.is_none()) {
            for servers in subsets(running) {
                let Some(next) = self.commit(state, Request::Plan(members, servers)) else {
                    continue;
                };
                let label = format!("the planner proposes the stage {:?}", self.stage(next));
                self.add(&label, CERTAIN, State { proposed: Some(next.control), ..state });
            }
        }
        for (index, name) in MEMBERS.into_iter().enumerate() {
            let DesiredState::Follow(duty) = desired(self.leader.state(state.control), &m(name))
            else {
                continue;
            };
            let at = ADDRESSES.iter().position(|address| *address == duty.address);
            let Some(server) = at.and_then(|at| state.source.by_address()[at]) else { continue };
            let may_rewind = server.role == Role::Primary && server.wal.epoch() == duty.epoch;
            if may_rewind || server.wal.starts_with(state.members[index]) {
                let mut next = state;
                next.members[index] = server.wal;
                self.add(["a follows", "b follows"][index], CERTAIN, next);
            }
        }
    }

    /// Adds the steps of an open epoch.
    fn holder_steps(&mut self, state: State, index: usize, is_active: bool) {
        let (own, stop) = (state.members[index], Request::Close { stopped: true });
        if let Some(next) = state.spend(|budget| &mut budget.member_faults) {
            self.request(
                "the holder is cut off",
                POSSIBLE,
                next,
                Request::Close { stopped: false },
            );
            self.request("the holder crashes", POSSIBLE, State { primary: None, ..next }, stop);
        }
        if !is_active {
            let wal = own.with_timeline(self.leader.state(state.control).epoch);
            if let Some(next) = self.commit(state, Request::RecordPromotion(wal)) {
                let next = State { members: [wal; 2], primary: Some(index as u8), ..next };
                self.request("the holder passes its barrier", CERTAIN, next, Request::Activate);
            }
            return;
        }
        if let Some(next) = state.spend(|budget| &mut budget.writes) {
            let acknowledged = own.with_commit();
            self.add(
                "the cluster commits",
                POSSIBLE,
                State { members: [acknowledged; 2], acknowledged, ..next },
            );
        }
        if matches!(self.stage(state), SourceStage::Demoting { .. }) {
            let mut next = State { primary: None, ..state };
            next.members[index] = own.with_shutdown();
            self.request("the primary shuts down", CERTAIN, next, stop);
        }
    }

    /// Grants and releases are proposed in every phase.
    fn leader_steps(&mut self, state: State) {
        self.request("the demotion times out", CERTAIN, state, Request::AbortDemotion);
        self.request("the restart times out", CERTAIN, state, Request::FailRestart);
        let standbys = state.source.servers().filter(|server| server.role == Role::Standby);
        let replayed = standbys.map(|server| server.wal.end()).max();
        for members in state.reachable() {
            // A grant waits for the old primary's lease.
            self.request(
                "the leader grants",
                CERTAIN,
                State { primary: None, ..state },
                Request::Grant(members),
            );
            self.request(
                "the leader releases",
                CERTAIN,
                state,
                Request::Release(members, replayed),
            );
        }
    }
}

impl Model for Explorer {
    type State = State;

    fn successors(&mut self, state: State) -> Vec<Step<State>> {
        if state.disaster.is_none() {
            self.source_steps(state);
            self.promote_steps(state);
            self.demote_steps(state);
            self.disaster_steps(state);
        }
        self.leader_steps(state);
        let is_open = self.leader.state(state.control).open_tenure().is_some();
        match self.holder(state) {
            None => self.following_steps(state),
            Some((index, is_active)) if is_open => self.holder_steps(state, index, is_active),
            Some(_) => {}
        }
        self.found.retain(|step| step.next != Ok(state));
        std::mem::take(&mut self.found)
    }

    fn check(&self, state: State, settled: bool) -> Option<Violation> {
        let has_commits = |wal: &Wal| wal.starts_with(state.acknowledged);
        if state.disaster == Some(Disaster::WrongServerPromoted) {
            return (!state.members.iter().all(has_commits))
                .then_some("members keep their commits");
        }
        let cluster = self.leader.state(state.control);
        let holder = self.holder(state).filter(|_| cluster.open_tenure().is_some());
        let source = state.source.is_writable().then_some(state.source.leader.wal);
        let writer = source.or(holder.map(|(index, _)| state.members[index]));
        let is_reused = state.source.servers().any(|server| server.wal.epoch() >= cluster.epoch);
        let properties = [
            ("no grant while following", holder.is_none() || cluster.followed_source().is_none()),
            (
                "one side is writable",
                source.is_none() || (state.primary.is_none() && holder.is_none()),
            ),
            ("no acknowledged commit is lost", writer.iter().all(has_commits)),
            (
                "a granted timeline is new",
                holder.is_none_or(|(_, is_active)| is_active || !is_reused),
            ),
            (
                "members follow a primary in the end",
                !settled || state.members.map(Some) == [writer; 2],
            ),
        ];
        properties.into_iter().find(|(_, holds)| !holds).map(|(property, _)| property)
    }
}

pub fn explore(name: &str, bounds: Bounds, expected: Expected) -> ExplorationResult {
    let wal = Wal::default().with_timeline(Epoch(1));
    let first = State {
        control: 0,
        proposed: None,
        members: [wal; 2],
        primary: None,
        source: Source::new(bounds.servers, wal),
        operators: [None; 2],
        will_promote_source: [false; 2],
        acknowledged: wal,
        budget: bounds.budget,
        disaster: None,
    };
    let explorer = Explorer { bounds, leader: Leader::new(bounds.servers, wal), found: Vec::new() };
    search(name, explorer, first, expected)
}
