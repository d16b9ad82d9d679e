//! Major version upgrades: converting the catalogs, and exchanging the data directory. See
//! [`quorate_domain::state::upgrade`].

use std::collections::BTreeSet;
use std::future::Future;

use quorate_domain::member::upgrade::{DataSwap, RetainedFiles};
use quorate_domain::state::ClusterSpec;
use quorate_domain::state::upgrade::{
    ConversionPlan, MemberCheck, Package, PrimaryContents, StopCheckpoint, UpgradeOptions,
};
use quorate_domain::status::upgrade_losses::UpgradeLosses;
use quorate_types::SystemId;

use super::{Error, Result};

/// A member's part in the check before an upgrade.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct CheckScope {
    /// ID of the upgrade operation, after which all files are named.
    pub operation: u64,
    /// Major version to upgrade to.
    pub to: u32,
    /// Whether this member rehearses the conversion.
    pub rehearses: bool,
    /// Whether this member is the primary.
    pub is_primary: bool,
    /// Whether no conversion follows. Otherwise the primary prepares what it can ahead of time.
    pub check_only: bool,
    pub accept_slot_loss: bool,
    pub accept_unlogged_loss: bool,
    pub accept_commit_timestamp_loss: bool,
    pub accept_catalog_loss: bool,
}

fn unsupported<T>() -> Result<T> {
    Err(Error::Failed("major version upgrades are not supported".to_owned()))
}

/// Converts a member's data to another major version.
///
/// Only [`MajorUpgrade::swap_data`] changes the member's data directory. Every method can be called
/// again after a crash, and terminates its child processes when its future is dropped. The defaults
/// describe a database that cannot be upgraded.
pub trait MajorUpgrade: Send + Sync + 'static {
    /// Looks for obstacles to the upgrade while PostgreSQL keeps running. Runs beside the agent's
    /// other work. A standby gets the address of the `primary`.
    fn check_upgrade(
        &self,
        _scope: CheckScope,
        _spec: &ClusterSpec,
        _primary: Option<&str>,
        _options: &UpgradeOptions,
    ) -> impl Future<Output = Result<MemberCheck>> + Send {
        async { unsupported() }
    }

    /// Fails if an object that was created since the check would be lost without consent. Called on
    /// the primary just before its shutdown, because even a restart loses some of them. Returns
    /// the current [`MemberCheck::at_risk`].
    fn recheck_losses(
        &self,
        _scope: CheckScope,
    ) -> impl Future<Output = Result<UpgradeLosses>> + Send {
        async { Ok(UpgradeLosses::default()) }
    }

    /// Converts a copy of the catalogs of a primary that was shut down cleanly, and stores the
    /// package durably.
    fn convert_catalogs(
        &self,
        _operation: u64,
        _to: u32,
        _accept_slot_loss: bool,
        _spec: &ClusterSpec,
        _options: &UpgradeOptions,
        _plan: &ConversionPlan,
    ) -> impl Future<Output = Result<Package>> + Send {
        async { unsupported() }
    }

    /// Runs restartpoints on a standby until the future is dropped, so that its shutdown in the
    /// write pause has no buffers to write and no WAL to recycle. Runs beside the agent's other work.
    fn flush_before_link(&self) -> impl Future<Output = ()> + Send {
        std::future::pending()
    }

    /// Fetches the package from one of the agents at `sources`, unless it is already stored, and
    /// verifies and unpacks it. PostgreSQL may still be running.
    fn fetch_package(
        &self,
        _operation: u64,
        _to: u32,
        _package: &Package,
        _sources: &[String],
    ) -> impl Future<Output = Result<()>> + Send {
        async { unsupported() }
    }

    /// Returns the latest checkpoint of the stopped data directory, or `None` if it was not shut
    /// down cleanly.
    fn stop_checkpoint(&self) -> impl Future<Output = Result<Option<StopCheckpoint>>> + Send {
        async { unsupported() }
    }

    /// Returns the system identifier of the data directory without using PostgreSQL's binaries,
    /// which may have been uninstalled since an upgrade.
    fn stored_system_id(&self) -> impl Future<Output = Result<Option<SystemId>>> + Send {
        async { Ok(None) }
    }

    /// Completes the new data directory beside the stopped, exact one, and syncs it. Returns `true`
    /// if the two share files through hard links, and `false` if all files were cloned.
    fn link_data(
        &self,
        _operation: u64,
        _to: u32,
        _package: &Package,
    ) -> impl Future<Output = Result<bool>> + Send {
        async { unsupported() }
    }

    /// Exchanges the stopped data directory, or resumes an interrupted exchange, and switches to
    /// the matching binaries. Old data that shares its files is first made unstartable. Returns
    /// `false` if the data to put in place is proven not to exist.
    fn swap_data(&self, _swap: DataSwap) -> impl Future<Output = Result<bool>> + Send {
        async { unsupported() }
    }

    /// Checks that the data from before an upgrade, which has `system_id`, is still on disk.
    fn has_old_data(
        &self,
        _operation: u64,
        _system_id: SystemId,
    ) -> impl Future<Output = Result<bool>> + Send {
        async { Ok(true) }
    }

    /// Describes the running primary's slots and unlogged tables.
    fn primary_contents(&self) -> impl Future<Output = Result<PrimaryContents>> + Send {
        async { Ok(PrimaryContents::default()) }
    }

    /// Creates the old primary's replication slots, before the first write on the new version.
    fn restore_upgraded_slots(&self, _operation: u64) -> impl Future<Output = Result<()>> + Send {
        async { Ok(()) }
    }

    /// Updates planner statistics, extensions and indexes on the primary, and returns remarks for
    /// the operator. Runs beside the agent's other work.
    fn finalize_upgrade(
        &self,
        _skipped_extensions: &BTreeSet<String>,
    ) -> impl Future<Output = Result<Vec<String>>> + Send {
        async { unsupported() }
    }

    /// Deletes the files of upgrades that are no longer needed. Runs beside the agent's other work.
    fn remove_upgrade_files(
        &self,
        _retained: &RetainedFiles,
    ) -> impl Future<Output = Result<()>> + Send {
        async { Ok(()) }
    }
}
