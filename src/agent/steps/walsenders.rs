//! With which setting the walsenders run, as far as is known.
//!
//! Owns what is remembered of it. The number of confirmations that a walsender counts with is visible
//! nowhere, so it is only known where all that began before the setting were ended.

use quorate_types::GuardId;

use super::barrier::Old;
use super::{Driver, Result};
use crate::driver::Error;

/// Why who confirms commits has to be confirmed anew.
pub const NAMES_CHANGED: &str = "synchronous_standby_names was changed by hand: it is put right";

/// A setting with which every walsender of a life of the guard runs.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct Refreshed {
    pub guard: GuardId,
    pub names: String,
}

/// What is known of the walsenders of a process tree. None of it is needed for safety: what is not
/// known is brought about again.
#[derive(Debug, Default)]
pub struct Walsenders {
    /// The setting for which all of them were begun anew.
    refreshed: Option<Refreshed>,
    /// The setting for which they are being begun anew, and who began before it.
    refreshing: Option<(Refreshed, Old)>,
    /// Why the settings have to be confirmed again, though the primary's own view of them is right.
    doubted: Option<String>,
}

impl Walsenders {
    /// Who confirms commits was changed by somebody else. Walsenders may have seen that: all are begun
    /// anew, and a barrier follows.
    pub fn doubt(&mut self, why: &str) {
        *self = Self { doubted: Some(why.to_owned()), ..Self::default() };
    }

    /// The `synchronous_standby_names` that all of them run with, where that is known.
    pub fn names(&self) -> Option<&str> {
        self.refreshed.as_ref().map(|r| r.names.as_str())
    }

    /// Why that has to be confirmed again, if so.
    pub fn doubted(&self) -> Option<&str> {
        self.doubted.as_deref()
    }

    /// Forgets what is known of other names.
    pub(super) fn keep_only(&mut self, names: &str) {
        self.refreshed = self.refreshed.take().filter(|r| r.names == names);
        self.refreshing = self.refreshing.take().filter(|(r, _)| r.names == names);
    }

    /// Nobody is known to run with any setting any more.
    pub(super) fn forget(&mut self) {
        (self.refreshed, self.refreshing) = (None, None);
    }

    /// All of them run with this.
    pub(super) fn settle(&mut self, refreshed: Refreshed) {
        *self = Self { refreshed: Some(refreshed), ..Self::default() };
    }

    pub(super) fn run_with(&self, wanted: &Refreshed) -> bool {
        self.refreshed.as_ref() == Some(wanted)
    }
}

/// Who confirms commits is not put right by the way: a barrier has to follow.
pub(super) fn still_refreshed(driver: &impl Driver, wanted: &Refreshed) -> Result<()> {
    match driver.walsenders(|known| known.run_with(wanted)) {
        true => Ok(()),
        false => Err(Error::Unconfirmed(format!("{:?} may not be in force", wanted.names))),
    }
}

/// The walsenders that are being begun anew. What is known of them is kept also where that is left
/// midway: else those that are new already would be ended once more.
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
