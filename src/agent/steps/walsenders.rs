//! Tracks which `synchronous_standby_names` value the walsenders run with.
//!
//! PostgreSQL does not expose how many acknowledgments a walsender requires. The value is therefore
//! known only after all walsenders that predate the setting have been terminated.

use quorate_types::GuardId;

use super::barrier::Old;
use super::{Driver, Result};
use crate::driver::Error;

/// Reason for reconfirming the synchronous configuration after a manual change.
pub const NAMES_CHANGED: &str = "synchronous_standby_names was changed by hand: it is put right";

/// A `synchronous_standby_names` value that all walsenders under one guard process use.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct Refreshed {
    pub guard: GuardId,
    pub names: String,
}

/// Known walsender state of one process tree. Safety does not depend on it: if it is lost, the
/// walsenders are restarted again.
#[derive(Debug, Default)]
pub struct Walsenders {
    /// The setting for which all walsenders were restarted.
    refreshed: Option<Refreshed>,
    /// The setting for which a restart is in progress, and the walsenders that predate it.
    refreshing: Option<(Refreshed, Old)>,
    /// Reason why the settings must be confirmed again although the primary reports the right
    /// values.
    doubted: Option<String>,
}

impl Walsenders {
    /// Records an external change of the synchronous standbys. Walsenders may have loaded it, so
    /// all are restarted and a barrier follows.
    pub fn doubt(&mut self, why: &str) {
        *self = Self { doubted: Some(why.to_owned()), ..Self::default() };
    }

    /// Returns the `synchronous_standby_names` that all walsenders use, if known.
    pub fn names(&self) -> Option<&str> {
        self.refreshed.as_ref().map(|r| r.names.as_str())
    }

    /// Returns the reason why the setting must be confirmed again, if any.
    pub fn doubted(&self) -> Option<&str> {
        self.doubted.as_deref()
    }

    /// Discards state that refers to any other `synchronous_standby_names` value.
    pub(super) fn keep_only(&mut self, names: &str) {
        self.refreshed = self.refreshed.take().filter(|r| r.names == names);
        self.refreshing = self.refreshing.take().filter(|(r, _)| r.names == names);
    }

    /// Marks the setting of all walsenders as unknown.
    pub(super) fn forget(&mut self) {
        (self.refreshed, self.refreshing) = (None, None);
    }

    /// Records that all walsenders use this setting.
    pub(super) fn settle(&mut self, refreshed: Refreshed) {
        *self = Self { refreshed: Some(refreshed), ..Self::default() };
    }

    pub(super) fn run_with(&self, wanted: &Refreshed) -> bool {
        self.refreshed.as_ref() == Some(wanted)
    }
}

/// Fails unless all walsenders are known to use `wanted`. The synchronous configuration is never
/// repaired as a side effect, because a barrier must follow.
pub(super) fn still_refreshed(driver: &impl Driver, wanted: &Refreshed) -> Result<()> {
    match driver.walsenders(|known| known.run_with(wanted)) {
        true => Ok(()),
        false => Err(Error::Unconfirmed(format!("{:?} may not be in force", wanted.names))),
    }
}

/// A walsender restart in progress. Its state is saved on drop, so that an interrupted restart does
/// not terminate the new walsenders again.
pub(super) struct Refreshing<'a, D: Driver> {
    driver: &'a D,
    refreshed: Refreshed,
    pub old: Old,
}

impl<'a, D: Driver> Refreshing<'a, D> {
    pub fn resume(driver: &'a D, refreshed: &Refreshed) -> Self {
        let kept = driver.walsenders(|known| known.refreshing.take());
        let kept = kept.filter(|(r, _)| r == refreshed);
        let old = kept.map(|(_, old)| old).unwrap_or_default();
        Self { driver, refreshed: refreshed.clone(), old }
    }
}

impl<D: Driver> Drop for Refreshing<'_, D> {
    fn drop(&mut self) {
        let kept = (self.refreshed.clone(), std::mem::take(&mut self.old));
        self.driver.walsenders(|known| known.refreshing = Some(kept));
    }
}
