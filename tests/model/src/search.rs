//! Breadth-first search for the models whose control plane is production's `apply`.

use std::collections::BTreeMap;
use std::fmt::Debug;
use std::rc::Rc;
use std::time::Instant;

use quorate_domain::fixture::{self, TERM};
use quorate_domain::mutant::{self, Mutant};
use quorate_domain::state::command::Change;
use quorate_domain::state::invariants;
use quorate_domain::{Command, CommandReply, ControlState, RaftPosition, apply};
use quorate_types::WallMillis;

use crate::report::{self, Counterexample, Expected, ExplorationResult};

/// Name of the violated property.
pub type Violation = &'static str;
pub type Id = u32;

/// Number of states at which a search is abandoned as incomplete.
const STATES_MAX: usize = 20_000_000;

/// Numbers distinct values.
pub struct Table<T> {
    ids: BTreeMap<String, Id>,
    values: Vec<T>,
}

impl<T: Debug> Table<T> {
    pub fn new() -> Self {
        Self { ids: BTreeMap::new(), values: Vec::new() }
    }

    pub fn id(&mut self, value: T) -> Id {
        *self.ids.entry(format!("{value:?}")).or_insert_with(|| {
            self.values.push(value);
            self.values.len() as Id - 1
        })
    }

    pub fn get(&self, id: Id) -> &T {
        &self.values[id as usize]
    }
}

/// The outcome of a step: the next value, or the property that the step violates.
#[derive(Clone)]
pub struct Step<T> {
    pub label: Rc<str>,
    pub next: Result<T, Violation>,
    /// Whether the step is certain to happen eventually, unlike a crash or an operator's request.
    pub is_automatic: bool,
}

pub trait Model {
    type State: Copy + Ord;

    fn successors(&mut self, state: Self::State) -> Vec<Step<Self::State>>;

    /// Checks a state. It is `settled` if it has no automatic step.
    fn check(&self, state: Self::State, settled: bool) -> Option<Violation>;
}

/// Returns the state after `change`, or `None` if it is rejected or has no effect.
pub fn applied(before: &ControlState, change: Change) -> Option<Result<ControlState, Violation>> {
    let command = Command { cluster: fixture::cluster(), at: WallMillis(0), change };
    let mut after = before.clone();
    let reply = apply(&mut after, RaftPosition { term: TERM, index: 1 }, &command);
    if !matches!(reply, CommandReply::Applied { .. }) {
        return None;
    }
    if !invariants::check(&after).is_empty() || !invariants::check_step(before, &after).is_empty() {
        return Some(Err("invariants"));
    }
    // No decision depends on the histories, and they would tell equal states apart.
    after.clusters.update_all(|state| {
        state.history.clear();
        state.finished.clear();
        state.next_event = 1;
    });
    Some(Ok(after))
}

/// Runs the selected explorations one at a time, because the mutant switch is process-wide.
pub fn run_cases<B>(
    cases: impl IntoIterator<Item = (&'static str, Option<Mutant>, B)>,
    explore: fn(&str, B, Expected) -> ExplorationResult,
) -> Vec<ExplorationResult> {
    let run = |(name, mutant, bounds): (&str, Option<Mutant>, B)| {
        let expected = if mutant.is_some() { Expected::Violated } else { Expected::Holds };
        mutant::disable_rule(mutant);
        let outcome = explore(name, bounds, expected);
        mutant::disable_rule(None);
        outcome.print();
        outcome
    };
    cases.into_iter().filter(|(name, ..)| report::is_selected(name)).map(run).collect()
}

#[allow(clippy::disallowed_methods)] // the duration is only printed
pub fn search<S: Copy + Ord>(
    name: &str,
    mut explorer: impl Model<State = S>,
    first: S,
    expected: Expected,
) -> ExplorationResult {
    let started = Instant::now();
    // Each state with its predecessor and the step between them.
    let mut seen: BTreeMap<S, Option<(S, Rc<str>)>> = BTreeMap::from([(first, None)]);
    let (mut level, mut depth, mut violation) = (vec![first], 0, None);
    'search: while !level.is_empty() && seen.len() < STATES_MAX {
        depth += 1;
        for state in std::mem::take(&mut level) {
            let steps = explorer.successors(state);
            let settled = steps.iter().all(|step| !step.is_automatic);
            if let Some(property) = explorer.check(state, settled) {
                violation = Some((property, state, None));
                break 'search;
            }
            for Step { label, next, .. } in steps {
                match next {
                    Ok(next) => {
                        seen.entry(next).or_insert_with(|| {
                            level.push(next);
                            Some((state, label))
                        });
                    }
                    Err(property) => {
                        violation = Some((property, state, Some(label)));
                        break 'search;
                    }
                }
            }
        }
    }
    let counterexample = violation.map(|(property, mut state, last)| {
        let mut trace: Vec<String> = last.iter().map(ToString::to_string).collect();
        while let Some(Some((before, label))) = seen.get(&state) {
            trace.push(label.to_string());
            state = *before;
        }
        trace.reverse();
        Counterexample { property: property.to_owned(), steps: trace.len(), trace }
    });
    ExplorationResult {
        name: name.to_owned(),
        expected,
        complete: counterexample.is_none() && level.is_empty(),
        counterexample,
        states: seen.len(),
        depth,
        seconds: started.elapsed().as_secs_f64(),
    }
}
