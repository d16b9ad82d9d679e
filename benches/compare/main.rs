//! Compares Quorate with Patroni, pg_auto_failover and repmgr, using the same hosts, client and
//! faults.
//!
//! Each round creates new hosts for each system in turn and injects the faults one after another.
//! Every outcome is appended to a file immediately, one per line, so a long comparison can be split
//! into several runs.
//!
//! `cargo bench --bench compare -- quorate patroni --fault host --rounds 1 --add`

// Benchmarks drive real processes, so they use the real clock.
#![allow(clippy::disallowed_methods)]

mod auto_failover;
mod control_plane;
mod local_writers;
mod quorate;
mod repmgr;
mod round;
mod sessions;

use std::fs::{self, File};
use std::io::Write as _;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex};

use clap::builder::PossibleValuesParser;
use clap::{Parser, ValueEnum};
use quorate_bench::hosts::VirtualHosts;
use quorate_bench::outcome::FaultOutcome;
use quorate_bench::patroni::Patroni;
use quorate_bench::stats::{output_dir, write_json};
use quorate_bench::system::SERVERS;
use quorate_bench::{isolated, log_progress, machine};
use quorate_harness::{PrivateNetwork, hanode_bin};
use quorate_types::lock::MutexExt;

use auto_failover::AutoFailover;
use quorate::Quorate;
use repmgr::Repmgr;
use round::{Fault, RoundEvent, run_round};

/// Compares Quorate with other high-availability systems.
#[derive(Debug, Clone, Parser)]
struct Arguments {
    /// Systems to measure. If none is given, they are only listed.
    #[arg(value_parser = PossibleValuesParser::new(names()))]
    subjects: Vec<String>,
    /// Faults to inject. Default: all.
    #[arg(long, value_enum, value_delimiter = ',')]
    fault: Vec<Fault>,
    /// Number of rounds. With 0, existing results are only summarized.
    #[arg(long, default_value_t = 5)]
    rounds: u64,
    /// Append to the existing results.
    #[arg(long)]
    add: bool,
    /// Passed by cargo.
    #[arg(long, hide = true)]
    bench: bool,
}

/// High-availability system under test.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum SystemKind {
    Quorate,
    Patroni,
    AutoFailover,
    Repmgr,
}

/// A system with its settings.
#[derive(Debug, Clone, Copy)]
struct Subject {
    name: &'static str,
    title: &'static str,
    kind: SystemKind,
    /// Whether it is tuned to be as fast as its manual allows.
    fast: bool,
}

const fn subject(name: &'static str, title: &'static str, kind: SystemKind, fast: bool) -> Subject {
    Subject { name, title, kind, fast }
}

const SUBJECTS: [Subject; 8] = [
    subject("quorate", "Quorate", SystemKind::Quorate, false),
    subject("quorate-early", "Quorate, early failover", SystemKind::Quorate, true),
    subject("patroni", "Patroni", SystemKind::Patroni, false),
    subject("patroni-fast", "Patroni, fastest", SystemKind::Patroni, true),
    subject("pg_auto_failover", "pg_auto_failover", SystemKind::AutoFailover, false),
    subject("pg_auto_failover-fast", "pg_auto_failover, fast", SystemKind::AutoFailover, true),
    subject("repmgr", "repmgr", SystemKind::Repmgr, false),
    subject("repmgr-fast", "repmgr, fast", SystemKind::Repmgr, true),
];

/// Extra subject that compares only the consensus layers.
const CONTROL: (&str, &str) = ("control", "Quorate's control plane beside etcd");

/// Extra subject that compares what pooled clients see of a lost host.
const SESSIONS: (&str, &str) = ("sessions", "Quorate's pool beside Patroni, HAProxy and PgBouncer");

/// Name that selects all subjects.
const ALL: &str = "all";

fn names() -> Vec<&'static str> {
    [ALL]
        .into_iter()
        .chain(SUBJECTS.iter().map(|s| s.name))
        .chain([CONTROL.0, SESSIONS.0])
        .collect()
}

impl SystemKind {
    /// Returns the number of hosts that the system needs.
    fn host_count(self) -> usize {
        // One more for the monitor.
        SERVERS + usize::from(self == SystemKind::AutoFailover)
    }

    /// Whether a consensus leader runs on one of the hosts with PostgreSQL.
    fn has_consensus_leader(self) -> bool {
        matches!(self, SystemKind::Quorate | SystemKind::Patroni)
    }

    /// Returns the version strings of the system's programs.
    fn versions(self, programs: &Path) -> String {
        let bin = programs.join("usr/bin");
        let programs = match self {
            SystemKind::Quorate => vec![hanode_bin().into()],
            SystemKind::Patroni => vec![programs.join("patroni/bin/patroni"), bin.join("etcd")],
            SystemKind::AutoFailover => vec![bin.join("pg_autoctl")],
            // Debian's wrapper in `usr/bin` finds only installed programs.
            SystemKind::Repmgr => {
                let below = machine::postgres_bin();
                vec![programs.join(below.strip_prefix("/").unwrap_or(&below)).join("repmgr")]
            }
        };
        let version = |p: &PathBuf| machine::first_line(&p.to_string_lossy(), &["--version"]);
        programs.iter().map(version).collect::<Vec<_>>().join(", ")
    }
}

fn main() {
    let arguments = Arguments::parse();
    if arguments.subjects.is_empty() {
        println!("`make compare` measures all of these; pass names to measure only those:");
        let all = SUBJECTS.iter().map(|s| (s.name, s.title)).chain([CONTROL, SESSIONS]);
        all.for_each(|(name, title)| println!("  {name:<24}{title}"));
        return;
    }
    let is_selected = |name: &str| arguments.subjects.iter().any(|s| s == ALL || s == name);
    let subjects: Vec<Subject> = SUBJECTS.into_iter().filter(|s| is_selected(s.name)).collect();
    let is_fault_selected = |f: &&Fault| arguments.fault.is_empty() || arguments.fault.contains(f);
    let faults: Vec<Fault> =
        Fault::value_variants().iter().filter(is_fault_selected).copied().collect();
    if !nix::unistd::geteuid().is_root() {
        eprintln!("this benchmark must run as root, because it creates network namespaces");
        std::process::exit(2);
    }
    let dir = output_dir().expect("create the results directory");
    fs::create_dir_all(&dir).expect("create the results directory");
    let file = dir.join("compare.jsonl");
    if !arguments.add {
        let _ = fs::remove_file(&file);
    }
    let programs = quorate_bench::peer_programs();
    for n in 1..=arguments.rounds {
        for subject in &subjects {
            log_progress(&format!("{}, round {n} of {}", subject.title, arguments.rounds));
            measure(*subject, &faults, n, &programs, &file);
        }
    }
    if is_selected(CONTROL.0) && arguments.rounds > 0 {
        compare_with_etcd(programs.join("usr/bin/etcd"));
    }
    if is_selected(SESSIONS.0) && arguments.rounds > 0 {
        sessions::compare(&programs, arguments.rounds);
    }
    print_results(&dir, &file);
}

/// Compares the control plane with etcd on a private loopback interface.
fn compare_with_etcd(etcd: PathBuf) {
    PrivateNetwork::run(1, |_| async move {
        // Both measurements create their own runtimes.
        let measured = tokio::task::spawn_blocking(move || control_plane::measure(&etcd));
        write_json("control", &measured.await.expect("the task did not panic"));
    });
}

/// Injects `faults` into a new installation. If it does not survive one, the remaining faults go to
/// another new installation.
fn measure(subject: Subject, faults: &[Fault], seed: u64, programs: &Path, file: &Path) {
    let versions = subject.kind.versions(programs);
    let write = {
        let file = file.to_owned();
        move |outcome: FaultOutcome| {
            let outcome = FaultOutcome {
                subject: subject.name.to_owned(),
                versions: versions.clone(),
                ..outcome
            };
            let line = serde_json::to_string(&outcome).expect("JSON") + "\n";
            let mut file = File::options()
                .create(true)
                .append(true)
                .open(&file)
                .expect("open the results file");
            file.write_all(line.as_bytes()).expect("write the results");
        }
    };
    let mut remaining = faults.to_vec();
    remaining.retain(|fault| *fault != Fault::HostLeader || subject.kind.has_consensus_leader());
    while !remaining.is_empty() {
        let current_fault = Arc::new(Mutex::new(None));
        let (programs, todo) = (programs.to_owned(), remaining.clone());
        let (current, write_now) = (current_fault.clone(), write.clone());
        let result = isolated(move || {
            let on_event = move |event| {
                let mut current = current.lock_unpoisoned();
                *current = match event {
                    RoundEvent::FaultStarted(fault) => Some(fault),
                    RoundEvent::FaultFinished(outcome) => {
                        write_now(outcome);
                        None
                    }
                };
            };
            PrivateNetwork::run(subject.kind.host_count(), move |network| async move {
                let hosts = VirtualHosts::start(network, programs);
                let fast = subject.fast;
                match subject.kind {
                    SystemKind::Quorate => {
                        run_round(&Quorate::set_up(hosts, fast).await, &todo, seed, on_event).await;
                    }
                    SystemKind::Patroni => {
                        run_round(&Patroni::set_up(hosts, fast).await, &todo, seed, on_event).await;
                    }
                    SystemKind::AutoFailover => {
                        run_round(&AutoFailover::set_up(hosts, fast).await, &todo, seed, on_event)
                            .await;
                    }
                    SystemKind::Repmgr => {
                        run_round(&Repmgr::set_up(hosts, fast).await, &todo, seed, on_event).await;
                    }
                }
            });
        });
        let Err(reason) = result else { return };
        let reason = reason.lines().next().unwrap_or_default().to_owned();
        let Some(fault) = current_fault.lock_unpoisoned().take() else {
            log_progress(&format!("  skipping the rest of this round: {reason}"));
            return;
        };
        log_progress(&format!("  {}: {reason}", fault.title()));
        write(FaultOutcome {
            fault: fault.name().to_owned(),
            failed: Some(reason),
            ..FaultOutcome::default()
        });
        remaining = remaining.split_off(
            remaining.iter().position(|f| *f == fault).map_or(remaining.len(), |at| at + 1),
        );
    }
}

/// Summarizes all recorded outcomes as a table and a chart.
fn print_results(dir: &Path, file: &Path) {
    let text = fs::read_to_string(file).unwrap_or_default();
    let outcomes: Vec<FaultOutcome> =
        text.lines().filter_map(|l| serde_json::from_str(l).ok()).collect();
    let subjects = SUBJECTS.map(|s| (s.name, s.title));
    let faults: Vec<_> = Fault::value_variants().iter().map(|f| (f.name(), f.title())).collect();
    let table = quorate_bench::outcome::table(&outcomes, &subjects, &faults);
    println!("\n{table}");
    let mut versions: Vec<&str> = outcomes.iter().map(|o| o.versions.as_str()).collect();
    versions.sort_unstable();
    versions.dedup();
    machine::describe(&[("versions", versions.join("; "))]);
    let chart = quorate_bench::plot::svg(&outcomes, &subjects, &faults);
    for (name, content) in [("compare.md", table), ("compare.svg", chart)] {
        fs::write(dir.join(name), content).expect("write the results");
        println!("{}", dir.join(name).display());
    }
}
