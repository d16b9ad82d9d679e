//! Compatibility tests for the files that a node keeps beside its Raft store and PostgreSQL's data.
//! Files with private types are covered by unit tests of their crates.

use quorate_agent::driver::RunState;
use quorate_config::{Config, JoinFile};
use quorate_domain::member::member_record::MemberRecord;
use quorate_domain::spec::StoredSpec;
use quorate_domain::state::backup::BackupStatus;
use quorate_harness::write_file;
use serde::Serialize;
use serde::de::DeserializeOwned;

use super::{FIRST, first_difference, json, read, round_trip, since};

fn assert_round_trips<T: Serialize + DeserializeOwned>(first: &str, name: &str) {
    for file in since(first, name) {
        let text = read(&file);
        assert_eq!(first_difference(&json(&text), &round_trip::<T>(&text).1, &file), None);
    }
}

#[test]
fn member_files_round_trip() {
    assert_round_trips::<MemberRecord>(FIRST, "member.json");
    assert_round_trips::<RunState>(FIRST, "run.json");
    assert_round_trips::<BackupStatus>("b3ad1af", "backup.json");
    assert_round_trips::<MemberRecord>("c8ca20c1", "member-kept-back.json");
    assert_round_trips::<StoredSpec>("c8ca20c1", "quorate.cluster.json");
}

/// Older versions refuse a join file with an unknown key.
#[test]
fn join_files_round_trip() {
    for file in since(FIRST, "join.toml") {
        let text = read(&file);
        let join: JoinFile = toml::from_str(&text).unwrap_or_else(|e| panic!("{file}: {e}"));
        let then: toml::Table = text.parse().unwrap();
        assert_eq!(toml::Table::try_from(&join).unwrap(), then, "{file}");
    }
}

/// An unreadable `secret.json` is ignored, and only that file has the previous secret.
#[test]
fn the_previous_secret_is_still_known() {
    for file in since("b3ad1af", "secret.json") {
        let temp_dir = tempfile::tempdir().unwrap();
        let stored = read(&file);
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
}
