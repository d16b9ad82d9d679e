//! Runs the outage benchmark of the production-like cluster at its smallest size.

use quorate_harness::Options;
use quorate_harness::production::Scale;

/// `QUORATE_CASES` selects other cases of the benchmark, separated by spaces.
#[test]
#[ignore = "slow: make test-slow"]
fn a_busy_cluster_and_its_subscriber_lose_no_row() {
    let cases = std::env::var("QUORATE_CASES").unwrap_or_else(|_| "host-all-slow".to_owned());
    let cases: Vec<String> = cases.split_whitespace().map(str::to_owned).collect();
    quorate_bench::busy_outage::run(&cases, &Options::default(), Scale(1), 1, None);
}
