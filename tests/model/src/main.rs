//! Model checker that explores the protocol exhaustively within small bounds, using production's
//! domain code.
//!
//! ```text
//! quorate-model quick|full [--only NAME] [--trace]
//! ```
//!
//! Each exploration prints one line. The exit status is 1 if any has an unexpected result: the
//! unmodified protocol must have no counterexample, and every mutant must have one. `--only` runs
//! the explorations whose name starts with NAME, and `--trace` prints the counterexamples.

#![forbid(unsafe_code)]

mod data;
mod lease;
mod report;
mod upgrade;

use std::process::ExitCode;

use report::{Expected, ExplorationResult, Scale, Selection};

fn main() -> ExitCode {
    let mut scale = None;
    let mut only = None;
    let mut trace = false;
    let mut args = std::env::args().skip(1);
    while let Some(arg) = args.next() {
        match arg.as_str() {
            "quick" => scale = Some(Scale::Quick),
            "full" => scale = Some(Scale::Full),
            "--trace" => trace = true,
            "--only" => only = args.next(),
            _ => scale = None,
        }
    }
    let Some(scale) = scale else {
        eprintln!("usage: quorate-model quick|full [--only NAME] [--trace]");
        return ExitCode::from(2);
    };
    report::select(Selection { only, trace });
    let parts: [fn(Scale) -> Vec<ExplorationResult>; 7] = [
        lease::run,
        data::run,
        lease::mutations,
        lease::timing_change::run,
        lease::failsafe_quorum::run,
        data::mutations,
        upgrade::run,
    ];
    let outcomes: Vec<ExplorationResult> = parts.iter().flat_map(|part| part(scale)).collect();
    let unexpected: Vec<&ExplorationResult> =
        outcomes.iter().filter(|o| !o.as_expected()).collect();
    let states: usize = outcomes.iter().map(|o| o.states).sum();
    let seconds: f64 = outcomes.iter().map(|o| o.seconds).sum();
    println!("{} explorations, {states} states, {seconds:.1} s", outcomes.len());
    for outcome in &unexpected {
        match outcome.expected {
            Expected::Holds => println!("FAILED: expected {} to hold", outcome.name),
            Expected::Violated => {
                println!("FAILED: expected a counterexample for {}", outcome.name);
            }
        }
    }
    if outcomes.is_empty() {
        eprintln!("no exploration matches this name");
        return ExitCode::from(2);
    }
    if unexpected.is_empty() { ExitCode::SUCCESS } else { ExitCode::FAILURE }
}
