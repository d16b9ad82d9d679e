//! Tracks which `synchronous_standby_names` value the walsenders run with.
//!
//! PostgreSQL does not expose how many acknowledgments a walsender requires. The value is therefore
//! known only after all walsenders that predate the setting have reloaded or exited.

use quorate_types::GuardId;

use super::walsender_reload::StaleWalsenders;
use super::{Driver, Result};
use crate::driver::Error;

/// Message that explains why the synchronous replication configuration is confirmed again:
/// `synchronous_standby_names` was changed manually.
pub const NAMES_CHANGED: &str = "synchronous_standby_names was changed manually; restoring it";

/// A `synchronous_standby_names` value that all walsenders of one PostgreSQL server use, with the
/// guard process that identifies that run of the server.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct WalsenderConfig {
    pub guard: GuardId,
    pub names: String,
}

/// The agent's record of the `synchronous_standby_names` value that one server's walsenders
/// use. Safety does not depend on it: if it is lost, the walsenders are checked again.
#[derive(Debug, Default)]
pub struct WalsenderState {
    /// The `synchronous_standby_names` value that all walsenders have loaded.
    applied: Option<WalsenderConfig>,
    /// The `synchronous_standby_names` value for which walsenders are being checked, and the
    /// walsenders that predate it.
    pending: Option<(WalsenderConfig, StaleWalsenders)>,
    /// Reason why the synchronous replication configuration must be applied and verified again
    /// although the primary reports the right settings.
    invalid_reason: Option<String>,
}

impl WalsenderState {
    /// Records that `synchronous_standby_names` was changed outside Quorate. Walsenders may have
    /// loaded that value, so all are checked, and the standbys must then acknowledge a new WAL
    /// record (a barrier).
    pub fn invalidate(&mut self, reason: &str) {
        *self = Self { invalid_reason: Some(reason.to_owned()), ..Self::default() };
    }

    /// Returns the `synchronous_standby_names` that all walsenders use, if known.
    pub fn names(&self) -> Option<&str> {
        self.applied.as_ref().map(|r| r.names.as_str())
    }

    /// Returns the reason why the primary's synchronous replication configuration must be applied
    /// and verified again, if any.
    pub fn invalid_reason(&self) -> Option<&str> {
        self.invalid_reason.as_deref()
    }

    /// Discards state that refers to any other `synchronous_standby_names` value.
    pub(super) fn retain_names(&mut self, names: &str) {
        self.applied = self.applied.take().filter(|r| r.names == names);
        self.pending = self.pending.take().filter(|(r, _)| r.names == names);
    }

    /// Forgets which `synchronous_standby_names` value the walsenders use.
    pub(super) fn reset(&mut self) {
        (self.applied, self.pending) = (None, None);
    }

    /// Records that all walsenders use the given `synchronous_standby_names` value.
    pub(super) fn mark_applied(&mut self, config: WalsenderConfig) {
        *self = Self { applied: Some(config), ..Self::default() };
    }

    pub(super) fn is_applied(&self, wanted: &WalsenderConfig) -> bool {
        self.applied.as_ref() == Some(wanted)
    }
}

/// Fails unless all walsenders are known to use the `synchronous_standby_names` value `wanted`. The
/// setting is never repaired as a side effect, because the standbys must acknowledge a new WAL
/// record (a barrier) after each change.
pub(super) fn ensure_config_applied(driver: &impl Driver, wanted: &WalsenderConfig) -> Result<()> {
    match driver.walsenders(|state| state.is_applied(wanted)) {
        true => Ok(()),
        false => Err(Error::Unconfirmed(format!(
            "synchronous_standby_names = {:?} may not be in effect",
            wanted.names
        ))),
    }
}

/// A running check that the walsenders use a new `synchronous_standby_names`. Its state is saved on
/// drop, so that the next attempt continues it.
pub(super) struct WalsenderRefresh<'a, D: Driver> {
    driver: &'a D,
    config: WalsenderConfig,
    pub old: StaleWalsenders,
}

impl<'a, D: Driver> WalsenderRefresh<'a, D> {
    pub fn resume(driver: &'a D, config: &WalsenderConfig) -> Self {
        let pending = driver.walsenders(|state| state.pending.take());
        let pending = pending.filter(|(r, _)| r == config);
        let old = pending.map(|(_, old)| old).unwrap_or_default();
        Self { driver, config: config.clone(), old }
    }
}

impl<D: Driver> Drop for WalsenderRefresh<'_, D> {
    fn drop(&mut self) {
        let pending = (self.config.clone(), std::mem::take(&mut self.old));
        self.driver.walsenders(|state| state.pending = Some(pending));
    }
}
