//! Mutant search: how many seeds it takes to detect each mutant, and the table of results.
//!
//! A mutant applies to a whole process, so each search runs in its own process. A violation counts
//! only if the same plan passes without the mutant.

use std::io::Read;
use std::path::Path;
use std::process::{Command, Stdio};
use std::sync::Mutex;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::thread;
use std::time::{Duration, Instant};

use quorate_domain::mutant::disable_rule;
use quorate_types::lock::MutexExt;
use quorate_world::schedule::{self, FaultPlan, OptionSet, Profile};
use serde::{Deserialize, Serialize};

use super::campaign::run_catching_panics;
use super::failure::load_plan;
use super::outcome::ViolationSummary;
use crate::mutants::{CASES, DETECTED_ELSEWHERE, MutantCase, Precondition, RunKind};

/// Result of the search for one mutant.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct SearchResult {
    /// Number of plans run with the mutant.
    pub seeds: u64,
    /// The seed that detected the mutant.
    pub seed: Option<u64>,
    /// Profile of that seed.
    pub profile: String,
    /// The violation that the mutant caused.
    pub found: Option<ViolationSummary>,
    /// Seeds and profiles that also fail without the mutant, so they reveal a different bug.
    pub unclean: Vec<(u64, String)>,
    /// Simulated time with the mutant, in milliseconds.
    pub simulated_ms: u64,
    /// Total real time, in milliseconds.
    pub wall_ms: u64,
    /// Whether a run failed to terminate.
    pub endless: bool,
}

/// The options under which mutants run. Failsafe hides a lost lease, and early failover permits two
/// open servers.
pub const OPTIONS: OptionSet = OptionSet::Neither;
/// Extra time that a search may take beyond its limit, because a run in progress is not
/// interrupted.
const SEARCH_GRACE: Duration = Duration::from_secs(60);
/// Profile name reported for a fixed plan from `directed/`.
const DIRECTED: &str = "directed";
/// Interval between checks of whether a search process has exited.
const POLL_INTERVAL: Duration = Duration::from_millis(20);

/// Limits of the search for one mutant.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct SearchLimits {
    /// First seed.
    pub from: u64,
    /// Maximum number of runs with the mutant.
    pub seeds_max: u64,
    /// Real time, in seconds, after which no new run starts.
    pub wall_s_max: u64,
}

/// Returns the profiles in which a mutant can do harm. They are used in rotation.
pub fn profiles(case: &MutantCase) -> &'static [Profile] {
    match case.precondition {
        Precondition::Nothing => &[Profile::All],
        Precondition::RudeClients => &[Profile::Rude],
        Precondition::WideClocks => &[Profile::WideClocks],
        Precondition::BadClocks => &[Profile::Clocks],
        Precondition::TwoConfirm => &[Profile::TwoConfirm],
        Precondition::CloneFrom => &[Profile::CloneFrom],
        Precondition::Five => &[Profile::Five],
        Precondition::Elections => &[Profile::Control],
        Precondition::OneFollower => &[Profile::Follower],
        Precondition::Losses => &[Profile::Data, Profile::Data, Profile::All],
        Precondition::Leavers => &[Profile::Members],
        Precondition::Hands => &[Profile::Rude, Profile::Control],
        Precondition::TimingChanges => &[Profile::Timing],
        Precondition::Zones => &[Profile::Zones],
        Precondition::Upgrades => &[Profile::Upgrade],
        Precondition::Cutovers => &[Profile::Cutover],
        Precondition::Overload => &[Profile::Overload],
        Precondition::Failsafe => &[Profile::Failsafe],
        Precondition::Openings => &[Profile::Openings],
        Precondition::Early => &[Profile::Early],
        Precondition::Witnesses => &[Profile::Witnesses],
        Precondition::Degraded => &[Profile::Degraded],
        Precondition::Directed => &[],
    }
}

/// Returns the plan for a run and the name of its profile.
fn plan_for_run(case: &MutantCase, seed: u64) -> Result<(FaultPlan, &'static str), String> {
    let profiles = profiles(case);
    if case.precondition == Precondition::Directed {
        let path = format!("{}/directed/{}.json", env!("CARGO_MANIFEST_DIR"), case.name());
        return Ok((FaultPlan { seed, ..load_plan(Path::new(&path))? }, DIRECTED));
    }
    let profile = profiles[(seed.saturating_sub(1) % profiles.len() as u64) as usize];
    let plan = schedule::generate_with(seed, profile, OPTIONS);
    Ok((plan.fast(case.run_kind == RunKind::Fast), profile.name()))
}

/// Runs seeds with a mutant in this process until a plan fails with the mutant and passes without
/// it.
///
/// # Errors
/// The mutant's directed plan cannot be read.
#[allow(clippy::disallowed_methods)] // elapsed time is measured in real time
pub fn search(case: &MutantCase, limits: SearchLimits) -> Result<SearchResult, String> {
    let started = Instant::now();
    let mut result = SearchResult::default();
    for run in 0..limits.seeds_max {
        if started.elapsed().as_secs() >= limits.wall_s_max {
            break;
        }
        let seed = limits.from + run;
        let (plan, profile) = plan_for_run(case, seed)?;
        disable_rule(Some(case.mutant));
        let outcome = run_catching_panics(&plan);
        disable_rule(None);
        result.seeds += 1;
        result.simulated_ms += outcome.simulated_ms;
        let Some(found) = outcome.found else { continue };
        if run_catching_panics(&plan).found.is_some() {
            result.unclean.push((seed, profile.to_owned()));
            continue;
        }
        result.seed = Some(seed);
        result.profile = profile.to_owned();
        result.found = Some(found);
        break;
    }
    result.wall_ms = started.elapsed().as_millis() as u64;
    Ok(result)
}

/// Looks up a case by mutant name.
pub fn find_case(name: &str) -> Option<&'static MutantCase> {
    CASES.iter().find(|case| case.name() == name)
}

/// Searches for the named mutants, or for all, each in its own process. Calls `each` as every
/// search finishes. Returns whether all were detected.
///
/// # Errors
/// A name is unknown, or a process could not be started.
pub fn search_all(
    only: &[String],
    limits: SearchLimits,
    jobs: usize,
    each: impl Fn(&MutantCase, &SearchResult) + Sync,
) -> Result<bool, String> {
    let mut chosen = Vec::new();
    for name in only {
        chosen.push(find_case(name).ok_or_else(|| format!("unknown mutant {name}"))?);
    }
    if only.is_empty() {
        let is_here =
            |case: &&MutantCase| DETECTED_ELSEWHERE.iter().all(|(rule, _)| *rule != case.mutant);
        chosen.extend(CASES.iter().filter(is_here));
    }
    let next = AtomicUsize::new(0);
    let verdict = Mutex::new(Ok(true));
    thread::scope(|threads| {
        for _ in 0..jobs.max(1) {
            threads.spawn(|| {
                while let Some(case) = chosen.get(next.fetch_add(1, Ordering::Relaxed)) {
                    let result = search_in_subprocess(case, limits);
                    let mut verdict = verdict.lock_unpoisoned();
                    match result {
                        Ok(search_result) => {
                            each(case, &search_result);
                            if search_result.found.is_none()
                                && let Ok(all_found) = &mut *verdict
                            {
                                *all_found = false;
                            }
                        }
                        Err(reason) => *verdict = Err(format!("{}: {reason}", case.name())),
                    }
                }
            });
        }
    });
    verdict.into_inner().unwrap_or_else(|e| e.into_inner())
}

#[allow(clippy::disallowed_methods)] // waits for another process in real time
fn search_in_subprocess(case: &MutantCase, limits: SearchLimits) -> Result<SearchResult, String> {
    let program = std::env::current_exe().map_err(|e| e.to_string())?;
    let mut child = Command::new(program)
        .args(["hunt", "--case", &case.name(), "--from", &limits.from.to_string()])
        .args(["--seeds-max", &limits.seeds_max.to_string()])
        .args(["--wall-s-max", &limits.wall_s_max.to_string()])
        .stdout(Stdio::piped())
        .stderr(Stdio::inherit())
        .spawn()
        .map_err(|e| e.to_string())?;
    // A run that never terminates would block the search forever.
    let started = Instant::now();
    let timeout = Duration::from_secs(limits.wall_s_max).saturating_add(SEARCH_GRACE);
    while child.try_wait().map_err(|e| e.to_string())?.is_none() {
        if started.elapsed() >= timeout {
            child.kill().map_err(|e| e.to_string())?;
            child.wait().map_err(|e| e.to_string())?;
            return Ok(SearchResult { endless: true, ..SearchResult::default() });
        }
        thread::sleep(POLL_INTERVAL);
    }
    let mut text = String::new();
    let mut stdout = child.stdout.take().ok_or("the subprocess has no stdout")?;
    stdout.read_to_string(&mut text).map_err(|e| e.to_string())?;
    serde_json::from_str(&text).map_err(|e| e.to_string())
}

/// Formats one row of the result table.
pub fn table_row(case: &MutantCase, search_result: &SearchResult) -> String {
    let (result, profile) = match (&search_result.found, search_result.seed) {
        (Some(found), Some(seed)) => {
            (format!("{} (seed {seed})", found.rule), search_result.profile.clone())
        }
        _ => {
            let mut names: Vec<_> = profiles(case).iter().map(|p| p.name()).collect();
            names.dedup();
            names.extend((case.precondition == Precondition::Directed).then_some(DIRECTED));
            let label =
                if search_result.endless { "NOT FOUND: a run did not finish" } else { "NOT FOUND" };
            (label.to_owned(), names.join(", "))
        }
    };
    let unclean: Vec<String> =
        search_result.unclean.iter().map(|(seed, profile)| format!("{profile} {seed}")).collect();
    let unclean = match unclean.is_empty() {
        true => String::new(),
        false => format!("; also fail without the mutant: {}", unclean.join(", ")),
    };
    format!(
        "| `{}` | {result}{unclean} | {} | {profile} | {:.2} | {:.1} s |",
        case.name(),
        search_result.seeds,
        search_result.simulated_ms as f64 / 3_600_000.0,
        search_result.wall_ms as f64 / 1000.0,
    )
}

/// Header of the result table.
pub const TABLE_HEADER: &str = "| mutant | found by | seeds | profile | simulated hours | time |\n\
                        |---|---|---|---|---|---|";
