//! Benchmark of commit throughput and latency, compared with the same PostgreSQL set up manually.
//!
//! Each side is a primary and two standbys on this machine. One of the two standbys must
//! acknowledge a commit, and `pgbench` connects directly to the primary. To keep the comparison
//! fair:
//!
//! - The baseline copies every explicitly set parameter of the managed primary, its encoding,
//!   locale and data checksums, and has a slot for each standby. All settings of both sides are
//!   compared, and differences are printed.
//! - Each run starts from the same state: history table empty, tables vacuumed, a checkpoint on the
//!   primary and then on the standbys, everything synced. Full-page images, which make up most of
//!   the WAL of a short run, are therefore the same.
//! - The sides are measured alternately, so that drift on the machine affects both.
//!
//! Three nodes and `pgbench` share the CPUs. With eight clients the benchmark is CPU-bound, so it
//! pays for three daemons, whereas each node of a real cluster pays for one. The side that is not
//! being measured can be in two states:
//!
//! - `stopped`: each side is started for its run, warmed up and stopped again. The baseline has the
//!   whole machine, and the product pays for everything that it runs. This is the ratio that
//!   matters.
//! - `idle`: it runs without load. The daemons run during both measurements, so only the product's
//!   effect on its PostgreSQL remains: the agent's queries, its heartbeat writes and the namespace.
//!   This favors the product when the benchmark is CPU-bound.
//!
//! Freezing the other side is not an option: the managed side would lose its lease, and freezing
//! only the baseline would bias the result.
//!
//! `cargo bench --bench commits -- --seconds 10 --runs 7`

// Benchmarks drive real processes, so they use the real clock.
#![allow(clippy::disallowed_methods)]

use std::time::{Duration, Instant};

use clap::{Parser, ValueEnum};
use quorate_bench::cluster_pair::{ClusterPair, Side};
use quorate_bench::pgbench::{self, PgbenchResult};
use quorate_bench::stats::{Series, Table, write_json};
use quorate_bench::{log_progress, machine, pause_for, runtime};
use quorate_harness::{Conn, Proc};
use serde_json::{Value, json};

/// Limit on the runs of one turn that are discarded because the primary changed.
const MAX_DISCARDED_RUNS: usize = 3;

/// Measures quorum commits, in a managed cluster and in one set up manually.
#[derive(Debug, Clone, Parser)]
struct Arguments {
    /// Length of a run, in seconds.
    #[arg(long, default_value_t = 10)]
    seconds: u64,
    /// Number of runs per side. The sides alternate.
    #[arg(long, default_value_t = 7)]
    runs: usize,
    /// Warm-up load before the first run after a start, in seconds.
    #[arg(long, default_value_t = 3)]
    warmup: u64,
    /// Scale factor of pgbench, in units of 100,000 accounts.
    #[arg(long, default_value_t = 10)]
    scale: u32,
    /// Numbers of pgbench clients, separated by commas.
    #[arg(long, value_delimiter = ',', default_values_t = [8, 1])]
    clients: Vec<u32>,
    /// Built-in script of pgbench.
    #[arg(long, default_value = "tpcb-like")]
    script: String,
    /// States of the side that is not being measured, separated by commas.
    #[arg(long, value_enum, value_delimiter = ',', default_values_t = [OtherSideState::Stopped, OtherSideState::Idle])]
    other: Vec<OtherSideState>,
    /// Passed by cargo.
    #[arg(long, hide = true)]
    bench: bool,
}

/// State of the side that is not being measured.
#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
enum OtherSideState {
    /// Not running.
    Stopped,
    /// Running without load.
    Idle,
}

/// Results of one side in one case.
#[derive(Debug, Clone, Default)]
struct SideResults {
    tps: Series,
    mean_ms: Series,
    p99_ms: Series,
    wal_per_commit: Series,
    syncs_per_commit: Series,
    /// Preallocated WAL segments at the start of a run. The server must create any further ones.
    ready_segments: Series,
    /// CPU time of the daemons, guards and init processes, in percent of one core.
    manager_percent: Series,
}

impl SideResults {
    fn json(&self) -> Value {
        json!({
            "tps": self.tps.json(), "mean_ms": self.mean_ms.json(), "p99_ms": self.p99_ms.json(),
            "wal_bytes_per_commit": self.wal_per_commit.json(),
            "wal_syncs_per_commit": self.syncs_per_commit.json(),
            "ready_segments": self.ready_segments.json(),
            "manager_cpu_percent": self.manager_percent.json(),
        })
    }
}

/// Results for one client count and one state of the other side.
#[derive(Debug, Clone)]
struct Case {
    other: OtherSideState,
    clients: u32,
    product: SideResults,
    baseline: SideResults,
}

fn main() {
    let arguments = Arguments::parse();
    let (cases, discarded) = runtime().block_on(measure(&arguments));
    print_results(&cases, discarded, &arguments);
}

async fn measure(arguments: &Arguments) -> (Vec<Case>, usize) {
    log_progress(&format!("both sides initialized, scale {}", arguments.scale));
    let mut pair = ClusterPair::start("commits", arguments.scale).await;
    pair.print_differences();
    let (mut cases, mut discarded) = (Vec::new(), 0);
    for other in arguments.other.clone() {
        let fresh = |clients: &u32| Case {
            other,
            clients: *clients,
            product: SideResults::default(),
            baseline: SideResults::default(),
        };
        let mut mode_cases: Vec<Case> = arguments.clients.iter().map(fresh).collect();
        if other == OtherSideState::Stopped {
            pair.halt(Side::Hand).await;
            pair.halt(Side::Product).await;
        }
        for run in 1..=arguments.runs {
            for side in [Side::Product, Side::Hand] {
                discarded += run_turn(&mut pair, side, run, arguments, &mut mode_cases).await;
            }
        }
        if other == OtherSideState::Stopped {
            pair.resume(Side::Hand).await;
            pair.resume(Side::Product).await;
        }
        cases.append(&mut mode_cases);
    }
    (cases, discarded)
}

/// Runs every case once on one side. Returns the number of runs discarded because the primary
/// changed.
async fn run_turn(
    pair: &mut ClusterPair,
    side: Side,
    run: usize,
    arguments: &Arguments,
    cases: &mut [Case],
) -> usize {
    let Some(other) = cases.first().map(|c| c.other) else { return 0 };
    if other == OtherSideState::Stopped {
        pair.resume(side).await;
    }
    if other == OtherSideState::Stopped || run == 1 {
        let (endpoint, clients) = (pair.endpoint(side).await, arguments.clients.iter().max());
        let clients = clients.copied().unwrap_or(1);
        pgbench::measure(&endpoint, &arguments.script, clients, arguments.warmup.max(1)).await;
    }
    let mut discarded = 0;
    for case in cases.iter_mut() {
        let result = loop {
            match run_once(pair, side, case.clients, arguments).await {
                Some(result) => break result,
                None => discarded += 1,
            }
            assert!(
                discarded < MAX_DISCARDED_RUNS,
                "too many runs were discarded because of failovers"
            );
        };
        log_progress(&format!(
            "  {run}: {other:?} {side:?} -c {}: {:.0} tps, mean {:.2} ms, p99 {:.2} ms, \
             {:.0} B of log and {:.2} syncs a commit, {:.0} segments ready, \
             manager {:.1} % of a core",
            case.clients,
            result.measured.tps,
            result.measured.mean_ms,
            result.measured.p99_ms,
            result.wal,
            result.syncs,
            result.ready,
            result.manager,
        ));
        let results = match side {
            Side::Product => &mut case.product,
            Side::Hand => &mut case.baseline,
        };
        results.tps.0.push(result.measured.tps);
        results.mean_ms.0.push(result.measured.mean_ms);
        results.p99_ms.0.push(result.measured.p99_ms);
        results.wal_per_commit.0.push(result.wal);
        results.syncs_per_commit.0.push(result.syncs);
        results.ready_segments.0.push(result.ready);
        results.manager_percent.0.push(result.manager);
    }
    if other == OtherSideState::Stopped {
        pair.halt(side).await;
    }
    discarded
}

struct RunResult {
    measured: PgbenchResult,
    wal: f64,
    syncs: f64,
    ready: f64,
    manager: f64,
}

/// Measures one run. Returns `None` if the primary changed during it.
async fn run_once(
    pair: &ClusterPair,
    side: Side,
    clients: u32,
    arguments: &Arguments,
) -> Option<RunResult> {
    pair.reset_for_run(side).await;
    let before_epoch = epoch(pair, side).await;
    let (endpoint, conn) = (pair.endpoint(side).await, pair.primary(side).await);
    // Let the status reports and health checks that follow the preparation finish.
    pause_for(Duration::from_secs(1)).await;
    let managers = manager_processes(pair, side);
    let (wal_before, cpu, started) = (WalStats::query(&conn).await, cpu(&managers), Instant::now());
    let measured = pgbench::measure(&endpoint, &arguments.script, clients, arguments.seconds).await;
    let (used, seconds) = (cpu_since(&managers, &cpu), started.elapsed().as_secs_f64());
    if epoch(pair, side).await != before_epoch {
        println!("the primary changed during the run; repeating it");
        return None;
    }
    let wal_after = WalStats::query(&conn).await;
    let per_commit = |a: f64, b: f64| (b - a) / measured.count as f64;
    Some(RunResult {
        wal: per_commit(wal_before.bytes, wal_after.bytes),
        syncs: per_commit(wal_before.syncs, wal_after.syncs),
        ready: wal_before.ready,
        manager: 100.0 * used / seconds,
        measured,
    })
}

async fn epoch(pair: &ClusterPair, side: Side) -> u64 {
    match side {
        Side::Product => pair.cluster.wait_healthy().await.epoch(),
        Side::Hand => 0,
    }
}

/// Cumulative WAL statistics of the primary, from `pg_stat_wal`.
struct WalStats {
    bytes: f64,
    syncs: f64,
    /// Preallocated segments after the current one, on the same timeline.
    ready: f64,
}

impl WalStats {
    async fn query(conn: &Conn) -> WalStats {
        let sql = "SELECT w.wal_bytes, w.wal_sync, (SELECT count(*) FROM pg_ls_waldir() \
                   WHERE name > c.name AND left(name, 8) = left(c.name, 8)) \
                   FROM pg_stat_wal w, pg_walfile_name(pg_current_wal_lsn()) c(name)";
        let rows = conn.rows(sql).await;
        let row = rows.expect("query the WAL statistics").swap_remove(0);
        let number = |i: usize| row[i].parse().expect("parse the number");
        WalStats { bytes: number(0), syncs: number(1), ready: number(2) }
    }
}

/// Returns the daemon, guard and init processes of all nodes.
fn manager_processes(pair: &ClusterPair, side: Side) -> Vec<Proc> {
    if side == Side::Hand {
        return Vec::new();
    }
    let of_node = |n: &quorate_harness::Node| {
        let tree = n.tree();
        [n.daemon(), tree.guard, tree.init]
    };
    pair.cluster.nodes.iter().flat_map(of_node).collect()
}

fn cpu(processes: &[Proc]) -> Vec<Duration> {
    processes.iter().map(|p| machine::cpu_time(&format!("/proc/{}", p.pid()))).collect()
}

fn cpu_since(processes: &[Proc], before: &[Duration]) -> f64 {
    let used = cpu(processes).into_iter().zip(before).map(|(now, b)| now.saturating_sub(*b));
    used.sum::<Duration>().as_secs_f64()
}

/// Returns the ratios of adjacent runs, in which slow drift cancels out.
fn paired_ratios(product: &Series, baseline: &Series) -> Series {
    Series(product.0.iter().zip(&baseline.0).map(|(a, b)| a / b).collect())
}

/// Prints the spread of the throughput ratio over the pairs of adjacent runs.
fn print_ratio_spread(cases: &[Case]) {
    let columns = ["", "pairs", "median", "min", "quartiles", "max"];
    let mut table = Table::new("Commits per second, product / baseline", &columns);
    for case in cases {
        let ratios = paired_ratios(&case.product.tps, &case.baseline.tps);
        table.row(vec![
            format!("-c {}, other {:?}", case.clients, case.other),
            ratios.count().to_string(),
            format!("{:.3}", ratios.median()),
            format!("{:.3}", ratios.min()),
            format!("{:.3}..{:.3}", ratios.quantile(0.25), ratios.quantile(0.75)),
            format!("{:.3}", ratios.max()),
        ]);
    }
    table.print();
}

fn print_results(cases: &[Case], discarded: usize, arguments: &Arguments) {
    let mut records = Vec::new();
    for other in &arguments.other {
        let title = match other {
            OtherSideState::Stopped => "Commits in quorum mode; the other side does not run",
            OtherSideState::Idle => "Commits in quorum mode; the other side runs without load",
        };
        let columns =
            ["", "side", "runs", "median", "min", "quartiles", "max", "ratio", "paired ratio"];
        let mut table = Table::new(title, &columns);
        for case in cases.iter().filter(|c| c.other == *other) {
            let (product, baseline) = (&case.product, &case.baseline);
            let throughput_ratio = product.tps.median() / baseline.tps.median();
            let what = format!("-c {}", case.clients);
            for (name, digits, a, b) in [
                ("commits/s", 0, &product.tps, &baseline.tps),
                ("mean, ms", 2, &product.mean_ms, &baseline.mean_ms),
                ("p99, ms", 2, &product.p99_ms, &baseline.p99_ms),
            ] {
                let ratio = format!("{:.3}", a.median() / b.median());
                let ratios = [ratio, format!("{:.3}", paired_ratios(a, b).median())];
                table.row(row(&format!("{what} {name}"), "product", digits, a, ratios));
                table.row(row("", "baseline", digits, b, [(); 2].map(|()| String::new())));
            }
            records.push(json!({
                "other": format!("{other:?}").to_lowercase(), "clients": case.clients,
                "product": product.json(), "by_hand": baseline.json(), "share": throughput_ratio,
                "share_in_pairs": paired_ratios(&product.tps, &baseline.tps).median(),
                "paired_ratios": paired_ratios(&product.tps, &baseline.tps).json(),
            }));
        }
        table.print();
    }
    print_ratio_spread(cases);
    print_details(cases);
    if discarded > 0 {
        println!("\nRuns repeated because the primary changed: {discarded}");
    }
    let settings = [
        ("sides", "a primary and two standbys each, all on this machine".to_owned()),
        ("synchronous", "ANY 1 of 2 standbys".to_owned()),
        ("load", format!("pgbench -b {}, scale {}", arguments.script, arguments.scale)),
        ("a run", format!("{} s, right after a checkpoint", arguments.seconds)),
    ];
    let machine = machine::describe(&settings);
    let json = json!({ "cases": records, "spoiled": discarded, "machine": machine });
    write_json("commits", &json);
}

fn row(
    what: &str,
    side: &str,
    digits: usize,
    series: &Series,
    [ratio, in_pairs]: [String; 2],
) -> Vec<String> {
    let number = |n: f64| format!("{n:.digits$}");
    let quartiles = [0.25, 0.75].map(|q| number(series.quantile(q))).join("..");
    vec![
        what.to_owned(),
        side.to_owned(),
        series.count().to_string(),
        number(series.median()),
        number(series.min()),
        quartiles,
        number(series.max()),
        ratio,
        in_pairs,
    ]
}

/// Prints secondary metrics that help explain a ratio.
fn print_details(cases: &[Case]) {
    let columns =
        ["", "WAL bytes/commit", "syncs/commit", "segments ready", "daemons, % of a core"];
    let mut table = Table::new("Secondary metrics, medians on the primary", &columns);
    for case in cases {
        for (side, results) in [("product", &case.product), ("baseline", &case.baseline)] {
            table.row(vec![
                format!("-c {}, other {:?}, {side}", case.clients, case.other),
                format!("{:.0}", results.wal_per_commit.median()),
                format!("{:.3}", results.syncs_per_commit.median()),
                format!("{:.0}", results.ready_segments.median()),
                format!("{:.1}", results.manager_percent.median()),
            ]);
        }
    }
    table.print();
}
