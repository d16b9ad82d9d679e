//! Compatibility tests for the options, metrics and files that release b3ad1af added.

use quorate_config::{Config, ProxyHostConfig};
use quorate_domain::state::backup::BackupStatus;
use quorate_harness::write_file;
use quorate_http::metrics::METRICS;

use super::{dir, first_difference, json, read, round_trip};

#[test]
fn every_option_is_accepted() {
    let file = |name: &str| dir().join("b3ad1af").join(name);
    for name in ["hanode.toml", "backup-tool.toml"] {
        let config = Config::load(&file(name)).unwrap_or_else(|e| panic!("{e}"));
        assert!(config.backup.is_some(), "{name}");
    }
    // A file with an API token must be private, and git does not keep that mode.
    let temp_dir = tempfile::tempdir().unwrap();
    let private = temp_dir.path().join("proxy.toml");
    write_file(&private, &read("b3ad1af/proxy.toml"), 0o600);
    let host = ProxyHostConfig::load(&private).unwrap_or_else(|e| panic!("{e}"));
    assert_eq!(host.expect("a standalone proxy").proxy.clusters[0].rw_port, Some(6432));
}

/// An added label would split the series that dashboards and alerts select.
#[test]
fn every_metric_keeps_its_type_and_labels() {
    let now: Vec<String> = METRICS
        .iter()
        .map(|m| format!("{} {} {}", m.name, m.kind.as_str(), m.labels).trim_end().to_owned())
        .collect();
    let then = read("b3ad1af/metrics.txt");
    let gone: Vec<&str> = then.lines().filter(|line| !now.iter().any(|m| m == line)).collect();
    assert_eq!(gone, [""; 0], "these metrics were removed or changed");
    assert_eq!(then.lines().count(), 67);
}

#[test]
fn the_archiving_progress_of_a_member_is_read() {
    let text = read("b3ad1af/backup.json");
    assert_eq!(first_difference(&json(&text), &round_trip::<BackupStatus>(&text).1, ""), None);
}

/// An unreadable `secret.json` is ignored, and only that file has the previous secret.
#[test]
fn the_previous_secret_is_still_known() {
    let temp_dir = tempfile::tempdir().unwrap();
    let stored = read("b3ad1af/secret.json");
    let secrets = json(&stored);
    let [used, former] = ["used", "former"].map(|key| secrets[key].as_str().unwrap());
    std::fs::create_dir(temp_dir.path().join("n1")).unwrap();
    write_file(&temp_dir.path().join("n1/secret.json"), &stored, 0o600);
    write_file(&temp_dir.path().join("secret"), used, 0o600);
    write_file(&temp_dir.path().join("hanode.toml"), &read("b3ad1af/backup-tool.toml"), 0o644);
    let config = Config::load(&temp_dir.path().join("hanode.toml")).unwrap();
    let known = quorate_config::known_secrets(&config).unwrap();
    assert_eq!(known.iter().map(|secret| secret.expose()).collect::<Vec<_>>(), [used, former]);
}
