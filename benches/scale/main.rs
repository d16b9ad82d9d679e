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

mod member;
mod nodes;
mod plane;

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use clap::Parser;
use quorate_bench::figures::{Series, Table, write_json};
use quorate_bench::{machine, ms, rest, runtime, tell};
use quorate_harness::until_seen;
use serde_json::{Value, json};

use nodes::World;
use plane::Plane;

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
    show(&runs);
    let settings = [
        ("controllers", "3, each a process of its own, on one machine".to_owned()),
        ("members of a node", arguments.together.to_string()),
        ("measured for", format!("{} s", arguments.seconds)),
    ];
    write_json("scale", &json!({ "runs": runs, "machine": machine::describe(&settings) }));
}

async fn run(clusters: usize, arguments: &Arguments) -> Value {
    let plane = Plane::start().await;
    tell(&format!("{clusters} clusters of three members"));
    let begun = Instant::now();
    let world = World::start(
        clusters,
        arguments.together,
        Duration::from_secs(arguments.ramp),
        &plane.addresses(),
        &plane.identity(),
    );
    let patience = Duration::from_secs(arguments.patience);
    let mut told = Instant::now();
    until_seen("all clusters have a primary", patience, || {
        if told.elapsed() > Duration::from_secs(5) {
            told = Instant::now();
            tell(&format!("{} of {clusters} have a primary", world.active()));
        }
        (world.active() == clusters).then_some(())
    })
    .await;
    let start_s = begun.elapsed().as_secs_f64();
    tell(&format!("all have a primary after {start_s:.1} s"));
    rest(Duration::from_secs(5)).await;

    let harmed = || world.epochs() + world.expired.load(Ordering::Relaxed) as u64;
    let epochs = harmed();
    drop(world.take_renewals());
    let before = plane.sample().await;
    rest(Duration::from_secs(arguments.seconds)).await;
    let idle = plane.sample().await.since(&before);
    let (renewals, late) = world.take_renewals();
    let false_failovers = harmed() - epochs;
    tell(&format!("idle: {:.0} % of a core, {false_failovers} false failovers", idle.all_percent));

    let (status_ms, status_bytes) = plane.hactl(&["status"]).await;
    let (doctor_ms, _) = plane.hactl(&["doctor"]).await;
    let (snapshot_ms, snapshot_bytes) = plane.save_snapshot().await;
    let (closed, active) = lose(&world, arguments.lost.min(clusters)).await;
    let epochs = harmed();
    plane.without_leader(Duration::from_secs(10)).await;
    let with_leader = harmed() - epochs;
    let restart_ms = plane.restart_follower().await;
    tell(&format!("{clusters} clusters are measured"));
    json!({
        "clusters": clusters, "start_s": start_s,
        "leader_percent": idle.leader_percent, "follower_percent": idle.follower_percent,
        "all_percent": idle.all_percent, "leader_mb": idle.leader_mb, "follower_mb": idle.follower_mb,
        "renewals_late": late, "renewal_ms": figures(&renewals),
        "false_failovers": false_failovers, "lost_with_leader": with_leader,
        "closed_ms": figures(&closed), "active_ms": figures(&active),
        "status_ms": status_ms, "status_bytes": status_bytes, "doctor_ms": doctor_ms,
        "snapshot_ms": snapshot_ms, "snapshot_bytes": snapshot_bytes, "restart_ms": restart_ms,
    })
}

fn figures(series: &Series) -> Value {
    json!({
        "count": series.count(), "median": series.median(),
        "p99": series.quantile(0.99), "max": series.max(),
    })
}

/// Kills `count` primaries at once. Returns the milliseconds until their epochs were closed and
/// until the next epochs accepted writes.
async fn lose(world: &Arc<World>, count: usize) -> (Series, Series) {
    let lost: Vec<_> =
        world.clusters.iter().step_by((world.clusters.len() / count).max(1)).collect();
    let mut before = Vec::new();
    let begun = Instant::now();
    for cluster in lost {
        let primary = cluster.told().active.clone();
        let Some((epoch, member, _)) = primary else { continue };
        cluster.set_alive(&member, false);
        before.push((cluster, epoch, member));
    }
    let (mut closed, mut active) = (Series::default(), Series::default());
    for (cluster, epoch, member) in before {
        let limit = Duration::from_secs(60);
        let next = until_seen("a lost primary is replaced", limit, || {
            let active = cluster.told().active.clone();
            active.filter(|(now, ..)| *now > epoch)
        });
        let (_, _, opened) = next.await;
        active.0.push(ms(opened.saturating_duration_since(begun)));
        let over = cluster.told().closed.map_or(opened, |(_, at)| at);
        closed.0.push(ms(over.saturating_duration_since(begun)));
        cluster.set_alive(&member, true);
    }
    (closed, active)
}

fn show(runs: &[Value]) {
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
    row("renewals without an answer in time", &|run| run["renewals_late"].to_string());
    row("false failovers", &|run| run["false_failovers"].to_string());
    row("leases and epochs that end with the leader", &|run| run["lost_with_leader"].to_string());
    row("lost primary: noticed after", &|run| of(run, "closed_ms"));
    row("lost primary: next one is open after", &|run| of(run, "active_ms"));
    row("hactl status", &|run| format!("{} ms", number(run, "status_ms", 0)));
    row("hactl doctor", &|run| format!("{} ms", number(run, "doctor_ms", 0)));
    row("hactl snapshot save", &|run| format!("{} ms", number(run, "snapshot_ms", 0)));
    row("restart of a follower", &|run| format!("{} ms", number(run, "restart_ms", 0)));
    table.print();
}
