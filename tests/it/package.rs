//! Tests the Debian package: builds it from the binaries under test, installs it in a separate
//! root, upgrades it under a running cluster and purges it. The checks are in
//! `tests/package/lifecycle.sh`. `hosts.sh` and `manual.sh` beside it use several virtual hosts.

#![allow(clippy::disallowed_methods)] // a script is waited for

use std::path::{Path, PathBuf};
use std::process::Command;

/// Runs a script. A failure names the last step and the failed check, because a CI summary may
/// keep only the panic message.
fn run(command: &mut Command) {
    let output = command.output().unwrap_or_else(|e| panic!("{command:?}: {e}"));
    let stderr = String::from_utf8_lossy(&output.stderr);
    eprintln!("{}{stderr}", String::from_utf8_lossy(&output.stdout));
    let lines: Vec<&str> = stderr.lines().collect();
    // The server logs follow the FAILED line; the error of the failed command precedes it.
    let end = lines.iter().position(|l| l.starts_with("---- ")).unwrap_or(lines.len());
    let step = lines[..end].iter().rposition(|l| l.starts_with("-- ")).unwrap_or(0);
    let summary = lines[step..end].join(" | ");
    assert!(output.status.success(), "{summary} | {command:?}: {}", output.status);
}

#[test]
#[ignore = "builds two Debian packages: make test-packages"]
fn installed_upgraded_and_purged_without_an_outage() {
    quorate_testkit::Capability::Mounts.require();
    let root = Path::new(env!("CARGO_MANIFEST_DIR"));
    let programs = Path::new(env!("CARGO_BIN_EXE_hanode")).parent().expect("hanode's directory");
    let (profile, target) = match programs.file_name().and_then(|n| n.to_str()) {
        Some("debug") => ("dev", programs.parent()),
        Some(profile) => (profile, programs.parent()),
        None => panic!("{}", programs.display()),
    };
    let dir = tempfile::tempdir().expect("create a directory");
    let package = |profile: &str, target: &Path, name: &str| -> PathBuf {
        let output = dir.path().join(name);
        let mut build = Command::new(root.join("scripts/deb.sh"));
        run(build.arg(profile).arg(&output).env("CARGO_TARGET_DIR", target));
        let entries = std::fs::read_dir(&output).expect("read the output directory");
        let mut entries = entries.map(|entry| entry.expect("read the directory entry"));
        let found = entries.find(|e| e.file_name().to_string_lossy().starts_with("quorate_"));
        found.expect("a package").path()
    };
    let mut earlier = Command::new(root.join("tests/package/earlier-build.sh"));
    run(earlier.arg(programs.join("hanode")).arg(dir.path().join("debug")));
    let old = package("dev", dir.path(), "old");
    let new = package(profile, target.expect("the target directory"), "new");
    run(Command::new(root.join("tests/package/root.sh")).arg(old).arg(new));
}

fn on_virtual_hosts(script: &str) -> Command {
    quorate_testkit::Capability::Mounts.require();
    let script = Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/package").join(script);
    let mut command = Command::new(script);
    command.arg(env!("CARGO_BIN_EXE_hanode"));
    command
}

#[test]
fn the_quick_start_works() {
    run(on_virtual_hosts("manual.sh").arg("install"));
}

#[test]
#[ignore = "takes minutes: make test-packages"]
fn every_example_of_the_manual_works() {
    let Some(binaries) = quorate_testkit::majors::bin_dir(18) else {
        quorate_testkit::skip!("needs PostgreSQL 18");
    };
    run(on_virtual_hosts("manual.sh").env("UPGRADE_BIN_DIR", binaries));
}

#[test]
fn local_tools_work_after_init_and_join() {
    run(&mut on_virtual_hosts("hosts.sh"));
}

#[test]
#[ignore = "waits for two rotations of the secret: make test-packages"]
fn peer_authentication_does_not_hide_the_operators_password() {
    run(on_virtual_hosts("hosts.sh").arg("--rotate-secret"));
}

#[test]
#[ignore = "needs rpm: make test-packages"]
fn later_sources_are_an_upgrade_for_rpm() {
    crate::version::assert_upgrades(r#"[ "$(rpm --eval "%[v\"$old\" < v\"$new\"]")" = 1 ]"#);
}
