//! Checks that every example in `cluster-configs/` is valid and that related examples are
//! consistent.

use std::path::{Path, PathBuf};

use quorate_config::{Config, Role};
use quorate_domain::state::{ClusterSpec, SynchronousMode};

fn root() -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("cluster-configs")
}

fn load(name: &str) -> Config {
    Config::load(&root().join(name)).unwrap_or_else(|e| panic!("{e}"))
}

fn only_cluster(config: &Config) -> &ClusterSpec {
    config.clusters.values().next().unwrap()
}

/// Lists the `.toml` files in `dir`, recursively.
fn files(dir: &Path) -> Vec<PathBuf> {
    let mut out = Vec::new();
    for entry in std::fs::read_dir(dir).unwrap() {
        let path = entry.unwrap().path();
        if path.is_dir() {
            out.extend(files(&path));
        } else if path.extension().is_some_and(|e| e == "toml") {
            out.push(path);
        }
    }
    out
}

#[test]
fn every_file_is_accepted() {
    let files = files(&root());
    assert!(files.len() >= 7, "{files:?}");
    for file in files {
        let config = Config::load(&file).unwrap_or_else(|e| panic!("{e}"));
        // The only warning allowed is the one for a member that joins later.
        let odd = |key: &str| key.starts_with("member[") && key.ends_with(".name");
        assert!(config.warnings.iter().all(|w| odd(&w.key)), "{:?}", config.warnings);
    }
}

#[test]
fn the_demo_is_one_control_plane_of_three_nodes() {
    let nodes = ["local/n1.toml", "local/n2.toml", "local/n3.toml"].map(load);
    let [first, ..] = &nodes;
    for (i, c) in nodes.iter().enumerate() {
        assert_eq!(c.raft.node_id, Some(i as u64 + 1));
        assert_eq!(c.node.advertise.port(), 7401 + i as u16);
        assert_eq!(c.members[0].address.port(), 5501 + i as u16);
        assert!(c.node.advertise.is_loopback() && c.members[0].address.is_loopback());
        assert!(
            c.node.data_dir.starts_with(root().join("local")),
            "data_dir is relative to the file"
        );
        assert_eq!(c.control_plane, first.control_plane);
        assert_eq!(c.secret_file, first.secret_file);
        assert_eq!(c.controllers, first.controllers);
        assert_eq!(c.clusters, first.clusters);
        assert_eq!(c.timing, first.timing);
    }
    let members: Vec<_> = nodes.iter().map(|c| c.members[0].name.clone()).collect();
    assert_eq!(members, only_cluster(first).bootstrap_members);
    let mut dirs: Vec<_> = nodes.iter().map(|c| &c.members[0].data_dir).collect();
    dirs.dedup();
    assert_eq!(dirs.len(), 3);
}

#[test]
fn related_examples_are_consistent() {
    let three = load("three-node.toml");
    let database = load("database-node.toml");
    assert_eq!(three.controllers, database.controllers);
    assert_eq!(three.clusters, database.clusters);
    assert_eq!(three.timing, database.timing);
    assert!(!database.has_role(Role::Controller));

    let two = load("two-nodes-and-witness.toml");
    let witness = load("control-plane-only.toml");
    assert_eq!(two.controllers, witness.controllers);
    assert_eq!(two.clusters, witness.clusters);
    assert!(!witness.has_role(Role::Agent));
    assert_eq!(only_cluster(&two).synchronous, SynchronousMode::Quorum);
}
