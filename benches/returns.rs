//! Benchmark of the time until a rejoining member streams again.
//!
//! There are three cases: the member was down and has a prefix of the primary's WAL (follow), it
//! was the primary and has diverged (rewind), or its data is gone (clone). The baseline uses
//! PostgreSQL's own tools in the same run, on manually configured servers with the same settings
//! and data size: start; `pg_rewind` and start; `pg_basebackup` and start.
//!
//! Both sides are timed alike, while the other side is stopped. The clock starts when the node or
//! tool starts. It stops when the primary shows the member's slot in use by a WAL sender that has
//! caught up (`streaming`). Before the member leaves, all servers run a checkpoint, so both sides
//! have the same amount of WAL to replay. While it is down, the primary runs a fixed number of
//! transactions. Before it returns, everything is synced to disk.
//!
//! The product's time therefore includes daemon startup and every query and decision that precedes
//! the start of PostgreSQL, whereas the baseline starts with the decision made. The primary has run
//! a checkpoint on its new timeline before a rewind starts: `pg_rewind` needs it, and the product
//! waits for it.
//!
//! The product has a second measurement, with no baseline equivalent: the time until the member
//! counts toward the commit quorum again and `hactl status` shows a healthy cluster.
//!
//! `cargo bench --bench returns -- rewind --runs 3 --scale 68`

// Benchmarks drive real processes, so they use the real clock.
#![allow(clippy::disallowed_methods)]

use std::sync::mpsc;
use std::time::{Duration, Instant};

use clap::Parser;
use quorate_bench::baseline::streaming_sql;
use quorate_bench::cluster_pair::{ClusterPair, Side};
use quorate_bench::stats::{Series, Table, seconds, write_json};
use quorate_bench::{isolated, log_progress, machine, pause_for, pgbench, runtime, since_ms};
use quorate_harness::{Cluster, Conn, HEAL_TIMEOUT, Node, Proc, until};
use serde_json::json;

/// Measures how long a member takes to rejoin.
#[derive(Debug, Clone, Parser)]
struct Arguments {
    /// Cases to measure: follow, rewind, clone. Default: all.
    cases: Vec<String>,
    /// Number of runs.
    #[arg(long, default_value_t = 3)]
    runs: usize,
    /// Scale factor of pgbench. Each unit is 100,000 accounts, about 15 MB.
    #[arg(long, default_value_t = 68)]
    scale: u32,
    /// Number of transactions while the member is down.
    #[arg(long, default_value_t = 10_000)]
    transactions: u32,
    /// Show the node's log output while it rejoins.
    #[arg(long)]
    log: bool,
    /// Passed by cargo.
    #[arg(long, hide = true)]
    bench: bool,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum RejoinMethod {
    Follow,
    Rewind,
    Clone,
}

const METHODS: [(RejoinMethod, &str, &str); 3] = [
    (RejoinMethod::Follow, "follow", "it was down"),
    (RejoinMethod::Rewind, "rewind", "it was primary and diverged"),
    (RejoinMethod::Clone, "clone", "its data is gone"),
];

/// Write that only the failing primary keeps. It is larger than the socket buffers to the standbys.
const DIVERGING_SQL: &str = "SET synchronous_commit = local; \
    UPDATE pgbench_accounts SET abalance = abalance + 1 WHERE aid <= 100000";

/// Number of clients that write while a member is down.
const CLIENTS: u32 = 4;

/// Timings of one rejoin method.
#[derive(Debug, Clone, Default)]
struct RejoinTimes {
    product_ms: Series,
    /// Time until the member counts toward the quorum and the cluster is healthy.
    healthy_ms: Series,
    baseline_ms: Series,
}

#[derive(Debug, Clone, Default)]
struct Results {
    times: Vec<(RejoinMethod, RejoinTimes)>,
    database_mb: f64,
}

fn main() {
    let arguments = Arguments::parse();
    let named = |name: &str| {
        arguments.cases.is_empty() || arguments.cases.iter().any(|a| name.starts_with(a.as_str()))
    };
    let methods: Vec<RejoinMethod> =
        METHODS.iter().filter(|(_, name, _)| named(name)).map(|w| w.0).collect();
    if methods.is_empty() {
        eprintln!("valid methods: follow, rewind, clone");
        std::process::exit(2);
    }
    let (sender, results) = mpsc::channel();
    let result = {
        let arguments = arguments.clone();
        isolated(move || runtime().block_on(measure(&methods, &arguments, &sender)))
    };
    // Keep the results gathered before a failure.
    let results = results.try_iter().last().unwrap_or_default();
    print_results(&results, &arguments);
    if let Err(error) = result {
        println!("\nfailed: {}", error.lines().next().unwrap_or_default());
        std::process::exit(1);
    }
}

async fn measure(methods: &[RejoinMethod], arguments: &Arguments, sender: &mpsc::Sender<Results>) {
    log_progress(&format!("both sides initialized, scale {}", arguments.scale));
    let mut pair = ClusterPair::start("returns", arguments.scale).await;
    pair.print_differences();
    let size = "SELECT pg_database_size('postgres')";
    let bytes: f64 =
        pair.primary(Side::Product).await.must(size).await.parse().expect("parse the size");
    let times = methods.iter().map(|w| (*w, RejoinTimes::default())).collect();
    let mut results = Results { times, database_mb: bytes / 1e6 };
    pair.halt(Side::Hand).await;
    for run in 1..=arguments.runs {
        for i in 0..methods.len() {
            let (method, times) = &mut results.times[i];
            pair.reset_for_run(Side::Product).await;
            let (streams, counts) = measure_product(&pair.cluster, *method, arguments).await;
            log_progress(&format!(
                "  {run}: {method:?}: streaming after {}, in the quorum after {}",
                seconds(streams),
                seconds(counts)
            ));
            times.product_ms.0.push(streams);
            times.healthy_ms.0.push(counts);
            let _ = sender.send(results.clone());
        }
        pair.halt(Side::Product).await;
        pair.resume(Side::Hand).await;
        for i in 0..methods.len() {
            let (method, times) = &mut results.times[i];
            pair.reset_for_run(Side::Hand).await;
            let streams = measure_baseline(&mut pair, *method, arguments).await;
            log_progress(&format!(
                "  {run}: {method:?} baseline: streaming after {}",
                seconds(streams)
            ));
            times.baseline_ms.0.push(streams);
            let _ = sender.send(results.clone());
        }
        if run < arguments.runs {
            pair.halt(Side::Hand).await;
            pair.resume(Side::Product).await;
        }
    }
}

/// Takes a managed member down and rejoins it. Returns the milliseconds until it streamed and until
/// the cluster was healthy.
async fn measure_product(
    cluster: &Cluster,
    method: RejoinMethod,
    arguments: &Arguments,
) -> (f64, f64) {
    let before = cluster.wait_healthy().await;
    let node = match method {
        RejoinMethod::Rewind => {
            let old = diverge(cluster).await;
            cluster.wait_for_new_epoch(before.epoch()).await;
            old
        }
        RejoinMethod::Follow | RejoinMethod::Clone => {
            let standby = cluster.standbys().await.swap_remove(0);
            standby.stop().await;
            standby
        }
    };
    if method == RejoinMethod::Clone {
        std::fs::remove_dir_all(node.data_dir()).expect("remove the data directory");
    }
    let primary = cluster.primary().await;
    let conn = cluster.superuser(primary.index).await;
    run_downtime_load(&primary.sql(), &conn, arguments).await;
    let epoch = cluster.leader_status().await.epoch();
    let streams = streaming_sql(&node.member, &format!("quorate_{}", node.member));
    assert_eq!(conn.must(&streams).await, "0", "the member is already streaming");
    let logged = std::fs::read(node.log_path()).map_or(0, |l| l.len());

    let started = Instant::now();
    node.start();
    until("the member is streaming", 4 * HEAL_TIMEOUT, || async {
        (conn.must(&streams).await == "1").then_some(())
    })
    .await;
    let streams_ms = since_ms(started);
    let healed = cluster.wait_healthy().await;
    let healthy_ms = since_ms(started);

    let log = std::fs::read(node.log_path()).unwrap_or_default();
    let log = String::from_utf8_lossy(log.get(logged..).unwrap_or_default()).into_owned();
    if arguments.log {
        log_progress(&log);
    }
    let done = |action: &str| log.contains(&format!("action={action}"));
    let taken = match (done("Clone"), done("Rewind")) {
        (true, _) => RejoinMethod::Clone,
        (_, true) => RejoinMethod::Rewind,
        _ => RejoinMethod::Follow,
    };
    assert_eq!(taken, method, "the member rejoined by another method:\n{log}");
    assert_eq!(healed.epoch(), epoch, "the primary changed during the run");
    (streams_ms, healthy_ms)
}

/// Makes the primary write WAL that no standby receives, then kills its node.
async fn diverge(cluster: &Cluster) -> &Node {
    let primary = cluster.primary().await;
    let conn = cluster.superuser(primary.index).await;
    let mut receivers: Vec<Proc> = Vec::new();
    for standby in cluster.standbys().await {
        let standby_conn = cluster.superuser(standby.index).await;
        let pid = standby_conn.must("SELECT pid FROM pg_stat_wal_receiver").await;
        let receiver = standby.tree().find_by_inner_pid(pid.parse().expect("parse the number"));
        receivers.push(receiver.expect("find the WAL receiver"));
    }
    for receiver in &receivers {
        receiver.freeze().await;
    }
    let written = conn.rows(DIVERGING_SQL).await;
    primary.kill_everything().await;
    receivers.iter().for_each(|r| r.thaw());
    written.expect("the primary wrote the diverging WAL");
    primary
}

/// Runs the workload for the time that a member is down. It is the same on both sides.
async fn run_downtime_load(
    primary: &quorate_harness::Endpoint,
    conn: &Conn,
    arguments: &Arguments,
) {
    pgbench::run_transactions(primary, CLIENTS, arguments.transactions / CLIENTS).await;
    conn.must("CHECKPOINT").await;
    nix::unistd::sync();
    pause_for(Duration::from_secs(1)).await;
}

/// Takes a baseline server down and rejoins it with PostgreSQL's own tools. Returns the
/// milliseconds until it streamed.
async fn measure_baseline(
    pair: &mut ClusterPair,
    method: RejoinMethod,
    arguments: &Arguments,
) -> f64 {
    let i = match method {
        RejoinMethod::Rewind => pair.baseline.diverge(DIVERGING_SQL).await,
        RejoinMethod::Follow | RejoinMethod::Clone => {
            let standby = pair.baseline.standby();
            pair.baseline.stop_one(standby).await;
            standby
        }
    };
    if method == RejoinMethod::Clone {
        pair.baseline.wipe(i);
    }
    let (endpoint, conn) = (pair.endpoint(Side::Hand).await, pair.primary(Side::Hand).await);
    run_downtime_load(&endpoint, &conn, arguments).await;
    let took = match method {
        RejoinMethod::Follow => pair.baseline.rejoin(i).await,
        RejoinMethod::Rewind => pair.baseline.rewind(i).await,
        RejoinMethod::Clone => pair.baseline.copy(i).await,
    };
    pair.baseline.start_stopped().await;
    took
}

fn print_results(results: &Results, arguments: &Arguments) {
    let columns =
        ["", "runs", "median", "min", "max", "baseline", "min", "max", "ratio", "counts after"];
    let mut table = Table::new("Member rejoin: time until streaming", &columns);
    let mut records = Vec::new();
    for (method, times) in &results.times {
        let found = METHODS.iter().find(|w| w.0 == *method);
        let (name, text) = found.map_or(("", ""), |(_, name, text)| (*name, *text));
        let (product, baseline) = (&times.product_ms, &times.baseline_ms);
        let ratio = product.median() / baseline.median();
        table.row(vec![
            format!("{name}: {text}"),
            product.count().to_string(),
            seconds(product.median()),
            seconds(product.min()),
            seconds(product.max()),
            seconds(baseline.median()),
            seconds(baseline.min()),
            seconds(baseline.max()),
            format!("{ratio:.2}"),
            seconds(times.healthy_ms.median()),
        ]);
        records.push(json!({
            "case": name, "text": text, "product_ms": product.json(),
            "counts_ms": times.healthy_ms.json(), "by_hand_ms": baseline.json(), "ratio": ratio,
        }));
    }
    table.print();
    let settings = [
        ("sides", "a primary and two standbys each, all on this machine".to_owned()),
        ("database", format!("{:.0} MB, pgbench scale {}", results.database_mb, arguments.scale)),
        ("while it is down", format!("{} transactions, a checkpoint", arguments.transactions)),
        ("diverged by", "an update of 100,000 accounts".to_owned()),
    ];
    let machine = machine::describe(&settings);
    let json = json!({
        "cases": records, "database_mb": results.database_mb, "machine": machine,
    });
    write_json("returns", &json);
}
