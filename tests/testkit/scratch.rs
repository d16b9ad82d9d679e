//! Temporary directories for servers that tests start.

use std::path::PathBuf;

use tempfile::TempDir;

/// Environment variable that replaces `/tmp` as the parent of the directories.
/// `scripts/run-test.sh` sets it to a tmpfs.
pub const ROOT_VARIABLE: &str = "QUORATE_TEST_DIR";

/// Returns the parent of the directories. `TMPDIR` is ignored: it may be too long for the path of a
/// Unix socket, or inaccessible to the `postgres` user.
pub fn root() -> PathBuf {
    std::env::var_os(ROOT_VARIABLE).map_or_else(|| "/tmp".into(), PathBuf::from)
}

/// Creates a directory in [`root`].
pub fn dir() -> TempDir {
    tempfile::Builder::new().prefix("quo-").tempdir_in(root()).expect("create a scratch directory")
}
