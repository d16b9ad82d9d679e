//! Handling of failing plans: shrinking, reporting, saving and loading.

use std::fs;
use std::path::{Path, PathBuf};

use quorate_world::schedule::{self, FaultPlan};
use quorate_world::shrink::{ShrinkResult, shrink};

use super::campaign::run_catching_panics;
use super::outcome::ViolationSummary;
use super::runner::{FinishedRun, Verbosity, run_plan};

/// Maximum number of event lines in a report.
pub const LINES_MAX: usize = 90;

/// Shrinks a failing plan to a smaller one that violates the same rule.
pub fn shrink_failing_plan(
    plan: &FaultPlan,
    found: &ViolationSummary,
    runs_max: u32,
) -> ShrinkResult {
    shrink(plan, runs_max, |candidate| {
        run_catching_panics(candidate).found.is_some_and(|again| again.rule == found.rule)
    })
}

/// Runs a plan and returns its report.
pub fn run_and_report(plan: &FaultPlan) -> String {
    let FinishedRun { outcome, report, .. } = run_plan(plan, Verbosity::Report);
    let (faults, operations) = (plan.faults.len(), plan.operations.len());
    let nodes = plan.topology.nodes.len();
    let head = format!(
        "seed {}: {nodes} nodes, {faults} faults, {operations} operations, {} s plus {} s to \
         recover\n",
        plan.seed,
        plan.horizon_ms / 1000,
        plan.heal_ms / 1000
    );
    let end = match &outcome.found {
        Some(found) => format!("\nRule {} was violated.\n", found.rule),
        None => "\nNo violations.\n".to_owned(),
    };
    let hash = format!("hash {:016x}\n", outcome.hash);
    [head, report, end, hash].concat()
}

/// Saves a plan in a directory, creating the directory if necessary.
///
/// # Errors
/// The file cannot be written.
pub fn save_plan(plan: &FaultPlan, dir: &Path, name: &str) -> std::io::Result<PathBuf> {
    fs::create_dir_all(dir)?;
    let path = dir.join(format!("{name}.json"));
    fs::write(&path, schedule::write(plan))?;
    Ok(path)
}

/// Loads a plan from a file.
///
/// # Errors
/// The file cannot be read or is not a valid plan.
pub fn load_plan(path: &Path) -> Result<FaultPlan, String> {
    let text = fs::read_to_string(path).map_err(|e| format!("{}: {e}", path.display()))?;
    schedule::read(&text).map_err(|e| format!("{}: {e}", path.display()))
}
