//! Enforces the layout of the source tree and the dependencies between its crates.
//!
//! The compiler limits each crate to the dependencies in its manifest, and these tests limit the
//! manifests. Update the tables here together with `docs/architecture.md`.

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};

use toml::{Table, Value};

mod file_access;
mod scanner;

/// The crates in `src/`, lowest layer first. A crate may depend only on crates in lower layers.
const LAYERS: &[&[&str]] = &[
    &["types", "pgwire", "pb", "build-id"],
    &["host", "domain"],
    &["net", "guard", "config", "http", "raft", "agent-rpc"],
    &["client", "api", "postgres", "store", "controller", "agent"],
    &["proxy", "backup", "driver"],
    &["cli", "node"],
];

/// Crates that the simulator runs, and the only product crates that they may depend on. This keeps
/// real networks, databases and storage engines out of the simulation.
const SIMULATED: &[&str] = &["types", "host", "domain", "raft", "agent-rpc", "controller", "agent"];

/// Crates that may use generated protobuf types, because they define, serve or send RPCs.
const RPC_CRATES: &[&str] = &["pb", "api", "client", "proxy", "backup", "cli", "node"];

/// Libraries and the only crates that may depend on them, so that a change in one stays contained.
const OWNERS: &[(&str, &[&str])] = &[
    ("openraft", &["raft", "node"]),
    ("openraft-rt", &["host"]),
    ("openraft-rt-tokio", &["host"]),
    ("rocksdb", &["store"]),
    ("tokio-postgres", &["postgres", "backup"]),
    ("prost", RPC_CRATES),
    ("tonic-prost", RPC_CRATES),
    ("toml", &["config", "cli"]),
    ("clap", &["cli"]),
    ("clap_complete", &["cli"]),
    ("clap_mangen", &["cli"]),
];

/// Former type names that say nothing outside their module.
const RETIRED_TYPE_NAMES: &[&str] = &[
    "Arrived", "Begun", "Heard", "Keeper", "Kept", "Known", "Look", "Piece", "Place", "Reach",
    "Said", "Seen", "Sight", "Site", "Told", "Watch", "Way", "Wish",
];

const DEPENDENCY_SECTIONS: &[&str] = &["dependencies", "build-dependencies", "dev-dependencies"];

fn root() -> &'static Path {
    Path::new(env!("CARGO_MANIFEST_DIR"))
}

fn read(file: &Path) -> String {
    let text = std::fs::read_to_string(root().join(file));
    text.unwrap_or_else(|error| panic!("{}: {error}", file.display()))
}

fn manifest(dir: &str) -> Table {
    toml::from_str(&read(&Path::new(dir).join("Cargo.toml"))).unwrap()
}

/// Returns the directories of all workspace members, including the root package.
fn members() -> Vec<String> {
    let workspace = manifest(".");
    let listed = workspace["workspace"]["members"].as_array().unwrap();
    listed.iter().map(|dir| dir.as_str().unwrap()).chain(["."]).map(str::to_owned).collect()
}

/// Returns the entries of one dependency section, including those for specific targets.
fn section(manifest: &Table, name: &str) -> Vec<(String, Value)> {
    let targets = manifest.get("target").and_then(Value::as_table).into_iter();
    let targets = targets.flat_map(Table::values).filter_map(Value::as_table);
    let sections = targets.chain([manifest]).filter_map(|table| table.get(name)?.as_table());
    sections.flat_map(Table::clone).collect()
}

/// Returns every pair of a crate in `src/` and a package that it needs outside its tests.
fn product_dependencies() -> Vec<(&'static str, String)> {
    let mut pairs = Vec::new();
    for name in LAYERS.concat() {
        let manifest = manifest(&format!("src/{name}"));
        let entries = ["dependencies", "build-dependencies"].map(|s| section(&manifest, s));
        pairs.extend(entries.into_iter().flatten().map(|(dependency, _)| (name, dependency)));
    }
    pairs
}

fn layer_of(name: &str) -> Option<usize> {
    LAYERS.iter().position(|layer| layer.contains(&name))
}

/// Returns the Rust files below `dirs`, relative to the root of the workspace.
fn sources(dirs: &[&str]) -> Vec<PathBuf> {
    let mut pending: Vec<PathBuf> = dirs.iter().map(|dir| root().join(dir)).collect();
    let mut files = Vec::new();
    while let Some(dir) = pending.pop() {
        for entry in std::fs::read_dir(dir).unwrap() {
            let entry = entry.unwrap();
            let path = entry.path();
            if entry.file_type().unwrap().is_dir() && entry.file_name() != "target" {
                pending.push(path);
            } else if path.extension().is_some_and(|extension| extension == "rs") {
                files.push(path.strip_prefix(root()).unwrap().to_owned());
            }
        }
    }
    assert!(!files.is_empty(), "no sources in {dirs:?}");
    files.sort();
    files
}

fn all_sources() -> Vec<PathBuf> {
    sources(&["src", "tests", "benches"])
}

#[track_caller]
fn assert_none(rule: &str, violations: impl IntoIterator<Item = String>) {
    let violations: Vec<String> = violations.into_iter().collect();
    assert!(violations.is_empty(), "{rule}:\n{}", violations.join("\n"));
}

/// Fails for each dependency of a product crate that `is_allowed` rejects.
#[track_caller]
fn assert_dependencies(rule: &str, is_allowed: impl Fn(&str, &str) -> bool) {
    let mut pairs = product_dependencies();
    pairs.retain(|(name, dependency)| !is_allowed(name, dependency));
    assert_none(rule, pairs.iter().map(|(name, to)| format!("src/{name} depends on {to}")));
}

#[test]
fn every_directory_of_src_is_a_crate_in_a_layer() {
    let entries = std::fs::read_dir(root().join("src")).unwrap();
    let found: BTreeSet<String> =
        entries.map(|entry| entry.unwrap().file_name().into_string().unwrap()).collect();
    let expected = LAYERS.concat().into_iter().chain(["bin", "lib.rs"]).map(str::to_owned);
    assert_eq!(found, expected.collect::<BTreeSet<_>>());
    let members = members();
    for name in LAYERS.concat() {
        let dir = format!("src/{name}");
        assert!(root().join(&dir).join("lib.rs").is_file(), "{dir} has no lib.rs");
        assert!(members.contains(&dir), "{dir} is not a workspace member");
        let package = format!("quorate-{name}");
        assert_eq!(manifest(&dir)["package"]["name"].as_str(), Some(package.as_str()));
    }
}

/// Test crates are in no layer, so this also keeps them out of the product.
#[test]
fn dependencies_point_downward() {
    assert_dependencies("a crate may depend only on lower layers", |name, dependency| {
        let Some(other) = dependency.strip_prefix("quorate-") else { return true };
        layer_of(other).is_some() && layer_of(other) < layer_of(name)
    });
}

#[test]
fn simulated_crates_depend_only_on_each_other() {
    assert_dependencies("the simulator must be able to run these crates", |name, dependency| {
        let Some(other) = dependency.strip_prefix("quorate-") else { return true };
        !SIMULATED.contains(&name) || SIMULATED.contains(&other)
    });
}

#[test]
fn restricted_crates_are_used_only_by_their_owners() {
    assert_dependencies("only its owners may depend on a library", |name, dependency| {
        OWNERS.iter().all(|(library, owners)| *library != dependency || owners.contains(&name))
    });
}

#[test]
fn generated_types_stay_at_the_edges() {
    assert_dependencies("only RPC crates may use generated types", |name, dependency| {
        dependency != "quorate-pb" || RPC_CRATES.contains(&name)
    });
}

/// Unlike [`OWNERS`], this also covers tests and benchmarks.
#[test]
fn only_the_store_depends_on_rocksdb() {
    let mut users = members();
    users.retain(|dir| {
        let manifest = manifest(dir);
        let mut entries = DEPENDENCY_SECTIONS.iter().flat_map(|name| section(&manifest, name));
        entries.any(|(dependency, _)| dependency.contains("rocksdb"))
    });
    assert_eq!(users, ["src/store"]);
}

#[test]
fn members_inherit_versions_and_lints_from_the_workspace() {
    let inherits = |value: Option<&Value>| {
        value.and_then(|value| value.get("workspace")).and_then(Value::as_bool) == Some(true)
    };
    let mut violations = Vec::new();
    for dir in members() {
        let manifest = manifest(&dir);
        let mut require = |key: &str, value: Option<&Value>| {
            if !inherits(value) {
                violations.push(format!("{dir}/Cargo.toml: {key}"));
            }
        };
        require("lints", manifest.get("lints"));
        for key in ["version", "edition", "rust-version"] {
            require(key, manifest["package"].get(key));
        }
        for (name, entry) in DEPENDENCY_SECTIONS.iter().flat_map(|name| section(&manifest, name)) {
            require(&name, Some(&entry));
        }
    }
    assert_none("these entries need `workspace = true`", violations);
}

#[test]
fn modules_follow_one_style() {
    let mut violations = Vec::new();
    for file in all_sources() {
        let name = file.file_name().unwrap().to_str().unwrap();
        if name == "mod.rs" {
            violations.push(format!("{}: name it after its directory", file.display()));
        }
        if name.ends_with("_test.rs") {
            violations.push(format!("{}: put unit tests in a `tests` module", file.display()));
        }
        if scanner::code_only(&read(&file)).contains("#[path") {
            violations.push(format!("{}: use a dependency instead of #[path]", file.display()));
        }
    }
    assert_none("module style", violations);
}

/// Checks for APIs that access time, files, the network or the process, or that iterate
/// in random order.
fn is_impure(path: &str) -> bool {
    const IMPURE: &[&str] = &[
        "std::fs",
        "std::net",
        "std::process",
        "std::thread",
        "std::env",
        "std::io",
        "std::os",
        "std::time::Instant",
        "std::time::SystemTime",
        "std::collections::HashMap",
        "std::collections::HashSet",
        "jiff::Timestamp::now",
        "jiff::Zoned::now",
        "jiff::tz::TimeZone::system",
    ];
    let mut suffixes = IMPURE.iter().filter_map(|impure| path.strip_prefix(impure));
    suffixes.any(|suffix| suffix.is_empty() || suffix.starts_with("::"))
}

#[test]
fn the_domain_and_its_types_are_pure() {
    let mut violations = Vec::new();
    for file in sources(&["src/domain", "src/types"]) {
        // Property tests read their number of cases from the environment, and locks are for
        // threads.
        if file.starts_with("src/domain/tests") || file.ends_with("types/lock.rs") {
            continue;
        }
        for (line, path) in scanner::paths(&read(&file)) {
            if is_impure(&path) {
                violations.push(format!("{}:{line}: {path}", file.display()));
            }
        }
    }
    assert_none("these crates must be deterministic and free of I/O", violations);
}

#[test]
fn retired_type_names_stay_retired() {
    let mut violations = Vec::new();
    for file in all_sources() {
        for (line, name) in scanner::type_names(&read(&file)) {
            if RETIRED_TYPE_NAMES.contains(&name.as_str()) {
                violations.push(format!("{}:{line}: {name}", file.display()));
            }
        }
    }
    assert_none("name a type so that it makes sense without its module", violations);
}
