//! Measures the latency and throughput of one kind of call, with one caller and with many.

use std::time::Instant;

use serde_json::{Value, json};

use crate::stats::{Series, Table};

/// Number of callers in the concurrent case. That case makes more calls in total, so that it runs
/// long enough.
const CALLERS: usize = 64;
const CONCURRENT_CALLS_FACTOR: usize = 10;

/// Latencies and throughput of one series of calls.
pub struct CallStats {
    /// Kind of call and number of callers.
    pub name: String,
    /// Latency of each call, in milliseconds.
    pub latencies: Series,
    /// Completed calls per second.
    pub rate: f64,
}

/// Measures `call` with one caller, then with many. `call` returns its latency in milliseconds.
pub async fn measure<N, F>(
    name: &str,
    node: &N,
    calls: usize,
    call: impl Fn(N) -> F + Send + Copy + 'static,
) -> Vec<CallStats>
where
    N: Clone + Send + 'static,
    F: Future<Output = f64> + Send + 'static,
{
    let mut all = Vec::new();
    for (callers, each) in
        [(1, calls), (CALLERS, (CONCURRENT_CALLS_FACTOR * calls).div_ceil(CALLERS))]
    {
        let started = Instant::now();
        let caller = |_| {
            let node = node.clone();
            tokio::spawn(async move {
                let mut latencies = Series::default();
                for _ in 0..each {
                    latencies.0.push(call(node.clone()).await);
                }
                latencies
            })
        };
        let tasks: Vec<_> = (0..callers).map(caller).collect();
        let mut latencies = Series::default();
        for caller in tasks {
            latencies.0.extend(caller.await.expect("the task did not panic").0);
        }
        let rate = latencies.count() as f64 / started.elapsed().as_secs_f64();
        let s = if callers == 1 { "" } else { "s" };
        all.push(CallStats { name: format!("{name}, {callers} caller{s}"), latencies, rate });
    }
    all
}

/// The columns of [`latency_row`].
pub const LATENCY_COLUMNS: [&str; 6] = ["", "calls", "p50", "p99", "max", "rate"];

/// Formats latency quantiles as a table row.
pub fn latency_row(name: &str, series: &Series, rate: Option<f64>) -> Vec<String> {
    let of = |q| format!("{:.3} ms", series.quantile(q));
    let rate = rate.map_or_else(|| "-".to_owned(), |r| format!("{r:.0}/s"));
    vec![name.to_owned(), series.count().to_string(), of(0.5), of(0.99), of(1.0), rate]
}

/// Returns the quantiles as JSON, without the thousands of raw samples.
pub fn quantiles_json(series: &Series) -> Value {
    json!({
        "count": series.count(), "p50": series.quantile(0.5), "p99": series.quantile(0.99),
        "max": series.max(),
    })
}

/// Prints the results as a table and returns them as JSON.
pub fn print_results(title: &str, all: &[CallStats]) -> Value {
    let mut table = Table::new(title, &LATENCY_COLUMNS);
    all.iter().for_each(|c| table.row(latency_row(&c.name, &c.latencies, Some(c.rate))));
    table.print();
    let record = |c: &CallStats| {
        (c.name.clone(), json!({ "ms": quantiles_json(&c.latencies), "per_second": c.rate }))
    };
    all.iter().map(record).collect()
}
