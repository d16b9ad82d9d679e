//! Benchmark of the memory, CPU use and wake-ups of idle nodes, beside Patroni with etcd.
//!
//! Three nodes with the settings of `hactl init` run on one machine, with all members streaming and
//! no clients. If `scripts/get-ha-systems.sh` has installed Patroni and etcd, three hosts with these
//! are measured during the same period.
//!
//! Memory is read from `/proc/PID/smaps_rollup`: RSS counts shared pages in full, and PSS divides
//! them among the processes that share them. CPU time is the user and system time of all threads,
//! as a share of one core. A wake-up is a voluntary context switch of any thread.
//!
//! `cargo bench --bench idle -- --seconds 60`

// Benchmarks drive real processes, so they use the real clock.
#![allow(clippy::disallowed_methods)]

mod reference;
mod usage;

use std::collections::BTreeMap;
use std::time::Duration;

use clap::Parser;
use quorate_bench::hosts::VirtualHosts;
use quorate_bench::stats::{Table, write_json};
use quorate_bench::{log_progress, machine, pause_for, runtime};
use quorate_harness::{Cluster, Node, Options, Proc, Status};
use serde_json::{Value, json};

use reference::{HostProcesses, ReferenceCluster};
use usage::Usage;

/// Measures the memory, CPU use and wake-ups of idle nodes.
#[derive(Debug, Parser)]
struct Arguments {
    /// Duration of the measurement, in seconds.
    #[arg(long, default_value_t = 60)]
    seconds: u64,
    /// Seconds to wait for startup activity to finish before measuring.
    #[arg(long, default_value_t = 20)]
    settle: u64,
    /// Do not measure Patroni with etcd.
    #[arg(long)]
    no_patroni: bool,
    /// Passed by cargo.
    #[arg(long, hide = true)]
    bench: bool,
}

/// A node of either system, with the processes to measure.
struct MeasuredNode {
    name: String,
    role: &'static str,
    managers: HostProcesses,
    /// Processes of PostgreSQL. Their usage is mostly that of the agent's queries.
    postgres: Vec<Proc>,
}

/// Role shown for the hosts of the reference cluster.
const REFERENCE_ROLE: &str = "Patroni with etcd";

impl MeasuredNode {
    fn of_quorate(node: &Node, status: &Status) -> MeasuredNode {
        let is_leader = status.raft_leader().as_ref() == Some(&node.name);
        let role = match (is_leader, status.primary().as_ref() == Some(&node.member)) {
            (true, true) => "Raft leader, primary",
            (true, false) => "Raft leader, standby",
            (false, true) => "Raft follower, primary",
            (false, false) => "Raft follower, standby",
        };
        let tree = node.tree();
        let managers = vec![("hanode", node.daemon()), ("guard", tree.guard), ("init", tree.init)];
        let postgres = tree.processes().into_iter().filter(|p| *p != tree.init).collect();
        MeasuredNode { name: node.name.clone(), role, managers, postgres }
    }

    fn of_reference((i, processes): (usize, &HostProcesses)) -> MeasuredNode {
        let (name, managers) = (VirtualHosts::name(i), processes.clone());
        MeasuredNode { name, role: REFERENCE_ROLE, managers, postgres: Vec::new() }
    }

    fn manager_processes(&self) -> impl Iterator<Item = Proc> {
        self.managers.iter().map(|(_, process)| *process)
    }
}

fn main() {
    let arguments = Arguments::parse();
    let options = Options { prepared: false, ..Options::shipped_timing() };
    runtime().block_on(async {
        let reference = match arguments.no_patroni {
            true => Err("--no-patroni was given"),
            false => {
                log_progress("starting Patroni with etcd");
                ReferenceCluster::start().await
            }
        };
        if let Err(reason) = &reference {
            println!("Patroni with etcd is not measured: {reason}");
        }
        let cluster = Cluster::start("idle", &options).await;
        log_progress(&format!("three nodes are running; warming up for {} s", arguments.settle));
        pause_for(Duration::from_secs(arguments.settle)).await;
        measure(&cluster, reference.as_ref().ok(), &arguments).await;
        if let Ok(reference) = reference {
            reference.stop();
        }
    });
}

async fn measure(cluster: &Cluster, reference: Option<&ReferenceCluster>, arguments: &Arguments) {
    let status = cluster.wait_healthy().await;
    log_progress(&format!("measuring for {} s", arguments.seconds));
    let ours = cluster.nodes.iter().map(|node| MeasuredNode::of_quorate(node, &status));
    let theirs = reference.into_iter().flat_map(|reference| &reference.hosts).enumerate();
    let nodes: Vec<MeasuredNode> = ours.chain(theirs.map(MeasuredNode::of_reference)).collect();
    let mut processes: Vec<Proc> = nodes.iter().flat_map(MeasuredNode::manager_processes).collect();
    processes.extend(nodes.iter().flat_map(|node| &node.postgres));
    let measured = usage::measure(&processes, Duration::from_secs(arguments.seconds)).await;

    let records = print_processes(&nodes, &measured);
    let summary = print_nodes(&nodes, &measured);
    let ratios = reference.map(|_| print_ratios(&nodes, &measured));
    let after = cluster.wait_healthy().await;
    if after.raft_leader() != status.raft_leader() || after.epoch() != status.epoch() {
        println!(
            "\nThe Raft leader or the primary changed during the run; the initial roles are shown."
        );
    }
    let settings = [
        ("nodes", "3, each with controller and member, on one machine".to_owned()),
        ("cluster", "as hactl init creates it".to_owned()),
        (
            "measured for",
            format!("{} s, after {} s of warm-up", arguments.seconds, arguments.settle),
        ),
    ];
    let machine = machine::describe(&settings);
    let json =
        json!({ "processes": records, "nodes": summary, "ratios": ratios, "machine": machine });
    write_json("idle", &json);
}

const COLUMNS: [&str; 5] = ["", "RSS MB", "PSS MB", "% of a core", "wake-ups/s"];

fn total(processes: impl Iterator<Item = Proc>, measured: &BTreeMap<i32, Usage>) -> Usage {
    processes.map(|process| measured[&process.pid()]).fold(Usage::default(), Usage::plus)
}

fn row(name: String, usage: Usage) -> Vec<String> {
    let mb = |kb: u64| format!("{:.1}", kb as f64 * 1024.0 / 1e6);
    let (cpu, wakeups) = (format!("{:.2}", usage.cpu_percent), format!("{:.0}", usage.wakeups));
    vec![name, mb(usage.rss_kb), mb(usage.pss_kb), cpu, wakeups]
}

fn print_processes(nodes: &[MeasuredNode], measured: &BTreeMap<i32, Usage>) -> Vec<Value> {
    let (mut table, mut records) = (Table::new("Idle, every process", &COLUMNS), Vec::new());
    for node in nodes {
        for (name, process) in &node.managers {
            let usage = measured[&process.pid()];
            table.row(row(format!("{} {name}", node.name), usage));
            records.push(json!({
                "node": node.name, "process": name, "rss_kb": usage.rss_kb, "pss_kb": usage.pss_kb,
                "cpu_percent": usage.cpu_percent, "wakeups_per_second": usage.wakeups,
            }));
        }
        if !node.postgres.is_empty() {
            let usage = total(node.postgres.iter().copied(), measured);
            table.row(row(format!("{} PostgreSQL", node.name), usage));
        }
    }
    table.print();
    records
}

fn print_nodes(nodes: &[MeasuredNode], measured: &BTreeMap<i32, Usage>) -> Vec<Value> {
    let mut table = Table::new("Idle, every node without PostgreSQL", &COLUMNS);
    let mut records = Vec::new();
    for node in nodes {
        let usage = total(node.manager_processes(), measured);
        table.row(row(format!("{} ({})", node.name, node.role), usage));
        let postgres = total(node.postgres.iter().copied(), measured).cpu_percent;
        let postgres = (!node.postgres.is_empty()).then_some(postgres);
        records.push(json!({
            "node": node.name, "role": node.role, "rss_kb": usage.rss_kb, "pss_kb": usage.pss_kb,
            "cpu_percent": usage.cpu_percent, "wakeups_per_second": usage.wakeups,
            "postgres_cpu_percent": postgres,
        }));
    }
    table.print();
    records
}

/// Prints the usage of Quorate's three nodes relative to that of the reference's three hosts.
fn print_ratios(nodes: &[MeasuredNode], measured: &BTreeMap<i32, Usage>) -> Value {
    let [ours, theirs] = [false, true].map(|is_reference| {
        let system = nodes.iter().filter(|node| (node.role == REFERENCE_ROLE) == is_reference);
        total(system.flat_map(MeasuredNode::manager_processes), measured)
    });
    let (cpu, wakeups) = (ours.cpu_percent / theirs.cpu_percent, ours.wakeups / theirs.wakeups);
    println!("\nQuorate / Patroni with etcd, all three nodes: CPU {cpu:.2}, wake-ups {wakeups:.2}");
    json!({ "cpu": cpu, "wakeups": wakeups })
}
