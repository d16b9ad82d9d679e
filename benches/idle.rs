//! Benchmark of the memory and CPU use of idle nodes.
//!
//! Three nodes run on one machine, with all members streaming and no clients. Memory is read from
//! `/proc/PID/smaps_rollup`: RSS counts shared pages in full, and PSS divides them among the
//! processes that share them. CPU time is the user and system time of all threads, as a share of
//! one core.
//!
//! `cargo bench --bench idle -- --seconds 60`

// Benchmarks drive real processes, so they use the real clock.
#![allow(clippy::disallowed_methods)]

use std::fs;
use std::time::{Duration, Instant};

use clap::Parser;
use quorate_bench::stats::{Table, write_json};
use quorate_bench::{log_progress, machine, pause_for, runtime};
use quorate_harness::{Cluster, Node, Options, Proc};
use serde_json::{Value, json};

/// Measures the memory and CPU use of idle nodes.
#[derive(Debug, Parser)]
struct Arguments {
    /// Duration of the measurement, in seconds.
    #[arg(long, default_value_t = 60)]
    seconds: u64,
    /// Seconds to wait for startup activity to finish before measuring.
    #[arg(long, default_value_t = 20)]
    settle: u64,
    /// Passed by cargo.
    #[arg(long, hide = true)]
    bench: bool,
}

/// Resource use of one process at one moment.
#[derive(Debug, Clone, Copy, Default)]
struct ProcessSample {
    rss_kb: u64,
    pss_kb: u64,
    cpu: Duration,
    /// Number of voluntary context switches of all threads.
    wakeups: u64,
}

/// A value of `/proc/PID/smaps_rollup` in kB.
fn rollup(text: &str, key: &str) -> u64 {
    let line = text.lines().find_map(|l| l.strip_prefix(key));
    line.and_then(|l| l.split_ascii_whitespace().nth(1)?.parse().ok()).unwrap_or(0)
}

impl ProcessSample {
    fn from_process(process: Proc) -> ProcessSample {
        let dir = format!("/proc/{}", process.pid());
        let memory = fs::read_to_string(format!("{dir}/smaps_rollup")).unwrap_or_default();
        ProcessSample {
            rss_kb: rollup(&memory, "Rss"),
            pss_kb: rollup(&memory, "Pss"),
            cpu: machine::cpu_time(&dir),
            wakeups: wakeups(&dir),
        }
    }
}

/// Sums `voluntary_ctxt_switches` from proc_pid_status(5) over the current threads.
fn wakeups(dir: &str) -> u64 {
    let threads = fs::read_dir(format!("{dir}/task")).into_iter().flatten().flatten();
    let count = |thread: fs::DirEntry| -> Option<u64> {
        let text = fs::read_to_string(thread.path().join("status")).ok()?;
        let line = text.lines().find_map(|l| l.strip_prefix("voluntary_ctxt_switches:"))?;
        line.trim().parse().ok()
    };
    threads.filter_map(count).sum()
}

/// Returns a node's Quorate processes and its PostgreSQL processes.
fn processes(node: &Node) -> (Vec<(&'static str, Proc)>, Vec<Proc>) {
    let tree = node.tree();
    let ours = vec![("hanode", node.daemon()), ("guard", tree.guard), ("init", tree.init)];
    let postgres = tree.processes().into_iter().filter(|p| *p != tree.init).collect();
    (ours, postgres)
}

fn main() {
    let arguments = Arguments::parse();
    let options = Options { prepared: false, ..Options::default() };
    runtime().block_on(async {
        let cluster = Cluster::start("idle", &options).await;
        log_progress(&format!("three nodes are running; warming up for {} s", arguments.settle));
        pause_for(Duration::from_secs(arguments.settle)).await;
        measure(&cluster, &arguments).await;
    });
}

async fn measure(cluster: &Cluster, arguments: &Arguments) {
    let status = cluster.wait_healthy().await;
    let (leader, primary) = (status.raft_leader(), status.primary());
    log_progress(&format!("measuring for {} s", arguments.seconds));
    let list_processes = || -> Vec<_> { cluster.nodes.iter().map(processes).collect() };
    let before = list_processes();
    let cpu = |p: &Proc| ProcessSample::from_process(*p).cpu;
    let first: Vec<Vec<ProcessSample>> = before
        .iter()
        .map(|(ours, _)| ours.iter().map(|(_, p)| ProcessSample::from_process(*p)).collect())
        .collect();
    let first_postgres: Vec<Vec<Duration>> =
        before.iter().map(|(_, list)| list.iter().map(cpu).collect()).collect();
    let started = Instant::now();
    pause_for(Duration::from_secs(arguments.seconds)).await;
    let seconds = started.elapsed().as_secs_f64();
    let percent = |d: Duration| 100.0 * d.as_secs_f64() / seconds;

    let columns = ["", "RSS MB", "PSS MB", "% of a core", "wakeups/s"];
    let mut table = Table::new("Idle, every process", &columns);
    let (mut records, mut nodes) = (Vec::new(), Vec::new());
    for (i, node) in cluster.nodes.iter().enumerate() {
        let mut sum = ProcessSample::default();
        for (j, (name, process)) in before[i].0.iter().enumerate() {
            let now = ProcessSample::from_process(*process);
            let used = now.cpu.saturating_sub(first[i][j].cpu);
            let woken = now.wakeups.saturating_sub(first[i][j].wakeups) as f64 / seconds;
            table.row(vec![
                format!("{} {name}", node.name),
                mb(now.rss_kb),
                mb(now.pss_kb),
                format!("{:.2}", percent(used)),
                format!("{woken:.0}"),
            ]);
            records.push(json!({
                "node": node.name, "process": name, "rss_kb": now.rss_kb, "pss_kb": now.pss_kb,
                "cpu_percent": percent(used), "wakeups_per_second": woken,
            }));
            sum.rss_kb += now.rss_kb;
            sum.pss_kb += now.pss_kb;
            sum.cpu += used;
        }
        // This is mostly the cost of the agent's queries, since an idle PostgreSQL uses almost no
        // CPU.
        let postgres = before[i].1.iter().zip(&first_postgres[i]);
        let postgres: Duration = postgres
            .map(|(p, first)| ProcessSample::from_process(*p).cpu.saturating_sub(*first))
            .sum();
        table.row(vec![
            format!("{} PostgreSQL", node.name),
            "-".to_owned(),
            "-".to_owned(),
            format!("{:.2}", percent(postgres)),
            "-".to_owned(),
        ]);
        nodes.push((node, sum, percent(sum.cpu), percent(postgres)));
    }
    table.print();

    let columns = ["", "RSS MB", "PSS MB", "% of a core"];
    let mut table = Table::new("Idle, every node without PostgreSQL", &columns);
    let mut summary: Vec<Value> = Vec::new();
    for (node, sum, cpu, postgres) in nodes {
        let is_leader = leader.as_ref() == Some(&node.name);
        let role = match (is_leader, primary.as_ref() == Some(&node.member)) {
            (true, true) => "Raft leader, primary",
            (true, false) => "Raft leader, standby",
            (false, true) => "Raft follower, primary",
            (false, false) => "Raft follower, standby",
        };
        table.row(vec![
            format!("{} ({role})", node.name),
            mb(sum.rss_kb),
            mb(sum.pss_kb),
            format!("{cpu:.2}"),
        ]);
        summary.push(json!({
            "node": node.name, "role": role, "rss_kb": sum.rss_kb, "pss_kb": sum.pss_kb,
            "cpu_percent": cpu, "postgres_cpu_percent": postgres,
        }));
    }
    table.print();
    let after = cluster.wait_healthy().await;
    if after.raft_leader() != leader || after.epoch() != status.epoch() {
        println!(
            "\nThe Raft leader or the primary changed during the run; the initial roles are shown."
        );
    }
    let settings = [
        ("nodes", "3, each with controller and member, on one machine".to_owned()),
        ("measured for", format!("{seconds:.0} s, after {} s of warm-up", arguments.settle)),
    ];
    let machine = machine::describe(&settings);
    write_json("idle", &json!({ "processes": records, "nodes": summary, "machine": machine }));
}

fn mb(kb: u64) -> String {
    format!("{:.1}", kb as f64 * 1024.0 / 1e6)
}
