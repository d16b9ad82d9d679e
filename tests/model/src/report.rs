//! Results of model explorations, and the selection of which to run.

use std::sync::OnceLock;

/// Size of the explorations.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Scale {
    /// Small bounds for every change. All explorations together finish within a minute.
    Quick,
    /// The largest bounds that finish in reasonable time.
    Full,
}

/// Expected result of an exploration.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Expected {
    /// Every property holds in every state.
    Holds,
    /// A rule is disabled, and some property has a counterexample.
    Violated,
}

/// A violated property and the shortest trace that leads to the violation.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Counterexample {
    /// Name of the property.
    pub property: String,
    /// Number of steps from the start.
    pub steps: usize,
    /// Human-readable steps.
    pub trace: Vec<String>,
}

/// Result of one exploration.
#[derive(Debug, Clone, PartialEq)]
pub struct ExplorationResult {
    /// Name of the exploration, unique in the program.
    pub name: String,
    pub expected: Expected,
    /// The counterexample, if there is one.
    pub counterexample: Option<Counterexample>,
    /// Number of distinct states seen.
    pub states: usize,
    /// Length of the longest shortest path seen, in steps.
    pub depth: usize,
    /// Whether every state within the bounds was visited. False if the search stopped at a
    /// counterexample or at the state limit.
    pub complete: bool,
    /// Time that the search took, in seconds.
    pub seconds: f64,
}

impl ExplorationResult {
    /// Checks whether the result is the expected one. An exploration that must hold also has to be
    /// complete.
    pub fn as_expected(&self) -> bool {
        match self.expected {
            Expected::Holds => self.counterexample.is_none() && self.complete,
            Expected::Violated => self.counterexample.is_some(),
        }
    }

    /// Prints the result line, and the counterexample if requested. Called once per exploration, as
    /// soon as it finishes.
    pub fn print(&self) {
        let verdict = if self.as_expected() { "ok  " } else { "FAIL" };
        let expected = match self.expected {
            Expected::Holds => "holds",
            Expected::Violated => "violated",
        };
        let found = match &self.counterexample {
            Some(found) => format!("{} in {} steps", found.property, found.steps),
            None => "no violation".to_owned(),
        };
        let extent = if self.complete { "complete" } else { "incomplete" };
        println!(
            "{verdict} {:<44} expected {expected:<8} found {found}; {} states, depth {}, {extent}, {:.1} s",
            self.name, self.states, self.depth, self.seconds
        );
        if let (true, Some(found)) = (selection().trace, &self.counterexample) {
            for (number, step) in found.trace.iter().enumerate() {
                println!("     {:>3}  {step}", number + 1);
            }
        }
    }
}

/// Command-line selection of explorations and output.
#[derive(Debug, Default)]
pub struct Selection {
    /// Name prefix of the explorations to run.
    pub only: Option<String>,
    /// Whether only one thread explores.
    pub serial: bool,
    /// Whether counterexamples are printed.
    pub trace: bool,
}

static SELECTION: OnceLock<Selection> = OnceLock::new();

/// Sets the selection. Only the first call has an effect.
pub fn select(selection: Selection) {
    let _ = SELECTION.set(selection);
}

/// Returns the selection. The default is all explorations, without traces.
pub fn selection() -> &'static Selection {
    SELECTION.get_or_init(Selection::default)
}

/// Returns the number of threads that may explore at a time.
pub fn threads() -> usize {
    if selection().serial { 1 } else { 2 }
}

/// Checks whether the exploration with this name is selected.
pub fn is_selected(name: &str) -> bool {
    selection().only.as_ref().is_none_or(|only| name.starts_with(only.as_str()))
}
