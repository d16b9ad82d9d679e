//! The table of results, with one column per run.

use quorate_bench::stats::Table;
use serde_json::Value;

use crate::phases::TIMED_OUT;
use crate::testbed::Figures;

/// A row's label, the names of its figures, and their number of decimals.
type Row = (&'static str, &'static [&'static str], usize);

const FAILOVER_ROWS: &[Row] = &[
    ("primaries on the lost nodes", &["primaries"], 0),
    ("epoch closed, ms: median / p99 / max", &["closed_ms"], 0),
    ("new primary writable, ms: median / p99 / max", &["writable_ms"], 0),
    ("proxies know it, ms: median / p99 / max", &["routed_ms"], 0),
    ("at rest after the nodes restart, s", &["rest_s"], 1),
];

const HEARTBEAT_ROW: Row = ("heartbeat, ms: median / p99 / max", &["heartbeat_ms"], 0);

const PHASE_ROWS: &[(&str, &[Row])] = &[
    (
        "start",
        &[
            ("nodes / proxies", &["nodes", "proxies"], 0),
            ("all have a primary, s", &["writable_s"], 1),
            ("all proxies know it, s", &["routed_s"], 1),
            ("all at rest, s", &["rest_s"], 1),
        ],
    ),
    (
        "idle",
        &[
            ("CPU of all controllers, % of a core", &["all_percent"], 1),
            ("CPU, %: leader / followers", &["each_percent"], 1),
            ("memory, MB: leader / followers", &["each_mb"], 0),
            ("CPU of the simulated nodes, %", &["fleet_percent"], 1),
            ("per second: heartbeats / polls / reports", &["calls_per_s"], 0),
            HEARTBEAT_ROW,
        ],
    ),
    ("hactl", &[("ms: status / doctor / snapshot save", &["ms"], 0)]),
    (
        "overload",
        &[
            ("sustainable calls per second", &["sustainable_per_s"], 0),
            ("offered, as a multiple of that", &["factor"], 2),
            ("offered calls: served / refused / failed", &["calls"], 0),
            ("CPU, %: controllers / simulated nodes", &["percent"], 0),
            HEARTBEAT_ROW,
            ("at rest after its end, s", &["rest_s"], 1),
        ],
    ),
    ("node", FAILOVER_ROWS),
    ("zone", FAILOVER_ROWS),
    ("leader", &[("restart of a follower, ms", &["follower_restart_ms"], 0)]),
];

/// The rows that every phase has.
const DISRUPTION_ROWS: &[Row] = &[
    (
        "healthy primaries lost / failovers / in failsafe mode",
        &["lost", "failovers", "failsafe"],
        0,
    ),
    (
        "late heartbeats / refused calls / new route streams",
        &["late_heartbeats", "refused", "route_streams"],
        0,
    ),
    ("longest timer delay of the simulated nodes, ms", &["timer_delay_ms"], 0),
];

pub fn print(runs: &[Figures]) {
    let names: Vec<_> = runs.iter().map(|run| format!("{} clusters", run["clusters"])).collect();
    let columns: Vec<&str> = [""].into_iter().chain(names.iter().map(String::as_str)).collect();
    let mut table = Table::new("The control plane with many clusters of three members", &columns);
    let mut add_row = |label: String, keys: &[String], decimals: usize| {
        if runs.iter().any(|run| run.contains_key(&keys[0])) {
            let cell = |run: &Figures| {
                join(keys.iter().map(|key| run.get(key).unwrap_or(&Value::Null)), decimals)
            };
            table.row([label].into_iter().chain(runs.iter().map(cell)).collect());
        }
    };
    for (phase, rows) in PHASE_ROWS {
        for (label, figures, decimals) in rows.iter().chain(DISRUPTION_ROWS) {
            let keys: Vec<_> = figures.iter().map(|figure| format!("{phase}_{figure}")).collect();
            add_row(format!("{phase}: {label}"), &keys, *decimals);
        }
    }
    add_row("timed out".to_owned(), &[TIMED_OUT.to_owned()], 0);
    table.print();
}

fn join<'a>(values: impl IntoIterator<Item = &'a Value>, decimals: usize) -> String {
    let texts: Vec<_> = values.into_iter().map(|value| format_figure(value, decimals)).collect();
    texts.join(" / ")
}

fn format_figure(value: &Value, decimals: usize) -> String {
    match value {
        Value::Number(number) => format!("{:.decimals$}", number.as_f64().unwrap_or(f64::NAN)),
        Value::String(text) => text.clone(),
        Value::Array(values) => join(values, decimals),
        Value::Object(_) => join(["median", "p99", "max"].map(|key| &value[key]), decimals),
        Value::Null | Value::Bool(_) => "-".to_owned(),
    }
}
