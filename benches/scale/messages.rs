//! Messages between the benchmark and the process of its simulated nodes, one JSON value per line.

use std::path::PathBuf;

use clap::ValueEnum;
use serde::{Deserialize, Serialize};

/// A command to the simulated nodes, with one reply each.
#[derive(Debug, Serialize, Deserialize)]
pub enum FleetCommand {
    /// Starts all nodes and proxies. Replies with the number of each.
    Start(FleetSettings),
    /// Replies with a [`Census`].
    Census,
    /// Replies with the [`Latencies`] of the heartbeats since the previous such command.
    TakeHeartbeats,
    /// Powers off nodes of one zone: this many with primaries, or else all. Replies with the number
    /// of primaries on them.
    PowerOff { nodes: Option<usize> },
    /// Replies with the [`FailoverTimes`] of the primaries that were powered off.
    Failovers,
    /// Restarts the nodes that are powered off.
    PowerOn,
    /// Replies with the number of report calls per second that this Raft leader can serve.
    Calibrate { leader: String },
    /// Begins to send report calls at a fixed rate, whether or not they are answered.
    Overload { leader: String, calls_per_second: f64, seconds: u64 },
}

#[derive(Debug, Serialize, Deserialize)]
pub struct FleetSettings {
    pub clusters: usize,
    pub members_per_node: usize,
    pub proxies: ProxyPlacement,
    pub failsafe: bool,
    pub ramp_seconds: u64,
    pub controllers: Vec<String>,
    /// A controller's configuration file, which names the shared secret.
    pub config: PathBuf,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum, Serialize, Deserialize)]
pub enum ProxyPlacement {
    /// No proxies.
    None,
    /// One proxy per node, for the clusters of that node.
    Node,
    /// One proxy per cluster.
    Cluster,
}

impl std::fmt::Display for ProxyPlacement {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str(match self {
            Self::None => "none",
            Self::Node => "one per node",
            Self::Cluster => "one per cluster",
        })
    }
}

/// The current state of all simulated clusters, as their members and proxies know it.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
pub struct Census {
    /// Clusters whose members are all registered.
    pub registered: usize,
    /// Clusters that have been granted a first primary.
    pub bootstrapped: usize,
    /// Clusters whose primary accepts writes.
    pub writable: usize,
    /// Writable clusters whose proxies all know the primary.
    pub routed: usize,
    /// Routed clusters whose standbys all stream and are synchronous.
    pub at_rest: usize,
    /// A cluster that is not at rest.
    pub straggler: Option<String>,
    /// Running nodes whose heartbeat is overdue or leaves reports unconfirmed.
    pub lagging_nodes: usize,
    /// Seconds from the start until the newest primary accepted writes.
    pub writable_s: f64,
    /// Seconds from the start until a proxy last learned of a new primary.
    pub routed_s: f64,
    /// Epochs granted after the first primary's, in all clusters.
    pub failovers: u64,
    /// Primaries on running nodes that stopped because their lease expired.
    pub expired: u64,
    /// Primaries on running nodes whose epoch was closed while their lease was valid.
    pub deposed: u64,
    /// Number of times that a primary entered failsafe mode.
    pub failsafe: u64,
    pub calls: CallCounts,
    pub overload: OverloadCounts,
}

impl Census {
    /// Returns the number of healthy primaries that were lost.
    pub fn lost(&self) -> u64 {
        self.expired + self.deposed
    }
}

/// Totals of the calls of nodes and proxies since the start.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
pub struct CallCounts {
    pub heartbeats: u64,
    /// Heartbeats that failed or became overdue.
    pub late_heartbeats: u64,
    /// Member reports that were delivered.
    pub reports: u64,
    pub polls: u64,
    /// Cluster states that polls returned.
    pub states: u64,
    /// Route streams that were opened.
    pub route_streams: u64,
    /// Calls that the Raft leader refused because it was overloaded.
    pub refused: u64,
    /// Calls that failed for another reason.
    pub failed: u64,
    pub last_failure: String,
    /// Attempts of proxies to open a route stream that failed.
    pub failed_watches: u64,
    pub last_watch_failure: String,
    /// Longest delay of a timer of the simulated nodes since the previous census. It shows whether
    /// they, and not the controllers, were short of CPU.
    pub timer_delay_ms: f64,
}

/// Totals of the calls of the current or last overload.
#[derive(Debug, Clone, Copy, Default, Serialize, Deserialize)]
pub struct OverloadCounts {
    pub sent: u64,
    pub served: u64,
    pub refused: u64,
    pub failed: u64,
}

impl OverloadCounts {
    /// Returns the number of calls that await a reply.
    pub fn open(&self) -> u64 {
        self.sent - self.served - self.refused - self.failed
    }
}

/// Summary of durations in milliseconds. All are `None` without samples.
#[derive(Debug, Serialize, Deserialize)]
pub struct Latencies {
    pub median: Option<f64>,
    pub p99: Option<f64>,
    pub max: Option<f64>,
}

impl From<quorate_bench::stats::Series> for Latencies {
    fn from(series: quorate_bench::stats::Series) -> Self {
        let known = |value: f64| value.is_finite().then_some(value);
        let (median, p99, max) = (series.median(), series.quantile(0.99), series.max());
        Self { median: known(median), p99: known(p99), max: known(max) }
    }
}

/// Times from the loss of primaries until each step of their failovers.
#[derive(Debug, Serialize, Deserialize)]
pub struct FailoverTimes {
    pub closed: Latencies,
    pub writable: Latencies,
    pub routed: Latencies,
}
