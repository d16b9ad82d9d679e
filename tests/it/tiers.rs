//! Tests of the test setup: every test is run by some target, and a skip is never counted as a pass.

use std::path::{Path, PathBuf};
use std::process::Command;

fn root() -> &'static Path {
    Path::new(env!("CARGO_MANIFEST_DIR"))
}

fn read(path: impl AsRef<Path>) -> String {
    let path = root().join(path);
    std::fs::read_to_string(&path).unwrap_or_else(|error| panic!("{}: {error}", path.display()))
}

fn rust_files(dir: &Path) -> Vec<PathBuf> {
    let paths = std::fs::read_dir(dir).unwrap().map(|entry| entry.unwrap().path());
    let files = paths.flat_map(|path| if path.is_dir() { rust_files(&path) } else { vec![path] });
    files.filter(|path| path.extension().is_some_and(|extension| extension == "rs")).collect()
}

/// The test runner ignores a name that matches nothing, so a renamed test would leave its tier.
#[test]
fn tests_named_in_the_runner_configuration_exist() {
    let listed = Command::new(std::env::current_exe().unwrap()).arg("--list").output().unwrap();
    let listed = String::from_utf8(listed.stdout).unwrap();
    let configuration = read(".config/nextest.toml");
    let names = configuration.split("test(=").skip(1).map(|rest| rest.split(')').next().unwrap());
    let names: Vec<&str> = names.collect();
    let gate = read(".config/gate-tests.txt");
    let gate: Vec<&str> =
        gate.lines().filter(|line| !line.is_empty() && !line.starts_with('#')).collect();
    assert!(!names.is_empty() && !gate.is_empty());
    for name in names.into_iter().chain(gate) {
        assert!(listed.lines().any(|line| line == format!("{name}: test")), "no test {name}");
    }
}

#[test]
fn every_ignored_test_names_the_target_that_runs_it() {
    let makefile = read("Makefile");
    let release = makefile.lines().find_map(|line| line.strip_prefix("RELEASE_TARGETS := "));
    // The second tier runs ignored tests only through `make test-s3`.
    let targets = release.unwrap().replace("test-rest", "test-s3");
    let targets: Vec<&str> = targets.split(' ').collect();
    let mut ignored = 0;
    for file in ["src", "tests"].iter().flat_map(|dir| rust_files(&root().join(dir))) {
        for line in read(&file).lines().filter(|line| line.trim().starts_with("#[ignore")) {
            let is_run = targets.iter().any(|target| line.ends_with(&format!("make {target}\"]")));
            assert!(
                is_run,
                "{}: {line} must end with `make` and one of {targets:?}",
                file.display()
            );
            ignored += 1;
        }
    }
    assert!(ignored > 0);
}

#[test]
fn the_report_counts_a_skip_with_its_reason_and_keeps_a_failure() {
    let dir = tempfile::tempdir().unwrap();
    let tests = r#"skip='echo needs root >"$QUORATE_SKIP_FILE"'
        for test in true "$skip" "$skip" "$skip; exit 7"; do
            scripts/run-test.sh plain sh -c "$test"
        done"#;
    let mut command = Command::new(root().join("scripts/with-test-report.sh"));
    command.args(["sh", "-c", tests]).current_dir(root());
    command.env_remove("QUORATE_TEST_RESULTS").env("CARGO_TARGET_DIR", dir.path());
    let output = command.output().unwrap();
    assert_eq!(output.status.code(), Some(7), "{output:?}");
    let report = String::from_utf8(output.stdout).unwrap();
    assert!(report.ends_with("2 skipped: needs root\n1 passed, 1 failed, 2 skipped\n"), "{report}");
}
