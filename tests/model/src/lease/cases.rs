//! Exploration cases of the lease model and their expected results.

use std::hash::Hash;
use std::time::Instant;

use quorate_domain::mutant::{self, Mutant};
use stateright::{Checker, HasDiscoveries, Model};

use super::trace::TraceStep;
use super::{Bounds, LeaseModel, LeaseRule, StartStates};
use crate::report::{self, Counterexample, Expected, ExplorationResult, Scale};

/// Maximum number of transitions per exploration. Several lead to each state.
const STEPS_MAX: usize = 400_000_000;

/// Rule that an exploration disables.
#[derive(Debug, Clone, Copy)]
enum DisabledRule {
    Nothing,
    /// A rule outside the domain code.
    Rule(LeaseRule),
    /// A rule of the domain code.
    Mutant(Mutant),
}

/// One exploration.
#[derive(Debug, Clone, Copy)]
struct LeaseCase {
    /// Name, unique within the program.
    name: &'static str,
    bounds: Bounds,
    disabled: DisabledRule,
    expected: Expected,
    /// One in this many states is checked for liveness. 0 disables the check.
    liveness_every: u64,
}

impl LeaseCase {
    fn explore(&self) -> Option<ExplorationResult> {
        let LeaseCase { name, expected, bounds, disabled, liveness_every } = *self;
        let (rule, mutant) = match disabled {
            DisabledRule::Nothing => (None, None),
            DisabledRule::Rule(rule) => (Some(rule), None),
            DisabledRule::Mutant(mutant) => (None, Some(mutant)),
        };
        mutant::disable_rule(mutant);
        let model = || LeaseModel::new(bounds, rule, liveness_every);
        let outcome =
            check(name, expected, model, |state, action| TraceStep(state, action).to_string());
        mutant::disable_rule(None);
        outcome
    }
}

/// Explores a model and prints the result, if `name` is selected. `describe` formats one step of a
/// counterexample.
#[allow(clippy::disallowed_methods)] // The duration of the search is only displayed.
pub(super) fn check<M>(
    name: &str,
    expected: Expected,
    model: impl FnOnce() -> M,
    describe: impl Fn(&M::State, M::Action) -> String,
) -> Option<ExplorationResult>
where
    M: Model + Send + Sync + 'static,
    M::State: Clone + PartialEq + Hash + Send + Sync + 'static,
    M::Action: Clone + PartialEq,
{
    if !report::is_selected(name) {
        return None;
    }
    let started = Instant::now();
    // With one thread the counterexample is the shortest.
    let threads = if expected == Expected::Holds { report::threads() } else { 1 };
    let checker = model()
        .checker()
        .threads(threads)
        .finish_when(HasDiscoveries::AnyFailures)
        .target_state_count(STEPS_MAX)
        .spawn_bfs()
        .join();
    let discoveries = checker.discoveries().into_iter();
    let found = discoveries.min_by_key(|(name, _)| *name).map(|(property, path)| {
        let steps = path.into_vec().into_iter();
        let trace: Vec<String> =
            steps.filter_map(|(state, action)| Some(describe(&state, action?))).collect();
        Counterexample { property: property.to_owned(), steps: trace.len(), trace }
    });
    let outcome = ExplorationResult {
        name: name.to_owned(),
        expected,
        states: checker.unique_state_count(),
        depth: checker.max_depth(),
        complete: found.is_none() && checker.state_count() < STEPS_MAX,
        counterexample: found,
        seconds: started.elapsed().as_secs_f64(),
    };
    outcome.print();
    Some(outcome)
}

const SMALL: Bounds = Bounds {
    members: 2,
    terms: 1,
    epochs: 3,
    guards: 1,
    restarts: 0,
    ttl: 2,
    start: StartStates::Anywhere,
    late: false,
    deaths: true,
    stepwise: false,
};
const CLOSED: Bounds = Bounds { start: StartStates::Closed, terms: 2, deaths: false, ..SMALL };
const TWO_TERMS: Bounds = Bounds { terms: 2, ..SMALL };
const THREE_TERMS: Bounds = Bounds { terms: 3, ..SMALL };
const FOUR_TERMS: Bounds = Bounds { terms: 4, deaths: false, ..SMALL };
const NO_DEATHS: Bounds = Bounds { terms: 2, deaths: false, ..SMALL };
const TWO_GUARDS: Bounds = Bounds { guards: 2, ..SMALL };

fn holds(name: &'static str, bounds: Bounds, liveness_every: u64) -> LeaseCase {
    LeaseCase {
        name,
        bounds,
        disabled: DisabledRule::Nothing,
        expected: Expected::Holds,
        liveness_every,
    }
}

fn without_rule(name: &'static str, bounds: Bounds, rule: LeaseRule) -> LeaseCase {
    let disabled = DisabledRule::Rule(rule);
    LeaseCase { name, bounds, disabled, expected: Expected::Violated, liveness_every: 0 }
}

fn mutant(name: &'static str, bounds: Bounds, mutant: Mutant) -> LeaseCase {
    let disabled = DisabledRule::Mutant(mutant);
    LeaseCase { name, bounds, disabled, expected: Expected::Violated, liveness_every: 0 }
}

/// Creates a case for a redundant rule, whose absence another rule compensates for.
fn redundant(name: &'static str, bounds: Bounds, disabled: DisabledRule) -> LeaseCase {
    LeaseCase { name, bounds, disabled, expected: Expected::Holds, liveness_every: 0 }
}

fn explore(runs: &[LeaseCase]) -> Vec<ExplorationResult> {
    runs.iter().filter_map(LeaseCase::explore).collect()
}

/// Checks the unmodified protocol.
pub fn run(scale: Scale) -> Vec<ExplorationResult> {
    let mut runs = vec![
        holds("lease-holds", TWO_TERMS, 64),
        holds("lease-holds-lives", Bounds { restarts: 1, ..TWO_GUARDS }, 64),
    ];
    if scale == Scale::Full {
        runs.extend([
            holds("lease-holds-stepwise", Bounds { stepwise: true, ..SMALL }, 0),
            holds("lease-holds-heal", Bounds { restarts: 1, ..TWO_GUARDS }, 1),
            holds("lease-holds-terms", THREE_TERMS, 256),
            holds("lease-holds-both", Bounds { terms: 2, restarts: 1, ..TWO_GUARDS }, 256),
            holds("lease-holds-epochs", Bounds { epochs: 4, guards: 3, ..SMALL }, 256),
            holds("lease-holds-members", Bounds { members: 3, ..TWO_TERMS }, 256),
            holds("lease-holds-ttl", Bounds { ttl: 3, ..TWO_TERMS }, 256),
        ]);
    }
    explore(&runs)
}

/// Checks the protocol with one rule disabled at a time.
pub fn mutations(scale: Scale) -> Vec<ExplorationResult> {
    let mut runs = vec![
        mutant("lease-without-full-window", TWO_TERMS, Mutant::NoFullWindow),
        mutant("lease-without-pending-counted", SMALL, Mutant::PendingNotCounted),
        mutant("lease-without-clock-factor", SMALL, Mutant::NoClockFactor),
        mutant("lease-without-lease-to-promote", SMALL, Mutant::NoLease),
        mutant("lease-without-proof-of-the-guard", SMALL, Mutant::ProofOfAnyGuard),
        without_rule("lease-without-stop-final", TWO_GUARDS, LeaseRule::StopFinal),
        without_rule("lease-without-proof-before-report", SMALL, LeaseRule::ProofBeforeReport),
        without_rule("lease-without-own-term-before-answer", CLOSED, LeaseRule::OwnTermBeforeReply),
        without_rule("lease-without-own-term-commit", FOUR_TERMS, LeaseRule::OwnTermCommit),
        without_rule("lease-without-first-entry", TWO_TERMS, LeaseRule::FirstEntry),
        without_rule("lease-without-check-after-barrier", CLOSED, LeaseRule::CheckAfterBarrier),
        without_rule(
            "lease-without-barrier-after-arrival",
            NO_DEATHS,
            LeaseRule::BarrierAfterArrival,
        ),
        without_rule("lease-without-wait-for-barrier", NO_DEATHS, LeaseRule::WaitForBarrier),
        without_rule("lease-without-counting-from-sending", SMALL, LeaseRule::LeaseFromSending),
        without_rule("lease-without-first-renewal", SMALL, LeaseRule::LeaseByRenewal),
        without_rule("lease-without-close-committed", SMALL, LeaseRule::CloseCommitted),
        without_rule("lease-without-kernel-timer", SMALL, LeaseRule::GuardTimer),
        without_rule("lease-without-arming-first", SMALL, LeaseRule::ArmBeforeLease),
    ];
    for run in &mut runs {
        // Without this rule no member ever becomes primary, so it needs the liveness check.
        if let DisabledRule::Rule(LeaseRule::FirstEntry) = run.disabled {
            run.liveness_every = 1;
        }
    }
    if scale == Scale::Full {
        let late = Bounds { terms: 3, late: true, deaths: false, ..SMALL };
        let one_term = Bounds { restarts: 1, ..TWO_GUARDS };
        let mutant = DisabledRule::Mutant;
        runs.extend([
            // A close is committed before any expiry is evaluated, and no later leader renews the
            // epoch.
            redundant("lease-spare-expiry-of-the-term", late, mutant(Mutant::ExpiryOfAnyTerm)),
            // The kernel's timer compensates.
            redundant("lease-spare-clock-of-the-agent", one_term, mutant(Mutant::LeaseNeverEnds)),
            // The guard incarnation compensates: the epoch belongs to the one that is proven dead.
            redundant("lease-spare-ended", one_term, mutant(Mutant::StopNotFinal)),
            // The agent compares the guard incarnation too.
            redundant(
                "lease-spare-guard-in-renewal",
                one_term,
                DisabledRule::Rule(LeaseRule::GuardInRenewal),
            ),
            // The recorded end of the epoch compensates.
            redundant("lease-spare-guard-of-grant", one_term, mutant(Mutant::GuardNotCompared)),
        ]);
    }
    explore(&runs)
}
