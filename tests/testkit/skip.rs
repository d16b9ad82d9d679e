//! The only way for a test to skip itself.
//!
//! The test runner takes a skipped test for a passed one. Each skip is therefore recorded for
//! `scripts/test-report.py`, which counts it with its reason. `.ci/run` sets [`NO_SKIP`], which
//! turns a skip into a failure unless the test does not apply to the PostgreSQL version.

use std::ffi::OsStr;
use std::fmt;

/// Environment variable that makes `skip!` fail. Unset, empty and `0` allow skipping.
pub const NO_SKIP: &str = "QUORATE_NO_SKIP";

/// Environment variable with the file for the reason of a skip. `scripts/run-test.sh` sets it.
const REASON_FILE: &str = "QUORATE_SKIP_FILE";

/// Why a test does not run.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Reason {
    /// The machine lacks a privilege, a kernel feature, a program or a PostgreSQL version.
    Environment,
    /// The test does not apply to the PostgreSQL version under test.
    PostgresVersion,
}

/// Returns from a test that this machine cannot run, or panics if [`NO_SKIP`] is set.
///
/// Takes the arguments of `format!`. The calling function returns its default value: `()`, `None`
/// or `false`.
#[macro_export]
macro_rules! skip {
    ($($message:tt)+) => {{
        $crate::skip::report($crate::skip::Reason::Environment, format_args!($($message)+));
        return ::core::default::Default::default();
    }};
}

/// Returns from a test that does not apply to the PostgreSQL version under test. Never fails.
#[macro_export]
macro_rules! skip_version {
    ($($message:tt)+) => {{
        $crate::skip::report($crate::skip::Reason::PostgresVersion, format_args!($($message)+));
        return ::core::default::Default::default();
    }};
}

/// Like `skip!`, but does not return: for a test that omits only some of its checks.
#[macro_export]
macro_rules! skip_part {
    ($($message:tt)+) => {
        $crate::skip::report($crate::skip::Reason::Environment, format_args!($($message)+))
    };
}

/// Records the reason for a skip. Used by the macros.
///
/// # Panics
/// If [`NO_SKIP`] is set and the reason is [`Reason::Environment`].
#[track_caller]
pub fn report(reason: Reason, message: fmt::Arguments<'_>) {
    assert!(
        is_allowed(reason, std::env::var_os(NO_SKIP).as_deref()),
        "this test cannot run here: {message}\n\
         {NO_SKIP} is set, so every test must run. Fix the machine, or unset the variable."
    );
    eprintln!("skipped: {message}");
    if let Some(file) = std::env::var_os(REASON_FILE) {
        std::fs::write(file, format!("{message}\n")).expect("record the skip");
    }
}

/// Skips the running test from inside a fixture, by ending its process.
///
/// # Panics
/// Under `cargo test`, where other tests share the process, and if [`NO_SKIP`] is set.
#[track_caller]
pub fn exit(message: &str) -> ! {
    let is_alone = std::env::var_os(REASON_FILE).is_some();
    assert!(is_alone, "this test cannot run here: {message}; `make test` skips it");
    report(Reason::Environment, format_args!("{message}"));
    std::process::exit(0)
}

fn is_allowed(reason: Reason, no_skip: Option<&OsStr>) -> bool {
    reason == Reason::PostgresVersion || no_skip.is_none_or(|v| v.is_empty() || v == "0")
}

#[cfg(test)]
mod tests {
    use std::process::Command;

    use super::*;

    const CHILD: &str = "QUORATE_SKIP_TEST_CHILD";

    /// Runs itself in a child process, because the environment is shared between threads.
    #[test]
    fn only_version_skips_pass_when_skipping_is_forbidden() {
        match std::env::var(CHILD).as_deref() {
            Ok("environment") => skip!("needs {}", "root"),
            Ok("fixture") => exit("needs mounts"),
            Ok(_) => skip_version!("needs {}", "17"),
            Err(_) => {}
        }
        let cases = [
            ("environment", "", true, "skipped: needs root"),
            ("environment", "0", true, "skipped: needs root"),
            ("environment", "1", false, "cannot run here: needs root"),
            ("fixture", "", true, "skipped: needs mounts"),
            ("fixture", "1", false, "cannot run here: needs mounts"),
            ("version", "1", true, "skipped: needs 17"),
        ];
        for (reason, no_skip, passes, message) in cases {
            let record = tempfile::NamedTempFile::new().unwrap();
            let output = Command::new(std::env::current_exe().unwrap())
                .args(["--nocapture", "only_version_skips_pass"])
                .envs([(CHILD, reason), (NO_SKIP, no_skip)])
                .env(REASON_FILE, record.path())
                .output()
                .unwrap();
            let stderr = String::from_utf8_lossy(&output.stderr);
            assert_eq!(output.status.success(), passes, "{reason}, {no_skip:?}: {stderr}");
            assert!(stderr.contains(message), "{stderr}");
            let recorded = std::fs::read_to_string(record.path()).unwrap();
            assert_eq!(recorded.trim(), message.strip_prefix("skipped: ").unwrap_or_default());
        }
    }
}
