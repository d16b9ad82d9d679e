//! Microbenchmarks of the planner, `apply`, Raft and the API of a running node.
//!
//! - Domain: one applied command and one planner pass, with 1 and with 1000 clusters.
//! - Raft: three nodes in this process, over gRPC on loopback, with RocksDB on disk, both encrypted
//!   and in plaintext. The disk's `fdatasync` latency is shown too, since every proposal waits for
//!   it.
//! - API: a status request to a running leader, with and without a read barrier.
//!
//! `cargo bench --bench micro -- domain`

// The benchmark uses the real clock and real sockets.
#![allow(clippy::disallowed_methods)]

use std::time::{Duration, Instant};

use clap::Parser;
use quorate_bench::latency::{LATENCY_COLUMNS, latency_row, print_results, quantiles_json};
use quorate_bench::stats::{Series, Table, write_json};
use quorate_bench::{isolated, log_progress, machine, runtime, since_ms};
use quorate_client::Client;
use quorate_harness::{Cluster, Options};
use serde_json::{Value, json};

/// Runs microbenchmarks of individual components.
#[derive(Debug, Parser)]
struct Arguments {
    /// Parts to measure: domain, raft, api. Default: all.
    parts: Vec<String>,
    /// Number of calls to Raft or to the API.
    #[arg(long, default_value_t = 2000)]
    calls: usize,
    /// Passed by cargo.
    #[arg(long, hide = true)]
    bench: bool,
}

fn main() {
    let arguments = Arguments::parse();
    let wanted =
        |part: &str| arguments.parts.is_empty() || arguments.parts.iter().any(|p| p == part);
    let calls = arguments.calls;
    let mut results = serde_json::Map::new();
    let mut add = |part: &str, measured: Result<Value, String>| match measured {
        Ok(value) => drop(results.insert(part.to_owned(), value)),
        Err(error) => println!("{part}: failed: {error}"),
    };
    if wanted("domain") {
        log_progress("domain");
        add("domain", Ok(quorate_bench::domain::measure()));
    }
    if wanted("raft") {
        log_progress("raft: three nodes in this process");
        add("raft", isolated(move || raft(calls, true)));
        add("raft_plain", isolated(move || raft(calls, false)));
    }
    if wanted("api") {
        log_progress("api: three running nodes");
        add("api", isolated(move || runtime().block_on(api(calls))));
    }
    let machine = machine::describe(&[("calls", calls.to_string())]);
    results.insert("machine".to_owned(), machine);
    write_json("micro", &Value::Object(results));
}

fn raft(calls: usize, encrypted: bool) -> Value {
    let transport = if encrypted { "encrypted" } else { "in clear text" };
    let title =
        format!("Raft: three nodes in one process, gRPC on loopback {transport}, RocksDB, synced");
    print_results(&title, &quorate_bench::group::measure(calls, encrypted))
}

/// Measures status requests through the leader-following client, with and without a read barrier.
async fn api(calls: usize) -> Value {
    let options = Options { prepared: false, ..Options::shipped_timing() };
    let cluster = Cluster::start("api", &options).await;
    let endpoints: Vec<String> = cluster.nodes.iter().map(|n| n.api()).collect();
    let timeout = Duration::from_secs(10);
    let mut client = Client::new(&endpoints, timeout).expect("create the client");
    let mut table = Table::new("API of a running node, one caller", &LATENCY_COLUMNS);
    let (mut confirmed, mut plain) = (Series::default(), Series::default());
    // The first calls connect and find the leader.
    for _ in 0..20 {
        client.status("").await.expect("get the status");
    }
    for _ in 0..calls {
        let started = Instant::now();
        client.status("").await.expect("get the status");
        confirmed.0.push(since_ms(started));
    }
    for _ in 0..calls {
        let started = Instant::now();
        client.status_of_any("").await.expect("get the status");
        plain.0.push(since_ms(started));
    }
    table.row(latency_row("status with read barrier", &confirmed, None));
    table.row(latency_row("status as any node knows it", &plain, None));
    table.print();
    json!({ "status_with_barrier_ms": quantiles_json(&confirmed), "status_of_any_ms": quantiles_json(&plain) })
}
