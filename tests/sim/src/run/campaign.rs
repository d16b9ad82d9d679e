//! Campaigns: many seeds run on a pool of threads.
//!
//! Each run stays on one thread from start to end. The totals do not depend on the order in which
//! runs finish.

use std::collections::BTreeMap;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::process::Command;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::mpsc;
use std::thread;

use quorate_world::check::CheckRule;
use quorate_world::schedule::{self, FaultPlan, OptionSet, Profile};

use super::outcome::{CampaignStats, RunOutcome, ViolationSummary};
use super::runner::{Verbosity, run_plan};

/// Parameters of a campaign.
#[derive(Debug, Clone)]
pub struct Campaign {
    /// First seed.
    pub from: u64,
    /// Number of seeds.
    pub seeds: u64,
    /// Number of threads.
    pub jobs: u64,
    /// Kind of plans to generate.
    pub profile: Profile,
    /// Options of all plans, instead of those that each seed draws.
    pub options: Option<OptionSet>,
    /// Whether to replace Raft with the fast consensus model.
    pub fast: bool,
    /// Whether to repeat each run in a separate process and compare the hashes.
    pub verify: bool,
    /// Number of violations after which no more seeds are started.
    pub violations_max: u64,
}

/// Runs a plan, and reports a panic of the simulation itself as a violation.
pub fn run_catching_panics(plan: &FaultPlan) -> RunOutcome {
    let run = catch_unwind(AssertUnwindSafe(|| run_plan(plan, Verbosity::OutcomeOnly).outcome));
    run.unwrap_or_else(|panic| {
        let text = panic.downcast_ref::<String>().cloned();
        let text = text.or_else(|| panic.downcast_ref::<&str>().map(|s| (*s).to_owned()));
        let what = text.unwrap_or_else(|| "panic without a message".to_owned());
        let found = ViolationSummary { rule: CheckRule::NoPanic.name().to_owned(), at_us: 0, what };
        RunOutcome { seed: plan.seed, found: Some(found), ..RunOutcome::default() }
    })
}

/// Repeats a run in a new process and returns its trace hash.
fn hash_in_subprocess(campaign: &Campaign, seed: u64) -> Result<u64, String> {
    let program = std::env::current_exe().map_err(|e| e.to_string())?;
    let output = Command::new(program)
        .args(["outcome", "--seed", &seed.to_string(), "--profile", campaign.profile.name()])
        .args(["--options", campaign.options_of(seed).name()])
        .args(campaign.fast.then_some("--fast"))
        .output()
        .map_err(|e| e.to_string())?;
    let outcome: RunOutcome = serde_json::from_slice(&output.stdout)
        .map_err(|e| format!("{e}: {}", String::from_utf8_lossy(&output.stderr)))?;
    Ok(outcome.hash)
}

fn run_seed(campaign: &Campaign, seed: u64) -> RunOutcome {
    let plan = campaign.plan(seed);
    let mut outcome = run_catching_panics(&plan);
    if campaign.verify && outcome.found.is_none() {
        let what = match hash_in_subprocess(campaign, seed) {
            Ok(hash) if hash == outcome.hash => None,
            Ok(hash) => Some(format!(
                "the run is not deterministic: hash {:016x} in this process, {hash:016x} in \
                 another",
                outcome.hash
            )),
            Err(reason) => Some(format!("the run in a subprocess failed: {reason}")),
        };
        let rule = "repeatable".to_owned();
        outcome.found = what.map(|what| ViolationSummary { rule, at_us: 0, what });
    }
    outcome
}

impl Campaign {
    /// Generates the plan for a seed.
    pub fn plan(&self, seed: u64) -> FaultPlan {
        schedule::generate_with(seed, self.profile, self.options_of(seed)).fast(self.fast)
    }

    fn options_of(&self, seed: u64) -> OptionSet {
        self.options.unwrap_or_else(|| OptionSet::of_seed(seed))
    }

    /// Runs all seeds and calls `each` as every run finishes. Returns the totals and the failed
    /// runs, ordered by seed.
    pub fn run(&self, mut each: impl FnMut(&RunOutcome)) -> (CampaignStats, Vec<RunOutcome>) {
        let next = AtomicU64::new(self.from);
        let end = self.from.saturating_add(self.seeds);
        let stop = AtomicBool::new(false);
        let (sender, outcomes) = mpsc::channel();
        let mut all: BTreeMap<u64, RunOutcome> = BTreeMap::new();
        thread::scope(|threads| {
            for _ in 0..self.jobs.max(1) {
                let sender = sender.clone();
                let (next, stop) = (&next, &stop);
                threads.spawn(move || {
                    while !stop.load(Ordering::Relaxed) {
                        let seed = next.fetch_add(1, Ordering::Relaxed);
                        if seed >= end || sender.send(run_seed(self, seed)).is_err() {
                            return;
                        }
                    }
                });
            }
            drop(sender);
            let mut violations = 0;
            for outcome in outcomes {
                each(&outcome);
                violations += u64::from(outcome.found.is_some());
                if violations >= self.violations_max {
                    stop.store(true, Ordering::Relaxed);
                }
                all.insert(outcome.seed, outcome);
            }
        });
        let mut stats = CampaignStats::default();
        all.values().for_each(|outcome| stats.add(outcome));
        (stats, all.into_values().filter(|o| o.found.is_some()).collect())
    }
}
