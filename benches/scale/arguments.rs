//! Command line of the benchmark.

use std::num::NonZeroUsize;

use clap::{Parser, ValueEnum};

use crate::messages::ProxyPlacement;

/// Measures the control plane with many clusters.
#[derive(Debug, Parser)]
pub struct Arguments {
    /// Numbers of clusters.
    #[arg(default_values = ["10", "100", "1000"])]
    pub clusters: Vec<NonZeroUsize>,
    /// Number of runs for each number of clusters, each with a new control plane.
    #[arg(long, default_value_t = 1)]
    pub runs: usize,
    /// Phases to measure, in this order. Every run begins with `start`.
    #[arg(long, value_delimiter = ',', default_value = "idle,hactl,overload,node,zone,leader")]
    pub phases: Vec<Phase>,
    /// Duration of the idle measurement, in seconds.
    #[arg(long, default_value_t = 20)]
    pub seconds: u64,
    /// Number of members per node, each from a different cluster.
    #[arg(long, default_value = "25")]
    pub together: NonZeroUsize,
    /// Placement of the simulated proxies.
    #[arg(long, default_value = "node")]
    pub proxies: ProxyPlacement,
    /// Turn failsafe off, so that a primary stops when the leader does not renew its lease in time.
    #[arg(long)]
    pub no_failsafe: bool,
    /// Period over which the nodes start, in seconds.
    #[arg(long, default_value_t = 0)]
    pub ramp: u64,
    /// Number of nodes with primaries that fail at once in the phase `node`, all in one zone.
    #[arg(long, default_value_t = 1)]
    pub lost: usize,
    /// Duration of the overload, in seconds.
    #[arg(long, default_value_t = 60)]
    pub overload_seconds: u64,
    /// Rate of calls during the overload, as a multiple of the sustainable rate.
    #[arg(long, default_value_t = 3.0)]
    pub overload_factor: f64,
    /// Timeout of each wait for primaries or for rest, in seconds. It aborts the run.
    #[arg(long, alias = "patience", default_value_t = 300)]
    pub timeout: u64,
    /// Runs the simulated nodes, controlled through standard input.
    #[arg(long, hide = true)]
    pub fleet: bool,
    /// Passed by cargo.
    #[arg(long, hide = true)]
    bench: bool,
}

/// One part of a run.
#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
pub enum Phase {
    /// All clusters start together.
    Start,
    /// CPU and memory of the controllers at rest.
    Idle,
    /// Latency of `hactl` commands.
    Hactl,
    /// More status reports than the Raft leader can serve.
    Overload,
    /// Loss of a node.
    Node,
    /// Loss of a third of the nodes.
    Zone,
    /// Crash of the Raft leader, and restart of a follower.
    Leader,
}
