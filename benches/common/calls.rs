//! Calls of one kind, by one caller and by many at once.

use std::time::Instant;

use serde_json::{Value, json};

use crate::figures::{Series, Table};

/// Callers at once, where there is more than one. They make more calls, so that it takes a while.
const CALLERS: usize = 64;
const CROWD_CALLS: usize = 10;

/// What was measured of them.
pub struct Calls {
    /// What they did, and how many callers there were.
    pub name: String,
    /// How long each took, in milliseconds.
    pub took: Series,
    /// How many a second were answered.
    pub rate: f64,
}

/// Makes these calls, first by one caller, then by many. A call returns how many milliseconds it took.
pub async fn measure<N, F>(
    name: &str,
    node: &N,
    calls: usize,
    call: impl Fn(N) -> F + Send + Copy + 'static,
) -> Vec<Calls>
where
    N: Clone + Send + 'static,
    F: Future<Output = f64> + Send + 'static,
{
    let mut all = Vec::new();
    for (callers, each) in [(1, calls), (CALLERS, (CROWD_CALLS * calls).div_ceil(CALLERS))] {
        let begun = Instant::now();
        let caller = |_| {
            let node = node.clone();
            tokio::spawn(async move {
                let mut took = Series::default();
                for _ in 0..each {
                    took.0.push(call(node.clone()).await);
                }
                took
            })
        };
        let at_work: Vec<_> = (0..callers).map(caller).collect();
        let mut took = Series::default();
        for caller in at_work {
            took.0.extend(caller.await.expect("no panic").0);
        }
        let rate = took.count() as f64 / begun.elapsed().as_secs_f64();
        let s = if callers == 1 { "" } else { "s" };
        all.push(Calls { name: format!("{name}, {callers} caller{s}"), took, rate });
    }
    all
}

/// The columns of [`latency_row`].
pub const LATENCY: [&str; 6] = ["", "calls", "p50", "p99", "max", "rate"];

/// The quantiles of latencies as a row of a table.
pub fn latency_row(name: &str, series: &Series, rate: Option<f64>) -> Vec<String> {
    let of = |q| format!("{:.3} ms", series.quantile(q));
    let rate = rate.map_or_else(|| "-".to_owned(), |r| format!("{r:.0}/s"));
    vec![name.to_owned(), series.count().to_string(), of(0.5), of(0.99), of(1.0), rate]
}

/// The quantiles as JSON; thousands of values are left out.
pub fn brief(series: &Series) -> Value {
    json!({
        "count": series.count(), "p50": series.quantile(0.5), "p99": series.quantile(0.99),
        "max": series.max(),
    })
}

/// Prints a table of such calls, and returns their figures.
pub fn show(title: &str, all: &[Calls]) -> Value {
    let mut table = Table::new(title, &LATENCY);
    all.iter().for_each(|c| table.row(latency_row(&c.name, &c.took, Some(c.rate))));
    table.print();
    let record =
        |c: &Calls| (c.name.clone(), json!({ "ms": brief(&c.took), "per_second": c.rate }));
    all.iter().map(record).collect()
}
