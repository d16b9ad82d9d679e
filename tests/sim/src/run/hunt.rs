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

use quorate_domain::mutant::leave_out;
use quorate_world::schedule::{self, Plan, Profile};
use serde::{Deserialize, Serialize};

use super::campaign::guarded;
use super::failure::kept;
use super::outcome::Found;
use crate::mutants::{CASES, Case, FOUND_ELSEWHERE, Needs, World};

/// Result of the search for one mutant.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Hunt {
    /// Number of plans run with the mutant.
    pub seeds: u64,
    /// The seed that detected the mutant.
    pub seed: Option<u64>,
    /// Profile of that seed.
    pub profile: String,
    /// The violation that the mutant caused.
    pub found: Option<Found>,
    /// Seeds and profiles that also fail without the mutant, so they reveal a different bug.
    pub unclean: Vec<(u64, String)>,
    /// Simulated time with the mutant, in milliseconds.
    pub simulated_ms: u64,
    /// Total real time, in milliseconds.
    pub wall_ms: u64,
    /// Whether a run failed to terminate.
    pub endless: bool,
}

/// Extra time that a search may take beyond its limit, because a run in progress is not
/// interrupted.
const GRACE: Duration = Duration::from_secs(60);
/// Profile name reported for a fixed plan from `directed/`.
const DIRECTED: &str = "directed";
/// Interval between checks of whether a search process has exited.
const LOOK: Duration = Duration::from_millis(20);

/// Limits of the search for one mutant.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Bounds {
    /// First seed.
    pub from: u64,
    /// Maximum number of runs with the mutant.
    pub seeds_max: u64,
    /// Real time, in seconds, after which no new run starts.
    pub wall_s_max: u64,
}

/// Returns the profiles in which a mutant can do harm. They are used in rotation.
pub fn profiles(case: &Case) -> &'static [Profile] {
    match case.needs {
        Needs::Nothing => &[Profile::All],
        Needs::RudeClients => &[Profile::Rude],
        Needs::WideClocks => &[Profile::WideClocks],
        Needs::BadClocks => &[Profile::Clocks],
        Needs::TwoConfirm => &[Profile::TwoConfirm],
        Needs::CloneFrom => &[Profile::CloneFrom],
        Needs::Five => &[Profile::Five],
        Needs::Elections => &[Profile::Control],
        Needs::OneFollower => &[Profile::Follower],
        Needs::Losses => &[Profile::Data, Profile::Data, Profile::All],
        Needs::Leavers => &[Profile::Members],
        Needs::Hands => &[Profile::Rude, Profile::Control],
        Needs::Failsafe => &[Profile::Failsafe],
        Needs::Openings => &[Profile::Openings],
        Needs::Early => &[Profile::Early],
        Needs::Witnesses => &[Profile::Witnesses],
        Needs::Degraded => &[Profile::Degraded],
        Needs::Directed => &[],
    }
}

/// Returns the plan for a run and the name of its profile.
fn plan(case: &Case, seed: u64, run: u64) -> Result<(Plan, &'static str), String> {
    let profiles = profiles(case);
    if case.needs == Needs::Directed {
        let path = format!("{}/directed/{}.json", env!("CARGO_MANIFEST_DIR"), case.name());
        return Ok((Plan { seed, ..kept(Path::new(&path))? }, DIRECTED));
    }
    let profile = profiles[(run % profiles.len() as u64) as usize];
    Ok((schedule::generate(seed, profile).fast(case.world == World::Fast), profile.name()))
}

/// Runs seeds with a mutant in this process until a plan fails with the mutant and passes without
/// it.
///
/// # Errors
/// The mutant's directed plan cannot be read.
#[allow(clippy::disallowed_methods)] // elapsed time is measured in real time
pub fn search(case: &Case, bounds: Bounds) -> Result<Hunt, String> {
    let begun = Instant::now();
    let mut hunt = Hunt::default();
    for run in 0..bounds.seeds_max {
        if begun.elapsed().as_secs() >= bounds.wall_s_max {
            break;
        }
        let seed = bounds.from + run;
        let (plan, profile) = plan(case, seed, run)?;
        leave_out(Some(case.mutant));
        let outcome = guarded(&plan);
        leave_out(None);
        hunt.seeds += 1;
        hunt.simulated_ms += outcome.simulated_ms;
        let Some(found) = outcome.found else { continue };
        if guarded(&plan).found.is_some() {
            hunt.unclean.push((seed, profile.to_owned()));
            continue;
        }
        hunt.seed = Some(seed);
        hunt.profile = profile.to_owned();
        hunt.found = Some(found);
        break;
    }
    hunt.wall_ms = begun.elapsed().as_millis() as u64;
    Ok(hunt)
}

/// Looks up a case by mutant name.
pub fn case(name: &str) -> Option<&'static Case> {
    CASES.iter().find(|case| case.name() == name)
}

/// Searches for the named mutants, or for all, each in its own process. Calls `each` as every
/// search finishes. Returns whether all were detected.
///
/// # Errors
/// A name is unknown, or a process could not be started.
pub fn all(
    only: &[String],
    bounds: Bounds,
    jobs: usize,
    each: impl Fn(&Case, &Hunt) + Sync,
) -> Result<bool, String> {
    let mut chosen = Vec::new();
    for name in only {
        chosen.push(case(name).ok_or_else(|| format!("there is no mutant named {name}"))?);
    }
    if only.is_empty() {
        let is_here = |case: &&Case| FOUND_ELSEWHERE.iter().all(|(rule, _)| *rule != case.mutant);
        chosen.extend(CASES.iter().filter(is_here));
    }
    let next = AtomicUsize::new(0);
    let verdict = Mutex::new(Ok(true));
    thread::scope(|threads| {
        for _ in 0..jobs.max(1) {
            threads.spawn(|| {
                while let Some(case) = chosen.get(next.fetch_add(1, Ordering::Relaxed)) {
                    let result = elsewhere(case, bounds);
                    let mut verdict = verdict.lock().unwrap_or_else(|e| e.into_inner());
                    match result {
                        Ok(hunt) => {
                            each(case, &hunt);
                            if hunt.found.is_none()
                                && let Ok(all_found) = &mut *verdict
                            {
                                *all_found = false;
                            }
                        }
                        Err(why) => *verdict = Err(format!("{}: {why}", case.name())),
                    }
                }
            });
        }
    });
    verdict.into_inner().unwrap_or_else(|e| e.into_inner())
}

#[allow(clippy::disallowed_methods)] // waits for another process in real time
fn elsewhere(case: &Case, bounds: Bounds) -> Result<Hunt, String> {
    let program = std::env::current_exe().map_err(|e| e.to_string())?;
    let mut child = Command::new(program)
        .args(["hunt", "--case", &case.name(), "--from", &bounds.from.to_string()])
        .args(["--seeds-max", &bounds.seeds_max.to_string()])
        .args(["--wall-s-max", &bounds.wall_s_max.to_string()])
        .stdout(Stdio::piped())
        .stderr(Stdio::inherit())
        .spawn()
        .map_err(|e| e.to_string())?;
    // A run that never terminates would block the search forever.
    let begun = Instant::now();
    let patience = Duration::from_secs(bounds.wall_s_max).saturating_add(GRACE);
    while child.try_wait().map_err(|e| e.to_string())?.is_none() {
        if begun.elapsed() >= patience {
            child.kill().map_err(|e| e.to_string())?;
            child.wait().map_err(|e| e.to_string())?;
            return Ok(Hunt { endless: true, ..Hunt::default() });
        }
        thread::sleep(LOOK);
    }
    let mut text = String::new();
    let mut stdout = child.stdout.take().ok_or("there is no answer")?;
    stdout.read_to_string(&mut text).map_err(|e| e.to_string())?;
    serde_json::from_str(&text).map_err(|e| e.to_string())
}

/// Formats one row of the result table.
pub fn line(case: &Case, hunt: &Hunt) -> String {
    let (result, profile) = match (&hunt.found, hunt.seed) {
        (Some(found), Some(seed)) => {
            (format!("{} (seed {seed})", found.rule), hunt.profile.clone())
        }
        _ => {
            let mut names: Vec<_> = profiles(case).iter().map(|p| p.name()).collect();
            names.dedup();
            names.extend((case.needs == Needs::Directed).then_some(DIRECTED));
            let words = if hunt.endless { "NOT FOUND: a run does not end" } else { "NOT FOUND" };
            (words.to_owned(), names.join(", "))
        }
    };
    let unclean: Vec<String> =
        hunt.unclean.iter().map(|(seed, profile)| format!("{profile} {seed}")).collect();
    let unclean = match unclean.is_empty() {
        true => String::new(),
        false => format!("; fail with the rule in place: {}", unclean.join(", ")),
    };
    format!(
        "| `{}` | {result}{unclean} | {} | {profile} | {:.2} | {:.1} s |",
        case.name(),
        hunt.seeds,
        hunt.simulated_ms as f64 / 3_600_000.0,
        hunt.wall_ms as f64 / 1000.0,
    )
}

/// Header of the result table.
pub const HEAD: &str = "| rule left out | found by | seeds | profile | simulated hours | time |\n\
                        |---|---|---|---|---|---|";
