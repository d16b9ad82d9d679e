//! Command-line interface of the simulator.

use std::path::{Path, PathBuf};
use std::process::ExitCode;
use std::time::Instant;

use clap::{Parser, Subcommand, ValueEnum};
use quorate_sim::run::campaign::{Campaign, run_catching_panics};
use quorate_sim::run::failure::{load_plan, run_and_report, save_plan, shrink_failing_plan};
use quorate_sim::run::mutant_search;
use quorate_sim::run::outcome::{RunOutcome, ViolationSummary};
use quorate_sim::run::runner::{Verbosity, run_plan};
use quorate_world::schedule::{self, FaultPlan, OptionSet, Profile};

// Abort the process if simulated code uses real time or real randomness.
quorate_world::tripwire!();

/// Runs Quorate's production code in a deterministic simulation, from a seed.
#[derive(Debug, Parser)]
#[command(version)]
struct Arguments {
    #[command(subcommand)]
    command: SimCommand,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
struct ProfileName(Profile);

impl ValueEnum for ProfileName {
    fn value_variants<'a>() -> &'a [Self] {
        const ALL: &[ProfileName] = &{
            let mut all = [ProfileName(Profile::All); Profile::ALL.len()];
            let mut i = 0;
            while i < all.len() {
                all[i] = ProfileName(Profile::ALL[i].1);
                i += 1;
            }
            all
        };
        ALL
    }

    fn to_possible_value(&self) -> Option<clap::builder::PossibleValue> {
        Some(clap::builder::PossibleValue::new(self.0.name()))
    }
}

fn parse_options(name: &str) -> Result<OptionSet, String> {
    let found = OptionSet::ALL.into_iter().find(|options| options.name() == name);
    found.ok_or_else(|| format!("use one of {}", OptionSet::ALL.map(OptionSet::name).join(", ")))
}

#[derive(Debug, Subcommand)]
enum SimCommand {
    /// Run many seeds.
    Run {
        /// Number of seeds to run.
        #[arg(long, default_value_t = 100)]
        seeds: u64,
        /// First seed.
        #[arg(long, default_value_t = 1)]
        from: u64,
        /// Number of threads.
        #[arg(long, default_value_t = 2)]
        jobs: u64,
        /// Run each seed a second time in a separate process, and compare the hashes.
        #[arg(long)]
        verify: bool,
        /// Kind of plans to generate.
        #[arg(long, default_value = "all")]
        profile: ProfileName,
        /// Use these options instead of the seed's: shipped, failsafe, early or neither.
        #[arg(long, value_parser = parse_options)]
        options: Option<OptionSet>,
        /// Replace Raft with a simplified consensus model, which makes runs faster.
        #[arg(long)]
        fast: bool,
        /// Start no more seeds after this many violations.
        #[arg(long, default_value_t = 3)]
        violations_max: u64,
        /// Maximum number of runs for shrinking the first failing plan; 0 disables shrinking.
        #[arg(long, default_value_t = 150)]
        shrink_runs: u32,
        /// Output directory for failing plans.
        #[arg(long, default_value = "target/sim")]
        out: PathBuf,
    },
    /// Run one seed or plan file, and print a report.
    Replay {
        #[command(flatten)]
        which: PlanSelection,
        /// Print every line of the trace.
        #[arg(long)]
        trace: bool,
    },
    /// Shrink a failing plan, and print a report of the result.
    Shrink {
        #[command(flatten)]
        which: PlanSelection,
        /// Maximum number of runs.
        #[arg(long, default_value_t = 500)]
        runs: u32,
        /// Output directory for the shrunk plan.
        #[arg(long, default_value = "target/sim")]
        out: PathBuf,
    },
    /// Print the plan of a seed.
    Plan {
        #[command(flatten)]
        which: PlanSelection,
    },
    /// Run every plan in a directory twice, and compare the hashes.
    Regressions {
        /// Directory of `.json` plan files.
        dir: PathBuf,
    },
    /// Enable each mutant in turn, and measure how soon it is detected.
    #[command(alias = "teeth")]
    Mutants {
        /// Comma-separated list of mutants to run.
        #[arg(long, value_delimiter = ',')]
        only: Vec<String>,
        /// First seed.
        #[arg(long, default_value_t = 1)]
        from: u64,
        /// Maximum number of seeds per mutant.
        #[arg(long, default_value_t = 300)]
        seeds_max: u64,
        /// Maximum search time per mutant, in seconds of real time.
        #[arg(long, default_value_t = 600)]
        wall_s_max: u64,
        /// Number of processes.
        #[arg(long, default_value_t = 2)]
        jobs: usize,
    },
    /// Run one seed, and print the outcome as JSON.
    #[command(hide = true)]
    Outcome {
        #[command(flatten)]
        which: PlanSelection,
    },
    /// Search for one mutant, and print the result as JSON.
    #[command(hide = true)]
    Hunt {
        #[arg(long)]
        case: String,
        #[arg(long)]
        from: u64,
        #[arg(long)]
        seeds_max: u64,
        #[arg(long)]
        wall_s_max: u64,
    },
}

/// Selects the plan to run.
#[derive(Debug, clap::Args)]
struct PlanSelection {
    /// Generate the plan from this seed.
    #[arg(long, required_unless_present = "plan")]
    seed: Option<u64>,
    /// Kind of plan to generate from the seed.
    #[arg(long, default_value = "all")]
    profile: ProfileName,
    /// Use these options instead of the seed's: shipped, failsafe, early or neither.
    #[arg(long, value_parser = parse_options, conflicts_with = "plan")]
    options: Option<OptionSet>,
    /// Replace Raft with a simplified consensus model.
    #[arg(long, conflicts_with = "plan")]
    fast: bool,
    /// Read the plan from this file.
    #[arg(long, conflicts_with = "seed")]
    plan: Option<PathBuf>,
    /// Enable this mutant, which disables one safety rule.
    #[arg(long)]
    without: Option<String>,
}

impl PlanSelection {
    fn plan(&self) -> Result<FaultPlan, String> {
        if let Some(name) = &self.without {
            let case =
                mutant_search::find_case(name).ok_or_else(|| format!("unknown mutant {name}"))?;
            quorate_domain::mutant::disable_rule(Some(case.mutant));
        }
        match (&self.plan, self.seed) {
            (Some(path), _) => load_plan(path),
            (None, Some(seed)) => {
                let options = self.options.unwrap_or_else(|| match self.without {
                    Some(_) => mutant_search::OPTIONS,
                    None => OptionSet::of_seed(seed),
                });
                Ok(schedule::generate_with(seed, self.profile.0, options).fast(self.fast))
            }
            (None, None) => Err("specify --seed or --plan".to_owned()),
        }
    }
}

fn main() -> ExitCode {
    match run(Arguments::parse().command) {
        Ok(true) => ExitCode::SUCCESS,
        Ok(false) => ExitCode::FAILURE,
        Err(reason) => {
            eprintln!("quorate-sim: {reason}");
            ExitCode::from(2)
        }
    }
}

fn run(command: SimCommand) -> Result<bool, String> {
    match command {
        SimCommand::Run {
            seeds,
            from,
            jobs,
            verify,
            profile,
            options,
            fast,
            violations_max,
            shrink_runs,
            out,
        } => {
            let profile = profile.0;
            let campaign =
                Campaign { from, seeds, jobs, profile, options, fast, verify, violations_max };
            run_campaign(&campaign, shrink_runs, &out)
        }
        SimCommand::Replay { which, trace } => {
            let plan = which.plan()?;
            if trace {
                run_plan(&plan, Verbosity::Printed);
            }
            print!("{}", run_and_report(&plan));
            Ok(run_catching_panics(&plan).found.is_none())
        }
        SimCommand::Shrink { which, runs, out } => {
            let plan = which.plan()?;
            match run_catching_panics(&plan).found {
                None => Err("this plan causes no violation".to_owned()),
                Some(found) => shrink_and_report(&plan, &found, runs, &out).map(|()| false),
            }
        }
        SimCommand::Plan { which } => {
            print!("{}", schedule::write(&which.plan()?));
            Ok(true)
        }
        SimCommand::Regressions { dir } => run_regressions(&dir),
        SimCommand::Mutants { only, from, seeds_max, wall_s_max, jobs } => {
            println!("{}", mutant_search::TABLE_HEADER);
            let bounds = mutant_search::SearchLimits { from, seeds_max, wall_s_max };
            mutant_search::search_all(&only, bounds, jobs, |case, result| {
                println!("{}", mutant_search::table_row(case, result));
            })
        }
        SimCommand::Outcome { which } => {
            let outcome = run_catching_panics(&which.plan()?);
            println!("{}", to_json(&outcome)?);
            Ok(true)
        }
        SimCommand::Hunt { case, from, seeds_max, wall_s_max } => {
            let case = mutant_search::find_case(&case).ok_or("unknown mutant")?;
            println!(
                "{}",
                to_json(&mutant_search::search(
                    case,
                    mutant_search::SearchLimits { from, seeds_max, wall_s_max }
                )?)?
            );
            Ok(true)
        }
    }
}

fn to_json<T: serde::Serialize>(value: &T) -> Result<String, String> {
    serde_json::to_string(value).map_err(|e| e.to_string())
}

fn print_violation(outcome: &RunOutcome, campaign: &Campaign) {
    if let Some(ViolationSummary { rule, at_us, what }) = &outcome.found {
        let (seed, seconds) = (outcome.seed, *at_us as f64 / 1e6);
        println!("seed {seed}: {rule} violated at {seconds:.3} s: {what}");
        let fast = if campaign.fast { " FAST=1" } else { "" };
        let options = campaign.options.map(|options| format!(" OPTIONS={}", options.name()));
        let (profile, options) = (campaign.profile.name(), options.unwrap_or_default());
        println!("  to reproduce: make sim SEED={seed} PROFILE={profile}{options}{fast}");
    }
}

#[allow(clippy::disallowed_methods)] // elapsed time is measured in real time
fn run_campaign(campaign: &Campaign, shrink_runs: u32, out: &Path) -> Result<bool, String> {
    let started = Instant::now();
    let (stats, failed) = campaign.run(|outcome| print_violation(outcome, campaign));
    println!("{}", stats.summary(started.elapsed().as_secs_f64()));
    let Some(first) = failed.first() else { return Ok(true) };
    let plan = campaign.plan(first.seed);
    save_and_print_path(&plan, out, &format!("seed-{}", plan.seed))?;
    if let Some(found) = first.found.as_ref().filter(|f| f.rule().is_some() && shrink_runs > 0) {
        shrink_and_report(&plan, found, shrink_runs, out)?;
    }
    Ok(false)
}

fn save_and_print_path(plan: &FaultPlan, out: &Path, name: &str) -> Result<(), String> {
    let path = save_plan(plan, out, name).map_err(|e| format!("{}: {e}", out.display()))?;
    println!("plan saved to {}", path.display());
    Ok(())
}

fn shrink_and_report(
    plan: &FaultPlan,
    found: &ViolationSummary,
    runs: u32,
    out: &Path,
) -> Result<(), String> {
    let shrunk = shrink_failing_plan(plan, found, runs);
    println!(
        "shrunk to {} faults and {} operations, from {} and {}, in {} runs{}",
        shrunk.plan.faults.len(),
        shrunk.plan.operations.len(),
        plan.faults.len(),
        plan.operations.len(),
        shrunk.runs,
        if shrunk.complete { "" } else { " (run limit reached)" }
    );
    save_and_print_path(&shrunk.plan, out, &format!("seed-{}-small", plan.seed))?;
    print!("{}", run_and_report(&shrunk.plan));
    Ok(())
}

fn run_regressions(dir: &Path) -> Result<bool, String> {
    let unreadable = |e: std::io::Error| format!("{}: {e}", dir.display());
    let mut paths = Vec::new();
    for entry in std::fs::read_dir(dir).map_err(unreadable)? {
        let path = entry.map_err(unreadable)?.path();
        paths.extend(path.extension().is_some_and(|e| e == "json").then_some(path));
    }
    paths.sort();
    let mut all_passed = true;
    for path in &paths {
        let plan = load_plan(path)?;
        let (first, second) = (run_catching_panics(&plan), run_catching_panics(&plan));
        let name = path.display();
        match &first.found {
            Some(found) => println!("{name}: {} violated: {}", found.rule, found.what),
            None if first != second => println!("{name}: two runs gave different results"),
            None => continue,
        }
        all_passed = false;
    }
    println!(
        "{} regression plans: {}",
        paths.len(),
        if all_passed { "all passed" } else { "FAILED" }
    );
    Ok(all_passed)
}
