//! Compatibility tests for the configuration files.

use std::collections::BTreeSet;

use quorate_config::options::{DefaultValue, SECTIONS};
use quorate_config::{Config, ProxyHostConfig, RestoreHostConfig};
use quorate_harness::write_file;

use super::{assert_lines_are_kept, dir, read, since};

#[test]
fn node_files_are_accepted() {
    let load = |file: &str| Config::load(&dir().join(file)).unwrap_or_else(|e| panic!("{e}"));
    let first = load("hanode.toml");
    assert_eq!((first.clusters.len(), first.members.len()), (3, 1));
    for file in [since("b3ad1af", "hanode.toml"), since("b3ad1af", "backup-tool.toml")].concat() {
        assert!(load(&file).backup.is_some(), "{file}");
    }
}

#[test]
fn standalone_files_are_accepted() {
    for file in since("b3ad1af", "proxy.toml") {
        // A file with an API token must be private, and git does not keep that mode.
        let temp_dir = tempfile::tempdir().unwrap();
        let private = temp_dir.path().join("proxy.toml");
        write_file(&private, &read(&file), 0o600);
        let host = ProxyHostConfig::load(&private).unwrap_or_else(|e| panic!("{file}: {e}"));
        assert_eq!(host.expect("a standalone proxy").proxy.clusters[0].rw_port, Some(6432));
    }
    for file in since("c8ca20c1", "restore.toml") {
        let host = RestoreHostConfig::load(&dir().join(&file)).unwrap_or_else(|e| panic!("{e}"));
        assert!(host.expect("a standalone backup file").secret_file.is_some(), "{file}");
    }
}

/// The unit tests of the option table check that the parser agrees with it.
#[test]
fn every_option_keeps_its_type_and_fixed_default() {
    let mut now = BTreeSet::new();
    for section in SECTIONS {
        for option in section.options {
            for name in [option.name].into_iter().chain(option.former) {
                let (file, path, kind) = (section.file, section.path, option.kind);
                let line = format!("{file:?} [{path}] {name} {kind:?}").to_lowercase();
                if let DefaultValue::Value(value) = option.default {
                    now.insert(format!("{line} = {value}"));
                }
                now.insert(line);
            }
        }
    }
    assert_lines_are_kept(&since("c8ca20c1", "config-options.txt"), &now);
}
