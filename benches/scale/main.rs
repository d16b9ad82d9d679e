//! Scalability benchmark of the control plane: three real controllers and many simulated nodes.
//!
//! The controllers are separate processes. The nodes and proxies run in one more process, without
//! PostgreSQL, and call the controllers as real ones do. Each run starts all clusters together and
//! then goes through the selected phases.
//!
//! `cargo bench --bench scale -- 1000 10000 --runs 5 --phases idle`

// The benchmark uses the real clock and real sockets.
#![allow(clippy::disallowed_methods)]

mod arguments;
mod controllers;
mod fleet;
mod fleet_process;
mod messages;
mod phases;
mod results;
mod testbed;

use std::process::ExitCode;

use clap::Parser;
use quorate_bench::stats::write_json;
use quorate_bench::{log_progress, machine, runtime};
use serde_json::json;

use arguments::Arguments;

fn main() -> ExitCode {
    let arguments = Arguments::parse();
    machine::raise_open_file_limit();
    if arguments.fleet {
        fleet::serve();
    }
    let mut runs = Vec::new();
    for clusters in &arguments.clusters {
        for run in 1..=arguments.runs {
            log_progress(&format!("{clusters} clusters, run {run} of {}", arguments.runs));
            runs.push(runtime().block_on(phases::run(clusters.get(), &arguments)));
        }
    }
    results::print(&runs);
    let settings = [
        ("controllers", "3, each a process of its own, on one machine".to_owned()),
        ("members of a node", arguments.together.to_string()),
        ("proxies", arguments.proxies.to_string()),
        ("idle measurement", format!("{} s", arguments.seconds)),
    ];
    write_json("scale", &json!({ "runs": runs, "machine": machine::describe(&settings) }));
    ExitCode::from(u8::from(runs.iter().any(|run| run.contains_key(phases::TIMED_OUT))))
}
