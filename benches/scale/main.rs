//! Scalability benchmark of the control plane: three real controllers and many simulated members.
//!
//! The controllers are separate processes. All members run in this process without PostgreSQL, and
//! each node talks to the controllers as a real one does. For each cluster count, the benchmark
//! measures bootstrap time, idle resource use of the controllers, lease renewal latency, failover
//! time, false failovers and `hactl` latency.
//!
//! `cargo bench --bench scale -- 10 100 1000 --seconds 30`

// The benchmark uses the real clock and real sockets.
#![allow(clippy::disallowed_methods)]

mod controllers;
mod member;
mod nodes;

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use clap::Parser;
use quorate_bench::stats::{Series, Table, write_json};
use quorate_bench::{log_progress, machine, ms, pause_for, runtime};
use quorate_harness::poll_until;
use serde_json::{Value, json};

use controllers::Controllers;
use nodes::Fleet;

/// Measures the control plane with many clusters.
#[derive(Debug, Parser)]
struct Arguments {
    /// Numbers of clusters; one run for each.
    #[arg(default_values_t = [10, 100, 1000])]
    clusters: Vec<usize>,
    /// Duration of the idle measurement, in seconds.
    #[arg(long, default_value_t = 20)]
    seconds: u64,
    /// Number of members per node, each from a different cluster.
    #[arg(long, default_value_t = 1)]
    together: usize,
    /// Period over which the nodes start, in seconds.
    #[arg(long, default_value_t = 0)]
    ramp: u64,
    /// Number of primaries that fail at once.
    #[arg(long, default_value_t = 10)]
    lost: usize,
    /// Timeout for all clusters to get a primary, in seconds.
    #[arg(long, default_value_t = 120)]
    patience: u64,
    /// Passed by cargo.
    #[arg(long, hide = true)]
    bench: bool,
}

fn main() {
    let arguments = Arguments::parse();
    let mut runs = Vec::new();
    for clusters in &arguments.clusters {
        // Dropping the runtime stops all tasks of the run.
        runs.push(runtime().block_on(run(*clusters, &arguments)));
    }
    print_results(&runs);
    let settings = [
        ("controllers", "3, each a process of its own, on one machine".to_owned()),
        ("members of a node", arguments.together.to_string()),
        ("measured for", format!("{} s", arguments.seconds)),
    ];
    write_json("scale", &json!({ "runs": runs, "machine": machine::describe(&settings) }));
}

async fn run(clusters: usize, arguments: &Arguments) -> Value {
    let controllers = Controllers::start().await;
    log_progress(&format!("{clusters} clusters of three members"));
    let started = Instant::now();
    let world = Fleet::start(
        clusters,
        arguments.together,
        Duration::from_secs(arguments.ramp),
        &controllers.addresses(),
        &controllers.identity(),
    );
    let startup_timeout = Duration::from_secs(arguments.patience);
    let mut last_progress = Instant::now();
    poll_until("all clusters have a primary", startup_timeout, || {
        if last_progress.elapsed() > Duration::from_secs(5) {
            last_progress = Instant::now();
            log_progress(&format!("{} of {clusters} have a primary", world.active()));
        }
        (world.active() == clusters).then_some(())
    })
    .await;
    let start_s = started.elapsed().as_secs_f64();
    log_progress(&format!("all clusters have a primary after {start_s:.1} s"));
    pause_for(Duration::from_secs(5)).await;

    let disruptions = || world.epochs() + world.expired.load(Ordering::Relaxed) as u64;
    let epochs = disruptions();
    drop(world.take_renewals());
    let before = controllers.sample().await;
    pause_for(Duration::from_secs(arguments.seconds)).await;
    let idle = controllers.sample().await.since(&before);
    let (renewals, late) = world.take_renewals();
    let false_failovers = disruptions() - epochs;
    log_progress(&format!(
        "idle: {:.0} % of a core, {false_failovers} false failovers",
        idle.all_percent
    ));

    let (status_ms, status_bytes) = controllers.hactl(&["status"]).await;
    let (doctor_ms, _) = controllers.hactl(&["doctor"]).await;
    let (snapshot_ms, snapshot_bytes) = controllers.save_snapshot().await;
    let (closed, active) = fail_primaries(&world, arguments.lost.min(clusters)).await;
    let epochs = disruptions();
    controllers.kill_leader_for(Duration::from_secs(10)).await;
    let with_leader = disruptions() - epochs;
    let restart_ms = controllers.restart_follower().await;
    log_progress(&format!("finished measuring {clusters} clusters"));
    json!({
        "clusters": clusters, "start_s": start_s,
        "leader_percent": idle.leader_percent, "follower_percent": idle.follower_percent,
        "all_percent": idle.all_percent, "leader_mb": idle.leader_mb, "follower_mb": idle.follower_mb,
        "renewals_late": late, "renewal_ms": summary_json(&renewals),
        "false_failovers": false_failovers, "lost_with_leader": with_leader,
        "closed_ms": summary_json(&closed), "active_ms": summary_json(&active),
        "status_ms": status_ms, "status_bytes": status_bytes, "doctor_ms": doctor_ms,
        "snapshot_ms": snapshot_ms, "snapshot_bytes": snapshot_bytes, "restart_ms": restart_ms,
    })
}

fn summary_json(series: &Series) -> Value {
    json!({
        "count": series.count(), "median": series.median(),
        "p99": series.quantile(0.99), "max": series.max(),
    })
}

/// Kills `count` primaries at once. Returns the milliseconds until their epochs were closed and
/// until the next epochs accepted writes.
async fn fail_primaries(world: &Arc<Fleet>, count: usize) -> (Series, Series) {
    let lost: Vec<_> =
        world.clusters.iter().step_by((world.clusters.len() / count).max(1)).collect();
    let mut before = Vec::new();
    let started = Instant::now();
    for cluster in lost {
        let primary = cluster.progress().active.clone();
        let Some((epoch, member, _)) = primary else { continue };
        cluster.set_alive(&member, false);
        before.push((cluster, epoch, member));
    }
    let (mut closed, mut active) = (Series::default(), Series::default());
    for (cluster, epoch, member) in before {
        let timeout = Duration::from_secs(60);
        let next = poll_until("a lost primary is replaced", timeout, || {
            let active = cluster.progress().active.clone();
            active.filter(|(now, ..)| *now > epoch)
        });
        let (_, _, opened) = next.await;
        active.0.push(ms(opened.saturating_duration_since(started)));
        let closed_at = cluster.progress().closed.map_or(opened, |(_, at)| at);
        closed.0.push(ms(closed_at.saturating_duration_since(started)));
        cluster.set_alive(&member, true);
    }
    (closed, active)
}

fn print_results(runs: &[Value]) {
    let names: Vec<String> =
        runs.iter().map(|run| format!("{} clusters", run["clusters"])).collect();
    let columns: Vec<&str> = [""].into_iter().chain(names.iter().map(String::as_str)).collect();
    let mut table = Table::new("The control plane with many clusters of three members", &columns);
    let mut row = |name: &str, cell: &dyn Fn(&Value) -> String| {
        table.row([name.to_owned()].into_iter().chain(runs.iter().map(cell)).collect());
    };
    let number = |run: &Value, key: &str, digits: usize| {
        format!("{:.*}", digits, run[key].as_f64().unwrap_or(f64::NAN))
    };
    let of = |run: &Value, key: &str| {
        let value = |figure: &str| run[key][figure].as_f64().unwrap_or(f64::NAN);
        format!("{:.1} / {:.1} / {:.1} ms", value("median"), value("p99"), value("max"))
    };
    row("all have a primary after", &|run| format!("{} s", number(run, "start_s", 1)));
    row("idle, leader: % of a core", &|run| number(run, "leader_percent", 1));
    row("idle, each follower: % of a core", &|run| number(run, "follower_percent", 1));
    row("idle, all three: % of a core", &|run| number(run, "all_percent", 1));
    row("memory of the leader", &|run| format!("{} MB", number(run, "leader_mb", 0)));
    row("memory of a follower", &|run| format!("{} MB", number(run, "follower_mb", 0)));
    row("renewal: median / p99 / max", &|run| of(run, "renewal_ms"));
    row("lease renewals that timed out", &|run| run["renewals_late"].to_string());
    row("false failovers", &|run| run["false_failovers"].to_string());
    row("leases and epochs lost with the leader", &|run| run["lost_with_leader"].to_string());
    row("lost primary: detected after", &|run| of(run, "closed_ms"));
    row("lost primary: new primary writable after", &|run| of(run, "active_ms"));
    row("hactl status", &|run| format!("{} ms", number(run, "status_ms", 0)));
    row("hactl doctor", &|run| format!("{} ms", number(run, "doctor_ms", 0)));
    row("hactl snapshot save", &|run| format!("{} ms", number(run, "snapshot_ms", 0)));
    row("restart of a follower", &|run| format!("{} ms", number(run, "restart_ms", 0)));
    table.print();
}
