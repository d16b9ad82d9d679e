//! Differential test of the proxy, with PostgreSQL as the oracle.
//!
//! Each seed generates a program of interleaved clients. It runs once on direct connections and
//! once on a port of the proxy. The replies must be equal, apart from the list in [`allowed`].
//!
//! `QUORATE_DIFFERENTIAL_FROM` and `QUORATE_DIFFERENTIAL_SEEDS` choose a range of seeds.
//! `QUORATE_DIFFERENTIAL_SEED` runs one seed and prints all steps up to a difference.

// Tests of real processes wait in real time.
#![allow(clippy::disallowed_methods)]

mod actions;
mod allow_list;
mod allowed;
mod cluster;
mod connection;
mod generator;
mod library;
mod monitor;
mod random;
mod reply;
mod report;
mod request;
mod runner;
mod session;
mod statements;
mod step;

use std::time::{Duration, Instant};

use cluster::{Cluster, Port};

/// One seed in this many waits until the pool is empty.
const DRAIN_INTERVAL: u64 = 25;

fn option(name: &str) -> Option<u64> {
    let name = format!("QUORATE_DIFFERENTIAL_{name}");
    let value = std::env::var(&name).ok().filter(|value| !value.is_empty())?;
    Some(value.parse().unwrap_or_else(|_| panic!("{name} is {value:?}; set it to a whole number")))
}

/// The longest wait for a reply or a condition. A shorter one speeds up a campaign in which many
/// seeds hang.
fn timeout() -> Duration {
    Duration::from_secs(option("TIMEOUT").unwrap_or(20))
}

/// Repeats a check until it passes. Returns its last error after the timeout.
fn wait_until(mut check: impl FnMut() -> Result<(), String>) -> Result<(), String> {
    let start = Instant::now();
    loop {
        match check() {
            Err(_) if start.elapsed() < timeout() => {
                std::thread::sleep(Duration::from_micros(500) + start.elapsed() / 8);
            }
            result => return result,
        }
    }
}

fn compare(port: Port, default_seeds: u64) {
    compare_on(Cluster::start(port == Port::Auto), port, default_seeds);
}

fn compare_on(mut cluster: Cluster, port: Port, default_seeds: u64) {
    let single = option("SEED");
    let from = single.or(option("FROM")).unwrap_or(1);
    let count = if single.is_some() { 1 } else { option("SEEDS").unwrap_or(default_seeds) };
    let mut differing = Vec::new();
    for seed in from..from + count {
        let program = runner::record(&mut cluster, seed);
        cluster.resolve_commits = seed % 2 == 0;
        let until_drained = seed % DRAIN_INTERVAL == 1;
        if let Err(difference) = runner::replay(&mut cluster, port, &program, until_drained) {
            let report = report::describe(&program, &difference, single.is_some());
            eprintln!("seed {seed} on {port:?}:\n{report}\n");
            differing.push(seed);
        }
    }
    assert!(
        differing.is_empty(),
        "{} of {count} seeds differ on {port:?}: {differing:?}; replay one with `make differential SEED=n`",
        differing.len()
    );
    if port == Port::Pool && count >= default_seeds {
        assert!(cluster.skipped_inspections > 0, "every handoff had an inspection");
    }
    if port == Port::Auto && count >= default_seeds {
        assert!(cluster.monitor.standby_was_used, "no program reached the standby");
    }
}

/// Programs are deterministic, so a difference on another port is the proxy's.
#[test]
fn direct_connections_are_repeatable() {
    compare(Port::Direct, 4);
}

#[test]
fn rw_port_matches_postgresql() {
    compare(Port::Rw, 8);
}

#[test]
fn pool_port_matches_postgresql() {
    compare(Port::Pool, 24);
}

#[test]
fn auto_port_matches_postgresql() {
    compare(Port::Auto, 9);
}

#[test]
fn pool_port_matches_postgresql_with_the_library() {
    let Some(cluster) = library::start_cluster(false) else { return };
    compare_on(cluster, Port::Pool, 5);
}

#[test]
fn auto_port_matches_postgresql_with_the_library() {
    let Some(cluster) = library::start_cluster(true) else { return };
    compare_on(cluster, Port::Auto, 3);
}
