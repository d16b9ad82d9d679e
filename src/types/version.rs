//! The version of the running program.
//!
//! The program passes its build ID down at run time, so that a commit recompiles no library. The
//! version is for display only: nodes negotiate features by feature level.

use std::sync::OnceLock;

// Cargo compares only modification times, so with a shared target directory it would link libraries
// of another checkout under this one's build ID. `scripts/native.sh` sets this variable per
// checkout, and each crate that depends on no other crate of the workspace reads it.
const _: Option<&str> = option_env!("QUORATE_CHECKOUT");

static VERSION: OnceLock<&str> = OnceLock::new();

/// Sets the version, including the build ID. Only the first call has an effect.
pub fn set(version: &'static str) {
    VERSION.get_or_init(|| version);
}

/// Returns the version. Without a call of [`set`], as in the simulator, it has no build ID.
pub fn get() -> &'static str {
    VERSION.get().copied().unwrap_or(env!("CARGO_PKG_VERSION"))
}
