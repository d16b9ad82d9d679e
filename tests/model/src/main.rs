//! Model checker that explores the protocol exhaustively within small bounds, using production's
//! domain code.
//!
//! ```text
//! quorate-model quick|full [--group NAME] [--only NAME] [--serial] [--trace]
//! ```
//!
//! Each exploration prints one line. The exit status is 1 if any has an unexpected result: the
//! unmodified protocol must have no counterexample, and every mutant must have one. `--only` runs
//! the explorations whose name starts with NAME, and `--trace` prints the counterexamples.
//! `--group` runs one of `GROUPS`, and `--serial` uses one thread instead of two.

#![forbid(unsafe_code)]

mod cutover;
mod data;
mod lease;
mod report;
mod search;
mod upgrade;

use std::process::ExitCode;

use report::{Expected, ExplorationResult, Scale, Selection};

type ExploreFn = fn(Scale) -> Vec<ExplorationResult>;

const GROUPS: [(&str, ExploreFn); 8] = [
    ("lease", lease::run),
    ("data", data::run),
    ("timing", lease::timing_change::run),
    ("failsafe", lease::failsafe_quorum::run),
    ("upgrade", upgrade::run),
    ("cutover", cutover::run),
    ("lease-mutants", lease::mutations),
    ("data-mutants", data::mutations),
];

fn main() -> ExitCode {
    let mut scale = None;
    let mut only = None;
    let mut group = None;
    let mut serial = false;
    let mut trace = false;
    let mut args = std::env::args().skip(1);
    while let Some(arg) = args.next() {
        match arg.as_str() {
            "quick" => scale = Some(Scale::Quick),
            "full" => scale = Some(Scale::Full),
            "--trace" => trace = true,
            "--serial" => serial = true,
            "--group" => group = args.next(),
            "--only" => only = args.next(),
            _ => scale = None,
        }
    }
    let Some(scale) = scale else {
        eprintln!(
            "usage: quorate-model quick|full [--group NAME] [--only NAME] [--serial] [--trace]"
        );
        return ExitCode::from(2);
    };
    report::select(Selection { only, serial, trace });
    let mut groups = GROUPS.to_vec();
    groups.retain(|(name, _)| group.as_deref().is_none_or(|group| group == *name));
    if groups.is_empty() {
        let names = GROUPS.map(|(name, _)| name).join(", ");
        eprintln!("no group has this name; the groups are {names}");
        return ExitCode::from(2);
    }
    let outcomes: Vec<ExplorationResult> = groups.iter().flat_map(|(_, run)| run(scale)).collect();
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
