//! Runs `pgbench` and parses its results.

use std::path::Path;
use std::process::{Command, Stdio};

use quorate_harness::Endpoint;

use crate::load;
use crate::stats::Series;

/// Results of one `pgbench` run.
#[derive(Debug, Clone, Copy)]
pub struct PgbenchResult {
    /// Transactions per second, excluding connection time.
    pub tps: f64,
    /// Mean transaction latency in milliseconds.
    pub mean_ms: f64,
    /// 99th percentile of transaction latency in milliseconds.
    pub p99_ms: f64,
    /// Number of transactions.
    pub count: usize,
}

/// Creates the `pgbench` tables. Each unit of `scale` is 100,000 accounts, about 15 MB.
pub async fn initialize(endpoint: &Endpoint, scale: u32) {
    let mut command = load::pgbench(std::slice::from_ref(endpoint));
    command.args(["-i", "-q", "-s", &scale.to_string()]);
    output(command).await;
}

/// Runs a built-in script for `seconds`. Vacuuming is left to the caller.
pub async fn measure(
    endpoint: &Endpoint,
    script: &str,
    clients: u32,
    seconds: u64,
) -> PgbenchResult {
    let dir = tempfile::tempdir().expect("create a directory");
    let log = dir.path().join("log");
    let mut command = load::pgbench(std::slice::from_ref(endpoint));
    command.args(["-n", "-b", script, "-c", &clients.to_string()]);
    command.args(["-j", &clients.min(2).to_string(), "-T", &seconds.to_string()]);
    // The p99 comes from the per-transaction log, which costs both sides the same.
    command.arg("-l").arg("--log-prefix").arg(&log);
    let text = output(command).await;
    let tps = text.lines().find_map(|l| l.strip_prefix("tps = "));
    let tps = tps.and_then(|l| l.split(' ').next()?.parse().ok());
    let times = latencies_ms(dir.path());
    PgbenchResult {
        tps: tps.unwrap_or_else(|| panic!("no tps in the pgbench output: {text}")),
        mean_ms: times.0.iter().sum::<f64>() / times.count() as f64,
        p99_ms: times.quantile(0.99),
        count: times.count(),
    }
}

/// Runs a fixed number of transactions, so that each side does the same work.
pub async fn run_transactions(endpoint: &Endpoint, clients: u32, transactions_each: u32) {
    let mut command = load::pgbench(std::slice::from_ref(endpoint));
    command.args(["-n", "-b", "simple-update", "-c", &clients.to_string(), "-j", "2"]);
    command.args(["-t", &transactions_each.to_string()]);
    output(command).await;
}

/// Reads latencies from the per-transaction logs, whose third column is in microseconds (PostgreSQL
/// manual, "pgbench").
fn latencies_ms(dir: &Path) -> Series {
    let files = std::fs::read_dir(dir).into_iter().flatten().flatten();
    let text = files.map(|f| std::fs::read_to_string(f.path()).unwrap_or_default());
    let time = |line: &str| line.split(' ').nth(2)?.parse::<f64>().ok().map(|us| us / 1000.0);
    Series(text.flat_map(|t| t.lines().filter_map(time).collect::<Vec<_>>()).collect())
}

/// Runs `pgbench` to completion and returns its output. Panics on failure: a failed transaction
/// terminates its client, which would change the load.
async fn output(mut command: Command) -> String {
    command.stdout(Stdio::piped()).stderr(Stdio::piped());
    let run = tokio::task::spawn_blocking(move || command.output());
    let output = run.await.expect("the task did not panic").expect("run pgbench");
    let errors = String::from_utf8_lossy(&output.stderr);
    assert!(output.status.success(), "pgbench: {errors}");
    String::from_utf8_lossy(&output.stdout).into_owned()
}
