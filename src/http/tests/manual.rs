//! Checks the monitoring docs, alert rules and Grafana dashboard against the actual endpoints and
//! metrics.

use std::path::Path;

use crate::health::HEALTH_CHECKS;
use crate::metrics::{METRICS, markdown_table};

fn read(path: &str) -> String {
    let path = Path::new(env!("CARGO_MANIFEST_DIR")).join("../..").join(path);
    std::fs::read_to_string(&path).unwrap_or_else(|e| panic!("{}: {e}", path.display()))
}

#[test]
fn the_manual_has_every_path_and_every_metric() {
    let manual = read("docs/monitoring.md");
    for (names, _, when) in HEALTH_CHECKS {
        let names: Vec<_> = names.iter().map(|name| format!("`{name}`")).collect();
        let row = format!("| {} | {when} |", names.join(", "));
        assert!(manual.contains(&row), "monitoring.md lacks the row\n{row}");
    }
    assert!(
        manual.contains(&markdown_table()),
        "monitoring.md has to have this table:\n{}",
        markdown_table()
    );
}

#[test]
fn alerts_and_dashboard_use_only_existing_metrics() {
    for file in ["packaging/prometheus/quorate.rules.yml", "packaging/grafana/quorate.json"] {
        let text = read(file);
        let words = text.split(|c: char| !(c.is_ascii_alphanumeric() || c == '_'));
        let used = words.filter(|w| w.starts_with("quorate_") || w.starts_with("patroni_"));
        let wrong: Vec<_> = used.filter(|w| METRICS.iter().all(|m| m.name != *w)).collect();
        assert!(wrong.is_empty(), "{file} asks for {wrong:?}");
    }
}

#[test]
fn the_manual_lists_every_alert() {
    let manual = read("docs/monitoring.md");
    let rules = read("packaging/prometheus/quorate.rules.yml");
    let alerts = rules.lines().filter_map(|line| line.trim().strip_prefix("- alert: "));
    for alert in alerts {
        assert!(manual.contains(&format!("| `{alert}` |")), "monitoring.md lacks {alert}");
    }
}
