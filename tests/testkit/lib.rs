//! The only way for a test to skip itself.
//!
//! The test runner reports a skipped test as passed and hides its output. `.ci/run` therefore sets
//! [`NO_SKIP`], which turns a skip into a failure unless the reason is the PostgreSQL version.

pub mod initdb;
pub mod majors;
pub mod port;
pub mod scratch;

use std::ffi::OsStr;
use std::fmt;

/// Environment variable that makes [`skip!`] fail. Unset, empty and `0` allow skipping.
pub const NO_SKIP: &str = "QUORATE_NO_SKIP";

/// Why a test does not run.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Reason {
    /// The machine lacks a privilege, a kernel feature or a program.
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
        $crate::report($crate::Reason::Environment, format_args!($($message)+));
        return ::core::default::Default::default();
    }};
}

/// Returns from a test that does not apply to the PostgreSQL version under test. Never fails.
#[macro_export]
macro_rules! skip_version {
    ($($message:tt)+) => {{
        $crate::report($crate::Reason::PostgresVersion, format_args!($($message)+));
        return ::core::default::Default::default();
    }};
}

/// Like [`skip!`], but does not return: for a test that omits only some of its checks.
#[macro_export]
macro_rules! skip_part {
    ($($message:tt)+) => {
        $crate::report($crate::Reason::Environment, format_args!($($message)+))
    };
}

/// Prints the reason for a skip. Used by the macros.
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
}

fn is_allowed(reason: Reason, no_skip: Option<&OsStr>) -> bool {
    reason == Reason::PostgresVersion || no_skip.is_none_or(|v| v.is_empty() || v == "0")
}

/// The directory into which Cargo built the programs: the parent of the running test's `deps`.
pub fn build_dir() -> std::path::PathBuf {
    let test = std::env::current_exe().expect("get the path of the test binary");
    test.ancestors().nth(2).expect("the test binary is in a build directory").to_owned()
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
            Ok(_) => skip_version!("needs {}", "17"),
            Err(_) => {}
        }
        let cases = [
            ("environment", "", true, "skipped: needs root"),
            ("environment", "0", true, "skipped: needs root"),
            ("environment", "1", false, "cannot run here: needs root"),
            ("version", "1", true, "skipped: needs 17"),
        ];
        for (reason, no_skip, passes, message) in cases {
            let output = Command::new(std::env::current_exe().unwrap())
                .args(["--nocapture", "only_version_skips_pass"])
                .envs([(CHILD, reason), (NO_SKIP, no_skip)])
                .output()
                .unwrap();
            let stderr = String::from_utf8_lossy(&output.stderr);
            assert_eq!(output.status.success(), passes, "{reason}, {no_skip:?}: {stderr}");
            assert!(stderr.contains(message), "{stderr}");
        }
    }
}
