//! Breadth-first exploration with stateright, and a liveness search for states that cannot recover.

use std::collections::{BTreeMap, VecDeque};
use std::hash::{DefaultHasher, Hash, Hasher};
use std::time::Instant;

use quorate_domain::mutant::Mutant;
use stateright::{Checker, HasDiscoveries, Model, Property};

use super::bounds::Bounds;
use super::state::{DataState, Violation};
use super::transitions::{DataModel, TransitionLabel};
use crate::report::{Counterexample, Expected, ExplorationResult};

/// A labeled transition and its target state.
#[derive(Clone, PartialEq)]
pub struct Transition {
    label: TransitionLabel,
    to: DataState,
}

impl std::fmt::Debug for Transition {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "{}", self.label)
    }
}

const ACKNOWLEDGED_WRITES_KEPT: &str = "every acknowledged write is on the active primary";
const OBSERVED_WRITES_KEPT: &str = "every write read on an active primary is kept";
const INVARIANTS_HOLD: &str = "the invariants of the replicated state hold";
const ONE_WRITER_PER_TIMELINE: &str = "no two members write to the same timeline";
const ZONE_LOSS_SURVIVED: &str = "every acknowledged write survives the loss of any zone";
const RECOVERABLE: &str = "an active primary is reachable from every state without a fault";

impl Model for DataModel {
    type State = DataState;
    type Action = Transition;

    fn init_states(&self) -> Vec<DataState> {
        vec![self.initial_state()]
    }

    fn actions(&self, state: &DataState, actions: &mut Vec<Transition>) {
        actions.extend(
            self.successors(state).into_iter().map(|(label, to, _)| Transition { label, to }),
        );
    }

    fn next_state(&self, _: &DataState, action: Transition) -> Option<DataState> {
        Some(action.to)
    }

    fn properties(&self) -> Vec<Property<Self>> {
        vec![
            Property::always(ACKNOWLEDGED_WRITES_KEPT, |_, s: &DataState| {
                s.violation != Violation::AcknowledgedLost
            }),
            Property::always(OBSERVED_WRITES_KEPT, |_, s: &DataState| {
                s.violation != Violation::SeenLost
            }),
            Property::always(INVARIANTS_HOLD, |_, s: &DataState| {
                s.violation != Violation::Invariant
            }),
            Property::always(ONE_WRITER_PER_TIMELINE, |_, s: &DataState| {
                s.violation != Violation::Fork
            }),
            Property::always(ZONE_LOSS_SURVIVED, |_, s: &DataState| {
                s.violation != Violation::OneZone
            }),
        ]
    }
}

/// Kind of counterexample to search for.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum SearchKind {
    /// A state that violates a safety property.
    Safety,
    /// A state from which no active primary can be reached without a further fault.
    Liveness,
}

/// One exploration.
#[derive(Debug, Clone)]
pub struct Case {
    /// Name, unique within the program.
    pub name: &'static str,
    pub search: SearchKind,
    pub bounds: Bounds,
    /// Domain rule to disable. The caller of `explore` must disable it.
    pub mutant: Option<Mutant>,
    pub expected: Expected,
    /// Number of states after which the search is aborted.
    pub states_max: usize,
}

impl Case {
    /// Explores all states within the bounds, stopping at the first counterexample.
    pub fn explore(&self) -> ExplorationResult {
        let started = clock();
        let outcome = match self.search {
            SearchKind::Safety => self.check_safety(),
            SearchKind::Liveness => self.check_liveness(),
        };
        ExplorationResult { seconds: started.elapsed().as_secs_f64(), ..outcome }
    }

    fn outcome(
        &self,
        found: Option<Counterexample>,
        states: usize,
        depth: usize,
    ) -> ExplorationResult {
        let complete = found.is_none() && states < self.states_max;
        let (name, expected) = (self.name.to_owned(), self.expected);
        ExplorationResult {
            name,
            expected,
            counterexample: found,
            states,
            depth,
            complete,
            seconds: 0.0,
        }
    }

    // Runs on one thread, so that it finds the shortest counterexample.
    fn check_safety(&self) -> ExplorationResult {
        // The checker counts every visit, and each state is visited many times.
        let visits_max = self.states_max.saturating_mul(10);
        let checker = DataModel::new(self.bounds)
            .checker()
            .finish_when(HasDiscoveries::Any)
            .target_state_count(visits_max)
            .spawn_bfs()
            .join();
        let found = checker.discoveries().into_iter().min_by_key(|(name, _)| *name);
        let found = found.map(|(property, path)| {
            let steps = path.into_vec();
            let lines = steps.windows(2).filter_map(|pair| match pair {
                [(_, Some(transition)), (after, _)] => {
                    Some(format!("{transition:?}  |  {after:?}"))
                }
                _ => None,
            });
            let trace: Vec<String> = lines.collect();
            Counterexample { property: property.to_owned(), steps: trace.len(), trace }
        });
        let complete = found.is_none() && checker.state_count() < visits_max;
        let outcome = self.outcome(found, checker.unique_state_count(), checker.max_depth());
        ExplorationResult { complete, ..outcome }
    }

    fn check_liveness(&self) -> ExplorationResult {
        let model = DataModel::new(self.bounds);
        let mut graph = StateGraph::default();
        let mut queue = VecDeque::from([(0, model.initial_state())]);
        graph.visit(&model, &model.initial_state(), 0, 0);
        while let Some((at, state)) = queue.pop_front() {
            if graph.reached.len() >= self.states_max {
                queue.push_front((at, state));
                break;
            }
            for (index, (_, to, fault)) in model.successors(&state).into_iter().enumerate() {
                let state_count = graph.reached.len();
                let id = graph.visit(&model, &to, at, index);
                if id as usize == state_count {
                    queue.push_back((id, to));
                }
                if !fault {
                    graph.edges.push((id, at));
                }
            }
        }
        // Unexplored states are assumed to recover.
        for (at, _) in queue {
            graph.good[at as usize] = true;
        }
        let found = graph.find_stuck_state().map(|stuck| {
            let trace = graph.trace(&model, stuck);
            Counterexample { property: RECOVERABLE.to_owned(), steps: trace.len(), trace }
        });
        self.outcome(found, graph.reached.len(), graph.depth)
    }
}

/// Graph of all reached states, by index.
#[derive(Default)]
struct StateGraph {
    ids: BTreeMap<u64, u32>,
    /// For each state: the state it was first reached from, and its index among that state's
    /// successors.
    reached: Vec<(u32, u16)>,
    depths: Vec<u8>,
    depth: usize,
    /// Whether each state has recovered or is at the bounds.
    good: Vec<bool>,
    /// Fault-free transitions as (to, from).
    edges: Vec<(u32, u32)>,
}

impl StateGraph {
    fn visit(&mut self, model: &DataModel, state: &DataState, from: u32, index: usize) -> u32 {
        let mut hasher = DefaultHasher::new();
        state.hash(&mut hasher);
        let new = self.reached.len() as u32;
        let id = *self.ids.entry(hasher.finish()).or_insert(new);
        if id == new {
            self.reached.push((from, index as u16));
            self.good.push(model.is_recovered(state) || model.is_at_bound(state));
            let depth = if new == 0 { 0 } else { self.depths[from as usize].saturating_add(1) };
            self.depths.push(depth);
            self.depth = self.depth.max(usize::from(depth));
        }
        id
    }

    /// Returns the first state from which no good state is reachable.
    fn find_stuck_state(&mut self) -> Option<u32> {
        self.edges.sort_unstable();
        let numbers = 0..self.reached.len() as u32;
        let mut work: Vec<u32> = numbers.filter(|i| self.good[*i as usize]).collect();
        while let Some(to) = work.pop() {
            let first = self.edges.partition_point(|e| e.0 < to);
            for (_, from) in self.edges[first..].iter().take_while(|e| e.0 == to) {
                if !std::mem::replace(&mut self.good[*from as usize], true) {
                    work.push(*from);
                }
            }
        }
        self.good.iter().position(|good| !good).map(|i| i as u32)
    }

    fn trace(&self, model: &DataModel, mut at: u32) -> Vec<String> {
        let mut indices = Vec::new();
        while at != 0 {
            let (from, index) = self.reached[at as usize];
            indices.push(index);
            at = from;
        }
        let mut state = model.initial_state();
        let mut trace = Vec::new();
        for index in indices.into_iter().rev() {
            let Some((label, to, _)) = model.successors(&state).into_iter().nth(usize::from(index))
            else {
                break;
            };
            state = to;
            trace.push(format!("{label}  |  {state:?}"));
        }
        trace
    }
}

// The duration of a search is only displayed and does not affect the result.
#[allow(clippy::disallowed_methods)]
fn clock() -> Instant {
    Instant::now()
}
