//! Checks the monitoring docs, alert rules and Grafana dashboard against the actual endpoints and
//! metrics.

use std::path::{Path, PathBuf};

use crate::health::HEALTH_CHECKS;
use crate::metrics::METRICS;

const METRICS_PAGE: &str = "docs/reference/metrics.md";
const METRICS_INTRODUCTION: &str = "\
# Prometheus metrics

<!-- Generated from src/http/metrics/definitions.rs. Update: QUORATE_UPDATE_DOCS=1 cargo test -p quorate-http -->

Every node serves its metrics at `/metrics` on its HTTP port, 8008 by default. Scrape all nodes.
See [Monitoring](../monitoring.md) for the alert rules and the Grafana dashboard.
";

/// The sections of the metrics reference, as (first metric, heading, introduction).
const METRICS_SECTIONS: &[(&str, &str, &str)] = &[
    (
        "patroni_version",
        "Patroni-compatible metrics",
        "Exported by each member's node, with Patroni's names and meanings. `scope` is the \
         cluster and `name` is the member.",
    ),
    ("quorate_info", "Nodes and members", "Exported by each node for itself and its own members."),
    (
        "quorate_raft_term",
        "Control plane (Raft)",
        "Exported by each controller, unless stated otherwise.",
    ),
    (
        "quorate_epoch",
        "Clusters, failover and backups",
        "Exported only by the Raft leader, unless stated otherwise.",
    ),
    (
        "quorate_proxy_clients",
        "Proxies and connection pools",
        "Exported only by the Raft leader, to which all proxies report.",
    ),
];

fn in_repository(path: &str) -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("../..").join(path)
}

fn read(path: &str) -> String {
    std::fs::read_to_string(in_repository(path)).unwrap_or_else(|e| panic!("{path}: {e}"))
}

/// Renders the metrics reference. Deprecated names are not documented.
fn metrics_page() -> String {
    let mut page = METRICS_INTRODUCTION.to_owned();
    for metric in METRICS.iter().filter(|metric| metric.replacement.is_none()) {
        if let Some((_, heading, text)) = METRICS_SECTIONS.iter().find(|s| s.0 == metric.name) {
            page += &format!("\n## {heading}\n\n{text}\n\n");
            page += "| Metric | Type | Labels | Description |\n|---|---|---|---|\n";
        }
        let labels: Vec<_> = metric.labels.split_whitespace().map(|l| format!("`{l}`")).collect();
        let (name, kind, labels) = (metric.name, metric.kind.as_str(), labels.join(", "));
        page += &format!("| `{name}` | {kind} | {labels} | {} |\n", metric.help);
    }
    page
}

#[test]
fn the_metrics_reference_is_current() {
    if std::env::var_os("QUORATE_UPDATE_DOCS").is_some_and(|value| value == "1") {
        std::fs::write(in_repository(METRICS_PAGE), metrics_page()).unwrap();
    }
    assert!(
        read(METRICS_PAGE) == metrics_page(),
        "{METRICS_PAGE} is out of date: run this test with QUORATE_UPDATE_DOCS=1"
    );
}

#[test]
fn the_manual_has_every_health_check() {
    let manual = read("docs/reference/http.md");
    for (names, _, when) in HEALTH_CHECKS {
        let names: Vec<_> = names.iter().map(|name| format!("`{name}`")).collect();
        let row = format!("| {} | {when} |", names.join(", "));
        assert!(manual.contains(&row), "http.md lacks the row\n{row}");
    }
}

#[test]
fn alerts_and_dashboard_use_only_current_metrics() {
    for file in ["packaging/prometheus/quorate.rules.yml", "packaging/grafana/quorate.json"] {
        let text = read(file);
        let words = text.split(|c: char| !(c.is_ascii_alphanumeric() || c == '_'));
        let used = words.filter(|w| w.starts_with("quorate_") || w.starts_with("patroni_"));
        let current = || METRICS.iter().filter(|m| m.replacement.is_none());
        let wrong: Vec<_> = used.filter(|w| current().all(|m| m.name != *w)).collect();
        assert!(wrong.is_empty(), "{file} uses metrics that are not current: {wrong:?}");
    }
}

#[test]
fn the_manual_lists_every_alert() {
    let manual = read("docs/reference/alarms.md");
    let rules = read("packaging/prometheus/quorate.rules.yml");
    let alerts = rules.lines().filter_map(|line| line.trim().strip_prefix("- alert: "));
    for alert in alerts {
        assert!(manual.contains(&format!("| `{alert}` |")), "alarms.md lacks {alert}");
    }
}
